//! Reads all members of a set, as of a single revision.
//!
//! The stored rows are read on the blocking pool while the group applies further entries. The
//! overlay keeps the rows of those entries, so merging it into the stored rows gives the members
//! that match the set's current header.

use std::collections::BTreeMap;

use coterie_core::collection::ValueKind;
use coterie_core::collection::header::CollectionId;
use coterie_core::collection::map::{Map, MapEntry};
use coterie_core::collection::set::{MAX_INLINE_BYTES, MAX_INLINE_MEMBERS, encode_inline_set};
use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::message::ListPage;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, KeyspaceId, ROW_OVERHEAD_BYTES, RowData};
use coterie_storage::store::Store;

use crate::machine::overlay::RowOverlay;
use crate::replica::group_rows::GroupError;

/// The maximum number of rows that are read from the store at a time.
const PAGE_ROWS: u32 = 256;

/// The size limit for a page that is read from the store.
const PAGE_BYTES: u32 = 256 << 10;

/// An upper bound on the size of the rows of a set that a get can return.
const MAX_ROWS_BYTES: usize = MAX_INLINE_BYTES + MAX_INLINE_MEMBERS * ROW_OVERHEAD_BYTES;

/// Returns a range that contains the rows of the set `id`, as of `record` and at any later time.
fn member_range(record: Option<&RowData>, id: CollectionId) -> KeyRange {
    let header = record.and_then(|record| StoredValue::from_record(record).ok()?.set_header());
    let map = header.filter(|header| header.id == id).and_then(|it| Map::from_header(it).ok());
    map.map_or_else(|| id.element_range(), |map| map.row_range())
}

/// Reads the stored rows of the set `id`, without tombstones. If the set is too large for a get,
/// the page ends before the last row. Blocks on the disk.
///
/// `record` is the stored record of the set's key, which may be older than the current one.
pub(crate) fn read_member_rows(
    store: &Store,
    group: GroupId,
    id: CollectionId,
    record: Option<&RowData>,
) -> Result<ListPage, GroupError> {
    read_live_rows(store, group, member_range(record, id), MAX_ROWS_BYTES)
}

/// Reads the element rows in `keys` that are not tombstones, until they exceed `max_bytes`.
pub(super) fn read_live_rows(
    store: &Store,
    group: GroupId,
    keys: KeyRange,
    max_bytes: usize,
) -> Result<ListPage, GroupError> {
    let mut range =
        ListRange { keys, max_rows: PAGE_ROWS, max_bytes: PAGE_BYTES, ..ListRange::default() };
    let mut rows = Vec::new();
    let mut bytes = 0;
    loop {
        let page = store.list_monotonic(group.location_of(KeyspaceId::ELEMENTS), &range)?;
        for (key, record) in page.rows {
            let Some(value) = &record.value else { continue };
            bytes += value.len();
            rows.push((key, record));
        }
        match page.reached {
            Some(reached) if bytes <= max_bytes => {
                range.keys = range.keys.after(&reached, Direction::Forward);
            }
            reached => return Ok(ListPage { rows, reached }),
        }
    }
}

/// Replaces the set header in `record` with the set's members. `record` is the key's current
/// record, and `stored` is the result of [`read_member_rows`].
///
/// Returns `record` unchanged if it is not the header of the set `id`, or if a get cannot return
/// the members.
///
/// # Errors
/// Returns [`GroupError::NeedsPrefetch`] if the stored set was too large to read, but removals that
/// had not reached the store may have made it small enough.
pub(crate) fn inline_members(
    record: RowData,
    id: CollectionId,
    stored: ListPage,
    overlay: &RowOverlay,
    group: GroupId,
) -> Result<RowData, GroupError> {
    let value = StoredValue::from_record(&record)?;
    let header = value.set_header().filter(|header| header.id == id);
    let Some(header) = header else { return Ok(record) };
    let keys = member_range(Some(&record), id);
    let mut rows: BTreeMap<&Key, &RowData> =
        stored.rows.iter().map(|(key, record)| (key, record)).collect();
    rows.extend(overlay.rows_in(KeyspaceId::ELEMENTS, &keys));
    let mut members = Vec::with_capacity(rows.len());
    for (_, row) in rows.into_iter().filter(|(key, _)| keys.contains(key)) {
        let entry = StoredValue::from_record(row)?.value.and_then(|row| MapEntry::decode(row).ok());
        members.extend(entry.map(|entry| entry.member));
    }
    let Some(array) = encode_inline_set(&members) else { return Ok(record) };
    if stored.reached.is_some() {
        return Err(GroupError::NeedsPrefetch);
    }
    if members.len() as u64 != header.len {
        let detail = format!("a set has {} of its {} members", members.len(), header.len);
        return Err(GroupError::Rows { group, detail });
    }
    Ok(StoredValue { value: Some(array), kind: ValueKind::InlineSet, ..value }.to_record())
}
