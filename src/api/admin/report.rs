//! Protobuf conversions for node status, the ring, ring changes and repair progress.

use crate::codec::{self, Result, impl_to_proto, same_fields};
use crate::node::context::status;
use crate::node::service::drain::DrainOutcome;
use crate::node::service::repair::RepairProgress;
use crate::node::service::ring_admin::RingChange;
use crate::proto::v1;
use crate::types::Epoch;

/// Implements `From` for messages whose fields have the same names as those of the source type.
macro_rules! impl_from {
    ($($from:ty => $message:ident { $($field:ident)* })*) => {$(
        impl From<$from> for v1::$message {
            fn from(source: $from) -> Self {
                same_fields!(v1::$message, source => $($field)*)
            }
        }

        impl_to_proto! {
            $from => v1::$message: |source| source.into();
            $from => Option<v1::$message>: |source| Some(source.into());
        }
    )*};
}

impl_from! {
    status::NodeStatus => StatusResponse {
        binary_version cluster_id node_id name incarnation serving members ring replication
        activities warnings raft hot_keys concurrent_writes_discarded quorums
    }
    status::Readiness => Serving { ready reason }
    status::QuorumAvailability => Quorums { partitions readable writable missing }
    status::MemberStatus => Member {
        node_id name state is_self connected peer_address client_address zone vnodes partitions
        hint_bytes load_per_second complete agrees read_latency_us write_latency_us slow ring_state
    }
    status::RingSummary => RingSummary { epoch partitions vnodes digest moving }
    status::ReplicationStatus => ReplicationStatus {
        replication_factor read_quorum write_quorum
        replicas_in_effect read_quorum_in_effect write_quorum_in_effect
    }
    status::RaftStatus => RaftSummary {
        groups led leaderless waiting installing system_leader snapshots_sent snapshots_installed
    }
    status::HotKey => HotKey { keyspace key requests_per_second share_percent }
    status::ActivityStatus => Activity { name state detail }
    status::RingView => RingResponse { summary members partitions }
    status::PartitionView => Partition { partition primaries leader }
    status::KeyOwners => OwnersResponse { key token partition owners }
    status::PreferenceListEntryView => Owner { node_id name role state client_address }
    status::RingChangePreview => RingPlan {
        epoch partitions copies bytes_estimated groups shares moves at_risk
    }
    status::NodePartitionChangeView => RingShare { node_id name gains loses }
    status::PartitionMoveView => PartitionMove { partition to from phase waiting }
    status::TransfersView => TransfersResponse {
        epoch settled partitions pending moves groups members bytes_received
    }
    status::MemberTransitionView => MemberRingState { node_id name ring_state holds }
    DrainOutcome => DrainNodeResponse { leaders_left requests_left }
}

/// Reduces a node's status to the fields that clients need to route requests.
pub(super) fn retain_routing_fields(status: v1::StatusResponse) -> v1::StatusResponse {
    let v1::StatusResponse { cluster_id, node_id, name, members, ring, .. } = status;
    let member = |v1::Member { node_id, name, state, client_address, zone, .. }| v1::Member {
        node_id,
        name,
        state,
        client_address,
        zone,
        ..Default::default()
    };
    let members = members.into_iter().map(member).collect();
    v1::StatusResponse { cluster_id, node_id, name, members, ring, ..Default::default() }
}

/// Converts a protobuf ring change to the internal type. An empty change is accepted, because
/// clients call `PlanRing` with an empty change to list the partition moves that are already in
/// progress.
pub(super) fn ring_change_from_proto(proto: v1::RingChange) -> RingChange {
    same_fields!(RingChange, proto => join leave remove force,
        replace: proto.replace.into_iter().map(|pair| (pair.old, pair.new)).collect(),
        expected_epoch: proto.expected_epoch.map(Epoch))
}

/// Converts a ring change that is about to be applied, and rejects an empty one.
pub(super) fn non_empty_ring_change_from_proto(proto: v1::RingChange) -> Result<RingChange> {
    let v1::RingChange { join, leave, replace, remove, .. } = &proto;
    if join.is_empty() && leave.is_empty() && replace.is_empty() && remove.is_empty() {
        let problem = "the ring change is empty; specify a member name or ID in join, leave, replace or \
             remove";
        return Err(codec::invalid("join", problem));
    }
    Ok(ring_change_from_proto(proto))
}

impl From<RepairProgress> for v1::RepairResponse {
    fn from(progress: RepairProgress) -> Self {
        let done = progress.is_done();
        let failure = |(reason, pairs)| v1::RepairFailure { reason, pairs };
        same_fields!(v1::RepairResponse, progress => run pairs compared failed,
            done: done,
            rows_differing: progress.differing,
            rows_sent: progress.sent,
            rows_fetched: progress.fetched,
            failures: progress.failures.into_iter().map(failure).collect(),
        )
    }
}

#[cfg(test)]
mod tests;
