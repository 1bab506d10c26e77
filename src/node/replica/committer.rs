//! Group commit. Queued writes are first made durable with one `fdatasync`, then made visible to
//! reads, and finally acknowledged.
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
mod queue;
mod ranking;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::load::admission::Utilization;
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::write_control::{WritePressure, projected_memtable_bytes};
use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{Lsn, Moment, PartitionId, Row};
use coterie_storage::StorageOptions;
use coterie_storage::group_log;
use coterie_storage::group_log::{CommitError, GroupLogs};
use coterie_storage::log_archive::LogArchive;
use coterie_storage::store::{Store, SupersededRow};
use coterie_storage::wal::{SegmentPreparer, Wal, WalError, WalRecord, WalStats};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::context::env::{Env, run_blocking};
use crate::context::health::NodeHealth;
use crate::context::quotas::KeyspaceQuotas;
use crate::context::tasks::StopSignal;
use crate::replica::change_log::ChangeLogs;
use crate::replica::committer::batching::{GroupCommitPacer, TARGET_BATCH_WRITES};
pub(crate) use crate::replica::committer::crdt_merge::DotGenerator;
use crate::replica::committer::held::HeldEntries;
pub(crate) use crate::replica::committer::queue::{
    ClientCrdtUpdate, CommittedWrite, ReplyTo, RowSubmission,
};
use crate::replica::committer::queue::{CommitQueue, QueueEntry, RowStatus};
use crate::replica::committer::ranking::RecentVersions;
use crate::telemetry::Metrics;

/// The limit on unflushed data, as a multiple of the maximum memtable size. Above this limit, new
/// writes are rejected as overloaded. Write pacing keeps the replicas that a write needs below it.
const MAX_BACKLOG_MEMTABLES: usize = 4;

/// The minimum value of the limit that [`Committer::unflushed_bytes_utilization_for_raft`] returns.
///
/// Raft groups stop accepting writes when the unflushed memtable data reaches that limit. A single
/// batch of Raft writes can be as large as this constant, so the limit must not be lower.
const MIN_GROUP_BACKLOG_BYTES: usize = 16 << 20;

/// The number of memtables in normal operation: one active and one being flushed.
const NORMAL_MEMTABLES: usize = 2;

/// The two lists that alternate between the queue and the commit in progress shrink back to this
/// many entries after a large commit. Each list then takes about 256 KiB.
const MAX_RETAINED_QUEUE_ENTRIES: usize = 1024;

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

/// The write path of a node: the commit queue, the WAL and the store.
pub(crate) struct Committer {
    pub(super) env: Arc<dyn Env>,
    pub(super) options: StorageOptions,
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
    pub(crate) change_logs: ChangeLogs,
    dot_generator: DotGenerator,
    recent_versions: Mutex<RecentVersions>,
    pub(super) health: Arc<NodeHealth>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) quotas: Arc<KeyspaceQuotas>,
    queue: Mutex<CommitQueue>,
    /// Wakes the commit task when the queue becomes non-empty or holds a complete batch.
    queued: Notify,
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
        Committer {
            env,
            options,
            wal_stats: Mutex::new(wal.stats()),
            segment_preparer: wal.segment_preparer(),
            commit_sequence: AtomicU64::new(0),
            last_durable_lsn: AtomicU64::new(0),
            wal: Arc::new(Mutex::new(wal)),
            group_logs: Arc::new(group_logs),
            archive,
            store: Arc::new(store),
            change_logs: ChangeLogs::default(),
            dot_generator,
            recent_versions: Mutex::default(),
            health,
            metrics: Arc::new(Metrics::default()),
            quotas: Arc::default(),
            queue: Mutex::default(),
            queued: Notify::new(),
            memtable_full: Notify::new(),
            segment_needed: Notify::new(),
            under_pressure: Notify::new(),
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
        self.health.check_disk_space(DiskSpace::DeletesOnly)?;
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
        let before = queue.records;
        let bytes_before = queue.bytes;
        let waiting = queue.waiting.len();
        for submission in submissions {
            queue.bytes += submission.queue_cost_bytes();
            queue.records += 1;
            queue.waiting.push(QueueEntry::Row(submission.into()));
        }
        // When the disk is nearly full, the node accepts only deletes. In that case, if any of the
        // new rows is not a delete, remove all of the new rows from the queue.
        if let Err(rejection) = self.health.check_writable()
            && !queue.waiting[waiting..].iter_mut().all(QueueEntry::admit_on_full_disk)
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

    /// Returns the size that the memtables reach if writes arrive as fast as they are flushed, and
    /// the limit at which Raft groups stop accepting writes.
    pub(crate) fn projected_memtable_utilization(&self) -> Utilization {
        let memtables = self.unflushed_bytes_utilization_for_raft();
        let frozen_bytes = self.store.frozen_memtable_bytes();
        let backlog_bytes = self.store.flush_backlog_bytes();
        let used = projected_memtable_bytes(memtables, frozen_bytes, backlog_bytes);
        Utilization { used, max: memtables.max }
    }

    /// Returns how far the storage engine is behind.
    pub(crate) fn write_pressure(&self) -> WritePressure {
        WritePressure::new(self.projected_memtable_utilization())
    }

    /// Returns the number of memtable bytes not yet flushed to the storage engine, and the limit
    /// above which writes are rejected.
    fn unflushed_bytes_utilization(&self) -> Utilization {
        let max = self.options.max_memtable_bytes.saturating_mul(MAX_BACKLOG_MEMTABLES);
        Utilization { used: self.store.unflushed_bytes(), max }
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
    pub(crate) async fn run(
        self: Arc<Self>,
        completions: Arc<dyn CommitListener>,
        mut stop: StopSignal,
    ) {
        let mut batching = GroupCommitPacer::default();
        let mut batch = Vec::new();
        let mut held = HeldEntries::default();
        loop {
            // Take the whole queue, and leave the previous batch's empty list in its place. Writes
            // that arrive during the commit form the next batch.
            let empty = CommitQueue { waiting: batch, ..CommitQueue::default() };
            batch = std::mem::replace(&mut *self.queue.lock(), empty).waiting;
            let is_stopping = stop.is_stop_requested();
            held.release(&mut batch, &*self.env, is_stopping);
            if batch.is_empty() {
                if is_stopping && self.close_queue_if_empty() {
                    return;
                }
                tokio::select! { biased;
                    () = self.queued.notified() => {}
                    () = stop.wait_for_stop() => {}
                    () = held.wait_for_retry(&*self.env) => {}
                }
                self.wait_for_batch(&batching).await;
                continue;
            }
            let started = self.env.now();
            reject_expired_rows(&mut batch, started, &*completions);
            batching.on_commit_started(batch.len(), started);
            let result = self.commit_batch(&mut batch).await;
            batching.on_commit_finished(self.queue.lock().waiting.len());
            if result.is_ok() && !is_stopping {
                held.hold(&mut batch, &*self.env);
            }
            let mut updated = Vec::new();
            for entry in batch.drain(..) {
                let (reply_to, outcome) = entry.into_outcome(result, &mut updated);
                completions.on_committed(reply_to, outcome);
            }
            batch.shrink_to(MAX_RETAINED_QUEUE_ENTRIES);
            if self.queued_record_count() > 0 {
                self.wait_for_batch(&batching).await;
            }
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
        queue.closed = queue.waiting.is_empty();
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

    /// Writes a batch to the WAL and makes it visible. Records the outcome of each row in its entry.
    async fn commit_batch(
        self: &Arc<Self>,
        batch: &mut Vec<QueueEntry>,
    ) -> Result<(), ReplicaRejection> {
        if batch.iter().all(|entry| entry.wal_records().next().is_none())
            && self.change_logs.unapplied_topology().is_none()
        {
            return Ok(());
        }
        self.commit_sequence.fetch_add(1, Ordering::Relaxed);
        let written = self.run_blocking_step(batch, Committer::write_to_wal).await;
        // Add the rows to the store only after the WAL sync has succeeded, so that reads never see
        // a row that is not durable.
        if let Ok(Some(last_lsn)) = written {
            self.apply_to_store(last_lsn, batch).await;
        }
        self.change_logs.finish_commit(written.is_ok());
        self.commit_sequence.fetch_add(1, Ordering::Relaxed);
        written.map(drop)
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

    /// Detects conflicts, merges CRDT rows and makes the resulting records durable. Blocks on the
    /// disk.
    ///
    /// Returns the LSN of the last record, or `None` if nothing had to be written because all rows
    /// were CRDT rows that were unchanged or rejected.
    fn write_to_wal(&self, batch: &mut Vec<QueueEntry>) -> Result<Option<Lsn>, ReplicaRejection> {
        // At this point the rows of all earlier commits are visible in the store, and the rows of
        // this commit are not. Conflict detection and CRDT merges therefore see exactly the state
        // before this commit.
        conflict_detection::find_conflicts(&self.store, batch);
        if let Some(error) = crdt_merge::merge_batch(&self.store, &self.dot_generator, batch) {
            self.health.mark_failed(format!("the storage engine failed: {error}"));
        }
        atomic::build_batch_records(batch);
        self.prepend_change_log_records(batch);
        let records = batch.iter().flat_map(QueueEntry::wal_records);
        let record_count = records.clone().count();
        if record_count == 0 {
            return Ok(None);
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

    /// Adds the change log's records for the rows that `batch` stores, ahead of those rows.
    fn prepend_change_log_records(&self, batch: &mut Vec<QueueEntry>) {
        let logged = batch.as_slice();
        plant!(
            RepairsNotLogged if logged.iter().filter_map(QueueEntry::as_row).all(|queued| {
                queued.update.is_none() && !queued.reply_to.is_client_write()
            }),
            let logged = &logged[..0]
        );
        let rows = rows_to_publish(logged).map(|(_, row)| row);
        let records = self.change_logs.prepare_commit(&self.store, rows, || self.env.wall_ms());
        if !records.is_empty() {
            batch.insert(0, QueueEntry::Groups(Arc::new(records), ReplyTo::Discard));
        }
    }

    /// Makes a durable batch visible to reads, and determines whether each of its rows is the newest
    /// version of its key.
    async fn apply_to_store(self: &Arc<Self>, last_lsn: Lsn, batch: &mut Vec<QueueEntry>) {
        let superseded = self.publish_batch(last_lsn, batch);
        self.quotas.record_written_rows(&mut rows_to_publish(batch).map(|(_, row)| row));
        if self.store.active_memtable_bytes() >= self.options.max_memtable_bytes {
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
        recent_versions.resolve_version_ranks(batch, self.health.is_rebuilding(), now_ms);
    }

    /// Adds the records of a durable batch to the store. Returns the result of
    /// [`Store::publish_rows`], in which the accepted rows precede the rows of Raft groups.
    fn publish_batch(
        &self,
        last_lsn: Lsn,
        batch: &mut [QueueEntry],
    ) -> Vec<(usize, SupersededRow)> {
        let now = self.env.now();
        // Apply keyspace and partition drops before any rows. Otherwise a drop would remove rows
        // that were written after it in the same batch.
        let mut drops_partition = false;
        for record in batch.iter().flat_map(QueueEntry::raft_records) {
            match record {
                WalRecord::DropKeyspace(keyspace) => self.store.drop_keyspace(*keyspace, now),
                WalRecord::DropPartition(keyspace, partition) => {
                    self.store.drop_partition((*keyspace, *partition), now);
                    drops_partition = true;
                }
                _ => {}
            }
        }
        if drops_partition {
            discard_dropped_rows(batch);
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
    queue.has_raft_records || queue.records >= TARGET_BATCH_WRITES
}

/// Removes the rows whose deadline has passed from `batch`, and reports them as expired.
fn reject_expired_rows(batch: &mut Vec<QueueEntry>, now: Moment, completions: &dyn CommitListener) {
    let is_expired =
        |entry: &mut QueueEntry| entry.as_row().is_some_and(|queued| queued.deadline < now);
    for expired in batch.extract_if(.., is_expired) {
        let (reply_to, outcome) =
            expired.into_outcome(Err(ReplicaRejection::Expired), &mut Vec::new());
        completions.on_committed(reply_to, outcome);
    }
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

#[cfg(test)]
mod tests {
    use coterie_core::types::{Key, KeyspaceId, RowData, Version};

    use super::*;
    use crate::replica::committer::queue::QueuedRow;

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
