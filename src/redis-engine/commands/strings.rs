//! The commands for string values.

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::store::rows::Value;
use coterie_core::types::Key;

use crate::arguments::{add_decimals, parse_double, parse_integer, substring, to_key, to_value};
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::options::{
    SetOptions, StringWrite, TtlOption, parse_decrement, parse_increment, parse_offsets,
    parse_pairs,
};
use crate::reply::{OK, RespValue};
use crate::route::{CrossShardOperation, KeyRead, KeyWrite};
use crate::time_unit::TimeUnit;

pub(crate) const COMMANDS: &[Command] = &[
    Command::write("append", 3, append),
    Command::write("decr", 2, decr).quorum_write(KeyWrite::Decrement),
    Command::write("decrby", 3, decr).quorum_write(KeyWrite::Decrement),
    Command::read("get", 2, get).quorum_read(KeyRead::String),
    Command::write("getdel", 2, getdel),
    Command::write("getex", -2, getex),
    Command::read("getrange", 4, getrange).quorum_read(KeyRead::Substring),
    Command::write("getset", 3, getset),
    Command::write("incr", 2, incr).quorum_write(KeyWrite::Increment),
    Command::write("incrby", 3, incr).quorum_write(KeyWrite::Increment),
    Command::write("incrbyfloat", 3, incrbyfloat),
    Command::new("mget", -2, Read, KeySpec::ALL, mget)
        .across_shards(CrossShardOperation::Get)
        .quorum_read(KeyRead::StringElement),
    Command::new("mset", -3, Write, KeySpec::PAIRS, mset)
        .across_shards(CrossShardOperation::Set)
        .quorum_write(KeyWrite::SetPair),
    Command::new("msetnx", -3, Write, KeySpec::PAIRS, msetnx)
        .across_shards(CrossShardOperation::SetIfAllAbsent),
    Command::write("psetex", 4, |c, a| setex(c, a, TimeUnit::Milliseconds))
        .quorum_write(KeyWrite::SetWithTtl(TimeUnit::Milliseconds)),
    Command::write("set", -3, set).quorum_write(KeyWrite::Set),
    Command::write("setex", 4, |c, a| setex(c, a, TimeUnit::Seconds))
        .quorum_write(KeyWrite::SetWithTtl(TimeUnit::Seconds)),
    Command::write("setnx", 3, msetnx),
    Command::write("setrange", 4, setrange),
    Command::read("strlen", 2, strlen).quorum_read(KeyRead::Length),
    Command::read("substr", 4, getrange).quorum_read(KeyRead::Substring),
];

/// Reads a key that must be absent or hold a string.
pub(super) fn read_string(context: &Context<'_, '_>, key: &Key) -> CommandResult<Option<Value>> {
    match context.transaction.get(key)? {
        Some(value) if value.kind != ValueKind::String => Err(CommandError::WrongType),
        value => Ok(value),
    }
}

fn string_reply(value: Option<Value>) -> RespValue {
    RespValue::bulk_or_null(value.map(|value| value.bytes))
}

/// Replaces the bytes of `current`, the value of `key`, and keeps its TTL. A missing key gets the
/// default TTL.
pub(super) fn update(
    context: &mut Context<'_, '_>,
    key: &Key,
    current: Option<&Value>,
    bytes: impl Into<Bytes>,
) -> CommandResult<()> {
    let expires_at = current.map_or(context.transaction.default_expiry(), |value| value.expires_at);
    Ok(context.transaction.put(key, Value { expires_at, ..Value::string(bytes) })?)
}

/// Copies a string, and extends the copy with zeros to at least `min_len` bytes.
///
/// The length comes from an arbitrary offset, so the limits are checked before allocating.
pub(super) fn padded_copy(
    context: &Context<'_, '_>,
    value: Option<&Value>,
    min_len: usize,
) -> CommandResult<Vec<u8>> {
    let prefix = value.map_or(&[][..], |value| &value.bytes);
    let length = prefix.len().max(min_len);
    context.transaction.check_value_size(length)?;
    context.transaction.reserve_memory(length)?;
    context.transaction.charge_work(length - prefix.len())?;
    let mut bytes = vec![0; length];
    bytes[..prefix.len()].copy_from_slice(prefix);
    Ok(bytes)
}

fn get(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    read_string(context, &to_key(&arguments[1])).map(string_reply)
}

fn mget(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    context.collect_replies(&arguments[1..], |key| {
        let value = context.transaction.get(&to_key(key))?;
        Ok(string_reply(value.filter(|value| value.kind == ValueKind::String)))
    })
}

fn strlen(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let value = read_string(context, &to_key(&arguments[1]))?;
    Ok(RespValue::count(value.map_or(0, |value| value.bytes.len())))
}

fn getrange(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let [first, last] = parse_offsets(arguments)?;
    let value = read_string(context, &to_key(&arguments[1]))?.unwrap_or_default();
    Ok(RespValue::Bulk(substring(&value.bytes, first, last)))
}

fn set(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let write = StringWrite::parse_set(arguments, context.ttl_start_ms())?;
    write_string(context, &to_key(&arguments[1]), write)
}

fn setex(context: &mut Context<'_, '_>, arguments: &[Argument], unit: TimeUnit) -> CommandResult {
    let write = StringWrite::parse_setex(arguments, unit, context.ttl_start_ms())?;
    write_string(context, &to_key(&arguments[1]), write)
}

fn write_string(context: &mut Context<'_, '_>, key: &Key, write: StringWrite<'_>) -> CommandResult {
    let SetOptions { must_exist, returns_previous, ttl } = write.options;
    let previous = if returns_previous {
        read_string(context, key)?
    } else if write.reads_key() {
        context.transaction.get_for_update(key)?
    } else {
        None
    };
    let expires_at = match &previous {
        Some(previous) if matches!(ttl, Some(TtlOption::Keep)) => previous.expires_at,
        _ => write.expires_at.or(context.transaction.default_expiry()),
    };
    let is_allowed = must_exist.is_none_or(|must_exist| must_exist == previous.is_some());
    if is_allowed {
        let value = Value { expires_at, ..Value::string(to_value(write.value)) };
        context.transaction.put(key, value)?;
    }
    Ok(match (returns_previous, is_allowed) {
        (true, _) => string_reply(previous),
        (false, true) => OK,
        (false, false) => RespValue::Null,
    })
}

fn getset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let previous = read_string(context, &key)?;
    update(context, &key, None, to_value(&arguments[2]))?;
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
    let expires_at = options.expiry(&arguments[0], context.ttl_start_ms())?;
    if options.ttl.is_some() && expires_at != value.expires_at {
        context.transaction.put(&key, Value { expires_at, ..value.clone() })?;
    }
    Ok(RespValue::Bulk(value.bytes))
}

fn put_pairs(context: &mut Context<'_, '_>, pairs: &[[Argument; 2]]) -> CommandResult<()> {
    for [key, value] in pairs {
        update(context, &to_key(key), None, to_value(value))?;
    }
    Ok(())
}

fn mset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    put_pairs(context, parse_pairs(&arguments[1..], "mset")?)?;
    Ok(OK)
}

fn msetnx(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let pairs = parse_pairs(&arguments[1..], "msetnx")?;
    for [key, _] in pairs {
        if context.transaction.get_for_update(&to_key(key))?.is_some() {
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
    if patch.is_empty() {
        return Ok(RespValue::count(current.map_or(0, |value| value.bytes.len())));
    }
    let end = offset.saturating_add(patch.len());
    let mut bytes = padded_copy(context, current.as_ref(), end)?;
    let length = bytes.len();
    bytes[offset..end].copy_from_slice(patch);
    update(context, &key, current.as_ref(), bytes)?;
    Ok(RespValue::count(length))
}

fn increment(context: &mut Context<'_, '_>, key: &Argument, by: i64) -> CommandResult {
    let key = to_key(key);
    let current = read_string(context, &key)?;
    let number = current.as_ref().map_or(Ok(0), |value| parse_integer(&value.bytes));
    let sum = number.map_err(CommandError::into_wrong_value)?.checked_add(by);
    let sum = sum.ok_or_else(|| CommandError::invalid("increment or decrement would overflow"))?;
    update(context, &key, current.as_ref(), sum.to_string())?;
    Ok(RespValue::Integer(sum))
}

fn incr(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    increment(context, &arguments[1], parse_increment(arguments)?)
}

fn decr(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    increment(context, &arguments[1], parse_decrement(arguments)?)
}

fn incrbyfloat(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let current = read_string(context, &key)?;
    let number = current.as_ref().map_or(&b"0"[..], |value| &value.bytes);
    parse_double(number).map_err(CommandError::into_wrong_value)?;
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
