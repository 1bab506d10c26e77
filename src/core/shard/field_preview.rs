//! What a rejection reports about a field of a hash.

use std::fmt;

use crate::codec::codec_structs;
use crate::types::Key;

/// The maximum length of a name or a value that a rejection repeats. A session caches the rejection.
const MAX_PREVIEW_BYTES: usize = 100;

/// The start of a field's name or value, for an error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preview {
    start: Key,
    is_truncated: bool,
}

/// The field of a condition that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldState {
    /// The name of the field.
    pub name: Preview,
    /// Its value, or `None` if it does not exist.
    pub value: Option<Preview>,
}

impl Preview {
    /// Keeps the start of `bytes`, without splitting a character.
    pub fn new(bytes: &[u8]) -> Preview {
        let end = str::from_utf8(bytes).map_or(bytes.len().min(MAX_PREVIEW_BYTES), |text| {
            text.floor_char_boundary(MAX_PREVIEW_BYTES)
        });
        Preview { start: Key::new(&bytes[..end]), is_truncated: end < bytes.len() }
    }
}

impl fmt::Display for Preview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.is_truncated { " (truncated)" } else { "" };
        write!(f, "{}{mark}", self.start.quoted())
    }
}

impl fmt::Display for FieldState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "field {} is {value}", self.name),
            None => write!(f, "field {} does not exist", self.name),
        }
    }
}

codec_structs! {
    Preview { start, is_truncated }
    FieldState { name, value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_cut_between_characters() {
        let shown = Preview::new(format!("x{}", "\u{e9}".repeat(500)).as_bytes()).to_string();
        assert_eq!(shown, format!("\"x{}\" (truncated)", "\u{e9}".repeat(49)));
        assert_eq!(Preview::new(b"a\n").to_string(), r#""a\n""#);
    }
}
