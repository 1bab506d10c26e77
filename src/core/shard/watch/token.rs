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
//! A token has the same header and checksum as a [listing cursor](crate::listing::cursor). It omits
//! the numbers of the watched partitions, because they can be derived from the watched key or
//! prefix.

use std::collections::BTreeMap;

use crate::codec::codec_structs;
use crate::listing::cursor::{CursorError, CursorHeader};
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

/// The payload of a token.
struct TokenPayload {
    origin: WatchOrigin,
    /// The position in each watched partition, in order.
    positions: Vec<LogIndex>,
    delivered_events: BTreeMap<PartitionId, usize>,
    snapshot: Option<SnapshotPayload>,
}

/// The [`SnapshotProgress`] in a token.
struct SnapshotPayload {
    /// The revisions of the pending partitions. These partitions are a suffix of the watched
    /// partitions.
    revisions: Vec<Revision>,
    after: Option<Key>,
}

codec_structs! {
    TokenPayload { origin, positions, delivered_events, snapshot }
    WatchOrigin { cluster, last_restore }
    SnapshotPayload { revisions, after }
}

/// Encodes the state of a watch as a resume token.
pub fn encode(target: &WatchTarget, origin: WatchOrigin, point: &ResumePoint) -> String {
    let snapshot = point.snapshot.as_ref().map(|progress| SnapshotPayload {
        revisions: progress.pending.values().copied().collect(),
        after: progress.after.clone(),
    });
    header_for(target).encode(&TokenPayload {
        origin,
        positions: point.positions.values().copied().collect(),
        delivered_events: point.delivered_events.clone(),
        snapshot,
    })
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
    let (header, payload) = CursorHeader::decode::<TokenPayload>(text)?;
    // Compare the origin first, because a restored keyspace may have a new ID.
    if payload.origin != origin {
        return Ok(None);
    }
    header.check_matches(header_for(target))?;
    let partitions = Vec::from_iter(target.selection.candidate_partitions(partitioning));
    let TokenPayload { positions, delivered_events, snapshot, .. } = payload;
    let is_watched = |partition: &PartitionId| partitions.contains(partition);
    if positions.len() != partitions.len() || !delivered_events.keys().all(is_watched) {
        return Err(CursorError::Malformed);
    }
    let positions = partitions.into_iter().zip(positions).collect();
    let snapshot = snapshot.map(|snapshot| decode_snapshot(snapshot, &positions)).transpose()?;
    Ok(Some(ResumePoint { positions, delivered_events, snapshot }))
}

fn decode_snapshot(
    snapshot: SnapshotPayload,
    positions: &WatchPositions,
) -> Result<SnapshotProgress, CursorError> {
    let SnapshotPayload { revisions, after } = snapshot;
    let finished = positions.len().checked_sub(revisions.len()).ok_or(CursorError::Malformed)?;
    let pending = positions.keys().copied().skip(finished).zip(revisions).collect();
    Ok(SnapshotProgress { pending, after })
}

pub(crate) fn header_for(target: &WatchTarget) -> CursorHeader {
    let selection_checksum = selection_checksum(&target.selection);
    CursorHeader { keyspace: target.keyspace, selection_checksum }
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
