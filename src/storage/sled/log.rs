//! Reads the data file of sled 0.34.7 without opening the database.
//!
//! When sled's own recovery finds a corrupt message, it skips the rest of the segment or overwrites
//! the rest of the log with zeros. A file must therefore be verified before sled opens it, and can
//! be salvaged only without sled.
//!
//! The file consists of segments in any order. Each has a header and a sequence of messages, and
//! each message replaces, amends or frees one page of a B-tree:
//!
//! ```text
//! segment header: !crc32 u32 | position u64 | highest durable position u64
//! message:        !crc32 u32 | kind u8 | length | segment number | page ID | body
//! ```
//!
//! Fixed-size numbers are little-endian, and the others are [varints](read_varint). Coterie uses no
//! batches, and its pages never need a separate file, so those kinds of message are ignored.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::{Buf, Bytes};

use super::layout::SEGMENT_BYTES;
use crate::files::FileHandle;

const SEGMENT_HEADER_BYTES: usize = 20;

/// No message starts this close to the end of a segment.
const MAX_MESSAGE_HEADER_BYTES: usize = 32;

/// How much of a segment without a valid header is searched for a message.
const MAX_SEARCH_BYTES: usize = 1 << 20;

const KIND_CANCELED: u8 = 1;
const KIND_END_OF_SEGMENT: u8 = 2;
const KIND_FREE: u8 = 4;
const KIND_TREE_LIST: u8 = 6;
const KIND_NODE: u8 = 8;
const KIND_NODE_CHANGE: u8 = 10;

/// An index of the pages in sled's data file.
pub(super) struct SledLog<'a> {
    file: &'a File,
    /// For each page ID, the file ranges of its last full image and of the changes since.
    pages: Vec<Vec<Range<u64>>>,
    /// The ranges at the end of the log that sled does not know to be durable.
    tail: Vec<Range<u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    number: u64,
    offset: u64,
    /// The log was durable up to this position when the segment was started.
    durable_position: u64,
}

struct Message {
    kind: u8,
    segment: u64,
    page: u64,
    body: Range<usize>,
}

impl<'a> SledLog<'a> {
    /// Indexes exactly the messages that sled would recover. `snapshot_position` is the log
    /// position of sled's snapshot, or 0.
    pub(super) fn recoverable(file: &'a File, snapshot_position: u64) -> io::Result<Self> {
        let mut log = SledLog { file, pages: Vec::new(), tail: Vec::new() };
        let mut buffer = vec![0; SEGMENT_BYTES];
        let mut segments = Vec::new();
        for offset in (0..file.size_bytes()?).step_by(SEGMENT_BYTES) {
            let read = FileHandle::read_at(file, offset, &mut buffer[..SEGMENT_HEADER_BYTES])?;
            segments.extend(Segment::from_header(&buffer[..read], offset));
        }
        segments.sort_unstable();
        // In the tail, the first missing segment or invalid message ends the log. Before the tail,
        // either can result from the reuse of a segment.
        let durable = segments.iter().map(|segment| segment.durable_position);
        let mut next_in_tail = durable.fold(snapshot_position, u64::max) / SEGMENT_BYTES as u64;
        for segment in segments {
            if segment.number > next_in_tail {
                break;
            }
            let read = FileHandle::read_at(file, segment.offset, &mut buffer)?;
            let invalid_at = log.index_messages(segment, &buffer[..read], SEGMENT_HEADER_BYTES);
            if segment.number == next_in_tail {
                log.tail.push(segment.offset..segment.offset + invalid_at.unwrap_or(read) as u64);
                next_in_tail += u64::from(invalid_at.is_none());
            }
        }
        Ok(log)
    }

    /// Indexes every intact message.
    pub(super) fn salvageable(file: &'a File) -> io::Result<Self> {
        let mut log = SledLog { file, pages: Vec::new(), tail: Vec::new() };
        let mut segments = Vec::new();
        for offset in (0..file.size_bytes()?).step_by(SEGMENT_BYTES) {
            let bytes = file.read_around_bad_blocks(offset, MAX_SEARCH_BYTES)?;
            segments.extend(Segment::from_header(&bytes, offset).or_else(|| {
                let message = (0..bytes.len()).find_map(|at| Message::parse(&bytes, at, None))?;
                Some(Segment { number: message.segment, offset, durable_position: 0 })
            }));
        }
        segments.sort_unstable();
        for segment in segments {
            let bytes = file.read_around_bad_blocks(segment.offset, SEGMENT_BYTES)?;
            let mut position = SEGMENT_HEADER_BYTES;
            while position < bytes.len()
                && let Some(invalid_at) = log.index_messages(segment, &bytes, position)
            {
                position = invalid_at + 1;
            }
        }
        Ok(log)
    }

    /// Indexes the messages from `position` on. Returns the position of the first invalid one, or
    /// `None` at the end of the segment.
    fn index_messages(
        &mut self,
        segment: Segment,
        bytes: &[u8],
        mut position: usize,
    ) -> Option<usize> {
        while position <= SEGMENT_BYTES - MAX_MESSAGE_HEADER_BYTES {
            let Some(message) = Message::parse(bytes, position, Some(segment.number)) else {
                return Some(position);
            };
            position = message.body.end;
            let body = segment.offset + message.body.start as u64..segment.offset + position as u64;
            let page = message.page as usize;
            match (message.kind, self.pages.get_mut(page)) {
                (KIND_END_OF_SEGMENT, _) => break,
                (KIND_FREE, Some(parts)) => parts.clear(),
                (KIND_NODE_CHANGE, Some(parts)) if !parts.is_empty() => parts.push(body),
                (KIND_NODE | KIND_TREE_LIST, _) => {
                    self.pages.resize_with(self.pages.len().max(page + 1), Vec::new);
                    self.pages[page].clear();
                    self.pages[page].push(body);
                }
                _ => {}
            }
        }
        None
    }

    /// Returns the file ranges of a page's image and changes. They are empty if it is missing.
    pub(super) fn parts_of(&self, page: u64) -> &[Range<u64>] {
        self.pages.get(page as usize).map_or(&[], Vec::as_slice)
    }

    pub(super) fn read(&self, range: &Range<u64>) -> io::Result<Bytes> {
        let length = (range.end - range.start) as usize;
        self.file.read_around_bad_blocks(range.start, length).map(Bytes::from)
    }

    /// Writes the end of the log again. After a failed sync, it may exist only in the page cache,
    /// marked as clean, where no further sync would find it.
    pub(super) fn rewrite_tail(&self) -> io::Result<()> {
        for range in &self.tail {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            self.file.read_exact_at(&mut bytes, range.start)?;
            self.file.write_all_at(&bytes, range.start)?;
        }
        self.file.sync_data()
    }
}

/// Detects that the open data file has lost its newest segment. Its length proves nothing, because
/// sled itself removes free segments from the end.
pub(super) struct TruncationDetector {
    file: File,
    length: u64,
    /// The newest segment at the last search. sled frees it only after it has written a newer one.
    newest: Option<Segment>,
}

impl TruncationDetector {
    pub(super) fn new(file: File) -> io::Result<Self> {
        let mut detector = TruncationDetector { file, length: 0, newest: None };
        detector.is_truncated()?;
        Ok(detector)
    }

    pub(super) fn is_truncated(&mut self) -> io::Result<bool> {
        let known = self.newest;
        let is_in_place = known.map_or(Ok(None), |it| self.read_header(it.offset))? == known;
        // While the known segment is in place, only the end of the file is searched for a newer one.
        let start = if is_in_place { self.length - self.length % SEGMENT_BYTES as u64 } else { 0 };
        self.length = self.file.size_bytes()?;
        self.newest = known.filter(|_| is_in_place);
        for offset in (start..self.length).step_by(SEGMENT_BYTES) {
            self.newest = self.newest.max(self.read_header(offset)?);
        }
        Ok(self.newest.map(|it| it.number) < known.map(|it| it.number))
    }

    fn read_header(&self, offset: u64) -> io::Result<Option<Segment>> {
        let bytes = self.file.read_around_bad_blocks(offset, SEGMENT_HEADER_BYTES)?;
        Ok(Segment::from_header(&bytes, offset))
    }
}

impl Segment {
    fn from_header(bytes: &[u8], offset: u64) -> Option<Segment> {
        let mut fields = bytes.get(..SEGMENT_HEADER_BYTES)?;
        if !fields.get_u32_le() != crc32fast::hash(fields) {
            return None;
        }
        // A position is stored with its low 63 bits inverted, and is -1 in an empty log.
        let mut read_position = || u64::try_from(fields.get_i64_le() ^ i64::MAX).unwrap_or(0);
        let number = read_position() / SEGMENT_BYTES as u64;
        Some(Segment { number, offset, durable_position: read_position() })
    }
}

impl Message {
    /// Parses the message at `position`, if it is intact and belongs to the `expected` segment. A
    /// reused segment still has messages with its previous number.
    fn parse(bytes: &[u8], position: usize, expected: Option<u64>) -> Option<Message> {
        let (checksum, header) = bytes.get(position..)?.split_first_chunk()?;
        let (&kind, mut rest) = header.split_first()?;
        if !(KIND_CANCELED..=KIND_NODE_CHANGE).contains(&kind) {
            return None;
        }
        let length = usize::try_from(read_varint(&mut rest)?).ok()?;
        let segment = read_varint(&mut rest).filter(|it| expected.is_none_or(|n| n == *it))?;
        let page = read_varint(&mut rest)?;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(rest.get(..length)?);
        hasher.update(&header[..header.len() - rest.len()]);
        let start = bytes.len() - rest.len();
        let message = Message { kind, segment, page, body: start..start + length };
        (!hasher.finalize() == u32::from_le_bytes(*checksum)).then_some(message)
    }
}

/// Reads a number in the variable-length format of SQLite 4, whose long forms sled stores in
/// little-endian order.
pub(super) fn read_varint(bytes: &mut impl Buf) -> Option<u64> {
    match u64::from(bytes.try_get_u8().ok()?) {
        small @ ..=240 => Some(small),
        high @ 241..=248 => Some(240 + ((high - 241) << 8) + bytes.try_get_uint(1).ok()?),
        249 => Some(2288 + bytes.try_get_uint(2).ok()?),
        tag => bytes.try_get_uint_le(tag as usize - 247).ok(),
    }
}
