//! The `cmsgpack` library, which converts between Lua values and MessagePack.
//!
//! As in Redis, the binary and extension types are not supported.

use mlua::{Lua, LuaString, MultiValue, Result, Table, Value};

use crate::script::budget::{Buffer, Meter, VALUE_UNITS};
use crate::script::native::{Call, MAX_RESULTS, define};

/// Tables below this depth are encoded as nil, as in Redis. This also ends cycles.
const MAX_ENCODE_DEPTH: usize = 16;

/// The maximum nesting of the input, which bounds the recursion of the decoder.
const MAX_DECODE_DEPTH: usize = 200;

const NIL: u8 = 0xc0;

/// Creates the library.
pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "pack", pack)?;
    define(lua, &library, "unpack", |call| unpack(call, 0, 0))?;
    define(lua, &library, "unpack_one", |call| {
        unpack(call, 1, call.optional_integer(2)?.unwrap_or(0))
    })?;
    define(lua, &library, "unpack_limit", |call| {
        unpack(call, call.integer(2)?, call.optional_integer(3)?.unwrap_or(0))
    })?;
    Ok(library)
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    if call.arguments.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut output = Buffer::new(call.lua)?;
    for value in &call.arguments {
        encode(&mut output, value, 0)?;
    }
    output.finish()
}

fn encode(output: &mut Buffer<'_>, value: &Value, depth: usize) -> Result<()> {
    output.meter.charge(VALUE_UNITS)?;
    match value {
        Value::Boolean(flag) => output.push(&[0xc2 + u8::from(*flag)]),
        Value::Integer(number) => encode_integer(output, *number),
        Value::Number(number) if *number == 0.0 => encode_integer(output, 0),
        Value::Number(number) if f64::from(*number as f32) == *number => {
            encode_tagged(output, 0xca, (*number as f32).to_bits().into(), 4)
        }
        Value::Number(number) => encode_tagged(output, 0xcb, number.to_bits(), 8),
        Value::String(text) => {
            let text = text.as_bytes();
            match text.len() as u64 {
                length @ ..32 => output.push(&[0xa0 | length as u8])?,
                length @ ..0x100 => encode_tagged(output, 0xd9, length, 1)?,
                length @ ..0x1_0000 => encode_tagged(output, 0xda, length, 2)?,
                length => encode_tagged(output, 0xdb, length, 4)?,
            }
            output.push(&text)
        }
        Value::Table(table) if depth < MAX_ENCODE_DEPTH => encode_table(output, table, depth + 1),
        _ => output.push(&[NIL]),
    }
}

/// Writes `tag`, followed by the low `size` bytes of `bits`.
fn encode_tagged(output: &mut Buffer<'_>, tag: u8, bits: u64, size: usize) -> Result<()> {
    output.push(&[tag])?;
    output.push(&bits.to_be_bytes()[8 - size..])
}

fn encode_integer(output: &mut Buffer<'_>, number: i64) -> Result<()> {
    let (tag, size) = match number {
        -32..0x80 => return output.push(&[number as u8]),
        0x80..0x100 => (0xcc, 1),
        0x100..0x1_0000 => (0xcd, 2),
        0x1_0000..0x1_0000_0000 => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    encode_tagged(output, tag, number as u64, size)
}

/// Encodes a table as an array if its keys are exactly 1 to n, and otherwise as a map.
fn encode_table(output: &mut Buffer<'_>, table: &Table, depth: usize) -> Result<()> {
    output.meter.charge(VALUE_UNITS)?;
    let mut count = 0;
    let mut max_index = 0;
    table.for_each(|key: Value, _: Value| {
        count += 1;
        max_index = max_index.max(match key {
            Value::Integer(index @ 1..) => index as u64,
            _ => u64::MAX,
        });
        output.meter.charge(VALUE_UNITS)
    })?;
    let is_array = max_index == count;
    let (short_tag, long_tag) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
    match count {
        ..16 => output.push(&[short_tag | count as u8])?,
        16..0x1_0000 => encode_tagged(output, long_tag, count, 2)?,
        _ => encode_tagged(output, long_tag + 1, count, 4)?,
    }
    if is_array {
        return (1..=count).try_for_each(|index| encode(output, &table.raw_get(index)?, depth));
    }
    table.for_each(|key: Value, value: Value| {
        encode(output, &key, depth)?;
        encode(output, &value, depth)
    })
}

/// Decodes at most `limit` values, starting at `offset`, and returns them after the offset of the
/// next value, which is -1 at the end. If both are 0, returns all values and no offset.
fn unpack(call: &Call<'_>, limit: i64, offset: i64) -> Result<MultiValue> {
    let input = call.string(1)?.as_bytes();
    if limit < 0 || offset < 0 {
        let problem =
            format!("Invalid request to unpack with offset of {offset} and limit of {limit}.");
        return Err(call.error(problem));
    }
    let rest = input.get(offset as usize..).ok_or_else(|| {
        call.error(format!("Start offset {offset} greater than input length {}.", input.len()))
    })?;
    let decodes_all = limit == 0 && offset == 0;
    let mut decoder = Decoder { call, meter: Meter::new(call.lua), rest };
    let mut values = MultiValue::new();
    while !decoder.rest.is_empty() && (decodes_all || (values.len() as i64) < limit) {
        if values.len() == MAX_RESULTS {
            return Err(
                call.error("too many return values at once; use unpack_one or unpack_limit")
            );
        }
        values.push_back(decoder.value(0)?);
    }
    if !decodes_all {
        let next_offset = (input.len() - decoder.rest.len()) as f64;
        values.push_front(Value::Number(if decoder.rest.is_empty() { -1.0 } else { next_offset }));
    }
    Ok(values)
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    meter: Meter<'a>,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        if depth > MAX_DECODE_DEPTH {
            return Err(self.call.error("Found too many nested data structures in input."));
        }
        self.meter.charge(VALUE_UNITS)?;
        let tag = self.unsigned(1)? as u8;
        let length = match tag {
            0x80..=0x9f => u64::from(tag & 0x0f),
            0xa0..=0xbf => u64::from(tag & 0x1f),
            0xd9 => self.unsigned(1)?,
            0xda | 0xdc | 0xde => self.unsigned(2)?,
            0xdb | 0xdd | 0xdf => self.unsigned(4)?,
            _ => return self.scalar(tag),
        };
        if matches!(tag, 0xa0..=0xbf | 0xd9..=0xdb) {
            return self.call.lua.create_string(self.take(length as usize)?).map(Value::String);
        }
        // The table grows with the elements that are present, whatever the length says.
        let table = self.call.lua.create_table()?;
        let is_map = matches!(tag, 0x80..=0x8f | 0xde | 0xdf);
        for index in 1..=length {
            let key = if is_map { self.value(depth + 1)? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn scalar(&mut self, tag: u8) -> Result<Value> {
        Ok(Value::Number(match tag {
            NIL => return Ok(Value::Nil),
            0xc2 | 0xc3 => return Ok(Value::Boolean(tag == 0xc3)),
            0x00..=0x7f | 0xe0..=0xff => (tag as i8).into(),
            0xca => f32::from_bits(self.unsigned(4)? as u32).into(),
            0xcb => f64::from_bits(self.unsigned(8)?),
            0xcc..=0xcf => self.unsigned(1 << (tag - 0xcc))? as f64,
            0xd0 => (self.unsigned(1)? as i8).into(),
            0xd1 => (self.unsigned(2)? as i16).into(),
            0xd2 => (self.unsigned(4)? as i32).into(),
            0xd3 => self.unsigned(8)? as i64 as f64,
            _ => return Err(self.call.error("Bad data format in input.")),
        }))
    }

    fn unsigned(&mut self, size: usize) -> Result<u64> {
        Ok(self.take(size)?.iter().fold(0, |bits, &byte| bits << 8 | u64::from(byte)))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..length).ok_or_else(|| self.call.error("Missing bytes in input."))
    }
}
