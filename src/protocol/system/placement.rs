//! Which replicas a partition's group consists of, and the numbers that they bear.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::protocol::planted::{Planted, planted};
use crate::types::{LogIndex, NodeId, ReplicaId};

/// Hands out the next replica id: each only once.
pub(super) fn fresh(next: &mut ReplicaId) -> ReplicaId {
    let fresh = *next;
    *next = ReplicaId(fresh.0 + 1);
    fresh
}

/// Where a group's replicas are to be.
///
/// Invariant: no two replicas of a group are on the same node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub replicas: BTreeMap<ReplicaId, NodeId>,
    /// Those that it was created with. Such a replica begins with all of them as its membership,
    /// however late its node hears of it; any other begins knowing nobody, and waits to be told.
    pub founders: BTreeMap<ReplicaId, NodeId>,
    /// The index of the system entry that last ordered it.
    pub generation: u64,
    /// The generation that the group itself consists of, as its leader has told: until it is the
    /// one above, replicas that have lost their place may still be needed.
    #[serde(default)]
    pub followed: u64,
    /// The replica that began the group's present life alone, after most of the others were lost
    /// for good; `None` in the first life.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survivor: Option<ReplicaId>,
}

impl Placement {
    /// Whether the group consists of what was ordered last.
    pub fn is_followed(&self) -> bool {
        self.followed == self.generation
    }

    pub(super) fn create(
        nodes: &BTreeSet<NodeId>,
        index: LogIndex,
        next: &mut ReplicaId,
    ) -> Placement {
        let founders: BTreeMap<ReplicaId, NodeId> =
            nodes.iter().map(|node| (fresh(next), *node)).collect();
        let generation = index.0;
        let replicas = founders.clone();
        let followed = generation;
        Placement { replicas, founders, generation, followed, survivor: None }
    }

    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.replicas.values().copied().collect()
    }

    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().find(|(_, on)| **on == node).map(|(replica, _)| *replica)
    }

    /// Moves the group to these nodes: those that have a replica keep it, the others get one that
    /// was never there before.
    pub(super) fn reorder(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        index: LogIndex,
        next: &mut ReplicaId,
    ) {
        let had = self.nodes();
        if had == *nodes {
            return;
        }
        let gone = self.replicas.iter().filter(|(_, node)| !nodes.contains(node));
        let mut gone: Vec<ReplicaId> = gone.map(|(replica, _)| *replica).collect();
        self.replicas.retain(|_, node| nodes.contains(node));
        for node in nodes.difference(&had) {
            let reused = if planted(Planted::ReusedReplicaId) { gone.pop() } else { None };
            self.replicas.insert(reused.unwrap_or_else(|| fresh(next)), *node);
        }
        self.generation = index.0;
    }

    /// Whether the group's present life began on this node, whose replica is still wanted.
    pub fn goes_on_from(&self, node: NodeId) -> bool {
        self.survivor.is_some_and(|survivor| self.replica_on(node) == Some(survivor))
    }

    /// Begins the group's next life on this node. All replicas get other numbers, so that former
    /// ones have no part in it.
    pub(super) fn recover(&mut self, node: NodeId, index: LogIndex, next: &mut ReplicaId) {
        let nodes: BTreeSet<NodeId> = self.nodes().into_iter().chain([node]).collect();
        self.replicas = nodes.into_iter().map(|node| (fresh(next), node)).collect();
        self.survivor = self.replica_on(node);
        self.generation = index.0;
    }

    /// Gives the node's replica another number, if it has one: the old one has lost its memory.
    pub(super) fn renew(&mut self, node: NodeId, index: LogIndex, next: &mut ReplicaId) {
        if let Some(replica) = self.replica_on(node)
            && !planted(Planted::ReusedReplicaId)
        {
            self.replicas.remove(&replica);
            self.replicas.insert(fresh(next), node);
            self.generation = index.0;
        }
    }
}
