use tonic::{ConnectError, Status};

use super::*;
use crate::error::CurrentValue;

fn node_address(name: &str) -> Arc<str> {
    name.into()
}

/// Returns the error of an attempt that a node rejected with the given status code, error code and
/// outcome.
fn node_error(code: Code, error_code: &str, outcome: Option<Outcome>) -> AttemptError {
    let status = Status::new(code, "node error");
    AttemptError {
        source: ErrorSource::Node,
        error_code: error_code.to_owned(),
        outcome,
        ..AttemptError::from_status(&status)
    }
}

fn no_connection_error() -> AttemptError {
    let refused = ConnectError(Box::new(std::io::Error::other("refused")));
    AttemptError::from_status(&Status::from_error(Box::new(refused)))
}

fn no_leader_error() -> AttemptError {
    node_error(Code::Unavailable, "no_leader", Some(Outcome::NotAttempted))
}

fn session_unknown_error() -> AttemptError {
    node_error(Code::FailedPrecondition, "session_unknown", Some(Outcome::Failed))
}

fn condition_failed_error() -> AttemptError {
    let current = CurrentValue { value: None, collection: None, version: "7".to_owned() };
    let error = node_error(Code::FailedPrecondition, CONDITION_FAILED, Some(Outcome::Failed));
    AttemptError { condition: Some(Box::new((0, Some(current)))), ..error }
}

/// Simulates a call whose first attempt fails with `error`. Returns the name of the retry decision,
/// and the outcome that the call would report if it made no further attempt.
fn simulate_failed_attempt(
    idempotency: Idempotency,
    error: &AttemptError,
) -> (&'static str, Outcome) {
    let mut retry = RetryState::new(idempotency, RetryPolicy::UntilDeadline);
    let next = retry.on_failure(&node_address("a:1"), error, 3, 0);
    (decision_name(next), retry.into_error(error.clone()).outcome())
}

fn decision_name(next: RetryDecision) -> &'static str {
    match next {
        RetryDecision::GiveUp => "give up",
        RetryDecision::Retry { .. } => "again",
        RetryDecision::RenewSession { .. } => "renew",
    }
}

#[test]
fn retry_decision_depends_on_error_and_idempotency() {
    use Idempotency::{Idempotent, NonIdempotent, ReadOnly, Session};
    use Outcome::{Failed, NotAttempted, Unknown};
    let unavailable = node_error(Code::Unavailable, "quorum_unavailable", Some(NotAttempted));
    let timeout = node_error(Code::DeadlineExceeded, "timeout", Some(Unknown));
    let read_failed = node_error(Code::Aborted, "quorum_failed", Some(Failed));
    let busy = node_error(Code::ResourceExhausted, OVERLOADED, Some(Failed));
    let no_trailers = node_error(Code::Unavailable, "", None);
    let invalid = node_error(Code::InvalidArgument, "invalid_argument", Some(NotAttempted));
    let forbidden = node_error(Code::PermissionDenied, "permission_denied", Some(NotAttempted));
    let cases: Vec<(&str, Idempotency, AttemptError, &str, Outcome)> = vec![
        ("not attempted", NonIdempotent, unavailable.clone(), "again", NotAttempted),
        ("not attempted", Session, unavailable.clone(), "again", NotAttempted),
        ("not attempted", ReadOnly, unavailable, "again", NotAttempted),
        ("no connection", NonIdempotent, no_connection_error(), "again", NotAttempted),
        ("timeout", NonIdempotent, timeout.clone(), "give up", Unknown),
        ("timeout", Idempotent, timeout.clone(), "again", Unknown),
        ("timeout", Session, timeout.clone(), "again", Unknown),
        ("timeout", ReadOnly, timeout, "again", Failed),
        ("late", NonIdempotent, AttemptError::timed_out(), "give up", Unknown),
        ("late", Session, AttemptError::timed_out(), "again", Unknown),
        ("late", ReadOnly, AttemptError::timed_out(), "again", Failed),
        ("failed", NonIdempotent, read_failed.clone(), "give up", Failed),
        ("failed", Idempotent, read_failed.clone(), "give up", Failed),
        ("failed", ReadOnly, read_failed, "again", Failed),
        ("all busy", NonIdempotent, busy.clone(), "again", Failed),
        ("all busy", ReadOnly, busy, "again", Failed),
        ("no trailers", NonIdempotent, no_trailers.clone(), "give up", Unknown),
        ("no trailers", Session, no_trailers, "again", Unknown),
        ("invalid", Session, invalid.clone(), "give up", NotAttempted),
        ("invalid", ReadOnly, invalid, "give up", NotAttempted),
        ("forbidden", ReadOnly, forbidden.clone(), "give up", NotAttempted),
        ("forbidden", NonIdempotent, forbidden, "give up", NotAttempted),
        ("condition", Session, condition_failed_error(), "give up", Failed),
        ("session gone", Session, session_unknown_error(), "renew", Failed),
        (
            "superseded sequence number",
            Session,
            node_error(Code::FailedPrecondition, "session_acknowledged", Some(Failed)),
            "give up",
            Unknown,
        ),
        ("not found", ReadOnly, node_error(Code::NotFound, "not_found", None), "give up", Failed),
        ("older node", NonIdempotent, node_error(Code::Unimplemented, "", None), "give up", Failed),
    ];
    for (case, idempotency, error, next, outcome) in cases {
        assert_eq!(
            simulate_failed_attempt(idempotency, &error),
            (next, outcome),
            "{case}, {idempotency:?}"
        );
    }
}

#[test]
fn session_is_not_renewed_after_ambiguous_attempt() {
    let mut retry = RetryState::new(Idempotency::Session, RetryPolicy::UntilDeadline);
    assert_eq!(
        decision_name(retry.on_failure(&node_address("a:1"), &AttemptError::timed_out(), 3, 0)),
        "again"
    );
    assert_eq!(
        decision_name(retry.on_failure(&node_address("b:1"), &session_unknown_error(), 3, 0)),
        "give up"
    );
    assert!(retry.is_session_unusable(&session_unknown_error()));
    let error = retry.into_error(session_unknown_error());
    assert_eq!((error.code(), error.outcome()), ("session_unknown", Outcome::Unknown));
}

#[test]
fn session_renewals_are_limited() {
    let mut retry = RetryState::new(Idempotency::Session, RetryPolicy::UntilDeadline);
    let mut fail =
        || decision_name(retry.on_failure(&node_address("a:1"), &session_unknown_error(), 3, 0));
    assert_eq!([fail(), fail(), fail(), fail()], ["renew", "renew", "renew", "give up"]);
}

#[test]
fn outcome_of_lost_write_stays_unknown_unless_session_resolves_it() {
    let cases = [
        (Idempotency::Session, no_leader_error(), Outcome::Unknown),
        (Idempotency::Session, no_connection_error(), Outcome::Unknown),
        (Idempotency::Session, condition_failed_error(), Outcome::Failed),
        (Idempotency::Idempotent, no_leader_error(), Outcome::Unknown),
        (Idempotency::ReadOnly, no_leader_error(), Outcome::NotAttempted),
    ];
    for (idempotency, last, outcome) in cases {
        let mut retry = RetryState::new(idempotency, RetryPolicy::UntilDeadline);
        retry.on_failure(&node_address("a:1"), &AttemptError::timed_out(), 3, 0);
        retry.on_failure(&node_address("b:1"), &last, 3, 0);
        assert_eq!(retry.into_error(last.clone()).outcome(), outcome, "{idempotency:?} {last:?}");
    }
}

#[test]
fn unknown_keyspace_error_is_retried_if_keyspace_is_known_to_exist() {
    let unknown = node_error(Code::NotFound, UNKNOWN_KEYSPACE, Some(Outcome::NotAttempted));
    for (exists, next) in [(true, "again"), (false, "give up")] {
        let mut retry = RetryState::new(Idempotency::NonIdempotent, RetryPolicy::UntilDeadline);
        retry.keyspace_exists = exists;
        assert_eq!(decision_name(retry.on_failure(&node_address("a:1"), &unknown, 3, 0)), next);
    }
}

#[test]
fn retry_is_immediate_on_untried_node_and_delayed_on_same_node() {
    let delay_ms = |retry: &mut RetryState, address: &str, error: &AttemptError| match retry
        .on_failure(&node_address(address), error, 2, 0)
    {
        RetryDecision::Retry { delay } => delay.as_millis(),
        other => panic!("{other:?}"),
    };
    let mut retry = RetryState::new(Idempotency::NonIdempotent, RetryPolicy::UntilDeadline);
    assert_eq!(delay_ms(&mut retry, "a:1", &no_leader_error()), 0, "b has not been tried yet");
    assert_eq!(delay_ms(&mut retry, "b:1", &no_leader_error()), 10);
    let with_leader = AttemptError { leader: Some("a:1".to_owned()), ..no_leader_error() };
    assert_eq!(delay_ms(&mut retry, "b:1", &with_leader), 0, "the leader is tried immediately");
    assert_eq!(delay_ms(&mut retry, "a:1", &with_leader), 40, "immediate retries are limited");
    let overloaded = node_error(Code::ResourceExhausted, "overloaded", Some(Outcome::NotAttempted));
    assert_eq!(
        delay_ms(
            &mut RetryState::new(Idempotency::NonIdempotent, RetryPolicy::UntilDeadline),
            "a:1",
            &overloaded
        ),
        5
    );
}

#[test]
fn requested_retry_delay_applies_even_to_untried_nodes() {
    let overloaded_for = |ms| {
        let retry_after = Some(Duration::from_millis(ms));
        let error = node_error(Code::ResourceExhausted, OVERLOADED, Some(Outcome::NotAttempted));
        AttemptError { retry_after, ..error }
    };
    let delay_ms = |error: &AttemptError, random| {
        let mut retry = RetryState::new(Idempotency::NonIdempotent, RetryPolicy::UntilDeadline);
        match retry.on_failure(&node_address("a:1"), error, 3, random) {
            RetryDecision::Retry { delay } => delay.as_millis(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((delay_ms(&overloaded_for(70), 0), delay_ms(&overloaded_for(70), 35)), (70, 105));
    assert_eq!(delay_ms(&overloaded_for(1), 0), 5, "never below the normal backoff");
}

#[test]
fn backoff_is_exponential_capped_and_jittered() {
    // A random value of 0 selects the shortest delay, which is half of the full one.
    let cases = [(1, 0, 5), (2, 0, 10), (6, 0, 160), (7, 0, 250), (99, 0, 250), (1, 5000, 10)];
    for (attempts, random, ms) in cases {
        assert_eq!(backoff_delay(attempts, random), Duration::from_millis(ms), "{attempts}");
    }
    let all: Vec<u128> = (0..1000).map(|step| backoff_delay(7, step * 1000).as_millis()).collect();
    assert_eq!((all.iter().min(), all.iter().max()), (Some(&250), Some(&500)));
}

#[test]
fn attempt_timeout_leaves_time_for_retry_if_call_is_retryable() {
    use Idempotency::{NonIdempotent, ReadOnly, Session};
    use RetryPolicy::{Strict, UntilDeadline};
    let cases = [
        (Session, UntilDeadline, 1, true, 5000, 2500),
        (ReadOnly, UntilDeadline, 1, true, 1500, 1000),
        (ReadOnly, UntilDeadline, 1, true, 300, 300),
        (NonIdempotent, UntilDeadline, 1, true, 5000, 5000),
        (Session, Strict, 1, true, 5000, 5000),
        (Session, Strict, 2, true, 5000, 2500),
        (Session, Strict, 2, false, 5000, 5000),
    ];
    for (idempotency, policy, nodes, sends_timeout, ms, expected) in cases {
        let remaining = Duration::from_millis(ms);
        let found =
            RetryState::new(idempotency, policy).attempt_timeout(remaining, sends_timeout, nodes);
        assert_eq!(
            found,
            Duration::from_millis(expected),
            "{idempotency:?} {policy:?} {nodes} {sends_timeout}"
        );
    }
}

#[test]
fn strict_policy_tries_each_node_once_or_twice_if_response_is_lost() {
    let decisions = |idempotency, error: &AttemptError, address: &[&str]| {
        let mut retry = RetryState::new(idempotency, RetryPolicy::Strict);
        let names = address
            .iter()
            .map(|address| decision_name(retry.on_failure(&node_address(address), error, 2, 0)));
        names.collect::<Vec<_>>().join(", ")
    };
    let once = Idempotency::NonIdempotent;
    let session = Idempotency::Session;
    assert_eq!(decisions(once, &no_leader_error(), &["a:1", "b:1"]), "again, give up");
    assert_eq!(decisions(once, &no_connection_error(), &["a:1", "b:1"]), "again, give up");
    assert_eq!(decisions(once, &AttemptError::timed_out(), &["a:1"]), "give up");
    let twice = ["a:1", "b:1", "a:1", "b:1"];
    assert_eq!(
        decisions(session, &AttemptError::timed_out(), &twice),
        "again, again, again, give up"
    );
    assert_eq!(decisions(session, &session_unknown_error(), &["a:1", "b:1"]), "renew, renew");
}

#[test]
fn error_lists_unreachable_nodes() {
    let mut retry = RetryState::new(Idempotency::NonIdempotent, RetryPolicy::UntilDeadline);
    retry.on_failure(&node_address("b:1"), &no_connection_error(), 2, 0);
    retry.on_failure(&node_address("a:1"), &no_connection_error(), 2, 0);
    let error = retry.into_error(no_connection_error());
    assert_eq!(error.code(), "unreachable");
    assert_eq!(error.to_string(), "cannot reach a:1 (refused), b:1 (refused)");
}

#[test]
fn connect_error_does_not_hide_node_error() {
    let mut retry = RetryState::new(Idempotency::NonIdempotent, RetryPolicy::Strict);
    retry.on_failure(&node_address("a:1"), &no_leader_error(), 2, 0);
    retry.on_failure(&node_address("b:1"), &no_connection_error(), 2, 0);
    let error = retry.into_error(no_connection_error());
    assert_eq!((error.code(), error.outcome()), ("no_leader", Outcome::NotAttempted));
    assert_eq!(error.to_string(), "node error; cannot reach b:1 (refused)");
}

#[test]
fn timeout_of_last_attempt_does_not_hide_earlier_read_error() {
    let mut retry = RetryState::new(Idempotency::ReadOnly, RetryPolicy::UntilDeadline);
    let failed = node_error(Code::Aborted, "context_not_reached", Some(Outcome::Failed));
    retry.on_failure(&node_address("a:1"), &failed, 2, 0);
    retry.on_failure(&node_address("b:1"), &AttemptError::timed_out(), 2, 0);
    let error = retry.into_error(AttemptError::timed_out());
    assert_eq!((error.code(), error.outcome()), ("context_not_reached", Outcome::Failed));
}
