//! Drops the rows of partitions that this node no longer owns, so that it can be given partitions
//! again.
//!
//! A partition's reap floor can rise once this node has given the partition up. The rows that the
//! node still has may then have been deleted, without a tombstone left to supersede them. The node
//! therefore *applies* the floors of all partitions: it drops the partitions that it does not own,
//! and raises its reap fence to the highest floor. It then gossips the epoch of the newest floor. A
//! partition starts moving to a node only after the node has applied the partition's floor
//! ([`coterie_core::cluster::system::transfers`]).

use std::sync::Arc;
use std::time::Duration;

use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{Epoch, KeyspacePartition, NodeId, PartitionId};
use coterie_storage::wal::WalRecord;
use tokio::sync::oneshot;

use crate::context::env::run_blocking;
use crate::context::progress::record_error;
use crate::quorum::anti_entropy::AntiEntropy;
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::members::MembershipTracker;
use crate::topology::{Placement, Topology};

/// The delay between a ring change and the deletion of partitions that this node no longer owns. It
/// keeps nodes from all scanning their storage immediately after a transfer.
const CLEANUP_DELAY: Duration = Duration::from_secs(2);

/// After each ring change, deletes the rows of partitions that this node no longer owns, and
/// applies the reap floors.
pub(crate) async fn run(
    ownership: Arc<OwnershipCheckedReplica>,
    anti_entropy: Arc<AntiEntropy>,
    members: Arc<MembershipTracker>,
) {
    let mut cleaned_epoch = Epoch(0);
    let env = &ownership.env;
    loop {
        ownership
            .topology
            .wait_until(|topology| topology.is_registered && topology.epoch != cleaned_epoch)
            .await;
        env.sleep_until(env.now() + CLEANUP_DELAY).await;
        // Raising the fence before the rollback check would erase the evidence of a rollback.
        if !ownership.fence.may_be_raised() {
            continue;
        }
        let topology = ownership.topology.load();
        match apply_floors(&ownership, &anti_entropy, &topology).await {
            Ok(floor_epoch) => {
                members.update_metadata(|metadata| metadata.floor_epoch = floor_epoch);
                cleaned_epoch = topology.epoch;
            }
            Err(rejection) => {
                record_error(rejection);
                tracing::debug!(%rejection, "cannot clean up after a ring change; will retry");
            }
        }
    }
}

/// Durably drops the partitions that this node does not own, and raises its fence to the highest
/// floor. Returns the epoch of the newest floor.
async fn apply_floors(
    ownership: &OwnershipCheckedReplica,
    anti_entropy: &AntiEntropy,
    topology: &Topology,
) -> Result<Epoch, ReplicaRejection> {
    anti_entropy.store_cursors().await?;
    drop_unowned_partitions(ownership, topology).await?;
    let floors = || topology.state.reap_state().floors().map(|(_, floor)| floor);
    if let Some(highest) = floors().map(|floor| floor.at).max() {
        ownership.fence.durably_reject_writes_up_to(highest).await?;
    }
    Ok(floors().map(|floor| floor.epoch).max().unwrap_or_default())
}

/// Drops every partition that this node does not own and that may have rows. Returns once the drops
/// are durable.
async fn drop_unowned_partitions(
    ownership: &OwnershipCheckedReplica,
    topology: &Topology,
) -> Result<(), ReplicaRejection> {
    plant!(LeftoversKept, return Ok(()));
    // The scans must see the rows that were accepted under earlier rings.
    ownership.replica.wait_for_queued_commits().await?;
    // An unlogged tombstone of an aborted transfer could hide a row that a crash would bring back.
    ownership.replica.bulk.sync().await?;
    let unowned = topology
        .keyspace_partitions()
        .filter(|(partition_key, _)| !must_keep_rows(topology, ownership.local_id, *partition_key));
    let unowned: Vec<KeyspacePartition> = unowned.map(|(partition_key, _)| partition_key).collect();
    let store = Arc::clone(&ownership.replica.store);
    let with_rows =
        run_blocking(&*ownership.env, move || store.partitions_with_rows(unowned)).await;
    let mut drops = Vec::new();
    for partition_key in with_rows {
        drops.extend(queue_partition_drop(ownership, partition_key)?);
    }
    for durable in drops {
        durable.await.unwrap_or(Err(ReplicaRejection::NotServing))?;
    }
    Ok(())
}

/// Queues a WAL record that drops the partition, unless this node owns the partition again. The
/// returned receiver resolves once the record is durable.
///
/// The ownership check and the queuing of the record run inside `with_current`, so no ring change
/// can happen between them. Writes are accepted only for owned partitions. So if the partition
/// later returns to this node, any new write comes after the drop in the WAL and is not discarded.
fn queue_partition_drop(
    ownership: &OwnershipCheckedReplica,
    partition_key: KeyspacePartition,
) -> Result<Option<oneshot::Receiver<Result<(), ReplicaRejection>>>, ReplicaRejection> {
    let (keyspace, partition) = partition_key;
    ownership.topology.with_current(|topology| {
        if must_keep_rows(topology, ownership.local_id, partition_key) {
            return Ok(None);
        }
        let (sender, durable) = oneshot::channel();
        let record = WalRecord::DropPartition(keyspace, partition);
        ownership.replica.committer.submit_raft_records(vec![record], ReplyTo::Waiter(sender))?;
        ownership.replica.metrics.partitions_dropped.inc();
        Ok(Some(durable))
    })
}

/// Returns whether this node owns the partition, or must still hand its rows over to the owners.
pub(super) fn must_keep_rows(
    topology: &Topology,
    local_id: NodeId,
    partition_key: KeyspacePartition,
) -> bool {
    let (keyspace, partition) = partition_key;
    let outages = topology.state.partition_map().outages();
    let is_former_owner = outages.is_former_owner(local_id, keyspace, partition);
    plant!(FormerOwnerDropsRows, let is_former_owner = false);
    let owns = |placement: &Placement| owns_partition(placement, local_id, partition);
    is_former_owner || topology.placement(keyspace).is_none_or(owns)
}

fn owns_partition(placement: &Placement, local_id: NodeId, partition: PartitionId) -> bool {
    #[cfg(any(test, feature = "testing"))]
    plant!(DroppedWhileMoving, return planted::is_current_owner(placement, local_id, partition));
    placement.is_partition_owner(local_id, partition)
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn is_current_owner(
        placement: &Placement,
        node: NodeId,
        partition: PartitionId,
    ) -> bool {
        let current = placement.rings_for_writes(partition).current;
        current.primaries(partition).contains(&node)
    }
}
