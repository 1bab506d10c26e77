//! The state and the helpers that all backup and restore tasks of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::archive;
use coterie_backup::catalog::{BackupRepository, RepositoryCache};
use coterie_backup::chain::PartChain;
use coterie_backup::chunk::ChunkWriter;
use coterie_backup::encryption::BackupKeys;
use coterie_backup::manifest::BackupPart;
use coterie_core::cluster::system::SystemState;
use coterie_core::collection::store::rows::Table;
use coterie_core::kv::RequestError;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::GroupRequest;
use coterie_core::shard::ForwardRejection;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, KeyspaceId};
use coterie_net::budget::ByteReservation;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backup::error::BackupJobError;
use crate::backup::journal::JournalReader;
use crate::config::Config;
use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::PeerCalls;
use crate::quorum::Coordinator;
use crate::quorum::lists::ListService;
use crate::raft::events::KeyspaceCopyHandle;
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

/// A complete copy of a shard, for which the leader still tracks the keys that change.
pub(crate) struct OpenCopy {
    pub(super) handle: KeyspaceCopyHandle,
    /// The revision up to which the rows are in the backup's files.
    pub(super) through: u64,
    /// The later rows that were read, which the continuation stores with its own.
    pub(super) deferred: BTreeMap<Table, ChunkWriter>,
}

impl OpenCopy {
    pub(super) fn continues(&self, base: &BackupPart) -> bool {
        base.through == self.through && base.loss_id == self.handle.loss_id
    }
}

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
}
