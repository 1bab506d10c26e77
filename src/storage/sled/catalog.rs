//! The open trees of all keyspaces, and the dropped rows that they still hold.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId};

use super::generations::Generations;
use super::keyspace::KeyspaceTrees;
use super::layout::TreeId;
use crate::engine::EngineError;

/// Maps partitions to their trees.
pub(super) struct Catalog {
    pub(super) generations: Generations,
    pub(super) trees: BTreeMap<TreeId, KeyspaceTrees>,
    /// The partitions to delete from each pair of trees. `None` stands for the whole trees.
    dropped: BTreeMap<TreeId, BTreeSet<Option<PartitionId>>>,
}

impl Catalog {
    /// Creates a catalog, and finds the dropped rows that the previous process has left.
    pub(super) fn new(
        generations: Generations,
        trees: BTreeMap<TreeId, KeyspaceTrees>,
    ) -> Result<Catalog, EngineError> {
        let mut dropped: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (id, trees) in &trees {
            if !generations.in_use(id.keyspace).contains(id) {
                dropped.entry(*id).or_default().insert(None);
                continue;
            }
            for partition in generations.dropped_partitions(id.keyspace) {
                let has_left = generations.current((id.keyspace, partition)) > *id;
                if has_left && !trees.is_partition_empty(partition)? {
                    dropped.entry(*id).or_default().insert(Some(partition));
                }
            }
        }
        Ok(Catalog { generations, trees, dropped })
    }

    pub(super) fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.trees.contains_key(&self.generations.base(keyspace))
    }

    /// Returns the trees of a partition, or `None` if its keyspace does not exist.
    pub(super) fn trees_of(&self, location: KeyspacePartition) -> Option<&KeyspaceTrees> {
        self.trees.get(&self.generations.current(location))
    }

    /// Returns the trees that are current for some partition of a keyspace.
    pub(super) fn trees_in_use(
        &self,
        keyspace: KeyspaceId,
    ) -> impl Iterator<Item = &KeyspaceTrees> {
        self.generations.in_use(keyspace).into_iter().filter_map(|id| self.trees.get(&id))
    }

    /// Returns the size of all keys and values, including dropped ones.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.trees.values().map(KeyspaceTrees::stored_bytes).sum()
    }

    /// Returns the size of the trees that hold only dropped rows. The sizes of single partitions
    /// are unknown.
    pub(super) fn unused_bytes(&self) -> u64 {
        let unused = self.dropped.iter().filter(|(_, partitions)| partitions.contains(&None));
        unused.map(|(id, _)| self.trees[id].stored_bytes()).sum()
    }

    /// Moves a partition to the generation of `trees`.
    pub(super) fn drop_partition(&mut self, partition: PartitionId, trees: KeyspaceTrees) {
        let TreeId { keyspace, generation } = trees.id;
        let old = self.generations.current((keyspace, partition));
        self.generations.0.insert((keyspace, Some(partition)), generation);
        self.trees.entry(trees.id).or_insert(trees);
        let is_shared = self.generations.in_use(keyspace).contains(&old);
        self.dropped.entry(old).or_default().insert(is_shared.then_some(partition));
    }

    /// Moves a whole keyspace to a generation that has no trees.
    pub(super) fn drop_keyspace(&mut self, TreeId { keyspace, generation }: TreeId) {
        self.generations.0.retain(|(id, _), _| *id != keyspace);
        self.generations.0.insert((keyspace, None), generation);
        for id in self.trees.keys().filter(|id| id.keyspace == keyspace) {
            self.dropped.entry(*id).or_default().insert(None);
        }
    }

    /// Returns the next trees to delete from, and the partition unless they are unused altogether.
    pub(super) fn next_dropped(&self) -> Option<(KeyspaceTrees, Option<PartitionId>)> {
        let (id, partitions) = self.dropped.first_key_value()?;
        Some((self.trees[id].clone(), *partitions.first()?))
    }

    /// Records that the result of [`Catalog::next_dropped`] has been deleted.
    pub(super) fn mark_reclaimed(&mut self, id: TreeId, partition: Option<PartitionId>) {
        let mut remaining = self.dropped.remove(&id).unwrap_or_default();
        remaining.remove(&partition);
        if partition.is_none() {
            self.trees.remove(&id);
        } else if !remaining.is_empty() {
            self.dropped.insert(id, remaining);
        }
    }
}
