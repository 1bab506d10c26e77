//! The layout: the members of the ring, and an ordered list of them for every partition.
//!
//! A layout has one *table* of lists for the whole cluster, which serves the keyspaces with a plain
//! replication factor, and one for each region that a keyspace names. A table is only as deep as
//! the largest replication factor that uses it. It is extended when a keyspace needs more replicas,
//! which leaves its existing ranks unchanged.

mod encoding;
mod freezing;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ring::balance::{Candidate, PreviousHolder, balance_ranks};
use crate::ring::factor::ReplicationFactor;
use crate::ring::spread::FailureDomain;
use crate::ring::tokens::{Partitioning, RingError, partition_ids};
use crate::types::{NodeId, PartitionId};

/// The maximum number of vnodes per node, which is 128 times the default.
pub const MAX_VNODES: u32 = 1 << 14;

/// A node on the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingMember {
    /// The ID of the node.
    pub node: NodeId,
    /// The node ID from which the tokens are derived: the node's own, or that of the node it
    /// replaced. A member inherits the partitions of the previous member with the same seed.
    pub(crate) token_seed: NodeId,
    /// The region. Nodes without one form the region `""`.
    pub(crate) region: String,
    /// The failure domain within the region. If empty, the node counts as its own zone.
    pub(crate) zone: String,
    /// The number of virtual nodes. The node's share of the load is proportional to it.
    pub(crate) vnodes: u32,
}

impl RingMember {
    /// Creates a member without a region, whose tokens are derived from its own ID.
    pub fn new(node: NodeId, zone: &str, vnodes: u32) -> RingMember {
        RingMember { node, token_seed: node, region: String::new(), zone: zone.to_owned(), vnodes }
    }

    /// Returns the names of the member's region and zone.
    pub(super) fn location(&self) -> (&str, &str) {
        (&self.region, &self.zone)
    }
}

/// An ordered list of nodes for every partition. All lists have the same length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// For each rank, the index of a member for every partition.
    ranks: Vec<Vec<u32>>,
    /// The same nodes as in `ranks`, with the list of each partition stored contiguously.
    lists: Arc<[NodeId]>,
}

impl Table {
    fn new(ranks: Vec<Vec<u32>>, members: &[RingMember]) -> Table {
        let partitions = ranks.first().map_or(0, Vec::len);
        let mut lists = Vec::with_capacity(partitions * ranks.len());
        for partition in 0..partitions {
            lists.extend(ranks.iter().map(|rank| members[rank[partition] as usize].node));
        }
        Table { ranks, lists: lists.into() }
    }

    /// Creates a table from the lists of all partitions, each with `depth` of the sorted `members`.
    fn from_lists(
        lists: impl Iterator<Item = Vec<NodeId>>,
        depth: usize,
        members: &[RingMember],
    ) -> Table {
        let mut ranks = vec![Vec::new(); depth];
        for list in lists {
            for (rank, node) in ranks.iter_mut().zip(list) {
                let index = members.binary_search_by_key(&node, |member| member.node);
                rank.push(index.expect("invariant: lists contain only members") as u32);
            }
        }
        Table::new(ranks, members)
    }

    fn list(&self, partition: PartitionId) -> &[NodeId] {
        &self.lists[usize::from(partition.0) * self.depth()..][..self.depth()]
    }

    /// Returns the length of each list.
    pub(super) fn depth(&self) -> usize {
        self.ranks.len()
    }

    /// Returns the lists of all partitions, concatenated.
    pub(super) fn lists(&self) -> &Arc<[NodeId]> {
        &self.lists
    }
}

/// An immutable assignment of partitions to members. Cloning it is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout(Arc<LayoutData>);

#[derive(Debug, PartialEq, Eq)]
struct LayoutData {
    partitioning: Partitioning,
    /// The members, sorted by node ID.
    members: Vec<RingMember>,
    has_regions: bool,
    /// The table over all members.
    cluster: Table,
    /// The tables over the members of single regions.
    regions: BTreeMap<String, Table>,
}

impl Layout {
    /// Computes a first layout, which serves the given replication factors.
    ///
    /// # Errors
    /// Returns a [`RingError`] if a member has 0 or more than [`MAX_VNODES`] vnodes, or a node or
    /// its token seed appears twice.
    pub(crate) fn new<'f>(
        partitioning: Partitioning,
        members: &[RingMember],
        factors: impl IntoIterator<Item = &'f ReplicationFactor>,
    ) -> Result<Layout, RingError> {
        Layout::from_tables(partitioning, Vec::new(), Table::default(), BTreeMap::new())
            .with_members(members, factors)
    }

    fn from_tables(
        partitioning: Partitioning,
        members: Vec<RingMember>,
        cluster: Table,
        regions: BTreeMap<String, Table>,
    ) -> Layout {
        let has_regions = members.windows(2).any(|pair| pair[0].region != pair[1].region);
        Layout(Arc::new(LayoutData { partitioning, members, has_regions, cluster, regions }))
    }

    /// Derives the layout for other members from this one, moving few partitions. The result serves
    /// the given replication factors.
    ///
    /// # Errors
    /// See [`Layout::new`].
    pub(crate) fn with_members<'f>(
        &self,
        members: &[RingMember],
        factors: impl IntoIterator<Item = &'f ReplicationFactor>,
    ) -> Result<Layout, RingError> {
        let members = sorted_members(members)?;
        let mut cluster_depth = 0;
        let mut region_depths: BTreeMap<&str, u32> = BTreeMap::new();
        for factor in factors {
            match factor {
                ReplicationFactor::Total(total) => cluster_depth = cluster_depth.max(*total),
                ReplicationFactor::PerRegion(counts) => {
                    for (region, count) in counts {
                        let depth = region_depths.entry(region).or_default();
                        *depth = (*depth).max(*count);
                    }
                }
            }
        }
        let cluster = self.derive_table(&members, None, cluster_depth);
        let regions = region_depths.into_iter().map(|(region, depth)| {
            (region.to_owned(), self.derive_table(&members, Some(region), depth))
        });
        let regions = regions.collect();
        Ok(Layout::from_tables(self.partitioning(), members, cluster, regions))
    }

    /// Returns a layout that also serves `factor`. The owners for all other factors stay the same.
    pub(crate) fn extended_for(&self, factor: &ReplicationFactor) -> Layout {
        let LayoutData { partitioning, members, cluster, regions, .. } = &*self.0;
        let extend = |table: &mut Table, region: Option<&str>, depth: u32| {
            if table.depth() < depth as usize {
                let balanced = self.derive_table(members, region, depth);
                // Balancing changes the existing ranks only if regions were frozen in this layout.
                let lists = partition_ids(partitioning.partition_count()).map(|partition| {
                    let kept = table.list(partition);
                    let added = balanced.list(partition).iter().filter(|node| !kept.contains(node));
                    kept.iter().chain(added).copied().collect()
                });
                *table = Table::from_lists(lists, balanced.depth(), members);
            }
        };
        let mut cluster = cluster.clone();
        let mut regions = regions.clone();
        match factor {
            ReplicationFactor::Total(total) => extend(&mut cluster, None, *total),
            ReplicationFactor::PerRegion(counts) => {
                for (region, count) in counts {
                    extend(regions.entry(region.clone()).or_default(), Some(region), *count);
                }
            }
        }
        Layout::from_tables(*partitioning, members.clone(), cluster, regions)
    }

    pub(crate) fn partitioning(&self) -> Partitioning {
        self.0.partitioning
    }

    /// Returns the members, sorted by node ID.
    pub(crate) fn members(&self) -> &[RingMember] {
        &self.0.members
    }

    pub(crate) fn member(&self, node: NodeId) -> Option<&RingMember> {
        let index = self.0.members.binary_search_by_key(&node, |member| member.node);
        index.ok().map(|index| &self.0.members[index])
    }

    /// Returns whether the members span more than one region.
    pub(super) fn has_regions(&self) -> bool {
        self.0.has_regions
    }

    pub(super) fn cluster_table(&self) -> &Table {
        &self.0.cluster
    }

    pub(super) fn region_table(&self, region: &str) -> Option<&Table> {
        self.0.regions.get(region)
    }

    /// Computes a table for the sorted `members` from this layout's corresponding table. If
    /// `region` is given, the table has only the members of that region.
    fn derive_table(&self, members: &[RingMember], region: Option<&str>, depth: u32) -> Table {
        let is_included = |member: &RingMember| region.is_none_or(|name| member.region == name);
        let (included, indices): (Vec<&RingMember>, Vec<u32>) =
            members.iter().zip(0..).filter(|(member, _)| is_included(member)).unzip();
        let candidates = Candidates::new(&included);
        let holders: Vec<PreviousHolder> =
            self.members().iter().map(|member| candidates.holder_for(member)).collect();
        let table = region.and_then(|name| self.region_table(name));
        let previous = match table.filter(|table| table.depth() > 0) {
            Some(table) => table.ranks.iter().map(|rank| holders_of(rank, &holders)).collect(),
            // A region's first table starts from the region's nodes in the cluster's table, so that
            // a keyspace keeps its replicas when it changes to replicas per region.
            None => self.cluster_ranks_among(&holders, is_included),
        };
        let depth = included.len().min(depth as usize);
        let ranks = balance_ranks(self.partitioning(), &candidates.nodes, &previous, depth);
        let to_members = |rank: Vec<usize>| rank.into_iter().map(|node| indices[node]).collect();
        Table::new(ranks.into_iter().map(to_members).collect(), members)
    }

    /// Returns the ranks of the cluster's table after removing the members that `is_included`
    /// rejects from each list. `holders` has one entry per member.
    fn cluster_ranks_among(
        &self,
        holders: &[PreviousHolder],
        is_included: impl Fn(&RingMember) -> bool,
    ) -> Vec<Vec<PreviousHolder>> {
        let partitions = self.partitioning().partition_count() as usize;
        let included: Vec<bool> = self.members().iter().map(is_included).collect();
        let mut ranks = vec![vec![PreviousHolder::default(); partitions]; self.0.cluster.depth()];
        let mut lengths = vec![0; partitions];
        for rank in &self.0.cluster.ranks {
            for (partition, (member, length)) in rank.iter().zip(&mut lengths).enumerate() {
                if included[*member as usize] {
                    ranks[*length][partition] = holders[*member as usize];
                    *length += 1;
                }
            }
        }
        ranks
    }
}

/// Maps the member indices of a rank to their entries in `holders`.
fn holders_of(rank: &[u32], holders: &[PreviousHolder]) -> Vec<PreviousHolder> {
    rank.iter().map(|member| holders[*member as usize]).collect()
}

/// The members of one table, with their names replaced by indices.
struct Candidates<'a> {
    nodes: Vec<Candidate>,
    /// The token seed and index of each candidate, sorted.
    seeds: Vec<(NodeId, usize)>,
    locations: BTreeMap<(&'a str, &'a str), usize>,
}

impl<'a> Candidates<'a> {
    fn new(members: &[&'a RingMember]) -> Candidates<'a> {
        let mut regions = BTreeMap::new();
        let mut locations = BTreeMap::new();
        // The zone index of each location. A node without a zone gets an index of its own.
        let mut zones = BTreeMap::new();
        let mut zone_count = 0;
        let mut nodes = Vec::with_capacity(members.len());
        for member in members {
            let region = index_of(&mut regions, member.region.as_str());
            let location = index_of(&mut locations, member.location());
            let zone = match member.zone.is_empty() {
                true => zone_count,
                false => *zones.entry(location).or_insert(zone_count),
            };
            zone_count = zone_count.max(zone + 1);
            let domain = FailureDomain { region, zone };
            let RingMember { token_seed, vnodes, .. } = **member;
            nodes.push(Candidate { token_seed, vnodes, domain, location });
        }
        let mut seeds: Vec<_> = nodes.iter().map(|node| node.token_seed).zip(0..).collect();
        seeds.sort_unstable();
        Candidates { nodes, seeds, locations }
    }

    /// Describes a member of the previous layout in terms of these candidates.
    fn holder_for(&self, previous: &RingMember) -> PreviousHolder {
        let found = self.seeds.binary_search_by_key(&previous.token_seed, |(seed, _)| *seed);
        let node = found.ok().map(|index| self.seeds[index].1);
        PreviousHolder { node, location: self.locations.get(&previous.location()).copied() }
    }
}

/// Returns the index of `key`, and assigns the next free index if the key is new.
fn index_of<K: Ord>(indices: &mut BTreeMap<K, usize>, key: K) -> usize {
    let next = indices.len();
    *indices.entry(key).or_insert(next)
}

/// Returns the members sorted by node ID, or an error if they are invalid.
fn sorted_members(members: &[RingMember]) -> Result<Vec<RingMember>, RingError> {
    let mut sorted = members.to_vec();
    sorted.sort_by_key(|member| member.node);
    for member in &sorted {
        if member.vnodes == 0 || member.vnodes > MAX_VNODES {
            let node = member.node;
            let got = member.vnodes;
            return Err(RingError::VnodesOutOfRange { node, got, max_vnodes: MAX_VNODES });
        }
    }
    if let Some(pair) = sorted.windows(2).find(|pair| pair[0].node == pair[1].node) {
        return Err(RingError::DuplicateNode { node: pair[0].node });
    }
    let mut token_seeds: Vec<NodeId> = sorted.iter().map(|member| member.token_seed).collect();
    token_seeds.sort_unstable();
    match token_seeds.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(RingError::DuplicateTokenSeed { token_seed: pair[0] }),
        None => Ok(sorted),
    }
}
