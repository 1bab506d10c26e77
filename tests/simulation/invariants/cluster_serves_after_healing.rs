//! After faults stop, every node restarts and every key is readable at QUORUM and at ALL. In
//! addition, every request received a response unless its node crashed, and nothing panicked during
//! the run.
//!
//! This relies on reconnection, crash recovery and request deadlines.

use crate::history::{Operation, OperationResult, RecordedRun};

pub(crate) const NAME: &str = "cluster_serves_after_healing";

/// Reports unreadable keys, unanswered requests, panics and failed starts.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let unreadable = run.unreadable.iter();
    let mut violations: Vec<String> =
        unreadable.map(|(key, error)| format!("{key}: still unreadable: {error}")).collect();
    violations
        .extend(run.failed_starts.iter().map(|reason| format!("a node failed to start: {reason}")));
    violations.extend(run.panics.iter().map(|panic| format!("panicked: {panic}")));
    let operations = run.operations.iter();
    let unanswered =
        operations.filter(|operation| operation.result == Some(OperationResult::NoResponse));
    violations.extend(unanswered.map(|operation| {
        let Operation { machine, client, action, .. } = operation;
        format!("node {machine} never responded to {action:?} from client {client}")
    }));
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Action;
    use crate::history::builders::{operation, recorded_run, successful_get};

    #[test]
    fn check_passes_when_every_request_got_a_response() {
        assert!(check(&recorded_run(vec![successful_get(None, 2, 1..2)])).is_empty());
    }

    #[test]
    fn check_fails_for_missing_response_panic_or_failed_start() {
        let unanswered = operation(Action::Get, 1..u64::MAX, OperationResult::NoResponse);
        let mut run = recorded_run(vec![unanswered]);
        run.failed_starts.push("torn log".to_owned());
        run.panics.push("index out of bounds".to_owned());
        assert_eq!(check(&run).len(), 3);
    }
}
