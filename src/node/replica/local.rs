//! Opens and recovers the parts of a node that do not depend on the cluster: identity, storage and
//! clock.

use std::sync::Arc;

use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::rollback::{RunHistory, RunPosition};
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::ring::Ring;
use coterie_core::types::MAX_ROW_BYTES;
use coterie_core::types::{
    Epoch, Incarnation, KeyspaceId, Lsn, Moment, NodeId, PartitionId, Row, Timestamp,
};
use coterie_net::budget::ByteBudget;
use coterie_storage::encryption::{Cipher, EncryptedEngine};
use coterie_storage::engine::Engine;
use coterie_storage::files::Files;
use coterie_storage::group_log::{self, GroupLogs};
use coterie_storage::hint_log::HintLog;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::log_archive::{ArchiveLimits, LogArchive};
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::{ReplayError, Wal, WalError, WalRecord, WalRecoveryReport};
use parking_lot::Mutex;

use crate::config::live::LiveSettings;
use crate::config::{Config, MAX_CLOCK_OFFSET};
use crate::context::clock::Clock;
use crate::context::env::Env;
use crate::context::hangs::HangDetector;
use crate::context::health::NodeHealth;
use crate::context::hot_keys::HotKeySampler;
use crate::context::identity::IdentityStore;
use crate::context::pacing::BackgroundPacer;
use crate::context::start_error::StartError;
use crate::context::traces::Tracer;
use crate::replica::LocalNode;
use crate::replica::admission::AdmissionControl;
use crate::replica::committer::{Committer, DotGenerator, Logs};
use crate::replica::group_rows::build_replica_removal_records;
use crate::replica::rollback;
use crate::replica::value_budget::ValueBudget;
use crate::telemetry::Condition;

const HINT_SEGMENT_BYTES: u64 = 8 << 20;

/// The environment and storage that a node runs on. Tests substitute their own implementations.
pub struct NodeResources {
    /// Clock, randomness and blocking threads.
    pub env: Arc<dyn Env>,
    /// The data directory, except for the engine's files.
    pub files: Arc<dyn Files>,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// Set if the engine's previous contents were lost. Describes the cause and where the old files
    /// were moved.
    pub engine_lost: Option<String>,
}

impl LocalNode {
    /// Opens the node's storage and replays the WAL. Blocks on the disk.
    ///
    /// `certificate_id` is the node ID in the node's certificate, if it has one.
    pub(crate) fn open(
        config: &Config,
        resources: NodeResources,
        certificate_id: Option<NodeId>,
    ) -> Result<Arc<LocalNode>, StartError> {
        let NodeResources { env, files, engine, engine_lost } = resources;
        let health = Arc::new(NodeHealth::default());
        let mut identity = load_or_create_identity(&*env, &*files, certificate_id)?;
        let store = open_store(engine, files.cipher())
            .map_err(|error| StartError::new("cannot read the storage engine", &error))?;
        let mut recovered = replay_wal(config, &identity, &files, &store, &*env)?;
        let mut has_lost_data =
            rollback::apply_declaration(config, &mut identity, &recovered.group_logs.lock());
        if let Some(lost) = engine_lost.or_else(|| recovered.describe_data_loss(&identity)) {
            // Remove this node's Raft replicas before persisting the node's new incarnation (the
            // random ID that changes whenever the node loses data). In the opposite order, a crash
            // between the two steps would leave a node that looks healthy but runs Raft replicas
            // with missing rows.
            recovered.remove_raft_replicas(&identity, &store, &*env)?;
            store.remove_memtable_rows_up_to(identity.reap_fence, env.now());
            health.add_operator_notice(Condition::DataLost, lost);
            has_lost_data = true;
        }
        if has_lost_data {
            // A node that has lost rows starts a new incarnation. It must also rebuild, by copying
            // its partitions from other replicas, before its reads count toward a quorum. A node
            // that has not joined a cluster had no rows to lose, so it does not need to rebuild.
            identity.incarnation = Incarnation(env.random());
            identity.rebuilding = identity.cluster.is_some();
            identity.rollback.runs = RunHistory::default();
        }
        let start = RunPosition { generation: identity.generation, lsn: recovered.wal.last_lsn() };
        identity.rollback.runs.start_run(start);
        health.set_rolled_back(identity.rollback.has_old_rows);
        if let Some(evidence) = &identity.rollback.evidence {
            rollback::stop_serving(&health, evidence);
        }
        health.set_rebuilding(identity.rebuilding);
        // Start the clock above every timestamp that was replayed from the WAL or saved at a
        // checkpoint.
        let floor = recovered.max_timestamp.max(identity.clock_floor);
        let hint_log = open_hint_log(&files, &health)?;
        let identity = IdentityStore::new(Arc::clone(&files), identity)
            .map_err(|error| StartError::new("cannot persist the node's identity", &error))?;
        let clock = Clock::new(Arc::clone(&env), floor, MAX_CLOCK_OFFSET);
        let identity = Arc::new(identity);
        let clock = Arc::new(clock);
        let dot_generator = DotGenerator::new(Arc::clone(&env), Arc::clone(&clock), MAX_ROW_BYTES);
        let RecoveredState { wal, group_logs, archive, .. } = recovered;
        let committer = Committer::new(
            Arc::clone(&env),
            config.storage,
            Logs { wal, group_logs, archive },
            store,
            dot_generator,
            health,
        );
        let committer = Arc::new(committer);
        let Committer { health, store, metrics, .. } = &*committer;
        // The status can be requested before the flusher's first check, which also logs any error.
        if let Ok(free) = files.free_bytes() {
            metrics.disk_free_bytes.set(free);
        }
        let live = LiveSettings::from_config(config);
        let admission = AdmissionControl {
            committer: Arc::clone(&committer),
            requests: Default::default(),
            max_requests: live.max_requests_in_flight.clone(),
            values: ValueBudget(ByteBudget::new(config.limits.effective_max_pending_bytes())),
            pacing: Arc::new(BackgroundPacer::new(Arc::clone(&env), Arc::clone(metrics))),
        };
        Ok(Arc::new(LocalNode {
            live,
            tracer: Tracer::open(config, identity.node_id(), &env, metrics)?,
            identity,
            health: Arc::clone(health),
            hangs: Arc::new(HangDetector::new()),
            clock,
            store: Arc::clone(store),
            admission,
            hint_log,
            meters: Arc::default(),
            quotas: Arc::clone(&committer.quotas),
            hot_keys: HotKeySampler::new(env.now()),
            turns: Default::default(),
            encryption: Default::default(),
            metrics: Arc::clone(metrics),
            files,
            committer,
            env,
        }))
    }
}

/// The maximum random increase of the gossip generation number at startup.
///
/// The generation must increase at every start. The new generation is the later of two values: the
/// wall-clock time, and the stored generation plus a random increase. The random increase therefore
/// matters only if the stored generation is close to or ahead of the clock. It is small, so
/// that restarts do not push the generation ahead: after a rollback, only the clock ensures that
/// the generation exceeds those of the forgotten runs.
const MAX_GENERATION_STEP: u64 = 1_000;

/// Loads or creates the node's identity, and increases its generation number, which distinguishes
/// this start of the node from earlier ones in gossip.
pub(crate) fn load_or_create_identity(
    env: &dyn Env,
    files: &dyn Files,
    certificate_id: Option<NodeId>,
) -> Result<NodeIdentity, StartError> {
    let loaded = NodeIdentity::load(files)
        .map_err(|error| StartError::new("cannot read the node's identity", &error))?;
    let mut identity = loaded.unwrap_or_else(|| NodeIdentity {
        node_id: certificate_id.unwrap_or_else(|| NodeId(env.random())),
        incarnation: Incarnation(env.random()),
        generation: 0,
        cluster: None,
        bootstrap_vote: None,
        is_bootstrap_node: false,
        members: MemberSet::default(),
        clock_floor: Timestamp::default(),
        reap_fence: Timestamp::default(),
        rollback: Default::default(),
        rebuilding: false,
        encrypted: files.cipher().is_some(),
        certified: false,
        lagging_replicas: Default::default(),
        denied: Default::default(),
    });
    if let Some(certificate_id) =
        certificate_id.filter(|certificate_id| *certificate_id != identity.node_id)
    {
        let cause = format!(
            "it was issued to {certificate_id}, but this data directory belongs to {}; use the \
             certificate that was issued for this node",
            identity.node_id
        );
        return Err(StartError::with_message("the certificate belongs to another node", cause));
    }
    identity.certified |= certificate_id.is_some();
    // Use at least the wall-clock time, so that the generation exceeds earlier ones even if the
    // identity file was lost. If the stored generation is ahead of the clock, the random increase
    // gives two nodes different generations even if they start from copies of one data directory.
    let next = identity.generation + 1 + env.random() % MAX_GENERATION_STEP;
    identity.generation = next.max(env.wall_ms());
    Ok(identity)
}

/// The state recovered from the WAL.
struct RecoveredState {
    wal: Wal,
    group_logs: Mutex<GroupLogs>,
    archive: LogArchive,
    recovery: WalRecoveryReport,
    /// The highest timestamp among the replayed rows.
    max_timestamp: Timestamp,
    engine_was_empty: bool,
}

impl RecoveredState {
    /// Durably removes this node's Raft replicas after data loss, because their remaining rows are
    /// not a consistent snapshot. Must run before the node persists its new incarnation ID.
    fn remove_raft_replicas(
        &mut self,
        identity: &NodeIdentity,
        store: &Store,
        env: &dyn Env,
    ) -> Result<(), StartError> {
        if identity.cluster.is_none() {
            return Ok(());
        }
        let failed = |error: &dyn std::error::Error| {
            StartError::new("cannot remove the Raft replicas whose rows were lost", error)
        };
        let above = Timestamp::from_wall_ms(env.wall_ms()).max(self.max_timestamp);
        let timestamp = Timestamp(above.0 + 1);
        let logs = self.group_logs.lock();
        let (records, markers) = build_replica_removal_records(&logs, store, timestamp)
            .map_err(|error| failed(&error))?;
        drop(logs);
        let last = group_log::commit_and_apply_records(&mut self.wal, &self.group_logs, &records)
            .map_err(|error| failed(&error))?;
        store.publish_rows(last, markers.into_iter(), env.now());
        self.max_timestamp = self.max_timestamp.max(timestamp);
        Ok(())
    }

    /// Returns a description of the data loss, or `None` if nothing was lost. Data counts as lost
    /// if acknowledged writes may be missing from both the WAL and the storage engine.
    fn describe_data_loss(&self, identity: &NodeIdentity) -> Option<String> {
        identity.cluster.as_ref()?;
        // An empty storage engine means data loss only if the WAL has been truncated. Otherwise,
        // replaying the WAL has restored every row.
        let is_truncated = self.recovery.first_lsn > Lsn(1);
        if self.recovery.first_segment == 0 {
            Some("the write-ahead log was missing; rows may be lost".to_owned())
        } else if self.engine_was_empty && is_truncated {
            Some(
                "the storage engine was missing; rows older than the write-ahead log are lost"
                    .to_owned(),
            )
        } else {
            None
        }
    }
}

/// Replays the WAL. Rows that the storage engine lacks are added to the store, and Raft records are
/// added to the logs of their groups.
fn replay_wal(
    config: &Config,
    identity: &NodeIdentity,
    files: &Arc<dyn Files>,
    store: &Store,
    env: &dyn Env,
) -> Result<RecoveredState, StartError> {
    let ring = identity.cluster.as_ref().map(empty_ring).transpose()?;
    let segment_bytes = config.storage.wal_segment_bytes;
    let max_timestamp = Timestamp::default();
    let group_logs = Mutex::new(GroupLogs::new_for_recovery());
    let archive = open_log_archive(config, files, env)?;
    let mut replay = WalReplay { store, ring, now: env.now(), max_timestamp, group_logs };
    let applied = store.applied_lsn();
    let now_ms = env.wall_ms();
    let mut apply = |lsn, record| {
        archive.append_if_due(&replay.group_logs, now_ms);
        replay.apply_wal_record(lsn, record)
    };
    let (wal, recovery) = Wal::open(Arc::clone(files), segment_bytes, applied, &mut apply)
        .map_err(|error| StartError::new("cannot recover the write-ahead log", &error))?;
    let WalReplay { max_timestamp, mut group_logs, .. } = replay;
    group_logs.get_mut().finish_recovery().map_err(|error| match recovery.first_segment {
        0 | 1 => StartError::new("cannot recover the logs of the Raft groups", &error),
        // Before a WAL segment is deleted, the Raft state in it is copied to a newer segment. Here
        // the recovered Raft state is incomplete and earlier segments are gone, so one of those
        // segments must have been lost rather than deleted by the node. Report that the segment
        // just before the first existing one is missing.
        first => {
            let reason = format!("the file is missing: {error}");
            let lost = WalError::Corrupt { segment: first - 1, offset: 0, reason };
            StartError::new("cannot recover the logs of the Raft groups", &lost)
        }
    })?;
    tracing::debug!(?recovery, "recovered the write-ahead log");
    // The WAL may end with records that contain no rows. Advance the store's log sequence number
    // (LSN) to the end of the WAL, so that the next checkpoint can delete the segments that hold
    // those records.
    store.publish_rows(wal.last_lsn(), std::iter::empty::<(_, Row)>(), env.now());
    let engine_was_empty = applied == Lsn(0);
    Ok(RecoveredState { wal, group_logs, archive, recovery, max_timestamp, engine_was_empty })
}

/// Applies WAL records to the store and the Raft logs during recovery.
struct WalReplay<'a> {
    store: &'a Store,
    /// The ring that maps keys to partitions. `None` if the node has not joined a cluster yet, in
    /// which case it has no rows.
    ring: Option<Ring>,
    now: Moment,
    max_timestamp: Timestamp,
    group_logs: Mutex<GroupLogs>,
}

impl WalReplay<'_> {
    fn apply_wal_record(&mut self, lsn: Lsn, record: WalRecord) -> Result<(), ReplayError> {
        match record {
            WalRecord::Row(row) => {
                let placed = self.ring.as_ref().map(|ring| (ring.partition_of(&row.key), row));
                self.add_rows_to_store(lsn, placed.as_slice());
            }
            WalRecord::Rows(rows) => self.add_rows_to_store(lsn, &rows),
            WalRecord::Group(record) => self.group_logs.get_mut().apply_record(lsn, &record)?,
            WalRecord::DropKeyspace(keyspace) => {
                self.store.drop_keyspace(keyspace, self.now);
                self.add_rows_to_store(lsn, &[]);
            }
            WalRecord::DropPartition(keyspace, partition) => {
                self.store.drop_partition((keyspace, partition), self.now);
                self.add_rows_to_store(lsn, &[]);
            }
        }
        Ok(())
    }

    fn add_rows_to_store(&mut self, lsn: Lsn, rows: &[(PartitionId, Row)]) {
        let timestamps = rows.iter().map(|(_, row)| row.record.latest_timestamp());
        self.max_timestamp = timestamps.fold(self.max_timestamp, Timestamp::max);
        let rows = rows.iter().map(|(partition, row)| (*partition, row));
        self.store.publish_rows(lsn, rows, self.now);
    }
}

fn open_store(
    mut engine: Arc<dyn Engine>,
    cipher: Option<&Arc<Cipher>>,
) -> Result<Store, StoreError> {
    if let Some(cipher) = cipher.cloned() {
        engine = Arc::new(EncryptedEngine { engine, cipher });
    }
    let store = Store::new(engine)?;
    for keyspace in [KeyspaceId::DEFAULT, KeyspaceId::GROUP] {
        store.create_keyspace(keyspace)?;
    }
    Ok(store)
}

/// Returns a ring without members, which is enough to map keys to partitions.
fn empty_ring(cluster: &ClusterSettings) -> Result<Ring, StartError> {
    Ring::new(Epoch(0), cluster.partitions, cluster.replication.factor, &[])
        .map_err(|error| StartError::new("cannot build a ring from the cluster settings", &error))
}

/// Deletes files of the Raft log archive if the disk is short of space. Call this before opening the
/// storage engine, which may have to write.
pub(crate) fn trim_log_archive_if_disk_is_full(
    config: &Config,
    files: &Arc<dyn Files>,
    env: &dyn Env,
) -> Result<(), StartError> {
    if files.free_bytes().is_ok_and(|free| free < config.storage.disk_reserve_bytes) {
        open_log_archive(config, files, env)?;
    }
    Ok(())
}

/// Opens the Raft log archive and trims it, so that it leaves space for the writes of the startup.
fn open_log_archive(
    config: &Config,
    files: &Arc<dyn Files>,
    env: &dyn Env,
) -> Result<LogArchive, StartError> {
    let max_bytes = config.groups.max_archive_bytes;
    let max_age = config.groups.max_archive_age;
    let archive = LogArchive::open(Arc::clone(files), ArchiveLimits { max_bytes, max_age })
        .map_err(|error| StartError::new("cannot open the Raft log archive", &error))?;
    if let Ok(free) = files.free_bytes() {
        archive.set_free_space(free, config.storage.disk_reserve_bytes);
    }
    archive.trim(env.wall_ms());
    Ok(archive)
}

fn open_hint_log(files: &Arc<dyn Files>, health: &NodeHealth) -> Result<Arc<HintLog>, StartError> {
    let (hint_log, recovery) = HintLog::open(Arc::clone(files), HINT_SEGMENT_BYTES)
        .map_err(|error| StartError::new("cannot open the hint log", &error))?;
    for segment in recovery.corrupt_segments {
        health.add_operator_notice(
            Condition::HintsCorrupt,
            format!(
                "some hints (writes kept for unreachable nodes) are lost because hint segment \
             {segment} is corrupt; run `coterie repair` to synchronize the replicas"
            ),
        );
    }
    Ok(Arc::new(hint_log))
}

#[cfg(test)]
mod tests;
