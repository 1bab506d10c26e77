//! Last-write-wins merging: of two records of a key, the one with the higher version is kept.
//!
//! Versions are unique, because a clock never repeats a timestamp and each data directory has its
//! own incarnation (the writer ID in a version). If a version is duplicated anyway (for example, by
//! copying a data directory), ties are broken so that replicas still agree: a tombstone wins over a
//! value, then the earlier expiry wins, then the greater value.
//!
//! An `Expire` request keeps a value's version and gives it an *expiry version*, which orders the
//! copies of that value (see [`RowVersion`]). A later put or delete therefore supersedes every change
//! of the older value's TTL, whenever that was made.
//!
//! Merging ignores the current time. An expired record still wins over older records, which would
//! otherwise reappear when it expires.
//!
//! Invariant: the records of a key are totally ordered and `merge` returns the greater one, so it
//! is commutative, associative and idempotent. Replicas converge regardless of reordering and
//! duplication.
//!
//! # Conflict detection
//!
//! A write may include the version that its client last read. If the replica stores a *later*
//! version than that, the stored write and the new write are concurrent, and the one with the lower
//! version is discarded. Conflicts cannot be detected for writes that do not include such a
//! version.
//!
//! # Edge cases
//!
//! The memtable's floor and the engine's watermark use the value's timestamp, because they show
//! that no stored copy has the same or a later version. The clock floor uses the timestamp of the
//! expiry version.

use std::cmp::Reverse;

use crate::types::{Expiry, RowData, RowVersion, Version};

/// Returns true if `new` wins over `old`. Returns false if they are equal.
pub fn supersedes(new: &RowData, old: &RowData) -> bool {
    merge_sort_key(new) > merge_sort_key(old)
}

pub(crate) fn merge(a: RowData, b: RowData) -> RowData {
    if supersedes(&b, &a) { b } else { a }
}

/// Merges two optional records.
pub fn merge_optional_records(a: Option<RowData>, b: Option<RowData>) -> Option<RowData> {
    match (a, b) {
        (Some(a), Some(b)) => Some(merge(a, b)),
        (a, b) => a.or(b),
    }
}

/// Returns the sort key that decides which of two records wins. Records are compared by row version
/// first. If that is equal, a tombstone wins over a value, then the earlier expiry wins, and then
/// the greater value.
fn merge_sort_key(record: &RowData) -> (RowVersion, bool, Option<Reverse<Expiry>>, Option<&[u8]>) {
    let expiry = record.expires_at.map(Reverse);
    (record.row_version(), record.value.is_none(), expiry, record.value.as_deref())
}

/// Detects a write conflict. `written` is the version of a new write, `seen` is the version that
/// its client last read, and `stored` is the version on this replica.
///
/// Returns `stored` if it is newer than `seen`, because the client then did not know about it. If
/// `stored` equals `written`, the write is a retry and there is no conflict.
pub fn find_conflicting_version(
    written: Version,
    seen: Version,
    stored: Option<Version>,
) -> Option<Version> {
    stored.filter(|stored| *stored > seen && *stored != written)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Timestamp};

    fn record_at(timestamp: u64, incarnation: u64, value: Option<&'static str>) -> RowData {
        let version =
            Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) };
        RowData::new(version, value.map(|text| Bytes::from_static(text.as_bytes())))
    }

    fn record_expiring_at(expiry: u64, record: RowData) -> RowData {
        record.with_expiry(Some(Expiry(expiry)))
    }

    #[test]
    fn merge_keeps_record_with_greater_sort_key() {
        let ascending = [
            record_at(1, 1, Some("z")),
            record_expiring_at(u64::MAX, record_at(1, 1, Some("z"))),
            record_expiring_at(9, record_at(1, 1, Some("a"))),
            record_expiring_at(9, record_at(1, 1, Some("b"))),
            record_expiring_at(8, record_at(1, 1, Some("a"))),
            record_at(1, 1, None),
            record_expiring_at(7, record_at(1, 1, None)),
            record_expiring_at(3, record_at(1, 2, Some("z"))),
            record_at(1, 3, Some("a")),
            record_at(1, 3, Some("b")),
            record_at(1, 3, Some("b")).with_changed_expiry(None, Timestamp(4)),
            record_at(1, 3, Some("b")).with_changed_expiry(Some(Expiry(7)), Timestamp(5)),
            record_at(1, 3, Some("b")).with_changed_expiry(Some(Expiry(8)), Timestamp(5)),
            record_at(1, 3, Some("b")).with_changed_expiry(None, Timestamp(5)),
            record_at(2, 0, Some("")),
            record_at(2, 0, None),
            record_at(3, 0, Some("a")),
        ];
        for (low, lower) in ascending.iter().enumerate() {
            assert!(!supersedes(lower, lower));
            for higher in &ascending[low + 1..] {
                assert!(supersedes(higher, lower) && !supersedes(lower, higher));
                assert_eq!(merge(lower.clone(), higher.clone()), *higher);
            }
        }
    }

    #[test]
    fn merge_prefers_any_record_to_a_missing_one() {
        let one = Some(record_at(1, 1, None));
        assert_eq!(merge_optional_records(None, one.clone()), one);
        assert_eq!(merge_optional_records(one.clone(), None), one);
        assert_eq!(merge_optional_records(None, None), None);
    }

    /// Generates records from small ranges, so that versions often collide.
    fn any_record() -> impl Strategy<Value = Option<RowData>> {
        let value = proptest::option::of(proptest::sample::select(vec!["", "a", "b"]));
        let expiry = proptest::option::of((0u64..3).prop_map(Expiry));
        let some = (0u64..3, 0u64..3, value, expiry, 0u64..3).prop_map(
            |(timestamp, incarnation, value, expiry, changed)| {
                record_at(timestamp, incarnation, value)
                    .with_changed_expiry(expiry, Timestamp(changed))
            },
        );
        proptest::option::weighted(0.9, some)
    }

    proptest! {
        #[test]
        fn merge_is_commutative_associative_and_idempotent(a in any_record(), b in any_record(), c in any_record()) {
            let join = |a: &Option<RowData>, b: &Option<RowData>| merge_optional_records(a.clone(), b.clone());
            prop_assert_eq!(join(&a, &b), join(&b, &a));
            prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
            prop_assert_eq!(join(&a, &a), a.clone());
            let merged = join(&a, &b);
            prop_assert!(merged == a || merged == b);
            prop_assert_eq!(join(&merged, &a), merged);
        }

        /// A deleted or expired key stays absent unless it is merged with a newer record.
        #[test]
        fn merge_with_older_record_does_not_resurrect_key(a in any_record(), b in any_record(), now in 0u64..4) {
            let is_absent = |record: &RowData| record.value.is_none() || record.is_expired(now);
            if let (Some(a), Some(b)) = (a, b)
                && b.row_version() <= a.row_version()
                && is_absent(&a)
            {
                prop_assert!(is_absent(&merge(a, b)));
            }
        }
    }
}

#[cfg(test)]
mod conflict_tests {
    use super::*;
    use crate::types::{Incarnation, Timestamp};

    fn version(timestamp: u64, incarnation: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn stored_version_newer_than_client_has_seen_is_a_conflict() {
        let written = version(9, 1);
        let seen = version(5, 1);
        let cases = [
            (None, false),
            (Some(version(4, 9)), false),
            (Some(seen), false),
            (Some(version(5, 2)), true),
            (Some(version(8, 1)), true),
            (Some(written), false),
            (Some(version(9, 2)), true),
            (Some(version(12, 1)), true),
        ];
        for (stored, expected) in cases {
            assert_eq!(
                find_conflicting_version(written, seen, stored),
                stored.filter(|_| expected),
                "{stored:?}"
            );
        }
    }
}
