//! How a command fails: one line for people, one exit code for programs.

use std::fmt::Display;

use tonic::Code;

use crate::client::{ClientError, Outcome};
use crate::protocol::kv::ErrorKind;
pub(crate) use crate::protocol::kv::Exit;

/// The part of `--help` about exit codes.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  failed: no effect, or not a matter of a single request
  2  usage: an argument, a setting, a key or a value cannot be used
  3  the key has no value
  4  unavailable: nothing was changed, so it is safe to try again
  5  outcome unknown: the write may or may not have been applied
  6  the key is not as the condition expects, or others hold the lock: nothing was changed
  7  not allowed: the user is not known, or has no right to it
  8  the lock was lost while its command ran";

/// The end of a command, or of a part of it.
pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// Why a command did not do what it was asked to.
#[derive(Debug, thiserror::Error)]
#[error("{message}{advice}")]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    advice: &'static str,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        // Some libraries' messages have several lines; ours are one, for logs and for grep.
        let message: String = message.into();
        let lines: Vec<&str> = message.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
        Failure { exit, message: lines.join("; "), advice: "" }
    }

    /// A change that was decided was not followed to its end.
    pub(crate) fn once_decided(self, epoch: u64) -> Self {
        let message = format!(
            "the change was decided (epoch {epoch}) and goes on: {self}; follow it with coterie \
             cluster transfers --watch"
        );
        Failure::new(Exit::Unknown, message)
    }

    /// A failure that is not about one request.
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Failure::new(Exit::Failed, message)
    }

    /// Something that this machine refuses, for the reason that is given later.
    pub(crate) fn cannot<E: Display>(what: impl Display) -> impl FnOnce(E) -> Failure {
        move |reason| Failure::failed(format!("cannot {what}: {reason}"))
    }

    /// A failure with an excerpt below its line, such as the end of a log.
    pub(crate) fn with_excerpt(message: impl Into<String>, excerpt: &[&str]) -> Self {
        let line = Failure::failed(message);
        Failure { message: format!("{line}:\n{}", excerpt.join("\n")), ..line }
    }

    /// Something in the command line or configuration cannot be used.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Failure::new(Exit::Usage, message)
    }

    pub(crate) fn of_client(error: ClientError, effect: Effect) -> Self {
        let exit = exit_of(&error, effect);
        let advice = match error.code() {
            "unreachable" => "; start a node with `coterie serve` or name others with --node",
            _ => advice(exit, effect),
        };
        Failure { advice, ..Failure::new(exit, error.to_string()) }
    }
}

/// Whether a request changes something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Reads,
    /// It writes a key.
    Writes,
    /// It changes something about the cluster.
    Operates,
}

/// By the kind of error that a stable word names, or else by the answer's code; and by what is
/// known of the request's effect.
fn exit_of(error: &ClientError, effect: Effect) -> Exit {
    let status = match error {
        ClientError::Refused { status, .. } => *status,
        _ => Code::Unknown,
    };
    let exit = match (ErrorKind::ALL.iter().find(|kind| kind.code == error.code()), status) {
        (Some(kind), _) => kind.exit,
        // To ask again would not help.
        _ if error.code() == "watch_lost" => Some(Exit::Failed),
        (_, Code::NotFound) => Some(Exit::NotFound),
        (_, Code::FailedPrecondition) => Some(Exit::Failed),
        (_, Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented) => Some(Exit::Usage),
        _ => None,
    };
    exit.unwrap_or(match (status, error.outcome()) {
        (_, Outcome::NotAttempted) => Exit::Unavailable,
        // A read has changed nothing, however it ended.
        (_, Outcome::Unknown) | (Code::DeadlineExceeded | Code::Unknown, _)
            if effect == Effect::Reads =>
        {
            Exit::Unavailable
        }
        (_, Outcome::Unknown) => Exit::Unknown,
        _ => Exit::Failed,
    })
}

fn advice(exit: Exit, effect: Effect) -> &'static str {
    match exit {
        Exit::Unknown if effect == Effect::Operates => {
            "; it may or may not have been done: look before you ask again"
        }
        Exit::Unknown => "; it may or may not have been applied: read the key to see",
        Exit::Unavailable if effect == Effect::Reads => "; it is safe to try again",
        Exit::Unavailable => "; nothing was changed: it is safe to try again",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;
    use tonic::metadata::MetadataMap;

    use super::*;
    use crate::client;
    use crate::codec::{CODE_TRAILER, OUTCOME_TRAILER};

    /// The failure of a request whose only attempt ended so.
    fn failure(status: &Status, effect: Effect) -> Failure {
        let reads = effect == Effect::Reads;
        let repeated = if reads { client::Effect::Read } else { client::Effect::Once };
        Failure::of_client(ClientError::of(status, repeated), effect)
    }

    fn status(code: Code, outcome: Option<&'static str>) -> Status {
        let mut trailers = MetadataMap::new();
        if let Some(outcome) = outcome {
            trailers.insert(OUTCOME_TRAILER, outcome.parse().expect("ascii"));
        }
        Status::with_metadata(code, "message", trailers)
    }

    #[test]
    fn every_answer_has_its_exit_code() {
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
            let found = failure(&status(code, outcome), Effect::Writes).exit as u8;
            assert_eq!(found, exit, "{code:?} {outcome:?}");
        }
    }

    #[test]
    fn the_words_of_strong_keyspaces_have_their_exit_codes() {
        let cases = [
            ("condition_failed", Code::FailedPrecondition, 6),
            ("unknown_keyspace", Code::NotFound, 2),
            ("not_available", Code::FailedPrecondition, 2),
            ("rejected", Code::FailedPrecondition, 1),
            ("not_found", Code::NotFound, 3),
        ];
        for (word, code, exit) in cases {
            let mut status = status(code, Some("not-attempted"));
            status.metadata_mut().insert(CODE_TRAILER, word.parse().expect("ascii"));
            assert_eq!(failure(&status, Effect::Operates).exit as u8, exit, "{word}");
        }
    }

    #[test]
    fn what_the_client_tells_has_the_same_exit_codes() {
        let refused = |status, code: &str, outcome| {
            let code = code.to_owned();
            let message = "message".to_owned();
            ClientError::Refused { status, code, message, outcome }
        };
        let no_answer = |code, outcome| {
            let message = "message".to_owned();
            ClientError::NoAnswer { code, message, outcome }
        };
        use Outcome::{Failed, NotAttempted, Unknown};
        let cases = [
            (refused(Code::Unavailable, "no_leader", NotAttempted), Effect::Writes, 4),
            (refused(Code::DeadlineExceeded, "timeout", Unknown), Effect::Writes, 5),
            (refused(Code::DeadlineExceeded, "timeout", Failed), Effect::Reads, 4),
            (refused(Code::Aborted, "quorum_failed", Failed), Effect::Reads, 1),
            (refused(Code::NotFound, "unknown_keyspace", NotAttempted), Effect::Reads, 2),
            (refused(Code::OutOfRange, "too_large", NotAttempted), Effect::Writes, 2),
            (no_answer("unreachable", NotAttempted), Effect::Writes, 4),
            (no_answer("no_answer", Unknown), Effect::Writes, 5),
            (no_answer("no_answer", Failed), Effect::Reads, 4),
            (ClientError::invalid("key", "is empty"), Effect::Writes, 2),
        ];
        for (error, effect, exit) in cases {
            let failure = Failure::of_client(error.clone(), effect);
            assert_eq!(failure.exit as u8, exit, "{error:?} {effect:?}");
        }
        let failure = Failure::of_client(no_answer("unreachable", NotAttempted), Effect::Writes);
        assert!(failure.to_string().ends_with("--node"), "{failure}");
    }

    #[test]
    fn a_lost_connection_leaves_a_write_unknown_and_a_read_safe_to_repeat() {
        let lost = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        assert_eq!(failure(&lost, Effect::Writes).exit, Exit::Unknown);
        assert_eq!(failure(&lost, Effect::Reads).exit, Exit::Unavailable);
        let text = failure(&lost, Effect::Writes).to_string();
        assert!(text.starts_with("connection reset; it may"), "{text}");
    }

    #[test]
    fn a_read_that_timed_out_is_safe_to_repeat() {
        let late = status(Code::DeadlineExceeded, Some("unknown"));
        assert_eq!(failure(&late, Effect::Reads).exit, Exit::Unavailable);
    }

    #[test]
    fn a_status_without_a_message_is_told_by_its_code() {
        let failure = failure(&Status::unimplemented(""), Effect::Reads);
        assert_eq!(failure.to_string(), Code::Unimplemented.description());
    }

    #[test]
    fn nobody_is_told_that_nothing_was_changed_once_a_change_is_decided() {
        let gone = status(Code::Unavailable, Some("not-attempted"));
        let failure = failure(&gone, Effect::Reads).once_decided(7);
        assert_eq!(failure.exit, Exit::Unknown);
        let text = failure.to_string();
        assert!(text.contains("was decided (epoch 7)") && !text.contains("nothing was"), "{text}");
    }

    #[test]
    fn a_failure_is_one_line() {
        assert_eq!(Failure::failed("a\n  b\n\nc").to_string(), "a; b; c");
    }
}
