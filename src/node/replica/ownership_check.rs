//! Passes the requests for the local replica through the [gate](coterie_core::quorum::gate).
//!
//! This module collects the state of a partition, and acts on the gate's result. It decides nothing.
//!
//! The ring cannot change between checking a write and queuing it. Partition transfers and access
//! levels rely on this guarantee: once a node has learned of a change and committed the writes in its
//! queue, every later write on that node has been checked against the new ring.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::UnverifiedSender;
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::message::{CrdtUpdate, ReadKeys, ReplicaReadResult, ReplicaRejection};
use coterie_core::quorum::gate::{
    AccessKind, Operation, Origin, PartitionState, Permit, Presence, RejectReason, Request,
    RowState, decide,
};
use coterie_core::types::{
    Epoch, KeyspaceId, KeyspacePartition, Moment, NodeId, PartitionId, Row, RowData, Timestamp,
    Version, WriteRows,
};
use coterie_core::version::dvv::MAX_RECORD_BYTES;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::context::blocking_reads::BlockingReadLimiter;
use crate::context::env::{Env, run_blocking};
use crate::context::tasks::NodeTasks;
use crate::replica::chunk_read::ChunkRead;
use crate::replica::committer::{ClientCrdtUpdate, ReapedRows, ReplyTo, RowSubmission};
use crate::replica::fence::ReapFence;
use crate::replica::{KeyLookup, LocalNode};
use crate::topology::{Topology, TopologyCell};

/// How a write has reached the local replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRoute {
    pub(crate) origin: Origin,
    pub(crate) partition: PartitionId,
    /// The epoch of the ring with which the sender has routed the write.
    pub(crate) epoch: Epoch,
    /// Set if the sender is a peer whose data directory may have been rolled back.
    pub(crate) sender: Option<UnverifiedSender>,
    pub(crate) class: TrafficClass,
    pub(crate) time_left: Duration,
}

impl WriteRoute {
    /// Describes a write that this node sends to itself.
    pub(crate) fn local(
        origin: Origin,
        partition: PartitionId,
        epoch: Epoch,
        class: TrafficClass,
        time_left: Duration,
    ) -> WriteRoute {
        WriteRoute { origin, partition, epoch, sender: None, class, time_left }
    }

    fn to_request<'a>(
        self,
        operation: Operation,
        keyspace: KeyspaceId,
        rows: &'a [&'a RowData],
    ) -> Request<'a> {
        let request = Request::new(operation, self.origin, (keyspace, self.partition), self.epoch);
        Request { sender: self.sender, rows, ..request }
    }
}

/// The entry point to the local replica, and the only source of [`Permit`]s on a node.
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
    /// Puts `replica` behind the gate. Tombstones may be reaped once they are older than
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

    /// Returns the gate's decision on `request`.
    pub(crate) fn check(&self, request: &Request<'_>) -> Result<Permit, ReplicaRejection> {
        Ok(self.topology.with_current(|topology| self.check_in(topology, request))?)
    }

    /// Returns the gate's decision on `request` under the ring of `topology`.
    pub(crate) fn check_in(
        &self,
        topology: &Topology,
        request: &Request<'_>,
    ) -> Result<Permit, RejectReason> {
        let metrics = &self.replica.metrics;
        let decision = decide(&self.partition_state(topology, request), request);
        match decision {
            // A rollback that the operator has declared must not stop the node again.
            Err(RejectReason::RollbackDetected) if !self.replica.health.is_rolled_back() => {
                let evidence = "it predates a removal of tombstones that another node knows about";
                self.replica.on_rollback_detected(&self.tasks, evidence.to_owned());
            }
            Err(RejectReason::Outdated(_)) => _ = metrics.outdated_writes_rejected.inc(),
            Err(RejectReason::LateHint) => _ = metrics.late_hints_dropped.inc(),
            _ => {}
        }
        decision
    }

    fn partition_state(&self, topology: &Topology, request: &Request<'_>) -> PartitionState {
        let location @ (keyspace, partition) = request.location;
        let placement = topology.placement(keyspace);
        let local = self.replica.local_state(location);
        let outages = topology.state.partition_map().outages();
        let may_lack_old_rows = outages.may_lack_old_rows(self.local_id, keyspace, partition)
            || topology.state.may_lack_restored_rows(location);
        let floor = topology.reap_floor(partition);
        let is_verified = self.fence.may_be_raised();
        let fence = self.fence.fence_timestamp();
        PartitionState {
            in_ring: topology.presence_of(keyspace),
            in_store: local.in_store,
            access: placement.map_or(Access::Open, |placement| placement.access),
            epoch: topology.epoch,
            read_fence: topology.oldest_accepted_epoch(partition, AccessKind::Read),
            write_fence: topology.oldest_accepted_epoch(partition, AccessKind::Write),
            is_owner: placement.is_some_and(|it| it.is_partition_owner(self.local_id, partition)),
            rows: if may_lack_old_rows {
                local.rows.max(RowState::MayLackOldRows)
            } else {
                local.rows
            },
            floor,
            agreed_floor: topology.agreed_floor(location),
            unverified_floor: (!is_verified)
                .then(|| topology.floor_agreed_by(self.local_id, location)),
            fence,
            now_ms: match local.disk_space {
                DiskSpace::Available => 0,
                _ => self.replica.clock.expiry_check_ms(),
            },
            // These two facts take locks, so they are read only for the requests that they concern.
            has_unreported_loss: request.writes_old_value(floor, fence)
                && self.fence.unreported_loss_count().is_some(),
            are_writes_paused: !request.rows.is_empty()
                && self.replica.committer.write_limits().are_writes_paused(),
            is_failed: local.is_failed,
            disk_space: local.disk_space,
        }
    }

    /// Runs a read that may block on the disk, between two checks of `request`. The partition may
    /// move away and be dropped during the read.
    ///
    /// The permit is from before the read. A refill could otherwise finish in between, and a row
    /// that the read has missed would be reported as definitely absent.
    pub(crate) fn read_blocking<T>(
        &self,
        request: &Request<'_>,
        read: impl FnOnce(&LocalNode, &Permit) -> Result<T, ReplicaRejection>,
    ) -> Result<T, ReplicaRejection> {
        let found = read(&self.replica, &self.check(request)?)?;
        self.check(request).map(|_| found)
    }

    /// Queues the rows of a write for commit. The outcome is sent to `reply_to`.
    ///
    /// # Errors
    /// Fails if the write was not queued. `reply_to` is not notified in that case.
    pub(crate) fn write(
        &self,
        rows: impl Into<WriteRows>,
        route: WriteRoute,
        reply_to: ReplyTo,
    ) -> Result<(), ReplicaRejection> {
        let rows: WriteRows = rows.into();
        self.topology.with_current(|topology| {
            let permits = self.admit_each_partition(topology, &rows, route)?;
            if !self.replica.admission.may_start_work(route.class) {
                return Err(ReplicaRejection::Overloaded);
            }
            self.advance_clock_past_rows(&rows)?;
            let deadline = self.env.now() + route.time_left;
            self.queue(permits.iter().copied(), rows, std::iter::empty(), deadline, reply_to)
        })
    }

    /// Passes each partition of a write through the gate, and returns the permit for each row. If
    /// one partition is rejected, the whole write is.
    fn admit_each_partition(
        &self,
        topology: &Topology,
        rows: &WriteRows,
        route: WriteRoute,
    ) -> Result<SmallVec<(Permit, ReapedRows), 1>, ReplicaRejection> {
        let mut partitions = SmallVec::<PartitionId, 4>::from([route.partition]);
        partitions.extend(rows.rest.iter().map(|row| topology.ring.partition_of(&row.key)));
        let mut records = rows.iter().map(|row| &row.record);
        let mut permits = SmallVec::with_capacity(partitions.len());
        for run in partitions.chunk_by(PartialEq::eq) {
            let route = WriteRoute { partition: run[0], ..route };
            let records = SmallVec::<&RowData, 4>::from_iter(records.by_ref().take(run.len()));
            let request = route.to_request(Operation::Write, rows.first.keyspace, &records);
            let permit = self.check_write(topology, &request)?;
            let mut reaped = ReapedRows::up_to(topology.reap_floor(route.partition).at);
            if route.epoch > topology.epoch {
                reaped.max_unknown_floor = self.fence.fence_timestamp();
            }
            permits.extend(std::iter::repeat_n((permit, reaped), run.len()));
        }
        Ok(permits)
    }

    /// Queues a row like [`OwnershipCheckedReplica::write`], and returns a receiver that resolves
    /// once the row is durable.
    pub(crate) fn write_with_ack(
        &self,
        rows: impl Into<WriteRows>,
        route: WriteRoute,
    ) -> Result<oneshot::Receiver<Result<(), ReplicaRejection>>, ReplicaRejection> {
        let (sender, durable) = oneshot::channel();
        self.write(rows, route, ReplyTo::Waiter(sender)).map(|()| durable)
    }

    /// Queues a client's CRDT updates, like [`OwnershipCheckedReplica::write`].
    pub(crate) fn apply_crdt_update(
        &self,
        partition: PartitionId,
        request: CrdtUpdate,
        reply_to: ReplyTo,
    ) -> Result<(), ReplicaRejection> {
        let CrdtUpdate { keyspace, updates, epoch, time_left, floor, unverified, .. } = request;
        if !updates.iter().all(|(_, update)| update.change.is_valid_for(keyspace.merge_strategy()))
        {
            return Err(ReplicaRejection::NotServing);
        }
        // Advance the clock past the reap fence, so that the update gets a timestamp above it.
        let fence = self.fence.fence_timestamp();
        self.replica.clock.observe_remote_timestamp(fence);
        let rows = WriteRows::from_rows(updates.iter().map(|(key, _)| Row {
            keyspace,
            key: key.clone(),
            record: RowData::new(Version::NONE, None),
        }));
        let route =
            WriteRoute::local(Origin::Client, partition, epoch, TrafficClass::Client, time_left);
        let route = WriteRoute { sender: unverified, ..route };
        self.topology.with_current(|topology| {
            let rows =
                rows.filter(|rows| rows.has_valid_keys(|key| topology.ring.partition_of(key)));
            let rows = rows.ok_or(ReplicaRejection::Corrupt)?;
            let permit = self.admit(topology, Operation::Update, &rows, route, floor)?;
            let reaped = ReapedRows::up_to(topology.reap_floor(partition).at.max(floor));
            let floor = match permit.has_old_rows() {
                true => topology.agreed_floor((keyspace, partition)).at,
                false => Timestamp(0),
            };
            let updates =
                updates.into_iter().map(|(_, it)| ClientCrdtUpdate::new(it, fence, floor));
            let permits = std::iter::repeat((permit, reaped));
            self.queue(permits, rows, updates, self.env.now() + time_left, reply_to)
        })
    }

    /// Returns the gate's decision on storing `rows`. `floor` is the one that their sender knows.
    pub(crate) fn admit(
        &self,
        topology: &Topology,
        operation: Operation,
        rows: &WriteRows,
        route: WriteRoute,
        floor: Timestamp,
    ) -> Result<Permit, ReplicaRejection> {
        let records = SmallVec::<&RowData, 4>::from_iter(rows.iter().map(|row| &row.record));
        let request = route.to_request(operation, rows.first.keyspace, &records);
        self.check_write(topology, &Request { floor, ..request })
    }

    /// Returns the gate's decision on a write, and counts it if this node cannot store it.
    fn check_write(
        &self,
        topology: &Topology,
        request: &Request<'_>,
    ) -> Result<Permit, ReplicaRejection> {
        let decision = self.check_in(topology, request).map_err(ReplicaRejection::from);
        if matches!(
            decision,
            Err(ReplicaRejection::DiskFull
                | ReplicaRejection::Overloaded
                | ReplicaRejection::LogFailed)
        ) {
            self.replica.metrics.writes_rejected.inc();
        }
        decision
    }

    /// Queues the rows of one write. `updates` is either empty, or has one update for each row.
    fn queue(
        &self,
        permits: impl Iterator<Item = (Permit, ReapedRows)>,
        rows: WriteRows,
        mut updates: impl Iterator<Item = ClientCrdtUpdate>,
        deadline: Moment,
        reply_to: ReplyTo,
    ) -> Result<(), ReplicaRejection> {
        let last = rows.rest.len();
        let mut reply_to = Some(reply_to);
        let rows = rows.into_rows().zip(permits).enumerate();
        let submissions = rows.map(|(index, (row, (permit, reaped)))| {
            let reply_to = reply_to.take_if(|_| index == last).unwrap_or(ReplyTo::NextRow);
            let update = updates.next().map(Box::new);
            RowSubmission { row, update, permit, reaped, deadline, reply_to }
        });
        self.replica.committer.submit(submissions).inspect_err(|_| {
            self.replica.metrics.writes_rejected.inc();
        })
    }

    /// Advances this node's hybrid logical clock past a write's timestamp, so that later writes get
    /// newer timestamps.
    ///
    /// Rejects the write only if its timestamp is at least `Timestamp::MAX_PLAUSIBLE`. Any lower
    /// timestamp is accepted, even if it is ahead of the local clock.
    pub(crate) fn advance_clock_past_rows(&self, rows: &WriteRows) -> Result<(), ReplicaRejection> {
        let timestamps = rows.iter().map(|row| row.record.latest_timestamp());
        let timestamp = timestamps.max().unwrap_or_default();
        self.replica.clock.observe_remote_timestamp(timestamp);
        match timestamp < Timestamp::MAX_PLAUSIBLE {
            true => Ok(()),
            false => Err(ReplicaRejection::ClockOffset),
        }
    }

    /// Describes this node as the sender of a request that depends on rows which it gets in
    /// `epoch`. Returns `None` once the node has verified that its data directory was not rolled
    /// back.
    pub(crate) fn unverified_sender(&self, epoch: Epoch) -> Option<UnverifiedSender> {
        let fence = self.fence.fence_timestamp();
        (!self.fence.may_be_raised()).then_some(UnverifiedSender { fence, epoch })
    }

    /// Reads a key. Returns `None` if the read may block on the disk. Use
    /// [`OwnershipCheckedReplica::queue_read`] in that case.
    pub(crate) fn read(
        &self,
        lookup: &KeyLookup,
    ) -> Result<Option<ReplicaReadResult>, ReplicaRejection> {
        self.replica.try_read(&self.check(&request_for(lookup))?, lookup)
    }

    /// Reads a key like [`OwnershipCheckedReplica::read`], but on the blocking pool.
    pub(crate) async fn read_on_blocking_pool(
        self: &Arc<Self>,
        lookup: KeyLookup,
    ) -> Result<ReplicaReadResult, ReplicaRejection> {
        let ownership = Arc::clone(self);
        run_blocking(&*self.env, move || ownership.read_key_blocking(&lookup)).await
    }

    fn read_key_blocking(&self, lookup: &KeyLookup) -> Result<ReplicaReadResult, ReplicaRejection> {
        self.read_blocking(&request_for(lookup), |replica, permit| replica.read(permit, lookup))
    }

    /// Queues a read for the blocking pool and passes the result to `on_result`. The read is
    /// skipped if its deadline passes in the queue.
    pub(crate) fn queue_read(
        self: &Arc<Self>,
        lookup: KeyLookup,
        on_result: impl FnOnce(Result<ReplicaReadResult, ReplicaRejection>) + Send + 'static,
    ) {
        let Some(slot) = self.blocking_reads.try_reserve() else {
            return on_result(Err(ReplicaRejection::Overloaded));
        };
        let ownership = Arc::clone(self);
        let read = move || match ownership.env.now() < lookup.deadline {
            true => ownership.read_key_blocking(&lookup),
            false => Err(ReplicaRejection::Expired),
        };
        self.blocking_reads.queue_point_read(slot, read, on_result);
    }

    /// Reads the keys of a chunk, and passes the results of the first ones to `on_results`. Moves to
    /// the blocking pool at the first key that may need the disk.
    pub(crate) fn read_keys(
        self: &Arc<Self>,
        read: ReadKeys,
        on_results: impl FnOnce(Vec<Option<ReplicaReadResult>>) + Send + 'static,
    ) {
        let partitioning = self.topology.with_current(|topology| topology.ring.partitioning());
        let mut read = ChunkRead::new(read, partitioning, self.env.now());
        let may_block = read.advance(|lookup| self.read(lookup).transpose());
        let Some(slot) = may_block.then(|| self.blocking_reads.try_reserve()).flatten() else {
            return on_results(read.results);
        };
        let ownership = Arc::clone(self);
        let read_rest = move || {
            read.advance(|lookup| {
                (ownership.env.now() < lookup.deadline).then(|| ownership.read_key_blocking(lookup))
            });
            read.results
        };
        self.blocking_reads.queue_point_read(slot, read_rest, on_results);
    }
}

fn request_for(lookup: &KeyLookup) -> Request<'static> {
    let KeyLookup { keyspace, partition, origin, epoch, floor, .. } = *lookup;
    Request { floor, ..Request::new(Operation::Read, origin, (keyspace, partition), epoch) }
}

impl LocalNode {
    /// Returns the part of a partition's state that does not depend on the cluster.
    pub(super) fn local_state(&self, location: KeyspacePartition) -> PartitionState {
        let in_store = match self.store.has_keyspace(location.0) {
            true => Presence::Present,
            false if self.store.is_keyspace_dropped(location.0) => Presence::Dropped,
            false => Presence::Unknown,
        };
        PartitionState {
            in_store,
            rows: self.health.row_state(location),
            is_failed: self.health.is_failed(),
            disk_space: self.health.disk_space(),
            ..PartitionState::HEALTHY
        }
    }
}
