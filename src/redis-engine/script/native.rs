//! Support for the library functions that are written in Rust: their arguments and their errors.
//!
//! These functions never call a script's code, so at most one of them is on the stack at a time.

use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use crate::script::budget;

/// Converting a longer string to a number checks the time limit first.
const MAX_UNCHECKED_NUMBER_BYTES: usize = 1024;

/// The chunk name of scripts. Lua shows it without the `@`.
pub(super) const SCRIPT_CHUNK_NAME: &str = "@user_script";

/// The number of stack frames that are searched for the script's current line.
const MAX_SEARCHED_FRAMES: usize = 12;

/// The maximum number of bytes of an error message that are copied out of the Lua heap.
pub(super) const MAX_ERROR_BYTES: usize = 64 << 10;

/// The number of values that Lua lets one function return.
pub(super) const MAX_RESULTS: usize = 8000;

/// An error that a Rust function raises in a script.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ScriptError {
    /// An ordinary error, which the script sees as a string.
    #[error("{0}")]
    Message(String),
    /// An error reply with its prefix, which the script sees as a table with the field `err`.
    #[error("{0}")]
    Reply(String),
}

impl From<ScriptError> for Error {
    fn from(error: ScriptError) -> Error {
        Error::external(error)
    }
}

/// Converts an error message to text. A long message is truncated.
pub(super) fn error_text(message: &[u8]) -> String {
    match message.split_at_checked(MAX_ERROR_BYTES) {
        Some((start, [_, ..])) => format!("{}...", String::from_utf8_lossy(start)),
        _ => String::from_utf8_lossy(message).into_owned(),
    }
}

/// Creates an error whose message starts with the script's current line, as Lua's own errors do.
pub(super) fn located_error(lua: &Lua, message: impl std::fmt::Display) -> Error {
    let message = match current_line(lua) {
        Some(line) => format!("{}:{line}: {message}", &SCRIPT_CHUNK_NAME[1..]),
        None => message.to_string(),
    };
    ScriptError::Message(message).into()
}

/// Returns the line of the script that is being executed.
pub(super) fn current_line(lua: &Lua) -> Option<usize> {
    (0..MAX_SEARCHED_FRAMES).find_map(|level| {
        lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.as_deref() == Some(SCRIPT_CHUNK_NAME);
            frame.current_line().filter(|_| is_script)
        })?
    })
}

/// Adds a function to `library`.
pub(super) fn define<R: IntoLuaMulti>(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    function: impl Fn(&Call<'_>) -> Result<R> + Send + 'static,
) -> Result<()> {
    let function = move |lua: &Lua, arguments| function(&Call { lua, name, arguments });
    library.raw_set(name, lua.create_function(function)?)
}

/// One call of a library function. Arguments are numbered from 1, and are converted between
/// numbers and strings as in Lua's own library.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    name: &'static str,
    pub(super) arguments: MultiValue,
}

impl Call<'_> {
    pub(super) fn value(&self, position: usize) -> &Value {
        self.arguments.get(position - 1).unwrap_or(&Value::Nil)
    }

    pub(super) fn is_true(&self, position: usize) -> bool {
        !matches!(self.value(position), Value::Nil | Value::Boolean(false))
    }

    pub(super) fn string(&self, position: usize) -> Result<LuaString> {
        let string = self.lua.coerce_string(self.value(position).clone())?;
        string.ok_or_else(|| self.wrong_type(position, "string"))
    }

    pub(super) fn number(&self, position: usize) -> Result<f64> {
        if let Value::String(text) = self.value(position)
            && text.as_bytes().len() > MAX_UNCHECKED_NUMBER_BYTES
        {
            budget::check(self.lua)?;
        }
        let number = self.lua.coerce_number(self.value(position).clone())?;
        number.ok_or_else(|| self.wrong_type(position, "number"))
    }

    pub(super) fn integer(&self, position: usize) -> Result<i64> {
        Ok(self.number(position)? as i64)
    }

    pub(super) fn optional_integer(&self, position: usize) -> Result<Option<i64>> {
        (!self.value(position).is_nil()).then(|| self.integer(position)).transpose()
    }

    pub(super) fn error(&self, message: impl std::fmt::Display) -> Error {
        located_error(self.lua, message)
    }

    pub(super) fn bad_argument(&self, position: usize, problem: impl std::fmt::Display) -> Error {
        self.error(format_args!("bad argument #{position} to '{}' ({problem})", self.name))
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let actual = self.arguments.get(position - 1).map_or("no value", type_name);
        self.bad_argument(position, format_args!("{expected} expected, got {actual}"))
    }
}

/// Returns the name that Lua's `type` gives to a value.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        value => value.type_name(),
    }
}

/// Returns the value if it is a number. Lua 5.1 has only floats, but `mlua` reports whole numbers
/// as integers.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Formats a number with at most `precision` significant digits, as `%g` does in C.
pub(super) fn format_number(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_ascii_lowercase();
    }
    if number.fract() == 0.0 && number.abs() < 10_f64.powi(precision.min(15) as i32) {
        return number.to_string();
    }
    let trim = |digits: &str| match digits.contains('.') {
        true => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => digits.to_owned(),
    };
    let scientific = format!("{number:.*e}", precision - 1);
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: isize = exponent.parse().unwrap_or_default();
    match (precision - 1).checked_add_signed(-exponent) {
        Some(decimals) if exponent >= -4 => trim(&format!("{number:.decimals$}")),
        _ => format!("{}e{exponent:+03}", trim(digits)),
    }
}
