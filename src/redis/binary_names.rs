//! Stores arbitrary bytes as the field names and set elements of records, which are text.
//!
//! Bytes that are not UTF-8 become a NUL character followed by their hexadecimal digits. So does
//! text that already looks like such a name. Every name thus has exactly one form on each side.

use bytes::Bytes;
use coterie_core::types::{from_hex, hex};

const MARKER: char = '\0';

/// Returns the text that a record stores for a client's name.
pub(crate) fn to_stored_name(name: Bytes) -> Bytes {
    if needs_escape(&name) { format!("{MARKER}{}", hex(&name)).into() } else { name }
}

/// The inverse of [`to_stored_name`].
pub(crate) fn from_stored_name(stored: Bytes) -> Bytes {
    unescape(&stored).map_or(stored, Bytes::from)
}

fn needs_escape(name: &[u8]) -> bool {
    str::from_utf8(name).is_err() || unescape(name).is_some()
}

fn unescape(stored: &[u8]) -> Option<Vec<u8>> {
    let digits = str::from_utf8(stored).ok()?.strip_prefix(MARKER)?;
    from_hex(digits).filter(|name| hex(name) == digits && needs_escape(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_binary_and_ambiguous_names_are_escaped() {
        let cases: [(&[u8], &str); 5] = [
            (b"ff", "ff"),
            (b"\xff", "\0ff"),
            (b"\0ff", "\x00006666"),
            (b"\0FF", "\0FF"),
            (b"\x0061", "\x0061"),
        ];
        for (name, stored) in cases {
            assert_eq!(to_stored_name(name.into()), stored);
            assert_eq!(from_stored_name(stored.into()), name);
        }
    }
}
