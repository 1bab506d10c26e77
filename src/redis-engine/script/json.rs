//! The `cjson` library, which converts between Lua values and JSON.
//!
//! It follows Lua CJSON, which differs from a strict JSON library: strings are arbitrary bytes, an
//! empty table is an object, and the decoder accepts hexadecimal numbers, `Infinity` and `NaN`.

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use crate::script::budget::{Buffer, Meter, VALUE_UNITS};
use crate::script::native::{Call, as_number, define, format_number, type_name};

/// The maximum nesting of arrays and objects, which bounds the recursion in both directions.
const MAX_JSON_DEPTH: i64 = 200;

/// A table with a larger index, such as a time in milliseconds, is encoded as an object.
const MAX_ARRAY_INDEX: i64 = i32::MAX as i64;

/// The options that a script can change. They last until the script ends.
#[derive(Clone, Copy)]
pub(super) struct JsonOptions {
    encode_max_depth: i64,
    decode_max_depth: i64,
    /// The number of significant digits of an encoded number.
    precision: i64,
    /// Whether an array that is too sparse is encoded as an object. Otherwise it is an error.
    converts_sparse_arrays: bool,
    /// An array is too sparse if its length exceeds its number of values by this factor.
    sparse_ratio: i64,
    /// An array up to this length is never too sparse.
    safe_length: i64,
    encodes_invalid_numbers: bool,
    decodes_invalid_numbers: bool,
    /// Has no effect, because no buffer outlives a call.
    keeps_buffer: bool,
}

impl Default for JsonOptions {
    fn default() -> JsonOptions {
        JsonOptions {
            encode_max_depth: MAX_JSON_DEPTH,
            decode_max_depth: MAX_JSON_DEPTH,
            precision: 14,
            converts_sparse_arrays: false,
            sparse_ratio: 2,
            safe_length: 10,
            encodes_invalid_numbers: false,
            decodes_invalid_numbers: true,
            keeps_buffer: true,
        }
    }
}

impl JsonOptions {
    fn current(lua: &Lua) -> JsonOptions {
        lua.app_data_ref().map_or_else(JsonOptions::default, |options| *options)
    }
}

/// Creates the library.
pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("null", Value::NULL)?;
    define(lua, &library, "encode", encode)?;
    define(lua, &library, "decode", decode)?;
    define_option(lua, &library, "encode_max_depth", |call, options| {
        set_integer(call, 1, &mut options.encode_max_depth, 1, MAX_JSON_DEPTH)
    })?;
    define_option(lua, &library, "decode_max_depth", |call, options| {
        set_integer(call, 1, &mut options.decode_max_depth, 1, MAX_JSON_DEPTH)
    })?;
    define_option(lua, &library, "encode_number_precision", |call, options| {
        set_integer(call, 1, &mut options.precision, 1, 14)
    })?;
    define_option(lua, &library, "encode_invalid_numbers", |call, options| {
        set_flag(call, &mut options.encodes_invalid_numbers)
    })?;
    define_option(lua, &library, "decode_invalid_numbers", |call, options| {
        set_flag(call, &mut options.decodes_invalid_numbers)
    })?;
    define_option(lua, &library, "encode_keep_buffer", |call, options| {
        set_flag(call, &mut options.keeps_buffer)
    })?;
    define_option(lua, &library, "encode_sparse_array", |call, options| {
        Ok((
            set_flag(call, &mut options.converts_sparse_arrays)?,
            set_integer(call, 2, &mut options.sparse_ratio, 0, i32::MAX.into())?,
            set_integer(call, 3, &mut options.safe_length, 0, i32::MAX.into())?,
        ))
    })?;
    Ok(library)
}

/// Adds a function that changes an option if it is given a value, and returns the option.
fn define_option<R: mlua::IntoLuaMulti + 'static>(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    update: fn(&Call<'_>, &mut JsonOptions) -> Result<R>,
) -> Result<()> {
    define(lua, library, name, move |call| {
        let mut options = JsonOptions::current(call.lua);
        let result = update(call, &mut options)?;
        call.lua.set_app_data(options);
        Ok(result)
    })
}

/// Sets a numeric option. A value above `max` selects `max`.
fn set_integer(
    call: &Call<'_>,
    position: usize,
    option: &mut i64,
    min: i64,
    max: i64,
) -> Result<i64> {
    if let Some(value) = call.optional_integer(position)? {
        if value < min {
            let problem = format!("expected integer between {min} and {max}");
            return Err(call.bad_argument(position, problem));
        }
        *option = value.min(max);
    }
    Ok(*option)
}

fn set_flag(call: &Call<'_>, option: &mut bool) -> Result<bool> {
    match call.value(1) {
        Value::Nil => {}
        Value::Boolean(flag) => *option = *flag,
        Value::String(word) if *word == "on" || *word == "off" => *option = *word == "on",
        _ => return Err(call.bad_argument(1, "invalid option")),
    }
    Ok(*option)
}

fn check_one_argument(call: &Call<'_>) -> Result<()> {
    match call.arguments.len() {
        1 => Ok(()),
        _ => Err(call.bad_argument(1, "expected 1 argument")),
    }
}

fn encode(call: &Call<'_>) -> Result<LuaString> {
    check_one_argument(call)?;
    let options = JsonOptions::current(call.lua);
    let mut encoder = Encoder { call, options, output: Buffer::new(call.lua)? };
    encoder.value(call.value(1), 0)?;
    encoder.output.finish()
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    options: JsonOptions,
    output: Buffer<'a>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: i64) -> Result<()> {
        self.output.meter.charge(VALUE_UNITS)?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.output.push(b"null"),
            Value::Boolean(true) => self.output.push(b"true"),
            Value::Boolean(false) => self.output.push(b"false"),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(table) => self.table(table, depth + 1),
            _ => self.number(value, "type not supported"),
        }
    }

    /// Encodes a number. If `value` has another type, `problem` explains the error.
    fn number(&mut self, value: &Value, problem: &str) -> Result<()> {
        let number = as_number(value).ok_or_else(|| self.error(type_name(value), problem))?;
        if !number.is_finite() && !self.options.encodes_invalid_numbers {
            return Err(self.error("number", "must not be NaN or Inf"));
        }
        self.output.push(format_number(number, self.options.precision as usize).as_bytes())
    }

    fn string(&mut self, mut text: &[u8]) -> Result<()> {
        let needs_escape = |byte: &u8| byte.is_ascii_control() || b"\"\\/".contains(byte);
        self.output.push(b"\"")?;
        while let Some(offset) = text.iter().position(needs_escape) {
            self.output.push(&text[..offset])?;
            match ESCAPES.iter().find(|(_, byte)| *byte == text[offset]) {
                Some((letter, _)) => self.output.push(&[b'\\', *letter])?,
                None => self.output.push(format!("\\u{:04x}", text[offset]).as_bytes())?,
            }
            text = &text[offset + 1..];
        }
        self.output.push(text)?;
        self.output.push(b"\"")
    }

    fn table(&mut self, table: &Table, depth: i64) -> Result<()> {
        if depth > self.options.encode_max_depth {
            return Err(self
                .call
                .error(format_args!("Cannot serialise, excessive nesting ({depth})")));
        }
        if let Some(length) = self.array_length(table)? {
            for index in 1..=length {
                self.output.push(if index == 1 { b"[" } else { b"," })?;
                self.value(&table.raw_get(index)?, depth)?;
            }
            return self.output.push(b"]");
        }
        self.output.push(b"{")?;
        for (index, entry) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = entry?;
            self.key(&key, index == 0)?;
            self.value(&value, depth)?;
        }
        self.output.push(b"}")
    }

    fn key(&mut self, key: &Value, is_first: bool) -> Result<()> {
        if !is_first {
            self.output.push(b",")?;
        }
        if let Value::String(text) = key {
            self.string(&text.as_bytes())?;
            return self.output.push(b":");
        }
        self.output.push(b"\"")?;
        self.number(key, "table key must be a number or string")?;
        self.output.push(b"\":")
    }

    /// Returns the highest index if the table is to be encoded as an array.
    fn array_length(&mut self, table: &Table) -> Result<Option<i64>> {
        self.output.meter.charge(VALUE_UNITS)?;
        let mut count = 0;
        let mut length = 0;
        for entry in table.pairs::<Value, Value>() {
            self.output.meter.charge(VALUE_UNITS)?;
            let (Value::Integer(index @ 1..=MAX_ARRAY_INDEX), _) = entry? else { return Ok(None) };
            count += 1;
            length = length.max(index);
        }
        let JsonOptions { sparse_ratio, safe_length, .. } = self.options;
        let is_sparse = sparse_ratio > 0 && length > (count * sparse_ratio).max(safe_length);
        if is_sparse && !self.options.converts_sparse_arrays {
            return Err(self.error("table", "excessively sparse array"));
        }
        Ok((length > 0 && !is_sparse).then_some(length))
    }

    fn error(&self, type_name: &str, problem: &str) -> Error {
        self.call.error(format_args!("Cannot serialise {type_name}: {problem}"))
    }
}

/// The letters that may follow a backslash, and the bytes that they stand for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 0x08),
    (b'f', 0x0c),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
];

fn decode(call: &Call<'_>) -> Result<Value> {
    check_one_argument(call)?;
    let input = call.string(1)?.as_bytes();
    let mut decoder = Decoder {
        call,
        options: JsonOptions::current(call.lua),
        meter: Meter::new(call.lua),
        input: &input,
        offset: 0,
        token_offset: 0,
    };
    let token = decoder.token()?;
    let value = decoder.value(token, 0)?;
    match decoder.token()? {
        Token::End => Ok(value),
        token => Err(decoder.unexpected("the end", &token)),
    }
}

enum Token {
    /// One of `{}[]:,`.
    Punctuation(u8),
    Scalar(Value),
    End,
    /// Malformed input, with a description.
    Invalid(&'static str),
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    options: JsonOptions,
    meter: Meter<'a>,
    input: &'a [u8],
    offset: usize,
    /// The start of the last token.
    token_offset: usize,
}

impl Decoder<'_> {
    /// Decodes the value that starts with `token`.
    fn value(&mut self, token: Token, depth: i64) -> Result<Value> {
        let is_object = match token {
            Token::Scalar(value) => return Ok(value),
            Token::Punctuation(opening @ (b'{' | b'[')) => opening == b'{',
            token => return Err(self.unexpected("value", &token)),
        };
        if depth == self.options.decode_max_depth {
            return Err(self.too_deep(depth + 1));
        }
        let (closing, expected) =
            if is_object { (b'}', "comma or object end") } else { (b']', "comma or array end") };
        let table = self.call.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, Token::Punctuation(byte) if byte == closing) {
            return Ok(Value::Table(table));
        }
        let mut index = 0;
        loop {
            index += 1;
            let mut key = Value::Integer(index);
            if is_object {
                key = self.key(token)?;
                token = self.token()?;
            }
            table.raw_set(key, self.value(token, depth + 1)?)?;
            match self.token()? {
                Token::Punctuation(b',') => token = self.token()?,
                Token::Punctuation(byte) if byte == closing => return Ok(Value::Table(table)),
                token => return Err(self.unexpected(expected, &token)),
            }
        }
    }

    /// Decodes the key that starts with `token`, and the colon after it.
    fn key(&mut self, token: Token) -> Result<Value> {
        let Token::Scalar(key @ Value::String(_)) = token else {
            return Err(self.unexpected("object key string", &token));
        };
        match self.token()? {
            Token::Punctuation(b':') => Ok(key),
            token => Err(self.unexpected("colon", &token)),
        }
    }

    fn token(&mut self) -> Result<Token> {
        self.meter.charge(VALUE_UNITS + self.offset - self.token_offset)?;
        let rest = &self.input[self.offset..];
        self.offset += rest.iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.token_offset = self.offset;
        let rest = &self.input[self.offset..];
        match rest.first() {
            None => Ok(Token::End),
            Some(b'"') => self.string(),
            Some(byte) if b"{}[]:,".contains(byte) => {
                self.offset += 1;
                Ok(Token::Punctuation(*byte))
            }
            Some(_) => {
                let is_in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
                let word = &rest[..rest.iter().take_while(is_in_word).count()];
                self.offset += word.len();
                Ok(self.word(word))
            }
        }
    }

    fn word(&self, word: &[u8]) -> Token {
        let number =
            || parse_number(str::from_utf8(word).ok()?, self.options.decodes_invalid_numbers);
        match word {
            b"true" => Token::Scalar(Value::Boolean(true)),
            b"false" => Token::Scalar(Value::Boolean(false)),
            b"null" => Token::Scalar(Value::NULL),
            _ => match (number(), word) {
                (Some(number), _) => Token::Scalar(Value::Number(number)),
                (None, [b'-' | b'0'..=b'9', ..]) => Token::Invalid("invalid number"),
                (None, _) => Token::Invalid("invalid token"),
            },
        }
    }

    /// Reads a string, starting at its opening quote.
    fn string(&mut self) -> Result<Token> {
        let mut text = Buffer::new(self.call.lua)?;
        let mut rest = &self.input[self.offset + 1..];
        let problem = loop {
            let plain_bytes = rest.iter().take_while(|byte| !b"\"\\\0".contains(byte)).count();
            text.push(&rest[..plain_bytes])?;
            rest = &rest[plain_bytes..];
            match rest {
                [b'"', after @ ..] => {
                    self.offset = self.input.len() - after.len();
                    return Ok(Token::Scalar(Value::String(text.finish()?)));
                }
                [b'\\', b'u', ..] => {
                    let Some((character, after)) = parse_unicode_escape(rest) else {
                        break "invalid unicode escape code";
                    };
                    text.push(character.encode_utf8(&mut [0; 4]).as_bytes())?;
                    rest = after;
                }
                [b'\\', after @ ..] => {
                    let escape = ESCAPES.iter().find(|(letter, _)| after.first() == Some(letter));
                    let Some((_, byte)) = escape else { break "invalid escape code" };
                    text.push(&[*byte])?;
                    rest = &after[1..];
                }
                _ => break "unexpected end of string",
            }
        };
        self.token_offset = self.input.len() - rest.len();
        Ok(Token::Invalid(problem))
    }

    fn too_deep(&self, depth: i64) -> Error {
        let position = self.offset;
        self.call.error(format_args!(
            "Found too many nested data structures ({depth}) at character {position}"
        ))
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b':') => "T_COLON",
            Token::Punctuation(_) => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(description) => description,
        };
        let position = self.token_offset + 1;
        self.call
            .error(format_args!("Expected {expected} but found {found} at character {position}"))
    }
}

fn parse_number(word: &str, allows_invalid: bool) -> Option<f64> {
    let magnitude = word.strip_prefix('-').unwrap_or(word);
    let has_valid_start = match magnitude.as_bytes() {
        [b'0', b'0'..=b'9' | b'x' | b'X', ..] => false,
        bytes => bytes.first().is_some_and(u8::is_ascii_digit),
    };
    if word.starts_with('.') || !(has_valid_start || allows_invalid) {
        return None;
    }
    let Some(digits) = magnitude.strip_prefix("0x").or_else(|| magnitude.strip_prefix("0X")) else {
        return word.parse().ok();
    };
    let number = u64::from_str_radix(digits, 16).ok()? as f64;
    Some(if word.starts_with('-') { -number } else { number })
}

/// Parses `\uXXXX`, or two such escapes that form a surrogate pair. Also returns the rest.
fn parse_unicode_escape(input: &[u8]) -> Option<(char, &[u8])> {
    let unit_at = |offset: usize| {
        let digits = input.get(offset..offset + 6)?.strip_prefix(b"\\u")?;
        let add = |unit: u16, digit: &u8| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16);
        digits.iter().try_fold(0, add)
    };
    let units = std::iter::once(unit_at(0)?).chain(unit_at(6));
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, &input[6 * character.len_utf16()..]))
}
