//! Runs backup and restore tasks on one node. [`coterie_backup`] defines the file formats and the
//! destinations (where backup files are stored).
//!
//! The [`coordinator`] of a backup distributes the work by sending tasks to the members. A task
//! is a JSON array that contains a destination and a [`BackupJob`]. Results are also JSON, and
//! errors are messages for the operator.

mod chunk_cursor;
pub(crate) mod collections;
pub(crate) mod coordinator;
mod error;
pub(crate) mod journal;
pub(crate) mod parts;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::archive;
use coterie_backup::catalog::BackupRepository;
use coterie_backup::chunk::object_name;
use coterie_backup::encryption::BackupKeys;
use coterie_backup::manifest::{
    BackupPart, MAX_CHUNK_FILE_BYTES, MAX_DOCUMENT_BYTES, encode_document, part_metadata_file_name,
};
use coterie_core::types::{GroupId, KeyspaceId, PartitionId};
use coterie_net::budget::ByteReservation;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

pub(crate) use self::error::BackupJobError;
use self::error::TaskFailure;
use self::journal::{JournalRange, JournalReader};
use self::parts::{OpenCopy, PartitionBackupRequest};
use crate::config::Config;
use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::PeerCalls;
use crate::quorum::Coordinator;
use crate::quorum::lists::ListService;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::write_pacer::WritePacer;
use crate::shard::procedure_client::ProcedureClient;
use crate::shard::verifier::ReplicaVerifier;
use crate::system::GroupHandles;
use crate::topology::members::MembershipTracker;

/// Maximum number of backup parts that a node processes concurrently, across all backups. A part is
/// the backup of one partition of one keyspace. The limit bounds memory use: processing a part
/// keeps a whole chunk file in memory, and briefly several copies of that file.
pub(crate) const MAX_CONCURRENT_PARTS: usize = 2;

/// How long a node waits for its copy of the system state to show that a restore has started.
const RESTORE_MARK_TIMEOUT: Duration = Duration::from_secs(30);

/// Executes backup and restore tasks on this node.
pub(crate) struct BackupWorker {
    /// The local replica. It also provides the node's ID, topology and runtime environment.
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) lists: Arc<ListService>,
    pub(crate) groups: GroupHandles,
    pub(crate) procedures: Arc<ProcedureClient>,
    pub(crate) verifier: Arc<ReplicaVerifier>,
    pub(crate) write_pacer: Arc<WritePacer>,
    /// Limits the rate, in bytes per second, at which backups read rows and restores write them.
    pub(crate) rate: PacedRateLimiter,
    pub(crate) config: Config,
    /// Limits how many partitions this node backs up, restores or verifies concurrently. Each such
    /// job holds one permit.
    pub(crate) permits: Semaphore,
    /// Admits one proposal at a time to continue a restore without some owners.
    pub(crate) skip_permit: Semaphore,
    /// The copies of shards that are kept open for a [`BackupJob::Extend`], by backup and shard.
    pub(crate) open_copies: Arc<Mutex<BTreeMap<(String, GroupId), OpenCopy>>>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) members: Arc<MembershipTracker>,
    pub(crate) journal: JournalReader,
}

/// An operation that a node performs against a backup destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum BackupJob {
    /// Backs up one partition of a keyspace. The result is the [`BackupPart`] that describes the
    /// written files.
    Write(PartitionBackupRequest),
    /// Copies what has changed in a shard since `request.base`, an earlier part of the same backup.
    /// The result is a [`BackupPart`]. With `keep_open`, the next such job needs no scan.
    Extend { request: PartitionBackupRequest, keep_open: bool },
    /// Restores one backed-up partition. The result is a [`parts::RestoredRows`].
    Restore { backup: String, part: BackupPart, options: parts::RestoreOptions },
    /// Restores the collections of one backed-up shard, which [`BackupJob::Restore`] skips. `chain`
    /// holds the shard's parts, oldest first, each with the name of its backup.
    RestoreCollections { chain: Vec<(String, BackupPart)>, into: KeyspaceId, run: u64 },
    /// Waits until this node rejects client requests for the keyspaces of the restore attempt `run`.
    AwaitRestoreMark { into: Vec<KeyspaceId>, run: u64 },
    /// Returns the latest generation in which this node has salvaged corrupt files, or 0.
    SalvageGeneration,
    /// Returns the end of this node's journal for each of these quorum keyspaces.
    JournalEnds { keyspaces: Vec<KeyspaceId> },
    /// Reads this node's journal. The result is a [`journal::ChangedKeys`].
    ChangedKeys { range: JournalRange, partition: PartitionId },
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
    /// Lists the backups, and marks those that cannot be restored.
    CheckBackups,
    /// Lists the files in the directory of one backup, with their sizes.
    List { backup: String },
    /// Reads the JSON file `name` from the backup destination. The result is a `DocumentFile`.
    Read { name: String },
    /// Writes `document` to the JSON file `name` at the backup destination.
    Store { name: String, document: Value },
    /// Deletes files that the sender has just written.
    Remove { names: Vec<String> },
    /// Deletes a backup. The result is whether the node found a backup with this name.
    DeleteBackup { backup: String },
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

    /// Opens a destination on a blocking thread, if this node may access it.
    async fn open_repository(
        &self,
        destination: &str,
        keys: BackupKeys,
    ) -> Result<BackupRepository, BackupJobError> {
        let destination = destination.to_owned();
        let allowed = self.config.backup_destinations.clone();
        let data_dir = self.config.data_dir.clone();
        let open = move || {
            archive::check_allowed(&destination, &allowed, &data_dir)?;
            BackupRepository::open(&destination, keys)
        };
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
    pub(crate) fn run_encoded_task<'a>(&'a self, body: &'a [u8]) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let result = match serde_json::from_slice(body) {
                Ok((destination, job)) => self.run_job(destination, job).await,
                Err(error) => Err(BackupJobError::UndecodableTask(error)),
            };
            match result {
                // Embed the result without decoding it, because it may be a large file.
                Ok(json) => [br#"{"Ok":"#, &json[..], b"}"].concat(),
                Err(error) => to_json(Err::<(), _>(TaskFailure::from(error))),
            }
        })
    }

    /// Runs `job` against the backup destination, and returns its result as JSON.
    async fn run_job(
        &self,
        destination: String,
        job: BackupJob,
    ) -> Result<Vec<u8>, BackupJobError> {
        // Only tasks that hold rows in memory count against the concurrency limit.
        let has_rows = match &job {
            BackupJob::Files(job) => matches!(job, BackupFileJob::VerifyPart { .. }),
            BackupJob::AwaitRestoreMark { .. }
            | BackupJob::SalvageGeneration
            | BackupJob::JournalEnds { .. } => false,
            // The part that waits for these keys already holds a permit, possibly of this node.
            BackupJob::ChangedKeys { .. } => false,
            BackupJob::Write(_)
            | BackupJob::Extend { .. }
            | BackupJob::Restore { .. }
            | BackupJob::RestoreCollections { .. } => true,
        };
        let _permit = if has_rows { self.permits.acquire().await.ok() } else { None };
        let _file = self.reserve_largest_file(&job).await;
        match job {
            BackupJob::Write(request) => {
                let part = self.write_partition_backup(&destination, &request, false).await?;
                let file = part_metadata_file_name(&part.keyspace, part.partition);
                let name = object_name(&request.backup, &file);
                let document = json!(part);
                self.run_file_job(destination, BackupFileJob::Store { name, document }).await?;
                Ok(to_json(part))
            }
            BackupJob::Extend { request, keep_open } => {
                self.write_partition_backup(&destination, &request, keep_open).await.map(to_json)
            }
            BackupJob::Restore { backup, part, options } => {
                let parts::RestoreOptions { into, run, .. } = options;
                let restoring =
                    self.restore_partition_backup(&destination, &backup, &part, options);
                Ok(to_json(self.run_unless_superseded(&[into], run, restoring).await?))
            }
            BackupJob::RestoreCollections { chain, into, run } => {
                let restoring =
                    collections::restore_collections(self, &destination, &chain, into, run);
                self.run_unless_superseded(&[into], run, restoring).await.map(to_json)
            }
            BackupJob::AwaitRestoreMark { into, run } => {
                self.run_unless_superseded(&into, run, self.wait_for_restore_mark(&into)).await?;
                Ok(to_json(()))
            }
            BackupJob::SalvageGeneration => {
                Ok(to_json(self.ownership.replica.identity.salvage_generation()))
            }
            BackupJob::JournalEnds { keyspaces } => {
                Ok(to_json(self.journal.ends(&keyspaces).await))
            }
            BackupJob::ChangedKeys { range, partition } => {
                Ok(to_json(self.journal.changed_keys(range, partition, &self.rate).await))
            }
            BackupJob::Files(job) => self.run_file_job(destination, job).await,
        }
    }

    /// Waits for the memory of the largest chunk file that `job` reads. A file that exceeds the pool
    /// is read while no other file is.
    async fn reserve_largest_file(&self, job: &BackupJob) -> Option<ByteReservation> {
        let largest = |part: &BackupPart| {
            part.chunks.iter().map(|chunk| chunk.max_chunk_bytes.unwrap_or(chunk.bytes)).max()
        };
        let bytes = match job {
            BackupJob::Restore { part, .. }
            | BackupJob::Files(BackupFileJob::VerifyPart { part, .. }) => largest(part)?,
            BackupJob::RestoreCollections { chain, .. } => {
                chain.iter().filter_map(|(_, part)| largest(part)).max()?
            }
            _ => return None,
        };
        let bytes = bytes.min(MAX_CHUNK_FILE_BYTES) as usize;
        let mut reservation =
            self.ownership.replica.admission.memory.backup_files.reserve(bytes).await;
        reservation.force_grow(bytes - reservation.bytes());
        Some(reservation)
    }

    /// Waits until this node's copy of the system state marks the keyspaces as being restored.
    async fn wait_for_restore_mark(&self, into: &[KeyspaceId]) -> Result<(), BackupJobError> {
        let mut states = self.groups.gateway.subscribe_to_system_state();
        let marked = states.wait_for(|state| {
            let state = state.as_deref();
            state.is_some_and(|state| into.iter().all(|id| state.backups().is_restoring(*id)))
        });
        let env = &self.ownership.env;
        tokio::select! { biased;
            marked = marked => marked.map_err(|_| BackupJobError::NoSystemState),
            () = env.sleep_until(env.now() + RESTORE_MARK_TIMEOUT) => {
                Err(BackupJobError::NoSystemState)
            }
        }
    }

    /// Runs `job`, and cancels it as soon as `run` is no longer the current restore attempt for the
    /// keyspaces in `into`.
    ///
    /// If the node that coordinates a restore fails, another node may restart or finish the
    /// restore. Jobs of the old attempt then stop. Cancellation can come too late, so writes to a
    /// strong keyspace are also fenced (see `acquire_restore_fence`).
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
    ) -> Result<Vec<u8>, BackupJobError> {
        let keys = match job {
            BackupFileJob::Store { .. } => self.encryption_keys_for_writing().await?,
            _ => self.read_encryption_keys().await?,
        };
        let repository = self.open_repository(&destination, keys).await?;
        let env = Arc::clone(&self.ownership.env);
        let blocking_task = move || -> Result<Vec<u8>, BackupJobError> {
            Ok(match job {
                BackupFileJob::CheckKeyFingerprint { keys } => {
                    repository.keys.check_fingerprint(&keys).map(to_json)?
                }
                BackupFileJob::ListBackups => to_json(repository.list_backups()?),
                BackupFileJob::CheckBackups => to_json(repository.check_backups()?),
                BackupFileJob::List { backup } => {
                    to_json(repository.store.list(&object_name(&backup, ""))?)
                }
                BackupFileJob::Read { name } => repository.read_document_json(&name)?,
                BackupFileJob::Store { name, document } => {
                    let file = encode_document(&document, &name, &repository.keys, || env.random());
                    // Never write a file that a restore would reject.
                    if file.len() as u64 > MAX_DOCUMENT_BYTES {
                        return Err(BackupJobError::DocumentTooLarge { name, bytes: file.len() });
                    }
                    repository.store.put(&name, &file).map(to_json)?
                }
                BackupFileJob::Remove { names } => {
                    names.iter().try_for_each(|name| repository.delete_file(name)).map(to_json)?
                }
                BackupFileJob::DeleteBackup { backup } => {
                    to_json(repository.delete_backup(&backup)?)
                }
                BackupFileJob::VerifyPart { backup, part } => {
                    repository.verify_part(&backup, &part).map(to_json)?
                }
            })
        };
        run_blocking(&*self.ownership.env, blocking_task).await
    }
}

fn to_json(result: impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&result).expect("invariant: all map keys in a task's result are strings")
}
