//! The `struct` library, which converts between Lua values and binary records.
//!
//! The sizes of the types are those of a 64-bit little-endian machine, on every platform.

use mlua::{Lua, LuaString, MultiValue, Result, Table, Value};

use crate::script::budget::{Buffer, Meter, VALUE_UNITS};
use crate::script::native::{Call, MAX_RESULTS, as_number, define};

/// The maximum size of an integer field.
const MAX_INTEGER_BYTES: usize = 32;

/// Creates the library.
pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "pack", pack)?;
    define(lua, &library, "unpack", unpack)?;
    define(lua, &library, "size", size)?;
    Ok(library)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldKind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of fixed length. A length of 0 means that the data determines it.
    Characters,
    /// A string that ends with a zero byte.
    Terminated,
}

struct Field {
    kind: FieldKind,
    size: usize,
    /// The number of bytes before the field that align it.
    padding: usize,
}

/// Reads the fields of a format string.
struct Format<'a> {
    call: &'a Call<'a>,
    meter: Meter<'a>,
    options: &'a [u8],
    is_big_endian: bool,
    max_alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Call<'a>, options: &'a [u8]) -> Format<'a> {
        let meter = Meter::new(call.lua);
        Format { call, meter, options, is_big_endian: false, max_alignment: 1 }
    }

    /// Returns the next field, given that the previous one ends at `offset`.
    fn next_field(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&option) = self.options.split_off_first() {
            self.meter.charge(4)?;
            let integer =
                if option.is_ascii_lowercase() { FieldKind::Signed } else { FieldKind::Unsigned };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.integer_size()?),
                b'f' => (FieldKind::Float, 4),
                b'd' => (FieldKind::Float, 8),
                b'x' => (FieldKind::Padding, 1),
                b'c' => (FieldKind::Characters, self.count()?.unwrap_or(1)),
                b's' => (FieldKind::Terminated, 0),
                _ => {
                    self.apply_setting(option)?;
                    continue;
                }
            };
            let alignment = if kind == FieldKind::Characters { 1 } else { size.max(1) };
            let mask = alignment.min(self.max_alignment) - 1;
            return Ok(Some(Field { kind, size, padding: (mask + 1 - (offset & mask)) & mask }));
        }
        Ok(None)
    }

    fn apply_setting(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => {
                let alignment = self.count()?.unwrap_or(8);
                if !alignment.is_power_of_two() {
                    return Err(self
                        .call
                        .error(format!("alignment {alignment} is not a power of 2")));
                }
                self.max_alignment = alignment;
            }
            _ => {
                let problem = format!("invalid format option '{}'", option.escape_ascii());
                return Err(self.call.bad_argument(1, problem));
            }
        }
        Ok(())
    }

    fn integer_size(&mut self) -> Result<usize> {
        let size = self.count()?.unwrap_or(4);
        if size > MAX_INTEGER_BYTES {
            let problem =
                format!("integral size {size} is larger than limit of {MAX_INTEGER_BYTES}");
            return Err(self.call.error(problem));
        }
        Ok(size)
    }

    /// Reads the number that may follow an option.
    fn count(&mut self) -> Result<Option<usize>> {
        let length = self.options.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = self.options.split_at(length);
        self.options = rest;
        if digits.is_empty() {
            return Ok(None);
        }
        match String::from_utf8_lossy(digits).parse::<i32>() {
            Ok(count) => Ok(Some(count as usize)),
            Err(_) => Err(self.call.error("integral size overflow")),
        }
    }

    /// Converts between little-endian bytes and the selected byte order.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    let options = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &options);
    let mut output = Buffer::new(call.lua)?;
    let mut position = 1;
    while let Some(Field { kind, size, padding }) = format.next_field(output.len())? {
        output.push(&[0; MAX_INTEGER_BYTES][..padding])?;
        position += usize::from(kind != FieldKind::Padding);
        match kind {
            FieldKind::Padding => output.push(&[0])?,
            FieldKind::Signed | FieldKind::Unsigned | FieldKind::Float => {
                let mut bytes = [0; MAX_INTEGER_BYTES];
                bytes[..8]
                    .copy_from_slice(&to_bits(call.number(position)?, kind, size).to_le_bytes());
                format.reorder(&mut bytes[..size]);
                output.push(&bytes[..size])?;
            }
            FieldKind::Characters | FieldKind::Terminated => {
                let text = call.string(position)?.as_bytes();
                let field = text.get(..if size == 0 { text.len() } else { size });
                output
                    .push(field.ok_or_else(|| call.bad_argument(position, "string too short"))?)?;
                if kind == FieldKind::Terminated {
                    output.push(&[0])?;
                }
            }
        }
    }
    output.finish()
}

fn to_bits(number: f64, kind: FieldKind, size: usize) -> u64 {
    match kind {
        FieldKind::Float if size == 4 => (number as f32).to_bits().into(),
        FieldKind::Float => number.to_bits(),
        _ if number < 0.0 => number as i64 as u64,
        _ => number as u64,
    }
}

fn from_bits(bits: u64, kind: FieldKind, size: usize) -> f64 {
    match kind {
        FieldKind::Float if size == 4 => f32::from_bits(bits as u32).into(),
        FieldKind::Float => f64::from_bits(bits),
        FieldKind::Signed => {
            let unused_bits = 64 - 8 * size.clamp(1, 8);
            ((bits << unused_bits) as i64 >> unused_bits) as f64
        }
        _ => bits as f64,
    }
}

/// Returns the values of the fields, followed by the position after the last field.
fn unpack(call: &Call<'_>) -> Result<MultiValue> {
    let options = call.string(1)?.as_bytes();
    let data = call.string(2)?.as_bytes();
    let position = call.optional_integer(3)?.unwrap_or(1);
    let mut offset = usize::try_from(position.saturating_sub(1))
        .map_err(|_| call.bad_argument(3, "offset must be 1 or greater"))?;
    let too_short = || call.bad_argument(2, "data string too short");
    let mut format = Format::new(call, &options);
    let mut values = MultiValue::new();
    while let Some(Field { kind, size, padding }) = format.next_field(offset)? {
        if values.len() == MAX_RESULTS {
            return Err(call.error("too many results to unpack"));
        }
        offset += padding;
        let rest = data.get(offset..).ok_or_else(too_short)?;
        let length = match kind {
            FieldKind::Characters if size == 0 => {
                let length = values.pop_back().as_ref().and_then(as_number);
                length.ok_or_else(|| call.error("format 'c0' needs a previous size"))? as i64
                    as usize
            }
            FieldKind::Terminated => {
                let length = rest.iter().position(|&byte| byte == 0);
                length.ok_or_else(|| call.error("unfinished string in data"))?
            }
            _ => size,
        };
        let field = rest.get(..length).ok_or_else(too_short)?;
        offset += length + usize::from(kind == FieldKind::Terminated);
        match kind {
            FieldKind::Padding => {}
            FieldKind::Characters | FieldKind::Terminated => {
                format.meter.charge(VALUE_UNITS)?;
                values.push_back(Value::String(call.lua.create_string(field)?));
            }
            FieldKind::Signed | FieldKind::Unsigned | FieldKind::Float => {
                let mut bytes = field.to_vec();
                format.reorder(&mut bytes);
                let bits = bytes.iter().rev().fold(0, |bits, &byte| bits << 8 | u64::from(byte));
                values.push_back(Value::Number(from_bits(bits, kind, size)));
            }
        }
    }
    values.push_back(Value::Number((offset + 1) as f64));
    Ok(values)
}

fn size(call: &Call<'_>) -> Result<usize> {
    let options = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &options);
    let mut total = 0;
    while let Some(Field { kind, size, padding }) = format.next_field(total)? {
        if size == 0 && matches!(kind, FieldKind::Characters | FieldKind::Terminated) {
            return Err(call.bad_argument(1, "options 'c0' - 's' have undefined sizes"));
        }
        total += padding + size;
    }
    Ok(total)
}
