//! Periodic maintenance of Raft groups. A housekeeping round runs every half second.
//!
//! Each round resends snapshot chunks, moves group memberships toward their placements (the
//! replicas that the system group has assigned), balances leaders, and proposes maintenance
//! commands. Every action is idempotent and is retried in the next round if it has no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::group::command::{Action, Command, Operation, TxnOp};
use coterie_core::group::expiry::ExpiryEntry;
use coterie_core::message::{
    Forward, GroupRequest, Message, SnapshotRejection, SnapshotReply, TrafficClass,
};
use coterie_core::plant;
use coterie_core::raft::membership::{Membership, TargetMembership};
use coterie_core::system::group_moves::{GroupMove, pending_group_moves};
use coterie_core::system::placement::GroupPlacement;
use coterie_core::system::voters::choose_voters;
use coterie_core::system::{SystemCommand, SystemRequest, SystemState};
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Timestamp};
use coterie_storage::wal::{GroupRecord, WalRecord};
use tokio::sync::oneshot;

use crate::peers::pending::RequestKind;
use crate::raft::driver::RaftDriver;
use crate::raft::gateway::DriverEvent;
use crate::raft::group::{GroupReplica, ReplicaInitialState};
use crate::raft::machine::GroupStateMachine;
use crate::raft::open;
use crate::raft::pending::Requester;
use crate::replica::group_rows::{GroupError, read_applied_state};

/// A learner can be promoted once it is at most this many entries behind.
const MAX_CATCH_UP_ENTRIES: u64 = 64;

/// Maximum number of group moves (reassignments of a group's replicas to other nodes) that a node
/// proposes in one housekeeping round. The same limit applies separately to maintenance commands.
const MAX_PROPOSALS_PER_ROUND: usize = 16;

/// Timeout for a proposal that is forwarded to the system group.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Sessions expire after one hour without use.
const SESSION_IDLE_TIMEOUT: Timestamp = Timestamp::from_wall_ms(3600 * 1000);

impl RaftDriver {
    /// Runs the driver's periodic maintenance, such as advancing snapshot transfers.
    pub(super) fn run_housekeeping(&mut self) {
        self.advance_outgoing_snapshots();
        self.prune_keyspace_copies();
        self.repair_corrupt_replicas();
        self.request_snapshots_for_damaged_replicas();
        let Some(state) = self.latest_system_state() else {
            self.transfer_leadership_from_replicas_awaiting_snapshot();
            return self.update_stats();
        };
        self.advance_forced_recoveries(&state);
        self.reconcile_memberships(&state);
        self.transfer_leadership_from_replicas_awaiting_snapshot();
        self.balance_leaders(&state);
        self.propose_group_moves(&state);
        self.report_completed_group_moves(&state);
        self.drop_removed_replicas(&state);
        self.propose_maintenance(&state);
        self.propose_expiry_in_led_groups();
        self.remove_dropped_keyspaces(&state);
        self.update_stats();
    }

    /// Handles a newly applied version of the system state (the cluster metadata). Starts the
    /// replicas that the new state assigns to this node, and queues the state for publication to
    /// the rest of the node.
    ///
    /// The state is published only once it is durable. Otherwise the node could acknowledge writes
    /// that were routed by a new hash ring, crash, and restart with the old ring.
    pub(super) fn on_system_state_applied(&mut self) {
        let Some(state) = self.host.system_state() else { return };
        if self.latest_system_state().is_some_and(|previous| Arc::ptr_eq(&previous, state)) {
            return;
        }
        let state = Arc::clone(state);
        // Create the new keyspaces in the store now, before requests can see the system state that
        // lists them.
        self.create_keyspaces_and_start_replicas(&state);
        self.pending_system = Some(state);
    }

    /// Returns the latest applied system state, even if it is not durable yet.
    ///
    /// The rest of the node sees only durable versions. The driver must use the latest version,
    /// because the driver has already started the replicas that this version assigns to the node.
    pub(super) fn latest_system_state(&self) -> Option<Arc<SystemState>> {
        self.pending_system.clone().or_else(|| self.gateway.durable_system_state())
    }

    /// Makes the system state visible to the rest of the node, after the WAL batch that contains it
    /// has become durable.
    pub(super) fn publish_system_state(&mut self) {
        let Some(state) = self.system_in_flight.take() else { return };
        if self.pending_system.as_ref().is_some_and(|pending| Arc::ptr_eq(pending, &state)) {
            self.pending_system = None;
        }
        self.gateway.publish_system_state(state);
    }

    /// Creates the keyspaces that `state` lists, and starts the replicas that it assigns to this
    /// node.
    ///
    /// Each driver starts only the replicas of its own groups. Only the driver that runs the system
    /// group creates the keyspaces.
    pub(crate) fn create_keyspaces_and_start_replicas(&mut self, state: &SystemState) {
        if self.owns_group(GroupId::SYSTEM) {
            self.create_keyspaces_and_update_limits(state);
        }
        let local_id = self.deps.local_id;
        let incarnation = self.deps.incarnation;
        for (group, placement) in state.groups() {
            // Only start replicas here, and never stop them. A replica that is no longer assigned
            // to this node keeps running until its group has removed it, because its vote may be
            // needed to commit that removal.
            //
            // Skip a group that is undergoing a forced recovery with this node's replica as the
            // survivor. `advance_forced_recoveries` starts the group's new replica once the
            // previous local replica has applied its whole log.
            if let Some(assigned) = state.local_replica(*group, local_id, incarnation)
                && placement.survivor != Some(assigned)
                && self.owns_group(*group)
            {
                self.start_replica(*group, assigned, &placement.initial_replicas);
            }
        }
    }

    /// Creates the keyspaces of `state` in the store, and updates their rate limits.
    fn create_keyspaces_and_update_limits(&self, state: &SystemState) {
        self.deps.local.meters.update_limits(state);
        self.deps
            .local
            .metrics
            .requests
            .assign_keyspace_labels(state.keyspaces().map(|keyspace| &*keyspace.name));
        for keyspace in state.keyspaces() {
            if let Err(error) = self.deps.local.store.create_keyspace(keyspace.id) {
                self.deps
                    .local
                    .health
                    .mark_failed(format!("cannot create a keyspace in the store: {error}"));
            }
        }
    }

    /// Starts a new replica, unless it is already running or the group has stopped.
    pub(super) fn start_replica(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        initial_voters: &BTreeMap<ReplicaId, NodeId>,
    ) {
        if self.host.replica_id(group) == Some(replica) || self.host.is_group_stopped(group) {
            return;
        }
        if let Some(init) = self.prepare_replica_initial_state(group, replica, initial_voters) {
            self.host.queue_wal_records(vec![open::first_wal_record_of_replica(&init)]);
            self.host.add_group(init);
        }
    }

    /// Returns the initial state of a new replica, or `None` if it cannot be loaded.
    ///
    /// If this node already has another replica of the group, that replica is removed and the new
    /// one inherits its applied state. This is safe because committed entries are the same for
    /// every replica, and the store already holds their result.
    pub(super) fn prepare_replica_initial_state(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        initial_voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Option<ReplicaInitialState> {
        let init = match self.remove_replica(group) {
            Some(previous) => Ok(previous.into_replacement_state(replica)),
            None => {
                let initial_voters = Some(initial_voters).filter(|all| all.contains_key(&replica));
                let initial_voters =
                    Membership::initial(initial_voters.cloned().unwrap_or_default());
                open::initial_state_for_new_replica(
                    group,
                    replica,
                    initial_voters,
                    &self.deps.local.store,
                )
            }
        };
        let log = |error: &GroupError| {
            tracing::error!(%group, %error,
            "failed to start this node's replica of a Raft group")
        };
        init.inspect_err(log).ok()
    }

    /// Permanently removes the local replica of a group.
    fn remove_replica(&mut self, id: GroupId) -> Option<GroupReplica> {
        let (group, responses) = self.host.remove_group(id)?;
        self.send_responses(responses);
        let removed = GroupRecord::for_removed_replica(id, group.replica);
        self.host.queue_wal_records(vec![WalRecord::Group(removed)]);
        Some(group)
    }

    /// Requests a snapshot from the leader for each local replica that has corrupt or partly
    /// installed rows.
    ///
    /// A replica that is already receiving a snapshot is skipped, unless the sender has abandoned
    /// that transfer. An abandoned transfer is discarded.
    fn request_snapshots_for_damaged_replicas(&mut self) {
        let now = self.host.now;
        for group in self.host.groups.values_mut() {
            group
                .incoming
                .take_if(|incoming| !group.finishing_snapshot && incoming.is_abandoned(now));
            if !group.installing || group.incoming.is_some() {
                continue;
            }
            let Some(leader) = group.raft.leader() else { continue };
            let Some(node) = group.node_of(leader) else { continue };
            let reply = SnapshotReply {
                group: group.id,
                to: leader,
                from: group.replica,
                transfer: 0,
                next: 0,
                outcome: Err(SnapshotRejection::SnapshotNeeded),
            };
            // If this snapshot request is lost, the next housekeeping round sends it again.
            let _lost = self.deps.transport.send(
                node,
                TrafficClass::Transfer,
                Message::SnapshotReply(reply),
            );
        }
    }

    /// For each group that this node leads, proposes the next membership change toward the group's
    /// assigned set of replicas.
    fn reconcile_memberships(&mut self, state: &SystemState) {
        let up = self.deps.topology.load().up.clone();
        let change = |group: &GroupReplica| {
            let log = group.raft.log();
            if !group.raft.is_leader() || log.membership().is_joint() {
                return None;
            }
            let target = match group.id {
                GroupId::SYSTEM => choose_voters(
                    state,
                    &eligible_system_group_voters(group, state, &up),
                    log.membership(),
                ),
                id => next_membership_toward_placement(group, state.groups().get(&id)?),
            };
            let Membership { voters, learners, .. } = log.membership();
            let is_reached = voters.iter().eq(target.voters.keys())
                && learners.iter().eq(target.learners.keys());
            (!is_reached).then_some((group.id, target, log.membership_index()))
        };
        let changes: Vec<(GroupId, TargetMembership, LogIndex)> =
            self.host.groups.values().filter_map(change).collect();
        for (id, target, expected) in changes {
            let Some(group) = self.host.group_mut(id) else { continue };
            match group.raft.propose_membership(&target, expected) {
                Ok(Some(position)) => {
                    let index = position.index.0;
                    tracing::info!(group = %id, ?target, index, "proposed a membership change");
                }
                Ok(None) => {}
                // The next housekeeping round proposes the membership change again if it is still
                // needed.
                Err(error) => {
                    tracing::debug!(group = %id, %error, "membership change deferred")
                }
            }
        }
    }

    /// Proposes new placements (assignments of replicas to nodes) to match the hash ring. Only
    /// groups led by this node are considered.
    ///
    /// A group gets a new placement only after its Raft membership matches its current placement.
    /// The reason is that a node drops its old replica of a group when it is assigned a new one,
    /// which is safe only if the old replica is no longer a voter.
    fn propose_group_moves(&mut self, state: &SystemState) {
        let leads_any = self
            .host
            .groups
            .values()
            .any(|group| leads_group_with_assigned_membership(group, state));
        if !leads_any || self.settled_ring_epoch == Some(state.epoch()) {
            return;
        }
        let pending_moves = pending_group_moves(state);
        if pending_moves.is_empty() {
            self.settled_ring_epoch = Some(state.epoch());
        }
        let is_led_here = |candidate: &&GroupMove| {
            self.host
                .group(candidate.group)
                .is_some_and(|group| leads_group_with_assigned_membership(group, state))
        };
        let moves: Vec<GroupMove> = pending_moves
            .iter()
            .filter(is_led_here)
            .take(self.share_of_limit(MAX_PROPOSALS_PER_ROUND))
            .cloned()
            .collect();
        for GroupMove { group, expected_generation, nodes } in moves {
            self.propose_to_system_group(SystemCommand::PlaceGroup {
                group,
                expected_generation,
                nodes,
            });
        }
    }

    /// Reports completed moves to the system group, for the groups that this node leads. A move is
    /// complete when the group's Raft membership matches the replicas assigned by the system group.
    fn report_completed_group_moves(&mut self, state: &SystemState) {
        let unconfirmed = state.groups().iter().filter(|(_, placement)| !placement.is_converged());
        let groups: BTreeMap<GroupId, u64> = unconfirmed
            .filter(|(id, _)| {
                self.host
                    .group(**id)
                    .is_some_and(|group| leads_group_with_assigned_membership(group, state))
            })
            .map(|(id, placement)| (*id, placement.generation))
            .collect();
        if !groups.is_empty() {
            self.propose_to_system_group(SystemCommand::ReportConverged { groups });
        }
    }

    /// Proposes a command to the system group without waiting for the result. If the group's leader
    /// is unknown or unreachable, the command is sent to a random connected node, which relays it
    /// to the leader.
    fn propose_to_system_group(&mut self, command: SystemCommand) {
        let request_id = self.deps.local.env.random();
        let command = Bytes::from(SystemRequest { request_id, command }.encode());
        let group = GroupId::SYSTEM;
        let local_id = self.deps.local_id;
        let transport = &self.deps.transport;
        let leader = self.gateway.known_leader_of(group);
        if leader == Some(local_id) && self.owns_group(group) {
            return self.propose_without_waiting(group, command);
        }
        if leader == Some(local_id) {
            let requester = Requester::Local(oneshot::channel().0);
            return self.gateway.push_event(DriverEvent::Request(
                group,
                GroupRequest::Propose(command),
                requester,
            ));
        }
        let is_connected = |node: &NodeId| transport.is_connected(*node);
        let up = self.deps.topology.load().up.clone();
        let others: Vec<NodeId> = up.into_iter().filter(is_connected).collect();
        let random_index = self.deps.local.env.random().checked_rem(others.len() as u64);
        let random_node = random_index.map(|random_index| others[random_index as usize]);
        let Some(to) = leader.filter(is_connected).or(random_node) else { return };
        let request = RequestKind::Call.request_id(0);
        let time_left = PROPOSAL_TIMEOUT;
        let proposal = GroupRequest::Propose(command);
        let forward = Forward { request, group, time_left, operation: proposal, relay: true };
        // No response is awaited. If the command is lost and still needed, the next housekeeping
        // round proposes it again.
        self.send(to, TrafficClass::Client, Message::Forward(forward));
    }

    /// Drops the local replicas that have been removed from their groups.
    fn drop_removed_replicas(&mut self, state: &SystemState) {
        let local_id = self.deps.local_id;
        let incarnation = self.deps.incarnation;
        let is_removed = |group: &GroupReplica| {
            let log = group.raft.log();
            let is_assigned =
                state.local_replica(group.id, local_id, incarnation) == Some(group.replica);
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
            // Drop a replica only after its pending rows have been written, because a later replica
            // of the same group starts from the rows that it finds in the store.
            !is_assigned
                && (left_membership || is_unassigned)
                && self.host.has_written_all_rows(group.id)
        };
        for id in self.host.group_ids_matching(is_removed) {
            if let Some(GroupReplica { replica, .. }) = self.remove_replica(id) {
                tracing::info!(group = %id, %replica, "dropped a replica that was removed from its group");
            }
        }
    }

    /// Proposes a maintenance command, if one is needed, for each group that this node leads. The
    /// command either expires idle client sessions, or drops a keyspace that the system group has
    /// already dropped.
    fn propose_maintenance(&mut self, state: &SystemState) {
        let now = Timestamp::from_wall_ms(self.deps.local.clock.corrected_wall_ms());
        let idle_since = Timestamp(now.0.saturating_sub(SESSION_IDLE_TIMEOUT.0));
        let led = self.host.groups.values().filter(|group| group.raft.is_leader());
        let commands = led.filter_map(|group| {
            Some((group.id, next_maintenance_command(group, state, idle_since)?))
        });
        let commands: Vec<(GroupId, Operation)> =
            commands.take(self.share_of_limit(MAX_PROPOSALS_PER_ROUND)).collect();
        for (group, operation) in commands {
            let command = Command { timestamp: now, max_value_bytes: 0, session: None, operation };
            self.propose_without_waiting(group, command.encode());
        }
    }

    /// Proposes the removal of expired values in the groups that this node leads. Without these
    /// proposals, a watch would report that a value has expired only when its key is next accessed.
    fn propose_expiry_in_led_groups(&mut self) {
        let now_ms = self.deps.local.clock.corrected_wall_ms();
        let is_due = |group: &GroupReplica| {
            group.raft.is_leader() && !group.expiry_index.expired_entries(now_ms).is_empty()
        };
        for id in self.host.group_ids_matching(is_due) {
            if let Some(group) = self.host.group_mut(id) {
                group.propose_removal_of_expired_values(now_ms);
            }
        }
    }

    /// Removes dropped keyspaces from the local store, by writing a drop record to the WAL for each
    /// keyspace that the system group has dropped. If rows of such a keyspace reappear after a
    /// restart, the record is written again.
    fn remove_dropped_keyspaces(&mut self, state: &SystemState) {
        if !self.owns_group(GroupId::SYSTEM) {
            return;
        }
        let stored = self.deps.local.store.keyspaces();
        self.dropping_keyspaces.retain(|keyspace| stored.contains(keyspace));
        let droppable: Vec<KeyspaceId> = stored
            .into_iter()
            .filter(|keyspace| {
                state.is_keyspace_dropped(*keyspace) && !self.dropping_keyspaces.contains(keyspace)
            })
            .filter(|keyspace| self.can_delete_keyspace_rows(*keyspace, state))
            .collect();
        self.dropping_keyspaces.extend(&droppable);
        self.host.queue_wal_records(droppable.into_iter().map(WalRecord::DropKeyspace).collect());
    }

    /// Returns whether the rows of a dropped keyspace can be deleted because no local Raft group
    /// needs them anymore.
    ///
    /// Each group commits the drop as an entry in its own log. Until the local replica has applied
    /// that entry, the replica may still apply earlier commands on the keyspace. For those
    /// commands, it needs the rows to compute the same results as the other replicas.
    fn can_delete_keyspace_rows(&self, keyspace: KeyspaceId, state: &SystemState) -> bool {
        let has_released = |group: &GroupReplica| match &group.machine {
            GroupStateMachine::Strong(machine) => {
                machine.applied_state().dropped.contains(&keyspace)
            }
            GroupStateMachine::System(_) => true,
        };
        let is_strong = state.dropped_strong_keyspaces().any(|dropped| dropped == keyspace);
        let is_placed = |group: &&GroupReplica| state.groups().contains_key(&group.id);
        !is_strong
            || self.host.groups.values().filter(is_placed).all(has_released)
                && self.have_other_drivers_applied_drop(keyspace, state)
    }

    /// Returns whether the Raft groups of this node's other drivers no longer need the rows of a
    /// dropped keyspace.
    ///
    /// Each of those groups must have applied the drop, and its applied state must be durable.
    /// Otherwise the rows could be deleted first, and after a crash the group would reapply earlier
    /// commands without the rows. A replica also needs the rows if it is assigned to this node but
    /// has not started yet, because it may still receive entries that precede the drop.
    fn have_other_drivers_applied_drop(&self, keyspace: KeyspaceId, state: &SystemState) -> bool {
        let local_id = self.deps.local_id;
        let incarnation = self.deps.incarnation;
        let local = &self.deps.local;
        let logged: BTreeSet<GroupId> = local.committer.group_logs.lock().groups().collect();
        let is_local = |group: GroupId| {
            logged.contains(&group) || state.local_replica(group, local_id, incarnation).is_some()
        };
        let has_released = |group: GroupId| {
            // If reading the group's applied state from the store could block, assume that the
            // group still needs the rows. The next housekeeping round checks again.
            let durable =
                (!local.store.is_dirty()).then(|| read_applied_state(group, &local.store));
            matches!(durable, Some(Ok(Some(durable))) if durable.dropped.contains(&keyspace))
        };
        let mut others = state.groups().keys().copied().filter(|group| !self.owns_group(*group));
        others.all(|group| !is_local(group) || has_released(group))
    }

    /// Proposes a command to a local replica without tracking its result.
    fn propose_without_waiting(&mut self, id: GroupId, command: Bytes) {
        let Some(group) = self.host.group_mut(id) else { return };
        // If the proposal fails and the command is still needed, the next housekeeping round
        // proposes it again.
        if let Err(error) = group.raft.propose(command) {
            tracing::debug!(group = %id, %error, "maintenance proposal deferred");
        }
    }
}

impl GroupReplica {
    /// Proposes commands that remove the values that have expired by `now_ms`.
    pub(super) fn propose_removal_of_expired_values(&mut self, now_ms: u64) {
        let mut expired = self.expiry_index.expired_entries(now_ms);
        // A command is rejected as a whole if one of its keyspaces has been dropped. So use one
        // command per keyspace, to keep a dropped keyspace from preventing expiry in the others.
        expired.sort_by_key(|(_, keyspace, _)| *keyspace);
        for expiries in expired.chunk_by(|(_, one, _), (_, other, _)| one == other) {
            // Remove each value by proposing a read of its key, because any access to an expired
            // value replaces it with a tombstone. Unlike a delete, a read is harmless if the key
            // has been overwritten in the meantime.
            let to_read = |(_, keyspace, key): &ExpiryEntry| {
                let keyspace = *keyspace;
                let key = key.clone();
                let action = Action::Read;
                TxnOp { keyspace, key, action }
            };
            let operation = Operation::Write(expiries.iter().map(to_read).collect());
            let timestamp = Timestamp::from_wall_ms(now_ms);
            let command = Command { timestamp, max_value_bytes: 0, session: None, operation };
            // If the proposal fails, a later housekeeping round proposes these expiries again.
            if let Ok(entry) = self.raft.propose(command.encode()) {
                self.expiry_index.on_deletion_proposed(entry, expiries);
            }
        }
    }
}

/// Returns whether this node leads the group and no membership change is pending: the committed
/// voters are exactly the replicas that the system group has assigned.
fn leads_group_with_assigned_membership(group: &GroupReplica, state: &SystemState) -> bool {
    let Some(placement) = state.groups().get(&group.id) else { return false };
    let log = group.raft.log();
    let membership = log.membership();
    group.raft.is_leader()
        && !membership.is_joint()
        && membership.learners.is_empty()
        && membership.voters.iter().eq(placement.replicas.keys())
        && log.membership_index() <= group.raft.commit_index()
}

/// Returns the next maintenance command that the group's leader should propose, if any.
fn next_maintenance_command(
    group: &GroupReplica,
    state: &SystemState,
    idle_since: Timestamp,
) -> Option<Operation> {
    let GroupStateMachine::Strong(machine) = &group.machine else { return None };
    let dropped = &machine.applied_state().dropped;
    if let Some(keyspace) =
        state.dropped_strong_keyspaces().find(|keyspace| !dropped.contains(keyspace))
    {
        return Some(Operation::DropKeyspace { keyspace });
    }
    let oldest = machine.oldest_session_last_used_revision()?;
    (oldest < Revision(idle_since.0)).then_some(Operation::ExpireSessions { idle_since })
}

/// Returns whether `replica` is at most [`MAX_CATCH_UP_ENTRIES`] entries behind the end of the
/// leader's log. `group` is the leader's replica.
pub(super) fn is_caught_up(group: &GroupReplica, replica: Option<ReplicaId>) -> bool {
    let matched = replica.and_then(|replica| group.match_index_of(replica)).unwrap_or(LogIndex(0));
    matched.0 + MAX_CATCH_UP_ENTRIES >= group.raft.log().last_index().0 && matched > LogIndex(0)
}

/// Returns the nodes in `up` that are eligible to be voters of the system group: current voters,
/// and learners that have caught up.
///
/// Other nodes are excluded because they may not be running a replica at all. If voters that never
/// respond were added, the group could lose its majority permanently.
fn eligible_system_group_voters(
    group: &GroupReplica,
    state: &SystemState,
    up: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_eligible = |node: &&NodeId| {
        let replica = state.members().get(node).map(|record| record.system_replica);
        let is_voter = |replica| group.raft.log().membership().voters.contains(&replica);
        plant!(VotersPromotedEarly, return true);
        replica.is_none_or(is_voter) || is_caught_up(group, replica)
    };
    up.iter().filter(is_eligible).copied().collect()
}

/// Returns the next membership that a group should adopt in order to reach `placement`, its
/// assigned set of replicas.
///
/// New replicas join as learners and are promoted once they have caught up. The old replicas are
/// removed only after that.
fn next_membership_toward_placement(
    group: &GroupReplica,
    placement: &GroupPlacement,
) -> TargetMembership {
    let membership = group.raft.log().membership();
    let is_ready = |replica: &ReplicaId| {
        membership.voters.contains(replica)
            || (membership.learners.contains(replica) && is_caught_up(group, Some(*replica)))
    };
    let (mut voters, learners): (BTreeMap<_, _>, BTreeMap<_, _>) = placement
        .replicas
        .iter()
        .map(|(replica, node)| (*replica, *node))
        .partition(|(replica, _)| is_ready(replica));
    if !learners.is_empty() {
        // Keep the existing voters until all new replicas can vote.
        let current_voters = membership
            .voters
            .iter()
            .filter_map(|replica| Some((*replica, membership.node_hosting(*replica)?)));
        voters.extend(current_voters);
    }
    TargetMembership { voters, learners }
}
