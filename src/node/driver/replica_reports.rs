//! Reports the status and the statistics of a driver's groups, and which replicas have caught up.
//! The cluster's health and this node's readiness depend on these reports.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};
use coterie_proto::v1::{ReplicaProgress, ReplicaReport};

use crate::context::ticks::{TICK_US, duration_to_ticks};
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::frozen::diverged_groups;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::raft::report::{GroupStats, GroupStatus, LaggingReplica, LeaderlessTracker};
use crate::shard::housekeeping::{leads_transactions, needs_expiry_scan, needs_leader};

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

/// Reports the status of one driver's replicas to the rest of the node.
pub(crate) struct ReplicaReporter {
    deps: Arc<RaftDriverDependencies>,
    leaderless: LeaderlessTracker,
    /// This driver's current contribution to each of the node-wide gauges.
    gauge_contributions: [u64; 13],
}

impl ReplicaReporter {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> ReplicaReporter {
        ReplicaReporter {
            deps: Arc::clone(deps),
            leaderless: LeaderlessTracker::default(),
            gauge_contributions: [0; 13],
        }
    }

    /// Describes each of this driver's replicas.
    pub(crate) fn replica_reports(&self, host: &GroupHost) -> Vec<ReplicaReport> {
        host.groups.values().map(|group| self.replica_report(host, group)).collect()
    }

    /// Returns the followers that are behind in the groups that this driver leads.
    fn lagging_followers(&self, host: &GroupHost) -> Vec<LaggingReplica> {
        let led = host.groups.values().filter(|group| group.raft.is_leader());
        let lagging = led.flat_map(|group| {
            let followers =
                self.follower_states(host, group).filter(|follower| follower.is_lagging);
            followers.map(|FollowerState { node, lag_ms, .. }| LaggingReplica {
                group: group.id,
                node,
                lag_ms,
            })
        });
        lagging.collect()
    }

    fn replica_report(&self, host: &GroupHost, group: &GroupReplica) -> ReplicaReport {
        let raft = &group.raft;
        let log = raft.log();
        let lag = raft.own_lag(host.now);
        let max_lag = group.leader_node().map_or(0, |leader| self.max_lag_ticks(leader));
        // The rest of the node sees a system state only once it is durable.
        let is_published = group.id != GroupId::SYSTEM || host.system.is_published();
        let has_rows = !group.installing || raft.is_leader();
        let is_committed = |index: LogIndex| index <= raft.commit_index();
        ReplicaReport {
            keyspace_id: group.id.keyspace.0,
            shard: group.id.shard.0.into(),
            replica: group.replica.0,
            term: raft.term().0,
            needs_snapshot: group.needs_snapshot_to_apply() || group.is_suspect(),
            suspect: group.is_suspect() && !group.installing,
            has_leader: lag.is_some(),
            caught_up: has_rows && is_published && lag.is_some_and(|lag| lag.is_within(max_lag)),
            members: if raft.is_leader() { self.member_progress(host, group) } else { Vec::new() },
            stable: log.term_at(raft.commit_index()) == Some(raft.term())
                && is_committed(log.membership_index())
                && !log.membership().is_joint(),
            non_voter: !log.membership().is_voter(group.replica),
            election_overdue: lag.is_none() && self.leaderless.is_overdue(host.now, group.id),
            // The report service sets this field, because turns run outside the driver.
            stuck: false,
        }
    }

    /// Describes all replicas of a group that this node leads, including the leader.
    fn member_progress(&self, host: &GroupHost, group: &GroupReplica) -> Vec<ReplicaProgress> {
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
            raw_node_id: state.node.0,
            voter: membership.voters.contains(&state.replica),
            outgoing_voter: membership.outgoing.contains(&state.replica),
            caught_up: state.is_caught_up,
            lag_ms: state.lag_ms,
        };
        self.follower_states(host, group).chain([leader]).map(describe).collect()
    }

    fn follower_states(
        &self,
        host: &GroupHost,
        group: &GroupReplica,
    ) -> impl Iterator<Item = FollowerState> {
        group.raft.follower_lags(host.now).filter_map(move |(replica, lag)| {
            let node = group.node_of(replica)?;
            let max_lag = self.max_lag_ticks(node);
            // A replica that is being rebuilt can have the whole log, and still lack its rows.
            let is_receiving_snapshot = host.snapshots.contains_key(&(group.id, replica));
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

    pub(crate) fn group_statuses(&self, host: &GroupHost) -> Vec<GroupStatus> {
        let state = host.system.latest(&self.deps.gateway);
        let topology = self.deps.topology.load();
        let status = |group: &GroupReplica| {
            group.status(|replica, node| {
                let has_replica =
                    |state: &SystemState| state.may_have_replica(group.id, node, replica);
                topology.is_up_with_its_data(node) && state.as_deref().is_none_or(has_replica)
            })
        };
        host.groups.values().map(status).collect()
    }

    /// Updates the group metrics and the statistics that this driver publishes.
    pub(crate) fn update_stats(&mut self, host: &GroupHost) {
        let metrics = &self.deps.local.metrics;
        let groups = &host.groups;
        let count = |predicate: fn(&GroupReplica) -> bool| {
            groups.values().filter(|group| predicate(group)).count()
        };
        let time = self.deps.local.clock.confirmed_time();
        let now_ms = time.map_or(0, |time| time.reached_ms);
        let leaderless = host.group_ids_matching(needs_leader);
        let waiting = groups.values().map(GroupReplica::pending_request_count).sum::<usize>();
        let watches = &host.watches;
        let sessions = || groups.values().filter_map(GroupReplica::session_usage);
        let transactions: Vec<_> = groups
            .values()
            .filter(|group| leads_transactions(group))
            .filter_map(|group| group.machine.pending_transactions())
            .collect();
        let prepared = transactions.iter().map(|table| table.activity().prepared as usize).sum();
        let calls = groups.values().filter_map(|group| group.calls.as_ref());
        let parked = calls.map(|calls| calls.scheduler.parked_count()).sum();
        let garbage = groups.values().map(|group| group.garbage_count() as usize).sum();
        let gauges = [
            (&metrics.calls_parked, parked),
            (&metrics.garbage_collections, garbage),
            (&metrics.transactions_prepared, prepared),
            (&metrics.groups, groups.len()),
            (&metrics.groups_led, count(|group| group.raft.is_leader())),
            (&metrics.groups_quiet, count(|group| group.raft.is_quiet())),
            (&metrics.group_requests_waiting, waiting),
            (&metrics.groups_leaderless, leaderless.len()),
            (&metrics.sessions, sessions().map(|usage| usage.count).sum()),
            (&metrics.session_bytes, sessions().map(|usage| usage.bytes as usize).sum()),
            (&metrics.watches_waiting, watches.waiting.used()),
            (&metrics.watch_history_events, watches.history.event_count()),
            (&metrics.watch_history_bytes, watches.history.size_bytes()),
        ];
        for ((gauge, value), contribution) in gauges.into_iter().zip(&mut self.gauge_contributions)
        {
            // All drivers share these gauges, so each driver adds only the change in its own
            // contribution. A decrease is expressed as a wrapping addition.
            let before = std::mem::replace(contribution, value as u64);
            gauge.inc_by(contribution.wrapping_sub(before));
        }
        let diverged = diverged_groups(&self.deps, host);
        let mut leaderless_long = self.leaderless.update(host.now, &leaderless);
        // A diverged replica ignores the leader that its group has.
        leaderless_long.retain(|group| !diverged.contains(group));
        let system = host.group(GroupId::SYSTEM).map(|group| &group.raft);
        let leads_system =
            system.is_some_and(|raft| raft.is_leader() && raft.staleness_bound().is_some());
        let time_ahead = host.group_ids_matching(|group| {
            let applied = group.machine.applied_state();
            group.raft.is_leader()
                && time.is_some_and(|time| applied.is_time_ahead(time.ttl_start_ms))
        });
        let used_bytes = groups
            .values()
            .filter(|group| group.raft.is_leader() && !group.installing)
            .filter(|group| self.deps.local.quotas.usage(group.id.keyspace).is_some())
            .map(|group| (group.id, group.machine.applied_state().used_bytes()))
            .collect();
        let stats = GroupStats {
            leaderless_long,
            diverged,
            behind: self.lagging_followers(host),
            installing: count(|group| group.installing) as u64,
            leads_system,
            needs_expiry_scan: host.group_ids_matching(|group| needs_expiry_scan(group, now_ms)),
            time_ahead,
            has_transactions: !transactions.is_empty(),
            used_bytes,
        };
        *self.deps.gateway.inbox(self.deps.index).stats.write() = stats;
    }
}
