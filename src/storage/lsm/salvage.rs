//! Finds the corrupt trees of an engine, and copies the intact entries of one into a new tree.
//!
//! The entries are read directly from the table files. They keep their keys and sequence numbers, so
//! the checkpoint marker describes the new tree as well as the old one.
//!
//! If a table does not match its checksum, any of its blocks may be stale or misplaced. Its readable
//! rows are kept, but all partitions of the tree count as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use lsm_tree::compaction::MoveDown;
use lsm_tree::config::{CompressionPolicy, PinningPolicy};
use lsm_tree::merge::Merger;
use lsm_tree::{AbstractTree, CompressionType, Config, InternalValue, SeqNo, Slice, ValueType};

use super::compaction::LAST_LEVEL;
use super::directories;
use super::layout::{self, CHUNK_BYTES, META_PREFIX};
use super::manifest::{self, TABLES_DIR};
use super::open_tree;
use super::prefixes::{Prefixes, TreeCheckpoint};
use super::table::{self, BlockSelection, TableReader};
use super::tree::TreeResources;
use super::view::LATEST_SEQNO;
use crate::engine::guard::ErrorContext;
use crate::engine::markers::{Checkpoint, clear_corruption, record_corruption};
use crate::engine::{EngineError, LEADING_PARTITION};
use crate::partition_set::PartitionSet;
use crate::store::unknown_watermark_row;

const OPERATION: &str = "salvaging a tree";

type Entries<'a> = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + 'a>;

/// A tree that must be salvaged before the engine can be opened.
#[derive(Debug)]
pub(crate) struct CorruptTree {
    pub(crate) dir: PathBuf,
    index: usize,
    tree_count: usize,
}

/// The result of [`CorruptTree::copy_to`].
#[derive(Debug, Default)]
pub(crate) struct SalvageReport {
    /// The partitions in which rows may be missing or outdated.
    pub(crate) lost: PartitionSet,
    /// The intact files whose rows were copied, relative to the corrupt directory.
    pub(crate) copied_files: Vec<PathBuf>,
}

/// Returns the trees in the engine directory `dir` that do not open, and clears the engine's own
/// corruption marker.
///
/// If that is one tree, the others are left to the scrub. Otherwise, or if the corruption
/// `is_recurring`, their tables are verified too, because each later finding would cost a restart.
pub(crate) fn find_corrupt_trees(
    dir: &Path,
    is_recurring: bool,
) -> Result<Vec<CorruptTree>, EngineError> {
    let checkpoint = Checkpoint::load(dir).with_operation_context(OPERATION)?.unwrap_or_default();
    let dirs = directories::tree_dirs(dir, &checkpoint);
    let resources = TreeResources::new(0);
    let mut corrupt = BTreeSet::new();
    for index in 0..dirs.len() {
        match open_tree(&dirs, index, &checkpoint, &resources) {
            Err(EngineError::Corrupt { .. }) => _ = corrupt.insert(index),
            opened => _ = opened?,
        }
    }
    if is_recurring || corrupt.len() != 1 {
        for index in &BTreeSet::from_iter(0..dirs.len()) - &corrupt {
            match verify_tables(&dirs[index]) {
                Err(EngineError::Corrupt { detail }) => {
                    record_corruption(&dirs[index], &detail);
                    corrupt.insert(index);
                }
                verified => verified?,
            }
        }
    }
    // A single tree shares the engine's marker, which must remain until the tree is replaced.
    if dirs.len() > 1 {
        clear_corruption(dir).with_operation_context(OPERATION)?;
    }
    let tree_count = dirs.len();
    let to_tree = |index: usize| CorruptTree { dir: dirs[index].clone(), index, tree_count };
    Ok(corrupt.into_iter().map(to_tree).collect())
}

fn verify_tables(dir: &Path) -> Result<(), EngineError> {
    let tables = manifest::read_tables(dir)?;
    tables.iter().try_for_each(|table| table::verify_checksum(&table.path, table.checksum))
}

impl CorruptTree {
    /// Writes the newest intact version of every live row to a durable and verified tree in `target`.
    pub(crate) fn copy_to(
        &self,
        target: &Path,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<SalvageReport, EngineError> {
        let durable =
            checkpoint.and_then(|it| it.trees.get(self.index)).cloned().unwrap_or_default();
        let lsn = checkpoint.map_or(0, |checkpoint| checkpoint.lsn.0);
        let (mut tables, is_listed) = self.list_tables(&durable)?;
        let survey = Survey::read(&mut tables, is_listed)?;
        let applied = survey.metadata.get(layout::APPLIED_KEY).and_then(|it| it.value).unwrap_or(0);
        // A manifest can be intact but outdated. Format 1 does not retain its highest number.
        let is_current = match self.tree_count {
            1 => applied >= lsn,
            _ => survey.next_seqno >= durable.next_seqno,
        };
        let has_all_tables = is_listed && is_current && checkpoint.is_some();
        let is_intact = has_all_tables && survey.intact_tables.len() == tables.len();
        if has_all_tables {
            self.delete_other_tables(&tables).with_operation_context(OPERATION)?;
        }

        let mut prefixes = survey.prefixes((!is_intact).then_some(&durable));
        let seqno = survey.next_seqno.max(durable.next_seqno).max(layout::first_seqno(self.index));
        let mut new_entries = BTreeMap::new();
        if layout::tree_index(LEADING_PARTITION, self.tree_count) == self.index {
            let row = unknown_watermark_row();
            let prefix = *prefixes.keyspaces.entry(row.keyspace).or_insert(seqno);
            let key = layout::row_key(prefix, row.partition, row.key.as_bytes());
            // Computing the watermark again reads all trees, so keep it unless it may be outdated.
            if !has_all_tables || prefix == seqno || tables.iter().any(|it| it.may_have_lost(&key))
            {
                new_entries.insert(key, row.value.unwrap_or_default().to_vec());
            }
        }
        let metadata = self.metadata(&prefixes, applied.max(lsn), !survey.chunks.is_empty());
        new_entries.extend(metadata.into_iter().map(|(key, it)| (key, it.to_be_bytes().to_vec())));

        let owners = prefixes.owners();
        let mut sources: Vec<Entries<'_>> = Vec::new();
        sources.push(Box::new(new_entries.into_iter().map(|(key, value)| {
            Ok(InternalValue::from_components(key, value, seqno + 1, ValueType::Value))
        })));
        for table in &tables {
            sources.push(Box::new(table.read_from(0).filter(|entry| {
                !entry.as_ref().is_ok_and(|entry| owners.locate(&entry.key.user_key).is_none())
            })));
        }
        let mut filter = EntryFilter { chunks: survey.chunks, is_intact, ..EntryFilter::default() };
        let entries = Merger::new(sources)
            .filter(|entry| !entry.as_ref().is_ok_and(|entry| !filter.keep(entry)));
        write_tree(target, Box::new(entries)).map_err(describe_copy_error)?;
        verify_tables(target)?;
        if let Some(checkpoint) = checkpoint.filter(|_| self.tree_count == 1) {
            checkpoint.store(target).with_operation_context(OPERATION)?;
        }

        let lost = match self.tree_count {
            _ if filter.is_intact => PartitionSet::default(),
            1 => PartitionSet::all(),
            _ => PartitionSet::of_tree(self.index),
        };
        // Without the marker, an intact table can have rows whose prefix is unknown.
        let copied_files = if checkpoint.is_some() { survey.intact_tables } else { Vec::new() };
        Ok(SalvageReport { lost, copied_files })
    }

    fn table_paths(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(self.dir.join(TABLES_DIR)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.path())).collect(),
        }
    }

    /// Deletes the output of an interrupted compaction, which occupies the space for the copy.
    fn delete_other_tables(&self, listed: &[TableFile]) -> io::Result<()> {
        let is_unlisted = |path: &PathBuf| listed.iter().all(|table| table.path != *path);
        self.table_paths()?.into_iter().filter(is_unlisted).try_for_each(fs::remove_file)
    }

    /// Returns the table files, and whether they are exactly those in the manifest. If the manifest
    /// is outdated or names a missing table, the unlisted files are included, as they may be newer.
    fn list_tables(&self, durable: &TreeCheckpoint) -> Result<(Vec<TableFile>, bool), EngineError> {
        let paths = self.table_paths().with_operation_context("listing the tables")?;
        let tree = self.index;
        let listed = match manifest::read_tables(&self.dir) {
            Err(EngineError::Corrupt { .. }) => {
                let unlisted = |path| TableFile::unverified(path, tree);
                return Ok((paths.into_iter().map(unlisted).collect(), false));
            }
            listed => listed?,
        };
        let is_outdated = self.tree_count > 1
            && table::read_next_seqno(&listed, tree).is_ok_and(|next| next < durable.next_seqno);
        let is_complete = !is_outdated
            && self.dir.join(manifest::CURRENT_FILE).exists()
            && listed.iter().all(|table| paths.contains(&table.path));
        let mut tables = Vec::new();
        for path in paths {
            match listed.iter().find(|table| table.path == path) {
                Some(table) => tables.push(TableFile::inspect(path, table.checksum, tree)?),
                None if is_complete => {}
                None => tables.push(TableFile::unverified(path, tree)),
            }
        }
        Ok((tables, is_complete))
    }

    /// Returns the metadata of the new tree, which has no garbage.
    fn metadata(&self, prefixes: &Prefixes, lsn: u64, has_chunks: bool) -> Vec<(Vec<u8>, u64)> {
        let mut entries = vec![
            (layout::FORMAT_KEY.to_vec(), layout::FORMAT),
            (layout::APPLIED_KEY.to_vec(), lsn),
            (layout::LAST_DROP_KEY.to_vec(), 0),
        ];
        entries.extend(has_chunks.then(|| (layout::HAS_CHUNKS_KEY.to_vec(), 1)));
        for (keyspace, prefix) in &prefixes.keyspaces {
            entries.push((layout::keyspace_metadata_key(*keyspace), *prefix));
        }
        for (location, prefix) in &prefixes.partitions {
            entries.push((layout::partition_metadata_key(*location), *prefix));
        }
        entries
    }
}

/// Creates a tree with the sorted `entries` in its last level, where they need no compaction.
fn write_tree(dir: &Path, entries: Entries<'_>) -> lsm_tree::Result<()> {
    let tree = Config::new(dir, Default::default(), Default::default())
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        .index_block_partitioning_policy(PinningPolicy::new([true]))
        .filter_block_partitioning_policy(PinningPolicy::new([true]))
        .open()?;
    let (tables, _) = tree.flush_to_tables(entries)?.unwrap_or_default();
    tree.register_tables(&tables, None, None, &[], LATEST_SEQNO)?;
    tree.compact(Arc::new(MoveDown(0, LAST_LEVEL)), LATEST_SEQNO)
}

fn describe_copy_error(error: lsm_tree::Error) -> EngineError {
    let detail = match error {
        lsm_tree::Error::Io(error) if error.kind() == io::ErrorKind::StorageFull => {
            "the disk ran low on space; add or free disk space".to_owned()
        }
        error => error.to_string(),
    };
    EngineError::Failed { during: OPERATION, detail }
}

/// A table file, and how far it can be trusted.
struct TableFile {
    path: PathBuf,
    tree: usize,
    selection: BlockSelection,
}

impl TableFile {
    fn inspect(path: PathBuf, checksum: u128, tree: usize) -> Result<TableFile, EngineError> {
        match table::verify_checksum(&path, checksum) {
            Ok(()) => Ok(TableFile { path, tree, selection: BlockSelection::All }),
            Err(EngineError::Corrupt { .. }) => Ok(TableFile::unverified(path, tree)),
            Err(error) => Err(error),
        }
    }

    fn unverified(path: PathBuf, tree: usize) -> TableFile {
        let read_index = || {
            let id = path.file_name()?.to_str()?.parse().ok()?;
            table::read_index(&path, &table::read_last_key(&path, tree, id).ok()?)
        };
        let selection = read_index().map_or(BlockSelection::Found, BlockSelection::Indexed);
        TableFile { path, tree, selection }
    }

    fn read_from(&self, offset: u64) -> TableReader<'_> {
        TableReader::new(&self.path, self.tree, &self.selection, offset)
    }

    /// Returns whether `key` may have been in a part of the table that is unreadable.
    fn may_have_lost(&self, key: &[u8]) -> bool {
        let BlockSelection::Indexed(index) = &self.selection else {
            return matches!(self.selection, BlockSelection::Found);
        };
        index.iter().find(|block| &block.end_key()[..] >= key).is_some_and(|block| {
            let mut reader = self.read_from(block.offset().0);
            !matches!(reader.next(), Some(Ok(_))) || reader.block_offset != block.offset().0
        })
    }
}

/// The newest readable version of a key.
#[derive(Clone, Copy)]
struct NewestEntry {
    seqno: SeqNo,
    /// The number in a metadata key, or the length of a chunk. `None` if the key was removed.
    value: Option<u64>,
}

/// What a first pass over the tables has found.
#[derive(Default)]
struct Survey {
    metadata: BTreeMap<Vec<u8>, NewestEntry>,
    chunks: BTreeMap<Vec<u8>, NewestEntry>,
    next_seqno: SeqNo,
    /// The relative paths of the tables that were read completely.
    intact_tables: Vec<PathBuf>,
}

impl Survey {
    /// Reads all tables. A table with an invalid block becomes unverified, even if it matches its
    /// checksum, because the block may have been corrupted in memory before it was written.
    fn read(tables: &mut [TableFile], is_listed: bool) -> Result<Survey, EngineError> {
        let mut survey = Survey::default();
        for table in tables {
            match survey.add_table(table, is_listed) {
                Err(EngineError::Corrupt { .. }) => {
                    *table = TableFile::unverified(table.path.clone(), table.tree);
                    survey.add_table(table, is_listed)?;
                }
                added => added?,
            }
        }
        Ok(survey)
    }

    fn add_table(&mut self, table: &TableFile, is_listed: bool) -> Result<(), EngineError> {
        let mut reader = table.read_from(0);
        for entry in &mut reader {
            self.add_entry(&entry.with_operation_context(OPERATION)?);
        }
        let is_intact = match &table.selection {
            // The table may belong to another tree.
            BlockSelection::All => reader.blocks_read > 0,
            // Without a manifest, the index is the only evidence.
            BlockSelection::Indexed(index) => !is_listed && reader.blocks_read == index.len(),
            BlockSelection::Found => false,
        };
        if is_intact {
            let name = table.path.file_name().unwrap_or_default();
            self.intact_tables.push(Path::new(TABLES_DIR).join(name));
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: &InternalValue) {
        let key = &entry.key.user_key[..];
        let seqno = entry.key.seqno;
        self.next_seqno = self.next_seqno.max(seqno + 1);
        let record = |newest: &mut BTreeMap<Vec<u8>, NewestEntry>, value| {
            if newest.get(key).is_none_or(|newest| newest.seqno < seqno) {
                newest.insert(key.to_vec(), NewestEntry { seqno, value });
            }
        };
        if layout::parse_keyspace_prefix(key) == Some(META_PREFIX) {
            record(&mut self.metadata, entry.value.first_chunk().copied().map(u64::from_be_bytes));
        } else if layout::is_chunk_key(key) {
            record(&mut self.chunks, (!entry.is_tombstone()).then_some(entry.value.len() as u64));
        }
    }

    /// Returns the prefixes of the live rows. Metadata that is older than `checkpoint` is ignored,
    /// because the drop that replaced it may be lost.
    fn prefixes(&self, checkpoint: Option<&TreeCheckpoint>) -> Prefixes {
        let TreeCheckpoint { next_seqno, mut prefixes } = checkpoint.cloned().unwrap_or_default();
        // The marker of format 1 has no sequence number. The WAL has all later changes.
        if next_seqno == 0 && !prefixes.keyspaces.is_empty() {
            return prefixes;
        }
        for (key, entry) in self.metadata.iter().filter(|(_, entry)| entry.seqno >= next_seqno) {
            prefixes.apply_entry(key, entry.value);
        }
        prefixes
    }
}

/// Selects the newest version of each row, if all of its chunks are readable.
#[derive(Default)]
struct EntryFilter {
    chunks: BTreeMap<Vec<u8>, NewestEntry>,
    /// The further chunks of the selected rows, which sort after those rows.
    selected_chunks: BTreeSet<Vec<u8>>,
    last_key: Option<Slice>,
    /// Whether the tree has lost no entry.
    is_intact: bool,
}

impl EntryFilter {
    /// Must be called in key order, with the newest version of each key first.
    fn keep(&mut self, entry: &InternalValue) -> bool {
        let key = &entry.key.user_key;
        if self.last_key.replace(key.clone()).as_ref() == Some(key) || entry.is_tombstone() {
            return false;
        }
        if layout::is_chunk_key(key) {
            return self.selected_chunks.remove(&key[..]);
        }
        let mut chunk_keys = Vec::new();
        let mut length = entry.value.len() as u64;
        while length == CHUNK_BYTES as u64 {
            let index = chunk_keys.len() + 1;
            let chunk_key = layout::chunk_key(key, index);
            // After a loss, only consecutive sequence numbers prove that chunks belong together.
            let chunk = (self.chunks.get(&chunk_key))
                .filter(|chunk| self.is_intact || chunk.seqno == entry.key.seqno + index as u64);
            let Some(chunk_length) = chunk.and_then(|chunk| chunk.value) else {
                self.is_intact = false;
                return false;
            };
            length = chunk_length;
            chunk_keys.push(chunk_key);
        }
        self.selected_chunks.extend(chunk_keys);
        true
    }
}
