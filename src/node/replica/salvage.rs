//! Keeps what is readable in a corrupt data directory, and records what must be fetched again.
//!
//! * A corrupt **engine** loses rows in some partitions. The Raft logs and votes are unaffected.
//! * A corrupt **WAL** may lose any recent row, entry or vote, as a rollback does. The node's Raft
//!   replicas are therefore frozen.
//!
//! In both cases, the remaining rows of the affected partitions are *suspect*, because a lost change
//! exposes an older version. They are not served until they have been checked: those of a shard
//! against its digest, and those of a quorum keyspace [against another
//! owner](crate::quorum::old_rows). The loss is always recorded in the identity before its evidence
//! is removed. See `docs/internals/disk-faults.md`.
//!
//! The unit of loss is a WAL commit, a page of about 16 rows in sled, or a block of about 4 KiB in
//! the LSM engine, where one sector can hold several compressed blocks. Rarely, a root page of sled
//! costs the node's copy of a keyspace. Until an LSM engine of 0.1.0-rc.1 is converted, an outdated
//! manifest costs the node its newer tables.
//!
//! If the salvage of an engine fails at startup, the node deletes the log archive and the spare
//! hints, and tries again. Other LSM trees are left to the scrub, unless several are corrupt, an
//! earlier quarantine exists, or the engine watermark is lost.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use coterie_core::plant;
use coterie_core::quorum::feed::log::log_location;
use coterie_core::raft::entry::HardState;
use coterie_core::ring::partition_ids;
use coterie_core::types::{GroupId, KeyspacePartition, Lsn, Moment, NodeId, Timestamp};
use coterie_storage::engine::{Engine, EngineError};
use coterie_storage::engine_dir::EngineDir;
use coterie_storage::files::Files;
use coterie_storage::group_log::{GroupLogs, StoredLog};
use coterie_storage::hint_log::HintLog;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::log_archive::ARCHIVE_DIR;
use coterie_storage::partition_set::PartitionSet;
use coterie_storage::store::{Store, due_index_location, due_index_locations};
use coterie_storage::wal::{self, GroupChange, GroupRecord, Wal, WalRecord};

use crate::config::Config;
use crate::context::start_error::StartError;
use crate::replica::group_rows::{
    GroupError, RowsMarker, all_locations, groups_with_state_rows, log_start_of,
    read_applied_state, system_rows_record,
};
use crate::replica::replay::{NodeResources, RowReplay};
use crate::replica::rollback;

/// Opens the storage engine, after salvaging it if it is corrupt. Also returns a description of the
/// corruption, if there was any.
pub(crate) fn open_or_salvage_engine(
    config: &Config,
    files: &Arc<dyn Files>,
    dir: &EngineDir,
) -> Result<(Arc<dyn Engine>, Option<String>), StartError> {
    let open_error = |error| StartError::new("cannot open the storage engine", &error);
    let mut cause = match dir.open() {
        Err(error @ EngineError::Corrupt { .. }) => format!("the {error}"),
        opened => return Ok((opened.map_err(open_error)?, None)),
    };
    tracing::error!("{cause}; copying its intact rows");
    let failed = |error: &dyn Error| StartError::new("cannot salvage the storage engine", error);
    let mut has_lost_rows = false;
    for part in dir.find_corrupt_parts().map_err(|error| failed(&error))? {
        let salvaged = match dir.salvage(&part) {
            // The usual cause is a lack of space for the copy.
            Err(_) if delete_spare_files(files).map_err(|error| failed(&*error))? => {
                dir.salvage(&part)
            }
            salvaged => salvaged,
        };
        let salvaged = salvaged.map_err(|error| failed(&error))?;
        if let Some(mut identity) = NodeIdentity::load(&**files).map_err(|error| failed(&error))? {
            record_loss(config, &**files, &mut identity, &salvaged.lost, &cause)?;
        }
        if let Some(quarantine) = salvaged.install().map_err(|error| failed(&error))? {
            log_quarantine(&quarantine);
            has_lost_rows = true;
        }
    }
    cause += if has_lost_rows { "; its intact rows were kept" } else { "; all keys were intact" };
    Ok((dir.open().map_err(open_error)?, Some(cause)))
}

/// Logs where corrupt files were moved. The notice in the node's status must not name the directory,
/// because the notice remains after the directory is deleted.
pub(super) fn log_quarantine(dir: &Path) {
    tracing::warn!("moved the corrupt files to {}", dir.display());
}

/// Deletes the Raft log archive and the spare hints. Returns whether there were any.
fn delete_spare_files(files: &Arc<dyn Files>) -> Result<bool, Box<dyn Error>> {
    let archived = files.list(ARCHIVE_DIR)?;
    archived.iter().try_for_each(|name| files.remove(&format!("{ARCHIVE_DIR}/{name}")))?;
    let (hint_log, _) = HintLog::open(Arc::clone(files), u64::MAX)?;
    let hints = hint_log.release_space(u64::MAX, 0)?;
    Ok(!hints.is_empty() || !archived.is_empty())
}

/// Durably records that rows in the partitions `lost` may be missing or outdated.
///
/// # Errors
/// Fails if the node has no peer to copy from, unless the operator has passed `--salvage`.
pub(super) fn record_loss(
    config: &Config,
    files: &dyn Files,
    identity: &mut NodeIdentity,
    lost: &PartitionSet,
    cause: &str,
) -> Result<(), StartError> {
    if lost.is_empty() || identity.cluster.is_none() {
        return Ok(());
    }
    let is_alone = identity.members.iter().all(|(member, _)| member == identity.node_id);
    if is_alone && lost.has_user_data() && !config.salvage {
        let remedy = "no other node has a copy, so no data was changed. Restore the files or a \
                      backup, or start with --salvage to keep what is intact; `coterie status` then \
                      lists what is affected";
        return Err(StartError { needs_operator: true, ..StartError::with_message(cause, remedy) });
    }
    identity.incomplete.insert_all(lost);
    identity.has_suspect_rows = true;
    identity.store(files).map_err(|error| StartError::new("cannot record a loss of data", &error))
}

/// Returns whether a partition has lost rows that have not been reviewed. All of its records in the
/// WAL are then replayed, even those that the engine has applied.
pub(super) fn is_suspect(identity: &NodeIdentity, location: KeyspacePartition) -> bool {
    identity.has_suspect_rows && identity.incomplete.contains(location)
}

/// Marks the shards and drops the journal logs and due indexes that have suspect rows, and flushes
/// the store. `replay` must have received the whole WAL, which ends at `last_lsn`.
///
/// The system group needs neither, because the WAL always has its current rows.
pub(super) fn mark_suspect_rows(
    replay: &mut RowReplay,
    identity: &mut NodeIdentity,
    logs: &GroupLogs,
    last_lsn: Lsn,
    now: Moment,
) -> Result<(), GroupError> {
    // This creates the keyspaces that were only in the WAL.
    replay.store.flush_and_checkpoint()?;
    let mut groups = groups_with_state_rows(&replay.store)?;
    groups.extend(logs.groups());
    for keyspace in replay.store.keyspaces() {
        let is_strong = groups.iter().any(|group| group.keyspace == keyspace);
        if !is_strong && is_suspect(identity, log_location(keyspace)) {
            replay.store.drop_partition(log_location(keyspace), now);
        }
        // A section may lack entries, or a lost change may have exposed a row that has none.
        let partitions = identity.cluster.as_ref().map_or(0, |cluster| cluster.partitions);
        let locations = partition_ids(partitions).map(|partition| (keyspace, partition));
        let mut sections: BTreeSet<KeyspacePartition> =
            locations.filter(|it| is_suspect(identity, *it)).map(due_index_location).collect();
        sections.extend(due_index_locations(keyspace).filter(|it| is_suspect(identity, *it)));
        for section in sections {
            replay.store.drop_due_index_section(section)?;
        }
    }
    groups.remove(&GroupId::SYSTEM);
    plant!(SuspectReplicaServes, groups.clear());
    let mut markers = Vec::new();
    for group in groups {
        if all_locations(group).into_iter().any(|location| is_suspect(identity, location))
            && RowsMarker::read(group, &replay.store)? == RowsMarker::Usable
        {
            let newest = RowsMarker::stored_at(group, &replay.store)?.max(replay.max_timestamp);
            markers.push(RowsMarker::Suspect.to_row(group, Timestamp(newest.0 + 1)));
        }
    }
    replay.publish(last_lsn, &markers);
    identity.clock_floor = replay.max_timestamp;
    replay.store.flush_and_checkpoint()?;
    Ok(())
}

/// Flushes the intact rows of a corrupt WAL to the engine, and replaces the WAL with one that has
/// the intact part of each Raft log.
pub(super) fn salvage_wal(
    config: &Config,
    resources: &NodeResources,
    identity: &mut NodeIdentity,
    cause: &str,
) -> Result<(), StartError> {
    let failed = |error: &dyn Error| StartError::new("cannot salvage the write-ahead log", error);
    let files = &resources.files;
    let replay = RowReplay::new(&config.storage, resources, identity)?;
    let mut salvage = WalSalvage {
        groups: groups_with_state_rows(&replay.store).map_err(|error| failed(&error))?,
        replay,
        logs: GroupLogs::new_for_recovery(),
        last_lsn: None,
        resumed_logs: None,
        has_lost_rows: false,
    };
    wal::read_intact_records(&**files, &mut |lsn, record| {
        salvage.add_record(identity, lsn, record)
    })
    .map_err(|error| failed(&error))?;
    let WalSalvage { mut replay, logs, groups, last_lsn, .. } = salvage;
    let last_lsn = last_lsn.unwrap_or_default().max(replay.store.applied_lsn());
    replay.publish(last_lsn, &[]);

    let mut records = vec![system_rows_record(&replay.store).map_err(|error| failed(&error))?];
    for group in groups {
        let log = log_for_stored_rows(group, logs.get(group), &replay.store, identity.node_id);
        let Some(log) = log.map_err(|error| failed(&error))? else { continue };
        identity.rollback.frozen_replicas.insert(log.replica);
        records.extend(to_wal_records(group, log));
    }
    if identity.cluster.is_some() {
        rollback::start_new_incarnation(identity, &*resources.env);
    }
    identity.clock_floor = replay.max_timestamp;
    identity.checkpoint_lsn = last_lsn;
    record_loss(config, &**files, identity, &PartitionSet::all(), cause)?;
    replay.store.flush_and_checkpoint().map_err(|error| failed(&error))?;
    Wal::replace(files, config.storage.wal_segment_bytes, Lsn(last_lsn.0 + 1), &records)
        .map_err(|error| failed(&error))
}

/// Collects the usable records of a WAL that has gaps.
struct WalSalvage {
    replay: RowReplay,
    logs: GroupLogs,
    /// The groups that have rows or log records.
    groups: BTreeSet<GroupId>,
    last_lsn: Option<Lsn>,
    /// The groups that lost no entry in the latest gap, or `None` before the first gap.
    resumed_logs: Option<BTreeSet<GroupId>>,
    /// Whether a gap includes records that the engine has not applied.
    has_lost_rows: bool,
}

impl WalSalvage {
    fn add_record(&mut self, identity: &NodeIdentity, lsn: Lsn, record: WalRecord) {
        let applied = self.replay.store.applied_lsn();
        let previous = self.last_lsn.replace(lsn);
        if previous.is_some_and(|previous| lsn.0 > previous.0 + 1) {
            self.resumed_logs = Some(BTreeSet::new());
        }
        self.has_lost_rows |= lsn.0 > previous.unwrap_or_default().max(applied).0 + 1;
        if let WalRecord::Group(record) = &record {
            return self.add_log_record(lsn, record);
        }
        // The rows of quorum keyspaces are independent of each other. Those of a Raft group are
        // consistent only up to the first loss, and the rest are derived from its log again.
        let is_usable = |(keyspace, _): KeyspacePartition| {
            !self.has_lost_rows || !self.groups.iter().any(|group| group.keyspace == keyspace)
        };
        let is_wanted = |at| is_usable(at) && (lsn > applied || is_suspect(identity, at));
        self.replay.apply(lsn, record, &is_wanted);
    }

    fn add_log_record(&mut self, lsn: Lsn, record: &GroupRecord) {
        self.groups.insert(record.group);
        if let Some(resumed) = &mut self.resumed_logs {
            let last = self.logs.get(record.group).map(StoredLog::last_position);
            let is_resumed = match &record.change {
                GroupChange::Base { .. } | GroupChange::Removed => true,
                // The gap may have overwritten entries, unless the log continues in the same term.
                GroupChange::Entries(entries) => {
                    last.zip(entries.first()).is_some_and(|(last, next)| {
                        next.term == last.term && next.index == last.index.next()
                    })
                }
                _ => false,
            };
            if is_resumed {
                resumed.insert(record.group);
            }
            if !resumed.contains(&record.group) {
                return;
            }
        }
        let _ignored_if_inconsistent = self.logs.apply_record(lsn, record);
    }
}

/// Returns the `salvaged` log if it continues from the group's stored rows, and otherwise an empty
/// log that does. Returns `None` if this node has no replica.
fn log_for_stored_rows(
    group: GroupId,
    salvaged: Option<&StoredLog>,
    store: &Store,
    local_id: NodeId,
) -> Result<Option<StoredLog>, GroupError> {
    let Some(applied) = read_applied_state(group, store)? else { return Ok(salvaged.cloned()) };
    if salvaged.and_then(|log| log.position_at(applied.position.index)) == Some(applied.position) {
        return Ok(salvaged.cloned());
    }
    let member = applied.membership.nodes.iter().rfind(|(_, node)| **node == local_id);
    let replica = member.map(|(replica, _)| *replica).or(salvaged.map(|log| log.replica));
    Ok(replica.map(|replica| StoredLog {
        replica,
        hard_state: HardState::default(),
        start: log_start_of(&applied),
        entries: Vec::new(),
    }))
}

fn to_wal_records(group: GroupId, mut log: StoredLog) -> impl Iterator<Item = WalRecord> {
    log.hard_state.term = log.hard_state.term.max(log.last_position().term);
    let StoredLog { replica, hard_state, start, entries } = log;
    let changes = entries.into_iter().map(|entry| GroupChange::Entries(vec![entry]));
    std::iter::once(GroupRecord::for_new_replica(group, replica, hard_state, start))
        .chain(changes.map(move |change| GroupRecord { group, replica, change }))
        .map(WalRecord::Group)
}
