//! The rules that spread the replicas of one shard over regions and zones.
//!
//! All rules are expressed as the [`Crowding`] of a replica, given the shard's other replicas. A
//! placement satisfies the rules if no replica could lower its crowding by moving to another node.

use std::collections::BTreeMap;

use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::state::{RingState, SystemState};
use crate::types::NodeId;

/// An index into [`PlannedCluster::nodes`].
pub(super) type NodeIndex = usize;

/// An index into [`PlannedCluster::regions`].
pub(super) type RegionIndex = usize;

/// A node on the ring.
pub(super) struct PlannedNode {
    pub(super) id: NodeId,
    pub(super) vnodes: u32,
    pub(super) region: RegionIndex,
    /// The node's zone, identified by the index of the zone's first node.
    zone: NodeIndex,
}

/// A region that has nodes on the ring. The nodes without a region form the region `""`.
pub(super) struct PlannedRegion<'a> {
    name: &'a str,
    node_count: usize,
    pub(super) vnodes: u64,
}

/// The nodes on the ring and their failure domains.
pub(super) struct PlannedCluster<'a> {
    /// The nodes, sorted by ID.
    pub(super) nodes: Vec<PlannedNode>,
    pub(super) regions: Vec<PlannedRegion<'a>>,
}

impl<'a> PlannedCluster<'a> {
    pub(super) fn new(state: &'a SystemState) -> PlannedCluster<'a> {
        let mut cluster = PlannedCluster { nodes: Vec::new(), regions: Vec::new() };
        let mut zones: BTreeMap<(RegionIndex, &str), NodeIndex> = BTreeMap::new();
        for (id, entry) in state.members() {
            if entry.ring_state != RingState::Active {
                continue;
            }
            let member = &entry.member;
            let region = cluster.region_index(&member.region).unwrap_or(cluster.regions.len());
            if region == cluster.regions.len() {
                let name = &member.region;
                cluster.regions.push(PlannedRegion { name, node_count: 0, vnodes: 0 });
            }
            cluster.regions[region].node_count += 1;
            cluster.regions[region].vnodes += u64::from(member.vnodes);
            // A node without a zone counts as its own zone, as it does on the ring.
            let index = cluster.nodes.len();
            let zone = match member.zone.as_str() {
                "" => index,
                name => *zones.entry((region, name)).or_insert(index),
            };
            cluster.nodes.push(PlannedNode { id: *id, vnodes: member.vnodes, region, zone });
        }
        cluster
    }

    pub(super) fn node_index(&self, id: NodeId) -> Option<NodeIndex> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok()
    }

    fn region_index(&self, name: &str) -> Option<RegionIndex> {
        self.regions.iter().position(|region| region.name == name)
    }
}

/// How badly a node suits a replica, given the shard's other replicas. Lower is better, and regions
/// take precedence over zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// See [`SpreadRule::region_crowding`].
    region: usize,
    /// The number of other replicas in the node's zone.
    zone: usize,
}

/// Where the replicas and the leaders of one keyspace belong.
pub(super) struct SpreadRule<'a> {
    cluster: &'a PlannedCluster<'a>,
    /// The number of replicas of each shard. It is less than N if there are too few nodes.
    pub(super) replica_count: usize,
    /// The number of replicas in each region. `None` spreads them evenly over all regions.
    pub(super) quotas: Option<Vec<usize>>,
    /// The preferred leader region, if it has nodes on the ring.
    pub(super) leader_region: Option<RegionIndex>,
}

impl<'a> SpreadRule<'a> {
    pub(super) fn new(cluster: &'a PlannedCluster<'a>, keyspace: &Keyspace) -> SpreadRule<'a> {
        let settings = &keyspace.regions;
        let quota = |region: &PlannedRegion<'_>| {
            region.node_count.min(settings.replicas.get(region.name).unwrap_or(0) as usize)
        };
        let quotas: Vec<usize> = cluster.regions.iter().map(quota).collect();
        // All quotas are zero only if the keyspace names no regions. The system group rejects any
        // change that would leave none of the named regions with a node.
        let quotas = Some(quotas).filter(|quotas| quotas.iter().any(|quota| *quota > 0));
        let replica_count = match &quotas {
            Some(quotas) => quotas.iter().sum(),
            None => cluster.nodes.len().min(keyspace.replication.factor as usize),
        };
        let leader_region = settings.leader_region.as_ref();
        let leader_region = leader_region.and_then(|name| cluster.region_index(name));
        SpreadRule { cluster, replica_count, quotas, leader_region }
    }

    /// Returns whether the node may be a preferred leader.
    pub(super) fn may_lead(&self, node: NodeIndex) -> bool {
        self.leader_region.is_none_or(|region| self.cluster.nodes[node].region == region)
    }

    /// Returns the crowding of a replica on `node`. The shard's other replicas are on `nodes`,
    /// except for the one on `excluded`.
    pub(super) fn crowding(
        &self,
        nodes: &[NodeIndex],
        excluded: Option<NodeIndex>,
        node: NodeIndex,
    ) -> Crowding {
        let all = &self.cluster.nodes;
        let others = nodes.iter().filter(|other| Some(**other) != excluded);
        let in_region = others.clone().filter(|other| all[**other].region == all[node].region);
        Crowding {
            region: self.region_crowding(all[node].region, in_region.count()),
            zone: others.filter(|other| all[**other].zone == all[node].zone).count(),
        }
    }

    /// Returns the cost of one more replica in a region that has `count` of them.
    ///
    /// With quotas, only replicas beyond the quota have a cost. Without them, the region with the
    /// fewest replicas is the cheapest, and the leader region wins a tie. It therefore gets the
    /// first replica, and the first of those that cannot be divided evenly.
    fn region_crowding(&self, region: RegionIndex, count: usize) -> usize {
        match &self.quotas {
            Some(quotas) => usize::from(count >= quotas[region]),
            None => 2 * count + usize::from(self.leader_region != Some(region)),
        }
    }

    /// Returns whether moving the replica on `from` to `to` leaves the spread at least as good.
    pub(super) fn allows_move(&self, nodes: &[NodeIndex], from: NodeIndex, to: NodeIndex) -> bool {
        self.crowding(nodes, Some(from), to) <= self.crowding(nodes, Some(from), from)
    }

    /// Returns whether moving the replica on `node` to an unused node would improve the spread.
    pub(super) fn is_misplaced(&self, nodes: &[NodeIndex], node: NodeIndex) -> bool {
        let current = self.crowding(nodes, Some(node), node);
        let all = &self.cluster.nodes;
        if current.zone > 0 {
            let mut unused = (0..all.len()).filter(|other| !nodes.contains(other));
            return unused.any(|other| self.crowding(nodes, Some(node), other) < current);
        }
        // The replica is alone in its zone, which is the common case. Only another region can be
        // better, so there is no need to examine every node.
        self.cluster.regions.iter().enumerate().any(|(index, region)| {
            let count = nodes.iter().filter(|other| all[**other].region == index).count();
            index != all[node].region
                && count < region.node_count
                && self.region_crowding(index, count) < current.region
        })
    }
}
