//! The numbers, booleans and byte strings of an exported line.

use anyhow::{anyhow, bail};
use bytes::Bytes;
use coterie_core::types::from_hex;
use serde::Deserialize;
use serde_json::{Number, Value};

/// The magnitude from which a floating-point number may be a rounded integer.
const MIN_INEXACT_FLOAT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// A time or a count, which may be written with a fraction of zero.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Number")]
pub(super) struct Unsigned(pub(super) u64);

impl TryFrom<Number> for Unsigned {
    type Error = anyhow::Error;

    fn try_from(number: Number) -> anyhow::Result<Unsigned> {
        let float = || number.as_f64().filter(|float| float.fract() == 0.0 && *float >= 0.0);
        let whole = number.as_u64().or_else(|| float().map(|float| float as u64));
        whole.map(Unsigned).ok_or_else(|| anyhow!("expected a whole number from 0, got {number}"))
    }
}

/// A boolean, which may be written as 0 or 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Flag(pub(super) bool);

impl TryFrom<Value> for Flag {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Flag, &'static str> {
        match (value.as_bool(), value.as_number().and_then(to_exact_integer)) {
            (Some(flag), _) => Ok(Flag(flag)),
            (None, Some(number @ 0..=1)) => Ok(Flag(number == 1)),
            _ => Err("expected true or false"),
        }
    }
}

/// Returns `number` as an integer, unless it has a fraction or may have been rounded.
pub(super) fn to_exact_integer(number: &Number) -> Option<i64> {
    let is_exact = |float: &f64| float.fract() == 0.0 && float.abs() < MIN_INEXACT_FLOAT;
    number.as_i64().or_else(|| number.as_f64().filter(is_exact).map(|float| float as i64))
}

/// Returns the bytes of the field `name`, which is given either as text or in hexadecimal.
pub(super) fn decode_bytes(
    name: &str,
    text: Option<String>,
    digits: Option<String>,
) -> anyhow::Result<Bytes> {
    match (text, digits) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(digits)) => from_hex(&digits).map(Bytes::from).ok_or_else(|| {
            anyhow!("`{name}_hex` is not hexadecimal; use two digits for each byte")
        }),
        (None, None) => bail!("missing field `{name}` or `{name}_hex`"),
        (Some(_), Some(_)) => {
            bail!("the row has both `{name}` and `{name}_hex`; keep only one of them");
        }
    }
}
