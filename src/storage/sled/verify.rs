//! Reads all rows from sled's data file and compares them with their [digests](super::digests),
//! either before sled opens the file, or to salvage a corrupt one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use coterie_core::types::KeyspacePartition;

use super::cleaner::DEFAULT_TREE;
use super::digests::{INTENTS_TREE, Intent, PartitionState};
use super::generations::{GENERATIONS_TREE, Generations};
use super::layout::{self, CHUNKS_PREFIX, DATA_FILE, ROWS_PREFIX, StoredValue, TreeId};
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
#[derive(Default)]
pub(super) struct Scan {
    pub(super) partitions: BTreeMap<KeyspacePartition, PartitionState>,
    pub(super) generations: Generations,
    /// The size of the keys and values in each pair of trees, including dropped ones.
    pub(super) stored_bytes: BTreeMap<TreeId, usize>,
    mismatched: PartitionSet,
    /// Whether a page or the record of a drop is missing.
    is_incomplete: bool,
}

/// Checks that sled will recover every row, makes those rows durable, and returns their digests.
///
/// # Errors
/// Returns [`EngineError::Corrupt`], and changes nothing, if rows would be lost or reverted.
pub(super) fn verify(
    file: &File,
    snapshot_position: u64,
    checkpoint: &Checkpoint,
) -> Result<Scan, EngineError> {
    let log = SledLog::recoverable(file, snapshot_position);
    let log = log.map_err(|error| classify_read_error(OPERATION, &error))?;
    let scan = scan_rows(&log, checkpoint, &mut |_, _, _| Ok(()))?;
    if scan.is_incomplete || !scan.mismatched.is_empty() {
        let detail = format!("the rows in the file `{DATA_FILE}` do not match their digests");
        return Err(EngineError::Corrupt { detail });
    }
    log.rewrite_tail().with_operation_context("syncing the data file")?;
    Ok(scan)
}

/// Passes every intact row in the engine directory `dir` to `sink`, except dropped ones. Returns the
/// partitions in which rows are missing or outdated.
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
    let mut generations = Generations(checkpoint.generations.clone());
    trees.for_each_entry(GENERATIONS_TREE, &mut |key, value| {
        generations.merge_entry(key, &value.bytes);
        Ok(())
    })?;
    let ids = trees.roots.keys().filter_map(|name| TreeId::from_name(name, ROWS_PREFIX));
    let mut stored_bytes: BTreeMap<TreeId, usize> = ids.map(|id| (id, 0)).collect();
    for (&id, bytes) in &mut stored_bytes {
        let live_location = |key: &[u8]| {
            let location = (id.keyspace, partition_at(key, 0).ok()?);
            (generations.current(location) == id).then_some(location)
        };
        let mut chunks = BTreeMap::new();
        trees.for_each_entry(&id.name(CHUNKS_PREFIX), &mut |key, chunk| {
            *bytes += key.len() + chunk.bytes.len();
            chunks.insert(key.to_vec(), chunk.range());
            Ok(())
        })?;
        trees.for_each_entry(&id.name(ROWS_PREFIX), &mut |row_key, row| {
            *bytes += row_key.len() + row.bytes.len();
            let Some(location) = live_location(row_key) else { return Ok(()) };
            let hash = layout::stored_hash(&row.bytes);
            let value = read_value(log, &chunks, row_key, row.bytes)?;
            // A lost message can leave a row with the wrong key, or even in the wrong tree.
            let value = value.filter(|value| layout::row_hash(id, row_key, value) == hash);
            let Some(value) = value else { return Ok(()) };
            partitions.entry(location).or_default().digest ^= hash;
            visit(location, row_key, value)
        })?;
    }
    // This tree has no rows, but a missing page would make a later write fail.
    trees.for_each_entry(DEFAULT_TREE, &mut |_, _| Ok(()))?;
    let mut expected = checkpoint.digests.clone();
    let checkpointed = Generations(checkpoint.generations.clone());
    expected
        .retain(|location, _| checkpointed.current(*location) == generations.current(*location));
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
    // A later drop would move a partition into such trees, and expose their rows.
    let has_unknown_trees =
        stored_bytes.keys().any(|id| *id >= generations.first_unused(id.keyspace));
    let is_incomplete = trees.has_missing_page || has_unknown_trees;
    Ok(Scan { partitions, generations, stored_bytes, mismatched, is_incomplete })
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
