//! The format of a chunk, which holds some of the rows of one backed-up partition.
//!
//! ```text
//! uncompressed length u32 | rows, compressed with zstd
//! row: length u32 | key | length u32 | record, encoded by `coterie_storage::record_codec`
//! ```
//!
//! Integers are little-endian. If a backup encryption key is configured, the whole chunk is
//! encrypted. The manifest records the length and the SHA-256 of each stored chunk, so a substituted
//! one is detected.
//!
//! Two rows with the same key may appear in the chunks of one partition. The later row wins.
//!
//! A chunk holds either keys or the element rows of collections. Its manifest entry records which.

use std::io::{BufReader, Cursor, Read};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use coterie_core::types::{Key, RowData, Sha256, Timestamp};
use coterie_storage::record_codec;
use serde::{Deserialize, Serialize};

use crate::encryption::{BackupFileError, BackupKeys};
use crate::manifest::BackupChunk;

/// Uncompressed size at which a chunk file is considered full. A node uses a smaller size when it
/// is throttling backups or has little memory.
pub const TARGET_CHUNK_BYTES: u32 = 16 << 20;

/// Upper bound on the uncompressed size of a chunk: an almost full chunk plus the largest possible
/// row.
const MAX_CHUNK_BYTES: usize = 80 << 20;

/// The zstd compression level. Level 1 is the fastest standard level, and is used so that a backup
/// takes little CPU time away from client requests.
const COMPRESSION_LEVEL: i32 = 1;

/// The base-2 logarithm of the largest zstd window that a file may demand from its reader. Level 1
/// needs 512 KiB.
const MAX_WINDOW_LOG: u32 = 23;

/// A chunk or a bundle in a `PartChain`. It is a compact form of a [`BackupChunk`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainChunk {
    /// The object name, including the backup's directory. The chunks of a pack share it.
    pub(crate) name: Arc<str>,
    pub(crate) offset: Option<u32>,
    pub(crate) bytes: u64,
    pub(crate) sha256: Sha256,
    pub(crate) rows: u64,
    pub(crate) has_elements: bool,
    pub(crate) reap_floor: Option<Timestamp>,
}

impl ChainChunk {
    pub(crate) fn new(name: Arc<str>, chunk: &BackupChunk) -> ChainChunk {
        let BackupChunk { offset, bytes, sha256, rows, has_elements, reap_floor, .. } = *chunk;
        ChainChunk { name, offset, bytes, sha256, rows, has_elements, reap_floor }
    }
}

/// Buffers the rows of one chunk.
#[derive(Default)]
pub struct ChunkWriter {
    rows: Vec<u8>,
    count: u64,
    has_elements: bool,
}

impl ChunkWriter {
    /// Creates a writer for element rows if `has_elements` is true, and otherwise for keys.
    pub fn new(has_elements: bool) -> ChunkWriter {
        ChunkWriter { has_elements, ..ChunkWriter::default() }
    }

    /// Appends a row to the chunk.
    pub fn add_row(&mut self, key: &Key, record: &RowData) {
        for bytes in [key.as_bytes(), &record_codec::encode(key, record)[..]] {
            write_length_prefix(bytes.len(), &mut self.rows);
            self.rows.put_slice(bytes);
        }
        self.count += 1;
    }

    /// Returns the uncompressed size of the buffered rows.
    pub fn row_bytes(&self) -> usize {
        self.rows.len()
    }

    /// Compresses the chunk, and encrypts it if a backup key is configured. Returns the chunk's
    /// manifest entry and its stored bytes. `file` is the file name, relative to the
    /// directory of the backup named `backup`. This function is CPU-intensive.
    pub fn finish(
        self,
        backup: &str,
        file: String,
        keys: &BackupKeys,
        random: impl Fn() -> u64,
    ) -> (BackupChunk, Vec<u8>) {
        let rows = zstd::bulk::compress(&self.rows, COMPRESSION_LEVEL);
        let rows = rows.expect("invariant: zstd allocates a buffer for the worst case");
        // Reuse the buffer, so that a third copy of an incompressible chunk is not needed.
        let mut bytes = self.rows;
        let uncompressed_length = bytes.len();
        bytes.clear();
        write_length_prefix(uncompressed_length, &mut bytes);
        bytes.extend(rows);
        bytes.shrink_to_fit();
        let bytes = keys.encrypt(&object_name(backup, &file), bytes, random);
        let length = bytes.len() as u64;
        let sha256 = Sha256::digest(&bytes);
        let has_elements = self.has_elements;
        let rows = self.count;
        let chunk = BackupChunk {
            file,
            offset: None,
            bytes: length,
            sha256,
            rows,
            row_bytes: Some(uncompressed_length as u64),
            has_elements,
            reap_floor: None,
            max_chunk_bytes: None,
        };
        (chunk, bytes)
    }
}

/// Returns the full object name of a file in a backup.
pub fn object_name(backup: &str, file: &str) -> String {
    format!("{backup}/{file}")
}

/// Verifies a stored chunk against its manifest entry, and returns a decoder for its rows. This
/// function is CPU-intensive.
pub(crate) fn open_chunk(
    file: Vec<u8>,
    chunk: &ChainChunk,
    keys: &BackupKeys,
) -> Result<RowDecoder, BackupFileError> {
    let found = file.len() as u64;
    if found != chunk.bytes {
        return Err(BackupFileError::LengthMismatch { found, expected: chunk.bytes });
    }
    if Sha256::digest(&file) != chunk.sha256 {
        return Err(BackupFileError::ChecksumMismatch);
    }
    RowDecoder::new(keys.decrypt(&chunk.name, file)?, chunk.rows).ok_or(BackupFileError::Corrupt)
}

/// Decompresses and decodes the rows of a chunk in batches. Small rows take many times the size of
/// their file in memory, and the node that wrote the file may have had much more memory.
pub(crate) struct RowDecoder {
    input: BufReader<zstd::Decoder<'static, Cursor<Vec<u8>>>>,
    /// The uncompressed size of all rows.
    length: usize,
    /// The uncompressed size of the rows that have been decoded.
    position: usize,
    unread_rows: u64,
}

impl RowDecoder {
    /// Creates a decoder for a plaintext file of `rows` rows. Returns `None` if it is malformed.
    pub(crate) fn new(file: Vec<u8>, rows: u64) -> Option<RowDecoder> {
        let mut file = Cursor::new(file);
        let length = read_length_prefix(&mut file).filter(|length| *length <= MAX_CHUNK_BYTES)?;
        let mut decoder = zstd::Decoder::with_buffer(file).ok()?;
        decoder.window_log_max(MAX_WINDOW_LOG).ok()?;
        Some(RowDecoder { input: BufReader::new(decoder), length, position: 0, unread_rows: rows })
    }

    /// Returns whether all rows have been decoded.
    pub(crate) fn is_finished(&self) -> bool {
        self.position == self.length
    }

    /// Returns the next rows, or `None` if the file is malformed. Like a chunk, a batch ends with the
    /// row at which its uncompressed size reaches `full_bytes`, which must not be 0.
    pub(crate) fn next_batch(&mut self, full_bytes: u32) -> Option<Vec<(Key, RowData)>> {
        let end = self.length.min(self.position + full_bytes as usize);
        let mut rows = Vec::new();
        while self.position < end {
            rows.push(self.read_row()?);
        }
        if self.is_finished() {
            let has_trailing_bytes = self.input.read(&mut [0]).ok()? > 0;
            if has_trailing_bytes || self.unread_rows > 0 {
                return None;
            }
        }
        Some(rows)
    }

    fn read_row(&mut self) -> Option<(Key, RowData)> {
        // No row follows once a chunk is full.
        if self.position >= TARGET_CHUNK_BYTES as usize {
            return None;
        }
        self.unread_rows = self.unread_rows.checked_sub(1)?;
        let key = Key::from(self.read_length_prefixed_bytes().filter(|key| !key.is_empty())?);
        let record = record_codec::decode(&key, &self.read_length_prefixed_bytes()?).ok()?;
        Some((key, record))
    }

    fn read_length_prefixed_bytes(&mut self) -> Option<Bytes> {
        let length = read_length_prefix(&mut self.input)?;
        let end = (self.position + size_of::<u32>()).saturating_add(length);
        if end > self.length {
            return None;
        }
        self.position = end;
        let mut bytes = vec![0; length];
        self.input.read_exact(&mut bytes).ok()?;
        Some(bytes.into())
    }
}

fn read_length_prefix(input: &mut impl Read) -> Option<usize> {
    let mut length = [0; size_of::<u32>()];
    input.read_exact(&mut length).ok()?;
    Some(u32::from_le_bytes(length) as usize)
}

fn write_length_prefix(length: usize, out: &mut Vec<u8>) {
    let length = u32::try_from(length).expect("invariant: rows and files are far below 4 GiB");
    out.put_u32_le(length);
}

#[cfg(test)]
mod tests {
    use coterie_core::types::sealing::SecretKey;
    use coterie_core::types::tampering::any_tampered_copy;
    use coterie_core::types::{Expiry, Incarnation, Version};
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    type Row = (Key, RowData);

    fn any_row() -> impl Strategy<Value = Row> {
        let value = option::of(vec(any::<u8>(), 0..40).prop_map(Bytes::from));
        let expiry = option::of(any::<u64>().prop_map(Expiry));
        (any::<u32>(), any::<(u64, u64)>(), value, expiry).prop_map(
            |(key, version, value, expiry)| {
                let timestamp = Timestamp(version.0);
                let incarnation = Incarnation(version.1);
                let record =
                    RowData::new(Version { timestamp, incarnation }, value).with_expiry(expiry);
                (Key::from(key.to_string()), record)
            },
        )
    }

    fn sample_backup_keys(encrypted: bool) -> BackupKeys {
        BackupKeys(if encrypted { vec![SecretKey::new(&[7; 32])] } else { Vec::new() })
    }

    fn write_chunk(rows: &[Row], encrypted: bool) -> (BackupChunk, Vec<u8>) {
        let mut writer = ChunkWriter::default();
        rows.iter().for_each(|(key, record)| writer.add_row(key, record));
        writer.finish("b", "rows/a".to_owned(), &sample_backup_keys(encrypted), || 5)
    }

    fn sample_rows() -> Vec<Row> {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
        let value = |length| RowData::new(version, Some(vec![0_u8; length].into()));
        let rows = (0..9).map(|number| (Key::from(number.to_string()), value(number)));
        rows.chain([(Key::from("gone"), RowData::new(version, None))]).collect()
    }

    fn decode_test_chunk(
        chunk: &BackupChunk,
        file: Vec<u8>,
        encrypted: bool,
    ) -> Result<Vec<Row>, BackupFileError> {
        let chunk = ChainChunk::new(object_name("b", &chunk.file).into(), chunk);
        let mut decoder = open_chunk(file, &chunk, &sample_backup_keys(encrypted))?;
        decoder.next_batch(TARGET_CHUNK_BYTES).ok_or(BackupFileError::Corrupt)
    }

    #[test]
    fn large_chunk_is_decoded_in_batches_of_the_requested_size() {
        let record = RowData::new(Version::NONE, Some(vec![0_u8; 100_000].into()));
        let rows: Vec<Row> =
            (0..25).map(|number| (Key::from(number.to_string()), record.clone())).collect();
        let (chunk, file) = write_chunk(&rows, false);
        let mut decoder = RowDecoder::new(file, chunk.rows).unwrap();
        for expected in rows.chunks(10) {
            assert!(!decoder.is_finished());
            let batch = decoder.next_batch(1_000_000).unwrap();
            assert!(batch == expected, "{} rows", batch.len());
        }
        assert!(decoder.is_finished());
    }

    proptest! {
        #[test]
        fn rows_round_trip_through_chunk_file(rows in vec(any_row(), 0..20), encrypted in any::<bool>()) {
            let (chunk, file) = write_chunk(&rows, encrypted);
            prop_assert_eq!(chunk.rows, rows.len() as u64);
            prop_assert_eq!(decode_test_chunk(&chunk, file, encrypted), Ok(rows));
        }

        #[test]
        fn tampered_file_is_rejected(
            plaintext in any_tampered_copy(write_chunk(&sample_rows(), false).1),
            encrypted in any_tampered_copy(write_chunk(&sample_rows(), true).1),
        ) {
            for (file, is_encrypted) in [(plaintext, false), (encrypted, true)] {
                let (chunk, _) = write_chunk(&sample_rows(), is_encrypted);
                let length = BackupFileError::LengthMismatch { found: file.len() as u64, expected: chunk.bytes };
                let error = if chunk.bytes == file.len() as u64 { BackupFileError::ChecksumMismatch } else { length };
                prop_assert_eq!(decode_test_chunk(&chunk, file.clone(), is_encrypted), Err(error));
                // Now also update the length and checksum in the manifest entry to match the
                // tampered file. An encrypted file must still be rejected, because it is
                // authenticated. A plaintext file may be accepted.
                let bytes = file.len() as u64;
                let sha256 = Sha256::digest(&file);
                let read = decode_test_chunk(&BackupChunk { bytes, sha256, ..chunk }, file, is_encrypted);
                prop_assert!(read.is_err() || !is_encrypted);
            }
        }
    }

    #[test]
    fn renamed_or_swapped_file_is_rejected() {
        let (chunk, file) = write_chunk(&sample_rows(), true);
        let renamed = BackupChunk { file: "rows/b".to_owned(), ..chunk.clone() };
        assert_eq!(decode_test_chunk(&renamed, file, true), Err(BackupFileError::DecryptionFailed));
        let (_, other) = write_chunk(&sample_rows()[1..], true);
        assert!(decode_test_chunk(&chunk, other, true).is_err());
    }

    #[test]
    fn wrong_row_count_is_reported_as_corruption() {
        let (chunk, file) = write_chunk(&sample_rows(), false);
        for rows in [chunk.rows - 1, chunk.rows + 1, 0] {
            let miscounted = BackupChunk { rows, ..chunk.clone() };
            assert_eq!(
                decode_test_chunk(&miscounted, file.clone(), false),
                Err(BackupFileError::Corrupt),
                "{rows}"
            );
        }
    }

    #[test]
    fn chunk_is_full_at_16_mib() {
        let record = RowData::new(Version::NONE, Some(vec![0_u8; 1 << 20].into()));
        let mut writer = ChunkWriter::default();
        let rows = std::iter::from_fn(|| {
            (writer.row_bytes() < TARGET_CHUNK_BYTES as usize)
                .then(|| writer.add_row(&"k".into(), &record))
        });
        assert_eq!(rows.count(), 16);
    }
}
