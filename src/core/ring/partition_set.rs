//! A bit set of partitions, with which a layout is computed 64 partitions at a time.

const WORD_BITS: usize = u64::BITS as usize;

/// A set of partition numbers. Sets that are combined must have the same capacity.
#[derive(Clone, Debug)]
pub(super) struct PartitionSet {
    words: Vec<u64>,
}

impl PartitionSet {
    /// Returns an empty set that can hold the numbers below `partitions`.
    pub(super) fn empty(partitions: usize) -> PartitionSet {
        PartitionSet { words: vec![0; partitions.div_ceil(WORD_BITS)] }
    }

    /// Returns the set of all numbers below `partitions`.
    pub(super) fn full(partitions: usize) -> PartitionSet {
        let mut words = vec![u64::MAX; partitions / WORD_BITS];
        if !partitions.is_multiple_of(WORD_BITS) {
            words.push((1 << (partitions % WORD_BITS)) - 1);
        }
        PartitionSet { words }
    }

    pub(super) fn contains(&self, partition: usize) -> bool {
        self.words[partition / WORD_BITS] & (1 << (partition % WORD_BITS)) != 0
    }

    /// Adds the partition if `is_member` is true, and otherwise removes it.
    pub(super) fn set(&mut self, partition: usize, is_member: bool) {
        let word = &mut self.words[partition / WORD_BITS];
        let bit = 1 << (partition % WORD_BITS);
        *word = if is_member { *word | bit } else { *word & !bit };
    }

    /// Adds the partitions that are in `other`.
    pub(super) fn add_all(&mut self, other: &PartitionSet) {
        for (word, other) in self.words.iter_mut().zip(&other.words) {
            *word |= other;
        }
    }

    /// Removes the partitions that are in `other`.
    pub(super) fn remove_all(&mut self, other: &PartitionSet) {
        for (word, other) in self.words.iter_mut().zip(&other.words) {
            *word &= !other;
        }
    }

    /// Removes the partitions that are not in `other`.
    pub(super) fn retain_all(&mut self, other: &PartitionSet) {
        for (word, other) in self.words.iter_mut().zip(&other.words) {
            *word &= other;
        }
    }

    pub(super) fn intersects(&self, other: &PartitionSet) -> bool {
        self.words.iter().zip(&other.words).any(|(word, other)| word & other != 0)
    }

    /// Returns the first partition at or after `start`, wrapping around after the last one.
    pub(super) fn first_from(&self, start: usize) -> Option<usize> {
        let first = start / WORD_BITS;
        let ahead = self.words[first] & (u64::MAX << (start % WORD_BITS));
        if ahead != 0 {
            return Some(first * WORD_BITS + ahead.trailing_zeros() as usize);
        }
        let mut indices = (first + 1..self.words.len()).chain(0..=first);
        let index = indices.find(|index| self.words[*index] != 0)?;
        Some(index * WORD_BITS + self.words[index].trailing_zeros() as usize)
    }
}
