//! An in-memory overlay of a Raft group's applied rows. It holds the rows that are not in the store
//! yet because their WAL write is still pending.
//!
//! A command must see the effects of earlier commands, and a read must see every acknowledged
//! write. The overlay lets commands and reads see these rows without waiting for the WAL write.
//! This is safe because the commands that produced the rows are already durable on a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use coterie_core::collection::ValueKind;
use coterie_core::listing::{KeyRange, ListRange};
use coterie_core::message::{GroupResponse, ListPage};
use coterie_core::shard::StoredValueError;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::range_delete::{BatchSize, RangeBatch};
use coterie_core::shard::row_source::RowSource;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, KeyspaceId, Revision, Row, RowData};
use coterie_storage::store::{Store, StoreError};

use crate::machine::fetch::FetchTracker;
use crate::machine::newer_rows::merge_newer_rows;
use crate::replica::group_rows::GroupError;

/// Adding or removing rows one by one rebalances the B-tree each time. From this number of rows,
/// building a new tree is cheaper.
const MIN_ROWS_TO_REPLACE: usize = 64;

/// An in-memory layer over the store. The layer holds the most recently applied rows of one Raft
/// group.
///
/// Invariant: the store has every row with a revision up to `published`, the overlay has every row
/// with a revision above `trimmed`, and `trimmed <= published`.
#[derive(Clone, Debug)]
pub(crate) struct RowOverlay {
    /// The rows. A clone of the overlay shares them until either side changes.
    rows: Arc<BTreeMap<(KeyspaceId, Key), RowData>>,
    /// The revision up to which the group's rows have been written to the store.
    pub(crate) published: Revision,
    /// The revision up to which rows have been removed from the overlay.
    trimmed: Revision,
}

impl RowOverlay {
    /// Creates an empty overlay, given that the store has all of the group's rows up to the
    /// revision `published`.
    pub(crate) fn new(published: Revision) -> RowOverlay {
        RowOverlay { rows: Arc::default(), published, trimmed: published }
    }

    pub(crate) fn insert_rows(&mut self, rows: &[Row]) {
        let overlay = Arc::make_mut(&mut self.rows);
        let entries = rows.iter().map(|row| ((row.keyspace, row.key.clone()), row.record.clone()));
        if rows.len() >= MIN_ROWS_TO_REPLACE.max(overlay.len()) {
            overlay.append(&mut entries.collect());
        } else {
            overlay.extend(entries);
        }
    }

    /// Removes the rows that are now also in the store. Rows with a revision above `pinned_above`
    /// are kept regardless.
    pub(crate) fn remove_rows_already_in_store(&mut self, pinned_above: Option<Revision>) {
        let through = pinned_above.map_or(self.published, |revision| revision.min(self.published));
        if through > self.trimmed {
            self.trimmed = through;
            let is_kept = |record: &RowData| record.version > through.into();
            if self.rows.len() >= MIN_ROWS_TO_REPLACE && !self.rows.values().any(is_kept) {
                self.rows = Arc::default();
            } else {
                Arc::make_mut(&mut self.rows).retain(|_, record| is_kept(record));
            }
        }
    }

    pub(crate) fn keys(&self) -> BTreeSet<(KeyspaceId, Key)> {
        self.rows.keys().cloned().collect()
    }

    /// Returns the rows of a keyspace after the key `after`, in key order.
    pub(crate) fn rows_after<'a>(
        &'a self,
        keyspace: KeyspaceId,
        after: Option<&'a Key>,
    ) -> impl Iterator<Item = (&'a Key, &'a RowData)> {
        let from = self.rows.range((keyspace, after.cloned().unwrap_or_default())..);
        let rows = from.take_while(move |((row_keyspace, _), _)| *row_keyspace == keyspace);
        rows.map(|((_, key), record)| (key, record)).filter(move |(key, _)| Some(*key) != after)
    }

    /// Returns the rows of a keyspace that are in the range `keys`, in key order.
    pub(crate) fn rows_in<'a>(
        &'a self,
        keyspace: KeyspaceId,
        keys: &'a KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a RowData)> {
        let end = match &keys.end {
            Some(end) => Bound::Excluded((keyspace, end.max(&keys.start).clone())),
            None => match keyspace.0.checked_add(1) {
                Some(next) => Bound::Excluded((KeyspaceId(next), Key::default())),
                None => Bound::Unbounded,
            },
        };
        let rows = self.rows.range((Bound::Included((keyspace, keys.start.clone())), end));
        rows.map(|((_, key), record)| (key, record))
    }

    /// Merges the overlay's rows into `stored`, a page of rows listed from the store. Returns a
    /// list response with those rows of the merged page that have a value at the group's time.
    ///
    /// The Raft driver task calls this method only between commands, so the page never shows a
    /// partly applied command. Pages are kept small because the driver's other groups cannot make
    /// progress while the driver reads or merges a page.
    pub(crate) fn merge_into_list_page(
        &self,
        keyspace: KeyspaceId,
        range: &ListRange,
        stored: ListPage,
        applied: &AppliedState,
    ) -> Result<GroupResponse, StoredValueError> {
        let newer = self.rows_in(keyspace, &range.keys);
        let ListPage { rows, reached } = merge_newer_rows(newer, range.direction, stored);
        let mut page = ListPage { rows: Vec::with_capacity(rows.len()), reached };
        let mut kinds = BTreeMap::new();
        for (key, record) in rows {
            let stored = StoredValue::from_record(&record)?;
            if stored.is_live_at(applied.time_ms) {
                if stored.kind != ValueKind::String {
                    kinds.insert(key.clone(), stored.kind);
                }
                let record = applied.access.apply_floor_to_record(record);
                let record = RowData { value: stored.value, ..record };
                // A listing without values still reports the type and length from a header.
                page.rows.push(match stored.kind {
                    ValueKind::Collection => (key, record),
                    _ => (key, range.strip_value_if_keys_only(record)),
                });
            }
        }
        Ok(GroupResponse::Listed { page, kinds })
    }

    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &Key) -> Option<&RowData> {
        self.rows.get(&(keyspace, key.clone()))
    }
}

/// A read-only view of a Raft group's current rows. It combines the in-memory overlay, the rows
/// that were prefetched in the background, and the store.
pub(crate) struct GroupRows<'a> {
    pub(crate) store: &'a Store,
    pub(crate) overlay: &'a RowOverlay,
    /// The rows that were read from the store in the background, for the commands that are about to
    /// be applied.
    pub(crate) fetches: &'a FetchTracker,
    pub(crate) group: GroupId,
}

impl GroupRows<'_> {
    /// Returns the record of a key, which may be a tombstone. May block on disk I/O.
    pub(crate) fn read_record(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        match self.overlay.get(keyspace, key) {
            Some(record) => Ok(Some(record.clone())),
            None => self.store.read_monotonic(self.group.location_of(keyspace), key),
        }
    }

    /// Returns the record of a key, which may be a tombstone. Returns `Ok(None)` if reading the key
    /// from the store could block, and `Ok(Some(None))` if the key has no record.
    pub(crate) fn try_read_record(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<Option<RowData>>, GroupError> {
        if let Some(record) = self.overlay.get(keyspace, key) {
            return Ok(Some(Some(record.clone())));
        }
        match self.fetches.fetched_row(keyspace, key) {
            Some(Ok(record)) => Ok(Some(record.clone())),
            Some(Err(_)) => Err(GroupError::Corrupt { keyspace, key: key.clone() }),
            None if self.fetches.is_last_fetch_truncated() => {
                Ok(Some(self.read_record(keyspace, key)?))
            }
            None => {
                Ok(self.store.read_monotonic_nonblocking(self.group.location_of(keyspace), key)?)
            }
        }
    }

    /// Returns whether the overlay or a memtable has a record of the key. Unlike the storage
    /// engine's row cache, these never evict a row because other rows are read.
    pub(crate) fn is_in_overlay_or_memtable(&self, keyspace: KeyspaceId, key: &Key) -> bool {
        self.overlay.get(keyspace, key).is_some()
            || self.store.read_from_memtables(self.group.location_of(keyspace), key).is_some()
    }
}

impl RowSource for GroupRows<'_> {
    type Error = GroupError;

    fn stored_value(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<StoredValue>, GroupError> {
        let record = self.try_read_record(keyspace, key)?.ok_or(GroupError::NeedsPrefetch)?;
        Ok(record.as_ref().map(StoredValue::from_record).transpose()?)
    }

    fn range_batch(
        &self,
        keyspace: KeyspaceId,
        keys: &KeyRange,
        size: BatchSize,
    ) -> Result<RangeBatch, GroupError> {
        let fetched = self.fetches.fetched_range().filter(|it| it.keys == *keys && it.size == size);
        let batch = fetched.ok_or(GroupError::NeedsPrefetch)?.batch.clone();
        batch.map_err(|key| GroupError::Corrupt { keyspace, key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_overlay_keeps_its_unpublished_and_pinned_rows() {
        let row = |key: usize, revision| Row {
            keyspace: KeyspaceId(1),
            key: Key::new(&key.to_be_bytes()),
            record: RowData::new(Revision(revision).into(), None),
        };
        for (published, pinned, kept) in [(1, None, 1), (2, Some(Revision(1)), 1), (2, None, 0)] {
            let mut overlay = RowOverlay::new(Revision(0));
            overlay.insert_rows(&Vec::from_iter((0..MIN_ROWS_TO_REPLACE).map(|key| row(key, 1))));
            overlay.insert_rows(&[row(0, 2)]);
            overlay.published = Revision(published);
            overlay.remove_rows_already_in_store(pinned);
            assert_eq!(overlay.keys().len(), kept);
        }
    }
}
