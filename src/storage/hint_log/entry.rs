//! The bytes of a hint segment, and what may be wrong with one.
//!
//! ```text
//! magic [8] | format u32 | target u64 | segment u64 | preceding u64 | crc32c u32 | entries
//! entry: crc32c u32 | row bytes u32 | sequence u64 | created ms u64 | row
//! ```
//!
//! `preceding` is the sequence of the last hint written before this segment: where a segment before
//! it ends earlier, hints are missing.
//!
//! An entry's checksum starts from a seed made of target and segment, so bytes of another file are
//! no entry here. The highest bit of its row's bytes says that the row is encrypted: see
//! [`crate::storage::encryption`].

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use crate::storage::encryption::Cipher;
use crate::storage::files::Files;
use crate::storage::hint_log::Hint;
use crate::storage::wal::encoding::{CRC_BYTES, counted, decode_header, encode_header};
use crate::storage::wal::record::{decode_row, encode_row};
use crate::types::{NodeId, Row};

pub(super) const FOLDER: &str = "hints";
/// The formats that this program writes, and the oldest that it reads. Until 2 no row expired. In
/// the last, rows are encrypted. The header keeps its layout in every format.
const FORMAT: u32 = 2;
const FORMAT_ENCRYPTED: u32 = 3;
const FORMAT_OLDEST: u32 = 1;
const MAGIC: [u8; 8] = *b"CoterHNT";
const ENTRY_HEADER_BYTES: usize = 24;
const ENCRYPTED: u32 = 1 << 31;
/// Ends the name of a file that was set aside.
pub(super) const DAMAGED: &str = ".damaged";

/// Why hints could not be kept or read.
#[derive(Debug, thiserror::Error)]
pub enum HintLogError {
    #[error("hint segment {segment} has format {got}, this program knows format {known}")]
    UnknownFormat { segment: String, got: u32, known: u32 },
    #[error("could not {during} hint segment {segment}: {source}")]
    Io { during: &'static str, segment: String, source: io::Error },
}

impl HintLogError {
    /// For `map_err`: names what was done to which segment.
    pub(super) fn io(
        during: &'static str,
        segment: String,
    ) -> impl FnOnce(io::Error) -> HintLogError {
        move |source| HintLogError::Io { during, segment, source }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentId {
    pub(super) target: NodeId,
    pub(super) number: u64,
}

impl SegmentId {
    pub(super) fn path(&self) -> String {
        format!("{FOLDER}/{}", self.name())
    }

    pub(super) fn name(&self) -> String {
        format!("{}-{:016x}.hints", self.target, self.number)
    }

    pub(super) fn parse(name: &str) -> Option<SegmentId> {
        let (target, number) = name.strip_suffix(".hints")?.split_once('-')?;
        let number = u64::from_str_radix(number, 16).ok()?;
        let id = SegmentId { target: target.parse().ok()?, number };
        (id.name() == name).then_some(id)
    }

    /// Renames a segment of which nothing can be read, so that it is met no more but not destroyed.
    pub(super) fn set_aside(&self, files: &dyn Files) -> Result<(), HintLogError> {
        let aside = format!("{}{DAMAGED}", self.path());
        files.rename(&self.path(), &aside).map_err(HintLogError::io("set aside", self.name()))
    }

    pub(super) fn encode_header(&self, preceding: u64, encrypted: bool) -> Vec<u8> {
        let format = if encrypted { FORMAT_ENCRYPTED } else { FORMAT };
        encode_header(&MAGIC, format, [self.target.0, self.number, preceding])
    }

    /// The `preceding` of the header, if that is sound and this segment's.
    pub(super) fn read_header(&self, bytes: &[u8]) -> Result<Option<u64>, HintLogError> {
        let Ok((format, [target, number, preceding])) = decode_header(&MAGIC, bytes) else {
            return Ok(None);
        };
        if !(FORMAT_OLDEST..=FORMAT_ENCRYPTED).contains(&format) {
            let segment = self.name();
            let known = FORMAT_ENCRYPTED;
            return Err(HintLogError::UnknownFormat { segment, got: format, known });
        }
        let owner = SegmentId { target: NodeId(target), number };
        Ok((owner == *self).then_some(preceding))
    }

    pub(super) fn is_encrypted(bytes: &[u8]) -> bool {
        decode_header(&MAGIC, bytes).is_ok_and(|(format, _)| format == FORMAT_ENCRYPTED)
    }

    pub(super) fn encode_entry(
        &self,
        hint: &Hint,
        cipher: Option<&Arc<Cipher>>,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        out.put_bytes(0, 2 * CRC_BYTES);
        out.put_u64_le(hint.sequence);
        out.put_u64_le(hint.created_wall_ms);
        encode_row(&hint.row, out);
        if let Some(cipher) = cipher {
            cipher.encrypt(&self.place(hint.sequence), out, start + ENTRY_HEADER_BYTES);
        }
        let row_bytes = u32::try_from(out.len() - start - ENTRY_HEADER_BYTES)
            .expect("invariant: keys and values are far below 2 GiB");
        let length = row_bytes | cipher.map_or(0, |_| ENCRYPTED);
        out[start + CRC_BYTES..start + 2 * CRC_BYTES].copy_from_slice(&length.to_le_bytes());
        let crc = crc32c::crc32c_append(self.seed(), &out[start + CRC_BYTES..]);
        out[start..start + CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
    }

    /// The entry at the front of some bytes, and how many it takes; `None` if there is no sound
    /// one, or not all of it.
    pub(super) fn parse_entry(
        &self,
        bytes: &[u8],
        cipher: Option<&Arc<Cipher>>,
    ) -> Option<(Hint, usize)> {
        let mut header = bytes.get(..ENTRY_HEADER_BYTES)?;
        let crc = header.get_u32_le();
        let length = header.get_u32_le();
        let entry_bytes = ENTRY_HEADER_BYTES + (length & !ENCRYPTED) as usize;
        let entry = bytes.get(..entry_bytes)?;
        if crc32c::crc32c_append(self.seed(), &entry[CRC_BYTES..]) != crc {
            return None;
        }
        let sequence = header.get_u64_le();
        let created_wall_ms = header.get_u64_le();
        let row = &entry[ENTRY_HEADER_BYTES..];
        let decrypted = match length & ENCRYPTED {
            0 => None,
            _ => Some(cipher?.decrypt(&self.place(sequence), row)?),
        };
        let mut row = decrypted.as_deref().unwrap_or(row);
        let hint = Hint { sequence, row: decode_row(&mut row).ok()?, created_wall_ms };
        row.is_empty().then_some((hint, entry_bytes))
    }

    fn place(&self, sequence: u64) -> Vec<u8> {
        let numbers = [self.target.0, self.number, sequence].map(u64::to_le_bytes);
        [&b"hint"[..], numbers.as_flattened()].concat()
    }

    fn seed(&self) -> u32 {
        let seed = crc32c::crc32c(&self.target.0.to_le_bytes());
        crc32c::crc32c_append(seed, &self.number.to_le_bytes())
    }
}

/// Bytes that a hint's row takes in a segment, if it is not encrypted.
pub(super) fn entry_bytes(row: &Row) -> usize {
    ENTRY_HEADER_BYTES + counted(|out| encode_row(row, out))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::encryption::ADDED_BYTES;
    use crate::storage::encryption::tests::cipher;
    use crate::storage::wal::encoding::SEGMENT_HEADER_BYTES;
    use crate::types::{Expiry, Incarnation, Key, KeyspaceId, Record, Timestamp, Version};

    const ID: SegmentId = SegmentId { target: NodeId(0xab), number: 3 };

    fn queued() -> Hint {
        let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
        let record = Record::new(version, Some("value".into())).expiring(Some(Expiry(8)));
        let row = Row { keyspace: KeyspaceId(0), key: Key::from("key"), record };
        Hint { sequence: 9, row, created_wall_ms: 77 }
    }

    #[test]
    fn a_name_is_read_back_and_others_are_not() {
        assert_eq!(SegmentId::parse(&ID.name()), Some(ID));
        for foreign in ["", "1-1.hints", "00000000000000ab-0000000000000003.hints.damaged"] {
            assert_eq!(SegmentId::parse(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn an_entry_survives_its_bytes() {
        for cipher in [None, Some(&cipher())] {
            let mut bytes = Vec::new();
            ID.encode_entry(&queued(), cipher, &mut bytes);
            let added_bytes = cipher.map_or(0, |_| ADDED_BYTES);
            assert_eq!(bytes.len(), entry_bytes(&queued().row) + added_bytes);
            let expected = Some((queued(), bytes.len()));
            bytes.push(1);
            assert_eq!(ID.parse_entry(&bytes, cipher), expected);
        }
    }

    #[test]
    fn every_flipped_bit_of_an_entry_is_noticed() {
        for cipher in [None, Some(&cipher())] {
            let mut sound = Vec::new();
            ID.encode_entry(&queued(), cipher, &mut sound);
            for bit in 0..sound.len() * 8 {
                let mut bytes = sound.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(ID.parse_entry(&bytes, cipher), None, "bit {bit}");
            }
        }
    }

    #[test]
    fn an_entry_of_another_segment_is_none() {
        let mut bytes = Vec::new();
        ID.encode_entry(&queued(), None, &mut bytes);
        assert_eq!(SegmentId { number: 4, ..ID }.parse_entry(&bytes, None), None);
    }

    #[test]
    fn a_header_is_checked() {
        let sound = ID.encode_header(8, false);
        assert_eq!(sound.len(), SEGMENT_HEADER_BYTES);
        assert_eq!(ID.read_header(&sound).unwrap(), Some(8));
        assert_eq!(SegmentId { number: 4, ..ID }.read_header(&sound).unwrap(), None);
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(ID.read_header(&bytes).unwrap(), None, "bit {bit}");
        }
    }

    #[test]
    fn a_sound_header_of_another_format_is_named() {
        let error = ID.read_header(&header_of(4)).unwrap_err();
        assert!(matches!(error, HintLogError::UnknownFormat { got: 4, known: 3, .. }), "{error}");
    }

    #[test]
    fn a_segment_of_the_format_without_expiries_is_still_read() {
        assert_eq!(ID.read_header(&header_of(1)).unwrap(), Some(8));
    }

    fn header_of(format: u8) -> Vec<u8> {
        let mut bytes = ID.encode_header(8, false);
        bytes[8] = format;
        let body = SEGMENT_HEADER_BYTES - CRC_BYTES;
        let crc = crc32c::crc32c(&bytes[..body]);
        bytes[body..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }
}
