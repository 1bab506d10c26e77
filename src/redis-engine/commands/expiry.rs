//! The commands that read and change the TTL of a key.

use coterie_core::collection::store::rows::Value;
use coterie_core::types::Expiry;

use crate::arguments::{to_key, to_upper};
use crate::command::{Argument, Command, CommandError, CommandResult, Context};
use crate::options::parse_expire_time;
use crate::reply::RespValue;
use crate::route::{KeyRead, KeyWrite};
use crate::time_unit::TimeUnit::{self, Milliseconds, Seconds, UnixMilliseconds, UnixSeconds};

pub(crate) const COMMANDS: &[Command] = &[
    Command::write("expire", -3, |c, a| expire(c, a, Seconds))
        .quorum_write(KeyWrite::Expire(Seconds)),
    Command::write("expireat", -3, |c, a| expire(c, a, UnixSeconds))
        .quorum_write(KeyWrite::Expire(UnixSeconds)),
    Command::read("expiretime", 2, |c, a| ttl(c, a, UnixSeconds))
        .quorum_read(KeyRead::Expiry(UnixSeconds)),
    Command::write("persist", 2, persist).quorum_write(KeyWrite::Persist),
    Command::write("pexpire", -3, |c, a| expire(c, a, Milliseconds))
        .quorum_write(KeyWrite::Expire(Milliseconds)),
    Command::write("pexpireat", -3, |c, a| expire(c, a, UnixMilliseconds))
        .quorum_write(KeyWrite::Expire(UnixMilliseconds)),
    Command::read("pexpiretime", 2, |c, a| ttl(c, a, UnixMilliseconds))
        .quorum_read(KeyRead::Expiry(UnixMilliseconds)),
    Command::read("pttl", 2, |c, a| ttl(c, a, Milliseconds))
        .quorum_read(KeyRead::Expiry(Milliseconds)),
    Command::read("ttl", 2, |c, a| ttl(c, a, Seconds)).quorum_read(KeyRead::Expiry(Seconds)),
];

/// The conditions of `EXPIRE` and its variants.
#[derive(Default)]
struct ExpireConditions {
    without_ttl: bool,
    with_ttl: bool,
    later: bool,
    earlier: bool,
}

impl ExpireConditions {
    fn parse(options: &[Argument]) -> CommandResult<ExpireConditions> {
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
    let expiry = parse_expire_time(arguments, unit, context.ttl_start_ms())?;
    let key = to_key(&arguments[1]);
    let current = context.transaction.get_for_update(&key)?;
    let Some(value) = current.filter(|value| conditions.allow(value.expires_at, expiry)) else {
        return Ok(RespValue::Integer(0));
    };
    context.transaction.put(&key, Value { expires_at: Some(expiry), ..value })?;
    Ok(RespValue::Integer(1))
}

fn persist(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let current = context.transaction.get_for_update(&key)?;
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
    Ok(RespValue::Integer(unit.report(value.expires_at, context.ttl_start_ms())))
}

#[cfg(test)]
mod tests {
    use crate::testing::{TestDatabase, render};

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
    fn default_ttl_applies_to_created_and_replaced_keys() {
        // Each case lists a command that creates `k`, and its TTL if the command is run again
        // after `PERSIST`.
        let cases = [
            ("SET k 1", "100"),
            ("MSET k 1", "100"),
            ("GETSET k 1", "100"),
            ("SUNIONSTORE k set", "100"),
            ("ZUNIONSTORE k 1 set", "100"),
            ("SORT set STORE k", "100"),
            ("EVAL redis.call('SET','k',1) 0", "100"),
            ("SET k 1 KEEPTTL", "-1"),
            ("INCR k", "-1"),
            ("APPEND k 1", "-1"),
            ("HINCRBY k f 1", "-1"),
            ("RPUSH k 1", "-1"),
            ("SADD k 1", "-1"),
            ("ZINCRBY k 1 m", "-1"),
        ];
        for (command, ttl_if_present) in cases {
            let mut database =
                TestDatabase { default_ttl_ms: Some(100_000), ..TestDatabase::default() };
            database.check("SADD set 1", "1");
            database.run(command);
            assert_eq!(render(&database.run("TTL k")), "100", "{command}");
            database.check("PERSIST k", "1");
            database.run(command);
            assert_eq!(render(&database.run("TTL k")), ttl_if_present, "{command}");
        }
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
