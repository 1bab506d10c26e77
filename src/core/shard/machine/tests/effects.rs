//! Tests of [`Operation::Effects`], and of what other commands do to the header of a collection.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::collection::header::{CollectionHeader, CollectionType};
use crate::collection::store::rows::{Table, Value, WriteSet};
use crate::listing::KeyRange;
use crate::shard::command::{RequestFingerprint, SetUpdate};
use crate::shard::cross_shard::TransactionId;
use crate::shard::machine::properties::scan_next_row;
use crate::shard::range_delete::BatchSize;
use crate::shard::verification::RowCondition;
use crate::types::{Expiry, PartitionId};

fn id(number: u8) -> CollectionId {
    CollectionId([number; CollectionId::BYTES])
}

fn header(number: u8, expires_at: Option<Expiry>) -> Option<Value> {
    let collection_type = CollectionType::List;
    let state = Bytes::new();
    Some(CollectionHeader { collection_type, id: id(number), len: 1, state, expires_at }.to_value())
}

fn key_write(key: &str, value: Option<Value>) -> (Table, Key, Option<Value>) {
    (Table::Keys, Key::from(key), value)
}

fn element_write(number: u8, value: Option<&str>) -> (Table, Key, Option<Value>) {
    let value = value.map(|value| Value::string(bytes(value)));
    (Table::Elements, id(number).element_key(&[b"e"]), value)
}

fn effects(timestamp: u64, rows: Vec<(Table, Key, Option<Value>)>) -> Command {
    let mut writes = WriteSet::default();
    for (table, key, value) in rows {
        writes.insert(table, key, value);
    }
    command_at(timestamp, Operation::Effects { writes, reply: None })
}

/// Returns the first timestamp of a millisecond.
fn at_ms(time_ms: u64) -> u64 {
    Timestamp::from_wall_ms(time_ms).0
}

/// Returns a replica in which the key "k" holds collection 1 until the time 100.
fn replica_with_collection() -> InMemoryReplica {
    let mut replica = new_replica();
    let rows = vec![key_write("k", header(1, Some(Expiry(100)))), element_write(1, Some("v"))];
    replica.apply_command(&effects(10, rows));
    replica
}

fn stored_values(replica: &InMemoryReplica, keyspace: KeyspaceId) -> Vec<(Key, StoredValue)> {
    let rows = replica.table.rows().filter(|row| row.keyspace == keyspace);
    let rows = rows.filter(|row| row.record.value.is_some());
    rows.map(|row| (row.key, StoredValue::from_record(&row.record).unwrap())).collect()
}

/// Returns the collections that are marked as garbage, after checking their count.
fn garbage(replica: &InMemoryReplica) -> Vec<CollectionId> {
    let rows = stored_values(replica, KeyspaceId::ELEMENTS);
    let ids: Vec<_> =
        rows.iter().filter_map(|(key, _)| CollectionId::of_garbage_key(key)).collect();
    assert_eq!(replica.machine.applied_state().garbage_markers, ids.len() as u64);
    ids
}

#[test]
fn effects_keep_the_creation_revision_of_a_live_value() {
    let mut replica = replica_with_collection();
    replica.apply_command(&effects(20, vec![key_write("k", header(1, Some(Expiry(100))))]));
    let stored = read_from_replica(&replica, "k").unwrap();
    assert_eq!((stored.created, stored.modified), (Revision(10), Revision(20)));
    assert_eq!((stored.kind, stored.expires_at), (ValueKind::Collection, Some(Expiry(100))));

    replica.apply_command(&effects(at_ms(100), vec![key_write("k", Some(Value::string("v")))]));
    assert_eq!(replica.machine.applied_state().time_ms, 100);
    assert_eq!(read_from_replica(&replica, "k"), expected_value(at_ms(100), at_ms(100), "v"));
}

#[test]
fn delete_of_a_missing_row_leaves_a_tombstone_only_for_a_key() {
    let mut replica = new_replica();
    replica.apply_command(&effects(10, vec![key_write("k", None), element_write(1, None)]));
    assert_eq!(read_from_replica(&replica, "k"), expected_tombstone(10));
    assert!(replica.table.rows().all(|row| row.keyspace != KeyspaceId::ELEMENTS));
}

#[test]
fn element_tombstone_is_covered_by_the_watermark() {
    let mut replica = replica_with_collection();
    replica.apply_command(&effects(20, vec![element_write(1, None)]));
    replica.apply_command(&command_at(30, Operation::RaiseWatermark { watermark: Revision(25) }));
    let applied = replica.machine.applied_state();
    assert_eq!(applied.tombstone_watermark(KeyspaceId::ELEMENTS), Revision(20));
}

#[test]
fn feed_has_the_header_but_no_elements_or_markers() {
    let mut replica = replica_with_collection();
    replica.apply_command(&command_at(20, Operation::SetFeed { generation: 1, is_enabled: true }));
    let rows = vec![key_write("k", header(2, None)), element_write(2, Some("v"))];
    replica.apply_command(&effects(30, rows));
    replica.apply_command(&effects(40, vec![element_write(1, None)]));
    let feed = replica.table.rows().filter(|row| row.keyspace == KeyspaceId::FEED);
    let feed = feed.map(|row| crate::shard::feed::FeedRow::decode(&row.key, &row.record).unwrap());
    let keys: Vec<Key> = feed.flat_map(|row| row.changes).map(|(key, _)| key).collect();
    assert_eq!(keys, [Key::from("k")]);
}

#[test]
fn every_way_to_remove_a_header_marks_its_elements() {
    let write = |timestamp, action| write_command(timestamp, vec![txn_op("k", action)]);
    let keys = Box::new(KeyRange::with_prefix(b""));
    for command in [
        effects(20, vec![key_write("k", None)]),
        effects(20, vec![key_write("k", Some(Value::string("v")))]),
        effects(20, vec![key_write("k", header(2, None))]),
        effects(at_ms(100), vec![key_write("k", header(2, None))]),
        write(20, Action::Put(bytes("v"))),
        write(20, Action::Replace(bytes("v"))),
        write(20, Action::Delete),
        write_command(
            20,
            vec![check_op("k", Precondition::Revision(Revision(10))), txn_op("k", Action::Delete)],
        ),
        write(20, Action::SetExpiry(Some(Expiry(0)))),
        write(at_ms(100), Action::Read),
        write(at_ms(100), Action::Add(1)),
        write_command(20, vec![txn_op("k", Action::Delete), put_op("k", "v")]),
        command_at(20, Operation::DeleteRange { keys, atomic: false, size: BatchSize::Ordinary }),
    ] {
        let mut replica = replica_with_collection();
        replica.apply_command(&command);
        assert_eq!(garbage(&replica), [id(1)], "{command:?}");
    }
}

#[test]
fn header_that_is_kept_or_renamed_is_not_garbage() {
    for command in [
        effects(20, vec![key_write("k", header(1, None))]),
        effects(20, vec![key_write("k", None), key_write("a", header(1, None))]),
        effects(20, vec![key_write("k", header(2, None)), key_write("z", header(1, None))]),
        write_command(20, vec![txn_op("k", Action::SetTtl(5))]),
        write_command(20, vec![txn_op("k", Action::Read)]),
        write_command(20, vec![txn_op("k", Action::Delete), check_op("k", Precondition::Present)]),
    ] {
        let mut replica = replica_with_collection();
        replica.apply_command(&command);
        assert_eq!(garbage(&replica), [], "{command:?}");
        let values = stored_values(&replica, KEYSPACE);
        assert!(values.iter().any(|(_, stored)| stored.collection_id() == Some(id(1))));
    }
}

#[test]
fn transaction_across_shards_marks_a_header_only_when_it_removes_it() {
    let transaction = TransactionId { started: Timestamp(15), nonce: 1 };
    for (action, expected) in [(Action::Delete, vec![id(1)]), (Action::SetTtl(5), vec![])] {
        let mut replica = replica_with_collection();
        let ops = vec![txn_op("k", action)].into();
        let prepare = CrossShardCommand::Prepare {
            id: transaction,
            home: PartitionId(1),
            priority: Default::default(),
            ops,
        };
        replica.apply_command(&command_at(20, Operation::CrossShard(Box::new(prepare))));
        assert_eq!(garbage(&replica), []);
        let resolution = Resolution { id: transaction, committed: Some(Revision(20)) };
        let resolve = CrossShardCommand::Resolve(vec![resolution]);
        replica.apply_command(&command_at(30, Operation::CrossShard(Box::new(resolve))));
        assert_eq!(garbage(&replica), expected);
        let stored = read_from_replica(&replica, "k").unwrap();
        assert_eq!(stored.modified, Revision(30));
        assert_eq!(stored.collection_id().is_some(), expected.is_empty());
    }
}

#[test]
fn actions_on_the_content_of_a_header_are_rejected() {
    for action in [
        Action::Append(bytes("v")),
        Action::GetAndSet(bytes("v")),
        Action::GetAndDelete,
        Action::Add(1),
        Action::Check(Precondition::Value(header(1, None).unwrap().bytes)),
    ] {
        let command = write_command(20, vec![txn_op("k", action)]);
        let expected =
            WriteRejection::WrongValue { op_index: 0, problem: ValueError::IsCollection };
        let reply = replica_with_collection().apply_command(&command);
        assert_eq!(reply, CommandReply::Rejected(expected), "{command:?}");
    }
    let update = write_command(20, vec![txn_op("k", Action::UpdateSet(SetUpdate::default()))]);
    let expected = WriteRejection::WrongValue { op_index: 0, problem: ValueError::NotASet };
    assert_eq!(replica_with_collection().apply_command(&update), CommandReply::Rejected(expected));
}

fn call_tag(client: u64, sequence: u64, input: &str) -> SessionTag {
    let request = Some(RequestFingerprint::new("", input.as_bytes()));
    SessionTag { client: ClientId(client), started_ms: 1, sequence, acknowledged: 0, request }
}

fn call(tag: SessionTag, reply_bytes: usize) -> Command {
    let mut command = effects(0, vec![key_write("k", Some(Value::string("v")))]);
    if let Operation::Effects { reply, .. } = &mut command.operation {
        *reply = Some(vec![0; reply_bytes].into());
    }
    Command { session: Some(tag), ..command }
}

#[test]
fn session_caches_large_replies_within_one_allowance() {
    let large = max_cached_call_reply_bytes(MAX_BYTES);
    let mut replica = new_replica();
    for (sequence, bytes, is_cached) in [(1, large, true), (2, large, false), (3, 100, true)] {
        let tag = call_tag(1, sequence, "input");
        assert_eq!(replica.machine.check_session(tag, 0), None);
        let revision = Revision(sequence);
        let reply = Some(Bytes::from(vec![0; bytes]));
        let executed = replica.apply_command(&call(tag, bytes));
        assert_eq!(executed, CommandReply::Called { revision, reply: reply.clone() });
        let cached = CommandReply::Called { revision, reply: reply.filter(|_| is_cached) };
        let restarted = replica.table.restore_state_machine(SessionLimits::default());
        assert_eq!(restarted.check_session(tag, 0), Some(cached));
    }
    let reused = CommandReply::Rejected(SessionError::Reused { sequence: 1 }.into());
    assert_eq!(replica.machine.check_session(call_tag(1, 1, "other"), 0), Some(reused));
}

/// The leader has checked all sessions of a turn before the first of its entries is applied.
#[test]
fn call_of_an_evicted_session_is_applied_without_reopening_it() {
    let mut replica =
        InMemoryReplica::new(SessionLimits { max_sessions: 1, ..SessionLimits::default() });
    replica.apply_command(&call(call_tag(1, 1, "first"), 1));
    replica.apply_command(&call(call_tag(2, 1, "evicts"), 1));
    replica.apply_command(&call(call_tag(1, 2, "second"), 1));
    assert_eq!(read_from_replica(&replica, "k"), expected_value(1, 3, "v"));
    let retry = replica.machine.check_session(call_tag(1, 1, "first"), 0);
    let Some(CommandReply::Rejected(WriteRejection::Session(error))) = retry else {
        panic!("{retry:?}")
    };
    assert!(matches!(error, SessionError::Unknown { .. }), "{error}");
}

/// One change to a shard with the keys "0" to "3".
#[derive(Clone, Debug)]
enum Step {
    Create { key: u8, ttl_ms: Option<u64> },
    Rename { from: u8, to: u8 },
    Act { key: u8, action: Action },
    DeleteAll,
    Reclaim,
    Restart,
}

fn any_step() -> impl Strategy<Value = Step> {
    let action = prop_oneof![
        Just(Action::Put(bytes("v"))),
        Just(Action::Delete),
        Just(Action::Read),
        Just(Action::Add(1)),
        (0..5_u64).prop_map(Action::SetTtl),
    ];
    prop_oneof![
        5 => (0..4_u8, proptest::option::of(1..5_u64))
            .prop_map(|(key, ttl_ms)| Step::Create { key, ttl_ms }),
        3 => (0..4_u8, 0..4_u8).prop_map(|(from, to)| Step::Rename { from, to }),
        5 => (0..4_u8, action).prop_map(|(key, action)| Step::Act { key, action }),
        1 => Just(Step::DeleteAll),
        3 => Just(Step::Reclaim),
        1 => Just(Step::Restart),
    ]
}

/// Applies a step at the time `number`, which is also the ID of the collection that it may create.
fn apply_step(replica: &mut InMemoryReplica, number: u8, step: Step) {
    let now = at_ms(number.into());
    let command = match step {
        Step::Create { key, ttl_ms } => {
            let value = header(number, ttl_ms.map(|ttl_ms| Expiry(u64::from(number) + ttl_ms)));
            effects(now, vec![key_write(&key.to_string(), value), element_write(number, Some("v"))])
        }
        Step::Rename { from, to } => {
            let stored = read_from_replica(replica, &from.to_string()).unwrap_or_default();
            let StoredValue { value, kind, expires_at, .. } = stored;
            let value = value.map(|bytes| Value { bytes, kind, expires_at });
            effects(
                now,
                vec![key_write(&from.to_string(), None), key_write(&to.to_string(), value)],
            )
        }
        Step::Act { key, action } => write_command(now, vec![txn_op(&key.to_string(), action)]),
        Step::DeleteAll => {
            let keys = Box::new(KeyRange::with_prefix(b""));
            command_at(
                now,
                Operation::DeleteRange { keys, atomic: false, size: BatchSize::Ordinary },
            )
        }
        Step::Reclaim => {
            let Some(&id) = garbage(replica).first() else { return };
            let marker = (Table::Elements, id.garbage_key(), None);
            effects(now, vec![marker, element_write(id.0[0], None)])
        }
        Step::Restart => {
            replica.machine = replica.table.restore_state_machine(SessionLimits::default());
            return;
        }
    };
    replica.apply_command(&command);
}

proptest! {
    /// Also checks the key count, and that verification scans of both tables succeed meanwhile.
    #[test]
    fn elements_have_either_a_header_or_a_marker(steps in vec((any_step(), 0..4_usize), 1..60)) {
        let mut replica = new_replica();
        for (number, (step, pages)) in (1..).zip(steps) {
            apply_step(&mut replica, number, step);
            let values = stored_values(&replica, KEYSPACE);
            prop_assert_eq!(replica.machine.applied_state().key_count(), values.len() as u64);
            let mut owners = garbage(&replica);
            owners.extend(values.iter().filter_map(|(_, stored)| stored.collection_id()));
            owners.sort();
            let elements = stored_values(&replica, KeyspaceId::ELEMENTS);
            let stored: BTreeSet<_> =
                elements.iter().filter_map(|(key, _)| CollectionId::of_element_key(key)).collect();
            prop_assert_eq!(owners, Vec::from_iter(stored));
            for _ in 0..pages {
                scan_next_row(&mut replica);
                prop_assert_ne!(replica.machine.verification().condition(), RowCondition::Corrupt);
            }
        }
    }
}

#[test]
fn scan_finds_lost_rows_and_accepting_the_loss_corrects_the_key_count() {
    let element = (KeyspaceId::ELEMENTS, element_write(1, None).1);
    for (lost, key_count) in [(element, 1), ((KEYSPACE, Key::from("k")), 0)] {
        let mut replica = replica_with_collection();
        replica.table.0.remove(&lost).unwrap();
        while !scan_next_row(&mut replica) {}
        assert_eq!(replica.machine.verification().mismatch().unwrap().difference.rows, 1);
        assert!(replica.machine.accept_stored_rows());
        assert_eq!(replica.machine.applied_state().key_count(), key_count);
    }
}
