//! Applies the commands that assign Raft groups to nodes, force the recovery of groups, and advance
//! the [reap floor](crate::cluster::reaping).
//!
//! Forced recovery is for any group that has permanently lost its majority, including the system
//! group itself. See `raft::recovery`.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::reaping::SyncMark;
use crate::cluster::system::command::{ApplyResult, SystemReply};
use crate::cluster::system::group_moves::GroupMove;
use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::lifecycle::LifecycleCommand;
use crate::cluster::system::placement::{GroupPlacement, allocate_replica_id};
use crate::cluster::system::planner::{PlanScope, plan_targets};
use crate::cluster::system::rejection::SystemRejection;
use crate::cluster::system::state::SystemState;
use crate::plant;
use crate::ring::RingMember;
use crate::types::{
    Epoch, GroupId, Incarnation, KeyspaceId, LogIndex, NodeId, PartitionId, ReplicaId,
};

/// How many replica IDs, ring epochs and revisions a forced recovery of the system group skips.
///
/// The lost nodes may have committed log entries that the surviving node never received. Skipping
/// ahead avoids reusing an ID or epoch that such an entry assigned.
const RECOVERY_ID_GAP: u64 = 1_000_000;

/// How many keyspace numbers a forced recovery of the system group skips.
///
/// The lost nodes may have created keyspaces that the surviving node never learned about, and their
/// numbers must not be reused. The gap is smaller than `RECOVERY_ID_GAP` because keyspace numbers
/// have only 28 bits.
const RECOVERY_KEYSPACE_GAP: u32 = 1_000;

impl SystemState {
    /// Assigns the replicas of Raft groups to other nodes.
    ///
    /// Each move is a compare-and-set on the generation of the group's placement, so retries have
    /// no effect. A move is also ignored if its keyspace was dropped, one of its nodes was removed,
    /// or the keyspace's N has changed.
    pub(super) fn start_group_moves(
        &mut self,
        index: LogIndex,
        moves: &[GroupMove],
    ) -> SystemReply {
        for GroupMove { group, expected_generation, nodes } in moves {
            if let Some(placement) = self.groups.get_mut(group)
                && placement.generation == *expected_generation
                && nodes.len() == placement.target_nodes().len()
                && nodes.iter().all(|node| self.members.contains_key(node))
            {
                placement.move_to(nodes, index, &mut self.next_replica);
            }
        }
        SystemReply::Placed { generation: index.0 }
    }

    /// Records that each of the given Raft groups has finished moving to its assigned nodes.
    ///
    /// Each group comes with the version number (generation) of the assignment that it reached. The
    /// report is ignored if the group has been reassigned since.
    pub(super) fn record_group_moves_finished(
        &mut self,
        groups: &BTreeMap<GroupId, u64>,
    ) -> SystemReply {
        for (group, generation) in groups {
            if let Some(placement) = self.groups.get_mut(group)
                && placement.generation == *generation
            {
                placement.mark_converged();
            }
        }
        self.finish_ring_change(false)
    }

    /// Creates a Raft group for every shard of a new keyspace.
    pub(super) fn create_groups(&mut self, index: LogIndex, keyspace: KeyspaceId) {
        for (group, target) in plan_targets(self, PlanScope::Keyspace(keyspace)) {
            let placement = GroupPlacement::create(&target, index, &mut self.next_replica);
            self.groups.insert(group, placement);
        }
    }

    /// Plans the placement of the groups in `scope` again. Their leaders then start the moves.
    pub(super) fn update_group_targets(&mut self, scope: PlanScope) {
        for (group, target) in plan_targets(self, scope) {
            if let Some(placement) = self.groups.get_mut(&group) {
                placement.set_target(target);
            }
        }
    }

    /// Replaces each replica of a removed node with one on a target node of its group. If there is
    /// no such node, the group shrinks.
    ///
    /// A node that the group is still moving away from is not used. It would drop its old replica,
    /// whose vote the group may need. The group moves there once it has converged.
    pub(super) fn reassign_replicas_of_removed_node(&mut self, index: LogIndex, node: NodeId) {
        let ring = self.active_layout();
        for (group, placement) in &mut self.groups {
            let mut nodes = placement.nodes();
            if !nodes.remove(&node) {
                continue;
            }
            let target = placement.target_nodes();
            for next in target.difference(&placement.former_nodes) {
                if nodes.len() < target.len() {
                    nodes.insert(*next);
                }
            }
            if nodes.is_empty() {
                let keyspace = &self.keyspaces[&group.keyspace];
                nodes.extend(interim_node(keyspace, placement, node, &ring));
            }
            placement.move_to(&nodes, index, &mut self.next_replica);
        }
    }

    /// Returns a group whose only replica is on the node, if there is one.
    ///
    /// A group that is still moving to the node does not count if it can move elsewhere, because
    /// its former replicas have the data. Otherwise a node that fails while it receives a group
    /// with N = 1 could never be removed. A group that is moving away from the node, or growing
    /// from it, does count until it has converged, because its new replicas may have no data yet.
    pub(super) fn group_with_sole_replica_on(&self, node: NodeId) -> Option<GroupId> {
        let ring = self.active_layout();
        let is_other_member = |other: &NodeId| *other != node && self.members.contains_key(other);
        let is_sole_holder = |(group, placement): &(&GroupId, &GroupPlacement)| {
            let keyspace = &self.keyspaces[&group.keyspace];
            let has_other_source = placement.former_nodes.iter().any(is_other_member);
            if placement.former_nodes.contains(&node) && !has_other_source {
                return true;
            }
            let can_move_elsewhere =
                has_other_source && interim_node(keyspace, placement, node, &ring).is_some();
            placement.replicas.values().all(|holder| *holder == node) && !can_move_elsewhere
        };
        self.groups.iter().find(is_sole_holder).map(|(group, _)| *group)
    }

    /// Starts a forced recovery of `groups` from the data on `node`. Each group comes with the
    /// expected version number (generation) of its current placement. Repeating the command
    /// succeeds, because the request may be a retry.
    pub(super) fn start_forced_group_recovery(
        &mut self,
        index: LogIndex,
        node: NodeId,
        groups: &BTreeMap<GroupId, u64>,
    ) -> ApplyResult {
        if !self.members.contains_key(&node) {
            return Err(SystemRejection::UnknownMember { node });
        }
        for (&group, &requested) in groups {
            let placement =
                self.groups.get_mut(&group).ok_or(SystemRejection::UnknownGroup { group })?;
            let current = placement.generation;
            if requested == current {
                placement.start_forced_recovery(node, index, &mut self.next_replica);
            } else if !placement.is_recovered_from(node) {
                let shard = self.group_name(group);
                return Err(SystemRejection::StaleGeneration { shard, requested, current });
            }
        }
        Ok(SystemReply::Placed { generation: index.0 })
    }

    /// Prepares a forced recovery of the system group by the member `local_id`. Returns the cluster
    /// metadata to restart the group with, and the member's new replica ID.
    ///
    /// Replica IDs, keyspace numbers, the ring epoch and the revision skip ahead, because the lost
    /// nodes may have assigned higher values without this node's knowledge.
    pub fn state_for_forced_recovery(&self, local_id: NodeId) -> Option<(SystemState, ReplicaId)> {
        let mut state = self.clone();
        state.next_replica.0 += RECOVERY_ID_GAP;
        state.next_keyspace.0 += RECOVERY_KEYSPACE_GAP;
        state.epoch.0 += RECOVERY_ID_GAP;
        state.revision += RECOVERY_ID_GAP;
        // The shards may have applied feed settings that only the lost replicas knew.
        for keyspace in state.keyspaces.values_mut().filter(|keyspace| keyspace.shards.is_some()) {
            keyspace.feed.generation += RECOVERY_ID_GAP;
        }
        // The same applies to access levels.
        if state.version() >= LifecycleCommand::SINCE {
            state.keyspaces.values_mut().for_each(|it| it.access.generation += RECOVERY_ID_GAP);
        }
        state.invalidate_sync_marks();
        let replica = allocate_replica_id(&mut state.next_replica);
        state.members_mut().get_mut(&local_id)?.system_replica = replica;
        Some((state, replica))
    }

    /// Records a node's sync report. For each partition, the report gives the timestamp up to which
    /// the node is in sync with the other owners. The partition's
    /// [reap floor](crate::cluster::reaping) is raised once all owners have reported a timestamp
    /// above it.
    ///
    /// The report is ignored if `incarnation` is not the node's current incarnation, because the
    /// node has then lost its data since it sent the report. Partitions that are moving or waiting
    /// to move are ignored too, because their next owners must have applied the latest floor.
    pub(super) fn record_sync_marks(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        partitions: &BTreeMap<PartitionId, SyncMark>,
    ) -> ApplyResult {
        let entry = self.members.get(&node).ok_or(SystemRejection::UnknownMember { node })?;
        let is_current_incarnation = entry.member.incarnation == incarnation;
        let next_epoch = Epoch(self.epoch.0 + 1);
        let rings = self.build_rings();
        let mut floor_raised = false;
        for (partition, mark) in partitions.iter().filter(|_| is_current_incarnation) {
            let location = self.partition_map.locate_partition(*partition);
            let is_settled =
                location.next.is_none() && location.layout == self.partition_map.target_layout_id();
            if u32::from(partition.0) >= self.partitions() || !is_settled {
                continue;
            }
            // A former owner may still have values that the tombstones supersede.
            let awaits_handover = self.partition_map.outages.handovers().contains_key(partition);
            plant!(FloorRisesBeforeHandover, let awaits_handover = false);
            if awaits_handover {
                continue;
            }
            let owners = rings.all_owners(location.layout, *partition);
            floor_raised |= self
                .reap_state_mut()
                .record_sync_mark(*partition, &owners, node, *mark, next_epoch);
        }
        if floor_raised {
            self.increment_epoch();
        }
        Ok(SystemReply::RingChanged { epoch: self.epoch })
    }

    /// Starts a new ring epoch and discards all earlier sync reports, so that they cannot cause
    /// tombstones to be purged. Called when a node has lost its rows, or when the owners or the
    /// write default of a keyspace change.
    pub(super) fn invalidate_sync_marks(&mut self) {
        self.increment_epoch();
        let epoch = self.epoch;
        self.reap_state_mut().discard_all_sync_reports(epoch);
    }
}

/// Returns a node that can hold a group in place of `removed` until the group has converged. It is
/// in one of the regions of `keyspace`, and preferably in a region of the group's target.
fn interim_node(
    keyspace: &Keyspace,
    placement: &GroupPlacement,
    removed: NodeId,
    ring: &[RingMember],
) -> Option<NodeId> {
    let target = placement.target_nodes();
    let targets = ring.iter().filter(|member| target.contains(&member.node));
    let regions: BTreeSet<&str> = targets.map(|member| member.region.as_str()).collect();
    let is_usable = |node: NodeId| node != removed && !placement.former_nodes.contains(&node);
    let factor = keyspace.factor();
    let allowed = ring.iter().filter(|member| factor.includes_region(&member.region));
    let usable = allowed.filter(|member| is_usable(member.node));
    usable.min_by_key(|member| !regions.contains(member.region.as_str())).map(|member| member.node)
}
