//! Compares our linearizability checkers with Stateright's.

use coterie_test_support::linearizability::history::{Call, Operation, Value, Verdict};
use coterie_test_support::linearizability::random::{
    HistoryParams, choose_and_print_seed, format_history, random_history,
};
use coterie_test_support::linearizability::{search, zones};
use coterie_test_support::rng::SimRng;
use stateright::semantics::register::{Register, RegisterOp, RegisterRet};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester};

const HISTORIES: u64 = 20_000;

const SHAPE: HistoryParams =
    HistoryParams { max_operations: 7, max_time: 16, unknown_per_mille: 200, plain: true };

#[test]
fn our_checkers_agree_with_stateright() {
    let mut rng = SimRng::new(choose_and_print_seed());
    let mut legal = [0; 2];
    for _ in 0..HISTORIES {
        let mut history = random_history(&mut rng, SHAPE);
        legal[0] += u64::from(compare(&history, &[search::check_history, zones::check_history]));
        history.iter_mut().for_each(|operation| turn_into_delete(&mut operation.call));
        legal[1] += u64::from(compare(&history, &[search::check_history]));
    }
    println!("of {HISTORIES} histories without and with deletes, {legal:?} are linearizable");
    let common = HISTORIES / 10..HISTORIES * 9 / 10;
    assert!(legal.iter().all(|count| common.contains(count)), "both verdicts must be common");
}

/// Replaces a third of the values with absence.
fn turn_into_delete(call: &mut Call) {
    let is_chosen = |value: &Value| value[0].is_multiple_of(3);
    match call {
        Call::Write(value) if is_chosen(value) => *call = Call::Delete,
        Call::Read(Some(value)) if is_chosen(value) => *call = Call::Read(None),
        _ => {}
    }
}

type Checker = fn(&[Operation<Call>]) -> Verdict;

/// Asserts that all checkers agree with Stateright, and returns whether the history is linearizable.
fn compare(history: &[Operation<Call>], checkers: &[Checker]) -> bool {
    let expected = is_linearizable_for_stateright(history);
    for check in checkers {
        match (check(history), expected) {
            (Verdict::Linearizable, true) | (Verdict::NotLinearizable { .. }, false) => {}
            (ours, _) => panic!("Stateright disagrees with {ours:?} on{}", format_history(history)),
        }
    }
    expected
}

/// Invocations sort first, because equal times count as concurrent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Invoke,
    Return,
}

/// Runs each operation on a thread of its own. One with an unknown outcome never returns.
fn is_linearizable_for_stateright(history: &[Operation<Call>]) -> bool {
    let mut events = Vec::new();
    for (thread, operation) in history.iter().enumerate() {
        events.push((operation.invoked, Event::Invoke, thread));
        events.extend(operation.returned.map(|time| (time, Event::Return, thread)));
    }
    events.sort();
    let mut tester = LinearizabilityTester::new(Register(None));
    for (_, event, thread) in events {
        let (request, response) = match history[thread].call.clone() {
            Call::Read(value) => (RegisterOp::Read, RegisterRet::ReadOk(value)),
            Call::Write(value) => (RegisterOp::Write(Some(value)), RegisterRet::WriteOk),
            Call::Delete => (RegisterOp::Write(None), RegisterRet::WriteOk),
            other => panic!("{other} is not an operation of a plain register"),
        };
        let recorded = match event {
            Event::Invoke => tester.on_invoke(thread, request),
            Event::Return => tester.on_return(thread, response),
        };
        recorded.expect("one operation for each thread");
    }
    tester.is_consistent()
}
