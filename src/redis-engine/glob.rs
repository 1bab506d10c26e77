//! Glob patterns, as `KEYS`, the scan commands and `PSUBSCRIBE` use them.

use coterie_core::collection::store::transaction::{ShardTransaction, TransactionError};

use crate::command::{CommandError, CommandResult};

/// Maximum size of a pattern, not counting its [literal prefix](literal_prefix). The limit bounds
/// the time needed to match one name.
const MAX_PATTERN_BYTES: usize = 256;

/// Checks that a client's pattern is short enough to be matched quickly.
///
/// # Errors
/// Fails if the part after the literal prefix is too long.
pub fn check_pattern(pattern: &[u8]) -> CommandResult<()> {
    if pattern.len() - literal_prefix(pattern).len() > MAX_PATTERN_BYTES {
        return Err(CommandError::invalid(format!(
            "pattern exceeds {MAX_PATTERN_BYTES} bytes after its literal prefix; use a shorter \
             pattern"
        )));
    }
    Ok(())
}

/// Like [`glob_match`], but fails once the deadline of the transaction has passed.
pub(crate) fn match_before_deadline(
    transaction: &ShardTransaction<'_>,
    pattern: &[u8],
    text: &[u8],
) -> Result<bool, TransactionError> {
    transaction.charge_work(text.len() * pattern.len().min(MAX_PATTERN_BYTES))?;
    Ok(glob_match(pattern, text))
}

/// Returns the part of a glob pattern before its first special character. Every matching key starts
/// with these bytes.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}

/// Returns whether `text` matches a glob pattern with `*`, `?`, `[a-c]`, `[^a]` and `\`.
///
/// After a mismatch, the search backtracks only to the most recent `*`, because that `*` can
/// consume any extra bytes that an earlier one could. The running time is therefore proportional to
/// at most the pattern length times the text length, even for a malicious pattern.
pub fn glob_match(pattern: &[u8], text: &[u8]) -> bool {
    let mut rest = pattern;
    let mut input = text;
    let mut last_star: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', after @ ..] = rest {
            if after.is_empty() {
                return true;
            }
            last_star = Some((after, input));
            rest = after;
            continue;
        }
        match (input.split_first(), match_first_pattern_element(rest, input.first().copied())) {
            (Some((_, remaining)), Some(after)) => {
                rest = after;
                input = remaining;
            }
            (None, _) if rest.is_empty() => return true,
            // Mismatch: let the last `*` consume one more byte, and retry.
            _ => match last_star {
                Some((after, [_, remaining @ ..])) => {
                    last_star = Some((after, remaining));
                    rest = after;
                    input = remaining;
                }
                _ => return false,
            },
        }
    }
}

/// Matches `byte` against the first element of `pattern`. Returns the rest of the pattern on
/// success.
fn match_first_pattern_element(pattern: &[u8], byte: Option<u8>) -> Option<&[u8]> {
    let byte = byte?;
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', class @ ..] => {
            let is_negated = class.first() == Some(&b'^');
            let mut class = &class[usize::from(is_negated)..];
            let mut in_class = false;
            while let [first, rest @ ..] = class
                && *first != b']'
            {
                let (from, to, rest) = match class {
                    [b'\\', literal, rest @ ..] => (literal, literal, rest),
                    [from, b'-', to, rest @ ..] => (from, to, rest),
                    _ => (first, first, rest),
                };
                in_class |= (*from.min(to)..=*from.max(to)).contains(&byte);
                class = rest;
            }
            (in_class != is_negated).then_some(class.get(1..).unwrap_or_default())
        }
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn glob_matches_like_redis() {
        let cases = [
            ("", "", true),
            ("", "a", false),
            ("*", "", true),
            ("user:*", "user:42", true),
            ("user:*", "use", false),
            ("*:4?", "user:42", true),
            ("*a*b", "aXbXab", true),
            ("*a*b", "aXbXa", false),
            ("h[ae]llo", "hallo", true),
            ("h[^ae]llo", "hallo", false),
            ("h[a-c]", "hb", true),
            ("h[c-a]", "hb", true),
            (r"h\*", "h*", true),
            (r"h\*", "ha", false),
            (r"[\]]", "]", true),
            ("[ab", "b", true),
            ("a", "ab", false),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(
                glob_match(pattern.as_bytes(), text.as_bytes()),
                expected,
                "{pattern} {text}"
            );
        }
        let pattern = "*a".repeat(500);
        let text = "a".repeat(2000) + "b";
        assert!(
            !glob_match(pattern.as_bytes(), text.as_bytes()),
            "must finish without exponential backtracking"
        );
    }

    #[test]
    fn literal_prefix_does_not_count_toward_the_pattern_limit() {
        let pattern = "a".repeat(1000) + &"?".repeat(MAX_PATTERN_BYTES);
        assert!(check_pattern(pattern.as_bytes()).is_ok());
        assert!(check_pattern((pattern + "a").as_bytes()).is_err());
    }

    proptest! {
        #[test]
        fn text_matching_glob_starts_with_its_literal_prefix(pattern: Vec<u8>, text: Vec<u8>) {
            let start = literal_prefix(&pattern);
            prop_assert!(!glob_match(&pattern, &text) || text.starts_with(start));
            prop_assert!(glob_match(&[start, b"*"].concat(), &[start, &text].concat()));
        }
    }
}
