//! Decodes the format that `coterie export` writes: JSON Lines, with one key or one part of a
//! collection in each line.
//!
//! Tools that load a file as a table write `null` for an absent field, and may write whole numbers
//! and booleans as floating-point numbers. Both are accepted.

mod parts;
mod scalars;
mod stream_state;

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use coterie_client::{CollectionType, Element, EntryField, Field};
use coterie_core::types::Key;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use self::parts::check_part;
use self::scalars::{Flag, Unsigned, decode_bytes, to_exact_integer};
use self::stream_state::ExportedStreamState;
use crate::cli::import::row::{CollectionPart, Content, Row, RowExpiry};

/// Maximum length of a line. It bounds the memory that a file without line breaks can use, and is
/// far above the encoded size of a value that nodes accept by default.
const MAX_LINE_BYTES: u64 = 256 << 20;

/// The latest expiry time that a node accepts. A floating-point number rounds it up.
const MAX_EXPIRY_MS: u64 = i64::MAX as u64;

/// The reason why a line cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("cannot read the input: {0}")]
    Read(#[from] io::Error),
    #[error("the line is longer than {0} bytes; the input must have one JSON object per line")]
    TooLong(u64),
    #[error("{0}")]
    Invalid(anyhow::Error),
}

/// Reads the rows of an input one by one. Blank lines are skipped.
pub(super) struct RowDecoder<R> {
    input: R,
    /// The number of the line that was read last.
    line: u64,
    /// Lines before this one are skipped without being parsed.
    first_line: u64,
    max_line_bytes: u64,
}

impl<R: BufRead> RowDecoder<R> {
    /// Creates a decoder that starts at line `first_line` of `input`.
    pub(super) fn new(input: R, first_line: u64) -> Self {
        RowDecoder { input, line: 0, first_line, max_line_bytes: MAX_LINE_BYTES }
    }

    /// Returns the number of the line that was read last. After an error, that is the bad line.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Returns the next row, or `None` at the end of the input.
    pub(super) fn next_row(&mut self) -> Result<Option<Row>, DecodeError> {
        let mut text = Vec::new();
        while self.line < self.first_line || text.trim_ascii().is_empty() {
            text.clear();
            self.line += 1;
            let mut limited = self.input.by_ref().take(self.max_line_bytes + 1);
            if limited.read_until(b'\n', &mut text)? == 0 {
                return Ok(None);
            }
            if text.len() as u64 > self.max_line_bytes {
                return Err(DecodeError::TooLong(self.max_line_bytes));
            }
        }
        parse_line(self.line, text.trim_ascii_end()).map(Some).map_err(DecodeError::Invalid)
    }
}

/// Parses the text of line number `line`.
pub(super) fn parse_line(line: u64, text: &[u8]) -> anyhow::Result<Row> {
    // `serde_json` parses one input line at a time, so its errors always refer to "line 1". Remove
    // that text, because the caller adds the real line number.
    let describe =
        |error: serde_json::Error| anyhow!(error.to_string().replace(" at line 1 ", " at "));
    let mut row: ExportedRow = serde_json::from_slice(text).map_err(describe)?;
    let key = Key::from(decode_bytes("key", row.key.take(), row.key_hex.take())?);
    let expiry = match row.expires_at_ms {
        Some(Unsigned(time_ms)) => RowExpiry::At(time_ms.min(MAX_EXPIRY_MS)),
        None if row.version.is_some() => RowExpiry::Never,
        None => RowExpiry::Default,
    };
    Ok(Row { line, key, expiry, content: row.into_content()? })
}

/// Decodes `data` as `coterie import` does, and discards the rows. Continues after a bad line.
pub fn decode_import_file(data: &[u8]) {
    let mut decoder = RowDecoder::new(data, 1);
    while decoder.next_row().transpose().is_some() {}
}

/// One line of `coterie export` output. Unknown fields are rejected, so that a misspelled field
/// name such as `Value` is reported instead of being ignored.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedRow {
    key: Option<String>,
    /// The hex-encoded key, if it is not valid UTF-8.
    key_hex: Option<String>,
    value: Option<String>,
    /// The hex-encoded value, if it is not valid UTF-8.
    value_hex: Option<String>,
    /// The siblings of a key that has several. A line with this field has no `value`.
    values: Option<Vec<ExportedSibling>>,
    expires_at_ms: Option<Unsigned>,
    /// The fields of a record. A line with this field has no value.
    fields: Option<BTreeMap<String, Value>>,
    /// Whether the value is a JSON array that lists the elements of a set.
    is_set: Option<Flag>,
    /// The type of a collection. A line with this field has `elements` instead of a value.
    collection: Option<ExportedCollection>,
    /// The number of elements in earlier lines for the same collection.
    offset: Option<Unsigned>,
    elements: Option<Vec<ExportedElement>>,
    /// The highest ID that a stream has assigned.
    last_id: Option<String>,
    /// A page of the state of a stream, which follows the line with `last_id`.
    stream: Option<ExportedStreamState>,
    /// Whether a line with `stream` follows.
    more: Option<Flag>,
    /// Only its presence matters, which shows that the line was exported.
    version: Option<IgnoredAny>,
    /// The number of siblings, which a scan and an export of 0.1.0 report.
    #[serde(rename = "siblings")]
    _siblings: Option<IgnoredAny>,
}

impl ExportedRow {
    fn into_content(mut self) -> anyhow::Result<Content> {
        let is_set = self.is_set == Some(Flag(true));
        let has_value = self.value.is_some() || self.value_hex.is_some() || is_set;
        let collection = self.take_collection()?;
        if has_value && collection.is_some() {
            bail!("the row has both a value and `elements`; keep only one of them");
        }
        let has_fields = self.fields.is_some();
        let fields = decode_record(self.fields.unwrap_or_default())?;
        if !fields.is_empty() && (has_value || collection.is_some()) {
            bail!("the row has both `fields` and a value or `elements`; keep only one of them");
        }
        let decode = |it: ExportedSibling| decode_bytes("value", it.value, it.value_hex);
        let mut values: Vec<Bytes> =
            self.values.into_iter().flatten().map(decode).collect::<anyhow::Result<_>>()?;
        if !values.is_empty() && (has_value || collection.is_some() || !fields.is_empty()) {
            bail!(
                "the row has both `values` and a value, `fields` or `elements`; keep only one of them"
            );
        }
        Ok(match collection {
            Some(part) => Content::Collection(Box::new(part)),
            None if !fields.is_empty() => Content::Fields(fields),
            None if values.len() == 1 => Content::Value(values.remove(0)),
            None if !values.is_empty() => Content::Siblings(values),
            None if has_fields && !has_value => bail!("`fields` must have at least one field"),
            None if is_set => decode_set(&decode_bytes("value", self.value, self.value_hex)?)?,
            None => Content::Value(decode_bytes("value", self.value, self.value_hex)?),
        })
    }

    fn take_collection(&mut self) -> anyhow::Result<Option<CollectionPart>> {
        let has_more = self.more == Some(Flag(true));
        let has_stream_field = self.last_id.is_some() || self.stream.is_some();
        let (collection, elements) = match (self.collection.take(), self.elements.take()) {
            (Some(collection), Some(elements)) => (collection, elements),
            (Some(_), None) => {
                bail!("missing field `elements`; write the file with `coterie export`");
            }
            (None, None) if self.offset.is_none() && !has_stream_field && !has_more => {
                return Ok(None);
            }
            (None, _) => bail!("missing field `collection`"),
        };
        let collection_type = CollectionType::named(&collection.r#type);
        let is_stream = collection_type == CollectionType::Stream;
        if self.stream.is_some() && (!is_stream || !elements.is_empty() || self.last_id.is_some()) {
            bail!("a line with `stream` must have the type stream, and no elements or `last_id`");
        }
        let offset = self.offset.map_or(0, |offset| offset.0);
        let end = offset.saturating_add(elements.len() as u64);
        let is_exported = self.version.is_some();
        // A first line without elements deletes the key, whatever its length is. An exported stream
        // continues up to its last ID.
        let is_short = !has_stream_field
            && end > 0
            && (end < collection.length.map_or(0, |it| it.0) || (is_stream && is_exported));
        let part = CollectionPart {
            collection_type,
            offset,
            elements: elements
                .into_iter()
                .map(ExportedElement::decode)
                .collect::<Result<_, _>>()?,
            last_id: self.last_id.take(),
            stream: self.stream.take().map(ExportedStreamState::decode).transpose()?,
            expects_more: has_more || is_short,
            has_known_end: has_stream_field || collection.length.is_some(),
            is_exported,
        };
        check_part(&part)?;
        Ok(Some(part))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedSibling {
    value: Option<String>,
    value_hex: Option<String>,
}

fn decode_set(value: &[u8]) -> anyhow::Result<Content> {
    serde_json::from_slice(value).map(Content::Set).map_err(|_| {
        anyhow!(r#"a set must be a JSON array of strings, such as "value":"[\"a\",\"b\"]""#)
    })
}

/// Converts the fields of a record, except for those that are null.
fn decode_record(fields: BTreeMap<String, Value>) -> anyhow::Result<BTreeMap<String, Field>> {
    let mut record = BTreeMap::new();
    for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
        let field = match decode_field(value) {
            _ if name.is_empty() => bail!("each of `fields` must have a name"),
            Some(Field::Set(elements)) if elements.is_empty() => {
                bail!("the set in field {name:?} is empty; remove the field");
            }
            Some(field) => field,
            None => bail!(
                "field {name:?} must be a string, a 64-bit integer, an array of strings or an \
                 object with hexadecimal digits in `value_hex`"
            ),
        };
        record.insert(name, field);
    }
    Ok(record)
}

fn decode_field(value: Value) -> Option<Field> {
    match value {
        Value::String(text) => Some(Field::Value(text.into())),
        Value::Number(total) => to_exact_integer(&total).map(Field::Counter),
        Value::Array(_) => serde_json::from_value(value).ok().map(Field::Set),
        _ => {
            let ExportedSibling { value, value_hex } = serde_json::from_value(value).ok()?;
            decode_bytes("value", value, value_hex).ok().map(Field::Value)
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedCollection {
    r#type: String,
    length: Option<Unsigned>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedElement {
    member: Option<String>,
    member_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
    score: Option<String>,
    id: Option<String>,
    fields: Option<Vec<ExportedEntryField>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedEntryField {
    name: Option<String>,
    name_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
}

impl ExportedElement {
    /// Converts the element, whatever type of collection its fields fit.
    fn decode(self) -> anyhow::Result<Element> {
        let optional = |name, text: Option<String>, digits: Option<String>| {
            let is_present = text.is_some() || digits.is_some();
            is_present.then(|| decode_bytes(name, text, digits)).transpose()
        };
        let score = self.score.map(|text| text.parse::<f64>()).transpose();
        let fields = self.fields.into_iter().flatten().map(|field| {
            let name = decode_bytes("name", field.name, field.name_hex)?;
            Ok(EntryField::new(name, decode_bytes("value", field.value, field.value_hex)?))
        });
        Ok(Element {
            id: self.id,
            fields: fields.collect::<anyhow::Result<_>>()?,
            member: optional("member", self.member, self.member_hex)?,
            value_bytes: optional("value", self.value, self.value_hex)?,
            score: score
                .map_err(|_| anyhow!("`score` is not a decimal number, `inf` or `-inf`"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Row {
        parse_line(1, line.as_bytes()).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    #[test]
    fn import_line_requires_exactly_one_key_and_value() {
        for line in [
            r#"{"key":"k","value_hex":"76"}"#,
            r#"{"key":"k","value":"v","version":"1-2","siblings":2,"expires_at_ms":3}"#,
            r#"{"key_hex":"ff","value":"v"}"#,
            r#"{"key":"k","values":[{"value":"v"}]}"#,
        ] {
            assert_eq!(parse(line).content, Content::Value("v".into()), "{line}");
        }
        for (line, expected) in [
            (r#"{"key":"k","version":"1-2"}"#, "missing field `value` or `value_hex`"),
            (r#"{"key":"k","value":null}"#, "missing field `value`"),
            (r#"{"key":"k","Value":"v"}"#, "unknown field `Value`"),
            (r#"{"value":"v"}"#, "missing field `key` or `key_hex`"),
            (r#"{"key":"k","key_hex":"6b","value":"v"}"#, "both `key` and `key_hex`"),
            (r#"{"key":"k","value":"v","value_hex":"76"}"#, "both"),
            (r#"{"key":"k","value_hex":"7"}"#, "not hexadecimal"),
            (r#"{"key":"k","value":"v","expires_at_ms":1.5}"#, "whole number"),
            (r#"{"key":"k","value":"v","expires_at_ms":-1}"#, "whole number"),
            (r#"{"key":"k","value":"v","is_set":true}"#, "array of strings"),
            (r#"{"key":"k","collection":{"type":"set","length":1}}"#, "field `elements`"),
            (r#"{"key":"k","value":"v","offset":1}"#, "missing field `collection`"),
            (r#"{"key":"k","collection":{"type":"set"},"elements":[],"value":""}"#, "both"),
            (r#"{"key":"k","collection":{"type":"zset"},"elements":[{"score":""}]}"#, "score"),
            (r#"{"key":"k","collection":{"type":"map"},"elements":[]}"#, "`type` must be"),
            (r#"{"key":"k","collection":{"type":"hash"},"elements":[{"member":"a"}]}"#, "a value"),
            (r#"{"key":"k","collection":{"type":"stream"},"elements":[],"last_id":"x"}"#, "ID"),
            (r#"{"key":"k","fields":{"a":"v"},"value":"v"}"#, "both `fields`"),
            (r#"{"key":"k","values":[{"value":"u"}],"value":"v"}"#, "both `values`"),
            (r#"{"key":"k","values":[]}"#, "missing field `value`"),
            (r#"{"key":"k","fields":{}}"#, "at least one field"),
            (r#"{"key":"k","fields":{"a":[]}}"#, "is empty"),
            (r#"{"key":"k","fields":{"a":1.5}}"#, "a 64-bit integer"),
            (r#"{"key":"k","fields":{"a":9007199254740993.0}}"#, "a 64-bit integer"),
        ] {
            let error = parse_line(1, line.as_bytes()).expect_err(line);
            assert!(error.to_string().contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn only_an_exported_line_overrides_the_default_ttl() {
        for (fields, expected) in [
            (r#""expires_at_ms":null,"version":null"#, RowExpiry::Default),
            (r#""expires_at_ms":null,"version":"1-2""#, RowExpiry::Never),
            (r#""expires_at_ms":1893456000000.0"#, RowExpiry::At(1_893_456_000_000)),
            (r#""expires_at_ms":9.223372036854776e18"#, RowExpiry::At(MAX_EXPIRY_MS)),
        ] {
            assert_eq!(parse(&format!(r#"{{"key":"k","value":"v",{fields}}}"#)).expiry, expected);
        }
    }

    #[test]
    fn nulls_and_floats_of_table_tools_change_nothing() {
        for (clean, converted) in [
            (r#""value":"v""#, r#""value":"v","is_set":null,"values":null,"fields":{"a":null}"#),
            (r#""value":"[]","is_set":true"#, r#""value":"[]","is_set":1.0,"more":null"#),
            (r#""fields":{"a":-2}"#, r#""fields":{"a":-2.0,"b":null},"collection":null"#),
            (
                r#""collection":{"type":"set","length":3},"offset":1,"elements":[{"member":"a"}]"#,
                r#""collection":{"type":"set","length":3.0},"offset":1.0,"stream":null,
                   "elements":[{"member":"a","score":null,"fields":null}]"#,
            ),
        ] {
            let row = |fields: &str| parse(&format!(r#"{{"key":"k",{fields}}}"#));
            assert_eq!(row(converted), row(clean));
        }
    }

    #[test]
    fn skipped_and_blank_lines_are_counted() {
        let input = b"skipped\n\r\n{\"key\":\"k\",\"value\":\"v\"}\r\n\xff\n";
        let mut decoder = RowDecoder::new(&input[..], 2);
        assert_eq!(decoder.next_row().unwrap().map(|row| row.line), Some(3));
        assert!(matches!(decoder.next_row(), Err(DecodeError::Invalid(_))));
        assert_eq!(decoder.line(), 4);
        assert!(decoder.next_row().unwrap().is_none());
    }

    #[test]
    fn endless_line_is_rejected() {
        let input = io::BufReader::new(io::repeat(b'x'));
        let mut decoder = RowDecoder { max_line_bytes: 100, ..RowDecoder::new(input, 1) };
        assert!(matches!(decoder.next_row(), Err(DecodeError::TooLong(100))));
    }
}
