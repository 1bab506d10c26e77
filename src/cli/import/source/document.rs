//! A row of a table or a JSON object, as a list of named cells.
//!
//! A cell keeps the text that it was read from. Numbers are never parsed, so they cannot be rounded.

use std::borrow::Cow;
use std::fmt;

use anyhow::bail;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Maximum number of names that an error message lists.
const MAX_LISTED_NAMES: usize = 12;
/// Maximum number of characters of the input that an error message repeats.
const MAX_EXCERPT_CHARS: usize = 40;

/// Splits a file into documents.
pub(super) trait DocumentReader: Send {
    /// Moves to the next document, and returns whether there is one. An error ends the file.
    fn advance(&mut self) -> anyhow::Result<bool>;

    /// Parses the current document. After an error, the next document can still be read.
    fn document(&self) -> anyhow::Result<Document<'_>>;

    /// Returns the line in which the current document or the error starts.
    fn line(&self) -> u64;

    /// Returns the number of lines that have been read, including those of the current document.
    fn line_count(&self) -> u64;

    /// Returns something that the user should check, with its line, at the end of the file.
    fn note(&self) -> Option<(u64, String)> {
        None
    }

    /// Returns whether the file ends with a reference to a further page of a scan.
    fn has_next_page(&self) -> bool {
        false
    }
}

pub(super) struct Document<'a> {
    pub(super) members: Vec<Member<'a>>,
    /// Whether it is a row of `coterie export --format csv`.
    pub(super) is_exported: bool,
}

#[derive(Debug)]
pub(in crate::cli) struct Member<'a> {
    pub(in crate::cli) name: Cow<'a, str>,
    pub(in crate::cli) cell: Cell<'a>,
}

#[derive(Debug)]
pub(in crate::cli) enum Cell<'a> {
    Text(Cow<'a, str>),
    /// Valid JSON, without whitespace between its tokens.
    Json(Cow<'a, str>),
    Binary(Vec<u8>),
}

impl Cell<'_> {
    /// Returns the cell as text: a string without its quotes, other JSON as it is written, and
    /// binary data in base64.
    pub(in crate::cli) fn text(&self) -> anyhow::Result<Cow<'_, str>> {
        Ok(match self {
            Cell::Text(text) => Cow::Borrowed(&**text),
            Cell::Json(json) if json.starts_with('"') => parse_string(json)?,
            Cell::Json(json) => Cow::Borrowed(&**json),
            Cell::Binary(bytes) => Cow::Owned(BASE64_STANDARD.encode(bytes)),
        })
    }

    /// Returns the cell as it is stored in a field, a value or a key.
    pub(super) fn bytes(&self) -> anyhow::Result<Cow<'_, [u8]>> {
        if let Cell::Binary(bytes) = self {
            return Ok(Cow::Borrowed(bytes));
        }
        Ok(match self.text()? {
            Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
            Cow::Owned(text) => Cow::Owned(text.into_bytes()),
        })
    }

    /// Returns whether the cell is `null` or has no characters.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Cell::Text(text) => text.is_empty(),
            Cell::Json(json) => json == "null" || json == "\"\"",
            Cell::Binary(bytes) => bytes.is_empty(),
        }
    }

    pub(super) fn write_json(&self, json: &mut Vec<u8>) {
        match self {
            Cell::Text(text) => write_string(text, json),
            Cell::Json(text) => json.extend_from_slice(text.as_bytes()),
            Cell::Binary(bytes) => write_string(&BASE64_STANDARD.encode(bytes), json),
        }
    }
}

fn write_string(text: &str, json: &mut Vec<u8>) {
    serde_json::to_writer(json, text).expect("invariant: writing a string to memory cannot fail");
}

/// Appends a JSON object with the members in their order.
pub(super) fn write_object(members: &[Member<'_>], json: &mut Vec<u8>) {
    json.push(b'{');
    for (index, member) in members.iter().enumerate() {
        if index > 0 {
            json.push(b',');
        }
        write_string(&member.name, json);
        json.push(b':');
        member.cell.write_json(json);
    }
    json.push(b'}');
}

/// A JSON string, which is borrowed unless it has escapes.
#[derive(Deserialize)]
struct JsonString<'a>(#[serde(borrow)] Cow<'a, str>);

pub(super) fn parse_string(json: &str) -> anyhow::Result<Cow<'_, str>> {
    match serde_json::from_str(json) {
        Ok(JsonString(text)) => Ok(text),
        Err(_) => bail!("expected a string of Unicode text, but found {}", excerpt(json)),
    }
}

/// Splits a JSON object into its members, in their order.
pub(in crate::cli) fn parse_object(json: &str) -> serde_json::Result<Vec<Member<'_>>> {
    struct MembersVisitor;

    impl<'de> Visitor<'de> for MembersVisitor {
        type Value = Vec<Member<'de>>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a JSON object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut members = Vec::new();
            while let Some((JsonString(name), value)) = map.next_entry::<_, &RawValue>()? {
                members.push(Member { name, cell: Cell::Json(remove_whitespace(value.get())) });
            }
            Ok(members)
        }
    }

    let mut deserializer = serde_json::Deserializer::from_str(json);
    let members = deserializer.deserialize_map(MembersVisitor)?;
    deserializer.end()?;
    Ok(members)
}

/// Tracks whether a position in JSON text is inside a string.
#[derive(Default)]
pub(super) struct StringState {
    is_inside: bool,
    is_escaped: bool,
}

impl StringState {
    /// Consumes a byte, and returns whether it is part of a string or one of its quotes.
    pub(super) fn accept(&mut self, byte: u8) -> bool {
        let was_inside = self.is_inside;
        self.is_inside ^= byte == b'"' && !self.is_escaped;
        self.is_escaped = was_inside && byte == b'\\' && !self.is_escaped;
        was_inside || self.is_inside
    }
}

fn remove_whitespace(json: &str) -> Cow<'_, str> {
    if !json.starts_with(['{', '[']) || !json.bytes().any(|byte| byte.is_ascii_whitespace()) {
        return Cow::Borrowed(json);
    }
    let mut state = StringState::default();
    // All other characters have the same effect on the state as a letter.
    let is_kept = |char: &char| {
        state.accept(u8::try_from(*char).unwrap_or(b'a')) || !char.is_ascii_whitespace()
    };
    Cow::Owned(json.chars().filter(is_kept).collect())
}

/// Returns whether two column names differ at most in letter case and surrounding spaces.
pub(super) fn is_same_name(first: &str, second: &str) -> bool {
    let fold = char::to_lowercase;
    first.trim().chars().flat_map(fold).eq(second.trim().chars().flat_map(fold))
}

/// Returns the position of `wanted` among `names`. An exact match is preferred.
pub(super) fn find_name<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
    wanted: &str,
) -> anyhow::Result<Option<usize>> {
    for is_match in [<str as PartialEq>::eq as fn(&str, &str) -> bool, is_same_name] {
        let mut matches = names.clone().enumerate().filter(|(_, name)| is_match(name, wanted));
        match (matches.next(), matches.next()) {
            (Some((index, _)), None) => return Ok(Some(index)),
            (Some((_, first)), Some((_, second))) => {
                bail!("{wanted:?} could mean the column {first:?} or {second:?}");
            }
            (None, _) => {}
        }
    }
    Ok(None)
}

pub(super) fn find_cell<'a>(
    members: &'a [Member<'_>],
    wanted: &str,
) -> anyhow::Result<Option<&'a Cell<'a>>> {
    let index = find_name(members.iter().map(|member| &*member.name), wanted)?;
    Ok(index.map(|index| &members[index].cell))
}

/// Like [`find_cell`], for a column that the command-line option `option` requires.
pub(super) fn require_cell<'a>(
    members: &'a [Member<'_>],
    wanted: &str,
    option: &str,
) -> anyhow::Result<&'a Cell<'a>> {
    let Some(cell) = find_cell(members, wanted)? else {
        let names = list_names(members.iter().map(|member| &*member.name));
        bail!("{option} needs {wanted:?}, but the row has {names}{}", template_hint([wanted]));
    };
    Ok(cell)
}

/// Returns the end of a message about missing columns, if one of them looks like a list of columns.
pub(super) fn template_hint<'a>(missing: impl IntoIterator<Item = &'a str>) -> &'static str {
    match missing.into_iter().any(|name| name.contains(',')) {
        true => "; to make a key of several columns, pass a template such as --key '{a}/{b}'",
        false => "",
    }
}

/// Formats column names for a message.
pub(super) fn list_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<String> = names.take(MAX_LISTED_NAMES + 1).map(excerpt).collect();
    if let Some(further) = names.get_mut(MAX_LISTED_NAMES) {
        "...".clone_into(further);
    }
    if names.is_empty() { "no columns".to_owned() } else { names.join(", ") }
}

/// Quotes the start of `text` for a message.
pub(super) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(MAX_EXCERPT_CHARS) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
