//! A search-based checker for registers with any kind of call.
//!
//! The algorithm is that of Wing and Gong (1993, "Testing and Verifying Concurrent Objects") with
//! the memoization of Lowe (2017, "Testing for Linearizability"). It builds an order one operation
//! at a time, from first to last. An operation may be linearized next if it was invoked before any
//! remaining operation returned. Each combination of linearized operations and resulting value is
//! explored only once.
//!
//! Three optimizations prune the search:
//!
//! * A read-only operation (a read or a rejected compare-and-set) that may come next and matches
//!   the register's value is linearized immediately, without backtracking. This is safe because any
//!   valid order of the remaining operations stays valid if that operation is moved to the front.
//! * An operation with an unknown outcome is tried last, and only if it changes the value. Among
//!   several such operations with the same effect, only the earliest is tried.
//! * Operations with an unknown outcome whose effect was never observed are dropped. See
//!   `evidence`.

mod evidence;
mod orders;
mod prefix;
mod steps;

use self::orders::OrderSearch;
use self::steps::CompactHistory;
use super::history::{Call, Operation, Verdict, check_each_key};

/// Maximum number of states that one search memoizes before it gives up. This many states use a few
/// hundred MB in the worst case.
pub const MAX_STATES: usize = 1 << 20;

/// Checks each key independently.
pub fn check_history(history: &[Operation<Call>]) -> Verdict {
    check_each_key(history, |operations| check_register(operations, MAX_STATES))
}

/// Panics unless every key's operations are linearizable.
pub fn assert_linearizable(history: &[Operation<Call>]) {
    check_history(history).expect_linearizable();
}

/// Checks the operations of one key, memoizing at most `max_states` states.
pub fn check_register(history: &[&Operation<Call>], max_states: usize) -> Verdict {
    match is_linearizable(history, max_states) {
        Some(true) => Verdict::Linearizable,
        Some(false) => Verdict::NotLinearizable {
            witness: prefix::format_shortest_failing_prefix(history, max_states),
        },
        None => {
            let operations = history.len();
            let reason =
                format!("exceeded {max_states} states while checking {operations} operations");
            Verdict::GaveUp { reason }
        }
    }
}

/// Returns whether the operations of one key are linearizable, or `None` if the search gave up.
pub fn is_linearizable(history: &[&Operation<Call>], max_states: usize) -> Option<bool> {
    let mut steps = CompactHistory::new(history);
    OrderSearch::new(&mut steps, max_states).search()
}
