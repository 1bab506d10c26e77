//! The replies that contain stream entries, and the limits on their size.

use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::collection::stream::entry::{EntryId, StreamEntry};

use crate::command::CommandResult;
use crate::reply::RespValue;

/// A page may use one in this many bytes of the reply limit. The rest leaves space for a last entry
/// of the maximum size, and keeps the copies of the reply within the working memory.
const PAGE_DIVISOR: usize = 4;

/// An upper estimate of the write cost of changing a pending entry that shares no tree node with
/// the other changed entries.
const REDELIVERY_BYTES: usize = 2 << 10;

pub(super) fn id_reply(id: EntryId) -> RespValue {
    RespValue::bulk(id.to_string())
}

pub(super) fn entry_reply(entry: StreamEntry) -> RespValue {
    let fields = entry.fields.into_iter().flat_map(|(name, value)| [name, value]);
    let fields = RespValue::Array(fields.map(RespValue::Bulk).collect());
    RespValue::Array(vec![id_reply(entry.id), fields])
}

/// The entries for a command that consumers call in a loop. Such a command returns fewer entries
/// than requested instead of failing, so that a consumer can work off a backlog of any size.
pub(super) struct Page {
    pub(super) replies: Vec<RespValue>,
    /// The memory that the replies use, plus the cost of redeliveries.
    pub(super) used_bytes: usize,
    max_bytes: usize,
    max_count: usize,
}

impl Page {
    /// Returns the limit on the total size of one command's pages.
    pub(super) fn max_bytes(transaction: &ShardTransaction<'_>) -> usize {
        transaction.environment().limits().max_reply_bytes / PAGE_DIVISOR
    }

    pub(super) fn new(max_count: usize, max_bytes: usize) -> Page {
        Page { replies: Vec::new(), used_bytes: 0, max_bytes, max_count }
    }

    pub(super) fn is_full(&self) -> bool {
        self.replies.len() >= self.max_count || self.used_bytes >= self.max_bytes
    }

    /// Returns an upper bound on the number of pending entries that the page can hold.
    pub(super) fn max_redeliveries(&self) -> usize {
        self.max_count.min(self.max_bytes.div_ceil(REDELIVERY_BYTES))
    }

    pub(super) fn push(
        &mut self,
        transaction: &ShardTransaction<'_>,
        reply: RespValue,
    ) -> CommandResult<()> {
        let bytes = reply.memory_bytes();
        transaction.reserve_memory(bytes)?;
        self.used_bytes += bytes;
        self.replies.push(reply);
        Ok(())
    }

    /// Accounts for a change to a pending entry, so that the writes fit into one log entry.
    pub(super) fn charge_redelivery(&mut self) {
        self.used_bytes += REDELIVERY_BYTES;
    }
}
