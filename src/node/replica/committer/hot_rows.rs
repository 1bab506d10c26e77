//! Keeps the large CRDT rows that were merged recently in decoded form.
//!
//! An entry is used only if its record equals the stored one, so nothing has to invalidate it. A
//! merge takes the row out of the cache, changes it in place, and puts it back.

use std::collections::VecDeque;

use bytes::Bytes;
use coterie_core::types::{KeyspacePartition, RowData};
use coterie_core::version::dvv::CrdtRow;
use parking_lot::Mutex;

/// Rows up to this size are cheap to decode and to rewrite.
pub(super) const MAX_SMALL_ROW_BYTES: usize = 4 << 10;

/// Bounds the linear searches.
const MAX_HOT_ROWS: usize = 64;

/// A row and its encoding.
pub(super) struct DecodedRow {
    location: KeyspacePartition,
    record: RowData,
    pub(super) row: CrdtRow,
    /// The size of the buffers of which the names and values in `row` may be slices.
    buffer_bytes: usize,
    /// False if the row was small when it was decoded. It may then refer to buffers of any size.
    is_cacheable: bool,
}

impl DecodedRow {
    /// Sets the encoding of the changed row, which may refer to a further buffer of `added_bytes`.
    pub(super) fn set_record(&mut self, record: &RowData, added_bytes: usize) {
        self.record = record.clone();
        self.buffer_bytes += added_bytes;
    }

    fn memory_bytes(&self) -> usize {
        self.record.value_len() + self.buffer_bytes + self.row.entry_overhead_bytes()
    }
}

/// Returns whether the values of two records are the same bytes in memory.
pub(super) fn shares_value(left: &RowData, right: &RowData) -> bool {
    let values = left.value.as_deref().zip(right.value.as_deref());
    values.is_some_and(|(left, right)| std::ptr::eq(left, right))
}

/// The cache. It always has space for one row.
pub(super) struct HotRows {
    max_bytes: usize,
    /// The rows, starting with the one that changed last.
    rows: Mutex<VecDeque<DecodedRow>>,
}

impl HotRows {
    pub(super) fn new(max_bytes: usize) -> HotRows {
        HotRows { max_bytes, rows: Mutex::default() }
    }

    /// Returns the partitions of the cached rows.
    pub(super) fn locations(&self) -> Vec<KeyspacePartition> {
        self.rows.lock().iter().map(|hot| hot.location).collect()
    }

    /// Takes the row of a stored record out of the cache, or else decodes it. Returns `None` if the
    /// record is malformed.
    pub(super) fn take(&self, location: KeyspacePartition, record: &RowData) -> Option<DecodedRow> {
        let mut record = record.clone();
        let buffer_bytes = record.value_len();
        let is_cacheable = buffer_bytes > MAX_SMALL_ROW_BYTES;
        if is_cacheable {
            let mut rows = self.rows.lock();
            let index = rows
                .iter()
                .position(|hot| hot.location == location && hot.record.version == record.version);
            let found = index.and_then(|index| rows.remove(index));
            drop(rows);
            if let Some(hot) =
                found.filter(|hot| shares_value(&hot.record, &record) || hot.record == record)
            {
                return Some(hot);
            }
            // The value may be a slice of a much larger buffer.
            record.value = record.value.as_deref().map(Bytes::copy_from_slice);
        }
        let row = CrdtRow::from_record(&record).ok()?;
        Some(DecodedRow { location, record, row, buffer_bytes, is_cacheable })
    }

    /// Returns a row to the cache. A change must be followed by [`DecodedRow::set_record`] first.
    pub(super) fn put_back(&self, decoded: Option<DecodedRow>) {
        let Some(decoded) = decoded.filter(|it| it.is_cacheable) else { return };
        debug_assert!(CrdtRow::from_record(&decoded.record).is_ok_and(|row| row == decoded.row));
        // Once most of the buffers are garbage, the next merge decodes the row again.
        if decoded.buffer_bytes > 2 * decoded.record.value_len() {
            return;
        }
        let mut rows = self.rows.lock();
        rows.push_front(decoded);
        let mut bytes = 0;
        let fitting = rows.iter().take_while(|hot| {
            bytes += hot.memory_bytes();
            bytes <= self.max_bytes
        });
        let kept = fitting.count().clamp(1, MAX_HOT_ROWS);
        let evicted = rows.split_off(kept);
        // Freeing a row takes long, and the commit task needs the lock.
        drop(rows);
        drop(evicted);
    }
}
