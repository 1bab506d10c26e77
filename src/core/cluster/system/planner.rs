//! Chooses the nodes and the preferred leader of every shard. This is the only module that makes
//! placement decisions for strong keyspaces (see `docs/internals/raft.md`).
//!
//! The planner runs when the system group applies a command that creates a strong keyspace, changes
//! its N or its regions, or changes the members of the ring. The result is stored as each group's
//! *target*. It does not change while groups move toward it, so moves cannot oscillate, and a group
//! that is unable to move does not affect the others.
//!
//! # Algorithm
//!
//! 1. Start from the current replicas, without those on nodes that are leaving the ring.
//! 2. Add, remove or replace replicas until each group has N of them, spread over regions and zones
//!    as its keyspace requires (`spread`). A new replica goes to the node with the lowest load.
//! 3. Move replicas from the node with the highest load to the node with the lowest, for as long as
//!    that improves the balance (`assignment`). Replicas that step 2 added are moved first, because
//!    they have no data yet.
//! 4. Repeat steps 2 and 3 for the preferred leaders, choosing among each group's replicas in the
//!    keyspace's leader region.
//!
//! # Determinism
//!
//! Every node runs the planner and must get the same result. It therefore uses only integer
//! arithmetic and ignores liveness. Changing its decisions requires a new protocol version.

mod assignment;
mod input;
mod spread;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::placement::GroupTarget;
use crate::cluster::system::planner::assignment::{Assignment, Demand};
pub(super) use crate::cluster::system::planner::input::PlanScope;
use crate::cluster::system::planner::input::{GroupIndex, PlanInput, Shard};
use crate::cluster::system::planner::spread::{NodeIndex, PlannedCluster};
use crate::cluster::system::state::SystemState;
use crate::rng::SplitMix64;
use crate::types::{GroupId, NodeId};

/// Returns the target of every group in `scope`, including groups that have no placement yet.
pub(super) fn plan_targets(state: &SystemState, scope: PlanScope) -> Vec<(GroupId, GroupTarget)> {
    let keyspaces: Vec<&Keyspace> =
        state.keyspaces().filter(|keyspace| keyspace.shards.is_some()).collect();
    if keyspaces.is_empty() {
        return Vec::new();
    }
    let cluster = PlannedCluster::new(state);
    let input = PlanInput::new(state, &cluster, &keyspaces, scope);
    let replicas = place_replicas(&input);
    let leaders = place_leaders(&input, &replicas);
    let node_id = |node: &NodeIndex| cluster.nodes[*node].id;
    let target = |(group, shard): (GroupIndex, &Shard)| {
        let nodes = replicas.nodes[group].iter().map(node_id).collect();
        Some((shard.id, GroupTarget { nodes, leader: node_id(leaders.nodes[group].first()?) }))
    };
    input.shards_in_scope().filter_map(target).collect()
}

/// Sorts the nodes of a group by their preference as its leader: first the preferred leader, then
/// the other nodes in the keyspace's leader region, and then the rest.
///
/// The order of equally suitable nodes differs between groups, so that the leaderships of a failed
/// node are spread over the remaining nodes.
pub fn leader_preference_order(
    state: &SystemState,
    group: GroupId,
    nodes: BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let preferred = state.groups().get(&group).map(|placement| placement.preferred_leader);
    let (mut order, others): (Vec<NodeId>, Vec<NodeId>) =
        nodes.into_iter().partition(|node| Some(*node) == preferred);
    let (inside, outside): (Vec<NodeId>, Vec<NodeId>) =
        others.into_iter().partition(|node| is_in_leader_region(state, group, *node));
    // Multiplicative hashing, because preferred leaders repeat every few shards.
    let hash = group.to_bits().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    for mut nodes in [inside, outside] {
        let first = hash as usize % nodes.len().max(1);
        nodes.rotate_left(first);
        order.extend(nodes);
    }
    order
}

/// Returns whether the group's keyspace has a leader region, and `node` is in it.
pub fn is_in_leader_region(state: &SystemState, group: GroupId, node: NodeId) -> bool {
    let keyspace = state.keyspace(group.keyspace).filter(|_| group != GroupId::SYSTEM);
    let region = keyspace.and_then(|keyspace| keyspace.regions.leader_region.as_deref());
    region.is_some_and(|region| state.region_of(node) == region)
}

/// Runs steps 1 to 3 of the algorithm.
fn place_replicas<'a>(input: &'a PlanInput<'a>) -> Assignment<'a> {
    let mut replicas = Assignment::new(input, |rule| match &rule.quotas {
        Some(quotas) => Demand::PerRegion(quotas.clone()),
        None => Demand::Anywhere(rule.replica_count),
    });
    for (group, shard) in input.shards.iter().enumerate() {
        shard.nodes.iter().for_each(|node| replicas.add(group, *node));
    }
    for (group, _) in input.shards_in_scope() {
        spread_replicas(input, &mut replicas, group);
    }
    replicas.balance(|group, nodes, from, to| {
        !input.shards[group].nodes.contains(&from)
            && input.rule_of(group).allows_move(nodes, from, to)
    });
    if input.scope == PlanScope::Cluster {
        replicas
            .balance(|group, nodes, from, to| input.rule_of(group).allows_move(nodes, from, to));
    }
    replicas
}

/// Runs step 2 of the algorithm for one group.
fn spread_replicas(input: &PlanInput<'_>, replicas: &mut Assignment<'_>, group: GroupIndex) {
    let rule = input.rule_of(group);
    loop {
        // Add replicas before replacing any, because the additions may already fix the spread.
        while replicas.nodes[group].len() < rule.replica_count {
            add_best_replica(input, replicas, group);
        }
        let nodes = &replicas.nodes[group];
        let has_too_many = nodes.len() > rule.replica_count;
        let removable =
            nodes.iter().filter(|node| has_too_many || rule.is_misplaced(nodes, **node));
        // Keep the preferred leader if possible, so that lowering N does not change it.
        let worst = removable.copied().max_by_key(|node| {
            let is_follower = input.shards[group].leader != Some(*node);
            let crowding = rule.crowding(nodes, Some(*node), *node);
            (crowding, is_follower, replicas.gain_from_removing(*node))
        });
        match worst {
            Some(node) => replicas.remove(group, node),
            None => return,
        }
    }
}

/// Adds a replica on the node that suits the spread best and has the lowest load.
fn add_best_replica(input: &PlanInput<'_>, replicas: &mut Assignment<'_>, group: GroupIndex) {
    let rule = input.rule_of(group);
    let nodes = &replicas.nodes[group];
    // A hash breaks ties, so that each node shares its shards with many other nodes.
    let seed = SplitMix64(input.shards[group].id.to_bits()).next_u64();
    let unused = (0..input.cluster.nodes.len()).filter(|node| !nodes.contains(node));
    let best = unused.min_by_key(|node| {
        let hash = SplitMix64(seed ^ input.cluster.nodes[*node].id.0).next_u64();
        (rule.crowding(nodes, None, *node), replicas.rank_for_adding(group, *node), hash)
    });
    replicas.add(group, best.expect("invariant: there are no more replicas than nodes"));
}

/// Runs step 4 of the algorithm.
fn place_leaders<'a>(input: &'a PlanInput<'a>, replicas: &Assignment<'_>) -> Assignment<'a> {
    let mut leaders = Assignment::new(input, |rule| match rule.leader_region {
        Some(leader_region) => {
            let regions = 0..input.cluster.regions.len();
            Demand::PerRegion(regions.map(|it| usize::from(it == leader_region)).collect())
        }
        None => Demand::Anywhere(1),
    });
    let candidates_of = |(group, nodes): (GroupIndex, &Vec<NodeIndex>)| -> Vec<NodeIndex> {
        let rule = input.rule_of(group);
        let inside: Vec<_> = nodes.iter().copied().filter(|it| rule.may_lead(*it)).collect();
        if inside.is_empty() { nodes.clone() } else { inside }
    };
    let candidates: Vec<_> = replicas.nodes.iter().enumerate().map(candidates_of).collect();
    for (group, shard) in input.shards.iter().enumerate() {
        if let Some(leader) = shard.leader.filter(|node| candidates[group].contains(node)) {
            leaders.add(group, leader);
        }
    }
    for (group, _) in input.shards_in_scope() {
        let nodes = candidates[group].iter().copied();
        if leaders.nodes[group].is_empty()
            && let Some(best) = nodes.min_by_key(|node| leaders.rank_for_adding(group, *node))
        {
            leaders.add(group, best);
        }
    }
    leaders.balance(|group, _, _, to| candidates[group].contains(&to));
    leaders.balance_with_chains(&candidates);
    leaders
}
