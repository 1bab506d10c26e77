//! Decides how much disk space the writes of a procedure require.
//!
//! The decision depends only on the rows, not on the command that wrote them. Writes may use the
//! reserve if they leave the shard smaller, only move data, or only change expiry times.
//! Overwriting a value with another of the same size counts as adding data, because both storage
//! engines append the new value and reclaim the old one later.

use std::collections::BTreeSet;

use crate::collection::store::rows::{
    COLLECTION_ID_BYTES, DISCARD_RECORD_TAG, GARBAGE_PREFIX, LIST_INDEX_TAG, ReadFailed, ShardRows,
    Table, Value,
};
use crate::listing::{Direction, KeyRange};
use crate::load::disk_space::DiskSpace;
use crate::types::{Key, ROW_OVERHEAD_BYTES};

/// The number of elements of a removed collection that are read at a time.
const PAGE_ROWS: usize = 16;

/// The number of bytes of each key name that do not count as data.
const UNCOUNTED_KEY_BYTES: usize = 128;

/// Only this much of an element's key counts, so that a map entry has one size in all generations.
const MAX_COUNTED_ELEMENT_KEY_BYTES: usize = 30;

/// The size of the rows that a new discard record is assumed to free. It exceeds the amount by which
/// a removal can lengthen the branches of a tree.
const DISCARDED_BYTES: usize = 512;

/// The values of one row before and after a group of writes.
pub(super) struct RowChange<'a> {
    pub(super) table: Table,
    pub(super) key: &'a Key,
    pub(super) before: Option<Value>,
    pub(super) after: Option<Value>,
    /// Whether the row tracks the consumption of other data. It then counts as rewritten even if it
    /// grows, because a stream could not be drained otherwise.
    pub(super) is_consumption: bool,
}

/// Returns how full the disk may be for `changes` to be accepted. Changes that add data need more
/// free space than changes that only move or delete it.
///
/// `rows` must already reflect the changes.
pub(super) fn required_disk_space(
    changes: &[RowChange<'_>],
    rows: &dyn ShardRows,
) -> Result<DiskSpace, ReadFailed> {
    // The total size of the rows that are rewritten with the same data, such as to change a TTL.
    let mut rewritten = 0;
    let mut added = 0;
    let mut removed = 0;
    let mut removes_rows = false;
    for RowChange { table, key, before, after, is_consumption } in changes {
        if *table == Table::Elements && supports_removal(key) {
            if row_tag(key) == Some(DISCARD_RECORD_TAG) && before.is_none() && after.is_some() {
                removed += DISCARDED_BYTES;
            }
            continue;
        }
        if !is_consumption
            && before.as_ref().map(|value| &value.bytes) != after.as_ref().map(|value| &value.bytes)
        {
            added += after.as_ref().map_or(0, |value| data_bytes(*table, key, value));
            removed += before.as_ref().map_or(0, |value| data_bytes(*table, key, value));
            removes_rows |= after.is_none();
        } else {
            rewritten += after.as_ref().map_or(0, |value| data_bytes(*table, key, value));
        }
    }
    let written = added + rewritten;
    if written == 0 {
        return Ok(DiskSpace::DeletesOnly);
    }
    // The elements of a collection without a header are deleted in the background. Stop counting
    // these elements as soon as the result is known.
    let kept: BTreeSet<_> =
        changes.iter().filter_map(|change| change.after.as_ref()?.element_prefix()).collect();
    let replaced = changes.iter().filter_map(|change| change.before.as_ref()?.element_prefix());
    for prefix in replaced.filter(|prefix| !kept.contains(prefix)) {
        removes_rows = true;
        let mut unread = KeyRange::with_prefix(prefix);
        while removed <= written {
            let page = rows.scan(Table::Elements, &unread, Direction::Forward, PAGE_ROWS)?;
            let Some((last_key, _)) = page.last() else { break };
            unread = unread.after(last_key, Direction::Forward);
            let sizes = page.iter().map(|(key, value)| data_bytes(Table::Elements, key, value));
            removed += sizes.sum::<usize>();
        }
    }
    Ok(if written < removed {
        DiskSpace::DeletesOnly
    } else if added == 0 || added < removed || (added == removed && removes_rows) {
        DiskSpace::ReserveOnly
    } else {
        DiskSpace::Available
    })
}

/// Returns whether an element row is one that a removal may have to write. Such rows do not count
/// as data. Their size is bounded by the number of rows that do.
fn supports_removal(key: &Key) -> bool {
    key.as_bytes().starts_with(&[GARBAGE_PREFIX])
        || matches!(row_tag(key), Some(DISCARD_RECORD_TAG | LIST_INDEX_TAG))
}

/// Returns the byte after the collection ID in the key of an element row, or `None` for a marker.
fn row_tag(key: &Key) -> Option<u8> {
    // An ID starts with a 63-bit time, and a marker with a byte whose highest bit is set.
    let key = key.as_bytes();
    key.get(COLLECTION_ID_BYTES).copied().filter(|_| key[0] < 0x80)
}

/// Returns the size of the data in a row.
///
/// Short key names and collection headers are not counted, so that a value can be moved to a longer
/// key, and an element to a new collection. The uncounted bytes are bounded by the number of
/// counted rows.
fn data_bytes(table: Table, key: &Key, value: &Value) -> usize {
    let name_bytes = key.as_bytes().len().saturating_sub(UNCOUNTED_KEY_BYTES);
    match table {
        Table::Keys if value.element_prefix().is_some() => name_bytes,
        Table::Keys => name_bytes + value.bytes.len() + ROW_OVERHEAD_BYTES,
        Table::Elements => {
            key.as_bytes().len().min(MAX_COUNTED_ELEMENT_KEY_BYTES)
                + value.bytes.len()
                + ROW_OVERHEAD_BYTES
        }
    }
}
