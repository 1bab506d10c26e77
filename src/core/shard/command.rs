//! The commands in the Raft log of a strong keyspace's shard, and their encoding.
//!
//! A command's outcome depends not only on the stored data, but also on the current time and the
//! maximum value size. These two can differ between replicas, so the command includes them.
//!
//! A command is encoded once, by the node that received the request. The same bytes are forwarded
//! to the leader, replicated and written to the WAL. See `docs/internals/network.md`. The leader
//! only fills in the time, which has a fixed position ([`Command::stamp_encoded`]).

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
pub use coterie_primitives::SESSION_WINDOW;
use smallvec::SmallVec;

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::system::lifecycle::AccessSetting;
use crate::codec::{
    Codec, DecodeError, Format, Reader, Writer, codec_discriminants, codec_enum, codec_structs,
    encode_to_vec,
};
use crate::collection::store::rows::WriteSet;
use crate::listing::KeyRange;
use crate::load::disk_space::DiskSpace;
use crate::load::shares::UserId;
use crate::plant;
use crate::shard::cross_shard::{CrossShardCommand, check_commit_results};
use crate::shard::fields::{FieldCondition, HashUpdate};
use crate::shard::integer::{Comparison, IntegerBounds};
use crate::shard::load::LoadBatch;
use crate::shard::range_delete::BatchSize;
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
    /// The TTL of the keys that the command creates or replaces, in milliseconds. It is the
    /// keyspace's default as the coordinator knew it. It is not part of the request's fingerprint,
    /// so a retry is recognized even if the default has changed.
    pub default_ttl_ms: Option<u64>,
    /// The total size of the stored values that the caller can accept. It is set if the command
    /// [both writes and returns values](Command::writes_and_returns_values), which may then exist
    /// only in its reply. The command is rejected if it would return more, and its session caches the
    /// values for a retry. Requires [`Command::RESULT_LIMIT_VERSION`].
    pub max_result_bytes: Option<u32>,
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
        let user = UserId::from_name(user).0;
        RequestFingerprint { user, operation: short_hash(request) }
    }
}

impl SessionTag {
    /// Assigns the session to `user` without computing a request fingerprint.
    ///
    /// Use this for sessions that a node opens itself. Their requests need no fingerprint, because
    /// a node never reuses a sequence number.
    pub fn with_user(self, user: UserId) -> SessionTag {
        let fingerprint = RequestFingerprint { user: user.0, operation: 0 };
        SessionTag { request: (user != UserId::ANONYMOUS).then_some(fingerprint), ..self }
    }

    /// Marks a session that a node has opened itself, so that the shard caches no large results in it.
    pub fn with_small_cache(self) -> SessionTag {
        let fingerprint = RequestFingerprint { user: self.id().user, operation: 0 };
        SessionTag { request: Some(fingerprint), ..self }
    }

    /// Returns whether the tag is [marked](Self::with_small_cache) as that of a node's own session.
    pub(crate) fn has_small_cache(&self) -> bool {
        self.request.is_some_and(|request| request.operation == 0)
    }

    /// Assigns a client's session to `user`, with the fingerprint of a procedure's `input`.
    pub fn with_fingerprint(self, user: UserId, input: &[u8]) -> SessionTag {
        let fingerprint = RequestFingerprint { user: user.0, operation: short_hash(input) };
        SessionTag { request: Some(fingerprint), ..self }
    }

    /// Adds the generation of the session's user to the fingerprint, which must already be set.
    ///
    /// A user that is created again keeps its ID, so it finds the sessions of its predecessor. Their
    /// requests must not match, or it would receive that user's results.
    pub fn with_user_generation(mut self, generation: u64) -> SessionTag {
        if let Some(request) = &mut self.request {
            request.operation ^= generation;
        }
        self
    }

    /// Returns the user that owns the session.
    pub fn user(&self) -> UserId {
        UserId(self.id().user)
    }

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
        /// The limits of the batch.
        size: BatchSize,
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
    /// Expires a bounded number of sessions: first idle sessions, then sessions of the user with
    /// the highest memory usage.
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
    /// Records that rows were lost without tombstones, by raising the tombstone watermark to this
    /// command's revision. The next backup of the shard is then a full one.
    RecordLoss,
    /// Raises the group's revision, so that the versions in a restored keyspace are higher than
    /// those in its backup. The group's time is not affected. Also raises the
    /// [session watermark](crate::shard::session_watermarks), so that a retry of a write in the
    /// backup is not executed again. Only version 0.1.0 proposes this.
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
    /// Sets the [access level](crate::shard::access), unless the shard has a later one. If that is
    /// another level, the reply is a rejection. Otherwise it has one result, whose `count` is the
    /// number of prepared transactions that will write although clients no longer may.
    SetAccess(AccessSetting),
    /// Writes the absent ones among the [rows of a restore](crate::shard::load), without feed entries.
    /// The reply has one result, whose `count` is the number of keys that were written.
    Load(Box<LoadBatch>),
    /// Prepares the shard to take over from another keyspace, and rejects every later load.
    Open {
        /// All versions that clients see from now on are above this revision. The sessions that can
        /// have written at or below it count as forgotten.
        floor: Revision,
        /// So do the sessions that can have written by this Unix millisecond.
        last_write_ms: u64,
    },
}

impl Operation {
    /// The first protocol version that supports `SetAccess`, `Load` and `Open`.
    pub const ACCESS_VERSION: ProtocolVersion = ProtocolVersion(2);

    /// Returns the lower bound for the revision of the command, apart from its time.
    pub(super) fn min_revision(&self) -> Revision {
        plant!(OpenWithoutRaising if matches!(self, Operation::Open { .. }), return Revision(0));
        match self {
            Operation::RaiseRevision { floor } => *floor,
            Operation::Open { floor, .. } => Revision(floor.0.saturating_add(1)),
            _ => Revision::default(),
        }
    }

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
pub type TxnOps = SmallVec<TxnOp, 1>;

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
    /// Sets the value, and replaces any expiry with the [default](Command::default_ttl_ms).
    Put(Bytes),
    /// Deletes the value.
    Delete,
    /// Appends to the value. A missing value is treated as empty.
    Append(Bytes),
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
    /// Changes fields of a hash. A missing value is treated as an empty hash, and a hash that
    /// becomes empty is deleted.
    UpdateHash(HashUpdate),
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
    /// The hash key of the set's [map](crate::collection::map). Used only if the update
    /// creates the set in a strong keyspace. The state machine has no source of randomness, so the
    /// coordinator chooses the seed in [`Command::set_seeds`].
    pub seed: u128,
}

/// The maximum number of set elements and fields in all updates of a command. Each is a row that
/// every replica reads and writes while other Raft groups wait.
pub const MAX_UPDATED_MEMBERS: usize = 10_000;

impl SetUpdate {
    /// Returns the total size of the added and removed elements.
    pub(crate) fn value_bytes(&self) -> usize {
        self.add.iter().chain(&self.remove).map(Bytes::len).sum()
    }
}

/// The maximum length of an `i64` in decimal, including the sign.
const MAX_NUMBER_BYTES: usize = 20;

/// An upper bound on the size of the header of a set or a hash.
const MAX_SET_HEADER_BYTES: usize = 64;

impl Action {
    /// The first protocol version that supports updates and reads of fields, and conditions on them.
    pub const FIELDS_VERSION: ProtocolVersion = ProtocolVersion(2);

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
            Action::UpdateHash(_) | Action::Check(Precondition::Field(_)) => Action::FIELDS_VERSION,
            // There is no wildcard, so that the author of a new action must choose its version.
            Action::Put(_)
            | Action::Delete
            | Action::Append(_)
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
            Action::UpdateSet(update) => update.value_bytes(),
            Action::UpdateHash(update) => update.value_bytes(),
            _ => 0,
        }
    }

    /// Returns whether the action is an update of a set or a hash.
    pub fn updates_members(&self) -> bool {
        matches!(self, Action::UpdateSet(_) | Action::UpdateHash(_))
    }

    /// Returns the number of set elements or fields that the action changes.
    pub fn member_count(&self) -> usize {
        match self {
            Action::UpdateSet(update) => update.add.len() + update.remove.len(),
            _ => self.field_count(),
        }
    }

    /// Returns the number of changes to fields, each of which has a result.
    pub fn field_count(&self) -> usize {
        if let Action::UpdateHash(update) = self { update.changes.len() } else { 0 }
    }

    /// Returns the name of the API call for this action, such as "append", if only strong keyspaces
    /// support that call. The name is used in error messages.
    pub(crate) fn strong_only_call_name(&self) -> Option<&'static str> {
        match self {
            Action::Append(_) => Some("append"),
            Action::GetAndSet(_) => Some("get-and-set"),
            _ => None,
        }
    }

    /// Returns an upper bound on the bytes that the action itself contributes to the key's value.
    /// The rows of members are not included.
    pub(crate) fn max_contributed_bytes(&self) -> usize {
        match self {
            Action::UpdateSet(_) | Action::UpdateHash(_) => MAX_SET_HEADER_BYTES,
            Action::Add(_) | Action::BoundedAdd { .. } => MAX_NUMBER_BYTES,
            _ => self.value_bytes(),
        }
    }

    /// Returns whether the action never modifies the key.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Action::Check(_) | Action::Read)
    }

    /// Returns whether the action can give a missing key a value.
    pub fn may_create_key(&self) -> bool {
        match self {
            Action::Append(_) | Action::Replace(_) => true,
            Action::Add(_) | Action::BoundedAdd { .. } => true,
            Action::UpdateSet(update) => !update.add.is_empty(),
            Action::UpdateHash(update) => update.adds_data(),
            _ => self.replaces_key(),
        }
    }

    /// Returns whether the action stores a value without keeping the key's expiry.
    pub(crate) fn replaces_key(&self) -> bool {
        matches!(self, Action::Put(_) | Action::GetAndSet(_))
    }

    /// Returns whether the action changes only the key's expiry.
    pub fn changes_only_expiry(&self) -> bool {
        matches!(self, Action::SetExpiry(_) | Action::SetTtl(_))
    }

    /// Returns whether the action stores the key's previous value again.
    pub(crate) fn copies_value(&self) -> bool {
        matches!(self, Action::Append(_)) || self.changes_only_expiry()
    }

    /// Returns whether the result includes the key's previous value.
    pub fn returns_value(&self) -> bool {
        matches!(self, Action::Read | Action::GetAndDelete | Action::GetAndSet(_))
    }

    /// Returns how full the disk may be for the action to be accepted. An action that adds data
    /// needs more free space than one that only rewrites or deletes it.
    pub(crate) fn required_disk_space(&self) -> DiskSpace {
        match self {
            Action::Put(_)
            | Action::Append(_)
            | Action::GetAndSet(_)
            | Action::Replace(_)
            | Action::Add(_)
            | Action::BoundedAdd { .. } => DiskSpace::Available,
            Action::UpdateSet(_) | Action::UpdateHash(_) if self.may_create_key() => {
                DiskSpace::Available
            }
            Action::SetExpiry(_) | Action::SetTtl(_) => DiskSpace::ReserveOnly,
            Action::UpdateSet(_)
            | Action::UpdateHash(_)
            | Action::Delete
            | Action::GetAndDelete => DiskSpace::DeletesOnly,
            Action::Check(_) | Action::Read => DiskSpace::Exhausted,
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
    /// The key has not been written or deleted after this revision, as Redis `WATCH` requires.
    ///
    /// For a deleted or missing key, the condition also fails if the revision is below the group's
    /// [watermark](crate::shard::tombstones), because a later tombstone may have been removed.
    UnmodifiedSince(Revision),
    /// A field of the key's hash meets the condition.
    Field(Box<FieldCondition>),
}

const FORMAT: Format = Format { name: "a command", version: 1 };

/// The position of `timestamp` and `ttl_start_ms` in an encoded command.
const TIME_BYTES: std::ops::Range<usize> = 1..17;

/// The flags that indicate which optional fields an encoded command has.
const HAS_SESSION: u8 = 1;
const HAS_DEFAULT_TTL: u8 = 2;

impl Command {
    /// The first protocol version that supports [`Command::max_result_bytes`].
    pub const RESULT_LIMIT_VERSION: ProtocolVersion = ProtocolVersion(2);

    /// Creates a command without a session or a time.
    pub fn new(operation: Operation) -> Command {
        let timestamp = Timestamp(0);
        Command {
            timestamp,
            ttl_start_ms: 0,
            max_value_bytes: 0,
            session: None,
            default_ttl_ms: None,
            max_result_bytes: None,
            operation,
        }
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
                self.operation.ops().iter().any(|op| {
                    matches!(op.action, Action::SetTtl(_))
                        || (self.default_ttl_ms.is_some() && op.action.may_create_key())
                })
            }
            Operation::DeleteRange { .. } | Operation::Effects { .. } => false,
            Operation::RaiseWatermark { .. } | Operation::SetFeed { .. } => false,
            Operation::HoldTombstones { .. } => true,
            Operation::ResetTime => true,
            Operation::RaiseRevision { .. } | Operation::RecordLoss => false,
            Operation::ExpireSessions { .. } => false,
            Operation::SetAccess(_) | Operation::Open { .. } => false,
            // An expired value must not take the key from the restore's other source.
            Operation::Load(batch) => batch.has_expiring_values(),
        }
    }

    /// Returns whether the command may change a key, and its reply may contain a stored value.
    pub fn writes_and_returns_values(&self) -> bool {
        let mut actions = self.operation.ops().iter().map(|op| &op.action);
        actions.clone().any(Action::returns_value) && !actions.all(Action::is_read_only)
    }

    /// Stores hashes of `user` (empty if there is none) and of the operation in the command's
    /// session tag. Does nothing if the command has no session.
    ///
    /// If a different request later reuses the sequence number, its hashes do not match, and it is
    /// rejected instead of receiving this command's cached reply.
    pub fn set_fingerprint(&mut self, user: &str) {
        let Some(session) = &mut self.session else { return };
        let operation = without_expiry_times(&self.operation);
        let operation = encode_to_vec(&|writer| Operation::write(&operation, writer));
        session.request = Some(RequestFingerprint::new(user, &operation));
    }

    /// Assigns each update of a set or a hash a [seed](SetUpdate::seed) from `random`. Call this after
    /// [`set_fingerprint`](Self::set_fingerprint), because a retry gets different seeds.
    pub fn set_seeds(&mut self, random: &dyn Fn() -> u64) {
        let Operation::Write(ops) = &mut self.operation else { return };
        for op in ops {
            if let Action::UpdateSet(SetUpdate { seed, .. })
            | Action::UpdateHash(HashUpdate { seed, .. }) = &mut op.action
            {
                *seed = u128::from(random()) << 64 | u128::from(random());
            }
        }
    }

    /// Encodes the command as the payload of a log entry.
    pub fn encode(&self) -> Bytes {
        let version = self.max_result_bytes.map(|_| Command::RESULT_LIMIT_VERSION);
        FORMAT.at(version.unwrap_or_default().0).encode(self)
    }

    /// Decodes the payload of a log entry.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or use a format that this binary does not support.
    pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
        FORMAT.decode(Reader::new(bytes))
    }

    /// Like [`Command::decode`], but without copying the values. Each of them keeps all of `bytes`
    /// in memory, so it must be copied before it is stored.
    pub fn decode_shared(bytes: &Bytes) -> Result<Command, DecodeError> {
        FORMAT.decode(Reader::sharing(bytes))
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

/// The two timestamps have a fixed size, so that [`Command::stamp_encoded`] can overwrite them. The
/// optional fields share one byte of flags.
impl Codec for Command {
    fn write(&self, writer: &mut Writer<'_>) {
        let Command {
            timestamp,
            ttl_start_ms,
            max_value_bytes,
            session,
            default_ttl_ms,
            max_result_bytes,
            operation,
        } = self;
        writer.write_fixed(timestamp.0);
        writer.write_fixed(*ttl_start_ms);
        max_value_bytes.write(writer);
        let flags =
            session.map_or(0, |_| HAS_SESSION) | default_ttl_ms.map_or(0, |_| HAS_DEFAULT_TTL);
        writer.write_byte(flags);
        if let Some(session) = session {
            session.write(writer);
        }
        if let Some(ttl_ms) = default_ttl_ms {
            ttl_ms.write(writer);
        }
        operation.write(writer);
        if writer.version() >= 2 {
            max_result_bytes.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let timestamp = Timestamp(reader.read_fixed("Command.timestamp")?);
        let ttl_start_ms = reader.read_fixed("Command.ttl_start_ms")?;
        let max_value_bytes = Codec::read(reader, "Command.max_value_bytes")?;
        let flags = reader.read_byte("Command.flags")?;
        if flags & !(HAS_SESSION | HAS_DEFAULT_TTL) != 0 {
            return Err(DecodeError::Invalid {
                field: "Command.flags",
                problem: "has unknown bits",
            });
        }
        let session =
            (flags & HAS_SESSION != 0).then(|| SessionTag::read(reader, "Command.session"));
        let session = session.transpose()?;
        let default_ttl_ms =
            (flags & HAS_DEFAULT_TTL != 0).then(|| u64::read(reader, "Command.default_ttl_ms"));
        Ok(Command {
            timestamp,
            ttl_start_ms,
            max_value_bytes,
            session,
            default_ttl_ms: default_ttl_ms.transpose()?,
            operation: Codec::read(reader, "Command.operation")?,
            max_result_bytes: match reader.version() {
                ..2 => None,
                _ => Codec::read(reader, "Command.max_result_bytes")?,
            },
        })
    }
}

codec_structs! {
    SessionTag { client, started_ms, sequence, acknowledged, request }
    RequestFingerprint { user, operation }
    TxnOp { keyspace, key, action }
    IntegerBounds { min, max }
    SetUpdate { seed, add then check_set_elements, remove then check_set_elements }
}

codec_enum! { Operation {
    1 => (Operation::Write(ops)) ops;
    2 => (Operation::DeleteRange { keys, atomic, size: BatchSize::Ordinary }) keys, atomic;
    3 => (Operation::Effects { writes, reply }) writes, reply;
    4 => (Operation::CrossShard(step)) step then check_commit_results;
    5 => (Operation::ExpireSessions { idle_since, max_bytes }) idle_since, max_bytes;
    6 => (Operation::ResetTime);
    7 => (Operation::RaiseRevision { floor }) floor;
    8 => (Operation::RaiseWatermark { watermark }) watermark;
    9 => (Operation::HoldTombstones { holder, above }) holder, above;
    10 => (Operation::SetFeed { generation, is_enabled }) generation, is_enabled;
    11 => (Operation::RecordLoss);
    12 => (Operation::SetAccess(setting)) setting;
    13 => (Operation::Load(batch)) batch;
    14 => (Operation::Open { floor, last_write_ms }) floor, last_write_ms;
    15 => (Operation::DeleteRange { keys, atomic, size: BatchSize::Large }) keys, atomic;
} }

codec_enum! { Action {
    1 => (Action::Put(value)) value;
    2 => (Action::Delete);
    3 => (Action::Append(suffix)) suffix;
    5 => (Action::Check(expect)) expect;
    6 => (Action::GetAndSet(value)) value;
    7 => (Action::Read);
    8 => (Action::GetAndDelete);
    9 => (Action::Replace(value)) value;
    10 => (Action::Add(by)) by;
    11 => (Action::UpdateSet(update)) update;
    12 => (Action::SetExpiry(expiry)) expiry;
    13 => (Action::SetTtl(ttl_ms)) ttl_ms;
    14 => (Action::BoundedAdd { by, bounds }) by, bounds;
    15 => (Action::UpdateHash(update)) update;
} }

codec_enum! { Precondition {
    1 => (Precondition::Absent);
    2 => (Precondition::Present);
    3 => (Precondition::Revision(revision)) revision;
    4 => (Precondition::Value(value)) value;
    5 => (Precondition::Compare(comparison, number)) comparison, number;
    6 => (Precondition::UnmodifiedSince(revision)) revision;
    7 => (Precondition::Field(condition)) condition;
} }

codec_discriminants! { Comparison }

fn check_set_elements(elements: BTreeSet<Bytes>) -> Result<BTreeSet<Bytes>, DecodeError> {
    if elements.iter().any(|element| std::str::from_utf8(element).is_err()) {
        return Err(DecodeError::Invalid { field: "a set element", problem: "is not valid UTF-8" });
    }
    Ok(elements)
}

/// Returns the key of a session's row: the client ID, followed by the user hash unless it is 0.
pub(crate) fn session_key(SessionId { client, user }: SessionId) -> Key {
    let bytes = ((u128::from(client.0) << 64) | u128::from(user)).to_be_bytes();
    let length = if user == 0 { 8 } else { 16 };
    Key::new(&bytes[..length])
}
