//! Collects the facts that [`crate::health`] judges: the members' reports, and this node's view.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage};
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::states::MemberState;
use coterie_proto::v1::Member;
use futures_util::future::join_all;

use crate::dispatcher::ClusterComponents;
use crate::health::Facts;
use crate::health::members::{accepts_writes, ids_where};
use crate::health::replicas::{GroupHealth, assess_groups};
use crate::health::survey::Survey;
use crate::overview::decode_report;
use crate::service::report::view::{local_view, locally_known_group_health};
use crate::service::report::{ReportService, members};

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
            let view = local_view(service, attached);
            return Survey::new(view, members, groups, env.now().since(requested_at));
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

/// Requests the report of every member.
pub(super) async fn collect_facts(service: &ReportService, scope: ReportScope) -> Facts {
    let survey = match service.cluster.require_cluster_components() {
        Ok(attached) => Some(survey_members(service, attached, scope).await),
        Err(_) => None,
    };
    facts_with(service, survey, scope)
}

/// Like [`collect_facts`], but contacts no other node. Only this node has a report, and the states
/// of the other members follow from gossip and from this node's connections.
pub(super) fn local_facts(service: &ReportService) -> Facts {
    let requested_at = service.local.env.now();
    let attached = service.cluster.require_cluster_components().ok();
    let nodes = attached.map(|attached| members::describe_members(service, attached));
    let mut nodes = nodes.unwrap_or_default();
    for node in nodes.values_mut() {
        let is_alive = node.is_self || node.state() == MemberState::Up;
        node.state = String::from(match (is_alive, node.connected) {
            (true, true) => MemberState::Up,
            (true, false) => MemberState::Unreachable,
            (false, true) => MemberState::Silent,
            (false, false) => MemberState::Down,
        });
        node.report = node.is_self.then(|| service.node_report(ReportScope::Summary));
    }
    let survey = attached.map(|attached| {
        let groups = assume_groups_as_placed(attached);
        let view = local_view(service, attached);
        Survey::new(view, nodes, groups, service.local.env.now().since(requested_at))
    });
    Facts { is_local_only: true, ..facts_with(service, survey, ReportScope::Summary) }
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
    let mut groups = locally_known_group_health(attached);
    for (id, voters) in shards.chain([system]) {
        let health = groups.entry(id).or_default();
        health.voters = voters;
        health.is_stable = true;
    }
    groups
}

/// Completes the facts. `survey` is `None` if this node does not belong to a cluster.
fn facts_with(service: &ReportService, survey: Option<Survey>, scope: ReportScope) -> Facts {
    let is_member = survey.iter().flat_map(|it| it.members.values()).any(|member| member.is_self);
    Facts {
        cluster_id: service.cluster_id(),
        reported_by: service.config.name.clone(),
        survey,
        non_member: (!is_member).then(|| describe_non_member(service, scope)),
        is_local_only: false,
    }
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
        (MemberState::Up, Some(service.report_with_replicas(scope).await))
    } else if member.connected {
        match request_report(attached, id, scope.encode()).await {
            Some(body) => (MemberState::Up, decode_report(&body)),
            _ if attached.transport.is_connected(id) => (MemberState::Silent, None),
            _ => (MemberState::Down, None),
        }
    } else {
        (MemberState::Down, None)
    };
    Member { state: state.into(), report, ..member }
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
        state: MemberState::Up.into(),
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
