//! Copies all rows of an engine into a new one, with bounded memory and without filling the disk.
//!
//! Rows are copied as stored, so encrypted rows are never decrypted.

use std::path::Path;

use bytes::Bytes;
use coterie_core::types::{Key, KeyspacePartition, Lsn, PartitionId};

use super::{RewriteError, open_engine};
use crate::disk::free_bytes;
use crate::engine::{Engine, EngineError, EngineStats, RowChange};
use crate::{EngineKind, StorageOptions};

/// The number of rows that are read at a time.
const PAGE_ROWS: usize = 256;

/// The copy is checkpointed after this many bytes of rows. This bounds the data that is buffered in
/// memory, which the check of the free disk space cannot see.
const CHECKPOINT_BYTES: u64 = 16 << 20;

/// The copy is abandoned below this much free disk space, while its buffered rows still fit.
const MIN_FREE_BYTES: u64 = 3 * CHECKPOINT_BYTES;

/// New sled files take up to this multiple of the size of their rows.
const SLED_SPACE_FACTOR: u64 = 3;

/// Progress is logged after this many bytes of rows.
const PROGRESS_BYTES: u64 = 256 << 20;

/// A copy of an engine into an empty directory.
pub(super) struct EngineCopy<'a> {
    source: &'a dyn Engine,
    path: &'a Path,
    kind: EngineKind,
    options: StorageOptions,
    min_free_bytes: u64,
}

/// Summarizes a sequence of rows, so that the copy can be compared with the original.
#[derive(Default, PartialEq, Eq)]
struct RowSummary {
    locations: Vec<KeyspacePartition>,
    rows: u64,
    bytes: u64,
    checksum: u32,
}

impl<'a> EngineCopy<'a> {
    /// Prepares a copy of `source` into the directory `path`. Fails if it is unlikely to fit.
    pub(super) fn plan(
        source: &'a dyn Engine,
        path: &'a Path,
        kind: EngineKind,
        mut options: StorageOptions,
    ) -> Result<Self, RewriteError> {
        // The source has the engine's share of the node's memory. The copy's cache takes the share
        // of the memtable, which does not exist yet.
        options.engine_cache_bytes =
            options.engine_cache_bytes.min(options.max_memtable_bytes as u64);
        // The copy may use the part of the disk reserve that removing the source will return.
        let stats = source.stats();
        let min_free_bytes =
            options.disk_reserve_bytes.saturating_sub(stats.disk_bytes).max(MIN_FREE_BYTES);
        let row_bytes = stats.stored_bytes.unwrap_or(u64::MAX).min(stats.disk_bytes);
        let factor = if kind == EngineKind::Sled { SLED_SPACE_FACTOR } else { 1 };
        let needed_bytes = row_bytes.saturating_mul(factor).saturating_add(min_free_bytes);
        let initial_free_bytes = free_bytes(path)?;
        if initial_free_bytes < needed_bytes {
            return Err(RewriteError::NoSpace { needed_bytes, free_bytes: initial_free_bytes });
        }
        Ok(EngineCopy { source, path, kind, options, min_free_bytes })
    }

    /// Writes, verifies and closes the copy. Returns its statistics.
    pub(super) fn run(&self) -> Result<EngineStats, RewriteError> {
        let written = self.write_rows()?;
        // Reopen the copy to verify what is on disk, as the node will see it.
        let copy = open_engine(self.path, self.kind, &self.options)?;
        let found = for_each_page(&*copy, "verifying", RewriteError::Engine, |_, _, _| Ok(()))?;
        if found != written
            || copy.keyspaces() != self.source.keyspaces()
            || copy.applied_lsn() != self.source.applied_lsn()
        {
            return Err(RewriteError::Mismatch);
        }
        Ok(copy.stats())
    }

    fn write_rows(&self) -> Result<RowSummary, RewriteError> {
        let copy = open_engine(self.path, self.kind, &self.options)?;
        let keyspaces = self.source.keyspaces();
        keyspaces.iter().try_for_each(|keyspace| copy.create_keyspace(*keyspace))?;
        let read_error = |error: EngineError| match error {
            EngineError::Corrupt { detail } => RewriteError::SourceCorrupt(detail),
            error => RewriteError::Engine(error),
        };
        let mut checkpointed_bytes = 0;
        let written =
            for_each_page(self.source, "copying", read_error, |location, rows, bytes| {
                self.check_free_space()?;
                let (keyspace, partition) = location;
                let change =
                    |(key, value)| RowChange { keyspace, partition, key, value: Some(value) };
                copy.apply(&rows.into_iter().map(change).collect::<Vec<RowChange>>(), Lsn(0))?;
                if bytes >= checkpointed_bytes + CHECKPOINT_BYTES {
                    copy.checkpoint()?;
                    checkpointed_bytes = bytes;
                }
                Ok(())
            })?;
        // Carry over the applied LSN, so that WAL replay resumes at the same record and recovery
        // does not conclude that the engine has lost rows.
        copy.apply(&[], self.source.applied_lsn())?;
        copy.checkpoint()?;
        self.check_free_space()?;
        Ok(written)
    }

    fn check_free_space(&self) -> Result<(), RewriteError> {
        if free_bytes(self.path)? < self.min_free_bytes {
            return Err(RewriteError::DiskFilled);
        }
        Ok(())
    }
}

/// Returns the partitions that have rows.
fn list_partitions(engine: &dyn Engine) -> Result<Vec<KeyspacePartition>, EngineError> {
    let mut locations = Vec::new();
    for keyspace in engine.keyspaces() {
        let mut from = 0;
        while let Some(partition) = engine.seek_partition((keyspace, PartitionId(from)))? {
            locations.push((keyspace, partition));
            let Some(next) = partition.0.max(from).checked_add(1) else { break };
            from = next;
        }
    }
    Ok(locations)
}

/// Passes all rows to `visit`, one page at a time, together with the number of bytes read so far.
/// `phase` names the work in the server log, and `read_error` converts the errors of `engine`.
fn for_each_page(
    engine: &dyn Engine,
    phase: &str,
    read_error: fn(EngineError) -> RewriteError,
    mut visit: impl FnMut(KeyspacePartition, Vec<(Key, Bytes)>, u64) -> Result<(), RewriteError>,
) -> Result<RowSummary, RewriteError> {
    let locations = list_partitions(engine).map_err(read_error)?;
    let mut summary = RowSummary { locations: locations.clone(), ..RowSummary::default() };
    let mut logged_bytes = 0;
    for location in locations {
        let mut page = engine.scan(location, None, PAGE_ROWS).map_err(read_error)?;
        while !page.rows.is_empty() {
            for part in page.rows.iter().flat_map(|(key, value)| [key.as_bytes(), value]) {
                summary.checksum = crc32c::crc32c_append(summary.checksum, part);
                summary.bytes += part.len() as u64;
            }
            summary.rows += page.rows.len() as u64;
            visit(location, page.rows, summary.bytes)?;
            if summary.bytes >= logged_bytes + PROGRESS_BYTES {
                logged_bytes = summary.bytes;
                tracing::info!(
                    rows = summary.rows,
                    bytes = summary.bytes,
                    "{phase} the engine's rows"
                );
            }
            let Some(after) = page.reached else { break };
            page = engine.scan(location, Some(&after), PAGE_ROWS).map_err(read_error)?;
        }
    }
    Ok(summary)
}
