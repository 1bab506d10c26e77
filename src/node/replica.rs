//! The node's local components, which serve reads, writes and scans from this
//! node's store.

pub(crate) mod admission;
pub(crate) mod bulk;
mod changed_rows;
mod chunk_read;
pub(crate) mod committer;
pub(crate) mod dropped_hints;
pub mod encryption;
pub(crate) mod fence;
mod file_checks;
pub(crate) mod flusher;
pub(crate) mod group_rows;
pub(crate) mod journal;
pub mod local;
pub(crate) mod ownership_check;
mod reclaimer;
mod replay;
pub(crate) mod rollback;
pub(crate) mod salvage;
pub(crate) mod sizes;
pub(crate) mod spare_space;
pub(crate) mod wide_tags;
mod write_limits;
pub(crate) mod write_pacer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::listing::{KeyRange, ListMode, ReplicaPage};
use coterie_core::message::{
    DataOrVersion, List, ReadMode, ReplicaReadResult, ReplicaRejection, Scan, ScanPage, VersionPage,
};
use coterie_core::quorum::anti_entropy::JournalEnds;
use coterie_core::quorum::feed::log::{LogPage, LogPosition};
use coterie_core::quorum::gate::{Operation, Origin, Permit, SyncPermit};
use coterie_core::types::{
    Epoch, Key, KeyspaceId, KeyspacePartition, Moment, PartitionId, RowData, Timestamp,
};
use coterie_core::version::dvv::{Context, MAX_FULL_ROW_BYTES, excerpt_of};
use coterie_storage::data_keys::KeyRotation;
use coterie_storage::files::Files;
use coterie_storage::hint_log::HintLog;
use coterie_storage::store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::config::live::LiveSettings;
use crate::context::clock::Clock;
use crate::context::env::Env;
use crate::context::hangs::HangDetector;
use crate::context::health::NodeHealth;
use crate::context::hot_keys::HotKeySampler;
use crate::context::identity::IdentityStore;
use crate::context::meters::KeyspaceRateLimiters;
use crate::context::quotas::KeyspaceQuotas;
use crate::context::traces::Tracer;
use crate::context::turns::RunningTurns;
use crate::replica::admission::AdmissionControl;
use crate::replica::bulk::BulkPath;
use crate::replica::committer::{Committer, ReapedRows, ReplyTo};
use crate::replica::dropped_hints::DroppedHints;
use crate::replica::journal::KeyspaceLog;
use crate::replica::spare_space::SpacePressure;
use crate::telemetry::Metrics;

/// The maximum size of a scan page, regardless of the requested size.
const MAX_SCAN_PAGE_BYTES: usize = 1 << 20;

/// The number of rows that a tombstone sweep scans in one blocking task.
pub(crate) const SWEEP_BATCH_ROWS: usize = 1024;

/// The burst allowance of a tombstone sweep's rate limiter, as a duration. One burst may read
/// this much time's worth of bytes at the configured rate.
pub(crate) const SWEEP_BURST: Duration = Duration::from_millis(100);

/// The components of a node that do not depend on the rest of the cluster, such as its store, clock
/// and metrics. Serves the requests that this node receives as a replica.
pub struct LocalNode {
    /// The node's source of time, randomness and threads for blocking work.
    pub env: Arc<dyn Env>,
    pub(crate) live: LiveSettings,
    /// The node's ID, cluster membership and other state persisted in `identity.json`.
    pub identity: Arc<IdentityStore>,
    pub(crate) health: Arc<NodeHealth>,
    /// Detects that this node has hung.
    pub hangs: Arc<HangDetector>,
    /// The hybrid logical clock that assigns write timestamps. It also tracks the clocks of peers
    /// to detect skew.
    pub clock: Arc<Clock>,
    pub(crate) store: Arc<Store>,
    pub(crate) committer: Arc<Committer>,
    pub(crate) bulk: BulkPath,
    pub(crate) admission: AdmissionControl,
    /// Whether lost files were detected and have not been written back yet.
    has_unsaved_files: AtomicBool,
    pub(crate) hint_log: Arc<HintLog>,
    pub(crate) dropped_hints: DroppedHints,
    pub(crate) space_pressure: Mutex<SpacePressure>,
    pub(crate) meters: Arc<KeyspaceRateLimiters>,
    /// The storage quotas of the keyspaces, and their usage.
    pub quotas: Arc<KeyspaceQuotas>,
    pub(crate) hot_keys: HotKeySampler,
    /// The turns (batches of procedure calls) that are running on this node.
    pub turns: RunningTurns,
    encryption: EncryptionState,
    /// The metrics of this node.
    pub metrics: Arc<Metrics>,
    /// The tracer for distributed tracing, or `None` if no trace collector is configured.
    pub tracer: Option<Arc<Tracer>>,
    /// Access to the files in the data directory, other than those that the storage engine manages.
    files: Arc<dyn Files>,
}

/// The state of encryption at rest. `done` and `total` count keyspace partitions, and give the
/// progress of the background task that encrypts them. `keys` is the state of key rotation.
#[derive(Default)]
struct EncryptionState {
    total: AtomicUsize,
    done: AtomicUsize,
    keys: Mutex<KeyRotation>,
}

/// A read of one key on the local replica.
#[derive(Clone, Debug)]
pub(crate) struct KeyLookup {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) partition: PartitionId,
    pub(crate) key: Key,
    pub(crate) want: ReadMode,
    pub(crate) origin: Origin,
    /// The version (epoch) of the hash ring that the coordinator used to route the request.
    pub(crate) epoch: Epoch,
    /// The reap floor that the replica's fence must have reached, as far as the coordinator knows.
    pub(crate) floor: Timestamp,
    /// The deadline of the request.
    pub(crate) deadline: Moment,
}

impl LocalNode {
    /// Reads a key from the local store. May block on the disk.
    pub(crate) fn read(
        &self,
        permit: &Permit,
        lookup: &KeyLookup,
    ) -> Result<ReplicaReadResult, ReplicaRejection> {
        let read = self.store.read(permit.location_for(&[Operation::Read]), &lookup.key);
        let record = read.map_err(|error| self.rejection_for_store_error(&error))?;
        self.build_read_result(record, lookup, permit.is_complete())
    }

    /// Reads a key without blocking. Returns `None` if the read may need the disk.
    pub(crate) fn try_read(
        &self,
        permit: &Permit,
        lookup: &KeyLookup,
    ) -> Result<Option<ReplicaReadResult>, ReplicaRejection> {
        let read =
            self.store.read_nonblocking(permit.location_for(&[Operation::Read]), &lookup.key);
        let record = read.map_err(|error| self.rejection_for_store_error(&error))?;
        record.map(|it| self.build_read_result(it, lookup, permit.is_complete())).transpose()
    }

    /// Returns whether this node has all its data, which anti-entropy requires.
    pub(crate) fn has_all_data(&self) -> bool {
        self.health.overall_row_state().is_complete()
    }

    /// Makes the size estimator scan a partition whose rows were removed without a commit.
    pub(crate) fn record_removed_rows(&self, location: KeyspacePartition) {
        self.committer.changed_rows.lock().record_drop(location);
    }

    /// Waits until every write that has been queued for commit so far is durable and visible, or
    /// has failed.
    pub(crate) async fn wait_for_queued_commits(&self) -> Result<(), ReplicaRejection> {
        let (sender, committed) = oneshot::channel();
        self.committer.submit_raft_records(Vec::new(), ReplyTo::Waiter(sender))?;
        committed.await.unwrap_or(Err(ReplicaRejection::LogFailed))
    }

    /// Waits until the journal has a log for each quorum keyspace that this node knows. Only a commit
    /// opens a log, and an idle node does not commit.
    pub(crate) async fn update_journal(&self) -> Result<(), ReplicaRejection> {
        match self.committer.journal.unapplied_topology() {
            Some(_) => self.wait_for_queued_commits().await,
            None => Ok(()),
        }
    }

    /// Returns the current state of a keyspace's log.
    ///
    /// # Errors
    /// Returns [`ReplicaRejection::NotServing`] for an unknown keyspace.
    pub(crate) async fn journal(
        &self,
        keyspace: KeyspaceId,
    ) -> Result<KeyspaceLog, ReplicaRejection> {
        self.update_journal().await?;
        let found = self.committer.journal.get(keyspace);
        found.map(|(log, _)| log).ok_or(ReplicaRejection::NotServing)
    }

    /// Returns the ends of the logs that have grown since an earlier call returned `since`. Returns
    /// all logs if that call was to another process.
    pub(crate) async fn journal_ends(
        &self,
        _permit: SyncPermit,
        since: Option<LogPosition>,
    ) -> Result<JournalEnds, ReplicaRejection> {
        self.update_journal().await?;
        self.committer.journal.ends(since).ok_or(ReplicaRejection::NotServing)
    }

    /// Returns the next entries of a keyspace's log for a peer. Blocks on the disk.
    pub(crate) fn journal_entries(
        &self,
        _permit: SyncPermit,
        log: &KeyspaceLog,
        keyspace: KeyspaceId,
        after: LogPosition,
    ) -> Result<LogPage, ReplicaRejection> {
        let page = log.read_after(&self.store, keyspace, after);
        page.map_err(|error| self.rejection_for_store_error(&error))
    }

    /// Returns one page of a partition's rows for another node. May block on the disk.
    pub(crate) fn scan_partition_page(
        &self,
        permit: &Permit,
        scan: &Scan,
    ) -> Result<ScanPage, ReplicaRejection> {
        let max_bytes = (scan.max_page_bytes as usize).min(MAX_SCAN_PAGE_BYTES);
        let location = permit.location_for(&[Operation::Scan, Operation::Digest]);
        self.store
            .scan(location, scan.after.as_ref(), max_bytes)
            .map_err(|error| self.rejection_for_store_error(&error))
    }

    /// Returns one page of some partitions for a client listing. May block on the disk.
    pub(crate) fn list_partition_page(
        &self,
        permits: &[Permit],
        list: &List,
    ) -> Result<ReplicaPage, ReplicaRejection> {
        let List { keyspace, range, mode, .. } = list;
        let partitions =
            &Vec::from_iter(permits.iter().map(|it| it.location_for(&[Operation::List]).1));
        let page = match mode {
            ListMode::AllRows => self.store.list(*keyspace, partitions, range).map(Into::into),
            ListMode::SkipRuns { now_ms } => {
                // A coordinator whose clock is ahead must not cache runs that others cannot use.
                let now_ms = self.clock.expiry_check_ms().min(*now_ms);
                self.store.list_skipping_runs(*keyspace, partitions, range, now_ms)
            }
            ListMode::Keys(keys) if keys.iter().any(|(it, _)| !partitions.contains(it)) => {
                return Err(ReplicaRejection::Corrupt);
            }
            ListMode::Keys(keys) => self.store.list_keys(*keyspace, keys, range).map(Into::into),
        };
        page.map_err(|error| self.rejection_for_store_error(&error))
    }

    /// Returns the first versions of a range, and the size of their rows. May block on the disk.
    pub(crate) fn scan_versions(
        &self,
        permit: &Permit,
        keys: KeyRange,
        floor: ReapFloor,
    ) -> Result<(VersionPage, u64), ReplicaRejection> {
        let location = permit.location_for(&[Operation::Compare]);
        let scanned = self.store.scan_versions(location, keys, floor);
        scanned.map_err(|error| self.rejection_for_store_error(&error))
    }

    /// Converts a store error into the rejection to send to the requester. Any error other than a
    /// corrupt row also marks the node as failed.
    pub(crate) fn rejection_for_store_error(&self, error: &StoreError) -> ReplicaRejection {
        if error.is_corruption() {
            tracing::warn!(%error, "a stored row is corrupt; it will be repaired from other replicas");
            return ReplicaRejection::Corrupt;
        }
        self.health.mark_failed(format!("the storage engine failed: {error}"));
        ReplicaRejection::Storage
    }

    fn build_read_result(
        &self,
        record: Option<RowData>,
        lookup: &KeyLookup,
        complete: bool,
    ) -> Result<ReplicaReadResult, ReplicaRejection> {
        // The coordinator may know a higher floor than the store.
        let record = record.filter(|it| !ReapedRows::up_to(lookup.floor).contains(it));
        let track = |record| {
            self.admission.memory.track_record(record).map_err(|_| ReplicaRejection::Overloaded)
        };
        let stored = match (record, &lookup.want) {
            (None, _) => None,
            (Some(record), ReadMode::Version) => Some(DataOrVersion::Version(record.row_version())),
            (Some(record), ReadMode::Clock) => {
                let clock =
                    Context::from_clock_of(&record).map_err(|_| ReplicaRejection::Corrupt)?;
                Some(DataOrVersion::Clock(record.row_version(), Box::new(clock)))
            }
            (Some(record), ReadMode::Fields(names)) if record.value_len() > MAX_FULL_ROW_BYTES => {
                let excerpt = excerpt_of(&record, names).map_err(|_| ReplicaRejection::Corrupt)?;
                Some(DataOrVersion::Excerpt(track(excerpt)?))
            }
            (Some(record), ReadMode::Value | ReadMode::Fields(_)) => {
                Some(DataOrVersion::Data(track(record)?))
            }
        };
        Ok(ReplicaReadResult { record: stored, complete })
    }
}
