//! Executes the calls of one turn in order, and turns their writes into log entries.
//!
//! Each call sees the writes of the earlier calls in its turn. The entries are therefore valid only
//! as a sequence that directly follows the state that the turn has read, which the
//! [scheduler](crate::shard::procedure::scheduler) ensures.
//!
//! If a reply is too large to cache, a retry fails with an error that says that the call was
//! applied.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use crate::cluster::access::Permission;
use crate::cluster::system::lifecycle::Access;
use crate::collection::store::rows::{PendingRows, ShardRows, Table, WriteSet};
use crate::collection::store::transaction::{
    AbortReason, CallEffects, CallEnvironment, CallLimits, ShardTransaction,
};
use crate::collection::store::working_memory::WorkingMemory;
use crate::listing::KeyRange;
use crate::load::disk_space::DiskSpace;
use crate::load::quota::QuotaSpace;
use crate::load::recent_reads::RecentReads;
use crate::load::shares::UserId;
use crate::plant;
use crate::ring::Partitioning;
use crate::shard::ForwardRejection;
use crate::shard::command::{Command, Operation, TxnOps, max_cached_call_reply_bytes};
use crate::shard::procedure::call::{Call, CallResponse};
use crate::shard::procedure::session_tags::SessionTags;
use crate::shard::procedure::unapplied::{MAX_UNAPPLIED_BYTES, TurnEffects, UnappliedRows};
use crate::shard::procedure::waits::{AwaitedKeys, WaitKey};
use crate::shard::procedure::{ProcedureId, ProcedureOutput, ProcedureRegistry};
use crate::types::{Key, PartitionId, Timestamp};

/// The maximum cost of one call's writes.
pub const MAX_CALL_WRITE_BYTES: usize = 12 << 20;

/// The maximum size of a call's reply, which must fit into one message between nodes.
pub const MAX_CALL_REPLY_BYTES: usize = 28 << 20;

/// The maximum size of a call's writes and reply together. A reply that does not fit is not
/// replicated, so a retry cannot return it.
const MAX_ENTRY_BYTES: usize = 13 << 20;

/// A turn ends once its entries and replies reach this size. Together with one more entry of the
/// maximum size and the unapplied turns, they stay below Raft's limit on uncommitted entries.
const MAX_TURN_BYTES: usize = 2 << 20;

/// A turn ends once it has run for this long, because it delays the group's other proposals.
const MAX_TURN_TIME_MS: u64 = 50;

/// Write pacing charges a call by the size of its input. A throttled user's call may therefore
/// write only this many bytes for each byte of input, plus [`UNPACED_WRITE_BYTES`].
const MAX_WRITE_AMPLIFICATION: usize = 256;

/// The number of bytes that any call may write while storage is behind, regardless of its input.
const UNPACED_WRITE_BYTES: usize = 32 << 10;

/// A call that is part of a turn.
#[derive(Clone, Debug)]
pub struct TurnCall {
    /// The request.
    pub call: Arc<Call>,
    /// Whether the call is parked if it cannot make progress.
    pub may_wait: bool,
    /// The keys whose writes have woken the call. Empty unless the call was parked.
    pub woken_by: Vec<WaitKey>,
}

/// The time of a turn, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct TurnTime {
    /// The group's time once the entries before the turn are applied.
    pub applied_ms: u64,
    /// The time that the members' clocks confirm, if enough of them are known.
    pub confirmed_ms: Option<u64>,
    /// The time from which new TTLs count. It is only an estimate without a confirmed time.
    pub ttl_start_ms: u64,
}

/// The shard's state, other than its applied rows, that all calls of a turn share.
#[derive(Clone, Debug)]
pub struct TurnContext {
    /// The procedures that calls may name.
    pub procedures: ProcedureRegistry,
    /// The division of the keyspace into shards.
    pub partitioning: Partitioning,
    /// The shard that executes the turn.
    pub shard: PartitionId,
    /// The writes of the earlier turns that are not applied yet, oldest first.
    pub unapplied_writes: Vec<Arc<WriteSet>>,
    /// The keys that prepared transactions lock, and whether each lock also blocks reads.
    pub locks: BTreeMap<Key, bool>,
    /// The keys that calls outside of this turn wait for.
    pub awaited_keys: AwaitedKeys,
    /// The time.
    pub time: TurnTime,
    /// The limits of each call.
    pub limits: CallLimits,
    /// Whether the access level rejects all writes.
    pub is_read_only: bool,
    /// The level of free disk space, which determines the writes that are accepted.
    pub disk_space: DiskSpace,
    /// The writes that the keyspace's quota allows.
    pub quota_space: QuotaSpace,
    /// The table in which reads are recorded, if the keyspace is a cache.
    pub recent_reads: Option<Arc<RecentReads>>,
    /// The users whose calls may not write far more than their input, because storage is far behind
    /// and they have exceeded their rate of such writes.
    pub throttled_users: BTreeSet<UserId>,
    /// The seed for the calls' random numbers. It must be unpredictable, because the hash keys of
    /// collections are derived from it.
    pub seed: u128,
}

/// The node's resources that a turn uses.
pub trait TurnResources {
    /// Returns the monotonic time in milliseconds.
    fn now_ms(&self) -> u64;

    /// Returns the CPU time of the turn's thread in milliseconds.
    fn cpu_ms(&self) -> u64;

    /// Marks the running call as killable, or as not killable if `call_started_ms` is `None`.
    ///
    /// `call_started_ms` is the call's start time on the clock of [`Self::now_ms`].
    fn set_killable(&self, call_started_ms: Option<u64>);

    /// Returns whether the call has been killed since it was last marked as killable.
    fn is_killed(&self) -> bool;

    /// Returns the turn's working memory.
    fn memory(&self) -> &WorkingMemory;

    /// Charges a reply to the memory budget until it is dropped. Returns `None` if it does not fit.
    fn track_reply(&self, reply: Bytes) -> Option<Bytes>;
}

/// What a turn did with one call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call is complete. The response must wait until the turn is committed or confirmed.
    Executed {
        /// The response to the caller.
        response: CallResponse,
        /// The encoded command to propose, if the call needs a log entry.
        entry: Option<Bytes>,
    },
    /// The call had no effect, and the caller can be notified immediately.
    Rejected(Result<CallResponse, ForwardRejection>),
    /// The call cannot make progress until one of these keys is written.
    Blocked(Vec<WaitKey>),
    /// The call was woken but not executed, because an earlier call is blocked on the same keys.
    StillBlocked,
    /// The call counted the keys on top of unapplied turns, so its result may be wrong. It had no
    /// effect, and must be executed again once the whole log is applied.
    NeedsAppliedLog,
}

/// The result of a turn.
#[derive(Clone, Debug, Default)]
pub struct TurnOutput {
    /// The outcomes of the calls that were executed, in order. The remaining calls were skipped
    /// because the turn reached its size or time limit, ran out of memory, or ended with
    /// [`CallOutcome::NeedsAppliedLog`]. The list is empty only if the turn ran out of memory.
    pub outcomes: Vec<CallOutcome>,
    /// The keys on which a call was blocked, and that no later call has written.
    pub exhausted_keys: BTreeSet<WaitKey>,
    /// Set if the turn reached its time or size limit.
    pub slow_call: Option<SlowCall>,
    /// The user of each call that wrote more than a [throttled user](TurnContext::throttled_users)
    /// may, and the bytes of its entry that write pacing does not account for.
    pub unpaced_writes: Vec<(UserId, usize)>,
    /// The changes that the turn's entries make. `None` if there are no entries, or if they are so
    /// large that the next turn must wait until they are applied.
    pub effects: Option<TurnEffects>,
}

/// The call that was running when a turn reached its time or size limit.
#[derive(Clone, Copy, Debug)]
pub struct SlowCall {
    /// The user of the call.
    pub user: UserId,
    /// Whether its procedure reports that it [may be slow](ProcedureRegistry::may_be_slow).
    pub was_expected: bool,
    /// Its [width](ProcedureRegistry::width).
    pub width: usize,
}

impl TurnContext {
    /// Executes `calls` against the applied `rows` and the unapplied writes, until all are done or
    /// the turn reaches a limit.
    pub fn execute(
        &self,
        calls: &[TurnCall],
        rows: &dyn ShardRows,
        resources: &dyn TurnResources,
    ) -> TurnOutput {
        let rows = UnappliedRows::new(rows, &self.unapplied_writes);
        let mut turn = Turn {
            context: self,
            rows: &rows,
            resources,
            call_seed: self.seed,
            writes: WriteSet::default(),
            exhausted_keys: BTreeSet::new(),
            sessions: SessionTags::default(),
            unpaced_writes: Vec::new(),
            entry_count: 0,
            entry_bytes: 0,
            bytes: 0,
            is_time_logged: self.time_ms() == self.time.applied_ms,
        };
        let mut outcomes = Vec::with_capacity(calls.len());
        let mut retained = resources.memory().new_reservation();
        let started_ms = resources.now_ms();
        let mut now_ms = started_ms;
        let mut slow_call = None;
        for call in calls {
            // Reserve memory for two copies of the earlier calls' writes: their log entries, and
            // the write set that this call reads.
            if retained.resize(2 * turn.writes.cost_bytes()).is_err() {
                break;
            }
            let outcome = turn.run_call(call, now_ms);
            if resources.memory().is_unavailable() {
                break;
            }
            outcomes.push(outcome);
            now_ms = resources.now_ms();
            let is_used_up =
                now_ms >= started_ms + MAX_TURN_TIME_MS || turn.bytes >= MAX_TURN_BYTES;
            slow_call = is_used_up.then(|| SlowCall {
                user: call.call.user,
                was_expected: self.procedures.may_be_slow(call.call.procedure, &call.call.input),
                width: self.procedures.width(call.call.procedure, &call.call.input),
            });
            if is_used_up || rows.has_miscounted_keys() {
                break;
            }
        }
        let Turn {
            writes, exhausted_keys, sessions, unpaced_writes, entry_count, entry_bytes, ..
        } = turn;
        let bytes = entry_bytes + writes.cost_bytes();
        let effects = (entry_count > 0 && bytes < MAX_UNAPPLIED_BYTES).then(|| TurnEffects {
            writes: Arc::new(writes),
            sessions,
            time_ms: self.time_ms(),
            entry_count,
            bytes,
        });
        TurnOutput { outcomes, exhausted_keys, slow_call, unpaced_writes, effects }
    }

    /// Returns the group's time once an entry of this turn is applied.
    fn time_ms(&self) -> u64 {
        self.time.time_ms()
    }
}

impl TurnTime {
    /// Returns the group's time once an entry with this time is applied.
    pub fn time_ms(self) -> u64 {
        self.applied_ms.max(self.confirmed_ms.unwrap_or(0))
    }
}

/// A turn that is being executed.
struct Turn<'a> {
    context: &'a TurnContext,
    rows: &'a UnappliedRows<'a>,
    resources: &'a dyn TurnResources,
    /// The seed of the latest call. Calls can have consecutive seeds, because they see only hashes
    /// of them.
    call_seed: u128,
    /// The writes of the calls so far.
    writes: WriteSet,
    exhausted_keys: BTreeSet<WaitKey>,
    /// The sessions in which the entries so far cache a reply.
    sessions: SessionTags,
    unpaced_writes: Vec<(UserId, usize)>,
    entry_count: u64,
    entry_bytes: usize,
    /// The size of the entries and replies so far.
    bytes: usize,
    /// Whether the turn's time is in the log, or in one of the turn's entries.
    is_time_logged: bool,
}

impl Turn<'_> {
    fn run_call(&mut self, turn_call: &TurnCall, started_ms: u64) -> CallOutcome {
        let TurnCall { call, may_wait, woken_by } = turn_call;
        if !woken_by.is_empty() && woken_by.iter().all(|key| self.exhausted_keys.contains(key)) {
            return CallOutcome::StillBlocked;
        }
        let result = self.run_procedure(call, started_ms);
        if self.rows.has_miscounted_keys() {
            return CallOutcome::NeedsAppliedLog;
        }
        let (output, effects) = match result {
            Ok(result) => result,
            Err(rejection) => return CallOutcome::Rejected(rejection),
        };
        if *may_wait && !output.wait_for.is_empty() && effects.writes.is_empty() {
            self.exhausted_keys.extend(output.wait_for.iter().cloned());
            return CallOutcome::Blocked(output.wait_for);
        }
        let Some(reply) = self.resources.track_reply(output.reply) else {
            return CallOutcome::Rejected(Err(ForwardRejection::Overloaded));
        };
        let CallEffects { writes, saw_expired_value } = effects;
        let must_fence_attempts = call.is_retry && call.session.is_some();
        let is_logged = !writes.is_empty() || must_fence_attempts;
        let entry = if is_logged {
            self.add_writes(&writes);
            let is_unpaced = is_unpaced_write(call, &writes);
            let entry = self.encode_effects(call, writes, &reply);
            if is_unpaced {
                let bytes = entry.len().saturating_sub(paced_bytes(call));
                self.unpaced_writes.push((call.user, bytes));
            }
            Some(entry)
        } else if saw_expired_value && !self.is_time_logged {
            Some(self.encode_entry(Command::new(Operation::Write(TxnOps::new()))))
        } else {
            None
        };
        self.bytes += reply.len() + entry.as_ref().map_or(0, Bytes::len);
        CallOutcome::Executed { response: CallResponse::Replied { reply, is_logged }, entry }
    }

    /// Runs the call's procedure. Fails with the response for the caller if the call is aborted.
    fn run_procedure(
        &mut self,
        call: &Call,
        started_ms: u64,
    ) -> Result<(ProcedureOutput, CallEffects), Result<CallResponse, ForwardRejection>> {
        let context = self.context;
        let procedure = context.procedures.get(call.procedure).ok_or(Ok(CallResponse::Failed))?;
        let resources = self.resources;
        let environment = Environment {
            context,
            call,
            resources,
            started_ms,
            first_cpu_ms: OnceCell::new(),
            has_read_ttl_start: Cell::new(false),
        };
        let rows: &dyn ShardRows = &PendingRows { base: self.rows, writes: &self.writes };
        plant!(TurnIgnoresEarlierCalls, let rows = self.rows as &dyn ShardRows);
        let _scope = resources.memory().enter_scope();
        self.call_seed = self.call_seed.wrapping_add(1);
        let mut transaction = ShardTransaction::new(rows, &environment, self.call_seed);
        // A panic leaves no shared state behind, because a procedure changes only its transaction.
        let execute = AssertUnwindSafe(|| procedure.execute(&call.input, &mut transaction));
        let output = catch_unwind(execute).or(Err(Ok(CallResponse::Failed)))?;
        let effects = transaction.finish().map_err(|reason| match reason {
            AbortReason::ReadFailed => Err(ForwardRejection::Storage),
            AbortReason::Locked(key) => Ok(CallResponse::Locked(key)),
            AbortReason::ReadOnly => Err(ForwardRejection::Restricted(Access::ReadOnly)),
            AbortReason::DiskFull => Err(ForwardRejection::DiskFull),
            AbortReason::QuotaExceeded => Err(ForwardRejection::QuotaExceeded),
            AbortReason::EvictionBehind => Err(ForwardRejection::EvictionBehind),
            AbortReason::MemoryUnavailable => Err(ForwardRejection::Overloaded),
        })?;
        if context.throttled_users.contains(&call.user) && is_unpaced_write(call, &effects.writes) {
            return Err(Err(ForwardRejection::Overloaded));
        }
        let mut values = effects.writes.table(Table::Keys).values().flatten();
        if context.time.confirmed_ms.is_none()
            && environment.has_read_ttl_start.get()
            && values.any(|value| value.expires_at.is_some())
        {
            return Err(Err(ForwardRejection::TimeUnconfirmed));
        }
        Ok((output, effects))
    }

    /// Makes a call's writes visible to the later calls.
    fn add_writes(&mut self, writes: &WriteSet) {
        self.writes.extend(writes);
        for key in writes.table(Table::Keys).keys() {
            while let Some(found) =
                self.exhausted_keys.range(WaitKey::range_of(key)).next().cloned()
            {
                self.exhausted_keys.remove(&found);
            }
        }
    }

    fn encode_effects(&mut self, call: &Call, writes: WriteSet, reply: &Bytes) -> Bytes {
        let max_value_bytes = self.context.limits.max_value_bytes.try_into().unwrap_or(u32::MAX);
        let is_cached = call.session.is_some()
            && reply.len() <= max_cached_call_reply_bytes(max_value_bytes)
            && reply.len() + writes.cost_bytes() <= MAX_ENTRY_BYTES;
        let operation = Operation::Effects { writes, reply: is_cached.then(|| reply.clone()) };
        let session = call.session;
        self.sessions.insert(session);
        self.encode_entry(Command { session, max_value_bytes, ..Command::new(operation) })
    }

    fn encode_entry(&mut self, command: Command) -> Bytes {
        self.is_time_logged = true;
        let TurnTime { confirmed_ms, ttl_start_ms, .. } = self.context.time;
        let timestamp = Timestamp::from_wall_ms(confirmed_ms.unwrap_or(0));
        let entry = Command { timestamp, ttl_start_ms, ..command }.encode();
        self.entry_count += 1;
        self.entry_bytes += entry.len();
        entry
    }
}

/// Returns the number of written bytes that write pacing accounts for when it admits `call`.
fn paced_bytes(call: &Call) -> usize {
    MAX_WRITE_AMPLIFICATION * call.input.len()
}

/// Returns whether the `writes` of `call` are subject to the rate limit on rewrites.
///
/// The same test must decide which calls are charged and which are rejected. If calls were charged
/// but never rejected, their user's debt could grow without bound.
fn is_unpaced_write(call: &Call, writes: &WriteSet) -> bool {
    // The leader's own calls have no session, and are throttled before they are queued.
    call.session.is_some() && writes.cost_bytes() > UNPACED_WRITE_BYTES + paced_bytes(call)
}

/// The environment of one call.
struct Environment<'a> {
    context: &'a TurnContext,
    call: &'a Call,
    resources: &'a dyn TurnResources,
    started_ms: u64,
    /// The thread's CPU time when the call first requested it. It is read lazily, to save most
    /// calls a system call.
    first_cpu_ms: OnceCell<u64>,
    /// Whether the call may have started a TTL, which requires a confirmed time.
    has_read_ttl_start: Cell<bool>,
}

impl CallEnvironment for Environment<'_> {
    fn time_ms(&self) -> u64 {
        self.context.time_ms()
    }

    fn ttl_start_ms(&self) -> u64 {
        self.has_read_ttl_start.set(true);
        self.context.time.ttl_start_ms.max(self.time_ms())
    }

    fn limits(&self) -> CallLimits {
        self.context.limits
    }

    fn memory(&self) -> &WorkingMemory {
        self.resources.memory()
    }

    fn owns_key(&self, key: &Key) -> bool {
        let partitioning = self.context.partitioning;
        partitioning.partition_count() == 1
            || partitioning.partition_for_key(key) == self.context.shard
    }

    fn is_only_shard(&self) -> bool {
        self.context.partitioning.partition_count() == 1
    }

    fn is_allowed(&self, permission: Permission, key: &Key) -> bool {
        self.call.permissions.allows(permission, key)
    }

    fn is_locked(&self, key: &Key, is_write: bool) -> bool {
        plant!(CallsIgnoreLocks, return false);
        self.context.locks.get(key).is_some_and(|blocks_reads| is_write || *blocks_reads)
    }

    fn keys_locked_against_reads(&self, keys: &KeyRange) -> Vec<Key> {
        let locked = self.context.locks.keys();
        locked.filter(|key| keys.contains(key) && self.is_locked(key, false)).cloned().collect()
    }

    fn is_awaited(&self, key: &Key) -> bool {
        self.context.awaited_keys.contains(key)
    }

    fn is_read_only(&self) -> bool {
        self.context.is_read_only
    }

    fn disk_space(&self) -> DiskSpace {
        self.context.disk_space
    }

    fn quota_space(&self) -> QuotaSpace {
        match self.call.procedure {
            // These calls are what frees space, even if one of them only records its progress.
            ProcedureId::RECLAIM_GARBAGE | ProcedureId::EVICT_KEYS => QuotaSpace::Available,
            _ => self.context.quota_space,
        }
    }

    fn recent_reads(&self) -> Option<&RecentReads> {
        self.context.recent_reads.as_deref()
    }

    fn elapsed_ms(&self) -> u64 {
        self.resources.now_ms().saturating_sub(self.started_ms)
    }

    fn cpu_ms(&self) -> u64 {
        let cpu_ms = self.resources.cpu_ms();
        cpu_ms.saturating_sub(*self.first_cpu_ms.get_or_init(|| cpu_ms))
    }

    fn set_killable(&self, is_killable: bool) {
        self.resources.set_killable(is_killable.then_some(self.started_ms));
    }

    fn is_killed(&self) -> bool {
        self.resources.is_killed()
    }
}
