//! Paginated reads of a key range: the page request and its result.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::listing::{Direction, KeyRange};
use crate::types::{Key, RowData};

/// The key range and page limits of a list request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRange {
    /// The keys that remain to be listed.
    pub keys: KeyRange,
    /// The order of the rows. The page starts at the corresponding end of `keys`.
    pub direction: Direction,
    /// The maximum number of rows in the page, including tombstones.
    pub max_rows: u32,
    /// The page ends once its rows reach this size.
    pub max_bytes: u32,
    /// Whether to replace each value with an empty one.
    pub keys_only: bool,
}

impl ListRange {
    /// Returns whether the key is in the range.
    pub fn contains(&self, key: &Key) -> bool {
        self.keys.contains(key)
    }

    /// Returns the record as it appears in a page: with an empty value if `keys_only` is set.
    pub fn strip_value_if_keys_only(&self, record: RowData) -> RowData {
        match record.value {
            Some(_) if self.keys_only => RowData { value: Some(Bytes::new()), ..record },
            _ => record,
        }
    }
}

/// A page of rows or row metadata, in key order or, for a reverse scan, in descending key order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// The rows with their keys.
    pub rows: Vec<(Key, T)>,
    /// The last key that the page covers: no row up to this key is omitted. `None` if the page
    /// extends to the end of the range.
    pub reached: Option<Key>,
}

impl<T: Clone> Page<T> {
    /// Returns the first `max_rows` rows of the range `keys`.
    pub fn from_map(
        rows: &BTreeMap<Key, T>,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Page<T> {
        let mut remaining = direction.iterate(keys.select(rows));
        let first = remaining.by_ref().take(max_rows);
        let rows: Vec<_> = first.map(|(key, row)| (key.clone(), row.clone())).collect();
        let last = rows.last().map(|(key, _)| key.clone());
        Page { rows, reached: last.filter(|_| remaining.next().is_some()) }
    }
}

impl<T> Default for Page<T> {
    fn default() -> Self {
        Page { rows: Vec::new(), reached: None }
    }
}
