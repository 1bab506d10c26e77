//! Checks requests against the ring before they reach the local replica.
//!
//! A request that was routed with an older ring is rejected if serving it would be unsafe. A
//! request that was routed with a newer ring waits until this node has that ring.
//!
//! The ring cannot change between checking a write and queuing it. Partition transfers rely on this
//! guarantee: once a node has learned of a transfer and committed the writes in its queue, every
//! later write on that node has been checked against the new ring.
//!
//! Requests are also checked against the reap floors, so that deleted keys do not return through a
//! delayed write or from a disk that was rolled back. Those of clients are checked against the
//! keyspace's access level, with the same guarantee as for the ring.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::{ReapFloor, UnverifiedSender};
use coterie_core::listing::ListMode;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{CrdtUpdate, List, ReplicaReadResult, ReplicaRejection};
use coterie_core::plant;
use coterie_core::types::{
    Epoch, KeyspacePartition, NodeId, PartitionId, Row, RowData, Timestamp, Version, WriteRows,
};
use coterie_core::version::dvv::MAX_RECORD_BYTES;
use tokio::sync::oneshot;

use crate::context::blocking_reads::BlockingReadLimiter;
use crate::context::env::{Env, run_blocking};
use crate::context::tasks::NodeTasks;
use crate::peers::pending::RequestKind;
use crate::replica::committer::{self, ReapedRows, ReplyTo};
use crate::replica::fence::ReapFence;
use crate::replica::{KeyLookup, LocalNode, WriteTarget};
pub(crate) use crate::topology::RejectReason;
use crate::topology::{AccessKind, Topology, TopologyCell};

/// The entry point to the local replica. It rejects a request if this node does not own the
/// partition. It also rejects a write that is old enough to resurrect a deleted key whose tombstone
/// has been reaped (purged).
pub(crate) struct OwnershipCheckedReplica {
    pub(crate) local_id: NodeId,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) replica: Arc<LocalNode>,
    pub(crate) fence: ReapFence,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) tasks: Arc<NodeTasks>,
    blocking_reads: Arc<BlockingReadLimiter>,
}

impl OwnershipCheckedReplica {
    /// Wraps `replica` in the ownership check. Tombstones may be reaped once they are older than
    /// `reap_after`.
    pub(crate) fn new(
        topology: &Arc<TopologyCell>,
        replica: &Arc<LocalNode>,
        reap_after: Duration,
        max_value_bytes: usize,
        tasks: &Arc<NodeTasks>,
    ) -> OwnershipCheckedReplica {
        OwnershipCheckedReplica {
            local_id: replica.identity.node_id(),
            topology: Arc::clone(topology),
            replica: Arc::clone(replica),
            fence: ReapFence::new(replica, topology, reap_after),
            env: Arc::clone(&replica.env),
            tasks: Arc::clone(tasks),
            blocking_reads: BlockingReadLimiter::new(
                &replica.env,
                tasks,
                &replica.metrics,
                replica.admission.memory.read_concurrency(max_value_bytes.max(MAX_RECORD_BYTES)),
            ),
        }
    }

    /// Queues a row or a batch for commit if this node owns its partition. The outcome is sent to
    /// `reply_to`.
    pub(crate) fn write(
        &self,
        rows: impl Into<WriteRows>,
        partition: PartitionId,
        epoch: Epoch,
        class: TrafficClass,
        time_left: Duration,
        reply_to: ReplyTo,
    ) -> Result<(), RejectReason> {
        let rows: WriteRows = rows.into();
        let kind = reply_to.request_kind();
        // Its tombstones may be below the reap floor, where they would delete nothing.
        if kind == Some(RequestKind::Restored) {
            return Err(RejectReason::Rejected(ReplicaRejection::NotServing));
        }
        let is_new_write = matches!(kind, Some(RequestKind::Write | RequestKind::Fill));
        // Hold the topology lock until the row is queued, so that the ring cannot change after the
        // check.
        self.topology.with_current(|topology| {
            let partition_key = (rows.first.keyspace, partition);
            if is_new_write {
                topology.check_access_level(rows.first.keyspace, AccessKind::Write, epoch)?;
            }
            topology.check_can_serve_request(
                self.local_id,
                AccessKind::Write,
                partition_key,
                epoch,
            )?;
            let floor = topology.reap_floor(partition);
            for row in rows.iter() {
                self.check_cannot_resurrect_key(floor, &row.record, epoch, is_new_write)?;
            }
            // A hint at or below the reap floor or the fence could resurrect a deleted key. This
            // replica may still need the row, so the sender must not count it as delivered.
            let is_old = |row: &Row| {
                row.record.version.timestamp <= floor.at.max(self.fence.fence_timestamp())
            };
            let is_late_hint = class == TrafficClass::Hint && rows.iter().any(is_old);
            plant!(HintsIgnoreReapFloor, let is_late_hint = false);
            if is_late_hint {
                self.replica.metrics.late_hints_dropped.inc();
                return Err(RejectReason::Rejected(ReplicaRejection::ClockOffset));
            }
            // This node may have lost the tombstone of an old row, while its reports still let the
            // other owners reap theirs. Transfers discard the reports themselves.
            let may_undo_delete = class != TrafficClass::Transfer
                && rows.iter().any(|row| row.record.value.is_some() && is_old(row))
                && self.fence.unreported_loss_count().is_some();
            plant!(RepairedBeforeDiscard, let may_undo_delete = false);
            if may_undo_delete {
                return Err(RejectReason::Rejected(ReplicaRejection::NotServing));
            }
            let mut reaped = ReapedRows::up_to(floor.at);
            if epoch > topology.epoch {
                reaped.max_unknown_floor = self.fence.fence_timestamp();
            }
            let target = WriteTarget { partition, reaped };
            let queued = self.replica.write(rows, Vec::new(), target, class, time_left, reply_to);
            queued.map_err(RejectReason::Rejected)
        })
    }

    /// Queues a row like [`OwnershipCheckedReplica::write`], and returns a receiver that resolves
    /// once the row is durable.
    pub(crate) fn write_with_ack(
        &self,
        rows: impl Into<WriteRows>,
        partition: PartitionId,
        epoch: Epoch,
        class: TrafficClass,
        time_left: Duration,
    ) -> Result<oneshot::Receiver<Result<(), ReplicaRejection>>, ReplicaRejection> {
        let (sender, durable) = oneshot::channel();
        let queued = self.write(rows, partition, epoch, class, time_left, ReplyTo::Waiter(sender));
        queued.map(|()| durable).map_err(RejectReason::into_rejection)
    }

    /// Queues a CRDT update if this node owns its partition.
    pub(crate) fn apply_crdt_update(
        &self,
        partition: PartitionId,
        request: CrdtUpdate,
        reply_to: ReplyTo,
    ) -> Result<(), RejectReason> {
        let CrdtUpdate { keyspace, updates, epoch, time_left, floor, unverified, .. } = request;
        if !updates.iter().all(|(_, update)| update.change.is_valid_for(keyspace.merge_strategy()))
        {
            return Err(RejectReason::Rejected(ReplicaRejection::NotServing));
        }
        // Advance the clock past the reap fence, so that the update gets a timestamp above it.
        let fence = self.fence.fence_timestamp();
        self.replica.clock.observe_remote_timestamp(fence);
        let rows = WriteRows::from_rows(updates.iter().map(|(key, _)| Row {
            keyspace,
            key: key.clone(),
            record: RowData::new(Version::NONE, None),
        }));
        self.topology.with_current(|topology| {
            let rows =
                rows.filter(|rows| rows.has_valid_keys(|key| topology.ring.partition_of(key)));
            let rows = rows.ok_or(RejectReason::Rejected(ReplicaRejection::Corrupt))?;
            topology.check_access_level(keyspace, AccessKind::Write, epoch)?;
            topology.check_can_serve_request(
                self.local_id,
                AccessKind::Write,
                (keyspace, partition),
                epoch,
            )?;
            self.check_rows_are_current(topology, (keyspace, partition), floor)?;
            self.check_sender_is_current(topology, (keyspace, partition), unverified)?;
            let reaped = ReapedRows::up_to(topology.reap_floor(partition).at.max(floor));
            // A missing row counts as reaped only on an owner that has all rows up to the floor.
            let outages = topology.state.partition_map().outages();
            let has_old_rows = self.replica.has_all_rows((keyspace, partition))
                && !outages.may_lack_old_rows(self.local_id, keyspace, partition)
                && !topology.state.may_lack_restored_rows((keyspace, partition));
            plant!(RefillingOwnerTakesMissingForReaped, let has_old_rows = true);
            let floor = match has_old_rows {
                true => topology.agreed_floor((keyspace, partition)).at,
                false => Timestamp::default(),
            };
            let updates = (updates.into_iter())
                .map(|(_, update)| committer::ClientCrdtUpdate::new(update, fence, floor));
            let queued = self.replica.write(
                rows,
                updates.collect(),
                WriteTarget { partition, reaped },
                TrafficClass::Client,
                time_left,
                reply_to,
            );
            queued.map_err(RejectReason::Rejected)
        })
    }

    /// Rejects a write that could resurrect a deleted key whose tombstone was already purged
    /// (reaped).
    ///
    /// `floor` is the partition's [reap floor](coterie_core::cluster::reaping). Two kinds of writes
    /// are rejected:
    ///
    /// * An old row whose sender did not know about `floor` yet, as shown by the sender's ring
    ///   `epoch`.
    /// * A new write with a timestamp at or below this node's reap fence. For a change of a
    ///   TTL, this is the expiry version, because the value may be arbitrarily old.
    pub(crate) fn check_cannot_resurrect_key(
        &self,
        floor: ReapFloor,
        record: &RowData,
        epoch: Epoch,
        is_new_write: bool,
    ) -> Result<(), RejectReason> {
        if floor.may_resurrect_key(record, epoch) {
            self.replica.metrics.outdated_writes_rejected.inc();
            return Err(RejectReason::Rejected(ReplicaRejection::StaleRing));
        }
        if is_new_write && record.latest_timestamp() <= self.fence.fence_timestamp() {
            self.replica.metrics.outdated_writes_rejected.inc();
            return Err(RejectReason::Rejected(ReplicaRejection::ClockOffset));
        }
        Ok(())
    }

    /// Rejects a request that uses this node's rows of a partition, if they may include deleted
    /// keys. `floor` is the partition's reap floor as far as the sender knows.
    ///
    /// An owner's fence is below the floor only if its disk was rolled back. The node may be unable
    /// to reach the system group, so the request can be its only evidence of that.
    pub(crate) fn check_rows_are_current(
        &self,
        topology: &Topology,
        location: KeyspacePartition,
        floor: Timestamp,
    ) -> Result<(), RejectReason> {
        plant!(RolledBackRowsServed, return Ok(()));
        plant!(OutdatedRowsKept, return Ok(()));
        if self.fence.may_be_raised() {
            return Ok(());
        }
        let floor = floor.max(topology.floor_agreed_by(self.local_id, location));
        if floor <= self.fence.fence_timestamp() {
            return Ok(());
        }
        // A rollback that the operator has declared must not stop the node again.
        if !self.replica.health.is_rolled_back() {
            let evidence = "it predates a removal of tombstones that another node knows about";
            self.replica.on_rollback_detected(&self.tasks, evidence.to_owned());
        }
        Err(RejectReason::Rejected(ReplicaRejection::RolledBack))
    }

    /// Rejects a request if its sender may have used deleted rows of the partition.
    ///
    /// Such a sender may have been rolled back, and does not know the reap floor that would reveal
    /// the rollback. It must get the newer ring first.
    pub(crate) fn check_sender_is_current(
        &self,
        topology: &Topology,
        location: KeyspacePartition,
        sender: Option<UnverifiedSender>,
    ) -> Result<(), RejectReason> {
        plant!(RolledBackSenderTrusted, return Ok(()));
        match sender.is_some_and(|sender| topology.agreed_floor(location).is_missed_by(sender)) {
            true => Err(RejectReason::Rejected(ReplicaRejection::StaleRing)),
            false => Ok(()),
        }
    }

    /// Describes this node as the sender of a request that depends on rows which it gets in
    /// `epoch`. Returns `None` once the node has verified that its data directory was not rolled
    /// back.
    pub(crate) fn unverified_sender(&self, epoch: Epoch) -> Option<UnverifiedSender> {
        let fence = self.fence.fence_timestamp();
        (!self.fence.may_be_raised()).then_some(UnverifiedSender { fence, epoch })
    }

    /// Reads a key if this node serves reads for it.
    ///
    /// Returns `None` if the read may block on the disk. Use
    /// [`OwnershipCheckedReplica::queue_read`] in that case.
    pub(crate) fn read(
        &self,
        lookup: &KeyLookup,
    ) -> Result<Option<ReplicaReadResult>, RejectReason> {
        self.check_can_serve_read(lookup)?;
        self.replica.try_read(lookup).map_err(RejectReason::Rejected)
    }

    /// Reads a key like [`OwnershipCheckedReplica::read`], but on the blocking pool.
    pub(crate) async fn read_on_blocking_pool(
        self: &Arc<Self>,
        lookup: KeyLookup,
    ) -> Result<ReplicaReadResult, RejectReason> {
        let ownership = Arc::clone(self);
        run_blocking(&*self.env, move || ownership.read_blocking(&lookup)).await
    }

    /// Reads a key if this node serves reads for it. May block on the disk.
    fn read_blocking(&self, lookup: &KeyLookup) -> Result<ReplicaReadResult, RejectReason> {
        self.check_can_serve_read(lookup)?;
        let found = self.replica.read(lookup).map_err(RejectReason::Rejected)?;
        // Check again: the partition may have moved away and been dropped during the read.
        self.check_can_serve_read(lookup)?;
        Ok(found)
    }

    /// Queues a read for the blocking pool and passes the result to `on_result`. The read is
    /// skipped if its deadline passes in the queue.
    pub(crate) fn queue_read(
        self: &Arc<Self>,
        lookup: KeyLookup,
        on_result: impl FnOnce(Result<ReplicaReadResult, RejectReason>) + Send + 'static,
    ) {
        let Some(slot) = self.blocking_reads.try_reserve() else {
            return on_result(Err(RejectReason::Rejected(ReplicaRejection::Overloaded)));
        };
        let ownership = Arc::clone(self);
        let read = move || match ownership.env.now() < lookup.deadline {
            true => ownership.read_blocking(&lookup),
            false => Err(RejectReason::Rejected(ReplicaRejection::Expired)),
        };
        self.blocking_reads.queue_point_read(slot, read, on_result);
    }

    fn check_can_serve_read(&self, lookup: &KeyLookup) -> Result<(), RejectReason> {
        let partition_key = (lookup.keyspace, lookup.partition);
        self.topology.with_current(|topology| {
            topology.check_can_serve_request(
                self.local_id,
                AccessKind::Read,
                partition_key,
                lookup.epoch,
            )?;
            self.check_rows_are_current(topology, partition_key, lookup.floor)
        })
    }

    /// Checks that this node can serve a list request. The node must serve reads for the partition.
    /// If it has lost data, it must also have finished copying its rows back from other replicas.
    pub(crate) fn check_can_serve_list(&self, list: &List) -> Result<(), RejectReason> {
        let List { keyspace, epoch, .. } = *list;
        self.topology.with_current(|topology| {
            topology.check_keyspace_accessible(keyspace)?;
            // Every listing of a client starts in this mode, and no backup uses it.
            if matches!(list.mode, ListMode::SkipRuns { .. }) {
                topology.check_access_level(keyspace, AccessKind::Read, epoch)?;
            }
            list.partitions.iter().try_for_each(|partition| {
                let location = (keyspace, *partition);
                topology.check_can_serve_request(
                    self.local_id,
                    AccessKind::Read,
                    location,
                    epoch,
                )?;
                self.check_rows_are_current(topology, location, list.floor)?;
                self.check_sender_is_current(topology, location, list.unverified)
            })
        })?;
        match list.partitions.iter().all(|it| self.replica.has_all_rows((keyspace, *it))) {
            true => Ok(()),
            false => Err(RejectReason::Rejected(ReplicaRejection::NotServing)),
        }
    }
}
