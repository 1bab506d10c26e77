//! The `bit` library: operations on 32-bit integers, with the interface of Lua BitOp.

use mlua::{Lua, Result, Table};

use crate::script::native::{Call, define};

type Operation = fn(i32, i32) -> i32;

/// Creates the library.
pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "tobit", |call| bits(call, 1))?;
    define(lua, &library, "bnot", |call| Ok(!bits(call, 1)?))?;
    define(lua, &library, "bswap", |call| Ok(bits(call, 1)?.swap_bytes()))?;
    define(lua, &library, "tohex", to_hex)?;

    let folds: [(_, Operation); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, operation) in folds {
        define(lua, &library, name, move |call| {
            (2..=call.arguments.len()).try_fold(bits(call, 1)?, |result, position| {
                Ok(operation(result, bits(call, position)?))
            })
        })?;
    }

    let shifts: [(_, Operation); 5] = [
        ("lshift", |bits, count| bits << count),
        ("rshift", |bits, count| (bits as u32 >> count) as i32),
        ("arshift", |bits, count| bits >> count),
        ("rol", |bits, count| bits.rotate_left(count as u32)),
        ("ror", |bits, count| bits.rotate_right(count as u32)),
    ];
    for (name, operation) in shifts {
        define(lua, &library, name, move |call| {
            Ok(operation(bits(call, 1)?, bits(call, 2)? & 31))
        })?;
    }
    Ok(library)
}

/// Returns an argument, rounded to an integer and reduced modulo 2^32. As in Lua BitOp, that holds
/// only up to 2^51, and a larger number yields other bits of its mantissa.
fn bits(call: &Call<'_>, position: usize) -> Result<i32> {
    // In a sum of this magnitude, the last bit of the mantissa has the value 1.
    const BIAS: f64 = (3_u64 << 51) as f64;
    Ok((call.number(position)? + BIAS).to_bits() as i32)
}

/// Formats the low digits of a number. A negative digit count selects upper case.
fn to_hex(call: &Call<'_>) -> Result<String> {
    let number = bits(call, 1)?;
    let digits = if call.value(2).is_nil() { 8 } else { bits(call, 2)? };
    let mut hex = if digits < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    Ok(hex.split_off(8 - digits.unsigned_abs().min(8) as usize))
}
