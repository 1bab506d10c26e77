//! Keys on the command line. An argument cannot contain every byte, so a binary key is given in
//! hexadecimal.

use coterie_core::types::{Key, from_hex};

use crate::cli::failure::{Failure, Result};

/// The key of a command.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyArg {
    /// The key.
    key: String,
    /// Decode the key from hexadecimal, such as ff00.
    #[arg(long)]
    hex_key: bool,
}

impl KeyArg {
    pub(crate) fn decode(&self) -> Result<Key> {
        decode_key(&self.key, self.hex_key)
    }
}

/// Converts an argument to a key. Hexadecimal digits may start with `0x`, which is how the commands
/// print a binary key.
pub(crate) fn decode_key(argument: &str, is_hex: bool) -> Result<Key> {
    if !is_hex {
        return Ok(Key::from(argument));
    }
    let bytes = from_hex(argument.strip_prefix("0x").unwrap_or(argument));
    bytes.map(|bytes| Key::new(&bytes)).ok_or_else(|| {
        Failure::invalid_usage(format!(
            "key {argument:?} is not hexadecimal; use two digits for each byte, such as ff00"
        ))
    })
}
