//! The LSM engine: log-structured merge trees for data sets that are larger than memory.
//!
//! It uses the `lsm-tree` crate without a journal, because the node has its own WAL. The rows of a
//! flush go straight into tables. Other changes wait in the memtable of their tree, which becomes
//! part of its next table.
//!
//! The partitions are divided among 16 independent trees, so that compaction and salvage rewrite
//! only a small part of the data at a time. A flush is atomic in each tree, and
//! `LsmEngine::flush` orders the trees as the [`Engine`] trait requires.
//!
//! `layout` and `prefixes` describe the keys. `tree` opens and flushes a tree, and `view` serves
//! the point reads that miss the row cache. `compaction` chooses what to `merge`, guided by
//! `garbage`. `writeback` keeps table writes from delaying WAL commits. `table` verifies files, and
//! `salvage` reads a corrupt tree. See `docs/internals/storage.md`.

mod compaction;
mod directories;
mod garbage;
mod layout;
mod live_files;
mod manifest;
mod merge;
pub(crate) mod prefixes;
mod salvage;
mod table;
mod tree;
mod view;
mod writeback;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use lsm_tree::{AbstractTree, Table};
use parking_lot::{Mutex, RwLock};

use self::compaction::Compactor;
pub(crate) use self::directories::tree_subdirs;
pub(crate) use self::layout::{TREE_COUNT, tree_index};
pub(crate) use self::salvage::{CorruptTree, find_corrupt_trees};
pub use self::tree::max_open_tables;
use self::tree::{Tree, TreeResources, corruption_error};
use crate::disk::{sync_dir, sync_parent_dir};
use crate::engine::guard::{EngineGuard, ErrorContext, fail_if_lost};
use crate::engine::markers::Checkpoint;
use crate::engine::{
    CompactionPace, Engine, EngineError, EngineStats, FlushPlan, LEADING_PARTITION, RowChange,
    VerifiedFile,
};
use crate::{EngineKind, StorageOptions};

/// The number of trees that are flushed concurrently. Much of a flush is spent waiting for syncs.
const FLUSH_THREADS: usize = 4;

/// An `Engine` backed by LSM trees.
pub(crate) struct LsmEngine {
    dir: PathBuf,
    trees: Vec<Arc<Tree>>,
    resources: Arc<TreeResources>,
    guard: Arc<EngineGuard>,
    compactor: Arc<Compactor>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The keyspaces that have a prefix in any tree.
    keyspaces: RwLock<BTreeSet<KeyspaceId>>,
    applied: AtomicU64,
    /// The applied LSN as of the last flush. The mutex serializes row writes, drops and flushes.
    flushed: Mutex<Lsn>,
    /// The trees' memtables are flushed at this total size, even without a checkpoint.
    max_memtable_bytes: u64,
}

impl LsmEngine {
    /// Opens the engine in `dir`, creating the directory if needed. The directory must not be in
    /// use by another process.
    ///
    /// # Errors
    /// Returns `EngineError::Corrupt` if the files are inconsistent, and `EngineError::Failed` for
    /// other problems such as missing permissions, a full disk or a newer format.
    pub(crate) fn open(dir: &Path, options: &StorageOptions) -> Result<Self, EngineError> {
        let engine = LsmEngine::open_without_compaction(dir, options)?;
        let worker = Arc::clone(&engine.compactor);
        let thread =
            std::thread::Builder::new().name("compaction".into()).spawn(move || worker.run());
        *engine.thread.lock() =
            Some(thread.with_operation_context("starting the compaction thread")?);
        Ok(engine)
    }

    pub(crate) fn open_without_compaction(
        dir: &Path,
        options: &StorageOptions,
    ) -> Result<Self, EngineError> {
        let guard = Arc::new(EngineGuard::new(dir)?);
        let checkpoint = guard.last_checkpoint()?;
        let resources = TreeResources::new(options.engine_cache_bytes);
        let dirs = directories::tree_dirs(dir, &checkpoint);
        let open = |index| open_tree(&dirs, index, &checkpoint, &resources).map(Arc::new);
        let trees = (0..dirs.len()).map(open).collect::<Result<Vec<_>, _>>()?;
        let mut keyspaces = BTreeSet::new();
        for tree in &trees {
            keyspaces.extend(tree.prefixes.read().keyspaces.keys());
        }
        let applied = recover_applied_lsn(&trees, &checkpoint)?;
        let engine = LsmEngine {
            dir: dir.to_owned(),
            compactor: Arc::new(Compactor::new(&trees, Arc::clone(&guard))),
            trees,
            resources,
            guard,
            thread: Mutex::default(),
            keyspaces: RwLock::new(keyspaces),
            applied: AtomicU64::new(applied.0),
            flushed: Mutex::new(applied),
            // The node's memtable can exceed its limit, and should still fit into one flush.
            max_memtable_bytes: (options.max_memtable_bytes as u64).saturating_mul(2),
        };
        sync_dir(dir)
            .and_then(|()| engine.describe_checkpoint(applied).store(dir))
            .and_then(|()| sync_dir(dir))
            .and_then(|()| sync_parent_dir(dir))
            .with_operation_context("syncing the engine directory")?;
        engine.guard.hold_files(&[])?;
        Ok(engine)
    }

    /// Returns whether `dir` contains files of this engine.
    pub(crate) fn exists_in(dir: &Path) -> bool {
        directories::tree_dirs(dir, &Checkpoint::default())
            .iter()
            .any(|dir| directories::has_tree(dir))
    }

    /// Returns whether `dir` has the single tree of version 0.1.0-rc.1.
    pub(crate) fn needs_conversion(dir: &Path) -> bool {
        directories::tree_dirs(dir, &Checkpoint::default()).len() == 1
    }

    fn tree_of(&self, location: KeyspacePartition) -> &Arc<Tree> {
        &self.trees[layout::tree_index(location, self.trees.len())]
    }

    fn describe_checkpoint(&self, lsn: Lsn) -> Checkpoint {
        let trees = self.trees.iter().map(|tree| tree.durable.lock().clone()).collect();
        Checkpoint { lsn, trees, ..Checkpoint::default() }
    }

    /// Returns each tree's part of `batch`.
    fn split<'b>(&self, batch: &'b [RowChange]) -> Result<Vec<Vec<&'b RowChange>>, EngineError> {
        let keyspaces = self.keyspaces.read();
        let mut parts = vec![Vec::new(); self.trees.len()];
        for change in batch {
            if !keyspaces.contains(&change.keyspace) {
                return Err(EngineError::UnknownKeyspace { keyspace: change.keyspace });
            }
            parts[self.tree_of((change.keyspace, change.partition)).index].push(change);
        }
        Ok(parts)
    }

    /// Makes the memtables and `batch` durable, in the trees that have changes.
    ///
    /// A crash can fall between two trees. The tree of [`LEADING_PARTITION`] therefore goes first,
    /// and the checkpoint marker receives the applied LSN last.
    fn flush(&self, flushed: &mut Lsn, batch: &[RowChange], lsn: Lsn) -> Result<(), EngineError> {
        let parts = self.split(batch)?;
        let lsn = lsn.max(self.applied_lsn());
        let leading = self.tree_of(LEADING_PARTITION);
        let mut changed: Vec<&Arc<Tree>> = self.trees.iter().collect();
        changed.retain(|tree| tree.memtable_bytes() > 0 || !parts[tree.index].is_empty());
        changed.sort_by_key(|tree| tree.index != leading.index);
        if changed.is_empty() && lsn > *flushed {
            changed.push(leading);
        }
        let Some((first, others)) = changed.split_first() else { return Ok(()) };
        self.compactor.prepare_flush()?;
        // A tree stores the LSN that all trees have reached once its own flush is durable.
        let tree_lsn = if self.trees.len() == 1 { lsn } else { *flushed };
        let flush = |tree: &Tree| tree.run("flushing", || tree.flush(&parts[tree.index], tree_lsn));
        flush(first)?;
        for_each_in_parallel(others, &flush)?;
        if lsn > *flushed {
            let stored = self.describe_checkpoint(lsn).store(&self.dir);
            stored.with_operation_context("writing the checkpoint marker")?;
            fail_if_lost(self.guard.find_lost_file())?;
        }
        *flushed = lsn;
        self.applied.store(lsn.0, Ordering::Release);
        self.compactor.notify();
        Ok(())
    }

    /// Runs a change, with exclusive access to the trees and to the flushed LSN.
    fn write(
        &self,
        during: &'static str,
        change: impl FnOnce(&mut Lsn) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let mut flushed = self.flushed.lock();
        self.guard.write_and_mark_dirty(during, || change(&mut flushed))
    }

    fn read<T>(
        &self,
        tree: &Tree,
        during: &'static str,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.guard.run_read_operation(during, || tree.run(during, operation))
    }

    fn stop_compactions(&self) {
        self.compactor.close();
        // Ignore the result of the join: the compaction thread has already converted any panic into
        // an error and logged it.
        let _result = self.thread.lock().take().map(JoinHandle::join);
    }
}

/// Opens or creates one of the trees in `dirs`, and checks that it is not older than `checkpoint`.
fn open_tree(
    dirs: &[PathBuf],
    index: usize,
    checkpoint: &Checkpoint,
    resources: &Arc<TreeResources>,
) -> Result<Tree, EngineError> {
    let has_data = checkpoint.lsn > Lsn(0) || dirs.iter().any(|dir| manifest::has_tables(dir));
    let dir = &dirs[index];
    let lost = |state| corruption_error(&format!("the tree in {} is {state}", dir.display()));
    if has_data && !dir.join(manifest::CURRENT_FILE).exists() {
        return Err(lost("missing"));
    }
    // Format 1 does not retain its highest sequence number.
    let is_single = dirs.len() == 1;
    // This check comes first, because opening a tree deletes the tables that its manifest lacks.
    if let Some(durable) = checkpoint.trees.get(index).filter(|_| !is_single)
        && table::read_next_seqno(&manifest::read_tables(dir)?, index)? < durable.next_seqno
    {
        return Err(lost("older than the last checkpoint"));
    }
    let tree = Tree::open(dir, index, resources)?;
    if is_single && stored_lsn(&tree)? < checkpoint.lsn {
        return Err(lost("older than the last checkpoint"));
    }
    Ok(tree)
}

/// Returns the LSN up to which all trees are known to have the changes.
///
/// A tree proves nothing about the others, which may have been rolled back with the marker. If a
/// tree shows that the marker is outdated, the node must replay the whole WAL or report a loss.
fn recover_applied_lsn(trees: &[Arc<Tree>], checkpoint: &Checkpoint) -> Result<Lsn, EngineError> {
    if let [only] = trees {
        return Ok(stored_lsn(only)?.max(checkpoint.lsn));
    }
    for tree in trees {
        if stored_lsn(tree)? > checkpoint.lsn {
            return Ok(Lsn(0));
        }
    }
    Ok(checkpoint.lsn)
}

fn stored_lsn(tree: &Tree) -> Result<Lsn, EngineError> {
    Ok(Lsn(tree.get_meta(layout::APPLIED_KEY)?.unwrap_or(0)))
}

/// Runs `job` for each tree, on this thread and on as many others as can be started.
fn for_each_in_parallel(
    trees: &[&Arc<Tree>],
    job: &(dyn Fn(&Tree) -> Result<(), EngineError> + Sync),
) -> Result<(), EngineError> {
    let next = AtomicUsize::new(0);
    let work = || {
        std::iter::from_fn(|| trees.get(next.fetch_add(1, Ordering::Relaxed)))
            .try_for_each(|tree| job(tree))
    };
    std::thread::scope(|scope| {
        let spawn = |_| std::thread::Builder::new().name("flush".into()).spawn_scoped(scope, work);
        let threads: Vec<_> = (1..FLUSH_THREADS.min(trees.len())).flat_map(spawn).collect();
        work()?;
        threads.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

impl Engine for LsmEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        if self.keyspaces.read().contains(&keyspace) {
            return Ok(());
        }
        // One tree is enough to record the keyspace. The others add it with its first row.
        self.guard.write_and_mark_dirty("creating a keyspace", || {
            self.tree_of(LEADING_PARTITION).get_or_create_prefix((keyspace, PartitionId(0)));
            self.keyspaces.write().insert(keyspace);
            Ok(())
        })
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.keyspaces.read().clone()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        if !self.keyspaces.read().contains(&keyspace) {
            return Ok(());
        }
        self.write("dropping a keyspace", |_| {
            self.trees.iter().for_each(|tree| tree.drop_keyspace(keyspace));
            self.keyspaces.write().remove(&keyspace);
            Ok(())
        })
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        self.write("dropping a partition", |_| {
            self.tree_of(location).drop_partition(location);
            Ok(())
        })
    }

    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        const OPERATION: &str = "applying a batch";
        self.write(OPERATION, |flushed| {
            for (tree, part) in self.trees.iter().zip(self.split(batch)?) {
                if !part.is_empty() {
                    tree.run(OPERATION, || tree.apply(&part))?;
                }
            }
            self.applied.fetch_max(last_lsn.0, Ordering::AcqRel);
            let bytes: u64 = self.trees.iter().map(|tree| tree.memtable_bytes()).sum();
            if bytes >= self.max_memtable_bytes {
                self.flush(flushed, &[], last_lsn)
            } else {
                Ok(())
            }
        })
    }

    fn apply_as_table(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        self.write("writing a table", |flushed| self.flush(flushed, batch, last_lsn))
    }

    fn flush_plan(&self) -> FlushPlan {
        FlushPlan::parallel(usize::try_from(self.max_memtable_bytes).ok())
    }

    fn set_compaction_pace(&self, pace: CompactionPace) {
        self.compactor.set_pace(pace);
    }

    fn free_bytes_between_compactions(&self) -> Option<io::Result<u64>> {
        Some(self.compactor.free_bytes_between_steps())
    }

    fn applied_lsn(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let tree = self.tree_of(location);
        let Some(prefix) = tree.prefix(location) else { return Ok(None) };
        let row_key = layout::row_key(prefix, location.1, key.as_bytes());
        let read =
            || self.guard.run_point_read(|| tree.run("reading a row", || tree.get(&row_key)));
        let value = self.resources.row_cache.get_or_load(&row_key, read)?;
        self.guard.reads.record_row(location, key, value.as_ref());
        Ok(value)
    }

    fn is_dirty(&self) -> bool {
        self.guard.is_dirty()
    }

    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool {
        let tree = self.tree_of(location);
        let is_cached = |prefix| {
            let key = layout::row_key(prefix, location.1, key.as_bytes());
            self.resources.row_cache.contains(&key)
        };
        self.guard.are_reads_slow() && !tree.prefix(location).is_none_or(is_cached)
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let tree = self.tree_of(location);
        let scan = || tree.read_page(location, keys, direction, max_rows);
        let page = self.read(tree, "scanning a partition", scan)?;
        self.guard.reads.record_page(location, &page);
        Ok(page)
    }

    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        let mut first = None;
        // Consecutive partitions are in different trees, so this visits each tree at most once.
        for partition in (from.1.0..=u16::MAX).take(self.trees.len()).map(PartitionId) {
            let tree = self.tree_of((from.0, partition));
            let found = self.read(tree, "seeking a partition", || tree.seek_partition(from))?;
            first = first.into_iter().chain(found).min();
            if first == Some(partition) {
                break;
            }
        }
        Ok(first)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        let mut flushed = self.flushed.lock();
        self.guard.checkpoint(|| {
            self.flush(&mut flushed, &[], self.applied_lsn())?;
            fail_if_lost(self.find_lost_file())?;
            Ok(self.describe_checkpoint(*flushed))
        })
    }

    fn verify_file(&self, below: u64) -> Result<Option<VerifiedFile>, EngineError> {
        let candidates = self.trees.iter().filter_map(|tree| {
            let number = |table: &Table| table.id() * self.trees.len() as u64 + tree.index as u64;
            let view = tree.view.read();
            let newest = view.tables().filter(|it| number(it) < below).max_by_key(|it| it.id())?;
            Some((number(newest), tree, newest.clone()))
        });
        let Some((number, tree, newest)) = candidates.max_by_key(|(number, ..)| *number) else {
            return Ok(None);
        };
        self.read(tree, "verifying a table", || table::verify(&newest))?;
        Ok(Some(VerifiedFile { number, bytes: newest.metadata.file_size }))
    }

    fn check_truncation(&self) -> Result<(), EngineError> {
        const OPERATION: &str = "checking its files";
        self.trees.iter().try_for_each(|tree| {
            let check =
                || tree.lsm.current_version().iter_tables().try_for_each(table::check_length);
            self.guard.run_write_operation(OPERATION, || tree.run(OPERATION, check))
        })
    }

    fn find_lost_file(&self) -> Option<PathBuf> {
        let lost = self.trees.iter().find_map(|tree| tree.find_lost_file());
        lost.or_else(|| self.guard.find_lost_file())
    }

    fn restore_lost_files(&self) -> io::Result<()> {
        self.guard.reject_writes();
        self.stop_compactions();
        self.guard.restore_lost_files()?;
        let mut affected = self.trees.iter().filter(|tree| tree.find_lost_file().is_some());
        affected.try_for_each(|tree| tree.files.lock().restore(&tree.dir))
    }

    fn failure(&self) -> Option<&str> {
        self.guard.failure()
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            kind: Some(EngineKind::Lsm),
            checkpoints: self.guard.checkpoint_count(),
            cache_hits: self.resources.row_cache.hits.load(Ordering::Relaxed),
            cache_misses: self.resources.row_cache.misses.load(Ordering::Relaxed),
            read_bytes: self.guard.reads.get(),
            ..self.compactor.stats()
        }
    }
}

impl Drop for LsmEngine {
    fn drop(&mut self) {
        self.stop_compactions();
    }
}

#[cfg(test)]
mod tests;
