//! WAL recovery: replays the log, distinguishes a torn tail (a partially written last frame) from
//! corruption, and never loses data silently.
//!
//! Frames are written to a segment only after the previous segment is sealed, and each frame is
//! written only after the previous frame is durable. A crash can therefore leave only one thing
//! incomplete: the last frame of the last segment, with nothing after it. That frame is discarded
//! and reported. Any other anomaly is [`WalError::Corrupt`]:
//!
//! * an invalid frame followed by a valid frame, or by more bytes than its header allows;
//! * a gap in segment numbers or LSNs;
//! * a patch whose base is not in its segment;
//! * an unsealed segment whose successor is in use, or a sealed segment without a successor;
//! * an invalid segment header or file length;
//! * a WAL that ends before the engine's applied LSN, or starts too late to continue from that LSN.
//!
//! Limitation: after a crash, corruption in an acknowledged last frame looks like a torn write, so
//! the frame is discarded and reported as torn. If corruption has zeroed the last frames, they
//! appear never to have been written. After a clean shutdown with
//! [`crate::wal::Wal::close`], corruption of the last commit is detected, because the
//! shutdown marker follows that commit. The engine's applied LSN also reveals a WAL that ends too
//! early.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;

use coterie_core::codec::Reader;
use coterie_core::types::Lsn;
use tracing::warn;

use crate::files::{FileHandle, Files, is_bad_block};
use crate::wal::encoding::SEGMENT_HEADER_BYTES;
use crate::wal::error::{ReplayError, WalError};
use crate::wal::frame::{self, Frame, FrameKind, torn_frame_bytes};
use crate::wal::patch::LoggedRows;
use crate::wal::record::WalRecord;
use crate::wal::segment::{
    ActiveSegment, PREPARED_SUFFIX, STARTED_SUFFIX, SealedSegment, SegmentHeader, WAL_DIR,
    active_or_sealed_segment_path, corruption_error, parse_segment_number, prepared_segment_path,
};

/// A summary of WAL recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalRecoveryReport {
    /// The number of records read and verified.
    pub records: u64,
    /// The number of records passed to the replay callback.
    pub replayed: u64,
    /// The size of the torn frame discarded from the end. If nonzero, a commit was in progress when
    /// the node stopped, or the last commit has since been corrupted.
    pub truncated_bytes: u64,
    /// The number of segments in use.
    pub segments: usize,
    /// The segment number of the oldest segment found, or 0 if there was none.
    pub first_segment: u64,
    /// The LSN of the oldest record, or of the next record if the WAL is empty. Rows written at
    /// earlier LSNs can no longer be recovered from the WAL, only from the engine.
    pub first_lsn: Lsn,
    /// Whether the WAL was closed cleanly and has not been written since.
    pub closed: bool,
}

/// A callback that receives each record that must be replayed, with its LSN.
pub(super) type ReplayFn<'a> = &'a mut dyn FnMut(Lsn, WalRecord) -> Result<(), ReplayError>;

/// Reads all segments, replays the records needed after `replay_above`, and erases a torn tail.
pub(super) fn recover<'a>(
    files: &'a dyn Files,
    replay_above: Lsn,
    replay: ReplayFn<'a>,
) -> Result<RecoveryScan<'a>, WalError> {
    let segments = started_segments(files)?;
    let (sealed, active, closed, report) = Default::default();
    let next_lsn = Lsn(1);
    let mut scan =
        RecoveryScan { files, replay_above, replay, sealed, active, next_lsn, closed, report };
    // Verify and replay the segments in order. Only one is in memory at a time.
    for segment in &segments {
        scan.scan_segment(*segment)?;
    }
    // Check the start and end of the WAL before erasing a torn last frame. If the WAL is corrupt,
    // its contents then remain unchanged for inspection.
    scan.check_no_records_missing_at_either_end(&segments)?;
    if scan.active.is_none() {
        scan.report.first_lsn = scan.next_lsn;
    }
    scan.erase_torn_tail()?;
    Ok(scan)
}

/// Deletes the preallocated segments that were never started. They hold no records, and may not
/// have been completely filled with zeros. The WAL must not be open.
///
/// # Errors
/// Returns [`WalError::Io`] if the segments cannot be listed or removed.
pub fn remove_spare_segments(files: &dyn Files) -> Result<(), WalError> {
    let names = files.list(WAL_DIR).map_err(WalError::map_io_error("list", 0))?;
    for segment in names.iter().filter_map(|name| parse_segment_number(name, PREPARED_SUFFIX)) {
        let removed = files.remove(&prepared_segment_path(segment));
        removed.map_err(WalError::map_io_error("remove", segment))?;
    }
    Ok(())
}

/// Returns, in order, the numbers of the segments that the WAL has started writing to. Deletes the
/// other segments.
fn started_segments(files: &dyn Files) -> Result<Vec<u64>, WalError> {
    remove_spare_segments(files)?;
    let mut started = Vec::new();
    for name in files.list(WAL_DIR).map_err(WalError::map_io_error("list", 0))? {
        if let Some(segment) = parse_segment_number(&name, STARTED_SUFFIX) {
            started.push(segment);
        } else {
            warn!(name, "ignoring a file in the WAL directory that is not a WAL segment");
        }
    }
    // Segment numbers are consecutive, and segments are deleted only from the front.
    if let Some(pair) = started.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        return Err(corruption_error(pair[0] + 1, 0, "a segment file is missing"));
    }
    if !started.is_empty() {
        // A killed process may have left directory entries that are visible but not yet durable.
        files.sync_dir(WAL_DIR).map_err(WalError::map_io_error("sync", 0))?;
    }
    Ok(started)
}

/// The state of a recovery scan over the WAL.
pub(super) struct RecoveryScan<'a> {
    files: &'a dyn Files,
    replay_above: Lsn,
    replay: ReplayFn<'a>,
    pub(super) sealed: VecDeque<SealedSegment>,
    /// The unsealed segment, or `None` if none has been found.
    pub(super) active: Option<ActiveSegment>,
    /// The LSN expected for the next record.
    pub(super) next_lsn: Lsn,
    /// Whether the last frame read was a clean-shutdown marker.
    pub(super) closed: bool,
    pub(super) report: WalRecoveryReport,
}

impl RecoveryScan<'_> {
    /// Verifies and replays one segment.
    fn scan_segment(&mut self, number: u64) -> Result<(), WalError> {
        let loaded = LoadedSegment::load(self.files, number)?;
        // An earlier segment was not sealed. That is valid only if a crash interrupted the switch
        // to this segment, in which case this segment is still empty.
        if let Some(unsealed) = &self.active {
            return self.remove_unused_segment(unsealed, loaded);
        }
        self.check_first_lsn(&loaded)?;
        let (last_frame, torn_bytes) = self.replay_frames(&loaded)?;
        let end = last_frame.end;
        loaded.rewrite_last_frame(last_frame)?;
        let active = ActiveSegment { header: loaded.header, file: loaded.file, end: end as u64 };
        // A sealed segment (`torn_bytes` is `None`) receives no more writes. An unsealed segment
        // becomes the active one, to which the WAL continues to append.
        match torn_bytes {
            None => self.sealed.push_back(active.to_sealed_segment(Lsn(self.next_lsn.0 - 1))),
            Some(torn_bytes) => {
                self.report.truncated_bytes = torn_bytes as u64;
                self.active = Some(active);
            }
        }
        Ok(())
    }

    /// Handles a segment that follows an unsealed one.
    ///
    /// If the segment is empty, a crash interrupted the switch to it before the previous segment
    /// was sealed, and it is deleted. If it is not empty, the previous segment's seal was lost to
    /// corruption, and an error is returned.
    fn remove_unused_segment(
        &self,
        unsealed: &ActiveSegment,
        loaded: LoadedSegment,
    ) -> Result<(), WalError> {
        let segment = loaded.header.segment;
        let used = len_without_trailing_zeros(&loaded.bytes[SEGMENT_HEADER_BYTES..]) > 0;
        if used || loaded.header.first_lsn != self.next_lsn {
            let reason = format!(
                "the end of the segment is missing: it is not sealed, but the WAL continues in \
                 segment {segment:016x}"
            );
            let end = usize::try_from(unsealed.end).unwrap_or(usize::MAX);
            return Err(corruption_error(unsealed.header.segment, end, reason));
        }
        self.files
            .remove(&active_or_sealed_segment_path(segment))
            .map_err(WalError::map_io_error("remove", segment))?;
        self.files
            .sync_dir(WAL_DIR)
            .map_err(WalError::map_io_error("sync the directory of", segment))
    }

    /// Checks that a segment starts at the LSN where the previous one ended.
    fn check_first_lsn(&mut self, loaded: &LoadedSegment) -> Result<(), WalError> {
        let SegmentHeader { segment, first_lsn, .. } = loaded.header;
        if self.sealed.is_empty() {
            // The oldest segment defines where the WAL starts, because earlier ones have been
            // truncated.
            self.report.first_segment = segment;
            self.report.first_lsn = first_lsn;
            self.next_lsn = first_lsn;
        }
        let first = first_lsn.0;
        let expected = self.next_lsn.0;
        if first != expected {
            let reason = format!(
                "WAL records are missing or out of order: the segment starts at LSN {first}, \
                 expected {expected}"
            );
            return Err(corruption_error(segment, 0, reason));
        }
        Ok(())
    }

    /// Replays the frames of a segment and returns two values. The first is the byte range of the
    /// last valid frame. The second is `None` for a sealed segment. For an unsealed segment, it is
    /// the size of the partially written last frame, and may be 0.
    fn replay_frames(
        &mut self,
        loaded: &LoadedSegment,
    ) -> Result<(Range<usize>, Option<usize>), WalError> {
        let segment = loaded.header.segment;
        let mut position = SEGMENT_HEADER_BYTES;
        let mut last_frame = position..position;
        let mut rows = LoggedRows::default();
        while let Some(frame) = Frame::parse(&loaded.bytes[position..], segment) {
            // A frame with a valid checksum but the wrong LSN was misplaced or duplicated.
            if frame.first_lsn != self.next_lsn {
                let got = frame.first_lsn.0;
                let expected = self.next_lsn.0;
                let reason = format!(
                    "WAL records are missing or out of order: the frame starts at LSN {got}, \
                     expected {expected}"
                );
                return Err(corruption_error(segment, position, reason));
            }
            last_frame = position..position + frame.encoded_len();
            match frame.kind {
                FrameKind::Data => {
                    self.replay_records(&loaded.header, position, &frame, &mut rows)?
                }
                FrameKind::Closed => self.closed = true,
                FrameKind::Sealed => return Ok((last_frame, None)),
            }
            position = last_frame.end;
        }
        // The segment is not sealed, so the bytes after the last valid frame must be zeros or a
        // single partially written frame.
        Ok((last_frame, Some(loaded.check_tail(position, self.next_lsn)?)))
    }

    /// Decodes and replays the records of a data frame.
    fn replay_records(
        &mut self,
        header: &SegmentHeader,
        position: usize,
        frame: &Frame<'_>,
        rows: &mut LoggedRows,
    ) -> Result<(), WalError> {
        let segment = header.segment;
        let decrypted = self.decrypt_payload(header, position, frame)?;
        let mut payload = Reader::new(&decrypted);
        // The frame passed its checksum, so a decoding error here cannot be a torn write.
        for _ in 0..frame.records {
            let record =
                WalRecord::read_next(&mut payload).map_err(
                    |error| match WalRecord::unknown_kind(error) {
                        Some(kind) => {
                            WalError::UnknownRecord { segment, offset: position as u64, kind }
                        }
                        None => corruption_error(
                            segment,
                            position,
                            format!("malformed record: {error}"),
                        ),
                    },
                )?;
            let record = rows.add(record);
            if matches!(record, WalRecord::Patch(_)) {
                let reason = "the segment lacks the row that a patch changes";
                return Err(corruption_error(segment, position, reason));
            }
            self.replay_record(record)?;
        }
        if payload.finish().is_err() {
            return Err(corruption_error(
                segment,
                position,
                "the frame has trailing bytes after its last record",
            ));
        }
        self.closed = false;
        Ok(())
    }

    fn decrypt_payload<'f>(
        &self,
        header: &SegmentHeader,
        position: usize,
        frame: &Frame<'f>,
    ) -> Result<Cow<'f, [u8]>, WalError> {
        if !header.encrypted {
            return Ok(Cow::Borrowed(frame.payload));
        }
        let aad = frame::associated_data(header.segment, frame.first_lsn);
        let records = self.files.cipher().and_then(|cipher| cipher.decrypt(&aad, frame.payload));
        let reason = "the frame is encrypted with a key that this data directory does not have";
        records.map(Cow::Owned).ok_or_else(|| corruption_error(header.segment, position, reason))
    }

    /// Assigns the next LSN to `record` and passes it to the replay callback if it is needed.
    fn replay_record(&mut self, record: WalRecord) -> Result<(), WalError> {
        let lsn = self.next_lsn;
        self.next_lsn.0 += 1;
        self.report.records += 1;
        if record.needs_replay(self.replay_above, lsn) {
            (self.replay)(lsn, record).map_err(|source| WalError::Replay { lsn, source })?;
            self.report.replayed += 1;
        }
        Ok(())
    }

    /// Checks that no records are missing from the start or the end of the WAL.
    fn check_no_records_missing_at_either_end(&self, segments: &[u64]) -> Result<(), WalError> {
        let first = segments.first().copied();
        let last = segments.last().copied();
        // If there is no unsealed segment, the last segment is sealed. A segment is sealed only
        // after the next one has been created, so that next segment is missing.
        if let (Some(last), None) = (last, &self.active) {
            return Err(corruption_error(last + 1, 0, "a segment file is missing"));
        }
        // Only records that are durable in the WAL are flushed to the engine, so the WAL must
        // extend at least to the engine's applied LSN.
        let applied = self.replay_above.0;
        let next = self.next_lsn.0;
        if next <= applied {
            let reason = format!(
                "the newest WAL records are missing: the WAL ends before LSN {next}, but the \
                 storage engine has already applied LSN {applied}"
            );
            return Err(corruption_error(last.unwrap_or(1), 0, reason));
        }
        // The WAL must also start no later than the record after the engine's applied LSN. An empty
        // engine is exempt, because it may be the replacement for an engine that was lost. The
        // caller detects that case from `WalRecoveryReport::first_lsn`.
        if applied > 0 && self.report.first_lsn.0 > applied + 1 {
            let first_lsn = self.report.first_lsn.0;
            let reason = format!(
                "WAL records are missing: the WAL starts at LSN {first_lsn}, but the storage \
                 engine has applied records only up to LSN {applied}"
            );
            return Err(corruption_error(first.unwrap_or(1), 0, reason));
        }
        Ok(())
    }

    /// Overwrites the torn frame at the end of the WAL, if any, with zeros.
    fn erase_torn_tail(&mut self) -> Result<(), WalError> {
        let torn_bytes = self.report.truncated_bytes;
        self.report.closed = self.closed && torn_bytes == 0;
        let Some(active) = self.active.as_ref().filter(|_| torn_bytes > 0) else { return Ok(()) };
        let segment = active.header.segment;
        let offset = active.end;
        warn!(
            segment,
            offset,
            torn_bytes,
            "discarding a torn commit at the end of the WAL, probably left by a crash during a \
             write"
        );
        // Durably overwrite the torn frame with zeros. Otherwise, if a shorter frame were written
        // in its place, the leftover bytes would look like corruption to the next recovery.
        let zeros = vec![0; torn_bytes as usize];
        active
            .file
            .write_at(offset, &zeros)
            .map_err(WalError::map_io_error("erase an incomplete write at the end of", segment))?;
        active.file.sync_data().map_err(WalError::map_io_error("sync", segment))
    }
}

/// A segment file that has been read into memory.
struct LoadedSegment {
    header: SegmentHeader,
    file: Box<dyn FileHandle>,
    bytes: Vec<u8>,
}

impl LoadedSegment {
    /// Reads a segment and validates its header and length.
    fn load(files: &dyn Files, segment: u64) -> Result<LoadedSegment, WalError> {
        let io = |error| match is_bad_block(&error) {
            true => corruption_error(segment, 0, format!("the file is unreadable: {error}")),
            false => WalError::map_io_error("read", segment)(error),
        };
        let file = files.open(&active_or_sealed_segment_path(segment)).map_err(io)?;
        // Validate the length before reading everything, because a corrupt file may not fit in
        // memory.
        let len = file.size_bytes().map_err(io)?;
        let mut header = [0; SEGMENT_HEADER_BYTES];
        let read = file.read_at(0, &mut header).map_err(io)?;
        let header = SegmentHeader::decode(&header[..read], segment)?;
        let capacity = header.capacity;
        if len != capacity {
            let reason = format!("the file has {len} bytes, but its header specifies {capacity}");
            return Err(corruption_error(segment, SEGMENT_HEADER_BYTES, reason));
        }
        let bytes = file.read_all().map_err(io)?;
        if (bytes.len() as u64) < len {
            return Err(corruption_error(
                segment,
                bytes.len(),
                "reading the file returned fewer bytes than the size that the file system reports",
            ));
        }
        Ok(LoadedSegment { header, file, bytes })
    }

    /// Writes the segment's last valid frame again, and syncs it.
    ///
    /// That frame may be readable but not durable. After a failed sync, Linux even marks its pages
    /// as clean, so another sync alone would skip them (Rebello et al., "Can Applications Recover
    /// from fsync Failures?", ATC 2020). Later commits would then follow a hole.
    fn rewrite_last_frame(&self, frame: Range<usize>) -> Result<(), WalError> {
        let written = self.file.write_at(frame.start as u64, &self.bytes[frame]);
        let synced = written.and_then(|()| self.file.sync_data());
        synced.map_err(WalError::map_io_error("sync", self.header.segment))
    }

    /// Classifies the bytes after the last valid frame, which ends at `position`.
    ///
    /// Returns the size of the torn tail up to its last nonzero byte, or an error if the bytes
    /// cannot be a torn write. `next_lsn` is the LSN expected next.
    fn check_tail(&self, position: usize, next_lsn: Lsn) -> Result<usize, WalError> {
        let segment = self.header.segment;
        let rest = &self.bytes[position..];
        let torn_bytes = len_without_trailing_zeros(rest);
        // If the invalid frame's header is intact, a torn write cannot have left data beyond the
        // length that the header declares.
        if torn_frame_bytes(rest, segment).is_some_and(|frame| torn_bytes > frame) {
            return Err(corruption_error(
                segment,
                position,
                "committed records are unreadable: an invalid frame is followed by more data",
            ));
        }
        // If a valid frame follows the invalid one, the invalid frame was once durable, so it is
        // corrupt and not torn. Its length field may be wrong, so search for a later frame at every
        // offset.
        let is_frame = |offset: &usize| {
            Frame::parse(&rest[*offset..], segment)
                .is_some_and(|parsed| parsed.first_lsn >= next_lsn)
        };
        match (1..torn_bytes).find(is_frame) {
            Some(offset) => {
                let reason = format!(
                    "committed records are unreadable: an invalid frame is followed by a valid \
                     frame at byte {}",
                    position + offset
                );
                Err(corruption_error(segment, position, reason))
            }
            None => Ok(torn_bytes),
        }
    }
}

/// Returns the length of `rest` without its trailing zeros.
pub(super) fn len_without_trailing_zeros(rest: &[u8]) -> usize {
    // Most of a segment may be zeros, so check a whole chunk at a time. The compiler can vectorize
    // the bitwise OR over a chunk.
    const CHUNK_BYTES: usize = 4096;
    let mut end = rest.len();
    for chunk in rest.rchunks(CHUNK_BYTES) {
        if chunk.iter().fold(0, |all, byte| all | byte) != 0 {
            let last = chunk.iter().rposition(|byte| *byte != 0);
            return end - chunk.len() + last.map_or(0, |last| last + 1);
        }
        end -= chunk.len();
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_excludes_trailing_zeros() {
        assert_eq!(len_without_trailing_zeros(&[]), 0);
        assert_eq!(len_without_trailing_zeros(&[0; 9000]), 0);
        for last in [0, 1, 4095, 4096, 4097, 8999] {
            let mut bytes = vec![0; 9000];
            bytes[last] = 1;
            assert_eq!(len_without_trailing_zeros(&bytes), last + 1);
        }
    }
}
