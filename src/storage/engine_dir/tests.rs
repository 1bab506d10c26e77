//! Tests of engine selection and of failed or interrupted rewrites.

use coterie_core::types::{Key, KeyspaceId, Lsn, PartitionId};
use tempfile::TempDir;

use super::*;
use crate::EngineKind::{Lsm, Sled};
use crate::engine::conformance::{copy_dir, random_value};

const KEYSPACE: KeyspaceId = KeyspaceId(u32::MAX);

fn engine_dir(dir: &TempDir, engine: Option<EngineKind>) -> EngineDir {
    EngineDir::new(dir.path(), StorageOptions { engine, ..StorageOptions::default() }).unwrap()
}

/// Returns several pages of rows, some of them large, in adjacent and distant partitions.
fn sample_rows() -> Vec<RowChange> {
    let change = |n: u64| RowChange {
        keyspace: KEYSPACE,
        partition: PartitionId(if n < 270 { 0 } else { [1, 255, 256, u16::MAX][n as usize % 4] }),
        key: Key::from(n.to_string()),
        value: Some(random_value(n, if n.is_multiple_of(40) { 200_000 } else { 100 })),
    };
    (0..300).map(change).collect()
}

fn dir_with_sample_rows(kind: EngineKind) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let engine = engine_dir(&dir, Some(kind)).open().unwrap();
    engine.create_keyspace(KEYSPACE).unwrap();
    engine.apply(&sample_rows(), Lsn(77)).unwrap();
    engine.checkpoint().unwrap();
    dir
}

fn assert_contains_sample_rows(dir: &TempDir, kind: EngineKind) {
    let engine_dir = engine_dir(dir, None);
    let engine = engine_dir.open().unwrap();
    assert_eq!((engine_dir.detect_engine_kind(), engine.applied_lsn()), (Some(kind), Lsn(77)));
    for RowChange { keyspace, partition, key, value } in sample_rows() {
        assert!(engine.get((keyspace, partition), &key).unwrap() == value, "{key}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a leftover directory remains");
}

/// Opens the engine as a starting node does, and returns why a rewrite was abandoned.
fn rewrite(engine_dir: &EngineDir) -> Option<RewriteError> {
    engine_dir.rewrite_if_needed(engine_dir.open().unwrap()).unwrap().1
}

#[test]
fn round_trip_conversion_keeps_every_row() {
    let dir = dir_with_sample_rows(Sled);
    for (setting, expected) in [(Some(Lsm), Lsm), (None, Lsm), (Some(Sled), Sled)] {
        let error = rewrite(&engine_dir(&dir, setting));
        assert!(error.is_none(), "{error:?}");
        assert_contains_sample_rows(&dir, expected);
    }
}

#[test]
fn rewrite_is_skipped_once_after_repeated_interruptions() {
    let dir = dir_with_sample_rows(Sled);
    for _ in 0..MAX_ATTEMPTS {
        let interrupted = engine_dir(&dir, Some(Lsm));
        interrupted.write_copy(&*interrupted.open().unwrap(), Lsm).unwrap();
    }
    assert!(matches!(rewrite(&engine_dir(&dir, Some(Lsm))), Some(RewriteError::Interrupted)));
    assert_contains_sample_rows(&dir, Sled);
    assert!(rewrite(&engine_dir(&dir, Some(Lsm))).is_none());
    assert_contains_sample_rows(&dir, Lsm);
}

#[test]
fn compaction_needs_the_setting_and_space_to_reclaim() {
    let dir = dir_with_sample_rows(Sled);
    let mut engine_dir = engine_dir(&dir, None);
    let stats = |reusable_bytes| EngineStats {
        kind: Some(Sled),
        disk_bytes: 900,
        reusable_bytes,
        ..EngineStats::default()
    };
    assert_eq!(engine_dir.rewrite_target(&stats(800)), None);
    engine_dir.options.compact_engine = true;
    assert_eq!(engine_dir.rewrite_target(&stats(300)), None);
    assert_eq!(engine_dir.rewrite_target(&stats(400)), Some(Sled));
    fs::write(engine_dir.path.join(OVERHEAD_FILE), "400").unwrap();
    assert_eq!(engine_dir.rewrite_target(&stats(400)), None);
    assert_eq!(engine_dir.rewrite_target(&stats(800)), Some(Sled));
}

#[test]
fn space_estimate_allows_for_the_overhead_of_sled() {
    const RESERVE_BYTES: u64 = 1 << 60;
    let dir = dir_with_sample_rows(Lsm);
    let mut engine_dir = engine_dir(&dir, Some(Sled));
    engine_dir.options.disk_reserve_bytes = RESERVE_BYTES;
    let old_bytes = engine_dir.open().unwrap().stats().disk_bytes;
    let Some(RewriteError::NoSpace { needed_bytes, .. }) = rewrite(&engine_dir) else {
        panic!("the copy must not fit");
    };
    assert!(needed_bytes > RESERVE_BYTES + old_bytes, "{needed_bytes}");
    assert_contains_sample_rows(&dir, Lsm);
}

#[test]
fn symlinked_engine_directory_is_kept() {
    let elsewhere = dir_with_sample_rows(Sled);
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(elsewhere.path().join(DIR_NAME), dir.path().join(DIR_NAME)).unwrap();
    assert!(matches!(rewrite(&engine_dir(&dir, Some(Lsm))), Some(RewriteError::NotReplaceable)));
    assert_contains_sample_rows(&dir, Sled);
}

#[test]
fn crash_during_rewrite_leaves_old_or_new_engine() {
    let copy = dir_with_sample_rows(Lsm);
    for (name, is_old_engine_removed, kind) in [
        ("engine.partial", false, Sled),
        ("engine.complete", false, Lsm),
        ("engine.complete", true, Lsm),
    ] {
        let dir = dir_with_sample_rows(Sled);
        copy_dir(&copy.path().join(DIR_NAME), &dir.path().join(name));
        if is_old_engine_removed {
            fs::remove_dir_all(dir.path().join(DIR_NAME)).unwrap();
        }
        assert_contains_sample_rows(&dir, kind);
    }
}

#[test]
fn engine_that_has_lost_all_trees_is_salvaged_as_lsm() {
    let dir = dir_with_sample_rows(Lsm);
    let engine_dir = engine_dir(&dir, None);
    for tree in lsm::tree_subdirs(&engine_dir.path) {
        fs::remove_dir_all(tree).unwrap();
    }
    assert!(matches!(engine_dir.open(), Err(EngineError::Corrupt { .. })));
    for part in engine_dir.find_corrupt_parts().unwrap() {
        let salvaged = engine_dir.salvage(&part).unwrap();
        assert!(salvaged.lost.has_user_data());
        salvaged.install().unwrap();
    }
    assert_eq!(engine_dir.open().unwrap().stats().kind, Some(Lsm));
}

#[test]
fn corrupt_engine_is_not_converted() {
    let dir = dir_with_sample_rows(Lsm);
    let table =
        fs::read_dir(dir.path().join("engine/tree-15/tables")).unwrap().next().unwrap().unwrap();
    let mut bytes = fs::read(table.path()).unwrap();
    bytes[300_000] ^= 1;
    fs::write(table.path(), bytes).unwrap();
    let error = rewrite(&engine_dir(&dir, Some(Sled))).unwrap();
    assert!(matches!(error, RewriteError::Engine(EngineError::Corrupt { .. })), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the partial copy was not removed");
    assert_eq!(engine_dir(&dir, None).detect_engine_kind(), Some(Lsm));
}
