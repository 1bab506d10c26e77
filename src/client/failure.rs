//! Why a call did not do what it was asked to, and what each failed attempt tells: the node's
//! words, or how the way to it was lost.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use tonic::{Code, ConnectError, Status};

use crate::codec::{CODE_TRAILER, LEADER, OUTCOME_TRAILER, RETRY_AFTER_TRAILER};
use crate::proto::v1;
use crate::protocol::kv::error::CONDITION_FAILED;
pub use crate::protocol::quorum::Outcome;

pub(crate) type Result<T, E = ClientError> = std::result::Result<T, E>;

/// Why a call failed. [`ClientError::outcome`] says what is known of its effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The call cannot be made like this; nothing was sent.
    #[error("{field}: {problem}")]
    Invalid {
        /// The argument at fault.
        field: &'static str,
        /// The problem with it, and what would be right.
        problem: String,
    },
    /// A key was not as the write expected; nothing was changed.
    #[error("{message}")]
    ConditionFailed {
        /// The step of the transaction, from 0; 0 of a single write.
        step: u32,
        /// The state of the key; `None` when it has no value.
        current: Option<Current>,
        /// The node's message.
        message: String,
    },
    /// A node answered that it did not, or does not know whether it did.
    #[error("{message}")]
    Refused {
        /// The code of the answer.
        status: tonic::Code,
        /// A stable word such as `quorum_unavailable`; empty when the node gave none.
        code: String,
        /// The node's message.
        message: String,
        /// The effect of the call as far as it is known, all attempts considered.
        outcome: Outcome,
    },
    /// A watch cannot go on: the changes behind its token are kept nowhere any more. Its caller has
    /// to list the keys, and to begin without a token.
    #[error("{message}")]
    WatchLost {
        /// A sentence that says what is gone.
        message: String,
    },
    /// No answer came in time, or no node could be reached.
    #[error("{message}")]
    NoAnswer {
        /// `unreachable` (no connection was made), `no_answer` (a connection was lost, or nothing
        /// came in time) or `window_full` (the call waited for earlier writes of its session).
        code: &'static str,
        /// Which nodes, and why.
        message: String,
        /// The effect of the call as far as it is known, all attempts considered.
        outcome: Outcome,
    },
}

/// The state of a key whose condition did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Current {
    /// The value. `None` when the node left it out, for its size or because the answer was
    /// repeated, and also when it is empty: a read gets it.
    pub value: Option<Bytes>,
    /// When it was last changed; to be given back in a condition or as a context.
    pub version: String,
}

impl ClientError {
    /// The effect of the call as far as it is known. A read that failed never has an unknown one.
    pub fn outcome(&self) -> Outcome {
        match self {
            ClientError::Invalid { .. } => Outcome::NotAttempted,
            ClientError::ConditionFailed { .. } | ClientError::WatchLost { .. } => Outcome::Failed,
            ClientError::Refused { outcome, .. } | ClientError::NoAnswer { outcome, .. } => {
                *outcome
            }
        }
    }

    /// A stable word for programs, the same as in HTTP error bodies where a node gave it.
    pub fn code(&self) -> &str {
        match self {
            ClientError::Invalid { .. } => "invalid_argument",
            ClientError::ConditionFailed { .. } => CONDITION_FAILED,
            ClientError::WatchLost { .. } => "watch_lost",
            ClientError::Refused { code, .. } => code,
            ClientError::NoAnswer { code, .. } => code,
        }
    }

    /// The error of a call for which no node was asked.
    pub(crate) fn not_asked(code: &'static str, message: impl Into<String>) -> ClientError {
        let message = message.into();
        let outcome = Outcome::NotAttempted;
        ClientError::NoAnswer { code, message, outcome }
    }

    pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> ClientError {
        ClientError::Invalid { field, problem: problem.into() }
    }
}

/// The side that says that an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Witness {
    /// A node, or something on the way that speaks gRPC.
    Node,
    /// This side: the answer did not come, or was lost.
    Loss,
    /// This side: no connection was made, so nothing was sent.
    NoConnection,
}

/// A failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Heard {
    pub(crate) witness: Witness,
    pub(crate) code: Code,
    /// The stable word; empty when none was given.
    pub(crate) word: String,
    /// The attempt's effect by the node's word.
    pub(crate) outcome: Option<Outcome>,
    /// The node that is said to lead the partition: where clients reach it.
    pub(crate) leader: Option<String>,
    pub(crate) message: String,
    /// The step whose condition failed, and what its key holds.
    pub(crate) condition: Option<(u32, Option<Current>)>,
    /// How long the node asks to be left alone.
    pub(crate) retry_after: Option<Duration>,
}

impl Heard {
    pub(crate) fn of(status: &Status) -> Heard {
        let word = trailer(status, CODE_TRAILER).unwrap_or_default();
        let outcome = trailer(status, OUTCOME_TRAILER).and_then(|name| Outcome::named(&name));
        let witness = witness_of(status, outcome.is_some() || !word.is_empty());
        let condition = (word == CONDITION_FAILED).then(|| condition_of(status.details()));
        let leader = trailer(status, LEADER).filter(|leader| !leader.is_empty());
        let retry_after = trailer(status, RETRY_AFTER_TRAILER).and_then(|ms| ms.parse().ok());
        let retry_after = retry_after.map(Duration::from_millis);
        let code = status.code();
        let message = root_cause(status);
        Heard { witness, code, word, outcome, leader, message, condition, retry_after }
    }

    /// Nothing came within the attempt's time.
    pub(crate) fn late() -> Heard {
        Heard::lost("no answer in time")
    }

    /// If there was an answer, it was lost on the way.
    pub(crate) fn lost(why: impl Into<String>) -> Heard {
        Heard { witness: Witness::Loss, ..Heard::of(&Status::deadline_exceeded(why)) }
    }

    /// Whether another node may be asked: nothing was attempted, and another may do better.
    pub(crate) fn is_safe_elsewhere(&self) -> bool {
        let may_differ = matches!(self.code, Code::Unavailable | Code::ResourceExhausted);
        may_differ && self.outcome == Some(Outcome::NotAttempted)
    }
}

fn witness_of(status: &Status, has_words: bool) -> Witness {
    if has_words {
        return Witness::Node;
    }
    let mut cause = status.source();
    while let Some(error) = cause {
        // A connection that is being closed takes no more requests.
        let by_hyper = error.downcast_ref::<hyper::Error>();
        if by_hyper.is_some_and(hyper::Error::is_canceled) || error.is::<ConnectError>() {
            return Witness::NoConnection;
        }
        cause = error.source();
    }
    // A timeout that this side noticed is a cancellation.
    let by_transport = status.source().is_some() || status.code() == Code::Cancelled;
    if by_transport { Witness::Loss } else { Witness::Node }
}

fn trailer(status: &Status, name: &str) -> Option<String> {
    status.metadata().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// The innermost reason of an error: what people can act on.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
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

fn condition_of(details: &[u8]) -> (u32, Option<Current>) {
    let failed = v1::ConditionFailed::from_details(details).unwrap_or_default();
    // An empty value looks like one that was left out.
    let value = Some(failed.value).filter(|value| !value.is_empty());
    (failed.step, failed.found.then_some(Current { value, version: failed.version }))
}

#[cfg(test)]
mod tests {
    use hyper::client::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tonic::body::Body;
    use tonic::metadata::MetadataMap;

    use super::*;

    #[test]
    fn a_nodes_words_are_read() {
        let mut trailers = MetadataMap::new();
        trailers.insert(OUTCOME_TRAILER, "not-attempted".parse().unwrap());
        trailers.insert(CODE_TRAILER, "no_leader".parse().unwrap());
        trailers.insert(LEADER, "10.0.0.1:7400".parse().unwrap());
        trailers.insert(RETRY_AFTER_TRAILER, "70".parse().unwrap());
        let heard = Heard::of(&Status::with_metadata(Code::Unavailable, "nobody", trailers));
        assert_eq!(heard.witness, Witness::Node);
        assert_eq!(
            (heard.word.as_str(), heard.outcome),
            ("no_leader", Some(Outcome::NotAttempted))
        );
        assert_eq!(heard.leader.as_deref(), Some("10.0.0.1:7400"));
        assert_eq!(heard.message, "nobody");
        assert_eq!(heard.retry_after, Some(Duration::from_millis(70)));
    }

    #[test]
    fn what_was_never_sent_is_told_from_what_was_lost() {
        let connect = ConnectError(Box::new(std::io::Error::other("refused")));
        let heard = Heard::of(&Status::from_error(Box::new(connect)));
        assert_eq!(heard.witness, Witness::NoConnection);
        let lost = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        let heard = Heard::of(&lost);
        assert_eq!((heard.witness, heard.message.as_str()), (Witness::Loss, "connection reset"));
        assert_eq!(Heard::of(&Status::cancelled("Timeout expired")).witness, Witness::Loss);
        assert_eq!(Heard::of(&Status::internal("")).witness, Witness::Node);
        assert_eq!(
            Heard::of(&Status::unimplemented("")).message,
            Code::Unimplemented.description()
        );
    }

    #[tokio::test]
    async fn what_a_closed_connection_did_not_take_was_never_sent() {
        let (here, _there) = tokio::io::duplex(1024);
        let connecting = http2::handshake(TokioExecutor::new(), TokioIo::new(here));
        let (mut sender, connection) = connecting.await.unwrap();
        drop(connection);
        let lost = sender.send_request(http::Request::new(Body::empty())).await.unwrap_err();
        let heard = Heard::of(&Status::from_error(Box::new(lost)));
        assert_eq!(heard.witness, Witness::NoConnection);
    }

    #[test]
    fn only_what_was_not_attempted_goes_elsewhere() {
        let safe = |code, outcome: Option<&'static str>| {
            let mut trailers = MetadataMap::new();
            outcome.map(|outcome| trailers.insert(OUTCOME_TRAILER, outcome.parse().unwrap()));
            Heard::of(&Status::with_metadata(code, "said", trailers)).is_safe_elsewhere()
        };
        assert!(safe(Code::Unavailable, Some("not-attempted")));
        assert!(safe(Code::ResourceExhausted, Some("not-attempted")));
        assert!(!safe(Code::InvalidArgument, Some("not-attempted")));
        assert!(!safe(Code::Unavailable, None));
        assert!(!safe(Code::DeadlineExceeded, Some("unknown")));
    }
}
