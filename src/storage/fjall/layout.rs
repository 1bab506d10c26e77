//! The keys of the one tree.
//!
//! | key | value |
//! |---|---|
//! | area 0, `f` | the format |
//! | area 0, `l` | the applied LSN |
//! | area 0, `g` | the estimate of garbage, in bytes |
//! | area 0, `k`, keyspace id | the keyspace's area |
//! | area, partition, the user's key | the row |
//!
//! Numbers are big-endian. A keyspace gets a new *area* when it is made, and rows in an area that
//! no keyspace has are garbage. So a keyspace is dropped by removing one key.

use std::ops::{Bound, Range};

use crate::types::{KeyspaceId, PartitionId};

/// The part of the tree that has the rows of one keyspace.
pub(super) type Area = u64;

/// The area of the engine's own keys.
pub(super) const OWN_AREA: Area = 0;

pub(super) const FORMAT: u64 = 1;
pub(super) const FORMAT_KEY: &[u8] = b"\0\0\0\0\0\0\0\0f";
pub(super) const APPLIED_KEY: &[u8] = b"\0\0\0\0\0\0\0\0l";
pub(super) const GARBAGE_KEY: &[u8] = b"\0\0\0\0\0\0\0\0g";
pub(super) const KEYSPACES_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0k";

/// Bytes of a row's key before the user's key.
pub(super) const PREFIX_BYTES: usize = 10;

pub(super) fn keyspace_key(keyspace: KeyspaceId) -> Vec<u8> {
    [KEYSPACES_PREFIX, &keyspace.0.to_be_bytes()].concat()
}

pub(super) fn keyspace_of(key: &[u8]) -> Option<KeyspaceId> {
    Some(KeyspaceId(u32::from_be_bytes(key.strip_prefix(KEYSPACES_PREFIX)?.try_into().ok()?)))
}

pub(super) fn row_key(area: Area, partition: PartitionId, key: &[u8]) -> Vec<u8> {
    [&area.to_be_bytes()[..], &partition.0.to_be_bytes(), key].concat()
}

pub(super) fn area_of(key: &[u8]) -> Option<Area> {
    key.first_chunk().copied().map(Area::from_be_bytes)
}

/// The keys of some areas.
pub(super) fn keys_in(areas: &Range<Area>) -> Range<[u8; 8]> {
    areas.start.to_be_bytes()..areas.end.to_be_bytes()
}

/// The keys of a partition's rows above `after`.
pub(super) fn keys_after(
    area: Area,
    partition: PartitionId,
    after: Option<&[u8]>,
) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let start = match after {
        Some(after) => Bound::Excluded(row_key(area, partition, after)),
        None => Bound::Included(row_key(area, partition, b"")),
    };
    let end = match partition.0.checked_add(1) {
        Some(next) => row_key(area, PartitionId(next), b""),
        None => (area + 1).to_be_bytes().to_vec(),
    };
    (start, Bound::Excluded(end))
}
