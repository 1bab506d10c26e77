//! A counter equals the sum of its increments.
//!
//! An acknowledged increment counts exactly once. An increment with an unknown outcome counts at
//! most once, and a failed increment never counts. This applies to the final value and to every
//! read whose quorum overlaps the quorums of the increments.
//!
//! This holds because a counter is the sum of per-node subtotals, and each node updates only its
//! own. A node that has lost its data gets a new incarnation (identity) and starts a new subtotal,
//! so it cannot overwrite its earlier subtotal.

use crate::counters_and_sets::{CounterAndSetHistory, CounterOrSetOp};
use crate::crdt_checker::{self, ReadCheck};
use crate::crdt_workload::CrdtResult;
use crate::history::RecordedRun;

pub(crate) const NAME: &str = "increments_are_counted_once";

/// Reports counter reads that show a lost or duplicated increment.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let CounterAndSetHistory { calls, totals, .. } = &run.crdts;
    let check_read = |observation: &ReadCheck<'_, CounterOrSetOp, i128>| {
        check_counter_total(observation).into_iter().collect()
    };
    crdt_checker::check_reads(run, calls, totals, CrdtResult::total, check_read)
}

/// Checks the counter value that a read returned. It must be between the lowest and highest sums
/// that the recorded increments allow. Returns a description of the violation, if any.
fn check_counter_total(observation: &ReadCheck<'_, CounterOrSetOp, i128>) -> Option<String> {
    let total = *observation.read;
    let visibility = observation.span;
    let mut min = 0;
    let mut max = 0;
    for call in &observation.calls {
        let CounterOrSetOp::Add(by) = call.op else { continue };
        let by = i128::from(by);
        let is_visible = call.must_be_observed(visibility);
        let may_be_visible = call.may_have_applied() && call.invoked < visibility.ended;
        // An increment that the read must observe is added to both the minimum and the maximum
        // total. One that the read may or may not observe extends only one bound, depending on its
        // sign.
        min += if is_visible {
            by
        } else if may_be_visible {
            by.min(0)
        } else {
            0
        };
        max += if is_visible {
            by
        } else if may_be_visible {
            by.max(0)
        } else {
            0
        };
    }
    let is_in_range = (min..=max).contains(&total);
    (!is_in_range).then(|| format!("the total is {total}, expected {min} to {max}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt_checker::two_of_three_write_receipt;
    use crate::crdt_workload::CrdtCall;
    use crate::requests::Outcome;

    fn recorded_call(
        at: u64,
        operation: CounterOrSetOp,
        result: CrdtResult,
    ) -> CrdtCall<CounterOrSetOp> {
        CrdtCall { key: 0, op: operation, seen: None, invoked: at, completed: at + 1, result }
    }

    fn violations_for_totals(final_total: i128, read: i128) -> Vec<String> {
        let unknown = CrdtResult::Failed(Outcome::Unknown);
        let calls = vec![
            recorded_call(
                1,
                CounterOrSetOp::Add(5),
                CrdtResult::Changed(two_of_three_write_receipt()),
            ),
            recorded_call(3, CounterOrSetOp::Add(10), unknown),
            recorded_call(5, CounterOrSetOp::Add(1000), CrdtResult::Failed(Outcome::Failed)),
            recorded_call(
                7,
                CounterOrSetOp::ReadCounter,
                CrdtResult::Total(read, two_of_three_write_receipt()),
            ),
            recorded_call(
                9,
                CounterOrSetOp::Add(-2),
                CrdtResult::Changed(two_of_three_write_receipt()),
            ),
        ];
        let crdts = CounterAndSetHistory {
            calls,
            totals: vec![(0, Ok(final_total))],
            ..CounterAndSetHistory::default()
        };
        check(&RecordedRun { crdts, ..RecordedRun::default() })
    }

    #[test]
    fn check_passes_whether_or_not_an_increment_with_unknown_outcome_is_counted() {
        assert_eq!(violations_for_totals(3, 5), [""; 0]);
        assert_eq!(violations_for_totals(13, 15), [""; 0]);
    }

    #[test]
    fn check_fails_for_lost_or_duplicated_increment() {
        assert!(violations_for_totals(23, 5)[0].contains("final read: the total is 23"));
        assert!(violations_for_totals(2, 5)[0].contains("final read: the total is 2"));
        assert!(violations_for_totals(3, 4)[0].contains("page-0, read at 7: the total is 4"));
        let unreadable = CounterAndSetHistory {
            totals: vec![(0, Err("silence".to_owned()))],
            ..CounterAndSetHistory::default()
        };
        let found = check(&RecordedRun { crdts: unreadable, ..RecordedRun::default() });
        assert!(found[0].contains("read at ALL failed"));
    }
}
