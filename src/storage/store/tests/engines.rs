//! Tests of flushes to the on-disk engines, which use several threads.

use super::*;
use crate::engine_dir::EngineDir;
use crate::{EngineKind, StorageOptions};

/// The second round replaces cached rows, a chunked row, and rows that the engine has just deleted.
#[test]
fn flushed_rows_replace_older_ones_and_survive_reopening() {
    let large = "x".repeat(600 << 10);
    for kind in [EngineKind::Sled, EngineKind::Lsm] {
        let dir = tempfile::tempdir().unwrap();
        let options = StorageOptions { engine: Some(kind), ..StorageOptions::default() };
        let open = || Store::new(EngineDir::new(dir.path(), options).unwrap().open().unwrap());
        let expected = |round: u64, number: u64| {
            record(round, 1, Some(if number == round { large.as_str() } else { "small" }))
        };
        let check = |store: &Store, round: u64| {
            assert_eq!(store.applied_lsn(), Lsn(round));
            for number in 0..1500_u64 {
                let found = read_record(store, &number.to_string());
                assert!(found == Some(expected(round, number)), "{kind:?}, key {number}");
            }
        };
        let store = open().unwrap();
        for round in 1..=2 {
            store.drop_partition((KEYSPACE, PartitionId(0)), Moment(0));
            let rows =
                (0..1500_u64).map(|number| row(&number.to_string(), expected(round, number)));
            publish_rows(&store, round, &Vec::from_iter(rows));
            store.flush_and_checkpoint().unwrap();
            check(&store, round);
        }
        drop(store);
        check(&open().unwrap(), 2);
    }
}

#[test]
fn flush_after_a_drop_is_one_batch_at_any_size() {
    for kind in [EngineKind::Sled, EngineKind::Lsm] {
        let dir = tempfile::tempdir().unwrap();
        let options = StorageOptions { engine: Some(kind), ..StorageOptions::default() };
        let store =
            Store::new(EngineDir::new(dir.path(), options).unwrap().open().unwrap()).unwrap();
        for size in [20, 2000_u64] {
            let rows = (0..size).map(|number| row(&number.to_string(), record(size, 1, Some("v"))));
            let rows = Vec::from_iter(rows);
            publish_rows(&store, size, &rows);
            store.flush_and_checkpoint().unwrap();
            let location = (KEYSPACE, rows[0].0);
            store.drop_partition(location, Moment(0));
            publish_rows(&store, size + 1, &rows[..1]);
            store.freeze_memtable();
            assert_eq!(store.flush_batch(2).unwrap(), FlushProgress { rows: 1, done: true });
            assert_eq!(store.scan(location, None, 1 << 20).unwrap().rows.len(), 1, "{kind:?}");
        }
    }
}
