//! The write-ahead log (WAL): every write that a node has acknowledged, in order.
//!
//! Each [`Wal::commit`] writes one frame with one `fdatasync`, however many records it has. The
//! caller batches records (group commit). Records are numbered consecutively from 1 ([`Lsn`]).
//!
//! Records are stored in segments that are zero-filled in advance, so writing to a segment never
//! waits for space allocation or runs out of space. A segment is deleted once the engine holds all
//! its records durably. A record larger than the configured segment size gets a segment that is
//! large enough for it, so a node can store any record that its peers can, regardless of its own
//! segment size.
//!
//! Invariants:
//!
//! * A record is durable when `commit` returns.
//! * Records are written to a segment only after all earlier segments are sealed.
//! * A [patch](RowPatch) is in the same segment as the row that it changes.
//! * A failed write or sync poisons the WAL, which then rejects all writes until the node restarts,
//!   because the state on disk is unknown (see PostgreSQL's "fsyncgate", 2018).
//!
//! The `recovery` module describes what a crash can leave behind and what counts as corruption.
//!
//! Limitation: on a copy-on-write file system, overwriting a preallocated segment needs new space,
//! so a full disk can still fail a commit and poison the WAL.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use coterie_core::codec::Writer;
use coterie_core::plant;
use coterie_core::types::Lsn;
use parking_lot::Mutex;

use crate::encryption::ENCRYPTION_OVERHEAD_BYTES;
use crate::files::Files;

pub(crate) mod encoding;
mod error;
mod frame;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod group_record;
mod patch;
mod preparer;
pub(crate) mod record;
mod recovery;
mod salvage;
mod segment;
#[cfg(test)]
mod tests;

use encoding::SEGMENT_HEADER_BYTES;
pub use error::{ReplayError, WalError};
use frame::{FRAME_HEADER_BYTES, FrameKind};
pub use group_record::{GroupChange, GroupRecord};
use patch::LoggedVersions;
pub use patch::RowPatch;
pub use preparer::SegmentPreparer;
pub use record::{WalRecord, WalRecordRef};
use recovery::RecoveryScan;
pub use recovery::{WalRecoveryReport, remove_spare_segments};
pub use salvage::{list_segments, read_intact_records};
pub use segment::WAL_DIR;
pub(crate) use segment::active_or_sealed_segment_path;
use segment::{ActiveSegment, SealedSegment, find_last_frame, max_payload_bytes, segment_size_for};

/// The minimum and maximum segment size. Configured sizes are clamped to this range, because
/// offsets and frame lengths are 32 bits and recovery loads one segment into memory.
const SEGMENT_BYTES_RANGE: (u64, u64) = (512, 1 << 30);
/// The encode buffer shrinks back to this capacity after a large commit.
const MAX_RETAINED_BUFFER_BYTES: usize = 4 << 20;

/// Statistics reported by the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// The number of segments in use.
    pub segments: usize,
    /// The total size of the headers and frames in those segments.
    pub bytes: u64,
    /// The number of data frames written since the WAL was opened.
    pub commits: u64,
    /// The number of `fdatasync` calls by commits and rotations since the WAL was opened.
    pub syncs: u64,
}

/// A node's write-ahead log. It has a single writer.
pub struct Wal {
    files: Arc<dyn Files>,
    preparer: Arc<SegmentPreparer>,
    sealed: VecDeque<SealedSegment>,
    active: ActiveSegment,
    next_lsn: Lsn,
    /// Whether the last frame in the WAL is a clean-shutdown marker.
    closed: bool,
    /// The message of the write or sync error that poisoned the WAL, if any. A poisoned WAL rejects
    /// all further writes.
    poison: Option<String>,
    /// Whether the WAL is poisoned only because a spare segment was deleted. Its state on disk is then
    /// still known.
    is_spare_lost: bool,
    /// The segment and offset of the last frame that [`Wal::find_overwritten_segment`] has found.
    checked_frame: (u64, u64),
    /// The rows in the active segment that patches may refer to.
    patch_bases: LoggedVersions,
    buffer: Vec<u8>,
    commits: u64,
    syncs: u64,
}

impl Wal {
    /// Opens or creates the WAL, verifies every record, and replays the needed ones in order.
    ///
    /// `replay_above` is the engine's applied LSN, or 0 for an empty engine.
    /// `WalRecord::needs_replay` uses it to decide which records are needed. The first segment of
    /// a new WAL is written before this returns. The size of new segments is `segment_bytes`,
    /// clamped to between 512 bytes and 1 GiB. A segment is larger if a single record needs more
    /// space.
    ///
    /// # Errors
    ///
    /// May return any `WalError`. Some records may have been replayed before corruption was found,
    /// and the caller must then discard their effects.
    pub fn open(
        files: Arc<dyn Files>,
        segment_bytes: u64,
        replay_above: Lsn,
        replay: &mut dyn FnMut(Lsn, WalRecord) -> Result<(), ReplayError>,
    ) -> Result<(Wal, WalRecoveryReport), WalError> {
        let RecoveryScan { sealed, active, next_lsn, closed, mut report, .. } =
            recovery::recover(files.as_ref(), replay_above, replay)?;
        let last = active.as_ref().map_or(0, |active| active.header.segment);
        let preparer = new_preparer(&files, segment_bytes, last + 1);
        // Continue writing to the unsealed segment that recovery found. Only a new WAL has no such
        // segment and must start one.
        let active = match active {
            Some(active) => active,
            None => preparer.take_segment()?.activate(files.as_ref(), next_lsn)?,
        };
        let mut wal = Wal { sealed, closed, ..Wal::new(files, preparer, active, next_lsn) };
        // A segment is either entirely encrypted or entirely plaintext. If encryption has just been
        // enabled, start a new segment for the encrypted frames.
        if wal.files.cipher().is_some() && !wal.active.header.encrypted {
            wal.start_next_segment()?;
        }
        report.segments = wal.sealed.len() + 1;
        Ok((wal, report))
    }

    /// Replaces a corrupt WAL with one that holds only `records`, starting at `first_lsn`. The old
    /// segments move to [`crate::quarantine::QUARANTINE_DIR`].
    ///
    /// The new WAL skips a segment number, so it is reported as corrupt again if the process stops
    /// while any old segment remains.
    ///
    /// # Errors
    /// Fails like [`Wal::commit`].
    pub fn replace(
        files: &Arc<dyn Files>,
        segment_bytes: u64,
        first_lsn: Lsn,
        records: &[WalRecord],
    ) -> Result<(), WalError> {
        let old = list_segments(files.as_ref())?;
        let preparer = new_preparer(files, segment_bytes, old.last().map_or(1, |last| last + 2));
        let active = preparer.take_segment()?.activate(files.as_ref(), first_lsn)?;
        Wal::new(Arc::clone(files), preparer, active, first_lsn).commit(records)?;
        salvage::quarantine_segments(files.as_ref(), &old)
    }

    fn new(
        files: Arc<dyn Files>,
        preparer: Arc<SegmentPreparer>,
        active: ActiveSegment,
        next_lsn: Lsn,
    ) -> Wal {
        Wal {
            files,
            preparer,
            sealed: VecDeque::new(),
            checked_frame: (active.header.segment, SEGMENT_HEADER_BYTES as u64),
            active,
            next_lsn,
            closed: false,
            poison: None,
            is_spare_lost: false,
            patch_bases: LoggedVersions::default(),
            buffer: Vec::new(),
            commits: 0,
            syncs: 0,
        }
    }

    /// Appends `records`, makes them durable and returns the LSN of the last one.
    ///
    /// This takes one frame, one write and one sync, unless the records exceed a segment.
    ///
    /// # Errors
    /// After `WalError::DiskFull`, `WalError::TooManyOpenFiles` or a `WalError::Io` from preparing
    /// a segment, nothing was written and the WAL remains usable. After any other `WalError::Io`,
    /// the WAL is poisoned and the records may or may not be recovered at the next startup.
    pub fn commit<'a>(
        &mut self,
        records: impl IntoIterator<Item: Into<WalRecordRef<'a>>, IntoIter: Clone>,
    ) -> Result<Lsn, WalError> {
        self.check_not_poisoned()?;
        let records = records.into_iter().map(Into::<WalRecordRef<'a>>::into);
        if records.clone().any(|record| record.large_row().is_some()) {
            return self.append_with_patches(&Vec::from_iter(records));
        }
        self.append_records(records)
    }

    /// Like [`Wal::append_records`], but replaces rows with their patches where that is safe.
    fn append_with_patches(&mut self, records: &[WalRecordRef<'_>]) -> Result<Lsn, WalError> {
        // The bases are put back only once all of the rows are durable in the active segment.
        let mut bases = std::mem::take(&mut self.patch_bases);
        let patched = Vec::from_iter(records.iter().map(|record| bases.add(*record)));
        let frames = self.plan_frames(patched.iter().copied().map(WalRecordRef::encoded_len));
        if frames.iter().any(|frame| frame.segment_bytes.is_some()) {
            return self.append_records(records.iter().copied());
        }
        let last = self.append_records(patched.iter().copied())?;
        self.patch_bases = bases;
        Ok(last)
    }

    /// Writes and syncs `records` as they are, and returns the LSN of the last one.
    fn append_records<'a>(
        &mut self,
        mut records: impl Iterator<Item = WalRecordRef<'a>> + Clone,
    ) -> Result<Lsn, WalError> {
        let frames = self.plan_frames(records.clone().map(WalRecordRef::encoded_len));
        // Allocate all needed segments before the first write, so that a full disk rejects the
        // whole batch instead of leaving part of it in the WAL.
        let segments: Vec<u64> = frames.iter().filter_map(|frame| frame.segment_bytes).collect();
        self.preparer.reserve_segments(&segments)?;
        // Each frame is synced before the next is written, so a crash can tear only the last one.
        for frame in frames {
            if frame.segment_bytes.is_some() {
                self.start_next_segment()?;
            }
            self.append_frame(FrameKind::Data, records.by_ref().take(frame.records))?;
            self.closed = false;
            self.commits += 1;
        }
        assert!(records.next().is_none(), "invariant: every record of a commit gets one LSN");
        Ok(self.last_lsn())
    }

    /// Returns the LSN of the last record, or 0 if there has been none.
    pub fn last_lsn(&self) -> Lsn {
        Lsn(self.next_lsn.0 - 1)
    }

    /// Returns a handle with which another thread can preallocate segments.
    pub fn segment_preparer(&self) -> Arc<SegmentPreparer> {
        Arc::clone(&self.preparer)
    }

    /// Returns `true` if no spare segment is ready or being prepared. The caller should then call
    /// [`SegmentPreparer::prepare`].
    ///
    /// If the caller does not, the commit that fills the active segment is delayed, because it has
    /// to prepare the next segment itself.
    pub fn needs_spare_segment(&self) -> bool {
        self.preparer.needs_segment()
    }

    /// Returns the last LSN that `truncate_through(lsn)` would delete, or `None` if it would delete
    /// no segment.
    pub fn last_truncatable_lsn(&self, lsn: Lsn) -> Option<Lsn> {
        self.sealed.iter().map(|sealed| sealed.last_lsn).take_while(|last| *last <= lsn).last()
    }

    /// Returns the size of the largest record that fits in a segment of the configured size.
    pub fn max_record_bytes(&self) -> usize {
        let payload_bytes = max_payload_bytes(self.preparer.capacity, SEGMENT_HEADER_BYTES as u64);
        usize::try_from(payload_bytes).unwrap_or(0).saturating_sub(self.encryption_overhead())
    }

    /// Returns whether encryption is enabled but some plaintext segments remain.
    pub fn has_leftover_plaintext_segments(&self) -> bool {
        self.files.cipher().is_some() && self.sealed.iter().any(|sealed| !sealed.encrypted)
    }

    /// Deletes the sealed segments whose records are all at or below `lsn`, and returns how many it
    /// deleted.
    pub fn truncate_through(&mut self, lsn: Lsn) -> Result<usize, WalError> {
        self.check_not_poisoned()?;
        let mut deleted = 0;
        while let Some(oldest) = self.sealed.front().copied()
            && oldest.last_lsn <= lsn
        {
            let segment = oldest.segment;
            self.files
                .remove(&active_or_sealed_segment_path(segment))
                .map_err(WalError::map_io_error("remove", segment))?;
            self.sealed.pop_front();
            deleted += 1;
            // Make each deletion durable before the next. Otherwise a power loss could bring back
            // an older segment without its successor, which recovery reports as a gap.
            let synced = self.files.sync_dir(WAL_DIR);
            self.poison_on_error(
                synced.map_err(WalError::map_io_error("sync the directory of", segment)),
            )?;
        }
        Ok(deleted)
    }

    /// Appends a clean-shutdown marker, so that recovery can distinguish corruption of the last
    /// commit from a torn write. The WAL can still be written afterward.
    pub fn close(&mut self) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if !self.closed {
            self.append_frame(FrameKind::Closed, std::iter::empty())?;
            self.closed = true;
        }
        Ok(())
    }

    /// Returns the path of a segment that another process has truncated or overwritten in place.
    ///
    /// This reads the header of each segment's last frame, and of each frame since the previous call,
    /// because later commits would hide that a segment was reverted. It does not delay commits.
    pub fn find_overwritten_segment(wal: &Mutex<Wal>) -> Option<String> {
        let locked = wal.lock();
        let files = Arc::clone(&locked.files);
        let (checked_segment, checked_offset) = locked.checked_frame;
        let mut ends = Vec::from_iter(locked.sealed.iter().map(|it| (it.segment, it.used_bytes)));
        ends.push((locked.active.header.segment, locked.active.end));
        drop(locked);
        let mut checked = (checked_segment, checked_offset);
        for (segment, end) in ends {
            let start = match segment.cmp(&checked_segment) {
                Ordering::Less => end - FRAME_HEADER_BYTES as u64,
                Ordering::Equal => checked_offset,
                Ordering::Greater => SEGMENT_HEADER_BYTES as u64,
            };
            match find_last_frame(&*files, segment, start..end) {
                Ok(Some(offset)) => checked = (segment, offset),
                Ok(None) => return Some(active_or_sealed_segment_path(segment)),
                // The segment may just have been deleted after a checkpoint.
                Err(_) => {}
            }
        }
        wal.lock().checked_frame = checked;
        None
    }

    /// Seals the active segment, and continues in a newly created file, because the spare segments may
    /// be lost. No segment may be in preparation.
    pub fn continue_in_new_file(&mut self) -> Result<(), WalError> {
        if std::mem::take(&mut self.is_spare_lost) {
            self.poison = None;
        }
        self.check_not_poisoned()?;
        self.preparer.restart_at(self.active.header.segment + 1);
        self.start_next_segment()
    }

    /// Rejects all further writes, because the segments are about to be replaced with copies.
    pub fn reject_writes(&mut self) {
        self.is_spare_lost = false;
        self.poison.get_or_insert_with(|| "the node is restoring lost files".to_owned());
    }

    /// Returns statistics for metrics.
    pub fn stats(&self) -> WalStats {
        let sealed_bytes: u64 = self.sealed.iter().map(|sealed| sealed.used_bytes).sum();
        WalStats {
            segments: self.sealed.len() + 1,
            bytes: sealed_bytes + self.active.end,
            commits: self.commits,
            syncs: self.syncs,
        }
    }
}

fn new_preparer(files: &Arc<dyn Files>, segment_bytes: u64, next: u64) -> Arc<SegmentPreparer> {
    let capacity = segment_bytes.clamp(SEGMENT_BYTES_RANGE.0, SEGMENT_BYTES_RANGE.1);
    Arc::new(SegmentPreparer::new(Arc::clone(files), capacity, next))
}

/// Consecutive records of a batch that will be written as one frame.
struct PlannedFrame {
    /// The number of records.
    records: usize,
    /// The minimum size of the new segment, if the frame starts one.
    segment_bytes: Option<u64>,
}

impl Wal {
    /// Splits a batch, whose records have the encoded `sizes`, into frames. A batch that fits in one
    /// segment becomes a single frame. A larger batch becomes as few frames as possible, each in a
    /// new segment.
    fn plan_frames(&self, sizes: impl Iterator<Item = usize> + Clone) -> Vec<PlannedFrame> {
        let encryption_overhead = self.encryption_overhead();
        let mut records = 0;
        let total: usize = sizes.clone().inspect(|_| records += 1).sum();
        if records == 0 {
            return Vec::new();
        }
        // Common case: the batch fits in the rest of the active segment.
        if (total + encryption_overhead) as u64 <= self.active.remaining_payload_bytes() {
            return vec![PlannedFrame { records, segment_bytes: None }];
        }
        // The batch does not fit in the active segment. Leave the rest of that segment unused and
        // pack the records greedily into new segments. An oversized record gets a segment of its
        // own size.
        let mut frames: Vec<PlannedFrame> = Vec::new();
        let mut free = 0;
        for bytes in sizes {
            match frames.last_mut() {
                Some(frame) if bytes <= free => frame.records += 1,
                _ => {
                    let segment_bytes =
                        Some(segment_size_for((bytes + encryption_overhead) as u64));
                    frames.push(PlannedFrame { records: 1, segment_bytes });
                    free = self.max_record_bytes().max(bytes);
                }
            }
            free -= bytes;
        }
        frames
    }

    /// Returns the encryption overhead of a data frame.
    fn encryption_overhead(&self) -> usize {
        self.files.cipher().map_or(0, |_| ENCRYPTION_OVERHEAD_BYTES)
    }

    /// Writes and syncs one frame. A data frame holds `records`. The other kinds mark the end of a
    /// segment or a clean shutdown, and have no records.
    fn append_frame<'a>(
        &mut self,
        kind: FrameKind,
        records: impl Iterator<Item = WalRecordRef<'a>>,
    ) -> Result<(), WalError> {
        assert!(
            self.poison.is_none(),
            "invariant: nothing is written after a failed write or sync"
        );
        frame::start_frame(&mut self.buffer);
        let mut count = 0;
        for record in records {
            record.write(&mut Writer::new(&mut self.buffer));
            count += 1;
        }
        debug_assert_eq!(
            kind == FrameKind::Data,
            count > 0,
            "invariant: data frames, and only data frames, have records"
        );
        let segment = self.active.header.segment;
        // Encrypt the payload before computing the checksums, so that they cover the bytes on disk.
        // Only data frames have a payload to encrypt.
        let cipher = self.files.cipher().filter(|_| kind == FrameKind::Data);
        plant!(PlaintextWal, let cipher = None);
        if let Some(cipher) = cipher {
            let aad = frame::associated_data(segment, self.next_lsn);
            cipher.encrypt(&aad, &mut self.buffer, FRAME_HEADER_BYTES);
        }
        frame::finish_frame(&mut self.buffer, segment, kind, self.next_lsn, count);
        self.syncs += 1;
        let appended = self.active.append(&self.buffer);
        // Advance the LSN only after the frame is durable. A failure poisons the WAL.
        self.poison_on_error(appended)?;
        self.next_lsn.0 += count as u64;
        self.buffer.clear();
        self.buffer.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        Ok(())
    }

    /// Starts the next segment and seals the current one.
    fn start_next_segment(&mut self) -> Result<(), WalError> {
        let prepared = self.preparer.take_segment()?;
        self.syncs += 1;
        // Make the new segment durable before writing the seal, the frame that ends the old
        // segment. Recovery relies on this order: a seal proves that the next segment exists, and a
        // record in the next segment proves that the seal was written.
        let started = prepared.activate(self.files.as_ref(), self.next_lsn);
        if let Err(WalError::Io { source, .. }) = &started {
            self.is_spare_lost = source.kind() == std::io::ErrorKind::NotFound;
        }
        let next = self.poison_on_error(started)?;
        debug_assert!(
            next.header.segment > self.active.header.segment,
            "invariant: segments are used in order"
        );
        self.append_frame(FrameKind::Sealed, std::iter::empty())?;
        let old = std::mem::replace(&mut self.active, next);
        self.sealed.push_back(old.to_sealed_segment(self.last_lsn()));
        plant!(PatchOutlastsBase, return Ok(()));
        self.patch_bases = LoggedVersions::default();
        Ok(())
    }

    /// Fails if an earlier write or sync error has made the WAL reject all further writes.
    fn check_not_poisoned(&self) -> Result<(), WalError> {
        match &self.poison {
            Some(cause) => Err(WalError::Poisoned { cause: cause.clone() }),
            None => Ok(()),
        }
    }

    /// If `result` is an error, poisons the WAL so that it rejects all further writes. Returns
    /// `result` unchanged.
    fn poison_on_error<T>(&mut self, result: Result<T, WalError>) -> Result<T, WalError> {
        if let Err(error) = &result {
            self.poison = Some(error.to_string());
        }
        result
    }
}
