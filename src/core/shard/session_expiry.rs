//! Decides when a leader proposes to expire client sessions.
//!
//! The idle timeout and the memory budget are node settings, which the state machine must not
//! depend on. The leader therefore turns them into [`Operation::ExpireSessions`] commands, and all
//! replicas expire the same sessions when they apply those commands.

use std::time::Duration;

use crate::load::shares::max_min_fair_share;
use crate::shard::command::Operation;
use crate::types::{Revision, Timestamp};

/// The maximum number of sessions that one `ExpireSessions` command removes. Each removed session
/// writes a tombstone, so this bounds the number of rows that one log entry writes.
pub(crate) const MAX_EXPIRED_PER_ENTRY: usize = 1000;

/// Expiry starts when the oldest session has exceeded the idle timeout by this fraction of it. One
/// command then expires many sessions, and the group can stay idle in between.
const IDLE_SLACK_DIVISOR: u64 = 8;

/// A node's limits on the client sessions of its Raft groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionPolicy {
    /// A session expires after it has not been used for this long.
    pub idle_timeout: Duration,
    /// The memory budget for the sessions of all local replicas, in bytes.
    pub max_bytes: usize,
}

impl SessionPolicy {
    /// The policy of a node with default settings and plenty of memory.
    pub const DEFAULT: SessionPolicy =
        SessionPolicy { idle_timeout: Duration::from_secs(3600), max_bytes: 64 << 20 };
}

/// The size and age of a group's session table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionUsage {
    /// The number of sessions, at least 1.
    pub count: usize,
    /// The estimated memory use of the sessions, in bytes.
    pub bytes: u64,
    /// The revision of the latest command of the least recently used session.
    pub oldest_use: Revision,
}

/// The expiry criteria that a node applies to each group that it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionExpiry {
    idle_since: Timestamp,
    /// A session that was last used before this time triggers a command.
    overdue_since: Timestamp,
    max_group_bytes: u64,
}

impl SessionExpiry {
    /// Computes the criteria at the confirmed time `now_ms`. `sizes` has the
    /// [`SessionUsage::bytes`] of each replica that shares the policy's budget, leader or not.
    pub fn new(policy: SessionPolicy, now_ms: u64, mut sizes: Vec<u64>) -> SessionExpiry {
        let timeout_ms = u64::try_from(policy.idle_timeout.as_millis()).unwrap_or(u64::MAX);
        let idle_since_ms = now_ms.saturating_sub(timeout_ms);
        let overdue_since_ms = idle_since_ms.saturating_sub(timeout_ms / IDLE_SLACK_DIVISOR);
        SessionExpiry {
            idle_since: Timestamp::from_wall_ms(idle_since_ms),
            overdue_since: Timestamp::from_wall_ms(overdue_since_ms),
            max_group_bytes: max_min_fair_share(&mut sizes, policy.max_bytes as u64),
        }
    }

    /// Returns the operation that expires sessions by these criteria.
    pub fn operation(&self) -> Operation {
        Operation::ExpireSessions { idle_since: self.idle_since, max_bytes: self.max_group_bytes }
    }

    /// Returns how many times a group's leader should propose [`SessionExpiry::operation`] now.
    /// One command expires a limited number of sessions, so a large excess needs several.
    pub fn commands_needed(&self, usage: SessionUsage) -> usize {
        let excess_bytes = usage.bytes.saturating_sub(self.max_group_bytes);
        let average_bytes = (usage.bytes / usage.count.max(1) as u64).max(1);
        let excess_sessions = excess_bytes.div_ceil(average_bytes) as usize;
        let is_overdue = usage.oldest_use < Revision(self.overdue_since.0);
        excess_sessions.div_ceil(MAX_EXPIRED_PER_ENTRY).max(usize::from(is_overdue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: SessionPolicy =
        SessionPolicy { idle_timeout: Duration::from_secs(8), max_bytes: 1_000_000 };

    fn usage(count: usize, oldest_use_ms: u64) -> SessionUsage {
        let oldest_use = Revision(Timestamp::from_wall_ms(oldest_use_ms).0);
        SessionUsage { count, bytes: count as u64 * 1000, oldest_use }
    }

    #[test]
    fn idle_sessions_are_expired_once_the_oldest_is_overdue() {
        let expiry = SessionExpiry::new(POLICY, 20_000, vec![5000]);
        assert_eq!(expiry.commands_needed(usage(5, 11_000)), 0);
        assert_eq!(expiry.commands_needed(usage(5, 10_999)), 1);
        let idle_since = Timestamp::from_wall_ms(12_000);
        let max_bytes = u64::MAX;
        assert_eq!(expiry.operation(), Operation::ExpireSessions { idle_since, max_bytes });
    }

    #[test]
    fn excess_is_expired_even_without_a_confirmed_time() {
        for (count, commands) in [(1000, 0), (1001, 1), (4500, 4)] {
            let usage = usage(count, 0);
            let expiry = SessionExpiry::new(POLICY, 0, vec![usage.bytes]);
            assert_eq!(expiry.commands_needed(usage), commands, "{count} sessions");
        }
    }
}
