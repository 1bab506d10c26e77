//! Chooses the nodes and the preferred leader of every shard. This is the only module that makes
//! placement decisions for strong keyspaces (decision 0058).
//!
//! The planner runs when the system group applies a command that creates a strong keyspace, changes
//! its N, or changes the members of the ring. The result is stored as each group's *target*. It
//! does not change while groups move toward it, so moves cannot oscillate, and a group that is
//! unable to move does not affect the others.
//!
//! # Algorithm
//!
//! 1. Start from the current replicas, without those on nodes that are leaving the ring.
//! 2. Add or remove replicas until each group has N of them, spread evenly over the zones. A new
//!    replica goes to the node with the lowest load. The ring's preference list breaks ties.
//! 3. Move replicas from the node with the highest load to the node with the lowest, for as long as
//!    that improves the balance. Replicas that step 2 added are moved first, because they have no
//!    data yet.
//! 4. Repeat steps 2 and 3 for the preferred leaders, choosing among each group's replicas.
//!
//! The load of a node is its number of replicas (or leaders) in all keyspaces, divided by its
//! vnodes. Each move in step 3 lowers the sum of `count² / vnodes` over all nodes, so the step
//! terminates, and the counts end up proportional to the vnodes (the Sainte-Laguë method). Each
//! keyspace is also spread on its own, because one keyspace may receive most of the traffic.
//!
//! # Determinism
//!
//! Every node runs the planner and must get the same result. It therefore uses only integer
//! arithmetic and ignores liveness. Changing its decisions requires a new protocol version.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::ring::{Ring, RingMember};
use crate::system::keyspace::Keyspace;
use crate::system::placement::GroupTarget;
use crate::system::state::SystemState;
use crate::types::{GroupId, KeyspaceId, NodeId, PartitionId};

/// The fixed-point representation of 1 in a load.
const LOAD_SCALE: u64 = 1 << 40;

/// The groups whose placement the planner may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanScope {
    /// All groups, after the members of the ring have changed.
    Cluster,
    /// The groups of a keyspace that was created or whose N has changed.
    Keyspace(KeyspaceId),
}

/// Returns the target of every group in `scope`, including groups that have no placement yet.
pub(super) fn plan_targets(state: &SystemState, scope: PlanScope) -> Vec<(GroupId, GroupTarget)> {
    let keyspaces: Vec<&Keyspace> =
        state.keyspaces().filter(|keyspace| keyspace.shards.is_some()).collect();
    if keyspaces.is_empty() {
        return Vec::new();
    }
    let ring = state.build_target_ring(1);
    let planner = Planner::new(state, &ring, &keyspaces, scope);
    let replicas = planner.place_replicas();
    let leaders = planner.place_leaders(&replicas);
    let node_id = |node: &NodeIndex| ring.members()[*node].node;
    let target = |(group, shard): (GroupIndex, &Shard)| {
        let nodes = replicas.nodes[group].iter().map(node_id).collect();
        Some((shard.id, GroupTarget { nodes, leader: node_id(leaders.nodes[group].first()?) }))
    };
    planner.shards_in_scope().filter_map(target).collect()
}

/// Sorts the nodes of a group by their preference as its leader, starting with `preferred`.
///
/// The order of the other nodes differs between groups, so that the leaderships of a failed node
/// are spread over the remaining nodes.
pub fn leader_preference_order(
    group: GroupId,
    preferred: Option<NodeId>,
    nodes: BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let (mut order, mut others): (Vec<NodeId>, Vec<NodeId>) =
        nodes.into_iter().partition(|node| Some(*node) == preferred);
    // Multiplicative hashing, because preferred leaders repeat every few shards.
    let hash = group.to_bits().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let first = hash as usize % others.len().max(1);
    others.rotate_left(first);
    order.extend(others);
    order
}

/// An index into [`Ring::members`].
type NodeIndex = usize;

/// An index into [`Planner::shards`].
type GroupIndex = usize;

/// The planner's input for one group.
struct Shard {
    id: GroupId,
    /// The index of the keyspace among the strong keyspaces.
    keyspace: usize,
    /// N, or the number of nodes on the ring if that is smaller.
    replica_count: usize,
    /// The ring partition whose preference list breaks ties.
    seed: PartitionId,
    is_in_scope: bool,
    /// The nodes on the ring that have a replica before planning.
    nodes: Vec<NodeIndex>,
    /// The preferred leader before planning, if it is on the ring.
    leader: Option<NodeIndex>,
}

/// The input of one planning run.
struct Planner<'a> {
    ring: &'a Ring,
    scope: PlanScope,
    /// The zone of each node, identified by the index of the zone's first node.
    zones: Vec<NodeIndex>,
    shards: Vec<Shard>,
}

impl<'a> Planner<'a> {
    fn new(
        state: &SystemState,
        ring: &'a Ring,
        keyspaces: &[&Keyspace],
        scope: PlanScope,
    ) -> Planner<'a> {
        let members = ring.members();
        // A node without a zone counts as its own zone, as it does on the ring.
        let zone_of = |(index, member): (NodeIndex, &RingMember)| {
            let first = members.iter().position(|other| other.zone == member.zone);
            first.filter(|_| !member.zone.is_empty()).unwrap_or(index)
        };
        let zones = members.iter().enumerate().map(zone_of).collect();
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
                let nodes = nodes.into_iter().flatten().filter_map(|node| node_index(ring, node));
                let leader = placement.map(|placement| placement.preferred_leader);
                shards.push(Shard {
                    id,
                    keyspace: index,
                    replica_count: members.len().min(keyspace.replication.factor as usize),
                    seed: seed_partition(ring, keyspace, id.shard),
                    is_in_scope,
                    nodes: nodes.collect(),
                    leader: leader.and_then(|node| node_index(ring, node)),
                });
            }
        }
        Planner { ring, scope, zones, shards }
    }

    fn shards_in_scope(&self) -> impl Iterator<Item = (GroupIndex, &Shard)> {
        self.shards.iter().enumerate().filter(|(_, shard)| shard.is_in_scope)
    }

    /// Runs steps 1 to 3 of the algorithm.
    fn place_replicas(&self) -> Assignment<'_> {
        let mut replicas = Assignment::new(self, |shard| shard.replica_count);
        for (group, shard) in self.shards.iter().enumerate() {
            shard.nodes.iter().for_each(|node| replicas.add(group, *node));
        }
        let mut preference_lists: BTreeMap<PartitionId, Vec<NodeIndex>> = BTreeMap::new();
        for (group, shard) in self.shards_in_scope() {
            while replicas.nodes[group].len() > shard.replica_count
                || self.can_improve_zone_spread(&replicas.nodes[group])
            {
                self.remove_least_useful_replica(&mut replicas, group);
            }
            while replicas.nodes[group].len() < shard.replica_count {
                let candidates = preference_lists.entry(shard.seed).or_insert_with(|| {
                    let nodes = self.ring.preference_list(shard.seed);
                    nodes.filter_map(|node| node_index(self.ring, node)).collect()
                });
                let nodes = &replicas.nodes[group];
                let unused = candidates.iter().copied().filter(|node| !nodes.contains(node));
                let best = unused.min_by_key(|node| {
                    (self.count_in_zone(nodes, *node), replicas.rank_for_adding(group, *node))
                });
                replicas
                    .add(group, best.expect("invariant: there are no more replicas than nodes"));
            }
        }
        let keeps_zone_spread = |nodes: &[NodeIndex], from: NodeIndex, to: NodeIndex| {
            self.zones[from] == self.zones[to]
                || self.count_in_zone(nodes, to) < self.count_in_zone(nodes, from)
        };
        replicas.balance(|group, nodes, from, to| {
            !self.shards[group].nodes.contains(&from) && keeps_zone_spread(nodes, from, to)
        });
        if self.scope == PlanScope::Cluster {
            replicas.balance(|_, nodes, from, to| keeps_zone_spread(nodes, from, to));
        }
        replicas
    }

    /// Runs step 4 of the algorithm.
    fn place_leaders(&self, replicas: &Assignment<'_>) -> Assignment<'_> {
        let mut leaders = Assignment::new(self, |_| 1);
        for (group, shard) in self.shards.iter().enumerate() {
            if let Some(leader) = shard.leader.filter(|node| replicas.nodes[group].contains(node)) {
                leaders.add(group, leader);
            }
        }
        for (group, _) in self.shards_in_scope() {
            let candidates = replicas.nodes[group].iter().copied();
            if leaders.nodes[group].is_empty()
                && let Some(best) =
                    candidates.min_by_key(|node| leaders.rank_for_adding(group, *node))
            {
                leaders.add(group, best);
            }
        }
        leaders.balance(|group, _, _, to| replicas.nodes[group].contains(&to));
        leaders
    }

    /// Removes a replica from the zone that has the most. The preferred leader is kept, so that
    /// lowering N does not change it.
    fn remove_least_useful_replica(&self, replicas: &mut Assignment<'_>, group: GroupIndex) {
        let shard = &self.shards[group];
        let nodes = &replicas.nodes[group];
        let worst = nodes.iter().copied().max_by_key(|node| {
            let is_follower = shard.leader != Some(*node);
            (self.count_in_zone(nodes, *node), is_follower, replicas.gain_from_removing(*node))
        });
        replicas.remove(group, worst.expect("invariant: only existing replicas are removed"));
    }

    /// Returns whether a zone with an unused node has at least two replicas fewer than another.
    fn can_improve_zone_spread(&self, nodes: &[NodeIndex]) -> bool {
        let most = nodes.iter().map(|node| self.count_in_zone(nodes, *node)).max().unwrap_or(0);
        let mut unused = (0..self.zones.len()).filter(|node| !nodes.contains(node));
        most > 1 && unused.any(|node| self.count_in_zone(nodes, node) + 1 < most)
    }

    /// Returns how many of `nodes` are in the zone of `node`.
    fn count_in_zone(&self, nodes: &[NodeIndex], node: NodeIndex) -> usize {
        nodes.iter().filter(|other| self.zones[**other] == self.zones[node]).count()
    }
}

fn node_index(ring: &Ring, node: NodeId) -> Option<NodeIndex> {
    ring.members().binary_search_by_key(&node, |member| member.node).ok()
}

/// Returns the ring partition at the start of a shard's token range, shifted by the keyspace number
/// so that keyspaces do not all prefer the same nodes.
fn seed_partition(ring: &Ring, keyspace: &Keyspace, shard: PartitionId) -> PartitionId {
    let partitions = ring.partition_count();
    let start = u32::from(shard.0) * partitions / keyspace.shards.unwrap_or(1);
    PartitionId(((start + keyspace.id.number()) % partitions) as u16)
}

/// An assignment of either replicas or leaderships to nodes, with the resulting loads.
struct Assignment<'a> {
    planner: &'a Planner<'a>,
    /// The nodes of each group.
    nodes: Vec<Vec<NodeIndex>>,
    /// The groups of each keyspace that are assigned to each node, indexed by node and keyspace.
    groups: Vec<Vec<Vec<GroupIndex>>>,
    /// The number of groups that are assigned to each node.
    counts: Vec<usize>,
    /// The number of assignments that each keyspace needs.
    keyspace_sizes: Vec<usize>,
    /// The load that one group puts on each node, which is inversely proportional to its vnodes.
    unit_loads: Vec<u64>,
}

impl<'a> Assignment<'a> {
    /// Creates an empty assignment, in which each group needs `size` nodes.
    fn new(planner: &'a Planner<'a>, size: impl Fn(&Shard) -> usize) -> Assignment<'a> {
        let members = planner.ring.members();
        let by_keyspace = planner.shards.chunk_by(|one, other| one.keyspace == other.keyspace);
        let keyspace_sizes: Vec<usize> =
            by_keyspace.map(|shards| shards.iter().map(&size).sum()).collect();
        Assignment {
            planner,
            nodes: vec![Vec::new(); planner.shards.len()],
            groups: vec![vec![Vec::new(); keyspace_sizes.len()]; members.len()],
            counts: vec![0; members.len()],
            keyspace_sizes,
            unit_loads: members.iter().map(|node| LOAD_SCALE / u64::from(node.vnodes)).collect(),
        }
    }

    fn add(&mut self, group: GroupIndex, node: NodeIndex) {
        self.nodes[group].push(node);
        self.groups[node][self.planner.shards[group].keyspace].push(group);
        self.counts[node] += 1;
    }

    fn remove(&mut self, group: GroupIndex, node: NodeIndex) {
        self.nodes[group].retain(|other| *other != node);
        self.groups[node][self.planner.shards[group].keyspace].retain(|other| *other != group);
        self.counts[node] -= 1;
    }

    /// Returns how much `count² / vnodes` rises when `node` gets one group more than `count`.
    fn marginal_load(&self, node: NodeIndex, count: usize) -> u64 {
        (2 * count as u64 + 1) * self.unit_loads[node]
    }

    fn cost_of_adding(&self, node: NodeIndex) -> u64 {
        self.marginal_load(node, self.counts[node])
    }

    fn gain_from_removing(&self, node: NodeIndex) -> u64 {
        self.counts[node].checked_sub(1).map_or(0, |count| self.marginal_load(node, count))
    }

    /// Returns whether the node has its proportional share of a keyspace, rounded up.
    fn has_full_share(&self, keyspace: usize, node: NodeIndex) -> bool {
        let ring = self.planner.ring;
        let count = self.groups[node][keyspace].len() as u64;
        let size = self.keyspace_sizes[keyspace] as u64;
        count * u64::from(ring.total_vnode_count()) >= size * u64::from(ring.members()[node].vnodes)
    }

    /// Ranks `node` as a candidate for `group`. Lower is better.
    ///
    /// The node's share of the keyspace is checked before its total load. Otherwise a new keyspace
    /// would be concentrated on the nodes that a dropped keyspace left underloaded.
    fn rank_for_adding(&self, group: GroupIndex, node: NodeIndex) -> (bool, u64, usize) {
        let keyspace = self.planner.shards[group].keyspace;
        let in_keyspace = self.groups[node][keyspace].len();
        (self.has_full_share(keyspace, node), self.cost_of_adding(node), in_keyspace)
    }

    /// Moves groups from nodes with a high load to nodes with a low load, until no move improves
    /// the balance. `can_move` receives a group, its nodes, the source and the destination.
    fn balance(
        &mut self,
        can_move: impl Fn(GroupIndex, &[NodeIndex], NodeIndex, NodeIndex) -> bool,
    ) {
        // Searching a pair of nodes for a movable group is the expensive part, so pairs without one
        // are skipped. Other moves can give such a pair a movable group, which the next pass finds.
        loop {
            let mut exhausted = BTreeSet::new();
            let mut has_moved = false;
            while let Some((from, to)) = self.most_unbalanced_pair(&exhausted) {
                let Some(group) = self.best_group_to_move(from, to, &can_move) else {
                    exhausted.insert((from, to));
                    continue;
                };
                self.remove(group, from);
                self.add(group, to);
                has_moved = true;
            }
            if !has_moved {
                return;
            }
        }
    }

    /// Returns the source with the highest load from which a move would improve the balance, and
    /// the destination with the lowest load. Pairs in `exhausted` are skipped.
    fn most_unbalanced_pair(
        &self,
        exhausted: &BTreeSet<(NodeIndex, NodeIndex)>,
    ) -> Option<(NodeIndex, NodeIndex)> {
        let mut sources: Vec<NodeIndex> = (0..self.counts.len()).collect();
        let mut destinations = sources.clone();
        sources.sort_by_key(|node| Reverse(self.gain_from_removing(*node)));
        destinations.sort_by_key(|node| self.cost_of_adding(*node));
        sources.into_iter().find_map(|from| {
            let gain = self.gain_from_removing(from);
            let improving = destinations.iter().take_while(|to| self.cost_of_adding(**to) < gain);
            improving.map(|to| (from, *to)).find(|pair| !exhausted.contains(pair))
        })
    }

    /// Returns a movable group of the keyspace that is most unbalanced between the two nodes.
    fn best_group_to_move(
        &self,
        from: NodeIndex,
        to: NodeIndex,
        can_move: &impl Fn(GroupIndex, &[NodeIndex], NodeIndex, NodeIndex) -> bool,
    ) -> Option<GroupIndex> {
        let mut best: Option<(i64, GroupIndex)> = None;
        for (keyspace, groups) in self.groups[from].iter().enumerate() {
            let Some(first) = groups.first() else { continue };
            // A single keyspace must not be concentrated to make up for the others.
            let may_receive =
                self.planner.scope == PlanScope::Cluster || !self.has_full_share(keyspace, to);
            let gain = self.marginal_load(from, groups.len() - 1) as i64
                - self.marginal_load(to, self.groups[to][keyspace].len()) as i64;
            if !self.planner.shards[*first].is_in_scope
                || !may_receive
                || best.is_some_and(|(best_gain, _)| best_gain >= gain)
            {
                continue;
            }
            let movable = groups.iter().copied().find(|group| {
                let nodes = &self.nodes[*group];
                !nodes.contains(&to) && can_move(*group, nodes, from, to)
            });
            best = movable.map(|group| (gain, group)).or(best);
        }
        best.map(|(_, group)| group)
    }
}
