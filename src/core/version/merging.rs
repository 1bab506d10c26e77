//! Merges two copies of a key's record according to the keyspace's merge strategy.
//!
//! Under every strategy, merging is commutative, associative and idempotent, so replicas converge
//! regardless of reordering and duplication. A merged record either equals one of its inputs or has
//! a higher version than both. Code that only compares versions therefore never prefers an input to
//! the merged record.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::types::{MergeStrategy, Record};
use crate::version::dvv::Siblings;
use crate::version::{counter, lww, set};

/// A client's update to a key in a siblings, counter or set keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtChange {
    /// Writes a value in a siblings keyspace. Existing values that the client has not seen are kept
    /// as siblings.
    Put(Bytes),
    /// Removes all of the key's content that the client has seen. Valid in siblings, counter and
    /// set keyspaces.
    Delete,
    /// Increments a counter by this amount.
    Add(i64),
    /// Adds and removes set elements. An element that is in both lists is added.
    Elements {
        /// The elements to add.
        added: BTreeSet<Bytes>,
        /// The elements to remove. Only additions that the client has seen are removed.
        removed: BTreeSet<Bytes>,
    },
}

impl CrdtChange {
    /// Returns true if this change is valid in a keyspace with the given merge strategy.
    pub fn is_valid_for(&self, merge: MergeStrategy) -> bool {
        match self {
            CrdtChange::Put(_) => merge == MergeStrategy::Siblings,
            CrdtChange::Delete => merge.is_crdt(),
            CrdtChange::Add(_) => merge == MergeStrategy::Counter,
            CrdtChange::Elements { added, .. } => {
                merge == MergeStrategy::Set && added.iter().all(is_utf8)
            }
        }
    }

    /// Returns true if the coordinator must read the key before applying this change.
    ///
    /// A delete or a removal of set elements only affects the writes in its causal context, and the
    /// coordinator obtains such a context by reading the key. A delete needs the read only if the
    /// client did not supply a context (`has_context` is false). A removal of set elements always
    /// needs it.
    pub fn requires_prior_read(&self, has_context: bool) -> bool {
        match self {
            CrdtChange::Put(_) | CrdtChange::Add(_) => false,
            CrdtChange::Delete => !has_context,
            CrdtChange::Elements { removed, .. } => !removed.is_empty(),
        }
    }

    /// Returns the size in bytes of the change's payload: the value, the counter increment, or the
    /// added and removed set elements. Encoding overhead is not included.
    pub fn size_bytes(&self) -> usize {
        match self {
            CrdtChange::Put(value) => value.len(),
            CrdtChange::Delete => 0,
            CrdtChange::Add(_) => size_of::<i64>(),
            CrdtChange::Elements { added, removed } => {
                added.iter().chain(removed).map(Bytes::len).sum()
            }
        }
    }
}

/// The content of a CRDT row as it is returned to a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdtContent {
    /// The content as a single value, if any: the latest sibling, a counter in decimal, or a set as
    /// a JSON array.
    pub value: Option<Bytes>,
    /// All siblings, oldest first.
    pub siblings: Vec<Bytes>,
}

impl CrdtContent {
    /// Computes the client-visible content of `row` under the keyspace's merge strategy.
    ///
    /// The content is empty if the row has no values or the strategy is last-write-wins. The
    /// `siblings` field is filled only for `MergeStrategy::Siblings`.
    pub fn from_row(row: &Siblings, merge: MergeStrategy) -> CrdtContent {
        match merge {
            // Last-write-wins keyspaces have no CRDT rows.
            MergeStrategy::Lww => CrdtContent::default(),
            MergeStrategy::Siblings => {
                let siblings: Vec<Bytes> = row.values().map(|(_, value)| value.clone()).collect();
                let value = siblings.last().cloned();
                CrdtContent { value, siblings }
            }
            MergeStrategy::Counter => {
                let exists = row.values().next().is_some();
                let value = exists.then(|| Bytes::from(counter::total(row).to_string()));
                CrdtContent { value, ..CrdtContent::default() }
            }
            MergeStrategy::Set => {
                let elements = set::elements(row);
                let text = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
                let elements: Vec<String> = elements.into_iter().map(text).collect();
                let json = serde_json::Value::from(elements.as_slice()).to_string();
                let value = (!elements.is_empty()).then(|| Bytes::from(json));
                CrdtContent { value, ..CrdtContent::default() }
            }
        }
    }
}

/// Returns true if `record` is well-formed for the keyspace's merge strategy.
///
/// Every code path that stores a record from outside this node must check this. If an invalid
/// record were stored, it could hide valid updates to the key.
pub fn is_valid_record(merge: MergeStrategy, record: &Record) -> bool {
    let has_valid_values = |row: &Siblings| match merge {
        MergeStrategy::Counter => counter::is_valid_counter_row(row),
        MergeStrategy::Set => row.values().all(|(_, value)| is_utf8(value)),
        MergeStrategy::Siblings | MergeStrategy::Lww => true,
    };
    // Convert the decoded row back to a record and compare it with the original. This also checks
    // that the record's version and expiry match its content.
    let is_canonical =
        |row: Siblings| has_valid_values(&row) && row.to_record().as_ref() == Some(record);
    !merge.is_crdt() || Siblings::from_record(record).is_ok_and(is_canonical)
}

/// Returns true if `element` is valid UTF-8, as set elements must be.
fn is_utf8(element: &Bytes) -> bool {
    std::str::from_utf8(element).is_ok()
}

/// Merges two records of a key according to the merge strategy.
///
/// In a CRDT keyspace, a decodable record wins over an undecodable one. This is only a precaution,
/// because nodes never write undecodable records.
pub fn merge_records(merge: MergeStrategy, a: Record, b: Record) -> Record {
    if !merge.is_crdt() || a == b {
        return lww::merge(a, b);
    }
    match (Siblings::from_record(&a), Siblings::from_record(&b)) {
        (Ok(first), Ok(second)) => {
            let merged = first.merged_with(&second).to_record();
            merged.unwrap_or_else(|| lww::merge(a, b))
        }
        (Ok(_), Err(_)) => a,
        (Err(_), Ok(_)) => b,
        (Err(_), Err(_)) => lww::merge(a, b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, Timestamp, Version};
    use crate::version::dvv::Context;

    fn siblings_record_at(timestamp: u64, incarnation: u64) -> Record {
        let dot =
            Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) };
        let value = Some(Bytes::from_static(b"v"));
        let row = Siblings::default().with_write(dot, value, &Context::default());
        row.expect("within the sibling limits").to_record().expect("row is not empty")
    }

    #[test]
    fn last_write_wins_keeps_newest_value_and_sibling_merge_keeps_both() {
        let old = siblings_record_at(1, 1);
        let new = siblings_record_at(2, 2);
        assert_eq!(merge_records(MergeStrategy::Lww, old.clone(), new.clone()), new);
        let both = merge_records(MergeStrategy::Siblings, old.clone(), new.clone());
        assert_eq!(Siblings::from_record(&both).expect("valid sibling row").len(), 2);
        assert!(both.version > new.version);
        assert_eq!(merge_records(MergeStrategy::Siblings, new, old), both);
        assert_eq!(
            merge_records(MergeStrategy::Siblings, both.clone(), siblings_record_at(1, 1)),
            both
        );
    }

    #[test]
    fn merge_prefers_valid_row_to_invalid_row() {
        let valid = siblings_record_at(1, 1);
        let invalid = Record::new(siblings_record_at(9, 1).version, None);
        assert_eq!(merge_records(MergeStrategy::Siblings, valid.clone(), invalid.clone()), valid);
        assert_eq!(merge_records(MergeStrategy::Siblings, invalid.clone(), valid.clone()), valid);
        assert_eq!(
            merge_records(MergeStrategy::Siblings, invalid.clone(), invalid.clone()),
            invalid
        );
    }

    #[test]
    fn malformed_records_are_invalid() {
        let dot = |timestamp, incarnation| Version {
            timestamp: Timestamp(timestamp),
            incarnation: Incarnation(incarnation),
        };
        let counted =
            counter::apply_increment(&Siblings::default(), dot(5, 1), 7).expect("in range");
        let counted = counter::apply_increment(&counted, dot(6, 2), 7).expect("in range");
        let counter = counted.to_record().expect("row is not empty");
        let text = siblings_record_at(1, 1);
        let deleted =
            counted.with_replaced_values([], |_, _| true).to_record().expect("row is not empty");
        for merge in [MergeStrategy::Siblings, MergeStrategy::Counter, MergeStrategy::Set] {
            assert!(is_valid_record(merge, &deleted), "{merge:?}");
            assert!(
                !is_valid_record(merge, &Record::new(dot(9, 9), None)),
                "{merge:?}: a bare tombstone"
            );
            let bytes = Some(Bytes::from_static(b"nonsense"));
            assert!(!is_valid_record(merge, &Record::new(dot(9, 9), bytes)), "{merge:?}");
            let ahead = Record { version: dot(u64::MAX, 1), ..deleted.clone() };
            assert!(
                !is_valid_record(merge, &ahead),
                "{merge:?}: the version does not match the content"
            );
            let non_expiring = Record { expires_at: None, ..deleted.clone() };
            assert!(
                !is_valid_record(merge, &non_expiring),
                "{merge:?}: an empty row must have an expiry"
            );
        }
        assert!(
            is_valid_record(MergeStrategy::Siblings, &text)
                && is_valid_record(MergeStrategy::Set, &text)
        );
        assert!(
            is_valid_record(MergeStrategy::Counter, &counter),
            "one subtotal for each of two incarnations"
        );
        assert!(!is_valid_record(MergeStrategy::Counter, &text), "a subtotal must be 8 bytes");
        assert!(is_valid_record(MergeStrategy::Lww, &Record::new(dot(9, 9), None)));
        let element = |value: &'static [u8]| {
            let row = Siblings::default();
            let row =
                row.with_write(dot(1, 1), Some(Bytes::from_static(value)), &Context::default());
            row.expect("within the sibling limits").to_record().expect("row is not empty")
        };
        assert!(!is_valid_record(MergeStrategy::Set, &element(b"\xff")), "elements must be UTF-8");
        let twice = row_with_two_subtotals(dot(1, 1), dot(2, 1));
        assert!(
            !is_valid_record(MergeStrategy::Counter, &twice),
            "an incarnation may have only one subtotal"
        );
    }

    fn row_with_two_subtotals(one: Version, two: Version) -> Record {
        let subtotal = || Some(Bytes::from_static(&[0; 8]));
        let row = Siblings::default()
            .with_replaced_values([(one, subtotal()), (two, subtotal())], |_, _| false);
        row.to_record().expect("row is not empty")
    }

    #[test]
    fn value_returned_to_client_depends_on_merge_strategy() {
        let dot =
            |timestamp| Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) };
        let text = |value: &'static str| Bytes::from_static(value.as_bytes());
        let several = Siblings::default();
        let several = several
            .with_write(dot(1), Some(text("b")), &Context::default())
            .expect("within the limits");
        let several = several
            .with_write(dot(2), Some(text("a")), &Context::default())
            .expect("within the limits");
        let siblings = CrdtContent::from_row(&several, MergeStrategy::Siblings);
        assert_eq!((siblings.value, siblings.siblings.len()), (Some(text("a")), 2));
        let set = CrdtContent::from_row(&several, MergeStrategy::Set);
        assert_eq!(set.value, Some(text(r#"["a","b"]"#)));
        let counted = counter::apply_increment(&Siblings::default(), dot(1), -7).expect("in range");
        assert_eq!(CrdtContent::from_row(&counted, MergeStrategy::Counter).value, Some(text("-7")));
        for merge in MergeStrategy::ALL {
            assert_eq!(
                CrdtContent::from_row(&several.with_replaced_values([], |_, _| true), merge).value,
                None,
                "{merge:?}"
            );
        }
    }

    #[test]
    fn each_merge_policy_accepts_only_its_changes() {
        let elements = || CrdtChange::Elements { added: BTreeSet::new(), removed: BTreeSet::new() };
        let changes =
            [CrdtChange::Put(Bytes::new()), CrdtChange::Delete, CrdtChange::Add(1), elements()];
        let validity = |merge| changes.clone().map(|change| change.is_valid_for(merge));
        assert_eq!(validity(MergeStrategy::Lww), [false; 4]);
        assert_eq!(validity(MergeStrategy::Siblings), [true, true, false, false]);
        assert_eq!(validity(MergeStrategy::Counter), [false, true, true, false]);
        assert_eq!(validity(MergeStrategy::Set), [false, true, false, true]);
        let added = BTreeSet::from([Bytes::from_static(b"\xff")]);
        let removed = BTreeSet::new();
        assert!(
            !CrdtChange::Elements { added, removed }.is_valid_for(MergeStrategy::Set),
            "elements must be UTF-8"
        );
    }
}
