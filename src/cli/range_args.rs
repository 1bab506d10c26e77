//! The options that select a range of keys, for `scan`, `export` and `delete-range`.

use coterie_core::types::Key;

use crate::cli::failure::Result;
use crate::cli::key_arg::decode_key;

#[derive(Debug, clap::Args)]
pub(crate) struct RangeArgs {
    /// Include only keys with this prefix.
    #[arg(short, long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Include only this key and higher keys.
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    start: String,
    /// Include only keys below this key.
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    end: String,
    /// Decode --prefix, --start and --end from hexadecimal, such as ff00.
    #[arg(long)]
    hex_keys: bool,
}

/// The decoded bounds of a range. An empty bound is absent.
pub(crate) struct RangeBounds {
    pub(crate) prefix: Key,
    pub(crate) start: Key,
    pub(crate) end: Key,
}

impl RangeArgs {
    pub(crate) fn decode(&self) -> Result<RangeBounds> {
        Ok(RangeBounds {
            prefix: decode_key(&self.prefix, self.hex_keys)?,
            start: decode_key(&self.start, self.hex_keys)?,
            end: decode_key(&self.end, self.hex_keys)?,
        })
    }
}
