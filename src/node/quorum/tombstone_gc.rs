//! Tombstone garbage collection (reaping) for quorum keyspaces.
//!
//! [`coterie_core::cluster::reaping`] defines reap floors, reap fences and the protocol that raises
//! them. This task runs one node's part of that protocol:
//!
//! 1. The node raises its reap fence ([`crate::replica::fence`]).
//! 2. [`AntiEntropy`] confirms that the owners have the same rows up to their fences.
//! 3. The node reports the confirmed timestamp to the system group (the Raft group that stores
//!    cluster metadata), which commits a new floor.
//! 4. The node hides the tombstones at or below the floor, and then [deletes](super::due_sweep) them.
//!
//! This task also detects a data directory that was rolled back, for example to an old disk image.
//! Such a directory may contain rows that were deleted later and whose tombstones the other owners
//! have already reaped. Serving those rows would undo the deletes, so the node stops serving
//! (see [`crate::replica::rollback`]).
//!
//! A floor is committed only after every owner has raised its fence that far, so a stored fence
//! below a committed floor indicates a rollback. This check needs the latest floors. At startup,
//! the node's data therefore counts as unverified, and its fence may not be raised, until the node
//! has seen everything that the system group committed before the node started.
//!
//! Strong keyspaces have no reap floors, because their Raft logs determine the state of each row.
//! [`crate::shard::tombstone_sweep`] deletes their tombstones.
//!
//! All keyspaces share a partition's floor, so a new keyspace can give a node partitions with
//! floors that it never agreed to. The rollback check therefore ignores the floors that were
//! committed before a keyspace was created, and the node raises its fence to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::{FENCE_STEPS, ReapFloor, SyncMark, partition_sync_marks};
use coterie_core::cluster::system::{SystemCommand, SystemReply};
use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{KeyspacePartition, NodeId, PartitionId, Timestamp};
use coterie_proto::v1::Activity;
use parking_lot::Mutex;

use crate::config::units::human_millis;
use crate::context::progress::record_error;
use crate::context::tasks::StopSignal;
use crate::overview::join_names;
use crate::quorum::anti_entropy::{AntiEntropy, replica_pairs};
use crate::quorum::due_sweep::DueSweep;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::system::GroupHandles;
use crate::system::client::SYSTEM_PROPOSAL_TIMEOUT;
use crate::topology::Topology;

/// The minimum and maximum interval at which this node reports its synchronized partitions to the
/// system group.
const REPORT_INTERVAL_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(30));

/// How often this node checks whether it must have the sync reports discarded.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the GC task keeps between iterations.
#[derive(Default)]
pub(crate) struct GcState {
    /// The current reap floor of each owned partition.
    floors: BTreeMap<KeyspacePartition, ReapFloor>,
    /// Whether hidden rows may still be in storage.
    is_sweeping: bool,
    /// For each partition, the last report from this node that the system group accepted. A report
    /// gives the timestamp up to which the partition's owners have the same rows.
    reported: BTreeMap<PartitionId, SyncMark>,
}

/// The local partitions whose reap floors cannot rise, because an owner is unreachable.
#[derive(Debug, Default)]
pub(crate) struct PausedPartitions {
    pub(crate) count: usize,
    unreachable_owners: BTreeSet<NodeId>,
}

/// The tombstone GC task of a node.
pub(crate) struct TombstoneGc {
    /// The local replica, wrapped in the partition ownership checks. Also gives access to the
    /// topology and the reap fence.
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) groups: GroupHandles,
    pub(crate) gc_state: Mutex<GcState>,
}

impl TombstoneGc {
    /// Has the sync reports discarded whenever this node may have lost rows. Never returns.
    pub(crate) async fn report_losses(self: Arc<Self>) {
        let OwnershipCheckedReplica { env, fence, topology, .. } = &*self.ownership;
        loop {
            topology.wait_until(|topology| topology.is_registered).await;
            if let Some(loss_count) = fence.unreported_loss_count() {
                let command = SystemCommand::DiscardSyncReports { node: self.ownership.local_id };
                match self.groups.system.propose(command, SYSTEM_PROPOSAL_TIMEOUT).await {
                    Ok(SystemReply::RingChanged { epoch }) => {
                        topology.wait_until(|topology| topology.epoch >= epoch).await;
                        fence.on_sync_reports_discarded(loss_count);
                        self.check_for_rollback(&topology.load()).await;
                    }
                    reply => record_error(format!("cannot discard the sync reports: {reply:?}")),
                }
            }
            env.sleep_until(env.now() + LOSS_CHECK_INTERVAL).await;
        }
    }

    /// Until shutdown, applies new reap floors, reports synchronized partitions to the system group
    /// when a report is due, and deletes reaped rows.
    pub(crate) async fn reap(self: Arc<Self>, mut stop: StopSignal) {
        let mut topologies = self.ownership.topology.subscribe();
        let mut next_report = self.ownership.env.now();
        let reap_after = self.ownership.fence.reap_after;
        let mut sweep = DueSweep::new(&self.ownership.replica, reap_after);
        while !stop.is_stop_requested() {
            // Apply the reap floors that the system group has committed, and compare them with this
            // node's reap fence to detect a rolled-back data directory.
            let topology = self.ownership.topology.load();
            self.apply_reap_floors(&topology, &mut sweep);
            self.check_for_rollback(&topology).await;
            // The reap fence advances in steps of `reap_after / FENCE_STEPS`. Report about once per
            // step, because the fence does not move in between.
            if self.ownership.env.now() >= next_report {
                let (min, max) = REPORT_INTERVAL_BOUNDS;
                let interval = (reap_after / FENCE_STEPS).clamp(min, max);
                next_report = self.ownership.env.now() + interval;
                self.report_synced_partitions().await;
            }
            // Delete reaped rows until the rate limit is reached. Then sleep until the rate limit
            // allows more work, the next report is due, or the topology changes.
            let resume_at = stop.run_until_stopped(sweep.run(&topology)).await.flatten();
            self.gc_state.lock().is_sweeping = sweep.has_work();
            let wake_at = resume_at.map_or(next_report, |at| at.min(next_report));
            tokio::select! { biased;
                () = stop.wait_for_stop() => {}
                changed = topologies.changed() => if changed.is_err() { return },
                () = self.ownership.env.sleep_until(wake_at) => {}
            }
        }
    }

    /// Returns the local partitions in which tombstone GC is paused.
    pub(crate) fn paused_partitions(&self) -> PausedPartitions {
        let topology = self.ownership.topology.load();
        let mut paused = PausedPartitions::default();
        if self.ownership.fence.reap_after.is_zero() || topology.members.is_subset(&topology.up) {
            return paused;
        }
        for partition in self.owned_partitions(&topology) {
            // All keyspaces share a partition's floor, so the owners in each of them must report.
            let owners = topology.placements().flat_map(|(_, placement)| {
                placement.rings_for_writes(partition).current.primaries(partition)
            });
            let handover = topology.state.partition_map().outages().handovers().get(&partition);
            let owners = owners.chain(handover.into_iter().flat_map(|it| it.values().flatten()));
            let mut unreachable = owners.filter(|owner| !topology.up.contains(owner)).peekable();
            paused.count += usize::from(unreachable.peek().is_some());
            paused.unreachable_owners.extend(unreachable);
        }
        paused
    }

    /// Returns the lowest reap floor among the local partitions. It is zero until each has one.
    pub(crate) fn oldest_floor(&self) -> Timestamp {
        let topology = self.ownership.topology.load();
        let owned = self.owned_partitions(&topology).into_iter();
        owned.map(|partition| topology.reap_floor(partition).at).min().unwrap_or_default()
    }

    fn owned_partitions(&self, topology: &Topology) -> BTreeSet<PartitionId> {
        let owned = topology.partitions_owned_by(self.ownership.local_id);
        owned.map(|((_, partition), ..)| partition).collect()
    }

    pub(crate) fn activity_status(&self) -> Activity {
        let paused = self.paused_partitions();
        if paused.count > 0 {
            let cause =
                describe_unreachable(&self.ownership.topology.load(), &paused.unreachable_owners);
            let detail = format!("paused for {} partitions because {cause}", paused.count);
            return Activity::new("reaping", "waiting", detail);
        }
        let gc_state = self.gc_state.lock();
        let oldest =
            gc_state.floors.values().map(|floor| floor.at.wall_ms()).min().unwrap_or_default();
        let ago = human_millis(self.ownership.env.wall_ms().saturating_sub(oldest));
        let reaped = self.ownership.replica.metrics.rows_reaped.get();
        let (state, detail) =
            match (self.ownership.fence.reap_after.is_zero(), gc_state.floors.len()) {
                (true, _) => ("off", "tombstones are never reaped (--reap-after 0s)".to_owned()),
                (false, 0) => ("idle", "no partition has a reap floor yet".to_owned()),
                (false, count) => (
                    if gc_state.is_sweeping { "busy" } else { "idle" },
                    format!(
                        "{count} keyspace partitions have a reap floor, the oldest from {ago} ago; \
                     {reaped} rows reaped"
                    ),
                ),
            };
        Activity::new("reaping", state, detail)
    }

    /// Passes the reap floors of the owned partitions to the store, which then hides the tombstones
    /// at or below those floors.
    fn apply_reap_floors(&self, topology: &Topology, sweep: &mut DueSweep) {
        let owned = topology.keyspace_partitions().filter(|(partition_key, placement)| {
            placement.is_partition_owner(self.ownership.local_id, partition_key.1)
        });
        let owned_floors =
            owned.map(|(partition_key, _)| (partition_key, topology.reap_floor(partition_key.1)));
        let floors: BTreeMap<KeyspacePartition, ReapFloor> =
            owned_floors.filter(|(_, floor)| floor.at > Timestamp::default()).collect();
        let mut gc_state = self.gc_state.lock();
        if gc_state.floors != floors {
            sweep.set_floors(floors.clone());
            gc_state.is_sweeping = true;
            gc_state.floors = floors;
        }
    }

    /// Detects a data directory that was rolled back to an earlier state.
    ///
    /// Every owner raises its reap fence to a floor before the floor is committed, or before the
    /// partition moves to it. A floor above this node's fence therefore proves a rollback, and the
    /// node stops serving. If there is none once the node has caught up with the system group, and
    /// its earlier reports are discarded, `fence.allow_raising()` marks the data as verified.
    ///
    /// A refilling node is no exception. It has lost its rows but not its fence, and an image may
    /// have been taken during a refill.
    async fn check_for_rollback(&self, topology: &Topology) {
        let fence = &self.ownership.fence;
        if fence.may_be_raised() || self.ownership.replica.health.is_rolled_back() {
            return;
        }
        let is_above_fence = |(location, _)| {
            topology.floor_agreed_by(self.ownership.local_id, location) > fence.fence_timestamp()
        };
        let is_rolled_back = topology.keyspace_partitions().any(is_above_fence);
        plant!(OutdatedRowsKept, let is_rolled_back = false);
        plant!(RefillHidesRollback if !self.ownership.replica.has_all_data(), let is_rolled_back = false);
        if is_rolled_back {
            #[cfg(any(test, feature = "testing"))]
            plant!(RollbackErasesRows, planted::drop_all_partitions(self, topology).await);
            let evidence = "it predates a removal of tombstones that this node agreed to";
            self.ownership.replica.on_rollback_detected(&self.ownership.tasks, evidence.to_owned());
        } else if fence.unreported_loss_count().is_none()
            && self.is_caught_up_with_system_group(topology)
        {
            fence.allow_raising();
        }
    }

    /// Returns whether this node has seen everything that the system group committed before the
    /// node started.
    ///
    /// That is the case once the node's own member entry in the system state has the node's current
    /// incarnation and startup count. That entry can only have been committed after the node
    /// started. `topology` must also be as new as that state, or it could lack the reap floors that
    /// reveal a rollback.
    fn is_caught_up_with_system_group(&self, topology: &Topology) -> bool {
        let state = self.groups.gateway.durable_system_state();
        let Some(state) = state.filter(|state| state.epoch() <= topology.epoch) else {
            return false;
        };
        let record = state.members().get(&self.ownership.local_id);
        record.is_some_and(|record| {
            record.member.incarnation == self.ownership.replica.identity.incarnation()
                && record.member.revision >= self.ownership.replica.identity.startup_count()
        })
    }

    /// Reports newly synchronized partitions to the system group.
    async fn report_synced_partitions(&self) {
        let reports = match self.collect_sync_reports().await {
            Ok(reports) if reports.is_empty() => return,
            Ok(reports) => reports,
            Err(rejection) => {
                return tracing::debug!(%rejection, "skipping a tombstone GC report: cannot raise the reap fence (the timestamp at \
                 or below which this node rejects writes)");
            }
        };
        let node = self.ownership.local_id;
        let incarnation = self.ownership.replica.identity.incarnation();
        let command =
            SystemCommand::ReportSyncMarks { node, incarnation, partitions: reports.clone() };
        match self.groups.system.propose(command, SYSTEM_PROPOSAL_TIMEOUT).await {
            Ok(_) => self.gc_state.lock().reported.extend(reports),
            Err(error) => {
                tracing::debug!(%error, "cannot report synchronized partitions to the system group")
            }
        }
    }

    /// Returns the partitions to report to the system group, each with a timestamp. Anti-entropy
    /// has confirmed that the partition's owners agree up to that timestamp. A partition is
    /// included only if the timestamp is above the partition's reap floor and has not been reported
    /// yet.
    async fn collect_sync_reports(
        &self,
    ) -> Result<BTreeMap<PartitionId, SyncMark>, ReplicaRejection> {
        let topology = self.ownership.topology.load();
        // This node cannot confirm that a partition is synchronized if the node has not been
        // admitted to the cluster, has not passed the startup rollback check, or is still copying
        // lost data from other replicas.
        if !topology.is_registered
            || !self.ownership.fence.may_be_raised()
            || !self.ownership.replica.has_all_data()
        {
            return Ok(BTreeMap::new());
        }
        let local_share =
            SyncMark { at: self.ownership.fence.raise().await?, epoch: topology.epoch };
        // Only partitions that are not being transferred can get a new reap floor.
        let pairs = replica_pairs(&topology, self.ownership.local_id, false);
        let stable =
            topology.partitions_owned_by(self.ownership.local_id).filter(|(.., moves)| !moves);
        let stable = stable.map(|((_, partition), ..)| partition);
        let marks = self.anti_entropy.sync_marks(&pairs);
        plant!(ReapedBeforeSync, let pairs = BTreeSet::new());
        let mut reports = partition_sync_marks(&marks, stable, pairs, local_share);
        let gc_state = self.gc_state.lock();
        reports.retain(|partition, share| {
            share.at > topology.reap_floor(*partition).at
                && gc_state.reported.get(partition) != Some(share)
        });
        Ok(reports)
    }
}

/// Describes unreachable nodes. A region in which no member is up is named instead of its nodes.
fn describe_unreachable(topology: &Topology, nodes: &BTreeSet<NodeId>) -> String {
    let live_regions: BTreeSet<&str> =
        topology.up.iter().map(|node| topology.region_of(*node)).collect();
    let describe = |node: &NodeId| match topology.region_of(*node) {
        region if region.is_empty() || live_regions.contains(region) => {
            topology.state.node_name(*node)
        }
        region => format!("region {region}"),
    };
    let names = Vec::from_iter(nodes.iter().map(describe).collect::<BTreeSet<String>>());
    let verb = if names.len() == 1 { "is" } else { "are" };
    format!("{} {verb} unreachable", join_names(&names))
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use coterie_storage::wal::WalRecord::DropPartition;

    use super::*;
    use crate::replica::committer::ReplyTo;

    pub(super) async fn drop_all_partitions(gc: &TombstoneGc, topology: &Topology) {
        let partitions = topology.keyspace_partitions();
        let drops = Vec::from_iter(partitions.map(|(key, _)| DropPartition(key.0, key.1)));
        _ = gc.ownership.replica.committer.submit_raft_records(drops, ReplyTo::Discard);
        _ = gc.ownership.replica.wait_for_queued_commits().await;
    }
}
