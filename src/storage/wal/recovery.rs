//! Reads the log back: tells a torn tail from damage, and never loses anything silently.
//!
//! A segment is only written once the one before it is sealed, and a frame only once the one
//! before it is durable. So a crash can leave exactly one thing unfinished: the last frame of the
//! last segment, with nothing behind it. That may be cut, and is reported. Everything else that is
//! not as it was written is [`WalError::Damaged`]:
//!
//! * a bad frame with a sound one, or more bytes than it can have had, behind it;
//! * a gap in the segments' numbers or in the records' positions; a segment without its seal whose
//!   successor is in use; a seal without a successor; a wrong length or header;
//! * a log that ends before, or begins after, what the engine says it has applied.
//!
//! Caveat: after a crash, damage to an acknowledged last frame looks like a torn write, is cut and
//! reported like one; zeros in place of the last frames look like nothing was written. After
//! [`crate::storage::wal::Wal::close`] damage is told, since a frame that says so follows, and the
//! engine's position gives away a log that ends before it.

use std::borrow::Cow;
use std::collections::VecDeque;

use tracing::warn;

use crate::storage::files::{FileHandle, Files};
use crate::storage::wal::encoding::{RecordError, SEGMENT_HEADER_BYTES};
use crate::storage::wal::error::{ReplayError, WalError};
use crate::storage::wal::frame::{self, Frame, FrameKind, torn_frame_bytes};
use crate::storage::wal::record::LogRecord;
use crate::storage::wal::segment::{
    ActiveSegment, FOLDER, PREPARED, STARTED, SealedSegment, SegmentHeader, damaged, number_of,
    prepared_path, started_path,
};
use crate::types::Lsn;

/// A report on the log as it was found when it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Records read and checked.
    pub records: u64,
    /// Those of them that were handed out.
    pub replayed: u64,
    /// Bytes of an unfinished frame that were cut off the end. Not 0 means that a commit was
    /// under way when the node stopped, or that its last commit was damaged since.
    pub tail_cut_bytes: u64,
    /// Segments in use.
    pub segments: usize,
    /// The number of the oldest one that was found; 0 when there was none.
    pub first_segment: u64,
    /// Position of the oldest record kept; that of the first one to come if there is none. Rows
    /// below it are in the engine or nowhere.
    pub first_lsn: Lsn,
    /// True when the log had been closed in good order and not been written since.
    pub closed: bool,
}

pub(super) type Replay<'a> = &'a mut dyn FnMut(Lsn, LogRecord) -> Result<(), ReplayError>;

/// Reads all segments, hands out the records needed above `replay_above` and cuts a torn tail.
pub(super) fn recover<'a>(
    files: &'a dyn Files,
    replay_above: Lsn,
    replay: Replay<'a>,
) -> Result<Scan<'a>, WalError> {
    let segments = started_segments(files)?;
    let (sealed, active, closed, report) = Default::default();
    let next_lsn = Lsn(1);
    let mut scan = Scan { files, replay_above, replay, sealed, active, next_lsn, closed, report };
    for segment in &segments {
        scan.segment(*segment)?;
    }
    scan.check_ends(&segments)?;
    if scan.active.is_none() {
        scan.report.first_lsn = scan.next_lsn;
    }
    scan.cut()?;
    Ok(scan)
}

/// Lists the log's segments and removes those that were only prepared: whether they were filled to
/// the end cannot be told.
fn started_segments(files: &dyn Files) -> Result<Vec<u64>, WalError> {
    let mut started = Vec::new();
    for name in files.list(FOLDER).map_err(WalError::io("list the folder of", 0))? {
        if let Some(segment) = number_of(&name, STARTED) {
            started.push(segment);
        } else if let Some(segment) = number_of(&name, PREPARED) {
            files.remove(&prepared_path(segment)).map_err(WalError::io("remove", segment))?;
        } else {
            warn!(name, "ignored a file that is no log segment");
        }
    }
    if let Some(pair) = started.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        return Err(damaged(pair[0] + 1, 0, "the file is missing"));
    }
    if !started.is_empty() {
        // Names, like bytes, may be found before they are durable.
        files.sync_folder(FOLDER).map_err(WalError::io("sync the folder of", 0))?;
    }
    Ok(started)
}

/// The log, as far as it has been read.
pub(super) struct Scan<'a> {
    files: &'a dyn Files,
    replay_above: Lsn,
    replay: Replay<'a>,
    pub(super) sealed: VecDeque<SealedSegment>,
    /// The segment without a seal; None when there is no log.
    pub(super) active: Option<ActiveSegment>,
    /// Position of the first record to come.
    pub(super) next_lsn: Lsn,
    /// True when no record follows the last mark of closing.
    pub(super) closed: bool,
    pub(super) report: Recovery,
}

impl Scan<'_> {
    fn segment(&mut self, segment: u64) -> Result<(), WalError> {
        let image = Image::load(self.files, segment)?;
        if let Some(open) = &self.active {
            return self.drop_unused(open, image);
        }
        self.check_first_lsn(&image)?;
        let (end, torn_bytes) = self.frames(&image)?;
        let active = ActiveSegment { header: image.header, file: image.file, end: end as u64 };
        match torn_bytes {
            None => self.sealed.push_back(active.sealed(Lsn(self.next_lsn.0 - 1))),
            Some(torn_bytes) => {
                self.report.tail_cut_bytes = torn_bytes as u64;
                self.active = Some(active);
            }
        }
        Ok(())
    }

    /// A segment behind one without a seal: it was begun and not yet used, or the seal is damaged.
    fn drop_unused(&self, open: &ActiveSegment, image: Image) -> Result<(), WalError> {
        let segment = image.header.segment;
        let used = bytes_to_last_non_zero(&image.bytes[SEGMENT_HEADER_BYTES..]) > 0;
        if used || image.header.first_lsn != self.next_lsn {
            let reason = format!("the log goes on in segment {segment:016x} without a seal here");
            let end = usize::try_from(open.end).unwrap_or(usize::MAX);
            return Err(damaged(open.header.segment, end, reason));
        }
        self.files.remove(&started_path(segment)).map_err(WalError::io("remove", segment))?;
        self.files.sync_folder(FOLDER).map_err(WalError::io("sync the folder of", segment))
    }

    fn check_first_lsn(&mut self, image: &Image) -> Result<(), WalError> {
        let SegmentHeader { segment, first_lsn, .. } = image.header;
        if self.sealed.is_empty() {
            // The first segment says where the log begins.
            self.report.first_segment = segment;
            self.report.first_lsn = first_lsn;
            self.next_lsn = first_lsn;
        }
        let first = first_lsn.0;
        let expected = self.next_lsn.0;
        if first != expected {
            let reason = format!("it begins at record {first} where {expected} was expected");
            return Err(damaged(segment, 0, reason));
        }
        Ok(())
    }

    /// Where the frames of a segment end, and how many bytes of a torn one follow; `None` when the
    /// segment is sealed.
    fn frames(&mut self, image: &Image) -> Result<(usize, Option<usize>), WalError> {
        let segment = image.header.segment;
        let mut at = SEGMENT_HEADER_BYTES;
        while let Some(frame) = Frame::read(&image.bytes[at..], segment) {
            if frame.first_lsn != self.next_lsn {
                let got = frame.first_lsn.0;
                let expected = self.next_lsn.0;
                let reason = format!("a frame of record {got} where {expected} was expected");
                return Err(damaged(segment, at, reason));
            }
            match frame.kind {
                FrameKind::Data => self.records(&image.header, at, &frame)?,
                FrameKind::Closed => self.closed = true,
                FrameKind::Sealed => return Ok((at + frame.bytes(), None)),
            }
            at += frame.bytes();
        }
        Ok((at, Some(image.torn_bytes(at, self.next_lsn)?)))
    }

    fn records(
        &mut self,
        header: &SegmentHeader,
        at: usize,
        frame: &Frame<'_>,
    ) -> Result<(), WalError> {
        let segment = header.segment;
        let decrypted = self.decrypted(header, at, frame)?;
        let mut payload = &decrypted[..];
        for _ in 0..frame.records {
            let record = LogRecord::decode(&mut payload).map_err(|error| match error {
                RecordError::UnknownKind { kind } => {
                    WalError::UnknownRecord { segment, offset: at as u64, kind }
                }
                RecordError::Malformed { .. } => damaged(segment, at, error.to_string()),
            })?;
            self.hand_out(record)?;
        }
        if !payload.is_empty() {
            return Err(damaged(segment, at, "the frame holds more than its records"));
        }
        self.closed = false;
        Ok(())
    }

    fn decrypted<'f>(
        &self,
        header: &SegmentHeader,
        at: usize,
        frame: &Frame<'f>,
    ) -> Result<Cow<'f, [u8]>, WalError> {
        if !header.encrypted {
            return Ok(Cow::Borrowed(frame.payload));
        }
        let place = frame::place(header.segment, frame.first_lsn);
        let records = self.files.cipher().and_then(|it| it.decrypt(&place, frame.payload));
        let reason = "its records are encrypted with a key that this data directory does not have";
        records.map(Cow::Owned).ok_or_else(|| damaged(header.segment, at, reason))
    }

    fn hand_out(&mut self, record: LogRecord) -> Result<(), WalError> {
        let lsn = self.next_lsn;
        self.next_lsn.0 += 1;
        self.report.records += 1;
        if record.is_needed_above(self.replay_above, lsn) {
            (self.replay)(lsn, record).map_err(|source| WalError::Replay { lsn, source })?;
            self.report.replayed += 1;
        }
        Ok(())
    }

    /// Checks that nothing is missing before the first and behind the last segment.
    fn check_ends(&self, segments: &[u64]) -> Result<(), WalError> {
        let first = segments.first().copied();
        let last = segments.last().copied();
        if let (Some(last), None) = (last, &self.active) {
            return Err(damaged(last + 1, 0, "the file is missing"));
        }
        let applied = self.replay_above.0;
        let next = self.next_lsn.0;
        if next <= applied {
            let reason =
                format!("the log ends before record {next}, the engine holds record {applied}");
            return Err(damaged(last.unwrap_or(1), 0, reason));
        }
        // An engine that holds nothing may be a new one; the caller learns `first_lsn`.
        if applied > 0 && self.report.first_lsn.0 > applied + 1 {
            let begin = self.report.first_lsn.0;
            let reason =
                format!("the log begins at record {begin}, the engine ends at record {applied}");
            return Err(damaged(first.unwrap_or(1), 0, reason));
        }
        Ok(())
    }

    /// Overwrites a torn frame at the end.
    fn cut(&mut self) -> Result<(), WalError> {
        let torn_bytes = self.report.tail_cut_bytes;
        self.report.closed = self.closed && torn_bytes == 0;
        let Some(active) = self.active.as_ref().filter(|_| torn_bytes > 0) else { return Ok(()) };
        let segment = active.header.segment;
        let offset = active.end;
        warn!(segment, offset, torn_bytes, "cut an unfinished commit off the end of the log");
        let zeros = vec![0; torn_bytes as usize];
        active.file.write_at(offset, &zeros).map_err(WalError::io("cut the tail of", segment))?;
        active.file.sync_data().map_err(WalError::io("sync", segment))
    }
}

struct Image {
    header: SegmentHeader,
    file: Box<dyn FileHandle>,
    bytes: Vec<u8>,
}

impl Image {
    /// Reads a segment and checks its header and length.
    fn load(files: &dyn Files, segment: u64) -> Result<Image, WalError> {
        let io = || WalError::io("read", segment);
        let file = files.open(&started_path(segment)).map_err(io())?;
        // Checked before all is read: a damaged file may be larger than memory.
        let len = file.size_bytes().map_err(io())?;
        let mut header = [0; SEGMENT_HEADER_BYTES];
        let read = file.read_at(0, &mut header).map_err(io())?;
        let header = SegmentHeader::decode(&header[..read], segment)?;
        let capacity = header.capacity;
        if len != capacity {
            let reason = format!("the file has {len} bytes where {capacity} were written");
            return Err(damaged(segment, SEGMENT_HEADER_BYTES, reason));
        }
        let bytes = file.read_all().map_err(io())?;
        if (bytes.len() as u64) < len {
            return Err(damaged(segment, bytes.len(), "the file is shorter than it says"));
        }
        // A process that was killed may have left writes that nobody has synced. What is found now
        // is believed from now on, so it must be durable.
        file.sync_data().map_err(WalError::io("sync", segment))?;
        Ok(Image { header, file, bytes })
    }

    /// Judges what follows the last sound frame, which ends at `at`: returns the bytes of a torn
    /// frame, up to the last that is not zero, or damage. `next_lsn` is the position to go on with.
    fn torn_bytes(&self, at: usize, next_lsn: Lsn) -> Result<usize, WalError> {
        let segment = self.header.segment;
        let rest = &self.bytes[at..];
        let torn_bytes = bytes_to_last_non_zero(rest);
        if torn_frame_bytes(rest, segment).is_some_and(|frame| torn_bytes > frame) {
            return Err(damaged(segment, at, "an unreadable frame with more bytes behind it"));
        }
        let is_frame = |offset: &usize| {
            Frame::read(&rest[*offset..], segment).is_some_and(|it| it.first_lsn >= next_lsn)
        };
        match (1..torn_bytes).find(is_frame) {
            Some(offset) => {
                let reason = format!("an unreadable frame before a sound one at {}", at + offset);
                Err(damaged(segment, at, reason))
            }
            None => Ok(torn_bytes),
        }
    }
}

/// Bytes up to the last one that is not zero.
fn bytes_to_last_non_zero(rest: &[u8]) -> usize {
    // Whole chunks of zeros are passed over at the speed of memory; most of a segment is such.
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
    fn trailing_zeros_are_not_counted() {
        assert_eq!(bytes_to_last_non_zero(&[]), 0);
        assert_eq!(bytes_to_last_non_zero(&[0; 9000]), 0);
        for last in [0, 1, 4095, 4096, 4097, 8999] {
            let mut bytes = vec![0; 9000];
            bytes[last] = 1;
            assert_eq!(bytes_to_last_non_zero(&bytes), last + 1);
        }
    }
}
