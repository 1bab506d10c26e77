//! The consistent hash ring, which maps keys to nodes (the Dynamo paper, sections 4.2 and 4.3, and
//! partitioning strategy 3 in section 6.2).
//!
//! A key hashes to a [`Token`], and the token space is divided into Q equal partitions. Members
//! claim tokens with their vnodes. A partition belongs to the first N distinct nodes found by
//! walking clockwise from its start, where N is the replication factor. The walk prefers nodes from
//! zones that it has not selected yet. Continuing the walk past N nodes gives the partition's
//! preference list: the first N nodes are its primaries, and the rest are its fallbacks.
//!
//! # Preference order
//!
//! The walk goes clockwise from the partition's start and visits each node at its first token. It
//! makes two passes. The first takes one node from every zone, and the second takes the remaining
//! nodes. A node without a zone counts as its own zone.
//!
//! Without zones, the relative order of two nodes depends only on their own tokens, so a join or
//! leave does not reorder the other nodes. With zones, a joining node can displace the first node
//! of its zone into the second pass, which may reorder the others. Even then, no other node gains a
//! partition from a join or loses one from a leave. The tests assert both properties.
//!
//! # Invariants
//!
//! * The same members produce the same ring, regardless of their order.
//! * A preference list contains every member once, and starts with one node from each zone.
//! * When a node joins, no other node gains a partition, and each partition that the joining node
//!   gains is lost by at most one node. A leave is the reverse. This also holds with zones. A zone
//!   change counts as a leave and a join.
//!
//! # Load balance
//!
//! The balance depends on the number of partitions per node. With N = 3 and 128 vnodes, the
//! standard deviation of a node's share is about 32% / √(Q / nodes), but never much below 2%. With
//! the default Q of 256:
//!
//! * 5 nodes have a standard deviation of 4%, and all stay within 15% of their fair share.
//! * 12 nodes have a standard deviation of 7%, and all stay within 25%.
//! * 32 nodes have a standard deviation of 11%, and individual nodes were measured 42% off, because
//!   each node has only 24 replicas on average.
//!
//! With Q >= 128 × nodes, all nodes stay within 15%. If zones differ in size, nodes in smaller
//! zones carry more load, because each zone gets a replica of every partition. See decision 0001
//! for measurements and advice.

#[cfg(test)]
mod balance_tests;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ring::tokens::{TOKENS_PER_VNODE, tokens_of_node};
use crate::types::{Epoch, Key, NodeId, PartitionId, Token};
pub use tokens::{MAX_PARTITIONS, Partitioning, RingError, token_of};

/// The maximum number of vnodes per node, which is 128 times the default. It limits the memory for
/// one node's tokens to 1 MiB, at four 16-byte tokens per vnode.
pub const MAX_VNODES: u32 = 1 << 14;

/// A node on the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingMember {
    /// The ID of the node.
    pub node: NodeId,
    /// The node ID from which the tokens are derived: the node's own, or that of the node it
    /// replaced.
    pub(crate) token_seed: NodeId,
    /// The failure domain. If empty, the node counts as its own zone.
    pub(crate) zone: String,
    /// The number of virtual nodes. The node's share of the load is proportional to it.
    pub(crate) vnodes: u32,
}

impl RingMember {
    /// Creates a member whose tokens are derived from its own ID.
    pub fn new(node: NodeId, zone: &str, vnodes: u32) -> RingMember {
        RingMember { node, token_seed: node, zone: zone.to_owned(), vnodes }
    }
}

/// An immutable assignment of all partitions to members.
///
/// [`partition_of`](Ring::partition_of) and [`primaries`](Ring::primaries) cost a hash, a shift and
/// a slice lookup, and do not allocate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    epoch: Epoch,
    partitioning: Partitioning,
    replication_factor: u32,
    /// The nodes on the ring, sorted by node ID.
    members: Vec<RingMember>,
    /// The zone of each member, as an index below `zone_count`.
    zones: Vec<usize>,
    zone_count: usize,
    /// All members' tokens, sorted by token and then by member.
    claims: Vec<TokenClaim>,
    /// The primaries of all partitions, flattened: `replicas_per_partition` nodes for each
    /// partition.
    primaries: Vec<NodeId>,
}

impl Ring {
    /// Builds the ring for the given members. If there are none, no partition has a primary.
    ///
    /// # Errors
    /// Returns a `RingError` if `partitions` is not a power of two up to `MAX_PARTITIONS`,
    /// `replication_factor` is 0, a member has 0 or more than `MAX_VNODES` vnodes, or a node or its
    /// tokens appear twice.
    pub fn new(
        epoch: Epoch,
        partitions: u32,
        replication_factor: u32,
        members: &[RingMember],
    ) -> Result<Ring, RingError> {
        let partitioning = Partitioning::new(partitions)?;
        if replication_factor == 0 {
            return Err(RingError::ReplicationFactorZero);
        }
        let members = sorted_members(members)?;
        let (zones, zone_count) = zone_indices(&members);
        let mut ring = Ring {
            epoch,
            partitioning,
            replication_factor,
            claims: sorted_token_claims(&members),
            members,
            zones,
            zone_count,
            primaries: Vec::new(),
        };
        let replicas = ring.replicas_per_partition() as usize;
        let lists = partition_ids(partitions).map(|partition| ring.preference_list(partition));
        ring.primaries = lists.flat_map(|list| list.take(replicas)).collect();
        assert_eq!(
            ring.primaries.len(),
            partitions as usize * replicas,
            "invariant: every partition has the same number of primaries"
        );
        debug_assert!(
            partition_ids(partitions).all(|partition| are_distinct(ring.primaries(partition))),
            "invariant: a partition's primaries are distinct nodes"
        );
        Ok(ring)
    }

    /// Returns the epoch, which is the version of this ring.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the number of partitions (Q).
    pub fn partition_count(&self) -> u32 {
        self.partitioning.partition_count()
    }

    /// Returns the configured replication factor (N).
    pub fn replication_factor(&self) -> u32 {
        self.replication_factor
    }

    /// Returns the number of replicas that each partition has: the replication factor N, or the
    /// number of members if that is smaller.
    pub fn replicas_per_partition(&self) -> u32 {
        let members = u32::try_from(self.members.len()).unwrap_or(u32::MAX);
        self.replication_factor.min(members)
    }

    /// Returns the total number of vnodes.
    pub fn total_vnode_count(&self) -> u32 {
        u32::try_from(self.claims.len() / TOKENS_PER_VNODE).unwrap_or(u32::MAX)
    }

    /// Returns the members, sorted by node ID.
    pub fn members(&self) -> &[RingMember] {
        &self.members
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
    /// does not exist.
    pub fn primaries(&self, partition: PartitionId) -> &[NodeId] {
        let replicas = self.replicas_per_partition() as usize;
        let first = usize::from(partition.0) * replicas;
        self.primaries.get(first..first + replicas).unwrap_or(&[])
    }

    /// Returns the partition's replicas as a set.
    pub(crate) fn owners(&self, partition: PartitionId) -> BTreeSet<NodeId> {
        self.primaries(partition).iter().copied().collect()
    }

    /// Lazily iterates over the nodes that follow the primaries in the preference list.
    pub fn fallback_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.preference_list(partition).skip(self.replicas_per_partition() as usize)
    }

    /// Iterates, in order, over the partitions of which the node is a primary.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        partition_ids(self.partition_count())
            .filter(move |partition| self.primaries(*partition).contains(&node))
    }

    /// Lazily iterates over all members in the partition's preference order. Empty if the partition
    /// does not exist.
    pub(crate) fn preference_list(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = NodeId> + '_ {
        let exists = u32::from(partition.0) < self.partition_count();
        let start = self.partitioning.first_token_of(partition).0;
        let (before, after) =
            self.claims.split_at(self.claims.partition_point(|claim| claim.token.0 < start));
        let clockwise = after.iter().chain(before).map(|claim| claim.member as usize);
        let check_and_mark =
            |visited: &mut Vec<bool>, index: usize| std::mem::replace(&mut visited[index], true);
        // The first pass over the ring selects the first node that it finds in each zone.
        let mut zones_visited = vec![false; self.zone_count];
        let mut zones_visited_again = zones_visited.clone();
        let first_per_zone = clockwise
            .clone()
            .filter(move |index| !check_and_mark(&mut zones_visited, self.zones[*index]));
        // The second pass visits each member once, at its first token. It skips the first member of
        // each zone, because the first pass has already selected that member.
        let mut visited = vec![false; self.members.len()];
        let rest = clockwise
            .filter(move |index| !check_and_mark(&mut visited, *index))
            .filter(move |index| check_and_mark(&mut zones_visited_again, self.zones[*index]));
        let list = first_per_zone.take(self.zone_count).chain(rest);
        list.take(if exists { self.members.len() } else { 0 }).map(|index| self.members[index].node)
    }
}

/// Iterates over the IDs of a ring's partitions. There are at most 32,768, so they fit in 16 bits.
pub fn partition_ids(partitions: u32) -> impl Iterator<Item = PartitionId> + use<> {
    (0..partitions).map(|partition| PartitionId(partition as u16))
}

/// A token and the member that owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TokenClaim {
    token: Token,
    /// The index of the member in `Ring::members`.
    member: u32,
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

/// Returns whether no node appears twice.
fn are_distinct(nodes: &[NodeId]) -> bool {
    nodes.iter().enumerate().all(|(index, node)| !nodes[..index].contains(node))
}

/// Returns the zone index of each member, and the number of zones.
fn zone_indices(members: &[RingMember]) -> (Vec<usize>, usize) {
    let mut zone_ids: BTreeMap<(&str, Option<NodeId>), usize> = BTreeMap::new();
    let indices = members.iter().map(|member| {
        let zone = member.zone.as_str();
        let next = zone_ids.len();
        *zone_ids.entry((zone, zone.is_empty().then_some(member.node))).or_insert(next)
    });
    (indices.collect(), zone_ids.len())
}

/// Returns the tokens of all members, each with its owner, in ring order.
fn sorted_token_claims(members: &[RingMember]) -> Vec<TokenClaim> {
    let mut claims: Vec<TokenClaim> = (members.iter().zip(0..))
        .flat_map(|(member, index)| {
            tokens_of_node(member.token_seed, member.vnodes)
                .map(move |token| TokenClaim { token, member: index })
        })
        .collect();
    claims.sort_unstable();
    debug_assert_eq!(
        claims.len(),
        members.iter().map(|member| member.vnodes as usize * TOKENS_PER_VNODE).sum::<usize>(),
        "invariant: every vnode claims the same number of tokens"
    );
    claims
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
