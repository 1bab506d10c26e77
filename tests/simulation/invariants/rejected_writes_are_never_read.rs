//! A write whose reported outcome is `not-attempted` or `failed` is never read.
//!
//! This holds because `not-attempted` means that nothing was sent, and `failed` means that every
//! contacted replica rejected the write. If the network duplicates messages, a replica may accept a
//! duplicate without the coordinator knowing, so only `not-attempted` is checked in such runs.

use crate::history::{Action, Operation, RecordedRun};
use crate::requests::Outcome;

pub(crate) const NAME: &str = "rejected_writes_are_never_read";

/// Returns a violation for each rejected write whose value a read returned.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let rejected = run.operations.iter().filter(|operation| {
        match operation.outcome_if_failed_without_effect() {
            Some(Outcome::NotAttempted) => true,
            Some(_) => !run.messages_duplicated,
            None => false,
        }
    });
    rejected.filter_map(|write| check_write_was_not_read(run, write)).collect()
}

fn check_write_was_not_read(run: &RecordedRun, write: &Operation) -> Option<String> {
    let Action::Put(value) = &write.action else { return None };
    let read_by = run.operations.iter().find(|operation| {
        operation.read_response().is_some_and(|result| result.value.as_ref() == Some(value))
    })?;
    Some(format!(
        "{}: {value:?} was read by {read_by:?}, although its write returned {:?}",
        write.key, write.result
    ))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::history::OperationResult;
    use crate::history::builders::{operation, recorded_run, successful_get};
    use crate::requests::RequestError;

    fn violation_count(outcome: Outcome, duplicated: bool) -> usize {
        let failed = RequestError::quorum_failed(2, 0, Vec::new(), outcome);
        let put = Action::Put(Bytes::from_static(b"a"));
        let write = operation(put, 1..2, OperationResult::Rejected(failed));
        let mut run = recorded_run(vec![write, successful_get(Some(("a", 1)), 2, 3..4)]);
        run.messages_duplicated = duplicated;
        check(&run).len()
    }

    #[test]
    fn fails_when_rejected_write_is_read() {
        assert_eq!(violation_count(Outcome::NotAttempted, true), 1);
        assert_eq!(violation_count(Outcome::Failed, false), 1);
    }

    #[test]
    fn write_with_unknown_outcome_or_duplicated_message_may_be_read() {
        assert_eq!(violation_count(Outcome::Unknown, false), 0);
        assert_eq!(violation_count(Outcome::Failed, true), 0);
    }
}
