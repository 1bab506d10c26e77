//! Histories with known verdicts.

use bytes::Bytes;

use crate::linearizability::history::{Call, CasOutcome, Operation, Update, Value, Verdict};
use crate::linearizability::{search, zones};

/// A test case, consisting of a name and a history. The history lists operations separated by `;`,
/// each written as `invoked-returned call`. A `?` as the return time marks an unknown outcome.
type Case = (&'static str, &'static str);

const NOT_LINEARIZABLE: [Case; 25] = [
    ("stale read", "0-1 write a; 2-3 write b; 4-5 read a"),
    ("read of a deleted value", "0-1 write a; 2-3 delete; 4-5 read a"),
    ("lost write", "0-1 write a; 2-3 read nothing"),
    ("lost append", "0-1 append a; 2-3 append b; 4-5 read b"),
    ("append applied twice", "0-1 append a; 2-3 read aa"),
    ("appends out of real-time order", "0-1 append a; 2-3 append b; 4-5 read ba"),
    ("lost increment", "0-1 add 1: 1; 2-3 add 1: 1"),
    ("increment counted twice", "0-1 add 1: 1; 2-? add 1; 3-4 read 3"),
    ("lost element", "0-1 insert a; 2-3 insert b; 4-5 read [\"b\"]"),
    ("an unknown element that comes and goes", "0-? insert a; 1-2 read [\"a\"]; 3-4 read nothing"),
    ("read of a value that was never written", "0-1 write a; 0-1 read b"),
    ("future read", "0-1 read a; 2-3 write a"),
    ("non-monotonic reads", "0-9 write a; 1-2 read a; 3-4 read nothing"),
    (
        "two writes seen in two orders",
        "0-20 write a; 0-20 write b; 1-2 read a; 3-4 read b; 5-6 read a",
    ),
    ("an unknown write that comes and goes", "0-1 write a; 2-? write b; 3-4 read b; 5-6 read a"),
    (
        "an unknown write that takes effect twice",
        "0-? write a; 1-2 read a; 3-4 write b; 5-6 read b; 7-8 read a",
    ),
    ("an unknown write read before it began", "0-1 read a; 2-? write a"),
    (
        "lost update: two succeed from one value",
        "0-1 write a; 2-9 set b if a: succeeded; 2-9 set c if a: succeeded",
    ),
    (
        "write skew: each removes what the other expects",
        "0-1 write a; 2-9 set b if a: succeeded; 2-9 set a if b: succeeded; 10-11 read b",
    ),
    (
        "two create what was absent",
        "0-9 set a if nothing: succeeded; 0-9 set b if nothing: succeeded",
    ),
    ("compare-and-set rejected although it matched", "0-1 write a; 2-3 set z if a: refused"),
    (
        "rejected compare-and-set that took effect",
        "0-1 write a; 0-9 write b; 2-3 set z if b: refused; 10-11 read z",
    ),
    ("rejection that reports the expected value", "0-1 write a; 2-3 set z if a: refused at a"),
    (
        "rejection that reports a stale value",
        "0-1 write a; 2-3 write b; 4-5 set z if c: refused at a",
    ),
    (
        "a retry that applied twice",
        "0-1 write a; 2-3 set b if a: succeeded; 4-5 write a; 6-7 read b",
    ),
];

const LINEARIZABLE: [Case; 18] = [
    ("nothing happened", ""),
    (
        "unknown increments, one of which took effect",
        "0-? add 1; 0-? add 1; 1-2 read 1; 3-4 add 2: 3",
    ),
    (
        "elements in either order",
        "0-9 insert b; 0-9 insert a; 10-? insert c; 11-12 read [\"a\",\"b\"]",
    ),
    ("absent at first", "0-1 read nothing; 2-3 write a; 4-5 read a"),
    ("overlapping reads may differ", "0-9 write a; 1-5 read a; 2-6 read nothing"),
    ("equal times overlap", "0-5 write a; 5-9 read nothing; 9-10 read a"),
    ("overlapping writes in either order", "0-9 write a; 0-9 write b; 10-11 read a"),
    ("a deleted value is gone", "0-1 write a; 2-3 delete; 4-5 read nothing"),
    ("an unknown write that never took effect", "0-? write a; 1-2 read nothing"),
    ("an unknown write that comes late", "0-? write a; 1-2 write b; 3-4 read b; 5-6 read a"),
    (
        "two unknown writes of one value, both seen",
        "0-? write a; 1-2 read a; 3-4 write b; 5-? write a; 6-7 read b; 8-9 read a",
    ),
    (
        "an unknown write that explains a rejection",
        "0-1 write a; 2-? write b; 3-4 set z if a: refused",
    ),
    ("an unknown delete under an append", "0-1 write a; 2-? delete; 3-4 append b; 5-6 read b"),
    (
        "a chain of unknown compare-and-sets",
        "0-1 write a; 2-? set c if b: refused; 2-? set b if a: refused; 3-4 read c",
    ),
    ("an unknown read is ignored", "0-? read x; 1-2 read nothing"),
    (
        "compare-and-sets in a row",
        "0-9 set c if b: succeeded; 0-9 set b if a: succeeded; 0-9 write a; \
         1-9 set z if b: refused at c; 10-11 read c",
    ),
    (
        "a compare-and-set that deletes",
        "0-1 write a; 2-3 set nothing if a: succeeded; 4-5 read nothing; \
         6-7 set b if nothing: succeeded; 8-9 read b",
    ),
    (
        "append to an absent key, and an empty append",
        "0-1 append a; 2-3 append empty; 4-5 append b; 6-7 read ab",
    ),
];

/// Parses the text of a test case into a history. Each operation gets its own client.
fn parse_history(case: &str) -> Vec<Operation<Call>> {
    let operations = case.split(';').map(str::trim).filter(|operation| !operation.is_empty());
    (0..).zip(operations).map(|(client, text)| parse_operation(client, text)).collect()
}

fn parse_operation(client: u64, text: &str) -> Operation<Call> {
    let (times, call_text) = text.split_once(' ').expect("times and a call");
    let (invoked, returned) = times.split_once('-').expect("two times");
    Operation {
        client,
        key: "key".to_owned(),
        call: parse_call(call_text),
        invoked: invoked.parse().expect("a time"),
        returned: (returned != "?").then(|| returned.parse().expect("a time")),
    }
}

fn parse_call(call_text: &str) -> Call {
    let words: Vec<&str> = call_text.split([' ', ':']).filter(|word| !word.is_empty()).collect();
    match words[..] {
        ["read", seen] => Call::Read(parse_value(seen)),
        ["write", new] => Call::Write(parse_value(new).expect("a value")),
        ["append", tail] => Call::Append(parse_value(tail).expect("a value")),
        ["delete"] => Call::Delete,
        ["add", by, ref reported @ ..] => {
            let change = Update::Add(by.parse().expect("a number"));
            Call::Update {
                change,
                result: reported.first().and_then(|reported| parse_value(reported)),
            }
        }
        ["insert", element] => {
            Call::Update { change: Update::Insert(element.to_owned()), result: None }
        }
        ["set", new, "if", expect, ref outcome_words @ ..] => {
            let outcome = match *outcome_words {
                ["succeeded"] => CasOutcome::Succeeded,
                ["refused"] => CasOutcome::Rejected,
                ["refused", "at", seen] => CasOutcome::RejectedWith(parse_value(seen)),
                _ => panic!("invalid outcome: {call_text}"),
            };
            Call::CompareAndSet { expect: parse_value(expect), new: parse_value(new), outcome }
        }
        _ => panic!("invalid call: {call_text}"),
    }
}

fn parse_value(word: &str) -> Option<Value> {
    match word {
        "nothing" => None,
        "empty" => Some(Bytes::new()),
        word => Some(Bytes::copy_from_slice(word.as_bytes())),
    }
}

/// Runs the search-based checker and the `zones` checker on a history, and returns their verdicts.
/// The `zones` verdict is left out if that checker does not support the history.
fn run_both_checkers(history: &[Operation<Call>]) -> Vec<Verdict> {
    let zones_verdict = zones::check_history(history);
    let is_supported = !matches!(zones_verdict, Verdict::GaveUp { .. });
    [Some(search::check_history(history)), is_supported.then_some(zones_verdict)]
        .into_iter()
        .flatten()
        .collect()
}

#[test]
fn non_linearizable_histories_are_rejected_with_counterexample() {
    for (name, case) in NOT_LINEARIZABLE {
        for verdict in run_both_checkers(&parse_history(case)) {
            let Verdict::NotLinearizable { witness } = verdict else {
                panic!("{name}: {verdict:?}")
            };
            assert!(witness.lines().count() > 1, "{name}: {witness}");
        }
    }
}

#[test]
fn linearizable_histories_are_accepted() {
    for (name, case) in LINEARIZABLE {
        for verdict in run_both_checkers(&parse_history(case)) {
            assert_eq!(verdict, Verdict::Linearizable, "{name}");
        }
    }
}

#[test]
fn counterexample_shows_shortest_failing_prefix_and_possible_values() {
    let history = parse_history(
        "0-1 write a; 2-3 write b; 4-7 read a; 5-? write c; 6-8 read b; 9-10 read b; 11-12 read c",
    );
    let Verdict::NotLinearizable { witness } = search::check_history(&history) else {
        panic!("a stale read passed")
    };
    let expected = r#"no valid order exists for these operations; the last to return is marked:
       0 to      1  client   0, "key": write b"a"
       2 to      3  client   1, "key": write b"b"
>      4 to      7  client   2, "key": read b"a"
  the value before it must have been one of: b"b""#;
    assert_eq!(witness, expected);
}

#[test]
fn keys_are_checked_independently() {
    let mut history = parse_history("0-1 write a; 2-3 read a; 4-5 read nothing");
    history[2].key = "other".to_owned();
    search::assert_linearizable(&history);
    history[1].key = "other".to_owned();
    assert!(matches!(search::check_history(&history), Verdict::NotLinearizable { .. }));
    assert!(matches!(zones::check_history(&history), Verdict::NotLinearizable { .. }));
}

#[test]
fn search_that_gives_up_is_reported_and_fails_assertion() {
    let history = parse_history(
        "0-9 write a; 0-9 write b; 0-9 write c; 0-9 write d; 0-9 write e; 0-9 write f; \
         10-11 read x",
    );
    let references: Vec<&Operation<Call>> = history.iter().collect();
    assert_eq!(search::is_linearizable(&references, 1000), Some(false));
    let verdict = search::check_register(&references, 20);
    assert!(matches!(&verdict, Verdict::GaveUp { reason } if reason.contains("20 states")));
    assert!(std::panic::catch_unwind(|| verdict.expect_linearizable()).is_err());
}

#[test]
fn zone_checker_gives_up_on_unsupported_histories() {
    let unsupported =
        ["0-1 write a; 2-3 write a", "0-1 delete", "0-1 append a", "0-1 set b if a: succeeded"];
    for case in unsupported {
        let verdict = zones::check_history(&parse_history(case));
        assert!(matches!(verdict, Verdict::GaveUp { .. }), "{case}: {verdict:?}");
    }
}

#[test]
#[should_panic(expected = "not linearizable")]
fn non_linearizable_history_fails_assertion() {
    search::assert_linearizable(&parse_history("0-1 write a; 2-3 read nothing"));
}
