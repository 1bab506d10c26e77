//! Watch resume tokens: opaque strings that encode a watch's position (a Raft log index) in each
//! partition.
//!
//! Tokens need no server-side state, so any node accepts them, even after restarts and ring
//! changes. A token is valid only for the keyspace and the key or prefix that it was issued for,
//! and only while some node still has the log entries after its positions.
//!
//! Positions are meaningful only within one history of a keyspace, which a [`WatchOrigin`]
//! identifies. Another cluster has other logs, and a restore replaces the keyspace's contents.
//!
//! A token is the hex encoding of these fields, with sizes in bytes: version (1), keyspace (4),
//! CRC32C of the watched key or prefix (4), cluster ID (8), the index of the keyspace's last restore
//! (a protobuf varint, 1 to 10), one position per watched partition (also a varint), the number of
//! partly delivered entries followed by the partition and the delivered events of each (all varints),
//! and the CRC32C of all preceding bytes (4). A token has about 50 characters for a key.
//!
//! During the initial snapshot, the [`SnapshotProgress`] precedes the checksum: the number of
//! pending partitions and the revision of each (all varints), and the last key that was read.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use prost::{decode_length_delimiter, encode_length_delimiter};

use crate::listing::cursor::{CursorError, decode_payload, encode_header, encode_with_checksum};
use crate::ring::Partitioning;
use crate::shard::watch::{KeySelection, WatchTarget};
use crate::types::{ClusterId, Key, LogIndex, PartitionId, Revision};

/// The last log index that a watch has seen in each partition.
pub type WatchPositions = BTreeMap<PartitionId, LogIndex>;

/// Identifies the history of a keyspace to which a watch's positions refer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchOrigin {
    /// The cluster that serves the keyspace.
    pub cluster: ClusterId,
    /// The index in the system group's log at which the keyspace was last restored, or 0 if it has
    /// never been restored.
    pub last_restore: LogIndex,
}

/// The state from which a watch continues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResumePoint {
    /// The position in each watched partition.
    pub positions: WatchPositions,
    /// For each partition in which the entry after the position was delivered only in part, the
    /// number of its events that were delivered.
    pub delivered_events: BTreeMap<PartitionId, usize>,
    /// The unsent part of the initial snapshot. `None` if it is complete or was not requested.
    pub snapshot: Option<SnapshotProgress>,
}

/// The part of a watch's initial snapshot that has not been read. Partitions are read in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The partitions that remain to be read, each with its revision at the watch's position.
    pub pending: BTreeMap<PartitionId, Revision>,
    /// The last key that was read from the first pending partition.
    pub after: Option<Key>,
}

/// Encodes the state of a watch as a resume token.
pub fn encode(target: &WatchTarget, origin: WatchOrigin, point: &ResumePoint) -> String {
    let mut bytes = encode_header(target.keyspace, selection_checksum(&target.selection));
    bytes.extend(origin.cluster.0.to_be_bytes());
    for index in std::iter::once(&origin.last_restore).chain(point.positions.values()) {
        put_varint(index.0, &mut bytes);
    }
    put_varint(point.delivered_events.len() as u64, &mut bytes);
    for (partition, count) in &point.delivered_events {
        put_varint(partition.0.into(), &mut bytes);
        put_varint(*count as u64, &mut bytes);
    }
    if let Some(SnapshotProgress { pending, after }) = &point.snapshot {
        put_varint(pending.len() as u64, &mut bytes);
        pending.values().for_each(|revision| put_varint(revision.0, &mut bytes));
        bytes.extend(after.iter().flat_map(Key::as_bytes));
    }
    encode_with_checksum(bytes)
}

/// Decodes a resume token. Returns `None` if the token has another origin, in which case the watch
/// is lost.
///
/// # Errors
/// Returns a `CursorError` if the token is malformed or was issued for a different watch.
pub fn decode(
    text: &str,
    target: &WatchTarget,
    origin: WatchOrigin,
    partitioning: Partitioning,
) -> Result<Option<ResumePoint>, CursorError> {
    let (header, mut rest) = decode_payload(text)?;
    let cluster = ClusterId(rest.try_get_u64()?);
    // Compare the origin first, because a restored keyspace may have a new ID.
    if (WatchOrigin { cluster, last_restore: LogIndex(take_varint(&mut rest)?) }) != origin {
        return Ok(None);
    }
    header.check_matches(target.keyspace, selection_checksum(&target.selection))?;
    let mut positions = WatchPositions::new();
    for partition in target.selection.candidate_partitions(partitioning) {
        positions.insert(partition, LogIndex(take_varint(&mut rest)?));
    }
    let mut delivered_events = BTreeMap::new();
    for _ in 0..take_varint(&mut rest)? {
        let partition = u16::try_from(take_varint(&mut rest)?).ok().map(PartitionId);
        let partition = partition.filter(|partition| positions.contains_key(partition));
        let count = take_varint(&mut rest)? as usize;
        delivered_events.insert(partition.ok_or(CursorError::Malformed)?, count);
    }
    let snapshot = (!rest.is_empty()).then(|| decode_snapshot(rest, &positions)).transpose()?;
    Ok(Some(ResumePoint { positions, delivered_events, snapshot }))
}

fn decode_snapshot(
    mut bytes: Bytes,
    positions: &WatchPositions,
) -> Result<SnapshotProgress, CursorError> {
    let count = take_varint(&mut bytes)? as usize;
    let finished = positions.len().checked_sub(count).ok_or(CursorError::Malformed)?;
    let mut pending = BTreeMap::new();
    for partition in positions.keys().skip(finished) {
        pending.insert(*partition, Revision(take_varint(&mut bytes)?));
    }
    Ok(SnapshotProgress { pending, after: (!bytes.is_empty()).then(|| Key::from(bytes)) })
}

fn put_varint(number: u64, bytes: &mut Vec<u8>) {
    encode_length_delimiter(number as usize, bytes)
        .expect("invariant: writing to a Vec cannot fail");
}

fn take_varint(bytes: &mut Bytes) -> Result<u64, CursorError> {
    let number = decode_length_delimiter(bytes).map_err(|_| CursorError::Malformed)?;
    Ok(number as u64)
}

/// Returns a checksum of the watched key or prefix, which ties a resume token to its watch. A key
/// and a prefix with the same bytes have different checksums.
fn selection_checksum(selection: &KeySelection) -> u32 {
    let kind = match selection {
        KeySelection::Key(_) => b"k",
        KeySelection::Prefix(_) => b"p",
    };
    crc32c::crc32c_append(crc32c::crc32c(kind), selection.key_or_prefix())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::types::KeyspaceId;

    fn prefix_target(prefix: &'static str) -> WatchTarget {
        let selection = KeySelection::Prefix(Bytes::from_static(prefix.as_bytes()));
        WatchTarget { keyspace: KeyspaceId(7), selection }
    }

    const ORIGIN: WatchOrigin = WatchOrigin { cluster: ClusterId(1), last_restore: LogIndex(0) };

    fn decode_for(
        text: &str,
        target: &WatchTarget,
        origin: WatchOrigin,
    ) -> Result<Option<ResumePoint>, CursorError> {
        decode(text, target, origin, Partitioning::new(16).expect("a power of two"))
    }

    fn sample_token() -> String {
        let positions = (0..16).map(|number| (PartitionId(number), LogIndex(100))).collect();
        encode(&prefix_target("user:"), ORIGIN, &ResumePoint { positions, ..Default::default() })
    }

    #[test]
    fn token_is_valid_only_for_its_watch() {
        let token = sample_token();
        let decode_for = |target: &WatchTarget| decode_for(&token, target, ORIGIN);
        assert_eq!(decode_for(&prefix_target("user:")).unwrap().unwrap().positions.len(), 16);
        let foreign = WatchTarget { keyspace: KeyspaceId(8), ..prefix_target("user:") };
        assert_eq!(decode_for(&foreign), Err(CursorError::WrongKeyspace));
        assert_eq!(decode_for(&prefix_target("user")), Err(CursorError::WrongKeyOrPrefix));
        let key =
            WatchTarget { selection: KeySelection::Key(Key::from("user:")), ..prefix_target("") };
        assert_eq!(decode_for(&key), Err(CursorError::WrongKeyOrPrefix));
    }

    #[test]
    fn token_of_another_cluster_or_from_before_a_restore_has_no_positions() {
        let other_cluster = WatchOrigin { cluster: ClusterId(2), ..ORIGIN };
        let restored = WatchOrigin { last_restore: LogIndex(9), ..ORIGIN };
        for origin in [other_cluster, restored] {
            for keyspace in [7, 8].map(KeyspaceId) {
                let target = WatchTarget { keyspace, ..prefix_target("user:") };
                assert_eq!(decode_for(&sample_token(), &target, origin), Ok(None));
            }
        }
    }

    #[test]
    fn malformed_token_is_rejected() {
        let token = sample_token();
        let truncated = &token[..token.len() - 2];
        for text in ["", "0", "zz", "01", "ö", "01000000", truncated] {
            let decoded = decode_for(text, &prefix_target("user:"), ORIGIN);
            assert_eq!(decoded, Err(CursorError::Malformed), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn watch_positions_round_trip_through_resume_token(
            indexes in proptest::collection::vec(any::<u64>(), 16),
            small in any::<bool>(),
            delivered_events in proptest::collection::btree_map(
                (0..16_u16).prop_map(PartitionId),
                1..1000_usize,
                0..3,
            ),
            first_pending in proptest::option::of(0..=16_u16),
            after in proptest::option::of(proptest::collection::vec(any::<u8>(), 1..9)),
        ) {
            let index = |index: u64| LogIndex(if small { index % 1000 } else { index });
            let indexes = indexes.into_iter().map(index);
            let positions: WatchPositions = (0..).map(PartitionId).zip(indexes).collect();
            let snapshot = first_pending.map(|first| {
                let pending = positions.range(PartitionId(first)..);
                let pending = pending.map(|(shard, index)| (*shard, Revision(!index.0))).collect();
                SnapshotProgress { pending, after: after.map(|key| Key::new(&key)) }
            });
            let point = ResumePoint { positions, delivered_events, snapshot };
            let text = encode(&prefix_target("user:"), ORIGIN, &point);
            prop_assert_eq!(decode_for(&text, &prefix_target("user:"), ORIGIN), Ok(Some(point)));
        }

        #[test]
        fn corrupt_token_is_detected(index in 0..66_usize, digit in 0..16_u8) {
            let token = sample_token();
            let index = index % token.len();
            let mut changed = token.clone();
            changed.replace_range(index..=index, &format!("{digit:x}"));
            let decoded = decode_for(&changed, &prefix_target("user:"), ORIGIN);
            prop_assert_eq!(decoded.is_ok(), changed == token);
        }

        #[test]
        fn decode_never_panics(text in ".{0,60}|[0-9a-f]{0,80}") {
            let _ = decode_for(&text, &prefix_target("user:"), ORIGIN);
        }
    }
}
