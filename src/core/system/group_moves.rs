//! Finds the partition Raft groups that need to move because their replicas are not on the nodes
//! that the ring assigns to them.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::system::placement::GroupPlacement;
use crate::system::state::SystemState;
use crate::types::{GroupId, NodeId};

/// A pending move of a Raft group to the nodes that the ring assigns to the group. The fields are
/// the arguments of the [`PlaceGroup`](crate::system::SystemCommand::PlaceGroup) command
/// that performs the move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMove {
    /// The partition Raft group whose replicas are not on the nodes that the ring assigns to it.
    pub group: GroupId,
    /// The generation (version) of the group's placement on which this move is based. The move is
    /// rejected if the placement has changed since.
    pub expected_generation: u64,
    /// All nodes that should have a replica.
    pub nodes: BTreeSet<NodeId>,
}

/// Returns a move for each misplaced Raft group. A group is misplaced if its replicas are not on
/// exactly the nodes that the target ring assigns to it. Under-replicated groups come first.
pub fn pending_group_moves(state: &SystemState) -> Vec<GroupMove> {
    let Some(ring) =
        state.strong_keyspace_replication_factor().map(|factor| state.build_target_ring(factor))
    else {
        return Vec::new();
    };
    let candidate = state.groups().iter().map(|(group, placement)| {
        let nodes = ring.owners(group.partition());
        let expected_generation = placement.generation;
        (placement, GroupMove { group: *group, expected_generation, nodes })
    });
    let mut pending: Vec<(&GroupPlacement, GroupMove)> =
        candidate.filter(|(placement, candidate)| candidate.nodes != placement.nodes()).collect();
    pending.sort_by_key(|(placement, _)| placement.replicas.len());
    pending.into_iter().map(|(_, group_move)| group_move).collect()
}
