//! After healing, all writes of a batch have taken effect or none has, and a batch that failed has
//! had no effect.
//!
//! Each batch writes its own value to all keys of one tag, so those keys must end with equal values.
//! A run that loses a disk has no batches, because that disk may hold the only complete copy of one.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::invariants::Violation;

pub(crate) const NAME: &str = "batches_are_atomic";

/// Checks the final `values` of the keys of one tag. `failed` has the values of the batches that
/// reported no effect.
pub(crate) fn check(
    tag: usize,
    values: &[Option<Bytes>],
    failed: &BTreeSet<Bytes>,
) -> Option<Violation> {
    let problem = if !are_equal(values) {
        "have the values of different batches"
    } else if values.iter().flatten().any(|value| failed.contains(value)) {
        "have the value of a failed batch"
    } else {
        return None;
    };
    let detail = format!("the keys of tag {tag} {problem}: {values:?}");
    Some(Violation { invariant: NAME, detail })
}

pub(crate) fn are_equal(values: &[Option<Bytes>]) -> bool {
    values.windows(2).all(|pair| pair[0] == pair[1])
}

#[test]
fn partial_and_failed_batches_are_violations() {
    let value = |text: &'static str| Some(Bytes::from(text));
    let failed = BTreeSet::from([Bytes::from("failed")]);
    assert_eq!(check(0, &[value("a"), value("a")], &failed), None);
    assert!(check(0, &[value("a"), None], &failed).is_some());
    assert!(check(0, &[value("failed"), value("failed")], &failed).is_some());
}
