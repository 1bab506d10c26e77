//! Decides how much of the applied Raft log to keep in memory.
//!
//! A node may run one very busy group or thousands of idle ones, so a fixed limit per group would
//! be either too small or too large. All groups share one budget instead. One half is divided
//! evenly, and holds a short tail of every log. The other half is divided among the leaders that
//! currently have a lagging follower, so that a short pause costs no disk reads.

use crate::raft::log::RaftLog;
use crate::types::LogIndex;

/// The largest tail that a log keeps when no follower needs it. It is small because all Raft logs
/// are rewritten at each WAL checkpoint.
const MAX_TAIL_BYTES: usize = 128 << 10;

/// The limits on the applied entries in the log of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// The number of applied entries at which the log is compacted.
    pub max_entries: u64,
    /// The number of entries that a compaction by count keeps.
    pub tail_entries: u64,
    /// The size of the entries that a compaction by size keeps.
    pub tail_bytes: usize,
    /// The size up to which a leader exceeds the other limits for a lagging follower.
    pub catch_up_bytes: usize,
}

impl LogRetention {
    /// Returns the tail size of each of `groups` logs that share `budget_bytes`. A log grows to 1.5
    /// times this size before it is compacted.
    pub fn tail_share(budget_bytes: usize, groups: usize) -> usize {
        (budget_bytes / 3 / groups.max(1)).min(MAX_TAIL_BYTES)
    }

    /// Returns the share of `budget_bytes` for each of `groups` logs that exceed their tail.
    pub fn catch_up_share(budget_bytes: usize, groups: usize) -> usize {
        budget_bytes / 2 / groups.max(1)
    }

    /// Returns whether a log with this many bytes of applied entries is due for compaction.
    pub fn exceeds_tail(&self, applied_bytes: usize) -> bool {
        applied_bytes > self.tail_bytes + self.tail_bytes / 2
    }

    /// Returns the index through which to compact `log`, or `None` if it is not due.
    ///
    /// The entries through `applied` may be removed, and have a size of `applied_bytes`.
    /// `slowest_follower` is the lowest match index among the followers that are worth waiting for.
    pub fn compaction_index(
        &self,
        log: &RaftLog,
        applied: LogIndex,
        applied_bytes: usize,
        slowest_follower: Option<LogIndex>,
    ) -> Option<LogIndex> {
        let start = log.start_position().index;
        let entries = applied.0.saturating_sub(start.0);
        let is_too_long = entries >= self.max_entries;
        let is_too_large = self.exceeds_tail(applied_bytes);
        if !is_too_long && !is_too_large {
            return None;
        }
        let unneeded = match slowest_follower {
            None => applied,
            // Free half of the share at once, because every compaction moves the remaining entries.
            Some(matched) if applied_bytes > self.catch_up_bytes => {
                matched.max(log.compaction_index(applied, self.catch_up_bytes / 2))
            }
            // For the same reason, wait until the follower has a quarter of the entries.
            Some(matched) if matched.0 < start.0 + entries / 4 => return None,
            Some(matched) => matched,
        };
        let by_count = is_too_long.then(|| LogIndex(applied.0.saturating_sub(self.tail_entries)));
        let by_size = is_too_large.then(|| log.compaction_index(applied, self.tail_bytes));
        Some(by_count.max(by_size)?.min(unneeded)).filter(|index| *index > start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::entry::{Entry, LogPosition, LogStart, Payload};
    use crate::raft::membership::Membership;
    use crate::types::Term;

    const ENTRY_BYTES: usize = 32;

    /// Returns the compaction index of a log of `entries` applied entries.
    fn compact(retention: LogRetention, entries: u64, follower: Option<u64>) -> Option<u64> {
        let start = LogStart {
            position: LogPosition::default(),
            membership: Membership::default(),
            membership_index: LogIndex(0),
        };
        let entry =
            |index| Entry { term: Term(1), index: LogIndex(index), payload: Payload::Empty };
        let log = RaftLog::new(start, (1..=entries).map(entry).collect());
        let bytes = entries as usize * ENTRY_BYTES;
        let follower = follower.map(LogIndex);
        retention.compaction_index(&log, LogIndex(entries), bytes, follower).map(|index| index.0)
    }

    const RETENTION: LogRetention = LogRetention {
        max_entries: 100,
        tail_entries: 10,
        tail_bytes: 1000 * ENTRY_BYTES,
        catch_up_bytes: 400 * ENTRY_BYTES,
    };

    #[test]
    fn log_is_compacted_by_count_or_size() {
        assert_eq!(compact(RETENTION, 99, None), None);
        assert_eq!(compact(RETENTION, 100, None), Some(90));
        let small = LogRetention { tail_bytes: 20 * ENTRY_BYTES, ..RETENTION };
        assert_eq!(compact(small, 30, None), None);
        assert_eq!(compact(small, 31, None), Some(11));
    }

    #[test]
    fn entries_are_kept_for_lagging_follower_up_to_catch_up_limit() {
        assert_eq!(compact(RETENTION, 400, Some(5)), None);
        assert_eq!(compact(RETENTION, 400, Some(150)), Some(150));
        assert_eq!(compact(RETENTION, 400, Some(400)), Some(390));
        assert_eq!(compact(RETENTION, 401, Some(5)), Some(201));
        let disabled = LogRetention { catch_up_bytes: 0, ..RETENTION };
        assert_eq!(compact(disabled, 100, Some(5)), Some(90));
    }

    #[test]
    fn shares_add_up_to_at_most_the_budget() {
        let budget = 8 << 20;
        for groups in [1, 16, 8000] {
            let tail = LogRetention::tail_share(budget, groups) * 3 / 2;
            assert!((tail + LogRetention::catch_up_share(budget, groups)) * groups <= budget);
        }
    }
}
