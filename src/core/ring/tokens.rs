//! The positions of keys and virtual nodes on the ring, and the mapping of keys to partitions.
//!
//! A key's partition depends only on the key and on the number of partitions (Q), so clients can
//! compute it too.
//!
//! Each vnode claims [`TOKENS_PER_VNODE`] tokens. A node's tokens are generated in batches of
//! [`TIER_TOKENS`], called *tiers*. The tokens of a tier are spread evenly on two levels. The ring
//! is divided into equal arcs, and each arc is divided into equal numbered subranges, called
//! *strata*. A tier has exactly one token in each arc, and uses each stratum number exactly once. A
//! permutation hashed from the node ID decides which stratum is used in which arc, and the offset
//! within the stratum is hashed too.
//!
//! As a result, the distances from partition starts to a node's next token are almost exactly
//! uniformly distributed for every node. With few partitions per node, load varies only about 0.6
//! times as much as with random tokens. Decision 0001 has the measurements, and explains why no
//! scheme does much better if it computes each node's tokens independently of the other nodes.
//!
//! Invariant: a token depends only on the node ID and the vnode index. A node that gets more vnodes
//! keeps its existing tokens.

pub use coterie_primitives::placement::MAX_PARTITIONS;
use coterie_primitives::placement::{self, PartitionCount, murmur3};

use crate::listing::KeyRange;
use crate::types::{Key, NodeId, PartitionId, Token};

/// The number of tokens that each vnode places on the ring.
///
/// With four tokens per vnode, a ring of 32 nodes, 128 vnodes per node and 4096 partitions kept
/// every node within 15% of its fair share, for every seed tried. With one token per vnode, 7% of
/// the rings had a node outside that bound (decision 0001).
pub(super) const TOKENS_PER_VNODE: usize = 4;

/// The number of tokens in a tier. A node's tokens are generated in batches called tiers, and each
/// tier is spread evenly around the ring. To spread a tier, the ring is divided into this many
/// equal arcs, and each arc into this many equal subranges (strata).
pub(super) const TIER_TOKENS: usize = 1 << TIER_BITS;

const TIER_BITS: u32 = 7;
const ARC_SHIFT: u32 = u64::BITS - TIER_BITS;
const STRATUM_SHIFT: u32 = ARC_SHIFT - TIER_BITS;

/// Returns the ring position of a key: the upper 64 bits (the second output word) of
/// `murmur3_x64_128` with seed 0. If the key has a hash tag, only the tag is hashed.
///
/// Changing this function changes the partition of every stored key.
pub fn token_of(key: &Key) -> Token {
    Token(placement::token_of(key.as_bytes()))
}

/// Returns the tokens of a node's first `vnodes` vnodes, [`TOKENS_PER_VNODE`] per vnode.
pub(super) fn tokens_of_node(node: NodeId, vnodes: u32) -> impl Iterator<Item = Token> {
    let tokens = vnodes as usize * TOKENS_PER_VNODE;
    let tiers = tokens.div_ceil(TIER_TOKENS) as u32;
    (0..tiers).flat_map(move |tier| generate_token_tier(node, tier)).take(tokens)
}

/// Generates one tier of a node's tokens: a batch of `TIER_TOKENS` tokens that has exactly one
/// token in each equal arc of the ring.
fn generate_token_tier(node: NodeId, tier: u32) -> Vec<Token> {
    let hashes: Vec<u128> =
        (0..TIER_TOKENS as u32).map(|slot| murmur3(&token_hash_input(node, tier, slot))).collect();
    let arcs = sorted_indices(hashes.iter().map(|hash| (hash >> 96) as u32));
    let strata = sorted_indices(hashes.iter().map(|hash| (hash >> 64) as u32));
    let within_stratum = (1u64 << STRATUM_SHIFT) - 1;
    (arcs.iter().zip(strata).zip(&hashes))
        .map(|((arc, stratum), hash)| {
            let jitter = *hash as u64 & within_stratum;
            Token((arc << ARC_SHIFT) | (stratum << STRATUM_SHIFT) | jitter)
        })
        .collect()
}

/// Returns the bytes that are hashed to place one token. `tier` is the index of the token's batch
/// among the node's batches, and `slot` is the token's index within that batch. The bytes are
/// big-endian, so that all platforms agree.
fn token_hash_input(node: NodeId, tier: u32, slot: u32) -> [u8; 16] {
    let mut name = [0; 16];
    name[..8].copy_from_slice(&node.0.to_be_bytes());
    name[8..12].copy_from_slice(&tier.to_be_bytes());
    name[12..].copy_from_slice(&slot.to_be_bytes());
    name
}

/// Returns the indices of `keys`, stably sorted by key.
fn sorted_indices(keys: impl Iterator<Item = u32>) -> Vec<u64> {
    let mut order: Vec<(u32, u64)> = keys.zip(0..).collect();
    order.sort_unstable();
    order.into_iter().map(|(_, index)| index).collect()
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

    /// Returns the first token of a partition.
    pub(super) fn first_token_of(self, partition: PartitionId) -> Token {
        Token(self.count.first_token_of(partition.0))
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
    /// A member needs at least one vnode to own anything, and the maximum bounds memory use.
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
