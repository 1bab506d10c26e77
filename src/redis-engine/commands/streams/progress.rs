//! The `entries-read` and `lag` of a consumer group.
//!
//! Both count entries in the order in which they were appended, including those that have since
//! been removed. As in Redis, they are unknown if the stream's counters do not determine them.

use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::collection::stream::entry::EntryId;
use coterie_core::collection::stream::group::GroupCursor;
use coterie_core::collection::stream::{Stream, StreamCounters};
use coterie_core::listing::Direction;

use crate::command::CommandResult;

/// The state of a stream from which the progress of its groups is derived.
pub(super) struct Progress {
    counters: StreamCounters,
    len: u64,
    pub(super) first_id: Option<EntryId>,
}

impl Progress {
    pub(super) fn new(
        transaction: &ShardTransaction<'_>,
        stream: &Stream,
    ) -> CommandResult<Progress> {
        let first_id = stream.first_id(transaction, Direction::Forward)?;
        Ok(Progress { counters: stream.counters, len: stream.len(), first_id })
    }

    /// Returns the cursor after the entries with these consecutive IDs have been delivered.
    pub(super) fn advance(
        transaction: &ShardTransaction<'_>,
        stream: &Stream,
        cursor: GroupCursor,
        ids: &[EntryId],
    ) -> CommandResult<GroupCursor> {
        let (Some(&first), Some(&last)) = (ids.first(), ids.last()) else { return Ok(cursor) };
        let entries_read = match cursor.entries_read {
            // The usual case needs no further reads.
            Some(read) if stream.counters.max_deleted_id < first => {
                Some(read.saturating_add(ids.len() as u64))
            }
            initial => {
                let progress = Progress::new(transaction, stream)?;
                let mut read = initial;
                for &id in ids {
                    let counted = read.filter(|_| !progress.has_gap_from(id));
                    read = counted.map(|read| read.saturating_add(1)).or(progress.count_up_to(id));
                }
                read
            }
        };
        Ok(GroupCursor { last_delivered_id: last, entries_read })
    }

    /// Returns the number of entries that were appended after the cursor.
    pub(super) fn lag(&self, cursor: GroupCursor) -> Option<i64> {
        let added = self.counters.entries_added;
        if added == 0 {
            return Some(0);
        }
        let id = cursor.last_delivered_id;
        let read =
            cursor.entries_read.filter(|_| !self.has_gap_from(id)).or(self.count_up_to(id))?;
        // A client can set `entries-read` beyond the end, which makes the lag negative.
        Some(added.wrapping_sub(read) as i64)
    }

    /// Returns whether an entry was deleted that was neither before `id` nor before the first entry.
    fn has_gap_from(&self, id: EntryId) -> bool {
        self.first_id.is_some_and(|first| self.counters.max_deleted_id >= first.max(id))
    }

    /// Returns the number of appended entries whose IDs are at most `id`. It is known only at the
    /// ends of the stream.
    fn count_up_to(&self, id: EntryId) -> Option<u64> {
        let StreamCounters { last_id, entries_added, .. } = self.counters;
        match self.first_id {
            Some(first) if id < last_id => {
                let trimmed = entries_added.saturating_sub(self.len);
                (id <= first && !self.has_gap_from(first)).then(|| trimmed + u64::from(id == first))
            }
            _ => (id <= last_id).then_some(entries_added),
        }
    }
}
