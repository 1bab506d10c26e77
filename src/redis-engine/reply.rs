//! Replies, and their encoding in RESP2 and RESP3.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::Write;

use bytes::Bytes;

/// A RESP value.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum RespValue {
    /// A simple string, such as `OK`.
    Simple(Cow<'static, str>),
    /// A binary-safe string.
    Bulk(Bytes),
    /// An integer.
    Integer(i64),
    /// A floating-point number. RESP2 encodes it as a bulk string.
    Double(f64),
    /// A boolean. RESP2 encodes it as 1 or 0.
    Boolean(bool),
    /// The null bulk string.
    #[default]
    Null,
    /// The null array, which only RESP2 distinguishes from the null bulk string.
    NullArray,
    /// An array.
    Array(Vec<RespValue>),
    /// A set. RESP2 encodes it as an array.
    Set(Vec<RespValue>),
    /// A map, stored as alternating keys and values. RESP2 encodes it as an array.
    Map(Vec<RespValue>),
    /// Like [`Map`](Self::Map), but RESP2 encodes it as an array of two-element arrays.
    NestedMap(Vec<RespValue>),
    /// Pairs, such as members and their scores, stored as alternating values. RESP3 encodes them as
    /// an array of two-element arrays, and RESP2 as one flat array.
    Pairs(Vec<RespValue>),
    /// An out-of-band message. RESP2 encodes it as an array.
    Push(Vec<RespValue>),
    /// An error.
    Error(ErrorReply),
}

/// The contents of an error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorReply {
    /// The message. Its first word is the error prefix, such as `ERR`.
    pub text: String,
    /// Set only by the node that serves the client, and never encoded, so a script cannot imitate
    /// it. It is boxed to keep [`RespValue`] small.
    pub cause: Option<Box<ErrorCause>>,
}

/// The meaning of an error, which does not depend on its wording.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCause {
    /// The Coterie error code.
    pub code: &'static str,
    /// What the command has changed.
    pub effect: ErrorEffect,
}

/// What a failed command has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorEffect {
    /// The command changed nothing.
    None,
    /// The command changed only some of its keys.
    Partial,
    /// The command may have taken effect, or may still do so.
    Unknown,
}

/// A reply or an intermediate result, or the error reply to send instead.
pub type RespResult<T = RespValue> = Result<T, RespValue>;

/// The reply `OK`.
pub const OK: RespValue = RespValue::simple("OK");

impl RespValue {
    /// Creates a simple string.
    pub const fn simple(text: &'static str) -> RespValue {
        RespValue::Simple(Cow::Borrowed(text))
    }

    /// Creates an error. `text` starts with the error prefix.
    pub fn error(text: impl Into<String>) -> RespValue {
        RespValue::Error(ErrorReply { text: text.into(), cause: None })
    }

    /// Creates an error with a known cause. `text` starts with the error prefix.
    pub fn error_with_cause(text: impl Into<String>, cause: ErrorCause) -> RespValue {
        RespValue::Error(ErrorReply { text: text.into(), cause: Some(Box::new(cause)) })
    }

    /// Creates a bulk string.
    pub fn bulk(bytes: impl Into<Bytes>) -> RespValue {
        RespValue::Bulk(bytes.into())
    }

    /// Creates a bulk string, or null if there are no bytes.
    pub fn bulk_or_null(bytes: Option<Bytes>) -> RespValue {
        bytes.map_or(RespValue::Null, RespValue::Bulk)
    }

    /// Creates an array of bulk strings.
    pub fn bulks(items: impl IntoIterator<Item = impl Into<Bytes>>) -> RespValue {
        RespValue::Array(items.into_iter().map(RespValue::bulk).collect())
    }

    /// Creates an integer from a length or a count.
    pub fn count(count: impl TryInto<i64>) -> RespValue {
        RespValue::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Creates a map from name-value pairs.
    pub fn map(pairs: impl IntoIterator<Item = (&'static str, RespValue)>) -> RespValue {
        RespValue::Map(
            pairs.into_iter().flat_map(|(name, value)| [RespValue::bulk(name), value]).collect(),
        )
    }

    /// Returns the message if this is an error.
    pub fn error_text(&self) -> Option<&str> {
        match self {
            RespValue::Error(ErrorReply { text, .. }) => Some(text),
            _ => None,
        }
    }

    /// Returns the elements of an array or another aggregate. A scalar has none.
    pub(crate) fn elements(&self) -> &[RespValue] {
        match self {
            RespValue::Array(values)
            | RespValue::Set(values)
            | RespValue::Map(values)
            | RespValue::NestedMap(values)
            | RespValue::Pairs(values)
            | RespValue::Push(values) => values,
            _ => &[],
        }
    }

    /// Returns an upper estimate of the size of the encoded value.
    pub fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 12;
        OVERHEAD_BYTES
            + match self {
                RespValue::Simple(text) => text.len(),
                RespValue::Error(ErrorReply { text, .. }) => text.len(),
                RespValue::Bulk(bytes) => bytes.len(),
                _ => self.elements().iter().map(RespValue::size_bytes).sum(),
            }
    }

    /// Returns the estimated memory usage of the value, in bytes.
    pub fn memory_bytes(&self) -> usize {
        /// The overhead of one allocation: allocator metadata and the buffer's reference count.
        const ALLOCATION_BYTES: usize = 32;
        size_of::<RespValue>()
            + match self {
                RespValue::Simple(Cow::Owned(text)) | RespValue::Error(ErrorReply { text, .. }) => {
                    ALLOCATION_BYTES + text.len()
                }
                RespValue::Bulk(bytes) => ALLOCATION_BYTES + bytes.len(),
                _ => self.elements().iter().map(RespValue::memory_bytes).sum(),
            }
    }

    /// Returns whether the value is encoded as an array of two-element arrays.
    pub(crate) fn is_array_of_pairs(&self, is_resp3: bool) -> bool {
        matches!((self, is_resp3), (RespValue::Pairs(_), true) | (RespValue::NestedMap(_), false))
    }

    /// Like [`write`](Self::write), but does not copy the payload of a push, which is its last
    /// element, if that is a bulk string above `max_copied_bytes`. Instead, stops before the payload
    /// and returns it. The caller must send it after `out`, followed by CRLF.
    pub fn write_until_large_payload(
        &self,
        is_resp3: bool,
        max_copied_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Option<Bytes> {
        if let RespValue::Push(values) = self
            && let [leading @ .., RespValue::Bulk(payload)] = &values[..]
            && payload.len() > max_copied_bytes
        {
            write_line(if is_resp3 { '>' } else { '*' }, values.len(), out);
            leading.iter().for_each(|value| value.write(is_resp3, out));
            write_line('$', payload.len(), out);
            return Some(payload.clone());
        }
        self.write(is_resp3, out);
        None
    }

    /// Appends the encoded value to `out`, in RESP3 if `is_resp3` is true and in RESP2 otherwise.
    pub fn write(&self, is_resp3: bool, out: &mut Vec<u8>) {
        match self {
            // A line break in the text would terminate the reply early.
            RespValue::Simple(text) if text.contains(['\r', '\n']) => {
                write_line('+', text.replace(['\r', '\n'], " "), out);
            }
            RespValue::Simple(text) => write_line('+', text, out),
            RespValue::Error(ErrorReply { text, .. }) => {
                write_line('-', text.replace(char::is_control, " "), out)
            }
            RespValue::Integer(number) => write_line(':', number, out),
            RespValue::Bulk(bytes) => write_bulk(bytes, out),
            RespValue::Double(number) if is_resp3 => write_line(',', format_double(*number), out),
            RespValue::Double(number) => write_bulk(format_double(*number).as_bytes(), out),
            RespValue::Boolean(flag) if is_resp3 => {
                write_line('#', if *flag { 't' } else { 'f' }, out);
            }
            RespValue::Boolean(flag) => write_line(':', u8::from(*flag), out),
            RespValue::Null | RespValue::NullArray if is_resp3 => write_line('_', "", out),
            RespValue::Null => write_line('$', -1, out),
            RespValue::NullArray => write_line('*', -1, out),
            RespValue::Pairs(values) | RespValue::NestedMap(values)
                if self.is_array_of_pairs(is_resp3) =>
            {
                write_line('*', values.len() / 2, out);
                for pair in values.as_chunks::<2>().0 {
                    write_line('*', 2, out);
                    pair.iter().for_each(|value| value.write(is_resp3, out));
                }
            }
            _ => {
                let values = self.elements();
                match self {
                    RespValue::Map(_) | RespValue::NestedMap(_) if is_resp3 => {
                        write_line('%', values.len() / 2, out)
                    }
                    RespValue::Set(_) if is_resp3 => write_line('~', values.len(), out),
                    RespValue::Push(_) if is_resp3 => write_line('>', values.len(), out),
                    _ => write_line('*', values.len(), out),
                }
                values.iter().for_each(|value| value.write(is_resp3, out));
            }
        }
    }
}

/// Formats a number with the fewest digits that parse back to it, in the notation that Valkey
/// chooses. Integers up to 2^62 are exact and have no exponent, so commands accept them as integers.
pub fn format_double(number: f64) -> String {
    const MAX_EXACT_INTEGER: f64 = (1_u64 << 62) as f64;
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number == 0.0 || number.is_infinite() {
        return number.to_string();
    }
    if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let digit_count = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    let last_digit_exponent = exponent + 1 - digit_count;
    // There is no exponent for up to six decimal places or seven trailing zeros, or close to 1.
    if (-6..=7).contains(&last_digit_exponent) || exponent.abs() <= 3 {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

fn write_bulk(bytes: &[u8], out: &mut Vec<u8>) {
    write_line('$', bytes.len(), out);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends one RESP line: the type `marker`, `text` and CRLF.
fn write_line(marker: char, text: impl Display, out: &mut Vec<u8>) {
    let _infallible = write!(out, "{marker}{text}\r\n");
}
