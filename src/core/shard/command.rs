//! The commands in the Raft log of a strong keyspace's shard, and their encoding.
//!
//! A command's outcome depends not only on the stored data, but also on the current time and the
//! maximum value size. These two can differ between replicas, so the command includes them.
//!
//! A command is encoded once, by the node that received the request. The same bytes are forwarded
//! to the leader, replicated and written to the WAL. See decision 0041 in `docs/decisions`. The
//! leader only fills in the time, which has a fixed position ([`Command::stamp_encoded`]).

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
pub use coterie_primitives::SESSION_WINDOW;
use smallvec::SmallVec;

use crate::cluster::compatibility::ProtocolVersion;
use crate::listing::KeyRange;
use crate::shard::codec::{
    COUNT_BYTES, DecodeError, Reader, bytes_len, put_bytes, put_list, put_option, put_tagged_bytes,
};
use crate::shard::cross_shard::CrossShardCommand;
use crate::shard::effects::{put_writes, read_writes, writes_len};
use crate::shard::integer::{Comparison, IntegerBounds};
use crate::shard::procedure::rows::WriteSet;
use crate::time::clock_skew::ConfirmedTime;
use crate::types::{ClientId, Expiry, Key, KeyspaceId, Revision, Sha256, Timestamp};

/// A state machine command, stored in one Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The time that a majority of the members' clocks had reached when the leader proposed the
    /// command, or 0 if that was unknown. The group's time and its revision advance to it.
    pub timestamp: Timestamp,
    /// The time from which [`Action::SetTtl`] counts, in Unix milliseconds. See [`ConfirmedTime`].
    pub ttl_start_ms: u64,
    /// The leader's maximum value size, which all replicas use for this command. If each replica
    /// used its own setting, the replicas could diverge.
    pub max_value_bytes: u32,
    /// The session and sequence number used for deduplication. Without them, a retry is executed
    /// again.
    pub session: Option<SessionTag>,
    /// The operation to execute.
    pub operation: Operation,
}

/// Identifies a command within a client session, so that retries can be detected (Ongaro 2014,
/// section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionTag {
    /// The client's session ID.
    pub client: ClientId,
    /// When the session started, in Unix milliseconds. It is the same in all commands of the
    /// session. See [`session_watermarks`](crate::shard::session_watermarks).
    pub started_ms: u64,
    /// The command's sequence number in the session, starting at 1.
    pub sequence: u64,
    /// The highest sequence number whose reply the client no longer needs. The group may discard
    /// its cached replies up to and including this number.
    pub acknowledged: u64,
    /// Hashes of the user and the operation, which distinguish a retry from a different request
    /// that reuses the sequence number. `None` until [`Command::set_fingerprint`] is called.
    pub request: Option<RequestFingerprint>,
}

/// Hashes that identify a request and its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestFingerprint {
    /// The hash of the user name, or 0 without a user.
    pub(crate) user: u64,
    /// The hash of the operation.
    pub(crate) operation: u64,
}

/// Identifies a client session within a Raft group. Two users that send the same client ID have
/// separate sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId {
    /// The random ID chosen by the client.
    pub(crate) client: ClientId,
    /// The hash of the user name, or 0 if authentication is disabled.
    pub(crate) user: u64,
}

impl RequestFingerprint {
    /// Hashes `user`, which is empty if there is none, and the encoded `request`.
    pub fn new(user: &str, request: &[u8]) -> RequestFingerprint {
        let user = if user.is_empty() { 0 } else { short_hash(user.as_bytes()) };
        RequestFingerprint { user, operation: short_hash(request) }
    }
}

impl SessionTag {
    /// Returns the ID of the session.
    pub(crate) fn id(&self) -> SessionId {
        SessionId { client: self.client, user: self.request.map_or(0, |request| request.user) }
    }
}

/// The operation that a command performs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Executes the operations in order and atomically. An empty list only opens or refreshes the
    /// session.
    Write(TxnOps),
    /// Deletes the first [batch](crate::shard::range_delete) of values in a range atomically.
    DeleteRange {
        /// The keys to delete.
        keys: Box<KeyRange>,
        /// Whether to delete nothing if the range has more than one batch of values.
        atomic: bool,
    },
    /// Stores the rows that a call of a [procedure](crate::shard::procedure) wrote at the leader.
    ///
    /// Only the leader proposes this, directly after the entries that the call saw. It has checked
    /// the call's locks and session, and later calls may already depend on the writes, so they are
    /// applied unconditionally.
    Effects {
        /// The rows to write.
        writes: WriteSet,
        /// The call's reply, which the session caches. `None` if it is not replicated.
        reply: Option<Bytes>,
    },
    /// Performs one step of a transaction across shards.
    CrossShard(Box<CrossShardCommand>),
    /// Expires a bounded number of sessions, least recently used first.
    ExpireSessions {
        /// Sessions whose last command has a timestamp before this time are expired.
        idle_since: Timestamp,
        /// Further sessions are expired while the estimated size of all sessions exceeds this.
        max_bytes: u64,
    },
    /// Sets the group's time back to the command's, if it is in the future (see
    /// [`is_time_ahead`](crate::shard::applied_state::AppliedState::is_time_ahead)). Revisions are
    /// not affected. The reply has one result, whose `count` is the correction in milliseconds.
    ResetTime,
    /// Raises the group's revision, so that the versions in a restored keyspace are higher than
    /// those in its backup. The group's time is not affected. Also raises the
    /// [session watermark](crate::shard::session_watermarks), so that a retry of a write in the
    /// backup is not executed again.
    RaiseRevision {
        /// The lower bound for the revision of this command, and therefore of all later writes.
        floor: Revision,
    },
    /// Raises the [watermark](crate::shard::tombstones) up to which tombstones may be removed.
    RaiseWatermark {
        /// The new watermark.
        watermark: Revision,
    },
    /// Records that the next incremental backup needs the tombstones above a revision.
    HoldTombstones {
        /// Identifies the backup destination. The hold replaces that holder's previous one.
        holder: u64,
        /// The revision as of which the shard was backed up.
        above: Revision,
    },
    /// Enables or disables the [change feed](crate::shard::feed).
    SetFeed {
        /// The generation of the keyspace's feed settings. The command has no effect unless it is
        /// higher than that of all earlier commands.
        generation: u64,
        /// Whether to record the changes of later entries.
        is_enabled: bool,
    },
}

impl Operation {
    /// Returns the operations on keys that the command evaluates.
    pub fn ops(&self) -> &[TxnOp] {
        match self {
            Operation::Write(ops) => ops,
            Operation::CrossShard(step) => step.ops(),
            _ => &[],
        }
    }
}

/// Returns the size of the largest reply of a procedure that a session caches. It leaves space for
/// one value of the maximum size, so that a retried pop never loses its element.
pub fn max_cached_call_reply_bytes(max_value_bytes: u32) -> usize {
    max_value_bytes as usize + (256 << 10)
}

/// The operations of a transaction. Most commands have only one, which needs no allocation.
pub type TxnOps = SmallVec<[TxnOp; 1]>;

/// One operation of a transaction: an action on a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnOp {
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: Key,
    /// The action to perform.
    pub action: Action,
}

/// An action on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets the value and clears any expiry.
    Put(Bytes),
    /// Deletes the value.
    Delete,
    /// Appends to the value. A missing value is treated as empty.
    Append(Bytes),
    /// Sets or deletes the value if a condition holds, and rejects the transaction otherwise.
    CompareAndSet {
        /// The condition that the key must meet.
        expect: Precondition,
        /// The new value, or `None` to delete the key.
        new_value: Option<Bytes>,
    },
    /// Rejects the transaction unless the condition holds.
    Check(Precondition),
    /// Sets the value and returns the previous one.
    GetAndSet(Bytes),
    /// Returns the value.
    Read,
    /// Deletes the value and returns it.
    GetAndDelete,
    /// Sets the value and keeps its expiry.
    Replace(Bytes),
    /// Adds to a decimal integer. A missing value is treated as 0.
    Add(i64),
    /// Like `Add`, but rejects the transaction if the result would be outside the bounds.
    BoundedAdd {
        /// The amount to add.
        by: i64,
        /// The limits on the result.
        bounds: IntegerBounds,
    },
    /// Adds and removes set elements. A missing value is treated as an empty set, and a set that
    /// becomes empty is deleted.
    UpdateSet(SetUpdate),
    /// Sets or clears the expiry. Has no effect on a missing key.
    SetExpiry(Option<Expiry>),
    /// Sets the expiry to this many milliseconds after the command is proposed. Has no effect on a
    /// missing key. Unlike `SetExpiry`, it does not depend on the sender's clock.
    SetTtl(u64),
}

/// Elements to add to and remove from a set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetUpdate {
    /// The elements to add.
    pub add: BTreeSet<Bytes>,
    /// The elements to remove. An element that is also in `add` stays in the set.
    ///
    /// In a quorum keyspace, where a set is a CRDT, a removal cancels only the additions that the
    /// writer has observed. If the request has no causal context, the observed additions come from
    /// a quorum read just before the update.
    pub remove: BTreeSet<Bytes>,
    /// The hash key of the set's [map](crate::shard::collection::map), if the update creates the set
    /// in a strong keyspace. The state machine has no source of randomness, so the coordinator
    /// chooses it, in [`Command::set_seeds`].
    pub seed: u128,
}

/// The maximum number of elements in all set updates of a command. Each element is a row that every
/// replica reads and writes while other Raft groups wait.
pub const MAX_UPDATED_SET_ELEMENTS: usize = 10_000;

impl SetUpdate {
    /// Returns the total size of the added and removed elements.
    pub(crate) fn value_bytes(&self) -> usize {
        self.add.iter().chain(&self.remove).map(Bytes::len).sum()
    }
}

/// The maximum length of an `i64` in decimal, including the sign.
const MAX_NUMBER_BYTES: usize = 20;

/// An upper bound on the size of a set's header.
const MAX_SET_HEADER_BYTES: usize = 64;

impl Action {
    /// Returns the action that adds `by` to an integer, subject to `bounds` if there are any.
    pub fn increment(by: i64, bounds: IntegerBounds) -> Action {
        if bounds == IntegerBounds::NONE {
            Action::Add(by)
        } else {
            Action::BoundedAdd { by, bounds }
        }
    }

    /// Returns the first protocol version that supports this action. It must not be proposed until
    /// that version is active.
    pub fn min_protocol_version(&self) -> ProtocolVersion {
        match self {
            #[cfg(any(test, feature = "testing"))]
            Action::Put(value) if value == crate::cluster::compatibility::NEXT_VERSION_VALUE => {
                ProtocolVersion::NEWEST
            }
            // There is no wildcard, so that the author of a new action must choose its version.
            Action::Put(_)
            | Action::Delete
            | Action::Append(_)
            | Action::CompareAndSet { .. }
            | Action::Check(_)
            | Action::GetAndSet(_)
            | Action::Read
            | Action::GetAndDelete
            | Action::Replace(_)
            | Action::Add(_)
            | Action::BoundedAdd { .. }
            | Action::UpdateSet(_)
            | Action::SetExpiry(_)
            | Action::SetTtl(_) => ProtocolVersion::FIRST,
        }
    }

    /// Returns the size of the value or elements carried by the action.
    pub fn value_bytes(&self) -> usize {
        match self {
            Action::Put(value)
            | Action::Append(value)
            | Action::GetAndSet(value)
            | Action::Replace(value) => value.len(),
            Action::CompareAndSet { new_value, .. } => new_value.as_ref().map_or(0, Bytes::len),
            Action::UpdateSet(update) => update.value_bytes(),
            _ => 0,
        }
    }

    /// Returns the number of set elements that the action adds and removes.
    pub fn set_element_count(&self) -> usize {
        match self {
            Action::UpdateSet(update) => update.add.len() + update.remove.len(),
            _ => 0,
        }
    }

    /// Returns the name of the API call for this action, such as "append", if only strong keyspaces
    /// support that call. The name is used in error messages.
    pub(crate) fn strong_only_call_name(&self) -> Option<&'static str> {
        match self {
            Action::Append(_) => Some("append"),
            Action::CompareAndSet { .. } => Some("compare-and-set"),
            Action::GetAndSet(_) => Some("get-and-set"),
            _ => None,
        }
    }

    /// Returns an upper bound on the size of the value that the action writes, given the maximum
    /// value size. The rows of a set's members are not included.
    pub fn max_result_bytes(&self, max_value_bytes: usize) -> usize {
        match self {
            Action::Append(_) | Action::SetExpiry(_) | Action::SetTtl(_) => max_value_bytes,
            Action::UpdateSet(_) => MAX_SET_HEADER_BYTES,
            Action::Add(_) | Action::BoundedAdd { .. } => MAX_NUMBER_BYTES,
            _ => self.value_bytes(),
        }
    }

    /// Returns whether the action never modifies the key.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Action::Check(_) | Action::Read)
    }

    /// Returns whether the action changes only the key's expiry.
    pub fn changes_only_expiry(&self) -> bool {
        matches!(self, Action::SetExpiry(_) | Action::SetTtl(_))
    }

    /// Returns whether the result includes the key's previous value.
    pub(crate) fn returns_value(&self) -> bool {
        matches!(self, Action::Read | Action::GetAndDelete | Action::GetAndSet(_))
    }

    /// Returns whether the action can store data, as opposed to reading it, removing it or changing
    /// its expiry. Such an action is rejected on a full disk.
    pub(crate) fn adds_data(&self) -> bool {
        match self {
            Action::Put(_)
            | Action::Append(_)
            | Action::GetAndSet(_)
            | Action::Replace(_)
            | Action::Add(_)
            | Action::BoundedAdd { .. } => true,
            Action::CompareAndSet { new_value, .. } => new_value.is_some(),
            Action::UpdateSet(update) => !update.add.is_empty(),
            Action::Delete
            | Action::GetAndDelete
            | Action::Check(_)
            | Action::Read
            | Action::SetExpiry(_)
            | Action::SetTtl(_) => false,
        }
    }
}

/// A condition on the current state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key has a value that was last modified at this revision.
    Revision(Revision),
    /// The key has exactly this value.
    Value(Bytes),
    /// The key's value is an integer that has this relation to the number. A missing value is
    /// treated as 0.
    Compare(Comparison, i64),
    /// The key has not been written or deleted after this revision. Restores use this condition so
    /// that a delayed transaction cannot overwrite a later write (decision 0047).
    ///
    /// For a deleted or missing key, the condition also fails if the revision is below the group's
    /// [watermark](crate::shard::tombstones), because a later tombstone may have been removed.
    UnmodifiedSince(Revision),
}

const DESCRIPTION: &str = "a command";
/// The format version of an encoded command.
const VERSION: u8 = 3;
/// The position of `timestamp` and `ttl_start_ms` in an encoded command.
const TIME_BYTES: std::ops::Range<usize> = 1..17;

const OPERATION_WRITE: u8 = 1;
const OPERATION_EXPIRE_SESSIONS: u8 = 2;
const OPERATION_RESET_TIME: u8 = 4;
const OPERATION_RAISE_REVISION: u8 = 7;
const OPERATION_RAISE_WATERMARK: u8 = 8;
const OPERATION_HOLD_TOMBSTONES: u8 = 9;
const OPERATION_DELETE_RANGE: u8 = 15;
const OPERATION_SET_FEED: u8 = 18;
const OPERATION_CROSS_SHARD: u8 = 10;
const OPERATION_EFFECTS: u8 = 19;

const ACTION_PUT: u8 = 1;
const ACTION_DELETE: u8 = 2;
const ACTION_APPEND: u8 = 3;
const ACTION_COMPARE_AND_SET: u8 = 4;
const ACTION_CHECK: u8 = 5;
const ACTION_GET_AND_SET: u8 = 6;
const ACTION_READ: u8 = 7;
const ACTION_GET_AND_DELETE: u8 = 8;
const ACTION_REPLACE: u8 = 9;
const ACTION_ADD: u8 = 10;
const ACTION_UPDATE_SET: u8 = 11;
const ACTION_SET_EXPIRY: u8 = 12;
const ACTION_SET_TTL: u8 = 13;
const ACTION_BOUNDED_ADD: u8 = 14;

const EXPECT_ABSENT: u8 = 1;
const EXPECT_PRESENT: u8 = 2;
const EXPECT_REVISION: u8 = 3;
const EXPECT_VALUE: u8 = 4;
const EXPECT_UNMODIFIED_SINCE: u8 = 6;
const EXPECT_COMPARE: u8 = 7;

impl Command {
    /// Creates a command without a session or a time.
    pub fn new(operation: Operation) -> Command {
        let timestamp = Timestamp(0);
        Command { timestamp, ttl_start_ms: 0, max_value_bytes: 0, session: None, operation }
    }

    /// Sets the time in an encoded command without decoding it. Returns bytes that are too short to
    /// be a command unchanged.
    pub fn stamp_encoded(command: Bytes, time: ConfirmedTime) -> Bytes {
        let mut command = BytesMut::from(command);
        if let Some(mut fields) = command.get_mut(TIME_BYTES) {
            fields.put_u64_le(Timestamp::from_wall_ms(time.reached_ms).0);
            fields.put_u64_le(time.ttl_start_ms);
        }
        command.freeze()
    }

    /// Returns whether the command must not be proposed without a confirmed time.
    pub fn needs_time(&self) -> bool {
        match &self.operation {
            Operation::Write(_) | Operation::CrossShard(_) => {
                self.operation.ops().iter().any(|op| matches!(op.action, Action::SetTtl(_)))
            }
            Operation::DeleteRange { .. } | Operation::Effects { .. } => false,
            Operation::RaiseWatermark { .. } | Operation::SetFeed { .. } => false,
            Operation::HoldTombstones { .. } => true,
            Operation::ResetTime => true,
            Operation::RaiseRevision { .. } => false,
            Operation::ExpireSessions { .. } => false,
        }
    }

    /// Stores hashes of `user` (empty if there is none) and of the operation in the command's
    /// session tag. Does nothing if the command has no session.
    ///
    /// If a different request later reuses the sequence number, its hashes do not match, and it is
    /// rejected instead of receiving this command's cached reply.
    pub fn set_fingerprint(&mut self, user: &str) {
        let Some(session) = &mut self.session else { return };
        let mut operation = Vec::with_capacity(operation_len(&self.operation));
        put_operation(&without_expiry_times(&self.operation), &mut operation);
        session.request = Some(RequestFingerprint::new(user, &operation));
    }

    /// Gives each set update a [seed](SetUpdate::seed) from `random`. Call this after
    /// [`set_fingerprint`](Self::set_fingerprint), because a retry gets other seeds.
    pub fn set_seeds(&mut self, random: &dyn Fn() -> u64) {
        let Operation::Write(ops) = &mut self.operation else { return };
        for op in ops {
            if let Action::UpdateSet(update) = &mut op.action {
                update.seed = u128::from(random()) << 64 | u128::from(random());
            }
        }
    }

    /// Encodes the command as the payload of a log entry.
    pub fn encode(&self) -> Bytes {
        // The Raft log retains this buffer, so it must not have spare capacity.
        let length = header_len(self.session.as_ref()) + operation_len(&self.operation);
        let mut out = Vec::with_capacity(length);
        out.put_u8(VERSION);
        out.put_u64_le(self.timestamp.0);
        out.put_u64_le(self.ttl_start_ms);
        out.put_u32_le(self.max_value_bytes);
        put_option(self.session.as_ref(), &mut out, |session, out| {
            out.put_u64_le(session.client.0);
            out.put_u64_le(session.started_ms);
            out.put_u64_le(session.sequence);
            out.put_u64_le(session.acknowledged);
            put_option(session.request.as_ref(), out, |request, out| {
                out.put_u64_le(request.user);
                out.put_u64_le(request.operation);
            });
        });
        put_operation(&self.operation, &mut out);
        debug_assert_eq!(out.len(), length, "invariant: the computed length is exact");
        out.into()
    }

    /// Decodes the payload of a log entry.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or use a format that this binary does not support.
    pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
        Command::read(Reader::with_version_check(DESCRIPTION, VERSION, bytes)?)
    }

    /// Like [`Command::decode`], but without copying the values. Each of them keeps all of `bytes`
    /// in memory, so it must be copied before it is stored.
    pub fn decode_shared(bytes: &Bytes) -> Result<Command, DecodeError> {
        Command::read(Reader::with_version_check(DESCRIPTION, VERSION, bytes)?.sharing(bytes))
    }

    fn read(mut reader: Reader<'_>) -> Result<Command, DecodeError> {
        let command = Command {
            timestamp: Timestamp(reader.read_u64()?),
            ttl_start_ms: reader.read_u64()?,
            max_value_bytes: reader.read_u32()?,
            session: reader.read_option("a command's session", |reader| {
                let client = ClientId(reader.read_u64()?);
                let started_ms = reader.read_u64()?;
                let sequence = reader.read_u64()?;
                let acknowledged = reader.read_u64()?;
                let request = reader.read_option("a command's fingerprint", |reader| {
                    let user = reader.read_u64()?;
                    Ok(RequestFingerprint { user, operation: reader.read_u64()? })
                })?;
                Ok(SessionTag { client, started_ms, sequence, acknowledged, request })
            })?,
            operation: read_operation(&mut reader)?,
        };
        reader.finish(command)
    }
}

/// Returns the operation with all expiry times set to 0. A retry computes a later expiry time from
/// the same TTL, and must still have the same fingerprint.
fn without_expiry_times(operation: &Operation) -> Cow<'_, Operation> {
    let has_expiry = |op: &TxnOp| matches!(op.action, Action::SetExpiry(Some(_)));
    match operation {
        Operation::Write(ops) if ops.iter().any(has_expiry) => {
            let mut ops = ops.clone();
            for op in ops.iter_mut().filter(|op| has_expiry(op)) {
                op.action = Action::SetExpiry(Some(Expiry(0)));
            }
            Cow::Owned(Operation::Write(ops))
        }
        _ => Cow::Borrowed(operation),
    }
}

/// Returns the first eight bytes of the SHA-256 digest.
fn short_hash(bytes: &[u8]) -> u64 {
    let hash = Sha256::digest(bytes).0.into_iter().take(8);
    hash.fold(0, |sum, byte| (sum << 8) | u64::from(byte))
}

/// Returns the encoded size of the fields that precede a command's operation.
fn header_len(session: Option<&SessionTag>) -> usize {
    let session_len = session.map_or(0, |session| 4 * 8 + 1 + session.request.map_or(0, |_| 2 * 8));
    TIME_BYTES.end + 4 + 1 + session_len
}

/// Returns the number of bytes that [`put_operation`] writes.
fn operation_len(operation: &Operation) -> usize {
    1 + match operation {
        Operation::Write(ops) => COUNT_BYTES + ops.iter().map(txn_op_len).sum::<usize>(),
        Operation::DeleteRange { keys, .. } => {
            let key_len = |key: &Key| COUNT_BYTES + key.as_bytes().len();
            key_len(&keys.start) + 1 + keys.end.as_ref().map_or(0, key_len) + 1
        }
        Operation::Effects { writes, reply } => {
            writes_len(writes) + 1 + reply.as_ref().map_or(0, bytes_len)
        }
        Operation::CrossShard(step) => step.encoded_len(),
        Operation::ResetTime => 0,
        Operation::SetFeed { .. } => 8 + 1,
        Operation::RaiseRevision { .. } | Operation::RaiseWatermark { .. } => 8,
        Operation::ExpireSessions { .. } | Operation::HoldTombstones { .. } => 2 * 8,
    }
}

/// Returns the number of bytes that [`put_txn_op`] writes.
fn txn_op_len(op: &TxnOp) -> usize {
    let precondition_len = |expect: &Precondition| match expect {
        Precondition::Absent | Precondition::Present => 1,
        Precondition::Value(value) => 1 + bytes_len(value),
        Precondition::Compare(..) => 1 + 1 + 8,
        Precondition::Revision(_) | Precondition::UnmodifiedSince(_) => 1 + 8,
    };
    let arguments_len = match &op.action {
        Action::Delete | Action::Read | Action::GetAndDelete => 0,
        Action::Put(value)
        | Action::Append(value)
        | Action::GetAndSet(value)
        | Action::Replace(value) => bytes_len(value),
        Action::CompareAndSet { expect, new_value } => {
            precondition_len(expect) + 1 + new_value.as_ref().map_or(0, bytes_len)
        }
        Action::Check(expect) => precondition_len(expect),
        Action::Add(_) | Action::SetTtl(_) => 8,
        Action::BoundedAdd { bounds, .. } => {
            8 + 2 + 8 * bounds.min.iter().chain(&bounds.max).count()
        }
        Action::UpdateSet(SetUpdate { add, remove, .. }) => {
            2 * COUNT_BYTES + 16 + add.iter().chain(remove).map(bytes_len).sum::<usize>()
        }
        Action::SetExpiry(expiry) => 1 + expiry.map_or(0, |_| 8),
    };
    4 + COUNT_BYTES + op.key.as_bytes().len() + 1 + arguments_len
}

fn put_operation(operation: &Operation, out: &mut Vec<u8>) {
    match operation {
        Operation::Write(ops) => {
            out.put_u8(OPERATION_WRITE);
            put_list(ops.iter(), out, put_txn_op);
        }
        Operation::Effects { writes, reply } => {
            out.put_u8(OPERATION_EFFECTS);
            put_writes(writes, out);
            put_option(reply.as_ref(), out, |reply, out| put_bytes(reply, out));
        }
        Operation::CrossShard(step) => {
            out.put_u8(OPERATION_CROSS_SHARD);
            step.encode(out);
        }
        Operation::ExpireSessions { idle_since, max_bytes } => {
            out.put_u8(OPERATION_EXPIRE_SESSIONS);
            out.put_u64_le(idle_since.0);
            out.put_u64_le(*max_bytes);
        }
        Operation::DeleteRange { keys, atomic } => {
            put_tagged_bytes(OPERATION_DELETE_RANGE, keys.start.as_bytes(), out);
            put_option(keys.end.as_ref(), out, |end, out| put_bytes(end.as_bytes(), out));
            out.put_u8(u8::from(*atomic));
        }
        Operation::ResetTime => out.put_u8(OPERATION_RESET_TIME),
        Operation::RaiseRevision { floor } => {
            out.put_u8(OPERATION_RAISE_REVISION);
            out.put_u64_le(floor.0);
        }
        Operation::SetFeed { generation, is_enabled } => {
            out.put_u8(OPERATION_SET_FEED);
            out.put_u64_le(*generation);
            out.put_u8(u8::from(*is_enabled));
        }
        Operation::RaiseWatermark { watermark } => {
            out.put_u8(OPERATION_RAISE_WATERMARK);
            out.put_u64_le(watermark.0);
        }
        Operation::HoldTombstones { holder, above } => {
            out.put_u8(OPERATION_HOLD_TOMBSTONES);
            out.put_u64_le(*holder);
            out.put_u64_le(above.0);
        }
    }
}

fn read_operation(reader: &mut Reader<'_>) -> Result<Operation, DecodeError> {
    match reader.read_u8()? {
        OPERATION_WRITE => reader.read_list(read_txn_op).map(Operation::Write),
        OPERATION_EFFECTS => Ok(Operation::Effects {
            writes: read_writes(reader)?,
            reply: reader.read_option("a call's reply", Reader::read_bytes)?,
        }),
        OPERATION_CROSS_SHARD => {
            Ok(Operation::CrossShard(Box::new(CrossShardCommand::decode(reader)?)))
        }
        OPERATION_EXPIRE_SESSIONS => {
            let idle_since = Timestamp(reader.read_u64()?);
            Ok(Operation::ExpireSessions { idle_since, max_bytes: reader.read_u64()? })
        }
        OPERATION_DELETE_RANGE => {
            let start = Key::new(reader.read_slice()?);
            let end =
                reader.read_option("a range's end", |reader| reader.read_slice().map(Key::new))?;
            let atomic = reader.read_flag("a range delete's atomic flag")?;
            Ok(Operation::DeleteRange { keys: Box::new(KeyRange { start, end }), atomic })
        }
        OPERATION_RESET_TIME => Ok(Operation::ResetTime),
        OPERATION_RAISE_REVISION => {
            Ok(Operation::RaiseRevision { floor: Revision(reader.read_u64()?) })
        }
        OPERATION_SET_FEED => Ok(Operation::SetFeed {
            generation: reader.read_u64()?,
            is_enabled: reader.read_flag("a change feed setting")?,
        }),
        OPERATION_RAISE_WATERMARK => {
            Ok(Operation::RaiseWatermark { watermark: Revision(reader.read_u64()?) })
        }
        OPERATION_HOLD_TOMBSTONES => {
            let holder = reader.read_u64()?;
            Ok(Operation::HoldTombstones { holder, above: Revision(reader.read_u64()?) })
        }
        kind => Err(DecodeError::UnknownKind { what: "a command's operation", kind }),
    }
}

pub(super) fn put_txn_op(op: &TxnOp, out: &mut Vec<u8>) {
    out.put_u32_le(op.keyspace.0);
    put_bytes(op.key.as_bytes(), out);
    match &op.action {
        Action::Put(value) => put_tagged_bytes(ACTION_PUT, value, out),
        Action::Delete => out.put_u8(ACTION_DELETE),
        Action::Append(suffix) => put_tagged_bytes(ACTION_APPEND, suffix, out),
        Action::CompareAndSet { expect, new_value } => {
            out.put_u8(ACTION_COMPARE_AND_SET);
            put_precondition(expect, out);
            put_option(new_value.as_ref(), out, |value, out| put_bytes(value, out));
        }
        Action::Check(expect) => {
            out.put_u8(ACTION_CHECK);
            put_precondition(expect, out);
        }
        Action::GetAndSet(value) => put_tagged_bytes(ACTION_GET_AND_SET, value, out),
        Action::Read => out.put_u8(ACTION_READ),
        Action::GetAndDelete => out.put_u8(ACTION_GET_AND_DELETE),
        Action::Replace(value) => put_tagged_bytes(ACTION_REPLACE, value, out),
        Action::Add(delta) => {
            out.put_u8(ACTION_ADD);
            out.put_i64_le(*delta);
        }
        Action::BoundedAdd { by, bounds } => {
            out.put_u8(ACTION_BOUNDED_ADD);
            out.put_i64_le(*by);
            for bound in [bounds.min, bounds.max] {
                put_option(bound.as_ref(), out, |bound, out| out.put_i64_le(*bound));
            }
        }
        Action::UpdateSet(SetUpdate { add, remove, seed }) => {
            out.put_u8(ACTION_UPDATE_SET);
            out.put_u128_le(*seed);
            put_list(add.iter(), out, |element, out| put_bytes(element, out));
            put_list(remove.iter(), out, |element, out| put_bytes(element, out));
        }
        Action::SetExpiry(expiry) => {
            out.put_u8(ACTION_SET_EXPIRY);
            put_option(expiry.as_ref(), out, |expiry, out| out.put_u64_le(expiry.0));
        }
        Action::SetTtl(ttl_ms) => {
            out.put_u8(ACTION_SET_TTL);
            out.put_u64_le(*ttl_ms);
        }
    }
}

pub(super) fn read_txn_op(reader: &mut Reader<'_>) -> Result<TxnOp, DecodeError> {
    let keyspace = KeyspaceId(reader.read_u32()?);
    let key = Key::new(reader.read_slice()?);
    let action = match reader.read_u8()? {
        ACTION_PUT => Action::Put(reader.read_bytes()?),
        ACTION_DELETE => Action::Delete,
        ACTION_APPEND => Action::Append(reader.read_bytes()?),
        ACTION_COMPARE_AND_SET => Action::CompareAndSet {
            expect: read_precondition(reader)?,
            new_value: reader.read_option("an operation's new value", Reader::read_bytes)?,
        },
        ACTION_CHECK => Action::Check(read_precondition(reader)?),
        ACTION_GET_AND_SET => Action::GetAndSet(reader.read_bytes()?),
        ACTION_READ => Action::Read,
        ACTION_GET_AND_DELETE => Action::GetAndDelete,
        ACTION_REPLACE => Action::Replace(reader.read_bytes()?),
        ACTION_ADD => Action::Add(reader.read_i64()?),
        ACTION_BOUNDED_ADD => {
            let by = reader.read_i64()?;
            let min = reader.read_option("an increment's minimum", Reader::read_i64)?;
            let max = reader.read_option("an increment's maximum", Reader::read_i64)?;
            Action::BoundedAdd { by, bounds: IntegerBounds { min, max } }
        }
        ACTION_UPDATE_SET => {
            let seed = u128::from(reader.read_u64()?) | u128::from(reader.read_u64()?) << 64;
            let add = reader.read_list(Reader::read_set_element)?;
            let remove = reader.read_list(Reader::read_set_element)?;
            Action::UpdateSet(SetUpdate { add, remove, seed })
        }
        ACTION_SET_EXPIRY => {
            Action::SetExpiry(reader.read_option("a value's expiry", Reader::read_expiry)?)
        }
        ACTION_SET_TTL => Action::SetTtl(reader.read_u64()?),
        kind => return Err(DecodeError::UnknownKind { what: "a transaction operation", kind }),
    };
    Ok(TxnOp { keyspace, key, action })
}

fn put_precondition(expect: &Precondition, out: &mut Vec<u8>) {
    match expect {
        Precondition::Absent => out.put_u8(EXPECT_ABSENT),
        Precondition::Present => out.put_u8(EXPECT_PRESENT),
        Precondition::Revision(revision) => {
            out.put_u8(EXPECT_REVISION);
            out.put_u64_le(revision.0);
        }
        Precondition::Value(value) => put_tagged_bytes(EXPECT_VALUE, value, out),
        Precondition::Compare(comparison, number) => {
            out.put_u8(EXPECT_COMPARE);
            out.put_u8(*comparison as u8);
            out.put_i64_le(*number);
        }
        Precondition::UnmodifiedSince(revision) => {
            out.put_u8(EXPECT_UNMODIFIED_SINCE);
            out.put_u64_le(revision.0);
        }
    }
}

fn read_precondition(reader: &mut Reader<'_>) -> Result<Precondition, DecodeError> {
    match reader.read_u8()? {
        EXPECT_ABSENT => Ok(Precondition::Absent),
        EXPECT_PRESENT => Ok(Precondition::Present),
        EXPECT_REVISION => Ok(Precondition::Revision(Revision(reader.read_u64()?))),
        EXPECT_VALUE => reader.read_bytes().map(Precondition::Value),
        EXPECT_COMPARE => {
            let kind = reader.read_u8()?;
            let comparison = Comparison::ALL.into_iter().find(|known| *known as u8 == kind);
            let unknown = DecodeError::UnknownKind { what: "a comparison", kind };
            Ok(Precondition::Compare(comparison.ok_or(unknown)?, reader.read_i64()?))
        }
        EXPECT_UNMODIFIED_SINCE => Ok(Precondition::UnmodifiedSince(Revision(reader.read_u64()?))),
        kind => Err(DecodeError::UnknownKind { what: "a condition", kind }),
    }
}

/// Returns the key of a session's row: the client ID, followed by the user hash unless it is 0.
pub(crate) fn session_key(SessionId { client, user }: SessionId) -> Key {
    let bytes = ((u128::from(client.0) << 64) | u128::from(user)).to_be_bytes();
    let length = if user == 0 { 8 } else { 16 };
    Key::new(&bytes[..length])
}
