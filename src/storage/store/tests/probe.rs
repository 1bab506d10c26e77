//! An engine that counts, fails and corrupts on demand.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;

use crate::protocol::message::Page;
use crate::storage::engine::{Change, Engine, EngineError, EngineStats};
use crate::storage::memory::MemoryEngine;
use crate::types::{Key, KeyspaceId, Lsn, PartitionId, Place};

pub(super) struct Probe {
    inner: MemoryEngine,
    gets: AtomicU64,
    rows_scanned: AtomicU64,
    failing: AtomicBool,
}

impl Probe {
    pub(super) fn new(inner: MemoryEngine) -> Self {
        let gets = AtomicU64::new(0);
        let rows_scanned = AtomicU64::new(0);
        Probe { inner, gets, rows_scanned, failing: AtomicBool::new(false) }
    }

    /// The rows that scans have returned since the last call.
    pub(super) fn take_rows_scanned(&self) -> u64 {
        self.rows_scanned.swap(0, Ordering::Relaxed)
    }

    pub(super) fn gets(&self) -> u64 {
        self.gets.load(Ordering::Relaxed)
    }

    pub(super) fn fail_applies(&self, failing: bool) {
        self.failing.store(failing, Ordering::Relaxed);
    }

    /// Flips the last bit of a row's stored bytes.
    pub(super) fn corrupt(&self, keyspace: KeyspaceId, partition: PartitionId, key: &Key) {
        let mut bytes = self.inner.get((keyspace, partition), key).unwrap().unwrap().to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        let value = Some(Bytes::from(bytes));
        let change = Change { keyspace, partition, key: key.clone(), value };
        self.inner.apply(&[change], Lsn(0)).unwrap();
    }
}

impl Engine for Probe {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.inner.create_keyspace(keyspace)
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.inner.keyspaces()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.inner.drop_keyspace(keyspace)
    }

    fn apply(&self, batch: &[Change], last_lsn: Lsn) -> Result<(), EngineError> {
        if self.failing.load(Ordering::Relaxed) {
            let detail = "the test says so".to_owned();
            return Err(EngineError::Failed { during: "applied a batch", detail });
        }
        self.inner.apply(batch, last_lsn)
    }

    fn applied_lsn(&self) -> Lsn {
        self.inner.applied_lsn()
    }

    fn get(&self, place: Place, key: &Key) -> Result<Option<Bytes>, EngineError> {
        self.gets.fetch_add(1, Ordering::Relaxed);
        self.inner.get(place, key)
    }

    fn is_unsettled(&self) -> bool {
        self.inner.is_unsettled()
    }

    fn may_wait(&self, place: Place, key: &Key) -> bool {
        self.inner.may_wait(place, key)
    }

    fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let page = self.inner.scan(place, after, rows_max)?;
        self.rows_scanned.fetch_add(page.rows.len() as u64, Ordering::Relaxed);
        Ok(page)
    }

    fn delete_partition(&self, place: Place, rows_max: usize) -> Result<bool, EngineError> {
        self.inner.delete_partition(place, rows_max)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.inner.checkpoint()
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }
}
