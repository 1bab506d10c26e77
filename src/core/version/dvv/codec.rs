//! Encoding of sibling rows for storage, and of causal contexts for clients.
//!
//! A row is encoded as follows, with all integers big-endian:
//!
//! * the format version (1 byte) and the row's `height` tie-breaker (2 bytes)
//! * the number of version vector entries (4 bytes), then for each an incarnation and a timestamp
//!   (8 bytes each)
//! * the number of values (4 bytes), then for each an incarnation and a timestamp (8 bytes each), a
//!   length (4 bytes) and the value's bytes
//!
//! Version vector entries and values are sorted and unique.
//!
//! A context is the format version, the version vector entries, and a CRC32C, in base64url without
//! padding (RFC 4648, section 5). The checksum also includes the keyspace ID and the key, so that a
//! context that belongs to another key or keyspace is detected. The version vector alone could not
//! reveal this, because a node writes all keys under the same incarnation.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, Bytes, TryGetError};

use super::{Context, Siblings};
use crate::types::{Incarnation, Key, KeyspaceId, Timestamp, Version};

const VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 4;
const CLOCK_ENTRY_BYTES: usize = 16;
/// The encoded size of an empty value: its incarnation, timestamp and length fields.
const MIN_VALUE_BYTES: usize = 20;

/// An error from decoding a sibling row or a context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SiblingsDecodeError {
    /// The input is not a valid encoding.
    #[error("invalid encoding; pass the context unchanged from an earlier response for this key")]
    Malformed,
    /// The input has an unsupported format version.
    #[error(
        "unsupported format version {0} (expected {VERSION}); read the key again to get a new \
         context"
    )]
    Version(u8),
    /// The checksum does not match: the context belongs to another key or was modified.
    #[error("issued for another key or keyspace; use a context returned for this key")]
    OtherKey,
}

impl From<TryGetError> for SiblingsDecodeError {
    fn from(_: TryGetError) -> Self {
        SiblingsDecodeError::Malformed
    }
}

impl Siblings {
    /// Encodes the row as a record value.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = vec![VERSION];
        bytes.extend(self.height.to_be_bytes());
        encode_version_vector(&self.clock, &mut bytes);
        bytes.extend((self.values.len() as u32).to_be_bytes());
        for (dot, value) in &self.values {
            bytes.extend(dot.incarnation.0.to_be_bytes());
            bytes.extend(dot.timestamp.0.to_be_bytes());
            bytes.extend((value.len() as u32).to_be_bytes());
            bytes.extend_from_slice(value);
        }
        Bytes::from(bytes)
    }

    /// Decodes a row from a record value. The sibling values are slices of `bytes`, not copies.
    pub(crate) fn decode(mut bytes: Bytes) -> Result<Siblings, SiblingsDecodeError> {
        check_format_version(&mut bytes)?;
        let height = bytes.try_get_u16()?;
        let clock = decode_version_vector(&mut bytes)?;
        let mut row = Siblings { clock, height, ..Siblings::default() };
        let count = bytes.try_get_u32()? as usize;
        if count > bytes.len() / MIN_VALUE_BYTES {
            return Err(SiblingsDecodeError::Malformed);
        }
        for _ in 0..count {
            let incarnation = Incarnation(bytes.try_get_u64()?);
            let timestamp = Timestamp(bytes.try_get_u64()?);
            let dot = Version { timestamp, incarnation };
            let length = bytes.try_get_u32()? as usize;
            let last = row.values.last_key_value();
            let is_sorted = last.is_none_or(|(last, _)| *last < dot);
            if length > bytes.len() || !row.clock.covers(dot) || !is_sorted {
                return Err(SiblingsDecodeError::Malformed);
            }
            row.values.insert(dot, bytes.split_to(length));
        }
        if bytes.is_empty() { Ok(row) } else { Err(SiblingsDecodeError::Malformed) }
    }
}

impl Context {
    /// Encodes the context in the binary form that is sent between nodes: the format version,
    /// followed by the version vector. Unlike `to_text`, it adds no checksum.
    pub fn encode(&self) -> Bytes {
        let mut bytes = vec![VERSION];
        encode_version_vector(self, &mut bytes);
        Bytes::from(bytes)
    }

    /// Decodes a causal context from the binary form that is sent between nodes.
    pub fn decode(mut bytes: Bytes) -> Result<Context, SiblingsDecodeError> {
        check_format_version(&mut bytes)?;
        let context = decode_version_vector(&mut bytes)?;
        if bytes.is_empty() { Ok(context) } else { Err(SiblingsDecodeError::Malformed) }
    }

    /// Encodes the context of a key as text for a client.
    pub fn to_text(&self, keyspace: KeyspaceId, key: &Key) -> String {
        let mut bytes = self.encode().to_vec();
        bytes.extend(checksum(keyspace, key, &bytes).to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a context from a client, and checks that it belongs to the given key.
    pub(crate) fn from_text(
        text: &str,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Context, SiblingsDecodeError> {
        let (context, body, expected) = Context::parse_text_unverified(text)?;
        match checksum(keyspace, key, &body) == expected {
            true => Ok(context),
            false => Err(SiblingsDecodeError::OtherKey),
        }
    }

    /// Returns true if `text` is a well-formed context, without checking which key it belongs to.
    pub fn is_well_formed(text: &str) -> bool {
        Context::parse_text_unverified(text).is_ok()
    }

    /// Decodes the text form of a context without verifying its checksum. Returns the context, its
    /// binary encoding, and the checksum stored in the text.
    fn parse_text_unverified(text: &str) -> Result<(Context, Bytes, u32), SiblingsDecodeError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| SiblingsDecodeError::Malformed)?;
        let split = bytes.split_last_chunk::<CHECKSUM_BYTES>();
        let (body, expected) = split.ok_or(SiblingsDecodeError::Malformed)?;
        let body = Bytes::copy_from_slice(body);
        Ok((Context::decode(body.clone())?, body, u32::from_be_bytes(*expected)))
    }
}

/// Returns the checksum that binds an encoded context to its keyspace and key.
fn checksum(keyspace: KeyspaceId, key: &Key, body: &[u8]) -> u32 {
    let parts = [&keyspace.0.to_be_bytes()[..], key.as_bytes(), body];
    parts.into_iter().fold(0, crc32c::crc32c_append)
}

fn encode_version_vector(context: &Context, out: &mut Vec<u8>) {
    out.extend((context.0.len() as u32).to_be_bytes());
    for (incarnation, seen) in &context.0 {
        out.extend([incarnation.0, seen.0].iter().flat_map(|field| field.to_be_bytes()));
    }
}

fn decode_version_vector(bytes: &mut Bytes) -> Result<Context, SiblingsDecodeError> {
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / CLOCK_ENTRY_BYTES {
        return Err(SiblingsDecodeError::Malformed);
    }
    let mut context = Context::default();
    for _ in 0..count {
        let incarnation = Incarnation(bytes.try_get_u64()?);
        let seen = Timestamp(bytes.try_get_u64()?);
        if context.0.last_key_value().is_some_and(|(last, _)| *last >= incarnation) {
            return Err(SiblingsDecodeError::Malformed);
        }
        context.0.insert(incarnation, seen);
    }
    Ok(context)
}

fn check_format_version(bytes: &mut Bytes) -> Result<(), SiblingsDecodeError> {
    match bytes.try_get_u8()? {
        VERSION => Ok(()),
        other => Err(SiblingsDecodeError::Version(other)),
    }
}
