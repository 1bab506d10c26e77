//! Routes requests to the leader of a Raft group.
//!
//! The leader is either local or one hop away. If this node has no connection to the leader,
//! another node relays the request, at most once.
//!
//! A node that is not the leader responds with a leader hint, and the next attempt goes to the node
//! named there. A request whose execution certainly did not start is retried until the deadline. A
//! request that may have started is retried only if it is idempotent: a read, or a command that
//! belongs to a client session, which lets the group detect duplicates.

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

/// The response to a group request, and what is known about earlier attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupCallResult {
    /// The response to the last attempt.
    pub(crate) response: GroupResponse,
    /// Whether an earlier attempt may have been started. If so, a rejection of the last attempt
    /// does not prove that the request had no effect.
    pub(crate) earlier_attempt_in_doubt: bool,
    /// The total time spent on all attempts, in milliseconds.
    pub(crate) waited_ms: u64,
}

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

/// The state of the search for a group's leader across the attempts of one request.
struct LeaderSearch {
    group: GroupId,
    /// Nodes that reported having no replica of the group.
    non_replicas: BTreeSet<NodeId>,
    /// The presumed leader, if any.
    leader_hint: Option<NodeId>,
    attempts: usize,
}

impl GroupClient {
    /// Sends a request to the group's leader, retrying until the deadline. An `idempotent` request
    /// is retried even if an earlier attempt may have started executing.
    ///
    /// # Errors
    /// Returns [`RequestError::OutcomeUnknown`] if an attempt timed out or the connection to its
    /// target was lost. The request may then have taken effect, or may still do so. Returns
    /// [`RequestError::Unfinished`] if the leader had no memory for the response to a write. After
    /// any other error, the request was not started.
    pub(crate) async fn send(
        &self,
        group: GroupId,
        request: RequestBuilder<'_>,
        deadline: Moment,
        idempotent: bool,
    ) -> Result<GroupCallResult, RequestError> {
        let started = self.env.now();
        let result = self.send_with_retries(group, request, deadline, idempotent).await;
        let waited_ms = self.env.now().since(started).as_millis() as u64;
        match result {
            Ok((response, in_doubt)) => {
                Ok(GroupCallResult { response, earlier_attempt_in_doubt: in_doubt, waited_ms })
            }
            Err(ForwardRejection::Unknown) => Err(RequestError::OutcomeUnknown {
                group: self.gateway.group_name(group),
                waited_ms,
            }),
            Err(rejection @ ForwardRejection::ResponseDropped) => Err(RequestError::Unfinished {
                reason: format!("the request may have been applied, but {rejection}"),
            }),
            Err(ForwardRejection::Overloaded) => Err(RequestError::GroupOverloaded {
                group: self.gateway.group_name(group),
                max_uncommitted_bytes: MAX_UNCOMMITTED_BYTES,
                max_queued_requests: MAX_QUEUED_REQUESTS,
            }),
            Err(ForwardRejection::DiskFull) => {
                Err(RequestError::ShardDiskFull { shard: self.gateway.group_name(group) })
            }
            Err(rejection) => Err(RequestError::NoLeader {
                group: self.gateway.group_name(group),
                reason: self.no_leader_reason(group, rejection),
            }),
        }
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

    /// Sends a request to the group's leader, retrying until the deadline. Returns the response,
    /// and whether an earlier attempt may have been started.
    ///
    /// On failure, returns the last rejection, or [`ForwardRejection::Unknown`] if any attempt may
    /// have been started.
    async fn send_with_retries(
        &self,
        group: GroupId,
        request: RequestBuilder<'_>,
        deadline: Moment,
        idempotent: bool,
    ) -> Result<(GroupResponse, bool), ForwardRejection> {
        let mut unsent = Some(request());
        // Any replica can serve a stale read.
        let is_stale_read = matches!(
            unsent,
            Some(
                GroupRequest::Read { consistency: Consistency::Stale { .. }, .. }
                    | GroupRequest::ReadSet { consistency: Consistency::Stale { .. }, .. }
                    | GroupRequest::List { consistency: Consistency::Stale { .. }, .. }
            )
        );
        // Ignore the cached leader if that node is down. A request for an unreachable leader is
        // relayed through another node, and relayed responses do not name the real leader. The
        // stale cache entry would therefore never be corrected, and every request would take the
        // extra hop.
        let is_up =
            |node: &NodeId| self.is_reachable(*node) || self.topology.load().up.contains(node);
        let mut known_leader = self.gateway.known_leader_of(group);
        let leader_hint = known_leader.filter(|leader| !is_stale_read && is_up(leader));
        let mut search =
            LeaderSearch { group, non_replicas: BTreeSet::new(), leader_hint, attempts: 0 };
        let mut last_rejection = ForwardRejection::NotLeader { leader: None };
        let mut any_in_doubt = false;
        loop {
            let route = self.next_route(&search);
            if let Some(route) = route {
                search.attempts += 1;
                search.leader_hint =
                    if route.relay { search.leader_hint } else { Some(route.node) };
                let request = unsent.take().unwrap_or_else(request);
                match self.send_once(route, group, request, deadline).await {
                    Ok(response) => {
                        if !is_stale_read && search.leader_hint != known_leader {
                            self.gateway.record_leader_hint(group, search.leader_hint);
                        }
                        return Ok((response, any_in_doubt));
                    }
                    Err(rejection) => last_rejection = rejection,
                }
            }
            // Once any attempt has an unknown outcome, the request may have taken effect, so every
            // later failure must also be reported as unknown. A rejection that says so itself is
            // kept, because it may name the cause.
            let in_doubt = last_rejection.may_have_taken_effect();
            any_in_doubt |= in_doubt;
            let failure =
                if any_in_doubt && !in_doubt { ForwardRejection::Unknown } else { last_rejection };
            if matches!(last_rejection, ForwardRejection::Overloaded | ForwardRejection::DiskFull)
                || in_doubt && !idempotent
                || self.gateway.is_group_dropped(group)
            {
                return Err(failure);
            }
            if !self.on_rejection(&mut search, route.map(|route| route.node), last_rejection) {
                search.leader_hint =
                    self.back_off(group, known_leader, deadline).await.or(search.leader_hint);
            }
            // A node without a replica may have been about to start one, as in a new keyspace. Try
            // it again once it is named as the leader, or once no other node is left.
            if route.is_none() {
                search.non_replicas.clear();
            } else if let Some(leader) = search.leader_hint {
                search.non_replicas.remove(&leader);
            }
            // Stop waiting for a leader when the node shuts down.
            if self.env.now() >= deadline || self.tasks.stop_signal().is_stop_requested() {
                return Err(failure);
            }
            known_leader = self.gateway.known_leader_of(group);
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

    /// Updates the search for the group's leader after an attempt was rejected. Returns whether to
    /// retry immediately instead of backing off.
    fn on_rejection(
        &self,
        search: &mut LeaderSearch,
        target: Option<NodeId>,
        rejection: ForwardRejection,
    ) -> bool {
        search.leader_hint = None;
        match (rejection, target) {
            (ForwardRejection::NotLeader { leader: Some(leader) }, Some(target))
                if target != leader =>
            {
                search.leader_hint = Some(leader);
                // Back off every fourth attempt, so that two nodes that name each other as the
                // leader cannot cause a busy loop.
                !search.attempts.is_multiple_of(4)
            }
            (ForwardRejection::NotReplica, Some(target)) if target != self.local_id => {
                search.non_replicas.insert(target);
                false
            }
            _ => false,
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

    /// Chooses the target of the next attempt: the presumed leader if there is one, and otherwise
    /// each candidate in turn, starting with this node. If the presumed leader is unreachable, the
    /// route goes to another node, which relays the request. Returns `None` if no candidate is
    /// usable.
    fn next_route(&self, search: &LeaderSearch) -> Option<GroupRoute> {
        let usable =
            |node: &NodeId| !search.non_replicas.contains(node) && self.is_reachable(*node);
        if let Some(node) = search.leader_hint.filter(usable) {
            return Some(GroupRoute { node, relay: false });
        }
        let relay = search.leader_hint.is_some_and(|leader| !self.is_reachable(leader));
        let candidates = self.candidate_nodes(search.group);
        let start = search.attempts % candidates.len().max(1);
        let mut rotation = candidates.iter().cycle().skip(start).take(candidates.len()).copied();
        let node = rotation.find(|node| usable(node) && !(relay && *node == self.local_id))?;
        Some(GroupRoute { node, relay })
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
