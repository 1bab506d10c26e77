//! An engine wrapper that counts reads and can inject failures and corruption.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};

use crate::engine::{Engine, EngineError, EngineStats, RowChange};
use crate::memory::MemoryEngine;

/// An in-memory engine that counts reads. Tests can configure it to fail writes or to corrupt rows.
pub(super) struct InstrumentedEngine {
    inner: MemoryEngine,
    gets: AtomicU64,
    rows_scanned: AtomicU64,
    failing: AtomicBool,
}

impl InstrumentedEngine {
    pub(super) fn new(inner: MemoryEngine) -> Self {
        let gets = AtomicU64::new(0);
        let rows_scanned = AtomicU64::new(0);
        InstrumentedEngine { inner, gets, rows_scanned, failing: AtomicBool::new(false) }
    }

    /// Returns and resets the number of rows scanned.
    pub(super) fn take_rows_scanned(&self) -> u64 {
        self.rows_scanned.swap(0, Ordering::Relaxed)
    }

    /// Returns the number of calls to `Engine::get` so far.
    pub(super) fn get_count(&self) -> u64 {
        self.gets.load(Ordering::Relaxed)
    }

    pub(super) fn set_writes_failing(&self, failing: bool) {
        self.failing.store(failing, Ordering::Relaxed);
    }

    /// Flips a bit in the last stored byte of a row.
    pub(super) fn corrupt_row(&self, keyspace: KeyspaceId, partition: PartitionId, key: &Key) {
        let mut bytes = self.inner.get((keyspace, partition), key).unwrap().unwrap().to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        let value = Some(Bytes::from(bytes));
        let change = RowChange { keyspace, partition, key: key.clone(), value };
        self.inner.apply(&[change], Lsn(0)).unwrap();
    }
}

impl Engine for InstrumentedEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.inner.create_keyspace(keyspace)
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.inner.keyspaces()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.inner.drop_keyspace(keyspace)
    }

    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        if self.failing.load(Ordering::Relaxed) {
            let detail = "injected failure".to_owned();
            return Err(EngineError::Failed { during: "applying a batch", detail });
        }
        self.inner.apply(batch, last_lsn)
    }

    fn applied_lsn(&self) -> Lsn {
        self.inner.applied_lsn()
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        self.gets.fetch_add(1, Ordering::Relaxed);
        self.inner.get(location, key)
    }

    fn is_dirty(&self) -> bool {
        self.inner.is_dirty()
    }

    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool {
        self.inner.lookup_may_block(location, key)
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let page = self.inner.scan_range(location, keys, direction, max_rows)?;
        self.rows_scanned.fetch_add(page.rows.len() as u64, Ordering::Relaxed);
        Ok(page)
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        self.inner.drop_partition(location)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.inner.checkpoint()
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }
}
