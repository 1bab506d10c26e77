//! Range scans that remember long runs of tombstones, and skip them the next time.
//!
//! A queue is consumed from one end, so each scan for its first element would otherwise read the
//! tombstones of all earlier elements until they are removed. The cost of a pop would then grow with
//! the number of pops. The runs are only a cache at the leader, and are not replicated.

use crate::collection::store::rows::MAX_SCAN_BYTES;
use crate::listing::{Direction, KeyRange, Page, Run, RunSet};
use crate::types::Key;

/// The number of consecutive tombstones from which a run is remembered.
const MIN_RUN_ROWS: usize = 8;

/// The maximum number of runs. Each holds two keys.
const MAX_RUNS: usize = 1024;

/// The maximum number of rows that a scan reads at a time.
const MAX_PAGE_ROWS: usize = 1024;

/// Disjoint ranges of one table that are known to contain no values.
#[derive(Clone, Debug, Default)]
pub struct TombstoneRuns {
    runs: RunSet,
    /// The start of the run that was evicted last. Evictions proceed round-robin.
    last_evicted: Key,
}

impl TombstoneRuns {
    /// Returns the first `limit` values in `keys`, or fewer if their sizes reach
    /// [`MAX_SCAN_BYTES`]. `read_page` returns up to the given number of rows of a range in
    /// `direction`, with `None` for a tombstone.
    ///
    /// # Errors
    /// Returns the first error of `read_page`.
    pub fn scan<T, E>(
        &mut self,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
        size_bytes: impl Fn(&T) -> usize,
        mut read_page: impl FnMut(&KeyRange, usize) -> Result<Page<Option<T>>, E>,
    ) -> Result<Vec<(Key, T)>, E> {
        let mut values = Vec::new();
        let mut bytes = 0;
        let mut unread = keys.clone();
        // Returns the part of the range after the last value. `tombstones` counts those seen in it.
        let gap = |values: &[(Key, T)]| match values.last() {
            Some((key, _)) => keys.after(key, direction),
            None => keys.clone(),
        };
        let mut tombstones = 0;
        let mut last_tombstone = None;
        while values.len() < limit {
            let page_rows = (limit - values.len()).max(tombstones).min(MAX_PAGE_ROWS);
            let has_skipped = self.skip_run(&mut unread, direction);
            if unread.is_empty() {
                break;
            }
            let page = read_page(&unread, page_rows)?;
            // The tombstones that follow a known run extend it, however few they are.
            let min_rows = if has_skipped { 1 } else { MIN_RUN_ROWS };
            for (key, row) in page.rows {
                let Some(value) = row else {
                    tombstones += 1;
                    last_tombstone = (tombstones >= min_rows).then_some(key).or(last_tombstone);
                    continue;
                };
                if let Some(last) = last_tombstone.take() {
                    self.insert(gap(&values).through(&last, direction), &last);
                }
                tombstones = 0;
                bytes += size_bytes(&value);
                values.push((key, value));
                if values.len() == limit || bytes >= MAX_SCAN_BYTES {
                    return Ok(values);
                }
            }
            let Some(reached) = page.reached else { break };
            unread = unread.after(&reached, direction);
        }
        if let Some(last) = last_tombstone {
            self.insert(gap(&values).through(&last, direction), &last);
        }
        Ok(values)
    }

    /// Records that `key` now has a value. This must be called for every value that is written.
    pub fn on_value_written(&mut self, key: &Key) {
        self.runs.split(key);
        self.evict_excess();
    }

    /// Removes a run from the end of `unread` that is read first. Returns whether there was one.
    fn skip_run(&self, unread: &mut KeyRange, direction: Direction) -> bool {
        match direction {
            Direction::Forward => {
                let Some(run) = self.runs.containing(&unread.start) else { return false };
                unread.start = run.end.clone();
            }
            Direction::Reverse => {
                let run = unread.end.as_ref().and_then(|end| self.runs.reaching(end));
                let Some(run) = run else { return false };
                unread.end = Some(run.start.clone());
            }
        }
        true
    }

    /// Adds a run. A run without an upper bound is cut off after `last`.
    fn insert(&mut self, run: KeyRange, last: &Key) {
        let KeyRange { start, end } = run;
        let end = end.unwrap_or_else(|| KeyRange::above(Some(last)).start);
        self.runs.insert(Run { start, end, dead_since_ms: 0 });
        self.evict_excess();
    }

    fn evict_excess(&mut self) {
        while self.runs.len() > MAX_RUNS
            && let Some(evicted) = self.runs.remove_next(&self.last_evicted)
        {
            self.last_evicted = evicted.start;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::convert::Infallible;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[derive(Default)]
    struct Table {
        rows: BTreeMap<Key, Option<()>>,
        runs: TombstoneRuns,
        rows_read: usize,
    }

    fn key(number: u16) -> Key {
        Key::new(&number.to_be_bytes())
    }

    impl Table {
        fn write(&mut self, key: Key, is_value: bool) {
            if is_value {
                self.runs.on_value_written(&key);
            }
            self.rows.insert(key, is_value.then_some(()));
        }

        fn scan(&mut self, keys: &KeyRange, direction: Direction, limit: usize) -> Vec<Key> {
            let Ok(values) = self.runs.scan(
                keys,
                direction,
                limit,
                |()| 0,
                |keys, max_rows| {
                    let page = Page::from_map(&self.rows, keys, direction, max_rows);
                    self.rows_read += page.rows.len();
                    Ok::<_, Infallible>(page)
                },
            );
            values.into_iter().map(|(key, ())| key).collect()
        }
    }

    #[test]
    fn popping_from_either_end_reads_a_constant_number_of_rows() {
        for direction in [Direction::Forward, Direction::Reverse] {
            let mut table = Table::default();
            (0..2000).for_each(|number| table.write(key(number), true));
            let keys = KeyRange { start: Key::default(), end: Some(key(u16::MAX)) };
            while let Some(first) = table.scan(&keys, direction, 1).pop() {
                table.write(first, false);
            }
            assert!(table.rows.values().all(Option::is_none));
            assert!(table.rows_read < 3 * 2000, "{direction:?}: {}", table.rows_read);
        }
    }

    #[test]
    fn number_of_runs_is_bounded() {
        let mut table = Table::default();
        (0..20_000).for_each(|number| table.write(key(number), number % 10 == 0));
        assert_eq!(table.scan(&KeyRange::default(), Direction::Forward, usize::MAX).len(), 2000);
        assert_eq!(table.runs.runs.len(), MAX_RUNS);
    }

    proptest! {
        #[test]
        fn scans_return_every_value(
            steps in vec((0..60_u16, 0..70_u16, any::<bool>(), 1..6_usize, 0..4_u8), 1..80),
        ) {
            let mut table = Table::default();
            (0..60).for_each(|number| table.write(key(number), number % 25 == 24));
            for (start, end, is_forward, limit, write) in steps {
                let keys = KeyRange { start: key(start / 2), end: (end < 60).then(|| key(end)) };
                let direction = if is_forward { Direction::Forward } else { Direction::Reverse };
                let rows = direction.iterate(keys.select(&table.rows));
                let values = rows.filter(|(_, row)| row.is_some()).map(|(key, _)| key.clone());
                let expected: Vec<Key> = values.take(limit).collect();
                prop_assert_eq!(table.scan(&keys, direction, limit), expected);
                table.write(key(start), write == 0);
            }
        }
    }
}
