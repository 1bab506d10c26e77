//! Handlers for `/v1/kv/{keyspace}`.
//!
//! GET lists a page of keys or starts a watch. POST runs a transaction on a strong keyspace, or a
//! batch (see the `operations` module) if the query has `op`. DELETE deletes a range of keys.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::kv::{Guarantee, Reply, RequestError, RequestOptions};
use coterie_core::types::hex;
use coterie_net::bodies::{DroppedResponse, ReadOnlyMarker};
use coterie_net::budget::ByteBudget;
use coterie_node::frontend::admission::{check_item_count, response_dropped_error};
use coterie_node::frontend::callers::memory_share;
use coterie_node::service::Node;
use coterie_node::service::listing::{KeyBounds, KeyPage, ListedRow};
use coterie_node::service::range_delete::{DeleteRangeRequest, DeletedBatch};
use coterie_proto::v1::operation::Action;
use coterie_proto::{KeyFields, v1};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use utoipa::openapi::Required;

use crate::codec::{self, Result, ToProto, invalid, same_fields};
use crate::http::body::{self, JsonObject, exactly_one};
use crate::http::condition::CheckBody;
use crate::http::openapi::errors::RequestErrors;
use crate::http::openapi::parameters::{op_parameter, parameter_set};
use crate::http::openapi::proto;
use crate::http::openapi::schemas::schema_union;
use crate::http::operations::{self, BatchBody, BatchResponse};
use crate::http::record::{FieldOperationBody, RecordBody, fields_to_json, operations_to_proto};
use crate::http::reply::{self, CONTEXT_HEADER, HttpError, HttpResult, KeyResult, ValueBody};
use crate::http::watch::{self, WatchLine};
use crate::http::{condition, kv, uri};

/// A description of the JSON format of a transaction, which is appended to parse errors.
const TRANSACTION_USAGE: &str = "expected {\"operations\":[{\"key\":\"k\",\"put\":\"v\"}]}, where each \
                     operation has a key and one of put, append, delete, check, read, \
                     get_and_delete, replace, add, change_set, ttl_ms or expires_at_ms \
                     (for a batch, add ?op=batch to the URL)";

/// Handles a request to `/v1/kv/{keyspace}`: a listing, a watch, a batch, a transaction or a range
/// delete.
pub(crate) async fn handle_keyspace_request(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    if let Err(error) = condition::reject_unsupported_headers(&parts.method, &parts.headers) {
        return HttpError::from(error).into_response();
    }
    let result = match parts.method {
        Method::GET | Method::HEAD if uri::has_param(&parts.uri, uri::WATCH_PARAM) => {
            watch_keyspace(&node, &parts).await
        }
        Method::GET | Method::HEAD => list_keys(&node, &parts).await,
        Method::POST if uri::has_param(&parts.uri, uri::OP_PARAM) => {
            operations::handle_batch_request(&node, &parts, body).await
        }
        Method::POST => run_transaction(&node, &parts, body).await,
        Method::DELETE => delete_range(&node, &parts).await,
        _ => return reply::method_not_allowed_response(&parts.method, "GET, HEAD, POST, DELETE"),
    };
    result.unwrap_or_else(IntoResponse::into_response)
}

async fn watch_keyspace(node: &Node, parts: &Parts) -> HttpResult {
    watch::handle_watch_request(node, parts, uri::parse_keyspace_path(parts.uri.path())?, None)
        .await
}

parameter_set!(
    ListParameters,
    query: [uri::LIST_QUERY.allowed, uri::KEYSPACE_WATCH_PARAMS],
    headers: [],
);

/// Lists or watches the keys of a keyspace.
///
/// A listing returns one page of the keys that satisfy all of `prefix`, `start` and `end`, in key
/// order or in reverse. With `watch=true`, the response is a stream of changes, one JSON object per
/// line.
#[utoipa::path(
    get, path = "/v1/kv/{keyspace}", tag = "keyspaces",
    params(ListParameters),
    responses(
        RequestErrors,
        (status = 200, description = "A page of keys, or the lines of a watch.", content(
            (PageBody = "application/json"),
            (WatchLine = "application/x-ndjson"),
        )),
    ),
)]
async fn list_keys(node: &Node, parts: &Parts) -> HttpResult {
    let keyspace = Some(uri::parse_keyspace_path(parts.uri.path())?);
    let uri::QueryParams { options, listing, .. } =
        uri::parse_request(uri::LIST_QUERY, keyspace, parts, node.limits())?;
    let options = condition::apply_read_headers(&parts.headers, options)?;
    condition::reject_single_key_headers(&parts.headers, &[CONTEXT_HEADER], "a list request")?;
    Ok(Json(key_page_to_body(node.listing.list_keys(listing, options).await?)).into_response())
}

/// One page of a key listing.
#[derive(Serialize, ToSchema)]
#[schema(as = KeyPage)]
struct PageBody {
    /// The keys. A page can be empty even if it is not the last one.
    rows: Vec<RowBody>,
    /// The number of keys in the page. With `count_only`, the number of keys that this request
    /// counted; if there is a cursor, continue from it and add up the counts.
    count: u64,
    /// The cursor from which a client requests the next page. Null on the last page.
    #[schema(required)]
    cursor: Option<String>,
}

/// One key of a listing.
#[derive(Serialize, ToSchema)]
#[schema(as = ListedKey)]
struct RowBody {
    /// The key, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    /// The row's value, if the listing includes values. A value that is not UTF-8 is hex-encoded
    /// instead of rejected, because an error would fail the whole page.
    #[serde(flatten)]
    value: Option<ValueBody>,
    /// The version of the value.
    version: String,
    /// The expiry time of the value, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The number of siblings (concurrently written values), if there is more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    siblings: Option<u32>,
    /// Present instead of a value if the key holds a collection.
    /// `keys_only` does not omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<proto::Collection>)]
    collection: Option<v1::Collection>,
    #[serde(flatten)]
    fields: Option<RecordBody>,
    /// Whether the key holds a set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_set: bool,
}

fn key_page_to_body(listing: KeyPage) -> PageBody {
    let row = |row: ListedRow| {
        let key = str::from_utf8(row.key.as_bytes()).ok().map(str::to_owned);
        let key_hex = key.is_none().then(|| hex(row.key.as_bytes()));
        same_fields!(RowBody, row => version siblings collection, key: key, key_hex: key_hex,
            is_set: row.kind == ValueKind::InlineSet,
            fields: row.fields.map(fields_to_json),
            value: row.value.map(ValueBody::from), expires_at_ms: row.expires_at.to_proto())
    };
    let KeyPage { rows, count, cursor } = listing;
    PageBody { rows: rows.into_iter().map(row).collect(), count, cursor }
}

parameter_set!(
    DeleteRangeParameters,
    query: [uri::DELETE_RANGE_QUERY.allowed],
    headers: ["Idempotency-Key"],
);

/// Deletes a range of keys.
///
/// Each request deletes one batch of up to 1000 keys. Repeat the request with the returned `cursor`
/// until that is null. If the range is in one shard of a strong keyspace, each batch is atomic.
/// An empty `prefix`, `start` or `end` is rejected.
#[utoipa::path(
    delete, path = "/v1/kv/{keyspace}", tag = "keyspaces",
    params(DeleteRangeParameters),
    responses(
        RequestErrors,
        (status = 200, description = "A batch was deleted.", body = DeletedBatchBody),
    ),
)]
async fn delete_range(node: &Node, parts: &Parts) -> HttpResult {
    let keyspace = Some(uri::parse_keyspace_path(parts.uri.path())?);
    let uri::QueryParams { options, listing, all, atomic, dry_run, .. } =
        uri::parse_request(uri::DELETE_RANGE_QUERY, keyspace, parts, node.limits())?;
    let KeyBounds { prefix, start, end } = &listing.bounds;
    for (name, bound) in [("prefix", prefix), ("start", start), ("end", end)] {
        if uri::has_param(&parts.uri, name) {
            codec::check_delete_bound(name, bound)?;
        }
    }
    let unsupported = condition::SINGLE_KEY_HEADERS;
    condition::reject_single_key_headers(&parts.headers, unsupported, "a range delete")?;
    let options = condition::apply_write_headers(&parts.headers, options)?;
    let request =
        DeleteRangeRequest { bounds: listing.bounds, all, atomic, dry_run, cursor: listing.cursor };
    let DeletedBatch { deleted, cursor } =
        node.range_deletes.delete_range(request, options).await?;
    Ok(Json(DeletedBatchBody { deleted, cursor }).into_response())
}

/// The result of deleting one batch of a range.
#[derive(Serialize, ToSchema)]
#[schema(as = DeletedBatch)]
struct DeletedBatchBody {
    /// The number of keys that this request deleted, or would delete in a dry run.
    deleted: u64,
    /// The cursor for the next request. Null once the whole range has been deleted.
    #[schema(required)]
    cursor: Option<String>,
}

parameter_set!(
    OperationsParameters,
    op: op_parameter(&[operations::BATCH_OP, operations::WRITE_BATCH_OP], Required::False),
    query: [
        uri::WRITE_QUERY.allowed,
        operations::BATCH_QUERY.allowed,
        operations::WRITE_BATCH_QUERY.allowed,
    ],
    headers: ["X-Coterie-Context", "Coterie-Session", "Idempotency-Key"],
);
schema_union!(
    Operations = TransactionBody | BatchBody,
    "A transaction, or with `op=batch` or `op=write-batch`, a batch."
);
schema_union!(
    OperationsResult = KeyResult | BatchResponse,
    "The result of a transaction or a batch."
);

/// Runs a transaction or a batch.
///
/// Without `op`, the body is a transaction, which applies all its operations or none. It needs a
/// strong keyspace. If its keys are in several shards, there may be at most 100, and a conflict
/// returns 409 with the code `transaction_conflict`, which is safe to retry.
///
/// With `op=batch`, the operations are independent and each has its own result. Operations on the
/// same key run in order. A batch accepts only `level` and `timeout`.
///
/// With `op=write-batch`, the batch is atomic: all operations take effect or none does, and the
/// response is one receipt. It works in any keyspace, and may contain `put`, `delete`, `increment`
/// and `update`. All keys must have the same hash tag, and a key may appear only once. In a quorum
/// keyspace, a reader can see a part of the batch until all replicas have it.
#[utoipa::path(
    post, path = "/v1/kv/{keyspace}", operation_id = "run_operations", tag = "keyspaces",
    params(OperationsParameters),
    request_body = Operations,
    responses(
        RequestErrors,
        (status = 200, description = "The result of each operation.", body = OperationsResult),
    ),
)]
async fn run_transaction(node: &Node, parts: &Parts, body: Body) -> HttpResult {
    let keyspace = Some(uri::parse_keyspace_path(parts.uri.path())?);
    let options = uri::parse_request(uri::WRITE_QUERY, keyspace, parts, node.limits())?.options;
    let memory = memory_share(node, options.caller.as_deref());
    let options = with_transaction_headers(&parts.headers, options)?;
    let body = body::read_batch_body(&parts.headers, body, node.limits()).await?;
    let operations = parse_operations(&body)?;
    check_item_count("operations", operations.len(), node.limits())?;
    let request = codec::parse_transaction(operations, options)?;
    codec::check_expiry_times(&request, || node.local.env.wall_ms())?;
    let is_read_only = request.operation.is_read_only();
    let executed = Arc::new(kv::execute(node, request).await?);
    let mut response = encode_results(Arc::clone(&executed), is_read_only, &memory).await?;
    if is_read_only {
        response.extensions_mut().insert(ReadOnlyMarker);
    }
    Ok(kv::add_leader_header(node, &executed, response))
}

/// Encodes the results of a transaction as JSON.
///
/// Unlike a page or a batch, transaction results have no size limit. Large results are therefore
/// encoded on a blocking thread, and are charged to `memory` during encoding.
async fn encode_results(
    executed: Arc<Reply>,
    is_read_only: bool,
    memory: &Arc<ByteBudget>,
) -> HttpResult {
    const MAX_INLINE_BYTES: usize = 256 << 10;
    let values = executed.results.iter().filter_map(|result| result.previous.as_ref());
    let bytes: usize = values.map(Bytes::len).sum();
    if bytes <= MAX_INLINE_BYTES {
        return Ok(reply::transaction_response(&executed));
    }
    let mut reservation = memory.new_reservation();
    if !is_read_only {
        reservation.force_grow(bytes);
    } else if !reservation.try_grow(bytes) {
        let max_bytes = memory.max_message_bytes();
        let dropped = DroppedResponse { bytes, max_bytes, is_read_only };
        return Err(HttpError::from(response_dropped_error(dropped)));
    }
    let encoded = tokio::task::spawn_blocking(move || {
        let _reservation = reservation;
        reply::transaction_response(&executed)
    });
    encoded.await.map_err(|error| {
        let reason = format!("cannot encode the results of the transaction: {error}");
        HttpError::from(RequestError::Unfinished { reason })
    })
}

/// Adds the values of a transaction request's session and causal context headers to `options`.
/// Rejects `If-Match` and `If-None-Match`, because a transaction expresses its conditions as
/// `check` operations.
fn with_transaction_headers(
    headers: &HeaderMap,
    options: RequestOptions,
) -> Result<RequestOptions> {
    let options = condition::apply_write_headers(headers, options)?;
    let options = condition::apply_context_header(headers, options)?;
    match options.guarantee {
        Guarantee::StrongWrite { expect: Some(_), .. } => {
            Err(invalid("if-match", "does not apply to transactions; use a check operation"))
        }
        _ => Ok(options),
    }
}

/// A transaction.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Transaction)]
struct TransactionBody {
    /// The operations, which run in order.
    #[schema(value_type = Vec<OperationBody>, min_items = 1)]
    operations: Vec<JsonObject<OperationBody>>,
}

/// One operation of a transaction. It has a key and exactly one action.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = TransactionOperation)]
struct OperationBody {
    /// The key as text. Either this field or `key_hex` is required.
    key: Option<String>,
    /// The key in hexadecimal.
    key_hex: Option<String>,
    /// Writes this value.
    put: Option<String>,
    /// Appends this text to the value.
    append: Option<String>,
    /// Deletes the key. Must be `true`.
    delete: Option<bool>,
    /// Fails the transaction with 412 unless this condition holds.
    #[schema(value_type = Option<CheckBody>)]
    check: Option<JsonObject<CheckBody>>,
    /// Returns the value. Must be `true`.
    read: Option<bool>,
    /// Deletes the key and returns its value. Must be `true`.
    get_and_delete: Option<bool>,
    /// Writes this value and keeps the key's TTL.
    replace: Option<String>,
    /// Adds this amount to a number.
    add: Option<i64>,
    /// With `add`, fails the transaction with 412 if the result would be lower.
    min: Option<i64>,
    /// With `add`, fails the transaction with 412 if the result would be higher.
    max: Option<i64>,
    /// Adds and removes elements of a set.
    #[schema(value_type = Option<kv::SetUpdateBody>)]
    change_set: Option<JsonObject<kv::SetUpdateBody>>,
    /// Changes fields of a hash, in order.
    #[schema(value_type = Option<Vec<FieldOperationBody>>)]
    update: Option<Vec<JsonObject<FieldOperationBody>>>,
    /// Sets the expiry time, in Unix milliseconds and at most ten years ahead. 0 removes the TTL.
    expires_at_ms: Option<u64>,
    /// Sets the TTL, in milliseconds. It does not depend on the client's clock.
    ttl_ms: Option<u64>,
}

/// Parses the JSON body of a transaction into protobuf operations, as the gRPC service would
/// receive them.
fn parse_operations(body: &[u8]) -> Result<Vec<v1::Operation>> {
    let TransactionBody { operations } = body::parse_json_body(body, TRANSACTION_USAGE)
        .map_err(|error| find_malformed_operation(body).unwrap_or(error))?;
    operations.into_iter().map(|JsonObject(operation)| parse_operation(operation)).collect()
}

/// Given a body that failed to parse, returns an error that identifies the first malformed
/// operation.
fn find_malformed_operation(body: &[u8]) -> Option<RequestError> {
    let json: Value = body::parse_json_body(body, TRANSACTION_USAGE).ok()?;
    json.get("operations")?.as_array()?.iter().enumerate().find_map(|(index, operation)| {
        let problem = JsonObject::<OperationBody>::deserialize(operation).err()?.to_string();
        Some(operations::malformed_operation_error(index, operation, &problem, TRANSACTION_USAGE))
    })
}

fn parse_operation(body: OperationBody) -> Result<v1::Operation> {
    let key = operations::parse_text_or_hex_key(body.key, body.key_hex)?;
    let check =
        body.check.map(|JsonObject(check)| check.into_proto("operations", &key)).transpose()?;
    let set = |JsonObject(kv::SetUpdateBody { add, remove })| {
        Action::ChangeSet(v1::SetChange { add, remove })
    };
    let update = body.update.map(operations_to_proto).transpose()?;
    let actions = [
        body.put.map(|text| Action::PutBytes(Bytes::from(text))),
        body.append.map(|text| Action::AppendBytes(Bytes::from(text))),
        body.delete.map(Action::Delete),
        check.map(Action::Check),
        body.read.map(Action::Read),
        body.get_and_delete.map(Action::GetAndDelete),
        body.replace.map(|text| Action::ReplaceBytes(Bytes::from(text))),
        body.add.map(Action::Add),
        body.change_set.map(set),
        update.map(|operations| Action::Update(v1::FieldOperations { operations })),
        body.expires_at_ms.map(Action::ExpiresAtMs),
        body.ttl_ms.map(Action::TtlMs),
    ];
    let action = exactly_one(actions.into_iter().flatten()).ok_or_else(|| {
        let problem = format!("the operation on key {} must have exactly one action", key.quoted());
        invalid("operations", format!("{problem}; {TRANSACTION_USAGE}"))
    })?;
    let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
    Ok(v1::Operation { key, key_bytes, action: Some(action), min: body.min, max: body.max })
}

#[cfg(test)]
mod tests {
    use coterie_core::kv;
    use coterie_core::shard::command;
    use coterie_core::types::Key;
    use coterie_core::types::{Expiry, Incarnation, Revision, Timestamp, Version};
    use coterie_core::version::fields::{FieldValue, Fields};
    use serde_json::json;

    use super::*;

    fn parse_transaction_body(body: &str) -> Result<Vec<(Key, command::Action)>> {
        let request = codec::parse_transaction(
            parse_operations(body.as_bytes())?,
            RequestOptions::default(),
        )?;
        let kv::Operation::Transact(operations) = request.operation else { panic!("{request:?}") };
        Ok(operations)
    }

    #[test]
    fn every_transaction_operation_is_parsed() {
        let body = r#"{"operations":[
            {"key":"a{t}","put":"1"},
            {"key":"b{t}","append":"ö"},
            {"key":"c{t}","delete":true},
            {"key":"d{t}","check":{"absent":true}},
            {"key":"e{t}","check":{"present":true}},
            {"key":"f{t}","check":{"version":"0000000000000007-0000000000000000"}},
            {"key":"g{t}","check":{"value":""}},
            {"key":"h{t}","read":true},
            {"key":"i{t}","get_and_delete":true},
            {"key":"j{t}","replace":"1"},
            {"key":"k{t}","add":-1},
            {"key":"l{t}","change_set":{"remove":["a"]}},
            {"key":"m{t}","expires_at_ms":0},
            {"key":"n{t}","ttl_ms":9}
        ]}"#;
        use command::{Action, Precondition};
        let expected = [
            ("a{t}", Action::Put(Bytes::from_static(b"1"))),
            ("b{t}", Action::Append(Bytes::from("ö"))),
            ("c{t}", Action::Delete),
            ("d{t}", Action::Check(Precondition::Absent)),
            ("e{t}", Action::Check(Precondition::Present)),
            ("f{t}", Action::Check(Precondition::Revision(Revision(7)))),
            ("g{t}", Action::Check(Precondition::Value(Bytes::new()))),
            ("h{t}", Action::Read),
            ("i{t}", Action::GetAndDelete),
            ("j{t}", Action::Replace(Bytes::from_static(b"1"))),
            ("k{t}", Action::Add(-1)),
            ("l{t}", Action::UpdateSet(codec::build_set_update(vec![], vec!["a".to_owned()]))),
            ("m{t}", Action::SetExpiry(None)),
            ("n{t}", Action::SetTtl(9)),
        ];
        let expected = expected.map(|(key, action)| (Key::from(key), action)).to_vec();
        assert_eq!(parse_transaction_body(body), Ok(expected));
    }

    #[test]
    fn malformed_transaction_is_rejected() {
        let cases = [
            ("", "body: "),
            ("[]", "body: "),
            ("{}", "missing field `operations`"),
            (r#"[[{"key":"k","put":"v"}]]"#, "body: invalid type: sequence"),
            (r#"{"operations":[{"key":"k","change_set":[["a"]]}]}"#, "index 0: invalid type: seq"),
            (r#"{"operations":[]}"#, "must have at least one operation"),
            (r#"{"operations":[{"key":"k"}]}"#, "on key \"k\" must have exactly one action"),
            (r#"{"operations":[{"put":"v"}]}"#, "exactly one of key and key_hex"),
            (r#"{"operations":[{"key":"","put":"v"}]}"#, "key: must not be empty"),
            (r#"{"operations":[{"key":"k","put":"v","append":"w"}]}"#, "exactly one action"),
            (r#"{"operations":[{"key":"k","delete":false}]}"#, "delete is false for key \"k\""),
            (r#"{"operations":[{"key":"k","put":1}]}"#, "index 0: invalid type: integer `1`"),
            (r#"{"operations":[{"key":"k","set":"v"}]}"#, "index 0: unknown field `set`"),
            (r#"{"operations":[{"key":"k","check":{}}]}"#, "the check on key \"k\" must have"),
            (r#"{"operations":[{"key":"k","check":{"absent":false}}]}"#, "cannot be false"),
            (
                r#"{"operations":[{"key":"k","check":{"value":"v","absent":true}}]}"#,
                "exactly one condition",
            ),
            (r#"{"operations":[{"key":"k","check":{"version":"1"}}]}"#, "an earlier receipt"),
            (r#"{"operations":[],"w":2}"#, "unknown field `w`"),
        ];
        for (body, part) in cases {
            let error = parse_transaction_body(body).expect_err(body).to_string();
            assert!(error.contains(part), "{body}: {error}");
        }
    }

    #[test]
    fn transaction_rejects_conditional_headers() {
        let options_with = |name: &'static str, value: &'static str| {
            let headers = HeaderMap::from_iter([(
                axum::http::HeaderName::from_static(name),
                axum::http::HeaderValue::from_static(value),
            )]);
            with_transaction_headers(&headers, RequestOptions::default())
        };
        let error = options_with("if-match", "*").expect_err("a condition").to_string();
        assert!(error.contains("use a check operation"), "{error}");
        assert!(options_with("if-none-match", "*").is_err());
        let session = options_with("coterie-session", "0123456789abcdef@5/1")
            .expect("a valid session")
            .guarantee;
        assert!(matches!(session, Guarantee::StrongWrite { session: Some(_), .. }));
    }

    #[test]
    fn key_listing_encodes_binary_values_as_hex() {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
        let listed = |key, value: Option<&'static [u8]>, expires_at| ListedRow {
            key: Key::from(key),
            value: value.map(Bytes::from_static),
            version,
            expires_at,
            collection: None,
            fields: None,
            siblings: if key == "d" { Some(2) } else { None },
            kind: if key == "e" { ValueKind::InlineSet } else { ValueKind::String },
        };
        let fields = Some(Fields::from([(Bytes::from("n"), FieldValue::Counter(2))]));
        let rows = vec![
            listed("a", Some(b"v"), None),
            listed("b", Some(b"\xff\x01"), Some(Expiry(9))),
            listed("c", None, None),
            listed("d", Some(b"v"), None),
            listed("e", Some(b"[]"), None),
            ListedRow { fields, kind: ValueKind::Fields, ..listed("f", None, None) },
        ];
        let actual =
            serde_json::to_value(key_page_to_body(KeyPage { rows, count: 6, cursor: None }))
                .expect("JSON");
        let version = version.to_string();
        let expected = json!({ "count": 6, "cursor": null, "rows": [
            { "key": "a", "value": "v", "version": version },
            { "key": "b", "value_hex": "ff01", "version": version, "expires_at_ms": 9 },
            { "key": "c", "version": version },
            { "key": "d", "value": "v", "version": version, "siblings": 2 },
            { "key": "e", "value": "[]", "version": version, "is_set": true },
            { "key": "f", "fields": { "n": 2 }, "version": version },
        ]});
        assert_eq!(actual, expected);
    }
}
