//! Generations, which make the drop of a partition or a keyspace one small write.
//!
//! Each partition has a current generation, which is 0 at first. The partitions of a keyspace that
//! have the same generation share a pair of trees. A drop moves the partition to a higher
//! generation, in whose trees it has never had a row. Its old rows are never read again, and
//! are deleted in the background.
//!
//! A drop is recorded in [`GENERATIONS_TREE`]. sled recovers a prefix of its log, so no later write
//! or deletion can survive a crash without that record. The checkpoint marker has a second copy, so
//! that corruption cannot undo a drop either. Generations never decrease, and the higher copy wins.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf;
use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId};

use super::layout::TreeId;
use crate::engine::markers::DropScope;

/// The tree that maps each [`DropScope`] to the generation that its last drop has started.
pub(super) const GENERATIONS_TREE: &str = "generations";

/// The generations of all keyspaces and partitions that have ever been dropped.
#[derive(Default)]
pub(super) struct Generations(pub(super) BTreeMap<DropScope, u32>);

impl Generations {
    /// Returns the trees of the partitions that were not dropped since the keyspace was created.
    /// The keyspace exists if these trees do.
    pub(super) fn base(&self, keyspace: KeyspaceId) -> TreeId {
        TreeId { keyspace, generation: self.0.get(&(keyspace, None)).copied().unwrap_or(0) }
    }

    /// Returns the trees that hold the rows of a partition.
    pub(super) fn current(&self, (keyspace, partition): KeyspacePartition) -> TreeId {
        let generation = self.0.get(&(keyspace, Some(partition))).copied().unwrap_or(0);
        self.base(keyspace).max(TreeId { keyspace, generation })
    }

    /// Returns the partitions that have a generation of their own.
    pub(super) fn dropped_partitions(
        &self,
        keyspace: KeyspaceId,
    ) -> impl Iterator<Item = PartitionId> {
        let scopes = (keyspace, None)..=(keyspace, Some(PartitionId(u16::MAX)));
        self.0.range(scopes).filter_map(|((_, partition), _)| *partition)
    }

    /// Returns the trees that are current for some partition of a keyspace.
    pub(super) fn in_use(&self, keyspace: KeyspaceId) -> BTreeSet<TreeId> {
        let partitions = self.dropped_partitions(keyspace);
        let current = partitions.map(|partition| self.current((keyspace, partition)));
        current.chain([self.base(keyspace)]).collect()
    }

    /// Returns the first generation that the keyspace has never used.
    pub(super) fn first_unused(&self, keyspace: KeyspaceId) -> TreeId {
        let newest = self.in_use(keyspace).last().map_or(0, |id| id.generation);
        TreeId { keyspace, generation: newest + 1 }
    }

    /// Returns where a drop moves a partition. It skips the generations that all partitions have
    /// left, because their trees are being removed.
    pub(super) fn after_drop(&self, location: KeyspacePartition) -> TreeId {
        let current = self.current(location);
        let shared = self.in_use(location.0).into_iter().find(|id| *id > current);
        shared.unwrap_or_else(|| self.first_unused(location.0))
    }

    /// Merges an entry of [`GENERATIONS_TREE`]. Ignores a malformed one.
    pub(super) fn merge_entry(&mut self, mut key: &[u8], value: &[u8]) {
        let Ok(keyspace) = key.try_get_u32() else { return };
        let Ok(generation) = value.try_into().map(u32::from_be_bytes) else { return };
        let scope = (KeyspaceId(keyspace), key.try_get_u16().ok().map(PartitionId));
        let known = self.0.entry(scope).or_default();
        *known = generation.max(*known);
    }
}

/// Returns a key of [`GENERATIONS_TREE`].
pub(super) fn scope_key((keyspace, partition): DropScope) -> Vec<u8> {
    let partition = partition.into_iter().flat_map(|partition| partition.0.to_be_bytes());
    keyspace.0.to_be_bytes().into_iter().chain(partition).collect()
}
