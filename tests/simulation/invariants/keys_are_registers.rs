//! Gets, puts and deletes of a last-write-wins key are linearizable at majority quorums, through any
//! retry. A write that its client has abandoned does not overwrite a later write of that client.
//!
//! This holds because all attempts of a write have one stamp (see `docs/internals/writes.md`).

use coterie_test_support::linearizability::abandoned;
use coterie_test_support::linearizability::history::{Call, Operation, Verdict};

/// Describes each violation in `history`.
pub(crate) fn check(history: &[Operation<Call>]) -> Vec<String> {
    match abandoned::check_history(history) {
        Verdict::Linearizable => Vec::new(),
        Verdict::NotLinearizable { witness } => vec![witness],
        Verdict::GaveUp { reason } => vec![format!("the checker gave up: {reason}")],
    }
}
