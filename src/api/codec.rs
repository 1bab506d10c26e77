//! Conversions between the public protobuf messages and the types in [`coterie_core::kv`].
//!
//! An invalid field produces [`RequestError::Invalid`] with the field name, the value received and
//! the expected form. Checks that depend on the keyspace mode or on the node's limits happen later,
//! in the node.

use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::Bytes;
use coterie_core::cluster::access::Caller;
use coterie_core::collection::ValueKind;
use coterie_core::collection::summary::{CollectionSummary, ReportedValue};
use coterie_core::kv::fields::{check_field_name, hash_update_action};
use coterie_core::kv::idempotency::{IDEMPOTENCY_KEY_HEADER, IdempotencyKey};
use coterie_core::kv::{
    CausalToken, Guarantee, Operation, QuorumSize, Receipt, Request, RequestError, RequestOptions,
    ResponseLimit,
};
use coterie_core::raft::Role;
use coterie_core::shard::command::{Action, Precondition, SessionTag, SetUpdate};
use coterie_core::shard::fields::{FieldCondition, FieldExpectation};
use coterie_core::shard::integer::{Comparison, IntegerBounds};
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::shard::stored::StoredValue;
use coterie_core::stamp::Stamp;
use coterie_core::time::ttl::{MAX_TTL, Ttl, ttl_to_ms};
use coterie_core::types::consistency::Consistency;
use coterie_core::types::level::Level;
use coterie_core::types::{
    ClientId, Epoch, Expiry, Key, LogIndex, NodeId, PartitionId, ReplicaId, ReplicaList, Revision,
    Term, Token, Version,
};
use coterie_core::version::dvv::Context;
use coterie_core::version::fields::FieldResult;
use coterie_node::config::Limits;
use coterie_proto::v1;
use coterie_proto::v1::condition::Expect as ProtoExpect;
use coterie_proto::v1::operation::Action as ProtoAction;

/// Maximum size of a key's current value that can be included in the details of a failed-condition
/// error.
///
/// The details are sent base64-encoded in a trailer, and gRPC recommends that clients limit
/// trailers to 8 KiB.
const MAX_DETAIL_VALUE_BYTES: usize = 4096;

/// Length of a version as text: two numbers of 16 hexadecimal digits, joined by a hyphen.
const VERSION_TEXT_BYTES: usize = 33;

/// Result of parsing or validating part of a request.
pub(crate) type Result<T, E = RequestError> = std::result::Result<T, E>;

/// Returns a [`RequestError::Invalid`], which is displayed as `{field}: {problem}`.
pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> RequestError {
    RequestError::Invalid { field, problem: problem.into() }
}

/// Conversion of a field to its protobuf representation.
pub(crate) trait ToProto<T> {
    fn to_proto(self) -> T;
}

/// Implements [`ToProto`] from a list of `Source => Target: conversion;` entries.
macro_rules! impl_to_proto {
    ($($($from:ty),+ => $into:ty: $convert:expr;)*) => {$($(
        impl $crate::codec::ToProto<$into> for $from {
            fn to_proto(self) -> $into {
                let convert: fn($from) -> $into = $convert;
                convert(self)
            }
        }
    )+)*};
}
pub(crate) use impl_to_proto;

impl_to_proto! {
    bool => bool: |value| value;
    u32 => u32: |value| value;
    u64 => u64: |value| value;
    i64 => i64: |value| value;
    Bytes => Bytes: |value| value;
    usize => u32: |count| count as u32;
    usize => u64: |count| count as u64;
    PartitionId => u32: |partition| u32::from(partition.0);
    Epoch => u64: |epoch| epoch.0;
    Expiry => u64: |expiry| expiry.0;
    LogIndex => u64: |index| index.0;
    ReplicaId => u64: |replica| replica.0;
    Term => u64: |term| term.0;
    Token => u64: |token| token.0;
    String, &str, NodeId, Key, Role, SocketAddr => String: |value| value.to_string();
    Option<Level> => i32: |level| v1::Level::named(level.map_or("", Level::name)).into();
    FieldResult => v1::FieldResult: |FieldResult { existed, changed, count }| {
        v1::FieldResult { existed, changed, count }
    };
    CollectionSummary => v1::Collection: |summary| {
        let r#type = v1::CollectionType::named(summary.collection_type.name()).into();
        v1::Collection { r#type, length: summary.len }
    };
    // Every receipt has a version. `to_string` would grow its buffer several times.
    Version => String: |version| {
        let mut text = String::with_capacity(VERSION_TEXT_BYTES);
        let _infallible = write!(text, "{version}");
        text
    };
}

impl<A: ToProto<B>, B> ToProto<Vec<B>> for Vec<A> {
    fn to_proto(self) -> Vec<B> {
        self.into_iter().map(A::to_proto).collect()
    }
}

impl<A: ToProto<B>, B> ToProto<Vec<B>> for ReplicaList<A> {
    fn to_proto(self) -> Vec<B> {
        self.into_iter().map(A::to_proto).collect()
    }
}

impl<A: ToProto<B>, B> ToProto<Option<B>> for Option<A> {
    fn to_proto(self) -> Option<B> {
        self.map(A::to_proto)
    }
}

/// `None` becomes the empty string, which is the protobuf default.
impl<A: ToProto<String>> ToProto<String> for Option<A> {
    fn to_proto(self) -> String {
        self.map(A::to_proto).unwrap_or_default()
    }
}

/// Builds a struct from another struct that has fields with the same names.
///
/// Each field listed by name after `=>` is taken from the source struct and converted with
/// [`ToProto`]. Any other fields of the new struct are given after those, as `field: value` pairs.
macro_rules! same_fields {
    ($($into:ident)::+, $from:ident => $($same:ident)* $(, $field:ident: $value:expr)* $(,)?) => {
        $($into)::+ { $($same: $crate::codec::ToProto::to_proto($from.$same),)* $($field: $value,)* }
    };
}
pub(crate) use same_fields;

/// Validates a key and converts it.
pub(crate) fn parse_key(text: &str) -> Result<Key> {
    if text.is_empty() {
        return Err(invalid("key", "must not be empty"));
    }
    Ok(Key::from(text))
}

/// Returns the key of a request, which is in either its `key` or its `key_bytes` field.
pub(crate) fn parse_key_fields(key: &str, key_bytes: &[u8]) -> Result<Key> {
    match (key.is_empty(), key_bytes.is_empty()) {
        (_, true) => parse_key(key),
        (true, false) => Ok(Key::new(key_bytes)),
        (false, false) => {
            Err(invalid("key_bytes", "cannot be combined with key; set only one of them"))
        }
    }
}

/// Returns the data that is in either the field `name` or its `_bytes` form.
pub(crate) fn parse_text_or_bytes(name: &'static str, text: String, bytes: Bytes) -> Result<Bytes> {
    if !text.is_empty() && !bytes.is_empty() {
        let problem = format!("cannot be combined with {name}_bytes; set only one of them");
        return Err(invalid(name, problem));
    }
    Ok(if bytes.is_empty() { text.into() } else { bytes })
}

/// Validates a bound that is present in a range delete. An empty one typically comes from an unset
/// variable, and would widen the range.
pub(crate) fn check_delete_bound(name: &'static str, bound: &[u8]) -> Result<()> {
    if bound.is_empty() {
        return Err(invalid(name, "must not be empty in a range delete; set a value or omit it"));
    }
    Ok(())
}

/// Validates the bounds of an increment.
pub(crate) fn parse_bounds(min: Option<i64>, max: Option<i64>) -> Result<IntegerBounds> {
    match (min, max) {
        (Some(min), Some(max)) if min > max => {
            let problem = format!("{min} is greater than max ({max}); lower min or raise max");
            Err(invalid("min", problem))
        }
        _ => Ok(IntegerBounds { min, max }),
    }
}

/// Returns the TTL that a write specifies, if any. The node checks that it is in range.
pub(crate) fn parse_ttl(ttl_ms: Option<u64>, no_ttl: bool) -> Result<Option<Ttl>> {
    match (ttl_ms, no_ttl) {
        (None, false) => Ok(None),
        (None, true) => Ok(Some(Ttl::Never)),
        (Some(ms), false) => Ok(Some(Ttl::After(Duration::from_millis(ms)))),
        (Some(_), true) => {
            Err(invalid("no_ttl", "cannot be combined with ttl_ms; set only one of them"))
        }
    }
}

/// Like [`parse_ttl`], for a write that can have an expiry time instead.
pub(crate) fn parse_expiry(
    ttl_ms: Option<u64>,
    no_ttl: bool,
    expires_at_ms: Option<u64>,
) -> Result<Option<Ttl>> {
    // Clients add a TTL of 0, so that a node that does not know `expires_at_ms` rejects the write.
    let ttl_ms = ttl_ms.filter(|ms| *ms > 0 || expires_at_ms.is_none());
    match (parse_ttl(ttl_ms, no_ttl)?, expires_at_ms) {
        (ttl, None) => Ok(ttl),
        (None, Some(at_ms)) => Ok(Some(Ttl::At(Expiry(at_ms)))),
        (Some(_), Some(_)) => {
            Err(invalid("expires_at_ms", "cannot be combined with ttl_ms or no_ttl; set only one"))
        }
    }
}

/// Returns the value in a request's `data` field, which is required.
pub(crate) fn parse_value(data: Option<impl Into<Bytes>>) -> Result<Bytes> {
    let missing = || invalid("data", "missing; set value (text) or value_bytes (base64 in JSON)");
    data.map(Into::into).ok_or_else(missing)
}

/// Parses the idempotency key in the headers of an HTTP or gRPC request, if there is one.
pub(crate) fn parse_idempotency_key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY_HEADER).into_iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(invalid(IDEMPOTENCY_KEY_HEADER, "specified twice; send this header only once"));
    }
    String::from_utf8_lossy(value.as_bytes()).trim().parse::<IdempotencyKey>().map(Some)
}

/// Returns the size of the largest response that a gRPC client accepts.
pub(crate) fn parse_max_response_bytes(headers: &HeaderMap) -> Result<u32> {
    /// The default of the gRPC libraries.
    const DEFAULT_BYTES: u32 = 4 << 20;
    let name = coterie_proto::MAX_RESPONSE_BYTES_HEADER;
    let Some(value) = headers.get(name) else { return Ok(DEFAULT_BYTES) };
    let bytes = value.to_str().ok().and_then(|text| text.parse::<u64>().ok());
    let bytes =
        bytes.ok_or_else(|| invalid(name, format!("{value:?} is not a number of bytes")))?;
    Ok(u32::try_from(bytes).unwrap_or(u32::MAX))
}

/// The authenticated caller of a request, and the options in its metadata.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestOrigin {
    pub(crate) caller: Option<Arc<Caller>>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) idempotency_key: Option<IdempotencyKey>,
    pub(crate) max_response_bytes: Option<u32>,
    /// Whether a gRPC library has sent this request before, because of a retry or hedging policy.
    pub(crate) is_retry: bool,
}

/// Rejects the retry of a write unless the node can detect that an earlier attempt was applied.
///
/// A retry policy sees only the status code, which is the same for a connection that broke before
/// the write and for one that broke after it.
pub(crate) fn check_retried_write(options: &RequestOptions) -> Result<()> {
    let has_session = matches!(options.guarantee, Guarantee::StrongWrite { session: Some(_), .. });
    match has_session || options.idempotency_key.is_some() {
        true => Ok(()),
        false => Err(RequestError::UnsafeRetry),
    }
}

/// Builds the options of a write that is not a [`KeyCall`](crate::calls::KeyCall).
pub(crate) fn write_options(
    keyspace: String,
    guarantee: Guarantee,
    origin: RequestOrigin,
) -> Result<RequestOptions> {
    let is_retry = origin.is_retry;
    let options = request_options(keyspace, guarantee, "", origin)?;
    if is_retry {
        check_retried_write(&options)?;
    }
    Ok(options)
}

/// Builds the options of a request.
///
/// An empty `keyspace` selects the default keyspace, and an empty `context` means no context.
pub(crate) fn request_options(
    keyspace: String,
    guarantee: Guarantee,
    context: &str,
    RequestOrigin { caller, timeout, idempotency_key, max_response_bytes, .. }: RequestOrigin,
) -> Result<RequestOptions> {
    let keyspace = (!keyspace.is_empty()).then(|| Arc::from(keyspace));
    let causal_token = if context.is_empty() { None } else { Some(parse_context(context)?) };
    Ok(RequestOptions {
        keyspace,
        guarantee,
        causal_token,
        timeout,
        caller,
        idempotency_key,
        response_limit: max_response_bytes.map(ResponseLimit::Binary),
    })
}

/// What a gRPC response with several siblings has in place of its context.
const SIBLINGS_PLACEHOLDER: &str = "(see values_context)";

/// Returns the `values_context` of a gRPC response, and replaces `context` if there are several
/// `siblings`. A client that reads only `data` then cannot overwrite the values that it has not seen.
///
/// An empty context would not do, because a delete without one removes all siblings.
pub(crate) fn take_values_context(context: &mut Option<String>, siblings: &[Bytes]) -> String {
    if siblings.is_empty() {
        return String::new();
    }
    context.replace(SIBLINGS_PLACEHOLDER.to_owned()).unwrap_or_default()
}

/// Parses a causal context that a client copied from an earlier receipt.
///
/// The text is either a plain version or, in a keyspace that merges concurrent writes, the encoded
/// context of a dotted version vector. The node later checks that the form that was given is the
/// one that the keyspace uses.
pub(crate) fn parse_context(text: &str) -> Result<CausalToken> {
    match text.parse() {
        Ok(version) => Ok(CausalToken::Version(version)),
        Err(_) if text == SIBLINGS_PLACEHOLDER => Err(invalid(
            "context",
            "it comes from a read that returned several siblings; merge the `values` of that \
             response, and pass its `values_context`",
        )),
        Err(_) if Context::is_well_formed(text) => Ok(CausalToken::Context(text.into())),
        Err(error) => Err(invalid(
            "context",
            format!("{error}; use the version or context from an earlier receipt"),
        )),
    }
}

/// Converts the protobuf fields of a request to a quorum keyspace into consistency options
/// ([`Guarantee`]).
///
/// A nonzero `replica_count` (the read quorum R or the write quorum W) overrides `level`. A count
/// of 0 means that the client did not set one.
pub(crate) fn quorum_guarantee(
    level: i32,
    replica_count: u32,
    sloppy: Option<bool>,
) -> Result<Guarantee> {
    let level = parse_level("level", level)?;
    let count = (replica_count > 0).then_some(QuorumSize::Count(replica_count));
    Ok(Guarantee::for_quorum(count.or(level.map(QuorumSize::Level)), sloppy))
}

/// Like [`quorum_guarantee`], for a put or a delete.
pub(crate) fn quorum_write_guarantee(
    level: i32,
    replica_count: u32,
    sloppy: Option<bool>,
    stamp: Option<v1::Stamp>,
) -> Result<Guarantee> {
    let replicas = quorum_guarantee(level, replica_count, None)?.quorum_size();
    let stamp = stamp.map(|v1::Stamp { timestamp, writer, keyspace_id, fetched }| Stamp {
        timestamp,
        writer,
        keyspace_id,
        is_fetched: fetched,
    });
    Ok(Guarantee::for_quorum_write(replicas, sloppy, stamp))
}

/// Parses the level in the request field `field`. Returns `None` if it is unspecified.
pub(crate) fn parse_level(field: &'static str, level: i32) -> Result<Option<Level>> {
    Ok(match v1::Level::try_from(level) {
        Ok(v1::Level::Unspecified) => None,
        Ok(v1::Level::One) => Some(Level::One),
        Ok(v1::Level::Quorum) => Some(Level::Quorum),
        Ok(v1::Level::All) => Some(Level::All),
        Ok(v1::Level::LocalOne) => Some(Level::LocalOne),
        Ok(v1::Level::LocalQuorum) => Some(Level::LocalQuorum),
        Ok(v1::Level::EachQuorum) => Some(Level::EachQuorum),
        Err(_) => {
            let hint = "LEVEL_ONE (1), LEVEL_QUORUM (2), LEVEL_ALL (3), LEVEL_LOCAL_ONE (4), \
                        LEVEL_LOCAL_QUORUM (5) or LEVEL_EACH_QUORUM (6)";
            return Err(invalid(field, format!("unknown level {level}; use {hint}")));
        }
    })
}

/// Converts the protobuf fields of a read from a strong keyspace into consistency options
/// ([`Guarantee`]). A `max_staleness_ms` of 0 means that the client did not set it.
pub(crate) fn read_guarantee(consistency: i32, max_staleness_ms: u64) -> Result<Guarantee> {
    let requested = v1::Consistency::try_from(consistency).map_err(|_| {
        let hint = "CONSISTENCY_LINEARIZABLE (1), CONSISTENCY_LEASE (2) or CONSISTENCY_STALE (3)";
        invalid("consistency", format!("unknown consistency {consistency}; use {hint}"))
    })?;
    let staleness = (max_staleness_ms > 0).then(|| Duration::from_millis(max_staleness_ms));
    Ok(parse_consistency(requested, staleness)?.map_or(Guarantee::Default, Guarantee::StrongRead))
}

/// Validates the requested read consistency. Returns `None` if it is unspecified.
pub(crate) fn parse_consistency(
    requested: v1::Consistency,
    max_staleness: Option<Duration>,
) -> Result<Option<Consistency>> {
    let consistency = match (requested, max_staleness) {
        (v1::Consistency::Stale, Some(max_staleness)) => Consistency::Stale { max_staleness },
        (v1::Consistency::Stale, None) => {
            let problem =
                "required for stale reads; set the maximum age of the result, such as 500 ms";
            return Err(invalid("max_staleness", problem));
        }
        (_, Some(_)) => {
            return Err(invalid(
                "max_staleness",
                "only applies to stale reads; remove it, or set the consistency to stale",
            ));
        }
        (v1::Consistency::Unspecified, None) => return Ok(None),
        (v1::Consistency::Linearizable, None) => Consistency::Linearizable,
        (v1::Consistency::Lease, None) => Consistency::Lease,
    };
    Ok(Some(consistency))
}

/// Builds the options ([`Guarantee`]) of a write to a strong keyspace: the session that
/// deduplicates retries, and the condition that must hold.
pub(crate) fn write_guarantee(
    session: Option<v1::Session>,
    condition: Option<v1::Condition>,
) -> Result<Guarantee> {
    let session = session.map(|proto| parse_session(&proto)).transpose()?;
    Ok(Guarantee::for_strong_write(condition.map(parse_condition).transpose()?, session))
}

/// Parses the client ID, start time and sequence numbers that deduplicate retries of a write.
pub(crate) fn parse_session(session: &v1::Session) -> Result<SessionTag> {
    let is_id =
        session.client.len() == 16 && session.client.bytes().all(|byte| byte.is_ascii_hexdigit());
    let client: Option<ClientId> = if is_id { session.client.parse().ok() } else { None };
    let client = client.ok_or_else(|| {
        let hint = "use 16 hexadecimal digits, chosen at random for each session";
        invalid("session", format!("invalid client ID {:?}; {hint}", session.client))
    })?;
    let v1::Session { started_ms, sequence, acknowledged_sequence: acknowledged, .. } = *session;
    if sequence == 0 {
        return Err(invalid("session", "invalid sequence number 0; sequence numbers start at 1"));
    }
    if started_ms == 0 {
        let problem = "the start time is missing; set started_ms to the current Unix time in \
             milliseconds, and send the same value with every write and retry of the session";
        return Err(invalid("session", problem));
    }
    Ok(SessionTag { client, started_ms, sequence, acknowledged, request: None })
}

/// Parses the condition of a conditional write.
pub(crate) fn parse_condition(condition: v1::Condition) -> Result<Precondition> {
    Ok(match condition.expect {
        Some(ProtoExpect::Absent(true)) => Precondition::Absent,
        Some(ProtoExpect::Present(true)) => Precondition::Present,
        Some(ProtoExpect::Version(text)) => {
            let hint = |error| format!("{error}; use the version from an earlier receipt");
            version_precondition(text.parse().map_err(|error| invalid("condition", hint(error)))?)
        }
        Some(ProtoExpect::Value(text)) => Precondition::Value(Bytes::from(text)),
        Some(ProtoExpect::ValueBytes(bytes)) => Precondition::Value(bytes),
        Some(ProtoExpect::LessThan(limit)) => Precondition::Compare(Comparison::LessThan, limit),
        Some(ProtoExpect::AtMost(limit)) => Precondition::Compare(Comparison::AtMost, limit),
        Some(ProtoExpect::GreaterThan(limit)) => {
            Precondition::Compare(Comparison::GreaterThan, limit)
        }
        Some(ProtoExpect::AtLeast(limit)) => Precondition::Compare(Comparison::AtLeast, limit),
        Some(ProtoExpect::OnField(field)) => {
            Precondition::Field(Box::new(parse_field_condition(field)?))
        }
        Some(ProtoExpect::Absent(false) | ProtoExpect::Present(false)) => {
            let problem = "absent and present cannot be false; set one of them to true";
            return Err(invalid("condition", problem));
        }
        None => {
            let hint = "set one of absent, present, version, value, value_bytes, less_than, \
                        at_most, greater_than, at_least or on_field";
            return Err(invalid("condition", format!("must not be empty; {hint}")));
        }
    })
}

fn parse_field_condition(condition: v1::FieldCondition) -> Result<FieldCondition> {
    use FieldExpectation::{Absent, Compare, Present, Value};
    use v1::field_condition::Expect;

    check_field_name("condition", condition.field.as_bytes())?;
    let expect = match condition.expect {
        Some(Expect::Absent(true)) => Absent,
        Some(Expect::Present(true)) => Present,
        Some(Expect::Value(text)) => Value(text.into()),
        Some(Expect::ValueBytes(bytes)) => Value(bytes),
        Some(Expect::LessThan(limit)) => Compare(Comparison::LessThan, limit),
        Some(Expect::AtMost(limit)) => Compare(Comparison::AtMost, limit),
        Some(Expect::GreaterThan(limit)) => Compare(Comparison::GreaterThan, limit),
        Some(Expect::AtLeast(limit)) => Compare(Comparison::AtLeast, limit),
        Some(Expect::Absent(false) | Expect::Present(false)) | None => {
            let problem = "a condition on a field must set absent or present to true, or set one \
                           of value, less_than, at_most, greater_than and at_least";
            return Err(invalid("condition", problem));
        }
    };
    Ok(FieldCondition { name: condition.field.into(), expect })
}

/// Returns the precondition that a key was last modified at `version`.
///
/// Preconditions compare revisions, which are the versions that a Raft group assigns. A version
/// that came from a quorum keyspace cannot be converted to a revision, so it yields a precondition
/// that always fails.
pub(crate) fn version_precondition(version: Version) -> Precondition {
    Revision::from_version(version).map_or(ALWAYS_FAILS, Precondition::Revision)
}

/// A precondition that always fails. It expects the key to be at revision 0, which is impossible
/// because every revision that a Raft group assigns to a write is greater than 0.
pub(crate) const ALWAYS_FAILS: Precondition = Precondition::Revision(Revision(0));

/// Builds a transaction request, which is routed by the key of its first operation.
pub(crate) fn parse_transaction(
    operations: Vec<v1::Operation>,
    options: RequestOptions,
) -> Result<Request> {
    let parse = |operation| parse_operation(operation, options.keyspace_name());
    let operations: Vec<(Key, Action)> =
        operations.into_iter().map(parse).collect::<Result<_>>()?;
    let Some((key, _)) = operations.first() else {
        return Err(invalid("operations", "a transaction must have at least one operation"));
    };
    Ok(Request { key: key.clone(), operation: Operation::Transact(operations), options })
}

/// Applies the limit on TTLs to the expiry times in a transaction. Only calls `now_ms`, which
/// returns the Unix time, if there are any.
///
/// This is not part of the node's request path, because Redis commands may set any expiry time.
pub(crate) fn check_expiry_times(request: &Request, now_ms: impl Fn() -> u64) -> Result<()> {
    let Operation::Transact(operations) = &request.operation else { return Ok(()) };
    for (key, action) in operations {
        if let Action::SetExpiry(Some(Expiry(expiry_ms))) = *action
            && Duration::from_millis(expiry_ms.saturating_sub(now_ms())) > MAX_TTL
        {
            let problem = format!(
                "must be at most ten years from now, got {expiry_ms} for key {}; use Unix \
                 milliseconds, or 0 for a value that never expires",
                key.quoted()
            );
            return Err(invalid("expires_at_ms", problem));
        }
    }
    Ok(())
}

/// Parses one operation of a transaction into its key and action.
fn parse_operation(operation: v1::Operation, keyspace: &str) -> Result<(Key, Action)> {
    let key = parse_key_fields(&operation.key, &operation.key_bytes)?;
    let bounds = parse_bounds(operation.min, operation.max)?;
    if bounds != IntegerBounds::NONE && !matches!(operation.action, Some(ProtoAction::Add(_))) {
        let problem = format!(
            "the operation on key {} has min or max, which only apply to add; remove them, or use \
             a check with at_least or at_most",
            key.quoted()
        );
        return Err(invalid("operations", problem));
    }
    // In protobuf, an action without an argument (such as delete) is a boolean field. Setting it to
    // `false` has no meaning, so such an operation is rejected.
    let require_true = |flag: bool, name: &str, action| {
        let problem = || {
            let hint = "set it to true or remove the operation";
            invalid("operations", format!("{name} is false for key \"{key}\"; {hint}"))
        };
        if flag { Ok(action) } else { Err(problem()) }
    };
    let action = match operation.action {
        Some(ProtoAction::PutBytes(value)) => Action::Put(value),
        Some(ProtoAction::AppendBytes(suffix)) => Action::Append(suffix),
        Some(ProtoAction::Delete(flag)) => require_true(flag, "delete", Action::Delete)?,
        Some(ProtoAction::Check(condition)) => Action::Check(parse_condition(condition)?),
        Some(ProtoAction::Read(flag)) => require_true(flag, "read", Action::Read)?,
        Some(ProtoAction::GetAndDelete(flag)) => {
            require_true(flag, "get_and_delete", Action::GetAndDelete)?
        }
        Some(ProtoAction::ReplaceBytes(value)) => Action::Replace(value),
        Some(ProtoAction::Add(by)) => Action::increment(by, bounds),
        Some(ProtoAction::ChangeSet(v1::SetChange { add, remove })) => {
            Action::UpdateSet(build_set_update(add, remove))
        }
        Some(ProtoAction::Update(update)) => {
            // The limits concern only set elements, which a hash cannot hold.
            let operations =
                crate::record::parse_field_operations(update.operations, &Limits::default())?;
            hash_update_action(operations, keyspace)?
        }
        Some(ProtoAction::ExpiresAtMs(expiry)) => {
            Action::SetExpiry((expiry > 0).then_some(Expiry(expiry)))
        }
        Some(ProtoAction::TtlMs(ttl_ms)) => {
            let ttl_ms = ttl_to_ms(Duration::from_millis(ttl_ms));
            Action::SetTtl(ttl_ms.map_err(|error| invalid("ttl_ms", error.to_string()))?)
        }
        None => {
            return Err(invalid(
                "operations",
                format!(
                    "the operation on key \"{key}\" has no action; set one, such as put, delete \
                     or read"
                ),
            ));
        }
    };
    Ok((key, action))
}

pub(crate) fn build_set_update(add: Vec<String>, remove: Vec<String>) -> SetUpdate {
    let [add, remove] =
        [add, remove].map(|elements| elements.into_iter().map(Bytes::from).collect());
    SetUpdate { add, remove, ..SetUpdate::default() }
}

impl ToProto<v1::OperationResult> for TxnOpResult {
    fn to_proto(self) -> v1::OperationResult {
        let result = self;
        let ReportedValue { bytes, collection, .. } =
            ReportedValue::new(result.kind, result.previous);
        same_fields!(v1::OperationResult, result => existed count,
            size: result.elements,
            size_bytes: if result.kind == ValueKind::Collection { 0 } else { result.value_bytes },
            previous: bytes,
            field_results: result.fields.into_vec().to_proto(),
            collection: collection.to_proto(),
            expires_at_ms: result.expires_at.to_proto(),
        )
    }
}

/// Builds the error details for a failed condition. A value larger than `MAX_DETAIL_VALUE_BYTES` is
/// omitted.
pub(crate) fn condition_failed_details(
    operation_index: usize,
    current: Option<&StoredValue>,
) -> v1::ConditionFailed {
    let reported = current.map(|current| ReportedValue::new(current.kind, current.value.clone()));
    let ReportedValue { bytes: value, collection, .. } = reported.unwrap_or_default();
    v1::ConditionFailed {
        collection: collection.to_proto(),
        operation_index: u32::try_from(operation_index).unwrap_or(u32::MAX),
        found: current.is_some(),
        value_bytes: value
            .filter(|value| value.len() <= MAX_DETAIL_VALUE_BYTES)
            .unwrap_or_default(),
        version: current.map(|current| current.modified.to_string()).unwrap_or_default(),
    }
}

impl ToProto<v1::Receipt> for Receipt {
    fn to_proto(self) -> v1::Receipt {
        let receipt = self;
        same_fields!(v1::Receipt, receipt =>
            version required replicas acknowledged hinted fallbacks repaired under_replicated
            leader unseen siblings context level region,
            consistency: v1::Consistency::named(receipt.consistency.unwrap_or_default()).into(),
            expires_at_ms: receipt.expires_at.to_proto(),
        )
    }
}

#[cfg(test)]
mod tests;
