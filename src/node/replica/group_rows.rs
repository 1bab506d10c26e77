//! Raft group state that is stored in rows: the position of the last applied log entry, and a
//! marker that is set while the group's rows do not form a consistent snapshot.

use std::collections::BTreeSet;

use coterie_core::raft::entry::LogStart;
use coterie_core::shard::StoredValueError;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::types::{
    GroupId, Incarnation, Key, KeyspaceId, KeyspacePartition, MAX_SHARDS, PartitionId, Row,
    RowData, Timestamp, Version,
};
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::WalRecord;

use crate::context::memory::ValueBudgetExceeded;

/// The key of the row that stores a [`RowsMarker`].
const MARKER_KEY: &str = "installing";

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

/// Whether a replica's stored rows may be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowsMarker {
    Usable,
    /// The rows are inconsistent until a snapshot has been installed.
    Installing,
    /// The rows were salvaged from corrupt files, and must first pass verification.
    Suspect,
}

impl RowsMarker {
    pub(crate) fn read(group: GroupId, store: &Store) -> Result<RowsMarker, GroupError> {
        let marker = store.read_monotonic(group.marker_location(), &Key::from(MARKER_KEY))?;
        Ok(match marker.and_then(|record| record.value).as_deref() {
            None => RowsMarker::Usable,
            Some(b"?") => RowsMarker::Suspect,
            Some(_) => RowsMarker::Installing,
        })
    }

    /// Returns the timestamp that a new marker must exceed to replace the stored one.
    pub(crate) fn stored_at(group: GroupId, store: &Store) -> Result<Timestamp, GroupError> {
        let marker = store.read_monotonic(group.marker_location(), &Key::from(MARKER_KEY))?;
        Ok(marker.map(|record| record.version.timestamp).unwrap_or_default())
    }

    pub(crate) fn to_row(self, group: GroupId, timestamp: Timestamp) -> (PartitionId, Row) {
        let value = match self {
            RowsMarker::Usable => None,
            RowsMarker::Installing => Some("1".into()),
            RowsMarker::Suspect => Some("?".into()),
        };
        let record = RowData::new(Version { timestamp, incarnation: Incarnation(0) }, value);
        let (keyspace, partition) = group.marker_location();
        (partition, Row { keyspace, key: Key::from(MARKER_KEY), record })
    }

    pub(crate) fn to_wal_record(self, group: GroupId, timestamp: Timestamp) -> WalRecord {
        WalRecord::Rows(vec![self.to_row(group, timestamp)])
    }
}

/// Returns the start of a Raft log that has been compacted through the last entry in `applied`:
/// that entry's position and the membership at that point.
pub(crate) fn log_start_of(applied: &AppliedState) -> LogStart {
    LogStart {
        position: applied.position,
        membership: applied.membership.clone(),
        membership_index: applied.membership_index,
    }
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

/// Returns a WAL record with all rows of the system group.
///
/// The WAL always keeps a copy of them. Without the definitions of the keyspaces, one corrupt row
/// in the engine would make all others useless.
pub(crate) fn system_rows_record(store: &Store) -> Result<WalRecord, StoreError> {
    let mut rows = Vec::new();
    for location in [GroupId::SYSTEM.state_location(), GroupId::SYSTEM.marker_location()] {
        let (keyspace, partition) = location;
        let stored = store.scan(location, None, usize::MAX)?.rows.into_iter();
        rows.extend(stored.map(|(key, record)| (partition, Row { keyspace, key, record })));
    }
    Ok(WalRecord::Rows(rows))
}
