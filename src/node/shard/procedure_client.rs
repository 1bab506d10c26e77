//! Sends calls to procedures to a shard's leader, and retries them so that each takes effect once.
//!
//! A call that may write has a [pooled session](crate::raft::client::sessions). It can instead use
//! its client's session, which also deduplicates the client's own retries.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::KeyPermissions;
use coterie_core::kv::RequestError;
use coterie_core::listing::KeyRange;
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::shard::command::SessionTag;
use coterie_core::shard::cross_shard::ReservedKeys;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::{Call, CallResponse};
use coterie_core::types::{GroupId, Key, Moment};
use futures_util::future::BoxFuture;
use tokio::sync::SetOnce;

use crate::context::clock::Clock;
use crate::raft::client::retry::{Attempt, AttemptResult, RetriedRequest, RetryState};
use crate::raft::client::sessions::SessionLease;
use crate::raft::client::{GroupClient, RequestBuilder};
use crate::shard::lock_waiter::{LockWaiter, ShardKeys};

/// The maximum number of individual keys that a call reserves. Each attempt reveals only one locked
/// key, so a call that conflicts on more keys reserves the whole shard instead.
const MAX_RESERVED_KEYS: usize = 2;

/// A call that ends this long after its deadline indicates that this node was stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(100);

/// The session that deduplicates the retries of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallSession {
    /// No session. The call must be read-only.
    None,
    /// A session from this node's pool.
    Pooled,
    /// The client's session. The tag must have a fingerprint, and the call must not wait for keys.
    Client(SessionTag),
}

/// A call to a procedure in one shard.
pub(crate) struct ShardCall {
    pub(crate) group: GroupId,
    pub(crate) procedure: ProcedureId,
    pub(crate) input: Bytes,
    pub(crate) permissions: KeyPermissions,
    /// The user whose share of the shard's sessions and queues is charged for the call.
    pub(crate) user: UserId,
    pub(crate) session: CallSession,
    /// How long the leader may park the call.
    pub(crate) max_wait: Duration,
    /// How long the call may take, in addition to `max_wait`.
    pub(crate) timeout: Duration,
    /// Setting this signal cancels the call. Unlike dropping the call, this still returns the reply
    /// if the call has taken effect. The call must have a session, and its reply must not be empty.
    pub(crate) cancellation: Option<Arc<SetOnce<()>>>,
}

impl ShardCall {
    fn has_session(&self) -> bool {
        self.session != CallSession::None
    }

    fn is_cancelled(&self) -> bool {
        self.cancellation.as_ref().is_some_and(|cancellation| cancellation.initialized())
    }
}

/// Calls procedures on behalf of this node's clients and tasks.
pub(crate) struct ProcedureClient {
    client: Arc<GroupClient>,
    clock: Arc<Clock>,
}

impl ProcedureClient {
    pub(crate) fn new(client: &Arc<GroupClient>, clock: &Arc<Clock>) -> ProcedureClient {
        ProcedureClient { client: Arc::clone(client), clock: Arc::clone(clock) }
    }

    /// Executes a call at the shard's leader. Dropping the future cancels the call, unless its
    /// writes are already in the Raft log.
    ///
    /// # Errors
    /// Any [`RequestError`]. Its outcome indicates whether the call may have taken effect.
    pub(crate) async fn call(&self, call: &ShardCall) -> Result<Bytes, RequestError> {
        let started = self.client.env.now();
        let deadline = started + call.max_wait + call.timeout;
        let lease = || SessionLease::new(&self.client, &self.clock, call.group, call.user);
        let mut request = CallInFlight {
            owner: self,
            call,
            started,
            lease: (call.session == CallSession::Pooled).then(lease),
            may_extend_deadline: call.has_session(),
            conflicts: None,
        };
        RetryState::new(&self.client, call.group, deadline).run(&mut request).await
    }
}

/// The state of one call across its attempts.
struct CallInFlight<'a> {
    owner: &'a ProcedureClient,
    call: &'a ShardCall,
    started: Moment,
    lease: Option<SessionLease<'a>>,
    may_extend_deadline: bool,
    /// Boxed because few calls meet a lock, and the future of every call contains this struct.
    conflicts: Option<Box<LockConflicts<'a>>>,
}

/// The state of a call that has met a lock.
struct LockConflicts<'a> {
    waiter: LockWaiter<'a>,
    /// The keys that earlier attempts found locked. The value is `true` if the call may write the
    /// key.
    locked_keys: BTreeMap<Key, bool>,
}

impl CallInFlight<'_> {
    fn on_response(
        &mut self,
        response: CallResponse,
        retries: &RetryState<'_>,
    ) -> AttemptResult<Bytes> {
        match response {
            CallResponse::Replied { reply, .. } if reply.is_empty() && self.call.is_cancelled() => {
                let reason = "the request was cancelled, and had no effect".to_owned();
                Err(RequestError::Rejected { reason })
            }
            CallResponse::Replied { reply, is_logged } => {
                if is_logged && let Some(lease) = &mut self.lease {
                    lease.on_logged();
                }
                Ok(Attempt::Done(reply))
            }
            CallResponse::Locked(key) => {
                // Even if the call was aborted at a read of the key, it may write the key later.
                // Only a read-only call, which has no session, can ignore shared locks.
                let may_write = self.call.has_session();
                let owner = self.owner;
                let conflicts = self.conflicts.get_or_insert_with(|| {
                    let waiter = LockWaiter::new(&owner.client, &owner.clock);
                    Box::new(LockConflicts { waiter, locked_keys: BTreeMap::new() })
                });
                conflicts.locked_keys.insert(key, may_write);
                Ok(Attempt::Conflict)
            }
            CallResponse::SessionRejected(error) => {
                // Only a client can replace its own session.
                let Some(lease) = &mut self.lease else { return Err(RequestError::Session(error)) };
                if !lease.renew(&self.owner.clock, &error) || retries.is_in_doubt() {
                    return Err(RequestError::Session(error));
                }
                Ok(Attempt::Retry)
            }
            CallResponse::ReplyDiscarded => {
                let reason = "the request was applied, but its reply was lost with the leader and \
                              was too large to be replicated";
                Err(RequestError::Unfinished { reason: reason.to_owned() })
            }
            CallResponse::Failed => {
                let reason = format!(
                    "the leader of shard {} could not execute the request, which had no effect; \
                     see its server log for details",
                    retries.client.gateway.group_name(retries.group)
                );
                Err(RequestError::Rejected { reason })
            }
        }
    }
}

/// Sends a call to the leader. Once `cancellation` is set, `request` must build the cancellation of
/// the call, which is then sent too.
///
/// The attempt in flight keeps waiting, because the session does not cache a large reply.
fn send_cancellable<'a>(
    retries: &'a mut RetryState<'_>,
    request: RequestBuilder<'a>,
    cancellation: &'a SetOnce<()>,
) -> BoxFuture<'a, Result<GroupResponse, RequestError>> {
    let RetryState { client, group, deadline, .. } = *retries;
    Box::pin(async move {
        let mut send = pin!(retries.send(request, true));
        let cancel = async {
            cancellation.wait().await;
            // The attempt in flight or its retry reports the outcome.
            let _outcome = client.send(group, request, deadline, true).await;
        };
        tokio::select! { biased;
            result = &mut send => return result,
            () = cancel => {}
        }
        send.await
    })
}

impl RetriedRequest for CallInFlight<'_> {
    type Output = Bytes;

    async fn attempt(&mut self, retries: &mut RetryState<'_>) -> AttemptResult<Bytes> {
        let RetryState { client, deadline, .. } = *retries;
        let call = self.call;
        // A parked call would keep its reservation, and hold back transactions for no reason. The
        // caller repeats a call that returns early.
        let has_reserved = self.conflicts.as_ref().is_some_and(|met| met.waiter.has_reserved());
        let max_wait = if has_reserved { Duration::ZERO } else { call.max_wait };
        let wait_until = self.started + max_wait;
        let session = match call.session {
            CallSession::Client(tag) => Some(tag),
            _ => self.lease.as_ref().map(SessionLease::tag),
        };
        // A client may have sent an earlier attempt to another node.
        let is_retry = AtomicBool::new(
            retries.is_in_doubt() || matches!(call.session, CallSession::Client(_)),
        );
        let request = || {
            let now = client.env.now();
            let attempt = Call {
                procedure: call.procedure,
                input: call.input.clone(),
                permissions: call.permissions.clone(),
                user: call.user,
                session,
                is_retry: is_retry.swap(true, Ordering::Relaxed),
                max_wait: wait_until.since(now),
                time_left: deadline.since(now),
            };
            let attempt = if call.is_cancelled() { attempt.into_cancellation() } else { attempt };
            GroupRequest::Call(Box::new(attempt))
        };
        let result = match call.cancellation.as_deref() {
            // The call changes nothing, so a lost response does not put later attempts in doubt.
            _ if !call.has_session() => client.send(call.group, &request, deadline, true).await,
            Some(cancellation) => send_cancellable(retries, &request, cancellation).await,
            None => retries.send(&request, true).await,
        };
        match result {
            Ok(GroupResponse::Called(response)) => self.on_response(response, retries),
            Ok(_) => Err(retries.unknown_outcome_error()),
            // This node was stalled while the call was in flight, and had no chance to retry it.
            // The shard may have a reply that would otherwise be lost, such as a popped element.
            Err(RequestError::OutcomeUnknown { .. })
                if self.may_extend_deadline && client.env.now() > deadline + STALL_THRESHOLD =>
            {
                self.may_extend_deadline = false;
                retries.deadline = client.env.now() + call.timeout;
                Ok(Attempt::Retry)
            }
            Err(error) => Err(error),
        }
    }

    fn wait_for_locks(&mut self, until: Moment) -> Option<BoxFuture<'_, ()>> {
        let LockConflicts { waiter, locked_keys } = self.conflicts.as_deref_mut()?;
        let keys = match locked_keys.len() <= MAX_RESERVED_KEYS {
            true => ReservedKeys::Keys(locked_keys.clone()),
            false => ReservedKeys::Range(KeyRange::default()),
        };
        let shard = ShardKeys { group: self.call.group, keys, will_prepare: false };
        Some(waiter.wait(vec![shard], self.call.user, until))
    }
}
