//! The encoding of a record in the storage engine: a checksummed header followed by the value.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format version |
//! | 4 | CRC32C of the format, the key and all following bytes, big-endian |
//! | 1 | flags: bit 0 marks a tombstone, bit 1 an expiry version, and bit 2 an expiry |
//! | 8 | timestamp, big-endian |
//! | 8 | incarnation, big-endian |
//! | 8 | flag bit 2 only: expiry in Unix milliseconds, big-endian |
//! | 8 | flag bit 1 only: expiry version, big-endian |
//! | rest | value, empty for a tombstone |
//!
//! The checksum covers the key, although the key is stored separately, in order to detect an engine
//! that returns another key's bytes. In testing, engines silently lost or mixed up bytes after a
//! bit flip, so this checksum is what prevents a wrong value from being served.
//!
//! Backups store their rows in this encoding, so every format must stay readable.
//!
//! If the top bit of the first byte is set, the other bytes are a whole record that
//! [`crate::encryption`] has encrypted.

use bytes::{Buf, Bytes};
use coterie_core::types::{Expiry, Incarnation, Key, RowData, Timestamp, Version};

/// The reason why stored bytes could not be decoded as a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptRecord {
    /// The bytes end before the header, including any expiry, is complete.
    #[error("record is too short: {found} bytes, expected at least {HEADER_BYTES}")]
    TooShort {
        /// The length of the stored record, in bytes.
        found: usize,
    },
    /// The record was written by a newer version, or its format byte is corrupt.
    #[error(
        "unsupported record format {found} (this version supports format {FORMAT}); the record is \
         corrupt or was written by a newer version"
    )]
    UnknownFormat {
        /// The record's first byte, which holds its format version.
        found: u8,
    },
    /// The record is encrypted, and decrypting or authenticating it failed.
    #[error("encrypted record is corrupt: it could not be decrypted and authenticated")]
    Encrypted,
    /// The record is corrupt, or belongs to a different key.
    #[error("record checksum mismatch: stored {stored:08x}, computed {computed:08x}")]
    Checksum {
        /// The CRC32C in the record header.
        stored: u32,
        /// The CRC32C computed from the key and the bytes that were read.
        computed: u32,
    },
    /// The checksum is valid, but the flags are not.
    #[error(
        "record has unknown flags {found:#04x} in its header; it is corrupt or was written by a \
         newer version"
    )]
    UnknownFlags {
        /// The whole flags byte from the record header.
        found: u8,
    },
}

/// Encodes `record` for storage under `key`.
pub fn encode(key: &Key, record: &RowData) -> Bytes {
    // With the exact capacity, converting the vector to `Bytes` needs no second allocation.
    let expiry_bytes = record.expires_at.map_or(0, |_| EXPIRY_BYTES);
    let version_bytes = if record.has_expiry_version() { EXPIRY_VERSION_BYTES } else { 0 };
    let mut stored =
        Vec::with_capacity(HEADER_BYTES + expiry_bytes + version_bytes + record.value_len());
    stored.push(FORMAT);
    stored.extend_from_slice(&[0; 4]);
    let tombstone_flag = if record.value.is_none() { TOMBSTONE } else { 0 };
    let version_flag = if record.has_expiry_version() { EXPIRY_VERSION } else { 0 };
    stored.push(tombstone_flag | version_flag | record.expires_at.map_or(0, |_| EXPIRY));
    stored.extend_from_slice(&record.version.timestamp.0.to_be_bytes());
    stored.extend_from_slice(&record.version.incarnation.0.to_be_bytes());
    if let Some(Expiry(expiry)) = record.expires_at {
        stored.extend_from_slice(&expiry.to_be_bytes());
    }
    if record.has_expiry_version() {
        stored.extend_from_slice(&record.expiry_version.0.to_be_bytes());
    }
    stored.extend_from_slice(record.value.as_deref().unwrap_or_default());
    let checksum = checksum(FORMAT, key, &stored[BODY_OFFSET..]);
    stored[1..BODY_OFFSET].copy_from_slice(&checksum.to_be_bytes());
    Bytes::from(stored)
}

/// Decodes the record stored under `key`. The value is a slice of `bytes` and is not copied.
///
/// # Errors
/// Returns [`CorruptRecord`] unless [`encode`] produced `bytes` for the same key.
pub fn decode(key: &Key, bytes: &Bytes) -> Result<RowData, CorruptRecord> {
    if bytes.len() < HEADER_BYTES {
        return Err(CorruptRecord::TooShort { found: bytes.len() });
    }
    let mut rest = bytes.clone();
    let format = rest.get_u8();
    // If the record is still encrypted at this point, decryption must have failed, because
    // `EncryptedEngine` returns a value unchanged when it cannot decrypt it.
    if format == FORMAT_ENCRYPTED {
        return Err(CorruptRecord::Encrypted);
    }
    if format != FORMAT {
        return Err(CorruptRecord::UnknownFormat { found: format });
    }
    let stored = rest.get_u32();
    let computed = checksum(format, key, &bytes[BODY_OFFSET..]);
    if stored != computed {
        return Err(CorruptRecord::Checksum { stored, computed });
    }
    let flags = rest.get_u8();
    let timestamp = Timestamp(rest.get_u64());
    let version = Version { timestamp, incarnation: Incarnation(rest.get_u64()) };
    if flags & !(TOMBSTONE | EXPIRY_VERSION | EXPIRY) != 0 {
        return Err(CorruptRecord::UnknownFlags { found: flags });
    }
    let mut read_field = |is_present: bool| {
        let field = is_present.then(|| rest.try_get_u64()).transpose();
        field.map_err(|_| CorruptRecord::TooShort { found: bytes.len() })
    };
    let expires_at = read_field(flags & EXPIRY != 0)?.map(Expiry);
    let expiry_version = Timestamp(read_field(flags & EXPIRY_VERSION != 0)?.unwrap_or(0));
    let value = (flags & TOMBSTONE == 0).then_some(rest);
    Ok(RowData { version, value, expires_at, expiry_version })
}

const FORMAT: u8 = 1;
/// The first byte of an encrypted record: the format version and the encryption flag.
pub(super) const FORMAT_ENCRYPTED: u8 = FORMAT | 0x80;
const TOMBSTONE: u8 = 1;
const EXPIRY_VERSION: u8 = 2;
const EXPIRY: u8 = 4;
/// The offset of the flags, which is the first byte after the checksum.
const BODY_OFFSET: usize = 5;
const HEADER_BYTES: usize = 22;
const EXPIRY_BYTES: usize = 8;
const EXPIRY_VERSION_BYTES: usize = 8;

/// Computes a record's checksum over its key and the bytes after the checksum field. The format
/// byte seeds the CRC, so the checksum covers it too.
fn checksum(format: u8, key: &Key, rest: &[u8]) -> u32 {
    let seeded = crc32c::crc32c_append(u32::from(format), key.as_bytes());
    crc32c::crc32c_append(seeded, rest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new_record(timestamp: u64, incarnation: u64, value: Option<&[u8]>) -> RowData {
        let version =
            Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) };
        RowData::new(version, value.map(Bytes::copy_from_slice))
    }

    fn sample_records() -> [RowData; 8] {
        [
            new_record(1, 2, Some(b"value")).with_changed_expiry(Some(Expiry(77)), Timestamp(3)),
            new_record(1, 2, Some(b"")).with_changed_expiry(None, Timestamp(3)),
            new_record(1, 2, Some(b"value")).with_expiry(Some(Expiry(77))),
            new_record(1, 2, Some(b"")).with_expiry(Some(Expiry(u64::MAX))),
            new_record(1, 2, Some(b"value")),
            new_record(u64::MAX, u64::MAX, Some(b"")),
            new_record(3, 4, None),
            new_record(0, 0, Some(&[0; 300])),
        ]
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let key = Key::from("some/key");
        for record in sample_records() {
            let valid = encode(&key, &record);
            for bit in 0..valid.len() * 8 {
                let mut corrupt = valid.to_vec();
                corrupt[bit / 8] ^= 1 << (bit % 8);
                let result = decode(&key, &Bytes::from(corrupt));
                assert!(
                    result.is_err(),
                    "flipping bit {bit} of {record:?} was not detected: {result:?}"
                );
            }
        }
    }

    #[test]
    fn every_truncation_is_detected() {
        let key = Key::from("some/key");
        for record in sample_records() {
            let valid = encode(&key, &record);
            for len in 0..valid.len() {
                assert!(decode(&key, &valid.slice(..len)).is_err(), "{len} bytes of {record:?}");
            }
        }
    }

    #[test]
    fn record_decoded_under_wrong_key_is_rejected() {
        let stored = encode(&Key::from("a"), &new_record(1, 1, Some(b"v")));
        let result = decode(&Key::from("b"), &stored);
        assert!(matches!(result, Err(CorruptRecord::Checksum { .. })), "{result:?}");
    }

    #[test]
    fn unknown_format_is_distinguished_from_corruption() {
        let key = Key::from("a");
        let mut stored = encode(&key, &new_record(1, 1, None)).to_vec();
        stored[0] = FORMAT + 1;
        let result = decode(&key, &Bytes::from(stored));
        assert_eq!(result, Err(CorruptRecord::UnknownFormat { found: FORMAT + 1 }));
    }

    #[test]
    fn record_encoding_is_stable() {
        let stored = encode(&Key::from("a"), &new_record(1, 2, Some(b"v")));
        assert_eq!(stored[..BODY_OFFSET], [1, 0xae, 0xc5, 0x42, 0x9a]);
        let rest = [0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, b'v'];
        assert_eq!(stored[BODY_OFFSET..], rest);
        let expiring = encode(&Key::from("a"), &sample_records()[0]);
        let numbers = [1, 2, 77, 3].map(u64::to_be_bytes);
        assert_eq!(
            expiring[BODY_OFFSET..],
            [&[6_u8][..], numbers.as_flattened(), b"value"].concat()
        );
    }

    #[test]
    fn decode_does_not_copy_value() {
        let key = Key::from("a");
        let stored = encode(&key, &new_record(1, 1, Some(b"value")));
        let value = decode(&key, &stored).ok().and_then(|record| record.value).unwrap();
        assert_eq!(value.as_ptr(), stored[HEADER_BYTES..].as_ptr());
    }

    proptest! {
        #[test]
        fn record_round_trips(
            key in proptest::collection::vec(any::<u8>(), 0..40),
            timestamp in any::<u64>(),
            incarnation in any::<u64>(),
            value in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..200)),
            expiry in proptest::option::of(any::<u64>().prop_map(Expiry)),
            expiry_version in prop_oneof![Just(0), any::<u64>()].prop_map(Timestamp),
        ) {
            let key = Key::from(Bytes::from(key));
            let record = new_record(timestamp, incarnation, value.as_deref())
                .with_changed_expiry(expiry, expiry_version);
            prop_assert_eq!(decode(&key, &encode(&key, &record)), Ok(record));
        }
    }
}
