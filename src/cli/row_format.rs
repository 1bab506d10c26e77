//! Formats a key and its value as one line of text or JSON, for `scan` and `watch`.

use serde_json::{Value, json};

use crate::cli::output::{key_json_field, value_json_field};

/// Escapes backslashes and control characters, so that the text stays on one line and cannot
/// control the terminal.
fn escape_control_chars(text: &str) -> String {
    let escape_char = |char: char| match char {
        '\\' => "\\\\".to_owned(),
        char if char.is_control() => char.escape_default().to_string(),
        char => char.to_string(),
    };
    text.chars().map(escape_char).collect()
}

/// Formats a key, followed by a tab and its value if there is one.
pub(super) fn format_row(key: &[u8], value: Option<&[u8]>) -> String {
    let key = match key_json_field(key) {
        ("key", text) => escape_control_chars(&text),
        (_, digits) => format!("0x{digits}"),
    };
    match value.map(value_json_field) {
        None => key,
        Some(("value", text)) => format!("{key}\t{}", escape_control_chars(&text)),
        Some((_, digits)) => format!("{key}\t0x{digits}"),
    }
}

/// Builds a JSON object with a key, its version and, if present, its value.
pub(super) fn key_value_json(key: &[u8], version: &str, value: Option<&[u8]>) -> Value {
    let (key_field, key) = key_json_field(key);
    let mut body = json!({ key_field: key, "version": version });
    if let Some((name, text)) = value.map(value_json_field) {
        body[name] = text.into();
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_escaped_to_one_line() {
        let text = |value| format_row(b"a\tb", value);
        assert_eq!(format_row(b"\xff", None), "0xff");
        assert_eq!(text(None), "a\\tb");
        assert_eq!(text(Some(b"x\ny\\")), "a\\tb\tx\\ny\\\\");
        assert_eq!(text(Some(&[0xff, 1])), "a\\tb\t0xff01");
    }
}
