//! Checks that the checkers scale to long histories and still detect violations in them.

use bytes::Bytes;

use crate::linearizability::appends::{self, ListCall};
use crate::linearizability::history::{Call, Operation, Value, Verdict};
use crate::linearizability::random::{
    HistoryParams, apply_call, choose_and_print_seed, random_call,
};
use crate::linearizability::{search, zones};
use crate::rng::SimRng;

/// Number of concurrent operations.
const CLIENTS: u64 = 8;

/// Generates operations that take effect 10 time units apart and overlap like those of [`CLIENTS`]
/// concurrent clients.
fn overlapping_operations<C>(
    rng: &mut SimRng,
    count: u64,
    mut call: impl FnMut(&mut SimRng, u64) -> C,
) -> Vec<Operation<C>> {
    let jitter = |rng: &mut SimRng| rng.between(0, 10 * CLIENTS / 2);
    let operation = |number| {
        let moment = 10 * (number + CLIENTS);
        let invoked = moment - jitter(rng);
        let returned = moment + jitter(rng);
        let returned = (!rng.chance(5)).then_some(returned);
        let call = call(rng, number);
        Operation { client: number % CLIENTS, key: String::new(), call, invoked, returned }
    };
    (0..count).map(operation).collect()
}

/// Generates a history of half reads and half writes of unique values.
fn generate_register_history(rng: &mut SimRng, count: u64) -> Vec<Operation<Call>> {
    let mut current = None;
    overlapping_operations(rng, count, |rng, number| {
        if rng.chance(500) {
            return Call::Read(current.clone());
        }
        let value = Bytes::from(number.to_string());
        current = Some(value.clone());
        Call::Write(value)
    })
}

/// Makes the history non-linearizable by delaying one read in its last quarter until long after the
/// value that it returned was overwritten.
fn with_stale_read(mut history: Vec<Operation<Call>>) -> Vec<Operation<Call>> {
    let is_completed_read = |operation: &Operation<Call>| {
        matches!(operation.call, Call::Read(_)) && operation.returned.is_some()
    };
    let start = history.len() * 3 / 4;
    let read = start
        + history[start..].iter().position(is_completed_read).expect("half of them are reads");
    history[read].invoked += 100 * CLIENTS;
    history[read].returned = history[read].returned.map(|returned| returned + 100 * CLIENTS);
    history
}

#[test]
fn zone_checker_handles_200_000_operations() {
    let history = generate_register_history(&mut SimRng::new(choose_and_print_seed()), 200_000);
    assert_eq!(zones::check_history(&history), Verdict::Linearizable);
    let verdict = zones::check_history(&with_stale_read(history));
    assert!(matches!(verdict, Verdict::NotLinearizable { .. }), "{verdict:?}");
}

#[test]
fn search_checker_handles_4_000_operations_on_one_key() {
    let history = generate_register_history(&mut SimRng::new(choose_and_print_seed()), 4_000);
    assert_eq!(search::check_history(&history), Verdict::Linearizable);
    let Verdict::NotLinearizable { witness } = search::check_history(&with_stale_read(history))
    else {
        panic!("a stale read passed")
    };
    assert!(witness.lines().count() < 60, "{witness}");
}

#[test]
fn search_checker_handles_2_000_mixed_operations_on_one_key() {
    let shape =
        HistoryParams { max_operations: 0, max_time: 0, unknown_per_mille: 0, plain: false };
    let mut current = None;
    let history =
        overlapping_operations(&mut SimRng::new(choose_and_print_seed()), 2_000, |rng, number| {
            let call = match random_call(rng, number, shape) {
                // Replace an append with a delete once the value is long. An ever-growing value
                // would reveal the order of the operations and make the linearizability search
                // trivial.
                Call::Append(_)
                    if current.as_ref().is_some_and(|current: &Value| current.len() > 8) =>
                {
                    Call::Delete
                }
                call => call,
            };
            apply_call(call, &mut current, rng)
        });
    assert_eq!(search::check_history(&history), Verdict::Linearizable);
}

#[test]
fn list_checker_handles_long_lists() {
    let mut list = Vec::new();
    let mut history =
        overlapping_operations(&mut SimRng::new(choose_and_print_seed()), 10_000, |rng, number| {
            if rng.chance(100) {
                return ListCall::Read(list.clone());
            }
            list.push(number);
            ListCall::Append(number)
        });
    appends::assert_linearizable(&history);
    let late = Operation { invoked: 1_000_000, returned: Some(1_000_001), ..history[0].clone() };
    let stale: Vec<u64> = list[..list.len() / 2].to_vec();
    history.push(Operation { call: ListCall::Read(stale), ..late });
    assert!(!appends::find_anomalies(&history).is_empty());
}
