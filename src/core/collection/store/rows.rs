//! The rows that procedures read and write, and the layering of uncommitted writes over them.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::collection::ValueKind;
use crate::listing::{Direction, KeyRange};
use crate::types::{Expiry, Key, KeyspaceId, ROW_OVERHEAD_BYTES, Revision};

/// The number of rows at which the pages of a scan stop growing. Any row may have the maximum size.
const MAX_GROWN_PAGE_ROWS: usize = 64;

/// The total size of values, in bytes, at which a scan stops early.
pub const MAX_SCAN_BYTES: usize = 1 << 20;

/// Returns whether a scan reached its row limit or [`MAX_SCAN_BYTES`], in which case the range may
/// contain more rows.
pub fn is_full_page(rows: &[(Key, Value)], limit: usize) -> bool {
    let bytes = rows.iter().map(|(_, value)| value.bytes.len());
    rows.len() >= limit || bytes.sum::<usize>() >= MAX_SCAN_BYTES
}

/// One of the two key ranges of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The keys that clients see.
    Keys,
    /// The elements of [collections](crate::collection). They have no TTL and no permissions
    /// of their own.
    Elements,
}

impl Table {
    /// Returns the [`Row::keyspace`](crate::types::Row::keyspace) of the table's rows in a shard of
    /// the keyspace `own`.
    pub fn keyspace(self, own: KeyspaceId) -> KeyspaceId {
        match self {
            Table::Keys => own,
            Table::Elements => KeyspaceId::ELEMENTS,
        }
    }
}

/// The content of a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Value {
    /// The bytes, whose format depends on `kind`.
    pub bytes: Bytes,
    /// The format of `bytes`.
    pub kind: ValueKind,
    /// The expiry time, or `None` if the value has no TTL.
    pub expires_at: Option<Expiry>,
}

impl Value {
    /// Creates a byte string without a TTL.
    pub fn string(bytes: impl Into<Bytes>) -> Value {
        Value { bytes: bytes.into(), kind: ValueKind::String, expires_at: None }
    }

    /// Returns the prefix of the keys of the elements, if this is the header of a collection.
    pub(super) fn element_prefix(&self) -> Option<&[u8; COLLECTION_ID_BYTES]> {
        collection_id_bytes(self.kind, &self.bytes)
    }

    /// Returns whether the value has not expired at the Unix time `time_ms`.
    pub fn is_live_at(&self, time_ms: u64) -> bool {
        self.expires_at.is_none_or(|expiry| time_ms < expiry.0)
    }
}

/// The length of a collection's ID.
pub(crate) const COLLECTION_ID_BYTES: usize = 16;

/// The first byte of a garbage or discard marker's key. No collection ID starts with it, because
/// IDs start with a time.
pub(crate) const GARBAGE_PREFIX: u8 = 0xff;

/// The byte that follows the collection ID in the key of a record of discarded rows.
pub(crate) const DISCARD_RECORD_TAG: u8 = 0xff;

/// The byte that follows the collection ID in the keys of a list's index.
pub(crate) const LIST_INDEX_TAG: u8 = 0xfe;

/// Returns the ID in the header of a collection, or `None` if the value is not a header.
pub(crate) fn collection_id_bytes(
    kind: ValueKind,
    bytes: &[u8],
) -> Option<&[u8; COLLECTION_ID_BYTES]> {
    bytes.get(1..).filter(|_| kind == ValueKind::Collection)?.first_chunk()
}

/// When a row was last written or deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Modified {
    /// There is neither a value nor a tombstone.
    #[default]
    Never,
    /// By the applied entry with this revision.
    At(Revision),
    /// By a write that is not applied yet, and therefore has no revision.
    Pending,
}

/// The current state of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowState {
    /// The value, which may have expired, or `None` if the row is absent or deleted.
    pub value: Option<Value>,
    /// When the row last changed.
    pub modified: Modified,
}

/// The numbers of keys in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCounts {
    /// The keys that have a value.
    pub total: u64,
    /// Those among them that have a TTL.
    pub expiring: u64,
}

/// Error returned when storage cannot be read. The [`ShardRows`] implementation keeps the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the shard's storage could not be read")]
pub struct ReadFailed;

/// Read access to the rows of a shard. The rows do not change while a call is executed.
pub trait ShardRows {
    /// Returns the state of a key.
    ///
    /// # Errors
    /// Fails if storage cannot be read.
    fn get(&self, table: Table, key: &Key) -> Result<RowState, ReadFailed>;

    /// Returns the first `limit` values in `keys`, including expired ones and excluding tombstones.
    /// The range has no more rows unless the result is a [full page](is_full_page).
    ///
    /// # Errors
    /// Fails if storage cannot be read.
    fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Value)>, ReadFailed>;

    /// Returns the number of values in [`Table::Keys`], including expired values that have not been
    /// removed yet.
    fn key_counts(&self) -> KeyCounts;
}

/// Writes that are not committed yet. A value of `None` deletes the row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSet {
    keys: BTreeMap<Key, Option<Value>>,
    elements: BTreeMap<Key, Option<Value>>,
    cost_bytes: usize,
}

impl WriteSet {
    /// Returns the writes to one table, in key order.
    pub fn table(&self, table: Table) -> &BTreeMap<Key, Option<Value>> {
        match table {
            Table::Keys => &self.keys,
            Table::Elements => &self.elements,
        }
    }

    fn table_mut(&mut self, table: Table) -> &mut BTreeMap<Key, Option<Value>> {
        match table {
            Table::Keys => &mut self.keys,
            Table::Elements => &mut self.elements,
        }
    }

    /// Returns the row's uncommitted state, or `None` if this set has no write to the row.
    pub(crate) fn row_state(&self, table: Table, key: &Key) -> Option<RowState> {
        let value = self.table(table).get(key)?.clone();
        Some(RowState { value, modified: Modified::Pending })
    }

    /// Adds a write, and returns the write to the same row that it replaces.
    pub fn insert(
        &mut self,
        table: Table,
        key: Key,
        value: Option<Value>,
    ) -> Option<Option<Value>> {
        let key_cost_bytes = write_cost_bytes(&key, None);
        let value_bytes = |value: &Option<Value>| value.as_ref().map_or(0, |it| it.bytes.len());
        self.cost_bytes += key_cost_bytes + value_bytes(&value);
        let replaced = self.table_mut(table).insert(key, value);
        self.cost_bytes -= replaced.as_ref().map_or(0, |it| key_cost_bytes + value_bytes(it));
        replaced
    }

    /// Removes the write to a row, and returns it.
    pub fn remove(&mut self, table: Table, key: &Key) -> Option<Option<Value>> {
        let removed = self.table_mut(table).remove(key)?;
        self.cost_bytes -= write_cost_bytes(key, removed.as_ref());
        Some(removed)
    }

    /// Adds all writes of `later`, which supersede those to the same rows.
    pub fn extend(&mut self, later: &WriteSet) {
        for (table, key, value) in later.iter() {
            self.insert(table, key.clone(), value.cloned());
        }
    }

    /// Iterates over the writes: first to keys and then to elements, each in key order.
    pub fn iter(&self) -> impl Iterator<Item = (Table, &Key, Option<&Value>)> {
        [Table::Keys, Table::Elements].into_iter().flat_map(|table| {
            self.table(table).iter().map(move |(key, value)| (table, key, value.as_ref()))
        })
    }

    /// Returns the number of rows written.
    pub fn len(&self) -> usize {
        self.keys.len() + self.elements.len()
    }

    /// Returns whether there are no writes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the size of all keys and values, plus a fixed overhead for each row.
    pub fn cost_bytes(&self) -> usize {
        self.cost_bytes
    }
}

fn write_cost_bytes(key: &Key, value: Option<&Value>) -> usize {
    key.as_bytes().len() + value.map_or(0, |value| value.bytes.len()) + ROW_OVERHEAD_BYTES
}

/// A view of a shard as it will be once `writes` are applied.
pub struct PendingRows<'a> {
    /// The rows without the writes.
    pub base: &'a dyn ShardRows,
    /// The writes, which supersede the rows of `base`.
    pub writes: &'a WriteSet,
}

impl ShardRows for PendingRows<'_> {
    fn get(&self, table: Table, key: &Key) -> Result<RowState, ReadFailed> {
        self.writes.row_state(table, key).map_or_else(|| self.base.get(table, key), Ok)
    }

    fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Value)>, ReadFailed> {
        if keys.select(self.writes.table(table)).next().is_none() {
            return self.base.scan(table, keys, direction, limit);
        }
        let mut found = Vec::new();
        let mut unread = keys.clone();
        // Pending deletes can hide any number of the stored rows, so the pages grow geometrically.
        let mut page_rows = limit;
        while !is_full_page(&found, limit) {
            let stored = self.base.scan(table, &unread, direction, page_rows)?;
            let last_key = stored.last().filter(|_| is_full_page(&stored, page_rows));
            let last_key = last_key.map(|(key, _)| key.clone());
            let covered = match &last_key {
                Some(key) => unread.through(key, direction),
                None => unread.clone(),
            };
            let writes = direction.iterate(covered.select(self.writes.table(table)));
            let merged = merge_rows(stored.into_iter(), writes, direction);
            found.extend(merged.take(limit - found.len()));
            let Some(last_key) = last_key else { break };
            unread = unread.after(&last_key, direction);
            page_rows = page_rows.saturating_mul(2).min(MAX_GROWN_PAGE_ROWS).max(limit);
        }
        Ok(found)
    }

    fn key_counts(&self) -> KeyCounts {
        let KeyCounts { mut total, mut expiring } = self.base.key_counts();
        let ttl_count = |value: &Value| u64::from(value.expires_at.is_some());
        for (key, value) in self.writes.table(Table::Keys) {
            if let Some(value) = value {
                total += 1;
                expiring += ttl_count(value);
            }
            // A failed read only makes the counts inexact.
            if let Ok(RowState { value: Some(replaced), .. }) = self.base.get(Table::Keys, key) {
                total = total.saturating_sub(1);
                expiring = expiring.saturating_sub(ttl_count(&replaced));
            }
        }
        KeyCounts { total, expiring }
    }
}

/// Merges stored rows with the writes that supersede them. Both are sorted in `direction`.
fn merge_rows<'a>(
    stored: impl Iterator<Item = (Key, Value)>,
    writes: impl Iterator<Item = (&'a Key, &'a Option<Value>)>,
    direction: Direction,
) -> impl Iterator<Item = (Key, Value)> {
    let mut stored = stored.peekable();
    let mut writes = writes.peekable();
    std::iter::from_fn(move || {
        loop {
            let Some(&(written_key, written_value)) = writes.peek() else {
                return stored.next();
            };
            let is_earlier = |(key, _): &(Key, Value)| direction.compare(key, written_key).is_lt();
            if let Some(row) = stored.next_if(is_earlier) {
                return Some(row);
            }
            stored.next_if(|(key, _)| key == written_key);
            writes.next();
            if let Some(value) = written_value {
                return Some((written_key.clone(), value.clone()));
            }
        }
    })
}
