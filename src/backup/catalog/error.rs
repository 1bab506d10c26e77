//! The errors of reading, selecting and deleting backups.

use crate::archive::ArchiveError;
use crate::encryption::BackupFileError;

/// Why a backup cannot be found or read.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    /// The destination cannot be accessed.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// A file was read but cannot be used.
    #[error("{name} {cause}")]
    File {
        /// The object name of the file.
        name: String,
        /// What is wrong with it.
        cause: BackupFileError,
    },
    /// No backup has this name.
    #[error("backup {0:?} does not exist")]
    UnknownBackup(String),
    /// The catalog lists a backup as unreadable.
    #[error("{reason}")]
    Unreadable {
        /// The error in the catalog entry, which another node may have reported.
        reason: String,
    },
    /// The backup with this name has no manifest.
    #[error("backup {0:?} is incomplete: it is still running or was interrupted")]
    Incomplete(String),
    /// The backup with this name is, directly or indirectly, its own base.
    #[error(
        "backup {0:?} cannot be used: it has a cycle in its chain of base backups; choose another \
         backup"
    )]
    Cycle(String),
    /// The destination has no complete backup.
    #[error(
        "no complete backup found at this destination; check the path, or run `coterie backup \
         list` to see incomplete backups"
    )]
    NoCompleteBackup,
    /// The destination has no complete backup, and others are unreadable for these reasons.
    #[error("no complete, readable backup found: {}", .0.join("; "))]
    NoReadableBackup(Vec<String>),
    /// The destination has complete backups of these clusters, and none of them is preferred.
    #[error(
        "this destination has backups of several clusters ({}); choose one from `coterie backup \
         list` with --name",
        .0.join(", ")
    )]
    SeveralClusters(Vec<String>),
    /// The backup with this name seems to be the latest, but its date cannot be correct.
    #[error(
        "cannot determine the latest backup, because {0:?} is dated in the future; choose one \
         from `coterie backup list` with --name"
    )]
    DatedInFuture(String),
    /// No backup was complete at the requested time.
    #[error(
        "no backup was complete at {time}; the earliest time that can be restored is {earliest}"
    )]
    NoBackupAt {
        /// The requested time, in RFC 3339.
        time: String,
        /// When the first backup was completed, in RFC 3339.
        earliest: String,
    },
    /// The last backup before the requested time may be one that cannot be read.
    #[error(
        "nothing was restored: backup {name:?} may be the last one before {time}, but cannot be \
         read: {reason}; fix that, or choose a backup from `coterie backup list` with --name"
    )]
    UnreadableCandidate {
        /// The name of the unreadable backup.
        name: String,
        /// The requested time, in RFC 3339.
        time: String,
        /// Why it cannot be read.
        reason: String,
    },
    /// A backup cannot be deleted, because another one builds on it.
    #[error("incremental backup {dependent:?} depends on {name:?}; delete {dependent:?} first")]
    HasDependent {
        /// The backup to delete.
        name: String,
        /// The backup that builds on it.
        dependent: String,
    },
    /// A backup cannot be read, so neither it nor the backups that it may need can be deleted.
    #[error(
        "backup {name:?} cannot be read, and may depend on other backups: {reason}; make it \
         readable, or remove its directory from the destination"
    )]
    UnreadableDependent {
        /// The name of the unreadable backup.
        name: String,
        /// Why it cannot be read.
        reason: String,
    },
    /// The backup that has the name of a base is not the one that the incremental backup builds on.
    #[error(
        "base backup {base:?} was replaced by another backup with the same name after {backup:?} \
         was started; put the original back, or use another backup"
    )]
    BaseReplaced {
        /// The name of the incremental backup.
        backup: String,
        /// The name of its base.
        base: String,
    },
    /// The data file with this name is listed in a manifest, but does not exist.
    #[error("backup data file {0} is missing")]
    DataFileMissing(String),
    /// The parts of a partition do not cover its whole history.
    #[error(
        "the backup is missing rows of partition {partition} of keyspace {keyspace:?}: its chain \
         of base backups has a gap; use another backup"
    )]
    Gap {
        /// The name of the keyspace.
        keyspace: String,
        /// The number of the partition.
        partition: u16,
    },
}

pub(crate) fn file_error(name: &str, cause: BackupFileError) -> RepositoryError {
    RepositoryError::File { name: name.to_owned(), cause }
}
