//! After healing, all writes of a batch have taken effect or none has, and a batch that failed has
//! had no effect. The keys of a batch that a majority acknowledged have a value.
//!
//! Each batch writes its own value to all keys of one tag, so those keys must end with equal values.
//! A run that loses a disk has no batches, because that disk may hold the only complete copy of one.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::invariants::Violation;

pub(crate) const NAME: &str = "batches_are_atomic";

/// Checks the final `values` of the keys of one tag. `failed` has the values of the batches that
/// reported no effect. `is_written` is whether a majority has acknowledged a batch for the tag.
pub(crate) fn check(
    tag: usize,
    values: &[Option<Bytes>],
    failed: &BTreeSet<Bytes>,
    is_written: bool,
) -> Option<Violation> {
    let problem = if values.is_empty() {
        "could not be read"
    } else if !are_equal(values) {
        "have the values of different batches"
    } else if values.iter().flatten().any(|value| failed.contains(value)) {
        "have the value of a failed batch"
    } else if is_written && values.contains(&None) {
        "have lost an acknowledged batch"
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
fn partial_failed_and_lost_batches_are_violations() {
    let value = |text: &'static str| Some(Bytes::from(text));
    let failed = BTreeSet::from([Bytes::from("failed")]);
    assert_eq!(check(0, &[value("a"), value("a")], &failed, true), None);
    assert_eq!(check(0, &[None, None], &failed, false), None);
    assert!(check(0, &[value("a"), None], &failed, false).is_some());
    assert!(check(0, &[value("failed"), value("failed")], &failed, false).is_some());
    assert!(check(0, &[], &failed, false).is_some());
    assert!(check(0, &[None, None], &failed, true).is_some());
}
