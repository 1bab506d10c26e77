//! The text forms of collections and their elements, and access to the fields of stream entries.

use std::fmt;

use bytes::Bytes;

use crate::data::text_or_bytes;
use crate::v1::{Collection, Element, EntryField};

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.length == 1 { "" } else { "s" };
        write!(f, "{} with {} element{plural}", self.r#type(), self.length)
    }
}

impl EntryField {
    /// Creates a field. The name and the value are each stored as text if they are valid UTF-8.
    pub fn new(name: impl Into<Bytes>, value: impl Into<Bytes>) -> EntryField {
        let mut field = EntryField::default();
        match text_or_bytes(name.into()) {
            Ok(text) => field.name = text,
            Err(bytes) => field.name_bytes = bytes,
        }
        match text_or_bytes(value.into()) {
            Ok(text) => field.value = text,
            Err(bytes) => field.value_bytes = bytes,
        }
        field
    }

    /// Returns the name, whether it is stored as text or as bytes.
    pub fn raw_name(&self) -> &[u8] {
        if self.name.is_empty() { &self.name_bytes } else { self.name.as_bytes() }
    }

    /// Returns the value, whether it is stored as text or as bytes.
    pub fn raw_value(&self) -> &[u8] {
        if self.value.is_empty() { &self.value_bytes } else { self.value.as_bytes() }
    }
}

impl Element {
    /// Returns the value of a field of a stream's entry. If the name is repeated, the last one wins.
    pub fn field(&self, name: impl AsRef<[u8]>) -> Option<&[u8]> {
        let field = self.fields.iter().rfind(|field| field.raw_name() == name.as_ref());
        field.map(EntryField::raw_value)
    }

    /// Returns the shortest text that parses to exactly the element's score, such as `2`, `0.1`,
    /// `1e100` or `-inf`. JSON carries scores in this form, because its numbers cannot be infinite.
    pub fn score_text(&self) -> Option<String> {
        self.score.map(|score| format!("{score:?}").trim_end_matches(".0").to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_text_is_short_and_exact() {
        for text in ["2", "100", "-0", "0.1", "0.30000000000000004", "1e100", "inf", "-inf"] {
            let element = Element { score: text.parse().ok(), ..Element::default() };
            assert_eq!(element.score_text().as_deref(), Some(text));
        }
    }
}
