//! Encryption at rest for the private keys in PEM files.
//!
//! Each `PRIVATE KEY` block is replaced by a `SEALED KEY` block that holds its ciphertext. The
//! certificates in the same file are public and stay readable.

use std::fmt;
use std::sync::Arc;

use pem::{EncodeConfig, LineEnding, Pem};

const PLAINTEXT_LABEL: &str = "PRIVATE KEY";
const SEALED_LABEL: &str = "COTERIE SEALED KEY";

/// Authenticated encryption with the keys of a data directory.
pub trait KeyCipher: Send + Sync {
    /// Encrypts a private key.
    fn seal(&self, key: &[u8]) -> Vec<u8>;

    /// Decrypts a private key. Returns `None` if it is corrupt or was sealed with another key.
    fn open(&self, sealed: &[u8]) -> Option<Vec<u8>>;
}

/// A shared [`KeyCipher`]. Two values are equal if they share the same cipher.
#[derive(Clone)]
pub struct KeySealer(pub Arc<dyn KeyCipher>);

impl fmt::Debug for KeySealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeySealer")
    }
}

impl PartialEq for KeySealer {
    fn eq(&self, other: &KeySealer) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for KeySealer {}

/// Why a sealed private key cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnsealError {
    #[error(
        "its private key is encrypted at rest; to use it with the coterie CLI, pass the data \
         directory with --as-node and the node's --encryption-key-file with --as-node-key"
    )]
    NoCipher,
    #[error(
        "its private key cannot be decrypted; the file is corrupt or belongs to another data \
         directory"
    )]
    Undecryptable,
}

/// Returns `text` with its private keys encrypted, or unchanged if there is no sealer.
pub(super) fn seal_keys(text: &str, sealer: Option<&KeySealer>) -> String {
    let Some(KeySealer(cipher)) = sealer else { return text.to_owned() };
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let seal = |block: &str| match has_label(block, PLAINTEXT_LABEL) {
        true => pem::encode_config(&Pem::new(SEALED_LABEL, cipher.seal(block.as_bytes())), config),
        false => block.to_owned(),
    };
    split_blocks(text).map(seal).collect()
}

/// Returns `text` with its sealed keys decrypted. Plaintext keys are returned unchanged.
pub(super) fn unseal_keys(text: &str, sealer: Option<&KeySealer>) -> Result<String, UnsealError> {
    let unseal = |block: &str| {
        if !has_label(block, SEALED_LABEL) {
            return Ok(block.to_owned());
        }
        let KeySealer(cipher) = sealer.ok_or(UnsealError::NoCipher)?;
        let key = pem::parse(block).ok().and_then(|sealed| cipher.open(sealed.contents()));
        key.and_then(|key| String::from_utf8(key).ok()).ok_or(UnsealError::Undecryptable)
    };
    split_blocks(text).map(unseal).collect()
}

/// Splits `text` before each PEM block. The parts concatenate to exactly `text`, which matters
/// because certificates are compared as text.
fn split_blocks(text: &str) -> impl Iterator<Item = &str> {
    let starts = text.match_indices("-----BEGIN ").map(|(start, _)| start);
    let ends = starts.clone().chain([text.len()]);
    [0].into_iter().chain(starts).zip(ends).map(|(start, end)| &text[start..end])
}

fn has_label(block: &str, label: &str) -> bool {
    block.strip_prefix("-----BEGIN ").is_some_and(|rest| rest.starts_with(label))
}

#[cfg(test)]
mod tests {
    use coterie_core::types::ClusterId;

    use super::*;
    use crate::tls::ca::CertificateAuthority;

    /// Reverses the plaintext and appends an identifying byte.
    struct ReversingCipher(u8);

    impl KeyCipher for ReversingCipher {
        fn seal(&self, key: &[u8]) -> Vec<u8> {
            key.iter().rev().copied().chain([self.0]).collect()
        }

        fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
            Some(sealed.strip_suffix(&[self.0])?.iter().rev().copied().collect())
        }
    }

    #[test]
    fn every_private_key_is_sealed_and_certificates_stay_readable() {
        let [sealer, other] = [1, 2].map(|id| KeySealer(Arc::new(ReversingCipher(id))));
        let first = CertificateAuthority::generate(ClusterId(1)).expect("generate key");
        let (second, _) = first.generate_successor().expect("sign certificate");
        let sealed = seal_keys(&second.keys, Some(&sealer));
        assert!(!sealed.contains(PLAINTEXT_LABEL), "{sealed}");
        assert!(sealed.contains(&first.certificate) && sealed.contains(&second.certificate));
        assert_eq!(seal_keys(&sealed, Some(&sealer)), sealed);
        assert_eq!(unseal_keys(&sealed, Some(&sealer)), Ok(second.keys));
        assert_eq!(unseal_keys(&sealed, None), Err(UnsealError::NoCipher));
        assert_eq!(unseal_keys(&sealed, Some(&other)), Err(UnsealError::Undecryptable));
    }
}
