//! The compact JSON encoding of the placements of all groups.
//!
//! The whole system state is written for every change, and placements are most of it in a cluster
//! with many strong keyspaces. A placement is therefore encoded as an array instead of an object,
//! with indexes into a table of nodes instead of node IDs. It takes about 50 bytes with N = 3.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::cluster::system::placement::GroupPlacement;
use crate::types::{GroupId, NodeId, ReplicaId};

/// An index into [`EncodedGroups::nodes`].
type NodeIndex = usize;

#[derive(Serialize, Deserialize)]
struct EncodedGroups {
    nodes: Vec<NodeId>,
    placements: BTreeMap<GroupId, EncodedPlacement>,
}

/// The replicas, the preferred leader, the generation, and the remaining fields.
#[derive(Serialize, Deserialize)]
struct EncodedPlacement(Vec<(ReplicaId, NodeIndex)>, NodeIndex, u64, EncodedChanges);

/// The fields of a placement that are absent until the group moves or is recovered.
#[derive(Serialize, Deserialize)]
struct EncodedChanges {
    /// Absent if equal to the replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial: Option<Vec<(ReplicaId, NodeIndex)>>,
    /// Absent if equal to the generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    converged: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    survivor: Option<ReplicaId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    growing_from: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<Vec<NodeIndex>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former: Vec<NodeIndex>,
}

/// Assigns indexes to nodes in the order of their first use.
#[derive(Default)]
struct NodeTable {
    nodes: Vec<NodeId>,
    indexes: BTreeMap<NodeId, NodeIndex>,
}

impl NodeTable {
    fn index_of(&mut self, node: NodeId) -> NodeIndex {
        *self.indexes.entry(node).or_insert_with(|| {
            self.nodes.push(node);
            self.nodes.len() - 1
        })
    }

    fn encode_nodes(&mut self, nodes: &BTreeSet<NodeId>) -> Vec<NodeIndex> {
        nodes.iter().map(|node| self.index_of(*node)).collect()
    }

    fn encode_replicas(
        &mut self,
        replicas: &BTreeMap<ReplicaId, NodeId>,
    ) -> Vec<(ReplicaId, NodeIndex)> {
        replicas.iter().map(|(replica, node)| (*replica, self.index_of(*node))).collect()
    }

    fn encode_placement(&mut self, placement: &GroupPlacement) -> EncodedPlacement {
        let replicas = self.encode_replicas(&placement.replicas);
        let has_moved = placement.initial_replicas != placement.replicas;
        let changes = EncodedChanges {
            initial: has_moved.then(|| self.encode_replicas(&placement.initial_replicas)),
            converged: (!placement.is_converged()).then_some(placement.converged_generation),
            survivor: placement.survivor,
            growing_from: placement.growing_from,
            target: placement.pending_target.as_ref().map(|nodes| self.encode_nodes(nodes)),
            former: self.encode_nodes(&placement.former_nodes),
        };
        let leader = self.index_of(placement.preferred_leader);
        EncodedPlacement(replicas, leader, placement.generation, changes)
    }
}

/// Returns `None` if a node index is not in `table`.
fn decode_placement(encoded: EncodedPlacement, table: &[NodeId]) -> Option<GroupPlacement> {
    let EncodedPlacement(replicas, leader, generation, changes) = encoded;
    let decode_nodes = |nodes: Vec<NodeIndex>| -> Option<BTreeSet<NodeId>> {
        nodes.into_iter().map(|node| table.get(node).copied()).collect()
    };
    let decode_replicas = |all: &[(ReplicaId, NodeIndex)]| -> Option<BTreeMap<ReplicaId, NodeId>> {
        all.iter().map(|(replica, node)| Some((*replica, *table.get(*node)?))).collect()
    };
    let pending_target = match changes.target {
        Some(nodes) => Some(decode_nodes(nodes)?),
        None => None,
    };
    Some(GroupPlacement {
        replicas: decode_replicas(&replicas)?,
        initial_replicas: decode_replicas(changes.initial.as_ref().unwrap_or(&replicas))?,
        generation,
        converged_generation: changes.converged.unwrap_or(generation),
        survivor: changes.survivor,
        preferred_leader: *table.get(leader)?,
        growing_from: changes.growing_from,
        pending_target,
        former_nodes: decode_nodes(changes.former)?,
    })
}

pub(super) fn serialize<S: Serializer>(
    groups: &BTreeMap<GroupId, GroupPlacement>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut table = NodeTable::default();
    let placements =
        groups.iter().map(|(id, placement)| (*id, table.encode_placement(placement))).collect();
    EncodedGroups { nodes: table.nodes, placements }.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<GroupId, GroupPlacement>, D::Error> {
    let EncodedGroups { nodes, placements } = EncodedGroups::deserialize(deserializer)?;
    let decode =
        |(id, encoded): (GroupId, EncodedPlacement)| match decode_placement(encoded, &nodes) {
            Some(placement) => Ok((id, placement)),
            None => {
                Err(de::Error::custom(format!("the placement of group {id} has an unknown node")))
            }
        };
    placements.into_iter().map(decode).collect()
}
