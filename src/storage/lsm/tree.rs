//! Opening, reading, writing and flushing one tree. A tree depends on no other tree.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use lsm_tree::config::{CompressionPolicy, PinningPolicy};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable, Guard as _,
    InternalValue, Memtable, SequenceNumberCounter, Slice, Table, TableId, ValueType,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rlimit::Resource;

use super::layout::{self, CHUNK_BYTES, KeyspacePrefix, META_PREFIX, PREFIX_BYTES};
use super::live_files::LiveFiles;
use super::manifest::{self, TABLES_DIR};
use super::merge::FilterFactory;
use super::prefixes::{Prefixes, TreeCheckpoint};
use super::view::{LATEST_SEQNO, ReadView};
use super::writeback::WritebackPacer;
use super::{garbage, table};
use crate::disk::sync_dir;
use crate::engine::cache::RowCache;
use crate::engine::guard::{ErrorContext, catch_panic, classify_read_error, fail_if_lost};
use crate::engine::markers::{record_corruption, recorded_corruption};
use crate::engine::{EngineError, MAX_PAGE_BYTES, RowChange, partition_at};

/// The memory and file descriptors that all trees share.
pub(super) struct TreeResources {
    pub(super) row_cache: RowCache,
    block_cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    /// The number of tables that the [`LiveFiles`] of all trees hold.
    held_tables: AtomicUsize,
}

impl TreeResources {
    pub(super) fn new(cache_bytes: u64) -> Arc<TreeResources> {
        // The block cache also holds the index blocks, which take about 1% of the data size.
        Arc::new(TreeResources {
            row_cache: RowCache::new(cache_bytes / 2),
            block_cache: Arc::new(Cache::with_capacity_bytes(cache_bytes / 2)),
            descriptors: Arc::new(DescriptorTable::new(table_descriptors())),
            held_tables: AtomicUsize::new(0),
        })
    }
}

/// A row that goes into a table without passing through the tree's memtable.
struct TableRow<'v> {
    key: Vec<u8>,
    value: &'v [u8],
}

/// One LSM tree. Its row writes, drops and flushes must not run concurrently with one another.
pub(super) struct Tree {
    pub(super) dir: PathBuf,
    pub(super) index: usize,
    pub(super) lsm: AnyTree,
    resources: Arc<TreeResources>,
    pub(super) files: Mutex<LiveFiles>,
    writeback: WritebackPacer,
    /// Allocates both the sequence numbers of writes and key prefixes.
    ///
    /// Sharing one counter ensures that a prefix is never reused while rows with that prefix remain
    /// in the tree. A prefix is lower than the sequence numbers of its rows, and after a restart the
    /// counter resumes above the highest sequence number in the tree.
    pub(super) seqnos: SequenceNumberCounter,
    /// Serializes writes with replacements of `view`, so that `view` includes every written row.
    writer: Mutex<WriterState>,
    pub(super) view: RwLock<ReadView>,
    pub(super) prefixes: RwLock<Prefixes>,
    /// The state after the last flush.
    pub(super) durable: Mutex<TreeCheckpoint>,
    /// The sequence number of the last flushed drop, or 0 if the tables have no dropped rows.
    pub(super) last_durable_drop: AtomicU64,
    /// The estimated size of the overwritten and deleted rows in the tables.
    pub(super) garbage_bytes: AtomicU64,
    /// The total that flushes have added to `garbage_bytes`.
    pub(super) added_garbage_bytes: AtomicU64,
    /// Shared by the merges in progress.
    pub(super) merge_lock: RwLock<()>,
    /// Held while a row of several chunks is read or replaced, so that no read mixes two versions.
    chunk_lock: RwLock<()>,
    /// Whether any row has ever had several chunks. Until then, writes do not look for old chunks.
    has_chunks: AtomicBool,
}

#[derive(Default)]
struct WriterState {
    /// The estimated bytes that writes have made obsolete since the last flush.
    unflushed_garbage_bytes: u64,
    /// Like [`Tree::last_durable_drop`], including unflushed drops.
    last_drop: u64,
}

impl Tree {
    /// Opens or creates the tree in `dir`. Fails if it is corrupt.
    pub(super) fn open(
        dir: &Path,
        index: usize,
        resources: &Arc<TreeResources>,
    ) -> Result<Tree, EngineError> {
        if let Some(detail) = recorded_corruption(dir) {
            return Err(EngineError::Corrupt { detail });
        }
        // The `lsm-tree` crate does not check that a file holds the table that it is named after.
        for listed in manifest::read_tables(dir)? {
            table::read_last_key(&listed.path, index, listed.id)?;
        }
        let seqnos = SequenceNumberCounter::new(layout::first_seqno(index));
        // Pin complete indexes and filters only for level 0. Other levels load theirs in small
        // blocks through the cache, so that memory use does not grow with the data.
        let config = Config::new(dir, seqnos.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::clone(&resources.block_cache))
            .use_descriptor_table(Some(Arc::clone(&resources.descriptors)))
            .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
            .index_block_pinning_policy(PinningPolicy::new([true, false]))
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .with_compaction_filter_factory(Some(Arc::new(FilterFactory)));
        catch_panic("opening", || {
            let lsm = config.open().with_operation_context("opening")?;
            let AnyTree::Standard(opened) = &lsm else {
                unreachable!("invariant: values are not stored in separate files")
            };
            let tree = Tree {
                dir: dir.to_owned(),
                index,
                resources: Arc::clone(resources),
                files: Mutex::default(),
                writeback: WritebackPacer::new(
                    dir.join(TABLES_DIR),
                    opened.table_id_counter.clone(),
                ),
                seqnos,
                writer: Mutex::default(),
                view: RwLock::new(ReadView::new(&lsm, None)),
                lsm,
                prefixes: RwLock::default(),
                durable: Mutex::default(),
                last_durable_drop: AtomicU64::new(0),
                garbage_bytes: AtomicU64::new(0),
                added_garbage_bytes: AtomicU64::new(0),
                merge_lock: RwLock::default(),
                chunk_lock: RwLock::default(),
                has_chunks: AtomicBool::default(),
            };
            tree.check_format()?;
            tree.load_metadata()?;
            sync_dir(dir).with_operation_context("syncing the engine directory")?;
            tree.check_files()?;
            Ok(tree)
        })
    }

    fn load_metadata(&self) -> Result<(), EngineError> {
        let mut prefixes = Prefixes::default();
        for entry in self.lsm.prefix(META_PREFIX.to_be_bytes(), LATEST_SEQNO, None) {
            let (key, value) = entry.into_inner().with_operation_context("reading metadata")?;
            prefixes.apply_entry(&key, Some(decode_u64(&value)?));
        }
        let next_seqno = self.lsm.get_highest_persisted_seqno().map_or(0, |highest| highest + 1);
        self.seqnos.fetch_max(next_seqno);
        *self.prefixes.write() = prefixes.clone();
        *self.durable.lock() = TreeCheckpoint { next_seqno, prefixes };
        // Format 1 does not record whether there are dropped rows.
        let last_drop = self.get_meta(layout::LAST_DROP_KEY)?.unwrap_or(next_seqno.min(1));
        self.writer.lock().last_drop = last_drop;
        self.last_durable_drop.store(last_drop, Ordering::Release);
        self.garbage_bytes
            .store(self.get_meta(layout::GARBAGE_KEY)?.unwrap_or(0), Ordering::Relaxed);
        self.has_chunks.store(self.get_meta(layout::HAS_CHUNKS_KEY)?.is_some(), Ordering::Relaxed);
        Ok(())
    }

    /// Runs an operation on this tree, and records any corruption in the tree's directory.
    pub(super) fn run<T>(
        &self,
        during: &'static str,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let result = catch_panic(during, operation);
        if let Err(EngineError::Corrupt { detail }) = &result {
            record_corruption(&self.dir, detail);
        }
        result
    }

    /// Holds the files of the current version, and releases all others. Fails if one is lost.
    pub(super) fn check_files(&self) -> Result<(), EngineError> {
        fail_if_lost(self.refresh_files().with_operation_context("checking its files")?)
    }

    fn refresh_files(&self) -> io::Result<Option<PathBuf>> {
        let held_tables = &self.resources.held_tables;
        let limit = table_descriptors();
        let mut files = self.files.lock();
        let before = files.held_tables();
        let unused = limit.saturating_sub(held_tables.load(Ordering::Relaxed));
        let lost = files.refresh(&self.lsm, before + unused);
        held_tables.fetch_add(files.held_tables(), Ordering::Relaxed);
        held_tables.fetch_sub(before, Ordering::Relaxed);
        lost
    }

    /// Returns the path of a lost manifest or table.
    pub(super) fn find_lost_file(&self) -> Option<PathBuf> {
        // A panic in the `lsm-tree` crate may have poisoned its locks.
        match catch_panic("checking its files", || Ok(self.refresh_files())) {
            Ok(Ok(lost)) => lost,
            // The new version is incomplete, so the previous one must be restored.
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => Some(self.dir.clone()),
            _ => None,
        }
    }

    fn check_format(&self) -> Result<(), EngineError> {
        let supported = layout::FORMAT;
        match self.get_meta(layout::FORMAT_KEY)? {
            None if self.lsm.table_count() == 0 => {}
            None => {
                return Err(corruption_error(
                    "the LSM tree has table files, but the format version is missing from its \
                 metadata",
                ));
            }
            Some(found) if (1..=supported).contains(&found) => {}
            Some(found) => {
                let detail = format!(
                    "the engine's data has unsupported format {found} (this version supports \
                     format {supported}); run the version that wrote it, or a newer one"
                );
                return Err(EngineError::Failed { during: "checking the format version", detail });
            }
        }
        Ok(())
    }

    pub(super) fn get_meta(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        let stored = self.view.read().get(key).with_operation_context("reading metadata")?;
        stored.as_ref().map(decode_u64).transpose()
    }

    /// Writes a metadata key, or removes it if `number` is `None`.
    fn put_meta(&self, writer: &WriterState, key: &[u8], number: Option<u64>) {
        let bytes = number.map(u64::to_be_bytes);
        let value = bytes.as_ref().map(|bytes| &bytes[..]);
        self.write_to_memtable(writer, key, value, self.seqnos.next());
        self.prefixes.write().apply_entry(key, number);
    }

    /// Returns the prefix of a partition, and adds its keyspace to this tree if necessary.
    pub(super) fn get_or_create_prefix(&self, location: KeyspacePartition) -> KeyspacePrefix {
        let writer = self.writer.lock();
        self.prefix(location).unwrap_or_else(|| {
            let prefix = self.seqnos.next();
            self.put_meta(&writer, &layout::keyspace_metadata_key(location.0), Some(prefix));
            prefix
        })
    }

    pub(super) fn prefix(&self, location: KeyspacePartition) -> Option<KeyspacePrefix> {
        self.prefixes.read().get(location)
    }

    pub(super) fn drop_partition(&self, location: KeyspacePartition) {
        let mut writer = self.writer.lock();
        if self.prefix(location).is_some() {
            let prefix = self.seqnos.next();
            writer.last_drop = prefix;
            self.put_meta(&writer, &layout::partition_metadata_key(location), Some(prefix));
        }
    }

    pub(super) fn drop_keyspace(&self, keyspace: KeyspaceId) {
        let first = (keyspace, PartitionId(0));
        let mut writer = self.writer.lock();
        if self.prefix(first).is_some() {
            writer.last_drop = self.seqnos.next();
            // The keyspace goes first, or reads would return the first generation of a partition.
            self.put_meta(&writer, &layout::keyspace_metadata_key(keyspace), None);
            for location in self.partitions_with_own_prefix(first) {
                self.put_meta(&writer, &layout::partition_metadata_key(location), None);
            }
        }
    }

    fn partitions_with_own_prefix(&self, from: KeyspacePartition) -> Vec<KeyspacePartition> {
        let range = from..=(from.0, PartitionId(u16::MAX));
        self.prefixes.read().partitions.range(range).map(|(location, _)| *location).collect()
    }

    /// Returns the first partition of a keyspace that has rows in this tree, starting at `from`.
    pub(super) fn seek_partition(
        &self,
        from: KeyspacePartition,
    ) -> Result<Option<PartitionId>, EngineError> {
        let Some(shared) = self.prefixes.read().keyspaces.get(&from.0).copied() else {
            return Ok(None);
        };
        let seek = |prefix, first, last| {
            let start = layout::row_key(prefix, first, b"");
            let end = layout::row_key_range(prefix, last, &KeyRange::default()).end;
            let Some(row) = self.lsm.range(start..end, LATEST_SEQNO, None).next() else {
                return Ok(None);
            };
            let key = row.key().with_operation_context("seeking a partition")?;
            partition_at(&key, PREFIX_BYTES - size_of::<u16>()).map(Some)
        };
        let mut start = from.1;
        for (keyspace, partition) in self.partitions_with_own_prefix(from) {
            if start < partition
                && let Some(found) = seek(shared, start, PartitionId(partition.0 - 1))?
            {
                return Ok(Some(found));
            }
            if let Some(own) = self.prefix((keyspace, partition))
                && let Some(found) = seek(own, partition, partition)?
            {
                return Ok(Some(found));
            }
            let Some(next) = partition.0.checked_add(1) else { return Ok(None) };
            start = PartitionId(next);
        }
        seek(shared, start, PartitionId(u16::MAX))
    }

    /// Reads a page of a partition.
    pub(super) fn read_page(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let mut page = Page { rows: Vec::<(Key, Bytes)>::new(), reached: None };
        let Some(prefix) = self.prefix(location).filter(|_| !keys.is_empty()) else {
            return Ok(page);
        };
        let keys = layout::row_key_range(prefix, location.1, keys);
        let mut bytes = 0;
        for row in direction.iterate(self.lsm.range(keys, LATEST_SEQNO, None)) {
            let (key, value) = row.into_inner().with_operation_context("scanning a partition")?;
            if page.rows.len() >= max_rows.max(1) || bytes >= MAX_PAGE_BYTES {
                page.reached = page.rows.last().map(|(key, _)| key.clone());
                break;
            }
            let Some(value) = self.complete_row(&key, &value)? else { continue };
            bytes += value.len();
            page.rows.push((Key::new(&key[PREFIX_BYTES..]), value));
        }
        Ok(page)
    }

    /// Reads a row, bypassing the row cache.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_entry(key)?.map_or(Ok(None), |first_chunk| self.complete_row(key, &first_chunk))
    }

    /// Returns the row whose first chunk has been read. A row with further chunks is read again, so
    /// the result may be a newer version, or `None` if the row has been deleted since.
    fn complete_row(&self, key: &[u8], first_chunk: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if first_chunk.len() < CHUNK_BYTES {
            return Ok(Some(Bytes::copy_from_slice(first_chunk)));
        }
        let _chunk_guard = self.chunk_lock.read();
        let Some(first_chunk) = self.get_entry(key)? else { return Ok(None) };
        let mut chunks = vec![first_chunk];
        while chunks.last().is_some_and(|chunk| chunk.len() == CHUNK_BYTES) {
            match self.get_entry(&layout::chunk_key(key, chunks.len()))? {
                Some(chunk) => chunks.push(chunk),
                // Compactions remove dropped entries in any order.
                None if self.prefixes.read().owners().locate(key).is_none() => return Ok(None),
                None => return Err(corruption_error("a chunk of a large row is missing")),
            }
        }
        let mut row = Vec::with_capacity(chunks.iter().map(|chunk| chunk.len()).sum());
        chunks.into_iter().for_each(|chunk| row.extend_from_slice(&chunk));
        Ok(Some(row.into()))
    }

    fn get_entry(&self, key: &[u8]) -> Result<Option<Slice>, EngineError> {
        self.view.read().get(key).with_operation_context("reading a row")
    }

    /// Writes `changes` to the memtable.
    pub(super) fn apply(&self, changes: &[&RowChange]) -> Result<(), EngineError> {
        self.estimate_garbage(changes)?;
        changes
            .iter()
            .try_for_each(|change| self.put(&self.key_of(change), change.value.as_deref()))
    }

    fn key_of(&self, change: &RowChange) -> Vec<u8> {
        let prefix = self.get_or_create_prefix((change.keyspace, change.partition));
        layout::row_key(prefix, change.partition, change.key.as_bytes())
    }

    /// Writes a row to the memtable, or removes it if `value` is `None`.
    fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError> {
        let old_chunks = self.count_further_chunks(key)?;
        let new_chunks = value.map_or(0, |value| value.len() / CHUNK_BYTES);
        let writer = self.writer.lock();
        if new_chunks > 0 && !self.has_chunks.swap(true, Ordering::Relaxed) {
            self.put_meta(&writer, layout::HAS_CHUNKS_KEY, Some(1));
        }
        let chunk = |index: usize| {
            let rest = value?.get(index * CHUNK_BYTES..)?;
            Some(&rest[..rest.len().min(CHUNK_BYTES)])
        };
        let further_keys: Vec<Vec<u8>> =
            (1..=old_chunks.max(new_chunks)).map(|index| layout::chunk_key(key, index)).collect();
        let keys = std::iter::once(key).chain(further_keys.iter().map(Vec::as_slice)).enumerate();
        let chunk_guard = (!further_keys.is_empty()).then(|| self.chunk_lock.write());
        // Salvage matches chunks by their consecutive numbers. A merge also takes a number from the
        // counter, but writes no entry with it.
        let first_seqno = self.seqnos.next();
        self.seqnos.fetch_max(first_seqno + further_keys.len() as u64 + 1);
        for (index, key) in keys {
            self.write_to_memtable(&writer, key, chunk(index), first_seqno + index as u64);
        }
        drop(chunk_guard);
        // Invalidate the cache after the write, so that a concurrent reader cannot cache the old
        // value.
        self.resources.row_cache.invalidate(key);
        Ok(())
    }

    /// Returns `changes` as sorted rows for a table. A removal, or a change that involves several
    /// chunks, is written to the memtable instead.
    fn prepare_table_rows<'v>(
        &self,
        changes: &[&'v RowChange],
    ) -> Result<Vec<TableRow<'v>>, EngineError> {
        self.estimate_garbage(changes)?;
        let mut rows = Vec::with_capacity(changes.len());
        for change in changes {
            let key = self.key_of(change);
            match change.value.as_deref() {
                Some(value)
                    if value.len() < CHUNK_BYTES && self.count_further_chunks(&key)? == 0 =>
                {
                    rows.push(TableRow { key, value });
                }
                value => self.put(&key, value)?,
            }
        }
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(rows)
    }

    /// Returns the number of stored chunks of a row, excluding the first.
    fn count_further_chunks(&self, key: &[u8]) -> Result<usize, EngineError> {
        let mut count = 0;
        while self.has_chunks.load(Ordering::Relaxed)
            && self.get_entry(&layout::chunk_key(key, count + 1))?.is_some()
        {
            count += 1;
        }
        Ok(count)
    }

    /// Updates the garbage estimate for changes that are about to be written.
    fn estimate_garbage(&self, changes: &[&RowChange]) -> Result<(), EngineError> {
        let bytes = garbage::estimate_sum(changes, self.seqnos.get(), |change| {
            let key = self.key_of(change);
            let marker_bytes =
                if change.value.is_none() { garbage::entry_bytes(&key, b"") } else { 0 };
            let replaced = self.get(&key);
            replaced.map(|row| marker_bytes + row.map_or(0, |row| garbage::entry_bytes(&key, &row)))
        })?;
        self.writer.lock().unflushed_garbage_bytes += bytes;
        Ok(())
    }

    /// Writes to the memtable. The `_locked` argument proves that the caller holds `writer`.
    fn write_to_memtable(
        &self,
        _locked: &WriterState,
        key: &[u8],
        value: Option<&[u8]>,
        seqno: u64,
    ) {
        match value {
            Some(value) => self.lsm.insert(key, value, seqno),
            None => self.lsm.remove(key, seqno),
        };
    }

    pub(super) fn memtable_bytes(&self) -> u64 {
        self.view.read().active.size()
    }

    /// Writes the memtable, `changes` with distinct keys, and the applied LSN to table files,
    /// atomically and durably.
    pub(super) fn flush(&self, changes: &[&RowChange], applied: Lsn) -> Result<(), EngineError> {
        let rows = self.prepare_table_rows(changes)?;
        let _flush_guard = self.lsm.get_flush_lock();
        let mut writer = self.writer.lock();
        let rows_seqno = self.seqnos.next();
        let last_drop = writer.last_drop;
        let new_garbage_bytes = std::mem::take(&mut writer.unflushed_garbage_bytes);
        let garbage_bytes = self.garbage_bytes.load(Ordering::Relaxed) + new_garbage_bytes;
        // These entries have the highest sequence numbers, and no compaction removes them. The
        // tree's highest number therefore decreases only if its files are rolled back.
        self.put_meta(&writer, layout::FORMAT_KEY, Some(layout::FORMAT));
        self.put_meta(&writer, layout::LAST_DROP_KEY, Some(last_drop));
        self.put_meta(&writer, layout::GARBAGE_KEY, Some(garbage_bytes));
        self.put_meta(&writer, layout::APPLIED_KEY, Some(applied.0));
        let sealed = self.lsm.rotate_memtable().expect("invariant: the memtable has metadata");
        let flushed = TreeCheckpoint {
            next_seqno: sealed.get_highest_seqno().map_or(0, |highest| highest + 1),
            prefixes: self.prefixes.read().clone(),
        };
        // The sealed memtable stays readable during its flush.
        self.replace_read_view(writer, Some(Arc::clone(&sealed)));
        // A flush reads no existing table, so its failure is no sign of corruption.
        match self.write_tables(&sealed, &rows, rows_seqno) {
            Err(lsm_tree::Error::Io(error)) => {
                return Err(error).with_operation_context("flushing");
            }
            written => written.with_operation_context("flushing")?,
        }
        self.replace_read_view(self.writer.lock(), None);
        rows.iter().for_each(|row| self.resources.row_cache.invalidate(&row.key));
        self.check_files()?;
        // Compaction learns about the new garbage only after it can see the new tables.
        let _writer = self.writer.lock();
        *self.durable.lock() = flushed;
        self.last_durable_drop.store(last_drop, Ordering::Release);
        self.garbage_bytes.fetch_add(new_garbage_bytes, Ordering::Relaxed);
        self.added_garbage_bytes.fetch_add(new_garbage_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Writes a sealed memtable and the newer `rows` to table files, and replaces the memtable with
    /// those tables in the tree.
    fn write_tables(
        &self,
        sealed: &Memtable,
        rows: &[TableRow<'_>],
        seqno: u64,
    ) -> lsm_tree::Result<()> {
        let mut older = sealed.iter().peekable();
        let mut newer = rows.iter().peekable();
        let merged = std::iter::from_fn(|| {
            let bound = older.peek().map(|old| &old.key.user_key[..]);
            match newer.next_if(|row| bound.is_none_or(|bound| row.key.as_slice() <= bound)) {
                Some(row) => Some(InternalValue::from_components(
                    row.key.as_slice(),
                    row.value,
                    seqno,
                    ValueType::Value,
                )),
                None => older.next(),
            }
        });
        let mut writeback = self.writeback.clone();
        let mut last_key = None;
        // Keep only the newest version of each key, which the iterator yields first.
        let newest = merged.filter(|row| {
            last_key.replace(row.key.user_key.clone()).is_none_or(|last| last != row.key.user_key)
        });
        let rows = newest
            .inspect(|row| writeback.on_row_written(row.key.user_key.len() + row.value.len()));
        let Some((tables, _)) = self.lsm.flush_to_tables(rows.map(Ok))? else { return Ok(()) };
        self.lsm.register_tables(&tables, None, None, &[sealed.id], LATEST_SEQNO)
    }

    pub(super) fn table_path(&self, id: TableId) -> PathBuf {
        self.dir.join(TABLES_DIR).join(id.to_string())
    }

    pub(super) fn tables_in(&self, levels: &[u8]) -> Vec<Table> {
        let version = self.lsm.current_version();
        let levels = levels.iter().filter_map(|level| version.level(usize::from(*level)));
        levels.flat_map(|level| level.iter()).flat_map(|run| run.iter()).cloned().collect()
    }

    /// Deletes the tables that have no key outside `keys`.
    pub(super) fn delete_tables_within(
        &self,
        keys: &lsm_tree::KeyRange,
    ) -> Result<(), EngineError> {
        let during = "deleting dropped tables";
        self.lsm
            .drop_range(keys.min().clone()..=keys.max().clone())
            .with_operation_context(during)?;
        // The `lsm-tree` crate keeps its previous list of tables, and with it their files.
        let released = self.lsm.get_version_history_lock().maintenance(&self.dir, LATEST_SEQNO);
        released.with_operation_context(during)?;
        self.publish_tables()
    }

    /// Publishes the result of a compaction to readers, and releases its input files.
    pub(super) fn publish_tables(&self) -> Result<(), EngineError> {
        let writer = self.writer.lock();
        let sealed = self.view.read().sealed.clone();
        self.replace_read_view(writer, sealed);
        self.check_files()
    }

    pub(super) fn on_garbage_freed(&self, bytes: u64) {
        let _writer = self.writer.lock();
        let remaining = self.garbage_bytes.load(Ordering::Relaxed).saturating_sub(bytes);
        self.garbage_bytes.store(remaining, Ordering::Relaxed);
    }

    /// Records that all garbage is gone that existed when `added_garbage_bytes` was `added_before`.
    pub(super) fn on_reclaimed(&self, added_before: u64) {
        let writer = self.writer.lock();
        let remaining = self.added_garbage_bytes.load(Ordering::Relaxed) - added_before;
        self.garbage_bytes.store(remaining, Ordering::Relaxed);
        self.put_meta(&writer, layout::GARBAGE_KEY, Some(remaining));
    }

    /// Records that the tables have no rows of the drops up to `last_drop`.
    pub(super) fn on_dropped_rows_removed(&self, last_drop: u64) {
        let mut writer = self.writer.lock();
        if writer.last_drop == last_drop {
            writer.last_drop = 0;
            self.last_durable_drop.store(0, Ordering::Release);
        }
    }

    /// Replaces the view that point reads use with a snapshot of the tree's current tables and
    /// memtables. Then releases `writer`.
    fn replace_read_view(
        &self,
        writer: MutexGuard<'_, WriterState>,
        sealed: Option<Arc<Memtable>>,
    ) {
        let view = ReadView::new(&self.lsm, sealed);
        let previous = std::mem::replace(&mut *self.view.write(), view);
        // Release the lock before dropping the previous view. Dropping the view can free memtables
        // and delete table files, and writers must not wait for that.
        drop((writer, previous));
    }
}

/// Returns how many tables may stay open for reads, and how many more for [`LiveFiles`].
fn table_descriptors() -> usize {
    let limit = Resource::NOFILE.get_soft().unwrap_or(0);
    max_open_tables(usize::try_from(limit).unwrap_or(usize::MAX)) / 2
}

/// Returns how many descriptors the engine keeps for its tables, given the open file limit.
pub fn max_open_tables(file_limit: usize) -> usize {
    (file_limit / 8).clamp(32, 16_384)
}

fn decode_u64(stored: &Slice) -> Result<u64, EngineError> {
    let bytes = stored[..]
        .try_into()
        .map_err(|_| corruption_error("a metadata value is not a 64-bit integer"))?;
    Ok(u64::from_be_bytes(bytes))
}

pub(super) fn corruption_error(detail: &str) -> EngineError {
    EngineError::Corrupt { detail: format!("lsm: {detail}") }
}

impl<T> ErrorContext<T> for lsm_tree::Result<T> {
    fn with_operation_context(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| match error {
            // A deleted file may yet be restored. If it is not, the next start reports corruption.
            lsm_tree::Error::Io(error) if error.kind() == io::ErrorKind::NotFound => {
                EngineError::Failed { during, detail: error.to_string() }
            }
            lsm_tree::Error::Io(error) if !is_invalid_seek(&error) => {
                classify_read_error(during, &error)
            }
            error => EngineError::Corrupt { detail: format!("lsm: error while {during}: {error}") },
        })
    }
}

/// Returns whether `error` comes from an invalid seek. Such a seek is caused by a truncated table
/// or a corrupt offset.
fn is_invalid_seek(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidInput
}
