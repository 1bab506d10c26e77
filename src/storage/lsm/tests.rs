//! Tests specific to the LSM engine, in addition to the shared conformance suite.
#![allow(clippy::disallowed_methods, reason = "the compaction thread uses the real clock")]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coterie_core::types::PartitionId;
use tempfile::TempDir;

use super::*;
use crate::engine::conformance::{
    Harness, conformance_tests, copy_dir, random_value, try_scan_all,
};

const MIB: u64 = 1 << 20;
const MAIN_PARTITION: KeyspacePartition = (KeyspaceId(5), PartitionId(7));
const OTHER_KEYSPACE_PARTITION: KeyspacePartition = (KeyspaceId(6), PartitionId(7));

struct LsmHarness {
    engine: Option<LsmEngine>,
    dir: TempDir,
    reserve_bytes: u64,
}

impl LsmHarness {
    fn with_reserve_bytes(reserve_bytes: u64) -> Self {
        let mut harness =
            LsmHarness { engine: None, dir: tempfile::tempdir().unwrap(), reserve_bytes };
        harness.reopen().unwrap();
        harness
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("engine")
    }

    fn lsm(&self) -> &LsmEngine {
        self.engine.as_ref().unwrap()
    }

    fn reopen(&mut self) -> Result<(), EngineError> {
        self.engine = None;
        let engine_cache_bytes = 8 * MIB;
        let disk_reserve_bytes = self.reserve_bytes;
        let options =
            StorageOptions { engine_cache_bytes, disk_reserve_bytes, ..Default::default() };
        self.engine = Some(LsmEngine::open(&self.path(), &options)?);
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

    /// Returns the total size of the table files, as reported by the file system.
    fn bytes_on_disk(&self) -> u64 {
        let tables = fs::read_dir(self.path().join("tables")).unwrap();
        tables.filter_map(|table| table.ok()?.metadata().ok()).map(|table| table.len()).sum()
    }
}

impl Harness for LsmHarness {
    fn start() -> Self {
        LsmHarness::with_reserve_bytes(0)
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
    (0..100).for_each(|_| engine.tree.guard.record_read_latency(Duration::from_secs(1)));
    assert_eq!(
        [0, 1].map(|row| engine.lookup_may_block(MAIN_PARTITION, &numbered_key(row))),
        [false, true]
    );
}

#[test]
fn space_is_reclaimed_after_keyspace_drop_and_crash() {
    // With a disk reserve of `u64::MAX`, there is never enough free space to compact. The dropped
    // rows therefore stay on disk until the engine is reopened with a reserve of 0.
    let mut harness = LsmHarness::with_reserve_bytes(u64::MAX);
    harness.write_and_checkpoint(MAIN_PARTITION, 100, Some(10_000));
    harness.write_and_checkpoint(OTHER_KEYSPACE_PARTITION, 1000, Some(10_000));
    harness.lsm().drop_keyspace(OTHER_KEYSPACE_PARTITION.0).unwrap();
    harness.reserve_bytes = 0;
    harness.crash_and_reopen();
    harness.write_and_checkpoint(OTHER_KEYSPACE_PARTITION, 1, Some(7));
    wait_until("the files have shrunk", || harness.bytes_on_disk() < 1_500_000);
    assert_eq!(
        (harness.value_lengths(MAIN_PARTITION), harness.value_lengths(OTHER_KEYSPACE_PARTITION)),
        (vec![10_000; 100], vec![7])
    );
}

#[test]
fn garbage_estimate_excludes_new_rows_and_survives_crash() {
    let mut harness = LsmHarness::with_reserve_bytes(u64::MAX);
    let garbage = |harness: &LsmHarness| harness.lsm().tree.garbage.lock().bytes;
    harness.write_and_checkpoint(MAIN_PARTITION, 1000, Some(10_000));
    harness.write_and_checkpoint(OTHER_KEYSPACE_PARTITION, 1000, Some(10_000));
    assert_eq!(garbage(&harness), 0);
    harness.write_and_checkpoint(MAIN_PARTITION, 900, None);
    harness.crash_and_reopen();
    assert!((9_000_000..9_300_000).contains(&garbage(&harness)), "{}", garbage(&harness));
    harness.reserve_bytes = 0;
    harness.crash_and_reopen();
    let persisted =
        || harness.lsm().tree.lsm.get(layout::GARBAGE_KEY, LATEST_SEQNO).unwrap().unwrap();
    wait_until("the estimate is persisted as zero", || persisted()[..] == [0; 8]);
    assert!(harness.bytes_on_disk() < 11_500_000);
}

#[test]
fn read_does_not_wait_for_compaction_lock() {
    let harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 10, Some(3));
    let _guard = harness.lsm().tree.lsm.get_version_history_lock();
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
        let flusher = scope.spawn(|| {
            while engine.stats().compactions < 3 {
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

/// Opens a tree without a compaction thread, so that the test controls all compactions.
fn open_tree_without_compaction_thread(dir: &TempDir) -> (Arc<LsmTree>, Compactor) {
    let tree = Arc::new(LsmTree::open(dir.path(), MIB).unwrap().0);
    let options = StorageOptions { disk_reserve_bytes: 0, ..Default::default() };
    (Arc::clone(&tree), Compactor::new(tree, &options))
}

/// Overwrites one of ten keys, chosen by `round`, with the number `round`, and flushes the
/// memtable. Each call adds a table to level 0.
fn write_and_flush(tree: &LsmTree, round: u64) {
    tree.put_meta(&[(round % 10) as u8], round);
    tree.put_meta(layout::APPLIED_KEY, round);
    tree.flush().unwrap();
}

/// Level 0 must keep being compacted while a long full compaction runs. This is a regression test:
/// once 64 checkpoints had each added a table to level 0, writes used to be rejected until the full
/// compaction finished.
#[test]
fn level_0_is_compacted_during_full_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let (tree, compactor) = open_tree_without_compaction_thread(&dir);
    let long_compaction = || {
        (0..40).for_each(|round| write_and_flush(&tree, round));
        wait_until("level 0 is compacted", || tree.lsm.l0_run_count() < 32);
        Ok(())
    };
    compactor.compact_l0_during(long_compaction).unwrap();
    assert_eq!(tree.lsm.level_table_count(1), Some(1));
    compactor.compact_all().unwrap();
    assert_eq!((tree.lsm.table_count(), tree.lsm.level_table_count(6)), (1, Some(1)));
}

#[test]
fn full_compaction_never_shadows_newer_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (tree, compactor) = open_tree_without_compaction_thread(&dir);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..150 {
                write_and_flush(&tree, round);
                for written in round.saturating_sub(9)..=round {
                    let found = tree.view.read().get(&[(written % 10) as u8]).unwrap();
                    assert_eq!(found.as_deref(), Some(&written.to_be_bytes()[..]), "round {round}");
                }
            }
        });
        while !writer.is_finished() {
            compactor.compact_all().unwrap();
        }
    });
}

#[test]
fn compaction_waits_for_disk_space_and_reports_shortfall() {
    let harness = LsmHarness::with_reserve_bytes(u64::MAX);
    (0..5).for_each(|_| harness.write_and_checkpoint(MAIN_PARTITION, 500, Some(10_000)));
    wait_until("a shortfall is reported", || {
        harness.lsm().stats().compaction_shortfall_bytes > 4 * MIB
    });
    assert_eq!(
        (harness.lsm().stats().compactions, harness.value_lengths(MAIN_PARTITION).len()),
        (0, 500)
    );
}

/// If compaction cannot run, flushes must fail with an error before level 0 has more than 255
/// sorted runs. The manifest stores the number of runs in one byte, so more runs would corrupt it.
#[test]
fn too_many_level_0_runs_cause_error_not_corruption() {
    let mut harness = LsmHarness::with_reserve_bytes(u64::MAX);
    harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
    let flush = |lsn| harness.lsm().apply(&[], Lsn(lsn)).and_then(|()| harness.lsm().checkpoint());
    let error = (2..300).find_map(|lsn| flush(lsn).err()).expect("a flush must eventually fail");
    assert!(error.to_string().contains("not enough disk space to compact"), "{error}");
    harness.reserve_bytes = 0;
    harness.crash_and_reopen();
    wait_until("level 0 is compacted", || harness.lsm().tree.lsm.l0_run_count() <= 1);
    harness.write_and_checkpoint(MAIN_PARTITION, 2, Some(1));
}

#[test]
fn large_rows_are_split_and_leave_no_chunks_behind() {
    const CHUNK: usize = layout::CHUNK_BYTES;
    // The key range of the last partition is next to that of the chunks.
    let location = (KeyspaceId(5), PartitionId(u16::MAX));
    let entry_sizes = |harness: &LsmHarness| -> Vec<usize> {
        let entries = harness.lsm().tree.lsm.range(1_u64.to_be_bytes().., LATEST_SEQNO, None);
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
    harness.write_and_checkpoint(location, 1, None);
    assert!(harness.lsm().delete_partition(location, 10).unwrap());
    assert!(entry_sizes(&harness).is_empty());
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

#[test]
fn rows_written_during_partition_delete_are_deleted() {
    let harness = LsmHarness::start();
    harness.write_and_checkpoint(MAIN_PARTITION, 10, Some(1));
    assert!(!harness.lsm().delete_partition(MAIN_PARTITION, 5).unwrap());
    harness.write_and_checkpoint(MAIN_PARTITION, 2, Some(1));
    while !harness.lsm().delete_partition(MAIN_PARTITION, 5).unwrap() {}
    assert_eq!(harness.value_lengths(MAIN_PARTITION), [0; 0]);
}

/// Opening the engine must fail after a bit flip in any byte of the manifest. Without Coterie's own
/// checksum check, the `lsm-tree` crate would accept many such corrupt manifests. It would then
/// delete every table that the manifest does not list.
#[test]
fn every_corrupt_manifest_byte_is_detected() {
    let mut harness = LsmHarness::with_reserve_bytes(u64::MAX);
    (1..4).for_each(|rows| harness.write_and_checkpoint(MAIN_PARTITION, rows, Some(1)));
    harness.engine = None;
    let paths = fs::read_dir(harness.path()).unwrap().map(|entry| entry.unwrap().path());
    let is_manifest = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with('v');
    let [manifest] = &paths.filter(is_manifest).collect::<Vec<PathBuf>>()[..] else {
        panic!("expected exactly one manifest")
    };
    let intact = fs::read(manifest).unwrap();
    for offset in 0..intact.len() {
        let mut corrupt = intact.clone();
        corrupt[offset] ^= 1;
        fs::write(manifest, corrupt).unwrap();
        assert!(matches!(harness.reopen(), Err(EngineError::Corrupt { .. })), "byte {offset}");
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
    for table in fs::read_dir(harness.path().join(manifest::TABLES_DIR)).unwrap() {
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
    fs::remove_file(harness.path().join(manifest::CURRENT_FILE)).unwrap();
    for _ in 0..2 {
        assert!(matches!(harness.reopen(), Err(EngineError::Corrupt { .. })));
    }
    assert_eq!(harness.bytes_on_disk(), before);
}

#[test]
fn rolled_back_files_are_reported_as_corruption() {
    let mut harness = LsmHarness::with_reserve_bytes(u64::MAX);
    harness.write_and_checkpoint(MAIN_PARTITION, 1, Some(1));
    let earlier = tempfile::tempdir().unwrap();
    copy_dir(&harness.path(), earlier.path());
    fs::remove_file(earlier.path().join("checkpoint-mark")).unwrap();
    fs::remove_file(earlier.path().join("checkpoint-mark.copy")).unwrap();
    harness.write_and_checkpoint(MAIN_PARTITION, 2, Some(1));
    harness.engine = None;
    copy_dir(earlier.path(), &harness.path());
    let error = harness.reopen().unwrap_err().to_string();
    assert!(error.contains("up to LSN 1, but its last checkpoint covered LSN 2"), "{error}");
}

#[test]
fn newer_format_is_rejected_but_not_reported_as_corruption() {
    let mut harness = LsmHarness::start();
    harness.lsm().tree.put_meta(layout::FORMAT_KEY, layout::FORMAT + 1);
    harness.lsm().checkpoint().unwrap();
    let error = harness.reopen().unwrap_err();
    assert!(matches!(error, EngineError::Failed { .. }), "{error}");
    assert!(error.to_string().contains("unsupported format 2"), "{error}");
}

/// Every block of the table is valid, so only the checksum of the file reveals the fault.
#[test]
fn compaction_does_not_hide_a_stale_block() {
    use lsm_tree::coding::Decode;
    use lsm_tree::table::block::Header;

    let dir = tempfile::tempdir().unwrap();
    let (tree, compactor) = open_tree_without_compaction_thread(&dir);
    [0, 10, 20].into_iter().for_each(|round| write_and_flush(&tree, round));
    let mut tables = manifest::read_tables(dir.path()).unwrap();
    tables.sort_by_key(|table| table.id);
    let stale = fs::read(&tables[1].path).unwrap();
    let header = Header::decode_from(&mut &stale[..]).unwrap();
    let block = ..Header::serialized_len() + header.data_length as usize;
    let mut bytes = fs::read(&tables[2].path).unwrap();
    bytes[block].copy_from_slice(&stale[block]);
    fs::write(&tables[2].path, bytes).unwrap();
    assert_eq!(tree.view.read().get(&[0]).unwrap().as_deref(), Some(&10_u64.to_be_bytes()[..]));
    assert!(matches!(compactor.compact_all(), Err(EngineError::Corrupt { .. })));
    assert_eq!(tree.lsm.table_count(), 3);
}
