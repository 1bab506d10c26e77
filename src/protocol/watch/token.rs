//! The token of a watch: opaque text for the client that names its position in each partition.
//!
//! No node has to remember anything for a token, so any node takes it, also after restarts and
//! changes of the ring. A token is valid only for the keyspace and the key or prefix that it was
//! made for, and only while some node still has the entries after its positions.
//!
//! The text is hexadecimal: a version byte (1), the keyspace (4 bytes), the CRC32C of what is
//! watched (4), Q (4), for each partition that is watched its position (a varint of 1 to 10, as
//! protobuf has them), and the CRC32C of all of this (4). At the default Q of 256 that is some 1 to
//! 2 thousand characters for a prefix, and 40 for a key.

use std::collections::BTreeMap;

use bytes::Buf;
use prost::{decode_length_delimiter, encode_length_delimiter};

use crate::protocol::listing::{CursorError, begun, opened, sealed};
use crate::protocol::ring::Partitioning;
use crate::protocol::watch::{Selection, Watched};
use crate::types::{LogIndex, PartitionId};

/// Where a watch has come to: the last entry that it has seen of each partition.
pub type Positions = BTreeMap<PartitionId, LogIndex>;

/// The token of a watch that has come so far in every partition that it watches.
pub fn encode(watched: &Watched, partitioning: Partitioning, positions: &Positions) -> String {
    let mut bytes = begun(watched.keyspace, sum_of(&watched.selection));
    bytes.extend(partitioning.partitions().to_be_bytes());
    for position in positions.values() {
        encode_length_delimiter(position.0 as usize, &mut bytes)
            .expect("invariant: there is room for more bytes");
    }
    sealed(bytes)
}

/// Where a watch goes on.
///
/// # Errors
/// When the text is no token, or that of another watch.
pub fn resume(
    text: &str,
    watched: &Watched,
    partitioning: Partitioning,
) -> Result<Positions, CursorError> {
    let mut rest = opened(text, watched.keyspace, sum_of(&watched.selection))?;
    let made = rest.try_get_u32()?;
    let partitions = partitioning.partitions();
    if made != partitions {
        return Err(CursorError::Partitions { made, partitions });
    }
    let mut positions = Positions::new();
    for partition in watched.selection.partitions(partitioning) {
        let position = decode_length_delimiter(&mut rest).map_err(|_| CursorError::Malformed)?;
        positions.insert(partition, LogIndex(position as u64));
    }
    if rest.is_empty() { Ok(positions) } else { Err(CursorError::Malformed) }
}

/// Tells a key from a prefix of the same bytes.
fn sum_of(selection: &Selection) -> u32 {
    let kind = match selection {
        Selection::Key(_) => b"k",
        Selection::Prefix(_) => b"p",
    };
    crc32c::crc32c_append(crc32c::crc32c(kind), selection.bytes())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Key, KeyspaceId};

    fn watched(prefix: &'static str) -> Watched {
        let selection = Selection::Prefix(Bytes::from_static(prefix.as_bytes()));
        Watched { keyspace: KeyspaceId(7), selection }
    }

    fn partitioning(partitions: u32) -> Partitioning {
        Partitioning::new(partitions).expect("a power of two")
    }

    fn made() -> String {
        let positions = (0..16).map(|number| (PartitionId(number), LogIndex(100))).collect();
        encode(&watched("user:"), partitioning(16), &positions)
    }

    #[test]
    fn a_token_is_for_its_own_watch() {
        let made = made();
        let of = |watched: &Watched, partitions| resume(&made, watched, partitioning(partitions));
        assert_eq!(of(&watched("user:"), 16).map(|positions| positions.len()), Ok(16));
        let foreign = Watched { keyspace: KeyspaceId(8), ..watched("user:") };
        assert_eq!(of(&foreign, 16), Err(CursorError::Keyspace));
        assert_eq!(of(&watched("user"), 16), Err(CursorError::Selection));
        let key = Watched { selection: Selection::Key(Key::from("user:")), ..watched("") };
        assert_eq!(of(&key, 16), Err(CursorError::Selection));
        let elsewhere = CursorError::Partitions { made: 16, partitions: 32 };
        assert_eq!(of(&watched("user:"), 32), Err(elsewhere));
    }

    #[test]
    fn what_no_node_made_is_malformed() {
        let made = made();
        let cut = &made[..made.len() - 2];
        for text in ["", "0", "zz", "01", "ö", "01000000", cut] {
            let resumed = resume(text, &watched("user:"), partitioning(16));
            assert_eq!(resumed, Err(CursorError::Malformed), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn positions_survive_their_text(
            indexes in proptest::collection::vec(any::<u64>(), 16),
            small in any::<bool>(),
        ) {
            let index = |index: u64| LogIndex(if small { index % 1000 } else { index });
            let indexes = indexes.into_iter().map(index);
            let positions: Positions = (0..).map(PartitionId).zip(indexes).collect();
            let text = encode(&watched("user:"), partitioning(16), &positions);
            prop_assert_eq!(resume(&text, &watched("user:"), partitioning(16)), Ok(positions));
        }

        #[test]
        fn a_changed_token_is_noticed(at in 0..66_usize, to in 0..16_u8) {
            let made = made();
            let at = at % made.len();
            let mut changed = made.clone();
            changed.replace_range(at..=at, &format!("{to:x}"));
            let resumed = resume(&changed, &watched("user:"), partitioning(16));
            prop_assert_eq!(resumed.is_ok(), changed == made);
        }

        #[test]
        fn no_text_panics(text in ".{0,60}|[0-9a-f]{0,80}") {
            let _ = resume(&text, &watched("user:"), partitioning(16));
        }
    }
}
