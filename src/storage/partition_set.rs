//! A set of partitions of any keyspaces, which describes the extent of a data loss.

use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId};
use serde::{Deserialize, Serialize};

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

/// An inclusive range. The ranges of a set are sorted and disjoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PartitionRange {
    first: KeyspacePartition,
    last: KeyspacePartition,
}

impl PartitionSet {
    /// Returns the set of all partitions of all keyspaces.
    pub fn all() -> PartitionSet {
        let first = (KeyspaceId(0), PartitionId(0));
        let last = (KeyspaceId(u32::MAX), PartitionId(u16::MAX));
        PartitionSet(vec![PartitionRange { first, last }])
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
        let index = self.0.partition_point(|range| range.last < location);
        self.0.get(index).is_some_and(|range| range.first <= location)
    }

    /// Adds the partitions from `first` through `last`.
    pub fn insert_range(&mut self, first: KeyspacePartition, last: KeyspacePartition) {
        debug_assert!(first <= last, "invariant: a range is not empty");
        let start = self.0.partition_point(|range| range.last < first);
        let end = self.0.partition_point(|range| range.first <= last);
        let mut merged = PartitionRange { first, last };
        for overlapping in self.0.drain(start..end) {
            merged.first = merged.first.min(overlapping.first);
            merged.last = merged.last.max(overlapping.last);
        }
        self.0.insert(start, merged);
    }

    /// Adds all partitions of `other`.
    pub fn insert_all(&mut self, other: &PartitionSet) {
        other.0.iter().for_each(|range| self.insert_range(range.first, range.last));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn set_is_the_union_of_its_ranges(
            ranges in prop::collection::vec((0_u16..40, 0_u16..8), 0..8),
        ) {
            let location = |n: u16| (KeyspaceId(u32::from(n / 10)), PartitionId(n % 10));
            let mut set = PartitionSet::default();
            for (first, length) in &ranges {
                set.insert_range(location(*first), location(first + length));
            }
            for n in 0..50 {
                let expected = ranges.iter().any(|(first, len)| (*first..=first + len).contains(&n));
                prop_assert_eq!(set.contains(location(n)), expected);
            }
        }
    }
}
