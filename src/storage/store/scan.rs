//! Scans a partition in key order, or in reverse, by merging the memtables and the engine.
//!
//! Each of these sources returns a batch of rows, and the key up to which that batch is complete.
//! The merged result is complete up to the first of those keys, and later rows are left for the
//! next batch.
//!
//! If a row is corrupt in the engine, its key is reported even if a memtable has a record for it,
//! because that record may be older than the corrupt one.

mod listing;
mod runs;

use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::message::{ScanPage, VersionPage};
use coterie_core::types::{Key, KeyspacePartition, RowData, Timestamp, cost_bytes};
use coterie_core::version::lww::merge_optional_records;

use super::{Store, StoreError};
use crate::memtable::Memtable;
use crate::record_codec;

/// The maximum number of rows that a scan reads from each memtable and from the engine in one
/// batch. For comparison, a 64 KiB page holds about 400 typical 100-byte rows.
const MAX_BATCH_ROWS: usize = 256;

/// The number of rows that a scan reads in its first batch. Each further batch is twice as large.
/// Starting small avoids reading hundreds of rows for a page that is full after a few large ones.
const INITIAL_BATCH_ROWS: usize = 4;

/// The maximum number of corrupt keys that one scan page reports. If there are more, the scan
/// fails, because that much corruption indicates a larger problem than a few flipped bits.
const MAX_CORRUPT_KEYS: usize = 1024;

/// The limits on one page of [`Store::scan_versions`]. The size includes the values.
const MAX_VERSION_PAGE_ROWS: usize = 1024;
const MAX_VERSION_PAGE_BYTES: usize = 1 << 20;

impl Store {
    /// Returns the versions of the first rows in the range `keys`, and the size of those rows. Omits
    /// corrupt rows, and rows that `floor` hides. Blocks on disk I/O.
    pub fn scan_versions(
        &self,
        location: KeyspacePartition,
        keys: KeyRange,
        floor: ReapFloor,
    ) -> Result<(VersionPage, u64), StoreError> {
        let mut page = VersionPage::default();
        let mut bytes = 0;
        for entry in self.iter_merged_rows(location, keys, Direction::Forward) {
            let (key, MergedEntry { record, .. }) = entry?;
            let Some(record) = record.filter(|it| !floor.can_purge_record(it)) else { continue };
            // A page ends early only if a row follows, so equal replicas return equal pages.
            if page.rows.len() == MAX_VERSION_PAGE_ROWS || bytes >= MAX_VERSION_PAGE_BYTES {
                page.reached = page.rows.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += cost_bytes(&key, &record);
            page.rows.push((key, record.row_version()));
        }
        Ok((page, bytes as u64))
    }

    /// Returns the rows of a partition after the key `after`, in key order.
    ///
    /// The page ends once it reaches `max_page_bytes`, and has at least one row if any remain.
    /// Corrupt rows are counted and reported by key only.
    pub fn scan(
        &self,
        location: KeyspacePartition,
        after: Option<&Key>,
        max_page_bytes: usize,
    ) -> Result<ScanPage, StoreError> {
        let mut merge_iter =
            self.iter_merged_rows(location, KeyRange::above(after), Direction::Forward);
        let mut page = ScanPage::default();
        let mut bytes_left = max_page_bytes;
        while let Some(entry) = merge_iter.next() {
            let (key, MergedEntry { record, corruption, .. }) = entry?;
            if corruption.is_some() {
                if page.corrupt_keys.len() == MAX_CORRUPT_KEYS {
                    return Err(StoreError::TooManyCorrupt { keyspace: location.0, key });
                }
                page.corrupt_keys.push(key.clone());
            }
            let Some(record) = record else { continue };
            bytes_left = bytes_left.saturating_sub(cost_bytes(&key, &record));
            page.rows.push((key, record));
            if bytes_left == 0 {
                break;
            }
            if merge_iter.batch.len() == 0 {
                // Read only as many rows as are likely to fit. The next page would read the others
                // again.
                let row_bytes = (max_page_bytes - bytes_left).div_ceil(page.rows.len());
                let fitting_rows = bytes_left.div_ceil(row_bytes).max(INITIAL_BATCH_ROWS);
                merge_iter.batch_rows = merge_iter.batch_rows.min(fitting_rows);
            }
        }
        page.done = merge_iter.is_done();
        Ok(page)
    }

    /// Returns whether a partition has a row with a timestamp at or below `cutoff`. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    /// Fails if the engine does.
    pub fn has_row_up_to(
        &self,
        location: KeyspacePartition,
        cutoff: Timestamp,
    ) -> Result<bool, StoreError> {
        for entry in self.iter_merged_rows(location, KeyRange::above(None), Direction::Forward) {
            let (_, MergedEntry { record, .. }) = entry?;
            if record.is_some_and(|record| record.version.timestamp <= cutoff) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns an iterator that merges a partition's memtable and engine rows in the range `keys`.
    fn iter_merged_rows(
        &self,
        location: KeyspacePartition,
        keys: KeyRange,
        direction: Direction,
    ) -> MergeIter<'_> {
        let batch_rows = INITIAL_BATCH_ROWS;
        let batch = IntoIter::default();
        MergeIter {
            store: self,
            location,
            batch_rows,
            batch,
            keys,
            direction,
            is_last: false,
            hides_reaped: true,
            head_bytes: None,
            omitted_bytes: 0,
        }
    }
}

/// An iterator over the keys of a partition that merges the rows from the memtables and the engine.
struct MergeIter<'s> {
    store: &'s Store,
    location: KeyspacePartition,
    batch_rows: usize,
    batch: IntoIter<(Key, MergedEntry)>,
    /// The keys that no batch has covered yet.
    keys: KeyRange,
    direction: Direction,
    /// Whether the current batch is the last one.
    is_last: bool,
    /// Whether to omit the rows that are old enough to be purged.
    hides_reaped: bool,
    /// The length to which values are cut, or `None` for whole values.
    head_bytes: Option<usize>,
    /// The size of the rows that were read from the engine only to be cut.
    omitted_bytes: usize,
}

/// The result of merging the records for one key from the memtables and the engine.
#[derive(Default)]
struct MergedEntry {
    /// The newest intact record, if any. Also `None` if that record is a tombstone or expired value
    /// and is old enough to be purged.
    record: Option<RowData>,
    /// The error for a corrupt engine row. A memtable may still have a newer record. The error is
    /// boxed because it is rare, and every entry is moved several times.
    corruption: Option<Box<StoreError>>,
    /// Whether the key was dropped, so that its rows in the older layers do not count.
    hides_older: bool,
}

impl MergedEntry {
    fn intact(record: RowData) -> MergedEntry {
        MergedEntry { record: Some(record), ..MergedEntry::default() }
    }

    fn corrupt(error: StoreError) -> MergedEntry {
        MergedEntry { corruption: Some(Box::new(error)), ..MergedEntry::default() }
    }

    /// Adds the entry of the next older layer.
    fn merge(&mut self, other: MergedEntry) {
        if self.hides_older {
            return;
        }
        self.hides_older = other.hides_older;
        self.record = merge_optional_records(self.record.take(), other.record);
        self.corruption = self.corruption.take().or(other.corruption);
    }
}

impl Iterator for MergeIter<'_> {
    type Item = Result<(Key, MergedEntry), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.batch.len() == 0 && !self.is_last {
            if let Err(error) = self.load_batch() {
                return Some(Err(error));
            }
        }
        self.batch.next().map(Ok)
    }
}

impl MergeIter<'_> {
    fn is_done(&self) -> bool {
        self.is_last && self.batch.len() == 0
    }

    /// Reads the next batch of rows from each memtable and from the engine, and merges them. The
    /// batches can end at different keys, so only the keys up to the earliest of those ends are
    /// kept.
    fn load_batch(&mut self) -> Result<(), StoreError> {
        let MergeIter { store, location, batch_rows, direction, .. } = *self;
        let (tables, include_engine) = layers_to_scan(store, location);
        let mut merged = Vec::<(Key, MergedEntry)>::new();
        // Each layer is read only up to the key at which the batch of an earlier one ends.
        let mut keys = self.keys.clone();
        let mut reached = None;
        for table in tables {
            let dropped_keys = table.dropped_keys();
            let page = table.scan_page(location, &keys, direction, batch_rows);
            if let Some(last) = page.reached {
                keys = keys.through(&last, direction);
                reached = Some(last);
            }
            merged.extend(page.rows.into_iter().map(|(key, record)| {
                let hides_older = dropped_keys.contains(location, &key);
                (key, MergedEntry { hides_older, ..MergedEntry::intact(record) })
            }));
        }
        if include_engine {
            reached = self.read_stored_rows(&keys, &mut merged)?.or(reached);
        }
        // The rows of each source are already in order. The stable sort detects such runs and only
        // merges them, so a batch from a single source takes one comparison per row.
        merged.sort_by(|(left, _), (right, _)| direction.compare(left, right));
        merged.dedup_by(|(key, entry), (kept_key, kept)| {
            let is_same_key = key == kept_key;
            if is_same_key {
                kept.merge(std::mem::take(entry));
            }
            is_same_key
        });
        // Discard the keys beyond the earliest key at which a batch ended, because that batch's
        // source may have newer versions of them. The next batch reads them again. Also hide
        // tombstones and expired values that are old enough to be purged.
        let floor = store.reap_floor(location);
        merged.retain_mut(|(key, entry)| {
            entry.record.take_if(|record| self.hides_reaped && floor.can_purge_record(record));
            if let Some(record) = &mut entry.record
                && let Some(value) = &mut record.value
                && let Some(head_bytes) = self.head_bytes.filter(|it| *it < value.len())
            {
                // A slice would keep the whole value in memory.
                *value = Bytes::copy_from_slice(&value[..head_bytes]);
            }
            let is_complete = direction.is_within(key, reached.as_ref());
            is_complete && (entry.record.is_some() || entry.corruption.is_some())
        });
        self.is_last = reached.is_none();
        if let Some(reached) = &reached {
            self.keys = self.keys.after(reached, direction);
        }
        self.batch = merged.into_iter();
        self.batch_rows = (2 * batch_rows).min(MAX_BATCH_ROWS);
        Ok(())
    }

    /// Appends a batch of the engine's rows to `rows`, from the key index if that suffices. Returns
    /// the key at which the batch ends early.
    fn read_stored_rows(
        &mut self,
        keys: &KeyRange,
        rows: &mut Vec<(Key, MergedEntry)>,
    ) -> Result<Option<Key>, StoreError> {
        let MergeIter { store, location, batch_rows, direction, head_bytes, .. } = *self;
        if let Some(head_bytes) = head_bytes
            && let Some(page) = store.index.scan(location, keys, direction, batch_rows, head_bytes)
        {
            rows.extend(page.rows.into_iter().map(|(key, row)| (key, MergedEntry::intact(row))));
            return Ok(page.reached);
        }
        let page = store.engine.scan_range(location, keys, direction, batch_rows)?;
        if head_bytes.is_some() {
            self.omitted_bytes += page.rows.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
        }
        rows.extend(page.rows.into_iter().map(|(key, bytes)| {
            let entry = record_codec::decode(&key, &bytes)
                .map_err(|source| store.report_corrupt_record(location, &key, source))
                .map_or_else(MergedEntry::corrupt, MergedEntry::intact);
            (key, entry)
        }));
        Ok(page.reached)
    }
}

/// Returns the memtables to scan, and whether to scan the engine.
///
/// This must be called before the engine is read, so that a row flushed in the meantime is seen in
/// both a memtable and the engine instead of in neither. If a memtable has recorded a drop of the
/// partition, older memtables and the engine are excluded. If the keyspace was dropped, nothing is
/// scanned.
fn layers_to_scan(store: &Store, location: KeyspacePartition) -> (Vec<Arc<Memtable>>, bool) {
    let tables = store.tables.read();
    if tables.dropped.contains(&location.0) {
        return (Vec::new(), false);
    }
    let mut memtables = vec![Arc::clone(&tables.active)];
    if !tables.active.is_partition_cleared(location) {
        memtables.extend(tables.frozen.clone());
    }
    let include_engine = !memtables.iter().any(|table| table.is_partition_cleared(location));
    (memtables, include_engine)
}
