//! Group commit: everything that is queued becomes durable by one `fdatasync`, then visible,
//! then acknowledged, in that order.
//!
//! While writes arrive one by one, each is committed at once. While they arrive in numbers, a
//! commit gathers for up to `group_commit_interval`, which costs a little latency and saves
//! most syncs. What Raft groups want written has gathered in their driver.
//! A failed write or sync is final: the log may have lost what it acknowledged before, so the node
//! acknowledges nothing more (PostgreSQL's 2018 fsync findings).

mod conflict_detection;
mod crdt_merge;
pub(crate) mod gathering;
mod queue;
mod ranking;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::config::StorageOptions;
use crate::node::context::env::{Env, run_blocking};
use crate::node::context::health::{Health, Room};
use crate::node::context::tasks::Stop;
pub(crate) use crate::node::replica::committer::crdt_merge::Pen;
use crate::node::replica::committer::crdt_merge::Settled;
use crate::node::replica::committer::gathering::{ENOUGH_WRITES, Gathering};
use crate::node::replica::committer::queue::{Batch, Origin, Outcomes, Placed, Queue, Queued};
pub(crate) use crate::node::replica::committer::queue::{Committed, Mint, ReplyTo, Submission};
use crate::node::replica::committer::ranking::Forerunners;
use crate::protocol::admission::Share;
use crate::protocol::message::{Rank, Refusal};
use crate::storage::group_log;
use crate::storage::group_log::{CommitError, GroupLogs};
use crate::storage::store::Store;
use crate::storage::wal::{LogRecord, Wal, WalError, WalStats};
use crate::telemetry::Metrics;
use crate::types::{Lsn, Moment, Row};

/// The in-memory tables may grow to this many times their limit before writes are refused.
const BACKLOG_TABLES_MAX: usize = 4;

/// Groups may fill the tables up to this in any case: one of their batches may have as much.
const GROUP_BACKLOG_BYTES_MIN: usize = 16 << 20;

/// As much of that is there in ordinary operation.
const ORDINARY_TABLES: usize = 2;

pub(crate) trait Completions: Send + Sync {
    /// Takes the outcome for `reply_to`: its submission is durable and visible, or was refused.
    fn on_committed(&self, reply_to: ReplyTo, outcome: Result<Committed, Refusal>);
}

/// The queue before the log, the log, and the tables that it stands for.
pub(crate) struct Committer {
    pub(super) env: Arc<dyn Env>,
    pub(super) options: StorageOptions,
    pub(crate) wal: Arc<Mutex<Wal>>,
    /// The log's counts after its last commit.
    wal_stats: Arc<Mutex<WalStats>>,
    /// To be locked after the log, never before.
    pub(crate) group_logs: Arc<Mutex<GroupLogs>>,
    pub(super) store: Arc<Store>,
    pen: Arc<Pen>,
    forerunners: Mutex<Forerunners>,
    pub(super) health: Arc<Health>,
    pub(super) metrics: Arc<Metrics>,
    queue: Mutex<Queue>,
    queued: Notify,
    /// Tells the feeder that the in-memory table has reached its limit.
    pub(crate) table_full: Notify,
    /// Tells the segment keeper that the log wants its next segment.
    pub(crate) segment_wanted: Notify,
}

impl Committer {
    pub(crate) fn new(
        env: Arc<dyn Env>,
        options: StorageOptions,
        (wal, group_logs): (Wal, Mutex<GroupLogs>),
        (store, pen): (Store, Pen),
        health: Arc<Health>,
    ) -> Self {
        Committer {
            env,
            options,
            wal_stats: Arc::new(Mutex::new(wal.stats())),
            wal: Arc::new(Mutex::new(wal)),
            group_logs: Arc::new(group_logs),
            store: Arc::new(store),
            pen: Arc::new(pen),
            forerunners: Mutex::default(),
            health,
            metrics: Arc::new(Metrics::default()),
            queue: Mutex::default(),
            queued: Notify::new(),
            table_full: Notify::new(),
            segment_wanted: Notify::new(),
        }
    }

    /// Queues rows that become durable together, or not at all; their outcomes go to `reply_to`.
    ///
    /// # Errors
    /// A [`Refusal`] when none of the rows was queued; `reply_to` then hears nothing.
    pub(crate) fn submit(
        &self,
        submissions: impl IntoIterator<Item = Submission>,
    ) -> Result<(), Refusal> {
        self.health.check_room(Room::ForDeletes)?;
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(Refusal::NotServing);
        }
        let backlog = self.backlog();
        if queue.bytes > self.options.wal_queue_bytes_max || backlog.used > backlog.max {
            return Err(Refusal::Overloaded);
        }
        let before = queue.records;
        let bytes_before = queue.bytes;
        let waiting = queue.waiting.len();
        for submission in submissions {
            queue.bytes += submission.cost_bytes();
            queue.records += 1;
            queue.waiting.push(Queued::Row(submission));
        }
        if let Err(refusal) = self.health.check_writable()
            && !queue.waiting[waiting..].iter().all(Queued::frees_room)
        {
            queue.waiting.truncate(waiting);
            (queue.records, queue.bytes) = (before, bytes_before);
            return Err(refusal);
        }
        self.wake(queue, before);
        Ok(())
    }

    /// Queues what groups remember and what their commands came to; single rows are not among it.
    /// A crash may leave the first few of the records. However much waits, they are queued: groups
    /// bound what they have under way, and keep to [`Committer::group_backlog`].
    ///
    /// # Errors
    /// [`Refusal::LogFailed`], or [`Refusal::NotServing`] once the node has stopped, when nothing
    /// was queued; `reply_to` then hears nothing.
    pub(crate) fn submit_group(
        &self,
        records: Vec<LogRecord>,
        reply_to: ReplyTo,
    ) -> Result<(), Refusal> {
        let placed = |record: &LogRecord| !matches!(record, LogRecord::Row(_));
        debug_assert!(records.iter().all(placed), "a single row has no partition here");
        if self.health.is_failed() {
            return Err(Refusal::LogFailed);
        }
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(Refusal::NotServing);
        }
        let before = queue.records;
        queue.records += records.len();
        queue.has_gathered = true;
        queue.waiting.push(Queued::Groups(records, reply_to));
        self.wake(queue, before);
        Ok(())
    }

    /// Lets go of the queue. Wakes the task that commits, if what came since there were so many
    /// records is a reason to.
    fn wake(&self, queue: MutexGuard<'_, Queue>, before: usize) {
        let has_enough = before < ENOUGH_WRITES && has_enough(&queue);
        drop(queue);
        if before == 0 || has_enough {
            self.queued.notify_one();
        }
    }

    /// How full the queue is, and the tables beyond those that come and go all the time: the one
    /// that is filled, and the one that is fed from.
    pub(crate) fn fill(&self) -> (Share, Share) {
        let used = self.queue.lock().bytes;
        let max = self.options.wal_queue_bytes_max;
        let ordinary = self.options.memtable_bytes_max.saturating_mul(ORDINARY_TABLES);
        let Share { used: held, max: held_max } = self.backlog();
        let tables = Share { used: held.saturating_sub(ordinary), max: held_max - ordinary };
        (Share { used, max }, tables)
    }

    /// Bytes of rows that wait for the engine, and the bytes from which on writes are refused.
    fn backlog(&self) -> Share {
        let max = self.options.memtable_bytes_max.saturating_mul(BACKLOG_TABLES_MAX);
        Share { used: self.store.active_bytes() + self.store.frozen_bytes(), max }
    }

    /// Bytes of rows that wait for the engine, and the bytes from which on groups take no more.
    pub(crate) fn group_backlog(&self) -> Share {
        let Share { used, max } = self.backlog();
        Share { used, max: max.max(GROUP_BACKLOG_BYTES_MIN) }
    }

    pub(crate) fn queued_records(&self) -> usize {
        self.queue.lock().records
    }

    /// Commits what is queued, group by group, until asked to stop and the queue is empty.
    pub(crate) async fn run(&self, completions: Arc<dyn Completions>, mut stop: Stop) {
        let mut gathering = Gathering::default();
        loop {
            let waiting = std::mem::take(&mut *self.queue.lock()).waiting;
            if waiting.is_empty() {
                if stop.is_requested() && self.close() {
                    return;
                }
                tokio::select! { biased;
                    () = self.queued.notified() => {}
                    () = stop.requested() => {}
                }
                self.gather(&gathering).await;
                continue;
            }
            let began = self.env.now();
            let batch = self.without_expired(waiting, &*completions);
            gathering.note_commit(batch.placed.len(), began);
            self.commit(batch, &*completions).await;
            if self.queued_records() > 0 {
                self.gather(&gathering).await;
            }
        }
    }

    async fn gather(&self, gathering: &Gathering) {
        while !has_enough(&self.queue.lock())
            && let Some(until) = self.gathers_until(gathering)
        {
            tokio::select! { biased;
                () = self.queued.notified() => {}
                () = self.env.sleep_until(until) => {}
            }
        }
    }

    /// Until when the next commit waits for more writes, unless enough have come; `None` if it does
    /// not wait.
    pub(crate) fn gathers_until(&self, gathering: &Gathering) -> Option<Moment> {
        let until = gathering.until(self.options.group_commit_interval);
        until.filter(|until| self.env.now() < *until)
    }

    /// Takes nothing more, if nothing waits: whoever is not told so would wait for ever.
    fn close(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.closed = queue.waiting.is_empty();
        queue.closed
    }

    async fn commit(&self, mut batch: Batch, completions: &dyn Completions) {
        let replies = std::mem::take(&mut batch.replies);
        let mut outcome = match batch.records.is_empty() {
            true => Ok(Outcomes::default()),
            false => self.commit_records(batch).await,
        };
        for (at, reply_to) in replies.into_iter().enumerate() {
            let done = outcome.as_mut().map_err(|refusal| *refusal);
            completions.on_committed(reply_to, done.and_then(|outcomes| outcomes.of(at)));
        }
    }

    /// The log's sizes and counts. Does not wait for a commit, whose disk may hang.
    pub(crate) fn wal_stats(&self) -> WalStats {
        self.wal.try_lock().map_or_else(|| *self.wal_stats.lock(), |wal| wal.stats())
    }

    async fn commit_records(&self, batch: Batch) -> Result<Outcomes, Refusal> {
        let Batch { records, placed, .. } = batch;
        let wal = Arc::clone(&self.wal);
        let group_logs = Arc::clone(&self.group_logs);
        let store = Arc::clone(&self.store);
        let pen = Arc::clone(&self.pen);
        let env = Arc::clone(&self.env);
        let sync_time = self.metrics.wal_sync_seconds.clone();
        let stats = Arc::clone(&self.wal_stats);
        let job = move || {
            // All that was committed before is visible, and nothing of this commit yet.
            let met = conflict_detection::versions_met(&store, &records, &placed);
            let settled = crdt_merge::settle((&store, &pen), records, placed);
            let mut wal = wal.lock();
            let outcome = (!settled.records.is_empty()).then(|| {
                let began = env.now();
                let outcome = group_log::commit(&mut wal, &group_logs, &settled.records);
                sync_time.observe(env.now().since(began));
                outcome
            });
            *stats.lock() = wal.stats();
            (outcome, settled, wal.wants_segment(), met)
        };
        let (outcome, settled, wants_segment, met) = run_blocking(&*self.env, job).await;
        if wants_segment {
            self.segment_wanted.notify_one();
        }
        let Settled { records, placed, outcomes: joined, broken } = settled;
        if let Some(error) = broken {
            self.health.fail(format!("the storage engine failed: {error}"));
        }
        let mut ranks = BTreeMap::new();
        if let Some(outcome) = outcome {
            let last_lsn = self.judge(outcome)?;
            self.forerunners.lock().note_seen(&placed, &met, self.pen.time_ms());
            ranks = self.publish(last_lsn, records, placed).await;
        }
        Ok(Outcomes { met, ranks, joined })
    }

    /// Makes a batch of what waits; refuses the rows that came too late.
    fn without_expired(&self, waiting: Vec<Queued>, completions: &dyn Completions) -> Batch {
        let now = self.env.now();
        let mut batch = Batch::default();
        batch.records.reserve(waiting.len());
        for queued in waiting {
            match queued {
                Queued::Row(late) if late.expires < now => {
                    completions.on_committed(late.reply_to, Err(Refusal::Expired));
                }
                Queued::Row(submission) => batch.add_row(submission),
                Queued::Groups(records, reply_to) => {
                    batch.records.extend(records);
                    batch.replies.push(reply_to);
                }
            }
        }
        batch
    }

    /// Makes what is durable visible. How the rows of writers stand that are not the newest of
    /// their keys, by reply.
    async fn publish(
        &self,
        last_lsn: Lsn,
        records: Vec<LogRecord>,
        placed: Vec<Placed>,
    ) -> BTreeMap<usize, Rank> {
        self.metrics.wal_commits.inc();
        self.metrics.wal_records.inc_by(records.len() as u64);
        for record in &records {
            match record {
                LogRecord::DropKeyspace(keyspace) => {
                    self.store.drop_keyspace(*keyspace, self.env.now());
                }
                LogRecord::DropPartition(keyspace, partition) => {
                    self.store.drop_partition((*keyspace, *partition), self.env.now());
                }
                _ => {}
            }
        }
        let rows = outcome_of(records, placed);
        let now_ms = self.pen.time_ms();
        let contenders = ranking::contenders(&rows, now_ms);
        let rows = rows.into_iter().map(|(placed, row)| (placed.partition, row));
        let outranked = self.store.publish(last_lsn, rows, self.env.now());
        if self.store.active_bytes() >= self.options.memtable_bytes_max {
            self.table_full.notify_one();
        }
        let (doubtful, mut ranked) = ranking::rank(contenders, outranked);
        if !doubtful.is_empty() {
            let store = Arc::clone(&self.store);
            let looked_up = move || ranking::look_up(&store, doubtful);
            ranked.extend(run_blocking(&*self.env, looked_up).await);
        }
        self.forerunners.lock().settle(ranked, self.health.is_rebuilding(), now_ms)
    }

    fn judge(&self, outcome: Result<Lsn, CommitError>) -> Result<Lsn, Refusal> {
        outcome.map_err(|error| match error {
            CommitError::Wal(WalError::DiskFull) => {
                self.health.set_room(Room::None);
                self.segment_wanted.notify_one();
                Refusal::DiskFull
            }
            // Files are closed all the time; whoever asks again finds room in the next segment.
            CommitError::Wal(WalError::NoFileLeft) => Refusal::Overloaded,
            error => {
                self.health.fail(format!("the write-ahead log failed: {error}"));
                Refusal::InDoubt
            }
        })
    }
}

/// Whether a commit need not wait for more. A driver of groups adds nothing to a batch that
/// it has handed over, and makes the next one only once that is durable: a wait would save no sync.
fn has_enough(queue: &Queue) -> bool {
    queue.has_gathered || queue.records >= ENOUGH_WRITES
}

/// The rows that records come to, in order: a partition that is dropped takes those before it
/// along.
fn outcome_of(records: Vec<LogRecord>, placed: Vec<Placed>) -> Vec<(Placed, Row)> {
    let together = |(partition, row)| {
        let origin = Origin::Other;
        let reply = 0;
        let seen = None;
        let mint = None;
        (Placed { partition, origin, reply, seen, mint }, row)
    };
    let mut placed = placed.into_iter();
    let mut rows = Vec::with_capacity(records.len());
    for record in records {
        match record {
            LogRecord::Row(row) => rows.extend(placed.next().map(|it| (it, row))),
            LogRecord::Rows(all) => rows.extend(all.into_iter().map(together)),
            LogRecord::DropPartition(keyspace, partition) => {
                rows.retain(|(at, row)| (row.keyspace, at.partition) != (keyspace, partition));
            }
            LogRecord::DropKeyspace(_) | LogRecord::Group(_) => {}
        }
    }
    rows
}
