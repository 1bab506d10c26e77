//! In a keyspace that keeps siblings, a key's values are exactly the writes that no later write has
//! superseded.
//!
//! A put or delete supersedes a value if its causal context shows that the client had seen that
//! value. An acknowledged value must remain until it is superseded or deleted, and must never
//! reappear afterward. This is checked in the final state, and for every read whose quorum overlaps
//! the write's quorum. It is also checked for every read whose causal context shows that the client
//! had already seen the value.
//!
//! The invariant holds because a replica tags each write with a unique dot (as in dotted version
//! vectors), replicas always merge the rows that they receive with their own, and a read merges the
//! rows of its quorum.

use crate::crdt_checker::{self, ReadCheck};
use crate::crdt_workload::CrdtCall;
use crate::history::RecordedRun;
use crate::siblings::{SiblingHistory, SiblingOp};

pub(crate) const NAME: &str = "siblings_are_the_causal_maximum";

/// Returns a violation for each sibling value that was lost, resurrected or never written.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let SiblingHistory { calls, final_reads: final_values } = &evidence.siblings;
    crdt_checker::check_reads(evidence, calls, final_values, check_read)
}

/// Checks that a read returns exactly the values that were written and not superseded.
fn check_read(check: &ReadCheck<'_, SiblingOp>) -> Vec<String> {
    let mut violations = Vec::new();
    let observed = || check.calls.iter().filter(|call| call.must_be_observed(check.span));
    for value in check.read {
        if !find_put(check, value).is_some_and(|put| may_precede_read(put, check)) {
            violations.push(format!("{value} was returned but never written"));
        } else if let Some(write) = observed().find(|write| supersedes_value(write, value)) {
            let CrdtCall { op, invoked, .. } = write;
            violations
                .push(format!("{value} was returned but had been removed by {op:?} at {invoked}"));
        }
    }
    for call in observed() {
        if let SiblingOp::Put(value) = &call.op
            && is_lost(check, value)
        {
            violations.push(format!("{value} was acknowledged but is missing"));
        }
    }
    let lost = check.seen().into_iter().flatten().filter(|value| is_lost(check, value));
    violations.extend(lost.map(|value| format!("{value} was read before but is missing")));
    violations
}

/// Returns the put of `value`. Values are unique, so there is at most one.
fn find_put<'e>(check: &ReadCheck<'e, SiblingOp>, value: &str) -> Option<&'e CrdtCall<SiblingOp>> {
    check.calls.iter().copied().find(|call| matches!(&call.op, SiblingOp::Put(put) if put == value))
}

fn may_precede_read(call: &CrdtCall<SiblingOp>, check: &ReadCheck<'_, SiblingOp>) -> bool {
    call.may_have_applied() && call.invoked < check.span.ended
}

/// Returns whether `value` is missing although no operation can have removed it.
fn is_lost(check: &ReadCheck<'_, SiblingOp>, value: &str) -> bool {
    let since = find_put(check, value).map_or(0, |put| put.invoked);
    let mut writes = check.calls.iter().filter(|call| may_precede_read(call, check));
    !check.read.contains(value) && !writes.any(|write| may_remove(write, value, since))
}

/// Returns whether `write` may have removed `value`, which may exist from the position `since` on.
fn may_remove(write: &CrdtCall<SiblingOp>, value: &str, since: u64) -> bool {
    // A delete without a causal context removes all values that it finds. It may therefore have
    // removed any value that was written before the delete completed.
    let is_blind = write.op == SiblingOp::Delete && write.seen.is_none();
    supersedes_value(write, value) || (is_blind && write.completed > since)
}

/// Returns whether `write` supersedes `value`. It does if `write` is a put or delete, and its
/// client had seen `value`.
fn supersedes_value(write: &CrdtCall<SiblingOp>, value: &str) -> bool {
    write.op != SiblingOp::Get && write.seen.as_ref().is_some_and(|seen| seen.contains(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt_checker::{parse_values, two_of_three_write_receipt};
    use crate::crdt_workload::CrdtResult;

    fn write_call(at: u64, value: &str, seen: Option<&str>) -> CrdtCall<SiblingOp> {
        let operation =
            if value.is_empty() { SiblingOp::Delete } else { SiblingOp::Put(value.to_owned()) };
        let invoked = at;
        let completed = at + 1;
        let result = CrdtResult::Changed(two_of_three_write_receipt());
        let seen = seen.map(parse_values);
        CrdtCall { key: 0, op: operation, seen, invoked, completed, period_ms: 0..1, result }
    }

    fn read_call(at: u64, result: &str, seen: Option<&str>) -> CrdtCall<SiblingOp> {
        let result = CrdtResult::Values(parse_values(result), two_of_three_write_receipt());
        CrdtCall { op: SiblingOp::Get, result, ..write_call(at, "", seen) }
    }

    fn violations_for_calls(calls: Vec<CrdtCall<SiblingOp>>, final_values: &str) -> Vec<String> {
        let final_values = vec![(0, Ok(parse_values(final_values)))];
        check(&RecordedRun {
            siblings: SiblingHistory { calls, final_reads: final_values },
            ..RecordedRun::default()
        })
    }

    #[test]
    fn passes_for_siblings_merges_and_deletes() {
        let both =
            vec![write_call(1, "a", None), write_call(3, "b", None), read_call(5, "a b", None)];
        assert_eq!(violations_for_calls(both.clone(), "a b"), [""; 0]);
        let merged = [both.clone(), vec![write_call(7, "c", Some("a b"))]].concat();
        assert_eq!(violations_for_calls(merged, "c"), [""; 0]);
        let deleted = [both, vec![write_call(7, "", None), read_call(9, "", Some("a b"))]].concat();
        assert_eq!(violations_for_calls(deleted, ""), [""; 0]);
    }

    #[test]
    fn fails_for_lost_resurrected_and_unwritten_values() {
        let both = vec![write_call(1, "a", None), write_call(3, "b", None)];
        assert!(
            violations_for_calls(both.clone(), "b")[0]
                .contains("a was acknowledged but is missing")
        );
        let merged = [both.clone(), vec![write_call(5, "c", Some("a"))]].concat();
        assert!(
            violations_for_calls(merged, "a b c")[0]
                .contains("a was returned but had been removed by Put")
        );
        assert!(
            violations_for_calls(both.clone(), "a b x")[0]
                .contains("x was returned but never written")
        );
        let missing_from_read = [both.clone(), vec![read_call(5, "a", Some("b"))]].concat();
        assert!(
            violations_for_calls(missing_from_read, "a b")
                .iter()
                .any(|violation| violation.contains("b was read before but is missing"))
        );
        let unreadable =
            SiblingHistory { calls: both, final_reads: vec![(0, Err("silence".to_owned()))] };
        let found = check(&RecordedRun { siblings: unreadable, ..RecordedRun::default() });
        assert!(found[0].contains("read at ALL failed"));
    }
}
