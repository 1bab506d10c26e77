//! The sessions that a node attaches to writes without one, so that it can retry them safely.
//!
//! A write borrows a session from a pool and has it to itself. Its tag acknowledges all earlier
//! writes of that session, so a shard caches one reply for each session, and a slow write delays no
//! other.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coterie_core::load::shares::UserId;
use coterie_core::shard::SessionError;
use coterie_core::shard::command::SessionTag;
use coterie_core::types::{ClientId, GroupId, Moment};
use parking_lot::Mutex;

use crate::context::clock::Clock;
use crate::context::env::Env;
use crate::raft::client::GroupClient;

/// The maximum number of idle sessions that a node keeps for one user of one shard.
const MAX_IDLE_SESSIONS: usize = 4096;

/// A session is not used once it has had no log entry for this long. The shard might expire it
/// during a write, whose outcome could then be unknown.
const MAX_SESSION_IDLE_TIME: Duration = Duration::from_secs(300);

/// The number of times that one write is repeated with a new tag.
const MAX_SESSION_RENEWALS: u8 = 3;

/// A session of this node in one shard.
#[derive(Clone, Copy)]
struct Session {
    /// The tag of the current or the previous write.
    tag: SessionTag,
    /// When the session was created, or last had a log entry.
    refreshed: Moment,
}

impl Session {
    fn new(env: &dyn Env, user: UserId, started_ms: u64, now: Moment) -> Session {
        let client = ClientId(env.random());
        let tag = SessionTag { client, started_ms, sequence: 1, acknowledged: 0, request: None };
        Session { tag: tag.with_user(user), refreshed: now }
    }

    fn advance(&mut self) {
        self.tag.acknowledged = self.tag.sequence;
        self.tag.sequence += 1;
    }
}

/// The sessions that no write is using.
#[derive(Default)]
pub(crate) struct SessionPool(Mutex<IdleSessions>);

#[derive(Default)]
struct IdleSessions {
    /// The sessions of each shard and user, most recently used last.
    by_shard: BTreeMap<(GroupId, UserId), VecDeque<Session>>,
    next_cleanup: Moment,
}

impl SessionPool {
    fn take(&self, group: GroupId, user: UserId, now: Moment) -> Option<Session> {
        let is_usable = |session: &Session| now < session.refreshed + MAX_SESSION_IDLE_TIME;
        let mut idle = self.0.lock();
        if now >= idle.next_cleanup {
            idle.next_cleanup = now + MAX_SESSION_IDLE_TIME;
            idle.by_shard.values_mut().for_each(|sessions| sessions.retain(is_usable));
            idle.by_shard.retain(|_, sessions| !sessions.is_empty());
        }
        let sessions = idle.by_shard.get_mut(&(group, user))?;
        std::iter::from_fn(|| sessions.pop_back()).find(is_usable)
    }

    fn put_back(&self, group: GroupId, session: Session) {
        let mut idle = self.0.lock();
        let sessions = idle.by_shard.entry((group, session.tag.user())).or_default();
        if sessions.len() >= MAX_IDLE_SESSIONS {
            sessions.pop_front();
        }
        sessions.push_back(session);
    }
}

/// The session of a write in flight. Dropping it returns the session to the pool.
pub(crate) struct SessionLease<'a> {
    client: &'a GroupClient,
    group: GroupId,
    session: Session,
    leased_at: Moment,
    renewals: u8,
}

impl<'a> SessionLease<'a> {
    /// Borrows a session for one write of `user`, or creates one.
    pub(crate) fn new(
        client: &'a GroupClient,
        clock: &Clock,
        group: GroupId,
        user: UserId,
    ) -> Self {
        let now = client.env.now();
        let reused = client.sessions.take(group, user, now).map(|mut session| {
            session.advance();
            session
        });
        let create = || Session::new(&*client.env, user, clock.expiry_check_ms(), now);
        let session = reused.unwrap_or_else(create);
        SessionLease { client, group, session, leased_at: now, renewals: 0 }
    }

    pub(crate) fn tag(&self) -> SessionTag {
        self.session.tag
    }

    /// Records that the write has a log entry, which keeps the session from expiring.
    pub(crate) fn on_logged(&mut self) {
        self.session.refreshed = self.leased_at;
    }

    /// Takes the next sequence number, to repeat a write that the shard has rejected. Returns `false`
    /// if that has happened too often.
    pub(crate) fn advance(&mut self) -> bool {
        self.session.advance();
        self.renewals += 1;
        self.renewals <= MAX_SESSION_RENEWALS
    }

    /// Replaces a session that the shard has rejected. Returns `false` if that has happened too
    /// often.
    ///
    /// The new session cannot recognize earlier attempts, so a write that is in doubt must not be
    /// retried with it.
    pub(crate) fn renew(&mut self, clock: &Clock, rejection: &SessionError) -> bool {
        let started_ms = rejection.usable_start_ms().unwrap_or_else(|| clock.expiry_check_ms());
        let user = self.session.tag.user();
        self.session = Session::new(&*self.client.env, user, started_ms, self.leased_at);
        self.renewals += 1;
        self.renewals <= MAX_SESSION_RENEWALS
    }
}

impl Drop for SessionLease<'_> {
    fn drop(&mut self) {
        self.client.sessions.put_back(self.group, self.session);
    }
}
