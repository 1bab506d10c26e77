//! The folder `engine` of a data directory: which engine it has, and the way to the other one.
//!
//! A migration copies all rows to `engine.partial`, and renames that to `engine.migrated` once it
//! has compared them. This rename decides: after a crash before it, the node has its old engine,
//! and after it, the next opening puts the new one in its place.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;

use crate::config::settings::word;
use crate::config::{EngineKind, StorageOptions};
use crate::storage::disk::sync_parent;
use crate::storage::engine::guard::{During, open_or_set_aside};
use crate::storage::engine::{Change, Engine, EngineError, Quarantine};
use crate::storage::fjall::FjallEngine;
use crate::storage::sled::SledEngine;
use crate::types::{Key, Lsn, PartitionId, Place};

/// The folder's name.
pub(crate) const NAME: &str = "engine";

/// Rows that a migration reads at once.
const PAGE_ROWS: usize = 32;

/// The engine's folder in a data directory that this process has locked.
#[derive(Debug)]
pub struct EngineFolder {
    path: PathBuf,
    options: StorageOptions,
}

/// An amount of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Rows, deletes and the node's own ones among them.
    pub rows: u64,
    /// Bytes of their keys and records.
    pub bytes: u64,
}

impl EngineFolder {
    /// Finds the folder, and finishes a migration that a crash has cut off.
    ///
    /// # Errors
    /// `EngineError::Failed` when folders cannot be renamed or removed.
    pub fn of(data_dir: &Path, options: StorageOptions) -> Result<Self, EngineError> {
        let folder = EngineFolder { path: data_dir.join(NAME), options };
        folder.settle().during("finished a migration")?;
        Ok(folder)
    }

    /// The engine whose files are there, if any are.
    pub fn kind(&self) -> Option<EngineKind> {
        let is_sled = ["db", "conf"].iter().any(|name| self.path.join(name).exists());
        let fjall = FjallEngine::is_in(&self.path).then_some(EngineKind::Fjall);
        fjall.or(is_sled.then_some(EngineKind::Sled))
    }

    /// Opens the engine that is there, or makes the one of the settings. A damaged one is set aside
    /// and reported, which is no error: the engine is then empty.
    ///
    /// # Errors
    /// `EngineError::Failed` when the settings name the other engine, or the folder cannot be used.
    pub fn open(&self) -> Result<(Arc<dyn Engine>, Option<Quarantine>), EngineError> {
        let kind = self.kind().or(self.options.engine).unwrap_or(EngineKind::Sled);
        if let Some(wanted) = self.options.engine.filter(|wanted| *wanted != kind) {
            let wanted = word(&wanted);
            let kind = word(&kind);
            let detail = format!(
                "--engine is {wanted}, but the data directory has {kind}; leave the setting out, \
                 or run `coterie engine migrate --to {wanted} --data-dir DIR` first"
            );
            return Err(EngineError::Failed { during: "opened", detail });
        }
        open_or_set_aside(&self.path, || self.open_at(&self.path, kind))
    }

    fn open_at(&self, path: &Path, kind: EngineKind) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(match kind {
            EngineKind::Sled => Arc::new(SledEngine::open(path, self.options.engine_cache_bytes)?),
            EngineKind::Fjall => Arc::new(FjallEngine::open(path, &self.options)?),
        })
    }

    /// Moves all rows from the engine that is there to another one. Rows are copied as they are
    /// stored, so encrypted ones need no key. `progress` hears what has been copied so far.
    ///
    /// # Errors
    /// When either engine fails or is damaged. The folder then has its old engine, untouched.
    pub fn migrate(
        &self,
        (from, to): (EngineKind, EngineKind),
        progress: impl FnMut(Tally),
    ) -> Result<Tally, EngineError> {
        let partial = self.path.with_extension("partial");
        let copied = self.copy((from, to), &partial, progress).and_then(|copied| {
            let renamed = fs::rename(&partial, self.path.with_extension("migrated"));
            renamed.and_then(|()| sync_parent(&partial)).during("finished a migration")?;
            Ok(copied)
        });
        let settled = self.settle().during("finished a migration");
        copied.and_then(|copied| settled.map(|()| copied))
    }

    fn copy(
        &self,
        (from, to): (EngineKind, EngineKind),
        partial: &Path,
        mut progress: impl FnMut(Tally),
    ) -> Result<Tally, EngineError> {
        let old = self.open_at(&self.path, from)?;
        let new = self.open_at(partial, to)?;
        old.keyspaces().into_iter().try_for_each(|keyspace| new.create_keyspace(keyspace))?;
        let read = walk(&*old, |(keyspace, partition), rows, so_far| {
            let change = |(key, value)| Change { keyspace, partition, key, value: Some(value) };
            new.apply(&rows.into_iter().map(change).collect::<Vec<Change>>(), Lsn(0))?;
            progress(so_far);
            Ok(())
        })?;
        new.apply(&[], old.applied_lsn())?;
        new.checkpoint()?;
        // The copy is read back from its files, as the node will find it.
        drop(new);
        let new = self.open_at(partial, to)?;
        if (walk(&*new, |_, _, _| Ok(()))?, new.applied_lsn()) != (read, old.applied_lsn()) {
            let detail = "the copy differs from the rows that were read".to_owned();
            return Err(EngineError::Failed { during: "migrated", detail });
        }
        Ok(read.0)
    }

    /// Puts a whole copy in the old engine's place, and removes one that is not whole.
    fn settle(&self) -> io::Result<()> {
        let remove = |path: &Path| if path.exists() { fs::remove_dir_all(path) } else { Ok(()) };
        let migrated = self.path.with_extension("migrated");
        if migrated.exists() {
            remove(&self.path)?;
            fs::rename(migrated, &self.path)?;
            sync_parent(&self.path)?;
        }
        remove(&self.path.with_extension("partial"))
    }
}

/// Gives all rows of an engine to `take`, page by page. Returns their amount and their checksum.
fn walk(
    engine: &dyn Engine,
    mut take: impl FnMut(Place, Vec<(Key, Bytes)>, Tally) -> Result<(), EngineError>,
) -> Result<(Tally, u32), EngineError> {
    let mut tally = Tally::default();
    let mut checksum = 0;
    for keyspace in engine.keyspaces() {
        for place in (0..=u16::MAX).map(|partition| (keyspace, PartitionId(partition))) {
            let mut page = engine.scan(place, None, PAGE_ROWS)?;
            while !page.rows.is_empty() {
                for part in page.rows.iter().flat_map(|(key, value)| [key.as_bytes(), value]) {
                    checksum = crc32c::crc32c_append(checksum, part);
                    tally.bytes += part.len() as u64;
                }
                tally.rows += page.rows.len() as u64;
                take(place, page.rows, tally)?;
                let Some(after) = page.reached else { break };
                page = engine.scan(place, Some(&after), PAGE_ROWS)?;
            }
        }
    }
    Ok((tally, checksum))
}

#[cfg(test)]
mod tests;
