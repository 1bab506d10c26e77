//! Opens and recovers the parts of a node that do not depend on the cluster: identity, storage and
//! clock.

use std::sync::Arc;

use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::rollback::RunPosition;
use coterie_core::plant;
use coterie_core::types::{Incarnation, Lsn, MAX_ROW_BYTES, NodeId, Timestamp};
use coterie_storage::files::Files;
use coterie_storage::group_log::GroupLogs;
use coterie_storage::hint_log::HintLog;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::log_archive::{ArchiveLimits, LogArchive};
use coterie_storage::partition_set::PartitionSet;
use coterie_storage::quarantine::QUARANTINE_DIR;
use coterie_storage::wal::{self, Wal, WalError, WalRecord};
use parking_lot::Mutex;

use crate::config::live::LiveSettings;
use crate::config::{Config, MAX_CLOCK_OFFSET};
use crate::context::clock::Clock;
use crate::context::env::Env;
use crate::context::hangs::HangDetector;
use crate::context::health::NodeHealth;
use crate::context::hot_keys::HotKeySampler;
use crate::context::identity::IdentityStore;
use crate::context::memory::MemoryBudget;
use crate::context::pacing::BackgroundPacer;
use crate::context::start_error::StartError;
use crate::context::traces::Tracer;
use crate::replica::LocalNode;
use crate::replica::admission::AdmissionControl;
use crate::replica::bulk::BulkPath;
use crate::replica::committer::{Committer, DotGenerator, Logs};
use crate::replica::dropped_hints::DroppedHints;
pub use crate::replica::replay::NodeResources;
use crate::replica::replay::RowReplay;
use crate::replica::{rollback, salvage};
use crate::telemetry::Condition;

const HINT_SEGMENT_BYTES: u64 = 8 << 20;

impl LocalNode {
    /// Opens the node's storage and replays the WAL. Blocks on the disk.
    ///
    /// `certificate_id` is the node ID in the node's certificate, if it has one.
    pub(crate) fn open(
        config: &Config,
        resources: NodeResources,
        certificate_id: Option<NodeId>,
    ) -> Result<Arc<LocalNode>, StartError> {
        let mut identity =
            load_or_create_identity(&*resources.env, &*resources.files, certificate_id)?;
        rollback::check_declaration(config, &identity)?;
        let RecoveredState { replay, mut logs, loss } = recover(config, &resources, &mut identity)?;
        replay.store.start_counting_reads();
        let NodeResources { env, files, .. } = resources;
        rollback::apply_declaration(config, &mut identity, logs.group_logs.get_mut(), &*env);
        let health =
            Arc::new(NodeHealth::new(identity.incomplete.clone(), identity.has_suspect_rows));
        if let Some(loss) = loss {
            health.add_operator_notice(Condition::DataLost, loss);
        }
        let start = RunPosition { generation: identity.generation, lsn: logs.wal.last_lsn() };
        identity.rollback.runs.start_run(start);
        health.set_rolled_back(identity.rollback.has_old_rows);
        if let Some(evidence) = &identity.rollback.evidence {
            rollback::stop_serving(&health, evidence);
        }
        let hint_log = open_hint_log(&files, &health)?;
        let identity = IdentityStore::new(Arc::clone(&files), identity)
            .map_err(|error| StartError::new("cannot persist the node's identity", &error))?;
        let clock = Clock::new(Arc::clone(&env), replay.max_timestamp, MAX_CLOCK_OFFSET);
        let identity = Arc::new(identity);
        let clock = Arc::new(clock);
        let dot_generator = DotGenerator::new(Arc::clone(&env), Arc::clone(&clock), MAX_ROW_BYTES);
        let committer = Committer::new(
            Arc::clone(&env),
            config.storage,
            logs,
            replay.store,
            dot_generator,
            health,
        );
        *committer.changed_rows.lock() = replay.changed_rows;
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
            memory: Arc::new(MemoryBudget::for_node(config)),
            pacing: Arc::new(BackgroundPacer::new(Arc::clone(&env), Arc::clone(metrics))),
        };
        Ok(Arc::new(LocalNode {
            bulk: BulkPath::new(&committer, &identity),
            live,
            tracer: Tracer::open(config, identity.node_id(), &env, metrics)?,
            identity,
            health: Arc::clone(health),
            hangs: Arc::new(HangDetector::new()),
            clock,
            store: Arc::clone(store),
            admission,
            has_unsaved_files: false.into(),
            hint_log,
            dropped_hints: DroppedHints::new(metrics.hints_expired.clone()),
            space_pressure: Mutex::default(),
            meters: Arc::default(),
            quotas: Arc::default(),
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
        bootstrap_voters: 0,
        is_bootstrap_node: false,
        members: MemberSet::default(),
        clock_floor: Timestamp::default(),
        reap_fence: Timestamp::default(),
        rollback: Default::default(),
        checkpoint_lsn: Lsn(0),
        incomplete: PartitionSet::default(),
        has_suspect_rows: false,
        salvage_generation: 0,
        has_unlogged_rows: false,
        reported_epoch: Default::default(),
        encrypted: files.cipher().is_some(),
        certified: false,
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

/// The state recovered from the engine and the WAL.
struct RecoveredState {
    replay: RowReplay,
    logs: Logs,
    /// Describes the loss of data that recovery has found, if any.
    loss: Option<String>,
}

/// Replays the WAL, after salvaging it if it is corrupt.
fn recover(
    config: &Config,
    resources: &NodeResources,
    identity: &mut NodeIdentity,
) -> Result<RecoveredState, StartError> {
    let NodeResources { env, files, .. } = resources;
    let archive = open_log_archive(config, files, &**env)?;
    let mut replay = RowReplay::new(&config.storage, resources, identity)?;
    let mut replayed = replay_wal(config, resources, identity, &mut replay, &archive);
    let mut loss = None;
    if let Err(error @ WalError::Corrupt { .. }) = &replayed {
        drop(replay);
        salvage::salvage_wal(config, resources, identity, &error.to_string())?;
        salvage::log_quarantine(&config.data_dir.join(QUARANTINE_DIR));
        loss = Some(format!(
            "{error}; its intact records were kept; a shard without another intact replica may \
             have lost its latest writes"
        ));
        replay = RowReplay::new(&config.storage, resources, identity)?;
        replayed = replay_wal(config, resources, identity, &mut replay, &archive);
    }
    let ReplayedWal { wal, mut group_logs, first_lsn } =
        replayed.map_err(|error| StartError::new("cannot recover the write-ahead log", &error))?;
    let applied = replay.store.applied_lsn();
    // No replay restores the unlogged rows of a checkpoint that the engine has lost.
    let lacks_unlogged_rows = identity.has_unlogged_rows && applied < identity.checkpoint_lsn;
    plant!(WalReplacesUnloggedRows, let lacks_unlogged_rows = false);
    if lacks_unlogged_rows || (applied == Lsn(0) && first_lsn > Lsn(1)) {
        let cause = "the files of the storage engine are missing or outdated";
        salvage::record_loss(config, &**files, identity, &PartitionSet::all(), cause)?;
        loss = Some(cause.to_owned());
    }
    if identity.has_suspect_rows {
        identity.salvage_generation = identity.generation;
        let logs = group_logs.get_mut();
        salvage::mark_suspect_rows(&mut replay, identity, logs, wal.last_lsn(), env.now())
            .map_err(|error| StartError::new("cannot store the salvaged rows", &error))?;
    }
    Ok(RecoveredState { replay, logs: Logs { wal, group_logs, archive }, loss })
}

/// An open WAL, and the Raft logs in it.
struct ReplayedWal {
    wal: Wal,
    group_logs: Mutex<GroupLogs>,
    /// The LSN of the oldest record.
    first_lsn: Lsn,
}

/// Opens the WAL, and adds the rows that the storage engine lacks to `replay`.
fn replay_wal(
    config: &Config,
    resources: &NodeResources,
    identity: &NodeIdentity,
    replay: &mut RowReplay,
    archive: &LogArchive,
) -> Result<ReplayedWal, WalError> {
    let files = &resources.files;
    let missing = |segment| WalError::Corrupt {
        segment,
        offset: 0,
        reason: "a segment file is missing".to_owned(),
    };
    if identity.cluster.is_some() && wal::list_segments(&**files)?.is_empty() {
        return Err(missing(1));
    }
    let applied = replay.store.applied_lsn();
    if identity.has_suspect_rows {
        wal::read_intact_records(&**files, &mut |lsn, record| {
            if lsn <= applied {
                replay.apply(lsn, record, &|location| salvage::is_suspect(identity, location));
            }
        })?;
    }
    let mut group_logs = Mutex::new(GroupLogs::new_for_recovery());
    let now_ms = resources.env.wall_ms();
    let mut apply = |lsn, record| {
        archive.append_if_due(&group_logs, now_ms);
        match record {
            WalRecord::Group(record) => group_logs.get_mut().apply_record(lsn, &record)?,
            record => replay.apply(lsn, record, &|_| true),
        }
        Ok(())
    };
    let segment_bytes = config.storage.wal_segment_bytes;
    let (wal, recovery) = Wal::open(Arc::clone(files), segment_bytes, applied, &mut apply)?;
    // The node deletes a segment only after a checkpoint, and after it has rewritten the Raft state
    // in it. Otherwise, the segment was lost.
    let is_truncation_recorded = recovery.first_lsn.0 <= identity.checkpoint_lsn.max(applied).0 + 1;
    if group_logs.get_mut().finish_recovery().is_err() || !is_truncation_recorded {
        return Err(missing(recovery.first_segment.saturating_sub(1)));
    }
    tracing::debug!(?recovery, "recovered the write-ahead log");
    // The WAL may end with records that contain no rows. The next checkpoint must cover them too.
    replay.publish(wal.last_lsn(), &[]);
    Ok(ReplayedWal { wal, group_logs, first_lsn: recovery.first_lsn })
}

/// Deletes the spare WAL segment, and files of the Raft log archive if the disk is short of space.
/// Call this before opening the storage engine, which may have to write.
pub(crate) fn free_space_for_startup(
    config: &Config,
    files: &Arc<dyn Files>,
    env: &dyn Env,
) -> Result<(), StartError> {
    if files.free_bytes().is_ok_and(|free| free < config.storage.disk_reserve_bytes) {
        open_log_archive(config, files, env)?;
    }
    wal::remove_spare_segments(&**files)
        .map_err(|error| StartError::new("cannot recover the write-ahead log", &error))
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
        archive.set_free_space(free, config.storage.disk_reserve_bytes.saturating_mul(2));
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
             {segment} is corrupt; anti-entropy copies those that an owner has stored"
            ),
        );
    }
    Ok(Arc::new(hint_log))
}

#[cfg(test)]
mod tests;
