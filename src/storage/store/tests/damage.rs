//! Damaged files beneath a store: answers stay right, or the damage is reported.

use std::fs::{self, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::config::{EngineKind, StorageOptions};
use crate::storage::engine::Quarantine;
use crate::storage::engine::conformance::{copy_dir, seed, try_scan_all, value_of};
use crate::storage::engine_folder::EngineFolder;

const ROWS: u64 = 3000;
const CACHE_BYTES: u64 = 4 * 1024 * 1024;

/// Large values, small ones, and more of both than one of sled's segments holds: it reads the last
/// segment when it opens, and pages of the others only when they are asked for.
fn rows() -> Vec<Record> {
    let row = |n: u64| {
        let len = if n.is_multiple_of(30) { 200_000 } else { 100 };
        let version = Version { timestamp: Timestamp(n + 1), incarnation: Incarnation(1) };
        Record::new(version, Some(value_of(n, len)))
    };
    (0..ROWS).map(row).collect()
}

fn open(dir: &Path, kind: EngineKind) -> (Arc<dyn Engine>, Option<Quarantine>) {
    let engine = Some(kind);
    let engine_cache_bytes = CACHE_BYTES;
    let options = StorageOptions { engine, engine_cache_bytes, ..StorageOptions::default() };
    EngineFolder::of(dir, options).unwrap().open().unwrap()
}

/// A directory into which the rows went over two lives, with a checkpoint in each.
///
/// The second life writes less than one of sled's segments. Where a life has written more, sled may
/// pass over damage without a word when it next opens; decision 0003 tells of that fault.
fn make(dir: &Path, kind: EngineKind, rows: &[Record]) {
    let mut lsn = 0;
    for part in rows.chunks(rows.len() / 20 * 19) {
        let (engine, _) = open(dir, kind);
        let store = Store::new(engine).unwrap();
        store.create_keyspace(KEYSPACE).unwrap();
        for record in part {
            publish(&store, lsn + 1, &[row(&lsn.to_string(), record.clone())]);
            lsn += 1;
        }
        store.freeze();
        feed_all(&store);
        assert_eq!(store.checkpoint().unwrap(), Lsn(lsn));
    }
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file() && path.metadata().unwrap().len() > 0)
        .collect();
    files.sort();
    files
}

/// Damages one file, most often one with rows; says what was done.
fn damage(dir: &Path, random: &mut StdRng) -> String {
    let files = files_in(dir);
    let rows = match dir.join("tables") {
        tables if tables.exists() => files_in(&tables),
        _ => vec![dir.join("db")],
    };
    let rows = rows[random.random_range(0..rows.len())].clone();
    let other = files[random.random_range(0..files.len())].clone();
    let path = if random.random_bool(0.7) { rows } else { other };
    let at = used_offset(&path, random);
    let mut file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    let what = match random.random_range(0..4) {
        0 => {
            file.set_len(at).unwrap();
            "cut"
        }
        1 => {
            overwrite(&mut file, at, &value_of(at, 600));
            "garbage"
        }
        2 => {
            overwrite(&mut file, at, &[0; 4096]);
            "zeros"
        }
        _ => {
            flip(&mut file, at, random.random_range(0..8));
            "flipped bit"
        }
    };
    format!("{what} at {at} in {}", path.display())
}

/// An offset at which something was written: most of sled's file is one byte, over and over.
fn used_offset(path: &Path, random: &mut StdRng) -> u64 {
    let bytes = fs::read(path).unwrap();
    let mut offsets = (0..100).map(|_| random.random_range(0..bytes.len().max(1)));
    let is_used = |at: &usize| {
        let near = &bytes[*at..bytes.len().min(at + 16)];
        near.iter().any(|byte| *byte != near[0])
    };
    offsets.find(is_used).unwrap_or(0) as u64
}

fn overwrite(file: &mut fs::File, at: u64, bytes: &[u8]) {
    file.seek(SeekFrom::Start(at)).unwrap();
    file.write_all(bytes).unwrap();
}

fn flip(file: &mut fs::File, at: u64, bit: u8) {
    let mut byte = [0];
    file.seek(SeekFrom::Start(at)).unwrap();
    file.read_exact(&mut byte).unwrap();
    overwrite(file, at, &[byte[0] ^ 1 << bit]);
}

/// The outcome of opening and reading a damaged directory.
#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    quarantined: bool,
    /// Rows whose reading says that they are damaged.
    refused: u64,
    /// Rows that are missing without a word.
    lost: u64,
}

fn outcome(dir: &Path, kind: EngineKind, rows: &[Record], what: &str) -> Outcome {
    let (engine, quarantine) = open(dir, kind);
    let mut outcome = Outcome { quarantined: quarantine.is_some(), ..Outcome::default() };
    if outcome.quarantined {
        return outcome;
    }
    let store = match Store::new(Arc::clone(&engine)) {
        Err(StoreError::Engine(EngineError::Damaged { .. })) => {
            return Outcome { refused: 1, ..outcome };
        }
        store => store.unwrap(),
    };
    for (n, expected) in rows.iter().enumerate() {
        let key = n.to_string();
        match store.read((KEYSPACE, partition_of(&key)), &Key::from(key.as_str())) {
            Ok(Some(record)) => assert!(record == *expected, "{what}: row {n} is wrong"),
            Ok(None) => outcome.lost += 1,
            Err(StoreError::Corrupt { .. } | StoreError::Engine(EngineError::Damaged { .. })) => {
                outcome.refused += 1;
            }
            Err(error) => panic!("{what}: {error}"),
        }
    }
    if outcome.refused == 0 {
        outcome.lost += unlisted(&*engine, rows.len());
    }
    outcome
}

/// Rows that scans of all partitions lack without a word.
fn unlisted(engine: &dyn Engine, rows: usize) -> u64 {
    let partitions: BTreeSet<_> = (0..rows).map(|n| partition_of(&n.to_string())).collect();
    let scan = |partition| try_scan_all(engine, (KEYSPACE, partition)).map(|rows| rows.len());
    let listed: Result<usize, _> = partitions.into_iter().map(scan).sum();
    listed.map_or(0, |listed| rows.abs_diff(listed) as u64)
}

#[test]
fn damaged_files_of_sled_never_make_a_wrong_value() {
    check_damages(EngineKind::Sled);
}

#[test]
fn damaged_files_of_fjall_never_make_a_wrong_value() {
    check_damages(EngineKind::Fjall);
}

fn check_damages(kind: EngineKind) {
    let mut random = StdRng::seed_from_u64(seed());
    let sound = tempfile::tempdir().unwrap();
    let rows = rows();
    make(sound.path(), kind, &rows);
    let mut noticed = 0;
    for _ in 0..20 {
        let copy = tempfile::tempdir().unwrap();
        let dir = copy.path().join("engine");
        copy_dir(&sound.path().join("engine"), &dir);
        let what = damage(&dir, &mut random);
        let outcome = outcome(copy.path(), kind, &rows, &what);
        println!("{what}: {outcome:?}");
        assert_eq!(outcome.lost, 0, "{what}: rows are missing and nobody says so");
        noticed += u64::from(outcome.quarantined || outcome.refused > 0);
    }
    assert!(noticed > 0, "none of the damages hit anything");
}
