//! Holds all Raft groups of one driver task, and steps only the groups with pending work. To step a
//! group is to run its Raft state machine. The host performs no network or WAL I/O itself.
//!
//! At most one batch of records is being written to the WAL at a time. Writes made in the meantime
//! accumulate in the next batch, so one sync serves many groups. If a batch fails on a full disk,
//! it is retried before any other, so batches become durable in creation order. A batch that has no
//! Raft log records, and contains only rows changed by applied entries, is not urgent. Such batches
//! are delayed, so that at most one of them is written per tick.
//!
//! A group can have only one write in flight, so its log entries are added to a batch at the last
//! moment, when the batch is submitted. If they were added earlier, the group's later entries would
//! miss that batch and wait for one more sync.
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

use bytes::Bytes;
use coterie_core::cluster::system::SystemState;
use coterie_core::load::admission::Utilization;
use coterie_core::message::{GroupMessage, SnapshotChunk};
use coterie_core::raft::RaftOptions;
use coterie_core::raft::message::Body;
use coterie_core::raft::retention::LogRetention;
use coterie_core::shard::ForwardRejection;
use coterie_core::types::{GroupId, KeyspaceId, NodeId, ReplicaId};
use coterie_storage::store::Store;
use coterie_storage::wal::WalRecord;

use crate::config::GroupOptions;
use crate::context::clock::Clock;
use crate::context::memory::MemoryBudget;
use crate::context::observer::{GroupObservation, ObserverContext};
use crate::context::tasks::panic_message;
use crate::context::ticks::duration_to_ticks;
use crate::machine::calls::HeldProposal;
use crate::machine::fetch::{FetchResult, FetchedData};
use crate::machine::pending::Response;
use crate::machine::rewrites::RewriteBudget;
use crate::machine::settings::ShardSettings;
use crate::machine::state::GroupStateMachine;
use crate::machine::watches::{ReplicaCondition, WatchPolls};
use crate::raft::group::{GroupReplica, ReplicaInitialState, StepEffects};
use crate::raft::leadership::campaigns::CampaignLimiter;
use crate::raft::leadership::quiet::QuietGroups;
use crate::raft::log::batch::WalBatch;
use crate::raft::snapshot::outgoing::OutgoingSnapshot;
use crate::raft::system_state::SystemStateVersions;
use crate::raft::timers::GroupTimers;
use crate::raft::witnesses::Witnesses;
use crate::replica::group_rows::{GroupError, RowsMarker};

/// Groups stop applying Raft entries while at least this many bytes of changed rows are waiting to
/// be written to the WAL.
const MAX_UNWRITTEN_BYTES: usize = 8 << 20;

/// The number of ticks after a batch for which applied changes wait to share the sync of the next
/// entries. A tick can start immediately after a batch, so with a delay of one tick, a busy group
/// would have an extra sync in every tick.
const APPLIED_CHANGES_DELAY_TICKS: u64 = 2;

/// If a group has been unable to apply entries for this long because of backpressure, it rejects
/// new proposals until it catches up.
const MAX_THROTTLE_TIME: Duration = Duration::from_millis(500);

/// While the flush backlog is nearly at its limit, a driver accepts one message for catching up in
/// this many ticks.
const CATCH_UP_TRICKLE_TICKS: u64 = 5;

/// Maximum capacity that the list of groups to step keeps after a step.
const MAX_RETAINED_DIRTY_GROUPS: usize = 1024;

/// The container for all Raft group replicas that one driver task runs, with their timers and their
/// pending WAL writes.
pub(crate) struct GroupHost {
    pub(crate) options: RaftOptions,
    /// Whether all nodes can decode the [extensions](GroupMessage::EXTENSIONS_VERSION).
    pub(crate) uses_extensions: bool,
    pub(crate) witnesses: Arc<Witnesses>,
    pub(crate) quiet: QuietGroups,
    pub(crate) campaigns: CampaignLimiter,
    pub(crate) limits: GroupOptions,
    pub(crate) groups: BTreeMap<GroupId, GroupReplica>,
    pub(crate) timers: GroupTimers,
    /// The outgoing snapshots, by group and receiving replica.
    pub(crate) snapshots: BTreeMap<(GroupId, ReplicaId), OutgoingSnapshot>,
    pub(crate) watches: WatchPolls,
    /// The settings of the keyspaces whose settings are not the default.
    pub(crate) shard_settings: BTreeMap<KeyspaceId, ShardSettings>,
    pub(crate) value_budget: Arc<MemoryBudget>,
    rewrite_budget: Arc<RewriteBudget>,
    /// The number of bytes waiting to be flushed to the storage engine, and the limit on that
    /// number.
    pub(crate) flush_backlog: Utilization,
    /// The size that the memtables reach if writes arrive as fast as they are flushed.
    pub(crate) projected_memtable_bytes: usize,
    /// The groups that need to be stepped. May contain duplicates and groups that were removed.
    dirty: Vec<GroupId>,
    /// The throttled groups, each with the tick at which it stopped applying entries. A group is
    /// throttled when too many changed rows are waiting to be written.
    throttled: BTreeMap<GroupId, u64>,
    /// The batch that is being written to the WAL.
    pub(crate) in_flight: Option<WalBatch>,
    /// The batch that collects new writes.
    pub(crate) next_batch: WalBatch,
    /// The versions of the system state that these batches make durable.
    pub(crate) system: SystemStateVersions,
    /// The groups that have hard state or log entries to add to `next_batch` when it is submitted.
    pub(crate) waiting_writers: BTreeSet<GroupId>,
    /// The tick at which the previous batch was handed to the WAL.
    last_batch_tick: u64,
    /// The tick at which a replica last accepted a snapshot chunk or entries that it had missed.
    last_catch_up_tick: u64,
    /// The current time, in ticks.
    pub(crate) now: u64,
    seed: u64,
    /// The observer that the simulation attaches to check every step of every group. `None` in
    /// production.
    pub(crate) observation: Option<ObserverContext>,
    /// The local replicas that stopped after a fatal error.
    pub(crate) stopped: BTreeMap<GroupId, ReplicaId>,
    /// Each group's current share of the memory for Raft logs.
    log_retention: LogRetention,
    /// The nodes that are up. Leaders retain log entries only for followers on these nodes.
    up_nodes: BTreeSet<NodeId>,
    /// Newly stopped groups that have not been reported to the driver yet, with the reason.
    newly_stopped: Vec<(GroupId, String)>,
    /// Error responses that have not been sent yet. They are for the requests that were pending
    /// when their group stopped.
    stopped_responses: Vec<Response>,
    /// Whether an event since the last housekeeping round has requested full rounds.
    pub(crate) is_full_housekeeping_requested: bool,
}

impl GroupHost {
    pub(crate) fn new(
        options: RaftOptions,
        limits: GroupOptions,
        rewrite_budget: Arc<RewriteBudget>,
        seed: u64,
        now: u64,
    ) -> GroupHost {
        GroupHost {
            quiet: QuietGroups::new(&options, seed),
            campaigns: CampaignLimiter::default(),
            options,
            uses_extensions: false,
            witnesses: Arc::default(),
            limits,
            groups: BTreeMap::new(),
            timers: GroupTimers::default(),
            snapshots: BTreeMap::new(),
            watches: WatchPolls::new(limits.watch_history),
            shard_settings: BTreeMap::new(),
            value_budget: Arc::default(),
            rewrite_budget,
            flush_backlog: Utilization { used: 0, max: usize::MAX },
            projected_memtable_bytes: 0,
            throttled: BTreeMap::new(),
            dirty: Vec::new(),
            next_batch: WalBatch::default(),
            system: SystemStateVersions::default(),
            waiting_writers: BTreeSet::new(),
            in_flight: None,
            last_batch_tick: now,
            last_catch_up_tick: 0,
            now,
            seed,
            observation: None,
            stopped: BTreeMap::new(),
            log_retention: LogRetention {
                max_entries: limits.max_log_entries,
                tail_entries: limits.retained_log_entries,
                tail_bytes: LogRetention::tail_share(limits.max_log_bytes, 1),
                catch_up_bytes: 0,
            },
            up_nodes: BTreeSet::new(),
            newly_stopped: Vec::new(),
            stopped_responses: Vec::new(),
            is_full_housekeeping_requested: false,
        }
    }

    /// Adds the local replica of a Raft group and schedules it for the next step.
    pub(crate) fn add_group(&mut self, init: ReplicaInitialState) {
        let id = init.id;
        // Advance a linear congruential generator, so that each group draws different election
        // timeouts.
        self.seed = self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let budget = Arc::clone(&self.rewrite_budget);
        let mut group = GroupReplica::new(init, self.options.clone(), budget, self.seed, self.now);
        if id != GroupId::SYSTEM && self.limits.max_archive_bytes > 0 {
            group.raft.enable_archive();
        }
        if self.uses_extensions {
            enable_extensions_of(&mut group);
        }
        self.witnesses.set(id, None);
        self.groups.insert(id, group);
        self.dirty.push(id);
    }

    /// Lets all present and future groups use the [extensions](GroupMessage::EXTENSIONS_VERSION).
    pub(crate) fn enable_extensions(&mut self) {
        if !std::mem::replace(&mut self.uses_extensions, true) {
            self.groups.values_mut().for_each(enable_extensions_of);
        }
    }

    /// Removes a group. Returns the group's local replica and the responses to its pending
    /// requests. The caller must send these responses.
    pub(crate) fn remove_group(&mut self, id: GroupId) -> Option<(GroupReplica, Vec<Response>)> {
        self.timers.remove(id);
        self.waiting_writers.remove(&id);
        self.throttled.remove(&id);
        let mut group = self.groups.remove(&id)?;
        self.quiet.liveness.lock().withdraw(id);
        self.witnesses.set(id, None);
        self.campaigns.finish(id);
        let mut responses = group.pending.fail_all();
        let calls = group.calls.take().into_iter();
        responses.extend(calls.flat_map(|calls| calls.fail_all(ForwardRejection::NotReplica)));
        responses.extend(group.reservations.fail_all(ForwardRejection::NotReplica));
        responses.extend(group.rewrites.fail_all(ForwardRejection::NotReplica));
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
        self.dirty.push(id);
        self.quiet.advance_to(group, self.now);
        Some(group)
    }

    pub(crate) fn group_ids_matching(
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
        self.stopped.contains_key(&id)
    }

    /// Runs `action` on a group, like [`GroupHost::with_group_catching_panic`], and schedules the
    /// group for the next step.
    fn update_group<R>(
        &mut self,
        id: GroupId,
        action: impl FnOnce(&mut GroupReplica) -> R,
    ) -> Option<R> {
        let result = self.with_group_catching_panic(id, action)?;
        self.dirty.push(id);
        Some(result)
    }

    /// Runs `action` on a group.
    ///
    /// If `action` panics, only that group is stopped and `None` is returned. In a simulation,
    /// which attaches an observer, the panic propagates instead so that the test fails.
    fn with_group_catching_panic<R>(
        &mut self,
        id: GroupId,
        action: impl FnOnce(&mut GroupReplica) -> R,
    ) -> Option<R> {
        let group = self.groups.get_mut(&id)?;
        if self.observation.is_some() {
            return Some(action(group));
        }
        let result = catch_unwind(AssertUnwindSafe(|| action(group)));
        result.map_err(|panic| self.stop_group(id, panic_message(&*panic).to_owned())).ok()
    }

    fn stop_group(&mut self, id: GroupId, reason: String) {
        let Some((group, responses)) = self.remove_group(id) else { return };
        self.stopped.insert(id, group.replica);
        self.newly_stopped.push((id, reason));
        self.stopped_responses.extend(responses);
    }

    pub(crate) fn tick(&mut self, now: u64) {
        if std::mem::replace(&mut self.now, now) != now {
            self.campaigns.expire(now);
        }
        for id in self.timers.take_due_groups(now) {
            if let Some(group) = self.groups.get_mut(&id) {
                group.raft.postpone_idle_election_unless(now, || self.campaigns.try_start(id, now));
            }
            self.update_group(id, |group| group.raft.tick(now));
        }
        self.schedule_affected_groups();
    }

    /// Schedules a step for idle groups in which the status of another replica has changed.
    pub(crate) fn schedule_affected_groups(&mut self) {
        self.dirty.extend(self.quiet.take_affected(self.now));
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
        // The group has committed further entries without this replica, so it is catching up.
        if let Body::Append(append) = &message.body
            && append.entries.last().is_some_and(|last| last.index < append.commit)
        {
            let unapplied = self.group(id).map_or(0, GroupReplica::unapplied_log_bytes);
            if !self.has_capacity_for_catching_up(id, unapplied) {
                return true;
            }
            self.on_catch_up_accepted(id);
        }
        if let Some(group) = self.groups.get_mut(&id).filter(|group| group.raft.is_quiet()) {
            self.quiet.advance_to(group, now);
        }
        let is_valid = self.update_group(id, |group| {
            group.raft.tick(now);
            group.on_message(from, message)
        });
        is_valid.unwrap_or(true)
    }

    /// Prepares an early election in each group that `node` leads. Quiet groups learn of the
    /// suspicion from the node heartbeats instead.
    pub(crate) fn on_suspected(&mut self, node: NodeId) {
        let is_follower = |group: &GroupReplica| group.leader_node() == Some(node);
        for id in self.group_ids_matching(|group| !group.raft.is_quiet() && is_follower(group)) {
            if let Some(group) = self.group_mut(id) {
                group.raft.on_leader_suspected(id);
            }
        }
    }

    /// Handles a lost connection to `node`. Each group that this node leads is notified that its
    /// in-flight messages to `node` may have been lost.
    pub(crate) fn on_disconnected(&mut self, node: NodeId) {
        for id in self.group_ids_matching(|group| group.calls.is_some()) {
            if let Some(calls) = self.group_mut(id).and_then(|group| group.calls.as_mut()) {
                calls.cancel_calls_from(node);
            }
        }
        let is_active_leader =
            |group: &GroupReplica| group.raft.is_leader() && !group.raft.is_quiet();
        for (id, group) in self.groups.iter_mut().filter(|(_, group)| is_active_leader(group)) {
            for (replica, replica_node) in group.raft.log().membership().nodes.clone() {
                if replica_node == node {
                    group.raft.on_unreachable(replica);
                    self.dirty.push(*id);
                }
            }
        }
    }

    /// Returns whether the flush backlog is over its limit or group `id` has been throttled for too
    /// long, so that it must reject proposals. The system group ignores the backlog.
    pub(crate) fn is_storage_behind(&self, id: GroupId) -> bool {
        let max_ticks = duration_to_ticks(MAX_THROTTLE_TIME);
        self.throttled.get(&id).is_some_and(|since| since + max_ticks < self.now)
            || (id != GroupId::SYSTEM && self.flush_backlog.used > self.flush_backlog.max)
    }

    /// Returns whether group `id` may accept a snapshot chunk or entries that it has missed, or
    /// reclaim garbage.
    ///
    /// No coordinator paces this work, so it would fill the backlog until client writes are stopped.
    /// The last quarter of the limit is therefore left to other writes, apart from a trickle that
    /// lets a replica on a busy node make progress. `unapplied` is the size of the entries that will
    /// add to the backlog soon.
    pub(crate) fn has_capacity_for_catching_up(&self, id: GroupId, unapplied: usize) -> bool {
        let batches = self.in_flight.iter().chain([&self.next_batch]);
        let unwritten: usize = batches.map(|batch| batch.applied_bytes + batch.chunk_bytes).sum();
        let projected = self.projected_memtable_bytes;
        let max = self.flush_backlog.max;
        let is_trickle_due = self.now >= self.last_catch_up_tick + CATCH_UP_TRICKLE_TICKS;
        // Each byte that joins the backlog adds up to two bytes to the projection.
        id == GroupId::SYSTEM
            || (projected + 2 * (unwritten + unapplied)) / 3 <= max / 4
            || (is_trickle_due && projected / 13 <= max / 16)
    }

    /// Records that group `id` has used the capacity for catching up.
    pub(crate) fn on_catch_up_accepted(&mut self, id: GroupId) {
        if id != GroupId::SYSTEM {
            self.last_catch_up_tick = self.now;
        }
    }

    /// Returns whether the flush backlog exceeds 1.5 times its limit. At that point, groups stop
    /// accepting entries from their leader and stop applying entries.
    ///
    /// Leaders start to reject new proposals at a smaller backlog (see `is_storage_behind`). The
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
        let mut order = std::mem::take(&mut self.dirty);
        let resumes_throttled = self.can_resume_throttled_groups();
        if resumes_throttled {
            order.extend(self.throttled.keys());
        }
        order.sort_unstable();
        order.dedup();
        if resumes_throttled {
            order.sort_by_key(|id| self.throttled.get(id).copied().unwrap_or(u64::MAX));
        }
        order
    }

    fn can_resume_throttled_groups(&self) -> bool {
        !self.throttled.is_empty() && self.apply_budget_bytes() > 0
    }

    /// Proposes a command to a local replica without tracking its result.
    pub(crate) fn propose_without_waiting(&mut self, id: GroupId, command: Bytes) {
        let Some(group) = self.group_mut(id).filter(|group| !group.is_suspect()) else { return };
        // If the proposal fails and the command is still needed, the next housekeeping round
        // proposes it again.
        if let Some(calls) = group.calls_holding_proposals() {
            calls.hold(HeldProposal::Maintenance(command));
        } else if let Err(error) = group.raft.propose(command) {
            tracing::debug!(group = %id, %error, "maintenance proposal deferred");
        }
    }

    /// Handles a completed background read of rows from the store. Returns the response to send if
    /// the rows were fetched for a client read.
    pub(crate) fn on_fetch_completed(&mut self, fetched: FetchResult) -> Option<Response> {
        let FetchResult { group: id, replica, data } = fetched;
        let has_failed = matches!(data, FetchedData::Rows(_, Err(_)));
        // The next step proposes commands, so the group must be as up to date as for a request.
        if let (FetchedData::Sizes(..), Some(group)) = (&data, self.groups.get_mut(&id)) {
            self.quiet.advance_to(group, self.now);
        }
        let Some(group) = self.replica_mut(id, replica) else {
            let requester = match data {
                FetchedData::Rows(..) | FetchedData::Sizes(..) => return None,
                FetchedData::Read(_, read, _) => read.requester,
                FetchedData::Feed(_, requester, _) => requester,
            };
            return Some((requester, Err(ForwardRejection::NotReplica)));
        };
        let response = group.on_fetch_completed(data);
        // If the fetch failed, do not schedule the group now, because an immediate retry could
        // become a busy loop. The group retries the fetch when the next event causes it to be
        // stepped.
        if !has_failed {
            self.dirty.push(id);
        }
        response
    }

    /// Steps every group that has pending work, and adds the resulting work to `effects`.
    pub(crate) fn step_pending_groups(&mut self, store: &Store, effects: &mut StepEffects) {
        let mut order = self.take_groups_to_step();
        effects.apply_budget_bytes = Some(self.apply_budget_bytes());
        effects.max_record_bytes = self.limits.max_record_bytes;
        effects.values.clone_from(&self.value_budget);
        effects.batch = std::mem::take(&mut self.next_batch);
        effects.observed = self.observation.as_ref().map(|_| Vec::new());
        for id in order.drain(..) {
            let Some(group) = self.groups.get(&id) else {
                self.throttled.remove(&id);
                continue;
            };
            self.watches.sync_history_before_apply(id, group.machine.applied_state());
            let now = self.now;
            let sent_before = effects.messages.len();
            let applied_before = effects.applied.len();
            let result = self.with_group_catching_panic(id, |group| {
                group.raft.tick(now);
                group.handle_ready(store, effects)
            });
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
            let Some(group) = self.groups.get_mut(&id) else { continue };
            group.wake_lock_waiters(now, &mut effects.responses);
            self.quiet.sync(group);
            let witness = group.raft.witness().filter(|_| self.uses_extensions);
            if std::mem::replace(&mut group.published_witness, witness) != witness {
                self.witnesses.set(id, witness);
            }
            if group.has_write() {
                self.waiting_writers.insert(id);
            }
            if group.raft.leader().is_some() {
                self.campaigns.finish(id);
            }
            if let Some(observation) = &self.observation {
                notify_simulation_observer(observation, group, effects, sent_before);
            }
            let applied = &effects.applied[applied_before..];
            let state = group.machine.applied_state();
            let condition = ReplicaCondition::new(&group.raft, state, group.installing);
            let polls = self.watches.on_entries_applied(id, state, condition, applied, now);
            effects.responses.extend(polls);
            for read in self.watches.feed_reads.drain(..) {
                group.start_feed_read(read, effects);
            }
            let deadline =
                group.raft.next_timer_deadline().min(self.watches.earliest_poll_deadline(id));
            let calls_deadline = group.calls.as_ref().and_then(|calls| calls.next_deadline(now));
            self.timers.schedule(id, deadline.min(calls_deadline.unwrap_or(u64::MAX)));
            if group.has_calls_due(now) {
                effects.calls_due.push(id);
            }
            // No heartbeat causes the next step of a quiet group.
            if group.raft.is_quiet() && group.has_unfinished_work() {
                self.timers.schedule(id, now + self.options.heartbeat_ticks);
            }
        }
        self.next_batch = std::mem::take(&mut effects.batch);
        effects.responses.append(&mut self.stopped_responses);
        effects.stopped.append(&mut self.newly_stopped);
        // Reuse the buffer.
        debug_assert!(self.dirty.is_empty(), "invariant: a step schedules no further step");
        order.shrink_to(MAX_RETAINED_DIRTY_GROUPS);
        self.dirty = order;
    }

    /// Returns whether anything is waiting for the next batch to become durable.
    pub(crate) fn has_batch_waiters(&self) -> bool {
        !self.waiting_writers.is_empty() || self.next_batch.has_waiters()
    }

    /// Takes the next batch for the WAL. Returns `None` if a batch is in flight or nothing needs to
    /// be written yet.
    pub(crate) fn take_wal_batch(&mut self) -> Option<&mut WalBatch> {
        if self.in_flight.is_some() {
            return None;
        }
        // A group normally writes two records: its hard state and its entries.
        self.next_batch.records.reserve(2 * self.waiting_writers.len());
        self.next_batch.writers.reserve(self.waiting_writers.len());
        while let Some(id) = self.waiting_writers.pop_first() {
            if let Some(group) = self.groups.get_mut(&id) {
                group.add_write_to_batch(&mut self.next_batch, self.limits.max_record_bytes);
            }
        }
        let is_due = self
            .deadline_for_writing_applied_changes()
            .is_some_and(|deadline| deadline <= self.now);
        if !is_due && !self.next_batch.has_waiters() {
            return None;
        }
        self.last_batch_tick = self.now;
        Some(self.in_flight.insert(std::mem::take(&mut self.next_batch)))
    }

    /// Returns the tick by which the rows changed by applied entries must be written to the WAL,
    /// even if the batch has no other records by then. Returns `None` if there are no such rows or
    /// a batch is in flight.
    pub(crate) fn deadline_for_writing_applied_changes(&self) -> Option<u64> {
        let is_waiting = self.in_flight.is_none() && !self.next_batch.applied_changes.is_empty();
        is_waiting.then_some(self.last_batch_tick + APPLIED_CHANGES_DELAY_TICKS)
    }

    pub(crate) fn step_down_all_leaders(&mut self) {
        for id in self.group_ids_matching(|group| group.raft.is_leader()) {
            self.update_group(id, |group| group.raft.step_down());
        }
    }

    /// Completes the in-flight batch. Call this once the batch is durable and its rows are visible
    /// in the store. Returns the snapshot chunks that the batch contained, each with the node that
    /// sent it.
    pub(crate) fn on_wal_batch_written(&mut self) -> Vec<(NodeId, SnapshotChunk)> {
        let Some(batch) = self.in_flight.take() else { return Vec::new() };
        for changes in batch.applied_changes.values() {
            // Look up the group by its ID alone. If the replica that made these changes has since
            // been replaced, the new replica has inherited its rows.
            if let Some(group) = self.groups.get_mut(&changes.group) {
                group.on_changes_durable(changes);
                let compaction = group.compact_log(&self.log_retention, &self.up_nodes);
                self.next_batch.records.extend(compaction);
            }
        }
        for (id, replica) in batch.writers {
            if self.replica_mut(id, replica).is_some() {
                self.update_group(id, |group| group.raft.advance());
            }
        }
        batch.chunks
    }

    /// Recomputes each group's share of the memory for Raft logs, and compacts the logs that exceed
    /// it. This also covers groups that have become idle. `up` are the nodes that are up.
    pub(crate) fn divide_log_budget(&mut self, up: &BTreeSet<NodeId>) {
        self.up_nodes.clone_from(up);
        let budget = self.limits.max_log_bytes;
        let retention = &mut self.log_retention;
        retention.tail_bytes = LogRetention::tail_share(budget, self.groups.len());
        let sizes = self.groups.values().map(|group| group.applied_log_bytes);
        let long_logs = sizes.filter(|bytes| retention.exceeds_tail(*bytes)).count();
        retention.catch_up_bytes =
            LogRetention::catch_up_share(budget, long_logs).min(self.limits.max_catch_up_bytes);
        for group in self.groups.values_mut() {
            if retention.exceeds_tail(group.applied_log_bytes) {
                self.next_batch.records.extend(group.compact_log(retention, up));
            }
        }
    }

    /// Makes the next housekeeping rounds run all tasks, even if the groups are quiet.
    pub(crate) fn request_full_housekeeping(&mut self) {
        self.is_full_housekeeping_requested = true;
    }

    /// Frees the capacity that a burst of requests has left in the groups' queues.
    pub(crate) fn shrink_request_queues(&mut self) {
        for group in self.groups.values_mut() {
            group.pending.shrink_to_fit();
            group.rewrites.shrink_to_fit();
        }
    }

    /// Adds records to the next batch that is written to the WAL.
    pub(crate) fn queue_wal_records(&mut self, records: Vec<WalRecord>) {
        self.next_batch.records.extend(records);
    }

    /// Queues a new marker for the group's rows, which supersedes the previous one.
    pub(crate) fn queue_marker(&mut self, id: GroupId, marker: RowsMarker, clock: &Clock) {
        self.next_batch.records.push(marker.to_wal_record(id, clock.next_timestamp(None)));
    }

    /// Returns whether all of the group's changed rows have been written to the WAL.
    pub(crate) fn has_written_all_rows(&self, id: GroupId) -> bool {
        let mut batches = self.in_flight.iter().chain([&self.next_batch]);
        !batches.any(|batch| batch.has_rows_of(id))
    }

    /// Returns the local replica of group `id`, but only if its replica ID is `replica`.
    pub(crate) fn replica_mut(
        &mut self,
        id: GroupId,
        replica: ReplicaId,
    ) -> Option<&mut GroupReplica> {
        self.groups.get_mut(&id).filter(|group| group.replica == replica)
    }

    /// Returns whether a step would do any work.
    pub(crate) fn has_work(&self) -> bool {
        !self.dirty.is_empty()
            || !self.newly_stopped.is_empty()
            || self.can_resume_throttled_groups()
    }
}

/// Lets one group use the [extensions](GroupMessage::EXTENSIONS_VERSION).
fn enable_extensions_of(group: &mut GroupReplica) {
    group.raft.enable_lease_announcements();
    // Every node acts on the system state, and a command that changes it waits for all of them.
    if group.id == GroupId::SYSTEM {
        group.raft.request_commit_notices(u64::MAX);
    }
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
