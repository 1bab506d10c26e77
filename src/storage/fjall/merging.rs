//! The thread that merges tables, so that reads stay fast and room comes back.
//!
//! * After each flush it does the library's *leveled* merges, which follow the bytes written.
//! * A small delete hides a large row, and a dropped keyspace writes nothing. Leveled merges would
//!   leave these on disk for long. So when a fifth of the bytes are garbage, the thread does a
//!   *full* merge of all tables. Under many writes it spends a tenth of its time on those at
//!   most. A full merge of much data takes long, so new tables are merged beside it.
//!
//! A merge needs room for its result before it frees its tables. None begins without that room.

use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::{AbstractTree, Guard as _, Table};
use parking_lot::{Condvar, Mutex};

use super::NEWEST;
use super::layout::{self, Area};
use super::tree::{ROW_OVERHEAD_BYTES, Tree};
use crate::config::StorageOptions;
use crate::storage::disk::free_bytes;
use crate::storage::engine::EngineError;
use crate::storage::engine::guard::During;

const DURING: &str = "merged tables";

/// New tables lie in level 0, and the oldest rows in this level.
const LAST_LEVEL: u8 = 6;

/// So many new tables are merged at once. With the library's 4, rows are written more often.
const NEW_TABLES: u8 = 16;

/// Tables that a leveled merge takes from the lower levels at most, about.
const STEP_TABLES: u64 = 32;

/// From so many new runs on, they are merged with each other if there is no room for more.
const RUNS_CROWDED: usize = 32;

/// From so many new runs on, a checkpoint waits while tables are merged.
const RUNS_WAITING: usize = 64;

/// Less garbage than this is not worth a full merge.
const GARBAGE_BYTES_MIN: u64 = 4 << 20;

/// A full merge is due when one in so many bytes is garbage. With one in four, the files of 1 KiB
/// rows could stay above 1.5 times the data: keys, versions and tombstones take room as well.
const GARBAGE_ONE_IN: u64 = 5;

/// After so long without a flush there are few writes, and a full merge need not wait for its turn.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// How often the thread looks for work that no flush has announced.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Merges the tables of a tree.
pub(super) struct Merger {
    tree: Arc<Tree>,
    /// Free bytes of the disk below which the node refuses writes.
    reserve_bytes: u64,
    /// Bytes of the tables that merges write: as many as a flush writes.
    table_bytes: u64,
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
    pub(super) fn new(tree: Arc<Tree>, options: &StorageOptions) -> Self {
        let reserve_bytes = options.disk_reserve_bytes;
        let table_bytes = (options.memtable_bytes_max as u64).clamp(8 << 20, 64 << 20);
        let (state, changed, merges, room_lacking_bytes) = Default::default();
        Merger { tree, reserve_bytes, table_bytes, state, changed, merges, room_lacking_bytes }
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
        let mut quiet_from = Instant::now();
        yield_to_clients();
        while !is_closing() {
            let working = State { is_working: true, ..State::default() };
            let asked = std::mem::replace(&mut *self.state.lock(), working);
            let done = self.tree.guard.writing(DURING, || {
                let began = Instant::now();
                if asked.is_called {
                    quiet_from = began + QUIET_AFTER;
                }
                if asked.has_dropped || began >= full_merge_from.min(quiet_from) {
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
        let lsm = &self.tree.lsm;
        let room = self.room()?;
        let before = lsm.current_version();
        let bytes_in = |level| before.level(level).map_or(0, |level| level.size());
        let needed = lsm.disk_space().min(bytes_in(0) + STEP_TABLES * self.table_bytes);
        let is_crowded = before.l0().run_count() >= RUNS_CROWDED;
        let strategy: Arc<dyn CompactionStrategy> = match room {
            _ if needed <= room => Arc::new(
                Leveled::default()
                    .with_table_target_size(self.table_bytes)
                    .with_l0_threshold(NEW_TABLES),
            ),
            _ if is_crowded && bytes_in(0) + bytes_in(1) <= room => Arc::new(PullDown(0, 1)),
            _ => {
                self.room_lacking_bytes.fetch_max(needed - room, Ordering::Relaxed);
                return Ok(false);
            }
        };
        lsm.compact(strategy, NEWEST).during(DURING)?;
        // A flush only adds tables, while a merge takes some away or moves them down.
        let after = lsm.current_version();
        let is_merged = (before.iter_levels().zip(after.iter_levels()))
            .any(|(was, is)| !was.list_ids().is_subset(&is.list_ids()));
        if is_merged {
            // Tables that were flushed meanwhile lie in level 0, and have higher ids.
            let newest = before.iter_tables().map(Table::id).max();
            let flushed = after.l0().iter().flat_map(|run| run.iter());
            let flushed = flushed.filter(|table| Some(table.id()) > newest);
            let all = bytes_of(before.iter_tables()) + bytes_of(flushed);
            self.tree.on_merged(all.saturating_sub(bytes_of(after.iter_tables())));
            self.merges.fetch_add(1, Ordering::Relaxed);
        }
        Ok(is_merged)
    }

    /// Deletes the tables that only dropped keyspaces have rows in, and does a full merge if that
    /// is worth it and has room.
    fn free_garbage(&self) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let hidden = self.tree.garbage.lock().bytes;
        let mut garbage = hidden;
        for dropped in self.dropped_areas()? {
            let keys = layout::keys_in(&dropped);
            let is_within = |table: &Table| {
                let range = &table.metadata.key_range;
                range.min()[..] >= keys.start[..] && range.max()[..] < keys.end[..]
            };
            if lsm.current_version().iter_tables().any(is_within) {
                lsm.drop_range(keys.clone()).during(DURING)?;
                // The library keeps the former list of tables, and so their files.
                lsm.get_version_history_lock()
                    .maintenance(&self.tree.dir, NEWEST)
                    .during(DURING)?;
                self.tree.on_merged(0);
            }
            let bounds = (Bound::Included(&keys.start[..]), Bound::Excluded(&keys.end[..]));
            let version = lsm.current_version();
            let is_touched = |it: &&Table| it.metadata.key_range.overlaps_with_bounds(&bounds);
            garbage = garbage.saturating_add(bytes_of(version.iter_tables().filter(is_touched)));
        }
        let all = lsm.disk_space();
        let room = self.room()?;
        let is_due = garbage >= GARBAGE_BYTES_MIN.max(all / GARBAGE_ONE_IN);
        let needed = if is_due && all > room { self.live_bytes()? } else { 0 };
        self.room_lacking_bytes.store(needed.saturating_sub(room), Ordering::Relaxed);
        if is_due && needed <= room {
            match all <= room {
                true => self.merge_all()?,
                // One step writes the least, but no other merge runs beside it.
                false => lsm.major_compact(self.table_bytes, NEWEST).during(DURING)?,
            }
            self.tree.on_merged(hidden);
            self.merges.fetch_add(1, Ordering::Relaxed);
            // With the estimate from before, the next start would merge again.
            self.tree.flush()?;
        }
        Ok(())
    }

    /// Merges all tables into the last level.
    pub(super) fn merge_all(&self) -> Result<(), EngineError> {
        let pull_down = |mut levels: Range<u8>| levels.try_for_each(|it| self.pull_down(it));
        pull_down(0..2)?;
        self.merge_new_tables_beside(|| pull_down(2..LAST_LEVEL))?;
        // Leveled merges expect the levels to fill from the last one upwards.
        pull_down(1..LAST_LEVEL - 1)
    }

    /// Has another thread do work on the levels from 2 on, and keeps level 0 small meanwhile.
    pub(super) fn merge_new_tables_beside(
        &self,
        work: impl FnOnce() -> Result<(), EngineError> + Send,
    ) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let (ended, outcome) = mpsc::channel();
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("merging-all".into());
            thread.spawn_scoped(scope, move || ended.send(work())).during(DURING)?;
            loop {
                match outcome.recv_timeout(LOOK_EVERY / 10) {
                    Err(RecvTimeoutError::Timeout) => {}
                    // Without an outcome the thread has panicked, and so does the scope.
                    ended => return ended.unwrap_or(Ok(())),
                }
                if lsm.l0_run_count() >= RUNS_CROWDED && lsm.disk_space() <= self.room()? {
                    self.pull_down(0)?;
                }
            }
        })
    }

    /// Empties a level into the next. The last level is written anew in any case.
    fn pull_down(&self, level: u8) -> Result<(), EngineError> {
        let lsm = &self.tree.lsm;
        let next = level + 1;
        let is_empty = |level: u8| lsm.level_table_count(level.into()).is_none_or(|it| it == 0);
        let strategy: Arc<dyn CompactionStrategy> = match (is_empty(level), is_empty(next)) {
            (true, is_next_empty) if is_next_empty || next < LAST_LEVEL => return Ok(()),
            (false, true) if level > 0 && next < LAST_LEVEL => Arc::new(MoveDown(level, next)),
            _ => Arc::new(PullDown(level, next)),
        };
        lsm.compact(strategy, NEWEST).during(DURING)?;
        self.tree.on_merged(0);
        Ok(())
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

fn bytes_of<'t>(tables: impl Iterator<Item = &'t Table>) -> u64 {
    tables.map(|table| table.metadata.file_size).sum()
}

/// Lowers the priority of this thread. On a busy core it then gets a quarter of the time.
#[allow(unsafe_code, reason = "the priority is set through C")]
fn yield_to_clients() {
    // Elsewhere the call would lower the priority of the whole process.
    if cfg!(target_os = "linux") {
        // SAFETY: the call takes a number. If it fails, the priority stays.
        unsafe { libc::nice(5) };
    }
}
