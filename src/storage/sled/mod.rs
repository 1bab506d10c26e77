//! The default engine: sled 0.34.7, held so that it keeps what it promises.
//!
//! As shipped, sled's flush survives no power loss, a flipped bit makes it panic or drop rows in
//! silence, and large values go to files that it never syncs. What is done about each:
//! `durability` replaces the system call beneath its flush; `watch` notices calls that never
//! return; `keyspace` cuts large values up; and `crate::storage::engine::guard` turns its panics
//! into errors and tells of rows that a shortened log took along. A row that is still wrong fails
//! the checksum of `crate::storage::record_codec`.
//!
//! One tree per keyspace, in the layout that `layout` describes. Rows are inserted one by one in
//! key order: measured on a million rows in sorted slices of 1,000, that takes 9 CPU-µs a row,
//! unsorted 14, and sled's own batches 18–21 while they lock all readers out.
//!
//! The applied LSN is written after the rows that it covers. sled recovers a prefix of its log, so
//! it never claims more than is there; being lower than need be only means that rows are applied
//! again.
//!
//! Caveat: the files keep their high-water mark. What was dropped or deleted is room for new rows,
//! from the next checkpoints on.

mod durability;
mod failure;
mod keyspace;
mod layout;
mod open;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ::sled::{Db, Tree};
use bytes::Bytes;
use parking_lot::RwLock;

use self::keyspace::Keyspace;
use self::watch::Watch;
use crate::protocol::message::Page;
use crate::storage::engine::guard::{During, Guard};
use crate::storage::engine::{Change, Engine, EngineError, EngineStats};
use crate::types::{Key, KeyspaceId, Lsn, Place};

/// An `Engine` in a directory of files.
pub struct SledEngine {
    db: Db,
    meta: Tree,
    keyspaces: RwLock<BTreeMap<KeyspaceId, Keyspace>>,
    applied: AtomicU64,
    next_generation: AtomicU64,
    guard: Guard,
    disk_bytes: AtomicU64,
    /// Of this thread's clone of the database nothing must be left behind, so it goes last.
    watch: Watch,
}

/// Ends the process, as a call of sled has not returned for so long.
fn give_up(waited: Duration) {
    tracing::error!(
        waited_ms = waited.as_millis() as u64,
        "the storage engine stands still: a call has not returned, and flushing did not help. \
         This process ends; started again, it replays its log and loses nothing",
    );
    std::process::abort();
}

impl Engine for SledEngine {
    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        let mut keyspaces = self.keyspaces.write();
        if keyspaces.contains_key(&keyspace) {
            return Ok(());
        }
        let made = self
            .guard
            .changing("made a keyspace", || open::open_keyspace(&self.db, &self.meta, keyspace))?;
        keyspaces.insert(keyspace, made);
        Ok(())
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.keyspaces.read().keys().copied().collect()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        // From here on nobody reaches its trees, and dropping them takes a while: the lock that
        // everyone else needs is not held meanwhile.
        let known = self.keyspaces.write().remove(&keyspace);
        if known.is_none() {
            return Ok(());
        }
        drop(known);
        self.guard.changing("dropped a keyspace", || {
            for prefix in [layout::ROWS, layout::CHUNKS] {
                let tree = layout::tree_name(prefix, keyspace);
                self.db.drop_tree(tree).during("dropped a keyspace")?;
            }
            self.meta.remove(layout::held_key(keyspace)).during("dropped a keyspace")?;
            Ok(())
        })
    }

    fn apply(&self, batch: &[Change], last_lsn: Lsn) -> Result<(), EngineError> {
        let keyspaces = self.keyspaces.read();
        let _call = self.watch.enter();
        self.guard.changing("applied a batch", || {
            self.write_rows(&keyspaces, batch)?;
            self.note_applied(last_lsn)
        })
    }

    fn applied_lsn(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn get(&self, place: Place, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&place.0) else { return Ok(None) };
        let _call = self.watch.enter();
        self.guard.reading_a_row(|| trees.get(&layout::row_key(place.1, key)))
    }

    fn is_unsettled(&self) -> bool {
        self.guard.is_unsettled()
    }

    /// sled reads a page from its file if it has let go of it, and only once the file has all of
    /// it for good: the reader itself then flushes what is written so far, up to a whole segment.
    fn may_wait(&self, _: Place, _: &Key) -> bool {
        self.guard.is_unsettled() || self.guard.are_reads_slow()
    }

    fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&place.0) else { return Ok(Page::default()) };
        let _call = self.watch.enter();
        self.guard.reading("scanned a partition", || trees.scan(place.1, after, rows_max))
    }

    fn delete_partition(&self, place: Place, rows_max: usize) -> Result<bool, EngineError> {
        let keyspaces = self.keyspaces.read();
        let Some(trees) = keyspaces.get(&place.0) else { return Ok(true) };
        let _call = self.watch.enter();
        self.guard.changing("deleted a partition", || trees.delete_partition(place.1, rows_max))
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        let covered = self.applied_lsn();
        let _call = self.watch.enter();
        self.guard.checkpoint(covered, || {
            for (keyspace, trees) in &*self.keyspaces.read() {
                let held = trees.held_bytes().to_be_bytes();
                let noted = self.meta.insert(layout::held_key(*keyspace), &held);
                noted.during("noted how much it holds")?;
            }
            self.db.flush().during("flushed")?;
            let_go_of_garbage();
            self.disk_bytes.store(self.db.size_on_disk().unwrap_or(0), Ordering::Relaxed);
            Ok(())
        })
    }

    fn stats(&self) -> EngineStats {
        let disk_bytes = self.disk_bytes.load(Ordering::Relaxed);
        let held_bytes = self.keyspaces.read().values().map(Keyspace::held_bytes).sum();
        EngineStats {
            disk_bytes,
            reusable_bytes: reusable_bytes(disk_bytes, held_bytes),
            reserve_bytes_min: RESERVE_BYTES_MIN,
            checkpoints: self.guard.checkpoints(),
            nudges: self.watch.nudges(),
            ..EngineStats::default()
        }
    }
}

impl Drop for SledEngine {
    fn drop(&mut self) {
        if self.guard.is_failed() {
            // Dropping sled flushes it, which may hang or panic after a failure. One reference
            // that is never dropped prevents that; the process is about to end anyway.
            std::mem::forget(self.db.clone());
        }
    }
}

impl SledEngine {
    /// Writes the last change of every key, in the order of the trees. The sort is stable, and
    /// nearly free for the sorted batches that it is given.
    fn write_rows(
        &self,
        keyspaces: &BTreeMap<KeyspaceId, Keyspace>,
        batch: &[Change],
    ) -> Result<(), EngineError> {
        let mut changes: Vec<&Change> = batch.iter().collect();
        changes.sort_by(|a, b| slot(a).cmp(&slot(b)));
        for (at, change) in changes.iter().enumerate() {
            if changes.get(at + 1).is_none_or(|next| slot(next) != slot(change)) {
                let keyspace = change.keyspace;
                let trees = keyspaces.get(&keyspace);
                let trees = trees.ok_or(EngineError::UnknownKeyspace { keyspace })?;
                trees.write(change, &self.next_generation)?;
            }
        }
        Ok(())
    }

    fn note_applied(&self, last_lsn: Lsn) -> Result<(), EngineError> {
        if last_lsn > self.applied_lsn() {
            let stored = self.meta.insert(layout::APPLIED_KEY, &last_lsn.0.to_be_bytes());
            stored.during("noted what was applied")?;
            self.applied.store(last_lsn.0, Ordering::Release);
        }
        Ok(())
    }
}

/// How long a checkpoint frees garbage at most. Each dropped page takes longer the more there are,
/// and a call of another thread may stand in the way; the next checkpoint goes on.
const GARBAGE_TIME_MAX: Duration = Duration::from_millis(250);

/// Bytes of the segments that are not used again yet although they may be empty.
const SEGMENTS_IN_USE_BYTES: u64 = 64 << 20;

/// Frees what sled has left to be freed by now, or a part of it.
///
/// sled's file consists of segments, and one whose pages were all replaced or dropped is written
/// anew. But it learns that a segment is so only behind all the garbage that its calls have left to
/// be freed, some of it at each later call: after 300 MB of small rows were dropped, and with few
/// large ones coming, the file grew by 880 MB before any of it was used again. So garbage is freed
/// at each checkpoint.
#[allow(clippy::disallowed_methods, reason = "bounds work that no simulation does")]
fn let_go_of_garbage() {
    let freed = Arc::new(AtomicBool::new(false));
    let last = Arc::clone(&freed);
    let guard = ::sled::pin();
    // Garbage is freed in the order in which it came.
    guard.defer(move || last.store(true, Ordering::Release));
    guard.flush();
    drop(guard);
    let began = Instant::now();
    while !freed.load(Ordering::Acquire) && began.elapsed() < GARBAGE_TIME_MAX {
        ::sled::pin().flush();
    }
}

/// Feeding stops at half of the disk's reserve. sled may then have two segments of 8 MiB in its
/// buffers, which the free bytes of the disk do not show yet.
const RESERVE_BYTES_MIN: u64 = 32 << 20;

/// How much of a file new rows can take before it grows, at least: sled moves the rest of a segment
/// elsewhere once half of it is empty, so that its rows take up to twice their bytes.
fn reusable_bytes(disk_bytes: u64, held_bytes: u64) -> u64 {
    let in_use = held_bytes.saturating_mul(2) + SEGMENTS_IN_USE_BYTES;
    disk_bytes.saturating_sub(in_use)
}

fn slot(change: &Change) -> (Place, &Key) {
    ((change.keyspace, change.partition), &change.key)
}

#[cfg(test)]
mod tests;
