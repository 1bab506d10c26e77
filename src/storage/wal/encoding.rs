//! Encoding primitives for WAL records, and the file header shared by WAL and hint segments.

use bytes::{Buf, BufMut, Bytes, TryGetError};

pub(crate) const CRC_BYTES: usize = 4;
pub(crate) const SEGMENT_HEADER_BYTES: usize = 40;

/// Encodes a segment header: magic number, format version, three integers whose meaning the caller
/// defines, and a checksum. This layout is the same in every format version.
pub(crate) fn encode_header(magic: &[u8; 8], format: u32, fields: [u64; 3]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(SEGMENT_HEADER_BYTES);
    bytes.put_slice(magic);
    bytes.put_u32_le(format);
    fields.into_iter().for_each(|number| bytes.put_u64_le(number));
    bytes.put_u32_le(crc32c::crc32c(&bytes));
    bytes
}

/// Decodes the segment header at the start of `bytes`. Returns its format version and its three
/// integer fields, or a description of why the header is invalid.
pub(crate) fn decode_header(
    magic: &[u8; 8],
    bytes: &[u8],
) -> Result<(u32, [u64; 3]), &'static str> {
    let header = bytes.get(..SEGMENT_HEADER_BYTES).ok_or("the file is shorter than its header")?;
    let (body, mut crc) = header.split_at(SEGMENT_HEADER_BYTES - CRC_BYTES);
    let mut rest =
        body.strip_prefix(magic).ok_or("the file does not start with the expected magic number")?;
    if crc.get_u32_le() != crc32c::crc32c(body) {
        return Err("header checksum mismatch");
    }
    let format = rest.get_u32_le();
    Ok((format, [rest.get_u64_le(), rest.get_u64_le(), rest.get_u64_le()]))
}

/// A destination for encoded bytes. A `Vec<u8>` stores them, and a `usize` only counts them.
pub(crate) trait ByteSink {
    fn put(&mut self, bytes: &[u8]);
}

impl ByteSink for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl ByteSink for usize {
    fn put(&mut self, bytes: &[u8]) {
        *self += bytes.len();
    }
}

/// Returns the number of bytes that `encode` produces.
pub(crate) fn encoded_len(encode: impl FnOnce(&mut usize)) -> usize {
    let mut bytes = 0;
    encode(&mut bytes);
    bytes
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordDecodeError {
    /// The record was written by a newer version of Coterie.
    #[error("unknown record kind {kind}")]
    UnknownKind { kind: u8 },
    /// The record's contents are invalid. No version of Coterie writes such a record.
    #[error("malformed record: {reason}")]
    Malformed { reason: &'static str },
}

impl From<TryGetError> for RecordDecodeError {
    fn from(_: TryGetError) -> Self {
        RecordDecodeError::Malformed { reason: "unexpected end of record" }
    }
}

/// Writes a length or item count as a 32-bit integer.
pub(super) fn put_count(count: usize, out: &mut impl ByteSink) {
    let count = u32::try_from(count).expect("invariant: a record fits in a segment");
    out.put(&count.to_le_bytes());
}

/// Decodes a count-prefixed list, using `take` for each item, and advances `bytes` past it.
pub(super) fn take_list<T, L: FromIterator<T>>(
    bytes: &mut &[u8],
    mut take: impl FnMut(&mut &[u8]) -> Result<T, RecordDecodeError>,
) -> Result<L, RecordDecodeError> {
    (0..bytes.try_get_u32_le()?).map(|_| take(bytes)).collect()
}

/// Writes length-prefixed bytes.
pub(super) fn put_bytes(bytes: &[u8], out: &mut impl ByteSink) {
    put_count(bytes.len(), out);
    out.put(bytes);
}

/// Decodes length-prefixed bytes and advances `bytes` past them.
pub(super) fn take_bytes(bytes: &mut &[u8]) -> Result<Bytes, RecordDecodeError> {
    let length = bytes.try_get_u32_le()? as usize;
    let (taken, rest) = bytes
        .split_at_checked(length)
        .ok_or(RecordDecodeError::Malformed { reason: "unexpected end of record" })?;
    *bytes = rest;
    // Copy the bytes, because a slice would keep the whole segment in memory.
    Ok(Bytes::copy_from_slice(taken))
}
