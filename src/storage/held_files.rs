//! Detects files that are deleted, renamed or replaced while the node runs, and restores them.
//!
//! Writes and syncs to such a *lost* file still succeed, but the next start would not find them. Its
//! contents exist for as long as it is open, so the node keeps every file that it needs open.
//!
//! The LSM engine can restore one table for every 16 files of the open file limit, up to 8,192, and
//! reports the loss of any others. Hint files that are no longer written are left to anti-entropy.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{free_bytes, sync_parent_dir};
use crate::files::FileHandle;

/// The name of a copy that is being written.
const PARTIAL_FILE: &str = "restoring";

/// How much of a file is copied at a time.
const COPY_BYTES: usize = 1 << 20;

/// Open files, by the paths at which the next start expects them.
#[derive(Debug, Default)]
pub(crate) struct HeldFiles(pub(crate) BTreeMap<PathBuf, HeldFile>);

impl HeldFiles {
    /// Holds the file that is now at `path`.
    pub(crate) fn open(&mut self, path: PathBuf) -> io::Result<()> {
        let held = HeldFile::new(&path, Arc::new(File::open(&path)?))?;
        self.0.insert(path, held);
        Ok(())
    }

    /// Returns the paths that no longer lead to their files.
    pub(crate) fn lost_paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|(path, held)| held.is_lost(path)).map(|(path, _)| path)
    }

    /// Durably copies each lost file to its path, and holds the copy. The originals must never be
    /// written again.
    ///
    /// Partial copies and files that are in the way go to `spare_dir`, or else stay next to the path.
    pub(crate) fn restore(&mut self, spare_dir: Option<&Path>) -> io::Result<()> {
        for (path, held) in self.0.iter_mut().filter(|(path, held)| held.is_lost(path)) {
            held.restore(path, spare_dir.unwrap_or(parent_of(path))).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot restore {}: {error}", path.display()))
            })?;
            tracing::warn!("restored {}, which was deleted, moved or replaced", path.display());
        }
        Ok(())
    }
}

/// An open file that can be copied back to its path.
#[derive(Clone, Debug)]
pub(crate) struct HeldFile {
    pub(crate) file: Arc<File>,
    /// The file system of the file's directory.
    device: u64,
}

impl HeldFile {
    pub(crate) fn new(path: &Path, file: Arc<File>) -> io::Result<HeldFile> {
        Ok(HeldFile { file, device: parent_of(path).metadata()?.dev() })
    }

    /// Returns whether the file would stay open without this value.
    pub(crate) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.file) > 1
    }

    /// Other errors prove nothing, and are left to the next read or write.
    fn is_lost(&self, path: &Path) -> bool {
        let identity = |file: &Metadata| (file.dev(), file.ino());
        match path.metadata() {
            Ok(found) => self.file.metadata().is_ok_and(|held| identity(&held) != identity(&found)),
            Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        }
    }

    fn restore(&mut self, path: &Path, spare_dir: &Path) -> io::Result<()> {
        self.create_dir(parent_of(path))?;
        let replacement = File::open(path).ok();
        if replacement.as_ref().is_some_and(is_locked) {
            return Err(io::Error::other("another process is using it; stop that process"));
        }
        let partial = spare_dir.join(PARTIAL_FILE);
        let copy = self.copy_to(&partial).inspect_err(|_| drop(fs::remove_file(&partial)))?;
        // If this is a lock file, the copy must keep other processes out too.
        copy.try_lock()?;
        if replacement.is_some() {
            set_aside(path, spare_dir)?;
        }
        fs::rename(&partial, path)?;
        sync_parent_dir(path)?;
        self.file = Arc::new(copy);
        Ok(())
    }

    /// Durably creates a directory and its ancestors, but only on the file's own file system. Data
    /// below the mount point of a missing volume would be hidden when that volume returns.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        match dir.metadata() {
            Ok(found) if found.dev() == self.device => Ok(()),
            Ok(_) => Err(io::Error::other("its volume is missing; restore the mount or symlink")),
            Err(error) if error.kind() == ErrorKind::NotFound && parent_of(dir) != dir => {
                self.create_dir(parent_of(dir))?;
                DirBuilder::new().mode(0o700).create(dir)?;
                sync_parent_dir(dir)
            }
            Err(error) => Err(error),
        }
    }

    fn copy_to(&self, path: &Path) -> io::Result<File> {
        let before = self.file.metadata()?;
        if free_bytes(parent_of(path))? < before.len() {
            let message = format!("the copy needs {} bytes; add or free disk space", before.len());
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        let copy = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        copy.set_permissions(before.permissions())?;
        for offset in (0..before.len()).step_by(COPY_BYTES) {
            copy.write_at(offset, &self.file.read_around_bad_blocks(offset, COPY_BYTES)?)?;
        }
        copy.sync_all()?;
        // sled's own threads may still have been writing.
        if self.file.metadata()?.modified()? != before.modified()? {
            return Err(io::Error::other("it changed while it was copied"));
        }
        Ok(copy)
    }
}

/// Moves a file that is not the node's own to `spare_dir`, under a name that the node ignores.
pub(crate) fn set_aside(path: &Path, spare_dir: &Path) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().display();
    fs::rename(path, spare_dir.join(format!("foreign-{}-{name}", path.metadata()?.ino())))
}

fn is_locked(file: &File) -> bool {
    matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock))
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
}
