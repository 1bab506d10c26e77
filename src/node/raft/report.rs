//! The status of a node's Raft groups, for operators and tests.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::raft::Role;
use coterie_core::types::{GroupId, LogIndex, NodeId, PartitionId, ReplicaId, Term};

use crate::context::ticks::duration_to_ticks;

/// The status of a group, as seen by its local replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The ID of the Raft group.
    pub group: GroupId,
    /// The ID of the local replica.
    pub replica: ReplicaId,
    /// The replica's current role.
    pub role: Role,
    /// The replica's current term.
    pub term: Term,
    /// The node of the current leader, if known.
    pub leader: Option<NodeId>,
    /// The replica's commit index.
    pub commit: LogIndex,
    /// The index of the last applied entry.
    pub applied: LogIndex,
    /// The first and last index in the replica's log.
    pub log: (LogIndex, LogIndex),
    /// The term of the last entry.
    pub last_term: Term,
    /// Whether a majority of the voters is on nodes that this node considers up.
    pub has_majority: bool,
    /// Each replica's ID, its node, and whether it is a voter.
    pub replicas: Vec<(ReplicaId, Option<NodeId>, bool)>,
    /// Whether the membership listed in `replicas` is committed and is not a joint configuration.
    pub membership_committed: bool,
    /// The match index of each follower. Only known on the leader.
    pub matched: BTreeMap<ReplicaId, LogIndex>,
    /// The number of requests pending on this replica.
    pub waiting: usize,
    /// Whether the replica is installing a snapshot.
    pub installing: bool,
    /// Whether the replica has failed verification.
    pub corrupt: bool,
    /// The number of prepared transactions, by the shard that decides them.
    pub prepared_by_home: BTreeMap<PartitionId, u32>,
    /// The number of committed transactions that each participant has yet to confirm.
    pub committed_by_participant: BTreeMap<PartitionId, u32>,
}

impl GroupStatus {
    /// Returns whether this replica may count toward the group's majority. That is the case if the
    /// replica is a voter, or if a membership change is still in progress, so that the set of
    /// voters is not final.
    pub(crate) fn may_vote(&self) -> bool {
        let is_voter =
            self.replicas.iter().any(|(id, _, is_voter)| *id == self.replica && *is_voter);
        is_voter || !self.membership_committed
    }
}

/// How long a group may be without a leader before a warning is shown. An election takes 1 to 2
/// seconds, plus more for each split vote.
pub(crate) const LEADERLESS_WARNING_DELAY: Duration = Duration::from_secs(10);

/// A follower that lags or receives a snapshot. Its node may be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LaggingReplica {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) lag_ms: u64,
}

/// Statistics about this node's Raft groups that the Prometheus metrics do not cover. Updated by
/// the periodic housekeeping of each Raft driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupStats {
    /// The groups that have had no known leader for at least [`LEADERLESS_WARNING_DELAY`].
    pub(crate) leaderless_long: Vec<GroupId>,
    /// The groups whose leader lacks entries that the local replica has committed.
    pub(crate) diverged: Vec<GroupId>,
    /// The followers that are behind in the groups that this node leads.
    pub(crate) behind: Vec<LaggingReplica>,
    /// The number of replicas that are installing a snapshot.
    pub(crate) installing: u64,
    /// Whether this node leads the system group, and therefore has the latest system state.
    pub(crate) leads_system: bool,
    /// The groups led by this node whose rows must still be scanned to build their index of values
    /// with a TTL.
    pub(crate) needs_expiry_scan: Vec<GroupId>,
    /// The groups led by this node whose time is in the future.
    pub(crate) time_ahead: Vec<GroupId>,
    /// Whether any group led by this node takes part in a transaction across shards.
    pub(crate) has_transactions: bool,
    /// The usage of the shards led by this node whose keyspace has a quota.
    pub(crate) used_bytes: BTreeMap<GroupId, u64>,
}

impl GroupStats {
    /// Merges in the statistics of another driver.
    pub(crate) fn merge(&mut self, other: &GroupStats) {
        let GroupStats {
            leaderless_long,
            diverged,
            behind,
            installing,
            leads_system,
            needs_expiry_scan,
            time_ahead,
            has_transactions,
            used_bytes,
        } = other;
        self.leaderless_long.extend(leaderless_long);
        self.leaderless_long.sort_unstable();
        self.diverged.extend(diverged);
        self.diverged.sort_unstable();
        self.behind.extend(behind);
        self.has_transactions |= has_transactions;
        self.used_bytes.extend(used_bytes);
        self.installing += installing;
        self.leads_system |= leads_system;
        self.needs_expiry_scan.extend(needs_expiry_scan);
        self.time_ahead.extend(time_ahead);
        self.time_ahead.sort_unstable();
    }
}

/// Tracks how long Raft groups have been without a leader. Maps each leaderless group to the tick
/// at which it was first seen without one.
#[derive(Debug, Default)]
pub(crate) struct LeaderlessTracker(BTreeMap<GroupId, u64>);

impl LeaderlessTracker {
    /// Records the groups that currently have no leader, and returns those that have had none for
    /// at least [`LEADERLESS_WARNING_DELAY`].
    pub(crate) fn update(&mut self, now: u64, leaderless: &[GroupId]) -> Vec<GroupId> {
        let since = |group: &GroupId| (*group, self.0.get(group).copied().unwrap_or(now));
        self.0 = leaderless.iter().map(since).collect();
        self.0.keys().copied().filter(|group| self.is_overdue(now, *group)).collect()
    }

    /// Returns whether the group has had no leader for at least [`LEADERLESS_WARNING_DELAY`].
    pub(crate) fn is_overdue(&self, now: u64, group: GroupId) -> bool {
        let threshold = duration_to_ticks(LEADERLESS_WARNING_DELAY);
        self.0.get(&group).is_some_and(|since| now.saturating_sub(*since) >= threshold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderless_duration_is_measured_from_latest_leader_loss() {
        let one = GroupId::for_test(1);
        let two = GroupId::for_test(2);
        let threshold = duration_to_ticks(LEADERLESS_WARNING_DELAY);
        let mut leaderless = LeaderlessTracker::default();
        assert!(leaderless.update(100, &[one]).is_empty());
        assert!(leaderless.update(100 + threshold - 1, &[one, two]).is_empty());
        assert_eq!(leaderless.update(100 + threshold, &[one, two]), vec![one]);
        // Group one elected a leader and lost it again, which restarts its timer.
        assert!(leaderless.update(101 + threshold, &[two]).is_empty());
        assert_eq!(leaderless.update(100 + 2 * threshold, &[one, two]), vec![two]);
    }
}
