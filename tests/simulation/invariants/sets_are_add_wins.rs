//! Sets have add-wins (observed-remove) semantics.
//!
//! Removing an element cancels exactly the additions of that element that the removal has observed.
//! A removal without a causal context observes all previously acknowledged additions. The set
//! contains an element if some acknowledged addition was not canceled. It does not contain the
//! element if all additions were canceled. This applies to the final value and to every read whose
//! quorum overlaps the quorums of the updates.
//!
//! This holds because each addition has its own unique ID (dot), and replicas merge their rows. In
//! addition, a removal reads the set first, and an owner applies the removal only after receiving
//! the additions to be canceled.

use crate::counters_and_sets::{CounterAndSetHistory, CounterOrSetOp};
use crate::crdt_checker::{self, MultiValueOp};
use crate::crdt_workload::{CrdtCall, CrdtResult};
use crate::history::{ReadWindow, RecordedRun};

pub(crate) const NAME: &str = "sets_are_add_wins";

/// Returns the violations of add-wins semantics in the recorded set operations.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let CounterAndSetHistory { calls, elements, .. } = &run.crdts;
    crdt_checker::check_reads(
        run,
        calls,
        elements,
        CrdtResult::values,
        crdt_checker::check_read_returns_live_values,
    )
}

impl MultiValueOp for CounterOrSetOp {
    fn added_value(&self) -> Option<&str> {
        match self {
            CounterOrSetOp::Insert(element) => Some(element),
            _ => None,
        }
    }

    /// Returns whether `removal` must have observed the addition `put`.
    fn must_remove(
        removal: &CrdtCall<CounterOrSetOp>,
        put: &CrdtCall<CounterOrSetOp>,
        visibility: ReadWindow<'_>,
    ) -> bool {
        let Some(element) = put.op.added_value().filter(|target| is_removal_of(removal, target))
        else {
            return false;
        };
        match (&removal.seen, &put.result) {
            (Some(seen), _) => seen.contains(element),
            (None, CrdtResult::Changed(receipt)) => {
                let read = visibility.run.crdts.read_quorum.min(receipt.replicas);
                // A removal at a local level observes only the additions in its region.
                let has_same_scope = match &removal.result {
                    CrdtResult::Changed(removed) => removed.region == receipt.region,
                    _ => receipt.region.is_none(),
                };
                let overlaps = has_same_scope && receipt.required + read > receipt.replicas;
                overlaps && put.completed < removal.invoked && visibility.run.is_durable(receipt)
            }
            _ => false,
        }
    }

    fn may_remove(change: &CrdtCall<CounterOrSetOp>, element: &str, _since: u64) -> bool {
        is_removal_of(change, element)
    }
}

fn is_removal_of(change: &CrdtCall<CounterOrSetOp>, element: &str) -> bool {
    matches!(&change.op, CounterOrSetOp::Remove(target) if target == element)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt_checker::{parse_values, two_of_three_write_receipt};

    fn new_set_call(
        at: u64,
        operation: CounterOrSetOp,
        seen: Option<&str>,
    ) -> CrdtCall<CounterOrSetOp> {
        let result = CrdtResult::Changed(two_of_three_write_receipt());
        CrdtCall {
            key: 0,
            op: operation,
            seen: seen.map(parse_values),
            invoked: at,
            completed: at + 1,
            result,
        }
    }

    fn violations_after_removal(
        removal_context: Option<&str>,
        final_elements: &str,
    ) -> Vec<String> {
        let calls = vec![
            new_set_call(1, CounterOrSetOp::Insert("a".to_owned()), None),
            new_set_call(3, CounterOrSetOp::Insert("b".to_owned()), None),
            new_set_call(5, CounterOrSetOp::Remove("a".to_owned()), removal_context),
        ];
        let elements = vec![(0, Ok(parse_values(final_elements)))];
        let crdts = CounterAndSetHistory {
            calls,
            elements,
            read_quorum: 2,
            ..CounterAndSetHistory::default()
        };
        check(&RecordedRun { crdts, ..RecordedRun::default() })
    }

    #[test]
    fn removal_covers_only_observed_additions() {
        assert_eq!(violations_after_removal(Some("a"), "b"), [""; 0]);
        assert_eq!(violations_after_removal(Some("b"), "a b"), [""; 0]);
        assert_eq!(violations_after_removal(None, "b"), [""; 0]);
    }

    #[test]
    fn fails_for_lost_resurrected_and_unwritten_elements() {
        assert!(
            violations_after_removal(Some("a"), "a b")[0]
                .contains("a was returned but had been removed by Remove")
        );
        assert!(
            violations_after_removal(None, "a b")[0]
                .contains("a was returned but had been removed by Remove")
        );
        assert!(
            violations_after_removal(Some("a"), "")[0]
                .contains("b was acknowledged but is missing")
        );
        assert!(
            violations_after_removal(Some("a"), "b x")[0]
                .contains("x was returned but never written")
        );
    }
}
