//! Describes the path parameters, query parameters and headers that several operations share.

use serde_json::{Value, json};
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::{ArrayBuilder, ObjectBuilder, RefOr, Required, Schema, Type};

use crate::http::uri::FIELD_PARAM;

/// Defines a type for the `params(...)` of a handler's annotation.
///
/// `query` takes the lists of names that the handler's parser accepts, so a parameter cannot be
/// accepted without being documented. [`describe_parameter`] supplies the descriptions. The values
/// of `op` differ between handlers, so `op` takes the result of [`op_parameter`].
macro_rules! parameter_set {
    ($name:ident, $(op: $op:expr,)? query: $query:expr, headers: $headers:expr $(,)?) => {
        struct $name;

        impl utoipa::IntoParams for $name {
            fn into_params(
                _: impl Fn() -> Option<utoipa::openapi::path::ParameterIn>,
            ) -> Vec<utoipa::openapi::path::Parameter> {
                let own = vec![$($op)?];
                $crate::http::openapi::parameters::add_optional_parameters(own, &$query, &$headers)
            }
        }
    };
}
pub(crate) use parameter_set;

/// Describes the `op` parameter, which selects one of `operations`.
pub(crate) fn op_parameter(operations: &[&str], required: Required) -> Parameter {
    let values = Some(operations.iter().copied());
    ParameterBuilder::new()
        .name("op")
        .parameter_in(ParameterIn::Query)
        .required(required)
        .schema(Some(ObjectBuilder::new().schema_type(Type::String).enum_values(values)))
        .description(Some("The operation to run."))
        .build()
}

/// Adds the query parameters and request headers that are not yet in `parameters`.
pub(crate) fn add_optional_parameters(
    mut parameters: Vec<Parameter>,
    query: &[&[&str]],
    headers: &[&str],
) -> Vec<Parameter> {
    let query = query.iter().copied().flatten().map(|&name| (name, ParameterIn::Query));
    let headers = headers.iter().map(|&name| (name, ParameterIn::Header));
    for (name, location) in query.chain(headers) {
        if parameters.iter().all(|parameter| parameter.name != name) {
            parameters.push(parameter(name, location, Required::False));
        }
    }
    parameters
}

/// Adds the parameters in the template `path` to `operation`, unless it describes them itself.
pub(super) fn add_path_parameters(path: &str, operation: &mut Value) {
    let declared = operation["parameters"].as_array().cloned().unwrap_or_default();
    let names = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let missing = names.filter(|name| declared.iter().all(|parameter| parameter["name"] != *name));
    let mut parameters: Vec<Value> =
        missing.map(|name| json!(parameter(name, ParameterIn::Path, Required::True))).collect();
    if !parameters.is_empty() {
        parameters.extend(declared);
        operation["parameters"] = Value::Array(parameters);
    }
}

fn parameter(name: &str, location: ParameterIn, required: Required) -> Parameter {
    let (schema, description) = describe_parameter(name).unzip();
    let schema = schema.map(|schema| -> RefOr<Schema> {
        // OpenAPI describes a parameter that can be repeated as an array.
        if name == FIELD_PARAM { ArrayBuilder::new().items(schema).into() } else { schema.into() }
    });
    ParameterBuilder::new()
        .name(name)
        .parameter_in(location)
        .required(required)
        .schema(schema)
        .description(description)
        .build()
}

/// Returns the schema and the description of a request parameter or header.
fn describe_parameter(name: &str) -> Option<(ObjectBuilder, &'static str)> {
    let string = || ObjectBuilder::new().schema_type(Type::String);
    let example = |example: &str| string().examples([example]);
    let one_of = |values: &[&str]| string().enum_values(Some(values.iter().copied()));
    let boolean = || ObjectBuilder::new().schema_type(Type::Boolean);
    let integer = || ObjectBuilder::new().schema_type(Type::Integer);
    let positive = || integer().minimum(Some(1));
    Some(match name {
        "keyspace" => (example("default").min_length(Some(1)), "The name of the keyspace."),
        "key" => (
            example("greeting").min_length(Some(1)),
            "The key. It is the rest of the path, percent-decoded once, and may contain slashes \
             and any other bytes.",
        ),
        "level" => (
            one_of(&["one", "quorum", "all", "local_one", "local_quorum", "each_quorum"]),
            "The replicas that must respond. The local levels count only those in the region of \
             the node that receives the request. Quorum keyspaces only.",
        ),
        "read_quorum" => (positive(), "The read quorum. Overrides `level`. Quorum keyspaces only."),
        "write_quorum" => {
            (positive(), "The write quorum. Overrides `level`. Quorum keyspaces only.")
        }
        "sloppy" => (
            boolean(),
            "Whether fallback nodes count toward the write quorum. Quorum keyspaces only.",
        ),
        "consistency" => (
            one_of(&["linearizable", "lease", "stale"]),
            "The consistency of the read. `stale` requires `max_staleness`. Strong keyspaces only.",
        ),
        "max_staleness" => {
            (string(), "The maximum age of the data that a stale read returns, such as `500ms`.")
        }
        "timeout" => (example("10s"), "The time limit, such as `500ms` or `2s`, up to one minute."),
        "ttl" => (
            example("30m"),
            "The time after which the key expires, such as `30m`, or `none` for never. Without it, \
             a write that creates or replaces the key uses the keyspace's default TTL, and any \
             other write keeps the key's expiry.",
        ),
        FIELD_PARAM => (
            string(),
            "Return only this field of a record or a hash. Repeat the parameter to select several.",
        ),
        "context" => (string(), "An alternative to the `X-Coterie-Context` header."),
        "all_fields" => (boolean(), "Returns all fields of a record or a hash, like `field`."),
        "one" => (boolean(), "Fail with `several_siblings` instead of returning several values."),
        "by" => (integer(), "The amount to add with `op=increment`. Defaults to 1."),
        "min" => (
            integer(),
            "With `op=increment`, change nothing and fail with 412 if the result would be lower. \
             Strong keyspaces only.",
        ),
        "max" => (
            integer(),
            "With `op=increment`, change nothing and fail with 412 if the result would be higher. \
             Strong keyspaces only.",
        ),
        "prefix" => (string(), "Select only the keys that start with this prefix."),
        "start" => (string(), "The lowest key of the range, inclusive. It may be any bytes."),
        "end" => (string(), "The key at which the range ends, exclusive. It may be any bytes."),
        "reverse" => (boolean(), "List in descending order. The bounds keep their meaning."),
        "count_only" => (boolean(), "Return only `count`, and no rows."),
        "all" => (
            boolean(),
            "Allow an open-ended range: one that has no `prefix`, and lacks `start` or `end`.",
        ),
        "dry_run" => (boolean(), "Count the keys of the batch instead of deleting them."),
        "atomic" => (
            boolean(),
            "Delete either the whole range or nothing. The range must be in one shard of a strong \
             keyspace, and fit in one batch.",
        ),
        "limit" => (
            positive(),
            "The maximum number of keys or elements in the page, up to 1000. With `count_only`, \
             the number at which counting stops, which may be higher.",
        ),
        "cursor" => (string(), "The `cursor` of the previous response."),
        "elements" => (
            boolean(),
            "If `true`, return a page of the elements of a collection; `false` is rejected. Such \
             a request accepts only `limit`, `cursor`, `timeout`, `by_score` and, for a stream, \
             `from_id`, `after_id`, `to_id` and `reverse`. Strong keyspaces only.",
        ),
        "by_score" => (
            boolean(),
            "List a sorted set from its lowest score. Set it for every page. Writes between two \
             pages can then skip or repeat members. Ignored for other types.",
        ),
        "from_id" => (string(), "The lowest stream ID to return, or a time in Unix milliseconds."),
        "after_id" => (string(), "Return only higher stream IDs. An alternative to `from_id`."),
        "to_id" => (string(), "The highest stream ID to return, or a time in Unix milliseconds."),
        "keys_only" => (boolean(), "Omit the values."),
        "watch" => (
            boolean(),
            "If `true`, stream changes instead of reading once; `false` is rejected. A watch \
             accepts only `from`, `snapshot`, `since` and, on a keyspace, `prefix`.",
        ),
        "from" => (string(), "Resume a watch after the line that had this `token`."),
        "since" => (
            example("20m"),
            "Start a watch this long before the cluster's current time, such as `20m`. It is lost \
             if the change feed does not reach back so far. Ignored if `from` is given.",
        ),
        "snapshot" => (
            boolean(),
            "Start a watch with the current values, and continue with their changes. Ignored if \
             `from` is given.",
        ),
        "X-Coterie-Context" => (
            string(),
            "The header of the same name from an earlier response for this key. A read returns \
             that version or a newer one, or fails. A write is ordered after that version.",
        ),
        "If-Match" => (
            string(),
            "Write only if the key has this `ETag`, including its quotes, or with `*`, only if the \
             key has a value. Strong keyspaces only.",
        ),
        "If-None-Match" => (
            string(),
            "A read returns 304 if the key has this `ETag`. A write accepts only `*`, and succeeds \
             only if the key has no value; this requires a strong keyspace.",
        ),
        "Idempotency-Key" => (
            string(),
            "A new UUIDv7 for each write. A retry with the same key, through any node, returns the \
             first result instead of writing again. A key that has expired, or was used for a \
             different request, is rejected with 409. Strong keyspaces only.",
        ),
        "Coterie-Session" => (
            string(),
            "Applies a retried write at most once. The form is `client@start/sequence` or \
             `client@start/sequence/acknowledged`, where `client` is 16 hexadecimal digits, \
             `start` is the Unix time in milliseconds at which the session began, and sequence \
             numbers start at 1. Strong keyspaces only.",
        ),
        _ => return None,
    })
}

/// The name, JSON type and description of each response header.
const RESPONSE_HEADERS: [(&str, &str, &str); 8] = [
    ("ETag", "string", "The version of the value, in double quotes."),
    ("X-Coterie-Context", "string", "The causal context to send in later requests for the key."),
    ("X-Coterie-Expires-At", "integer", "The expiry time of the value, in Unix milliseconds."),
    ("Coterie-Receipt", "string", "The `Receipt` as JSON, if the response has no JSON body."),
    ("Coterie-Leader", "string", "The client address of the shard's leader, if it is known."),
    ("Retry-After", "integer", "The time to wait before a retry, in seconds."),
    ("Retry-After-Ms", "integer", "The time to wait before a retry, in milliseconds."),
    ("WWW-Authenticate", "string", "Always `Bearer`."),
];

/// Adds the headers that carry a value's metadata to the successful responses of `operation`.
pub(super) fn add_value_headers(operation: &mut Value) {
    let names =
        ["ETag", "X-Coterie-Context", "X-Coterie-Expires-At", "Coterie-Receipt", "Coterie-Leader"];
    let responses = operation["responses"].as_object_mut().into_iter().flatten();
    for (_, response) in responses.filter(|(status, _)| status.starts_with(['2', '3'])) {
        add_response_headers(response, &names);
    }
}

/// Adds the entries of [`RESPONSE_HEADERS`] that are in `names` to `response`.
pub(super) fn add_response_headers(response: &mut Value, names: &[&str]) {
    for (name, kind, description) in RESPONSE_HEADERS {
        if names.contains(&name) {
            response["headers"][name] =
                json!({ "description": description, "schema": { "type": kind } });
        }
    }
}
