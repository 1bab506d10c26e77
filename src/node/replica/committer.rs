//! Group commit. Queued writes are first made durable with one `fdatasync`, then made visible to
//! reads, and finally acknowledged.
//!
//! A write passes three stages, which work on different batches at the same time:
//!
//! 1. *Merge.* CRDT rows are merged in parallel, so that a large record delays no other write.
//! 2. *Log.* One batch at a time is written to the WAL and synced.
//! 3. *Publish.* The previous batch is inserted into the memtable and acknowledged.
//!
//! An acknowledged write survives a power loss, and every later read sees it. No reply depends on
//! a write that is still being logged.
//!
//! With few concurrent writers, each write is committed immediately. With many, a commit waits
//! briefly for more writes, which adds a little latency and avoids most syncs. Raft records do not
//! wait, because the Raft driver has already batched them.
//!
//! A failed WAL write or sync is fatal. After such a failure, the WAL may have lost acknowledged
//! data (as PostgreSQL found in 2018 for failed `fsync` calls), so the node acknowledges no further
//! writes.

mod atomic;
pub(crate) mod batching;
mod conflict_detection;
mod crdt_merge;
mod held;
mod hot_rows;
mod patches;
mod queue;
mod ranking;
mod reaped;
pub(crate) mod recent_rows;
mod recent_versions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::load::admission::Utilization;
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::write_control::{WritePressure, projected_memtable_bytes};
use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{Lsn, PartitionId, Row};
use coterie_storage::StorageOptions;
use coterie_storage::group_log;
use coterie_storage::group_log::{CommitError, GroupLogs};
use coterie_storage::log_archive::LogArchive;
use coterie_storage::store::{Store, SupersededRow};
use coterie_storage::wal::{SegmentPreparer, Wal, WalError, WalRecord, WalStats};
use futures_util::future::{join, join_all};
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::sync::Notify;

use crate::config::memory::MAX_BACKLOG_MEMTABLES;
use crate::context::env::{Env, run_blocking};
use crate::context::health::NodeHealth;
use crate::context::progress::idle;
use crate::context::tasks::StopSignal;
use crate::replica::changed_rows::ChangedRows;
use crate::replica::committer::batching::{GroupCommitPacer, TARGET_BATCH_WRITES};
pub(crate) use crate::replica::committer::crdt_merge::DotGenerator;
use crate::replica::committer::crdt_merge::{StoredRecords, merge_batch, prefetch_small_merge};
use crate::replica::committer::held::HeldEntries;
use crate::replica::committer::hot_rows::HotRows;
pub(crate) use crate::replica::committer::queue::{
    ClientCrdtUpdate, CommittedWrite, ReplyTo, RowSubmission,
};
use crate::replica::committer::queue::{
    CommitQueue, QueueEntry, QueuedRow, RowStatus, count_writes, reject_expired_rows, row_bytes,
};
pub(crate) use crate::replica::committer::reaped::ReapedRows;
use crate::replica::committer::recent_rows::{RecentRows, RowHash};
use crate::replica::committer::recent_versions::RecentVersions;
use crate::replica::journal::{Journal, StagedLogs};
use crate::replica::write_limits::WriteLimits;
use crate::telemetry::Metrics;

/// The minimum value of the limit that [`Committer::unflushed_bytes_utilization_for_raft`] returns.
///
/// Raft groups stop accepting writes when the unflushed memtable data reaches that limit. A single
/// batch of Raft writes can be as large as this constant, so the limit must not be lower.
const MIN_GROUP_BACKLOG_BYTES: usize = 16 << 20;

/// The number of memtables in normal operation: one active and one being flushed.
const NORMAL_MEMTABLES: usize = 2;

/// The three lists that rotate between the queue and the commits in progress shrink back to this
/// many entries after a large commit. Each list then takes about 256 KiB.
const MAX_RETAINED_QUEUE_ENTRIES: usize = 1024;

/// The number of concurrent merges in partitions with a hot row, and also in all others.
const MERGES_PER_CLASS: usize = 2;

/// Receives the outcome of each write that was submitted to the commit queue.
pub(crate) trait CommitListener: Send + Sync {
    /// Delivers the outcome of a write to `reply_to`. `Ok` means that the write is durable and
    /// visible to reads, and `Err` gives the reason why it failed.
    fn on_committed(&self, reply_to: ReplyTo, outcome: Result<CommittedWrite, ReplicaRejection>);
}

/// The recovered WAL, and the Raft logs that are built from it.
pub(crate) struct Logs {
    pub(crate) wal: Wal,
    pub(crate) group_logs: Mutex<GroupLogs>,
    pub(crate) archive: LogArchive,
}

/// A batch between the log stage and the publish stage.
struct LoggedBatch {
    entries: Vec<QueueEntry>,
    journal: StagedLogs,
    /// The result of [`Committer::write_to_wal`].
    written: Result<Option<Lsn>, ReplicaRejection>,
}

/// The state of the publish stage.
struct Publisher {
    completions: Arc<dyn CommitListener>,
    /// The batch to publish next.
    logged: Option<LoggedBatch>,
    held: HeldEntries,
    is_stopping: bool,
    /// Empty lists for later batches.
    spare_lists: Vec<Vec<QueueEntry>>,
}

/// The write path of a node: the commit queue, the WAL and the store.
pub(crate) struct Committer {
    pub(super) env: Arc<dyn Env>,
    pub(super) options: StorageOptions,
    write_limits: Mutex<WriteLimits>,
    /// The WAL. Its lock is held during syncs, so an async task must not wait for it: a stalled disk
    /// would then block a worker thread of the runtime.
    pub(crate) wal: Arc<Mutex<Wal>>,
    pub(super) segment_preparer: Arc<SegmentPreparer>,
    /// Incremented when a commit starts and when it ends, so it is odd during a commit.
    commit_sequence: AtomicU64,
    /// The LSN of the last record that this process has committed, or 0 if there is none.
    last_durable_lsn: AtomicU64,
    /// The WAL statistics as of the last commit.
    wal_stats: Mutex<WalStats>,
    /// The logs of this node's Raft groups. If both locks are needed, acquire `wal` before
    /// `group_logs`.
    pub(crate) group_logs: Arc<Mutex<GroupLogs>>,
    /// The entries that have been compacted out of `group_logs`.
    pub(crate) archive: LogArchive,
    pub(super) store: Arc<Store>,
    pub(crate) journal: Journal,
    dot_generator: DotGenerator,
    hot_rows: HotRows,
    recent_versions: Mutex<RecentVersions>,
    pub(crate) recent_rows: Mutex<RecentRows>,
    pub(super) health: Arc<NodeHealth>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) changed_rows: Mutex<ChangedRows>,
    queue: Mutex<CommitQueue>,
    /// Wakes the commit task when the queue becomes non-empty or holds a complete batch.
    queued: Notify,
    /// Wakes the idle merge loops when a merge may be able to start.
    mergeable: Notify,
    /// Wakes the flusher when the active memtable reaches its size limit.
    pub(crate) memtable_full: Notify,
    /// Wakes the task that preallocates WAL segments.
    pub(crate) segment_needed: Notify,
    /// Wakes the write pacer when this node or a peer comes under write pressure.
    pub(super) under_pressure: Notify,
}

impl Committer {
    pub(crate) fn new(
        env: Arc<dyn Env>,
        options: StorageOptions,
        logs: Logs,
        store: Store,
        dot_generator: DotGenerator,
        health: Arc<NodeHealth>,
    ) -> Self {
        let Logs { wal, group_logs, archive } = logs;
        let recent_versions = Mutex::new(RecentVersions::new(store.highest_timestamp(), env.now()));
        Committer {
            env,
            options,
            write_limits: Mutex::new(WriteLimits::configured(&options)),
            wal_stats: Mutex::new(wal.stats()),
            segment_preparer: wal.segment_preparer(),
            commit_sequence: AtomicU64::new(0),
            last_durable_lsn: AtomicU64::new(0),
            wal: Arc::new(Mutex::new(wal)),
            group_logs: Arc::new(group_logs),
            archive,
            store: Arc::new(store),
            journal: Journal::default(),
            dot_generator,
            hot_rows: HotRows::new(options.max_memtable_bytes),
            recent_versions,
            recent_rows: Mutex::new(RecentRows::new(options.max_memtable_bytes)),
            health,
            metrics: Arc::new(Metrics::default()),
            changed_rows: Mutex::default(),
            queue: Mutex::default(),
            queued: Notify::new(),
            mergeable: Notify::new(),
            memtable_full: Notify::new(),
            segment_needed: Notify::new(),
            under_pressure: Notify::new(),
        }
    }

    /// Queues rows of one partition so that they all become part of one WAL commit. The outcome of
    /// each row is sent to its `reply_to`.
    ///
    /// # Errors
    /// Returns a [`ReplicaRejection`] if none of the rows was queued. `reply_to` is not notified in
    /// that case.
    pub(crate) fn submit(
        &self,
        submissions: impl IntoIterator<Item = RowSubmission>,
    ) -> Result<(), ReplicaRejection> {
        self.queue_rows(submissions.into_iter().map(QueuedRow::from))
    }

    /// Like [`Committer::submit`], but last-write-wins rows are not written to the WAL.
    pub(super) fn submit_unlogged(
        &self,
        submissions: impl IntoIterator<Item = RowSubmission>,
    ) -> Result<(), ReplicaRejection> {
        self.queue_rows(submissions.into_iter().map(|submission| {
            let is_logged = submission.row.keyspace.merge_strategy().is_crdt();
            QueuedRow { is_logged, ..QueuedRow::from(submission) }
        }))
    }

    fn queue_rows(&self, rows: impl Iterator<Item = QueuedRow>) -> Result<(), ReplicaRejection> {
        if self.health.is_failed() {
            return Err(ReplicaRejection::LogFailed);
        }
        let unflushed_backlog = self.unflushed_bytes_utilization();
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(ReplicaRejection::NotServing);
        }
        if queue.bytes > self.options.max_wal_queue_bytes
            || unflushed_backlog.used > unflushed_backlog.max
        {
            return Err(ReplicaRejection::Overloaded);
        }
        let before = queue.ready_records();
        let unmerged_before = queue.unmerged_rows();
        rows.for_each(|row| queue.push(QueueEntry::Row(row)));
        if queue.unmerged_rows() > unmerged_before {
            self.mergeable.notify_waiters();
            return Ok(());
        }
        self.wake_commit_task(queue, before);
        Ok(())
    }

    pub(super) fn write_limits(&self) -> WriteLimits {
        *self.write_limits.lock()
    }

    pub(super) fn set_write_limits(&self, limits: WriteLimits) {
        *self.write_limits.lock() = limits;
        if limits.garbage_pressure > WritePressure::NONE {
            self.under_pressure.notify_one();
        }
    }

    /// Queues Raft log records, and the rows produced by applied Raft commands, for the next WAL
    /// commit. `records` must not contain [`WalRecord::Row`], which is queued with
    /// [`Committer::submit`]. A caller that needs the records for a retry can pass them in an `Arc`,
    /// which the committer drops before it notifies `reply_to`.
    ///
    /// After a crash, the WAL may contain only a prefix of the records. The queue's size limit does
    /// not apply, because Raft groups limit their own writes in flight, and stop accepting writes
    /// at the limit that [`Committer::unflushed_bytes_utilization_for_raft`] returns.
    ///
    /// # Errors
    /// Returns [`ReplicaRejection::LogFailed`] if the WAL has failed, or
    /// [`ReplicaRejection::NotServing`] after shutdown. In both cases, nothing is queued and
    /// `reply_to` is not notified.
    pub(crate) fn submit_raft_records(
        &self,
        records: impl Into<Arc<Vec<WalRecord>>>,
        reply_to: ReplyTo,
    ) -> Result<(), ReplicaRejection> {
        let records: Arc<Vec<WalRecord>> = records.into();
        let has_partition = |record: &WalRecord| !matches!(record, WalRecord::Row(_));
        debug_assert!(
            records.iter().all(has_partition),
            "single rows must be queued with submit, which records their partition"
        );
        if self.health.is_failed() {
            return Err(ReplicaRejection::LogFailed);
        }
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(ReplicaRejection::NotServing);
        }
        let before = queue.ready_records();
        queue.push(QueueEntry::Groups(records, reply_to));
        self.wake_commit_task(queue, before);
        Ok(())
    }

    /// Releases the queue lock, and wakes the commit task if the queue was empty or the batch has
    /// just become ready. `before` is the number of records that were in the queue before the
    /// caller added its own.
    fn wake_commit_task(&self, queue: MutexGuard<'_, CommitQueue>, before: usize) {
        let is_batch_ready = before < TARGET_BATCH_WRITES && is_batch_ready(&queue);
        drop(queue);
        if before == 0 || is_batch_ready {
            self.queued.notify_one();
        }
    }

    /// Returns two measures of write load, each as used and maximum bytes. The first is for the
    /// commit queue. The second is for unflushed memtable data beyond the two memtables that exist
    /// in normal operation.
    pub(crate) fn write_load_utilization(&self) -> (Utilization, Utilization) {
        let used = self.queue.lock().bytes;
        let max = self.options.max_wal_queue_bytes;
        let Utilization { used: backlog_bytes, max: max_backlog } =
            self.unflushed_bytes_utilization();
        let normal = max_backlog / MAX_BACKLOG_MEMTABLES * NORMAL_MEMTABLES;
        let tables =
            Utilization { used: backlog_bytes.saturating_sub(normal), max: max_backlog - normal };
        (Utilization { used, max }, tables)
    }

    /// Returns the size that the memtables reach if writes arrive as fast as they are flushed, and
    /// the limit at which Raft groups stop accepting writes.
    pub(crate) fn projected_memtable_utilization(&self) -> Utilization {
        let memtables = self.unflushed_bytes_utilization_for_raft();
        let frozen_bytes = self.store.frozen_memtable_bytes();
        let backlog_bytes = self.store.flush_backlog_bytes();
        let used = projected_memtable_bytes(memtables, frozen_bytes, backlog_bytes);
        Utilization { used, max: memtables.max }
    }

    /// Returns how far the storage engine is behind with flushing rows or with reclaiming space.
    pub(crate) fn write_pressure(&self) -> WritePressure {
        WritePressure::new(self.projected_memtable_utilization())
            .max(self.write_limits().garbage_pressure)
    }

    /// Returns the number of memtable bytes not yet flushed to the storage engine, and the limit
    /// above which writes are rejected.
    fn unflushed_bytes_utilization(&self) -> Utilization {
        let max = self.write_limits().max_memtable_bytes.saturating_mul(MAX_BACKLOG_MEMTABLES);
        Utilization { used: self.store.unflushed_bytes(), max }
    }

    /// Returns the number of memtable bytes not yet flushed to the storage engine, and the limit at
    /// which Raft groups stop accepting writes.
    pub(crate) fn unflushed_bytes_utilization_for_raft(&self) -> Utilization {
        let Utilization { used, max } = self.unflushed_bytes_utilization();
        Utilization { used, max: max.max(MIN_GROUP_BACKLOG_BYTES) }
    }

    pub(crate) fn queued_record_count(&self) -> usize {
        let queue = self.queue.lock();
        queue.ready_records() + queue.unmerged_rows()
    }

    /// Commits batches until shutdown is requested and the queue is empty.
    pub(crate) async fn run(
        self: Arc<Self>,
        completions: Arc<dyn CommitListener>,
        stop: StopSignal,
    ) {
        let mut merges = Vec::new();
        for _ in 0..MERGES_PER_CLASS {
            merges.extend([self.run_merges(false), self.run_merges(true)]);
        }
        tokio::select! { biased;
            _ = join_all(merges) => {}
            () = self.run_commits(completions, stop) => {}
        }
    }

    /// Merges the CRDT rows of the partitions that have a hot row, or those of all others. Never
    /// returns.
    async fn run_merges(self: &Arc<Self>, takes_hot_rows: bool) {
        loop {
            let mergeable = self.mergeable.notified();
            let mut batch = self.start_merge(takes_hot_rows);
            if batch.is_empty() {
                mergeable.await;
                continue;
            }
            if !takes_hot_rows && let Some(stored) = prefetch_small_merge(&self.store, &batch) {
                self.merge(&mut batch, stored);
            } else {
                let merge = |committer: &Committer, batch: &mut Vec<QueueEntry>| {
                    committer.merge(batch, StoredRecords::new());
                };
                self.run_blocking_step(&mut batch, merge).await;
            }
            self.queue.lock().merged.append(&mut batch);
            self.queued.notify_one();
        }
    }

    fn start_merge(&self, takes_hot_rows: bool) -> Vec<QueueEntry> {
        let hot = self.hot_rows.locations();
        let mut queue = self.queue.lock();
        // Merged rows can be much larger than their updates, and must not pile up before the WAL.
        if row_bytes(&queue.merged) >= crdt_merge::MAX_REWRITTEN_BYTES {
            return Vec::new();
        }
        queue.start_merge(|location| hot.contains(&location) == takes_hot_rows)
    }

    /// Merges the CRDT rows of `batch` with the stored rows. Blocks on the disk for those that are
    /// not in `prefetched`.
    fn merge(&self, batch: &mut [QueueEntry], prefetched: StoredRecords) {
        reject_expired_rows(batch, self.env.now());
        let failure =
            merge_batch(&self.store, &self.dot_generator, &self.hot_rows, batch, prefetched);
        if let Some(error) = failure {
            self.health.mark_failed(format!("the storage engine failed: {error}"));
        }
        if self.journal.protocol_version() >= patches::PATCH_VERSION {
            patches::add_patches(&self.store, batch);
        }
    }

    async fn run_commits(
        self: &Arc<Self>,
        completions: Arc<dyn CommitListener>,
        mut stop: StopSignal,
    ) {
        let mut batching = GroupCommitPacer::default();
        let mut publisher = Publisher {
            completions,
            logged: None,
            held: HeldEntries::default(),
            is_stopping: false,
            spare_lists: Vec::new(),
        };
        loop {
            let is_stopping = stop.is_stop_requested();
            publisher.is_stopping = is_stopping;
            let mut batch = publisher.spare_lists.pop().unwrap_or_default();
            let may_retry = self.start_commit(&mut batch, &mut publisher.held, is_stopping);
            if batch.is_empty() {
                publisher.spare_lists.push(batch);
                if publisher.logged.is_some() {
                    self.track_commit(self.publish(&mut publisher)).await;
                    continue;
                }
                if is_stopping && publisher.held.is_empty() && self.close_queue_if_empty() {
                    return;
                }
                tokio::select! { biased;
                    () = idle(self.queued.notified()) => {}
                    () = stop.wait_for_stop(), if !is_stopping => {}
                    () = publisher.held.wait_for_retry(&*self.env), if may_retry => {}
                }
                self.wait_for_batch(&batching).await;
                continue;
            }
            batching.on_commit_started(count_writes(&batch), self.env.now());
            self.track_commit(self.log_and_publish_previous(batch, &mut publisher)).await;
            batching.on_commit_finished(self.queue.lock().ready_writes());
            // A durable batch never waits for the next one to fill.
            let is_ready = is_batch_ready(&self.queue.lock());
            if !is_ready && batching.next_commit_deadline(self.env.now()).is_some() {
                self.track_commit(self.publish(&mut publisher)).await;
                if self.queue.lock().ready_records() > 0 {
                    self.wait_for_batch(&batching).await;
                }
            }
        }
    }

    /// Runs `work`, and reports it as the [commit in progress](Committer::commit_in_progress).
    async fn track_commit(&self, work: impl Future<Output = ()>) {
        self.commit_sequence.fetch_add(1, Ordering::Relaxed);
        work.await;
        self.commit_sequence.fetch_add(1, Ordering::Relaxed);
    }

    /// Fills the empty list `batch` with the next commit's entries, and retries the held entries
    /// that are due. Returns false if those must wait for the commit of a barrier.
    fn start_commit(
        &self,
        batch: &mut Vec<QueueEntry>,
        held: &mut HeldEntries,
        is_stopping: bool,
    ) -> bool {
        let now = self.env.now();
        let mut queue = self.queue.lock();
        queue.start_commit(batch, now);
        if queue.has_barrier() {
            if batch.iter().any(QueueEntry::is_barrier) {
                held.release(batch, &*self.env, is_stopping);
            }
            return false;
        }
        self.retry_held_entries(&mut queue, held, is_stopping);
        true
    }

    fn retry_held_entries(
        &self,
        queue: &mut CommitQueue,
        held: &mut HeldEntries,
        is_stopping: bool,
    ) {
        let mut due = Vec::new();
        held.release(&mut due, &*self.env, is_stopping);
        if !due.is_empty() {
            queue.retry_merges(due);
            self.mergeable.notify_waiters();
        }
    }

    /// Starts the merges that have waited for `batch`, which is visible or has failed.
    fn finish_commit(&self, batch: &[QueueEntry]) {
        let mut queue = self.queue.lock();
        queue.finish_commit(batch);
        if queue.unmerged_rows() > 0 {
            self.mergeable.notify_waiters();
        }
    }

    /// Waits until the batch is large enough or the deadline from `batching` has passed.
    async fn wait_for_batch(&self, batching: &GroupCommitPacer) {
        while !is_batch_ready(&self.queue.lock())
            && let Some(until) = batching.next_commit_deadline(self.env.now())
        {
            tokio::select! { biased;
                () = self.queued.notified() => {}
                () = self.env.sleep_until(until) => {}
            }
        }
    }

    /// Closes the queue if it is empty, and returns whether the queue is now closed. A closed queue
    /// rejects submissions, because the commit task has exited and would never commit them.
    fn close_queue_if_empty(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.closed = queue.is_idle();
        queue.closed
    }

    /// Returns the WAL statistics. If a commit holds the WAL lock, returns the statistics saved by
    /// the previous commit instead of waiting, because a hung disk could keep the lock held
    /// indefinitely.
    pub(crate) fn wal_stats(&self) -> WalStats {
        self.wal.try_lock().map_or_else(|| *self.wal_stats.lock(), |wal| wal.stats())
    }

    /// Returns a number that identifies the commit in progress, or `None` if there is none.
    pub(crate) fn commit_in_progress(&self) -> Option<u64> {
        let sequence = self.commit_sequence.load(Ordering::Relaxed);
        (sequence % 2 == 1).then_some(sequence)
    }

    /// Returns whether plaintext segments remain in an encrypted WAL.
    pub(super) async fn has_leftover_plaintext_segments(&self) -> bool {
        let wal = Arc::clone(&self.wal);
        run_blocking(&*self.env, move || wal.lock().has_leftover_plaintext_segments()).await
    }

    /// Returns an LSN up to which the WAL is durable.
    pub(super) fn last_durable_lsn(&self) -> Lsn {
        Lsn(self.last_durable_lsn.load(Ordering::Relaxed))
    }

    /// Logs `batch` while the previous batch is published, and makes it the next one to publish.
    async fn log_and_publish_previous(
        self: &Arc<Self>,
        batch: Vec<QueueEntry>,
        publisher: &mut Publisher,
    ) {
        let previous = publisher.logged.as_ref().filter(|logged| logged.written.is_ok());
        let mut journal = self.journal.start_commit(previous.map(|it| &it.journal));
        let reads_store = journal.new_topology.is_some()
            || batch.iter().filter_map(QueueEntry::as_row).any(reaped::is_below_floor)
            || batch
                .iter()
                .any(|entry| entry.is_barrier() || conflict_detection::is_checked(entry));
        plant!(CommitReadsStaleStore, let reads_store = false);
        if reads_store && publisher.logged.is_some() {
            self.publish(publisher).await;
            journal = self.journal.start_commit(None);
        }
        let (logged, ()) = join(self.log(batch, journal), self.publish(publisher)).await;
        publisher.logged = Some(logged);
    }

    /// Makes a batch durable.
    async fn log(
        self: &Arc<Self>,
        mut entries: Vec<QueueEntry>,
        mut journal: StagedLogs,
    ) -> LoggedBatch {
        if !entries.iter().any(QueueEntry::has_records) && journal.new_topology.is_none() {
            return LoggedBatch { entries, journal, written: Ok(None) };
        }
        let committer = Arc::clone(self);
        let job = move || {
            let written = committer.write_to_wal(&mut entries, &mut journal);
            LoggedBatch { entries, journal, written }
        };
        run_blocking(&*self.env, job).await
    }

    /// Makes the logged batch visible unless it has failed, and then reports its outcomes.
    async fn publish(self: &Arc<Self>, publisher: &mut Publisher) {
        let Some(LoggedBatch { mut entries, journal, written }) = publisher.logged.take() else {
            return;
        };
        if let Ok(Some(last_lsn)) = written {
            self.apply_to_store(last_lsn, &mut entries).await;
        }
        self.finish_commit(&entries);
        if written.is_ok() {
            self.journal.finish_commit(journal);
            if !publisher.is_stopping {
                publisher.held.hold(&mut entries, &*self.env);
            }
            // The entries that have waited for this batch go ahead of the next merge's rows.
            let mut queue = self.queue.lock();
            if !queue.has_barrier() {
                self.retry_held_entries(&mut queue, &mut publisher.held, publisher.is_stopping);
            }
        }
        let mut updated = Vec::new();
        for entry in entries.drain(..) {
            let (reply_to, outcome) = entry.into_outcome(written.map(drop), &mut updated);
            publisher.completions.on_committed(reply_to, outcome);
        }
        entries.shrink_to(MAX_RETAINED_QUEUE_ENTRIES);
        publisher.spare_lists.push(entries);
    }

    /// Lends `batch` to a step of its commit that may block on the disk.
    async fn run_blocking_step<T: Send + 'static>(
        self: &Arc<Self>,
        batch: &mut Vec<QueueEntry>,
        step: fn(&Committer, &mut Vec<QueueEntry>) -> T,
    ) -> T {
        let committer = Arc::clone(self);
        let mut entries = std::mem::take(batch);
        let job = move || (step(&committer, &mut entries), entries);
        let (result, entries) = run_blocking(&*self.env, job).await;
        *batch = entries;
        result
    }

    /// Detects conflicts, merges the CRDT rows ahead of a barrier, and makes the records durable.
    /// Blocks on the disk.
    ///
    /// Returns the LSN of the last record, or `None` if there is nothing to publish because all rows
    /// were CRDT rows that were unchanged or rejected.
    fn write_to_wal(
        &self,
        batch: &mut Vec<QueueEntry>,
        journal: &mut StagedLogs,
    ) -> Result<Option<Lsn>, ReplicaRejection> {
        // If any of these steps reads the store, all earlier commits are visible by now. The steps
        // therefore see exactly the state before this commit.
        if batch.iter().any(QueueEntry::is_barrier) {
            self.merge(batch, StoredRecords::new());
        }
        conflict_detection::find_conflicts(&self.store, batch);
        reaped::prepend_key_drops(&self.store, batch);
        atomic::build_batch_records(batch);
        self.prepend_journal_records(batch, journal);
        let records = batch.iter().flat_map(QueueEntry::wal_records);
        let record_count = records.clone().count();
        if record_count == 0 {
            let has_unlogged_rows = batch.iter().any(QueueEntry::has_records);
            return Ok(has_unlogged_rows.then(|| self.last_durable_lsn()));
        }
        let mut wal = self.wal.lock();
        let started = self.env.now();
        let outcome = group_log::commit_and_apply_records(&mut wal, &self.group_logs, records);
        self.metrics.wal_sync_seconds.observe(self.env.now().since(started));
        *self.wal_stats.lock() = wal.stats();
        if wal.needs_spare_segment() {
            self.segment_needed.notify_one();
        }
        drop(wal);
        let last_lsn = self.handle_commit_result(outcome)?;
        self.archive.append_if_due(&self.group_logs, self.env.wall_ms());
        self.last_durable_lsn.store(last_lsn.0, Ordering::Relaxed);
        self.metrics.wal_commits.inc();
        self.metrics.wal_records.inc_by(record_count as u64);
        Ok(Some(last_lsn))
    }

    /// Adds the journal's records for the rows that `batch` stores, ahead of those rows.
    fn prepend_journal_records(&self, batch: &mut Vec<QueueEntry>, journal: &mut StagedLogs) {
        let logged = batch.as_slice();
        #[cfg(any(test, feature = "testing"))]
        plant!(RepairsNotLogged if planted::has_only_repairs(logged), let logged = &logged[..0]);
        let rows = stored_quorum_rows(logged);
        let records =
            self.journal.prepare_commit(journal, &self.store, rows, || self.env.wall_ms());
        if !records.is_empty() {
            batch.insert(0, QueueEntry::Groups(Arc::new(records), ReplyTo::Discard));
        }
    }

    /// Makes a durable batch visible to reads, and determines whether each of its rows is the newest
    /// version of its key.
    async fn apply_to_store(self: &Arc<Self>, last_lsn: Lsn, batch: &mut Vec<QueueEntry>) {
        let superseded = self.publish_batch(last_lsn, batch);
        self.record_changed_rows(batch);
        self.remember_quorum_rows(batch);
        if self.store.active_memtable_bytes() >= self.write_limits().max_memtable_bytes {
            self.memtable_full.notify_one();
        }
        if self.write_pressure() > WritePressure::NONE {
            self.under_pressure.notify_one();
        }
        // For most rows, checking the memtable is sufficient. The remaining rows need a storage
        // engine lookup, which may block.
        let now_ms = self.dot_generator.time_ms();
        if ranking::rank_versions_using_memtable(batch, superseded, now_ms) {
            let lookup = |committer: &Committer, batch: &mut Vec<QueueEntry>| {
                ranking::rank_versions_using_store(&committer.store, batch);
            };
            self.run_blocking_step(batch, lookup).await;
        }
        let mut recent_versions = self.recent_versions.lock();
        recent_versions.remember_versions_seen_by_clients(batch, now_ms);
        let is_incomplete = |partition| self.health.is_incomplete(partition);
        recent_versions.resolve_version_ranks(batch, is_incomplete, self.env.now(), now_ms);
        atomic::combine_ranks(batch);
    }

    fn record_changed_rows(&self, batch: &[QueueEntry]) {
        let mut changed = self.changed_rows.lock();
        rows_to_publish(batch).for_each(|(partition, row)| changed.record_row(partition, row));
        for record in batch.iter().flat_map(QueueEntry::raft_records) {
            if let WalRecord::DropPartition(keyspace, partition) = record {
                changed.record_drop((*keyspace, *partition));
            }
        }
    }

    fn remember_quorum_rows(&self, batch: &[QueueEntry]) {
        let rows = stored_quorum_rows(batch);
        let rows = rows.map(|row| RowHash::new(row.keyspace, &row.key, &row.record));
        let rows = SmallVec::<RowHash, 16>::from_iter(rows);
        self.recent_rows.lock().extend(&rows, self.store.loss_count());
    }

    /// Adds the records of a durable batch to the store. Returns the result of
    /// [`Store::publish_rows`], in which the accepted rows precede the rows of Raft groups.
    fn publish_batch(
        &self,
        last_lsn: Lsn,
        batch: &mut [QueueEntry],
    ) -> Vec<(usize, SupersededRow)> {
        let now = self.env.now();
        // Apply the drops before any rows. Otherwise a drop would remove rows that were
        // written after it in the same batch.
        let mut drops_partition = false;
        for record in batch.iter().flat_map(QueueEntry::raft_records) {
            match record {
                WalRecord::DropKeyspace(keyspace) => self.store.drop_keyspace(*keyspace, now),
                WalRecord::DropPartition(keyspace, partition) => {
                    self.store.drop_partition((*keyspace, *partition), now);
                    drops_partition = true;
                }
                WalRecord::DropKey { keyspace, partition, key, .. } => {
                    self.store.drop_key((*keyspace, *partition), key, now);
                }
                _ => {}
            }
        }
        if drops_partition {
            discard_dropped_rows(batch);
            self.recent_rows.lock().clear();
        }
        self.store.publish_rows(last_lsn, rows_to_publish(batch), now)
    }

    /// Maps a WAL error to a rejection and updates the node's health.
    fn handle_commit_result(
        &self,
        outcome: Result<Lsn, CommitError>,
    ) -> Result<Lsn, ReplicaRejection> {
        outcome.map_err(|error| match error {
            CommitError::Wal(WalError::DiskFull) => {
                self.health.set_disk_space(DiskSpace::Exhausted);
                self.segment_needed.notify_one();
                ReplicaRejection::DiskFull
            }
            // Running out of file descriptors is temporary, so the caller can retry.
            CommitError::Wal(WalError::TooManyOpenFiles) => ReplicaRejection::Overloaded,
            error => {
                self.health.mark_failed(format!("the write-ahead log failed: {error}"));
                ReplicaRejection::InDoubt
            }
        })
    }
}

/// Returns true if the commit should not wait for more writes.
///
/// A queue that contains Raft records is always ready. The Raft driver submits its next batch only
/// after the previous one is durable, so no more Raft records can arrive during a wait.
fn is_batch_ready(queue: &CommitQueue) -> bool {
    queue.has_raft_records || queue.ready_records() >= TARGET_BATCH_WRITES
}

/// Discards the rows that precede a drop of their partition in `batch`.
fn discard_dropped_rows(batch: &mut [QueueEntry]) {
    let mut dropped_later = BTreeSet::new();
    for entry in batch.iter_mut().rev() {
        match entry {
            QueueEntry::Row(queued) => {
                if queued.is_accepted() && dropped_later.contains(&queued.location()) {
                    queued.status = RowStatus::Skipped;
                }
            }
            QueueEntry::Groups(records, _) => {
                for record in Arc::make_mut(records).iter_mut().rev() {
                    match record {
                        WalRecord::DropPartition(keyspace, partition) => {
                            dropped_later.insert((*keyspace, *partition));
                        }
                        WalRecord::Rows(rows) => rows.retain(|(partition, row)| {
                            !dropped_later.contains(&(row.keyspace, *partition))
                        }),
                        _ => {}
                    }
                }
            }
        }
    }
}

/// Returns the rows that `batch` stores in the partitions of quorum keyspaces.
fn stored_quorum_rows(batch: &[QueueEntry]) -> impl Iterator<Item = &Row> {
    let queued = batch.iter().filter_map(QueueEntry::as_row);
    queued.filter(|queued| queued.is_accepted()).map(|queued| &queued.row)
}

/// Returns the accepted rows of `batch`, followed by the rows in its Raft records.
fn rows_to_publish(batch: &[QueueEntry]) -> impl Iterator<Item = (PartitionId, &Row)> + Clone {
    let queued = batch.iter().filter_map(QueueEntry::as_row).filter(|queued| queued.is_accepted());
    let applied = batch.iter().flat_map(QueueEntry::raft_records).flat_map(|record| match record {
        WalRecord::Rows(rows) => rows.as_slice(),
        _ => &[],
    });
    let queued = queued.map(|queued| (queued.partition, &queued.row));
    queued.chain(applied.map(|(partition, row)| (*partition, row)))
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn has_only_repairs(batch: &[QueueEntry]) -> bool {
        let mut rows = batch.iter().filter_map(QueueEntry::as_row);
        rows.all(|queued| queued.origin != coterie_core::quorum::gate::Origin::Client)
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Key, KeyspaceId, RowData, Version};

    use super::*;

    #[test]
    fn partition_drop_discards_only_earlier_rows_of_its_partition() {
        let dropped = PartitionId(1);
        let other = PartitionId(2);
        let row = |key: &str| {
            let record = RowData::new(Version::NONE, None);
            Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record }
        };
        let write =
            |partition, key| QueueEntry::Row(QueuedRow::for_test(partition, row(key), None));
        let records = Arc::new(vec![
            WalRecord::Rows(vec![(dropped, row("c")), (other, row("d"))]),
            WalRecord::DropPartition(KeyspaceId::DEFAULT, dropped),
            WalRecord::Rows(vec![(dropped, row("e"))]),
        ]);
        let mut batch = [
            write(dropped, "a"),
            write(other, "b"),
            QueueEntry::Groups(records, ReplyTo::Discard),
            write(dropped, "f"),
        ];
        discard_dropped_rows(&mut batch);
        let keys: String = rows_to_publish(&batch).map(|(_, row)| row.key.to_string()).collect();
        assert_eq!(keys, "bfde");
    }
}
