//! Encryption at rest: what clients wrote is encrypted before it reaches the data directory.
//!
//! Each piece (a commit of the log, a hint, a row of the engine) is encrypted by itself, with a
//! random nonce (`crate::sealing`), whatever was cut off, copied or put back. A piece is bound to
//! its place: it cannot be read elsewhere.
//!
//! ```text
//! encrypted bytes | tag [16] | nonce [24] | number of the data key u32
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::protocol::message::Page;
use crate::sealing::{KEY_BYTES, NONCE_BYTES, Seal, TAG_BYTES};
use crate::storage::engine::{Change, Engine, EngineError, EngineStats};
use crate::storage::record_codec::FORMAT_ENCRYPTED;
use crate::types::{Key, KeyspaceId, Lsn, Place, random_bytes};

pub(super) const ADDED_BYTES: usize = TAG_BYTES + NONCE_BYTES + NUMBER_BYTES;
const NUMBER_BYTES: usize = 4;

/// Makes random numbers that nobody can foresee.
pub type Random = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Encrypts with its last key, and decrypts with any. None may go.
pub struct Cipher {
    pub(super) keys: RwLock<Vec<[u8; KEY_BYTES]>>,
    pub(super) random: Random,
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cipher({} keys)", self.keys.read().len())
    }
}

impl Cipher {
    /// A cipher with these keys. It has to get one before it encrypts anything.
    pub(super) fn new(keys: &[[u8; KEY_BYTES]], random: &Random) -> Cipher {
        Cipher { keys: RwLock::new(keys.to_vec()), random: Arc::clone(random) }
    }

    /// Encrypts what `buffer` holds from `from` on, and appends what it takes to decrypt it there.
    pub(super) fn encrypt(&self, place: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let nonce = random_bytes(&*self.random);
        let keys = self.keys.read();
        let (key, number) = (keys.last())
            .zip(u32::try_from(keys.len() - 1).ok())
            .expect("invariant: a cipher has a key, and gets few more in a day");
        Seal::of(key, &nonce).close(place, buffer, from);
        buffer.extend_from_slice(&nonce);
        buffer.extend_from_slice(&number.to_le_bytes());
    }

    /// The bytes that were encrypted for this place; `None` for any others.
    pub(super) fn decrypt(&self, place: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        let (rest, number) = encrypted.split_last_chunk::<NUMBER_BYTES>()?;
        let (sealed, nonce) = rest.split_last_chunk::<NONCE_BYTES>()?;
        let key = *self.keys.read().get(u32::from_le_bytes(*number) as usize)?;
        Seal::of(&key, nonce).open(place, sealed)
    }
}

/// An engine whose values are encrypted; it orders rows by their keys, which stay readable.
///
/// A value that was stored in clear is read as it is. So is one that cannot be decrypted: whoever
/// reads the record in it finds it damaged.
pub(crate) struct EncryptedEngine {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) cipher: Arc<Cipher>,
}

impl EncryptedEngine {
    fn encrypt(&self, change: &Change) -> Change {
        let value = change.value.as_ref().map(|value| {
            let mut bytes = Vec::with_capacity(1 + value.len() + ADDED_BYTES);
            bytes.push(FORMAT_ENCRYPTED);
            bytes.extend_from_slice(value);
            self.cipher.encrypt(&place(change.keyspace, &change.key), &mut bytes, 1);
            Bytes::from(bytes)
        });
        Change { value, key: change.key.clone(), ..*change }
    }

    fn decrypt(&self, keyspace: KeyspaceId, key: &Key, stored: Bytes) -> Bytes {
        let encrypted = stored.strip_prefix(&[FORMAT_ENCRYPTED]);
        let decrypted = encrypted.and_then(|it| self.cipher.decrypt(&place(keyspace, key), it));
        decrypted.map_or(stored, Bytes::from)
    }
}

fn place(keyspace: KeyspaceId, key: &Key) -> Vec<u8> {
    [&b"row"[..], &keyspace.0.to_le_bytes(), key.as_bytes()].concat()
}

impl Engine for EncryptedEngine {
    fn apply(&self, batch: &[Change], last_lsn: Lsn) -> Result<(), EngineError> {
        let batch: Vec<Change> = batch.iter().map(|change| self.encrypt(change)).collect();
        self.engine.apply(&batch, last_lsn)
    }

    fn get(&self, place: Place, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let stored = self.engine.get(place, key)?;
        Ok(stored.map(|stored| self.decrypt(place.0, key, stored)))
    }

    fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let mut page = self.engine.scan(place, after, rows_max)?;
        for (key, value) in &mut page.rows {
            *value = self.decrypt(place.0, key, std::mem::take(value));
        }
        Ok(page)
    }

    fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.engine.create_keyspace(keyspace)
    }

    fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.engine.keyspaces()
    }

    fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<(), EngineError> {
        self.engine.drop_keyspace(keyspace)
    }

    fn applied_lsn(&self) -> Lsn {
        self.engine.applied_lsn()
    }

    fn is_unsettled(&self) -> bool {
        self.engine.is_unsettled()
    }

    fn may_wait(&self, place: Place, key: &Key) -> bool {
        self.engine.may_wait(place, key)
    }

    fn delete_partition(&self, place: Place, rows_max: usize) -> Result<bool, EngineError> {
        self.engine.delete_partition(place, rows_max)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.engine.checkpoint()
    }

    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }
}

#[cfg(test)]
pub(crate) mod tests;
