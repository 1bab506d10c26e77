//! Judges the health of the cluster.
//!
//! Nodes report facts, `ReportService` collects them, and the pure function `judge` turns them into
//! an [`Overview`]. `coterie status`, `coterie top`, the web console and the metrics only display
//! that result, so they cannot disagree. The stop check and the quorum probe count replicas with
//! the same code. This module performs no I/O and reads no clock.

mod conditions;
pub mod convergence;
mod findings;
mod headline;
mod keyspaces;
pub(crate) mod members;
pub(crate) mod quorums;
mod recommendations;
pub(crate) mod replicas;
mod ring;
pub(crate) mod stop_check;
pub(crate) mod survey;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub(crate) mod view;

use coterie_proto::states::{MemberState, RingStatus};
use coterie_proto::v1::{Member, Overview, OverviewRequest};

use self::survey::Survey;
use crate::overview::{finalize_overview, sum_reports};

/// Everything that a verdict on the cluster's health depends on.
pub(crate) struct Facts {
    /// Empty if the collecting node has not joined a cluster.
    pub(crate) cluster_id: String,
    /// The name of the collecting node.
    pub(crate) reported_by: String,
    /// `None` if the collecting node does not belong to a cluster.
    pub(crate) survey: Option<Survey>,
    /// The collecting node, if it is not among the members of `survey`.
    pub(crate) non_member: Option<Member>,
    /// Whether no other member's report was requested. The convergence then covers only the writes
    /// that the collecting node may lack.
    pub(crate) is_local_only: bool,
}

impl Facts {
    /// Returns the members with their reports, including the collecting node.
    pub(crate) fn into_members(self) -> impl Iterator<Item = Member> {
        let members = self.survey.into_iter().flat_map(|survey| survey.members.into_values());
        members.chain(self.non_member)
    }
}

/// Returns the verdict on `facts`, with the details that `request` selects.
pub(crate) fn judge(facts: Facts, request: &OverviewRequest) -> Overview {
    let mut overview = Overview {
        cluster_id: facts.cluster_id,
        reported_by: facts.reported_by,
        nodes: Vec::from_iter(facts.non_member),
        ..Overview::default()
    };
    let Some(survey) = facts.survey else {
        conclude(&mut overview, &request.node);
        return overview;
    };
    let local_id = survey.view.local_id;
    overview.convergence = survey.convergence(|owner| !facts.is_local_only || owner == local_id);
    assess_placement(&survey, &mut overview);
    // Without its report, a member with a disk fault would be taken for one that is catching up.
    if facts.is_local_only && !survey.view.disk_faults().is_empty() {
        overview.fault_tolerance = None;
    }
    overview.nodes.extend(survey.members.into_values());
    conclude(&mut overview, &request.node);
    overview.ring = ring::describe(&survey.view, &survey.available, &overview, &request.keyspace);
    overview
}

/// Adds the results that depend on where the replicas are placed.
fn assess_placement(survey: &Survey, overview: &mut Overview) {
    let view = &survey.view;
    let availability = quorums::describe_availability(view, &survey.available);
    overview.epoch = view.topology.epoch.0;
    overview.protocol_version = view.topology.state.version().0;
    overview.availability = keyspaces::assess(survey);
    if view.is_forming {
        let remedy = "Start the remaining nodes.";
        keyspaces::mark_unavailable(&mut overview.availability, "the cluster is forming", remedy);
    } else {
        let names = &availability.quorums.unavailable_keyspaces;
        let state = view.state();
        let are_others_available = names.len() < overview.availability.len()
            && !state.visible_keyspaces().any(|keyspace| keyspaces::is_closed(state, keyspace));
        overview
            .findings
            .extend(findings::describe_unavailable_keyspaces(names, are_others_available));
    }
    overview.lagging = survey.lagging_nodes();
    let state = view.durable_state.as_deref().filter(|_| availability.quorums.is_fully_available());
    overview.fault_tolerance =
        state.map(|state| survey.dependable_nodes(None).fault_tolerance(&view.topology, state));
    overview.quorums = Some(availability.quorums);
    overview.degraded = availability.partitions;
    overview.degraded_shards = availability.shards;
}

/// Compares the reports in `overview`, and adds the findings and the headline. The report of the
/// member `selected_id` keeps its details.
fn conclude(overview: &mut Overview, selected_id: &str) {
    overview.nodes.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
    members::cross_check_reports(overview);
    if overview
        .nodes
        .iter()
        .all(|node| node.state() != MemberState::Up || node.ring_state() == RingStatus::Drained)
        && let Some(quorums) = &mut overview.quorums
    {
        // The replicas may still exist, but no node accepts client requests.
        quorums.mark_unavailable();
        quorums.unavailable_keyspaces =
            overview.availability.iter().map(|it| it.keyspace.clone()).collect();
        overview.fault_tolerance = None;
        let reason = "every node that is up is drained";
        let remedy = "Run `coterie node resume NAME`.";
        keyspaces::mark_unavailable(&mut overview.availability, reason, remedy);
    }
    sum_reports(overview);
    overview.findings = findings::diagnose(overview);
    let recommendations = recommendations::recommend(overview);
    overview.recommendations.extend(recommendations);
    overview.health = headline::grade(overview).to_owned();
    overview.headline = headline::describe_what_works(overview);
    finalize_overview(overview, selected_id);
}

#[cfg(test)]
mod tests;
