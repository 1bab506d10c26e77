//! Last writer wins: of two records of a key, the one with the higher version stands.
//!
//! Versions are unique, because a stamp is unique to a clock and an incarnation to a life of a data
//! directory. Should one appear twice all the same (a data directory copied by hand), a tombstone
//! beats a value, then the one that ends earlier wins, and then the greater bytes, so that replicas
//! still agree.
//!
//! A record that has expired is one like any other: it beats what is older, or what it replaced
//! would come back when it ends. Merging knows no time.
//!
//! Invariant: records of a key are totally ordered and [`merge`] takes the greater, so it is
//! commutative, associative and idempotent: replicas converge in whatever order, and however
//! often, records reach them.
//!
//! Concurrent versions of last-write-wins keyspaces: what a write met that its writer had not seen.
//!
//! A writer that gives a context says which version of the key it has seen, and by that, that it
//! knows what this one replaced. Where its write comes to a replica that holds a *later* version,
//! the two are concurrent, and one of them is discarded: the earlier of the two, although nobody
//! decided so. A writer that gives no context says nothing, and nothing can be told of its write.

use std::cmp::Reverse;

use crate::types::{Expiry, Record, Version};

/// Whether `new` replaces `old`; false when they are equal.
pub(crate) fn supersedes(new: &Record, old: &Record) -> bool {
    rank(new) > rank(old)
}

pub(crate) fn merge(a: Record, b: Record) -> Record {
    if supersedes(&b, &a) { b } else { a }
}

/// The record that stands of two that need not exist.
pub(crate) fn merge_options(a: Option<Record>, b: Option<Record>) -> Option<Record> {
    match (a, b) {
        (Some(a), Some(b)) => Some(merge(a, b)),
        (a, b) => a.or(b),
    }
}

/// The rank that orders records: the version, then absence above presence (a tombstone, an earlier
/// end), then the value's bytes.
fn rank(record: &Record) -> (Version, bool, Option<Reverse<Expiry>>, Option<&[u8]>) {
    let end = record.expires_at.map(Reverse);
    (record.version, record.value.is_none(), end, record.value.as_deref())
}

/// The version that a replica holds at the moment in which a write comes to it, if the write's
/// writer, who had seen `seen`, had not seen that. A repetition of the write meets itself, which is
/// nothing new.
pub(crate) fn unseen(written: Version, seen: Version, held: Option<Version>) -> Option<Version> {
    held.filter(|held| *held > seen && *held != written)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Timestamp};

    fn record(stamp: u64, life: u64, value: Option<&'static str>) -> Record {
        let version = Version { timestamp: Timestamp(stamp), incarnation: Incarnation(life) };
        Record::new(version, value.map(|text| Bytes::from_static(text.as_bytes())))
    }

    fn until(end: u64, record: Record) -> Record {
        record.expiring(Some(Expiry(end)))
    }

    #[test]
    fn the_greater_record_stands() {
        let ascending = [
            record(1, 1, Some("z")),
            until(u64::MAX, record(1, 1, Some("z"))),
            until(9, record(1, 1, Some("a"))),
            until(9, record(1, 1, Some("b"))),
            until(8, record(1, 1, Some("a"))),
            record(1, 1, None),
            until(7, record(1, 1, None)),
            until(3, record(1, 2, Some("z"))),
            record(1, 3, Some("a")),
            record(1, 3, Some("b")),
            record(2, 0, Some("")),
            record(2, 0, None),
            record(3, 0, Some("a")),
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
    fn nothing_yields_to_anything() {
        let one = Some(record(1, 1, None));
        assert_eq!(merge_options(None, one.clone()), one);
        assert_eq!(merge_options(one.clone(), None), one);
        assert_eq!(merge_options(None, None), None);
    }

    /// Few distinct stamps, lives, ends and values, so that versions collide often.
    fn any_record() -> impl Strategy<Value = Option<Record>> {
        let value = proptest::option::of(proptest::sample::select(vec!["", "a", "b"]));
        let end = proptest::option::of((0u64..3).prop_map(Expiry));
        let some = (0u64..3, 0u64..3, value, end)
            .prop_map(|(at, life, value, end)| record(at, life, value).expiring(end));
        proptest::option::weighted(0.9, some)
    }

    proptest! {
        #[test]
        fn merge_is_a_lattice(a in any_record(), b in any_record(), c in any_record()) {
            let join = |a: &Option<Record>, b: &Option<Record>| merge_options(a.clone(), b.clone());
            prop_assert_eq!(join(&a, &b), join(&b, &a));
            prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
            prop_assert_eq!(join(&a, &a), a.clone());
            let joined = join(&a, &b);
            prop_assert!(joined == a || joined == b);
            prop_assert_eq!(join(&joined, &a), joined);
        }

        /// A record that was deleted or has expired stays absent, unless a newer one comes.
        #[test]
        fn merging_never_lengthens_a_life(a in any_record(), b in any_record(), now in 0u64..4) {
            let is_absent = |record: &Record| record.value.is_none() || record.is_expired(now);
            if let (Some(a), Some(b)) = (a, b)
                && b.version <= a.version
                && is_absent(&a)
            {
                prop_assert!(is_absent(&merge(a, b)));
            }
        }
    }
}

#[cfg(test)]
mod unseen_tests {
    use super::*;
    use crate::types::{Incarnation, Timestamp};

    fn version(stamp: u64, life: u64) -> Version {
        Version { timestamp: Timestamp(stamp), incarnation: Incarnation(life) }
    }

    #[test]
    fn a_later_version_than_was_seen_was_not_seen() {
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
        for (held, expected) in cases {
            assert_eq!(unseen(written, seen, held), held.filter(|_| expected), "{held:?}");
        }
    }
}
