//! A cache of the runs of dead rows in each partition, so that listings can seek past them.
//!
//! Invariant: a cached run contains no visible row that is live after the run's time.
//!
//! A commit splits the cached runs *before* it makes its rows visible. This does not cover the runs
//! that scans are about to add. A scan registers before it reads, and a commit reports its keys to
//! the registered scans *after* its rows are visible. A scan that ends in between stays registered
//! until then. Every write is therefore either seen by a scan, or split off from the scan's runs.
//! The mutex is held neither while rows are inserted nor while they are read.
//!
//! A run has at least 32 dead rows. A listing reads a run once after its keys have expired, and
//! again after a restart or an eviction. Expired siblings and records whose content and TTL come
//! from different writes are not skipped.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use coterie_core::listing::{KeyRange, Run, RunSet};
use coterie_core::plant;
use coterie_core::types::{Key, KeyspacePartition, PartitionId, Row, RowData};
use parking_lot::Mutex;

use crate::store::key_index::holds_user_keys;

/// The size limit of the cache. Beyond it, the least recently used partitions are evicted.
const MAX_CACHE_BYTES: usize = 4 << 20;

/// A partition is evicted after this many splits without a scan that finds a run. Otherwise,
/// writing a deleted range again would fill the cache with the gaps between its keys.
const MAX_SPLITS: usize = 1024;

/// A scan caches nothing if more keys than this are written in its range while it runs.
const MAX_CONCURRENT_WRITES: usize = 1024;

/// The number of new tombstones in a partition that triggers a background scan.
const MIN_SPAN_TOMBSTONES: usize = 1024;

/// The cached runs of all partitions.
#[derive(Default)]
pub(super) struct RunCache {
    state: Mutex<CacheState>,
}

#[derive(Default)]
struct CacheState {
    partitions: BTreeMap<KeyspacePartition, CachedRuns>,
    /// The total size of the runs in `partitions`.
    bytes: usize,
    /// The registered scans, by ID.
    scans: BTreeMap<u64, Registration>,
    last_scan_id: u64,
    /// Whether a commit has split the cached runs, and has yet to report its keys to the scans.
    is_publishing: bool,
    spans: BTreeMap<KeyspacePartition, TombstoneSpan>,
}

#[derive(Default)]
struct CachedRuns {
    runs: RunSet,
    /// The ID of the last scan that found a run, whether it was cached or not.
    last_used: u64,
    /// The number of splits since that scan.
    splits: usize,
}

struct Registration {
    location: KeyspacePartition,
    keys: KeyRange,
    /// The keys in the range that received a value during the scan. Deletes are not recorded.
    written: Vec<Key>,
    /// The runs that the scan has found, or `None` until it ends.
    found: Option<Vec<Run>>,
}

/// The lowest and the highest key of the tombstones that no background scan has covered.
struct TombstoneSpan {
    first: Key,
    last: Key,
    tombstones: usize,
}

/// A scan in progress. Its runs are added to the cache when it is dropped.
pub(super) struct RegisteredScan<'c> {
    cache: &'c RunCache,
    id: u64,
    /// The runs that the scan has found. They must be within the registered range.
    pub(super) found: Vec<Run>,
}

impl Drop for RegisteredScan<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        if self.found.is_empty() {
            state.scans.remove(&self.id);
        } else if let Some(scan) = state.scans.get_mut(&self.id) {
            scan.found = Some(std::mem::take(&mut self.found));
            state.cache_finished_scans();
        }
    }
}

impl RunCache {
    /// Registers a scan of `keys`. This must precede every read and lookup on which its runs rely.
    pub(super) fn register_scan(
        &self,
        location: KeyspacePartition,
        keys: KeyRange,
    ) -> RegisteredScan<'_> {
        let mut state = self.state.lock();
        state.last_scan_id += 1;
        let id = state.last_scan_id;
        state.scans.insert(id, Registration { location, keys, written: Vec::new(), found: None });
        RegisteredScan { cache: self, id, found: Vec::new() }
    }

    /// Returns the run that contains `key`, if all of its rows are dead at `now_ms`.
    pub(super) fn find(&self, location: KeyspacePartition, key: &Key, now_ms: u64) -> Option<Run> {
        let state = &mut *self.state.lock();
        let cached = state.partitions.get_mut(&location)?;
        let run = cached.runs.containing(key).filter(|run| run.dead_since_ms <= now_ms)?.clone();
        state.last_scan_id += 1;
        cached.last_used = state.last_scan_id;
        cached.splits = 0;
        Some(run)
    }

    /// Splits the cached runs around `rows`, which must not be visible yet.
    pub(super) fn begin_publish(
        &self,
        rows: impl Iterator<Item = (PartitionId, impl Borrow<Row>)>,
    ) {
        let mut state = self.state.lock();
        state.is_publishing = true;
        plant!(RunSurvivesWrite, return);
        if state.partitions.is_empty() {
            return;
        }
        for (partition, row) in rows {
            let row: &Row = row.borrow();
            if row.record.value.is_some() {
                state.split((row.keyspace, partition), &row.key);
            }
        }
    }

    /// Reports `rows`, which must be visible by now, to the registered scans.
    pub(super) fn end_publish(&self, rows: impl Iterator<Item = (PartitionId, impl Borrow<Row>)>) {
        let mut state = self.state.lock();
        for (partition, row) in rows {
            let row: &Row = row.borrow();
            let location = (row.keyspace, partition);
            if is_deletion(&row.record) {
                state.extend_span(location, &row.key);
            }
            if row.record.value.is_some() && !state.scans.is_empty() {
                state.report_write(location, &row.key);
            }
        }
        state.is_publishing = false;
        state.cache_finished_scans();
    }

    /// Removes and returns the key ranges that have enough new tombstones for a background scan.
    pub(super) fn take_tombstone_spans(&self) -> Vec<(KeyspacePartition, KeyRange)> {
        let mut due = Vec::new();
        self.state.lock().spans.retain(|location, span| {
            let is_due = span.tombstones >= MIN_SPAN_TOMBSTONES;
            if is_due {
                let end = Some(KeyRange::above(Some(&span.last)).start);
                due.push((*location, KeyRange { start: span.first.clone(), end }));
            }
            !is_due
        });
        due
    }

    /// Frees the memory of the partitions that `is_dropped` selects.
    pub(super) fn remove_partitions(&self, is_dropped: impl Fn(KeyspacePartition) -> bool) {
        let mut state = self.state.lock();
        state.spans.retain(|location, _| !is_dropped(*location));
        state.partitions.retain(|location, _| !is_dropped(*location));
        state.bytes = state.partitions.values().map(|cached| cached.runs.size_bytes()).sum();
    }
}

impl CacheState {
    fn split(&mut self, location: KeyspacePartition, key: &Key) {
        let Some(cached) = self.partitions.get_mut(&location) else { return };
        let bytes_before = cached.runs.size_bytes();
        if !cached.runs.split(key) {
            return;
        }
        cached.splits += 1;
        self.bytes = self.bytes - bytes_before + cached.runs.size_bytes();
        if cached.splits > MAX_SPLITS || cached.runs.is_empty() {
            self.evict(location);
        }
        self.evict_excess();
    }

    fn report_write(&mut self, location: KeyspacePartition, key: &Key) {
        plant!(RunIgnoresConcurrentWrite, return);
        self.scans.retain(|_, scan| {
            if scan.location == location && scan.keys.contains(key) {
                scan.written.push(key.clone());
            }
            scan.written.len() <= MAX_CONCURRENT_WRITES
        });
    }

    /// Moves the runs of the scans that have ended into the cache, unless a commit is in progress.
    fn cache_finished_scans(&mut self) {
        if self.is_publishing {
            return;
        }
        self.scans.retain(|id, scan| {
            let Some(found) = scan.found.take() else { return true };
            let cached = self.partitions.entry(scan.location).or_default();
            self.bytes -= cached.runs.size_bytes();
            for run in found {
                // Concurrent writes were recorded only within the registered range.
                debug_assert_eq!(run.keys().intersection(&scan.keys), run.keys());
                cached.runs.insert(run);
            }
            for key in &scan.written {
                cached.runs.split(key);
            }
            self.bytes += cached.runs.size_bytes();
            cached.last_used = *id;
            cached.splits = 0;
            false
        });
        self.evict_excess();
    }

    fn evict_excess(&mut self) {
        while self.bytes > MAX_CACHE_BYTES {
            let oldest = self.partitions.iter().min_by_key(|(_, cached)| cached.last_used);
            let Some((&location, _)) = oldest else { return };
            self.evict(location);
        }
    }

    fn evict(&mut self, location: KeyspacePartition) {
        if let Some(cached) = self.partitions.remove(&location) {
            self.bytes -= cached.runs.size_bytes();
        }
    }

    fn extend_span(&mut self, location: KeyspacePartition, key: &Key) {
        if !holds_user_keys(location) {
            return;
        }
        let new = || TombstoneSpan { first: key.clone(), last: key.clone(), tombstones: 0 };
        let span = self.spans.entry(location).or_insert_with(new);
        span.tombstones += 1;
        if *key < span.first {
            span.first = key.clone();
        } else if *key > span.last {
            span.last = key.clone();
        }
    }
}

/// Returns whether `record` was already dead when it was written, as the result of a delete is.
fn is_deletion(record: &RowData) -> bool {
    record.is_dead(record.version.timestamp.wall_ms())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::planted::PlantedBug;
    use coterie_core::types::{KeyspaceId, Version};

    use super::*;

    const LOCATION: KeyspacePartition = (KeyspaceId::DEFAULT, PartitionId(0));

    fn value_row(key: &str) -> std::iter::Once<(PartitionId, Row)> {
        let record = RowData::new(Version::NONE, Some(Bytes::new()));
        std::iter::once((LOCATION.1, Row { keyspace: LOCATION.0, key: Key::from(key), record }))
    }

    /// Starts a scan that finds no live row from `a` to `z`.
    fn start_scan(cache: &RunCache, location: KeyspacePartition) -> RegisteredScan<'_> {
        let mut scan = cache.register_scan(location, KeyRange::default());
        scan.found.push(Run { start: Key::from("a"), end: Key::from("z"), dead_since_ms: 0 });
        scan
    }

    fn is_cached(cache: &RunCache, key: &str) -> bool {
        cache.find(LOCATION, &Key::from(key), 0).is_some()
    }

    /// Interleaves a commit with a scan that misses its row. The scan starts before the step
    /// `start` of the commit, and ends before the step `end`. Returns whether the row's key is in no
    /// run while the row may be visible.
    fn write_is_never_hidden(start: usize, end: usize) -> bool {
        let cache = RunCache::default();
        let mut scan = None;
        let mut is_hidden = false;
        for step in 0..3 {
            if step == start {
                scan = Some(start_scan(&cache, LOCATION));
            }
            if step == end {
                drop(scan.take());
            }
            match step {
                0 => cache.begin_publish(value_row("k")),
                1 => {
                    is_hidden |= is_cached(&cache, "k");
                    cache.end_publish(value_row("k"));
                }
                _ => is_hidden |= is_cached(&cache, "k"),
            }
        }
        assert!(is_cached(&cache, "j") && is_cached(&cache, "l"), "the run must be cached");
        !is_hidden
    }

    #[test]
    fn write_is_split_off_in_every_interleaving_with_a_scan() {
        assert!(write_is_never_hidden(0, 0));
        for (start, end) in [(0, 1), (0, 2), (1, 1), (1, 2)] {
            assert!(write_is_never_hidden(start, end), "{start} {end}");
            PlantedBug::set(Some(PlantedBug::RunIgnoresConcurrentWrite));
            let passed = write_is_never_hidden(start, end);
            PlantedBug::set(None);
            assert!(!passed, "the planted bug was not detected at {start} {end}");
        }
    }

    #[test]
    fn too_many_writes_discard_cached_and_pending_runs() {
        let cache = RunCache::default();
        drop(start_scan(&cache, LOCATION));
        let scan = start_scan(&cache, LOCATION);
        for number in 0..MAX_SPLITS + MAX_CONCURRENT_WRITES {
            cache.begin_publish(value_row(&format!("k{number}")));
            cache.end_publish(value_row(&format!("k{number}")));
        }
        drop(scan);
        assert!(!is_cached(&cache, "b"));
        assert_eq!(cache.state.lock().bytes, 0);
    }

    #[test]
    fn least_recently_used_partition_is_evicted() {
        let cache = RunCache::default();
        let location = |number| (KeyspaceId::DEFAULT, PartitionId(number));
        let start = Key::new(&vec![0; MAX_CACHE_BYTES / 3]);
        for number in [0, 1, 0, 2] {
            let mut scan = cache.register_scan(location(number), KeyRange::default());
            scan.found.push(Run { start: start.clone(), end: Key::from("z"), dead_since_ms: 0 });
        }
        let has_run = |number| cache.find(location(number), &Key::from("k"), 0).is_some();
        assert_eq!([0, 1, 2].map(has_run), [true, false, true]);
        cache.remove_partitions(|_| true);
        assert_eq!(cache.state.lock().bytes, 0);
    }
}
