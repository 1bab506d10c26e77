//! Selects the values that a range delete removes, on the blocking pool.
//!
//! A range can hold any number of tombstones, so it is never read by the driver itself. The fetch
//! starts only when the range delete is the next command to apply. The group's rows cannot change
//! until that command is applied, so the store and a copy of the overlay give the exact state that
//! the command must see.

use std::collections::BTreeMap;

use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::shard::range_delete::{BatchSize, RangeBatch};
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, RowData};
use coterie_storage::store::{Store, StoreError};

use crate::machine::newer_rows::merge_newer_rows;

/// The maximum number of rows that are read from the store at a time.
const PAGE_ROWS: u32 = 256;
/// The size at which a page that is read from the store ends.
const PAGE_BYTES: u32 = 256 << 10;

/// The range of the next command.
pub(crate) struct RangeToFetch {
    pub(crate) keys: KeyRange,
    pub(crate) size: BatchSize,
    /// The recently applied rows in the range, which the store may not have yet.
    pub(crate) overlay: BTreeMap<Key, RowData>,
}

/// The batch that the next command deletes.
#[derive(Debug)]
pub(crate) struct FetchedRange {
    pub(crate) keys: KeyRange,
    pub(crate) size: BatchSize,
    /// The batch, or the key of a corrupt row in the range.
    pub(crate) batch: Result<RangeBatch, Key>,
}

impl RangeToFetch {
    /// Reads the batch. Blocks on the disk.
    pub(crate) fn read(self, store: &Store, group: GroupId) -> Result<FetchedRange, StoreError> {
        let batch = match self.read_batch(store, group) {
            Err(StoreError::Corrupt { key, .. }) => Err(key),
            result => result?,
        };
        Ok(FetchedRange { keys: self.keys, size: self.size, batch })
    }

    /// Returns the batch, or the key of a row that is not in the format that Raft groups write.
    fn read_batch(
        &self,
        store: &Store,
        group: GroupId,
    ) -> Result<Result<RangeBatch, Key>, StoreError> {
        let mut batch = RangeBatch::new(self.size);
        let mut range = ListRange {
            keys: self.keys.clone(),
            max_rows: PAGE_ROWS,
            max_bytes: PAGE_BYTES,
            ..ListRange::default()
        };
        loop {
            let page = store.list_shard_values(group.location_of(group.keyspace), &range)?;
            let page = merge_newer_rows(range.keys.select(&self.overlay), Direction::Forward, page);
            for (key, record) in page.rows {
                let Ok(stored) = StoredValue::from_record(&record) else { return Ok(Err(key)) };
                batch.add_row(key, stored);
            }
            match page.reached.filter(|_| !batch.has_more()) {
                Some(reached) => range.keys = range.keys.after(&reached, Direction::Forward),
                None => return Ok(Ok(batch)),
            }
        }
    }
}
