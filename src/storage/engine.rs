//! The interface to the storage engine, which keeps rows on disk.
//!
//! Writes go to the WAL first. They are later flushed to the engine, one memtable at a time.
//! The engine only has to make them durable at a checkpoint, because everything since the
//! last checkpoint can be replayed from the WAL. Engines store opaque bytes. Record encoding,
//! versions and checksums are handled by [`crate::store`].

pub(crate) mod cache;
pub(crate) mod guard;
pub(crate) mod markers;
mod read_counter;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::load::pacing::ThrottleFactor;
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};

pub use self::read_counter::ReadBytes;
use crate::options::EngineKind;

/// A scan ends its page once the values in the page reach this total size, even if more rows were
/// requested. Without this limit, a page of 256 maximum-size rows would take 256 MiB.
pub(crate) const MAX_PAGE_BYTES: usize = 1 << 20;

/// The partition whose changes become durable no later than any subsequent change. It uses the
/// highest keyspace ID, which is reserved.
pub(crate) const LEADING_PARTITION: KeyspacePartition = (KeyspaceId(u32::MAX), PartitionId(0));

/// An error returned by a storage engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// An operation failed. After this error, no pending change can be trusted to become durable.
    #[error("storage engine failed while {during}: {detail}")]
    Failed {
        /// The operation that failed, as a gerund phrase such as "reading a row".
        during: &'static str,
        /// The underlying error message.
        detail: String,
    },
    /// The engine's data is inconsistent.
    #[error("storage engine is corrupt: {detail}")]
    Corrupt {
        /// A description of the corruption.
        detail: String,
    },
    /// A batch contained a row for a keyspace that has not been created.
    #[error("keyspace {} does not exist in the storage engine", keyspace.0)]
    UnknownKeyspace {
        /// The missing keyspace.
        keyspace: KeyspaceId,
    },
}

/// A write or delete of one row. Within a batch, later changes override earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// The keyspace of the row.
    pub keyspace: KeyspaceId,
    /// The partition that the key belongs to.
    pub partition: PartitionId,
    /// The user key.
    pub key: Key,
    /// The bytes to store, or `None` to remove the row.
    pub value: Option<Bytes>,
}

/// Receives the rows of an engine that is being copied.
pub(crate) type RowSink<'a> = &'a mut dyn FnMut(RowChange) -> Result<(), EngineError>;

/// Statistics reported by an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Which engine this is. `None` for the in-memory engine.
    pub kind: Option<EngineKind>,
    /// The size of the stored keys and values, if the engine tracks it.
    pub stored_bytes: Option<u64>,
    /// The size of the engine's files. 0 for the in-memory engine.
    pub disk_bytes: u64,
    /// A lower bound on the part of `disk_bytes` that new rows can reuse without growing the files.
    /// 0 for the in-memory engine.
    pub reusable_bytes: u64,
    /// The minimum free disk space that this engine needs. The node keeps at least this much in
    /// reserve, even if the configured disk reserve is smaller.
    pub min_reserve_bytes: u64,
    /// The free disk space that the largest compaction needs, minus what the running one has
    /// written. The node keeps it free in addition to the disk reserve.
    pub compaction_headroom_bytes: u64,
    /// The space that background work will free without any further writes. On a nearly full disk,
    /// writers wait for it, so it excludes garbage that the engine will not or cannot reclaim.
    pub reclaimable_bytes: u64,
    /// The number of checkpoints completed since the engine was opened.
    pub checkpoints: u64,
    /// The number of times that the engine's watchdog tried to unblock a call that was stuck in the
    /// engine. 0 for the in-memory engine.
    pub stalls: u64,
    /// The number of compactions since the engine was opened. 0 if it does not compact.
    pub compactions: u64,
    /// How many more bytes of free disk space a pending compaction needs before it can run, or 0 if
    /// there is enough free space.
    pub compaction_shortfall_bytes: u64,
    /// Whether compactions have lacked space for so long that the engine can take only a limited
    /// number of further checkpoints. Recurring work must leave those to drops.
    pub is_compaction_stalled: bool,
    /// The number of row cache hits. 0 if the engine has no row cache.
    pub cache_hits: u64,
    /// The number of row cache misses.
    pub cache_misses: u64,
    /// The bytes read since the engine was opened. 0 for the in-memory engine.
    pub read_bytes: ReadBytes,
}

/// How a memtable is best flushed to an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushPlan {
    /// The number of partitions to work on in parallel.
    pub threads: usize,
    /// If set, rows go to [`Engine::apply_as_table`] in batches of up to this size.
    pub table_bytes: Option<usize>,
}

impl FlushPlan {
    /// Returns a plan that uses the cores of this machine.
    pub(crate) fn parallel(table_bytes: Option<usize>) -> FlushPlan {
        const MAX_THREADS: usize = 4;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        FlushPlan { threads: cores.min(MAX_THREADS), table_bytes }
    }
}

/// How eagerly an engine compacts its files.
#[derive(Clone)]
pub enum CompactionPace {
    /// Compaction works for the share of the time that the function returns.
    Throttled(Arc<dyn Fn() -> ThrottleFactor + Send + Sync>),
    /// Disk space is short. Compaction runs at full speed, and tolerates less garbage.
    Urgent,
    /// The node rejects writes. Deletes have only the disk reserve, so compaction must free even the
    /// little garbage that they can create.
    DiskFull {
        /// The size of the disk reserve.
        reserve_bytes: u64,
    },
}

/// A file that [`Engine::verify_file`] has found to be intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedFile {
    /// Identifies the file among those of the engine.
    pub number: u64,
    /// The approximate size of the file.
    pub bytes: u64,
}

/// An ordered store of rows, addressed by keyspace, partition and key. A keyspace that does not
/// exist reads as empty.
///
/// A crash can lose changes that no checkpoint covers. Callers may rely only on this order:
///
/// * Each partition keeps a prefix of its changes. So does each Raft group, and each section of a
///   due index together with the partitions that it covers.
/// * A change to `LEADING_PARTITION` survives if any later change does.
/// * The applied LSN survives only with all earlier changes. If it was advanced as
///   [`Engine::flush_plan`] prescribes, later changes survive only with it. Otherwise, WAL replay
///   could restore a row whose tombstone has been reaped.
pub trait Engine: Send + Sync {
    /// Creates a keyspace. Does nothing if it already exists.
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError>;

    /// Returns the keyspaces that exist.
    fn keyspaces(&self) -> BTreeSet<KeyspaceId>;

    /// Drops a keyspace and its rows. Does nothing if it does not exist.
    ///
    /// Like [`Engine::drop_partition`], this does not depend on the number of rows. It must not run
    /// concurrently with the creation of the same keyspace.
    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError>;

    /// Applies `batch` in order and records that everything up to `last_lsn` has been applied.
    ///
    /// The changes are visible on return but not yet durable. Applying a batch is idempotent. After
    /// an error, part of the batch may have been applied. Concurrent calls must change different
    /// partitions.
    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError>;

    /// Like [`Engine::apply`], for a batch of distinct keys that is worth a file of its own.
    fn apply_as_table(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        self.apply(batch, last_lsn)
    }

    /// Returns how to flush to this engine. The default starts no thread, and so is deterministic.
    fn flush_plan(&self) -> FlushPlan {
        FlushPlan { threads: 1, table_bytes: None }
    }

    /// Sets the pace of background compaction, which is unthrottled until the first call.
    fn set_compaction_pace(&self, _pace: CompactionPace) {}

    /// Returns the free disk space once the background compaction in progress has ended and released
    /// its additional space. Returns `None` if the engine does not compact in the background.
    fn free_bytes_between_compactions(&self) -> Option<io::Result<u64>> {
        None
    }

    /// Returns the WAL position (LSN) up to which changes have been applied: the highest `last_lsn`
    /// passed to [`Engine::apply`]. After a crash the position may be lower than before the crash,
    /// but never lower than it was at the last checkpoint.
    fn applied_lsn(&self) -> Lsn;

    /// Returns the bytes stored under `key`.
    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError>;

    /// Returns whether there are changes that no checkpoint has made durable yet.
    fn is_dirty(&self) -> bool;

    /// Returns whether [`Engine::get`] for this key is currently likely to block on disk I/O.
    ///
    /// The result may depend on the row cache, so reading other keys can change it. A caller that
    /// needs several rows at once must not expect a cached row to stay cached.
    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool;

    /// Returns up to `max_rows` rows of a partition after the key `after`, in key order. A
    /// `max_rows` of 0 is treated as 1.
    fn scan(
        &self,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        self.scan_range(location, &KeyRange::above(after), Direction::Forward, max_rows)
    }

    /// Returns the first `max_rows` rows of a partition that are in the range `keys`, in the order
    /// of `direction`. A `max_rows` of 0 is treated as 1.
    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError>;

    /// Returns the first partition of the keyspace that may have rows, starting at `from`.
    /// The default implementation skips no partition.
    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        Ok(Some(from.1))
    }

    /// Drops all rows of a partition, at a cost that does not depend on their number.
    ///
    /// On return, the partition is empty and writable. The drop is durable at the next checkpoint,
    /// and before any later write to the partition. The space is freed in the background.
    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError>;

    /// Returns whether dropped rows are waiting for [`Engine::reclaim`]. The default suits an engine
    /// that frees their space by itself.
    fn needs_reclaim(&self) -> bool {
        false
    }

    /// Deletes up to `max_rows` dropped rows, or fewer if they are large. Blocks on disk I/O.
    fn reclaim(&self, _max_rows: usize) -> Result<(), EngineError> {
        Ok(())
    }

    /// Makes everything applied so far durable. Blocks for tens of milliseconds.
    ///
    /// # Errors
    /// After [`EngineError::Failed`], this process must not use the engine again.
    fn checkpoint(&self) -> Result<(), EngineError>;

    /// Verifies the checksum of the file with the highest number below the given one. Returns
    /// `None` if there is no such file, or if the engine has no checksums of whole files.
    fn verify_file(&self, _below: u64) -> Result<Option<VerifiedFile>, EngineError> {
        Ok(None)
    }

    /// Returns [`EngineError::Corrupt`] if another process has truncated a file. Reads no rows.
    fn check_truncation(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Returns the path of a needed file that another process has deleted, moved or replaced.
    fn find_lost_file(&self) -> Option<PathBuf> {
        None
    }

    /// Durably copies the lost files that are still open back to their paths. The engine rejects
    /// all writes afterward.
    fn restore_lost_files(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns statistics for metrics.
    fn stats(&self) -> EngineStats;

    /// Returns why the engine must be reopened, if a write has failed or any call, including a
    /// background compaction, has found corruption.
    fn failure(&self) -> Option<&str> {
        None
    }
}

/// Visits all rows of an engine, in order.
pub(crate) fn for_each_row(engine: &dyn Engine, sink: RowSink<'_>) -> Result<(), EngineError> {
    const PAGE_ROWS: usize = 256;
    for keyspace in engine.keyspaces() {
        let mut from = Some(0);
        while let Some(start) = from
            && let Some(partition) = engine.seek_partition((keyspace, PartitionId(start)))?
        {
            from = partition.0.max(start).checked_add(1);
            let mut page = engine.scan((keyspace, partition), None, PAGE_ROWS)?;
            loop {
                for (key, value) in page.rows {
                    sink(RowChange { keyspace, partition, key, value: Some(value) })?;
                }
                let Some(after) = page.reached else { break };
                page = engine.scan((keyspace, partition), Some(&after), PAGE_ROWS)?;
            }
        }
    }
    Ok(())
}

/// Decodes the big-endian partition number at `offset` in an engine's own key for a row.
pub(crate) fn partition_at(row_key: &[u8], offset: usize) -> Result<PartitionId, EngineError> {
    match row_key.get(offset..) {
        Some(&[high, low, ..]) => Ok(PartitionId(u16::from_be_bytes([high, low]))),
        _ => Err(EngineError::Corrupt { detail: format!("row key {row_key:02x?} is truncated") }),
    }
}

#[cfg(test)]
pub(crate) mod conformance;
