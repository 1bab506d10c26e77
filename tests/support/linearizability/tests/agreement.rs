//! Checks that the two linearizability checkers for registers (`search` and `zones`) agree on small
//! random histories.

use crate::linearizability::history::{Call, Operation, Verdict};
use crate::linearizability::random::{
    HistoryParams, choose_and_print_seed, format_history, random_history,
};
use crate::linearizability::search::{MAX_STATES, check_register, is_linearizable};
use crate::linearizability::zones;
use crate::rng::SimRng;

const HISTORIES: u64 = 200_000;

const SHAPE: HistoryParams =
    HistoryParams { max_operations: 9, max_time: 16, unknown_per_mille: 100, plain: true };

/// For one in this many histories, the test also checks the full verdict of the search-based
/// checker, including the counterexample that it prints.
const WITNESS_INTERVAL: u64 = 500;

#[test]
fn search_checker_and_zone_checker_agree_on_random_histories() {
    let seed = choose_and_print_seed();
    // Split the histories into two halves, each with its own random number generator, so that two
    // threads can check them in parallel.
    let halves = ["first half", "second half"];
    let linearizable: u64 = std::thread::scope(|scope| {
        let half = |name| scope.spawn(move || compare_checkers(&mut SimRng::new(seed).fork(name)));
        let running = halves.map(half);
        running.into_iter().map(|half| half.join().expect("the checkers agree")).sum()
    });
    println!("seed {seed}: {linearizable} of {HISTORIES} histories are linearizable");
    let share = HISTORIES / 5;
    assert!((share..HISTORIES - share).contains(&linearizable), "both verdicts must be common");
}

/// Runs both register checkers on `HISTORIES / 2` random histories and asserts that they agree.
/// Returns how many of the histories were linearizable.
fn compare_checkers(rng: &mut SimRng) -> u64 {
    let mut linearizable = 0;
    for number in 0..HISTORIES / 2 {
        let history = random_history(rng, SHAPE);
        let references: Vec<&Operation<Call>> = history.iter().collect();
        let search_result = is_linearizable(&references, MAX_STATES);
        let zones_result = match zones::check_register(&references) {
            Verdict::Linearizable => true,
            Verdict::NotLinearizable { .. } => false,
            Verdict::GaveUp { reason } => panic!("the zones checker gave up: {reason}"),
        };
        assert_eq!(
            search_result,
            Some(zones_result),
            "the search and zones checkers disagree on{}",
            format_history(&history)
        );
        if number % WITNESS_INTERVAL == 0 {
            assert_verdict(&references, zones_result);
        }
        linearizable += u64::from(zones_result);
    }
    linearizable
}

fn assert_verdict(history: &[&Operation<Call>], linearizable: bool) {
    match check_register(history, MAX_STATES) {
        Verdict::Linearizable => assert!(linearizable),
        Verdict::NotLinearizable { witness } => assert!(!linearizable && witness.contains("\n>")),
        Verdict::GaveUp { reason } => panic!("the search gave up: {reason}"),
    }
}
