//! Remembers when the keys of caches were last read, so that eviction can keep them.
//!
//! The table has a fixed size, and a key replaces any other in its slot. A frequently read key is
//! therefore almost always present, and a rarely read one may be forgotten.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::types::Key;
use crate::types::digest::murmur3_64;

/// The number of slots. The table takes 2 MiB.
const SLOTS: usize = 1 << 18;

/// The bits of a slot that hold a Unix time in milliseconds. The others are from the key's hash.
const TIME_MASK: u64 = (1 << 44) - 1;

/// The times of recent reads. All caches of a node share one table, so keys with the same name
/// share a time.
#[derive(Debug)]
pub struct RecentReads {
    slots: Box<[AtomicU64]>,
}

impl Default for RecentReads {
    fn default() -> RecentReads {
        RecentReads { slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl RecentReads {
    /// Records that `key` was read at the Unix time `time_ms`.
    pub fn record(&self, key: &Key, time_ms: u64) {
        let hash = murmur3_64(key.as_bytes());
        self.slot(hash).store(hash & !TIME_MASK | time_ms & TIME_MASK, Ordering::Relaxed);
    }

    /// Returns the Unix time at which `key` was last read, if it is still known.
    pub(crate) fn last_read_ms(&self, key: &Key) -> Option<u64> {
        let hash = murmur3_64(key.as_bytes());
        let slot = self.slot(hash).load(Ordering::Relaxed);
        (slot & !TIME_MASK == hash & !TIME_MASK).then_some(slot & TIME_MASK)
    }

    fn slot(&self, hash: u64) -> &AtomicU64 {
        &self.slots[hash as usize % SLOTS]
    }
}
