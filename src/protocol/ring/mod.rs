//! The ring: which nodes answer for which key (Dynamo, sections 4.2, 4.3 and 6.2, strategy 3).
//!
//! A key has a [`Token`]; the token space is cut into Q equal partitions; members claim tokens
//! with their vnodes; and a partition belongs to the first N distinct nodes met clockwise from
//! its start, spread over zones while there are unused ones. That order, continued past N, is the
//! partition's preference list: the first N are its primaries, the rest its fallbacks.
//!
//! Invariants:
//! * The same members give the same ring, in whatever order they are named.
//! * A preference list names every member once, and its first nodes are of different zones while
//!   there are zones left.
//! * When one node joins, no other node becomes primary of anything, and each partition that it
//!   gains is lost by at most one other; a leave is the same in reverse. This holds with zones
//!   too. A node that changes its zone counts as one that left and another that joined.
//!
//! Caveat: how evenly the load lies depends on Q per node. With N = 3 and 128 vnodes a node's
//! share has a standard deviation of about 32 % / √(Q / nodes), at best about 2 %. At the default
//! Q of 256 that is 4 % for 5 nodes and 7 % for 12, which stay within 15 % and 25 % of the fair
//! share, but 11 % for 32, where single nodes were seen 42 % off: a node then has only 24 places
//! to fill. From Q = 128 × nodes on, all stay within 15 %. Zones of unequal size carry unequal
//! loads, because each zone gets its replica of everything. Figures and advice:
//! `docs/decisions/0001-ring-placement.md`.
//!
//! The order in which nodes answer for a partition.
//!
//! The walk goes clockwise from the partition's start and takes each node at its first token. It
//! goes round twice: first it takes only nodes of zones that it has not met, until there is one
//! of every zone, then the rest. A node without a zone counts as a zone of its own.
//!
//! Without zones, the order of any two nodes depends on their own tokens alone, so a node that
//! joins or leaves shifts the others without reordering them. With zones a joining node may put
//! the node that stood for its zone back among the rest: the others' order may then change, but
//! still none of them becomes primary of anything through a join, nor loses anything through a
//! leave (the tests of this module assert both).

#[cfg(test)]
mod spread_tests;
#[cfg(test)]
mod tests;
mod tokens;

pub(crate) use tokens::{PARTITIONS_MAX, Partitioning, RingError, tagged_token_of, token_of};

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::protocol::ring::tokens::{TOKENS_PER_VNODE, tokens_of};
use crate::types::{Epoch, Key, NodeId, PartitionId, Token};

/// The most vnodes of one node, 128 times the default; at four tokens of 16 bytes each, 1 MiB.
pub(crate) const VNODES_MAX: u32 = 1 << 14;

/// A node that the ring is made of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingMember {
    /// The node.
    pub node: NodeId,
    /// The node whose tokens it claims: itself, or the node whose place it has taken over.
    pub seat: NodeId,
    /// Its failure domain; empty for none, which counts as a zone of its own.
    pub zone: String,
    /// Its virtual nodes: its share of the load is in proportion to them.
    pub vnodes: u32,
}

impl RingMember {
    /// A node that claims its own tokens.
    pub fn new(node: NodeId, zone: &str, vnodes: u32) -> RingMember {
        RingMember { node, seat: node, zone: zone.to_owned(), vnodes }
    }
}

/// An immutable placement of all partitions over the members.
///
/// Lookups of [`partition_of`](Ring::partition_of) and [`primaries`](Ring::primaries) take a hash,
/// a shift and a slice, and allocate nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    epoch: Epoch,
    partitioning: Partitioning,
    replication_factor: u32,
    /// Sorted by node.
    members: Vec<RingMember>,
    /// The zone of each member, as an index below `zone_count`.
    zones: Vec<usize>,
    zone_count: usize,
    /// Sorted by token, then by member.
    claims: Vec<Claim>,
    /// `replicas_in_effect` nodes for each partition in turn.
    primaries: Vec<NodeId>,
}

impl Ring {
    /// Makes the ring of these members; without members no partition has a primary.
    ///
    /// # Errors
    /// `RingError` when `partitions` is not a power of two up to `PARTITIONS_MAX`,
    /// `replication_factor` is 0, a member's vnodes are 0 or above `VNODES_MAX`, or a node is
    /// named twice.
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
            claims: sorted_claims(&members),
            members,
            zones,
            zone_count,
            primaries: Vec::new(),
        };
        let replicas = ring.replicas_in_effect() as usize;
        let lists = partition_ids(partitions).map(|partition| ring.preference_list(partition));
        ring.primaries = lists.flat_map(|list| list.take(replicas)).collect();
        Ok(ring)
    }

    /// The version of this ring.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Q, the number of partitions.
    pub fn partitions(&self) -> u32 {
        self.partitioning.partitions()
    }

    /// N as configured.
    pub fn replication_factor(&self) -> u32 {
        self.replication_factor
    }

    /// N, or the number of members while there are fewer.
    pub fn replicas_in_effect(&self) -> u32 {
        let members = u32::try_from(self.members.len()).unwrap_or(u32::MAX);
        self.replication_factor.min(members)
    }

    /// The vnodes of all members.
    pub fn vnodes(&self) -> u32 {
        u32::try_from(self.claims.len() / TOKENS_PER_VNODE).unwrap_or(u32::MAX)
    }

    /// The members, sorted by node.
    pub fn members(&self) -> &[RingMember] {
        &self.members
    }

    /// The partition that a key belongs to.
    pub fn partition_of(&self, key: &Key) -> PartitionId {
        self.partitioning.of_token(token_of(key))
    }

    /// How the token space is cut.
    pub fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// The partition's replicas in preference order: as many as are in effect, or none when the
    /// ring has no such partition.
    pub fn primaries(&self, partition: PartitionId) -> &[NodeId] {
        let replicas = self.replicas_in_effect() as usize;
        let first = usize::from(partition.0) * replicas;
        self.primaries.get(first..first + replicas).unwrap_or(&[])
    }

    /// The partition's replicas, whatever their order.
    pub fn owners(&self, partition: PartitionId) -> BTreeSet<NodeId> {
        self.primaries(partition).iter().copied().collect()
    }

    /// The rest of the preference list, found as it is asked for.
    pub fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.preference_list(partition).skip(self.replicas_in_effect() as usize)
    }

    /// The partitions that the node is a primary of, in order.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        partition_ids(self.partitions())
            .filter(move |partition| self.primaries(*partition).contains(&node))
    }

    /// All members in the order in which they answer for a partition, one at a time; none for a
    /// partition that the ring does not have.
    pub(crate) fn preference_list(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = NodeId> + '_ {
        let exists = u32::from(partition.0) < self.partitions();
        let start = self.partitioning.start_of(partition).0;
        let (before, after) =
            self.claims.split_at(self.claims.partition_point(|claim| claim.token.0 < start));
        let clockwise = after.iter().chain(before).map(|claim| claim.member as usize);
        let was_met = |met: &mut Vec<bool>, at: usize| std::mem::replace(&mut met[at], true);
        // First round: whoever is the first of a zone.
        let mut zones_met = vec![false; self.zone_count];
        let mut zones_met_again = zones_met.clone();
        let first_of_zones =
            clockwise.clone().filter(move |at| !was_met(&mut zones_met, self.zones[*at]));
        // Second round: every member once, but for those that the first has taken.
        let mut met = vec![false; self.members.len()];
        let rest = clockwise
            .filter(move |at| !was_met(&mut met, *at))
            .filter(move |at| was_met(&mut zones_met_again, self.zones[*at]));
        let list = first_of_zones.take(self.zone_count).chain(rest);
        list.take(if exists { self.members.len() } else { 0 }).map(|at| self.members[at].node)
    }
}

/// All partitions of a ring of so many: at most 32,768, so that their numbers fit 16 bits.
pub(crate) fn partition_ids(partitions: u32) -> impl Iterator<Item = PartitionId> + use<> {
    (0..partitions).map(|partition| PartitionId(partition as u16))
}

/// One token of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    token: Token,
    /// Index of the member.
    member: u32,
}

fn sorted_members(members: &[RingMember]) -> Result<Vec<RingMember>, RingError> {
    let mut sorted = members.to_vec();
    sorted.sort_by_key(|member| member.node);
    for member in &sorted {
        if member.vnodes == 0 || member.vnodes > VNODES_MAX {
            let node = member.node;
            let got = member.vnodes;
            return Err(RingError::VnodesOutOfRange { node, got, vnodes_max: VNODES_MAX });
        }
    }
    if let Some(pair) = sorted.windows(2).find(|pair| pair[0].node == pair[1].node) {
        return Err(RingError::DuplicateNode { node: pair[0].node });
    }
    let mut seats: Vec<NodeId> = sorted.iter().map(|member| member.seat).collect();
    seats.sort_unstable();
    match seats.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(RingError::DuplicateSeat { seat: pair[0] }),
        None => Ok(sorted),
    }
}

/// The zone of each member as a small number, and how many zones there are.
fn zone_indices(members: &[RingMember]) -> (Vec<usize>, usize) {
    let mut known: BTreeMap<(&str, Option<NodeId>), usize> = BTreeMap::new();
    let indices = members.iter().map(|member| {
        let zone = member.zone.as_str();
        let next = known.len();
        *known.entry((zone, zone.is_empty().then_some(member.node))).or_insert(next)
    });
    (indices.collect(), known.len())
}

fn sorted_claims(members: &[RingMember]) -> Vec<Claim> {
    let mut claims: Vec<Claim> = (members.iter().zip(0..))
        .flat_map(|(member, index)| {
            tokens_of(member.seat, member.vnodes).map(move |token| Claim { token, member: index })
        })
        .collect();
    claims.sort_unstable();
    claims
}

/// A partition whose set of primaries differs between two rings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) partition: PartitionId,
    /// Primaries of the new ring that the old one did not have, in the new preference order.
    pub(crate) gained: Vec<NodeId>,
    /// Primaries of the old ring that the new one does not have, in the old preference order.
    pub(crate) lost: Vec<NodeId>,
}
