//! The commands in a strong partition's log, and their bytes.
//!
//! Besides the rows, a command's outcome depends on the leader's clock and on the leader's limit on
//! values. The command holds both, since replicas may differ in them.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::group::codec::{
    DecodeError, Reader, put_bytes, put_kind, put_list, put_option,
};
use crate::types::{ClientId, Expiry, Key, KeyspaceId, Revision, Sha256, Timestamp};

/// One entry's command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The leader's hybrid clock when it proposed this: makes revisions comparable with the stamps
    /// of other rows.
    pub stamp: Timestamp,
    /// The leader's limit on a value, in bytes. It travels with the command because a setting of
    /// the replica that applies it would let replicas differ.
    pub value_bytes_max: u32,
    /// Which use of which session it is; `None` for a command that may be executed twice.
    pub session: Option<SessionStamp>,
    /// The operation to carry out.
    pub operation: Operation,
}

/// Tells a command from its own repetition (Ongaro 2014, section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStamp {
    /// The session.
    pub client: ClientId,
    /// Which command of the session, from 1.
    pub sequence: u64,
    /// The client needs no reply up to this sequence any more.
    pub acknowledged: u64,
    /// Whether the session may begin with this command where the group has not met it. Programs
    /// that wrote commands of version 1 began sessions with sequence 1 alone, and what they refused
    /// must not be executed by a replica that applies it later.
    pub opens: bool,
    /// The request, as [`Command::bind`] knows it again; absent in entries of earlier programs.
    pub request: Option<BoundRequest>,
}

/// A request of a user, by hashes of both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundRequest {
    /// The user.
    pub user: u64,
    /// The operation.
    pub operation: u64,
}

/// A session as groups know it. Two users have two sessions, though they name one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId {
    /// The number that the client has drawn.
    pub client: ClientId,
    /// The hash of the user; 0 where rights are not checked.
    pub user: u64,
}

impl SessionStamp {
    /// The session that it is a use of.
    pub fn id(&self) -> SessionId {
        SessionId { client: self.client, user: self.request.map_or(0, |request| request.user) }
    }
}

/// The operation of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// These steps in order, all or none. An empty batch is a way to open or to keep a session.
    Write(Vec<Step>),
    /// Ends sessions that were last used before this, the longest unused first and a bounded
    /// number at a time.
    ExpireSessions {
        /// On the clock of commands' stamps.
        idle_since: Timestamp,
    },
    /// The keyspace is gone: whatever this partition holds of it is to be removed.
    DropKeyspace {
        /// Which one.
        keyspace: KeyspaceId,
    },
}

/// One key's part in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: Key,
    /// The action on the key.
    pub action: Action,
}

/// An action on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Give it this value.
    Put(Bytes),
    /// Take its value away.
    Delete,
    /// Add to the end of its value; an absent one counts as empty.
    Append(Bytes),
    /// Change it if it is as expected; else refuse the batch.
    CompareAndSet {
        /// The condition that the key must meet.
        expect: Expect,
        /// Its new value; `None` deletes it.
        then: Option<Bytes>,
    },
    /// Refuse the batch unless it is as expected.
    Check(Expect),
    /// Give it this value, and tell the one that it had.
    GetAndSet(Bytes),
    /// Tell the value that it has, and leave it.
    Read,
    /// Take its value away, and tell it.
    GetAndDelete,
    /// Give it this value, and leave its end as it is.
    Replace(Bytes),
    /// Add to the number that it holds in decimal digits; an absent one counts as 0.
    Add(i64),
    /// Change the set that it holds; an absent one is empty. A set without elements is no value.
    UpdateSet(SetUpdate),
    /// Give its value an end, or none. A key without a value stays without one.
    SetEnd(Option<Expiry>),
}

/// A change of a set's elements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetUpdate {
    /// Elements that are in the set afterwards.
    pub add: BTreeSet<Bytes>,
    /// Elements that are taken out; of a set that merges, as far as they were seen: without a
    /// context, by a read quorum just before. One that is among both is in the set afterwards.
    pub remove: BTreeSet<Bytes>,
    /// Whether a set that stays as it is gets a new revision, as it did before protocol 11.
    pub rewrites: bool,
}

impl SetUpdate {
    /// Bytes of the elements that it names.
    pub fn value_bytes(&self) -> usize {
        self.add.iter().chain(&self.remove).map(Bytes::len).sum()
    }
}

/// Digits of the longest number, its sign included.
const NUMBER_BYTES_MAX: usize = 20;

impl Action {
    /// The first protocol version that knows it. No node may propose it before that is active.
    pub fn since(&self) -> ProtocolVersion {
        match self {
            Action::CompareAndSet { expect: Expect::AbsentSince(_), .. }
            | Action::Check(Expect::AbsentSince(_))
            | Action::UpdateSet(SetUpdate { rewrites: false, .. }) => ProtocolVersion(11),
            _ => ProtocolVersion::OLDEST,
        }
    }

    /// Bytes of the value that it brings along.
    pub fn value_bytes(&self) -> usize {
        match self {
            Action::Put(value)
            | Action::Append(value)
            | Action::GetAndSet(value)
            | Action::Replace(value) => value.len(),
            Action::CompareAndSet { then, .. } => then.as_ref().map_or(0, Bytes::len),
            Action::UpdateSet(update) => update.value_bytes(),
            _ => 0,
        }
    }

    /// The call that consists of this step alone, if only strong keyspaces have it.
    pub fn call(&self) -> Option<&'static str> {
        match self {
            Action::Append(_) => Some("an append"),
            Action::CompareAndSet { .. } => Some("compare-and-set"),
            Action::GetAndSet(_) => Some("get-and-set"),
            _ => None,
        }
    }

    /// The most bytes that the key's value can have after it, where values may have so many.
    pub fn value_bytes_after(&self, value_bytes_max: usize) -> usize {
        match self {
            Action::Append(_) | Action::UpdateSet(_) | Action::SetEnd(_) => value_bytes_max,
            Action::Add(_) => NUMBER_BYTES_MAX,
            _ => self.value_bytes(),
        }
    }

    /// Whether it leaves the key as it is.
    pub fn only_looks(&self) -> bool {
        matches!(self, Action::Check(_) | Action::Read)
    }

    /// Whether its result has the value that the key had.
    pub fn tells_value(&self) -> bool {
        matches!(self, Action::Read | Action::GetAndDelete | Action::GetAndSet(_))
    }

    /// Whether it is done on a full disk, too: it takes a value away, or only looks at it.
    pub fn needs_no_room(&self) -> bool {
        let deletes = matches!(
            self,
            Action::Delete | Action::GetAndDelete | Action::CompareAndSet { then: None, .. }
        );
        deletes || self.only_looks()
    }
}

/// A condition on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// Without a value.
    Absent,
    /// With some value.
    Present,
    /// With a value that was last changed at this revision.
    Revision(Revision),
    /// With this value.
    Value(Bytes),
    /// Without a value, and last changed at this revision; at 0 if it never was. So no value has
    /// come and gone since. Tombstones of strong keyspaces stay for this, too: without its own, a
    /// key that had a value would pass for one that never had any.
    AbsentSince(Revision),
}

const WHAT: &str = "a command";
/// Commands whose session cannot begin with them, or that have none, are written as version 1.
const VERSION: u8 = 1;
/// Commands whose session may begin with them are written as version 2, in the form of version 1.
const VERSION_OPENS: u8 = 2;
/// Those that name their request as well are written as version 3. Programs read it that speak
/// protocol 9.
const VERSION_BOUND: u8 = 3;

const OPERATION_WRITE: u8 = 1;
const OPERATION_EXPIRE_SESSIONS: u8 = 2;
const OPERATION_DROP_KEYSPACE: u8 = 3;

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
const ACTION_REWRITE_SET: u8 = 11;
const ACTION_SET_END: u8 = 12;
const ACTION_UPDATE_SET: u8 = 13;

const EXPECT_ABSENT: u8 = 1;
const EXPECT_PRESENT: u8 = 2;
const EXPECT_REVISION: u8 = 3;
const EXPECT_VALUE: u8 = 4;
const EXPECT_ABSENT_SINCE: u8 = 5;

impl Command {
    /// The keys whose rows it may act on; that of its session among them.
    pub fn reads(&self) -> impl Iterator<Item = (KeyspaceId, Key)> + '_ {
        let steps = match &self.operation {
            Operation::Write(steps) => steps.as_slice(),
            Operation::ExpireSessions { .. } | Operation::DropKeyspace { .. } => &[],
        };
        let steps = steps.iter().map(|step| (step.keyspace, step.key.clone()));
        let session = self.session.map(|it| (KeyspaceId::SESSIONS, session_key(it.id())));
        steps.chain(session)
    }

    /// Binds its use of a session to a user (if any), whose session it is, and to its operation:
    /// whoever sends another one under the same number is not told the reply. When values end does
    /// not count: a life that is asked for again is counted from another moment.
    pub fn bind(&mut self, user: &str) {
        let Some(session) = &mut self.session else { return };
        let mut bound = self.operation.clone();
        if let Operation::Write(steps) = &mut bound {
            for step in steps {
                match &mut step.action {
                    Action::SetEnd(Some(end)) => *end = Expiry(0),
                    // A repetition may come after the cluster has gone over to protocol 11.
                    Action::UpdateSet(update) => update.rewrites = true,
                    _ => {}
                }
            }
        }
        let mut operation = Vec::new();
        put_operation(&bound, &mut operation);
        let user = if user.is_empty() { 0 } else { short_hash(user.as_bytes()) };
        let operation = short_hash(&operation);
        session.request = Some(BoundRequest { user, operation });
    }

    /// The bytes of an entry.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        out.put_u8(match self.session {
            Some(SessionStamp { request: Some(_), .. }) => VERSION_BOUND,
            Some(SessionStamp { opens: true, .. }) => VERSION_OPENS,
            _ => VERSION,
        });
        out.put_u64_le(self.stamp.0);
        out.put_u32_le(self.value_bytes_max);
        put_option(self.session.as_ref(), &mut out, |session, out| {
            out.put_u64_le(session.client.0);
            out.put_u64_le(session.sequence);
            out.put_u64_le(session.acknowledged);
            if let Some(BoundRequest { user, operation }) = session.request {
                out.put_u64_le(user);
                out.put_u64_le(operation);
            }
        });
        put_operation(&self.operation, &mut out);
        // The log keeps it, and growing may have left it with twice the room that it needs.
        out.into_boxed_slice().into()
    }

    /// Reads the bytes of an entry.
    ///
    /// # Errors
    /// When they are no command that this program knows.
    pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
        let later = bytes.first().filter(|it| [VERSION_OPENS, VERSION_BOUND].contains(it));
        let version = later.copied().unwrap_or(VERSION);
        let mut reader = Reader::versioned(WHAT, version, bytes)?;
        let command = Command {
            stamp: Timestamp(reader.u64()?),
            value_bytes_max: reader.u32()?,
            session: reader.option("a command's session", |reader| {
                let client = ClientId(reader.u64()?);
                let sequence = reader.u64()?;
                let acknowledged = reader.u64()?;
                let request = match version {
                    VERSION_BOUND => {
                        Some(BoundRequest { user: reader.u64()?, operation: reader.u64()? })
                    }
                    _ => None,
                };
                let opens = version != VERSION;
                Ok(SessionStamp { client, sequence, acknowledged, opens, request })
            })?,
            operation: take_operation(&mut reader)?,
        };
        reader.finish(command)
    }
}

/// The first eight bytes of a SHA-256.
fn short_hash(bytes: &[u8]) -> u64 {
    let hash = Sha256::of(bytes).0.into_iter().take(8);
    hash.fold(0, |sum, byte| (sum << 8) | u64::from(byte))
}

fn put_operation(operation: &Operation, out: &mut Vec<u8>) {
    match operation {
        Operation::Write(steps) => {
            out.put_u8(OPERATION_WRITE);
            put_list(steps.iter(), out, put_step);
        }
        Operation::ExpireSessions { idle_since } => {
            out.put_u8(OPERATION_EXPIRE_SESSIONS);
            out.put_u64_le(idle_since.0);
        }
        Operation::DropKeyspace { keyspace } => {
            out.put_u8(OPERATION_DROP_KEYSPACE);
            out.put_u32_le(keyspace.0);
        }
    }
}

fn take_operation(reader: &mut Reader<'_>) -> Result<Operation, DecodeError> {
    match reader.u8()? {
        OPERATION_WRITE => reader.list(take_step).map(Operation::Write),
        OPERATION_EXPIRE_SESSIONS => {
            Ok(Operation::ExpireSessions { idle_since: Timestamp(reader.u64()?) })
        }
        OPERATION_DROP_KEYSPACE => {
            Ok(Operation::DropKeyspace { keyspace: KeyspaceId(reader.u32()?) })
        }
        kind => Err(DecodeError::UnknownKind { what: "a command's operation", kind }),
    }
}

fn put_step(step: &Step, out: &mut Vec<u8>) {
    out.put_u32_le(step.keyspace.0);
    put_bytes(step.key.as_bytes(), out);
    match &step.action {
        Action::Put(value) => put_kind(ACTION_PUT, value, out),
        Action::Delete => out.put_u8(ACTION_DELETE),
        Action::Append(suffix) => put_kind(ACTION_APPEND, suffix, out),
        Action::CompareAndSet { expect, then } => {
            out.put_u8(ACTION_COMPARE_AND_SET);
            put_expect(expect, out);
            put_option(then.as_ref(), out, |value, out| put_bytes(value, out));
        }
        Action::Check(expect) => {
            out.put_u8(ACTION_CHECK);
            put_expect(expect, out);
        }
        Action::GetAndSet(value) => put_kind(ACTION_GET_AND_SET, value, out),
        Action::Read => out.put_u8(ACTION_READ),
        Action::GetAndDelete => out.put_u8(ACTION_GET_AND_DELETE),
        Action::Replace(value) => put_kind(ACTION_REPLACE, value, out),
        Action::Add(by) => {
            out.put_u8(ACTION_ADD);
            out.put_i64_le(*by);
        }
        Action::UpdateSet(SetUpdate { add, remove, rewrites }) => {
            out.put_u8(if *rewrites { ACTION_REWRITE_SET } else { ACTION_UPDATE_SET });
            put_list(add.iter(), out, |element, out| put_bytes(element, out));
            put_list(remove.iter(), out, |element, out| put_bytes(element, out));
        }
        Action::SetEnd(end) => {
            out.put_u8(ACTION_SET_END);
            put_option(end.as_ref(), out, |end, out| out.put_u64_le(end.0));
        }
    }
}

fn take_step(reader: &mut Reader<'_>) -> Result<Step, DecodeError> {
    let keyspace = KeyspaceId(reader.u32()?);
    let key = Key(reader.bytes()?);
    let action = match reader.u8()? {
        ACTION_PUT => Action::Put(reader.bytes()?),
        ACTION_DELETE => Action::Delete,
        ACTION_APPEND => Action::Append(reader.bytes()?),
        ACTION_COMPARE_AND_SET => Action::CompareAndSet {
            expect: take_expect(reader)?,
            then: reader.option("a step's new value", Reader::bytes)?,
        },
        ACTION_CHECK => Action::Check(take_expect(reader)?),
        ACTION_GET_AND_SET => Action::GetAndSet(reader.bytes()?),
        ACTION_READ => Action::Read,
        ACTION_GET_AND_DELETE => Action::GetAndDelete,
        ACTION_REPLACE => Action::Replace(reader.bytes()?),
        ACTION_ADD => Action::Add(reader.i64()?),
        kind @ (ACTION_REWRITE_SET | ACTION_UPDATE_SET) => {
            let add = reader.list(Reader::element)?;
            let remove = reader.list(Reader::element)?;
            Action::UpdateSet(SetUpdate { add, remove, rewrites: kind == ACTION_REWRITE_SET })
        }
        ACTION_SET_END => Action::SetEnd(reader.option("a value's end", Reader::end)?),
        kind => return Err(DecodeError::UnknownKind { what: "a step", kind }),
    };
    Ok(Step { keyspace, key, action })
}

fn put_expect(expect: &Expect, out: &mut Vec<u8>) {
    match expect {
        Expect::Absent => out.put_u8(EXPECT_ABSENT),
        Expect::Present => out.put_u8(EXPECT_PRESENT),
        Expect::Revision(revision) => {
            out.put_u8(EXPECT_REVISION);
            out.put_u64_le(revision.0);
        }
        Expect::Value(value) => put_kind(EXPECT_VALUE, value, out),
        Expect::AbsentSince(revision) => {
            out.put_u8(EXPECT_ABSENT_SINCE);
            out.put_u64_le(revision.0);
        }
    }
}

fn take_expect(reader: &mut Reader<'_>) -> Result<Expect, DecodeError> {
    match reader.u8()? {
        EXPECT_ABSENT => Ok(Expect::Absent),
        EXPECT_PRESENT => Ok(Expect::Present),
        EXPECT_REVISION => Ok(Expect::Revision(Revision(reader.u64()?))),
        EXPECT_VALUE => reader.bytes().map(Expect::Value),
        EXPECT_ABSENT_SINCE => Ok(Expect::AbsentSince(Revision(reader.u64()?))),
        kind => Err(DecodeError::UnknownKind { what: "a condition", kind }),
    }
}

/// How many sequence numbers above the acknowledged one a session may use.
pub const WINDOW: u64 = 64;

/// Where the row of a session lies: under its client's number, and behind that its user's hash, if
/// it has one.
pub fn session_key(SessionId { client, user }: SessionId) -> Key {
    let whole = ((u128::from(client.0) << 64) | u128::from(user)).to_be_bytes();
    let length = if user == 0 { 8 } else { 16 };
    Key(Bytes::copy_from_slice(&whole[..length]))
}
