//! Drops the rows of partitions that have moved away from this node.

use std::sync::Arc;
use std::time::Duration;

use crate::node::context::env::run_blocking;
use crate::node::replica::committer::ReplyTo;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::topology::Placement;
use crate::protocol::planted::{Planted, planted};
use crate::storage::wal::LogRecord;
use crate::types::{Epoch, NodeId, PartitionId, Place};

/// How long it is waited after a change of the ring: a partition that has just moved is not looked
/// for at once by everybody.
const REST: Duration = Duration::from_secs(2);

/// Looks after each change of the ring.
pub(crate) async fn run(gate: Arc<OwnershipCheck>) {
    let mut seen = Epoch(0);
    let env = &gate.env;
    loop {
        gate.topology.until(|it| it.is_admitted && it.epoch != seen).await;
        seen = gate.topology.load().epoch;
        env.sleep_until(env.now() + REST).await;
        sweep(&gate).await;
    }
}

async fn sweep(gate: &OwnershipCheck) {
    let topology = gate.topology.load();
    let vacant = topology.places().filter(|(it, placed)| !owns(placed, gate.own, it.1));
    let vacant: Vec<Place> = vacant.map(|(place, _)| place).collect();
    for place in vacant {
        let store = Arc::clone(&gate.replica.store);
        let first = move || store.scan(place, None, 1);
        match run_blocking(&*gate.env, first).await {
            Ok(page) if page.rows.is_empty() => {}
            Ok(_) => drop_rows(gate, place),
            Err(error) => tracing::warn!(%error, "rows of a former partition stay"),
        }
    }
}

/// Has the log say that the rows are gone, unless the ring has changed its mind: no write of a
/// partition is taken before the ring says that it is this node's, so none can come in between.
fn drop_rows(gate: &OwnershipCheck, (keyspace, partition): Place) {
    gate.topology.with(|topology| {
        let owns = |placement: &Placement| owns(placement, gate.own, partition);
        if topology.placement(keyspace).is_none_or(owns) {
            return;
        }
        let record = LogRecord::DropPartition(keyspace, partition);
        match gate.replica.committer.submit_group(vec![record], ReplyTo::Nobody) {
            Ok(()) => drop(gate.replica.metrics.partitions_dropped.inc()),
            Err(error) => tracing::debug!(%error, "rows of a former partition stay for now"),
        }
    });
}

fn owns(placement: &Placement, own: NodeId, partition: PartitionId) -> bool {
    if planted(Planted::DroppedWhileMoving) {
        return placement.write_rings(partition).present.primaries(partition).contains(&own);
    }
    placement.owns(own, partition)
}
