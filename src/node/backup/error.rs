//! The errors of backup and restore tasks.

use coterie_backup::archive::ArchiveError;
use coterie_backup::catalog::RepositoryError;
use coterie_backup::encryption::BackupKeyError;
use coterie_backup::manifest::MAX_DOCUMENT_BYTES;
use coterie_core::kv::RequestError;
use coterie_core::types::Key;
use serde::{Deserialize, Serialize};

/// A [`BackupJobError`] as it is sent to the coordinating node: its class and its message.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TaskFailure {
    /// See [`ArchiveError::is_service_failure`].
    #[error("{0}")]
    Service(String),
    /// Any other error of the destination, such as a full file system.
    #[error("{0}")]
    Destination(String),
    #[error("{0}")]
    Other(String),
}

impl From<BackupJobError> for TaskFailure {
    fn from(error: BackupJobError) -> TaskFailure {
        let message = error.to_string();
        let (BackupJobError::Archive(cause)
        | BackupJobError::Repository(RepositoryError::Archive(cause))) = error
        else {
            return TaskFailure::Other(message);
        };
        if cause.is_service_failure() {
            TaskFailure::Service(message)
        } else {
            TaskFailure::Destination(message)
        }
    }
}

/// Why a backup or restore task failed on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupJobError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error(transparent)]
    Keys(#[from] BackupKeyError),
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The local store cannot be read.
    #[error(transparent)]
    Store(Box<dyn std::error::Error + Send + Sync>),
    #[error(
        "this node encrypts its data directory and will not write an unencrypted backup; give all \
         nodes a key with --backup-key-file"
    )]
    MissingKey,
    #[error(
        "the coordinating node runs another version, and backups need the same version on all \
         nodes; finish the upgrade, and retry ({0})"
    )]
    UndecodableTask(serde_json::Error),
    #[error("this node has not received the list of keyspaces yet; retry shortly")]
    NoSystemState,
    #[error("keyspace {0:?} does not exist")]
    UnknownKeyspace(String),
    #[error("keyspace {0:?} was dropped during the backup")]
    KeyspaceDropped(String),
    #[error(
        "this incremental backup would miss deletes, because tombstones that it needs were reaped \
         while it was running; take a full backup instead"
    )]
    TombstonesReaped,
    #[error(
        "the cluster's members changed or a restore started during this incremental backup; retry \
         the backup"
    )]
    HistoryChanged,
    /// Another node leads the shard. `leader` has the form `node NAME`.
    #[error("the shard must be backed up by its leader, {leader}")]
    NotLeader { leader: String },
    /// The shard's Raft group rejected a request. `reason` refers to nodes by name.
    #[error("the shard cannot be backed up from this node: {reason}")]
    Rejected { reason: String },
    #[error("the stored record of {key:?} is corrupt on this node")]
    CorruptRecord { key: Key },
    #[error("this node's replica of the shard failed verification; see `coterie status`")]
    CorruptReplica,
    #[error(
        "cannot store {name}: its {bytes} bytes exceed the limit of {MAX_DOCUMENT_BYTES} bytes; \
         back up fewer keyspaces at a time with --keyspace"
    )]
    DocumentTooLarge { name: String, bytes: usize },
    #[error("the base backup is newer than the shard itself; take a full backup instead")]
    BaseAhead,
    #[error("cannot restore: the target keyspace was dropped")]
    TargetDropped,
    #[error(
        "cannot restore: backed-up row {key:?} does not match the mode or merge type of keyspace \
         {keyspace:?}"
    )]
    IncompatibleRow { key: Key, keyspace: String },
    #[error("cannot decode the backed-up record of {key:?}: {cause}")]
    UndecodableRecord { key: Key, cause: Box<dyn std::error::Error + Send + Sync> },
    #[error("cannot restore: the backed-up collection at {key:?} is corrupt; use another backup")]
    CorruptCollection { key: Key },
    #[error(
        "the restore was cancelled: another restore into the same keyspace has started, the \
         restore was aborted, or the keyspace was dropped"
    )]
    Superseded,
}
