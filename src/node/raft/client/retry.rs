//! The retry loop for all requests to Raft groups.
//!
//! An attempt that gets no response may still take effect. From then on the request is *in doubt*,
//! and the failure of a later attempt no longer proves that the request had no effect.
//! [`RetryState::run`] is the only place that applies this rule. A [`RetriedRequest`] only makes
//! single attempts, and its errors describe only the attempt that failed.
//!
//! The loop runs at two levels. [`RetryState::send`] uses it to deliver one message to the group's
//! leader. A write, a transaction or a call to a procedure uses it to send further messages, for
//! example after a conflict.
//!
//! A stale read goes to the nearest replica, and to the leader only if that replica cannot show
//! that it is fresh enough.

use std::time::Duration;

use coterie_core::kv::{Outcome, RequestError};
use coterie_core::message::GroupResponse;
use coterie_core::shard::WriteRejection;
use coterie_core::types::{GroupId, Moment};
use coterie_primitives::backoff::BackoffPolicy;
use futures_util::future::BoxFuture;

use crate::raft::client::{GroupClient, LeaderSearch, RequestBuilder};
use crate::raft::gateway::RaftGateway;

/// The backoff before a retry after a conflict. It paces the retries when there is no lock to wait
/// for, for example during a backup.
const CONFLICT_BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(2), Duration::from_millis(100));

/// The number of retries that follow their wait in the lock queue without a backoff. While a request
/// at the head of the queue backs off, its keys are idle, and all younger requests wait for it.
const PROMPT_RETRIES: u32 = 4;

/// Returns the backoff of a request that has had `earlier_conflicts` before this one.
fn conflict_backoff(earlier_conflicts: u32, random: u64) -> Duration {
    let doublings = earlier_conflicts.checked_sub(PROMPT_RETRIES);
    doublings.map_or(Duration::ZERO, |it| CONFLICT_BACKOFF.jittered_delay(it, random))
}

/// A request that may need several attempts.
pub(crate) trait RetriedRequest {
    /// The result of the request. It must be valid for all attempts, including attempts with an
    /// unknown outcome.
    type Output;

    /// Makes one attempt. Returning an error ends the request.
    ///
    /// A message that may change the group's state must be sent with [`RetryState::send`], so that
    /// an unknown outcome is recorded.
    fn attempt(
        &mut self,
        retries: &mut RetryState<'_>,
    ) -> impl Future<Output = AttemptResult<Self::Output>> + Send;

    /// Reserves the request's keys after a conflict, and waits until they are available.
    ///
    /// The wait ends at `until` at the latest. Returns `None` if the request has no keys.
    fn wait_for_locks(&mut self, _until: Moment) -> Option<BoxFuture<'_, ()>> {
        None
    }
}

pub(crate) type AttemptResult<T> = Result<Attempt<T>, RequestError>;

/// The next step after an attempt that did not fail.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Attempt<T> {
    Done(T),
    /// Retry immediately. The request must limit how often it returns this.
    Retry,
    /// A transaction has locked one of the keys. Wait for the lock and retry, if there is time.
    Conflict,
}

/// Decides how a request continues after a shard has applied or rejected its command.
///
/// A command that is in doubt is resent only if the shard detects duplicates. A session caches
/// every rejection except a conflict, a restriction, a rejection of the session itself, and results
/// that exceed their allowance, which the caller handles. A cached rejection is the result of all
/// attempts.
pub(crate) fn classify_write<T>(
    gateway: &RaftGateway,
    group: GroupId,
    result: Result<T, WriteRejection>,
) -> AttemptResult<Result<T, WriteRejection>> {
    match result {
        Err(WriteRejection::Restricted(level)) => Err(gateway.restriction_error(group, level)),
        Err(WriteRejection::Conflict) => Ok(Attempt::Conflict),
        Err(WriteRejection::Session(error)) => Err(RequestError::Session(error)),
        result => Ok(Attempt::Done(result)),
    }
}

/// The state that the attempts of one request share.
pub(crate) struct RetryState<'a> {
    pub(crate) client: &'a GroupClient,
    pub(crate) group: GroupId,
    pub(crate) deadline: Moment,
    /// Whether to allow for the request's transmission time before abandoning a silent node.
    pub(crate) waits_for_slow_link: bool,
    started: Moment,
    is_in_doubt: bool,
    conflicts: u32,
    /// The latest time at which a retry after a conflict may start.
    conflict_deadline: Option<Moment>,
}

impl<'a> RetryState<'a> {
    pub(crate) fn new(client: &'a GroupClient, group: GroupId, deadline: Moment) -> Self {
        RetryState {
            client,
            group,
            deadline,
            waits_for_slow_link: false,
            started: client.env.now(),
            is_in_doubt: false,
            conflicts: 0,
            conflict_deadline: None,
        }
    }

    /// Attempts `request` until it is done or fails.
    ///
    /// # Errors
    /// Returns the error of the last attempt, or [`RequestError::Conflict`] if there is no time for
    /// another one. If the request is in doubt, the error's outcome is always unknown.
    pub(crate) async fn run<R: RetriedRequest>(
        &mut self,
        request: &mut R,
    ) -> Result<R::Output, RequestError> {
        loop {
            match request.attempt(self).await {
                Ok(Attempt::Done(output)) => return Ok(output),
                Ok(Attempt::Retry) => continue,
                Ok(Attempt::Conflict) => {}
                Err(error) => return Err(self.final_error(error)),
            }
            let Some(retry_at) = self.schedule_retry_after_conflict() else {
                return Err(self.final_error(RequestError::Conflict));
            };
            if let Some(wait) = request.wait_for_locks(self.limit_conflict_retries()) {
                wait.await;
            }
            // Even a timer that has expired can wait for the next tick of the runtime.
            if self.client.env.now() < retry_at {
                self.client.env.sleep_until(retry_at).await;
            }
        }
    }

    /// Sends a message to the group's leader, retrying until the deadline. An `idempotent` message
    /// is resent even if an earlier attempt may have started executing.
    ///
    /// # Errors
    /// Returns [`RequestError::OutcomeUnknown`] if an attempt timed out or the connection to its
    /// target was lost. The message may then have taken effect, or may still do so. Returns
    /// [`RequestError::Unfinished`] if the leader had no memory for the values in its reply. After
    /// any other error, this message was not executed, although an earlier one may have been.
    pub(crate) async fn send(
        &mut self,
        request: RequestBuilder<'_>,
        idempotent: bool,
    ) -> Result<GroupResponse, RequestError> {
        // Clear the flag while sending, so that the error describes only this message.
        let was_in_doubt = std::mem::take(&mut self.is_in_doubt);
        let mut search = LeaderSearch::new(self.client, self.group, request, idempotent);
        let result = self.run(&mut search).await;
        self.is_in_doubt |= was_in_doubt;
        result
    }

    /// Returns whether an attempt that got no response may have taken effect, or may still do so.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    pub(crate) fn record_unknown_outcome(&mut self) {
        self.is_in_doubt = true;
    }

    /// Returns the error for a response that is missing or cannot be interpreted.
    pub(crate) fn unknown_outcome_error(&self) -> RequestError {
        let group = self.client.gateway.group_name(self.group);
        RequestError::OutcomeUnknown { group, waited_ms: self.waited_ms() }
    }

    /// Limits the retries after conflicts to the first half of the remaining time, because an
    /// attempt that is interrupted by the deadline has an unknown outcome. Returns the limit.
    ///
    /// Only the first call sets the limit. The loop calls this method at each conflict.
    pub(crate) fn limit_conflict_retries(&mut self) -> Moment {
        let now = self.client.env.now();
        *self.conflict_deadline.get_or_insert(now + self.deadline.since(now) / 2)
    }

    /// Counts a conflict and returns the time of the next attempt, or `None` if that time is too
    /// late.
    fn schedule_retry_after_conflict(&mut self) -> Option<Moment> {
        let limit = self.limit_conflict_retries();
        let env = &self.client.env;
        self.client.metrics.transaction_conflicts.inc();
        let retry_at = env.now() + conflict_backoff(self.conflicts, env.random());
        self.conflicts += 1;
        (retry_at <= limit).then_some(retry_at)
    }

    /// Converts the error of the last attempt to the error of the whole request.
    fn final_error(&self, error: RequestError) -> RequestError {
        if !self.is_in_doubt {
            return error;
        }
        error_while_in_doubt(error, self.client.gateway.group_name(self.group), self.waited_ms())
    }

    fn waited_ms(&self) -> u64 {
        self.client.env.now().since(self.started).as_millis() as u64
    }
}

/// Returns the error of a request that is in doubt and whose last attempt failed with `error`.
fn error_while_in_doubt(error: RequestError, group: String, waited_ms: u64) -> RequestError {
    // An error that already has an unknown outcome is kept, because it may name the cause.
    if error.outcome() == Outcome::Unknown {
        return error;
    }
    tracing::debug!(%group, %error, "a retry failed after an attempt that got no response");
    RequestError::OutcomeUnknown { group, waited_ms }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::lifecycle::Access;
    use coterie_core::shard::SessionError;

    use super::*;

    fn classify_write<T>(
        result: Result<T, WriteRejection>,
    ) -> AttemptResult<Result<T, WriteRejection>> {
        super::classify_write(&RaftGateway::new(None, 1), GroupId::for_test(0), result)
    }

    #[test]
    fn only_repeated_conflicts_back_off() {
        assert_eq!(conflict_backoff(PROMPT_RETRIES - 1, 7), Duration::ZERO);
        assert!(conflict_backoff(PROMPT_RETRIES, 7) >= Duration::from_millis(1));
    }

    /// The delayed attempt can still be applied once the keyspace is writable again.
    #[test]
    fn restriction_after_retry_has_unknown_outcome() {
        for (level, code) in
            [(Access::ReadOnly, "read_only"), (Access::Sealed, "keyspace_restoring")]
        {
            let error = classify_write::<()>(Err(WriteRejection::Restricted(level))).unwrap_err();
            assert_eq!(error.code(), code);
            assert_eq!(code_and_outcome_while_in_doubt(error), ("timeout", Outcome::Unknown));
        }
    }

    fn code_and_outcome_while_in_doubt(error: RequestError) -> (&'static str, Outcome) {
        let error = error_while_in_doubt(error, "orders/3".to_owned(), 5);
        (error.code(), error.outcome())
    }

    /// If an earlier attempt of a write may have been applied, a session rejection must be reported
    /// as an unknown outcome. If it were reported as a definite failure, the client would open a
    /// new session and resend the write. The write could then be applied twice.
    #[test]
    fn session_error_after_retry_has_unknown_outcome() {
        let session = SessionError::Unknown { sequence: 3, usable_start_ms: 7 };
        let error = classify_write::<()>(Err(WriteRejection::Session(session))).unwrap_err();
        assert_eq!(error.outcome(), Outcome::Failed);
        assert_eq!(code_and_outcome_while_in_doubt(error), ("timeout", Outcome::Unknown));
    }

    #[test]
    fn only_results_that_the_session_caches_end_a_write() {
        assert_eq!(classify_write(Ok(7)), Ok(Attempt::Done(Ok(7))));
        let failed =
            || Err::<(), _>(WriteRejection::ConditionFailed { op_index: 0, current: None });
        assert_eq!(classify_write(failed()), Ok(Attempt::Done(failed())));
        assert_eq!(classify_write::<()>(Err(WriteRejection::Conflict)), Ok(Attempt::Conflict));
    }

    #[test]
    fn request_in_doubt_never_reports_that_it_had_no_effect() {
        let errors = [
            RequestError::Conflict,
            RequestError::NoLeader { group: String::new(), reason: String::new() },
            RequestError::GroupOverloaded {
                group: String::new(),
                max_uncommitted_bytes: 1,
                max_queued_requests: 1,
            },
            RequestError::ShardDiskFull { shard: String::new() },
            RequestError::QuotaExceeded { keyspace: String::new() },
            RequestError::Rejected { reason: String::new() },
            RequestError::UnknownKeyspace { name: String::new() },
        ];
        for error in errors {
            assert_ne!(error.outcome(), Outcome::Unknown, "{error}");
            assert_eq!(code_and_outcome_while_in_doubt(error), ("timeout", Outcome::Unknown));
        }
    }

    #[test]
    fn error_with_unknown_outcome_keeps_its_cause() {
        let error = RequestError::Unfinished { reason: "the response was dropped".to_owned() };
        assert_eq!(error_while_in_doubt(error.clone(), String::new(), 5), error);
    }
}
