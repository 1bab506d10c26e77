//! Without `--force`, no node may leave if a keyspace would then have fewer nodes than replicas.
//!
//! The operator checks this by requesting such a change before it adds the node that is missing.

use crate::invariants::Violation;

pub(crate) const NAME: &str = "shortage_requires_force";

/// Describes a request to leave that should have been rejected.
pub(crate) fn violation(machine: usize) -> Violation {
    let detail = format!("n{machine} was allowed to leave although too few nodes remain");
    Violation { invariant: NAME, detail }
}
