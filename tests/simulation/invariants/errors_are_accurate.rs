//! Errors describe what actually happened.
//!
//! A timeout occurs only after the client's timeout has elapsed. A failed write always reports
//! fewer successful replicas than it required. That rule does not apply to reads: a read can fail
//! even with enough responses, because it also waits for read repair.
//!
//! The invariant holds because a request runs until its deadline or until its outcome is certain. A
//! premature error would make the client abandon a request that could have succeeded.

use crate::history::{Action, OperationResult, RecordedRun};
use crate::requests::{RequestError, RequestOptions};

pub(crate) const NAME: &str = "errors_are_accurate";

/// Reports each error that contradicts itself or the options of its request.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let failed = run.operations.iter().filter_map(|operation| match &operation.result {
        Some(OperationResult::Rejected(error)) => Some((operation, error)),
        _ => None,
    });
    let violations = failed.filter_map(|(operation, error)| {
        let is_read = operation.action == Action::Get;
        let find_inconsistency = find_inconsistency(is_read, &operation.options, error)?;
        Some(format!("{}: {find_inconsistency}: {error}", operation.key))
    });
    violations.collect()
}

/// Returns why `error` contradicts itself or the request's options, if it does.
fn find_inconsistency(
    is_read: bool,
    options: &RequestOptions,
    error: &RequestError,
) -> Option<&'static str> {
    match error {
        RequestError::Timeout { required, received, waited_ms, .. } => {
            let timeout_ms = options.timeout.map_or(0, |timeout| timeout.as_millis());
            if u128::from(*waited_ms) < timeout_ms {
                return Some("timed out before the deadline");
            }
            (!is_read && received >= required).then_some("timed out despite having a quorum")
        }
        RequestError::QuorumUnavailable { required, reachable, .. } => (reachable >= required)
            .then_some("reported unavailable despite enough reachable replicas"),
        RequestError::QuorumFailed { required, received, .. } => {
            (!is_read && received >= required).then_some("failed despite having a quorum")
        }
        RequestError::ContextNotReached { required_version, newest, .. } => {
            if options.context != Some(*required_version) {
                return Some("reported a context that the request did not have");
            }
            (*newest >= Some(*required_version))
                .then_some("failed despite finding the version in the context")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::requests::Outcome;

    fn is_timeout_error_accurate(is_read: bool, received: u32, waited_ms: u64) -> bool {
        let timeout = Some(Duration::from_millis(200));
        let options = RequestOptions { timeout, ..RequestOptions::default() };
        let outcome = Outcome::Unknown;
        let error = RequestError::Timeout { required: 2, received, waited_ms, outcome };
        find_inconsistency(is_read, &options, &error).is_none()
    }

    #[test]
    fn timeout_error_is_accurate_only_after_the_deadline_without_a_quorum() {
        assert!(is_timeout_error_accurate(false, 1, 200));
        assert!(!is_timeout_error_accurate(true, 1, 4));
        assert!(!is_timeout_error_accurate(false, 2, 200));
        assert!(is_timeout_error_accurate(true, 2, 200), "a read may time out during read repair");
    }

    #[test]
    fn causal_context_error_is_accurate_only_if_a_requested_version_is_missing() {
        let version = crate::history::builders::version_at;
        let options = RequestOptions { context: Some(version(5)), ..RequestOptions::default() };
        let missed = |requested, newest| {
            let requested = version(requested);
            let newest = Some(version(newest));
            RequestError::ContextNotReached { required_version: requested, newest, responded: 3 }
        };
        assert!(find_inconsistency(true, &options, &missed(5, 4)).is_none());
        assert!(find_inconsistency(true, &options, &missed(5, 5)).is_some());
        assert!(find_inconsistency(true, &options, &missed(6, 4)).is_some());
        assert!(find_inconsistency(true, &RequestOptions::default(), &missed(5, 4)).is_some());
    }

    #[test]
    fn unavailable_error_is_accurate_only_with_too_few_replicas() {
        let options = RequestOptions::default();
        let unavailable = |reachable| RequestError::quorum_unavailable(2, reachable);
        assert!(find_inconsistency(false, &options, &unavailable(1)).is_none());
        assert!(find_inconsistency(false, &options, &unavailable(2)).is_some());
    }
}
