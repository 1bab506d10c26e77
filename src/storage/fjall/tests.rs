//! Tests for this engine alone; the conformance suite is shared with the others.
#![allow(clippy::disallowed_methods, reason = "the thread that merges lives by the real clock")]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::*;
use crate::storage::engine::conformance::{
    Harness, conformance_tests, copy_dir, try_scan_all, value_of,
};
use crate::types::PartitionId;

const MIB: u64 = 1 << 20;
const KEPT: Place = (KeyspaceId(5), PartitionId(7));
const OTHER: Place = (KeyspaceId(6), PartitionId(7));

struct Files {
    engine: Option<FjallEngine>,
    dir: TempDir,
    reserve_bytes: u64,
}

impl Files {
    fn with_reserve_bytes(reserve_bytes: u64) -> Self {
        let mut files = Files { engine: None, dir: tempfile::tempdir().unwrap(), reserve_bytes };
        files.reopen().unwrap();
        files
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("engine")
    }

    fn fjall(&self) -> &FjallEngine {
        self.engine.as_ref().unwrap()
    }

    fn reopen(&mut self) -> Result<(), EngineError> {
        self.engine = None;
        let engine_cache_bytes = 8 * MIB;
        let disk_reserve_bytes = self.reserve_bytes;
        let options =
            StorageOptions { engine_cache_bytes, disk_reserve_bytes, ..Default::default() };
        self.engine = Some(FjallEngine::open(&self.path(), &options)?);
        Ok(())
    }

    /// Gives so many rows values of a size, or removes them, and makes a checkpoint.
    fn write(&self, (keyspace, partition): Place, rows: usize, bytes: Option<usize>) {
        let engine = self.fjall();
        let value = bytes.map(|bytes| value_of(1, bytes));
        let change = |n| Change { keyspace, partition, key: key(n), value: value.clone() };
        engine.create_keyspace(keyspace).unwrap();
        let batch: Vec<Change> = (0..rows).map(change).collect();
        engine.apply(&batch, Lsn(engine.applied_lsn().0 + 1)).unwrap();
        engine.checkpoint().unwrap();
    }

    fn lengths(&self, place: Place) -> Vec<usize> {
        try_scan_all(self.fjall(), place).unwrap().iter().map(|(_, value)| value.len()).collect()
    }

    /// Bytes of the tables' files, as the file system sees them.
    fn bytes_on_disk(&self) -> u64 {
        let tables = fs::read_dir(self.path().join("tables")).unwrap();
        tables.filter_map(|table| table.ok()?.metadata().ok()).map(|table| table.len()).sum()
    }
}

impl Harness for Files {
    fn start() -> Self {
        Files::with_reserve_bytes(0)
    }

    fn engine(&self) -> &dyn Engine {
        self.fjall()
    }

    /// Closing writes nothing and breaks off a merge, as `kill -9` does.
    fn crash(&mut self) {
        self.reopen().unwrap();
    }
}

conformance_tests!(Files);

fn key(number: usize) -> Key {
    Key::from(format!("{number:05}"))
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(120), "never true: {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

#[test]
fn room_comes_back_after_deletes_and_after_smaller_values() {
    for (bytes, left) in [(None, 100), (Some(10), 1000)] {
        let files = Files::start();
        files.write(KEPT, 1000, Some(10_000));
        assert!(files.bytes_on_disk() > 10_000_000);
        files.write(KEPT, 900, bytes);
        wait_until("the files have shrunk", || files.bytes_on_disk() < 1_500_000);
        assert_eq!(files.lengths(KEPT).len(), left);
    }
}

/// With so much garbage, the files are 1.5 times the data once keys and tombstones are counted.
#[test]
fn room_comes_back_when_less_than_a_quarter_is_deleted() {
    let files = Files::start();
    files.write(KEPT, 1000, Some(20_000));
    files.write(KEPT, 230, None);
    wait_until("the files have shrunk", || files.bytes_on_disk() < 16_000_000);
}

#[test]
fn a_cached_row_is_read_at_once_while_others_wait_for_the_disk() {
    let files = Files::start();
    let engine = files.fjall();
    files.write(KEPT, 2, Some(3));
    (0..3).for_each(|_| assert!(engine.get(KEPT, &key(0)).unwrap().is_some()));
    assert_eq!((engine.stats().cache_hits, engine.stats().cache_misses), (2, 1));
    (0..100).for_each(|_| engine.tree.guard.note_read(Duration::from_secs(1)));
    assert_eq!([0, 1].map(|row| engine.may_wait(KEPT, &key(row))), [false, true]);
}

#[test]
fn room_comes_back_after_a_drop_even_if_a_crash_follows() {
    let mut files = Files::with_reserve_bytes(u64::MAX);
    files.write(KEPT, 100, Some(10_000));
    files.write(OTHER, 1000, Some(10_000));
    files.fjall().drop_keyspace(OTHER.0).unwrap();
    files.reserve_bytes = 0;
    files.crash();
    files.write(OTHER, 1, Some(7));
    wait_until("the files have shrunk", || files.bytes_on_disk() < 1_500_000);
    assert_eq!((files.lengths(KEPT), files.lengths(OTHER)), (vec![10_000; 100], vec![7]));
}

#[test]
fn new_rows_are_no_garbage_and_the_estimate_outlives_a_crash() {
    let mut files = Files::with_reserve_bytes(u64::MAX);
    let garbage = |files: &Files| files.fjall().tree.garbage.lock().bytes;
    files.write(KEPT, 1000, Some(10_000));
    files.write(OTHER, 1000, Some(10_000));
    assert_eq!(garbage(&files), 0);
    files.write(KEPT, 900, None);
    files.crash();
    assert!((9_000_000..9_300_000).contains(&garbage(&files)), "{}", garbage(&files));
    files.reserve_bytes = 0;
    files.crash();
    let noted = || files.fjall().tree.lsm.get(layout::GARBAGE_KEY, NEWEST).unwrap().unwrap();
    wait_until("the estimate is written anew", || noted()[..] == [0; 8]);
    assert!(files.bytes_on_disk() < 11_500_000);
}

#[test]
fn a_read_does_not_wait_for_the_lock_that_a_merge_holds() {
    let files = Files::start();
    files.write(KEPT, 10, Some(3));
    let _held = files.fjall().tree.lsm.get_version_history_lock();
    assert_eq!(files.fjall().get(KEPT, &key(4)).unwrap(), Some(value_of(1, 3)));
    assert!(files.fjall().stats().disk_bytes > 0);
}

#[test]
fn a_row_is_read_as_last_written_while_tables_are_flushed_and_merged() {
    let files = Files::start();
    let engine = files.fjall();
    let (keyspace, partition) = KEPT;
    files.write(KEPT, 100, Some(1));
    std::thread::scope(|scope| {
        let flusher = scope.spawn(|| {
            while engine.stats().merges < 3 {
                engine.checkpoint().unwrap();
            }
        });
        let mut last = BTreeMap::new();
        for turn in (0..).take_while(|_| !flusher.is_finished()) {
            let value = (turn % 7 > 0).then(|| Bytes::from(turn.to_string()));
            last.insert(turn % 100, value.clone());
            let change = Change { keyspace, partition, key: key(turn % 100), value };
            engine.apply(&[change], Lsn(1)).unwrap();
            for row in [turn % 100, (turn / 3) % 100] {
                assert_eq!(engine.get(KEPT, &key(row)).unwrap(), last[&row], "turn {turn}");
            }
        }
    });
}

/// A tree whose merges are all begun by the test.
fn tree_without_thread(dir: &TempDir) -> (Arc<Tree>, Merger) {
    let tree = Arc::new(Tree::open(dir.path(), MIB).unwrap().0);
    let options = StorageOptions { disk_reserve_bytes: 0, ..Default::default() };
    (Arc::clone(&tree), Merger::new(tree, &options))
}

/// Writes the number of a turn into one of ten rows, and flushes it.
fn flush_turn(tree: &Tree, turn: u64) {
    tree.put_number(&[(turn % 10) as u8], turn);
    tree.put_number(layout::APPLIED_KEY, turn);
    tree.flush().unwrap();
}

/// Writes used to be refused after 64 checkpoints, until the full merge had ended.
#[test]
fn new_tables_are_merged_while_a_full_merge_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let (tree, merger) = tree_without_thread(&dir);
    let long_merge = || {
        (0..40).for_each(|turn| flush_turn(&tree, turn));
        wait_until("new tables are merged", || tree.lsm.l0_run_count() < 32);
        Ok(())
    };
    merger.merge_new_tables_beside(long_merge).unwrap();
    assert_eq!(tree.lsm.level_table_count(1), Some(1));
    merger.merge_all().unwrap();
    assert_eq!((tree.lsm.table_count(), tree.lsm.level_table_count(6)), (1, Some(1)));
}

#[test]
fn full_merges_put_no_old_row_above_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let (tree, merger) = tree_without_thread(&dir);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for turn in 0..150 {
                flush_turn(&tree, turn);
                for written in turn.saturating_sub(9)..=turn {
                    let found = tree.view.read().get(&[(written % 10) as u8]).unwrap();
                    assert_eq!(found.as_deref(), Some(&written.to_be_bytes()[..]), "turn {turn}");
                }
            }
        });
        while !writer.is_finished() {
            merger.merge_all().unwrap();
        }
    });
}

#[test]
fn no_merge_begins_without_room_and_the_lack_is_told() {
    let files = Files::with_reserve_bytes(u64::MAX);
    (0..5).for_each(|_| files.write(KEPT, 500, Some(10_000)));
    wait_until("room is lacking", || files.fjall().stats().room_lacking_bytes > 4 * MIB);
    assert_eq!((files.fjall().stats().merges, files.lengths(KEPT).len()), (0, 500));
}

/// One more run than the list of tables can count would ruin the list.
#[test]
fn tables_that_are_never_merged_end_in_an_error_and_not_in_damage() {
    let mut files = Files::with_reserve_bytes(u64::MAX);
    files.write(KEPT, 1, Some(1));
    let flush = |lsn| files.fjall().apply(&[], Lsn(lsn)).and_then(|()| files.fjall().checkpoint());
    let error = (2..300).find_map(|lsn| flush(lsn).err()).expect("an error");
    assert!(error.to_string().contains("no room to merge"), "{error}");
    files.reserve_bytes = 0;
    files.crash();
    wait_until("they are merged", || files.fjall().tree.lsm.l0_run_count() <= 1);
    files.write(KEPT, 2, Some(1));
}

#[test]
fn a_page_of_large_values_ends_early() {
    let files = Files::start();
    files.write(KEPT, 6, Some(MIB as usize));
    assert_eq!(files.fjall().scan(KEPT, None, 100).unwrap().reached, Some(key(3)));
}

#[test]
fn rows_that_come_while_their_partition_is_deleted_go_with_it() {
    let files = Files::start();
    files.write(KEPT, 10, Some(1));
    assert!(!files.fjall().delete_partition(KEPT, 5).unwrap());
    files.write(KEPT, 2, Some(1));
    while !files.fjall().delete_partition(KEPT, 5).unwrap() {}
    assert_eq!(files.lengths(KEPT), [0; 0]);
}

/// The library itself would open many of these lists, and delete tables.
#[test]
fn every_flipped_byte_in_the_list_of_tables_is_damage() {
    let mut files = Files::with_reserve_bytes(u64::MAX);
    (1..4).for_each(|rows| files.write(KEPT, rows, Some(1)));
    files.engine = None;
    let paths = fs::read_dir(files.path()).unwrap().map(|entry| entry.unwrap().path());
    let is_list = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with('v');
    let [list] = &paths.filter(is_list).collect::<Vec<PathBuf>>()[..] else { panic!("one list") };
    let sound = fs::read(list).unwrap();
    for at in 0..sound.len() {
        let mut damaged = sound.clone();
        damaged[at] ^= 1;
        fs::write(list, damaged).unwrap();
        assert!(matches!(files.reopen(), Err(EngineError::Damaged { .. })), "byte {at}");
    }
    fs::write(list, sound).unwrap();
    files.reopen().unwrap();
    assert_eq!(files.lengths(KEPT).len(), 3);
}

#[test]
fn tables_without_their_list_are_damage_and_stay() {
    let mut files = Files::start();
    files.write(KEPT, 10, Some(1000));
    files.engine = None;
    let before = files.bytes_on_disk();
    fs::remove_file(files.path().join(tree::CURRENT_FILE)).unwrap();
    for _ in 0..2 {
        assert!(matches!(files.reopen(), Err(EngineError::Damaged { .. })));
    }
    assert_eq!(files.bytes_on_disk(), before);
}

#[test]
fn an_earlier_state_of_the_files_is_damage() {
    let mut files = Files::with_reserve_bytes(u64::MAX);
    files.write(KEPT, 1, Some(1));
    let earlier = tempfile::tempdir().unwrap();
    copy_dir(&files.path(), earlier.path());
    fs::remove_file(earlier.path().join("checkpoint-mark")).unwrap();
    files.write(KEPT, 2, Some(1));
    files.engine = None;
    copy_dir(earlier.path(), &files.path());
    let error = files.reopen().unwrap_err().to_string();
    assert!(error.contains("up to LSN 1, but 2 had been made durable"), "{error}");
}

#[test]
fn a_later_format_is_refused_and_is_no_damage() {
    let mut files = Files::start();
    files.fjall().tree.put_number(layout::FORMAT_KEY, layout::FORMAT + 1);
    files.fjall().checkpoint().unwrap();
    let error = files.reopen().unwrap_err();
    assert!(matches!(error, EngineError::Failed { .. }), "{error}");
    assert!(error.to_string().contains("format 2 is unknown"), "{error}");
}
