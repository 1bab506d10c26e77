//! Balances Raft leadership across nodes.
//!
//! The system group assigns each group a preferred leader, which gets the leadership once it has
//! been up for several seconds. Until then, the next node in the group's preference order leads.
//! That order starts with the nodes in the keyspace's leader region.
//!
//! Leadership also moves away from drained nodes, from nodes whose disk lags, stalls or is full,
//! and from replicas with inconsistent rows. After a leadership transfer, a cooldown keeps the balancer
//! from moving the group's leadership again. The cooldown is longer if an operator requested the
//! transfer.
//!
//! An outage that ends soon after an election can be missed by flap damping.

pub(crate) mod campaigns;
pub(crate) mod disk_lag;
mod former_leaders;
pub(crate) mod peer_monitor;
pub(crate) mod quiet;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::planner::{is_in_leader_region, leader_preference_order};
use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};

use crate::context::ticks::duration_to_ticks;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::raft::leadership::former_leaders::FormerLeaders;

/// A learner can be promoted once it is at most this many entries behind, in addition to those that
/// are in flight because of its distance.
const MAX_CATCH_UP_ENTRIES: u64 = 64;

/// Maximum number of leadership transfers that a node starts for balancing in one housekeeping
/// round. It is small because each transfer leaves its group briefly without a leader.
const MAX_TRANSFERS_PER_ROUND: usize = 4;

/// A driver with many groups may exceed that limit, and transfer one in this many per round.
const GROUPS_PER_TRANSFER: usize = 64;

/// Maximum number of leadership transfers that a drained node starts at once. The limit keeps the
/// resulting elections fast.
const DRAIN_CONCURRENCY: usize = 32;

/// How long a node must be healthy before the balancer moves leadership to it.
const MIN_UPTIME: Duration = Duration::from_millis(2500);

/// Replaces [`MIN_UPTIME`] after a node's second outage in a row.
const MIN_UPTIME_AFTER_RELAPSE: Duration = Duration::from_secs(15);

/// Replaces [`MIN_UPTIME`] after any further outage.
const MIN_UPTIME_WHILE_FLAPPING: Duration = Duration::from_secs(60);

/// How long a node must be healthy before its outages are forgotten.
const OUTAGE_MEMORY: Duration = Duration::from_secs(120);

/// Number of consecutive housekeeping rounds for which this node's disk must be stalled before the
/// node transfers its leaderships. If other disks stalled at the same time, gossip reports that in
/// the meantime.
const MIN_STALLED_ROUNDS: u32 = 3;

/// How long the leader balancer does not move a group's leadership after a manual transfer. This
/// leaves enough time for maintenance on the previous leader's node.
const MANUAL_TRANSFER_COOLDOWN: Duration = Duration::from_secs(300);

/// How long the leader balancer leaves a group's leadership in place after an automatic transfer
/// attempt.
///
/// The cooldown applies on both the old and the new leader. The new leader may not know yet why the
/// old one gave up leadership, so without a cooldown it could transfer the leadership straight
/// back.
const AUTO_TRANSFER_COOLDOWN: Duration = Duration::from_secs(5);

/// The groups that the leader balancer must not move, with the tick at which each cooldown ends.
#[derive(Debug, Default)]
struct TransferCooldowns(BTreeMap<GroupId, u64>);

impl TransferCooldowns {
    fn is_active(&self, group: GroupId, now: u64) -> bool {
        self.0.get(&group).is_some_and(|until| now < *until)
    }

    /// Starts a cooldown, unless a longer one is active.
    fn start(&mut self, group: GroupId, now: u64, duration: Duration) {
        self.0.retain(|_, until| now < *until);
        let until = self.0.entry(group).or_default();
        *until = now.saturating_add(duration_to_ticks(duration)).max(*until);
    }
}

/// The recent outages of a node. Each outage of a leader fails requests, so a node that keeps
/// failing must stay healthy for longer before it leads again (flap damping).
#[derive(Debug, Default)]
struct NodeStability {
    /// The tick since which the node has been healthy, or `None` during an outage.
    healthy_since: Option<u64>,
    /// For how many ticks the node had been healthy at the last observation.
    uptime_ticks: u64,
    outages: u32,
}

impl NodeStability {
    fn observe(&mut self, is_healthy: bool, now: u64) {
        if self.has_been_up_for(OUTAGE_MEMORY) {
            self.outages = 0;
        }
        // Raft and gossip notice an outage at different times, which must not count as two.
        if !is_healthy && self.has_been_up_for(MIN_UPTIME) {
            self.outages = self.outages.saturating_add(1);
        }
        self.healthy_since = is_healthy.then_some(self.healthy_since.unwrap_or(now));
        self.uptime_ticks = self.healthy_since.map_or(0, |since| now.saturating_sub(since));
    }

    fn is_stable(&self) -> bool {
        plant!(FlappingNodeLeads, return self.has_been_up_for(MIN_UPTIME));
        self.has_been_up_for(match self.outages {
            0 | 1 => MIN_UPTIME,
            2 => MIN_UPTIME_AFTER_RELAPSE,
            _ => MIN_UPTIME_WHILE_FLAPPING,
        })
    }

    fn has_been_up_for(&self, duration: Duration) -> bool {
        self.uptime_ticks >= duration_to_ticks(duration)
    }
}

/// Chooses the leader for each of one driver's groups, and transfers leadership to it.
pub(crate) struct LeaderBalancer {
    deps: Arc<RaftDriverDependencies>,
    stability: BTreeMap<NodeId, NodeStability>,
    /// The number of consecutive housekeeping rounds in which this node's disk was stalled.
    rounds_stalled: u32,
    cooldowns: TransferCooldowns,
    former_leaders: FormerLeaders,
}

impl LeaderBalancer {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> LeaderBalancer {
        LeaderBalancer {
            deps: Arc::clone(deps),
            stability: BTreeMap::new(),
            rounds_stalled: 0,
            cooldowns: TransferCooldowns::default(),
            former_leaders: FormerLeaders::default(),
        }
    }

    /// Records that a group's leader is transferring the leadership to this node at tick `now`. A
    /// cooldown then keeps this node from moving the leadership again right away.
    pub(crate) fn on_leadership_offered(
        &mut self,
        group: GroupId,
        from: NodeId,
        is_manual: bool,
        now: u64,
    ) {
        let cooldown = if is_manual { MANUAL_TRANSFER_COOLDOWN } else { AUTO_TRANSFER_COOLDOWN };
        self.cooldowns.start(group, now, cooldown);
        let state = self.deps.gateway.durable_system_state();
        let preferred = state.and_then(|state| Some(state.groups().get(&group)?.preferred_leader));
        let is_drained = self.deps.topology.load().drained.contains(&from);
        if preferred == Some(from) && !is_manual && !is_drained {
            self.former_leaders.on_resigned(group, from, now);
        }
    }

    /// Checks whether the nodes that have given up a leadership keep up as followers.
    pub(crate) fn observe_former_leaders(&mut self, host: &GroupHost) {
        let round_trip = |node| self.deps.topology.distances().to(node).round_trip;
        self.former_leaders.observe(host, round_trip);
    }

    /// Transfers a leadership because the group waits for this node's disk. Returns whether a
    /// transfer was started.
    pub(crate) fn transfer_leadership_from_lagging_disk(
        &mut self,
        host: &mut GroupHost,
        id: GroupId,
    ) -> bool {
        !is_sending_snapshot(host, id) && self.transfer_leadership_to_any_voter(host, id)
    }

    /// For a few of the groups that this node leads, transfers leadership to the group's preferred
    /// leader.
    pub(crate) fn balance_leaders(&mut self, host: &mut GroupHost, state: &SystemState) {
        let topology = self.deps.topology.load();
        let faulty = topology.nodes_with_disk_faults();
        let healthy = &topology.up - &faulty;
        // An outage can cause elections although it is too short for gossip to report it.
        let replicas = host.groups.values().map(|group| &group.raft);
        let mut unresponsive =
            host.quiet.liveness.lock().unresponsive_followers(replicas, host.now);
        unresponsive.extend(healthy.iter().filter(|it| self.deps.calls.silence.is_suspected(**it)));
        self.stability.retain(|node, _| topology.members.contains(node));
        for node in &topology.members {
            let is_healthy = healthy.contains(node) && !unresponsive.contains(node);
            self.stability.entry(*node).or_default().observe(is_healthy, host.now);
        }
        // If no peer responds, the fault is probably local.
        if healthy.len() > 2
            && healthy.difference(&unresponsive).all(|it| *it == self.deps.local_id)
        {
            self.stability.clear();
        }
        let is_stalled = topology.stalled.contains(&self.deps.local_id);
        let is_drained = topology.drained.contains(&self.deps.local_id);
        if is_stalled || (faulty.contains(&self.deps.local_id) && !is_drained) {
            self.rounds_stalled = self.rounds_stalled.saturating_add(1);
            if self.rounds_stalled >= MIN_STALLED_ROUNDS {
                // Prefer a full disk to a stalled one, because a node with a full disk still serves
                // deletes.
                let better = if is_stalled { &topology.up - &topology.stalled } else { healthy };
                self.transfer_leadership_from_stalled_node(host, &better);
            }
            return;
        }
        self.rounds_stalled = 0;
        if is_drained {
            // Keep transferring leadership away for as long as this node is drained. The node can
            // become a leader again by winning an election. Another node may also transfer
            // leadership to it before learning about the drain.
            self.drain_leadership(host);
            return;
        }
        let movable = |group: &&GroupReplica| {
            group.raft.is_leader()
                && !self.cooldowns.is_active(group.id, host.now)
                && !is_sending_snapshot(host, group.id)
        };
        let preferred = |group: &GroupReplica| {
            let node = self.preferred_leader(host, group, state)?;
            (node != self.deps.local_id).then_some((group.id, node))
        };
        let moves = host.groups.values().filter(movable).filter_map(preferred);
        let limit = self
            .deps
            .share_of_limit(MAX_TRANSFERS_PER_ROUND)
            .max(host.groups.len() / GROUPS_PER_TRANSFER);
        for (group, node) in moves.take(limit).collect::<Vec<_>>() {
            // Start the cooldown whether or not the transfer succeeds. Each attempt briefly blocks
            // proposals, so a failed one must not be retried right away.
            self.cooldowns.start(group, host.now, AUTO_TRANSFER_COOLDOWN);
            self.try_transfer_leadership(host, group, node);
        }
    }

    /// Transfers all leaderships away from this node after its disk has stalled or become full.
    /// `healthy` contains the live nodes whose disk is in a better state.
    ///
    /// A transfer needs no local disk write, because the followers can commit the leader's entries
    /// without it. The election does need durable votes from a quorum. A group without a quorum of
    /// healthy voters therefore keeps its leader, which may still be able to serve reads.
    fn transfer_leadership_from_stalled_node(
        &mut self,
        host: &mut GroupHost,
        healthy: &BTreeSet<NodeId>,
    ) {
        plant!(StalledLeaderKept, return);
        let can_elect_successor = |group: &GroupReplica| {
            plant!(StalledLeaderLeavesWithoutQuorum, return true);
            let membership = group.raft.log().membership();
            membership.has_quorum(|replica| {
                membership.node_hosting(replica).is_some_and(|node| healthy.contains(&node))
            })
        };
        let successors = &self.nodes_eligible_for_leadership() & healthy;
        let led = |group: &GroupReplica| {
            group.raft.is_leader()
                && can_elect_successor(group)
                && !voting_nodes(group).is_disjoint(&successors)
        };
        for group in host.group_ids_matching(led) {
            self.transfer_leadership_to_one_of(host, group, &successors);
        }
    }

    /// Transfers leadership away from local replicas that need a snapshot or a scan to apply entries.
    ///
    /// Such a replica can win an election, but it cannot serve requests. The transfer discards no
    /// rows, so it does not wait until another replica has been verified.
    pub(crate) fn transfer_leadership_from_replicas_awaiting_snapshot(
        &mut self,
        host: &mut GroupHost,
    ) {
        let is_stuck = |group: &GroupReplica| {
            let awaits_verdict =
                group.is_suspect() && !group.has_failed_verification() && !group.is_resuming;
            group.raft.is_leader() && (group.needs_snapshot_to_apply() || awaits_verdict)
        };
        for group in host.group_ids_matching(is_stuck) {
            if self.transfer_leadership_to_any_voter(host, group) {
                tracing::info!(%group, "transferring leadership because the local replica is incomplete");
            }
        }
    }

    /// Starts a batch of leadership transfers away from this drained node.
    ///
    /// Returns the number of groups that this node still leads and whose leadership it could
    /// transfer. A group is counted if one of its voters is on a node that can accept leadership,
    /// even if that voter must catch up first.
    pub(crate) fn drain_leadership(&mut self, host: &mut GroupHost) -> usize {
        let eligible_nodes = self.nodes_eligible_for_leadership();
        let can_transfer = |group: &GroupReplica| {
            group.raft.is_leader() && !voting_nodes(group).is_disjoint(&eligible_nodes)
        };
        let led = host.group_ids_matching(can_transfer);
        let concurrency = self.deps.share_of_limit(DRAIN_CONCURRENCY);
        let _started = led
            .iter()
            .filter(|id| self.transfer_leadership_to_any_voter(host, **id))
            .take(concurrency)
            .count();
        led.len()
    }

    /// Returns the other nodes that can accept leadership.
    fn nodes_eligible_for_leadership(&self) -> BTreeSet<NodeId> {
        let local_id = self.deps.local_id;
        let topology = self.deps.topology.load();
        let mut eligible_nodes = &topology.up - &(&topology.drained | &topology.stalled);
        eligible_nodes.retain(|node| {
            *node != local_id
                && self.deps.transport.is_connected(*node)
                && !self.deps.calls.silence.is_suspected(*node)
        });
        eligible_nodes
    }

    /// Transfers a group's leadership to any eligible, up-to-date voter. Returns whether a transfer
    /// was started.
    ///
    /// The first attempt picks the most preferred candidate. Later attempts pick one at random,
    /// because the preferred candidate may itself be unable to lead, for example if its rows are
    /// inconsistent. A node whose disk is full is a candidate only if no up-to-date voter has
    /// space.
    pub(crate) fn transfer_leadership_to_any_voter(
        &mut self,
        host: &mut GroupHost,
        id: GroupId,
    ) -> bool {
        let eligible_nodes = self.nodes_eligible_for_leadership();
        self.transfer_leadership_to_one_of(host, id, &eligible_nodes)
    }

    fn transfer_leadership_to_one_of(
        &mut self,
        host: &mut GroupHost,
        id: GroupId,
        eligible_nodes: &BTreeSet<NodeId>,
    ) -> bool {
        let Some(group) = host.group(id) else { return false };
        let is_ready = |node: &NodeId| {
            let replica = voter_on_node(group, *node);
            eligible_nodes.contains(node)
                && replica.is_some_and(|replica| is_replica_up_to_date(host, group, replica))
        };
        let voters = order_by_leader_preference(&self.deps, host, id, voting_nodes(group));
        let candidates = select_successors(voters, is_ready, &self.deps.topology.load().full);
        let random_index = self.deps.local.env.random().checked_rem(candidates.len() as u64);
        let Some(random_index) = random_index else { return false };
        let is_retry = self.cooldowns.is_active(id, host.now);
        self.cooldowns.start(id, host.now, AUTO_TRANSFER_COOLDOWN);
        let index = if is_retry { random_index as usize } else { 0 };
        self.try_transfer_leadership(host, id, candidates[index])
    }

    fn try_transfer_leadership(&self, host: &mut GroupHost, group: GroupId, node: NodeId) -> bool {
        host.request_full_housekeeping();
        let result = transfer_leadership(&self.deps, host, group, node, false);
        if let Err(RequestError::NoLeader { reason, .. } | RequestError::Rejected { reason }) =
            &result
        {
            tracing::debug!(%group, %node, error = %reason, "failed to start a leadership transfer");
        }
        result.is_ok()
    }

    /// Returns the node that should lead the group. This is the first node in the group's
    /// preference order that hosts a voter and is not drained. A node other than the local node
    /// qualifies only if it is also stable (see [`NodeStability`]) and its log is up to date.
    fn preferred_leader(
        &self,
        host: &GroupHost,
        group: &GroupReplica,
        state: &SystemState,
    ) -> Option<NodeId> {
        let placement = state.groups().get(&group.id)?;
        let local_id = self.deps.local_id;
        let preferred = placement.preferred_leader;
        if preferred == local_id && !placement.is_moving() {
            return Some(local_id);
        }
        let mut nodes = leader_preference_order(state, group.id, placement.nodes());
        // The preferred leader of a moving group may not be a voter yet. Keep the leadership until
        // it is, instead of transferring it twice, unless a transfer brings it into the leader
        // region.
        if placement.is_moving() {
            let is_outside = |node: &NodeId| !is_in_leader_region(state, group.id, *node);
            nodes.sort_by_key(|node| (*node != preferred, is_outside(node), *node != local_id));
        }
        let topology = self.deps.topology.load();
        nodes.into_iter().filter(|node| !topology.drained.contains(node)).find(|node| {
            let log = group.raft.log();
            let replica = placement.replica_on(*node);
            let is_voter = |replica: &ReplicaId| log.membership().voters.contains(replica);
            let Some(replica) = replica.filter(is_voter) else { return false };
            let is_stable = self.stability.get(node).is_some_and(NodeStability::is_stable)
                && self.former_leaders.may_lead(group.id, *node, host.now);
            // Require the replica to have stored a log entry from the current term. This check
            // excludes a replica whose disk has been full since before this leader was elected,
            // because such a replica cannot have accepted any of this leader's entries.
            let term = group.match_index_of(replica).and_then(|matched| log.term_at(matched));
            let is_replicating =
                term == Some(group.raft.term()) && is_replica_up_to_date(host, group, replica);
            *node == local_id || (is_stable && is_replicating)
        })
    }
}

/// Returns whether a group is sending a snapshot, which a new leader would have to start over.
fn is_sending_snapshot(host: &GroupHost, group: GroupId) -> bool {
    host.snapshots.keys().any(|(sending, _)| *sending == group)
}

/// Returns whether this node should start the first election of a new group, because it is the
/// most preferred of the initial voters that are up.
pub(crate) fn should_be_first_leader(
    deps: &RaftDriverDependencies,
    host: &GroupHost,
    group: GroupId,
    voters: &BTreeMap<ReplicaId, NodeId>,
) -> bool {
    let local_id = deps.local_id;
    let topology = deps.topology.load();
    let is_usable = |node: &NodeId| {
        (*node == local_id || topology.up.contains(node)) && !topology.drained.contains(node)
    };
    let nodes = order_by_leader_preference(deps, host, group, voters.values().copied().collect());
    nodes.into_iter().find(is_usable) == Some(local_id)
}

/// Sorts the nodes of a group by their preference as its leader.
fn order_by_leader_preference(
    deps: &RaftDriverDependencies,
    host: &GroupHost,
    group: GroupId,
    nodes: BTreeSet<NodeId>,
) -> Vec<NodeId> {
    match host.system.latest(&deps.gateway) {
        Some(state) => leader_preference_order(&state, group, nodes),
        None => nodes.into_iter().collect(),
    }
}

/// Returns whether a replica has nearly the whole log and is not receiving a snapshot from this
/// node.
fn is_replica_up_to_date(host: &GroupHost, group: &GroupReplica, replica: ReplicaId) -> bool {
    is_caught_up(group, Some(replica)) && !host.snapshots.contains_key(&(group.id, replica))
}

/// Returns the voters that are ready to lead. Voters with a full disk are excluded, unless every
/// ready voter has a full disk.
fn select_successors(
    mut voters: Vec<NodeId>,
    is_ready: impl Fn(&NodeId) -> bool,
    full: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    voters.retain(is_ready);
    if voters.iter().any(|node| !full.contains(node)) {
        voters.retain(|node| !full.contains(node));
    }
    voters
}

fn voter_on_node(group: &GroupReplica, node: NodeId) -> Option<ReplicaId> {
    let membership = group.raft.log().membership();
    membership
        .voters
        .iter()
        .copied()
        .find(|replica| membership.node_hosting(*replica) == Some(node))
}

fn voting_nodes(group: &GroupReplica) -> BTreeSet<NodeId> {
    let membership = group.raft.log().membership();
    membership.voters.iter().filter_map(|replica| membership.node_hosting(*replica)).collect()
}

/// Returns whether `replica` is at most [`MAX_CATCH_UP_ENTRIES`] entries behind the end of the
/// leader's log, apart from the entries in flight. `group` is the leader's replica.
pub(crate) fn is_caught_up(group: &GroupReplica, replica: Option<ReplicaId>) -> bool {
    let matched = replica.and_then(|replica| group.match_index_of(replica)).unwrap_or(LogIndex(0));
    let max_lag = MAX_CATCH_UP_ENTRIES + group.in_flight_estimate.entries();
    matched.0 + max_lag >= group.raft.log().last_index().0 && matched > LogIndex(0)
}

/// Starts a leadership transfer. `is_manual` is set if an operator requested the transfer. In
/// that case, the balancer waits longer before it moves the group's leadership again.
pub(crate) fn transfer_leadership(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    id: GroupId,
    to: NodeId,
    is_manual: bool,
) -> Result<(), RequestError> {
    let rejected = |reason: String| Err(RequestError::Rejected { reason });
    let state = deps.gateway.durable_system_state();
    let name = |node: NodeId| {
        state.as_ref().map_or_else(|| node.to_string(), |state| state.node_name(node))
    };
    let cached_leader = deps.gateway.known_leader_of(id);
    let target = host.group(id).and_then(|group| voter_on_node(group, to));
    let is_receiving = target.is_some_and(|target| host.snapshots.contains_key(&(id, target)));
    let group = host.group_mut(id);
    let leader = group.as_ref().map_or(cached_leader, |group| group.leader_node());
    let Some(group) = group.filter(|group| group.raft.is_leader()) else {
        let hint = match leader {
            Some(node) => format!("the leader is node {}", name(node)),
            None => "the group currently has no leader".to_owned(),
        };
        return rejected(format!("this node is not the leader of the group; {hint}"));
    };
    let unfit = |problem: String| rejected(format!("cannot transfer leadership: {problem}"));
    let Some(target) = target else {
        return unfit(format!("node {} is not a voter of the group", name(to)));
    };
    // The receiver of a snapshot has dropped its rows, and a new leader would start it over.
    if is_receiving {
        return unfit(format!("node {} is receiving a snapshot; retry later", name(to)));
    }
    if to != deps.local_id && deps.topology.load().stalled.contains(&to) {
        return unfit(format!("the disk of node {} is stalled", name(to)));
    }
    // Raft rejects the transfer if another one is in progress, so report a failure as the
    // retryable error `NoLeader`.
    let result = group.raft.transfer_leader(target, is_manual);
    result.map_err(|error| RequestError::NoLeader {
        group: deps.gateway.group_name(id),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_applies_to_one_group_until_it_ends() {
        let mut cooldowns = TransferCooldowns::default();
        cooldowns.start(GroupId::for_test(1), 10, MANUAL_TRANSFER_COOLDOWN);
        cooldowns.start(GroupId::for_test(1), 10, AUTO_TRANSFER_COOLDOWN);
        assert!(
            cooldowns.is_active(GroupId::for_test(1), 10)
                && !cooldowns.is_active(GroupId::for_test(2), 10)
        );
        let last = 10 + duration_to_ticks(MANUAL_TRANSFER_COOLDOWN) - 1;
        assert!(
            cooldowns.is_active(GroupId::for_test(1), last)
                && !cooldowns.is_active(GroupId::for_test(1), last + 1)
        );
    }

    #[test]
    fn full_voter_takes_over_while_the_voter_with_space_lags() {
        let voters = vec![NodeId(2), NodeId(3)];
        let full = BTreeSet::from([NodeId(2)]);
        assert_eq!(select_successors(voters.clone(), |_| true, &full), [NodeId(3)]);
        assert_eq!(select_successors(voters, |node| *node != NodeId(3), &full), [NodeId(2)]);
    }

    #[test]
    fn required_uptime_grows_with_each_outage_until_they_are_forgotten() {
        let mut node = NodeStability::default();
        let mut now = 0;
        for _ in 0..2 {
            node.observe(true, now);
            now += duration_to_ticks(OUTAGE_MEMORY);
            node.observe(true, now);
            for uptime in [MIN_UPTIME, MIN_UPTIME_AFTER_RELAPSE, MIN_UPTIME_WHILE_FLAPPING] {
                // The same outage is reported twice.
                for is_healthy in [false, true, false, true] {
                    node.observe(is_healthy, now);
                }
                now += duration_to_ticks(uptime);
                node.observe(true, now - 1);
                assert!(!node.is_stable(), "{node:?}");
                node.observe(true, now);
                assert!(node.is_stable(), "{node:?}");
            }
        }
    }

    #[test]
    fn expired_cooldowns_are_pruned() {
        let mut cooldowns = TransferCooldowns::default();
        cooldowns.start(GroupId::for_test(1), 10, MANUAL_TRANSFER_COOLDOWN);
        cooldowns.start(
            GroupId::for_test(2),
            10 + duration_to_ticks(MANUAL_TRANSFER_COOLDOWN),
            MANUAL_TRANSFER_COOLDOWN,
        );
        assert_eq!(cooldowns.0.keys().copied().collect::<Vec<_>>(), [GroupId::for_test(2)]);
    }
}
