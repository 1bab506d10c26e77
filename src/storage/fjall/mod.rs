//! The engine for data that is larger than memory: fjall's log-structured merge (LSM) tree.
//!
//! It uses the tree (the crate `lsm-tree`) without fjall's journal, for the write-ahead log has
//! every row already. Changes go into the tree's table in memory. A checkpoint writes that table to
//! files, and a crash keeps all of it or nothing. So the engine always holds a prefix of what it
//! was fed, with the applied LSN that belongs to it.
//!
//! All keyspaces lie in one tree, as `layout` describes. `tree` opens and flushes it, `view` reads
//! single rows, and `cache` keeps those that are read most. `merging` keeps its files few and
//! small, by the estimate of `garbage`. `writeback` keeps new files from holding up the log.
//! Decision 0033 has the reasons.

mod cache;
mod garbage;
mod layout;
mod merging;
mod tree;
mod view;
mod writeback;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard as _, SeqNo};
use parking_lot::Mutex;

use self::layout::{Area, PREFIX_BYTES};
use self::merging::Merger;
use self::tree::Tree;
use crate::config::StorageOptions;
use crate::protocol::message::Page;
use crate::storage::engine::guard::During;
use crate::storage::engine::{Change, Engine, EngineError, EngineStats, PAGE_BYTES_MAX};
use crate::types::{Key, KeyspaceId, Lsn, Place};

/// Every read sees the newest version of a key, and merging keeps no other one.
const NEWEST: SeqNo = SeqNo::MAX;

/// An `Engine` in a directory of sorted tables.
pub struct FjallEngine {
    tree: Arc<Tree>,
    merger: Arc<Merger>,
    thread: Option<JoinHandle<()>>,
    applied: AtomicU64,
    /// The table in memory is flushed from this size on, whether or not a checkpoint comes.
    memtable_bytes_max: u64,
    /// Held while a keyspace is made, so that a second maker returns only once it is written.
    making: Mutex<()>,
    /// The partition that is being deleted, and the key up to which it is empty. Without it, each
    /// call would pass over the deletes of all calls before.
    deleted: Mutex<Option<(Place, Key)>>,
}

impl FjallEngine {
    /// Opens the engine in a directory, which is made if need be, and which no other process may
    /// use.
    ///
    /// # Errors
    /// `EngineError::Damaged` when the files contradict themselves; `EngineError::Failed` when the
    /// directory cannot be used for another reason (rights, a full disk, a later format).
    pub fn open(dir: &Path, options: &StorageOptions) -> Result<Self, EngineError> {
        let (tree, applied) = Tree::open(dir, options.engine_cache_bytes)?;
        let tree = Arc::new(tree);
        let merger = Arc::new(Merger::new(Arc::clone(&tree), options));
        let merging = Arc::clone(&merger);
        let thread =
            std::thread::Builder::new().name("merging".into()).spawn(move || merging.run());
        let thread = Some(thread.during("began to merge tables")?);
        let applied = AtomicU64::new(applied.0);
        let (making, deleted) = Default::default();
        // One table of the store fits, so that a checkpoint makes one file.
        let memtable_bytes_max = (options.memtable_bytes_max as u64).saturating_mul(2);
        Ok(FjallEngine { tree, merger, thread, applied, memtable_bytes_max, making, deleted })
    }

    /// Whether a directory has files of this engine.
    pub(crate) fn is_in(dir: &Path) -> bool {
        [tree::CURRENT_FILE, tree::TABLES_FOLDER].iter().any(|name| dir.join(name).exists())
    }

    fn area_of(&self, keyspace: KeyspaceId) -> Option<Area> {
        self.tree.live.areas.read().get(&keyspace).copied()
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.merger.wait_until_it_keeps_up();
        self.tree.flush()?;
        self.merger.call();
        Ok(())
    }

    fn flush_if_large(&self) -> Result<(), EngineError> {
        let is_large = self.tree.lsm.active_memtable().size() >= self.memtable_bytes_max;
        if is_large { self.flush() } else { Ok(()) }
    }

    /// A page of a partition above `after`. Each row has what `keep` keeps of its value.
    fn page<T>(
        &self,
        (area, place): (Area, Place),
        after: Option<&Key>,
        rows_max: usize,
        keep: impl Fn(&[u8]) -> T,
    ) -> Result<Page<T>, EngineError> {
        let keys = layout::keys_after(area, place.1, after.map(Key::as_bytes));
        let mut page = Page { rows: Vec::<(Key, T)>::new(), reached: None };
        let mut bytes = 0;
        for row in self.tree.lsm.range(keys, NEWEST, None) {
            let (key, value) = row.into_inner().during("scanned a partition")?;
            if page.rows.len() >= rows_max.max(1) || bytes >= PAGE_BYTES_MAX {
                page.reached = page.rows.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += value.len();
            page.rows.push((Key(Bytes::copy_from_slice(&key[PREFIX_BYTES..])), keep(&value)));
        }
        Ok(page)
    }
}

impl Engine for FjallEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let _making = self.making.lock();
        if self.area_of(keyspace).is_some() {
            return Ok(());
        }
        self.tree.guard.changing("made a keyspace", || {
            // No merge may see the number as given and the area as dead.
            let mut areas = self.tree.live.areas.write();
            let area = *areas.entry(keyspace).or_insert(self.tree.numbers.next());
            // A merge asks for the areas while it holds a lock that writing needs.
            drop(areas);
            self.tree.put_number(&layout::keyspace_key(keyspace), area);
            Ok(())
        })
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.tree.live.areas.read().keys().copied().collect()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        if self.area_of(keyspace).is_none() {
            return Ok(());
        }
        self.tree.guard.changing("dropped a keyspace", || {
            self.tree.put_number(&layout::keyspace_key(keyspace), None);
            // Merges may take the rows only once no crash can bring the keyspace back.
            self.flush()?;
            self.tree.live.areas.write().remove(&keyspace);
            self.merger.call_after_a_drop();
            Ok(())
        })
    }

    fn apply(&self, batch: &[Change], last_lsn: Lsn) -> Result<(), EngineError> {
        let mut deleted = self.deleted.lock();
        *deleted = None;
        self.tree.guard.changing("applied a batch", || {
            for Change { keyspace, partition, key, value } in batch {
                let unknown = EngineError::UnknownKeyspace { keyspace: *keyspace };
                let area = self.area_of(*keyspace).ok_or(unknown)?;
                let key = layout::row_key(area, *partition, key.as_bytes());
                self.tree.put(&key, value.as_deref())?;
            }
            if last_lsn > self.applied_lsn() {
                self.tree.put_number(layout::APPLIED_KEY, last_lsn.0);
                self.applied.store(last_lsn.0, Ordering::Release);
            }
            self.flush_if_large()
        })
    }

    fn applied_lsn(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn get(&self, place: Place, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let Some(area) = self.area_of(place.0) else { return Ok(None) };
        let key = layout::row_key(area, place.1, key.as_bytes());
        let read = || {
            let stored = self.tree.view.read().get(&key).during("read a row")?;
            Ok(stored.as_deref().map(Bytes::copy_from_slice))
        };
        self.tree.rows.get(&key, || self.tree.guard.reading_a_row(read))
    }

    fn is_unsettled(&self) -> bool {
        self.tree.guard.is_unsettled()
    }

    fn may_wait(&self, place: Place, key: &Key) -> bool {
        let is_cached = |area| self.tree.rows.has(&layout::row_key(area, place.1, key.as_bytes()));
        self.tree.guard.are_reads_slow() && !self.area_of(place.0).is_none_or(is_cached)
    }

    fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let Some(area) = self.area_of(place.0) else { return Ok(Page::default()) };
        let scan = || self.page((area, place), after, rows_max, Bytes::copy_from_slice);
        self.tree.guard.reading("scanned a partition", scan)
    }

    fn delete_partition(&self, place: Place, rows_max: usize) -> Result<bool, EngineError> {
        let Some(area) = self.area_of(place.0) else { return Ok(true) };
        let mut deleted = self.deleted.lock();
        self.tree.guard.changing("deleted a partition", || {
            let after = deleted.take().filter(|(of, _)| *of == place).map(|(_, key)| key);
            let page = self.page((area, place), after.as_ref(), rows_max, |_| ())?;
            for (key, ()) in &page.rows {
                self.tree.put(&layout::row_key(area, place.1, key.as_bytes()), None)?;
            }
            *deleted = page.reached.map(|key| (place, key));
            self.flush_if_large()?;
            Ok(deleted.is_none())
        })
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.tree.guard.checkpoint(self.applied_lsn(), || self.flush())
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            disk_bytes: self.tree.view.read().disk_bytes,
            checkpoints: self.tree.guard.checkpoints(),
            merges: self.merger.merges.load(Ordering::Relaxed),
            room_lacking_bytes: self.merger.room_lacking_bytes.load(Ordering::Relaxed),
            cache_hits: self.tree.rows.hits.load(Ordering::Relaxed),
            cache_misses: self.tree.rows.misses.load(Ordering::Relaxed),
            ..EngineStats::default()
        }
    }
}

impl Drop for FjallEngine {
    fn drop(&mut self) {
        self.tree.live.is_closing.store(true, Ordering::Relaxed);
        self.merger.call();
        // The thread's panics became errors, which it has logged.
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests;
