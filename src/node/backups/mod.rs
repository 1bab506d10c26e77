//! Runs backup and restore tasks on one node. [`crate::backup`] defines the file formats and the
//! destinations (where backup files are stored).
//!
//! The node that coordinates a backup does not access all files itself, because a destination may
//! be a directory that only one node can reach. Instead it sends tasks to the other nodes. A task
//! is a JSON array that contains a destination and a [`BackupJob`]. Results are also JSON, and
//! errors are messages for the operator.

mod error;
pub(crate) mod parts;

use std::sync::Arc;

use coterie_core::types::KeyspaceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

pub(crate) use self::error::BackupJobError;
use self::parts::PartitionBackupRequest;
use crate::backup::catalog::BackupRepository;
use crate::backup::chunk::object_name;
use crate::backup::encryption::BackupKeys;
use crate::backup::manifest::{BackupPart, encode_document, part_metadata_file_name};
use crate::config::Config;
use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::quorum::Coordinator;
use crate::quorum::lists::ListService;
use crate::raft::startup::GroupHandles;
use crate::replica::ownership_check::OwnershipCheckedReplica;

/// Maximum number of backup parts that a node processes concurrently, across all backups. A part is
/// the backup of one partition of one keyspace. The limit bounds memory use: processing a part
/// keeps a whole chunk file in memory, and briefly several copies of that file.
pub(crate) const MAX_CONCURRENT_PARTS: usize = 2;

/// Executes backup and restore tasks on this node.
pub(crate) struct BackupWorker {
    /// The local replica. It also provides the node's ID, topology and runtime environment.
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) lists: Arc<ListService>,
    pub(crate) groups: GroupHandles,
    /// Limits the rate, in bytes per second, at which backups read rows.
    pub(crate) rate: PacedRateLimiter,
    pub(crate) config: Config,
    /// Limits how many partitions this node backs up, restores or verifies concurrently. Each such
    /// job holds one permit.
    pub(crate) permits: Semaphore,
}

/// An operation that a node performs against a backup destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum BackupJob {
    /// Backs up one partition of a keyspace. The result is the [`BackupPart`] that describes the
    /// written files.
    Write(PartitionBackupRequest),
    /// Restores one backed-up partition into the keyspace `into`. The result is the number of rows
    /// written. `run` identifies the restore attempt that this job belongs to.
    Restore { backup: String, part: BackupPart, into: KeyspaceId, run: u64 },
    /// An operation on the backup files that neither reads nor writes the cluster's data.
    Files(BackupFileJob),
}

/// An operation on the files at a backup destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum BackupFileJob {
    /// Checks that the fingerprint of this node's backup encryption keys equals the fingerprint
    /// given in `keys`.
    CheckKeyFingerprint { keys: String },
    /// Lists the backups.
    ListBackups,
    /// Lists the files of one backup.
    List { backup: String },
    /// Reads the JSON file `name` from the backup destination.
    Read { name: String },
    /// Writes `document` to the JSON file `name` at the backup destination.
    Store { name: String, document: Value },
    /// Deletes files in the given order.
    Remove { names: Vec<String> },
    /// Verifies one backed-up partition by reading all of its rows.
    VerifyPart { backup: String, part: BackupPart },
}

impl BackupWorker {
    /// Reads the backup encryption keys from the file given by `--backup-key-file`.
    pub(crate) async fn read_encryption_keys(&self) -> Result<BackupKeys, BackupJobError> {
        let key_file = self.config.backup_key_file.clone();
        let read = move || BackupKeys::from_key_file(key_file.as_deref());
        Ok(run_blocking(&*self.ownership.env, read).await?)
    }

    /// Opens a destination on a blocking thread.
    async fn open_repository(
        &self,
        destination: &str,
        keys: BackupKeys,
    ) -> Result<BackupRepository, BackupJobError> {
        let destination = destination.to_owned();
        let open = move || BackupRepository::open(&destination, keys);
        Ok(run_blocking(&*self.ownership.env, open).await?)
    }

    /// Returns the encryption keys for writing a backup. Fails if the data directory is encrypted
    /// but no backup key is configured, because the backup would then expose the data in plaintext.
    pub(crate) async fn encryption_keys_for_writing(&self) -> Result<BackupKeys, BackupJobError> {
        let keys = self.read_encryption_keys().await?;
        match keys.0.is_empty() && self.config.encryption_key_file.is_some() {
            true => Err(BackupJobError::MissingKey),
            false => Ok(keys),
        }
    }

    /// Runs a JSON-encoded backup task (a destination and a [`BackupJob`]), and returns its result
    /// or error as JSON.
    pub(crate) async fn run_encoded_task(&self, body: &[u8]) -> Vec<u8> {
        let result = match serde_json::from_slice(body) {
            Ok((destination, job)) => self.run_job(destination, job).await,
            Err(error) => Err(BackupJobError::UndecodableTask(error)),
        };
        let result = result.map_err(|error| error.to_string());
        serde_json::to_vec(&result).expect("invariant: a JSON value always serializes")
    }

    /// Runs `job` against the backup destination, and returns its result as JSON.
    async fn run_job(&self, destination: String, job: BackupJob) -> Result<Value, BackupJobError> {
        // Only tasks that hold rows in memory count against the concurrency limit.
        let has_rows = match &job {
            BackupJob::Files(job) => matches!(job, BackupFileJob::VerifyPart { .. }),
            _ => true,
        };
        let _permit = if has_rows { self.permits.acquire().await.ok() } else { None };
        match job {
            BackupJob::Write(request) => {
                let part = self.write_partition_backup(&destination, &request).await?;
                self.ownership.replica.metrics.backup_bytes.inc_by(part.stored_bytes());
                let name = object_name(
                    &request.backup,
                    &part_metadata_file_name(&part.keyspace, part.partition),
                );
                let document = json!(part);
                self.run_file_job(
                    destination,
                    BackupFileJob::Store { name, document: document.clone() },
                )
                .await?;
                Ok(document)
            }
            BackupJob::Restore { backup, part, into, run } => {
                let restoring = self.restore_partition_backup(&destination, &backup, &part, into);
                Ok(json!(self.run_unless_superseded(&[into], run, restoring).await?))
            }
            BackupJob::Files(job) => self.run_file_job(destination, job).await,
        }
    }

    /// Runs `job`, and cancels it as soon as `run` is no longer the current restore attempt for the
    /// keyspaces in `into`.
    ///
    /// If the node that coordinates a restore fails, another node may restart or finish the
    /// restore. Jobs of the old attempt must then stop. Otherwise, in a strong keyspace, they would
    /// overwrite rows that the new attempt or a client has written since.
    pub(crate) async fn run_unless_superseded<T, E: From<BackupJobError>>(
        &self,
        into: &[KeyspaceId],
        run: u64,
        job: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut states = self.groups.gateway.subscribe_to_system_state();
        if self.is_current_restore_attempt(into, run).await {
            let superseded = async {
                while states.changed().await.is_ok()
                    && self.is_current_restore_attempt(into, run).await
                {}
            };
            tokio::select! { biased;
                () = superseded => {}
                result = job => return result,
            }
        }
        Err(BackupJobError::Superseded.into())
    }

    /// Returns whether `run` is still the current restore attempt for the keyspaces in `into`.
    ///
    /// The cluster metadata is read from the system Raft group, because this node's own copy may
    /// predate the start of the attempt. Returns true if the system group does not respond.
    async fn is_current_restore_attempt(&self, into: &[KeyspaceId], run: u64) -> bool {
        let Some(state) = self.groups.system.read_committed_state().await else { return true };
        into.iter().all(|id| state.backups().is_current_restore_attempt(*id, run))
    }

    /// Runs a file operation at the backup destination, and returns its result as JSON.
    async fn run_file_job(
        &self,
        destination: String,
        job: BackupFileJob,
    ) -> Result<Value, BackupJobError> {
        let keys = match job {
            BackupFileJob::Store { .. } => self.encryption_keys_for_writing().await?,
            _ => self.read_encryption_keys().await?,
        };
        let env = Arc::clone(&self.ownership.env);
        let blocking_task = move || -> Result<Value, BackupJobError> {
            let repository = BackupRepository::open(&destination, keys)?;
            Ok(match job {
                BackupFileJob::CheckKeyFingerprint { keys } => {
                    json!(repository.keys.check_fingerprint(&keys)?)
                }
                BackupFileJob::ListBackups => json!(repository.list_backups()?),
                BackupFileJob::List { backup } => {
                    json!(repository.store.list(&format!("{backup}/"))?)
                }
                BackupFileJob::Read { name } => repository.read_json_document(&name)?,
                BackupFileJob::Store { name, document } => {
                    let file = encode_document(&document, &name, &repository.keys, || env.random());
                    json!(repository.store.put(&name, &file)?)
                }
                BackupFileJob::Remove { names } => {
                    json!(names.iter().try_for_each(|name| repository.store.delete(name))?)
                }
                BackupFileJob::VerifyPart { backup, part } => {
                    json!(repository.verify_part(&backup, &part)?)
                }
            })
        };
        run_blocking(&*self.ownership.env, blocking_task).await
    }
}
