//! Reads fields of a hash, as of a single revision.
//!
//! As for [a set](crate::machine::set_read), the stored rows are read on the blocking pool, and then
//! merged with the overlay. The keys of those rows depend on the hash's header, so the read must be
//! repeated if a later header places the fields elsewhere.

use std::collections::BTreeMap;

use coterie_core::collection::ValueKind;
use coterie_core::collection::header::CollectionType;
use coterie_core::collection::map::{Map, MapEntry};
use coterie_core::message::ListPage;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, KeyspaceId, ROW_OVERHEAD_BYTES, RowData};
use coterie_core::version::dvv::{MAX_RECORD_BYTES, MAX_RECORD_ITEMS};
use coterie_core::version::fields::{FieldValue, Fields, encode_fields};
use coterie_storage::store::Store;

use crate::machine::overlay::RowOverlay;
use crate::machine::pending::HashRead;
use crate::machine::set_read::read_live_rows;
use crate::replica::group_rows::GroupError;

/// An upper bound on the size of the rows of the fields that a get can return.
const MAX_ROWS_BYTES: usize = MAX_RECORD_BYTES + MAX_RECORD_ITEMS * ROW_OVERHEAD_BYTES;

fn open_hash(record: Option<&RowData>) -> Option<Map> {
    let stored = StoredValue::from_record(record?).ok()?;
    Map::from_header(stored.header_of(CollectionType::Hash)?).ok()
}

impl HashRead {
    /// Returns whether the read selects more fields of `map` than a get can return.
    fn is_too_wide(&self, map: &Map) -> bool {
        self.names.is_empty() && map.len() > MAX_RECORD_ITEMS as u64
    }

    /// Reads the stored rows of the fields, without tombstones. If they are too large for a get, the
    /// page ends before the last row. `stored` is the stored record of the key. Blocks on the disk.
    pub(crate) fn read_rows(
        &mut self,
        store: &Store,
        group: GroupId,
        stored: Option<&RowData>,
    ) -> Result<ListPage, GroupError> {
        self.record = self.record.take().or_else(|| stored.cloned());
        let mut page = ListPage { rows: Vec::new(), reached: None };
        let Some(map) = open_hash(self.record.as_ref()) else { return Ok(page) };
        if self.is_too_wide(&map) {
            return Ok(ListPage { reached: Some(map.row_range().start), ..page });
        }
        if self.names.is_empty() {
            return read_live_rows(store, group, map.row_range(), MAX_ROWS_BYTES);
        }
        let mut bytes = 0;
        for key in self.names.iter().map(|name| map.entry_key(name)) {
            if bytes > MAX_ROWS_BYTES {
                page.reached = Some(key);
                break;
            }
            let row = store.read_monotonic(group.location_of(KeyspaceId::ELEMENTS), &key)?;
            if let Some(row) = row
                && let Some(value) = &row.value
            {
                bytes += value.len();
                page.rows.push((key, row));
            }
        }
        Ok(page)
    }

    /// Replaces the header in `record`, the key's current record, with the fields. `stored` is the
    /// result of [`Self::read_rows`].
    ///
    /// Returns `record` unchanged if it is not a hash, or if a get cannot return the fields.
    ///
    /// # Errors
    /// Returns [`GroupError::NeedsPrefetch`] if `stored` may lack a row that the current hash needs.
    pub(crate) fn inline_fields(
        &self,
        record: RowData,
        stored: ListPage,
        overlay: &RowOverlay,
        group: GroupId,
    ) -> Result<RowData, GroupError> {
        let map = open_hash(Some(&record)).filter(|map| !self.is_too_wide(map));
        let Some(map) = map else { return Ok(record) };
        let keys = map.row_range();
        let fetched = open_hash(self.record.as_ref()).filter(|fetched| fetched.id() == map.id());
        let stored = match fetched {
            Some(_) => stored,
            // The overlay has all rows of a hash that was created during the fetch, but not those of
            // one that was renamed to this key.
            None => {
                let rows = overlay.rows_in(KeyspaceId::ELEMENTS, &keys);
                if rows.filter(|(_, row)| row.value.is_some()).count() as u64 != map.len() {
                    return Err(GroupError::NeedsPrefetch);
                }
                ListPage { rows: Vec::new(), reached: None }
            }
        };
        let stored_rows: BTreeMap<&Key, &RowData> =
            stored.rows.iter().map(|(key, record)| (key, record)).collect();
        let rows: Vec<&RowData> = if self.names.is_empty() {
            let mut rows = stored_rows;
            rows.extend(overlay.rows_in(KeyspaceId::ELEMENTS, &keys));
            rows.into_iter().filter(|(key, _)| keys.contains(key)).map(|(_, row)| row).collect()
        } else {
            let mut rows = Vec::new();
            for name in &self.names {
                let key = map.entry_key(name);
                let recent = overlay.get(KeyspaceId::ELEMENTS, &key);
                if recent.is_none() && fetched.as_ref().is_some_and(|it| it.entry_key(name) != key)
                {
                    return Err(GroupError::NeedsPrefetch);
                }
                rows.extend(recent.or_else(|| stored_rows.get(&key).copied()));
            }
            rows
        };
        let mut fields = Fields::new();
        let mut bytes = 0;
        for row in rows {
            let Some(row) = StoredValue::from_record(row)?.value else { continue };
            let entry = MapEntry::decode(row)
                .map_err(|error| GroupError::Rows { group, detail: error.to_string() })?;
            bytes += entry.size_bytes();
            if bytes > MAX_RECORD_BYTES || str::from_utf8(&entry.member).is_err() {
                return Ok(record);
            }
            fields.insert(entry.member, FieldValue::Value(entry.value));
        }
        if stored.reached.is_some() {
            return Err(GroupError::NeedsPrefetch);
        }
        if self.names.is_empty() && fields.len() as u64 != map.len() {
            let detail = format!("a hash has {} of its {} fields", fields.len(), map.len());
            return Err(GroupError::Rows { group, detail });
        }
        let header = StoredValue::from_record(&record)?;
        let value = Some(encode_fields(&fields));
        Ok(StoredValue { value, kind: ValueKind::Fields, ..header }.to_record())
    }
}
