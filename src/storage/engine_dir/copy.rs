//! Copies rows into a new engine, with bounded memory and without filling the disk.
//!
//! Rows are copied as stored, so encrypted rows are never decrypted.

use std::io;
use std::path::Path;
use std::sync::Arc;

use coterie_core::types::Lsn;

use super::{RewriteError, open_engine};
use crate::disk::free_bytes;
use crate::engine::guard::ErrorContext;
use crate::engine::{Engine, EngineError, EngineStats, RowChange, for_each_row};
use crate::{EngineKind, StorageOptions};

/// The size of the rows that are written at a time.
const BATCH_BYTES: u64 = 256 << 10;

/// The copy is checkpointed after this many bytes of rows. This bounds the data that is buffered in
/// memory, which the check of the free disk space cannot see.
const CHECKPOINT_BYTES: u64 = 16 << 20;

/// The copy is abandoned below this much free disk space, while its buffered rows still fit.
pub(super) const MIN_FREE_BYTES: u64 = 3 * CHECKPOINT_BYTES;

/// New sled files take up to this multiple of the size of their rows.
const SLED_SPACE_FACTOR: u64 = 3;

/// Progress is logged after this many bytes of rows.
const PROGRESS_BYTES: u64 = 256 << 20;

/// Checks that a copy of the engine with the statistics `source` is likely to fit in `path`.
/// Returns the free space that the copy must leave.
pub(super) fn plan_space(
    source: &EngineStats,
    path: &Path,
    kind: EngineKind,
    options: &StorageOptions,
) -> Result<u64, RewriteError> {
    // The copy may use the part of the disk reserve that removing the source will return.
    let min_free_bytes =
        options.disk_reserve_bytes.saturating_sub(source.disk_bytes).max(MIN_FREE_BYTES);
    let row_bytes = source.stored_bytes.unwrap_or(u64::MAX).min(source.disk_bytes);
    let factor = if kind == EngineKind::Sled { SLED_SPACE_FACTOR } else { 1 };
    let needed_bytes = row_bytes.saturating_mul(factor).saturating_add(min_free_bytes);
    let free_bytes = free_bytes(path)?;
    if free_bytes < needed_bytes {
        return Err(RewriteError::NoSpace { needed_bytes, free_bytes });
    }
    Ok(min_free_bytes)
}

/// A new engine that is being filled.
pub(super) struct EngineCopy<'a> {
    pub(super) engine: Arc<dyn Engine>,
    path: &'a Path,
    kind: EngineKind,
    options: StorageOptions,
    min_free_bytes: u64,
    batch: Vec<RowChange>,
    added: RowSummary,
}

/// Summarizes rows in any order, so that the copy can be compared with the original.
#[derive(Default, PartialEq, Eq)]
struct RowSummary {
    bytes: u64,
    checksum: u64,
}

impl RowSummary {
    fn add(&mut self, row: &RowChange) {
        let mut hash = u64::from(row.keyspace.0) << 16 | u64::from(row.partition.0);
        for part in [row.key.as_bytes(), row.value.as_deref().unwrap_or_default()] {
            hash = xxhash_rust::xxh3::xxh3_64_with_seed(part, hash);
            self.bytes += part.len() as u64;
        }
        self.checksum = self.checksum.wrapping_add(hash);
    }
}

impl<'a> EngineCopy<'a> {
    /// Creates an engine in the empty directory `path`.
    pub(super) fn create(
        path: &'a Path,
        kind: EngineKind,
        mut options: StorageOptions,
        min_free_bytes: u64,
    ) -> Result<Self, EngineError> {
        // The source has the engine's share of the node's memory. The copy's cache takes the share
        // of the memtable, which does not exist yet.
        options.engine_cache_bytes =
            options.engine_cache_bytes.min(options.max_memtable_bytes as u64);
        let engine = open_engine(path, kind, &options)?;
        let added = RowSummary::default();
        Ok(EngineCopy { engine, path, kind, options, min_free_bytes, batch: Vec::new(), added })
    }

    /// Adds a row that the copy does not have yet.
    pub(super) fn add_row(&mut self, row: RowChange) -> Result<(), EngineError> {
        self.engine.create_keyspace(row.keyspace)?;
        let before = self.added.bytes;
        self.added.add(&row);
        self.batch.push(row);
        let bytes = self.added.bytes;
        let has_reached_multiple_of = |step| bytes / step > before / step;
        if has_reached_multiple_of(BATCH_BYTES) {
            self.check_free_space()?;
            self.engine.apply(&std::mem::take(&mut self.batch), Lsn(0))?;
        }
        if has_reached_multiple_of(CHECKPOINT_BYTES) {
            self.engine.checkpoint()?;
        }
        if has_reached_multiple_of(PROGRESS_BYTES) {
            tracing::info!(bytes, "copying the engine's rows");
        }
        Ok(())
    }

    /// Makes the copy durable with the source's `applied` LSN, so that WAL replay resumes at the
    /// same record. Then verifies and closes it, and returns its statistics.
    pub(super) fn finish(self, applied: Lsn) -> Result<EngineStats, RewriteError> {
        self.engine.apply(&self.batch, applied)?;
        self.engine.checkpoint()?;
        self.check_free_space()?;
        let keyspaces = self.engine.keyspaces();
        // Reopen the copy to verify what is on disk, as the node will see it.
        drop(self.engine);
        let copy = open_engine(self.path, self.kind, &self.options)?;
        let mut found = RowSummary::default();
        for_each_row(&*copy, &mut |row| {
            found.add(&row);
            Ok(())
        })?;
        if found != self.added || copy.keyspaces() != keyspaces || copy.applied_lsn() != applied {
            return Err(RewriteError::Mismatch);
        }
        Ok(copy.stats())
    }

    fn check_free_space(&self) -> Result<(), EngineError> {
        let during = "copying rows";
        let is_low = |free: io::Result<u64>| {
            free.with_operation_context(during).map(|bytes| bytes < self.min_free_bytes)
        };
        // The plan does not include the space that the copy's own compactions take temporarily. If
        // space is low, the copy therefore waits for them before it gives up.
        if is_low(free_bytes(self.path))?
            && self.engine.free_bytes_between_compactions().map_or(Ok(true), is_low)?
        {
            let detail = "the disk ran low on space; add or free disk space".to_owned();
            return Err(EngineError::Failed { during, detail });
        }
        Ok(())
    }
}
