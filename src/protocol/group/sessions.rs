//! Which commands were executed already, so that a repeated one is answered and not executed again
//! (Ongaro 2014, section 6.3).
//!
//! A session numbers its commands from 1, to whichever groups they go; each group remembers those
//! that came to it. The replies of those that the client has not acknowledged are remembered; at
//! most [`WINDOW`] numbers above the acknowledged ones may be in use. So for each number of a
//! session it is known whether this group has executed it:
//!
//! * up to the acknowledged one: it was, or the client gave it up; it never will be again;
//! * above, with a remembered reply: it was, and the reply is repeated;
//! * above, without one: it was not.
//!
//! Invariant: a remembered reply above the acknowledged number is let go of only with its whole
//! session. What is bounded is each reply's size: a large one is remembered without the parts
//! whose size a client determines, and says so when it is repeated.
//!
//! The table is part of the group's state: it changes only by entries of the log, alike on every
//! replica. A session begins with whichever of its commands comes to the group first. When it ends
//! it leaves a tombstone, by which its later commands are told from the first one of a session that
//! is new here. The client draws a new id for each session, and gives a session up that was
//! answered with [`SessionError::Unknown`].
//!
//! Where rights are checked, a session belongs to its user: others who name the same client have
//! sessions of their own, and cannot use its numbers up. Everywhere a reply is remembered with the
//! request that it answers, and is not told for another one.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bytes::{BufMut, Bytes};

use crate::protocol::group::codec::{DecodeError, Reader, RowError, put_bytes, put_list};
use crate::protocol::group::command::{SessionId, SessionStamp, WINDOW, session_key};
use crate::protocol::group::refusal::SessionError;
use crate::protocol::group::reply::Reply;
use crate::protocol::group::stored::Stored;
use crate::types::{ClientId, KeyspaceId, Revision, Row, Timestamp};

/// How many sessions one entry ends at most, so that no entry's outcome is without bounds.
pub(crate) const EXPIRED_PER_ENTRY_MAX: usize = 1000;

/// Bounds of the table. They decide what is executed, so every replica must have the same: nodes
/// use the default, which changes only with the version of commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionLimits {
    /// Sessions of a group; beyond, those that were longest unused end.
    pub(crate) sessions_max: usize,
    /// Bytes of all remembered replies of a group; beyond, those sessions end as well.
    pub(crate) replies_bytes_max: usize,
    /// Bytes of a reply up to which it is remembered whole.
    pub(crate) reply_bytes_max: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        SessionLimits {
            sessions_max: 100_000,
            replies_bytes_max: 64 << 20,
            reply_bytes_max: 4 << 10,
        }
    }
}

/// The state of one session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    pub(super) id: SessionId,
    opened: Revision,
    used: Revision,
    acknowledged: u64,
    /// Replies by sequence, as [`remembered`] writes them.
    replies: BTreeMap<u64, Bytes>,
}

const WHAT: &str = "a session";
const VERSION: u8 = 1;

/// Stands before the request that a remembered reply answers. No reply begins with it.
const REQUEST: u8 = 0xff;

impl Session {
    /// The row that keeps the session.
    pub(crate) fn to_row(&self) -> Row {
        let mut value = vec![VERSION];
        value.put_u64_le(self.acknowledged);
        put_list(self.replies.iter(), &mut value, |(sequence, reply), out| {
            out.put_u64_le(*sequence);
            put_bytes(reply, out);
        });
        row(self.id, self.opened, self.used, Some(value.into()))
    }

    /// Reads a row of [`KeyspaceId::SESSIONS`]; `None` for a session that ended.
    ///
    /// # Errors
    /// [`RowError`] for a row that no machine made.
    pub(crate) fn from_row(row: &Row) -> Result<Option<Session>, RowError> {
        let id = id_of(row).ok_or_else(|| RowError::Misplaced {
            what: WHAT,
            keyspace: row.keyspace,
            key: row.key.clone(),
        })?;
        let stored = Stored::from_record(&row.record)
            .map_err(|source| RowError::Record { what: WHAT, source })?;
        let Some(value) = &stored.value else { return Ok(None) };
        let (acknowledged, replies) =
            take_replies(value).map_err(|source| RowError::Value { what: WHAT, source })?;
        let opened = stored.created;
        let used = stored.modified;
        Ok(Some(Session { id, opened, used, acknowledged, replies }))
    }

    fn replies_bytes(&self) -> usize {
        self.replies.values().map(Bytes::len).sum()
    }

    fn admit(&self, stamp: SessionStamp) -> Result<Admission, SessionError> {
        let sequence = stamp.sequence;
        let acknowledged = self.acknowledged.max(stamp.acknowledged);
        if let Some(reply) = self.replies.get(&sequence) {
            let read = take_remembered(reply);
            let (request, reply) = read.expect("invariant: replies were read or made here");
            // Earlier programs named no request where rights were not checked.
            let known = request.zip(stamp.request);
            let is_other = known.is_some_and(|(request, sent)| request != sent.operation);
            let reused = SessionError::Reused { sequence };
            return if is_other { Err(reused) } else { Ok(Admission::Repeat(reply)) };
        }
        check_window(sequence, acknowledged)?;
        Ok(Admission::Execute)
    }
}

/// The decision how to handle a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Execute it.
    Execute,
    /// Execute it as the first of a new session, unless a session of this id ended before.
    Open,
    /// It was executed: this is the reply.
    Repeat(Reply),
}

/// The sessions of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sessions {
    limits: SessionLimits,
    sessions: BTreeMap<SessionId, Session>,
    /// The longest unused first.
    by_use: BTreeSet<(Revision, SessionId)>,
    /// Bytes of all remembered replies.
    replies_bytes: usize,
}

impl Sessions {
    pub(super) fn new(sessions: impl Iterator<Item = Session>, limits: SessionLimits) -> Self {
        let mut table = Sessions { limits, ..Sessions::default() };
        sessions.for_each(|session| table.insert(session));
        table
    }

    /// When the session was used that was not used for longest.
    pub(super) fn oldest_use(&self) -> Option<Revision> {
        self.by_use.first().map(|(used, _)| *used)
    }

    /// Whether a command is to be executed. Changes nothing.
    pub(super) fn admit(&self, stamp: SessionStamp) -> Result<Admission, SessionError> {
        let mut admitted = self.known_by(stamp).map(|session| session.admit(stamp)).peekable();
        if admitted.peek().is_some() {
            let executes = Ok(Admission::Execute);
            return admitted.find(|it| *it != executes).unwrap_or(executes);
        }
        if stamp.sequence > 1 && !stamp.opens {
            return Err(SessionError::Unknown { sequence: stamp.sequence });
        }
        check_window(stamp.sequence, stamp.acknowledged).map(|()| Admission::Open)
    }

    /// The sessions that may have executed a command before. They are several only while nodes hear
    /// that rights are checked: one attempt may then come with its user, and another without.
    fn known_by(&self, stamp: SessionStamp) -> impl Iterator<Item = &Session> {
        let SessionId { client, user } = stamp.id();
        let all = SessionId { client, user: 0 }..=SessionId { client, user: u64::MAX };
        let sessions = self.sessions.range(all).map(|(_, session)| session);
        sessions.filter(move |session| user == 0 || [0, user].contains(&session.id.user))
    }

    /// Remembers the reply to a command that was admitted and executed. Returns the session's row
    /// and those of sessions that had to end for it.
    pub(super) fn remember(
        &mut self,
        stamp: SessionStamp,
        reply: &Reply,
        revision: Revision,
    ) -> Vec<Row> {
        let id = stamp.id();
        let mut session = self.remove(id).unwrap_or_else(|| Session {
            id,
            opened: revision,
            used: revision,
            acknowledged: 0,
            replies: BTreeMap::new(),
        });
        session.used = revision;
        session.acknowledged = session.acknowledged.max(stamp.acknowledged);
        session.replies.retain(|sequence, _| *sequence > session.acknowledged);
        let reply = reply.clone().shortened(self.limits.reply_bytes_max);
        let request = stamp.request.map(|request| request.operation);
        session.replies.insert(stamp.sequence, remembered(request, &reply));
        let mut rows = vec![session.to_row()];
        self.insert(session);
        while self.is_over_limits() {
            rows.extend(self.end_oldest(revision));
        }
        rows
    }

    /// Ends sessions that were last used before `idle_since`, at most [`EXPIRED_PER_ENTRY_MAX`],
    /// and never one that this very entry used. Returns their tombstones.
    pub(super) fn expire(&mut self, idle_since: Timestamp, revision: Revision) -> Vec<Row> {
        let bound = Revision(idle_since.0).min(revision);
        let oldest = self.by_use.iter().take(EXPIRED_PER_ENTRY_MAX);
        let idle = oldest.take_while(|(used, _)| *used < bound).count();
        (0..idle).filter_map(|_| self.end_oldest(revision)).collect()
    }

    /// A session alone stays, whatever it takes: it is the one in use.
    fn is_over_limits(&self) -> bool {
        let over = self.sessions.len() > self.limits.sessions_max
            || self.replies_bytes > self.limits.replies_bytes_max;
        over && self.sessions.len() > 1
    }

    fn end_oldest(&mut self, revision: Revision) -> Option<Row> {
        let (_, id) = *self.by_use.first()?;
        self.remove(id)?;
        Some(row(id, revision, revision, None))
    }

    fn insert(&mut self, session: Session) {
        self.by_use.insert((session.used, session.id));
        self.replies_bytes += session.replies_bytes();
        self.sessions.insert(session.id, session);
    }

    fn remove(&mut self, id: SessionId) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        self.by_use.remove(&(session.used, id));
        self.replies_bytes -= session.replies_bytes();
        Some(session)
    }
}

fn check_window(sequence: u64, acknowledged: u64) -> Result<(), SessionError> {
    match sequence.checked_sub(acknowledged) {
        None | Some(0) => Err(SessionError::Acknowledged { sequence, acknowledged }),
        Some(ahead) if ahead > WINDOW => {
            Err(SessionError::WindowExceeded { sequence, acknowledged })
        }
        Some(_) => Ok(()),
    }
}

fn row(id: SessionId, opened: Revision, used: Revision, value: Option<Bytes>) -> Row {
    let stored = Stored { created: opened, modified: used, value, ..Stored::default() };
    Row { keyspace: KeyspaceId::SESSIONS, key: session_key(id), record: stored.to_record() }
}

/// The session whose row lies where [`session_key`] says.
fn id_of(row: &Row) -> Option<SessionId> {
    let (client, user) = row.key.as_bytes().split_first_chunk::<8>()?;
    let client = ClientId(u64::from_be_bytes(*client));
    let user = match user {
        [] => 0,
        user => NonZeroU64::new(u64::from_be_bytes(user.try_into().ok()?))?.get(),
    };
    (row.keyspace == KeyspaceId::SESSIONS).then_some(SessionId { client, user })
}

/// A reply with the request that it answers, if that is known.
fn remembered(request: Option<u64>, reply: &Reply) -> Bytes {
    let mut out = Vec::new();
    if let Some(request) = request {
        out.put_u8(REQUEST);
        out.put_u64_le(request);
    }
    out.extend_from_slice(&reply.encode());
    out.into()
}

fn take_remembered(bytes: &[u8]) -> Result<(Option<u64>, Reply), DecodeError> {
    let Some((&REQUEST, rest)) = bytes.split_first() else {
        return Ok((None, Reply::decode(bytes)?));
    };
    let (request, reply) = rest.split_first_chunk::<8>().ok_or(DecodeError::EndsEarly)?;
    Ok((Some(u64::from_le_bytes(*request)), Reply::decode(reply)?))
}

fn take_replies(value: &[u8]) -> Result<(u64, BTreeMap<u64, Bytes>), DecodeError> {
    let mut reader = Reader::versioned(WHAT, VERSION, value)?;
    let acknowledged = reader.u64()?;
    let list: Vec<_> = reader.list(|reader| Ok((reader.u64()?, reader.bytes()?)))?;
    let list = reader.finish(list)?;
    for (sequence, reply) in &list {
        let reason = "a reply lies outside of the session's window";
        check_window(*sequence, acknowledged).map_err(|_| DecodeError::Malformed { reason })?;
        take_remembered(reply)?;
    }
    if !list.is_sorted_by(|(a, _), (b, _)| a < b) {
        return Err(DecodeError::Malformed { reason: "its replies are not in order" });
    }
    Ok((acknowledged, list.into_iter().collect()))
}
