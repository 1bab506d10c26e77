use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::fixtures::state_after_commands;
use coterie_core::shard::command::{Action, TxnOp};
use coterie_core::types::{LogIndex, Term, Timestamp};

use super::*;

const MALFORMED_COMMANDS: [&[u8]; 4] = [
    b"",
    b"{}",
    br#"{"version":99,"request_id":1,"command":{"drop_keyspace":{"name":"k"}}}"#,
    br#"{"version":1,"request_id":1,"command":{"unheard_of":{}}}"#,
];

fn encoded_system_request() -> Bytes {
    let command = SystemCommand::DropKeyspace { name: "k".to_owned() };
    SystemRequest { request_id: 1, command }.encode().into()
}

#[test]
fn malformed_system_command_is_applied_as_a_rejection() {
    let state = state_after_commands([]);
    let mut machine = SystemStateMachine::new(Some(state.clone()), AppliedState::default());
    let entry = |index, command: Bytes| {
        let payload = Payload::Command(command);
        Entry { term: Term(1), index: LogIndex(index), payload }
    };
    for (index, command) in (1..).zip(MALFORMED_COMMANDS) {
        let (reply, _) = machine.apply(&entry(index, Bytes::from_static(command))).unwrap();
        let outcome: Result<SystemReply, SystemRejection> =
            serde_json::from_slice(&reply.unwrap()).unwrap();
        assert!(matches!(outcome, Err(SystemRejection::InvalidArgument { .. })), "{outcome:?}");
        assert_eq!((machine.state.as_deref().unwrap(), machine.has_changed), (&state, false));
        assert_eq!(machine.applied.position.index, LogIndex(index));
    }
    machine.apply(&entry(5, encoded_system_request())).unwrap();
}

#[test]
fn invalid_command_is_rejected_before_proposal() {
    for command in MALFORMED_COMMANDS {
        assert!(validate_command(GroupId::SYSTEM, command).is_some(), "{command:?}");
        assert!(validate_command(GroupId::for_test(1), command).is_some(), "{command:?}");
    }
    assert_eq!(validate_command(GroupId::SYSTEM, &encoded_system_request()), None);
    let keyspace = KeyspaceId(1);
    let step = TxnOp { keyspace, key: Key::from("k"), action: Action::Delete };
    let command = |operation| {
        let timestamp = Timestamp(1);
        let max_value_bytes = 9;
        Command { timestamp, max_value_bytes, ..Command::new(operation) }.encode()
    };
    let write = command(Operation::Write([step].into()));
    assert_eq!(validate_command(GroupId::for_test(1), &write), None);
    let expire = command(Operation::ExpireSessions { idle_since: Timestamp(1), max_bytes: 1 });
    let rejection = validate_command(GroupId::for_test(1), &expire);
    assert!(rejection.is_some(), "only the leader may expire sessions");
    let effects = command(Operation::Effects { writes: Default::default(), reply: None });
    assert!(validate_command(GroupId::for_test(1), &effects).is_some());
}

#[test]
fn only_state_machine_rows_are_valid_in_snapshots() {
    let garbage = RowData::new(Version::from(Revision(5)), Some(Bytes::from_static(b"no")));
    let row = |keyspace, key: Key| Row { keyspace, key, record: garbage.clone() };
    let group = GroupId::for_test(1);
    for row in [
        row(KeyspaceId(1), Key::from("k")),
        row(KeyspaceId::ELEMENTS, Key::from("k")),
        row(KeyspaceId::SESSIONS, Key::from("k")),
        row(KeyspaceId::GROUP, AppliedState::row_key()),
        row(KeyspaceId::GROUP, SystemStateMachine::system_state_key()),
    ] {
        assert!(
            !is_valid_snapshot_row(group, &row) && !is_valid_snapshot_row(GroupId::SYSTEM, &row),
            "{row:?}"
        );
    }
    let machine = SystemStateMachine::new(Some(state_after_commands([])), AppliedState::default());
    let machine = GroupStateMachine::System(Box::new(machine));
    assert!(machine.metadata_rows().iter().all(|row| is_valid_snapshot_row(GroupId::SYSTEM, row)));
    assert!(is_valid_snapshot_row(group, &AppliedState::default().to_row()));
    let value_in = |keyspace| Row { keyspace, ..AppliedState::default().to_row() };
    assert!(is_valid_snapshot_row(group, &value_in(group.keyspace)));
    assert!(!is_valid_snapshot_row(group, &value_in(KeyspaceId(2))), "another keyspace");
}
