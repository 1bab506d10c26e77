//! The partition map: where each partition is, where it should be, and the progress of its move.
//!
//! A layout lists the nodes of every partition ([`crate::ring`]). Each partition takes its owners
//! from one layout. A membership change derives a new *target* layout from the previous one, and
//! every partition eventually moves to it.
//! A move goes through phases, and the system group commits each transition in a new
//! ring epoch (the ring's version number). In this table, W is the write quorum:
//!
//! | phase | writes go to | reads go to | ends when |
//! |---|---|---|---|
//! | stable | the owners | the owners | the move starts |
//! | [`MovePhase::Copying`] | W old and W new owners | the old owners | all copies are done |
//! | [`MovePhase::Serving`] | W old and W new owners | the new owners | old owners reject reads |
//! | stable again | the new owners | the new owners | |
//!
//! # Fencing
//!
//! Each request carries the ring epoch that its coordinator used to route it. Each partition has a
//! *fence* for reads and one for writes: the oldest epoch that its replicas still accept.
//!
//! * When copying starts, both fences are raised. This rejects reads and writes from coordinators
//!   that know only the old owners.
//! * When the new owners start serving, the read fence is raised again. This rejects reads from
//!   coordinators that would still read from the old owners.
//!
//! Fencing makes a write from a coordinator with a stale epoch harmless. Only old owners that have
//! not yet learned about the move acknowledge such a write. An old owner lets the new owners copy
//! its rows only after it has learned about the move, so that copy includes the write.
//!
//! During a move, a majority read takes both sets of owners into account. It ensures that enough
//! owners in each set have the value that it returns, just as a write does, so that a later read
//! cannot return an older value.
//!
//! # Invariants
//!
//! * A partition has at most one move in progress, and is read from one set of owners in any epoch.
//! * A move either completes at its destination layout, or is aborted in the copying phase. If the
//!   target layout changes during a move, the partition moves again afterward.
//! * Each keyspace has exactly one replication factor (N, or replicas per region) in a given
//!   layout. When it changes, all partitions move to a new layout, even if the new layout has the same members.
//! * The epoch increases with every phase transition, and a partition's fences never decrease.
//!
//! # Edge cases
//!
//! The rules for moves also hold within each region. All owners of a region copy if their number
//! falls, and all other owners if it falls to zero. Stale owners must not form a majority in a
//! region whose owners change.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster::system::outages::RegionOutages;
use crate::cluster::system::replication::{FactorByLayout, LayoutId};
use crate::plant;
pub use crate::ring::partition_ids;
use crate::ring::{Layout, OwnerChange, Partitioning, ReplicationFactor, Ring, RingMember};
use crate::types::{Epoch, NodeId, PartitionId};

/// The phase of a partition move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// The new owners are copying the rows.
    Copying {
        /// The nodes that have not finished copying.
        waiting: BTreeSet<NodeId>,
    },
    /// The new owners serve reads.
    Serving {
        /// The ring epoch in which the new owners started serving reads.
        since: Epoch,
    },
}

/// An in-progress move of a partition to the owners that another ring layout assigns
/// to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveMove {
    /// The ring layout that the partition is moving to.
    pub(crate) to: LayoutId,
    /// The ring epoch in which the move started.
    pub since: Epoch,
    /// The current phase.
    pub phase: MovePhase,
}

/// The placement of one partition: its current ring layout, its [fence](self#fencing), and its move
/// in progress, if any.
///
/// Stored only for partitions that are moving or differ from the map's defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartitionPlacement {
    layout: LayoutId,
    fence: Epoch,
    moving: Option<ActiveMove>,
}

/// The placement of all partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMap {
    layouts: BTreeMap<LayoutId, Layout>,
    /// The ring layout used by all partitions that have no entry in `overrides`.
    default_layout: LayoutId,
    target: LayoutId,
    /// The minimum ring epoch that requests must carry, for partitions that have no entry in
    /// `overrides`.
    fence: Epoch,
    /// The ID of the oldest layout that uses the current replication factor of every keyspace.
    /// Older layouts must not be reused as the target layout.
    oldest_target: LayoutId,
    /// Copied on write, because most commands do not change it.
    overrides: Arc<BTreeMap<PartitionId, PartitionPlacement>>,
    #[serde(default, skip_serializing_if = "RegionOutages::is_empty")]
    pub(super) outages: RegionOutages,
}

/// The routing information of one partition. Its ring layouts determine the owners, and its
/// [fences](self#fencing) determine which requests they accept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionLocation {
    /// The ring layout that determines the partition's current owners.
    pub layout: LayoutId,
    /// While the partition is moving: the destination layout, and whether reads have already
    /// switched to that layout's owners.
    pub next: Option<(LayoutId, bool)>,
    /// The oldest ring epoch accepted for writes. A write that was routed with an older ring is
    /// rejected.
    pub write_fence: Epoch,
    /// The oldest ring epoch accepted for reads. A read that was routed with an older ring is
    /// rejected.
    pub read_fence: Epoch,
}

impl PartitionLocation {
    /// Returns whether the partition is in a [handover](crate::cluster::system::outages), which is
    /// a move from a layout to itself.
    pub fn is_in_handover(&self) -> bool {
        self.next.is_some_and(|(to, _)| to == self.layout)
    }

    /// Returns the ID of the ring layout whose owners serve the partition's reads.
    pub fn layout_for_reads(&self) -> LayoutId {
        match self.next {
            Some((to, true)) => to,
            _ => self.layout,
        }
    }
}

impl PartitionMap {
    /// Returns a map in which all partitions are placed on `members` and none is moving.
    pub(super) fn new(
        partitioning: Partitioning,
        members: &[RingMember],
        factors: &BTreeSet<FactorByLayout>,
    ) -> PartitionMap {
        let first = LayoutId(1);
        let layout = Layout::new(partitioning, members, all_factors(factors))
            .expect("invariant: members were validated when they were added");
        PartitionMap {
            layouts: BTreeMap::from([(first, layout)]),
            default_layout: first,
            target: first,
            oldest_target: first,
            ..PartitionMap::default()
        }
    }

    /// Returns the ring layouts in use: the target layout, and every layout that a
    /// partition currently uses or is moving to.
    #[cfg(test)]
    pub(crate) fn layouts(&self) -> &BTreeMap<LayoutId, Layout> {
        &self.layouts
    }

    /// Returns the ID of the target layout, to which all partitions should move.
    pub fn target_layout_id(&self) -> LayoutId {
        self.target
    }

    /// Returns whether the target layout must be replaced because a keyspace's replication factor
    /// has changed since it was set.
    pub(super) fn is_target_outdated(&self) -> bool {
        self.target < self.oldest_target
    }

    /// Returns the layout to which all partitions should move.
    pub(crate) fn target_layout(&self) -> &Layout {
        let target = self.layouts.get(&self.target);
        target.expect("invariant: the target layout is never pruned")
    }

    /// Returns whether all partition moves are complete, so that every partition uses the target
    /// layout.
    pub fn is_settled(&self) -> bool {
        self.default_layout == self.target && self.overrides.is_empty()
    }

    /// Returns the unreachable regions, and the rows that they must still hand over.
    pub fn outages(&self) -> &RegionOutages {
        &self.outages
    }

    /// Returns whether all partition moves are complete, and no handover is due.
    pub fn is_idle(&self) -> bool {
        self.is_settled() && self.outages.due_handovers().next().is_none()
    }

    /// Returns the ring layouts that determine a partition's owners, and the minimum epochs for its
    /// reads and writes.
    pub fn locate_partition(&self, partition: PartitionId) -> PartitionLocation {
        let default_placement = self.default_placement();
        let placement = self.overrides.get(&partition).unwrap_or(&default_placement);
        let (next, write_fence, read_fence) = match &placement.moving {
            None => (None, placement.fence, placement.fence),
            Some(ActiveMove { to, since, phase }) => match phase {
                MovePhase::Copying { .. } => (Some((*to, false)), *since, *since),
                MovePhase::Serving { since: serving_since } => {
                    (Some((*to, true)), *since, *serving_since)
                }
            },
        };
        PartitionLocation { layout: placement.layout, next, write_fence, read_fence }
    }

    /// Returns the placement of the partitions that have no entry in `overrides`.
    fn default_placement(&self) -> PartitionPlacement {
        PartitionPlacement { layout: self.default_layout, fence: self.fence, moving: None }
    }

    /// Returns the moves in progress, each with its partition and source layout.
    pub fn active_moves(&self) -> impl Iterator<Item = (PartitionId, LayoutId, &ActiveMove)> {
        self.overrides.iter().filter_map(|(partition, placement)| {
            placement.moving.as_ref().map(|moving| (*partition, placement.layout, moving))
        })
    }

    /// Returns the partitions that need to move but have not started.
    pub fn partitions_awaiting_move(
        &self,
        partitions: u32,
    ) -> impl Iterator<Item = PartitionId> + '_ {
        partition_ids(partitions).filter(|partition| match self.overrides.get(partition) {
            None => self.default_layout != self.target,
            Some(placement) => placement.moving.is_none() && placement.layout != self.target,
        })
    }

    /// Returns the number of partitions that are moving or waiting to move.
    pub fn unfinished_move_count(&self, partitions: u32) -> usize {
        self.partitions_awaiting_move(partitions).count() + self.active_moves().count()
    }

    /// Returns whether `node` is in any ring layout that is still in use.
    pub(crate) fn contains_node(&self, node: NodeId) -> bool {
        self.layouts.values().any(|layout| layout.member(node).is_some())
    }

    /// Returns whether every layout in use has a member in the regions of `factor`.
    pub(super) fn has_owners_in_all_layouts(&self, factor: &ReplicationFactor) -> bool {
        let may_own = |member: &RingMember| factor.includes_region(&member.region);
        self.layouts.values().all(|layout| layout.members().iter().any(may_own))
    }

    /// Makes every layout in use serve `factor`. No owner of an existing keyspace changes.
    pub(super) fn extend_layouts_for(&mut self, factor: &ReplicationFactor) {
        self.layouts.values_mut().for_each(|layout| *layout = layout.extended_for(factor));
    }
}

/// Iterates over the current and the previous replication factors.
fn all_factors(factors: &BTreeSet<FactorByLayout>) -> impl Iterator<Item = &ReplicationFactor> {
    factors.iter().flat_map(|factor| {
        factor.previous.iter().map(|(_, previous)| previous).chain([&factor.current])
    })
}

/// The ring of each layout, for one replication factor.
pub type LayoutRings = Arc<BTreeMap<LayoutId, Arc<Ring>>>;

/// The rings of all layouts, for every replication factor in use.
pub struct RingsByFactor {
    /// The rings, keyed by replication factor. Each key gives a factor for every ring layout
    ///, and keyspaces with equal factors share one entry.
    pub by_factor: BTreeMap<FactorByLayout, LayoutRings>,
}

impl RingsByFactor {
    /// Builds a ring for each combination of layout and replication factor.
    pub(super) fn new(map: &PartitionMap, factors: &BTreeSet<FactorByLayout>) -> RingsByFactor {
        let rings_for = |factors: &FactorByLayout| {
            let rings = map.layouts.iter().map(|(id, layout)| {
                (*id, Arc::new(Ring::from_layout(layout, factors.for_layout(*id))))
            });
            (factors.clone(), Arc::new(rings.collect()))
        };
        RingsByFactor { by_factor: factors.iter().map(rings_for).collect() }
    }

    /// Returns the ring of a layout for the given replication factor.
    pub(super) fn ring(&self, factors: &FactorByLayout, layout: LayoutId) -> Option<&Ring> {
        self.by_factor.get(factors)?.get(&layout).map(Arc::as_ref)
    }

    /// Returns the owners of a partition in a layout, for the given replication factor.
    fn owners_for_factor(
        &self,
        factors: &FactorByLayout,
        layout: LayoutId,
        partition: PartitionId,
    ) -> &[NodeId] {
        self.ring(factors, layout).map_or(&[], |ring| ring.primaries(partition))
    }

    /// Returns the owners of a partition in a layout, across all replication factors.
    pub(super) fn all_owners(&self, layout: LayoutId, partition: PartitionId) -> BTreeSet<NodeId> {
        let owners = |factors: &FactorByLayout| self.owners_for_factor(factors, layout, partition);
        self.by_factor.keys().flat_map(owners).copied().collect()
    }

    /// Returns the nodes that gain and lose a partition between two layouts, across all replication
    /// factors. The destination layout is looked up in `to_rings`, which may be `self`.
    pub(super) fn owner_change(
        &self,
        from: LayoutId,
        to_rings: &RingsByFactor,
        to: LayoutId,
        partition: PartitionId,
    ) -> OwnerChange {
        let mut gained = BTreeSet::new();
        let mut lost = BTreeSet::new();
        for factors in self.by_factor.keys() {
            let old = self.owners_for_factor(factors, from, partition);
            let new = to_rings.owners_for_factor(factors, to, partition);
            gained.extend(new.iter().filter(|node| !old.contains(node)));
            lost.extend(old.iter().filter(|node| !new.contains(node)));
        }
        let gained = gained.into_iter().collect();
        let lost = lost.into_iter().collect();
        OwnerChange { partition, gained, lost }
    }

    /// Iterates over the rings of two layouts, with one pair for each replication factor.
    pub(super) fn ring_pairs(
        &self,
        a: LayoutId,
        b: LayoutId,
    ) -> impl Iterator<Item = (&Ring, &Ring)> {
        self.by_factor
            .values()
            .filter_map(move |rings| Some((&**rings.get(&a)?, &**rings.get(&b)?)))
    }

    /// Returns the nodes that must fetch the partition's rows when it moves from layout `from` to
    /// layout `to`.
    ///
    /// * Normally these are the nodes that become owners. An owner that changes its region counts
    ///   as a new owner in that region.
    /// * If the partition ends up with fewer owners, all remaining owners fetch the rows, because a
    ///   departing owner may have newer rows than they do. The same applies to the owners in one
    ///   region, so that the region's local quorums keep the writes that they acknowledged. If a
    ///   region loses its last owner, the owners in all other regions take over those writes.
    /// * If the replication factor changes, all owners fetch the rows. R and W may have changed too,
    ///   and a read with the new R might otherwise miss a write that was acknowledged with the old
    ///   W.
    pub(super) fn nodes_needing_partition_copy(
        &self,
        from: LayoutId,
        to: LayoutId,
        partition: PartitionId,
    ) -> BTreeSet<NodeId> {
        let mut receivers = BTreeSet::new();
        for (old, new) in self.ring_pairs(from, to) {
            let mut old_regions = old.owners_by_region(partition);
            let new_regions = new.owners_by_region(partition);
            let copy_everywhere = old.factor() != new.factor()
                || new.replicas_per_partition() < old.replicas_per_partition()
                || old_regions.keys().any(|region| !new_regions.contains_key(region));
            for (region, owners) in new_regions {
                let old_owners = old_regions.remove(region).unwrap_or_default();
                let all_copy = copy_everywhere || owners.len() < old_owners.len();
                receivers
                    .extend(owners.iter().filter(|node| all_copy || !old_owners.contains(node)));
            }
        }
        receivers
    }
}

impl PartitionMap {
    /// Starts moving the given partitions to the target layout, skipping those that are already
    /// moving or already use that layout. Returns whether any move started.
    pub(super) fn start_moves(
        &mut self,
        partitions: &BTreeSet<PartitionId>,
        rings: &RingsByFactor,
        epoch: Epoch,
    ) -> bool {
        let to = self.target;
        let mut started = false;
        for partition in partitions {
            let placement = self.placement_mut(*partition);
            if placement.moving.is_none() && placement.layout != to {
                let waiting = rings.nodes_needing_partition_copy(placement.layout, to, *partition);
                plant!(ReadsFlippedBeforeSync, let waiting = BTreeSet::new());
                let phase = match waiting.is_empty() {
                    true => MovePhase::Serving { since: epoch },
                    false => MovePhase::Copying { waiting },
                };
                placement.moving = Some(ActiveMove { to, since: epoch, phase });
                started = true;
            }
        }
        started
    }

    /// Starts the handover of a partition to `owners`, unless the partition is moving or must move
    /// first. Returns whether the handover started.
    pub(super) fn start_handover(
        &mut self,
        partition: PartitionId,
        owners: BTreeSet<NodeId>,
        epoch: Epoch,
    ) -> bool {
        let to = self.target;
        let location = self.locate_partition(partition);
        let can_start = location.next.is_none() && location.layout == to;
        if can_start {
            let phase = MovePhase::Copying { waiting: owners };
            self.placement_mut(partition).moving = Some(ActiveMove { to, since: epoch, phase });
        }
        can_start
    }

    /// Records that `node` has copied all rows of the given partitions. Returns whether anything
    /// changed.
    ///
    /// `partitions` maps each partition to the ring epoch in which its move started, so that
    /// reports about earlier moves can be ignored. When the last node finishes copying a partition,
    /// the partition's new owners start serving reads, as of the ring epoch `epoch`.
    pub(super) fn record_copied_partitions(
        &mut self,
        node: NodeId,
        partitions: &BTreeMap<PartitionId, Epoch>,
        epoch: Epoch,
    ) -> bool {
        let mut changed = false;
        for (partition, prepared) in partitions {
            let placement = Arc::make_mut(&mut self.overrides).get_mut(partition);
            let moving = placement.and_then(|placement| placement.moving.as_mut());
            let Some(moving) = moving.filter(|moving| moving.since == *prepared) else { continue };
            if let MovePhase::Copying { waiting } = &mut moving.phase {
                changed |= waiting.remove(&node);
                if waiting.is_empty() {
                    moving.phase = MovePhase::Serving { since: epoch };
                }
            }
        }
        changed
    }

    /// Completes the moves of the given partitions that are in the serving phase. Returns whether
    /// any move completed.
    pub(super) fn complete_moves(&mut self, partitions: &BTreeSet<PartitionId>) -> bool {
        let mut completed = false;
        for partition in partitions {
            let Some(placement) = Arc::make_mut(&mut self.overrides).get_mut(partition) else {
                continue;
            };
            let moving = placement.moving.take();
            match moving {
                Some(ActiveMove { to, phase: MovePhase::Serving { since }, .. }) => {
                    if placement.layout == to {
                        self.outages.finish_handover(*partition);
                    }
                    placement.layout = to;
                    placement.fence = since;
                    completed = true;
                }
                other => placement.moving = other,
            }
        }
        completed
    }

    /// Aborts moves to the removed `node`. A move is aborted if it is still in the copying phase
    /// and its destination layout contains `node`. The partitions stay with their old owners, which
    /// still serve reads.
    pub(super) fn abort_copies_to(&mut self, node: NodeId) {
        let includes_node = |(_, layout): &(&LayoutId, &Layout)| layout.member(node).is_some();
        let layouts: BTreeSet<LayoutId> =
            self.layouts.iter().filter(includes_node).map(|(id, _)| *id).collect();
        self.abort_copies(|_, to| layouts.contains(&to));
    }

    /// Aborts each move in the copying phase if `condition` is true for the move's source and
    /// destination layouts.
    pub(super) fn abort_copies(&mut self, condition: impl Fn(LayoutId, LayoutId) -> bool) {
        for placement in Arc::make_mut(&mut self.overrides).values_mut() {
            let from = placement.layout;
            let aborted = placement.moving.take_if(|moving| {
                matches!(moving.phase, MovePhase::Copying { .. }) && condition(from, moving.to)
            });
            if let Some(moving) = aborted {
                // The aborted move raised the fence. Keep the raised value, because it must never
                // decrease.
                placement.fence = moving.since;
            }
        }
    }

    /// Makes `node`, which has lost its data, repeat its copy of each partition that is moving to
    /// it and is still in the copying phase. Handovers start again from the beginning.
    pub(super) fn restart_copies_to(&mut self, node: NodeId, rings: &RingsByFactor) {
        self.abort_copies(|from, to| from == to);
        for (partition, placement) in Arc::make_mut(&mut self.overrides) {
            let Some(moving) = &mut placement.moving else { continue };
            let receivers =
                rings.nodes_needing_partition_copy(placement.layout, moving.to, *partition);
            if let MovePhase::Copying { waiting } = &mut moving.phase
                && receivers.contains(&node)
            {
                waiting.insert(node);
            }
        }
    }

    /// Returns the ID for the next new layout.
    fn next_layout_id(&self) -> LayoutId {
        LayoutId(self.layouts.keys().next_back().map_or(0, |id| id.0) + 1)
    }

    /// Prevents all existing ring layouts from being used as the target. Called when a keyspace's
    /// replication factor has changed, because the existing layouts imply the old factor. Returns
    /// the ID of the next layout, which will be the first to use the new factor.
    pub(super) fn mark_layouts_outdated(&mut self) -> LayoutId {
        self.oldest_target = self.next_layout_id();
        self.oldest_target
    }

    /// Sets the target layout, which all partitions should move to, to a layout of `members`. A
    /// partition whose owners are the same in the new layout switches to it immediately, without
    /// copying any data.
    pub(super) fn set_target_layout(
        &mut self,
        members: &[RingMember],
        factors: &BTreeSet<FactorByLayout>,
    ) {
        // Reuse an existing layout with the same members, unless it predates a change of N. A
        // change that is undone in time then moves nothing.
        let mut existing = self.layouts.range(self.oldest_target..);
        let existing = existing.find(|(_, layout)| layout.members() == members).map(|(id, _)| *id);
        let id = existing.unwrap_or_else(|| {
            let id = self.next_layout_id();
            let layout = self.target_layout().with_members(members, all_factors(factors));
            let layout = layout.expect("invariant: members were validated when they were added");
            let layout = self.freeze_unreachable_regions(layout);
            self.layouts.insert(id, layout);
            id
        });
        self.target = id;
        let partitions = self.target_layout().partitioning().partition_count();
        let rings = RingsByFactor::new(self, factors);
        for partition in partition_ids(partitions) {
            let location = self.locate_partition(partition);
            let mut pairs = rings.ring_pairs(location.layout, id);
            if location.next.is_none() && pairs.all(|(a, b)| a.has_same_quorums(b, partition)) {
                self.placement_mut(partition).layout = id;
            }
        }
    }

    /// Returns `balanced`, or if regions are unreachable, a variant that moves nothing in them.
    fn freeze_unreachable_regions(&self, balanced: Layout) -> Layout {
        plant!(UnreachableRegionRebalanced, return balanced);
        let frozen = self.outages.unreachable_regions();
        if frozen.is_empty() {
            return balanced;
        }
        balanced.with_frozen_regions(frozen, |partition| {
            &self.layouts[&self.locate_partition(partition).layout_for_reads()]
        })
    }

    /// Drops unused layouts and per-partition entries. Must be called after every change.
    pub(super) fn prune_unused_entries(&mut self, partitions: u32) {
        // Once every partition has reached the target layout, make that layout the default and drop
        // the per-partition entries. A partition's fence must never decrease, so the default fence
        // becomes the highest fence among those entries.
        let arrived = |placement: &PartitionPlacement| {
            placement.moving.is_none() && placement.layout == self.target
        };
        let all = self.overrides.len() == partitions as usize || self.default_layout == self.target;
        if all && self.overrides.values().all(arrived) {
            self.default_layout = self.target;
            let highest = self.overrides.values().map(|placement| placement.fence).max();
            self.fence = self.fence.max(highest.unwrap_or_default());
            self.overrides = Arc::default();
        }
        let mut used = BTreeSet::from([self.default_layout, self.target]);
        used.extend(self.overrides.values().map(|placement| placement.layout));
        used.extend(self.active_moves().map(|(_, _, moving)| moving.to));
        self.layouts.retain(|id, _| used.contains(id));
    }

    fn placement_mut(&mut self, partition: PartitionId) -> &mut PartitionPlacement {
        let default_placement = self.default_placement();
        Arc::make_mut(&mut self.overrides).entry(partition).or_insert(default_placement)
    }
}
