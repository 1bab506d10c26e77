//! Encrypts a node's private keys with the data keys of its data directory.
//!
//! A node's private key grants full access to the cluster. If it were stored in plaintext, a copy
//! of an encrypted disk could be used to read all data from the running cluster.

use std::path::Path;
use std::sync::Arc;

use coterie_net::tls::sealed_keys::{KeyCipher, KeySealer};
use coterie_storage::data_keys::{self, DataKeyError};
use coterie_storage::encryption::{Cipher, RandomSource};

use crate::context::env::{Env, SystemEnv};

struct DataKeyCipher(Arc<Cipher>);

impl KeyCipher for DataKeyCipher {
    fn seal(&self, key: &[u8]) -> Vec<u8> {
        self.0.seal_secret(key)
    }

    fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        self.0.open_secret(sealed)
    }
}

/// Returns a sealer that uses the cipher of a data directory.
pub(super) fn new_key_sealer(cipher: Arc<Cipher>) -> KeySealer {
    KeySealer(Arc::new(DataKeyCipher(cipher)))
}

/// Returns the sealer of the node that owns `data_dir`, which may be running. Returns `None` if the
/// directory is not encrypted.
///
/// # Errors
/// Fails if `key_file` does not decrypt the directory.
pub fn read_key_sealer(
    data_dir: &Path,
    key_file: &Path,
) -> Result<Option<KeySealer>, DataKeyError> {
    let env = SystemEnv::new();
    let random: RandomSource = Arc::new(move || env.random());
    Ok(data_keys::read_cipher(data_dir, key_file, &random)?.map(new_key_sealer))
}
