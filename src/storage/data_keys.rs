//! Data keys for an encrypted data directory (envelope encryption).
//!
//! The operator's key file decrypts the `data-keys` file, and the data keys in that file decrypt
//! everything else. Rotating the operator's key therefore only rewrites `data-keys`. A new data key
//! is added at every startup, once a day, and whenever the key file changes. New writes use the
//! newest key. Older keys (32 bytes each) are kept for the rows that were encrypted with them.
//!
//! ```text
//! magic [8] | format u32 | crc32c of the rest u64 | 0 u64 | 0 u64 | crc32c u32
//! data keys, encrypted by `encryption`
//! ```
//!
//! The checksums distinguish corruption from a wrong key. Nothing else in the directory is read
//! until the key has been verified, so a wrong key is never mistaken for corruption.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::config::file_watch::{FileVersion, file_version};
use crate::sealing::{KEY_BYTES, read_key_file};
use crate::storage::encryption::{Cipher, RandomSource};
use crate::storage::files::{Files, replace_atomically};
use crate::storage::wal::encoding::{SEGMENT_HEADER_BYTES, decode_header, encode_header};
use crate::types::{Moment, random_bytes};

const FILE_NAME: &str = "data-keys";
const MAGIC: [u8; 8] = *b"CoterKEY";
const FORMAT: u32 = 1;

const MISSING_KEY_ERROR: &str = "the data directory is encrypted; pass its key with \
     --encryption-key-file. To disable encryption, start with an empty data directory and let the \
     node refill from its replicas";
const WRONG_KEY_ERROR: &str = "the data directory was encrypted with a different key, which is \
     not in this file; add that key to the file. When rotating keys, put the new key on the first \
     line and keep the old key on the second until the node has loaded the new one";

/// How long a data key is used for new writes before it is rotated.
const ROTATION_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Loads the data keys of a data directory, generates an additional one for new writes, and returns
/// a cipher that uses them. Returns `None` if the directory is not encrypted.
///
/// `key_file` is the operator's key file. Its first key is the current one. Any further keys are
/// previous ones, which are used only to decrypt `data-keys`.
///
/// # Errors
/// Returns a message that explains why the directory cannot be used. The directory is unchanged in
/// that case.
pub fn load_cipher(
    files: &dyn Files,
    key_file: Option<&Path>,
    random: &RandomSource,
) -> Result<Option<Arc<Cipher>>, String> {
    let Some(path) = key_file else {
        return if read_encrypted_data_keys(files)?.is_some() {
            Err(MISSING_KEY_ERROR.to_owned())
        } else {
            Ok(None)
        };
    };
    let cipher = Arc::new(Cipher::new(&[], random));
    rotate_data_key(files, path, &cipher)?;
    Ok(Some(cipher))
}

/// Generates a new data key, and rewrites the `data-keys` file encrypted with the first key in the
/// operator's key file at `path`.
fn rotate_data_key(files: &dyn Files, path: &Path, cipher: &Cipher) -> Result<(), String> {
    let random = &cipher.random;
    let in_memory = cipher.keys.read().concat();
    let key_file_error =
        |reason: String| format!("--encryption-key-file {}: {reason}", path.display());
    let wrapping_ciphers: Vec<Cipher> = read_key_file(path)
        .map_err(key_file_error)?
        .iter()
        .map(|key| Cipher::new(&[*key], random))
        .collect();
    // Try every key in the key file, because `data-keys` may still be encrypted with a previous
    // one.
    let stored = match read_encrypted_data_keys(files)? {
        None => Vec::new(),
        Some(stored) => wrapping_ciphers
            .iter()
            .find_map(|cipher| cipher.decrypt(&MAGIC, &stored))
            .ok_or_else(|| key_file_error(WRONG_KEY_ERROR.to_owned()))?,
    };
    // At startup the cipher has no keys, so use the keys from the `data-keys` file. A running node
    // uses its in-memory keys instead. This also lets the node recreate `data-keys` if the file was
    // lost.
    let mut keys = if in_memory.is_empty() { stored } else { in_memory };
    keys.extend_from_slice(&random_bytes::<KEY_BYTES>(&**random));
    let mut encrypted = keys.clone();
    wrapping_ciphers[0].encrypt(&MAGIC, &mut encrypted, 0);
    let mut bytes = encode_header(&MAGIC, FORMAT, [crc32c::crc32c(&encrypted).into(), 0, 0]);
    bytes.append(&mut encrypted);
    replace_atomically(files, FILE_NAME, &bytes).map_err(|error| {
        format!("cannot write the file {FILE_NAME} in the data directory: {error}")
    })?;
    // Install the new key last: it must be durable before anything is encrypted with it.
    *cipher.keys.write() = keys.as_chunks().0.to_vec();
    Ok(())
}

/// The state of data key rotation on a running node.
#[derive(Clone, Default)]
pub(crate) struct KeyRotation {
    /// When the current data key came into use.
    pub(crate) rotated_at: Moment,
    /// The error from the last rotation attempt, if it failed.
    pub(crate) failure: Option<String>,
    /// The key file's metadata at the last poll, used to detect changes.
    key_file_version: FileVersion,
}

impl KeyRotation {
    /// Rotates the data key if it is a day old, the key file may have changed, or the last attempt
    /// failed. The first call always assumes that the key file has changed.
    pub(crate) fn rotate_if_due(&mut self, files: &dyn Files, key_file: &Path, now: Moment) {
        let key_file_mark = file_version(key_file);
        let should_rotate =
            now.since(self.rotated_at) >= ROTATION_INTERVAL || self.failure.is_some();
        let Some(cipher) =
            files.cipher().filter(|_| should_rotate || key_file_mark != self.key_file_version)
        else {
            return;
        };
        let failure = rotate_data_key(files, key_file, cipher).err();
        if failure.is_none() {
            self.rotated_at = now;
            tracing::info!("rotated the data encryption key");
        } else if failure != self.failure {
            tracing::warn!(
                error = failure.as_deref(),
                "failed to rotate the data encryption key; the node keeps using the current key \
                 and will retry"
            );
        }
        self.key_file_version = key_file_mark;
        self.failure = failure;
    }
}

/// Reads the encrypted data keys. Returns `None` if the directory has no `data-keys` file.
fn read_encrypted_data_keys(files: &dyn Files) -> Result<Option<Vec<u8>>, String> {
    let bytes = match files.open(FILE_NAME).and_then(|file| file.read_all()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| {
            format!("cannot read the file {FILE_NAME} in the data directory: {error}")
        })?,
    };
    let corrupt = |reason| {
        format!(
            "{FILE_NAME} is corrupt ({reason}), so the data directory cannot be decrypted; \
             restore the file from a copy, or move the data directory away and let the node refill \
             from its replicas"
        )
    };
    let (format, [crc, ..]) = decode_header(&MAGIC, &bytes).map_err(corrupt)?;
    if format != FORMAT {
        return Err(format!(
            "the file {FILE_NAME} has unsupported format {format} (this version supports format \
             {FORMAT}); run the version that wrote it, or a newer one"
        ));
    }
    let encrypted = &bytes[SEGMENT_HEADER_BYTES..];
    match crc == u64::from(crc32c::crc32c(encrypted)) {
        true => Ok(Some(encrypted.to_vec())),
        false => Err(corrupt("checksum mismatch")),
    }
}

#[cfg(test)]
mod tests;
