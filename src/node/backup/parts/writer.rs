//! Splits the rows of parts into chunks, and stores them.
//!
//! The first chunks of a part go into the task's pack while it has space, and otherwise into files of
//! their own. All later chunks go into bundles.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_backup::catalog::BackupRepository;
use coterie_backup::chunk::{ChunkWriter, TARGET_CHUNK_BYTES, object_name};
use coterie_backup::manifest::{BackupChunk, BackupPart, MAX_BUNDLED_CHUNKS, pack_file_name};
use coterie_backup::pack::{PackWriter, store_bundle_index};
use coterie_core::collection::header::CollectionId;
use coterie_core::collection::store::rows::Table;
use coterie_core::types::{Key, RowData, Timestamp};
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;

use crate::backup::{BackupJobError, BackupWorker};
use crate::context::env::run_blocking;

/// A chunk and a pack each end at `--memory` divided by this number. A node writes or restores two
/// at once, and each takes several times its size.
const CHUNK_MEMORY_DIVISOR: u64 = 128;

/// How many bytes of rows a part may leave to its continuation.
const MAX_DEFERRED_BYTES: usize = 16 << 10;

/// Stores the chunks of all parts of one task.
pub(super) struct TaskWriter<'t> {
    worker: &'t BackupWorker,
    repository: BackupRepository,
    backup: &'t str,
    /// Makes the file names unique to this task.
    attempt: u64,
    /// The uncompressed size at which a chunk or the pack is full.
    full_bytes: usize,
    pack: Mutex<Pack>,
}

#[derive(Default)]
struct Pack {
    writer: PackWriter,
    /// The uncompressed size of the chunks that were admitted to the pack.
    packed_bytes: usize,
    /// The uncompressed size of all chunks of the task.
    total_bytes: usize,
}

impl<'t> TaskWriter<'t> {
    pub(super) fn new(
        worker: &'t BackupWorker,
        repository: BackupRepository,
        backup: &'t str,
    ) -> TaskWriter<'t> {
        // Each file is hashed and synced in one blocking job, which can delay client requests. A
        // node that throttles its background work therefore writes smaller files.
        let throttled_bytes = worker.rate.scale_batch_size(TARGET_CHUNK_BYTES);
        TaskWriter {
            worker,
            repository,
            backup,
            attempt: worker.ownership.env.random(),
            full_bytes: throttled_bytes.min(max_chunk_bytes(worker.config.memory)) as usize,
            pack: Mutex::default(),
        }
    }

    /// Returns whether the task should start no more parts.
    pub(super) fn is_full(&self) -> bool {
        self.pack.lock().total_bytes >= self.full_bytes
    }

    /// Stores the pack. A resumed backup may reuse `parts`.
    pub(super) async fn store_pack(&self, parts: Vec<BackupPart>) -> Result<(), BackupJobError> {
        let pack = std::mem::take(&mut self.pack.lock().writer);
        let name = object_name(self.backup, &pack_file_name(self.attempt));
        let repository = self.repository.clone();
        let env = Arc::clone(&self.worker.ownership.env);
        let store = move || pack.store(&repository, &name, &parts, || env.random());
        Ok(run_blocking(&*self.worker.ownership.env, store).await?)
    }

    /// Adds a chunk to the pack if `may_pack` and there is space, and otherwise stores it as `file`.
    async fn store_chunk(
        &self,
        rows: ChunkWriter,
        file: String,
        may_pack: bool,
    ) -> Result<BackupChunk, BackupJobError> {
        let is_packed = self.count_chunk(rows.row_bytes(), may_pack);
        let file = if is_packed { pack_file_name(self.attempt) } else { file };
        let repository = self.repository.clone();
        let backup = self.backup.to_owned();
        let env = Arc::clone(&self.worker.ownership.env);
        let store = move || {
            let (chunk, bytes) = rows.finish(&backup, file, &repository.keys, || env.random());
            if is_packed {
                return Ok((chunk, Some(bytes)));
            }
            repository.store.put(&object_name(&backup, &chunk.file), &bytes).map(|()| (chunk, None))
        };
        let (mut chunk, packed) = run_blocking(&*self.worker.ownership.env, store).await?;
        chunk.offset = packed.map(|bytes| self.pack.lock().writer.add_chunk(bytes));
        Ok(chunk)
    }

    /// Accounts for a chunk, and returns whether it is admitted to the pack.
    fn count_chunk(&self, row_bytes: usize, may_pack: bool) -> bool {
        let mut pack = self.pack.lock();
        pack.total_bytes += row_bytes;
        let is_packed = may_pack && pack.packed_bytes + row_bytes <= self.full_bytes;
        if is_packed {
            pack.packed_bytes += row_bytes;
        }
        is_packed
    }
}

/// Writes the rows of one part.
pub(super) struct PartWriter<'t> {
    task: &'t TaskWriter<'t>,
    /// Allows the part to hold rows in memory, until it is finished.
    permit: Option<SemaphorePermit<'t>>,
    /// The buffered rows of each table.
    pub(super) chunks: BTreeMap<Table, ChunkWriter>,
    /// The stored chunks of the current bundle, which is not in `part` yet.
    pub(super) bundled: Vec<BackupChunk>,
    /// The reap floor to record for the buffered rows.
    reap_floor: Option<Timestamp>,
    pub(super) part: BackupPart,
}

impl<'t> PartWriter<'t> {
    pub(super) fn new(
        task: &'t TaskWriter<'t>,
        part: BackupPart,
        permit: Option<SemaphorePermit<'t>>,
    ) -> PartWriter<'t> {
        let chunks = BTreeMap::new();
        PartWriter { task, permit, chunks, bundled: Vec::new(), reap_floor: None, part }
    }

    /// Adds rows to one table of the part.
    pub(super) async fn add_rows(
        &mut self,
        table: Table,
        rows: &[(Key, RowData)],
    ) -> Result<(), BackupJobError> {
        let has_elements = table == Table::Elements;
        // The node may have become busy since the task started.
        let throttled_bytes = self.task.worker.rate.scale_batch_size(TARGET_CHUNK_BYTES) as usize;
        let full_bytes = self.task.full_bytes.min(throttled_bytes);
        for (key, record) in rows {
            // Markers are not backed up, because a restore takes only the elements of live
            // collections.
            if has_elements && CollectionId::of_element_key(key).is_none() {
                continue;
            }
            let chunk = self.chunks.entry(table).or_insert_with(|| ChunkWriter::new(has_elements));
            chunk.add_row(key, record);
            if chunk.row_bytes() >= full_bytes {
                self.flush_chunk(table).await?;
            }
        }
        Ok(())
    }

    /// Sets the reap floor of the following rows. A chunk has one floor, so a change ends it.
    pub(super) async fn set_reap_floor(
        &mut self,
        floor: Option<Timestamp>,
    ) -> Result<(), BackupJobError> {
        if floor != self.reap_floor {
            self.flush_chunk(Table::Keys).await?;
            self.reap_floor = floor;
        }
        Ok(())
    }

    /// Takes all rows out of the part, if they are few and none has been stored.
    pub(super) fn take_rows_if_few(&mut self) -> Option<BTreeMap<Table, ChunkWriter>> {
        let bytes: usize = self.chunks.values().map(ChunkWriter::row_bytes).sum();
        (self.part.rows == 0 && bytes <= MAX_DEFERRED_BYTES)
            .then(|| std::mem::take(&mut self.chunks))
    }

    /// Stores the remaining rows, and lets the next part start.
    pub(super) async fn finish(&mut self) -> Result<(), BackupJobError> {
        self.flush_chunk(Table::Keys).await?;
        self.flush_chunk(Table::Elements).await?;
        self.finish_bundle().await?;
        self.permit = None;
        Ok(())
    }

    /// Abandons the part, and returns the chunks and bundles that it has stored.
    pub(super) fn into_stored_chunks(self) -> Vec<BackupChunk> {
        [self.part.chunks, self.bundled].concat()
    }

    /// Stores the buffered rows of a table, if any, as one chunk.
    pub(super) async fn flush_chunk(&mut self, table: Table) -> Result<(), BackupJobError> {
        let Some(rows) = self.chunks.remove(&table) else { return Ok(()) };
        let is_bundled = self.part.needs_bundle();
        let mut file = self.part.next_file_name(self.task.attempt);
        if is_bundled {
            file = format!("{file}/{}", self.bundled.len());
        }
        let mut chunk = self.task.store_chunk(rows, file, !is_bundled).await?;
        chunk.reap_floor = self.reap_floor;
        self.part.rows += chunk.rows;
        if is_bundled {
            self.bundled.push(chunk);
        } else {
            self.part.chunks.push(chunk);
        }
        if self.bundled.len() == MAX_BUNDLED_CHUNKS {
            self.finish_bundle().await?;
        }
        Ok(())
    }

    /// Writes the index of the current bundle, if there is one, and adds the bundle to the part.
    async fn finish_bundle(&mut self) -> Result<(), BackupJobError> {
        if self.bundled.is_empty() {
            return Ok(());
        }
        let file = self.part.next_file_name(self.task.attempt);
        let chunks = self.bundled.clone();
        let repository = self.task.repository.clone();
        let backup = self.task.backup.to_owned();
        let env = Arc::clone(&self.task.worker.ownership.env);
        let store =
            move || store_bundle_index(&repository, &backup, file, &chunks, || env.random());
        let bundle = run_blocking(&*self.task.worker.ownership.env, store).await?;
        self.part.chunks.push(bundle);
        self.bundled.clear();
        Ok(())
    }
}

/// Returns the size at which a node with the memory limit `memory` ends a chunk or a pack.
pub(super) fn max_chunk_bytes(memory: Option<u64>) -> u32 {
    let share = memory.unwrap_or(u64::MAX) / CHUNK_MEMORY_DIVISOR;
    share.min(u64::from(TARGET_CHUNK_BYTES)) as u32
}
