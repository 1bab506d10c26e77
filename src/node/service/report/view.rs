//! Takes a snapshot of what this node knows about the cluster without the other members' reports.

use std::collections::BTreeMap;

use coterie_core::types::{GroupId, NodeId};
use coterie_proto::v1::Quorums;

use crate::dispatcher::ClusterComponents;
use crate::health::quorums::count_quorums;
use crate::health::replicas::GroupHealth;
use crate::health::view::LocalView;
use crate::service::cluster::reachable_members;
use crate::service::report::ReportService;
use crate::service::report::members::describe_partial_loss;

pub(super) fn local_view(service: &ReportService, attached: &ClusterComponents) -> LocalView {
    let local_id = attached.ownership.local_id;
    let gateway = &attached.groups.gateway;
    let members = attached.members.member_set();
    let is_refilling = |id: &NodeId| match *id == local_id {
        true => service.local.health.is_rebuilding(),
        false => {
            let sighting = attached.members.discovered_node(*id);
            sighting.is_some_and(|sighting| !sighting.metadata.complete)
        }
    };
    LocalView {
        local_id,
        topology: attached.topology.load(),
        durable_state: gateway.durable_system_state(),
        names: members.iter().map(|(id, member)| (id, member.name.clone())).collect(),
        is_forming: gateway.formation_progress().is_some(),
        refilling: members
            .iter()
            .map(|(id, _)| id)
            .chain([local_id])
            .filter(is_refilling)
            .collect(),
        ca_key_holders: service.enrollment.ca_key_holders(),
        are_ca_keys_announced: attached.members.are_ca_keys_announced(),
        sloppy: service.config.sloppy,
        leaderless: gateway.stats().leaderless_long.into_iter().collect(),
    }
}

/// Counts the partitions and shards that have a quorum among the members that this node can
/// currently reach. The `stuck` shards count as unavailable.
pub(super) fn quorum_availability(
    service: &ReportService,
    attached: &ClusterComponents,
    stuck: &[GroupId],
) -> Quorums {
    let mut groups = locally_known_group_health(attached);
    for group in stuck {
        groups.entry(*group).or_default().is_stuck = true;
    }
    let view = local_view(service, attached);
    let loss = describe_partial_loss(attached);
    count_quorums(&view, &reachable_members(attached), groups, loss.as_ref())
}

/// Returns the followers that are behind in the groups that this node leads.
pub(super) fn locally_known_group_health(
    attached: &ClusterComponents,
) -> BTreeMap<GroupId, GroupHealth> {
    let mut groups = BTreeMap::<GroupId, GroupHealth>::new();
    for replica in attached.groups.gateway.stats().behind {
        groups.entry(replica.group).or_default().behind.insert(replica.node, replica.lag_ms);
    }
    groups
}
