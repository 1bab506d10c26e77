//! Decides which rows of quorum keyspaces a node keeps after a declared rollback.
//!
//! The node's rows may include keys that were deleted after its image was taken. That is harmless
//! while the tombstones exist. They may have been removed only if the partition's reap floor is
//! above the node's reap fence, which is still that of the image. For such a partition:
//!
//! * If another owner is intact, the node drops its rows. Nothing is lost: the floor rose after the
//!   image was taken, so anti-entropy has copied all of these rows to the other owners since then.
//! * If every other owner was rolled back or has lost its data too, or has never received the rows,
//!   the node keeps them, because they may be the only copy.
//! * Otherwise it waits for the owners that do not respond.
//!
//! This includes the partitions that the node must still [hand
//! over](coterie_core::cluster::system::outages).
//!
//! Until every partition is decided, the node serves no rows and accepts none. It then
//! [refills](crate::quorum::refill) like any node that has lost data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{KeyspacePartition, NodeId};
use coterie_storage::wal::WalRecord;

use crate::context::env::run_blocking;
use crate::quorum::copying::PartitionCopier;
use crate::replica::committer::ReplyTo;
use crate::topology::Topology;

/// The delay before the owners that did not respond are queried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Decides on the rows of every partition, and then lets the node serve again. Returns immediately
/// unless a rollback was declared.
pub(super) async fn review_old_rows(copier: &PartitionCopier) {
    let ownership = &copier.ownership;
    let health = &ownership.replica.health;
    while health.is_rolled_back() && !health.is_failed() {
        // The registration is committed after all floors that rose without this incarnation.
        ownership.topology.wait_until(|topology| topology.is_registered).await;
        if let Err(rejection) = try_review(copier).await {
            tracing::debug!(%rejection, "cannot review the rolled-back rows yet");
            ownership.env.sleep_until(ownership.env.now() + RETRY_INTERVAL).await;
        }
    }
}

async fn try_review(copier: &PartitionCopier) -> Result<(), ReplicaRejection> {
    let ownership = &copier.ownership;
    let topology = ownership.topology.load();
    let mut drops = Vec::new();
    let mut highest_floor = ownership.fence.fence_timestamp();
    for ((keyspace, partition), placement) in topology.keyspace_partitions() {
        highest_floor = highest_floor.max(topology.reap_floor(partition).at);
        let floor = topology.floor_agreed_by(ownership.local_id, (keyspace, partition));
        if floor <= ownership.fence.fence_timestamp() {
            continue;
        }
        let owners = placement.ring_for_reads(partition).primaries(partition).iter().copied();
        let removed = topology.state.removed_nodes();
        let outages = topology.state.partition_map().outages();
        let others = owners
            .filter(|it| *it != ownership.local_id && !removed.contains(it))
            .filter(|it| !outages.may_lack_old_rows(*it, keyspace, partition))
            .collect();
        if has_intact_owner(copier, &topology, (keyspace, partition), others).await? {
            drops.push(WalRecord::DropPartition(keyspace, partition));
        }
    }
    plant!(RolledBackRowsKept, drops.clear());
    tracing::info!(
        partitions = drops.len(),
        "replacing the rolled-back partitions that may have deleted keys and have an intact replica"
    );
    let (sender, dropped) = tokio::sync::oneshot::channel();
    ownership.replica.committer.submit_raft_records(drops, ReplyTo::Waiter(sender))?;
    dropped.await.unwrap_or(Err(ReplicaRejection::NotServing))?;
    // The fence is the evidence of the rows' age, so it must rise only after the drops are durable.
    ownership.fence.durably_reject_writes_up_to(highest_floor).await?;
    let identity = Arc::clone(&ownership.replica.identity);
    let persist = move || identity.update(|stored| stored.rollback.has_old_rows = false);
    run_blocking(&*ownership.env, persist).await.map_err(|_| ReplicaRejection::Storage)?;
    ownership.replica.health.set_rolled_back(false);
    Ok(())
}

/// Returns whether one of `owners` has all of its data. Fails if that depends on an owner that does
/// not respond.
async fn has_intact_owner(
    copier: &PartitionCopier,
    topology: &Topology,
    partition: KeyspacePartition,
    owners: BTreeSet<NodeId>,
) -> Result<bool, ReplicaRejection> {
    let mut result = Ok(false);
    for owner in owners {
        let probed = match topology.up.contains(&owner) {
            true => copier.is_source_complete(partition, owner).await,
            false => Err(ReplicaRejection::NotServing),
        };
        match probed {
            Ok(true) => return Ok(true),
            Ok(false) | Err(ReplicaRejection::RolledBack) => {}
            Err(rejection) => result = Err(rejection),
        }
    }
    result
}
