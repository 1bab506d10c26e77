//! An assignment of either replicas or leaderships to nodes, and the moves that balance it.
//!
//! The load of a node is its number of replicas (or leaders) in all keyspaces, divided by its
//! vnodes. Each move lowers the sum of `count² / vnodes` over all nodes, so balancing terminates,
//! and the counts end up proportional to the vnodes (the Sainte-Laguë method). Each keyspace is also
//! spread on its own, because one keyspace may receive most of the traffic.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use crate::cluster::system::planner::input::{GroupIndex, PlanInput, PlanScope};
use crate::cluster::system::planner::spread::{NodeIndex, RegionIndex, SpreadRule};

/// The fixed-point representation of 1 in a load.
const LOAD_SCALE: u64 = 1 << 40;

/// The number of nodes that each group of a keyspace needs.
pub(super) enum Demand {
    /// This many nodes in any regions.
    Anywhere(usize),
    /// A number of nodes in each region, indexed by [`RegionIndex`].
    PerRegion(Vec<usize>),
}

/// One step of a chain of moves: `group` leaves the node `from`.
#[derive(Clone, Copy)]
struct ChainLink {
    group: GroupIndex,
    from: NodeIndex,
}

/// The nodes that are assigned to each group, with the resulting loads.
pub(super) struct Assignment<'a> {
    input: &'a PlanInput<'a>,
    /// The nodes of each group.
    pub(super) nodes: Vec<Vec<NodeIndex>>,
    /// The groups of each keyspace that are assigned to each node, indexed by node and keyspace.
    groups: Vec<Vec<Vec<GroupIndex>>>,
    /// The number of groups that are assigned to each node.
    counts: Vec<usize>,
    /// The demand of each keyspace's groups.
    demands: Vec<Demand>,
    /// The number of groups in each keyspace.
    shard_counts: Vec<usize>,
    /// The load that one group puts on each node, which is inversely proportional to its vnodes.
    unit_loads: Vec<u64>,
    total_vnodes: u64,
}

impl<'a> Assignment<'a> {
    /// Creates an empty assignment. `demand` is called for each keyspace.
    pub(super) fn new(
        input: &'a PlanInput<'a>,
        demand: impl Fn(&SpreadRule<'_>) -> Demand,
    ) -> Assignment<'a> {
        let nodes = &input.cluster.nodes;
        let by_keyspace = input.shards.chunk_by(|one, other| one.keyspace == other.keyspace);
        Assignment {
            input,
            nodes: vec![Vec::new(); input.shards.len()],
            groups: vec![vec![Vec::new(); input.rules.len()]; nodes.len()],
            counts: vec![0; nodes.len()],
            demands: input.rules.iter().map(demand).collect(),
            shard_counts: by_keyspace.map(<[_]>::len).collect(),
            unit_loads: nodes.iter().map(|node| LOAD_SCALE / u64::from(node.vnodes)).collect(),
            total_vnodes: nodes.iter().map(|node| u64::from(node.vnodes)).sum(),
        }
    }

    pub(super) fn add(&mut self, group: GroupIndex, node: NodeIndex) {
        self.nodes[group].push(node);
        self.groups[node][self.input.shards[group].keyspace].push(group);
        self.counts[node] += 1;
    }

    pub(super) fn remove(&mut self, group: GroupIndex, node: NodeIndex) {
        self.nodes[group].retain(|other| *other != node);
        self.groups[node][self.input.shards[group].keyspace].retain(|other| *other != group);
        self.counts[node] -= 1;
    }

    /// Returns how much `count² / vnodes` rises when `node` gets one group more than `count`.
    fn marginal_load(&self, node: NodeIndex, count: usize) -> u64 {
        (2 * count as u64 + 1) * self.unit_loads[node]
    }

    fn cost_of_adding(&self, node: NodeIndex) -> u64 {
        self.marginal_load(node, self.counts[node])
    }

    pub(super) fn gain_from_removing(&self, node: NodeIndex) -> u64 {
        self.counts[node].checked_sub(1).map_or(0, |count| self.marginal_load(node, count))
    }

    /// Returns whether the node has its proportional share of a keyspace, rounded up.
    fn has_full_share(&self, keyspace: usize, node: NodeIndex) -> bool {
        let cluster = self.input.cluster;
        let region: RegionIndex = cluster.nodes[node].region;
        let (per_group, competing_vnodes) = match &self.demands[keyspace] {
            Demand::Anywhere(count) => (*count, self.total_vnodes),
            Demand::PerRegion(counts) => (counts[region], cluster.regions[region].vnodes),
        };
        let total = (per_group * self.shard_counts[keyspace]) as u64;
        let count = self.groups[node][keyspace].len() as u64;
        count * competing_vnodes >= total * u64::from(cluster.nodes[node].vnodes)
    }

    /// Returns whether the node may receive a group in order to improve the balance. A single
    /// keyspace must not be concentrated to make up for the others.
    fn may_receive(&self, keyspace: usize, node: NodeIndex) -> bool {
        self.input.scope == PlanScope::Cluster || !self.has_full_share(keyspace, node)
    }

    /// Ranks `node` as a candidate for `group`. Lower is better.
    ///
    /// The node's share of the keyspace is checked before its total load. Otherwise a new keyspace
    /// would be concentrated on the nodes that a dropped keyspace left underloaded.
    pub(super) fn rank_for_adding(&self, group: GroupIndex, node: NodeIndex) -> (bool, u64, usize) {
        let keyspace = self.input.shards[group].keyspace;
        let in_keyspace = self.groups[node][keyspace].len();
        (self.has_full_share(keyspace, node), self.cost_of_adding(node), in_keyspace)
    }

    /// Moves groups from nodes with a high load to nodes with a low load, until no move improves
    /// the balance. `can_move` receives a group, its nodes, the source and the destination.
    pub(super) fn balance(
        &mut self,
        can_move: impl Fn(GroupIndex, &[NodeIndex], NodeIndex, NodeIndex) -> bool,
    ) {
        while self.run_balancing_pass(&can_move) {}
    }

    /// Repeatedly moves a group from the node with the highest load to the node with the lowest
    /// load that can take one. Returns whether anything moved.
    ///
    /// Searching a pair of nodes for a movable group is the expensive part, so a pair without one is
    /// skipped for the rest of the pass. Other moves can give it a movable group, which the next
    /// pass finds.
    fn run_balancing_pass(
        &mut self,
        can_move: &impl Fn(GroupIndex, &[NodeIndex], NodeIndex, NodeIndex) -> bool,
    ) -> bool {
        let all = 0..self.counts.len();
        let mut sources: BTreeSet<_> = all.clone().map(|node| self.source_key(node)).collect();
        let mut destinations: BTreeSet<_> = all.map(|node| self.destination_key(node)).collect();
        let mut exhausted: Vec<Vec<bool>> = vec![Vec::new(); self.counts.len()];
        let mut has_moved = false;
        while let Some((Reverse(gain), from)) = sources.pop_first() {
            let region_of = |node: NodeIndex| self.input.cluster.nodes[node].region;
            let may_leave_region = self.has_group_without_region(from);
            let improving = destinations.iter().take_while(|(cost, _)| *cost < gain);
            let mut eligible =
                improving.filter(|(_, to)| may_leave_region || region_of(*to) == region_of(from));
            let found = eligible.find_map(|&(_, to)| {
                let exhausted = &mut exhausted[from];
                exhausted.resize(self.counts.len(), false);
                if exhausted[to] {
                    return None;
                }
                let group = self.best_group_to_move(from, to, can_move);
                exhausted[to] = group.is_none();
                Some((group?, to))
            });
            let Some((group, to)) = found else { continue };
            for node in [from, to] {
                sources.remove(&self.source_key(node));
                destinations.remove(&self.destination_key(node));
            }
            self.remove(group, from);
            self.add(group, to);
            for node in [from, to] {
                sources.insert(self.source_key(node));
                destinations.insert(self.destination_key(node));
            }
            has_moved = true;
        }
        has_moved
    }

    /// Returns whether the node has a group that may move to another region. Regions can differ
    /// permanently in load, and this saves searching every pair of their nodes.
    fn has_group_without_region(&self, node: NodeIndex) -> bool {
        let mut keyspaces = self.groups[node].iter().zip(&self.demands);
        keyspaces
            .any(|(groups, demand)| !groups.is_empty() && matches!(demand, Demand::Anywhere(_)))
    }

    /// Returns a key that sorts the node with the highest load first.
    fn source_key(&self, node: NodeIndex) -> (Reverse<u64>, NodeIndex) {
        (Reverse(self.gain_from_removing(node)), node)
    }

    /// Returns a key that sorts the node with the lowest load first.
    fn destination_key(&self, node: NodeIndex) -> (u64, NodeIndex) {
        (self.cost_of_adding(node), node)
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
            let gain = self.marginal_load(from, groups.len() - 1) as i64
                - self.marginal_load(to, self.groups[to][keyspace].len()) as i64;
            if !self.input.shards[*first].is_in_scope
                || !self.may_receive(keyspace, to)
                || best.is_some_and(|(best_gain, _)| best_gain >= gain)
            {
                continue;
            }
            // Try the groups that `from` leads last, because moving them disrupts their clients.
            let is_led = |group: &GroupIndex| self.input.shards[*group].leader == Some(from);
            let followed = groups.iter().copied().filter(|group| !is_led(group));
            let movable = followed.chain(groups.iter().copied().filter(is_led)).find(|group| {
                let nodes = &self.nodes[*group];
                !nodes.contains(&to) && can_move(*group, nodes, from, to)
            });
            best = movable.map(|group| (gain, group)).or(best);
        }
        best.map(|(_, group)| group)
    }

    /// Balances an assignment of one node per group with chains of moves, in which every node but
    /// the first and the last gains one group and loses another. `candidates` lists the nodes to
    /// which each group may be assigned.
    ///
    /// In a large cluster, the nodes with the most and the fewest leaders rarely share a shard, so
    /// no single move connects them. When no chain improves the balance, it is the best possible
    /// (Harvey et al., "Semi-matchings for bipartite graphs and load balancing", 2006).
    pub(super) fn balance_with_chains(&mut self, candidates: &[Vec<NodeIndex>]) {
        while self.apply_one_chain(candidates) {}
    }

    /// Applies a chain that improves the balance, and returns whether there was one.
    fn apply_one_chain(&mut self, candidates: &[Vec<NodeIndex>]) -> bool {
        let all = 0..self.counts.len();
        let min_cost = all.clone().map(|node| self.cost_of_adding(node)).min().unwrap_or(0);
        let mut sources: Vec<NodeIndex> =
            all.filter(|node| self.gain_from_removing(*node) > min_cost).collect();
        sources.sort_by_key(|node| self.source_key(*node));
        // The searches share their visited nodes. A node that led to no destination for one source
        // leads to none for a source with a lower load.
        let mut visited = vec![false; self.counts.len()];
        let mut links = vec![None; self.counts.len()];
        let found = sources
            .into_iter()
            .find_map(|source| self.find_chain(source, candidates, &mut visited, &mut links));
        let Some(mut to) = found else { return false };
        while let Some(ChainLink { group, from }) = links[to] {
            self.remove(group, from);
            self.add(group, to);
            to = from;
        }
        true
    }

    /// Searches breadth-first for a chain from `source`, and returns its last node. `links` records
    /// the move by which each node was reached.
    fn find_chain(
        &self,
        source: NodeIndex,
        candidates: &[Vec<NodeIndex>],
        visited: &mut [bool],
        links: &mut [Option<ChainLink>],
    ) -> Option<NodeIndex> {
        if std::mem::replace(&mut visited[source], true) {
            return None;
        }
        let gain = self.gain_from_removing(source);
        let mut queue = VecDeque::from([source]);
        while let Some(from) = queue.pop_front() {
            for &group in self.groups[from].iter().flatten() {
                let shard = &self.input.shards[group];
                for &to in candidates[group].iter().filter(|_| shard.is_in_scope) {
                    if std::mem::replace(&mut visited[to], true) {
                        continue;
                    }
                    links[to] = Some(ChainLink { group, from });
                    if self.cost_of_adding(to) < gain && self.may_receive(shard.keyspace, to) {
                        return Some(to);
                    }
                    queue.push_back(to);
                }
            }
        }
        None
    }
}
