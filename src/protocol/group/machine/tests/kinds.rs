//! Numbers, sets, and values that end.

use super::*;
use crate::protocol::group::ValueProblem;
use crate::protocol::group::command::SetUpdate;
use crate::protocol::group::value::elements;
use crate::types::Expiry;

fn update(add: &[&str], remove: &[&str]) -> Action {
    let [add, remove] = [add, remove].map(|all| all.iter().map(|it| bytes(it)).collect());
    Action::UpdateSet(SetUpdate { add, remove, ..SetUpdate::default() })
}

/// The result of an action, or why it does not fit.
fn act(replica: &mut Replica, stamp: u64, action: Action) -> Result<StepResult, ValueProblem> {
    match replica.command(&write(stamp, vec![step("k", action)])) {
        Reply::Written { mut results, .. } => Ok(results.remove(0)),
        Reply::Refused(WriteRefusal::WrongValue { step: 0, problem }) => Err(problem),
        other => panic!("{other:?}"),
    }
}

fn held(replica: &Replica) -> Option<String> {
    let value = stored(replica, "k")?.value?;
    Some(String::from_utf8(value.to_vec()).unwrap())
}

#[test]
fn numbers_are_added_to_and_sets_are_changed() {
    let mut replica = replica();
    for (by, sum) in [(5, 5), (-7, -2)] {
        assert_eq!(act(&mut replica, 1, Action::Add(by)).unwrap().count, sum);
        assert_eq!(held(&replica), Some(sum.to_string()));
    }
    let told = act(&mut replica, 1, Action::GetAndDelete).unwrap();
    assert_eq!((told.existed, told.former, told.created), (true, Some(bytes("-2")), None));
    let cases: [(&[&str], &[&str], i64, &str); 5] = [
        (&["b", "a"], &[], 2, r#"["a","b"]"#),
        (&["a"], &["b", "x"], 1, r#"["a"]"#),
        (&["a"], &["a"], 0, r#"["a"]"#),
        (&[], &["b"], 0, r#"["a"]"#),
        (&["c"], &["a"], 2, r#"["c"]"#),
    ];
    for (add, remove, count, value) in cases {
        let told = act(&mut replica, 1, update(add, remove)).unwrap();
        assert_eq!(
            (told.count, told.is_set, held(&replica).as_deref()),
            (count, true, Some(value))
        );
        assert_eq!(
            elements(&stored(&replica, "k").unwrap().value.unwrap()).len(),
            told.elements as usize
        );
    }
    let told = act(&mut replica, 1, Action::Read).unwrap();
    assert_eq!((told.is_set, told.former), (true, Some(bytes(r#"["c"]"#))));
    assert_eq!(act(&mut replica, 1, update(&[], &["c"])).unwrap().created, None);
    assert_eq!(held(&replica), None, "a set without elements is no value");
}

#[test]
fn a_set_that_stays_as_it_is_keeps_its_revision() {
    let mut replica = replica();
    replica.command(&write(10, vec![step("k", update(&["a"], &[]))]));
    let there = stored(&replica, "k");
    let told = StepResult { is_set: true, elements: 1, ..result(true, Some(10), 5) };
    for action in [update(&["a"], &[]), update(&[], &["b"]), update(&["a"], &["a"])] {
        let reply = replica.command(&write(20, vec![step("k", action)]));
        assert_eq!(reply, written(10, vec![told.clone()]));
        assert_eq!(stored(&replica, "k"), there);
    }
    let steps = vec![step("k", update(&["a"], &[])), put("other", "v")];
    let reply = replica.command(&write(30, steps));
    assert_eq!(reply, written(30, vec![told, result(false, Some(30), 1)]));
    assert_eq!(stored(&replica, "k"), there);
    let before_protocol_11 = SetUpdate { rewrites: true, ..SetUpdate::default() };
    act(&mut replica, 40, Action::UpdateSet(before_protocol_11)).unwrap();
    assert_eq!(stored(&replica, "k").unwrap().modified, Revision(40));
}

#[test]
fn an_action_that_does_not_fit_the_value_is_refused_and_leaves_it() {
    let text = |text| Action::Put(bytes(text));
    let set = || update(&["a"], &[]);
    let cases = [
        (set(), Action::Add(1), ValueProblem::IsSet),
        (set(), Action::Append(bytes("a")), ValueProblem::IsSet),
        (set(), Action::GetAndSet(bytes("a")), ValueProblem::IsSet),
        (text("[]"), set(), ValueProblem::IsNoSet),
        (text(""), Action::Add(1), ValueProblem::IsNoNumber),
        (text("+1"), Action::Add(1), ValueProblem::IsNoNumber),
        (text("01"), Action::Add(1), ValueProblem::IsNoNumber),
        (text("1 "), Action::Add(1), ValueProblem::IsNoNumber),
        (text("1"), Action::Add(i64::MAX), ValueProblem::Overflow),
        (text("-2"), Action::Add(i64::MIN), ValueProblem::Overflow),
    ];
    for (before, action, problem) in cases {
        let mut replica = replica();
        act(&mut replica, 1, before).unwrap();
        let there = stored(&replica, "k");
        assert_eq!(act(&mut replica, 2, action.clone()), Err(problem), "{action:?}");
        assert_eq!(stored(&replica, "k"), there);
    }
    for action in
        [text("t"), Action::Replace(bytes("t")), compare_and_set(Expect::Present, Some("t"))]
    {
        let mut replica = replica();
        act(&mut replica, 1, set()).unwrap();
        assert!(!act(&mut replica, 2, action).unwrap().is_set);
        assert_eq!(
            held(&replica).as_deref(),
            Some("t"),
            "they take the place of whatever is there"
        );
    }
}

#[test]
fn one_batch_goes_through_a_large_set_so_often_and_no_more() {
    let element = "x".repeat(1 << 20);
    let is_refused = |count| {
        let steps = vec![step("k", update(&[&element], &[])); count];
        let command = Command { value_bytes_max: u32::MAX, ..write(1, steps) };
        matches!(replica().command(&command), Reply::Refused(WriteRefusal::ValueTooLarge { .. }))
    };
    assert!(!is_refused(27) && is_refused(28));
}

fn at(ms: u64) -> u64 {
    Timestamp::from_wall_ms(ms).0
}

/// A replica with a number that ends at 7 ms, and has come to 5 ms.
fn ending() -> Replica {
    let mut replica = replica();
    let steps = vec![put("k", "1"), step("k", Action::SetEnd(Some(Expiry(7))))];
    let Reply::Written { results, .. } = replica.command(&write(at(5), steps)) else {
        panic!("it was refused")
    };
    assert_eq!(results.iter().map(|it| it.expires_at).collect::<Vec<_>>(), [None, Some(Expiry(7))]);
    replica
}

#[test]
fn a_value_is_gone_once_the_revision_has_come_to_its_end() {
    let absent = || vec![check("k", Expect::Absent)];
    let mut replica = ending();
    assert!(matches!(replica.command(&write(at(6), absent())), Reply::Refused(_)));
    // Another key's command brings the time; one by a slower clock does not turn it back.
    replica.command(&write(at(7), vec![put("other", "v")]));
    assert!(held(&replica).is_some() && !values(&replica.table).is_empty());
    assert_eq!(values(&replica.table).len(), 1, "it is there, and counts as absent");
    let revision = at(7) + 1;
    let reply = replica.command(&write(at(1), absent()));
    assert_eq!(reply, written(revision, vec![result(false, None, 0)]));
    assert_eq!(stored(&replica, "k"), tombstone(revision), "whoever meets it leaves a tombstone");
    replica.command(&write(at(1), absent()));
    assert_eq!(stored(&replica, "k"), tombstone(revision), "once");
    let mut replica = ending();
    assert_eq!(
        act(&mut replica, at(7), Action::Add(1)).unwrap(),
        StepResult { count: 1, ..result(false, Some(at(7)), 1) }
    );
}

#[test]
fn a_value_that_came_and_went_is_noticed() {
    let delete = || vec![step("k", Action::Delete)];
    let short = |end| vec![put("k", "2"), step("k", Action::SetEnd(Some(Expiry(end))))];
    let cases = [
        (vec![], true),
        (vec![vec![put("other", "v")], delete()], true),
        (vec![vec![put("k", "2")], delete()], false),
        (vec![short(7)], false),
        (vec![short(1)], false),
    ];
    for ((meanwhile, holds), had_value) in cases.iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut replica = replica();
        if had_value {
            replica.command(&write(at(1), vec![put("k", "1")]));
            replica.command(&write(at(1), delete()));
        }
        let found = stored(&replica, "k").map(|it| it.modified).unwrap_or_default();
        for steps in meanwhile {
            replica.command(&write(at(2), steps.clone()));
        }
        let since = check("k", Expect::AbsentSince(found));
        let reply = replica.command(&write(at(9), vec![since]));
        let is_done = matches!(reply, Reply::Written { .. });
        assert_eq!(is_done, *holds, "{meanwhile:?}, {had_value}");
    }
    // A value that has ended is as its last change left it, until a command meets it.
    let mut replica = ending();
    replica.command(&write(at(7), vec![put("other", "v")]));
    let since = check("k", Expect::AbsentSince(stored(&replica, "k").unwrap().modified));
    let reply = replica.command(&write(at(8), vec![since]));
    assert_eq!(reply, written(at(8), vec![result(false, None, 0)]));
}

#[test]
fn an_end_is_kept_by_what_changes_the_value_and_goes_with_what_replaces_it() {
    let end = Some(Expiry(7));
    let cases = [
        (Action::Append(bytes("0")), end),
        (Action::Add(1), end),
        (Action::Replace(bytes("2")), end),
        (Action::Read, end),
        (Action::Check(Expect::Present), end),
        (Action::Put(bytes("2")), None),
        (Action::GetAndSet(bytes("2")), None),
        (compare_and_set(Expect::Present, Some("2")), None),
        (Action::SetEnd(None), None),
        (Action::SetEnd(Some(Expiry(9))), Some(Expiry(9))),
    ];
    for (action, end) in cases {
        let mut replica = ending();
        let told = act(&mut replica, at(6), action.clone()).unwrap();
        assert_eq!((told.existed, told.expires_at), (true, end), "{action:?}");
        assert_eq!(stored(&replica, "k").unwrap().expires_at, end, "{action:?}");
    }
    let mut replica = ending();
    let told = act(&mut replica, at(6), Action::SetEnd(Some(Expiry(6)))).unwrap();
    assert_eq!((told, stored(&replica, "k")), (result(true, None, 0), tombstone(at(6))));
    assert_eq!(act(&mut replica, at(6), Action::SetEnd(end)).unwrap(), result(false, None, 0));
}

#[test]
fn what_is_stored_is_made_again_by_its_actions() {
    let set = |replica: &mut Replica| act(replica, at(1), update(&["a", "b"], &[])).unwrap();
    let mut ending = ending();
    let mut of_set = replica();
    set(&mut of_set);
    act(&mut of_set, at(1), Action::SetEnd(Some(Expiry(9)))).unwrap();
    act(&mut ending, at(5), Action::Append(bytes("0"))).unwrap();
    for from in [&ending, &of_set] {
        let there = stored(from, "k").unwrap();
        let mut other = replica();
        set(&mut other);
        let steps = there.clone().into_actions().into_iter().map(|action| step("k", action));
        other.command(&write(at(2), steps.collect()));
        let made = stored(&other, "k").unwrap();
        assert_eq!(
            (made.value, made.is_set, made.expires_at),
            (there.value, there.is_set, there.expires_at)
        );
    }
}
