//! Background storage work: flushes memtables, checkpoints the engine, truncates the WAL and
//! monitors free disk space.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::pacing::ThrottleFactor;
use coterie_core::load::write_control::WritePressure;
use coterie_core::types::{Moment, PartitionId, Row};
use coterie_storage::engine::EngineStats;
use coterie_storage::group_log::{self, CommitError};
use coterie_storage::identity::IdentityError;
use coterie_storage::store::{FlushProgress, Store, StoreError};
use coterie_storage::wal::WalError;

use crate::context::env::run_blocking;
use crate::context::progress::{idle, record_error};
use crate::context::tasks::StopSignal;
use crate::replica::LocalNode;
use crate::replica::group_rows::system_rows_record;
use crate::replica::spare_space::SpacePressure;
use crate::replica::write_limits::WriteLimits;

/// The number of rows in the first slice of a flush. A memtable is flushed in slices, each of which
/// is one blocking task. Later slices grow until they take about [`FLUSH_SLICE_TIME`].
pub(super) const FLUSH_SLICE_ROWS: usize = 32;

/// The maximum number of rows in a slice.
const MAX_FLUSH_SLICE_ROWS: usize = 1024;

/// The target duration of a slice. It is long compared with the cost of starting a blocking task on
/// a busy node, and short enough that the pauses between slices leave CPU time for other work.
const FLUSH_SLICE_TIME: Duration = Duration::from_millis(10);

/// Slices grow only while the free disk space is this many times the engine's minimum reserve,
/// because the space is checked only between slices.
const MIN_RESERVES_FOR_LARGE_SLICES: u64 = 8;

/// How long a clean shutdown flushes memtables. The next start replays the remaining rows from the
/// WAL.
const MAX_SHUTDOWN_FLUSH_TIME: Duration = Duration::from_secs(5);

/// The number of rows per slice when free space is below half of the engine's minimum reserve.
/// Deleting a large value makes the engine rewrite the adjacent rows, so a regular slice might not
/// fit on the disk.
const LOW_SPACE_SLICE_ROWS: usize = 4;

/// The size at which the memtable is flushed on a full disk. Rows usually take less space than is
/// set aside for their flush, and deletes free none before it.
const FULL_DISK_MEMTABLE_BYTES: usize = 1 << 20;

/// The longest pause between two slices of a throttled memtable flush. The fill level of the active
/// memtable is checked again after each pause.
pub(super) const MAX_FLUSH_PAUSE: Duration = Duration::from_millis(100);

/// How often the memtable's age and the free disk space are checked.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long engine changes may remain non-durable before a checkpoint is forced.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(5);

const FLUSH_FAILED: &str = "cannot flush the memtable";

#[derive(Debug, thiserror::Error)]
pub(super) enum FlushError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] CommitError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// How fast a flush runs, and when it ends even though it is unfinished.
enum FlushMode {
    /// The flush is throttled, and ends when the signal fires.
    Background(StopSignal),
    /// The flush runs at full speed, and ends at the deadline.
    Shutdown { deadline: Moment },
}

impl LocalNode {
    /// Flushes the memtable whenever it is large or old enough, until shutdown.
    pub(crate) async fn run_flusher(self: Arc<Self>, mut stop: StopSignal) {
        let mut dirty_since = None;
        while !stop.is_stop_requested() {
            self.release_spare_space().await;
            if self.needs_flush().await && self.refresh_disk_space_state() {
                self.flush_and_checkpoint(FlushMode::Background(stop.clone())).await;
            }
            self.checkpoint_if_dirty_too_long(&mut dirty_since).await;
            let next_check = self.env.now() + CHECK_INTERVAL;
            tokio::select! { biased;
                () = stop.wait_for_stop() => {}
                () = self.committer.memtable_full.notified() => {}
                () = self.env.sleep_until(next_check) => {
                    self.release_spare_space().await;
                    self.refresh_disk_space_state();
                }
            }
        }
    }

    /// Returns whether the WAL or the storage engine has failed, so that the node must restart.
    pub fn has_failed(&self) -> bool {
        if let Some(cause) = self.store.engine_failure() {
            self.health.mark_failed(cause.to_owned());
        }
        self.health.failure_cause().is_some()
    }

    /// Waits until the disk has enough free space for the node to start.
    pub async fn wait_for_disk_space(&self) {
        while !self.has_space_for_engine_buffers() {
            self.refresh_disk_space_state();
            self.release_spare_space().await;
            self.env.sleep_until(self.env.now() + CHECK_INTERVAL).await;
        }
    }

    /// Returns whether the engine can write what it may have buffered, or open its files.
    fn has_space_for_engine_buffers(&self) -> bool {
        let needed = self.store.engine_stats().min_reserve_bytes / 4;
        !self.files.free_bytes().is_ok_and(|free| free <= needed)
    }

    /// Preallocates WAL segments until shutdown.
    pub(crate) async fn preallocate_wal_segments(self: Arc<Self>, mut stop: StopSignal) {
        while !stop.is_stop_requested() {
            let preparer = Arc::clone(&self.committer.segment_preparer);
            if preparer.needs_segment() {
                let prepared = run_blocking(&*self.env, move || preparer.prepare()).await;
                let prepared = prepared.map_err(|error| FlushError::Log(error.into()));
                // Fast writers could use up the reserve between two of the periodic checks.
                self.release_spare_space().await;
                self.refresh_disk_space_state();
                self.handle_background_result("cannot preallocate a WAL segment", prepared);
                if self.is_short_of_space() {
                    self.committer.memtable_full.notify_one();
                }
            }
            // If preallocation failed, for example on a full disk, retry after the check interval.
            let retry = self.env.now() + CHECK_INTERVAL;
            let still_needs_segment = self.committer.segment_preparer.needs_segment();
            tokio::select! { biased;
                () = stop.wait_for_stop() => {}
                () = idle(self.committer.segment_needed.notified()), if !still_needs_segment => {}
                () = self.env.sleep_until(retry), if still_needs_segment => {}
            }
        }
    }

    /// Flushes the memtables for up to [`MAX_SHUTDOWN_FLUSH_TIME`], and closes the WAL. This is the
    /// last step of a clean shutdown.
    pub(crate) async fn flush_and_close_wal(&self) {
        if self.health.is_failed() {
            return;
        }
        if self.store.unflushed_bytes() > 0 || self.store.has_unflushed_keyspace_drop() {
            // Each call flushes one memtable. Call it twice, because an immutable memtable may be
            // waiting for its flush in addition to the active one.
            let deadline = self.env.now() + MAX_SHUTDOWN_FLUSH_TIME;
            self.flush_and_checkpoint(FlushMode::Shutdown { deadline }).await;
            self.flush_and_checkpoint(FlushMode::Shutdown { deadline }).await;
        }
        let wal = Arc::clone(&self.committer.wal);
        if let Err(error) = run_blocking(&*self.env, move || wal.lock().close()).await {
            tracing::warn!(%error, "cannot close the WAL; it will be recovered at the next start");
        }
    }

    /// Flushes all rows and logs the Raft state again, so that no current WAL segment is needed any
    /// longer. The committer must have stopped.
    pub(super) async fn replace_wal_segments(&self) -> Result<(), FlushError> {
        if !self.refresh_disk_space_state() {
            return Err(CommitError::Wal(WalError::DiskFull).into());
        }
        let committer = Arc::clone(&self.committer);
        let flushed = run_blocking(&*self.env, move || -> Result<(), FlushError> {
            let mut wal = committer.wal.lock();
            // The first flush may only finish a frozen memtable. The second one also covers the
            // records without rows at the end of the WAL.
            committer.store.flush_and_checkpoint()?;
            let no_rows = std::iter::empty::<(PartitionId, Row)>();
            committer.store.publish_rows(wal.last_lsn(), no_rows, committer.env.now());
            committer.store.flush_and_checkpoint()?;
            Ok(wal.continue_in_new_file().map_err(CommitError::Wal)?)
        });
        flushed.await?;
        self.checkpoint_engine_and_trim_wal().await
    }

    /// Returns whether a flush should start. Unless the node has failed, a flush is needed in any
    /// of these cases:
    ///
    /// - The memtable is too large or too old.
    /// - An earlier flush is unfinished.
    /// - A copy is waiting for its unlogged rows to become durable.
    /// - The disk is full, and the flush would free the space of a dropped keyspace.
    /// - The disk is short of space, and the flush would shrink the WAL.
    /// - Plaintext WAL segments are waiting for a flush so that they can be deleted.
    async fn needs_flush(&self) -> bool {
        let aged = self.store.oldest_write_at().is_some_and(|oldest| {
            self.env.now().since(oldest) >= self.committer.options.max_memtable_age
        });
        let mut max_bytes = self.committer.write_limits().max_memtable_bytes;
        if self.health.is_disk_full() {
            max_bytes = max_bytes.min(FULL_DISK_MEMTABLE_BYTES);
        }
        let large = self.store.active_memtable_bytes() >= max_bytes;
        let is_needed = aged
            || large
            || self.bulk.needs_flush()
            || self.store.frozen_memtable_bytes() > 0
            || (self.health.is_disk_full() && self.store.has_unflushed_keyspace_drop())
            || (self.is_short_of_space() && self.space_to_shrink_wal().is_some())
            || (self.has_plaintext_data()
                && self.committer.has_leftover_plaintext_segments().await);
        is_needed && !self.health.is_failed()
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        self.health.is_disk_full()
            || *self.space_pressure.lock() > SpacePressure::None
            || self.committer.write_limits().garbage_pressure > WritePressure::NONE
    }

    /// Returns the disk space in bytes that a flush needs, if the flush would free more than that
    /// in the WAL. Returns `None` otherwise.
    ///
    /// The WAL can be much larger than the memtable, because writes that replace or delete recent
    /// rows grow only the WAL.
    fn space_to_shrink_wal(&self) -> Option<u64> {
        let wal = self.committer.wal_stats();
        let unflushed = self.store.unflushed_bytes() as u64;
        // The Raft logs are rewritten before the old segments are deleted. Do not wait for the
        // lock, because it may be held during disk I/O. A later check will try again.
        let rewritten = self.committer.group_logs.try_lock()?.entry_bytes() as u64;
        let needed = 2 * (unflushed + rewritten);
        // The active segment cannot be deleted.
        (unflushed > 0 && wal.segments > 1 && wal.bytes > needed).then_some(needed)
    }

    /// Updates the node's disk space state. Returns true if there is enough space to flush.
    pub(super) fn refresh_disk_space_state(&self) -> bool {
        match self.files.free_bytes() {
            Ok(free) => {
                self.metrics.disk_free_bytes.set(free);
                let engine = self.store.engine_stats();
                let reserve = self.disk_reserve_bytes();
                let space = self.update_write_admission(free, &engine);
                self.update_space_pressure(free);
                // A flush after a keyspace drop skips the dropped rows and frees their WAL space,
                // so it may use most of the remaining reserve. A flush that shrinks the WAL may
                // also use the reserve, if all of its rows fit and space remains for a later drop.
                let for_drops = reserve / 8;
                let for_shrinking = for_drops.max(engine.min_reserve_bytes / 2);
                let has_space_to_shrink = |needed| free >= for_shrinking + needed;
                space != DiskSpace::Exhausted
                    || (free >= for_drops && self.store.has_unflushed_keyspace_drop())
                    || self.space_to_shrink_wal().is_some_and(has_space_to_shrink)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free disk space of the data directory; assuming that \
                     there is enough");
                true
            }
        }
    }

    /// Decides which writes the node accepts with `free` bytes of disk space, and how fast.
    fn update_write_admission(&self, free: u64, engine: &EngineStats) -> DiskSpace {
        let options = &self.committer.options;
        let reserve = self.disk_reserve_bytes();
        let headroom = engine.compaction_headroom_bytes;
        self.metrics.disk_reserved_bytes.set(reserve.saturating_add(headroom));
        let usable = free.saturating_sub(headroom);
        let min_free = DiskSpace::min_free_for_writes(engine.reusable_bytes, reserve);
        let limits = WriteLimits::new(options, usable.saturating_sub(min_free), engine);
        // Acknowledged rows that are not flushed yet will also need space.
        let unflushed = self.store.unflushed_bytes() as u64;
        let mut space = DiskSpace::classify(usable, engine.reusable_bytes, unflushed, reserve);
        // Coordinators do not pace writes for a full node, so they would fill it again at once.
        if self.health.is_disk_full() && limits.garbage_pressure > WritePressure::NONE {
            space = space.max(DiskSpace::ReserveOnly);
        }
        self.health.set_disk_space(space);
        // A full disk must not delay the deletes and drops that free it.
        self.committer.set_write_limits(match space {
            DiskSpace::Available => limits,
            _ => WriteLimits::configured(options),
        });
        space
    }

    pub(super) fn disk_reserve_bytes(&self) -> u64 {
        self.live.disk_reserve_bytes.get().max(self.store.engine_stats().min_reserve_bytes)
    }

    /// Checkpoints the storage engine once it has held non-durable changes for `CHECKPOINT_DELAY`.
    ///
    /// This covers changes that are made outside a memtable flush, such as the removal of
    /// tombstones. Such changes must not stay non-durable for long, because some reads have to wait
    /// until the changes are durable.
    async fn checkpoint_if_dirty_too_long(&self, dirty_since: &mut Option<Moment>) {
        if !self.store.is_dirty()
            || self.health.is_failed()
            || self.store.frozen_memtable_bytes() > 0
            || !self.has_space_for_engine_buffers()
        {
            *dirty_since = None;
            return;
        }
        let now = self.env.now();
        if now.since(*dirty_since.get_or_insert(now)) >= CHECKPOINT_DELAY {
            *dirty_since = None;
            self.handle_background_result(
                FLUSH_FAILED,
                self.checkpoint_engine_and_trim_wal().await,
            );
        }
    }

    async fn flush_and_checkpoint(&self, mode: FlushMode) {
        self.handle_background_result(FLUSH_FAILED, self.try_flush_and_checkpoint(mode).await);
    }

    /// Handles the result of a background operation. Transient errors are tolerated, and any other
    /// error puts the node into the failed state.
    pub(super) fn handle_background_result(&self, context: &str, outcome: Result<(), FlushError>) {
        match outcome.inspect_err(|error| record_error(format!("{context}: {error}"))) {
            Ok(()) => {}
            // The node could not persist its latest timestamp in the identity file. No data is
            // lost, because the WAL is not truncated in this case. The next checkpoint tries again.
            Err(FlushError::Identity(error)) => {
                tracing::warn!(%error,
                    "cannot truncate the WAL until a later checkpoint succeeds: failed to \
                     persist the node's latest timestamp; check the disk that holds the data \
                     directory");
            }
            Err(FlushError::Log(CommitError::Wal(WalError::DiskFull))) => {
                self.health.set_disk_space(DiskSpace::Exhausted);
            }
            Err(FlushError::Log(CommitError::Wal(error @ WalError::TooManyOpenFiles))) => {
                tracing::warn!(%error);
            }
            Err(error) => self.health.mark_failed(format!("{context}: {error}")),
        }
    }

    /// Flushes one memtable and checkpoints the engine, unless `mode` ends the flush early.
    async fn try_flush_and_checkpoint(&self, mut mode: FlushMode) -> Result<(), FlushError> {
        self.store.freeze_memtable();
        let mut slice_rows = FLUSH_SLICE_ROWS;
        loop {
            let started = self.env.now();
            let must_end = match &mode {
                FlushMode::Background(stop) => stop.is_stop_requested(),
                FlushMode::Shutdown { deadline } => started >= *deadline,
            };
            if must_end {
                return Ok(());
            }
            let store = Arc::clone(&self.store);
            let env = Arc::clone(&self.env);
            let free = self.files.free_bytes().unwrap_or(u64::MAX);
            // Time the slice inside the task. If the wait for a thread counted too, slices would
            // shrink exactly when the node is busy.
            let slice = move || {
                let slice_started = env.now();
                let progress = flush_slice(&store, slice_rows, free);
                progress.map(|progress| (progress, env.now().since(slice_started)))
            };
            let (flushed, slice_time) = run_blocking(&*self.env, slice).await?;
            self.metrics.engine_rows_flushed.inc_by(flushed.rows as u64);
            if flushed.done {
                break;
            }
            slice_rows = next_slice_rows(slice_rows, slice_time);
            self.release_spare_space().await;
            // Stop before the engine fills the disk. The partly flushed memtable is kept, and its
            // flush resumes later.
            if !self.refresh_disk_space_state() {
                return Ok(());
            }
            if let FlushMode::Background(stop) = &mut mode {
                stop.run_until_stopped(self.pause_after_work(self.env.now().since(started))).await;
            }
        }
        self.checkpoint_engine_and_trim_wal().await
    }

    /// Pauses after a slice of background work that took `elapsed`, to leave CPU time for other
    /// tasks.
    ///
    /// The pause grows with the node's load. It shrinks as the active memtable fills up, and is
    /// zero once the memtable is half full, so that flushing keeps up with writes. There is no pause
    /// while writers are slowed down for the engine.
    pub(super) async fn pause_after_work(&self, elapsed: Duration) {
        if self.committer.write_pressure() > WritePressure::NONE {
            return;
        }
        let needed = ThrottleFactor::from_ratio(
            self.store.active_memtable_bytes(),
            self.committer.write_limits().max_memtable_bytes / 2,
        );
        let pause = self
            .admission
            .pacing
            .throttle_factor()
            .max(needed)
            .sleep_time_after_work(elapsed)
            .min(MAX_FLUSH_PAUSE);
        if !pause.is_zero() {
            self.env.sleep_until(self.env.now() + pause).await;
        }
    }

    /// Makes the engine's contents durable, and deletes the WAL segments whose rows the engine now
    /// holds.
    async fn checkpoint_engine_and_trim_wal(&self) -> Result<(), FlushError> {
        let committer = Arc::clone(&self.committer);
        let identity = Arc::clone(&self.identity);
        let floor = self.clock.highest_timestamp();
        let dropped = run_blocking(&*self.env, move || -> Result<_, FlushError> {
            let through = committer.store.checkpoint()?;
            // Persist the clock's latest timestamp as its lower bound (floor) before deleting WAL
            // segments. After a restart, the deleted segments are not replayed, but the clock must
            // still start above their timestamps.
            identity.update(|stored| {
                stored.clock_floor = stored.clock_floor.max(floor);
                stored.checkpoint_lsn = through;
            })?;
            let wal = &committer.wal;
            if wal.lock().last_truncatable_lsn(through).is_none() {
                return Ok((through, 0));
            }
            let system_rows = system_rows_record(&committer.store)?;
            wal.lock().commit([&system_rows]).map_err(CommitError::Wal)?;
            let group_logs = &committer.group_logs;
            let segments = group_log::truncate_wal_through(wal, group_logs, through)?;
            if segments > 0 {
                committer.archive.sync(group_logs, committer.env.wall_ms());
            }
            Ok((through, segments))
        });
        let (through, segments) = dropped.await?;
        self.bulk.on_checkpoint(through);
        if self.committer.segment_preparer.needs_segment() {
            self.committer.segment_needed.notify_one();
        }
        self.metrics.engine_checkpoints.inc();
        tracing::debug!(through = through.0, segments, "checkpoint");
        Ok(())
    }
}

/// Returns the size of the slice that follows one of `rows` rows, which took `elapsed`.
fn next_slice_rows(rows: usize, elapsed: Duration) -> usize {
    let rows = if elapsed > FLUSH_SLICE_TIME {
        rows / 2
    } else if elapsed < FLUSH_SLICE_TIME / 2 {
        rows * 2
    } else {
        rows
    };
    rows.clamp(FLUSH_SLICE_ROWS, MAX_FLUSH_SLICE_ROWS)
}

/// Flushes up to `rows` rows of the frozen memtable. `free` is the free disk space, in bytes.
///
/// Rows that the engine has buffered are not yet reflected in the free space. Below the engine's
/// minimum reserve, each slice is therefore checkpointed immediately, so that the flush can stop
/// before the disk fills up.
fn flush_slice(store: &Store, rows: usize, free: u64) -> Result<FlushProgress, StoreError> {
    let min_reserve = store.engine_stats().min_reserve_bytes;
    let max_rows = if free < min_reserve / 2 {
        LOW_SPACE_SLICE_ROWS
    } else if free / MIN_RESERVES_FOR_LARGE_SLICES < min_reserve {
        FLUSH_SLICE_ROWS
    } else {
        rows
    };
    let progress = store.flush_batch(max_rows)?;
    if free < min_reserve && !progress.done {
        store.checkpoint()?;
    }
    Ok(progress)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_size_follows_the_speed_of_the_engine() {
        let mut rows = FLUSH_SLICE_ROWS;
        for (micros_per_row, expected) in [(1, 1024), (50, 128), (5_000, 32), (10, 512)] {
            for _ in 0..10 {
                rows = next_slice_rows(rows, Duration::from_micros(micros_per_row * rows as u64));
            }
            assert_eq!(rows, expected, "{micros_per_row} microseconds per row");
        }
    }
}
