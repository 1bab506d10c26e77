//! SHA-256 hashes that identify secrets and certificates, and helpers for hex and random bytes.

use std::fmt;
use std::str::FromStr;

use ring::digest::{SHA256, digest};

/// A SHA-256 hash.
///
/// Secrets, such as tokens, are identified by their hashes. This is safe because the secrets are
/// long and random, and so cannot be recovered from the hashes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sha256(pub [u8; 32]);

/// The number of hex digits in the abbreviated form of a hash.
const SHORT_ID_DIGITS: usize = 12;

impl Sha256 {
    /// Computes the hash of `bytes`.
    pub fn digest(bytes: &[u8]) -> Sha256 {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
        Sha256(hash)
    }

    /// Returns the leading hex digits of the hash, for display as a short identifier.
    pub fn short_id(&self) -> String {
        let mut short_id = self.to_string();
        short_id.truncate(SHORT_ID_DIGITS);
        short_id
    }
}

/// Encodes `bytes` as lowercase hex.
pub fn hex(bytes: &[u8]) -> String {
    let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

/// Decodes a hex string. Returns `None` if its length is odd or it contains a character that is not
/// a hex digit.
pub fn from_hex(digits: &str) -> Option<Vec<u8>> {
    let byte = |offset| u8::from_str_radix(&digits[offset..offset + 2], 16).ok();
    let is_hex = digits.len().is_multiple_of(2)
        && digits.bytes().all(|byte_value| byte_value.is_ascii_hexdigit());
    if is_hex { (0..digits.len()).step_by(2).map(byte).collect() } else { None }
}

/// Fills an array with bytes from `random`. `COUNT` must be a multiple of 8.
pub fn random_bytes<const COUNT: usize>(random: impl Fn() -> u64) -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    bytes.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&random().to_le_bytes()));
    bytes
}

impl fmt::Display for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sha256({})", self.short_id())
    }
}

impl FromStr for Sha256 {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Also accept the colon-separated form that OpenSSL prints (`AB:CD:…`).
        let bytes = from_hex(&text.replace(':', "")).and_then(|bytes| bytes.try_into().ok());
        bytes.map(Sha256).ok_or("invalid SHA-256 hash: expected 64 hexadecimal digits")
    }
}
