//! The input of one planning run: the shards, their current placement, and their spread rules.

use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::planner::spread::{NodeIndex, PlannedCluster, SpreadRule};
use crate::cluster::system::state::SystemState;
use crate::types::{GroupId, KeyspaceId};

/// The groups whose placement the planner may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cluster::system) enum PlanScope {
    /// All groups, after the members of the ring have changed.
    Cluster,
    /// The groups of a keyspace that was created, or whose N or regions have changed.
    Keyspace(KeyspaceId),
}

/// An index into [`PlanInput::shards`].
pub(super) type GroupIndex = usize;

/// The planner's input for one group.
pub(super) struct Shard {
    pub(super) id: GroupId,
    /// The index of the keyspace among the strong keyspaces.
    pub(super) keyspace: usize,
    pub(super) is_in_scope: bool,
    /// The nodes on the ring that have a replica before planning.
    pub(super) nodes: Vec<NodeIndex>,
    /// The preferred leader before planning, if it is on the ring.
    pub(super) leader: Option<NodeIndex>,
}

/// The input of one planning run.
pub(super) struct PlanInput<'a> {
    pub(super) cluster: &'a PlannedCluster<'a>,
    pub(super) scope: PlanScope,
    /// The rule of each strong keyspace.
    pub(super) rules: Vec<SpreadRule<'a>>,
    pub(super) shards: Vec<Shard>,
}

impl<'a> PlanInput<'a> {
    pub(super) fn new(
        state: &SystemState,
        cluster: &'a PlannedCluster<'a>,
        keyspaces: &[&Keyspace],
        scope: PlanScope,
    ) -> PlanInput<'a> {
        let mut shards = Vec::new();
        for (index, keyspace) in keyspaces.iter().enumerate() {
            let is_in_scope =
                [PlanScope::Cluster, PlanScope::Keyspace(keyspace.id)].contains(&scope);
            for id in keyspace.groups() {
                let placement = state.groups().get(&id);
                // Planning from the current replicas cancels the moves that have not started, if
                // they are no longer needed. The moves of groups outside the scope will happen.
                let nodes = placement.map(|placement| match is_in_scope {
                    true => placement.nodes(),
                    false => placement.target_nodes(),
                });
                let nodes = nodes.into_iter().flatten().filter_map(|node| cluster.node_index(node));
                let leader = placement.map(|placement| placement.preferred_leader);
                shards.push(Shard {
                    id,
                    keyspace: index,
                    is_in_scope,
                    nodes: nodes.collect(),
                    leader: leader.and_then(|node| cluster.node_index(node)),
                });
            }
        }
        let rules = keyspaces.iter().map(|keyspace| SpreadRule::new(cluster, keyspace)).collect();
        PlanInput { cluster, scope, rules, shards }
    }

    pub(super) fn shards_in_scope(&self) -> impl Iterator<Item = (GroupIndex, &Shard)> {
        self.shards.iter().enumerate().filter(|(_, shard)| shard.is_in_scope)
    }

    pub(super) fn rule_of(&self, group: GroupIndex) -> &SpreadRule<'a> {
        &self.rules[self.shards[group].keyspace]
    }
}
