//! Errors of key-value requests, and their mapping to error codes, gRPC and HTTP statuses, and CLI
//! exit codes.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;

pub use coterie_primitives::CONDITIONAL_WRITE;
pub use coterie_primitives::error_code::{
    CONDITION_FAILED, INVALID_ARGUMENT, INVALID_STAMP, NOT_AVAILABLE, NOT_SERVING, OVERLOADED,
    SESSION_ACKNOWLEDGED, SESSION_REUSED, SESSION_UNKNOWN, SESSION_WINDOW_EXCEEDED, SUPERSEDED,
    TOO_LARGE, TRANSACTION_CONFLICT, UNKNOWN_KEYSPACE,
};

use crate::cluster::access::AccessError;
use crate::message::ReplicaRejection;
use crate::shard::field_preview::FieldState;
use crate::shard::integer::BoundViolation;
use crate::shard::stored::StoredValue;
use crate::shard::{SessionError, ValueError};
use crate::types::{MergeStrategy, NodeId, Version};
use crate::version::dvv::{MAX_RECORD_BYTES, MAX_RECORD_ITEMS, MAX_SIBLINGS, MAX_SIBLINGS_BYTES};

/// The effect of a failed request, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// Nothing was sent to any replica: safe to retry.
    NotAttempted,
    /// Every contacted replica rejected the request, so it had no effect.
    Failed,
    /// The request may have been applied, or may still be applied later.
    Unknown,
}

names!(Outcome: NotAttempted = "not-attempted", Failed = "failed", Unknown = "unknown");

/// The reason a key-value request failed.
///
/// [`RequestError::outcome`] reports whether a failed write may still have been applied, and
/// [`RequestError::code`] returns a stable code for clients to match on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request is invalid. Retrying it cannot succeed.
    #[error("{field}: {problem}")]
    Invalid {
        /// The name of the invalid field.
        field: &'static str,
        /// A description of what was sent and what is expected.
        problem: String,
    },
    /// A key, value or request exceeds a size limit.
    #[error("request too large: {got} bytes exceeds {limit} ({max} bytes)")]
    TooLarge {
        /// The flag that sets the limit, such as `--max-value-size`, or a description of a fixed
        /// limit.
        limit: &'static str,
        /// The limit, in bytes.
        max: usize,
        /// The size that was sent, in bytes.
        got: usize,
    },
    /// The stored values of a transaction's keys in one shard are too large in total.
    #[error(
        "request too large: at operation {operation_index}, the stored values that the transaction \
         reads, checks, replaces or deletes in one shard exceed the transaction read limit \
         ({max} bytes); split the transaction"
    )]
    TransactionReadLimit {
        /// The zero-based index of the operation at which the limit was exceeded.
        operation_index: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The keys and values that a transaction writes are too large in total.
    #[error(
        "request too large: the transaction would write at least {got} bytes, which exceeds the \
         transaction write limit ({max} bytes); an append or a TTL change writes the whole value; \
         split the transaction"
    )]
    TransactionTooLarge {
        /// The limit, in bytes.
        max: usize,
        /// The size of the writes, in bytes, at the point where execution stopped.
        got: usize,
    },
    /// The values that a write would return exceed what its caller can receive.
    #[error(
        "response too large: the write would return {got} bytes of values, but its response can \
         hold only {max}, so it had no effect; return fewer values, or raise the client's message \
         limit and send it in the header coterie-max-response-bytes, up to --max-pending-bytes"
    )]
    ResultsTooLarge {
        /// The space for values in the response, in bytes.
        max: usize,
        /// The size of the values, in bytes.
        got: usize,
    },
    /// The response to a read is larger than the node's whole memory budget for responses.
    #[error(
        "response too large: {got} bytes exceeds --max-pending-bytes ({max} bytes); read less data \
         at once, or raise the limit"
    )]
    ResponseTooLarge {
        /// The size of the budget, in bytes.
        max: usize,
        /// The size of the response, in bytes.
        got: usize,
    },
    /// Too few replicas are reachable to form a quorum. Nothing was sent to any replica.
    #[error(
        "quorum unavailable: {required} {} required, {reachable} reachable; {}safe to retry",
        if *required == 1 { "replica" } else { "replicas" },
        outage.as_ref().map(|outage| format!("{outage}; ")).unwrap_or_default()
    )]
    QuorumUnavailable {
        /// The quorum size (R or W).
        required: u32,
        /// The number of replicas that are up and connected. If the request allows a sloppy quorum,
        /// this includes the fallback nodes that can substitute for a replica.
        reachable: u32,
        /// The replicas that are down. It is `None` until the coordinator adds this information.
        outage: Option<ReplicaOutage>,
    },
    /// The node has reached an admission limit. Nothing was sent to any replica.
    #[error("node is overloaded: {limit} ({max}) reached; retry later")]
    Overloaded {
        /// The name of the limit.
        limit: &'static str,
        /// The value of the limit.
        max: usize,
    },
    /// The user already holds its fair share of a resource that is limited per node. The request
    /// was not started.
    #[error(
        "per-user limit reached: user {user:?} is using {held} of the {max} slots that {limit} \
         allows, and the rest are kept for other users; retry later"
    )]
    ShareExceeded {
        /// The name of the limit.
        limit: &'static str,
        /// The value of the limit.
        max: usize,
        /// The name of the user.
        user: String,
        /// The amount of the limited resource that the user currently holds.
        held: usize,
    },
    /// The keyspace has exceeded its rate limit on this node. Nothing was sent to any replica.
    #[error(
        "rate limit exceeded for keyspace {keyspace:?}: {limit} is {max} per node, and the \
         request (cost: {requested}) would exceed it; retry in {} ms",
        retry_after.as_millis()
    )]
    RateLimited {
        /// The name of the keyspace.
        keyspace: String,
        /// The name of the limit.
        limit: &'static str,
        /// The value of the limit.
        max: u64,
        /// The cost of the request, in the unit of the limit.
        requested: u64,
        /// How long until the rate limiter has capacity again.
        retry_after: Duration,
    },
    /// The shard's leader, or the node that hosts it, has too much work in flight. The request
    /// was not started.
    #[error(
        "shard {group} is overloaded; retry later. Either the leader's disk is falling behind, \
         or the leader has reached its limit of {max_uncommitted_bytes} uncommitted bytes, its \
         limit of {max_queued_requests} queued requests, its limit on concurrent appends and TTL \
         changes to large values, or --max-pending-bytes"
    )]
    GroupOverloaded {
        /// The name of the Raft group, such as `orders/3` or `system`.
        group: String,
        /// The limit on uncommitted bytes per group.
        max_uncommitted_bytes: usize,
        /// The limit on queued requests per node.
        max_queued_requests: usize,
    },
    /// The leader of a shard rejected a write that would add data, because its own disk or the
    /// disks of too many other replicas are full.
    #[error(
        "disk is full: shard {shard} rejected the write, which had no effect; delete keys, drop a \
         keyspace or add disk space (see --disk-reserve)"
    )]
    ShardDiskFull {
        /// The name of the shard, such as `orders/3`.
        shard: String,
    },
    /// The write would add data to a keyspace that has reached its storage quota.
    #[error(
        "keyspace {keyspace:?} has reached its storage quota, and the write had no effect; delete \
         data, or raise the quota with `coterie keyspace alter {keyspace} --quota SIZE`"
    )]
    QuotaExceeded {
        /// The name of the keyspace.
        keyspace: String,
    },
    /// A cache stayed far above its quota until the deadline of a write.
    #[error("shard {shard} is still evicting keys to get below its storage quota; safe to retry")]
    EvictionBehind {
        /// The name of the shard, such as `cache/3`.
        shard: String,
    },
    /// The node has not joined its cluster yet, or is shutting down. Nothing was sent to any
    /// replica.
    #[error("node is not serving requests: {reason}")]
    NotServing {
        /// Why the node is not serving, or what it is waiting for.
        reason: String,
    },
    /// The request timed out before a quorum responded.
    #[error("timed out after {waited_ms} ms: {received} of {required} required replicas responded")]
    Timeout {
        /// The quorum size (R or W).
        required: u32,
        /// The number of replicas that responded in time.
        received: u32,
        /// How long the coordinator waited, in milliseconds.
        waited_ms: u64,
        /// Whether the request took effect. This is [`Outcome::Unknown`] for a write. For a read it
        /// can be ignored, because a read never changes data.
        outcome: Outcome,
    },
    /// Authentication or authorization failed. The request was not started.
    #[error("{0}")]
    Denied(#[from] AccessError),
    /// The keyspace does not exist in this node's view of the cluster.
    #[error("keyspace {name:?} does not exist")]
    UnknownKeyspace {
        /// The requested name.
        name: String,
    },
    /// The keyspace is being created by a restore, or is sealed because it is about to be replaced.
    /// The request had no effect.
    #[error(
        "keyspace {name:?} is being restored or replaced, and serves no requests until that is \
         complete; safe to retry"
    )]
    KeyspaceRestoring {
        /// The name of the keyspace.
        name: String,
    },
    /// The keyspace accepts no writes. The request had no effect.
    #[error(
        "keyspace {name:?} is read-only; a restore or a change of its shards is copying it, or it \
         was set with `coterie keyspace alter --read-only`"
    )]
    ReadOnly {
        /// The name of the keyspace.
        name: String,
    },
    /// The operation or option is not supported by the keyspace.
    #[error("{}", feature.unsupported_message(keyspace, *merge))]
    NotAvailable {
        /// The unsupported operation or option.
        feature: KeyspaceFeature,
        /// The name of the keyspace.
        keyspace: String,
        /// The merge type of the keyspace.
        merge: MergeStrategy,
    },
    /// A condition of the write was not met. Nothing was changed.
    #[error("condition failed{}: {}", format_condition_position(*operation_index), format_condition_failure(current.as_ref(), cause.as_deref()))]
    ConditionFailed {
        /// The zero-based index of the operation in the transaction.
        operation_index: usize,
        /// The current state of the key, or `None` if it has no value.
        current: Option<StoredValue>,
        /// Why the condition failed, unless the state of the key shows it.
        cause: Option<Box<ConditionCause>>,
    },
    /// The key's value has the wrong type for the operation, or the result would not be a valid
    /// value. Nothing was changed.
    #[error("cannot apply {} to {}: {problem}", format_operation_label(*operation_index), target.as_deref().unwrap_or("the key's value"))]
    WrongValue {
        /// The zero-based index of the operation in the transaction, or `None` outside a
        /// transaction.
        operation_index: Option<usize>,
        /// The field or key, such as `field "age" of key "ann"`. `None` if the request concerns
        /// the whole value of a single key.
        target: Option<String>,
        /// What is wrong with the value.
        problem: ValueError,
    },
    /// Transactions across shards kept one of the keys locked, or a backup delayed them, for as long
    /// as the node retried the request. Nothing was changed.
    #[error(
        "the request was cancelled, because a key is locked by another transaction or a backup \
         is delaying transactions; safe to retry"
    )]
    Conflict,
    /// The request conflicts with the current cluster state. Nothing was changed.
    #[error("{reason}")]
    Rejected {
        /// The conflict, and how to resolve it.
        reason: String,
    },
    /// The operation started, but did not finish or lost its response. It may have been applied in
    /// part or in full.
    #[error("{reason}")]
    Unfinished {
        /// Which part did not complete, and why.
        reason: String,
    },
    /// The deduplication check of a strong keyspace rejected the write's session or sequence
    /// number. This attempt had no effect.
    #[error("session: {0}")]
    Session(SessionError),
    /// The keyspace may have forgotten the write's idempotency key. This attempt was not executed,
    /// but an earlier one may have been.
    #[error(
        "the idempotency key was created at {created_at} and has expired, \
         because of --session-timeout, --max-session-memory or a restore; check whether an earlier \
         attempt was applied before you use a new key, and check the client's clock"
    )]
    IdempotencyKeyExpired {
        /// The creation time in the key, in RFC 3339 format.
        created_at: String,
    },
    /// The write's idempotency key belongs to a different request.
    #[error(
        "this request was not executed, because its idempotency key was already used for a \
         different request; generate a new key for each write, and send retries unchanged"
    )]
    IdempotencyKeyReused,
    /// The key has a newer version than the write's stamp. No quorum read can return what this attempt
    /// has stored, but an earlier attempt may have been read.
    #[error(
        "another write to the key is newer than this write's stamp; if no earlier attempt was lost, \
         get a new stamp, and otherwise read the key"
    )]
    Superseded,
    /// The write's stamp cannot be used. This attempt was not executed.
    #[error("the write's stamp is invalid, because {problem}; get a new one with PrepareWrite")]
    InvalidStamp {
        /// What is wrong with the stamp.
        problem: &'static str,
    },
    /// A gRPC library has retried a write that cannot be deduplicated. This attempt was not
    /// executed, but an earlier one may have been.
    #[error(
        "the gRPC library retried a write that has neither an idempotency key nor a session; the \
         retry was not executed, because an earlier attempt may have been applied"
    )]
    UnsafeRetry,
    /// A shard cannot accept a new idempotency key until its time has advanced.
    #[error(
        "the shard's time is behind the creation time of the idempotency key; retry with the same \
         key, and if this persists, reconnect or remove the members that are down"
    )]
    ShardTimeBehind,
    /// The Raft group has no reachable leader, or its leader could not process the request before
    /// the deadline. The request had no effect.
    #[error("{} is unavailable: {reason}; safe to retry", format_group(group))]
    NoLeader {
        /// The name of the Raft group, such as `orders/3` or `system`.
        group: String,
        /// A description of the replicas that are down or, if none are down, the error from the
        /// last attempt to reach a leader.
        reason: String,
    },
    /// The request was forwarded to the leader, but it timed out or the leader was lost before a
    /// response arrived. A write may or may not have been applied.
    #[error(
        "no response from {} after {waited_ms} ms: the request timed out or the leader was lost",
        format_group(group)
    )]
    OutcomeUnknown {
        /// The name of the Raft group, such as `orders/3` or `system`.
        group: String,
        /// How long the coordinator waited, in milliseconds.
        waited_ms: u64,
    },
    /// The write would exceed the sibling limits of the key. Nothing was written.
    #[error(
        "key has too many siblings (the limits are {MAX_SIBLINGS} siblings and \
         {MAX_SIBLINGS_BYTES} bytes); read the key, merge its values, and write the result with \
         the context from that read"
    )]
    TooManySiblings,
    /// The update would exceed the size limits of a record. Nothing was changed.
    #[error(
        "record would be too large (the limits are {MAX_RECORD_ITEMS} fields and set elements, \
         and {MAX_RECORD_BYTES} bytes); split it across several keys"
    )]
    RecordTooLarge,
    /// The increment would overflow the counter. Nothing was changed.
    #[error("increment would overflow a signed 64-bit integer")]
    OutOfRange,
    /// The key has several siblings, but the read requires a single value.
    #[error(
        "key has {siblings} siblings, but a single value was requested; request all siblings \
         instead"
    )]
    SeveralSiblings {
        /// The number of siblings.
        siblings: usize,
    },
    /// The client's causal context requires a minimum version, but none of the replicas that
    /// responded to the read has that version or a newer one.
    #[error(
        "no replica has reached version {required_version}, which the context requires (replicas \
         that responded: {responded}, newest version found: {}); check that the context belongs \
         to this key, or retry shortly",
        newest.map_or_else(|| "none".to_owned(), |version| version.to_string())
    )]
    ContextNotReached {
        /// The version in the request's context.
        required_version: Version,
        /// The newest version found on any replica that responded.
        newest: Option<Version>,
        /// The number of replicas that responded.
        responded: u32,
    },
    /// Too many replicas rejected the request or became unreachable for the quorum to be met.
    #[error(
        "quorum failed: {received} of {required} required replicas succeeded; {}",
        format_rejections(rejections, names)
    )]
    QuorumFailed {
        /// The quorum size (R or W).
        required: u32,
        /// The number of replicas that succeeded.
        received: u32,
        /// The nodes that rejected the request, with their reasons.
        rejections: Vec<(NodeId, ReplicaRejection)>,
        /// The names of the nodes in `rejections`. It is empty until the coordinator adds them.
        names: BTreeMap<NodeId, String>,
        /// [`Outcome::Failed`] if every contacted replica rejected the request, otherwise
        /// [`Outcome::Unknown`].
        outcome: Outcome,
    },
}

/// An operation or option that only some kinds of keyspace support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyspaceFeature {
    /// The named operation, which requires a strong keyspace.
    StrongOnly(&'static str),
    /// The named option, which applies only to quorum keyspaces.
    QuorumOption(&'static str),
    /// The named option, which is valid only on writes to a strong keyspace but was used on a read.
    WriteOption(&'static str),
    /// The `consistency` option of a read, which applies only to strong keyspaces.
    Consistency,
    /// Adding to a counter.
    Increment,
    /// Adding or removing set elements.
    UpdateSet,
    /// Changing named fields.
    UpdateFields,
    /// Reading named fields.
    GetFields,
    /// A set in a field, which a hash cannot hold.
    SetInField,
    /// Watching keys, which in a quorum keyspace requires a change feed.
    Watch,
}

impl KeyspaceFeature {
    /// Explains why the keyspace does not support this feature, and what to do instead.
    fn unsupported_message(self, keyspace: &str, merge: MergeStrategy) -> String {
        let actual = match merge {
            MergeStrategy::Lww => "last-write-wins".to_owned(),
            _ => format!("a {} keyspace", merge.name()),
        };
        let requires = |operation: &str, kind: &str, flag: &str| {
            format!(
                "{operation} requires a {kind} keyspace; {keyspace:?} is {actual}. Create one with \
                 `coterie keyspace create NAME {flag}`"
            )
        };
        match self {
            KeyspaceFeature::StrongOnly(operation) => {
                requires(operation, "strong", "--mode strong")
            }
            KeyspaceFeature::Increment => {
                requires("increment", "record or strong", "--merge record")
            }
            KeyspaceFeature::UpdateSet => {
                requires("a set update", "record or strong", "--merge record")
            }
            KeyspaceFeature::UpdateFields => {
                requires("an update of fields", "record or strong", "--merge record")
            }
            KeyspaceFeature::GetFields => {
                requires("a read of fields", "record or strong", "--merge record")
            }
            KeyspaceFeature::SetInField => format!(
                "a field cannot hold a set in strong keyspace {keyspace:?}; store the set at a key \
                 of its own, or use a record keyspace"
            ),
            KeyspaceFeature::Watch => format!(
                "quorum keyspace {keyspace:?} cannot be watched because it has no change feed; \
                 enable one with `coterie keyspace alter {keyspace} --feed-retention 24h`"
            ),
            KeyspaceFeature::QuorumOption(option) => format!(
                "{option} does not apply to strong keyspace {keyspace:?}; use consistency \
                 (linearizable, lease or stale) on a read, and omit it on a write"
            ),
            KeyspaceFeature::Consistency => format!(
                "consistency does not apply to quorum keyspace {keyspace:?}; use level (such as \
                 quorum) or r"
            ),
            KeyspaceFeature::WriteOption(option) => {
                format!("{option} does not apply to a read from keyspace {keyspace:?}; omit it")
            }
        }
    }
}

/// The replicas of a partition that the coordinator cannot reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaOutage {
    /// The number of replicas of the partition.
    replicas: usize,
    /// The sorted names of the nodes that are down.
    down: Vec<String>,
    /// The name of the request's level and the regions in which it cannot be met, if the level
    /// counts replicas by region.
    unmet_level: Option<Box<(&'static str, Vec<String>)>>,
}

impl ReplicaOutage {
    /// Describes an outage of the named nodes. Returns `None` if no node is down.
    pub fn new(replicas: usize, down: impl Iterator<Item = String>) -> Option<Self> {
        let mut down: Vec<String> = down.collect();
        down.sort();
        (!down.is_empty()).then_some(ReplicaOutage { replicas, down, unmet_level: None })
    }

    /// Adds the regions that have too few reachable replicas for the level named `level`.
    #[must_use]
    pub fn with_unmet_level(self, level: &'static str, regions: Vec<String>) -> Self {
        let unmet_level = (!regions.is_empty()).then(|| Box::new((level, regions)));
        ReplicaOutage { unmet_level, ..self }
    }
}

impl fmt::Display for ReplicaOutage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReplicaOutage { replicas, down, unmet_level } = self;
        let names = down.join(", ");
        match down.len() {
            1 if *replicas == 1 => write!(f, "the only replica is down ({names})"),
            1 => write!(f, "1 of {replicas} replicas is down ({names})"),
            count => write!(f, "{count} of {replicas} replicas are down ({names})"),
        }?;
        let Some((level, regions)) = unmet_level.as_deref() else { return Ok(()) };
        let noun = if regions.len() == 1 { "region" } else { "regions" };
        write!(f, ", so level {level} cannot be met in {noun} {}", regions.join(", "))
    }
}

fn format_rejections(
    rejections: &[(NodeId, ReplicaRejection)],
    names: &BTreeMap<NodeId, String>,
) -> String {
    if rejections.is_empty() {
        return "the others were unreachable, disconnected or still refilling".to_owned();
    }
    let entry = |(node, rejection): &(NodeId, ReplicaRejection)| match names.get(node) {
        Some(name) => format!("{name} ({rejection})"),
        None => format!("{node} ({rejection})"),
    };
    let entries: Vec<String> = rejections.iter().map(entry).collect();
    format!("rejected by {}", entries.join(", "))
}

/// Formats the position of the failed operation in a transaction, for an error message. Returns an
/// empty string for index 0. A conditional write outside a transaction also has index 0, and
/// mentioning an operation number would confuse its caller.
fn format_condition_position(index: usize) -> String {
    if index == 0 { String::new() } else { format!(" at operation {index}") }
}

fn format_operation_label(index: Option<usize>) -> String {
    index.map_or_else(|| "the operation".to_owned(), |index| format!("operation {index}"))
}

fn format_group(name: &str) -> String {
    if name == "system" { "the system group".to_owned() } else { format!("shard {name}") }
}

/// What has failed a condition, other than the version or the value of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConditionCause {
    /// An increment would have passed this bound.
    Bound(BoundViolation),
    /// This field of a hash is not as expected.
    Field(FieldState),
}

fn format_condition_failure(
    current: Option<&StoredValue>,
    cause: Option<&ConditionCause>,
) -> String {
    match (cause, current) {
        (Some(ConditionCause::Bound(bound)), _) => bound.to_string(),
        (Some(ConditionCause::Field(field)), _) => field.to_string(),
        (None, None) => "the key has no value".to_owned(),
        (None, Some(current)) => {
            format!("the key was last modified at version {}", current.modified)
        }
    }
}

/// Suggested retry delay after an overload error. It is a few times the latency of a typical
/// request, so that some of the in-flight work has completed before the retry.
const OVERLOAD_RETRY_AFTER: Duration = Duration::from_millis(50);

/// Suggested retry delay after a conflict. A transaction holds its locks for two Raft rounds.
const CONFLICT_RETRY_AFTER: Duration = Duration::from_millis(10);

/// Suggested retry delay when a disk or a quota is full. It is long because space is freed only by
/// deletes, by a storage checkpoint or by an operator.
const DISK_FULL_RETRY_AFTER: Duration = Duration::from_secs(5);

impl RequestError {
    /// Returns the error for an invalid request field. `field` is the field's name, and `problem`
    /// describes what is wrong with its value.
    pub fn invalid_field(field: &'static str, problem: impl ToString) -> RequestError {
        RequestError::Invalid { field, problem: problem.to_string() }
    }

    /// Returns the error for an operation that does not apply to the value of the request's key.
    pub fn wrong_value(problem: ValueError) -> RequestError {
        RequestError::WrongValue { operation_index: None, target: None, problem }
    }

    /// Returns the error for a node that cannot serve requests, for example because it has not
    /// joined its cluster yet or is shutting down. `reason` is included in the error message.
    pub fn not_serving(reason: impl ToString) -> RequestError {
        RequestError::NotServing { reason: reason.to_string() }
    }

    /// Returns the error for a causal context that is malformed or does not match the keyspace's
    /// merge type.
    pub fn invalid_context(problem: &str) -> RequestError {
        RequestError::invalid_field("context", problem)
    }

    /// Returns the error for an operation or option that the keyspace does not support.
    pub fn feature_not_available(
        feature: KeyspaceFeature,
        keyspace: &str,
        merge: MergeStrategy,
    ) -> Self {
        RequestError::NotAvailable { feature, keyspace: keyspace.to_owned(), merge }
    }

    /// Creates a [`RequestError::QuorumUnavailable`]. The coordinator later adds the names of the
    /// replicas that are down.
    pub fn quorum_unavailable(required: u32, reachable: u32) -> RequestError {
        RequestError::QuorumUnavailable { required, reachable, outage: None }
    }

    /// Creates a [`RequestError::QuorumFailed`]. The coordinator later adds the names of the
    /// replicas that rejected the request.
    pub fn quorum_failed(
        required: u32,
        received: u32,
        rejections: Vec<(NodeId, ReplicaRejection)>,
        outcome: Outcome,
    ) -> RequestError {
        let names = BTreeMap::new();
        RequestError::QuorumFailed { required, received, rejections, names, outcome }
    }

    /// Adds the names of the rejecting nodes to a quorum failure.
    #[must_use]
    pub fn with_node_names(mut self, name_of: impl Fn(NodeId) -> String) -> RequestError {
        if let RequestError::QuorumFailed { rejections, names, .. } = &mut self {
            *names = rejections.iter().map(|(node, _)| (*node, name_of(*node))).collect();
        }
        self
    }

    /// Converts a quorum failure without effect into the error for the access level of the keyspace
    /// `name`, if a replica has rejected the request because of that level. A request that only reads
    /// has no effect, even if other replicas have served it.
    #[must_use]
    pub fn with_access_level_of(self, name: &str, writes: bool) -> RequestError {
        let RequestError::QuorumFailed { rejections, outcome, .. } = &self else { return self };
        let may_have_effect = writes && *outcome == Outcome::Unknown;
        let has = |reason| !may_have_effect && rejections.iter().any(|(_, it)| *it == reason);
        if has(ReplicaRejection::Sealed) {
            RequestError::KeyspaceRestoring { name: name.to_owned() }
        } else if has(ReplicaRejection::ReadOnly) {
            RequestError::ReadOnly { name: name.to_owned() }
        } else {
            self
        }
    }

    /// Marks a timeout or quorum failure as having had no effect. Used when a write fails before it
    /// has modified anything.
    #[must_use]
    pub fn marked_as_having_no_effect(mut self) -> RequestError {
        if let RequestError::Timeout { outcome, .. } | RequestError::QuorumFailed { outcome, .. } =
            &mut self
        {
            *outcome = Outcome::Failed;
        }
        self
    }

    /// Returns what is known about the effect of the failed request.
    pub fn outcome(&self) -> Outcome {
        match self {
            RequestError::Timeout { outcome, .. } | RequestError::QuorumFailed { outcome, .. } => {
                *outcome
            }
            // All other variants have a fixed outcome, which is defined in the `kinds!` table at
            // the end of this file.
            _ => self.kind().outcome.unwrap_or(Outcome::Unknown),
        }
    }

    /// Returns a start time for a new session, in Unix milliseconds, if the error requires one.
    pub fn usable_session_start_ms(&self) -> Option<u64> {
        let RequestError::Session(error) = self else { return None };
        error.usable_start_ms()
    }

    /// Returns how long a client should wait before it retries, or `None` if waiting does not help.
    pub fn retry_after(&self) -> Option<Duration> {
        if let RequestError::RateLimited { retry_after, .. } = self {
            return Some(*retry_after);
        }
        match self.code() {
            OVERLOADED => Some(OVERLOAD_RETRY_AFTER),
            TRANSACTION_CONFLICT => Some(CONFLICT_RETRY_AFTER),
            DISK_FULL | QUOTA_EXCEEDED => Some(DISK_FULL_RETRY_AFTER),
            _ => None,
        }
    }

    /// Returns the stable, machine-readable error code. gRPC, HTTP and metrics all use the same
    /// code.
    pub fn code(&self) -> &'static str {
        self.kind().code
    }
}

/// Returns the rejection reason if all replicas gave the same one.
fn unanimous_rejection(rejections: &[(NodeId, ReplicaRejection)]) -> Option<ReplicaRejection> {
    let (_, first) = rejections.first()?;
    rejections.iter().all(|(_, rejection)| rejection == first).then_some(*first)
}

/// How an error is reported to clients: its error code, outcome, gRPC status, HTTP status and CLI
/// exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorKind {
    /// The stable, machine-readable error code.
    pub code: &'static str,
    /// What is known about the effect of the request, or `None` if the error carries its own
    /// outcome.
    pub outcome: Option<Outcome>,
    /// The gRPC status code.
    pub grpc: GrpcCode,
    /// The HTTP status code.
    pub http: u16,
    /// The CLI exit code, or `None` if it depends on the outcome.
    pub exit: Option<CliExitCode>,
}

/// The gRPC status codes that errors map to. The discriminants are the wire values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the gRPC documentation defines these codes")]
pub enum GrpcCode {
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

/// The non-zero exit codes of the CLI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CliExitCode {
    /// The request failed without effect, or the failure does not concern a single request.
    Failed = 1,
    /// An argument, setting, key or value is invalid.
    Usage = 2,
    /// The key has no value.
    NotFound = 3,
    /// The cluster is unavailable. Nothing was changed, so it is safe to retry.
    Unavailable = 4,
    /// The write may or may not have been applied.
    Unknown = 5,
    /// A condition was not met.
    Condition = 6,
    /// Authentication or authorization failed.
    Denied = 7,
    /// A lock was lost while the command that it protects was running.
    LockLost = 8,
}

/// Expands the error table into an exhaustive `match`, so that the compiler catches a missing
/// variant, and into the list `ErrorKind::ALL`.
macro_rules! kinds {
    ($($error:pat $(if $guard:expr)? =>
        $code:expr, $outcome:expr, $grpc:ident, $http:literal, $exit:expr;)*) => {
        impl ErrorKind {
            /// Every kind of error, one for each row of the `kinds!` table.
            pub const ALL: &[ErrorKind] = &[$(
                ErrorKind {
                    code: $code, outcome: $outcome, grpc: GrpcCode::$grpc, http: $http, exit: $exit,
                },
            )*];
        }

        impl RequestError {
            /// Returns the classification of this error.
            pub fn kind(&self) -> ErrorKind {
                match self {$(
                    $error $(if $guard)? => ErrorKind {
                        code: $code, outcome: $outcome, grpc: GrpcCode::$grpc, http: $http, exit: $exit,
                    },
                )*}
            }
        }
    };
}

const DISK_FULL: &str = "disk_full";
const QUOTA_EXCEEDED: &str = "quota_exceeded";

// Short names for the values in the outcome and exit code columns of the `kinds!` table below.
const NOT_ATTEMPTED: Option<Outcome> = Some(Outcome::NotAttempted);
const FAILED: Option<Outcome> = Some(Outcome::Failed);
const UNKNOWN: Option<Outcome> = Some(Outcome::Unknown);
const EXIT_USAGE: Option<CliExitCode> = Some(CliExitCode::Usage);
const EXIT_FAILED: Option<CliExitCode> = Some(CliExitCode::Failed);

use RequestError as E;

kinds! {
    // Each row maps an error pattern to its error code, outcome, gRPC status, HTTP status and CLI
    // exit code.
    E::Invalid { .. } => INVALID_ARGUMENT, NOT_ATTEMPTED, InvalidArgument, 400, EXIT_USAGE;
    E::TooLarge { .. } | E::TransactionTooLarge { .. } | E::TransactionReadLimit { .. }
    | E::ResponseTooLarge { .. } | E::ResultsTooLarge { .. } =>
        TOO_LARGE, NOT_ATTEMPTED, OutOfRange, 413, EXIT_USAGE;
    E::Denied(AccessError::Forbidden { .. } | AccessError::Blocked { .. }) =>
        "permission_denied", NOT_ATTEMPTED, PermissionDenied, 403, Some(CliExitCode::Denied);
    E::Denied(_) => "unauthenticated", NOT_ATTEMPTED, Unauthenticated, 401, Some(CliExitCode::Denied);
    E::UnknownKeyspace { .. } => UNKNOWN_KEYSPACE, NOT_ATTEMPTED, NotFound, 404, EXIT_USAGE;
    E::NotAvailable { .. } => NOT_AVAILABLE, NOT_ATTEMPTED, FailedPrecondition, 400, EXIT_USAGE;
    E::Rejected { .. } => "rejected", NOT_ATTEMPTED, FailedPrecondition, 409, EXIT_FAILED;
    E::QuorumUnavailable { .. } => "quorum_unavailable", NOT_ATTEMPTED, Unavailable, 503, None;
    E::NotServing { .. } | E::ShardTimeBehind => NOT_SERVING, NOT_ATTEMPTED, Unavailable, 503, None;
    E::KeyspaceRestoring { .. } => "keyspace_restoring", NOT_ATTEMPTED, Unavailable, 503, None;
    E::ReadOnly { .. } => "read_only", NOT_ATTEMPTED, FailedPrecondition, 409, EXIT_FAILED;
    E::NoLeader { .. } => "no_leader", NOT_ATTEMPTED, Unavailable, 503, None;
    E::Overloaded { .. } | E::ShareExceeded { .. } | E::GroupOverloaded { .. } | E::EvictionBehind { .. } =>
        OVERLOADED, NOT_ATTEMPTED, ResourceExhausted, 429, None;
    E::ShardDiskFull { .. } => DISK_FULL, NOT_ATTEMPTED, ResourceExhausted, 507, None;
    E::QuotaExceeded { .. } => QUOTA_EXCEEDED, FAILED, ResourceExhausted, 507, EXIT_FAILED;
    E::Conflict => TRANSACTION_CONFLICT, NOT_ATTEMPTED, Aborted, 409, None;
    E::RateLimited { .. } => "rate_limited", NOT_ATTEMPTED, ResourceExhausted, 429, None;
    E::ConditionFailed { .. } =>
        CONDITION_FAILED, FAILED, FailedPrecondition, 412, Some(CliExitCode::Condition);
    E::WrongValue { .. } => "wrong_value", FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::Session(SessionError::Unknown { .. } | SessionError::StartInFuture { .. }) =>
        SESSION_UNKNOWN, FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::Session(SessionError::Acknowledged { .. }) =>
        SESSION_ACKNOWLEDGED, FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::Session(SessionError::WindowExceeded { .. }) =>
        SESSION_WINDOW_EXCEEDED, FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::Session(SessionError::Reused { .. } | SessionError::StartChanged { .. }) =>
        SESSION_REUSED, FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::IdempotencyKeyExpired { .. } =>
        "idempotency_key_expired", UNKNOWN, FailedPrecondition, 409, None;
    E::IdempotencyKeyReused =>
        "idempotency_key_reused", FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::Superseded => SUPERSEDED, UNKNOWN, FailedPrecondition, 409, None;
    E::InvalidStamp { .. } => INVALID_STAMP, NOT_ATTEMPTED, FailedPrecondition, 409, EXIT_FAILED;
    E::UnsafeRetry => "unsafe_retry", UNKNOWN, Unknown, 504, None;
    E::TooManySiblings => "too_many_siblings", FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::RecordTooLarge => "record_too_large", FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::OutOfRange => "out_of_range", FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::SeveralSiblings { .. } => "several_siblings", FAILED, FailedPrecondition, 409, EXIT_FAILED;
    E::ContextNotReached { .. } => "context_not_reached", FAILED, Aborted, 409, None;
    E::Timeout { .. } => "timeout", None, DeadlineExceeded, 504, None;
    E::Unfinished { .. } => "unfinished", UNKNOWN, Aborted, 504, EXIT_FAILED;
    E::OutcomeUnknown { .. } => "timeout", UNKNOWN, DeadlineExceeded, 504, None;
    E::QuorumFailed { rejections, .. } if unanimous_rejection(rejections) == Some(ReplicaRejection::Expired) =>
        "timeout", None, DeadlineExceeded, 504, None;
    E::QuorumFailed { rejections, outcome: Outcome::Unknown, .. }
        if unanimous_rejection(rejections) == Some(ReplicaRejection::DiskFull) => DISK_FULL, UNKNOWN, Unknown, 504, None;
    E::QuorumFailed { rejections, outcome: Outcome::Unknown, .. }
        if unanimous_rejection(rejections) == Some(ReplicaRejection::Overloaded) =>
        OVERLOADED, UNKNOWN, Unknown, 504, None;
    E::QuorumFailed { outcome: Outcome::Unknown, .. } =>
        "quorum_failed", UNKNOWN, Unknown, 504, None;
    E::QuorumFailed { rejections, .. } if unanimous_rejection(rejections) == Some(ReplicaRejection::DiskFull) =>
        DISK_FULL, None, ResourceExhausted, 507, None;
    E::QuorumFailed { rejections, .. } if unanimous_rejection(rejections) == Some(ReplicaRejection::Overloaded) =>
        OVERLOADED, None, ResourceExhausted, 429, None;
    E::QuorumFailed { .. } => "quorum_failed", None, Aborted, 500, None;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seal_makes_a_partly_served_read_retryable_but_not_a_write() {
        let rejections = vec![(NodeId(2), ReplicaRejection::Sealed)];
        let error = RequestError::quorum_failed(2, 1, rejections, Outcome::Unknown);
        let read = error.clone().with_access_level_of("orders", false);
        assert!(matches!(read, RequestError::KeyspaceRestoring { .. }), "{read}");
        assert_eq!(error.with_access_level_of("orders", true).outcome(), Outcome::Unknown);
    }
}
