//! Reads each replica's copy of a key, for `coterie inspect`.
//!
//! In a quorum keyspace, the copies are fetched with ordinary replica reads. These reads bypass the
//! quorum coordinator and therefore trigger no read repair. In a strong keyspace, the copies are
//! fetched with stale reads that have no staleness limit, so each replica responds with the state
//! that it has applied from its Raft log so far.

use std::time::Duration;

use futures_util::future::join_all;

use crate::node::context::status::PreferenceListEntryView;
use crate::node::raft::client::GroupRoute;
use crate::node::replica::KeyLookup;
use crate::node::replica::ownership_check::RejectReason;
use crate::node::service::call::operation_cost;
use crate::node::service::{ClusterComponents, Node};
use crate::node::topology::WriteRings;
use crate::protocol::access::RequiredAccess;
use crate::protocol::consistency::Consistency;
use crate::protocol::inspection::{
    CopyState, KeyCopyResponse, KeyCopyView, KeyInspector, summarize_copies,
};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::message::{
    ForwardRejection, GroupRequest, GroupResponse, Message, Read, ReadMode, RecordOrVersion,
    ReplicaReadResult, ReplicaRejection, TrafficClass,
};
use crate::protocol::system::keyspace::Mode;
use crate::telemetry::OperationKind;
use crate::types::{GroupId, Key, KeyspaceId, NodeId, PartitionId};

/// The copies of one key on all its replicas.
pub(crate) struct KeyInspection {
    pub(crate) mode: Mode,
    pub(crate) partition: PartitionId,
    pub(crate) summary: String,
    pub(crate) replicas: Vec<(PreferenceListEntryView, KeyCopyView)>,
}

/// The nodes that hold a key.
struct KeyReplicas {
    partition: PartitionId,
    owners: Vec<PreferenceListEntryView>,
    /// Whether the partition's set of replicas is currently changing.
    is_moving: bool,
}

impl Node {
    /// Describes each replica's copy of a key. For permissions, rate limits and auditing, an
    /// inspection counts as a read of the key.
    ///
    /// # Errors
    /// Returns an error only if the request fails before any replica is contacted. A replica that
    /// fails to respond is reported in the returned [`KeyInspection`] instead.
    pub(crate) async fn inspect_key(
        &self,
        key: &Key,
        options: RequestOptions,
    ) -> Result<KeyInspection, RequestError> {
        let keyspace = options.keyspace.clone();
        let audit_event =
            self.start_audit_event(OperationKind::Inspect, false, &options, || vec![key.clone()]);
        let started = self.local.env.now();
        let outcome = self.read_and_compare_replica_copies(key, options).await;
        self.record_finished_request(
            OperationKind::Inspect,
            keyspace,
            started,
            audit_event,
            outcome,
        )
    }

    async fn read_and_compare_replica_copies(
        &self,
        key: &Key,
        mut options: RequestOptions,
    ) -> Result<KeyInspection, RequestError> {
        let attached = self.require_cluster_components()?;
        self.check_key_size(key.as_bytes())?;
        let (target, _epoch) = self.resolve_keyspace(attached, &mut options).await?;
        let keyspace = target.keyspace_id();
        let mode = target.mode();
        let required =
            RequiredAccess::Keys { keyspace, prefix: key.as_bytes(), reads: true, writes: false };
        self.authorize(options.caller.as_deref(), required)?;
        self.charge_request_to_rate_limits(keyspace, operation_cost(key, 0), &options)?;
        let _ticket = self.local.admission.admit_request()?;
        let KeyReplicas { partition, owners, is_moving } = match mode {
            Mode::Quorum => attached.replicas_in_quorum_keyspace(keyspace, key),
            Mode::Strong => attached.replicas_in_strong_keyspace(key),
        };
        let lookup = KeyLookup {
            keyspace,
            partition,
            key: key.clone(),
            want: ReadMode::Value,
            epoch: attached.topology.load().epoch,
            deadline: self.local.env.now() + attached.coordinator.request_timeout(options.timeout),
        };
        let responses = join_all(
            owners.iter().map(|owner| attached.read_replica_copy(owner.node_id, mode, &lookup)),
        );
        let responses = responses.await;
        let now_ms = self.local.clock.corrected_wall_ms();
        let copies = KeyInspector { mode, merge: keyspace.merge_strategy(), now_ms }
            .compare_copies(responses);
        let size_bytes = copies.iter().filter_map(|copy| copy.size_bytes).max();
        self.charge_read_bytes(keyspace, size_bytes.unwrap_or_default() as usize);
        let named: Vec<_> = owners.iter().map(|owner| owner.name.as_str()).zip(&copies).collect();
        let summary = summarize_copies(&named, is_moving);
        let replicas = owners.into_iter().zip(copies).collect();
        Ok(KeyInspection { mode, partition, summary, replicas })
    }
}

impl ClusterComponents {
    /// Returns the current owners of the key's partition in a quorum keyspace. While the partition
    /// is being transferred, the result also includes the nodes that will become its owners.
    fn replicas_in_quorum_keyspace(&self, keyspace: KeyspaceId, key: &Key) -> KeyReplicas {
        let topology = self.topology.load();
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
            self.owner_views(current_owners.iter().map(|node| (*node, role(node))).chain(joining));
        KeyReplicas { partition, owners, is_moving: pending.is_some() }
    }

    fn replicas_in_strong_keyspace(&self, key: &Key) -> KeyReplicas {
        let found = self.owners_in_strong_keyspace(key);
        let group = GroupId::from_partition(found.partition);
        let state = self.groups.gateway.durable_system_state();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let is_moving = placement.is_some_and(|placement| !placement.is_converged());
        KeyReplicas { partition: found.partition, owners: found.owners, is_moving }
    }

    /// Reads the versioned value of a key from the replica on `node`, or returns the reason why it
    /// cannot be read.
    async fn read_replica_copy(
        &self,
        node: NodeId,
        mode: Mode,
        lookup: &KeyLookup,
    ) -> KeyCopyResponse {
        if !self.groups.client.is_reachable(node) {
            return Err((CopyState::Unreachable, "the replica's node is not connected".to_owned()));
        }
        let read = async {
            match mode {
                Mode::Quorum => {
                    to_copy_response(self.read_row_from_quorum_replica(node, lookup).await)
                }
                Mode::Strong => self.read_copy_from_raft_replica(node, lookup).await,
            }
        };
        tokio::select! { biased;
            response = read => response,
            () = self.ownership.env.sleep_until(lookup.deadline) => timed_out_response(),
        }
    }

    async fn read_row_from_quorum_replica(
        &self,
        node: NodeId,
        lookup: &KeyLookup,
    ) -> Result<ReplicaReadResult, ReplicaRejection> {
        if node == self.ownership.local_id {
            return self
                .ownership
                .read_on_blocking_pool(lookup.clone())
                .await
                .map_err(RejectReason::into_rejection);
        }
        let KeyLookup { keyspace, key, want: mode, epoch, deadline, .. } = lookup.clone();
        let time_left = deadline.since(self.ownership.env.now());
        let read = |request| Message::Read(Read { request, keyspace, key, mode, epoch, time_left });
        match self.calls.send(node, TrafficClass::Client, read)?.recv_reply().await {
            Some(Message::ReadReply(reply)) => reply.outcome,
            _ => Err(ReplicaRejection::Expired),
        }
    }

    async fn read_copy_from_raft_replica(
        &self,
        node: NodeId,
        lookup: &KeyLookup,
    ) -> KeyCopyResponse {
        let KeyLookup { keyspace, partition, key, deadline, .. } = lookup.clone();
        let consistency = Consistency::Stale { max_staleness: Duration::MAX };
        let route = GroupRoute { node, relay: false };
        let request = GroupRequest::Read { keyspace, key, consistency };
        match self
            .groups
            .client
            .send_once(route, GroupId::from_partition(partition), request, deadline)
            .await
        {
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
}

/// Converts a replica's read result to the response that `coterie inspect` shows.
///
/// A replica that lost its data and is still copying it back from other replicas (refilling) may
/// lack keys that exist. A missing row on such a replica is therefore reported as "refilling"
/// instead of "absent".
fn to_copy_response(found: Result<ReplicaReadResult, ReplicaRejection>) -> KeyCopyResponse {
    match found {
        Ok(ReplicaReadResult { record: Some(RecordOrVersion::Record(record)), .. }) => {
            Ok(Some(record))
        }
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
