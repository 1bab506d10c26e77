//! Files that group chunks. A *pack* holds small chunks of many parts, so that a backup has few
//! files. A *bundle* is a directory with many large chunks of one part, so that its manifest is small.
//!
//! ```text
//! pack: chunk | chunk | ... | the parts that the task has written, as a document | its length u32
//! ```
//!
//! Each chunk and the document are encrypted separately, under the name of the pack. Only a backup
//! that is resumed reads the document, because the manifest has the offset of each chunk.

use coterie_core::types::Sha256;
use serde_json::json;

use crate::archive::ArchiveError;
use crate::catalog::{BackupRepository, RepositoryError, file_error};
use crate::chunk::{ChainChunk, object_name};
use crate::encryption::BackupFileError;
use crate::manifest::{
    BackupChunk, BackupPart, INDEX_FILE, MAX_BUNDLED_CHUNKS, MAX_DOCUMENT_BYTES,
    are_chunks_consistent, decode_document, encode_document,
};

/// Maximum size of a bundle's index. An entry takes less than 400 bytes.
const MAX_INDEX_BYTES: u64 = 1024 * MAX_BUNDLED_CHUNKS as u64;

/// The size of the integer with which a pack ends.
const LENGTH_BYTES: u64 = 4;

/// Buffers the chunks of one pack.
#[derive(Default)]
pub struct PackWriter {
    chunks: Vec<Vec<u8>>,
    bytes: usize,
}

impl PackWriter {
    /// Appends a stored chunk, and returns its offset.
    pub fn add_chunk(&mut self, chunk: Vec<u8>) -> u32 {
        let offset = u32::try_from(self.bytes).expect("invariant: a pack is far below 4 GiB");
        self.bytes += chunk.len();
        self.chunks.push(chunk);
        offset
    }

    /// Stores the pack as the object `name`. A resumed backup can reuse `parts`, whose other files
    /// must have been stored. This function blocks.
    pub fn store(
        self,
        repository: &BackupRepository,
        name: &str,
        parts: &[BackupPart],
        random: impl Fn() -> u64,
    ) -> Result<(), ArchiveError> {
        let document = encode_document(&json!(parts), name, &repository.keys, random);
        let length = u32::try_from(document.len()).expect("invariant: a task has few parts");
        let mut file = Vec::with_capacity(self.bytes + document.len() + LENGTH_BYTES as usize);
        for bytes in self.chunks.into_iter().chain([document]) {
            file.extend(bytes);
        }
        file.extend(length.to_le_bytes());
        repository.store.put(name, &file)
    }
}

/// Reads the parts that are recorded in the pack `name`, which has the size `bytes`.
pub fn read_pack_parts(
    repository: &BackupRepository,
    name: &str,
    bytes: u64,
) -> Result<Vec<BackupPart>, RepositoryError> {
    let corrupt = || file_error(name, BackupFileError::Corrupt);
    let end = bytes.checked_sub(LENGTH_BYTES).ok_or_else(corrupt)?;
    let length = repository.store.get_range(name, end..bytes)?;
    let length = u64::from(u32::from_le_bytes(length.try_into().map_err(|_| corrupt())?));
    if !(1..=end.min(MAX_DOCUMENT_BYTES)).contains(&length) {
        return Err(corrupt());
    }
    let document = repository.store.get_range(name, end - length..end)?;
    decode_document(name, document, &repository.keys).map_err(|cause| file_error(name, cause))
}

/// Writes the index of the `chunks` that are stored in the directory `file` of `backup`, and returns
/// the description of that bundle.
pub fn store_bundle_index(
    repository: &BackupRepository,
    backup: &str,
    file: String,
    chunks: &[BackupChunk],
    random: impl Fn() -> u64,
) -> Result<BackupChunk, ArchiveError> {
    let name = index_name(&object_name(backup, &file));
    let index = encode_document(&json!(chunks), &name, &repository.keys, random);
    repository.store.put(&name, &index)?;
    Ok(BackupChunk {
        file,
        offset: None,
        bytes: index.len() as u64 + chunks.iter().map(|chunk| chunk.bytes).sum::<u64>(),
        sha256: Sha256::digest(&index),
        rows: chunks.iter().map(|chunk| chunk.rows).sum(),
        row_bytes: chunks.iter().map(|chunk| chunk.row_bytes).sum(),
        has_elements: false,
        reap_floor: None,
        max_chunk_bytes: chunks.iter().map(|chunk| chunk.bytes).max(),
    })
}

/// Returns the chunks in the verified index of a bundle.
pub(crate) fn read_bundle_index(
    repository: &BackupRepository,
    bundle: &ChainChunk,
) -> Result<Vec<ChainChunk>, RepositoryError> {
    let name = index_name(&bundle.name);
    let index = repository.store.get(&name, MAX_INDEX_BYTES)?;
    if Sha256::digest(&index) != bundle.sha256 {
        return Err(file_error(&name, BackupFileError::ChecksumMismatch));
    }
    let chunks: Vec<BackupChunk> = decode_document(&name, index, &repository.keys)
        .map_err(|cause| file_error(&name, cause))?;
    if chunks.iter().any(BackupChunk::is_bundle) || !are_chunks_consistent(&chunks, bundle.rows) {
        return Err(file_error(&name, BackupFileError::Corrupt));
    }
    let (backup, _) = name.split_once('/').unwrap_or_default();
    let locate =
        |chunk: &BackupChunk| ChainChunk::new(object_name(backup, &chunk.file).into(), chunk);
    Ok(chunks.iter().map(locate).collect())
}

fn index_name(bundle: &str) -> String {
    format!("{bundle}/{INDEX_FILE}")
}
