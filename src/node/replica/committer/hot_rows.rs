//! Keeps the large CRDT rows that were merged recently in decoded form.
//!
//! An entry is used only if its record equals the stored one, so nothing has to invalidate it.

use std::collections::VecDeque;
use std::sync::Arc;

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
}

impl DecodedRow {
    fn memory_bytes(&self) -> usize {
        self.record.value_len() + self.buffer_bytes + self.row.entry_overhead_bytes()
    }
}

/// The cache. It always has space for one row.
pub(super) struct HotRows {
    max_bytes: usize,
    /// The rows, starting with the one that changed last.
    rows: Mutex<VecDeque<Arc<DecodedRow>>>,
}

impl HotRows {
    pub(super) fn new(max_bytes: usize) -> HotRows {
        HotRows { max_bytes, rows: Mutex::default() }
    }

    /// Returns the partitions of the cached rows.
    pub(super) fn locations(&self) -> Vec<KeyspacePartition> {
        self.rows.lock().iter().map(|hot| hot.location).collect()
    }

    /// Decodes a stored record. Returns `None` if it is malformed.
    pub(super) fn decode(
        &self,
        location: KeyspacePartition,
        record: &RowData,
    ) -> Option<Arc<DecodedRow>> {
        let mut record = record.clone();
        let buffer_bytes = record.value_len();
        let is_large = buffer_bytes > MAX_SMALL_ROW_BYTES;
        if is_large {
            let found = (self.rows.lock().iter())
                .find(|hot| hot.location == location && hot.record.version == record.version)
                .cloned();
            if let Some(hot) = found.filter(|hot| hot.record == record) {
                return Some(hot);
            }
            // The value may be a slice of a much larger buffer.
            record.value = record.value.as_deref().map(Bytes::copy_from_slice);
        }
        let row = CrdtRow::from_record(&record).ok()?;
        let decoded = Arc::new(DecodedRow { location, record, row, buffer_bytes });
        if is_large {
            self.insert(Arc::clone(&decoded));
        }
        Some(decoded)
    }

    /// Replaces `old` with its next version, which may refer to a further buffer of `added_bytes`.
    pub(super) fn replace(
        &self,
        old: &Arc<DecodedRow>,
        record: &RowData,
        row: CrdtRow,
        added_bytes: usize,
    ) {
        if old.record.value_len() <= MAX_SMALL_ROW_BYTES {
            return;
        }
        debug_assert!(CrdtRow::from_record(record).is_ok_and(|decoded| decoded == row));
        self.rows.lock().retain(|hot| !Arc::ptr_eq(hot, old));
        let buffer_bytes = old.buffer_bytes + added_bytes;
        // Once most of the buffers are garbage, the next merge decodes the row again.
        if buffer_bytes <= 2 * record.value_len() {
            let record = record.clone();
            self.insert(Arc::new(DecodedRow { location: old.location, record, row, buffer_bytes }));
        }
    }

    fn insert(&self, decoded: Arc<DecodedRow>) {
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
