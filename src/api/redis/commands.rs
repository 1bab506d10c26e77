//! Commands on keys, and the forms in which all commands take keys, numbers and times.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::api::redis::plan::{Job, Plan, Prepared, Steps};
use crate::api::redis::reply::{OK, Value};
use crate::protocol::group::command::{Action, Expect, SetUpdate};
use crate::protocol::group::reply::StepResult;
use crate::protocol::group::value::elements;
use crate::types::{Expiry, Key};

/// The flags of `EXPIRE` and its kin.
const FLAGS: [&str; 4] = ["NX", "XX", "GT", "LT"];

/// An argument in capitals, for words that may be written either way.
pub(crate) fn upper(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).to_ascii_uppercase()
}

pub(crate) fn key(argument: &Bytes) -> Result<Key, Value> {
    text(argument).map(Key)
}

/// Refuses bytes that are no text: the other interfaces could not show them.
fn text(argument: &Bytes) -> Result<Bytes, Value> {
    let problem = "ERR keys and the elements of sets must be UTF-8 text";
    std::str::from_utf8(argument).map_err(|_| Value::error(problem))?;
    Ok(argument.clone())
}

/// An integer, without zeros or a plus before it.
pub(crate) fn integer(argument: &Bytes) -> Result<i64, Value> {
    let number = std::str::from_utf8(argument).ok().and_then(|it| it.parse::<i64>().ok());
    let number = number.filter(|number| number.to_string().as_bytes() == &**argument);
    number.ok_or_else(Value::no_integer)
}

/// The moment that a time stands for, in Unix milliseconds. Its unit is an option of `SET`, or the
/// name of a command: with a `P` it is in milliseconds, and with `AT` it is a moment already.
fn moment(unit: &str, time: i64, now_ms: u64) -> Option<i64> {
    let ms = if unit.starts_with('P') { time } else { time.checked_mul(1000)? };
    if unit.ends_with("AT") { Some(ms) } else { ms.checked_add_unsigned(now_ms) }
}

fn invalid_time(command: &str) -> Value {
    Value::error(format!("ERR invalid expire time in '{command}' command"))
}

/// The end that an option such as `EX 10` gives to a value.
fn end(command: &str, (unit, time): (&str, &Bytes), now_ms: u64) -> Result<Action, Value> {
    let time = integer(time)?;
    let moment = moment(unit, time, now_ms).filter(|_| time > 0);
    let moment = moment.ok_or_else(|| invalid_time(command))?;
    Ok(Action::SetEnd(Some(Expiry(moment.unsigned_abs()))))
}

/// Does one thing with the key that is the first argument.
fn one(
    arguments: &[Bytes],
    action: Action,
    reply: impl Fn(&StepResult) -> Value + Send + Sync + 'static,
) -> Prepared {
    Ok(Plan::new(vec![(key(&arguments[1])?, action)], reply).into())
}

fn existed(before: &StepResult) -> Value {
    Value::Number(before.existed.into())
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub(crate) fn expire(arguments: &[Bytes], now_ms: u64) -> Prepared {
    let command = upper(&arguments[0]);
    let name = key(&arguments[1])?;
    let flags: Vec<String> = arguments[3..].iter().map(|flag| upper(flag)).collect();
    if let Some(other) = flags.iter().find(|flag| !FLAGS.contains(&flag.as_str())) {
        return Err(Value::error(format!("ERR Unsupported option {other:.64}")));
    }
    let [nx, xx, gt, lt] = FLAGS.map(|known| flags.iter().any(|flag| flag == known));
    if (nx && (xx || gt || lt)) || (gt && lt) {
        return Err(Value::error(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    let end = moment(&command, integer(&arguments[2])?, now_ms);
    let end = end.ok_or_else(|| invalid_time(&command.to_ascii_lowercase()))?;
    // Its time is over already if it was negative.
    let end = u64::try_from(end).unwrap_or(0);
    let action = if end > now_ms { Action::SetEnd(Some(Expiry(end))) } else { Action::Delete };
    let steps = vec![(name.clone(), action)];
    if flags.is_empty() {
        return Ok(Plan::new(steps, existed).into());
    }
    let then = move |held: &StepResult| {
        let holds = match held.expires_at {
            None => !xx && !gt,
            Some(Expiry(present)) => !nx && (!gt || end > present) && (!lt || end < present),
        };
        match held.existed && holds {
            true => Ok(Plan::new(steps.clone(), existed)),
            false => Err(Value::Number(0)),
        }
    };
    Ok(Plan::look(name, then).into())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub(crate) fn ttl(arguments: &[Bytes], now_ms: u64) -> Prepared {
    let command = upper(&arguments[0]);
    let is_moment = command.ends_with("TIME");
    let in_ms = command.starts_with('P');
    one(arguments, Action::Read, move |held| match held.expires_at {
        _ if !held.existed => Value::Number(-2),
        None => Value::Number(-1),
        Some(Expiry(end)) => {
            let ms = if is_moment { end } else { end.saturating_sub(now_ms) };
            let time = if in_ms { ms } else { ms.saturating_add(500) / 1000 };
            Value::Number(i64::try_from(time).unwrap_or(i64::MAX))
        }
    })
}

pub(crate) fn persist(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let name = key(&arguments[1])?;
    let steps = vec![(name.clone(), Action::SetEnd(None))];
    // A key without an end stays as it is, for those who watch it.
    let then = move |held: &StepResult| match held.expires_at {
        Some(_) => Ok(Plan::new(steps.clone(), |_| Value::Number(1))),
        None => Err(Value::Number(0)),
    };
    Ok(Plan::look(name, then).into())
}

pub(crate) fn type_of(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    one(arguments, Action::Read, |held| match (held.existed, held.is_set) {
        (false, _) => Value::Word("none"),
        (true, false) => Value::Word("string"),
        (true, true) => Value::Word("set"),
    })
}

/// `EXISTS`, `TOUCH`, `DEL` and `UNLINK`: how many keys have a value when their turn comes.
pub(crate) fn count(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let deletes = matches!(&*upper(&arguments[0]), "DEL" | "UNLINK");
    let action = if deletes { Action::Delete } else { Action::Read };
    let plan = |name: &Bytes| Ok(Plan::new(vec![(key(name)?, action.clone())], existed));
    let plans = arguments[1..].iter().map(plan).collect::<Result<_, Value>>()?;
    let join = |replies: Vec<Value>| {
        let number = |reply: &Value| if let Value::Number(number) = reply { *number } else { 0 };
        Value::Number(replies.iter().map(number).sum())
    };
    Ok(Job { plans, join })
}

/// The value of a key that is a string.
fn string(held: &StepResult) -> Value {
    match &held.former {
        None => Value::Nothing,
        Some(_) if held.is_set => Value::wrong_type(),
        Some(value) => Value::Text(value.clone()),
    }
}

pub(crate) fn get(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    one(arguments, Action::Read, string)
}

pub(crate) fn set(arguments: &[Bytes], now_ms: u64) -> Prepared {
    let name = key(&arguments[1])?;
    let value = arguments[2].clone();
    let mut expect = None;
    let mut life = None;
    let mut tells = false;
    let mut keeps_end = false;
    let mut options = arguments[3..].iter();
    while let Some(option) = options.next() {
        let option = upper(option);
        // One that is repeated counts as the last time.
        let is_other = life.as_ref().is_some_and(|(unit, _)| *unit != option);
        match &*option {
            "NX" if expect != Some(Expect::Present) => expect = Some(Expect::Absent),
            "XX" if expect != Some(Expect::Absent) => expect = Some(Expect::Present),
            "GET" => tells = true,
            "KEEPTTL" if life.is_none() => keeps_end = true,
            "EX" | "PX" | "EXAT" | "PXAT" if !keeps_end && !is_other => {
                let time = options.next().ok_or_else(Value::syntax_error)?;
                life = Some((option, time));
            }
            _ => return Err(Value::syntax_error()),
        }
    }
    let new_end = life.map(|(unit, time)| end("set", (&unit, time), now_ms)).transpose()?;
    let put = if keeps_end { Action::Replace(value) } else { Action::Put(value) };
    let mut steps: Steps = vec![(name.clone(), put)];
    steps.extend(new_end.map(|end| (name.clone(), end)));
    if tells {
        let then = move |held: &StepResult| {
            let former = string(held);
            let holds = expect.as_ref().is_none_or(|it| (*it == Expect::Present) == held.existed);
            match holds && !matches!(former, Value::Error(_)) {
                true => Ok(Plan::new(steps.clone(), move |_| former.clone())),
                false => Err(former),
            }
        };
        return Ok(Plan::look(name, then).into());
    }
    if let Some(expect) = expect {
        steps.insert(0, (name, Action::Check(expect)));
    }
    Ok(Plan::new(steps, |_| OK).into())
}

/// `SETEX` and `PSETEX`.
pub(crate) fn setex(arguments: &[Bytes], now_ms: u64) -> Prepared {
    let command = upper(&arguments[0]);
    let name = key(&arguments[1])?;
    let unit = if command.starts_with('P') { "PX" } else { "EX" };
    let end = end(&command.to_ascii_lowercase(), (unit, &arguments[2]), now_ms)?;
    let put = (name.clone(), Action::Put(arguments[3].clone()));
    Ok(Plan::new(vec![put, (name, end)], |_| OK).into())
}

pub(crate) fn getset(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    one(arguments, Action::GetAndSet(arguments[2].clone()), string)
}

pub(crate) fn getdel(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    get_and(arguments, Ok(Action::Delete))
}

pub(crate) fn getex(arguments: &[Bytes], now_ms: u64) -> Prepared {
    let option = arguments.get(2).map(|option| upper(option));
    let action = match (option.as_deref(), &arguments[2..]) {
        (None, _) => return get(arguments, now_ms),
        (Some("PERSIST"), [_]) => Ok(Action::SetEnd(None)),
        (Some(unit @ ("EX" | "PX" | "EXAT" | "PXAT")), [_, time]) => {
            end("getex", (unit, time), now_ms)
        }
        _ => return Err(Value::syntax_error()),
    };
    get_and(arguments, action)
}

/// Tells a string, and does something with its key; if that is refused, only where there is one.
fn get_and(arguments: &[Bytes], action: Result<Action, Value>) -> Prepared {
    let name = key(&arguments[1])?;
    let of_key = name.clone();
    let then = move |held: &StepResult| match string(held) {
        // As in `persist`.
        value if held.expires_at.is_none() && action == Ok(Action::SetEnd(None)) => Err(value),
        value @ Value::Text(_) => {
            let steps = vec![(of_key.clone(), action.clone()?)];
            Ok(Plan::new(steps, move |_| value.clone()))
        }
        other => Err(other),
    };
    Ok(Plan::look(name, then).into())
}

pub(crate) fn mget(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let reply = |held: &StepResult| if held.is_set { Value::Nothing } else { string(held) };
    let plan = |name: &Bytes| Ok(Plan::new(vec![(key(name)?, Action::Read)], reply));
    let plans = arguments[1..].iter().map(plan).collect::<Result<_, Value>>()?;
    Ok(Job { plans, join: Value::List })
}

pub(crate) fn mset(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let puts = puts("mset", &arguments[1..])?.into_iter();
    let plans = puts.map(|put| Plan::new(vec![put], |_| OK)).collect();
    Ok(Job { plans, join: |_| OK })
}

/// `SETNX` and `MSETNX`: all or, if one of the keys has a value, none.
pub(crate) fn setnx(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let puts = puts("msetnx", &arguments[1..])?;
    let checks = puts.iter().map(|(name, _)| (name.clone(), Action::Check(Expect::Absent)));
    let steps = checks.chain(puts.iter().cloned()).collect();
    let plan = Plan::new(steps, |_| Value::Number(1));
    Ok(Plan { otherwise: Value::Number(0), ..plan }.into())
}

fn puts(command: &str, pairs: &[Bytes]) -> Result<Steps, Value> {
    let (pairs, rest) = pairs.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(Value::wrong_number(command));
    }
    let put = |[name, value]: &[Bytes; 2]| Ok((key(name)?, Action::Put(value.clone())));
    pairs.iter().map(put).collect()
}

pub(crate) fn append(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let longer = Action::Append(arguments[2].clone());
    one(arguments, longer, |done| Value::Number(done.value_bytes as i64))
}

pub(crate) fn strlen(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    one(arguments, Action::Read, |held| match string(held) {
        Value::Text(value) => Value::Number(value.len() as i64),
        Value::Nothing => Value::Number(0),
        other => other,
    })
}

/// `GETRANGE` and `SUBSTR`.
pub(crate) fn getrange(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let first = integer(&arguments[2])?;
    let last = integer(&arguments[3])?;
    one(arguments, Action::Read, move |held| match string(held) {
        Value::Text(value) => Value::Text(part(&value, first, last)),
        Value::Nothing => Value::text(""),
        other => other,
    })
}

/// The bytes from one place to another, both included; places below 0 are counted from the end.
fn part(value: &Bytes, first: i64, last: i64) -> Bytes {
    let length = value.len() as i64;
    let place = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let begin = place(first);
    let end = place(last).min(length - 1) + 1;
    if (first < 0 && last < 0 && first > last) || begin >= end {
        return Bytes::new();
    }
    value.slice(begin as usize..end as usize)
}

/// `INCR`, `DECR`, `INCRBY` and `DECRBY`.
pub(crate) fn add(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let by = arguments.get(2).map_or(Ok(1), integer)?;
    let is_less = upper(&arguments[0]).starts_with("DECR");
    let by = if is_less { by.checked_neg() } else { Some(by) };
    let by = by.ok_or_else(|| Value::error("ERR decrement would overflow"))?;
    one(arguments, Action::Add(by), |done| Value::Number(done.count))
}

pub(crate) fn add_decimal(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let no_decimal = || Value::error("ERR value is not a valid float");
    let name = key(&arguments[1])?;
    let by = decimal(&arguments[2]).ok_or_else(no_decimal)?;
    let to = name.clone();
    let then = move |held: &StepResult| {
        let present = match string(held) {
            Value::Text(value) => decimal(&value).ok_or_else(no_decimal)?,
            Value::Nothing => 0,
            other => return Err(other),
        };
        let sum = present.checked_add(by);
        let sum = sum.ok_or_else(|| Value::error("ERR increment would produce Infinity"))?;
        let text = Bytes::from(decimal_text(sum));
        let steps = vec![(to.clone(), Action::Replace(text.clone()))];
        Ok(Plan::new(steps, move |_| Value::Text(text.clone())))
    };
    Ok(Plan::look(name, then).into())
}

/// Decimals that are kept, as many as Redis keeps.
const DECIMALS: i32 = 17;

/// A number such as `-1.5` or `3.0e2` in units of the last decimal. Binary fractions would make
/// something else of a tenth.
fn decimal(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    if !part.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let digits = format!("{whole}{part}").parse::<i128>().ok()?;
    let zeros = exponent.parse::<i32>().ok()?.checked_add(DECIMALS)?;
    let zeros = zeros.checked_sub(i32::try_from(part.len()).ok()?)?;
    match 10_i128.checked_pow(zeros.unsigned_abs()) {
        Some(factor) if zeros >= 0 => digits.checked_mul(factor),
        Some(factor) => Some(digits / factor),
        // What is so small is nothing.
        None => (zeros < 0 || digits == 0).then_some(0),
    }
}

fn decimal_text(number: i128) -> String {
    let one = 10_u128.pow(DECIMALS.unsigned_abs());
    let sign = if number < 0 { "-" } else { "" };
    let whole = number.unsigned_abs() / one;
    let part = number.unsigned_abs() % one;
    let text = format!("{sign}{whole}.{part:017}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// `SADD` and `SREM`.
pub(crate) fn update(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let elements = arguments[2..].iter().map(text).collect::<Result<BTreeSet<Bytes>, Value>>()?;
    let update = match upper(&arguments[0]) == "SADD" {
        true => SetUpdate { add: elements, ..SetUpdate::default() },
        false => SetUpdate { remove: elements, ..SetUpdate::default() },
    };
    one(arguments, Action::UpdateSet(update), |done| Value::Number(done.count))
}

/// Tells something of a set, by the array that it is kept as.
fn read_set(
    arguments: &[Bytes],
    reply: impl Fn(&Bytes) -> Value + Send + Sync + 'static,
) -> Prepared {
    one(arguments, Action::Read, move |held| match &held.former {
        Some(_) if !held.is_set => Value::wrong_type(),
        array => reply(&array.clone().unwrap_or_default()),
    })
}

pub(crate) fn members(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    read_set(arguments, |array| Value::Set(array.clone()))
}

pub(crate) fn size(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    read_set(arguments, |array| Value::Number(elements(array).len() as i64))
}

/// `SISMEMBER` and `SMISMEMBER`.
pub(crate) fn contains(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    let asked = arguments[2..].to_vec();
    let is_one = upper(&arguments[0]) == "SISMEMBER";
    read_set(arguments, move |array| {
        let elements: Vec<_> = elements(array).collect();
        let place = |asked: &Bytes| elements.binary_search_by(|it| it.as_bytes().cmp(asked));
        let mut replies = asked.iter().map(|it| Value::Number(place(it).is_ok().into()));
        match replies.next() {
            Some(reply) if is_one => reply,
            first => Value::List(first.into_iter().chain(replies).collect()),
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn decimals_are_added_as_people_write_them() {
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
            let [one, other] = [one, other].map(|it| decimal(it.as_bytes()).expect("a number"));
            assert_eq!(decimal_text(one + other), sum);
        }
        for other in ["", "-", "a", "1.2.3", "1e", "--1", "nan", "1e40", "1e99999999999", " 1"] {
            assert_eq!(decimal(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn parts_of_a_string_are_those_of_redis() {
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
            assert_eq!(part(&value, first, last), expected, "{first} to {last}");
        }
        assert_eq!(part(&Bytes::new(), 0, -1), "");
    }

    proptest! {
        #[test]
        fn no_number_panics(
            text: Vec<u8>,
            digits in "[-+]?[0-9]{0,40}[.]?[0-9]{0,40}(e-?[0-9]{1,4})?",
        ) {
            let _other = decimal(&text);
            if let Some(number) = decimal(digits.as_bytes()) {
                prop_assert_eq!(decimal(decimal_text(number).as_bytes()), Some(number));
            }
        }

        #[test]
        fn no_part_is_outside(value: Vec<u8>, first: i64, last: i64) {
            let value = Bytes::from(value);
            prop_assert!(part(&value, first, last).len() <= value.len());
        }
    }
}
