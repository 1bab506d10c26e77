//! Describes a write for the write pacer: its size, and the replicas that it needs.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_core::load::write_control::{NeededReplicas, PacedWrite};
use coterie_core::shard::range_delete::MAX_BATCH_KEYS;
use coterie_core::types::{GroupId, Key, Moment, ROW_OVERHEAD_BYTES};
use tokio::task::futures::TaskLocalFuture;

use super::description::{DataRequest, Scope};
use super::keyspaces::ResolvedKeyspace;
use crate::dispatcher::ClusterComponents;

tokio::task_local! {
    /// The time at which a request from a batch or a pipeline stops waiting for its replicas.
    static WAIT_DEADLINE: Moment;
}

/// Runs a request from a batch or a pipeline, whose `timeout` started when it arrived.
///
/// The time that the request has spent behind other requests counts toward its maximum wait. A write
/// could otherwise be waiting, or just have been sent, when the timeout expires. Its outcome would
/// then be reported as unknown.
pub fn with_arrival_time<F: Future>(
    arrived_at: Moment,
    timeout: Duration,
    request: F,
) -> TaskLocalFuture<Moment, F> {
    WAIT_DEADLINE.scope(arrived_at + timeout / 2, request)
}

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
    let max_wait = WAIT_DEADLINE.try_with(|deadline| deadline.since(now)).unwrap_or(timeout / 2);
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
