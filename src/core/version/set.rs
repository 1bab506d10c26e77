//! Add-wins set CRDT, stored as a row of siblings. Any replica of the key can update it without
//! coordination.
//!
//! Each element is stored as a sibling value, tagged with the ID (dot) of the write that added it.
//! Adding an element replaces any copies of it that are already in the row. A removal deletes only
//! the copies that it has seen, so a concurrent addition wins (Bieniusa, Zawirski, Preguiça,
//! Shapiro, Baquero, Balegas, Duarte, "An optimized conflict-free replicated set", 2012).
//!
//! If several replicas add the same element concurrently, the row holds one copy per replica until
//! the element is added again or removed. It counts as one element, but each copy takes space.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::types::Version;
use crate::version::dvv::{Context, MAX_SIBLINGS_BYTES, Siblings};

/// The maximum number of elements in a set after an update. The number is limited because all
/// elements are stored in one row.
pub(crate) const MAX_SET_ELEMENTS: usize = 10_000;

/// The maximum total size of a set's elements after an update. An element that several replicas
/// added concurrently is stored once per replica, and every copy counts.
pub(crate) const MAX_SET_BYTES: usize = MAX_SIBLINGS_BYTES;

/// Returns true if an update grew the set and left it over a limit.
pub fn update_exceeds_set_limits(after: &Siblings, before: &Siblings) -> bool {
    let grows_past =
        |size: fn(&Siblings) -> usize, max: usize| size(after) > max && size(after) > size(before);
    // Check the number of stored values first. It is an upper bound on the number of distinct
    // elements, and is cheaper to compute.
    (after.len() > MAX_SET_ELEMENTS && grows_past(element_count, MAX_SET_ELEMENTS))
        || grows_past(Siblings::total_value_bytes, MAX_SET_BYTES)
}

/// Returns the number of distinct elements in the set that `row` stores. An element that several
/// replicas added concurrently counts once.
pub fn element_count(row: &Siblings) -> usize {
    elements(row).len()
}

/// Returns the distinct elements of the set that `row` stores.
pub(crate) fn elements(row: &Siblings) -> BTreeSet<Bytes> {
    row.values().map(|(_, value)| value.clone()).collect()
}

/// Returns the set's row after removing the `removed` elements and adding the `added` ones.
///
/// An element is removed only if the causal context `seen` includes the write that added it. An
/// element that is both removed and added stays in the set.
///
/// `dots` supplies the write IDs in increasing order: one for the removal as a whole, then one per
/// added element.
///
/// Only elements that are present in `row` can be removed. If `seen` includes an addition that this
/// replica has not received, the caller must merge it into `row` first.
pub fn apply_set_update(
    row: &Siblings,
    dots: impl IntoIterator<Item = Version>,
    added: &BTreeSet<Bytes>,
    removed: &BTreeSet<Bytes>,
    seen: &Context,
) -> Siblings {
    let values = std::iter::once(None).chain(added.iter().cloned().map(Some));
    row.with_replaced_values(dots.into_iter().zip(values), |dot, value| {
        added.contains(value) || (removed.contains(value) && seen.covers(dot))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Timestamp};

    /// Returns a dot: the unique ID of a write, made of a timestamp and a writer ID.
    fn dot(timestamp: u64, incarnation: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) }
    }

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    fn add_element(row: &Siblings, timestamp: u64, incarnation: u64, element: &Bytes) -> Siblings {
        let dots = [dot(2 * timestamp, incarnation), dot(2 * timestamp + 1, incarnation)];
        let added = BTreeSet::from([element.clone()]);
        apply_set_update(row, dots, &added, &BTreeSet::new(), &Context::default())
    }

    fn remove_elements(
        row: &Siblings,
        timestamp: u64,
        incarnation: u64,
        removed: &BTreeSet<Bytes>,
        seen: &Context,
    ) -> Siblings {
        apply_set_update(row, [dot(2 * timestamp, incarnation)], &BTreeSet::new(), removed, seen)
    }

    fn element_texts(row: &Siblings) -> Vec<String> {
        elements(row).iter().map(|element| String::from_utf8_lossy(element).into_owned()).collect()
    }

    #[test]
    fn concurrent_addition_wins_over_removal() {
        let one =
            add_element(&add_element(&Siblings::default(), 1, 1, &bytes("b")), 2, 1, &bytes("a"));
        assert_eq!(element_texts(&one), ["a", "b"]);
        let removed =
            remove_elements(&one, 3, 1, &BTreeSet::from([bytes("a"), bytes("x")]), &one.context());
        assert_eq!(element_texts(&removed), ["b"]);
        assert_eq!(
            element_texts(&removed.merged_with(&one)),
            ["b"],
            "a merge must not resurrect a removed element"
        );
        let again = add_element(&one, 4, 2, &bytes("a"));
        assert_eq!(
            (element_texts(&again).len(), again.len()),
            (2, 2),
            "adding an element again replaces it"
        );
        assert_eq!(
            element_texts(&again.merged_with(&removed)),
            ["a", "b"],
            "a concurrent addition wins over a removal"
        );
    }

    #[test]
    fn removal_affects_only_additions_in_its_context() {
        let one = add_element(&Siblings::default(), 1, 1, &bytes("a"));
        let two = add_element(&one, 2, 2, &bytes("a"));
        let removed = BTreeSet::from([bytes("a")]);
        let old = remove_elements(&two, 3, 2, &removed, &one.context());
        assert_eq!(
            element_texts(&old),
            ["a"],
            "the element was added again after the context was read"
        );
        assert!(element_texts(&remove_elements(&two, 3, 2, &removed, &two.context())).is_empty());
    }

    fn add_elements(
        row: &Siblings,
        timestamp: u64,
        incarnation: u64,
        added: &BTreeSet<Bytes>,
    ) -> Siblings {
        let dots = (timestamp..).map(|timestamp| dot(timestamp, incarnation));
        apply_set_update(row, dots, added, &BTreeSet::new(), &Context::default())
    }

    fn numbered_elements(numbers: std::ops::Range<usize>) -> BTreeSet<Bytes> {
        numbers.map(|number| Bytes::from(format!("{number:05}"))).collect()
    }

    #[test]
    fn element_limit_counts_distinct_elements() {
        let timestamp = 1_000_000;
        let almost_full = numbered_elements(0..MAX_SET_ELEMENTS - 1);
        let added_by = |incarnation| {
            add_elements(&Siblings::default(), incarnation, incarnation, &almost_full)
        };
        let row = added_by(1).merged_with(&added_by(2)).merged_with(&added_by(3));
        assert_eq!((row.len(), element_count(&row)), (3 * almost_full.len(), almost_full.len()));
        let full = add_element(&row, timestamp, 1, &bytes("one more"));
        assert_eq!(element_count(&full), MAX_SET_ELEMENTS);
        assert!(!update_exceeds_set_limits(&full, &row), "a set at the element limit is allowed");
        let overfull = add_element(&full, 2 * timestamp, 1, &bytes("too many"));
        assert!(update_exceeds_set_limits(&overfull, &full));
        let again = add_element(&overfull, 3 * timestamp, 1, &bytes("too many"));
        assert!(
            !update_exceeds_set_limits(&again, &overfull),
            "an update that does not grow the set is allowed"
        );
    }

    #[test]
    fn set_size_limit_counts_every_stored_copy_of_an_element() {
        let large = |fill: u8| Bytes::from(vec![fill; MAX_SET_BYTES / 4]);
        let both = BTreeSet::from([large(1), large(2)]);
        let added_by =
            |incarnation| add_elements(&Siblings::default(), incarnation, incarnation, &both);
        let row = added_by(1).merged_with(&added_by(2));
        assert_eq!(row.total_value_bytes(), MAX_SET_BYTES);
        let more = add_element(&row, 1_000_000, 1, &bytes("x"));
        assert!(
            update_exceeds_set_limits(&more, &row),
            "duplicate copies count toward the size limit"
        );
        let deduplicated = add_elements(&row, 1_000_000, 1, &both);
        assert!(!update_exceeds_set_limits(
            &add_element(&deduplicated, 2_000_000, 1, &bytes("x")),
            &deduplicated
        ));
    }

    proptest! {
        /// After merging all replicas, the set contains exactly the additions that no removal had
        /// seen.
        #[test]
        fn set_contains_additions_that_no_removal_observed(
            steps in prop::collection::vec((0usize..3, 0usize..5, 0u8..4), 0..60),
        ) {
            let mut rows = vec![Siblings::default(); 3];
            let mut known: Vec<BTreeSet<(u8, u64)>> = vec![BTreeSet::new(); 3];
            let mut removed: BTreeSet<(u8, u64)> = BTreeSet::new();
            for (timestamp, (at, action, element)) in (1u64..).zip(steps) {
                let incarnation = at as u64 + 1;
                let value = Bytes::from(vec![element]);
                match action {
                    3 => {
                        rows[at] = add_element(&rows[at], timestamp, incarnation, &value);
                        let old: Vec<_> =
                            known[at].iter().filter(|entry| entry.0 == element).copied().collect();
                        removed.extend(old);
                        known[at].insert((element, timestamp));
                    }
                    4 => {
                        let seen = rows[at].context();
                        rows[at] = remove_elements(&rows[at], timestamp, incarnation, &BTreeSet::from([value]), &seen);
                        removed.extend(known[at].iter().filter(|entry| entry.0 == element));
                    }
                    from => {
                        rows[at] = rows[at].merged_with(&rows[from]);
                        let theirs = known[from].clone();
                        known[at].extend(theirs);
                    }
                }
            }
            let all = rows[0].merged_with(&rows[1]).merged_with(&rows[2]);
            let added = known.into_iter().flatten().filter(|entry| !removed.contains(entry));
            let expected: BTreeSet<Bytes> = added.map(|entry| Bytes::from(vec![entry.0])).collect();
            prop_assert_eq!(elements(&all), expected);
        }
    }
}
