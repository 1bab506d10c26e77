//! Parses the commands that do not always run at the leader of a shard.
//!
//! The client's node executes these commands in a quorum keyspace, across shards, or on a whole
//! database. It uses the same functions as the leader, so a command has the same options and the
//! same errors in every kind of keyspace. Unless noted, `arguments` includes the name of the
//! command, and matches its arity.

use std::slice::Chunks;

use coterie_core::types::Expiry;

use crate::arguments::{parse_integer, to_upper};
use crate::command::{Argument, Command, CommandError, CommandResult, KeySpec};
use crate::time_unit::TimeUnit;

/// A parsed `SET`, `SETEX` or `PSETEX` command.
#[derive(Clone, Copy, Debug)]
pub struct StringWrite<'a> {
    /// The value to write.
    pub value: &'a Argument,
    /// The expiry time, which may be in the past.
    pub expires_at: Option<Expiry>,
    pub(crate) options: SetOptions<'a>,
}

impl<'a> StringWrite<'a> {
    /// Parses `SET key value [option ...]`. A TTL counts from `now_ms`.
    ///
    /// # Errors
    /// Fails if an option is unknown or invalid, or conflicts with another.
    pub fn parse_set(arguments: &'a [Argument], now_ms: u64) -> CommandResult<Self> {
        let options = SetOptions::parse(&arguments[3..], true)?;
        let expires_at = options.expiry(&arguments[0], now_ms)?;
        Ok(StringWrite { value: &arguments[2], expires_at, options })
    }

    /// Parses `SETEX key ttl value` or `PSETEX key ttl value`. The TTL counts from `now_ms`.
    ///
    /// # Errors
    /// Fails if the TTL is not a positive integer, or is too large.
    pub fn parse_setex(
        arguments: &'a [Argument],
        unit: TimeUnit,
        now_ms: u64,
    ) -> CommandResult<Self> {
        let ttl = Some(TtlOption::Set(unit, &arguments[2]));
        let options = SetOptions { ttl, ..SetOptions::default() };
        let expires_at = options.expiry(&arguments[0], now_ms)?;
        Ok(StringWrite { value: &arguments[3], expires_at, options })
    }

    /// Returns whether the write or its reply depends on the current state of the key.
    pub fn reads_key(&self) -> bool {
        let SetOptions { must_exist, returns_previous, ttl } = self.options;
        must_exist.is_some() || returns_previous || matches!(ttl, Some(TtlOption::Keep))
    }
}

/// What `SET` or `GETEX` does with the TTL of the key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TtlOption<'a> {
    Keep,
    Remove,
    Set(TimeUnit, &'a Argument),
}

/// The options of `SET` and `GETEX`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SetOptions<'a> {
    /// Whether the key must exist (`XX`) or must not exist (`NX`).
    pub(crate) must_exist: Option<bool>,
    pub(crate) returns_previous: bool,
    pub(crate) ttl: Option<TtlOption<'a>>,
}

impl<'a> SetOptions<'a> {
    /// Parses the options of `SET`, or those of `GETEX` if `is_set` is false. `arguments` has only
    /// the options. An option may be repeated, and its last value is used.
    pub(crate) fn parse(arguments: &'a [Argument], is_set: bool) -> CommandResult<Self> {
        let mut options = SetOptions::default();
        let mut arguments = arguments.iter();
        while let Some(option) = arguments.next() {
            match (&*to_upper(option), options.ttl) {
                ("NX", _) if is_set && options.must_exist != Some(true) => {
                    options.must_exist = Some(false);
                }
                ("XX", _) if is_set && options.must_exist != Some(false) => {
                    options.must_exist = Some(true);
                }
                ("GET", _) if is_set => options.returns_previous = true,
                ("KEEPTTL", None | Some(TtlOption::Keep)) if is_set => {
                    options.ttl = Some(TtlOption::Keep);
                }
                ("PERSIST", None | Some(TtlOption::Remove)) if !is_set => {
                    options.ttl = Some(TtlOption::Remove);
                }
                (option, previous) => {
                    let unit = TimeUnit::from_option(option).ok_or(CommandError::Syntax)?;
                    let is_compatible = previous.is_none_or(
                        |previous| matches!(previous, TtlOption::Set(other, _) if other == unit),
                    );
                    let time = arguments.next().filter(|_| is_compatible);
                    options.ttl = Some(TtlOption::Set(unit, time.ok_or(CommandError::Syntax)?));
                }
            }
        }
        Ok(options)
    }

    /// Returns the expiry time that the options specify, if any. The time must be positive.
    pub(crate) fn expiry(&self, command: &[u8], now_ms: u64) -> CommandResult<Option<Expiry>> {
        let Some(TtlOption::Set(unit, time)) = self.ttl else { return Ok(None) };
        let time = parse_integer(time)?;
        let expiry = unit.to_expiry(time, now_ms).filter(|_| time > 0);
        expiry.map(Some).ok_or_else(|| invalid_time_error(command))
    }
}

/// Parses the time of `EXPIRE` or one of its variants. A TTL counts from `now_ms`.
///
/// # Errors
/// Fails if the time is not an integer, or is too large.
pub fn parse_expire_time(
    arguments: &[Argument],
    unit: TimeUnit,
    now_ms: u64,
) -> CommandResult<Expiry> {
    let expiry = unit.to_expiry(parse_integer(&arguments[2])?, now_ms);
    expiry.ok_or_else(|| invalid_time_error(&arguments[0]))
}

fn invalid_time_error(command: &[u8]) -> CommandError {
    let command = to_upper(command).to_ascii_lowercase();
    CommandError::invalid(format_args!("invalid expire time in '{command}' command"))
}

/// Parses the amount of `INCR` or `INCRBY`.
///
/// # Errors
/// Fails if the amount is not an integer.
pub fn parse_increment(arguments: &[Argument]) -> CommandResult<i64> {
    arguments.get(2).map_or(Ok(1), |amount| parse_integer(amount))
}

/// Parses the amount of `DECR` or `DECRBY`, and returns it negated.
///
/// # Errors
/// Fails if the amount is not an integer, or cannot be negated.
pub fn parse_decrement(arguments: &[Argument]) -> CommandResult<i64> {
    let by = parse_increment(arguments)?.checked_neg();
    by.ok_or_else(|| CommandError::invalid("decrement would overflow"))
}

/// Returns the first and the last offset of `GETRANGE`.
///
/// # Errors
/// Fails if an offset is not an integer.
pub fn parse_offsets(arguments: &[Argument]) -> CommandResult<[i64; 2]> {
    Ok([parse_integer(&arguments[2])?, parse_integer(&arguments[3])?])
}

/// Validates the mode argument of `FLUSHDB` or `FLUSHALL`. The mode is otherwise ignored.
///
/// # Errors
/// Fails if there is an argument other than `SYNC` or `ASYNC`.
pub fn check_flush_mode(arguments: &[Argument]) -> CommandResult<()> {
    match &arguments[1..] {
        [] => Ok(()),
        [mode] if matches!(&*to_upper(mode), "SYNC" | "ASYNC") => Ok(()),
        _ => Err(CommandError::Syntax),
    }
}

/// Splits `arguments`, which exclude the name, into keys or fields and their values.
///
/// # Errors
/// Fails if the last value is missing.
pub fn parse_pairs<'a>(
    arguments: &'a [Argument],
    command: &'static str,
) -> CommandResult<&'a [[Argument; 2]]> {
    match arguments.as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(CommandError::WrongArity(command)),
    }
}

/// The arguments after the name of a command, in one group for each key. A group starts with its key.
pub type KeyGroups<'a> = Chunks<'a, Argument>;

/// Splits the arguments of a command by key.
///
/// The command must work in a quorum keyspace or across shards.
///
/// # Errors
/// Fails if a key has no value.
pub fn key_groups<'a>(
    command: &Command,
    arguments: &'a [Argument],
) -> CommandResult<KeyGroups<'a>> {
    Ok(match command.keys {
        keys if keys.is_single() => arguments[1..].chunks(arguments.len()),
        KeySpec::Range { step: 2, .. } => {
            parse_pairs(&arguments[1..], command.name)?.as_flattened().chunks(2)
        }
        _ => arguments[1..].chunks(1),
    })
}
