//! Checks the search-based linearizability checker against a brute-force enumeration of all orders
//! of the operations, for every kind of call.

use std::fmt::Display;

use bytes::Bytes;

use crate::linearizability::history::{Call, CasOutcome, Operation, Value};
use crate::linearizability::random::{
    HistoryParams, choose_and_print_seed, format_history, random_history,
};
use crate::linearizability::search::{MAX_STATES, is_linearizable};
use crate::rng::SimRng;

const HISTORIES: u64 = 30_000;

const SHAPE: HistoryParams =
    HistoryParams { max_operations: 6, max_time: 14, unknown_per_mille: 150, plain: false };

/// A sequential specification of an object.
pub(crate) trait SequentialSpec: Clone + Default {
    type Call: Display;

    /// Applies an operation. Returns `None` if its recorded result contradicts the state. Any
    /// result is accepted if the outcome is unknown.
    fn apply(&self, operation: &Operation<Self::Call>) -> Option<Self>;
}

/// Returns whether some order of the `remaining` operations respects real time and produces their
/// recorded results, starting from the state `object`. Operations with an unknown outcome may be
/// omitted from the order.
///
/// Tries all orders, abandoning each at its first contradiction.
pub(crate) fn is_linearizable_by_brute_force<O: SequentialSpec>(
    object: &O,
    remaining: &[&Operation<O::Call>],
) -> bool {
    if remaining.iter().all(|operation| operation.returned.is_none()) {
        return true;
    }
    (0..remaining.len()).any(|next| {
        let mut rest = remaining.to_vec();
        let operation = rest.remove(next);
        let is_next = rest.iter().all(|o| o.returned.is_none_or(|r| r >= operation.invoked));
        let changed = || object.apply(operation);
        is_next && changed().is_some_and(|object| is_linearizable_by_brute_force(&object, &rest))
    })
}

/// A minimal register specification.
#[derive(Clone, Default)]
struct Register(Option<Value>);

impl SequentialSpec for Register {
    type Call = Call;

    fn apply(&self, operation: &Operation<Call>) -> Option<Self> {
        let current = &self.0;
        let unknown = operation.returned.is_none();
        match &operation.call {
            Call::Read(value) => (unknown || value == current).then(|| self.clone()),
            Call::Write(value) => Some(Register(Some(value.clone()))),
            Call::Delete => Some(Register(None)),
            Call::Append(tail) => {
                let parts = [current.as_deref().unwrap_or_default(), tail];
                Some(Register(Some(Bytes::from(parts.concat()))))
            }
            Call::Update { change, result: reported } => {
                let updated = change.apply(current.as_ref());
                let result_matches =
                    unknown || reported.as_ref().is_none_or(|reported| *reported == updated);
                result_matches.then_some(Register(Some(updated)))
            }
            Call::CompareAndSet { expect, new, outcome } => {
                let result_matches = match outcome {
                    CasOutcome::Succeeded => expect == current,
                    CasOutcome::Rejected => expect != current,
                    CasOutcome::RejectedWith(value) => expect != current && value == current,
                };
                let next = if expect == current { new.clone() } else { current.clone() };
                (unknown || result_matches).then_some(Register(next))
            }
        }
    }
}

#[test]
fn search_checker_agrees_with_brute_force() {
    let seed = choose_and_print_seed();
    let mut rng = SimRng::new(seed).fork("every order");
    let mut linearizable = 0;
    for _ in 0..HISTORIES {
        let history = random_history(&mut rng, SHAPE);
        let references: Vec<&Operation<Call>> = history.iter().collect();
        let expected = is_linearizable_by_brute_force(&Register::default(), &references);
        let search_result = is_linearizable(&references, MAX_STATES);
        assert_eq!(
            search_result,
            Some(expected),
            "the search and brute force disagree on{}",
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
