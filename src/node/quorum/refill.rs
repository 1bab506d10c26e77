//! Refills a node that has lost its data, by copying its partitions back from other nodes.
//!
//! The node refills each incomplete quorum keyspace partition that it owns. It copies rows from
//! the other primaries. Its responses count toward read quorums only after it has copied from enough of these sources. Together, the copied
//! sources must hold every write that was acknowledged with the keyspace's default write quorum
//! (W), or by a local quorum in the node's region.
//!
//! The node may itself have been one of the W replicas that acknowledged a write. Such a write
//! survives on one replica fewer, so the node must copy from one more primary than a quorum read
//! would need.
//!
//! The node learns the keyspaces from the system group, so the refill cannot complete before the
//! group has admitted the node's new incarnation. A keyspace created after that needs no refill,
//! because this node receives its writes from the start. Partitions that move to the node are
//! handled by [`crate::quorum::transfers`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::owner_quorums::OwnerThreshold;
use coterie_core::message::ReplicaRejection;
use coterie_core::types::{Epoch, KeyspacePartition, NodeId, PartitionId};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use crate::context::env::run_blocking;
use crate::quorum::copying::{
    CopyPlan, CopySources, MAX_CONCURRENT_COPIES, PartitionCopier, QuorumOverlap, SourceCopyResult,
    partition_source_pairs,
};
use crate::quorum::old_rows::review_old_rows;
use crate::topology::{Placement, Topology};

/// The delay before retrying sources that are unavailable.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl PartitionCopier {
    /// Copies this node's partitions back from the other replicas after data loss, and then calls
    /// `completed`. `salvage` is the setting of that name.
    pub(crate) async fn refill_partitions(
        self: Arc<Self>,
        salvage: bool,
        completed: impl FnOnce(),
    ) {
        let ownership = &self.ownership;
        let first_owners = self.owners_of_incomplete_partitions();
        review_old_rows(&self, salvage).await;
        while ownership.replica.health.is_rebuilding() && !ownership.replica.health.is_failed() {
            // An older state may lack the floors that reveal a source to be rolled back.
            ownership.topology.wait_until(|topology| topology.is_registered).await;
            let plan = self.plan(&ownership.topology.load());
            self.copy_from_pending_sources(&plan).await;
            if ownership.replica.bulk.sync().await.is_ok()
                && self.keep_unreplaced_files(&plan, &first_owners).await.is_ok()
                && self.is_refill_complete(&plan)
            {
                return completed();
            }
            self.forget_copies_from_refilled_sources(&plan).await;
            let retry = ownership.env.now() + RETRY_INTERVAL;
            tokio::select! { biased;
                () = self.wakeup.notified() => {}
                () = ownership.env.sleep_until(retry) => {}
            }
        }
    }

    /// Returns the number of finished copy tasks and the total number of copy tasks, for status
    /// output. A task copies one partition from one source.
    pub(crate) fn refill_progress(&self) -> (usize, usize) {
        let plan = self.plan(&self.ownership.topology.load());
        let copied = self.copied.lock();
        (
            partition_source_pairs(&plan).filter(|task| copied.contains_key(task)).count(),
            partition_source_pairs(&plan).count(),
        )
    }

    /// Describes the current step of the refill.
    pub(crate) fn describe_refill(&self) -> String {
        if self.ownership.replica.health.has_suspect_rows() {
            return "comparing the salvaged rows with other replicas; start all other nodes"
                .to_owned();
        }
        let (done, total) = self.refill_progress();
        format!("refilling from other replicas: {done} of {total} partition transfers complete")
    }

    fn plan(&self, topology: &Topology) -> CopyPlan {
        let mut plan = plan_refill(topology, self.ownership.local_id);
        let health = &self.ownership.replica.health;
        let withheld = health.withheld_partitions();
        plan.retain(|location, _| health.is_incomplete(*location) && !withheld.contains(*location));
        plan
    }

    fn is_refill_complete(&self, plan: &CopyPlan) -> bool {
        // The refill is complete only if `plan` still matches the current rings. If the rings have
        // changed, the caller computes a new plan.
        let topology = self.ownership.topology.load();
        topology.is_registered
            && self.plan(&topology) == *plan
            && plan.iter().all(|(partition_key, copy_sources)| {
                self.has_copied_enough_sources(*partition_key, copy_sources)
            })
    }

    fn owners_of_incomplete_partitions(&self) -> BTreeSet<NodeId> {
        let topology = self.ownership.topology.load();
        let mut owners = BTreeSet::new();
        for (location, placement) in topology.keyspace_partitions() {
            if self.ownership.replica.health.is_incomplete(location) {
                owners.extend(placement.ring_for_reads(location.1).primaries(location.1));
            }
        }
        owners
    }

    /// Exempts the quarantined files from deletion if they may have the only copy of a write: a
    /// partition has no source or an incomplete one, or an owner was removed during the refill.
    async fn keep_unreplaced_files(
        &self,
        plan: &CopyPlan,
        first_owners: &BTreeSet<NodeId>,
    ) -> Result<(), ReplicaRejection> {
        let lacks_intact_source = plan.iter().any(|(location, copy_sources)| {
            copy_sources.sources.is_empty()
                || copy_sources.sources.iter().any(|source| {
                    let result = self.copy_result_for_source(*location, *source);
                    result.is_some_and(|result| result != SourceCopyResult::Complete)
                })
        });
        let owners = first_owners | &self.owners_of_incomplete_partitions();
        let has_all_owners =
            self.ownership.topology.load().state.removed_nodes().is_disjoint(&owners);
        if has_all_owners && !lacks_intact_source {
            return Ok(());
        }
        let local = Arc::clone(&self.ownership.replica);
        run_blocking(&*self.ownership.env, move || local.keep_quarantined_files()).await
    }

    /// Makes the incomplete partitions copy a source again if it was refilling and has finished since.
    /// It can then substitute for a source that is unreachable.
    ///
    /// No other copy is repeated, so a refill makes progress however often peers reconnect.
    async fn forget_copies_from_refilled_sources(&self, plan: &CopyPlan) {
        let mut has_refilled = BTreeMap::new();
        for (partition_key, source) in partition_source_pairs(plan) {
            let result = self.copy_result_for_source(partition_key, source);
            if result != Some(SourceCopyResult::Refilling)
                || self.has_copied_enough_sources(partition_key, &plan[&partition_key])
            {
                continue;
            }
            let is_complete = match has_refilled.get(&source).copied() {
                Some(is_complete) => is_complete,
                None => self.is_source_complete(partition_key, source).await == Ok(true),
            };
            has_refilled.insert(source, is_complete);
            if is_complete {
                self.copied.lock().remove(&(partition_key, source));
            }
        }
    }

    /// Copies from every reachable source in the plan that has not been copied yet. A source that
    /// fails is skipped until the next call.
    async fn copy_from_pending_sources(&self, plan: &CopyPlan) {
        let digests = self.fetch_source_digests(plan).await;
        let failed_sources = Mutex::default();
        let topology = self.ownership.topology.load();
        let region = topology.region_of(self.ownership.local_id);
        let copy = |partition_key: KeyspacePartition| {
            let partition = partition_key.1;
            let ring = topology.default_placement().ring_for_reads(partition);
            let sources = plan[&partition_key].in_copy_order(partition, ring, region);
            self.copy_from_sources(partition_key, sources, Epoch(0), &digests, &failed_sources)
        };
        let partitions: Vec<KeyspacePartition> = plan.keys().copied().collect();
        stream::iter(partitions).for_each_concurrent(MAX_CONCURRENT_COPIES, copy).await;
    }
}

/// Plans the refill of every partition that the local node owns.
fn plan_refill(topology: &Topology, local_id: NodeId) -> CopyPlan {
    let sources = topology.keyspace_partitions().filter_map(|(partition_key, placement)| {
        let removed = topology.state.removed_nodes();
        Some((partition_key, sources_for_refill(placement, partition_key.1, local_id, removed)?))
    });
    sources.collect()
}

/// Returns the nodes from which to copy a partition during a refill, and how many of them must be
/// copied. Returns `None` if this node does not own the partition.
///
/// A write that this node acknowledged before losing its data may survive on only W - 1 other
/// primaries. To be sure of copying from at least one of them, this node may skip at most W - 2 of
/// the other primaries. A write that only this node acknowledged is lost in any case.
fn sources_for_refill(
    placement: &Placement,
    partition: PartitionId,
    local_id: NodeId,
    removed: &BTreeSet<NodeId>,
) -> Option<CopySources> {
    let ring = placement.ring_for_reads(partition);
    let primaries = ring.primaries(partition);
    // A future primary is included, because it may have reported its transfer as complete.
    if !placement.is_partition_owner(local_id, partition) {
        return None;
    }
    // A removed node remains a primary until the partition has moved, and the move may be waiting
    // for this refill.
    let is_source = |node: &NodeId| *node != local_id && !removed.contains(node);
    let sources: BTreeSet<NodeId> = primaries.iter().copied().filter(is_source).collect();
    let overlap = |quorum: OwnerThreshold| {
        let holders = &quorum.owners & &sources;
        QuorumOverlap { required: quorum.intersection_size().min(holders.len()), holders }
    };
    let region = ring.has_regions().then(|| ring.region_of(local_id));
    let quorums = placement.write_quorums_to_copy(ring, partition, region);
    let overlaps = quorums.into_iter().map(overlap).collect();
    Some(CopySources { sources, overlaps, leaving: BTreeSet::new() })
}

#[cfg(test)]
mod tests;
