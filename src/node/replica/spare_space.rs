//! Frees the disk space of data that the node can do without, before it has to reject writes.
//!
//! Such data must leave a *margin* of free space above the level at which writes are rejected. The
//! margin absorbs what clients write between two checks. See `docs/internals/storage.md`.

use std::io;
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::load::disk_space::{DiskSpace, FLUSH_SPACE_FACTOR};
use coterie_core::message::ReplicaRejection;
use coterie_storage::engine::CompactionPace;
use coterie_storage::quarantine;

use crate::context::env::run_blocking;
use crate::context::progress::record_error;
use crate::replica::LocalNode;
use crate::replica::dropped_hints::HintDropReason;
use crate::replica::flusher::CHECK_INTERVAL;
use crate::replica::group_rows::RowsMarker;
use crate::topology::TopologyCell;

/// The margin equals the disk reserve, but holds at least this many WAL segments, because the WAL
/// grows by a whole segment at a time.
const MIN_MARGIN_SEGMENTS: u64 = 4;

/// How close a node is to rejecting writes for lack of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpacePressure {
    /// The whole margin is free.
    #[default]
    None,
    /// The margin is in use. The node gives up the data that clients do not notice.
    Moderate,
    /// Over half of the margin is in use. The node also shortens its change feeds, and does not act
    /// as a fallback in sloppy quorums.
    Severe,
}

impl LocalNode {
    /// Updates the limits on spare data for a disk that has `free` bytes.
    pub(super) fn update_space_pressure(&self, free: u64) {
        let min_free = self.min_free_bytes();
        self.committer.archive.set_free_space(free, min_free);
        let engine = self.store.engine_stats();
        let without_half_margin = DiskSpace::classify(
            free.saturating_sub(engine.compaction_headroom_bytes + self.margin_bytes() / 2),
            engine.reusable_bytes,
            self.store.unflushed_bytes() as u64,
            self.disk_reserve_bytes(),
        );
        let pressure = match without_half_margin {
            DiskSpace::Available if free >= min_free => SpacePressure::None,
            DiskSpace::Available => SpacePressure::Moderate,
            _ => SpacePressure::Severe,
        };
        *self.space_pressure.lock() = pressure;
        let pacing = Arc::clone(&self.admission.pacing);
        self.store.set_compaction_pace(match self.is_short_of_space() {
            true if self.health.is_disk_full() => {
                CompactionPace::DiskFull { reserve_bytes: self.disk_reserve_bytes() }
            }
            true => CompactionPace::Urgent,
            false => CompactionPace::Throttled(Arc::new(move || pacing.throttle_factor())),
        });
    }

    /// Deletes hints and archived Raft entries until the margin is free, and entries that are too old.
    pub(super) async fn release_spare_space(&self) {
        self.drop_hints().await;
        if let Ok(free) = self.files.free_bytes() {
            self.update_space_pressure(free);
        }
        let now_ms = self.env.wall_ms();
        if self.committer.archive.needs_trim(now_ms) {
            let committer = Arc::clone(&self.committer);
            run_blocking(&*self.env, move || committer.archive.trim(now_ms)).await;
            self.refresh_disk_space_state();
        }
    }

    /// Exempts the quarantined directories from deletion, because they may hold the only copy of
    /// some rows. Blocks on the disk.
    pub(crate) fn keep_quarantined_files(&self) -> Result<(), ReplicaRejection> {
        quarantine::keep_all(&*self.files).map_err(|error| {
            tracing::error!(%error, "cannot mark the quarantined files; check the disk");
            ReplicaRejection::Storage
        })
    }

    /// Keeps the quarantined directories that are older than the latest forced recovery in `state`.
    /// The first call must precede the start of the Raft groups. Blocks on the disk.
    pub(crate) fn track_recoveries(&self, state: Option<&SystemState>) -> io::Result<()> {
        let groups = state.into_iter().flat_map(|state| state.groups().values());
        let survivor = groups.filter_map(|placement| placement.survivor).max();
        quarantine::track_recoveries(&*self.files, survivor.map_or(0, |replica| replica.0))
    }

    fn margin_bytes(&self) -> u64 {
        let segment_bytes = self.committer.options.wal_segment_bytes;
        self.disk_reserve_bytes().max(segment_bytes.saturating_mul(MIN_MARGIN_SEGMENTS))
    }

    /// Returns the free space that spare data must leave. As for writes, space that the engine can
    /// reuse counts toward the reserve.
    fn min_free_bytes(&self) -> u64 {
        let engine = self.store.engine_stats();
        let reserve = self.disk_reserve_bytes().saturating_sub(engine.reusable_bytes);
        let for_flush = FLUSH_SPACE_FACTOR * self.store.unflushed_bytes() as u64;
        let for_engine = for_flush + engine.compaction_headroom_bytes;
        reserve.saturating_add(for_engine).saturating_add(self.margin_bytes())
    }

    /// Estimates how much can be stored before this node rejects writes, apart from spare data.
    pub(crate) fn bytes_available_for_rows(&self) -> u64 {
        let free = self.files.free_bytes().unwrap_or(u64::MAX);
        let usable = free.saturating_add(self.store.engine_stats().reusable_bytes);
        usable.saturating_sub(self.disk_reserve_bytes())
    }

    /// Returns how much space spare data must give up.
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.files.free_bytes().map_or(0, |free| self.min_free_bytes().saturating_sub(free))
    }

    async fn drop_hints(&self) {
        let bytes = self.missing_bytes();
        if bytes == 0 || self.hint_log.pending_queues().is_empty() {
            return;
        }
        // Use the confirmed time, so that one wrong clock cannot expire fallback hints early.
        let window_ms = u64::try_from(self.live.hint_window.get().as_millis()).unwrap_or(u64::MAX);
        let expired_before_ms = self.clock.confirmed_reached_ms().saturating_sub(window_ms);
        let log = Arc::clone(&self.hint_log);
        match run_blocking(&*self.env, move || log.release_space(bytes, expired_before_ms)).await {
            Ok(dropped) => {
                for (queue, count) in dropped {
                    self.dropped_hints.add(queue, HintDropReason::ShortOfSpace, count);
                }
            }
            Err(error) => tracing::warn!(%error, "cannot delete hints; check the disk"),
        }
    }

    /// Deletes the quarantined files that are no longer needed. This is a separate task, because
    /// deleting a whole engine is slow.
    pub(crate) async fn run_quarantine_cleanup(self: Arc<Self>, topology: Arc<TopologyCell>) {
        loop {
            self.env.sleep_until(self.env.now() + CHECK_INTERVAL).await;
            let local = Arc::clone(&self);
            let topology = Arc::clone(&topology);
            let delete = move || local.delete_quarantined_files(&topology);
            if let Err(error) = run_blocking(&*self.env, delete).await {
                record_error(&error);
                tracing::warn!(%error, "cannot delete quarantined files; check the disk");
            }
        }
    }

    fn delete_quarantined_files(&self, topology: &TopologyCell) -> io::Result<()> {
        // No repair is known to replace these hints, so they stay while there is space.
        if self.missing_bytes() > 0 {
            self.hint_log.remove_quarantined().map_err(io::Error::other)?;
        }
        if quarantine::list_expendable(&*self.files)?.is_empty() || !self.has_recovered() {
            return Ok(());
        }
        self.track_recoveries(Some(&topology.load().state))?;
        // List them again, because a recovery that loses data removes the markers before it ends.
        for dir in quarantine::list_expendable(&*self.files)? {
            tracing::info!(
                dir,
                "deleting quarantined files, because their partitions are repaired"
            );
            self.files.remove_dir(&dir)?;
        }
        Ok(())
    }

    /// Returns whether no partition or Raft replica of this node awaits a repair. Blocks on the disk.
    fn has_recovered(&self) -> bool {
        let identity = self.identity.get();
        if !identity.incomplete.is_empty()
            || identity.has_suspect_rows
            || self.health.is_failed()
            || self.metrics.groups_corrupt.get() > 0
        {
            return false;
        }
        let groups: Vec<_> = self.committer.group_logs.lock().groups().collect();
        groups.into_iter().all(|group| {
            let replica = self.committer.group_logs.lock().get(group).map(|log| log.replica);
            replica.is_some_and(|replica| !identity.rollback.frozen_replicas.contains(&replica))
                && matches!(RowsMarker::read(group, &self.store), Ok(RowsMarker::Usable))
        })
    }
}
