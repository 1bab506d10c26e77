//! The errors of a backup operation on the node that coordinates it.

use std::sync::Arc;

use coterie_backup::catalog::RepositoryError;
use coterie_backup::manifest::MAX_DOCUMENT_BYTES;
use coterie_core::kv::RequestError;
use coterie_core::types::{MAX_ROW_BYTES, PartitionId};

use crate::backup::BackupJobError;
use crate::backup::error::TaskFailure;

/// Why a backup, restore, verification or deletion did not complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Job(#[from] BackupJobError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// A task failed on a member. `node` is the member's name.
    #[error("backup or restore task failed on {node}: {cause}")]
    Task { node: String, cause: TaskError },
    #[error("no reachable node can run the backup or restore task; check `coterie status`")]
    NoReachableNode,
    #[error("partition {partition} of keyspace {keyspace:?}: {cause}")]
    Partition { keyspace: String, partition: u16, cause: Box<BackupError> },
    #[error(
        "cannot back up keyspace {0:?} without splitting a transaction across shards: its \
         transactions did not finish while they were paused; check `coterie status`, and run the \
         backup again"
    )]
    NoConsistentCut(String),
    #[error("shard {keyspace}/{shard}: {cause}")]
    Shard { keyspace: String, shard: u16, cause: Box<BackupError> },
    #[error(
        "cannot read partition {} of keyspace {keyspace:?}: the read quorum is {required} \
         replicas, but only {up} are up",
        .partition.0
    )]
    NoReadQuorum { keyspace: String, partition: PartitionId, up: usize, required: usize },
    #[error(
        "cannot back up keyspace {keyspace:?}: it uses local levels, so a backup needs a majority of \
         its replicas in every region, and too few are up in {regions}; wait until they return, or \
         back up the other keyspaces with -k"
    )]
    RegionsUnavailable { keyspace: String, regions: String },
    #[error(
        "cannot back up keyspace {0:?}: a region that was taken out of it has not handed over its \
         rows; wait until it returns, remove its nodes, or back up the other keyspaces with -k"
    )]
    HandoverPending(String),
    #[error(
        "the backup has too many partitions and shards: its manifest needs at least {bytes} bytes, \
         and the limit is {MAX_DOCUMENT_BYTES}; divide the keyspaces among several new backups \
         with -k"
    )]
    ManifestTooLarge { bytes: u64 },
    #[error("cannot complete the backup: some partitions of keyspace {0:?} were not written")]
    PartitionsNotWritten(String),
    #[error("{destination} already contains a backup named {name:?}; choose another name")]
    NameTaken { destination: String, name: String },
    #[error(
        "{destination} already contains {file}, which is not part of a backup; choose another name"
    )]
    DirectoryInUse { destination: String, file: String },
    #[error(
        "{destination} is not the same storage on all nodes: {file} is missing on {nodes}; mount \
         the same shared file system on every node, or use a bucket"
    )]
    NotShared { destination: String, file: String, nodes: String },
    #[error(
        "base backup {base:?} cannot be restored: {cause}; delete this incomplete backup and \
         create it again"
    )]
    BaseUnusable { base: String, cause: Box<BackupError> },
    #[error(
        "nothing was deleted: {name:?} in {destination} has no readable manifest.json or \
         begun.json of a backup with this name; if it is a backup, remove it manually"
    )]
    NotABackup { destination: String, name: String },
    #[error(
        "backup {name:?} is incomplete: {cause}; fix the cause and resume the backup with \
         `coterie backup create {arguments}`"
    )]
    BackupIncomplete { name: String, arguments: String, cause: Box<BackupError> },
    #[error("nothing was restored: {0}")]
    RestoreNotStarted(Box<BackupError>),
    #[error("nothing was restored: backup {backup} lacks these keyspaces: {omitted}; {remedy}")]
    KeyspacesOmitted { backup: String, omitted: String, remedy: String },
    #[error(
        "another cluster has already started a backup named {0:?} at this destination; choose \
         another name"
    )]
    StartedByOtherCluster(String),
    #[error(
        "cannot resume backup {name:?}: it was started for {existing}, not for {requested}; \
         request the same keyspaces or choose another name"
    )]
    DifferentKeyspaces { name: String, existing: String, requested: String },
    #[error(
        "an incomplete backup named {name:?} was started {} ago, and its parts lack later writes; \
         delete it or choose another name, or pass --resume to complete it as it is",
        crate::config::units::human_millis(*age_ms)
    )]
    StartedLongAgo { name: String, age_ms: u64 },
    #[error("{destination} contains no backup named {name:?}")]
    UnknownBackup { destination: String, name: String },
    #[error("{name} not found in {destination}")]
    DocumentNotFound { destination: String, name: String },
    #[error(
        "no reachable node can access both {0} and the other files of its partition; copy the \
         backup's files to one directory or bucket"
    )]
    DataFilesScattered(String),
    #[error(
        "role {role:?} refers to keyspace {keyspace:?}, which does not exist; restore that \
         keyspace first"
    )]
    RoleKeyspaceMissing { role: String, keyspace: String },
    #[error("only {restored} of the users and roles were restored: {cause}; run the command again")]
    UsersIncomplete { restored: usize, cause: Box<RequestError> },
    #[error(
        "the new copy of {keyspaces} is incomplete, and stays hidden: {cause}; fix the cause and \
         run the same command again, or discard the copy with `coterie restore --abort -k NAME`"
    )]
    FillIncomplete { keyspaces: String, cause: Box<BackupError> },
    #[error(
        "it is unknown whether {keyspaces} got the new contents: {cause}; check `coterie status -v` \
         and `coterie keyspace list --trash` before you run the command again"
    )]
    SwapUnknown { keyspaces: String, cause: Box<BackupError> },
    #[error("cannot copy the current keys: {0}")]
    CopyInterrupted(Box<BackupError>),
    #[error(
        "{keyspace} in the trash had this name, and may still serve clients: {cause}; if it is \
         permanently unavailable, use --force, or purge it"
    )]
    FormerHolder { keyspace: String, cause: Box<BackupError> },
    #[error(
        "keyspace {keyspace:?} is read-only, but not all replicas have confirmed that: {cause}; \
         run the command again"
    )]
    ReadOnlyUnconfirmed { keyspace: String, cause: Box<BackupError> },
}

impl BackupError {
    /// Returns whether a task failed because the storage service did, in spite of retries.
    pub(crate) fn is_service_failure(&self) -> bool {
        matches!(self, BackupError::Task { cause, .. } if cause.is_service_failure())
    }

    /// Returns whether the destination or a member has failed, so that the backup can be resumed
    /// once they work again. Other errors name their own remedy.
    pub(crate) fn is_resumable(&self) -> bool {
        match self {
            BackupError::Partition { cause, .. } | BackupError::Shard { cause, .. } => {
                cause.is_resumable()
            }
            BackupError::Task { cause, .. } => matches!(
                cause,
                TaskError::Failed(TaskFailure::Service(_) | TaskFailure::Destination(_))
                    | TaskError::NotSent
                    | TaskError::NoResponse
            ),
            _ => matches!(self, BackupError::NoReachableNode),
        }
    }
}

/// Why a member did not complete a task.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum TaskError {
    /// The member ran the task and responded with this error.
    #[error(transparent)]
    Failed(TaskFailure),
    #[error(transparent)]
    UndecodableResponse(Arc<serde_json::Error>),
    #[error(
        "the node runs an older version, and backups need the same version on all nodes; finish \
         the upgrade, and retry"
    )]
    OlderVersion,
    #[error(
        "backup task of {bytes} bytes exceeds the maximum message size of {MAX_ROW_BYTES} bytes"
    )]
    TooLarge { bytes: usize },
    #[error("the node is disconnected or overloaded; check that it is running and retry")]
    NotSent,
    #[error(
        "connection lost or timed out before the node responded; check that it is running and \
         retry"
    )]
    NoResponse,
}

impl TaskError {
    pub(super) fn is_service_failure(&self) -> bool {
        matches!(self, TaskError::Failed(TaskFailure::Service(_)))
    }
}

impl From<TaskFailure> for TaskError {
    fn from(failure: TaskFailure) -> TaskError {
        match &failure {
            // This is all that 0.1.0 reports about a job that it does not know.
            TaskFailure::Other(message) if message.starts_with("cannot decode the backup task") => {
                TaskError::OlderVersion
            }
            _ => TaskError::Failed(failure),
        }
    }
}

/// Reports a backup operation that started but did not complete.
impl From<BackupError> for RequestError {
    fn from(error: BackupError) -> RequestError {
        RequestError::Unfinished { reason: error.to_string() }
    }
}
