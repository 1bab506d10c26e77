//! Flushes the frozen memtable to the engine in sorted batches, and rewrites existing engine rows.
//!
//! A flush has four phases:
//!
//! 1. Persist the watermark, an upper bound on the timestamps of the engine's rows, and create any
//!    missing keyspaces.
//! 2. Pass the memtable's drops of keyspaces and partitions to the engine.
//! 3. Write the memtable's rows, one batch per call, after their entries in the due index. The
//!    partitions are divided among *lanes*, and each lane's part of a batch has its own thread.
//! 4. With the last batch, advance the engine's applied LSN and free the memtable.
//!
//! The LSN advances last, so after a crash at any point the whole memtable is replayed from the
//! WAL.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::types::{
    Incarnation, Key, KeyspaceId, KeyspacePartition, Lsn, RowData, Timestamp, Version, cost_bytes,
};
use coterie_core::version::lww::supersedes;

use super::{Store, StoreError};
use crate::engine::{Engine, EngineError, FlushPlan, LEADING_PARTITION, RowChange, for_each_row};
use crate::memtable::Memtable;
use crate::record_codec;
use crate::store::due_index::DueIndex;
use crate::store::reap_schedule::ReapSchedule;

/// A flush batch ends once its values total this many bytes. The limit bounds memory use, because
/// each value is copied when it is encoded for the engine.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The smallest part of a batch that is worth a thread.
const MIN_LANE_ROWS: usize = 32;

/// The smallest number of a partition's late rows for which one scan is cheaper than their lookups.
const MIN_ROWS_FOR_RANGE_CHECK: usize = 64;

type FlushedRow = (KeyspacePartition, Key, RowData);

/// The result of one [`Store::flush_batch`] call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushProgress {
    /// The number of memtable rows processed. This includes rows that were skipped because the
    /// engine has newer versions.
    pub rows: usize,
    /// Whether the flush is complete and no frozen memtable remains.
    pub done: bool,
}

/// The progress of the current memtable flush. The mutex that holds this state also ensures that
/// only one flush, rewrite or reap runs at a time.
#[derive(Debug)]
pub(super) struct FlushState {
    /// An upper bound on the timestamps of the engine's rows, as last stored in the engine.
    watermark: Timestamp,
    cursor: Option<FlushCursor>,
    pub(super) reap_schedule: ReapSchedule,
    pub(super) due_index: DueIndex,
}

impl FlushState {
    pub(super) fn idle(watermark: Timestamp) -> Self {
        FlushState {
            watermark,
            cursor: None,
            reap_schedule: ReapSchedule::new(watermark == Timestamp(0)),
            due_index: DueIndex::default(),
        }
    }

    /// Forgets a keyspace that the engine has dropped.
    pub(super) fn remove_keyspace(&mut self, keyspace: KeyspaceId) {
        self.reap_schedule.remove_keyspace(keyspace);
        self.due_index.remove_keyspace(keyspace);
    }
}

impl Store {
    /// Flushes the next batch of up to `max_rows` rows from the frozen memtable, and frees the
    /// memtable after the last batch. A batch that becomes a table has no row limit.
    ///
    /// A `max_rows` of 0 is treated as 1. After an error, the next call writes the same rows again.
    /// Blocks on disk I/O.
    pub fn flush_batch(&self, max_rows: usize) -> Result<FlushProgress, StoreError> {
        let max_rows = max_rows.max(1);
        let mut flush_state = self.flush_state.lock();
        let Some(frozen) = self.tables.read().frozen.clone() else {
            return Ok(FlushProgress { rows: 0, done: true });
        };
        let mut cursor = match flush_state.cursor.take() {
            Some(cursor) => cursor,
            None => start_flush(self, &mut flush_state, &frozen)?,
        };
        // The cursor has been taken out of `flush_state` and is put back only on success. After an
        // error, the flush therefore starts over, which is safe because applying rows is
        // idempotent.
        let parts = cursor.next_batch(&frozen, max_rows);
        let rows = || parts.iter().flatten();
        debug_assert!(
            rows().all(|(.., record)| record.version.timestamp <= flush_state.watermark),
            "invariant: the watermark is stored before the rows that it bounds"
        );
        flush_state.due_index.add_rows(self, &mut rows())?;
        let is_table = cursor.plan.table_bytes.is_some();
        let applies_in_lanes = !is_table && parts.len() > 1;
        let changes = run_lanes(&parts, &|part| {
            let mut changes = to_engine_changes(self, &frozen, part)?;
            if applies_in_lanes {
                self.engine.apply(&std::mem::take(&mut changes), self.engine.applied_lsn())?;
            }
            Ok(changes)
        })?;
        rows().for_each(|(location, _, record)| {
            flush_state.reap_schedule.track_row(*location, record)
        });
        let repaired = self.losses.find_known(rows().map(|(location, key, _)| (*location, key)));
        let rows = rows().count();
        drop(parts);
        // Only the last batch advances the engine's applied LSN. Rows are flushed in key order and
        // not in WAL order, so until the last batch the engine may lack rows from any LSN in this
        // memtable.
        let done = cursor.lanes.is_empty();
        let covered = frozen.totals().highest_lsn.filter(|_| done);
        let last_lsn = covered.unwrap_or_else(|| self.engine.applied_lsn());
        match is_table {
            true => self.engine.apply_as_table(&changes, last_lsn)?,
            false => self.engine.apply(&changes, last_lsn)?,
        }
        self.losses.forget(&repaired);
        if done {
            // The engine now has every row, so readers no longer need the frozen memtable.
            let flushed = self.tables.write().frozen.take();
            debug_assert!(
                flushed.as_ref().is_some_and(|flushed| std::sync::Arc::ptr_eq(flushed, &frozen)),
                "invariant: the frozen memtable is not replaced during its flush"
            );
            // Freeing the memtable takes milliseconds, so do it after releasing the lock.
            drop(flushed);
            self.flushed_bytes.store(0, Ordering::Relaxed);
        } else {
            self.flushed_bytes.store(cursor.passed_bytes, Ordering::Relaxed);
            flush_state.cursor = Some(cursor);
        }
        Ok(FlushProgress { rows, done })
    }
}

impl Store {
    /// Flushes the active memtable and makes its rows durable. No memtable may be frozen. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// Fails if the engine does.
    pub fn flush_and_checkpoint(&self) -> Result<Lsn, StoreError> {
        const BATCH_ROWS: usize = 1024;
        self.freeze_memtable();
        while !self.flush_batch(BATCH_ROWS)?.done {}
        self.checkpoint()
    }

    /// Rewrites the next `max_rows` engine rows of a partition in the current storage format, for
    /// example to encrypt them.
    ///
    /// Returns the last key rewritten, or `None` at the end of the partition. A `max_rows` of 0 is
    /// treated as 1. Blocks on disk I/O.
    pub fn rewrite_rows(
        &self,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_rows: usize,
    ) -> Result<Option<Key>, StoreError> {
        // Block concurrent flushes. Otherwise a flush could store a newer version of a row between
        // the read and the write below, and the rewrite would overwrite it.
        let _flush_guard = self.flush_state.lock();
        let page = self.engine.scan(location, after, max_rows)?;
        let (keyspace, partition) = location;
        let rows = page.rows.into_iter();
        let rows =
            rows.map(|(key, value)| RowChange { keyspace, partition, key, value: Some(value) });
        let rows: Vec<RowChange> = rows.collect();
        if !rows.is_empty() {
            self.engine.apply(&rows, self.engine.applied_lsn())?;
        }
        Ok(page.reached)
    }
}

/// The position of the next row to flush.
#[derive(Debug)]
struct FlushCursor {
    plan: FlushPlan,
    /// The lanes that have rows left.
    lanes: Vec<Lane>,
    /// The total size of the rows before this position.
    passed_bytes: usize,
}

/// A share of the partitions, which is flushed in key order.
#[derive(Debug)]
struct Lane {
    /// The remaining partitions. The last is the current one.
    locations: Vec<KeyspacePartition>,
    /// The last key flushed from the current partition.
    after: Option<Key>,
}

/// Prepares the engine for a flush and returns a cursor at the first row.
fn start_flush(
    store: &Store,
    flush_state: &mut FlushState,
    frozen: &Memtable,
) -> Result<FlushCursor, StoreError> {
    // Persist the watermark, an upper bound on the engine's row timestamps, before the rows.
    // Because of that order, the bound holds for every row that survives a crash.
    let watermark = flush_state.watermark.max(frozen.totals().max_timestamp);
    if watermark > flush_state.watermark {
        store_watermark(&*store.engine, watermark)?;
        flush_state.watermark = watermark;
    }
    let locations = frozen.keyspace_partitions();
    // Create any keyspaces that the engine does not have yet. Rows can arrive from a Raft group or
    // from WAL replay before this node has learned about their keyspace.
    let keyspaces: BTreeSet<KeyspaceId> = locations.iter().map(|(keyspace, _)| *keyspace).collect();
    keyspaces.into_iter().try_for_each(|keyspace| store.create_keyspace(keyspace))?;
    for keyspace in frozen.dropped_keyspaces() {
        store.engine.drop_keyspace(keyspace)?;
        flush_state.remove_keyspace(keyspace);
    }
    // The memtable's own rows of these partitions were written after the drop.
    for location in frozen.cleared_partitions() {
        store.engine.drop_partition(location)?;
        store.losses.forget_partition(location);
        let mut tables = store.tables.write();
        if !tables.active.is_partition_cleared(location) {
            tables.pending_partition_drops.remove(&location);
        }
    }
    let plan = store.engine.flush_plan();
    let lanes = (0..plan.threads.min(locations.len())).map(|lane| {
        let share = locations.iter().rev().skip(lane).step_by(plan.threads);
        Lane { locations: share.copied().collect(), after: None }
    });
    Ok(FlushCursor { plan, lanes: lanes.collect(), passed_bytes: 0 })
}

impl FlushCursor {
    /// Returns the next rows of some lanes, and advances the cursor past them.
    fn next_batch(&mut self, frozen: &Memtable, max_rows: usize) -> Vec<Vec<FlushedRow>> {
        let lanes = self.lanes.len().min(max_rows / MIN_LANE_ROWS).max(1);
        let mut bytes_left = self.plan.table_bytes.unwrap_or(MAX_BATCH_BYTES).max(1);
        let mut parts = Vec::new();
        for lane in &mut self.lanes {
            let rows = match self.plan.table_bytes {
                _ if bytes_left == 0 => break,
                Some(_) => lane.next_rows(frozen, frozen.totals().rows + 1, bytes_left),
                None if parts.len() == lanes => break,
                None => lane.next_rows(frozen, max_rows / lanes, MAX_BATCH_BYTES / lanes),
            };
            let bytes: usize = rows.iter().map(|(_, key, record)| cost_bytes(key, record)).sum();
            self.passed_bytes += bytes;
            bytes_left = bytes_left.saturating_sub(bytes);
            parts.push(rows);
        }
        self.lanes.retain(|lane| !lane.locations.is_empty());
        parts
    }
}

impl Lane {
    /// Returns the next rows in engine order, and advances past them.
    fn next_rows(
        &mut self,
        frozen: &Memtable,
        max_rows: usize,
        max_bytes: usize,
    ) -> Vec<FlushedRow> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.len() < max_rows
            && let Some(&location) = self.locations.last()
        {
            let keys = KeyRange::above(self.after.as_ref());
            let page = frozen.scan_page(location, &keys, Direction::Forward, max_rows - rows.len());
            for (key, record) in page.rows {
                if bytes >= max_bytes {
                    return rows;
                }
                bytes += record.value.as_ref().map_or(0, |value| value.len());
                self.after = Some(key.clone());
                rows.push((location, key, record));
            }
            // Move on to the next partition once this one is exhausted.
            if page.reached.is_none() {
                self.locations.pop();
            }
            self.after = page.reached;
        }
        rows
    }
}

/// Processes one lane's part of a batch, and returns the changes that remain to be applied.
type LaneJob<'j> = &'j (dyn Fn(&[FlushedRow]) -> Result<Vec<RowChange>, StoreError> + Sync);

/// Runs `job` on all parts in parallel, and concatenates the results. This thread takes the first
/// part, and any for which no thread can be started.
fn run_lanes(parts: &[Vec<FlushedRow>], job: LaneJob<'_>) -> Result<Vec<RowChange>, StoreError> {
    let Some((first, others)) = parts.split_first() else { return Ok(Vec::new()) };
    std::thread::scope(|scope| -> Result<Vec<RowChange>, StoreError> {
        let mut threads = Vec::new();
        for part in others {
            let thread = std::thread::Builder::new().name("flush".to_owned());
            threads.push(thread.spawn_scoped(scope, move || job(part)));
        }
        let mut changes = job(first)?;
        for (thread, part) in threads.into_iter().zip(others) {
            changes.extend(match thread {
                Ok(thread) => thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it))?,
                Err(_) => job(part)?,
            });
        }
        Ok(changes)
    })
}

/// Encodes `rows` as changes for the engine. Skips rows of dropped keyspaces, and rows for which
/// the engine already has the same or a newer version.
fn to_engine_changes(
    store: &Store,
    frozen: &Memtable,
    rows: &[FlushedRow],
) -> Result<Vec<RowChange>, StoreError> {
    let mut changes = Vec::with_capacity(rows.len());
    let dropped = store.tables.read().dropped.clone();
    let partitions = rows.chunk_by(|left, right| left.0 == right.0);
    for rows in partitions.filter(|rows| !dropped.contains(&rows[0].0.0)) {
        let is_new_range = is_new_key_range(store, frozen, rows);
        for (location, key, record) in rows {
            // The memtable knows an upper bound on the timestamps of the rows in the engine. A row
            // above that bound is certainly newer than the engine's version. Only the other rows,
            // which arrived late, must be compared with the engine's version.
            let is_newer = is_new_range
                || frozen.supersedes_older_data(record)
                || frozen.dropped_keys().contains(*location, key)
                || match store.read_from_engine(*location, key) {
                    // Treat a corrupt record as absent, so that this row repairs it.
                    Err(StoreError::Corrupt { .. }) => {
                        store.losses.store_digests(&*store.engine)?;
                        true
                    }
                    stored => stored?.is_none_or(|stored| supersedes(record, &stored)),
                };
            if is_newer {
                let value = Some(record_codec::encode(key, record));
                let (keyspace, partition) = *location;
                changes.push(RowChange { keyspace, partition, key: key.clone(), value });
            }
        }
    }
    Ok(changes)
}

/// Returns whether many of a partition's sorted `rows` are late, and the engine has no key in their
/// range. Transfers and fills write such rows, and one scan then replaces all of their lookups.
fn is_new_key_range(store: &Store, frozen: &Memtable, rows: &[FlushedRow]) -> bool {
    let [(location, first, _), .., (_, last, _)] = rows else { return false };
    let late = rows.iter().filter(|(.., record)| !frozen.supersedes_older_data(record));
    if late.count() < MIN_ROWS_FOR_RANGE_CHECK {
        return false;
    }
    let keys = KeyRange { start: first.clone(), end: None }.through(last, Direction::Forward);
    let page = store.engine.scan_range(*location, &keys, Direction::Forward, 1);
    page.is_ok_and(|page| page.rows.is_empty() && page.reached.is_none())
}

/// The location and key of the row that stores the watermark, an upper bound on the timestamps of
/// the engine's rows.
const WATERMARK_ROW: (KeyspacePartition, &str) = (LEADING_PARTITION, "watermark");

/// Reads the watermark, an upper bound on the timestamps of all rows in the engine.
///
/// The watermark is itself a row, written before the rows that it bounds. Its partition becomes
/// durable first, so any row that survives a crash is covered by the surviving watermark.
pub(super) fn load_watermark(engine: &dyn Engine) -> Result<Timestamp, EngineError> {
    let location = WATERMARK_ROW.0;
    let key = Key::from(WATERMARK_ROW.1);
    engine.create_keyspace(location.0)?;
    let decoded = match engine.get(location, &key)? {
        Some(bytes) => record_codec::decode(&key, &bytes).ok(),
        None if engine.applied_lsn() == Lsn(0) => return Ok(Timestamp(0)),
        None => None,
    };
    if let Some(record) = decoded {
        return Ok(record.version.timestamp);
    }
    let mut watermark = Timestamp(0);
    for_each_row(engine, &mut |row| {
        if let Ok(record) = record_codec::decode(&row.key, &row.value.unwrap_or_default()) {
            watermark = watermark.max(record.latest_timestamp());
        }
        Ok(())
    })?;
    store_watermark(engine, watermark)?;
    Ok(watermark)
}

/// Returns an invalid watermark row, which makes the next store compute the watermark from all rows.
pub(crate) fn unknown_watermark_row() -> RowChange {
    let (keyspace, partition) = WATERMARK_ROW.0;
    RowChange { keyspace, partition, key: Key::from(WATERMARK_ROW.1), value: Some(Bytes::new()) }
}

/// Records that rows with timestamps up to `watermark` are about to be flushed.
pub(super) fn store_watermark(
    engine: &dyn Engine,
    watermark: Timestamp,
) -> Result<(), EngineError> {
    let version = Version { timestamp: watermark, incarnation: Incarnation(0) };
    let (keyspace, partition) = WATERMARK_ROW.0;
    let key = Key::from(WATERMARK_ROW.1);
    let value = Some(record_codec::encode(&key, &RowData::new(version, None)));
    engine.apply(&[RowChange { keyspace, partition, key, value }], engine.applied_lsn())
}
