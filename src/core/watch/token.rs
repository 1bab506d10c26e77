//! Watch resume tokens: opaque strings that encode a watch's position (a Raft log index) in each
//! partition.
//!
//! Tokens need no server-side state, so any node accepts them, even after restarts and ring
//! changes. A token is valid only for the keyspace and the key or prefix that it was issued for,
//! and only while some node still has the log entries after its positions.
//!
//! A token is the hex encoding of these fields, with sizes in bytes: version (1), keyspace (4),
//! CRC32C of the watched key or prefix (4), the cluster's partition count (4), one position per
//! watched partition (a protobuf varint, 1 to 10), and the CRC32C of all preceding bytes (4). With
//! the default of 256 partitions, a token has 1,000 to 2,000 characters for a prefix and about 40
//! for a key.

use std::collections::BTreeMap;

use bytes::Buf;
use prost::{decode_length_delimiter, encode_length_delimiter};

use crate::listing::cursor::{CursorError, decode_payload, encode_header, encode_with_checksum};
use crate::ring::Partitioning;
use crate::types::{LogIndex, PartitionId};
use crate::watch::{KeySelection, WatchTarget};

/// The last log index that a watch has seen in each partition.
pub type WatchPositions = BTreeMap<PartitionId, LogIndex>;

/// Encodes a watch's positions as a resume token.
pub fn encode(
    target: &WatchTarget,
    partitioning: Partitioning,
    positions: &WatchPositions,
) -> String {
    let mut bytes = encode_header(target.keyspace, selection_checksum(&target.selection));
    bytes.extend(partitioning.partition_count().to_be_bytes());
    for position in positions.values() {
        encode_length_delimiter(position.0 as usize, &mut bytes)
            .expect("invariant: writing to a Vec cannot fail");
    }
    encode_with_checksum(bytes)
}

/// Decodes a resume token into positions.
///
/// # Errors
/// Returns a `CursorError` if the token is malformed or was issued for a different watch.
pub fn decode(
    text: &str,
    target: &WatchTarget,
    partitioning: Partitioning,
) -> Result<WatchPositions, CursorError> {
    let mut rest = decode_payload(text, target.keyspace, selection_checksum(&target.selection))?;
    let token_partitions = rest.try_get_u32()?;
    let partitions = partitioning.partition_count();
    if token_partitions != partitions {
        return Err(CursorError::PartitionCountMismatch {
            issued_with: token_partitions,
            partitions,
        });
    }
    let mut positions = WatchPositions::new();
    for partition in target.selection.candidate_partitions(partitioning) {
        let position = decode_length_delimiter(&mut rest).map_err(|_| CursorError::Malformed)?;
        positions.insert(partition, LogIndex(position as u64));
    }
    if rest.is_empty() { Ok(positions) } else { Err(CursorError::Malformed) }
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

    fn partitioning_with_count(partitions: u32) -> Partitioning {
        Partitioning::new(partitions).expect("a power of two")
    }

    fn sample_token() -> String {
        let positions = (0..16).map(|number| (PartitionId(number), LogIndex(100))).collect();
        encode(&prefix_target("user:"), partitioning_with_count(16), &positions)
    }

    #[test]
    fn token_is_valid_only_for_its_watch() {
        let token = sample_token();
        let decode_for = |target: &WatchTarget, partitions| {
            decode(&token, target, partitioning_with_count(partitions))
        };
        assert_eq!(
            decode_for(&prefix_target("user:"), 16).map(|positions| positions.len()),
            Ok(16)
        );
        let foreign = WatchTarget { keyspace: KeyspaceId(8), ..prefix_target("user:") };
        assert_eq!(decode_for(&foreign, 16), Err(CursorError::WrongKeyspace));
        assert_eq!(decode_for(&prefix_target("user"), 16), Err(CursorError::WrongKeyOrPrefix));
        let key =
            WatchTarget { selection: KeySelection::Key(Key::from("user:")), ..prefix_target("") };
        assert_eq!(decode_for(&key, 16), Err(CursorError::WrongKeyOrPrefix));
        let other_cluster = CursorError::PartitionCountMismatch { issued_with: 16, partitions: 32 };
        assert_eq!(decode_for(&prefix_target("user:"), 32), Err(other_cluster));
    }

    #[test]
    fn malformed_token_is_rejected() {
        let token = sample_token();
        let truncated = &token[..token.len() - 2];
        for text in ["", "0", "zz", "01", "ö", "01000000", truncated] {
            let decoded = decode(text, &prefix_target("user:"), partitioning_with_count(16));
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
            let text = encode(&prefix_target("user:"), partitioning_with_count(16), &positions);
            prop_assert_eq!(decode(&text, &prefix_target("user:"), partitioning_with_count(16)), Ok(positions));
        }

        #[test]
        fn corrupt_token_is_detected(index in 0..66_usize, digit in 0..16_u8) {
            let token = sample_token();
            let index = index % token.len();
            let mut changed = token.clone();
            changed.replace_range(index..=index, &format!("{digit:x}"));
            let decoded = decode(&changed, &prefix_target("user:"), partitioning_with_count(16));
            prop_assert_eq!(decoded.is_ok(), changed == token);
        }

        #[test]
        fn decode_never_panics(text in ".{0,60}|[0-9a-f]{0,80}") {
            let _ = decode(&text, &prefix_target("user:"), partitioning_with_count(16));
        }
    }
}
