//! Client sessions, which deduplicate retried commands (Ongaro 2014, section 6.3).
//!
//! A client numbers the commands of a session from 1, in a single sequence across all Raft groups.
//! Each group caches the replies to the commands that it executed until the client acknowledges
//! them. A client may use at most [`SESSION_WINDOW`] sequence numbers above the acknowledged one. A
//! group can therefore classify every sequence number:
//!
//! * Acknowledged: the command was executed or the client abandoned it. From now on, it is never
//!   executed.
//! * Unacknowledged, with a cached reply: the command was executed, and the reply is returned
//!   again.
//! * Unacknowledged, without a cached reply: the command was not executed yet.
//!
//! This classification is only correct if an unacknowledged reply is never discarded unless its
//! whole session is. To bound memory, a large reply is instead cached without its values or
//! per-operation results. The client can detect that they are missing.
//!
//! The session table is replicated state and changes only through log entries. A session is opened
//! by whichever of its commands reaches the group first. An expired session leaves a tombstone, so
//! that its later commands are rejected instead of opening a new session. Clients choose a new ID
//! for each session, and abandon a session after [`SessionError::Unknown`].
//!
//! With authentication enabled, sessions are scoped to a user, so another user who sends the same
//! client ID cannot use up the session's sequence numbers. A reply is always cached with the
//! fingerprint (a hash) of its request, and is never returned for a different request.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bytes::{BufMut, Bytes};

use crate::group::codec::{DecodeError, Reader, RowError, put_bytes, put_list, put_option};
use crate::group::command::{SESSION_WINDOW, SessionId, SessionTag, session_key};
use crate::group::rejection::SessionError;
use crate::group::reply::CommandReply;
use crate::group::stored::StoredValue;
use crate::types::{ClientId, KeyspaceId, Revision, Row, Timestamp};

/// The maximum number of sessions that one `ExpireSessions` command removes. Each removed session
/// writes a tombstone, so this bounds the number of rows that one log entry writes.
pub(crate) const MAX_EXPIRED_PER_ENTRY: usize = 1000;

/// Limits on the size of a Raft group's table of client sessions.
///
/// The limits affect which commands are executed, so they must be the same on all replicas. Nodes
/// use the defaults, which may only change together with the command format version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// The maximum number of sessions per group. The least recently used ones are evicted.
    pub(crate) max_sessions: usize,
    /// The maximum total size of a group's cached replies. When it is exceeded, the least recently
    /// used sessions are evicted.
    pub(crate) max_replies_bytes: usize,
    /// The size above which a reply is truncated before it is cached.
    pub(crate) max_reply_bytes: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        SessionLimits {
            max_sessions: 100_000,
            max_replies_bytes: 64 << 20,
            max_reply_bytes: 4 << 10,
        }
    }
}

/// The state of one client session: which commands the client has acknowledged, and the cached
/// replies to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    pub(super) id: SessionId,
    opened: Revision,
    last_used: Revision,
    /// The client has acknowledged the replies to all commands up to this sequence number.
    acknowledged: u64,
    /// The cached replies by sequence number, in the format of [`encode_cached_reply`].
    replies: BTreeMap<u64, Bytes>,
}

const SESSION_ROW_DESCRIPTION: &str = "a client session";
const VERSION: u8 = 1;

impl Session {
    /// Encodes the session as a row.
    pub(crate) fn to_row(&self) -> Row {
        let mut value = vec![VERSION];
        value.put_u64_le(self.acknowledged);
        put_list(self.replies.iter(), &mut value, |(sequence, reply), out| {
            out.put_u64_le(*sequence);
            put_bytes(reply, out);
        });
        build_session_row(self.id, self.opened, self.last_used, Some(value.into()))
    }

    /// Decodes a row of [`KeyspaceId::SESSIONS`]. Returns `None` for the tombstone of an expired
    /// session.
    ///
    /// # Errors
    /// Fails if the row is not a valid session row.
    pub fn from_row(row: &Row) -> Result<Option<Session>, RowError> {
        let id = parse_session_id(row).ok_or_else(|| RowError::UnexpectedKey {
            what: SESSION_ROW_DESCRIPTION,
            keyspace: row.keyspace,
            key: row.key.clone(),
        })?;
        let stored = StoredValue::from_record(&row.record)
            .map_err(|source| RowError::Record { what: SESSION_ROW_DESCRIPTION, source })?;
        let Some(value) = &stored.value else { return Ok(None) };
        let (acknowledged, replies) = decode_replies(value)
            .map_err(|source| RowError::Value { what: SESSION_ROW_DESCRIPTION, source })?;
        let opened = stored.created;
        let last_used = stored.modified;
        Ok(Some(Session { id, opened, last_used, acknowledged, replies }))
    }

    fn cached_reply_bytes(&self) -> usize {
        self.replies.values().map(Bytes::len).sum()
    }

    /// Determines whether the command with this tag is new, a retry with a cached reply, or
    /// invalid.
    fn check_command(&self, tag: SessionTag) -> Result<SessionDecision, SessionError> {
        let sequence = tag.sequence;
        let acknowledged = self.acknowledged.max(tag.acknowledged);
        if let Some(reply) = self.replies.get(&sequence) {
            let decoded = decode_cached_reply(reply);
            let (request, reply) = decoded.expect("invariant: cached replies are valid encodings");
            // Compare the hashes of the cached and the new request only if both are known.
            let hashes = request.zip(tag.request);
            let is_different_request =
                hashes.is_some_and(|(request, sent)| request != sent.operation);
            let reused = SessionError::Reused { sequence };
            return if is_different_request {
                Err(reused)
            } else {
                Ok(SessionDecision::Duplicate(reply))
            };
        }
        check_sequence_in_window(sequence, acknowledged)?;
        Ok(SessionDecision::Execute)
    }
}

/// How the state machine must handle a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SessionDecision {
    /// Execute the command.
    Execute,
    /// The command's session is not in the table. Execute the command and open the session, unless
    /// a stored tombstone shows that the session has expired.
    Open,
    /// The command is a duplicate. Return this cached reply.
    Duplicate(CommandReply),
}

/// The session table of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SessionTable {
    limits: SessionLimits,
    sessions: BTreeMap<SessionId, Session>,
    /// Session IDs in least recently used order.
    by_last_use: BTreeSet<(Revision, SessionId)>,
    /// The total size of all cached replies.
    replies_bytes: usize,
}

impl SessionTable {
    pub(super) fn new(sessions: impl Iterator<Item = Session>, limits: SessionLimits) -> Self {
        let mut table = SessionTable { limits, ..SessionTable::default() };
        sessions.for_each(|session| table.insert(session));
        table
    }

    /// Returns the revision of the latest command of the least recently used session, or `None` if
    /// there are no sessions.
    pub(super) fn lru_session_revision(&self) -> Option<Revision> {
        self.by_last_use.first().map(|(last_used, _)| *last_used)
    }

    /// Decides whether a command should be executed. Does not modify the table.
    pub(super) fn check_command(&self, tag: SessionTag) -> Result<SessionDecision, SessionError> {
        let mut decisions =
            self.sessions_matching_tag(tag).map(|session| session.check_command(tag)).peekable();
        // The same client ID can have both an authenticated and an anonymous session, if the
        // client's commands arrived while authentication was being enabled. Execute the command
        // only if the check succeeds for every matching session.
        if decisions.peek().is_some() {
            let execute = Ok(SessionDecision::Execute);
            return decisions.find(|decision| *decision != execute).unwrap_or(execute);
        }
        check_sequence_in_window(tag.sequence, tag.acknowledged).map(|()| SessionDecision::Open)
    }

    /// Returns the sessions in which the command with this tag may have been executed before.
    ///
    /// There can be several while authentication is being enabled on the cluster, because one
    /// attempt of a command may arrive with a user and another without.
    fn sessions_matching_tag(&self, tag: SessionTag) -> impl Iterator<Item = &Session> {
        let SessionId { client, user } = tag.id();
        let all = SessionId { client, user: 0 }..=SessionId { client, user: u64::MAX };
        let sessions = self.sessions.range(all).map(|(_, session)| session);
        sessions.filter(move |session| user == 0 || [0, user].contains(&session.id.user))
    }

    /// Caches the reply to an executed command. Returns the session's row, and tombstones for any
    /// evicted sessions.
    pub(super) fn cache_reply(
        &mut self,
        tag: SessionTag,
        reply: &CommandReply,
        revision: Revision,
    ) -> Vec<Row> {
        let id = tag.id();
        let mut session = self.remove(id).unwrap_or_else(|| Session {
            id,
            opened: revision,
            last_used: revision,
            acknowledged: 0,
            replies: BTreeMap::new(),
        });
        session.last_used = revision;
        // Commands can arrive out of order, so this one may acknowledge less than an earlier one
        // did. Never lower the acknowledged sequence number.
        session.acknowledged = session.acknowledged.max(tag.acknowledged);
        session.replies.retain(|sequence, _| *sequence > session.acknowledged);
        let reply = reply.clone().truncated_to_fit(self.limits.max_reply_bytes);
        let request = tag.request.map(|request| request.operation);
        session.replies.insert(tag.sequence, encode_cached_reply(request, &reply));
        let mut rows = vec![session.to_row()];
        self.insert(session);
        while self.is_over_limits() {
            rows.extend(self.evict_lru_session(revision));
        }
        debug_assert_eq!(
            self.by_last_use.len(),
            self.sessions.len(),
            "invariant: the LRU order lists every session once"
        );
        rows
    }

    /// Expires the sessions that were last used before `idle_since`, and returns their tombstones.
    ///
    /// Expires at most [`MAX_EXPIRED_PER_ENTRY`] sessions. `revision` is the revision of the log
    /// entry that is being applied. If that entry used a session, the session is not expired.
    pub(super) fn expire_idle_sessions(
        &mut self,
        idle_since: Timestamp,
        revision: Revision,
    ) -> Vec<Row> {
        let bound = Revision(idle_since.0).min(revision);
        let oldest = self.by_last_use.iter().take(MAX_EXPIRED_PER_ENTRY);
        let idle = oldest.take_while(|(last_used, _)| *last_used < bound).count();
        (0..idle).filter_map(|_| self.evict_lru_session(revision)).collect()
    }

    /// Returns whether the table exceeds its limits, so that a session must be evicted. Returns
    /// `false` if only one session remains, because the command being applied is using it.
    fn is_over_limits(&self) -> bool {
        let over = self.sessions.len() > self.limits.max_sessions
            || self.replies_bytes > self.limits.max_replies_bytes;
        over && self.sessions.len() > 1
    }

    fn evict_lru_session(&mut self, revision: Revision) -> Option<Row> {
        let (_, id) = *self.by_last_use.first()?;
        self.remove(id)?;
        Some(build_session_row(id, revision, revision, None))
    }

    fn insert(&mut self, session: Session) {
        self.by_last_use.insert((session.last_used, session.id));
        self.replies_bytes += session.cached_reply_bytes();
        self.sessions.insert(session.id, session);
    }

    fn remove(&mut self, id: SessionId) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        let was_listed = self.by_last_use.remove(&(session.last_used, id));
        debug_assert!(was_listed, "invariant: a session is listed under its last use");
        self.replies_bytes -= session.cached_reply_bytes();
        debug_assert!(
            !self.sessions.is_empty() || self.replies_bytes == 0,
            "invariant: an empty session table has no cached replies"
        );
        Some(session)
    }
}

/// Checks that `sequence` is above `acknowledged`, by at most [`SESSION_WINDOW`].
fn check_sequence_in_window(sequence: u64, acknowledged: u64) -> Result<(), SessionError> {
    match sequence.checked_sub(acknowledged) {
        None | Some(0) => Err(SessionError::Acknowledged { sequence, acknowledged }),
        Some(ahead) if ahead > SESSION_WINDOW => {
            Err(SessionError::WindowExceeded { sequence, acknowledged })
        }
        Some(_) => Ok(()),
    }
}

fn build_session_row(
    id: SessionId,
    opened: Revision,
    last_used: Revision,
    value: Option<Bytes>,
) -> Row {
    let stored =
        StoredValue { created: opened, modified: last_used, value, ..StoredValue::default() };
    Row { keyspace: KeyspaceId::SESSIONS, key: session_key(id), record: stored.to_record() }
}

/// Parses the session ID from a row's key. The inverse of [`session_key`].
fn parse_session_id(row: &Row) -> Option<SessionId> {
    let (client, user) = row.key.as_bytes().split_first_chunk::<8>()?;
    let client = ClientId(u64::from_be_bytes(*client));
    let user = match user {
        [] => 0,
        user => NonZeroU64::new(u64::from_be_bytes(user.try_into().ok()?))?.get(),
    };
    (row.keyspace == KeyspaceId::SESSIONS).then_some(SessionId { client, user })
}

/// Encodes a reply for the cache, prefixed with the hash of its request if that is known.
fn encode_cached_reply(request: Option<u64>, reply: &CommandReply) -> Bytes {
    let mut out = Vec::new();
    put_option(request.as_ref(), &mut out, |request, out| out.put_u64_le(*request));
    out.extend_from_slice(&reply.encode());
    out.into()
}

fn decode_cached_reply(bytes: &[u8]) -> Result<(Option<u64>, CommandReply), DecodeError> {
    let mut reader = Reader::new(bytes);
    let request = reader.read_option("a cached reply's request hash", Reader::read_u64)?;
    Ok((request, CommandReply::decode(reader.into_remaining())?))
}

fn decode_replies(value: &[u8]) -> Result<(u64, BTreeMap<u64, Bytes>), DecodeError> {
    let mut reader = Reader::with_version_check(SESSION_ROW_DESCRIPTION, VERSION, value)?;
    let acknowledged = reader.read_u64()?;
    let list: Vec<_> = reader.read_list(|reader| Ok((reader.read_u64()?, reader.read_bytes()?)))?;
    let list = reader.finish(list)?;
    for (sequence, reply) in &list {
        let reason = "a cached reply is outside the session's window";
        check_sequence_in_window(*sequence, acknowledged)
            .map_err(|_| DecodeError::Malformed { reason })?;
        decode_cached_reply(reply)?;
    }
    if !list.is_sorted_by(|(a, _), (b, _)| a < b) {
        return Err(DecodeError::Malformed {
            reason: "a client session's cached replies are not in sequence number order",
        });
    }
    Ok((acknowledged, list.into_iter().collect()))
}
