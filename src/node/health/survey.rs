//! Combines the members' reports with the collecting node's view of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_core::plant;
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::states::MemberState;
use coterie_proto::v1::{Convergence, LaggingNode, Member, NodeReport};

use crate::health::convergence::{assess_convergence, keyspace_owners, move_epoch};
use crate::health::members::{
    accepts_writes, connected_peers, has_diverged_replicas, has_warning, ids_where,
    is_running_member, partial_loss_of,
};
use crate::health::quorums::{AvailableNodes, MAX_SHARD_EXAMPLES};
use crate::health::replicas::GroupHealth;
use crate::health::view::LocalView;
use crate::telemetry::Condition;

/// The current reports of all members, and what they imply.
pub(crate) struct Survey {
    pub(super) view: LocalView,
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) groups: BTreeMap<GroupId, GroupHealth>,
    pub(super) available: AvailableNodes,
    /// The time since the reports were requested.
    elapsed: Duration,
}

impl Survey {
    /// Determines which nodes are available. `elapsed` is the time since the reports were requested.
    pub(crate) fn new(
        view: LocalView,
        members: BTreeMap<NodeId, Member>,
        groups: BTreeMap<GroupId, GroupHealth>,
        elapsed: Duration,
    ) -> Survey {
        let responding = ids_where(&members, is_running_member);
        let mut writers = ids_where(&members, accepts_writes);
        // Gossip reveals the disk faults of the members that have not reported.
        let unreported = ids_where(&members, |member| member.report.is_none());
        let faulty = &view.disk_faults() & &unreported;
        writers.retain(|node| !faulty.contains(node));
        let mut available = AvailableNodes::new(&view, responding, &writers, groups.clone());
        // A member that only other nodes can reach may still have clients.
        let reached = members.values().filter(|member| !member.is_self).flat_map(connected_peers);
        let is_unreachable =
            |id: &NodeId| members.get(id).is_some_and(|it| it.state() == MemberState::Down);
        available.coordinators.extend(reached.filter(is_unreachable));
        for (node, member) in members.iter().filter(|(_, member)| is_running_member(member)) {
            if let Some(loss) = member.report.as_ref().and_then(|it| it.partial_loss.as_ref()) {
                available.apply_partial_loss(*node, loss);
            }
        }
        Survey { view, members, groups, available, elapsed }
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
    pub(super) fn convergence(&self, is_included: impl Fn(NodeId) -> bool) -> Vec<Convergence> {
        let mut keyspaces = keyspace_owners(&self.view.topology);
        for keyspace in &mut keyspaces {
            keyspace.is_partial = !keyspace.owners.iter().all(|owner| is_included(*owner));
            keyspace.owners.retain(|owner| is_included(*owner));
        }
        assess_convergence(keyspaces, move_epoch(&self.view.topology), &self.members, self.elapsed)
    }

    /// Lists the members that accept writes and have replicas that are behind. A member with
    /// diverged replicas is omitted, because those never catch up.
    pub(super) fn lagging_nodes(&self) -> Vec<LaggingNode> {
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
                    lagging.examples.push(self.view.state().group_name(*group));
                }
            }
        }
        nodes.into_values().collect()
    }
}
