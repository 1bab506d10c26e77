//! Encryption of backup files, and the errors that can occur when a backup file is read.
//!
//! If a backup key is configured, each chunk and each document is encrypted as a whole
//! (`coterie_core::types::sealing`) and authenticated together with its file's name. An attacker with
//! write access to the destination can delete a file or replace it with an earlier file of the same
//! name, but cannot forge or rename a file.
//!
//! ```text
//! magic [8] | format u32 | nonce [24] | encrypted bytes | tag [16]
//! ```

use std::path::{Path, PathBuf};

use coterie_core::types::sealing::{KEY_BYTES, NONCE_BYTES, SecretKey};
use coterie_core::types::{Sha256, random_bytes};
use coterie_storage::key_file::{KeyFileError, read_key_file};
use zeroize::Zeroizing;

const MAGIC: [u8; 8] = *b"COTR-BAK";
/// Pre-release builds used the same format numbers for other layouts.
const PRERELEASE_MAGIC: &[u8] = b"CoterBAK";
/// Version of the encrypted file format that this binary writes. It rejects all others.
const ENCRYPTED_FORMAT_VERSION: u32 = 1;
const HEADER_BYTES: usize = 8 + 4;

/// The encryption keys for a cluster's backups. The first key encrypts, and any key can decrypt.
/// Without keys, files are stored as plaintext.
#[derive(Clone, Default)]
pub struct BackupKeys(pub Vec<SecretKey>);

/// Why a node's backup keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupKeyError {
    /// The key file cannot be used.
    #[error("--backup-key-file {}: {cause}", path.display())]
    KeyFile {
        /// The path of the key file.
        path: PathBuf,
        /// Why it cannot be used.
        cause: KeyFileError,
    },
    /// The node that coordinates the backup has different keys.
    #[error(
        "this node's backup keys ({local}) differ from the coordinator's ({expected}); give all \
         nodes the same --backup-key-file"
    )]
    Mismatch {
        /// The fingerprint of this node's keys.
        local: String,
        /// The fingerprint of the coordinator's keys.
        expected: String,
    },
}

/// Why a backup file cannot be used. Each message is a sentence without a subject, such as "is
/// encrypted". `RepositoryError::File` adds the file name as the subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupFileError {
    /// The size differs from the manifest.
    #[error("has {found} bytes, but the manifest expects {expected}; it was truncated or replaced")]
    LengthMismatch {
        /// The size of the file.
        found: u64,
        /// The size in the manifest.
        expected: u64,
    },
    /// The checksum differs from the manifest.
    #[error("does not match the SHA-256 checksum in the manifest; it was modified or replaced")]
    ChecksumMismatch,
    /// The file is encrypted, but there are no keys.
    #[error("is encrypted; provide the key with --backup-key-file")]
    Encrypted,
    /// The file is plaintext, but there are keys.
    #[error(
        "is not encrypted, so it cannot be authenticated with the backup key; to read a backup \
         made without a key, omit --backup-key-file"
    )]
    NotEncrypted,
    /// No key authenticates the file.
    #[error("cannot be decrypted: the key is wrong, or the file was renamed or modified")]
    DecryptionFailed,
    /// The file has no format version.
    #[error("is not a Coterie backup file")]
    NotABackupFile,
    /// The file is older than the first release.
    #[error("was written by a pre-release build; restore it with that build, and export the data")]
    Prerelease,
    /// The format version is unknown.
    #[error("has format version {found}, but this binary supports versions up to {supported}")]
    UnsupportedFormat {
        /// The version of the file.
        found: u32,
        /// The version that this binary writes.
        supported: u32,
    },
    /// The file describes a backup whose name is not that of its directory.
    #[error("belongs to a backup with another name; give its directory the original name")]
    Renamed,
    /// The contents are malformed.
    #[error("is corrupt and cannot be decoded; use another backup")]
    Corrupt,
}

impl BackupKeys {
    /// Reads the keys from a key file. Without a file, there are no keys.
    pub fn from_key_file(key_file: Option<&Path>) -> Result<BackupKeys, BackupKeyError> {
        let Some(path) = key_file else { return Ok(BackupKeys::default()) };
        let keys = read_key_file(path).map(BackupKeys);
        keys.map_err(|cause| BackupKeyError::KeyFile { path: path.to_owned(), cause })
    }

    /// Returns a fingerprint that identifies these keys without revealing them.
    pub fn fingerprint(&self) -> String {
        let label = b"coterie backup keys";
        // Allocate once, because a reallocation would leave a copy that is never zeroized.
        let mut bytes = Zeroizing::new(Vec::with_capacity(label.len() + self.0.len() * KEY_BYTES));
        bytes.extend_from_slice(label);
        self.0.iter().for_each(|key| bytes.extend_from_slice(key.as_bytes()));
        if self.0.is_empty() { "none".to_owned() } else { Sha256::digest(&bytes).short_id() }
    }

    /// Checks that the fingerprint of these keys equals `expected`, which is the key fingerprint of
    /// the backup's coordinator node. The check is needed because nodes with different keys would
    /// be unable to read each other's files.
    pub fn check_fingerprint(&self, expected: &str) -> Result<(), BackupKeyError> {
        let local = self.fingerprint();
        if local == expected {
            return Ok(());
        }
        Err(BackupKeyError::Mismatch { local, expected: expected.to_owned() })
    }

    /// Encrypts the contents of the file `name`. Returns them unchanged if there are no keys.
    pub(crate) fn encrypt(&self, name: &str, bytes: Vec<u8>, random: impl Fn() -> u64) -> Vec<u8> {
        let Some(key) = self.0.first() else { return bytes };
        let nonce: [u8; NONCE_BYTES] = random_bytes(random);
        let mut file =
            [&MAGIC[..], &ENCRYPTED_FORMAT_VERSION.to_le_bytes(), &nonce, &bytes].concat();
        let associated_data = [&file[..HEADER_BYTES], name.as_bytes()].concat();
        key.seal(&nonce, &associated_data, &mut file, HEADER_BYTES + NONCE_BYTES);
        file
    }

    /// Decrypts the contents of the file `name`. If no keys are configured, a plaintext file is
    /// returned unchanged.
    ///
    /// An encrypted file is rejected if there are no keys. A plaintext file is rejected if there
    /// are keys, because it cannot be authenticated.
    pub(crate) fn decrypt(&self, name: &str, file: Vec<u8>) -> Result<Vec<u8>, BackupFileError> {
        if file.starts_with(PRERELEASE_MAGIC) {
            return Err(BackupFileError::Prerelease);
        }
        match (self.0.is_empty(), file.starts_with(&MAGIC)) {
            (true, false) => return Ok(file),
            (true, true) => return Err(BackupFileError::Encrypted),
            (false, false) => return Err(BackupFileError::NotEncrypted),
            (false, true) => {}
        }
        let rest = &file[MAGIC.len()..];
        let (format, rest) = rest.split_first_chunk().ok_or(BackupFileError::Corrupt)?;
        let found = u32::from_le_bytes(*format);
        if found != ENCRYPTED_FORMAT_VERSION {
            let supported = ENCRYPTED_FORMAT_VERSION;
            return Err(BackupFileError::UnsupportedFormat { found, supported });
        }
        let (nonce, sealed) =
            rest.split_first_chunk::<NONCE_BYTES>().ok_or(BackupFileError::Corrupt)?;
        let associated_data = [&file[..HEADER_BYTES], name.as_bytes()].concat();
        let opened = self.0.iter().find_map(|key| key.open(nonce, &associated_data, sealed));
        opened.ok_or(BackupFileError::DecryptionFailed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; KEY_BYTES] = [1; KEY_BYTES];
    const OTHER_KEY: [u8; KEY_BYTES] = [2; KEY_BYTES];

    fn keys(keys: &[[u8; KEY_BYTES]]) -> BackupKeys {
        BackupKeys(keys.iter().map(SecretKey::new).collect())
    }

    #[test]
    fn fingerprints_distinguish_key_sets() {
        let all = [keys(&[]), keys(&[KEY]), keys(&[OTHER_KEY]), keys(&[OTHER_KEY, KEY])];
        for (index, keys) in all.iter().enumerate() {
            for (other, others) in all.iter().enumerate() {
                assert_eq!(
                    keys.check_fingerprint(&others.fingerprint()).is_ok(),
                    index == other,
                    "{index} {other}"
                );
            }
        }
    }

    #[test]
    fn decryption_requires_matching_key_and_name() {
        let encrypt = |keys: &BackupKeys| keys.encrypt("a", b"text".to_vec(), || 3);
        let encrypted = encrypt(&keys(&[KEY]));
        let plaintext = encrypt(&keys(&[]));
        let [mut earlier, mut later] = [encrypted.clone(), encrypted.clone()];
        earlier[..8].copy_from_slice(PRERELEASE_MAGIC);
        later[8] = 4;
        let mut changed = encrypted.clone();
        changed[12] ^= 1;
        let cases = [
            (&encrypted, "a", keys(&[KEY]), Ok(())),
            (&encrypted, "a", keys(&[OTHER_KEY, KEY]), Ok(())),
            (&encrypted, "a", keys(&[OTHER_KEY]), Err(BackupFileError::DecryptionFailed)),
            (&encrypted, "b", keys(&[KEY]), Err(BackupFileError::DecryptionFailed)),
            (&changed, "a", keys(&[KEY]), Err(BackupFileError::DecryptionFailed)),
            (&encrypted, "a", keys(&[]), Err(BackupFileError::Encrypted)),
            (&plaintext, "a", keys(&[KEY]), Err(BackupFileError::NotEncrypted)),
            (&plaintext, "a", keys(&[]), Ok(())),
            (&earlier, "a", keys(&[KEY]), Err(BackupFileError::Prerelease)),
            (
                &later,
                "a",
                keys(&[KEY]),
                Err(BackupFileError::UnsupportedFormat { found: 4, supported: 1 }),
            ),
        ];
        for (number, (file, name, keys, expected)) in cases.into_iter().enumerate() {
            let read = keys.decrypt(name, file.clone());
            assert_eq!(read, expected.map(|()| b"text".to_vec()), "case {number}");
        }
        for length in 0..encrypted.len() {
            assert!(keys(&[KEY]).decrypt("a", encrypted[..length].to_vec()).is_err(), "{length}");
        }
    }
}
