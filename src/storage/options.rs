//! Options for local storage.

use std::time::Duration;

use coterie_core::names;

/// Options for the WAL, the memtable and the storage engine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StorageOptions {
    /// The size of a WAL segment.
    pub wal_segment_bytes: u64,
    /// The maximum total size of the WAL records that are waiting for a group commit. Writes
    /// are rejected while this limit is reached.
    pub max_wal_queue_bytes: usize,
    /// The size at which the memtable is flushed to the engine.
    pub max_memtable_bytes: usize,
    /// The age at which the memtable is flushed to the engine.
    pub max_memtable_age: Duration,
    /// The storage engine. If `None`, the node uses the engine of its existing data directory,
    /// or sled if the data directory is new. A directory with another engine is converted.
    pub engine: Option<EngineKind>,
    /// Whether to rewrite the engine's files at startup if much of their space is unused.
    pub compact_engine: bool,
    /// The size of the engine's caches, including the store's key index.
    pub engine_cache_bytes: u64,
    /// Writes are rejected when free disk space falls below this size.
    pub disk_reserve_bytes: u64,
}

impl StorageOptions {
    /// Returns the part of `engine_cache_bytes` that the key index gets.
    pub(crate) fn key_index_bytes(&self) -> u64 {
        self.engine_cache_bytes / 8
    }
}

impl Default for StorageOptions {
    fn default() -> Self {
        StorageOptions {
            wal_segment_bytes: 32 << 20,
            max_wal_queue_bytes: 64 << 20,
            max_memtable_bytes: 32 << 20,
            max_memtable_age: Duration::from_secs(30),
            engine: None,
            compact_engine: false,
            engine_cache_bytes: 64 << 20,
            disk_reserve_bytes: 256 << 20,
        }
    }
}

/// The storage engine of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineKind {
    /// A B-tree, for data sets that fit in memory.
    Sled,
    /// A log-structured merge tree, for larger data sets.
    Lsm,
}

names!(EngineKind: Sled = "sled", Lsm = "lsm");
