//! A value that a quorum read has returned never reappears after it is overwritten, even if the
//! write of that value is still in flight.
//!
//! A value counts as overwritten once a majority has acknowledged a later write to the key, or a
//! later quorum read has returned another value.
//!
//! A value could reappear if its write were retried with a new timestamp after the value had been
//! read. Two rules together prevent that. First, a read returns a value only after that value has
//! been the newest on a majority of replicas. Second, a write is retried only if its value cannot
//! have been the newest on a majority.
//!
//! With regions, the invariant covers only requests whose quorums overlap.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::types::Key;

use crate::history::{
    Operation, RecordedRun, majorities_overlap, quorums_overlap, required_a_majority,
};

pub(crate) const NAME: &str = "overwritten_values_never_reappear";

/// Returns a violation for each value that was read again after it had been overwritten.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    // Find the read that first returned each value. Any overwrite between two reads of a value also
    // follows the first read, so it is enough to compare later reads with that one.
    let mut first_reads: BTreeMap<(&Key, &Bytes), &Operation> = BTreeMap::new();
    let reads = run.majority_reads();
    for &(read, value) in &reads {
        let first = first_reads.entry((&read.key, value)).or_insert(read);
        if read.completed < first.completed {
            *first = read;
        }
    }
    let check_read = |&(late, value): &(&Operation, &Bytes)| {
        check_reappearance(run, &reads, first_reads[&(&late.key, value)], late)
    };
    reads.iter().filter_map(check_read).collect()
}

/// Given two reads `early` and `late` that returned the same value, returns a violation if that
/// value was overwritten between them.
fn check_reappearance(
    run: &RecordedRun,
    reads: &[(&Operation, &Bytes)],
    early: &Operation,
    late: &Operation,
) -> Option<String> {
    let value = late.read_response()?.value.as_ref()?;
    let is_ordered = |first: &Operation, second: &Operation| {
        let receipts = first.receipt().zip(second.receipt());
        first.precedes(second)
            && receipts.is_some_and(|(one, other)| majorities_overlap(one, other))
    };
    let is_between =
        |op: &Operation| op.key == late.key && is_ordered(early, op) && is_ordered(op, late);
    let other = reads.iter().find(|(read, other)| *other != value && is_between(read));
    if let Some((_, other)) = other.filter(|_| run.destroyed.is_empty()) {
        return Some(format!(
            "{}: {value:?} was read, then {other:?}, then the first value again",
            late.key
        ));
    }
    let mut writes = run.operations.iter();
    let replaced = writes.find(|write| {
        let Some(receipt) = write.write_receipt() else { return false };
        is_between(write)
            && required_a_majority(receipt)
            && receipt.fallbacks.is_empty()
            && late.read_response().is_some_and(|read| quorums_overlap(receipt, &read.receipt))
            && (run.destroyed.is_empty() || run.is_durable(receipt))
    })?;
    let overwritten_by = replaced.write_receipt()?.version;
    Some(format!(
        "{}: {value:?} was read, replaced by {overwritten_by:?}, and read again",
        late.key
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{acknowledged_put, recorded_run, successful_get};

    fn violation_count(started: u64, required: u32, again: &'static str) -> usize {
        let early = successful_get(Some(("a", 5)), 2, 2..3);
        let late = successful_get(Some((again, 7)), 3, 8..9);
        check(&recorded_run(vec![early, acknowledged_put("b", 6, required, started..6), late]))
            .len()
    }

    #[test]
    fn fails_when_overwritten_value_is_read_again() {
        assert_eq!(violation_count(4, 2, "a"), 1);
        assert_eq!(violation_count(4, 2, "c"), 0);
        assert_eq!(violation_count(1, 2, "a"), 0, "the write may be ordered before the value");
        assert_eq!(violation_count(4, 1, "a"), 0, "the quorums need not overlap");
    }

    #[test]
    fn fails_when_value_is_read_again_after_another() {
        let violations = |between: u32, last| {
            let other = successful_get(Some(("b", 6)), between, 4..5);
            let history = [
                successful_get(Some(("a", 5)), 2, 2..3),
                other,
                successful_get(Some((last, 7)), 2, 6..7),
            ];
            check(&recorded_run(history.into())).len()
        };
        assert_eq!((violations(2, "a"), violations(2, "b"), violations(1, "a")), (1, 0, 0));
    }
}
