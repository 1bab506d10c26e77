//! Listing cursors: the encoding of a [`ListPosition`] for clients.
//!
//! A cursor is an opaque string that needs no server-side state. Any node accepts it, even after
//! restarts and ring changes, because the partition of a key never changes. It is valid only for
//! the keyspace and the prefix that it was issued for.
//!
//! A cursor is the hex encoding of these fields, in order:
//!
//! * the format version (1 byte)
//! * the keyspace ID (4 bytes)
//! * the CRC32C of the prefix (4 bytes)
//! * the partition (2 bytes)
//! * a flag that is set if a key follows (1 byte)
//! * the key after which the listing continues, if any
//! * the CRC32C of all preceding bytes (4 bytes)

use bytes::{Buf, Bytes, TryGetError};

use crate::listing::ListPosition;
use crate::types::{Key, KeyspaceId, PartitionId, from_hex, hex};

/// The format version of cursors and watch resume tokens.
const FORMAT_VERSION: u8 = 2;

/// The reason a list cursor or a watch resume token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// The cursor or token is not valid hex, is truncated, or has a wrong checksum.
    #[error("malformed value; pass it exactly as it was returned, or omit it to start over")]
    Malformed,
    /// The cursor or token has a format version that this binary does not support.
    #[error(
        "unsupported format version {0} (this node supports {FORMAT_VERSION}); omit it to start over"
    )]
    UnsupportedVersion(u8),
    /// The cursor or token was issued for another keyspace, or for one that has been dropped.
    #[error("issued for a different keyspace; omit it to start over")]
    WrongKeyspace,
    /// The cursor or token was issued for another key or prefix.
    #[error("issued for a different prefix or key; use the prefix or key of the original request")]
    WrongKeyOrPrefix,
    /// The cursor or token refers to a partition that does not exist.
    #[error(
        "refers to partition {partition}, but the cluster has only {partitions} partitions; omit \
         it to start over"
    )]
    UnknownPartition {
        /// The zero-based partition number in the cursor or token.
        partition: u16,
        /// The number of partitions in this cluster.
        partitions: u32,
    },
}

impl From<TryGetError> for CursorError {
    fn from(_: TryGetError) -> Self {
        CursorError::Malformed
    }
}

/// Encodes the cursor for a listing that continues at `position`.
pub fn encode_cursor(keyspace: KeyspaceId, prefix: &[u8], position: &ListPosition) -> String {
    let ListPosition { partition, after } = position;
    let mut bytes = encode_header(keyspace, crc32c::crc32c(prefix));
    bytes.extend(partition.0.to_be_bytes());
    bytes.push(u8::from(after.is_some()));
    bytes.extend(after.iter().flat_map(|key| key.as_bytes()));
    encode_with_checksum(bytes)
}

/// Decodes a cursor into the position at which the listing continues.
///
/// # Errors
/// Returns a [`CursorError`] if the cursor is malformed or was issued for a different listing.
pub fn decode_cursor(
    text: &str,
    keyspace: KeyspaceId,
    prefix: &[u8],
    partitions: u32,
) -> Result<ListPosition, CursorError> {
    let (header, mut rest) = decode_payload(text)?;
    header.check_matches(keyspace, crc32c::crc32c(prefix))?;
    let partition = rest.try_get_u16()?;
    let after = match (rest.try_get_u8()?, rest.is_empty()) {
        (0, true) => None,
        (1, false) => Some(Key::from(rest)),
        _ => return Err(CursorError::Malformed),
    };
    if u32::from(partition) >= partitions {
        return Err(CursorError::UnknownPartition { partition, partitions });
    }
    Ok(ListPosition { partition: PartitionId(partition), after })
}

/// Encodes the header shared by cursors and watch tokens: the format version, the keyspace, and a
/// checksum of the key or prefix that is being listed or watched.
pub(crate) fn encode_header(keyspace: KeyspaceId, selection_checksum: u32) -> Vec<u8> {
    let mut bytes = vec![FORMAT_VERSION];
    bytes.extend(keyspace.0.to_be_bytes());
    bytes.extend(selection_checksum.to_be_bytes());
    bytes
}

/// Appends a CRC32C to the bytes and encodes them as hex.
pub(crate) fn encode_with_checksum(mut bytes: Vec<u8>) -> String {
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    hex(&bytes)
}

/// The listing or watch that a cursor or token was issued for (see [`encode_header`]).
pub(crate) struct CursorHeader {
    keyspace: KeyspaceId,
    selection_checksum: u32,
}

impl CursorHeader {
    /// Checks that the cursor or token was issued for this keyspace and this key or prefix.
    pub(crate) fn check_matches(
        &self,
        keyspace: KeyspaceId,
        selection_checksum: u32,
    ) -> Result<(), CursorError> {
        if self.keyspace != keyspace {
            return Err(CursorError::WrongKeyspace);
        }
        if self.selection_checksum != selection_checksum {
            return Err(CursorError::WrongKeyOrPrefix);
        }
        Ok(())
    }
}

/// Decodes a cursor or watch token, verifies its checksum and its version, and returns its header
/// and the bytes after the header.
pub(crate) fn decode_payload(text: &str) -> Result<(CursorHeader, Bytes), CursorError> {
    let mut bytes = Bytes::from(decode_with_checksum(text).ok_or(CursorError::Malformed)?);
    let version = bytes.try_get_u8()?;
    if version != FORMAT_VERSION {
        return Err(CursorError::UnsupportedVersion(version));
    }
    let keyspace = KeyspaceId(bytes.try_get_u32()?);
    let selection_checksum = bytes.try_get_u32()?;
    Ok((CursorHeader { keyspace, selection_checksum }, bytes))
}

fn decode_with_checksum(text: &str) -> Option<Vec<u8>> {
    let mut bytes = from_hex(text)?;
    bytes.truncate(bytes.len().checked_sub(4)?);
    // Re-encode and compare. This verifies the checksum and also rejects uppercase hex digits,
    // which `from_hex` accepts.
    (encode_with_checksum(bytes.clone()) == text).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(7);

    fn sample_cursor(partition: u16, after: Option<&str>) -> String {
        let position =
            ListPosition { partition: PartitionId(partition), after: after.map(Key::from) };
        encode_cursor(KEYSPACE, b"user:", &position)
    }

    fn decode_cursor(text: &str) -> Result<ListPosition, CursorError> {
        super::decode_cursor(text, KEYSPACE, b"user:", 16)
    }

    #[test]
    fn cursor_is_valid_only_for_its_listing() {
        let encoded = sample_cursor(3, Some("user:9"));
        assert_eq!(decode_cursor(&encoded).map(|position| position.partition), Ok(PartitionId(3)));
        let decode_for =
            |keyspace, prefix| super::decode_cursor(&encoded, KeyspaceId(keyspace), prefix, 16);
        assert_eq!(decode_for(8, b"user:"), Err(CursorError::WrongKeyspace));
        assert_eq!(decode_for(7, b"user"), Err(CursorError::WrongKeyOrPrefix));
        let beyond = CursorError::UnknownPartition { partition: 16, partitions: 16 };
        assert_eq!(decode_cursor(&sample_cursor(16, None)), Err(beyond));
    }

    #[test]
    fn malformed_cursor_is_rejected() {
        let encoded = sample_cursor(3, Some("k"));
        let upper = encoded.to_uppercase();
        let truncated = &encoded[..encoded.len() - 2];
        for text in ["", "0", "zz", "01", "ö", "01000000", truncated, upper.as_str(), "über"] {
            assert_eq!(decode_cursor(text), Err(CursorError::Malformed), "{text:?}");
        }
    }

    #[test]
    fn cursor_with_unknown_format_version_is_rejected() {
        let mut bytes = decode_with_checksum(&sample_cursor(3, None)).expect("the cursor is valid");
        bytes[0] = 1;
        assert_eq!(
            decode_cursor(&encode_with_checksum(bytes)),
            Err(CursorError::UnsupportedVersion(1))
        );
    }

    proptest! {
        #[test]
        fn cursor_round_trips(
            partition in 0..16_u16,
            after in proptest::option::of(proptest::collection::vec(any::<u8>(), 1..40)),
        ) {
            let after = after.map(|bytes| Key::new(&bytes));
            let position = ListPosition { partition: PartitionId(partition), after };
            let text = encode_cursor(KEYSPACE, b"user:", &position);
            prop_assert_eq!(decode_cursor(&text), Ok(position));
        }

        #[test]
        fn corrupt_cursor_is_detected(index in 0..36_usize, digit in 0..16_u8) {
            let encoded = sample_cursor(3, Some("user:9"));
            let index = index % encoded.len();
            let mut changed = encoded.clone();
            changed.replace_range(index..=index, &format!("{digit:x}"));
            prop_assert_eq!(decode_cursor(&changed).is_ok(), changed == encoded);
        }

        #[test]
        fn decoding_arbitrary_text_never_panics(text in ".{0,60}|[0-9a-f]{0,60}") {
            let _ = decode_cursor(&text);
        }
    }
}
