//! Looks up the nodes that store a key, and reads each replica's copy for `coterie inspect`.
//!
//! In a quorum keyspace, the copies are fetched with ordinary replica reads. These reads bypass the
//! quorum coordinator and therefore trigger no read repair. In a strong keyspace, the copies are
//! fetched with stale reads that have no staleness limit, so each replica responds with the state
//! that it has applied from its Raft log so far.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::kv::inspection::{
    CopyState, KeyCopyResponse, KeyCopyView, KeyInspector, summarize_copies,
};
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::{
    DataOrVersion, GroupRequest, GroupResponse, Message, Read, ReadMode, ReplicaReadResult,
    ReplicaRejection,
};
use coterie_core::quorum::gate::Origin;
use coterie_core::ring::token_of;
use coterie_core::shard::ForwardRejection;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, KeyspaceId, NodeId, PartitionId, Token};
use futures_util::future::join_all;

use crate::dispatcher::ClusterComponents;
use crate::replica::{KeyLookup, LocalNode};
use crate::service::audit::DataAccess;
use crate::service::cluster::ClusterService;
use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace, Scope};
use crate::telemetry::OperationKind;
use crate::topology::WriteRings;

/// The token, partition and preference list of a key.
#[derive(Clone, Debug)]
pub struct KeyOwners {
    /// The key.
    pub key: Key,
    /// The key's position on the hash ring.
    pub token: Token,
    /// The partition or shard that contains the key, or 0 if this node has not joined a cluster
    /// yet.
    pub partition: PartitionId,
    /// The name of the key's Raft group, or `None` in a quorum keyspace.
    pub group: Option<String>,
    /// The preference list. In a quorum keyspace, the primaries are followed by the fallback nodes.
    /// In a strong keyspace, it holds the voters of the shard's Raft group, with the leader
    /// first if it is known. Empty if this node has not joined a cluster yet.
    pub owners: Vec<PreferenceListEntryView>,
}

impl KeyOwners {
    fn new(key: &Key, partition: PartitionId, owners: Vec<PreferenceListEntryView>) -> KeyOwners {
        KeyOwners { key: key.clone(), token: token_of(key), partition, group: None, owners }
    }
}

/// One entry of a preference list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreferenceListEntryView {
    /// The ID of the cluster member that this entry describes.
    pub node_id: NodeId,
    /// The member's human-readable node name.
    pub name: String,
    /// The member's role for the key: `primary` or `fallback` in a quorum keyspace, and `leader` or
    /// `voter` in a strong keyspace. While a partition is being transferred, a key inspection can
    /// also report `joining` or `leaving`.
    pub role: &'static str,
    /// The member's liveness, as seen by the node that handled the request.
    pub state: String,
    /// The address at which the member accepts client requests.
    pub client_address: SocketAddr,
    /// The member's region, or empty if it has none.
    pub region: String,
}

/// The copies of one key on all its replicas.
pub struct KeyInspection {
    /// The mode of the key's keyspace.
    pub mode: Mode,
    /// The partition or shard that contains the key.
    pub partition: PartitionId,
    /// A description of whether the copies agree.
    pub summary: String,
    /// Each replica and its copy of the key.
    pub replicas: Vec<(PreferenceListEntryView, KeyCopyView)>,
}

/// The nodes that hold a key.
struct KeyReplicas {
    partition: PartitionId,
    owners: Vec<PreferenceListEntryView>,
    /// Whether the partition's set of replicas is currently changing.
    is_moving: bool,
}

/// Reports where a key is stored and what each replica holds.
pub struct InspectionService {
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) requests: Arc<RequestService>,
}

impl InspectionService {
    /// Describes each replica's copy of a key. For permissions, rate limits and auditing, an
    /// inspection counts as a read of the key.
    ///
    /// # Errors
    /// Returns an error only if the request fails before any replica is contacted. A replica that
    /// fails to respond is reported in the returned [`KeyInspection`] instead.
    pub async fn inspect_key(
        &self,
        key: &Key,
        options: RequestOptions,
    ) -> Result<KeyInspection, RequestError> {
        let scope =
            Scope::Key { key, access: DataAccess::READ, input_bytes: 0, largest_value_bytes: 0 };
        let described = DataRequest { operation: OperationKind::Inspect, options: &options, scope };
        let inspect = |admitted| self.read_and_compare_replica_copies(admitted, key);
        self.requests.serve(&described, inspect).await
    }

    async fn read_and_compare_replica_copies(
        &self,
        admitted: Admitted<'_>,
        key: &Key,
    ) -> Result<KeyInspection, RequestError> {
        let attached = admitted.attached;
        let keyspace = admitted.keyspace.keyspace_id();
        let mode = admitted.keyspace.mode();
        let KeyReplicas { partition, owners, is_moving } = match &admitted.keyspace {
            ResolvedKeyspace::Quorum(_) => replicas_in_quorum_keyspace(attached, keyspace, key),
            ResolvedKeyspace::Strong(strong) => replicas_in_strong_keyspace(attached, strong, key),
        };
        let lookup = KeyLookup {
            keyspace,
            partition,
            key: key.clone(),
            want: ReadMode::Value,
            origin: Origin::Internal,
            epoch: attached.topology.load().epoch,
            // The copies are only displayed, so outdated ones do no harm.
            floor: Default::default(),
            deadline: admitted.deadline,
        };
        let responses = join_all(
            owners.iter().map(|owner| read_replica_copy(attached, owner.node_id, mode, &lookup)),
        );
        let responses = responses.await;
        let now_ms = self.local.clock.corrected_wall_ms();
        let copies = KeyInspector { mode, merge: keyspace.merge_strategy(), now_ms }
            .compare_copies(responses);
        let size_bytes = copies.iter().filter_map(|copy| copy.size_bytes).max();
        admitted.charge(0, size_bytes.unwrap_or_default() as usize);
        let named: Vec<_> = owners.iter().map(|owner| owner.name.as_str()).zip(&copies).collect();
        let summary = summarize_copies(&named, is_moving);
        let replicas = owners.into_iter().zip(copies).collect();
        Ok(KeyInspection { mode, partition, summary, replicas })
    }

    /// Returns the owners of a key in the default keyspace. The list is empty before the node has
    /// joined.
    pub fn owners(&self, key: &Key) -> KeyOwners {
        match self.cluster.attached() {
            Some(attached) => {
                owners_in_quorum_keyspace(attached, attached.topology.load().default_keyspace, key)
            }
            None => KeyOwners::new(key, PartitionId(0), Vec::new()),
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
        options: RequestOptions,
    ) -> Result<KeyOwners, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        Ok(match self.requests.look_up_keyspace(&options).await? {
            ResolvedKeyspace::Quorum(keyspace) => {
                owners_in_quorum_keyspace(attached, keyspace, key)
            }
            ResolvedKeyspace::Strong(keyspace) => {
                owners_in_strong_keyspace(attached, &keyspace, key)
            }
        })
    }
}

/// Returns the owners of a key in a quorum keyspace: first the primaries that serve its reads,
/// then the fallback nodes.
fn owners_in_quorum_keyspace(
    attached: &ClusterComponents,
    keyspace: KeyspaceId,
    key: &Key,
) -> KeyOwners {
    let topology = attached.topology.load();
    let partition = topology.ring.partition_of(key);
    let placement = topology.placement(keyspace);
    let ring = placement.map_or(&*topology.ring, |placement| placement.ring_for_reads(partition));
    let primaries = ring.primaries(partition).iter().map(|node| (*node, "primary"));
    let owners = primaries.chain(ring.fallback_nodes(partition).map(|node| (node, "fallback")));
    KeyOwners::new(key, partition, owner_views(attached, owners))
}

/// Returns the voters of the key's Raft group, with the leader first.
fn owners_in_strong_keyspace(
    attached: &ClusterComponents,
    keyspace: &Keyspace,
    key: &Key,
) -> KeyOwners {
    let group = keyspace.group_for_key(key).expect("invariant: a strong keyspace has shards");
    let leader = attached.groups.gateway.known_leader_of(group);
    let state = attached.groups.gateway.durable_system_state();
    let placement = state.as_ref().and_then(|state| state.groups().get(&group));
    let voters = placement.iter().flat_map(|placement| placement.replicas.values());
    let role = |node: &NodeId| if Some(*node) == leader { "leader" } else { "voter" };
    let mut owners: Vec<(NodeId, &str)> = voters.map(|node| (*node, role(node))).collect();
    owners.sort_by_key(|(node, role)| (*role, *node));
    KeyOwners {
        group: Some(format!("{}/{}", keyspace.name, group.shard.0)),
        ..KeyOwners::new(key, group.shard, owner_views(attached, owners.into_iter()))
    }
}

/// Builds the status entry of each given node, with its role for the key. Nodes that are not
/// members are skipped.
fn owner_views(
    attached: &ClusterComponents,
    owners: impl Iterator<Item = (NodeId, &'static str)>,
) -> Vec<PreferenceListEntryView> {
    let set = attached.members.member_set();
    let owner = |(node, role)| {
        let member = set.get(node)?;
        Some(PreferenceListEntryView {
            node_id: node,
            name: member.name.clone(),
            role,
            state: attached.members.liveness(node).name().to_owned(),
            client_address: member.client_address,
            region: member.region.clone(),
        })
    };
    owners.filter_map(owner).collect()
}

/// Returns the current owners of the key's partition in a quorum keyspace. While the partition
/// is being transferred, the result also includes the nodes that will become its owners.
fn replicas_in_quorum_keyspace(
    attached: &ClusterComponents,
    keyspace: KeyspaceId,
    key: &Key,
) -> KeyReplicas {
    let topology = attached.topology.load();
    let partition = topology.ring.partition_of(key);
    let placement = topology.placement(keyspace).unwrap_or(topology.default_placement());
    let WriteRings { current, next: pending } = placement.rings_for_writes(partition);
    let current_owners = current.primaries(partition);
    let next_owners = pending.unwrap_or(current).primaries(partition);
    let role = |node| if next_owners.contains(node) { "primary" } else { "leaving" };
    let joining = next_owners
        .iter()
        .filter(|node| !current_owners.contains(node))
        .map(|node| (*node, "joining"));
    let owners =
        owner_views(attached, current_owners.iter().map(|node| (*node, role(node))).chain(joining));
    KeyReplicas { partition, owners, is_moving: pending.is_some() }
}

fn replicas_in_strong_keyspace(
    attached: &ClusterComponents,
    keyspace: &Keyspace,
    key: &Key,
) -> KeyReplicas {
    let found = owners_in_strong_keyspace(attached, keyspace, key);
    let group = GroupId::new(keyspace.id, found.partition);
    let state = attached.groups.gateway.durable_system_state();
    let placement = state.as_ref().and_then(|state| state.groups().get(&group));
    let is_moving = placement.is_some_and(|placement| !placement.is_converged());
    KeyReplicas { partition: found.partition, owners: found.owners, is_moving }
}

/// Reads the versioned value of a key from the replica on `node`, or returns the reason why it
/// cannot be read.
async fn read_replica_copy(
    attached: &ClusterComponents,
    node: NodeId,
    mode: Mode,
    lookup: &KeyLookup,
) -> KeyCopyResponse {
    if !attached.groups.client.is_reachable(node) {
        return Err((CopyState::Unreachable, "the replica's node is not connected".to_owned()));
    }
    let read = async {
        match mode {
            Mode::Quorum => {
                to_copy_response(read_row_from_quorum_replica(attached, node, lookup).await)
            }
            Mode::Strong => read_copy_from_raft_replica(attached, node, lookup).await,
        }
    };
    tokio::select! { biased;
        response = read => response,
        () = attached.ownership.env.sleep_until(lookup.deadline) => timed_out_response(),
    }
}

async fn read_row_from_quorum_replica(
    attached: &ClusterComponents,
    node: NodeId,
    lookup: &KeyLookup,
) -> Result<ReplicaReadResult, ReplicaRejection> {
    if node == attached.ownership.local_id {
        return attached.ownership.read_on_blocking_pool(lookup.clone()).await;
    }
    let KeyLookup { keyspace, key, want: mode, epoch, floor, deadline, .. } = lookup.clone();
    let time_left = deadline.since(attached.ownership.env.now());
    let read =
        |request| Message::Read(Read { request, keyspace, key, mode, epoch, time_left, floor });
    match attached.calls.send(node, TrafficClass::Client, read)?.recv_reply().await {
        Some(Message::ReadReply(reply)) => reply.outcome,
        _ => Err(ReplicaRejection::Expired),
    }
}

async fn read_copy_from_raft_replica(
    attached: &ClusterComponents,
    node: NodeId,
    lookup: &KeyLookup,
) -> KeyCopyResponse {
    let KeyLookup { keyspace, partition, key, deadline, .. } = lookup.clone();
    let consistency = Consistency::Stale { max_staleness: Duration::MAX };
    let request = GroupRequest::Read { keyspace, key, consistency, user: UserId::ANONYMOUS };
    let group = GroupId::new(keyspace, partition);
    match attached.groups.client.send_once(node, group, request, deadline).await {
        Ok(GroupResponse::Read { record, .. }) => Ok(record),
        Ok(_) | Err(ForwardRejection::Unknown) => timed_out_response(),
        Err(ForwardRejection::Storage) => Err((
            CopyState::Corrupt,
            "the replica cannot read its copy; see its server log".to_owned(),
        )),
        Err(ForwardRejection::NotLeader { .. }) => {
            let reason = "the replica is waiting for a snapshot or for contact with a leader";
            Err((CopyState::Unavailable, reason.to_owned()))
        }
        Err(rejection) => Err((CopyState::Unavailable, rejection.to_string())),
    }
}

/// Converts a replica's read result to the response that `coterie inspect` shows.
///
/// A replica that lost its data and is still copying it back from other replicas (refilling) may
/// lack keys that exist. A missing row on such a replica is therefore reported as "refilling"
/// instead of "absent".
fn to_copy_response(found: Result<ReplicaReadResult, ReplicaRejection>) -> KeyCopyResponse {
    match found {
        Ok(ReplicaReadResult { record: Some(DataOrVersion::Data(record)), .. }) => Ok(Some(record)),
        Ok(ReplicaReadResult { complete: true, .. }) => Ok(None),
        Ok(_) => Err((
            CopyState::Refilling,
            "the replica is refilling lost data from other replicas".to_owned(),
        )),
        Err(ReplicaRejection::Expired) => timed_out_response(),
        Err(rejection @ ReplicaRejection::Corrupt) => {
            Err((CopyState::Corrupt, rejection.to_string()))
        }
        Err(rejection) => Err((CopyState::Unavailable, rejection.to_string())),
    }
}

fn timed_out_response() -> KeyCopyResponse {
    Err((CopyState::Unreachable, "the replica did not respond in time".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replica_with_complete_data_reports_key_absent() {
        let state = |found| to_copy_response(found).map_err(|(state, _)| state);
        assert_eq!(state(Ok(ReplicaReadResult { record: None, complete: true })), Ok(None));
        assert_eq!(
            state(Ok(ReplicaReadResult { record: None, complete: false })),
            Err(CopyState::Refilling)
        );
        assert_eq!(state(Err(ReplicaRejection::Corrupt)), Err(CopyState::Corrupt));
    }
}
