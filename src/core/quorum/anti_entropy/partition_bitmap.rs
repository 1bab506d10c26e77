//! A compact set of partitions. A node has several for each keyspace and peer.

use crate::codec::codec_structs;
use crate::types::PartitionId;

const WORD_BITS: usize = u64::BITS as usize;

/// A set of the partitions of one keyspace.
#[derive(Clone, Debug, Default)]
pub struct PartitionBitmap {
    words: Vec<u64>,
}

impl PartitionBitmap {
    /// Adds a partition.
    pub fn insert(&mut self, partition: PartitionId) {
        let (index, mask) = locate(partition);
        if self.words.len() <= index {
            self.words.resize(index + 1, 0);
        }
        self.words[index] |= mask;
    }

    /// Removes a partition, if it is in the set.
    pub fn remove(&mut self, partition: PartitionId) {
        let (index, mask) = locate(partition);
        if let Some(word) = self.words.get_mut(index) {
            *word &= !mask;
        }
    }

    /// Returns whether the partition is in the set.
    pub fn contains(&self, partition: PartitionId) -> bool {
        let (index, mask) = locate(partition);
        self.word(index) & mask != 0
    }

    /// Returns the partitions that are not in `other`, in ascending order.
    pub fn difference<'s>(&'s self, other: &'s Self) -> impl Iterator<Item = PartitionId> + 's {
        let words = self.words.iter().enumerate();
        let words = words.map(|(index, word)| (index, word & !other.word(index)));
        words.filter(|(_, word)| *word != 0).flat_map(|(index, word)| {
            let bits = (0..WORD_BITS).filter(move |bit| word & (1 << bit) != 0);
            bits.map(move |bit| PartitionId((index * WORD_BITS + bit) as u16))
        })
    }

    /// Returns whether every partition is also in `other`.
    pub fn is_subset(&self, other: &Self) -> bool {
        self.difference(other).next().is_none()
    }

    fn word(&self, index: usize) -> u64 {
        self.words.get(index).copied().unwrap_or_default()
    }
}

impl PartialEq for PartitionBitmap {
    fn eq(&self, other: &Self) -> bool {
        self.is_subset(other) && other.is_subset(self)
    }
}

/// Returns the index of a partition's word, and its bit in that word.
fn locate(partition: PartitionId) -> (usize, u64) {
    let number = usize::from(partition.0);
    (number / WORD_BITS, 1 << (number % WORD_BITS))
}

codec_structs! {
    PartitionBitmap { words }
}
