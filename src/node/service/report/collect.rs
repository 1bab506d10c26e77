//! Collects the members' reports for the cluster overview.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemState;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage};
use coterie_core::plant;
use coterie_core::types::{GroupId, Moment, NodeId};
use coterie_proto::v1::{Convergence, LaggingNode, Member, NodeReport, Overview};
use futures_util::future::join_all;

use crate::dispatcher::ClusterComponents;
use crate::overview::convergence::assess_convergence;
use crate::overview::replicas::{GroupHealth, assess_groups};
use crate::overview::{
    decode_report, describe_unavailable_keyspaces, has_diverged_replicas, has_warning,
    partial_loss_of, recommend_revoking_token,
};
use crate::service::report::quorums::{AvailableNodes, MAX_SHARD_EXAMPLES};
use crate::service::report::{ReportService, convergence, members, quorums};
use crate::telemetry::Condition;

/// How long to wait for a member's report, in addition to two network round trips.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// For how long the reports are collected again while a Raft group appears unhealthy. The members do
/// not report at the same instant, so a leadership transfer can look like a lack of leaders.
const RECHECK_WINDOW: Duration = Duration::from_millis(450);

/// The pause before the reports are collected again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The optional part that a node includes in its report.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportScope {
    /// No optional part.
    Summary,
    /// The load history.
    History,
    /// The event log.
    Events,
}

impl ReportScope {
    /// Returns the body of a report request with this scope.
    fn encode(self) -> &'static [u8] {
        match self {
            ReportScope::Summary => b"",
            ReportScope::History => b"history",
            ReportScope::Events => b"events",
        }
    }

    /// Decodes the body of a report request. An unknown scope gets the summary.
    pub(super) fn decode(body: &[u8]) -> ReportScope {
        let mut scopes = [ReportScope::History, ReportScope::Events].into_iter();
        scopes.find(|scope| scope.encode() == body).unwrap_or(ReportScope::Summary)
    }
}

/// The current reports of all members, and what they imply.
pub(super) struct Survey {
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) groups: BTreeMap<GroupId, GroupHealth>,
    available: AvailableNodes,
    /// When the reports were requested.
    requested_at: Moment,
}

impl Survey {
    fn new(
        service: &ReportService,
        attached: &ClusterComponents,
        members: BTreeMap<NodeId, Member>,
        groups: BTreeMap<GroupId, GroupHealth>,
        requested_at: Moment,
    ) -> Survey {
        let responding = ids_where(&members, is_running_member);
        let writers = ids_where(&members, accepts_writes);
        let mut available = AvailableNodes::new(service, attached, responding, writers);
        // A member that only other nodes can reach may still have clients.
        let reached = members.values().filter(|member| !member.is_self).flat_map(connected_peers);
        let is_unreachable = |id: &NodeId| members.get(id).is_some_and(|it| it.state == "down");
        available.coordinators.extend(reached.filter(is_unreachable));
        available.groups = groups.clone();
        for (node, member) in members.iter().filter(|(_, member)| is_running_member(member)) {
            available.apply_partial_loss(*node, member);
        }
        Survey { members, groups, available, requested_at }
    }

    /// Returns the nodes that can be relied on if another node stops. These are the available nodes
    /// that are ready, have all their data, accept current timestamps, have current cluster metadata,
    /// and are connected to all nodes but `stopping`.
    ///
    /// A drained node is not ready. It is probably about to be stopped itself.
    pub(super) fn dependable_nodes(&self, stopping: Option<NodeId>) -> AvailableNodes {
        let mut excluded = self.nodes_with_broken_links(stopping);
        plant!(StopCheckIgnoresBrokenLinks, excluded.clear());
        let is_ready = |member: &Member| member.report.as_ref().is_none_or(NodeReport::is_ready);
        excluded.extend(ids_where(&self.members, |member| !is_ready(member)));
        excluded.extend(ids_where(&self.members, |member| partial_loss_of(member).is_some()));
        excluded.extend(ids_where(&self.members, |it| has_warning(it, Condition::FenceAhead)));
        let system = self.groups.get(&GroupId::SYSTEM);
        excluded.extend(system.into_iter().flat_map(|system| system.behind.keys()));
        self.available.excluding(&excluded)
    }

    /// Returns whether `node` is the only responding member that has the CA key.
    pub(super) fn has_only_ca_key(&self, node: NodeId) -> bool {
        self.available.ca_key_holders.iter().eq([&node])
    }

    /// Returns both ends of each broken link between two responding members other than `ignored`.
    pub(super) fn nodes_with_broken_links(&self, ignored: Option<NodeId>) -> BTreeSet<NodeId> {
        let mut nodes = ids_where(&self.members, |it| is_running_member(it) && it.report.is_some());
        nodes.retain(|node| Some(*node) != ignored);
        let mut ends = BTreeSet::new();
        for node in &nodes {
            let connected: BTreeSet<NodeId> = connected_peers(&self.members[node]).collect();
            ends.extend(nodes.difference(&connected).flat_map(|peer| [*node, *peer]));
        }
        ends
    }

    /// Returns the convergence of each quorum keyspace among the owners that `is_included` accepts.
    fn convergence(
        &self,
        attached: &ClusterComponents,
        is_included: impl Fn(NodeId) -> bool,
    ) -> Vec<Convergence> {
        let topology = attached.topology.load();
        let mut keyspaces = convergence::keyspace_owners(&topology);
        for keyspace in &mut keyspaces {
            keyspace.owners.retain(|owner| is_included(*owner));
        }
        let move_epoch = convergence::move_epoch(&topology);
        let elapsed = attached.ownership.env.now().since(self.requested_at);
        assess_convergence(keyspaces, move_epoch, &self.members, elapsed)
    }

    /// Lists the members that accept writes and have replicas that are behind. A member with
    /// diverged replicas is omitted, because those never catch up.
    fn lagging_nodes(&self, state: &SystemState) -> Vec<LaggingNode> {
        let can_catch_up = |it: &&Member| accepts_writes(it) && !has_diverged_replicas(it);
        let mut nodes = BTreeMap::<&str, LaggingNode>::new();
        for (group, health) in &self.groups {
            for (node, lag_ms) in &health.behind {
                let Some(member) = self.members.get(node).filter(can_catch_up) else {
                    continue;
                };
                let new = || LaggingNode { node: member.name.clone(), ..LaggingNode::default() };
                let lagging = nodes.entry(&member.name).or_insert_with(new);
                lagging.group_count += 1;
                lagging.lag_ms = lagging.lag_ms.max(*lag_ms);
                if lagging.examples.len() < MAX_SHARD_EXAMPLES {
                    lagging.examples.push(state.group_name(*group));
                }
            }
        }
        nodes.into_values().collect()
    }
}

fn ids_where(
    members: &BTreeMap<NodeId, Member>,
    predicate: impl Fn(&Member) -> bool,
) -> BTreeSet<NodeId> {
    members.iter().filter(|(_, member)| predicate(member)).map(|(id, _)| *id).collect()
}

/// Returns whether the member is up and not disabled. A disabled node reports no members.
fn is_running_member(member: &Member) -> bool {
    member.state == "up" && member.report.as_ref().is_none_or(|report| !report.members.is_empty())
}

fn accepts_writes(member: &Member) -> bool {
    let has_fault = |report: &NodeReport| report.disk_full || report.disk_stalled || report.failed;
    is_running_member(member) && !member.report.as_ref().is_some_and(has_fault)
}

/// Returns the nodes to which the member reported a connection, including itself.
fn connected_peers(member: &Member) -> impl Iterator<Item = NodeId> {
    let peers = member.report.iter().flat_map(|report| &report.members);
    peers.filter(|peer| peer.connected).filter_map(|peer| peer.node_id.parse().ok())
}

/// Collects the report of every member, and determines which nodes and replicas are available.
pub(super) async fn survey_members(
    service: &ReportService,
    attached: &ClusterComponents,
    scope: ReportScope,
) -> Survey {
    let env = &service.local.env;
    let started = env.now();
    let mut healthy_before = BTreeMap::new();
    loop {
        let requested_at = env.now();
        let known = members::describe_members(service, attached).into_iter();
        let fetch = |(id, member): (NodeId, Member)| async move {
            (id, fetch_report(service, attached, id, member, scope).await)
        };
        let members: BTreeMap<_, _> = join_all(known.map(fetch)).await.into_iter().collect();
        let mut groups = assess_replicas(&members);
        let writers = ids_where(&members, accepts_writes);
        let is_healthy = |health: &GroupHealth| {
            health.is_stable && health.behind.keys().all(|node| !writers.contains(node))
        };
        for (group, health) in &mut groups {
            if is_healthy(health) {
                healthy_before.insert(*group, health.clone());
            } else if let Some(earlier) = healthy_before.get(group) {
                *health = GroupHealth::clone(earlier);
            }
        }
        if groups.values().all(is_healthy) || env.now().since(started) >= RECHECK_WINDOW {
            return Survey::new(service, attached, members, groups, requested_at);
        }
        env.sleep_until(env.now() + RECHECK_INTERVAL).await;
    }
}

fn assess_replicas(members: &BTreeMap<NodeId, Member>) -> BTreeMap<GroupId, GroupHealth> {
    assess_groups(members.iter().flat_map(|(id, member)| {
        member
            .report
            .iter()
            .flat_map(|report| &report.replica_reports)
            .map(move |replica| (*id, replica))
    }))
}

/// Returns an overview that contains the members, their reports and the partition availability.
/// The reports have not been aggregated yet.
pub(super) async fn collect_reports(service: &ReportService, scope: ReportScope) -> Overview {
    let survey = match service.cluster.require_cluster_components() {
        Ok(attached) => Some(survey_members(service, attached, scope).await),
        Err(_) => None,
    };
    let cluster = service.cluster.attached().zip(survey.as_ref());
    let convergence = cluster.map(|(attached, survey)| survey.convergence(attached, |_| true));
    let overview = build_overview(service, survey, scope);
    Overview { convergence: convergence.unwrap_or_default(), ..overview }
}

/// Like [`collect_reports`], but contacts no other node. Only this node has a report, and the
/// states of the other members follow from gossip and from this node's connections. The
/// convergence covers only the writes that this node may lack.
pub(super) fn local_overview(service: &ReportService) -> Overview {
    let requested_at = service.local.env.now();
    let attached = service.cluster.require_cluster_components().ok();
    let nodes = attached.map(|attached| members::describe_members(service, attached));
    let mut nodes = nodes.unwrap_or_default();
    for node in nodes.values_mut() {
        let is_alive = node.is_self || node.state == "up";
        node.state = String::from(match (is_alive, node.connected) {
            (true, true) => "up",
            (true, false) => "unreachable",
            (false, true) => "silent",
            (false, false) => "down",
        });
        node.report = node.is_self.then(|| service.node_report(ReportScope::Summary));
    }
    let survey = attached.map(|attached| {
        let groups = assume_groups_as_placed(attached);
        Survey::new(service, attached, nodes, groups, requested_at)
    });
    let convergence = attached.zip(survey.as_ref()).map(|(attached, survey)| {
        survey.convergence(attached, |owner| owner == attached.ownership.local_id)
    });
    let overview = build_overview(service, survey, ReportScope::Summary);
    Overview { convergence: convergence.unwrap_or_default(), ..overview }
}

/// Returns the health of the Raft groups without the other members' reports. Each group is assumed
/// to match its placement, apart from the followers that this node knows to be behind. A group that
/// is moving is assumed to need its former voters too.
fn assume_groups_as_placed(attached: &ClusterComponents) -> BTreeMap<GroupId, GroupHealth> {
    let Some(state) = attached.groups.gateway.durable_system_state() else {
        return BTreeMap::new();
    };
    let shards =
        state.groups().iter().map(|(id, placement)| (*id, placement.possible_voter_sets()));
    let system = (GroupId::SYSTEM, vec![state.members().keys().copied().collect()]);
    let mut groups = quorums::locally_known_group_health(attached);
    for (id, voters) in shards.chain([system]) {
        let health = groups.entry(id).or_default();
        health.voters = voters;
        health.is_stable = true;
    }
    groups
}

/// Returns an overview of the members, with the availability that follows from their states.
/// `survey` is `None` if this node does not belong to a cluster.
fn build_overview(service: &ReportService, survey: Option<Survey>, scope: ReportScope) -> Overview {
    let mut overview = Overview {
        cluster_id: service.cluster_id(),
        reported_by: service.config.name.clone(),
        ..Overview::default()
    };
    if let Some((attached, survey)) = service.cluster.attached().zip(survey) {
        let available = &survey.available;
        let availability = quorums::describe_availability(attached, available);
        let topology = attached.topology.load();
        overview.epoch = topology.epoch.0;
        overview.protocol_version = topology.state.version().0;
        let state = attached.groups.gateway.durable_system_state();
        // While the cluster is forming, no keyspace is available, regardless of its replicas.
        let is_forming = attached.groups.gateway.formation_progress().is_some();
        if !availability.quorums.is_fully_available() && !is_forming {
            let state: &SystemState = state.as_deref().unwrap_or(&topology.state);
            let names = available.unavailable_keyspaces(&topology, state);
            let total = state.keyspaces().count();
            overview.findings.extend(describe_unavailable_keyspaces(&names, total));
        }
        if let Some(state) = state.as_ref().filter(|_| !is_forming) {
            overview.recommendations.extend(recommend_revoking_token(state.access()));
        }
        overview.lagging = survey.lagging_nodes(state.as_deref().unwrap_or(&topology.state));
        let state = state.filter(|_| availability.quorums.is_fully_available());
        overview.fault_tolerance =
            state.map(|state| survey.dependable_nodes(None).fault_tolerance(&topology, &state));
        overview.quorums = Some(availability.quorums);
        overview.degraded = availability.partitions;
        overview.degraded_shards = availability.shards;
        overview.nodes = survey.members.into_values().collect();
    }
    if !overview.nodes.iter().any(|node| node.is_self) {
        overview.nodes.push(describe_non_member(service, scope));
    }
    overview
}

/// Requests the report of `member`. Returns the member with its report, if it responded, and with
/// the state that the outcome implies.
async fn fetch_report(
    service: &ReportService,
    attached: &ClusterComponents,
    id: NodeId,
    member: Member,
    scope: ReportScope,
) -> Member {
    let (state, report) = if member.is_self {
        ("up", Some(service.report_with_replicas(scope).await))
    } else if member.connected {
        match request_report(attached, id, scope.encode()).await {
            Some(body) => ("up", decode_report(&body)),
            _ if attached.transport.is_connected(id) => ("silent", None),
            _ => ("down", None),
        }
    } else {
        ("down", None)
    };
    Member { state: state.to_owned(), report, ..member }
}

/// Sends a report request to a peer, and returns the body of its reply if that arrives in time.
pub(super) async fn request_report(
    attached: &ClusterComponents,
    peer: NodeId,
    body: &'static [u8],
) -> Option<Bytes> {
    let body = Bytes::from_static(body);
    let message = |request| Message::Report(OpaqueMessage { request, body });
    let timeout = REPORT_TIMEOUT + 2 * attached.topology.distances().round_trip_to(peer);
    let call = attached.calls.send(peer, TrafficClass::Client, message).ok()?;
    match attached.calls.wait_for_reply(call, timeout).await {
        Ok(Message::ReportReply(reply)) => Some(reply.body),
        _ => None,
    }
}

/// Describes this node when it is not in the member list, because it has not joined a cluster yet
/// or has been removed.
fn describe_non_member(service: &ReportService, scope: ReportScope) -> Member {
    let metadata = service.cluster.initial_gossip_metadata();
    Member {
        node_id: metadata.node_id.to_string(),
        name: metadata.name,
        state: "up".to_owned(),
        is_self: true,
        connected: true,
        peer_address: metadata.peer_address.to_string(),
        client_address: metadata.client_address.to_string(),
        region: metadata.region,
        zone: metadata.zone,
        protocol_version: metadata.max_protocol_version.0,
        report: Some(service.node_report(scope)),
        ..Member::default()
    }
}
