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

mod replica_reports;
pub(crate) mod startup;
mod write_pause;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{GroupMessage, GroupRequest, Message, ReplicaRejection};
use coterie_core::raft::message::Body;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::Command;
use coterie_core::time::clock_skew::ConfirmedTime;
use coterie_core::types::{GroupId, Moment, NodeId};
use coterie_net::batch_collector::BatchCollector;
use futures_util::future::OptionFuture;
use tokio::sync::oneshot;

use crate::context::tasks::StopSignal;
use crate::context::ticks::TICK_US;
use crate::driver::replica_reports::ReplicaReporter;
use crate::driver::write_pause::WritePause;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::DriverEvent;
use crate::raft::frozen::on_rollback_evidence;
use crate::raft::group::{GroupReplica, StepEffects};
use crate::raft::host::GroupHost;
use crate::raft::leadership::disk_lag::DiskLagMonitor;
use crate::raft::leadership::peer_monitor::PeerMonitor;
use crate::raft::leadership::{LeaderBalancer, transfer_leadership};
use crate::raft::log::archive::ArchiveReader;
use crate::raft::snapshot::Snapshots;
use crate::replica::committer::ReplyTo;
use crate::replica::committer::batching::{GroupCommitPacer, TARGET_BATCH_WRITES};
use crate::shard::copies::KeyspaceCopies;
use crate::shard::free_space::check_free_space;
use crate::shard::housekeeping::{HousekeepingPacer, Round};
use crate::shard::maintenance::ShardMaintenance;
use crate::shard::requests::rewrite_limit_for_command;
use crate::shard::turns::CallRunner;
use crate::shard::verification::on_verify_event;
use crate::system::lifecycle::ReplicaLifecycle;
use crate::system::membership;
use crate::system::recovery::ForcedRecovery;
use crate::telemetry::Condition;

/// Delay before retrying a batch that failed because the disk was full.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Number of Raft timer ticks between two runs of the driver's periodic maintenance (housekeeping).
const HOUSEKEEPING_TICKS: u64 = 10;

/// Maximum number of events, messages or responses for which a buffer keeps its capacity from one
/// iteration of the driver loop to the next.
const MAX_RETAINED_ITEMS: usize = 512;

/// Owns a subset of the node's Raft groups and performs their I/O.
///
/// The driver runs the event loop and writes the WAL batches. It delegates all other work to
/// subsystems. Each subsystem has its own state, and borrows the groups for the duration of a call.
pub(crate) struct RaftDriver {
    deps: Arc<RaftDriverDependencies>,
    host: GroupHost,
    lifecycle: ReplicaLifecycle,
    recovery: ForcedRecovery,
    copies: KeyspaceCopies,
    archive: ArchiveReader,
    balancer: LeaderBalancer,
    maintenance: ShardMaintenance,
    peers: PeerMonitor,
    disk_lag: DiskLagMonitor,
    reporter: ReplicaReporter,
    housekeeping: HousekeepingPacer,
    write_pause: WritePause,
    /// Completes when the batch in flight is durable or has failed.
    pending_wal_write: Option<oneshot::Receiver<Result<(), ReplicaRejection>>>,
    retry_at: Option<Moment>,
    /// Decides how long a WAL batch is held back under load, so that more entries share one sync.
    group_commit: GroupCommitPacer,
    /// The next WAL batch is held back until this time, so that more entries can join it.
    batch_deadline: Option<Moment>,
    next_housekeeping: u64,
}

impl RaftDriver {
    fn new(deps: RaftDriverDependencies, mut host: GroupHost) -> RaftDriver {
        host.witnesses = Arc::clone(&deps.gateway.witnesses);
        let deps = Arc::new(deps);
        RaftDriver {
            host,
            lifecycle: ReplicaLifecycle::new(&deps),
            recovery: ForcedRecovery::new(&deps),
            copies: KeyspaceCopies::new(&deps),
            archive: ArchiveReader::new(&deps),
            balancer: LeaderBalancer::new(&deps),
            maintenance: ShardMaintenance::new(&deps),
            peers: PeerMonitor::new(&deps),
            disk_lag: DiskLagMonitor::new(&deps),
            reporter: ReplicaReporter::new(&deps),
            housekeeping: HousekeepingPacer::default(),
            write_pause: WritePause::default(),
            pending_wal_write: None,
            retry_at: None,
            group_commit: GroupCommitPacer::default(),
            batch_deadline: None,
            next_housekeeping: 0,
            deps,
        }
    }

    /// Starts the assigned replicas that have no Raft log yet, and finishes the work that a crash
    /// has interrupted. Call this once, before [`RaftDriver::run`].
    fn start_replicas(&mut self) {
        let host = &mut self.host;
        if self.deps.owns_group(GroupId::SYSTEM) {
            self.recovery.resume_system_group_recovery(host, &mut self.lifecycle);
        }
        if let Some(state) = self.deps.gateway.durable_system_state() {
            self.lifecycle.create_keyspaces_and_start_replicas(host, &state);
            self.lifecycle.delete_orphaned_rows(host, &state);
        }
    }

    /// Runs the driver loop until the node stops or the WAL fails. The driver exits on a WAL
    /// failure because a node that cannot persist anything must not take part in Raft.
    pub(crate) async fn run(mut self, mut stop: StopSignal) {
        let mut events = Vec::new();
        let mut effects = StepEffects::default();
        let mut collector = BatchCollector::default();
        while !stop.is_stop_requested() && !self.deps.local.health.is_failed() {
            // Take the events before reading the clock. In the opposite order, the process could
            // pause between the two steps, and the driver would then handle new events with an
            // outdated time.
            events = self.deps.gateway.inbox(self.deps.index).take_events(events);
            collector.on_batch(events.len());
            self.tick();
            self.host.flush_backlog =
                self.deps.local.committer.unflushed_bytes_utilization_for_raft();
            self.pause_writes_after_hang(&mut events);
            effects.is_write_paused = self.write_pause.end().is_some();
            self.host.projected_memtable_bytes =
                self.deps.local.committer.projected_memtable_utilization().used;
            self.on_events(&mut events);
            // This comes after the events, so that a peer whose heartbeat has been waiting in the
            // inbox does not count as silent.
            self.peers.tick(&self.host);
            self.step_groups(&mut effects);
            self.balancer.observe_former_leaders(&self.host);
            for group in self.disk_lag.delayed_groups(&self.host) {
                if self.balancer.transfer_leadership_from_lagging_disk(&mut self.host, group) {
                    tracing::info!(%group, "transferring leadership because the local disk lags");
                    self.step_groups(&mut effects);
                }
            }
            self.archive.start_reads(&self.host);
            self.submit_wal_batch();
            // An overloaded driver always finds work without waiting. It must still yield, or it
            // would starve the tasks that send and receive its messages.
            if self.current_tick() > self.host.now {
                tokio::task::yield_now().await;
            }
            self.wait_for_work(&mut stop).await;
            // The requests of one iteration share their appends and heartbeats.
            collector.collect().await;
        }
    }

    fn step_groups(&mut self, effects: &mut StepEffects) {
        while self.host.has_work() {
            self.host.step_pending_groups(&self.deps.local.store, effects);
            self.execute_effects(effects);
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
        let next =
            next.fold(self.next_housekeeping.min(self.peers.next_tick(&self.host)), u64::min);
        let tick_at = Moment(next.saturating_mul(TICK_US));
        let wake_at =
            [self.retry_at, self.batch_deadline, self.write_pause.end(), self.disk_lag.deadline()]
                .into_iter()
                .flatten();
        let wake_at = wake_at.fold(tick_at, Moment::min);
        tokio::select! { biased;
            () = stop.wait_for_stop() => {}
            Some(result) = OptionFuture::from(self.pending_wal_write.as_mut()) => {
                self.tick();
                // A closed channel means that the WAL committer dropped the sender, which happens
                // only when the node stops.
                self.on_wal_batch_written(result.unwrap_or(Err(ReplicaRejection::NotServing)));
            }
            () = self.deps.gateway.inbox(self.deps.index).wake.notified() => {}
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

    /// Runs one round of periodic maintenance. See [`crate::shard::housekeeping`].
    fn run_housekeeping(&mut self) {
        let RaftDriver { deps, host, lifecycle, copies, balancer, .. } = self;
        if deps.gateway.check_protocol_version(GroupMessage::EXTENSIONS_VERSION).is_ok() {
            host.enable_extensions();
        }
        let is_copying = !host.snapshots.is_empty() || copies.is_copying_any();
        let round = self.housekeeping.plan_round(deps, host, is_copying);
        if let Round::ExpiryOnly { groups, now_ms } = round {
            return self.maintenance.propose_expiry(host, groups, now_ms);
        }
        Snapshots { deps, host }.advance_outgoing_snapshots();
        copies.prune(host);
        host.divide_log_budget(&deps.topology.load().up);
        host.shrink_request_queues();
        Snapshots { deps, host }.request_snapshots_for_corrupt_replicas();
        let Some(state) = host.system.latest(&deps.gateway) else {
            balancer.transfer_leadership_from_replicas_awaiting_snapshot(host);
            return self.reporter.update_stats(host);
        };
        lifecycle.retry_deferred_starts(host, &state);
        self.recovery.advance_forced_recoveries(host, lifecycle, &state);
        host.track_shrinks(&state);
        membership::apply_distances_to_groups(deps, host, &state);
        membership::reconcile_memberships(deps, host, &state);
        balancer.transfer_leadership_from_replicas_awaiting_snapshot(host);
        balancer.balance_leaders(host, &state);
        membership::propose_group_moves(deps, host, &state);
        membership::report_completed_group_moves(deps, host, &state);
        lifecycle.delete_orphaned_rows(host, &state);
        lifecycle.drop_removed_replicas(host, &state);
        self.maintenance.run(host, copies);
        lifecycle.remove_dropped_keyspaces(host);
        self.reporter.update_stats(host);
    }

    fn current_tick(&self) -> u64 {
        self.deps.local.env.now().0 / TICK_US
    }

    fn snapshots(&mut self) -> Snapshots<'_> {
        Snapshots { deps: &self.deps, host: &mut self.host }
    }

    /// Holds back the writes among `events` after a hang. See [`crate::driver::write_pause`].
    fn pause_writes_after_hang(&mut self, events: &mut Vec<DriverEvent>) {
        let local = &self.deps.local;
        let has_ended = self.write_pause.filter_events(&local.hangs, local.env.now(), events);
        if has_ended {
            // Schedule a step for the groups whose calls or range deletes waited for the pause.
            let ids = self.host.group_ids_matching(|group| {
                group.calls.is_some() || group.rewrites.has_parked_range_deletes()
            });
            for id in ids {
                self.host.group_mut(id);
            }
        }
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
        let RaftDriver { deps, host, lifecycle, balancer, .. } = self;
        match event {
            DriverEvent::Message(from, message) => self.on_message(from, message),
            DriverEvent::Snapshot(from, chunk) => self.snapshots().on_snapshot_chunk(from, chunk),
            DriverEvent::SnapshotReply(reply) => self.snapshots().on_chunk_reply(&reply),
            DriverEvent::Request(group, request, requester, witness) => {
                if let GroupRequest::Propose(command, _) = &request {
                    let limit = rewrite_limit_for_command(deps, host, group, command);
                    if let Some(replica) = host.groups.get_mut(&group) {
                        replica.rewrites.limit = limit;
                        replica.rewrites.last_arrival = deps.local.env.now();
                    }
                }
                if let keys @ [_, ..] = request.keys_of_get()
                    && let Some(reads) = deps.local.quotas.recent_reads(group)
                {
                    let now_ms = deps.local.clock.corrected_wall_ms();
                    keys.iter().for_each(|key| reads.record(key, now_ms));
                }
                let request = check_free_space(deps, host, group, &request)
                    .and_then(|()| self.stamp_request(group, request, time));
                let response = match request {
                    Ok(request) => self.host.handle_request(group, request, requester, witness),
                    Err(rejection) => Some((requester, Err(rejection))),
                };
                self.deps.send_responses(response);
            }
            DriverEvent::Disconnected(node) => self.peers.on_disconnected(host, node),
            DriverEvent::Suspected(node) => self.peers.on_suspected(host, node),
            DriverEvent::NodeHeartbeat(from, heartbeat) => {
                self.peers.on_node_heartbeat(host, from, *heartbeat)
            }
            DriverEvent::GroupsAffected(groups) => {
                host.quiet.affected.extend(groups);
                host.schedule_affected_groups();
            }
            // The new replica of the system group starts empty and receives its state in a snapshot
            // from the leader.
            DriverEvent::StartSystemReplica(replica) => {
                lifecycle.start_replica(host, GroupId::SYSTEM, replica, &BTreeMap::new())
            }
            DriverEvent::SystemStateFetched(state) => lifecycle.adopt_fetched_state(host, state),
            DriverEvent::SystemStateChanged => {
                host.request_full_housekeeping();
                if let Some(state) = host.system.latest(&deps.gateway) {
                    lifecycle.create_keyspaces_and_start_replicas(host, &state);
                }
            }
            DriverEvent::Fetched(fetched) => deps.send_responses(host.on_fetch_completed(*fetched)),
            DriverEvent::ArchiveRead(job) => self.archive.on_read_finished(host, *job),
            DriverEvent::TurnFinished(turn) => CallRunner { deps, host }.on_turn_finished(*turn),
            DriverEvent::TurnDelayElapsed(group) => {
                CallRunner { deps, host }.on_turn_delay_elapsed(group)
            }
            DriverEvent::SnapshotRows(key, transfer, rows) => {
                Snapshots { deps, host }.on_snapshot_rows(balancer, key, transfer, rows)
            }
            DriverEvent::RecoverSystem => self.recovery.request_system_recovery(),
            // In the arms below, ignore a failure to send the reply: the requester may be gone.
            DriverEvent::StartCopy(group, reply) => _ = reply.send(self.copies.start(host, group)),
            DriverEvent::CopiedPage(page, reply) => {
                _ = reply.send(self.copies.add_page(host, *page))
            }
            DriverEvent::TakeChanges(group, copy, reply) => {
                _ = reply.send(self.copies.take_changes(host, balancer, group, copy));
            }
            DriverEvent::Transfer(group, to, reply) => {
                _ = reply.send(transfer_leadership(deps, host, group, to, true))
            }
            DriverEvent::Drain(reply) => _ = reply.send(balancer.drain_leadership(host)),
            DriverEvent::ExpiryScan(group, search_event) => {
                if let Some(group) = host.groups.get_mut(&group) {
                    group.expiry_index.on_scan_event(search_event);
                }
            }
            DriverEvent::Verify(group, event) => on_verify_event(deps, host, group, event),
            DriverEvent::Summarize(reply) => _ = reply.send(host.replica_summaries()),
            DriverEvent::ListTransactions(reply) => {
                let led = host.groups.values().filter(|group| group.raft.is_leader());
                let pending = led.filter_map(|group| {
                    Some((group.id, group.machine.pending_transactions()?.pending().collect()))
                });
                _ = reply.send(pending.collect());
            }
            DriverEvent::Report(reply) => _ = reply.send(self.reporter.group_statuses(host)),
            DriverEvent::ReportReplicas(reply) => {
                _ = reply.send(self.reporter.replica_reports(host))
            }
        }
    }

    /// Handles a Raft message from a replica on another node.
    fn on_message(&mut self, from: NodeId, message: GroupMessage) {
        let host = &mut self.host;
        let group = message.group;
        if let Body::TimeoutNow { manual } = message.message.body {
            self.balancer.on_leadership_offered(group, from, manual, host.now);
        }
        self.peers.on_message(host, from, &message);
        self.lifecycle.replace_frozen_replica(host, &message);
        if !host.on_message(from, message) {
            let description = format!("a Raft message for group {group}");
            self.deps.local.health.record_protocol_violation(from, &description);
        }
        self.peers.repeat_disconnect_hint(host, group, from);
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
        let (command, user) = match request {
            GroupRequest::Propose(command, user) if id != GroupId::SYSTEM && leads() => {
                (command, user)
            }
            other => return Ok(other),
        };
        match *time.get_or_init(|| self.deps.local.clock.confirmed_time()) {
            Some(time) => Ok(GroupRequest::Propose(Command::stamp_encoded(command, time), user)),
            None if Command::decode(&command).is_ok_and(|command| command.needs_time()) => {
                Err(ForwardRejection::TimeUnconfirmed)
            }
            // The change feed needs an approximate time for its retention. The group's time would
            // be far in the past after an idle period.
            None => {
                let ttl_start_ms = self.deps.local.clock.corrected_wall_ms();
                let time = ConfirmedTime { reached_ms: 0, ttl_start_ms };
                Ok(GroupRequest::Propose(Command::stamp_encoded(command, time), user))
            }
        }
    }

    /// Performs the I/O that stepping the groups has requested, and empties `effects` for reuse.
    fn execute_effects(&mut self, effects: &mut StepEffects) {
        for (node, message) in effects.messages.drain(..) {
            self.deps.send(node, TrafficClass::Client, Message::Group(message));
        }
        self.deps.send_responses(effects.responses.drain(..));
        for (group, _, rows) in effects.applied.drain(..) {
            self.snapshots().record_changed_rows(group, &rows);
            // A tombstone has an expiry time only if it replaces an expired value.
            let tombstones = rows.iter().filter(|row| row.record.value.is_none());
            let expired = tombstones.filter(|row| row.record.expires_at.is_some()).count();
            if expired > 0 && group != GroupId::SYSTEM {
                self.deps.local.metrics.keys_expired.inc_by(expired as u64);
            }
        }
        if self.write_pause.end().is_some() {
            effects.calls_due.clear();
        }
        for group in effects.calls_due.drain(..) {
            CallRunner { deps: &self.deps, host: &mut self.host }.advance_calls(group);
        }
        for row_fetch in effects.fetches.drain(..) {
            let values = Arc::clone(&effects.values);
            self.deps.spawn_disk_read(move |store| {
                DriverEvent::Fetched(Box::new(row_fetch.run(store, &values)))
            });
        }
        for (group, read) in effects.archive_reads.drain(..) {
            self.archive.queue_read(&self.host, group, read);
        }
        for (group, replica) in effects.snapshots.drain(..) {
            self.snapshots().start_outgoing_snapshot(group, replica);
        }
        for group in effects.leaders_changed.drain(..) {
            self.publish_leader(group);
        }
        for (group, evidence) in effects.rollback_evidence.drain(..) {
            on_rollback_evidence(&self.deps, &self.host, group, evidence);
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
        self.lifecycle.on_system_state_applied(&mut self.host);
    }

    /// Submits the next batch to the WAL, unless a batch is already in flight.
    ///
    /// While many groups are writing, this method holds the batch back briefly, so that more of
    /// them can join it and share one sync.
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
                    let now = self.deps.local.env.now();
                    self.batch_deadline = self.group_commit.next_commit_deadline(now);
                }
                if self.batch_deadline.is_some() {
                    return;
                }
                self.host.system.add_to_batch();
                self.host.take_wal_batch()
            }
        };
        let Some(batch) = batch else {
            // There is no batch to write. Any pending system state must therefore have arrived in a
            // snapshot, which is already durable. It is safe to make that state visible to the rest
            // of the node.
            return self.host.system.publish(&self.deps.gateway);
        };
        self.group_commit.on_commit_started(batch.writers.len(), self.deps.local.env.now());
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
        self.group_commit.on_commit_finished(self.host.waiting_writers.len());
        match result {
            Ok(()) => {
                self.host.system.publish(&self.deps.gateway);
                let chunks = self.host.on_wal_batch_written();
                self.snapshots().on_chunks_written(chunks);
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

    /// Publishes the group's current leader, so that requests are routed to it.
    fn publish_leader(&self, id: GroupId) {
        let leader = self.host.group(id).and_then(GroupReplica::leader_node);
        self.deps.gateway.publish_leader(id, leader, self.deps.local_id);
    }
}

/// Closes the inbox no matter how the driver exits, so that no requester waits forever.
impl Drop for RaftDriver {
    fn drop(&mut self) {
        self.deps.gateway.inbox(self.deps.index).close();
        self.host.groups.keys().for_each(|id| self.host.witnesses.set(*id, None));
        if std::thread::panicking() {
            self.deps.local.health.mark_failed(
                "a Raft driver task panicked; see the server log for the cause, and restart this \
                 node"
                    .to_owned(),
            );
        }
    }
}
