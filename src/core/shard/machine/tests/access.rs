//! Tests of access levels, and of loading and opening a shard.

use super::*;
use crate::collection::header::{CollectionHeader, CollectionType};
use crate::collection::store::rows::{DISCARD_RECORD_TAG, Value};
use crate::listing::KeyRange;
use crate::shard::cross_shard::Participant;
use crate::shard::load::LoadedElements;
use crate::shard::machine::properties::scan_next_row;
use crate::shard::range_delete::BatchSize;
use crate::shard::verification::RowCondition;

const TRANSACTION: TransactionId = TransactionId { started: Timestamp(5), nonce: 1 };

fn at_ms(time_ms: u64) -> u64 {
    Timestamp::from_wall_ms(time_ms).0
}

fn apply(replica: &mut InMemoryReplica, operation: Operation) -> CommandReply {
    replica.apply_command(&command_at(0, operation))
}

fn write(replica: &mut InMemoryReplica, op: TxnOp) -> CommandReply {
    replica.apply_command(&write_command(0, vec![op]))
}

fn step(replica: &mut InMemoryReplica, step: CrossShardCommand) -> CommandReply {
    apply(replica, Operation::CrossShard(Box::new(step)))
}

fn prepare(replica: &mut InMemoryReplica, id: TransactionId, op: TxnOp) -> CommandReply {
    let priority = Priority::default();
    step(
        replica,
        CrossShardCommand::Prepare { id, home: PartitionId(1), priority, ops: [op].into() },
    )
}

fn count_of(reply: CommandReply) -> i64 {
    let CommandReply::Written { results, .. } = reply else { panic!("{reply:?}") };
    results[0].count
}

/// Sets the level, and returns the number of prepared transactions that can still write.
fn set_access(replica: &mut InMemoryReplica, level: Access, generation: u64) -> i64 {
    count_of(apply(replica, Operation::SetAccess(AccessSetting { level, generation })))
}

fn restricted(level: Access) -> CommandReply {
    CommandReply::Rejected(WriteRejection::Restricted(level))
}

fn is_written(reply: &CommandReply) -> bool {
    matches!(reply, CommandReply::Written { .. })
}

fn value_of(replica: &InMemoryReplica, key: &str) -> Option<Bytes> {
    read_from_replica(replica, key)?.value
}

fn load_values(values: Vec<(&str, Value)>) -> Operation {
    let values = values.into_iter().map(|(key, value)| (Key::from(key), value)).collect();
    Operation::Load(Box::new(LoadBatch { values, ..LoadBatch::default() }))
}

fn id(number: u8) -> CollectionId {
    CollectionId([number; CollectionId::BYTES])
}

fn header(number: u8, expires_at: Option<Expiry>) -> Value {
    let collection_type = CollectionType::List;
    let state = Bytes::new();
    CollectionHeader { collection_type, id: id(number), len: 1, state, expires_at }.to_value()
}

/// Returns the load of one element of the collection `number`, whose key is "k".
fn load_element(number: u8, suffix: &[u8]) -> Operation {
    let elements =
        LoadedElements { key: Key::from("k"), rows: vec![(Key::new(suffix), bytes("v"))] };
    let collections = [(id(number), elements)].into();
    Operation::Load(Box::new(LoadBatch { collections, ..LoadBatch::default() }))
}

fn element_keys(replica: &InMemoryReplica) -> Vec<Key> {
    let rows = replica.table.rows().filter(|row| row.keyspace == KeyspaceId::ELEMENTS);
    rows.map(|row| row.key).collect()
}

fn open(floor: u64) -> Operation {
    Operation::Open { floor: Revision(floor), last_write_ms: 0 }
}

/// Restarts the replica, and checks that it keeps its state and that its rows match its digest.
fn restart_and_verify(replica: &mut InMemoryReplica) {
    let restored = replica.table.restore_state_machine(SessionLimits::default());
    assert_eq!(restored.applied_state(), replica.machine.applied_state());
    replica.machine = restored;
    while !scan_next_row(replica) {}
    assert_eq!(replica.machine.verification().condition(), RowCondition::Intact);
}

#[test]
fn restricted_shard_rejects_every_write_until_it_is_reopened() {
    for level in [Access::ReadOnly, Access::Sealed] {
        let mut replica = replica_with_initial_state(InitialState::Value);
        set_access(&mut replica, level, 1);
        restart_and_verify(&mut replica);
        assert_eq!(write(&mut replica, put_op("k", "new")), restricted(level));
        assert_eq!(write(&mut replica, txn_op("k", Action::SetTtl(1))), restricted(level));
        let keys = Box::new(KeyRange::default());
        assert_eq!(
            apply(
                &mut replica,
                Operation::DeleteRange { keys, atomic: false, size: BatchSize::Ordinary }
            ),
            restricted(level)
        );
        assert_eq!(prepare(&mut replica, TRANSACTION, put_op("k", "new")), restricted(level));
        let commit = CrossShardCommand::Commit {
            id: TRANSACTION,
            participants: vec![Participant { shard: PartitionId(1), prepared_at: Revision(7) }],
            ops: [put_op("k", "new")].into(),
            results: vec![None],
            prepared_size: WriteSize::default(),
        };
        let reply = Box::new(restricted(level));
        let cancelled = CrossShardReply::Decided { is_committed: false, reply };
        assert_eq!(step(&mut replica, commit), CommandReply::CrossShard(cancelled));
        assert_eq!(read_from_replica(&replica, "k"), expected_value(10, 20, "old"));
        set_access(&mut replica, Access::Open, 2);
        assert!(is_written(&write(&mut replica, put_op("k", "new"))));
    }
}

#[test]
fn only_a_sealed_shard_rejects_reads() {
    let mut replica = replica_with_initial_state(InitialState::Value);
    let read = || txn_op("k", Action::Read);
    set_access(&mut replica, Access::ReadOnly, 1);
    assert!(is_written(&write(&mut replica, read())));
    assert!(matches!(prepare(&mut replica, TRANSACTION, read()), CommandReply::CrossShard(_)));
    assert_eq!(set_access(&mut replica, Access::Sealed, 2), 0, "a reader is not awaited");
    assert_eq!(write(&mut replica, read()), restricted(Access::Sealed));
    let other = TransactionId { nonce: 2, ..TRANSACTION };
    assert_eq!(prepare(&mut replica, other, read()), restricted(Access::Sealed));
}

#[test]
fn outdated_level_is_ignored_and_not_confirmed() {
    let mut replica = new_replica();
    set_access(&mut replica, Access::Sealed, 5);
    let outdated = Operation::SetAccess(AccessSetting { level: Access::Open, generation: 4 });
    let reply = apply(&mut replica, outdated);
    assert!(matches!(reply, CommandReply::Rejected(WriteRejection::Malformed { .. })), "{reply:?}");
    assert_eq!(write(&mut replica, put_op("k", "v")), restricted(Access::Sealed));
}

#[test]
fn restriction_follows_the_session_cache_and_is_not_cached() {
    for level in [Access::ReadOnly, Access::Sealed] {
        let mut replica = new_replica();
        let append = |sequence| Command {
            session: Some(session_tag(1, sequence)),
            ..write_command(0, vec![txn_op("k", Action::Append(bytes("x")))])
        };
        let first = replica.apply_command(&append(1));
        set_access(&mut replica, level, 1);
        assert_eq!(replica.apply_command(&append(1)), first);
        assert_eq!(replica.apply_command(&append(2)), restricted(level));
        let reject = Box::new(CrossShardCommand::Reject(WriteRejection::Restricted(level)));
        let reject = Command { operation: Operation::CrossShard(reject), ..append(2) };
        assert_eq!(replica.apply_command(&reject), restricted(level));
        set_access(&mut replica, Access::Open, 2);
        assert!(is_written(&replica.apply_command(&append(2))));
        assert_eq!(value_of(&replica, "k"), Some(bytes("xx")));
    }
}

#[test]
fn restricted_shard_resolves_transactions_and_expires_values() {
    for level in [Access::ReadOnly, Access::Sealed] {
        let mut replica = new_replica();
        let expire = txn_op("ttl", Action::SetExpiry(Some(Expiry(9))));
        replica.apply_command(&write_command(1, vec![put_op("ttl", "v"), expire]));
        prepare(&mut replica, TRANSACTION, put_op("k", "v"));
        let committed = Some(replica.machine.applied_state().revision);
        assert_eq!(set_access(&mut replica, level, 1), 1);
        step(
            &mut replica,
            CrossShardCommand::Resolve(vec![Resolution { id: TRANSACTION, committed }]),
        );
        assert_eq!(set_access(&mut replica, level, 1), 0);
        replica.apply_command(&write_command(at_ms(9), vec![txn_op("ttl", Action::Read)]));
        assert_eq!((value_of(&replica, "k"), value_of(&replica, "ttl")), (Some(bytes("v")), None));
    }
}

#[test]
fn access_state_changes_the_encoding_and_the_digest_only_once_it_is_used() {
    let version = |replica: &InMemoryReplica| {
        let row = replica.machine.applied_state().to_row();
        StoredValue::from_record(&row.record).unwrap().value.unwrap()[0]
    };
    let mut replica = replica_with_initial_state(InitialState::Value);
    let digest = replica.machine.applied_state().digest;
    set_access(&mut replica, Access::Open, 0);
    assert_eq!((version(&replica), replica.machine.applied_state().digest), (1, digest));
    set_access(&mut replica, Access::ReadOnly, 1);
    assert_eq!(version(&replica), 2);
    assert_ne!(replica.machine.applied_state().digest, digest);
}

#[test]
fn load_writes_only_absent_keys_and_no_feed() {
    let mut replica = new_replica();
    apply(&mut replica, Operation::SetFeed { generation: 1, is_enabled: true });
    let large = "larger than the maximum value size";
    let until = |expiry| Value { expires_at: Some(Expiry(expiry)), ..Value::string("first") };
    let first =
        vec![("a", Value::string(large)), ("b", until(20)), ("c", until(99)), ("d", until(9))];
    assert_eq!(count_of(replica.apply_command(&command_at(at_ms(10), load_values(first)))), 3);
    let second = ["a", "b", "c", "d"].map(|key| (key, Value::string("second"))).to_vec();
    assert_eq!(count_of(replica.apply_command(&command_at(at_ms(20), load_values(second)))), 2);
    let values = ["a", "b", "c", "d"].map(|key| value_of(&replica, key).unwrap());
    assert_eq!(values, [large, "second", "first", "second"].map(bytes));
    assert_eq!(read_from_replica(&replica, "c").unwrap().expires_at, Some(Expiry(99)));
    assert!(replica.table.rows().all(|row| row.keyspace != KeyspaceId::FEED));
    restart_and_verify(&mut replica);
}

#[test]
fn load_with_a_duplicate_key_is_malformed() {
    let load = load_values(vec![("a", Value::string("1")), ("a", Value::string("2"))]);
    assert!(Command::decode(&Command::new(load).encode()).is_err());
}

#[test]
fn elements_are_loaded_only_while_the_key_holds_their_header() {
    let mut replica = new_replica();
    apply(&mut replica, load_element(1, b"early"));
    let load_header = load_values(vec![("k", header(1, Some(Expiry(9))))]);
    apply(&mut replica, load_header.clone());
    apply(&mut replica, load_values(vec![("k", header(2, None))]));
    for number in [1, 2, 1] {
        apply(&mut replica, load_element(number, b"e"));
    }
    assert_eq!(element_keys(&replica), [id(1).element_key(&[b"e"])]);
    // Once the header has expired, the collection is garbage, and duplicates add nothing to it.
    replica.apply_command(&write_command(at_ms(9), vec![txn_op("k", Action::Read)]));
    apply(&mut replica, load_header);
    apply(&mut replica, load_element(1, b"late"));
    assert_eq!(element_keys(&replica), [id(1).element_key(&[b"e"]), id(1).garbage_key()]);
    assert_eq!(value_of(&replica, "k"), None);
    restart_and_verify(&mut replica);
}

#[test]
fn discarded_rows_of_a_loaded_collection_are_reclaimed_only_after_opening() {
    let mut replica = new_replica();
    apply(&mut replica, load_values(vec![("k", header(1, None))]));
    for number in [1, 2, 1] {
        apply(&mut replica, load_element(1, &[DISCARD_RECORD_TAG, number]));
    }
    restart_and_verify(&mut replica);
    assert!(element_keys(&replica).contains(&id(1).discard_marker_key()));
    assert_eq!(replica.machine.applied_state().garbage_markers, 1);
    assert!(!replica.machine.applied_state().access.allows_reclaiming());
    apply(&mut replica, open(0));
    assert!(replica.machine.applied_state().access.allows_reclaiming());
}

#[test]
fn load_after_opening_does_not_bring_back_a_deleted_key() {
    let mut replica = new_replica();
    let load = load_values(vec![("k", Value::string("v"))]);
    apply(&mut replica, load.clone());
    apply(&mut replica, open(0));
    write(&mut replica, txn_op("k", Action::Delete));
    restart_and_verify(&mut replica);
    assert!(matches!(apply(&mut replica, load), CommandReply::Rejected(_)));
    assert_eq!(value_of(&replica, "k"), None);
}

#[test]
fn opening_raises_all_versions_once() {
    const FLOOR: u64 = 1000;
    let mut replica = replica_with_initial_state(InitialState::Value);
    let check = |replica: &mut InMemoryReplica, key, expect| write(replica, check_op(key, expect));
    // The second command is a delayed duplicate.
    for timestamp in [0, 2 * FLOOR] {
        replica.apply_command(&command_at(timestamp, open(FLOOR)));
        let failed = condition_failed_reply(0, Some(("old", FLOOR + 1, FLOOR + 1)));
        assert_eq!(check(&mut replica, "k", Precondition::Revision(Revision(20))), failed);
        assert!(is_written(&check(&mut replica, "k", Precondition::Revision(Revision(FLOOR + 1)))));
        for key in ["k", "missing"] {
            let since = |revision| Precondition::UnmodifiedSince(Revision(revision));
            assert!(!is_written(&check(&mut replica, key, since(FLOOR))));
            assert!(is_written(&check(&mut replica, key, since(FLOOR + 1))));
        }
        assert!(replica.machine.applied_state().revision > Revision(FLOOR + 1));
    }
    let record = read_from_replica(&replica, "k").unwrap().to_record();
    let reported = replica.machine.applied_state().access.apply_floor_to_record(record);
    assert_eq!(reported.version, Revision(FLOOR + 1).into());
    write(&mut replica, put_op("k", "new"));
    restart_and_verify(&mut replica);
}

#[test]
fn opening_ends_the_sessions_that_can_have_written_elsewhere() {
    const SEALED_MS: u64 = 50_000;
    let mut replica = new_replica();
    let put = |started_ms, sequence| Command {
        session: Some(session_tag(started_ms, sequence)),
        ..write_command(at_ms(SEALED_MS + 1), vec![put_op("k", "v")])
    };
    let first = replica.apply_command(&put(1, 1));
    apply(&mut replica, open(at_ms(SEALED_MS)));
    assert_eq!(replica.apply_command(&put(1, 1)), first);
    for started_ms in [1, SEALED_MS + MAX_START_LEAD_MS] {
        let reply = replica.apply_command(&put(started_ms, 2));
        let CommandReply::Rejected(WriteRejection::Session(error)) = reply else {
            panic!("{reply:?}")
        };
        assert!(matches!(error, SessionError::Unknown { .. }), "{error}");
    }
    for sequence in [1, 2] {
        assert!(is_written(
            &replica.apply_command(&put(SEALED_MS + MAX_START_LEAD_MS + 1, sequence))
        ));
    }
}
