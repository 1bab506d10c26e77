//! Maps the node's errors to the prefixes that Redis clients know.

use coterie_core::cluster::access::AccessError;
use coterie_core::kv::error::{INVALID_ARGUMENT, KeyspaceFeature};
use coterie_core::kv::{Outcome, RequestError};
use coterie_core::shard::ValueError;
use coterie_redis_engine::command::CommandError;
use coterie_redis_engine::reply::{ErrorCause, ErrorEffect, ErrorReply, RespValue};
use coterie_redis_engine::unsupported::subcommand_error;

/// The end of the error message for a write that may have been applied.
const UNKNOWN_OUTCOME: &str = "the outcome is unknown and the command may still take effect";

/// The prefix of errors after which a client should retry on another node.
pub(crate) const LOADING: &str = "LOADING";

/// The prefix of errors after which a client should retry later.
pub(crate) const TRY_AGAIN: &str = "TRYAGAIN";

/// The Coterie error code for a missing permission.
pub(crate) const PERMISSION_DENIED: &str = "permission_denied";

/// Maps Coterie error codes to Redis error prefixes. Errors with any other code use the prefix
/// `ERR`.
const ERROR_PREFIXES: [(&str, &str); 12] = [
    ("unauthenticated", "NOAUTH"),
    (PERMISSION_DENIED, "NOPERM"),
    // `LOADING` is the only prefix that clients of a standalone server treat as a temporary outage.
    // A Celery worker, for example, exits on `CLUSTERDOWN`.
    ("not_serving", LOADING),
    ("quorum_unavailable", LOADING),
    ("no_leader", LOADING),
    ("keyspace_restoring", LOADING),
    ("read_only", "READONLY"),
    ("overloaded", TRY_AGAIN),
    ("rate_limited", TRY_AGAIN),
    ("transaction_conflict", TRY_AGAIN),
    ("disk_full", "OOM"),
    ("quota_exceeded", "OOM"),
];

/// Returns the cause of an error reply. An error without one counts as an invalid command.
pub(crate) fn error_cause(error: &RespValue) -> ErrorCause {
    match error {
        RespValue::Error(ErrorReply { cause: Some(cause), .. }) => **cause,
        _ => ErrorCause { code: INVALID_ARGUMENT, effect: ErrorEffect::None },
    }
}

/// Returns the reply for a command that was rejected with the Coterie error code `code`.
pub(crate) fn rejection_reply(code: &'static str, text: impl Into<String>) -> RespValue {
    RespValue::error_with_cause(text, ErrorCause { code, effect: ErrorEffect::None })
}

/// Returns the reply for a command that has changed some keys, and has also failed with `error`.
pub(crate) fn partial_reply(summary: &str, error: &RespValue) -> RespValue {
    let text = format!("ERR {summary}: {}", error.error_text().unwrap_or_default());
    let cause = ErrorCause { effect: ErrorEffect::Partial, ..error_cause(error) };
    RespValue::error_with_cause(text, cause)
}

/// Returns the reply for a failed request.
pub(crate) fn error_reply(error: RequestError) -> RespValue {
    let effect = match error.outcome() {
        Outcome::Unknown => ErrorEffect::Unknown,
        _ => ErrorEffect::None,
    };
    let cause = ErrorCause { code: error.code(), effect };
    let text = match error {
        RequestError::WrongValue { problem: ValueError::NotAnInteger, .. } => {
            CommandError::NotAnInteger.to_string()
        }
        RequestError::WrongValue { problem: ValueError::Overflow, .. }
        | RequestError::OutOfRange => "ERR increment or decrement would overflow".to_owned(),
        RequestError::WrongValue { .. } => CommandError::WrongType.to_string(),
        RequestError::Denied(AccessError::MissingCredentials) => {
            "NOAUTH Authentication required: send AUTH with a token".to_owned()
        }
        RequestError::SeveralSiblings { siblings } => format!(
            "ERR key has {siblings} siblings, which the Redis protocol cannot return; read them \
             through gRPC, HTTP or `coterie get`, or delete the key"
        ),
        RequestError::NotAvailable {
            feature:
                KeyspaceFeature::StrongOnly(_)
                | KeyspaceFeature::Increment
                | KeyspaceFeature::UpdateSet
                | KeyspaceFeature::UpdateFields
                | KeyspaceFeature::GetFields,
            ..
        } => format!("ERR {error}, or select a database that --redis-databases does not map"),
        // The command may have taken effect, so use the generic `ERR` prefix. A prefix such as
        // `TRYAGAIN` would make the client retry automatically.
        _ if error.outcome() == Outcome::Unknown => format!("ERR {error}; {UNKNOWN_OUTCOME}"),
        _ => format!("{} {error}", error_prefix(&error)),
    };
    RespValue::error_with_cause(text, cause)
}

/// Returns the reply for a failed request that changes nothing. Such a request is safe to retry even
/// if its outcome is unknown.
pub(crate) fn read_error_reply(error: RequestError) -> RespValue {
    match error.outcome() {
        Outcome::Unknown => rejection_reply(error.code(), format!("TRYAGAIN {error}")),
        _ => error_reply(error),
    }
}

/// Returns whether a request had no effect, and may succeed if this node sends it again.
pub(crate) fn is_transient(error: &RequestError) -> bool {
    error.outcome() != Outcome::Unknown
        && !matches!(error, RequestError::NotServing { .. })
        && matches!(error_prefix(error), LOADING | TRY_AGAIN)
}

fn error_prefix(error: &RequestError) -> &'static str {
    let entry = ERROR_PREFIXES.iter().find(|(code, _)| *code == error.code());
    entry.map_or("ERR", |(_, prefix)| prefix)
}

/// Returns the error for an unknown or unsupported subcommand.
pub(crate) fn unknown_subcommand(command: &str, name: &str) -> RespValue {
    subcommand_error(command, name).into()
}

/// Combines the replies to the parts of a multi-key command, which were executed independently.
/// Counts are added up.
///
/// The error of one part may state that nothing was written, so it is returned as it is only if that
/// holds for the other parts too. `applied_keys` is the number of keys in the parts that succeeded.
pub(crate) fn combine_parts(
    replies: Vec<RespValue>,
    applied_keys: usize,
    total_keys: usize,
) -> RespValue {
    let errors = || replies.iter().filter(|reply| reply.error_text().is_some());
    let unknown = errors().find(|error| error_cause(error).effect == ErrorEffect::Unknown);
    match unknown.or_else(|| errors().next()) {
        Some(error) if applied_keys == 0 => error.clone(),
        Some(error) => {
            let summary = format!(
                "the command was applied to {applied_keys} of its {total_keys} keys; another key \
                 failed with"
            );
            partial_reply(&summary, error)
        }
        None => {
            let add = |sum, reply| match (sum, reply) {
                (RespValue::Integer(sum), RespValue::Integer(count)) => {
                    RespValue::Integer(sum + count)
                }
                (first, _) => first,
            };
            replies.into_iter().reduce(add).unwrap_or_default()
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::kv::ErrorKind;

    use super::*;

    const NO_EFFECT: &str = "LOADING no leader";

    fn no_leader() -> RequestError {
        RequestError::NoLeader { group: "redis-0/0".to_owned(), reason: "an election".to_owned() }
    }

    #[test]
    fn missing_leader_is_transient_but_a_stopping_node_is_not() {
        assert!(is_transient(&no_leader()));
        assert!(!is_transient(&RequestError::not_serving("the node is shutting down")));
    }

    #[test]
    fn error_replies_start_with_redis_error_codes() {
        for (code, _) in ERROR_PREFIXES {
            assert!(ErrorKind::ALL.iter().any(|kind| kind.code == code), "{code}");
        }
        let unknown = RequestError::Unfinished { reason: "interrupted".to_owned() };
        let cases = [
            (RequestError::not_serving("starting"), "LOADING "),
            (no_leader(), "LOADING "),
            (RequestError::Denied(AccessError::MissingCredentials), "NOAUTH "),
            (RequestError::OutOfRange, "ERR increment"),
            (RequestError::invalid_field("key", "is empty"), "ERR key"),
            (unknown, "ERR interrupted; the outcome is unknown"),
        ];
        for (error, start) in cases {
            let reply = error_reply(error);
            assert!(reply.error_text().is_some_and(|text| text.starts_with(start)), "{reply:?}");
        }
    }

    #[test]
    fn error_code_is_recovered_from_the_reply() {
        for error in [
            RequestError::TooLarge { limit: "--max-key-size", max: 1, got: 2 },
            RequestError::Overloaded { limit: "--max-pending-bytes", max: 1 },
            RequestError::invalid_field("key", "is empty"),
            RequestError::not_serving("starting"),
            no_leader(),
        ] {
            assert_eq!(error_cause(&error_reply(error.clone())).code, error.code());
        }
    }

    #[test]
    fn partly_applied_write_is_not_reported_as_having_no_effect() {
        let replies = vec![RespValue::error(NO_EFFECT), RespValue::Integer(1)];
        let expected = "ERR the command was applied to 1 of its 2 keys; another key failed with: \
                        LOADING no leader";
        assert_eq!(combine_parts(replies, 1, 2).error_text(), Some(expected));
    }

    #[test]
    fn unknown_outcome_takes_precedence_over_other_errors() {
        let unknown = error_reply(RequestError::Unfinished { reason: "timed out".to_owned() });
        let imitation = RespValue::error(format!("ERR no such key: {UNKNOWN_OUTCOME}"));
        let replies = vec![RespValue::error(NO_EFFECT), imitation, unknown.clone()];
        assert_eq!(combine_parts(replies, 0, 2), unknown);
    }
}
