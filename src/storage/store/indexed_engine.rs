//! An engine wrapper that reports every change to the [`KeyIndex`].

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};

use crate::engine::{
    CompactionPace, Engine, EngineError, EngineStats, FlushPlan, RowChange, VerifiedFile,
};
use crate::store::key_index::{KeyIndex, location_of};

/// Keeps `index` in step with `engine`. Reads pass through.
///
/// The index is updated after the engine, but before the call returns. Until then, readers find the
/// rows of a flush in its memtable.
pub(super) struct IndexedEngine {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) index: Arc<KeyIndex>,
}

impl IndexedEngine {
    /// Reports a batch to the index. After a failure, any part of it may have been applied.
    fn report_batch(
        &self,
        batch: &[RowChange],
        result: Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        match result {
            Ok(()) => self.index.apply(batch),
            Err(_) => batch.iter().for_each(|it| self.index.forget_partition(location_of(it))),
        }
        result
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped engine")]
impl Engine for IndexedEngine {
    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        self.report_batch(batch, self.engine.apply(batch, last_lsn))
    }

    fn apply_as_table(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        self.report_batch(batch, self.engine.apply_as_table(batch, last_lsn))
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        let result = self.engine.drop_partition(location);
        match result {
            Ok(()) => self.index.clear_partition(location),
            Err(_) => self.index.forget_partition(location),
        }
        result
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.engine.drop_keyspace(keyspace)?;
        self.index.remove_keyspace(keyspace);
        Ok(())
    }

    fn scan(
        &self,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        self.engine.scan(location, after, max_rows)
    }

    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.engine.create_keyspace(keyspace)
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.engine.keyspaces()
    }

    fn flush_plan(&self) -> FlushPlan {
        self.engine.flush_plan()
    }

    fn set_compaction_pace(&self, pace: CompactionPace) {
        self.engine.set_compaction_pace(pace);
    }

    fn free_bytes_between_compactions(&self) -> Option<io::Result<u64>> {
        self.engine.free_bytes_between_compactions()
    }

    fn applied_lsn(&self) -> Lsn {
        self.engine.applied_lsn()
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        self.engine.get(location, key)
    }

    fn is_dirty(&self) -> bool {
        self.engine.is_dirty()
    }

    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool {
        self.engine.lookup_may_block(location, key)
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        self.engine.scan_range(location, keys, direction, max_rows)
    }

    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        self.engine.seek_partition(from)
    }

    fn needs_reclaim(&self) -> bool {
        self.engine.needs_reclaim()
    }

    fn reclaim(&self, max_rows: usize) -> Result<(), EngineError> {
        self.engine.reclaim(max_rows)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.engine.checkpoint()
    }

    fn verify_file(&self, below: u64) -> Result<Option<VerifiedFile>, EngineError> {
        self.engine.verify_file(below)
    }

    fn check_truncation(&self) -> Result<(), EngineError> {
        self.engine.check_truncation()
    }

    fn find_lost_file(&self) -> Option<PathBuf> {
        self.engine.find_lost_file()
    }

    fn restore_lost_files(&self) -> io::Result<()> {
        self.engine.restore_lost_files()
    }

    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }

    fn failure(&self) -> Option<&str> {
        self.engine.failure()
    }
}
