//! Computes a balanced list of nodes for every partition, starting from the previous lists.
//!
//! Position k in the lists is called *rank* k, and one rank of one partition is a *slot*. The ranks
//! are filled in order. A node's *load* is the number of its slots in the ranks filled so far, so
//! balancing the load after each rank balances every replication factor at once.
//!
//! Filling a rank is a semi-matching problem (Harvey et al., "Semi-matchings for bipartite graphs
//! and load balancing", 2006):
//!
//! 1. Each slot keeps its previous node if the [`SpreadRule`] allows it. Otherwise it goes to a
//!    node that lost an earlier rank of the same partition, or stays vacant.
//! 2. The least loaded node takes a vacant slot, or a slot of the most loaded node that can give it
//!    one. Of those slots, it takes the first one clockwise from the token of its next vnode.
//! 3. If no such slot exists, the node looks for an augmenting path: it takes a slot from a second
//!    node, which takes one from a third, and so on. Paths that copy less data are tried first.
//! 4. If there is no path either, the spread rule keeps the node and all nodes that the search
//!    reached at their loads, and they are not considered again for this rank.
//!
//! A slot changes its node only if that improves the balance, so balanced lists are left unchanged.
//! All arithmetic is on integers, because every node must compute the same result.
//! `balance_tests.rs` has the measurements from which the tie-breaking rules were chosen.
//!
//! A node's share is exact to within one partition, unless zones or regions differ in size.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::ring::partition_set::PartitionSet;
use crate::ring::spread::{FailureDomain, SpreadRule};
use crate::ring::tokens::{Partitioning, vnode_token};
use crate::types::NodeId;

/// The number of fractional bits of a fair share.
const SHARE_FRACTION_BITS: u32 = 16;

/// The weight of a node's surplus in the whole list, relative to its surplus in earlier ranks. See
/// [`RankBalancer::surplus_of`].
const FINAL_SURPLUS_WEIGHT: i64 = 4;

/// A node that can be assigned slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) token_seed: NodeId,
    pub(super) vnodes: u32,
    pub(super) domain: FailureDomain,
    /// An index that identifies the names of the node's region and zone. In contrast to
    /// [`FailureDomain::zone`], the nodes of a region that have no zone share one index.
    pub(super) location: usize,
}

/// The previous holder of a slot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PreviousHolder {
    /// Its index among the candidates, unless it has left.
    pub(super) node: Option<usize>,
    /// Its [`Candidate::location`], unless no candidate has that location.
    pub(super) location: Option<usize>,
}

/// Returns `depth` ranks, each with an index into `candidates` for every partition.
///
/// `previous` may have any number of ranks. `depth` must not exceed the number of candidates.
pub(super) fn balance_ranks(
    partitioning: Partitioning,
    candidates: &[Candidate],
    previous: &[Vec<PreviousHolder>],
    depth: usize,
) -> Vec<Vec<usize>> {
    let partitions = partitioning.partition_count() as usize;
    let previous = &previous[..depth.min(previous.len())];
    let domains = candidates.iter().map(|candidate| candidate.domain).collect();
    let mut spread = SpreadRule::new(partitions, domains);
    let mut nodes: Vec<NodeLoad> =
        candidates.iter().map(|candidate| NodeLoad::new(*candidate, partitions)).collect();
    for (partition, holder) in previous.iter().flat_map(|rank| rank.iter().enumerate()) {
        if let Some(node) = holder.node {
            nodes[node].listed.set(partition, true);
            nodes[node].later_slots += 1;
        }
    }
    let mut ranks = Vec::new();
    for rank in 0..depth {
        let mut balancer = RankBalancer::new(partitioning, rank, depth, &mut nodes, &spread);
        balancer.keep_previous_holders(previous);
        let holders = balancer.balance();
        spread.append(&holders);
        ranks.push(holders);
        nodes.iter_mut().for_each(|node| node.earlier_loads += node.load);
    }
    ranks
}

/// The state of a node that carries over from one rank to the next.
struct NodeLoad {
    candidate: Candidate,
    /// The number of slots in the current and earlier ranks.
    load: u64,
    /// The sum of the loads after each earlier rank.
    earlier_loads: u64,
    /// The number of slots that the node previously had in later ranks.
    later_slots: u64,
    /// The partitions in which the node previously had any rank.
    listed: PartitionSet,
    /// The partitions in which the node previously had the current or an earlier rank.
    stored: PartitionSet,
}

impl NodeLoad {
    fn new(candidate: Candidate, partitions: usize) -> NodeLoad {
        NodeLoad {
            candidate,
            load: 0,
            earlier_loads: 0,
            later_slots: 0,
            listed: PartitionSet::empty(partitions),
            stored: PartitionSet::empty(partitions),
        }
    }

    fn copy_need(&self, partition: usize) -> CopyNeed {
        match (self.stored.contains(partition), self.listed.contains(partition)) {
            (true, _) => CopyNeed::Nothing,
            (false, true) => CopyNeed::SmallFactors,
            (false, false) => CopyNeed::Everything,
        }
    }

    /// Removes from `partitions` those for which the node has a different need than `need`.
    fn retain_with_need(&self, partitions: &mut PartitionSet, need: CopyNeed) {
        match need {
            CopyNeed::Nothing => partitions.retain_all(&self.stored),
            CopyNeed::SmallFactors => {
                partitions.retain_all(&self.listed);
                partitions.remove_all(&self.stored);
            }
            CopyNeed::Everything => partitions.remove_all(&self.listed),
        }
    }
}

/// The data that a node must copy if it holds a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CopyNeed {
    /// The node had this or an earlier rank of the partition.
    Nothing,
    /// The node had a later rank, so it lacks only the keyspaces with a small replication factor.
    SmallFactors,
    /// The node was not in the partition's list, or the slot is vacant.
    Everything,
}

impl CopyNeed {
    const ALL: [CopyNeed; 3] = [CopyNeed::Nothing, CopyNeed::SmallFactors, CopyNeed::Everything];

    /// Returns the relative amount of data.
    fn weight(self) -> i32 {
        match self {
            CopyNeed::Nothing => 0,
            CopyNeed::SmallFactors => 1,
            CopyNeed::Everything => 3,
        }
    }
}

/// How much one slot adds to the imbalance. A slot moves only to a node for which it costs less.
///
/// The variants keep each node within one slot of its fair share. If zones make that impossible,
/// their values, which are loads per vnode, keep the loads proportional to the vnodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SlotCost {
    /// The node has no slot to give.
    NoSlot,
    /// With this slot, the node has at most its fair share.
    WithinShare(u64),
    /// This slot rounds the node's fair share up.
    RoundsUp,
    /// The node has its fair share without this slot.
    AboveShare(u64),
    /// Leaving the slot vacant, which is worse than giving it to any node.
    Vacant,
}

/// A node, or the vacant slots, within one rank.
struct Holder {
    slots: PartitionSet,
    /// The cost of the slot that the holder would give up.
    giving: SlotCost,
    /// The cost of another slot, or `None` if the holder cannot take any.
    taking: Option<SlotCost>,
    /// Breaks ties between equal costs. See [`RankBalancer::surplus_of`].
    surplus: i64,
}

/// A node that the search for an augmenting path has reached.
struct Visit {
    node: usize,
    /// The partition whose slot the node would give up, and the index of the visit that would take
    /// it. `None` for the node at which the search started.
    gives: Option<(usize, usize)>,
}

/// A way to continue an augmenting path: the node of a visit takes a slot for which it has the need
/// `taker`, from a node that has the need `giver`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PathStep {
    /// The weight of the copies that the path adds, including this step.
    copies: i32,
    visit: usize,
    taker: CopyNeed,
    giver: CopyNeed,
}

/// Assigns the slots of one rank.
struct RankBalancer<'a> {
    partitioning: Partitioning,
    rank: usize,
    depth: usize,
    nodes: &'a mut [NodeLoad],
    total_vnodes: u64,
    /// For each node, the partitions whose slot it may hold.
    eligible: Vec<PartitionSet>,
    /// One entry per node, and a last one for the vacant slots.
    holders: Vec<Holder>,
    /// For each partition, an index into `holders`.
    holder_of: Vec<usize>,
    /// For each [`CopyNeed`], the partitions whose holder has that need.
    by_need: [PartitionSet; 3],
    /// For each location, the partitions whose slot was previously held there. Keeping a slot in
    /// its location leaves the spread of the later ranks intact.
    by_previous_location: Vec<PartitionSet>,
    /// The partitions whose slot may still change its holder.
    open: PartitionSet,
}

impl<'a> RankBalancer<'a> {
    /// Returns a balancer in which all slots are vacant.
    fn new(
        partitioning: Partitioning,
        rank: usize,
        depth: usize,
        nodes: &'a mut [NodeLoad],
        spread: &SpreadRule,
    ) -> RankBalancer<'a> {
        let partitions = partitioning.partition_count() as usize;
        let all = PartitionSet::full(partitions);
        let none = PartitionSet::empty(partitions);
        let holder = |slots, giving| Holder { slots, giving, taking: None, surplus: 0 };
        let mut holders: Vec<Holder> =
            nodes.iter().map(|_| holder(none.clone(), SlotCost::NoSlot)).collect();
        holders.push(holder(all.clone(), SlotCost::Vacant));
        let locations = nodes.iter().map(|node| node.candidate.location + 1).max().unwrap_or(0);
        RankBalancer {
            partitioning,
            rank,
            depth,
            total_vnodes: nodes.iter().map(|node| u64::from(node.candidate.vnodes)).sum(),
            eligible: spread.eligible_partitions(),
            holders,
            holder_of: vec![nodes.len(); partitions],
            by_need: [none.clone(), none.clone(), all.clone()],
            by_previous_location: vec![none; locations],
            open: all,
            nodes,
        }
    }

    /// Runs step 1.
    fn keep_previous_holders(&mut self, previous: &[Vec<PreviousHolder>]) {
        for (partition, holder) in previous.get(self.rank).into_iter().flatten().enumerate() {
            if let Some(node) = holder.node {
                self.nodes[node].stored.set(partition, true);
                self.nodes[node].later_slots -= 1;
            }
            if let Some(location) = holder.location {
                self.by_previous_location[location].set(partition, true);
            }
        }
        let ranks = &previous[..previous.len().min(self.rank + 1)];
        for partition in 0..self.holder_of.len() {
            let mut nodes = ranks.iter().rev().filter_map(|rank| rank[partition].node);
            if let Some(node) = nodes.find(|node| self.eligible[*node].contains(partition)) {
                self.assign(partition, node);
            }
        }
        (0..self.nodes.len()).for_each(|node| self.update_costs(node));
    }

    /// Runs steps 2 to 4, and returns the node of each partition.
    fn balance(mut self) -> Vec<usize> {
        while let Some((taker, cost)) = self.next_taker() {
            if !self.take_directly(taker, cost) {
                self.take_along_path(taker, cost);
            }
        }
        assert!(
            !self.holder_of.contains(&self.nodes.len()),
            "invariant: every slot has an eligible node, because there are no more ranks than nodes"
        );
        self.holder_of
    }

    /// Returns the node for which another slot costs least, and that cost. Returns `None` if no
    /// open slot costs more than that.
    fn next_taker(&self) -> Option<(usize, SlotCost)> {
        let vacant = &self.holders[self.nodes.len()].slots;
        let has_vacancy: Vec<bool> =
            self.by_previous_location.iter().map(|slots| slots.intersects(vacant)).collect();
        let takers = self.holders.iter().zip(self.nodes.iter()).enumerate();
        let orders = takers.filter_map(|(index, (holder, node))| {
            Some((holder.taking?, !has_vacancy[node.candidate.location], holder.surplus, index))
        });
        let (cost, .., taker) = orders.min()?;
        let can_give =
            |holder: &Holder| holder.giving > cost && holder.slots.intersects(&self.open);
        self.holders.iter().rev().any(can_give).then_some((taker, cost))
    }

    /// Runs step 2, and returns whether `taker` got a slot. Does nothing if the taker was in the
    /// list of a partition that it could take, because the search for a path then copies less.
    fn take_directly(&mut self, taker: usize, cost: SlotCost) -> bool {
        let mut partitions = self.eligible[taker].clone();
        partitions.retain_all(&self.open);
        partitions.remove_all(&self.holders[taker].slots);
        !partitions.intersects(&self.nodes[taker].listed)
            && self.take_one_of(&partitions, taker, cost)
    }

    /// Moves one of the slots in `partitions` to `taker`, if it costs its holder more than `cost`.
    /// Returns whether there was such a slot.
    fn take_one_of(&mut self, partitions: &PartitionSet, taker: usize, cost: SlotCost) -> bool {
        let NodeLoad { candidate, load, .. } = self.nodes[taker];
        let Some(giver) = self.best_giver(partitions, cost, candidate.location) else {
            return false;
        };
        let mut offered = partitions.clone();
        offered.retain_all(&self.holders[giver].slots);
        let same_location = &self.by_previous_location[candidate.location];
        if offered.intersects(same_location) {
            offered.retain_all(same_location);
        }
        let token = vnode_token(candidate.token_seed, (load % u64::from(candidate.vnodes)) as u32);
        let start = usize::from(self.partitioning.partition_for_token(token).0);
        let partition = offered.first_from(start).expect("invariant: the giver offers a slot");
        self.transfer(partition, taker);
        true
    }

    /// Returns the holder that should give one of the slots in `partitions` to a node in
    /// `location`, among the holders for which a slot costs more than `cost`.
    fn best_giver(
        &self,
        partitions: &PartitionSet,
        cost: SlotCost,
        location: usize,
    ) -> Option<usize> {
        let vacant = self.nodes.len();
        if self.holders[vacant].slots.intersects(partitions) {
            return Some(vacant);
        }
        let mut best = None;
        for (index, (holder, node)) in self.holders.iter().zip(self.nodes.iter()).enumerate() {
            let is_same_location = node.candidate.location == location;
            let order = Some((holder.giving, is_same_location, holder.surplus, index));
            if holder.giving > cost && order > best && holder.slots.intersects(partitions) {
                best = order;
            }
        }
        best.map(|(.., index)| index)
    }

    /// Runs steps 3 and 4 for `taker`, for which another slot costs `cost`.
    fn take_along_path(&mut self, taker: usize, cost: SlotCost) {
        let mut unreached = self.open.clone();
        unreached.remove_all(&self.holders[taker].slots);
        let mut visits = vec![Visit { node: taker, gives: None }];
        let mut queue: BinaryHeap<_> = path_steps(0, 0).collect();
        while let Some(Reverse(step)) = queue.pop() {
            let node = visits[step.visit].node;
            let mut partitions = unreached.clone();
            partitions.retain_all(&self.eligible[node]);
            partitions.retain_all(&self.by_need[step.giver as usize]);
            self.nodes[node].retain_with_need(&mut partitions, step.taker);
            if partitions.first_from(0).is_some() && self.take_one_of(&partitions, node, cost) {
                // Each node on the path passes a slot on, so only the two ends change their load.
                let mut visit = &visits[step.visit];
                while let Some((partition, next)) = visit.gives {
                    visit = &visits[next];
                    self.transfer(partition, visit.node);
                }
                return;
            }
            while let Some(partition) = partitions.first_from(0) {
                let holder = self.holder_of[partition];
                partitions.remove_all(&self.holders[holder].slots);
                unreached.remove_all(&self.holders[holder].slots);
                queue.extend(path_steps(visits.len(), step.copies));
                visits.push(Visit { node: holder, gives: Some((partition, step.visit)) });
            }
        }
        // The reached nodes hold every open slot that they are eligible for, and none of these
        // slots costs more than it would for any remaining taker.
        self.open = unreached;
        visits.iter().for_each(|visit| self.holders[visit.node].taking = None);
    }

    /// Moves a slot to `node`, and updates the costs of both holders.
    fn transfer(&mut self, partition: usize, node: usize) {
        let giver = self.holder_of[partition];
        self.assign(partition, node);
        self.update_costs(node);
        if giver < self.nodes.len() {
            self.update_costs(giver);
        }
    }

    fn assign(&mut self, partition: usize, node: usize) {
        let giver = std::mem::replace(&mut self.holder_of[partition], node);
        self.holders[giver].slots.set(partition, false);
        if let Some(giver) = self.nodes.get_mut(giver) {
            giver.load -= 1;
        }
        self.holders[node].slots.set(partition, true);
        self.nodes[node].load += 1;
        let need = self.nodes[node].copy_need(partition) as usize;
        for (index, partitions) in self.by_need.iter_mut().enumerate() {
            partitions.set(partition, index == need);
        }
    }

    fn update_costs(&mut self, index: usize) {
        let node = &self.nodes[index];
        let giving = self.slot_cost(node, node.load);
        let taking = self.slot_cost(node, node.load + 1);
        let surplus = self.surplus_of(node);
        let holder = &mut self.holders[index];
        holder.giving = giving;
        holder.taking = Some(taking);
        holder.surplus = surplus;
    }

    /// Returns the cost of the slot that raises the node's load to `load`.
    fn slot_cost(&self, node: &NodeLoad, load: u64) -> SlotCost {
        if load == 0 {
            return SlotCost::NoSlot;
        }
        let vnodes = u64::from(node.candidate.vnodes);
        // The fair share times the total number of vnodes, so that the comparisons are exact.
        let share = (self.holder_of.len() * (self.rank + 1)) as u64 * vnodes;
        // Measuring the load at the middle of the slot favors neither large nor small nodes (the
        // Sainte-Laguë method).
        let per_vnode = ((2 * load - 1) << 32) / vnodes;
        if load * self.total_vnodes <= share {
            SlotCost::WithinShare(per_vnode)
        } else if (load - 1) * self.total_vnodes < share {
            SlotCost::RoundsUp
        } else {
            SlotCost::AboveShare(per_vnode)
        }
    }

    /// Returns how willing a node is to give up a slot, compared with nodes of the same cost.
    ///
    /// A lost slot also lowers the node's load at every later rank, so the giver should be above
    /// its fair share of the whole list. Otherwise it would have to copy another partition. The
    /// giver should also be below its share in the earlier ranks. This keeps the rounded-up shares
    /// of all ranks on the same nodes, which can then give up a first rank in a later change.
    fn surplus_of(&self, node: &NodeLoad) -> i64 {
        let surplus = |slots: u64, ranks: usize| {
            let share = (ranks * self.holder_of.len()) as u64 * u64::from(node.candidate.vnodes);
            let share = (share << SHARE_FRACTION_BITS) / self.total_vnodes;
            (slots << SHARE_FRACTION_BITS) as i64 - share as i64
        };
        let earlier = surplus(node.earlier_loads, self.rank * (self.rank + 1) / 2);
        FINAL_SURPLUS_WEIGHT * surplus(node.load + node.later_slots, self.depth) - earlier
    }
}

/// Returns the steps that continue a path from `visit`, in the form that a min-heap needs. `copies`
/// is the weight of the copies that the path has added so far.
fn path_steps(visit: usize, copies: i32) -> impl Iterator<Item = Reverse<PathStep>> {
    CopyNeed::ALL.into_iter().flat_map(move |taker| {
        CopyNeed::ALL.map(|giver| {
            let copies = copies + taker.weight() - giver.weight();
            Reverse(PathStep { copies, visit, taker, giver })
        })
    })
}
