//! The reasons why a command is rejected, and their encoding in a reply. Also the reasons why a
//! request fails before or after the state machine applies it.

use coterie_primitives::SESSION_WINDOW;

use crate::cluster::system::lifecycle::Access;
use crate::codec::{codec_discriminants, codec_enum};
use crate::shard::field_preview::{FieldState, Preview};
use crate::shard::stored::StoredValue;
use crate::types::NodeId;

/// The reason why a command was rejected without changing anything.
///
/// Rejections are deterministic across replicas. `op_index` is the zero-based index of the
/// operation in its transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteRejection {
    /// The condition of a compare-and-set or check operation did not hold, or the result of an
    /// increment would be outside its bounds.
    #[error("the condition of operation {op_index} failed")]
    ConditionFailed {
        /// The zero-based index of the rejected operation in its transaction.
        op_index: usize,
        /// The key's value when the condition was evaluated, including earlier writes of the same
        /// transaction. `None` if the key had no value.
        ///
        /// If the reply was too large to cache in full, a retry gets the value's revisions but not
        /// its bytes. The client must then read the key to get the bytes.
        current: Option<StoredValue>,
    },
    /// Like `ConditionFailed`, for a condition on a field of a hash.
    #[error("the condition of operation {op_index} failed: {field}")]
    FieldConditionFailed {
        /// The zero-based index of the rejected operation in its transaction.
        op_index: usize,
        /// The header of the hash, or `None` if the key had no value.
        current: Option<StoredValue>,
        /// The field when the condition was evaluated.
        field: Box<FieldState>,
    },
    /// Like `WrongValue`, for one field of a hash.
    #[error("operation {op_index} cannot be applied to field {name}: {problem}")]
    WrongField {
        /// The zero-based index of the rejected operation in its transaction.
        op_index: usize,
        /// The name of the field.
        name: Preview,
        /// Why the operation cannot be applied to the field.
        problem: ValueError,
    },
    /// An operation would exceed the value size limit, or the transaction would exceed
    /// `MAX_TXN_RESULT_BYTES` or `MAX_TXN_READ_BYTES`.
    #[error(
        "operation {op_index} would produce a value of {bytes} bytes; the limit is {max_bytes}"
    )]
    ValueTooLarge {
        /// The zero-based index of the rejected operation in its transaction.
        op_index: usize,
        /// The size in bytes of the new value, or of the results or stored values up to and
        /// including this operation.
        bytes: u64,
        /// The limit that was exceeded, in bytes.
        max_bytes: u64,
    },
    /// The transaction would exceed its [write limit](crate::shard::machine::max_txn_write_bytes).
    #[error("the transaction would write at least {bytes} bytes; the limit is {max_bytes}")]
    WritesTooLarge {
        /// The size of the writes, in bytes, at the point where execution stopped.
        bytes: u64,
        /// The limit, in bytes.
        max_bytes: u64,
    },
    /// The transaction would return more than its caller has reserved. The rejection is not cached
    /// in the session, so the command can be retried with a higher limit.
    #[error("the transaction would return {bytes} bytes; the limit is {max_bytes}")]
    ResultsTooLarge {
        /// The size of the returned values, in bytes.
        bytes: u64,
        /// The command's [limit](crate::shard::command::Command::max_result_bytes).
        max_bytes: u64,
    },
    /// The operation cannot be applied to the key's current value, for example because the value
    /// has the wrong type.
    #[error("operation {op_index} cannot be applied: {problem}")]
    WrongValue {
        /// The zero-based index of the rejected operation in its transaction.
        op_index: usize,
        /// Why the operation cannot be applied to the value.
        problem: ValueError,
    },
    /// A transaction across shards has locked one of the keys. A prepare is also rejected if an
    /// older request has reserved a key, or if the shard is not currently accepting prepares. The
    /// rejection is not cached in the session, so the command can be retried.
    #[error("a key is locked by another transaction")]
    Conflict,
    /// The shard has this [access level](crate::shard::access), which does not allow the command. The
    /// rejection is not cached in the session, because the level can change.
    #[error("the shard is read-only or sealed")]
    Restricted(Access),
    /// The command failed the deduplication check of its client session.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// The command cannot be decoded or is not allowed, for example because it refers to a keyspace
    /// that the group does not replicate.
    #[error("invalid command: {detail}")]
    Malformed {
        /// A human-readable description of the problem.
        detail: String,
    },
}

/// The reason why an action cannot be applied to a key's current value. The discriminants are part
/// of the reply encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// A get was applied to a set that cannot be returned as one JSON array.
    #[error(
        "get returns a set only if it has at most 10,000 members that total at most 1 MiB and \
         are all UTF-8; read it in pages with `coterie elements`, ListElements or ?elements=true"
    )]
    SetNeedsPaging = 1,
    /// A set update was applied to a value that is not a set.
    #[error("the value is not a set, but the operation requires one")]
    NotASet = 2,
    /// An increment or a comparison was applied to a value that is not a signed 64-bit integer in
    /// canonical decimal form. For example, `+1` and `01` are rejected.
    #[error("the value is not a signed 64-bit decimal integer")]
    NotAnInteger = 3,
    /// The result of an increment or decrement would not fit in an `i64`.
    #[error("the result would overflow a signed 64-bit integer")]
    Overflow = 4,
    /// An operation on the content of a value was applied to a collection.
    #[error(
        "the value is a hash, list, set, sorted set or stream, but the operation requires a string \
         or an integer"
    )]
    IsCollection = 5,
    /// The elements of a value were requested, but it is not a collection.
    #[error("the value is not a hash, list, set, sorted set or stream; read it with get")]
    NotACollection = 6,
    /// An update of a set or a hash found a malformed row, or another member with the same digest.
    #[error("the collection is corrupt; delete the key or restore it from a backup")]
    CorruptCollection = 7,
    /// Named fields were read or updated, but the key holds neither a record nor a hash.
    #[error("the value has no named fields; read it with get, or delete the key first")]
    NotARecord = 8,
    /// An entry was appended to, or a range of IDs was read from, a value that is not a stream.
    #[error("the value is not a stream, but the operation requires one")]
    NotAStream = 9,
    /// Like `NotAnInteger`, for a field of a hash.
    #[error("the field is not a signed 64-bit decimal integer")]
    FieldNotAnInteger = 10,
    /// The requested fields of a hash cannot be returned in one response.
    #[error(
        "get returns at most 10,000 fields that total at most 4 MiB and have UTF-8 names; select \
         fewer fields, or read the hash in pages with `coterie elements`, ListElements or \
         ?elements=true"
    )]
    HashNeedsPaging = 11,
}

/// A [`ValueError`], with the field of a hash that has caused it, if any.
#[derive(Debug)]
pub(super) struct ActionError {
    problem: ValueError,
    field: Option<Preview>,
}

impl From<ValueError> for ActionError {
    fn from(problem: ValueError) -> ActionError {
        ActionError { problem, field: None }
    }
}

impl ActionError {
    pub(super) fn for_field(name: &[u8], problem: ValueError) -> ActionError {
        ActionError { problem, field: Some(Preview::new(name)) }
    }

    pub(super) fn into_rejection(self, op_index: usize) -> WriteRejection {
        let ActionError { problem, field } = self;
        match field {
            Some(name) => WriteRejection::WrongField { op_index, name, problem },
            None => WriteRejection::WrongValue { op_index, problem },
        }
    }
}

impl ValueError {
    pub(super) const ALL: [ValueError; 11] = [
        Self::SetNeedsPaging,
        Self::NotASet,
        Self::NotAnInteger,
        Self::Overflow,
        Self::IsCollection,
        Self::NotACollection,
        Self::CorruptCollection,
        Self::NotARecord,
        Self::NotAStream,
        Self::FieldNotAnInteger,
        Self::HashNeedsPaging,
    ];
}

/// The reason why the state machine's deduplication check rejected a command. The check compares
/// the command's sequence number with the state that the group keeps for the client's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The group does not know the session, and may have forgotten it. This attempt was not
    /// executed, but an earlier attempt may have been.
    #[error(
        "the session is unknown or has expired, so this attempt (sequence number {sequence}) was \
         not executed; check whether an earlier attempt was applied, then open a new session with \
         a new ID and the start time {usable_start_ms}"
    )]
    Unknown {
        /// The sequence number of the rejected command within its session.
        sequence: u64,
        /// A start time that the group accepts for a new session, in Unix milliseconds.
        usable_start_ms: u64,
    },
    /// The session was not opened, because its start time is too far ahead of the group's time.
    #[error(
        "this attempt was not executed, because the session's start time {started_ms} is ahead of \
         the cluster's time; open a new session with a new ID and the start time \
         {usable_start_ms} (Unix milliseconds)"
    )]
    StartInFuture {
        /// The start time in the rejected command.
        started_ms: u64,
        /// A start time that the group accepts for a new session.
        usable_start_ms: u64,
    },
    /// The group knows the session ID with a different start time.
    #[error(
        "this attempt was not executed, because the session was opened with the start time \
         {started_ms}; send the same start time with every write of a session"
    )]
    StartChanged {
        /// The start time with which the session was opened.
        started_ms: u64,
    },
    /// The client has already acknowledged this command, so its reply was discarded.
    #[error(
        "the result for sequence number {sequence} is no longer stored, because the client has \
         acknowledged all results up to {acknowledged}; use a higher sequence number for a new \
         write"
    )]
    Acknowledged {
        /// The sequence number of the rejected command within its session.
        sequence: u64,
        /// The sequence number up to which the client has acknowledged all results. It is at least
        /// `sequence`.
        acknowledged: u64,
    },
    /// The command's sequence number is more than `SESSION_WINDOW` ahead of the last acknowledged
    /// one. The window limits the number of replies that a session caches.
    #[error(
        "sequence number {sequence} is more than {SESSION_WINDOW} ahead of the last acknowledged \
         one ({acknowledged}); acknowledge the results of earlier writes first"
    )]
    WindowExceeded {
        /// The sequence number of the rejected command within its session.
        sequence: u64,
        /// The sequence number up to which the client has acknowledged all results.
        acknowledged: u64,
    },
    /// The client already used this sequence number for a different request in the same session.
    #[error(
        "this request was not executed, because sequence number {sequence} was already used for a \
         different request; use a new sequence number"
    )]
    Reused {
        /// The sequence number of the rejected command within its session.
        sequence: u64,
    },
}

impl SessionError {
    /// Returns a start time that the group accepts, if the client must open a new session.
    pub fn usable_start_ms(self) -> Option<u64> {
        match self {
            SessionError::Unknown { usable_start_ms, .. }
            | SessionError::StartInFuture { usable_start_ms, .. } => Some(usable_start_ms),
            _ => None,
        }
    }
}

codec_enum! { WriteRejection {
    1 => (WriteRejection::ConditionFailed { op_index, current }) op_index, current;
    2 => (WriteRejection::ValueTooLarge { op_index, bytes, max_bytes }) op_index, bytes, max_bytes;
    3 => (WriteRejection::WrongValue { op_index, problem }) op_index, problem;
    4 => (WriteRejection::Conflict);
    5 => (WriteRejection::Session(error)) error;
    6 => (WriteRejection::Malformed { detail }) detail;
    7 => (WriteRejection::WritesTooLarge { bytes, max_bytes }) bytes, max_bytes;
    8 => (WriteRejection::ResultsTooLarge { bytes, max_bytes }) bytes, max_bytes;
    9 => (WriteRejection::Restricted(level)) level;
    10 => (WriteRejection::FieldConditionFailed { op_index, current, field })
        op_index, current, field;
    11 => (WriteRejection::WrongField { op_index, name, problem }) op_index, name, problem;
} }

codec_discriminants! { ValueError }

codec_enum! { SessionError {
    0 => (SessionError::Unknown { sequence, usable_start_ms }) sequence, usable_start_ms;
    1 => (SessionError::StartInFuture { started_ms, usable_start_ms }) started_ms, usable_start_ms;
    2 => (SessionError::StartChanged { started_ms }) started_ms;
    3 => (SessionError::Acknowledged { sequence, acknowledged }) sequence, acknowledged;
    4 => (SessionError::WindowExceeded { sequence, acknowledged }) sequence, acknowledged;
    5 => (SessionError::Reused { sequence }) sequence;
} }

impl WriteRejection {
    /// Returns the index of the rejected operation, if the rejection concerns one.
    pub(super) fn op_index(&self) -> Option<usize> {
        match self {
            WriteRejection::ConditionFailed { op_index, .. }
            | WriteRejection::FieldConditionFailed { op_index, .. }
            | WriteRejection::WrongField { op_index, .. }
            | WriteRejection::ValueTooLarge { op_index, .. }
            | WriteRejection::WrongValue { op_index, .. } => Some(*op_index),
            _ => None,
        }
    }

    /// Converts the rejection of one shard's operations to that of the whole transaction. `indexes`
    /// holds the position of each of these operations in the transaction.
    pub(super) fn renumbered(mut self, indexes: &[usize]) -> WriteRejection {
        if let WriteRejection::ConditionFailed { op_index, .. }
        | WriteRejection::FieldConditionFailed { op_index, .. }
        | WriteRejection::WrongField { op_index, .. }
        | WriteRejection::ValueTooLarge { op_index, .. }
        | WriteRejection::WrongValue { op_index, .. } = &mut self
        {
            *op_index = indexes.get(*op_index).copied().unwrap_or_default();
        }
        self
    }
}

/// The reason why a forwarded request failed. The request had no effect, unless
/// [`ForwardRejection::may_have_taken_effect`] returns true.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardRejection {
    /// The receiver is not the group's leader. The sender can retry on the leader.
    #[error("the node is not the group's leader")]
    NotLeader {
        /// The current leader, if the node knows it.
        leader: Option<NodeId>,
    },
    /// The receiver hosts no replica of the group, so the sender must try another node.
    #[error("the node has no replica of the group")]
    NotReplica,
    /// The receiver has no capacity for the request. It is safe to retry after a backoff.
    #[error("the node is overloaded")]
    Overloaded,
    /// The deadline passed before processing started.
    #[error("the deadline expired before the request was processed")]
    Expired,
    /// The command was appended to the log, but its outcome is unknown. It may still be applied.
    #[error("the outcome is unknown; the command may still be applied")]
    Unknown,
    /// A different entry was committed at the command's log index, so the command will never be
    /// applied.
    #[error("the command was replaced in the Raft log and was not applied")]
    Lost,
    /// A storage error. The node's server log has the details.
    #[error("storage error on the node; see its server log for details")]
    Storage,
    /// The node is shutting down or has not joined the cluster yet.
    #[error("the node is not serving requests")]
    NotServing,
    /// The command needs the current time, and the leader knows too few clocks to confirm it.
    #[error(
        "the leader cannot start a TTL because it has clock readings from fewer than half of the \
         members; reconnect or remove the members that are down"
    )]
    TimeUnconfirmed,
    /// The command was applied, but its response did not fit in the leader's memory budget.
    #[error("the response did not fit in the leader's memory budget (--max-pending-bytes)")]
    ResponseDropped,
    /// The request would add data, and the leader or a majority of the voters has a full disk.
    #[error("the disk is full")]
    DiskFull,
    /// The request would add data, and the keyspace has reached its quota.
    #[error("the keyspace has reached its quota")]
    QuotaExceeded,
    /// The request would add data to a cache that is far above its quota. The sender retries.
    #[error("the shard has to evict keys first")]
    EvictionBehind,
    /// The shard has this [access level](crate::shard::access), which does not allow the request.
    #[error("the shard is read-only or sealed")]
    Restricted(Access),
}

impl ForwardRejection {
    /// Returns whether the request may have taken effect although it failed.
    pub fn may_have_taken_effect(self) -> bool {
        matches!(self, ForwardRejection::Unknown | ForwardRejection::ResponseDropped)
    }
}
