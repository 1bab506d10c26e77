//! Holds all Raft groups of one driver task, and steps only the groups with pending work. To step a
//! group is to run its Raft state machine. The host performs no network or WAL I/O itself.
//!
//! At most one batch of records is being written to the WAL at a time. Writes made in the meantime
//! accumulate in the next batch, so one sync serves many groups. If a batch fails on a full disk,
//! it is retried before any other, so batches become durable in creation order. A batch that has no
//! Raft log records, and contains only rows changed by applied entries, is not urgent. Such batches
//! are delayed, so that at most one of them is written per tick.
//!
//! A small command, such as an append, can rewrite a large row. To bound memory, groups are
//! throttled: they stop applying entries when too many bytes of changed rows are waiting for the
//! WAL or the storage engine. When there is capacity again, the throttled groups are stepped first.
//!
//! A fatal error stops only the affected group. The group's local replica then sends no messages
//! until the node restarts, because its in-memory state can no longer be trusted, and an empty
//! replacement would forget the votes and entries that the replica has acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::admission::Utilization;
use coterie_core::message::{ForwardRejection, GroupMessage, GroupRequest, SnapshotChunk};
use coterie_core::raft::RaftOptions;
use coterie_core::raft::message::Body;
use coterie_core::system::SystemState;
use coterie_core::types::{GroupId, NodeId, ReplicaId};
use coterie_storage::store::Store;
use coterie_storage::wal::WalRecord;

use crate::config::GroupOptions;
use crate::context::observer::{GroupObservation, ObserverContext};
use crate::raft::batch::WalBatch;
use crate::raft::fetch::{FetchResult, FetchedData};
use crate::raft::group::{GroupReplica, ReplicaInitialState, StepEffects};
use crate::raft::machine::GroupStateMachine;
use crate::raft::pending::{GroupResult, PendingRead, ReadTarget, Requester};
use crate::raft::timers::{GroupTimers, duration_to_ticks};
use crate::raft::watches::WatchPolls;
use crate::replica::group_rows::GroupError;
use crate::replica::value_budget::ValueBudget;

/// Groups stop applying Raft entries while at least this many bytes of changed rows are waiting to
/// be written to the WAL.
const MAX_UNWRITTEN_BYTES: usize = 8 << 20;

/// If a group has been unable to apply entries for this long because of backpressure, it rejects
/// new proposals until it catches up.
const MAX_THROTTLE_TIME: Duration = Duration::from_millis(500);

/// The container for all Raft group replicas that one driver task runs, with their timers and their
/// pending WAL writes.
pub(crate) struct GroupHost {
    options: RaftOptions,
    pub(super) limits: GroupOptions,
    pub(super) groups: BTreeMap<GroupId, GroupReplica>,
    pub(super) timers: GroupTimers,
    pub(super) watches: WatchPolls,
    pub(super) value_budget: ValueBudget,
    /// The number of bytes waiting to be flushed to the storage engine, and the limit on that
    /// number.
    pub(super) flush_backlog: Utilization,
    /// The groups that need to be stepped.
    dirty: BTreeSet<GroupId>,
    /// The throttled groups, each with the tick at which it stopped applying entries. A group is
    /// throttled when too many changed rows are waiting to be written.
    throttled: BTreeMap<GroupId, u64>,
    /// The batch that is being written to the WAL.
    pub(super) in_flight: Option<WalBatch>,
    /// The batch that collects new writes.
    pub(super) next_batch: WalBatch,
    /// The tick at which the previous batch was handed to the WAL.
    last_batch_tick: u64,
    /// The current time, in ticks.
    pub(super) now: u64,
    seed: u64,
    /// The observer that the simulation attaches to check every step of every group. `None` in
    /// production.
    pub(super) observation: Option<ObserverContext>,
    /// The groups whose local replica stopped after a fatal error.
    stopped: BTreeSet<GroupId>,
    /// Newly stopped groups that have not been reported to the driver yet, with the reason.
    newly_stopped: Vec<(GroupId, String)>,
    /// Error responses that have not been sent yet. They are for the requests that were pending
    /// when their group stopped.
    stopped_responses: Vec<(Requester, GroupResult)>,
}

impl GroupHost {
    pub(crate) fn new(
        options: RaftOptions,
        limits: GroupOptions,
        seed: u64,
        now: u64,
    ) -> GroupHost {
        GroupHost {
            options,
            limits,
            groups: BTreeMap::new(),
            timers: GroupTimers::default(),
            watches: WatchPolls::new(limits.watch_history),
            value_budget: ValueBudget::default(),
            flush_backlog: Utilization { used: 0, max: usize::MAX },
            throttled: BTreeMap::new(),
            dirty: BTreeSet::new(),
            next_batch: WalBatch::default(),
            in_flight: None,
            last_batch_tick: now,
            now,
            seed,
            observation: None,
            stopped: BTreeSet::new(),
            newly_stopped: Vec::new(),
            stopped_responses: Vec::new(),
        }
    }

    /// Adds the local replica of a Raft group and schedules it for the next step.
    pub(crate) fn add_group(&mut self, init: ReplicaInitialState) {
        let id = init.id;
        // Advance a linear congruential generator, so that each group draws different election
        // timeouts.
        self.seed = self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let group = GroupReplica::new(init, self.options.clone(), self.seed, self.now);
        self.groups.insert(id, group);
        self.dirty.insert(id);
    }

    /// Removes a group. Returns the group's local replica and the responses to its pending
    /// requests. The caller must send these responses.
    pub(crate) fn remove_group(
        &mut self,
        id: GroupId,
    ) -> Option<(GroupReplica, Vec<(Requester, GroupResult)>)> {
        self.timers.remove(id);
        self.dirty.remove(&id);
        self.throttled.remove(&id);
        let mut group = self.groups.remove(&id)?;
        let mut responses = group.pending.fail_all();
        responses.extend(self.watches.remove_group(id));
        Some((group, responses))
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupReplica> {
        self.groups.get(&id)
    }

    /// Returns a group for modification. Also advances the group's Raft timers to the current tick,
    /// and marks the group as having work to do.
    pub(crate) fn group_mut(&mut self, id: GroupId) -> Option<&mut GroupReplica> {
        let group = self.groups.get_mut(&id)?;
        self.dirty.insert(id);
        group.raft.tick(self.now);
        Some(group)
    }

    pub(super) fn group_ids_matching(
        &self,
        predicate: impl Fn(&GroupReplica) -> bool,
    ) -> Vec<GroupId> {
        self.groups.values().filter(|group| predicate(group)).map(|group| group.id).collect()
    }

    /// Returns the system state as of the local replica's applied index. It may not be durable yet.
    pub(crate) fn system_state(&self) -> Option<&Arc<SystemState>> {
        match &self.group(GroupId::SYSTEM)?.machine {
            GroupStateMachine::System(machine) => machine.state.as_ref(),
            GroupStateMachine::Strong(_) => None,
        }
    }

    pub(crate) fn replica_id(&self, id: GroupId) -> Option<ReplicaId> {
        self.groups.get(&id).map(|group| group.replica)
    }

    /// Returns whether the local replica of the group has stopped after a fatal error.
    ///
    /// A stopped replica must not be replaced before the node restarts. An empty replacement with
    /// the same ID would have forgotten the votes and entries that the stopped replica
    /// acknowledged.
    pub(crate) fn is_group_stopped(&self, id: GroupId) -> bool {
        self.stopped.contains(&id)
    }

    /// Runs `action` on a group and schedules the group for the next step.
    ///
    /// If `action` panics, only that group is stopped and `None` is returned. In a simulation,
    /// which attaches an observer, the panic propagates instead so that the test fails.
    fn with_group_catching_panic<R>(
        &mut self,
        id: GroupId,
        action: impl FnOnce(&mut GroupReplica) -> R,
    ) -> Option<R> {
        let group = self.groups.get_mut(&id)?;
        self.dirty.insert(id);
        if self.observation.is_some() {
            return Some(action(group));
        }
        let result = catch_unwind(AssertUnwindSafe(|| action(group)));
        result.map_err(|panic| self.stop_group(id, panic_message(&*panic))).ok()
    }

    fn stop_group(&mut self, id: GroupId, reason: String) {
        let Some((_, responses)) = self.remove_group(id) else { return };
        self.stopped.insert(id);
        self.newly_stopped.push((id, reason));
        self.stopped_responses.extend(responses);
    }

    pub(crate) fn tick(&mut self, now: u64) {
        self.now = now;
        for id in self.timers.take_due_groups(now) {
            self.with_group_catching_panic(id, |group| group.raft.tick(now));
        }
    }

    /// Handles a message from another replica. Returns `false` if it violates the protocol.
    pub(crate) fn on_message(&mut self, from: NodeId, message: GroupMessage) -> bool {
        let now = self.now;
        let GroupMessage { group: id, message } = message;
        // Drop Raft append messages while the storage engine is far behind on flushes. The leader
        // retransmits them.
        let is_append = matches!(message.body, Body::Append(_));
        if is_append && id != GroupId::SYSTEM && self.is_engine_far_behind() {
            return true;
        }
        let is_valid = self.with_group_catching_panic(id, |group| {
            group.raft.tick(now);
            group.on_message(from, message)
        });
        is_valid.unwrap_or(true)
    }

    /// Handles a lost connection to `node`. Each group that this node leads is notified that its
    /// in-flight messages to `node` may have been lost.
    pub(crate) fn on_disconnected(&mut self, node: NodeId) {
        for (id, group) in self.groups.iter_mut().filter(|(_, group)| group.raft.is_leader()) {
            for (replica, replica_node) in group.raft.log().membership().nodes.clone() {
                if replica_node == node {
                    group.raft.on_unreachable(replica);
                    self.dirty.insert(*id);
                }
            }
        }
    }

    /// Returns whether the flush backlog is over its limit, so that group `id` must reject
    /// proposals and snapshots. Always `false` for the system group.
    pub(super) fn is_engine_behind(&self, id: GroupId) -> bool {
        id != GroupId::SYSTEM && self.flush_backlog.used > self.flush_backlog.max
    }

    /// Returns whether the flush backlog exceeds 1.5 times its limit. At that point, groups stop
    /// accepting entries from their leader and stop applying entries.
    ///
    /// Leaders start to reject new proposals at a smaller backlog (see `is_engine_behind`). The two
    /// thresholds differ so that clients slow down before a follower has to drop entries.
    fn is_engine_far_behind(&self) -> bool {
        self.flush_backlog.used / 3 > self.flush_backlog.max / 2
    }

    /// Returns the apply budget: how many more bytes of rows the groups may change by applying
    /// entries before they must wait for the WAL or the engine.
    fn apply_budget_bytes(&self) -> usize {
        let batches = self.in_flight.iter().chain([&self.next_batch]);
        let unwritten: usize = batches.map(|batch| batch.applied_bytes).sum();
        if self.is_engine_far_behind() { 0 } else { MAX_UNWRITTEN_BYTES.saturating_sub(unwritten) }
    }

    /// Returns the groups to step, in order. If groups may currently apply entries, the throttled
    /// groups come first, starting with the one that has waited longest.
    fn take_groups_to_step(&mut self) -> Vec<GroupId> {
        let has_budget = self.apply_budget_bytes() > 0;
        let mut order: Vec<GroupId> =
            self.throttled.keys().copied().filter(|_| has_budget).collect();
        order.sort_by_key(|id| self.throttled[id]);
        let dirty = std::mem::take(&mut self.dirty).into_iter();
        order.extend(dirty.filter(|id| !(has_budget && self.throttled.contains_key(id))));
        order
    }

    /// Handles a client request. Returns the response if it is available immediately.
    pub(crate) fn handle_request(
        &mut self,
        id: GroupId,
        request: GroupRequest,
        requester: Requester,
    ) -> Option<(Requester, GroupResult)> {
        let now = self.now;
        let is_stalled = self
            .throttled
            .get(&id)
            .is_some_and(|since| since + duration_to_ticks(MAX_THROTTLE_TIME) < now);
        let is_behind = is_stalled || self.is_engine_behind(id);
        let Some(group) = self.group_mut(id) else {
            return Some((requester, Err(ForwardRejection::NotReplica)));
        };
        let (keyspace, target, consistency) = match request {
            GroupRequest::Propose(_) if is_behind && group.raft.is_leader() => {
                return Some((requester, Err(ForwardRejection::Overloaded)));
            }
            GroupRequest::Propose(command) => return group.propose(command, requester),
            GroupRequest::Read { keyspace, key, consistency } => {
                (keyspace, ReadTarget::Key(key), consistency)
            }
            GroupRequest::List { keyspace, range, consistency } => {
                (keyspace, ReadTarget::Range(range), consistency)
            }
            // Queue the watch poll. The group's next step responds to it if there are changes to
            // report.
            GroupRequest::Watch(request) => {
                return self.watches.add_poll(id, *request, requester, now);
            }
        };
        group.queue_read(PendingRead { keyspace, target, requester }, consistency, now)
    }

    /// Handles a completed background read of rows from the store. Returns the response to send if
    /// the rows were fetched for a client read.
    pub(crate) fn on_fetch_completed(
        &mut self,
        fetched: FetchResult,
    ) -> Option<(Requester, GroupResult)> {
        let FetchResult { group: id, replica, data } = fetched;
        let has_failed = matches!(data, FetchedData::Rows(_, Err(_)));
        let Some(group) = self.replica_mut(id, replica) else {
            let FetchedData::Read(_, read, _) = data else { return None };
            return Some((read.requester, Err(ForwardRejection::NotReplica)));
        };
        let response = group.on_fetch_completed(data);
        // If the fetch failed, do not schedule the group now, because an immediate retry could
        // become a busy loop. The group retries the fetch when the next event causes it to be
        // stepped.
        if !has_failed {
            self.dirty.insert(id);
        }
        response
    }

    /// Steps every group that has pending work, and returns the combined effects.
    pub(crate) fn step_pending_groups(&mut self, store: &Store) -> StepEffects {
        let order = self.take_groups_to_step();
        let mut effects = StepEffects {
            apply_budget_bytes: Some(self.apply_budget_bytes()),
            max_record_bytes: self.limits.max_record_bytes,
            values: self.value_budget.clone(),
            batch: std::mem::take(&mut self.next_batch),
            observed: self.observation.as_ref().map(|_| Vec::new()),
            ..StepEffects::default()
        };
        for id in order {
            let Some(group) = self.groups.get(&id) else {
                self.throttled.remove(&id);
                continue;
            };
            self.watches.sync_history_before_apply(group);
            let now = self.now;
            let sent_before = effects.messages.len();
            let applied_before = effects.applied.len();
            let result = self.with_group_catching_panic(id, |group| {
                group.raft.tick(now);
                group.handle_ready(store, &mut effects)
            });
            // `with_group_catching_panic` marked the group as needing a step. Clear that mark,
            // because the group has just been stepped.
            self.dirty.remove(&id);
            match std::mem::take(&mut effects.is_throttled) {
                true => _ = self.throttled.entry(id).or_insert(now),
                false => _ = self.throttled.remove(&id),
            }
            // An entry that cannot be applied is fatal for the group. After a storage error, in
            // contrast, the group tries to apply the entry again the next time it is stepped.
            match result {
                Some(Err(GroupError::Entry { detail })) => self.stop_group(id, detail),
                Some(Err(error)) => {
                    tracing::error!(group = %id, %error,
                        "failed to apply committed Raft entries; will retry");
                }
                _ => {}
            }
            let Some(group) = self.groups.get(&id) else { continue };
            if let Some(observation) = &self.observation {
                notify_simulation_observer(observation, group, &mut effects, sent_before);
            }
            let applied = &effects.applied[applied_before..];
            effects.responses.extend(self.watches.on_entries_applied(group, applied, self.now));
            let deadline =
                group.raft.next_timer_deadline().min(self.watches.earliest_poll_deadline(id));
            self.timers.schedule(id, deadline);
        }
        self.next_batch = std::mem::take(&mut effects.batch);
        effects.responses.append(&mut self.stopped_responses);
        effects.stopped = std::mem::take(&mut self.newly_stopped);
        effects
    }

    /// Takes the next batch for the WAL. Returns `None` if a batch is in flight or nothing needs to
    /// be written yet.
    pub(crate) fn take_wal_batch(&mut self) -> Option<&WalBatch> {
        let is_due = self
            .deadline_for_writing_applied_changes()
            .is_some_and(|deadline| deadline <= self.now);
        if self.in_flight.is_some() || !(is_due || self.next_batch.has_waiters()) {
            return None;
        }
        self.last_batch_tick = self.now;
        let mut batch = std::mem::take(&mut self.next_batch);
        batch.finalize();
        Some(self.in_flight.insert(batch))
    }

    /// Returns the tick by which the rows changed by applied entries must be written to the WAL,
    /// even if the batch has no other records by then. Returns `None` if there are no such rows or
    /// a batch is in flight.
    pub(crate) fn deadline_for_writing_applied_changes(&self) -> Option<u64> {
        let is_waiting = self.in_flight.is_none() && !self.next_batch.applied_changes.is_empty();
        is_waiting.then_some(self.last_batch_tick + 1)
    }

    pub(crate) fn step_down_all_leaders(&mut self) {
        for id in self.group_ids_matching(|group| group.raft.is_leader()) {
            self.with_group_catching_panic(id, |group| group.raft.step_down());
        }
    }

    /// Completes the in-flight batch. Call this once the batch is durable and its rows are visible
    /// in the store. Returns the snapshot chunks that the batch contained, each with the node that
    /// sent it.
    pub(crate) fn on_wal_batch_written(&mut self) -> Vec<(NodeId, SnapshotChunk)> {
        let Some(batch) = self.in_flight.take() else { return Vec::new() };
        let limits = self.limits;
        for changes in batch.applied_changes.values() {
            // Look up the group by its ID alone. If the replica that made these changes has since
            // been replaced, the new replica has inherited its rows.
            if let Some(group) = self.groups.get_mut(&changes.group) {
                group.on_changes_durable(changes);
                let compaction = group.compact_log(limits);
                self.next_batch.records.extend(compaction);
            }
        }
        for (id, replica) in batch.writers {
            if self.replica_mut(id, replica).is_some() {
                self.with_group_catching_panic(id, |group| group.raft.advance());
            }
        }
        batch.chunks
    }

    /// Adds records to the next batch that is written to the WAL.
    pub(crate) fn queue_wal_records(&mut self, records: Vec<WalRecord>) {
        self.next_batch.records.extend(records);
    }

    /// Returns whether all of the group's changed rows have been written to the WAL.
    pub(super) fn has_written_all_rows(&self, id: GroupId) -> bool {
        let mut batches = self.in_flight.iter().chain([&self.next_batch]);
        !batches.any(|batch| batch.has_rows_of(id))
    }

    /// Returns the local replica of group `id`, but only if its replica ID is `replica`.
    pub(super) fn replica_mut(
        &mut self,
        id: GroupId,
        replica: ReplicaId,
    ) -> Option<&mut GroupReplica> {
        self.groups.get_mut(&id).filter(|group| group.replica == replica)
    }

    /// Returns whether a step would do any work.
    pub(crate) fn has_work(&self) -> bool {
        let can_resume = !self.throttled.is_empty() && self.apply_budget_bytes() > 0;
        !self.dirty.is_empty() || !self.newly_stopped.is_empty() || can_resume
    }
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied())
        .unwrap_or("panic with a non-string payload")
        .to_owned()
}

/// Reports a group's last step to the simulation's observer.
fn notify_simulation_observer(
    observation: &ObserverContext,
    group: &GroupReplica,
    effects: &mut StepEffects,
    sent_before: usize,
) {
    let entries = effects.observed.as_mut().map(std::mem::take).unwrap_or_default();
    observation.observer.on_step(&GroupObservation {
        node: observation.node,
        group: group.id,
        replica: group.replica,
        core: &group.raft,
        applied: group.machine.applied_state().position,
        messages: &effects.messages[sent_before..],
        entries: &entries,
        logs: &observation.logs,
    });
}

#[cfg(test)]
mod tests;
