//! Decides whether a node can be stopped without making any keyspace unavailable.
//!
//! Replicas that lag or receive a snapshot do not count, and neither do nodes that are drained, are
//! not ready, or cannot reach each other. `coterie node resume` withdraws an announced stop.

use coterie_core::cluster::system::SystemState;
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::states::{MemberState, RingStatus};
use coterie_proto::v1::{KeyspaceOutage, Member, NodeReport, StopCheck};

use crate::health::members::{connected_peers, has_diverged_replicas, has_warning, ids_where};
use crate::health::survey::Survey;
use crate::overview::join_names;
use crate::telemetry::Condition;
use crate::topology::Topology;

/// The inputs of a stop check, besides the members' reports.
pub(crate) struct StopQuery<'a> {
    pub(crate) node: NodeId,
    /// The node that runs the check.
    pub(crate) local_id: NodeId,
    pub(crate) allows_unavoidable: bool,
    pub(crate) topology: &'a Topology,
    pub(crate) state: &'a SystemState,
}

pub(crate) fn check_stop(survey: &Survey, query: &StopQuery<'_>) -> StopCheck {
    let name = query.state.node_name(query.node);
    let dependable = survey.dependable_nodes(Some(query.node));
    let outages = dependable.outages_without(query.node, query.topology, query.state);
    if is_shutting_down(survey, query.node) {
        let reason = "only because all nodes that it can reach are being stopped".to_owned();
        return StopCheck { node: name, safe: true, retry: false, reason, outages };
    }
    let names_where = |unavoidable: bool| -> Vec<String> {
        let matching = outages.iter().filter(|outage| outage.unavoidable == unavoidable);
        matching.map(|KeyspaceOutage { keyspace, .. }| keyspace.clone()).collect()
    };
    let avoidable = names_where(false);
    let unavoidable = names_where(true);
    let mut problems = Vec::from_iter(find_blind_spot(survey, query));
    if !avoidable.is_empty() {
        problems.push(format!(
            "{} would be unavailable without {name}, because {}",
            describe_keyspaces(&avoidable),
            describe_causes(survey, query.node)
        ));
    }
    let retry = !problems.is_empty();
    if !unavoidable.is_empty() {
        problems.push(format!(
            "{} cannot tolerate the loss of {name} even when all other nodes are healthy",
            describe_keyspaces(&unavoidable)
        ));
    }
    let safe = !retry && (unavoidable.is_empty() || query.allows_unavoidable);
    StopCheck { node: name, safe, retry, reason: problems.join("; "), outages }
}

/// Returns whether `node` and all running members have announced a stop. Waiting cannot help then,
/// because each of them would wait for the others.
///
/// A rollout or a drain stops one node at a time. One announcement is therefore not enough, unless
/// the node is not ready: a ready node may be the last one that serves clients.
fn is_shutting_down(survey: &Survey, node: NodeId) -> bool {
    let has_announced =
        |member: &Member| member.report.as_ref().is_some_and(|report| report.stop_announced);
    let Some(member) = survey.members.get(&node).filter(|member| has_announced(member)) else {
        return false;
    };
    let is_ready = member.report.as_ref().is_some_and(NodeReport::is_ready);
    let mut running = ids_where(&survey.members, |member| member.connected);
    // A member that only other nodes can reach has sent no report, and may not be stopping.
    running.extend(survey.members.values().flat_map(connected_peers));
    let are_all_stopping =
        running.iter().all(|id| survey.members.get(id).is_some_and(has_announced));
    are_all_stopping && (running.len() > 1 || !is_ready)
}

/// Returns why this node cannot judge the effect of the stop, if it cannot.
fn find_blind_spot(survey: &Survey, query: &StopQuery<'_>) -> Option<String> {
    let name = query.state.node_name(query.node);
    let local_name = query.state.node_name(query.local_id);
    // The node may be serving clients on the other side of a network partition.
    if survey.members.get(&query.node).is_none_or(|member| member.state() != MemberState::Up) {
        return Some(format!("{name} does not respond to {local_name}, so its state is unknown"));
    }
    let system = survey.groups.get(&GroupId::SYSTEM)?;
    let has_other_metadata = |report: &NodeReport| {
        let mut stored = report.keyspaces.iter().chain(&report.hidden_keyspaces);
        report.ring.as_ref().is_some_and(|ring| ring.epoch > query.topology.epoch.0)
            || stored.any(|it| query.state.keyspace_named(&it.name).is_none())
    };
    let mut reports = survey.members.values().filter_map(|member| member.report.as_ref());
    (system.behind.contains_key(&query.local_id) && reports.any(has_other_metadata)).then(|| {
        format!("{local_name} has outdated cluster metadata, so check through another node")
    })
}

fn describe_keyspaces(names: &[String]) -> String {
    let noun = if names.len() == 1 { "keyspace" } else { "keyspaces" };
    format!("{noun} {}", join_names(names))
}

/// Describes why the members other than `stopping` cannot all be relied on.
fn describe_causes(survey: &Survey, stopping: NodeId) -> String {
    let disconnected = survey.nodes_with_broken_links(Some(stopping));
    let describe = |(id, member): (&NodeId, &Member)| {
        let condition = match &member.report {
            _ if *id == stopping => return None,
            None => "is not responding",
            Some(_) if member.ring_state() == RingStatus::Drained => "is drained",
            Some(report) if report.disk_full => "has a full disk",
            _ if disconnected.contains(id) => "is not connected to all nodes",
            _ if has_diverged_replicas(member) => "has diverged replicas",
            _ if has_warning(member, Condition::FenceAhead) => "rejects writes after a clock error",
            _ if survey.groups.values().any(|it| it.behind.contains_key(id)) => "is catching up",
            Some(report) if !report.is_ready() => "is not ready",
            Some(_) => return None,
        };
        Some(format!("{} {condition}", member.name))
    };
    let mut causes: Vec<String> = survey.members.iter().filter_map(describe).collect();
    if survey.has_only_ca_key(stopping) {
        causes.push("no other running member has the CA key".to_owned());
    }
    match causes.is_empty() {
        true => "an election or a change of replicas is in progress".to_owned(),
        false => join_names(&causes),
    }
}
