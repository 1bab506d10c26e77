//! Where a key lies.

use crate::node::context::status::{KeyOwners, OwnerView};
use crate::node::service::call::Target;
use crate::node::service::{Attached, Node};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::ring::{tagged_token_of, token_of};
use crate::types::{GroupId, Key, KeyspaceId, NodeId, PartitionId, Token};

impl Node {
    /// Where a key of the default keyspace lies; nowhere before the node has joined.
    pub fn owners(&self, key: &Key) -> KeyOwners {
        match self.dispatcher.attached.get() {
            Some(attached) => attached.quorum_owners(KeyspaceId::DEFAULT, key),
            None => view(key, token_of(key), PartitionId(0), Vec::new()),
        }
    }

    /// Where a key lies of the keyspace that the options name.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined; [`RequestError::UnknownKeyspace`].
    pub async fn owners_in(
        &self,
        key: &Key,
        mut options: RequestOptions,
    ) -> Result<KeyOwners, RequestError> {
        let attached = self.attached()?;
        Ok(match self.resolve(attached, &mut options).await?.0 {
            Target::Quorum(keyspace) => attached.quorum_owners(keyspace, key),
            Target::Strong(_) => attached.strong_owners(key),
        })
    }
}

impl Attached {
    /// The owners that answer reads, and those that stand in for them.
    fn quorum_owners(&self, keyspace: KeyspaceId, key: &Key) -> KeyOwners {
        let topology = self.topology.load();
        let partition = topology.ring.partition_of(key);
        let placement = topology.placement(keyspace);
        let ring = placement.map_or(&*topology.ring, |placement| placement.read_ring(partition));
        let primaries = ring.primaries(partition).iter().map(|node| (*node, "primary"));
        let owners = primaries.chain(ring.fallbacks(partition).map(|node| (node, "fallback")));
        view(key, token_of(key), partition, self.known(owners))
    }

    /// The replicas of the key's group, its leader first.
    pub(crate) fn strong_owners(&self, key: &Key) -> KeyOwners {
        let partition = self.topology.load().ring.partitioning().of_tagged(key);
        let group = GroupId::of(partition);
        let leader = self.groups.gateway.leader(group);
        let state = self.groups.gateway.system();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let voters = placement.iter().flat_map(|placement| placement.replicas.values());
        let role = |node: &NodeId| if Some(*node) == leader { "leader" } else { "voter" };
        let mut owners: Vec<(NodeId, &str)> = voters.map(|node| (*node, role(node))).collect();
        owners.sort_by_key(|(node, role)| (*role, *node));
        view(key, tagged_token_of(key), partition, self.known(owners.into_iter()))
    }

    /// The members among these nodes, each with its role.
    pub(crate) fn known(
        &self,
        owners: impl Iterator<Item = (NodeId, &'static str)>,
    ) -> Vec<OwnerView> {
        let set = self.members.set();
        let owner = |(node, role)| {
            let member = set.get(node)?;
            Some(OwnerView {
                node_id: node,
                name: member.name.clone(),
                role,
                state: self.members.state(node).name().to_owned(),
                client_address: member.client_address,
            })
        };
        owners.filter_map(owner).collect()
    }
}

fn view(key: &Key, token: Token, partition: PartitionId, owners: Vec<OwnerView>) -> KeyOwners {
    KeyOwners { key: key.to_string(), token, partition, owners }
}
