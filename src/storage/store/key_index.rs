//! An in-memory index of the engine's keys, with the metadata of their rows.
//!
//! A listing uses it to find the partitions that have keys in its range without seeking in each, and
//! to return keys without reading their values. It is only a cache. A listing reads the engine where
//! the index has no coverage, and [`KeyIndex::load_page`] then extends the coverage.
//!
//! Invariant: between two changes of a partition, its index has exactly the engine's rows below the
//! end of its coverage. [`IndexedEngine`](super::indexed_engine::IndexedEngine) reports every change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::plant;
use coterie_core::ring::MAX_PARTITIONS;
use coterie_core::shard::stored::CREATED_REVISION_BYTES;
use coterie_core::types::{
    Expiry, Key, KeyspaceId, KeyspacePartition, RowData, Timestamp, Version, cost_bytes,
};
use parking_lot::{Mutex, RwLock};

use crate::engine::{Engine, EngineError, RowChange};
use crate::record_codec;

/// The number of bytes that the index keeps of each value. In a strong keyspace, they are metadata.
pub(super) const HEAD_BYTES: usize = CREATED_REVISION_BYTES;

/// The memory of an entry, without the bytes of its key. B-tree nodes can be about half empty.
const ENTRY_BYTES: usize = size_of::<(Key, RowHead)>() * 7 / 4;

/// The number of rows that [`KeyIndex::load_page`] reads.
const LOAD_PAGE_ROWS: usize = 256;

/// A keyspace can be evicted if it has not been listed during this many rounds of loading.
const IDLE_ROUNDS: u64 = 60;

/// The keys of all partitions.
pub(super) struct KeyIndex {
    max_bytes: usize,
    bytes: Arc<AtomicUsize>,
    /// The keyspaces that the engine had when it was opened. All others start out fully covered.
    stored_keyspaces: BTreeSet<KeyspaceId>,
    partitions: RwLock<BTreeMap<KeyspacePartition, Arc<RwLock<PartitionKeys>>>>,
    demand: Mutex<Demand>,
}

/// The listings that have needed the index.
#[derive(Default)]
struct Demand {
    round: u64,
    /// The round in which each keyspace was last listed.
    listed_in: BTreeMap<KeyspaceId, u64>,
    /// The partitions whose coverage was too short for a listing in this round.
    missed: BTreeSet<KeyspacePartition>,
}

impl KeyIndex {
    pub(super) fn new(stored_keyspaces: BTreeSet<KeyspaceId>, max_bytes: usize) -> KeyIndex {
        let (bytes, partitions, demand) = Default::default();
        KeyIndex { max_bytes, bytes, stored_keyspaces, partitions, demand }
    }

    /// Returns the engine's first `max_rows` rows in `keys`, or `None` if they are not covered. Each
    /// value is cut to `max_value_bytes`, which must not exceed [`HEAD_BYTES`].
    pub(super) fn scan(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
        max_value_bytes: usize,
    ) -> Option<Page<RowData>> {
        let partition = self.partition(location)?;
        let partition = partition.read();
        let mut heads = direction.iterate(keys.select(&partition.rows));
        let first = heads.by_ref().take(max_rows);
        let rows = first.map(|(key, head)| (key.clone(), head.to_record(max_value_bytes)));
        let rows: Vec<_> = rows.collect();
        let reached = heads.next().and(rows.last()).map(|(key, _)| key.clone());
        let is_covered = match &partition.covered_end {
            None => true,
            Some(_) if direction == Direction::Forward && reached.is_some() => true,
            Some(covered_end) => keys.end.as_ref().is_some_and(|end| end <= covered_end),
        };
        is_covered.then_some(Page { rows, reached })
    }

    /// Records that a listing has needed the index, and that it did not cover the partitions `missed`.
    pub(super) fn record_demand(
        &self,
        keyspace: KeyspaceId,
        missed: impl Iterator<Item = KeyspacePartition>,
    ) {
        let demand = &mut *self.demand.lock();
        demand.listed_in.insert(keyspace, demand.round);
        demand.missed.extend(missed);
    }

    /// Starts a round of loading. Returns the partitions that listings have missed since the last one.
    pub(super) fn take_missed(&self) -> BTreeSet<KeyspacePartition> {
        let mut demand = self.demand.lock();
        demand.round += 1;
        std::mem::take(&mut demand.missed)
    }

    /// Extends the coverage of a partition by one page. Returns the size of the rows that it has
    /// added, which is 0 if the coverage cannot grow. Blocks on disk I/O.
    pub(super) fn load_page(
        &self,
        engine: &dyn Engine,
        location: KeyspacePartition,
    ) -> Result<usize, EngineError> {
        let Some(partition) = self.partition(location).filter(|_| self.make_space()) else {
            return Ok(0);
        };
        // A change that the scan misses is reported only after this lock has been released.
        let mut partition = partition.write();
        let Some(start) = partition.covered_end.clone() else { return Ok(0) };
        let keys = KeyRange { start, end: None };
        let page = engine.scan_range(location, &keys, Direction::Forward, LOAD_PAGE_ROWS)?;
        partition.covered_end = page.reached.map(|key| KeyRange::above(Some(&key)).start);
        let mut loaded_bytes = 0;
        for (key, stored) in page.rows {
            loaded_bytes += partition.insert(key, &stored);
        }
        Ok(loaded_bytes)
    }

    /// Adds changes that the engine has applied.
    pub(super) fn apply(&self, batch: &[RowChange]) {
        plant!(KeyIndexMissesFlush, return);
        for changes in batch.chunk_by(|left, right| location_of(left) == location_of(right)) {
            let location = location_of(&changes[0]);
            let Some(partition) = self.partition(location) else { continue };
            let is_listed = self.demand.lock().listed_in.contains_key(&location.0);
            let mut partition = partition.write();
            for RowChange { key, value, .. } in changes {
                match value {
                    Some(stored) => _ = partition.insert(key.clone(), stored),
                    None => partition.remove(key),
                }
            }
            // Flushes must not keep paying for a large index that no listing uses.
            if !is_listed && self.size_bytes() > self.max_bytes / 2 {
                partition.truncate(&Key::default());
            }
            while self.size_bytes() > self.max_bytes
                && let Some(last) = partition.rows.keys().next_back().cloned()
            {
                partition.truncate(&last);
            }
        }
    }

    /// Removes the coverage of a partition whose rows are unknown, because a change has failed.
    pub(super) fn forget_partition(&self, location: KeyspacePartition) {
        if let Some(partition) = self.partition(location) {
            partition.write().truncate(&Key::default());
        }
    }

    /// Records that a partition is empty.
    pub(super) fn clear_partition(&self, location: KeyspacePartition) {
        if let Some(partition) = self.partition(location) {
            let mut partition = partition.write();
            partition.truncate(&Key::default());
            partition.covered_end = None;
        }
    }

    /// Frees the memory of a keyspace that the engine has dropped.
    pub(super) fn remove_keyspace(&self, keyspace: KeyspaceId) {
        let is_dropped = |location: &KeyspacePartition| location.0 == keyspace;
        // The rows are freed after the lock has been released.
        let removed: Vec<_> =
            self.partitions.write().extract_if(.., |it, _| is_dropped(it)).collect();
        drop(removed);
        self.demand.lock().listed_in.remove(&keyspace);
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the index of a partition, or `None` if it holds no user keys.
    fn partition(&self, location: KeyspacePartition) -> Option<Arc<RwLock<PartitionKeys>>> {
        if !holds_user_keys(location) {
            return None;
        }
        if let Some(partition) = self.partitions.read().get(&location) {
            return Some(Arc::clone(partition));
        }
        let covered_end = self.stored_keyspaces.contains(&location.0).then(Key::default);
        let total_bytes = Arc::clone(&self.bytes);
        let new = PartitionKeys { rows: BTreeMap::new(), covered_end, total_bytes };
        let mut partitions = self.partitions.write();
        Some(Arc::clone(partitions.entry(location).or_insert(Arc::new(RwLock::new(new)))))
    }

    /// Evicts idle keyspaces until there is space to load a page, and returns whether there is. An
    /// eighth stays free, so that flushes do not truncate what has just been loaded.
    fn make_space(&self) -> bool {
        let has_space = || self.size_bytes() < self.max_bytes / 8 * 7;
        if has_space() {
            return true;
        }
        let mut idle = self.partitions.read().clone();
        let demand = self.demand.lock();
        idle.retain(|(keyspace, _), _| {
            demand.listed_in.get(keyspace).is_none_or(|round| round + IDLE_ROUNDS < demand.round)
        });
        drop(demand);
        for partition in idle.values().take_while(|_| !has_space()) {
            partition.write().truncate(&Key::default());
        }
        has_space()
    }
}

/// Returns whether clients can list the rows of a partition.
pub(super) fn holds_user_keys((keyspace, partition): KeyspacePartition) -> bool {
    !keyspace.is_internal() && u32::from(partition.0) < MAX_PARTITIONS
}

pub(super) fn location_of(change: &RowChange) -> KeyspacePartition {
    (change.keyspace, change.partition)
}

/// The first keys of one partition.
struct PartitionKeys {
    rows: BTreeMap<Key, RowHead>,
    /// The lowest key that is not covered, or `None` if all keys are.
    covered_end: Option<Key>,
    /// The size of all partitions.
    total_bytes: Arc<AtomicUsize>,
}

impl PartitionKeys {
    /// Adds a row if its key is covered, and returns its size. A corrupt row ends the coverage, so
    /// that listings find it in the engine.
    fn insert(&mut self, key: Key, stored: &Bytes) -> usize {
        if self.covered_end.as_ref().is_some_and(|end| key >= *end) {
            return 0;
        }
        let Ok(record) = record_codec::decode(&key, stored) else {
            self.truncate(&key);
            return 0;
        };
        let row_bytes = cost_bytes(&key, &record);
        let added_bytes = entry_bytes(&key);
        if self.rows.insert(key, RowHead::new(&record)).is_none() {
            self.total_bytes.fetch_add(added_bytes, Ordering::Relaxed);
        }
        row_bytes
    }

    fn remove(&mut self, key: &Key) {
        if self.rows.remove(key).is_some() {
            self.total_bytes.fetch_sub(entry_bytes(key), Ordering::Relaxed);
        }
    }

    /// Ends the coverage at `end`, which must not be above its current end.
    fn truncate(&mut self, end: &Key) {
        let freed_bytes = self.rows.split_off(end).keys().map(entry_bytes).sum();
        self.total_bytes.fetch_sub(freed_bytes, Ordering::Relaxed);
        self.covered_end = Some(end.clone());
    }
}

impl Drop for PartitionKeys {
    fn drop(&mut self) {
        self.truncate(&Key::default());
    }
}

fn entry_bytes(key: &Key) -> usize {
    ENTRY_BYTES + key.as_bytes().len()
}

/// A row with only the first bytes of its value.
struct RowHead {
    version: Version,
    expiry_version: Timestamp,
    /// Valid if `has_expiry` is set. An `Option` would take eight more bytes.
    expires_at: Expiry,
    has_expiry: bool,
    value: [u8; HEAD_BYTES],
    /// The number of valid bytes in `value`, or `None` for a tombstone.
    value_len: Option<u8>,
}

impl RowHead {
    fn new(record: &RowData) -> RowHead {
        let mut value = [0; HEAD_BYTES];
        let value_len = record.value.as_ref().map(|whole| {
            let len = whole.len().min(HEAD_BYTES);
            value[..len].copy_from_slice(&whole[..len]);
            len as u8
        });
        RowHead {
            version: record.version,
            expiry_version: record.expiry_version,
            expires_at: record.expires_at.unwrap_or(Expiry(0)),
            has_expiry: record.expires_at.is_some(),
            value,
            value_len,
        }
    }

    fn to_record(&self, max_value_bytes: usize) -> RowData {
        let len = self.value_len.map(|len| usize::from(len).min(max_value_bytes));
        RowData {
            version: self.version,
            value: len.map(|len| Bytes::copy_from_slice(&self.value[..len])),
            expires_at: self.has_expiry.then_some(self.expires_at),
            expiry_version: self.expiry_version,
        }
    }
}
