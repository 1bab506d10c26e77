//! The state machine of a group, whichever kind it is.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::node::raft::overlay::GroupRows;
use crate::node::replica::group_rows::GroupError;
use crate::protocol::group::WriteRefusal;
use crate::protocol::group::command::{Command, Operation};
use crate::protocol::group::machine::{ApplyError, Machine};
use crate::protocol::group::reply::Reply;
use crate::protocol::group::sessions::{Session, SessionLimits};
use crate::protocol::group::stored::{AppliedState, Stored};
use crate::protocol::raft::entry::{Entry, Payload};
use crate::protocol::system::state::{StateError, SystemState};
use crate::protocol::system::{SystemRefusal, SystemReply, SystemRequest};
use crate::types::{
    GroupId, Key, KeyspaceId, NodeId, Record, ReplicaId, Revision, Row, Timestamp, Version,
};

pub(crate) enum GroupMachine {
    /// The keys of a partition's strong keyspaces.
    Strong(Box<Machine>),
    /// The cluster's facts.
    System(Box<SystemMachine>),
}

/// The reply to an entry's proposer, which is none for an entry that nobody proposed, and the rows
/// that follow from the entry.
type Told = (Option<Bytes>, Vec<Row>);

/// The refusal of a peer's command that no replica could carry out, or that only a leader gives; it
/// must not get into the log. `None` for a command that may be proposed.
pub(crate) fn refuse_command(group: GroupId, command: &[u8]) -> Option<Bytes> {
    if group == GroupId::SYSTEM {
        return Some(encode_outcome(&Err(SystemRequest::decode(command).err()?)));
    }
    let detail = match Command::decode(command) {
        Ok(Command { operation: Operation::Write(_), .. }) => return None,
        Ok(_) => "only the leader of a group ends sessions and drops keyspaces".to_owned(),
        Err(error) => error.to_string(),
    };
    Some(Reply::Refused(WriteRefusal::Malformed { detail }).encode())
}

/// Whether a row is one that a machine of the group keeps: any other would keep replicas from
/// applying, or the node from starting.
pub(crate) fn is_row_of(group: GroupId, row: &Row) -> bool {
    match row.keyspace {
        KeyspaceId::GROUP if group == GroupId::SYSTEM && row.key == SystemMachine::state_key() => {
            SystemMachine::read_state(Some(&row.record)).is_ok_and(|state| state.is_some())
        }
        KeyspaceId::GROUP => AppliedState::from_row(row).is_ok(),
        KeyspaceId::SESSIONS => Session::from_row(row).is_ok(),
        keyspace => !keyspace.merge().joins() && Stored::from_record(&row.record).is_ok(),
    }
}

fn encode_outcome(outcome: &Result<SystemReply, SystemRefusal>) -> Bytes {
    let text = serde_json::to_vec(outcome);
    text.expect("invariant: an outcome has only text for map keys").into()
}

impl GroupMachine {
    pub(crate) fn strong(applied: AppliedState, sessions: Vec<Session>) -> GroupMachine {
        let limits = SessionLimits::default();
        GroupMachine::Strong(Box::new(Machine::new(applied, sessions.into_iter(), limits)))
    }

    /// Applies the next entry. After an error nothing has changed, and it may be tried again.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        rows: &GroupRows<'_>,
    ) -> Result<Told, GroupError> {
        match self {
            GroupMachine::System(machine) => machine.apply(entry),
            GroupMachine::Strong(machine) => {
                let applied = machine.apply(entry, rows).map_err(|error| match error {
                    ApplyError::Rows { source, .. } => source,
                    other => GroupError::Entry { detail: other.to_string() },
                })?;
                Ok((applied.reply.map(|reply| reply.encode()), applied.rows))
            }
        }
    }

    /// The keys whose rows an entry may act on.
    pub(crate) fn reads(&self, entry: &Entry) -> Vec<(KeyspaceId, Key)> {
        match (self, &entry.payload) {
            (GroupMachine::Strong(_), Payload::Command(command)) => {
                let command = Command::decode(command);
                command.map(|command| command.reads().collect()).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn applied(&self) -> &AppliedState {
        match self {
            GroupMachine::Strong(machine) => machine.applied(),
            GroupMachine::System(machine) => &machine.applied,
        }
    }

    /// Goes on in the group's next life, with these voters; that of the system group with this
    /// state.
    pub(crate) fn begin_next_life(
        &mut self,
        voters: BTreeMap<ReplicaId, NodeId>,
        now: Timestamp,
        state: Option<SystemState>,
    ) {
        match self {
            GroupMachine::Strong(machine) => machine.begin_next_life(voters, now),
            GroupMachine::System(machine) => {
                machine.state = state.map(Arc::new);
                machine.applied = machine.applied.next_life(voters, Timestamp(0));
                // Here, the revision of an entry is its index.
                machine.applied.revision = Revision(machine.applied.position.index.0);
            }
        }
    }

    /// The rows that a snapshot ends with: what the machine keeps of itself.
    pub(crate) fn own_rows(&self) -> Vec<Row> {
        let state = match self {
            GroupMachine::Strong(_) => None,
            GroupMachine::System(machine) => machine.state_row(),
        };
        state.into_iter().chain([self.applied().to_row()]).collect()
    }
}

/// The system group's machine: it keeps its whole state in one row.
pub(crate) struct SystemMachine {
    /// `None` until a replica that waits for a snapshot has it.
    pub(crate) state: Option<Arc<SystemState>>,
    applied: AppliedState,
}

impl SystemMachine {
    pub(crate) fn new(state: Option<SystemState>, applied: AppliedState) -> SystemMachine {
        SystemMachine { state: state.map(Arc::new), applied }
    }

    fn state_row(&self) -> Option<Row> {
        let state = self.state.as_ref()?;
        let version = Version::from(self.applied.revision);
        let record = Record::new(version, Some(state.encode().into()));
        Some(Row { keyspace: KeyspaceId::GROUP, key: SystemMachine::state_key(), record })
    }

    pub(crate) fn state_key() -> Key {
        Key::from("state")
    }

    /// Reads the state's row back; an error when another program wrote it.
    pub(crate) fn read_state(record: Option<&Record>) -> Result<Option<SystemState>, StateError> {
        let value = record.and_then(|record| record.value.as_ref());
        value.map(|value| SystemState::decode(value)).transpose()
    }

    fn apply(&mut self, entry: &Entry) -> Result<Told, GroupError> {
        let mut reply = None;
        let mut rows = Vec::new();
        let mut next = None;
        if let Payload::Command(command) = &entry.payload {
            let state = self.state.as_ref().ok_or_else(|| GroupError::Entry {
                detail: "an entry of the system group came before the founding state".to_owned(),
            })?;
            let request = SystemRequest::decode(command);
            let applied = request.and_then(|request| state.apply(entry.index, &request));
            let outcome = applied.map(|(changed, reply)| {
                next = (changed != **state).then(|| Arc::new(changed));
                reply
            });
            reply = Some(encode_outcome(&outcome));
        }
        self.applied.position = entry.position();
        self.applied.revision = Revision(entry.index.0);
        if let Payload::Membership(membership) = &entry.payload {
            self.applied.membership = membership.clone();
            self.applied.membership_index = entry.index;
        }
        if let Some(next) = next {
            self.state = Some(next);
            rows.extend(self.state_row());
        }
        Ok((reply, rows))
    }
}

#[cfg(test)]
mod tests;
