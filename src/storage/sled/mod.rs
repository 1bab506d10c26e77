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
//! * `generations` avoids dropping full trees, for which sled reads all their pages into memory.
//! * `keyspace` splits large values into chunks.
//! * `verify` compares the rows with their `digests` before sled opens its file, and salvages a
//!   corrupt one. It reads the file through `log` and `pages`.
//! * `crate::engine::guard` converts panics into errors.
//! * `crate::record_codec` uses a checksum to detect any remaining corrupt row.
//!
//! Each keyspace has its own trees, as described in `layout`. Rows are inserted one at a time in
//! key order. With a million rows in sorted batches of 1,000, that takes 9 µs of CPU per row.
//! Unsorted inserts take 14 µs, and sled's own batches take 18–21 µs and block all readers.
//! `docs/internals/storage.md` compares this layout with others.
//!
//! The applied LSN, which records how much of the WAL the engine contains, is stored in the
//! checkpoint marker. After a crash, the rows since that checkpoint are merely applied again.
//!
//! Limitation: the files never shrink. Space freed by drops and deletes is reused for new rows
//! after later checkpoints.
//!
//! sled is flushed only at checkpoints, and never with `flush_async` (sled issue 1308). Issues 1351
//! and 1452 of sled describe the problems of its flush. Unfinished snapshots are removed before
//! sled opens, because it would report them as corruption. sled writes about eight bytes for each
//! byte of a small row.
//!
//! Purging a keyspace first grows the file, by up to about 40 MiB. After most rows have been
//! deleted, flushes can take several times as much CPU until the file is compacted.

mod catalog;
mod catalog_lock;
mod cleaner;
mod digests;
mod durability;
mod failure;
mod garbage;
mod generations;
mod keyspace;
mod layout;
mod log;
mod open;
mod pages;
mod verify;
mod watchdog;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ::sled::{Db, Tree};
use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};

use self::catalog::Catalog;
use self::catalog_lock::CatalogLock;
use self::cleaner::Cleaner;
use self::digests::{Digests, MAX_INTENT_ROWS};
use self::garbage::{GarbageLimit, GarbageMarker};
use self::generations::scope_key;
use self::log::TruncationDetector;
pub(crate) use self::verify::salvage;
use self::watchdog::Watchdog;
use crate::EngineKind;
use crate::engine::cache::RowCache;
use crate::engine::guard::{EngineGuard, ErrorContext};
use crate::engine::markers::DropScope;
use crate::engine::{Engine, EngineError, EngineStats, FlushPlan, RowChange};

/// An `Engine` backed by sled.
pub struct SledEngine {
    db: Db,
    /// The tree [`generations::GENERATIONS_TREE`].
    drops: Tree,
    catalog: CatalogLock<Catalog>,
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
        let mut catalog = self.catalog.write();
        if catalog.has_keyspace(keyspace) {
            return Ok(());
        }
        let id = catalog.generations.base(keyspace);
        let created = self.guard.write_and_mark_dirty("creating a keyspace", || {
            open::open_trees(&self.db, &self.row_cache, id, 0)
        })?;
        catalog.trees.insert(id, created);
        Ok(())
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        let catalog = self.catalog.read_ahead_of_writers();
        let stored = catalog.trees.keys().map(|id| id.keyspace);
        stored.filter(|keyspace| catalog.has_keyspace(*keyspace)).collect()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        const OPERATION: &str = "dropping a keyspace";
        let _exclusive = self.write_lock.write();
        let catalog = self.catalog.read();
        if !catalog.has_keyspace(keyspace) {
            return Ok(());
        }
        let _call = self.watchdog.track_call();
        self.guard.write_and_mark_dirty(OPERATION, || {
            let next = catalog.generations.first_unused(keyspace);
            self.record_drop((keyspace, None), next.generation)?;
            for partition in catalog.generations.dropped_partitions(keyspace) {
                let superseded = scope_key((keyspace, Some(partition)));
                self.drops.remove(superseded).with_operation_context(OPERATION)?;
            }
            drop(catalog);
            self.catalog.write().drop_keyspace(next);
            Ok(())
        })
    }

    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        let _shared = self.write_lock.read();
        let catalog = self.catalog.read();
        let _call = self.watchdog.track_call();
        self.guard.write_and_mark_dirty("applying a batch", || {
            self.write_rows(&catalog, batch)?;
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
        let catalog = self.catalog.read();
        let Some(trees) = catalog.trees_of(location) else { return Ok(None) };
        let row_key = layout::row_key(location.1, key);
        let found: Result<_, EngineError> =
            self.row_cache.get_or_load(&trees.cache_key(&row_key), || {
                let _call = self.watchdog.track_call();
                // Without unflushed changes, no call waits for a sync, and a lookup must not block.
                let may_block = self.guard.is_dirty();
                let value = self.guard.run_point_read(|| trees.get(&row_key))?;
                if may_block {
                    self.garbage_limit.record_read(value.iter().map(Bytes::len));
                }
                Ok(value)
            });
        found.inspect(|value| self.guard.reads.record_row(location, key, value.as_ref()))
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
        let Some(catalog) = self.catalog.try_read() else { return true };
        catalog.trees_of(location).is_some_and(|trees| {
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
        let catalog = self.catalog.read();
        let Some(trees) = catalog.trees_of(location) else { return Ok(Page::default()) };
        let _call = self.watchdog.track_call();
        // Without unflushed changes, no call waits for a sync.
        let may_block = self.guard.is_dirty();
        self.guard.run_read_operation("scanning a partition", || {
            let page = trees.scan(location.1, keys, direction, max_rows)?;
            self.guard.reads.record_page(location, &page);
            let sizes = page.rows.iter().map(|(key, value)| key.as_bytes().len() + value.len());
            if may_block {
                self.garbage_limit.record_read(sizes);
            }
            Ok(page)
        })
    }

    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        let catalog = self.catalog.read();
        let _call = self.watchdog.track_call();
        self.guard.run_read_operation("seeking a partition", || {
            let mut candidates = Vec::new();
            for trees in catalog.trees_in_use(from.0) {
                candidates.extend(trees.seek_partition(from.1)?);
            }
            Ok(candidates.into_iter().min())
        })
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        let (keyspace, partition) = location;
        let _exclusive = self.write_lock.write();
        let Some(old) = self.catalog.read().trees_of(location).cloned() else { return Ok(()) };
        let _call = self.watchdog.track_call();
        self.guard.write_and_mark_dirty("dropping a partition", || {
            if old.is_partition_empty(partition)? {
                return Ok(());
            }
            let next = self.catalog.read().generations.after_drop(location);
            self.record_drop((keyspace, Some(partition)), next.generation)?;
            let new = open::open_trees(&self.db, &self.row_cache, next, 0)?;
            self.catalog.write().drop_partition(partition, new);
            Ok(())
        })
    }

    fn needs_reclaim(&self) -> bool {
        self.catalog.read_ahead_of_writers().next_dropped().is_some()
    }

    fn reclaim(&self, max_rows: usize) -> Result<(), EngineError> {
        const OPERATION: &str = "deleting dropped rows";
        // This excludes drops and other calls of this method, but not the batches of a flush.
        let shared = self.write_lock.upgradable_read();
        let Some((trees, partition)) = self.catalog.read().next_dropped() else { return Ok(()) };
        let _call = self.watchdog.track_call();
        let sizes = self.guard.write_and_mark_dirty(OPERATION, || {
            let sizes = trees.delete_dropped_entries(partition, max_rows);
            let sizes = sizes.with_operation_context(OPERATION)?;
            cleaner::run_after_reclaim(&self.db, &sizes)?;
            if sizes.is_empty() {
                let _exclusive = RwLockUpgradableReadGuard::upgrade(shared);
                if partition.is_none() {
                    for prefix in [layout::ROWS_PREFIX, layout::CHUNKS_PREFIX] {
                        self.db
                            .drop_tree(trees.id.name(prefix))
                            .with_operation_context(OPERATION)?;
                    }
                }
                self.catalog.write().mark_reclaimed(trees.id, partition);
            }
            Ok(sizes)
        })?;
        self.garbage_limit.record_read(sizes.into_iter());
        Ok(())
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
            let checkpoint =
                digests.start_checkpoint(self.applied_lsn(), &self.catalog.read().generations);
            drop(digests);
            drop(exclusive);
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
        let catalog = self.catalog.read_ahead_of_writers();
        let stored_bytes = catalog.stored_bytes();
        EngineStats {
            kind: Some(EngineKind::Sled),
            stored_bytes: Some(stored_bytes),
            disk_bytes,
            reusable_bytes: reusable_bytes(disk_bytes, stored_bytes),
            reclaimable_bytes: catalog.unused_bytes(),
            min_reserve_bytes: MIN_RESERVE_BYTES,
            checkpoints: self.guard.checkpoint_count(),
            stalls: self.watchdog.stall_count(),
            cache_hits: self.row_cache.hits.load(Ordering::Relaxed),
            cache_misses: self.row_cache.misses.load(Ordering::Relaxed),
            read_bytes: self.guard.reads.get(),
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
    fn write_rows(&self, catalog: &Catalog, batch: &[RowChange]) -> Result<(), EngineError> {
        let mut changes: Vec<&RowChange> = batch.iter().rev().collect();
        changes.sort_by(|a, b| row_change_sort_key(a).cmp(&row_change_sort_key(b)));
        changes.dedup_by(|a, b| row_change_sort_key(a) == row_change_sort_key(b));
        let partitions =
            changes.chunk_by(|a, b| (a.keyspace, a.partition) == (b.keyspace, b.partition));
        for group in partitions.flat_map(|changes| changes.chunks(MAX_INTENT_ROWS)) {
            let keyspace = group[0].keyspace;
            let trees = catalog.trees_of((keyspace, group[0].partition));
            let trees = trees.ok_or(EngineError::UnknownKeyspace { keyspace })?;
            trees.write_rows(group, &self.digests, &self.next_generation)?;
        }
        let values = batch.iter().filter_map(|change| change.value.as_ref());
        let chunks: usize = values.map(|value| value.len() / layout::CHUNK_BYTES).sum();
        // Each thread keeps up to 64 replaced pages until it has enough to free them together.
        // Batches run on many threads, so hand this thread's pages over for collection now.
        ::sled::pin().flush();
        let disk_bytes = self.disk_bytes.load(Ordering::Relaxed);
        let stored_bytes = catalog.stored_bytes();
        self.cleaner.lock().run_after_batch(
            &self.db,
            batch.len() + chunks,
            disk_bytes,
            stored_bytes,
        )
    }

    /// Writes the record that starts a new generation. The caller holds `write_lock` exclusively.
    fn record_drop(&self, scope: DropScope, generation: u32) -> Result<(), EngineError> {
        let inserted = self.drops.insert(scope_key(scope), &generation.to_be_bytes());
        inserted.with_operation_context("recording a drop")?;
        self.digests.lock().clear(scope);
        Ok(())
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
