//! Runs backup and restore tasks on one node. [`coterie_backup`] defines the file formats and the
//! destinations (where backup files are stored).
//!
//! The [`coordinator`] of a backup distributes the work by sending tasks to the members. A task
//! is a JSON array that contains a destination and a [`BackupJob`]. Results are also JSON, and
//! errors are messages for the operator.

pub(crate) mod chunk_cursor;
pub(crate) mod coordinator;
mod error;
pub(crate) mod fill;
pub(crate) mod journal;
pub(crate) mod parts;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::archive;
use coterie_backup::catalog::{BackupRepository, RepositoryCache};
use coterie_backup::chain::{self, Lineage, PartChain};
use coterie_backup::chunk::object_name;
use coterie_backup::encryption::BackupKeys;
use coterie_backup::manifest::{MAX_DOCUMENT_BYTES, encode_document};
use coterie_backup::pack::read_pack_parts;
use coterie_backup::reader::PartReader;
use coterie_core::cluster::system::SystemState;
use coterie_core::kv::RequestError;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::GroupRequest;
use coterie_core::shard::ForwardRejection;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, KeyspaceId, PartitionId};
use coterie_net::budget::ByteReservation;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Semaphore;

pub(crate) use self::error::BackupJobError;
use self::error::TaskFailure;
use self::journal::{JournalRange, JournalReader};
use self::parts::{OpenCopy, PartRequest, WriteOptions};
use crate::config::Config;
use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::PeerCalls;
use crate::quorum::Coordinator;
use crate::quorum::lists::ListService;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::sizes::SizeEstimator;
use crate::replica::write_pacer::WritePacer;
use crate::shard::verifier::ReplicaVerifier;
use crate::system::GroupHandles;

/// Maximum number of backup parts that a node processes concurrently, across all backups. A part is
/// the backup of one partition of one keyspace. The limit bounds memory use: processing a part
/// keeps a whole chunk file in memory, and briefly several copies of that file.
pub(crate) const MAX_CONCURRENT_PARTS: usize = 2;

/// Maximum number of packs that a node holds in memory, across all backups.
pub(crate) const MAX_CONCURRENT_PACKS: usize = 2;

/// Maximum size of one page of rows that a backup reads.
const PAGE_BYTES: u32 = 256 << 10;
/// Lower bound on the page size, which shrinks when background work is throttled.
const MIN_PAGE_BYTES: u32 = 32 << 10;

/// Timeout for each read or write request that a backup or restore sends to the cluster.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a failing request is retried before the backup or restore of the partition fails.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between retries.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Executes backup and restore tasks on this node.
pub(crate) struct BackupWorker {
    /// The local replica. It also provides the node's ID, topology and runtime environment.
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) lists: Arc<ListService>,
    pub(crate) groups: GroupHandles,
    pub(crate) verifier: Arc<ReplicaVerifier>,
    pub(crate) write_pacer: Arc<WritePacer>,
    /// Limits the rate, in bytes per second, at which backups read rows and restores write them.
    pub(crate) rate: PacedRateLimiter,
    pub(crate) config: Config,
    /// Limits how many partitions this node backs up, restores or verifies concurrently. Each such
    /// job holds one permit.
    pub(crate) permits: Semaphore,
    /// Each task that writes parts holds one permit, which it acquires before any of `permits`.
    pub(crate) pack_permits: Semaphore,
    /// The copies of shards that are kept open for an extension, by backup and shard.
    pub(crate) open_copies: Arc<Mutex<BTreeMap<(String, GroupId), OpenCopy>>>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) journal: JournalReader,
    pub(crate) sizes: Arc<SizeEstimator>,
    pub(crate) repositories: Arc<RepositoryCache>,
}

/// An operation that a node performs against a backup destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum BackupJob {
    /// Does nothing, but fails on a node that is too old to know [`BackupJob::WriteParts`].
    CheckVersion,
    /// Backs up partitions and shards. The result is a [`parts::PartOutcome`] for each.
    WriteParts { options: WriteOptions, parts: Vec<PartRequest> },
    /// Returns the latest generation in which this node has salvaged corrupt files, or 0.
    SalvageGeneration,
    /// Returns the end of this node's journal for each of these quorum keyspaces.
    JournalEnds { keyspaces: Vec<KeyspaceId> },
    /// Reads this node's journal. The result is a [`journal::ChangedKeys`].
    ChangedKeys { range: JournalRange, partition: PartitionId },
    /// Returns partitions for which [`BackupJob::ChangedKeys`] would return no keys.
    UnchangedPartitions { range: JournalRange, first: PartitionId },
    /// A step of a restore or of a change of the shard count.
    Fill(fill::FillJob),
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
    /// Lists the files of several backups, with their sizes.
    ListChain { backups: Vec<String> },
    /// Checks that a backup can be restored. The result is that of [`chain::check_chain`].
    CheckChain(Lineage),
    /// Returns the parts that are recorded in the pack `name`, which has the size `bytes`.
    ReadPack { name: String, bytes: u64 },
    /// Reads the JSON file `name` from the backup destination. The result is a `DocumentFile`.
    Read { name: String },
    /// Writes `document` to the JSON file `name` at the backup destination.
    Store { name: String, document: Value },
    /// Deletes files that the sender has just written.
    Remove { names: Vec<String> },
    /// Deletes a backup. The result is whether the node found a backup with this name.
    DeleteBackup { backup: String },
    /// Verifies one backed-up partition by reading all of its rows.
    VerifyChain(PartChain),
}

impl BackupWorker {
    /// Reads the backup encryption keys from the file given by `--backup-key-file`.
    pub(crate) async fn read_encryption_keys(&self) -> Result<BackupKeys, BackupJobError> {
        let key_file = self.config.backup_key_file.clone();
        let read = move || BackupKeys::from_key_file(key_file.as_deref());
        Ok(run_blocking(&*self.ownership.env, read).await?)
    }

    /// Opens a destination on a blocking thread, if this node may access it.
    pub(crate) async fn open_repository(
        &self,
        destination: &str,
        keys: BackupKeys,
    ) -> Result<BackupRepository, BackupJobError> {
        let destination = destination.to_owned();
        let allowed = self.config.backup_destinations.clone();
        let data_dir = self.config.data_dir.clone();
        let repositories = Arc::clone(&self.repositories);
        let now_ms = self.ownership.env.wall_ms();
        let open = move || {
            archive::check_allowed(&destination, &allowed, &data_dir)?;
            repositories.open(&destination, keys, now_ms)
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
        match job {
            BackupJob::CheckVersion => Ok(to_json(())),
            BackupJob::WriteParts { options, parts } => {
                Box::pin(parts::write_parts(self, &destination, &options, &parts))
                    .await
                    .map(to_json)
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
            BackupJob::UnchangedPartitions { range, first } => {
                Ok(to_json(self.journal.unchanged_partitions(range, first, &self.rate).await))
            }
            BackupJob::Fill(job) => {
                Box::pin(self.run_fill_job(&destination, job)).await.map(to_json)
            }
            BackupJob::Files(BackupFileJob::VerifyChain(part)) => {
                let _permit = self.permits.acquire().await;
                let _chunk = self.reserve_largest_chunk(&part).await;
                self.run_file_job(destination, BackupFileJob::VerifyChain(part)).await
            }
            BackupJob::Files(job) => self.run_file_job(destination, job).await,
        }
    }

    /// Waits for the memory of the largest chunk of `part`. A chunk that exceeds the pool is read
    /// while no other one is.
    pub(crate) async fn reserve_largest_chunk(&self, part: &PartChain) -> ByteReservation {
        let bytes = part.max_chunk_bytes() as usize;
        let mut reservation =
            self.ownership.replica.admission.memory.backup_files.reserve(bytes).await;
        reservation.force_grow(bytes - reservation.bytes());
        reservation
    }

    /// Performs a linearizable read on the local replica, which succeeds only on the leader.
    pub(crate) async fn read_as_leader(
        &self,
        group: GroupId,
        keyspace: KeyspaceId,
        key: Key,
    ) -> Result<(), ForwardRejection> {
        let request = GroupRequest::Read {
            keyspace,
            key,
            consistency: Consistency::Linearizable,
            user: UserId::ANONYMOUS,
        };
        let node = self.ownership.local_id;
        let deadline = self.ownership.env.now() + REQUEST_TIMEOUT;
        self.groups.client.send_once(node, group, request, deadline).await.map(drop)
    }

    /// Waits until a backup may read another page of rows: the node must not be too busy with
    /// client requests, and the backup rate limit must allow it. Returns the maximum size of that
    /// page in bytes.
    pub(crate) async fn wait_for_page_budget(&self) -> u32 {
        self.ownership.replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
        self.rate.wait_until_ready().await;
        self.rate.scale_batch_size(PAGE_BYTES).max(MIN_PAGE_BYTES)
    }

    /// Runs a request, retrying it for up to [`RETRY_TIMEOUT`] unless a retry cannot succeed.
    pub(crate) async fn with_retries<T, F>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, BackupJobError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let env = &self.ownership.env;
        let deadline = env.now() + RETRY_TIMEOUT;
        loop {
            match request().await {
                Err(
                    error @ (RequestError::Invalid { .. }
                    | RequestError::TooLarge { .. }
                    | RequestError::TransactionTooLarge { .. }
                    | RequestError::TransactionReadLimit { .. }
                    | RequestError::WrongValue { .. }
                    | RequestError::Session(_)
                    | RequestError::ConditionFailed { .. }),
                ) => return Err(error.into()),
                Err(_) if env.now() < deadline => env.sleep_until(env.now() + RETRY_BACKOFF).await,
                result => return Ok(result?),
            }
        }
    }

    /// Returns the latest cluster metadata from the system Raft group. Falls back to this node's
    /// copy, which may be stale, if the group does not respond.
    pub(crate) async fn fetch_system_state(&self) -> Result<Arc<SystemState>, BackupJobError> {
        let committed = self.groups.system.read_committed_state().await;
        let state = committed.or_else(|| self.groups.gateway.durable_system_state());
        state.ok_or(BackupJobError::NoSystemState)
    }

    /// Converts a Raft group's rejection to an error that refers to nodes by name.
    pub(crate) fn rejection_error(&self, rejection: ForwardRejection) -> BackupJobError {
        let state = self.groups.gateway.durable_system_state();
        let with_names = |text: String| match &state {
            Some(state) => state.replace_node_ids_with_names(&text),
            None => text,
        };
        match rejection {
            ForwardRejection::NotLeader { leader: Some(leader) } => {
                BackupJobError::NotLeader { leader: with_names(format!("node {leader}")) }
            }
            other => BackupJobError::Rejected { reason: with_names(other.to_string()) },
        }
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
                BackupFileJob::CheckBackups => to_json(chain::check_backups(&repository)?),
                BackupFileJob::List { backup } => {
                    to_json(repository.store.list(&object_name(&backup, ""))?)
                }
                BackupFileJob::ListChain { backups } => {
                    to_json(chain::list_files(&repository, &backups)?)
                }
                BackupFileJob::CheckChain(lineage) => {
                    to_json(chain::check_chain(&repository, &lineage)?)
                }
                BackupFileJob::ReadPack { name, bytes } => {
                    to_json(read_pack_parts(&repository, &name, bytes)?)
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
                BackupFileJob::VerifyChain(part) => {
                    PartReader::verify(&repository, &part).map(to_json)?
                }
            })
        };
        run_blocking(&*self.ownership.env, blocking_task).await
    }
}

fn to_json(result: impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&result).expect("invariant: all map keys in a task's result are strings")
}
