//! The default storage engine: sled 0.34.7, with workarounds for its durability and robustness
//! problems.
//!
//! Without the workarounds, flushed data may not survive a power loss, a bit flip makes sled panic
//! or silently drop rows, and large values go to files that sled never syncs. The workarounds are:
//!
//! * `durability` checks that the system call with which sled flushes has been replaced.
//! * `watchdog` detects calls that never return.
//! * `garbage` limits the memory that readers use while a call is stalled.
//! * `cleaner` makes sled reuse segments that are almost empty.
//! * `keyspace` splits large values into chunks.
//! * `verify` compares the rows with their `digests` before sled opens its file, and salvages a
//!   corrupt one. It reads the file through `log` and `pages`.
//! * `crate::engine::guard` converts panics into errors.
//! * `crate::record_codec` uses a checksum to detect any remaining corrupt row.
//!
//! Each keyspace has its own trees, as described in `layout`. Rows are inserted one at a time in
//! key order. With a million rows in sorted batches of 1,000, that takes 9 µs of CPU per row.
//! Unsorted inserts take 14 µs, and sled's own batches take 18–21 µs and block all readers.
//! Decision record 0003 compares this layout with others.
//!
//! The applied LSN, which records how much of the WAL the engine contains, is stored in the
//! checkpoint marker. After a crash, the rows since that checkpoint are merely applied again.
//!
//! Limitation: the files never shrink. Space freed by drops and deletes is reused for new rows
//! after later checkpoints.

mod cleaner;
mod digests;
mod durability;
mod failure;
mod garbage;
mod keyspace;
mod layout;
mod log;
mod open;
mod pages;
mod verify;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ::sled::{Db, Tree};
use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use parking_lot::{Mutex, RwLock};

use self::cleaner::Cleaner;
use self::digests::{Digests, MAX_INTENT_ROWS};
use self::garbage::{GarbageLimit, GarbageMarker};
use self::keyspace::KeyspaceTrees;
use self::log::TruncationDetector;
pub(crate) use self::verify::salvage;
use self::watchdog::Watchdog;
use crate::EngineKind;
use crate::engine::cache::RowCache;
use crate::engine::guard::{EngineGuard, ErrorContext};
use crate::engine::{Engine, EngineError, EngineStats, FlushPlan, RowChange, partition_at};

/// An `Engine` backed by sled.
pub struct SledEngine {
    db: Db,
    meta: Tree,
    keyspaces: RwLock<BTreeMap<KeyspaceId, KeyspaceTrees>>,
    row_cache: Arc<RowCache>,
    applied: AtomicU64,
    digests: Mutex<Digests>,
    /// Shared by the batches that are being applied, whose digests are ahead of their rows. All
    /// other users of `digests` hold it exclusively.
    write_lock: RwLock<()>,
    /// The next chunk generation, which is the unique ID that tags the chunks of one large value.
    next_generation: AtomicU64,
    guard: EngineGuard,
    truncation: Mutex<TruncationDetector>,
    garbage_limit: GarbageLimit,
    /// Locked while it runs, because concurrent writers would compete for the same page.
    cleaner: Mutex<Cleaner>,
    disk_bytes: AtomicU64,
    /// The watchdog that detects stalled sled calls. This field is declared last so that it is
    /// dropped last. Dropping the watchdog stops its thread. That thread holds a clone of the
    /// database, and the clone must not outlive the engine.
    watchdog: Watchdog,
}

/// Aborts the process because a sled call has been stalled for `waited`.
fn abort_on_stall(waited: Duration) {
    tracing::error!(
        waited_ms = waited.as_millis() as u64,
        "aborting the process because the storage engine is stalled and a flush did not unblock \
         it; restart the node, which replays the WAL and loses no data",
    );
    std::process::abort();
}

impl Engine for SledEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let mut keyspaces = self.keyspaces.write();
        if keyspaces.contains_key(&keyspace) {
            return Ok(());
        }
        let created = self.guard.write_and_mark_dirty("creating a keyspace", || {
            open::open_keyspace(&self.db, &self.meta, &self.row_cache, keyspace)
        })?;
        keyspaces.insert(keyspace, created);
        Ok(())
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.keyspaces.read().keys().copied().collect()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        // Unregister the keyspace first, so that the lock is not held during the slow drop of its
        // trees.
        let removed = self.keyspaces.write().remove(&keyspace);
        if removed.is_none() {
            return Ok(());
        }
        drop(removed);
        let _exclusive = self.write_lock.write();
        let mut digests = self.digests.lock();
        self.guard.write_and_mark_dirty("dropping a keyspace", || {
            digests.prepare_drop(keyspace)?;
            for prefix in [layout::ROWS_PREFIX, layout::CHUNKS_PREFIX] {
                let tree = layout::tree_name(prefix, keyspace);
                let dropped = self.garbage_limit.suspend_during(|| self.db.drop_tree(tree));
                dropped.with_operation_context("dropping a keyspace")?;
            }
            self.meta
                .remove(layout::stored_bytes_key(keyspace))
                .with_operation_context("dropping a keyspace")?;
            Ok(())
        })
    }

    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        let _shared = self.write_lock.read();
        let keyspaces = self.keyspaces.read();
        let _call = self.watchdog.track_call();
        self.guard.write_and_mark_dirty("applying a batch", || {
            self.write_rows(&keyspaces, batch)?;
            self.applied.fetch_max(last_lsn.0, Ordering::AcqRel);
            Ok(())
        })
    }

    fn flush_plan(&self) -> FlushPlan {
        FlushPlan::parallel(None)
    }

    fn applied_lsn(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&location.0) else { return Ok(None) };
        let row_key = layout::row_key(location.1, key);
        self.row_cache.get_or_load(&trees.cache_key(&row_key), || {
            let _call = self.watchdog.track_call();
            // Without unflushed changes, no call waits for a sync, and a lookup must not block.
            let may_block = self.guard.is_dirty();
            let value = self.guard.run_point_read(|| trees.get(&row_key))?;
            if may_block {
                self.garbage_limit.record_read(value.iter().map(Bytes::len));
            }
            Ok(value)
        })
    }

    fn is_dirty(&self) -> bool {
        self.guard.is_dirty()
    }

    /// Returns whether a read may block: when it misses the row cache, and either the engine has
    /// unflushed changes or recent reads were slow.
    ///
    /// sled can read an evicted page from its file only after that page has been made durable.
    /// While there are unflushed changes, a reader may therefore have to flush up to a whole
    /// segment itself. A reader also writes to sled's log when it finds a page that is due to be
    /// split or merged.
    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool {
        if !self.guard.is_dirty() && !self.guard.are_reads_slow() {
            return false;
        }
        // Do not wait for the lock, because creating a keyspace holds it during disk I/O.
        let Some(keyspaces) = self.keyspaces.try_read() else { return true };
        keyspaces.get(&location.0).is_some_and(|trees| {
            !self.row_cache.contains(&trees.cache_key(&layout::row_key(location.1, key)))
        })
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&location.0) else { return Ok(Page::default()) };
        let _call = self.watchdog.track_call();
        // Without unflushed changes, no call waits for a sync.
        let may_block = self.guard.is_dirty();
        self.guard.run_read_operation("scanning a partition", || {
            let page = trees.scan(location.1, keys, direction, max_rows)?;
            let sizes = page.rows.iter().map(|(key, value)| key.as_bytes().len() + value.len());
            if may_block {
                self.garbage_limit.record_read(sizes);
            }
            Ok(page)
        })
    }

    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        const OPERATION: &str = "seeking a partition";
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&from.0) else { return Ok(None) };
        let _call = self.watchdog.track_call();
        self.guard.run_read_operation(OPERATION, || {
            let (start, _) = layout::partition_key_range(from.1);
            let keys = (start, Bound::<Vec<u8>>::Unbounded);
            let Some(row) = trees.rows.range(keys).next() else { return Ok(None) };
            let (key, _) = row.with_operation_context(OPERATION)?;
            partition_at(&key, 0).map(Some)
        })
    }

    fn delete_partition(
        &self,
        location: KeyspacePartition,
        max_rows: usize,
    ) -> Result<bool, EngineError> {
        let _exclusive = self.write_lock.write();
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&location.0) else { return Ok(true) };
        let _call = self.watchdog.track_call();
        self.guard.write_and_mark_dirty("deleting a partition", || {
            let removals = trees.removals_of_first_rows(location, max_rows)?;
            self.write_rows(&keyspaces, &removals)?;
            trees.remove_orphaned_chunks(location.1, max_rows)
        })
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.guard.checkpoint(|| {
            // Capture the state before flushing, because batches that are applied during the flush
            // may not be made durable by it.
            let exclusive = self.write_lock.write();
            let mut digests = self.digests.lock();
            let _call = self.watchdog.track_call();
            // A batch that has failed in the meantime has left the digests ahead of the rows.
            self.guard.run_write_operation("writing a checkpoint", || {
                digests.forget_empty_partitions()
            })?;
            let checkpoint = digests.start_checkpoint(self.applied_lsn());
            drop(digests);
            drop(exclusive);
            // Persist the size counters in the same flush as the rows.
            for (keyspace, trees) in &*self.keyspaces.read() {
                let size_bytes = trees.stored_bytes().to_be_bytes();
                let result = self.meta.insert(layout::stored_bytes_key(*keyspace), &size_bytes);
                result.with_operation_context("writing the keyspace size")?;
            }
            self.db.flush().with_operation_context("flushing")?;
            self.check_truncation()?;
            collect_garbage();
            self.disk_bytes.store(self.db.size_on_disk().unwrap_or(0), Ordering::Relaxed);
            Ok(checkpoint)
        })
    }

    fn check_truncation(&self) -> Result<(), EngineError> {
        self.guard.run_write_operation("checking its files", || {
            if self.truncation.lock().is_truncated().with_operation_context("checking its files")? {
                let detail =
                    format!("the file `{}` was truncated or overwritten", layout::DATA_FILE);
                return Err(EngineError::Corrupt { detail });
            }
            Ok(())
        })
    }

    fn find_lost_file(&self) -> Option<PathBuf> {
        self.guard.find_lost_file()
    }

    fn restore_lost_files(&self) -> io::Result<()> {
        self.guard.reject_writes();
        // Wait for the batches in progress.
        let _exclusive = self.write_lock.write();
        self.guard.restore_lost_files()
    }

    fn failure(&self) -> Option<&str> {
        self.guard.failure()
    }

    fn stats(&self) -> EngineStats {
        let disk_bytes = self.disk_bytes.load(Ordering::Relaxed);
        let stored_bytes = self.keyspaces.read().values().map(KeyspaceTrees::stored_bytes).sum();
        EngineStats {
            kind: Some(EngineKind::Sled),
            stored_bytes: Some(stored_bytes),
            disk_bytes,
            reusable_bytes: reusable_bytes(disk_bytes, stored_bytes),
            min_reserve_bytes: MIN_RESERVE_BYTES,
            checkpoints: self.guard.checkpoint_count(),
            stalls: self.watchdog.stall_count(),
            cache_hits: self.row_cache.hits.load(Ordering::Relaxed),
            cache_misses: self.row_cache.misses.load(Ordering::Relaxed),
            ..EngineStats::default()
        }
    }
}

impl Drop for SledEngine {
    fn drop(&mut self) {
        if self.guard.failure().is_some() {
            // Dropping the sled database flushes it, which may hang or panic after the engine has
            // failed. Leak a reference so that it is never dropped. The process is about to exit
            // anyway.
            std::mem::forget(self.db.clone());
        }
    }
}

impl SledEngine {
    /// Writes a batch of row changes in key order. If a key changes more than once, only its last
    /// change is written.
    ///
    /// The sort is stable, so the last change to a key stays ahead of the earlier ones. It costs
    /// almost nothing for the batches of a memtable flush, which are already sorted.
    fn write_rows(
        &self,
        keyspaces: &BTreeMap<KeyspaceId, KeyspaceTrees>,
        batch: &[RowChange],
    ) -> Result<(), EngineError> {
        let mut changes: Vec<&RowChange> = batch.iter().rev().collect();
        changes.sort_by(|a, b| row_change_sort_key(a).cmp(&row_change_sort_key(b)));
        changes.dedup_by(|a, b| row_change_sort_key(a) == row_change_sort_key(b));
        let partitions =
            changes.chunk_by(|a, b| (a.keyspace, a.partition) == (b.keyspace, b.partition));
        for group in partitions.flat_map(|changes| changes.chunks(MAX_INTENT_ROWS)) {
            let keyspace = group[0].keyspace;
            let trees =
                keyspaces.get(&keyspace).ok_or(EngineError::UnknownKeyspace { keyspace })?;
            trees.write_rows(group, &self.digests, &self.next_generation)?;
        }
        // Each thread keeps up to 64 replaced pages until it has enough to free them together.
        // Batches run on many threads, so hand this thread's pages over for collection now.
        ::sled::pin().flush();
        let disk_bytes = self.disk_bytes.load(Ordering::Relaxed);
        let stored_bytes = keyspaces.values().map(KeyspaceTrees::stored_bytes).sum();
        self.cleaner.lock().run_after_batch(&self.db, batch, disk_bytes, stored_bytes)
    }
}

/// The maximum time that a checkpoint spends running sled's garbage collection.
///
/// A limit is needed because freeing pages gets slower the more there are, and a sled call on
/// another thread can hold up collection. The next checkpoint continues any remaining work.
const MAX_GC_TIME: Duration = Duration::from_millis(250);

/// The space in sled's file that is never reusable: the segment that is being written, and the two
/// before it. sled frees a segment only when its log has moved two segments past the last change.
const LOG_TAIL_BYTES: u64 = 3 * layout::SEGMENT_BYTES as u64;

/// The upper bound on the estimated size of segments that are empty but not yet reusable, excluding
/// [`LOG_TAIL_BYTES`].
const MAX_PENDING_GARBAGE_BYTES: u64 = 40 << 20;

/// Runs sled's pending garbage collection, for at most `MAX_GC_TIME`. Every checkpoint calls this.
///
/// sled can reuse a segment of its file once all pages in it have been replaced or dropped.
/// However, it queues such cleanup as deferred tasks, runs them in order, and runs only a few on
/// each call. Without this function, a long queue delays reuse: after 300 MB of small rows were
/// dropped, a workload of a few large rows grew the file by 880 MB before any space was reused.
#[allow(clippy::disallowed_methods, reason = "the clock limits work that is not simulated")]
fn collect_garbage() {
    let marker = GarbageMarker::enqueue();
    let started = Instant::now();
    while !marker.collect() && started.elapsed() < MAX_GC_TIME {}
}

/// The minimum amount of disk space that a node must keep free when it uses sled.
///
/// It covers the two 8 MiB segments that sled may have buffered in memory. With less free space,
/// the node checkpoints sled after every batch, so that nothing stays buffered.
///
/// Deletes stop at half of the reserve. The other half must absorb a flush of large values, which
/// can take 20 MiB more than estimated.
const MIN_RESERVE_BYTES: u64 = 64 << 20;

/// Returns a lower bound on the space in sled's file that new rows can use before the file grows.
///
/// sled compacts a segment only once it is half empty, so the estimate assumes that live rows
/// occupy twice their size. Segments that are not yet reusable result from rewriting live rows, so
/// the margin for them scales with the stored data. In a small file, a fixed margin would hide all
/// the space freed by dropping a keyspace.
fn reusable_bytes(disk_bytes: u64, stored_bytes: u64) -> u64 {
    let margin = LOG_TAIL_BYTES + stored_bytes.min(MAX_PENDING_GARBAGE_BYTES);
    disk_bytes.saturating_sub(stored_bytes.saturating_mul(2)).saturating_sub(margin)
}

fn row_change_sort_key(change: &RowChange) -> (KeyspacePartition, &Key) {
    ((change.keyspace, change.partition), &change.key)
}

#[cfg(test)]
mod tests;
