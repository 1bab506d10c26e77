//! Tests specific to the sled engine, in addition to the shared conformance suite.

mod drops;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use coterie_core::types::PartitionId;
use tempfile::TempDir;

use super::keyspace::KeyspaceTrees;
use super::watchdog::WatchdogConfig;
use super::*;
use crate::engine::conformance::{Harness, conformance_tests, copy_dir, random_value, reclaim_all};

const CACHE_BYTES: u64 = 8 * 1024 * 1024;
/// Sizes of test values that are split into two and three chunks. In both, the last chunk is only
/// partly filled.
const TWO_CHUNK_VALUE_BYTES: usize = layout::MAX_INLINE_BYTES + 100;
const THREE_CHUNK_VALUE_BYTES: usize = 2 * layout::CHUNK_BYTES + 100;
const KEYSPACE: KeyspaceId = KeyspaceId(5);
const PARTITION: PartitionId = PartitionId(7);

pub(super) const WATCHDOG_CONFIG: WatchdogConfig = WatchdogConfig {
    tick_interval: Duration::from_millis(100),
    unblock_after: 5,
    abort_after: u64::MAX,
};

struct SledHarness {
    dir: TempDir,
    engine: Option<SledEngine>,
}

impl SledHarness {
    fn path(&self) -> PathBuf {
        self.dir.path().join("engine")
    }

    fn sled(&self) -> &SledEngine {
        self.engine.as_ref().unwrap()
    }

    fn stop(&mut self) {
        self.engine = None;
    }

    fn open(&mut self) -> Result<(), EngineError> {
        self.engine = Some(SledEngine::open(&self.path(), CACHE_BYTES)?);
        Ok(())
    }
}

impl Harness for SledHarness {
    fn start() -> Self {
        let mut harness = SledHarness { dir: tempfile::tempdir().unwrap(), engine: None };
        harness.open().unwrap();
        harness
    }

    fn engine(&self) -> &dyn Engine {
        self.sled()
    }

    /// Copies the files of the running engine and opens the copy, which simulates `kill -9`.
    fn crash_and_reopen(&mut self) {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&self.path(), &copy.path().join("engine"));
        self.engine = None;
        self.dir = copy;
        self.open().unwrap();
    }
}

conformance_tests!(SledHarness);

fn put_row_change(key: &str, value: Bytes) -> RowChange {
    RowChange { keyspace: KEYSPACE, partition: PARTITION, key: Key::from(key), value: Some(value) }
}

fn start_with_rows() -> SledHarness {
    let harness = SledHarness::start();
    harness.sled().create_keyspace(KEYSPACE).unwrap();
    let batch: Vec<RowChange> =
        (0..500).map(|n| put_row_change(&format!("{n:03}"), random_value(n, 100))).collect();
    harness.sled().apply(&batch, Lsn(500)).unwrap();
    harness.sled().checkpoint().unwrap();
    harness
}

fn current_trees(engine: &SledEngine) -> KeyspaceTrees {
    engine.catalog.read().trees_of((KEYSPACE, PARTITION)).unwrap().clone()
}

fn stored_chunk_count(engine: &SledEngine) -> usize {
    engine.catalog.read().trees.values().map(|trees| trees.chunks.len()).sum()
}

#[test]
fn clean_shutdown_loses_nothing() {
    let mut harness = start_with_rows();
    harness.sled().apply(&[put_row_change("later", random_value(1, 10))], Lsn(501)).unwrap();
    for _ in 0..3 {
        harness.stop();
        harness.open().unwrap();
        assert_eq!(harness.sled().applied_lsn(), Lsn(500));
        let stored = harness.sled().get((KEYSPACE, PARTITION), &Key::from("later")).unwrap();
        assert_eq!(stored, Some(random_value(1, 10)));
    }
}

#[test]
fn cached_read_does_not_block_while_engine_is_dirty() {
    let harness = start_with_rows();
    let engine = harness.sled();
    let location = (KEYSPACE, PARTITION);
    let keys = ["001", "absent", "002", "003"].map(Key::from);
    for key in &keys[..3] {
        engine.get(location, key).unwrap();
    }
    engine.apply(&[put_row_change("002", random_value(1, 10))], Lsn(501)).unwrap();
    assert!(engine.is_dirty());
    // The third key was overwritten after it was read, and the fourth was never read.
    assert_eq!(keys.map(|key| engine.lookup_may_block(location, &key)), [false, false, true, true]);
    assert_eq!(engine.get(location, &Key::from("001")).unwrap(), Some(random_value(1, 100)));
    assert_eq!((engine.stats().cache_hits, engine.stats().cache_misses), (1, 3));
}

#[test]
fn runtime_corruption_is_reported_at_next_open() {
    let mut harness = start_with_rows();
    let failed = EngineError::Failed { during: "flushing", detail: "disk full".to_owned() };
    assert!(harness.sled().guard.run_read_operation::<()>("reading", || Err(failed)).is_err());
    assert!(harness.sled().failure().is_some());
    let marker = crate::engine::markers::recorded_corruption(&harness.path());
    assert_eq!(marker, None, "an I/O failure is not corruption");
    let corrupt = EngineError::Corrupt { detail: "page 7 is gone".to_owned() };
    assert!(harness.sled().guard.run_read_operation::<()>("reading", || Err(corrupt)).is_err());
    harness.stop();
    let error = harness.open().unwrap_err().to_string();
    assert!(error.contains("page 7 is gone"), "{error}");
}

#[test]
fn opening_a_locked_directory_fails_but_not_as_corrupt() {
    let harness = start_with_rows();
    let error = SledEngine::open(&harness.path(), CACHE_BYTES).err().unwrap();
    assert!(matches!(error, EngineError::Failed { .. }), "{error}");
    assert!(harness.sled().get((KEYSPACE, PARTITION), &Key::from("007")).unwrap().is_some());
}

#[test]
fn checkpoint_calls_fdatasync() {
    let harness = start_with_rows();
    harness.sled().apply(&[put_row_change("more", random_value(1, 10))], Lsn(501)).unwrap();
    let before = coterie_libc_overrides::testing::sync_count();
    harness.sled().checkpoint().unwrap();
    assert!(!cfg!(target_os = "linux") || coterie_libc_overrides::testing::sync_count() > before);
    assert!(harness.sled().stats().disk_bytes > 0);
}

/// A crash can leave any prefix of the writes since the last checkpoint, but no shorter one.
#[test]
fn only_a_log_that_ends_before_the_checkpoint_is_corrupt() {
    let mut harness = start_with_rows();
    let path = harness.path().join(layout::DATA_FILE);
    let checkpointed_bytes = path.metadata().unwrap().len();
    let engine = harness.sled();
    let rows = (0..40).map(|n| put_row_change(&format!("{n:02}"), random_value(n, 50)));
    engine.apply(&Vec::from_iter(rows), Lsn(501)).unwrap();
    engine.drop_partition((KEYSPACE, PARTITION)).unwrap();
    engine.reclaim(100).unwrap();
    engine.drop_keyspace(KEYSPACE).unwrap();
    let checkpoint = engine.guard.last_checkpoint().unwrap();
    harness.stop();
    let file = fs::File::options().read(true).write(true).open(&path).unwrap();
    for length in (checkpointed_bytes..=file.metadata().unwrap().len()).rev().step_by(211) {
        file.set_len(length).unwrap();
        assert!(verify::verify(&file, 0, &checkpoint).is_ok(), "{length} bytes");
    }
    file.set_len(checkpointed_bytes / 2).unwrap();
    assert!(matches!(harness.open(), Err(EngineError::Corrupt { .. })));
}

#[test]
fn derived_files_are_rebuilt() {
    let mut harness = start_with_rows();
    for prefix in ["conf", "snap."] {
        harness.stop();
        let mut entries = fs::read_dir(harness.path()).unwrap().map(Result::unwrap);
        let file = entries.find(|it| it.file_name().to_string_lossy().starts_with(prefix));
        fs::write(file.unwrap().path(), "not what sled has written").unwrap();
        harness.open().unwrap();
        assert!(harness.sled().get((KEYSPACE, PARTITION), &Key::from("007")).unwrap().is_some());
    }
}

#[test]
fn emptied_or_deleted_file_is_corrupt() {
    for corrupt in
        [|db: &Path| fs::write(db, b"").unwrap(), |db: &Path| fs::remove_file(db).unwrap()]
    {
        let mut harness = start_with_rows();
        harness.stop();
        corrupt(&harness.path().join("db"));
        assert!(matches!(harness.open(), Err(EngineError::Corrupt { .. })));
    }
}

/// Regression test: after a crash, sled mistook its unfinished snapshot file for the newest
/// snapshot and reported the directory as corrupt.
#[test]
fn unfinished_snapshot_loses_no_rows() {
    for leftover in [&b""[..], b"begun"] {
        let mut harness = start_with_rows();
        harness.stop();
        let path = harness.path().join("snap.00000000FFFFFFFF.generating");
        fs::write(&path, leftover).unwrap();
        harness.open().unwrap();
        assert!(harness.sled().get((KEYSPACE, PARTITION), &Key::from("007")).unwrap().is_some());
        assert!(!path.exists());
    }
}

#[test]
fn newer_format_is_rejected_but_not_as_corrupt() {
    let mut harness = start_with_rows();
    let later = (layout::FORMAT + 1).to_be_bytes();
    harness
        .sled()
        .db
        .open_tree(layout::META_TREE)
        .unwrap()
        .insert(layout::FORMAT_KEY, &later)
        .unwrap();
    harness.stop();
    let error = SledEngine::open(&harness.path(), CACHE_BYTES).err().unwrap();
    assert!(error.to_string().contains("unsupported format 3"), "{error}");
}

#[test]
fn writes_are_rejected_after_a_failed_write() {
    let harness = start_with_rows();
    let broken: Result<(), _> =
        harness.sled().guard.write_and_mark_dirty("writing", || panic!("simulated sled panic"));
    assert!(matches!(broken, Err(EngineError::Corrupt { .. })));
    let results = [
        harness.sled().apply(&[put_row_change("k", random_value(1, 1))], Lsn(999)),
        harness.sled().checkpoint(),
        harness.sled().create_keyspace(KeyspaceId(77)),
        harness.sled().drop_partition((KEYSPACE, PARTITION)),
    ];
    assert!(results.iter().all(|result| matches!(result, Err(EngineError::Failed { .. }))));
    assert!(harness.sled().get((KEYSPACE, PARTITION), &Key::from("007")).unwrap().is_some());
}

/// If the write of a page fails, the threads waiting for that page must get an error instead of
/// hanging.
///
/// sled does not wake all such threads by itself, so this relies on the watchdog. The scenario is
/// repeated because, without the watchdog, only about half of the runs hang.
#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn threads_waiting_on_failed_write_get_an_error() {
    for _ in 0..4 {
        read_and_write_until_syncs_fail();
    }
}

#[cfg(target_os = "linux")]
fn read_and_write_until_syncs_fail() {
    const ROWS: u64 = 20_000;
    const READERS: u64 = 6;
    let is_failure =
        |error: Option<&EngineError>| matches!(error, Some(EngineError::Failed { .. }));
    let key = |index: u64| format!("{:05}", index % ROWS);
    let harness = start_with_rows();
    let engine = Arc::new(harness.engine.unwrap());
    let write = |round: u64| {
        let rows = (round * 1_000..(round + 1) * 1_000)
            .map(|index| put_row_change(&key(index), random_value(index, 1024)));
        engine.apply(&rows.collect::<Vec<_>>(), Lsn(1_000 + round))
    };
    (0..ROWS / 1_000).for_each(|round| write(round).unwrap());
    let data_file = harness.dir.path().join("engine").join(layout::DATA_FILE);
    coterie_libc_overrides::testing::fail_syncs_of(data_file.canonicalize().unwrap());
    let (sender, results) = std::sync::mpsc::channel();
    for reader in 0..READERS {
        let engine = Arc::clone(&engine);
        let sender = sender.clone();
        // Each reader stops at its first error. Any further sled call would wake the stalled
        // threads and hide the hang that this test checks for.
        let read = move || {
            let mut keys = (reader..).map(|index| Key::from(key(index * 7_919).as_str()));
            let failure = keys.find_map(|key| engine.get((KEYSPACE, PARTITION), &key).err());
            sender.send(failure).unwrap();
        };
        std::thread::Builder::new().spawn(read).unwrap();
    }
    // sled syncs at the end of each segment, which about eight rounds fill.
    let failure = (ROWS..ROWS + 1_000).find_map(|round| write(round).err());
    assert!(is_failure(failure.as_ref()), "{failure:?}");
    for _ in 0..READERS {
        let failure = results.recv_timeout(Duration::from_secs(120)).expect("no reader may hang");
        assert!(is_failure(failure.as_ref()), "{failure:?}");
    }
}

#[test]
fn chunks_are_deleted_with_their_value() {
    let harness = start_with_rows();
    let engine = harness.sled();
    let chunks_after = |change: RowChange| {
        engine.apply(&[change], Lsn(600)).unwrap();
        stored_chunk_count(engine)
    };
    assert_eq!(chunks_after(put_row_change("k", random_value(1, THREE_CHUNK_VALUE_BYTES))), 3);
    assert_eq!(chunks_after(put_row_change("k", random_value(2, TWO_CHUNK_VALUE_BYTES))), 2);
    assert_eq!(chunks_after(put_row_change("k", random_value(3, 10))), 0);
    assert_eq!(chunks_after(put_row_change("k", random_value(4, TWO_CHUNK_VALUE_BYTES))), 2);
    assert_eq!(chunks_after(RowChange { value: None, ..put_row_change("k", Bytes::new()) }), 0);
}

#[test]
fn orphaned_chunks_are_deleted_on_overwrite_or_partition_drop() {
    let harness = start_with_rows();
    let trees = current_trees(harness.sled());
    let orphan = |key: &str| {
        let prefix = layout::chunk_prefix(&layout::row_key(PARTITION, &Key::from(key)));
        trees.chunks.insert(layout::chunk_key(&prefix, 1, 9), b"left by a crash").unwrap();
    };
    orphan("k");
    harness
        .sled()
        .apply(&[put_row_change("k", random_value(1, TWO_CHUNK_VALUE_BYTES))], Lsn(600))
        .unwrap();
    assert_eq!(stored_chunk_count(harness.sled()), 2);
    (0..10).for_each(|n| orphan(&format!("other-{n}")));
    harness.sled().drop_partition((KEYSPACE, PARTITION)).unwrap();
    reclaim_all(harness.sled());
    assert_eq!(stored_chunk_count(harness.sled()), 0);
}

#[test]
fn missing_chunk_is_reported_as_corruption() {
    let harness = start_with_rows();
    harness.sled().apply(&[put_row_change("k", random_value(1, 300_000))], Lsn(600)).unwrap();
    let trees = current_trees(harness.sled());
    trees.chunks.pop_max().unwrap();
    let error = harness.sled().get((KEYSPACE, PARTITION), &Key::from("k")).unwrap_err();
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn large_value_reads_are_atomic() {
    let harness = start_with_rows();
    let engine = harness.sled();
    let write = |n: u64| {
        engine.apply(&[put_row_change("k", random_value(n % 7, 260_000))], Lsn(600 + n)).unwrap()
    };
    write(0);
    let known: Vec<Bytes> = (0..7).map(|n| random_value(n, 260_000)).collect();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..100).for_each(write));
        while !writer.is_finished() {
            let stored = engine.get((KEYSPACE, PARTITION), &Key::from("k")).unwrap().unwrap();
            assert!(known.contains(&stored), "read a mix of two writes");
        }
    });
}

/// A checkpoint must run all of sled's queued cleanup tasks, even if there are very many.
///
/// sled reuses an empty segment only after it has run all cleanup tasks that were queued earlier,
/// and dropping a keyspace queues a large number of them.
#[test]
fn checkpoint_runs_sled_garbage_collection() {
    let harness = start_with_rows();
    let freed = Arc::new(AtomicBool::new(false));
    let sentinel = Arc::clone(&freed);
    let guard = ::sled::pin();
    (0..1_000_000).for_each(|_| guard.defer(|| ()));
    guard.defer(move || sentinel.store(true, Ordering::Release));
    drop(guard);
    // Retry, because concurrent tests can delay garbage collection.
    let is_freed = |_| {
        harness.sled().checkpoint().unwrap();
        freed.load(Ordering::Acquire)
    };
    assert!((0..40).any(is_freed));
}

#[test]
fn keyspace_size_is_tracked_and_survives_restart() {
    let mut harness = start_with_rows();
    let stored = |harness: &SledHarness| current_trees(harness.sled()).stored_bytes();
    let before = stored(&harness);
    assert!((500 * 100..500 * 120).contains(&before), "{before}");
    for bytes in [10, THREE_CHUNK_VALUE_BYTES, TWO_CHUNK_VALUE_BYTES] {
        harness.sled().apply(&[put_row_change("k", random_value(1, bytes))], Lsn(600)).unwrap();
        let growth = stored(&harness) - before;
        assert!(
            (bytes as u64..bytes as u64 + 200).contains(&growth),
            "size grew by {growth} for a value of {bytes} bytes"
        );
    }
    harness
        .sled()
        .apply(&[RowChange { value: None, ..put_row_change("k", Bytes::new()) }], Lsn(601))
        .unwrap();
    harness.sled().checkpoint().unwrap();
    harness.stop();
    harness.open().unwrap();
    assert_eq!(stored(&harness), before);
}

/// The extended check `churn` tests the effect on the file, which takes gigabytes of writes.
#[test]
fn cleaner_runs_only_if_the_file_grows_larger_than_its_rows_require() {
    let mut harness = start_with_rows();
    let engine = harness.sled();
    let trees = current_trees(engine);
    for (disk_mib, stored_mib, runs) in [(250, 100, false), (250, 1, false), (300, 1, true)] {
        engine.disk_bytes.store(disk_mib << 20, Ordering::Relaxed);
        trees.stored_bytes.store(stored_mib << 20, Ordering::Relaxed);
        engine.apply(&[put_row_change("k", random_value(1, 10))], Lsn(600)).unwrap();
        assert_eq!(engine.db.contains_key(b"").unwrap(), runs, "{stored_mib} of {disk_mib} MiB");
    }
    drop(trees);
    harness.stop();
    harness.open().unwrap();
}

#[test]
fn most_of_a_small_file_is_reusable_once_its_rows_are_gone() {
    assert_eq!(reusable_bytes(1 << 30, 100 << 20), (1024 - 2 * 100 - 64) << 20);
    assert_eq!(reusable_bytes(56 << 20, 12 << 20), 0);
    assert_eq!(reusable_bytes(56 << 20, 0), 32 << 20);
}

/// Regression test: with 16 MiB segments, a node stalled after a few gigabytes of writes.
#[test]
fn new_directory_uses_safe_segment_size() {
    let harness = SledHarness::start();
    assert!(harness.sled().db.context.segment_size < 1 << 24);
}
