//! Drops the rows of partitions that this node no longer owns.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::plant;
use coterie_core::types::{Epoch, KeyspacePartition, NodeId, PartitionId};
use coterie_storage::wal::WalRecord;

use crate::context::env::run_blocking;
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::Placement;

/// The delay between a ring change and the deletion of partitions that this node no longer owns. It
/// keeps nodes from all scanning their storage immediately after a transfer.
const CLEANUP_DELAY: Duration = Duration::from_secs(2);

/// After each ring change, deletes the rows of partitions that this node no longer owns.
pub(crate) async fn run(gate: Arc<OwnershipCheckedReplica>) {
    let mut last_epoch = Epoch(0);
    let env = &gate.env;
    loop {
        gate.topology
            .wait_until(|topology| topology.is_registered && topology.epoch != last_epoch)
            .await;
        last_epoch = gate.topology.load().epoch;
        env.sleep_until(env.now() + CLEANUP_DELAY).await;
        drop_unowned_partitions(&gate).await;
    }
}

/// Drops every partition that this node does not own and that still has rows.
async fn drop_unowned_partitions(gate: &OwnershipCheckedReplica) {
    let topology = gate.topology.load();
    let unowned = topology.keyspace_partitions().filter(|(partition_key, placement)| {
        !owns_partition(placement, gate.local_id, partition_key.1)
    });
    let unowned: Vec<KeyspacePartition> = unowned.map(|(partition_key, _)| partition_key).collect();
    for partition_key in unowned {
        let store = Arc::clone(&gate.replica.store);
        let scan_first = move || store.scan(partition_key, None, 1);
        match run_blocking(&*gate.env, scan_first).await {
            Ok(page) if page.rows.is_empty() => {}
            Ok(_) => queue_partition_drop(gate, partition_key),
            Err(error) => {
                tracing::warn!(%error, "cannot scan a partition that this node no longer owns; keeping its rows")
            }
        }
    }
}

/// Queues a WAL record that drops the partition, unless this node owns the partition again.
///
/// The ownership check and the queuing of the record run inside `with_current`, so no ring change
/// can happen between them. Writes are accepted only for owned partitions. So if the partition
/// later returns to this node, any new write comes after the drop in the WAL and is not discarded.
fn queue_partition_drop(gate: &OwnershipCheckedReplica, partition_key: KeyspacePartition) {
    let (keyspace, partition) = partition_key;
    gate.topology.with_current(|topology| {
        let owns = |placement: &Placement| owns_partition(placement, gate.local_id, partition);
        if topology.placement(keyspace).is_none_or(owns) {
            return;
        }
        let record = WalRecord::DropPartition(keyspace, partition);
        match gate.replica.committer.submit_raft_records(vec![record], ReplyTo::Discard) {
            Ok(()) => drop(gate.replica.metrics.partitions_dropped.inc()),
            Err(error) => tracing::debug!(%error, "cannot drop a partition that this node no longer owns; keeping its rows"),
        }
    });
}

fn owns_partition(placement: &Placement, local_id: NodeId, partition: PartitionId) -> bool {
    plant!(DroppedWhileMoving, {
        let current = placement.rings_for_writes(partition).current;
        return current.primaries(partition).contains(&local_id);
    });
    placement.is_partition_owner(local_id, partition)
}
