//! WAL errors.

use std::io;

use coterie_core::types::Lsn;

/// An error returned by the replay callback.
pub type ReplayError = Box<dyn std::error::Error + Send + Sync>;

/// An error returned by the WAL.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// There is no space for another segment. Nothing was written and the WAL is intact. Commits
    /// succeed again once a segment can be allocated.
    #[error("the disk is full: cannot allocate another WAL segment; free some disk space")]
    DiskFull,
    /// The process has run out of file descriptors. Nothing was written and the WAL is intact.
    /// Commits succeed again once a descriptor is available.
    #[error(
        "cannot open another WAL segment: too many open files; raise the limit with `ulimit -n`"
    )]
    TooManyOpenFiles,
    /// An earlier write or sync failed, so the state on disk is unknown.
    #[error("the WAL rejects writes after an earlier failure: {cause}")]
    Poisoned {
        /// The error message of the earlier failure.
        cause: String,
    },
    /// The WAL failed an integrity check and cannot be recovered safely.
    #[error("the WAL is corrupt: {reason} (WAL segment {segment:016x}, offset {offset})")]
    Corrupt {
        /// The segment number, which appears in hexadecimal in its file name.
        segment: u64,
        /// The byte offset in the segment at which the corruption was detected.
        offset: u64,
        /// A description of the check that failed.
        reason: String,
    },
    /// A segment's header has a format version that this binary cannot read.
    #[error(
        "WAL segment {segment:016x} has unsupported format {got} (this version supports formats up \
         to {supported}); run the version that wrote it, or a newer one"
    )]
    UnknownFormat {
        /// The segment number, which appears in hexadecimal in its file name.
        segment: u64,
        /// The format version in the segment header.
        got: u32,
        /// The highest format version that this binary can read.
        supported: u32,
    },
    /// A segment contains a kind of record that only a newer version can decode.
    #[error(
        "WAL segment {segment:016x} was written by a newer version (it has a record of unknown \
         kind {kind} at byte {offset}); run that version or a later one"
    )]
    UnknownRecord {
        /// The segment number, which appears in hexadecimal in its file name.
        segment: u64,
        /// The byte offset in the segment of the frame (batch of records) that holds the record.
        offset: u64,
        /// The unrecognized byte that identifies the record type.
        kind: u8,
    },
    /// A file system operation on a segment or on the WAL directory failed.
    #[error("failed to {operation} {}: {source}", describe_segment(*segment))]
    Io {
        /// The operation that failed, as a verb for the error message.
        operation: &'static str,
        /// The segment number, or 0 for the WAL directory itself.
        segment: u64,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The replay callback returned an error during recovery.
    #[error("failed to replay the WAL record at LSN {}: {source}", lsn.0)]
    Replay {
        /// The log sequence number of the record that could not be replayed.
        lsn: Lsn,
        /// The error that the callback returned.
        source: ReplayError,
    },
}

/// Names a WAL segment in an error message. Segment 0 stands for the WAL directory.
fn describe_segment(segment: u64) -> String {
    match segment {
        0 => String::from("the WAL directory"),
        _ => format!("WAL segment {segment:016x}"),
    }
}

impl WalError {
    /// Returns a `map_err` adapter that attaches the operation and the segment number.
    pub(super) fn map_io_error(
        operation: &'static str,
        segment: u64,
    ) -> impl FnOnce(io::Error) -> WalError {
        move |source| WalError::Io { operation, segment, source }
    }

    /// Converts I/O errors caused by a lack of space or file descriptors into their retryable
    /// variants.
    pub(super) fn into_retryable_if_transient(self) -> WalError {
        match self {
            WalError::Io { source, .. } if is_disk_full(&source) => WalError::DiskFull,
            WalError::Io { source, .. } if is_out_of_file_descriptors(&source) => {
                WalError::TooManyOpenFiles
            }
            other => other,
        }
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn is_out_of_file_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}
