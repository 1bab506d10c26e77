//! Tests specific to the LSM engine, in addition to the shared conformance suite.
#![allow(clippy::disallowed_methods, reason = "the compaction thread uses the real clock")]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coterie_core::load::pacing::ThrottleFactor;
use coterie_core::rng::SplitMix64;
use coterie_core::types::GroupId;
use lsm_tree::Guard as _;
use tempfile::TempDir;

use super::compaction::{
    L0_MAX_RUNS, L0_MERGE_RUNS, L0_REPORTED_RUNS, L0_STALL_RUNS, MIN_FREE_BYTES,
};
use super::layout::TREE_COUNT;
use super::merge::Merge;
use super::view::LATEST_SEQNO;
use super::*;
use crate::engine::MAX_PAGE_BYTES;
use crate::engine::conformance::{
    Harness, conformance_tests, copy_dir, random_value, try_scan_all,
};
use crate::engine_dir::{EngineDir, RewriteError};

const MIB: u64 = 1 << 20;
const MAIN_PARTITION: KeyspacePartition = (KeyspaceId(5), PartitionId(7));

// These share a tree with `MAIN_PARTITION`.
const OTHER_PARTITION: KeyspacePartition = (KeyspaceId(5), PartitionId(23));
const OTHER_KEYSPACE_PARTITION: KeyspacePartition = (KeyspaceId(6), PartitionId(6));

struct LsmHarness {
    engine: Option<LsmEngine>,
    dir: TempDir,
    has_compaction_thread: bool,
}

impl LsmHarness {
    fn new(has_compaction_thread: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut harness = LsmHarness { engine: None, dir, has_compaction_thread };
        harness.reopen().unwrap();
        harness
    }

    /// Starts an engine that compacts only when the test calls [`LsmHarness::compact`].
    fn manual() -> Self {
        LsmHarness::new(false)
    }

    fn compact(&self) {
        while self.lsm().compactor.compact_next_tree().unwrap() {}
    }

    fn set_free_space(&mut self, free: impl Fn() -> u64 + Send + Sync + 'static) {
        let compactor = Arc::get_mut(&mut self.engine.as_mut().unwrap().compactor).unwrap();
        compactor.free_space = Box::new(move || Ok(free()));
    }

    /// Simulates a disk on which tables can take `bytes`.
    fn set_capacity(&mut self, bytes: u64) {
        let path = self.path();
        self.set_free_space(move || (MIN_FREE_BYTES + bytes).saturating_sub(table_bytes(&path)));
    }

    fn main_tree(&self) -> &Arc<Tree> {
        self.lsm().tree_of(MAIN_PARTITION)
    }

    fn main_dir(&self) -> PathBuf {
        self.path().join("tree-12")
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("engine")
    }

    fn lsm(&self) -> &LsmEngine {
        self.engine.as_ref().unwrap()
    }

    fn reopen(&mut self) -> Result<(), EngineError> {
        self.engine = None;
        let options = StorageOptions { engine_cache_bytes: 8 * MIB, ..Default::default() };
        self.engine = Some(match self.has_compaction_thread {
            true => LsmEngine::open(&self.path(), &options)?,
            false => LsmEngine::open_without_compaction(&self.path(), &options)?,
        });
        Ok(())
    }

    /// Writes `rows` rows with values of `bytes` bytes, or deletes those rows if `bytes` is `None`,
    /// and then checkpoints.
    fn write_and_checkpoint(
        &self,
        partition_key: KeyspacePartition,
        rows: usize,
        bytes: Option<usize>,
    ) {
        let (keyspace, partition) = partition_key;
        let engine = self.lsm();
        let value = bytes.map(|bytes| random_value(1, bytes));
        let change =
            |n| RowChange { keyspace, partition, key: numbered_key(n), value: value.clone() };
        engine.create_keyspace(keyspace).unwrap();
        let batch: Vec<RowChange> = (0..rows).map(change).collect();
        engine.apply(&batch, Lsn(engine.applied_lsn().0 + 1)).unwrap();
        engine.checkpoint().unwrap();
    }

    fn value_lengths(&self, location: KeyspacePartition) -> Vec<usize> {
        try_scan_all(self.lsm(), location).unwrap().iter().map(|(_, value)| value.len()).collect()
    }

    fn bytes_on_disk(&self) -> u64 {
        table_bytes(&self.path())
    }
}

/// Returns the total size of an engine's table files, as reported by the file system.
fn table_bytes(dir: &Path) -> u64 {
    let trees = directories::tree_dirs(dir, &Checkpoint::default());
    let tables = trees.iter().flat_map(|tree| fs::read_dir(tree.join("tables")).unwrap());
    tables.filter_map(|table| table.ok()?.metadata().ok()).map(|table| table.len()).sum()
}

fn one_partition_per_tree() -> impl Iterator<Item = KeyspacePartition> {
    (0..TREE_COUNT as u16).map(|partition| (MAIN_PARTITION.0, PartitionId(partition)))
}

fn row_change((keyspace, partition): KeyspacePartition, number: usize, value: &[u8]) -> RowChange {
    let value = Some(Bytes::copy_from_slice(value));
    RowChange { keyspace, partition, key: numbered_key(number), value }
}

impl Harness for LsmHarness {
    fn start() -> Self {
        LsmHarness::new(true)
    }

    fn engine(&self) -> &dyn Engine {
        self.lsm()
    }

    /// Simulates a crash by closing and reopening the engine. Closing writes nothing and aborts any
    /// compaction, so it is equivalent to `kill -9`.
    fn crash_and_reopen(&mut self) {
        self.reopen().unwrap();
    }
}

conformance_tests!(LsmHarness);

fn numbered_key(number: usize) -> Key {
    Key::from(format!("{number:05}"))
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < Duration::from_secs(120),
            "timed out waiting until {description}"
        );
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

#[test]
fn space_is_reclaimed_after_deletes_and_overwrites() {
    for (bytes, remaining) in [(None, 100), (Some(10), 1000)] {
        let harness = LsmHarness::start();
        harness.write_and_checkpoint(MAIN_PARTITION, 1000, Some(10_000));
        assert!(harness.bytes_on_disk() > 10_000_000);
        harness.write_and_checkpoint(MAIN_PARTITION, 900, bytes);
        wait_until("the files have shrunk", || harness.bytes_on_disk() < 1_500_000);
        assert_eq!(harness.value_lengths(MAIN_PARTITION).len(), remaining);
    }
}

/// Deleting 23% of the rows must trigger a full compaction. If the threshold were 25% garbage, the
/// files could remain at 1.5 times the size of the live data, because keys and tombstones also take
/// space.
#[test]
fn space_is_reclaimed_below_25_percent_garbage() {
    let harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 1000, Some(20_000));
    harness.write_and_checkpoint(MAIN_PARTITION, 230, None);
    wait_until("the files have shrunk", || harness.bytes_on_disk() < 16_000_000);
}

#[test]
fn cached_row_does_not_block_when_disk_is_slow() {
    let harness = LsmHarness::start();
    let engine = harness.lsm();
    harness.write_and_checkpoint(MAIN_PARTITION, 2, Some(3));
    (0..3).for_each(|_| assert!(engine.get(MAIN_PARTITION, &numbered_key(0)).unwrap().is_some()));
    assert_eq!((engine.stats().cache_hits, engine.stats().cache_misses), (2, 1));
    (0..100).for_each(|_| engine.guard.record_read_latency(Duration::from_secs(1)));
    assert_eq!(
        [0, 1].map(|row| engine.lookup_may_block(MAIN_PARTITION, &numbered_key(row))),
        [false, true]
    );
}

#[test]
fn dropped_rows_are_reclaimed_only_once_the_drop_is_durable() {
    for dropped in [OTHER_PARTITION, OTHER_KEYSPACE_PARTITION] {
        let drop_rows = |engine: &LsmEngine| match dropped {
            OTHER_PARTITION => engine.drop_partition(dropped).unwrap(),
            _ => engine.drop_keyspace(dropped.0).unwrap(),
        };
        let mut harness = LsmHarness::manual();
        harness.write_and_checkpoint(dropped, 300, Some(10_000));
        (0..3).for_each(|_| harness.write_and_checkpoint(MAIN_PARTITION, 100, Some(10_000)));
        drop_rows(harness.lsm());
        harness.compact();
        assert_eq!(harness.main_tree().lsm.table_count(), 1);
        harness.crash_and_reopen();
        assert_eq!(harness.value_lengths(dropped).len(), 300);
        harness.compact();

        let before = harness.bytes_on_disk();
        drop_rows(harness.lsm());
        harness.write_and_checkpoint(dropped, 1, Some(7));
        assert!(harness.bytes_on_disk() < before + 8192, "a drop is a small write");
        harness.crash_and_reopen();
        harness.compact();
        assert!(harness.bytes_on_disk() < 1_100_000, "{}", harness.bytes_on_disk());
        assert_eq!(harness.value_lengths(MAIN_PARTITION), [10_000; 100]);
        assert_eq!(harness.value_lengths(dropped), [7]);
        assert_eq!(harness.lsm().stats().reclaimable_bytes, 0);
    }
}

#[test]
fn tables_of_dropped_rows_are_deleted_without_space_for_a_merge() {
    let mut harness = LsmHarness::manual();
    harness.set_free_space(|| 0);
    harness.write_and_checkpoint(MAIN_PARTITION, 750, Some(100_000));
    harness.write_and_checkpoint(OTHER_PARTITION, 1, Some(7));
    harness.lsm().drop_partition(MAIN_PARTITION).unwrap();
    harness.lsm().checkpoint().unwrap();
    harness.compact();
    assert!(harness.bytes_on_disk() < 70_000_000, "{}", harness.bytes_on_disk());
    assert_eq!(harness.value_lengths(OTHER_PARTITION), [7]);
}

#[test]
fn seek_finds_partitions_in_all_trees_and_generations() {
    let harness = LsmHarness::manual();
    let engine = harness.lsm();
    let keyspace = MAIN_PARTITION.0;
    engine.create_keyspace(keyspace).unwrap();
    let mut rng = SplitMix64(1);
    let mut model = BTreeSet::new();
    for _ in 0..400 {
        let [changed, from] =
            [(); 2].map(|()| PartitionId((rng.random_below(60) as u16).wrapping_sub(3)));
        if rng.random_below(4) == 0 {
            engine.apply(&[row_change((keyspace, changed), 0, b"")], Lsn(1)).unwrap();
            model.insert(changed);
        } else {
            engine.drop_partition((keyspace, changed)).unwrap();
            model.remove(&changed);
        }
        assert_eq!(
            engine.seek_partition((keyspace, from)).unwrap(),
            model.range(from..).next().copied()
        );
    }
}

#[test]
fn garbage_estimate_excludes_new_rows_and_survives_crash() {
    let mut harness = LsmHarness::manual();
    let garbage = |harness: &LsmHarness| harness.main_tree().garbage_bytes.load(Ordering::Relaxed);
    harness.write_and_checkpoint(MAIN_PARTITION, 1000, Some(10_000));
    harness.write_and_checkpoint(OTHER_KEYSPACE_PARTITION, 1000, Some(10_000));
    assert_eq!(garbage(&harness), 0);
    harness.write_and_checkpoint(MAIN_PARTITION, 900, None);
    harness.crash_and_reopen();
    assert!((9_000_000..9_300_000).contains(&garbage(&harness)), "{}", garbage(&harness));
    harness.compact();
    assert!(harness.lsm().is_dirty());
    harness.lsm().checkpoint().unwrap();
    harness.crash_and_reopen();
    assert_eq!(garbage(&harness), 0);
    assert!(harness.bytes_on_disk() < 11_500_000);
}

#[test]
fn read_does_not_wait_for_compaction_lock() {
    let harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 10, Some(3));
    let _guard = harness.main_tree().lsm.get_version_history_lock();
    assert_eq!(
        harness.lsm().get(MAIN_PARTITION, &numbered_key(4)).unwrap(),
        Some(random_value(1, 3))
    );
    assert!(harness.lsm().stats().disk_bytes > 0);
}

#[test]
fn reads_see_latest_write_during_flush_and_compaction() {
    let harness = LsmHarness::start();
    let engine = harness.lsm();
    let (keyspace, partition) = MAIN_PARTITION;
    harness.write_and_checkpoint(MAIN_PARTITION, 100, Some(1));
    std::thread::scope(|scope| {
        // A failed assertion drops the sender, which stops the flusher.
        let (_writing, stopped) = std::sync::mpsc::channel::<()>();
        let flusher = scope.spawn(move || {
            let is_writing = || stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty);
            while is_writing() && engine.stats().compactions < 3 {
                engine.checkpoint().unwrap();
            }
        });
        let mut last = BTreeMap::new();
        for round in (0..).take_while(|_| !flusher.is_finished()) {
            let value = (round % 7 > 0).then(|| Bytes::from(round.to_string()));
            last.insert(round % 100, value.clone());
            let change = RowChange { keyspace, partition, key: numbered_key(round % 100), value };
            engine.apply(&[change], Lsn(1)).unwrap();
            for row in [round % 100, (round / 3) % 100] {
                assert_eq!(
                    engine.get(MAIN_PARTITION, &numbered_key(row)).unwrap(),
                    last[&row],
                    "round {round}"
                );
            }
        }
    });
}

#[test]
fn merges_never_shadow_newer_rows() {
    let harness = LsmHarness::manual();
    let engine = harness.lsm();
    harness.write_and_checkpoint(OTHER_PARTITION, 100, Some(10_000));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..250 {
                harness.write_and_checkpoint(MAIN_PARTITION, 1 + round % 3, Some(5000 + round));
                let row = engine.get(MAIN_PARTITION, &numbered_key(0)).unwrap().unwrap();
                assert_eq!(row.len(), 5000 + round);
            }
        });
        // During the pauses, flushes have to merge level 0.
        let is_paused = || engine.applied_lsn().0 % 100 > 50;
        while !writer.is_finished() {
            wait_until("the pause ends", || !is_paused() || writer.is_finished());
            harness.compact();
        }
    });
}

#[test]
fn runs_stay_few_as_a_tree_grows() {
    let harness = LsmHarness::manual();
    for round in 0..14 * L0_MERGE_RUNS {
        let partition = PartitionId(7 + (round * TREE_COUNT) as u16);
        harness.write_and_checkpoint((MAIN_PARTITION.0, partition), 1, Some(5000));
        harness.compact();
        assert!(harness.main_tree().lsm.table_count() < L0_MERGE_RUNS + 3, "round {round}");
    }
}

#[test]
fn step_needs_less_than_a_tenth_of_the_data() {
    for rows in [10, 40] {
        let mut harness = LsmHarness::manual();
        for location in one_partition_per_tree() {
            harness.write_and_checkpoint(location, rows, Some(100_000));
            harness.write_and_checkpoint(location, rows * 3 / 10, Some(100_000));
        }
        let data_bytes = (TREE_COUNT * rows * 100_000) as u64;
        let headroom = harness.lsm().stats().compaction_headroom_bytes;
        assert!(headroom < data_bytes / 10, "{headroom} of {data_bytes}");
        harness.set_capacity(harness.bytes_on_disk() + headroom);
        let tables = || -> BTreeSet<PathBuf> {
            let trees = harness.lsm().trees.iter();
            trees.flat_map(|it| manifest::read_tables(&it.dir).unwrap()).map(|it| it.path).collect()
        };
        let mut before = tables();
        while harness.lsm().compactor.compact_next_tree().unwrap() {
            let written: u64 =
                (&tables() - &before).iter().map(|it| it.metadata().unwrap().len()).sum();
            assert!(written <= headroom, "{written} of {data_bytes}");
            harness.lsm().set_compaction_pace(CompactionPace::Urgent);
            before = tables();
        }
        assert!(harness.bytes_on_disk() < data_bytes / 100 * 102, "{}", harness.bytes_on_disk());
    }
}

#[test]
fn most_garbage_goes_first_and_only_a_shortage_lifts_the_limits() {
    let harness = LsmHarness::manual();
    let engine = harness.lsm();
    for (location, deleted) in one_partition_per_tree().zip([3, 20, 4]) {
        harness.write_and_checkpoint(location, 30, Some(100_000));
        harness.write_and_checkpoint(location, deleted, None);
    }
    let pauses = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&pauses);
    engine.set_compaction_pace(CompactionPace::Throttled(Arc::new(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        ThrottleFactor::from_ratio(1, 2)
    })));
    let runs = || [5, 6, 7].map(|index| engine.trees[index].lsm.l0_run_count());
    harness.compact();
    assert_eq!(runs(), [2, 0, 2]);
    assert!(pauses.swap(0, Ordering::Relaxed) > 0);
    assert!(engine.stats().reclaimable_bytes >= 700_000);
    engine.set_compaction_pace(CompactionPace::Urgent);
    assert!(engine.compactor.compact_next_tree().unwrap());
    assert_eq!(runs(), [2, 0, 0]);
    harness.compact();
    assert_eq!(engine.stats().reclaimable_bytes, 0);
    assert_eq!(pauses.load(Ordering::Relaxed), 0);
}

#[test]
fn full_disk_reclaims_a_small_share_of_garbage() {
    let harness = LsmHarness::manual();
    harness.write_and_checkpoint(MAIN_PARTITION, 150, Some(100_000));
    harness.write_and_checkpoint(MAIN_PARTITION, 3, None);
    let full = CompactionPace::DiskFull { reserve_bytes: 16 * MIB };
    for (pace, is_reclaimed) in [(CompactionPace::Urgent, false), (full, true)] {
        harness.lsm().set_compaction_pace(pace);
        assert_eq!(harness.lsm().stats().reclaimable_bytes > 0, is_reclaimed);
        harness.compact();
        assert_eq!(harness.bytes_on_disk() < 15_000_000, is_reclaimed);
    }
}

#[test]
fn reclaiming_does_not_starve_level_0() {
    let harness = LsmHarness::manual();
    for location in one_partition_per_tree().take(2) {
        harness.write_and_checkpoint(location, 5, Some(100_000));
        harness.lsm().drop_partition(location).unwrap();
    }
    (0..L0_MERGE_RUNS).for_each(|_| harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1)));
    (0..2).for_each(|_| assert!(harness.lsm().compactor.compact_next_tree().unwrap()));
    assert_eq!(harness.main_tree().lsm.l0_run_count(), 0);
}

#[test]
fn compaction_waits_for_disk_space_and_survives_a_full_disk() {
    let mut harness = LsmHarness::manual();
    (0..2).for_each(|_| harness.write_and_checkpoint(MAIN_PARTITION, 500, Some(10_000)));
    let before = harness.bytes_on_disk();
    harness.set_capacity(before);
    harness.compact();
    let stats = harness.lsm().stats();
    assert!(
        stats.compaction_shortfall_bytes > 4 * MIB && stats.reclaimable_bytes == 0,
        "{stats:?}"
    );

    // Something else fills the disk during the merge.
    let path = harness.path();
    harness.set_free_space(move || if table_bytes(&path) > before + MIB { 0 } else { 10 * MIB });
    harness.compact();
    assert_eq!(harness.bytes_on_disk(), before);
    assert_eq!(harness.lsm().failure(), None);

    harness.set_capacity(2 * before);
    harness.compact();
    assert!(harness.bytes_on_disk() < 5_200_000);
    assert_eq!(harness.lsm().stats().compaction_shortfall_bytes, 0);
    assert_eq!(harness.value_lengths(MAIN_PARTITION).len(), 500);
}

#[test]
fn free_space_between_compactions_excludes_unfinished_output() {
    let mut harness = LsmHarness::manual();
    (0..2).for_each(|_| harness.write_and_checkpoint(MAIN_PARTITION, 500, Some(10_000)));
    let before = harness.bytes_on_disk();
    harness.set_capacity(2 * before);
    let free = || harness.lsm().free_bytes_between_compactions().unwrap().unwrap();
    let initial = free();
    std::thread::scope(|scope| {
        let compaction = scope.spawn(|| harness.compact());
        while !compaction.is_finished() {
            assert!(free() >= initial);
        }
    });
    assert!(free() > initial, "nothing was compacted");
}

#[test]
fn abandoned_merge_does_not_block_smaller_ones() {
    let mut harness = LsmHarness::manual();
    harness.write_and_checkpoint(MAIN_PARTITION, 1000, Some(10_000));
    (1..L0_MERGE_RUNS).for_each(|_| harness.write_and_checkpoint(OTHER_PARTITION, 1, Some(1)));
    harness.compact();
    harness.write_and_checkpoint(MAIN_PARTITION, 400, None);
    let before = harness.bytes_on_disk();
    let path = harness.path();
    harness.set_free_space(move || if table_bytes(&path) > before + MIB { 0 } else { 100 * MIB });
    harness.compact();
    assert!(harness.lsm().stats().compaction_shortfall_bytes > 0);

    harness.set_free_space(|| MIN_FREE_BYTES + MIB);
    (0..L0_STALL_RUNS).for_each(|_| harness.write_and_checkpoint(OTHER_PARTITION, 1, Some(1)));
    assert!(harness.main_tree().lsm.l0_run_count() < L0_STALL_RUNS);
}

/// Deletes may use half of the reserve, and the node checkpoints while a quarter of it is free.
#[test]
fn minimum_reserve_covers_a_merge_and_a_checkpoint_of_all_trees() {
    let mut harness = LsmHarness::manual();
    let reserve = harness.lsm().stats().min_reserve_bytes;
    one_partition_per_tree().for_each(|it| harness.write_and_checkpoint(it, 1, Some(300_000)));
    let before = harness.bytes_on_disk();
    let delete = |location| RowChange { value: None, ..row_change(location, 0, b"") };
    let deletes: Vec<RowChange> = one_partition_per_tree().map(delete).collect();
    harness.lsm().apply(&deletes, Lsn(0)).unwrap();
    harness.lsm().checkpoint().unwrap();
    assert!(harness.bytes_on_disk() - before < reserve / 4);

    let free = harness.lsm().stats().compaction_headroom_bytes + reserve / 2;
    harness.set_free_space(move || free);
    harness.lsm().set_compaction_pace(CompactionPace::DiskFull { reserve_bytes: reserve });
    harness.compact();
    assert!(harness.bytes_on_disk() < MIB, "{}", harness.bytes_on_disk());
}

/// The manifest stores the number of runs in one byte, so more than 255 would corrupt it.
#[test]
fn flush_waits_for_space_and_then_merges_a_full_level_0() {
    let mut harness = LsmHarness::manual();
    harness.set_free_space(|| 0);
    (0..L0_MAX_RUNS).for_each(|_| harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1)));
    harness.crash_and_reopen();
    let checks = AtomicU64::new(0);
    harness.set_free_space(move || checks.fetch_add(1, Ordering::Relaxed) / 2 * 100 * MIB);
    for _ in 0..L0_STALL_RUNS {
        harness.write_and_checkpoint(MAIN_PARTITION, 2, Some(1));
        assert!(harness.main_tree().lsm.l0_run_count() < L0_STALL_RUNS);
    }
}

#[test]
fn drop_ends_a_stall_of_compactions() {
    let mut harness = LsmHarness::manual();
    harness.set_free_space(|| MIN_FREE_BYTES + MIB);
    harness.write_and_checkpoint(MAIN_PARTITION, 500, Some(10_000));
    for _ in 1..L0_REPORTED_RUNS {
        assert!(!harness.lsm().stats().is_compaction_stalled);
        harness.write_and_checkpoint(OTHER_PARTITION, 1, Some(1));
    }
    harness.compact();
    assert!(harness.lsm().stats().is_compaction_stalled);

    harness.lsm().drop_partition(MAIN_PARTITION).unwrap();
    harness.lsm().checkpoint().unwrap();
    harness.compact();
    assert!(!harness.lsm().stats().is_compaction_stalled);
    assert!(harness.bytes_on_disk() < MIB);
}

#[test]
fn flush_writes_only_to_changed_trees_and_compresses() {
    let harness = LsmHarness::manual();
    let engine = harness.lsm();
    let tables = || engine.trees.iter().map(|tree| tree.lsm.table_count()).sum::<usize>();
    harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
    let before = tables();
    engine.apply_as_table(&[row_change(MAIN_PARTITION, 0, &[7; 200_000])], Lsn(9)).unwrap();
    (0..2).for_each(|_| engine.checkpoint().unwrap());
    assert_eq!(tables(), before + 1);
    assert!(harness.bytes_on_disk() < 10_000);
}

#[test]
fn interrupted_flush_keeps_the_order_of_the_engine_trait() {
    for failing in [0, 7, 14, 15] {
        let mut harness = LsmHarness::manual();
        let engine = harness.lsm();
        engine.create_keyspace(LEADING_PARTITION.0).unwrap();
        engine.create_keyspace(MAIN_PARTITION.0).unwrap();
        engine.apply(&[row_change(LEADING_PARTITION, 0, b"")], Lsn(0)).unwrap();
        fs::remove_dir(engine.trees[failing].dir.join(manifest::TABLES_DIR)).unwrap();
        let batch: Vec<_> = one_partition_per_tree().map(|it| row_change(it, 0, b"")).collect();
        engine.apply_as_table(&batch, Lsn(1)).unwrap_err();
        harness.crash_and_reopen();
        let has_row = |location| !harness.value_lengths(location).is_empty();
        assert_eq!(harness.lsm().applied_lsn(), Lsn(0), "tree {failing}");
        assert_eq!(
            one_partition_per_tree().any(has_row),
            has_row(LEADING_PARTITION),
            "tree {failing}"
        );
    }
}

#[test]
fn rows_of_a_raft_group_share_a_tree() {
    let group = GroupId::new(KeyspaceId(9), PartitionId(1001));
    let kinds = [KeyspaceId::GROUP, KeyspaceId::SESSIONS, KeyspaceId::FEED, KeyspaceId::ELEMENTS];
    let tree = |location| layout::tree_index(location, TREE_COUNT);
    assert_eq!(kinds.map(|kind| tree(group.location_of(kind))), [tree(group.data_location()); 4]);
    assert_eq!(tree(group.marker_location()), tree(group.data_location()));
}

#[test]
fn single_tree_is_converted_once_there_is_space() {
    let mut harness = LsmHarness {
        engine: None,
        dir: tempfile::tempdir().unwrap(),
        has_compaction_thread: false,
    };
    fs::create_dir_all(harness.path().join(manifest::TABLES_DIR)).unwrap();
    harness.reopen().unwrap();
    one_partition_per_tree()
        .for_each(|location| harness.write_and_checkpoint(location, 2, Some(3)));
    assert!(!harness.lsm().compactor.compact_next_tree().unwrap(), "the conversion goes first");
    for (disk_reserve_bytes, trees) in [(1 << 60, 1), (0, TREE_COUNT)] {
        harness.engine = None;
        let options = StorageOptions { disk_reserve_bytes, ..Default::default() };
        let dir = EngineDir::new(harness.dir.path(), options).unwrap();
        let error = dir.rewrite_if_needed(dir.open().unwrap()).unwrap().1;
        assert_eq!(matches!(error, Some(RewriteError::NoSpace { .. })), trees == 1, "{error:?}");
        harness.reopen().unwrap();
        assert_eq!(harness.lsm().trees.len(), trees);
        assert_eq!(harness.lsm().applied_lsn(), Lsn(16));
        assert!(one_partition_per_tree().all(|location| harness.value_lengths(location) == [3; 2]));
    }
}

#[test]
fn large_rows_are_split_and_leave_no_chunks_behind() {
    const CHUNK: usize = layout::CHUNK_BYTES;
    // The key range of the last partition is next to that of the chunks.
    let location = (KeyspaceId(5), PartitionId(u16::MAX));
    let entry_sizes = |harness: &LsmHarness| -> Vec<usize> {
        let entries =
            harness.lsm().tree_of(location).lsm.range(1_u64.to_be_bytes().., LATEST_SEQNO, None);
        entries.map(|entry| entry.into_inner().unwrap().1.len()).collect()
    };
    let mut harness = LsmHarness::start();
    for bytes in [CHUNK - 1, 3 * CHUNK + 1, CHUNK, 0, 2 * CHUNK, CHUNK + 1] {
        harness.write_and_checkpoint(location, 2, Some(bytes));
        harness.crash_and_reopen();
        let value = harness.lsm().get(location, &numbered_key(1)).unwrap();
        assert!(value == Some(random_value(1, bytes)), "{bytes} bytes");
        assert_eq!(harness.value_lengths(location), [bytes; 2]);
        let sizes = entry_sizes(&harness);
        assert_eq!(sizes.len(), 2 * (bytes / CHUNK + 1));
        assert!(sizes.iter().all(|size| *size <= CHUNK));
    }
    harness.write_and_checkpoint(location, 2, None);
    assert!(entry_sizes(&harness).is_empty());
}

/// Salvage relies on this to match the chunks of a row.
#[test]
fn chunks_have_consecutive_sequence_numbers_despite_a_concurrent_merge() {
    let harness = LsmHarness::manual();
    harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(layout::CHUNK_BYTES));
    let tree = harness.main_tree();
    let change = row_change(MAIN_PARTITION, 0, &random_value(2, layout::CHUNK_BYTES));
    std::thread::scope(|scope| {
        // A merge takes a sequence number under this lock, for which the first chunk has to wait.
        let _committing = tree.lsm.get_version_history_lock();
        let before = tree.seqnos.get();
        scope.spawn(|| tree.apply(&[&change]).unwrap());
        wait_until("the write has started", || tree.seqnos.get() > before);
        let _taken = tree.seqnos.next();
    });
    let prefix = tree.prefix(MAIN_PARTITION).unwrap();
    let key = layout::row_key(prefix, MAIN_PARTITION.1, change.key.as_bytes());
    let seqno_of =
        |key: &[u8]| tree.lsm.get_internal_entry(key, LATEST_SEQNO).unwrap().unwrap().key.seqno;
    assert_eq!(seqno_of(&layout::chunk_key(&key, 1)), seqno_of(&key) + 1);
}

#[test]
fn read_never_mixes_the_chunks_of_two_versions() {
    let harness = LsmHarness::start();
    let engine = harness.lsm();
    let (keyspace, partition) = MAIN_PARTITION;
    engine.create_keyspace(keyspace).unwrap();
    let versions = [3, 1, 0, 2]
        .map(|chunks: u8| Bytes::from(vec![chunks; usize::from(chunks) * layout::CHUNK_BYTES + 1]));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for (lsn, value) in (1..200).zip(versions.iter().cycle()) {
                let value = Some(value.clone());
                let change = RowChange { keyspace, partition, key: numbered_key(0), value };
                engine.apply(&[change], Lsn(lsn)).unwrap();
            }
        });
        while !writer.is_finished() {
            let rows = try_scan_all(engine, MAIN_PARTITION).unwrap();
            assert!(rows.iter().all(|(_, value)| versions.contains(value)));
        }
    });
}

#[test]
fn page_of_large_values_ends_early() {
    let harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 6, Some(MAX_PAGE_BYTES / 4));
    assert_eq!(
        harness.lsm().scan(MAIN_PARTITION, None, 100).unwrap().reached,
        Some(numbered_key(3))
    );
}

/// Opening the engine must fail after a bit flip in any byte of the manifest. Without Coterie's own
/// checksum check, the `lsm-tree` crate would accept many such corrupt manifests. It would then
/// delete every table that the manifest does not list.
#[test]
fn every_corrupt_manifest_byte_is_detected() {
    let mut harness = LsmHarness::manual();
    (1..4).for_each(|rows| harness.write_and_checkpoint(MAIN_PARTITION, rows, Some(1)));
    harness.engine = None;
    let paths = fs::read_dir(harness.main_dir()).unwrap().map(|entry| entry.unwrap().path());
    let is_manifest = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with('v');
    let [manifest] = &paths.filter(is_manifest).collect::<Vec<PathBuf>>()[..] else {
        panic!("expected exactly one manifest")
    };
    let intact = fs::read(manifest).unwrap();
    for offset in 0..intact.len() {
        let mut corrupt = intact.clone();
        corrupt[offset] ^= 1;
        fs::write(manifest, corrupt).unwrap();
        let opened = Tree::open(&harness.main_dir(), 12, &TreeResources::new(MIB));
        assert!(matches!(opened, Err(EngineError::Corrupt { .. })), "byte {offset}");
    }
    fs::write(manifest, intact).unwrap();
    harness.reopen().unwrap();
    assert_eq!(harness.value_lengths(MAIN_PARTITION).len(), 3);
}

#[test]
fn huge_section_count_is_corruption() {
    let mut harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 10, Some(1));
    harness.engine = None;
    for table in fs::read_dir(harness.main_dir().join(manifest::TABLES_DIR)).unwrap() {
        let path = table.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let list = bytes.windows(4).rposition(|magic| magic == b"TOC!").unwrap();
        bytes[list + 4..list + 8].fill(u8::MAX);
        fs::write(path, bytes).unwrap();
    }
    assert!(matches!(harness.reopen(), Err(EngineError::Corrupt { .. })));
}

#[test]
fn missing_manifest_is_corruption_and_keeps_tables() {
    let mut harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 10, Some(1000));
    harness.engine = None;
    let before = harness.bytes_on_disk();
    fs::remove_file(harness.main_dir().join(manifest::CURRENT_FILE)).unwrap();
    for _ in 0..2 {
        assert!(matches!(harness.reopen(), Err(EngineError::Corrupt { .. })));
    }
    assert_eq!(harness.bytes_on_disk(), before);
}

/// The node then finds that the engine is behind the WAL.
#[test]
fn outdated_or_missing_marker_resets_the_applied_lsn() {
    for has_marker in [true, false] {
        let mut harness = LsmHarness::manual();
        harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
        let markers = ["checkpoint-mark", "checkpoint-mark.copy"].map(|it| harness.path().join(it));
        let old_marker = fs::read(&markers[0]).unwrap();
        let old_tree = tempfile::tempdir().unwrap();
        copy_dir(&harness.main_dir(), old_tree.path());
        one_partition_per_tree().for_each(|it| harness.write_and_checkpoint(it, 2, Some(1)));
        harness.engine = None;
        copy_dir(old_tree.path(), &harness.main_dir());
        for marker in markers {
            match has_marker {
                true => fs::write(marker, &old_marker).unwrap(),
                false => fs::remove_file(marker).unwrap(),
            }
        }
        harness.reopen().unwrap();
        assert_eq!(harness.lsm().applied_lsn(), Lsn(0));
    }
}

#[test]
fn rolled_back_files_are_reported_as_corruption() {
    let mut harness = LsmHarness::manual();
    harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
    let earlier = tempfile::tempdir().unwrap();
    copy_dir(&harness.path(), earlier.path());
    fs::remove_file(earlier.path().join("checkpoint-mark")).unwrap();
    fs::remove_file(earlier.path().join("checkpoint-mark.copy")).unwrap();
    harness.write_and_checkpoint(MAIN_PARTITION, 2, Some(1));
    harness.engine = None;
    copy_dir(earlier.path(), &harness.path());
    let error = harness.reopen().unwrap_err().to_string();
    assert!(error.contains("tree-12 is older than the last checkpoint"), "{error}");
}

#[test]
fn newer_format_is_rejected_but_not_reported_as_corruption() {
    let mut harness = LsmHarness::start();
    let tree = harness.main_tree();
    tree.lsm.insert(layout::FORMAT_KEY, (layout::FORMAT + 1).to_be_bytes(), tree.seqnos.get() + 99);
    tree.flush(&[], Lsn(0)).unwrap();
    let error = harness.reopen().unwrap_err();
    assert!(matches!(error, EngineError::Failed { .. }), "{error}");
    assert!(error.to_string().contains("unsupported format 3"), "{error}");
}

#[test]
fn missing_tree_is_corruption() {
    let mut harness = LsmHarness::manual();
    harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
    fs::remove_dir_all(harness.main_dir()).unwrap();
    assert!(matches!(harness.reopen(), Err(EngineError::Corrupt { .. })));
    assert!(!harness.main_dir().exists());
}

/// Flushes a table in which one block has replaced another. Every block is valid, so only the
/// checksum of the file reveals the fault.
fn flush_table_with_misplaced_block(tree: &Tree) {
    let value = random_value(1, 5000);
    let rows: Vec<_> = (0..3).map(|number| row_change(MAIN_PARTITION, number, &value)).collect();
    let id = tree.lsm.next_table_id();
    tree.flush(&Vec::from_iter(&rows), Lsn(0)).unwrap();
    let path = tree.table_path(id);
    let index =
        table::read_index(&path, &table::read_last_key(&path, tree.index, id).unwrap()).unwrap();
    assert_eq!(index[1].size(), index[2].size());
    let [second, third] = [1, 2].map(|block| index[block].offset().0 as usize);
    let mut bytes = fs::read(&path).unwrap();
    bytes.copy_within(second..third, third);
    fs::write(path, bytes).unwrap();
}

#[test]
fn merge_does_not_hide_a_misplaced_block() {
    for is_flushed_as_merge_starts in [false, true] {
        let harness = LsmHarness::manual();
        harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
        let tree = harness.main_tree();
        let mut unflushed = Some(Arc::clone(tree));
        let mut supervisor = move |_: Duration| -> io::Result<()> {
            unflushed.take().inspect(|tree| flush_table_with_misplaced_block(tree));
            Ok(())
        };
        if !is_flushed_as_merge_starts {
            supervisor(Duration::ZERO).unwrap();
        }
        let merged = Merge::new(tree, [0, 6], Arc::default(), Box::new(supervisor)).run();
        assert!(matches!(merged, Err(EngineError::Corrupt { .. })), "{merged:?}");
        assert_eq!(tree.lsm.table_count(), 2);
    }
}
