//! Starts the replicas that the system state assigns to this node, and removes replicas together
//! with their rows after a move to other nodes or a keyspace drop.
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
//!
//! A new group elects its preferred leader after a few round trips, or after one election timeout
//! with `--lease-reads`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::message::GroupMessage;
use coterie_core::plant;
use coterie_core::raft::membership::Membership;
use coterie_core::types::{GroupId, KeyspaceId, KeyspacePartition, LogIndex, NodeId, ReplicaId};
use coterie_storage::wal::{GroupRecord, WalRecord};

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::frozen::{has_system_state_diverged, is_frozen, is_held_by_other_nodes};
use crate::raft::gateway::is_group_dropped;
use crate::raft::group::{GroupReplica, ReplicaInitialState};
use crate::raft::host::GroupHost;
use crate::raft::leadership::should_be_first_leader;
use crate::raft::open;
use crate::raft::snapshot::incoming::row_locations;
use crate::raft::system_state::fetched_state_record;
use crate::replica::group_rows::{GroupError, RowsMarker, all_locations, has_rows, has_state_rows};

/// Makes the replicas of one driver match the assignments in the system state.
pub(crate) struct ReplicaLifecycle {
    deps: Arc<RaftDriverDependencies>,
    /// Whether an assigned replica could not start yet, so that housekeeping must try again.
    has_deferred_start: bool,
    /// The groups that have rows in the store but no running replica, or `None` until the store has
    /// been searched for them.
    orphaned_groups: Option<BTreeSet<GroupId>>,
    /// Keyspaces whose drop record has been queued for the WAL.
    dropping_keyspaces: BTreeSet<KeyspaceId>,
}

impl ReplicaLifecycle {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> ReplicaLifecycle {
        ReplicaLifecycle {
            deps: Arc::clone(deps),
            has_deferred_start: false,
            orphaned_groups: None,
            dropping_keyspaces: BTreeSet::new(),
        }
    }

    /// Handles a newly applied version of the system state (the cluster metadata). Starts the
    /// replicas that the new state assigns to this node, and queues the state for publication to
    /// the rest of the node.
    pub(crate) fn on_system_state_applied(&mut self, host: &mut GroupHost) {
        let Some(state) = host.system_state() else { return };
        let is_superseded = host.system.fetched_revision >= Some(state.revision());
        let is_same = |previous: Arc<SystemState>| Arc::ptr_eq(&previous, state);
        if !is_superseded && !host.system.latest(&self.deps.gateway).is_some_and(is_same) {
            self.switch_to_system_state(host, Arc::clone(state));
        }
    }

    /// Stores and then publishes `state`, if it is newer than this node's state and lists this node
    /// with its current incarnation. Ignores it until the previous fetched state is durable.
    pub(crate) fn adopt_fetched_state(&mut self, host: &mut GroupHost, state: Arc<SystemState>) {
        let group = GroupId::SYSTEM;
        if has_system_state_diverged(&self.deps, host) {
            return;
        }
        let can_adopt = host.system.can_adopt(&state, &self.deps.gateway);
        let replica = self.deps.assigned_replica(&state, group);
        let Some(replica) = replica.filter(|_| can_adopt) else { return };
        // The node stops registering once it sees itself in the state, and may then never receive
        // the reply that would start this replica.
        self.start_replica(host, group, replica, &BTreeMap::new());
        host.queue_wal_records(vec![fetched_state_record(&state)]);
        host.system.fetched_revision = Some(state.revision());
        host.request_full_housekeeping();
        self.switch_to_system_state(host, state);
    }

    /// Makes `state` the latest state. The next WAL batch must make it durable.
    fn switch_to_system_state(&mut self, host: &mut GroupHost, state: Arc<SystemState>) {
        host.system.set_latest(Arc::clone(&state));
        // Create the new keyspaces in the store now, before requests can see the system state that
        // lists them.
        self.create_keyspaces_and_start_replicas(host, &state);
    }

    /// Creates the keyspaces that `state` lists, starts the replicas that it assigns to this node,
    /// and stops the replicas of dropped keyspaces.
    ///
    /// Each driver starts only the replicas of its own groups. Only the driver that runs the system
    /// group creates the keyspaces.
    pub(crate) fn create_keyspaces_and_start_replicas(
        &mut self,
        host: &mut GroupHost,
        state: &SystemState,
    ) {
        if self.deps.owns_group(GroupId::SYSTEM) {
            self.create_keyspaces_and_update_limits(state);
        }
        self.remove_replicas_of_dropped_keyspaces(host, state);
        host.update_shard_settings(state);
        // Discard earlier scan results now, before the leader of a shrinking group requests them.
        host.track_shrinks(state);
        for (group, placement) in state.groups() {
            // A replica that is no longer assigned to this node keeps running until its group has
            // removed it, because its vote may be needed to commit that removal.
            //
            // Skip a group that is undergoing a forced recovery with this node's replica as the
            // survivor. `advance_forced_recoveries` starts the group's new replica once the
            // previous local replica has applied its whole log. A frozen replica is kept too,
            // because its group may yet be recovered from it.
            if let Some(assigned) = self.deps.assigned_replica(state, *group)
                && placement.survivor != Some(assigned)
                && self.deps.owns_group(*group)
                && !is_frozen(host, *group)
            {
                self.start_replica(host, *group, assigned, &placement.initial_replicas);
            }
        }
    }

    /// Tries again to start the assigned replicas that could not start earlier.
    pub(crate) fn retry_deferred_starts(&mut self, host: &mut GroupHost, state: &SystemState) {
        if std::mem::take(&mut self.has_deferred_start) {
            self.create_keyspaces_and_start_replicas(host, state);
        }
    }

    /// Creates the keyspaces of `state` in the store, and updates their rate limits and quotas.
    fn create_keyspaces_and_update_limits(&self, state: &SystemState) {
        let local = &self.deps.local;
        local.meters.update_limits(state);
        local.quotas.update_limits(state);
        let names = state.visible_keyspaces().map(|keyspace| &*keyspace.name);
        local.metrics.requests.assign_keyspace_labels(names);
        for keyspace in state.keyspaces() {
            if let Err(error) = local.store.create_keyspace(keyspace.id) {
                local.health.mark_failed(format!("cannot create a keyspace in the store: {error}"));
            }
        }
    }

    /// Starts a new replica, unless it is already running or the group has stopped.
    pub(crate) fn start_replica(
        &mut self,
        host: &mut GroupHost,
        group: GroupId,
        replica: ReplicaId,
        initial_voters: &BTreeMap<ReplicaId, NodeId>,
    ) {
        if host.replica_id(group) == Some(replica) || host.is_group_stopped(group) {
            return;
        }
        if let Some(init) = self.prepare_replica_initial_state(host, group, replica, initial_voters)
        {
            host.queue_wal_records(vec![open::first_wal_record_of_replica(&init)]);
            host.add_group(init);
            if initial_voters.contains_key(&replica)
                && should_be_first_leader(&self.deps, host, group, initial_voters)
                && let Some(started) = host.group_mut(group)
            {
                started.raft.start_first_election();
            }
        }
    }

    /// Returns the initial state of a new replica, or `None` if it cannot be loaded now.
    ///
    /// If this node already has another replica of the group, that replica is removed and the new
    /// one inherits its applied state. This is safe because committed entries are the same for
    /// every replica, and the store already holds their result.
    pub(crate) fn prepare_replica_initial_state(
        &mut self,
        host: &mut GroupHost,
        group: GroupId,
        replica: ReplicaId,
        initial_voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Option<ReplicaInitialState> {
        let init = match self.remove_replica(host, group) {
            Some(previous) => Ok(previous.into_replacement_state(replica)),
            // The rows of a previous replica are still being deleted, so the store is outdated.
            None if !host.has_written_all_rows(group) => {
                self.has_deferred_start = true;
                return None;
            }
            None => {
                let voters = Some(initial_voters).filter(|all| all.contains_key(&replica));
                let voters = Membership::initial(voters.cloned().unwrap_or_default());
                open::initial_state_for_new_replica(group, replica, voters, &self.deps.local.store)
            }
        };
        let log = |error: &GroupError| {
            tracing::error!(%group, %error,
            "failed to start this node's replica of a Raft group")
        };
        let init = init.inspect_err(log).ok()?;
        if group != GroupId::SYSTEM && init.restored.applied == LogIndex(0) && !init.installing {
            self.delete_rows_without_applied_state(host, group);
        }
        Some(init)
    }

    /// Replaces a frozen replica if `message` is addressed to its successor. Only a leader contacts
    /// a replica that is not a voter yet, and a leader has all committed entries.
    pub(crate) fn replace_frozen_replica(&mut self, host: &mut GroupHost, message: &GroupMessage) {
        if !is_frozen(host, message.group) {
            return;
        }
        let state = host.system.latest(&self.deps.gateway);
        let assigned = state.and_then(|state| self.deps.assigned_replica(&state, message.group));
        if assigned == Some(message.message.to) {
            self.start_replica(host, message.group, message.message.to, &BTreeMap::new());
        }
    }

    /// Permanently removes the local replica of a group and its Raft log, but not its rows. Fails
    /// the replica's pending requests.
    fn remove_replica(&self, host: &mut GroupHost, id: GroupId) -> Option<GroupReplica> {
        let (group, responses) = host.remove_group(id)?;
        self.deps.send_responses(responses);
        let removed = GroupRecord::for_removed_replica(id, group.replica);
        host.queue_wal_records(vec![WalRecord::Group(removed)]);
        Some(group)
    }

    /// Drops the local replicas that have been removed from their groups, and deletes their rows.
    pub(crate) fn drop_removed_replicas(&mut self, host: &mut GroupHost, state: &SystemState) {
        let is_removed = |group: &GroupReplica| {
            if self.deps.assigned_replica(state, group.id) == Some(group.replica) {
                return false;
            }
            if group.raft.is_frozen() && !is_held_by_other_nodes(&self.deps, state, group.id) {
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
            (left_membership || is_unassigned) && host.has_written_all_rows(group.id)
        };
        for id in host.group_ids_matching(is_removed) {
            let Some(GroupReplica { replica, .. }) = self.remove_replica(host, id) else {
                continue;
            };
            tracing::info!(group = %id, %replica,
                "dropped a replica that was removed from its group");
            // Keep the rows if the node needs them: the system state is required at startup, and a
            // forced recovery starts its new replica from the rows of the previous one.
            if id == GroupId::SYSTEM {
                continue;
            }
            if self.deps.assigned_replica(state, id).is_some() {
                self.orphaned_groups.get_or_insert_default().insert(id);
            } else {
                self.delete_group_rows(host, id);
            }
        }
    }

    /// Deletes the rows of groups that have neither a running nor an assigned replica on this node.
    ///
    /// Rows outlive their replica after data loss, or after a crash during their deletion. Both
    /// involve a restart, so only the first call searches the store and blocks on the disk.
    pub(crate) fn delete_orphaned_rows(&mut self, host: &mut GroupHost, state: &SystemState) {
        let mut orphaned = self.orphaned_groups.take().unwrap_or_else(|| {
            let is_orphaned = |id: &GroupId| {
                self.deps.owns_group(*id)
                    && host.group(*id).is_none()
                    && has_state_rows(*id, &self.deps.local.store).unwrap_or(true)
            };
            state.groups().keys().copied().filter(is_orphaned).collect()
        });
        orphaned.retain(|&id| {
            let Some(placement) = state.groups().get(&id) else { return false };
            if host.group(id).is_some() || host.is_group_stopped(id) {
                return false;
            }
            // An assigned replica will start from these rows, unless the group moves away first.
            let is_assigned = placement.replica_on(self.deps.local_id).is_some();
            if !is_assigned {
                self.delete_group_rows(host, id);
            }
            is_assigned
        });
        self.orphaned_groups = Some(orphaned);
    }

    /// Deletes the leftover rows of a group that has no stored applied state.
    ///
    /// Such a replica applies its Raft log from the first entry, so it must start without rows.
    /// Rows can be left over if a node loses its WAL during a memtable flush.
    fn delete_rows_without_applied_state(&self, host: &mut GroupHost, id: GroupId) {
        let store = &self.deps.local.store;
        let locations = row_locations(id).into_iter();
        let stale = locations.filter(|location| has_rows(*location, store).unwrap_or(true));
        let records = stale.map(drop_record).collect();
        host.queue_wal_records(records);
    }

    /// Queues the WAL records that delete all rows of a shard's group.
    fn delete_group_rows(&self, host: &mut GroupHost, id: GroupId) {
        host.queue_marker(id, RowsMarker::Installing, &self.deps.local.clock);
        host.queue_wal_records(all_locations(id).map(drop_record).into());
    }

    /// Stops this driver's replicas of dropped keyspaces and removes their Raft logs.
    ///
    /// Snapshot transfers and copies of these groups end in the next housekeeping round, which
    /// finds that their replica is gone.
    fn remove_replicas_of_dropped_keyspaces(&self, host: &mut GroupHost, state: &SystemState) {
        plant!(DroppedGroupKept, return);
        let is_dropped = |id: GroupId| is_group_dropped(id, state);
        for id in host.group_ids_matching(|group| is_dropped(group.id)) {
            self.remove_replica(host, id);
            self.deps.gateway.publish_leader(id, None, self.deps.local_id);
        }
        let mut records = Vec::new();
        host.stopped.retain(|&id, &mut replica| {
            if is_dropped(id) {
                records.push(WalRecord::Group(GroupRecord::for_removed_replica(id, replica)));
            }
            !is_dropped(id)
        });
        host.queue_wal_records(records);
    }

    /// Removes dropped keyspaces from the local store, once none of their groups has a Raft log on
    /// this node. If rows of such a keyspace reappear after a restart, they are removed again.
    pub(crate) fn remove_dropped_keyspaces(&mut self, host: &mut GroupHost) {
        if !self.deps.owns_group(GroupId::SYSTEM) {
            return;
        }
        // Use the durable state, because that is what the other drivers act on.
        let Some(state) = self.deps.gateway.durable_system_state() else { return };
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
        host.queue_wal_records(droppable.into_iter().map(WalRecord::DropKeyspace).collect());
    }
}

fn drop_record((keyspace, partition): KeyspacePartition) -> WalRecord {
    WalRecord::DropPartition(keyspace, partition)
}
