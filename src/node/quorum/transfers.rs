//! Receives the partitions that are being transferred to this node.
//!
//! For each such partition and each quorum keyspace, the node copies the rows of the current owners
//! ([`crate::quorum::copying`]). Once it has copied from enough owners, it reports to the
//! system group that the partition is synced. The copied owners must include every reachable owner
//! and every owner that will drop the partition. If an owner that will drop the partition is down,
//! the transfer waits until that owner returns or is removed.
//!
//! An owner serves the copy only after it has learned about the transfer. From then on it rejects
//! writes that their coordinator sent only to the old owners. Each write that the owner stores is
//! therefore either in the copy or also sent to this node.
//!
//! Other sources apply while a region is unreachable, and in the handover that may follow
//! ([`coterie_core::cluster::system::outages`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::outages::RegionOutages;
use coterie_core::cluster::system::owner_quorums::OwnerThreshold;
use coterie_core::cluster::system::partition_map::MovePhase;
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::plant;
use coterie_core::ring::Ring;
use coterie_core::types::{Epoch, KeyspacePartition, NodeId, PartitionId};
use coterie_proto::v1::Activity;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use crate::config::units::human_size;
use crate::context::progress::{idle, record_error};
use crate::quorum::copying::{
    CopyPlan, CopySources, MAX_CONCURRENT_COPIES, PartitionCopier, QuorumOverlap, SourceDigests,
};
use crate::system::GroupHandles;
use crate::system::client::SYSTEM_PROPOSAL_TIMEOUT;
use crate::topology::members::MembershipTracker;
use crate::topology::{Placement, Topology, WriteRings};

/// How often unfinished transfers are retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The partitions being transferred to this node, each with the ring epoch in which its transfer
/// was prepared.
type IncomingPartitions = BTreeMap<PartitionId, Epoch>;

/// The task that receives partition transfers.
pub(crate) struct TransferReceiver {
    pub(crate) members: Arc<MembershipTracker>,
    pub(crate) groups: GroupHandles,
    pub(crate) copier: PartitionCopier,
    /// The partitions that were being transferred to this node when the task last checked the
    /// topology.
    pub(crate) incoming: Mutex<IncomingPartitions>,
}

impl TransferReceiver {
    pub(crate) async fn run(self: Arc<Self>) {
        let env = &self.copier.ownership.env;
        loop {
            let incoming = self.refresh_incoming_partitions();
            let has_incoming = !incoming.is_empty();
            self.receive_incoming_partitions(incoming).await;
            tokio::select! { biased;
                () = idle(self.copier.wakeup.notified()) => {}
                () = env.sleep_until(env.now() + RETRY_INTERVAL), if has_incoming => {}
            }
        }
    }

    pub(crate) fn activity_status(&self) -> Activity {
        let incoming = self.incoming.lock().clone();
        let copies = incoming.len();
        let metrics = &self.copier.ownership.replica.metrics;
        let rows = metrics.transfer_rows.get();
        let bytes = human_size(metrics.transfer_bytes.get());
        let state = if copies > 0 { "busy" } else { "idle" };
        let mut detail = format!("{copies} incoming partitions; {rows} rows ({bytes}) received");
        let topology = self.copier.ownership.topology.load();
        let sources = (incoming.into_keys())
            .flat_map(|partition| self.copy_sources_by_keyspace(&topology, partition))
            .flat_map(|(_, copy_sources)| copy_sources.sources);
        if let Some(unreachable) = self.copier.describe_unreachable(sources.collect()) {
            detail = format!("{detail}; {unreachable}");
        }
        Activity::new("transfers", state, detail)
    }

    /// Reloads and returns the partitions that this node still has to copy, according to its
    /// current topology.
    fn refresh_incoming_partitions(&self) -> IncomingPartitions {
        let ownership = &self.copier.ownership;
        let incoming = incoming_partitions(&ownership.topology.load().state, ownership.local_id);
        let mut previous = self.incoming.lock();
        // Discard the copy progress of each transfer that has ended or restarted. Rows copied for
        // an earlier transfer cannot be reused, because this node has missed the writes made since
        // that transfer ended.
        let is_same_transfer =
            |partition: &PartitionId| incoming.get(partition) == previous.get(partition);
        self.copier.copied.lock().retain(|((_, partition), _), _| is_same_transfer(partition));
        previous.clone_from(&incoming);
        incoming
    }

    /// Copies the incoming partitions and reports the complete ones to the system group.
    async fn receive_incoming_partitions(&self, incoming: IncomingPartitions) {
        let topology = self.copier.ownership.topology.load();
        let plan = incoming.keys().flat_map(|it| self.copy_sources_by_keyspace(&topology, *it));
        let plan = &CopyPlan::from_iter(plan);
        let digests = &self.copier.fetch_source_digests(plan).await;
        let copies = incoming.into_iter().map(|(partition, since)| async move {
            let is_complete = self.receive_partition(partition, since, plan, digests).await;
            is_complete.then_some((partition, since))
        });
        let copies = stream::iter(copies).buffer_unordered(MAX_CONCURRENT_COPIES);
        let synced: IncomingPartitions = copies.filter_map(std::future::ready).collect().await;
        if !synced.is_empty() {
            self.report_copied_partitions(synced).await;
        }
    }

    /// Reports to the system group that this node has finished copying `partitions`, so that their
    /// transfers can proceed.
    async fn report_copied_partitions(&self, partitions: IncomingPartitions) {
        let ownership = &self.copier.ownership;
        // Do not report until the startup check in tombstone GC has verified that the data
        // directory was not rolled back to an earlier state.
        if !ownership.fence.may_be_raised() {
            return;
        }
        let bulk = &ownership.replica.bulk;
        let newest = partitions.values().copied().max().unwrap_or_default();
        let is_first_report = newest > ownership.replica.identity.get().reported_epoch;
        if bulk.sync().await.is_err()
            || (is_first_report
                && bulk.persist(move |it| it.reported_epoch = newest).await.is_err())
        {
            return;
        }
        let node = ownership.local_id;
        let incarnation = ownership.replica.identity.incarnation();
        let command = SystemCommand::ReportCopied { node, incarnation, partitions };
        if let Err(error) = self.groups.system.propose(command, SYSTEM_PROPOSAL_TIMEOUT).await {
            record_error(&error);
            tracing::debug!(%error, "cannot report synced partitions to the system group; will retry");
        }
    }

    /// Copies a partition for all quorum keyspaces. `since` is the ring epoch in which the transfer
    /// was prepared. Returns `true` if the copy is complete.
    async fn receive_partition(
        &self,
        partition: PartitionId,
        since: Epoch,
        plan: &CopyPlan,
        digests: &SourceDigests,
    ) -> bool {
        let ownership = &self.copier.ownership;
        let topology = ownership.topology.load();
        let region = topology.region_of(ownership.local_id);
        let ring = topology.default_placement().rings_for_writes(partition).current;
        for (keyspace, _) in topology.placements() {
            let location = (keyspace, partition);
            let Some(copy_sources) = plan.get(&location) else { continue };
            let sources = copy_sources.in_copy_order(partition, ring, region);
            let failed = Mutex::default();
            self.copier.copy_from_sources(location, sources, since, digests, &failed).await;
        }
        // Reload the topology, because a keyspace may have been created during the copy.
        let copy_sources = self.copy_sources_by_keyspace(&ownership.topology.load(), partition);
        copy_sources.iter().all(|(partition_key, copy_sources)| {
            self.copier.has_copied_enough_sources(*partition_key, copy_sources)
        })
    }

    /// Returns, for each quorum keyspace, the nodes from which this node must copy `partition`.
    fn copy_sources_by_keyspace(
        &self,
        topology: &Topology,
        partition: PartitionId,
    ) -> Vec<(KeyspacePartition, CopySources)> {
        let local_id = self.copier.ownership.local_id;
        let is_member = |node: &NodeId| self.members.is_member(*node);
        let map = topology.state.partition_map();
        let is_handover = map.locate_partition(partition).is_in_handover();
        let copy_sources = |(keyspace, placement)| {
            let partition_key = (keyspace, partition);
            let copy = KeyspaceCopy { placement, partition_key, local_id, outages: map.outages() };
            match is_handover {
                true => (partition_key, copy.sources_for_handover(is_member)),
                false => (partition_key, copy.sources_for_move(is_member)),
            }
        };
        topology.placements().map(copy_sources).collect()
    }
}

/// The copy of one keyspace's partition to this node.
struct KeyspaceCopy<'t> {
    placement: &'t Placement,
    partition_key: KeyspacePartition,
    local_id: NodeId,
    outages: &'t RegionOutages,
}

impl KeyspaceCopy<'_> {
    /// Returns the sources of a move to other owners, allowing for unreachable regions.
    fn sources_for_move(&self, is_member: impl Fn(&NodeId) -> bool) -> CopySources {
        let KeyspaceCopy { placement, partition_key: (keyspace, partition), local_id, outages } =
            *self;
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let Some(next) = next else { return CopySources::default() };
        // An owner may be skipped only if a handover will copy its rows later.
        let is_bypassed = |node: &NodeId| {
            let region = current.region_of(*node);
            plant!(UnreachableRegionBypassedUnforced
                if outages.unreachable_regions().contains(region), return true);
            outages.is_bypassed(region)
                && outages.former_owners(keyspace, partition).is_some_and(|former_owners| {
                    former_owners.contains(node) || next.primaries(partition).contains(node)
                })
        };
        let is_source = |node: &NodeId| is_member(node) && !is_bypassed(node);
        let mut sources = sources_for_transfer(placement, partition, local_id, is_source);
        if outages.affects(current, partition)
            && outages.preserves_overlap(current, next, partition, |node| is_member(&node))
        {
            let holders = sources.leaving.clone();
            sources.overlaps = vec![QuorumOverlap { required: holders.len(), holders }];
        }
        sources
    }

    /// Returns the sources of a handover: all other owners and all former owners. None may be
    /// skipped, because a write may be on fewer owners than a quorum.
    fn sources_for_handover(&self, is_member: impl Fn(&NodeId) -> bool) -> CopySources {
        let (keyspace, partition) = self.partition_key;
        let owners = self.placement.rings_for_writes(partition).current.primaries(partition);
        let former_owners = self.outages.former_owners(keyspace, partition);
        let Some(former_owners) = former_owners.filter(|_| owners.contains(&self.local_id)) else {
            return CopySources::default();
        };
        let others = owners.iter().chain(former_owners).filter(|node| **node != self.local_id);
        let sources: BTreeSet<NodeId> = others.copied().filter(is_member).collect();
        CopySources { leaving: sources.clone(), sources, ..CopySources::default() }
    }
}

/// Returns the partitions whose transfer is waiting for `local_id` to copy them.
fn incoming_partitions(state: &SystemState, local_id: NodeId) -> IncomingPartitions {
    let waits = |step: &MovePhase| matches!(step, MovePhase::Copying { waiting } if waiting.contains(&local_id));
    let moving = state.partition_map().active_moves().filter(|(.., moving)| waits(&moving.phase));
    moving.map(|(partition, _, transfer)| (partition, transfer.since)).collect()
}

/// Returns the nodes from which this node copies a transferred partition: the current owners other
/// than this node. Owners that were removed from the cluster are excluded.
///
/// There are no sources if the transfer does not change the partition's quorums in this keyspace,
/// or if this node is not among the new owners.
fn sources_for_transfer(
    placement: &Placement,
    partition: PartitionId,
    local_id: NodeId,
    is_member: impl Fn(&NodeId) -> bool,
) -> CopySources {
    let WriteRings { current, next } = placement.rings_for_writes(partition);
    let Some(next) = next.filter(|ring| needs_copy(current, ring, partition, local_id)) else {
        return CopySources::default();
    };
    let owners = current.primaries(partition);
    let others = owners.iter().copied().filter(|node| *node != local_id);
    let sources: BTreeSet<NodeId> = others.filter(is_member).collect();
    // Each acknowledged write is on at least W owners, so the copy still sees every such write if
    // it skips W - 1 owners.
    let overlap = |quorum: OwnerThreshold| {
        let holders = &quorum.owners & &sources;
        // If this node is already an owner, its own rows count as one source.
        let local_count = usize::from(quorum.owners.contains(&local_id));
        let required = quorum.intersection_size().saturating_sub(local_count).min(holders.len());
        QuorumOverlap { holders, required }
    };
    let region = (current.has_regions() || next.has_regions()).then(|| next.region_of(local_id));
    let quorums = placement.write_quorums_to_copy(current, partition, region);
    let overlaps = quorums.into_iter().map(overlap).collect();
    let stays = |node: &NodeId| next.primaries(partition).contains(node);
    let leaving = sources.iter().copied().filter(|node| !stays(node)).collect();
    CopySources { sources, overlaps, leaving }
}

/// Returns whether `local_id` must copy the partition. It must if it owns the partition in the
/// `next` ring, and the two rings differ in the partition's quorums.
fn needs_copy(current: &Ring, next: &Ring, partition: PartitionId, local_id: NodeId) -> bool {
    next.primaries(partition).contains(&local_id) && !current.has_same_quorums(next, partition)
}

#[cfg(test)]
mod tests;
