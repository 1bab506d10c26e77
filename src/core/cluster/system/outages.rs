//! Partition moves while a region is unreachable. `docs/internals/partitions.md` explains the
//! design.
//!
//! The region that is cut off keeps its old ring and continues to serve requests with it. The other
//! regions can still change their nodes:
//!
//! 1. The leader of the system group records the region as *unreachable*. New layouts then leave its
//!    nodes where they are, so that most moves replace owners one for one within another region.
//!    Such a move needs only the departing owners ([`RegionOutages::preserves_overlap`]).
//! 2. Any other move waits for the region, unless an operator *bypasses* it. Moves then neither copy
//!    from its nodes nor wait for them, and each such move records a pending *handover*. A move
//!    that needs a copy in the region does not start.
//! 3. Once no region is unreachable, the layout is balanced again, and each handover runs as a move
//!    from the partition's layout to itself. All owners copy from each other and from the *former
//!    owners* that were bypassed.
//!
//! # Invariants
//!
//! * A move records its handover in the command that starts it. Bypassing a region restarts the
//!   moves that are copying.
//! * Until a handover is complete, the former owners keep their rows and cannot retire, and the
//!   partition's reap floor does not rise. Their rows can therefore neither be lost nor undo a
//!   delete.
//!
//! # Edge cases
//!
//! A bypass lasts until the region returns, so that a node that joins after a forced removal does
//! not stall.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::plant;
use crate::ring::Ring;
use crate::types::{KeyspaceId, NodeId, PartitionId};

/// The keyspaces whose copy of a partition bypassed a region, each with its former owners there.
/// A keyspace has no former owners if all of the bypassed nodes remained owners.
pub type Handover = BTreeMap<KeyspaceId, BTreeSet<NodeId>>;

type NodesByKeyspace = BTreeMap<KeyspaceId, BTreeSet<NodeId>>;

/// The regions that partition moves cannot rely on, and the pending handovers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionOutages {
    pub(super) unreachable: BTreeSet<String>,
    /// The unreachable regions that moves do not wait for.
    pub(super) bypassed: BTreeSet<String>,
    /// Copied on write, because most commands do not change it.
    handovers: Arc<BTreeMap<PartitionId, Handover>>,
    /// For the pending handovers whose move had no source to copy from, the bypassed owners. Only
    /// they have the rows from before the move.
    #[serde(default)]
    sole_holders: Arc<BTreeMap<PartitionId, NodesByKeyspace>>,
}

impl RegionOutages {
    /// Returns whether no region is recorded as unreachable, and no handover is pending.
    pub fn is_empty(&self) -> bool {
        self.unreachable.is_empty() && self.handovers.is_empty()
    }

    /// Returns the regions that are recorded as unreachable. Regions are recorded only when
    /// partitions have to move.
    pub fn unreachable_regions(&self) -> &BTreeSet<String> {
        &self.unreachable
    }

    /// Returns whether an operator has allowed moves to proceed without `region`.
    pub fn is_bypassed(&self, region: &str) -> bool {
        self.bypassed.contains(region)
    }

    /// Returns the pending handovers.
    pub fn handovers(&self) -> &BTreeMap<PartitionId, Handover> {
        &self.handovers
    }

    /// Iterates over the handovers that may start. None does while a region is unreachable, because
    /// it would wait for the owners there and block other moves of its partition.
    pub(super) fn due_handovers(&self) -> impl Iterator<Item = (&PartitionId, &Handover)> {
        self.handovers.iter().take_while(|_| self.unreachable.is_empty())
    }

    /// Returns the former owners of a keyspace's partition, or `None` if it needs no handover.
    pub fn former_owners(
        &self,
        keyspace: KeyspaceId,
        partition: PartitionId,
    ) -> Option<&BTreeSet<NodeId>> {
        self.handovers.get(&partition)?.get(&keyspace)
    }

    /// Returns whether `node` must keep its rows of a keyspace's partition for a handover.
    pub fn is_former_owner(
        &self,
        node: NodeId,
        keyspace: KeyspaceId,
        partition: PartitionId,
    ) -> bool {
        self.former_owners(keyspace, partition).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Returns whether an owner may lack all of the older rows of a keyspace's partition until the
    /// handover, although it has lost no data.
    pub fn may_lack_old_rows(
        &self,
        node: NodeId,
        keyspace: KeyspaceId,
        partition: PartitionId,
    ) -> bool {
        plant!(EmptyOwnerCountsAsIntact, return false);
        let holders = self.sole_holders.get(&partition).and_then(|it| it.get(&keyspace));
        holders.is_some_and(|nodes| !nodes.contains(&node))
    }

    /// Returns the number of partitions that `node` must still hand over.
    pub(super) fn handover_count_of(&self, node: NodeId) -> usize {
        let lists_node = |handover: &&Handover| handover.values().any(|it| it.contains(&node));
        self.handovers.values().filter(lists_node).count()
    }

    /// Returns whether a move from `old` to `new` needs none of the owners in unreachable regions,
    /// because it replaces owners in other regions one for one. `takes_part` returns whether a
    /// departing owner can pass on its rows and reject outdated requests.
    ///
    /// A coordinator may still use the old ring. If its quorum has no departing owner, it is a
    /// quorum on the new ring too. Otherwise the departing owners either reject the request or pass
    /// the write to their successors.
    pub fn preserves_overlap(
        &self,
        old: &Ring,
        new: &Ring,
        partition: PartitionId,
        takes_part: impl Fn(NodeId) -> bool,
    ) -> bool {
        let can_be_copied =
            |node: NodeId| takes_part(node) && !self.unreachable.contains(old.region_of(node));
        old.is_replaced_one_for_one(new, partition)
            && old.departing_owners(new, partition).all(can_be_copied)
    }

    /// Returns whether a move from `old` to `new` cannot complete even with a bypass, because the
    /// partition gets a new owner in an unreachable region or is left with owners only there.
    pub(super) fn blocks_move(&self, old: &Ring, new: &Ring, partition: PartitionId) -> bool {
        let is_unreachable = |node: &NodeId| self.unreachable.contains(new.region_of(*node));
        let owners = new.primaries(partition);
        let mut gained = owners.iter().filter(|node| !old.primaries(partition).contains(node));
        self.affects(new, partition)
            && !old.has_same_quorums(new, partition)
            && (gained.any(is_unreachable) || owners.iter().all(is_unreachable))
    }

    /// Returns whether a partition has an owner on `ring` in an unreachable region.
    pub fn affects(&self, ring: &Ring, partition: PartitionId) -> bool {
        let mut owners = ring.primaries(partition).iter();
        owners.any(|node| self.unreachable.contains(ring.region_of(*node)))
    }

    pub(super) fn add_handover(
        &mut self,
        keyspace: KeyspaceId,
        partition: PartitionId,
        former_owners: BTreeSet<NodeId>,
    ) {
        let handover = Arc::make_mut(&mut self.handovers).entry(partition).or_default();
        handover.entry(keyspace).or_default().extend(former_owners);
    }

    /// Records that only `holders` have the rows of a keyspace's partition, unless an earlier move
    /// has already left it without a source.
    pub(super) fn add_sole_holders(
        &mut self,
        keyspace: KeyspaceId,
        partition: PartitionId,
        holders: BTreeSet<NodeId>,
    ) {
        let by_keyspace = Arc::make_mut(&mut self.sole_holders).entry(partition).or_default();
        by_keyspace.entry(keyspace).or_insert(holders);
    }

    pub(super) fn finish_handover(&mut self, partition: PartitionId) {
        Arc::make_mut(&mut self.sole_holders).remove(&partition);
        Arc::make_mut(&mut self.handovers).remove(&partition);
    }

    /// Stops waiting for the rows of a node that was removed from the cluster.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        for handover in Arc::make_mut(&mut self.handovers).values_mut() {
            handover.values_mut().for_each(|nodes| _ = nodes.remove(&node));
        }
    }

    /// Cancels the handovers of a keyspace that was dropped.
    pub(super) fn forget_keyspace(&mut self, keyspace: KeyspaceId) {
        for by_partition in [&mut self.handovers, &mut self.sole_holders] {
            Arc::make_mut(by_partition).retain(|_, by_keyspace| {
                by_keyspace.remove(&keyspace);
                !by_keyspace.is_empty()
            });
        }
    }
}
