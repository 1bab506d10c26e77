//! Conversion of arguments to keys, values and numbers.

use bytes::Bytes;
use coterie_core::types::Key;

use crate::command::{Argument, CommandError, CommandResult};

/// Converts an argument to a key.
pub fn to_key(argument: &Argument) -> Key {
    Key(argument.clone())
}

/// Converts an argument to a value that can be stored or returned. A long argument is not copied.
pub fn to_value(argument: &Argument) -> Bytes {
    Bytes::from_owner(argument.clone())
}

/// Converts the start of an argument to upper case, for matching keywords and for error messages.
pub fn to_upper(argument: &[u8]) -> String {
    const MAX_KEYWORD_BYTES: usize = 64;
    String::from_utf8_lossy(&argument[..argument.len().min(MAX_KEYWORD_BYTES)]).to_ascii_uppercase()
}

/// Parses an integer in canonical form, without leading zeros or a plus sign.
///
/// # Errors
/// Fails if `text` is anything else.
pub fn parse_integer(text: &[u8]) -> CommandResult<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.filter(|_| is_canonical).ok_or(CommandError::NotAnInteger)
}

/// Parses a floating-point number, including `inf` and `-inf`.
///
/// # Errors
/// Fails if `text` is not a number, is NaN, or is too large or too small for an `f64`.
pub fn parse_double(text: &[u8]) -> CommandResult<f64> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    let has_digits = text.iter().any(u8::is_ascii_digit);
    let mut mantissa = text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    let is_nonzero = mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    let is_out_of_range =
        |number: f64| number.is_infinite() && has_digits || number == 0.0 && is_nonzero;
    let number = number.filter(|number| !number.is_nan() && !is_out_of_range(*number));
    number.ok_or(CommandError::NotAFloat)
}

/// Parses the end of a score range, or a weight of `SORT`. Redis accepts more there than in other
/// numbers: leading whitespace, an empty string for 0, and an overflow for infinity.
pub fn parse_lenient_double(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let number = str::from_utf8(text.trim_ascii_start()).ok()?.parse::<f64>().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Parses the timeout of a blocking command, in seconds, and returns it in milliseconds. A timeout
/// of 0 yields `None`, which means no timeout.
///
/// # Errors
/// Fails if `text` is not a number, is negative or is too large.
pub fn parse_timeout_ms(text: &[u8]) -> CommandResult<Option<u64>> {
    let seconds = parse_double(text)
        .map_err(|_| CommandError::invalid("timeout is not a float or out of range"))?;
    if seconds < 0.0 {
        return Err(CommandError::invalid("timeout is negative"));
    }
    let timeout_ms = (seconds * 1000.0).ceil();
    if timeout_ms >= i64::MAX as f64 {
        return Err(CommandError::invalid("timeout is out of range"));
    }
    Ok((timeout_ms > 0.0).then_some(timeout_ms as u64))
}

/// Returns the bytes from `first` to `last` inclusive. Negative offsets count from the end.
pub fn substring(value: &Bytes, first: i64, last: i64) -> Bytes {
    let length = value.len() as i64;
    let offset = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let start = offset(first);
    let end = offset(last).min(length - 1) + 1;
    if (first < 0 && last < 0 && first > last) || start >= end {
        return Bytes::new();
    }
    // A slice would keep the whole value in memory, but only its length counts against limits.
    Bytes::copy_from_slice(&value[start as usize..end as usize])
}

/// The number of decimal places that `INCRBYFLOAT` keeps, the same as in Redis.
const DECIMAL_PLACES: i32 = 17;

/// Adds two numbers in decimal text, as `INCRBYFLOAT` and `HINCRBYFLOAT` do.
///
/// Redis adds 80-bit floats and rounds the sum, so that 0.1 + 0.2 is 0.3. Fixed-point arithmetic
/// gives the same result. Only numbers that are too large for it are added as `f64`.
///
/// # Errors
/// Fails if either is not a number, or if the sum is not finite.
pub fn add_decimals(left: &[u8], right: &[u8]) -> CommandResult<String> {
    let approximate_sum = parse_double(left)? + parse_double(right)?;
    if !approximate_sum.is_finite() {
        return Err(CommandError::invalid("increment would produce NaN or Infinity"));
    }
    let exact_sum = || parse_decimal(left)?.checked_add(parse_decimal(right)?);
    Ok(exact_sum().map_or_else(|| approximate_sum.to_string(), format_decimal))
}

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
