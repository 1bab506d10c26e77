//! Once the faults have stopped, every operator action completes if it is retried. The cluster then
//! settles, the replicas of the operator's keyspaces converge, and every key can be written.
//!
//! The operator checks this during the run, by giving each step a deadline.

use crate::invariants::Violation;

pub(crate) const NAME: &str = "operations_complete";

/// Describes a step that missed its deadline, and what it was last waiting for.
pub(crate) fn violation(step: &str, obstacle: &str) -> Violation {
    Violation { invariant: NAME, detail: format!("{step} did not complete: {obstacle}") }
}
