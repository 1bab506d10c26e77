//! Sends calls to procedures to a shard's leader, and retries them so that each takes effect once.
//!
//! A call that may write borrows a session from a pool and has it to itself. Its tag acknowledges
//! all earlier calls of that session, so a shard caches one reply for each session, and a parked
//! call delays no other.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::KeyPermissions;
use coterie_core::kv::{Outcome, RequestError};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Forward, GroupRequest, GroupResponse, Message};
use coterie_core::shard::command::SessionTag;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::{Call, CallResponse};
use coterie_core::shard::procedure::transaction::DeniedAccess;
use coterie_core::types::{ClientId, GroupId, Moment};
use parking_lot::Mutex;

use crate::context::clock::Clock;
use crate::peers::pending::RequestKind;
use crate::raft::client::GroupClient;
use crate::shard::transactions::ConflictBackoff;

/// The maximum number of idle sessions that a node keeps for one shard.
const MAX_IDLE_SESSIONS: usize = 4096;

/// A session is not used once it has had no log entry for this long. The shard might expire it
/// during a call, whose outcome could then be unknown.
const MAX_SESSION_IDLE_TIME: Duration = Duration::from_secs(300);

/// The number of times that one call replaces a session that the shard rejects.
const MAX_SESSION_RENEWALS: usize = 3;

/// A call that ends this long after its deadline indicates that this node was stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(100);

/// The time that a node has to relay a cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// A call to a procedure in one shard.
pub(crate) struct ShardCall {
    pub(crate) group: GroupId,
    pub(crate) procedure: ProcedureId,
    pub(crate) input: Bytes,
    pub(crate) permissions: KeyPermissions,
    /// Whether retries are deduplicated. It must be true unless the call is idempotent.
    pub(crate) has_session: bool,
    /// How long the leader may park the call.
    pub(crate) max_wait: Duration,
    /// How long the call may take, in addition to `max_wait`.
    pub(crate) timeout: Duration,
}

/// The result of a call that was executed.
pub(crate) struct CallReply {
    pub(crate) reply: Bytes,
    /// The first access that the caller's permissions did not allow.
    pub(crate) denied: Option<DeniedAccess>,
}

/// A session of this node in one shard.
#[derive(Clone, Copy)]
struct Session {
    /// The tag of the current or the previous call.
    tag: SessionTag,
    /// When the session was created, or last had a log entry.
    refreshed: Moment,
}

/// The sessions that no call is using.
#[derive(Default)]
struct SessionPool {
    /// The sessions of each shard, most recently used last.
    idle: BTreeMap<GroupId, VecDeque<Session>>,
    next_cleanup: Moment,
}

impl SessionPool {
    fn take(&mut self, group: GroupId, now: Moment) -> Option<Session> {
        let is_usable = |session: &Session| now < session.refreshed + MAX_SESSION_IDLE_TIME;
        if now >= self.next_cleanup {
            self.next_cleanup = now + MAX_SESSION_IDLE_TIME;
            self.idle.values_mut().for_each(|sessions| sessions.retain(is_usable));
            self.idle.retain(|_, sessions| !sessions.is_empty());
        }
        let sessions = self.idle.get_mut(&group)?;
        std::iter::from_fn(|| sessions.pop_back()).find(is_usable)
    }

    fn put_back(&mut self, group: GroupId, session: Session) {
        let sessions = self.idle.entry(group).or_default();
        if sessions.len() >= MAX_IDLE_SESSIONS {
            sessions.pop_front();
        }
        sessions.push_back(session);
    }
}

/// Calls procedures on behalf of this node's clients and tasks.
pub(crate) struct ProcedureClient {
    client: Arc<GroupClient>,
    clock: Arc<Clock>,
    sessions: Mutex<SessionPool>,
}

/// The session of a call in flight. Dropping it returns the session to the pool.
struct SessionLease<'a> {
    owner: &'a ProcedureClient,
    group: GroupId,
    session: Session,
    /// Whether the leader may still have the call parked, so that it must be cancelled.
    may_be_parked: bool,
}

impl Drop for SessionLease<'_> {
    fn drop(&mut self) {
        if self.may_be_parked {
            self.owner.cancel(self.group, self.session.tag);
        }
        self.owner.sessions.lock().put_back(self.group, self.session);
    }
}

impl ProcedureClient {
    pub(crate) fn new(client: &Arc<GroupClient>, clock: &Arc<Clock>) -> ProcedureClient {
        let sessions = Mutex::default();
        ProcedureClient { client: Arc::clone(client), clock: Arc::clone(clock), sessions }
    }

    /// Executes a call at the shard's leader. Dropping the future cancels the call if it is parked.
    ///
    /// # Errors
    /// Any [`RequestError`]. Its outcome indicates whether the call may have taken effect.
    pub(crate) async fn call(&self, call: ShardCall) -> Result<CallReply, RequestError> {
        let started = self.client.env.now();
        let mut lease = call.has_session.then(|| self.lease_session(&call, started));
        let mut is_in_doubt = false;
        let result = self.call_with_retries(&call, started, &mut lease, &mut is_in_doubt).await;
        match result {
            Err(error) if is_in_doubt && error.outcome() != Outcome::Unknown => {
                let reason = format!(
                    "the request may have been applied: shard {} did not respond to one attempt, \
                     and a retry failed with the code {}",
                    self.client.gateway.group_name(call.group),
                    error.code()
                );
                Err(RequestError::Unfinished { reason })
            }
            result => result,
        }
    }

    /// Sends the call until it is executed or fails. Sets `is_in_doubt` if an attempt that got no
    /// response may take effect.
    async fn call_with_retries(
        &self,
        call: &ShardCall,
        started: Moment,
        lease: &mut Option<SessionLease<'_>>,
        is_in_doubt: &mut bool,
    ) -> Result<CallReply, RequestError> {
        let env = &*self.client.env;
        let wait_until = started + call.max_wait;
        let mut deadline = wait_until + call.timeout;
        let mut may_extend_deadline = call.has_session;
        let mut backoff = None;
        let mut renewals = 0;
        loop {
            let session = lease.as_ref().map(|lease| lease.session.tag);
            let is_retry = AtomicBool::new(*is_in_doubt);
            let request = || {
                let now = env.now();
                GroupRequest::Call(Box::new(Call {
                    procedure: call.procedure,
                    input: call.input.clone(),
                    permissions: call.permissions.clone(),
                    session,
                    is_retry: is_retry.swap(true, Ordering::Relaxed),
                    max_wait: wait_until.since(now),
                    time_left: deadline.since(now),
                }))
            };
            let result = match self.client.send(call.group, &request, deadline, true).await {
                // This node was stalled while the call was in flight, and had no chance to retry it.
                // The shard may have a reply that would otherwise be lost, such as a popped element.
                Err(RequestError::OutcomeUnknown { .. })
                    if may_extend_deadline && env.now() > deadline + STALL_THRESHOLD =>
                {
                    may_extend_deadline = false;
                    deadline = env.now() + call.timeout;
                    *is_in_doubt = true;
                    continue;
                }
                result => result?,
            };
            *is_in_doubt |= result.earlier_attempt_in_doubt && call.has_session;
            let GroupResponse::Called(response) = result.response else {
                let group = self.client.gateway.group_name(call.group);
                return Err(RequestError::OutcomeUnknown { group, waited_ms: result.waited_ms });
            };
            match response {
                CallResponse::Replied { reply, denied, is_logged } => {
                    if let Some(lease) = lease {
                        lease.may_be_parked = false;
                        if is_logged {
                            lease.session.refreshed = started;
                        }
                    }
                    return Ok(CallReply { reply, denied });
                }
                CallResponse::Locked => {
                    let backoff =
                        backoff.get_or_insert_with(|| ConflictBackoff::new(&self.client, deadline));
                    if !Box::pin(backoff.wait()).await {
                        return Err(RequestError::Conflict);
                    }
                }
                CallResponse::SessionRejected(error) => {
                    if let Some(lease) = lease {
                        lease.session = self.new_session(error.usable_start_ms(), started);
                    }
                    // A new session could not recognize an earlier attempt that has taken effect.
                    renewals += 1;
                    if *is_in_doubt || renewals > MAX_SESSION_RENEWALS {
                        return Err(RequestError::Session(error));
                    }
                }
                CallResponse::ReplyDiscarded => {
                    let reason = "the request was applied, but its reply was lost with the leader \
                                  and was too large to be replicated";
                    return Err(RequestError::Unfinished { reason: reason.to_owned() });
                }
                CallResponse::Failed => {
                    let reason = format!(
                        "the leader of shard {} could not execute the request, which had no \
                         effect; see its server log for details",
                        self.client.gateway.group_name(call.group)
                    );
                    return Err(RequestError::Rejected { reason });
                }
            }
        }
    }

    fn lease_session(&self, call: &ShardCall, now: Moment) -> SessionLease<'_> {
        let reused = self.sessions.lock().take(call.group, now).map(|mut session| {
            session.tag.acknowledged = session.tag.sequence;
            session.tag.sequence += 1;
            session
        });
        let session = reused.unwrap_or_else(|| self.new_session(None, now));
        let may_be_parked = !call.max_wait.is_zero();
        SessionLease { owner: self, group: call.group, session, may_be_parked }
    }

    /// Creates a session with the start time that the shard has suggested, or else the current time.
    fn new_session(&self, usable_start_ms: Option<u64>, now: Moment) -> Session {
        let tag = SessionTag {
            client: ClientId(self.client.env.random()),
            started_ms: usable_start_ms.unwrap_or_else(|| self.clock.expiry_check_ms()),
            sequence: 1,
            acknowledged: 0,
            request: None,
        };
        Session { tag, refreshed: now }
    }

    /// Notifies a remote leader that a call was abandoned. A local leader detects that itself.
    /// If the message is lost, the call's wait ends within seconds.
    fn cancel(&self, group: GroupId, tag: SessionTag) {
        let leader = self.client.gateway.known_leader_of(group);
        let Some(leader) = leader.filter(|leader| *leader != self.client.local_id) else { return };
        let forward = Forward {
            request: RequestKind::Call.request_id(0),
            group,
            time_left: CANCEL_TIMEOUT,
            operation: GroupRequest::CancelCall(Box::new(tag)),
            relay: false,
        };
        let transport = &self.client.calls.transport;
        let _lost = transport.send(leader, TrafficClass::Client, Message::Forward(forward));
    }
}
