//! Recovers the hints that were stored before the node restarted.
//!
//! The last segment of a queue may end in a torn write, which is truncated. Any other
//! unreadable or missing data is treated as corruption: the hints before the corruption are kept,
//! and the rest of the segment is discarded and reported.
//!
//! Limitation: complete hints missing from the very end of a target's last segment cannot be
//! distinguished from hints that were never written.

use std::collections::BTreeMap;
use std::sync::Arc;

use tracing::{error, warn};

use crate::encryption::Cipher;
use crate::files::{FileHandle, Files};
use crate::hint_log::HintRecoveryReport;
use crate::hint_log::entry::{HINTS_DIR, Hint, HintLogError, HintQueueId, SegmentId};
use crate::hint_log::target::HintSegment;
use crate::wal::encoding::SEGMENT_HEADER_BYTES;

/// The recovered hint segments for each queue, oldest first.
pub(super) type SegmentsByQueue = BTreeMap<HintQueueId, Vec<HintSegment>>;

/// Reads all segment files, and returns the readable segments of each queue with a report of
/// any corruption.
pub(super) fn recover_all_segments(
    files: &dyn Files,
) -> Result<(SegmentsByQueue, HintRecoveryReport), HintLogError> {
    let mut ids = list_segment_ids(files)?;
    // Sort by target and then by segment number, so that each queue is read in order.
    ids.sort_unstable();
    let mut recovered = SegmentsByQueue::new();
    let mut report = HintRecoveryReport::default();
    for (index, id) in ids.iter().enumerate() {
        let is_last = ids.get(index + 1).is_none_or(|next| next.queue() != id.queue());
        let loaded = LoadedSegment::load(files, *id)?;
        let previous = recovered.get(&id.queue()).and_then(|segments| segments.last());
        loaded.check_no_gap_after_previous_segment(previous, &mut report)?;
        if let Some(segment) = loaded.recover_hints(files, is_last, &mut report)? {
            recovered.entry(id.queue()).or_default().push(segment);
        }
    }
    Ok((recovered, report))
}

fn list_segment_ids(files: &dyn Files) -> Result<Vec<SegmentId>, HintLogError> {
    let list_error = HintLogError::map_io_error("list the directory of", HINTS_DIR.to_owned());
    let names = files.list(HINTS_DIR).map_err(list_error)?;
    let mut ids = Vec::with_capacity(names.len());
    for name in names {
        match SegmentId::parse_file_name(&name) {
            Some(id) => ids.push(id),
            None => {
                warn!(name, "ignoring a file in the hints directory that is not a hint segment")
            }
        }
    }
    Ok(ids)
}

/// A segment file that has been read into memory.
struct LoadedSegment<'a> {
    id: SegmentId,
    file: Box<dyn FileHandle>,
    bytes: Vec<u8>,
    cipher: Option<&'a Arc<Cipher>>,
}

impl LoadedSegment<'_> {
    fn load(files: &dyn Files, id: SegmentId) -> Result<LoadedSegment<'_>, HintLogError> {
        let io = || HintLogError::map_io_error("read", id.file_name());
        let file = files.open(&id.path()).map_err(io())?;
        let length = file.size_bytes().map_err(io())?;
        let bytes = file.read_around_bad_blocks(0, length as usize).map_err(io())?;
        Ok(LoadedSegment { id, file, bytes, cipher: files.cipher() })
    }

    /// Checks that no hints are missing between the previous segment and this one. This segment's
    /// header records the sequence number of the last hint written before it. If the previous
    /// segment ends at a lower sequence number, the previous segment is reported as corrupt.
    fn check_no_gap_after_previous_segment(
        &self,
        previous: Option<&HintSegment>,
        report: &mut HintRecoveryReport,
    ) -> Result<(), HintLogError> {
        let preceding = self.id.read_header(&self.bytes)?;
        if let (Some(preceding), Some(previous)) = (preceding, previous)
            && previous.last < preceding
        {
            report_corruption(previous.id, previous.bytes, report);
        }
        Ok(())
    }

    /// Recovers the readable hints of the segment, or returns `None` if there are none. If only the
    /// segment header is corrupt, no hints are lost, because each entry has its own checksum.
    fn recover_hints(
        &self,
        files: &dyn Files,
        is_last: bool,
        report: &mut HintRecoveryReport,
    ) -> Result<Option<HintSegment>, HintLogError> {
        let (segment, end) = self.parse_valid_entries();
        let trailing_bytes = (self.bytes.len() - end) as u64;
        let is_intact = trailing_bytes == 0 && segment.is_some();
        let is_torn = is_last && self.has_torn_tail(end);
        // The segment is corrupt, not just torn at the end. Keep the valid hints before the
        // corruption, or quarantine the file if there are none.
        if !is_intact && !is_torn {
            report_corruption(self.id, end as u64, report);
            if segment.is_none() {
                self.id.quarantine(files)?;
            }
            return Ok(segment);
        }
        // The segment is intact or ends in a torn write. Truncate the tail, or delete the file if
        // it has no complete hint.
        report.truncated_bytes += trailing_bytes;
        if segment.is_none() {
            let removed = files.remove(&self.id.path());
            removed.map_err(HintLogError::map_io_error("remove", self.id.file_name()))?;
        } else if trailing_bytes > 0 {
            self.truncate(end)?;
        }
        Ok(segment)
    }

    /// Parses the segment's entries up to the first invalid one. Returns the segment metadata for
    /// the valid entries (`None` if there are none) and the file offset at which they end.
    fn parse_valid_entries(&self) -> (Option<HintSegment>, usize) {
        let encrypted = SegmentId::is_encrypted(&self.bytes);
        let mut segment: Option<HintSegment> = None;
        let mut end = SEGMENT_HEADER_BYTES.min(self.bytes.len());
        while let Some((hint, bytes)) = self.parse_entry(end) {
            let last = hint.sequence;
            // Sequence numbers within a segment must be nonzero and consecutive.
            if last != segment.map_or(last.max(1), |segment| segment.last + 1) {
                break;
            }
            end += bytes;
            let first = segment.map_or(last, |segment| segment.first);
            let newest_ms = segment.map_or(0, |it| it.newest_ms).max(hint.created_wall_ms);
            segment = Some(HintSegment {
                id: self.id,
                first,
                last,
                newest_ms,
                bytes: end as u64,
                encrypted,
            });
        }
        (segment, end)
    }

    /// Returns whether the bytes after `end` look like a torn write, that is, contain no valid
    /// entry.
    fn has_torn_tail(&self, end: usize) -> bool {
        !(end..self.bytes.len()).any(|offset| self.parse_entry(offset).is_some())
    }

    fn parse_entry(&self, offset: usize) -> Option<(Hint, usize)> {
        self.id.parse_entry(&self.bytes[offset..], self.cipher)
    }

    fn truncate(&self, end: usize) -> Result<(), HintLogError> {
        let io = |operation| HintLogError::map_io_error(operation, self.id.file_name());
        warn!(
            segment = self.id.file_name(),
            offset = end,
            "discarding an incomplete write at the end of a hint segment, probably left by a crash"
        );
        self.file.set_len(end as u64).map_err(io("truncate"))?;
        self.file.sync_data().map_err(io("sync"))
    }
}

fn report_corruption(id: SegmentId, offset: u64, report: &mut HintRecoveryReport) {
    let segment = id.file_name();
    if !report.corrupt_segments.contains(&segment) {
        error!(
            segment,
            offset,
            "hint segment is corrupt and some hints were lost; anti-entropy will repair the \
             replica that they were for"
        );
        report.corrupt_segments.push(segment);
    }
}
