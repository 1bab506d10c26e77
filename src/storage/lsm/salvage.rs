//! Reads the intact rows of a corrupt LSM tree directly from its table files.
//!
//! A table starts with its data blocks, in key order, and each block has a checksum. Indexes and
//! filters are not needed. An unreadable block can only have held keys between those of its
//! neighbors. For such keys, other tables may supply older versions, so their partitions count as
//! lost.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use coterie_core::types::{Key, KeyspaceId};
use lsm_tree::coding::Decode;
use lsm_tree::merge::Merger;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{CompressionType, InternalValue, SeqNo, Slice};

use super::layout::{self, CHUNK_BYTES, KeyspacePrefix, PREFIX_BYTES};
use super::manifest::{self, TABLES_DIR};
use crate::engine::guard::ErrorContext;
use crate::engine::markers::Checkpoint;
use crate::engine::{EngineError, RowChange, RowSink, partition_at};
use crate::files::FileHandle;
use crate::partition_set::PartitionSet;

const OPERATION: &str = "reading a table";

/// How much of a table is read at a time in the search for the next block header.
const SEARCH_BYTES: usize = 4096;

/// A key that sorts after all keys of the tree.
const MAX_KEY: [u8; PREFIX_BYTES] = [u8::MAX; PREFIX_BYTES];

/// Passes the newest intact version of every row in the engine directory `dir` to `sink`. Returns
/// the partitions in which rows may be missing or outdated.
pub(crate) fn salvage(
    dir: &Path,
    checkpoint: &Checkpoint,
    sink: RowSink<'_>,
) -> Result<PartitionSet, EngineError> {
    let (tables, is_complete) = list_tables(dir)?;
    let keyspaces = checkpoint.prefixes.iter().map(|(id, prefix)| (*prefix, *id)).collect();
    let mut survey = Survey { keyspaces, ..Survey::default() };
    for table in &tables {
        survey.add_table(table).with_operation_context(OPERATION)?;
    }
    // A manifest can be intact but outdated. Unreadable metadata leaves that open.
    let is_outdated = survey.applied < checkpoint.lsn.0 && !survey.has_lost_metadata;
    if !is_complete || is_outdated {
        survey.lost = PartitionSet::all();
    }
    let mut last_key = None;
    for entry in Merger::new(tables.iter().map(|table| TableReader::new(table, 0)).collect()) {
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

/// Returns the table files, and whether they are known to be exactly those of the tree.
fn list_tables(dir: &Path) -> Result<(Vec<PathBuf>, bool), EngineError> {
    let tables_dir = dir.join(TABLES_DIR);
    let mut tables: Vec<PathBuf> = match fs::read_dir(&tables_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .with_operation_context("listing the tables")?,
    };
    let ids = match manifest::read_table_ids(dir) {
        Err(EngineError::Corrupt { .. }) => return Ok((tables, false)),
        ids => ids?,
    };
    let listed = Vec::from_iter(ids.iter().map(|id| tables_dir.join(id.to_string())));
    tables.retain(|table| listed.contains(table));
    let is_complete = tables.len() == listed.len();
    Ok((tables, is_complete))
}

/// Returns a property of a table, unless its metadata block is unreadable.
fn read_metadata(table: &Path, name: &str) -> Option<Slice> {
    let reader = TableReader { block_type: BlockType::Meta, ..TableReader::new(table, 0) };
    let mut entries = reader.map_while(Result::ok);
    Some(entries.find(|entry| &*entry.key.user_key == name.as_bytes())?.value)
}

/// The position of the newest version of a chunk.
struct ChunkLocation<'a> {
    seqno: SeqNo,
    table: &'a Path,
    block_offset: u64,
}

/// What a first pass over the tables has found.
#[derive(Default)]
struct Survey<'a> {
    keyspaces: BTreeMap<KeyspacePrefix, KeyspaceId>,
    chunks: BTreeMap<Slice, ChunkLocation<'a>>,
    lost: PartitionSet,
    has_lost_metadata: bool,
    /// The highest applied LSN in any table.
    applied: u64,
}

impl<'a> Survey<'a> {
    fn add_table(&mut self, table: &'a Path) -> lsm_tree::Result<()> {
        let mut reader = TableReader::new(table, 0);
        let mut previous_key = read_metadata(table, "key#min").unwrap_or_else(Slice::empty);
        while let Some(entry) = reader.next().transpose()? {
            let key = entry.key.user_key;
            let seqno = entry.key.seqno;
            if std::mem::take(&mut reader.has_skipped_data) {
                self.add_gap(&previous_key, &key);
            }
            if let (layout::APPLIED_KEY, Some(lsn)) = (&key[..], entry.value.first_chunk()) {
                self.applied = self.applied.max(u64::from_be_bytes(*lsn));
            }
            if layout::is_chunk_key(&key) && self.chunks.get(&key).is_none_or(|it| it.seqno < seqno)
            {
                // Copy the key, so that it does not keep its block in memory.
                let location = ChunkLocation { seqno, table, block_offset: reader.block_offset };
                self.chunks.insert(Slice::new(&key), location);
            }
            previous_key = key;
        }
        if reader.has_skipped_data {
            let last_key = read_metadata(table, "key#max");
            self.add_gap(&previous_key, last_key.as_deref().unwrap_or(&MAX_KEY));
        }
        Ok(())
    }

    /// Records that entries between two keys, inclusive, may be lost.
    fn add_gap(&mut self, after: &[u8], before: &[u8]) {
        self.has_lost_metadata |= after <= layout::APPLIED_KEY;
        for (prefix, keyspace) in &self.keyspaces {
            for (first, last) in layout::partitions_between(*prefix, after, before) {
                self.lost.insert_range((*keyspace, first), (*keyspace, last));
            }
        }
    }

    /// Returns the row that starts with `entry`, if there is one and all of its chunks are intact.
    fn to_row(&self, entry: &InternalValue) -> Result<Option<RowChange>, EngineError> {
        let key = &entry.key.user_key;
        let prefix = layout::parse_keyspace_prefix(key);
        let Some(&keyspace) = prefix.and_then(|it| self.keyspaces.get(&it)) else {
            return Ok(None);
        };
        if entry.is_tombstone() || layout::is_chunk_key(key) {
            return Ok(None);
        }
        let partition = partition_at(key, PREFIX_BYTES - size_of::<u16>())?;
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
            let mut block = TableReader::new(location.table, location.block_offset);
            let chunk = block.find(|it| !it.as_ref().is_ok_and(|it| it.key.user_key != chunk_key));
            let chunk = chunk.unwrap_or(Err(lsm_tree::Error::Unrecoverable));
            value.extend_from_slice(&chunk.with_operation_context(OPERATION)?.value);
            index += 1;
        }
        let key = Key::new(&key[PREFIX_BYTES..]);
        Ok(Some(RowChange { keyspace, partition, key, value: Some(Bytes::from(value)) }))
    }
}

/// Iterates over the entries in the intact blocks of one type in a table.
struct TableReader<'a> {
    path: &'a Path,
    block_type: BlockType,
    /// The remaining entries of the block at `block_offset`.
    entries: std::vec::IntoIter<InternalValue>,
    block_offset: u64,
    next_offset: u64,
    /// Set when the reader passes bytes that may have held entries.
    has_skipped_data: bool,
}

impl<'a> TableReader<'a> {
    fn new(path: &'a Path, offset: u64) -> Self {
        let entries = Default::default();
        TableReader {
            path,
            block_type: BlockType::Data,
            entries,
            block_offset: offset,
            next_offset: offset,
            has_skipped_data: false,
        }
    }

    /// Loads the next intact block, if there is one. No data block follows one of another type.
    fn load_block(&mut self) -> io::Result<()> {
        // A tree can have more tables than the process has file descriptors.
        let file = File::open(self.path)?;
        while let Some(header) = self.find_header(&file)?
            && (header.block_type == BlockType::Data || self.block_type != BlockType::Data)
        {
            let length = Header::serialized_len() + header.data_length as usize;
            self.block_offset = self.next_offset;
            self.next_offset += length as u64;
            if header.block_type != self.block_type {
                continue;
            }
            let bytes = file.read_around_bad_blocks(self.block_offset, length)?;
            if let Ok(block) = Block::from_reader(&mut &bytes[..], CompressionType::None) {
                let block = DataBlock::new(block);
                let entries = block.iter().map(|entry| entry.materialize(block.as_slice()));
                self.entries = Vec::from_iter(entries).into_iter();
                break;
            }
            self.has_skipped_data = true;
        }
        Ok(())
    }

    /// Advances to the next intact block header.
    fn find_header(&mut self, file: &File) -> io::Result<Option<Header>> {
        loop {
            let bytes = file.read_around_bad_blocks(self.next_offset, SEARCH_BYTES)?;
            for mut candidate in bytes.windows(Header::serialized_len()) {
                if let Ok(header) = Header::decode_from(&mut candidate) {
                    return Ok(Some(header));
                }
                self.has_skipped_data = true;
                self.next_offset += 1;
            }
            if bytes.len() < SEARCH_BYTES {
                // In a complete table, an index follows the data blocks.
                self.has_skipped_data = true;
                return Ok(None);
            }
        }
    }
}

impl Iterator for TableReader<'_> {
    type Item = lsm_tree::Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.entries.len() == 0
            && let Err(error) = self.load_block()
        {
            return Some(Err(error.into()));
        }
        self.entries.next().map(Ok)
    }
}
