//! The hints of one target: a buffer in memory, and segments on disk before it.
//!
//! Two locks: `queue` for what is known, held briefly; `disk` for the files, held while they are
//! read, written and removed, and always taken first. Appending takes only `queue`.
//!
//! Hints are written from the buffer to the active segment. One that a write or sync failed on is
//! given up: the next hints go to a new one. They are read from where the last read ended, a window
//! at a time.
//!
//! Invariant: the sequences of a segment follow each other without gaps.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tracing::error;

use crate::storage::files::FileHandle;
use crate::storage::hint_log::entry::{FOLDER, HintLogError, SegmentId, entry_bytes};
use crate::storage::hint_log::{Hint, Shared, TargetHints};
use crate::storage::wal::encoding::SEGMENT_HEADER_BYTES;
use crate::types::{NodeId, Row};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HintSegment {
    pub(super) id: SegmentId,
    /// Sequence of its first hint.
    pub(super) first: u64,
    /// Sequence of its last hint.
    pub(super) last: u64,
    /// Bytes up to the end of its last hint.
    pub(super) bytes: u64,
    pub(super) encrypted: bool,
}

pub(super) struct TargetLog {
    target: NodeId,
    shared: Arc<Shared>,
    disk: Mutex<Disk>,
    queue: Mutex<Queue>,
}

/// The files that are being written and read.
struct Disk {
    next_number: u64,
    /// Sequence of the last hint that was ever written.
    written: u64,
    /// The segment that takes the next hints, with its file.
    active: Option<(HintSegment, Box<dyn FileHandle>)>,
    /// Where the last read ended, for the next one to go on.
    cursor: Option<Cursor>,
}

#[derive(Clone, Copy)]
struct Cursor {
    number: u64,
    /// The hints up to this sequence lie before `offset`.
    sequence: u64,
    offset: u64,
}

struct Queue {
    next_sequence: u64,
    acknowledged: u64,
    segments: VecDeque<HintSegment>,
    buffer: VecDeque<Hint>,
    buffered_bytes: usize,
}

impl TargetLog {
    /// A log of these segments, in the order of their numbers.
    pub(super) fn new(target: NodeId, shared: Arc<Shared>, segments: Vec<HintSegment>) -> Self {
        let last = segments.iter().map(|segment| segment.last).max();
        let next_number = segments.last().map_or(1, |segment| segment.id.number + 1);
        let queue = Queue {
            next_sequence: last.map_or(1, |last| last + 1),
            acknowledged: 0,
            segments: segments.into(),
            buffer: VecDeque::new(),
            buffered_bytes: 0,
        };
        let disk = Disk { next_number, written: last.unwrap_or(0), active: None, cursor: None };
        TargetLog { target, shared, disk: Mutex::new(disk), queue: Mutex::new(queue) }
    }

    pub(super) fn append(&self, row: Row, created_wall_ms: u64) -> u64 {
        let bytes = entry_bytes(&row);
        let mut queue = self.queue.lock();
        let sequence = queue.next_sequence;
        queue.next_sequence += 1;
        queue.buffered_bytes += bytes;
        queue.buffer.push_back(Hint { sequence, row, created_wall_ms });
        self.shared.buffered_bytes.fetch_add(bytes, Ordering::Relaxed);
        sequence
    }

    pub(super) fn acknowledge(&self, through: u64) -> Result<(), HintLogError> {
        let mut disk = self.disk.lock();
        let gone = self.forget(through);
        let mut result = Ok(());
        for segment in &gone {
            disk.active.take_if(|(active, _)| active.id == segment.id);
            let removed = self.shared.files.remove(&segment.id.path());
            result = result.and(removed.map_err(HintLogError::io("remove", segment.id.name())));
        }
        if gone.is_empty() {
            return result;
        }
        // Else a power loss would bring delivered hints back: harmless, but work done twice.
        result.and(self.sync_folder())
    }

    pub(super) fn is_partly_clear(&self) -> bool {
        self.queue.lock().segments.iter().any(|segment| !segment.encrypted)
    }

    pub(super) fn summary(&self) -> TargetHints {
        let queue = self.queue.lock();
        let pending =
            |it: &HintSegment| it.last.saturating_sub(queue.acknowledged.max(it.first - 1));
        let segments = queue.segments.iter();
        TargetHints {
            target: self.target,
            bytes: segments.clone().map(|it| it.bytes).sum::<u64>() + queue.buffered_bytes as u64,
            hints: segments.map(pending).sum::<u64>() + queue.buffer.len() as u64,
        }
    }
}

impl TargetLog {
    /// Takes out what is acknowledged up to a sequence; returns the segments that are to go.
    fn forget(&self, through: u64) -> Vec<HintSegment> {
        let mut queue = self.queue.lock();
        let through = through.min(queue.next_sequence - 1);
        queue.acknowledged = queue.acknowledged.max(through);
        self.drop_buffered(&mut queue, through);
        let (gone, kept) = queue.segments.iter().partition(|segment| segment.last <= through);
        queue.segments = kept;
        gone.into()
    }

    fn sync_folder(&self) -> Result<(), HintLogError> {
        let synced = self.shared.files.sync_folder(FOLDER);
        synced.map_err(HintLogError::io("sync the folder of", FOLDER.to_owned()))
    }

    fn drop_buffered(&self, queue: &mut Queue, through: u64) {
        while let Some(front) = queue.buffer.front()
            && front.sequence <= through
        {
            let bytes = entry_bytes(&front.row);
            queue.buffered_bytes -= bytes;
            self.shared.buffered_bytes.fetch_sub(bytes, Ordering::Relaxed);
            queue.buffer.pop_front();
        }
    }

    pub(super) fn flush(&self) -> Result<(), HintLogError> {
        let mut disk = self.disk.lock();
        loop {
            let batch = self.next_batch(&mut disk);
            if batch.is_empty() {
                return Ok(());
            }
            self.write(&mut disk, &batch)?;
        }
    }

    /// The next hints to write: as many as the active segment has room for, or else a new one.
    fn next_batch(&self, disk: &mut Disk) -> Vec<Hint> {
        let queue = self.queue.lock();
        let max = self.shared.segment_bytes_max;
        let mut batch = Vec::new();
        let Some(front) = queue.buffer.front() else { return batch };
        let first_bytes = entry_bytes(&front.row) as u64;
        disk.active.take_if(|(active, _)| active.bytes + first_bytes > max);
        let active = disk.active.as_ref().map(|(active, _)| active);
        // Hints go from the front only: once a buffered one has gone, so has the active segment.
        debug_assert!(active.is_none_or(|active| active.last + 1 == front.sequence), "a gap");
        let mut end = active.map_or(SEGMENT_HEADER_BYTES as u64, |active| active.bytes);
        for hint in &queue.buffer {
            end += entry_bytes(&hint.row) as u64;
            if end > max && !batch.is_empty() {
                break;
            }
            batch.push(hint.clone());
        }
        batch
    }

    /// Creates the next segment; its header is written with its first hints.
    fn begin_segment(
        &self,
        disk: &mut Disk,
        first: u64,
    ) -> Result<(HintSegment, Box<dyn FileHandle>), HintLogError> {
        let id = SegmentId { target: self.target, number: disk.next_number };
        disk.next_number += 1;
        let created = self.shared.files.create(&id.path());
        let file = created.map_err(HintLogError::io("create", id.name()))?;
        let encrypted = self.shared.files.cipher().is_some();
        Ok((HintSegment { id, first, last: first - 1, bytes: 0, encrypted }, file))
    }

    /// Writes hints to the active segment, moves them there from the buffer, and makes them
    /// durable.
    fn write(&self, disk: &mut Disk, batch: &[Hint]) -> Result<(), HintLogError> {
        // It comes back only if all goes well. A second sync would prove nothing, so that the next
        // hints go to a file that is sound.
        let (mut segment, file) = match disk.active.take() {
            Some(active) => active,
            None => self.begin_segment(disk, batch[0].sequence)?,
        };
        let id = segment.id;
        let begin = segment.bytes;
        let mut bytes = match begin {
            0 => id.encode_header(disk.written, segment.encrypted),
            _ => Vec::new(),
        };
        for hint in batch {
            id.encode_entry(hint, self.shared.files.cipher(), &mut bytes);
            segment.last = hint.sequence;
        }
        segment.bytes = begin + bytes.len() as u64;
        if let Err(error) = file.write_at(begin, &bytes) {
            // Best effort: what is left behind the last hint would be reported as damage later.
            let _ = match begin {
                0 => self.shared.files.remove(&id.path()),
                end => file.set_len(end),
            };
            return Err(HintLogError::io("write", id.name())(error));
        }
        disk.written = segment.last;
        let mut queue = self.queue.lock();
        match queue.segments.back_mut() {
            Some(held) if held.id == id => *held = segment,
            _ => queue.segments.push_back(segment),
        }
        self.drop_buffered(&mut queue, segment.last);
        drop(queue);
        file.sync_data().map_err(HintLogError::io("sync", id.name()))?;
        if begin == 0 {
            self.sync_folder()?;
        }
        disk.active = Some((segment, file));
        Ok(())
    }
}

/// Bytes read at once: large against a hint, small against a segment.
const READ_BYTES: usize = 64 << 10;

impl TargetLog {
    pub(super) fn read(&self, above: u64, bytes_max: usize) -> Result<Vec<Hint>, HintLogError> {
        let mut disk = self.disk.lock();
        let (segments, acknowledged) = {
            let queue = self.queue.lock();
            (queue.segments.clone(), queue.acknowledged)
        };
        let above = above.max(acknowledged);
        let mut batch = Batch { hints: Vec::new(), above, bytes: 0, bytes_max, full: false };
        for segment in &segments {
            if segment.last > batch.above && !batch.full {
                self.read_segment(&mut disk, segment, &mut batch)?;
            }
        }
        for hint in &self.queue.lock().buffer {
            if !batch.offer(hint) {
                break;
            }
        }
        Ok(batch.hints)
    }

    fn read_segment(
        &self,
        disk: &mut Disk,
        segment: &HintSegment,
        batch: &mut Batch,
    ) -> Result<(), HintLogError> {
        let id = segment.id;
        let cipher = self.shared.files.cipher();
        let io = || HintLogError::io("read", id.name());
        let file = self.shared.files.open(&id.path()).map_err(io())?;
        let offset = SEGMENT_HEADER_BYTES as u64;
        let beginning = Cursor { number: id.number, sequence: segment.first - 1, offset };
        let usable = |at: &Cursor| at.number == id.number && at.sequence <= batch.above;
        let mut at = disk.cursor.filter(usable).unwrap_or(beginning);
        let mut read_bytes = READ_BYTES;
        while at.offset < segment.bytes && !batch.full {
            let rest = usize::try_from(segment.bytes - at.offset).unwrap_or(usize::MAX);
            let mut window = vec![0; read_bytes.min(rest)];
            let read = file.read_at(at.offset, &mut window).map_err(io())?;
            let mut bytes = &window[..read];
            let begin = at.offset;
            while let Some((hint, entry_bytes)) = id.parse_entry(bytes, cipher)
                && hint.sequence == at.sequence + 1
                && batch.offer(&hint)
            {
                (at.sequence, at.offset) = (hint.sequence, at.offset + entry_bytes as u64);
                bytes = &bytes[entry_bytes..];
            }
            if at.offset == begin && !batch.full {
                if read < window.len() || read == rest {
                    return self.cut_short(disk, segment, at);
                }
                // The hint may be larger than the window.
                read_bytes *= 2;
            }
        }
        disk.cursor = Some(at);
        Ok(())
    }

    /// Gives up what follows a place in a segment, because it cannot be read.
    fn cut_short(
        &self,
        disk: &mut Disk,
        segment: &HintSegment,
        at: Cursor,
    ) -> Result<(), HintLogError> {
        let id = segment.id;
        let lost = segment.last - at.sequence;
        error!(segment = id.name(), offset = at.offset, lost, "a hint segment is damaged");
        disk.active.take_if(|(active, _)| active.id == id);
        disk.cursor = None;
        let readable = at.sequence >= segment.first;
        // The queue forgets it only then: once no segment is in clear, those set aside are removed.
        let set_aside = if readable { Ok(()) } else { id.set_aside(self.shared.files.as_ref()) };
        let mut queue = self.queue.lock();
        queue.segments.retain(|it| it.id != id || readable);
        if let Some(kept) = queue.segments.iter_mut().find(|it| it.id == id) {
            (kept.last, kept.bytes) = (at.sequence, at.offset);
        }
        set_aside
    }
}

struct Batch {
    hints: Vec<Hint>,
    /// Sequence of the last hint taken or asked to be passed over.
    above: u64,
    bytes: usize,
    bytes_max: usize,
    full: bool,
}

impl Batch {
    /// Takes the hint, or passes over one that is not wanted; false if there is no room for it.
    fn offer(&mut self, hint: &Hint) -> bool {
        if hint.sequence <= self.above {
            return true;
        }
        let bytes = entry_bytes(&hint.row);
        self.full |= !self.hints.is_empty() && self.bytes + bytes > self.bytes_max;
        if !self.full {
            self.bytes += bytes;
            self.above = hint.sequence;
            self.hints.push(hint.clone());
        }
        !self.full
    }
}
