//! Decrypts files in encrypted format 2, so that backups in that format can still be restored.
//!
//! Format 2 has the same layout as the current format, but a different cipher: HMAC-SHA-256 derives
//! a single-use key from the backup key and the nonce, and ChaCha20-Poly1305 (RFC 8439) encrypts
//! the file with that key and an all-zero nonce. Nothing writes this format any more.

use coterie_core::types::sealing::{NONCE_BYTES, SecretKey};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};

/// The format version in the header of these files.
pub(super) const VERSION: u32 = 2;

/// Decrypts a sealed message. Returns `None` if authentication fails.
pub(super) fn open(
    key: &SecretKey,
    nonce: &[u8; NONCE_BYTES],
    aad: &[u8],
    sealed: &[u8],
) -> Option<Vec<u8>> {
    let derived = hmac::sign(&hmac::Key::new(HMAC_SHA256, key.as_bytes()), nonce);
    let cipher = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, derived.as_ref()).ok()?);
    let zero_nonce = Nonce::assume_unique_for_key([0; 12]);
    let mut message = sealed.to_vec();
    let length = cipher.open_in_place(zero_nonce, Aad::from(aad), &mut message).ok()?.len();
    message.truncate(length);
    Some(message)
}
