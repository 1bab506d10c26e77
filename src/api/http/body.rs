//! The value in the body of a PUT or an append: `{"value":"text"}`, or raw bytes as
//! `application/octet-stream`. A transaction's body is JSON of its own.
//!
//! Everything that is not declared to be raw bytes is read as JSON, so that curl's default
//! content type (`application/x-www-form-urlencoded`) does what its user means.

use std::error::Error;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, header};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::api::batch;
use crate::codec::{Result, invalid};
use crate::config::Limits;
use crate::protocol::kv::RequestError;

/// Bytes of JSON that one byte of a string takes at most: `\u0000`.
const JSON_BYTES_PER_BYTE_MAX: usize = 6;
/// Bytes of JSON around the string.
const JSON_FRAME_BYTES_MAX: usize = 1024;
/// Fields and elements of one body of JSON. Each may take hundreds of bytes once it is parsed.
const JSON_PARTS_MAX: usize = 50_000;
/// Bytes set aside at once for a body whose length the client has told.
const RESERVE_BYTES_MAX: usize = 64 << 10;
/// Bytes of a body above its limit that are read and thrown away before the error is sent. Most
/// clients read no answer while they send, and would see a broken connection instead of the error.
const DISCARD_BYTES_MAX: usize = 8 << 20;

/// How long that may take once a body was refused before its end.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(1);

pub(crate) const OCTET_STREAM: &str = "application/octet-stream";

/// The form of a value on its way in or out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// `{"value":"text"}`.
    Json,
    Raw,
}

impl Form {
    pub(crate) fn of_body(headers: &HeaderMap) -> Form {
        let raw = media_types(headers, header::CONTENT_TYPE).any(is_octet_stream);
        if raw { Form::Raw } else { Form::Json }
    }

    /// The form that a client accepts; JSON unless it asks for raw bytes and not for JSON.
    pub(crate) fn accepted(headers: &HeaderMap) -> Form {
        let raw = media_types(headers, header::ACCEPT).any(is_octet_stream);
        let json = media_types(headers, header::ACCEPT)
            .any(|media| media.eq_ignore_ascii_case("application/json"));
        if raw && !json { Form::Raw } else { Form::Json }
    }

    fn body_bytes_max(self, limits: &Limits) -> usize {
        match self {
            Form::Raw => limits.value_bytes_max,
            Form::Json => limits
                .value_bytes_max
                .saturating_mul(JSON_BYTES_PER_BYTE_MAX)
                .saturating_add(JSON_FRAME_BYTES_MAX),
        }
    }
}

/// Media types of a header without their parameters.
fn media_types(headers: &HeaderMap, name: header::HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).filter_map(|one| one.split(';').next().map(str::trim))
}

fn is_octet_stream(media: &str) -> bool {
    media.eq_ignore_ascii_case(OCTET_STREAM)
}

/// Reads a whole body, but keeps no more of it than the form of a value may take.
///
/// # Errors
/// [`RequestError::TooLarge`] naming `value_bytes_max`; [`RequestError::Invalid`] when the body
/// breaks off or takes longer than any request may; [`RequestError::Overloaded`] when too much is
/// pending.
pub(crate) async fn read(headers: &HeaderMap, body: Body, limits: &Limits) -> Result<Bytes> {
    let limit = ("value_bytes_max", limits.value_bytes_max);
    gather(headers, body, limit, Form::of_body(headers).body_bytes_max(limits)).await
}

/// Reads the body of a transaction, as large as a message of gRPC may be.
pub(crate) async fn read_transaction(
    headers: &HeaderMap,
    body: Body,
    limits: &Limits,
) -> Result<Bytes> {
    let max = batch::request_bytes_max(limits);
    gather(headers, body, ("batch_bytes_max", max), max).await
}

/// Reads a body of at most `max` bytes. A larger one exceeds the named limit, which has this value.
async fn gather(
    headers: &HeaderMap,
    body: Body,
    (limit, limit_max): (&'static str, usize),
    max: usize,
) -> Result<Bytes> {
    let exceeded = |got| RequestError::TooLarge { limit, max: limit_max, got };
    let told = told_len(headers);
    if told > max && headers.contains_key(header::EXPECT) {
        return Err(exceeded(told));
    }
    let mut whole = BytesMut::with_capacity(told.min(RESERVE_BYTES_MAX));
    let mut received = 0;
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => {
                drop(whole);
                discard(chunks).await;
                return Err(failure(&error));
            }
        };
        received += chunk.len();
        if received.max(told) <= max {
            whole.extend_from_slice(&chunk);
        } else if received > max.saturating_add(DISCARD_BYTES_MAX) {
            break;
        }
    }
    let got = received.max(told);
    if got > max { Err(exceeded(got)) } else { Ok(whole.freeze()) }
}

/// Throws away what a client still sends of a body that was refused, so that it reads the answer.
async fn discard(chunks: BodyDataStream) {
    let mut bytes_left = DISCARD_BYTES_MAX;
    let rest = chunks.take_while(|chunk| {
        bytes_left = bytes_left.saturating_sub(chunk.as_ref().map_or(usize::MAX, Bytes::len));
        std::future::ready(bytes_left > 0)
    });
    // A client that has stopped sending may be told at once.
    let _late = tokio::time::timeout(DISCARD_TIME_MAX, rest.for_each(async |_| {})).await;
}

/// Why a body did not come: what this node refused it for, or what its client did.
fn failure(error: &(dyn Error + 'static)) -> RequestError {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    let refusal = causes.filter_map(|error| error.downcast_ref::<RequestError>()).next();
    refusal.cloned().unwrap_or_else(|| invalid("body", format!("broke off: {error}")))
}

fn told_len(headers: &HeaderMap) -> usize {
    let told = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    told.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutBody {
    value: String,
}

pub(crate) fn text(body: &[u8]) -> Result<String> {
    let right =
        r#"send {"value":"text"}, or raw bytes with Content-Type: application/octet-stream"#;
    parse(body, right).map(|PutBody { value }| value)
}

/// Reads a body of JSON; an error says what would be right.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8], right: &str) -> Result<T> {
    let got = count_parts(body);
    if got > JSON_PARTS_MAX {
        let problem = format!("JSON has {JSON_PARTS_MAX} fields and elements at most; got {got}");
        return Err(invalid("body", format!("{problem}; send fewer at once")));
    }
    serde_json::from_slice(body).map_err(|error| invalid("body", format!("{error}; {right}")))
}

/// Counts the fields of objects and the elements of arrays. An empty object or array has one.
fn count_parts(json: &[u8]) -> usize {
    let mut parts = 0;
    let mut is_text = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_text = !is_text,
            b'\\' => drop(bytes.next()),
            b'{' | b'[' | b',' if !is_text => parts += 1,
            _ => {}
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn json_of_very_many_parts_is_refused_before_it_is_parsed() {
        let cases = [(r#"{"a":[1,2],"b":{}}"#, 5), (r#"["{[,","\",[","\\",","]"#, 4), ("7", 0)];
        for (json, parts) in cases {
            assert_eq!(count_parts(json.as_bytes()), parts, "{json}");
        }
        let zeros = |count| format!("[{}]", vec!["0"; count].join(","));
        assert!(parse::<Vec<u8>>(zeros(JSON_PARTS_MAX).as_bytes(), "").is_ok());
        let error = parse::<Vec<u8>>(zeros(JSON_PARTS_MAX + 1).as_bytes(), "").unwrap_err();
        assert!(error.to_string().contains("50000 fields and elements at most; got 50001"));
    }

    fn too_large(limits: &Limits, got: usize) -> RequestError {
        RequestError::TooLarge { limit: "value_bytes_max", max: limits.value_bytes_max, got }
    }

    fn headers(name: header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_str(value).expect("a header"))])
    }

    #[test]
    fn only_octet_stream_is_raw() {
        let form = |value| Form::of_body(&headers(header::CONTENT_TYPE, value));
        assert_eq!(form("application/octet-stream"), Form::Raw);
        assert_eq!(form("Application/Octet-Stream; charset=binary"), Form::Raw);
        for other in ["application/json", "application/x-www-form-urlencoded", "text/plain", ""] {
            assert_eq!(form(other), Form::Json, "{other}");
        }
        assert_eq!(Form::of_body(&HeaderMap::new()), Form::Json);
    }

    #[test]
    fn raw_answers_are_for_those_who_ask() {
        let form = |value| Form::accepted(&headers(header::ACCEPT, value));
        assert_eq!(form("application/octet-stream"), Form::Raw);
        assert_eq!(form("text/html, application/octet-stream;q=0.9"), Form::Raw);
        assert_eq!(form("application/octet-stream, application/json"), Form::Json);
        assert_eq!(form("*/*"), Form::Json);
        assert_eq!(Form::accepted(&HeaderMap::new()), Form::Json);
    }

    #[test]
    fn text_comes_from_json_and_nothing_else() {
        assert_eq!(text(br#" {"value":"b\u00e4r"} "#).as_deref(), Ok("bär"));
        assert_eq!(text(br#"{"value":""}"#).as_deref(), Ok(""));
        let bad = ["", "bar", "{}", r#"{"value":1}"#, r#"{"value":null}"#, r#"{"valeu":"x"}"#];
        for body in bad.into_iter().chain([r#"{"value":"x","w":3}"#, r#"{"value":"x"} y"#]) {
            let error = text(body.as_bytes()).expect_err(body).to_string();
            assert!(error.starts_with("body: "), "{body}: {error}");
            assert!(error.contains(r#"send {"value":"text"}"#), "{body}: {error}");
            assert!(error.contains(OCTET_STREAM), "{body}: {error}");
        }
    }

    #[tokio::test]
    async fn a_body_is_read_up_to_its_limit() {
        let limits = Limits { value_bytes_max: 10, ..Limits::default() };
        let raw = headers(header::CONTENT_TYPE, OCTET_STREAM);
        let ten = read(&raw, Body::from("0123456789"), &limits).await;
        assert_eq!(ten, Ok(Bytes::from_static(b"0123456789")));
        let eleven = read(&raw, Body::from("0123456789x"), &limits).await;
        assert_eq!(eleven, Err(too_large(&limits, 11)));
        let json = r#"{"value":"\u0030\u0030\u0030\u0030\u0030\u0030\u0030\u0030\u0030\u0030"}"#;
        let escaped = read(&HeaderMap::new(), Body::from(json), &limits).await;
        assert_eq!(escaped.ok().and_then(|body| text(&body).ok()).as_deref(), Some("0000000000"));
    }

    #[tokio::test]
    async fn a_transaction_is_read_up_to_a_limit_of_its_own() {
        let limits = Limits { value_bytes_max: 10, ..Limits::default() };
        let max = batch::request_bytes_max(&limits);
        let whole = Bytes::from(vec![b'x'; max]);
        let read = read_transaction(&HeaderMap::new(), Body::from(whole.clone()), &limits).await;
        assert_eq!(read.map(|body| body.len()), Ok(max));
        let more = Body::from([&whole[..], b"x"].concat());
        let refused = read_transaction(&HeaderMap::new(), more, &limits).await;
        let limit = "batch_bytes_max";
        assert_eq!(refused, Err(RequestError::TooLarge { limit, max, got: max + 1 }));
    }

    #[tokio::test]
    async fn a_client_that_waits_to_be_asked_is_refused_before_it_sends() {
        let limits = Limits { value_bytes_max: 10, ..Limits::default() };
        let mut told = headers(header::CONTENT_TYPE, OCTET_STREAM);
        told.insert(header::CONTENT_LENGTH, HeaderValue::from_static("5000000000"));
        told.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        let silent = futures_util::stream::pending::<Result<Bytes, std::io::Error>>();
        let refused = read(&told, Body::from_stream(silent), &limits).await;
        assert_eq!(refused, Err(too_large(&limits, 5_000_000_000)));
    }

    #[tokio::test]
    async fn an_endless_body_is_refused_after_a_bounded_part_of_it() {
        let limits = Limits { value_bytes_max: 10, ..Limits::default() };
        let raw = headers(header::CONTENT_TYPE, OCTET_STREAM);
        let chunk = Bytes::from(vec![0; 1 << 20]);
        let endless =
            futures_util::stream::repeat_with(move || Ok::<_, std::io::Error>(chunk.clone()));
        let refused = read(&raw, Body::from_stream(endless), &limits).await;
        assert_eq!(refused, Err(too_large(&limits, DISCARD_BYTES_MAX + (1 << 20))));
    }
}
