//! Maps request errors to gRPC and HTTP responses.
//!
//! The table in [`coterie_core::kv::error`] assigns each error its code and status. It follows
//! these rules:
//!
//! * `UNAVAILABLE` and 503 mean that nothing was attempted, so a client may always retry on another
//!   node.
//! * 504 means that the request timed out or that its outcome is unknown. In gRPC, a timeout is
//!   `DEADLINE_EXCEEDED`, including a request that expired on its replicas. Any other failed quorum
//!   with an unknown outcome is `UNKNOWN`, which client libraries do not retry automatically. The
//!   exception is an expired idempotency key. It is 409 despite its unknown outcome, because no
//!   retry can succeed.
//! * `RESOURCE_EXHAUSTED` always comes with a retry delay, in the trailers [`RETRY_AFTER_TRAILER`]
//!   and [`PUSHBACK_TRAILER`] or in the `Retry-After` header.
//! * `FAILED_PRECONDITION` means that the request is valid but conflicts with the current state.
//!
//! The error code and the outcome are sent in the trailers [`CODE_TRAILER`] and
//! [`OUTCOME_TRAILER`], or in the HTTP error body. The gRPC status details repeat them, and the
//! retry delay, in the standard messages (see [`ErrorDetails`]). If a condition fails, the current
//! state of the key is sent in the gRPC status details or in the HTTP error body.

use std::time::Duration;

use axum::http::StatusCode;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::kv::{Receipt, RequestError};
use coterie_core::types::Key;
use coterie_net::trailers::{MAX_TRAILER_BYTES, shorten_message};
use coterie_proto::{
    CODE_TRAILER, ErrorDetails, NOT_FOUND, OUTCOME_TRAILER, RETRY_AFTER_TRAILER,
    SESSION_START_TRAILER, v1,
};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Response, Status};

use crate::codec;

/// Equivalent of [`RETRY_AFTER_TRAILER`] for gRPC libraries that retry automatically (gRPC proposal
/// A6).
pub(crate) const PUSHBACK_TRAILER: &str = "grpc-retry-pushback-ms";
/// Name of the gRPC trailer that carries the causal context (such as the version) of a deleted or
/// expired key in a `NOT_FOUND` response.
pub(crate) const CONTEXT_TRAILER: &str = "coterie-context";

/// Result of a gRPC handler.
pub(crate) type GrpcResult<T> = Result<Response<T>, Status>;

/// Returns the gRPC and HTTP status codes of an error.
pub(crate) fn status_codes(error: &RequestError) -> (Code, StatusCode) {
    let kind = error.kind();
    let http = StatusCode::from_u16(kind.http).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (Code::from_i32(kind.grpc as i32), http)
}

/// Converts a request error to a gRPC status with its trailers and details.
pub(crate) fn error_to_status(error: RequestError) -> Status {
    let (code, _) = status_codes(&error);
    let mut trailers = MetadataMap::new();
    trailers.insert(CODE_TRAILER, AsciiMetadataValue::from_static(error.code()));
    trailers.insert(OUTCOME_TRAILER, AsciiMetadataValue::from_static(error.outcome().name()));
    if let Some(delay) = error.retry_after() {
        let ms = AsciiMetadataValue::from(retry_delay_ms(delay));
        trailers.insert(RETRY_AFTER_TRAILER, ms.clone());
        trailers.insert(PUSHBACK_TRAILER, ms);
    }
    if let Some(start_ms) = error.usable_session_start_ms() {
        trailers.insert(SESSION_START_TRAILER, AsciiMetadataValue::from(start_ms));
    }
    let condition = match &error {
        RequestError::ConditionFailed { operation_index, current, .. } => {
            Some(codec::condition_failed_details(*operation_index, current.as_ref()))
        }
        _ => None,
    };
    let details = ErrorDetails {
        error_code: error.code(),
        outcome: error.outcome().name(),
        retry_delay: error.retry_after().map(retry_delay_ms).map(Duration::from_millis),
        condition,
    };
    // The message may quote megabytes of the request. Do not copy and encode what cannot be sent.
    details.into_status(code, shorten_message(error.to_string(), MAX_TRAILER_BYTES), trailers)
}

/// Converts a retry delay to milliseconds, rounding up to at least 1.
pub(crate) fn retry_delay_ms(delay: Duration) -> u64 {
    u64::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u64::MAX).max(1)
}

/// Returns the `NOT_FOUND` status for a key that has no value. If `receipt` has a causal context,
/// such as the version of a tombstone, the context is attached as a trailer.
pub(crate) fn key_not_found_status(keyspace: Option<&str>, key: &Key, receipt: &Receipt) -> Status {
    let mut trailers = MetadataMap::new();
    trailers.insert(CODE_TRAILER, AsciiMetadataValue::from_static(NOT_FOUND));
    let context = receipt.causal_token().and_then(|seen| AsciiMetadataValue::try_from(seen).ok());
    if let Some(context) = context {
        trailers.insert(CONTEXT_TRAILER, context);
    }
    Status::with_metadata(Code::NotFound, not_found_message(keyspace, key), trailers)
}

/// Describes a key that has no value. `keyspace` is `None` if the request named no keyspace.
pub(crate) fn not_found_message(keyspace: Option<&str>, key: &Key) -> String {
    let keyspace = keyspace.unwrap_or(DEFAULT_KEYSPACE_NAME);
    format!("key {} not found in keyspace {keyspace:?}", key.quoted())
}

/// Converts an error to the per-item error of a batch response.
pub(crate) fn to_batch_item_error(error: &RequestError) -> v1::Error {
    v1::Error {
        code: error.code().to_owned(),
        message: error.to_string(),
        outcome: v1::Outcome::named(error.outcome().name()).into(),
        retry_after_ms: error.retry_after().map(retry_delay_ms),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::cluster::access::AccessError;
    use coterie_core::kv::error::KeyspaceFeature;
    use coterie_core::kv::{ErrorKind, Outcome};
    use coterie_core::message::ReplicaRejection;
    use coterie_core::shard::stored::StoredValue;
    use coterie_core::shard::{SessionError, ValueError};
    use coterie_core::types::{MergeStrategy, NodeId, Revision};
    use tonic_types::StatusExt;

    use super::*;

    const DENIED: &str = "permission_denied";

    fn timeout_error(outcome: Outcome) -> RequestError {
        RequestError::Timeout { required: 2, received: 1, waited_ms: 2000, outcome }
    }

    fn quorum_failed_error(rejections: &[ReplicaRejection], outcome: Outcome) -> RequestError {
        let rejections = rejections.iter().map(|rejection| (NodeId(7), *rejection)).collect();
        RequestError::quorum_failed(2, 0, rejections, outcome)
    }

    fn errors_before_contacting_replicas() -> Vec<(RequestError, Code, u16, &'static str)> {
        let reason = String::from("joining");
        let problem = String::from("is empty");
        let too_large = RequestError::TooLarge { limit: "--max-value-size", max: 1, got: 2 };
        let unavailable = RequestError::quorum_unavailable(3, 2);
        let overloaded = RequestError::Overloaded { limit: "--max-requests-in-flight", max: 1 };
        let limited = RequestError::RateLimited {
            keyspace: String::from("orders"),
            limit: "limit_operations_per_second",
            max: 10,
            requested: 1,
            retry_after: Duration::from_micros(99_001),
        };
        let invalid = RequestError::Invalid { field: "key", problem };
        vec![
            (invalid, Code::InvalidArgument, 400, "invalid_argument"),
            (too_large, Code::OutOfRange, 413, "too_large"),
            (unavailable, Code::Unavailable, 503, "quorum_unavailable"),
            (limited, Code::ResourceExhausted, 429, "rate_limited"),
            (overloaded, Code::ResourceExhausted, 429, "overloaded"),
            (RequestError::NotServing { reason }, Code::Unavailable, 503, "not_serving"),
        ]
    }

    /// Returns test cases for errors from authorization, keyspace checks and leader lookup. All of
    /// these occur before the request is executed.
    fn access_and_routing_errors() -> Vec<(RequestError, Code, u16, &'static str)> {
        let name = String::from("lists");
        let feature = KeyspaceFeature::StrongOnly("append");
        let keyspace = String::from("default");
        let merge = MergeStrategy::Lww;
        let reason = String::from("name is taken");
        let user = String::from("alice");
        let restriction = String::from("not read");
        let no_leader =
            RequestError::NoLeader { group: "orders/1".to_owned(), reason: reason.clone() };
        let not_available = RequestError::NotAvailable { feature, keyspace, merge };
        vec![
            (AccessError::MissingCredentials.into(), Code::Unauthenticated, 401, "unauthenticated"),
            (
                AccessError::Forbidden { user, restriction }.into(),
                Code::PermissionDenied,
                403,
                DENIED,
            ),
            (RequestError::UnknownKeyspace { name }, Code::NotFound, 404, "unknown_keyspace"),
            (
                RequestError::KeyspaceRestoring { name: "orders".to_owned() },
                Code::Unavailable,
                503,
                "keyspace_restoring",
            ),
            (
                RequestError::ReadOnly { name: "orders".to_owned() },
                Code::FailedPrecondition,
                409,
                "read_only",
            ),
            (not_available, Code::FailedPrecondition, 400, "not_available"),
            (RequestError::Rejected { reason }, Code::FailedPrecondition, 409, "rejected"),
            (no_leader, Code::Unavailable, 503, "no_leader"),
            (RequestError::Conflict, Code::Aborted, 409, "transaction_conflict"),
        ]
    }

    fn condition_failed_error() -> RequestError {
        let created = Revision(3);
        let modified = Revision(7);
        let value = Some(Bytes::from_static(b"v"));
        let current = StoredValue { value, created, modified, ..StoredValue::default() };
        RequestError::ConditionFailed { operation_index: 1, current: Some(current), cause: None }
    }

    /// Returns test cases for requests that a Raft group either rejected or left with an unknown
    /// outcome.
    fn raft_group_errors() -> Vec<(RequestError, Code, u16, &'static str)> {
        let unknown = SessionError::Unknown { sequence: 2, usable_start_ms: 7 };
        let acknowledged = SessionError::Acknowledged { sequence: 1, acknowledged: 1 };
        let exceeded = SessionError::WindowExceeded { sequence: 99, acknowledged: 1 };
        let reused = SessionError::Reused { sequence: 1 };
        let expired_key =
            RequestError::IdempotencyKeyExpired { created_at: "2026-01-01T00:00:00Z".into() };
        let reused_key = RequestError::IdempotencyKeyReused;
        let session = |error, error_code| {
            (RequestError::Session(error), Code::FailedPrecondition, 409, error_code)
        };
        let outcome_unknown =
            RequestError::OutcomeUnknown { group: "orders/1".to_owned(), waited_ms: 5 };
        let wrong_value = RequestError::wrong_value(ValueError::IsCollection);
        vec![
            (condition_failed_error(), Code::FailedPrecondition, 412, "condition_failed"),
            (wrong_value, Code::FailedPrecondition, 409, "wrong_value"),
            session(unknown, "session_unknown"),
            session(acknowledged, "session_acknowledged"),
            session(exceeded, "session_window_exceeded"),
            session(reused, "session_reused"),
            (expired_key, Code::FailedPrecondition, 409, "idempotency_key_expired"),
            (reused_key, Code::FailedPrecondition, 409, "idempotency_key_reused"),
            (outcome_unknown, Code::DeadlineExceeded, 504, "timeout"),
        ]
    }

    fn all_error_cases() -> impl Iterator<Item = (RequestError, Code, u16, &'static str)> {
        let before =
            errors_before_contacting_replicas().into_iter().chain(access_and_routing_errors());
        let after = errors_after_contacting_replicas().into_iter().chain(raft_group_errors());
        before.chain(after).chain(replica_rejection_errors())
    }

    /// Returns test cases in which a replica rejects a request. The cause is either the key's
    /// current value (such as too many siblings) or an overloaded Raft group.
    fn replica_rejection_errors() -> Vec<(RequestError, Code, u16, &'static str)> {
        let group = "orders/1".to_owned();
        let max_uncommitted_bytes = 1;
        let max_queued_requests = 1;
        let busy =
            RequestError::GroupOverloaded { group, max_uncommitted_bytes, max_queued_requests };
        let several = RequestError::SeveralSiblings { siblings: 2 };
        let full = RequestError::ShardDiskFull { shard: "orders/1".to_owned() };
        let at_quota = RequestError::QuotaExceeded { keyspace: "orders".to_owned() };
        vec![
            (busy, Code::ResourceExhausted, 429, "overloaded"),
            (RequestError::ShardTimeBehind, Code::Unavailable, 503, "not_serving"),
            (full, Code::ResourceExhausted, 507, "disk_full"),
            (at_quota, Code::ResourceExhausted, 507, "quota_exceeded"),
            (several, Code::FailedPrecondition, 409, "several_siblings"),
            (RequestError::TooManySiblings, Code::FailedPrecondition, 409, "too_many_siblings"),
            (RequestError::RecordTooLarge, Code::FailedPrecondition, 409, "record_too_large"),
            (RequestError::OutOfRange, Code::FailedPrecondition, 409, "out_of_range"),
        ]
    }

    #[test]
    fn cases_cover_every_error_kind() {
        for kind in ErrorKind::ALL {
            assert!(
                all_error_cases().any(|(error, ..)| error.kind() == *kind),
                "{kind:?} is missing here"
            );
        }
    }

    fn context_not_reached_error() -> RequestError {
        let required_version = Revision(7).into();
        RequestError::ContextNotReached { required_version, newest: None, responded: 2 }
    }

    fn errors_after_contacting_replicas() -> Vec<(RequestError, Code, u16, &'static str)> {
        use Outcome::{Failed, Unknown};
        let full = [ReplicaRejection::DiskFull, ReplicaRejection::DiskFull];
        let mixed = [ReplicaRejection::DiskFull, ReplicaRejection::Overloaded];
        let busy = [ReplicaRejection::Overloaded, ReplicaRejection::Overloaded];
        let late = [ReplicaRejection::Expired, ReplicaRejection::Expired];
        vec![
            (quorum_failed_error(&late, Failed), Code::DeadlineExceeded, 504, "timeout"),
            (quorum_failed_error(&late, Unknown), Code::DeadlineExceeded, 504, "timeout"),
            (quorum_failed_error(&busy, Failed), Code::ResourceExhausted, 429, "overloaded"),
            (quorum_failed_error(&busy, Unknown), Code::Unknown, 504, "overloaded"),
            (quorum_failed_error(&[], Failed), Code::Aborted, 500, "quorum_failed"),
            (timeout_error(Unknown), Code::DeadlineExceeded, 504, "timeout"),
            (timeout_error(Failed), Code::DeadlineExceeded, 504, "timeout"),
            (quorum_failed_error(&full, Failed), Code::ResourceExhausted, 507, "disk_full"),
            (quorum_failed_error(&mixed, Failed), Code::Aborted, 500, "quorum_failed"),
            (quorum_failed_error(&mixed, Unknown), Code::Unknown, 504, "quorum_failed"),
            (quorum_failed_error(&full, Unknown), Code::Unknown, 504, "disk_full"),
            (RequestError::Superseded, Code::FailedPrecondition, 409, "superseded"),
            (
                RequestError::InvalidStamp { problem: "" },
                Code::FailedPrecondition,
                409,
                "invalid_stamp",
            ),
            (RequestError::UnsafeRetry, Code::Unknown, 504, "unsafe_retry"),
            (context_not_reached_error(), Code::Aborted, 409, "context_not_reached"),
            (RequestError::Unfinished { reason: String::new() }, Code::Aborted, 504, "unfinished"),
        ]
    }

    #[test]
    fn errors_map_to_status_codes_and_trailers() {
        for (error, code, http, error_code) in all_error_cases() {
            assert_eq!(status_codes(&error).1.as_u16(), http, "{error:?}");
            let message = error.to_string();
            let outcome = error.outcome().name();
            let status = error_to_status(error);
            assert_eq!(status.code(), code, "{message}");
            assert_eq!(status.message(), message);
            let trailer = |name| status.metadata().get(name).and_then(|v| v.to_str().ok());
            assert_eq!(trailer(CODE_TRAILER), Some(error_code), "{message}");
            assert_eq!(trailer(OUTCOME_TRAILER), Some(outcome), "{message}");
        }
    }

    #[test]
    fn overload_errors_include_retry_delay() {
        for (error, code, ..) in all_error_cases() {
            let reported = to_batch_item_error(&error).retry_after_ms;
            let status = error_to_status(error);
            let trailer = |name| {
                let value = status.metadata().get(name)?;
                value.to_str().ok()?.parse::<u64>().ok()
            };
            assert_eq!(trailer(RETRY_AFTER_TRAILER), reported, "{status:?}");
            assert_eq!(trailer(PUSHBACK_TRAILER), reported, "{status:?}");
            assert!(reported.is_some() || code != Code::ResourceExhausted, "{status:?}");
        }
    }

    #[test]
    fn retry_delay_rounds_up_to_at_least_1_ms() {
        let cases = [(0, 1), (1, 1), (1_000, 1), (1_001, 2), (50_000, 50)];
        for (us, ms) in cases {
            assert_eq!(retry_delay_ms(Duration::from_micros(us)), ms, "{us}");
        }
    }

    #[test]
    fn unavailable_status_implies_request_was_not_attempted() {
        for (error, code, http, _) in all_error_cases() {
            if code == Code::Unavailable || http == 503 {
                assert_eq!(error.outcome(), Outcome::NotAttempted, "{error:?}");
            }
            // Resending these unchanged cannot succeed.
            let is_final = matches!(error.code(), "idempotency_key_expired" | "superseded");
            if error.outcome() == Outcome::Unknown && !is_final {
                assert_eq!(http, 504, "{error:?}");
            }
        }
    }

    #[test]
    fn started_request_is_never_reported_as_not_attempted() {
        let outcomes = |errors: Vec<(RequestError, Code, u16, &str)>| -> Vec<Outcome> {
            errors.iter().map(|(error, ..)| error.outcome()).collect()
        };
        use Outcome::{Failed, NotAttempted, Unknown};
        assert_eq!(outcomes(access_and_routing_errors()), [NotAttempted; 9]);
        assert_eq!(
            outcomes(raft_group_errors()),
            [Failed, Failed, Failed, Failed, Failed, Failed, Unknown, Failed, Unknown]
        );
    }

    #[test]
    fn failed_condition_includes_current_value() {
        let status = error_to_status(condition_failed_error());
        let reported = v1::ConditionFailed::from_details(status.details());
        let version = "0000000000000007-0000000000000000".to_owned();
        let value = Bytes::from_static(b"v");
        assert_eq!(
            reported,
            Some(v1::ConditionFailed {
                operation_index: 1,
                found: true,
                value_bytes: value,
                version,
                collection: None
            })
        );
        // The status details must be an encoded `google.rpc.Status` whose leading fields hold the
        // same code and message as the call's own status, because gRPC clients compare the two.
        let head = [&[0x08, 9, 0x12, status.message().len() as u8], status.message().as_bytes()];
        assert!(status.details().starts_with(&head.concat()), "{:?}", status.details());
        let timeout = error_to_status(timeout_error(Outcome::Unknown));
        assert_eq!(v1::ConditionFailed::from_details(timeout.details()), None);
    }

    #[test]
    fn status_details_agree_with_trailers() {
        for (error, _, _, error_code) in all_error_cases() {
            let outcome = error.outcome().name();
            let retry_delay = to_batch_item_error(&error).retry_after_ms.map(Duration::from_millis);
            let status = error_to_status(error);
            let info = status.get_details_error_info().expect("an ErrorInfo");
            assert_eq!((info.reason.as_str(), info.domain.as_str()), (error_code, "coterie"));
            assert_eq!(info.metadata["outcome"], outcome, "{status:?}");
            let retry = status.get_details_retry_info();
            assert_eq!(retry.and_then(|retry| retry.retry_delay), retry_delay, "{status:?}");
        }
    }

    #[test]
    fn not_found_status_includes_key_and_context() {
        let status = key_not_found_status(None, &Key::from("a/b"), &Receipt::default());
        assert_eq!(status.code(), Code::NotFound);
        assert_eq!(status.message(), "key \"a/b\" not found in keyspace \"default\"");
        assert!(status.metadata().get(CONTEXT_TRAILER).is_none());
        let receipt = Receipt { version: Some(Revision(7).into()), ..Receipt::default() };
        let deleted = key_not_found_status(None, &Key::from("a/b"), &receipt);
        let context = deleted.metadata().get(CONTEXT_TRAILER).expect("a context");
        assert_eq!(context, "0000000000000007-0000000000000000");
        let receipt = Receipt { siblings: Some(0), context: Some("seen".to_owned()), ..receipt };
        let deleted = key_not_found_status(None, &Key::from("a/b"), &receipt);
        assert_eq!(deleted.metadata().get(CONTEXT_TRAILER).expect("a context"), "seen");
    }
}
