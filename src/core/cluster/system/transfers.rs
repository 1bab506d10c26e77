//! Scheduling of partition moves.
//!
//! The leader of the system group uses the nodes' reports to find the partitions that are ready for
//! the next phase of their move.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::command::SystemCommand;
use crate::cluster::system::member_report::MemberReport;
use crate::cluster::system::owner_quorums::OwnerThreshold;
use crate::cluster::system::partition_map::{ActiveMove, MovePhase, RingsByFactor};
use crate::cluster::system::replication::LayoutId;
use crate::cluster::system::state::SystemState;
use crate::plant;
use crate::ring::{OwnerChange, Ring};
use crate::types::level::Level;
use crate::types::{Epoch, NodeId, PartitionId};

/// The maximum number of partitions that one node copies concurrently.
///
/// This is a trade-off. Each write to a moving partition must also go to its new owner, so a higher
/// limit adds write load. A lower limit needs more system group commands to move all partitions.
pub(crate) const MAX_COPIES_PER_NODE: usize = 32;

/// Returns the moves in progress, with the nodes that gain and lose each partition across all
/// quorum keyspaces.
pub fn moves_in_progress(state: &SystemState) -> Vec<(OwnerChange, &ActiveMove)> {
    let rings = state.build_rings();
    let moving = state.partition_map().active_moves();
    moving
        .map(|(partition, layout, entry)| {
            (rings.owner_change(layout, &rings, entry.to, partition), entry)
        })
        .collect()
}

/// Returns a command that advances every partition move that is ready for its next phase, or `None`
/// if no move is ready. A node without an entry in `reports` counts as down.
pub fn next_advance_moves_command(
    state: &SystemState,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> Option<SystemCommand> {
    if state.partition_map().is_idle() {
        return None;
    }
    let rings = state.build_rings();
    let prepare = moves_ready_to_start(state, &rings, reports);
    let settle = moves_ready_to_complete(state, &rings, reports);
    let any = !prepare.is_empty() || !settle.is_empty();
    let expected_epoch = state.epoch();
    any.then_some(SystemCommand::AdvanceMoves { prepare, settle, expected_epoch })
}

/// Returns the partitions that can start a move or a handover, in partition order, without
/// exceeding [`MAX_COPIES_PER_NODE`] on any receiving node.
///
/// A partition waits until the nodes that gain it have applied its reap floor. A former owner has
/// then dropped its old rows, whose tombstones may have been reaped, before it accepts a new one.
///
/// A partition also waits while its move needs a copy in an unreachable region. Once started, that
/// move would keep the partition from following a later target layout that needs no such copy.
fn moves_ready_to_start(
    state: &SystemState,
    rings: &RingsByFactor,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> BTreeSet<PartitionId> {
    let partition_map = state.partition_map();
    let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (_, _, moving) in partition_map.active_moves() {
        if let MovePhase::Copying { waiting } = &moving.phase {
            waiting.iter().for_each(|node| *copies.entry(*node).or_default() += 1);
        }
    }
    let target = partition_map.target_layout_id();
    let moves =
        partition_map.partitions_awaiting_move(state.partitions()).filter_map(|partition| {
            let layout = partition_map.locate_partition(partition).layout;
            let mut pairs = rings.ring_pairs(layout, target);
            let is_blocked =
                pairs.any(|(old, new)| partition_map.outages().blocks_move(old, new, partition));
            (!is_blocked)
                .then(|| (partition, rings.nodes_needing_partition_copy(layout, target, partition)))
        });
    // A handover needs all of its nodes, and would block other moves while it waited for one.
    let is_up = |node: &NodeId| reports.get(node).is_some_and(|report| report.up);
    let handovers = partition_map.outages().due_handovers().filter_map(|(partition, handover)| {
        let location = partition_map.locate_partition(*partition);
        let receivers = state.handover_receivers(rings, *partition, handover);
        let is_in_place = location.next.is_none() && location.layout == target;
        let can_start = is_in_place && handover.values().flatten().chain(&receivers).all(is_up);
        can_start.then_some((*partition, receivers))
    });
    let mut ready = BTreeSet::new();
    for (partition, receivers) in moves.chain(handovers) {
        let layout = partition_map.locate_partition(partition).layout;
        let has_capacity =
            |node: &NodeId| copies.get(node).is_none_or(|n| *n < MAX_COPIES_PER_NODE);
        let has_applied_floor = |node: &NodeId| {
            let applied = reports.get(node).copied().unwrap_or_default().floor_epoch;
            applied >= state.reap_state().partition_reap_floor(partition).epoch
        };
        if receivers.iter().all(has_capacity)
            && rings
                .owner_change(layout, rings, target, partition)
                .gained
                .iter()
                .all(has_applied_floor)
        {
            receivers.into_iter().for_each(|node| *copies.entry(node).or_default() += 1);
            ready.insert(partition);
        }
    }
    ready
}

/// Returns the partitions whose moves can complete.
///
/// Reads must already have switched to the new owners. In addition, a coordinator with an outdated
/// ring must no longer be able to read from the old owners. An old owner rejects such reads once it
/// knows about the switch. A move therefore waits until the old owners that do not know about the
/// switch are all down and are too few to form a read quorum.
fn moves_ready_to_complete(
    state: &SystemState,
    rings: &RingsByFactor,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> BTreeSet<PartitionId> {
    // Keyspaces with the same settings have the same read quorums, so check only one of them.
    let keyspaces = state.quorum_keyspaces().map(|keyspace| {
        let level = keyspace.regions.read_level;
        let replication = keyspace.replication_by_layout();
        ((keyspace.factor_by_layout(), replication, level.map(Level::name)), level)
    });
    let settings: BTreeMap<_, Option<Level>> = keyspaces.collect();
    let is_fenced = |partition, from, to, since| {
        settings.iter().all(|((factors, replication, _), level)| {
            let Some((old, new)) = rings.ring(factors, from).zip(rings.ring(factors, to)) else {
                return true;
            };
            let count = replication.for_layout(from).read_quorum;
            let default = OwnerThreshold::of_all_owners(old, partition, *level, count);
            let mut quorums = outdated_local_quorums(old, new, partition).chain([default]);
            let is_exempt = exempt_from_fence(state, reports, old, new, partition, since);
            quorums.all(|mut quorum| {
                quorum.owners.retain(|node| !is_exempt(*node));
                old_owners_are_fenced(state, reports, &quorum, since)
            })
        })
    };
    let settles =
        |(partition, layout, moving): (PartitionId, LayoutId, &ActiveMove)| match moving.phase {
            MovePhase::Copying { .. } => None,
            MovePhase::Serving { since } => {
                plant!(MoveCompletedUnfenced, return Some(partition));
                is_fenced(partition, layout, moving.to, since).then_some(partition)
            }
        };
    state.partition_map().active_moves().filter_map(settles).collect()
}

/// Returns a predicate for the old owners in unreachable regions that a move does not wait for.
///
/// These are the owners in bypassed regions. The others are exempt if the move preserves the overlap
/// of quorums and its departing owners have reached the ring epoch `since`, in which reads switched.
fn exempt_from_fence(
    state: &SystemState,
    reports: &BTreeMap<NodeId, MemberReport>,
    old: &Ring,
    new: &Ring,
    partition: PartitionId,
    since: Epoch,
) -> impl Fn(NodeId) -> bool {
    let outages = state.partition_map().outages();
    let is_fenced = move |node| reports.get(&node).is_some_and(|report| report.epoch >= since);
    let preserves_overlap = outages.affects(old, partition)
        && outages.preserves_overlap(old, new, partition, is_fenced);
    move |node| {
        let region = old.region_of(node);
        outages.is_bypassed(region)
            || (preserves_overlap && outages.unreachable_regions().contains(region))
    }
}

/// Returns the local quorums on the ring `old` of the regions whose owners differ on the ring `new`.
///
/// The other regions need no fence, because an outdated coordinator reads from the same owners that
/// acknowledge the region's writes. A region that is cut off therefore does not hold up the moves
/// within other regions.
fn outdated_local_quorums<'r>(
    old: &'r Ring,
    new: &'r Ring,
    partition: PartitionId,
) -> impl Iterator<Item = OwnerThreshold> + 'r {
    let has_regions = old.has_regions() || new.has_regions();
    let new_quorums = OwnerThreshold::per_region(new, partition);
    OwnerThreshold::per_region(old, partition)
        .into_iter()
        .filter(move |(region, quorum)| has_regions && new_quorums.get(region) != Some(quorum))
        .map(|(_, quorum)| quorum)
}

/// Returns whether a coordinator with an outdated ring can no longer form a read quorum of a
/// partition's old owners.
///
/// Reads switched to the new owners in ring epoch `since`. An old owner that has not reached that
/// epoch would still accept reads. This returns `true` if all such owners are down and there are
/// too few of them to form `quorum`.
fn old_owners_are_fenced(
    state: &SystemState,
    reports: &BTreeMap<NodeId, MemberReport>,
    quorum: &OwnerThreshold,
    since: Epoch,
) -> bool {
    let is_stale = |node: &&NodeId| {
        let report = reports.get(node).copied().unwrap_or_default();
        state.members().contains_key(node) && report.epoch < since
    };
    let is_up = |node: &&NodeId| reports.get(node).is_some_and(|report| report.up);
    let stale: Vec<&NodeId> = quorum.owners.iter().filter(is_stale).collect();
    stale.len() < quorum.size && !stale.iter().any(is_up)
}
