//! State of a Raft group that its rows on this node show: how far they have come, and whether they
//! are of one moment.

use std::collections::BTreeSet;

use crate::node::replica::held_values::Full;
use crate::protocol::group::StoredError;
use crate::protocol::group::stored::AppliedState;
use crate::protocol::system::placing::partition_ids;
use crate::storage::group_log::GroupLogs;
use crate::storage::store::{Store, StoreError};
use crate::storage::wal::{GroupRecord, LogRecord};
use crate::types::{
    GroupId, Incarnation, Key, KeyspaceId, PartitionId, Record, Row, Timestamp, Version,
};

/// The row that marks a table of no single moment.
const MARK: &str = "installing";

/// Why a group cannot be opened, apply an entry, or read a row. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The row is none that a group writes.
    #[error(transparent)]
    Stored(#[from] StoredError),
    /// The table holds for the group what no program wrote.
    #[error("the rows of group {group} cannot be read: {detail}")]
    Rows { group: GroupId, detail: String },
    /// Rows that are needed are damaged, the one of this key first.
    #[error("the stored record of {key:?} in keyspace {} is corrupt", keyspace.0)]
    Damaged { keyspace: KeyspaceId, key: Key },
    /// Reading it may wait for the disk: it has to be fetched first.
    #[error("a row has to be fetched first")]
    Behind,
    /// A value was read for a client, and there is no room for it.
    #[error(transparent)]
    Full(#[from] Full),
    /// The entry does not follow what was applied.
    #[error("{detail}")]
    Entry { detail: String },
}

impl GroupError {
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            GroupError::Store(error) => error.is_damage(),
            other => matches!(other, GroupError::Damaged { .. }),
        }
    }
}

/// The row that says whether the table is of no single moment.
pub(crate) fn mark(stamp: Timestamp, installing: bool) -> Row {
    let version = Version { timestamp: stamp, incarnation: Incarnation(0) };
    let value = installing.then(|| bytes::Bytes::from_static(b"1"));
    Row { keyspace: KeyspaceId::GROUP, key: Key::from(MARK), record: Record::new(version, value) }
}

pub(crate) fn is_marked(group: GroupId, store: &Store) -> Result<bool, GroupError> {
    let mark = store.read_rising((KeyspaceId::GROUP, group.partition()), &Key::from(MARK))?;
    Ok(mark.is_some_and(|record| record.value.is_some()))
}

/// How far a group's rows have come; `None` for a group that has none.
pub(crate) fn applied(group: GroupId, store: &Store) -> Result<Option<AppliedState>, GroupError> {
    let key = AppliedState::key();
    let Some(record) = store.read_rising((KeyspaceId::GROUP, group.partition()), &key)? else {
        return Ok(None);
    };
    let row = Row { keyspace: KeyspaceId::GROUP, key, record };
    let applied = AppliedState::from_row(&row);
    applied.map_err(|error| GroupError::Rows { group, detail: error.to_string() })
}

/// Rows that mark tables of no single moment, with where they lie.
type Marks = Vec<(PartitionId, Row)>;

/// Records that give up every replica whose rows are lost, and the marks among these records. The
/// marks keep the replicas that take their places from doing anything before a snapshot is in
/// place.
pub(crate) fn give_up(
    logs: &GroupLogs,
    store: &Store,
    partitions: u32,
    stamp: Timestamp,
) -> Result<(Vec<LogRecord>, Marks), GroupError> {
    let mut groups: BTreeSet<GroupId> = logs.groups().collect();
    for group in partition_ids(partitions).map(GroupId::of).chain([GroupId::SYSTEM]) {
        if applied(group, store)?.is_some() {
            groups.insert(group);
        }
    }
    let removed = logs.groups().filter_map(|group| {
        let replica = logs.restored(group)?.replica;
        Some(LogRecord::Group(GroupRecord::removed(group, replica)))
    });
    let marks: Marks = groups.iter().map(|group| (group.partition(), mark(stamp, true))).collect();
    let mut records: Vec<LogRecord> = removed.collect();
    if !marks.is_empty() {
        records.push(LogRecord::Rows(marks.clone()));
    }
    Ok((records, marks))
}
