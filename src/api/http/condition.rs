//! Parses the request headers that carry causal contexts, conditions (RFC 9110, section 13.1) and
//! sessions, and the conditions in JSON bodies.
//!
//! Conditions and sessions apply only to writes to strong keyspaces. A malformed or unsupported
//! condition is rejected, never ignored. So is a header that changes the meaning of a body.

use axum::http::{HeaderMap, Method};
use coterie_core::kv::{Guarantee, RequestError, RequestOptions};
use coterie_core::shard::command::{Precondition, SessionTag};
use coterie_core::types::Key;
use coterie_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::codec::{self, Result, invalid};
use crate::http::body::exactly_one;
use crate::http::reply::CONTEXT_HEADER;
use crate::http::uri::parse_digits;

/// Request headers that apply only to single-key requests. Other requests reject them.
pub(super) const SINGLE_KEY_HEADERS: &[&str] =
    &["if-match", "if-none-match", SESSION_HEADER, CONTEXT_HEADER];

/// Header that identifies a write so that its retries can be deduplicated.
pub(crate) const SESSION_HEADER: &str = "coterie-session";

/// A standard header that a node does not implement. Ignoring it would change the request's meaning.
struct UnsupportedHeader {
    name: &'static str,
    /// The value that is accepted, because it changes nothing.
    neutral_value: Option<&'static str>,
    problem: &'static str,
}

const PARTIAL_WRITE: &str = "a write cannot apply to a part of a value; send the whole value";
const ENCODED_BODY: &str = "request bodies are not decompressed; send the body without this coding";

const IF_UNMODIFIED_SINCE: UnsupportedHeader = UnsupportedHeader {
    name: "if-unmodified-since",
    neutral_value: None,
    problem: "keys have no modification date; make a write conditional with If-Match and an ETag",
};

const UNSUPPORTED_IN_WRITES: &[UnsupportedHeader] = &[
    // RFC 9110, section 14.5.
    UnsupportedHeader { name: "content-range", neutral_value: None, problem: PARTIAL_WRITE },
    UnsupportedHeader { name: "range", neutral_value: None, problem: PARTIAL_WRITE },
    UnsupportedHeader { name: "if-range", neutral_value: None, problem: PARTIAL_WRITE },
    UnsupportedHeader {
        name: "content-encoding",
        neutral_value: Some("identity"),
        problem: ENCODED_BODY,
    },
    // Hyper accepts any list that ends with `chunked`, and decodes only that coding.
    UnsupportedHeader {
        name: "transfer-encoding",
        neutral_value: Some("chunked"),
        problem: ENCODED_BODY,
    },
    IF_UNMODIFIED_SINCE,
];

/// A read may ignore `Range` and `If-Modified-Since`, because its status shows that the response is
/// the whole, current value.
const UNSUPPORTED_IN_READS: &[UnsupportedHeader] = &[
    UnsupportedHeader {
        name: "if-match",
        neutral_value: None,
        problem: "only applies to writes; compare the ETag of the response instead",
    },
    IF_UNMODIFIED_SINCE,
];

/// Rejects a request for keys that has a header which a node neither implements nor may ignore.
pub(crate) fn reject_unsupported_headers(method: &Method, headers: &HeaderMap) -> Result<()> {
    let unsupported = if method.is_safe() { UNSUPPORTED_IN_READS } else { UNSUPPORTED_IN_WRITES };
    for &UnsupportedHeader { name, neutral_value, problem } in unsupported {
        let is_neutral = |value: &[u8]| {
            neutral_value.is_some_and(|neutral| value.eq_ignore_ascii_case(neutral.as_bytes()))
        };
        if !headers.get_all(name).iter().all(|value| is_neutral(value.as_bytes())) {
            return Err(invalid(name, problem));
        }
    }
    Ok(())
}

/// Adds the causal context from the request's context header to `options`. Fails if the query
/// string already supplied a context.
pub(crate) fn apply_context_header(
    headers: &HeaderMap,
    options: RequestOptions,
) -> Result<RequestOptions> {
    let Some(text) = unique_header_value(headers, CONTEXT_HEADER)? else { return Ok(options) };
    if options.causal_token.is_some() {
        let problem = "specified twice; use either the header or the context parameter";
        return Err(invalid(CONTEXT_HEADER, problem));
    }
    match codec::parse_context(text) {
        Ok(seen) => Ok(RequestOptions { causal_token: Some(seen), ..options }),
        Err(RequestError::Invalid { problem, .. }) => Err(invalid(CONTEXT_HEADER, problem)),
        Err(other) => Err(other),
    }
}

/// Fails if `headers` contains any of `names`, which are headers that only apply to single-key
/// requests. `request_name` describes the kind of request in the error message.
pub(crate) fn reject_single_key_headers(
    headers: &HeaderMap,
    names: &[&'static str],
    request_name: &str,
) -> Result<()> {
    match names.iter().find(|name| headers.contains_key(**name)) {
        Some(&name) => Err(invalid(
            name,
            format!("only applies to single-key requests, not to {request_name}"),
        )),
        None => Ok(()),
    }
}

/// Adds a write's condition, session and idempotency key to `options`.
pub(crate) fn apply_write_headers(
    headers: &HeaderMap,
    options: RequestOptions,
) -> Result<RequestOptions> {
    let idempotency_key = codec::parse_idempotency_key(headers)?;
    let precondition = parse_precondition(headers)?;
    let guarantee = Guarantee::for_strong_write(precondition, parse_session_header(headers)?);
    add_guarantee(guarantee, RequestOptions { idempotency_key, ..options })
}

/// Adds the session header of a read request to `options`. Sessions are not valid on reads, but the
/// header is passed on so that the node rejects the read instead of silently ignoring the header.
pub(crate) fn apply_read_headers(
    headers: &HeaderMap,
    options: RequestOptions,
) -> Result<RequestOptions> {
    add_guarantee(Guarantee::for_strong_write(None, parse_session_header(headers)?), options)
}

fn add_guarantee(group: Guarantee, options: RequestOptions) -> Result<RequestOptions> {
    Ok(RequestOptions { guarantee: options.guarantee.combine(group)?, ..options })
}

/// The condition of an update, or of a transaction's `check` operation. Apart from `field`, exactly
/// one member must be set.
#[derive(Deserialize, ToSchema)]
#[serde(
    deny_unknown_fields,
    expecting = r#"a condition such as {"present":true} or {"value":"v"}"#
)]
#[schema(as = TransactionCondition)]
pub(crate) struct CheckBody {
    /// Applies the condition to this field of a hash, instead of the key. Not valid with `version`.
    field: Option<String>,
    /// The key has no value. Must be `true`.
    absent: Option<bool>,
    /// The key has a value. Must be `true`.
    present: Option<bool>,
    /// The key has this version.
    version: Option<String>,
    /// The key has this value.
    value: Option<String>,
    /// The value is an integer below this number. In all comparisons, a missing key counts as 0.
    less_than: Option<i64>,
    /// The value is an integer below or equal to this number.
    at_most: Option<i64>,
    /// The value is an integer above this number.
    greater_than: Option<i64>,
    /// The value is an integer above or equal to this number.
    at_least: Option<i64>,
}

impl CheckBody {
    /// Converts the condition on `key`, which is in the request field `argument`.
    pub(crate) fn into_proto(self, argument: &'static str, key: &Key) -> Result<v1::Condition> {
        use v1::condition::Expect;

        let expected = [
            self.absent.map(Expect::Absent),
            self.present.map(Expect::Present),
            self.version.map(Expect::Version),
            self.value.map(Expect::Value),
            self.less_than.map(Expect::LessThan),
            self.at_most.map(Expect::AtMost),
            self.greater_than.map(Expect::GreaterThan),
            self.at_least.map(Expect::AtLeast),
        ];
        let malformed = |problem: &str| {
            invalid(argument, format!("the check on key {} {problem}", key.quoted()))
        };
        let expect = exactly_one(expected.into_iter().flatten()).ok_or_else(|| {
            malformed(
                "must have exactly one condition; set one of absent, present, version, value, \
                 less_than, at_most, greater_than or at_least, such as {\"absent\":true}",
            )
        })?;
        let condition = v1::Condition { expect: Some(expect) };
        let Some(name) = self.field else { return Ok(condition) };
        let on_field = condition.on_field(name);
        on_field.ok_or_else(|| malformed("has a field and a version; only a key has a version"))
    }

    /// Adds the condition of a write to `key` to the write's options.
    pub(crate) fn add_to(self, key: &Key, options: &mut RequestOptions) -> Result<()> {
        let condition = codec::parse_condition(self.into_proto("condition", key)?)?;
        match &mut options.guarantee {
            Guarantee::StrongWrite { expect: Some(_), .. } => {
                let problem =
                    "cannot be combined with If-Match or If-None-Match; use a transaction";
                return Err(invalid("condition", problem));
            }
            Guarantee::StrongWrite { expect, .. } => *expect = Some(condition),
            other => {
                *other =
                    other.clone().combine(Guarantee::for_strong_write(Some(condition), None))?;
            }
        }
        Ok(())
    }
}

/// Parses `If-Match` and `If-None-Match`.
fn parse_precondition(headers: &HeaderMap) -> Result<Option<Precondition>> {
    let if_match = unique_header_value(headers, "if-match")?;
    let if_none_match = unique_header_value(headers, "if-none-match")?;
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (Some("*"), None) => Ok(Some(Precondition::Present)),
        (Some(tag), None) => parse_if_match(tag).map(Some),
        (None, Some("*")) => Ok(Some(Precondition::Absent)),
        (None, Some(tag)) => {
            let hint = "writes only support If-None-Match: *, which requires the key to be absent";
            Err(invalid("if-none-match", format!("unsupported value {tag}; {hint}")))
        }
        (Some(_), Some(_)) => Err(invalid("if-none-match", "cannot be combined with if-match")),
    }
}

fn parse_if_match(tag: &str) -> Result<Precondition> {
    if tag.starts_with("W/") {
        // A weak entity tag never matches (RFC 9110, section 13.1.1).
        return Ok(codec::ALWAYS_FAILS);
    }
    let inner = tag.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let Some(inner) = inner.filter(|inner| !inner.contains('"')) else {
        let hint =
            "use * or one ETag in double quotes, such as \"0192f3a4b5c60000-0000000000000000\"";
        return Err(invalid("if-match", format!("invalid entity tag {tag}; {hint}")));
    };
    // A quoted entity tag is valid HTTP even if it does not contain a Coterie version. Treat such a
    // tag as a condition that never matches.
    Ok(inner.parse().map_or(codec::ALWAYS_FAILS, codec::version_precondition))
}

/// Parses the session header: `client@start/sequence` or `client@start/sequence/acknowledged`.
fn parse_session_header(headers: &HeaderMap) -> Result<Option<SessionTag>> {
    let Some(text) = unique_header_value(headers, SESSION_HEADER)? else { return Ok(None) };
    let proto = parse_session(text).ok_or_else(|| {
        let hint = "use client@start/sequence or client@start/sequence/acknowledged, where start \
             is the Unix time in milliseconds at which the session began, such as \
             0123456789abcdef@1767225600000/2/1";
        invalid(SESSION_HEADER, format!("invalid session {text:?}; {hint}"))
    })?;
    codec::parse_session(&proto).map(Some)
}

fn parse_session(text: &str) -> Option<v1::Session> {
    let mut parts = text.split('/');
    let (client, start) = parts.next()?.split_once('@')?;
    let client = client.to_owned();
    let started_ms = parse_digits(start)?;
    let sequence = parse_digits(parts.next()?)?;
    let acknowledged_sequence = parts.next().map_or(Some(0), parse_digits)?;
    let session = v1::Session { client, started_ms, sequence, acknowledged_sequence };
    parts.next().is_none().then_some(session)
}

/// Returns the value of a header that may appear at most once.
fn unique_header_value<'h>(headers: &'h HeaderMap, name: &'static str) -> Result<Option<&'h str>> {
    let mut values = headers.get_all(name).into_iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(invalid(name, "specified twice; send this header only once"));
    }
    value.to_str().map(|text| Some(text.trim())).map_err(|_| invalid(name, "must be ASCII text"))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};
    use coterie_core::kv::CausalToken;
    use coterie_core::types::{ClientId, Revision, Version};
    use proptest::prelude::*;

    use super::*;

    const STRONG_VERSION_ETAG: &str = "\"0000000000000007-0000000000000000\"";
    const QUORUM_VERSION_ETAG: &str = "\"0000000000000007-0000000000000009\"";

    fn header_map_from_pairs(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    fn parse_write_headers(pairs: &[(&'static str, &'static str)]) -> Result<RequestOptions> {
        apply_write_headers(&header_map_from_pairs(pairs), RequestOptions::default())
    }

    #[test]
    fn conditional_headers_are_parsed() {
        let cases = [
            ("if-match", "*", Precondition::Present),
            ("if-match", STRONG_VERSION_ETAG, Precondition::Revision(Revision(7))),
            (
                "if-match",
                " \"0000000000000007-0000000000000000\" ",
                Precondition::Revision(Revision(7)),
            ),
            ("if-match", QUORUM_VERSION_ETAG, codec::ALWAYS_FAILS),
            ("if-match", "\"xyzzy\"", codec::ALWAYS_FAILS),
            ("if-match", "\"\"", codec::ALWAYS_FAILS),
            ("if-match", "W/\"0000000000000007-0000000000000000\"", codec::ALWAYS_FAILS),
            ("if-none-match", "*", Precondition::Absent),
        ];
        for (name, value, expected) in cases {
            let options = parse_write_headers(&[(name, value)]).expect(value);
            let guarantee = Guarantee::StrongWrite { expect: Some(expected), session: None };
            assert_eq!(options.guarantee, guarantee, "{name}: {value}");
        }
        assert_eq!(parse_write_headers(&[]), Ok(RequestOptions::default()));
    }

    #[test]
    fn context_in_both_header_and_query_is_rejected() {
        let version: Version = STRONG_VERSION_ETAG.trim_matches('"').parse().expect("a version");
        let request_headers =
            header_map_from_pairs(&[(CONTEXT_HEADER, "0000000000000007-0000000000000000")]);
        let by_header = apply_context_header(&request_headers, RequestOptions::default())
            .map(|options| options.causal_token);
        assert_eq!(by_header, Ok(Some(CausalToken::Version(version))));
        let from_query = RequestOptions {
            causal_token: Some(CausalToken::Version(version)),
            ..RequestOptions::default()
        };
        assert_eq!(
            apply_context_header(&HeaderMap::new(), from_query.clone()),
            Ok(from_query.clone())
        );
        let both =
            apply_context_header(&request_headers, from_query).expect_err("twice").to_string();
        assert!(both.starts_with("x-coterie-context: specified twice"), "{both}");
        let bad = apply_context_header(
            &header_map_from_pairs(&[(CONTEXT_HEADER, "7")]),
            RequestOptions::default(),
        );
        let bad = bad.expect_err("no version").to_string();
        assert!(bad.starts_with("x-coterie-context: ") && bad.contains("\"7\""), "{bad}");
    }

    /// A test case, consisting of the request headers, the expected prefix of the error message,
    /// and a substring that the message must contain.
    type RejectedHeaderCase = (&'static [(&'static str, &'static str)], &'static str, &'static str);

    #[test]
    fn unsupported_conditions_are_rejected() {
        const TWO: &str = "\"a\", \"b\"";
        let cases: [RejectedHeaderCase; 8] = [
            (&[("if-match", "7")], "if-match: ", "invalid entity tag"),
            (&[("if-match", "")], "if-match: ", "invalid entity tag"),
            (&[("if-match", "\"")], "if-match: ", "invalid entity tag"),
            (&[("if-match", TWO)], "if-match: ", "one ETag in double quotes"),
            (&[("if-none-match", STRONG_VERSION_ETAG)], "if-none-match: ", "If-None-Match: *"),
            (&[("if-match", "*"), ("if-none-match", "*")], "if-none-match: ", "combined"),
            (&[("if-match", "*"), ("if-match", "*")], "if-match: ", "twice"),
            (&[("if-match", "\u{f6}")], "if-match: ", "must be ASCII"),
        ];
        for (pairs, field, part) in cases {
            let mut all = HeaderMap::new();
            for (name, value) in pairs {
                let value = HeaderValue::from_bytes(value.as_bytes()).expect("a header");
                all.append(HeaderName::from_bytes(name.as_bytes()).expect("a name"), value);
            }
            let error =
                apply_write_headers(&all, RequestOptions::default()).expect_err(part).to_string();
            assert!(error.starts_with(field) && error.contains(part), "{pairs:?}: {error}");
        }
    }

    #[test]
    fn session_header_is_parsed() {
        let tag = |sequence, acknowledged| {
            let client = ClientId(0xab);
            let session =
                Some(SessionTag { client, started_ms: 5, sequence, acknowledged, request: None });
            Guarantee::StrongWrite { expect: None, session }
        };
        let session =
            |text| parse_write_headers(&[(SESSION_HEADER, text)]).map(|options| options.guarantee);
        assert_eq!(session("00000000000000ab@5/1"), Ok(tag(1, 0)));
        assert_eq!(session("00000000000000AB@5/12/7"), Ok(tag(12, 7)));
        let read = apply_read_headers(
            &header_map_from_pairs(&[(SESSION_HEADER, "00000000000000ab@5/1")]),
            RequestOptions::default(),
        );
        assert_eq!(read.map(|options| options.guarantee), Ok(tag(1, 0)));
        for bad in [
            "",
            "00000000000000ab",
            "00000000000000ab/1",
            "00000000000000ab@/1",
            "00000000000000ab@0/1",
            "00000000000000ab@5/",
            "00000000000000ab@5/+1",
            "00000000000000ab@5/x",
            "00000000000000ab@5/1/",
            "00000000000000ab@5/1/0/0",
            "00000000000000ab@5/0",
            "ab@5/1",
            "+0000000000000ab@5/1",
            "00000000000000ag@5/1",
            "/1",
        ] {
            let error = session(bad).expect_err(bad).to_string();
            assert!(error.contains("session"), "{bad}: {error}");
        }
    }

    proptest! {
        #[test]
        fn header_parsers_never_panic(
            name in prop::sample::select(vec!["if-match", "if-none-match", SESSION_HEADER, CONTEXT_HEADER]),
            value in "[ -~ö]{0,40}|[0-9a-f]{16}@[0-9]{0,21}/[0-9]{0,21}(/[0-9]{0,21})?",
        ) {
            let value = HeaderValue::from_bytes(value.as_bytes()).expect("a header");
            let headers = HeaderMap::from_iter([(HeaderName::from_static(name), value)]);
            let _parsed = apply_write_headers(&headers, RequestOptions::default());
            let _parsed = apply_context_header(&headers, RequestOptions::default());
        }
    }
}
