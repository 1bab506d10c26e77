//! Applies the commands that add nodes to the ring, remove nodes from the ring, and advance the
//! resulting partition moves.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::command::{ApplyResult, SystemReply};
use crate::cluster::system::planner::PlanScope;
use crate::cluster::system::rejection::SystemRejection;
use crate::cluster::system::state::{RingState, SystemMember, SystemState};
use crate::types::{Epoch, Incarnation, LogIndex, NodeId, PartitionId};

impl SystemState {
    /// Adds members to the ring, takes members off it, or replaces them. Requesting a change that
    /// is already in effect is not an error, because the request may be a retry.
    pub(super) fn change_ring(
        &mut self,
        join: &BTreeSet<NodeId>,
        leave: &BTreeSet<NodeId>,
        replace: &BTreeMap<NodeId, NodeId>,
        expected_epoch: Option<Epoch>,
    ) -> ApplyResult {
        let members = self.members.clone();
        for node in join {
            self.check_not_replaced(*node, "rejoin the ring")?;
            self.set_ring_state(
                *node,
                RingState::Active,
                &[RingState::Waiting, RingState::Leaving],
                "join",
            )?;
        }
        for node in leave {
            self.set_ring_state(*node, RingState::Leaving, &[RingState::Active], "leave")?;
        }
        for (old, new) in replace {
            self.replace_node(*old, *new)?;
        }
        // Check the expected epoch only if the command changed a member. A retry of a command that
        // was already applied changes nothing, and must succeed although it carries the old epoch.
        if members != self.members {
            if self.active_layout().is_empty() {
                return Err(SystemRejection::RingEmpty);
            }
            self.check_keyspaces_keep_a_node(None)?;
            self.check_epoch(expected_epoch)?;
        }
        Ok(self.update_target_layout())
    }

    /// Checks that every keyspace with replicas per region has an active node other than `removed`
    /// in at least one of its regions. Without one, its partitions would have no owner to move to.
    ///
    /// Its other regions may lose all their nodes. The keyspace is then under-replicated until they
    /// get new ones.
    pub(super) fn check_keyspaces_keep_a_node(
        &self,
        removed: Option<NodeId>,
    ) -> Result<(), SystemRejection> {
        let has_node = |(region, _): (&str, u32)| {
            self.members.iter().any(|(node, entry)| {
                let stays = entry.ring_state == RingState::Active && Some(*node) != removed;
                stays && entry.member.region == region
            })
        };
        for keyspace in self.keyspaces() {
            let replicas = &keyspace.regions.replicas;
            if !replicas.is_empty() && !replicas.iter().any(has_node) {
                let keyspace = keyspace.name.clone();
                let replicas = replicas.to_string();
                return Err(SystemRejection::NoNodeInRegions { keyspace, replicas });
            }
        }
        Ok(())
    }

    /// Checks that no other member has replaced `node` by taking over its positions (tokens) on the
    /// ring. A replaced node cannot get those positions back.
    fn check_not_replaced(&self, node: NodeId, action: &str) -> Result<(), SystemRejection> {
        let token_seed = self.members.get(&node).and_then(|entry| entry.token_seed).unwrap_or(node);
        let mut others = self.members.iter().filter(|(other, _)| **other != node);
        if others.any(|(_, entry)| entry.token_seed == Some(token_seed)) {
            let ring_state = "replaced".to_owned();
            let action = action.to_owned();
            return Err(SystemRejection::InvalidRingState { node, ring_state, action });
        }
        Ok(())
    }

    /// Sets a member's ring state to `target`. The current state must be `target` or one of `from`.
    fn set_ring_state(
        &mut self,
        node: NodeId,
        target: RingState,
        from: &[RingState],
        action: &str,
    ) -> Result<&mut SystemMember, SystemRejection> {
        let entry =
            self.members_mut().get_mut(&node).ok_or(SystemRejection::UnknownMember { node })?;
        if entry.ring_state != target && !from.contains(&entry.ring_state) {
            let ring_state = entry.ring_state.name().to_owned();
            return Err(SystemRejection::InvalidRingState {
                node,
                ring_state,
                action: action.to_owned(),
            });
        }
        entry.ring_state = target;
        Ok(entry)
    }

    /// Replaces the node `old` with `new` by giving `new` the same positions (tokens) on the ring.
    /// The new node must not be on the ring yet, because the partitions that it already owned would
    /// then have to move too.
    fn replace_node(&mut self, old: NodeId, new: NodeId) -> Result<(), SystemRejection> {
        let leaving = self.members.get(&old).ok_or(SystemRejection::UnknownMember { node: old })?;
        let token_seed = leaving.token_seed.unwrap_or(old);
        let done = self.members.get(&new).is_some_and(|entry| entry.token_seed == Some(token_seed));
        if done && leaving.ring_state == RingState::Leaving {
            return Ok(());
        }
        self.check_not_replaced(old, "be replaced again")?;
        self.set_ring_state(old, RingState::Leaving, &[RingState::Active], "be replaced")?;
        let action = "replace another node; start it with --join manual";
        let entry = self.set_ring_state(new, RingState::Waiting, &[], action)?;
        entry.ring_state = RingState::Active;
        entry.token_seed = Some(token_seed);
        Ok(())
    }

    /// Starts moving the partitions in `prepare`, and completes the moves of the partitions in
    /// `settle`.
    pub(super) fn advance_partition_moves(
        &mut self,
        prepare: &BTreeSet<PartitionId>,
        settle: &BTreeSet<PartitionId>,
        expected_epoch: Epoch,
    ) -> ApplyResult {
        self.check_epoch(Some(expected_epoch))?;
        let next_epoch = Epoch(self.epoch.0 + 1);
        let rings = self.build_rings();
        let settled = self.partition_map.complete_moves(settle);
        let mut started = self.partition_map.start_moves(prepare, &rings, next_epoch);
        self.bypass_regions_in_new_moves(&rings, next_epoch);
        started |= self.start_handovers(prepare, &rings, next_epoch);
        // The owners of these partitions have changed, so discard the partitions' anti-entropy sync
        // reports. Tombstones are purged once those reports show that every owner has received the
        // tombstones, but the existing reports say nothing about the new owners.
        if settled || started {
            self.reap_state_mut()
                .discard_sync_reports(&prepare.union(settle).copied().collect(), next_epoch);
        }
        Ok(self.finish_ring_change(settled || started))
    }

    /// Records that a node has finished copying the rows of some partitions that are moving to it.
    /// A report from a previous incarnation of the node is ignored. A new incarnation means that
    /// the node has lost its data, including the copied rows.
    pub(super) fn record_copied_partitions(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        partitions: &BTreeMap<PartitionId, Epoch>,
    ) -> ApplyResult {
        let entry = self.members.get(&node).ok_or(SystemRejection::UnknownMember { node })?;
        let is_current_incarnation = entry.member.incarnation == incarnation;
        let next_epoch = Epoch(self.epoch.0 + 1);
        let changed = is_current_incarnation
            && self.partition_map.record_copied_partitions(node, partitions, next_epoch);
        Ok(self.finish_ring_change(changed))
    }

    /// Removes a member that has left the ring gracefully and holds no more data. Succeeds if the
    /// node has already been removed, so that the command can be retried.
    pub(super) fn retire_member(&mut self, index: LogIndex, node: NodeId) -> ApplyResult {
        if !self.removed.contains(&node) {
            self.set_ring_state(
                node,
                RingState::Leaving,
                &[],
                "be retired; it must leave the ring first",
            )?;
            if let Some(reason) = self.reason_cannot_retire(node) {
                return Err(SystemRejection::StillNeeded { node, reason });
            }
            self.delete_member(index, node);
        }
        Ok(SystemReply::Removed { epoch: self.epoch })
    }

    /// Returns the reason why a leaving node cannot be removed from the cluster (retired) yet, or
    /// `None` if it can.
    pub fn reason_cannot_retire(&self, node: NodeId) -> Option<String> {
        if self.partition_map.contains_node(node) {
            return Some(
                "it still owns partitions, or partitions are moving to or from it".to_owned(),
            );
        }
        let handovers = self.partition_map.outages.handover_count_of(node);
        if handovers > 0 {
            return Some(format!("it must still hand over its rows of {handovers} partitions"));
        }
        let placed = self.groups.values().filter(|placement| placement.replica_on(node).is_some());
        let placed = placed.count();
        if placed > 0 {
            return Some(format!("it has replicas of {placed} Raft groups"));
        }
        // Until a Raft group finishes its membership change, it may still use a replica on this
        // node. This is true even if the group's new placement (the nodes that should host its
        // replicas) does not include the node.
        let moving =
            self.groups.values().filter(|placement| placement.former_nodes.contains(&node));
        match moving.count() {
            0 => None,
            groups => {
                Some(format!("{groups} Raft groups are still moving and may have a replica on it"))
            }
        }
    }

    /// Recomputes the target layout after a change to the members' metadata or ring states. Starts
    /// a new ring epoch if it changed.
    pub(super) fn update_target_layout(&mut self) -> SystemReply {
        let retargeted = self.set_target_layout_to_active_members();
        self.finish_ring_change(retargeted)
    }

    /// Sets the target layout, to which all partitions should move, to a layout of the currently
    /// active members, and returns whether it changed.
    /// If its members changed, the placement of all shards is planned again.
    pub(super) fn set_target_layout_to_active_members(&mut self) -> bool {
        let members = self.active_layout();
        let members_changed = members != self.partition_map.target_layout().members();
        if !members_changed && !self.partition_map.is_target_outdated() {
            return false;
        }
        let factors = self.quorum_replication_factors();
        self.partition_map.set_target_layout(&members, &factors);
        if members_changed {
            self.update_group_targets(PlanScope::Cluster);
        }
        true
    }

    /// Finishes a ring command: starts a new ring epoch if `changed` is true, and returns a reply
    /// with the current epoch.
    pub(super) fn finish_ring_change(&mut self, changed: bool) -> SystemReply {
        if changed {
            self.prune_partition_map();
            self.increment_epoch();
        }
        SystemReply::RingChanged { epoch: self.epoch }
    }

    /// Drops the old ring layouts and previous replication settings that no
    /// partition uses any longer.
    pub(super) fn prune_partition_map(&mut self) {
        self.partition_map.prune_unused_entries(self.partitions());
        if self.partition_map.is_settled() {
            self.keyspaces.values_mut().for_each(|keyspace| keyspace.previous = None);
        }
    }

    /// Rejects a conditional command whose expected ring epoch is not the current one.
    pub(super) fn check_epoch(&self, expected: Option<Epoch>) -> Result<(), SystemRejection> {
        match expected.filter(|expected_epoch| *expected_epoch != self.epoch) {
            Some(expected_epoch) => {
                Err(SystemRejection::StaleEpoch { requested: expected_epoch, current: self.epoch })
            }
            None => Ok(()),
        }
    }
}
