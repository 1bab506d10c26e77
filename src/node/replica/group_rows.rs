//! Raft group state that is stored in rows: the position of the last applied log entry, and a
//! marker that is set while the group's rows do not form a consistent snapshot.

use std::collections::BTreeSet;

use coterie_core::shard::StoredValueError;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::types::{
    GroupId, Incarnation, Key, KeyspaceId, KeyspacePartition, MAX_SHARDS, PartitionId, Record, Row,
    Timestamp, Version,
};
use coterie_storage::group_log::GroupLogs;
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::{GroupRecord, WalRecord};

use crate::replica::value_budget::ValueBudgetExceeded;

/// The key of the row that marks a group's rows as inconsistent until a snapshot is installed.
const INSTALLING_KEY: &str = "installing";

/// An error from opening a Raft group, applying an entry or reading a row. No state was changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A row is not in the format that Raft groups write.
    #[error(transparent)]
    Stored(#[from] StoredValueError),
    /// The rows that store the Raft group's own state, such as its applied position, are invalid.
    #[error("the stored state of Raft group {group} is invalid: {detail}")]
    Rows { group: GroupId, detail: String },
    /// A required row is corrupt. `key` is the key of the first corrupt row that was found.
    #[error("the stored record of {key:?} in keyspace {} is corrupt", keyspace.0)]
    Corrupt { keyspace: KeyspaceId, key: Key },
    /// The row is not in memory and reading it may block on the disk, so the caller must prefetch
    /// it and try again.
    #[error("the row is not in memory and must be prefetched")]
    NeedsPrefetch,
    /// Reading the value for a client would exceed the node's memory budget.
    #[error(transparent)]
    OverBudget(#[from] ValueBudgetExceeded),
    /// The Raft log entry to apply does not directly follow the last applied entry.
    #[error("{detail}")]
    Entry { detail: String },
}

impl GroupError {
    pub(crate) fn is_corruption(&self) -> bool {
        match self {
            GroupError::Store(error) => error.is_corruption(),
            other => matches!(other, GroupError::Corrupt { .. }),
        }
    }
}

/// Returns the row that sets or clears a Raft group's "installing" marker. While the marker is set,
/// the group's rows are not a consistent snapshot and must not be served.
pub(crate) fn snapshot_install_marker_row(
    group: GroupId,
    timestamp: Timestamp,
    installing: bool,
) -> (PartitionId, Row) {
    let version = Version { timestamp, incarnation: Incarnation(0) };
    let value = installing.then(|| bytes::Bytes::from_static(b"1"));
    let (keyspace, partition) = group.marker_location();
    let record = Record::new(version, value);
    (partition, Row { keyspace, key: Key::from(INSTALLING_KEY), record })
}

pub(crate) fn is_installing_snapshot(group: GroupId, store: &Store) -> Result<bool, GroupError> {
    let marker = store.read_monotonic(group.marker_location(), &Key::from(INSTALLING_KEY))?;
    Ok(marker.is_some_and(|record| record.value.is_some()))
}

/// Returns a Raft group's applied state, or `None` if the store has none. The applied state records
/// how much of the group's log has been applied to the store.
pub(crate) fn read_applied_state(
    group: GroupId,
    store: &Store,
) -> Result<Option<AppliedState>, GroupError> {
    let key = AppliedState::row_key();
    let Some(record) = store.read_monotonic(group.state_location(), &key)? else {
        return Ok(None);
    };
    let row = Row { keyspace: KeyspaceId::GROUP, key, record };
    let applied = AppliedState::from_row(&row);
    applied.map_err(|error| GroupError::Rows { group, detail: error.to_string() })
}

/// Returns whether the store has any row at `location`, including a corrupt one.
pub(crate) fn has_rows(location: KeyspacePartition, store: &Store) -> Result<bool, StoreError> {
    let page = store.scan(location, None, 1)?;
    Ok(!page.rows.is_empty() || !page.corrupt_keys.is_empty())
}

/// Returns whether the store has an applied state or an install marker of the group. A replica
/// writes one of them with or before any other row.
pub(crate) fn has_state_rows(group: GroupId, store: &Store) -> Result<bool, StoreError> {
    Ok(has_rows(group.state_location(), store)? || has_rows(group.marker_location(), store)?)
}

/// Returns every location at which a replica of the group stores rows, with the install marker's
/// last.
pub(crate) fn all_locations(group: GroupId) -> [KeyspacePartition; 6] {
    [
        group.data_location(),
        group.elements_location(),
        group.sessions_location(),
        group.feed_location(),
        group.state_location(),
        group.marker_location(),
    ]
}

/// Returns the groups that have state rows in the store, including the system group. Blocks on the
/// disk.
///
/// Probes every possible shard of every keyspace, so that the result depends on neither the system
/// state nor the Raft logs, which may have been lost.
pub(crate) fn groups_with_state_rows(store: &Store) -> Result<BTreeSet<GroupId>, StoreError> {
    let mut groups = BTreeSet::new();
    for shard in (0..MAX_SHARDS as u16).map(PartitionId) {
        let (_, partition) = GroupId { shard, ..GroupId::SYSTEM }.state_location();
        for keyspace in store.keyspaces_in_partition(partition) {
            let group = GroupId::new(keyspace, shard);
            let is_possible = !keyspace.is_internal() || group == GroupId::SYSTEM;
            if is_possible && has_state_rows(group, store)? {
                groups.insert(group);
            }
        }
    }
    Ok(groups)
}

/// The rows that mark Raft groups as needing a snapshot, each with its group's partition.
type SnapshotInstallMarkerRows = Vec<(PartitionId, Row)>;

/// Builds the WAL records that remove all of this node's Raft replicas after data loss. Also
/// returns the "installing" marker rows that these records contain.
///
/// The markers keep the replacement replicas inactive until they have installed a snapshot.
pub(crate) fn build_replica_removal_records(
    logs: &GroupLogs,
    store: &Store,
    timestamp: Timestamp,
) -> Result<(Vec<WalRecord>, SnapshotInstallMarkerRows), GroupError> {
    let mut groups = groups_with_state_rows(store)?;
    groups.extend(logs.groups());
    let removed = logs.groups().filter_map(|group| {
        let replica = logs.get(group)?.replica;
        Some(WalRecord::Group(GroupRecord::for_removed_replica(group, replica)))
    });
    let markers: SnapshotInstallMarkerRows =
        groups.iter().map(|group| snapshot_install_marker_row(*group, timestamp, true)).collect();
    let mut records: Vec<WalRecord> = removed.collect();
    if !markers.is_empty() {
        records.push(WalRecord::Rows(markers.clone()));
    }
    Ok((records, markers))
}
