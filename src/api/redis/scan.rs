//! `SCAN` and `DBSIZE`, which go through all keys of a keyspace.
//!
//! The cursors of listings are texts, and those of Redis are numbers. So the node keeps the texts
//! of the last listings, by numbers that rise from a random one. Only this node knows them, until
//! it restarts.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::api::redis::commands::{integer, upper};
use crate::api::redis::execution::Place;
use crate::api::redis::reply::Value;
use crate::node::service::listing::{ListRequest, ListedRow, Listing};
use crate::protocol::kv::RequestError;
use crate::protocol::listing::LIST_ROWS_MAX;
use crate::types::Merge;

/// Cursors that are kept; of more, the oldest go.
const CURSORS_MAX: usize = 4096;

/// Bytes of a pattern behind the text with which it begins: the time that a comparison takes grows
/// with them.
pub(crate) const PATTERN_BYTES_MAX: usize = 256;

/// The cursors of listings that clients may go on with, each with the one before it.
#[derive(Debug, Default)]
pub(crate) struct Cursors(Mutex<BTreeMap<u64, (String, u64)>>);

impl Cursors {
    /// Goes on from a cursor to the next one, if there is one; the number that stands for it. A
    /// client that has got no answer may ask from the same one again, but from none before it: so
    /// a long scan takes the room of two.
    fn next(&self, from: u64, text: Option<String>, random: u64) -> u64 {
        let mut kept = self.0.lock();
        let before = kept.get(&from).map_or(0, |(_, before)| *before);
        kept.remove(&before);
        let Some(text) = text else { return 0 };
        // Some languages have no larger integers than 53 bits; 0 begins a listing.
        let number = kept.last_key_value().map_or(random >> 12, |(newest, _)| *newest) + 1;
        kept.insert(number, (text, from));
        if kept.len() > CURSORS_MAX {
            kept.pop_first();
        }
        number
    }

    fn get(&self, number: u64) -> Option<String> {
        self.0.lock().get(&number).map(|(text, _)| text.clone())
    }
}

/// `SCAN`, with one page of a listing for each call.
pub(crate) async fn scan(
    place: &Place<'_>,
    cursors: &Cursors,
    arguments: &[Bytes],
) -> Result<Value, Value> {
    let from = std::str::from_utf8(&arguments[1]).ok().and_then(|it| it.parse::<u64>().ok());
    let from = from.ok_or_else(|| Value::error("ERR invalid cursor"))?;
    let cursor = cursors.get(from);
    if from > 0 && cursor.is_none() {
        let problem = "ERR invalid cursor: this node does not know it; begin anew with 0";
        return Err(Value::error(problem));
    }
    let mut limit = None;
    let mut pattern = Bytes::from_static(b"*");
    let mut kind = None;
    let (options, rest) = arguments[2..].as_chunks::<2>();
    for [option, value] in options {
        match &*upper(option) {
            "MATCH" => pattern = value.clone(),
            "TYPE" => kind = Some(upper(value)),
            "COUNT" => {
                let count = u32::try_from(integer(value)?).ok().filter(|count| *count > 0);
                let count = count.ok_or_else(Value::syntax_error)?;
                limit = Some(count.min(LIST_ROWS_MAX));
            }
            _ => return Err(Value::syntax_error()),
        }
    }
    if !rest.is_empty() {
        return Err(Value::syntax_error());
    }
    let prefix = prefix(&pattern);
    let pattern = pattern.slice(prefix.len()..);
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Value::error(format!("ERR a pattern has at most {PATTERN_BYTES_MAX} bytes")));
    }
    let begin = prefix.len();
    let request = ListRequest { prefix, limit, cursor, keys_only: true };
    let Listing { mut rows, cursor } = list(place, request).await?;
    let is_of_sets = place.keyspace.merge() == Merge::Set;
    rows.retain(|ListedRow { key, is_set, .. }| {
        let found = if *is_set || is_of_sets { "SET" } else { "STRING" };
        let rest = key.0.get(begin..).unwrap_or_default();
        kind.as_ref().is_none_or(|kind| kind == found) && matches(&pattern, rest)
    });
    let next = cursors.next(from, cursor, place.node.local.env.random());
    let keys = rows.into_iter().map(|row| Value::Text(row.key.0)).collect();
    Ok(Value::List(vec![Value::text(next.to_string()), Value::List(keys)]))
}

/// `DBSIZE`, which counts by listing.
pub(crate) async fn count(place: &Place<'_>) -> Result<Value, Value> {
    let all = async {
        let mut count = 0;
        let mut cursor = None;
        loop {
            let limit = Some(LIST_ROWS_MAX);
            let prefix = Bytes::new();
            let request = ListRequest { prefix, limit, cursor, keys_only: true };
            let page = list(place, request).await?;
            count += page.rows.len() as i64;
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok::<_, Value>(Value::Number(count));
            }
        }
    };
    let counted = tokio::time::timeout(place.node.limits().request_timeout_max, all).await;
    let late = "ERR there are more keys than can be counted within request_timeout_max";
    counted.unwrap_or_else(|_| Err(Value::error(late)))
}

async fn list(place: &Place<'_>, request: ListRequest) -> Result<Listing, RequestError> {
    place.node.list(request, place.options.clone()).await
}

/// The bytes with which all begins that fits a pattern.
fn prefix(pattern: &Bytes) -> Bytes {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    pattern.slice(..special.unwrap_or(pattern.len()))
}

/// Whether a text fits a pattern of `*`, `?`, `[a-c]`, `[^a]` and `\`.
///
/// Only the last `*` is ever tried anew: what those before it took need not change. So the time is
/// bounded by the product of both lengths, whatever somebody sends.
pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut rest = pattern;
    let mut left = text;
    let mut last_star: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', after @ ..] = rest {
            last_star = Some((after, left));
            rest = after;
            continue;
        }
        match (left.split_first(), one(rest, left.first().copied())) {
            (Some((_, further)), Some(after)) => (rest, left) = (after, further),
            (None, _) if rest.is_empty() => return true,
            _ => match last_star {
                Some((after, [_, further @ ..])) => {
                    last_star = Some((after, further));
                    (rest, left) = (after, further);
                }
                _ => return false,
            },
        }
    }
}

/// The pattern behind its first element, if that fits the byte.
fn one(pattern: &[u8], byte: Option<u8>) -> Option<&[u8]> {
    let byte = byte?;
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', class @ ..] => {
            let is_not = class.first() == Some(&b'^');
            let mut class = &class[usize::from(is_not)..];
            let mut fits = false;
            while let [first, rest @ ..] = class
                && *first != b']'
            {
                let (from, to, rest) = match class {
                    [b'\\', it, rest @ ..] => (it, it, rest),
                    [from, b'-', to, rest @ ..] => (from, to, rest),
                    _ => (first, first, rest),
                };
                fits |= (*from.min(to)..=*from.max(to)).contains(&byte);
                class = rest;
            }
            (fits != is_not).then_some(class.get(1..).unwrap_or_default())
        }
        [b'\\', it, rest @ ..] | [it, rest @ ..] => (*it == byte).then_some(rest),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_are_those_of_redis() {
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
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
        let pattern = "*a".repeat(500);
        let text = "a".repeat(2000) + "b";
        assert!(!matches(pattern.as_bytes(), text.as_bytes()), "and it does not take for ever");
    }

    #[test]
    fn a_scan_keeps_two_cursors_and_the_oldest_go() {
        let cursors = Cursors::default();
        let next = |from, text: &str| cursors.next(from, Some(text.to_owned()), 41 << 12);
        assert_eq!((next(0, "a"), next(42, "b"), next(43, "c")), (42, 43, 44));
        let kept = || [42, 43, 44].map(|number| cursors.get(number).is_some());
        assert_eq!(kept(), [false, true, true]);
        assert_eq!(cursors.next(44, None, 0), 0, "it was the last page");
        assert_eq!(kept(), [false, false, true]);
        for _ in 0..CURSORS_MAX {
            next(0, "d");
        }
        assert_eq!(kept(), [false; 3]);
    }

    proptest! {
        #[test]
        fn all_that_fits_begins_with_the_prefix(pattern: Vec<u8>, text: Vec<u8>) {
            let begin = prefix(&Bytes::from(pattern.clone()));
            prop_assert!(!matches(&pattern, &text) || text.starts_with(&begin));
            prop_assert!(matches(&[&begin[..], b"*"].concat(), &[&begin[..], &text].concat()));
        }
    }
}
