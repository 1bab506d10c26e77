//! Handlers for batches: `POST /v1/kv/{keyspace}?op=batch` and `?op=write-batch`.
//!
//! With `op=batch`, each operation gets the result that it would have as a separate request.
//! Operations on the same key run in order, and operations on different keys run concurrently.
//!
//! With `op=write-batch`, the same body is one atomic write.

use std::fmt::Display;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use coterie_core::kv::request::BatchWrite;
use coterie_core::kv::{Operation, Reply, RequestError};
use coterie_core::shard::command::Action;
use coterie_core::types::Key;
use coterie_node::config::Limits;
use coterie_node::frontend::admission::check_item_count;
use coterie_node::frontend::batch::{
    BatchEncoder, BatchItem, BatchItemError, SizeLimitScope, execute_batch,
};
use coterie_node::service::Node;
use coterie_proto::v1;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::codec::{Result, invalid, parse_bounds, parse_context};
use crate::http::body::{self, JsonObject};
use crate::http::condition::{self, SINGLE_KEY_HEADERS};
use crate::http::kv;
use crate::http::openapi::schemas::schema_union;
use crate::http::record::{FieldOperationBody, UpdateBody};
use crate::http::reply::{
    CONTEXT_HEADER, FailedCondition, HttpResult, KeyBody, KeyResponse, KeyResult,
};
use crate::http::uri::{self, AllowedParams};
use crate::{batch, error, record, write_batch};

/// The value of the `op` parameter that selects a batch.
pub(crate) const BATCH_OP: &str = "batch";
pub(crate) const BATCH_QUERY: AllowedParams =
    AllowedParams { name: "a batch", allowed: &["op", "level", "timeout"] };
/// The value of the `op` parameter that selects an atomic batch.
pub(crate) const WRITE_BATCH_OP: &str = "write-batch";
pub(crate) const WRITE_BATCH_QUERY: AllowedParams = AllowedParams {
    name: "an atomic batch",
    allowed: &["op", "write_quorum", "level", "timeout", "sloppy"],
};

/// The expected form of a batch, appended to parse errors.
const BATCH_USAGE: &str =
    "expected {\"operations\":[{\"op\":\"put\",\"key\":\"k\",\"value\":\"v\"}]}";

/// Maximum number of characters that an error message quotes from a malformed operation. The same
/// limit applies to the parser's description of the problem.
const MAX_QUOTED_CHARS: usize = 200;

/// The operations of a batch. They are independent with `op=batch`, and atomic with
/// `op=write-batch`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Batch)]
pub(crate) struct BatchBody {
    /// The operations, at most `--max-batch-keys`.
    // They are parsed later, one by one, so that an error can identify the malformed one.
    #[schema(value_type = Vec<BatchOperation>)]
    operations: Vec<Value>,
}

/// One operation of a batch. The field names match the parameters and body of the corresponding
/// single-key request. A key is given either as text in `key` or in hexadecimal in `key_hex`, and a
/// value likewise in `value` or `value_hex`. Only an atomic batch accepts `context`.
#[derive(Deserialize, ToSchema)]
#[serde(tag = "op", rename_all = "kebab-case", deny_unknown_fields)]
enum BatchOperation {
    /// Reads a key. `fields` and `all_fields` select fields of a record or a hash.
    #[schema(title = "BatchGet")]
    Get {
        key: Option<String>,
        key_hex: Option<String>,
        #[serde(default)]
        fields: Vec<String>,
        #[serde(default)]
        all_fields: bool,
    },
    /// Checks whether a key has a value.
    #[schema(title = "BatchExists")]
    Exists { key: Option<String>, key_hex: Option<String> },
    /// Writes a key.
    #[schema(title = "BatchPut")]
    Put {
        key: Option<String>,
        key_hex: Option<String>,
        value: Option<String>,
        value_hex: Option<String>,
        ttl: Option<String>,
        context: Option<String>,
    },
    /// Deletes a key.
    #[schema(title = "BatchDelete")]
    Delete { key: Option<String>, key_hex: Option<String>, context: Option<String> },
    /// Adds `by`, which defaults to 1, to a number. In a strong keyspace, `min` and `max` limit the
    /// result.
    #[schema(title = "BatchIncrement")]
    Increment {
        key: Option<String>,
        key_hex: Option<String>,
        by: Option<i64>,
        min: Option<i64>,
        max: Option<i64>,
        ttl: Option<String>,
        context: Option<String>,
    },
    /// Changes the fields of a record with `operations`, or a set with `add` and `remove`.
    #[schema(title = "BatchUpdate")]
    Update {
        key: Option<String>,
        key_hex: Option<String>,
        #[schema(value_type = Option<Vec<FieldOperationBody>>)]
        operations: Option<Vec<JsonObject<FieldOperationBody>>>,
        #[serde(default)]
        add: Vec<String>,
        #[serde(default)]
        remove: Vec<String>,
        ttl: Option<String>,
        context: Option<String>,
    },
    /// Sets the TTL of a key, or removes it if `ttl` is `none`.
    #[schema(title = "BatchExpire")]
    Expire { key: Option<String>, key_hex: Option<String>, ttl: String },
    /// Appends to a value.
    #[schema(title = "BatchAppend")]
    Append {
        key: Option<String>,
        key_hex: Option<String>,
        value: Option<String>,
        value_hex: Option<String>,
        ttl: Option<String>,
    },
    /// Writes a key and returns its previous value.
    #[schema(title = "BatchGetAndSet")]
    GetAndSet {
        key: Option<String>,
        key_hex: Option<String>,
        value: Option<String>,
        value_hex: Option<String>,
        ttl: Option<String>,
    },
}

impl BatchOperation {
    fn context(&self) -> Option<&str> {
        match self {
            BatchOperation::Put { context, .. }
            | BatchOperation::Delete { context, .. }
            | BatchOperation::Increment { context, .. }
            | BatchOperation::Update { context, .. } => context.as_deref(),
            _ => None,
        }
    }

    /// Converts an operation from the JSON body of a batch into its key and the [`Operation`] for
    /// the node to execute.
    fn into_operation(self, limits: &Limits) -> Result<(Key, Operation)> {
        let parse_key = parse_text_or_hex_key;
        let parse_ttl = |ttl: Option<String>| ttl.as_deref().map(uri::parse_ttl).transpose();
        let single_operation = |key: Key, action, ttl| {
            Operation::for_action(&key, action, ttl).map(|operation| (key, operation))
        };
        Ok(match self {
            BatchOperation::Get { key, key_hex, fields, all_fields } => {
                let fields = record::FieldSelection { names: fields, all: all_fields };
                (parse_key(key, key_hex)?, record::read_operation(false, fields, limits)?)
            }
            BatchOperation::Exists { key, key_hex } => {
                (parse_key(key, key_hex)?, Operation::Exists)
            }
            BatchOperation::Put { key, key_hex, value, value_hex, ttl, .. } => {
                let ttl = parse_ttl(ttl)?;
                let value = parse_text_or_hex_value(value, value_hex)?;
                (parse_key(key, key_hex)?, Operation::Put { value, ttl })
            }
            BatchOperation::Delete { key, key_hex, .. } => {
                (parse_key(key, key_hex)?, Operation::Delete)
            }
            BatchOperation::Increment { key, key_hex, by, min, max, ttl, .. } => {
                let bounds = parse_bounds(min, max)?;
                let by = by.unwrap_or(1);
                let ttl = parse_ttl(ttl)?;
                (parse_key(key, key_hex)?, Operation::Increment { by, bounds, ttl })
            }
            BatchOperation::Update { key, key_hex, operations, add, remove, ttl, .. } => {
                let update = UpdateBody { operations, add, remove, condition: None };
                (parse_key(key, key_hex)?, update.into_operation(parse_ttl(ttl)?, limits)?)
            }
            BatchOperation::Expire { key, key_hex, ttl } => {
                (parse_key(key, key_hex)?, Operation::Expire(uri::parse_ttl(&ttl)?))
            }
            BatchOperation::Append { key, key_hex, value, value_hex, ttl } => {
                let value = parse_text_or_hex_value(value, value_hex)?;
                single_operation(parse_key(key, key_hex)?, Action::Append(value), parse_ttl(ttl)?)?
            }
            BatchOperation::GetAndSet { key, key_hex, value, value_hex, ttl } => {
                let action = Action::GetAndSet(parse_text_or_hex_value(value, value_hex)?);
                single_operation(parse_key(key, key_hex)?, action, parse_ttl(ttl)?)?
            }
        })
    }
}

/// Returns an operation's key, which is given either as text or as hex.
pub(crate) fn parse_text_or_hex_key(text: Option<String>, digits: Option<String>) -> Result<Key> {
    match (text, digits) {
        (Some(text), None) => Ok(Key::from(text)),
        (None, Some(digits)) => Ok(Key::new(&body::parse_hex("key_hex", &digits)?)),
        _ => Err(invalid("key", "exactly one of key and key_hex is required")),
    }
}

/// Returns an operation's value, which is given either as text or as hex.
fn parse_text_or_hex_value(text: Option<String>, digits: Option<String>) -> Result<Bytes> {
    match (text, digits) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(digits)) => body::parse_hex("value_hex", &digits),
        _ => Err(invalid("value", "exactly one of value and value_hex is required")),
    }
}

/// Returns the error for the malformed operation at `index` of a batch or transaction.
pub(crate) fn malformed_operation_error(
    index: usize,
    json: &Value,
    problem: &str,
    usage: &str,
) -> RequestError {
    let truncate = |text: &str| text.chars().take(MAX_QUOTED_CHARS).collect::<String>();
    let got = truncate(&json.to_string());
    let problem = truncate(problem);
    let message = format!("invalid operation at index {index}: {problem}; got {got}; {usage}");
    invalid("operations", message)
}

/// Parses the body of a batch of independent operations.
fn parse_batch(body: &[u8], limits: &Limits) -> Result<Vec<(Key, Operation)>> {
    parse_operations(body, limits, |operation| {
        if operation.context().is_some() {
            return Err(invalid("context", "requires op=write-batch or a single-key request"));
        }
        operation.into_operation(limits)
    })
}

/// Parses the body of an atomic batch. The node rejects the operations that it cannot contain.
fn parse_write_batch(body: &[u8], limits: &Limits) -> Result<Vec<BatchWrite>> {
    parse_operations(body, limits, |operation| {
        let causal_token = operation.context().map(parse_context).transpose()?;
        let (key, operation) = operation.into_operation(limits)?;
        Ok(BatchWrite { key, operation, causal_token })
    })
}

/// Parses a batch body and converts each operation. One malformed operation fails the whole batch.
fn parse_operations<T>(
    body: &[u8],
    limits: &Limits,
    convert: impl Fn(BatchOperation) -> Result<T>,
) -> Result<Vec<T>> {
    let BatchBody { operations } = body::parse_json_body(body, BATCH_USAGE)?;
    check_item_count("operations", operations.len(), limits)?;
    let parse = |(index, raw): (usize, Value)| {
        let malformed = |problem: &dyn Display| {
            malformed_operation_error(index, &raw, &problem.to_string(), BATCH_USAGE)
        };
        let JsonObject(parsed) =
            JsonObject::<BatchOperation>::deserialize(&raw).map_err(|error| malformed(&error))?;
        convert(parsed).map_err(|error| malformed(&error))
    };
    operations.into_iter().enumerate().map(parse).collect()
}

/// Executes the kind of batch that the `op` parameter selects.
pub(crate) async fn handle_batch_request(node: &Node, parts: &Parts, body: Body) -> HttpResult {
    let is_atomic =
        *uri::lookup_op_param(&parts.uri, &[(BATCH_OP, false), (WRITE_BATCH_OP, true)])?;
    if is_atomic {
        run_write_batch(node, parts, body).await
    } else {
        run_batch(node, parts, body).await
    }
}

/// Executes an atomic batch and responds with its receipt.
async fn run_write_batch(node: &Node, parts: &Parts, body: Body) -> HttpResult {
    let keyspace = Some(uri::parse_keyspace_path(parts.uri.path())?);
    let options = uri::parse_request(WRITE_BATCH_QUERY, keyspace, parts, node.limits())?.options;
    let unsupported = ["if-match", "if-none-match", CONTEXT_HEADER];
    condition::reject_single_key_headers(&parts.headers, &unsupported, WRITE_BATCH_QUERY.name)?;
    let options = condition::apply_write_headers(&parts.headers, options)?;
    let body = body::read_batch_body(&parts.headers, body, node.limits()).await?;
    let request = write_batch::build_request(parse_write_batch(&body, node.limits())?, options)?;
    let executed = kv::execute(node, request).await?;
    let response = KeyResponse::default().with_receipt(&executed.receipt).into_response();
    Ok(kv::add_leader_header(node, &executed, response))
}

/// Executes independent operations and responds with one result for each.
async fn run_batch(node: &Node, parts: &Parts, body: Body) -> HttpResult {
    let keyspace = Some(uri::parse_keyspace_path(parts.uri.path())?);
    let options = uri::parse_request(BATCH_QUERY, keyspace, parts, node.limits())?.options;
    condition::reject_single_key_headers(&parts.headers, SINGLE_KEY_HEADERS, "a batch")?;
    let options = condition::apply_write_headers(&parts.headers, options)?;
    let body = body::read_batch_body(&parts.headers, body, node.limits()).await?;
    let to_item = |(key, operation)| BatchItem { key, operation, rejection: None };
    let items = parse_batch(&body, node.limits())?.into_iter().map(to_item).collect();
    let results = execute_batch::<JsonEncoder>(node, items, &options).await?;
    let body = format!("{{\"results\":[{}]}}", results.join(","));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Encodes each result of a batch as a JSON object.
struct JsonEncoder;

impl BatchEncoder for JsonEncoder {
    type Encoded = String;

    // Escapes and hexadecimal digits can make a value several times larger in JSON.
    const SIZE_LIMIT_SCOPE: SizeLimitScope = SizeLimitScope::Values;

    fn encode_reply(
        keyspace: Option<&str>,
        key: &Key,
        operation: &Operation,
        mut reply: Reply,
    ) -> String {
        let body = kv::build_response_body(operation, keyspace, key, &mut reply);
        let status = body.status().as_u16();
        encode_result(&BatchSuccess { status, body: body.with_receipt(&reply.receipt).0 })
    }

    fn encode_error(key: &Key, error: &BatchItemError) -> String {
        let (status, condition) = match error {
            BatchItemError::Request(error) => {
                (error::status_codes(error).1, FailedCondition::from_error(error))
            }
            BatchItemError::TimedOutWaiting | BatchItemError::TimedOutRunning { .. } => {
                (StatusCode::GATEWAY_TIMEOUT, None)
            }
        };
        let v1::Error { message, code, retry_after_ms, .. } = batch::item_error_to_proto(error);
        let key = KeyBody::from(key);
        encode_result(&BatchFailure {
            status: status.as_u16(),
            error: message,
            code,
            outcome: error.outcome().name().to_owned(),
            retry_after_ms,
            key,
            condition,
        })
    }

    fn encoded_len(result: &String) -> usize {
        result.len()
    }
}

/// The response to a batch.
#[derive(ToSchema)]
#[expect(dead_code, reason = "the response is assembled from results that are already encoded")]
pub(crate) struct BatchResponse {
    /// One result for each operation, in the order of the request.
    results: Vec<BatchResult>,
}

// An enum would be derived with inline variants, and `openapi-python-client` rejects a map inside
// an inline variant.
schema_union!(
    BatchResult = BatchSuccess | BatchFailure,
    "The result of one operation of a batch: the status and the body of the equivalent request."
);

fn encode_result(result: &impl Serialize) -> String {
    serde_json::to_string(result).expect("invariant: a result always serializes to JSON")
}

/// The result of a batch operation that was executed. A put does not return its value.
#[derive(Serialize, ToSchema)]
struct BatchSuccess<'a> {
    /// The HTTP status: 200, 300 or 404.
    status: u16,
    #[serde(flatten)]
    body: KeyResult<'a>,
}

/// The result of a batch operation that failed.
#[derive(Serialize, ToSchema)]
struct BatchFailure<'a> {
    /// The HTTP status of the error.
    status: u16,
    /// A message for humans. Its wording may change.
    error: String,
    /// The stable error code.
    code: String,
    /// Whether the operation took effect: `not-attempted`, `failed` or `unknown`.
    outcome: String,
    /// The time to wait before a retry, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    #[serde(flatten)]
    key: KeyBody<'a>,
    #[serde(flatten)]
    condition: Option<Box<FailedCondition>>,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coterie_core::kv::IntegerBounds;
    use coterie_core::time::ttl::Ttl;
    use coterie_core::version::fields::{FieldAction, FieldOperation};
    use serde_json::json;

    use super::*;
    use crate::codec;

    fn parse_batch_with_default_limits(body: &str) -> Result<Vec<(Key, Operation)>> {
        parse_batch(body.as_bytes(), &Limits::default())
    }

    #[test]
    fn every_batch_operation_is_parsed() {
        let body = r#"{"operations":[
            {"op":"get","key":"a"},
            {"op":"exists","key":"b"},
            {"op":"put","key":"c","value":"ö"},
            {"op":"put","key":"d","value":"","ttl":"30m"},
            {"op":"delete","key_hex":"65"},
            {"op":"increment","key":"f"},
            {"op":"increment","key":"g","by":-5,"min":0,"ttl":"none"},
            {"op":"update","key":"h","add":["x"]},
            {"op":"append","key":"i","value":"1"},
            {"op":"get-and-set","key":"j","value":"1"},
            {"op":"put","key":"k","value_hex":"ff00"},
            {"op":"append","key":"l","value_hex":"31"},
            {"op":"get-and-set","key":"m","value_hex":"31"},
            {"op":"get","key":"n","fields":["1"]},
            {"op":"update","key":"o","operations":[{"field":"1","remove":true}],"ttl":"none"},
            {"op":"expire","key":"p","ttl":"none"}
        ]}"#;
        let put = |text: &'static str, minutes: Option<u64>| Operation::Put {
            value: Bytes::from(text),
            ttl: minutes.map(|minutes| Ttl::After(Duration::from_secs(60 * minutes))),
        };
        let single_operation = |key, action| Operation::Transact(vec![(Key::from(key), action)]);
        let one = || Bytes::from_static(b"1");
        let never = Some(Ttl::Never);
        let bounds = IntegerBounds { min: Some(0), max: None };
        let update = codec::build_set_update(vec!["x".to_owned()], vec![]);
        let operations = vec![FieldOperation { field: one(), action: FieldAction::Remove }];
        let expected = [
            ("a", Operation::Get { one: false }),
            ("b", Operation::Exists),
            ("c", put("ö", None)),
            ("d", put("", Some(30))),
            ("e", Operation::Delete),
            ("f", Operation::Increment { by: 1, bounds: IntegerBounds::NONE, ttl: None }),
            ("g", Operation::Increment { by: -5, bounds, ttl: never }),
            ("h", Operation::UpdateSet { update, ttl: None }),
            ("i", single_operation("i", Action::Append(one()))),
            ("j", single_operation("j", Action::GetAndSet(one()))),
            ("k", Operation::Put { value: Bytes::from_static(&[0xff, 0]), ttl: None }),
            ("l", single_operation("l", Action::Append(one()))),
            ("m", single_operation("m", Action::GetAndSet(one()))),
            ("n", Operation::GetFields([one()].into())),
            ("o", Operation::Update { operations, ttl: never }),
            ("p", Operation::Expire(Ttl::Never)),
        ];
        let expected = expected.map(|(key, operation)| (Key::from(key), operation)).to_vec();
        assert_eq!(parse_batch_with_default_limits(body), Ok(expected));
    }

    #[test]
    fn malformed_operation_error_has_index_and_input() {
        let cases = [
            (r#"{"op":"prepend","key":"k"}"#, "unknown variant `prepend`"),
            (r#"{"key":"k","value":"v"}"#, "missing field `op`"),
            (r#"{"op":"get"}"#, "exactly one of key and key_hex"),
            (r#"{"op":"get","key":"k","key_hex":"6b"}"#, "exactly one of key and key_hex"),
            (r#"{"op":"get","key_hex":"6"}"#, "key_hex: must be an even number"),
            (r#"{"op":"put","key":"k"}"#, "exactly one of value and value_hex"),
            (r#"{"op":"put","key":"k","value":"v","value_hex":"76"}"#, "exactly one of value and"),
            (r#"{"op":"append","key":"k","value_hex":"7"}"#, "value_hex: must be an even number"),
            (r#"{"op":"delete","key":"k","context":"c"}"#, "requires op=write-batch"),
            (r#"{"op":"get","key":"k","value":"v"}"#, "unknown field `value`"),
            (r#"{"op":"increment","key":"k","by":"5"}"#, "invalid type: string \"5\""),
            (r#"{"op":"put","key":"k","value":"v","ttl":"30"}"#, "ttl: invalid TTL \"30\""),
            (r#"{"op":"update","key":"k"}"#, "add and remove are both empty"),
            ("7", "invalid type: integer `7`"),
            (r#"["get","k"]"#, "invalid type: sequence"),
        ];
        for (raw, problem) in cases {
            let body = format!(r#"{{"operations":[{{"op":"get","key":"k"}},{raw}]}}"#);
            let error = parse_batch_with_default_limits(&body).expect_err(raw).to_string();
            assert!(
                error.starts_with("operations: invalid operation at index 1: "),
                "{raw}: {error}"
            );
            assert!(error.contains(problem) && error.ends_with(BATCH_USAGE), "{raw}: {error}");
            let first_field =
                raw.trim_matches(['{', '}']).split(',').next().expect("a first field");
            assert!(error.contains(first_field), "{raw}: {error}");
        }
        let long = "ö".repeat(5000);
        for raw in [json!({ "op": "x", "value": long }), json!({ "op": long })] {
            let body = json!({ "operations": [raw] }).to_string();
            assert!(
                parse_batch_with_default_limits(&body).expect_err("unknown").to_string().len()
                    < 1000
            );
        }
        for document in ["", "[]", "{}", r#"{"operations":[],"w":2}"#] {
            let error = parse_batch_with_default_limits(document).expect_err(document).to_string();
            assert!(
                error.starts_with("body: ") && error.ends_with(BATCH_USAGE),
                "{document}: {error}"
            );
        }
        let many = vec![r#"{"op":"get","key":"k"}"#; 1001].join(",");
        let error = parse_batch_with_default_limits(&format!(r#"{{"operations":[{many}]}}"#))
            .expect_err("too many");
        let expected = "operations: too many items: --max-batch-keys is 1000, got 1001";
        assert!(error.to_string().starts_with(expected));
    }
}
