//! Protobuf conversions for key owners, ring changes and repair progress.

use coterie_node::service::inspection::{KeyOwners, PreferenceListEntryView};
use coterie_node::service::repair::RepairStatus;
use coterie_proto::{KeyFields, v1};

use crate::codec::{self, Result, ToProto, impl_to_proto, same_fields};

impl_to_proto! {
    KeyOwners => v1::OwnersResponse: |found| {
        let KeyFields { key, key_bytes } = KeyFields::new(found.key.as_bytes());
        same_fields!(v1::OwnersResponse, found => partition group owners,
            ring_token: found.token.to_proto(), key: key, key_bytes: key_bytes)
    };
    PreferenceListEntryView => v1::Owner:
        |entry| same_fields!(v1::Owner, entry => node_id name role state client_address region);
}

/// Reduces a node's status to the fields that clients need to route requests, and its time.
pub(super) fn retain_routing_fields(status: v1::NodeReport) -> v1::NodeReport {
    let v1::NodeReport { cluster_id, node_id, name, members, ring, time_ms, .. } = status;
    let member = |v1::Member { node_id, name, state, client_address, region, zone, .. }| {
        v1::Member { node_id, name, state, client_address, region, zone, ..Default::default() }
    };
    let members = members.into_iter().map(member).collect();
    v1::NodeReport { cluster_id, node_id, name, members, ring, time_ms, ..Default::default() }
}

/// Rejects a ring change that does nothing. Only `PlanRing` accepts one, and then lists the
/// partition moves that are already in progress.
pub(super) fn check_ring_change(change: &v1::RingChange) -> Result<()> {
    let v1::RingChange { join, leave, replace, remove, force, .. } = change;
    if !force && join.is_empty() && leave.is_empty() && replace.is_empty() && remove.is_empty() {
        let problem = "the ring change lists no nodes; specify at least one node name or ID in \
             the join, leave, replace or remove field";
        return Err(codec::invalid("join", problem));
    }
    Ok(())
}

impl ToProto<v1::RepairResponse> for RepairStatus {
    fn to_proto(self) -> v1::RepairResponse {
        let done = self.is_done();
        let RepairStatus { partitions: progress, shards } = self;
        let shard_failure = |(shard, reason)| v1::ShardFailure { group: shard, reason };
        let failure = |(reason, pairs)| v1::RepairFailure { reason, pairs };
        same_fields!(v1::RepairResponse, progress => run pairs compared,
            pairs_failed: progress.failed.to_proto(),
            done: done,
            rows_differing: progress.differing,
            rows_sent: progress.sent,
            rows_fetched: progress.fetched,
            failures: progress.failures.into_iter().map(failure).collect(),
            shards: shards.total,
            shards_verified: shards.verified,
            shards_rebuilt: shards.rebuilt,
            shards_accepted: shards.accepted,
            shard_failures: shards.failures.into_iter().map(shard_failure).collect(),
        )
    }
}

#[cfg(test)]
mod tests;
