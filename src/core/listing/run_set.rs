//! A set of runs: key ranges that are known to contain no live rows, and that scans can skip.

use std::collections::BTreeMap;

use crate::listing::KeyRange;
use crate::types::Key;

/// The memory that a run takes in addition to the bytes of its keys.
const RUN_OVERHEAD_BYTES: usize = 160;

/// A range of keys without live rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The lowest key of the run.
    pub start: Key,
    /// The lowest key above the run.
    pub end: Key,
    /// The latest expiry time of the run's rows, in Unix milliseconds. Zero if all are tombstones.
    pub dead_since_ms: u64,
}

impl Run {
    /// Returns the keys of the run.
    pub fn keys(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: Some(self.end.clone()) }
    }

    fn size_bytes(&self) -> usize {
        self.start.as_bytes().len() + self.end.as_bytes().len() + RUN_OVERHEAD_BYTES
    }
}

/// Runs of one table or partition. They are not empty, and neither overlap nor touch each other.
///
/// The set has no size limit of its own. Its owner evicts runs.
#[derive(Clone, Debug, Default)]
pub struct RunSet {
    by_start: BTreeMap<Key, Run>,
    bytes: usize,
}

impl RunSet {
    /// Returns the number of runs.
    pub fn len(&self) -> usize {
        self.by_start.len()
    }

    /// Returns whether the set has no runs.
    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty()
    }

    /// Returns the approximate memory that the runs take.
    pub fn size_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the run that contains `key`.
    pub fn containing(&self, key: &Key) -> Option<&Run> {
        let (_, run) = self.by_start.range(..=key).next_back()?;
        (*key < run.end).then_some(run)
    }

    /// Returns the run that contains the keys immediately below `end`.
    pub fn reaching(&self, end: &Key) -> Option<&Run> {
        let (_, run) = self.by_start.range(..end).next_back()?;
        (*end <= run.end).then_some(run)
    }

    /// Adds a run, and merges it with those that it touches. An empty run is ignored.
    pub fn insert(&mut self, mut run: Run) {
        if run.start >= run.end {
            return;
        }
        while let Some((_, other)) = self.by_start.range(..=&run.end).next_back()
            && other.end >= run.start
        {
            let other = other.clone();
            self.remove(&other);
            run = Run {
                start: run.start.min(other.start),
                end: run.end.max(other.end),
                dead_since_ms: run.dead_since_ms.max(other.dead_since_ms),
            };
        }
        self.bytes += run.size_bytes();
        self.by_start.insert(run.start.clone(), run);
    }

    /// Removes `key` from the run that contains it. Returns whether there was such a run.
    pub fn split(&mut self, key: &Key) -> bool {
        let Some(run) = self.containing(key).cloned() else { return false };
        self.remove(&run);
        self.insert(Run { end: key.clone(), ..run.clone() });
        self.insert(Run { start: KeyRange::above(Some(key)).start, ..run });
        true
    }

    /// Removes the first run that starts at or after `key`, or else the first of all runs.
    pub fn remove_next(&mut self, key: &Key) -> Option<Run> {
        let (_, run) = self.by_start.range(key..).chain(&self.by_start).next()?;
        let run = run.clone();
        self.remove(&run);
        Some(run)
    }

    /// Removes `run`, which must be in the set.
    fn remove(&mut self, run: &Run) {
        self.by_start.remove(&run.start);
        self.bytes -= run.size_bytes();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn key(number: u8) -> Key {
        Key::new(&[number])
    }

    #[test]
    fn merged_run_has_the_latest_expiry() {
        let mut runs = RunSet::default();
        runs.insert(Run { start: key(1), end: key(3), dead_since_ms: 7 });
        runs.insert(Run { start: key(3), end: key(5), dead_since_ms: 0 });
        let merged = Run { start: key(1), end: key(5), dead_since_ms: 7 };
        assert_eq!(runs.containing(&key(4)), Some(&merged));
    }

    proptest! {
        #[test]
        fn set_contains_the_inserted_keys_that_were_not_split_off(
            steps in vec((0..30_u8, 0..30_u8, any::<bool>()), 1..40),
        ) {
            let mut runs = RunSet::default();
            let mut model = BTreeSet::new();
            for (start, end, is_split) in steps {
                if is_split {
                    prop_assert_eq!(runs.split(&key(start)), model.remove(&start));
                } else {
                    runs.insert(Run { start: key(start), end: key(end), dead_since_ms: 0 });
                    model.extend(start..end);
                }
                for number in 0..30 {
                    let is_in_run = runs.containing(&key(number)).is_some();
                    prop_assert_eq!(is_in_run, model.contains(&number));
                }
            }
            while let Some(run) = runs.remove_next(&key(15)) {
                prop_assert!(run.start < run.end);
            }
            prop_assert_eq!(runs.size_bytes(), 0);
        }
    }
}
