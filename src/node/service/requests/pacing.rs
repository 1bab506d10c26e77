//! Describes a write for the write pacer: its size, and the replicas that it needs.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_core::load::write_control::{NeededReplicas, PacedWrite};
use coterie_core::shard::range_delete::MAX_BATCH_KEYS;
use coterie_core::types::{GroupId, Key, ROW_OVERHEAD_BYTES};

use super::arrival::queued_arrival;
use super::description::{DataRequest, Scope};
use super::keyspaces::ResolvedKeyspace;
use crate::dispatcher::ClusterComponents;

/// Waits until the storage engines of a write's replicas have capacity for it.
///
/// # Errors
/// Returns [`RequestError::Overloaded`] once half of the timeout has passed.
pub(super) async fn pace_write(
    attached: &ClusterComponents,
    keyspace: &ResolvedKeyspace,
    request: &DataRequest<'_>,
    user: UserId,
    timeout: Duration,
) -> Result<(), RequestError> {
    let now = attached.ownership.env.now();
    // The time that the request has spent behind others counts toward its maximum wait. A write
    // could otherwise be waiting, or just have been sent, when the timeout expires. Its outcome would
    // then be reported as unknown.
    let max_wait = queued_arrival()
        .map_or(timeout / 2, |arrival| (arrival.time + arrival.timeout / 2).since(now));
    let cost = request.scope.cost();
    let rows = match request.scope {
        Scope::Range { .. } => MAX_BATCH_KEYS as u64,
        _ => cost.operations,
    };
    let write = PacedWrite {
        keyspace: keyspace.keyspace_id(),
        user,
        bytes: cost.bytes + rows * ROW_OVERHEAD_BYTES as u64,
        needs: needed_replicas(attached, keyspace, request),
    };
    attached.write_pacer.wait_for_replicas(write, max_wait).await
}

fn needed_replicas(
    attached: &ClusterComponents,
    keyspace: &ResolvedKeyspace,
    request: &DataRequest<'_>,
) -> Vec<NeededReplicas> {
    let mut keys = Vec::new();
    request.scope.for_each_key(&mut |key, _| keys.push(key.clone()));
    // Range deletes and some scripts name no keys. The replicas of one arbitrary key represent the
    // replicas that they write to.
    if keys.is_empty() {
        keys.push(Key::default());
    }
    match keyspace {
        ResolvedKeyspace::Quorum(keyspace) => attached
            .quorum
            .coordinator
            .replicas_needed_for_write(*keyspace, &keys[0], request.options),
        ResolvedKeyspace::Strong(keyspace) => {
            let groups: BTreeSet<GroupId> =
                keys.iter().filter_map(|key| keyspace.group_for_key(key)).collect();
            let client = &attached.groups.client;
            groups.into_iter().flat_map(|group| client.replicas_needed_for_write(group)).collect()
        }
    }
}
