//! Applies the commands that concern [unreachable regions](crate::cluster::system::outages), and
//! adjusts the partition moves that start during an outage or end one.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::command::SystemReply;
use crate::cluster::system::outages::Handover;
use crate::cluster::system::partition_map::RingsByFactor;
use crate::cluster::system::state::SystemState;
use crate::ring::Ring;
use crate::types::{Epoch, KeyspaceId, NodeId, PartitionId};

/// A keyspace whose quorums a move changes.
struct ChangedKeyspace<'r> {
    id: KeyspaceId,
    old: &'r Ring,
    new: &'r Ring,
}

impl SystemState {
    /// Records the regions that are unreachable. Any other region is no longer bypassed.
    pub(in crate::cluster::system) fn set_unreachable_regions(
        &mut self,
        regions: BTreeSet<String>,
    ) -> SystemReply {
        let bypassed = &self.partition_map.outages.bypassed & &regions;
        let changed = self.set_outages(regions, bypassed);
        self.finish_ring_change(changed)
    }

    /// Lets partition moves proceed without `regions`, until they are reachable again.
    pub(super) fn bypass_regions(&mut self, regions: &BTreeSet<String>) -> SystemReply {
        let outages = &self.partition_map.outages;
        let changed = self.set_outages(&outages.unreachable | regions, &outages.bypassed | regions);
        self.finish_ring_change(changed)
    }

    /// Stops waiting for the rows of a node that was removed, and for regions that have no members
    /// left.
    pub(super) fn remove_from_outages(&mut self, node: NodeId) {
        self.partition_map.outages.forget_node(node);
        if !self.partition_map.outages.bypassed.is_empty() {
            // The node may have been the last source of a copy, which its handover must record.
            self.partition_map.abort_copies(|_, _| true);
        }
        let remaining: BTreeSet<String> = self.regions().into_iter().map(str::to_owned).collect();
        let outages = &self.partition_map.outages;
        self.set_outages(&outages.unreachable & &remaining, &outages.bypassed & &remaining);
    }

    /// Sets both sets of regions, derives a target layout for them, and returns whether they changed.
    fn set_outages(&mut self, unreachable: BTreeSet<String>, bypassed: BTreeSet<String>) -> bool {
        let map = &mut self.partition_map;
        let is_same_outage = unreachable == map.outages.unreachable;
        if is_same_outage && bypassed == map.outages.bypassed {
            return false;
        }
        // A copy in progress may be waiting for the added regions, and has recorded no handover.
        if !unreachable.is_subset(&map.outages.unreachable)
            || !bypassed.is_subset(&map.outages.bypassed)
        {
            map.abort_copies(|_, _| true);
        }
        map.outages.unreachable = unreachable;
        map.outages.bypassed = bypassed;
        if !is_same_outage {
            map.mark_layouts_outdated();
            self.set_target_layout_to_active_members();
        }
        true
    }

    /// Records the handovers of the moves that started in `epoch`, and stops these moves from
    /// waiting for copies in bypassed regions.
    pub(super) fn bypass_regions_in_new_moves(&mut self, rings: &RingsByFactor, epoch: Epoch) {
        if self.partition_map.outages.bypassed.is_empty() {
            return;
        }
        let started = self.partition_map.active_moves().filter(|(.., it)| it.since == epoch);
        let started: Vec<_> =
            started.map(|(partition, from, it)| (partition, from, it.to)).collect();
        for (partition, from, to) in started {
            let changed = self.quorum_keyspaces().filter_map(|keyspace| {
                let factors = keyspace.factor_by_layout();
                let (old, new) = rings.ring(&factors, from).zip(rings.ring(&factors, to))?;
                let is_changed = !old.has_same_quorums(new, partition);
                is_changed.then_some(ChangedKeyspace { id: keyspace.id, old, new })
            });
            let changed: Vec<ChangedKeyspace<'_>> = changed.collect();
            changed.iter().for_each(|keyspace| self.record_handover(keyspace, partition));
            for node in rings.nodes_needing_partition_copy(from, to, partition) {
                if changed.iter().all(|keyspace| self.can_skip_copy(node, keyspace, partition)) {
                    let copied = BTreeMap::from([(partition, epoch)]);
                    self.partition_map.record_copied_partitions(node, &copied, epoch);
                }
            }
        }
    }

    /// Records a handover if the keyspace's partition has an old owner in a bypassed region.
    fn record_handover(&mut self, keyspace: &ChangedKeyspace<'_>, partition: PartitionId) {
        let ChangedKeyspace { id, old, new } = *keyspace;
        let outages = &self.partition_map.outages;
        let owners = old.primaries(partition).iter().copied();
        let (bypassed, sources): (BTreeSet<NodeId>, BTreeSet<NodeId>) = owners
            .filter(|node| self.members.contains_key(node))
            .partition(|node| outages.is_bypassed(old.region_of(*node)));
        if bypassed.is_empty() {
            // If the last owner was lost since an earlier move, only its former owners have the rows.
            let former_owners = outages.former_owners(id, partition).filter(|_| sources.is_empty());
            if let Some(holders) = former_owners.cloned() {
                self.partition_map.outages.add_sole_holders(id, partition, holders);
            }
            return;
        }
        let former_owners = old.departing_owners(new, partition).filter(|it| bypassed.contains(it));
        self.partition_map.outages.add_handover(id, partition, former_owners.collect());
        if sources.is_empty() {
            self.partition_map.outages.add_sole_holders(id, partition, bypassed);
        }
    }

    /// Returns whether the copy of a keyspace's partition to `node` can wait for the handover.
    ///
    /// The node must be an owner already, or it would serve reads without any rows. An owner in a
    /// reachable region must remain, to which the other departing owners can pass their rows.
    fn can_skip_copy(
        &self,
        node: NodeId,
        keyspace: &ChangedKeyspace<'_>,
        partition: PartitionId,
    ) -> bool {
        let ChangedKeyspace { old, new, .. } = *keyspace;
        let is_bypassed =
            |ring: &Ring, node| self.partition_map.outages.is_bypassed(ring.region_of(node));
        let owners = new.primaries(partition);
        !owners.contains(&node)
            || (is_bypassed(new, node)
                && is_bypassed(old, node)
                && old.primaries(partition).contains(&node)
                && owners.iter().any(|owner| !is_bypassed(new, *owner)))
    }

    /// Starts the due handovers of `partitions`, and returns whether any started.
    pub(super) fn start_handovers(
        &mut self,
        partitions: &BTreeSet<PartitionId>,
        rings: &RingsByFactor,
        epoch: Epoch,
    ) -> bool {
        let due = self.partition_map.outages.due_handovers();
        let due = due.filter(|(partition, _)| partitions.contains(partition));
        let due: Vec<_> = due
            .map(|(id, handover)| (*id, self.handover_receivers(rings, *id, handover)))
            .collect();
        let mut started = false;
        for (partition, owners) in due {
            started |= self.partition_map.start_handover(partition, owners, epoch);
        }
        started
    }

    /// Returns the nodes that copy a partition in its handover: its owners in the target layout.
    pub(in crate::cluster::system) fn handover_receivers(
        &self,
        rings: &RingsByFactor,
        partition: PartitionId,
        handover: &Handover,
    ) -> BTreeSet<NodeId> {
        let target = self.partition_map.target_layout_id();
        let keyspaces = handover.keys().filter_map(|id| self.keyspace(*id));
        let rings = keyspaces.filter_map(|it| rings.ring(&it.factor_by_layout(), target));
        rings.flat_map(|ring| ring.primaries(partition)).copied().collect()
    }
}
