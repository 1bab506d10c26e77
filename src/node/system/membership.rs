//! Moves the memberships of the groups that this node leads toward their placements (the replicas
//! that the system group has assigned), and reports the progress to the system group.
//!
//! Housekeeping calls these functions in every full round. The functions are stateless, so a lost
//! proposal is retried in a later round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::group_moves::{group_moves_to_start, is_majority_up};
use coterie_core::cluster::system::placement::GroupPlacement;
use coterie_core::cluster::system::planner::is_in_leader_region;
use coterie_core::cluster::system::voters::choose_voters;
use coterie_core::cluster::system::{SystemCommand, SystemRequest, SystemState};
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::{Forward, GroupRequest, Message, RelayMode};
use coterie_core::plant;
use coterie_core::raft::ElectionHints;
use coterie_core::raft::membership::{Membership, TargetMembership};
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};
use tokio::sync::oneshot;

use crate::context::ticks::duration_to_ticks;
use crate::machine::pending::Requester;
use crate::peers::pending::RequestKind;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::DriverEvent;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::raft::leadership::is_caught_up;

/// Maximum number of groups, among those that a node leads, that move to other nodes at once.
const MAX_MOVES_IN_PROGRESS: usize = 128;

/// Timeout for a proposal that is forwarded to the system group.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Passes the leader region and the distances to the other replicas to each group.
pub(crate) fn apply_distances_to_groups(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    state: &SystemState,
) {
    let distances = deps.topology.distances();
    let now = host.now;
    for group in host.groups.values_mut() {
        let log = group.raft.log();
        let membership = log.membership();
        let mut hints = ElectionHints::default();
        let mut max_round_trip = Duration::ZERO;
        for (replica, node) in &membership.nodes {
            let round_trip = distances.round_trip_to(*node);
            max_round_trip = max_round_trip.max(round_trip);
            if membership.voters.contains(replica) {
                hints.round_trip_ticks = hints.round_trip_ticks.max(duration_to_ticks(round_trip));
                hints
                    .preferred
                    .extend(is_in_leader_region(state, group.id, *node).then_some(*replica));
            }
        }
        group.in_flight_estimate.update(log.last_index(), now, max_round_trip);
        group.raft.set_election_hints(hints);
    }
}

/// For each group that this node leads, proposes the next membership change toward the group's
/// assigned set of replicas.
pub(crate) fn reconcile_memberships(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    state: &SystemState,
) {
    let up = deps.topology.load().up.clone();
    let up_or_local = nodes_up_including_local(deps);
    let change = |group: &GroupReplica| {
        let log = group.raft.log();
        if !group.raft.is_leader() || log.membership().is_joint() {
            return None;
        }
        let target = match group.id {
            GroupId::SYSTEM => choose_voters(
                state,
                &eligible_system_group_voters(group, state, &up),
                log.membership(),
            ),
            id => next_membership_toward_placement(group, state.groups().get(&id)?, &up_or_local),
        };
        let Membership { voters, learners, .. } = log.membership();
        let is_reached =
            voters.iter().eq(target.voters.keys()) && learners.iter().eq(target.learners.keys());
        (!is_reached).then_some((group.id, target, log.membership_index()))
    };
    let changes: Vec<(GroupId, TargetMembership, LogIndex)> =
        host.groups.values().filter_map(change).collect();
    for (id, target, expected) in changes {
        let Some(group) = host.group_mut(id) else { continue };
        match group.raft.propose_membership(&target, expected) {
            Ok(Some(position)) => {
                let index = position.index.0;
                tracing::info!(group = %id, ?target, index, "proposed a membership change");
            }
            Ok(None) => {}
            // The next housekeeping round proposes the membership change again if it is still
            // needed.
            Err(error) => {
                tracing::debug!(group = %id, %error, "membership change deferred")
            }
        }
    }
}

/// Starts moving the groups that this node leads to the nodes that the system group has planned
/// for them. All moves of a round share one command.
pub(crate) fn propose_group_moves(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    state: &SystemState,
) {
    let is_led = |id| host.group(id).is_some_and(|group| group.raft.is_leader());
    let limit = deps.share_of_limit(MAX_MOVES_IN_PROGRESS);
    let moves = group_moves_to_start(state, is_led, &nodes_up_including_local(deps), limit);
    if !moves.is_empty() {
        propose_to_system_group(deps, host, SystemCommand::PlaceGroups { moves });
    }
}

fn nodes_up_including_local(deps: &RaftDriverDependencies) -> BTreeSet<NodeId> {
    deps.topology.load().up.iter().copied().chain([deps.local_id]).collect()
}

/// Reports completed moves to the system group, for the groups that this node leads. A move is
/// complete when the group's Raft membership matches the replicas assigned by the system group.
pub(crate) fn report_completed_group_moves(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    state: &SystemState,
) {
    let mut groups = BTreeMap::new();
    for (id, placement) in state.groups().iter().filter(|(_, it)| !it.is_converged()) {
        if host.group(*id).is_some_and(|it| leads_group_with_assigned_membership(it, placement)) {
            groups.insert(*id, placement.generation);
        }
    }
    if !groups.is_empty() {
        propose_to_system_group(deps, host, SystemCommand::ReportConverged { groups });
    }
}

/// Proposes a command to the system group without waiting for the result. If the group's leader
/// is unknown or unreachable, the command is sent to a random connected node, which relays it
/// to the leader.
fn propose_to_system_group(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    command: SystemCommand,
) {
    let request_id = deps.local.env.random();
    let command = Bytes::from(SystemRequest { request_id, command }.encode());
    let group = GroupId::SYSTEM;
    let local_id = deps.local_id;
    let transport = &deps.transport;
    // Another node's outdated hint may name this node. No response would correct it here.
    let is_plausible = |node: &NodeId| *node != local_id || deps.gateway.is_led_locally(group);
    let leader = deps.gateway.known_leader_of(group).filter(is_plausible);
    if leader == Some(local_id) && deps.owns_group(group) {
        return host.propose_without_waiting(group, command);
    }
    let operation = GroupRequest::Propose(command, UserId::ANONYMOUS);
    if leader == Some(local_id) {
        let requester = Requester::Local(oneshot::channel().0);
        return deps.gateway.push_event(DriverEvent::Request(group, operation, requester, None));
    }
    let is_connected = |node: &NodeId| transport.is_connected(*node);
    let up = deps.topology.load().up.clone();
    let others: Vec<NodeId> = up.into_iter().filter(is_connected).collect();
    let random_index = deps.local.env.random().checked_rem(others.len() as u64);
    let random_node = random_index.map(|random_index| others[random_index as usize]);
    let Some(to) = leader.filter(is_connected).or(random_node) else { return };
    let request = RequestKind::Call.request_id(0);
    let relay = RelayMode::ToAnyLeader;
    let time_left = PROPOSAL_TIMEOUT;
    let forward = Forward { request, group, time_left, operation, relay, witness: None };
    // No response is awaited. If the command is lost and still needed, the next housekeeping
    // round proposes it again.
    deps.send(to, TrafficClass::Client, Message::Forward(forward));
}

/// Returns whether this node leads the group and no membership change is pending: the committed
/// voters are exactly the replicas that the system group has assigned.
fn leads_group_with_assigned_membership(group: &GroupReplica, placement: &GroupPlacement) -> bool {
    let log = group.raft.log();
    let membership = log.membership();
    group.raft.is_leader()
        && !membership.is_joint()
        && membership.learners.is_empty()
        && membership.voters.iter().eq(placement.replicas.keys())
        && log.membership_index() <= group.raft.commit_index()
}

/// Returns the nodes in `up` that are eligible to be voters of the system group: current voters,
/// and learners that have caught up.
///
/// Other nodes are excluded because they may not be running a replica at all. If voters that never
/// respond were added, the group could lose its majority permanently.
fn eligible_system_group_voters(
    group: &GroupReplica,
    state: &SystemState,
    up: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_eligible = |node: &&NodeId| {
        let replica = state.members().get(node).map(|record| record.system_replica);
        let is_voter = |replica| group.raft.log().membership().voters.contains(&replica);
        plant!(VotersPromotedEarly, return true);
        replica.is_none_or(is_voter) || is_caught_up(group, replica)
    };
    up.iter().filter(is_eligible).copied().collect()
}

/// Returns the next membership that a group should adopt in order to reach `placement`, its
/// assigned set of replicas.
///
/// New replicas join as learners and are promoted once they have caught up. The old replicas are
/// removed only after that, and only if a majority of the remaining ones are on nodes in `up`.
fn next_membership_toward_placement(
    group: &GroupReplica,
    placement: &GroupPlacement,
    up: &BTreeSet<NodeId>,
) -> TargetMembership {
    let membership = group.raft.log().membership();
    let is_ready = |replica: &ReplicaId, node: &NodeId| {
        plant!(ShardVotersPromotedEarly, return true);
        membership.voters.contains(replica)
            || (membership.learners.contains(replica)
                && up.contains(node)
                && is_caught_up(group, Some(*replica)))
    };
    let (mut voters, learners): (BTreeMap<_, _>, BTreeMap<_, _>) = placement
        .replicas
        .iter()
        .map(|(replica, node)| (*replica, *node))
        .partition(|(replica, node)| is_ready(replica, node));
    if !learners.is_empty()
        || !is_majority_up(&placement.nodes(), up)
        || group.unapproved_shrink().is_some()
    {
        // Keep the existing voters until the assigned replicas can form a quorum without them, and
        // do not depend on their rows.
        let current_voters = membership
            .voters
            .iter()
            .filter_map(|replica| Some((*replica, membership.node_hosting(*replica)?)));
        voters.extend(current_voters);
    }
    TargetMembership { voters, learners }
}
