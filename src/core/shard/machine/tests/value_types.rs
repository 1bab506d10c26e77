//! Tests of integers, sets and expiring values.

use super::*;
use crate::shard::command::SetUpdate;
use crate::shard::integer::{Comparison, IntegerBounds};
use crate::shard::stored::ValueKind;
use crate::shard::value::decode_set_elements;
use crate::types::Expiry;

fn update_set_action(add: &[&str], remove: &[&str]) -> Action {
    let [add, remove] = [add, remove].map(|all| all.iter().map(|element| bytes(element)).collect());
    Action::UpdateSet(SetUpdate { add, remove })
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
        assert_eq!(
            (outcome.count, outcome.kind, current_value(&replica).as_deref()),
            (count, ValueKind::InlineSet, Some(value))
        );
        assert_eq!(
            decode_set_elements(&read_from_replica(&replica, "k").unwrap().value.unwrap()).len(),
            outcome.elements as usize
        );
    }
    let outcome = apply_action(&mut replica, 1, Action::Read).unwrap();
    assert_eq!((outcome.kind, outcome.previous), (ValueKind::InlineSet, Some(bytes(r#"["c"]"#))));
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
    let outcome =
        TxnOpResult { kind: ValueKind::InlineSet, elements: 1, ..txn_op_result(true, Some(10), 5) };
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
        (set(), Action::Add(1), ValueError::IsSet),
        (set(), Action::Append(bytes("a")), ValueError::IsSet),
        (set(), Action::GetAndSet(bytes("a")), ValueError::IsSet),
        (text("[]"), set(), ValueError::NotASet),
        (text(""), Action::Add(1), ValueError::NotAnInteger),
        (text("+1"), Action::Add(1), ValueError::NotAnInteger),
        (text("01"), Action::Add(1), ValueError::NotAnInteger),
        (text("1 "), Action::Add(1), ValueError::NotAnInteger),
        (set(), bounded_add(1, Some(0), None), ValueError::IsSet),
        (set(), is_positive(), ValueError::IsSet),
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
    for action in [
        text("t"),
        Action::Replace(bytes("t")),
        compare_and_set_action(Precondition::Present, Some("t")),
    ] {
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

#[test]
fn total_size_of_sets_in_one_transaction_is_limited() {
    let element = "x".repeat(1 << 20);
    let is_rejected = |count| {
        let ops = vec![txn_op("k", update_set_action(&[&element], &[])); count];
        let command = Command { max_value_bytes: u32::MAX, ..write_command(1, ops) };
        matches!(
            new_replica().apply_command(&command),
            CommandReply::Rejected(WriteRejection::ValueTooLarge { .. })
        )
    };
    assert!(!is_rejected(27) && is_rejected(28));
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
        (compare_and_set_action(Precondition::Present, Some("2")), None),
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

/// The actions returned by `into_recreating_actions` reproduce a stored value, including its type
/// and expiry, even if the key already holds a different value.
#[test]
fn into_actions_recreates_stored_value() {
    let set = |replica: &mut InMemoryReplica| {
        apply_action(replica, timestamp_at_ms(1), update_set_action(&["a", "b"], &[])).unwrap()
    };
    let mut expiring = replica_with_expiring_value();
    let mut with_set = new_replica();
    set(&mut with_set);
    apply_action(&mut with_set, timestamp_at_ms(1), Action::SetExpiry(Some(Expiry(9)))).unwrap();
    apply_action(&mut expiring, timestamp_at_ms(5), Action::Append(bytes("0"))).unwrap();
    for from in [&expiring, &with_set] {
        let original = read_from_replica(from, "k").unwrap();
        let mut other = new_replica();
        set(&mut other);
        let ops = original
            .clone()
            .into_recreating_actions()
            .into_iter()
            .map(|action| txn_op("k", action));
        other.apply_command(&write_command(timestamp_at_ms(2), ops.collect()));
        let copied = read_from_replica(&other, "k").unwrap();
        assert_eq!(
            (copied.value, copied.kind, copied.expires_at),
            (original.value, original.kind, original.expires_at)
        );
    }
}
