//! Decides when a Raft group starts moving to the nodes that the [planner](super::planner) chose.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::system::placement::GroupPlacement;
use crate::cluster::system::state::SystemState;
use crate::plant;
use crate::types::level::majority_size;
use crate::types::{GroupId, NodeId};

/// A move of a Raft group to other nodes, as proposed in
/// [`PlaceGroups`](crate::cluster::system::SystemCommand::PlaceGroups).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupMove {
    /// The group to move.
    pub group: GroupId,
    /// The generation (version) of the group's placement on which this move is based. The move is
    /// ignored if the placement has changed since.
    pub expected_generation: u64,
    /// All nodes that should have a replica.
    pub nodes: BTreeSet<NodeId>,
}

/// Returns a move for each group whose replicas are not on its target nodes. The groups with the
/// fewest replicas come first.
pub fn pending_group_moves(state: &SystemState) -> Vec<GroupMove> {
    let pending = state.groups().iter().filter_map(|(group, placement)| {
        let nodes = placement.pending_target.clone()?;
        let expected_generation = placement.generation;
        Some((placement.replicas.len(), GroupMove { group: *group, expected_generation, nodes }))
    });
    let mut pending: Vec<(usize, GroupMove)> = pending.collect();
    pending.sort_by_key(|(replicas, _)| *replicas);
    pending.into_iter().map(|(_, group_move)| group_move).collect()
}

/// Returns the moves that a node should start, so that at most `limit` of the groups that it leads
/// are moving. `is_led` returns whether the node leads a group, and `up` includes the node itself.
///
/// A group starts a move only after its previous one has converged. A node drops its old replica of
/// a group when it is assigned a new one, which is safe only if the old replica no longer votes.
/// Moves that wait for a node that is down neither start nor count toward the limit.
pub fn group_moves_to_start(
    state: &SystemState,
    is_led: impl Fn(GroupId) -> bool,
    up: &BTreeSet<NodeId>,
    limit: usize,
) -> Vec<GroupMove> {
    let is_progressing = |(group, placement): &(&GroupId, &GroupPlacement)| {
        !placement.is_converged() && is_led(**group) && placement.nodes().is_subset(up)
    };
    let in_progress = state.groups().iter().filter(is_progressing).count();
    let can_start = |GroupMove { group, nodes, .. }: &GroupMove| {
        let placement = &state.groups()[group];
        let is_available =
            |node: &NodeId| up.contains(node) || placement.replica_on(*node).is_some();
        placement.is_converged()
            && is_led(*group)
            && nodes.iter().all(is_available)
            && is_majority_up(nodes, up)
    };
    let startable = pending_group_moves(state).into_iter().filter(can_start);
    startable.take(limit.saturating_sub(in_progress)).collect()
}

/// Returns whether a group could commit entries if `voters` were its voters. Otherwise the group
/// must keep its current voters: lowering N must not leave it with only nodes that are down.
pub fn is_majority_up(voters: &BTreeSet<NodeId>, up: &BTreeSet<NodeId>) -> bool {
    plant!(GroupShrinksOntoDownNodes, return true);
    voters.intersection(up).count() >= majority_size(voters.len() as u32) as usize
}
