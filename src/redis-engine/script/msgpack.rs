//! The `cmsgpack` library, which converts between Lua values and MessagePack.
//!
//! As in Redis, the binary and extension types are not supported.

use std::fmt::Debug;
use std::io::Cursor;

use mlua::{Lua, LuaString, MultiValue, Result, Table, Value};
use rmp::Marker;
use rmp::encode::{
    write_array_len, write_bool, write_f32, write_f64, write_map_len, write_nil, write_sint,
    write_str_len,
};

use crate::script::budget::{Buffer, Meter, VALUE_UNITS};
use crate::script::native::{Call, MAX_RESULTS, define};

/// Tables below this depth are encoded as nil, as in Redis. This also ends cycles.
const MAX_ENCODE_DEPTH: usize = 16;

/// The maximum nesting of the input, which bounds the recursion of the decoder.
const MAX_DECODE_DEPTH: usize = 200;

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
        Value::Boolean(flag) => push_head(output, |head| write_bool(head, *flag)),
        Value::Integer(number) => push_head(output, |head| write_sint(head, *number)),
        Value::Number(number) if *number == 0.0 => push_head(output, |head| write_sint(head, 0)),
        Value::Number(number) if f64::from(*number as f32) == *number => {
            push_head(output, |head| write_f32(head, *number as f32))
        }
        Value::Number(number) => push_head(output, |head| write_f64(head, *number)),
        Value::String(text) => {
            let text = text.as_bytes();
            push_head(output, |head| write_str_len(head, text.len() as u32))?;
            output.push(&text)
        }
        Value::Table(table) if depth < MAX_ENCODE_DEPTH => encode_table(output, table, depth + 1),
        _ => push_head(output, write_nil),
    }
}

/// Appends the marker and the number or length that `write` encodes.
fn push_head<T, E: Debug>(
    output: &mut Buffer<'_>,
    write: impl FnOnce(&mut Cursor<[u8; 9]>) -> std::result::Result<T, E>,
) -> Result<()> {
    let mut head = Cursor::new([0; 9]);
    write(&mut head).expect("invariant: a marker and a number fit in 9 bytes");
    output.push(&head.get_ref()[..head.position() as usize])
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
    if max_index == count {
        push_head(output, |head| write_array_len(head, count as u32))?;
        return (1..=count).try_for_each(|index| encode(output, &table.raw_get(index)?, depth));
    }
    push_head(output, |head| write_map_len(head, count as u32))?;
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
        let marker = Marker::from_u8(self.unsigned(1)? as u8);
        let length = match marker {
            Marker::FixStr(length) | Marker::FixArray(length) | Marker::FixMap(length) => {
                u64::from(length)
            }
            Marker::Str8 => self.unsigned(1)?,
            Marker::Str16 | Marker::Array16 | Marker::Map16 => self.unsigned(2)?,
            Marker::Str32 | Marker::Array32 | Marker::Map32 => self.unsigned(4)?,
            _ => return self.scalar(marker),
        };
        if matches!(marker, Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32) {
            return self.call.lua.create_string(self.take(length as usize)?).map(Value::String);
        }
        // The table grows with the elements that are present, whatever the length says.
        let table = self.call.lua.create_table()?;
        let is_map = matches!(marker, Marker::FixMap(_) | Marker::Map16 | Marker::Map32);
        for index in 1..=length {
            let key = if is_map { self.value(depth + 1)? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn scalar(&mut self, marker: Marker) -> Result<Value> {
        Ok(Value::Number(match marker {
            Marker::Null => return Ok(Value::Nil),
            Marker::False | Marker::True => return Ok(Value::Boolean(marker == Marker::True)),
            Marker::FixPos(number) => number.into(),
            Marker::FixNeg(number) => number.into(),
            Marker::F32 => f32::from_bits(self.unsigned(4)? as u32).into(),
            Marker::F64 => f64::from_bits(self.unsigned(8)?),
            Marker::U8 => self.unsigned(1)? as f64,
            Marker::U16 => self.unsigned(2)? as f64,
            Marker::U32 => self.unsigned(4)? as f64,
            Marker::U64 => self.unsigned(8)? as f64,
            Marker::I8 => (self.unsigned(1)? as i8).into(),
            Marker::I16 => (self.unsigned(2)? as i16).into(),
            Marker::I32 => (self.unsigned(4)? as i32).into(),
            Marker::I64 => self.unsigned(8)? as i64 as f64,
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
