//! Encryption of the files of a backup, and why a file cannot be read.
//!
//! With a backup key, each file is encrypted as a whole (`crate::sealing`), and bound to its name.
//! So whoever can write to the place of a backup can remove files, and put back what had their
//! names before. Nothing else passes for a file of the backup.
//!
//! ```text
//! magic [8] | format u32 | nonce [24] | encrypted bytes | tag [16]
//! ```

use std::path::Path;

use crate::sealing::{KEY_BYTES, NONCE_BYTES, Seal, read_key_file};
use crate::types::{Sha256, random_bytes};

const MAGIC: [u8; 8] = *b"CoterBAK";
/// In the first, the cluster stood before the nonce.
const FORMAT: u32 = 2;
const HEAD_BYTES: usize = 8 + 4;

/// The keys of a cluster's backups. The first encrypts what is written, and any decrypts what is
/// read. Without keys, files lie in clear.
#[derive(Clone, Default)]
pub(crate) struct BackupKeys(pub(crate) Vec<[u8; KEY_BYTES]>);

/// The fault of a file that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error("has {found} bytes, and the backup says {told}: it was cut short, or replaced")]
    Length { found: u64, told: u64 },
    #[error("was changed or replaced: its SHA-256 is not the one that the backup says")]
    Changed,
    #[error("is encrypted: give the key by --backup-key-file")]
    Encrypted,
    #[error(
        "is in clear although there is a backup key, so anybody may have put it there; backups \
         from before there was a key are read without --backup-key-file"
    )]
    InClear,
    #[error("was encrypted with another key, or under another name, or was changed since")]
    Key,
    #[error("is another kind of file")]
    Foreign,
    #[error("has format {found}, and this program knows format {known}")]
    Format { found: u32, known: u32 },
    #[error("is damaged")]
    Damaged,
}

impl Fault {
    /// The sentence about the file that has it.
    pub(crate) fn of(self, file: &str) -> String {
        format!("{file} {self}")
    }
}

impl BackupKeys {
    /// The keys of a key file; none without a file.
    pub(crate) fn read(key_file: Option<&Path>) -> Result<BackupKeys, String> {
        let Some(path) = key_file else { return Ok(BackupKeys::default()) };
        let keys = read_key_file(path).map(BackupKeys);
        keys.map_err(|why| format!("--backup-key-file {}: {why}", path.display()))
    }

    /// Digits that tell these keys from others, and do not give them away.
    pub(crate) fn mark(&self) -> String {
        let bytes = [&b"coterie backup keys"[..], self.0.as_flattened()].concat();
        if self.0.is_empty() { "none".to_owned() } else { Sha256::of(&bytes).name() }
    }

    /// Refuses to work with a node that has keys of another mark: one could not read what the
    /// other writes.
    pub(crate) fn check_mark(&self, asked: &str) -> Result<(), String> {
        let own = self.mark();
        if own == asked {
            return Ok(());
        }
        Err(format!(
            "its backup keys ({own}) are not those of the node that conducts this ({asked}): give \
             all nodes the same --backup-key-file"
        ))
    }

    /// The file that is to have this name and stands for these bytes.
    pub(crate) fn encrypt(&self, name: &str, bytes: Vec<u8>, random: impl Fn() -> u64) -> Vec<u8> {
        let Some(key) = self.0.first() else { return bytes };
        let nonce: [u8; NONCE_BYTES] = random_bytes(random);
        let mut file = [&MAGIC[..], &FORMAT.to_le_bytes(), &nonce, &bytes].concat();
        let context = [&file[..HEAD_BYTES], name.as_bytes()].concat();
        Seal::of(key, &nonce).close(&context, &mut file, HEAD_BYTES + NONCE_BYTES);
        file
    }

    /// The bytes that a file of this name stands for.
    pub(crate) fn decrypt(&self, name: &str, file: Vec<u8>) -> Result<Vec<u8>, Fault> {
        match (self.0.is_empty(), file.starts_with(&MAGIC)) {
            (true, false) => return Ok(file),
            (true, true) => return Err(Fault::Encrypted),
            (false, false) => return Err(Fault::InClear),
            (false, true) => {}
        }
        let rest = &file[MAGIC.len()..];
        let (format, rest) = rest.split_first_chunk().ok_or(Fault::Damaged)?;
        let found = u32::from_le_bytes(*format);
        if found != FORMAT {
            return Err(Fault::Format { found, known: FORMAT });
        }
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(Fault::Damaged)?;
        let context = [&file[..HEAD_BYTES], name.as_bytes()].concat();
        let mut opened =
            self.0.iter().filter_map(|key| Seal::of(key, nonce).open(&context, sealed));
        opened.next().ok_or(Fault::Key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: [u8; KEY_BYTES] = [1; KEY_BYTES];
    const OTHER: [u8; KEY_BYTES] = [2; KEY_BYTES];

    #[test]
    fn nodes_with_other_keys_are_told_apart_without_the_keys() {
        let all = [vec![], vec![OWN], vec![OTHER], vec![OTHER, OWN]].map(BackupKeys);
        for (at, keys) in all.iter().enumerate() {
            for (other, others) in all.iter().enumerate() {
                assert_eq!(keys.check_mark(&others.mark()).is_ok(), at == other, "{at} {other}");
            }
        }
    }

    #[test]
    fn a_file_is_read_with_its_key_and_under_its_name_alone() {
        let keys = |keys: &[[u8; KEY_BYTES]]| BackupKeys(keys.to_vec());
        let made = |keys: &BackupKeys| keys.encrypt("a", b"text".to_vec(), || 3);
        let encrypted = made(&keys(&[OWN]));
        let clear = made(&keys(&[]));
        let [mut earlier, mut later] = [encrypted.clone(), encrypted.clone()];
        (earlier[8], later[8]) = (1, 3);
        let mut changed = encrypted.clone();
        changed[12] ^= 1;
        let cases = [
            (&encrypted, "a", keys(&[OWN]), Ok(())),
            (&encrypted, "a", keys(&[OTHER, OWN]), Ok(())),
            (&encrypted, "a", keys(&[OTHER]), Err(Fault::Key)),
            (&encrypted, "b", keys(&[OWN]), Err(Fault::Key)),
            (&changed, "a", keys(&[OWN]), Err(Fault::Key)),
            (&encrypted, "a", keys(&[]), Err(Fault::Encrypted)),
            (&clear, "a", keys(&[OWN]), Err(Fault::InClear)),
            (&clear, "a", keys(&[]), Ok(())),
            (&earlier, "a", keys(&[OWN]), Err(Fault::Format { found: 1, known: 2 })),
            (&later, "a", keys(&[OWN]), Err(Fault::Format { found: 3, known: 2 })),
        ];
        for (number, (file, name, keys, expected)) in cases.into_iter().enumerate() {
            let read = keys.decrypt(name, file.clone());
            assert_eq!(read, expected.map(|()| b"text".to_vec()), "case {number}");
        }
        for length in 0..encrypted.len() {
            assert!(keys(&[OWN]).decrypt("a", encrypted[..length].to_vec()).is_err(), "{length}");
        }
    }
}
