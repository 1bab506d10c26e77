//! Group commit. Queued writes are first made durable with one `fdatasync`, then made visible to
//! reads, and finally acknowledged.
//!
//! At a low write rate, each write is committed immediately. At a high rate, a commit waits up to
//! `group_commit_interval` for more writes, which adds a little latency and avoids most syncs. Raft
//! records do not wait, because the Raft driver has already batched them.
//!
//! A failed WAL write or sync is fatal. After such a failure, the WAL may have lost acknowledged
//! data (as PostgreSQL found in 2018 for failed `fsync` calls), so the node acknowledges no further
//! writes.

pub(crate) mod batching;
mod conflict_detection;
mod crdt_merge;
mod queue;
mod ranking;

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::admission::Utilization;
use coterie_core::message::{ReplicaRejection, VersionRank};
use coterie_core::types::{Lsn, Moment, Row};
use coterie_storage::StorageOptions;
use coterie_storage::group_log;
use coterie_storage::group_log::{CommitError, GroupLogs};
use coterie_storage::store::Store;
use coterie_storage::wal::{Wal, WalError, WalRecord, WalStats};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::context::env::{Env, run_blocking};
use crate::context::health::{DiskSpace, NodeHealth};
use crate::context::tasks::StopSignal;
use crate::replica::committer::batching::{GroupCommitPacer, TARGET_BATCH_WRITES};
pub(crate) use crate::replica::committer::crdt_merge::DotGenerator;
use crate::replica::committer::crdt_merge::MergedBatch;
pub(crate) use crate::replica::committer::queue::{
    ClientCrdtUpdate, CommittedWrite, ReplyTo, RowSubmission,
};
use crate::replica::committer::queue::{
    CommitBatch, CommitOutcomes, CommitQueue, QueueEntry, RowMeta, RowOrigin,
};
use crate::replica::committer::ranking::RecentVersions;
use crate::telemetry::Metrics;

/// The limit on unflushed data, as a multiple of the maximum memtable size. Above this limit, new
/// writes are rejected as overloaded.
const MAX_BACKLOG_MEMTABLES: usize = 4;

/// The minimum value of the limit that [`Committer::unflushed_bytes_utilization_for_raft`] returns.
///
/// Raft groups stop accepting writes when the unflushed memtable data reaches that limit. A single
/// batch of Raft writes can be as large as this constant, so the limit must not be lower.
const MIN_GROUP_BACKLOG_BYTES: usize = 16 << 20;

/// The number of memtables in normal operation: one active and one being flushed.
const NORMAL_MEMTABLES: usize = 2;

/// Receives the outcome of each write that was submitted to the commit queue.
pub(crate) trait CommitListener: Send + Sync {
    /// Delivers the outcome of a write to `reply_to`. `Ok` means that the write is durable and
    /// visible to reads, and `Err` gives the reason why it failed.
    fn on_committed(&self, reply_to: ReplyTo, outcome: Result<CommittedWrite, ReplicaRejection>);
}

/// The write path of a node: the commit queue, the WAL and the store.
pub(crate) struct Committer {
    pub(super) env: Arc<dyn Env>,
    pub(super) options: StorageOptions,
    pub(crate) wal: Arc<Mutex<Wal>>,
    /// The WAL statistics as of the last commit.
    wal_stats: Arc<Mutex<WalStats>>,
    /// The logs of this node's Raft groups. If both locks are needed, acquire `wal` before
    /// `group_logs`.
    pub(crate) group_logs: Arc<Mutex<GroupLogs>>,
    pub(super) store: Arc<Store>,
    dot_generator: Arc<DotGenerator>,
    recent_versions: Mutex<RecentVersions>,
    pub(super) health: Arc<NodeHealth>,
    pub(super) metrics: Arc<Metrics>,
    queue: Mutex<CommitQueue>,
    /// Wakes the commit task when the queue becomes non-empty or holds a complete batch.
    queued: Notify,
    /// Wakes the flusher when the active memtable reaches its size limit.
    pub(crate) memtable_full: Notify,
    /// Wakes the task that preallocates WAL segments.
    pub(crate) segment_needed: Notify,
}

impl Committer {
    pub(crate) fn new(
        env: Arc<dyn Env>,
        options: StorageOptions,
        wal: Wal,
        group_logs: Mutex<GroupLogs>,
        store: Store,
        dot_generator: DotGenerator,
        health: Arc<NodeHealth>,
    ) -> Self {
        Committer {
            env,
            options,
            wal_stats: Arc::new(Mutex::new(wal.stats())),
            wal: Arc::new(Mutex::new(wal)),
            group_logs: Arc::new(group_logs),
            store: Arc::new(store),
            dot_generator: Arc::new(dot_generator),
            recent_versions: Mutex::default(),
            health,
            metrics: Arc::new(Metrics::default()),
            queue: Mutex::default(),
            queued: Notify::new(),
            memtable_full: Notify::new(),
            segment_needed: Notify::new(),
        }
    }

    /// Queues rows so that they all become part of one WAL commit. The outcome of each row is sent
    /// to its `reply_to`.
    ///
    /// # Errors
    /// Returns a [`ReplicaRejection`] if none of the rows was queued. `reply_to` is not notified in
    /// that case.
    pub(crate) fn submit(
        &self,
        submissions: impl IntoIterator<Item = RowSubmission>,
    ) -> Result<(), ReplicaRejection> {
        self.health.check_disk_space(DiskSpace::ReserveOnly)?;
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(ReplicaRejection::NotServing);
        }
        let unflushed_backlog = self.unflushed_bytes_utilization();
        if queue.bytes > self.options.max_wal_queue_bytes
            || unflushed_backlog.used > unflushed_backlog.max
        {
            return Err(ReplicaRejection::Overloaded);
        }
        let before = queue.records;
        let bytes_before = queue.bytes;
        let waiting = queue.waiting.len();
        for submission in submissions {
            queue.bytes += submission.queue_cost_bytes();
            queue.records += 1;
            queue.waiting.push(QueueEntry::Row(submission));
        }
        // When the disk is nearly full, the node accepts only deletes. In that case, if any of the
        // new rows is not a delete, remove all of the new rows from the queue.
        if let Err(rejection) = self.health.check_writable()
            && !queue.waiting[waiting..].iter().all(QueueEntry::is_allowed_when_disk_full)
        {
            queue.waiting.truncate(waiting);
            queue.records = before;
            queue.bytes = bytes_before;
            return Err(rejection);
        }
        self.wake_commit_task(queue, before);
        Ok(())
    }

    /// Queues Raft log records, and the rows produced by applied Raft commands, for the next WAL
    /// commit. `records` must not contain [`WalRecord::Row`], which is queued with
    /// [`Committer::submit`].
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
        records: Vec<WalRecord>,
        reply_to: ReplyTo,
    ) -> Result<(), ReplicaRejection> {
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
        let before = queue.records;
        queue.records += records.len();
        queue.has_raft_records = true;
        queue.waiting.push(QueueEntry::Groups(records, reply_to));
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
        let normal = self.options.max_memtable_bytes.saturating_mul(NORMAL_MEMTABLES);
        let Utilization { used: backlog_bytes, max: max_backlog } =
            self.unflushed_bytes_utilization();
        let tables =
            Utilization { used: backlog_bytes.saturating_sub(normal), max: max_backlog - normal };
        (Utilization { used, max }, tables)
    }

    /// Returns the number of memtable bytes not yet flushed to the storage engine, and the limit
    /// above which writes are rejected.
    fn unflushed_bytes_utilization(&self) -> Utilization {
        let max = self.options.max_memtable_bytes.saturating_mul(MAX_BACKLOG_MEMTABLES);
        Utilization {
            used: self.store.active_memtable_bytes() + self.store.frozen_memtable_bytes(),
            max,
        }
    }

    /// Returns the number of memtable bytes not yet flushed to the storage engine, and the limit at
    /// which Raft groups stop accepting writes.
    pub(crate) fn unflushed_bytes_utilization_for_raft(&self) -> Utilization {
        let Utilization { used, max } = self.unflushed_bytes_utilization();
        Utilization { used, max: max.max(MIN_GROUP_BACKLOG_BYTES) }
    }

    pub(crate) fn queued_record_count(&self) -> usize {
        self.queue.lock().records
    }

    /// Commits batches until shutdown is requested and the queue is empty.
    pub(crate) async fn run(&self, completions: Arc<dyn CommitListener>, mut stop: StopSignal) {
        let mut batching = GroupCommitPacer::default();
        loop {
            // Take the whole queue. Writes that arrive during the commit form the next batch.
            let waiting = std::mem::take(&mut *self.queue.lock()).waiting;
            if waiting.is_empty() {
                if stop.is_stop_requested() && self.close_queue_if_empty() {
                    return;
                }
                tokio::select! { biased;
                    () = self.queued.notified() => {}
                    () = stop.wait_for_stop() => {}
                }
                self.wait_for_batch(&batching).await;
                continue;
            }
            let started = self.env.now();
            let batch = self.build_batch(waiting, &*completions);
            batching.record_commit(batch.metas.len(), started);
            self.commit_batch_and_notify(batch, &*completions).await;
            if self.queued_record_count() > 0 {
                self.wait_for_batch(&batching).await;
            }
        }
    }

    /// Waits until the batch is large enough or the group commit interval ends.
    async fn wait_for_batch(&self, batching: &GroupCommitPacer) {
        while !is_batch_ready(&self.queue.lock())
            && let Some(until) = self.batch_deadline(batching)
        {
            tokio::select! { biased;
                () = self.queued.notified() => {}
                () = self.env.sleep_until(until) => {}
            }
        }
    }

    /// Returns the time until which the next commit may wait for more writes, or `None` if it must
    /// not wait.
    pub(crate) fn batch_deadline(&self, batching: &GroupCommitPacer) -> Option<Moment> {
        let until = batching.next_commit_deadline(self.options.group_commit_interval);
        until.filter(|until| self.env.now() < *until)
    }

    /// Closes the queue if it is empty, and returns whether the queue is now closed. A closed queue
    /// rejects submissions, because the commit task has exited and would never commit them.
    fn close_queue_if_empty(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.closed = queue.waiting.is_empty();
        queue.closed
    }

    /// Commits a batch and reports the outcome of each submission.
    async fn commit_batch_and_notify(
        &self,
        mut batch: CommitBatch,
        completions: &dyn CommitListener,
    ) {
        let replies = std::mem::take(&mut batch.replies);
        let mut outcome = match batch.records.is_empty() {
            true => Ok(CommitOutcomes::default()),
            false => self.write_batch_to_wal_and_store(batch).await,
        };
        for (index, reply_to) in replies.into_iter().enumerate() {
            let done = outcome.as_mut().map_err(|rejection| *rejection);
            completions
                .on_committed(reply_to, done.and_then(|outcomes| outcomes.take_outcome(index)));
        }
    }

    /// Returns the WAL statistics. If a commit holds the WAL lock, returns the statistics saved by
    /// the previous commit instead of waiting, because a hung disk could keep the lock held
    /// indefinitely.
    pub(crate) fn wal_stats(&self) -> WalStats {
        self.wal.try_lock().map_or_else(|| *self.wal_stats.lock(), |wal| wal.stats())
    }

    /// Writes a batch to the WAL and makes it visible.
    async fn write_batch_to_wal_and_store(
        &self,
        batch: CommitBatch,
    ) -> Result<CommitOutcomes, ReplicaRejection> {
        let CommitBatch { records, metas, .. } = batch;
        let wal = Arc::clone(&self.wal);
        let group_logs = Arc::clone(&self.group_logs);
        let store = Arc::clone(&self.store);
        let dot_generator = Arc::clone(&self.dot_generator);
        let env = Arc::clone(&self.env);
        let sync_time = self.metrics.wal_sync_seconds.clone();
        let stats = Arc::clone(&self.wal_stats);
        let job = move || {
            // At this point the rows of all earlier commits are visible in the store, and the rows
            // of this commit are not. Conflict detection and CRDT merges therefore see exactly the
            // state before this commit.
            let conflicts = conflict_detection::find_conflicts(&store, &records, &metas);
            let merged = crdt_merge::merge_batch(&store, &dot_generator, records, metas);
            let mut wal = wal.lock();
            // Skip the WAL write and sync if no record is left, which happens when all CRDT rows
            // were unchanged or rejected.
            let outcome = (!merged.records.is_empty()).then(|| {
                let started = env.now();
                let outcome =
                    group_log::commit_and_apply_records(&mut wal, &group_logs, &merged.records);
                sync_time.observe(env.now().since(started));
                outcome
            });
            *stats.lock() = wal.stats();
            (outcome, merged, wal.needs_spare_segment(), conflicts)
        };
        let (outcome, merged, wants_segment, conflicts) = run_blocking(&*self.env, job).await;
        if wants_segment {
            self.segment_needed.notify_one();
        }
        let MergedBatch { records, metas, outcomes: crdt_results, engine_error } = merged;
        if let Some(error) = engine_error {
            self.health.mark_failed(format!("the storage engine failed: {error}"));
        }
        let mut ranks = BTreeMap::new();
        if let Some(outcome) = outcome {
            // Add the rows to the store only after the WAL sync has succeeded, so that reads never
            // see a row that is not durable.
            let last_lsn = self.handle_commit_result(outcome)?;
            self.recent_versions.lock().remember_versions_seen_by_clients(
                &metas,
                &conflicts,
                self.dot_generator.time_ms(),
            );
            ranks = self.apply_to_store(last_lsn, records, metas).await;
        }
        Ok(CommitOutcomes { conflicts, ranks, crdt_results })
    }

    /// Builds a batch from the queued entries, and rejects the rows whose deadline has passed.
    fn build_batch(
        &self,
        waiting: Vec<QueueEntry>,
        completions: &dyn CommitListener,
    ) -> CommitBatch {
        let now = self.env.now();
        let mut batch = CommitBatch::default();
        batch.records.reserve(waiting.len());
        for queued in waiting {
            match queued {
                QueueEntry::Row(expired) if expired.deadline < now => {
                    completions.on_committed(expired.reply_to, Err(ReplicaRejection::Expired));
                }
                QueueEntry::Row(submission) => batch.add_row(submission),
                QueueEntry::Groups(records, reply_to) => {
                    batch.records.extend(records);
                    batch.replies.push(reply_to);
                }
            }
        }
        batch
    }

    /// Makes durable records visible to reads by adding them to the store.
    ///
    /// Returns a [`VersionRank`] for each write that is not known to be the newest version of its
    /// key. The returned map is keyed by the write's index in the batch's `replies`.
    async fn apply_to_store(
        &self,
        last_lsn: Lsn,
        records: Vec<WalRecord>,
        metas: Vec<RowMeta>,
    ) -> BTreeMap<usize, VersionRank> {
        self.metrics.wal_commits.inc();
        self.metrics.wal_records.inc_by(records.len() as u64);
        // Apply keyspace and partition drops before any rows. Otherwise a drop would remove rows
        // that were written after it in the same batch.
        for record in &records {
            match record {
                WalRecord::DropKeyspace(keyspace) => {
                    self.store.drop_keyspace(*keyspace, self.env.now());
                }
                WalRecord::DropPartition(keyspace, partition) => {
                    self.store.drop_partition((*keyspace, *partition), self.env.now());
                }
                _ => {}
            }
        }
        let rows = collect_rows(records, metas);
        let now_ms = self.dot_generator.time_ms();
        let candidates = ranking::select_rank_candidates(&rows, now_ms);
        let rows = rows.into_iter().map(|(meta, row)| (meta.partition, row));
        let superseded = self.store.publish_rows(last_lsn, rows, self.env.now());
        if self.store.active_memtable_bytes() >= self.options.max_memtable_bytes {
            self.memtable_full.notify_one();
        }
        // Determine whether each row is the newest version of its key. For most rows, checking the
        // memtable is sufficient. The remaining rows need a storage engine lookup, which may block.
        let (unresolved, mut ranked) =
            ranking::rank_versions_using_memtable(candidates, superseded);
        if !unresolved.is_empty() {
            let store = Arc::clone(&self.store);
            let lookup = move || ranking::rank_versions_using_store(&store, unresolved);
            ranked.extend(run_blocking(&*self.env, lookup).await);
        }
        self.recent_versions.lock().resolve_version_ranks(
            ranked,
            self.health.is_rebuilding(),
            now_ms,
        )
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
    queue.has_raft_records || queue.records >= TARGET_BATCH_WRITES
}

/// Extracts the rows from WAL records, in order, each with its metadata. If a record drops a
/// partition, the earlier rows of that partition are discarded.
fn collect_rows(records: Vec<WalRecord>, metas: Vec<RowMeta>) -> Vec<(RowMeta, Row)> {
    let with_meta = |(partition, row)| {
        let origin = RowOrigin::Other;
        let reply = 0;
        let seen = None;
        let update = None;
        (RowMeta { partition, origin, reply, seen, update }, row)
    };
    let mut metas = metas.into_iter();
    let mut rows = Vec::with_capacity(records.len());
    for record in records {
        match record {
            WalRecord::Row(row) => rows.extend(metas.next().map(|meta| (meta, row))),
            WalRecord::Rows(all) => rows.extend(all.into_iter().map(with_meta)),
            WalRecord::DropPartition(keyspace, partition) => {
                rows.retain(|(meta, row)| (row.keyspace, meta.partition) != (keyspace, partition));
            }
            WalRecord::DropKeyspace(_) | WalRecord::Group(_) => {}
        }
    }
    rows
}
