//! Holds the manifest and the tables open, so that they can be [restored](crate::held_files).

use std::io;
use std::path::{Path, PathBuf};

use lsm_tree::{AbstractTree, AnyTree};

use super::manifest::CURRENT_FILE;
use crate::held_files::HeldFiles;

/// The files of the latest version of the tree that was complete on disk.
#[derive(Default)]
pub(super) struct LiveFiles {
    version: Option<u64>,
    held: HeldFiles,
    /// The tables for which there is no file descriptor. Their loss can only be detected.
    unheld: Vec<PathBuf>,
    /// Set once a restore has started. The manifest on disk is then that of the held version.
    is_final: bool,
}

impl LiveFiles {
    /// Switches to the current version of the tree, and returns the path of a lost file, if any. At
    /// most `max_tables` are held.
    pub(super) fn refresh(
        &mut self,
        lsm: &AnyTree,
        max_tables: usize,
    ) -> io::Result<Option<PathBuf>> {
        let dir = &lsm.tree_config().path;
        loop {
            let version = lsm.current_version();
            let tables = version.iter_tables().map(|table| table.path.to_path_buf());
            let is_new = !self.is_final && self.version != Some(version.id());
            let next = is_new.then(|| self.open_version(dir, version.id(), tables, max_tables));
            let lost = match &next {
                Some(Ok(next)) => next.find_lost(),
                _ => self.find_lost(),
            };
            // A flush or compaction replaces the manifest under a lock that this call waits for. If
            // the version is unchanged, the files above therefore belong to it.
            if lsm.current_version().id() == version.id() {
                if let Some(next) = next {
                    *self = next?;
                }
                return Ok(lost);
            }
        }
    }

    fn open_version(
        &self,
        dir: &Path,
        version: u64,
        tables: impl Iterator<Item = PathBuf>,
        max_tables: usize,
    ) -> io::Result<LiveFiles> {
        let mut next = LiveFiles { version: Some(version), ..LiveFiles::default() };
        next.held.open(dir.join(CURRENT_FILE))?;
        next.held.open(dir.join(format!("v{version}")))?;
        for path in tables {
            if next.held_tables() >= max_tables {
                next.unheld.push(path);
            } else if let Some(held) = self.held.0.get(&path) {
                next.held.0.insert(path, held.clone());
            } else {
                next.held.open(path)?;
            }
        }
        Ok(next)
    }

    pub(super) fn held_tables(&self) -> usize {
        // The other two files are the manifest and the pointer to it.
        self.held.0.len().saturating_sub(2)
    }

    fn find_lost(&self) -> Option<PathBuf> {
        let is_missing = |path: &&PathBuf| matches!(path.try_exists(), Ok(false));
        self.held.lost_paths().chain(self.unheld.iter().filter(is_missing)).next().cloned()
    }

    /// Restores the held files in the tree's directory `dir`. The next start reports any others.
    pub(super) fn restore(&mut self, dir: &Path) -> io::Result<()> {
        self.is_final = true;
        // The tree does not open if there is any other file among its tables.
        self.held.restore(Some(dir))
    }
}
