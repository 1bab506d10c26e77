//! Builds one page of a listing by merging several sorted sources.
//!
//! A source is a partition in the local store, a shard, or a read quorum. No two sources have the
//! same key. The page consists of the first rows of all sources together, and it is not known in
//! advance which sources have them. Reading a full page from each source would read every row as
//! often as there are sources. The builder avoids that in three ways:
//!
//! * It first reads a little more than an equal share from each source.
//! * It reads a source again only if that source may have more rows that belong in the page. Each
//!   further read is larger, so skewed keys and runs of tombstones take few round trips.
//! * Once it has enough candidate rows, it limits further reads to the keys up to the last
//!   candidate. It also discards the rows that better candidates displace, which bounds its memory.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use crate::listing::{Direction, ListRange, MAX_LIST_ROWS, Page};
use crate::types::Key;

/// The factor by which the limits grow with each further read of a source.
const GROWTH_FACTOR: u32 = 4;

/// Lower bound on a source's share of the page's size limit.
const MIN_SHARE_BYTES: u32 = 4 << 10;

/// How far a source has been read.
#[derive(Clone, Debug)]
enum SourceState {
    Unread,
    /// The source has been read `reads` times, up to and including the key `reached`.
    Partial {
        reached: Key,
        reads: u32,
    },
    /// The source has no more rows that can be in the page.
    Exhausted,
}

/// A row that may be in the page. The one that is listed last is the greatest.
#[derive(Clone, Debug)]
struct Candidate<T> {
    key: Key,
    direction: Direction,
    /// Boxed, because sorting moves a candidate many times.
    row: Box<T>,
}

impl<T> Ord for Candidate<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.direction.compare(&self.key, &other.key)
    }
}

impl<T> PartialOrd for Candidate<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Candidate<T> {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl<T> Eq for Candidate<T> {}

/// Assembles one page of a listing from the pages of its sources.
#[derive(Clone, Debug)]
pub struct PageBuilder<T> {
    range: ListRange,
    /// Returns the size of a row without its key.
    row_bytes: fn(&T) -> usize,
    sources: Vec<SourceState>,
    /// The first rows among those that have been read, within the limits of the page.
    candidates: BinaryHeap<Candidate<T>>,
    candidate_bytes: usize,
    /// Whether rows after the last candidate have been discarded or excluded from a read.
    is_truncated: bool,
}

impl<T> PageBuilder<T> {
    /// Creates a builder for the first page of `range`, whose keys are spread over `sources`
    /// sources. The page can exceed `range.max_bytes` by at most one row.
    pub fn new(range: ListRange, sources: usize, row_bytes: fn(&T) -> usize) -> Self {
        // A page must be able to hold a row, so that a listing makes progress.
        let max_rows = range.max_rows.max(1);
        let max_bytes = range.max_bytes.max(1);
        PageBuilder {
            range: ListRange { max_rows, max_bytes, ..range },
            row_bytes,
            sources: vec![SourceState::Unread; sources],
            candidates: BinaryHeap::new(),
            candidate_bytes: 0,
            is_truncated: false,
        }
    }

    /// Returns what to read next from `source`, or `None` if it has nothing more to add to the page.
    /// The page is complete once this is `None` for every source.
    ///
    /// Different sources may be read concurrently.
    pub fn next_read(&mut self, source: usize) -> Option<ListRange> {
        let ListRange { direction, max_rows, max_bytes, .. } = self.range;
        let sources = self.sources.len() as u32;
        // Keys are hashed to sources, so a large share deviates from the mean by about its root.
        let mean_rows = max_rows / sources;
        let likely_rows = mean_rows.saturating_add(3 * mean_rows.isqrt());
        let share_rows = (max_rows.saturating_mul(3) / 2 / sources).min(likely_rows.max(16));
        let mut read = ListRange {
            max_rows: share_rows.saturating_add(2).min(max_rows),
            max_bytes: (max_bytes / sources).saturating_mul(2).max(MIN_SHARE_BYTES).min(max_bytes),
            ..self.range.clone()
        };
        let last = self.last_key_if_full().cloned();
        match &self.sources[source] {
            SourceState::Exhausted => return None,
            SourceState::Unread => {}
            SourceState::Partial { reached, reads } => {
                if last.as_ref().is_some_and(|last| direction.is_within(last, Some(reached))) {
                    return None;
                }
                read.keys = read.keys.after(reached, direction);
                // The source can fill the free part of the page, and displace later candidates.
                let free = max_rows as usize - self.candidates.len();
                let later = self.candidates.iter().filter(|it| read.keys.contains(&it.key));
                let needed = free + later.count();
                let growth = GROWTH_FACTOR.saturating_pow(*reads);
                let rows = read.max_rows.min(needed as u32).saturating_mul(growth);
                read.max_rows = rows.min(max_rows.max(MAX_LIST_ROWS));
                read.max_bytes = read.max_bytes.saturating_mul(growth).min(max_bytes);
            }
        }
        if let Some(last) = last {
            read.keys = read.keys.through(&last, direction);
            self.is_truncated = true;
        }
        Some(read)
    }

    /// Adds the result of the read that [`PageBuilder::next_read`] returned for `source`. Rows that
    /// must not be listed, such as tombstones, may have been removed from it.
    pub fn add_page(&mut self, source: usize, page: Page<T>) {
        let reads = match self.sources[source] {
            SourceState::Partial { reads, .. } => reads + 1,
            SourceState::Unread | SourceState::Exhausted => 1,
        };
        self.sources[source] = match page.reached {
            Some(reached) => SourceState::Partial { reached, reads },
            None => SourceState::Exhausted,
        };
        let row_bytes = |(key, row): &(Key, T)| key.as_bytes().len() + (self.row_bytes)(row);
        self.candidate_bytes += page.rows.iter().map(row_bytes).sum::<usize>();
        // In reverse, the rows of one source are already a heap, and stay sorted.
        let direction = self.range.direction;
        let rows = page.rows.into_iter().rev();
        self.candidates.extend(rows.map(|(key, row)| Candidate {
            key,
            direction,
            row: Box::new(row),
        }));
        self.discard_excess_candidates();
    }

    /// Returns the total size of the buffered rows, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.candidate_bytes
    }

    /// Returns whether every source has been read at least once, so that the page can be finished.
    pub fn can_finish(&self) -> bool {
        !self.sources.iter().any(|source| matches!(source, SourceState::Unread))
    }

    /// Returns the page. If some reads are outstanding, the page ends early, at the last key up to
    /// which all sources have been read.
    ///
    /// # Panics
    /// Panics unless [`PageBuilder::can_finish`] returns true.
    pub fn finish(self) -> Page<T> {
        assert!(self.can_finish(), "invariant: an unread source may have the first key");
        let direction = self.range.direction;
        let last = self.last_key_if_full().filter(|_| self.is_truncated).cloned();
        let ends = self.sources.into_iter().filter_map(|source| match source {
            SourceState::Partial { reached, .. } => Some(reached),
            SourceState::Unread | SourceState::Exhausted => None,
        });
        let reached = direction.first_of(ends.chain(last));
        let mut candidates = self.candidates.into_vec();
        candidates.retain(|it| direction.is_within(&it.key, reached.as_ref()));
        candidates.sort_unstable();
        Page { rows: candidates.into_iter().map(|it| (it.key, *it.row)).collect(), reached }
    }

    /// Returns the key of the last candidate, if the candidates fill the page. No later key can
    /// then be in the page.
    fn last_key_if_full(&self) -> Option<&Key> {
        let is_full = self.candidates.len() >= self.range.max_rows as usize
            || self.candidate_bytes >= self.range.max_bytes as usize;
        self.candidates.peek().filter(|_| is_full).map(|last| &last.key)
    }

    /// Discards the last candidates for as long as the others fill the page.
    fn discard_excess_candidates(&mut self) {
        while let Some(last) = self.candidates.peek() {
            let has_excess_rows = self.candidates.len() > self.range.max_rows as usize;
            let last_bytes = last.key.as_bytes().len() + (self.row_bytes)(&last.row);
            let other_bytes = self.candidate_bytes - last_bytes;
            if !has_excess_rows && other_bytes < self.range.max_bytes as usize {
                return;
            }
            self.candidates.pop();
            self.candidate_bytes = other_bytes;
            self.is_truncated = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::listing::KeyRange;

    /// The keys of one source. A key whose value is `false` is a tombstone.
    type Source = BTreeMap<Key, bool>;

    /// The work that a listing has done.
    #[derive(Debug, Default)]
    struct ListingCost {
        rows: usize,
        rounds: usize,
    }

    fn numbered_key(number: usize) -> Key {
        Key::new(&(number as u32).to_be_bytes())
    }

    fn range_with_limit(max_rows: u32) -> ListRange {
        ListRange { max_rows, max_bytes: 1 << 20, ..ListRange::default() }
    }

    /// Builds one page in at most `max_rounds` rounds. Each round reads all sources concurrently.
    fn build_page(
        sources: &[Source],
        range: &ListRange,
        max_rounds: usize,
        cost: &mut ListingCost,
    ) -> Page<bool> {
        let mut builder = PageBuilder::new(range.clone(), sources.len(), |_| 6);
        for _ in 0..max_rounds {
            let next_read = |source| Some((source, builder.next_read(source)?));
            let reads: Vec<_> = (0..sources.len()).filter_map(next_read).collect();
            if reads.is_empty() {
                break;
            }
            cost.rounds += 1;
            for (source, read) in reads {
                let max_rows = read.max_rows as usize;
                let mut page =
                    Page::from_map(&sources[source], &read.keys, read.direction, max_rows);
                cost.rows += page.rows.len();
                page.rows.retain(|(_, is_live)| *is_live);
                builder.add_page(source, page);
            }
        }
        builder.finish()
    }

    fn list_all(
        sources: &[Source],
        mut range: ListRange,
        max_rounds: usize,
    ) -> (Vec<Key>, ListingCost) {
        let mut keys = Vec::new();
        let mut cost = ListingCost::default();
        loop {
            let page = build_page(sources, &range, max_rounds, &mut cost);
            assert!(page.rows.len() <= range.max_rows as usize);
            assert!(page.rows.len() * 10 < range.max_bytes as usize + 10);
            keys.extend(page.rows.into_iter().map(|(key, _)| key));
            let Some(reached) = page.reached else { return (keys, cost) };
            assert!(range.contains(&reached), "the listing must make progress");
            range.keys = range.keys.after(&reached, range.direction);
        }
    }

    #[test]
    fn full_listing_reads_each_row_a_few_times_at_most() {
        const ROWS: usize = 20_000;
        let evenly: fn(usize) -> usize = |number| number.wrapping_mul(2_654_435_761) >> 7;
        let in_long_runs: fn(usize) -> usize = |number| number / 1500;
        for (place, max_reads_per_row) in [(evenly, 2), (in_long_runs, 4)] {
            let mut sources = vec![Source::new(); 64];
            for number in 0..ROWS {
                sources[place(number) % 64].insert(numbered_key(number), true);
            }
            let (keys, cost) = list_all(&sources, range_with_limit(1000), usize::MAX);
            assert_eq!(keys.len(), ROWS);
            assert!(cost.rows <= max_reads_per_row * ROWS, "{cost:?}");
        }
    }

    #[test]
    fn tombstones_are_skipped_in_few_rounds() {
        let source: Source = (0..20_000).map(|number| (numbered_key(number), false)).collect();
        let sources = [source];
        for max_rows in [1, 100, MAX_LIST_ROWS] {
            let (keys, cost) = list_all(&sources, range_with_limit(max_rows), usize::MAX);
            assert!(keys.is_empty() && cost.rounds <= 25, "{cost:?} for a limit of {max_rows}");
        }
    }

    #[test]
    fn page_that_ends_with_the_range_has_no_continuation() {
        let source: Source = (0..10).map(|number| (numbered_key(number), true)).collect();
        let mut cost = ListingCost::default();
        let page = build_page(&[source], &range_with_limit(10), usize::MAX, &mut cost);
        assert_eq!((page.rows.len(), page.reached, cost.rounds), (10, None, 1));
    }

    proptest! {
        #[test]
        fn listing_equals_the_sorted_union_of_the_sources(
            rows in proptest::collection::btree_map(0..200_usize, any::<(u8, bool)>(), 0..120),
            source_count in 1..12_usize,
            (start, end) in (0..100_usize, proptest::option::of(50..200_usize)),
            direction in prop_oneof![Just(Direction::Forward), Just(Direction::Reverse)],
            max_rows in 1..40_u32,
            max_bytes in 1..400_u32,
            max_rounds in 1..5_usize,
        ) {
            let mut sources = vec![Source::new(); source_count];
            for (number, (source, is_live)) in &rows {
                sources[usize::from(*source) % source_count].insert(numbered_key(*number), *is_live);
            }
            let keys = KeyRange { start: numbered_key(start), end: end.map(numbered_key) };
            let range = ListRange { keys, direction, max_rows, max_bytes, keys_only: false };
            let live = rows.iter().filter(|(_, (_, is_live))| *is_live).map(|(number, _)| *number);
            let in_range = live.filter(|number| (start..end.unwrap_or(200)).contains(number));
            let expected: Vec<Key> = direction.iterate(in_range).map(numbered_key).collect();
            prop_assert_eq!(list_all(&sources, range, max_rounds).0, expected);
        }
    }
}
