//! Decides when a leader executes calls, and when the group's other proposals may enter the log.
//!
//! A scheduler belongs to one term of one leader, and cycles through three phases:
//!
//! 1. Calls are queued. Other proposals are *held* from now on, so the log stops growing.
//! 2. The whole log is applied, except for [earlier turns](crate::shard::procedure::unapplied). A
//!    [turn](crate::shard::procedure::turn) executes the queued calls.
//! 3. The turn's entries are appended, followed by the held proposals.
//!
//! Calls and other proposals thus alternate, and neither can starve the other. The writes of a turn
//! are valid only directly after the entry that the turn saw. If anything else was appended in the
//! meantime, the turn is discarded and its calls are queued again.
//!
//! Each user has a share of the queued and the parked calls, and users take turns in the queue.
//! After a turn that reaches its time or size limit, the next is reserved for the other users. A call
//! is *plain* unless it [may be slow](ProcedureRegistry::may_be_slow), as a script may. If the slow
//! call was not plain, its user's plain calls also overtake that user's other calls. If it was
//! plain, only the plain calls of at most half its [width](ProcedureRegistry::width) do.
//!
//! The scheduler is generic over `R`, which identifies where a response goes, and over `P`, a held
//! proposal. Times are in ticks, unless they are a [`Moment`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::collection::store::rows::Table;
use crate::load::shares::{Shares, UserId};
use crate::plant;
use crate::raft::entry::LogPosition;
use crate::shard::ForwardRejection;
use crate::shard::procedure::ProcedureRegistry;
use crate::shard::procedure::call::{Call, CallResponse};
use crate::shard::procedure::session_tags::SessionTags;
use crate::shard::procedure::turn::{CallOutcome, SlowCall, TurnCall, TurnOutput};
use crate::shard::procedure::unapplied::{TurnEffects, UnappliedTurns};
use crate::shard::procedure::waits::{AwaitedKeys, WaitKey, WaitList, Waiter};
use crate::types::{ClientId, Key, LogIndex, Moment, ROW_OVERHEAD_BYTES};

/// The maximum number of calls in one turn.
const MAX_TURN_CALLS: usize = 1024;

/// The maximum number of woken calls in one turn, which leaves space for queued calls.
const MAX_WOKEN_CALLS: usize = MAX_TURN_CALLS / 2;

/// The limits on the calls that wait for a turn.
const MAX_QUEUED: Usage = Usage { count: 8192, bytes: 64 << 20 };

/// The limits on the parked calls.
const MAX_PARKED: Usage = Usage { count: 16_384, bytes: 32 << 20 };

/// The limits on the held proposals.
const MAX_HELD: Usage = Usage { count: 8192, bytes: 16 << 20 };

/// The number and the total size of the items in a queue.
#[derive(Clone, Copy, Debug)]
struct Usage {
    count: usize,
    bytes: usize,
}

/// The number and the size of each user's calls in a queue.
#[derive(Debug, Default)]
struct CallShares {
    count: Shares,
    bytes: Shares,
}

impl CallShares {
    fn allows(&self, user: UserId, bytes: usize, limit: Usage) -> bool {
        self.count.allows(user, 1, limit.count) && self.bytes.allows(user, bytes, limit.bytes)
    }

    fn add(&mut self, user: UserId, bytes: usize) {
        self.count.add(user, 1);
        self.bytes.add(user, bytes);
    }

    fn remove(&mut self, user: UserId, bytes: usize) {
        self.count.remove(user, 1);
        self.bytes.remove(user, bytes);
    }
}

/// A call that a leader has received and not responded to.
#[derive(Debug)]
pub struct PendingCall<R> {
    /// The request.
    pub call: Arc<Call>,
    /// The recipient of the response.
    pub requester: R,
    /// The tick until which the call may be parked.
    pub wait_until: u64,
    /// The tick from which the call is no longer started.
    pub expires_at: u64,
}

/// A call with its place in the order of arrival.
#[derive(Debug)]
struct ScheduledCall<R> {
    ticket: u64,
    pending: PendingCall<R>,
    /// Whether an earlier execution ended with [`CallOutcome::NeedsAppliedLog`].
    needs_applied_log: bool,
}

impl<R> ScheduledCall<R> {
    fn client(&self) -> Option<ClientId> {
        self.pending.call.session.map(|tag| tag.client)
    }

    fn user(&self) -> UserId {
        self.pending.call.user
    }

    fn input_bytes(&self) -> usize {
        self.pending.call.input.len()
    }

    /// Returns whether the call can be executed on top of `unapplied`.
    fn can_overlap_with(&self, unapplied: &UnappliedTurns) -> bool {
        // The session table does not reflect unapplied turns, so it could miss a duplicate.
        let is_session_stale =
            self.pending.call.session.is_some_and(|tag| unapplied.changes_session(tag));
        unapplied.is_empty() || !(self.needs_applied_log || is_session_stale)
    }
}

/// A call of the running turn.
#[derive(Debug)]
struct RunningCall<R> {
    scheduled: ScheduledCall<R>,
    /// The keys that the call was parked on. Empty if it came from the queue.
    wait_keys: Vec<WaitKey>,
    /// Whether the caller has gone, so that the call must not be parked or executed again.
    is_cancelled: bool,
}

#[derive(Debug)]
struct RunningTurn<R> {
    /// The last entry whose effects the turn sees.
    base: LogPosition,
    calls: Vec<RunningCall<R>>,
}

/// The result of a call that can be sent without waiting for the log.
pub type ImmediateResult = Result<CallResponse, ForwardRejection>;

/// A call whose response must wait for the commit of its turn. If the turn has no entries, the
/// response waits for confirmed leadership, and for the commit of the entries that the turn saw.
#[derive(Debug)]
pub struct ExecutedCall<R> {
    /// The recipient of the response.
    pub requester: R,
    /// The response.
    pub response: CallResponse,
    /// The command to append for the call, if any.
    pub entry: Option<Bytes>,
}

/// The calls and held proposals of one leader in one term.
#[derive(Debug)]
pub struct CallScheduler<R, P> {
    /// The turns that are being replicated. They determine when the next one may start.
    pub unapplied: UnappliedTurns,
    queue: VecDeque<ScheduledCall<R>>,
    queued_shares: CallShares,
    running: Option<RunningTurn<R>>,
    parked: WaitList<ScheduledCall<R>>,
    /// The ticket of each session's parked call.
    parked_sessions: BTreeMap<ClientId, u64>,
    parked_shares: CallShares,
    held: Vec<P>,
    held_bytes: usize,
    /// The results that the driver has not taken yet.
    results: Vec<(R, ImmediateResult)>,
    next_ticket: u64,
    /// The call that used up the last turn.
    slow_call: Option<SlowCall>,
}

impl<R, P> Default for CallScheduler<R, P> {
    fn default() -> Self {
        CallScheduler {
            unapplied: UnappliedTurns::default(),
            queue: VecDeque::new(),
            queued_shares: CallShares::default(),
            running: None,
            parked: WaitList::default(),
            parked_sessions: BTreeMap::new(),
            parked_shares: CallShares::default(),
            held: Vec::new(),
            held_bytes: 0,
            results: Vec::new(),
            next_ticket: 0,
            slow_call: None,
        }
    }
}

impl<R, P> CallScheduler<R, P> {
    /// Queues a call for the next turn, or rejects the call if its user's share of the queue is
    /// full.
    pub fn submit(&mut self, pending: PendingCall<R>) {
        if !self.queued_shares.allows(pending.call.user, pending.call.input.len(), MAX_QUEUED) {
            return self.reject(pending, ForwardRejection::Overloaded);
        }
        let scheduled =
            ScheduledCall { ticket: self.next_ticket, pending, needs_applied_log: false };
        self.next_ticket += 1;
        self.queued_shares.add(scheduled.user(), scheduled.input_bytes());
        self.queue.push_back(scheduled);
    }

    /// Cancels every call for which `is_abandoned` returns `true`.
    ///
    /// Queued and parked calls are rejected immediately. For running calls, see
    /// [`Self::cancel_running`].
    pub fn cancel(&mut self, is_abandoned: impl Fn(&PendingCall<R>) -> bool) {
        for ticket in self.parked.find(|scheduled| is_abandoned(&scheduled.pending)) {
            self.reject_parked(ticket);
        }
        for _ in 0..self.queue.len() {
            let Some(scheduled) = self.queue.pop_front() else { break };
            if is_abandoned(&scheduled.pending) {
                self.queued_shares.remove(scheduled.user(), scheduled.input_bytes());
                self.reject(scheduled.pending, ForwardRejection::Expired);
            } else {
                self.queue.push_back(scheduled);
            }
        }
        self.cancel_running(is_abandoned);
    }

    /// Marks each running call as cancelled if `is_abandoned` returns `true` for it.
    ///
    /// Cancelled calls are not parked, and their writes are discarded.
    pub fn cancel_running(&mut self, is_abandoned: impl Fn(&PendingCall<R>) -> bool) {
        for call in self.running.iter_mut().flat_map(|turn| &mut turn.calls) {
            call.is_cancelled |= is_abandoned(&call.scheduled.pending);
        }
    }

    /// Returns whether other proposals must be [held](Self::hold) instead of being appended.
    pub fn is_holding_proposals(&self) -> bool {
        plant!(TurnKeptAfterLogChanged, return false);
        self.running.is_some() || self.has_runnable_calls()
    }

    /// Holds a proposal of the given size until the end of the next turn.
    ///
    /// # Errors
    /// Returns the proposal if too many are held.
    pub fn hold(&mut self, proposal: P, bytes: usize) -> Result<(), P> {
        if self.held.len() >= MAX_HELD.count || self.held_bytes >= MAX_HELD.bytes {
            return Err(proposal);
        }
        self.held_bytes += bytes;
        self.held.push(proposal);
        Ok(())
    }

    /// Returns the held proposals in order. The driver appends them after each turn's entries, and
    /// whenever proposals are not being held.
    pub fn take_held_proposals(&mut self) -> Vec<P> {
        self.held_bytes = 0;
        std::mem::take(&mut self.held)
    }

    /// Returns the results that can be sent immediately.
    pub fn take_results(&mut self) -> Vec<(R, ImmediateResult)> {
        std::mem::take(&mut self.results)
    }

    /// Records that the entries of a turn were appended after `base`, up to `last`.
    ///
    /// The waiters of the written keys are woken now. The next turn can see the writes before they
    /// are applied, so its new calls could otherwise consume the values before the waiters do.
    pub fn on_turn_appended(
        &mut self,
        effects: TurnEffects,
        base: LogPosition,
        last: LogPosition,
        now: Moment,
    ) {
        let Some(writes) = self.unapplied.push(effects, base, last, now) else { return };
        for (key, value) in writes.table(Table::Keys) {
            self.parked.on_key_written(key, value.is_some());
        }
    }

    /// Records that the next entry was applied, and wakes the waiters of the keys that it changed,
    /// unless [`Self::on_turn_appended`] has done so. Each key is paired with whether it has a value.
    pub fn on_entry_applied<'a>(
        &mut self,
        index: LogIndex,
        keys: impl Iterator<Item = (&'a Key, bool)>,
    ) {
        if !self.unapplied.on_entry_applied(index) {
            keys.for_each(|(key, has_value)| self.parked.on_key_written(key, has_value));
        }
    }

    /// Returns the next tick at which [`tick`](Self::tick) has work to do.
    pub fn next_deadline(&self) -> Option<u64> {
        let wait_ends = self.parked.next_deadline().map(|(deadline, _)| deadline);
        let expires_at = self.queue.front().map(|scheduled| scheduled.pending.expires_at);
        wait_ends.into_iter().chain(expires_at).min()
    }

    /// Ends the waits that are over, and rejects calls that have been queued for too long.
    ///
    /// A call whose wait is over is executed once more, because its earlier reply was never
    /// confirmed.
    pub fn tick(&mut self, now: u64) {
        while let Some((deadline, ticket)) = self.parked.next_deadline()
            && deadline <= now
            && let Some(Waiter { item, .. }) = self.unpark(ticket)
        {
            self.queued_shares.add(item.user(), item.input_bytes());
            self.queue.push_back(item);
        }
        while self.queue.front().is_some_and(|first| first.pending.expires_at <= now)
            && let Some(expired) = self.pop_queued()
        {
            self.reject(expired.pending, ForwardRejection::Expired);
        }
    }

    /// Returns whether the driver has something to do. `allows_turn` is whether the state of the log
    /// [allows a turn](UnappliedTurns::allows_turn).
    pub fn has_work(&self, now: u64, allows_turn: bool) -> bool {
        allows_turn && self.is_turn_due()
            || !self.results.is_empty()
            || !self.held.is_empty() && !self.is_holding_proposals()
            || self.next_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Returns whether a turn should start as soon as the state of the log allows it.
    pub fn is_turn_due(&self) -> bool {
        self.running.is_none() && self.has_runnable_calls()
    }

    /// Returns whether a turn has started and not finished.
    pub fn is_turn_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a turn that sees the state after `base`, the last entry of the log. Returns its calls.
    /// No turn is started if there are none. [`UnappliedTurns::plan_turn`] must have allowed it.
    ///
    /// `preempt` returns the result of a call that must not be executed, such as a retry of a call
    /// that has taken effect.
    pub fn start_turn(
        &mut self,
        base: LogPosition,
        now: u64,
        procedures: &ProcedureRegistry,
        preempt: impl Fn(&PendingCall<R>) -> Option<ImmediateResult>,
    ) -> Vec<TurnCall> {
        debug_assert!(self.running.is_none(), "invariant: one turn runs at a time");
        self.interleave_users();
        let deferred_count = self.defer_slow_calls(procedures);
        let mut woken = self.parked.select_waiters_to_wake(MAX_WOKEN_CALLS).into_iter();
        let capacity = (woken.len() + self.queue.len()).min(MAX_TURN_CALLS);
        let mut running = Vec::with_capacity(capacity);
        let mut calls = Vec::with_capacity(capacity);
        let mut sessions = SessionTags::default();
        let mut postponed = Vec::new();
        while calls.len() < MAX_TURN_CALLS {
            // Woken calls go first, so that a new call cannot take what they have waited for.
            let waiter = woken.find_map(|ticket| self.unpark(ticket));
            // Responses wait for the end of their turn, so a slow call would delay the earlier ones.
            if waiter.is_none() && !calls.is_empty() && self.queue.len() <= deferred_count {
                break;
            }
            let woken_by = waiter.as_ref().map(|waiter| self.parked.ready_keys_of(waiter));
            let next = waiter.map(|waiter| (waiter.item, waiter.keys));
            let next = next.or_else(|| Some((self.pop_queued()?, Vec::new())));
            let Some((scheduled, wait_keys)) = next else { break };
            if !scheduled.can_overlap_with(&self.unapplied) {
                // The later calls wait too. If they could overtake this one, it might starve.
                self.unapplied.drain();
                postponed.push(scheduled);
                break;
            }
            let pending = &scheduled.pending;
            let expired = (pending.expires_at <= now).then_some(Err(ForwardRejection::Expired));
            if let Some(result) = expired.or_else(|| preempt(pending)) {
                self.results.push((scheduled.pending.requester, result));
            } else if pending.call.session.is_some_and(|tag| sessions.conflicts_with(tag)) {
                // The session table does not reflect this turn, so it cannot show yet whether the
                // session's other call makes this one a duplicate.
                postponed.push(scheduled);
            } else {
                sessions.insert(pending.call.session);
                let call = Arc::clone(&pending.call);
                let may_wait = now < pending.wait_until;
                calls.push(TurnCall { call, may_wait, woken_by: woken_by.unwrap_or_default() });
                running.push(RunningCall { scheduled, wait_keys, is_cancelled: false });
            }
        }
        self.requeue(postponed);
        self.running = (!calls.is_empty()).then_some(RunningTurn { base, calls: running });
        calls
    }

    /// Ends the running turn. `last` is the last entry of the log.
    ///
    /// Returns the executed calls, whose entries the driver must append in order before anything
    /// else. Returns `None` if the whole turn is discarded.
    pub fn finish_turn(
        &mut self,
        last: LogPosition,
        output: TurnOutput,
    ) -> Option<Vec<ExecutedCall<R>>> {
        let RunningTurn { base, calls } = self.running.take()?;
        let TurnOutput { mut outcomes, mut exhausted_keys, slow_call, .. } = output;
        self.slow_call = slow_call;
        let is_valid = base == last;
        plant!(TurnKeptAfterLogChanged, let is_valid = true);
        // Later calls may have read the writes of a cancelled call, so they are executed again. They
        // cannot starve: the earlier calls are kept, and new calls queue behind them.
        let cancelled_write = calls.iter().zip(&outcomes).position(|(call, outcome)| {
            call.is_cancelled && matches!(outcome, CallOutcome::Executed { entry: Some(_), .. })
        });
        if let Some(index) = cancelled_write
            && !calls[outcomes.len() - 1].is_cancelled
        {
            // A slow call that must run again keeps its place, so that it cannot starve. Other users
            // still get the next turn if the slow call's own user caused the cancellation.
            let user = calls[index].scheduled.user();
            let is_same_user = slow_call.is_some_and(|slow| slow.user == user);
            self.slow_call =
                is_same_user.then_some(SlowCall { user, was_expected: false, width: 0 });
        }
        let first_discarded = if is_valid { cancelled_write } else { Some(0) };
        if let Some(index) = first_discarded {
            outcomes.truncate(index);
            exhausted_keys.clear();
        }
        let mut executed = Vec::with_capacity(outcomes.len());
        let mut outcomes = outcomes.into_iter();
        let mut unexecuted = Vec::new();
        for RunningCall { scheduled, wait_keys, is_cancelled } in calls {
            match outcomes.next() {
                Some(CallOutcome::Executed { response, entry }) => {
                    let requester = scheduled.pending.requester;
                    executed.push(ExecutedCall { requester, response, entry });
                }
                Some(CallOutcome::Rejected(result)) => {
                    self.results.push((scheduled.pending.requester, result));
                }
                _ if is_cancelled => self.reject(scheduled.pending, ForwardRejection::Expired),
                Some(CallOutcome::Blocked(keys)) => self.park(scheduled, keys),
                Some(CallOutcome::StillBlocked) => self.park(scheduled, wait_keys),
                Some(CallOutcome::NeedsAppliedLog) => {
                    unexecuted.push(ScheduledCall { needs_applied_log: true, ..scheduled });
                }
                None => unexecuted.push(scheduled),
            }
        }
        self.requeue(unexecuted);
        exhausted_keys.iter().for_each(|key| self.parked.on_key_exhausted(key));
        (first_discarded != Some(0)).then_some(executed)
    }

    /// Ends the scheduler's term. Returns the requesters of all calls, none of which has taken
    /// effect, and the held proposals. Results that were not taken are included.
    pub fn into_unfinished(mut self) -> (Vec<R>, Vec<P>) {
        self.cancel(|_| true);
        let running = self.running.into_iter().flat_map(|turn| turn.calls);
        let running = running.map(|call| call.scheduled.pending.requester);
        let others = self.results.into_iter().map(|(requester, _)| requester);
        (running.chain(others).collect(), self.held)
    }

    /// Returns the keys that parked calls wait for.
    pub fn awaited_keys(&self) -> AwaitedKeys {
        self.parked.awaited_keys()
    }

    /// Returns the number of parked calls.
    pub fn parked_count(&self) -> usize {
        self.parked.len()
    }

    /// Returns the number of held proposals, and of calls that are queued or running.
    pub fn active_count(&self) -> usize {
        let running = self.running.as_ref().map_or(0, |turn| turn.calls.len());
        self.queue.len() + running + self.held.len()
    }

    fn has_runnable_calls(&self) -> bool {
        !self.queue.is_empty() || self.parked.has_ready_keys()
    }

    /// Reorders the queue round-robin by user.
    ///
    /// A slow call ends its turn, so in FIFO order a call could time out behind another user's
    /// backlog.
    fn interleave_users(&mut self) {
        if self.queued_shares.count.users().len() <= 1 {
            return;
        }
        let mut seen = Shares::default();
        let mut calls = Vec::with_capacity(self.queue.len());
        for scheduled in self.queue.drain(..) {
            seen.add(scheduled.user(), 1);
            calls.push((seen.held_by(scheduled.user()), scheduled));
        }
        calls.sort_by_key(|(round, _)| *round);
        self.queue.extend(calls.into_iter().map(|(_, scheduled)| scheduled));
    }

    /// Reorders the queue after a slow turn. Returns the number of calls at its back that must wait
    /// for a later turn.
    ///
    /// The calls of the slow call's user move to the back. Some of that user's plain calls also
    /// overtake the user's other calls:
    ///
    /// * If the slow call was not plain, all plain calls do. The others cannot starve, because they
    ///   are overtaken again only after one of them has run.
    /// * If it was plain, those of at most half its width do. The width halves each time that an
    ///   overtaking call is slow itself, so this cannot continue indefinitely.
    ///
    /// A connection sends a shard one call at a time, so its commands stay in order. So do the
    /// attempts of one call, because they have the same input and the sort is stable.
    fn defer_slow_calls(&mut self, procedures: &ProcedureRegistry) -> usize {
        let Some(SlowCall { user, was_expected, width }) = self.slow_call.take() else { return 0 };
        let is_overtaken = |scheduled: &ScheduledCall<R>| {
            let call = &scheduled.pending.call;
            let is_wide = || procedures.width(call.procedure, &call.input) > width / 2;
            let is_plain = || !procedures.may_be_slow(call.procedure, &call.input);
            if was_expected { !is_plain() } else { width > 0 && (is_wide() || !is_plain()) }
        };
        let queue = self.queue.make_contiguous();
        queue.sort_by_cached_key(|scheduled| {
            let is_slow_user = scheduled.user() == user;
            (is_slow_user, is_slow_user && is_overtaken(scheduled))
        });
        // Reserve the turn for the other users, or else for the overtaking calls, if there are any.
        let mut reserved_count = queue.partition_point(|scheduled| scheduled.user() != user);
        if reserved_count == 0 {
            reserved_count = queue.partition_point(|scheduled| !is_overtaken(scheduled));
        }
        if reserved_count == 0 { 0 } else { queue.len() - reserved_count }
    }

    fn pop_queued(&mut self) -> Option<ScheduledCall<R>> {
        self.queue.pop_front().inspect(|scheduled| {
            self.queued_shares.remove(scheduled.user(), scheduled.input_bytes())
        })
    }

    /// Puts calls back at the front of the queue, in order.
    fn requeue(&mut self, calls: Vec<ScheduledCall<R>>) {
        for scheduled in calls.into_iter().rev() {
            self.queued_shares.add(scheduled.user(), scheduled.input_bytes());
            self.queue.push_front(scheduled);
        }
    }

    fn park(&mut self, scheduled: ScheduledCall<R>, keys: Vec<WaitKey>) {
        let waiter = Waiter { deadline: scheduled.pending.wait_until, item: scheduled, keys };
        let user = waiter.item.user();
        let bytes = parked_bytes(&waiter);
        if !self.parked_shares.allows(user, bytes, MAX_PARKED) {
            return self.reject(waiter.item.pending, ForwardRejection::Overloaded);
        }
        let ticket = waiter.item.ticket;
        if let Some(client) = waiter.item.client() {
            // Only a session's latest attempt has a caller that still waits for it.
            match self.parked_sessions.get(&client) {
                Some(&other) if other > ticket => {
                    return self.reject(waiter.item.pending, ForwardRejection::Expired);
                }
                Some(&other) => self.reject_parked(other),
                None => {}
            }
            self.parked_sessions.insert(client, ticket);
        }
        self.parked_shares.add(user, bytes);
        self.parked.insert(ticket, waiter);
    }

    fn unpark(&mut self, ticket: u64) -> Option<Waiter<ScheduledCall<R>>> {
        let waiter = self.parked.remove(ticket)?;
        self.parked_shares.remove(waiter.item.user(), parked_bytes(&waiter));
        if let Some(client) = waiter.item.client() {
            self.parked_sessions.remove(&client);
        }
        Some(waiter)
    }

    fn reject_parked(&mut self, ticket: u64) {
        if let Some(waiter) = self.unpark(ticket) {
            self.reject(waiter.item.pending, ForwardRejection::Expired);
        }
    }

    fn reject(&mut self, pending: PendingCall<R>, rejection: ForwardRejection) {
        self.results.push((pending.requester, Err(rejection)));
    }
}

fn parked_bytes<R>(waiter: &Waiter<ScheduledCall<R>>) -> usize {
    let keys = waiter.keys.iter().map(|awaited| awaited.key.as_bytes().len() + ROW_OVERHEAD_BYTES);
    waiter.item.input_bytes() + keys.sum::<usize>()
}
