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

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coterie_core::types::Moment;
use coterie_core::types::sealing::{KEY_BYTES, SecretKey};
use zeroize::Zeroizing;

use crate::encryption::{Cipher, RandomSource};
use crate::files::{Files, load_either_copy, replace_both_copies};
use crate::key_file::{KeyFileError, read_key_file};
use crate::wal::encoding::{SEGMENT_HEADER_BYTES, decode_header, encode_header};

const FILE_NAME: &str = "data-keys";
const MAGIC: [u8; 8] = *b"COTR-KEY";
const FORMAT: u32 = 1;

/// How long a data key is used for new writes before it is rotated.
const ROTATION_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Why the data keys of a data directory cannot be loaded or rotated.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    /// The directory is encrypted, but no key file was given.
    #[error(
        "the data directory is encrypted; pass its key with --encryption-key-file. To disable \
         encryption, start with an empty data directory and let the node refill from its replicas"
    )]
    MissingKey,
    /// The operator's key file cannot be used.
    #[error("--encryption-key-file {}: {cause}", path.display())]
    KeyFile {
        /// The path of the key file.
        path: PathBuf,
        /// Why it cannot be used.
        cause: KeyFileError,
    },
    /// No key in the key file at this path decrypts the data keys.
    #[error(
        "--encryption-key-file {}: the data directory was encrypted with a different key, which \
         is not in this file; add that key to the file. When rotating keys, put the new key on the \
         first line and keep the old key on the second until the node has loaded the new one",
        .0.display()
    )]
    WrongKey(PathBuf),
    /// The `data-keys` file cannot be read.
    #[error("cannot read the file {FILE_NAME} in the data directory: {0}")]
    Read(io::Error),
    /// The `data-keys` file cannot be written.
    #[error("cannot write the file {FILE_NAME} in the data directory: {0}")]
    Write(io::Error),
    /// The `data-keys` file fails the given integrity check.
    #[error(
        "{FILE_NAME} is corrupt ({0}), so the data directory cannot be decrypted; restore the \
         file from a copy, or move the data directory away and let the node refill from its \
         replicas"
    )]
    Corrupt(&'static str),
    /// The `data-keys` file has this unknown format version.
    #[error(
        "the file {FILE_NAME} has unsupported format {0} (this version supports format \
         {FORMAT}); run the version that wrote it, or a newer one"
    )]
    UnsupportedFormat(u32),
}

/// Loads the data keys of a data directory, generates an additional one for new writes, and returns
/// a cipher that uses them. Returns `None` if the directory is not encrypted.
///
/// `key_file` is the operator's key file. Its first key is the current one. Any further keys are
/// previous ones, which are used only to decrypt `data-keys`.
///
/// # Errors
/// Fails if the directory cannot be used with this key file. The directory is unchanged in that
/// case.
pub fn load_cipher(
    files: &dyn Files,
    key_file: Option<&Path>,
    random: &RandomSource,
) -> Result<Option<Arc<Cipher>>, DataKeyError> {
    let Some(path) = key_file else {
        return if read_encrypted_data_keys(files)?.is_some() {
            Err(DataKeyError::MissingKey)
        } else {
            Ok(None)
        };
    };
    let cipher = Arc::new(Cipher::new(&[], random));
    rotate_data_key(files, path, &cipher)?;
    Ok(Some(cipher))
}

/// Returns the cipher of the data directory `dir` without locking or changing the directory, so
/// that another process can read the secrets of a running node. Returns `None` if the directory is
/// not encrypted.
///
/// # Errors
/// Fails if the data keys cannot be read or decrypted with `key_file`.
pub fn read_cipher(
    dir: &Path,
    key_file: &Path,
    random: &RandomSource,
) -> Result<Option<Arc<Cipher>>, DataKeyError> {
    let Some(encrypted) = load_newest_copy(|name| std::fs::read(dir.join(name)))? else {
        return Ok(None);
    };
    let keys = decrypt_data_keys(&encrypted, &read_wrapping_ciphers(key_file, random)?, key_file)?;
    Ok(Some(Arc::new(Cipher::new(&keys, random))))
}

/// Returns a cipher for each key in the operator's key file, starting with the current key.
fn read_wrapping_ciphers(path: &Path, random: &RandomSource) -> Result<Vec<Cipher>, DataKeyError> {
    let keys = read_key_file(path)
        .map_err(|cause| DataKeyError::KeyFile { path: path.to_owned(), cause })?;
    Ok(keys.into_iter().map(|key| Cipher::new(&[key], random)).collect())
}

/// Decrypts the data keys. Tries every key in the key file at `path`, because `data-keys` may still
/// be encrypted with a previous one.
fn decrypt_data_keys(
    encrypted: &[u8],
    wrapping_ciphers: &[Cipher],
    path: &Path,
) -> Result<Vec<SecretKey>, DataKeyError> {
    let stored = wrapping_ciphers
        .iter()
        .find_map(|cipher| cipher.decrypt(&MAGIC, encrypted))
        .map(Zeroizing::new)
        .ok_or_else(|| DataKeyError::WrongKey(path.to_owned()))?;
    Ok(stored.as_chunks().0.iter().map(SecretKey::new).collect())
}

/// Generates a new data key, and rewrites the `data-keys` file encrypted with the first key in the
/// operator's key file at `path`.
fn rotate_data_key(files: &dyn Files, path: &Path, cipher: &Cipher) -> Result<(), DataKeyError> {
    let random = &cipher.random;
    let mut keys = cipher.keys.read().clone();
    let wrapping_ciphers = read_wrapping_ciphers(path, random)?;
    if let Some(encrypted) = read_encrypted_data_keys(files)? {
        let stored = decrypt_data_keys(&encrypted, &wrapping_ciphers, path)?;
        // At startup the cipher has no keys, so use the keys from the `data-keys` file. A running
        // node uses its in-memory keys instead. This also lets the node recreate `data-keys` if the
        // file was lost.
        if keys.is_empty() {
            keys = stored;
        }
    }
    keys.push(SecretKey::from_words(|_| random()));
    // The buffer is allocated once and encrypted in place, so no plaintext copy is left behind.
    let mut encrypted = Vec::with_capacity(keys.len() * KEY_BYTES);
    keys.iter().for_each(|key| encrypted.extend_from_slice(key.as_bytes()));
    wrapping_ciphers[0].encrypt(&MAGIC, &mut encrypted, 0);
    let mut bytes = encode_header(&MAGIC, FORMAT, [crc32c::crc32c(&encrypted).into(), 0, 0]);
    bytes.append(&mut encrypted);
    replace_both_copies(files, FILE_NAME, &bytes).map_err(DataKeyError::Write)?;
    // Install the new key last: it must be durable before anything is encrypted with it.
    *cipher.keys.write() = keys;
    Ok(())
}

/// The state of data key rotation on a running node.
#[derive(Clone, Default)]
pub struct KeyRotation {
    /// When the current data key came into use.
    pub rotated_at: Moment,
    /// The error from the last rotation attempt, if it failed.
    pub failure: Option<String>,
    /// The key file's modification time and length at the last poll, used to detect changes.
    key_file_version: Option<(SystemTime, u64)>,
}

impl KeyRotation {
    /// Rotates the data key if it is a day old, the key file may have changed, or the last attempt
    /// failed. The first call always assumes that the key file has changed.
    pub fn rotate_if_due(&mut self, files: &dyn Files, key_file: &Path, now: Moment) {
        let metadata = key_file.metadata().ok();
        let key_file_mark = metadata.and_then(|file| Some((file.modified().ok()?, file.len())));
        let should_rotate =
            now.since(self.rotated_at) >= ROTATION_INTERVAL || self.failure.is_some();
        let Some(cipher) =
            files.cipher().filter(|_| should_rotate || key_file_mark != self.key_file_version)
        else {
            return;
        };
        let failure = rotate_data_key(files, key_file, cipher).err().map(|error| error.to_string());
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
fn read_encrypted_data_keys(files: &dyn Files) -> Result<Option<Vec<u8>>, DataKeyError> {
    load_newest_copy(|name| files.open(name).and_then(|file| file.read_all()))
}

/// Keys are only ever added, so the longer copy is the newer one.
fn load_newest_copy(
    read: impl Fn(&str) -> io::Result<Vec<u8>>,
) -> Result<Option<Vec<u8>>, DataKeyError> {
    let load = |name: &str| decode_data_keys_file(read(name));
    load_either_copy(FILE_NAME, load, |second, first| second.len() > first.len())
}

/// Verifies the result of reading the `data-keys` file, and returns the encrypted keys in it.
fn decode_data_keys_file(read: io::Result<Vec<u8>>) -> Result<Option<Vec<u8>>, DataKeyError> {
    let bytes = match read {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(DataKeyError::Read)?,
    };
    let (format, [crc, ..]) = decode_header(&MAGIC, &bytes).map_err(DataKeyError::Corrupt)?;
    if format != FORMAT {
        return Err(DataKeyError::UnsupportedFormat(format));
    }
    let encrypted = &bytes[SEGMENT_HEADER_BYTES..];
    match crc == u64::from(crc32c::crc32c(encrypted)) {
        true => Ok(Some(encrypted.to_vec())),
        false => Err(DataKeyError::Corrupt("checksum mismatch")),
    }
}

#[cfg(test)]
mod tests;
