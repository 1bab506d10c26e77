//! Reads the files in which operators provide encryption keys.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use coterie_core::types::sealing::{KEY_BYTES, SecretKey};
use zeroize::Zeroizing;

/// Initial capacity of the buffer for a key file's text. It is enough for dozens of keys, so that
/// the buffer is not reallocated, which would leave a copy that is never zeroized.
const TEXT_CAPACITY_BYTES: usize = 4096;

/// Why a key file cannot be used. The message never includes the file's contents.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file's permissions are too broad.
    #[error("the file is accessible to other users; restrict it with `chmod 600`")]
    AccessibleToOthers,
    /// The file is empty or contains something other than keys.
    #[error(
        "invalid key file: expected 64 hexadecimal digits (from `openssl rand -hex 32`), \
         optionally followed by the previous key on a second line"
    )]
    Malformed,
}

/// Reads the keys in a key file. Fails if the file has no keys or other users can access it.
pub fn read_key_file(path: &Path) -> Result<Vec<SecretKey>, KeyFileError> {
    let mut file = File::open(path)?;
    let metadata = file.metadata()?;
    // Normally only the owner may access the file. If root owns it, the group may also read it,
    // because a secret mounted into a container is typically owned by root and read through group
    // membership.
    let forbidden_mode = if metadata.uid() == 0 { 0o027 } else { 0o077 };
    if metadata.mode() & forbidden_mode != 0 {
        return Err(KeyFileError::AccessibleToOthers);
    }
    let mut text = Zeroizing::new(String::with_capacity(TEXT_CAPACITY_BYTES));
    file.read_to_string(&mut text)?;
    let keys: Option<Vec<SecretKey>> = text.split_whitespace().map(parse_key).collect();
    keys.filter(|keys| !keys.is_empty()).ok_or(KeyFileError::Malformed)
}

/// Parses 64 hexadecimal digits, without leaving a copy of the key in a temporary buffer.
fn parse_key(digits: &str) -> Option<SecretKey> {
    if digits.len() != 2 * KEY_BYTES {
        return None;
    }
    let mut bytes = Zeroizing::new([0; KEY_BYTES]);
    for (index, digit) in digits.bytes().enumerate() {
        let nibble = char::from(digit).to_digit(16)? as u8;
        bytes[index / 2] = (bytes[index / 2] << 4) | nibble;
    }
    Some(SecretKey::new(&bytes))
}
