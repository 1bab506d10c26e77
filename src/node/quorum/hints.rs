//! Hinted handoff: stores writes for unreachable primaries, and delivers each write once its
//! primary is reachable again.
//!
//! [`coterie_core::quorum::hints`] decides which hints to store and how fast to deliver them. This
//! module performs the I/O. It runs one delivery state machine per hint queue, all on one
//! background task. A request that stores a hint only appends it to an in-memory buffer. The
//! background task writes and syncs the buffered hints in batches.
//!
//! A coordinator outside the regions of a keyspace stores no hints for it, and neither does one
//! that knows the keyspace to be read-only or sealed. If the node's region was taken out of the
//! keyspace, it redirects a hint to the reachable owners from memory, keeps the original until they
//! have replied, and leaves the other owners to anti-entropy. A fallback hint stays one even if W
//! primaries also stored the write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, ReplicaRejection};
use coterie_core::plant;
use coterie_core::quorum::gate::{Operation, Origin, Request};
use coterie_core::quorum::hints::delivery::FetchedHint;
use coterie_core::quorum::hints::{
    DeliveryConfig, DeliveryEffect, HintDelivery, HintPolicy, HintRejection,
};
use coterie_core::types::{Epoch, Moment, NodeId, Row, Timestamp, WriteRows};
use coterie_net::transport::Transport;
use coterie_proto::v1::Activity;
use coterie_storage::hint_log::{Hint, HintKind, HintLog, HintLogError, HintQueueId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::units::human_size;
use crate::context::env::run_blocking;
use crate::context::progress::{idle, record_error};
use crate::context::tasks::StopSignal;
use crate::peers::pending::{OP_ID_COUNT, RequestKind, first_op_id};
use crate::replica::committer::{CommitListener, CommittedWrite, ReplyTo};
use crate::replica::dropped_hints::HintDropReason;
use crate::replica::ownership_check::{OwnershipCheckedReplica, WriteRoute};
use crate::replica::spare_space::SpacePressure;
use crate::topology::Topology;
use crate::topology::members::MembershipTracker;

/// How long hints are buffered in memory before they are written to disk. A crash loses the
/// buffered hints, in which case anti-entropy later copies the missed writes.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum total size of the hints that are buffered in memory and not yet written to disk.
/// Above it, new hints are rejected.
const MAX_UNWRITTEN_BYTES: usize = 16 << 20;

/// The size of the buffered hints at which they are written without waiting for [`FLUSH_INTERVAL`].
/// The rest of the buffer takes the hints that arrive during that write.
const FLUSH_BYTES: usize = MAX_UNWRITTEN_BYTES / 4;

/// How long the target node is given to apply a delivered hint. The timeout is sent along with the
/// hint.
const HINT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the delivery of one hint queue, with the rows that have been read from the hint
/// log for it.
struct QueueState {
    delivery: HintDelivery,
    /// The fetched hints that have not been delivered, by ID. They include expired hints.
    fetched: BTreeMap<u64, Hint>,
    /// The fetched hints that were sent to the current owners instead of the target, by ID.
    forwarded: BTreeMap<u64, ForwardedHint>,
}

/// A hint that is sent from memory to the owners of its key. It cannot be redirected, because the
/// keyspace no longer allows its rows to be written in this node's region.
struct ForwardedHint {
    /// The owners that have not replied yet.
    awaiting: BTreeSet<NodeId>,
}

impl QueueState {
    /// Marks the hint `id` as done and frees its row, because it was delivered or is no longer
    /// needed.
    fn finish_hint(&mut self, id: u64, now: Moment) {
        self.fetched.remove(&id);
        self.forwarded.remove(&id);
        self.delivery.on_ack(id, now);
    }
}

/// An operation that requires disk I/O on the hints for one target node. It reads hints from the
/// log, marks them as delivered, or redirects a hint. A hint is redirected to the key's current
/// owners when the target no longer owns the key.
enum HintDiskOperation {
    Fetch { after: u64, max_bytes: u64 },
    Acknowledge { up_to: u64 },
    Redirect { id: u64, rows: WriteRows, owners: Vec<NodeId> },
}

/// Stores hints and delivers them to their targets.
pub(crate) struct HintedHandoff {
    log: Arc<HintLog>,
    transport: Arc<dyn Transport>,
    members: Arc<MembershipTracker>,
    /// The local replica, wrapped so that each write is checked for partition ownership. It also
    /// provides the clock and the current topology.
    ownership: Arc<OwnershipCheckedReplica>,
    /// A random offset. A hint's request ID is this offset plus its [`request_number`], which is
    /// derived from its position in the hint log.
    ///
    /// Positions are reused after a crash. Without the offset, a late reply to a pre-crash hint
    /// could mark a different hint as delivered.
    id_offset: u64,
    queues: Mutex<BTreeMap<HintQueueId, QueueState>>,
    /// Sloppy quorum writes to acknowledge once their hints are durable.
    waiting: Mutex<Vec<ReplyTo>>,
    /// Notified when there may be hints to write or deliver.
    pub(crate) wakeup: Notify,
}

impl HintedHandoff {
    pub(crate) fn new(
        transport: &Arc<dyn Transport>,
        members: &Arc<MembershipTracker>,
        ownership: &Arc<OwnershipCheckedReplica>,
    ) -> Arc<HintedHandoff> {
        let handoff = HintedHandoff {
            id_offset: first_op_id(ownership.env.random()),
            log: Arc::clone(&ownership.replica.hint_log),
            transport: Arc::clone(transport),
            members: Arc::clone(members),
            ownership: Arc::clone(ownership),
            queues: Mutex::new(BTreeMap::new()),
            waiting: Mutex::new(Vec::new()),
            wakeup: Notify::new(),
        };
        for queue in handoff.log.pending_queues() {
            handoff.with_delivery_state(queue, HintDelivery::on_hint_queued);
        }
        Arc::new(handoff)
    }

    fn hint_policy(&self) -> HintPolicy {
        let live = &self.ownership.replica.live;
        let max_bytes_per_target = live.max_hint_bytes_per_target.get();
        HintPolicy { window: live.hint_window.get(), max_bytes_per_target }
    }

    fn replay_bytes_per_second(&self) -> u64 {
        self.ownership.replica.live.hint_replay_bytes_per_second.get()
    }

    fn is_in_remote_region(&self, node: NodeId) -> bool {
        let topology = self.ownership.topology.load();
        topology.region_of(node) != topology.region_of(self.ownership.local_id)
    }

    /// Returns whether the keyspace of `row` is confined to regions other than this node's.
    fn is_confined_elsewhere(&self, row: &Row) -> bool {
        plant!(HintsStoredOutsideRegions, return false);
        let topology = self.ownership.topology.load();
        let region = topology.region_of(self.ownership.local_id);
        let partition = topology.ring.partition_of(&row.key);
        topology.placement(row.keyspace).is_none_or(|it| !it.allows_data_in(region, partition))
    }

    /// Stores a hint for an unreachable primary. Returns false if the hint is rejected, or if the
    /// row must not be stored in this node's region. Anti-entropy then repairs the primary.
    pub(crate) fn try_store_hint(&self, target: NodeId, rows: WriteRows) -> bool {
        let queue = HintQueueId { target, kind: HintKind::Spare };
        self.try_append_hint(queue, rows, Epoch::default()).is_ok()
    }

    /// Appends the hint of a write that was routed in `epoch`.
    ///
    /// The topology cannot change between the check of the access level and the append. Once a node
    /// knows that a keyspace is read-only, it thus gets no further hints of it, not even from the
    /// writes that are still in flight.
    fn try_append_hint(
        &self,
        queue: HintQueueId,
        rows: WriteRows,
        epoch: Epoch,
    ) -> Result<(), ReplicaRejection> {
        let target = queue.target;
        if self.is_confined_elsewhere(&rows.first) {
            return Err(ReplicaRejection::HintNotAdmitted);
        }
        let reject = |reason: HintRejection| {
            tracing::debug!(%target, %reason, "hint rejected");
            self.ownership.replica.metrics.hints_rejected.inc();
            ReplicaRejection::HintNotAdmitted
        };
        self.check_can_store_hint(queue, &rows).map_err(reject)?;
        let wall_ms = self.ownership.replica.clock.corrected_wall_ms();
        let appended = self.ownership.topology.with_current(|topology| {
            let location = (rows.first.keyspace, topology.ring.partition_of(&rows.first.key));
            let request = Request::new(Operation::StoreHint, Origin::Hint, location, epoch);
            let permit = self.ownership.check_in(topology, &request);
            permit.map(|_| self.log.append(queue, rows, wall_ms))
        });
        appended.map_err(|reason| match ReplicaRejection::from(reason) {
            ReplicaRejection::DiskFull | ReplicaRejection::LogFailed => {
                reject(HintRejection::NotWritable)
            }
            rejection => rejection,
        })?;
        self.on_hint_appended(queue);
        Ok(())
    }

    /// Stores a hint for `target` when this node acts as a fallback replica in a sloppy quorum
    /// write. `waiter` is notified once the hint is durable.
    ///
    /// # Errors
    /// Returns [`ReplicaRejection::HintNotAdmitted`] if the hint is rejected, or another rejection
    /// if the node or the keyspace accepts no writes. `waiter` is not notified in either case.
    pub(crate) fn store_hint_durably(
        &self,
        target: NodeId,
        rows: WriteRows,
        route: WriteRoute,
        waiter: ReplyTo,
    ) -> Result<(), ReplicaRejection> {
        // Whatever has sent it, the hint counts toward a quorum.
        let route = WriteRoute { origin: Origin::Client, ..route };
        let topology = self.ownership.topology.load();
        self.ownership.admit(&topology, Operation::StoreHint, &rows, route, Timestamp(0))?;
        let kind = HintKind::Fallback;
        plant!(FallbackHintsAreSpare, let kind = HintKind::Spare);
        self.try_append_hint(HintQueueId { target, kind }, rows, route.epoch)?;
        self.waiting.lock().push(waiter);
        self.wakeup.notify_one();
        Ok(())
    }

    /// Handles a target's reply to a hint. `number` is the numeric part of the request ID, from
    /// which the hint's position in the hint log is recovered. The hint is retried unless it was
    /// applied or permanently rejected.
    pub(crate) fn on_delivery_reply(
        &self,
        from: NodeId,
        number: u64,
        outcome: Result<(), ReplicaRejection>,
    ) {
        let number = number.wrapping_sub(self.id_offset);
        let now = self.ownership.env.now();
        let mut queues = self.queues.lock();
        for (queue, state) in queues.iter_mut() {
            let (kind, id) = split_request_number(number.wrapping_sub(queue.target.0));
            if kind == queue.kind && state.forwarded.contains_key(&id) {
                return self.on_forwarding_reply(state, id, from, outcome);
            }
        }
        let (kind, id) = split_request_number(number);
        let queue = HintQueueId { target: from, kind };
        let Some(state) = queues.get_mut(&queue) else { return };
        match outcome {
            Ok(()) => {
                state.finish_hint(id, now);
                self.ownership.replica.metrics.hints_delivered.inc();
            }
            Err(ReplicaRejection::KeyspaceDropped) => {
                state.finish_hint(id, now);
                self.ownership.replica.metrics.hints_expired.inc();
            }
            // Leave the row to anti-entropy.
            Err(rejection) if is_permanent(rejection) => {
                state.finish_hint(id, now);
                self.ownership.replica.dropped_hints.add(queue, HintDropReason::Rejected, 1);
            }
            Err(_) => state.delivery.on_send_failed(id, now),
        }
        self.wakeup.notify_one();
    }

    /// Handles an owner's reply to the forwarded hint `id`, which is done once all have replied.
    fn on_forwarding_reply(
        &self,
        state: &mut QueueState,
        id: u64,
        from: NodeId,
        outcome: Result<(), ReplicaRejection>,
    ) {
        let now = self.ownership.env.now();
        let Some(forwarded) = state.forwarded.get_mut(&id) else { return };
        self.wakeup.notify_one();
        if outcome.is_err_and(|rejection| !is_permanent(rejection)) {
            return state.delivery.on_send_failed(id, now);
        }
        forwarded.awaiting.remove(&from);
        if !forwarded.awaiting.is_empty() {
            return;
        }
        state.finish_hint(id, now);
        self.ownership.replica.metrics.hints_redirected.inc();
    }

    pub(crate) fn on_peer_reachable(&self, peer: NodeId) {
        for (_, state) in self.queues.lock().iter_mut().filter(|(id, _)| id.target == peer) {
            state.delivery.on_target_up(self.ownership.env.now());
            self.wakeup.notify_one();
        }
    }

    pub(crate) fn on_disconnected(&self, peer: NodeId) {
        for (_, state) in self.queues.lock().iter_mut().filter(|(id, _)| id.target == peer) {
            state.delivery.on_target_down(self.ownership.env.now());
        }
    }

    /// Writes and delivers hints until shutdown.
    pub(crate) async fn run(
        self: Arc<Self>,
        completions: Arc<dyn CommitListener>,
        mut stop: StopSignal,
    ) {
        let mut flushed_at = self.ownership.env.now();
        let mut has_flush_failed = false;
        while !stop.is_stop_requested() {
            let buffered_bytes = self.log.buffered_bytes();
            let is_overdue =
                buffered_bytes > 0 && self.ownership.env.now().since(flushed_at) >= FLUSH_INTERVAL;
            // A failed flush leaves its hints in the buffer, and must not be retried at once.
            let is_large = buffered_bytes >= FLUSH_BYTES && !has_flush_failed;
            if is_overdue || is_large || !self.waiting.lock().is_empty() {
                has_flush_failed = !self.flush(&*completions).await;
                flushed_at = self.ownership.env.now();
            }
            let work = self.poll_deliveries();
            let worked = !work.is_empty();
            for (target, item) in work {
                self.run_disk_operation(target, item).await;
            }
            if worked {
                continue;
            }
            let next = self.next_deadline(flushed_at);
            let timer = self.ownership.env.sleep_until(next.unwrap_or_default());
            tokio::select! { biased;
                () = stop.wait_for_stop() => {}
                () = idle(self.wakeup.notified()) => {}
                () = timer, if next.is_some() => {
                    let now = self.ownership.env.now();
                    self.queues.lock().values_mut().for_each(|state| state.delivery.on_tick(now));
                }
            }
        }
    }

    /// Writes and syncs the buffered hints, and notifies the writes that wait for them. Returns
    /// whether the hints are durable.
    pub(crate) async fn flush(&self, completions: &dyn CommitListener) -> bool {
        // Take the waiters before flushing, so that the flush includes all of their hints.
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let log = Arc::clone(&self.log);
        let flushed = run_blocking(&*self.ownership.env, move || log.flush()).await;
        if let Err(error) = &flushed {
            record_error(error);
            tracing::error!(%error, "cannot write hints to disk; keeping them in memory");
        }
        // If writing the hints failed, they stay buffered and may still be delivered. The waiting
        // writes are therefore reported as having an unknown outcome, not as failed.
        let outcome =
            flushed.map(|()| CommittedWrite::default()).map_err(|_| ReplicaRejection::InDoubt);
        for waiter in waiting {
            completions.on_committed(waiter, outcome.clone());
        }
        outcome.is_ok()
    }

    pub(crate) fn activity_status(&self) -> Activity {
        let targets = self.log.stats_by_target();
        let hints: u64 = targets.iter().map(|backlog| backlog.hints).sum();
        let bytes = human_size(targets.iter().map(|backlog| backlog.bytes).sum());
        let sendable = targets.iter().any(|backlog| self.transport.is_connected(backlog.target));
        let state = match (hints, sendable) {
            (0, _) => "idle",
            (_, true) => "busy",
            (_, false) => "waiting",
        };
        let delivered = self.ownership.replica.metrics.hints_delivered.get();
        let detail =
            format!("{hints} hints ({bytes}) for {} nodes, {delivered} delivered", targets.len());
        Activity::new("hinted handoff", state, detail)
    }

    fn check_can_store_hint(
        &self,
        queue: HintQueueId,
        rows: &WriteRows,
    ) -> Result<(), HintRejection> {
        let target = queue.target;
        if self.log.buffered_bytes() > MAX_UNWRITTEN_BYTES {
            return Err(HintRejection::NotWritable);
        }
        if !self.members.is_member(target) {
            return Err(HintRejection::UnknownTarget);
        }
        let fence = self.ownership.fence.fence_timestamp();
        if rows.iter().any(|row| row.record.version.timestamp <= fence) {
            return Err(HintRejection::BelowFence);
        }
        let max_pressure = match queue.kind {
            HintKind::Spare => SpacePressure::None,
            HintKind::Fallback => SpacePressure::Moderate,
        };
        if *self.ownership.replica.space_pressure.lock() > max_pressure {
            return Err(HintRejection::ShortOfSpace);
        }
        let down_for = self.members.downtime_of(target);
        let queued_bytes = self.log.bytes_for_target(target);
        self.hint_policy().check_hint_allowed(down_for, queued_bytes, rows.cost_bytes() as u64)
    }

    fn on_hint_appended(&self, queue: HintQueueId) {
        self.ownership.replica.metrics.hints_stored.inc();
        self.with_delivery_state(queue, HintDelivery::on_hint_queued);
        self.wakeup.notify_one();
    }

    /// Calls `event` with the delivery state machine of `queue` and the current time. Creates the
    /// state machine if `queue` has none yet.
    fn with_delivery_state(
        &self,
        queue: HintQueueId,
        event: impl FnOnce(&mut HintDelivery, Moment),
    ) {
        let now = self.ownership.env.now();
        let mut queues = self.queues.lock();
        let state = queues.entry(queue).or_insert_with(|| {
            let config = match self.is_in_remote_region(queue.target) {
                true => DeliveryConfig::for_remote_region(self.replay_bytes_per_second()),
                false => DeliveryConfig::with_rate(self.replay_bytes_per_second()),
            };
            let mut delivery = HintDelivery::new(config, self.ownership.env.random(), now);
            if self.transport.is_connected(queue.target) {
                delivery.on_target_up(now);
            }
            QueueState { delivery, fetched: BTreeMap::new(), forwarded: BTreeMap::new() }
        });
        event(&mut state.delivery, now);
    }

    fn next_deadline(&self, flushed_at: Moment) -> Option<Moment> {
        let flush = (self.log.buffered_bytes() > 0).then(|| flushed_at + FLUSH_INTERVAL);
        let queues = self.queues.lock();
        queues.values().filter_map(|state| state.delivery.next_deadline()).chain(flush).min()
    }

    /// Polls the delivery state machine of every queue. Sends the hints that are ready, and
    /// returns the operations that require disk I/O.
    fn poll_deliveries(&self) -> Vec<(HintQueueId, HintDiskOperation)> {
        let mut work = Vec::new();
        let now = self.ownership.env.now();
        let mut queues = self.queues.lock();
        let pending = self.log.pending_queues();
        // Handle targets that were removed from the cluster.
        queues.retain(|queue, state| {
            if !self.members.is_removed(queue.target) {
                return true;
            }
            if !pending.contains(queue) {
                work.push((*queue, HintDiskOperation::Acknowledge { up_to: u64::MAX }));
                return false;
            }
            // The target node was removed from the cluster and will not return. Treat it as up, so
            // that its hints are read from the log and redirected to the current owners of their
            // keys.
            if !state.delivery.is_target_up() {
                state.delivery.on_target_up(now);
            }
            true
        });
        for (queue, state) in queues.iter_mut() {
            if state.delivery.is_target_up() && !state.fetched.is_empty() {
                state
                    .delivery
                    .set_throttle_factor(self.ownership.replica.admission.pacing.throttle_factor());
            }
            state.delivery.set_rate(self.replay_bytes_per_second(), now);
            while let Some(effect) = state.delivery.poll() {
                match effect {
                    DeliveryEffect::Send { id } => {
                        let redirected = self.try_send_hint(*queue, state, id, now);
                        work.extend(redirected.map(|redirect| (*queue, redirect)));
                    }
                    DeliveryEffect::Fetch { after, max_bytes, .. } => {
                        work.push((*queue, HintDiskOperation::Fetch { after, max_bytes }));
                    }
                    DeliveryEffect::Acknowledge { up_to } => {
                        // Delivered hints have already been removed, so the rest have expired.
                        state.forwarded = state.forwarded.split_off(&(up_to + 1));
                        let later = state.fetched.split_off(&(up_to + 1));
                        let expired = std::mem::replace(&mut state.fetched, later).len();
                        let dropped = &self.ownership.replica.dropped_hints;
                        dropped.add(*queue, HintDropReason::Expired, expired as u64);
                        work.push((*queue, HintDiskOperation::Acknowledge { up_to }));
                    }
                }
            }
        }
        work
    }

    /// Sends, drops or postpones the hint `id`. If the hint must instead be redirected to the key's
    /// current owners, returns the disk operation that does so.
    fn try_send_hint(
        &self,
        queue: HintQueueId,
        state: &mut QueueState,
        id: u64,
        now: Moment,
    ) -> Option<HintDiskOperation> {
        let target = queue.target;
        let number = request_number(queue.kind, id);
        let rows = &state.fetched.get(&id)?.rows;
        let row = &rows.first;
        let topology = self.ownership.topology.load();
        if topology.is_keyspace_dropped(row.keyspace) {
            state.finish_hint(id, now);
            self.ownership.replica.metrics.hints_expired.inc();
            return None;
        }
        if !self.ownership.replica.admission.may_start_work(TrafficClass::Hint) {
            state.delivery.on_send_failed(id, now);
            return None;
        }
        let partition = topology.ring.partition_of(&row.key);
        let placement = topology.placement(row.keyspace);
        let mut owners =
            placement.map_or_else(Vec::new, |it| it.targets_for_delayed_write(partition));
        // If the target no longer owns the key, redirect the hint to the current owners.
        if !owners.contains(&target) {
            owners.retain(|owner| !self.members.is_removed(*owner));
            if !owners.is_empty() && self.is_confined_elsewhere(row) {
                match self.forward_hint(&topology, target, number, rows, owners) {
                    Some(forwarded) => _ = state.forwarded.insert(id, forwarded),
                    None => state.delivery.on_send_failed(id, now),
                }
                return None;
            }
            if !owners.is_empty() {
                return Some(HintDiskOperation::Redirect { id, rows: rows.clone(), owners });
            }
        }
        let is_leaving =
            placement.is_some_and(|placement| placement.is_moving_away_from(target, partition));
        if is_leaving || self.members.is_removed(target) {
            // The target node is giving up the partition, but the transfer is still running. If the
            // hint were sent to it now, new owners that have already copied this key would miss the
            // write. Retry later instead.
            state.delivery.on_send_failed(id, now);
            return None;
        }
        if !self.send_rows(target, number, rows, topology.epoch) {
            state.delivery.on_send_failed(id, now);
        }
        None
    }

    /// Sends the hint `number` for `target` to those of `owners` that are reachable and keep the
    /// partition. Returns `None` if there are none. The other owners are left to anti-entropy.
    fn forward_hint(
        &self,
        topology: &Topology,
        target: NodeId,
        number: u64,
        rows: &WriteRows,
        owners: Vec<NodeId>,
    ) -> Option<ForwardedHint> {
        let placement = topology.placement(rows.first.keyspace)?;
        let partition = topology.ring.partition_of(&rows.first.key);
        // Each target numbers its hints separately. Its random ID keeps the numbers distinct.
        let number = number.wrapping_add(target.0);
        let awaiting: BTreeSet<NodeId> = (owners.into_iter())
            .filter(|owner| !placement.is_moving_away_from(*owner, partition))
            .filter(|owner| self.send_rows(*owner, number, rows, topology.epoch))
            .collect();
        (!awaiting.is_empty()).then_some(ForwardedHint { awaiting })
    }

    /// Sends a hint, and returns whether it was queued. `number` identifies the reply.
    fn send_rows(&self, to: NodeId, number: u64, rows: &WriteRows, epoch: Epoch) -> bool {
        let request = RequestKind::Hint.request_id(self.id_offset.wrapping_add(number));
        let rows = rows.clone();
        let class = TrafficClass::Hint;
        // The row may have been read in any earlier epoch.
        let unverified = self.ownership.unverified_sender(Epoch::default());
        let write = Message::write_of_copy(request, rows, epoch, class, HINT_TIMEOUT, unverified);
        self.transport.send(to, class, write).is_ok()
    }

    async fn run_disk_operation(&self, queue: HintQueueId, item: HintDiskOperation) {
        let log = Arc::clone(&self.log);
        let env = &*self.ownership.env;
        let done: Result<(), HintLogError> = match item {
            HintDiskOperation::Fetch { after, max_bytes } => {
                let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
                let fetched = run_blocking(env, move || log.read(queue, after, max_bytes)).await;
                let fetched = fetched.map(|hints| self.on_hints_read_from_log(queue, hints));
                fetched.inspect_err(|_| {
                    self.with_delivery_state(queue, HintDelivery::on_fetch_failed);
                })
            }
            HintDiskOperation::Acknowledge { up_to } => {
                run_blocking(env, move || log.acknowledge(queue, up_to)).await
            }
            HintDiskOperation::Redirect { id, rows, owners } => {
                self.redirect_hint_to_owners(queue, id, &rows, owners).await
            }
        };
        if let Err(error) = done {
            record_error(&error);
            tracing::error!(%error,
                "cannot read or update the stored hints, so their delivery is delayed; check \
                 the disk that holds the data directory");
        }
    }

    /// Converts the hint `id`, whose target no longer owns the key, into one hint for each
    /// current owner. The original hint is marked as done only after the new hints are durable.
    async fn redirect_hint_to_owners(
        &self,
        queue: HintQueueId,
        id: u64,
        rows: &WriteRows,
        owners: Vec<NodeId>,
    ) -> Result<(), HintLogError> {
        #[cfg(any(test, feature = "testing"))]
        plant!(HintForPreviousOwnerDropped, return planted::drop_hint(self, queue, id));
        for owner in owners {
            if owner != self.ownership.local_id {
                let redirected = HintQueueId { target: owner, ..queue };
                let wall_ms = self.ownership.replica.clock.corrected_wall_ms();
                self.log.append(redirected, rows.clone(), wall_ms);
                self.on_hint_appended(redirected);
            } else if let Err(error) = self.write_to_local_replica(rows).await
                // Leave the rows to anti-entropy.
                && !is_permanent(error)
            {
                record_error(error);
                tracing::debug!(%error, "cannot apply a redirected hint locally; will retry");
                self.with_delivery_state(queue, |delivery, now| delivery.on_send_failed(id, now));
                return Ok(());
            }
        }
        let log = Arc::clone(&self.log);
        run_blocking(&*self.ownership.env, move || log.flush()).await?;
        self.finish_redirected_hint(queue, id);
        Ok(())
    }

    /// Marks the hint `id` of `queue` as done, now that it has been redirected.
    fn finish_redirected_hint(&self, queue: HintQueueId, id: u64) {
        let now = self.ownership.env.now();
        if let Some(state) = self.queues.lock().get_mut(&queue) {
            state.finish_hint(id, now);
        }
        self.ownership.replica.metrics.hints_redirected.inc();
    }

    async fn write_to_local_replica(&self, rows: &WriteRows) -> Result<(), ReplicaRejection> {
        let topology = self.ownership.topology.load();
        let partition = topology.ring.partition_of(&rows.first.key);
        let epoch = topology.epoch;
        let route =
            WriteRoute::local(Origin::Hint, partition, epoch, TrafficClass::Hint, HINT_TIMEOUT);
        let durable = self.ownership.write_with_ack(rows.clone(), route)?;
        durable.await.unwrap_or(Err(ReplicaRejection::NotServing))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.log.buffered_bytes() == 0 && self.log.stats_by_target().is_empty()
    }

    /// Keeps hints that were read from the hint log in memory, and reports them to the delivery
    /// state machine of `queue`.
    fn on_hints_read_from_log(&self, queue: HintQueueId, hints: Vec<Hint>) {
        let now = self.ownership.env.now();
        let wall_ms = self.ownership.replica.clock.corrected_wall_ms();
        let mut queues = self.queues.lock();
        let Some(state) = queues.get_mut(&queue) else { return };
        let mut fetched = Vec::with_capacity(hints.len());
        for hint in hints {
            let time_left = self.hint_policy().time_until_expiry(hint.created_wall_ms, wall_ms);
            let bytes = hint.rows.cost_bytes() as u64;
            fetched.push(FetchedHint { id: hint.sequence, bytes, time_left });
            state.fetched.insert(hint.sequence, hint);
        }
        state.delivery.on_hints_fetched(&fetched, fetched.is_empty(), now);
    }
}

/// Returns a number that identifies a hint among those of both queues of its target.
fn request_number(kind: HintKind, id: u64) -> u64 {
    2 * id + u64::from(kind == HintKind::Spare)
}

/// The inverse of [`request_number`]. Ignores the bits that do not fit into a request ID.
fn split_request_number(number: u64) -> (HintKind, u64) {
    let kind = if number % 2 == 1 { HintKind::Spare } else { HintKind::Fallback };
    (kind, number % OP_ID_COUNT / 2)
}

/// Returns whether a replica would reject every retry of a hint. That includes a
/// delta with a gap, because the missing updates may have no hints.
fn is_permanent(rejection: ReplicaRejection) -> bool {
    matches!(
        rejection,
        ReplicaRejection::KeyspaceDropped
            | ReplicaRejection::Corrupt
            | ReplicaRejection::ClockOffset
            | ReplicaRejection::ContextNotReached
            | ReplicaRejection::BatchTooLarge
    )
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn drop_hint(
        hints: &HintedHandoff,
        queue: HintQueueId,
        id: u64,
    ) -> Result<(), HintLogError> {
        hints.finish_redirected_hint(queue, id);
        Ok(())
    }
}
