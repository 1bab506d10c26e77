//! Chooses a node for clients that connect to only one node at a time.
//!
//! Every node serves every request, so the choice affects only availability and latency. It uses
//! this node's own view of the cluster, and needs no I/O. Nodes that have the same view choose the
//! same node. See `docs/internals/redis.md`.

pub mod addresses;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::planner::leader_preference_order;
use coterie_core::cluster::system::state::RingState;
use coterie_core::kv::RequestError;
use coterie_core::types::{GroupId, NodeId};

use crate::dispatcher::ClusterComponents;
use crate::quorum::rebalance::is_about_to_leave;
use crate::service::cluster::{ClusterService, reachable_members};
use crate::service::endpoints::addresses::ClientAddresses;

/// A node to which clients can connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The node's ID.
    pub id: NodeId,
    /// The address at which the caller reaches the node.
    pub address: SocketAddr,
}

/// A snapshot of the nodes that can serve clients, as this node sees them.
pub struct Endpoints<'a> {
    attached: &'a ClusterComponents,
    state: Arc<SystemState>,
    reachable: BTreeSet<NodeId>,
    healthy: BTreeSet<NodeId>,
    addresses: ClientAddresses<'a>,
}

impl<'a> Endpoints<'a> {
    /// Takes a snapshot.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] if this node is starting or does not belong to a cluster.
    pub fn new(cluster: &'a ClusterService) -> Result<Self, RequestError> {
        let attached = cluster.require_cluster_components()?;
        let state = cluster.require_system_state()?;
        let topology = attached.topology.load();
        let reachable = reachable_members(attached);
        let mut healthy = &reachable - &topology.drained;
        healthy.retain(|id| !is_about_to_leave(&state, *id));
        if !topology.are_all_disks_stalled() {
            healthy = &healthy - &topology.stalled;
        }
        let addresses = ClientAddresses::new(cluster, None);
        Ok(Endpoints { attached, state, reachable, healthy, addresses })
    }

    /// Restricts the snapshot to the nodes that have an address in `addresses`.
    pub fn reachable_at(mut self, addresses: ClientAddresses<'a>) -> Self {
        let members = self.state.members();
        let has_address = |id| members.get(&id).and_then(|it| addresses.of(id, &it.member));
        self.healthy.retain(|id| has_address(*id).is_some());
        Endpoints { addresses, ..self }
    }

    /// Returns the nodes that are reachable, have a working disk, and are neither drained nor about
    /// to leave.
    pub fn healthy(&self) -> impl Iterator<Item = Endpoint> {
        self.healthy.iter().filter_map(|id| self.endpoint(*id))
    }

    /// Returns whether the keyspace exists.
    pub fn has_keyspace(&self, keyspace: &str) -> bool {
        self.state.keyspace_named(keyspace).is_some_and(|keyspace| keyspace.is_visible())
    }

    /// Returns the best healthy node for the clients of a keyspace, which does not have to exist.
    /// Returns `None` if there is none, or if this node [is cut off](Self::is_cut_off).
    pub fn best_for(&self, keyspace: &str) -> Option<Endpoint> {
        if self.is_cut_off(keyspace) {
            return None;
        }
        let replica = self.only_shard(keyspace).and_then(|shard| self.best_replica(shard));
        self.endpoint(replica.or_else(|| self.best_member())?)
    }

    /// Returns whether this node reaches too few nodes to serve the keyspace. Its clients may then
    /// have more success with a node that this one cannot reach.
    pub fn is_cut_off(&self, keyspace: &str) -> bool {
        let count_reachable =
            |nodes: &[NodeId]| nodes.iter().filter(|id| self.reachable.contains(id)).count();
        let shard = self.only_shard(keyspace);
        if let Some(placement) = shard.and_then(|shard| self.state.groups().get(&shard)) {
            let voter_sets = placement.possible_voter_sets();
            return voter_sets.iter().all(|voters| 2 * count_reachable(voters) <= voters.len());
        }
        // Other keyspaces can be partly available, and an isolated region can serve local quorums.
        let members: Vec<NodeId> = self.state.members().keys().copied().collect();
        let region = members.iter().copied().filter(|id| self.is_in_local_region(*id)).collect();
        [members, region].iter().all(|nodes| 2 * count_reachable(nodes) < nodes.len())
    }

    /// Returns the Raft group of a strong keyspace that has exactly one shard.
    fn only_shard(&self, keyspace: &str) -> Option<GroupId> {
        let mut shards = self.state.keyspace_named(keyspace).filter(|it| it.is_visible())?.groups();
        shards.next().filter(|_| shards.next().is_none())
    }

    /// Returns the shard's leader, or else the replica that leader balancing will choose.
    fn best_replica(&self, shard: GroupId) -> Option<NodeId> {
        let replicas = self.state.groups().get(&shard)?.nodes();
        // A node without a replica learns about the leader only from its own requests, so what it
        // knows can be arbitrarily old.
        let has_replica = replicas.contains(&self.attached.ownership.local_id);
        let leader = self.attached.groups.gateway.known_leader_of(shard).filter(|_| has_replica);
        let successors = leader_preference_order(&self.state, shard, replicas);
        leader.into_iter().chain(successors).find(|id| self.healthy.contains(id))
    }

    /// Returns a healthy node, if possible one that is in this region and on the ring. The leader
    /// of the system group is preferred, because a node that is still starting cannot be that leader.
    fn best_member(&self) -> Option<NodeId> {
        let leader = self.attached.groups.gateway.known_leader_of(GroupId::SYSTEM);
        let members = self.state.members().iter().filter(|(id, _)| self.healthy.contains(id));
        let best = members.max_by_key(|(id, member)| {
            let is_on_ring = member.ring_state == RingState::Active;
            (self.is_in_local_region(**id), is_on_ring, leader == Some(**id))
        });
        best.map(|(id, _)| *id)
    }

    fn is_in_local_region(&self, id: NodeId) -> bool {
        self.state.region_of(id) == self.state.region_of(self.attached.ownership.local_id)
    }

    fn endpoint(&self, id: NodeId) -> Option<Endpoint> {
        let address = self.addresses.of(id, &self.state.members().get(&id)?.member)?;
        Some(Endpoint { id, address })
    }
}
