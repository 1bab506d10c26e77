//! A read that passes a version as its causal context returns that version or a newer one, at every
//! consistency level and on every node.
//!
//! This holds because the read starts as if a replica had already reported that version, and
//! succeeds only with a record that is at least as new (`src/core/quorum/read.rs`; Terry et al.,
//! "Session Guarantees for Weakly Consistent Replicated Data", 1994, sections 3.1 and 3.2).

use crate::history::{Operation, RecordedRun};

pub(crate) const NAME: &str = "reads_respect_context";

/// Returns a violation for each read that returned a version older than its causal context.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.operations.iter().filter_map(|operation| check_read(run, operation)).collect()
}

fn check_read(run: &RecordedRun, operation: &Operation) -> Option<String> {
    let context = operation.options.context?;
    let read = operation.read_response()?;
    let version = read.receipt.version;
    let is_reaped = || run.may_be_explained_by_tombstone_purge(&operation.key, version, context);
    (version < Some(context) && !is_reaped()).then(|| {
        format!("{}: read {version:?}, which is older than its context {context:?}", operation.key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{acknowledged_put, recorded_run, successful_get, version_at};

    fn violation_count(context: Option<u64>, found: Option<u64>) -> usize {
        let mut read = successful_get(found.map(|timestamp| ("a", timestamp)), 1, 3..4);
        read.options.context = context.map(version_at);
        check(&recorded_run(vec![read])).len()
    }

    #[test]
    fn fails_when_read_is_older_than_context() {
        assert_eq!((violation_count(Some(5), Some(4)), violation_count(Some(5), None)), (1, 1));
    }

    #[test]
    fn passes_when_context_is_reached_or_absent() {
        assert_eq!((violation_count(Some(5), Some(5)), violation_count(Some(5), Some(6))), (0, 0));
        assert_eq!((violation_count(None, Some(4)), violation_count(None, None)), (0, 0));
    }

    #[test]
    fn context_check_ignores_writes() {
        let mut write = acknowledged_put("a", 4, 1, 1..2);
        write.options.context = Some(version_at(5));
        assert!(check(&recorded_run(vec![write])).is_empty());
    }
}
