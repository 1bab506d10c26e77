//! Upper bounds on the keys in the frozen memtable and the engine.
//!
//! A restore loads ascending keys into a new keyspace, and checks that each is absent. These bounds
//! spare it a read from the engine, and an entry in the row cache, for every row.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, PartitionId};

use crate::memtable::Memtable;

/// Only this many bytes of a key are kept and compared, which limits the memory of a bound.
const PREFIX_BYTES: usize = 64;

/// The highest frozen key of each partition, in the keyspaces whose rows have all passed through
/// the memtables of this process.
pub(super) struct KeyBounds {
    /// The keyspaces that the engine had when it was opened.
    unbounded: BTreeSet<KeyspaceId>,
    highest: BTreeMap<KeyspaceId, BTreeMap<PartitionId, Key>>,
}

impl KeyBounds {
    pub(super) fn new(stored_keyspaces: BTreeSet<KeyspaceId>) -> KeyBounds {
        KeyBounds { unbounded: stored_keyspaces, highest: BTreeMap::new() }
    }

    /// Raises the bounds to cover a memtable that is being frozen.
    pub(super) fn cover(&mut self, frozen: &Memtable) {
        for ((keyspace, partition), key) in frozen.last_keys() {
            if self.is_bounded(keyspace) {
                let bound = self.highest.entry(keyspace).or_default().entry(partition).or_default();
                if prefix(&key) > bound.as_bytes() {
                    *bound = Key::new(prefix(&key));
                }
            }
        }
    }

    pub(super) fn remove_keyspace(&mut self, keyspace: KeyspaceId) {
        self.highest.remove(&keyspace);
    }

    /// Returns whether only the active memtable can have a row of `key`.
    pub(super) fn excludes(&self, (keyspace, partition): KeyspacePartition, key: &Key) -> bool {
        let bound = || self.highest.get(&keyspace)?.get(&partition);
        self.is_bounded(keyspace) && bound().is_none_or(|bound| prefix(key) > bound.as_bytes())
    }

    /// Some internal rows are written directly to the engine.
    fn is_bounded(&self, keyspace: KeyspaceId) -> bool {
        !keyspace.is_internal() && !self.unbounded.contains(&keyspace)
    }
}

fn prefix(key: &Key) -> &[u8] {
    &key.as_bytes()[..key.as_bytes().len().min(PREFIX_BYTES)]
}
