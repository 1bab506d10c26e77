//! Command failures: a one-line message and an exit code that scripts can act on.

use std::fmt::Display;

use coterie_client::{ClientError, Outcome, StatusCode};
pub(crate) use coterie_core::kv::CliExitCode;
use coterie_core::kv::ErrorKind;

/// The list of exit codes that `coterie --help` prints.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure: the request had no effect, or the error is not specific to one request
  2  usage error: invalid argument, setting, key or value
  3  key not found
  4  unavailable: nothing was changed; safe to retry
  5  outcome unknown: the write may or may not have been applied
  6  condition failed, or the lock is held by another client: nothing was changed
  7  authentication failed or permission denied
  8  the lock was lost while the command was running";

/// The result type of CLI commands.
pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// The error of a failed command.
#[derive(Debug, thiserror::Error)]
#[error("{message}{hint}")]
pub(crate) struct Failure {
    pub(crate) exit: CliExitCode,
    pub(crate) message: String,
    /// Advice on what to do next, which is appended to `message`. May be empty.
    hint: &'static str,
    /// Whether the node rejected the token, or the client rejected the node during the TLS
    /// handshake.
    is_credential_mismatch: bool,
    /// The error code, if a request failed. Otherwise empty.
    pub(crate) code: String,
}

impl Failure {
    pub(crate) fn new(exit: CliExitCode, message: impl Into<String>) -> Self {
        // Some libraries return multi-line messages. Join them so that errors are easy to log and
        // grep.
        let message: String = message.into();
        let lines: Vec<&str> = message.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
        Failure {
            exit,
            message: lines.join("; "),
            hint: "",
            is_credential_mismatch: false,
            code: String::new(),
        }
    }

    /// Wraps an error that occurred while the command was waiting for the partition transfers of a
    /// membership change. The change itself was already committed, at ring epoch `epoch`.
    ///
    /// The exit code becomes "outcome unknown". The original exit code might mean "nothing was
    /// changed", which would be wrong because the cluster continues to apply the change.
    pub(crate) fn after_committed_ring_change(self, epoch: u64) -> Self {
        let message = format!(
            "the change was committed (epoch {epoch}) and continues in the background: {self}; \
             monitor it with `coterie cluster transfers --watch`"
        );
        Failure::new(CliExitCode::Unknown, message)
    }

    /// Wraps the failure of one step of a command whose earlier steps had an effect. `state` describes
    /// that effect and how to continue. It replaces the step's exit code and hint, which may claim
    /// that nothing was changed.
    pub(crate) fn after_partial_effect(self, state: impl Display) -> Self {
        Failure::new(CliExitCode::Unknown, format!("{}; {state}", self.message))
    }

    /// Creates a general failure (exit code 1).
    pub(crate) fn from_message(message: impl Into<String>) -> Self {
        Failure::new(CliExitCode::Failed, message)
    }

    /// Creates a failure whose message is followed by further lines, such as the tail of a log.
    pub(crate) fn with_excerpt(message: impl Into<String>, excerpt: &[&str]) -> Self {
        let line = Failure::from_message(message);
        Failure { message: format!("{line}:\n{}", excerpt.join("\n")), ..line }
    }

    /// Creates a failure for an invalid argument or setting (exit code 2).
    pub(crate) fn invalid_usage(message: impl Into<String>) -> Self {
        Failure::new(CliExitCode::Usage, message)
    }

    /// Converts a client error, and adds a hint on whether it is safe to retry.
    pub(crate) fn from_client_error(error: ClientError, kind: RequestKind) -> Self {
        let exit = exit_code_for_error(&error, kind);
        let hint = match error.code() {
            "unreachable" => "; start a node with `coterie serve`, or select another with --node",
            _ => retry_hint(exit, kind),
        };
        let message = error.to_string();
        // The node's message may already end in "; safe to retry". Remove that suffix if `hint` is
        // not empty, so that the retry advice is not printed twice.
        let without_hint = message.strip_suffix("; safe to retry").filter(|_| !hint.is_empty());
        let is_credential_mismatch = matches!(error, ClientError::HandshakeFailed { .. })
            || error.code() == "unauthenticated";
        let failure = Failure::new(exit, without_hint.unwrap_or(&message));
        Failure { hint, is_credential_mismatch, code: error.code().to_owned(), ..failure }
    }

    /// Converts the error of a request that changes nothing.
    pub(crate) fn from_read(error: ClientError) -> Self {
        Failure::from_client_error(error, RequestKind::Read)
    }

    /// Converts the error of a write.
    pub(crate) fn from_write(error: ClientError) -> Self {
        Failure::from_client_error(error, RequestKind::Write)
    }

    /// Explains how to remove the saved login that the command used, if it may be the cause.
    pub(crate) fn with_saved_login_hint(self) -> Self {
        let hint = "; the command used a saved login, which may have expired or belong to another \
                    cluster: run `coterie login` again, or remove it with `coterie logout`";
        if self.is_credential_mismatch { Failure { hint, ..self } } else { self }
    }
}

/// Converts the error of a local operation to a [`Failure`].
pub(crate) trait ActionContext<T> {
    /// Formats the error as "cannot {action}: {error}".
    fn or_cannot(self, action: impl Display) -> Result<T>;
}

impl<T, E: Display> ActionContext<T> for Result<T, E> {
    fn or_cannot(self, action: impl Display) -> Result<T> {
        self.map_err(|error| Failure::from_message(format!("cannot {action}: {error}")))
    }
}

/// Whether a request reads, writes a key, or changes the cluster. Determines the exit code and the
/// retry hint if the request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// The request is read-only.
    Read,
    /// The request writes a key.
    Write,
    /// The request changes the cluster's configuration or state.
    Admin,
}

/// Maps a client error to an exit code, using the first of these rules that applies:
///
/// 1. The exit code that is defined for the Coterie error code, such as `condition_failed`.
/// 2. The exit code that corresponds to the gRPC status code.
/// 3. An exit code based on whether the request may have taken effect.
fn exit_code_for_error(error: &ClientError, request_kind: RequestKind) -> CliExitCode {
    let status = match error {
        ClientError::Rejected { status, .. } => *status,
        _ => StatusCode::Unknown,
    };
    let exit = match (ErrorKind::ALL.iter().find(|kind| kind.code == error.code()), status) {
        (Some(kind), _) => kind.exit,
        // Report `watch_lost` (the watch cannot be resumed) as a general failure. The "unavailable"
        // exit code would suggest a retry, which would fail again.
        _ if error.code() == "watch_lost" => Some(CliExitCode::Failed),
        (_, StatusCode::NotFound) => Some(CliExitCode::NotFound),
        (_, StatusCode::FailedPrecondition) => Some(CliExitCode::Failed),
        (_, StatusCode::InvalidArgument | StatusCode::OutOfRange | StatusCode::Unimplemented) => {
            Some(CliExitCode::Usage)
        }
        _ => None,
    };
    exit.unwrap_or(match (status, error.outcome()) {
        (_, Outcome::NotAttempted) => CliExitCode::Unavailable,
        // A failed read has no side effects, so it is always safe to retry.
        (_, Outcome::Unknown) | (StatusCode::DeadlineExceeded | StatusCode::Unknown, _)
            if request_kind == RequestKind::Read =>
        {
            CliExitCode::Unavailable
        }
        (_, Outcome::Unknown) => CliExitCode::Unknown,
        _ => CliExitCode::Failed,
    })
}

/// Returns the text that tells the user whether it is safe to retry the failed request.
fn retry_hint(exit: CliExitCode, kind: RequestKind) -> &'static str {
    match exit {
        CliExitCode::Unknown if kind == RequestKind::Admin => {
            "; the change may or may not have been applied: check the cluster before retrying"
        }
        CliExitCode::Unknown => {
            "; the write may or may not have been applied: read the key to check"
        }
        CliExitCode::Unavailable if kind == RequestKind::Read => "; safe to retry",
        CliExitCode::Unavailable => "; nothing was changed, safe to retry",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use coterie_client::low_level::{Idempotency, error_from_status};
    use coterie_proto::CODE_TRAILER;
    use coterie_proto::OUTCOME_TRAILER;
    use tonic::metadata::MetadataMap;
    use tonic::{Code, Status};

    use super::*;

    /// Returns the failure of a request whose only attempt returned `status`.
    fn failure_from_status(status: &Status, kind: RequestKind) -> Failure {
        let is_read = kind == RequestKind::Read;
        let client_effect =
            if is_read { Idempotency::ReadOnly } else { Idempotency::NonIdempotent };
        Failure::from_client_error(error_from_status(status, client_effect), kind)
    }

    fn status_with_outcome(code: Code, outcome: Option<&'static str>) -> Status {
        let mut trailers = MetadataMap::new();
        if let Some(outcome) = outcome {
            trailers.insert(OUTCOME_TRAILER, outcome.parse().expect("ascii"));
        }
        Status::with_metadata(code, "message", trailers)
    }

    #[test]
    fn grpc_statuses_map_to_exit_codes() {
        let cases = [
            (Code::NotFound, None, 3),
            (Code::InvalidArgument, Some("not-attempted"), 2),
            (Code::OutOfRange, Some("not-attempted"), 2),
            (Code::Unavailable, Some("not-attempted"), 4),
            (Code::ResourceExhausted, Some("not-attempted"), 4),
            (Code::ResourceExhausted, Some("failed"), 1),
            (Code::Aborted, Some("failed"), 1),
            (Code::DeadlineExceeded, Some("unknown"), 5),
            (Code::Unknown, Some("unknown"), 5),
            (Code::Internal, None, 5),
        ];
        for (code, outcome, exit) in cases {
            let actual =
                failure_from_status(&status_with_outcome(code, outcome), RequestKind::Write).exit
                    as u8;
            assert_eq!(actual, exit, "{code:?} {outcome:?}");
        }
    }

    #[test]
    fn error_codes_map_to_exit_codes() {
        let cases = [
            ("condition_failed", Code::FailedPrecondition, 6),
            ("unknown_keyspace", Code::NotFound, 2),
            ("not_available", Code::FailedPrecondition, 2),
            ("rejected", Code::FailedPrecondition, 1),
            ("not_found", Code::NotFound, 3),
        ];
        for (error_code, code, exit) in cases {
            let mut status = status_with_outcome(code, Some("not-attempted"));
            status.metadata_mut().insert(CODE_TRAILER, error_code.parse().expect("ascii"));
            assert_eq!(
                failure_from_status(&status, RequestKind::Admin).exit as u8,
                exit,
                "{error_code}"
            );
        }
    }

    #[test]
    fn client_errors_map_to_exit_codes() {
        let rejected = |status, code: &str, outcome| {
            let code = code.to_owned();
            let message = "message".to_owned();
            ClientError::Rejected { status, code, message, outcome }
        };
        let no_response = |code, outcome| {
            let message = "message".to_owned();
            ClientError::NoResponse { code, message, outcome }
        };
        use Outcome::{Failed, NotAttempted, Unknown};
        let cases = [
            (rejected(StatusCode::Unavailable, "no_leader", NotAttempted), RequestKind::Write, 4),
            (rejected(StatusCode::DeadlineExceeded, "timeout", Unknown), RequestKind::Write, 5),
            (rejected(StatusCode::DeadlineExceeded, "timeout", Failed), RequestKind::Read, 4),
            (rejected(StatusCode::Aborted, "quorum_failed", Failed), RequestKind::Read, 1),
            (
                rejected(StatusCode::NotFound, "unknown_keyspace", NotAttempted),
                RequestKind::Read,
                2,
            ),
            (rejected(StatusCode::OutOfRange, "too_large", NotAttempted), RequestKind::Write, 2),
            (no_response("unreachable", NotAttempted), RequestKind::Write, 4),
            (no_response("no_answer", Unknown), RequestKind::Write, 5),
            (no_response("no_answer", Failed), RequestKind::Read, 4),
            (ClientError::invalid_argument("key", "is empty"), RequestKind::Write, 2),
        ];
        for (error, kind, exit) in cases {
            let failure = Failure::from_client_error(error.clone(), kind);
            assert_eq!(failure.exit as u8, exit, "{error:?} {kind:?}");
        }
        let failure = Failure::from_client_error(
            no_response("unreachable", NotAttempted),
            RequestKind::Write,
        );
        assert!(failure.to_string().ends_with("--node"), "{failure}");
    }

    #[test]
    fn lost_connection_has_unknown_outcome_for_writes_and_is_retryable_for_reads() {
        let lost = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        assert_eq!(failure_from_status(&lost, RequestKind::Write).exit, CliExitCode::Unknown);
        assert_eq!(failure_from_status(&lost, RequestKind::Read).exit, CliExitCode::Unavailable);
        let text = failure_from_status(&lost, RequestKind::Write).to_string();
        assert!(text.starts_with("connection reset; the write may"), "{text}");
    }

    #[test]
    fn saved_login_is_blamed_for_a_failed_handshake_but_not_for_a_host_name() {
        let is_blamed = |error| {
            Failure::from_read(error).with_saved_login_hint().to_string().contains("saved login")
        };
        let outcome = Outcome::NotAttempted;
        let message = "cannot reach certificates.example:7400 (timed out)".to_owned();
        assert!(!is_blamed(ClientError::NoResponse { code: "unreachable", message, outcome }));
        assert!(is_blamed(ClientError::HandshakeFailed { message: String::new(), outcome }));
    }

    #[test]
    fn read_timeout_is_retryable() {
        let timed_out = status_with_outcome(Code::DeadlineExceeded, Some("unknown"));
        assert_eq!(
            failure_from_status(&timed_out, RequestKind::Read).exit,
            CliExitCode::Unavailable
        );
    }

    #[test]
    fn empty_error_message_is_replaced_by_status_code_description() {
        let failure = failure_from_status(&Status::unimplemented(""), RequestKind::Read);
        assert_eq!(failure.to_string(), Code::Unimplemented.description());
    }

    #[test]
    fn failure_after_commit_has_unknown_outcome() {
        let unavailable = status_with_outcome(Code::Unavailable, Some("not-attempted"));
        let failure =
            failure_from_status(&unavailable, RequestKind::Read).after_committed_ring_change(7);
        assert_eq!(failure.exit, CliExitCode::Unknown);
        let text = failure.to_string();
        assert!(
            text.contains("was committed (epoch 7)") && !text.contains("nothing was"),
            "{text}"
        );
    }

    #[test]
    fn multi_line_error_message_is_joined_into_one_line() {
        assert_eq!(Failure::from_message("a\n  b\n\nc").to_string(), "a; b; c");
    }
}
