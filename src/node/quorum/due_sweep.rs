//! Deletes the rows of quorum keyspaces that the reap floors hide, within a rate limit.
//!
//! Whenever floors have changed, a *pass* visits the due buckets of each keyspace's due index. The
//! sweep also enables that index, and backfills it if the keyspace already has rows: after an upgrade
//! or a salvage, or if reaping was disabled.
//!
//! A *deep pass* visits all buckets. It runs only while the disk is short of space.
//!
//! The backfill needs space, so it pauses while the disk is full. A deep pass then also scans the
//! partitions whose index is incomplete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Moment};
use coterie_storage::store::{DueCursor, Store, StoreError, due_index_locations};

use crate::context::env::run_blocking;
use crate::replica::spare_space::SpacePressure;
use crate::replica::{LocalNode, SWEEP_BATCH_ROWS, SWEEP_BURST};
use crate::topology::Topology;

/// The longest time for which the sweep keeps its task from applying floors and sending reports.
const MAX_SLICE: Duration = Duration::from_secs(1);

/// How soon to retry the work that waits for disk space, or for the store to create a keyspace.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a deep pass, unless the shortage of space gets worse.
const MIN_DEEP_PASS_PAUSE: Duration = Duration::from_secs(600);

/// How urgently the disk needs space.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    #[default]
    None,
    Short,
    Full,
}

/// Decides when deep passes start.
#[derive(Default)]
struct DeepSchedule {
    /// The shortage when the last deep pass started.
    shortage: Shortage,
    paused_until: Moment,
}

impl DeepSchedule {
    /// Returns whether a deep pass starts now.
    fn try_start(&mut self, now: Moment, shortage: Shortage) -> bool {
        let is_wanted = shortage > Shortage::None;
        let is_due = shortage > self.shortage || (is_wanted && now >= self.paused_until);
        if is_due {
            *self = DeepSchedule { shortage, paused_until: now + MIN_DEEP_PASS_PAUSE };
        }
        is_due
    }
}

/// A remaining part of a pass.
enum Job {
    /// Visits a keyspace's due index from a position.
    Index(KeyspaceId, DueCursor),
    /// Scans a partition after a key, unless its index is complete.
    Scan(KeyspacePartition, Option<Key>),
}

/// The result of one step of a [`Job`].
#[derive(Default)]
struct JobProgress {
    rows: u64,
    read_bytes: u64,
    rest: Option<Job>,
}

impl Job {
    /// Processes one page. Blocks on disk I/O.
    fn step(self, store: &Store, highest_floor_ms: u64) -> Result<JobProgress, StoreError> {
        Ok(match self {
            Job::Index(keyspace, cursor) => {
                let done = store.reap_due(keyspace, highest_floor_ms, cursor)?;
                let rest = done.next.map(|cursor| Job::Index(keyspace, cursor));
                JobProgress { rows: done.rows, read_bytes: done.read_bytes, rest }
            }
            Job::Scan(location, after) => {
                if store.is_due_index_complete(location)? {
                    return Ok(JobProgress::default());
                }
                let done = store.reap(location, after.as_ref(), SWEEP_BATCH_ROWS)?;
                let rest = done.after.map(|key| Job::Scan(location, Some(key)));
                JobProgress { rows: done.rows, read_bytes: done.read_bytes, rest }
            }
        })
    }
}

/// The state of the sweep, which [`TombstoneGc`](super::tombstone_gc::TombstoneGc) drives.
pub(super) struct DueSweep {
    local: Arc<LocalNode>,
    is_reaping_enabled: bool,
    rate: RateLimiter,
    /// The partitions that have a floor.
    locations: Vec<KeyspacePartition>,
    highest_floor_ms: u64,
    /// Whether rows may have become due since the current pass started.
    needs_pass: bool,
    pass: VecDeque<Job>,
    deep_pass: VecDeque<Job>,
    deep_schedule: DeepSchedule,
    /// The keyspaces whose index has been enabled, or dropped if reaping is disabled.
    prepared: BTreeSet<KeyspaceId>,
    /// The prepared keyspaces whose index is incomplete.
    backfills: BTreeSet<KeyspaceId>,
}

impl DueSweep {
    pub(super) fn new(local: &Arc<LocalNode>, reap_after: Duration) -> DueSweep {
        DueSweep {
            local: Arc::clone(local),
            is_reaping_enabled: !reap_after.is_zero(),
            rate: RateLimiter::new(
                local.live.anti_entropy_read_bytes_per_second.get(),
                SWEEP_BURST,
            ),
            locations: Vec::new(),
            highest_floor_ms: 0,
            needs_pass: false,
            pass: VecDeque::new(),
            deep_pass: VecDeque::new(),
            deep_schedule: DeepSchedule::default(),
            prepared: BTreeSet::new(),
            backfills: BTreeSet::new(),
        }
    }

    /// Passes new floors to the store, and schedules a pass.
    ///
    /// The floors cannot change during [`DueSweep::run`], which relies on that.
    pub(super) fn set_floors(&mut self, floors: BTreeMap<KeyspacePartition, ReapFloor>) {
        self.locations = floors.keys().copied().collect();
        self.highest_floor_ms = floors.values().map(|it| it.at.wall_ms()).max().unwrap_or(0);
        self.needs_pass = true;
        self.local.store.set_reap_floors(floors);
    }

    /// Returns whether a pass or a backfill is unfinished.
    pub(super) fn has_work(&self) -> bool {
        self.needs_pass
            || !self.pass.is_empty()
            || !self.deep_pass.is_empty()
            || !self.backfills.is_empty()
    }

    /// Works as far as the rate limit allows. If work remains, returns when to continue.
    pub(super) async fn run(&mut self, topology: &Topology) -> Option<Moment> {
        match self.run_slice(topology).await {
            Ok(resume_at) => resume_at,
            Err(error) => {
                self.local.health.mark_failed(format!("the storage engine failed: {error}"));
                None
            }
        }
    }

    async fn run_slice(&mut self, topology: &Topology) -> Result<Option<Moment>, StoreError> {
        let local = Arc::clone(&self.local);
        let env = &local.env;
        let Some(partitions) = local.identity.get().cluster.map(|cluster| cluster.partitions)
        else {
            return Ok(None);
        };
        let is_prepared = self.prepare_keyspaces(topology, partitions).await?;
        self.start_deep_pass_if_due();
        // Before this node learned the floors, it may have accepted writes below them. Wait until
        // those are committed, so that the tombstones that supersede them are kept.
        if self.has_work() && local.wait_for_queued_commits().await.is_err() {
            return Ok(None);
        }
        let slice_end = env.now() + MAX_SLICE;
        self.rate.set_rate(local.live.anti_entropy_read_bytes_per_second.get(), env.now());
        loop {
            let is_disk_full = local.health.is_disk_full();
            if self.pass.is_empty() && std::mem::take(&mut self.needs_pass) {
                self.pass = self.index_jobs(&DueCursor::default());
            }
            let backfill = self.backfills.first().copied().filter(|_| !is_disk_full);
            if self.pass.is_empty() && self.deep_pass.is_empty() && backfill.is_none() {
                let is_done = is_prepared && self.backfills.is_empty();
                return Ok((!is_done).then(|| env.now() + RETRY_INTERVAL));
            }
            if local.store.engine_stats().is_compaction_stalled {
                return Ok(Some(env.now() + RETRY_INTERVAL));
            }
            if !self.rate.is_ready(env.now()) {
                return Ok(Some(self.rate.ready_at() + SWEEP_BURST / 2));
            }
            if env.now() >= slice_end {
                return Ok(Some(env.now()));
            }
            local.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
            // The three take turns, so that none starves the others.
            self.step_pass(|sweep| &mut sweep.pass).await?;
            self.step_pass(|sweep| &mut sweep.deep_pass).await?;
            if let Some(keyspace) = backfill {
                self.step_backfill(keyspace, partitions).await?;
            }
        }
    }

    /// Enables or drops the indexes of new keyspaces. Returns `false` if some have to wait.
    async fn prepare_keyspaces(
        &mut self,
        topology: &Topology,
        partitions: u32,
    ) -> Result<bool, StoreError> {
        let keyspaces: BTreeSet<KeyspaceId> = topology.placements().map(|(id, _)| id).collect();
        self.prepared.retain(|keyspace| keyspaces.contains(keyspace));
        self.backfills.retain(|keyspace| keyspaces.contains(keyspace));
        let is_enabled = self.is_reaping_enabled;
        for keyspace in &keyspaces - &self.prepared {
            let store = Arc::clone(&self.local.store);
            if !store.has_keyspace(keyspace) || (is_enabled && self.local.health.is_disk_full()) {
                continue;
            }
            let prepare = move || match is_enabled {
                true => store.enable_due_index(keyspace, partitions),
                false => due_index_locations(keyspace)
                    .try_for_each(|section| store.drop_due_index_section(section))
                    .map(|()| true),
            };
            let is_complete = run_blocking(&*self.local.env, prepare).await?;
            if !is_complete {
                self.backfills.insert(keyspace);
            }
            self.prepared.insert(keyspace);
        }
        Ok(self.prepared.len() == keyspaces.len())
    }

    fn index_jobs(&self, start: &DueCursor) -> VecDeque<Job> {
        let mut keyspaces = self.prepared.clone();
        keyspaces.extend(self.locations.iter().map(|(keyspace, _)| *keyspace));
        keyspaces.into_iter().map(|id| Job::Index(id, start.clone())).collect()
    }

    fn start_deep_pass_if_due(&mut self) {
        let now = self.local.env.now();
        let is_short = *self.local.space_pressure.lock() == SpacePressure::Severe;
        let shortage = match (self.local.health.is_disk_full(), is_short) {
            (true, _) => Shortage::Full,
            (false, true) => Shortage::Short,
            (false, false) => Shortage::None,
        };
        if !self.deep_pass.is_empty() {
            self.deep_schedule.paused_until = now + MIN_DEEP_PASS_PAUSE;
        }
        // Without floors, the pass would remove no rows, and would delay one that does.
        if self.locations.is_empty() || !self.deep_schedule.try_start(now, shortage) {
            return;
        }
        self.deep_pass = self.index_jobs(&DueCursor::deep());
        for &location in self.locations.iter().filter(|_| shortage == Shortage::Full) {
            if !self.prepared.contains(&location.0) || self.backfills.contains(&location.0) {
                self.deep_pass.push_front(Job::Scan(location, None));
            }
        }
    }

    async fn step_pass(
        &mut self,
        pass: fn(&mut DueSweep) -> &mut VecDeque<Job>,
    ) -> Result<(), StoreError> {
        let Some(job) = pass(self).pop_front() else { return Ok(()) };
        let store = Arc::clone(&self.local.store);
        let highest_floor_ms = self.highest_floor_ms;
        let step = move || job.step(&store, highest_floor_ms);
        let progress = run_blocking(&*self.local.env, step).await?;
        self.local.metrics.rows_reaped.inc_by(progress.rows);
        self.rate.charge(progress.read_bytes, self.local.env.now());
        if let Some(rest) = progress.rest {
            pass(self).push_front(rest);
        }
        Ok(())
    }

    async fn step_backfill(
        &mut self,
        keyspace: KeyspaceId,
        partitions: u32,
    ) -> Result<(), StoreError> {
        let store = Arc::clone(&self.local.store);
        let step = move || store.backfill_due_index(keyspace, partitions);
        let read_bytes = run_blocking(&*self.local.env, step).await?;
        match read_bytes {
            Some(bytes) => self.rate.charge(bytes, self.local.env.now()),
            None => {
                self.backfills.remove(&keyspace);
                self.needs_pass = true;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_pass_starts_only_while_space_is_short() {
        let mut schedule = DeepSchedule::default();
        for (seconds, shortage, starts) in [
            (0, Shortage::None, false),
            (1, Shortage::Short, true),
            (2, Shortage::Full, true),
            (3, Shortage::None, false),
            (4, Shortage::Full, false),
            (602, Shortage::Full, true),
            (5000, Shortage::None, false),
        ] {
            let now = Moment::default() + Duration::from_secs(seconds);
            assert_eq!(schedule.try_start(now, shortage), starts, "after {seconds} s");
        }
    }
}
