//! Applies the commands that assign Raft groups to nodes, force the recovery of groups, and advance
//! the reap floor. The reap floor is the timestamp up to which tombstones may be purged.
//!
//! Forced recovery is for any group that has permanently lost its majority, including the system
//! group itself. See `raft::recovery`.

use std::collections::{BTreeMap, BTreeSet};

use crate::reaping::SyncMark;
use crate::system::command::{ApplyResult, SystemReply};
use crate::system::partition_map::partition_ids;
use crate::system::placement::{GroupPlacement, allocate_replica_id};
use crate::system::rejection::{SystemRejection, ensure};
use crate::system::state::SystemState;
use crate::types::{Epoch, GroupId, Incarnation, LogIndex, NodeId, PartitionId, ReplicaId};

/// How many replica IDs and ring epochs a forced recovery of the system group skips.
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
    /// Assigns a Raft group's replicas to `nodes`.
    ///
    /// This is a compare-and-set: `expected_generation` must equal the version number of the
    /// group's current placement. If the group is already assigned to exactly `nodes`, the request
    /// succeeds without that check, so retries are idempotent.
    pub(super) fn assign_group_to_nodes(
        &mut self,
        index: LogIndex,
        group: GroupId,
        expected_generation: u64,
        nodes: &BTreeSet<NodeId>,
    ) -> ApplyResult {
        let replica_count = self.target_replica_count();
        let placement =
            self.groups.get_mut(&group).ok_or(SystemRejection::UnknownGroup { group })?;
        if placement.nodes() != *nodes {
            let requested = expected_generation;
            let current = placement.generation;
            if requested != current {
                return Err(SystemRejection::StaleGeneration { group, requested, current });
            }
            if let Some(node) = nodes.iter().find(|node| !self.members.contains_key(node)) {
                return Err(SystemRejection::UnknownMember { node: *node });
            }
            let reason = format!("group {group} must have exactly {replica_count} replicas");
            ensure(nodes.len() == replica_count, "number of nodes", nodes.len(), reason)?;
            placement.move_to(nodes, index, &mut self.next_replica);
        }
        Ok(SystemReply::Placed { generation: placement.generation })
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
                placement.converged_generation = *generation;
            }
        }
        self.finish_ring_change(false)
    }

    /// Creates a Raft group for every partition, placed on the partition's owners in the current
    /// ring. Does nothing if the groups already exist: all strong keyspaces share them, and they
    /// remain after those keyspaces are dropped.
    pub(super) fn create_partition_raft_groups(&mut self, index: LogIndex, factor: u32) {
        if self.strong_factor.is_some() {
            return;
        }
        self.strong_factor = Some(factor);
        let ring = self.build_target_ring(factor);
        for partition in partition_ids(ring.partition_count()) {
            let nodes = ring.owners(partition);
            let placement = GroupPlacement::create(&nodes, index, &mut self.next_replica);
            self.groups.insert(GroupId::from_partition(partition), placement);
        }
    }

    /// Moves each replica of a removed node to the next node in the partition's preference list. If
    /// there is no such node, the group shrinks.
    pub(super) fn reassign_replicas_of_removed_node(&mut self, index: LogIndex, node: NodeId) {
        let Some(factor) = self.strong_factor else { return };
        let replica_count = self.target_replica_count();
        let ring = self.build_target_ring(factor);
        for (group, placement) in &mut self.groups {
            if placement.replica_on(node).is_none() {
                continue;
            }
            let mut nodes = placement.nodes();
            nodes.remove(&node);
            for next in ring.preference_list(group.partition()) {
                if nodes.len() < replica_count {
                    nodes.insert(next);
                }
            }
            placement.move_to(&nodes, index, &mut self.next_replica);
        }
    }

    /// Returns a group whose only replica is on the node, if there is one.
    pub(super) fn group_with_sole_replica_on(&self, node: NodeId) -> Option<GroupId> {
        let is_sole_holder =
            |placement: &GroupPlacement| placement.replicas.values().all(|holder| *holder == node);
        self.groups.iter().find(|(_, placement)| is_sole_holder(placement)).map(|(group, _)| *group)
    }

    /// Returns how many replicas each group should have: the replication factor, or the number of
    /// nodes on the ring if that is smaller.
    fn target_replica_count(&self) -> usize {
        self.partition_map.target_layout().len().min(self.strong_factor.unwrap_or(0) as usize)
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
                return Err(SystemRejection::StaleGeneration { group, requested, current });
            }
        }
        Ok(SystemReply::Placed { generation: index.0 })
    }

    /// Prepares a forced recovery of the system group by the member `local_id`. Returns the cluster
    /// metadata to restart the group with, and the member's new replica ID.
    ///
    /// Replica IDs, keyspace numbers and the ring epoch skip ahead, because the lost nodes may have
    /// assigned higher values without this node's knowledge.
    pub fn state_for_forced_recovery(&self, local_id: NodeId) -> Option<(SystemState, ReplicaId)> {
        let mut state = self.clone();
        state.next_replica.0 += RECOVERY_ID_GAP;
        state.next_keyspace.0 += RECOVERY_KEYSPACE_GAP;
        state.epoch.0 += RECOVERY_ID_GAP;
        state.invalidate_sync_marks();
        let replica = allocate_replica_id(&mut state.next_replica);
        state.members.get_mut(&local_id)?.system_replica = replica;
        Some((state, replica))
    }

    /// Records a node's sync report. For each partition, the report gives the timestamp up to which
    /// the node is in sync with the other owners. The partition's reap floor (the timestamp up to
    /// which tombstones may be purged) is raised once all owners have reported a timestamp above
    /// it.
    ///
    /// The report is ignored if `incarnation` is not the node's current incarnation, because the
    /// node has then lost its data since it sent the report. Partitions that are being transferred
    /// are ignored too.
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
            if u32::from(partition.0) >= self.partitions() || location.next.is_some() {
                continue;
            }
            let owners = rings.all_owners(location.layout, *partition);
            floor_raised |=
                self.reaping.record_sync_mark(*partition, &owners, node, *mark, next_epoch);
        }
        if floor_raised {
            self.increment_epoch();
        }
        Ok(SystemReply::RingChanged { epoch: self.epoch })
    }

    /// Starts a new ring epoch and discards all earlier sync reports, so that they cannot cause
    /// tombstones to be purged. Called when a node has lost its rows, or when the owners of a
    /// keyspace change.
    pub(super) fn invalidate_sync_marks(&mut self) {
        self.increment_epoch();
        self.reaping.discard_all_sync_reports(self.epoch);
    }
}
