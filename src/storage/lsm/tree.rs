//! Opening, writing and flushing the LSM tree.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coterie_core::types::{KeyspaceId, Lsn};
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use lsm_tree::config::PinningPolicy;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, Guard as _, InternalValue, Memtable,
    SequenceNumberCounter, Slice, ValueType,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rlimit::Resource;

use super::garbage::GarbageEstimate;
use super::layout::{self, CHUNK_BYTES, KeyspacePrefix, META_PREFIX};
use super::live_files::LiveFiles;
use super::manifest::{self, TABLES_DIR};
use super::table;
use super::view::{LATEST_SEQNO, ReadView};
use super::writeback::WritebackPacer;
use crate::disk::{sync_dir, sync_parent_dir};
use crate::engine::EngineError;
use crate::engine::cache::RowCache;
use crate::engine::guard::{
    EngineGuard, ErrorContext, catch_panic, classify_read_error, fail_if_lost,
};
use crate::engine::markers::Checkpoint;

/// An upper bound on the bytes that a row takes in a table in addition to its key and value.
pub(super) const ROW_OVERHEAD_BYTES: u64 = 24;

/// The maximum number of sorted runs in level 0. Flushes fail at this limit, because the manifest
/// stores the number of runs in one byte.
const MAX_L0_RUNS: usize = 250;

/// The tables that stay open for reads even with a low descriptor limit. Others are opened on demand.
const MIN_CACHED_TABLES: usize = 128;

/// The same for [`LiveFiles`]. Both fit into the descriptors that a node withholds from clients.
const MIN_HELD_FILES: usize = 32;

/// A row that goes into a table without passing through the tree's memtable.
pub(super) struct TableRow<'v> {
    pub(super) key: Vec<u8>,
    value: &'v [u8],
}

/// The LSM tree, shared by the engine and the compaction thread.
pub(super) struct LsmTree {
    pub(super) dir: PathBuf,
    pub(super) lsm: AnyTree,
    pub(super) guard: EngineGuard,
    pub(super) files: Mutex<LiveFiles>,
    pub(super) shared: Arc<CompactionSharedState>,
    /// The counter that allocates both the sequence numbers of writes and the key prefixes of new
    /// keyspaces.
    ///
    /// Sharing one counter ensures that a prefix is never reused while rows with that prefix remain
    /// in the tree. A keyspace's prefix is lower than the sequence numbers of its rows, and after a
    /// restart the counter resumes above the highest sequence number in the tree.
    pub(super) seqnos: SequenceNumberCounter,
    /// The estimate of how many bytes a full compaction would reclaim.
    ///
    /// This mutex also serializes row writes with replacements of `view`, which ensures that `view`
    /// includes every written row.
    pub(super) garbage: Mutex<GarbageEstimate>,
    pub(super) view: RwLock<ReadView>,
    pub(super) row_cache: RowCache,
    /// Held while a row of several chunks is read or replaced, so that no read mixes two versions.
    chunk_lock: RwLock<()>,
    /// Whether any row has ever had several chunks. Until then, writes do not look for old chunks.
    has_chunks: AtomicBool,
}

/// The engine state that is shared with the compaction filters, which discard the rows of dropped
/// keyspaces.
#[derive(Default)]
pub(super) struct CompactionSharedState {
    /// The key prefix of each existing keyspace.
    pub(super) areas: RwLock<BTreeMap<KeyspaceId, KeyspacePrefix>>,
    pub(super) is_closing: AtomicBool,
    /// Paces the writing of new table files to disk. Set once the tree is open.
    writeback: OnceLock<WritebackPacer>,
}

impl LsmTree {
    /// Opens or creates the tree in `dir` and returns it with its applied LSN. Fails if the tree is
    /// corrupt.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<(Self, Lsn), EngineError> {
        let guard = EngineGuard::new(dir)?;
        // The `lsm-tree` crate does not check that a file holds the table that it is named after.
        for listed in manifest::read_tables(dir)? {
            table::read_key_bounds(&listed.path, listed.id)?;
        }
        let durable = guard.last_checkpoint()?.lsn;
        // Split the cache memory evenly between the row cache and the block cache. The block cache
        // also holds the index blocks, which take about 1% of the data size.
        let row_cache = RowCache::new(cache_bytes / 2);
        let block_cache_bytes = cache_bytes / 2;
        let seqnos = SequenceNumberCounter::new(1);
        let shared = Arc::<CompactionSharedState>::default();
        // Pin complete indexes and filters only for level 0. Other levels load theirs in small
        // blocks through the cache, so that memory use does not grow with the data.
        let config = Config::new(dir, seqnos.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(block_cache_bytes)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(
                spare_descriptors().max(MIN_CACHED_TABLES),
            ))))
            .index_block_pinning_policy(PinningPolicy::new([true, false]))
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .with_compaction_filter_factory(Some(Arc::new(LiveRowFilterFactory(
                AssertUnwindSafe(shared.clone()),
            ))));
        catch_panic("opening", || {
            let lsm = config.open().with_operation_context("opening")?;
            // Resume the counter above every persisted sequence number. The key prefixes of
            // keyspaces come from the same counter, so a new keyspace cannot reuse a prefix that is
            // still on disk.
            seqnos.fetch_max(lsm.get_highest_persisted_seqno().map_or(1, |highest| highest + 1));
            if let AnyTree::Standard(opened) = &lsm {
                let tables = opened.table_id_counter.clone();
                shared.writeback.get_or_init(|| WritebackPacer::new(dir.join(TABLES_DIR), tables));
            }
            let garbage = Mutex::default();
            let view = RwLock::new(ReadView::new(&lsm, None));
            let tree = LsmTree {
                dir: dir.to_owned(),
                lsm,
                guard,
                files: Mutex::default(),
                shared,
                seqnos,
                garbage,
                view,
                row_cache,
                chunk_lock: RwLock::default(),
                has_chunks: AtomicBool::default(),
            };
            let applied = Lsn(tree.get_meta(layout::APPLIED_KEY)?.unwrap_or(0));
            if applied < durable {
                return Err(corruption_error(&format!(
                    "the engine has lost data: it contains changes up to LSN {}, but its last \
                     checkpoint covered LSN {}",
                    applied.0, durable.0
                )));
            }
            tree.check_format()?;
            let has_chunks = tree.get_meta(layout::HAS_CHUNKS_KEY)?.is_some();
            tree.has_chunks.store(has_chunks, Ordering::Relaxed);
            *tree.garbage.lock() =
                GarbageEstimate::new(tree.get_meta(layout::GARBAGE_KEY)?.unwrap_or(0));
            *tree.shared.areas.write() = tree.read_keyspace_prefixes()?;
            sync_dir(dir)
                .and_then(|()| tree.describe_checkpoint(applied).store(dir))
                .and_then(|()| sync_dir(dir))
                .and_then(|()| sync_parent_dir(dir))
                .with_operation_context("syncing the engine directory")?;
            tree.guard.hold_files(&[])?;
            tree.check_files()?;
            Ok((tree, applied))
        })
    }

    /// Holds the files of the current version, and releases all others. Fails if one is lost.
    fn check_files(&self) -> Result<(), EngineError> {
        fail_if_lost(self.refresh_files().with_operation_context("checking its files")?)
    }

    fn refresh_files(&self) -> io::Result<Option<PathBuf>> {
        self.files.lock().refresh(&self.lsm, spare_descriptors().max(MIN_HELD_FILES))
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

    /// Returns the marker for a checkpoint that covers the WAL up to `lsn`.
    pub(super) fn describe_checkpoint(&self, lsn: Lsn) -> Checkpoint {
        Checkpoint { lsn, prefixes: self.shared.areas.read().clone(), ..Checkpoint::default() }
    }

    fn check_format(&self) -> Result<(), EngineError> {
        let supported = layout::FORMAT;
        match self.get_meta(layout::FORMAT_KEY)? {
            None if self.lsm.table_count() == 0 => self.put_meta(layout::FORMAT_KEY, supported),
            None => {
                return Err(corruption_error(
                    "the LSM tree has table files, but the format version is missing from its \
                 metadata",
                ));
            }
            Some(found) if found == supported => {}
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

    fn read_keyspace_prefixes(&self) -> Result<BTreeMap<KeyspaceId, KeyspacePrefix>, EngineError> {
        let entries = self.lsm.prefix(layout::KEYSPACES_PREFIX, LATEST_SEQNO, None).map(|row| {
            let (key, area) =
                row.into_inner().with_operation_context("reading the keyspace list")?;
            let keyspace = layout::parse_keyspace_metadata_key(&key)
                .ok_or_else(|| corruption_error("an ID in the keyspace list is truncated"))?;
            Ok((keyspace, decode_u64(&area)?))
        });
        entries.collect()
    }

    fn get_meta(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        let stored = self.view.read().get(key).with_operation_context("reading metadata")?;
        stored.as_ref().map(decode_u64).transpose()
    }

    /// Writes a metadata key, or removes it if `number` is `None`.
    pub(super) fn put_meta(&self, key: &[u8], number: impl Into<Option<u64>>) {
        let number = number.into().map(u64::to_be_bytes);
        self.write_to_memtable(&self.garbage.lock(), key, number.as_ref().map(|bytes| &bytes[..]));
    }

    /// Reads a row, bypassing the row cache.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_entry(key)?.map_or(Ok(None), |first_chunk| self.complete_row(key, &first_chunk))
    }

    /// Returns the row whose first chunk has been read. A row with further chunks is read again, so
    /// the result may be a newer version, or `None` if the row has been deleted since.
    pub(super) fn complete_row(
        &self,
        key: &[u8],
        first_chunk: &[u8],
    ) -> Result<Option<Bytes>, EngineError> {
        if first_chunk.len() < CHUNK_BYTES {
            return Ok(Some(Bytes::copy_from_slice(first_chunk)));
        }
        let _chunk_guard = self.chunk_lock.read();
        let Some(first_chunk) = self.get_entry(key)? else { return Ok(None) };
        let mut chunks = vec![first_chunk];
        while chunks.last().is_some_and(|chunk| chunk.len() == CHUNK_BYTES) {
            match self.get_entry(&layout::chunk_key(key, chunks.len()))? {
                Some(chunk) => chunks.push(chunk),
                // Compactions remove the entries of a dropped keyspace in any order.
                None if self.is_in_dropped_keyspace(key) => return Ok(None),
                None => return Err(corruption_error("a chunk of a large row is missing")),
            }
        }
        let mut row = Vec::with_capacity(chunks.iter().map(|chunk| chunk.len()).sum());
        chunks.into_iter().for_each(|chunk| row.extend_from_slice(&chunk));
        Ok(Some(row.into()))
    }

    fn is_in_dropped_keyspace(&self, key: &[u8]) -> bool {
        let prefix = layout::parse_keyspace_prefix(key);
        !self.shared.areas.read().values().any(|area| Some(*area) == prefix)
    }

    fn get_entry(&self, key: &[u8]) -> Result<Option<Slice>, EngineError> {
        self.view.read().get(key).with_operation_context("reading a row")
    }

    /// Writes a row to the memtable, or removes it if `value` is `None`.
    pub(super) fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError> {
        // A flush needs this mutex too, so it persists either all chunks of the row or none.
        let mut garbage = self.garbage.lock();
        let old_chunks = self.count_further_chunks(key)?;
        let new_chunks = value.map_or(0, |value| value.len() / CHUNK_BYTES);
        if new_chunks > 0 && !self.has_chunks.swap(true, Ordering::Relaxed) {
            self.write_to_memtable(&garbage, layout::HAS_CHUNKS_KEY, Some(&1_u64.to_be_bytes()));
        }
        let chunk = |index: usize| {
            let rest = value?.get(index * CHUNK_BYTES..)?;
            Some(&rest[..rest.len().min(CHUNK_BYTES)])
        };
        let further_keys: Vec<Vec<u8>> =
            (1..=old_chunks.max(new_chunks)).map(|index| layout::chunk_key(key, index)).collect();
        let keys = std::iter::once(key).chain(further_keys.iter().map(Vec::as_slice)).enumerate();
        // Finish all reads before the first write, so that an error cannot leave a partial row.
        for (index, key) in keys.clone() {
            self.estimate_garbage(&mut garbage, key, chunk(index))?;
        }
        let chunk_guard = (!further_keys.is_empty()).then(|| self.chunk_lock.write());
        for (index, key) in keys {
            self.write_to_memtable(&garbage, key, chunk(index));
        }
        drop(chunk_guard);
        // Invalidate the cache after the write, so that a concurrent reader cannot cache the old
        // value.
        self.row_cache.invalidate(key);
        Ok(())
    }

    /// Returns a row for [`LsmTree::flush_with`]. A removal, or a change that involves several
    /// chunks, is written to the memtable instead.
    pub(super) fn prepare_table_row<'v>(
        &self,
        key: Vec<u8>,
        value: Option<&'v [u8]>,
    ) -> Result<Option<TableRow<'v>>, EngineError> {
        match value {
            Some(value) if value.len() < CHUNK_BYTES && self.count_further_chunks(&key)? == 0 => {
                self.estimate_garbage(&mut self.garbage.lock(), &key, Some(value))?;
                Ok(Some(TableRow { key, value }))
            }
            _ => self.put(&key, value).map(|()| None),
        }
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

    /// Updates the garbage estimate for an entry that is about to be written or removed.
    fn estimate_garbage(
        &self,
        garbage: &mut GarbageEstimate,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), EngineError> {
        let row_bytes = |value: &[u8]| (key.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES;
        garbage.on_write(|| {
            let delete_bytes = if value.is_none() { row_bytes(b"") } else { 0 };
            let shadowed = self.get_entry(key);
            shadowed.map(|shadowed| shadowed.as_deref().map_or(0, row_bytes) + delete_bytes)
        })
    }

    /// Writes to the memtable. The `_locked` argument proves that the caller holds the `garbage`
    /// mutex, which serializes writes.
    fn write_to_memtable(&self, _locked: &GarbageEstimate, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.lsm.insert(key, value, self.seqnos.next()),
            None => self.lsm.remove(key, self.seqnos.next()),
        };
    }

    /// Flushes the memtable to table files, atomically and durably.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        self.flush_with(&[], None)
    }

    /// Like [`LsmTree::flush`], and includes the sorted `rows` and a new applied LSN. No row may be
    /// written concurrently.
    pub(super) fn flush_with(
        &self,
        rows: &[TableRow<'_>],
        applied: Option<Lsn>,
    ) -> Result<(), EngineError> {
        let _flush_guard = self.lsm.get_flush_lock();
        if self.lsm.l0_run_count() >= MAX_L0_RUNS {
            let detail = format!(
                "there is not enough disk space to compact the LSM tree, and level 0 has reached \
                 its limit of {MAX_L0_RUNS} sorted runs; free some disk space"
            );
            return Err(EngineError::Failed { during: "flushing", detail });
        }
        // Under the flush lock, no other flush can persist the LSN without the rows.
        if let Some(applied) = applied {
            self.put_meta(layout::APPLIED_KEY, applied.0);
        }
        // Store the garbage estimate in the memtable being flushed, so that both persist together.
        let persisted = self.get_meta(layout::GARBAGE_KEY)?.unwrap_or(0);
        let mut garbage = self.garbage.lock();
        if garbage.bytes_including_unflushed() != persisted {
            let bytes = garbage.bytes_including_unflushed().to_be_bytes();
            self.write_to_memtable(&garbage, layout::GARBAGE_KEY, Some(&bytes));
        }
        // Seal the memtable and install a read view that includes it. Do both before releasing the
        // `garbage` mutex, which blocks writes. The sealed memtable's rows then stay readable
        // during their flush to table files.
        let new_garbage = garbage.take_unflushed_garbage_bytes();
        let sealed = self.lsm.rotate_memtable();
        self.replace_read_view(garbage, sealed.clone());
        // A flush reads no existing table, so its failure is no sign of corruption.
        match self.write_tables(sealed.as_deref(), rows) {
            Err(lsm_tree::Error::Io(error)) => {
                return Err(error).with_operation_context("flushing");
            }
            written => written.with_operation_context("flushing")?,
        }
        // The flushed rows are now in table files. Add the bytes that they made obsolete to the
        // garbage estimate, and remove the sealed memtable from the read view.
        let mut garbage = self.garbage.lock();
        garbage.bytes = garbage.bytes.saturating_add(new_garbage);
        self.replace_read_view(garbage, None);
        rows.iter().for_each(|row| self.row_cache.invalidate(&row.key));
        self.check_files()
    }

    /// Writes a sealed memtable and the newer `rows` to table files, and replaces the memtable with
    /// those tables in the tree.
    fn write_tables(
        &self,
        sealed: Option<&Memtable>,
        rows: &[TableRow<'_>],
    ) -> lsm_tree::Result<()> {
        if sealed.is_none() && rows.is_empty() {
            return Ok(());
        }
        let seqno = self.seqnos.next();
        let mut older = sealed.into_iter().flat_map(|sealed| sealed.iter()).peekable();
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
        let mut writeback = self.shared.writeback.get().cloned();
        let mut last_key = None;
        // Keep only the newest version of each key, which the iterator yields first.
        let newest = merged.filter(|row| {
            last_key.replace(row.key.user_key.clone()).is_none_or(|last| last != row.key.user_key)
        });
        let rows = newest.inspect(|row| {
            writeback.iter_mut().for_each(|writeback| {
                writeback.on_row_written(row.key.user_key.len() + row.value.len())
            });
        });
        let Some((tables, _)) = self.lsm.flush_to_tables(rows.map(Ok))? else { return Ok(()) };
        let sealed_id = sealed.map(|sealed| sealed.id);
        self.lsm.register_tables(&tables, None, None, sealed_id.as_slice(), LATEST_SEQNO)
    }

    /// Publishes the result of a compaction to readers and subtracts `freed_bytes` from the garbage
    /// estimate.
    pub(super) fn on_compacted(&self, freed_bytes: u64) -> Result<(), EngineError> {
        let mut garbage = self.garbage.lock();
        garbage.bytes = garbage.bytes.saturating_sub(freed_bytes);
        let sealed = self.view.read().sealed.clone();
        self.replace_read_view(garbage, sealed);
        self.check_files()
    }

    /// Replaces the view that point reads use with a snapshot of the tree's current tables and
    /// memtables. Then releases `garbage_guard`, which unblocks writes.
    fn replace_read_view(
        &self,
        garbage_guard: MutexGuard<'_, GarbageEstimate>,
        sealed: Option<Arc<Memtable>>,
    ) {
        let view = ReadView::new(&self.lsm, sealed);
        let previous = std::mem::replace(&mut *self.view.write(), view);
        // Release the lock before dropping the previous view. Dropping the view can free memtables
        // and delete table files, and writers must not wait for that.
        drop((garbage_guard, previous));
    }

    /// Returns the key prefixes that are in use by existing keyspaces or by the metadata. Also
    /// returns a number that is greater than every prefix allocated so far.
    pub(super) fn keyspace_prefixes_in_use(&self) -> (BTreeSet<KeyspacePrefix>, KeyspacePrefix) {
        let areas = self.shared.areas.read();
        (areas.values().copied().chain([META_PREFIX]).collect(), self.seqnos.get())
    }
}

/// Returns how many tables may stay open for reads, and how many more for [`LiveFiles`].
///
/// Client connections need file descriptors more than tables do, so the result is zero unless the
/// process's descriptor limit is very high.
fn spare_descriptors() -> usize {
    let spare = Resource::NOFILE.get_soft().unwrap_or(0).saturating_sub(16_384);
    (spare / 8).min(8192) as usize
}

fn decode_u64(stored: &Slice) -> Result<u64, EngineError> {
    let bytes = stored[..]
        .try_into()
        .map_err(|_| corruption_error("a metadata value is not a 64-bit integer"))?;
    Ok(u64::from_be_bytes(bytes))
}

fn corruption_error(detail: &str) -> EngineError {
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

/// Creates a [`LiveRowFilter`] for each compaction.
struct LiveRowFilterFactory(AssertUnwindSafe<Arc<CompactionSharedState>>);

impl Factory for LiveRowFilterFactory {
    fn name(&self) -> &str {
        "dropped keyspaces"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let areas = self.0.areas.read().values().copied().chain([META_PREFIX]).collect();
        Box::new(LiveRowFilter {
            areas,
            shared: Arc::clone(&self.0),
            writeback: self.0.writeback.get().cloned(),
        })
    }
}

/// A compaction filter that discards the rows of dropped keyspaces. It also paces writeback and
/// aborts the compaction when the engine closes.
struct LiveRowFilter {
    /// The key prefixes of the keyspaces that existed when the compaction chose its input tables.
    /// Keyspaces created later have no rows in those tables, so a row with any other prefix belongs
    /// to a dropped keyspace.
    areas: BTreeSet<KeyspacePrefix>,
    shared: Arc<CompactionSharedState>,
    writeback: Option<WritebackPacer>,
}

impl CompactionFilter for LiveRowFilter {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.shared.is_closing.load(Ordering::Relaxed) {
            return Err(io::Error::other("the storage engine is closing").into());
        }
        let is_live =
            layout::parse_keyspace_prefix(row.key()).is_none_or(|area| self.areas.contains(&area));
        if is_live && let Some(writeback) = &mut self.writeback {
            writeback.on_row_written(row.key().len() + row.value()?.len());
        }
        Ok(if is_live { Verdict::Keep } else { Verdict::Destroy })
    }
}
