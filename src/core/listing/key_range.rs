//! Ranges of keys in byte order, and the direction in which a range is read.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::codec::codec_structs;
use crate::types::Key;

/// The order in which the keys of a range are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Ascending byte order.
    #[default]
    Forward,
    /// Descending byte order.
    Reverse,
}

impl Direction {
    /// Compares two keys. The key that is read first is the lesser one.
    #[inline]
    pub fn compare(self, left: &Key, right: &Key) -> Ordering {
        match self {
            Direction::Forward => left.cmp(right),
            Direction::Reverse => right.cmp(left),
        }
    }

    /// Returns the key that is read first.
    pub fn first_of(self, keys: impl IntoIterator<Item = Key>) -> Option<Key> {
        keys.into_iter().min_by(|left, right| self.compare(left, right))
    }

    /// Returns whether `key` is read no later than `last`. A `last` of `None` is the end of the
    /// range.
    #[inline]
    pub fn is_within(self, key: &Key, last: Option<&Key>) -> bool {
        last.is_none_or(|last| self.compare(key, last).is_le())
    }

    /// Iterates over `ascending` in this direction.
    pub fn iterate<I: DoubleEndedIterator>(
        self,
        mut ascending: I,
    ) -> impl Iterator<Item = I::Item> + use<I> {
        std::iter::from_fn(move || match self {
            Direction::Forward => ascending.next(),
            Direction::Reverse => ascending.next_back(),
        })
    }
}

/// The keys from `start` up to but not including `end`. The default is the range of all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The lowest key of the range. The empty key is lower than all others.
    pub start: Key,
    /// The lowest key above the range, or `None` if the range has no upper bound.
    pub end: Option<Key>,
}

codec_structs! { KeyRange { start, end } }

impl KeyRange {
    /// Returns the range of the keys that start with `prefix`.
    pub fn with_prefix(prefix: &[u8]) -> KeyRange {
        // The end is the prefix with its last byte incremented. Trailing 0xff bytes cannot be
        // incremented, so they are dropped first.
        let end = prefix.iter().rposition(|byte| *byte != u8::MAX).map(|last| {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Key::new(&end)
        });
        KeyRange { start: Key::new(prefix), end }
    }

    /// Returns the range of the keys above `key`, or of all keys if `key` is `None`.
    pub fn above(key: Option<&Key>) -> KeyRange {
        KeyRange { start: key.map(successor).unwrap_or_default(), end: None }
    }

    /// Returns whether the key is in the range.
    pub fn contains(&self, key: &Key) -> bool {
        *key >= self.start && self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Returns whether the range contains no key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Returns the range of the keys that are in both ranges.
    #[must_use]
    pub fn intersection(&self, other: &KeyRange) -> KeyRange {
        let start = (&self.start).max(&other.start).clone();
        KeyRange { start, end: self.end.iter().chain(&other.end).min().cloned() }
    }

    /// Returns the part of the range that is read after `key`.
    #[must_use]
    pub fn after(&self, key: &Key, direction: Direction) -> KeyRange {
        self.intersection(&match direction {
            Direction::Forward => KeyRange::above(Some(key)),
            Direction::Reverse => KeyRange { start: Key::default(), end: Some(key.clone()) },
        })
    }

    /// Returns the part of the range that is read up to and including `key`.
    #[must_use]
    pub fn through(&self, key: &Key, direction: Direction) -> KeyRange {
        self.intersection(&match direction {
            Direction::Forward => KeyRange { start: Key::default(), end: Some(successor(key)) },
            Direction::Reverse => KeyRange { start: key.clone(), end: None },
        })
    }

    /// Returns the longest prefix that all keys of the range have. It determines the permissions
    /// that the range needs, and whether the range is within one hash tag.
    pub fn common_prefix(&self) -> &[u8] {
        let start = self.start.as_bytes();
        let mut length = 0;
        if let Some(end) = self.end.as_ref().map(Key::as_bytes) {
            length = start.iter().zip(end).take_while(|(low, high)| low == high).count();
            // The end is exclusive. If it is the start's next byte plus one and nothing more, no key
            // of the range has another byte in that position.
            match (start.get(length), &end[length..]) {
                (Some(low), [high]) if low.checked_add(1) == Some(*high) => length += 1,
                _ => return &start[..length],
            }
        }
        // Only the start bounds the remaining bytes, and no byte is higher than 0xff.
        length += start[length..].iter().take_while(|byte| **byte == u8::MAX).count();
        &start[..length]
    }

    /// Returns the entries of `map` that are in the range, in ascending order.
    pub fn select<'m, T>(
        &self,
        map: &'m BTreeMap<Key, T>,
    ) -> std::collections::btree_map::Range<'m, Key, T> {
        // `BTreeMap::range` panics if the end is below the start.
        let end = self.end.as_ref().map(|end| end.max(&self.start));
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        map.range::<Key, _>((Bound::Included(&self.start), end))
    }
}

/// Returns the lowest key above `key`.
fn successor(key: &Key) -> Key {
    Key::new(&[key.as_bytes(), &[0]].concat())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALPHABET: [u8; 5] = [0, 1, 2, 0xfe, 0xff];

    fn any_key() -> impl Strategy<Value = Key> {
        let bytes = proptest::collection::vec(proptest::sample::select(&ALPHABET[..]), 0..4);
        bytes.prop_map(|bytes| Key::new(&bytes))
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        (any_key(), proptest::option::of(any_key()))
            .prop_map(|(start, end)| KeyRange { start, end })
    }

    #[test]
    fn common_prefix_is_as_long_as_possible() {
        let cases = [
            ("{a}:1", "{a}:5", "{a}:"),
            ("{a}:1", "{a}:2", "{a}:1"),
            ("{a}", "{a~", "{a}"),
            ("{a}", "{a~0", "{a"),
            ("{a}", "{b}", "{"),
            ("a", "ab", "a"),
        ];
        for (start, end, expected) in cases {
            let keys = KeyRange { start: Key::from(start), end: Some(Key::from(end)) };
            assert_eq!(keys.common_prefix(), expected.as_bytes(), "{keys:?}");
        }
    }

    proptest! {
        #[test]
        fn prefix_range_contains_exactly_the_keys_with_the_prefix(
            prefix in any_key(),
            key in any_key(),
        ) {
            let keys = KeyRange::with_prefix(prefix.as_bytes());
            prop_assert_eq!(keys.contains(&key), key.as_bytes().starts_with(prefix.as_bytes()));
            prop_assert_eq!(keys.common_prefix(), prefix.as_bytes());
        }

        #[test]
        fn range_is_within_its_common_prefix(keys in any_range()) {
            let outer = KeyRange::with_prefix(keys.common_prefix());
            prop_assert!(keys.is_empty() || keys.intersection(&outer) == keys);
        }

        #[test]
        fn key_splits_a_range_in_two(keys in any_range(), split in any_key(), key in any_key()) {
            for direction in [Direction::Forward, Direction::Reverse] {
                let is_first_part = direction.is_within(&key, Some(&split));
                let in_first = keys.through(&split, direction).contains(&key);
                let in_second = keys.after(&split, direction).contains(&key);
                prop_assert_eq!(in_first, keys.contains(&key) && is_first_part);
                prop_assert_eq!(in_second, keys.contains(&key) && !is_first_part);
            }
        }
    }
}
