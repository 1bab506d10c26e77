//! Preallocates WAL segments, so that commits only overwrite zeros that are already durable.
//!
//! A commit then changes neither the size nor the extents of a file. That makes `fdatasync` cheaper
//! (about 50% more syncs per second than when appending, with far less variance). It also means
//! that a full disk is detected while preallocating, where it is harmless, and never in the middle
//! of writing a commit.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::files::{FileHandle, Files};
use crate::wal::error::WalError;
use crate::wal::segment::{PreparedSegment, WAL_DIR, prepared_segment_path};

/// The size of each write that fills a new segment with zeros.
///
/// Linux may cache each write in one large folio (a group of pages), and a later small commit marks
/// the whole folio dirty. Larger fill writes would therefore amplify the writes of every commit.
const FILL_CHUNK_BYTES: usize = 128 << 10;

/// How much of a new segment is filled between two syncs.
///
/// Commits queue behind these syncs on the disk, so syncing a whole segment at once would stall
/// them for hundreds of milliseconds.
const FILL_SYNC_BYTES: u64 = 2 << 20;

/// The maximum size of a new WAL's first segment.
///
/// Startup has to wait while this segment is filled with zeros, so it is smaller than the later
/// ones. Writing 4 MiB took 25 ms, compared with 300 ms for 64 MiB.
const MAX_FIRST_SEGMENT_BYTES: u64 = 4 << 20;

/// Preallocates zero-filled WAL segments concurrently with commits, and holds them until they are
/// needed.
///
/// The caller must wait for any preparation in progress to finish before it reopens the WAL
/// directory.
pub struct SegmentPreparer {
    files: Arc<dyn Files>,
    /// The regular segment size. The first segment may be smaller, and a segment that holds an
    /// oversized record is larger.
    pub(super) capacity: u64,
    pool: Mutex<SegmentPool>,
    idle: Condvar,
}

/// The prepared segments that have not been used yet.
struct SegmentPool {
    ready: VecDeque<PreparedSegment>,
    next_segment: u64,
    is_preparing: bool,
}

impl SegmentPreparer {
    /// Prepares a segment unless one is already available. Blocks until it is written.
    ///
    /// # Errors
    /// Returns `WalError::DiskFull`, `WalError::TooManyOpenFiles` or `WalError::Io`. The partial
    /// file is removed, the WAL is unaffected, and the call can be retried.
    pub fn prepare(&self) -> Result<(), WalError> {
        // An attempt that cannot succeed would briefly take the last free bytes from the engine.
        if self.needs_segment() && self.files.free_bytes().is_ok_and(|free| free < self.capacity) {
            return Err(WalError::DiskFull);
        }
        self.reserve_segments(&[0])
    }

    pub(super) fn new(files: Arc<dyn Files>, capacity: u64, next_segment: u64) -> Self {
        let pool =
            Mutex::new(SegmentPool { ready: VecDeque::new(), next_segment, is_preparing: false });
        SegmentPreparer { files, capacity, pool, idle: Condvar::new() }
    }

    /// Forgets the prepared segments, so that their files are created again. No preparation may be in
    /// progress.
    pub(super) fn restart_at(&self, segment: u64) {
        let mut pool = self.pool.lock();
        pool.next_segment = segment;
        pool.ready.clear();
    }

    /// Returns whether no segment is ready or being prepared.
    pub fn needs_segment(&self) -> bool {
        let pool = self.pool.lock();
        pool.ready.is_empty() && !pool.is_preparing
    }

    /// Ensures that one segment is ready for each entry of `min_bytes`, with at least that size.
    pub(super) fn reserve_segments(&self, min_bytes: &[u64]) -> Result<(), WalError> {
        self.ensure_segments_ready(min_bytes).map(drop)
    }

    /// Takes the next segment, preparing it first if needed.
    pub(super) fn take_segment(&self) -> Result<PreparedSegment, WalError> {
        let mut pool = self.ensure_segments_ready(&[0])?;
        Ok(pool.ready.pop_front().expect("invariant: a segment was just reserved"))
    }

    /// Prepares segments until the pool has one for each entry of `min_bytes`, with at least that
    /// size. Returns the locked pool.
    fn ensure_segments_ready(
        &self,
        min_bytes: &[u64],
    ) -> Result<MutexGuard<'_, SegmentPool>, WalError> {
        let mut pool = self.pool.lock();
        loop {
            // Find the first requested size that the ready segments do not satisfy.
            let pairs = pool.ready.iter().zip(min_bytes);
            let satisfied =
                pairs.take_while(|(ready, min_size)| ready.capacity >= **min_size).count();
            let Some(min_size) = min_bytes.get(satisfied) else { return Ok(pool) };
            // Only one thread prepares a segment at a time. Wait for it, then check again.
            if pool.is_preparing {
                self.idle.wait(&mut pool);
                continue;
            }
            if let Some(too_small) = pool.ready.get(satisfied) {
                // This segment is too small. Segments must be used in order, so recreate it with a
                // larger size and discard the ones after it.
                pool.next_segment = too_small.segment;
                pool.ready.truncate(satisfied);
            }
            pool.is_preparing = true;
            let segment = pool.next_segment;
            // Release the lock while writing, so that commits can still take a ready segment.
            let prepared =
                MutexGuard::unlocked(&mut pool, || self.prepare_segment(segment, *min_size));
            pool.is_preparing = false;
            self.idle.notify_all();
            pool.ready.push_back(prepared?);
            pool.next_segment += 1;
        }
    }

    fn prepare_segment(&self, segment: u64, min_bytes: u64) -> Result<PreparedSegment, WalError> {
        let regular_size = match segment {
            1 => self.capacity.min(MAX_FIRST_SEGMENT_BYTES),
            _ => self.capacity,
        };
        self.create_zeroed_segment(segment, regular_size.max(min_bytes)).map_err(|error| {
            // Remove the partial file to free its space. If the removal fails too, the next attempt
            // to prepare this segment removes the file first.
            let _ = self.files.remove(&prepared_segment_path(segment));
            error.into_retryable_if_transient()
        })
    }

    fn create_zeroed_segment(
        &self,
        segment: u64,
        capacity: u64,
    ) -> Result<PreparedSegment, WalError> {
        let file =
            self.create_segment_file(segment).map_err(WalError::map_io_error("create", segment))?;
        fill_with_zeros(file.as_ref(), capacity)
            .map_err(WalError::map_io_error("zero-fill", segment))?;
        file.sync_data().map_err(WalError::map_io_error("sync", segment))?;
        self.files
            .sync_dir(WAL_DIR)
            .map_err(WalError::map_io_error("sync the directory of", segment))?;
        Ok(PreparedSegment { segment, capacity, file })
    }

    fn create_segment_file(&self, segment: u64) -> io::Result<Box<dyn FileHandle>> {
        let path = prepared_segment_path(segment);
        match self.files.create(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.files.remove(&path)?;
                self.files.create(&path)
            }
            created => created,
        }
    }
}

/// Writes `capacity` zeros to `file`. The caller must sync the file afterward.
fn fill_with_zeros(file: &dyn FileHandle, capacity: u64) -> io::Result<()> {
    let zeros = vec![0; FILL_CHUNK_BYTES.min(usize::try_from(capacity).unwrap_or(usize::MAX))];
    let mut offset = 0_u64;
    while offset < capacity {
        let bytes = (capacity - offset).min(zeros.len() as u64);
        let chunk = usize::try_from(bytes).expect("invariant: a chunk fits in memory");
        file.write_at(offset, &zeros[..chunk])?;
        offset += bytes;
        if offset < capacity && offset.is_multiple_of(FILL_SYNC_BYTES) {
            file.sync_data()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::testing::{DiskOperation, MemoryFiles};

    #[test]
    fn large_segment_is_synced_while_it_is_filled() {
        let files = MemoryFiles::default();
        let file = files.create("segment").unwrap();
        // Fail the second sync, so that the file's size shows when that sync was called.
        files.inject_failure(DiskOperation::Sync, 1, io::ErrorKind::Other);
        assert!(fill_with_zeros(file.as_ref(), 4 * FILL_SYNC_BYTES).is_err());
        assert_eq!(file.size_bytes().unwrap(), 2 * FILL_SYNC_BYTES);
    }
}
