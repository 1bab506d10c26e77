//! Parses the request URI: the keyspace and key in the path, and the options in the query.
//!
//! The paths are `/kv/{key}`, `/v1/kv/{keyspace}/{key}` and `/v1/kv/{keyspace}`. The key is the whole
//! rest of the path, percent-decoded once, and may be any bytes. The server does not normalize the
//! path, so slashes, empty segments and dots are part of the key. Some HTTP clients do normalize
//! paths before sending them. To prevent that, encode `..` as `%2e%2e` or use an option such as
//! curl's `--path-as-is`.
//!
//! Unknown parameters are rejected. If a misspelled parameter, such as `w=3` for `write_quorum=3`,
//! were ignored, the request would silently get a different guarantee than the caller intended.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Query;
use axum::http::Uri;
use axum::http::request::Parts;
use bytes::Bytes;
use coterie_core::kv::{
    Guarantee, IntegerBounds, QuorumSize, RequestError, RequestOptions, ResponseLimit,
};
use coterie_core::listing::MAX_LIST_ROWS;
use coterie_core::shard::watch::KeySelection;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_node::config::{Limits, units};
use coterie_node::service::listing::ListRequest;
use coterie_node::service::watch::WatchRequest;
use coterie_proto::v1;
use percent_encoding::percent_decode_str;

use crate::codec::{self, Result, invalid};
use crate::elements::IdBounds;
use crate::record::FieldSelection;
use crate::{auth, deadline};

/// The query parameters that one kind of request accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AllowedParams {
    /// The name of this kind of request in error messages, such as "a read".
    pub(crate) name: &'static str,
    pub(crate) allowed: &'static [&'static str],
}

/// The query parameters accepted by a GET or HEAD request for a key.
pub(crate) const READ_QUERY: AllowedParams = AllowedParams {
    name: "a read",
    allowed: &[
        "read_quorum",
        "level",
        "timeout",
        "context",
        "one",
        "consistency",
        "max_staleness",
        FIELD_PARAM,
        "all_fields",
    ],
};
pub(crate) const PUT_QUERY: AllowedParams = AllowedParams {
    name: "a PUT",
    allowed: &["write_quorum", "level", "timeout", "sloppy", "context", "ttl"],
};
/// The query parameters accepted by a DELETE request and by the POST of a transaction.
pub(crate) const WRITE_QUERY: AllowedParams = AllowedParams {
    name: "a DELETE or a transaction",
    allowed: &["write_quorum", "level", "timeout", "sloppy", "context"],
};
/// The query parameters accepted by a GET request that lists the keys of a keyspace.
pub(crate) const LIST_QUERY: AllowedParams = AllowedParams {
    name: "a list request",
    allowed: &[
        "prefix",
        "limit",
        "cursor",
        "keys_only",
        "start",
        "end",
        "reverse",
        "count_only",
        "read_quorum",
        "level",
        "timeout",
        "consistency",
        "max_staleness",
    ],
};

/// The query parameters accepted by a GET request for the elements of a collection.
pub(crate) const ELEMENTS_QUERY: AllowedParams = AllowedParams {
    name: "a list of elements",
    allowed: &[
        ELEMENTS_PARAM,
        "limit",
        "cursor",
        "by_score",
        "from_id",
        "after_id",
        "to_id",
        "reverse",
        "timeout",
    ],
};

/// The query parameters accepted by a DELETE request for a range of keys.
pub(crate) const DELETE_RANGE_QUERY: AllowedParams = AllowedParams {
    name: "a range delete",
    allowed: &[
        "prefix",
        "start",
        "end",
        "all",
        "dry_run",
        "atomic",
        "cursor",
        "write_quorum",
        "level",
        "timeout",
    ],
};

/// The query parameters accepted by a watch on one key.
pub(crate) const KEY_WATCH_PARAMS: &[&str] = &[WATCH_PARAM, "from", "snapshot", "since"];
/// The query parameters accepted by a watch on a keyspace.
pub(crate) const KEYSPACE_WATCH_PARAMS: &[&str] =
    &[WATCH_PARAM, "prefix", "from", "snapshot", "since"];

/// Name of the query parameter that selects the operation of a POST request. If a POST to a
/// keyspace omits it, the request is a transaction.
pub(crate) const OP_PARAM: &str = "op";
/// Name of the query parameter that turns a GET request into a watch.
pub(crate) const WATCH_PARAM: &str = "watch";
/// Name of the query parameter that makes a GET request list the elements of a collection.
pub(crate) const ELEMENTS_PARAM: &str = "elements";
/// Name of the query parameter that selects a field of a record. Only this one can be repeated.
pub(crate) const FIELD_PARAM: &str = "field";

/// The parsed query of a data request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueryParams {
    /// Request options, except for the keyspace, which comes from the path.
    pub(crate) options: RequestOptions,
    /// TTL of the value to write. It is not validated here; the node checks that it is in range.
    pub(crate) ttl: Option<Ttl>,
    /// The fields of a record or a hash to read.
    pub(crate) fields: FieldSelection,
    /// Whether a read should fail if the key has multiple siblings (concurrent values), instead of
    /// returning all of them.
    pub(crate) require_single_value: bool,
    /// The amount of an increment.
    pub(crate) increment_by: i64,
    /// The limits on the result of an increment.
    pub(crate) bounds: IntegerBounds,
    /// The parameters of a key listing.
    pub(crate) listing: ListRequest,
    /// The range of a read from a stream.
    pub(crate) ids: IdBounds,
    /// Whether to list a sorted set in score order.
    pub(crate) by_score: bool,
    /// Whether a range delete may be open-ended.
    pub(crate) all: bool,
    /// Whether a range delete only counts its keys.
    pub(crate) dry_run: bool,
    /// Whether a range delete must delete either all of its keys or none.
    pub(crate) atomic: bool,
}

/// Parses the query of a data request. If the query has both a replica count (`read_quorum` or
/// `write_quorum`) and a consistency `level`, the count takes precedence.
pub(crate) fn parse_query(spec: AllowedParams, uri: &Uri, limits: &Limits) -> Result<QueryParams> {
    let mut params = QueryParams { increment_by: 1, ..QueryParams::default() };
    let mut count = None;
    let mut level = None;
    let mut sloppy = None;
    let mut consistency = v1::Consistency::Unspecified;
    let mut max_staleness = None;
    let mut min = None;
    let mut max = None;
    for_each_param(uri, spec.allowed, spec.name, |name, value| {
        let QueryParams { options, listing, ttl, require_single_value, increment_by, .. } =
            &mut params;
        match name {
            "read_quorum" | "write_quorum" => count = Some(parse_replica_count(name, &value)?),
            "level" => {
                let parsed = value.parse::<Level>();
                level = Some(parsed.map_err(|error| RequestError::invalid_field(name, error))?);
            }
            "timeout" => options.timeout = Some(parse_timeout(&value, limits)?),
            "ttl" => *ttl = Some(parse_ttl(&value)?),
            "sloppy" => sloppy = Some(parse_bool(name, &value)?),
            "consistency" => consistency = parse_consistency(&value)?,
            "max_staleness" => max_staleness = Some(parse_duration(name, &value)?),
            "one" => *require_single_value = parse_bool(name, &value)?,
            FIELD_PARAM => params.fields.names.push(value),
            "all_fields" => params.fields.all = parse_bool(name, &value)?,
            "by" => *increment_by = parse_integer(name, &value)?,
            "min" => min = Some(parse_integer(name, &value)?),
            "max" => max = Some(parse_integer(name, &value)?),
            "prefix" => listing.bounds.prefix = bytes_param(uri, name),
            "start" => listing.bounds.start = bytes_param(uri, name),
            "end" => listing.bounds.end = bytes_param(uri, name),
            "reverse" => listing.reverse = parse_bool(name, &value)?,
            "by_score" => params.by_score = parse_bool(name, &value)?,
            "from_id" => params.ids.from_id = value,
            "after_id" => params.ids.after_id = value,
            "to_id" => params.ids.to_id = value,
            "count_only" => listing.count_only = parse_bool(name, &value)?,
            "all" => params.all = parse_bool(name, &value)?,
            "dry_run" => params.dry_run = parse_bool(name, &value)?,
            "atomic" => params.atomic = parse_bool(name, &value)?,
            "limit" => listing.limit = Some(parse_page_limit(&value)?),
            "cursor" => listing.cursor = Some(value),
            "keys_only" => listing.keys_only = parse_bool(name, &value)?,
            ELEMENTS_PARAM => {
                if !parse_bool(name, &value)? {
                    let problem = "false is not supported; to read the key, omit elements";
                    return Err(invalid(name, problem));
                }
            }
            // The `op` parameter is parsed separately by `lookup_op_param`.
            OP_PARAM => {}
            // `for_each_param` has already rejected unknown parameters, and the only allowed one
            // that is not matched above is `context`.
            _ => options.causal_token = Some(codec::parse_context(&value)?),
        }
        Ok(())
    })?;
    params.bounds = codec::parse_bounds(min, max)?;
    let replicas = count.map(QuorumSize::Count).or(level.map(QuorumSize::Level));
    let fresh = codec::parse_consistency(consistency, max_staleness)?;
    let fresh = fresh.map_or(Guarantee::Default, Guarantee::StrongRead);
    params.options.guarantee = Guarantee::for_quorum(replicas, sloppy).combine(fresh)?;
    Ok(params)
}

/// Parses the query of a request to `keyspace`. The options include the keyspace and the caller.
pub(crate) fn parse_request(
    spec: AllowedParams,
    keyspace: Option<String>,
    parts: &Parts,
    limits: &Limits,
) -> Result<QueryParams> {
    let mut query = parse_query(spec, &parts.uri, limits)?;
    query.options.keyspace = keyspace.map(Arc::from);
    query.options.caller = auth::caller_from_extensions(&parts.extensions);
    // JSON can expand a value sixfold, and a user's share of the memory is three quarters.
    let max_response_bytes = limits.effective_max_pending_bytes() / 8;
    let max_response_bytes = u32::try_from(max_response_bytes).unwrap_or(u32::MAX);
    query.options.response_limit = Some(ResponseLimit::Json(max_response_bytes));
    Ok(query)
}

/// Looks up the request's `op` query parameter in `operations`, a table of operation names, and
/// returns the value stored for that name.
pub(crate) fn lookup_op_param<'a, T>(uri: &Uri, operations: &'a [(&str, T)]) -> Result<&'a T> {
    let valid_names = || operations.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let named = query_pairs(uri)?.into_iter().find(|(name, _)| name == OP_PARAM);
    let missing =
        || invalid(OP_PARAM, format!("required in a POST to a key; use one of {}", valid_names()));
    let (_, value) = named.ok_or_else(missing)?;
    let found = operations.iter().find(|(name, _)| *name == value);
    let unknown =
        || invalid(OP_PARAM, format!("unknown operation {value:?}; use one of {}", valid_names()));
    found.map(|(_, post)| post).ok_or_else(unknown)
}

/// Returns whether the query contains a parameter called `param_name`.
pub(crate) fn has_param(uri: &Uri, param_name: &str) -> bool {
    query_pairs(uri).is_ok_and(|pairs| pairs.iter().any(|(name, _)| name == param_name))
}

/// Parses the query of a watch on one key or, if `key` is `None`, on a keyspace.
pub(crate) fn parse_watch_query(uri: &Uri, key: Option<Key>) -> Result<WatchRequest> {
    let allowed = if key.is_some() { KEY_WATCH_PARAMS } else { KEYSPACE_WATCH_PARAMS };
    let selection = key.map_or(KeySelection::Prefix(Bytes::new()), KeySelection::Key);
    let mut request = WatchRequest::new(selection);
    for_each_param(uri, allowed, "this watch", |name, value| {
        match name {
            "prefix" => request.selection = KeySelection::Prefix(bytes_param(uri, name)),
            "from" => request.from = Some(value),
            "snapshot" => request.snapshot = parse_bool(name, &value)?,
            "since" => request.since = Some(parse_duration(name, &value)?),
            name if !parse_bool(name, &value)? => {
                return Err(invalid(name, "false is not supported; to read once, omit watch"));
            }
            _ => {}
        }
        Ok(())
    })?;
    Ok(request)
}

/// Parses the query string of `GET /v1/admin/ring`. Returns `None` if there is no `key` parameter. Otherwise
/// returns the key, and request options that hold the optional `keyspace` parameter.
pub(crate) fn parse_ring_query(uri: &Uri) -> Result<Option<(Bytes, RequestOptions)>> {
    let pairs = query_pairs(uri)?;
    let named = |param_name: &str| {
        pairs.iter().find(|(name, _)| name == param_name).map(|(_, value)| value)
    };
    let keyspace = match (pairs.len(), named("key"), named("keyspace")) {
        (0, ..) => return Ok(None),
        (1, Some(_), None) => None,
        (2, Some(_), Some(keyspace)) => Some(keyspace.as_str().into()),
        _ => {
            let problem = "/v1/admin/ring accepts only ?key=KEY or ?key=KEY&keyspace=NAME";
            return Err(invalid("query", problem));
        }
    };
    Ok(Some((bytes_param(uri, "key"), RequestOptions { keyspace, ..RequestOptions::default() })))
}

/// Parses the query of `/v1/admin/inspect`.
pub(crate) fn parse_inspect_query(uri: &Uri) -> Result<v1::InspectRequest> {
    let mut request =
        v1::InspectRequest { key_bytes: bytes_param(uri, "key"), ..Default::default() };
    for_each_param(uri, &["key", "keyspace"], "/v1/admin/inspect", |name, value| {
        if name == "keyspace" {
            request.keyspace = value;
        }
        Ok(())
    })?;
    Ok(request)
}

/// Parses the query of `/v1/admin/overview`.
pub(crate) fn parse_overview_query(uri: &Uri) -> Result<v1::OverviewRequest> {
    let mut request = v1::OverviewRequest { include_history: true, ..Default::default() };
    for_each_param(uri, &["node", "keyspace"], "/v1/admin/overview", |name, value| {
        match name {
            "node" => request.node = value,
            _ => request.keyspace = value,
        }
        Ok(())
    })?;
    Ok(request)
}

/// Parses the query of `/v1/admin/stop-check`.
pub(crate) fn parse_stop_check_query(uri: &Uri) -> Result<v1::CheckStopRequest> {
    let mut request = v1::CheckStopRequest::default();
    for_each_param(uri, &["node", "allow_unavoidable"], "/v1/admin/stop-check", |name, value| {
        match name {
            "node" => request.node = value,
            _ => request.allow_unavoidable = parse_bool(name, &value)?,
        }
        Ok(())
    })?;
    Ok(request)
}

/// Parses a query that may contain only the parameter `name`, and returns its value.
pub(crate) fn parse_single_param(uri: &Uri, name: &'static str) -> Result<Option<String>> {
    let mut found = None;
    for_each_param(uri, &[name], uri.path(), |_, value| {
        found = Some(value);
        Ok(())
    })?;
    Ok(found)
}

/// Returns whether a `/readyz` request has `quorum=true`, which asks the node to also check that
/// every partition has a quorum.
pub(crate) fn is_quorum_check_requested(uri: &Uri) -> Result<bool> {
    match query_pairs(uri)?.as_slice() {
        [] => Ok(false),
        [(name, value)] if name == "quorum" => parse_bool("quorum", value),
        _ => Err(invalid("query", "/readyz accepts only ?quorum=true or ?quorum=false")),
    }
}

/// Calls `visit` for each query parameter. Rejects parameters that are not in `allowed`, and
/// duplicates of any parameter except [`FIELD_PARAM`].
fn for_each_param(
    uri: &Uri,
    allowed: &[&'static str],
    request_name: &str,
    mut visit: impl FnMut(&'static str, String) -> Result<()>,
) -> Result<()> {
    let mut seen: Vec<&'static str> = Vec::new();
    for (name, value) in query_pairs(uri)? {
        let Some(known) = allowed.iter().find(|known| **known == name) else {
            let hint = format!("{request_name} accepts {}", allowed.join(", "));
            return Err(invalid("query", format!("unknown parameter {name:?}; {hint}")));
        };
        if seen.contains(known) {
            return Err(invalid(known, "specified twice"));
        }
        if *known != FIELD_PARAM {
            seen.push(known);
        }
        visit(known, value)?;
    }
    Ok(())
}

fn query_pairs(uri: &Uri) -> Result<Vec<(String, String)>> {
    let Query(pairs) =
        Query::try_from_uri(uri).map_err(|error| invalid("query", error.body_text()))?;
    Ok(pairs)
}

/// Returns the bytes of the parameter `name`, which are empty if there is none. [`query_pairs`]
/// cannot be used for a key, because it replaces bytes that are not UTF-8.
fn bytes_param(uri: &Uri, name: &str) -> Bytes {
    let decode = |raw: &str| -> Bytes { percent_decode_str(&raw.replace('+', " ")).collect() };
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let mut matching = pairs.filter(|(other, _)| decode(other) == name);
    matching.next().map(|(_, value)| decode(value)).unwrap_or_default()
}

/// Parses a TTL such as `30m`, or `none` for a key that never expires.
pub(crate) fn parse_ttl(value: &str) -> Result<Ttl> {
    if value == "none" {
        return Ok(Ttl::Never);
    }
    let to_error =
        |hint| invalid("ttl", format!("invalid TTL {value:?}; {hint}; use none for no expiry"));
    units::parse_duration(value).map(Ttl::After).map_err(to_error)
}

fn parse_integer(name: &'static str, value: &str) -> Result<i64> {
    let hint = format!("use a value from {} to {}", i64::MIN, i64::MAX);
    value.parse().map_err(|_| invalid(name, format!("{value:?} is not a 64-bit integer; {hint}")))
}

fn parse_consistency(value: &str) -> Result<v1::Consistency> {
    match v1::Consistency::named(value) {
        v1::Consistency::Unspecified => {
            let hint = "use linearizable, lease or stale";
            Err(invalid("consistency", format!("unknown consistency {value:?}; {hint}")))
        }
        consistency => Ok(consistency),
    }
}

fn parse_replica_count(name: &'static str, value: &str) -> Result<u32> {
    let positive = value.parse().ok().filter(|number| *number > 0);
    positive.ok_or_else(|| invalid(name, format!("invalid replica count {value:?}; use 1 or more")))
}

fn parse_page_limit(value: &str) -> Result<u32> {
    parse_digits(value).ok_or_else(|| {
        let hint = format!("use 1 to {MAX_LIST_ROWS}");
        invalid("limit", format!("invalid row count {value:?}; {hint}"))
    })
}

fn parse_bool(name: &'static str, value: &str) -> Result<bool> {
    value.parse().map_err(|_| invalid(name, format!("expected true or false, got {value:?}")))
}

/// Parses the `timeout` parameter and returns the timeout that the server applies. That is slightly
/// shorter than the requested one, so that the response can reach the client in time.
fn parse_timeout(value: &str, limits: &Limits) -> Result<Duration> {
    let requested = parse_duration("timeout", value)?;
    if requested.is_zero() {
        return Err(invalid_duration_error("timeout", value));
    }
    let max = limits.max_request_timeout;
    if requested > max {
        let limit = format!("exceeds the maximum timeout ({} ms)", max.as_millis());
        return Err(invalid("timeout", format!("{value:?} {limit}; use a shorter timeout")));
    }
    Ok(deadline::server_timeout(requested))
}

/// Parses a duration such as `500ms` or `2s`. A number without a unit is in milliseconds.
fn parse_duration(name: &'static str, value: &str) -> Result<Duration> {
    match parse_digits(value) {
        Some(ms) => Ok(Duration::from_millis(ms)),
        None => units::parse_duration(value).map_err(|_| invalid_duration_error(name, value)),
    }
}

/// Parses a number that consists only of digits. `str::parse` would also accept a sign.
pub(crate) fn parse_digits<T: FromStr>(digits: &str) -> Option<T> {
    if digits.bytes().all(|byte| byte.is_ascii_digit()) { digits.parse().ok() } else { None }
}

fn invalid_duration_error(name: &'static str, value: &str) -> RequestError {
    let hint = "use milliseconds (500 or 500ms) or seconds (2s)";
    invalid(name, format!("invalid duration {value:?}; {hint}"))
}

/// The path prefix for keys in the default keyspace.
const DEFAULT_KEYSPACE_PREFIX: &str = "/kv/";
/// The path prefix that is followed by a keyspace name.
const KEYSPACES_PREFIX: &str = "/v1/kv/";

/// The keyspace and key in a request path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyPath {
    /// The keyspace named in the path, or `None` for the default keyspace (`/kv/`).
    pub(crate) keyspace: Option<String>,
    pub(crate) key: Key,
}

/// Parses `/kv/{key}` or `/v1/kv/{keyspace}/{key}`.
pub(crate) fn parse_key_path(path: &str) -> Result<KeyPath> {
    let Some(rest) = path.strip_prefix(KEYSPACES_PREFIX) else {
        let raw = path.strip_prefix(DEFAULT_KEYSPACE_PREFIX).unwrap_or_default();
        let key = Key::new(&decode_path_component("key", raw, "/kv/{key}")?);
        return Ok(KeyPath { keyspace: None, key });
    };
    let (keyspace, key) = rest.split_once('/').unwrap_or((rest, ""));
    let keyspace = Some(decode_keyspace(keyspace, "/v1/kv/{keyspace}/{key}")?);
    let key = Key::new(&decode_path_component("key", key, "/v1/kv/{keyspace}/{key}")?);
    Ok(KeyPath { keyspace, key })
}

/// Parses `/v1/kv/{keyspace}`.
pub(crate) fn parse_keyspace_path(path: &str) -> Result<String> {
    let raw = path.strip_prefix(KEYSPACES_PREFIX).unwrap_or_default();
    decode_keyspace(raw, "/v1/kv/{keyspace}")
}

/// Returns whether the path starts with `/v1/kv/` and therefore includes a keyspace.
pub(crate) fn path_has_keyspace(path: &str) -> bool {
    path.starts_with(KEYSPACES_PREFIX)
}

/// Percent-decodes the keyspace name in a path of the form `template`.
fn decode_keyspace(raw: &str, template: &str) -> Result<String> {
    let name = decode_path_component("keyspace", raw, template)?;
    let problem = || format!("{raw:?} is not valid UTF-8 after percent-decoding");
    String::from_utf8(name).map_err(|_| invalid("keyspace", problem()))
}

/// Percent-decodes `raw`, one component of the request path. For error messages, `field` is the
/// component's name and `template` is the expected form of the path.
fn decode_path_component(field: &'static str, raw: &str, template: &str) -> Result<Vec<u8>> {
    if raw.is_empty() {
        return Err(invalid(field, format!("must not be empty; use the path {template}")));
    }
    if let Some(escape) = find_malformed_escape(raw) {
        let hint = "use % followed by two hexadecimal digits, or %25 for a literal %";
        return Err(invalid(field, format!("invalid percent-encoding {escape:?}; {hint}")));
    }
    Ok(percent_decode_str(raw).collect())
}

/// Returns the first `%` that is not followed by two hex digits, with up to two following
/// characters.
fn find_malformed_escape(raw: &str) -> Option<String> {
    let is_hex = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    let (index, _) = raw.match_indices('%').find(|(index, _)| {
        let rest = &raw.as_bytes()[index + 1..];
        !(is_hex(rest.first()) && is_hex(rest.get(1)))
    })?;
    Some(raw[index..].chars().take(3).collect())
}

#[cfg(test)]
mod tests {
    use coterie_core::kv::CausalToken;
    use coterie_core::types::consistency::Consistency;
    use coterie_core::types::{Incarnation, Timestamp, Version};
    use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;

    use super::*;

    fn parse_query_string(spec: AllowedParams, query: &str) -> Result<QueryParams> {
        let uri: Uri = format!("/kv/k{query}").parse().expect("a valid URI");
        parse_query(spec, &uri, &Limits::default())
    }

    /// Returns the default query parameters, as modified by `change`.
    fn default_params_modified_by(change: impl FnOnce(&mut QueryParams)) -> Result<QueryParams> {
        let mut params = QueryParams { increment_by: 1, ..QueryParams::default() };
        change(&mut params);
        Ok(params)
    }

    fn params_with_quorum(
        replicas: Option<QuorumSize>,
        sloppy: Option<bool>,
    ) -> Result<QueryParams> {
        default_params_modified_by(|o| {
            o.options.guarantee = Guarantee::Quorum { replicas, sloppy, stamp: None }
        })
    }

    fn params_with_replica_count(count: u32) -> Result<QueryParams> {
        params_with_quorum(Some(QuorumSize::Count(count)), None)
    }

    #[test]
    fn query_parameters_are_parsed() {
        let millis =
            |n| move |o: &mut QueryParams| o.options.timeout = Some(Duration::from_millis(n));
        assert_eq!(parse_query_string(READ_QUERY, ""), default_params_modified_by(|_| ()));
        assert_eq!(parse_query_string(READ_QUERY, "?"), default_params_modified_by(|_| ()));
        assert_eq!(parse_query_string(READ_QUERY, "?read_quorum=2"), params_with_replica_count(2));
        assert_eq!(
            parse_query_string(WRITE_QUERY, "?write_quorum=1"),
            params_with_replica_count(1)
        );
        assert_eq!(
            parse_query_string(READ_QUERY, "?level=ALL"),
            params_with_quorum(Some(QuorumSize::Level(Level::All)), None)
        );
        assert_eq!(
            parse_query_string(READ_QUERY, "?timeout=500ms"),
            default_params_modified_by(millis(400))
        );
        assert_eq!(
            parse_query_string(READ_QUERY, "?timeout=2s"),
            default_params_modified_by(millis(1900))
        );
        assert_eq!(
            parse_query_string(READ_QUERY, "?timeout=250"),
            default_params_modified_by(millis(200))
        );
        assert_eq!(
            parse_query_string(WRITE_QUERY, "?sloppy=false"),
            params_with_quorum(None, Some(false))
        );
        assert_eq!(
            parse_query_string(WRITE_QUERY, "?sloppy=true"),
            params_with_quorum(None, Some(true))
        );
        assert_eq!(
            parse_query_string(PUT_QUERY, "?ttl=90s"),
            default_params_modified_by(|o| o.ttl = Some(Ttl::After(Duration::from_secs(90))))
        );
        assert_eq!(
            parse_query_string(PUT_QUERY, "?ttl=2h&write_quorum=2").map(|o| o.ttl),
            Ok(Some(Ttl::After(Duration::from_secs(7200))))
        );
        assert_eq!(parse_query_string(PUT_QUERY, "?ttl=none").map(|o| o.ttl), Ok(Some(Ttl::Never)));
        assert_eq!(
            parse_query_string(READ_QUERY, "?field=b&field=a").map(|o| o.fields.names),
            Ok(vec!["b".to_owned(), "a".to_owned()])
        );
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
        let query = format!("?context={version}");
        assert_eq!(
            parse_query_string(WRITE_QUERY, &query),
            default_params_modified_by(
                |o| o.options.causal_token = Some(CausalToken::Version(version))
            )
        );
        assert_eq!(
            parse_query_string(READ_QUERY, &query),
            default_params_modified_by(
                |o| o.options.causal_token = Some(CausalToken::Version(version))
            )
        );
    }

    #[test]
    fn read_consistency_is_parsed() {
        let with_consistency = |consistency| {
            default_params_modified_by(|o| o.options.guarantee = Guarantee::StrongRead(consistency))
        };
        let linearizable = with_consistency(Consistency::Linearizable);
        assert_eq!(parse_query_string(READ_QUERY, "?consistency=linearizable"), linearizable);
        assert_eq!(
            parse_query_string(READ_QUERY, "?consistency=lease"),
            with_consistency(Consistency::Lease)
        );
        let stale =
            with_consistency(Consistency::Stale { max_staleness: Duration::from_millis(500) });
        assert_eq!(parse_query_string(READ_QUERY, "?consistency=stale&max_staleness=500ms"), stale);
        assert_eq!(parse_query_string(READ_QUERY, "?max_staleness=500&consistency=stale"), stale);
    }

    #[test]
    fn replica_count_overrides_level_regardless_of_parameter_order() {
        assert_eq!(
            parse_query_string(READ_QUERY, "?read_quorum=1&level=all"),
            params_with_replica_count(1)
        );
        assert_eq!(
            parse_query_string(WRITE_QUERY, "?level=all&write_quorum=1"),
            params_with_replica_count(1)
        );
    }

    #[test]
    fn query_error_mentions_parameter_and_its_valid_values() {
        let cases = [
            (
                READ_QUERY,
                "?q=1",
                vec!["query: ", "\"q\"", "a read accepts read_quorum, level, timeout, context"],
            ),
            (
                READ_QUERY,
                "?write_quorum=1",
                vec!["query: ", "\"write_quorum\"", "a read accepts read_quorum"],
            ),
            (
                WRITE_QUERY,
                "?read_quorum=1",
                vec![
                    "query: ",
                    "\"read_quorum\"",
                    "a DELETE or a transaction accepts write_quorum",
                ],
            ),
            (READ_QUERY, "?sloppy=true", vec!["query: ", "\"sloppy\""]),
            (READ_QUERY, "?r=1", vec!["query: ", "\"r\"", "a read accepts read_quorum"]),
            (READ_QUERY, "?read_quorum=0", vec!["read_quorum: ", "\"0\"", "1 or more"]),
            (READ_QUERY, "?read_quorum=two", vec!["read_quorum: ", "\"two\"", "1 or more"]),
            (READ_QUERY, "?read_quorum=-1", vec!["read_quorum: ", "\"-1\""]),
            (READ_QUERY, "?read_quorum=4294967296", vec!["read_quorum: ", "\"4294967296\""]),
            (READ_QUERY, "?read_quorum", vec!["read_quorum: ", "\"\""]),
            (READ_QUERY, "?read_quorum=1&read_quorum=2", vec!["read_quorum: ", "twice"]),
            (READ_QUERY, "?level=most", vec!["level: ", "\"most\"", "one, quorum, all, local_one"]),
            (WRITE_QUERY, "?sloppy=maybe", vec!["sloppy: ", "\"maybe\"", "true or false"]),
            (
                READ_QUERY,
                "?consistency=strong",
                vec!["consistency: ", "\"strong\"", "lease or stale"],
            ),
            (READ_QUERY, "?consistency=stale", vec!["max_staleness: ", "required for stale reads"]),
            (
                READ_QUERY,
                "?max_staleness=1s",
                vec!["max_staleness: ", "only applies to stale reads"],
            ),
            (READ_QUERY, "?consistency=stale&max_staleness=x", vec!["max_staleness: ", "\"x\""]),
            (READ_QUERY, "?consistency=lease&max_staleness=1", vec!["max_staleness: ", "stale"]),
            (
                WRITE_QUERY,
                "?consistency=lease",
                vec![
                    "query: ",
                    "\"consistency\"",
                    "a DELETE or a transaction accepts write_quorum",
                ],
            ),
            (PUT_QUERY, "?ttl=30", vec!["ttl: ", "invalid TTL \"30\"", "ms, s, m, h or d"]),
            (PUT_QUERY, "?ttl=1s&ttl=2s", vec!["ttl: ", "twice"]),
            (
                WRITE_QUERY,
                "?ttl=30s",
                vec!["query: ", "\"ttl\"", "a DELETE or a transaction accepts write_quorum"],
            ),
            (READ_QUERY, "?ttl=30s", vec!["query: ", "\"ttl\"", "a read accepts read_quorum"]),
            (WRITE_QUERY, "?context=1", vec!["context: ", "\"1\"", "from an earlier receipt"]),
        ];
        for (spec, query, parts) in cases {
            let error = parse_query_string(spec, query).expect_err(query).to_string();
            for part in parts {
                assert!(error.contains(part), "{query}: {error}");
            }
        }
    }

    #[test]
    fn malformed_zero_or_excessive_timeout_is_rejected() {
        for value in ["", "0", "0s", "ms", "s", "-5", "%2B5", "1.5", "5M", "1.5ms", "fast"] {
            let error =
                parse_query_string(READ_QUERY, &format!("?timeout={}", value.replace(' ', "%20")));
            let error = error.expect_err(value).to_string();
            let is_explained = error.contains("use milliseconds");
            assert!(
                error.starts_with("timeout: invalid duration") && is_explained,
                "{value}: {error}"
            );
        }
        let error = parse_query_string(READ_QUERY, "?timeout=61s").expect_err("above").to_string();
        assert_eq!(
            error,
            "timeout: \"61s\" exceeds the maximum timeout (60000 ms); use a shorter timeout"
        );
        assert!(parse_query_string(READ_QUERY, "?timeout=60s").is_ok());
    }

    #[test]
    fn watch_accepts_only_watch_parameters() {
        let uri = |query: &str| -> Uri { format!("/v1/kv/k?{query}").parse().expect("a URI") };
        assert!(
            has_param(&uri("prefix=a&watch=true"), WATCH_PARAM)
                && !has_param(&uri("prefix=watch"), WATCH_PARAM)
        );
        let request = parse_watch_query(&uri("watch=true&prefix=a%3A%ff&from=01"), None);
        let selection = KeySelection::Prefix(Bytes::from_static(b"a:\xff"));
        let from = Some("01".to_owned());
        assert_eq!(request, Ok(WatchRequest { from, ..WatchRequest::new(selection) }));
        let selection = KeySelection::Key(Key::from("k"));
        let request = parse_watch_query(&uri("watch=true&snapshot=true"), Some(Key::from("k")));
        assert_eq!(request, Ok(WatchRequest { snapshot: true, ..WatchRequest::new(selection) }));
        let cases = [
            (
                "watch=true&prefix=a",
                true,
                "query: unknown parameter \"prefix\"; this watch accepts",
            ),
            ("watch=true&limit=1", false, "query: unknown parameter \"limit\""),
            ("watch=1", false, "watch: expected true or false, got \"1\""),
            ("watch=false", false, "watch: false is not supported; to read once, omit watch"),
            ("watch=true&watch=true", false, "watch: specified twice"),
        ];
        for (query, has_key, expected) in cases {
            let key = has_key.then(|| Key::from("k"));
            let error = parse_watch_query(&uri(query), key).expect_err(query).to_string();
            assert!(error.starts_with(expected), "{query}: {error}");
        }
    }

    #[test]
    fn ring_query_accepts_only_key_and_keyspace_parameters() {
        let ring = |query: &str| {
            parse_ring_query(&format!("/v1/admin/ring{query}").parse().expect("a URI"))
        };
        assert_eq!(ring(""), Ok(None));
        assert_eq!(ring("?key=a%2Fb"), Ok(Some((Bytes::from("a/b"), RequestOptions::default()))));
        let binary = Bytes::from_static(b"\xff +");
        assert_eq!(ring("?key=%ff+%2b"), Ok(Some((binary, RequestOptions::default()))));
        let (key, options) = ring("?keyspace=orders&key=k").expect("a valid query").expect("a key");
        assert_eq!((key, options.keyspace.as_deref()), (Bytes::from("k"), Some("orders")));
        for wrong in ["?k=1", "?key=1&key=2", "?keyspace=orders", "?key=k&keyspace=s&x=1"] {
            assert!(ring(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn readiness_probe_checks_quorum_only_if_requested() {
        let checks = |query: &str| {
            is_quorum_check_requested(&format!("/readyz{query}").parse().expect("a URI"))
        };
        assert_eq!(
            [checks(""), checks("?quorum=false"), checks("?quorum=true")],
            [Ok(false), Ok(false), Ok(true)]
        );
        assert!(checks("?quorm=true").is_err() && checks("?quorum=2").is_err());
    }

    /// The characters to percent-encode in a key if slashes are to stay unencoded.
    const KEEP_SLASHES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');

    fn key_from_path(path: &str) -> Result<Key> {
        parse_key_path(path).map(|key_path| key_path.key)
    }

    #[test]
    fn key_is_remainder_of_path_and_is_percent_decoded_once() {
        let cases = [
            ("/kv/a", "a"),
            ("/kv/a/b%2Fc%20d", "a/b/c d"),
            ("/kv//x", "/x"),
            ("/kv//", "/"),
            ("/kv/x/", "x/"),
            ("/kv/..", ".."),
            ("/kv/../../status", "../../status"),
            ("/kv/%2e%2E", ".."),
            ("/kv/a+b", "a+b"),
            ("/kv/%2525", "%25"),
            ("/kv/%C3%B6", "ö"),
            ("/kv/ö", "ö"),
            ("/kv/%00", "\0"),
            ("/kv/a?b", "a?b"),
            ("/kv/kv/kv", "kv/kv"),
        ];
        for (path, expected) in cases {
            assert_eq!(key_from_path(path), Ok(Key::from(expected)), "{path}");
            let named = path.replacen("/kv/", "/v1/kv/lists/", 1);
            let key_path = KeyPath { keyspace: Some("lists".to_owned()), key: Key::from(expected) };
            assert_eq!(super::parse_key_path(&named), Ok(key_path), "{named}");
        }
    }

    #[test]
    fn keyspace_is_one_path_segment() {
        assert_eq!(parse_keyspace_path("/v1/kv/lists").as_deref(), Ok("lists"));
        assert_eq!(parse_keyspace_path("/v1/kv/my%2Dlists").as_deref(), Ok("my-lists"));
        assert!(path_has_keyspace("/v1/kv/lists/k") && !path_has_keyspace("/kv/v1/kv/lists"));
        let key_path = parse_key_path("/v1/kv/%6cists/a/b").expect("a valid path");
        assert_eq!((key_path.keyspace.as_deref(), key_path.key), (Some("lists"), Key::from("a/b")));
        for (path, expected) in [
            ("/v1/kv/lists", "key: must not be empty; use the path /v1/kv/{keyspace}/{key}"),
            ("/v1/kv/lists/", "key: must not be empty; use the path /v1/kv/{keyspace}/{key}"),
            ("/v1/kv//k", "keyspace: must not be empty; use the path /v1/kv/{keyspace}/{key}"),
            ("/v1/kv/%ff/k", "keyspace: \"%ff\" is not valid UTF-8"),
            ("/v1/kv/%zz/k", "keyspace: invalid percent-encoding \"%zz\""),
        ] {
            let error = super::parse_key_path(path).expect_err(path).to_string();
            assert!(error.starts_with(expected), "{path}: {error}");
        }
        assert!(parse_keyspace_path("/v1/kv/").is_err());
    }

    #[test]
    fn empty_or_malformed_key_is_rejected() {
        let cases = [
            ("/kv", "must not be empty"),
            ("/kv/", "must not be empty"),
            ("/kv/100%", "\"%\""),
            ("/kv/%zz1", "\"%zz\""),
            ("/kv/a%2", "\"%2\""),
            ("/kv/%2ö", "\"%2ö\""),
            ("/kv/%25%", "\"%\""),
        ];
        for (path, expected) in cases {
            let error = key_from_path(path).expect_err(path).to_string();
            assert!(error.starts_with("key: ") && error.contains(expected), "{path}: {error}");
        }
    }

    proptest! {
        #[test]
        fn encoded_key_round_trips(text in ".+") {
            let fully_encoded = format!("/kv/{}", utf8_percent_encode(&text, NON_ALPHANUMERIC));
            prop_assert_eq!(key_from_path(&fully_encoded), Ok(Key::from(text.as_str())));
            let slashes = format!("/kv/{}", utf8_percent_encode(&text, KEEP_SLASHES));
            prop_assert_eq!(key_from_path(&slashes), Ok(Key::from(text)));
        }

        #[test]
        fn binary_key_round_trips(bytes in prop::collection::vec(any::<u8>(), 1..20)) {
            let encoded = percent_encoding::percent_encode(&bytes, NON_ALPHANUMERIC);
            let path = format!("/kv/{encoded}");
            prop_assert_eq!(key_from_path(&path), Ok(Key::new(&bytes)));
        }

        #[test]
        fn query_parser_never_panics(
            name in "read_quorum|level|timeout|ttl|context|limit|cursor|max_staleness",
            value in "[0-9]{0,21}(ms|s|m|h|d)?|[!-~]{0,12}",
        ) {
            let Ok(uri) = format!("/kv/k?{name}={value}").parse::<Uri>() else { return Ok(()) };
            for spec in [READ_QUERY, PUT_QUERY, LIST_QUERY] {
                let _parsed = parse_query(spec, &uri, &Limits::default());
            }
        }

        #[test]
        fn path_parser_never_panics(path in "/kv/(%|[0-9a-f]|.){0,12}") {
            let _ = key_from_path(&path);
        }
    }
}
