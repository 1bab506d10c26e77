//! HTTP response bodies and headers.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use coterie_core::collection::summary::ReportedValue;
use coterie_core::kv::{Receipt, Reply, RequestError};
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::types::{Key, Version, hex};
use coterie_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::codec::ToProto;
use crate::error;
use crate::http::counters::{FieldResultBody, exact_decimal, field_results_to_json};
use crate::http::openapi::proto;
use crate::http::record::RecordBody;

/// Header that carries the receipt (the metadata about how the request was served) as JSON, in
/// responses that have no JSON body.
pub(crate) const RECEIPT_HEADER: &str = "coterie-receipt";
/// Header that carries a value's expiry time, in Unix milliseconds.
pub(crate) const EXPIRES_AT_HEADER: HeaderName = HeaderName::from_static("x-coterie-expires-at");

/// Header that carries a key's causal context. Clients copy it from a response into later requests
/// for the same key.
pub(crate) const CONTEXT_HEADER: &str = "x-coterie-context";

/// An error response. Only `condition_failed` has the fields that describe the key's current state.
#[derive(Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ErrorResponse)]
pub(crate) struct HttpError {
    /// A message for humans. Its wording may change.
    #[serde(rename = "error")]
    message: String,
    /// The stable error code.
    code: &'static str,
    /// Whether the failed request took effect: `not-attempted`, `failed` or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    /// A start time for a new session, in Unix milliseconds. Only `session_unknown` has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    session_start_ms: Option<u64>,
    #[serde(flatten)]
    condition: Option<Box<FailedCondition>>,
    #[serde(skip)]
    status: StatusCode,
    #[serde(skip)]
    leader: Option<Box<SocketAddr>>,
    #[serde(skip)]
    retry_after: Option<Duration>,
}

impl HttpError {
    /// Creates an error without an `outcome` field, for a failure that does not involve any
    /// replica.
    pub(crate) fn new(status: StatusCode, code: &'static str, message: String) -> Self {
        HttpError { status, code, message, ..HttpError::default() }
    }

    /// Sets the client address of the shard's leader, which the error response reports in a
    /// header.
    #[must_use]
    pub(crate) fn with_leader(self, leader: Option<SocketAddr>) -> Self {
        HttpError { leader: leader.map(Box::new), ..self }
    }
}

/// Result of an HTTP handler.
pub(crate) type HttpResult<T = Response> = Result<T, HttpError>;

/// Details of a failed condition: the operation that failed, and the current state of its key.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct FailedCondition {
    /// Zero-based index of the failed operation in the transaction.
    operation_index: usize,
    /// Whether the key had a value.
    found: bool,
    /// The key's current value. Omitted if it is not UTF-8.
    ///
    /// A large value can also be omitted when a client retries a request, because the server
    /// responds to the retry with the response that it cached for the client's session, and it does
    /// not cache large values.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// Present instead of a value if the key holds a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<proto::Collection>)]
    collection: Option<v1::Collection>,
    /// The version of the key's last modification.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

impl FailedCondition {
    pub(crate) fn from_error(error: &RequestError) -> Option<Box<FailedCondition>> {
        let RequestError::ConditionFailed { operation_index, current, .. } = error else {
            return None;
        };
        let value = current.clone().map(|current| ReportedValue::new(current.kind, current.value));
        let ReportedValue { bytes: value, collection, .. } = value.unwrap_or_default();
        Some(Box::new(FailedCondition {
            operation_index: *operation_index,
            found: current.is_some(),
            collection: collection.to_proto(),
            value: value.and_then(|value| coterie_proto::text_or_bytes(value).ok()),
            version: current.as_ref().map(|current| current.modified.to_string()),
        }))
    }

    /// Returns the `ETag` header value for the key's current version, if it has one.
    fn etag(&self) -> Option<HeaderValue> {
        HeaderValue::try_from(format!("\"{}\"", self.version.as_ref()?)).ok()
    }
}

impl From<RequestError> for HttpError {
    fn from(error: RequestError) -> Self {
        HttpError {
            status: error::status_codes(&error).1,
            code: error.code(),
            message: error.to_string(),
            outcome: Some(error.outcome().name()),
            session_start_ms: error.usable_session_start_ms(),
            condition: FailedCondition::from_error(&error),
            leader: None,
            retry_after: error.retry_after(),
        }
    }
}

/// A response extension that carries the error code of a failed request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ErrorCode(pub(crate) &'static str);

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let tag = self.condition.as_ref().and_then(|condition| condition.etag());
        let tag = tag.map(|tag| (header::ETAG, tag));
        let retry_after = self.retry_after.into_iter().flat_map(retry_headers);
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then(|| (header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")));
        let headers: HeaderMap = tag.into_iter().chain(retry_after).chain(challenge).collect();
        let leader = self.leader.as_deref().copied();
        let mut response = (self.status, headers, Json(&self)).into_response();
        response.extensions_mut().insert(ErrorCode(self.code));
        with_leader_header(response, leader)
    }
}

/// Returns two headers that report how long the client should wait before retrying: the standard
/// `Retry-After` in whole seconds (RFC 9110, section 10.2.3), and a Coterie header in milliseconds.
fn retry_headers(delay: Duration) -> [(HeaderName, HeaderValue); 2] {
    let ms = error::retry_delay_ms(delay);
    let ms_header = HeaderName::from_static(coterie_proto::RETRY_AFTER_TRAILER);
    [
        (header::RETRY_AFTER, HeaderValue::from(ms.div_ceil(1000))),
        (ms_header, HeaderValue::from(ms)),
    ]
}

/// Adds the leader's address, if known, to a response.
pub(crate) fn with_leader_header(mut response: Response, leader: Option<SocketAddr>) -> Response {
    let value = leader.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
    if let Some(value) = value {
        response.headers_mut().insert(coterie_proto::LEADER_HEADER, value);
    }
    response
}

pub(crate) fn method_not_allowed_response(method: &Method, allow: &'static str) -> Response {
    let message = format!("method {method} is not allowed for this path; use {allow}");
    let code = "method_not_allowed";
    let error = HttpError::new(StatusCode::METHOD_NOT_ALLOWED, code, message);
    ([(header::ALLOW, allow)], error).into_response()
}

/// The JSON body of a response to a request for a key. [`KeyResponse::with_receipt`] adds the
/// metadata about how the request was served.
#[derive(Default, Serialize, ToSchema)]
#[schema(as = KeyFields)]
pub(crate) struct KeyResponse<'a> {
    /// A message, if the key has no value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// `not_found`, if the key has no value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<&'static str>,
    /// The key. A transaction omits it.
    #[serde(flatten)]
    pub(crate) key: KeyBody<'a>,
    /// The value if it is UTF-8, the decimal value of a counter, or the previous value after a
    /// get-and-set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<String>,
    /// All values of a key that has multiple siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) values: Option<Vec<ValueBody>>,
    /// Whether the key had a value before the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) existed: Option<bool>,
    /// A value that may need hex encoding: the key's value before a get-and-set, or a non-UTF-8
    /// value that a read in a batch returned.
    ///
    /// This field is serialized under the name `value` or `value_hex`. To avoid a duplicate JSON
    /// key, it must be empty if the struct's `value` field is set.
    #[serde(flatten)]
    pub(crate) text_or_hex_value: ValueBody,
    /// The elements of a set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) elements: Option<Vec<String>>,
    /// Present instead of a value if the key holds a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<proto::Collection>)]
    pub(crate) collection: Option<v1::Collection>,
    #[serde(flatten)]
    pub(crate) fields: Option<RecordBody>,
    /// The result of each operation of an update of fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) field_results: Option<Vec<FieldResultBody>>,
    /// Number of elements in a set after an update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) size: Option<i64>,
    /// Size of the value in bytes after an append.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) size_bytes: Option<u64>,
    /// The result of each operation of a transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) results: Option<Vec<OperationResult>>,
}

impl<'a> KeyResponse<'a> {
    /// Creates a body that contains only the key.
    pub(crate) fn new(key: &'a Key) -> KeyResponse<'a> {
        KeyResponse { key: KeyBody::from(key), ..KeyResponse::default() }
    }

    /// Creates the not-found body for a key.
    pub(crate) fn not_found(keyspace: Option<&str>, key: &'a Key) -> KeyResponse<'a> {
        let error = Some(error::not_found_message(keyspace, key));
        let code = Some(coterie_proto::NOT_FOUND);
        KeyResponse { error, code, ..KeyResponse::new(key) }
    }

    /// Returns the HTTP status that goes with this body.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            KeyResponse { code: Some(_), .. } => StatusCode::NOT_FOUND,
            // A key with multiple siblings is returned with 300 Multiple Choices (RFC 9110, section
            // 15.4.1).
            KeyResponse { values: Some(_), .. } => StatusCode::MULTIPLE_CHOICES,
            _ => StatusCode::OK,
        }
    }

    /// Merges the fields of this body and of `receipt` into one JSON object. The receipt describes
    /// how the request was served, for example which replicas responded and the version of the
    /// value.
    pub(crate) fn with_receipt(self, receipt: &'a Receipt) -> Json<KeyResult<'a>> {
        Json(KeyResult { body: self, receipt })
    }
}

/// The result of a request for a key or of a transaction, with the fields of its receipt. Fields
/// that do not apply to the operation are omitted.
#[derive(Serialize, ToSchema)]
pub(crate) struct KeyResult<'a> {
    #[serde(flatten)]
    body: KeyResponse<'a>,
    #[serde(flatten)]
    #[schema(value_type = proto::Receipt)]
    receipt: &'a Receipt,
}

/// Builds the response to a request for a key. The JSON body contains `body` and `receipt`, and the
/// headers carry the value's version, causal context and expiry.
pub(crate) fn json_response(body: KeyResponse<'_>, receipt: &Receipt) -> Response {
    (body.status(), value_metadata_headers(receipt), body.with_receipt(receipt)).into_response()
}

/// A key in JSON: `key` if it is UTF-8, and `key_hex` otherwise.
#[derive(Default, Serialize, ToSchema)]
#[schema(as = StoredKey)]
pub(crate) struct KeyBody<'a> {
    /// The key, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// The key in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
}

impl<'a> From<&'a Key> for KeyBody<'a> {
    fn from(key: &'a Key) -> Self {
        match str::from_utf8(key.as_bytes()) {
            Ok(text) => KeyBody { key: Some(text), key_hex: None },
            Err(_) => KeyBody { key: None, key_hex: Some(hex(key.as_bytes())) },
        }
    }
}

/// A value in JSON: `value` if it is UTF-8, and `value_hex` otherwise.
#[derive(Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = StoredValue)]
pub(crate) struct ValueBody {
    /// The value, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// The value in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
}

impl From<Bytes> for ValueBody {
    fn from(value: Bytes) -> Self {
        match coterie_proto::text_or_bytes(value) {
            Ok(text) => ValueBody { value: Some(text), value_hex: None },
            Err(bytes) => ValueBody { value: None, value_hex: Some(hex(&bytes)) },
        }
    }
}

pub(crate) fn transaction_response(reply: &Reply) -> Response {
    let results = Some(reply.results.iter().map(OperationResult::from).collect());
    KeyResponse { results, ..KeyResponse::default() }.with_receipt(&reply.receipt).into_response()
}

/// The result of one operation of a transaction. Operations that return the key's previous value
/// set `value` or `value_hex`.
#[derive(Serialize, ToSchema)]
pub(crate) struct OperationResult {
    /// Whether the key had a value before the operation.
    existed: bool,
    /// Size of the value in bytes after the operation. 0 for a collection.
    size_bytes: u64,
    #[serde(flatten)]
    previous: ValueBody,
    /// Present instead of a value if `read` found a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<proto::Collection>)]
    collection: Option<v1::Collection>,
    /// The number after `add`, or the number of elements that `change_set` changed. Omitted if 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<i64>,
    /// `count` as a decimal string. Present only if it is beyond ±(2^53 - 1).
    #[serde(skip_serializing_if = "Option::is_none")]
    exact_count: Option<String>,
    /// The result of each operation of an `update`.
    #[serde(skip_serializing_if = "Option::is_none")]
    field_results: Option<Vec<FieldResultBody>>,
    /// The number of elements in the set. Omitted if 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u32>,
    /// The expiry time of the value, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

impl From<&TxnOpResult> for OperationResult {
    fn from(result: &TxnOpResult) -> Self {
        let result: v1::OperationResult = result.clone().to_proto();
        OperationResult {
            existed: result.existed,
            size_bytes: result.size_bytes,
            previous: result.previous.map(ValueBody::from).unwrap_or_default(),
            collection: result.collection,
            count: (result.count != 0).then_some(result.count),
            exact_count: exact_decimal(result.count),
            field_results: Some(field_results_to_json(result.field_results))
                .filter(|results| !results.is_empty()),
            size: (result.size != 0).then_some(result.size),
            expires_at_ms: result.expires_at_ms,
        }
    }
}

/// Returns the headers for a response that has no JSON body. They carry the value's version, causal
/// context and expiry. The `coterie-receipt` header carries the whole [`Receipt`] as JSON.
pub(crate) fn receipt_headers(receipt: &Receipt) -> HeaderMap {
    let mut headers = value_metadata_headers(receipt);
    // The JSON of a `Receipt` contains only numbers, hex IDs and fixed names, so it is always a
    // valid header value.
    let json = serde_json::to_string(receipt).unwrap_or_default();
    if let Ok(value) = HeaderValue::try_from(json) {
        headers.insert(RECEIPT_HEADER, value);
    }
    headers
}

/// Returns the headers that carry a value's version (as the `ETag`), causal context and expiry.
fn value_metadata_headers(receipt: &Receipt) -> HeaderMap {
    let tag = receipt.version.and_then(|version| HeaderValue::try_from(format_etag(version)).ok());
    let expiry = receipt.expires_at.map(|expiry| HeaderValue::from(expiry.0));
    let tag = tag.map(|tag| (header::ETAG, tag));
    let expiry = expiry.map(|expiry| (EXPIRES_AT_HEADER, expiry));
    tag.into_iter().chain(expiry).chain(causal_context_header(receipt)).collect()
}

fn causal_context_header(receipt: &Receipt) -> Option<(HeaderName, HeaderValue)> {
    let value = HeaderValue::try_from(receipt.causal_token()?).ok()?;
    Some((HeaderName::from_static(CONTEXT_HEADER), value))
}

pub(crate) fn format_etag(version: Version) -> String {
    format!("\"{version}\"")
}

/// Builds the 404 response for a key without a value. The body includes `receipt`, which lists the
/// replicas that were read.
pub(crate) fn not_found_response(keyspace: Option<&str>, key: &Key, receipt: &Receipt) -> Response {
    // A deleted or expired key still has a causal context. Return it in a header, so that the
    // client can pass it in later requests for the key.
    let headers: HeaderMap = causal_context_header(receipt).into_iter().collect();
    (StatusCode::NOT_FOUND, headers, KeyResponse::not_found(keyspace, key).with_receipt(receipt))
        .into_response()
}
