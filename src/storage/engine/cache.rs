//! A cache of frequently read rows, used by both on-disk engines.
//!
//! sled and `lsm-tree` have their own caches, but those hold whole pages or blocks, and cannot
//! report whether a read would need the disk. The row cache finds a row with a single lookup that
//! never blocks on I/O. It also remembers keys that have no row.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, GuardResult};

/// The memory that a cached row uses in addition to its key and value. This covers its cache entry,
/// a ghost entry (which the cache keeps to remember a recently evicted key), and allocator
/// overhead.
const OVERHEAD_BYTES: u64 = 256;

/// A row cache that never serves stale values. Once a write has completed, the cache no longer
/// returns the replaced value.
pub(crate) struct RowCache {
    rows: Cache<Vec<u8>, Option<Bytes>, RowWeighter>,
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
}

/// Computes the number of bytes that a cached row counts against the cache's capacity.
#[derive(Clone)]
struct RowWeighter;

impl Weighter<Vec<u8>, Option<Bytes>> for RowWeighter {
    fn weight(&self, key: &Vec<u8>, value: &Option<Bytes>) -> u64 {
        (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64 + OVERHEAD_BYTES
    }
}

impl RowCache {
    pub(crate) fn new(bytes: u64) -> Self {
        let rows = usize::try_from(bytes / (4 * OVERHEAD_BYTES)).unwrap_or(usize::MAX);
        let (hits, misses) = Default::default();
        RowCache { rows: Cache::with_weighter(rows, bytes, RowWeighter), hits, misses }
    }

    /// Returns the cached value of `key`, or loads it with `read`. Never waits for another reader.
    pub(crate) fn get_or_load<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        let cached = self.rows.get_value_or_guard(key, Some(Duration::ZERO));
        let counter =
            if matches!(cached, GuardResult::Value(_)) { &self.hits } else { &self.misses };
        counter.fetch_add(1, Ordering::Relaxed);
        match cached {
            GuardResult::Value(value) => Ok(value),
            // Another reader is loading this key. Read it directly instead of waiting.
            GuardResult::Timeout => read(),
            GuardResult::Guard(placeholder) => {
                let found = read()?;
                // A placeholder was reserved for the key before the read. Cache the value by
                // filling that placeholder. If a write invalidated the key during the read, the
                // placeholder is gone, so the insert fails and the stale value is not cached.
                let _inserted = placeholder.insert(found.clone());
                Ok(found)
            }
        }
    }

    /// Returns whether the value of `key`, or its absence, is currently cached.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.rows.contains_key(key)
    }

    /// Removes `key` from the cache. Must be called after every write to the key.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        self.rows.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn successful_read(value: &'static str) -> Result<Option<Bytes>, ()> {
        Ok(Some(Bytes::from(value)))
    }

    #[test]
    fn row_is_cached_until_invalidated() {
        let cache = RowCache::new(1 << 20);
        assert_eq!(cache.get_or_load(b"k", || Err(())), Err(()));
        assert_eq!(cache.get_or_load(b"k", || successful_read("old")), successful_read("old"));
        assert_eq!(cache.get_or_load(b"k", || Err(())), successful_read("old"));
        cache.invalidate(b"k");
        assert_eq!(cache.get_or_load(b"k", || successful_read("new")), successful_read("new"));
    }

    #[test]
    fn absence_is_cached_until_invalidated() {
        let cache = RowCache::new(1 << 20);
        assert_eq!(cache.get_or_load(b"k", || Ok::<_, ()>(None)), Ok(None));
        assert_eq!(cache.get_or_load(b"k", || Err(())), Ok(None));
        cache.invalidate(b"k");
        assert_eq!(cache.get_or_load(b"k", || successful_read("new")), successful_read("new"));
    }

    #[test]
    fn value_replaced_during_read_is_not_cached() {
        for has_concurrent_reader in [false, true] {
            let cache = RowCache::new(1 << 20);
            let racing_read = || {
                assert_eq!(
                    cache.get_or_load(b"k", || successful_read("old")),
                    successful_read("old")
                );
                cache.invalidate(b"k");
                if has_concurrent_reader {
                    assert_eq!(
                        cache.get_or_load(b"k", || successful_read("new")),
                        successful_read("new")
                    );
                }
                successful_read("old")
            };
            assert_eq!(cache.get_or_load(b"k", racing_read), successful_read("old"));
            assert_eq!(cache.get_or_load(b"k", || successful_read("new")), successful_read("new"));
        }
    }
}
