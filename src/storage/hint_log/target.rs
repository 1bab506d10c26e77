//! A queue of hints for one target node: segments on disk, followed by a buffer in memory.
//!
//! There are two locks. `queue` protects the metadata and the buffer, and is held briefly. `disk`
//! is held while files are read, written or deleted. If both are needed, `disk` is acquired first.
//! Appending needs only `queue`.
//!
//! Hints are flushed from the buffer to the active segment. If a write or sync fails, that segment
//! is no longer written to, and later hints go to a new segment. Reads resume where the previous
//! read ended and load only a small part of a segment at a time.
//!
//! Invariant: the sequence numbers within a segment are consecutive.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coterie_core::types::WriteRows;
use parking_lot::Mutex;
use tracing::error;

use crate::files::FileHandle;
use crate::hint_log::entry::{
    HINTS_DIR, Hint, HintLogError, HintQueueId, SegmentId, encoded_entry_size,
};
use crate::hint_log::{HintLogSharedState, TargetHintStats};
use crate::wal::encoding::SEGMENT_HEADER_BYTES;

/// The metadata of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HintSegment {
    pub(super) id: SegmentId,
    /// The sequence number of the first hint.
    pub(super) first: u64,
    /// The sequence number of the last hint.
    pub(super) last: u64,
    /// The latest creation time of a hint, in Unix milliseconds.
    pub(super) newest_ms: u64,
    /// The offset of the end of the last hint.
    pub(super) bytes: u64,
    pub(super) encrypted: bool,
}

/// The hints stored for one target node: its segment files and its unflushed hints.
pub(super) struct TargetHintQueue {
    id: HintQueueId,
    shared: Arc<HintLogSharedState>,
    disk: Mutex<SegmentFileState>,
    queue: Mutex<HintQueueState>,
}

/// The state of the segment files that one target node's hints are written to and read from.
struct SegmentFileState {
    /// The number of the next segment to create.
    next_number: u64,
    /// The sequence number of the last hint written.
    last_written: u64,
    /// The segment that new hints are written to, and its file.
    active: Option<(HintSegment, Box<dyn FileHandle>)>,
    /// Where the previous read ended, so that the next one can resume there.
    cursor: Option<ReadCursor>,
}

/// The position in a segment file at which the next read continues.
#[derive(Clone, Copy)]
struct ReadCursor {
    /// The number of the segment.
    number: u64,
    /// The sequence number of the last hint before `offset`.
    sequence: u64,
    offset: u64,
}

struct HintQueueState {
    next_sequence: u64,
    /// The sequence number up to which all hints have been acknowledged.
    acknowledged: u64,
    segments: VecDeque<HintSegment>,
    buffer: VecDeque<Hint>,
    buffered_bytes: usize,
}

impl TargetHintQueue {
    /// Creates a queue from recovered segments, which must be sorted by number.
    pub(super) fn new(
        id: HintQueueId,
        shared: Arc<HintLogSharedState>,
        segments: Vec<HintSegment>,
    ) -> Self {
        let last = segments.iter().map(|segment| segment.last).max();
        let next_number =
            segments.last().map_or(id.kind.first_segment_number(), |segment| segment.id.number + 1);
        let queue = HintQueueState {
            next_sequence: last.map_or(1, |last| last + 1),
            acknowledged: 0,
            segments: segments.into(),
            buffer: VecDeque::new(),
            buffered_bytes: 0,
        };
        let disk = SegmentFileState {
            next_number,
            last_written: last.unwrap_or(0),
            active: None,
            cursor: None,
        };
        TargetHintQueue { id, shared, disk: Mutex::new(disk), queue: Mutex::new(queue) }
    }

    pub(super) fn append(&self, rows: WriteRows, created_wall_ms: u64) -> u64 {
        let bytes = encoded_entry_size(&rows);
        let mut queue = self.queue.lock();
        let sequence = queue.next_sequence;
        queue.next_sequence += 1;
        queue.buffered_bytes += bytes;
        queue.buffer.push_back(Hint { sequence, rows, created_wall_ms });
        self.shared.buffered_bytes.fetch_add(bytes, Ordering::Relaxed);
        sequence
    }

    pub(super) fn acknowledge(&self, through: u64) -> Result<(), HintLogError> {
        let mut disk = self.disk.lock();
        let obsolete = self.mark_acknowledged(through);
        let mut result = Ok(());
        for segment in &obsolete {
            disk.active.take_if(|(active, _)| active.id == segment.id);
            let removed = self.shared.files.remove(&segment.id.path());
            result = result
                .and(removed.map_err(HintLogError::map_io_error("remove", segment.id.file_name())));
        }
        if obsolete.is_empty() {
            return result;
        }
        // Sync the directory to make the deletions durable. Otherwise the segments could reappear
        // after a power loss, and their hints would be delivered again, which is harmless but
        // wasteful.
        result.and(self.sync_dir())
    }

    pub(super) fn oldest_segment(&self) -> Option<HintSegment> {
        self.queue.lock().segments.front().copied()
    }

    pub(super) fn has_plaintext(&self) -> bool {
        self.queue.lock().segments.iter().any(|segment| !segment.encrypted)
    }

    pub(super) fn stats(&self) -> TargetHintStats {
        let queue = self.queue.lock();
        let pending = |segment: &HintSegment| {
            segment.last.saturating_sub(queue.acknowledged.max(segment.first - 1))
        };
        let segments = queue.segments.iter();
        TargetHintStats {
            target: self.id.target,
            bytes: segments.clone().map(|segment| segment.bytes).sum::<u64>()
                + queue.buffered_bytes as u64,
            hints: segments.map(pending).sum::<u64>() + queue.buffer.len() as u64,
        }
    }
}

impl TargetHintQueue {
    /// Marks the hints up to `through` as acknowledged and returns the segments to delete.
    fn mark_acknowledged(&self, through: u64) -> Vec<HintSegment> {
        let mut queue = self.queue.lock();
        // Limit `through` to the last assigned sequence number. Otherwise, acknowledging `u64::MAX`
        // would also mark hints that are appended later as acknowledged.
        let through = through.min(queue.next_sequence - 1);
        queue.acknowledged = queue.acknowledged.max(through);
        self.drop_buffered_hints_through(&mut queue, through);
        let (obsolete, remaining) =
            queue.segments.iter().partition(|segment| segment.last <= through);
        queue.segments = remaining;
        obsolete.into()
    }

    fn sync_dir(&self) -> Result<(), HintLogError> {
        let synced = self.shared.files.sync_dir(HINTS_DIR);
        synced.map_err(HintLogError::map_io_error("sync the directory of", HINTS_DIR.to_owned()))
    }

    fn drop_buffered_hints_through(&self, queue: &mut HintQueueState, through: u64) {
        while let Some(front) = queue.buffer.front()
            && front.sequence <= through
        {
            let bytes = encoded_entry_size(&front.rows);
            queue.buffered_bytes -= bytes;
            self.shared.buffered_bytes.fetch_sub(bytes, Ordering::Relaxed);
            queue.buffer.pop_front();
        }
    }

    pub(super) fn flush(&self) -> Result<(), HintLogError> {
        let mut disk = self.disk.lock();
        loop {
            let batch = self.next_batch_to_write(&mut disk);
            if batch.is_empty() {
                return Ok(());
            }
            self.write_batch(&mut disk, &batch)?;
        }
    }

    /// Returns as many queued hints as fit in the active segment. If not even the first hint fits,
    /// returns as many as fit in a new segment.
    fn next_batch_to_write(&self, disk: &mut SegmentFileState) -> Vec<Hint> {
        let queue = self.queue.lock();
        let max = self.shared.max_segment_bytes;
        let mut batch = Vec::new();
        let Some(front) = queue.buffer.front() else { return batch };
        let first_bytes = encoded_entry_size(&front.rows) as u64;
        // Close the active segment if even the first hint does not fit.
        disk.active.take_if(|(active, _)| active.bytes + first_bytes > max);
        let active = disk.active.as_ref().map(|(active, _)| active);
        // The first buffered hint must directly follow the active segment's last hint. A gap could
        // arise only if a buffered hint were acknowledged and dropped before being written. But
        // hints are acknowledged in order, so all hints in the segment would then be acknowledged
        // too, and the segment would have been deleted instead of staying active.
        debug_assert!(
            active.is_none_or(|active| active.last + 1 == front.sequence),
            "sequence gap between the active segment and the buffer"
        );
        let mut end = active.map_or(SEGMENT_HEADER_BYTES as u64, |active| active.bytes);
        for hint in &queue.buffer {
            end += encoded_entry_size(&hint.rows) as u64;
            if end > max && !batch.is_empty() {
                break;
            }
            batch.push(hint.clone());
        }
        batch
    }

    /// Creates the next segment file. Its header is written together with its first hints.
    fn create_segment(
        &self,
        disk: &mut SegmentFileState,
        first: u64,
    ) -> Result<(HintSegment, Box<dyn FileHandle>), HintLogError> {
        let id = SegmentId { target: self.id.target, number: disk.next_number };
        disk.next_number += 1;
        let created = self.shared.files.create(&id.path());
        let file = created.map_err(HintLogError::map_io_error("create", id.file_name()))?;
        let encrypted = self.shared.files.cipher().is_some();
        Ok((HintSegment { id, first, last: first - 1, newest_ms: 0, bytes: 0, encrypted }, file))
    }

    /// Writes `batch` to the active segment, removes it from the buffer, and syncs the file.
    fn write_batch(&self, disk: &mut SegmentFileState, batch: &[Hint]) -> Result<(), HintLogError> {
        // Take the active segment out of `disk`, and put it back only if the write and sync
        // succeed. After an error, later hints therefore go to a new file. The old file cannot be
        // reused: once a sync has failed, a later successful sync does not guarantee that the data
        // is on disk.
        let (mut segment, file) = match disk.active.take() {
            Some(active) => active,
            None => self.create_segment(disk, batch[0].sequence)?,
        };
        let id = segment.id;
        let start = segment.bytes;
        let mut bytes = match start {
            0 => id.encode_header(disk.last_written, segment.encrypted),
            _ => Vec::new(),
        };
        for hint in batch {
            id.encode_entry(hint, self.shared.files.cipher(), &mut bytes);
            segment.last = hint.sequence;
            segment.newest_ms = segment.newest_ms.max(hint.created_wall_ms);
        }
        segment.bytes = start + bytes.len() as u64;
        if let Err(error) = file.write_at(start, &bytes) {
            // Best effort: remove the partial write, which recovery would report as corruption.
            let _ = match start {
                0 => self.shared.files.remove(&id.path()),
                end => file.set_len(end),
            };
            return Err(HintLogError::map_io_error("write", id.file_name())(error));
        }
        disk.last_written = segment.last;
        // Move the hints from the buffer to the segment under one lock. Release the lock before the
        // sync, so that appends do not block.
        let mut queue = self.queue.lock();
        match queue.segments.back_mut() {
            Some(last) if last.id == id => *last = segment,
            _ => queue.segments.push_back(segment),
        }
        self.drop_buffered_hints_through(&mut queue, segment.last);
        drop(queue);
        file.sync_data().map_err(HintLogError::map_io_error("sync", id.file_name()))?;
        // A new file is durable only once its directory entry is.
        if start == 0 {
            self.sync_dir()?;
        }
        disk.active = Some((segment, file));
        Ok(())
    }
}

/// The number of bytes that are read from a hint segment at a time. This is much larger than a
/// typical hint and much smaller than a segment. The size is doubled if a hint does not fit.
const READ_WINDOW_BYTES: usize = 64 << 10;

impl TargetHintQueue {
    pub(super) fn read(&self, after: u64, max_bytes: usize) -> Result<Vec<Hint>, HintLogError> {
        let mut disk = self.disk.lock();
        let (segments, acknowledged) = {
            let queue = self.queue.lock();
            (queue.segments.clone(), queue.acknowledged)
        };
        let after = after.max(acknowledged);
        let mut batch =
            HintReadBatch { hints: Vec::new(), after, bytes: 0, max_bytes, full: false };
        // Read the segments first, because they hold the older hints, and then the buffer.
        for segment in &segments {
            if segment.last > batch.after && !batch.full {
                self.read_segment(&mut disk, segment, &mut batch)?;
            }
        }
        for hint in &self.queue.lock().buffer {
            if !batch.try_push(hint) {
                break;
            }
        }
        Ok(batch.hints)
    }

    fn read_segment(
        &self,
        disk: &mut SegmentFileState,
        segment: &HintSegment,
        batch: &mut HintReadBatch,
    ) -> Result<(), HintLogError> {
        let id = segment.id;
        let cipher = self.shared.files.cipher();
        let io = || HintLogError::map_io_error("read", id.file_name());
        let offset = SEGMENT_HEADER_BYTES as u64;
        let segment_start = ReadCursor { number: id.number, sequence: segment.first - 1, offset };
        let file = match self.shared.files.open(&id.path()) {
            // A deleted segment must not block the delivery of later hints.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return self.discard_corrupt_tail(disk, segment, segment_start);
            }
            opened => opened.map_err(io())?,
        };
        // Resume where the previous read ended if that position is in this segment and not past the
        // first hint to return. Otherwise, read from the start of the segment.
        let usable =
            |cursor: &ReadCursor| cursor.number == id.number && cursor.sequence <= batch.after;
        let mut cursor = disk.cursor.filter(usable).unwrap_or(segment_start);
        let mut window_bytes = READ_WINDOW_BYTES;
        while cursor.offset < segment.bytes && !batch.full {
            let remaining = usize::try_from(segment.bytes - cursor.offset).unwrap_or(usize::MAX);
            let mut window = vec![0; window_bytes.min(remaining)];
            let read = file.read_at(cursor.offset, &mut window).map_err(io())?;
            let mut bytes = &window[..read];
            let start = cursor.offset;
            while let Some((hint, entry_bytes)) = id.parse_entry(bytes, cipher)
                && hint.sequence == cursor.sequence + 1
                && batch.try_push(&hint)
            {
                cursor.sequence = hint.sequence;
                cursor.offset += entry_bytes as u64;
                bytes = &bytes[entry_bytes..];
            }
            // No hint could be parsed from the bytes just read. If those bytes extend to the end of
            // the segment or file, reading more cannot help, so the entry at the cursor is corrupt.
            if cursor.offset == start && !batch.full {
                if read < window.len() || read == remaining {
                    return self.discard_corrupt_tail(disk, segment, cursor);
                }
                // The next hint may be larger than the read buffer, so retry with a buffer of twice
                // the size.
                window_bytes *= 2;
            }
        }
        disk.cursor = Some(cursor);
        Ok(())
    }

    /// Discards the rest of a segment from `cursor` on, because it is unreadable.
    fn discard_corrupt_tail(
        &self,
        disk: &mut SegmentFileState,
        segment: &HintSegment,
        cursor: ReadCursor,
    ) -> Result<(), HintLogError> {
        let id = segment.id;
        let lost = segment.last - cursor.sequence;
        error!(
            segment = id.file_name(),
            offset = cursor.offset,
            lost,
            "hint segment is corrupt and its remaining hints were lost; anti-entropy will repair \
             the replica that they were for"
        );
        disk.active.take_if(|(active, _)| active.id == id);
        disk.cursor = None;
        let readable = cursor.sequence >= segment.first;
        // If the segment has no readable hints, quarantine (rename) its file before removing it
        // from the queue.
        //
        // The order matters when encryption is being enabled. As soon as no queue has a plaintext
        // segment, the node deletes all quarantined files, because they may contain plaintext. If
        // this file were renamed after that cleanup, its plaintext would stay on disk.
        let quarantined = if readable { Ok(()) } else { id.quarantine(self.shared.files.as_ref()) };
        let mut queue = self.queue.lock();
        queue.segments.retain(|segment| segment.id != id || readable);
        if let Some(truncated) = queue.segments.iter_mut().find(|segment| segment.id == id) {
            truncated.last = cursor.sequence;
            truncated.bytes = cursor.offset;
        }
        quarantined
    }
}

/// Accumulates the hints for one read, up to a size limit.
struct HintReadBatch {
    hints: Vec<Hint>,
    /// The batch accepts only hints with a sequence number above this one. It advances as hints are
    /// added.
    after: u64,
    bytes: usize,
    max_bytes: usize,
    full: bool,
}

impl HintReadBatch {
    /// Adds `hint` to the batch, unless its sequence number is at or below `self.after`, in which
    /// case it is skipped. Returns `false` if the batch is full.
    fn try_push(&mut self, hint: &Hint) -> bool {
        if hint.sequence <= self.after {
            return true;
        }
        let bytes = encoded_entry_size(&hint.rows);
        self.full |= !self.hints.is_empty() && self.bytes + bytes > self.max_bytes;
        if !self.full {
            self.bytes += bytes;
            self.after = hint.sequence;
            self.hints.push(hint.clone());
        }
        !self.full
    }
}
