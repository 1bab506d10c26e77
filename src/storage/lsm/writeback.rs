//! Incremental writeback of new table files.
//!
//! The `lsm-tree` crate syncs a table only when it is complete. The disk then receives tens of
//! megabytes in one burst, and WAL commits queue behind it. To avoid that, the thread that writes a
//! table waits for the disk after every 512 KiB, so a WAL commit queues behind at most that much
//! table data.

use std::fs::File;
use std::path::PathBuf;

use lsm_tree::SequenceNumberCounter;

/// The number of row bytes that a flush or compaction writes to a table before it waits for the
/// disk.
pub(super) const STEP_BYTES: usize = 512 << 10;

/// The maximum number of tables written concurrently: one by a flush and two by compactions.
const MAX_CONCURRENT_TABLES: u64 = 3;

/// Spreads out the disk writes of one flush, so that WAL commits do not queue behind
/// one large burst.
#[derive(Clone)]
pub(super) struct WritebackPacer {
    dir: PathBuf,
    /// The counter from which the `lsm-tree` crate allocates table IDs. A table's file is named
    /// after its ID.
    table_ids: SequenceNumberCounter,
    /// The number of row bytes written since the last writeback.
    bytes: usize,
}

impl WritebackPacer {
    pub(super) fn new(dir: PathBuf, table_ids: SequenceNumberCounter) -> Self {
        WritebackPacer { dir, table_ids, bytes: 0 }
    }

    /// Counts the bytes of a row that was written to a table. After every `STEP_BYTES` bytes,
    /// starts writing the new data to disk, and blocks until the data of the previous step has been
    /// written.
    pub(super) fn on_row_written(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            // The `lsm-tree` crate does not expose which file it is writing. That file is among the
            // tables with the newest IDs, so write back all of those tables.
            let next = self.table_ids.get();
            for table_id in next.saturating_sub(MAX_CONCURRENT_TABLES)..next {
                // Errors can be ignored here, because the `lsm-tree` crate reports any write error
                // when it syncs the finished table.
                if let Ok(table) = File::open(self.dir.join(table_id.to_string())) {
                    write_back(&table);
                }
            }
        }
    }
}

/// Waits for the writeback of the file's pages that is already in progress, then starts writeback
/// of its remaining dirty pages.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the standard library has no sync_file_range")]
pub(super) fn write_back(file: &File) {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    let file = std::os::fd::AsRawFd::as_raw_fd(file);
    // Make the system call directly instead of calling libc's `sync_file_range`. This binary
    // overrides that function with `fdatasync` to make sled durable (see
    // `docs/internals/storage.md`).
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::syscall(libc::SYS_sync_file_range, file, 0_i64, 0_i64, flags) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn write_back(file: &File) {
    let _result = file.sync_data();
}
