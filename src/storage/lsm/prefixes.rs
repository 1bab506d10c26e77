//! The key prefixes that determine which rows of a tree are live.
//!
//! A drop only removes or replaces a prefix. Rows under any other prefix are garbage.

use std::collections::BTreeMap;

use coterie_core::codec::codec_structs;
use coterie_core::types::{KeyspaceId, KeyspacePartition};

use super::layout::{self, KeyspacePrefix, META_PREFIX};

/// The prefixes that are in use in one tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Prefixes {
    pub(crate) keyspaces: BTreeMap<KeyspaceId, KeyspacePrefix>,
    /// The partitions that have been dropped. Each drop starts a generation with its own prefix.
    pub(crate) partitions: BTreeMap<KeyspacePartition, KeyspacePrefix>,
}

/// The state of a tree after a flush. The checkpoint marker has a copy for each tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TreeCheckpoint {
    /// All lower sequence numbers and prefixes are durable.
    pub(crate) next_seqno: u64,
    pub(crate) prefixes: Prefixes,
}

codec_structs! {
    Prefixes { keyspaces, partitions }
    TreeCheckpoint { next_seqno, prefixes }
}

impl Prefixes {
    /// Returns the prefix of a partition's live rows.
    pub(super) fn get(&self, location: KeyspacePartition) -> Option<KeyspacePrefix> {
        let of_keyspace = self.keyspaces.get(&location.0)?;
        Some(*self.partitions.get(&location).unwrap_or(of_keyspace))
    }

    /// Applies the write or removal of a metadata key. Ignores keys that hold no prefix.
    pub(super) fn apply_entry(&mut self, key: &[u8], prefix: Option<KeyspacePrefix>) {
        if let Some(keyspace) = layout::parse_keyspace_metadata_key(key) {
            self.keyspaces.remove(&keyspace);
            self.keyspaces.extend(prefix.map(|prefix| (keyspace, prefix)));
        } else if let Some(location) = layout::parse_partition_metadata_key(key) {
            self.partitions.remove(&location);
            self.partitions.extend(prefix.map(|prefix| (location, prefix)));
        }
    }

    pub(super) fn owners(&self) -> PrefixOwners {
        let keyspaces = self.keyspaces.iter().map(|(keyspace, prefix)| (*prefix, *keyspace));
        let partitions = self.partitions.iter().map(|(location, prefix)| (*prefix, location.0));
        PrefixOwners { keyspaces: keyspaces.chain(partitions).collect(), prefixes: self.clone() }
    }
}

/// The inverse of [`Prefixes`].
#[derive(Default)]
pub(super) struct PrefixOwners {
    pub(super) keyspaces: BTreeMap<KeyspacePrefix, KeyspaceId>,
    prefixes: Prefixes,
}

impl PrefixOwners {
    /// Returns the partition of a live row or chunk.
    pub(super) fn locate(&self, key: &[u8]) -> Option<KeyspacePartition> {
        let prefix = layout::parse_keyspace_prefix(key)?;
        let location = (*self.keyspaces.get(&prefix)?, layout::parse_partition(key)?);
        (self.prefixes.get(location) == Some(prefix)).then_some(location)
    }
}

/// The keys whose drop is durable. Others must be kept, because a crash could make them live again.
pub(super) struct DroppedKeys {
    owners: PrefixOwners,
    next_prefix: KeyspacePrefix,
}

impl DroppedKeys {
    pub(super) fn new(durable: &TreeCheckpoint) -> DroppedKeys {
        DroppedKeys { owners: durable.prefixes.owners(), next_prefix: durable.next_seqno }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let is_known = |prefix| prefix != META_PREFIX && prefix < self.next_prefix;
        layout::parse_keyspace_prefix(key).is_some_and(is_known)
            && self.owners.locate(key).is_none()
    }

    /// Returns `true` only if all keys from `first` through `last` are dropped.
    pub(super) fn contains_range(&self, first: &[u8], last: &[u8]) -> bool {
        let is_in_use = layout::parse_keyspace_prefix(first)
            .is_some_and(|prefix| self.owners.keyspaces.contains_key(&prefix));
        let common = if is_in_use { layout::PREFIX_BYTES } else { size_of::<KeyspacePrefix>() };
        self.contains(first) && first.get(..common) == last.get(..common)
    }
}
