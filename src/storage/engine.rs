//! The seam to the table that keeps rows on disk.
//!
//! An engine is fed in log order by one caller and need not be durable between checkpoints: the
//! write-ahead log holds everything since the last one. It stores bytes; records, versions and
//! checksums are the business of [`crate::storage::store`].

pub(crate) mod guard;
mod notes;

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;

use crate::protocol::message::Page;
use crate::types::{Key, KeyspaceId, Lsn, PartitionId, Place};

/// A page ends once its values reach this many bytes, however many rows were asked for: 256 rows
/// of the largest values would be 256 MiB.
pub(crate) const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Why an engine did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The engine's own failure; after one of these nothing that it holds may be trusted to
    /// become durable.
    #[error("engine failed while it {during}: {detail}")]
    Failed {
        /// The operation during which it failed, as a verb in the past tense.
        during: &'static str,
        /// Its own words.
        detail: String,
    },
    /// The engine's data contradicts itself.
    #[error("engine holds damaged data: {detail}")]
    Damaged {
        /// The contradiction.
        detail: String,
    },
    /// A row was to be stored in a keyspace that was not made.
    #[error("engine has no keyspace {}", keyspace.0)]
    UnknownKeyspace {
        /// The one that was named.
        keyspace: KeyspaceId,
    },
}

/// One change of a batch: later changes of a batch win over earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The keyspace of the row.
    pub keyspace: KeyspaceId,
    /// The partition of its key.
    pub partition: PartitionId,
    /// Its key.
    pub key: Key,
    /// The bytes to store; `None` removes the row.
    pub value: Option<Bytes>,
}

/// Sizes and counts that an engine reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Bytes that its files take on disk; 0 in memory.
    pub disk_bytes: u64,
    /// Bytes among those that new rows can take without the files growing, at least; 0 in memory.
    pub reusable_bytes: u64,
    /// The least reserve of the disk with which it can be stopped before the disk is full.
    pub reserve_bytes_min: u64,
    /// Durable checkpoints since it was opened.
    pub checkpoints: u64,
    /// How often it was helped on because a call took long; 0 in memory.
    pub nudges: u64,
    /// Merges of its tables since it was opened; 0 if it has none.
    pub merges: u64,
    /// Bytes that the disk lacks for a merge that is due; 0 if it lacks none.
    pub room_lacking_bytes: u64,
    /// Reads that its cache of rows has answered; 0 if it has none.
    pub cache_hits: u64,
    /// Reads that this cache could not answer.
    pub cache_misses: u64,
}

/// A damaged directory that was set aside. A node that sees this must refill from its replicas
/// before it counts as one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// Where it is now.
    pub path: PathBuf,
    /// The damage that was found.
    pub reason: String,
}

/// A table of rows, by keyspace, partition and key. A keyspace that was not made reads as empty.
pub trait Engine: Send + Sync {
    /// Makes a keyspace; making one that exists does nothing.
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError>;

    /// The keyspaces that were made and not dropped.
    fn keyspaces(&self) -> BTreeSet<KeyspaceId>;

    /// Drops a keyspace and its rows; dropping one that does not exist does nothing. May block for
    /// long; other keyspaces are served meanwhile. Not to be called while another call makes the
    /// same keyspace.
    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError>;

    /// Applies changes in order, visible on return and not yet durable, and notes that everything
    /// up to `last_lsn` has been applied. Applying a batch again changes nothing. After an error
    /// part of the batch may have been applied.
    fn apply(&self, batch: &[Change], last_lsn: Lsn) -> Result<(), EngineError>;

    /// The highest `last_lsn` that was applied; after a crash, at least that of the last
    /// checkpoint.
    fn applied_lsn(&self) -> Lsn;

    /// The bytes stored for a key.
    fn get(&self, place: Place, key: &Key) -> Result<Option<Bytes>, EngineError>;

    /// Whether it has changes that no checkpoint has made durable.
    fn is_unsettled(&self) -> bool;

    /// Whether [`Engine::get`] of this key is likely to wait for the disk now.
    fn may_wait(&self, place: Place, key: &Key) -> bool;

    /// Rows of a partition above `after`, in key order, at most `rows_max` (at least one).
    fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError>;

    /// Removes up to `rows_max` rows of a partition; true once none are left.
    fn delete_partition(&self, place: Place, rows_max: usize) -> Result<bool, EngineError>;

    /// Makes everything applied so far survive a power loss. Blocks for tens of milliseconds.
    ///
    /// # Errors
    /// [`EngineError::Failed`]: the engine must not be used again by this process.
    fn checkpoint(&self) -> Result<(), EngineError>;

    /// Sizes and counts for metrics.
    fn stats(&self) -> EngineStats;
}

#[cfg(test)]
pub(crate) mod conformance;
