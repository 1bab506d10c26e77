//! Bodies and headers of HTTP replies.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};

use crate::api::error;
use crate::codec;
use crate::protocol::group::reply::StepResult;
use crate::protocol::kv::{Receipt, Reply, RequestError};
use crate::types::{Version, hex};

pub(crate) const RECEIPT_HEADER: &str = "coterie-receipt";
/// The header that tells when a value ends, in Unix milliseconds.
pub(crate) const EXPIRES_AT_HEADER: HeaderName = HeaderName::from_static("x-coterie-expires-at");

/// The header that carries a key's context: of requests, what the client has seen; of answers, what
/// it may give back.
pub(crate) const CONTEXT: &str = "x-coterie-context";

/// An error, and the body of its answer.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HttpError {
    #[serde(rename = "error")]
    message: String,
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(flatten)]
    found: Option<Box<Found>>,
    #[serde(skip)]
    status: StatusCode,
    #[serde(skip)]
    leader: Option<SocketAddr>,
    #[serde(skip)]
    retry_after: Option<Duration>,
}

impl HttpError {
    /// An error that concerns no replica.
    pub(crate) fn new(status: StatusCode, code: &'static str, message: String) -> Self {
        let outcome = None;
        let found = None;
        let leader = None;
        let retry_after = None;
        HttpError { status, code, message, outcome, found, leader, retry_after }
    }

    /// Names the node that leads the partition.
    #[must_use]
    pub(crate) fn with_leader(self, leader: Option<SocketAddr>) -> Self {
        HttpError { leader, ..self }
    }
}

/// The state of a key whose condition did not hold.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Found {
    /// The step of the transaction, from 0.
    step: usize,
    /// Whether the key had a value.
    found: bool,
    /// The value, unless it is no text or a repeated answer leaves it out for its size.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// When it was last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

impl Found {
    fn of(error: &RequestError) -> Option<Box<Found>> {
        let RequestError::ConditionFailed { step, current } = error else { return None };
        let value = current.as_ref().and_then(|current| current.value.clone());
        Some(Box::new(Found {
            step: *step,
            found: current.is_some(),
            value: value.and_then(|value| codec::text_or_bytes(value).ok()),
            version: current.as_ref().map(|current| current.modified.to_string()),
        }))
    }

    fn etag(&self) -> Option<HeaderValue> {
        HeaderValue::try_from(format!("\"{}\"", self.version.as_ref()?)).ok()
    }
}

impl From<RequestError> for HttpError {
    fn from(error: RequestError) -> Self {
        HttpError {
            status: error::statuses(&error).1,
            code: error.code(),
            message: error.to_string(),
            outcome: Some(error.outcome().name()),
            found: Found::of(&error),
            leader: None,
            retry_after: error.retry_after(),
        }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let tag = self.found.as_ref().and_then(|found| found.etag());
        let tag = tag.map(|tag| (header::ETAG, tag));
        let waits = self.retry_after.into_iter().flat_map(retry_headers);
        let asks = (self.status == StatusCode::UNAUTHORIZED)
            .then(|| (header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")));
        let headers: HeaderMap = tag.into_iter().chain(waits).chain(asks).collect();
        with_leader((self.status, headers, Json(&self)).into_response(), self.leader)
    }
}

/// How long to wait before asking again: in whole seconds, as HTTP has it (RFC 9110, section
/// 10.2.3), and to the millisecond.
fn retry_headers(wait: Duration) -> [(HeaderName, HeaderValue); 2] {
    let ms = error::milliseconds(wait);
    let exactly = HeaderName::from_static(codec::RETRY_AFTER_TRAILER);
    [(header::RETRY_AFTER, HeaderValue::from(ms.div_ceil(1000))), (exactly, HeaderValue::from(ms))]
}

/// A response that names the node that leads what was asked, if it is known.
pub(crate) fn with_leader(mut response: Response, leader: Option<SocketAddr>) -> Response {
    let value = leader.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
    if let Some(value) = value {
        response.headers_mut().insert(codec::LEADER, value);
    }
    response
}

pub(crate) fn method_not_allowed(method: &Method, allow: &'static str) -> Response {
    let message = format!("{method} is not allowed here; use {allow}");
    let code = "method_not_allowed";
    let error = HttpError::new(StatusCode::METHOD_NOT_ALLOWED, code, message);
    ([(header::ALLOW, allow)], error).into_response()
}

/// An answer about a key in JSON, without its receipt.
#[derive(Default, Serialize)]
pub(crate) struct Body<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<&'a str>,
    /// The value where it is text; of a counter its number in digits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<String>,
    /// All values of a key with several siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) values: Option<Vec<ValueBody>>,
    /// Whether the key had a value before the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) existed: Option<bool>,
    /// That value, or in a batch one that was read, as `value` or `value_hex`: only where the
    /// `value` above is not set.
    #[serde(flatten)]
    pub(crate) former: ValueBody,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) elements: Option<Vec<String>>,
    /// How many elements a set has after a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) size: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) results: Option<Vec<Value>>,
}

impl<'a> Body<'a> {
    /// Of a key, which it names.
    pub(crate) fn of(key: &'a str) -> Body<'a> {
        Body { key: Some(key), ..Body::default() }
    }

    /// Of a key that has no value.
    pub(crate) fn absent(key: &'a str) -> Body<'a> {
        let error = Some(error::no_value_text(key));
        let code = Some(codec::NOT_FOUND);
        Body { error, code, ..Body::of(key) }
    }

    /// The status of an answer with this body.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Body { code: Some(_), .. } => StatusCode::NOT_FOUND,
            // Several values are no answer of one (RFC 9110, section 15.4.1).
            Body { values: Some(_), .. } => StatusCode::MULTIPLE_CHOICES,
            _ => StatusCode::OK,
        }
    }

    /// With the receipt, as the whole of an answer.
    pub(crate) fn with(self, receipt: &'a Receipt) -> Json<impl Serialize + 'a> {
        #[derive(Serialize)]
        struct Whole<'a> {
            #[serde(flatten)]
            body: Body<'a>,
            #[serde(flatten)]
            receipt: &'a Receipt,
        }
        Json(Whole { body: self, receipt })
    }
}

/// An answer about a key, in JSON and with what is known of its value in headers.
pub(crate) fn answer(body: Body<'_>, receipt: &Receipt) -> Response {
    (body.status(), value_headers(receipt), body.with(receipt)).into_response()
}

/// A value in JSON: text as `value`, other bytes in hexadecimal.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ValueBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
}

impl From<Bytes> for ValueBody {
    fn from(value: Bytes) -> Self {
        match codec::text_or_bytes(value) {
            Ok(text) => ValueBody { value: Some(text), value_hex: None },
            Err(bytes) => ValueBody { value: None, value_hex: Some(hex(&bytes)) },
        }
    }
}

pub(crate) fn transacted(done: &Reply) -> Response {
    let results = Some(done.steps.iter().map(result_json).collect());
    Body { results, ..Body::default() }.with(&done.receipt).into_response()
}

/// The result of a step, with what it has to tell.
fn result_json(step: &StepResult) -> Value {
    let mut body = json!({ "existed": step.existed, "value_bytes": step.value_bytes });
    let former = step.former.clone().map(|value| match codec::text_or_bytes(value) {
        Ok(text) => ("value", text.into()),
        Err(bytes) => ("value_hex", hex(&bytes).into()),
    });
    let told: [Option<(&str, Value)>; 5] = [
        former,
        step.is_set.then(|| ("is_set", true.into())),
        (step.count != 0).then(|| ("count", step.count.into())),
        (step.elements != 0).then(|| ("elements", step.elements.into())),
        step.expires_at.map(|end| ("expires_at_ms", end.0.into())),
    ];
    told.into_iter().flatten().for_each(|(name, value)| body[name] = value);
    body
}

/// An answer without a JSON body: its receipt stands in a header.
pub(crate) fn receipt_headers(receipt: &Receipt) -> HeaderMap {
    let mut headers = value_headers(receipt);
    // A receipt is made of digits, hexadecimal ids and fixed names, so it is ASCII.
    let json = serde_json::to_string(receipt).unwrap_or_default();
    if let Ok(value) = HeaderValue::try_from(json) {
        headers.insert(RECEIPT_HEADER, value);
    }
    headers
}

/// Headers about the value that was written or read: its version, its context and its end.
fn value_headers(receipt: &Receipt) -> HeaderMap {
    let tag = receipt.version.and_then(|version| HeaderValue::try_from(etag(version)).ok());
    let end = receipt.expires_at.map(|end| HeaderValue::from(end.0));
    let tag = tag.map(|tag| (header::ETAG, tag));
    let end = end.map(|end| (EXPIRES_AT_HEADER, end));
    tag.into_iter().chain(end).chain(context_header(receipt)).collect()
}

fn context_header(receipt: &Receipt) -> Option<(HeaderName, HeaderValue)> {
    let value = HeaderValue::try_from(receipt.seen()?).ok()?;
    Some((HeaderName::from_static(CONTEXT), value))
}

pub(crate) fn etag(version: Version) -> String {
    format!("\"{version}\"")
}

/// The reply to a read of a key that has no value; its receipt tells who was asked.
pub(crate) fn not_found(key: &str, receipt: &Receipt) -> Response {
    // What a deletion or an expired value leaves behind is a version as well.
    let headers: HeaderMap = context_header(receipt).into_iter().collect();
    (StatusCode::NOT_FOUND, headers, Body::absent(key).with(receipt)).into_response()
}
