//! Refills a node that has lost its data, by copying its partitions back from other nodes.
//!
//! The node refills each quorum keyspace partition for which it is a primary. It copies rows from
//! the other primaries, and from the nodes that would be primaries without it. Its responses count
//! toward read quorums only after it has copied from enough of these sources. Together, the copied
//! sources must hold every write that was acknowledged with the keyspace's default write quorum
//! (W).
//!
//! The node may itself have been one of the W replicas that acknowledged a write. Such a write
//! survives on one replica fewer, so the node must copy from one more primary than a quorum read
//! would need.
//!
//! The node learns the keyspaces from the system group, so the refill cannot complete before the
//! group has admitted the node's new incarnation. A keyspace created after that needs no refill,
//! because this node receives its writes from the start. Partitions that move to the node are
//! handled by [`crate::partitions::transfers`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::ring::Ring;
use coterie_core::system::replication::LayoutId;
use coterie_core::types::{Epoch, KeyspacePartition, NodeId, PartitionId};

use crate::partitions::copying::{CopySources, PartitionCopier};
use crate::topology::Topology;

/// The delay before retrying sources that are unavailable.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl PartitionCopier {
    /// Copies this node's partitions back from the other replicas after data loss, and then calls
    /// `completed`.
    pub(crate) async fn refill_partitions(self: Arc<Self>, completed: impl FnOnce()) {
        let gate = &self.gate;
        while !gate.replica.has_all_data() {
            let plan = plan_refill(&gate.topology.load(), gate.local_id);
            self.copy_from_pending_sources(&plan).await;
            if self.is_refill_complete(&plan) {
                return completed();
            }
            let retry = gate.env.now() + RETRY_INTERVAL;
            tokio::select! { biased;
                () = self.wakeup.notified() => {}
                () = gate.env.sleep_until(retry) => {}
            }
        }
    }

    /// Returns the number of finished copy tasks and the total number of copy tasks, for status
    /// output. A task copies one partition from one source.
    pub(crate) fn refill_progress(&self) -> (usize, usize) {
        let plan = plan_refill(&self.gate.topology.load(), self.gate.local_id);
        let copied = self.copied.lock();
        (
            partition_source_pairs(&plan).filter(|task| copied.contains_key(task)).count(),
            partition_source_pairs(&plan).count(),
        )
    }

    fn is_refill_complete(&self, plan: &RefillPlan) -> bool {
        // The refill is complete only if `plan` still matches the current rings. If the rings have
        // changed, the caller computes a new plan.
        let topology = self.gate.topology.load();
        topology.is_registered
            && plan_refill(&topology, self.gate.local_id) == *plan
            && plan.iter().all(|(partition_key, copy_sources)| {
                self.has_copied_enough_sources(*partition_key, copy_sources)
            })
    }

    /// Copies from every reachable source in the plan that has not been copied yet. A source that
    /// fails is skipped until the next call.
    async fn copy_from_pending_sources(&self, plan: &RefillPlan) {
        let mut failed_sources = BTreeSet::new();
        for (partition_key, copy_sources) in plan {
            let sources = copy_sources.sources.iter().copied();
            self.copy_from_sources(*partition_key, sources, Epoch(0), &mut failed_sources).await;
        }
    }
}

/// The nodes to copy from during a refill, for each partition of each keyspace.
type RefillPlan = BTreeMap<KeyspacePartition, CopySources>;

/// Plans the refill of every partition that the local node is a primary of.
fn plan_refill(topology: &Topology, local_id: NodeId) -> RefillPlan {
    // Building the ring without this node is expensive, so cache the result. Keyspaces share a ring
    // if they have the same `LayoutId` (which identifies a member list) and replication factor.
    let mut rings_before: BTreeMap<(LayoutId, u32), Ring> = BTreeMap::new();
    let mut plan = RefillPlan::new();
    for (partition_key, placement) in topology.keyspace_partitions() {
        let partition = partition_key.1;
        let ring = placement.ring_for_reads(partition);
        if ring.primaries(partition).contains(&local_id) {
            let cache_key = (placement.layout_for_reads(partition), ring.replication_factor());
            let ring_before =
                rings_before.entry(cache_key).or_insert_with(|| ring_without_node(ring, local_id));
            let write_quorum = placement.default_write_quorum(ring);
            plan.insert(
                partition_key,
                sources_for_refill(ring, ring_before, write_quorum, partition, local_id),
            );
        }
    }
    plan
}

fn partition_source_pairs(plan: &RefillPlan) -> impl Iterator<Item = (KeyspacePartition, NodeId)> {
    plan.iter().flat_map(|(partition_key, copy_sources)| {
        copy_sources.sources.iter().map(move |source| (*partition_key, *source))
    })
}

/// Returns the nodes from which to copy a partition during a refill, and how many of them must be
/// copied. `ring_before` is the ring without this node.
///
/// A write that this node acknowledged before losing its data may survive on only W - 1 other
/// primaries. To be sure of copying from at least one of them, this node may skip at most W - 2 of
/// the other primaries. A write that only this node acknowledged is lost in any case.
fn sources_for_refill(
    ring: &Ring,
    ring_before: &Ring,
    write_quorum: usize,
    partition: PartitionId,
    local_id: NodeId,
) -> CopySources {
    let others = ring.primaries(partition).iter().copied().filter(|node| *node != local_id);
    let holders: BTreeSet<NodeId> = others.collect();
    let required = holders.len().saturating_sub(write_quorum.saturating_sub(1)) + 1;
    let sources = ring_before.primaries(partition).iter().chain(&holders).copied().collect();
    CopySources {
        sources,
        required: required.min(holders.len()),
        holders,
        leaving: BTreeSet::new(),
    }
}

fn ring_without_node(ring: &Ring, node: NodeId) -> Ring {
    let others: Vec<_> =
        ring.members().iter().filter(|member| member.node != node).cloned().collect();
    Ring::new(ring.epoch(), ring.partition_count(), ring.replication_factor(), &others)
        .expect("invariant: a valid ring stays valid after removing a member")
}

#[cfg(test)]
mod tests;
