//! Looks up the nodes that store a key.

use crate::node::context::status::{KeyOwners, PreferenceListEntryView};
use crate::node::service::call::ResolvedKeyspace;
use crate::node::service::{ClusterComponents, Node};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::ring::{tagged_token_of, token_of};
use crate::types::{GroupId, Key, KeyspaceId, NodeId, PartitionId, Token};

impl Node {
    /// Returns the owners of a key in the default keyspace. The list is empty before the node has
    /// joined.
    pub fn owners(&self, key: &Key) -> KeyOwners {
        match self.dispatcher.attached.get() {
            Some(attached) => attached.owners_in_quorum_keyspace(KeyspaceId::DEFAULT, key),
            None => build_key_owners(key, token_of(key), PartitionId(0), Vec::new()),
        }
    }

    /// Returns the owners of a key in the keyspace that `options` names.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined, or
    /// [`RequestError::UnknownKeyspace`].
    pub async fn owners_in_keyspace(
        &self,
        key: &Key,
        mut options: RequestOptions,
    ) -> Result<KeyOwners, RequestError> {
        let attached = self.require_cluster_components()?;
        Ok(match self.resolve_keyspace(attached, &mut options).await?.0 {
            ResolvedKeyspace::Quorum(keyspace) => attached.owners_in_quorum_keyspace(keyspace, key),
            ResolvedKeyspace::Strong(_) => attached.owners_in_strong_keyspace(key),
        })
    }
}

impl ClusterComponents {
    /// Returns the owners of a key in a quorum keyspace: first the primaries that serve its reads,
    /// then the fallback nodes.
    fn owners_in_quorum_keyspace(&self, keyspace: KeyspaceId, key: &Key) -> KeyOwners {
        let topology = self.topology.load();
        let partition = topology.ring.partition_of(key);
        let placement = topology.placement(keyspace);
        let ring =
            placement.map_or(&*topology.ring, |placement| placement.ring_for_reads(partition));
        let primaries = ring.primaries(partition).iter().map(|node| (*node, "primary"));
        let owners = primaries.chain(ring.fallback_nodes(partition).map(|node| (node, "fallback")));
        build_key_owners(key, token_of(key), partition, self.owner_views(owners))
    }

    /// Returns the voters of the key's Raft group, with the leader first.
    pub(crate) fn owners_in_strong_keyspace(&self, key: &Key) -> KeyOwners {
        let partition = self.topology.load().ring.partitioning().partition_for_tagged_key(key);
        let group = GroupId::from_partition(partition);
        let leader = self.groups.gateway.known_leader_of(group);
        let state = self.groups.gateway.durable_system_state();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let voters = placement.iter().flat_map(|placement| placement.replicas.values());
        let role = |node: &NodeId| if Some(*node) == leader { "leader" } else { "voter" };
        let mut owners: Vec<(NodeId, &str)> = voters.map(|node| (*node, role(node))).collect();
        owners.sort_by_key(|(node, role)| (*role, *node));
        build_key_owners(key, tagged_token_of(key), partition, self.owner_views(owners.into_iter()))
    }

    /// Builds the status entry of each given node, with its role for the key. Nodes that are not
    /// members are skipped.
    pub(crate) fn owner_views(
        &self,
        owners: impl Iterator<Item = (NodeId, &'static str)>,
    ) -> Vec<PreferenceListEntryView> {
        let set = self.members.member_set();
        let owner = |(node, role)| {
            let member = set.get(node)?;
            Some(PreferenceListEntryView {
                node_id: node,
                name: member.name.clone(),
                role,
                state: self.members.liveness(node).name().to_owned(),
                client_address: member.client_address,
            })
        };
        owners.filter_map(owner).collect()
    }
}

fn build_key_owners(
    key: &Key,
    token: Token,
    partition: PartitionId,
    owners: Vec<PreferenceListEntryView>,
) -> KeyOwners {
    KeyOwners { key: key.to_string(), token, partition, owners }
}
