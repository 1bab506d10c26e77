//! The replicated state machine of a Raft group: either a shard of a strong keyspace, or the system
//! state.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::cluster::system::state::{SystemState, SystemStateDecodeError};
use coterie_core::cluster::system::{SystemRejection, SystemReply, SystemRequest};
use coterie_core::listing::KeyRange;
use coterie_core::raft::entry::{Entry, Payload};
use coterie_core::shard::WriteRejection;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::apply_batch::EntryRows;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::TransactionTable;
use coterie_core::shard::feed::FeedRow;
use coterie_core::shard::machine::{ApplyError, StateMachine};
use coterie_core::shard::range_delete::BatchSize;
use coterie_core::shard::reply::CommandReply;
use coterie_core::shard::sessions::{Session, SessionLimits};
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{
    GroupId, Key, KeyspaceId, NodeId, ReplicaId, Revision, Row, RowData, Timestamp, Version,
};

use crate::machine::overlay::GroupRows;
use crate::replica::group_rows::GroupError;

/// The state machine to which a Raft group applies its committed entries.
pub(crate) enum GroupStateMachine {
    /// The keys of one shard of a strong keyspace.
    Strong(Box<StateMachine>),
    /// The cluster metadata.
    System(Box<SystemStateMachine>),
}

/// The replicated state of a shard that is loaded into memory.
#[derive(Default)]
pub(crate) struct ShardTables {
    pub(crate) sessions: Vec<Session>,
    pub(crate) transactions: TransactionTable,
}

/// The result of applying a Raft log entry. The first element is the encoded reply to the proposer,
/// if the entry is a command. The second is the rows that the entry changed.
type ApplyOutput = (Option<Bytes>, EntryRows);

/// Validates a command from a peer before it enters the log.
///
/// Returns the encoded rejection if the command is malformed, or if it is a maintenance command
/// that only the leader itself may create. Returns `None` if the command may be proposed.
pub(crate) fn validate_command(group: GroupId, command: &[u8]) -> Option<Bytes> {
    if group == GroupId::SYSTEM {
        return Some(encode_system_command_outcome(&Err(SystemRequest::decode(command).err()?)));
    }
    let detail = match Command::decode(command) {
        Ok(Command { operation: Operation::Write(_) | Operation::ResetTime, .. }) => return None,
        Ok(Command { operation: Operation::DeleteRange { .. }, .. }) => return None,
        Ok(Command { operation: Operation::CrossShard(_), .. }) => return None,
        Ok(Command { operation: Operation::RaiseRevision { .. }, .. }) => return None,
        Ok(Command { operation: Operation::HoldTombstones { .. }, .. }) => return None,
        Ok(Command { operation: Operation::RecordLoss, .. }) => return None,
        Ok(Command {
            operation: Operation::SetAccess(_) | Operation::Load(_) | Operation::Open { .. },
            ..
        }) => return None,
        Ok(_) => "only the group's leader may propose maintenance commands".to_owned(),
        Err(error) => error.to_string(),
    };
    Some(CommandReply::Rejected(WriteRejection::Malformed { detail }).encode())
}

/// Returns whether a snapshot row is valid for the group's state machine. An invalid row would
/// prevent replicas from applying entries, or the node from starting.
pub(crate) fn is_valid_snapshot_row(group: GroupId, row: &Row) -> bool {
    match row.keyspace {
        KeyspaceId::GROUP
            if group == GroupId::SYSTEM && row.key == SystemStateMachine::system_state_key() =>
        {
            SystemStateMachine::decode_system_state(Some(&row.record))
                .is_ok_and(|state| state.is_some())
        }
        KeyspaceId::GROUP => AppliedState::from_row(row).is_ok(),
        _ if group == GroupId::SYSTEM => false,
        KeyspaceId::SESSIONS if TransactionTable::owns_row(row) => {
            TransactionTable::default().load_row(row).is_ok()
        }
        KeyspaceId::SESSIONS => Session::from_row(row).is_ok(),
        KeyspaceId::FEED => FeedRow::decode(&row.key, &row.record).is_some(),
        KeyspaceId::ELEMENTS => StoredValue::from_record(&row.record).is_ok(),
        keyspace => keyspace == group.keyspace && StoredValue::from_record(&row.record).is_ok(),
    }
}

fn encode_system_command_outcome(outcome: &Result<SystemReply, SystemRejection>) -> Bytes {
    let json = serde_json::to_vec(outcome);
    json.expect("invariant: all map keys in a system reply are strings").into()
}

impl GroupStateMachine {
    pub(crate) fn new_strong(
        group: GroupId,
        applied: AppliedState,
        tables: ShardTables,
    ) -> GroupStateMachine {
        let ShardTables { sessions, transactions } = tables;
        let limits = SessionLimits::default();
        let machine = StateMachine::new(group.keyspace, applied, sessions.into_iter(), limits);
        GroupStateMachine::Strong(Box::new(machine.with_transactions(transactions)))
    }

    /// Returns the shard's transactions across shards, or `None` if it has none in progress.
    pub(crate) fn pending_transactions(&self) -> Option<&TransactionTable> {
        Some(self.as_strong()?.transactions()).filter(|table| table.has_pending())
    }

    /// Returns the state machine of a shard, or `None` for the system group.
    pub(crate) fn as_strong(&self) -> Option<&StateMachine> {
        match self {
            GroupStateMachine::Strong(machine) => Some(&**machine),
            GroupStateMachine::System(_) => None,
        }
    }

    /// Decodes the command in an entry of a shard's log.
    fn decode_command(&self, entry: &Entry) -> Option<(&StateMachine, Command)> {
        let Payload::Command(command) = &entry.payload else { return None };
        Some((self.as_strong()?, Command::decode_shared(command).ok()?))
    }

    /// Applies the next entry. On error, the state is unchanged and the entry can be retried.
    ///
    /// The reply may be omitted unless `needs_reply` is set. Only the proposer's replica needs it.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        rows: &GroupRows<'_>,
        needs_reply: bool,
    ) -> Result<ApplyOutput, GroupError> {
        match self {
            GroupStateMachine::System(machine) => machine.apply(entry),
            GroupStateMachine::Strong(machine) => {
                let applied = machine.apply(entry, rows).map_err(|error| match error {
                    ApplyError::ReadFailed { source, .. } => source,
                    other => GroupError::Entry { detail: other.to_string() },
                })?;
                let reply = applied.reply.as_ref().filter(|_| needs_reply);
                Ok((reply.map(CommandReply::encode), applied.rows))
            }
        }
    }

    /// Returns the row of the system state, if an entry has changed the state since the last call.
    ///
    /// [`GroupStateMachine::apply`] does not return this row. It holds the whole state, so encoding
    /// it for each entry would make a burst of commands expensive in a large cluster.
    pub(crate) fn take_changed_system_state(&mut self) -> Option<Row> {
        let GroupStateMachine::System(machine) = self else { return None };
        std::mem::take(&mut machine.has_changed).then(|| machine.system_state_row())?
    }

    /// Marks the replica as corrupt if `error` reports a corrupt row. The verifier repairs it.
    pub(crate) fn on_read_error(&mut self, error: &GroupError) {
        if let GroupStateMachine::Strong(machine) = self
            && error.is_corruption()
        {
            machine.verification_mut().on_unreadable_row();
        }
    }

    /// Returns the keys that applying an entry may read. Keys that depend on a row missing from
    /// `rows` are omitted.
    pub(crate) fn keys_read_by(
        &self,
        entry: &Entry,
        rows: &GroupRows<'_>,
    ) -> Vec<(KeyspaceId, Key)> {
        let Some((machine, command)) = self.decode_command(entry) else { return Vec::new() };
        machine.keys_read_by(&command, rows)
    }

    /// Returns the range that applying an entry may read, and how much of it, if the entry is a range delete.
    pub(crate) fn range_read_by(&self, entry: &Entry) -> Option<(KeyRange, BatchSize)> {
        let (_, command) = self.decode_command(entry)?;
        match command.operation {
            Operation::DeleteRange { keys, size, .. } => Some((*keys, size)),
            _ => None,
        }
    }

    /// Returns the group time at which `entry` would execute if it were the next entry applied.
    ///
    /// Returns `None` if the entry has no operations on keys, because the read limit does not apply
    /// to such entries.
    pub(crate) fn transaction_time_ms(&self, entry: &Entry) -> Option<u64> {
        let (machine, command) = self.decode_command(entry)?;
        let time_ms = machine.applied_state().time_ms.max(command.timestamp.wall_ms());
        (!command.operation.ops().is_empty()).then_some(time_ms)
    }

    pub(crate) fn applied_state(&self) -> &AppliedState {
        match self {
            GroupStateMachine::Strong(machine) => machine.applied_state(),
            GroupStateMachine::System(machine) => &machine.applied,
        }
    }

    /// Resets the group's membership to `voters` after a forced recovery, in which an operator
    /// restarts a group that has lost its quorum. The recovery starts a new history (generation) of
    /// the group.
    ///
    /// For the system group, `state` replaces the system state. Other groups ignore `state`.
    pub(crate) fn start_next_generation(
        &mut self,
        voters: BTreeMap<ReplicaId, NodeId>,
        now: Timestamp,
        state: Option<SystemState>,
    ) {
        match self {
            GroupStateMachine::Strong(machine) => machine.start_next_generation(voters, now),
            GroupStateMachine::System(machine) => {
                machine.state = state.map(Arc::new);
                machine.applied = machine.applied.after_forced_recovery(voters, Timestamp(0));
                // The system group has no separate revision counter, and uses the log index as the
                // revision.
                machine.applied.revision = Revision(machine.applied.position.index.0);
            }
        }
    }

    /// Returns the rows that hold the state machine's metadata: how far it has applied the log and,
    /// for the system group, the cluster metadata. A snapshot sends these rows last.
    pub(crate) fn metadata_rows(&self) -> Vec<Row> {
        let state = match self {
            GroupStateMachine::Strong(_) => None,
            GroupStateMachine::System(machine) => machine.system_state_row(),
        };
        state.into_iter().chain([self.applied_state().to_row()]).collect()
    }
}

/// The state machine of the system group. It stores its entire state in one row.
pub(crate) struct SystemStateMachine {
    /// The current cluster metadata, or `None` if this is a new replica that has not received its
    /// first snapshot yet.
    pub(crate) state: Option<Arc<SystemState>>,
    /// Whether an entry has changed `state` since its row was last written.
    has_changed: bool,
    applied: AppliedState,
}

impl SystemStateMachine {
    pub(crate) fn new(state: Option<SystemState>, applied: AppliedState) -> SystemStateMachine {
        SystemStateMachine { state: state.map(Arc::new), has_changed: false, applied }
    }

    fn system_state_row(&self) -> Option<Row> {
        let state = self.state.as_ref()?;
        let version = Version::from(self.applied.revision);
        let record = RowData::new(version, Some(state.encode().into()));
        Some(Row { keyspace: KeyspaceId::GROUP, key: Self::system_state_key(), record })
    }

    pub(crate) fn system_state_key() -> Key {
        Key::from("state")
    }

    /// Decodes the system state from the record of the row that stores it. Fails if the record was
    /// written by an incompatible version of Coterie.
    pub(crate) fn decode_system_state(
        record: Option<&RowData>,
    ) -> Result<Option<SystemState>, SystemStateDecodeError> {
        let value = record.and_then(|record| record.value.as_ref());
        value.map(|value| SystemState::decode(value)).transpose()
    }

    fn apply(&mut self, entry: &Entry) -> Result<ApplyOutput, GroupError> {
        let mut reply = None;
        let mut next = None;
        if let Payload::Command(command) = &entry.payload {
            let state = self.state.as_ref().ok_or_else(|| GroupError::Entry {
                detail:
                    "cannot apply a command: this replica of the system group received an entry \
                     before its initial state, which must arrive in a snapshot first"
                        .to_owned(),
            })?;
            let request = SystemRequest::decode(command);
            let applied = request.and_then(|request| state.apply(entry.index, &request));
            let outcome = applied.map(|(changed, reply)| {
                next = (changed.revision() != state.revision()).then(|| Arc::new(changed));
                reply
            });
            reply = Some(encode_system_command_outcome(&outcome));
        }
        self.applied.position = entry.position();
        self.applied.revision = Revision(entry.index.0);
        if let Payload::Membership(membership) = &entry.payload {
            self.applied.membership = membership.clone();
            self.applied.membership_index = entry.index;
        }
        if let Some(next) = next {
            self.state = Some(next);
            self.has_changed = true;
        }
        Ok((reply, EntryRows::new()))
    }
}

#[cfg(test)]
mod tests;
