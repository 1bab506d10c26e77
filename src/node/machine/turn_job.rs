//! Executes a turn on the blocking pool, so that a slow call or disk never delays the Raft driver.
//! Only a small turn of cheap calls runs *inline*, on the driver's task.
//!
//! The job reads the store through a snapshot of the group's overlay. Together they are the state
//! after the last applied entry, for as long as no further entry is applied. The entries of earlier
//! turns may be applied in the meantime, because the job reads their writes from memory instead. If
//! any other entry is, the scheduler discards the turn.

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::store::rows::{
    KeyCounts, Modified, ReadFailed, RowState, ShardRows, Table, Value,
};
use coterie_core::collection::store::transaction::CallLimits;
use coterie_core::collection::store::working_memory::WorkingMemory;
use coterie_core::listing::{Direction, KeyRange, ListRange, Page};
use coterie_core::load::shares::UserId;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::procedure::ProcedureRegistry;
use coterie_core::shard::procedure::turn::{
    CallOutcome, MAX_CALL_REPLY_BYTES, MAX_CALL_WRITE_BYTES, TurnCall, TurnContext, TurnOutput,
    TurnResources,
};
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, KeyspaceId, Moment, ReplicaId, Revision, RowData, Term};
use coterie_storage::store::Store;

use crate::config::Limits;
use crate::context::env::run_blocking;
use crate::context::fair_semaphore::FairSemaphore;
use crate::context::tasks::NodeTasks;
use crate::context::turns::RunningTurn;
use crate::machine::calls::ShardTombstoneRuns;
use crate::machine::overlay::RowOverlay;
use crate::machine::read_limit::ReadSemaphore;
use crate::machine::turn_memory::TurnGrant;
use crate::replica::LocalNode;
use crate::replica::group_rows::GroupError;

/// The maximum number of turns that a node executes at once. The limit leaves threads free for WAL
/// commits and reads.
const MAX_CONCURRENT_TURNS: usize = 64;

/// The maximum time that a call waits for working memory. The wait also blocks the shard's other
/// calls and writes.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(2);

/// The size at which a page that is read from the store ends.
const MAX_PAGE_BYTES: u32 = 1 << 20;

/// The maximum number of calls in an inline turn.
const MAX_INLINE_CALLS: usize = 8;

/// The maximum total size of the inputs of an inline turn.
const MAX_INLINE_INPUT_BYTES: usize = 2 << 10;

/// The maximum number of applied rows that an inline turn reads.
const MAX_INLINE_ROWS: usize = 32;

/// The maximum size of an applied value that an inline turn reads.
const MAX_INLINE_VALUE_BYTES: usize = 16 << 10;

/// Where a turn is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TurnThread {
    BlockingPool,
    /// The Raft driver's task. Reads fail if they could block or exceed the inline limits.
    Inline,
}

/// A turn, with everything that it needs from its group.
pub(crate) struct TurnJob {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) term: Term,
    pub(crate) context: TurnContext,
    pub(crate) calls: Vec<TurnCall>,
    pub(crate) overlay: RowOverlay,
    pub(crate) key_counts: KeyCounts,
    /// The revision up to which tombstones may have been removed.
    pub(crate) watermark: Revision,
    /// The revision at which all older rows count as modified.
    pub(crate) version_floor: Revision,
    pub(crate) tombstone_runs: ShardTombstoneRuns,
}

/// The result of a [`TurnJob`].
pub(crate) struct FinishedTurn {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) term: Term,
    pub(crate) output: TurnOutput,
    pub(crate) tombstone_runs: ShardTombstoneRuns,
    /// The first error from reading rows.
    pub(crate) read_error: Option<GroupError>,
    /// The memory grant that covers the turn's log entries. It must be held until they are applied.
    pub(crate) grant: Arc<TurnGrant>,
}

impl FinishedTurn {
    fn record_metrics(&self, local: &LocalNode, started: Moment) {
        local.metrics.turn_seconds.observe(local.env.now().since(started));
        local.metrics.turns.inc();
        local.metrics.calls_executed.inc_by(self.output.outcomes.len() as u64);
    }
}

/// Runs the turns of all groups on a node.
pub(crate) struct TurnRunner {
    local: Arc<LocalNode>,
    tasks: Arc<NodeTasks>,
    running: FairSemaphore,
    reads: Arc<ReadSemaphore>,
    pub(crate) procedures: ProcedureRegistry,
    pub(crate) limits: CallLimits,
}

impl TurnRunner {
    pub(crate) fn new(
        local: &Arc<LocalNode>,
        tasks: &Arc<NodeTasks>,
        procedures: ProcedureRegistry,
        limits: &Limits,
    ) -> TurnRunner {
        TurnRunner {
            local: Arc::clone(local),
            tasks: Arc::clone(tasks),
            running: FairSemaphore::new(MAX_CONCURRENT_TURNS),
            reads: Arc::new(ReadSemaphore::new(
                local.admission.memory.read_concurrency(limits.max_call_value_bytes()),
            )),
            procedures,
            limits: CallLimits {
                max_key_bytes: limits.max_key_bytes,
                max_value_bytes: limits.max_call_value_bytes(),
                max_write_bytes: MAX_CALL_WRITE_BYTES,
                max_reply_bytes: MAX_CALL_REPLY_BYTES,
            },
        }
    }

    /// Executes a small turn of cheap calls on the caller's task, which saves two thread switches.
    ///
    /// Returns `None` if the job must be [spawned](Self::spawn) instead. It may have been executed
    /// in part by then, which has no effect.
    pub(crate) fn try_run_inline(&self, job: &mut TurnJob) -> Option<FinishedTurn> {
        let mut calls = job.calls.iter().map(|turn_call| &turn_call.call);
        let input_bytes: usize = calls.clone().map(|call| call.input.len()).sum();
        if job.calls.len() > MAX_INLINE_CALLS
            || input_bytes > MAX_INLINE_INPUT_BYTES
            || !calls.all(|call| self.procedures.is_cheap(call.procedure, &call.input))
        {
            return None;
        }
        let started = self.local.env.now();
        let grant = TurnGrant::new(&self.local.admission.memory, job.user());
        let turn = job.run(&self.local, &self.reads, grant, TurnThread::Inline);
        if turn.read_error.is_some() || turn.output.outcomes.is_empty() {
            job.tombstone_runs = turn.tombstone_runs;
            return None;
        }
        turn.record_metrics(&self.local, started);
        Some(turn)
    }

    /// Starts a job, and calls `deliver` with its result. Each group has at most one job per term,
    /// which bounds the number of those that wait.
    ///
    /// The job and its result are boxed, because each nested future would store its own copy.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        job: Box<TurnJob>,
        deliver: impl FnOnce(Box<FinishedTurn>) + Send + 'static,
    ) {
        let runner = Arc::clone(self);
        self.tasks.spawn(async move {
            let turn = runner.run(job).await;
            deliver(turn);
        });
    }

    /// Executes a turn. If its first call lacks memory, it is executed again with the large grant.
    async fn run(&self, job: Box<TurnJob>) -> Box<FinishedTurn> {
        let user = job.user();
        let memory = &self.local.admission.memory;
        let (mut job, mut turn) = self.execute(job, TurnGrant::new(memory, user)).await;
        if !turn.output.outcomes.is_empty() {
            return turn;
        }
        // Release the memory before waiting for more, so that turns cannot deadlock.
        turn.grant = TurnGrant::new(memory, user);
        let env = &self.local.env;
        let time_left = job.calls.first().map_or(Duration::ZERO, |first| first.call.time_left);
        let grant = tokio::select! { biased;
            grant = TurnGrant::acquire_large(memory, user) => grant,
            () = env.sleep_until(env.now() + time_left.min(MAX_MEMORY_WAIT)) => {
                turn.output.outcomes.push(CallOutcome::Rejected(Err(ForwardRejection::Overloaded)));
                return turn;
            }
        };
        job.tombstone_runs = std::mem::take(&mut turn.tombstone_runs);
        self.execute(job, grant).await.1
    }

    async fn execute(
        &self,
        mut job: Box<TurnJob>,
        grant: Arc<TurnGrant>,
    ) -> (Box<TurnJob>, Box<FinishedTurn>) {
        let _permit = self.running.acquire(job.user()).await;
        let local = Arc::clone(&self.local);
        let reads = Arc::clone(&self.reads);
        run_blocking(&*self.local.env, move || {
            let started = local.env.now();
            let turn = Box::new(job.run(&local, &reads, grant, TurnThread::BlockingPool));
            turn.record_metrics(&local, started);
            (job, turn)
        })
        .await
    }
}

impl TurnJob {
    /// Returns the user to whom the turn's resources are charged: the user of its first call.
    fn user(&self) -> UserId {
        self.calls.first().map_or(UserId::ANONYMOUS, |first| first.call.user)
    }

    /// Executes the turn. On the blocking pool, this blocks on the disk and on the procedures.
    fn run(
        &mut self,
        local: &LocalNode,
        reads: &ReadSemaphore,
        grant: Arc<TurnGrant>,
        thread: TurnThread,
    ) -> FinishedTurn {
        let TurnJob { group, replica, term, .. } = *self;
        let rows = TurnRows {
            store: &local.store,
            reads,
            overlay: &self.overlay,
            group,
            key_counts: self.key_counts,
            watermark: self.watermark,
            version_floor: self.version_floor,
            tombstone_runs: RefCell::new(std::mem::take(&mut self.tombstone_runs)),
            read_error: OnceCell::new(),
            thread,
            inline_rows: Cell::new(0),
        };
        let resources = NodeResources {
            local,
            memory: grant.working_memory(),
            turn: local.turns.register(group, local.env.now()),
            last_cpu_reading: Cell::new(None),
        };
        let output = self.context.execute(&self.calls, &rows, &resources);
        let tombstone_runs = rows.tombstone_runs.into_inner();
        let read_error = rows.read_error.into_inner();
        FinishedTurn { group, replica, term, output, tombstone_runs, read_error, grant }
    }
}

struct NodeResources<'a> {
    local: &'a LocalNode,
    memory: WorkingMemory,
    turn: RunningTurn<'a>,
    last_cpu_reading: Cell<Option<CpuReading>>,
}

/// A cached reading of the thread's CPU time. Each reading requires a system call, so it is reused
/// for up to a millisecond.
#[derive(Clone, Copy)]
struct CpuReading {
    at_ms: u64,
    cpu_ms: u64,
}

impl TurnResources for NodeResources<'_> {
    fn now_ms(&self) -> u64 {
        self.local.env.now().0 / 1000
    }

    fn cpu_ms(&self) -> u64 {
        let at_ms = self.now_ms();
        if let Some(reading) = self.last_cpu_reading.get().filter(|last| last.at_ms == at_ms) {
            return reading.cpu_ms;
        }
        let cpu_ms = self.local.env.thread_cpu_time().as_millis() as u64;
        self.last_cpu_reading.set(Some(CpuReading { at_ms, cpu_ms }));
        cpu_ms
    }

    fn set_killable(&self, call_started_ms: Option<u64>) {
        match call_started_ms {
            Some(ms) => self.turn.allow_kill(Moment::default() + Duration::from_millis(ms)),
            None => self.turn.forbid_kill(),
        }
    }

    fn is_killed(&self) -> bool {
        self.turn.is_killed()
    }

    fn memory(&self) -> &WorkingMemory {
        &self.memory
    }

    fn track_reply(&self, reply: Bytes) -> Option<Bytes> {
        self.local.admission.memory.track_value(reply).ok()
    }
}

/// The applied rows of a shard.
struct TurnRows<'a> {
    store: &'a Store,
    reads: &'a ReadSemaphore,
    overlay: &'a RowOverlay,
    group: GroupId,
    key_counts: KeyCounts,
    watermark: Revision,
    version_floor: Revision,
    tombstone_runs: RefCell<ShardTombstoneRuns>,
    read_error: OnceCell<GroupError>,
    thread: TurnThread,
    /// The number of rows that have been read inline.
    inline_rows: Cell<usize>,
}

impl TurnRows<'_> {
    fn keyspace_of(&self, table: Table) -> KeyspaceId {
        table.keyspace(self.group.keyspace)
    }

    fn read_row(&self, keyspace: KeyspaceId, key: &Key) -> Result<RowState, GroupError> {
        if self.thread == TurnThread::Inline {
            return self.read_row_inline(keyspace, key);
        }
        if let Some(record) = self.overlay.get(keyspace, key) {
            return to_row_state(record);
        }
        let _permit = self.reads.acquire();
        let record = self.store.read_monotonic(self.group.location_of(keyspace), key)?;
        record.as_ref().map_or(Ok(RowState::default()), to_row_state)
    }

    /// Reads a row without blocking. Fails with [`GroupError::NeedsPrefetch`] if that is impossible,
    /// or if the turn exceeds the inline limits.
    fn read_row_inline(&self, keyspace: KeyspaceId, key: &Key) -> Result<RowState, GroupError> {
        self.inline_rows.set(self.inline_rows.get() + 1);
        if self.inline_rows.get() > MAX_INLINE_ROWS || self.read_error.get().is_some() {
            return Err(GroupError::NeedsPrefetch);
        }
        let record = match self.overlay.get(keyspace, key) {
            Some(record) => Some(record.clone()),
            None => {
                let location = self.group.location_of(keyspace);
                let read = self.store.read_monotonic_nonblocking(location, key)?;
                read.ok_or(GroupError::NeedsPrefetch)?
            }
        };
        if record.as_ref().is_some_and(|record| record.value_len() > MAX_INLINE_VALUE_BYTES) {
            return Err(GroupError::NeedsPrefetch);
        }
        record.as_ref().map_or(Ok(RowState::default()), to_row_state)
    }

    /// Reads the first rows of a range, including tombstones.
    fn read_page(
        &self,
        keyspace: KeyspaceId,
        range: &ListRange,
    ) -> Result<Page<Option<Value>>, GroupError> {
        if self.thread == TurnThread::Inline {
            return Err(GroupError::NeedsPrefetch);
        }
        let direction = range.direction;
        let _permit = self.reads.acquire();
        let stored = self.store.list_monotonic(self.group.location_of(keyspace), range)?;
        let mut newer = direction.iterate(self.overlay.rows_in(keyspace, &range.keys)).peekable();
        let mut older = stored.rows.iter().map(|(key, record)| (key, record)).peekable();
        let mut rows = Vec::new();
        while rows.len() < range.max_rows as usize {
            let is_newer_next = newer.peek().is_some_and(|(key, _)| {
                let next_stored = older.peek().map(|(key, _)| *key);
                direction.is_within(key, next_stored.or(stored.reached.as_ref()))
            });
            let next = if is_newer_next { newer.next() } else { older.next() };
            let Some((key, record)) = next else {
                return Ok(Page { rows, reached: stored.reached.clone() });
            };
            // A row of the overlay supersedes the stored one.
            older.next_if(|(stored_key, _)| *stored_key == key);
            rows.push((key.clone(), to_row_state(record)?.value));
        }
        let reached = rows.last().map(|(key, _)| key.clone());
        Ok(Page { rows, reached })
    }

    fn keep_error(&self, error: GroupError) -> ReadFailed {
        self.read_error.get_or_init(|| error);
        ReadFailed
    }
}

impl ShardRows for TurnRows<'_> {
    fn get(&self, table: Table, key: &Key) -> Result<RowState, ReadFailed> {
        let row = self.read_row(self.keyspace_of(table), key);
        let row = row.map_err(|error| self.keep_error(error))?;
        // A tombstone up to the watermark may have been removed, so assume the latest such delete.
        let watermark = if row.value.is_some() { Revision::default() } else { self.watermark };
        let earliest = watermark.max(self.version_floor);
        let modified = match row.modified {
            Modified::At(revision) => Modified::At(revision.max(earliest)),
            Modified::Never if earliest > Revision::default() => Modified::At(earliest),
            modified => modified,
        };
        Ok(RowState { modified, ..row })
    }

    fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Value)>, ReadFailed> {
        let read_page = |keys: &KeyRange, max_rows: usize| {
            let range = ListRange {
                keys: keys.clone(),
                direction,
                max_rows: u32::try_from(max_rows).unwrap_or(u32::MAX),
                max_bytes: MAX_PAGE_BYTES,
                keys_only: false,
            };
            self.read_page(self.keyspace_of(table), &range)
        };
        let size_bytes = |value: &Value| value.bytes.len();
        let mut runs = self.tombstone_runs.borrow_mut();
        let values = runs.table_mut(table).scan(keys, direction, limit, size_bytes, read_page);
        values.map_err(|error| self.keep_error(error))
    }

    fn key_counts(&self) -> KeyCounts {
        self.key_counts
    }
}

fn to_row_state(record: &RowData) -> Result<RowState, GroupError> {
    let StoredValue { modified, value, kind, expires_at, .. } = StoredValue::from_record(record)?;
    let value = value.map(|bytes| Value { bytes, kind, expires_at });
    Ok(RowState { value, modified: Modified::At(modified) })
}
