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
//! per-operation results. The client can detect that they are missing. A full table also removes
//! the values from its oldest large replies, so that a few of those cannot evict all other sessions.
//!
//! The session table is replicated state and changes only through log entries. A session is opened
//! by whichever of its commands reaches the group first. Nothing is remembered about an expired
//! session individually. Instead, [`SessionWatermarks`] keeps its later commands from opening it
//! again. Clients choose a new ID for each session, and abandon a session after
//! [`SessionError::Unknown`].
//!
//! With authentication enabled, sessions are scoped to a user, so another user who sends the same
//! client ID cannot use up the session's sequence numbers. A reply is always cached with the
//! fingerprint (a hash) of its request, and is never returned for a different request.
//!
//! A session keeps returned values up to the write limit of one transaction, for all its
//! unacknowledged writes together.
//!
//! A user can continue a session with another token. If the user is dropped and created again,
//! retries of its earlier writes are rejected. A shard that still knows a session rejects another
//! start time with `session_reused`, but one that has forgotten it would apply a retry again.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use crate::codec::{Codec, DecodeError, Format, Reader};
use crate::load::shares::{Shares, UserId};
use crate::shard::apply_batch::EntryRows;
use crate::shard::cached_replies::{CachedReplies, CachedReply, MAX_SPARE_BYTES};
use crate::shard::command::{SESSION_WINDOW, SessionId, SessionTag, session_key};
use crate::shard::digest::StateDigest;
use crate::shard::rejection::SessionError;
use crate::shard::reply::CommandReply;
use crate::shard::row_error::RowError;
use crate::shard::session_expiry::{MAX_EXPIRED_PER_ENTRY, SessionUsage};
use crate::shard::session_watermarks::SessionWatermarks;
use crate::shard::stored::{StoredValue, encode_internal_record};
use crate::types::{ClientId, KeyspaceId, Revision, Row, RowData, Timestamp};

/// The estimated memory use of a session without its cached replies. It includes the session's
/// entries in the table, and the spare capacity of its [`CachedReplies`].
pub(super) const SESSION_OVERHEAD_BYTES: usize = 700;

/// The highest sequence number. A session that has acknowledged all lower ones cannot grow, and
/// needs less memory. The sessions of idempotency keys use only this number.
pub(crate) const LAST_SEQUENCE: u64 = u64::MAX;

/// Hard limits on the size of a Raft group's table of client sessions.
///
/// When a limit is exceeded, the least recently used sessions of the user with the highest memory
/// usage are evicted. Normally the leader expires sessions before these limits are reached. See
/// [`session_expiry`](crate::shard::session_expiry).
///
/// The limits affect which commands are executed, so they must be the same on all replicas. Nodes
/// use the defaults, which may only change together with the command format version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// The maximum number of sessions per group.
    pub(crate) max_sessions: usize,
    /// The maximum total size of a group's cached replies.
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
    /// The start time that the client chose, in Unix milliseconds.
    started_ms: u64,
    opened: Revision,
    last_used: Revision,
    /// The client has acknowledged the replies to all commands up to this sequence number.
    acknowledged: u64,
    replies: CachedReplies,
}

const FORMAT: Format = Format { name: "a client session", version: 1 };

impl Session {
    /// Encodes the session as a row.
    pub(crate) fn to_row(&self) -> Row {
        let record = encode_internal_record(self.opened, self.last_used, FORMAT, &|writer| {
            self.started_ms.write(writer);
            self.acknowledged.write(writer);
            self.replies.write(writer);
        });
        build_session_row(self.id, record)
    }

    /// Decodes a row of [`KeyspaceId::SESSIONS`]. Returns `None` for the tombstone of an expired
    /// session.
    ///
    /// # Errors
    /// Fails if the row is not a valid session row.
    pub fn from_row(row: &Row) -> Result<Option<Session>, RowError> {
        let id = parse_session_id(row).ok_or_else(|| RowError::UnexpectedKey {
            what: FORMAT.name,
            keyspace: row.keyspace,
            key: row.key.clone(),
        })?;
        let stored = StoredValue::from_record(&row.record)
            .map_err(|source| RowError::Record { what: FORMAT.name, source })?;
        let Some(value) = &stored.value else { return Ok(None) };
        decode_session(id, &stored, value)
            .map(Some)
            .map_err(|source| RowError::Value { what: FORMAT.name, source })
    }

    /// Returns the share of the table that the session counts against.
    ///
    /// A user's idempotency keys count as a separate user. They fill the table under any sustained
    /// load, and would otherwise evict the sessions of that user's other clients.
    fn share(&self) -> UserId {
        UserId(if self.can_grow() { self.id.user } else { !self.id.user })
    }

    fn can_grow(&self) -> bool {
        self.acknowledged < LAST_SEQUENCE - 1
    }

    fn estimated_bytes(&self) -> usize {
        let freed_bytes = if self.can_grow() { 0 } else { MAX_SPARE_BYTES };
        SESSION_OVERHEAD_BYTES - freed_bytes + self.replies.reply_bytes()
    }

    /// Returns the replies that exceed `max_bytes` because of the values that a write returned.
    ///
    /// Only a command with a result limit leaves such a reply, so there is none until all replicas
    /// support that protocol version.
    fn replies_with_large_values(
        &self,
        max_bytes: usize,
    ) -> impl Iterator<Item = (u64, CachedReply)> {
        let large = self.replies.iter().filter(move |(_, cached)| cached.len() > max_bytes);
        let large = large.filter_map(|(sequence, _)| Some((sequence, self.replies.get(sequence)?)));
        large.filter(move |(_, it)| it.reply.has_values() && it.reply.encoded_len() > max_bytes)
    }

    fn has_large_values(&self, max_bytes: usize) -> bool {
        self.replies.reply_bytes() > max_bytes
            && self.replies_with_large_values(max_bytes).next().is_some()
    }

    fn digest(&self) -> StateDigest {
        StateDigest::of_session(self.id.client.0, self.id.user, self.last_used)
    }

    /// Determines whether the command with this tag is new, a retry with a cached reply, or
    /// invalid.
    fn check_command(&self, tag: SessionTag) -> Result<SessionDecision, SessionError> {
        // With another start time, the command may belong to a forgotten session that had the same
        // ID. This session's replies do not show whether it was executed.
        if tag.started_ms != self.started_ms {
            return Err(SessionError::StartChanged { started_ms: self.started_ms });
        }
        let sequence = tag.sequence;
        let acknowledged = self.acknowledged.max(tag.acknowledged);
        if let Some(CachedReply { request, reply }) = self.replies.get(sequence) {
            // Compare the hashes of the cached and the new request only if both are known.
            let hashes = request.zip(tag.request);
            if hashes.is_some_and(|(request, sent)| request != sent.operation) {
                return Err(SessionError::Reused { sequence });
            }
            return Ok(SessionDecision::Duplicate(reply));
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
    /// [`SessionWatermarks::check_new_session`] rejects it.
    Open,
    /// The command is a duplicate. Return this cached reply.
    Duplicate(CommandReply),
}

/// The session table of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SessionTable {
    limits: SessionLimits,
    sessions: BTreeMap<SessionId, Session>,
    /// The sessions of each [share](Session::share), in least recently used order.
    by_last_use: BTreeSet<(UserId, Revision, SessionId)>,
    /// The estimated memory use of each share, in bytes.
    shares: Shares,
    /// The part of `by_last_use` that [has large values](Session::has_large_values).
    with_large_values: BTreeSet<(UserId, Revision, SessionId)>,
    /// The part of `shares` that the sessions in `with_large_values` use.
    large_value_shares: Shares,
    /// The total size of all cached replies.
    replies_bytes: usize,
    /// The sum of the sessions' digests.
    digest: StateDigest,
}

impl SessionTable {
    pub(super) fn new(sessions: impl Iterator<Item = Session>, limits: SessionLimits) -> Self {
        let mut table = SessionTable { limits, ..SessionTable::default() };
        sessions.for_each(|session| table.insert(session));
        table
    }

    pub(super) fn digest(&self) -> StateDigest {
        self.digest
    }

    /// Returns the size and age of the table, or `None` if there are no sessions.
    pub(super) fn usage(&self) -> Option<SessionUsage> {
        let oldest_use = self.lru_session()?.last_used;
        Some(SessionUsage { count: self.sessions.len(), bytes: self.estimated_bytes(), oldest_use })
    }

    fn estimated_bytes(&self) -> u64 {
        self.shares.total() as u64
    }

    fn lru_session(&self) -> Option<&Session> {
        let sessions = self.shares.users().filter_map(|user| self.lru_session_of(user));
        sessions.min_by_key(|session| (session.last_used, session.id))
    }

    fn lru_session_of(&self, share: UserId) -> Option<&Session> {
        let lowest_id = SessionId { client: ClientId(0), user: 0 };
        let first = self.by_last_use.range((share, Revision(0), lowest_id)..).next();
        let (_, _, id) = first.filter(|(owner, ..)| *owner == share)?;
        self.sessions.get(id)
    }

    /// Returns the session to evict when the table is too large.
    ///
    /// This is the least recently used session of the user with the highest memory usage. If the
    /// entry at `revision` is using that session, the least recently used session of the whole
    /// table is returned instead.
    fn session_to_evict(&self, revision: Revision) -> Option<&Session> {
        let session = self.lru_session_of(self.shares.largest_user()?);
        session.filter(|session| session.last_used < revision).or_else(|| self.lru_session())
    }

    /// Decides whether a command should be executed. Does not modify the table.
    pub(super) fn check_command(&self, tag: SessionTag) -> Result<SessionDecision, SessionError> {
        let mut decisions =
            self.sessions_matching_tag(tag).map(|session| session.check_command(tag)).peekable();
        // An anonymous command matches the sessions of all users with its client ID. Execute the
        // command only if the check succeeds for every matching session.
        if decisions.peek().is_some() {
            let execute = Ok(SessionDecision::Execute);
            return decisions.find(|decision| *decision != execute).unwrap_or(execute);
        }
        check_sequence_in_window(tag.sequence, tag.acknowledged).map(|()| SessionDecision::Open)
    }

    /// Returns the size of the cached replies in the session of the command with this tag.
    pub(super) fn reply_bytes(&self, tag: SessionTag) -> usize {
        self.sessions_matching_tag(tag).next().map_or(0, |session| session.replies.reply_bytes())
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

    /// Caches the reply to an executed command. Adds the session's row to `changed`, and
    /// tombstones for any evicted sessions.
    ///
    /// The reply may exceed the usual limit by `extra_bytes`. All replies of the session share that
    /// allowance, because they are in one row.
    pub(super) fn cache_reply(
        &mut self,
        tag: SessionTag,
        reply: &CommandReply,
        extra_bytes: usize,
        revision: Revision,
        watermarks: &mut SessionWatermarks,
        changed: &mut EntryRows,
    ) {
        // Stay in the existing session even if authentication was enabled after it was opened. If
        // the replies were split between two sessions, one could expire without the other, and a
        // retry would find a session that lacks its reply.
        let id = self.sessions_matching_tag(tag).next().map_or(tag.id(), |session| session.id);
        let mut session = self.remove(id).unwrap_or_else(|| Session {
            id,
            started_ms: tag.started_ms,
            opened: revision,
            last_used: revision,
            acknowledged: 0,
            replies: CachedReplies::default(),
        });
        session.last_used = revision;
        // Commands can arrive out of order, so this one may acknowledge less than an earlier one
        // did. Never lower the acknowledged sequence number.
        session.acknowledged = session.acknowledged.max(tag.acknowledged);
        session.replies.discard_through(session.acknowledged);
        let mut max_bytes = self.limits.max_reply_bytes;
        if extra_bytes > 0 {
            let large = session.replies.iter().map(|(_, cached)| cached.len());
            let used_bytes: usize = large.map(|bytes| bytes.saturating_sub(max_bytes)).sum();
            max_bytes += extra_bytes.saturating_sub(used_bytes);
        }
        let reply = reply.clone().truncated_to_fit(max_bytes);
        let request = tag.request.map(|request| request.operation);
        session.replies.insert(tag.sequence, &CachedReply { request, reply });
        changed.push(session.to_row());
        self.insert(session);
        while self.replies_bytes > self.limits.max_replies_bytes
            && let Some(row) = self.remove_oldest_values(revision)
        {
            changed.push(row);
        }
        while self.is_over_limits()
            && let Some(evicted) = self.session_to_evict(revision).map(|session| session.id)
        {
            changed.extend(self.evict(evicted, revision, watermarks));
        }
        debug_assert_eq!(
            self.by_last_use.len(),
            self.sessions.len(),
            "invariant: the LRU order lists every session once"
        );
    }

    /// Expires the sessions that were last used before `idle_since`. Then, while the table's
    /// estimated size exceeds `max_bytes`, expires sessions of the user with the highest memory
    /// usage, or [removes their values](Self::remove_oldest_values). Returns the changed rows.
    ///
    /// Expires at most [`MAX_EXPIRED_PER_ENTRY`] sessions. `revision` is the revision of the log
    /// entry that is being applied. If that entry used a session, the session is not expired.
    pub(super) fn expire_sessions(
        &mut self,
        idle_since: Timestamp,
        max_bytes: u64,
        revision: Revision,
        watermarks: &mut SessionWatermarks,
    ) -> Vec<Row> {
        let expire_next = || {
            let is_too_large = self.estimated_bytes() > max_bytes;
            let is_idle = |session: &&Session| session.last_used < Revision(idle_since.0);
            if self.lru_session().filter(is_idle).is_none()
                && is_too_large
                && let Some(row) = self.remove_oldest_values(revision)
            {
                return Some(row);
            }
            let idle = self.lru_session().filter(is_idle);
            let due = idle.or_else(|| self.session_to_evict(revision).filter(|_| is_too_large));
            let id = due.filter(|session| session.last_used < revision)?.id;
            self.evict(id, revision, watermarks)
        };
        std::iter::from_fn(expire_next).take(MAX_EXPIRED_PER_ENTRY).collect()
    }

    /// Returns whether the table exceeds its limits, so that a session must be evicted. Returns
    /// `false` if only one session remains, because the command being applied is using it.
    fn is_over_limits(&self) -> bool {
        let over = self.sessions.len() > self.limits.max_sessions
            || self.replies_bytes > self.limits.max_replies_bytes;
        over && self.sessions.len() > 1
    }

    /// Removes the large values from the least recently used session that has any in the largest
    /// share, and returns its row. A retry is then still recognized, but cannot get the values.
    ///
    /// The values may be the only copy, so they keep half of the share, and its latest ones stay.
    fn remove_oldest_values(&mut self, revision: Revision) -> Option<Row> {
        let share = self.shares.largest_user()?;
        if self.large_value_shares.held_by(share) <= self.shares.held_by(share) / 2 {
            return None;
        }
        let lowest_id = SessionId { client: ClientId(0), user: 0 };
        let large = self.with_large_values.range((share, Revision(0), lowest_id)..);
        let mut large = large.take_while(|(owner, ..)| *owner == share);
        let &(_, _, id) = large.next().filter(|(_, last_used, _)| *last_used < revision)?;
        large.next()?;
        let mut session = self.remove(id)?;
        let max_bytes = self.limits.max_reply_bytes;
        let replies: Vec<_> = session.replies_with_large_values(max_bytes).collect();
        for (sequence, CachedReply { request, reply }) in replies {
            let reply = reply.truncated_to_fit(max_bytes);
            session.replies.insert(sequence, &CachedReply { request, reply });
        }
        // The row needs a new version.
        session.last_used = revision;
        let row = session.to_row();
        self.insert(session);
        Some(row)
    }

    fn evict(
        &mut self,
        id: SessionId,
        revision: Revision,
        watermarks: &mut SessionWatermarks,
    ) -> Option<Row> {
        let session = self.remove(id)?;
        watermarks.record_forgotten_session(id.user, session.started_ms);
        Some(build_session_row(id, RowData::new(revision.into(), None)))
    }

    fn insert(&mut self, mut session: Session) {
        if !session.can_grow() {
            session.replies.free_spare_capacity();
        }
        self.by_last_use.insert((session.share(), session.last_used, session.id));
        self.shares.add(session.share(), session.estimated_bytes());
        if session.has_large_values(self.limits.max_reply_bytes) {
            self.with_large_values.insert((session.share(), session.last_used, session.id));
            self.large_value_shares.add(session.share(), session.estimated_bytes());
        }
        self.replies_bytes += session.replies.reply_bytes();
        self.digest += session.digest();
        self.sessions.insert(session.id, session);
    }

    fn remove(&mut self, id: SessionId) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        let was_listed = self.by_last_use.remove(&(session.share(), session.last_used, id));
        debug_assert!(was_listed, "invariant: a session is listed under its last use");
        self.shares.remove(session.share(), session.estimated_bytes());
        if self.with_large_values.remove(&(session.share(), session.last_used, id)) {
            self.large_value_shares.remove(session.share(), session.estimated_bytes());
        }
        self.replies_bytes -= session.replies.reply_bytes();
        self.digest -= session.digest();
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

fn build_session_row(id: SessionId, record: RowData) -> Row {
    Row { keyspace: KeyspaceId::SESSIONS, key: session_key(id), record }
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

fn decode_session(
    id: SessionId,
    stored: &StoredValue,
    value: &[u8],
) -> Result<Session, DecodeError> {
    let mut reader = Reader::new(value);
    FORMAT.read_version(&mut reader)?;
    let started_ms = u64::read(&mut reader, "Session.started_ms")?;
    let acknowledged = u64::read(&mut reader, "Session.acknowledged")?;
    let field = "Session.replies";
    let replies = CachedReplies::read(&mut reader, field)?;
    reader.finish()?;
    if replies.iter().any(|(sequence, _)| check_sequence_in_window(sequence, acknowledged).is_err())
    {
        return Err(DecodeError::Invalid { field, problem: "exceeds the session's window" });
    }
    Ok(Session {
        id,
        started_ms,
        opened: stored.created,
        last_used: stored.modified,
        acknowledged,
        replies,
    })
}
