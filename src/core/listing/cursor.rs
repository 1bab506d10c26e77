//! Listing cursors: the encoding of the unread part of a range for clients.
//!
//! A cursor is an opaque string that needs no server-side state. Any node accepts it, even after
//! restarts and ring changes, because it holds only a key. It is valid only for the keyspace, the
//! range and the direction that it was issued for.
//!
//! A cursor is the hex encoding of these fields, in order:
//!
//! * the format version
//! * the keyspace ID
//! * the CRC32C of the range and the direction
//! * the start of the unread part or, in reverse, its end
//! * the CRC32C of all preceding bytes (4 bytes)

use crate::codec::{Codec, DecodeError, Format, Reader, codec_structs};
use crate::listing::{Direction, KeyRange};
use crate::types::{Key, KeyspaceId, from_hex, hex};

/// The format of cursors and watch resume tokens.
const FORMAT: Format = Format { name: "a cursor", version: 1 };

/// The reason a list cursor or a watch resume token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// The cursor or token is not valid hex, is truncated, or has a wrong checksum.
    #[error("malformed value; pass it exactly as it was returned, or omit it to start over")]
    Malformed,
    /// The cursor or token has a format version that this binary does not support.
    #[error(
        "unsupported format version {0} (this node supports {supported}); omit it to start over",
        supported = FORMAT.version
    )]
    UnsupportedVersion(u8),
    /// The cursor or token was issued for another keyspace, or for one that has been dropped.
    #[error("issued for a different keyspace; omit it to start over")]
    WrongKeyspace,
    /// The cursor was issued for another range or direction.
    #[error(
        "issued for a different prefix, start, end or direction; use those of the original request"
    )]
    WrongRange,
    /// The token was issued for another key or prefix.
    #[error("issued for a different prefix or key; use the prefix or key of the original request")]
    WrongKeyOrPrefix,
}

impl From<DecodeError> for CursorError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::UnknownVersion { version, .. } => CursorError::UnsupportedVersion(version),
            _ => CursorError::Malformed,
        }
    }
}

/// The listing that a cursor belongs to.
#[derive(Clone, Copy, Debug)]
pub struct CursorScope<'a> {
    /// The keyspace that is listed.
    pub keyspace: KeyspaceId,
    /// The range that the client requested.
    pub keys: &'a KeyRange,
    /// The order of the keys.
    pub direction: Direction,
}

impl CursorScope<'_> {
    /// Encodes the cursor for a listing that continues with the keys in `unread`.
    pub fn encode(&self, unread: &KeyRange) -> String {
        let bound = match self.direction {
            Direction::Forward => Some(&unread.start),
            Direction::Reverse => unread.end.as_ref(),
        };
        self.header().encode(&bound.cloned().unwrap_or_default())
    }

    /// Returns the keys that remain to be listed after `cursor`, or all keys if there is no cursor.
    /// Even for a forged cursor, they are within the requested range.
    ///
    /// # Errors
    /// Returns a [`CursorError`] if the cursor is malformed or was issued for a different listing.
    pub fn decode(&self, cursor: Option<&str>) -> Result<KeyRange, CursorError> {
        let Some(cursor) = cursor else { return Ok(self.keys.clone()) };
        let (header, bound) = CursorHeader::decode::<Key>(cursor)?;
        header.check_matches(self.header()).map_err(|error| match error {
            CursorError::WrongKeyOrPrefix => CursorError::WrongRange,
            error => error,
        })?;
        Ok(self.keys.intersection(&match self.direction {
            Direction::Forward => KeyRange { start: bound, end: None },
            Direction::Reverse => KeyRange { start: Key::default(), end: Some(bound) },
        }))
    }

    fn header(&self) -> CursorHeader {
        CursorHeader { keyspace: self.keyspace, selection_checksum: self.checksum() }
    }

    fn checksum(&self) -> u32 {
        let start = self.keys.start.as_bytes();
        let end = self.keys.end.as_ref().map(Key::as_bytes).unwrap_or_default();
        let start_len = (start.len() as u64).to_be_bytes();
        crc32c::crc32c(&[&[self.direction as u8][..], &start_len, start, end].concat())
    }
}

/// The listing or watch that a cursor or a watch token was issued for.
#[derive(Clone, Copy)]
pub(crate) struct CursorHeader {
    pub(crate) keyspace: KeyspaceId,
    /// A checksum of the range, key or prefix that is being listed or watched.
    pub(crate) selection_checksum: u32,
}

codec_structs! { CursorHeader { keyspace, selection_checksum } }

impl CursorHeader {
    /// Returns the text of a cursor or token with this header and `payload`.
    pub(crate) fn encode(self, payload: &impl Codec) -> String {
        let bytes = FORMAT.encode_with(&|writer| {
            self.write(writer);
            payload.write(writer);
        });
        encode_with_checksum(bytes.into())
    }

    /// Verifies the checksum and the version of a cursor or token, and returns its header and its
    /// payload.
    pub(crate) fn decode<T: Codec>(text: &str) -> Result<(CursorHeader, T), CursorError> {
        let bytes = decode_with_checksum(text).ok_or(CursorError::Malformed)?;
        Ok(FORMAT.decode(Reader::new(&bytes))?)
    }

    /// Checks that the cursor or token was issued for the `expected` listing or watch.
    pub(crate) fn check_matches(self, expected: CursorHeader) -> Result<(), CursorError> {
        if self.keyspace != expected.keyspace {
            return Err(CursorError::WrongKeyspace);
        }
        if self.selection_checksum != expected.selection_checksum {
            return Err(CursorError::WrongKeyOrPrefix);
        }
        Ok(())
    }
}

/// Appends a CRC32C to the bytes and encodes them as hex.
fn encode_with_checksum(mut bytes: Vec<u8>) -> String {
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    hex(&bytes)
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

    fn scope(keys: &KeyRange, direction: Direction) -> CursorScope<'_> {
        CursorScope { keyspace: KeyspaceId(7), keys, direction }
    }

    fn users() -> KeyRange {
        KeyRange::with_prefix(b"user:")
    }

    fn sample_cursor() -> String {
        let unread = users().after(&Key::from("user:9"), Direction::Forward);
        scope(&users(), Direction::Forward).encode(&unread)
    }

    fn decode_cursor(text: &str) -> Result<KeyRange, CursorError> {
        scope(&users(), Direction::Forward).decode(Some(text))
    }

    #[test]
    fn cursor_is_valid_only_for_its_listing() {
        let decode = |scope: CursorScope<'_>| scope.decode(Some(&sample_cursor())).map(drop);
        let keys = users();
        let forward = scope(&keys, Direction::Forward);
        assert_eq!(decode(forward), Ok(()));
        let keyspace = KeyspaceId(8);
        assert_eq!(decode(CursorScope { keyspace, ..forward }), Err(CursorError::WrongKeyspace));
        assert_eq!(decode(scope(&keys, Direction::Reverse)), Err(CursorError::WrongRange));
        let unbounded = KeyRange { end: None, ..users() };
        assert_eq!(decode(scope(&unbounded, Direction::Forward)), Err(CursorError::WrongRange));
    }

    #[test]
    fn forged_cursor_cannot_leave_the_range() {
        let keys = users();
        let wider = KeyRange { start: Key::from("a"), end: Some(Key::from("z")) };
        for direction in [Direction::Forward, Direction::Reverse] {
            let scope = scope(&keys, direction);
            assert_eq!(scope.decode(Some(&scope.encode(&wider))), Ok(users()));
        }
    }

    #[test]
    fn malformed_cursor_is_rejected() {
        let encoded = sample_cursor();
        let upper = encoded.to_uppercase();
        let truncated = &encoded[..encoded.len() - 2];
        for text in ["", "0", "zz", "01", "ö", "01000000", truncated, upper.as_str(), "über"] {
            assert_eq!(decode_cursor(text), Err(CursorError::Malformed), "{text:?}");
        }
    }

    #[test]
    fn cursor_with_unknown_format_version_is_rejected() {
        let mut bytes = decode_with_checksum(&sample_cursor()).expect("the cursor is valid");
        bytes[0] = 9;
        assert_eq!(
            decode_cursor(&encode_with_checksum(bytes)),
            Err(CursorError::UnsupportedVersion(9))
        );
    }

    proptest! {
        #[test]
        fn cursor_round_trips(suffix: Vec<u8>) {
            let keys = users();
            let last = Key::new(&[b"user:", &suffix[..]].concat());
            for direction in [Direction::Forward, Direction::Reverse] {
                let scope = scope(&keys, direction);
                let unread = keys.after(&last, direction);
                prop_assert_eq!(scope.decode(Some(&scope.encode(&unread))), Ok(unread));
            }
        }

        #[test]
        fn corrupt_cursor_is_detected(index in 0..36_usize, digit in 0..16_u8) {
            let encoded = sample_cursor();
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
