//! The layout of rows in sled: tree names, keys and value tags.
//!
//! A row key is `partition (u16, big-endian) ‖ user key`, so each partition is a contiguous range.
//! A stored value starts with the [hash of the row](row_hash) and a tag. Tag 0 is followed by the
//! value itself, and tag 1 by a [`ChunkManifest`] that refers to chunks in the chunk tree.
//!
//! A chunk key is `partition ‖ user key length (u32) ‖ user key ‖ generation (u64) ‖ index (u32)`,
//! all big-endian. The length prefix keeps the chunks of different keys in disjoint ranges.

use std::ops::Bound;

use bytes::Bytes;
use coterie_core::listing::KeyRange;
use coterie_core::types::{Key, KeyspaceId, MAX_ROW_BYTES, PartitionId};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::engine::EngineError;

/// The file in which sled stores all trees.
pub(super) const DATA_FILE: &str = "db";

/// The size of the segments into which sled divides its data file.
///
/// The size is large because sled stores any B-tree leaf that exceeds a quarter of a segment in a
/// separate file, which it never syncs.
///
/// sled accepts 16 MiB, but that size is unsafe. sled counts a segment's bytes in a 24-bit field.
/// When a write fills a 16 MiB segment exactly, that field overflows into the adjacent count of
/// writers. The segment is then never written, and every flush hangs.
pub(super) const SEGMENT_BYTES: usize = 8 << 20;

/// The tree that holds engine-wide metadata.
pub(super) const META_TREE: &str = "meta";
/// The metadata key for the format version (u16).
pub(super) const FORMAT_KEY: &str = "format";
/// The metadata key for the number of times the engine has been opened (u64).
pub(super) const OPEN_COUNT_KEY: &str = "open-count";
/// Format 1 is the subset of this format in which all trees have generation 0.
pub(super) const FORMAT: u16 = 2;

/// Values larger than this are split into chunks.
///
/// Small rows keep sled's memory use low: sled's cache always keeps at least 256 B-tree leaves of
/// up to 16 rows each, which comes to 68 MiB if every row has this size. The limit is 17 KiB so
/// that a 16 KiB value and its record header fit in one row.
pub(super) const MAX_INLINE_BYTES: usize = 17 * 1024;

/// The size of the chunks of a large value.
///
/// Chunks are smaller than the largest inline value, because the requests that carry large values
/// need more memory themselves. Values that were written with another chunk size can still be read.
pub(super) const CHUNK_BYTES: usize = 9 * 1024;

/// A value as it is stored in the row tree.
pub(super) enum StoredValue {
    Inline(Bytes),
    Chunked(ChunkManifest),
}

/// Identifies the chunks that make up a large value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkManifest {
    /// Distinguishes this value's chunks from those of every other value that the key has had.
    pub(super) generation: u64,
    pub(super) len: u64,
}

pub(super) const ROWS_PREFIX: &str = "rows.";
pub(super) const CHUNKS_PREFIX: &str = "chunks.";

/// Identifies a row tree and its chunk tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TreeId {
    pub(super) keyspace: KeyspaceId,
    /// See [`super::generations`]. It is unrelated to the generation of a value's chunks.
    pub(super) generation: u32,
}

impl TreeId {
    pub(super) fn name(self, prefix: &str) -> String {
        format!("{prefix}{:08x}", self.number())
    }

    pub(super) fn from_name(name: &[u8], prefix: &str) -> Option<TreeId> {
        let digits = std::str::from_utf8(name).ok()?.strip_prefix(prefix)?;
        let number = u64::from_str_radix(digits, 16).ok()?;
        Some(TreeId { keyspace: KeyspaceId(number as u32), generation: (number >> 32) as u32 })
    }

    pub(super) fn number(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.keyspace.0)
    }
}

/// Returns the sled key of a row. A key of typical length needs no allocation.
pub(super) fn row_key(partition: PartitionId, key: &Key) -> SmallVec<u8, 64> {
    let mut row_key = SmallVec::from(partition.0.to_be_bytes());
    row_key.extend_from_slice_copy(key.as_bytes());
    row_key
}

pub(super) fn user_key_from_row_key(row_key: &[u8]) -> Key {
    Key::new(row_key.get(PARTITION_BYTES..).unwrap_or_default())
}

/// Returns the range of all row keys in `partition`.
///
/// Large values are split into chunks that are stored in a second sled tree. Chunk keys have the
/// same partition prefix, so the range also covers the partition's chunks in that tree.
pub(super) fn partition_key_range(partition: PartitionId) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    row_key_range(partition, &KeyRange::default())
}

/// Returns the range of row keys in `partition` whose user keys are in `keys`.
pub(super) fn row_key_range(
    partition: PartitionId,
    keys: &KeyRange,
) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let end = match &keys.end {
        Some(end) => Some(row_key(partition, end).into_vec()),
        None => partition.0.checked_add(1).map(|next| next.to_be_bytes().to_vec()),
    };
    let start = row_key(partition, &keys.start).into_vec();
    (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded))
}

pub(super) fn chunk_prefix(row_key: &[u8]) -> Vec<u8> {
    let (partition, key) = row_key.split_at(PARTITION_BYTES);
    let key_len = u32::try_from(key.len()).unwrap_or(u32::MAX);
    [partition, &key_len.to_be_bytes(), key].concat()
}

pub(super) fn chunk_key(prefix: &[u8], generation: u64, index: u32) -> Vec<u8> {
    [prefix, &generation.to_be_bytes(), &index.to_be_bytes()].concat()
}

pub(super) fn generation_from_chunk_key(prefix: &[u8], chunk_key: &[u8]) -> Option<u64> {
    read_u64(chunk_key.get(prefix.len()..)?)
}

/// Returns the hash of a row, which is its contribution to the digest of its partition.
pub(super) fn row_hash(tree: TreeId, row_key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64_with_seed(row_key, tree.number()))
}

/// Returns the hash with which a stored value starts.
pub(super) fn stored_hash(stored: &[u8]) -> u64 {
    read_u64(stored).unwrap_or(0)
}

/// Encodes a value that is stored without chunking.
pub(super) fn encode_inline_value(hash: u64, value: &[u8]) -> Vec<u8> {
    [&hash.to_be_bytes()[..], &[TAG_INLINE], value].concat()
}

pub(super) fn decode_stored_value(
    stored: Bytes,
    row_key: &[u8],
) -> Result<StoredValue, EngineError> {
    if stored.get(HASH_BYTES) == Some(&TAG_INLINE) {
        return Ok(StoredValue::Inline(stored.slice(HASH_BYTES + 1..)));
    }
    ChunkManifest::decode(&stored).map(StoredValue::Chunked).ok_or_else(|| EngineError::Corrupt {
        detail: format!(
            "row {row_key:02x?} cannot be decoded: it is neither an inline value nor a valid \
             reference to chunks"
        ),
    })
}

impl ChunkManifest {
    pub(super) fn encode(self, hash: u64) -> Vec<u8> {
        let generation = self.generation.to_be_bytes();
        let len = self.len.to_be_bytes();
        [&hash.to_be_bytes()[..], &[TAG_CHUNKED], &generation, &len].concat()
    }

    pub(super) fn decode(stored: &[u8]) -> Option<Self> {
        let (&tag, rest) = stored.get(HASH_BYTES..)?.split_first()?;
        let generation = read_u64(rest)?;
        let len = read_u64(rest.get(8..)?)?;
        (tag == TAG_CHUNKED && rest.len() == 16).then_some(ChunkManifest { generation, len })
    }

    /// Reassembles the value from the chunks that `read_chunk` returns for their keys. Returns
    /// `None` if a chunk is missing.
    pub(super) fn assemble(
        self,
        row_key: &[u8],
        read_chunk: impl Fn(&[u8]) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        let prefix = chunk_prefix(row_key);
        // Limit the allocation, because the length may be corrupt.
        let mut value = Vec::with_capacity(self.len.min(MAX_ROW_BYTES as u64) as usize);
        let mut index = 0;
        while (value.len() as u64) < self.len {
            match read_chunk(&chunk_key(&prefix, self.generation, index))? {
                Some(chunk) if !chunk.is_empty() => value.extend_from_slice(&chunk),
                _ => return Ok(None),
            }
            index += 1;
        }
        Ok((value.len() as u64 == self.len).then(|| Bytes::from(value)))
    }
}

pub(super) fn read_u64(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().map(|word| u64::from_be_bytes(*word))
}

const PARTITION_BYTES: usize = 2;
const HASH_BYTES: usize = 8;
const TAG_INLINE: u8 = 0;
const TAG_CHUNKED: u8 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_name_round_trips() {
        for (generation, name) in [(0, "rows.00000011"), (u32::MAX, "rows.ffffffff00000011")] {
            let id = TreeId { keyspace: KeyspaceId(17), generation };
            assert_eq!(id.name(ROWS_PREFIX), name);
            assert_eq!(TreeId::from_name(name.as_bytes(), ROWS_PREFIX), Some(id));
            assert_eq!(TreeId::from_name(name.as_bytes(), CHUNKS_PREFIX), None);
        }
        assert_eq!(TreeId::from_name(META_TREE.as_bytes(), ROWS_PREFIX), None);
    }

    #[test]
    fn chunk_ranges_of_different_keys_are_disjoint() {
        let long = Key::new(&[&b"a"[..], &[0; 12]].concat());
        let [short, long] =
            [Key::from("a"), long].map(|key| chunk_prefix(&row_key(PartitionId(1), &key)));
        assert!(!chunk_key(&long, 0, 0).starts_with(&short));
        assert_eq!(generation_from_chunk_key(&short, &chunk_key(&short, 7, 1)), Some(7));
    }

    #[test]
    fn chunk_manifest_round_trips_and_rejects_invalid_bytes() {
        let manifest = ChunkManifest { generation: 1 << 40, len: 1 << 20 };
        assert_eq!(ChunkManifest::decode(&manifest.encode(7)), Some(manifest));
        assert_eq!(ChunkManifest::decode(&encode_inline_value(7, &manifest.encode(7)[9..])), None);
        assert_eq!(ChunkManifest::decode(&manifest.encode(7)[..24]), None);
    }

    #[test]
    fn key_range_of_last_partition_has_no_upper_bound() {
        let (_, to) = partition_key_range(PartitionId(u16::MAX));
        assert_eq!(to, Bound::Unbounded);
    }
}
