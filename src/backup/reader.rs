//! Reads the rows of one partition from a chain of backups.

use std::sync::Arc;

use coterie_core::types::{Key, RowData, Timestamp};

use crate::catalog::{BackupRepository, RepositoryError, file_error};
use crate::chain::PartChain;
use crate::chunk::{ChainChunk, RowDecoder, open_chunk};
use crate::encryption::BackupFileError;
use crate::manifest::{MAX_CHUNK_FILE_BYTES, is_bundle_name};
use crate::pack::read_bundle_index;

/// The uncompressed size at which a batch ends.
const BATCH_BYTES: u32 = 1 << 20;

/// Consecutive rows of one chunk.
#[derive(Debug)]
pub struct ChunkRows {
    /// The rows, in the order in which they were written.
    pub rows: Vec<(Key, RowData)>,
    /// The chunk's [reap floor](crate::manifest::BackupChunk::reap_floor).
    pub reap_floor: Option<Timestamp>,
}

/// Identifies a batch of a [`PartReader`]. The default is the first one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CursorPosition {
    /// The index of a chunk or bundle in the chain.
    entry: usize,
    /// The index of a chunk in that bundle.
    chunk: usize,
    /// The number of batches that precede this one in its chunk.
    batch: usize,
}

/// Reads the keys or the collection elements of a [`PartChain`] in batches, oldest first. It keeps
/// one compressed chunk and the index of one bundle in memory.
pub struct PartReader {
    repository: BackupRepository,
    chain: Arc<PartChain>,
    has_elements: bool,
    position: CursorPosition,
    /// The chunks of the entry at `position`, once they are known.
    chunks: Option<Vec<ChainChunk>>,
    /// The decoder of the batch at `position`, if its chunk is open.
    decoder: Option<RowDecoder>,
}

impl PartReader {
    /// Creates a reader that starts at `position`. It does not access the destination yet.
    pub fn new(
        repository: &BackupRepository,
        chain: Arc<PartChain>,
        has_elements: bool,
        position: CursorPosition,
    ) -> PartReader {
        let repository = repository.clone();
        PartReader { repository, chain, has_elements, position, chunks: None, decoder: None }
    }

    /// Verifies a chain by decoding all of its rows.
    pub fn verify(repository: &BackupRepository, chain: &PartChain) -> Result<(), RepositoryError> {
        let chain = Arc::new(chain.clone());
        for has_elements in [false, true] {
            let start = CursorPosition::default();
            let mut reader = PartReader::new(repository, Arc::clone(&chain), has_elements, start);
            while reader.next_batch()?.is_some() {}
        }
        Ok(())
    }

    /// Returns the position of the next batch.
    pub fn position(&self) -> CursorPosition {
        self.position
    }

    /// Returns the next rows, up to the one at which they reach 1 MiB. A chunk's checksum is verified
    /// before any of its rows are returned. This function blocks.
    pub fn next_batch(&mut self) -> Result<Option<ChunkRows>, RepositoryError> {
        self.chain.check()?;
        let Some(chunk) = self.find_chunk()? else { return Ok(None) };
        let corrupt = || file_error(&chunk.name, BackupFileError::Corrupt);
        let mut decoder = match self.decoder.take() {
            Some(decoder) => decoder,
            None => {
                let mut decoder = self.open(&chunk)?;
                for _ in 0..self.position.batch {
                    decoder.next_batch(BATCH_BYTES).ok_or_else(corrupt)?;
                }
                decoder
            }
        };
        let rows = decoder.next_batch(BATCH_BYTES).ok_or_else(corrupt)?;
        if decoder.is_finished() {
            self.position.chunk += 1;
            self.position.batch = 0;
        } else {
            self.position.batch += 1;
            self.decoder = Some(decoder);
        }
        Ok(Some(ChunkRows { rows, reap_floor: chunk.reap_floor }))
    }

    /// Advances to the first chunk at or after the position that has the right kind of rows.
    fn find_chunk(&mut self) -> Result<Option<ChainChunk>, RepositoryError> {
        while let Some(entry) = self.chain.chunks.get(self.position.entry) {
            let chunks = match self.chunks.take() {
                Some(chunks) => chunks,
                None if is_bundle_name(&entry.name) => read_bundle_index(&self.repository, entry)?,
                None => vec![entry.clone()],
            };
            let mut remaining = chunks.iter().enumerate().skip(self.position.chunk);
            let found = remaining.find(|(_, chunk)| chunk.has_elements == self.has_elements);
            if let Some((index, chunk)) = found {
                let chunk = chunk.clone();
                self.position.chunk = index;
                self.chunks = Some(chunks);
                return Ok(Some(chunk));
            }
            self.position = CursorPosition { entry: self.position.entry + 1, chunk: 0, batch: 0 };
        }
        Ok(None)
    }

    fn open(&self, chunk: &ChainChunk) -> Result<RowDecoder, RepositoryError> {
        let BackupRepository { store, keys, .. } = &self.repository;
        let bytes = chunk.bytes.min(MAX_CHUNK_FILE_BYTES);
        let stored = match chunk.offset.map(u64::from) {
            Some(offset) => store.get_range(&chunk.name, offset..offset + bytes)?,
            None => store.get(&chunk.name, bytes)?,
        };
        open_chunk(stored, chunk, keys).map_err(|cause| file_error(&chunk.name, cause))
    }
}
