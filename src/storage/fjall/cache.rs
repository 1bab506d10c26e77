//! The rows that are read most, each by itself.
//!
//! The library caches blocks of several rows, and finds a row there only by way of the filters and
//! indexes of all levels. Here a row takes its own room, and one look.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, GuardResult};

/// Memory that a row takes beside its key and value: its place in the cache, that of a row which
/// the cache remembers to have evicted, and the allocator's own.
const OVERHEAD_BYTES: u64 = 256;

/// A cache that never answers with a value which a finished write has replaced.
pub(super) struct RowCache {
    rows: Cache<Vec<u8>, Bytes, RowBytes>,
    pub(super) hits: AtomicU64,
    pub(super) misses: AtomicU64,
}

#[derive(Clone)]
struct RowBytes;

impl Weighter<Vec<u8>, Bytes> for RowBytes {
    fn weight(&self, key: &Vec<u8>, value: &Bytes) -> u64 {
        (key.len() + value.len()) as u64 + OVERHEAD_BYTES
    }
}

impl RowCache {
    pub(super) fn new(bytes: u64) -> Self {
        let rows = usize::try_from(bytes / (4 * OVERHEAD_BYTES)).unwrap_or(usize::MAX);
        let (hits, misses) = Default::default();
        RowCache { rows: Cache::with_weighter(rows, bytes, RowBytes), hits, misses }
    }

    /// The value of a key, from the cache or else by `read`. Waits for no other reader.
    pub(super) fn get<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        let cached = self.rows.get_value_or_guard(key, Some(Duration::ZERO));
        let count = if matches!(cached, GuardResult::Value(_)) { &self.hits } else { &self.misses };
        count.fetch_add(1, Ordering::Relaxed);
        match cached {
            GuardResult::Value(value) => Ok(Some(value)),
            GuardResult::Timeout => read(),
            GuardResult::Guard(place) => {
                let found = read()?;
                // A write during the read has taken the place away. The value is then not kept.
                let _kept = found.clone().map(|value| place.insert(value));
                Ok(found)
            }
        }
    }

    /// Whether [`RowCache::get`] would find the key now.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.rows.contains_key(key)
    }

    /// To be called after a key was written.
    pub(super) fn forget(&self, key: &[u8]) {
        self.rows.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(value: &'static str) -> Result<Option<Bytes>, ()> {
        Ok(Some(Bytes::from(value)))
    }

    #[test]
    fn a_row_is_read_once_until_it_is_written() {
        let cache = RowCache::new(1 << 20);
        assert_eq!(cache.get(b"k", || Err(())), Err(()));
        assert_eq!(cache.get(b"k", || found("old")), found("old"));
        assert_eq!(cache.get(b"k", || Err(())), found("old"));
        cache.forget(b"k");
        assert_eq!(cache.get(b"k", || found("new")), found("new"));
    }

    #[test]
    fn a_value_that_was_replaced_while_it_was_read_is_not_kept() {
        for is_read_meanwhile in [false, true] {
            let cache = RowCache::new(1 << 20);
            let overtaken = || {
                assert_eq!(cache.get(b"k", || found("old")), found("old"));
                cache.forget(b"k");
                if is_read_meanwhile {
                    assert_eq!(cache.get(b"k", || found("new")), found("new"));
                }
                found("old")
            };
            assert_eq!(cache.get(b"k", overtaken), found("old"));
            assert_eq!(cache.get(b"k", || found("new")), found("new"));
        }
    }
}
