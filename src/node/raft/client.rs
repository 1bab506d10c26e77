//! Routes requests to the leader of a Raft group.
//!
//! The leader is either local or one hop away. If this node has no connection to the leader,
//! another node relays the request, at most once.
//!
//! A node that is not the leader responds with a leader hint, and the next attempt goes to the node
//! named there. A request whose execution certainly did not start is retried until the deadline. A
//! request that may have started is retried only if it is idempotent: a read, or a command that
//! belongs to a client session, which lets the group detect duplicates.
//!
//! [`LeaderSearch`] makes the attempts, and [`crate::raft::retry`] has the loop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::kv::error::ReplicaOutage;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Forward, ForwardReply, GroupRequest, GroupResponse, Message};
use coterie_core::shard::ForwardRejection;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Moment, NodeId};

use crate::context::env::Env;
use crate::context::tasks::NodeTasks;
use crate::context::traces::{RAFT_SPAN, Span};
use crate::peers::calls::PeerCalls;
use crate::raft::gateway::{DriverEvent, MAX_QUEUED_REQUESTS, RaftGateway};
use crate::raft::group::MAX_UNCOMMITTED_BYTES;
use crate::raft::pending::{GroupResult, Requester};
use crate::raft::retry::{Attempt, AttemptResult, RetriedRequest, RetryState};
use crate::telemetry::Metrics;
use crate::topology::TopologyCell;

/// Delay before retrying a group without a known leader. Learning of a new leader ends the wait
/// early.
const RETRY_BACKOFF: Duration = Duration::from_millis(30);

/// Builds a request, once for each attempt.
///
/// The caller keeps no reference to an encoded command, so a local leader can fill in the time
/// without copying the command.
pub(crate) type RequestBuilder<'a> = &'a (dyn Fn() -> GroupRequest + Sync);

/// Sends requests to Raft groups, and serves those that peers forward to this node.
pub(crate) struct GroupClient {
    pub(crate) local_id: NodeId,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) gateway: Arc<RaftGateway>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) tasks: Arc<NodeTasks>,
    pub(crate) metrics: Arc<Metrics>,
    /// The highest fence that a home shard has reported. Transactions across shards get a start
    /// time above it, even if this node's clock is behind.
    pub(crate) transaction_fence: AtomicU64,
}

/// The node to send a Raft group request to, and whether that node should relay it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupRoute {
    pub(crate) node: NodeId,
    /// Whether the node should relay the request to the leader.
    pub(crate) relay: bool,
}

impl GroupClient {
    /// Sends a request that needs only one message to the group's leader.
    ///
    /// # Errors
    /// Like [`RetryState::send`].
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
        let down = replicas.iter().filter(|node| !self.is_reachable(**node));
        let names = down.map(|node| topology.state.node_name(*node));
        match (ReplicaOutage::new(replicas.len(), names), rejection) {
            (Some(outage), _) => outage.to_string(),
            (None, ForwardRejection::NotLeader { .. }) => {
                "an election or leadership transfer did not finish in time".to_owned()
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
    /// replica, or relayed to the group's leader if the peer set the `relay` flag.
    ///
    /// A request is relayed at most once and never retried here, so it can neither loop nor execute
    /// twice. An error means that the request was not started.
    pub(crate) fn serve_forwarded_request(
        self: &Arc<Self>,
        from: NodeId,
        forward: Forward,
    ) -> Result<(), ForwardRejection> {
        let Forward { request, group, operation: group_request, time_left, relay } = forward;
        let requester = Requester::Peer(from, request);
        let leader = self
            .gateway
            .known_leader_of(group)
            .filter(|node| ![self.local_id, from].contains(node));
        match leader.filter(|_| relay) {
            _ if time_left.is_zero() => Err(ForwardRejection::Expired),
            None => {
                self.gateway.try_push_event(DriverEvent::Request(group, group_request, requester))
            }
            Some(node) if !self.is_reachable(node) => Err(ForwardRejection::NotLeader { leader }),
            Some(_) if self.calls.len() >= MAX_QUEUED_REQUESTS => Err(ForwardRejection::Overloaded),
            Some(node) => {
                let client = Arc::clone(self);
                let deadline = self.env.now() + time_left;
                self.tasks.spawn(async move {
                    let mut stop = client.tasks.stop_signal();
                    let route = GroupRoute { node, relay: false };
                    let outcome = tokio::select! { biased;
                        () = stop.wait_for_stop() => Err(ForwardRejection::Unknown),
                        outcome = client.send_once(route, group, group_request, deadline) => outcome,
                    };
                    let reply = Message::ForwardReply(ForwardReply { request, outcome });
                    if let Err(error) = client.calls.transport.send(from, TrafficClass::Client, reply) {
                        tracing::debug!(%error, "failed to relay a group response");
                    }
                });
                Ok(())
            }
        }
    }

    /// Returns whether a response from `node` can arrive. A removed node may stay connected, but its
    /// messages are dropped.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        let transport = &self.calls.transport;
        node == self.local_id
            || transport.is_connected(node)
                && transport.has_registered_key(node)
                && !self.topology.load().state.removed_nodes().contains(&node)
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

    /// Sends a single attempt along `route`. Fails with [`ForwardRejection::Unknown`] if no
    /// response arrives.
    pub(crate) async fn send_once(
        &self,
        route: GroupRoute,
        group: GroupId,
        group_request: GroupRequest,
        deadline: Moment,
    ) -> GroupResult {
        let GroupRoute { node, relay } = route;
        if node == self.local_id {
            let span = Span::start_for_local_replica(RAFT_SPAN);
            let result = tokio::select! { biased;
                result = self.gateway.request_local_replica(group, group_request) => result,
                () = self.env.sleep_until(deadline) => Err(ForwardRejection::Unknown),
            };
            Span::end_with_result(span, &result);
            return result;
        }
        let time_left = deadline.since(self.env.now());
        let forward = |request| {
            Message::Forward(Forward { request, group, time_left, operation: group_request, relay })
        };
        let call = self.calls.send(node, TrafficClass::Client, forward);
        let call = call.map_err(|_| ForwardRejection::NotServing)?;
        match self.calls.wait_for_reply(call, time_left).await {
            Ok(Message::ForwardReply(reply)) => reply.outcome,
            // The request may or may not have taken effect.
            _ => Err(ForwardRejection::Unknown),
        }
    }
}

/// Delivers one message to a group's leader, and tracks the leader across the attempts.
pub(super) struct LeaderSearch<'a> {
    request: RequestBuilder<'a>,
    /// The message for the first attempt.
    unsent: Option<GroupRequest>,
    idempotent: bool,
    /// Whether the message is a stale read, which any replica can serve.
    is_stale_read: bool,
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
    pub(super) fn new(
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
                | GroupRequest::List { consistency: Consistency::Stale { .. }, .. }
        );
        // Ignore the cached leader if that node is down. A request for an unreachable leader is
        // relayed through another node, and relayed responses do not name the real leader. The
        // stale cache entry would therefore never be corrected, and every request would take the
        // extra hop.
        let is_up =
            |node: &NodeId| client.is_reachable(*node) || client.topology.load().up.contains(node);
        let known_leader = client.gateway.known_leader_of(group);
        LeaderSearch {
            request,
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

    /// Chooses the target of the next attempt: the presumed leader if there is one, and otherwise
    /// each candidate in turn, starting with this node. If the presumed leader is unreachable, the
    /// route goes to another node, which relays the request. Returns `None` if no candidate is
    /// usable.
    fn next_route(&self, client: &GroupClient, group: GroupId) -> Option<GroupRoute> {
        let usable =
            |node: &NodeId| !self.non_replicas.contains(node) && client.is_reachable(*node);
        if let Some(node) = self.leader_hint.filter(usable) {
            return Some(GroupRoute { node, relay: false });
        }
        let relay = self.leader_hint.is_some_and(|leader| !client.is_reachable(leader));
        let candidates = client.candidate_nodes(group);
        let start = self.attempts % candidates.len().max(1);
        let mut rotation = candidates.iter().cycle().skip(start).take(candidates.len()).copied();
        let node = rotation.find(|node| usable(node) && !(relay && *node == client.local_id))?;
        Some(GroupRoute { node, relay })
    }

    /// Updates the search after `target` has rejected an attempt. Returns whether to retry
    /// immediately instead of backing off.
    fn on_rejection(&mut self, target: Option<NodeId>, local_id: NodeId) -> bool {
        self.leader_hint = None;
        match (self.last_rejection, target) {
            (ForwardRejection::NotLeader { leader: Some(leader) }, Some(target))
                if target != leader =>
            {
                self.leader_hint = Some(leader);
                // Back off every fourth attempt, so that two nodes that name each other as the
                // leader cannot cause a busy loop.
                !self.attempts.is_multiple_of(4)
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
        let route = self.next_route(client, group);
        if let Some(route) = route {
            self.attempts += 1;
            self.leader_hint = if route.relay { self.leader_hint } else { Some(route.node) };
            let request = self.unsent.take().unwrap_or_else(self.request);
            match client.send_once(route, group, request, deadline).await {
                Ok(response) => {
                    if !self.is_stale_read && self.leader_hint != self.known_leader {
                        client.gateway.record_leader_hint(group, self.leader_hint);
                    }
                    return Ok(Attempt::Done(response));
                }
                Err(rejection) => self.last_rejection = rejection,
            }
        }
        let may_have_taken_effect = self.last_rejection.may_have_taken_effect();
        if may_have_taken_effect {
            retries.record_unknown_outcome();
        }
        if matches!(self.last_rejection, ForwardRejection::Overloaded | ForwardRejection::DiskFull)
            || may_have_taken_effect && !self.idempotent
            || client.gateway.is_group_dropped(group)
        {
            return Err(self.last_error(retries));
        }
        if !self.on_rejection(route.map(|route| route.node), client.local_id) {
            let new_leader = client.back_off(group, self.known_leader, deadline).await;
            self.leader_hint = new_leader.or(self.leader_hint);
        }
        // A node without a replica may have been about to start one, as in a new keyspace. Try it
        // again once it is named as the leader, or once no other node is left.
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
