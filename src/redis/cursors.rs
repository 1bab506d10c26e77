//! The numeric cursors of `SCAN`.
//!
//! A scan continues after the last key of the previous page, but clients need a cursor that fits in
//! an integer. The cursor is therefore a hash of that key, and each node caches the keys of the
//! cursors that it has issued. Any other node requests the key from its peers. If none has it any
//! more, the key can still be found by listing keys until the hash matches.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use coterie_core::load::shares::{Shares, UserId};
use coterie_core::types::{Key, Sha256};
use coterie_node::broadcast::Directory;
use coterie_node::service::Node;
use parking_lot::Mutex;

use crate::channels::CURSOR_NAMESPACE;

/// Maximum number of cached cursors. When the cache is full, it evicts the oldest cursor of the
/// user who holds the most cursors.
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
    /// Each user's cursors, in insertion order. `shares` counts them.
    oldest_first: BTreeMap<UserId, VecDeque<u64>>,
    shares: Shares,
}

impl CachedCursors {
    fn evict_one(&mut self) {
        let Some(user) = self.shares.largest_user() else { return };
        if let Some(oldest) = self.oldest_first.get_mut(&user).and_then(VecDeque::pop_front) {
            self.keys.remove(&oldest);
            self.shares.remove(user, 1);
        }
        self.oldest_first.retain(|_, cursors| !cursors.is_empty());
    }
}

impl CursorCache {
    /// Creates a cache that the peers of `node` can read.
    pub(crate) fn new(node: &Node) -> Arc<CursorCache> {
        let cache = Arc::new(CursorCache::default());
        let directory: Weak<CursorCache> = Arc::downgrade(&cache);
        node.broadcasts.set_directory(CURSOR_NAMESPACE, directory);
        cache
    }

    /// Returns the cursor that continues after `key`, and caches it.
    pub(crate) fn issue(&self, user: UserId, key: &Key) -> u64 {
        let cursor = cursor_after(key);
        let mut cached = self.0.lock();
        if cached.keys.insert(cursor, key.clone()).is_none() {
            cached.oldest_first.entry(user).or_default().push_back(cursor);
            cached.shares.add(user, 1);
        }
        if cached.keys.len() > MAX_CURSORS {
            cached.evict_one();
        }
        cursor
    }

    /// Returns the key after which a cursor continues, if any reachable node has cached it.
    pub(crate) async fn find(&self, node: &Node, cursor: u64) -> Option<Key> {
        match self.cached_key(cursor) {
            None => {
                node.broadcasts.look_up(CURSOR_NAMESPACE, Key::new(&cursor.to_be_bytes())).await
            }
            cached => cached,
        }
    }

    fn cached_key(&self, cursor: u64) -> Option<Key> {
        self.0.lock().keys.get(&cursor).cloned()
    }
}

impl Directory for CursorCache {
    fn get(&self, name: &Key) -> Option<Key> {
        self.cached_key(u64::from_be_bytes(name.as_bytes().try_into().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_cursor_of_the_largest_user_is_evicted() {
        let cache = CursorCache::default();
        let other = cache.issue(UserId(2), &Key::from("other"));
        let key = |number: usize| Key::from(number.to_string());
        let issue = |number| cache.issue(UserId(1), &key(number));
        let cursors: Vec<u64> = (0..MAX_CURSORS).map(issue).collect();
        assert_eq!(cache.cached_key(other), Some(Key::from("other")));
        assert!(cursors.iter().all(|cursor| (1..1 << 53).contains(cursor)));
        assert_eq!(cache.cached_key(cursors[0]), None);
        assert_eq!(cache.cached_key(cursors[1]), Some(key(1)));
    }
}
