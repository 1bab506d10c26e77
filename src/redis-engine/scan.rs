//! The cursor, the options and the reply that `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN` have in common.

use coterie_core::collection::store::transaction::ShardTransaction;

use crate::arguments::{parse_integer, to_upper};
use crate::command::{Argument, CommandError, CommandResult};
use crate::glob::{check_pattern, match_before_deadline};
use crate::reply::RespValue;

/// The number of elements that a scan of a collection examines without a `COUNT` option.
const DEFAULT_ELEMENT_COUNT: usize = 10;

/// The number of keys that `SCAN` examines without a `COUNT` option. Redis uses 10, but each call
/// here costs a round trip to every shard.
const DEFAULT_KEY_COUNT: usize = 100;

/// What a command scans, which determines the options that it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanTarget {
    /// The keys of a database. Accepts `TYPE`.
    Keys,
    /// The fields of a hash. Accepts `NOVALUES`.
    Hash,
    /// The members of a set or sorted set.
    Members,
}

/// The options that follow the cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanOptions {
    /// The glob pattern of `MATCH`.
    pub pattern: Option<Argument>,
    /// The number of elements to examine. It is at least 1.
    pub count: usize,
    /// The argument of `TYPE`.
    pub type_name: Option<Argument>,
    /// False if `NOVALUES` was given.
    pub has_values: bool,
}

impl ScanOptions {
    /// Parses the arguments that follow the cursor.
    ///
    /// # Errors
    /// Fails if an option is unknown or invalid.
    pub fn parse(options: &[Argument], target: ScanTarget) -> CommandResult<ScanOptions> {
        let count = match target {
            ScanTarget::Keys => DEFAULT_KEY_COUNT,
            ScanTarget::Hash | ScanTarget::Members => DEFAULT_ELEMENT_COUNT,
        };
        let mut parsed = ScanOptions { pattern: None, count, type_name: None, has_values: true };
        let mut options = options.iter();
        while let Some(name) = options.next() {
            let mut value = || options.next().ok_or(CommandError::Syntax);
            match (to_upper(name).as_str(), target) {
                ("MATCH", _) => parsed.pattern = Some(value()?.clone()),
                ("COUNT", _) => {
                    let count = usize::try_from(parse_integer(value()?)?).ok();
                    parsed.count = count.filter(|count| *count > 0).ok_or(CommandError::Syntax)?;
                }
                ("TYPE", ScanTarget::Keys) => parsed.type_name = Some(value()?.clone()),
                ("NOVALUES", ScanTarget::Hash) => parsed.has_values = false,
                _ => return Err(CommandError::Syntax),
            }
        }
        parsed.pattern.as_deref().map_or(Ok(()), check_pattern)?;
        Ok(parsed)
    }

    /// Returns the items whose field or member matches the pattern.
    pub(crate) fn filter<T>(
        &self,
        transaction: &ShardTransaction<'_>,
        items: Vec<T>,
        name: impl Fn(&T) -> &[u8],
    ) -> CommandResult<Vec<T>> {
        let Some(pattern) = &self.pattern else { return Ok(items) };
        let mut matching = Vec::new();
        for item in items {
            if match_before_deadline(transaction, pattern, name(&item))? {
                matching.push(item);
            }
        }
        Ok(matching)
    }
}

/// Parses a cursor. As in Redis, an empty cursor is 0 and a negative one wraps around, because some
/// clients store cursors as signed integers.
///
/// # Errors
/// Fails if `text` is not a 64-bit integer.
pub fn parse_cursor(text: &[u8]) -> CommandResult<u64> {
    let cursor = str::from_utf8(text).ok().and_then(|text| match text.strip_prefix('-') {
        Some(magnitude) => magnitude.parse().ok().map(u64::wrapping_neg),
        None if text.is_empty() => Some(0),
        None => text.parse().ok(),
    });
    cursor.ok_or_else(|| CommandError::invalid("invalid cursor"))
}

/// Creates the reply for one page. A `next_cursor` of 0 ends the scan.
pub fn scan_reply(next_cursor: u64, items: Vec<RespValue>) -> RespValue {
    RespValue::Array(vec![RespValue::bulk(next_cursor.to_string()), RespValue::Array(items)])
}
