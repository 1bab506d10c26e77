//! Decides whether and when to retry a failed attempt.
//!
//! * A request that was certainly not attempted is retried, unless the error is permanent.
//! * A request that may have been applied is retried only if that is harmless ([`Idempotency`]).
//! * If the Raft group no longer knows the client's session, the request is retried in a new
//!   session, but only if it was certainly not applied in the old one. If it may have been applied,
//!   the call fails with an unknown outcome.
//! * If a node rejects a write's stamp, the call fails. Its outcome is `Failed` if no read can return
//!   that stamp, so that the write may be sent with another one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_primitives::backoff::BackoffPolicy;
use coterie_primitives::error_code::{
    CONDITION_FAILED, INVALID_STAMP, OVERLOADED, SESSION_ACKNOWLEDGED, SESSION_REUSED,
    SESSION_UNKNOWN, SESSION_WINDOW_EXCEEDED, SUPERSEDED, TRANSACTION_CONFLICT, UNKNOWN_KEYSPACE,
};
use tonic::Code;

use crate::error::{AttemptError, ClientError, ErrorSource, Outcome, StatusCode};

/// The delay between attempts.
const BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(10), Duration::from_millis(500));
/// Minimum timeout of an attempt that can be retried. If the call has less time left than this, the
/// attempt gets all of the remaining time.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of consecutive attempts without a backoff between them. After that many, the
/// client backs off even if it could try another node immediately. Without this limit, two nodes
/// that each report the other as the leader would cause a busy loop.
const MAX_IMMEDIATE_ATTEMPTS: u32 = 4;
/// Maximum number of times that one call switches to a new session.
const MAX_SESSION_RENEWALS: u32 = 3;

/// Whether a call is safe to execute more than once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Idempotency {
    /// The call is safe to retry, because it only reads.
    ReadOnly,
    /// The call is safe to retry, because its session and sequence number let the Raft group
    /// discard duplicates.
    Session,
    /// The call is safe to retry, because all its attempts write the same version.
    Stamped,
    /// Like `Stamped`, but the caller accepts that the write takes effect twice. It may therefore get
    /// a new stamp although an attempt with the old one was lost or is still in flight.
    Restampable,
    /// The call is safe to retry, because it is idempotent or the caller declared it so.
    Idempotent,
    /// The call must not be retried if an earlier attempt may have been applied.
    #[default]
    NonIdempotent,
}

/// Which nodes a call tries, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Retry on any node of the cluster until the call times out.
    #[default]
    UntilDeadline,
    /// Try only the configured nodes, once each. If a response was lost and the call is safe to
    /// retry, try each node twice.
    Strict,
}

/// The classification of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureKind {
    /// The attempt had no effect, and a retry would fail too.
    Permanent,
    /// The attempt had no effect, and may succeed on another node or later.
    Transient,
    /// The attempt may have been applied.
    Ambiguous,
    /// The Raft group does not know the session, and did not apply this attempt.
    SessionExpired,
    /// The Raft group rejected the request's sequence number as inconsistent with its session, so
    /// the outcome of the write can no longer be determined.
    SessionInvalid,
    /// No quorum read can return what this attempt has stored, and a retry needs a new stamp.
    StampRejected,
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Fail the call.
    GiveUp,
    /// Retry after a delay, with the same session and sequence number.
    Retry { delay: Duration },
    /// Retry after a delay, in a new session.
    RenewSession { delay: Duration },
}

/// The retry state of one call.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetryState {
    idempotency: Idempotency,
    policy: RetryPolicy,
    attempts: u32,
    /// Number of times that this call has switched to a new session.
    renewals: u32,
    /// Whether any attempt may have been applied.
    may_be_applied: bool,
    /// Whether the keyspace is known to exist. If so, an `unknown_keyspace` error is retried,
    /// because the node may not have learned of the keyspace yet.
    pub(crate) keyspace_exists: bool,
    /// Number of attempts per node.
    pub(crate) attempts_by_node: BTreeMap<Arc<str>, u32>,
    /// The connection error of each unreachable node.
    connect_errors: BTreeMap<Arc<str>, AttemptError>,
    /// The most recent error response from a node. It is kept for the final error message, because
    /// it is more informative than a later connection error.
    node_error: Option<AttemptError>,
}

impl RetryState {
    pub(crate) fn new(idempotency: Idempotency, policy: RetryPolicy) -> RetryState {
        RetryState { idempotency, policy, ..RetryState::default() }
    }

    /// Returns whether an earlier attempt may have changed data.
    pub(crate) fn may_be_applied(&self) -> bool {
        self.may_be_applied && self.idempotency != Idempotency::ReadOnly
    }

    /// Returns the timeout of the next attempt. `nodes` is the number of known nodes.
    ///
    /// An attempt normally gets half of the call's `remaining` time, which leaves time for a retry.
    /// It gets all of the remaining time in two cases:
    ///
    /// * No retry can follow.
    /// * The request carries no timeout (`sends_timeout` is false), so the node applies its own
    ///   timeout.
    pub(crate) fn attempt_timeout(
        &self,
        remaining: Duration,
        sends_timeout: bool,
        nodes: usize,
    ) -> Duration {
        let is_last =
            self.policy == RetryPolicy::Strict && self.attempts_by_node.len() + 1 >= nodes;
        if self.idempotency == Idempotency::NonIdempotent || is_last || !sends_timeout {
            return remaining;
        }
        (remaining / 2).max(MIN_ATTEMPT_TIMEOUT).min(remaining)
    }

    /// Records a failed attempt on `node` and decides what to do next. `nodes` is the number of
    /// known nodes, and `random` is the source of jitter for the backoff.
    pub(crate) fn on_failure(
        &mut self,
        node: &Arc<str>,
        error: &AttemptError,
        nodes: usize,
        random: u64,
    ) -> RetryDecision {
        self.attempts += 1;
        *self.attempts_by_node.entry(node.clone()).or_default() += 1;
        match error.source {
            ErrorSource::Node => self.node_error = Some(error.clone()),
            ErrorSource::NoResponse => {}
            ErrorSource::NoConnection => {
                self.connect_errors.insert(node.clone(), error.clone());
            }
        }
        let delay = self.retry_delay(error, nodes, random);
        let kind = self.classify_failure(error);
        let decision = self.decide_whether_to_retry(kind, delay);
        let nodes_exhausted =
            self.policy == RetryPolicy::Strict && self.has_tried_all_nodes(kind, nodes);
        if nodes_exhausted && matches!(decision, RetryDecision::Retry { .. }) {
            RetryDecision::GiveUp
        } else {
            decision
        }
    }

    /// Records that the call stopped waiting for an attempt on `node`, because a concurrent attempt
    /// finished first. The abandoned attempt may still be applied.
    pub(crate) fn on_abandoned(&mut self, node: &Arc<str>) {
        *self.attempts_by_node.entry(node.clone()).or_default() += 1;
        self.may_be_applied = true;
    }

    /// Records the failure of an attempt on `node` whose concurrent attempt has also failed.
    pub(crate) fn on_concurrent_failure(&mut self, node: &Arc<str>, error: &AttemptError) {
        *self.attempts_by_node.entry(node.clone()).or_default() += 1;
        self.may_be_applied |= self.classify_failure(error) == FailureKind::Ambiguous;
    }

    /// Decides how to continue after a failure of the given kind. Also updates `may_be_applied` and
    /// the count of session renewals.
    fn decide_whether_to_retry(&mut self, kind: FailureKind, delay: Duration) -> RetryDecision {
        match kind {
            FailureKind::Permanent | FailureKind::SessionInvalid | FailureKind::StampRejected => {
                RetryDecision::GiveUp
            }
            FailureKind::Transient => RetryDecision::Retry { delay },
            FailureKind::Ambiguous => {
                self.may_be_applied = true;
                if self.idempotency == Idempotency::NonIdempotent {
                    RetryDecision::GiveUp
                } else {
                    RetryDecision::Retry { delay }
                }
            }
            // A new session cannot deduplicate an attempt made in the expired session. Give up if
            // an earlier attempt may have been applied, or if the limit on new sessions has been
            // reached.
            FailureKind::SessionExpired
                if self.may_be_applied || self.renewals == MAX_SESSION_RENEWALS =>
            {
                RetryDecision::GiveUp
            }
            FailureKind::SessionExpired => {
                self.renewals += 1;
                RetryDecision::RenewSession { delay }
            }
        }
    }

    /// Returns whether every known node has been tried often enough for a strict client to give up.
    /// That normally means once, but twice if the latest attempt may have been applied
    /// (`FailureKind::Ambiguous`).
    fn has_tried_all_nodes(&self, kind: FailureKind, nodes: usize) -> bool {
        let times = if kind == FailureKind::Ambiguous { 2 } else { 1 };
        self.attempts_by_node.len() >= nodes
            && self.attempts_by_node.values().all(|count| *count >= times)
    }

    /// Returns whether the error shows that the client's session has expired or is invalid, so that
    /// later calls cannot use the session either.
    pub(crate) fn is_session_unusable(&self, error: &AttemptError) -> bool {
        matches!(
            self.classify_failure(error),
            FailureKind::SessionExpired | FailureKind::SessionInvalid
        )
    }

    /// Classifies a failed attempt as transient, ambiguous, permanent or a session failure.
    fn classify_failure(&self, error: &AttemptError) -> FailureKind {
        match error.error_code.as_str() {
            SESSION_UNKNOWN => return FailureKind::SessionExpired,
            SESSION_ACKNOWLEDGED | SESSION_REUSED | SESSION_WINDOW_EXCEEDED => {
                return FailureKind::SessionInvalid;
            }
            // The stamp cannot be replaced any more, but a node with another clock may accept it.
            INVALID_STAMP
                if self.may_be_applied && self.idempotency != Idempotency::Restampable =>
            {
                return FailureKind::Transient;
            }
            INVALID_STAMP | SUPERSEDED => return FailureKind::StampRejected,
            TRANSACTION_CONFLICT => return FailureKind::Transient,
            UNKNOWN_KEYSPACE if self.keyspace_exists => return FailureKind::Transient,
            _ => {}
        }
        match (error.source, error.outcome) {
            (ErrorSource::NoConnection, _) => FailureKind::Transient,
            (ErrorSource::NoResponse, _) | (_, Some(Outcome::Unknown)) => FailureKind::Ambiguous,
            _ if error.is_retryable_elsewhere() => FailureKind::Transient,
            // Retry an authentication failure once, because a newly created token may not have been
            // replicated to the first node tried.
            _ if error.code == Code::Unauthenticated && self.attempts == 1 => {
                FailureKind::Transient
            }
            // Every replica was overloaded and rejected the request.
            (_, Some(Outcome::Failed)) if error.error_code == OVERLOADED => FailureKind::Transient,
            // A failed read may succeed on another node.
            (_, Some(Outcome::Failed)) if self.idempotency == Idempotency::ReadOnly => {
                classify_status_code(error.code)
            }
            (_, Some(_)) => FailureKind::Permanent,
            (ErrorSource::Node, None) => classify_status_code(error.code),
        }
    }

    /// Returns the delay before the next attempt.
    ///
    /// An untried node or a newly reported leader is normally tried immediately. Any other node is
    /// tried after a backoff. If a node requests a delay, the client waits even before trying other
    /// nodes, because they are probably under the same load.
    fn retry_delay(&self, error: &AttemptError, nodes: usize, random: u64) -> Duration {
        if let Some(requested) = error.retry_after {
            return backoff_delay(self.attempts, random).max(with_jitter(requested, random));
        }
        let may_skip_backoff =
            error.error_code != OVERLOADED && !self.attempts.is_multiple_of(MAX_IMMEDIATE_ATTEMPTS);
        let has_other_node = error.leader.is_some() || self.attempts_by_node.len() < nodes;
        if may_skip_backoff && has_other_node {
            Duration::ZERO
        } else {
            backoff_delay(self.attempts, random)
        }
    }

    /// Builds the error of the call from its last failed attempt.
    pub(crate) fn into_error(mut self, error: AttemptError) -> ClientError {
        let outcome = self.overall_outcome(&error);
        let error = match (error.source, self.node_error.take()) {
            (ErrorSource::NoConnection, Some(node_error)) => {
                let message =
                    format!("{}; {}", node_error.message, self.unreachable_nodes_message());
                AttemptError { message, ..node_error }
            }
            // A failing read is retried until the deadline, so its last attempt often just times
            // out. Report the earlier error from a node, which is more useful, and append the
            // timeout to its message.
            (ErrorSource::NoResponse, Some(node_error))
                if self.idempotency == Idempotency::ReadOnly
                    && node_error.outcome == Some(Outcome::Failed) =>
            {
                let message =
                    format!("{}; a retry also failed: {}", node_error.message, error.message);
                AttemptError { message, ..node_error }
            }
            _ => error,
        };
        let AttemptError { source, code: status, error_code: code, message, condition, .. } = error;
        let status = StatusCode::from_grpc(status);
        match (condition.map(|details| *details), source) {
            (Some((operation_index, current)), _) => {
                ClientError::ConditionFailed { operation_index, current, message }
            }
            (_, ErrorSource::Node) => ClientError::Rejected { status, code, message, outcome },
            (_, ErrorSource::NoResponse) => {
                ClientError::NoResponse { code: "no_answer", message, outcome }
            }
            (_, ErrorSource::NoConnection) => {
                let message = self.unreachable_nodes_message();
                if self.connect_errors.values().any(|error| error.is_handshake_failure) {
                    ClientError::HandshakeFailed { message, outcome }
                } else {
                    ClientError::NoResponse { code: "unreachable", message, outcome }
                }
            }
        }
    }

    /// Returns an error message that lists each unreachable node with its connection error.
    fn unreachable_nodes_message(&self) -> String {
        let nodes =
            self.connect_errors.iter().map(|(node, error)| format!("{node} ({})", error.message));
        format!("cannot reach {}", nodes.collect::<Vec<_>>().join(", "))
    }

    /// Returns the outcome of the call as a whole, given its last attempt.
    fn overall_outcome(&self, error: &AttemptError) -> Outcome {
        let last = match self.classify_failure(error) {
            FailureKind::Ambiguous | FailureKind::SessionInvalid => Outcome::Unknown,
            FailureKind::SessionExpired | FailureKind::StampRejected => Outcome::Failed,
            FailureKind::Transient => error.outcome.unwrap_or(Outcome::NotAttempted),
            FailureKind::Permanent => error.outcome.unwrap_or(Outcome::Failed),
        };
        match (self.idempotency, last) {
            (Idempotency::ReadOnly, Outcome::Unknown) => Outcome::Failed,
            (Idempotency::ReadOnly, last) => last,
            // The Raft group answers a duplicate write with the stored result of the original. If
            // an earlier attempt had been applied, this attempt would have returned that success. A
            // failed condition therefore proves that no attempt was applied.
            (Idempotency::Session, last) if error.error_code == CONDITION_FAILED => last,
            (_, _) if self.may_be_applied => Outcome::Unknown,
            (_, last) => last,
        }
    }
}

/// Classifies a failure by its gRPC status code alone.
fn classify_status_code(code: Code) -> FailureKind {
    match code {
        Code::Unavailable
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::Internal
        | Code::Unknown => FailureKind::Ambiguous,
        _ => FailureKind::Permanent,
    }
}

/// Returns the exponential backoff after `attempts` failed attempts, shortened by a random amount
/// of up to 50%.
pub(crate) fn backoff_delay(attempts: u32, random: u64) -> Duration {
    BACKOFF.jittered_delay(attempts.saturating_sub(1), random)
}

/// Adds up to 50% of random jitter to the retry delay that a node requested. Without jitter,
/// clients that were rejected at the same time would all retry at the same time.
fn with_jitter(requested: Duration, random: u64) -> Duration {
    let ms = u64::try_from(requested.as_millis()).unwrap_or(u64::MAX);
    Duration::from_millis(ms.saturating_add(random % (ms / 2 + 1)))
}

#[cfg(test)]
mod tests;
