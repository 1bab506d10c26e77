//! Reads the intact rows of a corrupt LSM tree directly from its table files.
//!
//! If a table does not match its checksum, any of its blocks may be stale or misplaced. Its readable
//! rows are kept, but all partitions in its key range count as lost. If that range is in doubt too,
//! so do all other partitions.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use coterie_core::types::Key;
use lsm_tree::merge::Merger;
use lsm_tree::{InternalValue, SeqNo, Slice};

use super::layout::{self, CHUNK_BYTES, PREFIX_BYTES};
use super::manifest::{self, ListedTable, TABLES_DIR};
use super::prefixes::{PrefixOwners, TreeCheckpoint};
use super::table::{self, BlockSelection, KeyBounds, TableReader};
use crate::engine::guard::ErrorContext;
use crate::engine::markers::Checkpoint;
use crate::engine::{EngineError, RowChange, RowSink};
use crate::partition_set::PartitionSet;

const OPERATION: &str = "reading a table";

/// Passes the newest intact version of every row in the engine directory `dir` to `sink`. Returns
/// the partitions in which rows may be missing or outdated.
pub(crate) fn salvage(
    dir: &Path,
    checkpoint: &Checkpoint,
    sink: RowSink<'_>,
) -> Result<PartitionSet, EngineError> {
    let mut lost = PartitionSet::default();
    for (index, dir) in layout::tree_dirs(dir, checkpoint).iter().enumerate() {
        let tree = checkpoint.trees.get(index).cloned().unwrap_or_default();
        lost.insert_all(&salvage_tree(dir, &tree, sink)?);
    }
    Ok(lost)
}

fn salvage_tree(
    dir: &Path,
    checkpoint: &TreeCheckpoint,
    sink: RowSink<'_>,
) -> Result<PartitionSet, EngineError> {
    let (tables, is_complete) = list_tables(dir)?;
    let mut survey = Survey { owners: checkpoint.prefixes.owners(), ..Survey::default() };
    for table in &tables {
        survey.add_table(table).with_operation_context(OPERATION)?;
    }
    // A manifest can be intact but outdated. Unreadable metadata leaves that open.
    let is_outdated = survey.next_seqno < checkpoint.next_seqno && !survey.has_lost_metadata;
    if !is_complete || is_outdated {
        survey.lost = PartitionSet::all();
    }
    let mut last_key = None;
    for entry in Merger::new(tables.iter().map(|table| table.read_from(0)).collect()) {
        let entry = entry.with_operation_context(OPERATION)?;
        // The newest version of a key comes first.
        let key = &entry.key.user_key;
        if last_key.replace(key.clone()).as_ref() != Some(key)
            && let Some(row) = survey.to_row(&entry)?
        {
            sink(row)?;
        }
    }
    Ok(survey.lost)
}

/// A table file, and how far it can be trusted.
struct TableFile {
    path: PathBuf,
    selection: BlockSelection,
    /// The key range in the metadata of a table that does not match its checksum.
    bounds: Option<KeyBounds>,
}

impl TableFile {
    fn inspect(listed: ListedTable) -> Result<TableFile, EngineError> {
        let ListedTable { id, path, checksum } = listed;
        match table::verify_checksum(&path, checksum) {
            Ok(()) => Ok(TableFile { path, selection: BlockSelection::All, bounds: None }),
            Err(EngineError::Corrupt { .. }) => {
                let bounds = table::read_key_bounds(&path, id).ok();
                let index = bounds.as_ref().and_then(|bounds| table::read_index(&path, bounds));
                let selection = index.map_or(BlockSelection::Found, BlockSelection::Indexed);
                Ok(TableFile { path, selection, bounds })
            }
            Err(error) => Err(error),
        }
    }

    fn read_from(&self, offset: u64) -> TableReader<'_> {
        TableReader::new(&self.path, &self.selection, offset)
    }
}

/// Returns the table files, and whether they are known to be exactly those of the tree.
fn list_tables(dir: &Path) -> Result<(Vec<TableFile>, bool), EngineError> {
    let paths: Vec<PathBuf> = match fs::read_dir(dir.join(TABLES_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .with_operation_context("listing the tables")?,
    };
    let listed = match manifest::read_tables(dir) {
        Err(EngineError::Corrupt { .. }) => {
            let unlisted =
                |path| TableFile { path, selection: BlockSelection::Found, bounds: None };
            return Ok((paths.into_iter().map(unlisted).collect(), false));
        }
        listed => listed?,
    };
    let is_complete = listed.iter().all(|table| paths.contains(&table.path));
    let existing = listed.into_iter().filter(|table| paths.contains(&table.path));
    Ok((existing.map(TableFile::inspect).collect::<Result<_, _>>()?, is_complete))
}

/// The position of the newest version of a chunk.
struct ChunkLocation<'a> {
    seqno: SeqNo,
    table: &'a TableFile,
    block_offset: u64,
}

/// What a first pass over the tables has found.
#[derive(Default)]
struct Survey<'a> {
    owners: PrefixOwners,
    chunks: BTreeMap<Slice, ChunkLocation<'a>>,
    lost: PartitionSet,
    has_lost_metadata: bool,
    next_seqno: u64,
}

impl<'a> Survey<'a> {
    fn add_table(&mut self, table: &'a TableFile) -> lsm_tree::Result<()> {
        let mut reader = table.read_from(0);
        while let Some(entry) = reader.next().transpose()? {
            let key = entry.key.user_key;
            let seqno = entry.key.seqno;
            self.next_seqno = self.next_seqno.max(seqno + 1);
            if layout::is_chunk_key(&key) && self.chunks.get(&key).is_none_or(|it| it.seqno < seqno)
            {
                // Copy the key, so that it does not keep its block in memory.
                let location = ChunkLocation { seqno, table, block_offset: reader.block_offset };
                self.chunks.insert(Slice::new(&key), location);
            }
        }
        match (&table.selection, &table.bounds) {
            (BlockSelection::All, _) => {}
            // Unless a data block explains the mismatch, the metadata may be what is wrong.
            (BlockSelection::Indexed(index), Some(bounds)) if reader.blocks_read < index.len() => {
                self.add_gap(&bounds.first, &bounds.last);
            }
            _ => self.lost = PartitionSet::all(),
        }
        Ok(())
    }

    /// Records that entries between two keys, inclusive, may be lost.
    fn add_gap(&mut self, after: &[u8], before: &[u8]) {
        self.has_lost_metadata |= after <= layout::APPLIED_KEY;
        for (prefix, keyspace) in &self.owners.keyspaces {
            for (first, last) in layout::partitions_between(*prefix, after, before) {
                self.lost.insert_range((*keyspace, first), (*keyspace, last));
            }
        }
    }

    /// Returns the row that starts with `entry`, if there is one and all of its chunks are intact.
    fn to_row(&self, entry: &InternalValue) -> Result<Option<RowChange>, EngineError> {
        let key = &entry.key.user_key;
        let Some((keyspace, partition)) = self.owners.locate(key) else {
            return Ok(None);
        };
        if entry.is_tombstone() || layout::is_chunk_key(key) {
            return Ok(None);
        }
        let mut value = entry.value.to_vec();
        let mut index = 1;
        while value.len() == index * CHUNK_BYTES {
            let chunk_key = Slice::from(layout::chunk_key(key, index));
            // After a loss, only consecutive sequence numbers prove that chunks belong together.
            let is_same_version = |chunk: &&ChunkLocation<'_>| {
                chunk.seqno == entry.key.seqno + index as u64
                    || !self.lost.contains((keyspace, partition))
            };
            let Some(location) = self.chunks.get(&chunk_key).filter(is_same_version) else {
                return Ok(None);
            };
            let mut block = location.table.read_from(location.block_offset);
            let chunk = block.find(|it| !it.as_ref().is_ok_and(|it| it.key.user_key != chunk_key));
            let chunk = chunk.unwrap_or(Err(lsm_tree::Error::Unrecoverable));
            value.extend_from_slice(&chunk.with_operation_context(OPERATION)?.value);
            index += 1;
        }
        let key = Key::new(&key[PREFIX_BYTES..]);
        Ok(Some(RowChange { keyspace, partition, key, value: Some(Bytes::from(value)) }))
    }
}
