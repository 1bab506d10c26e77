//! Encryption at rest: user data is encrypted before it reaches the data directory.
//!
//! Each unit of data (a WAL commit, a hint or an engine row) is encrypted separately with a random
//! nonce (see `coterie_core::types::sealing`), so truncating, copying or restoring files cannot
//! cause nonce reuse. The unit's location is passed as associated data (AAD), so it cannot be
//! decrypted anywhere else.
//!
//! ```text
//! ciphertext | tag [16] | nonce [24] | data key index u32
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::sealing::{NONCE_BYTES, SecretKey, TAG_BYTES};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId, random_bytes};
use parking_lot::RwLock;

use crate::engine::{
    CompactionPace, Engine, EngineError, EngineStats, FlushPlan, RowChange, VerifiedFile,
};
use crate::record_codec::FORMAT_ENCRYPTED;

/// The number of bytes that encryption adds to a plaintext.
pub(super) const ENCRYPTION_OVERHEAD_BYTES: usize = TAG_BYTES + NONCE_BYTES + KEY_INDEX_BYTES;
const KEY_INDEX_BYTES: usize = 4;

/// The associated data of secrets, which distinguishes them from rows, WAL commits and hints.
const SECRET_AAD: &[u8] = b"secret";

/// A source of cryptographically secure random numbers.
pub type RandomSource = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Encrypts and decrypts stored data with a list of data keys. It encrypts with the newest key and
/// decrypts with any of them. A key must never be removed, because each ciphertext refers to its
/// key by index.
pub struct Cipher {
    pub(super) keys: RwLock<Vec<SecretKey>>,
    pub(super) random: RandomSource,
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cipher({} keys)", self.keys.read().len())
    }
}

impl Cipher {
    /// Creates a cipher with the given keys. It needs at least one key before it can encrypt.
    pub(super) fn new(keys: &[SecretKey], random: &RandomSource) -> Cipher {
        Cipher { keys: RwLock::new(keys.to_vec()), random: Arc::clone(random) }
    }

    /// Encrypts a secret that is stored in a file of its own, such as a private key.
    pub fn seal_secret(&self, secret: &[u8]) -> Vec<u8> {
        let mut sealed = secret.to_vec();
        self.encrypt(SECRET_AAD, &mut sealed, 0);
        sealed
    }

    /// Decrypts the result of [`Cipher::seal_secret`]. Returns `None` unless it is intact.
    pub fn open_secret(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        self.decrypt(SECRET_AAD, sealed)
    }

    /// Encrypts `buffer[from..]` in place and appends the tag, the nonce and the key index.
    pub(super) fn encrypt(&self, aad: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let nonce = random_bytes(&*self.random);
        let keys = self.keys.read();
        let (key, key_index) = (keys.last())
            .zip(u32::try_from(keys.len() - 1).ok())
            .expect("invariant: a cipher has at least one key and fewer than 2^32");
        key.seal(&nonce, aad, buffer, from);
        buffer.extend_from_slice(&nonce);
        buffer.extend_from_slice(&key_index.to_le_bytes());
    }

    /// Decrypts `encrypted`. Returns `None` unless it is intact and was encrypted with the same
    /// `aad`.
    pub(super) fn decrypt(&self, aad: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        let (rest, key_index) = encrypted.split_last_chunk::<KEY_INDEX_BYTES>()?;
        let (sealed, nonce) = rest.split_last_chunk::<NONCE_BYTES>()?;
        let keys = self.keys.read();
        keys.get(u32::from_le_bytes(*key_index) as usize)?.open(nonce, aad, sealed)
    }
}

/// An engine wrapper that encrypts values. Row keys stay in plaintext because the engine sorts by
/// them.
///
/// Reads return a value unchanged if it was stored in plaintext. They also return a value unchanged
/// if it cannot be decrypted, and the record decoder then reports it as corrupt.
pub struct EncryptedEngine {
    /// The underlying engine, which stores the encrypted values.
    pub engine: Arc<dyn Engine>,
    /// Encrypts values on write and decrypts them on read. Each ciphertext is bound to its keyspace
    /// and row key as associated data.
    pub cipher: Arc<Cipher>,
}

impl EncryptedEngine {
    fn encrypt_row_change(&self, change: &RowChange) -> RowChange {
        let value = change.value.as_ref().map(|value| {
            let mut bytes = Vec::with_capacity(1 + value.len() + ENCRYPTION_OVERHEAD_BYTES);
            bytes.push(FORMAT_ENCRYPTED);
            bytes.extend_from_slice(value);
            self.cipher.encrypt(&row_associated_data(change.keyspace, &change.key), &mut bytes, 1);
            Bytes::from(bytes)
        });
        RowChange { value, key: change.key.clone(), ..*change }
    }

    fn decrypt_stored_value(&self, keyspace: KeyspaceId, key: &Key, stored: Bytes) -> Bytes {
        let encrypted = stored.strip_prefix(&[FORMAT_ENCRYPTED]);
        let decrypted = encrypted.and_then(|ciphertext| {
            self.cipher.decrypt(&row_associated_data(keyspace, key), ciphertext)
        });
        decrypted.map_or(stored, Bytes::from)
    }
}

/// Returns the associated data that binds a ciphertext to its row.
fn row_associated_data(keyspace: KeyspaceId, key: &Key) -> Vec<u8> {
    [&b"row"[..], &keyspace.0.to_le_bytes(), key.as_bytes()].concat()
}

impl Engine for EncryptedEngine {
    fn apply(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        let batch: Vec<RowChange> =
            batch.iter().map(|change| self.encrypt_row_change(change)).collect();
        self.engine.apply(&batch, last_lsn)
    }

    fn apply_as_table(&self, batch: &[RowChange], last_lsn: Lsn) -> Result<(), EngineError> {
        let batch: Vec<RowChange> =
            batch.iter().map(|change| self.encrypt_row_change(change)).collect();
        self.engine.apply_as_table(&batch, last_lsn)
    }

    fn set_compaction_pace(&self, pace: CompactionPace) {
        self.engine.set_compaction_pace(pace);
    }

    fn flush_plan(&self) -> FlushPlan {
        self.engine.flush_plan()
    }

    fn get(&self, location: KeyspacePartition, key: &Key) -> Result<Option<Bytes>, EngineError> {
        let stored = self.engine.get(location, key)?;
        Ok(stored.map(|stored| self.decrypt_stored_value(location.0, key, stored)))
    }

    fn scan_range(
        &self,
        location: KeyspacePartition,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let mut page = self.engine.scan_range(location, keys, direction, max_rows)?;
        for (key, value) in &mut page.rows {
            *value = self.decrypt_stored_value(location.0, key, std::mem::take(value));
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

    fn is_dirty(&self) -> bool {
        self.engine.is_dirty()
    }

    fn lookup_may_block(&self, location: KeyspacePartition, key: &Key) -> bool {
        self.engine.lookup_may_block(location, key)
    }

    fn drop_partition(&self, location: KeyspacePartition) -> Result<(), EngineError> {
        self.engine.drop_partition(location)
    }

    fn needs_reclaim(&self) -> bool {
        self.engine.needs_reclaim()
    }

    fn reclaim(&self, max_rows: usize) -> Result<(), EngineError> {
        self.engine.reclaim(max_rows)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.engine.checkpoint()
    }

    fn seek_partition(&self, from: KeyspacePartition) -> Result<Option<PartitionId>, EngineError> {
        self.engine.seek_partition(from)
    }

    fn verify_file(&self, below: u64) -> Result<Option<VerifiedFile>, EngineError> {
        self.engine.verify_file(below)
    }

    fn check_truncation(&self) -> Result<(), EngineError> {
        self.engine.check_truncation()
    }

    fn find_lost_file(&self) -> Option<PathBuf> {
        self.engine.find_lost_file()
    }

    fn restore_lost_files(&self) -> io::Result<()> {
        self.engine.restore_lost_files()
    }

    fn failure(&self) -> Option<&str> {
        self.engine.failure()
    }

    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
