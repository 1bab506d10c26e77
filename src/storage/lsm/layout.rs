//! The assignment of partitions to trees, and the keys within a tree.
//!
//! ```text
//! key                                     value
//! prefix 0, "f"                           the format version
//! prefix 0, "l"                           an LSN that is durable in all trees
//! prefix 0, "d"                           not 0 while the tables may have dropped rows
//! prefix 0, "g"                           the garbage estimate, in bytes
//! prefix 0, "c"                           1, once any row has been split into chunks
//! prefix 0, "k", keyspace ID              the keyspace's prefix
//! prefix 0, "p", keyspace ID, partition   the partition's own prefix, once it has been dropped
//! prefix, 0, partition, user key          the row, or its first chunk
//! prefix, 1, partition, user key, index   a further chunk
//! ```
//!
//! Numbers are big-endian. Each tree allocates its own [prefixes](super::prefixes).

use std::ops::Range;

use coterie_core::listing::KeyRange;
use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId};

/// The number of trees. The partition numbers of a Raft group differ by multiples of this, so its
/// rows share a tree.
pub(crate) const TREE_COUNT: usize = 16;

/// The higher bits of a sequence number or prefix hold the index of its tree. A block, table or
/// directory that is misplaced can therefore not pass for that of another tree.
const SEQNO_BITS: u32 = 52;

/// The key prefix under which the rows of one keyspace are stored.
pub(super) type KeyspacePrefix = u64;

/// The key prefix that is reserved for the engine's metadata instead of a keyspace's rows.
pub(super) const META_PREFIX: KeyspacePrefix = 0;

/// Format 1 had a single tree, no compression and no prefixes of partitions.
pub(super) const FORMAT: u64 = 2;
pub(super) const FORMAT_KEY: &[u8] = b"\0\0\0\0\0\0\0\0f";
pub(super) const APPLIED_KEY: &[u8] = b"\0\0\0\0\0\0\0\0l";
pub(super) const GARBAGE_KEY: &[u8] = b"\0\0\0\0\0\0\0\0g";
pub(super) const HAS_CHUNKS_KEY: &[u8] = b"\0\0\0\0\0\0\0\0c";
pub(super) const LAST_DROP_KEY: &[u8] = b"\0\0\0\0\0\0\0\0d";
const PARTITIONS_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0p";
const KEYSPACES_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0k";

/// The length of the prefix that precedes the user key in a row's key: 8 bytes that identify the
/// keyspace, a tag and a 2-byte partition number.
pub(super) const PREFIX_BYTES: usize = 11;

const ROW_TAG: u8 = 0;
const CHUNK_TAG: u8 = 1;

/// Rows are split into chunks of this size. The last chunk is always shorter, and may be empty.
///
/// A compaction or scan holds one block from each sorted run, and an entry cannot span blocks. With
/// 64 runs in level 0, whole rows of 8 MiB would need 512 MiB, whereas chunks need 16 MiB.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// Returns the tree of a partition. The keyspace is added, so that keyspaces with few shards do not
/// all use the first trees.
pub(crate) fn tree_index(location: KeyspacePartition, tree_count: usize) -> usize {
    location.0.0.wrapping_add(location.1.0.into()) as usize % tree_count
}

pub(super) fn first_seqno(tree: usize) -> u64 {
    ((tree as u64) << SEQNO_BITS) + 1
}

pub(super) fn tree_of_seqno(seqno: u64) -> usize {
    (seqno >> SEQNO_BITS) as usize
}

pub(super) fn partition_metadata_key((keyspace, partition): KeyspacePartition) -> Vec<u8> {
    [PARTITIONS_PREFIX, &keyspace.0.to_be_bytes(), &partition.0.to_be_bytes()].concat()
}

pub(super) fn parse_partition_metadata_key(key: &[u8]) -> Option<KeyspacePartition> {
    let (keyspace, partition) = key.strip_prefix(PARTITIONS_PREFIX)?.split_first_chunk()?;
    let partition = PartitionId(u16::from_be_bytes(partition.try_into().ok()?));
    Some((KeyspaceId(u32::from_be_bytes(*keyspace)), partition))
}

pub(super) fn keyspace_metadata_key(keyspace: KeyspaceId) -> Vec<u8> {
    [KEYSPACES_PREFIX, &keyspace.0.to_be_bytes()].concat()
}

pub(super) fn parse_keyspace_metadata_key(key: &[u8]) -> Option<KeyspaceId> {
    Some(KeyspaceId(u32::from_be_bytes(key.strip_prefix(KEYSPACES_PREFIX)?.try_into().ok()?)))
}

pub(super) fn row_key(area: KeyspacePrefix, partition: PartitionId, key: &[u8]) -> Vec<u8> {
    [&area.to_be_bytes()[..], &[ROW_TAG], &partition.0.to_be_bytes(), key].concat()
}

/// Returns the key of a further chunk of the row at `row_key`. Indexes start at 1.
pub(super) fn chunk_key(row_key: &[u8], index: usize) -> Vec<u8> {
    let mut key = [row_key, &(index as u32).to_be_bytes()].concat();
    key[size_of::<KeyspacePrefix>()] = CHUNK_TAG;
    key
}

pub(super) fn is_chunk_key(key: &[u8]) -> bool {
    key.get(size_of::<KeyspacePrefix>()) == Some(&CHUNK_TAG)
}

pub(super) fn parse_keyspace_prefix(key: &[u8]) -> Option<KeyspacePrefix> {
    key.first_chunk().copied().map(KeyspacePrefix::from_be_bytes)
}

pub(super) fn parse_partition(key: &[u8]) -> Option<PartitionId> {
    Some(PartitionId(u16::from_be_bytes(*key.get(..PREFIX_BYTES)?.last_chunk()?)))
}

/// Returns the LSM key range of the rows in `partition` whose user keys are in `keys`.
pub(super) fn row_key_range(
    area: KeyspacePrefix,
    partition: PartitionId,
    keys: &KeyRange,
) -> Range<Vec<u8>> {
    let end = match (&keys.end, partition.0.checked_add(1)) {
        (Some(end), _) => row_key(area, partition, end.as_bytes()),
        (None, Some(next)) => row_key(area, PartitionId(next), b""),
        (None, None) => [&area.to_be_bytes()[..], &[ROW_TAG + 1]].concat(),
    };
    row_key(area, partition, keys.start.as_bytes())..end
}
