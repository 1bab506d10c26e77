//! Faults that leave valid checksums: stale and misplaced blocks and files.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use coterie_test_support::corruption::flip_bit;
use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for};

use super::fixture::{ARGUMENTS, earlier_copy};
use super::model::{Model, QUORUM};
use super::table::{Case, Fault, FileKind, LSM_TABLE, WAL, is_of_kind};
use super::{MAX_KEYS_PER_BLOCK, restart};
use crate::plan::stop_gracefully;

const BLOCK_BYTES: usize = 4096;

/// Replaces `file`, or its block at `offset`, with valid contents from another time or place.
pub(super) fn inject(case: &Case, disk: &FaultyDisk, file: &Path, offset: u64) -> io::Result<()> {
    let sources = match case.fault {
        Fault::StaleBlock | Fault::StaleFile => files_by_size(&earlier_copy(disk), case.kind),
        _ => files_by_size(&disk.data, case.kind),
    };
    // A file that has no other version and no sibling receives a WAL segment.
    let sources = sources.into_iter().chain(files_by_size(&earlier_copy(disk), WAL));
    let intact = fs::read(file)?;
    let mut contents = sources.filter_map(|source| fs::read(source).ok());
    let source = contents.find(|bytes| *bytes != intact).ok_or(io::ErrorKind::NotFound)?;
    let start = offset as usize / BLOCK_BYTES * BLOCK_BYTES;
    match case.fault {
        Fault::StaleBlock => write_block(file, start, source.get(start..).unwrap_or(&source)),
        Fault::MisplacedBlock => write_block(file, start, &source),
        _ => {
            let replacement = disk.data.with_extension("replacement");
            fs::write(&replacement, source)?;
            fs::rename(replacement, file)
        }
    }
}

fn files_by_size(data_dir: &Path, kind: FileKind) -> Vec<PathBuf> {
    let files = list_files(data_dir).into_iter().filter(|file| is_of_kind(file, kind));
    let mut files = Vec::from_iter(files.map(|file| data_dir.join(file)));
    files.sort_by_cached_key(|file| file.metadata().map_or(0, |metadata| metadata.len()));
    files
}

/// Writes the first block of `source` at `start`, without extending the file.
fn write_block(path: &Path, start: usize, source: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let remaining = (file.metadata()?.len() as usize).saturating_sub(start);
    file.write_all_at(&source[..source.len().min(BLOCK_BYTES).min(remaining)], start as u64)
}

/// Starts a node, writes some keys, and stops it, which flushes them.
fn write_and_flush(node: &mut NodeProcess, model: &mut Model, keys: std::ops::Range<usize>) {
    node.start();
    node.wait_ready();
    keys.for_each(|number| model.put(node, number));
    stop_gracefully(node);
}

/// Applies `fault` to a large and a small table of a single node, which must report a loss without
/// any request, and keep the rows that remain in the files.
fn assert_table_fault_is_reported(fault: fn(&Path, &Path) -> io::Result<()>) {
    let arguments = ARGUMENTS.map(|it| if it == "--partitions=16" { "--partitions=1" } else { it });
    let mut cluster = Cluster::prepare(1, &[&arguments[..], &["--engine=lsm"]].concat());
    let node = &mut cluster.nodes[0];
    let mut model = Model::new(QUORUM);
    write_and_flush(node, &mut model, 0..100);
    // Push the keys out of the WAL, from which they would be restored.
    node.start();
    node.wait_ready();
    for _ in 0..8 {
        node.put("/kv/filler", &"x".repeat(200 << 10)).expect_status(200);
    }
    node.delete("/kv/filler").expect_status(200);
    stop_gracefully(node);
    // The filler is compressed, so the keys are in the largest table.
    let mut tables = files_by_size(&node.spec.data_dir, LSM_TABLE);
    let tree = tables.last().and_then(|it| it.parent()).expect("a table").to_owned();
    tables.retain(|table| table.starts_with(&tree));
    let [small, .., large] = &tables[..] else { panic!("too few tables: {tables:?}") };
    fault(large, small).expect("a fault");

    node.start();
    wait_for("the node exits", WAIT_TIMEOUT, || node.exit_status().ok_or("it is running"));
    assert!(node.read_log().contains("--salvage"), "{}", node.read_log());
    node.spec.arguments.push("--salvage=true".to_owned());
    restart(node);
    node.wait_ready();
    let lost = wait_for("a listing", WAIT_TIMEOUT, || model.find_losses(node, ""));
    assert!(lost.len() <= MAX_KEYS_PER_BLOCK, "{lost:?}");
    assert!(node.spec.data_dir.join("engine.quarantined-1").exists());
}

#[test]
fn table_that_starts_with_another_table_is_reported() {
    assert_table_fault_is_reported(|large, small| write_block(large, 0, &fs::read(small)?));
}

#[test]
fn swapped_tables_are_reported() {
    assert_table_fault_is_reported(|large, small| {
        let bytes = fs::read(large)?;
        fs::rename(small, large)?;
        fs::write(small, bytes)
    });
}

#[test]
fn scrub_finds_what_no_block_checksum_covers() {
    assert_table_fault_is_reported(|large, _| flip_bit(large, large.metadata()?.len() - 1));
}

#[test]
fn stale_first_copies_lose_nothing() {
    let mut cluster = Cluster::prepare(1, &ARGUMENTS);
    let key_file = cluster.root.path().join("key");
    fs::write(&key_file, "7".repeat(64)).expect("a key file");
    fs::set_permissions(&key_file, Permissions::from_mode(0o600)).expect("a private file");
    let node = &mut cluster.nodes[0];
    node.spec.arguments.push(format!("--encryption-key-file={}", key_file.display()));
    let mut model = Model::new(QUORUM);
    write_and_flush(node, &mut model, 0..5);
    let names = ["data-keys", "identity.json", "engine/checkpoint-mark"];
    let paths = names.map(|name| node.spec.data_dir.join(name));
    let stale = paths.each_ref().map(|path| fs::read(path).expect("readable"));
    write_and_flush(node, &mut model, 0..10);
    for (path, bytes) in paths.iter().zip(stale) {
        fs::write(path, bytes).expect("written");
    }
    node.start();
    node.wait_ready();
    assert_eq!(wait_for("a listing", WAIT_TIMEOUT, || model.find_losses(node, "")), [""; 0]);
}
