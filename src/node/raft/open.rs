//! The state that a node's groups begin with: from its log and table after a restart, or from
//! nothing.

use crate::node::raft::group::{Beginning, start_of, without_log};
use crate::node::raft::machine::{GroupMachine, SystemMachine};
use crate::node::raft::overlay::Overlay;
use crate::node::replica::group_rows::{GroupError, applied, is_marked};
use crate::protocol::group::ends::Ends;
use crate::protocol::group::sessions::Session;
use crate::protocol::group::stored::AppliedState;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::entry::{Entry, HardState, LogPosition, Payload, Restored};
use crate::protocol::raft::membership::Membership;
use crate::protocol::system::SystemState;
use crate::storage::group_log::{GroupLogs, StoredLog};
use crate::storage::store::Store;
use crate::storage::wal::{GroupRecord, LogRecord};
use crate::types::{GroupId, KeyspaceId, LogIndex, Place, ReplicaId, Revision, Row, Term};

/// Bytes of sessions read at once.
const PAGE_BYTES: usize = 256 * 1024;

/// The groups that the log knows, as they were, and the records that remove those whose replica
/// here is given up.
///
/// Those whose rows are lost are not opened: for each there is a record that removes it.
pub(crate) fn open(
    logs: &GroupLogs,
    store: &Store,
) -> Result<(Vec<Beginning>, Vec<GroupRecord>), GroupError> {
    let mut opened = Vec::new();
    let mut removed = Vec::new();
    for group in logs.groups() {
        let Some(log) = logs.restored(group) else { continue };
        let replica = log.replica;
        match open_group(group, log, store)? {
            Some(beginning) => opened.push(beginning),
            None => removed.push(GroupRecord::removed(group, replica)),
        }
    }
    Ok((opened, removed))
}

fn open_group(
    group: GroupId,
    log: &StoredLog,
    store: &Store,
) -> Result<Option<Beginning>, GroupError> {
    let StoredLog { replica, mut hard_state, start, entries } = log.clone();
    if planted(Planted::ForgetVoteOnRestart) {
        hard_state = HardState { commit: hard_state.commit, ..HardState::default() };
    }
    let applied = applied(group, store)?;
    let applied = applied.unwrap_or_else(|| AppliedState::founding(start.membership.clone()));
    if applied.position.index < start.position.index {
        // The rows are lost with the engine: what this replica voted for it no longer knows whole.
        tracing::warn!(%group, %replica, "the rows of a group are lost; its replica is given up");
        return Ok(None);
    }
    let last = entries.last().map_or(start.position.index, |entry| entry.index);
    // Somebody else must have the rows that are damaged here.
    let has_others = has_others(replica, [&start.membership, &applied.membership], &entries);
    let mut restored = Restored { hard_state, start, entries, applied: applied.position.index };
    if applied.position.index > last {
        restored.start = start_of(&applied);
        restored.entries.clear();
    }
    let installing = is_marked(group, store)?;
    begin((group, replica), restored, (applied, installing), has_others, store).map(Some)
}

/// A replica with the rows that are here. One whose sessions are damaged waits for a snapshot, if
/// the group `has_others` that can send it one.
fn begin(
    (id, replica): (GroupId, ReplicaId),
    restored: Restored,
    (applied, mut installing): (AppliedState, bool),
    has_others: bool,
    store: &Store,
) -> Result<Beginning, GroupError> {
    let overlay = Overlay::new(applied.revision);
    let machine = match load_machine(id, applied.clone(), store) {
        Err(error) if id != GroupId::SYSTEM && error.is_damage() && has_others => {
            tracing::error!(group = %id, %error, "a replica waits for a snapshot");
            installing = true;
            GroupMachine::strong(applied, Vec::new())
        }
        loaded => loaded?,
    };
    let ends = Ends::default();
    Ok(Beginning { id, replica, restored, machine, overlay, ends, installing })
}

/// Whether a group has other voters, by what its log began with, what was applied, or what follows.
fn has_others(replica: ReplicaId, known: [&Membership; 2], entries: &[Entry]) -> bool {
    let changed = entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Membership(membership) => Some(membership),
        _ => None,
    });
    let mut voters = known.into_iter().chain(changed).flat_map(|it| it.voters.iter());
    voters.any(|voter| *voter != replica)
}

pub(crate) fn load_machine(
    group: GroupId,
    applied: AppliedState,
    store: &Store,
) -> Result<GroupMachine, GroupError> {
    if group == GroupId::SYSTEM {
        let machine = SystemMachine::new(system_state(store)?, applied);
        return Ok(GroupMachine::System(Box::new(machine)));
    }
    Ok(GroupMachine::strong(applied, sessions(group, store)?))
}

pub(crate) fn system_state(store: &Store) -> Result<Option<SystemState>, GroupError> {
    let group = GroupId::SYSTEM;
    let place = (KeyspaceId::GROUP, group.partition());
    let record = store.read_rising(place, &SystemMachine::state_key())?;
    SystemMachine::read_state(record.as_ref())
        .map_err(|error| GroupError::Rows { group, detail: error.to_string() })
}

/// A replica without a log. It begins with what an earlier replica of the group left here in rows,
/// which is the state at one of the group's entries, or with nothing but its founders.
pub(crate) fn new_group(
    group: GroupId,
    replica: ReplicaId,
    founders: Membership,
    store: &Store,
) -> Result<Beginning, GroupError> {
    let installing = is_marked(group, store)?;
    let held = if installing { None } else { applied(group, store)? };
    let applied = held.unwrap_or_else(|| AppliedState::founding(founders));
    begin((group, replica), without_log(&applied), (applied, installing), true, store)
}

/// The system group of a new cluster, and what must be durable before it begins.
pub(crate) fn found_system(state: SystemState) -> (Beginning, Vec<LogRecord>) {
    let founding = state.founding_target().expect("invariant: the founder is the only member");
    let replica = *founding.voters.keys().next().expect("invariant: a founder votes");
    let group = GroupId::SYSTEM;
    let first = LogIndex(1);
    let position = LogPosition { index: first, term: Term(1) };
    // The state counts as what the first entry came to, so that every other replica begins with a
    // snapshot.
    let applied = AppliedState {
        position,
        revision: Revision(first.0),
        membership: Membership::founding(founding.voters),
        membership_index: first,
        ..AppliedState::default()
    };
    let hard_state = HardState { term: Term(1), voted_for: Some(replica), commit: first };
    let restored = Restored { hard_state, ..without_log(&applied) };
    let overlay = Overlay::new(applied.revision);
    let machine = GroupMachine::System(Box::new(SystemMachine::new(Some(state), applied)));
    let partition = group.partition();
    let rows = machine.own_rows().into_iter().map(|row| (partition, row)).collect();
    let id = group;
    let ends = Ends::default();
    let installing = false;
    let beginning = Beginning { id, replica, restored, machine, overlay, ends, installing };
    let records = vec![start_record(&beginning), LogRecord::Rows(rows)];
    (beginning, records)
}

/// The record with which the log of a new replica begins.
pub(crate) fn start_record(beginning: &Beginning) -> LogRecord {
    let Restored { hard_state, start, .. } = &beginning.restored;
    let group = beginning.id;
    let replica = beginning.replica;
    LogRecord::Group(GroupRecord::founding(group, replica, *hard_state, start.clone()))
}

pub(crate) fn has_rows_above(
    revision: Revision,
    place: Place,
    store: &Store,
) -> Result<bool, GroupError> {
    let mut after = None;
    loop {
        let page = store.scan(place, after.as_ref(), PAGE_BYTES)?;
        if page.rows.iter().any(|(_, record)| record.version > revision.into()) {
            return Ok(true);
        }
        after = page.rows.last().map(|(key, _)| key.clone());
        if page.done || after.is_none() {
            return Ok(false);
        }
    }
}

fn sessions(group: GroupId, store: &Store) -> Result<Vec<Session>, GroupError> {
    let place = (KeyspaceId::SESSIONS, group.partition());
    let mut sessions = Vec::new();
    let mut after = None;
    loop {
        let page = store.scan(place, after.as_ref(), PAGE_BYTES)?;
        if let Some(key) = page.missed() {
            return Err(GroupError::Damaged { keyspace: place.0, key: key.clone() });
        }
        after = page.rows.last().map(|(key, _)| key.clone());
        for (key, record) in page.rows.into_iter().filter(|(_, record)| record.value.is_some()) {
            let row = Row { keyspace: KeyspaceId::SESSIONS, key, record };
            let session = Session::from_row(&row)
                .map_err(|error| GroupError::Rows { group, detail: error.to_string() })?;
            sessions.extend(session);
        }
        if page.done || after.is_none() {
            return Ok(sessions);
        }
    }
}
