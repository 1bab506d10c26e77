//! Reads the partitions of a page, replaces consecutive dead rows with runs, and seeks past the
//! cached ones.

use coterie_core::listing::{Direction, KeyRange, ListRange, Page, ReplicaPage, Run, SkippedRun};
use coterie_core::types::{Key, KeyspacePartition, PartitionId, RowData};
use coterie_core::version::merging::stays_dead_when_merged;

use super::{INITIAL_BATCH_ROWS, MAX_BATCH_ROWS, MergeIter, MergedEntry};
use crate::store::run_cache::RegisteredScan;
use crate::store::{Store, StoreError};

/// The minimum total weight of the consecutive dead rows in a run. See [`weight`].
pub(super) const MIN_RUN_WEIGHT: usize = 32;

/// The weight of dead rows and omitted values after which a page ends. Each partition can add
/// another [`MIN_RUN_WEIGHT`], because all of them must be read.
const MAX_PAGE_WEIGHT: usize = 4096;

/// The number of bytes of an expired or omitted value that count as one more row.
const BYTES_PER_WEIGHT: usize = 4 << 10;

/// A read of up to this many rows takes a single batch, unless the rows are known to be large. A
/// listing of many partitions reads a few rows from each, so its cost is mostly that of the batches.
const MAX_SINGLE_BATCH_ROWS: usize = 16;

/// Returns the cost of reading a dead row: 1, or more if it is a large expired value.
fn weight(record: &RowData) -> usize {
    1 + record.value_len() / BYTES_PER_WEIGHT
}

/// Selects the rows of a page, and how much of their values.
#[derive(Clone, Copy)]
pub(super) struct ReadOptions {
    /// The length to which values are cut, or `None` for whole values.
    pub(super) head_bytes: Option<usize>,
    /// Whether the partition has no other replica to merge with, and its versions only increase. A
    /// memtable's record then replaces a corrupt row, and no dead row is needed outside of runs.
    pub(super) is_monotonic: bool,
    /// The time from which the rows of runs [stay dead](stays_dead_when_merged), or `None` for a
    /// page without runs.
    pub(super) runs_at_ms: Option<u64>,
}

/// Reads the partitions of one page.
pub(super) struct PageReader<'s> {
    pub(super) store: &'s Store,
    pub(super) options: ReadOptions,
    /// The total weight of the dead rows and the omitted values that have been read.
    weight: usize,
    dead_rows: u32,
    runs: Vec<SkippedRun>,
    /// The average size of the rows that were last read.
    row_bytes: Option<usize>,
}

impl<'s> PageReader<'s> {
    pub(super) fn new(store: &'s Store, options: ReadOptions) -> PageReader<'s> {
        PageReader { store, options, weight: 0, dead_rows: 0, runs: Vec::new(), row_bytes: None }
    }

    /// Returns whether the page must end, because it has read too much that it does not return.
    pub(super) fn is_exhausted(&self) -> bool {
        self.weight >= MAX_PAGE_WEIGHT
    }

    pub(super) fn has_runs(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Skips the cached run that contains `key`, if there is one. Returns the rest of `keys`.
    pub(super) fn skip_run(
        &mut self,
        location: KeyspacePartition,
        key: &Key,
        keys: &KeyRange,
        direction: Direction,
    ) -> Option<KeyRange> {
        let run = self.store.runs.find(location, key, self.options.runs_at_ms?)?;
        self.runs.push(SkippedRun::new(location.1, run.keys().intersection(keys)));
        Some(keys_after(&run, keys, direction))
    }

    /// Adds the runs within `page` to it.
    pub(super) fn finish(mut self, page: Page<RowData>, direction: Direction) -> ReplicaPage {
        if let Some(reached) = &page.reached {
            self.runs.retain(|run| !run.keys.through(reached, direction).is_empty());
        }
        ReplicaPage { page, runs: self.runs, dead_rows: self.dead_rows }
    }

    /// Reads the next rows of one partition. The result can exceed the limits of `range` by the
    /// rows of one gap that is too short for a run. The dead rows before the first live one form a
    /// run from the weight `min_first_weight`.
    pub(super) fn read_partition(
        &mut self,
        location: KeyspacePartition,
        range: &ListRange,
        min_first_weight: usize,
    ) -> Result<Page<RowData>, StoreError> {
        let store = self.store;
        let ReadOptions { is_monotonic, runs_at_ms, .. } = self.options;
        let floor = store.reap_floor(location);
        let max_rows = range.max_rows as usize;
        let max_bytes = range.max_bytes as usize;
        let max_weight = MAX_PAGE_WEIGHT.max(self.weight + MIN_RUN_WEIGHT);
        let mut scan = runs_at_ms.map(|_| store.runs.register_scan(location, range.keys.clone()));
        let mut rows = self.seek(location, range.keys.clone(), range);
        let mut page = Page::default();
        let mut bytes = 0;
        let mut open_gap: Option<Gap> = None;
        while let Some(entry) = rows.next() {
            let (key, MergedEntry { record, corruption, .. }) = entry?;
            if let Some(error) = corruption.filter(|_| !is_monotonic || record.is_none()) {
                return Err(*error);
            }
            let Some(record) = record else { continue };
            self.weight += std::mem::take(&mut rows.omitted_bytes) / BYTES_PER_WEIGHT;
            let is_reaped = floor.can_purge_record(&record);
            let is_in_gap = is_reaped || self.stays_dead(location, &key, &record)?;
            let Some(now_ms) = runs_at_ms.filter(|_| is_in_gap) else {
                self.dead_rows += u32::from(runs_at_ms.is_some_and(|ms| record.is_dead(ms)));
                let first_new = page.rows.len();
                if let Some((gap, scan)) = open_gap.take().zip(scan.as_mut()) {
                    page.rows.extend(self.close_gap(gap, location.1, scan));
                }
                page.rows.push((key, record));
                bytes += size_bytes(&page.rows[first_new..]);
                let is_batch_end = rows.batch.len() == 0;
                let is_full = page.rows.len() >= max_rows || bytes >= max_bytes;
                if is_full || (is_batch_end && self.weight >= max_weight) {
                    let last = page.rows.last().filter(|_| !rows.is_done());
                    page.reached = last.map(|(key, _)| key.clone());
                    break;
                }
                if is_batch_end {
                    let fitting_rows = (max_bytes - bytes) / (bytes / page.rows.len()).max(1) + 1;
                    let wanted_rows = fitting_rows.min(max_rows - page.rows.len());
                    rows.batch_rows = wanted_rows.min(MAX_BATCH_ROWS);
                }
                continue;
            };
            self.dead_rows += 1;
            self.weight += weight(&record);
            let last_live = page.rows.last().map(|(key, _)| key);
            let gap =
                open_gap.get_or_insert_with(|| Gap::after(last_live, range, min_first_weight));
            gap.add_row(&key, record, is_reaped);
            if self.weight >= max_weight {
                page.reached = (!rows.is_done()).then_some(key);
                break;
            }
            if let Some(run) = store.runs.find(location, &key, now_ms) {
                let unread = gap.add_cached_run(&run, &range.keys);
                if unread.is_empty() {
                    break;
                }
                rows = self.seek(location, unread, range);
            }
        }
        if let Some((gap, scan)) = open_gap.zip(scan.as_mut()) {
            page.rows.extend(self.close_gap(gap, location.1, scan));
        }
        self.row_bytes = bytes.checked_div(page.rows.len()).or(self.row_bytes);
        Ok(page)
    }

    /// Returns whether a run may omit the row.
    fn stays_dead(
        &self,
        location: KeyspacePartition,
        key: &Key,
        record: &RowData,
    ) -> Result<bool, StoreError> {
        let Some(now_ms) = self.options.runs_at_ms else { return Ok(false) };
        let merge = location.0.merge_strategy();
        if self.options.head_bytes.is_none() || !merge.is_crdt() || !record.is_dead(now_ms) {
            return Ok(stays_dead_when_merged(merge, record, now_ms));
        }
        // The result depends on the value, which has been cut.
        let whole = self.store.read(location, key)?.filter(|it| it.version == record.version);
        Ok(whole.is_some_and(|whole| stays_dead_when_merged(merge, &whole, now_ms)))
    }

    /// Returns the rows of `keys`. With runs, they include reaped rows, because reading those is
    /// work too.
    fn seek(
        &self,
        location: KeyspacePartition,
        keys: KeyRange,
        range: &ListRange,
    ) -> MergeIter<'s> {
        let mut rows = self.store.iter_merged_rows(location, keys, range.direction);
        rows.hides_reaped = self.options.runs_at_ms.is_none();
        rows.head_bytes = self.options.head_bytes;
        let max_rows = range.max_rows as usize;
        let fitting_rows = match self.row_bytes {
            _ if rows.head_bytes.is_some() && self.is_exhausted() => INITIAL_BATCH_ROWS,
            Some(row_bytes) => range.max_bytes as usize / row_bytes.max(1) + 1,
            None if max_rows <= MAX_SINGLE_BATCH_ROWS => max_rows,
            None => INITIAL_BATCH_ROWS,
        };
        rows.batch_rows = fitting_rows.min(max_rows).clamp(1, MAX_BATCH_ROWS);
        rows
    }

    /// Records a long gap as a run. Returns the rows of a short one that belong in the page.
    fn close_gap(
        &mut self,
        gap: Gap,
        partition: PartitionId,
        scan: &mut RegisteredScan<'_>,
    ) -> Vec<(Key, RowData)> {
        let Gap { keys, rows, weight, min_weight, dead_since_ms, .. } = gap;
        if weight < min_weight {
            return if self.options.is_monotonic { Vec::new() } else { rows };
        }
        self.runs.push(SkippedRun::new(partition, keys.clone()));
        let KeyRange { start, end } = keys;
        scan.found.extend(end.map(|end| Run { start, end, dead_since_ms }));
        Vec::new()
    }
}

fn size_bytes(rows: &[(Key, RowData)]) -> usize {
    rows.iter().map(|(key, record)| key.0.len() + record.value_len()).sum()
}

/// Returns the part of `keys` that is read after `run`.
fn keys_after(run: &Run, keys: &KeyRange, direction: Direction) -> KeyRange {
    keys.intersection(&match direction {
        Direction::Forward => KeyRange { start: run.end.clone(), end: None },
        Direction::Reverse => KeyRange { start: Key::default(), end: Some(run.start.clone()) },
    })
}

/// The dead rows that a scan has passed since its last live row.
struct Gap {
    /// The keys after the last live row, up to the position of the scan.
    keys: KeyRange,
    direction: Direction,
    /// The rows that are not reaped, until the gap is long enough for a run.
    rows: Vec<(Key, RowData)>,
    weight: usize,
    /// The weight from which the gap is a run.
    min_weight: usize,
    dead_since_ms: u64,
}

impl Gap {
    fn after(last_live: Option<&Key>, range: &ListRange, min_first_weight: usize) -> Gap {
        let direction = range.direction;
        let keys =
            last_live.map_or_else(|| range.keys.clone(), |key| range.keys.after(key, direction));
        let min_weight = if last_live.is_none() { min_first_weight } else { MIN_RUN_WEIGHT };
        Gap { keys, direction, rows: Vec::new(), weight: 0, min_weight, dead_since_ms: 0 }
    }

    fn add_row(&mut self, key: &Key, record: RowData, is_reaped: bool) {
        self.extend_over(KeyRange {
            start: key.clone(),
            end: Some(KeyRange::above(Some(key)).start),
        });
        self.weight += weight(&record);
        // A tombstone is dead at all times, even if it records the expiry of the value before it.
        let expiry_ms = record.value.as_ref().and(record.expires_at).map_or(0, |expiry| expiry.0);
        self.dead_since_ms = self.dead_since_ms.max(expiry_ms);
        if !is_reaped && self.weight < self.min_weight {
            self.rows.push((key.clone(), record));
        }
    }

    /// Adds the part of `run` that is in the range `scanned`. Returns the keys that follow it.
    fn add_cached_run(&mut self, run: &Run, scanned: &KeyRange) -> KeyRange {
        self.extend_over(run.keys().intersection(scanned));
        self.weight += MIN_RUN_WEIGHT;
        self.dead_since_ms = self.dead_since_ms.max(run.dead_since_ms);
        keys_after(run, scanned, self.direction)
    }

    /// Moves the position of the scan past `passed`, which must have an end.
    fn extend_over(&mut self, passed: KeyRange) {
        match self.direction {
            Direction::Forward => self.keys.end = passed.end,
            Direction::Reverse => {
                self.keys.start = passed.start;
                // A cached run needs an end, even if the scan has none.
                self.keys.end = self.keys.end.take().or(passed.end);
            }
        }
    }
}
