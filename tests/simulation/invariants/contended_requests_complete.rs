//! Without faults, every request succeeds within its timeout, even if a steady stream of later
//! transactions locks its keys.
//!
//! The scenarios in `directed/fairness.rs` check this after each request. Clients do not retry
//! there, so each request must make progress by itself.

use coterie_core::kv::RequestError;

use crate::invariants::Violation;

pub(crate) const NAME: &str = "contended_requests_complete";

/// Returns a violation if the request has failed.
pub(crate) fn check<T>(request: &str, result: Result<T, RequestError>) -> Result<(), Violation> {
    let violation = |error| Violation { invariant: NAME, detail: format!("{request}: {error}") };
    result.map(drop).map_err(violation)
}
