//! The task that runs a subset of the node's Raft groups.
//!
//! Each iteration drains the inbox, steps the affected groups, sends the resulting messages, and
//! submits at most one batch to the WAL.
//!
//! Batches from different drivers reach the WAL in any order. A driver therefore acts on a change
//! of the system state (the cluster metadata) only once that change is durable. Otherwise a crash
//! could lose the change that created a replica but keep the replica's own records. The replica
//! would then be removed as obsolete, and later be recreated without the votes that it had cast.
//! The driver that runs the system group need not wait, because its own batches reach the WAL in
//! order.
//!
//! The driver of the system group also performs the work that is needed only once per node.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{GroupRequest, Message, ReplicaRejection};
use coterie_core::raft::message::Body;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::Command;
use coterie_core::shard::tombstones::WatermarkScheduler;
use coterie_core::time::clock_skew::ConfirmedTime;
use coterie_core::types::{GroupId, Incarnation, KeyspaceId, Moment, NodeId, ReplicaId};
use coterie_net::transport::Transport;
use coterie_storage::store::Store;
use futures_util::future::OptionFuture;
use tokio::sync::oneshot;

use crate::context::blocking_reads::BlockingReadLimiter;
use crate::context::env::run_blocking;
use crate::context::tasks::{NodeTasks, StopSignal};
use crate::raft::archive::ArchiveReads;
use crate::raft::disk_reserve::check_disk_space;
use crate::raft::gateway::{DriverEvent, RaftGateway, driver_index_of};
use crate::raft::group::{GroupReplica, StepEffects};
use crate::raft::host::GroupHost;
use crate::raft::housekeeping::{
    HousekeepingPacer, leads_transactions, needs_expiry_scan, needs_leader,
};
use crate::raft::leadership::{
    AUTO_TRANSFER_COOLDOWN, MANUAL_TRANSFER_COOLDOWN, TransferCooldowns,
};
use crate::raft::outgoing::{KeyspaceCopyTracker, OutgoingSnapshot};
use crate::raft::pending::{GroupResult, Requester};
use crate::raft::report::{GroupStats, LeaderlessTracker};
use crate::raft::timers::TICK_US;
use crate::raft::turn_job::TurnRunner;
use crate::replica::LocalNode;
use crate::replica::committer::ReplyTo;
use crate::replica::committer::batching::{GroupCommitPacer, TARGET_BATCH_WRITES};
use crate::telemetry::Condition;
use crate::topology::TopologyCell;

/// Delay before retrying a batch that failed because the disk was full.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Number of Raft timer ticks between two runs of the driver's periodic maintenance (housekeeping).
const HOUSEKEEPING_TICKS: u64 = 10;

/// Maximum number of events, messages or responses for which a buffer keeps its capacity from one
/// iteration of the driver loop to the next.
const MAX_RETAINED_ITEMS: usize = 512;

/// The node components that a driver uses.
#[derive(Clone)]
pub(crate) struct RaftDriverDependencies {
    pub(crate) local_id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) blocking_reads: Arc<BlockingReadLimiter>,
    pub(crate) turns: Arc<TurnRunner>,
    pub(crate) tasks: Arc<NodeTasks>,
}

/// Owns a subset of the node's Raft groups and performs their I/O.
pub(crate) struct RaftDriver {
    pub(super) deps: RaftDriverDependencies,
    pub(super) gateway: Arc<RaftGateway>,
    pub(super) index: usize,
    pub(super) host: GroupHost,
    pub(super) outgoing_snapshots: BTreeMap<(GroupId, ReplicaId), OutgoingSnapshot>,
    /// The reads of the log archive, by the node of the followers that need the entries.
    pub(super) archive_reads: BTreeMap<NodeId, ArchiveReads>,
    /// The keyspace copies in progress, by copy ID. In a keyspace copy, a task (a backup, for
    /// example) copies a group's rows, and the driver tracks which rows change in the meantime.
    pub(super) copies: BTreeMap<u64, KeyspaceCopyTracker>,
    /// The schedulers of the groups that have tombstones above their watermark.
    pub(super) watermark_schedulers: BTreeMap<GroupId, WatermarkScheduler>,
    /// The latest applied system state, if it has not been made durable yet.
    pub(super) pending_system: Option<Arc<SystemState>>,
    /// The system state that the WAL batch in flight will make durable. It is taken from
    /// `pending_system` when the batch is submitted.
    pub(super) system_in_flight: Option<Arc<SystemState>>,
    /// The revision of the last system state that was fetched from another member. The states of
    /// the local replica are ignored until they are newer.
    pub(super) fetched_revision: Option<u64>,
    /// Keyspaces whose drop record has been queued for the WAL.
    pub(super) dropping_keyspaces: BTreeSet<KeyspaceId>,
    /// The groups that have rows in the store but no running replica, or `None` until the store has
    /// been searched for them.
    pub(super) orphaned_groups: Option<BTreeSet<GroupId>>,
    /// Whether an assigned replica could not start yet, so that housekeeping must try again.
    pub(super) has_deferred_start: bool,
    /// For each node, the number of consecutive housekeeping runs of this driver in which the node
    /// was up.
    pub(super) rounds_up: BTreeMap<NodeId, u32>,
    /// The number of consecutive housekeeping runs in which this node's disk was stalled.
    pub(super) rounds_stalled: u32,
    pub(super) transfer_cooldowns: TransferCooldowns,
    pub(super) leaderless: LeaderlessTracker,
    /// Whether an operator has requested forced recovery of the system group from this node.
    pub(super) system_recovery_requested: bool,
    /// This driver's current contribution to each of the node-wide gauges.
    gauge_contributions: [u64; 13],
    /// Completes when the batch in flight is durable or has failed.
    pending_wal_write: Option<oneshot::Receiver<Result<(), ReplicaRejection>>>,
    retry_at: Option<Moment>,
    /// Decides how long a WAL batch is held back under load, so that more entries share one sync.
    group_commit: GroupCommitPacer,
    /// The next WAL batch is held back until this time, so that more entries can join it.
    batch_deadline: Option<Moment>,
    next_housekeeping: u64,
    pub(super) housekeeping: HousekeepingPacer,
    /// The next tick at which node heartbeats need attention. Only the first driver uses it.
    pub(super) liveness_deadline: u64,
    /// The nodes whose connection has closed and is not known to be open again.
    pub(super) disconnected: BTreeSet<NodeId>,
}

impl RaftDriver {
    pub(crate) fn new(
        deps: RaftDriverDependencies,
        gateway: Arc<RaftGateway>,
        index: usize,
        host: GroupHost,
    ) -> RaftDriver {
        RaftDriver {
            deps,
            gateway,
            index,
            host,
            outgoing_snapshots: BTreeMap::new(),
            archive_reads: BTreeMap::new(),
            copies: BTreeMap::new(),
            watermark_schedulers: BTreeMap::new(),
            pending_system: None,
            system_in_flight: None,
            fetched_revision: None,
            dropping_keyspaces: BTreeSet::new(),
            orphaned_groups: None,
            has_deferred_start: false,
            rounds_up: BTreeMap::new(),
            rounds_stalled: 0,
            transfer_cooldowns: TransferCooldowns::default(),
            leaderless: LeaderlessTracker::default(),
            system_recovery_requested: false,
            gauge_contributions: [0; 13],
            pending_wal_write: None,
            retry_at: None,
            group_commit: GroupCommitPacer::default(),
            batch_deadline: None,
            next_housekeeping: 0,
            housekeeping: HousekeepingPacer::default(),
            liveness_deadline: 0,
            disconnected: BTreeSet::new(),
        }
    }

    /// Returns whether `group` belongs to this driver, even if this node has no replica of
    /// the group.
    pub(super) fn owns_group(&self, group: GroupId) -> bool {
        driver_index_of(group, self.gateway.driver_count()) == self.index
    }

    /// Returns this driver's share of a node-wide limit, rounded up.
    pub(super) fn share_of_limit(&self, max: usize) -> usize {
        max.div_ceil(self.gateway.driver_count())
    }

    /// Runs the driver loop until the node stops or the WAL fails. The driver exits on a WAL
    /// failure because a node that cannot persist anything must not take part in Raft.
    pub(crate) async fn run(mut self, mut stop: StopSignal) {
        let mut events = Vec::new();
        let mut effects = StepEffects::default();
        while !stop.is_stop_requested() && !self.deps.local.health.is_failed() {
            // Take the events before reading the clock. In the opposite order, the process could
            // pause between the two steps, and the driver would then handle new events with an
            // outdated time.
            events = self.gateway.inbox(self.index).take_events(events);
            self.tick();
            self.host.flush_backlog =
                self.deps.local.committer.unflushed_bytes_utilization_for_raft();
            self.on_events(&mut events);
            // This comes after the events, so that a peer whose heartbeat has been waiting in the
            // inbox does not count as silent.
            self.tick_liveness();
            while self.host.has_work() {
                self.host.step_pending_groups(&self.deps.local.store, &mut effects);
                self.execute_effects(&mut effects);
            }
            self.start_archive_reads();
            self.submit_wal_batch();
            // An overloaded driver always finds work without waiting. It must still yield, or it
            // would starve the tasks that send and receive its messages.
            if self.current_tick() > self.host.now {
                tokio::task::yield_now().await;
            }
            self.wait_for_work(&mut stop).await;
        }
    }

    /// Waits for an event, a timer or the completion of the batch in flight.
    async fn wait_for_work(&mut self, stop: &mut StopSignal) {
        // Applied row changes have their own write deadline. Ignore that deadline while a batch is
        // being held back to collect more entries, because the changes will be written with that
        // batch.
        let changes_deadline = self
            .host
            .deadline_for_writing_applied_changes()
            .filter(|_| self.batch_deadline.is_none());
        let next = [self.host.timers.earliest_deadline(), changes_deadline].into_iter().flatten();
        let next = next.fold(self.next_housekeeping.min(self.next_liveness_tick()), u64::min);
        let tick_at = Moment(next.saturating_mul(TICK_US));
        let wake_at = [self.retry_at, self.batch_deadline].into_iter().flatten();
        let wake_at = wake_at.fold(tick_at, Moment::min);
        tokio::select! { biased;
            () = stop.wait_for_stop() => {}
            Some(result) = OptionFuture::from(self.pending_wal_write.as_mut()) => {
                self.tick();
                // A closed channel means that the WAL committer dropped the sender, which happens
                // only when the node stops.
                self.on_wal_batch_written(result.unwrap_or(Err(ReplicaRejection::NotServing)));
            }
            () = self.gateway.inbox(self.index).wake.notified() => {}
            () = self.deps.local.env.sleep_until(wake_at) => {}
        }
    }

    /// Advances the timers of this driver's Raft groups, and runs housekeeping when it is due.
    fn tick(&mut self) {
        let now = self.current_tick();
        self.host.tick(now);
        if now >= self.next_housekeeping {
            self.run_housekeeping();
            // Count the interval from the end of the round, so that slow rounds leave time for
            // other work.
            self.next_housekeeping = self.current_tick() + HOUSEKEEPING_TICKS;
        }
    }

    fn current_tick(&self) -> u64 {
        self.deps.local.env.now().0 / TICK_US
    }

    /// Handles and removes all `events`.
    fn on_events(&mut self, events: &mut Vec<DriverEvent>) {
        // The commands have all arrived already, so they can share one reading of the clock.
        let time = OnceCell::new();
        for event in events.drain(..) {
            self.on_event(event, &time);
        }
        events.shrink_to(MAX_RETAINED_ITEMS);
    }

    /// Handles one event. `time` caches the confirmed time for [`RaftDriver::stamp_request`].
    fn on_event(&mut self, event: DriverEvent, time: &OnceCell<Option<ConfirmedTime>>) {
        match event {
            DriverEvent::Message(from, message) => {
                // The leader is transferring leadership to this node. Start a cooldown, so that the
                // leader balancer does not move the leadership again right away.
                if let Body::TimeoutNow { manual } = message.message.body {
                    let cooldown =
                        if manual { MANUAL_TRANSFER_COOLDOWN } else { AUTO_TRANSFER_COOLDOWN };
                    self.transfer_cooldowns.start(message.group, self.host.now, cooldown);
                }
                self.replace_frozen_replica(&message);
                let group = message.group;
                if !self.host.on_message(from, message) {
                    let description = format!("a Raft message for group {group}");
                    self.deps.local.health.record_protocol_violation(from, &description);
                }
                self.repeat_disconnect_hint(group, from);
            }
            DriverEvent::Snapshot(from, chunk) => self.on_snapshot_chunk(from, chunk),
            DriverEvent::SnapshotReply(reply) => self.on_chunk_reply(&reply),
            DriverEvent::Request(group, request, requester) => {
                let request = check_disk_space(&self.deps, self.host.group(group), &request)
                    .and_then(|()| self.stamp_request(group, request, time));
                let response = match request {
                    Ok(request) => self.host.handle_request(group, request, requester),
                    Err(rejection) => Some((requester, Err(rejection))),
                };
                self.send_responses(response);
            }
            DriverEvent::Disconnected(node) => self.on_disconnected(node),
            DriverEvent::NodeHeartbeat(from, heartbeat) => self.on_node_heartbeat(from, *heartbeat),
            DriverEvent::GroupsAffected(groups) => self.on_groups_affected(groups),
            // The new replica of the system group starts empty and receives its state in a snapshot
            // from the leader.
            DriverEvent::StartSystemReplica(replica) => {
                self.start_replica(GroupId::SYSTEM, replica, &BTreeMap::new())
            }
            DriverEvent::SystemStateFetched(state) => self.adopt_fetched_state(state),
            DriverEvent::SystemStateChanged => {
                self.host.request_full_housekeeping();
                if let Some(state) = self.latest_system_state() {
                    self.create_keyspaces_and_start_replicas(&state);
                }
            }
            DriverEvent::Fetched(fetched) => {
                let response = self.host.on_fetch_completed(*fetched);
                self.send_responses(response);
            }
            DriverEvent::ArchiveRead(job) => self.on_archive_read(*job),
            DriverEvent::TurnFinished(turn) => self.on_turn_finished(*turn),
            DriverEvent::SnapshotRows(key, transfer, rows) => {
                self.on_snapshot_rows(key, transfer, rows)
            }
            DriverEvent::RecoverSystem => self.system_recovery_requested = true,
            // In the arms below, ignore a failure to send the reply: the requester may be gone.
            DriverEvent::StartCopy(group, keyspace, reply) => {
                _ = reply.send(self.start_keyspace_copy(group, keyspace));
            }
            DriverEvent::TakeChanges(group, copy, reply) => {
                _ = reply.send(self.take_keyspace_copy_changes(group, copy));
            }
            DriverEvent::Transfer(group, to, reply) => {
                _ = reply.send(self.transfer_leadership(group, to, true))
            }
            DriverEvent::Drain(reply) => _ = reply.send(self.drain_leadership()),
            DriverEvent::ExpiryScan(group, search_event) => {
                if let Some(group) = self.host.groups.get_mut(&group) {
                    group.expiry_index.on_scan_event(search_event);
                }
            }
            DriverEvent::Verify(group, event) => self.on_verify_event(group, event),
            DriverEvent::Summarize(reply) => _ = reply.send(self.host.replica_summaries()),
            DriverEvent::ListTransactions(reply) => {
                let led = self.host.groups.values().filter(|group| group.raft.is_leader());
                let pending = led.filter_map(|group| {
                    Some((group.id, group.machine.pending_transactions()?.pending().collect()))
                });
                _ = reply.send(pending.collect());
            }
            DriverEvent::Report(reply) => _ = reply.send(self.group_statuses()),
            DriverEvent::ReportReplicas(reply) => _ = reply.send(self.replica_reports()),
        }
    }

    /// Fills in the confirmed time if `request` is a command for a shard that this node leads.
    ///
    /// The leader does this, not the coordinator, because a command may wait for a leader long after
    /// a partitioned coordinator has created it. Without a confirmed time, a command that needs one
    /// is rejected, and any other command leaves the group's time unchanged.
    fn stamp_request(
        &self,
        id: GroupId,
        request: GroupRequest,
        time: &OnceCell<Option<ConfirmedTime>>,
    ) -> Result<GroupRequest, ForwardRejection> {
        let leads = || self.host.group(id).is_some_and(|group| group.raft.is_leader());
        let command = match request {
            GroupRequest::Propose(command) if id != GroupId::SYSTEM && leads() => command,
            other => return Ok(other),
        };
        match *time.get_or_init(|| self.deps.local.clock.confirmed_time()) {
            Some(time) => Ok(GroupRequest::Propose(Command::stamp_encoded(command, time))),
            None if Command::decode(&command).is_ok_and(|command| command.needs_time()) => {
                Err(ForwardRejection::TimeUnconfirmed)
            }
            // The change feed needs an approximate time for its retention. The group's time would
            // be far in the past after an idle period.
            None => {
                let ttl_start_ms = self.deps.local.clock.corrected_wall_ms();
                let time = ConfirmedTime { reached_ms: 0, ttl_start_ms };
                Ok(GroupRequest::Propose(Command::stamp_encoded(command, time)))
            }
        }
    }

    /// Performs the I/O that stepping the groups has requested, and empties `effects` for reuse.
    fn execute_effects(&mut self, effects: &mut StepEffects) {
        for (node, message) in effects.messages.drain(..) {
            self.send(node, TrafficClass::Client, Message::Group(message));
        }
        self.send_responses(effects.responses.drain(..));
        for (group, _, rows) in effects.applied.drain(..) {
            self.record_changed_rows(group, &rows);
        }
        for group in effects.calls_due.drain(..) {
            self.advance_calls(group);
        }
        for row_fetch in effects.fetches.drain(..) {
            let values = effects.values.clone();
            self.spawn_disk_read(move |store| {
                DriverEvent::Fetched(Box::new(row_fetch.run(store, &values)))
            });
        }
        for (group, read) in effects.archive_reads.drain(..) {
            self.queue_archive_read(group, read);
        }
        for (group, replica) in effects.snapshots.drain(..) {
            self.start_outgoing_snapshot(group, replica);
        }
        for group in effects.leaders_changed.drain(..) {
            self.publish_leader(group);
        }
        for (group, evidence) in effects.rollback_evidence.drain(..) {
            self.on_rollback_evidence(group, evidence);
        }
        for (group, reason) in effects.stopped.drain(..) {
            self.publish_leader(group);
            self.deps.local.metrics.groups_stopped.inc();
            self.deps.local.health.add_operator_notice(
                Condition::ReplicaStopped,
                format!(
                    "the replica of group {group} on this node has stopped: {reason}; other groups \
                 and the group's other replicas are unaffected; restart this node, and if the \
                 replica stops again, keep the data directory, which may have the only copy of some \
                 writes, and report the error"
                ),
            );
        }
        effects.messages.shrink_to(MAX_RETAINED_ITEMS);
        effects.responses.shrink_to(MAX_RETAINED_ITEMS);
        effects.applied.shrink_to(MAX_RETAINED_ITEMS);
        effects.fetches.shrink_to(MAX_RETAINED_ITEMS);
        self.on_system_state_applied();
    }

    /// Sends a message on a best-effort basis. Raft retransmits lost messages.
    pub(super) fn send(&self, to: NodeId, class: TrafficClass, message: Message) {
        if let Err(error) = self.deps.transport.send(to, class, message) {
            tracing::trace!(%error, "failed to send a Raft message");
        }
    }

    pub(super) fn send_responses(
        &self,
        responses: impl IntoIterator<Item = (Requester, GroupResult)>,
    ) {
        for (requester, result) in responses {
            if let Err(error) = requester.respond(result, &*self.deps.transport) {
                tracing::debug!(%error, "failed to send a group response");
            }
        }
    }

    /// Runs a disk read on the blocking pool and delivers its result as an event.
    pub(super) fn spawn_disk_read(
        &self,
        read: impl FnOnce(&Store) -> DriverEvent + Send + 'static,
    ) {
        let local = Arc::clone(&self.deps.local);
        let gateway = Arc::clone(&self.gateway);
        // Pass no limit for the queue of blocking reads, because the number of these reads is
        // already bounded: there is at most one per pending client read, one per Raft group, one per
        // outgoing snapshot and one per follower that needs archived entries.
        self.deps.blocking_reads.spawn(None, async move {
            let store = Arc::clone(&local.store);
            let fetched = run_blocking(&*local.env, move || read(&store)).await;
            // If the driver has exited, the result is no longer needed.
            let _gone = gateway.try_push_event(fetched);
        });
    }

    /// Submits the next batch to the WAL, unless a batch is already in flight.
    ///
    /// Under load, this method holds the batch back briefly, so that more entries can join it and
    /// share one sync.
    fn submit_wal_batch(&mut self) {
        self.batch_deadline = None;
        if self.pending_wal_write.is_some() {
            return;
        }
        // A failed batch is retried before any newer one, which preserves the write order.
        let batch = match self.retry_at {
            Some(retry_at) if self.deps.local.env.now() < retry_at => return,
            Some(_) => self.host.in_flight.as_mut(),
            None => {
                let writers = self.host.waiting_writers.len();
                if self.host.has_batch_waiters() && writers < TARGET_BATCH_WRITES {
                    self.batch_deadline =
                        self.deps.local.committer.batch_deadline(&self.group_commit);
                }
                if self.batch_deadline.is_some() {
                    return;
                }
                self.system_in_flight = self.pending_system.clone();
                self.host.take_wal_batch()
            }
        };
        let Some(batch) = batch else {
            // There is no batch to write. Any pending system state must therefore have arrived in a
            // snapshot, which is already durable. It is safe to make that state visible to the rest
            // of the node.
            return self.publish_system_state();
        };
        self.group_commit.record_commit(batch.writers.len(), self.deps.local.env.now());
        let (sender, receiver) = oneshot::channel();
        let records = batch.finalize();
        match self.deps.local.committer.submit_raft_records(records, ReplyTo::Waiter(sender)) {
            Ok(()) => {
                self.pending_wal_write = Some(receiver);
                self.retry_at = None;
            }
            Err(rejection) => self.on_wal_batch_rejected(rejection),
        }
    }

    fn on_wal_batch_written(&mut self, result: Result<(), ReplicaRejection>) {
        self.pending_wal_write = None;
        match result {
            Ok(()) => {
                self.publish_system_state();
                let chunks = self.host.on_wal_batch_written();
                self.on_chunks_written(chunks);
            }
            Err(rejection) => self.on_wal_batch_rejected(rejection),
        }
    }

    /// Handles a batch that the WAL rejected without writing any of it.
    ///
    /// A full disk is temporary: the groups step down so that other nodes can lead, and the batch
    /// is retried. Any other error has marked the node as failed, which ends the driver's loop.
    fn on_wal_batch_rejected(&mut self, rejection: ReplicaRejection) {
        if rejection == ReplicaRejection::DiskFull {
            self.host.step_down_all_leaders();
        }
        tracing::debug!(%rejection, "failed to write a Raft batch; will retry");
        self.retry_at = Some(self.deps.local.env.now() + RETRY_BACKOFF);
    }

    /// Updates the group metrics and the statistics that this driver publishes.
    pub(super) fn update_stats(&mut self) {
        let metrics = &self.deps.local.metrics;
        let groups = &self.host.groups;
        let count = |predicate: fn(&GroupReplica) -> bool| {
            groups.values().filter(|group| predicate(group)).count()
        };
        let time = self.deps.local.clock.confirmed_time();
        let now_ms = time.map_or(0, |time| time.reached_ms);
        let leaderless = self.host.group_ids_matching(needs_leader);
        let waiting = groups.values().map(GroupReplica::pending_request_count).sum::<usize>();
        let watches = &self.host.watches;
        let sessions = || groups.values().filter_map(GroupReplica::session_usage);
        let transactions: Vec<_> = groups
            .values()
            .filter(|group| leads_transactions(group))
            .filter_map(|group| group.machine.pending_transactions())
            .collect();
        let has_transactions = !transactions.is_empty();
        let prepared = transactions.iter().map(|table| table.activity().prepared as usize).sum();
        let calls = groups.values().filter_map(|group| group.calls.as_ref());
        let parked = calls.map(|calls| calls.scheduler.parked_count()).sum();
        let garbage = groups.values().map(|group| group.garbage_count() as usize).sum();
        let gauges = [
            (&metrics.calls_parked, parked),
            (&metrics.garbage_collections, garbage),
            (&metrics.transactions_prepared, prepared),
            (&metrics.groups, groups.len()),
            (&metrics.groups_led, count(|group| group.raft.is_leader())),
            (&metrics.groups_quiet, count(|group| group.raft.is_quiet())),
            (&metrics.group_requests_waiting, waiting),
            (&metrics.groups_leaderless, leaderless.len()),
            (&metrics.sessions, sessions().map(|usage| usage.count).sum()),
            (&metrics.session_bytes, sessions().map(|usage| usage.bytes as usize).sum()),
            (&metrics.watches_waiting, watches.waiting),
            (&metrics.watch_history_events, watches.history.event_count()),
            (&metrics.watch_history_bytes, watches.history.size_bytes()),
        ];
        for ((gauge, value), contribution) in gauges.into_iter().zip(&mut self.gauge_contributions)
        {
            // All drivers share these gauges, so each driver adds only the change in its own
            // contribution. A decrease is expressed as a wrapping addition.
            let before = std::mem::replace(contribution, value as u64);
            gauge.inc_by(contribution.wrapping_sub(before));
        }
        let installing = count(|group| group.installing) as u64;
        let diverged = self.diverged_groups();
        let mut leaderless_long = self.leaderless.update(self.host.now, &leaderless);
        // A diverged replica ignores the leader that its group has.
        leaderless_long.retain(|group| !diverged.contains(group));
        let system = self.host.group(GroupId::SYSTEM).map(|group| &group.raft);
        let leads_system =
            system.is_some_and(|raft| raft.is_leader() && raft.staleness_bound().is_some());
        let time_ahead = self.host.group_ids_matching(|group| {
            let applied = group.machine.applied_state();
            group.raft.is_leader()
                && time.is_some_and(|time| applied.is_time_ahead(time.ttl_start_ms))
        });
        let needs_expiry_scan =
            self.host.group_ids_matching(|group| needs_expiry_scan(group, now_ms));
        let behind = self.lagging_followers();
        *self.gateway.inbox(self.index).stats.write() = GroupStats {
            leaderless_long,
            diverged,
            behind,
            installing,
            leads_system,
            needs_expiry_scan,
            time_ahead,
            has_transactions,
        };
    }

    /// Publishes the group's current leader, so that requests are routed to it.
    fn publish_leader(&self, id: GroupId) {
        let leader = self.host.group(id).and_then(GroupReplica::leader_node);
        self.gateway.publish_leader(id, leader, self.deps.local_id);
    }
}

/// Closes the inbox no matter how the driver exits, so that no requester waits forever.
impl Drop for RaftDriver {
    fn drop(&mut self) {
        self.gateway.inbox(self.index).close();
        if std::thread::panicking() {
            self.deps.local.health.mark_failed(
                "a Raft driver task panicked; see the server log for the cause, and restart this \
                 node"
                    .to_owned(),
            );
        }
    }
}
