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
//! (a protobuf varint, 1 to 10), one position per watched partition (also a varint), and the CRC32C
//! of all preceding bytes (4). With the default of 256 partitions, a token has 1,000 to 2,000
//! characters for a prefix and about 50 for a key.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use prost::{decode_length_delimiter, encode_length_delimiter};

use crate::listing::cursor::{CursorError, decode_payload, encode_header, encode_with_checksum};
use crate::ring::Partitioning;
use crate::types::{ClusterId, LogIndex, PartitionId};
use crate::watch::{KeySelection, WatchTarget};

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

/// Encodes a watch's positions as a resume token.
pub fn encode(target: &WatchTarget, origin: WatchOrigin, positions: &WatchPositions) -> String {
    let mut bytes = encode_header(target.keyspace, selection_checksum(&target.selection));
    bytes.extend(origin.cluster.0.to_be_bytes());
    for index in std::iter::once(&origin.last_restore).chain(positions.values()) {
        encode_length_delimiter(index.0 as usize, &mut bytes)
            .expect("invariant: writing to a Vec cannot fail");
    }
    encode_with_checksum(bytes)
}

/// Decodes a resume token into positions. Returns `None` if the token has another origin, in which
/// case the watch is lost.
///
/// # Errors
/// Returns a `CursorError` if the token is malformed or was issued for a different watch.
pub fn decode(
    text: &str,
    target: &WatchTarget,
    origin: WatchOrigin,
    partitioning: Partitioning,
) -> Result<Option<WatchPositions>, CursorError> {
    let (header, mut rest) = decode_payload(text)?;
    let cluster = ClusterId(rest.try_get_u64()?);
    // Compare the origin first, because a restored keyspace may have a new ID.
    if (WatchOrigin { cluster, last_restore: take_log_index(&mut rest)? }) != origin {
        return Ok(None);
    }
    header.check_matches(target.keyspace, selection_checksum(&target.selection))?;
    let mut positions = WatchPositions::new();
    for partition in target.selection.candidate_partitions(partitioning) {
        positions.insert(partition, take_log_index(&mut rest)?);
    }
    if rest.is_empty() { Ok(Some(positions)) } else { Err(CursorError::Malformed) }
}

fn take_log_index(bytes: &mut Bytes) -> Result<LogIndex, CursorError> {
    let index = decode_length_delimiter(bytes).map_err(|_| CursorError::Malformed)?;
    Ok(LogIndex(index as u64))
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
    use crate::types::{Key, KeyspaceId};

    fn prefix_target(prefix: &'static str) -> WatchTarget {
        let selection = KeySelection::Prefix(Bytes::from_static(prefix.as_bytes()));
        WatchTarget { keyspace: KeyspaceId(7), selection }
    }

    const ORIGIN: WatchOrigin = WatchOrigin { cluster: ClusterId(1), last_restore: LogIndex(0) };

    fn decode_for(
        text: &str,
        target: &WatchTarget,
        origin: WatchOrigin,
    ) -> Result<Option<WatchPositions>, CursorError> {
        decode(text, target, origin, Partitioning::new(16).expect("a power of two"))
    }

    fn sample_token() -> String {
        let positions = (0..16).map(|number| (PartitionId(number), LogIndex(100))).collect();
        encode(&prefix_target("user:"), ORIGIN, &positions)
    }

    #[test]
    fn token_is_valid_only_for_its_watch() {
        let token = sample_token();
        let decode_for = |target: &WatchTarget| decode_for(&token, target, ORIGIN);
        assert_eq!(decode_for(&prefix_target("user:")).unwrap().unwrap().len(), 16);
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
        ) {
            let index = |index: u64| LogIndex(if small { index % 1000 } else { index });
            let indexes = indexes.into_iter().map(index);
            let positions: WatchPositions = (0..).map(PartitionId).zip(indexes).collect();
            let text = encode(&prefix_target("user:"), ORIGIN, &positions);
            prop_assert_eq!(decode_for(&text, &prefix_target("user:"), ORIGIN), Ok(Some(positions)));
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
