//! Tests of the cost of drops, and of their atomicity across crashes and corruption.

use std::ops::Range;

use super::*;
use crate::engine::conformance::all_rows;
use crate::engine::markers::Checkpoint;

const LOCATION: KeyspacePartition = (KEYSPACE, PARTITION);

/// The two ways to drop the rows in [`LOCATION`]. Both leave it writable.
const DROPS: [fn(&SledEngine); 2] = [
    |engine| engine.drop_partition(LOCATION).unwrap(),
    |engine| {
        engine.drop_keyspace(KEYSPACE).unwrap();
        engine.create_keyspace(KEYSPACE).unwrap();
    },
];

fn write_rows(engine: &SledEngine, numbers: Range<u64>) -> Vec<RowChange> {
    let rows =
        Vec::from_iter(numbers.map(|n| put_row_change(&format!("{n:05}"), random_value(n, 20))));
    engine.create_keyspace(KEYSPACE).unwrap();
    engine.apply(&rows, Lsn(1)).unwrap();
    rows
}

/// Returns the number of bytes that sled has ever written to its log.
fn log_bytes(engine: &SledEngine) -> u64 {
    engine.db.flush().unwrap();
    engine.db.context.pagecache.log.stable_offset() as u64 + 1
}

fn salvaged_rows(dir: &Path, checkpoint: &Checkpoint) -> Vec<RowChange> {
    let mut rows = Vec::new();
    let mut collect = |row| {
        rows.push(row);
        Ok(())
    };
    salvage(dir, checkpoint, &mut collect).unwrap();
    rows
}

#[test]
fn drop_and_refill_write_less_than_a_kilobyte_at_any_size() {
    for drop_rows in DROPS {
        for size in [30, 3000] {
            let harness = SledHarness::start();
            let engine = harness.sled();
            write_rows(engine, 0..size);
            let old = current_trees(engine);
            let before = log_bytes(engine);
            drop_rows(engine);
            let refill = write_rows(engine, 0..1);
            engine.checkpoint().unwrap();
            let written = log_bytes(engine) - before;
            println!("{written} bytes for {size} rows");
            assert!(written < 1000);
            assert_eq!(old.rows.len() as u64, size);
            assert_eq!(all_rows(engine), refill);
        }
    }
}

#[test]
fn reclaiming_is_bounded_and_resumes_after_a_crash() {
    for drop_rows in DROPS {
        let mut harness = start_with_rows();
        let engine = harness.sled();
        engine.apply(&[put_row_change("large", random_value(1, 600_000))], Lsn(501)).unwrap();
        drop_rows(engine);
        let before = engine.stats().stored_bytes.unwrap();
        engine.reclaim(usize::MAX).unwrap();
        let after = engine.stats().stored_bytes.unwrap();
        assert!((1..300_000).contains(&(before - after)), "{before} to {after} bytes");
        engine.db.flush().unwrap();
        harness.crash_and_reopen();
        assert_eq!(harness.sled().stats().stored_bytes.unwrap(), after);
        reclaim_all(harness.sled());
        assert_eq!(harness.sled().stats().stored_bytes, Some(0));
    }
}

/// Checkpoints the engine, as a node with little free space does after each slice of work. Returns
/// the size of the file, rounded up to whole segments.
fn checkpoint_and_measure(engine: &SledEngine) -> u64 {
    engine.checkpoint().unwrap();
    // sled frees no segment while an older call is running, even one of another test.
    let marker = GarbageMarker::enqueue();
    while !marker.collect() {
        std::thread::yield_now();
    }
    engine.stats().disk_bytes.next_multiple_of(layout::SEGMENT_BYTES as u64)
}

/// The deletion first grows the file, because sled moves the remaining pages out of a segment before
/// it frees the segment. The file may or may not shrink afterward, so its peak size is compared.
#[test]
fn space_of_dropped_partitions_is_reused() {
    let harness = start_with_rows();
    let engine = harness.sled();
    let value = random_value(1, 400_000);
    let write = |number: u16| {
        let row = put_row_change(&number.to_string(), value.clone());
        engine.apply(&[RowChange { partition: PartitionId(number % 16), ..row }], Lsn(1)).unwrap();
        checkpoint_and_measure(engine)
    };
    let filled = (0..320).map(write).max().unwrap();
    for partition in (0..16).step_by(2) {
        engine.drop_partition((KEYSPACE, PartitionId(partition))).unwrap();
    }
    let mut peak = filled;
    while engine.needs_reclaim() {
        engine.reclaim(8).unwrap();
        peak = peak.max(checkpoint_and_measure(engine));
    }
    assert!(peak <= filled + LOG_TAIL_BYTES, "the deletion grew {filled} to {peak} bytes");
    let refilled = (320..400).map(write).max().unwrap();
    assert!(refilled <= peak, "new rows grew the file from {peak} to {refilled} bytes");
}

#[test]
fn reclaiming_runs_concurrently_with_writes_to_the_same_trees() {
    let mut harness = SledHarness::start();
    let engine = harness.sled();
    let rows = write_rows(engine, 0..3000).into_iter();
    let adjacent = Vec::from_iter(rows.map(|row| RowChange { partition: PartitionId(6), ..row }));
    engine.drop_partition(LOCATION).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| reclaim_all(engine));
        engine.apply(&adjacent, Lsn(2)).unwrap();
    });
    engine.checkpoint().unwrap();
    harness.crash_and_reopen();
    assert!(all_rows(harness.sled()) == adjacent);
}

#[test]
fn repeated_drops_leave_no_trees_behind() {
    let harness = SledHarness::start();
    let engine = harness.sled();
    let initial_trees = engine.db.tree_names().len();
    let other = RowChange { partition: PartitionId(8), ..put_row_change("k", Bytes::new()) };
    for _ in 0..5 {
        write_rows(engine, 0..3);
        engine.drop_partition(LOCATION).unwrap();
    }
    // This partition must not move into the trees that the first one has abandoned.
    for _ in 0..2 {
        engine.drop_partition((KEYSPACE, other.partition)).unwrap();
        engine.apply(std::slice::from_ref(&other), Lsn(1)).unwrap();
    }
    reclaim_all(engine);
    assert_eq!(all_rows(engine), [other]);
    assert_eq!(engine.db.tree_names().len(), initial_trees + 4);
    engine.drop_keyspace(KEYSPACE).unwrap();
    reclaim_all(engine);
    assert_eq!(engine.db.tree_names().len(), initial_trees);
}

/// A crash leaves a prefix of sled's log. The step is smaller than any message in it.
#[test]
fn crash_at_any_point_leaves_the_rows_of_one_generation() {
    const STEP_BYTES: usize = 8;
    for drop_rows in DROPS {
        let mut harness = SledHarness::start();
        let engine = harness.sled();
        let mut states = vec![write_rows(engine, 0..20)];
        engine.checkpoint().unwrap();
        let checkpoint = engine.guard.last_checkpoint().unwrap();
        let start = log_bytes(engine);
        for key in [100, 200] {
            drop_rows(engine);
            engine.reclaim(5).unwrap();
            states.extend([Vec::new(), write_rows(engine, key..key + 1)]);
        }
        reclaim_all(engine);
        let end = log_bytes(engine);
        harness.stop();
        let path = harness.path().join(layout::DATA_FILE);
        let log = fs::read(&path).unwrap();
        let mut seen = Vec::new();
        for length in (start as usize..=end as usize).step_by(STEP_BYTES) {
            fs::write(&path, &log[..length]).unwrap();
            let file = fs::File::options().read(true).write(true).open(&path).unwrap();
            assert!(verify::verify(&file, 0, &checkpoint).is_ok(), "{length} bytes");
            let rows = salvaged_rows(&harness.path(), &checkpoint);
            if seen.last() != Some(&rows) {
                assert_copy_is_usable(&harness.path(), &rows);
                seen.push(rows);
            }
        }
        assert_eq!(seen, states);
    }
}

fn assert_copy_is_usable(dir: &Path, rows: &[RowChange]) {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(dir, copy.path());
    let engine = SledEngine::open(copy.path(), CACHE_BYTES).unwrap();
    let added = write_rows(&engine, 300..301);
    reclaim_all(&engine);
    assert_eq!(all_rows(&engine), [rows, &added].concat());
}

#[test]
fn salvage_skips_dropped_rows_if_either_record_of_the_drop_is_lost() {
    for drop_rows in DROPS {
        let harness = start_with_rows();
        let engine = harness.sled();
        drop_rows(engine);
        let refill = write_rows(engine, 0..2);
        engine.checkpoint().unwrap();
        assert_eq!(salvaged_rows(&harness.path(), &Checkpoint::default()), refill);
        engine.drops.clear().unwrap();
        engine.db.flush().unwrap();
        let checkpoint = engine.guard.last_checkpoint().unwrap();
        assert_eq!(salvaged_rows(&harness.path(), &checkpoint), refill);
    }
}
