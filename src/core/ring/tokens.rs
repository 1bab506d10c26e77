//! The positions of keys and virtual nodes on the ring, and the mapping of keys to partitions.
//!
//! A key's partition depends only on the key and on the number of partitions (Q), so clients can
//! compute it too.
//!
//! A vnode's token depends only on the node ID and the vnode index. It selects among the partitions
//! that a node may take when a layout is computed.

pub use coterie_primitives::placement::MAX_PARTITIONS;
use coterie_primitives::placement::{self, PartitionCount, murmur3};

use crate::listing::KeyRange;
use crate::types::{Key, NodeId, PartitionId, Token};

/// Iterates over the IDs of a ring's partitions. There are at most 32,768, so they fit in 16 bits.
pub fn partition_ids(partitions: u32) -> impl Iterator<Item = PartitionId> + use<> {
    (0..partitions).map(|partition| PartitionId(partition as u16))
}

/// Returns the ring position of a key: the upper 64 bits (the second output word) of
/// `murmur3_x64_128` with seed 0. If the key has a hash tag, only the tag is hashed.
///
/// Changing this function changes the partition of every stored key.
pub fn token_of(key: &Key) -> Token {
    Token(placement::token_of(key.as_bytes()))
}

/// Returns the token of one of a node's vnodes. The hashed bytes are big-endian, so that all
/// platforms agree.
pub(super) fn vnode_token(token_seed: NodeId, vnode: u32) -> Token {
    let mut name = [0; 12];
    name[..8].copy_from_slice(&token_seed.0.to_be_bytes());
    name[8..].copy_from_slice(&vnode.to_be_bytes());
    Token((murmur3(&name) >> 64) as u64)
}

/// The division of the token space into Q equal ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitioning {
    count: PartitionCount,
}

impl Partitioning {
    /// Divides the token space into `partitions` ranges.
    ///
    /// # Errors
    /// Returns [`RingError::PartitionsNotPowerOfTwo`] unless `partitions` is a power of two up to
    /// [`MAX_PARTITIONS`].
    pub fn new(partitions: u32) -> Result<Self, RingError> {
        let count = PartitionCount::new(partitions)
            .ok_or(RingError::PartitionsNotPowerOfTwo { got: partitions })?;
        Ok(Partitioning { count })
    }

    /// Returns the number of partitions.
    pub fn partition_count(self) -> u32 {
        self.count.get()
    }

    /// Returns the partition that contains a token. The token's high bits determine the partition.
    pub(crate) fn partition_for_token(self, token: Token) -> PartitionId {
        PartitionId(self.count.partition_for_token(token.0))
    }

    /// Returns the partition of a key, taking its hash tag into account.
    ///
    /// The tag is the text between the first `{` and the next `}`, if it is not empty. Keys with
    /// the same tag are in the same partition.
    pub fn partition_for_key(self, key: &Key) -> PartitionId {
        self.partition_for_token(token_of(key))
    }

    /// Returns the partition of all keys with this prefix, if the prefix contains a complete hash
    /// tag.
    pub fn partition_for_prefix(self, prefix: &[u8]) -> Option<PartitionId> {
        placement::hash_tag(prefix)?;
        Some(self.partition_for_token(Token(placement::token_of(prefix))))
    }

    /// Returns the partitions that can hold keys of a range: one partition if all of its keys have
    /// the same hash tag, and otherwise all partitions.
    pub fn partitions_for_range(self, keys: &KeyRange) -> Vec<PartitionId> {
        match self.partition_for_prefix(keys.common_prefix()) {
            Some(partition) => vec![partition],
            None => (0..self.partition_count()).map(|number| PartitionId(number as u16)).collect(),
        }
    }
}

/// Invalid parameters for a ring.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// The number of partitions must be a power of two, because a partition is computed by shifting
    /// the token.
    #[error("the number of partitions must be a power of two between 1 and 32768, got {got}")]
    PartitionsNotPowerOfTwo {
        /// The requested number of partitions.
        got: u32,
    },
    /// A ring needs at least one replica per partition.
    #[error("the replication factor must be at least 1")]
    ReplicationFactorZero,
    /// A member needs at least one vnode to own anything, and the maximum keeps shares precise.
    #[error("node {node} has {got} vnodes; the number must be between 1 and {max_vnodes}")]
    VnodesOutOfRange {
        /// The member whose vnode count is invalid.
        node: NodeId,
        /// The requested number of vnodes.
        got: u32,
        /// The maximum number of vnodes per member, inclusive.
        max_vnodes: u32,
    },
    /// A node appears more than once in the member list.
    #[error("node {node} is listed twice among the members of the ring")]
    DuplicateNode {
        /// The ID that more than one member has.
        node: NodeId,
    },
    /// Two members derive their tokens from the same node ID.
    #[error(
        "two members of the ring claim the ring positions of node {token_seed}; a node can have \
         only one replacement"
    )]
    DuplicateTokenSeed {
        /// The node ID from which both members derive their ring positions. A replacement node
        /// inherits this seed from the node that it replaces.
        token_seed: NodeId,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_fall_into_equal_ranges() {
        let partition = |partitions, token| {
            Partitioning::new(partitions)
                .map(|partitioning| partitioning.partition_for_token(Token(token)).0)
        };
        assert_eq!(partition(1, u64::MAX), Ok(0));
        assert_eq!(partition(2, u64::MAX / 2), Ok(0));
        assert_eq!(partition(2, u64::MAX / 2 + 1), Ok(1));
        assert_eq!(partition(MAX_PARTITIONS, u64::MAX), Ok(32_767));
        for got in [0, 3, MAX_PARTITIONS * 2] {
            assert_eq!(partition(got, 0), Err(RingError::PartitionsNotPowerOfTwo { got }));
        }
    }
}
