//! Authenticated encryption of individual messages under long-lived keys.
//!
//! Each message has a 24-byte nonce, which is long enough that random nonces do not collide.
//! HMAC-SHA-256 derives a single-use subkey from the key and the nonce. ChaCha20-Poly1305 (RFC
//! 8439) then encrypts the message with that subkey and binds it to its context (the associated
//! data).

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};

use crate::types::from_hex;

pub(crate) const KEY_BYTES: usize = 32;
pub(crate) const NONCE_BYTES: usize = 24;

/// The size of the authentication tag that sealing appends to a message.
pub(crate) const TAG_BYTES: usize = 16;

const INVALID_KEY_FILE: &str = "invalid key file: expected 64 hexadecimal digits (from \
     `openssl rand -hex 32`), optionally followed by the previous key on a second line";

/// A single-use key that seals or opens one message.
pub(crate) struct MessageKey(LessSafeKey);

impl MessageKey {
    /// Derives the key for the message with the given nonce.
    pub(crate) fn derive(key: &[u8; KEY_BYTES], nonce: &[u8; NONCE_BYTES]) -> MessageKey {
        let key = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), nonce);
        let key = UnboundKey::new(&CHACHA20_POLY1305, key.as_ref());
        MessageKey(LessSafeKey::new(
            key.expect("invariant: a SHA-256 digest has the length of a ChaCha20 key"),
        ))
    }

    /// Encrypts `buffer[from..]` in place and appends the authentication tag.
    pub(crate) fn seal(self, context: &[u8], buffer: &mut Vec<u8>, from: usize) {
        // A constant AEAD nonce is safe because the derived key is used for only one message.
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let context = Aad::from(context);
        let tag = self.0.seal_in_place_separate_tag(nonce, context, &mut buffer[from..]);
        buffer.extend_from_slice(
            tag.expect("invariant: a message is far below the AEAD limit of 256 GiB").as_ref(),
        );
    }

    /// Decrypts a sealed message. Returns `None` if authentication fails, because the message was
    /// modified or was sealed with a different key or `context`.
    pub(crate) fn open(self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let context = Aad::from(context);
        let mut message = sealed.to_vec();
        let length = self.0.open_in_place(nonce, context, &mut message).ok()?.len();
        message.truncate(length);
        Some(message)
    }
}

/// Reads the keys in a key file. Fails if the file has no keys or other users can access it.
pub(crate) fn read_key_file(path: &Path) -> Result<Vec<[u8; KEY_BYTES]>, String> {
    let mut text = String::new();
    let mut file = File::open(path).map_err(|error| error.to_string())?;
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    // Normally only the owner may access the file. If root owns it, the group may also read it,
    // because a secret mounted into a container is typically owned by root and read through group
    // membership.
    let forbidden_mode = if metadata.uid() == 0 { 0o027 } else { 0o077 };
    if metadata.mode() & forbidden_mode != 0 {
        return Err(String::from(
            "the file is accessible to other users; restrict it with `chmod 600`",
        ));
    }
    file.read_to_string(&mut text).map_err(|error| error.to_string())?;
    let keys = text.split_whitespace().map(|digits| from_hex(digits)?.try_into().ok());
    let keys: Option<Vec<[u8; KEY_BYTES]>> = keys.collect();
    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| INVALID_KEY_FILE.to_owned())
}
