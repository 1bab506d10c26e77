use super::*;
use crate::protocol::group::command::{Action, Step};
use crate::protocol::system::SystemCommand;
use crate::protocol::system::samples::decided;
use crate::types::{LogIndex, Term, Timestamp};

const UNREADABLE: [&[u8]; 4] = [
    b"",
    b"{}",
    br#"{"version":99,"request_id":1,"command":{"drop_keyspace":{"name":"k"}}}"#,
    br#"{"version":1,"request_id":1,"command":{"unheard_of":{}}}"#,
];

fn request() -> Bytes {
    let command = SystemCommand::DropKeyspace { name: "k".to_owned() };
    SystemRequest { request_id: 1, command }.encode().into()
}

#[test]
fn a_command_of_the_system_group_that_cannot_be_read_changes_nothing_and_blocks_nothing() {
    let state = decided([]);
    let mut machine = SystemMachine::new(Some(state.clone()), AppliedState::default());
    let entry = |index, command: Bytes| {
        let payload = Payload::Command(command);
        Entry { term: Term(1), index: LogIndex(index), payload }
    };
    for (index, command) in (1..).zip(UNREADABLE) {
        let (reply, rows) = machine.apply(&entry(index, Bytes::from_static(command))).unwrap();
        let outcome: Result<SystemReply, SystemRefusal> =
            serde_json::from_slice(&reply.unwrap()).unwrap();
        assert!(matches!(outcome, Err(SystemRefusal::Unusable { .. })), "{outcome:?}");
        assert_eq!((machine.state.as_deref().unwrap(), rows.len()), (&state, 0));
        assert_eq!(machine.applied.position.index, LogIndex(index));
    }
    machine.apply(&entry(5, request())).unwrap();
}

#[test]
fn what_no_replica_could_carry_out_is_refused_before_it_is_proposed() {
    for command in UNREADABLE {
        assert!(refuse_command(GroupId::SYSTEM, command).is_some(), "{command:?}");
        assert!(refuse_command(GroupId(1), command).is_some(), "{command:?}");
    }
    assert_eq!(refuse_command(GroupId::SYSTEM, &request()), None);
    let keyspace = KeyspaceId(1);
    let step = Step { keyspace, key: Key::from("k"), action: Action::Delete };
    let command = |operation| {
        let stamp = Timestamp(1);
        let value_bytes_max = 9;
        Command { stamp, value_bytes_max, session: None, operation }.encode()
    };
    let write = command(Operation::Write(vec![step]));
    assert_eq!(refuse_command(GroupId(1), &write), None);
    let drop = command(Operation::DropKeyspace { keyspace });
    assert!(refuse_command(GroupId(1), &drop).is_some(), "only leaders propose it");
}

#[test]
fn a_snapshot_has_rows_of_machines_alone() {
    let nonsense = Record::new(Version::from(Revision(5)), Some(Bytes::from_static(b"no")));
    let row = |keyspace, key: Key| Row { keyspace, key, record: nonsense.clone() };
    let group = GroupId(1);
    for row in [
        row(KeyspaceId(1), Key::from("k")),
        row(KeyspaceId::SESSIONS, Key::from("k")),
        row(KeyspaceId::GROUP, AppliedState::key()),
        row(KeyspaceId::GROUP, SystemMachine::state_key()),
    ] {
        assert!(!is_row_of(group, &row) && !is_row_of(GroupId::SYSTEM, &row), "{row:?}");
    }
    let machine = SystemMachine::new(Some(decided([])), AppliedState::default());
    let machine = GroupMachine::System(Box::new(machine));
    assert!(machine.own_rows().iter().all(|row| is_row_of(GroupId::SYSTEM, row)));
    assert!(is_row_of(group, &AppliedState::default().to_row()));
}
