//! Builds the initial state of a replica: from the WAL and the store after a restart, or from
//! scratch.

use coterie_core::cluster::system::{SystemRequest, SystemState};
use coterie_core::codec::DecodeError;
use coterie_core::plant;
use coterie_core::raft::entry::{Entry, HardState, LogPosition, Payload, RestoredState};
use coterie_core::raft::membership::Membership;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::command::Command;
use coterie_core::shard::cross_shard::TransactionTable;
use coterie_core::shard::digest::StateDigest;
use coterie_core::shard::expiry::ExpiryIndex;
use coterie_core::shard::sessions::Session;
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, ReplicaId, Revision, Row, Term};
use coterie_storage::group_log::{GroupLogs, StoredLog};
use coterie_storage::store::Store;
use coterie_storage::wal::{GroupRecord, WalRecord};

use crate::machine::overlay::RowOverlay;
use crate::machine::state::{GroupStateMachine, ShardTables, SystemStateMachine};
use crate::raft::group::{ReplicaInitialState, raft_state_from_applied};
use crate::replica::group_rows::{GroupError, RowsMarker, log_start_of, read_applied_state};

/// Page size for scanning a group's rows.
const PAGE_BYTES: usize = 256 * 1024;

/// Restores all Raft groups that have a log in the WAL.
///
/// Returns two lists. The first has the initial state of each restored replica. The second has a
/// WAL record for each replica that could not be restored because its rows are lost. Writing that
/// record removes the replica.
pub(crate) fn open_groups(
    logs: &GroupLogs,
    store: &Store,
) -> Result<(Vec<ReplicaInitialState>, Vec<GroupRecord>), GroupError> {
    let mut opened = Vec::new();
    let mut removed = Vec::new();
    for group in logs.groups() {
        let Some(log) = logs.get(group) else { continue };
        let replica = log.replica;
        match open_group(group, log, store)? {
            Some(init) => opened.push(init),
            None => removed.push(GroupRecord::for_removed_replica(group, replica)),
        }
    }
    Ok((opened, removed))
}

/// Returns a group whose log has a command of a newer protocol version, if there is one.
pub(crate) fn find_group_with_newer_command(logs: &GroupLogs) -> Option<GroupId> {
    logs.groups().find(|group| {
        let mut entries = logs.get(*group).into_iter().flat_map(|log| &log.entries);
        entries.any(|entry| is_newer_command(*group, &entry.payload))
    })
}

/// A leader proposes only commands that it can decode, so an unknown one is from a newer binary.
fn is_newer_command(group: GroupId, payload: &Payload) -> bool {
    let Payload::Command(command) = payload else { return false };
    if group == GroupId::SYSTEM {
        return SystemRequest::decode(command).is_err();
    }
    matches!(
        Command::decode_shared(command),
        Err(DecodeError::UnknownVersion { .. } | DecodeError::Unknown { .. })
    )
}

fn open_group(
    group: GroupId,
    log: &StoredLog,
    store: &Store,
) -> Result<Option<ReplicaInitialState>, GroupError> {
    let StoredLog { replica, hard_state, start, entries } = log.clone();
    plant!(ForgetVoteOnRestart, let hard_state =
        HardState { commit: hard_state.commit, ..HardState::default() });
    let applied = read_applied_state(group, store)?;
    let installing = RowsMarker::read(group, store)? == RowsMarker::Installing;
    let mut applied = applied.unwrap_or_else(|| {
        let initial = AppliedState::initial(start.membership.clone());
        // The last chunk of a snapshot drops the applied state before it writes the new one. After
        // a crash in between, the log and the vote are intact, and another snapshot is awaited.
        match installing {
            true => {
                let feed = initial.feed.with_gap_at(start.position.index);
                AppliedState { position: start.position, feed, ..initial }
            }
            false => initial,
        }
    });
    if applied.position.index < start.position.index && group != GroupId::SYSTEM {
        // The log is compacted only up to a durable applied state, so the storage engine has lost
        // or reverted that row. Keep the log, the vote and the remaining rows, and start as a
        // corrupt replica. The verifier reports it, and rebuilds it if another one is intact.
        applied.position = start.position;
        applied.membership = start.membership.clone();
        applied.membership_index = start.membership_index;
        applied.digest = StateDigest::LOST;
        applied.feed = applied.feed.with_gap_at(start.position.index);
    }
    if applied.position.index < start.position.index {
        // The applied index in the store is before the start of the Raft log, so the storage engine
        // has lost data. The log cannot rebuild that data, because the necessary entries have been
        // compacted. The replica has therefore lost acknowledged writes and must be discarded.
        tracing::warn!(%group, %replica,
            "discarding this node's replica of a Raft group because its rows are missing from \
             the storage engine");
        return Ok(None);
    }
    let last = entries.last().map_or(start.position.index, |entry| entry.index);
    // Corrupt rows can be repaired only if the group has another voter to send a snapshot.
    let has_other_voters =
        has_other_voters(replica, [&start.membership, &applied.membership], &entries);
    let mut restored =
        RestoredState { hard_state, start, entries, applied: applied.position.index };
    // If the stored rows come from a snapshot whose last entry is not in the Raft log, discard the
    // log's entries and make the log start at that entry.
    let conflicts = |entry: &Entry| {
        entry.index == applied.position.index && entry.term != applied.position.term
    };
    if applied.position.index > last || restored.entries.iter().any(conflicts) {
        restored.start = log_start_of(&applied);
        restored.entries.clear();
    }
    load_replica(group, replica, restored, applied, installing, has_other_voters, store).map(Some)
}

/// Builds the initial state of a replica from the rows in the local store. If the stored client
/// sessions are corrupt and the group has other voters, the replica starts by waiting for a
/// snapshot.
fn load_replica(
    id: GroupId,
    replica: ReplicaId,
    restored: RestoredState,
    applied: AppliedState,
    mut installing: bool,
    has_other_voters: bool,
    store: &Store,
) -> Result<ReplicaInitialState, GroupError> {
    let overlay = RowOverlay::new(applied.revision);
    let mut machine = match load_state_machine(id, applied.clone(), store) {
        Err(error) if id != GroupId::SYSTEM && error.is_corruption() && has_other_voters => {
            tracing::error!(group = %id, %error,
                "this node's replica of a Raft group is corrupt; waiting for a snapshot from \
                 the leader to replace it");
            installing = true;
            GroupStateMachine::new_strong(id, applied, ShardTables::default())
        }
        loaded => loaded?,
    };
    if let GroupStateMachine::Strong(machine) = &mut machine
        && RowsMarker::read(id, store)? == RowsMarker::Suspect
    {
        machine.mark_suspect();
    }
    let expiry_index = ExpiryIndex::for_stored_rows(machine.applied_state().digest);
    Ok(ReplicaInitialState { id, replica, restored, machine, overlay, expiry_index, installing })
}

/// Returns whether any of the given memberships, or any membership entry in `entries`, has a voter
/// other than `replica`.
fn has_other_voters(replica: ReplicaId, memberships: [&Membership; 2], entries: &[Entry]) -> bool {
    let changed = entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Membership(membership) => Some(membership),
        _ => None,
    });
    let mut voters =
        memberships.into_iter().chain(changed).flat_map(|membership| membership.voters.iter());
    voters.any(|voter| *voter != replica)
}

pub(crate) fn load_state_machine(
    group: GroupId,
    applied: AppliedState,
    store: &Store,
) -> Result<GroupStateMachine, GroupError> {
    if group == GroupId::SYSTEM {
        let machine = SystemStateMachine::new(load_system_state(store)?, applied);
        return Ok(GroupStateMachine::System(Box::new(machine)));
    }
    Ok(GroupStateMachine::new_strong(group, applied, load_shard_tables(group, store)?))
}

pub(crate) fn load_system_state(store: &Store) -> Result<Option<SystemState>, GroupError> {
    let group = GroupId::SYSTEM;
    let partition_key = group.state_location();
    let record = store.read_monotonic(partition_key, &SystemStateMachine::system_state_key())?;
    SystemStateMachine::decode_system_state(record.as_ref())
        .map_err(|error| GroupError::Rows { group, detail: error.to_string() })
}

/// Builds the initial state of a new replica that has no Raft log yet.
///
/// If a previous local replica of the group left rows in the store, the new replica starts from
/// them, because they are the group's state as of some committed entry. Otherwise it starts empty,
/// with `initial_membership`.
pub(crate) fn initial_state_for_new_replica(
    group: GroupId,
    replica: ReplicaId,
    initial_membership: Membership,
    store: &Store,
) -> Result<ReplicaInitialState, GroupError> {
    let installing = RowsMarker::read(group, store)? == RowsMarker::Installing;
    let stored = if installing { None } else { read_applied_state(group, store)? };
    let applied = stored.unwrap_or_else(|| AppliedState::initial(initial_membership));
    let restored = raft_state_from_applied(&applied);
    load_replica(group, replica, restored, applied, installing, true, store)
}

/// Creates the system group of a new cluster. Also returns the WAL records that must be durable
/// before the group starts.
pub(crate) fn bootstrap_system_group(state: SystemState) -> (ReplicaInitialState, Vec<WalRecord>) {
    let target =
        state.bootstrap_membership().expect("invariant: the bootstrap node is the only member");
    let replica = *target.voters.keys().next().expect("invariant: the bootstrap node is a voter");
    let group = GroupId::SYSTEM;
    let first = LogIndex(1);
    let position = LogPosition { index: first, term: Term(1) };
    // Treat the initial system state as the result of applying entry 1, but do not put that entry
    // in the log. A new replica then cannot catch up from the log alone, so the leader must send
    // the replica a snapshot. That snapshot is how the replica receives the initial state.
    let applied = AppliedState {
        position,
        revision: Revision(first.0),
        membership: Membership::initial(target.voters),
        membership_index: first,
        ..AppliedState::default()
    };
    let hard_state = HardState { term: Term(1), voted_for: Some(replica), commit: first };
    let restored = RestoredState { hard_state, ..raft_state_from_applied(&applied) };
    let overlay = RowOverlay::new(applied.revision);
    let machine =
        GroupStateMachine::System(Box::new(SystemStateMachine::new(Some(state), applied)));
    let rows = machine.metadata_rows().into_iter().map(|row| group.to_stored_row(row)).collect();
    let id = group;
    let expiry_index = ExpiryIndex::default();
    let installing = false;
    let init =
        ReplicaInitialState { id, replica, restored, machine, overlay, expiry_index, installing };
    let records = vec![first_wal_record_of_replica(&init), WalRecord::Rows(rows)];
    (init, records)
}

/// Returns the first WAL record of a new replica.
pub(crate) fn first_wal_record_of_replica(init: &ReplicaInitialState) -> WalRecord {
    let RestoredState { hard_state, start, .. } = &init.restored;
    let group = init.id;
    let replica = init.replica;
    WalRecord::Group(GroupRecord::for_new_replica(group, replica, *hard_state, start.clone()))
}

fn load_shard_tables(group: GroupId, store: &Store) -> Result<ShardTables, GroupError> {
    let partition_key = group.sessions_location();
    let mut tables = ShardTables::default();
    let mut after = None;
    loop {
        let page = store.scan(partition_key, after.as_ref(), PAGE_BYTES)?;
        if let Some(key) = page.first_corrupt_key_without_row() {
            return Err(GroupError::Corrupt { keyspace: partition_key.0, key: key.clone() });
        }
        after = page.rows.last().map(|(key, _)| key.clone());
        for (key, record) in page.rows.into_iter().filter(|(_, record)| record.value.is_some()) {
            let row = Row { keyspace: KeyspaceId::SESSIONS, key, record };
            let loaded = if TransactionTable::owns_row(&row) {
                plant!(PreparedTransactionsNotLoaded, continue);
                tables.transactions.load_row(&row)
            } else {
                Session::from_row(&row).map(|session| tables.sessions.extend(session))
            };
            loaded.map_err(|error| GroupError::Rows { group, detail: error.to_string() })?;
        }
        if page.done || after.is_none() {
            return Ok(tables);
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::SystemCommand;
    use coterie_core::codec::NEWEST_VERSION;
    use coterie_core::shard::command::Operation;

    use super::*;

    #[test]
    fn commands_of_a_newer_binary_are_recognized() {
        let is_newer =
            |group, bytes: &[u8]| is_newer_command(group, &Payload::Command(bytes.to_vec().into()));
        let shard = GroupId { keyspace: KeyspaceId(7), ..GroupId::SYSTEM };
        let mut bytes = Command::new(Operation::ResetTime).encode().to_vec();
        assert!(!is_newer(shard, &bytes));
        bytes[0] = NEWEST_VERSION + 1;
        assert!(is_newer(shard, &bytes));

        let command = SystemCommand::DropKeyspace { name: "orders".to_owned() };
        assert!(!is_newer(GroupId::SYSTEM, &SystemRequest { request_id: 1, command }.encode()));
        assert!(is_newer(GroupId::SYSTEM, br#"{"version":99}"#));
    }
}
