//! WAL segment files.
//!
//! A segment is named `wal/<number>.new` while it is being prepared, and is renamed to
//! `wal/<number>.log` once its header is durable. A `.log` file must therefore have a valid header
//! and its full length, and a `.new` file holds no records.
//!
//! ```text
//! magic [8] | format u32 | segment u64 | first LSN u64 | capacity u64 | crc32c u32
//! frames, then zeros
//! ```

use std::io;
use std::ops::Range;

use coterie_core::types::Lsn;

use crate::files::{FileHandle, Files};
use crate::wal::encoding::{
    ENCRYPTED_FILE, SEGMENT_HEADER_BYTES, decode_header, encode_header, format_field,
};
use crate::wal::error::WalError;
use crate::wal::frame::{FRAME_HEADER_BYTES, torn_frame_bytes};

/// The directory that holds the WAL segments, relative to the data directory.
pub const WAL_DIR: &str = "wal";
/// The file name suffix of segments that are part of the WAL, whether active or sealed.
pub(super) const STARTED_SUFFIX: &str = ".log";
pub(super) const PREPARED_SUFFIX: &str = ".new";
const FORMAT: u32 = 1;
const MAGIC: [u8; 8] = *b"COTR-WAL";
/// The space reserved for two empty frames at the end of a segment. One frame marks a clean
/// shutdown, and the other seals the segment against further writes.
const RESERVED_BYTES: u64 = 2 * FRAME_HEADER_BYTES as u64;

/// The header at the start of a WAL segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) segment: u64,
    /// The LSN of the first record in the segment.
    pub(super) first_lsn: Lsn,
    /// The preallocated size of the segment file in bytes.
    pub(super) capacity: u64,
    pub(super) encrypted: bool,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let format = format_field(FORMAT, self.encrypted);
        encode_header(&MAGIC, format, [self.segment, self.first_lsn.0, self.capacity])
    }

    pub(super) fn decode(bytes: &[u8], segment: u64) -> Result<SegmentHeader, WalError> {
        let corrupt = |reason| corruption_error(segment, 0, reason);
        let (format, [number, first_lsn, capacity]) =
            decode_header(&MAGIC, bytes).map_err(corrupt)?;
        let got = format & !ENCRYPTED_FILE;
        if got != FORMAT {
            return Err(WalError::UnknownFormat { segment, got, supported: FORMAT });
        }
        let encrypted = format & ENCRYPTED_FILE != 0;
        if number != segment {
            return Err(corrupt("the header belongs to a different segment"));
        }
        Ok(SegmentHeader { segment, first_lsn: Lsn(first_lsn), capacity, encrypted })
    }
}

/// The segment that commits are appended to.
pub(super) struct ActiveSegment {
    pub(super) header: SegmentHeader,
    pub(super) file: Box<dyn FileHandle>,
    /// The offset of the next frame.
    pub(super) end: u64,
}

impl ActiveSegment {
    /// Returns the largest payload size, in bytes, of a data frame that still fits in this segment.
    pub(super) fn remaining_payload_bytes(&self) -> u64 {
        max_payload_bytes(self.header.capacity, self.end)
    }

    /// Appends a frame and syncs it. After an error, the segment must not be written again.
    pub(super) fn append(&mut self, frame: &[u8]) -> Result<(), WalError> {
        let segment = self.header.segment;
        self.file.write_at(self.end, frame).map_err(WalError::map_io_error("write to", segment))?;
        self.file.sync_data().map_err(WalError::map_io_error("sync", segment))?;
        self.end += frame.len() as u64;
        debug_assert!(
            self.end <= self.header.capacity,
            "a frame was written past the end of the segment"
        );
        Ok(())
    }

    pub(super) fn to_sealed_segment(&self, last_lsn: Lsn) -> SealedSegment {
        let SegmentHeader { segment, encrypted, .. } = self.header;
        SealedSegment { segment, last_lsn, used_bytes: self.end, encrypted }
    }
}

/// The metadata of a segment that is no longer written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SealedSegment {
    pub(super) segment: u64,
    pub(super) last_lsn: Lsn,
    /// The total size in bytes of the segment's header and the frames written to it.
    pub(super) used_bytes: u64,
    pub(super) encrypted: bool,
}

/// A preallocated, zero-filled segment file that is not yet part of the WAL.
pub(super) struct PreparedSegment {
    pub(super) segment: u64,
    pub(super) capacity: u64,
    pub(super) file: Box<dyn FileHandle>,
}

impl PreparedSegment {
    /// Adds the segment to the WAL by writing its header and renaming it.
    pub(super) fn activate(
        self,
        files: &dyn Files,
        first_lsn: Lsn,
    ) -> Result<ActiveSegment, WalError> {
        let PreparedSegment { segment, capacity, file } = self;
        let encrypted = files.cipher().is_some();
        let header = SegmentHeader { segment, first_lsn, capacity, encrypted };
        // Recovery would reject a segment that another process has truncated while it was spare.
        if file.size_bytes().is_ok_and(|size| size != capacity) {
            file.set_len(capacity).map_err(WalError::map_io_error("extend", segment))?;
        }
        // Sync the header before the rename, so that a `.log` file always has a valid header.
        file.write_at(0, &header.encode()).map_err(WalError::map_io_error("write to", segment))?;
        file.sync_data().map_err(WalError::map_io_error("sync", segment))?;
        files
            .rename(&prepared_segment_path(segment), &active_or_sealed_segment_path(segment))
            .map_err(WalError::map_io_error("rename", segment))?;
        files
            .sync_dir(WAL_DIR)
            .map_err(WalError::map_io_error("sync the directory of", segment))?;
        Ok(ActiveSegment { header, file, end: SEGMENT_HEADER_BYTES as u64 })
    }
}

/// Follows the frame headers in `range`, and returns the offset of the last one, or the start of an
/// empty range. Returns `None` if a header or the length of the file is invalid.
pub(super) fn find_last_frame(
    files: &dyn Files,
    segment: u64,
    mut range: Range<u64>,
) -> io::Result<Option<u64>> {
    let file = files.open(&active_or_sealed_segment_path(segment))?;
    let size = file.size_bytes()?;
    let header = file.read_around_bad_blocks(0, SEGMENT_HEADER_BYTES)?;
    if !SegmentHeader::decode(&header, segment).is_ok_and(|header| header.capacity == size) {
        return Ok(None);
    }
    let mut last = range.start;
    while !range.is_empty() {
        last = range.start;
        let mut header = [0; FRAME_HEADER_BYTES];
        file.read_at(last, &mut header)?;
        let Some(bytes) = torn_frame_bytes(&header, segment) else { return Ok(None) };
        range.start += bytes as u64;
    }
    Ok(Some(last))
}

/// Returns the segment size needed for one data frame with a payload of `payload_bytes`.
pub(super) fn segment_size_for(payload_bytes: u64) -> u64 {
    SEGMENT_HEADER_BYTES as u64 + FRAME_HEADER_BYTES as u64 + RESERVED_BYTES + payload_bytes
}

/// Returns the largest payload of a data frame at `offset` in a segment of size `capacity`.
pub(super) fn max_payload_bytes(capacity: u64, offset: u64) -> u64 {
    capacity.saturating_sub(offset + FRAME_HEADER_BYTES as u64 + RESERVED_BYTES)
}

/// Parses the segment number from a file name with the given suffix.
pub(super) fn parse_segment_number(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

pub(crate) fn active_or_sealed_segment_path(segment: u64) -> String {
    format!("{WAL_DIR}/{segment:016x}{STARTED_SUFFIX}")
}

/// Returns the path of a preallocated segment that is not yet part of the WAL.
pub(super) fn prepared_segment_path(segment: u64) -> String {
    format!("{WAL_DIR}/{segment:016x}{PREPARED_SUFFIX}")
}

pub(super) fn corruption_error(segment: u64, offset: usize, reason: impl Into<String>) -> WalError {
    WalError::Corrupt { segment, offset: offset as u64, reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::encoding::CRC_BYTES;

    const HEADER: SegmentHeader =
        SegmentHeader { segment: 3, first_lsn: Lsn(9), capacity: 1024, encrypted: false };

    #[test]
    fn header_round_trips() {
        for header in [HEADER, SegmentHeader { encrypted: true, ..HEADER }] {
            let bytes = header.encode();
            assert_eq!(bytes.len(), SEGMENT_HEADER_BYTES);
            assert_eq!(SegmentHeader::decode(&bytes, 3).unwrap(), header);
        }
    }

    #[test]
    fn every_bit_flip_in_header_is_detected() {
        for bit in 0..SEGMENT_HEADER_BYTES * 8 {
            let mut bytes = HEADER.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let result = SegmentHeader::decode(&bytes, 3);
            assert!(matches!(result, Err(WalError::Corrupt { segment: 3, .. })), "bit {bit}");
        }
    }

    #[test]
    fn unknown_format_is_reported() {
        let mut bytes = HEADER.encode();
        bytes[8] = 9;
        let body = SEGMENT_HEADER_BYTES - CRC_BYTES;
        let crc = crc32c::crc32c(&bytes[..body]);
        bytes[body..].copy_from_slice(&crc.to_le_bytes());
        let error = SegmentHeader::decode(&bytes, 3).unwrap_err();
        assert!(matches!(error, WalError::UnknownFormat { segment: 3, got: 9, supported: 1 }));
    }

    #[test]
    fn segment_names_round_trip() {
        let name = |path: String| path.split_once('/').unwrap().1.to_owned();
        let numbers = |name: &str| {
            [STARTED_SUFFIX, PREPARED_SUFFIX].map(|suffix| parse_segment_number(name, suffix))
        };
        assert_eq!(numbers(&name(active_or_sealed_segment_path(0xab))), [Some(0xab), None]);
        assert_eq!(numbers(&name(prepared_segment_path(2))), [None, Some(2)]);
        for foreign in ["", "1.log", "0000000000000001.log.bak", "x000000000000001.log"] {
            assert_eq!(numbers(foreign), [None; 2], "{foreign}");
        }
    }
}
