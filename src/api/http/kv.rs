//! HTTP handlers for single keys: `/kv/{key}` and `/v1/kv/{keyspace}/{key}`.
//!
//! Both paths support PUT, GET, HEAD and DELETE. `/v1/kv/{keyspace}/{key}` also supports POST.

use std::mem::take;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::collection::summary::ReportedValue;
use coterie_core::kv::{self, Operation, Receipt, Reply};
use coterie_core::shard::ValueError;
use coterie_core::shard::command::Action;
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::types::{Key, Version};
use coterie_node::service::Node;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa::openapi::Required;

use crate::calls::{leader_address, leader_for_error};
use crate::codec::{Result, ToProto, invalid};
use crate::http::body::{self, OCTET_STREAM, PutBody, ValueFormat};
use crate::http::condition;
use crate::http::counters::field_results_to_json;
use crate::http::elements::{self, AppendedEntryBody, ElementPageBody, NewEntryBody};
use crate::http::openapi::errors::RequestErrors;
use crate::http::openapi::parameters::{op_parameter, parameter_set};
use crate::http::openapi::schemas::schema_union;
use crate::http::record::{UPDATE_USAGE, UpdateBody, fields_to_json};
use crate::http::reply::{self, HttpError, HttpResult, KeyResponse, KeyResult};
use crate::http::uri::{self, AllowedParams};
use crate::http::watch::{self, WatchLine};
use crate::record;

const ALLOWED_METHODS: &str = "GET, HEAD, PUT, DELETE";
const ALLOWED_METHODS_IN_KEYSPACE: &str = "GET, HEAD, PUT, DELETE, POST";

/// Handles a request for a single key by dispatching on the HTTP method.
pub(crate) async fn handle_key_request(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    if let Err(error) = condition::reject_unsupported_headers(&parts.method, &parts.headers) {
        return HttpError::from(error).into_response();
    }
    let in_keyspace = uri::path_has_keyspace(parts.uri.path());
    let result = match parts.method {
        Method::GET | Method::HEAD if uri::has_param(&parts.uri, uri::WATCH_PARAM) => {
            watch_key(&node, &parts).await
        }
        Method::GET | Method::HEAD if uri::has_param(&parts.uri, uri::ELEMENTS_PARAM) => {
            elements::list_elements(&node, &parts).await
        }
        Method::GET | Method::HEAD => handle_get(&node, &parts).await,
        Method::PUT => handle_put(&node, &parts, body).await,
        Method::DELETE => handle_delete(&node, &parts).await,
        Method::POST if in_keyspace => handle_post(&node, &parts, body).await,
        _ if in_keyspace => {
            return reply::method_not_allowed_response(&parts.method, ALLOWED_METHODS_IN_KEYSPACE);
        }
        _ => return reply::method_not_allowed_response(&parts.method, ALLOWED_METHODS),
    };
    result.unwrap_or_else(IntoResponse::into_response)
}

/// The operation that a POST request performs on a key, selected by the `op` query parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PostOperation {
    Append,
    AppendEntry,
    Expire,
    GetAndSet,
    Increment,
    Update,
}

impl PostOperation {
    fn allowed_params(self) -> AllowedParams {
        let (name, allowed) = match self {
            PostOperation::Append => ("an append", WRITE_PARAMS),
            PostOperation::AppendEntry => ("an append to a stream", ENTRY_PARAMS),
            PostOperation::Expire => ("a TTL change", EXPIRE_PARAMS),
            PostOperation::GetAndSet => ("get-and-set", WRITE_PARAMS),
            PostOperation::Increment => ("an increment", INCREMENT_PARAMS),
            PostOperation::Update => ("an update", WRITE_PARAMS),
        };
        AllowedParams { name, allowed }
    }
}

/// The values of the `op` parameter.
const POST_OPERATIONS: [(&str, PostOperation); 6] = [
    ("append", PostOperation::Append),
    ("append-entry", PostOperation::AppendEntry),
    ("expire", PostOperation::Expire),
    ("get-and-set", PostOperation::GetAndSet),
    ("increment", PostOperation::Increment),
    ("update", PostOperation::Update),
];
const ENTRY_PARAMS: &[&str] = &["op", "timeout", "ttl"];
const INCREMENT_PARAMS: &[&str] =
    &["op", "by", "min", "max", "write_quorum", "level", "timeout", "sloppy", "context", "ttl"];
const WRITE_PARAMS: &[&str] =
    &["op", "write_quorum", "level", "timeout", "sloppy", "context", "ttl"];
const EXPIRE_PARAMS: &[&str] = &["op", "ttl", "write_quorum", "level", "timeout", "context"];

/// A single-key request, parsed from the path, query and headers.
struct KeyRequest {
    /// The requested key.
    key: Key,
    query: uri::QueryParams,
}

impl KeyRequest {
    fn parse(kind: AllowedParams, node: &Node, parts: &Parts) -> Result<KeyRequest> {
        let path = uri::parse_key_path(parts.uri.path())?;
        let mut query = uri::parse_request(kind, path.keyspace, parts, node.limits())?;
        let options = condition::apply_context_header(&parts.headers, query.options)?;
        query.options = match kind {
            uri::READ_QUERY => condition::apply_read_headers(&parts.headers, options)?,
            _ => condition::apply_write_headers(&parts.headers, options)?,
        };
        Ok(KeyRequest { key: path.key, query })
    }

    /// Executes `operation` on the requested key. Returns the key and the node's reply.
    async fn execute(self, node: &Node, operation: Operation) -> HttpResult<(Key, Reply)> {
        let key = self.key.clone();
        let request = kv::Request { key, operation, options: self.query.options };
        Ok((self.key, execute(node, request).await?))
    }
}

/// The request headers that a write to a key accepts.
const WRITE_HEADERS: [&str; 5] =
    ["X-Coterie-Context", "If-Match", "If-None-Match", "Coterie-Session", "Idempotency-Key"];

parameter_set!(
    GetParameters,
    query: [uri::READ_QUERY.allowed, uri::KEY_WATCH_PARAMS, uri::ELEMENTS_QUERY.allowed],
    headers: ["X-Coterie-Context", "If-None-Match"],
);
parameter_set!(PutParameters, query: [uri::PUT_QUERY.allowed], headers: WRITE_HEADERS);
parameter_set!(DeleteParameters, query: [uri::WRITE_QUERY.allowed], headers: WRITE_HEADERS);
parameter_set!(
    PostParameters,
    op: op_parameter(&POST_OPERATIONS.map(|(name, _)| name), Required::True),
    query: POST_OPERATIONS.map(|(_, post)| post.allowed_params().allowed),
    headers: WRITE_HEADERS,
);
schema_union!(
    KeyOrElements = KeyResult | ElementPageBody,
    "The value of a key, or with `elements=true`, a page of its elements."
);
schema_union!(
    KeyNotFound = KeyResult | HttpError,
    "The key has no value, or the keyspace is unknown."
);
schema_union!(
    KeyUpdate = PutBody | UpdateBody | NewEntryBody,
    "A value, the changes for `op=update`, or the entry for `op=append-entry`."
);
schema_union!(
    KeyUpdateResult = KeyResult | AppendedEntryBody,
    "The result for the key, or with `op=append-entry`, the ID of the entry."
);

/// Reads or watches a key.
///
/// The response is JSON, or the raw value if the request has `Accept: application/octet-stream`.
/// With `watch=true`, it is a stream of changes, one JSON object per line.
///
/// A record with named fields is always returned as JSON, in `fields`. A value is a string, a counter
/// is a number, and a set is an array. With `field` or `all_fields`, so are the fields of a hash.
///
/// If the key holds a collection other than a set (such as a list or a stream), the response has its
/// type and length instead of a value, and a raw read fails with `wrong_value`. So does any read of
/// a set that is too large for one response, or is not UTF-8. With `elements=true`, the response is
/// a page of a collection's elements. The status is then 404 if the collection that `cursor` refers
/// to has been deleted or replaced.
#[utoipa::path(
    get, path = "/v1/kv/{keyspace}/{key}", operation_id = "get_key", tag = "keys",
    params(GetParameters),
    responses(
        RequestErrors,
        (status = 200, description = "The value, or the lines of a watch.", content(
            (KeyOrElements = "application/json"),
            ("application/octet-stream"),
            (WatchLine = "application/x-ndjson"),
        )),
        (status = 300, description = "The key has several siblings, in `values`.", body = KeyResult),
        (status = 304, description = "The key still has the version in `If-None-Match`."),
        (status = 404, description = "Codes: `not_found`, `unknown_keyspace`.", body = KeyNotFound),
        (status = 406, description = "The value is not UTF-8. Codes: `not_text`.", body = HttpError),
    ),
)]
async fn handle_get(node: &Node, parts: &Parts) -> HttpResult {
    let mut request = KeyRequest::parse(uri::READ_QUERY, node, parts)?;
    let fields = take(&mut request.query.fields);
    let operation =
        record::read_operation(request.query.require_single_value, fields, node.limits())?;
    let keyspace = request.query.options.keyspace.clone();
    let (key, reply) = request.execute(node, operation).await?;
    let leader = leader_address(node, reply.receipt.leader);
    let response = build_read_response(keyspace.as_deref(), &key, reply, &parts.headers)?;
    Ok(reply::with_leader_header(response, leader))
}

async fn watch_key(node: &Node, parts: &Parts) -> HttpResult {
    let path = uri::parse_key_path(parts.uri.path())?;
    let keyspace = path.keyspace.unwrap_or_else(|| DEFAULT_KEYSPACE_NAME.to_owned());
    watch::handle_watch_request(node, parts, keyspace, Some(path.key)).await
}

/// Writes a key.
///
/// In a strong keyspace, `If-Match` makes the write a compare-and-set, which fails with 412 if the
/// key has another version.
#[utoipa::path(
    put, path = "/v1/kv/{keyspace}/{key}", operation_id = "put_key", tag = "keys",
    params(PutParameters),
    request_body(content((PutBody = "application/json"), ("application/octet-stream"))),
    responses(RequestErrors, (status = 200, description = "The key was written.", body = KeyResult)),
)]
async fn handle_put(node: &Node, parts: &Parts, body: Body) -> HttpResult {
    let request = KeyRequest::parse(uri::PUT_QUERY, node, parts)?;
    let (value, text) = read_value_from_body(node, parts, body).await?;
    let operation = Operation::Put { value, ttl: request.query.ttl };
    let (key, executed) = request.execute(node, operation).await?;
    let body = KeyResponse { value: text, ..KeyResponse::new(&key) };
    Ok(json_response_with_leader(node, &executed, body))
}

/// Deletes a key.
#[utoipa::path(
    delete, path = "/v1/kv/{keyspace}/{key}", operation_id = "delete_key", tag = "keys",
    params(DeleteParameters),
    responses(RequestErrors, (status = 200, description = "The key has no value.", body = KeyResult)),
)]
async fn handle_delete(node: &Node, parts: &Parts) -> HttpResult {
    let request = KeyRequest::parse(uri::WRITE_QUERY, node, parts)?;
    let (key, executed) = request.execute(node, Operation::Delete).await?;
    Ok(json_response_with_leader(node, &executed, KeyResponse::new(&key)))
}

/// Increments, appends to, replaces or updates a key, or changes its TTL.
///
/// * `op=increment` adds `by` to a number and has no body. It needs a record or strong keyspace.
///   In a strong keyspace, `min` and `max` limit the result.
/// * `op=update` with `operations` changes fields. It needs a record or strong keyspace.
/// * `op=update` with `add` and `remove` changes a set. It needs a record or strong keyspace.
/// * `op=expire` sets the TTL to `ttl` and has no body. It works in any keyspace. If `existed` is
///   false in the response, the key was missing and nothing changed.
/// * `op=append` appends the body to the value. It needs a strong keyspace.
/// * `op=append-entry` appends an entry to a stream and returns its ID. It needs a strong keyspace.
/// * `op=get-and-set` writes the body and returns the previous value. It needs a strong keyspace.
#[utoipa::path(
    post, path = "/v1/kv/{keyspace}/{key}", operation_id = "update_key", tag = "keys",
    params(PostParameters),
    request_body(content((KeyUpdate = "application/json"), ("application/octet-stream"))),
    responses(
        RequestErrors,
        (status = 200, description = "The result of the operation.", content(
            (KeyUpdateResult = "application/json"),
            ("application/octet-stream"),
        )),
    ),
)]
async fn handle_post(node: &Node, parts: &Parts, body: Body) -> HttpResult {
    let post = *uri::lookup_op_param(&parts.uri, &POST_OPERATIONS)?;
    let mut request = KeyRequest::parse(post.allowed_params(), node, parts)?;
    let ttl = request.query.ttl;
    let operation = match post {
        PostOperation::Increment => {
            let usage =
                "must be empty for an increment; pass the amount in the query, such as by=5";
            require_empty_body(node, parts, body, usage).await?;
            let by = request.query.increment_by;
            Operation::Increment { by, bounds: request.query.bounds, ttl }
        }
        PostOperation::Expire => {
            let usage =
                "must be empty for a TTL change; pass the TTL in the query, such as ttl=30m";
            require_empty_body(node, parts, body, usage).await?;
            let missing = || invalid("ttl", "required with op=expire; use ttl=30m or ttl=none");
            Operation::Expire(ttl.ok_or_else(missing)?)
        }
        PostOperation::AppendEntry => {
            let body = body::read_batch_body(&parts.headers, body, node.limits()).await?;
            return elements::append_entry(node, request.key, &body, ttl, request.query.options)
                .await;
        }
        PostOperation::Update => {
            let body = body::read_batch_body(&parts.headers, body, node.limits()).await?;
            let mut update: UpdateBody = body::parse_json_body(&body, UPDATE_USAGE)?;
            if let Some(body::JsonObject(condition)) = update.condition.take() {
                condition.add_to(&request.key, &mut request.query.options)?;
            }
            update.into_operation(ttl, node.limits())?
        }
        PostOperation::Append | PostOperation::GetAndSet => {
            let (value, _) = read_value_from_body(node, parts, body).await?;
            let is_append = post == PostOperation::Append;
            let action = if is_append { Action::Append(value) } else { Action::GetAndSet(value) };
            Operation::for_action(&request.key, action, ttl)?
        }
    };
    let requested = operation.clone();
    let keyspace = request.query.options.keyspace.clone();
    let (key, mut executed) = request.execute(node, operation).await?;
    if post == PostOperation::GetAndSet {
        let result = executed.take_get_and_set_result();
        let format = ValueFormat::from_accept_header(&parts.headers);
        let response = match (&result.previous, format) {
            (Some(value), ValueFormat::Raw) => {
                octet_stream_response(value.clone(), &executed.receipt)
            }
            _ => previous_value_body(&key, result).with_receipt(&executed.receipt).into_response(),
        };
        return Ok(add_leader_header(node, &executed, response));
    }
    let body = build_response_body(&requested, keyspace.as_deref(), &key, &mut executed);
    Ok(json_response_with_leader(node, &executed, body))
}

/// Reads the body of a request that must not have one. `usage` is the error message.
async fn require_empty_body(node: &Node, parts: &Parts, body: Body, usage: &str) -> Result<()> {
    let body = body::read_value_body(&parts.headers, body, node.limits()).await?;
    // Generated clients send `null` for an optional body that is not set.
    if matches!(body.trim_ascii(), b"" | b"null") { Ok(()) } else { Err(invalid("body", usage)) }
}

/// Builds the JSON response body for `operation` from the node's reply, `executed`. The caller adds
/// the receipt (the metadata about how the request was served).
pub(crate) fn build_response_body<'a>(
    operation: &Operation,
    keyspace: Option<&str>,
    key: &'a Key,
    executed: &mut Reply,
) -> KeyResponse<'a> {
    let mut body = KeyResponse::new(key);
    let ReportedValue { bytes, collection, fields } = executed.reported_value();
    match (operation, bytes) {
        (Operation::Get { .. } | Operation::Exists, _) if collection.is_some() => {
            body.collection = collection.to_proto();
        }
        (Operation::Get { .. } | Operation::GetFields(_), _) if fields.is_some() => {
            body.fields = fields.map(fields_to_json);
        }
        (Operation::Exists, _) if fields.is_some() => {}
        (Operation::Get { .. } | Operation::Exists, None) | (Operation::GetFields(_), _) => {
            return KeyResponse::not_found(keyspace, key);
        }
        (Operation::Get { .. }, Some(value)) => {
            let elements = executed.elements();
            match build_value_body(key, value, take(&mut executed.siblings), elements) {
                Ok(body) => return body,
                Err(binary) => body.text_or_hex_value = binary.into(),
            }
        }
        (Operation::Increment { .. }, _) => body.value = Some(executed.count.to_string()),
        (Operation::UpdateSet { .. }, _) => body.size = Some(executed.count),
        (Operation::Update { .. }, _) => {
            let results = take(&mut executed.field_results).to_proto();
            body.field_results = Some(field_results_to_json(results));
        }
        (Operation::Expire(_), _) => body.existed = Some(executed.existed),
        (Operation::Transact(operations), _) => match operations.as_slice() {
            [(_, Action::GetAndSet(_)), ..] => {
                return previous_value_body(key, executed.take_get_and_set_result());
            }
            _ => body.size_bytes = Some(executed.final_value_bytes()),
        },
        (
            Operation::Exists
            | Operation::Put { .. }
            | Operation::Delete
            | Operation::PrepareWrite { .. },
            _,
        ) => {}
        (Operation::WriteBatch(_), _) => return KeyResponse::default(),
    }
    body
}

/// Changes to a set.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SetUpdate)]
pub(crate) struct SetUpdateBody {
    /// The elements to add.
    #[serde(default)]
    pub(crate) add: Vec<String>,
    /// The elements to remove.
    #[serde(default)]
    pub(crate) remove: Vec<String>,
}

/// Reads the value to store from a request body. Returns the value's bytes and, if the body was
/// JSON, the same value as text.
async fn read_value_from_body(
    node: &Node,
    parts: &Parts,
    body: Body,
) -> Result<(Bytes, Option<String>)> {
    let body = body::read_value_body(&parts.headers, body, node.limits()).await?;
    match ValueFormat::from_content_type_header(&parts.headers) {
        ValueFormat::Raw => Ok((body, None)),
        ValueFormat::Json => {
            let text = body::parse_value_body(&body)?;
            Ok((Bytes::from(text.clone()), Some(text)))
        }
    }
}

/// Executes a request on the node. If it fails, adds the address of the shard's leader, if
/// known, to the error response.
pub(crate) async fn execute(node: &Node, request: kv::Request) -> HttpResult<Reply> {
    let key = request.key.clone();
    let keyspace = request.options.keyspace.clone();
    node.kv.call(request).await.map_err(|error| {
        let address = leader_for_error(node, keyspace.as_deref(), &key, &error);
        HttpError::from(error).with_leader(address)
    })
}

/// Adds the leader's address to a response, if the reply names a leader.
pub(crate) fn add_leader_header(node: &Node, executed: &Reply, response: Response) -> Response {
    reply::with_leader_header(response, leader_address(node, executed.receipt.leader))
}

/// Builds a JSON response from `body` and the receipt of `executed`, and adds the leader's address
/// as a header.
fn json_response_with_leader(node: &Node, executed: &Reply, body: KeyResponse<'_>) -> Response {
    add_leader_header(node, executed, reply::json_response(body, &executed.receipt))
}

/// Builds the response to a read in the format that the client accepts.
fn build_read_response(
    keyspace: Option<&str>,
    key: &Key,
    read: Reply,
    headers: &HeaderMap,
) -> HttpResult {
    let elements = read.elements();
    let value = read.reported_value();
    let Reply { siblings, receipt, .. } = read;
    if !value.exists() {
        return Ok(reply::not_found_response(keyspace, key, &receipt));
    }
    if receipt.version.is_some_and(|version| matches_if_none_match(version, headers)) {
        return Ok((StatusCode::NOT_MODIFIED, reply::receipt_headers(&receipt)).into_response());
    }
    let is_raw = ValueFormat::from_accept_header(headers) == ValueFormat::Raw;
    let ReportedValue { bytes, collection, fields } = value;
    let Some(value) = bytes else {
        // Like siblings, the fields of a record are JSON even if the client asked for raw bytes.
        if is_raw && collection.is_some() {
            let problem = ValueError::IsCollection;
            return Err(kv::RequestError::wrong_value(problem).into());
        }
        let collection = collection.to_proto();
        let fields = fields.map(fields_to_json);
        let body = KeyResponse { collection, fields, ..KeyResponse::new(key) };
        return Ok(reply::json_response(body, &receipt));
    };
    // If the key has multiple siblings, respond with JSON even if the client asked for raw bytes,
    // because a raw body can hold only one value.
    if siblings.is_empty() && is_raw {
        return Ok(octet_stream_response(value, &receipt));
    }
    let body = build_value_body(key, value, siblings, elements).map_err(|_| not_utf8_error())?;
    Ok(reply::json_response(body, &receipt))
}

/// Builds the JSON body for a key's siblings, set elements or single value. If the single value is
/// not UTF-8, returns its bytes as `Err`, so that the caller can hex-encode or reject it.
fn build_value_body(
    key: &Key,
    value: Bytes,
    siblings: Vec<Bytes>,
    elements: Vec<String>,
) -> Result<KeyResponse<'_>, Bytes> {
    let body = KeyResponse::new(key);
    if !siblings.is_empty() {
        let values = siblings.into_iter().map(reply::ValueBody::from).collect();
        return Ok(KeyResponse { values: Some(values), ..body });
    }
    if !elements.is_empty() {
        return Ok(KeyResponse { elements: Some(elements), ..body });
    }
    Ok(KeyResponse { value: Some(coterie_proto::text_or_bytes(value)?), ..body })
}

/// Builds the JSON body that returns a key's previous value after a get-and-set.
///
/// A previous value that is not UTF-8 is hex-encoded. Returning an error instead would lose the
/// value, because it has been overwritten and the client cannot read it again.
fn previous_value_body(key: &Key, result: TxnOpResult) -> KeyResponse<'_> {
    let text_or_hex_value = result.previous.map(Into::into).unwrap_or_default();
    KeyResponse { existed: Some(result.existed), text_or_hex_value, ..KeyResponse::new(key) }
}

fn octet_stream_response(value: Bytes, receipt: &Receipt) -> Response {
    let content_type = [(header::CONTENT_TYPE, OCTET_STREAM)];
    (reply::receipt_headers(receipt), content_type, value).into_response()
}

fn not_utf8_error() -> HttpError {
    let message = format!("the value is not valid UTF-8; request it with Accept: {OCTET_STREAM}");
    HttpError::new(StatusCode::NOT_ACCEPTABLE, "not_text", message)
}

/// Returns whether `If-None-Match` shows that the client already has `version`.
fn matches_if_none_match(version: Version, headers: &HeaderMap) -> bool {
    let tag = reply::format_etag(version);
    let values = headers.get_all(header::IF_NONE_MATCH).into_iter();
    values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).any(
        |candidate| {
            let candidate = candidate.trim();
            candidate == "*" || candidate.strip_prefix("W/").unwrap_or(candidate) == tag
        },
    )
}

#[cfg(test)]
mod tests;
