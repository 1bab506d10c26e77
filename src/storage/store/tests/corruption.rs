//! Tests that corrupt engine files cost only the rows that were hit, and that every loss is reported.

use std::fs::{self, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::EngineKind;
use crate::StorageOptions;
use crate::engine::conformance::{copy_dir, random_value, test_seed};
use crate::engine::for_each_row;
use crate::engine_dir::EngineDir;
use crate::partition_set::PartitionSet;

const ROWS: u64 = 3000;
const CACHE_BYTES: u64 = 4 * 1024 * 1024;

/// Returns a mix of large and small records whose total size exceeds one sled segment.
fn sample_records() -> Vec<RowData> {
    let row = |n: u64| {
        let len = if n.is_multiple_of(30) { 300_000 } else { 100 };
        let version = Version { timestamp: Timestamp(n + 1), incarnation: Incarnation(1) };
        RowData::new(version, Some(random_value(n, len)))
    };
    (0..ROWS).map(row).collect()
}

fn engine_dir(dir: &Path, kind: EngineKind) -> EngineDir {
    let engine = Some(kind);
    let engine_cache_bytes = CACHE_BYTES;
    let options = StorageOptions { engine, engine_cache_bytes, ..StorageOptions::default() };
    EngineDir::new(dir, options).unwrap()
}

/// Writes `rows` to an engine in two parts. The engine is opened for each part, and checkpointed
/// after it.
fn populate_engine(dir: &Path, kind: EngineKind, rows: &[RowData]) {
    let mut lsn = 0;
    for part in rows.chunks(rows.len() / 2) {
        let engine = engine_dir(dir, kind).open().unwrap();
        let store = Store::new(engine).unwrap();
        store.create_keyspace(KEYSPACE).unwrap();
        for record in part {
            publish_rows(&store, lsn + 1, &[row(&lsn.to_string(), record.clone())]);
            lsn += 1;
        }
        store.freeze_memtable();
        flush_all(&store);
        assert_eq!(store.checkpoint().unwrap(), Lsn(lsn));
    }
}

fn nonempty_files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .flat_map(|path| if path.is_dir() { nonempty_files_in(&path) } else { vec![path] })
        .filter(|path| path.metadata().unwrap().len() > 0)
        .collect();
    files.sort();
    files
}

/// Corrupts one file, usually a data file, and returns a description of the change.
fn corrupt_random_file(dir: &Path, rng: &mut StdRng) -> String {
    let has_rows = |path: &PathBuf| path.ends_with("db") || path.iter().any(|it| it == "tables");
    let (rows, files): (Vec<_>, Vec<_>) = nonempty_files_in(dir).into_iter().partition(has_rows);
    let rows = rows[rng.random_range(0..rows.len())].clone();
    let other = files[rng.random_range(0..files.len())].clone();
    let path = if rng.random_bool(0.7) { rows } else { other };
    let offset = random_data_offset(&path, rng);
    let mut file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    let description = match rng.random_range(0..4) {
        0 => {
            file.set_len(offset).unwrap();
            "cut"
        }
        1 => {
            overwrite_bytes_at(&mut file, offset, &random_value(offset, 600));
            "garbage"
        }
        2 => {
            overwrite_bytes_at(&mut file, offset, &[0; 4096]);
            "zeros"
        }
        _ => {
            flip_bit(&mut file, offset, rng.random_range(0..8));
            "flipped bit"
        }
    };
    format!("{description} at {offset} in {}", path.display())
}

/// Returns a random offset that holds real data. Most of sled's file is a repeated filler byte.
fn random_data_offset(path: &Path, rng: &mut StdRng) -> u64 {
    let bytes = fs::read(path).unwrap();
    let mut offsets = (0..100).map(|_| rng.random_range(0..bytes.len().max(1)));
    let is_used = |offset: &usize| {
        let near = &bytes[*offset..bytes.len().min(offset + 16)];
        near.iter().any(|byte| *byte != near[0])
    };
    offsets.find(is_used).unwrap_or(0) as u64
}

fn overwrite_bytes_at(file: &mut fs::File, offset: u64, bytes: &[u8]) {
    file.seek(SeekFrom::Start(offset)).unwrap();
    file.write_all(bytes).unwrap();
}

fn flip_bit(file: &mut fs::File, offset: u64, bit: u8) {
    let mut byte = [0];
    file.seek(SeekFrom::Start(offset)).unwrap();
    file.read_exact(&mut byte).unwrap();
    overwrite_bytes_at(file, offset, &[byte[0] ^ 1 << bit]);
}

/// Opens the engine as a node does, and salvages it if a scan finds corruption.
fn open_or_salvage(dir: &EngineDir) -> (Arc<dyn Engine>, PartitionSet) {
    match dir.open().and_then(|engine| for_each_row(&*engine, &mut |_| Ok(())).map(|()| engine)) {
        Err(EngineError::Corrupt { .. }) => {
            let mut lost = PartitionSet::default();
            for part in dir.find_corrupt_parts().unwrap() {
                let salvaged = dir.salvage(&part).unwrap();
                lost.insert_all(&salvaged.lost);
                salvaged.install().unwrap();
            }
            (dir.open().unwrap(), lost)
        }
        opened => (opened.unwrap(), PartitionSet::default()),
    }
}

/// Returns the number of missing rows, each of which must be in a partition that is reported.
fn count_lost_rows(dir: &EngineDir, rows: &[RowData], description: &str) -> usize {
    let (engine, lost) = open_or_salvage(dir);
    let store = Store::new(engine).unwrap();
    assert_eq!(store.applied_lsn(), Lsn(ROWS), "{description}");
    let mut count = 0;
    for (n, expected) in rows.iter().enumerate() {
        let key = n.to_string();
        let location = (KEYSPACE, partition_of(&key));
        match store.read(location, &Key::from(key.as_str())) {
            Ok(Some(record)) => assert!(record == *expected, "{description}: row {n} is wrong"),
            Ok(None) if lost.contains(location) => count += 1,
            // Only point reads use the filters of an LSM table.
            Err(_) if dir.has_found_corruption() => {
                drop(store);
                return count_lost_rows(dir, rows, description);
            }
            other => panic!("{description}: row {n} was lost silently: {other:?}"),
        }
    }
    count
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn corrupt_sled_files_never_return_wrong_values() {
    check_random_corruption(EngineKind::Sled);
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn corrupt_lsm_files_never_return_wrong_values() {
    check_random_corruption(EngineKind::Lsm);
}

fn check_random_corruption(kind: EngineKind) {
    let mut rng = StdRng::seed_from_u64(test_seed());
    let intact = tempfile::tempdir().unwrap();
    let rows = sample_records();
    populate_engine(intact.path(), kind, &rows);
    let mut detected = 0;
    for _ in 0..20 {
        let copy = tempfile::tempdir().unwrap();
        let dir = copy.path().join("engine");
        copy_dir(&intact.path().join("engine"), &dir);
        let description = corrupt_random_file(&dir, &mut rng);
        let lost = count_lost_rows(&engine_dir(copy.path(), kind), &rows, &description);
        println!("{description}: {lost} rows were lost");
        assert!(lost < rows.len() / 30 || description.starts_with("cut"), "{description}: {lost}");
        detected += lost;
    }
    assert!(detected > 0, "no corruption was ever detected");
}
