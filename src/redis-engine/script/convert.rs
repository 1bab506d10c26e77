//! Conversion between replies and Lua values, by the rules of the Redis scripting API.

use bytes::Bytes;
use mlua::{IntoLua, Lua, LuaString, Result, Table, Value};

use crate::command::CommandError;
use crate::reply::{RespValue, format_double};
use crate::script::budget::{self, Meter, Reservation, VALUE_UNITS};
use crate::script::native::{as_number, error_text};
use crate::wire::MAX_REPLY_DEPTH;

/// The maximum nesting of a script's reply. The reply to `EXEC` adds one more level.
const MAX_TABLE_DEPTH: usize = MAX_REPLY_DEPTH - 1;

/// The memory usage of one value in a reply, excluding its text. The size is doubled to allow for
/// the spare capacity of arrays.
const VALUE_MEMORY_BYTES: usize = 2 * size_of::<RespValue>();

/// Creates a table with one field, which is how Lua represents the reply types that it lacks.
pub(super) fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// Converts the reply to a command into the value that `redis.call` returns.
pub(super) struct ReplyToLua<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    is_resp3: bool,
}

impl<'a> ReplyToLua<'a> {
    pub(super) fn new(lua: &'a Lua, is_resp3: bool) -> ReplyToLua<'a> {
        ReplyToLua { lua, meter: Meter::new(lua), is_resp3 }
    }

    pub(super) fn convert(&mut self, reply: &RespValue) -> Result<Value> {
        let lua = self.lua;
        self.meter.charge(VALUE_UNITS)?;
        match reply {
            RespValue::Simple(text) => tagged(lua, "ok", &**text),
            RespValue::Error(error) => tagged(lua, "err", error.text.as_str()),
            RespValue::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
            RespValue::Integer(number) => Ok(Value::Number(*number as f64)),
            RespValue::Double(number) if self.is_resp3 => tagged(lua, "double", *number),
            RespValue::Double(number) => format_double(*number).into_lua(lua),
            RespValue::Boolean(flag) if self.is_resp3 => Ok(Value::Boolean(*flag)),
            RespValue::Boolean(flag) => Ok(Value::Integer((*flag).into())),
            RespValue::Null | RespValue::NullArray if self.is_resp3 => Ok(Value::Nil),
            RespValue::Null | RespValue::NullArray => Ok(Value::Boolean(false)),
            RespValue::Map(values) | RespValue::NestedMap(values) if self.is_resp3 => {
                let map = lua.create_table()?;
                for [key, value] in values.as_chunks().0 {
                    map.raw_set(self.convert(key)?, self.convert(value)?)?;
                }
                tagged(lua, "map", map)
            }
            RespValue::Set(values) if self.is_resp3 => {
                let set = lua.create_table()?;
                for member in values {
                    set.raw_set(self.convert(member)?, true)?;
                }
                tagged(lua, "set", set)
            }
            RespValue::Pairs(values) | RespValue::NestedMap(values)
                if reply.is_array_of_pairs(self.is_resp3) =>
            {
                let pairs = lua.create_table_with_capacity(values.len() / 2, 0)?;
                for pair in values.as_chunks::<2>().0 {
                    pairs.raw_push(self.array(pair)?)?;
                }
                Ok(Value::Table(pairs))
            }
            _ => self.array(reply.elements()),
        }
    }

    fn array(&mut self, values: &[RespValue]) -> Result<Value> {
        let array = self.lua.create_table_with_capacity(values.len(), 0)?;
        for (index, value) in values.iter().enumerate() {
            array.raw_seti(index + 1, self.convert(value)?)?;
        }
        Ok(Value::Table(array))
    }
}

/// Converts the value that a script returns into a reply. Metatables are ignored.
///
/// A small heap can describe a huge reply, because tables and strings can be shared. The size is
/// therefore checked, and the memory reserved, before each value is copied.
pub(super) struct LuaToReply<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    is_resp3: bool,
    size_bytes: usize,
    max_bytes: usize,
    reservation: Reservation<'a>,
}

impl<'a> LuaToReply<'a> {
    pub(super) fn new(lua: &'a Lua, is_resp3: bool, max_bytes: usize) -> Result<LuaToReply<'a>> {
        let reservation = Reservation::new(lua, 0)?;
        let meter = Meter::new(lua);
        Ok(LuaToReply { lua, meter, is_resp3, size_bytes: 0, max_bytes, reservation })
    }

    pub(super) fn convert(&mut self, value: &Value, depth: usize) -> Result<RespValue> {
        self.reservation.grow(VALUE_MEMORY_BYTES)?;
        self.count(RespValue::Null.size_bytes())?;
        Ok(match value {
            Value::String(text) => self.bulk(text)?,
            Value::Integer(number) => RespValue::Integer(*number),
            // Redis converts with a C cast, which yields the minimum for a number out of range.
            Value::Number(number) if number.abs() < i64::MAX as f64 => {
                RespValue::Integer(*number as i64)
            }
            Value::Number(_) => RespValue::Integer(i64::MIN),
            Value::Boolean(flag) if self.is_resp3 => RespValue::Boolean(*flag),
            Value::Boolean(true) => RespValue::Integer(1),
            Value::Table(_) if depth == MAX_TABLE_DEPTH => {
                self.error(b"ERR reached lua stack limit")?
            }
            Value::Table(table) => match self.tagged_scalar(table)? {
                Some(reply) => reply,
                None => self.collection(table, depth + 1)?,
            },
            _ => RespValue::Null,
        })
    }

    fn collection(&mut self, table: &Table, depth: usize) -> Result<RespValue> {
        let mut values = Vec::new();
        if let Value::Table(map) = table.raw_get("map")? {
            for entry in map.pairs::<Value, Value>() {
                let (key, value) = entry?;
                values.push(self.convert(&key, depth)?);
                values.push(self.convert(&value, depth)?);
            }
            return Ok(RespValue::Map(values));
        }
        if let Value::Table(set) = table.raw_get("set")? {
            for entry in set.pairs::<Value, Value>() {
                values.push(self.convert(&entry?.0, depth)?);
            }
            return Ok(RespValue::Set(values));
        }
        // An array ends at its first nil.
        for value in table.sequence_values::<Value>() {
            values.push(self.convert(&value?, depth)?);
        }
        Ok(RespValue::Array(values))
    }

    /// Converts a table that represents a single value. Big numbers and verbatim strings become
    /// bulk strings, as they do in RESP2.
    fn tagged_scalar(&mut self, table: &Table) -> Result<Option<RespValue>> {
        if let Value::String(text) = table.raw_get("err")? {
            return self.error(&text.as_bytes()).map(Some);
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return self.status(&text.as_bytes()).map(Some);
        }
        if let Some(number) = as_number(&table.raw_get("double")?) {
            return Ok(Some(RespValue::Double(number)));
        }
        let text = match table.raw_get("verbatim_string")? {
            Value::Table(verbatim) if verbatim.raw_get::<Value>("format")?.is_string() => {
                verbatim.raw_get("string")?
            }
            _ => table.raw_get("big_number")?,
        };
        let Value::String(text) = text else { return Ok(None) };
        self.bulk(&text).map(Some)
    }

    fn bulk(&mut self, text: &LuaString) -> Result<RespValue> {
        let text = text.as_bytes();
        self.count(text.len())?;
        Ok(RespValue::Bulk(Bytes::copy_from_slice(&text)))
    }

    fn error(&mut self, message: &[u8]) -> Result<RespValue> {
        let mut text = error_text(message);
        text.shrink_to_fit();
        self.count(text.len())?;
        Ok(RespValue::error(text))
    }

    /// Converts a status reply. Each invalid UTF-8 sequence becomes a three-byte replacement
    /// character.
    fn status(&mut self, bytes: &[u8]) -> Result<RespValue> {
        let parts = || {
            bytes.utf8_chunks().flat_map(|chunk| {
                [chunk.valid(), if chunk.invalid().is_empty() { "" } else { "\u{fffd}" }]
            })
        };
        let mut length = 0;
        for part in parts() {
            self.count(part.len())?;
            length += part.len();
        }
        let mut text = String::with_capacity(length);
        text.extend(parts());
        Ok(RespValue::Simple(text.into()))
    }

    /// Accounts for `bytes` more bytes of the reply.
    fn count(&mut self, bytes: usize) -> Result<()> {
        self.size_bytes += bytes;
        if self.size_bytes > self.max_bytes {
            let reason = CommandError::ReplyTooLarge { max_bytes: self.max_bytes };
            return Err(budget::abort(self.lua, reason));
        }
        self.reservation.grow(bytes)?;
        self.meter.charge(VALUE_UNITS + bytes)
    }
}
