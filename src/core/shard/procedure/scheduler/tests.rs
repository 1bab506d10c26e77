//! Tests of the scheduler together with turns. Requesters and held proposals are numbers.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use crate::cluster::access::KeyPermissions;
use crate::collection::store::memory::MemoryShard;
use crate::collection::store::rows::{Table, Value};
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::store::working_memory::WorkingMemory;
use crate::load::disk_space::DiskSpace;
use crate::load::quota::QuotaSpace;
use crate::ring::Partitioning;
use crate::shard::command::{Command, Operation, SessionTag};
use crate::shard::procedure::turn::{TurnContext, TurnResources, TurnTime};
use crate::shard::procedure::{Procedure, ProcedureId, ProcedureOutput, ProcedureRegistry};
use crate::types::{Expiry, PartitionId};

/// A semaphore. The value of the key `k` has one byte for each permit.
struct Permits;

impl Procedure for Permits {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        let key = Key::from("k");
        let before = transaction.get(&key).ok().flatten().map_or(0, |value| value.bytes.len());
        let mut wait_for = Vec::new();
        let mut value = match &input[..] {
            b"add" | b"add with ttl" => Some(Value::string(vec![0; before + 1])),
            b"take" if before > 0 => Some(Value::string(vec![0; before - 1])),
            b"large" | b"wide and large" => Some(Value::string(vec![0; 1 << 20])),
            b"medium" => Some(Value::string(vec![0; 16 << 10])),
            b"count" => Some(Value::string(vec![0; transaction.key_counts().total as usize])),
            b"panic" => panic!("the procedure has a bug"),
            _ => None,
        };
        match (&input[..], &mut value) {
            (b"take", None) => wait_for.push(key.clone().into()),
            (b"until empty", _) if before > 0 => {
                wait_for.push(WaitKey::with_condition(key.clone(), &[input]))
            }
            (b"until two", _) if before < 2 => {
                wait_for.push(WaitKey::with_condition(key.clone(), &[input]))
            }
            (b"delete", _) => assert_eq!(transaction.delete(&key), Ok(true)),
            (b"add with ttl", Some(value)) => {
                value.expires_at = Some(Expiry(transaction.environment().ttl_start_ms() + 10));
            }
            _ => {}
        }
        if let Some(value) = value {
            let _denied = transaction.put(&key, value);
        }
        ProcedureOutput { reply: vec![before as u8].into(), wait_for }
    }

    fn may_be_slow(&self, input: &[u8]) -> bool {
        input == b"script"
    }

    fn width(&self, input: &[u8]) -> usize {
        if input.starts_with(b"wide") { 100 } else { 0 }
    }
}

struct Resources {
    memory: WorkingMemory,
    now_ms: Cell<u64>,
    /// The running time of each call.
    call_ms: u64,
}

impl TurnResources for Resources {
    fn memory(&self) -> &WorkingMemory {
        &self.memory
    }

    fn now_ms(&self) -> u64 {
        self.now_ms.replace(self.now_ms.get() + self.call_ms)
    }

    fn cpu_ms(&self) -> u64 {
        0
    }

    fn set_killable(&self, _call_started_ms: Option<u64>) {}

    fn is_killed(&self) -> bool {
        false
    }

    fn track_reply(&self, reply: Bytes) -> Option<Bytes> {
        Some(reply)
    }
}

/// A leader whose entries are committed and applied at once.
struct Leader {
    scheduler: CallScheduler<u64, u64>,
    shard: MemoryShard,
    context: TurnContext,
    last: LogPosition,
    now: u64,
    /// The running time of each call.
    call_ms: u64,
}

const WAIT_TICKS: u64 = 40;
const TIMEOUT_TICKS: u64 = 100;

/// Returns a call in the session `client`.
fn call(client: u64, input: &'static str) -> Call {
    let client = ClientId(client);
    let tag = SessionTag { client, started_ms: 0, sequence: 1, acknowledged: 0, request: None };
    Call {
        procedure: ProcedureId::REDIS,
        input: input.into(),
        permissions: KeyPermissions::All,
        user: UserId::ANONYMOUS,
        session: Some(tag),
        is_retry: false,
        max_wait: Duration::ZERO,
        time_left: Duration::ZERO,
    }
}

impl Leader {
    fn new() -> Leader {
        let shard = MemoryShard::default();
        let context = TurnContext {
            procedures: ProcedureRegistry::default().with(ProcedureId::REDIS, Permits),
            partitioning: Partitioning::new(1).unwrap(),
            shard: PartitionId(0),
            throttled_users: BTreeSet::new(),
            unapplied_writes: Vec::new(),
            locks: BTreeMap::new(),
            awaited_keys: Default::default(),
            time: TurnTime { applied_ms: 100, confirmed_ms: Some(100), ttl_start_ms: 100 },
            limits: shard.limits,
            is_read_only: false,
            disk_space: DiskSpace::Available,
            quota_space: QuotaSpace::Available,
            recent_reads: None,
            seed: 1,
        };
        let last = LogPosition::default();
        Leader { scheduler: CallScheduler::default(), shard, context, last, now: 0, call_ms: 0 }
    }

    fn submit_call(&mut self, requester: u64, call: Call) {
        let wait_until = self.now + WAIT_TICKS;
        let expires_at = self.now + TIMEOUT_TICKS;
        let call = Arc::new(call);
        self.scheduler.submit(PendingCall { call, requester, wait_until, expires_at });
    }

    fn submit(&mut self, requester: u64, input: &'static str) {
        self.submit_call(requester, call(requester, input));
    }

    fn start_turn(&mut self) -> TurnOutput {
        let calls =
            self.scheduler.start_turn(self.last, self.now, &self.context.procedures, |_| None);
        self.context.unapplied_writes = self.scheduler.unapplied.writes();
        let memory = self.shard.memory.clone();
        let resources = Resources { memory, now_ms: Cell::new(0), call_ms: self.call_ms };
        self.context.execute(&calls, &self.shard, &resources)
    }

    /// Returns the requester and the reply of each executed call.
    fn finish_turn(&mut self, output: TurnOutput) -> Option<Vec<(u64, u8)>> {
        let executed = self.scheduler.finish_turn(self.last, output)?;
        let replies = executed.into_iter().map(|ExecutedCall { requester, response, entry }| {
            if let Some(entry) = entry {
                self.apply(&entry);
            }
            let CallResponse::Replied { reply, .. } = response else { panic!("{response:?}") };
            (requester, reply[0])
        });
        Some(replies.collect())
    }

    fn apply(&mut self, entry: &Bytes) {
        self.last.index = self.last.index.next();
        if let Operation::Effects { writes, .. } = Command::decode(entry).unwrap().operation {
            self.shard.apply(&writes);
            let keys = writes.table(Table::Keys).iter().map(|(key, value)| (key, value.is_some()));
            self.scheduler.on_entry_applied(self.last.index, keys);
        }
    }

    /// Like [`Self::run_turn`], but the entries are not applied.
    fn append_turn(&mut self) -> Vec<(u64, u8)> {
        let mut output = self.start_turn();
        let effects = output.effects.take();
        let base = self.last;
        let executed = self.scheduler.finish_turn(base, output).unwrap_or_default();
        self.last.index.0 += executed.iter().filter(|call| call.entry.is_some()).count() as u64;
        if let Some(effects) = effects {
            self.scheduler.on_turn_appended(effects, base, self.last, Moment(0));
        }
        let replies = executed.into_iter().map(|ExecutedCall { requester, response, .. }| {
            let CallResponse::Replied { reply, .. } = response else { panic!("{response:?}") };
            (requester, reply[0])
        });
        replies.collect()
    }

    /// Returns whether a turn may start if no entry has been applied.
    fn allows_overlap(&self) -> bool {
        self.scheduler.unapplied.allows_turn(LogPosition::default(), self.last)
    }

    fn run_turn(&mut self) -> Vec<(u64, u8)> {
        let output = self.start_turn();
        self.finish_turn(output).unwrap_or_default()
    }

    fn run_until_idle(&mut self) -> Vec<(u64, u8)> {
        let turns = std::iter::from_fn(|| self.scheduler.is_turn_due().then(|| self.run_turn()));
        turns.take(1000).flatten().collect()
    }

    fn entry_count(&self) -> u64 {
        self.last.index.0
    }
}

#[test]
fn calls_of_a_turn_see_each_other_and_only_writes_get_entries() {
    let mut leader = Leader::new();
    (1..).zip(["add", "read", "add", "read"]).for_each(|(id, input)| leader.submit(id, input));
    assert!(!leader.scheduler.has_work(0, false), "the log is not applied yet");
    assert_eq!(leader.run_turn(), [(1, 0), (2, 1), (3, 1), (4, 2)]);
    assert_eq!(leader.entry_count(), 2);
    assert!(!leader.scheduler.has_work(0, true));
}

#[test]
fn turn_sees_the_writes_and_the_time_of_unapplied_turns() {
    let mut leader = Leader::new();
    leader.context.time.confirmed_ms = Some(200);
    for (id, input, reply) in [(1, "add", 0), (2, "add", 1), (3, "read", 2)] {
        leader.submit(id, input);
        assert_eq!(leader.append_turn(), [(id, reply)]);
        assert!(leader.allows_overlap());
    }
    assert_eq!(leader.scheduler.unapplied.time_ms(), 200);
    leader.submit(4, "large");
    leader.append_turn();
    assert!(!leader.allows_overlap());
}

#[test]
fn calls_that_need_the_applied_state_wait_for_it() {
    for second in [call(1, "add"), call(2, "count")] {
        let mut leader = Leader::new();
        leader.submit(1, "add");
        leader.append_turn();
        leader.submit_call(2, second);
        leader.submit(3, "add");
        // The first turn discovers that a call counts the keys, and the second postpones it.
        assert_eq!(leader.append_turn(), []);
        assert_eq!(leader.append_turn(), []);
        assert!(leader.scheduler.is_turn_due());
        assert!(!leader.allows_overlap());
    }
}

#[test]
fn slow_call_that_counts_the_keys_is_repeated_only_on_the_applied_log() {
    let mut leader = Leader::new();
    leader.submit(1, "add");
    leader.append_turn();
    leader.submit(2, "count");
    leader.call_ms = 1000;
    assert_eq!(leader.append_turn(), []);
    leader.call_ms = 0;
    leader.scheduler.submit(pending_call(2, 3, "add".into()));
    assert_eq!(leader.append_turn(), [(3, 1)], "the other user gets the next turn");
    assert!(leader.start_turn().outcomes.is_empty());
    assert!(!leader.allows_overlap());
    for index in 1..=2 {
        leader.scheduler.on_entry_applied(LogIndex(index), std::iter::empty());
    }
    assert_eq!(leader.run_turn().len(), 1);
}

#[test]
fn waiter_precedes_new_calls_on_top_of_an_unapplied_write() {
    let mut leader = Leader::new();
    leader.submit(1, "take");
    leader.submit(2, "add");
    assert_eq!(leader.append_turn(), [(2, 0)]);
    leader.submit(3, "take");
    assert_eq!(leader.append_turn(), [(1, 1)]);
    leader.append_turn();
    leader.scheduler.on_entry_applied(LogIndex(1), [(&Key::from("k"), true)].into_iter());
    assert!(!leader.scheduler.is_turn_due(), "the same write woke the waiters again");
}

#[test]
fn cancellation_leaves_no_trace_in_the_unapplied_writes() {
    let mut leader = Leader::new();
    (1..=2).for_each(|id| leader.submit(id, "add"));
    let mut output = leader.start_turn();
    let effects = output.effects.take().unwrap();
    leader.scheduler.cancel(|pending| pending.requester == 2);
    let base = leader.last;
    assert_eq!(leader.finish_turn(output), Some(vec![(1, 0)]));
    leader.scheduler.on_turn_appended(effects, base, leader.last, Moment(0));
    assert!(leader.scheduler.unapplied.writes().is_empty());
}

#[test]
fn turn_is_discarded_and_repeated_if_the_log_has_changed() {
    let mut leader = Leader::new();
    leader.submit(1, "add");
    let output = leader.start_turn();
    leader.submit(2, "add");
    leader.last.index = leader.last.index.next();
    assert_eq!(leader.finish_turn(output), None);
    assert_eq!(leader.run_turn(), [(1, 0), (2, 1)]);
}

#[test]
fn proposals_are_held_only_for_pending_calls_and_up_to_a_limit() {
    let mut leader = Leader::new();
    assert!(!leader.scheduler.is_holding_proposals());
    leader.submit(1, "take");
    assert!(leader.scheduler.is_holding_proposals());
    assert_eq!(leader.scheduler.hold(7, MAX_HELD.bytes), Ok(()));
    assert_eq!(leader.scheduler.hold(8, 1), Err(8));
    let output = leader.start_turn();
    assert!(leader.scheduler.is_holding_proposals());
    leader.finish_turn(output);
    assert!(!leader.scheduler.is_holding_proposals(), "a parked call holds nothing");
    assert!(leader.scheduler.has_work(0, false));
    assert_eq!(leader.scheduler.take_held_proposals(), [7]);
    assert_eq!(leader.scheduler.hold(8, 1), Ok(()));
    assert_eq!(leader.scheduler.into_unfinished(), (vec![1], vec![8]));
}

#[test]
fn second_attempt_of_a_call_waits_for_the_session_table() {
    let mut leader = Leader::new();
    leader.submit_call(1, call(9, "add"));
    leader.submit_call(2, call(9, "add"));
    assert_eq!(leader.run_turn(), [(1, 0)]);
    let cached = Ok(CallResponse::ReplyDiscarded);
    let procedures = &leader.context.procedures;
    let calls = leader.scheduler.start_turn(leader.last, 0, procedures, |_| Some(cached.clone()));
    assert!(calls.is_empty());
    assert_eq!(leader.scheduler.take_results(), [(2, cached)]);
    assert!(!leader.scheduler.is_holding_proposals());
}

#[test]
fn calls_of_a_session_share_a_turn_unless_one_repeats_or_acknowledges_another() {
    let mut leader = Leader::new();
    for (id, sequence, acknowledged) in [(1, 3, 1), (2, 2, 0), (3, 3, 0), (4, 1, 0), (5, 4, 2)] {
        let call = call(9, "add");
        let session = call.session.map(|tag| SessionTag { sequence, acknowledged, ..tag });
        leader.submit_call(id, Call { session, ..call });
    }
    assert_eq!(leader.run_turn(), [(1, 0), (2, 1)]);
}

#[test]
fn retry_gets_an_entry_even_if_it_writes_nothing() {
    let mut leader = Leader::new();
    leader.submit_call(1, Call { is_retry: true, ..call(1, "read") });
    leader.submit_call(2, Call { is_retry: true, session: None, ..call(2, "read") });
    leader.run_turn();
    assert_eq!(leader.entry_count(), 1);
}

#[test]
fn observed_expiry_is_logged_once_per_turn() {
    let mut leader = Leader::new();
    leader.submit(1, "add with ttl");
    leader.run_turn();
    leader.context.time.confirmed_ms = Some(200);
    (2..5).for_each(|id| leader.submit(id, "read"));
    assert_eq!(leader.run_turn(), [(2, 0), (3, 0), (4, 0)]);
    assert_eq!(leader.entry_count(), 2);
    leader.context.time.applied_ms = 200;
    leader.submit(5, "read");
    leader.run_turn();
    assert_eq!(leader.entry_count(), 2, "the group's time has passed the expiry");
}

#[test]
fn failed_calls_do_not_affect_the_rest_of_their_turn() {
    let mut leader = Leader::new();
    leader.context.time.confirmed_ms = None;
    leader.submit(1, "panic");
    leader.submit_call(2, Call { procedure: ProcedureId(200), ..call(2, "add") });
    leader.submit(3, "add with ttl");
    leader.submit_call(4, Call { permissions: KeyPermissions::ReadAll, ..call(4, "add") });
    leader.submit(5, "add");
    assert_eq!(leader.run_turn(), [(4, 0), (5, 0)]);
    let failed = Ok(CallResponse::Failed);
    let expected = [(1, failed.clone()), (2, failed), (3, Err(ForwardRejection::TimeUnconfirmed))];
    assert_eq!(leader.scheduler.take_results(), expected);
}

#[test]
fn shared_lock_blocks_only_writes() {
    let mut leader = Leader::new();
    leader.context.locks.insert(Key::from("k"), false);
    leader.submit(1, "read");
    leader.submit(2, "add");
    assert_eq!(leader.run_turn(), [(1, 0)]);
    assert_eq!(leader.scheduler.take_results(), [(2, Ok(CallResponse::Locked(Key::from("k"))))]);
}

#[test]
fn large_turn_ends_early_and_the_other_calls_keep_their_order() {
    let mut leader = Leader::new();
    (1..=3).for_each(|id| leader.submit(id, "large"));
    assert_eq!(leader.run_turn(), [(1, 0), (2, 0)]);
    leader.submit(4, "read");
    assert_eq!(leader.run_turn(), [(3, 0), (4, 0)]);
}

#[test]
fn longest_waiters_are_served_first_and_the_others_are_not_executed() {
    let mut leader = Leader::new();
    (1..=100).for_each(|id| leader.submit(id, "take"));
    leader.submit(200, "add");
    assert_eq!(leader.run_turn(), [(200, 0)]);
    leader.submit(101, "take");
    let output = leader.start_turn();
    let executed = output.outcomes.iter().filter(|outcome| **outcome != CallOutcome::StillBlocked);
    assert_eq!(executed.count(), 3, "the first two waiters and the new call");
    assert_eq!(leader.finish_turn(output), Some(vec![(1, 1)]));
    (201..=250).for_each(|id| leader.submit(id, "add"));
    let served = leader.run_until_idle().into_iter().map(|(id, _)| id).filter(|id| *id < 200);
    assert_eq!(served.collect::<Vec<_>>(), Vec::from_iter(2..=51));
    assert_eq!(leader.scheduler.parked_count(), 50);
}

#[test]
fn each_condition_has_its_own_line_and_notices_deletion() {
    let mut leader = Leader::new();
    leader.submit(100, "add");
    (1..=20).for_each(|id| leader.submit(id, "until empty"));
    (21..=60).for_each(|id| leader.submit(id, "until two"));
    assert_eq!(leader.run_until_idle(), [(100, 0)]);
    leader.submit(101, "add");
    assert_eq!(leader.run_until_idle()[1..], Vec::from_iter((21..=60).map(|id| (id, 2))));
    leader.submit(102, "delete");
    assert_eq!(leader.run_until_idle()[1..], Vec::from_iter((1..=20).map(|id| (id, 0))));
}

#[test]
fn waiters_that_leave_do_not_strand_the_others() {
    let mut leader = Leader::new();
    (1..=40).for_each(|id| leader.submit(id, "take"));
    leader.submit(100, "add");
    leader.run_turn();
    let is_gone = |pending: &PendingCall<u64>| {
        (pending.requester < 40).then_some(Err(ForwardRejection::Expired))
    };
    while leader.scheduler.parked_count() > 16 {
        let procedures = &leader.context.procedures;
        assert!(leader.scheduler.start_turn(leader.last, 0, procedures, is_gone).is_empty());
    }
    leader.scheduler.cancel(|pending| pending.requester < 40);
    assert_eq!(leader.run_until_idle(), [(40, 1)]);
}

#[test]
fn call_is_executed_again_when_its_wait_ends() {
    let mut leader = Leader::new();
    leader.submit(1, "take");
    assert_eq!(leader.run_turn(), []);
    assert_eq!(leader.scheduler.next_deadline(), Some(WAIT_TICKS));
    leader.now = WAIT_TICKS;
    leader.scheduler.tick(leader.now);
    assert_eq!(leader.run_turn(), [(1, 0)]);
    assert_eq!(leader.scheduler.next_deadline(), None);
}

#[test]
fn cancelled_and_superseded_calls_are_not_parked() {
    let mut leader = Leader::new();
    leader.submit(1, "take");
    leader.submit(2, "take");
    let output = leader.start_turn();
    leader.submit(3, "take");
    leader.scheduler.cancel(|pending| pending.requester != 2);
    leader.finish_turn(output);
    leader.submit_call(4, call(2, "take"));
    leader.submit(5, "add");
    assert_eq!(leader.run_until_idle(), [(5, 0), (4, 1)]);
    let expired = [3, 1, 2].map(|id| (id, Err(ForwardRejection::Expired)));
    assert_eq!(leader.scheduler.take_results(), expired);
    for shares in [&leader.scheduler.parked_shares, &leader.scheduler.queued_shares] {
        assert_eq!((shares.count.total(), shares.bytes.total()), (0, 0));
    }
}

#[test]
fn write_that_is_cancelled_during_its_turn_is_discarded_but_cannot_starve_others() {
    let mut leader = Leader::new();
    (1..=5).for_each(|id| leader.submit(id, "add"));
    for (cancelled, kept) in [(1, None), (3, Some(vec![(2, 0)])), (5, Some(vec![(4, 1)]))] {
        let output = leader.start_turn();
        leader.scheduler.cancel(|pending| pending.requester == cancelled);
        assert_eq!(leader.finish_turn(output), kept);
        assert_eq!(leader.scheduler.take_results(), [(cancelled, Err(ForwardRejection::Expired))]);
    }
    assert_eq!(leader.entry_count(), 2);
}

#[test]
fn slow_call_behind_a_cancelled_write_is_not_overtaken() {
    let mut leader = Leader::new();
    leader.call_ms = 30;
    leader.submit(1, "add");
    leader.submit(2, "script");
    let output = leader.start_turn();
    assert!(output.slow_call.is_some());
    leader.scheduler.cancel(|pending| pending.requester == 1);
    assert_eq!(leader.finish_turn(output), None);
    leader.submit(3, "add");
    assert_eq!(leader.run_turn(), [(2, 0), (3, 0)]);
}

#[test]
fn user_cannot_keep_the_next_turn_by_cancelling_a_write_before_a_slow_call() {
    for (writer, expected) in [(1, &[(3, 0)][..]), (2, &[(2, 0), (3, 0)][..])] {
        let mut leader = Leader::new();
        leader.call_ms = 30;
        leader.scheduler.submit(pending_call(writer, 1, "add".into()));
        leader.scheduler.submit(pending_call(1, 2, "script".into()));
        let output = leader.start_turn();
        leader.scheduler.cancel(|pending| pending.requester == 1);
        assert_eq!(leader.finish_turn(output), None);
        leader.scheduler.submit(pending_call(2, 3, "read".into()));
        assert_eq!(leader.run_turn(), expected);
    }
}

#[test]
fn cancelled_write_is_always_discarded_if_its_turn_executed_nothing_else() {
    let mut leader = Leader::new();
    leader.call_ms = 1000;
    (1..=3).for_each(|id| leader.submit(id, "add"));
    leader.submit(4, "read");
    for cancelled in 1..=3 {
        let output = leader.start_turn();
        leader.scheduler.cancel(|pending| pending.requester == cancelled);
        assert_eq!(leader.finish_turn(output), None);
    }
    assert_eq!(leader.run_turn(), [(4, 0)]);
}

#[test]
fn queue_is_bounded_and_drops_calls_that_have_timed_out() {
    let mut leader = Leader::new();
    let count = MAX_QUEUED.count as u64;
    (0..=count).for_each(|id| leader.submit(id, "add"));
    assert_eq!(leader.scheduler.take_results(), [(count, Err(ForwardRejection::Overloaded))]);
    leader.scheduler.tick(TIMEOUT_TICKS);
    assert_eq!(leader.scheduler.take_results().len(), MAX_QUEUED.count);
    assert!(!leader.scheduler.is_holding_proposals());
}

fn pending_call(user: u64, id: u64, input: Bytes) -> PendingCall<u64> {
    let call = Arc::new(Call { user: UserId(user), input, ..call(id, "") });
    PendingCall { call, requester: id, wait_until: WAIT_TICKS, expires_at: TIMEOUT_TICKS }
}

#[test]
fn backlog_of_one_user_neither_fills_the_queue_nor_goes_first() {
    let mut scheduler = CallScheduler::<u64, ()>::default();
    let count = MAX_QUEUED.count as u64;
    (0..count).for_each(|id| scheduler.submit(pending_call(1, id, Bytes::new())));
    assert_eq!(scheduler.take_results().len(), MAX_QUEUED.count / 4);
    scheduler.submit(pending_call(2, count, Bytes::new()));
    let procedures = ProcedureRegistry::default();
    let calls = scheduler.start_turn(LogPosition::default(), 0, &procedures, |_| None);
    assert_eq!(calls[1].call.user, UserId(2));
}

#[test]
fn parked_calls_of_one_user_leave_space_for_others() {
    let mut scheduler = CallScheduler::<u64, ()>::default();
    let input = Bytes::from(vec![0; MAX_PARKED.bytes / 8]);
    let mut park = |user, id| {
        let pending = pending_call(user, id, input.clone());
        let scheduled = ScheduledCall { ticket: id, pending, needs_applied_log: false };
        scheduler.park(scheduled, vec![Key::from("k").into()]);
        scheduler.take_results().is_empty()
    };
    assert_eq!((0..10).filter(|id| park(1, *id)).count(), 5);
    assert!(park(2, 10));
}

/// Returns a leader whose last turn reached its time limit during call 1 of user 1. Calls 2 and 3
/// of the same user are still queued.
fn leader_after_slow_turn() -> Leader {
    let mut leader = Leader::new();
    (1..=3).for_each(|id| leader.scheduler.submit(pending_call(1, id, Bytes::new())));
    leader.call_ms = 1000;
    assert_eq!(leader.run_turn(), [(1, 0)]);
    leader.call_ms = 0;
    leader
}

#[test]
fn other_users_get_one_turn_to_themselves_after_a_slow_turn() {
    let mut leader = leader_after_slow_turn();
    (4..=5).for_each(|id| leader.scheduler.submit(pending_call(2, id, Bytes::new())));
    assert_eq!(leader.run_turn(), [(4, 0), (5, 0)]);
    leader.scheduler.submit(pending_call(2, 6, Bytes::new()));
    assert_eq!(leader.run_turn(), [(2, 0), (6, 0), (3, 0)]);
}

#[test]
fn slow_user_continues_if_no_other_call_can_run() {
    assert_eq!(leader_after_slow_turn().run_turn(), [(2, 0), (3, 0)]);
    let mut leader = leader_after_slow_turn();
    leader.scheduler.submit(PendingCall { expires_at: 0, ..pending_call(2, 4, Bytes::new()) });
    assert_eq!(leader.run_turn(), [(2, 0)]);
}

/// Returns a leader on which script 1 has used up a turn, and scripts 2 and 3 are queued.
fn leader_after_slow_script() -> Leader {
    let mut leader = Leader::new();
    (1..=3).for_each(|id| leader.submit(id, "script"));
    leader.call_ms = 1000;
    assert_eq!(leader.run_turn(), [(1, 0)]);
    leader.call_ms = 0;
    leader
}

#[test]
fn plain_calls_of_the_same_user_get_one_turn_after_a_slow_script() {
    let mut leader = leader_after_slow_script();
    leader.submit(4, "add");
    leader.submit(5, "read");
    assert_eq!(leader.run_turn(), [(4, 0), (5, 1)]);
    leader.submit(6, "read");
    assert_eq!(leader.run_turn(), [(2, 1), (3, 1), (6, 1)]);
}

#[test]
fn slow_plain_calls_cannot_starve_scripts() {
    let mut leader = leader_after_slow_script();
    leader.call_ms = 1000;
    for (id, expected) in [(4, 4), (5, 2), (6, 5), (7, 6), (8, 3)] {
        leader.submit(id, "read");
        assert_eq!(leader.run_turn(), [(expected, 0)]);
    }
}

#[test]
fn script_of_another_user_precedes_the_plain_calls_of_the_slow_user() {
    let mut leader = leader_after_slow_script();
    leader.submit(4, "read");
    leader.scheduler.submit(pending_call(2, 5, "script".into()));
    assert_eq!(leader.run_turn(), [(5, 0)]);
    assert_eq!(leader.run_turn(), [(4, 0), (2, 0), (3, 0)]);
}

#[test]
fn narrow_calls_get_one_turn_after_a_slow_wide_call() {
    let mut leader = Leader::new();
    leader.call_ms = 1000;
    (1..=3).for_each(|id| leader.submit(id, "wide"));
    assert_eq!(leader.run_turn(), [(1, 0)]);
    for (id, expected) in [(4, 4), (5, 2), (6, 5), (7, 6), (8, 3)] {
        leader.submit(id, "read");
        assert_eq!(leader.run_turn(), [(expected, 0)]);
    }
}

#[test]
fn narrow_calls_get_one_turn_after_wide_calls_reach_the_size_limit() {
    let mut leader = Leader::new();
    (1..=4).for_each(|id| leader.submit(id, "wide and large"));
    assert_eq!(leader.run_turn(), [(1, 0), (2, 0)]);
    leader.submit(5, "read");
    assert_eq!(leader.run_turn(), [(5, 0)]);
    assert_eq!(leader.run_turn(), [(3, 0), (4, 0)]);
}

#[test]
fn turn_rejects_only_the_large_writes_of_throttled_users() {
    let mut leader = Leader::new();
    leader.context.throttled_users.insert(UserId(1));
    for (id, user, input) in [(1, 1, "large"), (2, 2, "add"), (3, 1, "add"), (4, 2, "large")] {
        leader.submit_call(id, Call { user: UserId(user), ..call(id, input) });
    }
    assert_eq!(leader.run_turn(), [(2, 0), (3, 1), (4, 2)]);
    assert_eq!(leader.scheduler.take_results(), [(1, Err(ForwardRejection::Overloaded))]);
}

#[test]
fn only_writes_that_throttling_would_reject_are_charged() {
    for (input, charge_count) in [("add", 0), ("medium", 0), ("large", 1)] {
        let mut leader = Leader::new();
        leader.submit(1, input);
        assert_eq!(leader.start_turn().unpaced_writes.len(), charge_count, "{input}");
    }
}
