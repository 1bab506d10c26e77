//! `SCAN` and `DBSIZE`, which iterate over all keys of a keyspace.
//!
//! Coterie paginates key listings with string cursors, but Redis clients expect integer cursors.
//! Each node therefore stores its most recent string cursors in memory and gives clients an integer
//! for each one. The integers count up from a random start. An integer cursor is valid only on the
//! node that issued it, until that node restarts.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::kv::RequestError;
use coterie_core::listing::MAX_LIST_ROWS;
use coterie_node::service::listing::{KeyBounds, KeyPage, ListRequest, ListedRow};
use parking_lot::Mutex;

use crate::arguments::{Argument, to_value};
use crate::commands::{parse_integer, to_upper};
use crate::execution::CommandExecutor;
use crate::reply::RespValue;

/// Maximum number of stored cursors. The oldest are evicted first.
const MAX_CURSORS: usize = 4096;

/// Maximum size of a glob pattern, not counting the literal prefix before its first special
/// character. The limit bounds the time needed to match one key.
pub(crate) const MAX_PATTERN_BYTES: usize = 256;

/// The cursors of the `SCAN` iterations in progress. Redis clients are given integer cursors. Each
/// integer cursor maps to two values: Coterie's string cursor for the same position, and the
/// integer cursor of the previous page.
#[derive(Debug, Default)]
pub(crate) struct ScanCursors(Mutex<BTreeMap<u64, (String, u64)>>);

impl ScanCursors {
    /// Stores `text`, the string cursor of the next page, and returns the integer cursor that the
    /// Redis client uses for it. Returns 0 if `text` is `None`, which means that the scan is
    /// complete.
    ///
    /// `from` is the integer cursor that the client just sent. It stays valid so that the client
    /// can retry after a lost reply, but the cursor before it is removed. A scan of any length thus
    /// uses two entries. `random` determines the integer cursor when no cursors are stored yet.
    fn store_next_cursor(&self, from: u64, text: Option<String>, random: u64) -> u64 {
        let mut stored = self.0.lock();
        let previous = stored.get(&from).map_or(0, |(_, previous)| *previous);
        stored.remove(&previous);
        let Some(text) = text else { return 0 };
        // Keep cursors below 2^53, because some client languages cannot represent larger integers
        // exactly. Never issue 0, because a client sends 0 to start a new scan.
        let number = stored.last_key_value().map_or(random >> 12, |(newest, _)| *newest) + 1;
        stored.insert(number, (text, from));
        if stored.len() > MAX_CURSORS {
            stored.pop_first();
        }
        number
    }

    /// Returns the string cursor stored for the integer cursor `number`.
    fn string_cursor_for(&self, number: u64) -> Option<String> {
        self.0.lock().get(&number).map(|(text, _)| text.clone())
    }
}

/// Executes the Redis `SCAN` command. Each call fetches one page of keys.
pub(crate) async fn run_scan_command(
    executor: &CommandExecutor<'_>,
    cursors: &ScanCursors,
    arguments: &[Argument],
) -> Result<RespValue, RespValue> {
    let from =
        std::str::from_utf8(&arguments[1]).ok().and_then(|digits| digits.parse::<u64>().ok());
    let from = from.ok_or_else(|| RespValue::error("ERR invalid cursor"))?;
    let cursor = cursors.string_cursor_for(from);
    if from > 0 && cursor.is_none() {
        let problem = "ERR invalid cursor: it expired or was issued by another node; restart the scan with \
             cursor 0";
        return Err(RespValue::error(problem));
    }
    let mut limit = None;
    let mut pattern = Bytes::from_static(b"*");
    let mut kind = None;
    let (options, rest) = arguments[2..].as_chunks::<2>();
    for [option, value] in options {
        match &*to_upper(option) {
            "MATCH" => pattern = to_value(value),
            "TYPE" => kind = Some(to_upper(value)),
            "COUNT" => {
                let count = u32::try_from(parse_integer(value)?).ok().filter(|count| *count > 0);
                let count = count.ok_or_else(RespValue::syntax_error)?;
                limit = Some(count.min(MAX_LIST_ROWS));
            }
            _ => return Err(RespValue::syntax_error()),
        }
    }
    if !rest.is_empty() {
        return Err(RespValue::syntax_error());
    }
    // The storage layer filters by the literal prefix. The rest of the pattern is matched here.
    let prefix = literal_prefix(&pattern);
    let pattern = pattern.slice(prefix.len()..);
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(RespValue::error(format!(
            "ERR pattern exceeds {MAX_PATTERN_BYTES} bytes after its literal prefix; use a \
             shorter MATCH pattern"
        )));
    }
    let start = prefix.len();
    let bounds = KeyBounds::with_prefix(prefix);
    let request = ListRequest { bounds, limit, cursor, keys_only: true, ..ListRequest::default() };
    let KeyPage { mut rows, cursor, .. } = list_key_page(executor, request).await?;
    rows.retain(|ListedRow { key, is_set, .. }| {
        let found = if *is_set { "SET" } else { "STRING" };
        let rest = key.0.get(start..).unwrap_or_default();
        kind.as_ref().is_none_or(|kind| kind == found) && glob_match(&pattern, rest)
    });
    let next = cursors.store_next_cursor(from, cursor, executor.node.local.env.random());
    let keys = rows.into_iter().map(|row| RespValue::Bulk(row.key.to_bytes())).collect();
    Ok(RespValue::Array(vec![RespValue::bulk(next.to_string()), RespValue::Array(keys)]))
}

/// Executes the Redis `DBSIZE` command, which counts the keys of the selected keyspace by reading
/// all of them.
pub(crate) async fn run_dbsize_command(
    executor: &CommandExecutor<'_>,
) -> Result<RespValue, RespValue> {
    let count_all_keys = async {
        let mut count = 0;
        let mut cursor = None;
        loop {
            let request = ListRequest { cursor, count_only: true, ..ListRequest::default() };
            let page = list_key_page(executor, request).await?;
            count += page.count as i64;
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok::<_, RespValue>(RespValue::Integer(count));
            }
        }
    };
    let counted =
        tokio::time::timeout(executor.node.limits().max_request_timeout, count_all_keys).await;
    let timed_out = "ERR timed out while counting keys (--max-request-timeout); use SCAN to count a large \
         keyspace";
    counted.unwrap_or_else(|_| Err(RespValue::error(timed_out)))
}

async fn list_key_page(
    executor: &CommandExecutor<'_>,
    request: ListRequest,
) -> Result<KeyPage, RequestError> {
    executor.node.listing().list_keys(request, executor.options.clone()).await
}

/// Returns the part of a glob pattern before its first special character. Every matching key starts
/// with these bytes.
fn literal_prefix(pattern: &Bytes) -> Bytes {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    pattern.slice(..special.unwrap_or(pattern.len()))
}

/// Returns whether `text` matches a glob pattern with `*`, `?`, `[a-c]`, `[^a]` and `\`.
///
/// After a mismatch, the search backtracks only to the most recent `*`, because that `*` can
/// consume any extra bytes that an earlier one could. The running time is therefore proportional to
/// at most the pattern length times the text length, even for a malicious pattern.
pub(crate) fn glob_match(pattern: &[u8], text: &[u8]) -> bool {
    let mut rest = pattern;
    let mut input = text;
    let mut last_star: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', after @ ..] = rest {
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
    fn each_scan_keeps_two_cursors_and_oldest_cursors_are_evicted() {
        let cursors = ScanCursors::default();
        let next =
            |from, text: &str| cursors.store_next_cursor(from, Some(text.to_owned()), 41 << 12);
        assert_eq!((next(0, "a"), next(42, "b"), next(43, "c")), (42, 43, 44));
        let stored = || [42, 43, 44].map(|number| cursors.string_cursor_for(number).is_some());
        assert_eq!(stored(), [false, true, true]);
        assert_eq!(cursors.store_next_cursor(44, None, 0), 0, "the last page returns cursor 0");
        assert_eq!(stored(), [false, false, true]);
        for _ in 0..MAX_CURSORS {
            next(0, "d");
        }
        assert_eq!(stored(), [false; 3]);
    }

    proptest! {
        #[test]
        fn text_matching_glob_starts_with_its_literal_prefix(pattern: Vec<u8>, text: Vec<u8>) {
            let start = literal_prefix(&Bytes::from(pattern.clone()));
            prop_assert!(!glob_match(&pattern, &text) || text.starts_with(&start));
            prop_assert!(glob_match(&[&start[..], b"*"].concat(), &[&start[..], &text].concat()));
        }
    }
}
