//! What the node that collects the reports knows about the cluster by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::types::{GroupId, NodeId};

use crate::topology::Topology;

/// A snapshot of one node's view of the cluster.
pub(crate) struct LocalView {
    pub(crate) local_id: NodeId,
    pub(crate) topology: Arc<Topology>,
    /// The system state on this node's disk, if it has one yet.
    pub(crate) durable_state: Option<Arc<SystemState>>,
    /// The name of each member.
    pub(crate) names: BTreeMap<NodeId, String>,
    /// Whether the cluster is still waiting for its first nodes, and therefore serves no keys.
    pub(crate) is_forming: bool,
    /// The members that are copying back data that they have lost.
    pub(crate) refilling: BTreeSet<NodeId>,
    /// The members that have the key of the built-in CA, or `None` if that CA is not used.
    pub(crate) ca_key_holders: Option<BTreeSet<NodeId>>,
    /// Whether the members have announced their CA keys, so that `ca_key_holders` is complete.
    pub(crate) are_ca_keys_announced: bool,
    /// Whether fallback nodes count toward a write quorum.
    pub(crate) sloppy: bool,
    /// The Raft groups in which this node's replica has been without a leader for too long.
    pub(crate) leaderless: BTreeSet<GroupId>,
}

impl LocalView {
    /// Returns the system state by which keyspaces and shards are judged.
    pub(super) fn state(&self) -> &SystemState {
        self.durable_state.as_deref().unwrap_or(&self.topology.state)
    }

    /// Returns the members whose disk is full or stalled, according to gossip.
    pub(super) fn disk_faults(&self) -> BTreeSet<NodeId> {
        &self.topology.full | &self.topology.stalled
    }

    /// Returns the names of `nodes` in alphabetical order. A node that is not a member has its ID.
    pub(super) fn sorted_names(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        let name = |id: &NodeId| self.names.get(id).cloned().unwrap_or_else(|| id.to_string());
        let mut names: Vec<String> = nodes.iter().map(name).collect();
        names.sort_unstable();
        names
    }
}
