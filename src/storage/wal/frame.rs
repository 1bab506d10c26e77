//! WAL frames. A frame holds the records of one commit.
//!
//! ```text
//! crc32c u32 | payload bytes u32 | first LSN u64 | records u32 | kind u8 | header crc u24
//! payload
//! ```
//!
//! The first checksum covers the rest of the frame. It is seeded with the segment number, so bytes
//! from another segment never parse as a frame. No frame kind has the value 0, so zero-filled space
//! never parses as a frame either. The header has its own checksum (the low 24 bits of the CRC32C
//! of the fields between the two checksums), so the length of a torn (partially written) frame can
//! be trusted even if its payload cannot.
//!
//! In an encrypted segment, the payload of data frames is encrypted. See
//! [`crate::encryption`]. The checksums cover the bytes as they are stored on disk.

use bytes::{Buf, BufMut};
use coterie_core::types::Lsn;

use crate::wal::encoding::CRC_BYTES;

pub(super) const FRAME_HEADER_BYTES: usize = 24;
/// The range of bytes within a frame header that the header's own checksum covers.
const HEADER_FIELDS: std::ops::Range<usize> = CRC_BYTES..FRAME_HEADER_BYTES - HEADER_CRC_BYTES;
const HEADER_CRC_BYTES: usize = 3;

/// Whether a WAL frame holds records, seals a segment, or marks a clean shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// The frame holds records.
    Data = 1,
    /// Ends the segment. The WAL continues in the next segment, which is already durable.
    Sealed = 2,
    /// Marks a clean shutdown. More frames follow if the WAL was reopened.
    Closed = 3,
}

impl FrameKind {
    fn from_byte(byte: u8) -> Option<FrameKind> {
        [FrameKind::Data, FrameKind::Sealed, FrameKind::Closed]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// A checksummed unit of the WAL that is written and synced at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame<'a> {
    pub(super) kind: FrameKind,
    /// The LSN of the frame's first record, or of the next record if the frame has none.
    pub(super) first_lsn: Lsn,
    pub(super) records: u32,
    pub(super) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the frame at the start of `bytes`. Returns `None` if it is incomplete or corrupt.
    pub(super) fn parse(bytes: &'a [u8], segment: u64) -> Option<Frame<'a>> {
        let (crc, frame_bytes, frame) = read_header(bytes, segment)?;
        let encoded = bytes.get(..frame_bytes)?;
        (crc == crc32c::crc32c_append(checksum_seed(segment), &encoded[CRC_BYTES..]))
            .then_some(Frame { payload: &encoded[FRAME_HEADER_BYTES..], ..frame })
    }

    pub(super) fn encoded_len(&self) -> usize {
        FRAME_HEADER_BYTES + self.payload.len()
    }
}

/// Returns the associated data (AAD) for encrypting a frame's payload. It binds the payload to its
/// position in the WAL, so that it cannot be decrypted at another position.
pub(super) fn associated_data(segment: u64, first_lsn: Lsn) -> Vec<u8> {
    [&b"wal"[..], &segment.to_le_bytes(), &first_lsn.0.to_le_bytes()].concat()
}

/// Resets `buffer` and reserves space for a frame header. The caller then appends the payload.
pub(super) fn start_frame(buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.resize(FRAME_HEADER_BYTES, 0);
}

/// Fills in the header and checksums of the frame in `buffer`.
pub(super) fn finish_frame(
    buffer: &mut [u8],
    segment: u64,
    kind: FrameKind,
    first_lsn: Lsn,
    records: usize,
) {
    const TOO_LARGE: &str = "invariant: a frame fits in a segment";
    let payload_bytes = u32::try_from(buffer.len() - FRAME_HEADER_BYTES).expect(TOO_LARGE);
    let mut header = &mut buffer[CRC_BYTES..FRAME_HEADER_BYTES];
    header.put_u32_le(payload_bytes);
    header.put_u64_le(first_lsn.0);
    header.put_u32_le(u32::try_from(records).expect(TOO_LARGE));
    header.put_u8(kind as u8);
    let header_crc = header_crc(&buffer[HEADER_FIELDS], segment);
    buffer[HEADER_FIELDS.end..FRAME_HEADER_BYTES].copy_from_slice(&header_crc);
    let crc = crc32c::crc32c_append(checksum_seed(segment), &buffer[CRC_BYTES..]);
    buffer[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the total size of a partially written frame, as declared by its header. The frame starts
/// at the beginning of `bytes`. Returns `None` if the header is invalid.
pub(super) fn torn_frame_bytes(bytes: &[u8], segment: u64) -> Option<usize> {
    read_header(bytes, segment).map(|(_, frame_bytes, _)| frame_bytes)
}

/// Parses and validates a frame header. Returns the frame's checksum, its total size, and the frame
/// without its payload.
fn read_header(bytes: &[u8], segment: u64) -> Option<(u32, usize, Frame<'static>)> {
    let mut header = bytes.get(..FRAME_HEADER_BYTES)?;
    // Do the cheapest check first, because recovery calls this at every byte offset of a torn tail.
    let kind = FrameKind::from_byte(header[HEADER_FIELDS.end - 1])?;
    if header[HEADER_FIELDS.end..] != header_crc(&header[HEADER_FIELDS], segment) {
        return None;
    }
    let crc = header.get_u32_le();
    let frame_bytes = FRAME_HEADER_BYTES + header.get_u32_le() as usize;
    let first_lsn = Lsn(header.get_u64_le());
    let frame = Frame { kind, first_lsn, records: header.get_u32_le(), payload: &[] };
    Some((crc, frame_bytes, frame))
}

fn header_crc(fields: &[u8], segment: u64) -> [u8; HEADER_CRC_BYTES] {
    let [low, mid, high, _] = crc32c::crc32c_append(checksum_seed(segment), fields).to_le_bytes();
    [low, mid, high]
}

/// Returns the initial CRC value for a segment's frames, so that a frame from another segment fails
/// its checksum.
fn checksum_seed(segment: u64) -> u32 {
    crc32c::crc32c(&segment.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode_test_frame(segment: u64, payload: &[u8]) -> Vec<u8> {
        let mut buffer = Vec::new();
        start_frame(&mut buffer);
        buffer.extend_from_slice(payload);
        finish_frame(&mut buffer, segment, FrameKind::Data, Lsn(7), 3);
        buffer
    }

    proptest! {
        #[test]
        fn frame_round_trips(
            segment in any::<u64>(),
            payload in proptest::collection::vec(any::<u8>(), 0..500),
            rest in proptest::collection::vec(any::<u8>(), 0..50),
        ) {
            let mut bytes = encode_test_frame(segment, &payload);
            let frame_bytes = bytes.len();
            bytes.extend_from_slice(&rest);
            let read = Frame::parse(&bytes, segment).unwrap();
            prop_assert_eq!(read.encoded_len(), frame_bytes);
            prop_assert_eq!(read.payload, &payload[..]);
            prop_assert_eq!((read.kind, read.records), (FrameKind::Data, 3));
            prop_assert_eq!(read.first_lsn, Lsn(7));
        }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let valid = encode_test_frame(1, b"some payload");
        for bit in 0..valid.len() * 8 {
            let mut bytes = valid.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Frame::parse(&bytes, 1), None, "bit {bit}");
        }
    }

    #[test]
    fn frame_from_another_segment_is_rejected() {
        let bytes = encode_test_frame(1, b"some payload");
        assert!(Frame::parse(&bytes, 1).is_some());
        assert_eq!(Frame::parse(&bytes, 2), None);
    }

    #[test]
    fn zeros_do_not_parse_as_frame() {
        for bytes in 0..100 {
            assert_eq!(Frame::parse(&vec![0; bytes], 0), None);
        }
    }

    #[test]
    fn torn_frame_with_valid_header_reports_its_length() {
        let bytes = encode_test_frame(1, b"some payload");
        assert_eq!(torn_frame_bytes(&bytes[..30], 1), Some(bytes.len()));
        assert_eq!(torn_frame_bytes(&bytes, 2), None);
        for bit in CRC_BYTES * 8..FRAME_HEADER_BYTES * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(torn_frame_bytes(&bytes, 1), None, "bit {bit}");
        }
    }
}
