mod access;
mod effects;
mod value_types;

use std::cell::Cell;

use bytes::Bytes;

use super::model::{InMemoryReplica, KEYSPACE, live_user_values};
use super::properties::FailingRowSource;
use super::*;
use crate::raft::membership::Membership;
use crate::shard::command::SessionTag;
use crate::shard::cross_shard::{CrossShardReply, Priority, TransactionId};
use crate::shard::rejection::SessionError;
use crate::shard::session_watermarks::MAX_START_LEAD_MS;
use crate::types::{ClientId, PartitionId, ReplicaId, Term};

/// The maximum value size that test commands allow.
const MAX_BYTES: u32 = 10;

fn new_replica() -> InMemoryReplica {
    InMemoryReplica::new(SessionLimits::default())
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn txn_op(key: &str, action: Action) -> TxnOp {
    TxnOp { keyspace: KEYSPACE, key: Key::from(key), action }
}

fn command_at(timestamp: u64, operation: Operation) -> Command {
    let timestamp = Timestamp(timestamp);
    Command { timestamp, max_value_bytes: MAX_BYTES, ..Command::new(operation) }
}

fn write_command(timestamp: u64, ops: Vec<TxnOp>) -> Command {
    command_at(timestamp, Operation::Write(ops.into()))
}

fn put_op(key: &str, value: &str) -> TxnOp {
    txn_op(key, Action::Put(bytes(value)))
}

fn check_op(key: &str, expect: Precondition) -> TxnOp {
    txn_op(key, Action::Check(expect))
}

fn txn_op_result(existed: bool, created: Option<u64>, value_bytes: u64) -> TxnOpResult {
    TxnOpResult { existed, created: created.map(Revision), value_bytes, ..TxnOpResult::default() }
}

fn written_reply(revision: u64, results: Vec<TxnOpResult>) -> CommandReply {
    CommandReply::Written { revision: Revision(revision), results: results.into() }
}

/// Builds the reply for a failed condition. `current` is the key's value, followed by the revisions
/// at which it was created and last modified.
fn condition_failed_reply(op_index: usize, current: Option<(&str, u64, u64)>) -> CommandReply {
    let current = current.map(|(value, created, modified)| StoredValue {
        value: Some(bytes(value)),
        created: Revision(created),
        modified: Revision(modified),
        ..StoredValue::default()
    });
    CommandReply::Rejected(WriteRejection::ConditionFailed { op_index, current })
}

fn read_from_replica(replica: &InMemoryReplica, key: &str) -> Option<StoredValue> {
    replica.table.stored_value(KEYSPACE, &Key::from(key)).unwrap()
}

fn expected_value(created: u64, modified: u64, text: &str) -> Option<StoredValue> {
    let created = Revision(created);
    let modified = Revision(modified);
    Some(StoredValue { created, modified, value: Some(bytes(text)), ..StoredValue::default() })
}

fn expected_tombstone(at: u64) -> Option<StoredValue> {
    Some(StoredValue { created: Revision(at), modified: Revision(at), ..StoredValue::default() })
}

/// The initial state of the test key. The action under test then runs at revision 30.
///
/// `Missing` means that the key was never written. `Tombstone` means that it was deleted at
/// revision 10. `Value` means that it holds "old", created at revision 10 and modified at revision
/// 20.
#[derive(Clone, Copy, Debug)]
enum InitialState {
    Missing,
    Tombstone,
    Value,
}

fn replica_with_initial_state(before: InitialState) -> InMemoryReplica {
    let mut replica = new_replica();
    match before {
        InitialState::Missing => {}
        InitialState::Tombstone => {
            replica.apply_command(&write_command(9, vec![put_op("k", "gone")]));
            replica.apply_command(&write_command(10, vec![txn_op("k", Action::Delete)]));
        }
        InitialState::Value => {
            replica.apply_command(&write_command(10, vec![put_op("k", "older")]));
            replica.apply_command(&write_command(20, vec![put_op("k", "old")]));
        }
    }
    replica
}

#[test]
fn actions_produce_expected_results() {
    let append = |text| Action::Append(bytes(text));
    let has_value = |text: &str| Precondition::Value(bytes(text));
    let at = |revision| Precondition::Revision(Revision(revision));
    let since = |revision| Action::Check(Precondition::UnmodifiedSince(Revision(revision)));
    let old = expected_value(10, 20, "old");
    use InitialState::{Missing, Tombstone, Value};
    let cases = [
        (
            Missing,
            Action::Put(bytes("new")),
            txn_op_result(false, Some(30), 3),
            expected_value(30, 30, "new"),
        ),
        (
            Tombstone,
            Action::Put(bytes("new")),
            txn_op_result(false, Some(30), 3),
            expected_value(30, 30, "new"),
        ),
        (
            Value,
            Action::Put(bytes("new!")),
            txn_op_result(true, Some(10), 4),
            expected_value(10, 30, "new!"),
        ),
        (
            Value,
            Action::Put(bytes("")),
            txn_op_result(true, Some(10), 0),
            expected_value(10, 30, ""),
        ),
        (Missing, Action::Delete, txn_op_result(false, None, 0), None),
        (Tombstone, Action::Delete, txn_op_result(false, None, 0), expected_tombstone(10)),
        (Value, Action::Delete, txn_op_result(true, None, 0), expected_tombstone(30)),
        (Missing, append("+"), txn_op_result(false, Some(30), 1), expected_value(30, 30, "+")),
        (Tombstone, append(""), txn_op_result(false, Some(30), 0), expected_value(30, 30, "")),
        (
            Value,
            append("+new"),
            txn_op_result(true, Some(10), 7),
            expected_value(10, 30, "old+new"),
        ),
        (Missing, Action::Check(Precondition::Absent), txn_op_result(false, None, 0), None),
        (
            Tombstone,
            Action::Check(Precondition::Absent),
            txn_op_result(false, None, 0),
            expected_tombstone(10),
        ),
        (Missing, since(0), txn_op_result(false, None, 0), None),
        (Tombstone, since(10), txn_op_result(false, None, 0), expected_tombstone(10)),
        (
            Value,
            Action::Check(Precondition::Present),
            txn_op_result(true, Some(10), 3),
            old.clone(),
        ),
        (Value, Action::Check(at(20)), txn_op_result(true, Some(10), 3), old.clone()),
        (Value, Action::Check(has_value("old")), txn_op_result(true, Some(10), 3), old),
    ];
    for (before, action, result, after) in cases {
        let mut replica = replica_with_initial_state(before);
        let reply = replica.apply_command(&write_command(30, vec![txn_op("k", action.clone())]));
        assert_eq!(reply, written_reply(30, vec![result]), "{before:?} {action:?}");
        assert_eq!(read_from_replica(&replica, "k"), after, "{before:?} {action:?}");
    }
}

#[test]
fn failed_condition_returns_current_value() {
    let old = Some(("old", 10, 20));
    let cases = [
        (InitialState::Missing, Precondition::Present, None),
        (InitialState::Missing, Precondition::Revision(Revision(10)), None),
        (InitialState::Missing, Precondition::Value(bytes("")), None),
        (InitialState::Tombstone, Precondition::Present, None),
        (InitialState::Tombstone, Precondition::Revision(Revision(10)), None),
        (InitialState::Tombstone, Precondition::UnmodifiedSince(Revision(0)), None),
        (InitialState::Tombstone, Precondition::UnmodifiedSince(Revision(9)), None),
        (InitialState::Value, Precondition::UnmodifiedSince(Revision(19)), old),
        (InitialState::Value, Precondition::Absent, old),
        (InitialState::Value, Precondition::Revision(Revision(10)), old),
        (InitialState::Value, Precondition::Value(bytes("older")), old),
    ];
    for (before, expect, current) in cases {
        let check = || check_op("k", expect.clone());
        for ops in [vec![check()], vec![check(), put_op("k", "new")]] {
            let mut replica = replica_with_initial_state(before);
            let values_before = live_user_values(&replica.table);
            let reply = replica.apply_command(&write_command(30, ops));
            assert_eq!(reply, condition_failed_reply(0, current), "{before:?} {expect:?}");
            assert_eq!(live_user_values(&replica.table), values_before);
        }
    }
}

#[test]
fn conditions_do_not_depend_on_whether_a_tombstone_behind_the_watermark_is_stored() {
    let mut kept = new_replica();
    for (revision, key) in [(10, "k"), (20, "other")] {
        kept.apply_command(&write_command(revision, vec![put_op(key, "v")]));
        kept.apply_command(&write_command(revision + 5, vec![txn_op(key, Action::Delete)]));
    }
    kept.apply_command(&Command::new(Operation::RaiseWatermark { watermark: Revision(99) }));
    let tombstones = kept.machine.applied_state().tombstones.clone();
    assert_eq!(tombstones.watermark, Revision(25), "the revision of the latest tombstone");
    let mut removed = kept.clone();
    removed.table.0.retain(|_, record| !tombstones.is_removed(record));
    for (since, holds) in [(5, false), (15, false), (24, false), (25, true), (26, true)] {
        let check = txn_op("k", Action::Check(Precondition::UnmodifiedSince(Revision(since))));
        let command = write_command(30, vec![check]);
        let reply = kept.apply_command(&command);
        assert_eq!(reply, removed.apply_command(&command));
        assert_eq!(matches!(reply, CommandReply::Written { .. }), holds, "since {since}");
    }
}

/// Returns a suspect replica that has lost the tombstone of "k" at revision 10, and passed a scan.
fn replica_with_lost_tombstone() -> InMemoryReplica {
    let mut replica = replica_with_initial_state(InitialState::Tombstone);
    replica.table.0.retain(|_, record| record.value.is_some());
    replica.machine.mark_suspect();
    while !replica.machine.add_scan_page(DigestPage::default()) {}
    replica
}

#[test]
fn replica_stays_suspect_until_the_watermark_has_passed_its_tombstones() {
    let mut replica = replica_with_lost_tombstone();
    for (watermark, is_suspect) in [(Revision(9), true), (Revision(u64::MAX), false)] {
        replica.apply_command(&Command::new(Operation::RaiseWatermark { watermark }));
        replica.machine.resume_if_complete();
        assert_eq!(replica.machine.verification().is_suspect(), is_suspect);
    }
}

#[test]
fn suspect_replica_detects_every_condition_that_it_would_misjudge() {
    let mut intact = replica_with_initial_state(InitialState::Tombstone);
    let mut suspect = replica_with_lost_tombstone();
    let raise = Command::new(Operation::RaiseWatermark { watermark: Revision(5) });
    intact.apply_command(&raise);
    suspect.apply_command(&raise);
    for since in 0..15 {
        let check = check_op("k", Precondition::UnmodifiedSince(Revision(since)));
        let command = write_command(30, vec![check]);
        let index = suspect.machine.applied_state().position.index.next();
        let entry = Entry { term: Term(1), index, payload: Payload::Command(command.encode()) };
        assert!(!intact.machine.may_misjudge(&entry));
        let is_detected = suspect.machine.may_misjudge(&entry);
        let differs = intact.apply_command(&command) != suspect.apply_command(&command);
        assert_eq!(is_detected, differs, "since {since}");
    }
}

#[test]
fn assumed_loss_of_tombstones_can_be_accepted() {
    let mut machine = replica_with_lost_tombstone().machine;
    assert!(!machine.accept_stored_rows());
    machine.verification_mut().assume_tombstones_lost();
    assert!(machine.accept_stored_rows());
    assert!(!machine.verification().is_suspect());
}

#[test]
fn oversized_value_is_rejected() {
    let cases = [
        (Action::Put(bytes("0123456789a")), 11),
        (Action::Append(bytes("3456789ab")), 12),
        (Action::GetAndSet(bytes("0123456789abc")), 13),
    ];
    for (action, bytes) in cases {
        let mut replica = replica_with_initial_state(InitialState::Value);
        let reply = replica
            .apply_command(&write_command(30, vec![put_op("other", "x"), txn_op("k", action)]));
        let max_bytes = u64::from(MAX_BYTES);
        let rejection = WriteRejection::ValueTooLarge { op_index: 1, bytes, max_bytes };
        assert_eq!(reply, CommandReply::Rejected(rejection));
        assert_eq!(read_from_replica(&replica, "k"), expected_value(10, 20, "old"));
        assert_eq!(read_from_replica(&replica, "other"), None);
    }
    let mut replica = replica_with_initial_state(InitialState::Value);
    let fits = write_command(30, vec![txn_op("k", Action::Append(bytes("3456789")))]);
    assert_eq!(
        replica.apply_command(&fits),
        written_reply(30, vec![txn_op_result(true, Some(10), 10)])
    );
}

#[test]
fn operations_see_earlier_writes_in_transaction() {
    let mut replica = replica_with_initial_state(InitialState::Value);
    let batch = vec![
        txn_op("k", Action::Append(bytes("+"))),
        check_op("k", Precondition::Value(bytes("old+"))),
        check_op("k", Precondition::Revision(Revision(30))),
        txn_op("k", Action::Delete),
        check_op("k", Precondition::Absent),
        put_op("k", "again"),
        put_op("l", "side"),
    ];
    let results = vec![
        txn_op_result(true, Some(10), 4),
        txn_op_result(true, Some(10), 4),
        txn_op_result(true, Some(10), 4),
        txn_op_result(true, None, 0),
        txn_op_result(false, None, 0),
        txn_op_result(false, Some(30), 5),
        txn_op_result(false, Some(30), 4),
    ];
    assert_eq!(replica.apply_command(&write_command(30, batch)), written_reply(30, results));
    assert_eq!(read_from_replica(&replica, "k"), expected_value(30, 30, "again"));
    assert_eq!(read_from_replica(&replica, "l"), expected_value(30, 30, "side"));
}

#[test]
fn transaction_is_atomic() {
    let mut replica = replica_with_initial_state(InitialState::Value);
    let values_before = live_user_values(&replica.table);
    let batch =
        vec![put_op("a", "1"), put_op("k", "2"), check_op("k", Precondition::Value(bytes("old")))];
    let reply = replica.apply_command(&write_command(30, batch));
    assert_eq!(
        reply,
        condition_failed_reply(2, Some(("2", 10, 30))),
        "the check sees the preceding put"
    );
    assert_eq!(live_user_values(&replica.table), values_before);
}

#[test]
fn revisions_increase_and_follow_timestamps() {
    let mut replica = new_replica();
    let revision = |replica: &InMemoryReplica| replica.machine.applied_state().revision.0;
    replica.apply_command(&write_command(100, vec![put_op("k", "1")]));
    assert_eq!(revision(&replica), 100);
    replica.apply_command(&write_command(50, vec![put_op("k", "2")]));
    assert_eq!(revision(&replica), 101, "a slow leader clock must not lower the revision");
    assert_eq!(read_from_replica(&replica, "k"), expected_value(100, 101, "2"));
    replica.apply_payload(Payload::Empty);
    replica.apply_payload(Payload::Command(bytes("\u{1}")));
    assert_eq!(revision(&replica), 103);
    replica.apply_command(&write_command(500, vec![]));
    assert_eq!(revision(&replica), 500);
}

#[test]
fn raising_the_revision_affects_later_versions_but_not_the_time() {
    let mut replica = new_replica();
    let floor = Timestamp::from_wall_ms(1_000_000).0;
    // A lower floor and an impossibly high one only take the next revision.
    for floor in [floor, 5, u64::MAX] {
        replica
            .apply_command(&command_at(100, Operation::RaiseRevision { floor: Revision(floor) }));
    }
    replica.apply_command(&write_command(200, vec![put_op("k", "1")]));
    assert_eq!(read_from_replica(&replica, "k"), expected_value(floor + 3, floor + 3, "1"));
    assert_eq!(replica.machine.applied_state().time_ms, Timestamp(200).wall_ms());
}

#[test]
fn raising_the_revision_rejects_sessions_that_the_backup_can_contain() {
    const BACKUP_MS: u64 = 50_000;
    const NOW_MS: u64 = 60_000;
    let now = Timestamp::from_wall_ms(NOW_MS).0;
    let mut replica = new_replica();
    let floor = Revision(Timestamp::from_wall_ms(BACKUP_MS).0);
    replica.apply_command(&command_at(now, Operation::RaiseRevision { floor }));
    replica.machine = replica.table.restore_state_machine(SessionLimits::default());
    let mut write_in_session = |started_ms| {
        let session = Some(session_tag(started_ms, 1));
        replica.apply_command(&Command { session, ..write_command(now, vec![put_op("k", "1")]) })
    };
    for started_ms in [1, BACKUP_MS, BACKUP_MS + MAX_START_LEAD_MS] {
        let unknown = SessionError::Unknown { sequence: 1, usable_start_ms: NOW_MS };
        assert_eq!(write_in_session(started_ms), CommandReply::Rejected(unknown.into()));
    }
    let reply = write_in_session(BACKUP_MS + MAX_START_LEAD_MS + 1);
    assert!(matches!(reply, CommandReply::Written { .. }), "{reply:?}");
}

#[test]
fn membership_is_stored_with_its_log_index() {
    let mut replica = new_replica();
    replica.apply_payload(Payload::Empty);
    let voters = [ReplicaId(4), ReplicaId(5)].into();
    let membership = Membership { voters, ..Membership::default() };
    assert_eq!(replica.apply_payload(Payload::Membership(membership.clone())), None);
    replica.apply_payload(Payload::Empty);
    let applied = replica.machine.applied_state();
    assert_eq!((&applied.membership, applied.membership_index), (&membership, LogIndex(2)));
    assert_eq!(applied.position.index, LogIndex(3));
    assert_eq!(replica.table.restore_state_machine(SessionLimits::default()), replica.machine);
}

#[test]
fn out_of_order_entry_is_rejected() {
    let mut replica = new_replica();
    replica.apply_payload(Payload::Empty);
    let machine = replica.machine.clone();
    for index in [0, 1, 3] {
        let index = LogIndex(index);
        let entry = Entry { term: Term(1), index, payload: Payload::Empty };
        let error = replica.machine.apply(&entry, &replica.table);
        assert_eq!(error, Err(ApplyError::OutOfOrder { index, expected: LogIndex(2) }));
        assert_eq!(replica.machine, machine);
    }
}

#[test]
fn malformed_command_is_rejected_with_reason() {
    let mut replica = new_replica();
    let mut too_long = write_command(1, vec![put_op("k", "v")]).encode().to_vec();
    too_long.push(0);
    let unknown = "a command has format version 4, which this binary does not support";
    let cases = [
        (vec![], "a command is missing"),
        (vec![1, 2], "Command.timestamp is missing"),
        (vec![4, 0], unknown),
    ];
    for (bytes, detail) in
        cases.into_iter().chain([(too_long, "1 trailing bytes after the end of the data")])
    {
        let reply = replica.apply_payload(Payload::Command(bytes.into()));
        let rejection = WriteRejection::Malformed { detail: detail.to_owned() };
        assert_eq!(reply, Some(CommandReply::Rejected(rejection)));
    }
    assert!(live_user_values(&replica.table).is_empty());
    assert_eq!(replica.machine.applied_state().position.index, LogIndex(4));
}

#[test]
fn other_keyspaces_are_not_accessible() {
    let mut replica = new_replica();
    for keyspace in [KeyspaceId(2), KeyspaceId::SESSIONS, KeyspaceId::GROUP, KeyspaceId(u32::MAX)] {
        let ops = vec![put_op("k", "v"), TxnOp { keyspace, ..put_op("applied", "v") }];
        let reply = replica.apply_command(&write_command(1, ops));
        let detail = format!("the group does not replicate keyspace {}", keyspace.0);
        assert_eq!(reply, CommandReply::Rejected(WriteRejection::Malformed { detail }));
    }
    assert_eq!(replica.table.0.len(), 1, "only the applied state row is written");
}

fn session_tag(client: u64, sequence: u64) -> SessionTag {
    let started_ms = client;
    SessionTag { client: ClientId(client), started_ms, sequence, acknowledged: 0, request: None }
}

#[test]
fn first_command_of_session_may_have_any_sequence_number() {
    let mut replica = new_replica();
    let append = |session| Command {
        session: Some(session),
        ..write_command(10, vec![txn_op("k", Action::Append(bytes("x")))])
    };
    // The first command that this group receives from the client has sequence number 5, because
    // commands 1, 2 and 4 went to other groups and command 3 is delayed. It must still open the
    // session.
    let fifth = replica.apply_command(&append(session_tag(7, 5)));
    let third = replica.apply_command(&append(session_tag(7, 3)));
    assert_eq!(read_from_replica(&replica, "k"), expected_value(10, 11, "xx"));
    assert_eq!(replica.apply_command(&append(session_tag(7, 3))), third);
    assert_eq!(replica.apply_command(&append(session_tag(7, 5))), fifth);
    assert_eq!(read_from_replica(&replica, "k"), expected_value(10, 11, "xx"));
}

#[test]
fn retry_returns_cached_reply() {
    let mut replica = new_replica();
    let session = |sequence| Some(session_tag(7, sequence));
    let append = |sequence| Command {
        session: session(sequence),
        ..write_command(10, vec![txn_op("k", Action::Append(bytes("x")))])
    };
    let first = replica.apply_command(&append(1));
    let second = replica.apply_command(&append(2));
    assert_eq!(
        (replica.apply_command(&append(1)), replica.apply_command(&append(2))),
        (first, second)
    );
    assert_eq!(read_from_replica(&replica, "k"), expected_value(10, 11, "xx"));
    let failing = Command {
        session: session(3),
        ..write_command(20, vec![check_op("k", Precondition::Absent)])
    };
    let rejection = replica.apply_command(&failing);
    replica.apply_command(&write_command(30, vec![txn_op("k", Action::Delete)]));
    assert_eq!(
        replica.apply_command(&failing),
        rejection,
        "a rejection is cached like any other reply"
    );
}

#[test]
fn write_with_oversized_results_can_be_retried_with_a_higher_limit() {
    let mut replica = new_replica();
    replica.apply_command(&write_command(10, vec![put_op("k", "value")]));
    let take = |max_bytes| Command {
        session: Some(session_tag(7, 1)),
        max_result_bytes: Some(max_bytes),
        ..write_command(20, vec![txn_op("k", Action::GetAndDelete)])
    };
    let rejection = WriteRejection::ResultsTooLarge { bytes: 5, max_bytes: 4 };
    assert_eq!(replica.apply_command(&take(4)), CommandReply::Rejected(rejection));
    let taken = replica.apply_command(&take(5));
    assert!(taken.has_values(), "{taken:?}");
    assert_eq!(replica.apply_command(&take(4)), taken);
}

#[test]
fn expired_session_rejects_commands() {
    let limits = SessionLimits { max_sessions: 1, ..SessionLimits::default() };
    let mut replica = InMemoryReplica::new(limits);
    let session_command = |client, sequence| Command {
        session: Some(session_tag(client, sequence)),
        ..write_command(1, vec![txn_op("k", Action::Append(bytes("x")))])
    };
    replica.apply_command(&session_command(1, 1));
    replica.apply_command(&session_command(2, 1));
    assert_eq!(replica.machine.sessions.len(), 1);
    // The rejection must survive the removal of the tombstone, a restart and a forced recovery.
    replica.table.0.retain(|_, record| record.value.is_some());
    replica.machine = replica.table.restore_state_machine(limits);
    replica.machine.start_next_generation(BTreeMap::new(), Timestamp(0));
    for sequence in [1, 2] {
        let usable_start_ms = MAX_START_LEAD_MS;
        let rejection = SessionError::Unknown { sequence, usable_start_ms }.into();
        assert_eq!(
            replica.apply_command(&session_command(1, sequence)),
            CommandReply::Rejected(rejection)
        );
    }
    assert_eq!(read_from_replica(&replica, "k"), expected_value(1, 2, "xx"));
}

#[test]
fn expire_sessions_command_does_not_expire_its_own_session() {
    let mut replica = new_replica();
    let session_command = |client, timestamp, operation| Command {
        session: Some(session_tag(client, 1)),
        ..command_at(timestamp, operation)
    };
    replica.apply_command(&session_command(1, 10, Operation::Write(SmallVec::new())));
    replica.apply_command(&session_command(2, 20, Operation::Write(SmallVec::new())));
    assert_eq!(replica.machine.session_usage().unwrap().oldest_use, Revision(10));
    let expire = Operation::ExpireSessions { idle_since: Timestamp(20), max_bytes: u64::MAX };
    replica.apply_command(&command_at(30, expire));
    assert_eq!(replica.machine.session_usage().unwrap().oldest_use, Revision(20));
    let expire_all = Operation::ExpireSessions { idle_since: Timestamp(1000), max_bytes: 0 };
    replica.apply_command(&session_command(3, 40, expire_all));
    assert_eq!(replica.machine.session_usage().unwrap().oldest_use, Revision(40));
    assert_eq!(replica.machine.sessions.len(), 1);
}

const MIB: u64 = 1 << 20;

/// Returns `count` operations that cycle over the keys "0" to `keys - 1`.
fn cycling_ops(action: &Action, keys: usize, count: usize) -> Vec<TxnOp> {
    (0..count).map(|index| txn_op(&(index % keys).to_string(), action.clone())).collect()
}

/// Returns a replica in which the keys "0" to `keys - 1` have values of 1 MiB.
fn replica_with_large_values(keys: usize, expiry: Option<Expiry>) -> InMemoryReplica {
    let mut replica = new_replica();
    for put in cycling_ops(&Action::Put(vec![0; MIB as usize].into()), keys, keys) {
        let set_expiry = TxnOp { action: Action::SetExpiry(expiry), ..put.clone() };
        let command =
            Command { max_value_bytes: MIB as u32, ..write_command(10, vec![put, set_expiry]) };
        assert!(matches!(replica.apply_command(&command), CommandReply::Written { .. }));
    }
    replica
}

/// Applies `command` to a copy of the state machine. Panics if it reads more than `max_reads` rows.
fn apply_with_max_reads(
    replica: &InMemoryReplica,
    command: &Command,
    max_reads: usize,
) -> ApplyOutcome {
    let index = replica.machine.applied_state().position.index.next();
    let entry = Entry { term: Term(1), index, payload: Payload::Command(command.encode()) };
    let rows = FailingRowSource { table: &replica.table, remaining_reads: Cell::new(max_reads) };
    replica.machine.clone().apply(&entry, &rows).unwrap()
}

/// Returns the commands that execute `ops` in one shard, and as a prepare.
fn write_and_prepare_commands(ops: Vec<TxnOp>) -> [Command; 2] {
    let prepare = CrossShardCommand::Prepare {
        id: TransactionId { started: Timestamp(5), nonce: 1 },
        home: PartitionId(0),
        priority: Priority::default(),
        ops: ops.iter().cloned().collect(),
    };
    [write_command(30, ops), command_at(30, Operation::CrossShard(Box::new(prepare)))]
}

fn too_large_reply(op_index: usize, max_bytes: u64) -> CommandReply {
    let bytes = max_bytes + MIB;
    CommandReply::Rejected(WriteRejection::ValueTooLarge { op_index, bytes, max_bytes })
}

#[test]
fn transaction_reads_each_key_once() {
    let replica = replica_with_large_values(32, None);
    let ops = cycling_ops(&Action::Check(Precondition::Present), 32, 1000);
    for command in write_and_prepare_commands(ops) {
        let reply = apply_with_max_reads(&replica, &command, 32).reply;
        assert!(is_success(reply.as_ref()), "{reply:?}");
    }
}

fn is_success(reply: Option<&CommandReply>) -> bool {
    matches!(
        reply,
        Some(
            CommandReply::Written { .. }
                | CommandReply::CrossShard(CrossShardReply::Prepared { .. })
        )
    )
}

#[test]
fn transaction_stops_executing_at_the_write_limit() {
    let replica = replica_with_large_values(6, None);
    let action = Action::SetTtl(1000);
    for command in write_and_prepare_commands(cycling_ops(&action, 6, 12)) {
        let outcome = apply_with_max_reads(&replica, &command, 4);
        let rejection = WriteRejection::WritesTooLarge { bytes: 4 * (MIB + 1), max_bytes: 4 * MIB };
        assert_eq!(outcome.reply, Some(CommandReply::Rejected(rejection)));
        assert!(outcome.rows.is_empty());
    }
    // Each key counts once, and deleted values do not count.
    for ops in [cycling_ops(&action, 3, 12), cycling_ops(&Action::Delete, 6, 6)] {
        for command in write_and_prepare_commands(ops) {
            assert!(is_success(apply_with_max_reads(&replica, &command, 6).reply.as_ref()));
        }
    }
}

#[test]
fn write_limit_grows_with_the_value_size_limit() {
    let limits = [0, 1 << 20, 2 << 20, 16 << 20, u32::MAX].map(max_txn_write_bytes);
    assert_eq!(limits, [4, 4, 8, 28, 28].map(|mib| mib * MIB));
}

#[test]
fn write_limit_does_not_apply_to_a_single_key_or_to_expiry() {
    // Even the tombstone of this key exceeds the limit.
    let key = "k".repeat(5 << 20);
    let mut replica = new_replica();
    let put = vec![put_op(&key, "v"), txn_op(&key, Action::SetExpiry(Some(Expiry(1000))))];
    assert!(is_success(Some(&replica.apply_command(&write_command(10, put)))));
    let reads = vec![txn_op(&key, Action::Read), txn_op("other", Action::Read)];
    let expire = write_command(Timestamp::from_wall_ms(1000).0, reads);
    assert_eq!(apply_with_max_reads(&replica, &expire, 2).rows.len(), 1);
}

#[test]
fn transaction_stops_reading_at_the_read_limit() {
    let replica = replica_with_large_values(40, None);
    for action in [Action::Check(Precondition::Present), Action::Delete, Action::Put(bytes("v"))] {
        for command in write_and_prepare_commands(cycling_ops(&action, 40, 100)) {
            let outcome = apply_with_max_reads(&replica, &command, 33);
            assert_eq!(outcome.reply, Some(too_large_reply(32, MAX_TXN_READ_BYTES)));
            assert!(outcome.rows.is_empty());
        }
    }
}

#[test]
fn read_limit_does_not_prevent_removal_of_expired_values() {
    let replica = replica_with_large_values(40, Some(Expiry(1000)));
    let ops = cycling_ops(&Action::Read, 40, 40);
    let command = write_command(Timestamp::from_wall_ms(1000).0, ops);
    assert_eq!(apply_with_max_reads(&replica, &command, 40).rows.len(), 40);
}

#[test]
fn earliest_rejection_is_reported_regardless_of_key_order() {
    let mut replica = replica_with_large_values(2, None);
    let mut ops = cycling_ops(&Action::Read, 2, 100);
    let reply = replica.apply_command(&write_command(20, ops.clone()));
    assert_eq!(reply, too_large_reply(28, MAX_TXN_RESULT_BYTES));

    ops[4] = check_op("0", Precondition::Absent);
    ops[3] = check_op("missing", Precondition::Present);
    assert_eq!(replica.apply_command(&write_command(30, ops)), condition_failed_reply(3, None));
}
