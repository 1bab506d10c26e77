//! A command that is retried within its session is executed at most once. All responses to it that
//! report a definite (not unknown) outcome therefore agree.
//!
//! This holds because sessions are part of the replicated state (Ongaro 2014, section 6.3). The
//! linearizability checker separately verifies that no element is appended twice.

use crate::history::RecordedRun;
use crate::requests::RequestError;
use crate::strong::history::AttemptResult;

pub(crate) const NAME: &str = "sessions_execute_once";

/// Returns a violation for each command whose attempts received conflicting responses.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut violations = Vec::new();
    for command in run.strong.commands.iter().filter(|command| command.session.is_some()) {
        let responses = command.definite_results();
        let differs = responses
            .windows(2)
            .find(|pair| summarize_effect(pair[0]) != summarize_effect(pair[1]));
        violations.extend(
            differs
                .map(|pair| format!("{:?} got conflicting responses: {pair:?}", command.request)),
        );
    }
    violations
}

/// Summarizes the effect that a response reports for a command, such as the revision at which it
/// was written. Responses to retries of the same command must have equal summaries.
fn summarize_effect(result: &AttemptResult) -> String {
    match result {
        AttemptResult::Written(revision, _) => format!("written at {revision:?}"),
        AttemptResult::Error(RequestError::ConditionFailed { operation_index: index, .. }) => {
            format!("failed at {index}")
        }
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strong::builders::{recorded_append, recorded_run_from_commands, with_retry};

    #[test]
    fn passes_when_retry_gets_same_response() {
        let command = with_retry(recorded_append("list-0", 1, 1..2), 3, 2);
        assert!(check(&recorded_run_from_commands(vec![command])).is_empty());
    }

    #[test]
    fn fails_when_retry_is_executed_again() {
        let command = with_retry(recorded_append("list-0", 1, 1..2), 3, 4);
        assert_eq!(check(&recorded_run_from_commands(vec![command])).len(), 1);
    }
}
