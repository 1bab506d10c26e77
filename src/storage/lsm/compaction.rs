//! The compaction thread, which keeps reads fast and reclaims disk space.
//!
//! * After each flush, the thread runs the *leveled* compaction of the `lsm-tree` crate, which is
//!   driven by the number of bytes written.
//! * A small delete can make a large row obsolete, and dropping a keyspace writes almost nothing.
//!   Because so few bytes are written, leveled compaction would leave such garbage on disk for a
//!   long time. The thread therefore runs a *full* compaction when a fifth of the bytes are
//!   garbage. Under sustained writes, full compactions take at most a tenth of the thread's time. A
//!   full compaction can take a long time, so level 0 is compacted concurrently with it.
//!
//! A compaction writes its output before it deletes its input, and starts only if there is enough
//! free space for the output.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::{AbstractTree, Guard as _, Table};
use parking_lot::{Condvar, Mutex};

use super::layout::{self, KeyspacePrefix};
use super::table;
use super::tree::{LsmTree, ROW_OVERHEAD_BYTES};
use crate::StorageOptions;
use crate::disk::free_bytes;
use crate::engine::EngineError;
use crate::engine::guard::ErrorContext;
use crate::lsm::view::LATEST_SEQNO;

const OPERATION: &str = "compacting";

/// The bottom level, which holds the oldest rows. New tables are flushed to level 0.
const LAST_LEVEL: u8 = 6;

/// The number of level 0 tables that triggers a compaction. This is higher than the `lsm-tree`
/// crate's default of 4, to reduce write amplification.
const L0_COMPACTION_TRIGGER: u8 = 16;

/// The approximate maximum number of tables that a leveled compaction reads from lower levels.
const MAX_TABLES_PER_COMPACTION: u64 = 32;

/// The number of sorted runs at which level 0 is urgently compacted into level 1. This happens even
/// when low disk space or a running full compaction prevents a regular leveled compaction.
const L0_URGENT_RUNS: usize = 32;

/// Once level 0 has this many sorted runs, memtable flushes wait for the running compaction to
/// reduce their number (a write stall).
const L0_STALL_RUNS: usize = 64;

/// A full compaction starts only if it would reclaim at least this many bytes of overwritten,
/// deleted or dropped rows.
const MIN_GARBAGE_BYTES: u64 = 4 << 20;

/// An idle engine also runs a full compaction if it has at least this many delete markers, and they
/// are at least 1/[`MARKER_RATIO_DIVISOR`] of its entries. Markers take little space, but every
/// scan has to skip them, which makes listing an empty keyspace slow.
const MIN_DELETE_MARKERS: u64 = 256;

const MARKER_RATIO_DIVISOR: u64 = 20;

/// A full compaction starts when garbage makes up at least 1/`GARBAGE_RATIO_DIVISOR` (20%) of the
/// bytes on disk.
///
/// The goal is to keep the files below 1.5 times the size of the live data. With a threshold of 25%
/// and rows of 1 KiB, they could stay above that size, because keys, versions and tombstones also
/// take space.
const GARBAGE_RATIO_DIVISOR: u64 = 5;

/// After this long without a flush, the engine is considered idle and full compactions are no
/// longer rate limited.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// How often the compaction thread checks for work if no memtable flush wakes it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules and runs the compactions of an LSM tree.
pub(super) struct Compactor {
    tree: Arc<LsmTree>,
    /// The free disk space below which the node rejects writes.
    reserve_bytes: u64,
    /// The target size of the table files that compactions write. It is about the size of the table
    /// that one memtable flush produces.
    table_bytes: u64,
    state: Mutex<CompactorState>,
    changed: Condvar,
    pub(super) compactions: AtomicU64,
    /// The additional disk space that a pending compaction needs, or 0 if there is enough.
    pub(super) shortfall_bytes: AtomicU64,
}

#[derive(Default)]
struct CompactorState {
    /// Whether the thread has been woken since it last checked for work.
    is_notified: bool,
    /// Whether a keyspace has been dropped since the thread last checked for work.
    keyspace_dropped: bool,
    is_running: bool,
}

impl Compactor {
    pub(super) fn new(tree: Arc<LsmTree>, options: &StorageOptions) -> Self {
        let reserve_bytes = options.disk_reserve_bytes;
        let table_bytes = (options.max_memtable_bytes as u64).clamp(8 << 20, 64 << 20);
        let (state, changed, compactions, shortfall_bytes) = Default::default();
        Compactor { tree, reserve_bytes, table_bytes, state, changed, compactions, shortfall_bytes }
    }

    /// Wakes the compaction thread to check for work.
    pub(super) fn notify(&self) {
        self.state.lock().is_notified = true;
        self.changed.notify_all();
    }

    /// Wakes the compaction thread to reclaim the disk space of a dropped keyspace, bypassing the
    /// rate limit on full compactions.
    pub(super) fn notify_keyspace_dropped(&self) {
        self.state.lock().keyspace_dropped = true;
        self.notify();
    }

    /// Blocks while compaction is running and level 0 has too many runs (a write stall).
    pub(super) fn wait_for_l0_capacity(&self) {
        let mut state = self.state.lock();
        while state.is_running && self.tree.lsm.l0_run_count() >= L0_STALL_RUNS {
            self.changed.wait_for(&mut state, POLL_INTERVAL / 10);
        }
    }

    /// Runs compactions until the engine closes or fails.
    #[allow(
        clippy::disallowed_methods,
        reason = "this loop paces background work, which is not simulated"
    )]
    pub(super) fn run(&self) {
        let is_closing = || self.tree.shared.is_closing.load(Ordering::Relaxed);
        let mut next_full_compaction = Instant::now();
        let mut idle_at = Instant::now() + IDLE_AFTER;
        lower_thread_priority();
        while !is_closing() {
            // Take the pending wakeup flags and reset them. A wakeup that arrives after this point
            // sets them again and causes another iteration of the loop.
            let working = CompactorState { is_running: true, ..CompactorState::default() };
            let pending = std::mem::replace(&mut *self.state.lock(), working);
            let result = self.tree.guard.run_write_operation(OPERATION, || {
                let started = Instant::now();
                if pending.is_notified {
                    idle_at = started + IDLE_AFTER;
                }
                // Full compactions are rate limited to a tenth of this thread's time: the next
                // attempt waits for ten times the duration of the current attempt, measured from
                // its start. Ignore the limit if a keyspace was dropped or the engine is idle.
                if pending.keyspace_dropped || started >= next_full_compaction.min(idle_at) {
                    self.reclaim_garbage(started >= idle_at && self.has_many_delete_markers())?;
                    next_full_compaction = started + 10 * started.elapsed();
                }
                self.run_leveled_compaction()
            });
            let mut state = self.state.lock();
            state.is_running = matches!(result, Ok(true));
            // Loop again immediately if a compaction ran or a wakeup is pending. Otherwise, sleep.
            // An error while the engine is closing is expected, because closing aborts the running
            // compaction.
            match result {
                Ok(true) => {}
                Ok(false) if state.is_notified || is_closing() => {}
                Ok(false) => drop(self.changed.wait_for(&mut state, POLL_INTERVAL)),
                Err(_) if is_closing() => return,
                Err(error) => {
                    return tracing::error!(%error, "LSM compaction failed");
                }
            }
        }
    }

    /// Runs one leveled compaction. Returns `false` if none is needed or there is not enough space.
    fn run_leveled_compaction(&self) -> Result<bool, EngineError> {
        let lsm = &self.tree.lsm;
        let available_bytes = self.bytes_available_for_compaction()?;
        let before = lsm.current_version();
        let bytes_in = |level| before.level(level).map_or(0, |level| level.size());
        // Estimate the worst-case output: all of level 0 plus the tables that it overlaps.
        let needed =
            lsm.disk_space().min(bytes_in(0) + MAX_TABLES_PER_COMPACTION * self.table_bytes);
        let is_l0_urgent = before.l0().run_count() >= L0_URGENT_RUNS;
        let strategy: Arc<dyn CompactionStrategy> = match available_bytes {
            _ if needed <= available_bytes => Arc::new(
                Leveled::default()
                    .with_table_target_size(self.table_bytes)
                    .with_l0_threshold(L0_COMPACTION_TRIGGER),
            ),
            // There is not enough disk space for a regular compaction. Merge only level 0 into
            // level 1, so that the number of level 0 runs stays bounded.
            _ if is_l0_urgent && bytes_in(0) + bytes_in(1) <= available_bytes => {
                Arc::new(PullDown(0, 1))
            }
            _ => {
                self.shortfall_bytes.fetch_max(needed - available_bytes, Ordering::Relaxed);
                return Ok(false);
            }
        };
        self.verify_and_compact(strategy)?;
        // Detect whether anything was compacted by checking whether any level has lost a table. A
        // concurrent flush cannot cause that, because it only adds tables.
        let after = lsm.current_version();
        let did_compact = (before.iter_levels().zip(after.iter_levels()))
            .any(|(old, new)| !old.list_ids().is_subset(&new.list_ids()));
        if did_compact {
            // Compute the reclaimed bytes as the total table size before the compaction minus the
            // total after it. Tables flushed during the compaction appear only in the second total,
            // so add their size to the first total too. These are the level 0 tables whose IDs are
            // higher than the ID of every table that existed before.
            let newest = before.iter_tables().map(Table::id).max();
            let flushed = after.l0().iter().flat_map(|run| run.iter());
            let flushed = flushed.filter(|table| Some(table.id()) > newest);
            let total_bytes = total_file_size(before.iter_tables()) + total_file_size(flushed);
            self.tree
                .on_compacted(total_bytes.saturating_sub(total_file_size(after.iter_tables())))?;
            self.compactions.fetch_add(1, Ordering::Relaxed);
        }
        Ok(did_compact)
    }

    /// Runs a compaction after verifying the tables that it will merge. Its output has new checksums,
    /// so a stale or misplaced block could never be detected afterward.
    fn verify_and_compact(&self, strategy: Arc<dyn CompactionStrategy>) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let mut verified = BTreeSet::new();
        // A flush can change the strategy's choice. Write stalls limit how often that happens.
        loop {
            let version = lsm.current_version();
            match strategy.choose(&version, lsm.tree_config(), &Default::default()) {
                Choice::DoNothing => return Ok(()),
                Choice::Move(_) | Choice::Drop(_) => {}
                Choice::Merge(input) => {
                    for table in version.iter_tables() {
                        if input.table_ids.contains(&table.id()) && verified.insert(table.id()) {
                            self.verify_input(table)?;
                        }
                    }
                }
            }
            if lsm.current_version().id() == version.id() {
                break;
            }
        }
        lsm.compact(strategy, LATEST_SEQNO).with_operation_context(OPERATION)
    }

    fn verify_input(&self, input: &Table) -> Result<(), EngineError> {
        if self.tree.shared.is_closing.load(Ordering::Relaxed) {
            let detail = "the storage engine is closing".to_owned();
            return Err(EngineError::Failed { during: OPERATION, detail });
        }
        table::verify(input)
    }

    fn has_many_delete_markers(&self) -> bool {
        let lsm = &self.tree.lsm;
        let entries = lsm.approximate_len() as u64;
        lsm.tombstone_count() >= MIN_DELETE_MARKERS.max(entries / MARKER_RATIO_DIVISOR)
    }

    /// Deletes the tables that contain only rows of dropped keyspaces. Then runs a full compaction
    /// if enough bytes are obsolete or `purge_markers` is set, and there is enough free disk space.
    fn reclaim_garbage(&self, purge_markers: bool) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let shadowed = self.tree.garbage.lock().bytes;
        let mut garbage = shadowed;
        for dropped in self.dropped_prefix_ranges()? {
            let keys = layout::key_range_for_prefixes(&dropped);
            // A table that is entirely within a dropped range can be deleted without a rewrite.
            let is_within = |table: &Table| {
                let range = &table.metadata.key_range;
                range.min()[..] >= keys.start[..] && range.max()[..] < keys.end[..]
            };
            if lsm.current_version().iter_tables().any(is_within) {
                lsm.drop_range(keys.clone()).with_operation_context(OPERATION)?;
                // The `lsm-tree` crate keeps its previous list of tables, which prevents the
                // dropped table files from being deleted. Discard that old list now to free the
                // disk space.
                lsm.get_version_history_lock()
                    .maintenance(&self.tree.dir, LATEST_SEQNO)
                    .with_operation_context(OPERATION)?;
                self.tree.on_compacted(0)?;
            }
            // Tables that contain both dropped and live rows can be cleaned only by a compaction.
            // Count their whole size as garbage.
            let bounds = (Bound::Included(&keys.start[..]), Bound::Excluded(&keys.end[..]));
            let version = lsm.current_version();
            let overlaps = |table: &&Table| table.metadata.key_range.overlaps_with_bounds(&bounds);
            garbage =
                garbage.saturating_add(total_file_size(version.iter_tables().filter(overlaps)));
        }
        let total_bytes = lsm.disk_space();
        let available_bytes = self.bytes_available_for_compaction()?;
        let is_wasteful = garbage >= MIN_GARBAGE_BYTES.max(total_bytes / GARBAGE_RATIO_DIVISOR);
        // Markers alone do not justify a compaction that is short of disk space.
        let should_compact = is_wasteful || purge_markers && total_bytes <= available_bytes;
        // A full compaction needs free space for a copy of the live rows. Measuring their size
        // requires a full scan, so skip the measurement if there is space for a copy of all tables
        // anyway.
        let needed =
            if should_compact && total_bytes > available_bytes { self.live_bytes()? } else { 0 };
        self.shortfall_bytes.store(needed.saturating_sub(available_bytes), Ordering::Relaxed);
        if should_compact && needed <= available_bytes {
            match total_bytes <= available_bytes {
                true => self.compact_all()?,
                // There is no space for a copy of all tables, so compact everything in a single
                // pass instead of level by level. A single pass needs the least disk space, but
                // blocks all other compactions while it runs.
                false => {
                    lsm.current_version().iter_tables().try_for_each(|it| self.verify_input(it))?;
                    lsm.major_compact(self.table_bytes, LATEST_SEQNO)
                        .with_operation_context(OPERATION)?;
                }
            }
            self.tree.on_compacted(shadowed)?;
            self.compactions.fetch_add(1, Ordering::Relaxed);
            // Flush to persist the reduced garbage estimate. Otherwise, the next startup would load
            // the old estimate and repeat the full compaction.
            self.tree.flush()?;
        }
        Ok(())
    }

    /// Compacts all tables into the last level.
    pub(super) fn compact_all(&self) -> Result<(), EngineError> {
        let compact_into_next_level = |mut levels: Range<u8>| {
            levels.try_for_each(|level| self.compact_into_next_level(level))
        };
        // Empty levels 0 and 1 first, so that they can take new tables during the long compaction
        // of the lower levels.
        compact_into_next_level(0..2)?;
        self.compact_l0_during(|| compact_into_next_level(2..LAST_LEVEL))?;
        // Some tables may have reached level 1 during the long compaction. Move them down to just
        // above the last level, because leveled compaction expects levels to fill from the bottom
        // up.
        compact_into_next_level(1..LAST_LEVEL - 1)
    }

    /// Runs `operation` on another thread. Until it finishes, the calling thread compacts level 0
    /// into level 1 whenever level 0 has too many runs. `operation` must therefore not touch levels
    /// 0 and 1.
    pub(super) fn compact_l0_during(
        &self,
        operation: impl FnOnce() -> Result<(), EngineError> + Send,
    ) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let (sender, receiver) = mpsc::channel();
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("compaction-full".into());
            thread
                .spawn_scoped(scope, move || sender.send(operation()))
                .with_operation_context(OPERATION)?;
            loop {
                match receiver.recv_timeout(POLL_INTERVAL / 10) {
                    Err(RecvTimeoutError::Timeout) => {}
                    // A disconnected channel means that the thread panicked. The scope propagates
                    // the panic.
                    result => return result.unwrap_or(Ok(())),
                }
                if lsm.l0_run_count() >= L0_URGENT_RUNS
                    && lsm.disk_space() <= self.bytes_available_for_compaction()?
                {
                    self.compact_into_next_level(0)?;
                }
            }
        })
    }

    /// Moves the tables of `level` into the next level. If the next level is the last one, it is
    /// rewritten even if `level` is empty, so that its garbage is removed.
    fn compact_into_next_level(&self, level: u8) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let next = level + 1;
        let is_empty =
            |level: u8| lsm.level_table_count(level.into()).is_none_or(|count| count == 0);
        let strategy: Arc<dyn CompactionStrategy> = match (is_empty(level), is_empty(next)) {
            (true, is_next_empty) if is_next_empty || next < LAST_LEVEL => return Ok(()),
            // Tables below level 0 do not overlap, so they can move to an empty level without a
            // rewrite.
            (false, true) if level > 0 && next < LAST_LEVEL => Arc::new(MoveDown(level, next)),
            _ => Arc::new(PullDown(level, next)),
        };
        self.verify_and_compact(strategy)?;
        self.tree.on_compacted(0)
    }

    /// Returns the ranges of key prefixes that belong to no existing keyspace but still have rows.
    /// Those rows are left over from dropped keyspaces.
    fn dropped_prefix_ranges(&self) -> Result<Vec<Range<KeyspacePrefix>>, EngineError> {
        let (live, next) = self.tree.keyspace_prefixes_in_use();
        let ends = live.iter().copied().skip(1).chain([next]);
        let gaps = live.iter().zip(ends).map(|(area, end)| area + 1..end);
        let mut dropped = Vec::new();
        for gap in gaps.filter(|gap| !gap.is_empty()) {
            if let Some(row) =
                self.tree.lsm.range(layout::key_range_for_prefixes(&gap), LATEST_SEQNO, None).next()
            {
                row.key().with_operation_context(OPERATION)?;
                dropped.push(gap);
            }
        }
        Ok(dropped)
    }

    /// Scans all live rows and returns an upper bound on the output of a full compaction.
    fn live_bytes(&self) -> Result<u64, EngineError> {
        let mut bytes = 0;
        for area in self.tree.keyspace_prefixes_in_use().0 {
            let rows = self.tree.lsm.range(
                layout::key_range_for_prefixes(&(area..area + 1)),
                LATEST_SEQNO,
                None,
            );
            for row in rows.take_while(|_| !self.tree.shared.is_closing.load(Ordering::Relaxed)) {
                let (key, value) = row.into_inner().with_operation_context(OPERATION)?;
                bytes += (key.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES;
            }
        }
        Ok(bytes)
    }

    /// Returns how many bytes of rows a compaction may write. An eighth of the usable free space is
    /// held back for table indexes and for new writes.
    ///
    /// The node rejects writes when free space falls below `reserve_bytes`, so a compaction
    /// normally leaves at least that much free. On a nearly full disk, however, a compaction may
    /// use half of that reserve, because compacting is the only way to free space.
    fn bytes_available_for_compaction(&self) -> Result<u64, EngineError> {
        let free = free_bytes(&self.tree.dir).with_operation_context("checking free disk space")?;
        let nearly_full = self.reserve_bytes.saturating_add(self.reserve_bytes / 4);
        let keep_free = if free < nearly_full { self.reserve_bytes / 2 } else { nearly_full };
        Ok(free.saturating_sub(keep_free) / 8 * 7)
    }
}

fn total_file_size<'t>(tables: impl Iterator<Item = &'t Table>) -> u64 {
    tables.map(|table| table.metadata.file_size).sum()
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
