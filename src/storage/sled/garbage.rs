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

/// Limits the wait for each window to about a second. Dropping a large keyspace is one long sled
/// call, and the watchdog would abort the process if a reader waited for all of it.
const MAX_POLLS: usize = 1000;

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
pub(super) struct GarbageLimit(Mutex<Window>);

#[derive(Default)]
struct Window {
    start: Option<GarbageMarker>,
    read_bytes: usize,
}

impl GarbageLimit {
    /// Counts a finished read of rows with the given sizes. If that fills the window, blocks until
    /// the garbage from before the window is freed, which has normally happened long ago. The wait
    /// is limited by [`MAX_POLLS`].
    #[allow(clippy::disallowed_methods, reason = "sled's garbage collection cannot be awaited")]
    pub(super) fn record_read(&self, row_sizes: impl Iterator<Item = usize>) {
        let bytes: usize = row_sizes.map(|size| size + ROW_OVERHEAD_BYTES).sum();
        self.record_bytes(PAGE_BYTES + bytes, || std::thread::sleep(POLL_INTERVAL));
    }

    fn record_bytes(&self, bytes: usize, mut pause: impl FnMut()) {
        let mut window = self.0.lock();
        window.read_bytes += bytes;
        if window.read_bytes < WINDOW_BYTES {
            return;
        }
        // Keep the lock, so that the other readers wait as well.
        for _ in 0..MAX_POLLS {
            if window.start.as_ref().is_none_or(GarbageMarker::collect) {
                break;
            }
            pause();
        }
        *window = Window { start: Some(GarbageMarker::enqueue()), read_bytes: 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_waits_while_a_stalled_call_keeps_pages_in_memory() {
        let limit = GarbageLimit::default();
        let _stalled_call = ::sled::pin();
        let pauses = [WINDOW_BYTES, WINDOW_BYTES / 2, WINDOW_BYTES / 2].map(|bytes| {
            let mut count = 0;
            limit.record_bytes(bytes, || count += 1);
            count
        });
        assert_eq!(pauses, [0, 0, MAX_POLLS]);
    }
}
