//! Tests of engine selection and of failed or interrupted migrations.

use coterie_core::types::KeyspaceId;
use tempfile::TempDir;

use super::*;
use crate::EngineKind::{Lsm, Sled};
use crate::engine::conformance::{copy_dir, random_value};

const KEYSPACE: KeyspaceId = KeyspaceId(u32::MAX);

fn engine_dir(dir: &TempDir, engine: Option<EngineKind>) -> EngineDir {
    EngineDir::new(dir.path(), StorageOptions { engine, ..StorageOptions::default() }).unwrap()
}

/// Returns several pages of rows, some of them large, in the first and last partitions.
fn sample_rows() -> Vec<RowChange> {
    let change = |n: u64| RowChange {
        keyspace: KEYSPACE,
        partition: PartitionId(if n < 70 { 0 } else { u16::MAX }),
        key: Key::from(n.to_string()),
        value: Some(random_value(n, if n.is_multiple_of(40) { 200_000 } else { 100 })),
    };
    (0..100).map(change).collect()
}

fn dir_with_sample_rows(kind: EngineKind) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _) = engine_dir(&dir, Some(kind)).open().unwrap();
    engine.create_keyspace(KEYSPACE).unwrap();
    engine.apply(&sample_rows(), Lsn(77)).unwrap();
    engine.checkpoint().unwrap();
    dir
}

fn assert_contains_sample_rows(dir: &TempDir, kind: EngineKind) {
    let engine_dir = engine_dir(dir, None);
    let (engine, quarantine) = engine_dir.open().unwrap();
    assert_eq!(
        (engine_dir.detect_engine_kind(), quarantine, engine.applied_lsn()),
        (Some(kind), None, Lsn(77))
    );
    for RowChange { keyspace, partition, key, value } in sample_rows() {
        assert!(engine.get((keyspace, partition), &key).unwrap() == value, "{key}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a leftover directory remains");
}

#[test]
fn opening_with_different_engine_is_rejected() {
    for (kind, other) in [(Sled, Lsm), (Lsm, Sled)] {
        let dir = dir_with_sample_rows(kind);
        let error = engine_dir(&dir, Some(other)).open().err().unwrap().to_string();
        assert!(error.contains(&format!("engine migrate --to {other}")), "{error}");
        assert_contains_sample_rows(&dir, kind);
    }
}

#[test]
fn round_trip_migration_keeps_every_row() {
    let dir = dir_with_sample_rows(Sled);
    for (from, to) in [(Sled, Lsm), (Lsm, Sled)] {
        assert_eq!(engine_dir(&dir, None).migrate(from, to, |_| {}).unwrap().rows, 100);
        assert_contains_sample_rows(&dir, to);
    }
}

#[test]
fn crash_during_migration_leaves_old_or_new_engine() {
    let copy = dir_with_sample_rows(Lsm);
    for (name, is_old_engine_removed, kind) in
        [("partial", false, Sled), ("migrated", false, Lsm), ("migrated", true, Lsm)]
    {
        let dir = dir_with_sample_rows(Sled);
        copy_dir(&copy.path().join(DIR_NAME), &dir.path().join(DIR_NAME).with_extension(name));
        if is_old_engine_removed {
            fs::remove_dir_all(dir.path().join(DIR_NAME)).unwrap();
        }
        assert_contains_sample_rows(&dir, kind);
    }
}

#[test]
fn corrupt_engine_is_not_migrated() {
    let dir = dir_with_sample_rows(Lsm);
    let table = fs::read_dir(dir.path().join("engine/tables")).unwrap().next().unwrap().unwrap();
    let mut bytes = fs::read(table.path()).unwrap();
    bytes[300_000] ^= 1;
    fs::write(table.path(), bytes).unwrap();
    let error = engine_dir(&dir, None).migrate(Lsm, Sled, |_| {}).unwrap_err();
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the partial copy was not removed");
    assert_eq!(engine_dir(&dir, None).detect_engine_kind(), Some(Lsm));
}
