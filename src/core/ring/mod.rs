//! The consistent hash ring, which maps keys to nodes (the Dynamo paper, sections 4.2 and 4.3, and
//! partitioning strategy 3 in section 6.2).
//!
//! A key hashes to a [`Token`](crate::types::Token), and the token space is divided into Q equal
//! partitions. A *layout* gives each partition an ordered list of nodes, its preference list. The
//! first N nodes are the partition's primaries, where N is the replication factor, and the rest are
//! its fallbacks. A [`Ring`] is the view of a layout for one replication factor.
//!
//! The system group commits each layout, and derives it from the previous one. A node claims
//! partitions clockwise from the tokens of its vnodes, as in consistent hashing, but only until it
//! has its fair share, and only from nodes that have more than theirs. `balance` has the algorithm,
//! and `balance_tests.rs` the measurements.
//!
//! # Invariants
//!
//! * The same previous layout and members produce the same layout, regardless of the members'
//!   order. Different histories can produce different layouts for the same members.
//! * For every N, the primaries of a partition are spread as evenly as possible over the regions,
//!   and over the zones within each region. A node without a zone counts as its own zone.
//! * For every N, each node owns its fair share of the partitions, rounded up or down, unless the
//!   spread forbids that. The fair share is proportional to the node's vnodes. If zones differ in
//!   size, nodes in smaller zones carry more load.
//! * The previous two invariants are suspended while a region is unreachable (`layout::freezing`).
//! * A node that replaces another one with the same region, zone and vnodes takes exactly its
//!   partitions.

mod balance;
#[cfg(test)]
mod balance_tests;
mod factor;
mod layout;
mod partition_set;
mod spread;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smallvec::SmallVec;

use crate::types::{Key, NodeId, PartitionId};
pub use factor::ReplicationFactor;
pub(crate) use layout::Layout;
pub use layout::{MAX_VNODES, RingMember};
pub use tokens::{MAX_PARTITIONS, Partitioning, RingError, partition_ids, token_of};

/// An immutable assignment of all partitions to members, for one replication factor.
///
/// [`partition_of`](Ring::partition_of) and [`primaries`](Ring::primaries) cost a hash, a shift and
/// a slice lookup, and do not allocate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    partitioning: Partitioning,
    layout: Layout,
    factor: ReplicationFactor,
    /// The lists of all partitions, concatenated: `list_len` nodes for each partition.
    lists: Arc<[NodeId]>,
    list_len: usize,
    /// The number of primaries at the start of each list.
    replicas: usize,
}

impl Ring {
    /// Builds a ring from a first layout of the given members. If there are none, no partition has
    /// a primary.
    ///
    /// A cluster's layout also depends on the order in which its members joined, so this does not
    /// reproduce the ring of a running cluster.
    ///
    /// # Errors
    /// Returns a `RingError` if `partitions` is not a power of two up to `MAX_PARTITIONS`,
    /// `replication_factor` is 0, a member has 0 or more than `MAX_VNODES` vnodes, or a node or its
    /// tokens appear twice.
    pub fn new(
        partitions: u32,
        replication_factor: u32,
        members: &[RingMember],
    ) -> Result<Ring, RingError> {
        let partitioning = Partitioning::new(partitions)?;
        if replication_factor == 0 {
            return Err(RingError::ReplicationFactorZero);
        }
        let factor = ReplicationFactor::Total(replication_factor);
        let layout = Layout::new(partitioning, members, [&factor])?;
        Ok(Ring::from_layout(&layout, &factor))
    }

    /// Returns the view of a layout for a replication factor that the layout serves.
    pub(crate) fn from_layout(layout: &Layout, factor: &ReplicationFactor) -> Ring {
        let partitioning = layout.partitioning();
        let (lists, list_len) = match factor {
            ReplicationFactor::Total(_) => {
                let table = layout.cluster_table();
                (Arc::clone(table.lists()), table.depth())
            }
            ReplicationFactor::PerRegion(counts) => {
                let lists = join_region_lists(layout, counts);
                let list_len = lists.len() / partitioning.partition_count() as usize;
                (lists.into(), list_len)
            }
        };
        let replicas = list_len.min(factor.total() as usize);
        let layout = layout.clone();
        Ring { partitioning, layout, factor: factor.clone(), lists, list_len, replicas }
    }

    /// Returns the number of partitions (Q).
    pub fn partition_count(&self) -> u32 {
        self.partitioning.partition_count()
    }

    /// Returns the configured number of replicas in all regions together (N).
    pub fn replication_factor(&self) -> u32 {
        self.factor.total()
    }

    /// Returns the configured number of replicas, as a total or per region.
    pub fn factor(&self) -> &ReplicationFactor {
        &self.factor
    }

    /// Returns the number of replicas that each partition has: the replication factor N, or fewer
    /// if the cluster or one of the factor's regions has too few members.
    pub fn replicas_per_partition(&self) -> u32 {
        self.replicas as u32
    }

    /// Returns the total number of vnodes.
    pub fn total_vnode_count(&self) -> u32 {
        self.members().iter().fold(0, |total, member| total.saturating_add(member.vnodes))
    }

    /// Returns the members of all regions, sorted by node ID.
    pub fn members(&self) -> &[RingMember] {
        self.layout.members()
    }

    /// Returns the region of a member, or `""` if it has none or is not on this ring.
    pub fn region_of(&self, node: NodeId) -> &str {
        self.layout.member(node).map_or("", |member| &member.region)
    }

    /// Returns whether the members span more than one region.
    pub fn has_regions(&self) -> bool {
        self.layout.has_regions()
    }

    /// Returns the partition that a key belongs to.
    pub fn partition_of(&self, key: &Key) -> PartitionId {
        self.partitioning.partition_for_token(token_of(key))
    }

    /// Returns the division of the token space into partitions.
    pub fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// Returns the partition's replicas in preference order, or an empty slice if the partition
    /// does not exist. Replicas per region are grouped by region.
    pub fn primaries(&self, partition: PartitionId) -> &[NodeId] {
        let first = usize::from(partition.0) * self.list_len;
        self.lists.get(first..first + self.replicas).unwrap_or(&[])
    }

    /// Returns the partition's replicas in each region that has any.
    pub(crate) fn owners_by_region(
        &self,
        partition: PartitionId,
    ) -> BTreeMap<&str, BTreeSet<NodeId>> {
        let mut regions: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
        for node in self.primaries(partition) {
            regions.entry(self.region_of(*node)).or_default().insert(*node);
        }
        regions
    }

    /// Returns whether a partition has the same quorums on both rings: the replication factor, the
    /// owners and the owners' regions are the same.
    pub fn has_same_quorums(&self, other: &Ring, partition: PartitionId) -> bool {
        let owners = self.primaries(partition);
        let others = other.primaries(partition);
        let has_regions = self.has_regions() || other.has_regions();
        let is_unchanged = |node: &NodeId| {
            others.contains(node)
                && (!has_regions || self.region_of(*node) == other.region_of(*node))
        };
        self.factor == other.factor
            && owners.len() == others.len()
            && owners.iter().all(is_unchanged)
    }

    /// Returns whether `next` differs in the partition's owners only in that some of them are
    /// replaced by the same number of other nodes in the same region.
    ///
    /// Every quorum on this ring then becomes a quorum on `next` when the departing owners are
    /// substituted by their successors. The quorums of both rings therefore overlap if the
    /// successors copy the departing owners, regardless of what the other owners know.
    pub fn is_replaced_one_for_one(&self, next: &Ring, partition: PartitionId) -> bool {
        let counts = |ring: &Ring| -> Vec<(String, usize)> {
            let regions = ring.owners_by_region(partition).into_iter();
            regions.map(|(region, owners)| (region.to_owned(), owners.len())).collect()
        };
        let keeps_region = |node: &NodeId| {
            !next.primaries(partition).contains(node)
                || self.region_of(*node) == next.region_of(*node)
        };
        self.factor == next.factor
            && counts(self) == counts(next)
            && self.primaries(partition).iter().all(keeps_region)
    }

    /// Iterates over the partition's owners that do not own it on `next`.
    pub fn departing_owners<'r>(
        &'r self,
        next: &'r Ring,
        partition: PartitionId,
    ) -> impl Iterator<Item = NodeId> + 'r {
        let owners = self.primaries(partition).iter().copied();
        owners.filter(move |node| !next.primaries(partition).contains(node))
    }

    /// Lazily iterates over the nodes that follow the primaries in the preference list. With
    /// replicas per region, these are only the nodes in those regions.
    ///
    /// The rest of the layout's list comes first, then the nodes in zones that the list does not
    /// use, and then all others. Each partition starts at a different member, so that the hints for
    /// a failed node are spread over the cluster.
    pub fn fallback_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        let first = usize::from(partition.0) * self.list_len;
        let list = self.lists.get(first..first + self.list_len).unwrap_or(&[]);
        let members = if list.is_empty() { &[] } else { self.members() };
        let (before, after) = members.split_at(usize::from(partition.0) % members.len().max(1));
        let unlisted = after.iter().chain(before).filter(move |member| {
            !list.contains(&member.node) && self.factor.includes_region(&member.region)
        });
        let listed = list.iter().filter_map(|node| self.layout.member(*node));
        let zoned: SmallVec<&RingMember, 8> =
            listed.filter(|member| !member.zone.is_empty()).collect();
        let is_zone_used = move |member: &&RingMember| {
            zoned.iter().any(|other| other.location() == member.location())
        };
        let in_used_zones = unlisted.clone().filter(is_zone_used.clone());
        let others = unlisted.filter(move |member| !is_zone_used(member)).chain(in_used_zones);
        list.iter().copied().skip(self.replicas).chain(others.map(|member| member.node))
    }

    /// Iterates, in order, over the partitions of which the node is a primary.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        partition_ids(self.partition_count())
            .filter(move |partition| self.primaries(*partition).contains(&node))
    }
}

/// Returns the primaries of all partitions for the given replicas per region, concatenated.
fn join_region_lists(layout: &Layout, counts: &BTreeMap<String, u32>) -> Vec<NodeId> {
    let tables = counts.iter().filter_map(|(region, count)| {
        layout.region_table(region).map(|table| (table, table.depth().min(*count as usize)))
    });
    let tables: Vec<_> = tables.collect();
    let mut lists = Vec::new();
    for partition in 0..layout.partitioning().partition_count() as usize {
        for (table, count) in &tables {
            lists.extend_from_slice(&table.lists()[partition * table.depth()..][..*count]);
        }
    }
    lists
}

/// The change in a partition's replica nodes (primaries) between two rings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnerChange {
    /// The partition whose primaries are compared between the old and the new ring.
    pub partition: PartitionId,
    /// The nodes that are primaries only in the new ring, in the new preference order.
    pub gained: Vec<NodeId>,
    /// The nodes that are primaries only in the old ring, in the old preference order.
    pub lost: Vec<NodeId>,
}
