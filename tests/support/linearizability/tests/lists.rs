//! Tests of the list checker: known cases, and agreement with brute force.

use super::exhaustive::{SequentialSpec, is_linearizable_by_brute_force};
use crate::linearizability::appends::{
    Anomaly, ListCall, assert_linearizable, decode, encode, find_anomalies, find_anomalies_for_key,
};
use crate::linearizability::history::Operation;
use crate::linearizability::random::{choose_and_print_seed, format_history};
use crate::rng::SimRng;

const HISTORIES: u64 = 30_000;

/// A minimal specification of an append-only list, for the brute-force checker.
#[derive(Clone, Default)]
struct List(Vec<u64>);

impl SequentialSpec for List {
    type Call = ListCall;

    fn apply(&self, operation: &Operation<ListCall>) -> Option<Self> {
        match &operation.call {
            ListCall::Append(element) => Some(List([&self.0[..], &[*element]].concat())),
            ListCall::Read(list) => {
                let is_valid = operation.returned.is_none() || *list == self.0;
                is_valid.then(|| self.clone())
            }
        }
    }
}

fn append_operation(
    element: u64,
    invoked: u64,
    returned: impl Into<Option<u64>>,
) -> Operation<ListCall> {
    list_operation(ListCall::Append(element), invoked, returned.into())
}

fn read_operation(
    list: &[u64],
    invoked: u64,
    returned: impl Into<Option<u64>>,
) -> Operation<ListCall> {
    list_operation(ListCall::Read(list.to_vec()), invoked, returned.into())
}

fn list_operation(call: ListCall, invoked: u64, returned: Option<u64>) -> Operation<ListCall> {
    Operation { client: 0, key: "list".to_owned(), call, invoked, returned }
}

/// Returns the kind of each anomaly in a history.
fn anomaly_kinds(history: &[Operation<ListCall>]) -> Vec<&'static str> {
    let kind = |anomaly: &Anomaly| match anomaly {
        Anomaly::Duplicate { .. } => "duplicate",
        Anomaly::Phantom { .. } => "phantom",
        Anomaly::Fork { .. } => "fork",
        Anomaly::Lost { .. } => "lost",
        Anomaly::NonMonotonic { .. } => "non-monotonic",
        Anomaly::Reordered { .. } => "reordered",
        Anomaly::Future { .. } => "future",
        Anomaly::NotUnique { .. } => "not unique",
    };
    find_anomalies(history).iter().map(kind).collect()
}

#[test]
fn every_anomaly_is_detected() {
    let cases: Vec<(&[&str], Vec<Operation<ListCall>>)> = vec![
        (&["duplicate"], vec![append_operation(1, 0, 1), read_operation(&[1, 1], 2, 3)]),
        (&["phantom"], vec![append_operation(1, 0, 1), read_operation(&[1, 9], 2, 3)]),
        (
            &["fork"],
            vec![
                append_operation(1, 0, 9),
                append_operation(2, 0, 9),
                read_operation(&[1, 2], 0, 9),
                read_operation(&[2], 0, 9),
            ],
        ),
        (&["lost"], vec![append_operation(1, 0, 1), read_operation(&[], 2, 3)]),
        (
            &["lost"],
            vec![append_operation(1, 0, 1), append_operation(2, 2, 3), read_operation(&[2], 4, 5)],
        ),
        (
            &["lost", "lost"],
            vec![append_operation(1, 0, 1), append_operation(2, 0, 1), read_operation(&[], 2, 3)],
        ),
        (
            &["non-monotonic"],
            vec![append_operation(1, 0, 20), read_operation(&[1], 2, 3), read_operation(&[], 4, 5)],
        ),
        (
            &["non-monotonic"],
            vec![
                append_operation(1, 0, None),
                read_operation(&[1], 2, 3),
                read_operation(&[], 4, 5),
            ],
        ),
        (
            &["reordered"],
            vec![
                append_operation(1, 0, 1),
                append_operation(2, 2, 3),
                read_operation(&[2, 1], 3, 5),
            ],
        ),
        (&["future"], vec![read_operation(&[1], 0, 1), append_operation(1, 2, 3)]),
        (
            &["future"],
            vec![
                read_operation(&[1, 2], 0, 1),
                append_operation(1, 2, 3),
                append_operation(2, 0, 3),
            ],
        ),
        (&["not unique"], vec![append_operation(1, 0, 1), append_operation(1, 2, 3)]),
    ];
    for (expected, history) in cases {
        assert_eq!(anomaly_kinds(&history), expected, "on{}", format_history(&history));
    }
}

#[test]
fn linearizable_lists_are_accepted() {
    let cases = vec![
        vec![],
        vec![read_operation(&[], 0, 1)],
        vec![append_operation(1, 0, 1), append_operation(2, 2, 3), read_operation(&[1, 2], 4, 5)],
        // Overlapping appends may come in any order, and reads may see either state.
        vec![
            append_operation(1, 0, 9),
            append_operation(2, 0, 9),
            read_operation(&[2, 1], 5, 9),
            read_operation(&[], 5, 9),
        ],
        // An append with an unknown outcome may never be seen, or be seen late.
        vec![append_operation(1, 0, None), append_operation(2, 3, 4), read_operation(&[2], 5, 6)],
        vec![
            append_operation(1, 0, None),
            append_operation(2, 3, 4),
            read_operation(&[2], 5, 6),
            read_operation(&[2, 1], 7, 8),
        ],
        // A read with an unknown outcome is ignored.
        vec![append_operation(1, 0, 1), read_operation(&[7, 7], 2, None)],
    ];
    for history in cases {
        assert_linearizable(&history);
    }
}

#[test]
#[should_panic(expected = "1 was acknowledged but is missing from a later read")]
fn list_history_with_anomaly_fails_linearizability_assertion() {
    assert_linearizable(&[append_operation(1, 0, 1), read_operation(&[], 2, 3)]);
}

#[test]
fn list_checker_agrees_with_brute_force() {
    let seed = choose_and_print_seed();
    let mut rng = SimRng::new(seed).fork("lists");
    let mut linearizable = 0;
    for _ in 0..HISTORIES {
        let history = random_history(&mut rng);
        let references: Vec<&Operation<ListCall>> = history.iter().collect();
        let expected = is_linearizable_by_brute_force(&List::default(), &references);
        let accepted = find_anomalies_for_key(&references).is_empty();
        assert_eq!(
            accepted,
            expected,
            "the list checker and brute force disagree on{}",
            format_history(&history)
        );
        linearizable += u64::from(expected);
    }
    println!("seed {seed}: {linearizable} of {HISTORIES} histories are linearizable");
    assert!(
        (HISTORIES / 5..HISTORIES * 4 / 5).contains(&linearizable),
        "both verdicts must be common"
    );
}

/// Generates a linearizable list history, and then applies a few random mutations to its times and
/// results.
fn random_history(rng: &mut SimRng) -> Vec<Operation<ListCall>> {
    let mut moments: Vec<u64> = (0..rng.between(3, 6)).map(|_| rng.between(0, 16)).collect();
    moments.sort_unstable();
    let mut list = Vec::new();
    let mut operations: Vec<_> = (1..)
        .zip(moments)
        .map(|(element, moment)| random_operation(rng, element, moment, &mut list))
        .collect();
    for _ in 0..rng.between(0, 4) {
        mutate_random_operation(rng, &mut operations);
    }
    operations
}

fn mutate_random_operation(rng: &mut SimRng, operations: &mut [Operation<ListCall>]) {
    let index = rng.random_index(operations.len());
    match rng.between(0, 5) {
        0 => operations[index].invoked = operations[index].invoked.saturating_sub(5),
        1 => {
            operations[index].invoked += 8;
            operations[index].returned = operations[index].returned.map(|returned| returned + 8);
        }
        2 | 4 => operations.iter_mut().for_each(|operation| mutate_result(rng, operation)),
        3 => operations[index].returned = Some(operations[index].invoked),
        _ => {}
    }
}

fn random_operation(
    rng: &mut SimRng,
    element: u64,
    moment: u64,
    list: &mut Vec<u64>,
) -> Operation<ListCall> {
    let unknown = rng.chance(150);
    let call = match rng.chance(500) {
        true => ListCall::Append(element),
        false => ListCall::Read(list.clone()),
    };
    if matches!(call, ListCall::Append(_)) && !(unknown && rng.chance(500)) {
        list.push(element);
    }
    let invoked = moment.saturating_sub(rng.between(0, 2));
    list_operation(call, invoked, (!unknown).then(|| moment + rng.between(0, 2)))
}

fn mutate_result(rng: &mut SimRng, operation: &mut Operation<ListCall>) {
    let ListCall::Read(list) = &mut operation.call else { return };
    match rng.between(0, 3) {
        0 => drop(list.pop()),
        1 => list.reverse(),
        2 => list.push(rng.between(1, 6)),
        _ => {}
    }
}

#[test]
fn list_elements_round_trip_through_encoding() {
    let value: String = [1, 20, u64::MAX].map(encode).concat();
    assert_eq!(decode(value.as_bytes()), Ok(vec![1, 20, u64::MAX]));
    assert_eq!(decode(b""), Ok(vec![]));
    for malformed in [&b"1,2"[..], b"1,,2,", b"1,x,", b"\xff,"] {
        assert!(decode(malformed).is_err(), "{malformed:?}");
    }
}
