//! Removes replicas together with their rows, after a move to other nodes or a keyspace drop.
//!
//! A crash may persist only a prefix of the WAL records, so both removals are ordered such that a
//! restarted node finds the remaining work and finishes it.
//!
//! * **A replica that has moved away** loses its Raft log, marks its rows as incomplete, deletes
//!   them, and deletes the marker last. After a crash, the marker lets the node find the remaining
//!   rows, and keeps a later replica of the group from using them.
//! * **A dropped keyspace** loses its Raft logs first, on all drivers. Only then does the driver of
//!   the system group delete the keyspace from the store, so no running replica ever sees its rows
//!   disappear. A keyspace that is still in the store after a restart is deleted again.

use std::collections::BTreeSet;

use coterie_core::cluster::system::SystemState;
use coterie_core::plant;
use coterie_core::types::{GroupId, KeyspaceId, KeyspacePartition};
use coterie_storage::wal::{GroupRecord, WalRecord};

use crate::raft::driver::RaftDriver;
use crate::raft::gateway::is_group_dropped;
use crate::raft::group::GroupReplica;
use crate::replica::group_rows::{
    all_locations, has_rows, has_state_rows, snapshot_install_marker_row,
};

impl RaftDriver {
    /// Permanently removes the local replica of a group and its Raft log, but not its rows. Fails
    /// the replica's pending requests.
    pub(super) fn remove_replica(&mut self, id: GroupId) -> Option<GroupReplica> {
        let (group, responses) = self.host.remove_group(id)?;
        self.send_responses(responses);
        let removed = GroupRecord::for_removed_replica(id, group.replica);
        self.host.queue_wal_records(vec![WalRecord::Group(removed)]);
        Some(group)
    }

    /// Drops the local replicas that have been removed from their groups, and deletes their rows.
    pub(super) fn drop_removed_replicas(&mut self, state: &SystemState) {
        let local_id = self.deps.local_id;
        let incarnation = self.deps.incarnation;
        let is_removed = |group: &GroupReplica| {
            if state.local_replica(group.id, local_id, incarnation) == Some(group.replica) {
                return false;
            }
            if group.raft.is_frozen() && !self.is_held_by_other_nodes(state, group.id) {
                return false;
            }
            let log = group.raft.log();
            let is_committed = log.membership_index() <= group.raft.commit_index();
            let has_voters = !log.membership().voters.is_empty();
            let left_membership =
                has_voters && is_committed && !log.membership().contains(group.replica);
            // If a replica was unreachable during its removal, it never sees the membership change
            // in its log. Detect that case from the system state, which no longer lists the replica
            // for the group.
            let placement = state.groups().get(&group.id);
            let is_unassigned = placement.is_some_and(|placement| {
                placement.is_converged() && !placement.replicas.contains_key(&group.replica)
            });
            // Wait for the replica's pending rows, because a later replica of the same group starts
            // from the rows that it finds in the store.
            (left_membership || is_unassigned) && self.host.has_written_all_rows(group.id)
        };
        for id in self.host.group_ids_matching(is_removed) {
            let Some(GroupReplica { replica, .. }) = self.remove_replica(id) else { continue };
            tracing::info!(group = %id, %replica,
                "dropped a replica that was removed from its group");
            // Keep the rows if the node needs them: the system state is required at startup, and a
            // forced recovery starts its new replica from the rows of the previous one.
            if id == GroupId::SYSTEM {
                continue;
            }
            if state.local_replica(id, local_id, incarnation).is_some() {
                self.orphaned_groups.get_or_insert_default().insert(id);
            } else {
                self.delete_group_rows(id);
            }
        }
    }

    /// Deletes the rows of groups that have neither a running nor an assigned replica on this node.
    ///
    /// Rows outlive their replica after data loss, or after a crash during their deletion. Both
    /// involve a restart, so only the first call searches the store and blocks on the disk.
    pub(super) fn delete_orphaned_rows(&mut self, state: &SystemState) {
        let mut orphaned = self.orphaned_groups.take().unwrap_or_else(|| {
            let is_orphaned = |id: &GroupId| {
                self.owns_group(*id)
                    && self.host.group(*id).is_none()
                    && has_state_rows(*id, &self.deps.local.store).unwrap_or(true)
            };
            state.groups().keys().copied().filter(is_orphaned).collect()
        });
        orphaned.retain(|&id| {
            let Some(placement) = state.groups().get(&id) else { return false };
            if self.host.group(id).is_some() || self.host.is_group_stopped(id) {
                return false;
            }
            // An assigned replica will start from these rows, unless the group moves away first.
            let is_assigned = placement.replica_on(self.deps.local_id).is_some();
            if !is_assigned {
                self.delete_group_rows(id);
            }
            is_assigned
        });
        self.orphaned_groups = Some(orphaned);
    }

    /// Deletes the leftover rows of a group that has no stored applied state.
    ///
    /// Such a replica applies its Raft log from the first entry, so it must start without rows.
    /// Rows can be left over if a node loses its WAL during a memtable flush.
    pub(super) fn delete_rows_without_applied_state(&mut self, id: GroupId) {
        let store = &self.deps.local.store;
        let locations = [
            id.data_location(),
            id.elements_location(),
            id.sessions_location(),
            id.feed_location(),
        ]
        .into_iter();
        let stale = locations.filter(|location| has_rows(*location, store).unwrap_or(true));
        let records = stale.map(drop_record).collect();
        self.host.queue_wal_records(records);
    }

    /// Queues the WAL records that delete all rows of a shard's group.
    fn delete_group_rows(&mut self, id: GroupId) {
        let now = self.deps.local.clock.next_timestamp(None);
        let mut records = vec![WalRecord::Rows(vec![snapshot_install_marker_row(id, now, true)])];
        records.extend(all_locations(id).map(drop_record));
        self.host.queue_wal_records(records);
    }

    /// Stops this driver's replicas of dropped keyspaces and removes their Raft logs.
    ///
    /// Snapshot transfers and copies of these groups end in the next housekeeping round, which
    /// finds that their replica is gone.
    pub(super) fn remove_replicas_of_dropped_keyspaces(&mut self, state: &SystemState) {
        plant!(DroppedGroupKept, return);
        let is_dropped = |id: GroupId| is_group_dropped(id, state);
        for id in self.host.group_ids_matching(|group| is_dropped(group.id)) {
            self.remove_replica(id);
            self.gateway.publish_leader(id, None, self.deps.local_id);
        }
        let mut records = Vec::new();
        self.host.stopped.retain(|&id, &mut replica| {
            if is_dropped(id) {
                records.push(WalRecord::Group(GroupRecord::for_removed_replica(id, replica)));
            }
            !is_dropped(id)
        });
        self.host.queue_wal_records(records);
    }

    /// Removes dropped keyspaces from the local store, once none of their groups has a Raft log on
    /// this node. If rows of such a keyspace reappear after a restart, they are removed again.
    pub(super) fn remove_dropped_keyspaces(&mut self) {
        if !self.owns_group(GroupId::SYSTEM) {
            return;
        }
        // Use the durable state, because that is what the other drivers act on.
        let Some(state) = self.gateway.durable_system_state() else { return };
        let mut dropped = self.deps.local.store.keyspaces();
        dropped.retain(|keyspace| state.is_keyspace_dropped(*keyspace));
        self.dropping_keyspaces.retain(|keyspace| dropped.contains(keyspace));
        let mut droppable: BTreeSet<KeyspaceId> = &dropped - &self.dropping_keyspaces;
        if droppable.is_empty() {
            return;
        }
        for group in self.deps.local.committer.group_logs.lock().groups() {
            droppable.remove(&group.keyspace);
        }
        self.dropping_keyspaces.extend(&droppable);
        self.host.queue_wal_records(droppable.into_iter().map(WalRecord::DropKeyspace).collect());
    }
}

fn drop_record((keyspace, partition): KeyspacePartition) -> WalRecord {
    WalRecord::DropPartition(keyspace, partition)
}
