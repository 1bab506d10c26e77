//! The options that select a range of keys, for `scan`, `export` and `delete-range`.

use coterie_core::types::Key;

use crate::cli::failure::{Failure, Result};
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
            prefix: self.decode_bound("prefix", &self.prefix)?,
            start: self.decode_bound("start", &self.start)?,
            end: self.decode_bound("end", &self.end)?,
        })
    }

    fn decode_bound(&self, name: &str, argument: &str) -> Result<Key> {
        let bound = decode_key(argument, self.hex_keys)?;
        // This is `0x` without digits, which must not count as an absent bound.
        if bound.as_bytes().is_empty() && !argument.is_empty() {
            return Err(Failure::invalid_usage(format!(
                "--{name} {argument} is empty; provide a value or omit the argument"
            )));
        }
        Ok(bound)
    }
}
