//! The memtable: rows that are durable in the WAL but not yet flushed to the engine.
//!
//! Rows are merged by version on insert, so a memtable holds at most one record per key and absorbs
//! overwrites before they reach the engine. Values are copied, because a slice of a network frame
//! or WAL segment would keep the whole buffer alive, and that memory would not count toward the
//! memtable's size. That copy is the only allocation for a row with a short key, apart from its
//! share of a B-tree node. Only [large records](keeps_buffer_of) are not copied.
//!
//! Invariant: a memtable's `floor` field is an upper bound on the timestamps in all older memtables
//! and in the engine. A row with a higher timestamp is therefore known to supersede any record
//! stored there, without looking that record up.
//!
//! There is one writer, which inserts rows in WAL order, and any number of readers.

use std::borrow::Borrow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{
    Key, KeyspaceId, KeyspacePartition, Lsn, MergeStrategy, Moment, PartitionId, Row, RowData,
    Timestamp, Version, cost_bytes,
};
use coterie_core::version::lww::supersedes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// An in-memory table of recently committed rows that have not yet been flushed to the storage
/// engine.
#[derive(Debug)]
pub(crate) struct Memtable {
    /// An upper bound on the timestamps in older memtables and in the engine.
    pub(crate) floor: Timestamp,
    stripes: Vec<RwLock<Stripe>>,
    totals: Mutex<MemtableTotals>,
    /// The keyspaces that were dropped while this memtable was active.
    dropped: Mutex<BTreeSet<KeyspaceId>>,
    /// The partitions that were cleared while this memtable was active. Their rows in older
    /// memtables and in the engine count as deleted.
    cleared: RwLock<BTreeSet<KeyspacePartition>>,
    dropped_keys: RwLock<DroppedKeys>,
}

/// The keys whose rows in a memtable replace those in the older layers, whatever their versions.
#[derive(Debug, Default)]
pub(crate) struct DroppedKeys(BTreeMap<KeyspacePartition, BTreeSet<Key>>);

impl DroppedKeys {
    fn cost_bytes(key: &Key) -> usize {
        size_of::<Key>() + key.0.len()
    }

    pub(crate) fn contains(&self, location: KeyspacePartition, key: &Key) -> bool {
        self.0.get(&location).is_some_and(|keys| keys.contains(key))
    }
}

/// Summary statistics of a memtable: its size, and the highest LSN and timestamp that it contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemtableTotals {
    /// The number of rows, including tombstones.
    pub(crate) rows: usize,
    /// The total size of the rows, as counted by [`Row::cost_bytes`], and of the dropped keys.
    pub(crate) bytes: usize,
    /// The highest LSN whose rows were inserted into this memtable, or `None` if there is none yet.
    /// The rows of every WAL record up to this LSN are in this memtable or an older one.
    pub(crate) highest_lsn: Option<Lsn>,
    /// The highest timestamp of any row ever inserted into this memtable.
    pub(crate) max_timestamp: Timestamp,
    /// When the memtable was first modified, by a write, a dropped keyspace or the removal of rows.
    pub(crate) first_write_at: Option<Moment>,
}

/// Indicates that a newly inserted row is not, or may not be, the newest version of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupersededRow {
    /// The memtable already has this newer version.
    By(Version),
    /// An older memtable or the engine may have a newer version.
    Possibly,
}

impl Memtable {
    /// Creates an empty memtable. `floor` must satisfy the [module's invariant](self).
    pub(crate) fn new(floor: Timestamp) -> Self {
        let stripes = (0..STRIPES).map(|_| RwLock::default()).collect();
        let (totals, dropped, cleared) = Default::default();
        Memtable { floor, stripes, totals, dropped, cleared, dropped_keys: RwLock::default() }
    }

    /// Returns whether `record` is certain to supersede any record for its key in older memtables
    /// and the engine. That is the case if its timestamp is above the [floor](self).
    ///
    /// A timestamp equal to `floor` is not enough. Versions with equal timestamps are ordered by
    /// incarnation, so the record that was stored earlier could still win. Expiry versions
    /// are ignored here and in `floor`, because they only order the copies of one version.
    pub(crate) fn supersedes_older_data(&self, record: &RowData) -> bool {
        record.version.timestamp > self.floor
    }

    /// Merges `rows`, which come from the WAL records up to `last_lsn`, into the memtable. The rows
    /// are visible to readers when this returns.
    ///
    /// Each row comes with an index chosen by the caller. Returns the indexes of the rows that are
    /// not, or may not be, the newest version of their key.
    pub(crate) fn insert_committed_rows(
        &self,
        last_lsn: Lsn,
        rows: impl Iterator<Item = (usize, PartitionId, impl Borrow<Row>)>,
        now: Moment,
    ) -> Vec<(usize, SupersededRow)> {
        // Update a copy of the totals, so that readers are not blocked during the inserts. This is
        // safe because there is only one writer.
        let mut totals = self.totals();
        let mut superseded = Vec::new();
        for (index, partition, row) in rows {
            let row: &Row = row.borrow();
            let possibly =
                (!self.supersedes_older_data(&row.record)).then_some(SupersededRow::Possibly);
            let by = self.insert(partition, row, &mut totals).map(SupersededRow::By);
            superseded.extend(by.or(possibly).map(|by| (index, by)));
        }
        totals.highest_lsn = totals.highest_lsn.max(Some(last_lsn));
        if totals.rows > 0 {
            totals.first_write_at.get_or_insert(now);
        }
        *self.totals.lock() = totals;
        superseded
    }

    /// Records that a keyspace was dropped while this memtable was active.
    pub(crate) fn record_dropped_keyspace(&self, keyspace: KeyspaceId, now: Moment) {
        self.dropped.lock().insert(keyspace);
        self.totals.lock().first_write_at.get_or_insert(now);
    }

    pub(crate) fn dropped_keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.dropped.lock().clone()
    }

    /// Removes a partition's rows from this memtable, and marks the partition's rows in older
    /// memtables and in the engine as deleted.
    pub(crate) fn clear_partition(&self, location: KeyspacePartition, now: Moment) {
        let removed =
            self.lock_stripe_for(location.1).write().remove(&location).unwrap_or_default();
        self.cleared.write().insert(location);
        let keys = self.dropped_keys.write().0.remove(&location).unwrap_or_default();
        self.totals.lock().bytes -= keys.iter().map(DroppedKeys::cost_bytes).sum::<usize>();
        self.totals.lock().subtract_removed_rows(removed, now);
    }

    /// Returns whether a partition's rows in older memtables and the engine count as deleted.
    pub(crate) fn is_partition_cleared(&self, location: KeyspacePartition) -> bool {
        let cleared = self.cleared.read();
        !cleared.is_empty() && cleared.contains(&location)
    }

    pub(crate) fn cleared_partitions(&self) -> BTreeSet<KeyspacePartition> {
        self.cleared.read().clone()
    }

    /// Replaces a key's rows in this memtable and the older layers with a tombstone that is below
    /// every other row and every reap floor.
    pub(crate) fn drop_key(&self, location: KeyspacePartition, key: &Key, now: Moment) {
        let mut dropped_keys = self.dropped_keys.write();
        let is_new = dropped_keys.0.entry(location).or_default().insert(key.clone());
        let tombstone = RowData::new(Version::NONE, None);
        let mut totals = self.totals();
        totals.rows += 1;
        totals.bytes += cost_bytes(key, &tombstone);
        if is_new {
            totals.bytes += DroppedKeys::cost_bytes(key);
        }
        let mut stripe = self.lock_stripe_for(location.1).write();
        let replaced = stripe.entry(location).or_default().insert(key.clone(), tombstone);
        totals.subtract_removed_rows(replaced.map(|record| (key.clone(), record)), now);
        *self.totals.lock() = totals;
    }

    /// Returns the dropped keys. No key is dropped while the result is held.
    pub(crate) fn dropped_keys(&self) -> RwLockReadGuard<'_, DroppedKeys> {
        self.dropped_keys.read()
    }

    pub(crate) fn get(&self, location: KeyspacePartition, key: &Key) -> Option<RowData> {
        self.lock_stripe_for(location.1).read().get(&location)?.get(key).cloned()
    }

    pub(crate) fn scan_page(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Page<RowData> {
        let stripe = self.lock_stripe_for(location.1).read();
        stripe
            .get(&location)
            .map_or_else(Page::default, |rows| Page::from_map(rows, keys, direction, max_rows))
    }

    /// Returns the keyspaces that have rows for `partition` in this memtable.
    pub(crate) fn keyspaces_in_partition(&self, partition: PartitionId) -> Vec<KeyspaceId> {
        let stripe = self.lock_stripe_for(partition).read();
        stripe
            .keys()
            .filter(|(_, row_partition)| *row_partition == partition)
            .map(|(keyspace, _)| *keyspace)
            .collect()
    }

    /// Returns the keyspace partitions that have rows in this memtable, sorted by keyspace and then
    /// by partition.
    pub(crate) fn keyspace_partitions(&self) -> Vec<KeyspacePartition> {
        let stripe_keys =
            |stripe: &RwLock<Stripe>| stripe.read().keys().copied().collect::<Vec<_>>();
        let mut locations: Vec<KeyspacePartition> =
            self.stripes.iter().flat_map(stripe_keys).collect();
        locations.sort_unstable();
        locations
    }

    /// Returns the highest key of each keyspace partition that has rows in this memtable.
    pub(crate) fn last_keys(&self) -> Vec<(KeyspacePartition, Key)> {
        let mut keys = Vec::new();
        for stripe in &self.stripes {
            for (location, rows) in stripe.read().iter() {
                keys.extend(rows.last_key_value().map(|(key, _)| (*location, key.clone())));
            }
        }
        keys
    }

    pub(crate) fn totals(&self) -> MemtableTotals {
        *self.totals.lock()
    }

    /// Returns the lock that guards the rows of `partition`, without acquiring it.
    fn lock_stripe_for(&self, partition: PartitionId) -> &RwLock<Stripe> {
        &self.stripes[usize::from(partition.0) % STRIPES]
    }

    /// Inserts a row, unless the memtable already has a record for its key that supersedes it. If
    /// that record has a newer version than the row, returns that version.
    fn insert(
        &self,
        partition: PartitionId,
        row: &Row,
        totals: &mut MemtableTotals,
    ) -> Option<Version> {
        totals.max_timestamp = totals.max_timestamp.max(row.record.version.timestamp);
        let mut stripe = self.lock_stripe_for(partition).write();
        match stripe.entry((row.keyspace, partition)).or_default().entry(row.key.clone()) {
            Entry::Vacant(vacant) => {
                vacant.insert(copy_record(row, None));
                totals.rows += 1;
                totals.bytes += row.cost_bytes();
            }
            Entry::Occupied(mut existing) if supersedes(&row.record, existing.get()) => {
                let existing = existing.get_mut();
                totals.bytes = totals.bytes + row.record.value_len() - existing.value_len();
                *existing = copy_record(row, existing.value.take());
            }
            Entry::Occupied(existing) => {
                return Some(existing.get().version)
                    .filter(|existing| *existing > row.record.version);
            }
        }
        None
    }
}

/// The number of lock stripes, which reduce contention between the writer and readers of different
/// partitions. With the default of 256 partitions, each stripe covers four.
const STRIPES: usize = 64;

/// The rows of the partitions that share one lock.
type Stripe = BTreeMap<KeyspacePartition, BTreeMap<Key, RowData>>;

impl MemtableTotals {
    fn subtract_removed_rows(
        &mut self,
        rows: impl IntoIterator<Item = (Key, RowData)>,
        now: Moment,
    ) {
        for (key, record) in rows {
            self.rows -= 1;
            self.bytes -= cost_bytes(&key, &record);
        }
        debug_assert!(self.rows > 0 || self.bytes == 0, "invariant: an empty memtable has no size");
        self.first_write_at.get_or_insert(now);
    }
}

/// The size up to which the row of a record is copied like any other.
const MAX_COPIED_RECORD_BYTES: usize = 4 << 10;

/// Returns whether a memtable shares the value of `row` instead of copying it. Such a value must not
/// be a slice of a larger buffer.
///
/// Every update of a record encodes its row into a new buffer, so a copy would only add a cost that
/// grows with the other fields.
pub fn keeps_buffer_of(row: &Row) -> bool {
    row.record.value_len() > MAX_COPIED_RECORD_BYTES
        && row.keyspace.merge_strategy() == MergeStrategy::Record
}

/// Copies a record and its value, so that the copy does not keep a larger shared buffer alive.
///
/// `replaced` is the value that the copy replaces. Its buffer is reused if no reader still holds it
/// and it has exactly the required size, so that no memory goes unaccounted.
fn copy_record(row: &Row, replaced: Option<Bytes>) -> RowData {
    let record = &row.record;
    if keeps_buffer_of(row) {
        return record.clone();
    }
    let value = record.value.as_deref().map(|value| {
        match replaced.filter(|old| old.len() == value.len()).map(Bytes::try_into_mut) {
            Some(Ok(mut buffer)) => {
                buffer.copy_from_slice(value);
                buffer.freeze()
            }
            _ => Bytes::copy_from_slice(value),
        }
    });
    RowData { value, ..*record }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Incarnation, Version};

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(3);
    const PARTITION: PartitionId = PartitionId(9);

    fn new_row(key: &str, timestamp: u64, value: Option<&'static str>) -> (PartitionId, Row) {
        let version = Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) };
        let record = RowData::new(version, value.map(|text| Bytes::from_static(text.as_bytes())));
        (PARTITION, Row { keyspace: KEYSPACE, key: Key::from(key), record })
    }

    fn insert_rows(memtable: &Memtable, lsn: u64, rows: Vec<(PartitionId, Row)>) {
        let rows = rows.into_iter().map(|(partition, row)| (0, partition, row));
        memtable.insert_committed_rows(Lsn(lsn), rows, Moment(lsn * 10));
    }

    fn timestamp_of(memtable: &Memtable, key: &str) -> Option<u64> {
        let record = memtable.get((KEYSPACE, PARTITION), &Key::from(key))?;
        Some(record.version.timestamp.0)
    }

    #[test]
    fn newest_version_wins_in_any_order() {
        let memtable = Memtable::new(Timestamp(0));
        insert_rows(&memtable, 1, vec![new_row("a", 5, Some("x")), new_row("a", 3, Some("y"))]);
        insert_rows(&memtable, 2, vec![new_row("a", 7, None), new_row("a", 6, Some("z"))]);
        assert_eq!(timestamp_of(&memtable, "a"), Some(7));
        assert_eq!(memtable.totals().rows, 1);
    }

    #[test]
    fn possibly_superseded_rows_are_reported() {
        let memtable = Memtable::new(Timestamp(3));
        let timestamps = [("a", 5), ("a", 4), ("a", 5), ("b", 3), ("c", 4), ("a", 2)];
        let rows = timestamps.iter().enumerate().map(|(index, (key, timestamp))| {
            let (partition, row) = new_row(key, *timestamp, None);
            (index, partition, row)
        });
        let newer = Version { timestamp: Timestamp(5), incarnation: Incarnation(1) };
        let by = SupersededRow::By(newer);
        let possibly = SupersededRow::Possibly;
        assert_eq!(
            memtable.insert_committed_rows(Lsn(1), rows, Moment(0)),
            [(1, by), (3, possibly), (5, by)]
        );
    }

    #[test]
    fn equal_versions_are_resolved_by_value() {
        let orders = [
            ([Some("x"), Some("y")], Some("y")),
            ([Some("y"), Some("x")], Some("y")),
            ([Some("x"), None], None),
            ([None, Some("x")], None),
        ];
        for (values, expected) in orders {
            let memtable = Memtable::new(Timestamp(0));
            insert_rows(&memtable, 1, values.map(|value| new_row("a", 5, value)).to_vec());
            let existing = memtable.get((KEYSPACE, PARTITION), &Key::from("a")).unwrap();
            assert_eq!(existing, new_row("a", 5, expected).1.record);
        }
    }

    #[test]
    fn memtable_totals_account_for_overwrites() {
        let memtable = Memtable::new(Timestamp(0));
        let rows = [
            new_row("a", 1, Some("long value")),
            new_row("b", 2, None),
            new_row("a", 3, Some("s")),
        ];
        insert_rows(&memtable, 4, rows.to_vec());
        let cost = rows[1].1.cost_bytes() + rows[2].1.cost_bytes();
        let expected = MemtableTotals {
            rows: 2,
            bytes: cost,
            highest_lsn: Some(Lsn(4)),
            max_timestamp: Timestamp(3),
            first_write_at: Some(Moment(40)),
        };
        assert_eq!(memtable.totals(), expected);
        insert_rows(&memtable, 5, vec![new_row("c", 9, None)]);
        assert_eq!(memtable.totals().first_write_at, Some(Moment(40)));
    }

    #[test]
    fn row_does_not_retain_source_buffer() {
        let frame = Bytes::from(vec![b'v'; 4096]);
        let (_, mut row) = new_row("a", 1, None);
        row.record.value = Some(frame.slice(10..20));
        let memtable = Memtable::new(Timestamp(0));
        insert_rows(&memtable, 1, vec![(PARTITION, row)]);
        assert!(frame.is_unique(), "the memtable still references the frame");
    }

    #[test]
    fn overwrite_reuses_buffer_only_if_no_reader_holds_it() {
        let memtable = Memtable::new(Timestamp(0));
        let write_and_read = |timestamp, value| {
            insert_rows(&memtable, timestamp, vec![new_row("a", timestamp, Some(value))]);
            memtable.get((KEYSPACE, PARTITION), &Key::from("a")).unwrap().value.unwrap()
        };
        let first = write_and_read(1, "one");
        let second = write_and_read(2, "two");
        assert_eq!([&first, &second], ["one", "two"]);
        let address = second.as_ptr();
        drop(second);
        let third = write_and_read(3, "six");
        assert_eq!((&third[..], third.as_ptr()), (&b"six"[..], address));
        drop(third);
        assert_eq!(write_and_read(4, "seven"), "seven");
    }

    #[test]
    fn pages_stay_within_their_partition() {
        let memtable = Memtable::new(Timestamp(0));
        let mut rows: Vec<_> = ["d", "a", "c", "b"].map(|key| new_row(key, 1, None)).to_vec();
        let (_, other_partition_row) = new_row("aa", 1, None);
        rows.push((PartitionId(PARTITION.0 + 64), other_partition_row));
        insert_rows(&memtable, 1, rows);
        let location = (KEYSPACE, PARTITION);
        let first = memtable.scan_page(location, &KeyRange::default(), Direction::Forward, 3);
        let rest = KeyRange::above(Some(&first.rows[2].0));
        let second = memtable.scan_page(location, &rest, Direction::Forward, 3);
        let keys = |page: &Page<RowData>| -> String {
            page.rows.iter().map(|(key, _)| key.to_string()).collect()
        };
        assert_eq!((keys(&first).as_str(), first.reached.is_none()), ("abc", false));
        assert_eq!((keys(&second).as_str(), second.reached.is_none()), ("d", true));
        assert_eq!(
            memtable.keyspace_partitions(),
            vec![location, (KEYSPACE, PartitionId(PARTITION.0 + 64))]
        );
    }

    #[test]
    fn cleared_partition_drops_old_rows_and_accepts_new_ones() {
        let memtable = Memtable::new(Timestamp(0));
        let location = (KEYSPACE, PARTITION);
        let (_, neighbor) = new_row("a", 1, Some("kept"));
        let cost = neighbor.cost_bytes();
        let rows = vec![new_row("a", 9, Some("x")), (PartitionId(PARTITION.0 + 64), neighbor)];
        insert_rows(&memtable, 1, rows);
        memtable.clear_partition(location, Moment(20));
        assert!(memtable.is_partition_cleared(location) && timestamp_of(&memtable, "a").is_none());
        assert_eq!((memtable.totals().rows, memtable.totals().bytes), (1, cost));
        insert_rows(&memtable, 2, vec![new_row("a", 3, Some("y"))]);
        assert_eq!(timestamp_of(&memtable, "a"), Some(3));
        assert!(!memtable.is_partition_cleared((KEYSPACE, PartitionId(PARTITION.0 + 64))));
    }

    #[test]
    fn only_timestamp_above_memtable_floor_is_certain_to_supersede_older_data() {
        let memtable = Memtable::new(Timestamp(5));
        assert!(!memtable.supersedes_older_data(&new_row("a", 5, None).1.record));
        assert!(memtable.supersedes_older_data(&new_row("a", 6, None).1.record));
    }
}
