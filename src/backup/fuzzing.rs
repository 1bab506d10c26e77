//! The entry point of the `backup` fuzz target.

use crate::chunk::{RowDecoder, TARGET_CHUNK_BYTES};
use crate::encryption::BackupKeys;
use crate::manifest::{BackupPart, Manifest, decode_document};

const FILE_NAME: &str = "backup/file";

/// Decodes `data` as each kind of file in a backup.
///
/// Anyone who can write to a destination can also compute checksums, so those are bypassed.
pub fn backup(data: &[u8]) {
    let keys = BackupKeys::default();
    if let Ok(manifest) = decode_document::<Manifest>(FILE_NAME, data.to_vec(), &keys) {
        manifest.is_consistent();
    }
    if let Ok(part) = decode_document::<BackupPart>(FILE_NAME, data.to_vec(), &keys) {
        part.stored_bytes();
    }
    decode_rows(data.to_vec());
    // A fuzzer rarely produces valid compressed data, so also try `data` as a chunk's contents.
    if let Ok(compressed) = zstd::bulk::compress(data, 1) {
        decode_rows([&(data.len() as u32).to_le_bytes()[..], &compressed].concat());
    }
}

fn decode_rows(file: Vec<u8>) {
    if let Some(mut decoder) = RowDecoder::new(file, u64::MAX) {
        decoder.next_batch(TARGET_CHUNK_BYTES);
    }
}
