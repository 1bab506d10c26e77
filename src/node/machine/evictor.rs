//! Decides when the leader of a cache's shard calls [`EvictKeys`].

use bytes::Bytes;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::eviction::{EvictKeys, EvictionCursor, EvictionReply};
use coterie_core::types::LogIndex;

/// The eviction state of one leader.
#[derive(Debug, Default)]
pub(crate) struct Evictor {
    /// The usage above which keys are evicted, or `None` if the shard is not a cache.
    pub(crate) threshold_bytes: Option<u64>,
    /// Whether the next call waits for housekeeping, so that failing calls cannot form a busy loop.
    pub(crate) is_paused: bool,
    /// The last entry that evicts keys or reclaims garbage. The usage is too high until that entry
    /// is applied.
    pub(crate) last_entry: LogIndex,
    cursor: EvictionCursor,
}

impl Evictor {
    /// Returns whether a call should start, provided that none is queued or running.
    pub(crate) fn is_due(&self, applied: &AppliedState) -> bool {
        !self.is_paused
            && applied.access.allows_reclaiming()
            && applied.position.index >= self.last_entry
            && self.threshold_bytes.is_some_and(|threshold| applied.used_bytes() > threshold)
    }

    /// Returns the input of the next call, and pauses until that call has succeeded.
    pub(crate) fn start_call(&mut self, applied: &AppliedState) -> Bytes {
        self.is_paused = true;
        let max_bytes = self.threshold_bytes.unwrap_or(u64::MAX);
        EvictKeys::input(self.cursor.clone(), applied.used_bytes(), max_bytes)
    }

    pub(crate) fn on_reply(&mut self, reply: EvictionReply) {
        self.is_paused = reply.is_stalled;
        self.cursor = reply.cursor;
    }
}
