//! Listings that replace consecutive dead rows with runs, and seek past the cached ones.

use coterie_core::listing::page_builder::PageBuilder;
use coterie_core::listing::{Direction, KeyRange, ListRange, Page, ReplicaPage, Run, SkippedRun};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, PartitionId, RowData};
use coterie_core::version::merging::stays_dead_when_merged;

use super::{MAX_SINGLE_BATCH_ROWS, MergeIter, MergedEntry};
use crate::store::run_cache::RegisteredScan;
use crate::store::{Store, StoreError};

/// The minimum total weight of the consecutive dead rows in a run. See [`weight`].
const MIN_RUN_WEIGHT: usize = 32;

/// The weight of dead rows after which a page ends. Each partition can add another
/// [`MIN_RUN_WEIGHT`], because all of them must be read.
const MAX_PAGE_WEIGHT: usize = 4096;

/// The number of bytes of an expired value that count as one more row.
const BYTES_PER_WEIGHT: usize = 4 << 10;

/// Returns the cost of reading a dead row: 1, or more if it is a large expired value.
fn weight(record: &RowData) -> usize {
    1 + record.value_len() / BYTES_PER_WEIGHT
}

impl Store {
    /// Like [`Store::list`], but omits long runs of rows that [stay dead](stays_dead_when_merged)
    /// from `now_ms`, and adds them to the run cache. The page ends early if it has to read many.
    pub fn list_skipping_runs(
        &self,
        keyspace: KeyspaceId,
        partitions: &[PartitionId],
        range: &ListRange,
        now_ms: u64,
    ) -> Result<ReplicaPage, StoreError> {
        // Keep the values until the page is complete, so that they count toward its size limit.
        let with_values = ListRange { keys_only: false, ..range.clone() };
        let mut builder = PageBuilder::new(with_values, partitions.len(), RowData::value_len);
        let mut reader =
            PageReader { store: self, now_ms, weight: 0, dead_rows: 0, runs: Vec::new() };
        let mut is_complete = false;
        while !is_complete && reader.weight < MAX_PAGE_WEIGHT {
            is_complete = true;
            for (source, partition) in partitions.iter().enumerate() {
                let Some(read) = builder.next_read(source) else { continue };
                builder.add_page(source, reader.read_partition((keyspace, *partition), &read)?);
                is_complete = false;
            }
        }
        let Page { rows, reached } = builder.finish();
        let PageReader { mut runs, dead_rows, .. } = reader;
        if let Some(reached) = &reached {
            runs.retain(|run| !run.keys.through(reached, range.direction).is_empty());
        }
        let strip = |(key, record)| (key, range.strip_value_if_keys_only(record));
        let page = Page { rows: rows.into_iter().map(strip).collect(), reached };
        Ok(ReplicaPage { page, runs, dead_rows })
    }

    /// Returns the rows of `keys`, whether they are dead or not. The page ends early once it reaches
    /// `range.max_bytes`.
    pub fn list_keys(
        &self,
        keyspace: KeyspaceId,
        keys: &[(PartitionId, Key)],
        range: &ListRange,
    ) -> Result<Page<RowData>, StoreError> {
        let mut page = Page::default();
        let mut bytes = 0;
        for (partition, key) in keys {
            let Some(record) = self.read((keyspace, *partition), key)? else { continue };
            bytes += key.0.len() + record.value_len();
            page.rows.push((key.clone(), range.strip_value_if_keys_only(record)));
            if bytes >= range.max_bytes as usize {
                page.reached = Some(key.clone());
                break;
            }
        }
        Ok(page)
    }

    /// Returns the key ranges that have received many tombstones since they were last returned.
    /// Passing them to [`Store::list_skipping_runs`] makes later listings cheap.
    pub fn take_tombstone_spans(&self) -> Vec<(KeyspacePartition, KeyRange)> {
        self.runs.take_tombstone_spans()
    }
}

/// Reads the partitions of one page.
struct PageReader<'s> {
    store: &'s Store,
    now_ms: u64,
    /// The total weight of the dead rows that have been read.
    weight: usize,
    dead_rows: u32,
    runs: Vec<SkippedRun>,
}

impl<'s> PageReader<'s> {
    /// Reads the next rows of one partition. The result can exceed the limits of `range` by the
    /// rows of one gap that is too short for a run.
    fn read_partition(
        &mut self,
        location: KeyspacePartition,
        range: &ListRange,
    ) -> Result<Page<RowData>, StoreError> {
        let store = self.store;
        let floor = store.reap_floor(location);
        let merge = location.0.merge_strategy();
        let max_weight = MAX_PAGE_WEIGHT.max(self.weight + MIN_RUN_WEIGHT);
        let mut scan = store.runs.register_scan(location, range.keys.clone());
        let mut rows = self.seek(location, range.keys.clone(), range);
        let mut page = Page::default();
        let mut bytes = 0;
        let mut open_gap: Option<Gap> = None;
        while let Some(entry) = rows.next() {
            let (key, MergedEntry { record, corruption, .. }) = entry?;
            if let Some(error) = corruption {
                return Err(*error);
            }
            let Some(record) = record else { continue };
            let is_reaped = floor.can_purge_record(&record);
            if !is_reaped && !stays_dead_when_merged(merge, &record, self.now_ms) {
                self.dead_rows += u32::from(record.is_dead(self.now_ms));
                let first_new = page.rows.len();
                page.rows.extend(self.close_gap(open_gap.take(), location.1, &mut scan));
                page.rows.push((key.clone(), record));
                bytes += size_bytes(&page.rows[first_new..]);
                if page.rows.len() >= range.max_rows as usize || bytes >= range.max_bytes as usize {
                    page.reached = (!rows.is_done()).then_some(key);
                    break;
                }
                continue;
            }
            self.dead_rows += 1;
            self.weight += weight(&record);
            let last_live = page.rows.last().map(|(key, _)| key);
            let gap = open_gap.get_or_insert_with(|| Gap::after(last_live, range));
            gap.add_row(&key, record, is_reaped);
            if self.weight >= max_weight {
                page.reached = (!rows.is_done()).then_some(key);
                break;
            }
            if let Some(run) = store.runs.find(location, &key, self.now_ms) {
                let unread = gap.add_cached_run(&run, &range.keys);
                if unread.is_empty() {
                    break;
                }
                rows = self.seek(location, unread, range);
            }
        }
        page.rows.extend(self.close_gap(open_gap, location.1, &mut scan));
        Ok(page)
    }

    /// Returns the rows of `keys`. They include reaped rows, because reading those is work too.
    fn seek(
        &self,
        location: KeyspacePartition,
        keys: KeyRange,
        range: &ListRange,
    ) -> MergeIter<'s> {
        let mut rows = self.store.iter_merged_rows(location, keys, range.direction);
        rows.hides_reaped = false;
        if range.max_rows as usize <= MAX_SINGLE_BATCH_ROWS {
            rows.batch_rows = (range.max_rows as usize).max(1);
        }
        rows
    }

    /// Records a long gap as a run. Returns the rows of a short one, which belong in the page.
    fn close_gap(
        &mut self,
        gap: Option<Gap>,
        partition: PartitionId,
        scan: &mut RegisteredScan<'_>,
    ) -> Vec<(Key, RowData)> {
        let Some(Gap { keys, rows, weight, dead_since_ms, .. }) = gap else { return Vec::new() };
        if weight < MIN_RUN_WEIGHT {
            return rows;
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

/// The dead rows that a scan has passed since its last live row.
struct Gap {
    /// The keys after the last live row, up to the position of the scan.
    keys: KeyRange,
    direction: Direction,
    /// The rows that are not reaped, until the gap is long enough for a run.
    rows: Vec<(Key, RowData)>,
    weight: usize,
    dead_since_ms: u64,
}

impl Gap {
    fn after(last_live: Option<&Key>, range: &ListRange) -> Gap {
        let direction = range.direction;
        let keys =
            last_live.map_or_else(|| range.keys.clone(), |key| range.keys.after(key, direction));
        Gap { keys, direction, rows: Vec::new(), weight: 0, dead_since_ms: 0 }
    }

    fn add_row(&mut self, key: &Key, record: RowData, is_reaped: bool) {
        self.extend_over(KeyRange {
            start: key.clone(),
            end: Some(KeyRange::above(Some(key)).start),
        });
        self.weight += weight(&record);
        let expiry_ms = record.expires_at.map_or(0, |expiry| expiry.0);
        self.dead_since_ms = self.dead_since_ms.max(expiry_ms);
        if !is_reaped && self.weight < MIN_RUN_WEIGHT {
            self.rows.push((key.clone(), record));
        }
    }

    /// Adds the part of `run` that is in the range `scanned`. Returns the keys that follow it.
    fn add_cached_run(&mut self, run: &Run, scanned: &KeyRange) -> KeyRange {
        self.extend_over(run.keys().intersection(scanned));
        self.weight += MIN_RUN_WEIGHT;
        self.dead_since_ms = self.dead_since_ms.max(run.dead_since_ms);
        scanned.intersection(&match self.direction {
            Direction::Forward => KeyRange { start: run.end.clone(), end: None },
            Direction::Reverse => KeyRange { start: Key::default(), end: Some(run.start.clone()) },
        })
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
