//! The `engine` subdirectory of a data directory: engine detection and migration between engines.
//!
//! A migration copies all rows to `engine.partial`, verifies the copy, and renames it to
//! `engine.migrated`. That rename is the commit point. If the process crashes before the rename,
//! the node keeps its old engine. If it crashes after the rename, the next open replaces the old
//! engine with the new one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use coterie_core::types::{Key, KeyspacePartition, Lsn, PartitionId};

use crate::EngineKind;
use crate::StorageOptions;
use crate::disk::sync_parent_dir;
use crate::engine::guard::{ErrorContext, open_or_quarantine};
use crate::engine::{Engine, EngineError, QuarantinedEngineDir, RowChange};
use crate::lsm::LsmEngine;
use crate::sled::SledEngine;

/// The name of the subdirectory of the data directory that holds the storage engine's files.
pub const DIR_NAME: &str = "engine";

/// The number of rows that a migration reads per page.
const PAGE_ROWS: usize = 32;

/// The `engine` subdirectory of a data directory. This process must have locked the data directory.
#[derive(Debug)]
pub struct EngineDir {
    path: PathBuf,
    options: StorageOptions,
}

/// The number and total size of a set of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowTotals {
    /// The number of rows, including tombstones and internal rows.
    pub rows: u64,
    /// The total size of the rows' keys and stored values, in bytes.
    pub bytes: u64,
}

impl EngineDir {
    /// Locates the engine directory and completes or rolls back an interrupted migration.
    ///
    /// # Errors
    /// Returns `EngineError::Failed` if a directory cannot be renamed or removed.
    pub fn new(data_dir: &Path, options: StorageOptions) -> Result<Self, EngineError> {
        let engine_dir = EngineDir { path: data_dir.join(DIR_NAME), options };
        engine_dir.finish_migration().with_operation_context("finishing a migration")?;
        Ok(engine_dir)
    }

    /// Returns the kind of engine whose files are in the directory, if any.
    pub fn detect_engine_kind(&self) -> Option<EngineKind> {
        let is_sled = ["db", "conf"].iter().any(|name| self.path.join(name).exists());
        let lsm = LsmEngine::exists_in(&self.path).then_some(EngineKind::Lsm);
        lsm.or(is_sled.then_some(EngineKind::Sled))
    }

    /// Opens the existing engine, or creates the configured one.
    ///
    /// A corrupt engine is not an error. It is quarantined and reported, and an empty engine is
    /// returned.
    ///
    /// # Errors
    /// Returns `EngineError::Failed` if the configured engine differs from the existing one, or the
    /// directory cannot be used.
    pub fn open(&self) -> Result<(Arc<dyn Engine>, Option<QuarantinedEngineDir>), EngineError> {
        let kind = self.detect_engine_kind().or(self.options.engine).unwrap_or(EngineKind::Sled);
        if let Some(configured) = self.options.engine.filter(|configured| *configured != kind) {
            let detail = format!(
                "--engine is {configured}, but the data directory uses {kind}; omit the setting, or \
                 run `coterie engine migrate --to {configured} --data-dir DIR` first"
            );
            return Err(EngineError::Failed { during: "opening", detail });
        }
        open_or_quarantine(&self.path, || self.open_engine_at(&self.path, kind))
    }

    fn open_engine_at(
        &self,
        path: &Path,
        kind: EngineKind,
    ) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(match kind {
            EngineKind::Sled => Arc::new(SledEngine::open(path, self.options.engine_cache_bytes)?),
            EngineKind::Lsm => Arc::new(LsmEngine::open(path, &self.options)?),
        })
    }

    /// Migrates all rows from the existing engine to another kind of engine.
    ///
    /// Rows are copied as stored, so encrypted rows need no key. `progress` is called with the
    /// running totals.
    ///
    /// # Errors
    /// Returns an error if either engine fails or is corrupt. The old engine is then left
    /// untouched.
    pub fn migrate(
        &self,
        from: EngineKind,
        to: EngineKind,
        progress: impl FnMut(RowTotals),
    ) -> Result<RowTotals, EngineError> {
        let partial = self.path.with_extension("partial");
        let copied = self.copy_and_verify(from, to, &partial, progress).and_then(|copied| {
            // The copy is complete and verified. This rename commits the migration.
            let renamed = fs::rename(&partial, self.path.with_extension("migrated"));
            renamed
                .and_then(|()| sync_parent_dir(&partial))
                .with_operation_context("finishing a migration")?;
            Ok(copied)
        });
        // Call `finish_migration` even if the copy failed. After a successful copy it replaces the
        // old engine with the new one. After a failure it removes the partial copy.
        let finished = self.finish_migration().with_operation_context("finishing a migration");
        copied.and_then(|copied| finished.map(|()| copied))
    }

    /// Copies all rows into a new engine at `partial` and verifies the copy.
    fn copy_and_verify(
        &self,
        from: EngineKind,
        to: EngineKind,
        partial: &Path,
        mut progress: impl FnMut(RowTotals),
    ) -> Result<RowTotals, EngineError> {
        let old = self.open_engine_at(&self.path, from)?;
        let new = self.open_engine_at(partial, to)?;
        old.keyspaces().into_iter().try_for_each(|keyspace| new.create_keyspace(keyspace))?;
        let source_summary = for_each_page(&*old, |(keyspace, partition), rows, totals| {
            let change = |(key, value)| RowChange { keyspace, partition, key, value: Some(value) };
            new.apply(&rows.into_iter().map(change).collect::<Vec<RowChange>>(), Lsn(0))?;
            progress(totals);
            Ok(())
        })?;
        // Carry over the applied LSN, so that WAL replay resumes at the same record.
        new.apply(&[], old.applied_lsn())?;
        new.checkpoint()?;
        // Reopen the copy to verify what is on disk, as the node will see it.
        drop(new);
        let new = self.open_engine_at(partial, to)?;
        if (for_each_page(&*new, |_, _, _| Ok(()))?, new.applied_lsn())
            != (source_summary, old.applied_lsn())
        {
            let detail =
                "verification failed: the rows in the new engine differ from those in the old \
                 engine; the old engine was kept"
                    .to_owned();
            return Err(EngineError::Failed { during: "migrating", detail });
        }
        Ok(source_summary.0)
    }

    /// Completes or rolls back an engine migration. If a verified copy (`engine.migrated`) exists,
    /// it replaces the old engine. Any unfinished copy (`engine.partial`) is removed.
    fn finish_migration(&self) -> io::Result<()> {
        let remove = |path: &Path| if path.exists() { fs::remove_dir_all(path) } else { Ok(()) };
        let migrated = self.path.with_extension("migrated");
        if migrated.exists() {
            remove(&self.path)?;
            fs::rename(migrated, &self.path)?;
            sync_parent_dir(&self.path)?;
        }
        remove(&self.path.with_extension("partial"))
    }
}

/// Passes all rows of an engine to `visit`, one page at a time. Returns the number and total size
/// of the rows, and a checksum of their keys and values.
fn for_each_page(
    engine: &dyn Engine,
    mut visit: impl FnMut(KeyspacePartition, Vec<(Key, Bytes)>, RowTotals) -> Result<(), EngineError>,
) -> Result<(RowTotals, u32), EngineError> {
    let mut totals = RowTotals::default();
    let mut checksum = 0;
    for keyspace in engine.keyspaces() {
        for location in (0..=u16::MAX).map(|partition| (keyspace, PartitionId(partition))) {
            let mut page = engine.scan(location, None, PAGE_ROWS)?;
            while !page.rows.is_empty() {
                for part in page.rows.iter().flat_map(|(key, value)| [key.as_bytes(), value]) {
                    checksum = crc32c::crc32c_append(checksum, part);
                    totals.bytes += part.len() as u64;
                }
                totals.rows += page.rows.len() as u64;
                visit(location, page.rows, totals)?;
                let Some(after) = page.reached else { break };
                page = engine.scan(location, Some(&after), PAGE_ROWS)?;
            }
        }
    }
    Ok((totals, checksum))
}

#[cfg(test)]
mod tests;
