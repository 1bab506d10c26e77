//! A deterministic in-memory storage engine that models data loss on a crash.
//!
//! A [`MemoryDisk`] holds the last checkpoint and outlives the engine. To simulate a crash, drop
//! the engine and open a new one on the same disk. Everything since the checkpoint is lost, as it
//! would be after a power loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId, RowData};
use parking_lot::{Mutex, RwLock};

use crate::engine::{Engine, EngineError, EngineStats, RowChange};
use crate::record_codec;

/// An in-memory disk that outlives the engine using it.
#[derive(Debug, Default)]
pub struct MemoryDisk {
    durable: Mutex<EngineContents>,
    /// The contents of the engine that was opened last.
    open: Mutex<Weak<RwLock<EngineContents>>>,
    applied_bytes: AtomicU64,
    lookups: AtomicU64,
    is_compaction_stalled: AtomicBool,
}

impl MemoryDisk {
    /// Creates an empty disk.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Returns the total size of the values that engines on this disk have applied. A simulation
    /// derives the duration of a flush from it.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of single-key reads that engines on this disk have served.
    pub fn lookups(&self) -> u64 {
        self.lookups.load(Ordering::Relaxed)
    }

    /// Sets what engines on this disk report as [`EngineStats::is_compaction_stalled`].
    pub fn set_compaction_stalled(&self, is_stalled: bool) {
        self.is_compaction_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Returns whether the row is durable.
    pub fn contains(&self, location: KeyspacePartition, key: &Key) -> bool {
        self.durable.lock().partition_rows(location).is_some_and(|rows| rows.contains_key(key))
    }

    /// Returns a durable row, if it exists and is intact.
    pub fn record(&self, location: KeyspacePartition, key: &Key) -> Option<RowData> {
        record_codec::decode(key, self.durable.lock().partition_rows(location)?.get(key)?).ok()
    }

    /// Replaces or removes a durable row, like an engine that silently reverts or loses it. An open
    /// engine is not affected.
    ///
    /// # Panics
    /// Panics if the keyspace does not exist.
    pub fn set_record(&self, location: KeyspacePartition, key: &Key, record: Option<&RowData>) {
        let (keyspace, partition) = location;
        let value = record.map(|record| record_codec::encode(key, record));
        let change = RowChange { keyspace, partition, key: key.clone(), value };
        self.durable.lock().apply_change(&change).expect("invariant: the keyspace exists");
    }

    /// Removes a row from the disk and from the open engine, like an engine that silently loses it
    /// while it is running.
    ///
    /// # Panics
    /// Panics if the keyspace does not exist.
    pub fn lose_row(&self, location: KeyspacePartition, key: &Key) {
        self.set_record(location, key, None);
        let Some(image) = self.open.lock().upgrade() else { return };
        let (keyspace, partition) = location;
        let change = RowChange { keyspace, partition, key: key.clone(), value: None };
        image.write().apply_change(&change).expect("invariant: the keyspace exists");
    }

    /// Flips one bit in the last byte of a row, if it exists, on the disk and in the open engine.
    pub fn corrupt_row(&self, location: KeyspacePartition, key: &Key) {
        self.durable.lock().corrupt_row(location, key);
        if let Some(image) = self.open.lock().upgrade() {
            image.write().corrupt_row(location, key);
        }
    }

    /// Overwrites this disk with the contents of another, like restoring a disk image. An open
    /// engine is not affected.
    pub fn copy_from(&self, other: &MemoryDisk) {
        let image = other.durable.lock().clone();
        *self.durable.lock() = image;
    }
}

/// An `Engine` backed by ordered maps.
#[derive(Debug)]
pub struct MemoryEngine {
    disk: Arc<MemoryDisk>,
    image: Arc<RwLock<EngineContents>>,
    checkpoints: AtomicU64,
    dirty: AtomicBool,
}

impl MemoryEngine {
    /// Opens an engine with the disk's contents.
    pub fn open(disk: Arc<MemoryDisk>) -> Self {
        let image = Arc::new(RwLock::new(disk.durable.lock().clone()));
        *disk.open.lock() = Arc::downgrade(&image);
        let checkpoints = AtomicU64::new(0);
        let dirty = AtomicBool::new(false);
        MemoryEngine { disk, image, checkpoints, dirty }
    }
}

impl Engine for MemoryEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.image.write().keyspaces.entry(keyspace).or_default();
        Ok(())
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.image.read().keyspaces.keys().copied().collect()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.image.write().keyspaces.remove(&keyspace);
        Ok(())
    }

    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        let mut image = self.image.write();
        self.dirty.store(true, Ordering::Relaxed);
        for change in batch {
            image.apply_change(change)?;
            let bytes = change.value.as_ref().map_or(0, Bytes::len);
            self.disk.applied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        image.applied = image.applied.max(last_lsn);
        Ok(())
    }

    fn applied_lsn(&self) -> Lsn {
        self.image.read().applied
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        self.disk.lookups.fetch_add(1, Ordering::Relaxed);
        let image = self.image.read();
        Ok(image.partition_rows(location).and_then(|rows| rows.get(key).cloned()))
    }

    fn is_dirty(&self) -> bool {
        self.dirty.load(Ordering::Relaxed)
    }

    /// The in-memory engine never blocks. To imitate a file-backed engine, it nevertheless reports
    /// that a read may block whenever it has changes that are not yet checkpointed.
    fn lookup_may_block(&self, _: KeyspacePartition, _: &Key) -> bool {
        self.is_dirty()
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let image = self.image.read();
        let rows = image.partition_rows(location);
        Ok(rows.map_or_else(Page::default, |rows| {
            Page::from_map(rows, keys, direction, max_rows.max(1))
        }))
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        let mut image = self.image.write();
        self.dirty.store(true, Ordering::Relaxed);
        if let Some(partitions) = image.keyspaces.get_mut(&location.0) {
            partitions.remove(&location.1);
        }
        Ok(())
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        let image = self.image.read();
        *self.disk.durable.lock() = image.clone();
        self.dirty.store(false, Ordering::Relaxed);
        self.checkpoints.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            checkpoints: self.checkpoints.load(Ordering::Relaxed),
            is_compaction_stalled: self.disk.is_compaction_stalled.load(Ordering::Relaxed),
            ..Default::default()
        }
    }
}

/// A partition's rows. They are shared copy-on-write between the engine and its disk, so a
/// checkpoint copies one pointer per partition instead of every row.
type Rows = Arc<BTreeMap<Key, Bytes>>;

/// The complete contents of a [`MemoryEngine`] or a [`MemoryDisk`].
#[derive(Clone, Debug, Default)]
struct EngineContents {
    keyspaces: BTreeMap<KeyspaceId, BTreeMap<PartitionId, Rows>>,
    applied: Lsn,
}

impl EngineContents {
    fn partition_rows(&self, partition_key: KeyspacePartition) -> Option<&Rows> {
        let (keyspace, partition) = partition_key;
        self.keyspaces.get(&keyspace)?.get(&partition)
    }

    fn corrupt_row(&mut self, (keyspace, partition): KeyspacePartition, key: &Key) {
        let rows = self.keyspaces.get_mut(&keyspace).and_then(|all| all.get_mut(&partition));
        if let Some(value) = rows.and_then(|rows| Arc::make_mut(rows).get_mut(key)) {
            let mut bytes = value.to_vec();
            bytes.iter_mut().rev().take(1).for_each(|last| *last ^= 1);
            *value = bytes.into();
        }
    }

    fn apply_change(&mut self, change: &RowChange) -> Result<(), EngineError> {
        let keyspace = change.keyspace;
        let partitions = self.keyspaces.get_mut(&keyspace);
        let partitions = partitions.ok_or(EngineError::UnknownKeyspace { keyspace })?;
        let rows = Arc::make_mut(partitions.entry(change.partition).or_default());
        match &change.value {
            Some(value) => rows.insert(change.key.clone(), value.clone()),
            None => rows.remove(&change.key),
        };
        Ok(())
    }
}
