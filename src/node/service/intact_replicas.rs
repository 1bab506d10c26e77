//! Determines which replicas can be relied on to have their data when a member is removed.
//!
//! A node that is up may still lack writes that it acknowledged, because it was rolled back or has
//! lost its storage. Gossip reveals that only after a delay, so a replica counts only if a current
//! report from its node shows it to be intact. A node that does not respond counts as lost.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::placement::GroupPlacement;
use coterie_core::cluster::system::ring_change_plan::{DataLossRisk, RowLosses};
use coterie_core::types::level::majority_size;
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::v1::{Member, NodeReport};

use crate::health::members::{has_diverged_replicas, partial_loss_of};
use crate::health::replicas::{GroupHealth, group_of};
use crate::overview::join_names;

/// The nodes and Raft replicas that have their data, according to the members' reports.
#[derive(Debug, Default)]
pub(crate) struct IntactReplicas {
    /// The nodes that have not lost any rows, except in `losses`.
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) losses: RowLosses,
    /// For each Raft group, those of `nodes` that run a replica which is not known to be behind.
    holders: BTreeMap<GroupId, BTreeSet<NodeId>>,
    groups: BTreeMap<GroupId, GroupHealth>,
}

impl IntactReplicas {
    pub(super) fn new(
        members: &BTreeMap<NodeId, Member>,
        groups: BTreeMap<GroupId, GroupHealth>,
    ) -> IntactReplicas {
        let mut intact = IntactReplicas { groups, ..IntactReplicas::default() };
        let unbounded = members.iter().filter(|(_, member)| has_unbounded_loss(member));
        intact.losses.unbounded = unbounded.map(|(node, _)| *node).collect();
        for (node, member) in members.iter().filter(|(_, it)| !has_diverged_replicas(it)) {
            let Some(report) = member.report.as_ref().filter(|it| has_its_data(it)) else {
                continue;
            };
            intact.nodes.insert(*node);
            let partial = partial_loss_of(member).map(|incomplete| (*node, incomplete));
            intact.losses.partial.extend(partial);
            for group in report.replica_reports.iter().map(group_of) {
                if intact.groups.get(&group).is_some_and(|it| !it.behind.contains_key(node)) {
                    intact.holders.entry(group).or_default().insert(*node);
                }
            }
        }
        intact
    }

    /// Adds to `risks` the shards that have a replica on one of the `lost` nodes, and no majority of
    /// intact voters without them. The placement alone does not show this, because it also lists
    /// replicas that are empty, corrupt or not voters yet.
    pub(super) fn add_shard_risks(
        &self,
        state: &SystemState,
        lost: &BTreeSet<NodeId>,
        risks: &mut Vec<DataLossRisk>,
    ) {
        let is_at_risk = |group: &GroupId| {
            let placement = state.groups().get(group);
            placement.is_some_and(|placement| self.loses_majority(*group, placement, lost))
        };
        for keyspace in state.keyspaces() {
            let leaderless = keyspace.groups().filter(is_at_risk).count();
            if let Some(risk) = risks.iter_mut().find(|risk| risk.keyspace == keyspace.name) {
                risk.leaderless = risk.leaderless.max(leaderless);
            } else if leaderless > 0 {
                let keyspace = keyspace.name.clone();
                risks.push(DataLossRisk { keyspace, leaderless, ..DataLossRisk::default() });
            }
        }
    }

    fn loses_majority(
        &self,
        group: GroupId,
        placement: &GroupPlacement,
        lost: &BTreeSet<NodeId>,
    ) -> bool {
        let placed = Vec::from_iter(placement.nodes());
        let voters = self.groups.get(&group).map_or(&[][..], |health| health.voters.as_slice());
        if !placed.iter().chain(voters.iter().flatten()).any(|node| lost.contains(node)) {
            return false;
        }
        let remaining = self.holders.get(&group).map(|nodes| nodes - lost).unwrap_or_default();
        let has_majority = |nodes: &[NodeId]| {
            let count = nodes.iter().filter(|node| remaining.contains(node)).count();
            count >= majority_size(nodes.len() as u32) as usize
        };
        match voters {
            // Without a leader, the voters are known only if the group has converged.
            [] => !placement.is_converged() || !has_majority(&placed),
            voters => !voters.iter().all(|nodes| has_majority(nodes)),
        }
    }

    /// Names the nodes in `up` that count as lost, because an operator would not expect that.
    pub(super) fn describe_uncounted_nodes(
        &self,
        state: &SystemState,
        up: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let lost = Vec::from_iter(up.difference(&self.nodes).map(|node| state.node_name(*node)));
        let salvaged =
            Vec::from_iter(self.losses.partial.keys().map(|node| state.node_name(*node)));
        let mut uncounted = Vec::new();
        if !lost.is_empty() {
            uncounted.push(format!("the replicas on {}", join_names(&lost)));
        }
        if !salvaged.is_empty() {
            uncounted.push(format!("the salvaged partitions on {}", join_names(&salvaged)));
        }
        (!uncounted.is_empty()).then(|| {
            format!(
                "{} do not count, because they may lack data (see `coterie status`), but the rows \
                 that they have are kept; if possible, start the nodes that are down and wait until \
                 no node is refilling",
                join_names(&uncounted)
            )
        })
    }
}

/// Returns whether a node has neither failed nor lost data of unknown extent. A node that has
/// detected a rollback is disabled, and lists no members.
fn has_its_data(report: &NodeReport) -> bool {
    let own = report.members.iter().find(|member| member.is_self);
    !report.failed && own.is_some_and(|own| own.complete || report.partial_loss.is_some())
}

/// Returns whether a member is being refilled after a loss that may affect any partition.
fn has_unbounded_loss(member: &Member) -> bool {
    member.report.as_ref().is_some_and(|report| {
        let is_refilling = report.members.iter().any(|it| it.is_self && !it.complete);
        is_refilling && !report.failed && report.partial_loss.is_none()
    })
}
