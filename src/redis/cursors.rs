//! The numeric cursors of `SCAN`.
//!
//! A scan continues after the last key of the previous page, but clients need a cursor that fits in
//! an integer. The cursor is therefore a hash of that key, and each node caches the keys of the
//! cursors that it has issued. Any other node can find the key by listing keys until the hash
//! matches.

use std::collections::{BTreeMap, VecDeque};

use coterie_core::types::{Key, Sha256};
use parking_lot::Mutex;

/// Maximum number of cached cursors. The oldest are evicted first.
const MAX_CURSORS: usize = 4096;

/// Returns the cursor that continues after `key`. It is not 0, which starts and ends a scan, and it
/// is below 2^53, because some client languages cannot represent larger integers exactly.
pub(crate) fn cursor_after(key: &Key) -> u64 {
    let hash = Sha256::digest(key.as_bytes()).0;
    let leading = hash.first_chunk().copied().unwrap_or_default();
    (u64::from_le_bytes(leading) >> 12) + 1
}

/// The keys of the most recent cursors. All connections share them, because a client with a
/// connection pool may continue a scan on another connection.
#[derive(Debug, Default)]
pub(crate) struct CursorCache(Mutex<CachedCursors>);

#[derive(Debug, Default)]
struct CachedCursors {
    keys: BTreeMap<u64, Key>,
    oldest_first: VecDeque<u64>,
}

impl CursorCache {
    /// Returns the cursor that continues after `key`, and caches it.
    pub(crate) fn issue(&self, key: &Key) -> u64 {
        let cursor = cursor_after(key);
        let mut cached = self.0.lock();
        if cached.keys.insert(cursor, key.clone()).is_none() {
            cached.oldest_first.push_back(cursor);
        }
        if cached.keys.len() > MAX_CURSORS
            && let Some(oldest) = cached.oldest_first.pop_front()
        {
            cached.keys.remove(&oldest);
        }
        cursor
    }

    /// Returns the key after which a cursor continues, if it is cached.
    pub(crate) fn get(&self, cursor: u64) -> Option<Key> {
        self.0.lock().keys.get(&cursor).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_cursor_is_evicted() {
        let cache = CursorCache::default();
        let key = |number: usize| Key::from(number.to_string());
        let cursors: Vec<u64> = (0..=MAX_CURSORS).map(|number| cache.issue(&key(number))).collect();
        assert!(cursors.iter().all(|cursor| (1..1 << 53).contains(cursor)));
        assert_eq!(cache.get(cursors[0]), None);
        assert_eq!(cache.get(cursors[1]), Some(key(1)));
    }
}
