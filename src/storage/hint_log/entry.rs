//! The on-disk format of hint segments, and the hint log's error type.
//!
//! ```text
//! magic [8] | format u32 | target u64 | segment u64 | preceding u64 | crc32c u32 | entries
//! entry: crc32c u32 | row bytes u32 | sequence u64 | created ms u64 | rows
//! ```
//!
//! `target` is the node that the hints are for. `preceding` is the sequence number of the last hint
//! written before this segment. If the previous segment ends at a lower sequence number, hints are
//! missing. The top bit of `segment` gives the [kind](HintKind) of the hints.
//!
//! An entry's checksum is seeded with the target and segment number, so bytes from another file
//! never parse as an entry. The top bit of the row length marks an encrypted row. See
//! [`crate::encryption`].

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use coterie_core::codec::{Codec, Reader, Writer, encoded_len};
use coterie_core::types::{NodeId, WriteRows};

use crate::encryption::Cipher;
use crate::files::Files;
use crate::wal::encoding::{CRC_BYTES, ENCRYPTED_FILE, decode_header, encode_header, format_field};

pub(crate) const HINTS_DIR: &str = "hints";
const FORMAT: u32 = 1;
const MAGIC: [u8; 8] = *b"COTR-HNT";
const ENTRY_HEADER_BYTES: usize = 24;
const ENCRYPTED_FLAG: u32 = 1 << 31;
/// The suffix added to the file name of an unreadable segment. A file with this suffix is ignored,
/// but kept for inspection.
pub(super) const QUARANTINE_SUFFIX: &str = ".damaged";

/// An error from storing or reading hints.
#[derive(Debug, thiserror::Error)]
pub enum HintLogError {
    /// A segment's header has a format version that this binary cannot read.
    #[error(
        "hint segment {segment} has unsupported format {got} (this version supports formats up to \
         {supported}); run the version that wrote it, or a newer one"
    )]
    UnknownFormat {
        /// The file name of the segment.
        segment: String,
        /// The format version in the segment header.
        got: u32,
        /// The highest format version that this binary can read.
        supported: u32,
    },
    /// A file system operation on the hint log failed.
    #[error("failed to {operation} hint segment {segment}: {source}")]
    Io {
        /// The operation that failed, as a verb for the error message.
        operation: &'static str,
        /// The name of the affected segment, for the error message.
        segment: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl HintLogError {
    /// Returns a `map_err` adapter that attaches the operation and the segment name.
    pub(super) fn map_io_error(
        operation: &'static str,
        segment: String,
    ) -> impl FnOnce(io::Error) -> HintLogError {
        move |source| HintLogError::Io { operation, segment, source }
    }
}

/// Whether the durability of a write can depend on a hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HintKind {
    /// The node acknowledged the hint in a sloppy quorum, so it may be the only copy of the write.
    Fallback,
    /// The hint did not count toward a quorum, and anti-entropy can replace it.
    Spare,
}

impl HintKind {
    /// Returns the lowest number of a segment with such hints.
    ///
    /// Version 0.1.0-rc.1 mixed both kinds, and numbered its segments from 1. Its hints therefore
    /// count as fallback hints.
    pub(super) fn first_segment_number(self) -> u64 {
        match self {
            HintKind::Fallback => 1,
            HintKind::Spare => 1 << 63,
        }
    }
}

/// Identifies a queue of hints. Each queue has its own segments and sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HintQueueId {
    /// The node that the hints are for.
    pub target: NodeId,
    /// The kind of the hints.
    pub kind: HintKind,
}

/// Identifies a hint segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentId {
    pub(super) target: NodeId,
    pub(super) number: u64,
}

impl SegmentId {
    pub(super) fn queue(&self) -> HintQueueId {
        let is_spare = self.number >= HintKind::Spare.first_segment_number();
        let kind = if is_spare { HintKind::Spare } else { HintKind::Fallback };
        HintQueueId { target: self.target, kind }
    }

    pub(super) fn path(&self) -> String {
        format!("{HINTS_DIR}/{}", self.file_name())
    }

    pub(super) fn file_name(&self) -> String {
        format!("{}-{:016x}.hints", self.target, self.number)
    }

    pub(super) fn parse_file_name(name: &str) -> Option<SegmentId> {
        let (target, number) = name.strip_suffix(".hints")?.split_once('-')?;
        let number = u64::from_str_radix(number, 16).ok()?;
        let id = SegmentId { target: target.parse().ok()?, number };
        (id.file_name() == name).then_some(id)
    }

    /// Renames an unreadable segment, so that it is ignored from now on but kept for inspection.
    pub(super) fn quarantine(&self, files: &dyn Files) -> Result<(), HintLogError> {
        let quarantine_path = format!("{}{QUARANTINE_SUFFIX}", self.path());
        files
            .rename(&self.path(), &quarantine_path)
            .map_err(HintLogError::map_io_error("quarantine", self.file_name()))
    }

    pub(super) fn encode_header(&self, preceding: u64, encrypted: bool) -> Vec<u8> {
        let format = format_field(FORMAT, encrypted);
        encode_header(&MAGIC, format, [self.target.0, self.number, preceding])
    }

    /// Decodes a segment header and returns the sequence number of the last hint that was written
    /// before this segment. Returns `None` if the header is corrupt or belongs to another segment.
    pub(super) fn read_header(&self, bytes: &[u8]) -> Result<Option<u64>, HintLogError> {
        let Ok((format, [target, number, preceding])) = decode_header(&MAGIC, bytes) else {
            return Ok(None);
        };
        let got = format & !ENCRYPTED_FILE;
        if got != FORMAT {
            let segment = self.file_name();
            let supported = FORMAT;
            return Err(HintLogError::UnknownFormat { segment, got, supported });
        }
        let owner = SegmentId { target: NodeId(target), number };
        Ok((owner == *self).then_some(preceding))
    }

    pub(super) fn is_encrypted(bytes: &[u8]) -> bool {
        decode_header(&MAGIC, bytes).is_ok_and(|(format, _)| format & ENCRYPTED_FILE != 0)
    }

    pub(super) fn encode_entry(
        &self,
        hint: &Hint,
        cipher: Option<&Arc<Cipher>>,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        // Reserve space for the checksum and the length, which are filled in below.
        out.put_bytes(0, 2 * CRC_BYTES);
        out.put_u64_le(hint.sequence);
        out.put_u64_le(hint.created_wall_ms);
        hint.rows.write(&mut Writer::new(out));
        if let Some(cipher) = cipher {
            cipher.encrypt(&self.associated_data(hint.sequence), out, start + ENTRY_HEADER_BYTES);
        }
        let row_bytes = u32::try_from(out.len() - start - ENTRY_HEADER_BYTES)
            .expect("invariant: keys and values are far below 2 GiB");
        let length = row_bytes | cipher.map_or(0, |_| ENCRYPTED_FLAG);
        out[start + CRC_BYTES..start + 2 * CRC_BYTES].copy_from_slice(&length.to_le_bytes());
        let crc = crc32c::crc32c_append(self.checksum_seed(), &out[start + CRC_BYTES..]);
        out[start..start + CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
    }

    /// Parses the entry at the start of `bytes` and returns it with its encoded size. Returns
    /// `None` if the entry is corrupt or incomplete.
    pub(super) fn parse_entry(
        &self,
        bytes: &[u8],
        cipher: Option<&Arc<Cipher>>,
    ) -> Option<(Hint, usize)> {
        let mut header = bytes.get(..ENTRY_HEADER_BYTES)?;
        let crc = header.get_u32_le();
        let length = header.get_u32_le();
        let entry_bytes = ENTRY_HEADER_BYTES + (length & !ENCRYPTED_FLAG) as usize;
        let entry = bytes.get(..entry_bytes)?;
        if crc32c::crc32c_append(self.checksum_seed(), &entry[CRC_BYTES..]) != crc {
            return None;
        }
        let sequence = header.get_u64_le();
        let created_wall_ms = header.get_u64_le();
        let row = &entry[ENTRY_HEADER_BYTES..];
        let decrypted = match length & ENCRYPTED_FLAG {
            0 => None,
            _ => Some(cipher?.decrypt(&self.associated_data(sequence), row)?),
        };
        let mut reader = Reader::new(decrypted.as_deref().unwrap_or(row));
        let rows = WriteRows::read(&mut reader, "Hint.rows").ok()?;
        reader.finish().ok()?;
        Some((Hint { sequence, rows, created_wall_ms }, entry_bytes))
    }

    /// Returns the AEAD associated data for a hint: its target node, segment number and sequence
    /// number. An encrypted hint therefore cannot be decrypted at any other position.
    fn associated_data(&self, sequence: u64) -> Vec<u8> {
        let numbers = [self.target.0, self.number, sequence].map(u64::to_le_bytes);
        [&b"hint"[..], numbers.as_flattened()].concat()
    }

    /// Returns the initial checksum value for this segment's entries, so that an entry from another
    /// segment fails its checksum.
    fn checksum_seed(&self) -> u32 {
        let checksum_seed = crc32c::crc32c(&self.target.0.to_le_bytes());
        crc32c::crc32c_append(checksum_seed, &self.number.to_le_bytes())
    }
}

/// Returns the encoded size of a hint entry that holds `rows`, excluding encryption overhead.
pub(super) fn encoded_entry_size(rows: &WriteRows) -> usize {
    ENTRY_HEADER_BYTES + encoded_len(&|writer| rows.write(writer))
}

/// A write stored on behalf of a replica that missed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The hint's position in the queue for its target node. Sequence numbers are consecutive and
    /// start at 1. They may start again from 1 if the node restarts while the queue is empty.
    pub sequence: u64,
    /// The row to deliver, or all rows of a batch.
    pub rows: WriteRows,
    /// When the hint was created, in Unix milliseconds.
    pub created_wall_ms: u64,
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{
        Expiry, Incarnation, Key, KeyspaceId, Row, RowData, Timestamp, Version,
    };

    use super::*;
    use crate::encryption::ENCRYPTION_OVERHEAD_BYTES;
    use crate::encryption::testing::fixed_key_cipher;
    use crate::wal::encoding::SEGMENT_HEADER_BYTES;

    const ID: SegmentId = SegmentId { target: NodeId(0xab), number: 3 };

    fn sample_hint() -> Hint {
        let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
        let record = RowData::new(version, Some("value".into())).with_expiry(Some(Expiry(8)));
        let row = Row { keyspace: KeyspaceId(0), key: Key::from("key"), record };
        Hint { sequence: 9, rows: row.into(), created_wall_ms: 77 }
    }

    #[test]
    fn only_canonical_segment_names_parse() {
        assert_eq!(SegmentId::parse_file_name(&ID.file_name()), Some(ID));
        for foreign in ["", "1-1.hints", "00000000000000ab-0000000000000003.hints.damaged"] {
            assert_eq!(SegmentId::parse_file_name(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn hint_entry_round_trips_through_encoding() {
        for cipher in [None, Some(&fixed_key_cipher())] {
            let mut bytes = Vec::new();
            ID.encode_entry(&sample_hint(), cipher, &mut bytes);
            let overhead_bytes = cipher.map_or(0, |_| ENCRYPTION_OVERHEAD_BYTES);
            assert_eq!(bytes.len(), encoded_entry_size(&sample_hint().rows) + overhead_bytes);
            let expected = Some((sample_hint(), bytes.len()));
            bytes.push(1);
            assert_eq!(ID.parse_entry(&bytes, cipher), expected);
        }
    }

    #[test]
    fn every_bit_flip_in_entry_is_detected() {
        for cipher in [None, Some(&fixed_key_cipher())] {
            let mut valid = Vec::new();
            ID.encode_entry(&sample_hint(), cipher, &mut valid);
            for bit in 0..valid.len() * 8 {
                let mut bytes = valid.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(ID.parse_entry(&bytes, cipher), None, "bit {bit}");
            }
        }
    }

    #[test]
    fn entry_from_another_segment_is_rejected() {
        let mut bytes = Vec::new();
        ID.encode_entry(&sample_hint(), None, &mut bytes);
        assert_eq!(SegmentId { number: 4, ..ID }.parse_entry(&bytes, None), None);
    }

    #[test]
    fn header_that_is_corrupt_or_from_another_segment_is_rejected() {
        let valid = ID.encode_header(8, false);
        assert_eq!(valid.len(), SEGMENT_HEADER_BYTES);
        assert_eq!(ID.read_header(&valid).unwrap(), Some(8));
        assert_eq!(SegmentId { number: 4, ..ID }.read_header(&valid).unwrap(), None);
        for bit in 0..valid.len() * 8 {
            let mut bytes = valid.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(ID.read_header(&bytes).unwrap(), None, "bit {bit}");
        }
    }

    #[test]
    fn unknown_format_is_reported() {
        let error = ID.read_header(&header_with_format(4)).unwrap_err();
        assert!(
            matches!(error, HintLogError::UnknownFormat { got: 4, supported: 1, .. }),
            "{error}"
        );
    }

    #[test]
    fn header_encoding_is_stable() {
        assert!(ID.encode_header(8, false).starts_with(b"COTR-HNT\x01\0\0\0"));
        assert!(ID.encode_header(8, true).starts_with(b"COTR-HNT\x01\0\0\x80"));
    }

    #[test]
    fn entry_encoding_is_stable() {
        let rows = coterie_core::codec::encode_to_vec(&|writer| sample_hint().rows.write(writer));
        let length = (rows.len() as u32).to_le_bytes();
        let body = [&length[..], &9_u64.to_le_bytes(), &77_u64.to_le_bytes(), &rows].concat();
        let covered = [&0xab_u64.to_le_bytes()[..], &3_u64.to_le_bytes(), &body].concat();
        let mut bytes = Vec::new();
        ID.encode_entry(&sample_hint(), None, &mut bytes);
        assert_eq!(bytes, [&crc32c::crc32c(&covered).to_le_bytes()[..], &body].concat());
    }

    fn header_with_format(format: u8) -> Vec<u8> {
        let mut bytes = ID.encode_header(8, false);
        bytes[8] = format;
        let body = SEGMENT_HEADER_BYTES - CRC_BYTES;
        let crc = crc32c::crc32c(&bytes[..body]);
        bytes[body..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }
}
