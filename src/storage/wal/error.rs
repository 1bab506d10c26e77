//! WAL errors.

use std::io;

use crate::types::Lsn;

/// An error returned by the replay callback.
pub(crate) type ReplayError = Box<dyn std::error::Error + Send + Sync>;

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
    #[error("the WAL rejects writes after an earlier failure: {cause}; restart the node")]
    Poisoned { cause: String },
    #[error(
        "WAL segment {segment:016x} is corrupt at byte {offset}: {reason}; restore the data \
         directory, or move it away so that the node refills from its replicas"
    )]
    Corrupt { segment: u64, offset: u64, reason: String },
    #[error(
        "WAL segment {segment:016x} has unsupported format {got} (this version supports formats up \
         to {supported}); run the version that wrote it, or a newer one"
    )]
    UnknownFormat { segment: u64, got: u32, supported: u32 },
    #[error(
        "WAL segment {segment:016x} was written by a newer version (it has a record of unknown \
         kind {kind} at byte {offset}); run that version or a later one"
    )]
    UnknownRecord { segment: u64, offset: u64, kind: u8 },
    #[error("failed to {operation} WAL segment {segment:016x}: {source}")]
    Io {
        operation: &'static str,
        /// The segment number, or 0 for the WAL directory itself.
        segment: u64,
        source: io::Error,
    },
    #[error("failed to replay WAL record {}: {source}", lsn.0)]
    Replay { lsn: Lsn, source: ReplayError },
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
