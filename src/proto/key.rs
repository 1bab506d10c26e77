//! Conversions between a key and the `key` and `key_bytes` fields of messages.

use bytes::Bytes;

/// The `key` and `key_bytes` fields of a message.
///
/// A key is sent as text if it is valid UTF-8, so that it is readable in tools such as grpcurl, and
/// as bytes otherwise. The other field is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyFields {
    /// The key, if it is valid UTF-8.
    pub key: String,
    /// The key, if it is not valid UTF-8.
    pub key_bytes: Bytes,
}

impl KeyFields {
    /// Copies `key` into the field that fits it.
    pub fn new(key: &[u8]) -> KeyFields {
        match str::from_utf8(key) {
            Ok(text) => KeyFields { key: text.to_owned(), key_bytes: Bytes::new() },
            Err(_) => KeyFields { key: String::new(), key_bytes: Bytes::copy_from_slice(key) },
        }
    }
}

/// Returns the key of a message: `key_bytes` if it is set, and `key` otherwise.
pub fn select_key<'a>(key: &'a str, key_bytes: &'a [u8]) -> &'a [u8] {
    if key_bytes.is_empty() { key.as_bytes() } else { key_bytes }
}
