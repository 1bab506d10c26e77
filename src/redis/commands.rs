//! Translates the Redis commands that access keys into execution plans ([`CommandPlan`]), and
//! parses their key, number and time arguments.

use std::collections::BTreeSet;
use std::mem::take;

use bytes::Bytes;
use coterie_core::group::command::{Action, Precondition, SetUpdate};
use coterie_core::group::reply::TxnOpResult;
use coterie_core::group::value::decode_set_elements;
use coterie_core::types::{Expiry, Key};
use smallvec::smallvec;

use crate::arguments::{Argument, to_value};
use crate::plan::{CommandPlan, KeyOperations, PlanOrReply, PlannedCommand};
use crate::reply::{OK, RespValue};

/// The condition flags of the `EXPIRE` family of commands.
const EXPIRE_FLAGS: [&str; 4] = ["NX", "XX", "GT", "LT"];

/// Converts an argument to upper case, for case-insensitive keywords.
pub(crate) fn to_upper(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).to_ascii_uppercase()
}

/// Checks that a set member is valid UTF-8. Redis allows arbitrary bytes, but sets are stored as
/// JSON arrays of strings.
fn require_utf8(argument: &Argument) -> Result<&Argument, RespValue> {
    let problem = "ERR set members must be valid UTF-8";
    std::str::from_utf8(argument).map_err(|_| RespValue::error(problem))?;
    Ok(argument)
}

/// Parses an integer in canonical form, without leading zeros or a plus sign.
pub(crate) fn parse_integer(argument: &Argument) -> Result<i64, RespValue> {
    let number = std::str::from_utf8(argument).ok().and_then(|value| value.parse::<i64>().ok());
    let number = number.filter(|number| number.to_string().as_bytes() == &**argument);
    number.ok_or_else(RespValue::not_an_integer_error)
}

/// Converts a time argument to Unix milliseconds. Returns `None` on overflow.
///
/// `unit` is a `SET` option such as `PX`, or a command name such as `EXPIREAT`. If it starts with
/// `P`, `time` is in milliseconds instead of seconds. If it ends with `AT`, `time` is absolute
/// instead of relative to `now_ms`.
fn to_unix_ms(unit: &str, time: i64, now_ms: u64) -> Option<i64> {
    let ms = if unit.starts_with('P') { time } else { time.checked_mul(1000)? };
    if unit.ends_with("AT") { Some(ms) } else { ms.checked_add_unsigned(now_ms) }
}

fn invalid_expire_time_error(command: &str) -> RespValue {
    RespValue::error(format!("ERR invalid expire time in '{command}' command"))
}

/// Parses an option such as `EX 10` into an action that sets the expiry.
fn parse_expiry(
    command: &str,
    unit: &str,
    time: &Argument,
    now_ms: u64,
) -> Result<Action, RespValue> {
    let time = parse_integer(time)?;
    let expires_at = to_unix_ms(unit, time, now_ms).filter(|_| time > 0);
    let expires_at = expires_at.ok_or_else(|| invalid_expire_time_error(command))?;
    Ok(expiry_action(unit, expires_at.unsigned_abs(), now_ms))
}

/// Returns the action for `expires_ms`, a result of [`to_unix_ms`]. A relative time stays relative,
/// so that the TTL does not depend on this node's clock.
fn expiry_action(unit: &str, expires_ms: u64, now_ms: u64) -> Action {
    match unit.ends_with("AT") {
        true => Action::SetExpiry(Some(Expiry(expires_ms))),
        false => Action::SetTtl(expires_ms.saturating_sub(now_ms)),
    }
}

/// Returns a plan that applies `action` to the key in the command's first argument. `reply`
/// converts the action's result into the command's reply.
fn plan_single_key_action(
    arguments: &[Argument],
    action: Action,
    reply: impl Fn(&TxnOpResult) -> RespValue + Send + Sync + 'static,
) -> PlanOrReply {
    Ok(CommandPlan::new(smallvec![(Key(arguments[1].clone()), action)], reply).into())
}

fn reply_whether_key_existed(result: &TxnOpResult) -> RespValue {
    RespValue::Integer(result.existed.into())
}

/// Plans the commands `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`, which set a key's expiry.
pub(crate) fn expire(arguments: &[Argument], now_ms: u64) -> PlanOrReply {
    let command = to_upper(&arguments[0]);
    let name = Key(arguments[1].clone());
    let flags: Vec<String> = arguments[3..].iter().map(|flag| to_upper(flag)).collect();
    if let Some(other) = flags.iter().find(|flag| !EXPIRE_FLAGS.contains(&flag.as_str())) {
        return Err(RespValue::error(format!("ERR Unsupported option {other:.64}")));
    }
    let [nx, xx, gt, lt] = EXPIRE_FLAGS.map(|known| flags.iter().any(|flag| flag == known));
    if (nx && (xx || gt || lt)) || (gt && lt) {
        return Err(RespValue::error(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    let expires_ms = to_unix_ms(&command, parse_integer(&arguments[2])?, now_ms);
    let expires_ms =
        expires_ms.ok_or_else(|| invalid_expire_time_error(&command.to_ascii_lowercase()))?;
    // Treat a negative Unix time as 0. Like any other time in the past, it deletes the key.
    let expires_ms = u64::try_from(expires_ms).unwrap_or(0);
    // The Raft group decides whether a Unix time has passed, because this node's clock may be wrong.
    let is_relative = !command.ends_with("AT");
    let earliest_ms = if is_relative { now_ms } else { 0 };
    let action = if expires_ms > earliest_ms {
        expiry_action(&command, expires_ms, now_ms)
    } else {
        Action::Delete
    };
    let operations: KeyOperations = smallvec![(name.clone(), action)];
    if flags.is_empty() {
        return Ok(CommandPlan::new(operations, reply_whether_key_existed).into());
    }
    // NX, XX, GT and LT depend on the current expiry, so read the key first. A key without an
    // expiry counts as having an infinite TTL. If the condition does not hold, the closure returns
    // `Err` with the reply to send instead of writing.
    //
    // A TTL is compared with the remaining TTL. Its expiry time is not known yet, because the TTL
    // starts when the command is executed and not when it is planned.
    let requested = expires_ms.saturating_sub(earliest_ms);
    let then = move |current: &TxnOpResult| {
        let condition_holds = match current.expires_at {
            None => !xx && !gt,
            Some(Expiry(current)) => {
                !nx && (!gt || requested > current) && (!lt || requested < current)
            }
        };
        match current.existed && condition_holds {
            true => Ok(CommandPlan::new(operations.clone(), reply_whether_key_existed)),
            false => Err(RespValue::Integer(0)),
        }
    };
    let plan = CommandPlan::read_then_continue(name, then);
    Ok(CommandPlan { is_expiry_relative: is_relative, ..plan }.into())
}

/// Plans the commands `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`, which read a key's expiry.
pub(crate) fn ttl(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let command = to_upper(&arguments[0]);
    let is_absolute = command.ends_with("TIME");
    let in_ms = command.starts_with('P');
    let operations = smallvec![(Key(arguments[1].clone()), Action::Read)];
    let plan = CommandPlan::new(operations, move |current| match current.expires_at {
        _ if !current.existed => RespValue::Integer(-2),
        None => RespValue::Integer(-1),
        Some(Expiry(ms)) => {
            let time = if in_ms { ms } else { ms.saturating_add(500) / 1000 };
            RespValue::Integer(i64::try_from(time).unwrap_or(i64::MAX))
        }
    });
    Ok(CommandPlan { is_expiry_relative: !is_absolute, ..plan }.into())
}

/// Plans the `PERSIST` command, which removes a key's expiry.
pub(crate) fn persist(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let name = Key(arguments[1].clone());
    let operations: KeyOperations = smallvec![(name.clone(), Action::SetExpiry(None))];
    // If the key has no expiry to remove, skip the write, so that watchers are not notified of a
    // change.
    let then = move |current: &TxnOpResult| match current.expires_at {
        Some(_) => Ok(CommandPlan::new(operations.clone(), |_| RespValue::Integer(1))),
        None => Err(RespValue::Integer(0)),
    };
    Ok(CommandPlan::read_then_continue(name, then).into())
}

/// Plans the `TYPE` command, which reports the type of a key's value.
pub(crate) fn type_of(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_single_key_action(arguments, Action::Read, |current| {
        match (current.existed, current.is_set) {
            (false, _) => RespValue::Simple("none"),
            (true, false) => RespValue::Simple("string"),
            (true, true) => RespValue::Simple("set"),
        }
    })
}

/// Plans the commands `EXISTS`, `TOUCH`, `DEL` and `UNLINK`. The reply is the number of listed keys
/// that existed at the moment each one was read or deleted.
pub(crate) fn count_keys(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let deletes = matches!(&*to_upper(&arguments[0]), "DEL" | "UNLINK");
    let action = if deletes { Action::Delete } else { Action::Read };
    let plan = |name: &Argument| {
        CommandPlan::new(smallvec![(Key(name.clone()), action.clone())], reply_whether_key_existed)
    };
    let plans = arguments[1..].iter().map(plan).collect();
    let combine = |replies: &mut [RespValue]| {
        let number =
            |reply: &RespValue| if let RespValue::Integer(number) = reply { *number } else { 0 };
        RespValue::Integer(replies.iter().map(number).sum())
    };
    Ok(PlannedCommand { plans, combine })
}

/// Returns the key's value from before the operation, as a bulk string. Returns null if the key had
/// no value, or a `WRONGTYPE` error if the key holds a set.
fn string_reply(current: &TxnOpResult) -> RespValue {
    match &current.previous {
        None => RespValue::Null,
        Some(_) if current.is_set => RespValue::wrong_type_error(),
        Some(value) => RespValue::Bulk(value.clone()),
    }
}

/// Plans the `GET` command.
pub(crate) fn get(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_single_key_action(arguments, Action::Read, string_reply)
}

/// Plans the `SET` command, with all of its options.
pub(crate) fn set(arguments: &[Argument], now_ms: u64) -> PlanOrReply {
    let name = Key(arguments[1].clone());
    let value = to_value(&arguments[2]);
    let mut expect = None;
    let mut expiry_option = None;
    let mut returns_previous = false;
    let mut keeps_ttl = false;
    let mut options = arguments[3..].iter();
    while let Some(option) = options.next() {
        let option = to_upper(option);
        // The same expiry option (such as EX) may be repeated, and its last value is used. Two
        // different expiry options (such as EX and PX) are a syntax error.
        let conflicts = expiry_option.as_ref().is_some_and(|(unit, _)| *unit != option);
        match &*option {
            "NX" if expect != Some(Precondition::Present) => expect = Some(Precondition::Absent),
            "XX" if expect != Some(Precondition::Absent) => expect = Some(Precondition::Present),
            "GET" => returns_previous = true,
            "KEEPTTL" if expiry_option.is_none() => keeps_ttl = true,
            "EX" | "PX" | "EXAT" | "PXAT" if !keeps_ttl && !conflicts => {
                let time = options.next().ok_or_else(RespValue::syntax_error)?;
                expiry_option = Some((option, time));
            }
            _ => return Err(RespValue::syntax_error()),
        }
    }
    let set_expiry =
        expiry_option.map(|(unit, time)| parse_expiry("set", &unit, time, now_ms)).transpose()?;
    let put = if keeps_ttl { Action::Replace(value) } else { Action::Put(value) };
    let mut operations: KeyOperations = smallvec![(name.clone(), put)];
    operations.extend(set_expiry.map(|action| (name.clone(), action)));
    // With GET, the previous value is returned even if NX or XX prevents the write.
    if returns_previous {
        let then = move |current: &TxnOpResult| {
            let previous = string_reply(current);
            let condition_holds = expect
                .as_ref()
                .is_none_or(|value| (*value == Precondition::Present) == current.existed);
            match condition_holds && !matches!(previous, RespValue::Error(_)) {
                true => Ok(CommandPlan::new(operations.clone(), move |_| previous.clone())),
                false => Err(previous),
            }
        };
        return Ok(CommandPlan::read_then_continue(name, then).into());
    }
    if let Some(expect) = expect {
        operations.insert(0, (name, Action::Check(expect)));
    }
    Ok(CommandPlan::new(operations, |_| OK).into())
}

/// Plans the commands `SETEX` and `PSETEX`, which write a value with a TTL.
pub(crate) fn setex(arguments: &[Argument], now_ms: u64) -> PlanOrReply {
    let command = to_upper(&arguments[0]);
    let name = Key(arguments[1].clone());
    let unit = if command.starts_with('P') { "PX" } else { "EX" };
    let set_expiry = parse_expiry(&command.to_ascii_lowercase(), unit, &arguments[2], now_ms)?;
    let put = (name.clone(), Action::Put(to_value(&arguments[3])));
    Ok(CommandPlan::new(smallvec![put, (name, set_expiry)], |_| OK).into())
}

/// Plans the `GETSET` command, which writes a value and returns the previous one.
pub(crate) fn getset(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_single_key_action(arguments, Action::GetAndSet(to_value(&arguments[2])), string_reply)
}

/// Plans the `GETDEL` command, which deletes a key and returns its value.
pub(crate) fn getdel(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_get_then_apply_action(arguments, Ok(Action::Delete))
}

/// Plans the `GETEX` command, which returns a key's value and optionally changes its expiry.
pub(crate) fn getex(arguments: &[Argument], now_ms: u64) -> PlanOrReply {
    let option = arguments.get(2).map(|option| to_upper(option));
    let action = match (option.as_deref(), &arguments[2..]) {
        (None, _) => return get(arguments, now_ms),
        (Some("PERSIST"), [_]) => Ok(Action::SetExpiry(None)),
        (Some(unit @ ("EX" | "PX" | "EXAT" | "PXAT")), [_, time]) => {
            parse_expiry("getex", unit, time, now_ms)
        }
        _ => return Err(RespValue::syntax_error()),
    };
    plan_get_then_apply_action(arguments, action)
}

/// Plans a command that replies with a key's string value and then applies `action` to the key, as
/// `GETDEL` and `GETEX` do.
///
/// `action` is an `Err` if the command's expiry time was invalid. That error is reported only if
/// the key holds a string. Otherwise the reply is null or a `WRONGTYPE` error, as for `GET`.
fn plan_get_then_apply_action(
    arguments: &[Argument],
    action: Result<Action, RespValue>,
) -> PlanOrReply {
    let name = Key(arguments[1].clone());
    let target = name.clone();
    let then = move |current: &TxnOpResult| match string_reply(current) {
        // The command is `GETEX PERSIST`, but the key has no expiry to remove. Return the value
        // without writing, so that watchers are not notified of a change.
        value if current.expires_at.is_none() && action == Ok(Action::SetExpiry(None)) => {
            Err(value)
        }
        value @ RespValue::Bulk(_) => {
            let operations = smallvec![(target.clone(), action.clone()?)];
            Ok(CommandPlan::new(operations, move |_| value.clone()))
        }
        other => Err(other),
    };
    Ok(CommandPlan::read_then_continue(name, then).into())
}

/// Plans the `MGET` command, which reads several keys.
pub(crate) fn mget(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let reply = |current: &TxnOpResult| {
        if current.is_set { RespValue::Null } else { string_reply(current) }
    };
    let plan =
        |name: &Argument| CommandPlan::new(smallvec![(Key(name.clone()), Action::Read)], reply);
    let plans = arguments[1..].iter().map(plan).collect();
    let combine =
        |replies: &mut [RespValue]| RespValue::Array(replies.iter_mut().map(take).collect());
    Ok(PlannedCommand { plans, combine })
}

/// Plans the `MSET` command, which writes several keys.
pub(crate) fn mset(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let puts = parse_put_pairs("mset", &arguments[1..])?.into_iter();
    let plans = puts.map(|put| CommandPlan::new(smallvec![put], |_| OK)).collect();
    Ok(PlannedCommand { plans, combine: |_| OK })
}

/// Plans the commands `SETNX` and `MSETNX`. They set all given keys, or none of them if any already
/// exists.
pub(crate) fn setnx(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let puts = parse_put_pairs("msetnx", &arguments[1..])?;
    let checks = puts.iter().map(|(name, _)| (name.clone(), Action::Check(Precondition::Absent)));
    let operations = checks.chain(puts.iter().cloned()).collect();
    let plan = CommandPlan::new(operations, |_| RespValue::Integer(1));
    Ok(CommandPlan { on_condition_failed: RespValue::Integer(0), ..plan }.into())
}

/// Parses alternating key and value arguments into put operations.
fn parse_put_pairs(command: &str, pairs: &[Argument]) -> Result<KeyOperations, RespValue> {
    let (pairs, rest) = pairs.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(RespValue::wrong_arity_error(command));
    }
    let put = |[name, value]: &[Argument; 2]| (Key(name.clone()), Action::Put(to_value(value)));
    Ok(pairs.iter().map(put).collect())
}

/// Plans the `APPEND` command, which appends bytes to a key's value.
pub(crate) fn append(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let action = Action::Append(to_value(&arguments[2]));
    plan_single_key_action(arguments, action, |result| {
        RespValue::Integer(result.value_bytes as i64)
    })
}

/// Plans the `STRLEN` command, which returns the length of a key's value.
pub(crate) fn strlen(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_single_key_action(arguments, Action::Read, |current| match string_reply(current) {
        RespValue::Bulk(value) => RespValue::Integer(value.len() as i64),
        RespValue::Null => RespValue::Integer(0),
        other => other,
    })
}

/// Plans the commands `GETRANGE` and `SUBSTR`, which return part of a string value.
pub(crate) fn getrange(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let first = parse_integer(&arguments[2])?;
    let last = parse_integer(&arguments[3])?;
    plan_single_key_action(arguments, Action::Read, move |current| match string_reply(current) {
        RespValue::Bulk(value) => RespValue::Bulk(substring(&value, first, last)),
        RespValue::Null => RespValue::bulk(""),
        other => other,
    })
}

/// Returns the bytes from `first` to `last` inclusive. Negative offsets count from the end.
fn substring(value: &Bytes, first: i64, last: i64) -> Bytes {
    let length = value.len() as i64;
    let offset = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let start = offset(first);
    let end_offset = offset(last).min(length - 1) + 1;
    if (first < 0 && last < 0 && first > last) || start >= end_offset {
        return Bytes::new();
    }
    value.slice(start as usize..end_offset as usize)
}

/// Plans the commands `INCR`, `DECR`, `INCRBY` and `DECRBY`.
pub(crate) fn incr(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let by = arguments.get(2).map_or(Ok(1), parse_integer)?;
    let is_decrement = to_upper(&arguments[0]).starts_with("DECR");
    let by = if is_decrement { by.checked_neg() } else { Some(by) };
    let by = by.ok_or_else(|| RespValue::error("ERR decrement would overflow"))?;
    plan_single_key_action(arguments, Action::Add(by), |result| RespValue::Integer(result.count))
}

/// Plans the `INCRBYFLOAT` command.
pub(crate) fn incrbyfloat(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let not_a_float = || RespValue::error("ERR value is not a valid float");
    let name = Key(arguments[1].clone());
    let by = parse_decimal(&arguments[2]).ok_or_else(not_a_float)?;
    let target = name.clone();
    let then = move |current: &TxnOpResult| {
        let current_value = match string_reply(current) {
            RespValue::Bulk(value) => parse_decimal(&value).ok_or_else(not_a_float)?,
            RespValue::Null => 0,
            other => return Err(other),
        };
        let sum = current_value.checked_add(by);
        let sum = sum.ok_or_else(|| RespValue::error("ERR increment would produce Infinity"))?;
        let text = Bytes::from(format_decimal(sum));
        let operations = smallvec![(target.clone(), Action::Replace(text.clone()))];
        Ok(CommandPlan::new(operations, move |_| RespValue::Bulk(text.clone())))
    };
    Ok(CommandPlan::read_then_continue(name, then).into())
}

/// Number of decimal places that `INCRBYFLOAT` keeps, the same as in Redis.
const DECIMAL_PLACES: i32 = 17;

/// Parses a number such as `-1.5` or `3.0e2` as a fixed-point value with `DECIMAL_PLACES` places.
/// Fixed point is used because binary floating point cannot represent values such as 0.1 exactly.
fn parse_decimal(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (integer_part, fraction) = number.split_once('.').unwrap_or((number, ""));
    if !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let digits = format!("{integer_part}{fraction}").parse::<i128>().ok()?;
    let scale = exponent.parse::<i32>().ok()?.checked_add(DECIMAL_PLACES)?;
    let scale = scale.checked_sub(i32::try_from(fraction.len()).ok()?)?;
    match 10_i128.checked_pow(scale.unsigned_abs()) {
        Some(factor) if scale >= 0 => digits.checked_mul(factor),
        Some(factor) => Some(digits / factor),
        // The power of ten does not fit in an `i128`. A very small number rounds to zero, and a
        // very large one is rejected.
        None => (scale < 0 || digits == 0).then_some(0),
    }
}

/// Formats a fixed-point value with `DECIMAL_PLACES` places as decimal text.
fn format_decimal(number: i128) -> String {
    let one = 10_u128.pow(DECIMAL_PLACES.unsigned_abs());
    let sign = if number < 0 { "-" } else { "" };
    let integer_part = number.unsigned_abs() / one;
    let fraction = number.unsigned_abs() % one;
    let text = format!("{sign}{integer_part}.{fraction:017}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Plans the commands `SADD` and `SREM`, which add elements to a set or remove them.
pub(crate) fn update_set(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let elements = arguments[2..].iter().map(|element| require_utf8(element).map(to_value));
    let elements = elements.collect::<Result<BTreeSet<Bytes>, RespValue>>()?;
    let update = match to_upper(&arguments[0]) == "SADD" {
        true => SetUpdate { add: elements, ..SetUpdate::default() },
        false => SetUpdate { remove: elements, ..SetUpdate::default() },
    };
    plan_single_key_action(arguments, Action::UpdateSet(update), |result| {
        RespValue::Integer(result.count)
    })
}

/// Returns a plan that reads the set at the command's key. `reply` converts the set, which is
/// stored as a JSON array, into the command's reply.
fn plan_read_of_set(
    arguments: &[Argument],
    reply: impl Fn(&Bytes) -> RespValue + Send + Sync + 'static,
) -> PlanOrReply {
    plan_single_key_action(arguments, Action::Read, move |current| match &current.previous {
        Some(_) if !current.is_set => RespValue::wrong_type_error(),
        array => reply(&array.clone().unwrap_or_default()),
    })
}

/// Plans the `SMEMBERS` command, which returns the elements of a set.
pub(crate) fn smembers(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_read_of_set(arguments, |array| RespValue::Set(array.clone()))
}

/// Plans the `SCARD` command, which returns the number of elements in a set.
pub(crate) fn scard(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    plan_read_of_set(arguments, |array| RespValue::Integer(decode_set_elements(array).len() as i64))
}

/// Plans the commands `SISMEMBER` and `SMISMEMBER`, which test whether a set contains the given
/// elements.
pub(crate) fn sismember(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let requested = arguments[2..].to_vec();
    let is_single = to_upper(&arguments[0]) == "SISMEMBER";
    plan_read_of_set(arguments, move |array| {
        let elements: Vec<_> = decode_set_elements(array).collect();
        let search =
            |requested: &[u8]| elements.binary_search_by(|value| value.as_bytes().cmp(requested));
        let mut replies =
            requested.iter().map(|value| RespValue::Integer(search(value).is_ok().into()));
        match replies.next() {
            Some(reply) if is_single => reply,
            first => RespValue::Array(first.into_iter().chain(replies).collect()),
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::arguments::split_command;

    #[test]
    fn absolute_expiry_is_not_compared_with_the_local_clock() {
        let arguments = split_command("PEXPIREAT key 1000");
        let Ok(planned) = expire(&arguments, 2000) else { panic!("the command is valid") };
        assert_eq!(planned.plans[0].operations[0].1, Action::SetExpiry(Some(Expiry(1000))));
    }

    #[test]
    fn decimal_addition_is_exact() {
        let cases = [
            ("10.50", "0.1", "10.6"),
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0E2", "5200"),
            ("-1", "1", "0"),
            ("3", "-4.5", "-1.5"),
            ("1234567.1", ".2", "1234567.3"),
            ("9007199254740993", "1e-17", "9007199254740993.00000000000000001"),
            ("1e-400", "0", "0"),
        ];
        for (one, other, sum) in cases {
            let [one, other] =
                [one, other].map(|value| parse_decimal(value.as_bytes()).expect("a number"));
            assert_eq!(format_decimal(one + other), sum);
        }
        for other in ["", "-", "a", "1.2.3", "1e", "--1", "nan", "1e40", "1e99999999999", " 1"] {
            assert_eq!(parse_decimal(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn substring_matches_redis() {
        let value = Bytes::from_static(b"This is a string");
        let cases = [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (5, 3, ""),
            (-1, -5, ""),
            (i64::MIN, i64::MAX, "This is a string"),
            (100, 200, ""),
            (-100, -90, "T"),
        ];
        for (first, last, expected) in cases {
            assert_eq!(substring(&value, first, last), expected, "{first} to {last}");
        }
        assert_eq!(substring(&Bytes::new(), 0, -1), "");
    }

    proptest! {
        #[test]
        fn decimals_round_trip_and_never_panic(
            text: Vec<u8>,
            digits in "[-+]?[0-9]{0,40}[.]?[0-9]{0,40}(e-?[0-9]{1,4})?",
        ) {
            let _other = parse_decimal(&text);
            if let Some(number) = parse_decimal(digits.as_bytes()) {
                prop_assert_eq!(parse_decimal(format_decimal(number).as_bytes()), Some(number));
            }
        }

        #[test]
        fn substring_stays_in_bounds(value: Vec<u8>, first: i64, last: i64) {
            let value = Bytes::from(value);
            prop_assert!(substring(&value, first, last).len() <= value.len());
        }
    }
}
