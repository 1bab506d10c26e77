//! Has new tables go to the disk bit by bit.
//!
//! The library syncs a table when it is whole. The disk then takes tens of megabytes at once, and
//! each commit of the write-ahead log waits behind them. So whoever writes a table waits for the
//! disk after each step, and a commit waits for one step at most.

use std::fs::File;
use std::path::PathBuf;

use lsm_tree::SequenceNumberCounter;

/// Bytes of rows between two waits.
const STEP_BYTES: usize = 512 << 10;

/// Tables that are written at the same time: one by a flush, and two by merges.
const TABLES_AT_ONCE: u64 = 3;

/// Counts the bytes of one flush or merge.
#[derive(Clone)]
pub(super) struct Writeback {
    folder: PathBuf,
    /// Numbers the tables. A table's file is named by its number.
    numbers: SequenceNumberCounter,
    bytes: usize,
}

impl Writeback {
    pub(super) fn new(folder: PathBuf, numbers: SequenceNumberCounter) -> Self {
        Writeback { folder, numbers, bytes: 0 }
    }

    /// Counts a row that goes into a table. After each step it blocks until the disk has the step
    /// before it.
    pub(super) fn on_row(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            let next = self.numbers.get();
            for number in next.saturating_sub(TABLES_AT_ONCE)..next {
                // A failure of the disk is told to the library too, when it syncs the table.
                if let Ok(table) = File::open(self.folder.join(number.to_string())) {
                    write_back(&table);
                }
            }
        }
    }
}

/// Waits for the file's pages that are on their way to the disk, and sends the others off.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the standard library has no such call")]
fn write_back(file: &File) {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    let file = std::os::fd::AsRawFd::as_raw_fd(file);
    // By its number, as the function of that name is replaced for sled (decision 0003).
    // SAFETY: the call takes numbers only.
    unsafe { libc::syscall(libc::SYS_sync_file_range, file, 0_i64, 0_i64, flags) };
}

#[cfg(not(target_os = "linux"))]
fn write_back(file: &File) {
    let _told_to_the_library_too = file.sync_data();
}
