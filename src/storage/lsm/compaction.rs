//! The compaction thread, which keeps reads fast and reclaims disk space, one tree at a time.
//!
//! Each flush adds a sorted run to level 0 of a tree. Each lower level is one run, and these levels
//! fill from the bottom up. A step [merges](super::merge) two levels, so it never needs more space
//! than its tree has. There are two reasons for a step:
//!
//! * **Too many runs.** Level 0 is merged at [`L0_MERGE_RUNS`], and neighboring levels when their
//!   sizes are similar. If the thread falls behind, flushes merge level 0 themselves.
//! * **Garbage.** A small delete can make a large row obsolete, and a drop writes almost nothing, so
//!   the sizes of the levels do not reveal garbage. The tree with the largest share of it is
//!   *reclaimed*: all its levels are merged into the last one.
//!
//! Merges follow the node's throttle, unless space or level 0 runs short.
//!
//! While compactions lack space, each flush adds a run to level 0. At 128 runs, the node stops
//! reaping tombstones and trimming change feeds. At 254, flushes and drops wait for free space.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lsm_tree::compaction::MoveDown;
use lsm_tree::{AbstractTree, Table, TableId};
use parking_lot::{Condvar, FairMutex, Mutex};

use super::garbage;
use super::merge::{Merge, OPERATION};
use super::prefixes::DroppedKeys;
use super::tree::Tree;
use super::view::{LATEST_SEQNO, file_bytes};
use crate::disk::free_bytes;
use crate::engine::guard::{EngineGuard, ErrorContext, catch_panic};
use crate::engine::{CompactionPace, EngineError, EngineStats};

/// The bottom level, which holds the oldest rows.
pub(super) const LAST_LEVEL: u8 = 6;

/// A level is merged into the next one unless that is more than this many times as large.
const LEVEL_RATIO: u64 = 2;

/// The number of runs in level 0 at which the compaction thread merges them.
pub(super) const L0_MERGE_RUNS: usize = 16;

/// The number of runs in level 0 at which merges are no longer throttled.
const L0_URGENT_RUNS: usize = 24;

/// The number of runs in level 0 at which a flush merges them first.
const L0_ASSIST_RUNS: usize = 32;

/// The number of runs in level 0 at which a flush waits for a merge of them that is in progress.
pub(super) const L0_STALL_RUNS: usize = 64;

/// The number of runs in level 0 at which the engine reports that compaction has stalled. Only a
/// lack of space lets level 0 grow beyond [`L0_STALL_RUNS`].
pub(super) const L0_REPORTED_RUNS: usize = 128;

/// The number of runs in level 0 at which a flush waits for the space to merge them. The manifest
/// stores the number of runs in one byte.
pub(super) const L0_MAX_RUNS: usize = 254;

/// Less garbage than this is never worth the rewrite of a tree.
const MIN_GARBAGE_BYTES: u64 = 256 << 10;

/// A tree is reclaimed when 1/`GARBAGE_DIVISOR` of it is garbage. With keys, versions and
/// tombstones, that keeps the files of an idle engine below 1.5 times the size of the live data.
const GARBAGE_DIVISOR: u64 = 5;

/// Replaces [`GARBAGE_DIVISOR`] when disk space is short.
const URGENT_GARBAGE_DIVISOR: u64 = 32;

/// On a full disk, garbage of 1/`RESERVE_DIVISOR` of the disk reserve is also enough. Deletes may use
/// half of the reserve, which is twice that amount for each tree.
const RESERVE_DIVISOR: u64 = 64;

/// Under sustained writes, reclaiming overwritten rows takes at most 1/`RECLAIM_TIME_DIVISOR` of the
/// thread's time, unless disk space is short.
const RECLAIM_TIME_DIVISOR: u32 = 10;

/// An idle engine also reclaims a tree that has at least this many delete markers, if they are at
/// least 1/[`MARKER_DIVISOR`] of its entries. Markers take little space, but every scan has to skip
/// them, which makes listing an empty keyspace slow.
const MIN_DELETE_MARKERS: u64 = 16;

const MARKER_DIVISOR: u64 = 20;

/// A merge starts if its output is expected to leave this much free disk space, and is abandoned at
/// half of that.
pub(super) const MIN_FREE_BYTES: u64 = 4 << 20;

/// The smallest disk reserve. Deletes may use half of it, and merges need the rest.
const MIN_RESERVE_BYTES: u64 = 2 * MIN_FREE_BYTES;

/// Replaces [`MIN_FREE_BYTES`] for the large merges of an unconverted engine, for which the node
/// keeps no space free.
const UNCONVERTED_MIN_FREE_BYTES: u64 = 128 << 20;

/// After this long without a flush, the engine is considered idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// How often the compaction thread checks for work if no flush wakes it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest pause of a throttled merge or a stalled flush.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Returns the free disk space.
pub(super) type FreeSpace = Box<dyn Fn() -> io::Result<u64> + Send + Sync>;

/// Schedules and runs the compactions of all trees.
pub(super) struct Compactor {
    trees: Vec<TreeState>,
    guard: Arc<EngineGuard>,
    pub(super) free_space: FreeSpace,
    pace: Mutex<Option<CompactionPace>>,
    /// Held during each step of the compaction thread, before any other lock.
    step: FairMutex<()>,
    schedule: Mutex<Schedule>,
    changed: Condvar,
    is_closing: AtomicBool,
    compactions: AtomicU64,
    /// The output so far of the compaction thread's current merge.
    written_bytes: Arc<AtomicU64>,
}

struct Schedule {
    /// Whether the thread has been woken since it last checked for work.
    is_notified: bool,
    idle_at: Instant,
    next_reclaim_at: Instant,
    /// The total time for which merges have been throttled.
    paused: Duration,
    /// How many more merges of runs take precedence over reclaiming, so that neither starves.
    preferred_merges: usize,
}

/// A tree, and what the compactor knows about it.
struct TreeState {
    tree: Arc<Tree>,
    /// Held while tables leave level 0 or 1. Only the compaction thread changes the other levels.
    upper_levels: Mutex<()>,
    dropped: Mutex<DroppedBytes>,
    /// The additional disk space that a pending merge needs.
    shortfall_bytes: AtomicU64,
    /// Added to the expected output after an abandoned merge, so that it is not retried in vain.
    underestimate_bytes: AtomicU64,
}

/// The size of the dropped rows in each table.
#[derive(Clone, Default)]
struct DroppedBytes {
    /// The latest drop that the sizes reflect.
    last_drop: u64,
    tables: BTreeMap<TableId, u64>,
    total: u64,
}

#[allow(clippy::disallowed_methods, reason = "compaction is not simulated")]
impl Compactor {
    pub(super) fn new(trees: &[Arc<Tree>], guard: Arc<EngineGuard>) -> Self {
        let dir = trees[0].dir.clone();
        let now = Instant::now();
        let schedule = Schedule {
            is_notified: false,
            idle_at: now + IDLE_AFTER,
            next_reclaim_at: now,
            paused: Duration::ZERO,
            preferred_merges: 0,
        };
        Compactor {
            trees: trees.iter().cloned().map(TreeState::new).collect(),
            guard,
            free_space: Box::new(move || free_bytes(&dir)),
            pace: Mutex::default(),
            step: FairMutex::default(),
            schedule: Mutex::new(schedule),
            changed: Condvar::new(),
            is_closing: AtomicBool::new(false),
            compactions: AtomicU64::new(0),
            written_bytes: Arc::default(),
        }
    }

    pub(super) fn set_pace(&self, pace: CompactionPace) {
        *self.pace.lock() = Some(pace);
    }

    /// Wakes the compaction thread after a flush.
    pub(super) fn notify(&self) {
        let mut schedule = self.schedule.lock();
        schedule.is_notified = true;
        schedule.idle_at = Instant::now() + IDLE_AFTER;
        self.changed.notify_all();
    }

    /// Ends the compaction thread, and makes all merges fail.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
        self.notify();
    }

    /// Returns the free disk space at a time when the compaction thread has no unfinished output.
    pub(super) fn free_bytes_between_steps(&self) -> io::Result<u64> {
        let _no_step = self.step.lock();
        (self.free_space)()
    }

    /// Returns the statistics about compaction and disk space.
    pub(super) fn stats(&self) -> EngineStats {
        let mut stats = EngineStats { min_reserve_bytes: MIN_RESERVE_BYTES, ..Default::default() };
        for state in &self.trees {
            let shortfall_bytes = state.shortfall_bytes.load(Ordering::Relaxed);
            let garbage_bytes = state.garbage_bytes();
            if shortfall_bytes == 0 && garbage_bytes >= self.garbage_threshold(state, true) {
                stats.reclaimable_bytes += garbage_bytes;
            }
            stats.disk_bytes += state.disk_bytes();
            stats.compaction_shortfall_bytes =
                stats.compaction_shortfall_bytes.max(shortfall_bytes);
            stats.is_compaction_stalled |= state.l0_runs() >= L0_REPORTED_RUNS;
        }
        let largest_step_bytes = match &self.trees[..] {
            // An unconverted engine has no space for a copy of its tree, and must stay writable.
            [only] => only.tree.view.read().level_bytes[..2].iter().sum(),
            trees => trees.iter().map(TreeState::disk_bytes).max().unwrap_or(0),
        };
        stats.compaction_headroom_bytes =
            largest_step_bytes.saturating_sub(self.written_bytes.load(Ordering::Relaxed));
        stats.compactions = self.compactions.load(Ordering::Relaxed);
        stats
    }

    /// Makes sure that level 0 of each tree can take another run.
    ///
    /// If the compaction thread is behind, the caller merges the fullest level 0. One tree for each
    /// flush is enough to keep up, and slows writes down evenly.
    pub(super) fn prepare_flush(self: &Arc<Self>) -> Result<(), EngineError> {
        while let Some(state) = self.trees.iter().max_by_key(|state| state.l0_runs()) {
            let upper_levels = match state.l0_runs() {
                ..L0_ASSIST_RUNS => break,
                L0_ASSIST_RUNS..L0_STALL_RUNS => state.upper_levels.try_lock(),
                _ => Some(state.upper_levels.lock()),
            };
            if let Some(_locked) = upper_levels.filter(|_| state.l0_runs() >= L0_ASSIST_RUNS) {
                self.run_on(state, || self.merge(state, [0, 1], &Arc::default()))?;
            }
            if self.trees.iter().all(|state| state.l0_runs() < L0_MAX_RUNS) {
                break;
            }
            std::thread::sleep(MAX_PAUSE);
        }
        Ok(())
    }

    /// Runs compactions until the engine closes or fails.
    pub(super) fn run(self: &Arc<Self>) {
        let is_closing = || self.is_closing.load(Ordering::Relaxed);
        lower_thread_priority();
        while !is_closing() {
            match catch_panic(OPERATION, || self.compact_next_tree()) {
                Ok(true) => {}
                Ok(false) => {
                    let mut schedule = self.schedule.lock();
                    if !schedule.is_notified {
                        self.changed.wait_for(&mut schedule, POLL_INTERVAL);
                    }
                    schedule.is_notified = false;
                }
                Err(_) if is_closing() => return,
                Err(error) => {
                    self.guard.record_failure(&error);
                    return tracing::error!(%error, "LSM compaction failed");
                }
            }
        }
    }

    /// Does the most important work for which there is space. Returns `false` if there is none.
    pub(super) fn compact_next_tree(self: &Arc<Self>) -> Result<bool, EngineError> {
        let _step = self.step.lock();
        // An unconverted engine leaves the disk to its conversion until the node has started.
        if self.trees.len() == 1 && self.pace.lock().is_none() {
            return Ok(false);
        }
        for state in &self.trees {
            self.run_on(state, || state.survey_dropped_rows())?;
        }
        let is_urgent = self.is_short_of_space();
        if !is_urgent && self.schedule.lock().preferred_merges > 0 && self.merge_runs(is_urgent)? {
            self.schedule.lock().preferred_merges -= 1;
            return Ok(true);
        }
        Ok(self.reclaim_most_garbage(is_urgent)? || self.merge_runs(is_urgent)?)
    }

    fn reclaim_most_garbage(self: &Arc<Self>, is_urgent: bool) -> Result<bool, EngineError> {
        let mut trees: Vec<&TreeState> = self.trees.iter().collect();
        trees.sort_by_cached_key(|it| Reverse(it.garbage_bytes() * 1000 / it.disk_bytes().max(1)));
        for state in trees.iter().filter(|state| self.should_reclaim(state, is_urgent)) {
            let started = Instant::now();
            let paused_before = self.schedule.lock().paused;
            if self.run_on(state, || self.reclaim(state))? {
                let mut schedule = self.schedule.lock();
                let work = started.elapsed().saturating_sub(schedule.paused - paused_before);
                schedule.next_reclaim_at = started + RECLAIM_TIME_DIVISOR * work;
                schedule.preferred_merges = 2 * self.trees.len();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes one step in a tree that has too many runs.
    fn merge_runs(self: &Arc<Self>, is_urgent: bool) -> Result<bool, EngineError> {
        let mut trees: Vec<&TreeState> = self.trees.iter().collect();
        trees.sort_by_cached_key(|state| Reverse(state.l0_runs()));
        for state in trees {
            let similar = state.levels_to_merge();
            let is_l0_full = state.l0_runs() >= L0_MERGE_RUNS;
            if similar.is_none() && !is_l0_full && !self.should_reclaim(state, is_urgent) {
                state.shortfall_bytes.store(0, Ordering::Relaxed);
            }
            let reduce_runs = || {
                Ok(state.close_gap()?
                    || similar
                        .map_or(Ok(false), |levels| self.merge_lower_levels(state, levels))?
                    || is_l0_full && self.merge_level_0(state)?.is_some())
            };
            if self.run_on(state, reduce_runs)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn run_on<T>(
        &self,
        state: &TreeState,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.guard.run_write_operation(OPERATION, || state.tree.run(OPERATION, operation))
    }

    /// Returns whether the node reports a shortage, or garbage has taken half of the space that
    /// writes could use. The latter gives large trees time to finish before writes have to wait.
    fn is_short_of_space(&self) -> bool {
        let stats = self.stats();
        let needed_bytes = stats.compaction_headroom_bytes + stats.reclaimable_bytes;
        (self.free_space)().is_ok_and(|free| free < needed_bytes)
            || matches!(
                *self.pace.lock(),
                Some(CompactionPace::Urgent | CompactionPace::DiskFull { .. })
            )
    }

    /// Returns the bytes of garbage at which a tree is reclaimed.
    fn garbage_threshold(&self, state: &TreeState, is_urgent: bool) -> u64 {
        let divisor = if is_urgent { URGENT_GARBAGE_DIVISOR } else { GARBAGE_DIVISOR };
        let mut bytes = state.disk_bytes() / divisor;
        if let Some(CompactionPace::DiskFull { reserve_bytes }) = *self.pace.lock() {
            bytes = bytes.min(reserve_bytes / RESERVE_DIVISOR);
        }
        bytes.max(MIN_GARBAGE_BYTES)
    }

    fn should_reclaim(&self, state: &TreeState, is_urgent: bool) -> bool {
        let now = Instant::now();
        let is_idle = now >= self.schedule.lock().idle_at;
        let is_due = is_urgent || is_idle || now >= self.schedule.lock().next_reclaim_at;
        let bytes = if is_due { state.garbage_bytes() } else { state.dropped.lock().total };
        bytes >= self.garbage_threshold(state, is_urgent)
            || is_idle && state.has_many_delete_markers()
    }

    /// Merges all levels of a tree into the last one. Returns `false` if there is no space.
    fn reclaim(self: &Arc<Self>, state: &TreeState) -> Result<bool, EngineError> {
        let added_before = state.tree.added_garbage_bytes.load(Ordering::Relaxed);
        let mut rewritten = 0;
        if state.l0_runs() > 0 {
            let Some(level) = self.merge_level_0(state)? else { return Ok(false) };
            rewritten = level;
        }
        if rewritten < LAST_LEVEL {
            while state.close_gap()? {}
            // The last level is rewritten even if there is nothing above it.
            let top = state.lower_levels().first().map_or(LAST_LEVEL, |level| level.number);
            for upper in top.min(LAST_LEVEL - 1)..LAST_LEVEL {
                if !self.merge_lower_levels(state, [upper, upper + 1])? {
                    return Ok(false);
                }
            }
        }
        // The next checkpoint stores the new estimate, so that a restart does not repeat the work.
        self.guard.write_and_mark_dirty(OPERATION, || {
            state.tree.on_reclaimed(added_before);
            Ok(true)
        })
    }

    /// Merges level 0 into the highest other run or, if that is much larger, into a run above it.
    /// Returns the level of the output, or `None` if there is no space.
    fn merge_level_0(self: &Arc<Self>, state: &TreeState) -> Result<Option<u8>, EngineError> {
        let _locked = state.upper_levels.lock();
        let l0_bytes = state.tree.view.read().level_bytes[0];
        let target = match state.lower_levels().first() {
            Some(top) if top.number > 1 && top.bytes > LEVEL_RATIO * l0_bytes => top.number - 1,
            Some(top) => top.number,
            None => LAST_LEVEL,
        };
        Ok(self.merge(state, [0, target], &self.written_bytes)?.then_some(target))
    }

    fn merge_lower_levels(
        self: &Arc<Self>,
        state: &TreeState,
        levels: [u8; 2],
    ) -> Result<bool, EngineError> {
        let _locked = (levels[0] == 1).then(|| state.upper_levels.lock());
        self.merge(state, levels, &self.written_bytes)
    }

    /// Merges two levels. Returns `false` if there is no space.
    fn merge(
        self: &Arc<Self>,
        state: &TreeState,
        levels: [u8; 2],
        written_bytes: &Arc<AtomicU64>,
    ) -> Result<bool, EngineError> {
        let tree = &state.tree;
        let input_bytes = state.bytes_without_dropped_rows(&levels);
        let expected_bytes = input_bytes.saturating_sub(tree.garbage_bytes.load(Ordering::Relaxed));
        let has_headroom = self.trees.len() > 1 || levels == [0, 1];
        let min_free_bytes = if has_headroom { MIN_FREE_BYTES } else { UNCONVERTED_MIN_FREE_BYTES };
        // The abandoned merge may have been much larger than this one.
        let extra_bytes = state.underestimate_bytes.load(Ordering::Relaxed).min(input_bytes);
        let needed_bytes = expected_bytes + extra_bytes + min_free_bytes;
        let free = (self.free_space)().with_operation_context("checking free disk space")?;
        let shortfall_bytes = needed_bytes.saturating_sub(free);
        state.shortfall_bytes.store(shortfall_bytes, Ordering::Relaxed);
        if shortfall_bytes > 0 {
            return Ok(false);
        }
        let compactor = Arc::clone(self);
        let supervisor = Box::new(move |work| compactor.supervise(work));
        let merged = Merge::new(tree, levels, Arc::clone(written_bytes), supervisor).run();
        let written_bytes = written_bytes.swap(0, Ordering::Relaxed);
        if !merged? {
            let next_attempt_bytes = (free + free / 4).min(input_bytes).max(written_bytes);
            let underestimate_bytes = next_attempt_bytes.saturating_sub(expected_bytes);
            state.underestimate_bytes.store(underestimate_bytes, Ordering::Relaxed);
            state.shortfall_bytes.store(MIN_FREE_BYTES, Ordering::Relaxed);
            return Ok(false);
        }
        if levels[1] == LAST_LEVEL {
            state.underestimate_bytes.store(0, Ordering::Relaxed);
        }
        let output_bytes = state.bytes_without_dropped_rows(&levels[1..]);
        tree.on_garbage_freed(input_bytes.saturating_sub(output_bytes));
        self.compactions.fetch_add(1, Ordering::Relaxed);
        Ok(true)
    }

    /// Pauses a merge after a slice of `work`, or ends it.
    fn supervise(&self, work: Duration) -> io::Result<()> {
        if self.is_closing.load(Ordering::Relaxed) {
            return Err(io::Error::other("the storage engine is closing"));
        }
        if (self.free_space)()? < MIN_FREE_BYTES / 2 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let pace = self.pace.lock().clone();
        if let Some(CompactionPace::Throttled(factor)) = pace
            && self.trees.iter().all(|state| state.l0_runs() < L0_URGENT_RUNS)
            && !self.is_short_of_space()
        {
            let pause = factor().sleep_time_after_work(work).min(MAX_PAUSE);
            self.schedule.lock().paused += pause;
            std::thread::sleep(pause);
        }
        Ok(())
    }
}

/// A level below level 0 that has tables.
struct Level {
    number: u8,
    bytes: u64,
}

impl TreeState {
    fn new(tree: Arc<Tree>) -> TreeState {
        TreeState {
            tree,
            upper_levels: Mutex::default(),
            dropped: Mutex::default(),
            shortfall_bytes: AtomicU64::new(0),
            underestimate_bytes: AtomicU64::new(0),
        }
    }

    fn l0_runs(&self) -> usize {
        self.tree.view.read().l0_runs
    }

    fn disk_bytes(&self) -> u64 {
        self.tree.view.read().level_bytes.iter().sum()
    }

    fn garbage_bytes(&self) -> u64 {
        let bytes = self.tree.garbage_bytes.load(Ordering::Relaxed) + self.dropped.lock().total;
        bytes.min(self.disk_bytes())
    }

    fn has_many_delete_markers(&self) -> bool {
        let view = self.tree.view.read();
        let entries: u64 = view.tables().map(|table| table.metadata.item_count).sum();
        let markers: u64 = view.tables().map(Table::tombstone_count).sum();
        markers >= MIN_DELETE_MARKERS.max(entries / MARKER_DIVISOR)
    }

    fn bytes_without_dropped_rows(&self, levels: &[u8]) -> u64 {
        let tables = self.tree.tables_in(levels);
        let dropped = self.dropped.lock();
        let dropped_bytes = tables.iter().filter_map(|table| dropped.tables.get(&table.id())).sum();
        tables.iter().map(file_bytes).sum::<u64>().saturating_sub(dropped_bytes)
    }

    fn lower_levels(&self) -> Vec<Level> {
        let view = self.tree.view.read();
        let level = |number| Level { number, bytes: view.level_bytes[usize::from(number)] };
        (1..=LAST_LEVEL).map(level).filter(|level| level.bytes > 0).collect()
    }

    /// Returns the neighboring levels of the most similar sizes, if they are similar enough or no
    /// level is free for the next run.
    fn levels_to_merge(&self) -> Option<[u8; 2]> {
        let levels = self.lower_levels();
        let pair = levels.windows(2).min_by_key(|pair| pair[1].bytes * 100 / pair[0].bytes)?;
        let is_full = levels.len() == usize::from(LAST_LEVEL);
        (is_full || pair[1].bytes <= LEVEL_RATIO * pair[0].bytes)
            .then_some([pair[0].number, pair[1].number])
    }

    /// Moves a run down past empty levels, without a rewrite. Returns `false` if there are none.
    fn close_gap(&self) -> Result<bool, EngineError> {
        let _locked = self.upper_levels.lock();
        let mut targets = self.lower_levels().into_iter().rev().zip((1..=LAST_LEVEL).rev());
        let Some((level, target)) = targets.find(|(level, target)| level.number != *target) else {
            return Ok(false);
        };
        if !self.has_space_for_manifest() {
            return Ok(false);
        }
        let strategy = Arc::new(MoveDown(level.number, target));
        self.tree.lsm.compact(strategy, LATEST_SEQNO).with_operation_context(OPERATION)?;
        self.tree.publish_tables().map(|()| true)
    }

    fn has_space_for_manifest(&self) -> bool {
        free_bytes(&self.tree.dir).is_ok_and(|free| free >= MIN_FREE_BYTES / 4)
    }

    /// Deletes the tables that have only dropped rows, and measures the dropped rows in the others.
    fn survey_dropped_rows(&self) -> Result<(), EngineError> {
        let tree = &self.tree;
        let last_drop = tree.last_durable_drop.load(Ordering::Acquire);
        if last_drop == 0 {
            return Ok(());
        }
        let dropped = DroppedKeys::new(&tree.durable.lock());
        let known = self.dropped.lock().clone();
        let mut measured = DroppedBytes { last_drop, ..DroppedBytes::default() };
        let tables: Vec<Table> = tree.view.read().tables().cloned().collect();
        for table in tables {
            let keys = &table.metadata.key_range;
            if dropped.contains_range(keys.min(), keys.max()) && self.has_space_for_manifest() {
                let _locked = self.upper_levels.lock();
                tree.delete_tables_within(keys)?;
                continue;
            }
            let bytes = match known.tables.get(&table.id()) {
                Some(bytes) if known.last_drop == last_drop => *bytes,
                _ => garbage::dropped_bytes(&table, &dropped)?,
            };
            measured.tables.insert(table.id(), bytes);
            measured.total += bytes;
        }
        if measured.total == 0 {
            tree.on_dropped_rows_removed(last_drop);
        }
        *self.dropped.lock() = measured;
        Ok(())
    }
}

/// Lowers the priority of the current thread, so that it gets about a quarter of a CPU core when it
/// competes with a thread of normal priority.
fn lower_thread_priority() {
    // Only Linux applies `nice` to the calling thread. On other platforms, it would affect the
    // whole process.
    if cfg!(target_os = "linux") {
        let _best_effort = rustix::process::nice(5);
    }
}
