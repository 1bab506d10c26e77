//! Reads the [change feed](coterie_core::shard::feed) for the watches that the in-memory history
//! cannot serve.
//!
//! [`crate::shard::feed_trim`] deletes the rows that exceed the retention.

use coterie_core::shard::feed::FeedRow;
use coterie_core::shard::watch::feed::page_from_feed_rows;
use coterie_core::shard::watch::{KeySelection, WatchPage};
use coterie_core::types::{GroupId, LogIndex};
use coterie_storage::store::{Store, StoreError};

use crate::machine::pending::Requester;

/// A watch poll whose next change is no longer in the in-memory history.
#[derive(Debug)]
pub(crate) struct FeedRead {
    pub(crate) selection: KeySelection,
    /// The watch's position.
    pub(crate) after: LogIndex,
    /// The oldest position that the in-memory history can serve.
    pub(crate) history_start: LogIndex,
    pub(crate) max_bytes: usize,
    pub(crate) requester: Requester,
}

impl FeedRead {
    /// Reads the next page of changes from the store. Blocks on the disk.
    pub(crate) fn read_page(&self, group: GroupId, store: &Store) -> Result<WatchPage, StoreError> {
        let after = FeedRow::key_for(self.after);
        let rows = store.scan(group.feed_location(), Some(&after), self.max_bytes)?.rows;
        let rows = || rows.iter().map(|(key, record)| (key, record));
        let page = page_from_feed_rows(rows(), self.after, &self.selection, self.max_bytes);
        Ok(page.unwrap_or_else(|| {
            let first = rows().find_map(|(key, record)| FeedRow::decode(key, record));
            WatchPage::Gone { oldest: first.map_or(self.history_start, |row| row.previous) }
        }))
    }
}
