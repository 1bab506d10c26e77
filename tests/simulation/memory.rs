//! An engine without files: deterministic, and honest about what a crash takes away.
//!
//! A [`MemoryDisk`] holds what the last checkpoint made durable and outlives the engine. To crash,
//! drop the engine and open another on the same disk: everything since the checkpoint is gone, as
//! it is after a power loss with files.
//!
//! Simulations, tests of the library and benchmarks each have this file as a module of their own.

#![allow(dead_code, reason = "none of them uses all of it")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::protocol::message::Page;
use crate::storage::engine::{Change, Engine, EngineError, EngineStats};
use crate::types::{Key, KeyspaceId, Lsn, PartitionId, Place};

/// A disk in memory, which survives the engine on it.
#[derive(Debug, Default)]
pub(crate) struct MemoryDisk {
    durable: Mutex<Image>,
}

impl MemoryDisk {
    /// A disk on which nothing was ever written.
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Whether a row is durable.
    pub(crate) fn holds(&self, place: Place, key: &Key) -> bool {
        self.durable.lock().partition(place).is_some_and(|rows| rows.contains_key(key))
    }

    /// Flips the last bit of a durable row, if there is one; an engine that is open on the disk
    /// does not notice.
    pub(crate) fn damage(&self, (keyspace, partition): Place, key: &Key) {
        let mut image = self.durable.lock();
        let rows = image.keyspaces.get_mut(&keyspace).and_then(|all| all.get_mut(&partition));
        if let Some(value) = rows.and_then(|rows| Arc::make_mut(rows).get_mut(key)) {
            let mut bytes = value.to_vec();
            bytes.iter_mut().rev().take(1).for_each(|last| *last ^= 1);
            *value = bytes.into();
        }
    }

    /// Makes this disk as another one is, as putting a copy back does; an engine that is open on it
    /// does not notice.
    pub(crate) fn copy_from(&self, other: &MemoryDisk) {
        let image = other.durable.lock().clone();
        *self.durable.lock() = image;
    }
}

/// An `Engine` in ordinary maps.
#[derive(Debug)]
pub(crate) struct MemoryEngine {
    disk: Arc<MemoryDisk>,
    image: RwLock<Image>,
    checkpoints: AtomicU64,
    unsettled: AtomicBool,
}

impl MemoryEngine {
    /// An engine that holds what the disk does.
    pub(crate) fn open(disk: Arc<MemoryDisk>) -> Self {
        let image = RwLock::new(disk.durable.lock().clone());
        let checkpoints = AtomicU64::new(0);
        let unsettled = AtomicBool::new(false);
        MemoryEngine { disk, image, checkpoints, unsettled }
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

    fn apply(&self, batch: &[Change], last_lsn: Lsn) -> Result<(), EngineError> {
        let mut image = self.image.write();
        self.unsettled.store(true, Ordering::Relaxed);
        for change in batch {
            image.change(change)?;
        }
        image.applied = image.applied.max(last_lsn);
        Ok(())
    }

    fn applied_lsn(&self) -> Lsn {
        self.image.read().applied
    }

    fn get(&self, place: Place, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let image = self.image.read();
        Ok(image.partition(place).and_then(|rows| rows.get(key).cloned()))
    }

    fn is_unsettled(&self) -> bool {
        self.unsettled.load(Ordering::Relaxed)
    }

    /// It never waits, and says when an engine on files might.
    fn may_wait(&self, _: Place, _: &Key) -> bool {
        self.is_unsettled()
    }

    fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let image = self.image.read();
        let rows = image.partition(place);
        Ok(rows.map_or_else(Page::default, |rows| Page::of(rows, after, rows_max.max(1))))
    }

    fn delete_partition(
        &self,
        (keyspace, partition): Place,
        rows_max: usize,
    ) -> Result<bool, EngineError> {
        let mut image = self.image.write();
        self.unsettled.store(true, Ordering::Relaxed);
        let partitions = image.keyspaces.get_mut(&keyspace);
        let rows = partitions.and_then(|partitions| partitions.get_mut(&partition));
        let Some(rows) = rows.map(Arc::make_mut) else { return Ok(true) };
        for _ in 0..rows_max {
            rows.pop_first();
        }
        Ok(rows.is_empty())
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        let image = self.image.read();
        *self.disk.durable.lock() = image.clone();
        self.unsettled.store(false, Ordering::Relaxed);
        self.checkpoints.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        EngineStats { checkpoints: self.checkpoints.load(Ordering::Relaxed), ..Default::default() }
    }
}

/// A partition's rows; shared between the engine and its disk until either changes them, so that a
/// checkpoint costs as much as there are partitions, not rows.
type Rows = Arc<BTreeMap<Key, Bytes>>;

#[derive(Clone, Debug, Default)]
struct Image {
    keyspaces: BTreeMap<KeyspaceId, BTreeMap<PartitionId, Rows>>,
    applied: Lsn,
}

impl Image {
    fn partition(&self, (keyspace, partition): Place) -> Option<&Rows> {
        self.keyspaces.get(&keyspace)?.get(&partition)
    }

    fn change(&mut self, change: &Change) -> Result<(), EngineError> {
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
