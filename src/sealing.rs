//! Encryption of single messages under keys that live long.
//!
//! A message is known by its nonce: 24 bytes, so that random ones never come twice. Key and nonce
//! make a key for this message alone (HMAC-SHA-256), and by that ChaCha20-Poly1305 (RFC 8439)
//! encrypts it and binds it to its context.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};

use crate::types::from_hex;

pub(crate) const KEY_BYTES: usize = 32;
pub(crate) const NONCE_BYTES: usize = 24;

/// Bytes that a sealed message has more than the message.
pub(crate) const TAG_BYTES: usize = 16;

const KEY_FORM: &str = "give 64 hexadecimal digits, as openssl rand -hex 32 writes them, and an \
                        earlier key on a second line";

/// A key and a nonce, for one message.
pub(crate) struct Seal(LessSafeKey);

impl Seal {
    /// The seal of the one message that has this nonce.
    pub(crate) fn of(key: &[u8; KEY_BYTES], nonce: &[u8; NONCE_BYTES]) -> Seal {
        let key = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), nonce);
        let key = UnboundKey::new(&CHACHA20_POLY1305, key.as_ref());
        Seal(LessSafeKey::new(key.expect("invariant: a SHA-256 is as long as a key")))
    }

    /// Encrypts what `buffer` holds from `from` on, and appends the tag.
    pub(crate) fn close(self, context: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let context = Aad::from(context);
        let tag = self.0.seal_in_place_separate_tag(nonce, context, &mut buffer[from..]);
        buffer.extend_from_slice(tag.expect("invariant: it is far below 256 GiB").as_ref());
    }

    /// The message that was sealed in this context; `None` for any other bytes.
    pub(crate) fn open(self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let context = Aad::from(context);
        let mut message = sealed.to_vec();
        let length = self.0.open_in_place(nonce, context, &mut message).ok()?.len();
        message.truncate(length);
        Some(message)
    }
}

/// The keys of a key file that others cannot read; at least one.
pub(crate) fn read_key_file(path: &Path) -> Result<Vec<[u8; KEY_BYTES]>, String> {
    let mut text = String::new();
    let mut file = File::open(path).map_err(|error| error.to_string())?;
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    // Secrets of containers belong to root, and the program reads them as one of a group.
    let others = if metadata.uid() == 0 { 0o027 } else { 0o077 };
    if metadata.mode() & others != 0 {
        return Err(String::from("others may read or change it: chmod 600"));
    }
    file.read_to_string(&mut text).map_err(|error| error.to_string())?;
    let keys = text.split_whitespace().map(|digits| from_hex(digits)?.try_into().ok());
    let keys: Option<Vec<[u8; KEY_BYTES]>> = keys.collect();
    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| KEY_FORM.to_owned())
}
