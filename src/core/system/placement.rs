//! The placement of a partition's Raft group: its replicas, their IDs and their nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::plant;
use crate::types::{LogIndex, NodeId, ReplicaId};

/// Allocates the next replica ID. IDs are never reused.
pub(super) fn allocate_replica_id(next: &mut ReplicaId) -> ReplicaId {
    let id = *next;
    *next = ReplicaId(id.0 + 1);
    id
}

/// The desired placement of a Raft group's replicas.
///
/// Invariant: no two replicas of a group are on the same node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
}

impl GroupPlacement {
    /// Returns whether the Raft group has committed the membership change to this placement.
    pub fn is_converged(&self) -> bool {
        self.converged_generation == self.generation
    }

    /// Creates the initial placement of a Raft group, with a new replica ID on each of `nodes`.
    pub(super) fn create(
        nodes: &BTreeSet<NodeId>,
        index: LogIndex,
        next: &mut ReplicaId,
    ) -> GroupPlacement {
        let initial_replicas: BTreeMap<ReplicaId, NodeId> =
            nodes.iter().map(|node| (allocate_replica_id(next), *node)).collect();
        let generation = index.0;
        let replicas = initial_replicas.clone();
        let converged_generation = generation;
        GroupPlacement {
            replicas,
            initial_replicas,
            generation,
            converged_generation,
            survivor: None,
        }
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
        plant!(ReusedReplicaId, let current = {
            let removed = self.replicas.values_mut().rev().filter(|node| !nodes.contains(&**node));
            removed.zip(nodes.difference(&current)).for_each(|(old, new)| *old = *new);
            self.nodes()
        });
        self.replicas.retain(|_, node| nodes.contains(node));
        for node in nodes.difference(&current) {
            self.replicas.insert(allocate_replica_id(next), *node);
        }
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
        let nodes: BTreeSet<NodeId> = self.nodes().into_iter().chain([node]).collect();
        self.replicas = nodes.into_iter().map(|node| (allocate_replica_id(next), node)).collect();
        self.survivor = self.replica_on(node);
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
