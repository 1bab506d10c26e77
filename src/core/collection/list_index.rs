//! Maps the indexes of a list to the positions at which its items are stored.
//!
//! An item never changes its position. The list is a sequence of *runs* of consecutive positions. A
//! queue has a single run, which needs no rows. A change in the middle splits a run. The runs are
//! then stored in a [`CountedTree`], until only one is left. Each entry of the tree is a *segment*
//! of a few runs, and occupies one rank for each of their items.

use std::ops::Range;

use bytes::Bytes;

use crate::codec::{Format, Reader};
use crate::collection::counted_tree::CountedTree;
use crate::collection::discarded::{Detached, DiscardRecord, OwnedRows, is_eager};
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::store::rows::LIST_INDEX_TAG;
use crate::collection::store::transaction::ShardTransaction;
use crate::listing::Direction;
use crate::types::Key;

const FORMAT: Format = Format { name: "a list segment", version: 1 };

/// The position of the first item of a new list. No list can move far enough to reach 0.
pub(super) const INITIAL_POSITION: u64 = 1 << 62;

const TREE_NAME: &[u8] = &[LIST_INDEX_TAG];

/// The maximum number of runs in a segment. A run takes 2 to 20 bytes, and an entry at most 255.
const MAX_SEGMENT_RUNS: usize = 12;

/// The maximum number of runs in a discard record, which is rewritten as its rows are deleted.
const MAX_RECORD_RUNS: usize = 64 * MAX_SEGMENT_RUNS;

const MALFORMED_SEGMENT: CollectionError = CollectionError::Corrupt("malformed list segment");

/// Consecutive positions.
pub(super) type Run = Range<u64>;

/// Returns the key of the item at `position`.
pub(super) fn item_key(id: CollectionId, position: u64) -> Key {
    id.element_key(&[&position.to_be_bytes()])
}

/// Encodes each run as its distance from the previous run, and its length.
pub(super) fn encode_runs(runs: &[Run]) -> Bytes {
    let mut previous_end = 0;
    let mut pairs = Vec::with_capacity(runs.len());
    for run in runs {
        pairs.push((run.start.wrapping_sub(previous_end) as i64, run.end - run.start));
        previous_end = run.end;
    }
    FORMAT.encode(&pairs)
}

pub(super) fn decode_runs(entry: &[u8]) -> Result<Vec<Run>> {
    let pairs: Vec<(i64, u64)> =
        FORMAT.decode(Reader::new(entry)).map_err(|_| MALFORMED_SEGMENT)?;
    let mut end = 0_u64;
    let mut runs = Vec::with_capacity(pairs.len());
    for (distance, len) in pairs {
        let start = end.wrapping_add_signed(distance);
        end = start.checked_add(len).ok_or(MALFORMED_SEGMENT)?;
        runs.push(start..end);
    }
    Ok(runs)
}

fn count_items(runs: &[Run]) -> u64 {
    runs.iter().fold(0, |count, run| count.saturating_add(run.end - run.start))
}

/// The runs of the items at consecutive indexes.
struct Segment {
    indexes: Range<u64>,
    runs: Vec<Run>,
}

impl Segment {
    /// Returns the positions of those of the segment's items that are at `indexes`.
    fn select(&self, indexes: Range<u64>) -> impl Iterator<Item = Run> {
        let mut next_index = self.indexes.start;
        self.runs.iter().filter_map(move |run| {
            let first_index = next_index;
            next_index += run.end - run.start;
            let start = indexes.start.max(first_index);
            let end = indexes.end.min(next_index);
            (start < end)
                .then(|| run.start + (start - first_index)..run.start + (end - first_index))
        })
    }
}

/// A handle to the index of a list. After changing it, call [`flush`](Self::flush).
#[derive(Debug)]
pub(super) struct ListIndex {
    id: CollectionId,
    len: u64,
    /// The position of the first item if the list has a single run. The tree is then empty.
    head: Option<u64>,
    tree: CountedTree,
}

impl ListIndex {
    pub(super) fn open(id: CollectionId, len: u64, head: Option<u64>) -> ListIndex {
        ListIndex { id, len, head, tree: CountedTree::open(id, TREE_NAME) }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the positions of all items, unless they are stored in the tree.
    pub(super) fn single_run(&self) -> Option<Run> {
        self.head.map(|head| head..head + self.len)
    }

    /// Returns the position of the item at `index`, which must be below the length.
    pub(super) fn position(&self, transaction: &ShardTransaction<'_>, index: u64) -> Result<u64> {
        let run = self.segment_at(transaction, index)?.select(index..index + 1).next();
        Ok(run.ok_or(MALFORMED_SEGMENT)?.start)
    }

    /// Iterates over the runs of the items at `indexes`. Indexes beyond the end are ignored.
    pub(super) fn runs<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
        indexes: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Run>> + use<'t> {
        let transaction: &'t ShardTransaction<'t> = transaction;
        let mut unread = indexes.start..indexes.end.min(self.len);
        let segments = std::iter::from_fn(move || {
            let wanted = std::mem::take(&mut unread);
            let index = direction.iterate(wanted.clone()).next()?;
            let segment = match self.segment_at(transaction, index) {
                Ok(segment) => segment,
                Err(error) => return Some(vec![Err(error)]),
            };
            unread = match direction {
                Direction::Forward => segment.indexes.end..wanted.end,
                Direction::Reverse => wanted.start..segment.indexes.start,
            };
            Some(segment.select(wanted).map(Ok).collect())
        });
        segments.flat_map(move |runs| direction.iterate(runs.into_iter()))
    }

    /// Inserts `position` at `index`, which must not exceed the length.
    pub(super) fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        index: u64,
        position: u64,
    ) -> Result<()> {
        let segment = self.segment_at(transaction, index.saturating_sub(1))?;
        let mut runs: Vec<Run> = segment.select(0..index).collect();
        runs.push(position..position + 1);
        runs.extend(segment.select(index..self.len));
        self.replace(transaction, segment.indexes, runs)
    }

    /// Removes the items at `indexes` and their rows, with a logarithmic number of writes.
    pub(super) fn remove_range(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        mut indexes: Range<u64>,
    ) -> Result<()> {
        if indexes.is_empty() {
            return Ok(());
        }
        if !is_eager(transaction, indexes.end - indexes.start) {
            // The segments between the first and the last one need not be read.
            let start = self.segment_at(transaction, indexes.start)?.indexes.end;
            let end = self.segment_at(transaction, indexes.end - 1)?.indexes.start;
            if start < end {
                self.tree.detach(transaction, start..end, OwnedRows::Items)?;
                self.len -= end - start;
                indexes.end -= end - start;
            }
        }
        self.remove(transaction, &[indexes])
    }

    /// Removes the items in ascending, disjoint and non-empty ranges of indexes, and their rows.
    pub(super) fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        mut ranges: &[Range<u64>],
    ) -> Result<()> {
        // Each range adds one kept and one removed run.
        transaction.reserve_memory(2 * size_of_val(ranges))?;
        let mut removed = Vec::with_capacity(ranges.len());
        // The segments are changed from back to front, so the indexes below `end` remain valid.
        let mut end = self.len;
        while let Some(last) = ranges.last() {
            let segment = self.segment_at(transaction, last.end.min(end) - 1)?;
            end = segment.indexes.start;
            let overlapping = &ranges[ranges.partition_point(|range| range.end <= end)..];
            let mut kept = Vec::with_capacity(overlapping.len() + segment.runs.len());
            let mut kept_from = 0;
            for range in overlapping {
                kept.extend(segment.select(kept_from..range.start));
                removed.extend(segment.select(range.clone()));
                kept_from = range.end;
            }
            kept.extend(segment.select(kept_from..u64::MAX));
            self.replace(transaction, segment.indexes, kept)?;
            ranges = &ranges[..ranges.partition_point(|range| range.start < end)];
        }
        self.discard_items(transaction, removed)
    }

    /// Writes the changes to the tree.
    pub(super) fn flush(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<()> {
        self.tree.flush(transaction)
    }

    fn discard_items(&self, transaction: &mut ShardTransaction<'_>, runs: Vec<Run>) -> Result<()> {
        if is_eager(transaction, count_items(&runs)) {
            for position in runs.into_iter().flatten() {
                transaction.delete_element(item_key(self.id, position))?;
            }
            return Ok(());
        }
        for runs in runs.chunks(MAX_RECORD_RUNS) {
            let entries = runs.chunks(MAX_SEGMENT_RUNS).map(encode_runs).collect();
            let detached = Detached { nodes: Vec::new(), entries };
            DiscardRecord::Tree { name: Key::new(TREE_NAME), owned: OwnedRows::Items, detached }
                .add(transaction, self.id)?;
        }
        Ok(())
    }

    /// Returns the segment that contains `index`. A single run counts as a segment.
    fn segment_at(&self, transaction: &ShardTransaction<'_>, index: u64) -> Result<Segment> {
        if let Some(run) = self.single_run() {
            return Ok(Segment { indexes: 0..self.len, runs: vec![run] });
        }
        let (indexes, entry) = self.tree.cursor(transaction).seek(index)?;
        let runs = decode_runs(&entry)?;
        if count_items(&runs) != indexes.end - indexes.start || indexes.end > self.len {
            return Err(MALFORMED_SEGMENT);
        }
        Ok(Segment { indexes, runs })
    }

    /// Replaces the segment at `indexes` with any number of runs.
    fn replace(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        indexes: Range<u64>,
        mut runs: Vec<Run>,
    ) -> Result<()> {
        runs.dedup_by(|next, previous| {
            let is_adjacent = previous.end == next.start;
            if is_adjacent {
                previous.end = next.end;
            }
            is_adjacent
        });
        if self.head.take().is_none() {
            self.tree.remove(transaction, indexes.clone())?;
        }
        let other_items = self.len - (indexes.end - indexes.start);
        self.len = other_items + count_items(&runs);
        if other_items == 0 && runs.len() <= 1 {
            self.head = Some(runs.first().map_or(INITIAL_POSITION, |run| run.start));
            return Ok(());
        }
        let mut index = indexes.start;
        for segment in runs.chunks(MAX_SEGMENT_RUNS) {
            let count = count_items(segment);
            self.tree.insert_counted(transaction, index, encode_runs(segment), count)?;
            index += count;
        }
        Ok(())
    }
}
