//! Reaping: hides obsolete tombstones and expired values, and reclaims their space.
//!
//! Such rows may be removed up to their partition's [reap floor](coterie_core::cluster::reaping).
//! They are hidden immediately, by comparing them with the floor at read time. It therefore does
//! not matter when their space is reclaimed or whether a crash brings them back, and reclaiming
//! needs no WAL record. Only a restore can bring back an older row of such a key.
//! [`Store::drop_key`], which has a WAL record, then removes the hidden rows first.
//!
//! An old row can arrive after a newer row for the same key was flushed to the engine. The old row
//! stays in a memtable until the next flush. The newer row must not be reclaimed before then, or
//! the old row would become visible.
//!
//! Quorum keyspaces find their hidden rows through the [due index](super::due_index).
//!
//! The shards of strong keyspaces have a watermark instead of a reap floor. It applies only to
//! tombstones, and the Raft group hides them, not the store. See [`Store::reap_tombstones`].
//! [`ReapSchedule`] tracks which shards have tombstones, so that the others are not scanned.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::plant;
use coterie_core::types::{Key, KeyspacePartition, Moment, ROW_OVERHEAD_BYTES, RowData, Timestamp};
use coterie_core::version::lww::merge_optional_records;
use parking_lot::MutexGuard;

use super::{Store, StoreError};
use crate::engine::RowChange;
use crate::record_codec;
use crate::store::reap_schedule::{ReapSchedule, TombstoneSummary, TrackedTombstones};

/// The result of one [`Store::reap`] call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReapProgress {
    /// The number of rows removed.
    pub rows: u64,
    /// The number of rows that were scanned and not removed.
    pub kept_rows: u64,
    /// The total size of the rows scanned.
    pub read_bytes: u64,
    /// The last key scanned, or `None` at the end of the partition.
    pub after: Option<Key>,
}

impl Store {
    /// Replaces the [reap floors](coterie_core::cluster::reaping). Nothing is purged from
    /// partitions that are not in `floors`.
    pub fn set_reap_floors(&self, floors: BTreeMap<KeyspacePartition, ReapFloor>) {
        *self.floors.write() = floors;
    }

    pub(super) fn reap_floor(&self, location: KeyspacePartition) -> ReapFloor {
        self.floors.read().get(&location).copied().unwrap_or_default()
    }

    /// Returns whether `record` can be purged and must therefore read as absent. This applies to
    /// tombstones and expired values at or below the partition's reap floor. In the common case, a
    /// value without an expiry, the floor is not looked up.
    pub(super) fn is_reaped(&self, location: KeyspacePartition, record: &RowData) -> bool {
        let is_reapable = record.value.is_none() || record.expires_at.is_some();
        is_reapable && self.reap_floor(location).can_purge_record(record)
    }

    /// Like [`Store::read`], but also returns a row that is hidden and not yet reclaimed.
    pub fn read_including_reaped(
        &self,
        location: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        let (record, needs_engine) = self.tables.read().lookup(location, key);
        let stored = if needs_engine { self.read_from_engine(location, key)? } else { None };
        Ok(merge_optional_records(record, stored))
    }

    /// Drops all rows of a reaped key, so that its next row is stored whatever its version.
    ///
    /// To keep WAL order, call this from the task that calls [`Store::publish_rows`], before
    /// passing that row to it.
    pub fn drop_key(&self, location: KeyspacePartition, key: &Key, now: Moment) {
        // The exclusive lock makes the change atomic for lookups.
        self.tables.write().active.drop_key(location, key, now);
    }

    /// Scans the next `max_rows` engine rows of a partition. Deletes a tombstone or expired value
    /// if it is at or below the partition's [reap floor](coterie_core::cluster::reaping). Keys that
    /// also have a row in a memtable are skipped. Unlike [`Store::reap_due`], this needs no index.
    ///
    /// If the node accepted a row before learning the current reap floor, that row must be inserted
    /// with [`Store::publish_rows`] before this call. Otherwise this call could delete the
    /// tombstone that supersedes the row.
    ///
    /// `after` is `None` to start a scan, or the `after` field returned by the previous call for
    /// this partition. A `max_rows` of 0 is treated as 1. Blocks on disk I/O.
    pub fn reap(
        &self,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_rows: usize,
    ) -> Result<ReapProgress, StoreError> {
        // Block concurrent flushes. Otherwise a flush could store a newer row for a key between the
        // scan and the delete below, and the delete would remove it.
        let schedule = &mut self.flush_state.lock().reap_schedule;
        let floor = self.reap_floor(location);
        self.reap_page(schedule, location, after, max_rows, |record| floor.can_purge_record(record))
    }

    /// Returns what is known about a partition's tombstones in the engine, or `None` if nothing is
    /// known. Blocks during a flush.
    ///
    /// The tombstones that were stored before the store was opened are included only after a reap
    /// scan, or after they have been passed to [`Store::track_scanned_tombstones`].
    pub fn tombstone_summary(&self, location: KeyspacePartition) -> Option<TombstoneSummary> {
        let schedule = &self.flush_state.lock().reap_schedule;
        match schedule.partitions.get(&location) {
            Some(TrackedTombstones { summary, is_complete }) => {
                (*is_complete || summary.count > 0).then_some(*summary)
            }
            None => schedule.started_empty.then(TombstoneSummary::default),
        }
    }

    /// Adds the tombstones among `rows`, which [`Store::scan`] has returned, to the partition's
    /// [summary](Store::tombstone_summary). If a caller reads all rows after a restart anyway, the
    /// tombstones then need no scan of their own. Blocks during a flush if `rows` has a tombstone.
    pub fn track_scanned_tombstones(&self, location: KeyspacePartition, rows: &[(Key, RowData)]) {
        plant!(ScannedTombstonesIgnored, return);
        let records = rows.iter().map(|(_, record)| record);
        let mut tombstones = records.filter(|record| record.value.is_none()).peekable();
        if tombstones.peek().is_none() {
            return;
        }
        let schedule = &mut self.flush_state.lock().reap_schedule;
        if !schedule.partition_mut(location).is_complete {
            tombstones.for_each(|record| schedule.track_row(location, record));
        }
    }

    /// Like [`Store::reap`], but deletes the tombstones at or below a watermark. Expired values are
    /// kept, because only their Raft group may delete them.
    ///
    /// `watermark` may read from the store. It is called while flushes are blocked, so its result
    /// is never applied to rows that a later snapshot has written.
    pub fn reap_tombstones(
        &self,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_rows: usize,
        watermark: impl FnOnce() -> Timestamp,
    ) -> Result<ReapProgress, StoreError> {
        let schedule = &mut self.flush_state.lock().reap_schedule;
        let watermark = watermark();
        self.reap_page(schedule, location, after, max_rows, |record| {
            record.value.is_none() && record.version.timestamp <= watermark
        })
    }

    /// Deletes rows from the engine without a WAL record, so a crash may bring them back. Stops at
    /// the first key that has a row in a memtable, and returns the number of keys before it.
    ///
    /// Deletes nothing while [compaction is stalled](crate::engine::EngineStats::is_compaction_stalled),
    /// because the deletions would need one of the few checkpoints that are left.
    ///
    /// This is only for keys that are never written with different records, such as those of a
    /// change feed. Blocks on disk I/O.
    pub fn purge_flushed_rows(
        &self,
        location: KeyspacePartition,
        keys: &[Key],
    ) -> Result<usize, StoreError> {
        if self.engine.stats().is_compaction_stalled {
            return Ok(0);
        }
        let (keyspace, partition) = location;
        let _flushes_blocked = self.flush_state.lock();
        let tables = self.tables.read();
        if tables.dropped.contains(&keyspace) {
            return Ok(0);
        }
        let flushed = keys.iter().take_while(|key| tables.lookup(location, key).0.is_none());
        let delete = |key: &Key| RowChange { keyspace, partition, key: key.clone(), value: None };
        let deletes: Vec<RowChange> = flushed.map(delete).collect();
        drop(tables);
        if !deletes.is_empty() {
            self.engine.apply(&deletes, self.engine.applied_lsn())?;
        }
        Ok(deletes.len())
    }

    /// Scans the next `max_rows` engine rows of a partition, and deletes those that `can_purge`
    /// selects. The caller blocks flushes by holding the lock on `schedule`.
    fn reap_page(
        &self,
        schedule: &mut ReapSchedule,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_rows: usize,
        can_purge: impl Fn(&RowData) -> bool,
    ) -> Result<ReapProgress, StoreError> {
        let (keyspace, partition) = location;
        // A scan recomputes the partition's summary from the rows that it keeps.
        if after.is_none() {
            *schedule.partition_mut(location) = TrackedTombstones::default();
        }
        let page = self.engine.scan(location, after, max_rows)?;
        let cost = |(key, bytes): &(Key, Bytes)| key.0.len() + bytes.len() + ROW_OVERHEAD_BYTES;
        let read_bytes = page.rows.iter().map(cost).sum::<usize>() as u64;
        let scanned_rows = page.rows.len() as u64;
        let tables = self.tables.read();
        let is_reaped = |(key, bytes): &(Key, Bytes)| {
            let Ok(record) = record_codec::decode(key, bytes) else { return false };
            // Keep the engine's row while a memtable has a row for the same key. The memtable's row
            // may be older, and it would become visible if the engine's row were removed.
            let (unflushed, _) = tables.lookup(location, key);
            let should_remove = can_purge(&record) && unflushed.is_none();
            // A newer row replaces this one at the next flush, and is tracked then.
            let is_superseded =
                unflushed.is_some_and(|newer| newer.row_version() > record.row_version());
            if !should_remove && !is_superseded {
                schedule.track_row(location, &record);
            }
            should_remove
        };
        let deletes: Vec<RowChange> = page
            .rows
            .into_iter()
            .filter(is_reaped)
            .map(|(key, _)| RowChange { keyspace, partition, key, value: None })
            .collect();
        drop(tables);
        let rows = deletes.len() as u64;
        if rows > 0 {
            self.engine.apply(&deletes, self.engine.applied_lsn())?;
        }
        // The summary is reliable only once the scan has seen all of the partition's rows.
        schedule.partition_mut(location).is_complete = page.reached.is_none();
        Ok(ReapProgress { rows, kept_rows: scanned_rows - rows, read_bytes, after: page.reached })
    }

    /// Removes the rows in the range `keys` that `is_stale` selects, without leaving tombstones. The
    /// memtables must have no rows of the partition. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the engine does.
    pub fn remove_stale_rows(
        &self,
        location: KeyspacePartition,
        mut keys: KeyRange,
        is_stale: &dyn Fn(&Key, &RowData) -> bool,
    ) -> Result<(), StoreError> {
        const PAGE_ROWS: usize = 256;
        let (keyspace, partition) = location;
        loop {
            let flush_guard = self.flush_state.lock();
            let mut page =
                self.engine.scan_range(location, &keys, Direction::Forward, PAGE_ROWS)?;
            page.rows.retain(|(key, bytes)| {
                record_codec::decode(key, bytes).is_ok_and(|record| is_stale(key, &record))
            });
            if !page.rows.is_empty() {
                let removal = |(key, _)| RowChange { keyspace, partition, key, value: None };
                let removals = Vec::from_iter(page.rows.into_iter().map(removal));
                self.engine.apply(&removals, self.engine.applied_lsn())?;
                self.runs.remove_partitions(|cached| cached == location);
            }
            MutexGuard::unlock_fair(flush_guard);
            let Some(reached) = page.reached else { return Ok(()) };
            keys = keys.after(&reached, Direction::Forward);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use coterie_core::types::{
        Epoch, Expiry, Incarnation, KeyspaceId, Lsn, Moment, PartitionId, Row, Version,
    };

    use super::*;
    use crate::engine::Engine;
    use crate::memory::{MemoryDisk, MemoryEngine};

    const LOCATION: KeyspacePartition = (KeyspaceId::DEFAULT, PartitionId(3));

    fn publish_row(store: &Store, lsn: u64, timestamp: u64, value: Option<&'static [u8]>) {
        let version = Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) };
        let record = RowData::new(version, value.map(Bytes::from_static));
        let row = Row { keyspace: LOCATION.0, key: Key::from("k"), record };
        store.publish_rows(Lsn(lsn), std::iter::once((LOCATION.1, row)), Moment(0));
    }

    fn flush_memtable(store: &Store) {
        assert!(store.freeze_memtable());
        while !store.flush_batch(10).expect("flush failed").done {}
    }

    #[test]
    fn flushed_rows_are_not_purged_while_compaction_is_stalled() {
        let disk = MemoryDisk::new();
        let store = Store::new(Arc::new(MemoryEngine::open(Arc::clone(&disk)))).unwrap();
        publish_row(&store, 1, 1, Some(b"v"));
        flush_memtable(&store);
        for (is_stalled, purged) in [(true, 0), (false, 1)] {
            disk.set_compaction_stalled(is_stalled);
            assert_eq!(store.purge_flushed_rows(LOCATION, &[Key::from("k")]).unwrap(), purged);
            assert_eq!(store.scan(LOCATION, None, 1).unwrap().rows.len(), 1 - purged);
        }
    }

    #[test]
    fn watermark_removes_tombstones_but_not_expired_values() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store = Store::new(Arc::clone(&engine)).expect("failed to open the store");
        let rows = [("expired", 1, Some(Bytes::new())), ("old", 10, None), ("new", 11, None)];
        let rows = rows.map(|(key, at, value)| {
            let version = Version { timestamp: Timestamp(at), incarnation: Incarnation(0) };
            let record = RowData::new(version, value).with_expiry((at == 1).then_some(Expiry(0)));
            (LOCATION.1, Row { keyspace: LOCATION.0, key: Key::from(key), record })
        });
        store.publish_rows(Lsn(1), rows.into_iter(), Moment(0));
        flush_memtable(&store);
        let summary = |count, at| Some(TombstoneSummary { count, oldest: Some(Timestamp(at)) });
        assert_eq!(store.tombstone_summary(LOCATION), summary(2, 10));

        let store = Store::new(engine).expect("failed to reopen the store");
        assert_eq!(store.tombstone_summary(LOCATION), None);
        let reaped = store.reap_tombstones(LOCATION, None, 10, || Timestamp(10));
        assert_eq!(reaped.map(|progress| (progress.rows, progress.kept_rows)).ok(), Some((1, 2)));
        assert_eq!(store.tombstone_summary(LOCATION), summary(1, 11));
    }

    #[test]
    fn tombstones_from_before_a_restart_are_learned_from_any_scan() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store = Store::new(Arc::clone(&engine)).expect("failed to open the store");
        publish_row(&store, 1, 10, None);
        flush_memtable(&store);

        let store = Store::new(engine).expect("failed to reopen the store");
        let rows = store.scan(LOCATION, None, usize::MAX).expect("scan failed").rows;
        assert_eq!(store.tombstone_summary(LOCATION), None);
        store.track_scanned_tombstones(LOCATION, &rows);
        let one = Some(TombstoneSummary { count: 1, oldest: Some(Timestamp(10)) });
        assert_eq!(store.tombstone_summary(LOCATION), one);

        // After a reap scan the summary is complete, so later scans must not count the row again.
        store.reap_tombstones(LOCATION, None, 10, || Timestamp(9)).expect("reap failed");
        store.track_scanned_tombstones(LOCATION, &rows);
        assert_eq!(store.tombstone_summary(LOCATION), one);
    }

    #[test]
    fn tombstone_that_is_flushed_after_a_restart_is_known_without_a_scan() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store = Store::new(Arc::clone(&engine)).expect("failed to open the store");
        publish_row(&store, 1, 10, Some(b"value"));
        flush_memtable(&store);

        let store = Store::new(engine).expect("failed to reopen the store");
        publish_row(&store, 2, 20, None);
        flush_memtable(&store);
        let one = TombstoneSummary { count: 1, oldest: Some(Timestamp(20)) };
        assert_eq!(store.tombstone_summary(LOCATION), Some(one));
    }

    #[test]
    fn dropped_key_accepts_an_older_row_wherever_its_rows_are() {
        let key = Key::from("k");
        // After each of four steps, the memtable stays active, is frozen or is flushed.
        for layout in 0..3_u32.pow(4) {
            let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
            let store = Store::new(engine).expect("failed to open the store");
            let finish_step = |step: u32, expected: Option<&[u8]>| {
                let choice = layout / 3_u32.pow(step) % 3;
                for _ in 0..choice {
                    while !store.flush_batch(10).expect("flush failed").done {}
                    store.freeze_memtable();
                }
                let read = store.read(LOCATION, &key).expect("read failed");
                let mut scanned = store.scan(LOCATION, None, usize::MAX).expect("scan failed").rows;
                assert_eq!(scanned.pop().map(|(_, record)| record), read, "{layout}, {step}");
                assert_eq!(read.and_then(|it| it.value).as_deref(), expected, "{layout}, {step}");
            };
            publish_row(&store, 1, 15, Some(b"deleted"));
            finish_step(0, Some(b"deleted"));
            publish_row(&store, 2, 20, None);
            finish_step(1, None);
            store.drop_key(LOCATION, &key, Moment(0));
            finish_step(2, None);
            publish_row(&store, 3, 10, Some(b"restored"));
            finish_step(3, Some(b"restored"));
        }
    }

    #[test]
    fn tombstone_is_kept_while_it_shadows_a_memtable_row() {
        let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store = Store::new(engine).expect("failed to open the store");
        publish_row(&store, 1, 20, None);
        flush_memtable(&store);
        publish_row(&store, 2, 10, Some(b"deleted"));
        let floor = ReapFloor { at: Timestamp(30), epoch: Epoch(1) };
        store.set_reap_floors(BTreeMap::from([(LOCATION, floor)]));
        for freed in [0, 1] {
            assert_eq!(store.reap(LOCATION, None, 10).expect("reap failed").rows, freed);
            assert_eq!(store.read(LOCATION, &Key::from("k")).expect("read failed"), None);
            if freed == 0 {
                flush_memtable(&store);
            }
        }
    }
}
