//! The LSM tree with its keyspaces: how it is opened, written and flushed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use lsm_tree::config::PinningPolicy;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, Guard as _, Memtable,
    SequenceNumberCounter, Slice,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rlimit::Resource;

use super::NEWEST;
use super::cache::RowCache;
use super::garbage::Garbage;
use super::layout::{self, Area, OWN_AREA};
use super::view::View;
use super::writeback::Writeback;
use crate::storage::disk::sync_parent;
use crate::storage::engine::EngineError;
use crate::storage::engine::guard::{During, Guard, guarded, says_damage};
use crate::types::{KeyspaceId, Lsn};

/// The file that names the list of tables, with its checksum.
pub(super) const CURRENT_FILE: &str = "current";

pub(super) const TABLES_FOLDER: &str = "tables";

/// Bytes that a row takes in a table beside its key and value, at most.
pub(super) const ROW_OVERHEAD_BYTES: u64 = 24;

/// The list of tables has one byte for the number of runs in a level.
const RUNS_MAX: usize = 250;

/// The tree, shared by the engine and the thread that merges its tables.
pub(super) struct Tree {
    pub(super) dir: PathBuf,
    pub(super) lsm: AnyTree,
    pub(super) guard: Guard,
    pub(super) live: Arc<Live>,
    /// Numbers writes and areas. An area is lower than the numbers of its rows, so none is given
    /// again while the tree has such a row.
    pub(super) numbers: SequenceNumberCounter,
    /// Its lock is also held while a row is written, and while the view is replaced. So the view
    /// has every row that was written.
    pub(super) garbage: Mutex<Garbage>,
    pub(super) view: RwLock<View>,
    pub(super) rows: RowCache,
}

/// The state that a merge asks for.
#[derive(Default)]
pub(super) struct Live {
    pub(super) areas: RwLock<BTreeMap<KeyspaceId, Area>>,
    pub(super) is_closing: AtomicBool,
    /// Set once the tree is open.
    writeback: OnceLock<Writeback>,
}

impl Tree {
    /// Opens a directory that is not damaged, or makes it. Tells the LSN that it has applied.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<(Self, Lsn), EngineError> {
        let guard = Guard::of(dir)?;
        check_list_of_tables(dir)?;
        // One half for rows, and one for blocks: those of indexes take a hundredth of the data.
        let rows = RowCache::new(cache_bytes / 2);
        let blocks = cache_bytes / 2;
        let numbers = SequenceNumberCounter::new(1);
        let live = Arc::<Live>::default();
        // Only the newest tables keep whole indexes and filters in memory. Those of the others are
        // read in small blocks through the cache, so that memory does not grow with the data.
        let config = Config::new(dir, numbers.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(blocks)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(open_tables_max()))))
            .index_block_pinning_policy(PinningPolicy::new([true, false]))
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .with_compaction_filter_factory(Some(Arc::new(Sieves(AssertUnwindSafe(live.clone())))));
        guarded("opened", || {
            let lsm = config.open().during("opened")?;
            numbers.fetch_max(lsm.get_highest_persisted_seqno().map_or(1, |highest| highest + 1));
            if let AnyTree::Standard(opened) = &lsm {
                let tables = opened.table_id_counter.clone();
                live.writeback.get_or_init(|| Writeback::new(dir.join(TABLES_FOLDER), tables));
            }
            let garbage = Mutex::default();
            let view = RwLock::new(View::of(&lsm, None));
            let tree = Tree { dir: dir.to_owned(), lsm, guard, live, numbers, garbage, view, rows };
            let applied = Lsn(tree.number_at(layout::APPLIED_KEY)?.unwrap_or(0));
            tree.guard.check_whole(applied)?;
            tree.check_format()?;
            *tree.garbage.lock() = Garbage::of(tree.number_at(layout::GARBAGE_KEY)?.unwrap_or(0));
            *tree.live.areas.write() = tree.read_areas()?;
            sync_parent(dir).during("synced its directory")?;
            Ok((tree, applied))
        })
    }

    fn check_format(&self) -> Result<(), EngineError> {
        let ours = layout::FORMAT;
        match self.number_at(layout::FORMAT_KEY)? {
            None if self.lsm.table_count() == 0 => self.put_number(layout::FORMAT_KEY, ours),
            None => return Err(damaged("its format is missing")),
            Some(found) if found == ours => {}
            Some(found) => {
                let detail = format!("format {found} is unknown; this program reads format {ours}");
                return Err(EngineError::Failed { during: "read its format", detail });
            }
        }
        Ok(())
    }

    fn read_areas(&self) -> Result<BTreeMap<KeyspaceId, Area>, EngineError> {
        let each = self.lsm.prefix(layout::KEYSPACES_PREFIX, NEWEST, None).map(|row| {
            let (key, area) = row.into_inner().during("read its keyspaces")?;
            let keyspace = layout::keyspace_of(&key).ok_or_else(|| damaged("an id is cut off"))?;
            Ok((keyspace, number_in(&area)?))
        });
        each.collect()
    }

    fn number_at(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        let stored = self.view.read().get(key).during("read its own keys")?;
        stored.as_ref().map(number_in).transpose()
    }

    /// Writes one of the engine's own keys; no number removes it.
    pub(super) fn put_number(&self, key: &[u8], number: impl Into<Option<u64>>) {
        let number = number.into().map(u64::to_be_bytes);
        self.write(&self.garbage.lock(), key, number.as_ref().map(|bytes| &bytes[..]));
    }

    /// Writes a row to the table in memory; no value removes it.
    pub(super) fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError> {
        let row_bytes = |value: &[u8]| (key.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES;
        let mut garbage = self.garbage.lock();
        garbage.on_write(|| {
            let hidden = self.view.read().get(key).during("read a row")?;
            let delete_bytes = if value.is_none() { row_bytes(b"") } else { 0 };
            Ok(hidden.as_deref().map_or(0, row_bytes) + delete_bytes)
        })?;
        self.write(&garbage, key, value);
        self.rows.forget(key);
        Ok(())
    }

    fn write(&self, _held: &Garbage, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.lsm.insert(key, value, self.numbers.next()),
            None => self.lsm.remove(key, self.numbers.next()),
        };
    }

    /// Writes the table in memory to files, durably. A crash keeps all of it or nothing.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        let _one_at_a_time = self.lsm.get_flush_lock();
        if self.lsm.l0_run_count() >= RUNS_MAX {
            let detail = format!("the disk has had no room to merge {RUNS_MAX} new tables");
            return Err(EngineError::Failed { during: "flushed", detail });
        }
        let noted = self.number_at(layout::GARBAGE_KEY)?.unwrap_or(0);
        let mut garbage = self.garbage.lock();
        if garbage.with_unflushed() != noted {
            let bytes = garbage.with_unflushed().to_be_bytes();
            self.write(&garbage, layout::GARBAGE_KEY, Some(&bytes));
        }
        let new_garbage = garbage.take_unflushed();
        let sealed = self.lsm.rotate_memtable();
        self.show(garbage, sealed.clone());
        sealed.map(|sealed| self.write_tables(&sealed)).transpose().during("flushed")?;
        let mut garbage = self.garbage.lock();
        garbage.bytes = garbage.bytes.saturating_add(new_garbage);
        self.show(garbage, None);
        Ok(())
    }

    /// Puts files in the place of a table in memory.
    fn write_tables(&self, sealed: &Memtable) -> lsm_tree::Result<()> {
        let mut writeback = self.live.writeback.get().cloned();
        let mut last_key = None;
        // The newest version of a key comes first.
        let newest = sealed.iter().filter(|row| {
            last_key.replace(row.key.user_key.clone()).is_none_or(|last| last != row.key.user_key)
        });
        let rows = newest.inspect(|row| {
            writeback.iter_mut().for_each(|it| it.on_row(row.key.user_key.len() + row.value.len()));
        });
        let Some((tables, _)) = self.lsm.flush_to_tables(rows.map(Ok))? else { return Ok(()) };
        self.lsm.register_tables(&tables, None, None, &[sealed.id], NEWEST)
    }

    /// Has reads see the tables that a merge has left, which has freed so many bytes of garbage.
    pub(super) fn on_merged(&self, freed_bytes: u64) {
        let mut garbage = self.garbage.lock();
        garbage.bytes = garbage.bytes.saturating_sub(freed_bytes);
        let sealed = self.view.read().sealed.clone();
        self.show(garbage, sealed);
    }

    fn show(&self, held: MutexGuard<'_, Garbage>, sealed: Option<Arc<Memtable>>) {
        let view = View::of(&self.lsm, sealed);
        let former = std::mem::replace(&mut *self.view.write(), view);
        // The former view frees memory and deletes files when it goes. Nobody is to wait for that.
        drop((held, former));
    }

    /// The areas that have live rows, and a number above every area so far.
    pub(super) fn live_areas(&self) -> (BTreeSet<Area>, Area) {
        let areas = self.live.areas.read();
        (areas.values().copied().chain([OWN_AREA]).collect(), self.numbers.get())
    }
}

/// Tables that stay open; others are opened when they are read. Clients come first: only a process
/// that may open very many files keeps more than 128 tables open.
fn open_tables_max() -> usize {
    let spare = Resource::NOFILE.get_soft().unwrap_or(0).saturating_sub(16_384);
    (spare / 8).clamp(128, 8192) as usize
}

/// The library stores a checksum of its list of tables, and does not check it. With a damaged list
/// it would delete the tables that are missing there.
fn check_list_of_tables(dir: &Path) -> Result<(), EngineError> {
    const DURING: &str = "read its list of tables";
    let current = match std::fs::read(dir.join(CURRENT_FILE)) {
        // The library would begin an empty list.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let tables = std::fs::read_dir(dir.join(TABLES_FOLDER));
            let has_tables = tables.is_ok_and(|mut tables| tables.next().is_some());
            return if has_tables { Err(damaged("its list of tables is missing")) } else { Ok(()) };
        }
        current => current.during(DURING)?,
    };
    let cut_off = || damaged("the name of its list of tables is cut off");
    let (number, rest) = current.split_first_chunk().ok_or_else(cut_off)?;
    let checksum = u128::from_le_bytes(*rest.first_chunk().ok_or_else(cut_off)?);
    let list = std::fs::read(dir.join(format!("v{}", u64::from_le_bytes(*number))));
    let list = list.map_err(lsm_tree::Error::Io).during(DURING)?;
    let is_sound = xxhash_rust::xxh3::xxh3_128(&list) == checksum;
    is_sound.then_some(()).ok_or_else(|| damaged("its list of tables fails its checksum"))
}

fn number_in(stored: &Slice) -> Result<u64, EngineError> {
    let bytes = stored[..].try_into().map_err(|_| damaged("one of its own keys has no number"))?;
    Ok(u64::from_be_bytes(bytes))
}

fn damaged(detail: &str) -> EngineError {
    EngineError::Damaged { detail: format!("fjall: {detail}") }
}

impl<T> During<T> for lsm_tree::Result<T> {
    fn during(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| match error {
            lsm_tree::Error::Io(error) if !says_damage(&error) && !is_of_bad_offset(&error) => {
                EngineError::Failed { during, detail: error.to_string() }
            }
            error => EngineError::Damaged { detail: format!("fjall, while it {during}: {error}") },
        })
    }
}

/// A table that was cut short, or has a wrong offset, makes the library seek outside of it.
fn is_of_bad_offset(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidInput
}

/// Makes a [`Sieve`] for each merge.
struct Sieves(AssertUnwindSafe<Arc<Live>>);

impl Factory for Sieves {
    fn name(&self) -> &str {
        "dropped keyspaces"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let areas = self.0.areas.read().values().copied().chain([OWN_AREA]).collect();
        Box::new(Sieve {
            areas,
            live: Arc::clone(&self.0),
            writeback: self.0.writeback.get().cloned(),
        })
    }
}

/// Leaves the rows of dropped keyspaces out of a merge, has the others go to the disk bit by bit,
/// and ends the merge when the engine closes.
struct Sieve {
    /// The live areas when the merge had chosen its tables. These have no rows of later areas.
    areas: BTreeSet<Area>,
    live: Arc<Live>,
    writeback: Option<Writeback>,
}

impl CompactionFilter for Sieve {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.live.is_closing.load(Ordering::Relaxed) {
            return Err(io::Error::other("the engine closes").into());
        }
        let is_live = layout::area_of(row.key()).is_none_or(|area| self.areas.contains(&area));
        if is_live && let Some(writeback) = &mut self.writeback {
            writeback.on_row(row.key().len() + row.value()?.len());
        }
        Ok(if is_live { Verdict::Keep } else { Verdict::Destroy })
    }
}
