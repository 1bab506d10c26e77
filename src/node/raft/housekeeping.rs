//! Periodic maintenance of Raft groups. A housekeeping round runs every half second.
//!
//! Each round resends snapshot chunks, moves group memberships toward their placements (the
//! replicas that the system group has assigned), balances leaders, and proposes maintenance
//! commands. Every action is idempotent and is retried in the next round if it has no effect.
//!
//! A full round examines every group many times. That is wasted on thousands of quiet groups, whose
//! needs change only with the cluster's state or with time. [`HousekeepingPacer`] therefore lets
//! most rounds of such a driver make a single pass and only remove expired values. The pass and the
//! tasks select their groups with the same functions, which [`has_urgent_work`] lists. Other work,
//! such as raising tombstone watermarks and updating gauges, is delayed by at most
//! [`MAX_SKIPPED_ROUNDS`] rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::group_moves::{group_moves_to_start, is_majority_up};
use coterie_core::cluster::system::placement::GroupPlacement;
use coterie_core::cluster::system::planner::is_in_leader_region;
use coterie_core::cluster::system::voters::choose_voters;
use coterie_core::cluster::system::{SystemCommand, SystemRequest, SystemState};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Forward, GroupRequest, Message, SnapshotRejection, SnapshotReply};
use coterie_core::plant;
use coterie_core::raft::ElectionHints;
use coterie_core::raft::membership::{Membership, TargetMembership};
use coterie_core::shard::command::{Action, Command, Operation, TxnOp};
use coterie_core::shard::expiry::ExpiryEntry;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId, Timestamp};
use tokio::sync::oneshot;

use crate::peers::pending::RequestKind;
use crate::raft::calls::HeldProposal;
use crate::raft::driver::{RaftDriver, RaftDriverDependencies};
use crate::raft::gateway::DriverEvent;
use crate::raft::group::{GroupReplica, ReplicaInitialState};
use crate::raft::host::GroupHost;
use crate::raft::open;
use crate::raft::pending::Requester;
use crate::raft::timers::duration_to_ticks;
use crate::replica::group_rows::GroupError;

/// A learner can be promoted once it is at most this many entries behind, in addition to those that
/// are in flight because of its distance.
const MAX_CATCH_UP_ENTRIES: u64 = 64;

/// Maximum number of groups, among those that a node leads, that move to other nodes at once.
const MAX_MOVES_IN_PROGRESS: usize = 128;

/// The expiry indexes of a node get this fraction of the limit on unflushed rows, which follows
/// `--memory`. By default that is 16 MiB, or about 100,000 keys.
const EXPIRY_BUDGET_DIVISOR: usize = 8;

/// The lower bound on one group's share of that budget.
const MIN_EXPIRY_INDEX_BYTES: usize = 32 << 10;

/// How large an empty expiry index may grow before the next round gives it a share of the budget.
const MAX_UNUSED_EXPIRY_INDEX_BYTES: usize = 256 << 10;

/// Maximum number of expired values in one command. Other groups wait while it is applied.
const MAX_EXPIRIES_PER_COMMAND: usize = 500;

/// Timeout for a proposal that is forwarded to the system group.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Between two full rounds, a driver skips one for this many quiet groups on the node.
pub(super) const GROUPS_PER_SKIPPED_ROUND: usize = 512;

const MAX_SKIPPED_ROUNDS: usize = 9;

/// The number of rounds that run in full after any activity. Some decisions count rounds, such as
/// whether a node has been up for long enough to become a leader.
const ROUNDS_AFTER_ACTIVITY: usize = 10;

/// The tasks that a housekeeping round runs.
pub(super) enum Round {
    Full,
    /// Only remove the values that have expired in these groups by the confirmed time `now_ms`.
    ExpiryOnly {
        groups: Vec<GroupId>,
        now_ms: u64,
    },
}

/// Decides which of a driver's housekeeping rounds run in full.
#[derive(Debug, Default)]
pub(super) struct HousekeepingPacer {
    /// The inputs as of the previous round.
    inputs: ClusterInputs,
    /// The number of consecutive rounds without urgent work.
    idle_rounds: usize,
}

/// The state outside the quiet groups on which housekeeping depends.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClusterInputs {
    /// The leader and the last index of the system group, if this driver runs it.
    system_group: Option<(Option<ReplicaId>, LogIndex)>,
    /// The nodes that are up, that have a disk fault, and that are drained.
    nodes: [BTreeSet<NodeId>; 3],
}

impl HousekeepingPacer {
    /// Plans the next round. `is_copying` is whether the driver is sending a snapshot or serving a
    /// keyspace copy.
    pub(super) fn plan_round(
        &mut self,
        deps: &RaftDriverDependencies,
        drivers: usize,
        host: &mut GroupHost,
        is_copying: bool,
    ) -> Round {
        if host.groups.len() * drivers < GROUPS_PER_SKIPPED_ROUND {
            return Round::Full;
        }
        let topology = deps.topology.load();
        let system = host.group(GroupId::SYSTEM).map(|group| &group.raft);
        let inputs = ClusterInputs {
            system_group: system.map(|raft| (raft.leader(), raft.log().last_index())),
            nodes: [&topology.up, &topology.nodes_with_disk_faults(), &topology.drained]
                .map(BTreeSet::clone),
        };
        let mut is_active = host.take_housekeeping_request() || is_copying || inputs != self.inputs;
        self.inputs = inputs;
        let now_ms = deps.local.clock.confirmed_reached_ms();
        let mut quiet = 0;
        let mut expiring = Vec::new();
        for group in host.groups.values().filter(|group| group.id != GroupId::SYSTEM) {
            quiet += usize::from(group.raft.is_quiet());
            is_active |= has_urgent_work(group, now_ms);
            expiring.extend(has_expired_values(group, now_ms).then_some(group.id));
        }
        match self.is_full_round_due(is_active, quiet * drivers) {
            true => Round::Full,
            false => Round::ExpiryOnly { groups: expiring, now_ms },
        }
    }

    /// Counts a round on a node with `quiet_groups` quiet groups, and returns whether it must run in
    /// full.
    fn is_full_round_due(&mut self, is_active: bool, quiet_groups: usize) -> bool {
        self.idle_rounds = if is_active { 1 } else { self.idle_rounds + 1 };
        let skipped = (quiet_groups / GROUPS_PER_SKIPPED_ROUND).min(MAX_SKIPPED_ROUNDS);
        self.idle_rounds <= ROUNDS_AFTER_ACTIVITY || self.idle_rounds.is_multiple_of(skipped + 1)
    }
}

/// Returns whether a group has work that must not wait for a later round. `now_ms` is the confirmed
/// time.
fn has_urgent_work(group: &GroupReplica, now_ms: u64) -> bool {
    needs_leader(group)
        || group.needs_snapshot_to_apply()
        || leads_transactions(group)
        || has_garbage_to_reclaim(group)
        || needs_expiry_scan(group, now_ms)
        || is_learner_catching_up(group)
}

pub(super) fn needs_leader(group: &GroupReplica) -> bool {
    group.raft.leader().is_none()
}

/// Returns whether the replica leads a group that takes part in transactions across shards.
pub(super) fn leads_transactions(group: &GroupReplica) -> bool {
    group.raft.is_leader() && group.machine.pending_transactions().is_some()
}

/// Returns whether the replica must remove the elements of deleted collections.
pub(super) fn has_garbage_to_reclaim(group: &GroupReplica) -> bool {
    group.raft.is_leader() && group.garbage_count() > 0 && !group.installing
}

/// Returns whether the replica must scan its rows to find the values that expire next.
pub(super) fn needs_expiry_scan(group: &GroupReplica, now_ms: u64) -> bool {
    let is_led = group.id != GroupId::SYSTEM && group.raft.is_leader() && !group.installing;
    is_led && group.expiry_index.needs_scan(group.time_after_advancing_to(now_ms))
}

/// Returns whether the replica must propose the removal of expired values.
pub(super) fn has_expired_values(group: &GroupReplica, now_ms: u64) -> bool {
    group.raft.is_leader()
        && group.expiry_index.has_expired_entries(group.time_after_advancing_to(now_ms))
}

fn is_learner_catching_up(group: &GroupReplica) -> bool {
    let raft = &group.raft;
    raft.is_leader() && !raft.is_quiet() && !raft.log().membership().learners.is_empty()
}

impl RaftDriver {
    /// Runs the driver's periodic maintenance, such as advancing snapshot transfers.
    pub(super) fn run_housekeeping(&mut self) {
        let is_copying = !self.outgoing_snapshots.is_empty() || !self.copies.is_empty();
        let drivers = self.gateway.driver_count();
        let round = self.housekeeping.plan_round(&self.deps, drivers, &mut self.host, is_copying);
        if let Round::ExpiryOnly { groups, now_ms } = round {
            return self.propose_expiry(groups, now_ms);
        }
        self.advance_outgoing_snapshots();
        self.prune_keyspace_copies();
        self.host.divide_log_budget(&self.deps.topology.load().up);
        self.host.shrink_request_queues();
        self.request_snapshots_for_damaged_replicas();
        let Some(state) = self.latest_system_state() else {
            self.transfer_leadership_from_replicas_awaiting_snapshot();
            return self.update_stats();
        };
        if std::mem::take(&mut self.has_deferred_start) {
            self.create_keyspaces_and_start_replicas(&state);
        }
        self.advance_forced_recoveries(&state);
        self.host.track_shrinks(&state);
        self.apply_distances_to_groups(&state);
        self.reconcile_memberships(&state);
        self.transfer_leadership_from_replicas_awaiting_snapshot();
        self.balance_leaders(&state);
        self.propose_group_moves(&state);
        self.report_completed_group_moves(&state);
        self.delete_orphaned_rows(&state);
        self.drop_removed_replicas(&state);
        self.host.propose_all_feed_settings();
        self.propose_session_expiry();
        self.propose_expiry_in_led_groups();
        self.propose_watermarks();
        self.start_reclaiming_garbage();
        self.remove_dropped_keyspaces();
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
        let is_superseded = self.fetched_revision >= Some(state.revision());
        if is_superseded
            || self.latest_system_state().is_some_and(|previous| Arc::ptr_eq(&previous, state))
        {
            return;
        }
        self.switch_to_system_state(Arc::clone(state));
    }

    /// Makes `state` the latest state. The next WAL batch must make it durable.
    pub(super) fn switch_to_system_state(&mut self, state: Arc<SystemState>) {
        self.pending_system = Some(Arc::clone(&state));
        // Create the new keyspaces in the store now, before requests can see the system state that
        // lists them.
        self.create_keyspaces_and_start_replicas(&state);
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

    /// Creates the keyspaces that `state` lists, starts the replicas that it assigns to this node,
    /// and stops the replicas of dropped keyspaces.
    ///
    /// Each driver starts only the replicas of its own groups. Only the driver that runs the system
    /// group creates the keyspaces.
    pub(crate) fn create_keyspaces_and_start_replicas(&mut self, state: &SystemState) {
        if self.owns_group(GroupId::SYSTEM) {
            self.create_keyspaces_and_update_limits(state);
        }
        self.remove_replicas_of_dropped_keyspaces(state);
        self.host.update_feed_settings(state);
        // Discard earlier scan results now, before the leader of a shrinking group requests them.
        self.host.track_shrinks(state);
        let local_id = self.deps.local_id;
        let incarnation = self.deps.incarnation;
        for (group, placement) in state.groups() {
            // A replica that is no longer assigned to this node keeps running until its group has
            // removed it, because its vote may be needed to commit that removal.
            //
            // Skip a group that is undergoing a forced recovery with this node's replica as the
            // survivor. `advance_forced_recoveries` starts the group's new replica once the
            // previous local replica has applied its whole log. A frozen replica is kept too,
            // because its group may yet be recovered from it.
            if let Some(assigned) = state.local_replica(*group, local_id, incarnation)
                && placement.survivor != Some(assigned)
                && self.owns_group(*group)
                && !self.is_frozen(*group)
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
            if initial_voters.contains_key(&replica)
                && self.should_be_first_leader(group, initial_voters)
                && let Some(started) = self.host.group_mut(group)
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
    pub(super) fn prepare_replica_initial_state(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        initial_voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Option<ReplicaInitialState> {
        let init = match self.remove_replica(group) {
            Some(previous) => Ok(previous.into_replacement_state(replica)),
            // The rows of a previous replica are still being deleted, so the store is outdated.
            None if !self.host.has_written_all_rows(group) => {
                self.has_deferred_start = true;
                return None;
            }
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
        let init = init.inspect_err(log).ok()?;
        if group != GroupId::SYSTEM && init.restored.applied == LogIndex(0) && !init.installing {
            self.delete_rows_without_applied_state(group);
        }
        Some(init)
    }

    /// Requests a snapshot from the leader for each local replica that has corrupt or partly
    /// installed rows.
    ///
    /// A replica that is already receiving a snapshot is skipped, unless that transfer has stalled.
    fn request_snapshots_for_damaged_replicas(&mut self) {
        let now = self.host.now;
        for group in self.host.groups.values_mut() {
            group.incoming.take_if(|incoming| {
                !group.finishing_snapshot && incoming.is_from_former_leader(group.raft.leader())
            });
            let is_receiving = group.incoming.as_ref().is_some_and(|it| !it.is_stalled(now));
            if !group.installing || is_receiving {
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

    /// Passes the leader region and the distances to the other replicas to each group.
    fn apply_distances_to_groups(&mut self, state: &SystemState) {
        let distances = self.deps.topology.distances();
        let now = self.host.now;
        for group in self.host.groups.values_mut() {
            let log = group.raft.log();
            let membership = log.membership();
            let mut hints = ElectionHints::default();
            let mut max_round_trip = Duration::ZERO;
            for (replica, node) in &membership.nodes {
                let round_trip = distances.round_trip_to(*node);
                max_round_trip = max_round_trip.max(round_trip);
                if membership.voters.contains(replica) {
                    hints.round_trip_ticks =
                        hints.round_trip_ticks.max(duration_to_ticks(round_trip));
                    hints
                        .preferred
                        .extend(is_in_leader_region(state, group.id, *node).then_some(*replica));
                }
            }
            group.in_flight_estimate.update(log.last_index(), now, max_round_trip);
            group.raft.set_election_hints(hints);
        }
    }

    /// For each group that this node leads, proposes the next membership change toward the group's
    /// assigned set of replicas.
    fn reconcile_memberships(&mut self, state: &SystemState) {
        let up = self.deps.topology.load().up.clone();
        let up_or_local = self.nodes_up_including_local();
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
                id => {
                    next_membership_toward_placement(group, state.groups().get(&id)?, &up_or_local)
                }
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

    /// Starts moving the groups that this node leads to the nodes that the system group has planned
    /// for them. All moves of a round share one command.
    fn propose_group_moves(&mut self, state: &SystemState) {
        let is_led = |id| self.host.group(id).is_some_and(|group| group.raft.is_leader());
        let limit = self.share_of_limit(MAX_MOVES_IN_PROGRESS);
        let moves = group_moves_to_start(state, is_led, &self.nodes_up_including_local(), limit);
        if !moves.is_empty() {
            self.propose_to_system_group(SystemCommand::PlaceGroups { moves });
        }
    }

    fn nodes_up_including_local(&self) -> BTreeSet<NodeId> {
        self.deps.topology.load().up.iter().copied().chain([self.deps.local_id]).collect()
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
        // Another node's outdated hint may name this node. No response would correct it here.
        let is_plausible = |node: &NodeId| *node != local_id || self.gateway.is_led_locally(group);
        let leader = self.gateway.known_leader_of(group).filter(is_plausible);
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

    /// Divides this driver's memory for expiry indexes among the groups that have expiring values.
    /// A group whose index is too small has to scan its rows to find them.
    fn divide_expiry_index_budget(&mut self) {
        let budget = self.share_of_limit(self.host.flush_backlog.max / EXPIRY_BUDGET_DIVISOR);
        let users = self.host.groups.values().filter(|group| !group.expiry_index.is_empty());
        let share = (budget / users.count().max(1)).max(MIN_EXPIRY_INDEX_BYTES);
        for group in self.host.groups.values_mut() {
            // Limit an unused index more tightly, because many may start to fill at once.
            let is_used = !group.expiry_index.is_empty();
            let max_bytes = if is_used { share } else { share.min(MAX_UNUSED_EXPIRY_INDEX_BYTES) };
            group.expiry_index.set_max_bytes(max_bytes);
        }
    }

    /// Proposes the removal of expired values in the groups that this node leads. Without these
    /// proposals, a watch would report that a value has expired only when its key is next accessed.
    fn propose_expiry_in_led_groups(&mut self) {
        self.divide_expiry_index_budget();
        let now_ms = self.deps.local.clock.confirmed_reached_ms();
        let groups = self.host.group_ids_matching(|group| has_expired_values(group, now_ms));
        self.propose_expiry(groups, now_ms);
    }

    /// Proposes the removal of the values that have expired in `groups` by the confirmed time
    /// `now_ms`.
    fn propose_expiry(&mut self, groups: Vec<GroupId>, now_ms: u64) {
        for id in groups {
            if let Some(group) = self.host.group_mut(id) {
                group.propose_removal_of_expired_values(now_ms);
            }
        }
    }

    /// Proposes a command to a local replica without tracking its result.
    pub(super) fn propose_without_waiting(&mut self, id: GroupId, command: Bytes) {
        let Some(group) = self.host.group_mut(id) else { return };
        // If the proposal fails and the command is still needed, the next housekeeping round
        // proposes it again.
        if let Some(calls) = group.calls_holding_proposals() {
            calls.hold(HeldProposal::Maintenance(command));
        } else if let Err(error) = group.raft.propose(command) {
            tracing::debug!(group = %id, %error, "maintenance proposal deferred");
        }
    }
}

impl GroupReplica {
    /// Returns the time that the group has after applying a command with the time `now_ms`.
    pub(super) fn time_after_advancing_to(&self, now_ms: u64) -> u64 {
        self.machine.applied_state().time_ms.max(now_ms)
    }

    /// Proposes a command that advances the group's time to `now_ms`, which must be a confirmed
    /// time, and removes the values that have expired by then.
    pub(super) fn propose_removal_of_expired_values(&mut self, now_ms: u64) {
        match self.calls_holding_proposals() {
            Some(calls) => _ = calls.hold(HeldProposal::ExpiredValues { now_ms }),
            None => self.append_removal_of_expired_values(now_ms),
        }
    }

    /// Like [`GroupReplica::propose_removal_of_expired_values`], but does not wait for a turn.
    pub(super) fn append_removal_of_expired_values(&mut self, now_ms: u64) {
        let mut expired = self.expiry_index.expired_entries(self.time_after_advancing_to(now_ms));
        // One locked key would cause the whole command to be rejected.
        if let Some(transactions) = self.machine.pending_transactions() {
            expired.retain(|(_, _, key)| !transactions.is_locked(key));
        }
        for expiries in expired.chunks(MAX_EXPIRIES_PER_COMMAND) {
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
            let command = Command { timestamp, ..Command::new(operation) };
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

/// Returns whether `replica` is at most [`MAX_CATCH_UP_ENTRIES`] entries behind the end of the
/// leader's log, apart from the entries in flight. `group` is the leader's replica.
pub(super) fn is_caught_up(group: &GroupReplica, replica: Option<ReplicaId>) -> bool {
    let matched = replica.and_then(|replica| group.match_index_of(replica)).unwrap_or(LogIndex(0));
    let max_lag = MAX_CATCH_UP_ENTRIES + group.in_flight_estimate.entries();
    matched.0 + max_lag >= group.raft.log().last_index().0 && matched > LogIndex(0)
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
/// removed only after that, and only if a majority of the remaining ones are on nodes in `up`.
fn next_membership_toward_placement(
    group: &GroupReplica,
    placement: &GroupPlacement,
    up: &BTreeSet<NodeId>,
) -> TargetMembership {
    let membership = group.raft.log().membership();
    let is_ready = |replica: &ReplicaId, node: &NodeId| {
        plant!(ShardVotersPromotedEarly, return true);
        membership.voters.contains(replica)
            || (membership.learners.contains(replica)
                && up.contains(node)
                && is_caught_up(group, Some(*replica)))
    };
    let (mut voters, learners): (BTreeMap<_, _>, BTreeMap<_, _>) = placement
        .replicas
        .iter()
        .map(|(replica, node)| (*replica, *node))
        .partition(|(replica, node)| is_ready(replica, node));
    if !learners.is_empty()
        || !is_majority_up(&placement.nodes(), up)
        || group.unapproved_shrink().is_some()
    {
        // Keep the existing voters until the assigned replicas can form a quorum without them, and
        // do not depend on their rows.
        let current_voters = membership
            .voters
            .iter()
            .filter_map(|replica| Some((*replica, membership.node_hosting(*replica)?)));
        voters.extend(current_voters);
    }
    TargetMembership { voters, learners }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_skipped_only_with_many_groups_and_not_right_after_activity() {
        let full_rounds = |pacer: &mut HousekeepingPacer, groups, count| {
            (0..count).filter(|_| pacer.is_full_round_due(false, groups)).count()
        };
        let mut pacer = HousekeepingPacer::default();
        assert_eq!(full_rounds(&mut pacer, 8000, ROUNDS_AFTER_ACTIVITY), ROUNDS_AFTER_ACTIVITY);
        assert_eq!(full_rounds(&mut pacer, 8000, 100), 10);
        assert_eq!(full_rounds(&mut pacer, 600, 100), 50);
        assert_eq!(full_rounds(&mut pacer, 500, 100), 100);
        assert!(pacer.is_full_round_due(true, 8000));
        assert_eq!(full_rounds(&mut pacer, 8000, 5), 5);
    }
}
