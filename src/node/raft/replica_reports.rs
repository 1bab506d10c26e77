//! Reports which replicas have caught up, for the cluster's health and this node's readiness.

use std::time::Duration;

use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};
use coterie_proto::v1::{ReplicaProgress, ReplicaReport};

use crate::raft::driver::RaftDriver;
use crate::raft::group::GroupReplica;
use crate::raft::report::LaggingReplica;
use crate::raft::timers::{TICK_US, duration_to_ticks};

/// A replica has caught up if it is at most this far behind the commit index, in addition to two
/// network round trips. Writes stall for about as long if it has to replace another in the quorum.
const MAX_LAG: Duration = Duration::from_secs(1);

/// A leader's view of one of its followers.
struct FollowerState {
    replica: ReplicaId,
    node: NodeId,
    lag_ms: u64,
    is_caught_up: bool,
    /// Whether the follower is known to be behind, unlike one that a new leader is still probing.
    is_lagging: bool,
}

impl RaftDriver {
    /// Describes each of this driver's replicas.
    pub(super) fn replica_reports(&self) -> Vec<ReplicaReport> {
        self.host.groups.values().map(|group| self.replica_report(group)).collect()
    }

    /// Returns the followers that are behind in the groups that this driver leads.
    pub(super) fn lagging_followers(&self) -> Vec<LaggingReplica> {
        let led = self.host.groups.values().filter(|group| group.raft.is_leader());
        let lagging = led.flat_map(|group| {
            let followers = self.follower_states(group).filter(|follower| follower.is_lagging);
            followers.map(|FollowerState { node, lag_ms, .. }| LaggingReplica {
                group: group.id,
                node,
                lag_ms,
            })
        });
        lagging.collect()
    }

    fn replica_report(&self, group: &GroupReplica) -> ReplicaReport {
        let raft = &group.raft;
        let log = raft.log();
        let lag = raft.own_lag(self.host.now);
        let max_lag = group.leader_node().map_or(0, |leader| self.max_lag_ticks(leader));
        // The rest of the node sees a system state only once it is durable.
        let is_published = group.id != GroupId::SYSTEM || self.pending_system.is_none();
        let has_rows = !group.installing || raft.is_leader();
        let is_committed = |index: LogIndex| index <= raft.commit_index();
        ReplicaReport {
            keyspace: group.id.keyspace.0,
            shard: group.id.shard.0.into(),
            replica: group.replica.0,
            term: raft.term().0,
            needs_snapshot: group.needs_snapshot_to_apply(),
            has_leader: lag.is_some(),
            caught_up: has_rows && is_published && lag.is_some_and(|lag| lag.is_within(max_lag)),
            members: if raft.is_leader() { self.member_progress(group) } else { Vec::new() },
            stable: log.term_at(raft.commit_index()) == Some(raft.term())
                && is_committed(log.membership_index())
                && !log.membership().is_joint(),
            non_voter: !log.membership().is_voter(group.replica),
            election_overdue: lag.is_none() && self.leaderless.is_overdue(self.host.now, group.id),
        }
    }

    /// Describes all replicas of a group that this node leads, including the leader.
    fn member_progress(&self, group: &GroupReplica) -> Vec<ReplicaProgress> {
        let membership = group.raft.log().membership();
        let leader = FollowerState {
            replica: group.replica,
            node: self.deps.local_id,
            lag_ms: 0,
            is_caught_up: true,
            is_lagging: false,
        };
        let describe = |state: FollowerState| ReplicaProgress {
            replica: state.replica.0,
            node: state.node.0,
            voter: membership.voters.contains(&state.replica),
            outgoing_voter: membership.outgoing.contains(&state.replica),
            caught_up: state.is_caught_up,
            lag_ms: state.lag_ms,
        };
        self.follower_states(group).chain([leader]).map(describe).collect()
    }

    fn follower_states(&self, group: &GroupReplica) -> impl Iterator<Item = FollowerState> {
        group.raft.follower_lags(self.host.now).filter_map(move |(replica, lag)| {
            let node = group.node_of(replica)?;
            let max_lag = self.max_lag_ticks(node);
            // A replica that is being rebuilt can have the whole log, and still lack its rows.
            let is_receiving_snapshot = self.outgoing_snapshots.contains_key(&(group.id, replica));
            let ticks = if is_receiving_snapshot { lag.ticks.max(max_lag) } else { lag.ticks };
            Some(FollowerState {
                replica,
                node,
                lag_ms: ticks * TICK_US / 1000,
                is_caught_up: lag.is_within(max_lag) && !is_receiving_snapshot,
                is_lagging: lag.ticks > max_lag || is_receiving_snapshot,
            })
        })
    }

    fn max_lag_ticks(&self, peer: NodeId) -> u64 {
        duration_to_ticks(MAX_LAG + 2 * self.deps.topology.distances().round_trip_to(peer))
    }
}
