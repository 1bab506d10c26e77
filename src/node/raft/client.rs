//! Routes requests to the leader of a Raft group.
//!
//! The leader is either local or one hop away. If this node has no connection to the leader, or the
//! leader is [silent](crate::peers::silence), another node relays the request, at most once.
//!
//! A node that is not the leader responds with a leader hint, and the next attempt goes to the node
//! named there. A request whose execution certainly did not start is retried until the deadline. A
//! request that may have started is retried only if it is idempotent: a read, or a command whose
//! duplicates the group detects, for example through a client session.
//!
//! A slow attempt of an idempotent request is abandoned as soon as the local replica learns of
//! another leader. While an attempt waits for a silent node, the client also probes the group with a
//! read. If the leader hangs or has been removed from the cluster, the probe reaches the new leader.
//! If a link is broken, the probe is relayed. The attempt is abandoned once a probe succeeds. Until
//! then it keeps waiting, because a retry could not succeed either.
//!
//! [`LeaderSearch`] makes the individual attempts. The retry loop is in [`crate::raft::client::retry`].

pub(crate) mod cancellation;
pub(crate) mod retry;
pub(crate) mod sessions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::kv::error::ReplicaOutage;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::load::write_control::NeededReplicas;
use coterie_core::message::{
    Forward, ForwardReply, GroupRequest, GroupResponse, Message, RelayMode,
};
use coterie_core::shard::ForwardRejection;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, Moment, NodeId};
use futures_util::future::BoxFuture;

use crate::context::env::Env;
use crate::context::hangs::HangDetector;
use crate::context::memory::MemoryBudget;
use crate::context::tasks::NodeTasks;
use crate::context::traces::{RAFT_SPAN, Span};
use crate::machine::pending::{GroupResult, MAX_UNCOMMITTED_BYTES, Requester};
use crate::peers::calls::PeerCalls;
use crate::raft::client::cancellation::{CancelOnDrop, RelayedRequests, is_cancellable};
use crate::raft::client::retry::{Attempt, AttemptResult, RetriedRequest, RetryState};
use crate::raft::client::sessions::SessionPool;
use crate::raft::events::DriverEvent;
use crate::raft::gateway::{MAX_QUEUED_REQUESTS, RaftGateway};
use crate::telemetry::Metrics;
use crate::topology::TopologyCell;

/// Delay before retrying a group without a known leader. Learning of a new leader ends the wait
/// early.
const RETRY_BACKOFF: Duration = Duration::from_millis(30);

/// An attempt that takes longer checks whether its target is still responsive, and still the leader.
const SLOW_ATTEMPT_TIME: Duration = Duration::from_millis(50);

/// The timeout of a read that probes for another route to a group, in addition to the network
/// delay.
const ROUTE_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a node must be silent before a non-idempotent attempt is abandoned. Abandoning such an
/// attempt fails the request with an unknown outcome, which a brief stall should not cause.
const SILENCE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The lowest link bandwidth that is assumed when estimating how long a request
/// takes to transmit. On a slower link, a large request may be abandoned.
const MIN_LINK_BYTES_PER_SECOND: u64 = 32 << 10;

/// A call fails once this many leaders have disconnected while executing it. The call itself may
/// have crashed those leaders, in which case further retries would crash their successors too.
const MAX_LOST_LEADERS: usize = 2;

/// Builds a request, once for each attempt.
///
/// The caller keeps no reference to an encoded command, so a local leader can fill in the time
/// without copying the command.
pub(crate) type RequestBuilder<'a> = &'a (dyn Fn() -> GroupRequest + Sync);

/// Sends requests to Raft groups, and serves those that peers forward to this node.
pub(crate) struct GroupClient {
    pub(crate) local_id: NodeId,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) hangs: Arc<HangDetector>,
    pub(crate) gateway: Arc<RaftGateway>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) tasks: Arc<NodeTasks>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) memory: Arc<MemoryBudget>,
    /// The highest fence that a home shard has reported. Transactions across shards get a start
    /// time above it, even if this node's clock is behind.
    pub(crate) transaction_fence: AtomicU64,
    pub(crate) relayed: RelayedRequests,
    pub(crate) sessions: SessionPool,
}

/// The node to send a Raft group request to, and whether that node should relay it.
#[derive(Clone, Copy, Debug)]
struct GroupRoute {
    node: NodeId,
    /// The presumed leader, if the node should relay the request.
    relay_to: Option<NodeId>,
}

/// Determines when an attempt stops waiting for a silent node if another route to the group works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AbandonPolicy {
    /// The attempt waits until its deadline, because only its target can serve the request.
    Never,
    /// The attempt is abandoned as soon as the group has a new leader, or the node is silent.
    Immediately {
        /// The leader that this node knew of before the attempt.
        known_leader: Option<NodeId>,
        /// How long the request itself may keep the node silent, by delaying the pings.
        transmit_ms: u32,
    },
    /// The attempt is abandoned once the node has been silent for this long.
    AfterGracePeriod(Duration),
}

impl GroupClient {
    /// Sends a request that needs only one message to the group's leader.
    ///
    /// # Errors
    /// Returns the same errors as [`RetryState::send`].
    pub(crate) async fn send(
        &self,
        group: GroupId,
        request: RequestBuilder<'_>,
        deadline: Moment,
        idempotent: bool,
    ) -> Result<GroupResponse, RequestError> {
        RetryState::new(self, group, deadline).send(request, idempotent).await
    }

    /// Explains why no leader was found, given the rejection of the last attempt.
    fn no_leader_reason(&self, group: GroupId, rejection: ForwardRejection) -> String {
        let topology = self.topology.load();
        let replicas = self.candidate_nodes(group);
        let down = replicas.iter().filter(|node| !self.is_responsive(**node));
        let names = down.map(|node| topology.state.node_name(*node));
        match (ReplicaOutage::new(replicas.len(), names), rejection) {
            (Some(outage), _) => outage.to_string(),
            (None, ForwardRejection::NotLeader { .. }) => {
                "no replica is ready to lead; if this persists, run `coterie status`".to_owned()
            }
            (None, rejection) => rejection.to_string(),
        }
    }

    /// Waits for the retry delay, and then returns `None`. If the group gets a leader other than
    /// `known_leader` during the wait, returns that leader immediately.
    async fn back_off(
        &self,
        group: GroupId,
        known_leader: Option<NodeId>,
        deadline: Moment,
    ) -> Option<NodeId> {
        tokio::select! { biased;
            leader = self.gateway.wait_for_new_leader(group, known_leader) => Some(leader),
            () = self.env.sleep_until((self.env.now() + RETRY_BACKOFF).min(deadline)) => None,
        }
    }

    /// Handles a Raft group request that a peer has forwarded. The request is passed to the local
    /// replica, or relayed to the group's leader as the request's [`RelayMode`] specifies.
    ///
    /// A request is relayed at most once and never retried here, so it can neither loop nor execute
    /// twice. An error means that the request was not started.
    pub(crate) fn serve_forwarded_request(
        self: &Arc<Self>,
        from: NodeId,
        forward: Forward,
    ) -> Result<(), ForwardRejection> {
        let Forward { request, group, operation: group_request, time_left, relay, witness } =
            forward;
        if let GroupRequest::Cancel(cancelled) = group_request
            && self.relayed.remove(from, cancelled)
        {
            return Ok(());
        }
        let requester = Requester::Peer(from, request);
        let leader = self.gateway.known_leader_of(group);
        let next_hop = leader.filter(|node| ![self.local_id, from].contains(node));
        match next_hop.filter(|_| relay != RelayMode::Direct) {
            _ if time_left.is_zero() => Err(ForwardRejection::Expired),
            _ if matches!(relay, RelayMode::ToLeader(named) if leader != Some(named)) => {
                Err(ForwardRejection::NotLeader { leader })
            }
            None => {
                let event = DriverEvent::Request(group, group_request, requester, witness);
                self.gateway.try_push_event(event)
            }
            Some(node) if !self.is_responsive(node) => Err(ForwardRejection::NotLeader { leader }),
            // After a long hang, the write's cancellation may follow it in the socket buffer. A
            // sender that is still waiting retries.
            Some(_)
                if is_cancellable(&group_request) && self.hangs.is_recovering(self.env.now()) =>
            {
                Err(ForwardRejection::NotLeader { leader })
            }
            Some(_) if self.calls.len() >= MAX_QUEUED_REQUESTS => Err(ForwardRejection::Overloaded),
            Some(node) => {
                let client = Arc::clone(self);
                let deadline = self.env.now() + time_left;
                let cancelled = self.relayed.insert(from, request);
                self.tasks.spawn(async move {
                    let mut stop = client.tasks.stop_signal();
                    let route = GroupRoute { node, relay_to: None };
                    // The sender cannot detect a silent leader, and waits until this node responds.
                    let abandon =
                        AbandonPolicy::Immediately { known_leader: leader, transmit_ms: 0 };
                    let attempt =
                        client.send_attempt(route, group, group_request, deadline, abandon);
                    let outcome = tokio::select! { biased;
                        () = stop.wait_for_stop() => Err(ForwardRejection::Unknown),
                        _ = cancelled => Err(ForwardRejection::Unknown),
                        outcome = attempt => outcome,
                    };
                    client.relayed.remove(from, request);
                    let reply = Message::ForwardReply(ForwardReply { request, outcome });
                    if let Err(error) =
                        client.calls.transport.send(from, TrafficClass::Client, reply)
                    {
                        tracing::debug!(%error, "failed to relay a group response");
                    }
                });
                Ok(())
            }
        }
    }

    /// Returns whether a response from `node` can arrive. A removed node may stay connected, but
    /// its messages are dropped.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        let transport = &self.calls.transport;
        node == self.local_id
            || transport.is_connected(node)
                && transport.has_registered_key(node)
                && !self.topology.load().state.removed_nodes().contains(&node)
    }

    /// Returns whether `node` is reachable and not silent.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        self.is_reachable(node) && !self.calls.silence.is_silent(node)
    }

    /// Returns the nodes that may have a replica of the group, nearest first: this node, its zone,
    /// its region, and then by round-trip time. A stale read is served by the first one that can.
    /// Nodes whose disk has stalled come last, because they apply no new entries.
    pub(crate) fn candidate_nodes(&self, group: GroupId) -> Vec<NodeId> {
        let state = self.gateway.durable_system_state();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let mut nodes: Vec<NodeId> = match placement {
            Some(placement) => placement.nodes().into_iter().collect(),
            None => self.topology.load().members.iter().copied().collect(),
        };
        let topology = self.topology.load();
        let distances = self.topology.distances();
        nodes.sort_by_key(|node| {
            let distance = distances.to(*node).sort_key();
            (topology.stalled.contains(node), *node != self.local_id, distance, *node)
        });
        nodes
    }

    /// Returns the replicas that must accept a write to `group`: its leader, and a majority.
    pub(crate) fn replicas_needed_for_write(&self, group: GroupId) -> [NeededReplicas; 2] {
        let replicas = self.candidate_nodes(group);
        let count = replicas.len() / 2 + 1;
        let responsive = replicas.into_iter().filter(|node| self.is_responsive(*node));
        let leader = self.gateway.known_leader_of(group).filter(|node| self.is_responsive(*node));
        [
            NeededReplicas { nodes: leader.into_iter().collect(), count: 1 },
            NeededReplicas { nodes: responsive.collect(), count },
        ]
    }

    /// Sends a single attempt to `node`. Fails with [`ForwardRejection::Unknown`] if no
    /// response arrives. Dropping the future cancels a write that is not in the log yet.
    pub(crate) async fn send_once(
        &self,
        node: NodeId,
        group: GroupId,
        group_request: GroupRequest,
        deadline: Moment,
    ) -> GroupResult {
        let route = GroupRoute { node, relay_to: None };
        self.send_attempt(route, group, group_request, deadline, AbandonPolicy::Never).await
    }

    /// Like [`Self::send_once`], but may stop waiting for a silent node according to `abandon`.
    async fn send_attempt(
        &self,
        route: GroupRoute,
        group: GroupId,
        group_request: GroupRequest,
        deadline: Moment,
        abandon: AbandonPolicy,
    ) -> GroupResult {
        let GroupRoute { node, relay_to } = route;
        if node == self.local_id {
            let span = Span::start_for_local_replica(RAFT_SPAN);
            let result = tokio::select! { biased;
                result = self.gateway.request_local_replica(group, group_request) => result,
                () = self.wait_until_abandoned(route, group, deadline, abandon) => {
                    Err(ForwardRejection::Unknown)
                }
            };
            Span::end_with_result(span, &result);
            return result;
        }
        let relay = match relay_to {
            None => RelayMode::Direct,
            // A lost leader can be counted only if this node knows which one received the call.
            Some(leader) if may_crash_leader(&group_request) => RelayMode::ToLeader(leader),
            Some(_) => RelayMode::ToAnyLeader,
        };
        let time_left = deadline.since(self.env.now());
        let mut cancel = CancelOnDrop::new(&*self.calls.transport, node, group);
        let operation = group_request;
        let is_write = is_cancellable(&operation);
        let witness = if is_write { None } else { self.gateway.witnesses.get(group) };
        let forward = |request| {
            cancel.arm(request, &operation);
            Message::Forward(Forward { request, group, time_left, operation, relay, witness })
        };
        let call = self.calls.send(node, TrafficClass::Client, forward);
        let mut call = call.map_err(|_| ForwardRejection::NotServing)?;
        let reply = tokio::select! { biased;
            reply = call.recv_reply() => reply,
            () = self.wait_until_abandoned(route, group, deadline, abandon) => None,
        };
        cancel.finish(to_group_result(reply))
    }

    /// Waits until an attempt that has just started reaches its deadline or should be abandoned.
    async fn wait_until_abandoned(
        &self,
        route: GroupRoute,
        group: GroupId,
        deadline: Moment,
        abandon: AbandonPolicy,
    ) {
        let slow_at = match abandon {
            AbandonPolicy::Never => deadline,
            _ => deadline.min(self.env.now() + SLOW_ATTEMPT_TIME),
        };
        self.env.sleep_until(slow_at).await;
        if slow_at < deadline {
            self.supervise_slow_attempt(route, group, deadline, abandon).await;
        }
    }

    /// Like [`Self::wait_until_abandoned`], for an attempt that is already slow.
    ///
    /// The future is boxed because few attempts need it, and because it is recursive: the route
    /// probe calls [`Self::send_attempt`] again.
    fn supervise_slow_attempt(
        &self,
        route: GroupRoute,
        group: GroupId,
        deadline: Moment,
        abandon: AbandonPolicy,
    ) -> BoxFuture<'_, ()> {
        let grace_period = match abandon {
            AbandonPolicy::AfterGracePeriod(grace_period) => grace_period,
            AbandonPolicy::Immediately { transmit_ms, .. } => {
                Duration::from_millis(transmit_ms.into())
            }
            AbandonPolicy::Never => Duration::ZERO,
        };
        Box::pin(async move {
            let leader_replaced = async {
                let AbandonPolicy::Immediately { mut known_leader, .. } = abandon else {
                    return std::future::pending().await;
                };
                // The attempt may have followed a hint that this node confirms only now.
                let target = Some(route.relay_to.unwrap_or(route.node));
                loop {
                    known_leader =
                        Some(self.gateway.wait_for_new_leader(group, known_leader).await);
                    if known_leader != target {
                        return;
                    }
                }
            };
            let is_remote = route.node != self.local_id;
            tokio::select! { biased;
                () = self.env.sleep_until(deadline) => {}
                () = leader_replaced => {}
                () = self.wait_for_other_route(route.node, group, grace_period), if is_remote => {}
            }
        })
    }

    /// Waits until `node` has been silent for `grace_period` and a read from `group` succeeds
    /// through another route.
    async fn wait_for_other_route(&self, node: NodeId, group: GroupId, grace_period: Duration) {
        let silence = &self.calls.silence;
        // The empty key never has a value, so the read costs only a leadership confirmation.
        let probe = || GroupRequest::Read {
            keyspace: group.keyspace,
            key: Key::default(),
            consistency: Consistency::Linearizable,
            user: UserId::ANONYMOUS,
        };
        loop {
            silence.wait_for_silence(node, grace_period).await;
            let round_trip = self.topology.distances().max_round_trip();
            // The read may need a redirect, a relay and a heartbeat round. It is sent as
            // non-idempotent, so that it times out within the grace period instead of starting a
            // nested probe.
            let deadline = self.env.now() + ROUTE_PROBE_TIMEOUT + 4 * round_trip;
            let result = self.send(group, &probe, deadline, false).await;
            let is_served = matches!(result, Ok(_) | Err(RequestError::KeyspaceRestoring { .. }));
            if is_served && silence.is_silent(node) {
                return;
            }
            self.env.sleep_until(self.env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Chooses the target of an attempt among the responsive nodes that `is_eligible` accepts.
    ///
    /// The presumed `leader` is preferred. Otherwise the candidates are tried in round-robin order,
    /// based on the number of earlier `attempts`. If the presumed leader is unreachable or silent,
    /// the target relays the request.
    fn choose_route(
        &self,
        group: GroupId,
        leader: Option<NodeId>,
        attempts: usize,
        is_eligible: impl Fn(&NodeId) -> bool,
    ) -> Option<GroupRoute> {
        let usable = |node: &NodeId| is_eligible(node) && self.is_responsive(*node);
        if let Some(node) = leader.filter(usable) {
            return Some(GroupRoute { node, relay_to: None });
        }
        let relay_to = leader.filter(|leader| !self.is_responsive(*leader));
        let candidates = self.candidate_nodes(group);
        let start = attempts % candidates.len().max(1);
        let mut rotation = candidates.iter().cycle().skip(start).take(candidates.len()).copied();
        let node =
            rotation.find(|node| usable(node) && (relay_to.is_none() || *node != self.local_id))?;
        Some(GroupRoute { node, relay_to })
    }
}

/// Returns the time that a slow link needs to transmit `request`. Pings wait behind it.
fn max_transmit_ms(request: &GroupRequest) -> u32 {
    let bytes = match request {
        GroupRequest::Propose(command, _) => command.len() as u64,
        _ => 0,
    };
    u32::try_from(bytes * 1000 / MIN_LINK_BYTES_PER_SECOND).unwrap_or(u32::MAX)
}

/// Returns whether [`MAX_LOST_LEADERS`] applies to `request`.
///
/// It applies to calls to procedures. Blocked calls are exempt, because a leader has already
/// executed them once, and because they must survive a rolling restart.
fn may_crash_leader(request: &GroupRequest) -> bool {
    matches!(request, GroupRequest::Call(call) if call.max_wait.is_zero())
}

/// Converts the reply to a forwarded request. Without one, the request may have taken effect.
fn to_group_result(reply: Option<Message>) -> GroupResult {
    match reply {
        Some(Message::ForwardReply(reply)) => reply.outcome,
        _ => Err(ForwardRejection::Unknown),
    }
}

/// Delivers one message to a group's leader, and tracks the leader across the attempts.
pub(crate) struct LeaderSearch<'a> {
    request: RequestBuilder<'a>,
    /// The message for the first attempt.
    unsent: Option<GroupRequest>,
    idempotent: bool,
    /// Whether the message is a stale read, which any replica can serve.
    is_stale_read: bool,
    /// Whether [`MAX_LOST_LEADERS`] applies.
    may_crash_leader: bool,
    /// The leaders that were silent or unreachable when an attempt ended without a response.
    suspected_leaders: BTreeSet<NodeId>,
    /// The suspected leaders that have also disconnected. Silence alone may be a false positive.
    lost_leaders: BTreeSet<NodeId>,
    /// The leader that the gateway knew of when the current attempt started.
    known_leader: Option<NodeId>,
    /// The presumed leader, if any.
    leader_hint: Option<NodeId>,
    /// Nodes that reported having no replica of the group.
    non_replicas: BTreeSet<NodeId>,
    attempts: usize,
    last_rejection: ForwardRejection,
}

impl<'a> LeaderSearch<'a> {
    pub(crate) fn new(
        client: &GroupClient,
        group: GroupId,
        request: RequestBuilder<'a>,
        idempotent: bool,
    ) -> Self {
        let first = request();
        let is_stale_read = matches!(
            first,
            GroupRequest::Read { consistency: Consistency::Stale { .. }, .. }
                | GroupRequest::ReadSet { consistency: Consistency::Stale { .. }, .. }
                | GroupRequest::ReadFields { consistency: Consistency::Stale { .. }, .. }
                | GroupRequest::ReadKeys { consistency: Consistency::Stale { .. }, .. }
                | GroupRequest::List { consistency: Consistency::Stale { .. }, .. }
        );
        // Ignore the cached leader if that node is down. A request for an unreachable leader is
        // relayed through another node, and relayed responses do not name the real leader. The
        // stale cache entry would therefore never be corrected, and every request would take the
        // extra hop.
        let is_up =
            |node: &NodeId| client.topology.load().up.contains(node) || client.is_reachable(*node);
        let known_leader = client.gateway.known_leader_of(group);
        LeaderSearch {
            request,
            may_crash_leader: may_crash_leader(&first),
            suspected_leaders: BTreeSet::new(),
            lost_leaders: BTreeSet::new(),
            unsent: Some(first),
            idempotent,
            is_stale_read,
            known_leader,
            leader_hint: known_leader.filter(|leader| !is_stale_read && is_up(leader)),
            non_replicas: BTreeSet::new(),
            attempts: 0,
            last_rejection: ForwardRejection::NotLeader { leader: None },
        }
    }

    /// Updates the search after `target` has rejected an attempt. Returns whether to retry
    /// immediately instead of backing off.
    fn on_rejection(&mut self, target: Option<NodeId>, local_id: NodeId) -> bool {
        let previous_hint = self.leader_hint.take();
        // A relay that has become the leader names itself, and accepts the call if sent directly.
        let is_relayed_call = self.may_crash_leader && previous_hint != target;
        match (self.last_rejection, target) {
            (ForwardRejection::NotLeader { leader: Some(leader) }, Some(target))
                if target != leader || is_relayed_call =>
            {
                self.leader_hint = Some(leader);
                // Back off every fourth attempt, so that two nodes that name each other as the
                // leader cannot cause a busy loop. Also back off if a relay cannot reach the
                // leader.
                previous_hint != Some(leader) && !self.attempts.is_multiple_of(4)
            }
            (ForwardRejection::EvictionBehind, _) => {
                self.leader_hint = previous_hint;
                false
            }
            (ForwardRejection::NotReplica, Some(target)) if target != local_id => {
                self.non_replicas.insert(target);
                false
            }
            _ => false,
        }
    }

    /// Converts the last rejection to an error.
    fn last_error(&self, retries: &RetryState<'_>) -> RequestError {
        let RetryState { client, group, .. } = *retries;
        match self.last_rejection {
            ForwardRejection::Unknown => retries.unknown_outcome_error(),
            rejection @ ForwardRejection::ResponseDropped => RequestError::Unfinished {
                reason: format!("the request may have been applied, but {rejection}"),
            },
            ForwardRejection::Overloaded => RequestError::GroupOverloaded {
                group: client.gateway.group_name(group),
                max_uncommitted_bytes: MAX_UNCOMMITTED_BYTES,
                max_queued_requests: MAX_QUEUED_REQUESTS,
            },
            ForwardRejection::DiskFull => {
                RequestError::ShardDiskFull { shard: client.gateway.group_name(group) }
            }
            ForwardRejection::QuotaExceeded => {
                let state = client.gateway.durable_system_state();
                let name =
                    state.and_then(|state| Some(state.keyspace(group.keyspace)?.name.clone()));
                RequestError::QuotaExceeded { keyspace: name.unwrap_or_default() }
            }
            ForwardRejection::EvictionBehind => {
                RequestError::EvictionBehind { shard: client.gateway.group_name(group) }
            }
            ForwardRejection::Restricted(level) => client.gateway.restriction_error(group, level),
            rejection => RequestError::NoLeader {
                group: client.gateway.group_name(group),
                reason: client.no_leader_reason(group, rejection),
            },
        }
    }
}

impl RetriedRequest for LeaderSearch<'_> {
    type Output = GroupResponse;

    async fn attempt(&mut self, retries: &mut RetryState<'_>) -> AttemptResult<GroupResponse> {
        let RetryState { client, group, deadline, .. } = *retries;
        let route = client.choose_route(group, self.leader_hint, self.attempts, |node| {
            !self.non_replicas.contains(node)
        });
        // The message may be outdated by the next attempt, for example if its call is cancelled.
        let unsent = self.unsent.take();
        if let Some(route) = route {
            self.attempts += 1;
            self.leader_hint = Some(route.relay_to.unwrap_or(route.node));
            let request = unsent.unwrap_or_else(self.request);
            let abandon = match self.idempotent {
                true => AbandonPolicy::Immediately {
                    known_leader: self.known_leader,
                    transmit_ms: if retries.waits_for_slow_link {
                        max_transmit_ms(&request)
                    } else {
                        0
                    },
                },
                false => AbandonPolicy::AfterGracePeriod(
                    SILENCE_GRACE_PERIOD + Duration::from_millis(max_transmit_ms(&request).into()),
                ),
            };
            let mut result = client.send_attempt(route, group, request, deadline, abandon).await;
            // A local replica has already charged its response.
            if let Ok(response) = &mut result
                && route.node != client.local_id
                && group != GroupId::SYSTEM
                && client.memory.track_peer_response(response).is_err()
            {
                result = Err(ForwardRejection::Overloaded);
            }
            match result {
                Ok(response) => {
                    if !self.is_stale_read && self.leader_hint != self.known_leader {
                        client.gateway.record_leader_hint(group, self.leader_hint);
                    }
                    return Ok(Attempt::Done(response));
                }
                Err(rejection) => self.last_rejection = rejection,
            }
            if self.may_crash_leader && self.last_rejection == ForwardRejection::Unknown {
                let suspect = self.leader_hint.filter(|id| !client.is_responsive(*id));
                self.suspected_leaders.extend(suspect);
            }
        }
        let suspects = self.suspected_leaders.iter().copied();
        self.lost_leaders.extend(suspects.filter(|id| !client.is_reachable(*id)));
        let may_have_taken_effect = self.last_rejection.may_have_taken_effect();
        if may_have_taken_effect {
            retries.record_unknown_outcome();
        }
        if matches!(
            self.last_rejection,
            ForwardRejection::Overloaded
                | ForwardRejection::DiskFull
                | ForwardRejection::QuotaExceeded
                | ForwardRejection::Restricted(_)
        ) || may_have_taken_effect && !self.idempotent
            || self.lost_leaders.len() >= MAX_LOST_LEADERS
            || client.gateway.is_group_dropped(group)
        {
            return Err(self.last_error(retries));
        }
        if !self.on_rejection(route.map(|route| route.node), client.local_id) {
            let new_leader = client.back_off(group, self.known_leader, deadline).await;
            self.leader_hint = new_leader.or(self.leader_hint);
        }
        // A node that had no replica may have started one since, for example in a new keyspace.
        // Retry that node once it is named as the leader, or once no other node is left.
        if route.is_none() {
            self.non_replicas.clear();
        } else if let Some(leader) = self.leader_hint {
            self.non_replicas.remove(&leader);
        }
        // Stop waiting for a leader when the node shuts down.
        if client.env.now() >= deadline || client.tasks.stop_signal().is_stop_requested() {
            return Err(self.last_error(retries));
        }
        self.known_leader = client.gateway.known_leader_of(group);
        Ok(Attempt::Retry)
    }
}
