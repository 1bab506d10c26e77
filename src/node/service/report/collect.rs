//! Collects the members' reports for the cluster overview.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::message::{Message, OpaqueMessage, TrafficClass};
use coterie_core::system::SystemState;
use coterie_core::types::NodeId;
use coterie_proto::v1::{Member, NodeReport, Overview};
use futures_util::future::join_all;

use crate::dispatcher::ClusterComponents;
use crate::overview::{decode_report, describe_unavailable_keyspaces};
use crate::service::report::{ReportService, members, quorums};

/// How long to wait for a member's report, in addition to two network round trips.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The optional part that a node includes in its report.
#[derive(Clone, Copy)]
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

/// Returns an overview that contains the members, their reports and the partition availability.
/// The reports have not been aggregated yet.
pub(super) async fn collect_reports(service: &ReportService, scope: ReportScope) -> Overview {
    let mut nodes = BTreeMap::new();
    if let Ok(attached) = service.cluster.require_cluster_components() {
        let members = members::describe_members(service, attached);
        let ids: Vec<NodeId> = members.keys().copied().collect();
        let fetch = |(id, member)| fetch_report(service, attached, id, member, scope);
        nodes.extend(ids.into_iter().zip(join_all(members.into_iter().map(fetch)).await));
    }
    build_overview(service, nodes, scope)
}

/// Like [`collect_reports`], but contacts no other node. Only this node has a report, and the
/// states of the other members follow from gossip and from this node's connections.
pub(super) fn local_overview(service: &ReportService) -> Overview {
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
    build_overview(service, nodes, ReportScope::Summary)
}

/// Returns an overview of `nodes`, with the availability that follows from their states.
fn build_overview(
    service: &ReportService,
    nodes: BTreeMap<NodeId, Member>,
    scope: ReportScope,
) -> Overview {
    let mut overview = Overview {
        cluster_id: service.cluster_id(),
        reported_by: service.config.name.clone(),
        ..Overview::default()
    };
    if let Ok(attached) = service.cluster.require_cluster_components() {
        let ids: Vec<NodeId> = nodes.keys().copied().collect();
        overview.nodes = nodes.into_values().collect();
        // Compute quorum availability from the responses that were just received, so that it agrees
        // with the node states shown in the overview.
        let ids_where = |predicate: fn(&Member) -> bool| {
            let matching = ids.iter().zip(&overview.nodes).filter(|(_, node)| predicate(node));
            matching.map(|(id, _)| *id).collect()
        };
        let up = ids_where(|node| node.state == "up");
        let writers = ids_where(|node| {
            let cannot_write =
                |report: &NodeReport| report.disk_full || report.disk_stalled || report.failed;
            node.state == "up" && !node.report.as_ref().is_some_and(cannot_write)
        });
        let available = quorums::AvailableNodes::new(service, attached, up, writers);
        let availability = quorums::describe_availability(attached, &available);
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
        let state = state.filter(|_| availability.quorums.is_fully_available());
        overview.fault_tolerance = state.map(|state| available.fault_tolerance(&topology, &state));
        overview.quorums = Some(availability.quorums);
        overview.degraded = availability.partitions;
        overview.degraded_shards = availability.shards;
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
        ("up", Some(service.node_report(scope)))
    } else if member.connected {
        let body = Bytes::from_static(scope.encode());
        let message = |request| Message::Report(OpaqueMessage { request, body });
        let timeout = REPORT_TIMEOUT + 2 * attached.topology.distances().round_trip_to(id);
        let reply = match attached.calls.send(id, TrafficClass::Client, message) {
            Ok(call) => attached.calls.wait_for_reply(call, timeout).await,
            Err(rejection) => Err(rejection),
        };
        match reply {
            Ok(Message::ReportReply(reply)) => ("up", decode_report(&reply.body)),
            _ if attached.transport.is_connected(id) => ("silent", None),
            _ => ("down", None),
        }
    } else {
        ("down", None)
    };
    Member { state: state.to_owned(), report, ..member }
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
