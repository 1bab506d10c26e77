//! Client errors, and the classification of individual failed attempts.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use coterie_primitives::error_code::{
    CONDITION_FAILED, INVALID_ARGUMENT, INVALID_STAMP, NOT_SERVING, SUPERSEDED,
};
use coterie_proto::{
    CODE_TRAILER, LEADER_HEADER, OUTCOME_TRAILER, RETRY_AFTER_TRAILER, SESSION_START_TRAILER, v1,
};
use tonic::{Code, ConnectError, Status};

pub(crate) type Result<T, E = ClientError> = std::result::Result<T, E>;

/// An error from a client call.
///
/// Use [`ClientError::outcome`] to find out whether a failed write may have taken effect, and
/// [`ClientError::code`] to match on specific errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// An argument is invalid. Nothing was sent.
    #[error("{field}: {problem}")]
    Invalid {
        /// The name of the invalid argument.
        field: &'static str,
        /// What is wrong with the argument and how to fix it.
        problem: String,
    },
    /// The condition of a write did not hold. Nothing was changed.
    #[error("{message}")]
    ConditionFailed {
        /// Zero-based index of the failed operation in a transaction, or 0 for a single write.
        operation_index: u32,
        /// The current state of the key, or `None` if it has no value.
        current: Option<CurrentValue>,
        /// A human-readable description.
        message: String,
    },
    /// A node responded with an error. The request may still have taken effect; see `outcome`.
    #[error("{message}")]
    Rejected {
        /// The gRPC status code.
        status: StatusCode,
        /// A stable error code such as `quorum_unavailable`, or empty if the response had none.
        code: String,
        /// The node's error message.
        message: String,
        /// Whether any attempt of the call may have taken effect.
        outcome: Outcome,
    },
    /// A watch cannot resume, because the changes after its resume token are no longer retained,
    /// or because the token is from another cluster or from before a restore of the keyspace.
    /// Start a new watch with [`Watch::snapshot`](crate::Watch::snapshot) and no resume token.
    #[error("{message}")]
    WatchLost {
        /// A description of the missing changes.
        message: String,
    },
    /// No node could be reached, or no response arrived in time.
    #[error("{message}")]
    NoResponse {
        /// One of:
        ///
        /// * `unreachable`: no connection could be established.
        /// * `no_answer`: the connection was lost or the call timed out.
        /// * `window_full`: the call timed out waiting for earlier writes in its session.
        code: &'static str,
        /// The affected nodes and the cause.
        message: String,
        /// Whether any attempt of the call may have taken effect.
        outcome: Outcome,
    },
    /// No node could be reached, and the TLS handshake with at least one of them failed, for example
    /// because its certificate is from another CA. The error code is `unreachable`.
    #[error("{message}")]
    HandshakeFailed {
        /// The affected nodes and the cause.
        message: String,
        /// Whether any attempt of the call may have taken effect.
        outcome: Outcome,
    },
}

/// A server's certificate was rejected, or the server does not support TLS.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct HandshakeError(pub(crate) String);

/// The effect of a failed request, as far as it is known.
///
/// These three cases are complete, so the enum can be matched exhaustively.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing was sent to any replica. The request is safe to retry.
    NotAttempted,
    /// The request was rejected and had no effect.
    Failed,
    /// The request may have been applied, or may still be applied later.
    Unknown,
}

impl Outcome {
    /// Returns the name used in the API and the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Outcome::NotAttempted => "not-attempted",
            Outcome::Failed => "failed",
            Outcome::Unknown => "unknown",
        }
    }

    /// Returns the outcome with this name, if there is one.
    pub fn named(name: &str) -> Option<Outcome> {
        let all = [Outcome::NotAttempted, Outcome::Failed, Outcome::Unknown];
        all.into_iter().find(|outcome| outcome.name() == name)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The gRPC status code of an error response.
///
/// Prefer [`ClientError::code`], which is more specific. The status code is useful for errors that
/// have no error code, such as those from a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StatusCode {
    /// The call was canceled.
    Cancelled,
    /// The error has no more specific status.
    Unknown,
    /// The request is malformed.
    InvalidArgument,
    /// The request timed out.
    DeadlineExceeded,
    /// The key or keyspace does not exist.
    NotFound,
    /// The resource already exists.
    AlreadyExists,
    /// The user lacks a permission.
    PermissionDenied,
    /// A limit was reached, or the node is overloaded.
    ResourceExhausted,
    /// The request conflicts with the current state.
    FailedPrecondition,
    /// The request started but did not complete.
    Aborted,
    /// The request exceeds a size limit.
    OutOfRange,
    /// The node does not support the request.
    Unimplemented,
    /// An unexpected error occurred.
    Internal,
    /// The node cannot serve the request now.
    Unavailable,
    /// Data was lost or is corrupt.
    DataLoss,
    /// The credentials are missing or invalid.
    Unauthenticated,
}

impl StatusCode {
    pub(crate) fn from_grpc(code: Code) -> StatusCode {
        match code {
            Code::Cancelled => StatusCode::Cancelled,
            Code::Ok | Code::Unknown => StatusCode::Unknown,
            Code::InvalidArgument => StatusCode::InvalidArgument,
            Code::DeadlineExceeded => StatusCode::DeadlineExceeded,
            Code::NotFound => StatusCode::NotFound,
            Code::AlreadyExists => StatusCode::AlreadyExists,
            Code::PermissionDenied => StatusCode::PermissionDenied,
            Code::ResourceExhausted => StatusCode::ResourceExhausted,
            Code::FailedPrecondition => StatusCode::FailedPrecondition,
            Code::Aborted => StatusCode::Aborted,
            Code::OutOfRange => StatusCode::OutOfRange,
            Code::Unimplemented => StatusCode::Unimplemented,
            Code::Internal => StatusCode::Internal,
            Code::Unavailable => StatusCode::Unavailable,
            Code::DataLoss => StatusCode::DataLoss,
            Code::Unauthenticated => StatusCode::Unauthenticated,
        }
    }
}

/// The current value and version of a key, returned when a conditional write to that key fails.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CurrentValue {
    /// The value, or `None` if it is empty or the node omitted it. A node omits large values, and
    /// may omit the value when it responds to a retried write. Read the key to get the omitted
    /// value.
    pub value: Option<Bytes>,
    /// The type and the length, if the key holds a collection.
    pub collection: Option<Box<v1::Collection>>,
    /// The version of the key's last modification. It can be used in the condition of another
    /// write, or passed to a read's `context` option to require a result that is at least this new.
    pub version: String,
}

impl ClientError {
    /// Returns whether the call may have taken effect. This is never [`Outcome::Unknown`] for a
    /// read.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Outcome;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// match keyspace.put("43", "placed").await {
    ///     Ok(receipt) => println!("written at version {}", receipt.version),
    ///     Err(error) if error.outcome() == Outcome::Unknown => println!("unknown: {error}"),
    ///     Err(error) => println!("not applied: {error}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn outcome(&self) -> Outcome {
        match self {
            ClientError::Invalid { .. } => Outcome::NotAttempted,
            ClientError::ConditionFailed { .. } | ClientError::WatchLost { .. } => Outcome::Failed,
            ClientError::Rejected { outcome, .. }
            | ClientError::NoResponse { outcome, .. }
            | ClientError::HandshakeFailed { outcome, .. } => *outcome,
        }
    }

    /// Returns the stable error code. Codes from a node are the same as in the HTTP API.
    pub fn code(&self) -> &str {
        match self {
            ClientError::Invalid { .. } => INVALID_ARGUMENT,
            ClientError::ConditionFailed { .. } => CONDITION_FAILED,
            ClientError::WatchLost { .. } => "watch_lost",
            ClientError::Rejected { code, .. } => code,
            ClientError::NoResponse { code, .. } => code,
            ClientError::HandshakeFailed { .. } => "unreachable",
        }
    }

    /// Replaces the outcome, for a request that was only one step of a call.
    pub(crate) fn with_outcome(mut self, overall: Outcome) -> ClientError {
        if let ClientError::Rejected { outcome, .. }
        | ClientError::NoResponse { outcome, .. }
        | ClientError::HandshakeFailed { outcome, .. } = &mut self
        {
            *outcome = overall;
        }
        self
    }

    /// Turns the error of one request into that of a call whose earlier requests had `effect`.
    pub(crate) fn after_partial_effect(mut self, effect: &str) -> ClientError {
        if let ClientError::Rejected { message, outcome, .. }
        | ClientError::NoResponse { message, outcome, .. }
        | ClientError::HandshakeFailed { message, outcome } = &mut self
        {
            *message = format!("{effect}, but the next request failed: {message}");
            *outcome = Outcome::Unknown;
        }
        self
    }

    /// Returns the error for a call that timed out before it was sent.
    pub(crate) fn timed_out_before_send(code: &'static str, message: &str) -> ClientError {
        ClientError::NoResponse { code, message: message.into(), outcome: Outcome::NotAttempted }
    }

    /// Creates a [`ClientError::Invalid`] for the argument `field`.
    pub fn invalid_argument(field: &'static str, problem: impl Into<String>) -> ClientError {
        ClientError::Invalid { field, problem: problem.into() }
    }
}

/// Where the failure of an attempt was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorSource {
    /// A node, or a gRPC proxy between the client and the node, returned an error.
    Node,
    /// The request may have been sent, but no response arrived.
    NoResponse,
    /// No connection was established, so nothing was sent.
    NoConnection,
}

/// The failure of a single attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptError {
    /// Where the failure was detected.
    pub source: ErrorSource,
    /// The gRPC status code.
    pub code: Code,
    /// Coterie's stable error code, such as `no_leader`, or empty if the response had none.
    pub error_code: String,
    /// The outcome of this attempt, if the node reported one.
    pub outcome: Option<Outcome>,
    /// The client address of the shard's leader, if the node reported it.
    pub leader: Option<String>,
    /// A human-readable description.
    pub message: String,
    /// Set if a write condition failed. Contains the index of the failed operation and the current
    /// value of its key, if the key has one.
    pub condition: Option<Box<(u32, Option<CurrentValue>)>>,
    /// The delay that the node requested before a retry.
    pub(crate) retry_after: Option<Duration>,
    /// The start time that the node suggested for a new session, in Unix milliseconds.
    pub(crate) session_start_ms: Option<u64>,
    /// Whether the TLS handshake failed.
    pub(crate) is_handshake_failure: bool,
}

impl AttemptError {
    /// Converts a gRPC status and its trailers into the error of one attempt.
    pub fn from_status(status: &Status) -> AttemptError {
        let status = find_relay_denial(status).unwrap_or(status);
        let error_code = trailer_value(status, CODE_TRAILER).unwrap_or_default();
        let outcome = trailer_value(status, OUTCOME_TRAILER).and_then(|name| Outcome::named(&name));
        let source = classify_error_source(status, outcome.is_some() || !error_code.is_empty());
        let condition = (error_code == CONDITION_FAILED)
            .then(|| Box::new(parse_condition_details(status.details())));
        let milliseconds = |name| trailer_value(status, name)?.parse::<u64>().ok();
        AttemptError {
            source,
            code: status.code(),
            error_code,
            outcome,
            leader: trailer_value(status, LEADER_HEADER).filter(|leader| !leader.is_empty()),
            message: root_cause_message(status),
            condition,
            retry_after: milliseconds(RETRY_AFTER_TRAILER).map(Duration::from_millis),
            session_start_ms: milliseconds(SESSION_START_TRAILER),
            is_handshake_failure: causes(status).any(|cause| cause.is::<HandshakeError>()),
        }
    }

    /// Returns the error for an attempt that timed out.
    pub(crate) fn timed_out() -> AttemptError {
        AttemptError::no_response("timed out")
    }

    /// Returns the error for an attempt that may have reached the node but got no response.
    pub(crate) fn no_response(reason: impl Into<String>) -> AttemptError {
        AttemptError {
            source: ErrorSource::NoResponse,
            ..AttemptError::from_status(&Status::deadline_exceeded(reason))
        }
    }

    /// Returns whether the request can be retried on another node. This is the case if the node was
    /// unavailable or overloaded and reported that it did not attempt the request.
    pub fn is_retryable_elsewhere(&self) -> bool {
        let may_differ = matches!(self.code, Code::Unavailable | Code::ResourceExhausted);
        may_differ && self.outcome == Some(Outcome::NotAttempted)
    }

    /// Returns whether the write needs a new stamp.
    pub(crate) fn is_stamp_rejection(&self) -> bool {
        matches!(self.error_code.as_str(), INVALID_STAMP | SUPERSEDED)
    }

    /// Returns whether the error shows that the node is reachable and serves requests.
    pub(crate) fn is_from_serving_node(&self) -> bool {
        self.source == ErrorSource::Node && self.error_code != NOT_SERVING
    }

    /// Returns whether an established connection led to a node that was unavailable or timed out.
    pub(crate) fn is_unavailable_or_timeout(&self) -> bool {
        match self.source {
            ErrorSource::Node => matches!(self.code, Code::Unavailable | Code::DeadlineExceeded),
            ErrorSource::NoResponse => true,
            ErrorSource::NoConnection => false,
        }
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// If a connection failed because the relaying node denied the caller, returns that node's error.
fn find_relay_denial(status: &Status) -> Option<&Status> {
    causes(status)
        .filter_map(|error| error.downcast_ref::<Status>())
        .find(|cause| matches!(cause.code(), Code::PermissionDenied | Code::Unauthenticated))
}

/// Determines whether a gRPC status was returned by a node, or was created locally because a
/// response was lost or a connection failed.
///
/// `has_trailers` means that the status has Coterie's own trailers, which only a node sets.
fn classify_error_source(status: &Status, has_trailers: bool) -> ErrorSource {
    if has_trailers {
        return ErrorSource::Node;
    }
    let mut cause = status.source();
    while let Some(error) = cause {
        // Hyper reports a request as canceled if its connection closed before the request was sent.
        // In that case, as after a connect error, the node never received the request.
        let hyper_error = error.downcast_ref::<hyper::Error>();
        if hyper_error.is_some_and(hyper::Error::is_canceled) || error.is::<ConnectError>() {
            return ErrorSource::NoConnection;
        }
        cause = error.source();
    }
    // Tonic reports a client-side timeout as `Cancelled`.
    let is_transport_error = status.source().is_some() || status.code() == Code::Cancelled;
    if is_transport_error { ErrorSource::NoResponse } else { ErrorSource::Node }
}

/// Returns the value of the gRPC trailer `name`, if it is present and is valid text.
fn trailer_value(status: &Status, name: &str) -> Option<String> {
    status.metadata().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// Returns the message of the innermost error, which is usually the actionable one.
pub fn root_cause_message(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    match cause.downcast_ref::<Status>() {
        None => cause.to_string(),
        Some(status) if status.message().is_empty() => status.code().description().to_owned(),
        Some(status) => status.message().to_owned(),
    }
}

/// Parses the status details of a failed conditional write into the index of the failed operation
/// and the key's current value.
fn parse_condition_details(details: &[u8]) -> (u32, Option<CurrentValue>) {
    let failed = v1::ConditionFailed::from_details(details).unwrap_or_default();
    // Protobuf does not distinguish an empty value from an omitted one, so report both as `None`.
    let value = Some(failed.value_bytes).filter(|value| !value.is_empty());
    let collection = failed.collection.map(Box::new);
    let current = CurrentValue { value, collection, version: failed.version };
    (failed.operation_index, failed.found.then_some(current))
}

#[cfg(test)]
mod tests {
    use hyper::client::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tonic::body::Body;
    use tonic::metadata::MetadataMap;

    use super::*;

    #[test]
    fn grpc_trailers_are_parsed_into_attempt_error() {
        let mut trailers = MetadataMap::new();
        trailers.insert(OUTCOME_TRAILER, "not-attempted".parse().unwrap());
        trailers.insert(CODE_TRAILER, "no_leader".parse().unwrap());
        trailers.insert(LEADER_HEADER, "10.0.0.1:7400".parse().unwrap());
        trailers.insert(RETRY_AFTER_TRAILER, "70".parse().unwrap());
        let error = AttemptError::from_status(&Status::with_metadata(
            Code::Unavailable,
            "no leader",
            trailers,
        ));
        assert_eq!(error.source, ErrorSource::Node);
        assert_eq!(
            (error.error_code.as_str(), error.outcome),
            ("no_leader", Some(Outcome::NotAttempted))
        );
        assert_eq!(error.leader.as_deref(), Some("10.0.0.1:7400"));
        assert_eq!(error.message, "no leader");
        assert_eq!(error.retry_after, Some(Duration::from_millis(70)));
    }

    #[test]
    fn connect_errors_are_distinguished_from_lost_responses() {
        let connect = ConnectError(Box::new(std::io::Error::other("refused")));
        let error = AttemptError::from_status(&Status::from_error(Box::new(connect)));
        assert_eq!(error.source, ErrorSource::NoConnection);
        let lost = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        let error = AttemptError::from_status(&lost);
        assert_eq!(
            (error.source, error.message.as_str()),
            (ErrorSource::NoResponse, "connection reset")
        );
        assert_eq!(
            AttemptError::from_status(&Status::cancelled("Timeout expired")).source,
            ErrorSource::NoResponse
        );
        assert_eq!(AttemptError::from_status(&Status::internal("")).source, ErrorSource::Node);
        assert_eq!(
            AttemptError::from_status(&Status::unimplemented("")).message,
            Code::Unimplemented.description()
        );
    }

    #[tokio::test]
    async fn request_on_closed_connection_counts_as_unsent() {
        let (client_io, _server_io) = tokio::io::duplex(1024);
        let connecting = http2::handshake(TokioExecutor::new(), TokioIo::new(client_io));
        let (mut sender, connection) = connecting.await.unwrap();
        drop(connection);
        let lost = sender.send_request(http::Request::new(Body::empty())).await.unwrap_err();
        let error = AttemptError::from_status(&Status::from_error(Box::new(lost)));
        assert_eq!(error.source, ErrorSource::NoConnection);
    }

    #[test]
    fn only_unattempted_requests_are_retryable_elsewhere() {
        let is_retryable = |code, outcome: Option<&'static str>| {
            let mut trailers = MetadataMap::new();
            outcome.map(|outcome| trailers.insert(OUTCOME_TRAILER, outcome.parse().unwrap()));
            AttemptError::from_status(&Status::with_metadata(code, "message", trailers))
                .is_retryable_elsewhere()
        };
        assert!(is_retryable(Code::Unavailable, Some("not-attempted")));
        assert!(is_retryable(Code::ResourceExhausted, Some("not-attempted")));
        assert!(!is_retryable(Code::InvalidArgument, Some("not-attempted")));
        assert!(!is_retryable(Code::Unavailable, None));
        assert!(!is_retryable(Code::DeadlineExceeded, Some("unknown")));
    }
}
