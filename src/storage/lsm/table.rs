//! Verifies table files, and reads them without opening the tree.
//!
//! A block's checksum does not cover its position, so a stale or misplaced block passes it. Only the
//! checksum of the whole file, which is stored in the manifest, proves that a table is intact.

use std::fs::File;
use std::io::{self, BufRead};
use std::path::Path;

use lsm_tree::coding::Decode;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock, IndexBlock, KeyedBlockHandle};
use lsm_tree::{CompressionType, InternalValue, Slice, Table};
use xxhash_rust::xxh3::Xxh3Default;

use super::layout::tree_of_seqno;
use super::manifest::ListedTable;
use crate::engine::EngineError;
use crate::engine::guard::{ErrorContext, classify_read_error};
use crate::files::FileHandle;

/// How much of a table is read at a time in the search for the next block header.
const SEARCH_BYTES: usize = 4096;

/// How much of a table is read at a time to compute its checksum.
const CHECKSUM_BUFFER_BYTES: usize = 256 << 10;

/// An upper bound on the sections of a table file, which has about ten.
const MAX_SECTIONS: u32 = 1024;

/// Reads the whole file of an open table, and compares it with the checksum in the manifest.
pub(super) fn verify(table: &Table) -> Result<(), EngineError> {
    verify_checksum(&table.path, table.checksum().into_u128())
}

/// Like [`verify`], but only if the file has become too short for the table's data blocks.
pub(super) fn check_length(table: &Table) -> Result<(), EngineError> {
    let is_short = table.path.metadata().is_ok_and(|file| file.len() < table.metadata.file_size);
    if is_short { verify(table) } else { Ok(()) }
}

/// Returns [`EngineError::Corrupt`] unless the file has the `expected` checksum.
pub(super) fn verify_checksum(path: &Path, expected: u128) -> Result<(), EngineError> {
    let read_error = |error| classify_read_error("verifying a table", &error);
    let file = File::open(path).with_operation_context("opening a table")?;
    let mut reader = io::BufReader::with_capacity(CHECKSUM_BUFFER_BYTES, file);
    let mut hasher = Xxh3Default::new();
    while !reader.fill_buf().map_err(read_error)?.is_empty() {
        hasher.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    if hasher.digest128() == expected {
        return Ok(());
    }
    let detail = format!("lsm: table {} does not match its checksum", path.display());
    Err(EngineError::Corrupt { detail })
}

/// Reads the last key from the metadata of table `id` of a `tree`.
///
/// # Errors
/// Returns [`EngineError::Corrupt`] if the metadata is unreadable or belongs to another table.
pub(super) fn read_last_key(path: &Path, tree: usize, id: u64) -> Result<Slice, EngineError> {
    read_metadata(path, tree, id).map(|metadata| metadata.last_key)
}

/// Returns the sequence number after the highest one in `tables`. Fails like [`read_last_key`].
pub(super) fn read_next_seqno(tables: &[ListedTable], tree: usize) -> Result<u64, EngineError> {
    let mut next_seqno = 0;
    for table in tables {
        next_seqno = next_seqno.max(read_metadata(&table.path, tree, table.id)?.max_seqno + 1);
    }
    Ok(next_seqno)
}

struct TableMetadata {
    last_key: Slice,
    max_seqno: u64,
}

fn read_metadata(path: &Path, tree: usize, id: u64) -> Result<TableMetadata, EngineError> {
    let file = File::open(path).map_err(|error| classify_read_error("opening a table", &error))?;
    let read = || {
        let entries = decode_entries(read_section(&file, &["meta"], BlockType::Meta)?.pop()?);
        let property = |name: &str| {
            let entry = entries.iter().find(|entry| &*entry.key.user_key == name.as_bytes())?;
            Some(entry.value.clone())
        };
        let number = |name| property(name)?.first_chunk().copied().map(u64::from_le_bytes);
        let max_seqno = number("seqno#max")?;
        let is_in_place = number("table_id")? == id && tree_of_seqno(max_seqno) == tree;
        is_in_place.then_some(TableMetadata { last_key: property("key#max")?, max_seqno })
    };
    read().ok_or_else(|| EngineError::Corrupt {
        detail: format!("lsm: {} has invalid metadata, or that of another table", path.display()),
    })
}

/// Returns the position and the last key of each data block, if the index is readable and describes
/// consecutive blocks that end with the table's last key.
pub(super) fn read_index(path: &Path, last_key: &Slice) -> Option<Vec<KeyedBlockHandle>> {
    let mut index = Vec::new();
    // Without an index section, the top-level index points directly to the data blocks.
    for block in read_section(&File::open(path).ok()?, &["index", "tli"], BlockType::Index)? {
        let block = IndexBlock::new(block);
        index.extend(block.iter().map(|handle| handle.materialize(block.as_slice())));
    }
    let is_consecutive = index
        .is_sorted_by(|a: &KeyedBlockHandle, b| a.offset().0 + u64::from(a.size()) == b.offset().0);
    (is_consecutive && index.last()?.end_key() == last_key).then_some(index)
}

/// Returns the blocks of the first existing section in `names`, if all of them are valid.
fn read_section(mut file: &File, names: &[&str], block_type: BlockType) -> Option<Vec<Block>> {
    // The `sfa` crate allocates memory for all sections before it verifies their checksum, and a
    // failed allocation aborts the process.
    if read_section_count(file).ok()? > MAX_SECTIONS {
        return None;
    }
    let archive = sfa::Reader::from_reader(&mut file).ok()?;
    let section = names.iter().find_map(|name| archive.toc().section(name.as_bytes()))?;
    let bytes = file.read_around_bad_blocks(section.pos(), section.len() as usize).ok()?;
    let mut rest = &bytes[..];
    let mut blocks = Vec::new();
    while !rest.is_empty() {
        blocks.push(Block::from_reader(&mut rest, CompressionType::None).ok()?);
    }
    blocks.iter().all(|block| block.header.block_type == block_type).then_some(blocks)
}

/// A table ends with the position and the length of its section list, as 64-bit numbers. The list
/// starts with four magic bytes and the count.
fn read_section_count(file: &File) -> io::Result<u32> {
    let mut position = [0; 8];
    file.read_at(file.size_bytes()?.saturating_sub(16), &mut position)?;
    let mut count = [0; 4];
    file.read_at(u64::from_le_bytes(position).saturating_add(4), &mut count)?;
    Ok(u32::from_le_bytes(count))
}

/// Decodes a block with or without compression, because the metadata that names it may be lost.
///
/// An uncompressed data block starts with a value type, which is below 16. To LZ4, that is a
/// reference to earlier output, and so always an error.
fn decode_block(bytes: &[u8]) -> lsm_tree::Result<Block> {
    let decode = |compression| Block::from_reader(&mut &bytes[..], compression);
    decode(CompressionType::Lz4).or_else(|_| decode(CompressionType::None))
}

fn decode_entries(block: Block) -> Vec<InternalValue> {
    let block = DataBlock::new(block);
    block.iter().map(|entry| entry.materialize(block.as_slice())).collect()
}

/// Determines which data blocks of a file count as part of the table.
pub(super) enum BlockSelection {
    /// The file matches its checksum, so an invalid block is an error.
    All,
    /// The valid blocks that end with the entry that this index lists for their position.
    Indexed(Vec<KeyedBlockHandle>),
    /// The valid blocks that a search finds.
    Found,
}

/// Iterates over the entries in the selected blocks of a table, in key order.
pub(super) struct TableReader<'a> {
    path: &'a Path,
    /// The blocks of any other tree are skipped.
    tree: usize,
    selection: &'a BlockSelection,
    /// The remaining entries of the block at `block_offset`.
    entries: std::vec::IntoIter<InternalValue>,
    last_key: Slice,
    pub(super) block_offset: u64,
    next_offset: u64,
    pub(super) blocks_read: usize,
}

impl<'a> TableReader<'a> {
    pub(super) fn new(
        path: &'a Path,
        tree: usize,
        selection: &'a BlockSelection,
        offset: u64,
    ) -> Self {
        TableReader {
            path,
            tree,
            selection,
            entries: Default::default(),
            last_key: Slice::empty(),
            block_offset: offset,
            next_offset: offset,
            blocks_read: 0,
        }
    }

    /// Loads the next selected block, if there is one.
    fn load_block(&mut self) -> lsm_tree::Result<()> {
        // A tree can have more tables than the process has file descriptors.
        let file = File::open(self.path)?;
        while let Some(length) = self.seek_block(&file)? {
            let indexed = self.next_index_entry();
            self.block_offset = self.next_offset;
            self.next_offset += length as u64;
            let bytes = file.read_around_bad_blocks(self.block_offset, length)?;
            if Header::decode_from(&mut &bytes[..]).is_ok_and(|it| it.block_type != BlockType::Data)
            {
                continue;
            }
            let entries = match decode_block(&bytes) {
                Ok(block) => decode_entries(block),
                Err(error) if matches!(self.selection, BlockSelection::All) => return Err(error),
                Err(_) => continue,
            };
            let Some((first, last)) = entries.first().zip(entries.last()) else { continue };
            let matches_index = indexed.is_none_or(|indexed| {
                *indexed.end_key() == last.key.user_key && indexed.seqno() == last.key.seqno
            });
            let is_in_tree = tree_of_seqno(last.key.seqno) == self.tree;
            if is_in_tree && matches_index && first.key.user_key >= self.last_key {
                self.last_key = last.key.user_key.clone();
                self.entries = entries.into_iter();
                self.blocks_read += 1;
                break;
            }
        }
        Ok(())
    }

    fn next_index_entry(&self) -> Option<&'a KeyedBlockHandle> {
        let BlockSelection::Indexed(index) = self.selection else { return None };
        index.get(index.partition_point(|handle| handle.offset().0 < self.next_offset))
    }

    /// Advances to the next possible data block, and returns its length.
    fn seek_block(&mut self, file: &File) -> lsm_tree::Result<Option<usize>> {
        let header_bytes = Header::serialized_len();
        let header = match self.selection {
            BlockSelection::All => {
                let bytes = file.read_around_bad_blocks(self.next_offset, header_bytes)?;
                let header = Header::decode_from(&mut &bytes[..])?;
                // An index follows the last data block.
                (header.block_type == BlockType::Data).then_some(header)
            }
            BlockSelection::Indexed(_) => {
                let Some(handle) = self.next_index_entry() else { return Ok(None) };
                self.next_offset = handle.offset().0;
                return Ok(Some(handle.size() as usize));
            }
            BlockSelection::Found => self.find_header(file)?,
        };
        Ok(header.map(|header| header_bytes + header.data_length as usize))
    }

    /// Advances to the next valid block header.
    fn find_header(&mut self, file: &File) -> io::Result<Option<Header>> {
        loop {
            let bytes = file.read_around_bad_blocks(self.next_offset, SEARCH_BYTES)?;
            for mut candidate in bytes.windows(Header::serialized_len()) {
                if let Ok(header) = Header::decode_from(&mut candidate) {
                    return Ok(Some(header));
                }
                self.next_offset += 1;
            }
            if bytes.len() < SEARCH_BYTES {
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
            return Some(Err(error));
        }
        self.entries.next().map(Ok)
    }
}
