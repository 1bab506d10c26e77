//! The file header shared by WAL and hint segments.

use bytes::{Buf, BufMut};

pub(crate) const CRC_BYTES: usize = 4;
pub(crate) const SEGMENT_HEADER_BYTES: usize = 40;

/// The top bit of a header's format field, which is set if the file's contents are encrypted. The
/// other bits are the format version.
pub(crate) const ENCRYPTED_FILE: u32 = 1 << 31;

/// Returns the value of a header's format field.
pub(crate) fn format_field(version: u32, is_encrypted: bool) -> u32 {
    if is_encrypted { version | ENCRYPTED_FILE } else { version }
}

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

/// Decodes the segment header at the start of `bytes`. Returns its format field and its three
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
