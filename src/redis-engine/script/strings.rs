//! Replacements for the functions of Lua's `string` library that could exceed a script's limits.
//!
//! `gmatch`, and `gsub` with a function or table, are in `sandbox.lua` and build on [`search`].

use std::ops::Range;

use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use crate::script::budget::{Buffer, Meter, Reservation};
use crate::script::native::{Call, define};
use crate::script::pattern::{Capture, Matcher};

/// A pattern without these bytes is searched for as plain text.
const SPECIAL_BYTES: &[u8] = b"^$*+?.([%-";

/// Replaces functions in the `string` library, and adds those that `sandbox.lua` needs to `host`.
pub(super) fn install(lua: &Lua, string: &Table, host: &Table) -> Result<()> {
    define(lua, string, "find", find)?;
    define(lua, string, "match", match_pattern)?;
    define(lua, string, "rep", repeat)?;
    define(lua, host, "search", search)?;
    define(lua, host, "gsub", substitute)?;
    define(lua, host, "gmatch", |call| Ok((call.string(1)?, call.string(2)?)))
}

/// Converts the optional third argument, a position that may count from the end, to an offset.
fn start_offset(call: &Call<'_>, length: usize) -> Result<usize> {
    let position = call.optional_integer(3)?.unwrap_or(1);
    let offset = if position < 0 { position + length as i64 } else { position - 1 };
    Ok(offset.clamp(0, length as i64) as usize)
}

fn not_found() -> MultiValue {
    MultiValue::from_iter([Value::Nil])
}

fn find(call: &Call<'_>) -> Result<MultiValue> {
    let subject = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let from = start_offset(call, subject.len())?;
    if call.is_true(4) || !pattern.iter().any(|byte| SPECIAL_BYTES.contains(byte)) {
        return match find_text(call.lua, &subject, &pattern, from)? {
            Some(start) => (start + 1, start + pattern.len()).into_lua_multi(call.lua),
            None => Ok(not_found()),
        };
    }
    let mut matcher = Matcher::new(call.lua, &subject, &pattern, true);
    let Some(found) = matcher.find(from)? else { return Ok(not_found()) };
    let captures = capture_values(call, &subject, &matcher.captures)?;
    (found.start + 1, found.end, captures).into_lua_multi(call.lua)
}

fn find_text(lua: &Lua, subject: &[u8], text: &[u8], from: usize) -> Result<Option<usize>> {
    let Some(first_byte) = text.first() else { return Ok(Some(from)) };
    let mut meter = Meter::new(lua);
    meter.charge(subject.len() - from)?;
    for (offset, window) in subject[from..].windows(text.len()).enumerate() {
        if window[0] == *first_byte {
            meter.charge(text.len())?;
            if window == text {
                return Ok(Some(from + offset));
            }
        }
    }
    Ok(None)
}

fn match_pattern(call: &Call<'_>) -> Result<MultiValue> {
    let subject = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let mut matcher = Matcher::new(call.lua, &subject, &pattern, true);
    match matcher.find(start_offset(call, subject.len())?)? {
        Some(found) => captures_or_match(call, &subject, &matcher.captures, found),
        None => Ok(not_found()),
    }
}

/// Implements `search(subject, pattern, offset, allows_anchor)`. Returns the offsets of the start
/// and the end of the next match, followed by what `string.match` would return.
fn search(call: &Call<'_>) -> Result<MultiValue> {
    let subject = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let mut matcher = Matcher::new(call.lua, &subject, &pattern, call.is_true(4));
    let Some(found) = matcher.find(call.integer(3)? as usize)? else { return Ok(not_found()) };
    let captures = captures_or_match(call, &subject, &matcher.captures, found.clone())?;
    (found.start, found.end, captures).into_lua_multi(call.lua)
}

fn captures_or_match(
    call: &Call<'_>,
    subject: &[u8],
    captures: &[Capture],
    found: Range<usize>,
) -> Result<MultiValue> {
    match captures {
        [] => capture_values(call, subject, &[Capture::Text(found)]),
        captures => capture_values(call, subject, captures),
    }
}

fn capture_values(call: &Call<'_>, subject: &[u8], captures: &[Capture]) -> Result<MultiValue> {
    let value = |capture: &Capture| match capture {
        Capture::Text(range) => call.lua.create_string(&subject[range.clone()]).map(Value::String),
        Capture::Position(offset) => Ok(Value::Number((offset + 1) as f64)),
        Capture::Open(_) => Err(call.error("unfinished capture")),
    };
    captures.iter().map(value).collect()
}

/// Implements `string.gsub` with a string as the replacement.
fn substitute(call: &Call<'_>) -> Result<(LuaString, i64)> {
    let subject = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let template = call.string(3)?.as_bytes();
    let max_count = call.optional_integer(4)?.unwrap_or(i64::MAX);
    let mut matcher = Matcher::new(call.lua, &subject, &pattern, true);
    let mut output = Buffer::new(call.lua)?;
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < max_count
        && let Some(found) = matcher.find(from)?
    {
        count += 1;
        output.push(&subject[copied..found.start])?;
        let whole = Capture::Text(found.clone());
        let mut bytes = template.iter();
        while let Some(&byte) = bytes.next() {
            let capture = match (byte == b'%').then(|| bytes.next().copied().unwrap_or(0)) {
                Some(b'0') => Some(&whole),
                Some(b'1') if matcher.captures.is_empty() => Some(&whole),
                Some(digit @ b'1'..=b'9') => matcher.captures.get(usize::from(digit - b'1')),
                escaped => {
                    output.push(&[escaped.unwrap_or(byte)])?;
                    continue;
                }
            };
            match capture.ok_or_else(|| call.error("invalid capture index"))? {
                Capture::Text(range) => output.push(&subject[range.clone()])?,
                Capture::Position(offset) => output.push((offset + 1).to_string().as_bytes())?,
                Capture::Open(_) => return Err(call.error("unfinished capture")),
            }
        }
        copied = found.end;
        from = found.end + usize::from(found.is_empty());
        if matcher.is_anchored {
            break;
        }
    }
    output.push(&subject[copied..])?;
    Ok((output.finish()?, count))
}

fn repeat(call: &Call<'_>) -> Result<LuaString> {
    let text = call.string(1)?.as_bytes();
    let count = usize::try_from(call.integer(2)?).unwrap_or(0);
    let length = text.len().saturating_mul(count);
    let _copy = Reservation::within_script_limit(call.lua, length)?;
    let repeated = call.lua.create_string(text.repeat(count.min(length)))?;
    Meter::new(call.lua).charge(length)?;
    Ok(repeated)
}
