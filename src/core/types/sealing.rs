//! Authenticated encryption of individual messages under long-lived keys.
//!
//! Messages are sealed with XChaCha20-Poly1305 ([draft-irtf-cfrg-xchacha]). Its 24-byte nonce is
//! long enough that random nonces do not collide, so callers need no durable counter.
//!
//! [draft-irtf-cfrg-xchacha]: https://datatracker.ietf.org/doc/html/draft-irtf-cfrg-xchacha-03

use std::fmt;

use chacha20::{R20, hchacha};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

/// The size of a key.
pub const KEY_BYTES: usize = 32;

/// The size of a nonce. A nonce must never be used twice with the same key.
pub const NONCE_BYTES: usize = 24;

/// The size of the authentication tag that sealing appends to a message.
pub const TAG_BYTES: usize = 16;

/// A 256-bit encryption key that is zeroized when it is dropped.
///
/// The bytes are stored on the heap, so moving a key or growing a `Vec` of keys leaves no copies.
#[derive(Clone)]
pub struct SecretKey(Box<Zeroizing<[u8; KEY_BYTES]>>);

impl SecretKey {
    /// Copies a key from `bytes`. The caller is responsible for zeroizing the original.
    pub fn new(bytes: &[u8; KEY_BYTES]) -> SecretKey {
        let mut key = Box::new(Zeroizing::new([0; KEY_BYTES]));
        key.copy_from_slice(bytes);
        SecretKey(key)
    }

    /// Builds a key from four little-endian words. Calls `word` with the indexes 0 to 3, in order.
    pub fn from_words(word: impl Fn(usize) -> u64) -> SecretKey {
        let mut key = SecretKey::new(&[0; KEY_BYTES]);
        for (index, chunk) in key.0.as_chunks_mut().0.iter_mut().enumerate() {
            *chunk = word(index).to_le_bytes();
        }
        key
    }

    /// Returns the key material.
    pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }

    /// Encrypts `buffer[from..]` in place and appends a tag that also authenticates `aad`, the
    /// associated data.
    pub fn seal(&self, nonce: &[u8; NONCE_BYTES], aad: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let (cipher, nonce) = self.derive_cipher(nonce);
        let tag = cipher
            .seal_in_place_separate_tag(nonce, Aad::from(aad), &mut buffer[from..])
            .expect("invariant: a message is far below the AEAD limit of 256 GiB");
        buffer.extend_from_slice(tag.as_ref());
    }

    /// Decrypts a sealed message. Returns `None` if authentication fails, because the message was
    /// modified or was sealed with a different key, nonce or `aad`.
    pub fn open(&self, nonce: &[u8; NONCE_BYTES], aad: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (cipher, nonce) = self.derive_cipher(nonce);
        let mut message = sealed.to_vec();
        let length = cipher.open_in_place(nonce, Aad::from(aad), &mut message).ok()?.len();
        message.truncate(length);
        Some(message)
    }

    /// Derives the ChaCha20-Poly1305 key and nonce of one message (section 2 of the draft).
    ///
    /// `ring` has no XChaCha20, but is much faster for short messages than the crates that do. It
    /// does not zeroize the derived key, which reveals nothing about this key.
    fn derive_cipher(&self, nonce: &[u8; NONCE_BYTES]) -> (LessSafeKey, Nonce) {
        let (head, tail) = nonce.split_first_chunk::<16>().expect("invariant: a nonce is longer");
        let subkey = Zeroizing::new(hchacha::<R20>(self.as_bytes().into(), head.into()).0);
        let subkey = UnboundKey::new(&CHACHA20_POLY1305, subkey.as_slice())
            .expect("invariant: HChaCha20 returns a 256-bit key");
        let mut short_nonce = [0; NONCE_LEN];
        short_nonce[NONCE_LEN - tail.len()..].copy_from_slice(tail);
        (LessSafeKey::new(subkey), Nonce::assume_unique_for_key(short_nonce))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::from_hex;

    /// The test vector of draft-irtf-cfrg-xchacha-03, section A.3.1.
    #[test]
    fn seal_and_open_match_the_published_test_vector() {
        let key = SecretKey::new(&std::array::from_fn(|index| 0x80 + index as u8));
        let nonce = std::array::from_fn(|index| 0x40 + index as u8);
        let aad = from_hex("50515253c0c1c2c3c4c5c6c7").unwrap();
        let plaintext = b"Ladies and Gentlemen of the class of '99: If I could offer you only one \
                          tip for the future, sunscreen would be it.";
        let sealed = from_hex(
            "bd6d179d3e83d43b9576579493c0e939572a1700252bfaccbed2902c21396cbb\
             731c7f1b0b4aa6440bf3a82f4eda7e39ae64c6708c54c216cb96b72e1213b452\
             2f8c9ba40db5d945b11b69b982c1bb9e3f3fac2bc369488f76b2383565d3fff9\
             21f9664c97637da9768812f615c68b13b52e\
             c0875924c1c7987947deafd8780acf49",
        )
        .unwrap();

        let mut buffer = [&b"header"[..], plaintext].concat();
        key.seal(&nonce, &aad, &mut buffer, 6);
        assert_eq!(buffer, [&b"header"[..], &sealed].concat());
        assert_eq!(key.open(&nonce, &aad, &sealed), Some(plaintext.to_vec()));
        assert_eq!(key.open(&nonce, b"other", &sealed), None);
        assert_eq!(key.open(&[0; NONCE_BYTES], &aad, &sealed), None);
        assert_eq!(key.open(&nonce, &aad, &sealed[..TAG_BYTES - 1]), None);
    }
}
