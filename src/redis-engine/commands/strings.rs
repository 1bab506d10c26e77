//! The commands for string values.

use bytes::Bytes;
use coterie_core::shard::procedure::rows::Value;
use coterie_core::shard::stored::ValueKind;
use coterie_core::types::{Expiry, Key};

use crate::arguments::{add_decimals, parse_integer, substring, to_key, to_upper, to_value};
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::commands::expiry::TimeUnit;
use crate::reply::{OK, RespValue};

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("append", 3, Write, KeySpec::FIRST, append),
    Command::new("decr", 2, Write, KeySpec::FIRST, |context, arguments| {
        increment(context, &arguments[1], -1)
    }),
    Command::new("decrby", 3, Write, KeySpec::FIRST, decrby),
    Command::new("get", 2, Read, KeySpec::FIRST, get),
    Command::new("getdel", 2, Write, KeySpec::FIRST, getdel),
    Command::new("getex", -2, Write, KeySpec::FIRST, getex),
    Command::new("getrange", 4, Read, KeySpec::FIRST, getrange),
    Command::new("getset", 3, Write, KeySpec::FIRST, getset),
    Command::new("incr", 2, Write, KeySpec::FIRST, |context, arguments| {
        increment(context, &arguments[1], 1)
    }),
    Command::new("incrby", 3, Write, KeySpec::FIRST, |context, arguments| {
        increment(context, &arguments[1], parse_integer(&arguments[2])?)
    }),
    Command::new("incrbyfloat", 3, Write, KeySpec::FIRST, incrbyfloat),
    Command::new("mget", -2, Read, KeySpec::ALL, mget),
    Command::new("mset", -3, Write, KeySpec::PAIRS, mset),
    Command::new("msetnx", -3, Write, KeySpec::PAIRS, msetnx),
    Command::new("psetex", 4, Write, KeySpec::FIRST, |context, arguments| {
        setex(context, arguments, TimeUnit::Milliseconds)
    }),
    Command::new("set", -3, Write, KeySpec::FIRST, set),
    Command::new("setex", 4, Write, KeySpec::FIRST, |context, arguments| {
        setex(context, arguments, TimeUnit::Seconds)
    }),
    Command::new("setnx", 3, Write, KeySpec::FIRST, msetnx),
    Command::new("setrange", 4, Write, KeySpec::FIRST, setrange),
    Command::new("strlen", 2, Read, KeySpec::FIRST, strlen),
    Command::new("substr", 4, Read, KeySpec::FIRST, getrange),
];

/// Reads a key that must be absent or hold a string.
fn read_string(context: &Context<'_, '_>, key: &Key) -> Result<Option<Value>, CommandError> {
    match context.transaction.get(key)? {
        Some(value) if value.kind != ValueKind::String => Err(CommandError::WrongType),
        value => Ok(value),
    }
}

fn string_reply(value: Option<Value>) -> RespValue {
    RespValue::bulk_or_null(value.map(|value| value.bytes))
}

/// Replaces the bytes of `current`, the value of `key`, and keeps its TTL.
fn update(
    context: &mut Context<'_, '_>,
    key: &Key,
    current: Option<&Value>,
    bytes: impl Into<Bytes>,
) -> Result<(), CommandError> {
    let expires_at = current.and_then(|value| value.expires_at);
    Ok(context.transaction.put(key, Value { expires_at, ..Value::string(bytes) })?)
}

fn get(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    read_string(context, &to_key(&arguments[1])).map(string_reply)
}

fn mget(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let mut replies = Vec::with_capacity(arguments.len() - 1);
    let mut reply_bytes = 0;
    for key in &arguments[1..] {
        let value = context.transaction.get(&to_key(key))?;
        let reply = string_reply(value.filter(|value| value.kind == ValueKind::String));
        reply_bytes += reply.size_bytes();
        context.check_reply_size(reply_bytes)?;
        replies.push(reply);
    }
    Ok(RespValue::Array(replies))
}

fn strlen(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let value = read_string(context, &to_key(&arguments[1]))?;
    Ok(RespValue::count(value.map_or(0, |value| value.bytes.len())))
}

fn getrange(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let first = parse_integer(&arguments[2])?;
    let last = parse_integer(&arguments[3])?;
    let value = read_string(context, &to_key(&arguments[1]))?.unwrap_or_default();
    Ok(RespValue::Bulk(substring(&value.bytes, first, last)))
}

/// What `SET` or `GETEX` does with the TTL of the key.
#[derive(Clone, Copy)]
enum TtlOption<'a> {
    Keep,
    Remove,
    Set(TimeUnit, &'a Argument),
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct SetOptions<'a> {
    /// Whether the key must exist (`XX`) or must not exist (`NX`).
    must_exist: Option<bool>,
    returns_previous: bool,
    ttl: Option<TtlOption<'a>>,
}

impl<'a> SetOptions<'a> {
    /// Parses the options of `SET`, or those of `GETEX` if `is_set` is false. An option may be
    /// repeated, and its last value is used.
    fn parse(arguments: &'a [Argument], is_set: bool) -> Result<SetOptions<'a>, CommandError> {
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

    /// Returns the expiry time that the options specify, if any.
    fn expiry(
        &self,
        command: &[u8],
        context: &Context<'_, '_>,
    ) -> Result<Option<Expiry>, CommandError> {
        let Some(TtlOption::Set(unit, time)) = self.ttl else { return Ok(None) };
        unit.parse_positive(time, command, context).map(Some)
    }
}

fn set(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let options = SetOptions::parse(&arguments[3..], true)?;
    let mut expires_at = options.expiry(&arguments[0], context)?;
    let keeps_ttl = matches!(options.ttl, Some(TtlOption::Keep));
    let previous = if options.returns_previous {
        read_string(context, &key)?
    } else if keeps_ttl || options.must_exist.is_some() {
        context.transaction.get_for_write(&key)?
    } else {
        None
    };
    if keeps_ttl {
        expires_at = previous.as_ref().and_then(|value| value.expires_at);
    }
    let is_allowed = options.must_exist.is_none_or(|must_exist| must_exist == previous.is_some());
    if is_allowed {
        let value = Value { expires_at, ..Value::string(to_value(&arguments[2])) };
        context.transaction.put(&key, value)?;
    }
    Ok(match (options.returns_previous, is_allowed) {
        (true, _) => string_reply(previous),
        (false, true) => OK,
        (false, false) => RespValue::Null,
    })
}

fn setex(context: &mut Context<'_, '_>, arguments: &[Argument], unit: TimeUnit) -> CommandResult {
    let expires_at = Some(unit.parse_positive(&arguments[2], &arguments[0], context)?);
    let value = Value { expires_at, ..Value::string(to_value(&arguments[3])) };
    context.transaction.put(&to_key(&arguments[1]), value)?;
    Ok(OK)
}

fn getset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let previous = read_string(context, &key)?;
    context.transaction.put(&key, Value::string(to_value(&arguments[2])))?;
    Ok(string_reply(previous))
}

fn getdel(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let previous = read_string(context, &key)?;
    context.transaction.delete(&key)?;
    Ok(string_reply(previous))
}

fn getex(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let options = SetOptions::parse(&arguments[2..], false)?;
    let Some(value) = read_string(context, &key)? else { return Ok(RespValue::Null) };
    let expires_at = options.expiry(&arguments[0], context)?;
    if options.ttl.is_some() && expires_at != value.expires_at {
        context.transaction.put(&key, Value { expires_at, ..value.clone() })?;
    }
    Ok(RespValue::Bulk(value.bytes))
}

/// Splits the arguments after the name into keys and values.
fn parse_pairs<'a>(
    arguments: &'a [Argument],
    command: &'static str,
) -> Result<&'a [[Argument; 2]], CommandError> {
    match arguments[1..].as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(CommandError::WrongArity(command)),
    }
}

fn put_pairs(context: &mut Context<'_, '_>, pairs: &[[Argument; 2]]) -> Result<(), CommandError> {
    for [key, value] in pairs {
        context.transaction.put(&to_key(key), Value::string(to_value(value)))?;
    }
    Ok(())
}

fn mset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    put_pairs(context, parse_pairs(arguments, "mset")?)?;
    Ok(OK)
}

fn msetnx(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let pairs = parse_pairs(arguments, "msetnx")?;
    for [key, _] in pairs {
        if context.transaction.get_for_write(&to_key(key))?.is_some() {
            return Ok(RespValue::Integer(0));
        }
    }
    put_pairs(context, pairs)?;
    Ok(RespValue::Integer(1))
}

fn append(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let current = read_string(context, &key)?;
    let prefix = current.as_ref().map_or(&[][..], |value| &value.bytes);
    let bytes = [prefix, &arguments[2]].concat();
    let length = bytes.len();
    update(context, &key, current.as_ref(), bytes)?;
    Ok(RespValue::count(length))
}

fn setrange(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let offset = usize::try_from(parse_integer(&arguments[2])?)
        .map_err(|_| CommandError::invalid("offset is out of range"))?;
    let patch = &arguments[3][..];
    let current = read_string(context, &key)?;
    let mut bytes = current.as_ref().map_or(Vec::new(), |value| value.bytes.to_vec());
    if patch.is_empty() {
        return Ok(RespValue::count(bytes.len()));
    }
    // The offset is arbitrary, so check the size before allocating.
    let end = offset.saturating_add(patch.len());
    context.transaction.check_value_size(end)?;
    let length = bytes.len().max(end);
    bytes.resize(length, 0);
    bytes[offset..end].copy_from_slice(patch);
    update(context, &key, current.as_ref(), bytes)?;
    Ok(RespValue::count(length))
}

fn increment(context: &mut Context<'_, '_>, key: &Argument, by: i64) -> CommandResult {
    let key = to_key(key);
    let current = read_string(context, &key)?;
    let number = current.as_ref().map_or(Ok(0), |value| parse_integer(&value.bytes))?;
    let sum = number.checked_add(by);
    let sum = sum.ok_or_else(|| CommandError::invalid("increment or decrement would overflow"))?;
    update(context, &key, current.as_ref(), sum.to_string())?;
    Ok(RespValue::Integer(sum))
}

fn decrby(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let by = parse_integer(&arguments[2])?.checked_neg();
    let by = by.ok_or_else(|| CommandError::invalid("decrement would overflow"))?;
    increment(context, &arguments[1], by)
}

fn incrbyfloat(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let current = read_string(context, &key)?;
    let number = current.as_ref().map_or(&b"0"[..], |value| &value.bytes);
    let sum = Bytes::from(add_decimals(number, &arguments[2])?);
    update(context, &key, current.as_ref(), sum.clone())?;
    Ok(RespValue::Bulk(sum))
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::Permission;

    use crate::testing::TestDatabase;

    #[test]
    fn set_applies_conditions_and_ttl_options() {
        let mut database = TestDatabase::default();
        database.check("SET k a XX", "nil");
        database.check("SET k a NX EX 5 EX 10", "OK");
        database.check("SET k b NX GET", "a");
        database.check("SET k c KEEPTTL GET", "a");
        database.check("TTL k", "10");
        database.check("SET k d", "OK");
        database.check("TTL k", "-1");
        for options in ["NX XX", "EX 1 PX 1", "EX 1 KEEPTTL", "KEEPTTL EX 1", "EX", "PERSIST"] {
            database.check(&format!("SET k e {options}"), "!ERR syntax error");
        }
        database.check("SET k e EX 0", "!ERR invalid expire time in 'set' command");
        database.check("GETEX k PX 2000", "d");
        database.check("TTL k", "2");
        database.check("GETEX k PERSIST", "d");
        database.check("TTL k", "-1");
        database.check("GETDEL k", "d");
        database.check("EXISTS k", "0");
    }

    #[test]
    fn updates_keep_the_ttl() {
        let mut database = TestDatabase::default();
        database.check("SETEX k 10 1", "OK");
        database.check("APPEND k 0", "2");
        database.check("DECRBY k 3", "7");
        database.check("INCRBYFLOAT k 0.1", "7.1");
        database.check("INCRBYFLOAT k 0.2", "7.3");
        database.check("SETRANGE k 4 x", "5");
        database.check("GET k", "7.3\0x");
        database.check("GETRANGE k -5 1", "7.");
        database.check("TTL k", "10");
    }

    #[test]
    fn failed_command_writes_nothing() {
        let mut database = TestDatabase::default();
        database.shard.limits.max_value_bytes = 20;
        database.check("MSET a 1 b 123456789012345678901", "!ERR value has 21 bytes");
        database.check("SETRANGE a 9223372036854775807 x", "!ERR value has");
        database.check("SET max 9223372036854775807", "OK");
        database.check("INCR max", "!ERR increment or decrement would overflow");
        database.check("MSETNX a 1 max 2", "0");
        database.check("MGET a b max", "[nil, nil, 9223372036854775807]");
    }

    #[test]
    fn only_set_replaces_a_collection() {
        let mut database = TestDatabase::default();
        database.check("RPUSH k a", "1");
        for command in ["GET k", "INCR k", "APPEND k a", "GETSET k a", "SET k a GET", "GETDEL k"] {
            database.check(command, "!WRONGTYPE");
        }
        database.check("MGET k", "[nil]");
        database.check("SET k a", "OK");
        database.check("GET k", "a");
    }

    #[test]
    fn write_permission_does_not_reveal_a_value() {
        let mut database = TestDatabase::default();
        database.shard.denied.insert((Permission::Read, "k".into()));
        database.check("SET k 1", "OK");
        for command in ["GET k", "SET k 2 GET", "GETSET k 2", "GETDEL k", "GETEX k", "INCR k"] {
            database.check(command, "!NOPERM");
        }
    }
}
