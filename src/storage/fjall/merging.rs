//! The thread that merges tables, so that reads stay fast and room comes back.
//!
//! * After each flush it does the library's *leveled* merges, which follow the bytes written.
//! * A small delete hides a large row, and a dropped keyspace writes nothing. Leveled merges would
//!   leave these on disk for long. So when a fifth of the bytes may be garbage, the thread does a
//!   *full* merge of all tables. It spends a tenth of its time on those at most.
//!
//! A merge needs room for its result before it frees its tables. None begins without that room.

use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};
use lsm_tree::{AbstractTree, Guard as _, Table};
use parking_lot::{Condvar, Mutex};

use super::layout::{self, Area};
use super::tree::{NEWEST, Tree};
use crate::storage::disk::free_bytes;
use crate::storage::engine::EngineError;
use crate::storage::engine::guard::During;

const DURING: &str = "merged tables";

/// Bytes of the tables that merges write.
const TABLE_BYTES: u64 = 64 << 20;

/// Bytes that a leveled merge takes from the lower levels, about: one table and ten below it.
const STEP_BYTES: u64 = 16 * TABLE_BYTES;

/// From so many new runs on, they are merged with each other if there is no room for more.
const RUNS_CROWDED: usize = 32;

/// From so many new runs on, a checkpoint waits while tables are merged.
const RUNS_WAITING: usize = 64;

/// Less garbage than this is not worth a full merge.
const GARBAGE_BYTES_MIN: u64 = 4 << 20;

/// Bytes that a row takes in a table beside its key and value, at most.
const ROW_OVERHEAD_BYTES: u64 = 24;

/// How often the thread looks for work that no flush has announced.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Merges the tables of a tree.
pub(super) struct Merger {
    tree: Arc<Tree>,
    /// Free bytes of the disk below which the node refuses writes.
    reserve_bytes: u64,
    state: Mutex<State>,
    changed: Condvar,
    pub(super) merges: AtomicU64,
    /// Bytes that the disk lacks for a merge that is due; 0 if it lacks none.
    pub(super) room_lacking_bytes: AtomicU64,
}

#[derive(Default)]
struct State {
    is_called: bool,
    has_dropped: bool,
    is_working: bool,
}

impl Merger {
    pub(super) fn new(tree: Arc<Tree>, reserve_bytes: u64) -> Self {
        let (state, changed, merges, room_lacking_bytes) = Default::default();
        Merger { tree, reserve_bytes, state, changed, merges, room_lacking_bytes }
    }

    /// Has the thread look for work now.
    pub(super) fn call(&self) {
        self.state.lock().is_called = true;
        self.changed.notify_all();
    }

    /// Has the thread look for garbage now, however long its last full merge took.
    pub(super) fn call_after_a_drop(&self) {
        self.state.lock().has_dropped = true;
        self.call();
    }

    /// Blocks while new tables come faster than they are merged.
    pub(super) fn wait_until_it_keeps_up(&self) {
        let mut state = self.state.lock();
        while state.is_working && self.tree.lsm.l0_run_count() >= RUNS_WAITING {
            self.changed.wait_for(&mut state, LOOK_EVERY / 10);
        }
    }

    /// Merges until the engine closes or fails.
    #[allow(clippy::disallowed_methods, reason = "paces work that no simulation does")]
    pub(super) fn run(&self) {
        let is_closing = || self.tree.live.is_closing.load(Ordering::Relaxed);
        let mut full_merge_from = Instant::now();
        while !is_closing() {
            let working = State { is_working: true, ..State::default() };
            let State { has_dropped, .. } = std::mem::replace(&mut *self.state.lock(), working);
            let done = self.tree.guard.writing(DURING, || {
                let began = Instant::now();
                if has_dropped || began >= full_merge_from {
                    self.free_garbage()?;
                    full_merge_from = began + 10 * began.elapsed();
                }
                self.merge_a_step()
            });
            let mut state = self.state.lock();
            state.is_working = matches!(done, Ok(true));
            match done {
                Ok(true) => {}
                Ok(false) if state.is_called || is_closing() => {}
                Ok(false) => drop(self.changed.wait_for(&mut state, LOOK_EVERY)),
                Err(_) if is_closing() => return,
                Err(error) => return tracing::error!(%error, "the engine merges no more tables"),
            }
        }
    }

    /// Does one leveled merge; false if none is due, or has room.
    fn merge_a_step(&self) -> Result<bool, EngineError> {
        let (lsm, room) = (&self.tree.lsm, self.room()?);
        let before = lsm.current_version();
        let bytes_in = |level| before.level(level).map_or(0, |level| level.size());
        let needed = lsm.disk_space().min(bytes_in(0) + STEP_BYTES);
        let is_crowded = before.l0().run_count() >= RUNS_CROWDED;
        let strategy: Arc<dyn CompactionStrategy> = match room {
            _ if needed <= room => Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES)),
            _ if is_crowded && bytes_in(0) + bytes_in(1) <= room => Arc::new(PullDown(0, 1)),
            _ => {
                self.room_lacking_bytes.fetch_max(needed - room, Ordering::Relaxed);
                return Ok(false);
            }
        };
        lsm.compact(strategy, NEWEST).during(DURING)?;
        // A flush only adds tables, while a merge takes some away or moves them down.
        let after = lsm.current_version();
        let mut levels = before.iter_levels().zip(after.iter_levels());
        let is_merged = levels.any(|(was, is)| !was.list_ids().is_subset(&is.list_ids()));
        self.merges.fetch_add(u64::from(is_merged), Ordering::Relaxed);
        Ok(is_merged)
    }

    /// Deletes the tables that only dropped keyspaces have rows in, and does a full merge if that
    /// is worth it and has room.
    fn free_garbage(&self) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let mut garbage = self.hidden_bytes();
        for dropped in self.dropped_areas()? {
            let keys = layout::keys_in(&dropped);
            let is_within = |table: &Table| {
                let range = &table.metadata.key_range;
                range.min()[..] >= keys.start[..] && range.max()[..] < keys.end[..]
            };
            if lsm.current_version().iter_tables().any(is_within) {
                lsm.drop_range(keys.clone()).during(DURING)?;
                // The library keeps the former list of tables, and so their files.
                let mut lists = lsm.get_version_history_lock();
                lists.maintenance(&self.tree.dir, NEWEST).during(DURING)?;
            }
            let bounds = (Bound::Included(&keys.start[..]), Bound::Excluded(&keys.end[..]));
            let version = lsm.current_version();
            let tables = version.iter_tables().map(|table| &table.metadata);
            let touched = tables.filter(|table| table.key_range.overlaps_with_bounds(&bounds));
            garbage += touched.map(|table| table.file_size).sum::<u64>();
        }
        let (all, room) = (lsm.disk_space(), self.room()?);
        let is_due = garbage >= GARBAGE_BYTES_MIN.max(all / 5);
        let needed = if is_due && all > room { self.live_bytes()? } else { 0 };
        self.room_lacking_bytes.store(needed.saturating_sub(room), Ordering::Relaxed);
        if is_due && needed <= room {
            lsm.major_compact(TABLE_BYTES, NEWEST).during(DURING)?;
            self.merges.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Estimates the bytes of rows that newer ones hide: each row outside the largest run may hide
    /// one within it.
    fn hidden_bytes(&self) -> u64 {
        let version = self.tree.lsm.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter()).map(|run| {
            let tables = run.iter().map(|table| &table.metadata);
            tables.fold((0, 0), |(bytes, rows), it| (bytes + it.file_size, rows + it.item_count))
        });
        let runs: Vec<(u64, u64)> = runs.collect();
        let (bytes, rows) = runs.iter().copied().max().unwrap_or_default();
        let others = runs.iter().map(|(_, rows)| rows).sum::<u64>() - rows;
        (bytes / rows.max(1)).saturating_mul(others)
    }

    /// The areas between live ones that still have rows.
    fn dropped_areas(&self) -> Result<Vec<Range<Area>>, EngineError> {
        let (live, next) = self.tree.live_areas();
        let ends = live.iter().copied().skip(1).chain([next]);
        let gaps = live.iter().zip(ends).map(|(area, end)| area + 1..end);
        let mut dropped = Vec::new();
        for gap in gaps.filter(|gap| !gap.is_empty()) {
            if let Some(row) = self.tree.lsm.range(layout::keys_in(&gap), NEWEST, None).next() {
                row.key().during(DURING)?;
                dropped.push(gap);
            }
        }
        Ok(dropped)
    }

    /// Reads all live rows, and tells how many bytes a full merge would write at most.
    fn live_bytes(&self) -> Result<u64, EngineError> {
        let mut bytes = 0;
        for area in self.tree.live_areas().0 {
            let rows = self.tree.lsm.range(layout::keys_in(&(area..area + 1)), NEWEST, None);
            for row in rows.take_while(|_| !self.tree.live.is_closing.load(Ordering::Relaxed)) {
                let (key, value) = row.into_inner().during(DURING)?;
                bytes += (key.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES;
            }
        }
        Ok(bytes)
    }

    /// Bytes that a merge may write. An eighth is left for indexes and for new rows.
    ///
    /// No merge makes the node refuse writes. But on a disk that is as good as full, merges may use
    /// half of the reserve: only they make room.
    fn room(&self) -> Result<u64, EngineError> {
        let free = free_bytes(&self.tree.dir).during("looked at the disk's room")?;
        let nearly_full = self.reserve_bytes.saturating_add(self.reserve_bytes / 4);
        let left_free = if free < nearly_full { self.reserve_bytes / 2 } else { nearly_full };
        Ok(free.saturating_sub(left_free) / 8 * 7)
    }
}
