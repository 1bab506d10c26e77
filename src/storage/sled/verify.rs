//! Reads all rows from sled's data file and compares them with their [digests](super::digests),
//! either before sled opens the file, or to salvage a corrupt one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use coterie_core::types::{KeyspaceId, KeyspacePartition};

use super::cleaner::DEFAULT_TREE;
use super::digests::{INTENTS_TREE, Intent, PartitionState};
use super::layout::{self, CHUNKS_PREFIX, DATA_FILE, ROWS_PREFIX, StoredValue};
use super::log::SledLog;
use super::pages::TreeReader;
use crate::engine::guard::{ErrorContext, classify_read_error};
use crate::engine::markers::Checkpoint;
use crate::engine::{EngineError, RowChange, RowSink, partition_at};
use crate::partition_set::PartitionSet;

const OPERATION: &str = "reading the data file";

/// Receives the location, the row key and the value of an intact row.
type RowVisitor<'v> = &'v mut dyn FnMut(KeyspacePartition, &[u8], Bytes) -> Result<(), EngineError>;

/// The result of reading all rows.
struct Scan {
    partitions: BTreeMap<KeyspacePartition, PartitionState>,
    mismatched: PartitionSet,
    has_missing_page: bool,
}

/// Checks that sled will recover every row, makes those rows durable, and returns their digests.
///
/// # Errors
/// Returns [`EngineError::Corrupt`], and changes nothing, if rows would be lost or reverted.
pub(super) fn verify(
    file: &File,
    snapshot_position: u64,
    checkpoint: &Checkpoint,
) -> Result<BTreeMap<KeyspacePartition, PartitionState>, EngineError> {
    let log = SledLog::recoverable(file, snapshot_position);
    let log = log.map_err(|error| classify_read_error(OPERATION, &error))?;
    let scan = scan_rows(&log, checkpoint, &mut |_, _, _| Ok(()))?;
    if scan.has_missing_page || !scan.mismatched.is_empty() {
        let detail = format!("the rows in the file `{DATA_FILE}` do not match their digests");
        return Err(EngineError::Corrupt { detail });
    }
    log.rewrite_tail().with_operation_context("syncing the data file")?;
    Ok(scan.partitions)
}

/// Passes every intact row in the engine directory `dir` to `sink`. Returns the partitions in which
/// rows are missing or outdated.
pub(crate) fn salvage(
    dir: &Path,
    checkpoint: &Checkpoint,
    sink: RowSink<'_>,
) -> Result<PartitionSet, EngineError> {
    let file = match File::open(dir.join(DATA_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(PartitionSet::all()),
        file => file.with_operation_context(OPERATION)?,
    };
    let log = SledLog::salvageable(&file).with_operation_context(OPERATION)?;
    let scan = scan_rows(&log, checkpoint, &mut |(keyspace, partition), row_key, value| {
        let key = layout::user_key_from_row_key(row_key);
        sink(RowChange { keyspace, partition, key, value: Some(value) })
    })?;
    Ok(scan.mismatched)
}

fn scan_rows(
    log: &SledLog<'_>,
    checkpoint: &Checkpoint,
    visit: RowVisitor<'_>,
) -> Result<Scan, EngineError> {
    let mut trees = TreeReader::new(log)?;
    let mut partitions: BTreeMap<KeyspacePartition, PartitionState> =
        checkpoint.digests.keys().map(|location| (*location, PartitionState::default())).collect();
    let names = trees.roots.keys();
    let keyspaces: Vec<KeyspaceId> =
        names.filter_map(|name| layout::keyspace_from_tree_name(name, ROWS_PREFIX)).collect();
    for keyspace in keyspaces {
        let mut chunks = BTreeMap::new();
        trees.for_each_entry(&layout::tree_name(CHUNKS_PREFIX, keyspace), &mut |key, chunk| {
            chunks.insert(key.to_vec(), chunk.range());
            Ok(())
        })?;
        trees.for_each_entry(&layout::tree_name(ROWS_PREFIX, keyspace), &mut |row_key, row| {
            let Ok(partition) = partition_at(row_key, 0) else { return Ok(()) };
            let hash = layout::stored_hash(&row.bytes);
            let value = read_value(log, &chunks, row_key, row.bytes)?;
            // A lost message can leave a row with the wrong key, or even in the wrong tree.
            let value = value.filter(|value| layout::row_hash(keyspace, row_key, value) == hash);
            let Some(value) = value else { return Ok(()) };
            partitions.entry((keyspace, partition)).or_default().digest ^= hash;
            visit((keyspace, partition), row_key, value)
        })?;
    }
    // This tree has no rows, but a missing page would make a later write fail.
    trees.for_each_entry(DEFAULT_TREE, &mut |_, _| Ok(()))?;
    let mut expected = checkpoint.digests.clone();
    trees.for_each_entry(INTENTS_TREE, &mut |key, value| {
        let Some(intent) = Intent::decode(key, &value.bytes) else { return Ok(()) };
        let state = partitions.entry(intent.location).or_default();
        state.changed_after = intent.checkpoint;
        if intent.checkpoint >= checkpoint.number && intent.digests.contains(&state.digest) {
            expected.insert(intent.location, state.digest);
        }
        Ok(())
    })?;
    let mut mismatched = PartitionSet::default();
    for (location, state) in &partitions {
        if state.digest != expected.get(location).copied().unwrap_or(0) {
            mismatched.insert_range(*location, *location);
        }
    }
    Ok(Scan { partitions, mismatched, has_missing_page: trees.has_missing_page })
}

/// Returns the value of a stored row, or `None` if it is malformed or a chunk is missing.
fn read_value(
    log: &SledLog<'_>,
    chunks: &BTreeMap<Vec<u8>, Range<u64>>,
    row_key: &[u8],
    stored: Bytes,
) -> Result<Option<Bytes>, EngineError> {
    match layout::decode_stored_value(stored, row_key) {
        Ok(StoredValue::Inline(value)) => Ok(Some(value)),
        Ok(StoredValue::Chunked(manifest)) => manifest.assemble(row_key, |key| {
            let chunk = chunks.get(key).map(|range| log.read(range));
            chunk.transpose().with_operation_context(OPERATION)
        }),
        Err(_) => Ok(None),
    }
}
