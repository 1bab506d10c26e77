//! The log archive: Raft entries that have been compacted, kept on disk for replicas that fall
//! behind.
//!
//! Every replica archives the entries that a compaction removes from its log ([`GroupLogs`]), so a
//! follower can catch up from whichever replica leads when it returns. All groups share a sequence
//! of append-only files. The oldest file is deleted when the archive exceeds its size or age limit,
//! or when the disk runs short of space.
//!
//! The archive is a cache. A missing or corrupt entry only costs a snapshot, so I/O errors are
//! logged and not returned, and commits never wait for a sync of the archive. A crash normally loses
//! nothing, because replaying the WAL repeats the compactions since the last [`LogArchive::sync`].
//!
//! Invariant: the blocks that the index lists for a group form one unbroken log of one replica.
//! They are served only if that log ends exactly where the replica's current log starts.

mod frame;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use coterie_core::plant;
use coterie_core::raft::ArchiveRead;
use coterie_core::raft::entry::{Entry, LogPosition, LogSlice};
use coterie_core::types::{GroupId, ReplicaId};
use parking_lot::Mutex;

use self::frame::{Block, BlockHeader, Frame};
use crate::files::{FileHandle, Files};
use crate::group_log::{CompactedEntries, GroupLogs};
use crate::wal::GroupRecord;

/// The directory of the archive, relative to the data directory.
pub const ARCHIVE_DIR: &str = "raft-archive";

/// The target size of a block, of a frame, and of the result of a read.
const BATCH_BYTES: usize = 256 << 10;

/// A file covers at most this fraction of each limit, so that deleting it frees only a small part
/// of the archive.
const MIN_FILES: u32 = 8;

const MAX_FILE_BYTES: u64 = 32 << 20;

/// Bounds the index to about 6 MiB of memory. A block has tens of kilobytes unless the node has
/// thousands of groups, so this limit is rarely the first to be reached.
const MAX_BLOCKS: usize = 100_000;

/// How much the archive retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveLimits {
    /// The maximum total size of the files. Zero disables the archive.
    pub max_bytes: u64,
    /// How long a file is kept after its last write.
    pub max_age: Duration,
}

/// The compacted Raft entries of all groups on a node.
///
/// Methods that take `now_ms`, the wall-clock time in Unix milliseconds, block on disk I/O, except
/// for [`LogArchive::needs_trim`].
pub struct LogArchive {
    files: Arc<dyn Files>,
    limits: ArchiveLimits,
    /// Held during disk I/O. If both locks are needed, acquire this one before that of the
    /// [`GroupLogs`].
    state: Mutex<ArchiveState>,
    /// The total size of the files.
    bytes: AtomicU64,
    /// The size that the free space of the disk allows.
    max_bytes_on_disk: AtomicU64,
    /// The time of the last write to the oldest file.
    oldest_written_ms: AtomicU64,
}

#[derive(Default)]
struct ArchiveState {
    /// The files, oldest first.
    files: VecDeque<ArchiveFile>,
    /// The newest file, if it may be appended to.
    active: Option<Box<dyn FileHandle>>,
    next_file: u64,
    index: BTreeMap<GroupId, ArchivedLog>,
}

#[derive(Clone, Copy)]
struct ArchiveFile {
    number: u64,
    bytes: u64,
    blocks: usize,
    created_ms: u64,
    written_ms: u64,
    is_synced: bool,
}

/// The consecutive blocks of one replica, oldest first.
struct ArchivedLog {
    replica: ReplicaId,
    blocks: VecDeque<Block>,
}

impl LogArchive {
    /// Opens the archive and builds its index. Deletes the files that are unreadable, and plaintext
    /// files if the directory is now encrypted.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed, or such a file cannot be deleted.
    pub fn open(files: Arc<dyn Files>, limits: ArchiveLimits) -> io::Result<LogArchive> {
        let mut state = ArchiveState::default();
        for name in files.list(ARCHIVE_DIR)? {
            let Ok(number) = u64::from_str_radix(&name, 16) else { continue };
            state.next_file = number.saturating_add(1);
            if !state.load_file(&*files, number).unwrap_or(false) {
                files.remove(&format!("{ARCHIVE_DIR}/{name}"))?;
                files.sync_dir(ARCHIVE_DIR)?;
            }
        }
        let archive = LogArchive {
            files,
            limits,
            state: Mutex::new(state),
            bytes: AtomicU64::new(0),
            max_bytes_on_disk: AtomicU64::new(u64::MAX),
            oldest_written_ms: AtomicU64::new(0),
        };
        archive.publish_totals(&archive.state.lock());
        Ok(archive)
    }

    /// Returns the total size of the files.
    pub fn size_bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Limits the archive to the size at which the disk, which now has `free_bytes`, keeps
    /// `min_free_bytes` free. The archive thus shrinks before the node has to reject writes.
    pub fn set_free_space(&self, free_bytes: u64, min_free_bytes: u64) {
        let available = free_bytes.saturating_add(self.size_bytes());
        let max_bytes = available.saturating_sub(min_free_bytes);
        self.max_bytes_on_disk.store(max_bytes, Relaxed);
    }

    /// Returns whether [`LogArchive::trim`] would delete a file. Does not block.
    pub fn needs_trim(&self, now_ms: u64) -> bool {
        let bytes = self.size_bytes();
        let age = age_of(self.oldest_written_ms.load(Relaxed), now_ms);
        bytes > self.max_bytes() || (bytes > 0 && age > self.limits.max_age)
    }

    /// Deletes the oldest files until the archive is within its limits.
    pub fn trim(&self, now_ms: u64) {
        // Commits append to the archive, so they must not wait for the deletions.
        let excess = self.forget_excess_files(&mut self.state.lock(), now_ms);
        self.delete_files(excess);
    }

    /// Archives the entries that have been compacted in `logs`, if there are enough for a frame.
    /// Call this after applying records to `logs`, to bound the memory that such entries occupy.
    pub fn append_if_due(&self, logs: &Mutex<GroupLogs>, now_ms: u64) {
        if logs.lock().compacted_bytes() >= BATCH_BYTES {
            let mut state = self.state.lock();
            let compacted = logs.lock().take_compacted();
            self.append(&mut state, compacted, now_ms);
        }
    }

    /// Archives all entries that have been compacted in `logs`, and makes the archive durable. Call
    /// this after deleting WAL segments, from which the entries could be recovered until then.
    pub fn sync(&self, logs: &Mutex<GroupLogs>, now_ms: u64) {
        let mut state = self.state.lock();
        let compacted = logs.lock().take_compacted();
        self.append(&mut state, compacted, now_ms);
        let mut unsynced = Vec::new();
        for file in state.files.iter_mut().filter(|file| !file.is_synced) {
            file.is_synced = true;
            unsynced.push(file.number);
        }
        // Commits append to the archive, so they must not wait for the syncs.
        drop(state);
        if unsynced.is_empty() {
            return;
        }
        let sync_file = |number: u64| match self.files.open(&file_path(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            file => file?.sync_data(),
        };
        let synced = unsynced.into_iter().try_for_each(sync_file);
        if let Err(error) = synced.and_then(|()| self.files.sync_dir(ARCHIVE_DIR)) {
            tracing::warn!(%error, "cannot sync the Raft log archive; check the disk");
        }
    }

    /// Returns a batch of the compacted entries of `replica` that contains `read.next`. Returns
    /// `None` unless all entries from there through `read.through` are available.
    pub fn read(
        &self,
        logs: &Mutex<GroupLogs>,
        group: GroupId,
        replica: ReplicaId,
        read: ArchiveRead,
        now_ms: u64,
    ) -> Option<LogSlice> {
        let mut state = self.state.lock();
        let mut logs = logs.lock();
        let log = logs.get(group).filter(|log| log.replica == replica)?;
        let start = log.start.position;
        if start.index <= read.through.index
            && log.position_at(read.through.index) != Some(read.through)
        {
            return None;
        }
        if start.index < read.next {
            // The record of the compaction has not reached the WAL yet.
            let mut slice = LogSlice { previous: start, entries: log.entries.clone() };
            drop(logs);
            slice.discard_before(read.next);
            slice.entries.retain(|entry| entry.index <= read.through.index);
            let entries =
                GroupRecord::split_entries(group, replica, slice.entries, BATCH_BYTES).next()?;
            return Some(LogSlice { previous: slice.previous, entries });
        }
        let compacted = logs.take_compacted();
        drop(logs);
        self.append(&mut state, compacted, now_ms);
        let archived = state.index.get(&group).filter(|archived| archived.replica == replica)?;
        let blocks = archived.blocks_to_read(read, start)?;
        drop(state);
        let mut entries = self
            .read_blocks(&blocks)
            .inspect_err(|error| {
                tracing::warn!(%group, %error,
                    "cannot read the Raft log archive; sending a snapshot instead");
            })
            .ok()?;
        entries.retain(|entry| entry.index <= read.through.index);
        Some(LogSlice { previous: blocks.first()?.previous, entries })
    }

    fn read_blocks(&self, blocks: &[Block]) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for same_file in blocks.chunk_by(|a, b| a.file == b.file) {
            let file = self.files.open(&file_path(same_file[0].file))?;
            for block in same_file {
                entries.extend(block.read(&*file, self.files.cipher())?);
            }
        }
        Ok(entries)
    }

    fn max_bytes(&self) -> u64 {
        self.limits.max_bytes.min(self.max_bytes_on_disk.load(Relaxed))
    }

    /// Splits `compacted` into blocks, and writes them in frames of about [`BATCH_BYTES`].
    fn append(&self, state: &mut ArchiveState, compacted: Vec<CompactedEntries>, now_ms: u64) {
        if self.max_bytes() == 0 {
            return;
        }
        let mut frame = Vec::new();
        let mut frame_bytes = 0;
        for CompactedEntries { group, replica, slice } in compacted {
            let mut previous = slice.previous;
            for entries in GroupRecord::split_entries(group, replica, slice.entries, BATCH_BYTES) {
                frame_bytes += entries.iter().map(Entry::size_bytes).sum::<usize>();
                let slice = LogSlice { previous, entries };
                previous = slice.last_position();
                frame.push(CompactedEntries { group, replica, slice });
                if frame_bytes >= BATCH_BYTES {
                    self.append_frame(state, std::mem::take(&mut frame), now_ms);
                    frame_bytes = 0;
                }
            }
        }
        if !frame.is_empty() {
            self.append_frame(state, frame, now_ms);
        }
    }

    fn append_frame(&self, state: &mut ArchiveState, blocks: Vec<CompactedEntries>, now_ms: u64) {
        if let Err(error) = self.try_append_frame(state, blocks, now_ms) {
            tracing::warn!(%error,
                "cannot write to the Raft log archive, so replicas that are behind may need a \
                 snapshot; check the disk");
        }
        self.delete_files(self.forget_excess_files(state, now_ms));
    }

    /// Writes one frame. After an error, the next frame starts a new file.
    fn try_append_frame(
        &self,
        state: &mut ArchiveState,
        blocks: Vec<CompactedEntries>,
        now_ms: u64,
    ) -> io::Result<()> {
        let has_space = state.files.back().is_some_and(|file| {
            file.bytes < MAX_FILE_BYTES.min(self.max_bytes() / u64::from(MIN_FILES))
                && file.blocks < MAX_BLOCKS / MIN_FILES as usize
                && age_of(file.created_ms, now_ms) < self.limits.max_age / MIN_FILES
        });
        let handle = match state.active.take().filter(|_| has_space) {
            Some(handle) => handle,
            None => state.create_file(&*self.files, now_ms)?,
        };
        let file = state.files.back_mut().expect("invariant: the active file is the newest");
        let offset = file.bytes;
        let (frame, bytes) =
            Frame::encode(blocks, file.number, offset, now_ms, self.files.cipher());
        // Count the bytes first, because a failed write may leave some of them on the disk.
        file.bytes = frame.end;
        file.blocks += frame.blocks.len();
        file.written_ms = now_ms;
        file.is_synced = false;
        handle.write_at(offset, &bytes)?;
        state.active = Some(handle);
        frame.blocks.into_iter().for_each(|header| state.add_to_index(header));
        Ok(())
    }

    /// Removes the oldest files from `state` until it is within the limits, and returns them.
    fn forget_excess_files(&self, state: &mut ArchiveState, now_ms: u64) -> Vec<u64> {
        let forget_one = || {
            self.publish_totals(state);
            let blocks: usize = state.files.iter().map(|file| file.blocks).sum();
            (self.needs_trim(now_ms) || blocks > MAX_BLOCKS).then(|| state.forget_oldest_file())?
        };
        std::iter::from_fn(forget_one).collect()
    }

    fn delete_files(&self, numbers: Vec<u64>) {
        for number in numbers {
            if let Err(error) = self.files.remove(&file_path(number)) {
                tracing::warn!(%error, "cannot delete a file of the Raft log archive");
            }
        }
    }

    fn publish_totals(&self, state: &ArchiveState) {
        self.bytes.store(state.files.iter().map(|file| file.bytes).sum(), Relaxed);
        let oldest = state.files.front().map_or(0, |file| file.written_ms);
        self.oldest_written_ms.store(oldest, Relaxed);
    }
}

impl ArchiveState {
    /// Adds the frames of a file to the index, up to the first invalid one. Returns `false` if the
    /// file has no valid frame.
    fn load_file(&mut self, files: &dyn Files, number: u64) -> io::Result<bool> {
        let handle = files.open(&file_path(number))?;
        let bytes = handle.size_bytes()?;
        let is_encrypted = files.cipher().is_some();
        let mut file = ArchiveFile { bytes, ..ArchiveFile::new(number, 0) };
        let mut offset = 0;
        while let Some(frame) = Frame::read(&*handle, number, offset..bytes, is_encrypted) {
            offset = frame.end;
            file.blocks += frame.blocks.len();
            file.written_ms = frame.written_ms;
            frame.blocks.into_iter().for_each(|header| self.add_to_index(header));
        }
        self.files.extend((offset > 0).then_some(file));
        Ok(offset > 0)
    }

    fn create_file(&mut self, files: &dyn Files, now_ms: u64) -> io::Result<Box<dyn FileHandle>> {
        let number = self.next_file;
        self.next_file = number.saturating_add(1);
        let handle = files.create(&file_path(number))?;
        self.files.push_back(ArchiveFile::new(number, now_ms));
        Ok(handle)
    }

    /// Appends a block to the log of its group. The block replaces any entries after its start, as
    /// happens when the WAL is replayed. If it does not continue the log, it starts a new one.
    fn add_to_index(&mut self, header: BlockHeader) {
        let BlockHeader { group, replica, block } = header;
        let log =
            self.index.entry(group).or_insert(ArchivedLog { replica, blocks: VecDeque::new() });
        let kept = log.blocks.partition_point(|kept| kept.last.index <= block.previous.index);
        log.blocks.truncate(kept);
        if log.replica != replica || log.last_position() != Some(block.previous) {
            *log = ArchivedLog { replica, blocks: VecDeque::new() };
        }
        log.blocks.push_back(block);
    }

    /// Removes the oldest file from the index, and returns its number.
    fn forget_oldest_file(&mut self) -> Option<u64> {
        let number = self.files.pop_front()?.number;
        if self.files.is_empty() {
            self.active = None;
        }
        self.index.retain(|_, log| {
            log.blocks.drain(..log.blocks.partition_point(|block| block.file <= number));
            log.blocks.shrink_to(2 * log.blocks.len());
            !log.blocks.is_empty()
        });
        Some(number)
    }
}

impl ArchiveFile {
    fn new(number: u64, now_ms: u64) -> ArchiveFile {
        ArchiveFile {
            number,
            bytes: 0,
            blocks: 0,
            created_ms: now_ms,
            written_ms: now_ms,
            is_synced: false,
        }
    }
}

impl ArchivedLog {
    fn last_position(&self) -> Option<LogPosition> {
        self.blocks.back().map(|block| block.last)
    }

    /// Returns the block that contains `read.next`, and the following ones up to [`BATCH_BYTES`].
    /// `log_start` is the position at which the replica's current log starts.
    fn blocks_to_read(&self, read: ArchiveRead, log_start: LogPosition) -> Option<Vec<Block>> {
        let is_continued_by_log = self.last_position()? == log_start;
        plant!(ArchiveOfAnotherHistoryServed, let is_continued_by_log = true);
        if !is_continued_by_log || self.blocks.front()?.previous.index >= read.next {
            return None;
        }
        let first = self.blocks.partition_point(|block| block.last.index < read.next);
        let mut blocks = Vec::new();
        let mut bytes = 0;
        for block in self.blocks.range(first..) {
            bytes += block.bytes as usize;
            if bytes > BATCH_BYTES && !blocks.is_empty() {
                break;
            }
            blocks.push(*block);
        }
        Some(blocks)
    }
}

fn file_path(number: u64) -> String {
    format!("{ARCHIVE_DIR}/{number:016x}")
}

/// Returns the time since `written_ms`. A time in the future counts too, so that a file that was
/// written while the clock was wrong does not stay forever.
fn age_of(written_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.abs_diff(written_ms))
}
