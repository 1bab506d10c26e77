//! Scans a partition in key order by merging the memtables and the engine.
//!
//! Each of these sources returns a batch of rows, and the key up to which that batch is complete.
//! The merged result is complete up to the smallest of those keys, and later rows are left for the
//! next batch.
//!
//! If a row is corrupt in the engine, its key is reported even if a memtable has a record for it,
//! because that record may be older than the corrupt one.

use std::collections::BTreeMap;
use std::collections::btree_map::IntoIter;
use std::sync::Arc;

use coterie_core::message::{ListRange, Page, ScanPage};
use coterie_core::types::{Key, KeyspacePartition, Record, cost_bytes};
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

impl Store {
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
        let mut merge_iter = self.iter_merged_rows(location, after.cloned());
        let mut page = ScanPage::default();
        let mut bytes_left = max_page_bytes;
        for entry in merge_iter.by_ref() {
            let (key, MergedEntry { record, corruption }) = entry?;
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
        }
        page.done = merge_iter.is_done();
        Ok(page)
    }

    /// Returns an iterator over the intact rows of a partition after the key `after`, in key order.
    pub(super) fn intact_rows(
        &self,
        location: KeyspacePartition,
        after: Option<Key>,
    ) -> impl Iterator<Item = Result<(Key, Record), StoreError>> {
        let merge_iter = self.iter_merged_rows(location, after);
        merge_iter
            .filter_map(|entry| entry.map(|(key, merged)| Some((key, merged.record?))).transpose())
    }

    /// Returns one page of a client's list request for a partition, including tombstones.
    ///
    /// Unlike [`Store::scan`], this fails on a corrupt row. The coordinator that merges pages from
    /// several replicas would otherwise assume that this replica does not have the row.
    pub fn list(
        &self,
        location: KeyspacePartition,
        range: &ListRange,
    ) -> Result<Page<Record>, StoreError> {
        list_page(self, location, range, false)
    }

    /// Like [`Store::list`], for keys whose versions are written in increasing order, as in a Raft
    /// group. See [`Store::read_monotonic`].
    pub fn list_monotonic(
        &self,
        location: KeyspacePartition,
        range: &ListRange,
    ) -> Result<Page<Record>, StoreError> {
        list_page(self, location, range, true)
    }

    /// Returns an iterator that merges a partition's memtable and engine rows after the key
    /// `after`.
    fn iter_merged_rows(&self, location: KeyspacePartition, after: Option<Key>) -> MergeIter<'_> {
        let batch_rows = INITIAL_BATCH_ROWS;
        let batch = IntoIter::default();
        let is_last = false;
        MergeIter { store: self, location, batch_rows, batch, after, is_last }
    }
}

/// An iterator over the keys of a partition that merges the rows from the memtables and the engine.
struct MergeIter<'s> {
    store: &'s Store,
    location: KeyspacePartition,
    batch_rows: usize,
    batch: IntoIter<Key, MergedEntry>,
    /// The key after which the next batch starts.
    after: Option<Key>,
    /// Whether the current batch is the last one.
    is_last: bool,
}

/// The result of merging the records for one key from the memtables and the engine.
#[derive(Default)]
struct MergedEntry {
    /// The newest intact record, if any. Also `None` if that record is a tombstone or expired value
    /// and is old enough to be purged.
    record: Option<Record>,
    /// The error for a corrupt engine row. A memtable may still have a newer record.
    corruption: Option<StoreError>,
}

impl MergedEntry {
    fn merge_record(&mut self, record: Record) {
        self.record = merge_optional_records(self.record.take(), Some(record));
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
        let MergeIter { store, location, batch_rows, .. } = *self;
        let after = self.after.as_ref();
        let (tables, include_engine) = layers_to_scan(store, location);
        let mut merged = BTreeMap::<Key, MergedEntry>::new();
        let mut batch_ends = Vec::new();
        for table in tables {
            let page = table.scan_page(location, after, batch_rows);
            batch_ends.extend(page.reached);
            for (key, record) in page.rows {
                merged.entry(key).or_default().merge_record(record);
            }
        }
        if include_engine {
            let page = store.engine.scan(location, after, batch_rows)?;
            batch_ends.extend(page.reached);
            for (key, bytes) in page.rows {
                match record_codec::decode(&key, &bytes) {
                    Ok(record) => merged.entry(key).or_default().merge_record(record),
                    Err(source) => {
                        let corruption = store.report_corrupt_record(location.0, &key, source);
                        merged.entry(key).or_default().corruption = Some(corruption);
                    }
                }
            }
        }
        // Discard the keys beyond the earliest key at which a batch ended, because that batch's
        // source may have newer versions of them. The next batch reads them again. Also hide
        // tombstones and expired values that are old enough to be purged.
        let floor = store.reap_floor(location);
        let reached = batch_ends.into_iter().min();
        merged.retain(|key, entry| {
            entry.record.take_if(|record| floor.can_purge_record(record));
            let is_complete = reached.as_ref().is_none_or(|last| key <= last);
            is_complete && (entry.record.is_some() || entry.corruption.is_some())
        });
        self.is_last = reached.is_none();
        self.after = reached;
        self.batch = merged.into_iter();
        self.batch_rows = (2 * batch_rows).min(MAX_BATCH_ROWS);
        Ok(())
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

/// A list page ends after this many bytes have been read, including values that a keys-only request
/// omits.
const MAX_LIST_READ_BYTES: usize = 1 << 20;

/// Builds one page for a list request. If `monotonic` is set and an engine row is corrupt, a
/// memtable record for the same key is returned instead of an error.
fn list_page(
    store: &Store,
    location: KeyspacePartition,
    range: &ListRange,
    monotonic: bool,
) -> Result<Page<Record>, StoreError> {
    let prefix = Key::new(&range.prefix);
    let mut after = range.after.clone().filter(|after| *after >= prefix);
    let mut first = None;
    if after.is_none() && !prefix.0.is_empty() {
        // The scan starts strictly after its start key, which is the prefix. A key that equals the
        // prefix must therefore be looked up separately.
        let read = if monotonic { Store::read_monotonic } else { Store::read };
        let record = read(store, location, &prefix)?;
        first = Some(Ok((prefix.clone(), MergedEntry { record, corruption: None })));
        after = Some(prefix);
    }
    let mut page = Page::default();
    let mut bytes = 0;
    let mut read_bytes = 0;
    // Read one row past the end of the page to find out whether more rows follow.
    for entry in first.into_iter().chain(store.iter_merged_rows(location, after)) {
        let (key, MergedEntry { record, corruption }) = entry?;
        let is_full = page.rows.len() >= range.max_rows as usize
            || bytes >= range.max_bytes as usize
            || read_bytes >= MAX_LIST_READ_BYTES;
        // A page must contain at least one row, so that the next page makes progress.
        if is_full && let Some((last, _)) = page.rows.last() {
            page.reached = Some(last.clone());
            break;
        }
        if !key.0.starts_with(&range.prefix) {
            break;
        }
        if let Some(error) = corruption.filter(|_| !monotonic || record.is_none()) {
            return Err(error);
        }
        let Some(record) = record else { continue };
        read_bytes += record.value_len();
        let record = range.strip_value_if_keys_only(record);
        bytes += key.0.len() + record.value_len();
        page.rows.push((key, record));
    }
    Ok(page)
}
