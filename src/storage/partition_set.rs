//! A set of partitions of any keyspaces, which describes the extent of a data loss.

use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId};
use serde::{Deserialize, Serialize};

use crate::lsm::{TREE_COUNT, tree_index};

/// A set of store partitions. It consists of ranges, because the partitions that had rows in an
/// unreadable part of a file cannot be enumerated.
///
/// # Examples
/// ```
/// use coterie_core::types::{KeyspaceId, PartitionId};
/// use coterie_storage::partition_set::PartitionSet;
///
/// let location = |partition| (KeyspaceId::DEFAULT, PartitionId(partition));
/// let mut set = PartitionSet::default();
/// set.insert_range(location(3), location(5));
/// assert!(set.contains(location(5)) && !set.contains(location(6)));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionSet(Vec<PartitionRange>);

/// An inclusive range. The ranges of a set are sorted, and those of each tree are disjoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PartitionRange {
    /// Limits the range to the partitions that belong to this tree of the LSM engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tree: Option<usize>,
    first: KeyspacePartition,
    last: KeyspacePartition,
}

const FULL_RANGE: PartitionRange = PartitionRange {
    tree: None,
    first: (KeyspaceId(0), PartitionId(0)),
    last: (KeyspaceId(u32::MAX), PartitionId(u16::MAX)),
};

impl PartitionSet {
    /// Returns the set of all partitions of all keyspaces.
    pub fn all() -> PartitionSet {
        PartitionSet(vec![FULL_RANGE])
    }

    /// Returns the partitions of all keyspaces that belong to one tree of the LSM engine.
    pub(crate) fn of_tree(index: usize) -> PartitionSet {
        PartitionSet(vec![PartitionRange { tree: Some(index), ..FULL_RANGE }])
    }

    /// Returns whether the set includes [`PartitionSet::all`].
    pub fn is_all(&self) -> bool {
        self.0.first() == Some(&FULL_RANGE)
    }

    /// Returns whether the set has no partition.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set has a partition outside the internal keyspaces.
    pub fn has_user_data(&self) -> bool {
        self.0.iter().any(|range| !range.first.0.is_internal())
    }

    /// Returns whether `location` is in the set.
    pub fn contains(&self, location: KeyspacePartition) -> bool {
        [None, Some(tree_index(location, TREE_COUNT))].into_iter().any(|tree| {
            let index = self.0.partition_point(|it| (it.tree, it.last) < (tree, location));
            self.0.get(index).is_some_and(|range| range.tree == tree && range.first <= location)
        })
    }

    /// Adds the partitions from `first` through `last`.
    pub fn insert_range(&mut self, first: KeyspacePartition, last: KeyspacePartition) {
        self.insert(PartitionRange { tree: None, first, last });
    }

    fn insert(&mut self, range: PartitionRange) {
        debug_assert!(range.first <= range.last, "invariant: a range is not empty");
        let start = self.0.partition_point(|it| (it.tree, it.last) < (range.tree, range.first));
        let end = self.0.partition_point(|it| (it.tree, it.first) <= (range.tree, range.last));
        let mut merged = range;
        for overlapping in self.0.drain(start..end) {
            merged.first = merged.first.min(overlapping.first);
            merged.last = merged.last.max(overlapping.last);
        }
        self.0.insert(start, merged);
    }

    /// Adds all partitions of `other`.
    pub fn insert_all(&mut self, other: &PartitionSet) {
        other.0.iter().for_each(|range| self.insert(*range));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn set_is_the_union_of_its_ranges(
            ranges in prop::collection::vec(
                (0_u16..40, 0_u16..8, prop::option::of(3_usize..6)),
                0..12,
            ),
        ) {
            let location = |n: u16| (KeyspaceId(u32::from(n / 10)), PartitionId(n % 10));
            let mut set = PartitionSet::default();
            for &(first, length, tree) in &ranges {
                let last = location(first + length);
                set.insert(PartitionRange { tree, first: location(first), last });
            }
            for n in 0..50 {
                let expected = ranges.iter().any(|&(first, length, tree)| {
                    (first..=first + length).contains(&n)
                        && tree.is_none_or(|tree| tree == tree_index(location(n), TREE_COUNT))
                });
                prop_assert_eq!(set.contains(location(n)), expected);
            }
            prop_assert!(!set.is_all());
            set.insert_all(&PartitionSet::all());
            prop_assert!(set.is_all());
        }
    }
}
