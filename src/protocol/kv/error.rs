//! Why a request was not served, and what programs are told of it.

use std::time::Duration;

use crate::protocol::access::Denial;
use crate::protocol::group::stored::Stored;
use crate::protocol::group::{SessionError, ValueProblem};
use crate::protocol::message::Refusal;
use crate::protocol::quorum::Outcome;
use crate::protocol::system::keyspace::Mode;
use crate::protocol::version::dvv::{SIBLINGS_BYTES_MAX, SIBLINGS_MAX};
use crate::protocol::version::set::{SET_BYTES_MAX, SET_ELEMENTS_MAX};
use crate::types::{GroupId, Merge, NodeId, Version};

/// Why a request was not served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request itself cannot be served, now or later.
    #[error("{field}: {problem}")]
    Invalid {
        /// The field at fault.
        field: &'static str,
        /// The problem with it, naming what was sent and what would be right.
        problem: String,
    },
    /// A limit is exceeded.
    #[error("{limit} is {max} bytes; got {got}")]
    TooLarge {
        /// The limit's name, such as `value_bytes_max`.
        limit: &'static str,
        /// Its value.
        max: usize,
        /// The size that was sent.
        got: usize,
    },
    /// Too few replicas can be reached; nothing was sent.
    #[error("quorum unavailable: {required} replicas are required, {reachable} can be reached")]
    QuorumUnavailable {
        /// R or W.
        required: u32,
        /// Replicas that are connected and up, counted as the request allows.
        reachable: u32,
    },
    /// The node has more requests in flight than it admits; nothing was sent.
    #[error("overloaded: {limit} is {max}")]
    Overloaded {
        /// The limit's name.
        limit: &'static str,
        /// Its value.
        max: usize,
    },
    /// A user has as much of a limit as one alone may have; nothing was begun.
    #[error(
        "overloaded: {limit} is {max}, and {user} has {held} of them; one user may have no more \
         than are left free"
    )]
    ShareExceeded {
        /// The limit's name.
        limit: &'static str,
        /// Its value.
        max: usize,
        /// The user.
        user: String,
        /// How many it has.
        held: usize,
    },
    /// The keyspace has used up what this node may do for it in a second; nothing was sent.
    #[error(
        "keyspace {keyspace:?} is limited: {limit} is {max} on each node; got {sent} more; try \
         again in {} ms",
        retry_after.as_millis()
    )]
    RateLimited {
        /// The keyspace.
        keyspace: String,
        /// The limit's name.
        limit: &'static str,
        /// Its value.
        max: u64,
        /// The amount that was sent, in the limit's unit.
        sent: u64,
        /// When there is something left again.
        retry_after: Duration,
    },
    /// A partition's leader, or its node, has as much under way as it admits; nothing was begun.
    #[error(
        "overloaded: partition {group} has {uncommitted_bytes_max} bytes that are not committed \
         yet, or its leader's node has {questions_max} requests waiting, or pending_bytes_max of \
         values, or more rows to write than its disk takes"
    )]
    GroupOverloaded {
        /// The partition's group.
        group: GroupId,
        /// The limit of one group, in bytes.
        uncommitted_bytes_max: usize,
        /// The limit of one node, in requests.
        questions_max: usize,
    },
    /// The node has not joined its cluster yet, or is stopping; nothing was sent.
    #[error("not serving: {reason}")]
    NotServing {
        /// The event that it waits for.
        reason: String,
    },
    /// The time ran out.
    #[error("timed out after {waited_ms} ms with {received} of {required} replicas")]
    Timeout {
        /// R or W.
        required: u32,
        /// Replicas that had answered.
        received: u32,
        /// How long was waited, in milliseconds.
        waited_ms: u64,
        /// [`Outcome::Unknown`] for a write; for a read nothing was changed either way.
        outcome: Outcome,
    },
    /// The sender is not known, or has no right to it; nothing was done.
    #[error("{0}")]
    Denied(#[from] Denial),
    /// No such keyspace, as far as this node has heard.
    #[error("there is no keyspace {name:?}")]
    UnknownKeyspace {
        /// The name that was asked for.
        name: String,
    },
    /// The keyspace's mode does not offer it.
    #[error("{what} is not available in keyspace {keyspace:?}, whose mode is {mode}")]
    NotAvailable {
        /// The operation or option that was asked for.
        what: &'static str,
        /// The keyspace.
        keyspace: String,
        /// Its mode.
        mode: &'static str,
    },
    /// A key is not as the request expects; nothing was changed.
    #[error("the condition{} does not hold: {}", on_step(*step), current_text(current.as_ref()))]
    ConditionFailed {
        /// The step of the transaction, from 0.
        step: usize,
        /// The state of the key.
        current: Option<Stored>,
    },
    /// A key holds a value of another kind than the request is for, or the result would be none;
    /// nothing was changed.
    #[error("{} does not fit the key's value: {problem}", step_text(*step))]
    WrongValue {
        /// The step of the transaction, from 0; `None` for an operation by itself.
        step: Option<usize>,
        /// The reason.
        problem: ValueProblem,
    },
    /// A decision of the cluster stands against it; nothing was changed.
    #[error("{reason}")]
    Rejected {
        /// The decision, and what would be right.
        reason: String,
    },
    /// Something that takes long was begun and has failed: some of it may be done.
    #[error("{reason}")]
    Unfinished {
        /// The part that is missing, and why.
        reason: String,
    },
    /// The session does not allow it; nothing was done by this attempt.
    #[error("session: {0}")]
    Session(SessionError),
    /// No node that leads the partition's group could be asked in time; nothing was begun.
    #[error("partition {group} has no leader that could be asked in time: {reason}")]
    NoLeader {
        /// The group.
        group: GroupId,
        /// The last news of it.
        reason: String,
    },
    /// The time ran out, or the leader was lost, after the request had been handed on.
    #[error(
        "no answer came from partition {group}: after {waited_ms} ms its leader was lost, or the \
         time was up"
    )]
    OutcomeUnknown {
        /// The group.
        group: GroupId,
        /// How long was waited, in milliseconds.
        waited_ms: u64,
    },
    /// The key would have more siblings than a row may hold; nothing was written.
    #[error(
        "the key has too many siblings: siblings_max is {SIBLINGS_MAX}, siblings_bytes_max is \
         {SIBLINGS_BYTES_MAX}; read it, merge its values, and write the result with the context of \
         that read"
    )]
    TooManySiblings,
    /// The set would have more elements than a row may hold; nothing was changed.
    #[error(
        "the set would be too large: set_elements_max is {SET_ELEMENTS_MAX}, set_bytes_max is \
         {SET_BYTES_MAX} for all that is stored of it (an element that several nodes added at the \
         same time is stored several times, until it is added again); use several keys"
    )]
    SetTooLarge,
    /// The counter would leave its range; nothing was added.
    #[error("the counter would leave its range, which is that of 64-bit numbers with a sign")]
    OutOfRange,
    /// The key has several siblings, and the request takes one value.
    #[error("the key has {siblings} siblings, and one value was asked for; ask for all of them")]
    SeveralSiblings {
        /// How many.
        siblings: usize,
    },
    /// No replica that answered a read holds the version that its context names, or a newer one.
    #[error(
        "no replica has what the context names: version {wanted}; of {answered} that answered, the \
         newest holds {}; the context belongs to this key, and others may have it a little later",
        newest.map_or_else(|| "nothing".to_owned(), |version| version.to_string())
    )]
    ContextNotReached {
        /// The version that the context names.
        wanted: Version,
        /// The newest that was found.
        newest: Option<Version>,
        /// Replicas that answered.
        answered: u32,
    },
    /// So many replicas refused that the quorum cannot be met.
    #[error(
        "quorum failed: {required} replicas are required, {received} agreed, refused: {}",
        list(refusals)
    )]
    QuorumFailed {
        /// R or W.
        required: u32,
        /// Replicas that had agreed.
        received: u32,
        /// The nodes that refused, and why.
        refusals: Vec<(NodeId, Refusal)>,
        /// [`Outcome::Failed`] when every asked replica refused, else [`Outcome::Unknown`].
        outcome: Outcome,
    },
}

fn list(refusals: &[(NodeId, Refusal)]) -> String {
    if refusals.is_empty() {
        return "none; the others could not be reached or were lost".to_owned();
    }
    let each: Vec<String> =
        refusals.iter().map(|(node, refusal)| format!("{node} ({refusal})")).collect();
    each.join(", ")
}

/// Where a condition stands. That of an operation by itself is at 0, and its user knows no steps.
fn on_step(step: usize) -> String {
    if step == 0 { String::new() } else { format!(" on step {step}") }
}

fn step_text(step: Option<usize>) -> String {
    step.map_or_else(|| "the operation".to_owned(), |step| format!("step {step}"))
}

fn current_text(current: Option<&Stored>) -> String {
    match current {
        None => "the key has no value".to_owned(),
        Some(current) => format!("the key was last changed at {}", current.modified),
    }
}

/// When a node or a group that has too much under way should be asked again: a few times what a
/// request takes, so that some of it is done by then.
const OVERLOAD_PASSES_AFTER: Duration = Duration::from_millis(50);

/// When a full disk should be asked again: room comes with a checkpoint, or by hand.
const FULL_DISK_PASSES_AFTER: Duration = Duration::from_secs(5);

impl RequestError {
    pub(crate) fn invalid(field: &'static str, problem: impl ToString) -> RequestError {
        RequestError::Invalid { field, problem: problem.to_string() }
    }

    pub(crate) fn not_serving(reason: impl ToString) -> RequestError {
        RequestError::NotServing { reason: reason.to_string() }
    }

    /// Refuses a context of another kind than the keyspace has.
    pub(crate) fn not_that_context(problem: &str) -> RequestError {
        RequestError::invalid("context", problem)
    }

    /// Refuses to change a key in a way that its keyspace does not know.
    pub(crate) fn not_that_change(merge: Merge) -> RequestError {
        let right = match merge {
            Merge::Lww | Merge::Siblings => "put and delete",
            Merge::Counter => "increment and delete",
            Merge::Set => "adding and removing elements, and delete",
        };
        let problem = format!("merges its keys as {}; they are changed by {right}", merge.name());
        RequestError::Invalid { field: "keyspace", problem }
    }

    pub(crate) fn not_available(what: &'static str, keyspace: &str, mode: Mode) -> RequestError {
        RequestError::NotAvailable { what, keyspace: keyspace.to_owned(), mode: mode.name() }
    }

    /// Refuses a life for what cannot end by itself.
    pub(crate) fn no_ttl(what: &str) -> RequestError {
        RequestError::invalid("ttl", format!("belongs to a put; {what} does not expire"))
    }

    /// This error, of a write that had not begun to change anything.
    #[must_use]
    pub(crate) fn without_effect(mut self) -> RequestError {
        if let RequestError::Timeout { outcome, .. } | RequestError::QuorumFailed { outcome, .. } =
            &mut self
        {
            *outcome = Outcome::Failed;
        }
        self
    }

    /// The effect of the request as far as it is known.
    pub fn outcome(&self) -> Outcome {
        match self {
            RequestError::Timeout { outcome, .. } | RequestError::QuorumFailed { outcome, .. } => {
                *outcome
            }
            // Only those two carry an outcome of their own.
            _ => self.kind().outcome.unwrap_or(Outcome::Unknown),
        }
    }

    /// How long a client should wait before it asks again; `None` where waiting does not help.
    pub fn retry_after(&self) -> Option<Duration> {
        if let RequestError::RateLimited { retry_after, .. } = self {
            return Some(*retry_after);
        }
        match self.code() {
            OVERLOADED => Some(OVERLOAD_PASSES_AFTER),
            DISK_FULL => Some(FULL_DISK_PASSES_AFTER),
            _ => None,
        }
    }

    /// A stable word for programs; the same in gRPC, HTTP and metrics.
    pub fn code(&self) -> &'static str {
        self.kind().code
    }
}

/// The reason for which all refused, if it is one.
fn shared(refusals: &[(NodeId, Refusal)]) -> Option<Refusal> {
    let (_, first) = refusals.first()?;
    refusals.iter().all(|(_, refusal)| refusal == first).then_some(*first)
}

/// How programs see an error, whichever way they ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorKind {
    /// A stable word.
    pub code: &'static str,
    /// The effect of the request as far as it is known; `None` where each error says it.
    pub outcome: Option<Outcome>,
    /// The code of gRPC.
    pub grpc: Grpc,
    /// The status of HTTP.
    pub http: u16,
    /// How a command ends; `None` where the outcome decides it.
    pub exit: Option<Exit>,
}

/// The codes of gRPC that errors have, by their numbers there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "gRPC's own documentation says what they mean")]
pub enum Grpc {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unavailable = 14,
    Unauthenticated = 16,
}

/// Exit codes of commands other than 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// No effect, or not a matter of a single request.
    Failed = 1,
    /// An argument, a setting, a key or a value cannot be used.
    Usage = 2,
    /// The key has no value.
    NotFound = 3,
    /// Nothing was changed, so it is safe to try again.
    Unavailable = 4,
    /// The write may or may not have been applied.
    Unknown = 5,
    /// The key is not as the condition expects.
    Condition = 6,
    /// The user is not known, or has no right to it.
    Denied = 7,
    /// A lock was lost while its command ran.
    LockLost = 8,
}

/// Makes the table of errors a match, which the compiler holds complete, and a list.
macro_rules! kinds {
    ($($error:pat $(if $guard:expr)? =>
        $code:expr, $outcome:expr, $grpc:ident, $http:literal, $exit:expr;)*) => {
        impl ErrorKind {
            /// All kinds.
            pub const ALL: &[ErrorKind] = &[$(
                ErrorKind {
                    code: $code, outcome: $outcome, grpc: Grpc::$grpc, http: $http, exit: $exit,
                },
            )*];
        }

        impl RequestError {
            /// How programs see it.
            pub fn kind(&self) -> ErrorKind {
                match self {$(
                    $error $(if $guard)? => ErrorKind {
                        code: $code, outcome: $outcome, grpc: Grpc::$grpc, http: $http, exit: $exit,
                    },
                )*}
            }
        }
    };
}

// Words on which clients act.
pub(crate) const CONDITION_FAILED: &str = "condition_failed";
pub(crate) const NOT_AVAILABLE: &str = "not_available";
pub(crate) const NOT_SERVING: &str = "not_serving";
pub(crate) const OVERLOADED: &str = "overloaded";
pub(crate) const SESSION_ACKNOWLEDGED: &str = "session_acknowledged";
pub(crate) const SESSION_REUSED: &str = "session_reused";
pub(crate) const SESSION_UNKNOWN: &str = "session_unknown";
pub(crate) const SESSION_WINDOW_EXCEEDED: &str = "session_window_exceeded";
pub(crate) const UNKNOWN_KEYSPACE: &str = "unknown_keyspace";
const DISK_FULL: &str = "disk_full";

// Columns of the table.
const NOT_BEGUN: Option<Outcome> = Some(Outcome::NotAttempted);
const FAILED: Option<Outcome> = Some(Outcome::Failed);
const UNKNOWN: Option<Outcome> = Some(Outcome::Unknown);
const USAGE: Option<Exit> = Some(Exit::Usage);
const FAILS: Option<Exit> = Some(Exit::Failed);

use RequestError as E;

kinds! {
    // Error => code, outcome, gRPC, HTTP, exit.
    E::Invalid { .. } => "invalid_argument", NOT_BEGUN, InvalidArgument, 400, USAGE;
    E::TooLarge { .. } => "too_large", NOT_BEGUN, OutOfRange, 413, USAGE;
    E::Denied(Denial::Forbidden { .. } | Denial::Blocked { .. }) =>
        "permission_denied", NOT_BEGUN, PermissionDenied, 403, Some(Exit::Denied);
    E::Denied(_) => "unauthenticated", NOT_BEGUN, Unauthenticated, 401, Some(Exit::Denied);
    E::UnknownKeyspace { .. } => UNKNOWN_KEYSPACE, NOT_BEGUN, NotFound, 404, USAGE;
    E::NotAvailable { .. } => NOT_AVAILABLE, NOT_BEGUN, FailedPrecondition, 400, USAGE;
    E::Rejected { .. } => "rejected", NOT_BEGUN, FailedPrecondition, 409, FAILS;
    E::QuorumUnavailable { .. } => "quorum_unavailable", NOT_BEGUN, Unavailable, 503, None;
    E::NotServing { .. } => NOT_SERVING, NOT_BEGUN, Unavailable, 503, None;
    E::NoLeader { .. } => "no_leader", NOT_BEGUN, Unavailable, 503, None;
    E::Overloaded { .. } | E::ShareExceeded { .. } | E::GroupOverloaded { .. } =>
        OVERLOADED, NOT_BEGUN, ResourceExhausted, 429, None;
    E::RateLimited { .. } => "rate_limited", NOT_BEGUN, ResourceExhausted, 429, None;
    E::ConditionFailed { .. } =>
        CONDITION_FAILED, FAILED, FailedPrecondition, 412, Some(Exit::Condition);
    E::WrongValue { .. } => "wrong_value", FAILED, FailedPrecondition, 409, FAILS;
    E::Session(SessionError::Unknown { .. }) =>
        SESSION_UNKNOWN, FAILED, FailedPrecondition, 409, FAILS;
    E::Session(SessionError::Acknowledged { .. }) =>
        SESSION_ACKNOWLEDGED, FAILED, FailedPrecondition, 409, FAILS;
    E::Session(SessionError::WindowExceeded { .. }) =>
        SESSION_WINDOW_EXCEEDED, FAILED, FailedPrecondition, 409, FAILS;
    E::Session(SessionError::Reused { .. }) =>
        SESSION_REUSED, FAILED, FailedPrecondition, 409, FAILS;
    E::TooManySiblings => "too_many_siblings", FAILED, FailedPrecondition, 409, FAILS;
    E::SetTooLarge => "set_too_large", FAILED, FailedPrecondition, 409, FAILS;
    E::OutOfRange => "out_of_range", FAILED, FailedPrecondition, 409, FAILS;
    E::SeveralSiblings { .. } => "several_siblings", FAILED, FailedPrecondition, 409, FAILS;
    E::ContextNotReached { .. } => "context_not_reached", FAILED, Aborted, 409, None;
    E::Timeout { .. } => "timeout", None, DeadlineExceeded, 504, None;
    E::Unfinished { .. } => "unfinished", UNKNOWN, Aborted, 504, FAILS;
    E::OutcomeUnknown { .. } => "timeout", UNKNOWN, DeadlineExceeded, 504, None;
    E::QuorumFailed { refusals, outcome: Outcome::Unknown, .. }
        if shared(refusals) == Some(Refusal::DiskFull) => DISK_FULL, UNKNOWN, Unknown, 504, None;
    E::QuorumFailed { refusals, outcome: Outcome::Unknown, .. }
        if shared(refusals) == Some(Refusal::Overloaded) =>
        OVERLOADED, UNKNOWN, Unknown, 504, None;
    E::QuorumFailed { outcome: Outcome::Unknown, .. } =>
        "quorum_failed", UNKNOWN, Unknown, 504, None;
    E::QuorumFailed { refusals, .. } if shared(refusals) == Some(Refusal::DiskFull) =>
        DISK_FULL, None, ResourceExhausted, 507, None;
    E::QuorumFailed { refusals, .. } if shared(refusals) == Some(Refusal::Overloaded) =>
        OVERLOADED, None, ResourceExhausted, 429, None;
    E::QuorumFailed { .. } => "quorum_failed", None, Aborted, 500, None;
}
