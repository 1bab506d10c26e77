//! The rule that spreads the replicas of a partition over regions, and over zones within a region.
//!
//! A partition's list takes nodes from the regions in rounds: a region gets another replica only
//! when every region that still has an unused node has had its turn. The zones of a region take
//! turns in the same way. Every prefix of the list is therefore spread as evenly as possible.

use crate::ring::partition_set::PartitionSet;

/// The region and zone of a node, as indices below the number of nodes. Different regions never
/// share a zone index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FailureDomain {
    pub(super) region: usize,
    pub(super) zone: usize,
}

/// Tracks which nodes may come next in the list of each partition.
pub(super) struct SpreadRule {
    partitions: usize,
    domains: Vec<FailureDomain>,
    /// For each node, the partitions whose list does not contain it yet.
    unlisted: Vec<PartitionSet>,
    /// For each zone, the partitions in which it has had its turn in the current round.
    zone_turns: Vec<PartitionSet>,
    /// For each region, the partitions in which it has had its turn in the current round.
    region_turns: Vec<PartitionSet>,
}

impl SpreadRule {
    /// Returns the rule for empty lists. `domains` has one entry per node.
    pub(super) fn new(partitions: usize, domains: Vec<FailureDomain>) -> SpreadRule {
        let zones = domains.iter().map(|domain| domain.zone + 1).max().unwrap_or(0);
        let regions = domains.iter().map(|domain| domain.region + 1).max().unwrap_or(0);
        SpreadRule {
            partitions,
            unlisted: vec![PartitionSet::full(partitions); domains.len()],
            zone_turns: vec![PartitionSet::empty(partitions); zones],
            region_turns: vec![PartitionSet::empty(partitions); regions],
            domains,
        }
    }

    /// Returns, for each node, the partitions in whose list it may come next.
    pub(super) fn eligible_partitions(&self) -> Vec<PartitionSet> {
        let mut eligible = self.unlisted.clone();
        for (partitions, domain) in eligible.iter_mut().zip(&self.domains) {
            partitions.remove_all(&self.zone_turns[domain.zone]);
            partitions.remove_all(&self.region_turns[domain.region]);
        }
        eligible
    }

    /// Appends one node to the list of each partition. `nodes` is indexed by partition.
    pub(super) fn append(&mut self, nodes: &[usize]) {
        for (partition, node) in nodes.iter().enumerate() {
            let FailureDomain { region, zone } = self.domains[*node];
            self.unlisted[*node].set(partition, false);
            self.zone_turns[zone].set(partition, true);
            self.region_turns[region].set(partition, true);
        }
        self.start_new_rounds();
    }

    /// Starts a new round of zones or regions in each partition whose current round is complete.
    fn start_new_rounds(&mut self) {
        // For each region, the partitions in which it has an unused node, and those in which such
        // a node is in a zone that has not had its turn.
        let mut has_node = vec![PartitionSet::empty(self.partitions); self.region_turns.len()];
        let mut has_waiting_zone = has_node.clone();
        for (unlisted, domain) in self.unlisted.iter().zip(&self.domains) {
            has_node[domain.region].add_all(unlisted);
            let mut waiting = unlisted.clone();
            waiting.remove_all(&self.zone_turns[domain.zone]);
            has_waiting_zone[domain.region].add_all(&waiting);
        }
        for domain in &self.domains {
            self.zone_turns[domain.zone].retain_all(&has_waiting_zone[domain.region]);
        }
        let mut has_waiting_region = PartitionSet::empty(self.partitions);
        for (mut waiting, turns) in has_node.into_iter().zip(&self.region_turns) {
            waiting.remove_all(turns);
            has_waiting_region.add_all(&waiting);
        }
        self.region_turns.iter_mut().for_each(|turns| turns.retain_all(&has_waiting_region));
    }
}
