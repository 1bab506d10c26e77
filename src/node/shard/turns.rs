//! Starts and finishes the turns in which a shard's leader executes calls to procedures.
//!
//! [`coterie_core::shard::procedure::scheduler`] makes the decisions. This module connects it to
//! Raft:
//!
//! 1. Once the log is applied, except for the entries of earlier turns, retries are answered from
//!    the session table, and the other calls go to a [`TurnJob`].
//! 2. When the job returns, its entries are appended, followed by the held proposals.
//! 3. Responses are sent when the entries are applied. If there are none, they are sent when a read
//!    index has confirmed the leadership and the entries that the turn saw are applied.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::collection::store::rows::KeyCounts;
use coterie_core::plant;
use coterie_core::ring::Partitioning;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::CallResponse;
use coterie_core::shard::procedure::scheduler::{ExecutedCall, PendingCall};
use coterie_core::shard::procedure::turn::{TurnContext, TurnTime};
use coterie_core::shard::procedure::unapplied::TurnStart;
use coterie_core::shard::reply::CommandReply;
use coterie_core::shard::{ForwardRejection, WriteRejection};
use coterie_core::types::{GroupId, Moment};

use crate::machine::calls::{AppendedTurn, CallOrigin, HeldProposal};
use crate::machine::pending::{Requester, Response};
use crate::machine::state::GroupStateMachine;
use crate::machine::turn_job::{FinishedTurn, TurnJob};
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::DriverEvent;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::shard::free_space::shard_disk_space;
use crate::shard::housekeeping::has_garbage_to_reclaim;
use crate::shard::requests::rewrite_limit;

type Responses = Vec<Response>;

/// Runs the turns of one driver's groups. Their state is in each group's `LeaderCalls`.
pub(crate) struct CallRunner<'a> {
    pub(crate) deps: &'a RaftDriverDependencies,
    pub(crate) host: &'a mut GroupHost,
}

impl CallRunner<'_> {
    /// Does the work that is due for a group's calls. An inline turn can leave more work for the
    /// group's next step.
    pub(crate) fn advance_calls(&mut self, id: GroupId) {
        self.evict_keys(id);
        let now = self.host.now;
        let state = self.host.system.latest(&self.deps.gateway);
        let partitioning =
            state.and_then(|state| state.keyspace(id.keyspace)?.shard_partitioning());
        let is_storage_behind = rewrite_limit(self.deps, self.host, id) == 0;
        let Some(group) = self.host.group_mut(id) else { return };
        let Some(calls) = &mut group.calls else { return };
        let Some(partitioning) = partitioning.filter(|_| calls.is_current(&group.raft)) else {
            let rejection = group.not_leader();
            let failed = group.calls.take().into_iter().flat_map(|calls| calls.fail_all(rejection));
            return self.deps.send_responses(failed);
        };
        calls.scheduler.tick(now);
        let job = group.start_turn(self.deps, partitioning, is_storage_behind, now);
        let mut responses = group.leader_calls().take_responses();
        if group.calls_holding_proposals().is_none() {
            group.append_held_proposals(&mut responses);
        }
        self.deps.send_responses(responses);
        let Some(mut job) = job else { return };
        if let Some(turn) = self.deps.turns.try_run_inline(&mut job) {
            return self.on_turn_finished(turn);
        }
        let gateway = Arc::clone(&self.deps.gateway);
        self.deps.turns.spawn(Box::new(job), move |turn| {
            // If the driver has exited, the result is no longer needed.
            let _gone = gateway.try_push_event(DriverEvent::TurnFinished(turn));
        });
    }

    /// Appends the entries of a turn, unless the turn must be discarded.
    pub(crate) fn on_turn_finished(&mut self, mut turn: FinishedTurn) {
        let id = turn.group;
        let unpaced_writes = std::mem::take(&mut turn.output.unpaced_writes);
        let mut responses = Vec::new();
        let now = self.deps.local.env.now();
        let group = self.host.group_mut(id).filter(|group| group.replica == turn.replica);
        let result = group.and_then(|group| group.finish_turn(turn, now, &mut responses));
        self.deps.send_responses(responses);
        if result.is_some()
            && !unpaced_writes.is_empty()
            && rewrite_limit(self.deps, self.host, id) == 0
            && let Some(group) = self.host.group(id)
        {
            for (user, bytes) in unpaced_writes {
                group.rewrites.budget.charge_to_rate(user, bytes, now);
            }
        }
        let Some(AppendedTurn { has_more_garbage, evicted_keys }) = result else {
            self.deps.local.metrics.turns_discarded.inc();
            return;
        };
        if evicted_keys > 0 {
            self.deps.local.quotas.record_evictions(id.keyspace, evicted_keys);
        }
        if has_more_garbage {
            self.reclaim_garbage(id, true);
        }
    }

    /// Lets a group start the turn that has been collecting calls.
    pub(crate) fn on_turn_delay_elapsed(&mut self, id: GroupId) {
        if let Some(calls) = self.host.group_mut(id).and_then(|group| group.calls.as_mut()) {
            calls.scheduler.unapplied.end_delay();
        }
    }

    /// Starts to remove the elements of deleted collections in the groups that this node leads.
    /// A full batch is followed by the next one without waiting for housekeeping.
    pub(crate) fn start_reclaiming_garbage(&mut self) {
        for id in self.host.group_ids_matching(has_garbage_to_reclaim) {
            self.reclaim_garbage(id, false);
        }
    }

    /// Gives the caches that this node leads their current thresholds, and ends their pauses. A
    /// shard then evicts keys whenever an applied entry leaves it above its threshold.
    pub(crate) fn resume_eviction(&mut self) {
        let quotas = &self.deps.local.quotas;
        let is_outdated = |group: &GroupReplica| {
            let evictor = group.calls.as_ref().map(|calls| &calls.evictor);
            let active = evictor.filter(|evictor| !evictor.is_paused);
            group.raft.is_leader()
                && active.and_then(|evictor| evictor.threshold_bytes)
                    != quotas.eviction_threshold(group.id)
        };
        for id in self.host.group_ids_matching(is_outdated) {
            if let Some(calls) = self.host.group_mut(id).map(GroupReplica::leader_calls) {
                calls.evictor.threshold_bytes = quotas.eviction_threshold(id);
                calls.evictor.is_paused = false;
            }
        }
    }

    /// Queues a batch of evictions if one is due. Pauses eviction if storage is overloaded.
    fn evict_keys(&mut self, id: GroupId) {
        let now = self.host.now;
        let has_capacity = self.host.has_capacity_for_catching_up(id, 0);
        let Some(group) = self.host.groups.get_mut(&id) else { return };
        let Some(calls) = &mut group.calls else { return };
        let applied = group.machine.applied_state();
        calls.evictor.threshold_bytes = self.deps.local.quotas.eviction_threshold(id);
        if group.installing || !calls.is_eviction_due(applied) {
            return;
        }
        // A new leader may not have applied the evictions of its predecessor yet.
        if has_capacity && applied.position.term == calls.term {
            let input = calls.evictor.start_call(applied);
            calls.start_reclaiming(ProcedureId::EVICT_KEYS, input, now);
        } else {
            calls.evictor.is_paused = true;
        }
    }

    /// Queues a batch of garbage in a group that this node leads, unless storage is overloaded.
    fn reclaim_garbage(&mut self, id: GroupId, follows_full_batch: bool) {
        let now = self.host.now;
        if self.host.has_capacity_for_catching_up(id, 0)
            && let Some(calls) = self.host.group_mut(id).map(GroupReplica::leader_calls)
            && !calls.is_reclaiming
        {
            // The first batch is small, because the writes before it may span any length of time.
            let written = std::mem::take(&mut calls.written_elements);
            let input = if follows_full_batch { written.to_input() } else { Bytes::new() };
            calls.start_reclaiming(ProcedureId::RECLAIM_GARBAGE, input, now);
            self.deps.local.metrics.garbage_batches.inc();
        }
    }
}

impl GroupReplica {
    /// Returns the number of collections whose deleted elements have not all been removed.
    pub(crate) fn garbage_count(&self) -> u64 {
        self.machine.applied_state().garbage_markers
    }

    /// Starts a turn if one is due and the state of the log allows it, and returns the job to run.
    fn start_turn(
        &mut self,
        deps: &RaftDriverDependencies,
        partitioning: Partitioning,
        is_storage_behind: bool,
        now: u64,
    ) -> Option<TurnJob> {
        let GroupStateMachine::Strong(machine) = &self.machine else { return None };
        let calls = self.calls.as_mut().filter(|calls| calls.scheduler.is_turn_due());
        let calls = calls.filter(|_| !self.installing)?;
        let applied = machine.applied_state();
        let base = self.raft.log().last_position();
        match calls.scheduler.unapplied.plan_turn(applied.position, base, deps.local.env.now()) {
            TurnStart::Now => {}
            TurnStart::DelayedUntil(until) => {
                spawn_delay_timer(deps, self.id, until);
                return None;
            }
            TurnStart::Later => return None,
        }
        let clock = &deps.local.clock;
        let confirmed = clock.confirmed_time();
        let time = TurnTime {
            applied_ms: applied.time_ms.max(calls.scheduler.unapplied.time_ms()),
            confirmed_ms: confirmed.map(|time| time.reached_ms),
            ttl_start_ms: confirmed
                .map_or_else(|| clock.corrected_wall_ms(), |time| time.ttl_start_ms),
        };
        let preempt = |pending: &PendingCall<CallOrigin>| {
            if has_stopped_waiting(pending) {
                return Some(Err(ForwardRejection::Expired));
            }
            plant!(CallRetryExecutedAgain if pending.call.is_retry, return None);
            let earlier =
                pending.call.session.and_then(|tag| machine.check_session(tag, time.time_ms()));
            let sealed = ForwardRejection::Restricted(Access::Sealed);
            let rejection = (!applied.access.allows_reads()).then_some(Err(sealed));
            earlier.map(to_response).map(Ok).or(rejection)
        };
        let procedures = &deps.turns.procedures;
        let turn_calls = calls.scheduler.start_turn(base, now, procedures, preempt);
        if turn_calls.is_empty() {
            return None;
        }
        let rewrites = &self.rewrites.budget;
        let throttled_users = turn_calls
            .iter()
            .map(|turn_call| turn_call.call.user)
            .filter(|user| {
                is_storage_behind && !rewrites.is_within_rate(*user, deps.local.env.now())
            })
            .collect();
        Some(TurnJob {
            group: self.id,
            replica: self.replica,
            term: calls.term,
            context: TurnContext {
                procedures: procedures.clone(),
                partitioning,
                shard: self.id.shard,
                unapplied_writes: calls.scheduler.unapplied.writes(),
                locks: machine.transactions().lock_snapshot(time.time_ms()),
                awaited_keys: calls.scheduler.awaited_keys(),
                time,
                limits: deps.turns.limits,
                // Only the entries of earlier turns can be unapplied, and they change no level.
                is_read_only: !applied.access.allows_writes(),
                disk_space: shard_disk_space(deps, self.raft.log().membership()),
                quota_space: deps.local.quotas.shard_space(self.id, applied.used_bytes()),
                recent_reads: deps.local.quotas.recent_reads(self.id).cloned(),
                throttled_users,
                seed: u128::from(deps.local.env.random()) << 64
                    | u128::from(deps.local.env.random()),
            },
            calls: turn_calls,
            overlay: self.overlay.clone(),
            key_counts: KeyCounts {
                total: applied.key_count(),
                expiring: applied.digest.expiring.min(applied.key_count()),
            },
            watermark: applied.tombstones.watermark,
            version_floor: applied.access.version_floor,
            tombstone_runs: std::mem::take(&mut calls.tombstone_runs),
        })
    }

    /// Ends the running turn, and appends its entries and the held proposals. Returns `None` if the
    /// turn is discarded.
    fn finish_turn(
        &mut self,
        turn: FinishedTurn,
        now: Moment,
        responses: &mut Responses,
    ) -> Option<AppendedTurn> {
        let FinishedTurn { term, output, tombstone_runs, read_error, grant, .. } = turn;
        // Without its leadership, the replica rejects the calls when it is next stepped.
        let calls = self.calls.as_mut();
        let calls = calls.filter(|calls| calls.term == term && calls.is_current(&self.raft))?;
        let mut output = if self.installing { Default::default() } else { output };
        let effects = output.effects.take();
        let written = std::mem::take(&mut calls.written_during_turn);
        calls.scheduler.cancel_running(has_stopped_waiting);
        let base = self.raft.log().last_position();
        let executed = calls.scheduler.finish_turn(base, output);
        let mut appended = None;
        if let Some(executed) = executed {
            calls.tombstone_runs = tombstone_runs;
            for (table, key) in written {
                calls.tombstone_runs.table_mut(table).on_value_written(&key);
            }
            let reclaimed = calls.finish_reclaiming(&executed);
            appended = Some(reclaimed.unwrap_or_default());
            if let Some(error) = read_error {
                self.machine.on_read_error(&error);
                tracing::error!(group = %self.id, %error, "failed to read rows for a procedure");
            }
            self.append_executed_calls(executed, responses);
            let last = self.raft.log().last_position();
            if last != base {
                let calls = self.leader_calls();
                if reclaimed.is_some() {
                    calls.evictor.last_entry = last.index;
                }
                calls.unapplied_grants.push_back((last.index, grant));
                if let Some(effects) = effects {
                    calls.scheduler.on_turn_appended(effects, base, last, now);
                }
            }
        }
        self.append_held_proposals(responses);
        appended
    }

    /// Appends the entries of a turn, and holds each response until it is safe to send.
    fn append_executed_calls(
        &mut self,
        executed: Vec<ExecutedCall<CallOrigin>>,
        responses: &mut Responses,
    ) {
        let mut executed = executed.into_iter();
        let mut last_entry = None;
        let mut unlogged = Vec::new();
        while let Some(ExecutedCall { requester, response, entry }) = executed.next() {
            let requester = requester.into_requester();
            let Some(entry) = entry else {
                unlogged.extend(requester.map(|requester| (requester, response)));
                continue;
            };
            match self.raft.propose(entry) {
                Ok(position) => {
                    last_entry = Some(position);
                    #[cfg(any(test, feature = "testing"))]
                    plant!(CallRepliedBeforeCommit, let requester =
                        planted::respond_early(requester, &response, responses));
                    let Some(requester) = requester else { continue };
                    self.pending.add_call(position, requester, response);
                }
                // The later calls have seen this call's writes, so they fail with it.
                Err(error) => {
                    let rejection = self.to_forward_rejection(&error);
                    let later =
                        executed.by_ref().filter_map(|call| call.requester.into_requester());
                    responses.extend(later.chain(requester).map(|to| (to, Err(rejection))));
                }
            }
        }
        // A call without an entry may have read the turn's writes. Their commit also proves that
        // this replica was still the leader when the call arrived.
        if let Some(position) = last_entry {
            for (requester, response) in unlogged {
                self.pending.add_call(position, requester, response);
            }
        } else if !unlogged.is_empty() {
            self.confirm_leadership(unlogged, responses);
        }
    }

    /// Holds the responses of a turn without entries until a quorum has confirmed the leadership,
    /// and the entries that the turn saw are applied.
    ///
    /// The commit of those entries does not confirm the leadership, because the followers may have
    /// acknowledged them before the calls arrived.
    fn confirm_leadership(
        &mut self,
        unlogged: Vec<(Requester, CallResponse)>,
        responses: &mut Responses,
    ) {
        #[cfg(any(test, feature = "testing"))]
        plant!(CallReadUnconfirmed, return planted::respond_to_all(unlogged, responses));
        let token = self.pending.next_read_token();
        let base = self.raft.log().last_position();
        plant!(CallReadUncommitted, let base = self.machine.applied_state().position);
        match self.raft.request_read_index(token) {
            Ok(()) => self.pending.add_unconfirmed_calls(token, base, unlogged),
            Err(error) => {
                let rejection = self.to_forward_rejection(&error);
                responses.extend(unlogged.into_iter().map(|(to, _)| (to, Err(rejection))));
            }
        }
    }

    fn append_held_proposals(&mut self, responses: &mut Responses) {
        // A parked range delete is older than the held ones.
        self.append_parked_range_delete(responses);
        for proposal in self.leader_calls().scheduler.take_held_proposals() {
            match proposal {
                HeldProposal::Request(_, requester, _) if requester.has_stopped_waiting() => {}
                HeldProposal::Request(command, requester, ticket) => {
                    responses.extend(self.append_proposal(command, requester, ticket));
                }
                // If this fails and the command is still needed, housekeeping proposes it again.
                HeldProposal::Maintenance(command) => _ = self.raft.propose(command),
                HeldProposal::ExpiredValues { now_ms } => {
                    self.append_removal_of_expired_values(now_ms);
                }
            }
        }
    }
}

/// Notifies the driver when the delay of a group's next turn ends. The delay is much shorter than a
/// tick, so it cannot use the group's timers.
fn spawn_delay_timer(deps: &RaftDriverDependencies, group: GroupId, until: Moment) {
    let local = Arc::clone(&deps.local);
    let gateway = Arc::clone(&deps.gateway);
    deps.tasks.spawn_until_stop(async move {
        local.env.sleep_until(until).await;
        // If the driver has exited, the event is no longer needed.
        let _gone = gateway.try_push_event(DriverEvent::TurnDelayElapsed(group));
    });
}

/// Returns whether the call is local and its caller has stopped waiting for the response.
fn has_stopped_waiting(pending: &PendingCall<CallOrigin>) -> bool {
    plant!(CancelledCallExecuted, return false);
    pending.requester.requester().is_some_and(Requester::has_stopped_waiting)
}

/// Converts the reply from the session table, for a call that must not be executed.
fn to_response(reply: CommandReply) -> CallResponse {
    match reply {
        CommandReply::Called { reply: Some(reply), .. } => {
            CallResponse::Replied { reply, is_logged: true }
        }
        CommandReply::Rejected(WriteRejection::Session(error)) => {
            CallResponse::SessionRejected(error)
        }
        _ => CallResponse::ReplyDiscarded,
    }
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use coterie_core::message::GroupResponse;

    use super::*;

    /// Responds immediately, and returns `None` so that no requester waits for the commit.
    pub(super) fn respond_early(
        requester: Option<Requester>,
        response: &CallResponse,
        responses: &mut Responses,
    ) -> Option<Requester> {
        respond_to_all(vec![(requester?, response.clone())], responses);
        None
    }

    pub(super) fn respond_to_all(calls: Vec<(Requester, CallResponse)>, responses: &mut Responses) {
        for (requester, response) in calls {
            responses.push((requester, Ok(GroupResponse::Called(response))));
        }
    }
}
