//! The choice of the engine, and migrations that fail or are cut off.

use tempfile::TempDir;

use super::*;
use crate::config::EngineKind::{Fjall, Sled};
use crate::storage::engine::conformance::{copy_dir, value_of};
use crate::types::KeyspaceId;

const KEYSPACE: KeyspaceId = KeyspaceId(u32::MAX);

fn folder(dir: &TempDir, engine: Option<EngineKind>) -> EngineFolder {
    EngineFolder::of(dir.path(), StorageOptions { engine, ..StorageOptions::default() }).unwrap()
}

/// Rows of several pages, in the first and the last partition; some are large.
fn rows() -> Vec<Change> {
    let change = |n: u64| Change {
        keyspace: KEYSPACE,
        partition: PartitionId(if n < 70 { 0 } else { u16::MAX }),
        key: Key::from(n.to_string()),
        value: Some(value_of(n, if n.is_multiple_of(40) { 200_000 } else { 100 })),
    };
    (0..100).map(change).collect()
}

fn filled(kind: EngineKind) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _) = folder(&dir, Some(kind)).open().unwrap();
    engine.create_keyspace(KEYSPACE).unwrap();
    engine.apply(&rows(), Lsn(77)).unwrap();
    engine.checkpoint().unwrap();
    dir
}

fn check_filled(dir: &TempDir, kind: EngineKind) {
    let folder = folder(dir, None);
    let (engine, quarantine) = folder.open().unwrap();
    assert_eq!((folder.kind(), quarantine, engine.applied_lsn()), (Some(kind), None, Lsn(77)));
    for Change { keyspace, partition, key, value } in rows() {
        assert!(engine.get((keyspace, partition), &key).unwrap() == value, "{key}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "another folder is left");
}

#[test]
fn a_directory_keeps_its_engine_and_refuses_the_other_one() {
    for (kind, other) in [(Sled, Fjall), (Fjall, Sled)] {
        let dir = filled(kind);
        let error = folder(&dir, Some(other)).open().err().unwrap().to_string();
        assert!(error.contains(&format!("engine migrate --to {}", word(&other))), "{error}");
        check_filled(&dir, kind);
    }
}

#[test]
fn a_migration_there_and_back_keeps_every_row() {
    let dir = filled(Sled);
    for (from, to) in [(Sled, Fjall), (Fjall, Sled)] {
        assert_eq!(folder(&dir, None).migrate((from, to), |_| {}).unwrap().rows, 100);
        check_filled(&dir, to);
    }
}

#[test]
fn a_crash_during_a_migration_leaves_one_engine_or_the_other() {
    let copy = filled(Fjall);
    for (name, is_old_one_gone, kind) in
        [("partial", false, Sled), ("migrated", false, Fjall), ("migrated", true, Fjall)]
    {
        let dir = filled(Sled);
        copy_dir(&copy.path().join(NAME), &dir.path().join(NAME).with_extension(name));
        if is_old_one_gone {
            fs::remove_dir_all(dir.path().join(NAME)).unwrap();
        }
        check_filled(&dir, kind);
    }
}

#[test]
fn a_damaged_engine_is_not_migrated() {
    let dir = filled(Fjall);
    let table = fs::read_dir(dir.path().join("engine/tables")).unwrap().next().unwrap().unwrap();
    let mut bytes = fs::read(table.path()).unwrap();
    bytes[300_000] ^= 1;
    fs::write(table.path(), bytes).unwrap();
    let error = folder(&dir, None).migrate((Fjall, Sled), |_| {}).unwrap_err();
    assert!(matches!(error, EngineError::Damaged { .. }), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the copy is left");
    assert_eq!(folder(&dir, None).kind(), Some(Fjall));
}
