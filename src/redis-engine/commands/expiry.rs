//! The commands that read and change the TTL of a key.

use coterie_core::shard::procedure::rows::Value;
use coterie_core::types::Expiry;

use crate::arguments::{parse_integer, to_key, to_upper};
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::reply::RespValue;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("expire", -3, Write, KeySpec::FIRST, |context, arguments| {
        expire(context, arguments, TimeUnit::Seconds)
    }),
    Command::new("expireat", -3, Write, KeySpec::FIRST, |context, arguments| {
        expire(context, arguments, TimeUnit::UnixSeconds)
    }),
    Command::new("expiretime", 2, Read, KeySpec::FIRST, |context, arguments| {
        ttl(context, arguments, TimeUnit::UnixSeconds)
    }),
    Command::new("persist", 2, Write, KeySpec::FIRST, persist),
    Command::new("pexpire", -3, Write, KeySpec::FIRST, |context, arguments| {
        expire(context, arguments, TimeUnit::Milliseconds)
    }),
    Command::new("pexpireat", -3, Write, KeySpec::FIRST, |context, arguments| {
        expire(context, arguments, TimeUnit::UnixMilliseconds)
    }),
    Command::new("pexpiretime", 2, Read, KeySpec::FIRST, |context, arguments| {
        ttl(context, arguments, TimeUnit::UnixMilliseconds)
    }),
    Command::new("pttl", 2, Read, KeySpec::FIRST, |context, arguments| {
        ttl(context, arguments, TimeUnit::Milliseconds)
    }),
    Command::new("ttl", 2, Read, KeySpec::FIRST, |context, arguments| {
        ttl(context, arguments, TimeUnit::Seconds)
    }),
];

/// How a command expresses an expiry: as a TTL or as a Unix time, in seconds or milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl TimeUnit {
    /// Returns the unit of an option of `SET` or `GETEX`.
    pub(super) fn from_option(option: &str) -> Option<TimeUnit> {
        match option {
            "EX" => Some(TimeUnit::Seconds),
            "PX" => Some(TimeUnit::Milliseconds),
            "EXAT" => Some(TimeUnit::UnixSeconds),
            "PXAT" => Some(TimeUnit::UnixMilliseconds),
            _ => None,
        }
    }

    fn is_relative(self) -> bool {
        matches!(self, TimeUnit::Seconds | TimeUnit::Milliseconds)
    }

    fn milliseconds(self) -> i64 {
        match self {
            TimeUnit::Seconds | TimeUnit::UnixSeconds => 1000,
            TimeUnit::Milliseconds | TimeUnit::UnixMilliseconds => 1,
        }
    }

    /// Converts a time in this unit to an expiry time. Returns `None` on overflow.
    fn to_expiry(self, time: i64, context: &Context<'_, '_>) -> Option<Expiry> {
        let mut time_ms = time.checked_mul(self.milliseconds())?;
        if self.is_relative() && time_ms > 0 {
            let start_ms = context.transaction.environment().ttl_start_ms();
            time_ms = time_ms.checked_add_unsigned(start_ms)?;
        }
        // A TTL that is not positive, like a negative Unix time, is in the past by any clock.
        Some(Expiry(u64::try_from(time_ms).unwrap_or(0)))
    }

    /// Parses the expiry of a command that also writes a value. The time must be positive.
    pub(super) fn parse_positive(
        self,
        time: &[u8],
        command: &[u8],
        context: &Context<'_, '_>,
    ) -> Result<Expiry, CommandError> {
        let time = parse_integer(time)?;
        let expiry = self.to_expiry(time, context).filter(|_| time > 0);
        expiry.ok_or_else(|| invalid_time_error(command))
    }
}

fn invalid_time_error(command: &[u8]) -> CommandError {
    let command = to_upper(command).to_ascii_lowercase();
    CommandError::invalid(format_args!("invalid expire time in '{command}' command"))
}

/// The conditions of `EXPIRE` and its variants.
#[derive(Default)]
struct ExpireConditions {
    without_ttl: bool,
    with_ttl: bool,
    later: bool,
    earlier: bool,
}

impl ExpireConditions {
    fn parse(options: &[Argument]) -> Result<ExpireConditions, CommandError> {
        let mut conditions = ExpireConditions::default();
        for option in options {
            match &*to_upper(option) {
                "NX" => conditions.without_ttl = true,
                "XX" => conditions.with_ttl = true,
                "GT" => conditions.later = true,
                "LT" => conditions.earlier = true,
                _ => {
                    let option = String::from_utf8_lossy(option);
                    let message = format_args!("Unsupported option {option:.64}");
                    return Err(CommandError::invalid(message));
                }
            }
        }
        let ExpireConditions { without_ttl, with_ttl, later, earlier } = conditions;
        if without_ttl && (with_ttl || later || earlier) {
            let message = "NX and XX, GT or LT options at the same time are not compatible";
            return Err(CommandError::invalid(message));
        }
        if later && earlier {
            let message = "GT and LT options at the same time are not compatible";
            return Err(CommandError::invalid(message));
        }
        Ok(conditions)
    }

    /// Returns whether `new` may replace `current`. No TTL counts as an infinite one.
    fn allow(&self, current: Option<Expiry>, new: Expiry) -> bool {
        match current {
            None => !self.with_ttl && !self.later,
            Some(current) => {
                !self.without_ttl
                    && (!self.later || new > current)
                    && (!self.earlier || new < current)
            }
        }
    }
}

fn expire(context: &mut Context<'_, '_>, arguments: &[Argument], unit: TimeUnit) -> CommandResult {
    let conditions = ExpireConditions::parse(&arguments[3..])?;
    let expiry = unit.to_expiry(parse_integer(&arguments[2])?, context);
    let expiry = expiry.ok_or_else(|| invalid_time_error(&arguments[0]))?;
    let key = to_key(&arguments[1]);
    let current = context.transaction.get_for_write(&key)?;
    let Some(value) = current.filter(|value| conditions.allow(value.expires_at, expiry)) else {
        return Ok(RespValue::Integer(0));
    };
    context.transaction.put(&key, Value { expires_at: Some(expiry), ..value })?;
    Ok(RespValue::Integer(1))
}

fn persist(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let current = context.transaction.get_for_write(&key)?;
    let Some(value) = current.filter(|value| value.expires_at.is_some()) else {
        return Ok(RespValue::Integer(0));
    };
    context.transaction.put(&key, Value { expires_at: None, ..value })?;
    Ok(RespValue::Integer(1))
}

fn ttl(context: &mut Context<'_, '_>, arguments: &[Argument], unit: TimeUnit) -> CommandResult {
    let Some(value) = context.transaction.get(&to_key(&arguments[1]))? else {
        return Ok(RespValue::Integer(-2));
    };
    let Some(Expiry(mut time_ms)) = value.expires_at else {
        return Ok(RespValue::Integer(-1));
    };
    if unit.is_relative() {
        time_ms = time_ms.saturating_sub(context.transaction.environment().ttl_start_ms());
    }
    let unit_ms = unit.milliseconds().unsigned_abs();
    Ok(RespValue::count(time_ms.saturating_add(unit_ms / 2) / unit_ms))
}

#[cfg(test)]
mod tests {
    use crate::testing::TestDatabase;

    #[test]
    fn key_expires_after_its_ttl() {
        let mut database = TestDatabase::default();
        database.check("EXPIRE k 10", "0");
        database.check("TTL k", "-2");
        database.check("SET k v", "OK");
        database.check("TTL k", "-1");
        database.check("PEXPIRE k 1500", "1");
        database.check("TTL k", "2");
        database.check("PEXPIRETIME k", "1700000001500");
        database.shard.time_ms += 1499;
        database.check("PTTL k", "1");
        database.shard.time_ms += 1;
        database.check("GET k", "nil");
        database.check("PERSIST k", "0");
    }

    #[test]
    fn conditions_treat_no_ttl_as_infinite() {
        let mut database = TestDatabase::default();
        database.check("SET k v", "OK");
        database.check("EXPIRE k 10 XX", "0");
        database.check("EXPIRE k 10 GT", "0");
        database.check("EXPIRE k 10 LT", "1");
        database.check("EXPIRE k 20 NX", "0");
        database.check("EXPIRE k 10 GT", "0");
        database.check("EXPIRE k 20 XX GT", "1");
        database.check("EXPIRE k 20 NX GT", "!ERR NX and XX");
        database.check("EXPIRE k 20 LT GT", "!ERR GT and LT");
        database.check("PERSIST k", "1");
        database.check("TTL k", "-1");
    }

    #[test]
    fn time_in_the_past_deletes_and_overflow_is_rejected() {
        let mut database = TestDatabase::default();
        for command in ["EXPIRE k 0", "PEXPIRE k -5", "EXPIREAT k 1"] {
            database.check("SET k v", "OK");
            database.check(command, "1");
            database.check("DBSIZE", "0");
        }
        database.check("EXPIRE k 9223372036854775807", "!ERR invalid expire time in 'expire'");
        database.check("PEXPIRE k 9223372036854775807", "!ERR invalid expire time in 'pexpire'");
    }
}
