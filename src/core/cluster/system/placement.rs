//! The placement of a shard's Raft group: its replicas, their IDs and their nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::plant;
use crate::types::{LogIndex, NodeId, ReplicaId};

/// The placement that the planner chose for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GroupTarget {
    /// The nodes that should have a replica.
    pub(super) nodes: BTreeSet<NodeId>,
    /// The preferred leader, which is one of `nodes`.
    pub(super) leader: NodeId,
}

/// Allocates the next replica ID. IDs are never reused.
pub(super) fn allocate_replica_id(next: &mut ReplicaId) -> ReplicaId {
    let id = *next;
    *next = ReplicaId(id.0 + 1);
    id
}

/// The desired placement of a Raft group's replicas.
///
/// Invariant: no two replicas of a group are on the same node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPlacement {
    /// The replicas that the group should have, each with the node that hosts it. The group's Raft
    /// membership may differ until `is_converged` returns true.
    pub replicas: BTreeMap<ReplicaId, NodeId>,
    /// The replicas that the group was created with. Each of them starts with this set as its Raft
    /// membership, no matter how late its node learns about the group. Any other replica starts
    /// with an empty membership and waits for the leader to add it to the group.
    pub initial_replicas: BTreeMap<ReplicaId, NodeId>,
    /// The version of this placement: the index of the system log entry that last changed it.
    pub generation: u64,
    /// The latest value of `generation` for which the group's leader has reported its Raft
    /// membership change as committed.
    ///
    /// While this is less than `generation`, replicas that were removed from the placement may
    /// still be needed.
    pub(crate) converged_generation: u64,
    /// The replica from which the group was last recovered after it permanently lost its majority.
    /// `None` if the group has never been recovered.
    pub survivor: Option<ReplicaId>,
    /// The node that should lead the group. It is one of the target nodes, so it may not have a
    /// replica yet.
    pub preferred_leader: NodeId,
    /// While the group grows: the fewest voters that it may still have.
    pub(super) growing_from: Option<u32>,
    /// The nodes that the planner chose, if they differ from the nodes of `replicas`.
    pub(super) pending_target: Option<BTreeSet<NodeId>>,
    /// Until the group converges: the nodes of its earlier placements, which may still be voters.
    pub(super) former_nodes: BTreeSet<NodeId>,
}

impl GroupPlacement {
    /// Returns whether the Raft group has committed the membership change to this placement.
    pub fn is_converged(&self) -> bool {
        self.converged_generation == self.generation
    }

    /// Returns the number of voters that the group is known to have. It is less than the number of
    /// assigned replicas until the group has committed their addition.
    pub fn guaranteed_voters(&self) -> u32 {
        self.growing_from.unwrap_or(self.replicas.len() as u32)
    }

    /// Returns the sets of nodes of which the group may need a majority: the assigned nodes, and
    /// until the group converges, the nodes of its earlier placements.
    pub fn possible_voter_sets(&self) -> Vec<Vec<NodeId>> {
        let sets = [Vec::from_iter(self.nodes()), self.former_nodes.iter().copied().collect()];
        sets.into_iter().filter(|nodes| !nodes.is_empty()).collect()
    }

    /// Records that the Raft group has committed the membership change to this placement.
    pub(super) fn mark_converged(&mut self) {
        self.converged_generation = self.generation;
        self.growing_from = None;
        self.former_nodes.clear();
    }

    /// Records that the group has `voters` voters until it converges on the assigned replicas.
    fn set_voters_until_converged(&mut self, voters: u32) {
        self.growing_from = (voters < self.replicas.len() as u32).then_some(voters);
    }

    /// Creates the initial placement of a Raft group, with a new replica ID on each target node.
    pub(super) fn create(
        target: &GroupTarget,
        index: LogIndex,
        next: &mut ReplicaId,
    ) -> GroupPlacement {
        let initial_replicas: BTreeMap<ReplicaId, NodeId> =
            target.nodes.iter().map(|node| (allocate_replica_id(next), *node)).collect();
        GroupPlacement {
            replicas: initial_replicas.clone(),
            initial_replicas,
            generation: index.0,
            converged_generation: index.0,
            survivor: None,
            preferred_leader: target.leader,
            growing_from: None,
            pending_target: None,
            former_nodes: BTreeSet::new(),
        }
    }

    /// Returns the nodes that host the group's replicas once it has finished moving.
    pub fn target_nodes(&self) -> BTreeSet<NodeId> {
        self.pending_target.clone().unwrap_or_else(|| self.nodes())
    }

    /// Returns whether the group has a move that is in progress or has not started yet.
    pub fn is_moving(&self) -> bool {
        !self.is_converged() || self.pending_target.is_some()
    }

    /// Records the planner's choice. The replicas change later, when the group starts its move.
    pub(super) fn set_target(&mut self, target: GroupTarget) {
        self.preferred_leader = target.leader;
        self.set_target_nodes(target.nodes);
    }

    fn set_target_nodes(&mut self, nodes: BTreeSet<NodeId>) {
        self.pending_target = (nodes != self.nodes()).then_some(nodes);
    }

    /// Returns the nodes that should host a replica of the group. Each hosts exactly one.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.replicas.values().copied().collect()
    }

    /// Returns the ID of the replica that this placement assigns to `node`, or `None` if it assigns
    /// none.
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().find(|(_, host)| **host == node).map(|(replica, _)| *replica)
    }

    /// Moves the group to the given nodes. Nodes that already have a replica keep its ID, and the
    /// others get new IDs.
    pub(super) fn move_to(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        index: LogIndex,
        next: &mut ReplicaId,
    ) {
        let current = self.nodes();
        if current == *nodes {
            return;
        }
        let voters = self.guaranteed_voters();
        let target = self.target_nodes();
        self.former_nodes.extend(&current);
        plant!(ReusedReplicaId, let current = planted::reuse_replica_ids(self, nodes));
        self.replicas.retain(|_, node| nodes.contains(node));
        for node in nodes.difference(&current) {
            self.replicas.insert(allocate_replica_id(next), *node);
        }
        self.set_voters_until_converged(voters);
        self.set_target_nodes(target);
        self.generation = index.0;
    }

    /// Returns whether the group's last forced recovery used the replica on this node, and that
    /// replica is still part of the placement.
    pub fn is_recovered_from(&self, node: NodeId) -> bool {
        self.survivor.is_some_and(|survivor| self.replica_on(node) == Some(survivor))
    }

    /// Starts a forced recovery of the group from the data on `node`. All replicas get new IDs, so
    /// that the previous replicas cannot take part in the recovered group.
    pub(super) fn start_forced_recovery(
        &mut self,
        node: NodeId,
        index: LogIndex,
        next: &mut ReplicaId,
    ) {
        let target = self.target_nodes();
        let nodes: BTreeSet<NodeId> = self.nodes().into_iter().chain([node]).collect();
        self.replicas = nodes.into_iter().map(|node| (allocate_replica_id(next), node)).collect();
        self.survivor = self.replica_on(node);
        self.set_voters_until_converged(1);
        self.set_target_nodes(target);
        self.former_nodes = BTreeSet::from([node]);
        self.generation = index.0;
    }

    /// Gives the replica on `node` a new ID, if the node has a replica. Called when the node has
    /// lost its Raft state, after which the old ID must not be used.
    pub(super) fn renew_replica_id(&mut self, node: NodeId, index: LogIndex, next: &mut ReplicaId) {
        plant!(ReusedReplicaId, return);
        if let Some(replica) = self.replica_on(node) {
            self.replicas.remove(&replica);
            self.replicas.insert(allocate_replica_id(next), node);
            self.generation = index.0;
        }
    }
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    /// Gives the replica IDs of the removed nodes to the added ones. Returns the resulting nodes.
    pub(super) fn reuse_replica_ids(
        placement: &mut GroupPlacement,
        nodes: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let current = placement.nodes();
        let removed = placement.replicas.values_mut().rev().filter(|node| !nodes.contains(&**node));
        removed.zip(nodes.difference(&current)).for_each(|(old, new)| *old = *new);
        placement.nodes()
    }
}
