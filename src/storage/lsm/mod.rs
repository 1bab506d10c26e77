//! The LSM engine: a log-structured merge tree for data sets that are larger than memory.
//!
//! It uses the `lsm-tree` crate without a journal, because the node has its own WAL. The rows of a
//! flush go straight into a table. Other changes wait in the tree's own memtable, which becomes
//! part of the next table. Tables are added atomically, so after a crash the engine holds a prefix
//! of the applied changes together with the matching LSN.
//!
//! All keyspaces share one tree, as described in the `layout` module. The `tree` module opens and
//! flushes the tree, and `view` serves the point reads that miss the row cache. `compaction` limits
//! the number and size of the files, guided by the estimate in `garbage`. `writeback` keeps table
//! writes from delaying WAL commits. `table` verifies files, and `salvage` reads a corrupt tree.
//! See decision record 0033.

mod compaction;
mod garbage;
mod layout;
mod live_files;
mod manifest;
mod salvage;
mod table;
mod tree;
mod view;
mod writeback;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use lsm_tree::{AbstractTree, Guard as _};
use parking_lot::Mutex;

use self::compaction::Compactor;
use self::layout::{KeyspacePrefix, PREFIX_BYTES};
pub(crate) use self::salvage::salvage;
use self::tree::LsmTree;
use crate::engine::guard::ErrorContext;
use crate::engine::{
    Engine, EngineError, EngineStats, FlushPlan, MAX_PAGE_BYTES, RowChange, VerifiedFile,
    partition_at,
};
use crate::lsm::view::LATEST_SEQNO;
use crate::{EngineKind, StorageOptions};

/// An `Engine` backed by an LSM tree.
pub(crate) struct LsmEngine {
    tree: Arc<LsmTree>,
    compactor: Arc<Compactor>,
    thread: Mutex<Option<JoinHandle<()>>>,
    applied: AtomicU64,
    /// The tree's memtable is flushed at this size, even without a checkpoint.
    max_memtable_bytes: u64,
    /// Held while a keyspace is created. A concurrent call for the same keyspace therefore returns
    /// only after the first call has written the keyspace's metadata.
    create_lock: Mutex<()>,
    /// The partition that `delete_partition` is deleting in batches, and the last key deleted so
    /// far. The next call resumes after that key, and so does not have to scan past the delete
    /// markers from previous calls.
    delete_cursor: Mutex<Option<(KeyspacePartition, Key)>>,
}

impl LsmEngine {
    /// Opens the engine in `dir`, creating the directory if needed. The directory must not be in
    /// use by another process.
    ///
    /// # Errors
    /// Returns `EngineError::Corrupt` if the files are inconsistent, and `EngineError::Failed` for
    /// other problems such as missing permissions, a full disk or a newer format.
    pub(crate) fn open(dir: &Path, options: &StorageOptions) -> Result<Self, EngineError> {
        let (tree, applied) = LsmTree::open(dir, options.engine_cache_bytes)?;
        let tree = Arc::new(tree);
        let compactor = Arc::new(Compactor::new(Arc::clone(&tree), options));
        let worker = Arc::clone(&compactor);
        let thread =
            std::thread::Builder::new().name("compaction".into()).spawn(move || worker.run());
        let thread = Some(thread.with_operation_context("starting the compaction thread")?);
        let applied = AtomicU64::new(applied.0);
        let (create_lock, delete_cursor) = Default::default();
        // The node's memtable can exceed its limit, and should still fit into one table.
        let max_memtable_bytes = (options.max_memtable_bytes as u64).saturating_mul(2);
        Ok(LsmEngine {
            tree,
            compactor,
            thread: Mutex::new(thread),
            applied,
            max_memtable_bytes,
            create_lock,
            delete_cursor,
        })
    }

    /// Returns whether `dir` contains files of this engine.
    pub(crate) fn exists_in(dir: &Path) -> bool {
        [manifest::CURRENT_FILE, manifest::TABLES_DIR].iter().any(|name| dir.join(name).exists())
    }

    fn keyspace_prefix(&self, keyspace: KeyspaceId) -> Option<KeyspacePrefix> {
        self.tree.shared.areas.read().get(&keyspace).copied()
    }

    /// Flushes the tree's memtable, stalling first if compaction has fallen behind.
    fn flush(&self) -> Result<(), EngineError> {
        self.compactor.wait_for_l0_capacity();
        self.tree.flush()?;
        self.compactor.notify();
        Ok(())
    }

    fn stop_compactions(&self) {
        self.tree.shared.is_closing.store(true, Ordering::Relaxed);
        self.compactor.notify();
        // Ignore the result of the join: the compaction thread has already converted any panic into
        // an error and logged it.
        let _result = self.thread.lock().take().map(JoinHandle::join);
    }

    fn flush_if_memtable_full(&self) -> Result<(), EngineError> {
        let is_large = self.tree.lsm.active_memtable().size() >= self.max_memtable_bytes;
        if is_large { self.flush() } else { Ok(()) }
    }

    /// Reads a page of a partition.
    fn read_page(
        &self,
        area: KeyspacePrefix,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let mut page = Page { rows: Vec::<(Key, Bytes)>::new(), reached: None };
        if keys.is_empty() {
            return Ok(page);
        }
        let keys = layout::row_key_range(area, location.1, keys);
        let mut bytes = 0;
        for row in direction.iterate(self.tree.lsm.range(keys, LATEST_SEQNO, None)) {
            let (key, value) = row.into_inner().with_operation_context("scanning a partition")?;
            if page.rows.len() >= max_rows.max(1) || bytes >= MAX_PAGE_BYTES {
                page.reached = page.rows.last().map(|(key, _)| key.clone());
                break;
            }
            let Some(value) = self.tree.complete_row(&key, &value)? else { continue };
            bytes += value.len();
            page.rows.push((Key::new(&key[PREFIX_BYTES..]), value));
        }
        Ok(page)
    }

    fn delete_partition(
        &self,
        location: KeyspacePartition,
        max_rows: usize,
    ) -> Result<bool, EngineError> {
        let Some(area) = self.keyspace_prefix(location.0) else { return Ok(true) };
        let mut delete_cursor = self.delete_cursor.lock();
        self.tree.guard.write_and_mark_dirty("deleting a partition", || {
            let after = delete_cursor
                .take()
                .filter(|(cursor_location, _)| *cursor_location == location)
                .map(|(_, key)| key);
            let keys = KeyRange::above(after.as_ref());
            let page = self.read_page(area, location, &keys, Direction::Forward, max_rows)?;
            for (key, _) in &page.rows {
                self.tree.put(&layout::row_key(area, location.1, key.as_bytes()), None)?;
            }
            *delete_cursor = page.reached.map(|key| (location, key));
            self.flush_if_memtable_full()?;
            Ok(delete_cursor.is_none())
        })
    }
}

impl Engine for LsmEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let _create_guard = self.create_lock.lock();
        if self.keyspace_prefix(keyspace).is_some() {
            return Ok(());
        }
        self.tree.guard.write_and_mark_dirty("creating a keyspace", || {
            // Allocate the keyspace's key prefix and register it under the same lock. Otherwise a
            // compaction could see an allocated prefix that belongs to no keyspace, and treat its
            // rows as dropped.
            let mut areas = self.tree.shared.areas.write();
            let area = *areas.entry(keyspace).or_insert(self.tree.seqnos.next());
            // Release the `areas` lock before writing, to avoid a deadlock: a compaction locks
            // `areas` while it holds another lock that this write needs.
            drop(areas);
            self.tree.put_meta(&layout::keyspace_metadata_key(keyspace), area);
            Ok(())
        })
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.tree.shared.areas.read().keys().copied().collect()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        if self.keyspace_prefix(keyspace).is_none() {
            return Ok(());
        }
        self.tree.guard.write_and_mark_dirty("dropping a keyspace", || {
            self.tree.put_meta(&layout::keyspace_metadata_key(keyspace), None);
            // Flush to make the drop durable before removing the keyspace from the in-memory map of
            // key prefixes. Once it is removed from that map, compaction may discard its rows,
            // which is safe only if a crash can no longer bring the keyspace back.
            self.flush()?;
            self.tree.shared.areas.write().remove(&keyspace);
            self.compactor.notify_keyspace_dropped();
            Ok(())
        })
    }

    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        let mut delete_cursor = self.delete_cursor.lock();
        // Reset the cursor of any partition delete in progress. This batch may add rows whose keys
        // sort before the cursor, and the delete would otherwise miss them.
        *delete_cursor = None;
        self.tree.guard.write_and_mark_dirty("applying a batch", || {
            for RowChange { keyspace, partition, key, value } in batch {
                let unknown = EngineError::UnknownKeyspace { keyspace: *keyspace };
                let area = self.keyspace_prefix(*keyspace).ok_or(unknown)?;
                let key = layout::row_key(area, *partition, key.as_bytes());
                self.tree.put(&key, value.as_deref())?;
            }
            // Write the applied LSN after the rows, so that a flush can never persist the LSN
            // without the rows that it covers.
            if last_lsn > self.applied_lsn() {
                self.tree.put_meta(layout::APPLIED_KEY, last_lsn.0);
                self.applied.store(last_lsn.0, Ordering::Release);
            }
            self.flush_if_memtable_full()
        })
    }

    fn apply_as_table(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        // The lock also keeps other writers of rows out until the table is visible.
        let mut delete_cursor = self.delete_cursor.lock();
        *delete_cursor = None;
        self.tree.guard.write_and_mark_dirty("writing a table", || {
            let mut rows = Vec::with_capacity(batch.len());
            for RowChange { keyspace, partition, key, value } in batch {
                let unknown = EngineError::UnknownKeyspace { keyspace: *keyspace };
                let area = self.keyspace_prefix(*keyspace).ok_or(unknown)?;
                let key = layout::row_key(area, *partition, key.as_bytes());
                rows.extend(self.tree.prepare_table_row(key, value.as_deref())?);
            }
            rows.sort_by(|a, b| a.key.cmp(&b.key));
            self.compactor.wait_for_l0_capacity();
            self.tree.flush_with(&rows, (last_lsn > self.applied_lsn()).then_some(last_lsn))?;
            self.applied.fetch_max(last_lsn.0, Ordering::AcqRel);
            self.compactor.notify();
            Ok(())
        })
    }

    fn flush_plan(&self) -> FlushPlan {
        FlushPlan::parallel(usize::try_from(self.max_memtable_bytes).ok())
    }

    fn applied_lsn(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let Some(area) = self.keyspace_prefix(location.0) else { return Ok(None) };
        let key = layout::row_key(area, location.1, key.as_bytes());
        let read = || self.tree.get(&key);
        self.tree.row_cache.get_or_load(&key, || self.tree.guard.run_point_read(read))
    }

    fn is_dirty(&self) -> bool {
        self.tree.guard.is_dirty()
    }

    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool {
        let is_cached =
            |area| self.tree.row_cache.contains(&layout::row_key(area, location.1, key.as_bytes()));
        self.tree.guard.are_reads_slow() && !self.keyspace_prefix(location.0).is_none_or(is_cached)
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let Some(area) = self.keyspace_prefix(location.0) else { return Ok(Page::default()) };
        let scan = || self.read_page(area, location, keys, direction, max_rows);
        self.tree.guard.run_read_operation("scanning a partition", scan)
    }

    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        const OPERATION: &str = "seeking a partition";
        let Some(area) = self.keyspace_prefix(from.0) else { return Ok(None) };
        let start = layout::row_key(area, from.1, b"");
        let end = layout::row_key_range(area, PartitionId(u16::MAX), &KeyRange::default()).end;
        self.tree.guard.run_read_operation(OPERATION, || {
            let mut rows = self.tree.lsm.range(start..end, LATEST_SEQNO, None);
            let Some(row) = rows.next() else { return Ok(None) };
            let (key, _) = row.into_inner().with_operation_context(OPERATION)?;
            partition_at(&key, PREFIX_BYTES - size_of::<u16>()).map(Some)
        })
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        while !self.delete_partition(location, 256)? {}
        Ok(())
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.tree.guard.checkpoint(|| {
            let checkpoint = self.tree.describe_checkpoint(self.applied_lsn());
            self.flush().map(|()| checkpoint)
        })
    }

    fn verify_file(&self, below: u64) -> Result<Option<VerifiedFile>, EngineError> {
        let version = self.tree.lsm.current_version();
        let older = version.iter_tables().filter(|table| table.id() < below);
        let Some(newest) = older.max_by_key(|table| table.id()) else { return Ok(None) };
        self.tree.guard.run_read_operation("verifying a table", || table::verify(newest))?;
        Ok(Some(VerifiedFile { number: newest.id(), bytes: newest.metadata.file_size }))
    }

    fn check_truncation(&self) -> Result<(), EngineError> {
        self.tree.guard.run_write_operation("checking its files", || {
            self.tree.lsm.current_version().iter_tables().try_for_each(table::check_length)
        })
    }

    fn find_lost_file(&self) -> Option<PathBuf> {
        self.tree.find_lost_file().or_else(|| self.tree.guard.find_lost_file())
    }

    fn restore_lost_files(&self) -> io::Result<()> {
        self.tree.guard.reject_writes();
        self.stop_compactions();
        self.tree.guard.restore_lost_files()?;
        match self.tree.find_lost_file() {
            Some(_) => self.tree.files.lock().restore(&self.tree.dir),
            None => Ok(()),
        }
    }

    fn failure(&self) -> Option<&str> {
        self.tree.guard.failure()
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            kind: Some(EngineKind::Lsm),
            disk_bytes: self.tree.view.read().disk_bytes,
            checkpoints: self.tree.guard.checkpoint_count(),
            compactions: self.compactor.compactions.load(Ordering::Relaxed),
            compaction_shortfall_bytes: self.compactor.shortfall_bytes.load(Ordering::Relaxed),
            cache_hits: self.tree.row_cache.hits.load(Ordering::Relaxed),
            cache_misses: self.tree.row_cache.misses.load(Ordering::Relaxed),
            ..EngineStats::default()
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
