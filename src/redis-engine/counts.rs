//! The count arguments of the commands that pop or sample elements.

use coterie_core::collection::map::{Map, MapEntry};
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::types::Key;

use crate::arguments::{parse_integer, parse_timeout_ms, to_key};
use crate::command::{Argument, CommandError, CommandResult};

/// Parses an integer that is at least `min`.
///
/// # Errors
/// Fails with `message` if `text` is anything else.
pub fn parse_at_least(text: &[u8], min: u64, message: &str) -> CommandResult<u64> {
    let number = parse_integer(text).ok().and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= min).ok_or_else(|| CommandError::invalid(message))
}

/// Parses the count in `COMMAND key [count]`, which may be 0.
///
/// # Errors
/// Fails if the count is negative or not an integer, or if there are further arguments.
pub fn parse_pop_count(arguments: &[Argument]) -> CommandResult<Option<u64>> {
    match &arguments[2..] {
        [] => Ok(None),
        [count] => parse_at_least(count, 0, "value is out of range, must be positive").map(Some),
        _ => Err(CommandError::Syntax),
    }
}

/// The arguments of `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` that follow the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RandomCount {
    /// The number of elements to return.
    pub count: u64,
    /// Whether an element may be returned more than once, which a negative count requests.
    pub allows_repeats: bool,
    /// Whether to return the value or score of each element.
    pub has_values: bool,
}

impl RandomCount {
    /// Parses `count [values_keyword]`.
    ///
    /// # Errors
    /// Fails if the count is out of range, or if there are other arguments.
    pub fn parse(
        arguments: &[Argument],
        values_keyword: Option<&str>,
    ) -> CommandResult<RandomCount> {
        let (count, options) = arguments.split_first().ok_or(CommandError::Syntax)?;
        let count = parse_integer(count)?;
        if count == i64::MIN {
            let max = i64::MAX;
            let message = format!("value is out of range, value must between -{max} and {max}");
            return Err(CommandError::invalid(message));
        }
        let has_values = match (options, values_keyword) {
            ([], _) => false,
            ([option], Some(keyword)) if option.eq_ignore_ascii_case(keyword.as_bytes()) => true,
            _ => return Err(CommandError::Syntax),
        };
        if has_values && count.abs() > i64::MAX / 2 {
            return Err(CommandError::invalid("value is out of range"));
        }
        Ok(RandomCount { count: count.unsigned_abs(), allows_repeats: count < 0, has_values })
    }

    /// Picks the requested entries of a map.
    ///
    /// # Errors
    /// Fails if the entries cannot be read, or do not fit into a reply.
    pub fn sample(
        self,
        transaction: &mut ShardTransaction<'_>,
        map: &Map,
    ) -> CommandResult<Vec<MapEntry>> {
        Ok(match self.allows_repeats {
            true => map.sample_with_repeats(transaction, self.count)?,
            false => map.sample(transaction, self.count)?,
        })
    }
}

/// The arguments of `LMPOP`, `ZMPOP` and their blocking forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MultiPop {
    /// The keys to try, in order.
    pub keys: Vec<Key>,
    /// Whether the first of the two keywords for the ends was given.
    pub is_first_end: bool,
    /// The maximum number of elements to pop.
    pub count: u64,
    /// How long a blocking form waits, or `None` for no limit.
    pub timeout_ms: Option<u64>,
}

impl MultiPop {
    /// Parses `name [timeout] numkeys key... end [COUNT count]`, where `end` is one of `ends`.
    ///
    /// # Errors
    /// Fails if the arguments have another form.
    pub fn parse(
        arguments: &[Argument],
        ends: [&str; 2],
        has_timeout: bool,
    ) -> CommandResult<MultiPop> {
        let count_at = 1 + usize::from(has_timeout);
        let (key_count, rest) = arguments[count_at..].split_first().ok_or(CommandError::Syntax)?;
        let key_count = parse_at_least(key_count, 1, "numkeys should be greater than 0")?;
        let split = usize::try_from(key_count).ok().and_then(|count| rest.split_at_checked(count));
        let Some((keys, [end, options @ ..])) = split else {
            return Err(CommandError::Syntax);
        };
        let end = ends.iter().position(|name| end.eq_ignore_ascii_case(name.as_bytes()));
        let is_first_end = end.ok_or(CommandError::Syntax)? == 0;
        let (count, unparsed) = match options {
            [name, count, unparsed @ ..] if name.eq_ignore_ascii_case(b"COUNT") => {
                (parse_at_least(count, 1, "count should be greater than 0")?, unparsed)
            }
            unparsed => (1, unparsed),
        };
        if !unparsed.is_empty() {
            return Err(CommandError::Syntax);
        }
        let timeout_ms = if has_timeout { parse_timeout_ms(&arguments[1])? } else { None };
        Ok(MultiPop { keys: keys.iter().map(to_key).collect(), is_first_end, count, timeout_ms })
    }
}
