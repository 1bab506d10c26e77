//! A replica's row store: two memtables and the storage engine, which are read as a single table.
//!
//! A row is published (made visible to reads) once it is durable in the WAL. It starts in the
//! **active** memtable. That memtable is later **frozen** and flushed to the engine in key order,
//! one batch at a time. Reads merge all three layers by version, so flushing is invisible to them.
//!
//! Two values tie the layers together:
//!
//! * *LSN.* A single task publishes rows in WAL order, and freezing waits for a `publish_rows` call
//!   to finish. Each memtable, together with the older layers, therefore covers the WAL up to the
//!   memtable's highest LSN. The engine receives that LSN only with the last batch of the flush.
//!   After a crash before then, the whole memtable is replayed from the WAL.
//! * *Floor.* A row whose timestamp is above its memtable's floor (see `memtable`) is known to be
//!   the newest without an engine lookup, in both reads and flushes, so almost no write needs a
//!   read. A flush stores the new floor in the engine before it writes the rows, so that it also
//!   holds after a restart. See `flush`.
//!
//! A dropped keyspace disappears for readers immediately and accepts no further rows. The active
//! memtable records the drop, and the engine drops the keyspace when that memtable is flushed,
//! which is before the WAL record of the drop can be truncated. Flushes skip the keyspace's rows.
//!
//! A partition that has moved to other nodes is dropped in the same way, except that it still
//! accepts later rows. The active memtable removes its own rows of the partition, and records that
//! the partition's rows in the older layers are deleted. The flush of that memtable starts by
//! dropping the partition in the engine. No flush waits for the space to be freed. See `reclaim`.
//!
//! A [reap floor](coterie_core::cluster::reaping) is unrelated to a memtable's floor. The rows that
//! it can purge read as absent as soon as the store receives it. Their space is reclaimed later.
//! See `reap` and `due_index`.
//!
//! Invariants:
//!
//! * Rows reach the engine only through a store.
//! * A read or a flush never fails because the engine lacks a keyspace. Such a keyspace reads as
//!   empty, and a flush creates it. An acknowledged row is therefore recovered from the WAL even if
//!   the engine has lost its keyspace, and a peer cannot make this node fail by naming an unknown
//!   keyspace. The replica, not the store, decides which keyspaces to accept.

mod due_index;
mod flush;
mod indexed_engine;
mod key_bounds;
mod key_index;
mod losses;
mod occupied;
mod reap;
mod reap_schedule;
mod reclaim;
mod run_cache;
mod scan;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::types::{
    Key, KeyspaceId, KeyspacePartition, Lsn, Moment, PartitionId, Row, RowData, Timestamp,
};
use coterie_core::version::lww::merge_optional_records;
use parking_lot::{Mutex, RwLock};

pub use self::due_index::{DueCursor, DueProgress, due_index_location, due_index_locations};
pub use self::flush::FlushProgress;
use self::flush::FlushState;
pub(crate) use self::flush::unknown_watermark_row;
use self::indexed_engine::IndexedEngine;
use self::key_bounds::KeyBounds;
use self::key_index::KeyIndex;
use self::losses::Losses;
pub use self::reap::ReapProgress;
pub use self::reap_schedule::TombstoneSummary;
use self::run_cache::RunCache;
use crate::engine::{CompactionPace, Engine, EngineError, EngineStats, ReadBytes, VerifiedFile};
use crate::memtable::Memtable;
pub use crate::memtable::SupersededRow;
use crate::options::StorageOptions;
use crate::record_codec::{self, CorruptRecord};

/// An error returned by a [`Store`].
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The engine's bytes for a key cannot be decoded, and no memtable has a record that is certain
    /// to supersede them.
    #[error("the stored record for {key:?} in keyspace {} is corrupt", keyspace.0)]
    Corrupt {
        /// The keyspace that the key belongs to.
        keyspace: KeyspaceId,
        /// The key whose record is corrupt.
        key: Key,
        /// The decoding error.
        source: CorruptRecord,
    },
    /// A partition has too many corrupt rows to report individually.
    #[error(
        "more than 1000 records near key {key:?} in keyspace {} are corrupt; check \
         this node's disk", keyspace.0)]
    TooManyCorrupt {
        /// The keyspace of the rows.
        keyspace: KeyspaceId,
        /// The key of one of the corrupt rows.
        key: Key,
    },
}

impl StoreError {
    /// Returns whether the error affects only individual corrupt rows, so that the store remains
    /// usable.
    pub fn is_corruption(&self) -> bool {
        matches!(self, StoreError::Corrupt { .. } | StoreError::TooManyCorrupt { .. })
    }
}

/// The rows stored on a node, in memtables and in the engine.
pub struct Store {
    engine: Arc<dyn Engine>,
    /// What had been read from the engine when the WAL replay ended.
    recovery_reads: OnceLock<ReadBytes>,
    tables: RwLock<Memtables>,
    flush_state: Mutex<FlushState>,
    /// The size of the frozen memtable's rows that have been flushed.
    flushed_bytes: AtomicUsize,
    corrupt_rows: AtomicU64,
    losses: Losses,
    runs: RunCache,
    index: Arc<KeyIndex>,
    /// The [reap floor](coterie_core::cluster::reaping) of each partition.
    floors: RwLock<BTreeMap<KeyspacePartition, ReapFloor>>,
}

impl Store {
    /// Calls [`Store::with_options`] with the default options.
    pub fn new(engine: Arc<dyn Engine>) -> Result<Self, StoreError> {
        Store::with_options(engine, &StorageOptions::default())
    }

    /// Creates a store with empty memtables on top of `engine`. The caller must replay the WAL into
    /// it next.
    pub fn with_options(
        engine: Arc<dyn Engine>,
        options: &StorageOptions,
    ) -> Result<Self, StoreError> {
        let max_index_bytes = usize::try_from(options.key_index_bytes()).unwrap_or(usize::MAX);
        let index = Arc::new(KeyIndex::new(engine.keyspaces(), max_index_bytes));
        let engine: Arc<dyn Engine> = Arc::new(IndexedEngine { engine, index: Arc::clone(&index) });
        let watermark = flush::load_watermark(&*engine)?;
        let tables = Memtables {
            active: Arc::new(Memtable::new(watermark)),
            frozen: None,
            key_bounds: KeyBounds::new(engine.keyspaces()),
            created: engine.keyspaces(),
            dropped: BTreeSet::new(),
            pending_partition_drops: BTreeSet::new(),
        };
        Ok(Store {
            losses: Losses::load(&*engine)?,
            engine,
            recovery_reads: OnceLock::new(),
            tables: RwLock::new(tables),
            flush_state: Mutex::new(FlushState::idle(watermark)),
            flushed_bytes: AtomicUsize::new(0),
            corrupt_rows: AtomicU64::new(0),
            runs: RunCache::default(),
            index,
            floors: RwLock::default(),
        })
    }

    /// Creates a keyspace. Does nothing if the keyspace exists or this store has dropped it.
    pub fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), StoreError> {
        let is_known = |tables: &Memtables| {
            tables.created.contains(&keyspace) || tables.dropped.contains(&keyspace)
        };
        if is_known(&self.tables.read()) {
            return Ok(());
        }
        // Create the keyspace in the engine without holding the memtable lock. Then check again
        // that it has not been dropped in the meantime.
        self.engine.create_keyspace(keyspace)?;
        let mut tables = self.tables.write();
        if !tables.dropped.contains(&keyspace) {
            tables.created.insert(keyspace);
        }
        Ok(())
    }

    /// Drops a keyspace permanently. Dropping a keyspace that does not exist is not an error.
    ///
    /// The keyspace reads as empty immediately, and the engine drops it when the active memtable is
    /// flushed.
    ///
    /// To keep WAL order, call this from the task that calls [`Store::publish_rows`], before
    /// passing the LSN of the drop's WAL record to that method.
    pub fn drop_keyspace(&self, keyspace: KeyspaceId, now: Moment) {
        let mut tables = self.tables.write();
        tables.created.remove(&keyspace);
        tables.dropped.insert(keyspace);
        tables.key_bounds.remove_keyspace(keyspace);
        tables.active.record_dropped_keyspace(keyspace, now);
        drop(tables);
        self.runs.remove_partitions(|(id, _)| id == keyspace);
    }

    /// Returns whether a dropped keyspace may still take up space, because the memtable with its
    /// drop has not been flushed.
    pub fn has_unflushed_keyspace_drop(&self) -> bool {
        !self.unflushed_keyspace_drops().is_empty()
    }

    fn unflushed_keyspace_drops(&self) -> BTreeSet<KeyspaceId> {
        let tables = self.tables.read();
        let memtables = std::iter::once(&tables.active).chain(&tables.frozen);
        memtables.flat_map(|memtable| memtable.dropped_keyspaces()).collect()
    }

    /// Drops all rows that a partition has received so far. Later rows are accepted as usual.
    ///
    /// The partition reads as empty immediately, and the engine drops the rows when the active
    /// memtable is flushed.
    ///
    /// To keep WAL order, call this from the task that calls [`Store::publish_rows`], before
    /// passing the LSN of the drop's WAL record to that method.
    pub fn drop_partition(&self, location: KeyspacePartition, now: Moment) {
        let mut tables = self.tables.write();
        tables.active.clear_partition(location, now);
        tables.pending_partition_drops.insert(location);
        drop(tables);
        self.runs.remove_partitions(|cached| cached == location);
    }

    /// Returns the keyspaces that exist, including internal ones.
    pub fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.tables.read().created.clone()
    }

    /// Returns the keyspaces that may have rows in `partition`. This includes keyspaces that so far
    /// have rows only in a memtable.
    pub fn keyspaces_in_partition(&self, partition: PartitionId) -> BTreeSet<KeyspaceId> {
        let tables = self.tables.read();
        let in_memory = std::iter::once(&tables.active).chain(&tables.frozen);
        let in_memory = in_memory.flat_map(|table| table.keyspaces_in_partition(partition));
        let all = in_memory.chain(tables.created.iter().copied());
        all.filter(|keyspace| !tables.dropped.contains(keyspace)).collect()
    }

    /// Returns whether the keyspace exists.
    pub fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.tables.read().created.contains(&keyspace)
    }

    /// Returns whether the keyspace was dropped since this store was opened, including during WAL
    /// replay.
    pub fn is_keyspace_dropped(&self, keyspace: KeyspaceId) -> bool {
        self.tables.read().dropped.contains(&keyspace)
    }

    /// Returns the value or tombstone for `key`, or `None` if there is neither.
    pub fn read(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        let (record, needs_engine) = self.tables.read().lookup(location, key);
        self.finish_read(record, needs_engine, location, key)
    }

    /// Like [`Store::read`], but returns `Ok(None)` without reading if the read might block on disk
    /// I/O. Otherwise the result of the read is wrapped in `Some`.
    pub fn read_nonblocking(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<Option<RowData>>, StoreError> {
        let (record, needs_engine) = self.tables.read().lookup(location, key);
        if needs_engine && self.engine.lookup_may_block(location, key) {
            return Ok(None);
        }
        self.finish_read(record, needs_engine, location, key).map(Some)
    }

    /// Returns the result of [`Store::read`] if the memtables alone determine it.
    pub fn read_without_engine(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Option<Option<RowData>> {
        let (record, needs_engine) = self.tables.read().lookup(location, key);
        if needs_engine {
            return None;
        }
        self.finish_read(record, needs_engine, location, key).ok()
    }

    /// Returns the record for `key` from the memtables, ignoring the engine.
    pub fn read_from_memtables(&self, location: KeyspacePartition, key: &Key) -> Option<RowData> {
        let (found, _) = self.tables.read().lookup(location, key);
        found.filter(|record| !self.is_reaped(location, record))
    }

    /// Makes rows visible to reads by inserting them into the active memtable. The rows must
    /// already be durable in the WAL, in records up to `last_lsn`, or else a crash before their
    /// checkpoint loses them.
    ///
    /// Must be called by a single task in WAL order. Rows that were already inserted, or that
    /// belong to a dropped keyspace, have no effect.
    ///
    /// Returns the zero-based index of each row that may be superseded by a newer version of its
    /// key.
    pub fn publish_rows(
        &self,
        last_lsn: Lsn,
        rows: impl Iterator<Item = (PartitionId, impl Borrow<Row>)> + Clone,
        now: Moment,
    ) -> Vec<(usize, SupersededRow)> {
        // A read can be acknowledged as soon as a row is visible, so no cached run may contain the
        // row by then.
        self.runs.begin_publish(rows.clone());
        // Hold the read lock for the whole insert, so that `freeze_memtable` cannot replace the
        // active memtable partway through. Otherwise some rows could go into the new memtable, even
        // though the frozen memtable records that it covers the WAL up to `last_lsn`.
        let tables = self.tables.read();
        let numbered = rows.clone().enumerate();
        let accepted = numbered.filter_map(|(index, (partition, row))| {
            let is_dropped = tables.dropped.contains(&Borrow::<Row>::borrow(&row).keyspace);
            (!is_dropped).then_some((index, partition, row))
        });
        let superseded = tables.active.insert_committed_rows(last_lsn, accepted, now);
        drop(tables);
        self.runs.end_publish(rows);
        superseded
    }

    /// Like [`Store::read`], for a key whose versions are written in increasing order, as in a Raft
    /// group.
    ///
    /// For such a key, a memtable record is never older than the engine's, so it is returned even
    /// if the engine's copy is corrupt.
    pub fn read_monotonic(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        let result = self.read(location, key);
        result.or_else(|error| self.fall_back_to_memtable(location, key, error).map(Some))
    }

    /// Like [`Store::read_nonblocking`], for a key whose versions are written in increasing order.
    /// See [`Store::read_monotonic`].
    pub fn read_monotonic_nonblocking(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<Option<RowData>>, StoreError> {
        let result = self.read_nonblocking(location, key);
        result.or_else(|error| self.fall_back_to_memtable(location, key, error).map(Some).map(Some))
    }

    /// Returns the record from the memtables if `error` reports a corrupt engine row. Returns
    /// `error` if it is another error or the memtables have no record.
    fn fall_back_to_memtable(
        &self,
        location: KeyspacePartition,
        key: &Key,
        error: StoreError,
    ) -> Result<RowData, StoreError> {
        let record =
            if error.is_corruption() { self.read_from_memtables(location, key) } else { None };
        record.ok_or(error)
    }

    /// Returns a timestamp that no stored row exceeds.
    pub fn highest_timestamp(&self) -> Timestamp {
        let tables = self.tables.read();
        tables.active.floor.max(tables.active.totals().max_timestamp)
    }

    /// Makes the active memtable immutable (frozen), so that it can be flushed, and starts a new
    /// active memtable.
    ///
    /// Returns `false` and does nothing if a memtable is already frozen, or if the active memtable
    /// has received no WAL records. Waits for any `publish_rows` call in progress.
    pub fn freeze_memtable(&self) -> bool {
        let mut tables = self.tables.write();
        let totals = tables.active.totals();
        if tables.frozen.is_some() || totals.highest_lsn.is_none() {
            return false;
        }
        // The new memtable's floor must also cover the memtable that is being frozen.
        let floor = tables.active.floor.max(totals.max_timestamp);
        let frozen = std::mem::replace(&mut tables.active, Arc::new(Memtable::new(floor)));
        tables.key_bounds.cover(&frozen);
        tables.frozen = Some(frozen);
        true
    }

    /// Returns whether the engine has changes that are not durable yet.
    pub fn is_dirty(&self) -> bool {
        self.engine.is_dirty()
    }

    /// Makes all rows that have been flushed to the engine durable. Returns the LSN up to which the
    /// WAL is no longer needed to recover rows. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// After [`StoreError::Engine`], the WAL must not be truncated and this process must stop
    /// acknowledging writes.
    pub fn checkpoint(&self) -> Result<Lsn, StoreError> {
        // Read the applied LSN before the checkpoint starts. Rows may be flushed during the
        // checkpoint, and the checkpoint is not guaranteed to make those rows durable.
        let covered = self.engine.applied_lsn();
        self.engine.checkpoint()?;
        Ok(covered)
    }

    /// Returns the LSN up to which WAL records have been flushed to the engine.
    pub fn applied_lsn(&self) -> Lsn {
        self.engine.applied_lsn()
    }

    /// Returns the size of the active memtable, as counted by [`Row::cost_bytes`].
    pub fn active_memtable_bytes(&self) -> usize {
        self.tables.read().active.totals().bytes
    }

    /// Returns the size of the frozen memtable, including rows that were already flushed.
    pub fn frozen_memtable_bytes(&self) -> usize {
        self.tables.read().frozen.as_ref().map_or(0, |frozen| frozen.totals().bytes)
    }

    /// Returns the total size of the active and the frozen memtable.
    pub fn unflushed_bytes(&self) -> usize {
        let tables = self.tables.read();
        let frozen = tables.frozen.as_ref().map_or(0, |frozen| frozen.totals().bytes);
        tables.active.totals().bytes + frozen
    }

    /// Returns the size of the rows that the engine still has to write. Unlike
    /// [`Store::unflushed_bytes`], it shrinks with every batch of a flush.
    pub fn flush_backlog_bytes(&self) -> usize {
        let tables = self.tables.read();
        let frozen = tables.frozen.as_ref().map_or(0, |frozen| frozen.totals().bytes);
        let flushed = self.flushed_bytes.load(Ordering::Relaxed);
        tables.active.totals().bytes + frozen.saturating_sub(flushed)
    }

    /// Returns the time at which the oldest row in the memtables was inserted.
    pub fn oldest_write_at(&self) -> Option<Moment> {
        let tables = self.tables.read();
        let frozen = tables.frozen.as_ref().and_then(|frozen| frozen.totals().first_write_at);
        frozen.or_else(|| tables.active.totals().first_write_at)
    }

    /// Returns why the engine must be reopened, if it has failed or found corruption.
    pub fn engine_failure(&self) -> Option<&str> {
        self.engine.failure()
    }

    /// Calls [`Engine::verify_file`]. Blocks on disk I/O.
    pub fn verify_engine_file(&self, below: u64) -> Result<Option<VerifiedFile>, EngineError> {
        self.engine.verify_file(below)
    }

    /// Calls [`Engine::check_truncation`]. Blocks on disk I/O.
    pub fn check_truncation(&self) -> Result<(), EngineError> {
        self.engine.check_truncation()
    }

    /// Calls [`Engine::find_lost_file`]. Blocks on disk I/O.
    pub fn find_lost_file(&self) -> Option<PathBuf> {
        self.engine.find_lost_file()
    }

    /// Calls [`Engine::restore_lost_files`]. Blocks on disk I/O.
    pub fn restore_lost_files(&self) -> io::Result<()> {
        self.engine.restore_lost_files()
    }

    /// Calls [`Engine::set_compaction_pace`].
    pub fn set_compaction_pace(&self, pace: CompactionPace) {
        self.engine.set_compaction_pace(pace);
    }

    /// Returns the engine's statistics.
    pub fn engine_stats(&self) -> EngineStats {
        self.engine.stats()
    }

    /// Excludes all reads so far from [`Store::read_bytes`]. Call this once, after the WAL replay.
    pub fn start_counting_reads(&self) {
        self.recovery_reads.get_or_init(|| self.engine.stats().read_bytes);
    }

    /// Returns the bytes that have been read from the engine since the WAL replay.
    pub fn read_bytes(&self) -> ReadBytes {
        let excluded = self.recovery_reads.get().copied().unwrap_or_default();
        let all = self.engine.stats().read_bytes;
        ReadBytes { total: all.total - excluded.total, journal: all.journal - excluded.journal }
    }

    /// Returns the number of distinct corrupt rows that were found since the store was opened.
    pub fn loss_count(&self) -> u64 {
        self.losses.count()
    }

    /// Returns a number for each partition that has had corrupt rows. It changes with each new one.
    pub fn loss_digests(&self) -> BTreeMap<KeyspacePartition, u64> {
        self.losses.digests()
    }

    /// Returns how many engine reads have failed their checksum since the store was opened. A row
    /// that is read twice counts twice.
    pub fn corrupt_read_count(&self) -> u64 {
        self.corrupt_rows.load(Ordering::Relaxed)
    }
}

/// The memtables and the set of keyspaces.
struct Memtables {
    active: Arc<Memtable>,
    frozen: Option<Arc<Memtable>>,
    key_bounds: KeyBounds,
    /// The keyspaces that exist in the engine. A dropped keyspace is removed from this set
    /// immediately, even if the engine still has it.
    created: BTreeSet<KeyspaceId>,
    dropped: BTreeSet<KeyspaceId>,
    /// The partitions whose latest drop has not reached the engine. It has none of their later rows.
    pending_partition_drops: BTreeSet<KeyspacePartition>,
}

impl Memtables {
    /// Looks up `key` in the memtables. Returns the record, and whether the engine may have a newer
    /// one.
    fn lookup(&self, location: KeyspacePartition, key: &Key) -> (Option<RowData>, bool) {
        if self.dropped.contains(&location.0) {
            return (None, false);
        }
        // The older layers (the frozen memtable and the engine) can be skipped in two cases. Either
        // the memtable's record is newer than anything those layers can contain, or the memtable
        // has recorded that the partition or the key was dropped.
        let is_conclusive = |table: &Memtable, record: Option<&RowData>| {
            record.is_some_and(|record| table.supersedes_older_data(record))
                || table.is_partition_cleared(location)
                || (record.is_some() && table.dropped_keys().contains(location, key))
        };
        let active = self.active.get(location, key);
        if is_conclusive(&self.active, active.as_ref()) || self.key_bounds.excludes(location, key) {
            return (active, false);
        }
        let Some(frozen) = &self.frozen else { return (active, true) };
        // Some of the frozen rows may already be in the engine. That is harmless, because the
        // frozen memtable still has them and they are merged here.
        let record = merge_optional_records(active, frozen.get(location, key));
        let needs_engine = !is_conclusive(frozen, record.as_ref());
        (record, needs_engine)
    }
}

impl Store {
    /// Completes a read by merging the result of [`Memtables::lookup`] with the engine's record, if
    /// needed.
    fn finish_read(
        &self,
        record: Option<RowData>,
        needs_engine: bool,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        let stored = if needs_engine { self.read_from_engine(location, key)? } else { None };
        let found = merge_optional_records(record, stored);
        Ok(found.filter(|record| !self.is_reaped(location, record)))
    }

    fn read_from_engine(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        let Some(bytes) = self.engine.get(location, key)? else { return Ok(None) };
        let record = record_codec::decode(key, &bytes);
        record.map(Some).map_err(|source| self.report_corrupt_record(location, key, source))
    }

    /// Counts and logs a corrupt record, and returns the error for it.
    fn report_corrupt_record(
        &self,
        location: KeyspacePartition,
        key: &Key,
        source: CorruptRecord,
    ) -> StoreError {
        let keyspace = location.0;
        self.losses.record(location, key);
        self.corrupt_rows.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(keyspace = keyspace.0, %key, error = %source,
            "a stored record is corrupt and cannot be read from this replica; check the disk if \
             this recurs"
        );
        StoreError::Corrupt { keyspace, key: key.clone(), source }
    }
}

#[cfg(test)]
mod tests;
