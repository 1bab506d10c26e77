//! Tests of integers, sets and expiring values.

use std::collections::BTreeSet;

use super::*;
use crate::collection::header::CollectionType;
use crate::collection::map::Map;
use crate::collection::set::{Set, encode_inline_set};
use crate::collection::store::memory::MemoryShard;
use crate::collection::store::rows::{Table, Value, WriteSet};
use crate::shard::command::SetUpdate;
use crate::shard::cross_shard::TransactionId;
use crate::shard::integer::{Comparison, IntegerBounds};
use crate::shard::machine::properties::scan_next_row;
use crate::shard::verification::RowCondition;
use crate::types::{Expiry, PartitionId};

fn update_set_action(add: &[&str], remove: &[&str]) -> Action {
    let [add, remove] = [add, remove].map(|all| all.iter().map(|element| bytes(element)).collect());
    Action::UpdateSet(SetUpdate { add, remove, seed: 7 })
}

/// Applies one action to the key "k". Returns the action's result, or an error if the action cannot
/// be applied to the key's current value.
fn apply_action(
    replica: &mut InMemoryReplica,
    timestamp: u64,
    action: Action,
) -> Result<TxnOpResult, ValueError> {
    match replica.apply_command(&write_command(timestamp, vec![txn_op("k", action)])) {
        CommandReply::Written { mut results, .. } => Ok(results.remove(0)),
        CommandReply::Rejected(WriteRejection::WrongValue { op_index: 0, problem: error }) => {
            Err(error)
        }
        other => panic!("{other:?}"),
    }
}

fn current_value(replica: &InMemoryReplica) -> Option<String> {
    let value = read_from_replica(replica, "k")?.value?;
    Some(String::from_utf8(value.to_vec()).unwrap())
}

/// Returns the members of the set at "k" as a JSON array.
fn current_members(replica: &InMemoryReplica) -> Option<Bytes> {
    let header = read_from_replica(replica, "k")?.set_header()?;
    let members = Vec::from_iter(replica.table.members(header.id));
    assert_eq!(members.len() as u64, header.len);
    encode_inline_set(&members)
}

#[test]
fn integer_and_set_updates_are_applied() {
    let mut replica = new_replica();
    for (delta, sum) in [(5, 5), (-7, -2)] {
        assert_eq!(apply_action(&mut replica, 1, Action::Add(delta)).unwrap().count, sum);
        assert_eq!(current_value(&replica), Some(sum.to_string()));
    }
    let outcome = apply_action(&mut replica, 1, Action::GetAndDelete).unwrap();
    assert_eq!(
        (outcome.existed, outcome.previous, outcome.created),
        (true, Some(bytes("-2")), None)
    );
    let cases: [(&[&str], &[&str], i64, &str); 5] = [
        (&["b", "a"], &[], 2, r#"["a","b"]"#),
        (&["a"], &["b", "x"], 1, r#"["a"]"#),
        (&["a"], &["a"], 0, r#"["a"]"#),
        (&[], &["b"], 0, r#"["a"]"#),
        (&["c"], &["a"], 2, r#"["c"]"#),
    ];
    for (add, remove, count, value) in cases {
        let outcome = apply_action(&mut replica, 1, update_set_action(add, remove)).unwrap();
        assert_eq!((outcome.count, outcome.kind), (count, ValueKind::Collection));
        assert_eq!(current_members(&replica), Some(bytes(value)));
        assert_eq!(outcome.elements as usize, value.split(',').count());
    }
    let header = read_from_replica(&replica, "k").unwrap().value;
    let outcome = apply_action(&mut replica, 1, Action::Read).unwrap();
    assert_eq!((outcome.kind, outcome.previous), (ValueKind::Collection, header));
    assert_eq!(
        apply_action(&mut replica, 1, update_set_action(&[], &["c"])).unwrap().created,
        None
    );
    assert_eq!(current_value(&replica), None, "an empty set is deleted");
}

#[test]
fn unchanged_set_keeps_its_revision() {
    let mut replica = new_replica();
    replica.apply_command(&write_command(10, vec![txn_op("k", update_set_action(&["a"], &[]))]));
    let original = read_from_replica(&replica, "k");
    let header_bytes = original.clone().unwrap().value.unwrap().len() as u64;
    let result = txn_op_result(true, Some(10), header_bytes);
    let outcome = TxnOpResult { kind: ValueKind::Collection, elements: 1, ..result };
    for action in [
        update_set_action(&["a"], &[]),
        update_set_action(&[], &["b"]),
        update_set_action(&["a"], &["a"]),
    ] {
        let reply = replica.apply_command(&write_command(20, vec![txn_op("k", action)]));
        assert_eq!(reply, written_reply(10, vec![outcome.clone()]));
        assert_eq!(read_from_replica(&replica, "k"), original);
    }
    let ops = vec![txn_op("k", update_set_action(&["a"], &[])), put_op("other", "v")];
    let reply = replica.apply_command(&write_command(30, ops));
    assert_eq!(reply, written_reply(30, vec![outcome, txn_op_result(false, Some(30), 1)]));
    assert_eq!(read_from_replica(&replica, "k"), original);
}

fn bounded_add(by: i64, min: Option<i64>, max: Option<i64>) -> Action {
    Action::BoundedAdd { by, bounds: IntegerBounds { min, max } }
}

#[test]
fn increment_outside_its_bounds_fails_and_rolls_back_the_transaction() {
    // The initial value, the increment, and the total if it is allowed.
    let cases = [
        (None, bounded_add(-1, Some(0), None), None),
        (None, bounded_add(2, Some(2), Some(2)), Some("2")),
        (Some("1"), bounded_add(-1, Some(0), None), Some("0")),
        (Some("1"), bounded_add(-2, Some(0), None), None),
        (Some("1"), bounded_add(2, None, Some(2)), None),
        (Some("-5"), bounded_add(1, Some(0), None), None),
        (Some("-5"), bounded_add(5, Some(0), None), Some("0")),
        (Some("1"), bounded_add(i64::MAX, None, Some(i64::MAX)), None),
        (Some("-1"), bounded_add(i64::MIN, Some(0), None), None),
    ];
    for (initial, action, total) in cases {
        let mut replica = new_replica();
        if let Some(initial) = initial {
            apply_action(&mut replica, 1, Action::Put(bytes(initial))).unwrap();
        }
        let current = read_from_replica(&replica, "k");
        let ops = vec![put_op("other", "v"), txn_op("k", action.clone())];
        let reply = replica.apply_command(&write_command(2, ops));
        let failed =
            CommandReply::Rejected(WriteRejection::ConditionFailed { op_index: 1, current });
        assert_eq!(reply == failed, total.is_none(), "{initial:?} {action:?}: {reply:?}");
        assert_eq!(current_value(&replica).as_deref(), total.or(initial), "{action:?}");
        assert_eq!(read_from_replica(&replica, "other").is_some(), total.is_some(), "{action:?}");
    }
}

#[test]
fn action_on_wrong_type_is_rejected() {
    let text = |text| Action::Put(bytes(text));
    let set = || update_set_action(&["a"], &[]);
    let is_positive = || Action::Check(Precondition::Compare(Comparison::GreaterThan, 0));
    let cases = [
        (set(), Action::Add(1), ValueError::IsCollection),
        (set(), Action::Append(bytes("a")), ValueError::IsCollection),
        (set(), Action::GetAndSet(bytes("a")), ValueError::IsCollection),
        (set(), Action::GetAndDelete, ValueError::IsCollection),
        (text("[]"), set(), ValueError::NotASet),
        (text(""), Action::Add(1), ValueError::NotAnInteger),
        (text("+1"), Action::Add(1), ValueError::NotAnInteger),
        (text("01"), Action::Add(1), ValueError::NotAnInteger),
        (text("1 "), Action::Add(1), ValueError::NotAnInteger),
        (set(), bounded_add(1, Some(0), None), ValueError::IsCollection),
        (set(), is_positive(), ValueError::IsCollection),
        (text("01"), bounded_add(1, Some(0), None), ValueError::NotAnInteger),
        (text("01"), is_positive(), ValueError::NotAnInteger),
        (text("1"), bounded_add(i64::MAX, Some(0), None), ValueError::Overflow),
        (text("1"), Action::Add(i64::MAX), ValueError::Overflow),
        (text("-2"), Action::Add(i64::MIN), ValueError::Overflow),
    ];
    for (before, action, error) in cases {
        let mut replica = new_replica();
        apply_action(&mut replica, 1, before).unwrap();
        let original = read_from_replica(&replica, "k");
        assert_eq!(apply_action(&mut replica, 2, action.clone()), Err(error), "{action:?}");
        assert_eq!(read_from_replica(&replica, "k"), original);
    }
    for action in [text("t"), Action::Replace(bytes("t"))] {
        let mut replica = new_replica();
        apply_action(&mut replica, 1, set()).unwrap();
        assert_eq!(apply_action(&mut replica, 2, action).unwrap().kind, ValueKind::String);
        assert_eq!(
            current_value(&replica).as_deref(),
            Some("t"),
            "these actions overwrite a value of any type"
        );
    }
}

/// Returns the IDs of the collections that have element rows, and the IDs of the collections that
/// are marked as garbage.
fn collections_with_rows(replica: &InMemoryReplica) -> [BTreeSet<CollectionId>; 2] {
    [CollectionId::of_element_key, CollectionId::of_garbage_key].map(|id_of| {
        let rows = replica.table.rows().filter(|row| row.keyspace == KeyspaceId::ELEMENTS);
        rows.filter_map(|row| id_of(&row.key)).collect()
    })
}

#[test]
fn set_that_a_transaction_discards_leaves_no_unmarked_rows() {
    let mut replica = new_replica();
    apply_action(&mut replica, 1, update_set_action(&["a"], &[])).unwrap();
    let first = read_from_replica(&replica, "k").unwrap().collection_id().unwrap();
    let actions = [
        update_set_action(&[], &["a"]),
        update_set_action(&["b"], &[]),
        Action::Delete,
        update_set_action(&["c", "d"], &[]),
        update_set_action(&["e"], &["c"]),
    ];
    replica.apply_command(&write_command(2, actions.map(|action| txn_op("k", action)).into()));
    assert_eq!(current_members(&replica), Some(bytes(r#"["d","e"]"#)));
    let last = read_from_replica(&replica, "k").unwrap().collection_id().unwrap();
    let expected = [BTreeSet::from([first, last]), BTreeSet::from([first])];
    assert_eq!(collections_with_rows(&replica), expected);
}

#[test]
fn set_updates_and_procedures_share_one_set() {
    let key = Key::from("k");
    let mut replica = new_replica();
    let mut shard = MemoryShard::default();
    let created = shard.transact(|transaction| {
        let mut map = Map::new(transaction, CollectionType::Set);
        for member in [b"a", b"b"] {
            map.insert(transaction, member, &[]).unwrap();
        }
        map.store(transaction, &key).unwrap();
        transaction.writes().clone()
    });
    let effects = Operation::Effects { writes: created.unwrap(), reply: None };
    replica.apply_command(&command_at(1, effects));
    let result = apply_action(&mut replica, 2, update_set_action(&["b", "c"], &["a"])).unwrap();
    assert_eq!((result.count, result.elements), (2, 2));

    let mut writes = WriteSet::default();
    for row in replica.table.rows() {
        let table = match row.keyspace {
            KEYSPACE => Table::Keys,
            KeyspaceId::ELEMENTS => Table::Elements,
            _ => continue,
        };
        let StoredValue { value, kind, expires_at, .. } =
            StoredValue::from_record(&row.record).unwrap();
        writes.insert(table, row.key, value.map(|bytes| Value { bytes, kind, expires_at }));
    }
    shard.apply(&writes);
    let read = shard.transact(|transaction| {
        let set = Set::load(transaction, &key).unwrap();
        assert_eq!(set.contains(transaction, b"c"), Ok(true));
        set.members(transaction).unwrap()
    });
    assert_eq!(read.unwrap(), ["b", "c"]);
}

#[test]
fn prepared_set_update_takes_effect_only_if_it_commits() {
    for (committed, members) in [(Some(Revision(20)), r#"["b","c"]"#), (None, r#"["a","b"]"#)] {
        let mut replica = new_replica();
        apply_action(&mut replica, 1, update_set_action(&["a", "b"], &[])).unwrap();
        let id = TransactionId { started: Timestamp(15), nonce: 1 };
        let ops = vec![txn_op("k", update_set_action(&["c"], &["a"]))].into();
        let prepare = CrossShardCommand::Prepare {
            id,
            home: PartitionId(1),
            priority: Default::default(),
            ops,
        };
        replica.apply_command(&command_at(20, Operation::CrossShard(Box::new(prepare))));
        assert_eq!(current_members(&replica), Some(bytes(r#"["a","b"]"#)));
        replica.machine = replica.table.restore_state_machine(SessionLimits::default());
        let resolve = CrossShardCommand::Resolve(vec![Resolution { id, committed }]);
        replica.apply_command(&command_at(30, Operation::CrossShard(Box::new(resolve))));
        assert_eq!(current_members(&replica), Some(bytes(members)));
        while !scan_next_row(&mut replica) {}
        assert_eq!(replica.machine.verification().condition(), RowCondition::Intact);
    }
}

fn timestamp_at_ms(ms: u64) -> u64 {
    Timestamp::from_wall_ms(ms).0
}

/// Returns a replica whose current time is 5 ms, and in which the key "k" holds an integer that
/// expires at 7 ms.
fn replica_with_expiring_value() -> InMemoryReplica {
    let mut replica = new_replica();
    let ops = vec![put_op("k", "1"), txn_op("k", Action::SetExpiry(Some(Expiry(7))))];
    let CommandReply::Written { results, .. } =
        replica.apply_command(&write_command(timestamp_at_ms(5), ops))
    else {
        panic!("the write was rejected")
    };
    assert_eq!(
        results.iter().map(|result| result.expires_at).collect::<Vec<_>>(),
        [None, Some(Expiry(7))]
    );
    replica
}

#[test]
fn value_expires_when_revision_timestamp_reaches_its_expiry_time() {
    let absent = || vec![check_op("k", Precondition::Absent)];
    let mut replica = replica_with_expiring_value();
    assert!(matches!(
        replica.apply_command(&write_command(timestamp_at_ms(6), absent())),
        CommandReply::Rejected(_)
    ));
    // A write to another key advances the group's time to 7 ms, which is the expiry time of "k".
    // The value must stay expired for a later command with an earlier timestamp, because the
    // group's time never moves back.
    replica.apply_command(&write_command(timestamp_at_ms(7), vec![put_op("other", "v")]));
    assert!(current_value(&replica).is_some() && !live_user_values(&replica.table).is_empty());
    assert_eq!(
        live_user_values(&replica.table).len(),
        1,
        "the expired value is still stored but is not visible"
    );
    let revision = timestamp_at_ms(7) + 1;
    let reply = replica.apply_command(&write_command(timestamp_at_ms(1), absent()));
    assert_eq!(reply, written_reply(revision, vec![txn_op_result(false, None, 0)]));
    let tombstone = expected_tombstone(revision)
        .map(|tombstone| StoredValue { expires_at: Some(Expiry(7)), ..tombstone });
    assert_eq!(
        read_from_replica(&replica, "k"),
        tombstone,
        "the first access writes a tombstone that keeps the expiry time"
    );
    replica.apply_command(&write_command(timestamp_at_ms(1), absent()));
    assert_eq!(read_from_replica(&replica, "k"), tombstone, "the tombstone is written only once");
    let mut replica = replica_with_expiring_value();
    assert_eq!(
        apply_action(&mut replica, timestamp_at_ms(7), Action::Add(1)).unwrap(),
        TxnOpResult { count: 1, ..txn_op_result(false, Some(timestamp_at_ms(7)), 1) }
    );
}

#[test]
fn unmodified_since_condition_detects_intervening_write() {
    let delete = || vec![txn_op("k", Action::Delete)];
    let expiring_put =
        |expiry| vec![put_op("k", "2"), txn_op("k", Action::SetExpiry(Some(Expiry(expiry))))];
    let cases = [
        (vec![], true),
        (vec![vec![put_op("other", "v")], delete()], true),
        (vec![vec![put_op("k", "2")], delete()], false),
        (vec![expiring_put(7)], false),
        (vec![expiring_put(1)], false),
    ];
    for ((meanwhile, holds), had_value) in
        cases.iter().flat_map(|case| [(case, false), (case, true)])
    {
        let mut replica = new_replica();
        if had_value {
            replica.apply_command(&write_command(timestamp_at_ms(1), vec![put_op("k", "1")]));
            replica.apply_command(&write_command(timestamp_at_ms(1), delete()));
        }
        let found =
            read_from_replica(&replica, "k").map(|stored| stored.modified).unwrap_or_default();
        for ops in meanwhile {
            replica.apply_command(&write_command(timestamp_at_ms(2), ops.clone()));
        }
        let since = check_op("k", Precondition::UnmodifiedSince(found));
        let reply = replica.apply_command(&write_command(timestamp_at_ms(9), vec![since]));
        let succeeded = matches!(reply, CommandReply::Written { .. });
        assert_eq!(succeeded, *holds, "{meanwhile:?}, {had_value}");
    }
    // Expiry alone does not change a key's revision: the tombstone is written only when a command
    // accesses the key. An `UnmodifiedSince` condition with the revision of the last write
    // therefore holds once the value has expired.
    let mut replica = replica_with_expiring_value();
    replica.apply_command(&write_command(timestamp_at_ms(7), vec![put_op("other", "v")]));
    let since = check_op(
        "k",
        Precondition::UnmodifiedSince(read_from_replica(&replica, "k").unwrap().modified),
    );
    let reply = replica.apply_command(&write_command(timestamp_at_ms(8), vec![since]));
    assert_eq!(reply, written_reply(timestamp_at_ms(8), vec![txn_op_result(false, None, 0)]));
}

#[test]
fn updates_keep_expiry_and_overwrites_clear_it() {
    let expiry = Some(Expiry(7));
    let cases = [
        (Action::Append(bytes("0")), expiry),
        (Action::Add(1), expiry),
        (Action::Replace(bytes("2")), expiry),
        (Action::Read, expiry),
        (Action::Check(Precondition::Present), expiry),
        (Action::Put(bytes("2")), None),
        (Action::GetAndSet(bytes("2")), None),
        (Action::SetExpiry(None), None),
        (Action::SetExpiry(Some(Expiry(9))), Some(Expiry(9))),
    ];
    for (action, expiry) in cases {
        let mut replica = replica_with_expiring_value();
        let outcome = apply_action(&mut replica, timestamp_at_ms(6), action.clone()).unwrap();
        assert_eq!((outcome.existed, outcome.expires_at), (true, expiry), "{action:?}");
        assert_eq!(read_from_replica(&replica, "k").unwrap().expires_at, expiry, "{action:?}");
    }
    let mut replica = replica_with_expiring_value();
    let outcome =
        apply_action(&mut replica, timestamp_at_ms(6), Action::SetExpiry(Some(Expiry(6)))).unwrap();
    assert_eq!(
        (outcome, read_from_replica(&replica, "k")),
        (txn_op_result(true, None, 0), expected_tombstone(timestamp_at_ms(6)))
    );
    assert_eq!(
        apply_action(&mut replica, timestamp_at_ms(6), Action::SetExpiry(expiry)).unwrap(),
        txn_op_result(false, None, 0)
    );
}

#[test]
fn default_ttl_applies_to_created_and_replaced_keys() {
    let put = || Action::Put(bytes("1"));
    let default = Some(Expiry(150));
    // Each case lists an action, and the expiry after it if the key is missing or never expires.
    let cases = [
        (put(), default, default),
        (Action::GetAndSet(bytes("1")), default, default),
        (Action::Replace(bytes("1")), default, None),
        (Action::Append(bytes("1")), default, None),
        (Action::Add(1), default, None),
        (Action::SetTtl(7), None, Some(Expiry(107))),
        (Action::Read, None, None),
    ];
    let expiry_after = |existing: Option<Action>, actions: Vec<Action>| {
        let mut replica = new_replica();
        if let Some(existing) = existing {
            apply_action(&mut replica, 1, existing).unwrap();
        }
        let ops = actions.into_iter().map(|action| txn_op("k", action)).collect();
        let command =
            Command { ttl_start_ms: 100, default_ttl_ms: Some(50), ..write_command(2, ops) };
        assert!(matches!(replica.apply_command(&command), CommandReply::Written { .. }));
        read_from_replica(&replica, "k").and_then(|stored| stored.expires_at)
    };
    for (action, if_missing, if_present) in cases {
        assert_eq!(expiry_after(None, vec![action.clone()]), if_missing, "{action:?}");
        assert_eq!(expiry_after(Some(put()), vec![action.clone()]), if_present, "{action:?}");
    }
    assert_eq!(expiry_after(None, vec![put(), Action::SetExpiry(None)]), None);
    assert_eq!(expiry_after(Some(put()), vec![Action::Delete, Action::Add(1)]), default);
}
