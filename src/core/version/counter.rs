//! Counter CRDT, stored as a row of siblings. Any replica of the key can increment it without
//! coordination.
//!
//! Each writer (incarnation) stores one value in the row: its *subtotal*, the sum of the increments
//! that it has applied. An increment replaces the writer's old subtotal with a new one. The
//! counter's value is the sum of all subtotals. A merge keeps the latest subtotal of each writer,
//! so no increment is lost or counted twice. This is a G-counter with signed entries (Shapiro,
//! Preguiça, Baquero, Zawirski, "A comprehensive study of Convergent and Commutative Replicated
//! Data Types", 2011, section 3.1).
//!
//! A delete removes only the subtotals that it has seen. If a replica applies an increment before
//! it receives the delete, it writes a new subtotal that includes its old sum, and that subtotal
//! survives the delete. A delete that races with increments may therefore have no effect.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::plant;
use crate::types::Version;
use crate::version::dvv::Siblings;

const SUBTOTAL_BYTES: usize = size_of::<i64>();

/// Error returned when an increment would overflow a signed 64-bit integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("increment would overflow a signed 64-bit integer")]
pub struct CounterOverflow;

/// Returns the counter's value. It can exceed the `i64` range after concurrent increments on
/// several replicas, because each replica checks for overflow only in its own copy of the row.
pub fn total(row: &Siblings) -> i128 {
    row.values().map(|(_, value)| i128::from(decode_subtotal(value))).sum()
}

/// Returns the counter's row after adding `by` to it. `dot` is the ID of this write. The increment
/// is added to the subtotal of the writer `dot.incarnation`.
///
/// # Errors
/// Returns [`CounterOverflow`] if the subtotal or the total would overflow an `i64`.
pub fn apply_increment(row: &Siblings, dot: Version, by: i64) -> Result<Siblings, CounterOverflow> {
    let is_local = |other: Version| other.incarnation == dot.incarnation;
    let previous = row
        .values()
        .find(|(dot, _)| is_local(**dot))
        .map_or(0, |(_, value)| decode_subtotal(value));
    let subtotal = previous.checked_add(by).ok_or(CounterOverflow)?;
    let value = Bytes::copy_from_slice(&subtotal.to_be_bytes());
    let after = row.with_replaced_values([(dot, Some(value))], |other, _| {
        plant!(OldTallyKept, return false);
        is_local(other)
    });
    let before = total(row);
    let total = total(&after);
    // Concurrent increments may already have pushed the total outside the `i64` range. Allow an
    // increment that moves such a total toward zero.
    let is_allowed = i64::try_from(total).is_ok() || total.abs() < before.abs();
    is_allowed.then_some(after).ok_or(CounterOverflow)
}

/// Returns whether `row` is a valid counter: every value is an 8-byte subtotal (one incarnation's
/// sum of increments), and no incarnation has more than one.
pub(crate) fn is_valid_counter_row(row: &Siblings) -> bool {
    let mut incarnations = BTreeSet::new();
    row.values()
        .all(|(dot, value)| value.len() == SUBTOTAL_BYTES && incarnations.insert(dot.incarnation))
}

/// Decodes one incarnation's subtotal of a counter. No node writes a value shorter than 8 bytes,
/// but such a value would count as 0.
fn decode_subtotal(value: &Bytes) -> i64 {
    value.first_chunk::<SUBTOTAL_BYTES>().map_or(0, |bytes| i64::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Timestamp};

    fn dot(timestamp: u64, incarnation: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) }
    }

    fn increment_or_panic(row: &Siblings, timestamp: u64, incarnation: u64, by: i64) -> Siblings {
        apply_increment(row, dot(timestamp, incarnation), by).expect("increment is in range")
    }

    #[test]
    fn increments_of_all_incarnations_are_summed_once() {
        let one = increment_or_panic(&increment_or_panic(&Siblings::default(), 1, 1, 5), 2, 1, -2);
        let two = increment_or_panic(&one, 3, 2, 10);
        assert_eq!([total(&one), total(&two)], [3, 13]);
        let more = increment_or_panic(&one, 4, 1, 1);
        assert_eq!(total(&two.merged_with(&more)), 14);
        assert_eq!(total(&two.merged_with(&more).merged_with(&one)), 14);
        assert_eq!(more.len(), 1, "one subtotal per incarnation");
    }

    #[test]
    fn delete_removes_observed_increments() {
        let row = increment_or_panic(&increment_or_panic(&Siblings::default(), 1, 1, 5), 2, 2, 7);
        let deleted = row.with_write(dot(3, 1), None, &row.context()).expect("a delete");
        assert_eq!((total(&deleted), deleted.len()), (0, 0));
        assert_eq!(total(&deleted.merged_with(&row)), 0);
        let again = increment_or_panic(&deleted, 4, 1, 2);
        assert_eq!(total(&again.merged_with(&row)), 2, "the counter restarts from zero");
        assert_eq!(
            total(&increment_or_panic(&row, 4, 2, 1).merged_with(&deleted)),
            8,
            "a concurrent increment preserves its old subtotal"
        );
    }

    #[test]
    fn overflowing_increment_is_rejected() {
        let max = increment_or_panic(&Siblings::default(), 1, 1, i64::MAX);
        assert_eq!(apply_increment(&max, dot(2, 1), 1), Err(CounterOverflow));
        assert_eq!(
            apply_increment(&max, dot(2, 2), 1),
            Err(CounterOverflow),
            "another incarnation cannot overflow it either"
        );
        assert_eq!(total(&increment_or_panic(&max, 2, 2, i64::MIN)), -1);
        let other = increment_or_panic(&Siblings::default(), 1, 2, 1);
        let overflowed = max.merged_with(&increment_or_panic(&other, 2, 2, 5));
        assert_eq!(
            total(&overflowed),
            i128::from(i64::MAX) + 6,
            "concurrent increments can exceed the range"
        );
        assert_eq!(apply_increment(&overflowed, dot(3, 1), 0), Err(CounterOverflow));
        assert_eq!(
            total(&increment_or_panic(&overflowed, 3, 1, -1)),
            i128::from(i64::MAX) + 5,
            "decrements toward the range are allowed"
        );
    }

    proptest! {
        /// Three replicas that merge at random times count every increment exactly once.
        #[test]
        fn every_increment_is_counted_once(
            steps in prop::collection::vec((0usize..3, 0usize..4, -100i64..100), 0..60),
        ) {
            let mut rows = vec![Siblings::default(); 3];
            let mut expected = 0_i128;
            for (timestamp, (at, from, by)) in (1..).zip(steps) {
                match rows.get(from) {
                    Some(row) => rows[at] = rows[at].merged_with(row),
                    None => {
                        rows[at] = increment_or_panic(&rows[at], timestamp, at as u64 + 1, by);
                        expected += i128::from(by);
                    }
                }
            }
            let all = rows[0].merged_with(&rows[1]).merged_with(&rows[2]);
            prop_assert_eq!(total(&all), expected);
        }
    }
}
