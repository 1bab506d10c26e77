//! Watches on strong keyspaces: streams of key changes, in the log order of each partition.
//!
//! A watch has a position in the Raft log of every partition that may contain its keys: the last
//! entry that it has seen. It polls a replica of each partition for the entries after that
//! position. The positions are its only state, so a client reconnect, a replica failure and a
//! partition move are all handled by sending the same request to another node.
//!
//! * [`history`]: the recently applied entries that a node retains in memory.
//! * [`feed`]: reads older entries from the change feed, if the keyspace has one.
//! * [`search`]: finds the position of a time.
//! * [`selector`]: chooses the replica to poll, and detects when entries are lost.
//! * [`delivery`]: divides the polled entries into messages.
//! * [`token`]: the encoding of the positions that a client holds.
//!
//! Invariant: within a partition, a watch either fails with an error or receives every applied
//! entry that changes its keys. It receives each such entry exactly once, in log order, and with
//! all of the entry's changes to those keys. There is no order across partitions.

pub mod delivery;
pub mod feed;
pub mod history;
pub mod search;
pub mod selector;
pub mod token;

use std::time::Duration;

use bytes::Bytes;

use crate::collection::ValueKind;
use crate::collection::summary::ReportedValue;
use crate::load::shares::UserId;
use crate::ring::{Partitioning, partition_ids};
use crate::shard::stored::StoredValue;
use crate::types::{Key, KeyspaceId, LogIndex, PartitionId, Revision, Row};

/// How long a replica holds a watch request open while waiting for a change, before it responds
/// with an empty page.
pub const WATCH_WAIT: Duration = Duration::from_secs(10);

/// The watched keys of a keyspace: one key, or all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySelection {
    /// A single key.
    Key(Key),
    /// All keys with this prefix. An empty prefix matches all keys.
    Prefix(Bytes),
}

/// The keyspace and the keys that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchTarget {
    /// The watched keyspace.
    pub keyspace: KeyspaceId,
    /// The watched keys.
    pub selection: KeySelection,
}

/// A change to one key: a put, a delete or an expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The key that changed.
    pub key: Key,
    /// The new value, or `None` if the key was deleted or has expired.
    pub value: Option<Bytes>,
    /// Whether the key was removed because its value expired.
    pub is_expired: bool,
    /// Whether `value` is the header of a collection.
    pub is_collection: bool,
}

/// The changes that one Raft log entry atomically made to watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEntry {
    /// The index of the log entry.
    pub index: LogIndex,
    /// The revision that the log entry assigned to every key that it changed.
    pub revision: Revision,
    /// The changes, ordered by keyspace and key. Empty only for a [marker](crate::shard::feed),
    /// which watches do not deliver.
    pub events: Vec<WatchEvent>,
}

/// A replica's response to a watch request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchPage {
    /// The changes after the watch's position, in order.
    Changed {
        /// The matching entries. Empty if the wait timed out.
        entries: Vec<WatchEntry>,
        /// The log index from which the watch continues. The page contains all matching entries up
        /// to this index. It is never lower than the position in the request.
        through: LogIndex,
    },
    /// The response to a [shared](WatchPoll::is_shared) poll whose values do not fit in one page or
    /// are no longer retained.
    KeysOnly {
        /// Every key that has changed after the poll's position, once.
        keys: Vec<Key>,
        /// The log index up to which the keys are complete.
        through: LogIndex,
    },
    /// The replica no longer retains all log entries after the watch's position, so it cannot serve
    /// the watch without a gap.
    Gone {
        /// The oldest position from which this replica can serve a watch. The replica has every
        /// change after this log index.
        oldest: LogIndex,
    },
}

/// A watch's request to a replica for the key changes after a given log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPoll {
    /// The keyspace and the keys to watch.
    pub target: WatchTarget,
    /// The watch's position: the index of the last Raft log entry that it has seen.
    pub after: LogIndex,
    /// The size at which the replica ends the page. The page still includes the first matching
    /// entry even if that entry is larger.
    pub max_bytes: u32,
    /// How long to wait if there are no changes yet.
    pub wait: Duration,
    /// The user whose share of the replica's waiting polls the poll uses.
    pub user: UserId,
    /// Whether the poll serves all watches of a node. Such a poll must not lag, so it may receive
    /// [`WatchPage::KeysOnly`], and is never served from the change feed.
    pub is_shared: bool,
}

impl WatchPoll {
    /// The position that requests an immediate, empty page with the replica's last applied index.
    pub const LATEST: LogIndex = LogIndex(u64::MAX);
}

impl KeySelection {
    /// Returns whether the selection includes the key.
    pub fn contains(&self, key: &Key) -> bool {
        match self {
            KeySelection::Key(selected) => selected == key,
            KeySelection::Prefix(prefix) => key.as_bytes().starts_with(prefix),
        }
    }

    /// Returns the partitions that may contain selected keys, in order.
    pub fn candidate_partitions(&self, partitioning: Partitioning) -> Vec<PartitionId> {
        let single = match self {
            KeySelection::Key(key) => Some(partitioning.partition_for_key(key)),
            KeySelection::Prefix(prefix) => partitioning.partition_for_prefix(prefix),
        };
        match single {
            Some(partition) => vec![partition],
            None => partition_ids(partitioning.partition_count()).collect(),
        }
    }

    /// Returns the key or the prefix.
    pub fn key_or_prefix(&self) -> &[u8] {
        match self {
            KeySelection::Key(key) => &key.0,
            KeySelection::Prefix(prefix) => prefix,
        }
    }
}

impl WatchEvent {
    /// Returns the event for a write of `stored` to `key`.
    fn new(key: Key, stored: StoredValue) -> WatchEvent {
        let is_expired = stored.value.is_none() && stored.expires_at.is_some();
        let is_collection = stored.kind == ValueKind::Collection;
        WatchEvent { key, value: stored.value, is_expired, is_collection }
    }

    /// Returns the new value in the form in which clients see it.
    pub fn reported_value(&self) -> ReportedValue {
        let kind = if self.is_collection { ValueKind::Collection } else { ValueKind::String };
        ReportedValue::new(kind, self.value.clone())
    }

    /// Converts a row written by the state machine into an event, with its keyspace and revision.
    /// Returns `None` for the state machine's internal rows.
    fn from_row(row: &Row) -> Option<(KeyspaceId, Revision, WatchEvent)> {
        if row.keyspace.is_internal() {
            return None;
        }
        let stored = StoredValue::from_record(&row.record)
            .expect("invariant: the state machine writes well-formed rows to user keyspaces");
        Some((row.keyspace, stored.modified, WatchEvent::new(row.key.clone(), stored)))
    }

    /// Returns the estimated size of the event in memory and on the wire, in bytes.
    pub(crate) fn estimated_size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 64;
        self.key.0.len() + self.value.as_ref().map_or(0, Bytes::len) + OVERHEAD_BYTES
    }
}

impl WatchEntry {
    /// Returns the estimated size of all events of the entry, in bytes.
    pub fn estimated_size_bytes(&self) -> usize {
        self.events.iter().map(WatchEvent::estimated_size_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_key_or_prefix_with_hash_tag_maps_to_one_partition() {
        let partitioning = Partitioning::new(16).expect("a power of two");
        let partitions = |selection: KeySelection| selection.candidate_partitions(partitioning);
        let prefix = |text: &'static str| KeySelection::Prefix(Bytes::from_static(text.as_bytes()));
        let expected = vec![partitioning.partition_for_key(&Key::from("cart:{42}:items"))];
        assert_eq!(partitions(KeySelection::Key(Key::from("cart:{42}:items"))), expected);
        assert_eq!(partitions(prefix("cart:{42}:")), expected);
        assert_eq!(partitions(prefix("{42}")), expected);
        for text in ["", "cart:", "cart:{", "cart:{42", "{}", "{}{42}"] {
            assert_eq!(partitions(prefix(text)).len(), 16, "{text:?}");
        }
    }

    #[test]
    fn selection_matches_prefix_or_exact_key() {
        let prefix = KeySelection::Prefix(Bytes::from_static(b"user:"));
        for (key, expected) in [("user:", true), ("user:1", true), ("user", false), ("u", false)] {
            assert_eq!(prefix.contains(&Key::from(key)), expected, "{key}");
        }
        assert!(KeySelection::Prefix(Bytes::new()).contains(&Key::from("any")));
        let key = KeySelection::Key(Key::from("user:"));
        assert!(key.contains(&Key::from("user:")) && !key.contains(&Key::from("user:1")));
    }
}
