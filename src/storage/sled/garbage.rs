//! Limits the memory of pages that sled has evicted from its cache but cannot free yet.
//!
//! sled frees an evicted page only after all calls that were running at the time have returned.
//! While one call waits for a stalled disk, every page that other threads read therefore stays in
//! memory, regardless of the cache size. [`GarbageLimit`] makes those threads wait too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// The bytes that are read between two markers. Readers wait when they are two such windows ahead
/// of sled's garbage collection.
const WINDOW_BYTES: usize = 4 << 20;

/// The estimated size of a page of small rows. Even a read that finds nothing loads a page.
const PAGE_BYTES: usize = 4096;

/// The estimated memory that a row takes in a page, in addition to its key and value.
const ROW_OVERHEAD_BYTES: usize = 128;

/// How often a waiting reader checks whether sled has freed the garbage.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How many collections a reader attempts before it pauses. Each frees only a few pages.
const COLLECTIONS_PER_POLL: usize = 64;

/// A position in sled's queue of garbage, which sled frees in order.
pub(super) struct GarbageMarker(Arc<AtomicBool>);

impl GarbageMarker {
    /// Marks the current end of the queue.
    pub(super) fn enqueue() -> GarbageMarker {
        let freed = Arc::new(AtomicBool::new(false));
        let marker = GarbageMarker(Arc::clone(&freed));
        let guard = ::sled::pin();
        guard.defer(move || freed.store(true, Ordering::Release));
        guard.flush();
        marker
    }

    /// Frees some garbage, and returns whether all garbage before the marker has been freed.
    pub(super) fn collect(&self) -> bool {
        ::sled::pin().flush();
        self.0.load(Ordering::Acquire)
    }
}

/// Keeps readers from getting far ahead of sled's garbage collection.
#[derive(Default)]
pub(super) struct GarbageLimit {
    window: Mutex<Window>,
}

#[derive(Default)]
struct Window {
    start: Option<GarbageMarker>,
    read_bytes: usize,
}

impl GarbageLimit {
    /// Counts a finished read of rows with the given sizes. If that fills the window, blocks until
    /// the garbage from before the window is freed, which has normally happened long ago.
    #[allow(clippy::disallowed_methods, reason = "sled's garbage collection cannot be awaited")]
    pub(super) fn record_read(&self, row_sizes: impl Iterator<Item = usize>) {
        let bytes: usize = row_sizes.map(|size| size + ROW_OVERHEAD_BYTES).sum();
        self.record_bytes(PAGE_BYTES + bytes, || std::thread::sleep(POLL_INTERVAL));
    }

    fn record_bytes(&self, bytes: usize, mut pause: impl FnMut()) {
        let mut window = self.window.lock();
        window.read_bytes += bytes;
        if window.read_bytes < WINDOW_BYTES {
            return;
        }
        let is_freed = |marker: &GarbageMarker| (0..COLLECTIONS_PER_POLL).any(|_| marker.collect());
        // Keep the lock, so that the other readers wait as well.
        while !window.start.as_ref().is_none_or(is_freed) {
            pause();
        }
        *window = Window { start: Some(GarbageMarker::enqueue()), read_bytes: 0 };
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::listing::{Direction, KeyRange};
    use coterie_core::types::{Key, KeyspaceId, Lsn, PartitionId};

    use super::*;
    use crate::engine::{Engine, RowChange};
    use crate::sled::SledEngine;

    #[test]
    fn lookups_and_scans_of_a_dirty_engine_count_toward_the_limit() {
        const VALUE_BYTES: usize = 2 * PAGE_BYTES;
        let dir = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(&dir.path().join("engine"), 8 << 20).unwrap();
        let keyspace = KeyspaceId(5);
        let partition = PartitionId(7);
        let key = Key::from("k");
        let value = Some(Bytes::from(vec![1; VALUE_BYTES]));
        engine.create_keyspace(keyspace).unwrap();
        engine
            .apply(&[RowChange { keyspace, partition, key: key.clone(), value }], Lsn(1))
            .unwrap();
        let take_read_bytes = || std::mem::take(&mut engine.garbage_limit.window.lock().read_bytes);

        let location = (keyspace, partition);
        engine.get(location, &key).unwrap();
        assert!(take_read_bytes() > VALUE_BYTES);
        engine.scan_range(location, &KeyRange::default(), Direction::Forward, 10).unwrap();
        assert!(take_read_bytes() > VALUE_BYTES);
    }

    /// Fills the first window, and returns a call that keeps its garbage in memory.
    fn stall(limit: &GarbageLimit) -> ::sled::Guard {
        let call = ::sled::pin();
        limit.record_bytes(WINDOW_BYTES, || panic!("the first window needs no wait"));
        call
    }

    #[test]
    fn reader_waits_while_a_stalled_call_keeps_pages_in_memory() {
        let limit = GarbageLimit::default();
        let mut stalled_call = Some(stall(&limit));
        limit.record_bytes(WINDOW_BYTES / 2, || panic!("the window is not full"));
        let mut pauses = 0;
        limit.record_bytes(WINDOW_BYTES / 2, || {
            pauses += 1;
            stalled_call.take_if(|_| pauses == 2000);
            std::thread::yield_now();
        });
        assert!(stalled_call.is_none(), "the reader continued after {pauses} pauses");
    }
}
