//! Drives partition transfers and protocol upgrades. If this node is leaving the cluster, this
//! module also retires it, which means removing it from the member list once it is no longer
//! needed.
//!
//! Every node runs this task, but only the leader of the system group proposes transfer and upgrade
//! steps. Each transfer step carries the epoch that it is based on, so if two nodes consider
//! themselves leader, the later proposal is rejected.
//!
//! A leaving node that holds no more replicas may still receive requests that were routed with an
//! older ring or outdated leader information. The node therefore retires only after all live
//! members have reported, by gossip, that they have a ring in which it holds no replicas, and that
//! none of their earlier requests is still in flight. A fixed wait does not work well: waiting for
//! `max_request_timeout` (one minute) would make every leave slow, and waiting for only the default
//! request timeout would break the few requests that take longer.
//!
//! The node starts that wait once it has transferred its partitions and Raft replicas and delivered
//! its hints. The wait takes at least `--drain-delay` and at most two minutes, during which the
//! node closes its Redis connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::cluster::system::outage_planning::next_outage_command;
use coterie_core::cluster::system::state::RingState;
use coterie_core::cluster::system::transfers::next_advance_moves_command;
use coterie_core::cluster::system::upgrade::protocol_version_to_activate;
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::plant;
use coterie_core::types::{Epoch, GroupId, Moment, NodeId};
use coterie_net::connections::PortConnections;

use crate::config::{Config, Trigger};
use crate::quorum::hints::HintedHandoff;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::system::GroupHandles;
use crate::topology::members::MembershipTracker;

/// How often to check for the next step while a transfer, leave or upgrade is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout for a proposal to the system group.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum time that a leaving node waits for all live members to report that they have
/// received the ring in which it holds no replicas.
const RING_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The background task that advances partition transfers, node departures and protocol upgrades by
/// proposing commands to the system group.
pub(crate) struct Rebalancer {
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) groups: GroupHandles,
    pub(crate) members: Arc<MembershipTracker>,
    pub(crate) handoff: Arc<HintedHandoff>,
    pub(crate) clients: Arc<PortConnections>,
    pub(crate) config: Config,
}

/// The progress of a leaving node from the moment it holds no more replicas until its final removal
/// from the member list.
#[derive(Clone, Copy, Debug, Default)]
struct LeaveProgress {
    /// The first ring epoch (ring version) in which this node held no replicas, and the time at
    /// which this node received that ring.
    unneeded: Option<(Epoch, Moment)>,
    /// The time at which the wait for ring propagation finished or timed out. The wait finishes
    /// once every live member has reported a ring in which this node holds no replicas.
    propagated_at: Option<Moment>,
}

/// Returns true if `node` is leaving the cluster and holds no more replicas.
pub(crate) fn is_about_to_leave(state: &SystemState, node: NodeId) -> bool {
    state.members().get(&node).is_some_and(|member| member.ring_state == RingState::Leaving)
        && state.reason_cannot_retire(node).is_none()
}

/// Returns true if the CA key has yet to reach a member that stays in the cluster.
pub(crate) fn is_ca_key_only_on_leaving_members(
    members: &MembershipTracker,
    state: &SystemState,
) -> bool {
    let holders = members.ca_key_holders(&state.access().ca_state().current);
    let is_leaving = |node: &NodeId| {
        state.members().get(node).is_none_or(|member| member.ring_state == RingState::Leaving)
    };
    !holders.is_empty() && holders.iter().all(is_leaving)
}

impl Rebalancer {
    pub(crate) async fn run(self) {
        let mut progress = LeaveProgress::default();
        let env = &self.ownership.env;
        loop {
            let topology = self.ownership.topology.load();
            let busy = self.has_pending_work(&topology.state);
            if busy {
                self.poll(&topology.state, &mut progress).await;
            } else {
                progress = LeaveProgress::default();
            }
            self.update_leaving_flag(&topology.state, &progress);
            tokio::select! { biased;
                () = self.ownership.topology.wait_until(|latest| !std::ptr::eq(latest, &*topology)) => {}
                () = env.sleep_until(env.now() + POLL_INTERVAL), if busy => {}
            }
        }
    }

    fn has_pending_work(&self, state: &SystemState) -> bool {
        !state.partition_map().is_settled()
            || !state.partition_map().outages().is_empty()
            || any_member_leaving(state)
            || self.awaits_protocol_upgrade(state)
    }

    /// Returns true if this node supports a newer protocol version and is configured to activate it
    /// once all members do.
    fn awaits_protocol_upgrade(&self, state: &SystemState) -> bool {
        let Config { finalize, max_protocol_version, .. } = self.config;
        finalize == Trigger::Auto && max_protocol_version > state.version()
    }

    /// Runs one iteration of the rebalancer. If this node leads the system group, proposes the next
    /// step of a partition transfer or protocol upgrade. If this node is leaving the cluster and is
    /// no longer needed, proposes its final removal from the member list.
    async fn poll(&self, state: &SystemState, progress: &mut LeaveProgress) {
        if any_member_leaving(state) {
            self.members.gossip_oldest_request_epoch();
        }
        if self.groups.gateway.known_leader_of(GroupId::SYSTEM) == Some(self.ownership.local_id)
            && let Some(command) = self.next_command(state)
        {
            // If the proposal fails and is still needed, the next poll repeats it.
            if let Err(error) = self.groups.system.propose(command, PROPOSAL_TIMEOUT).await {
                tracing::debug!(%error, "cannot propose the next rebalancing step");
            }
        }
        let has_drain_delay_elapsed = self.advance_drain_delay(progress);
        // A leaving node must deliver all its hints before it is removed from the member list,
        // because a hint may be the only copy of a write.
        let has_no_hints = || {
            plant!(LeavesWithHints, return true);
            self.handoff.is_empty()
        };
        if !is_about_to_leave(state, self.ownership.local_id) {
            *progress = LeaveProgress::default();
        } else if self.have_requests_drained(state, progress)
            && has_no_hints()
            && !is_ca_key_only_on_leaving_members(&self.members, state)
            && has_drain_delay_elapsed
        {
            self.propose_own_removal().await;
        }
    }

    /// Returns the next command to propose. Transfer steps take priority over a protocol upgrade.
    fn next_command(&self, state: &SystemState) -> Option<SystemCommand> {
        let reports = self.members.member_reports();
        let next = || {
            protocol_version_to_activate(state, &reports)
                .filter(|_| self.awaits_protocol_upgrade(state))
        };
        next_outage_command(state, |node| self.members.downtime_of(node))
            .or_else(|| next_advance_moves_command(state, &reports))
            .or_else(|| next().map(|version| SystemCommand::Activate { version }))
    }

    /// Asks clients to reconnect after half of the drain delay, and returns true after all of it.
    /// The delay starts when this node holds no more replicas, which makes it unready.
    fn advance_drain_delay(&self, progress: &LeaveProgress) -> bool {
        let delay = self.config.drain_delay;
        if delay.is_zero() {
            return true;
        }
        let Some((_, started)) = progress.unneeded else { return false };
        let waited = self.ownership.env.now().since(started);
        if waited >= delay / 2 {
            self.clients.request_reconnects();
        }
        waited >= delay
    }

    /// Sends Redis clients away once this node holds no more replicas and load balancers have had
    /// time to notice. This ends if the leave is cancelled, but continues after the node has left.
    fn update_leaving_flag(&self, state: &SystemState, progress: &LeaveProgress) {
        if state.members().contains_key(&self.ownership.local_id) {
            let is_leaving = progress.unneeded.is_some_and(|(_, started)| {
                self.ownership.env.now().since(started) >= self.config.drain_delay / 2
            });
            self.clients.leaving.store(is_leaving, Ordering::Relaxed);
        }
    }

    /// Returns true once no member is expected to send more requests to this node: all members have
    /// a ring in which this node holds no replicas, and their earlier requests have finished.
    fn have_requests_drained(&self, state: &SystemState, progress: &mut LeaveProgress) -> bool {
        let now = self.ownership.env.now();
        let (since, seen_at) = *progress.unneeded.get_or_insert((state.epoch(), now));
        // First wait until all live members have the ring without this node. Then wait until the
        // requests that they routed with an older ring have finished.
        let is_propagated = || {
            self.members.member_reports().values().all(|report| !report.up || report.epoch >= since)
        };
        if progress.propagated_at.is_none()
            && (now >= seen_at + RING_PROPAGATION_TIMEOUT || is_propagated())
        {
            progress.propagated_at = Some(now);
        }
        let request_timeout = self.ownership.replica.live.request_timeout.get();
        let max_request_timeout = self.config.limits.max_request_timeout;
        let is_drained = |propagated_at: Moment| {
            let waited = now.since(propagated_at);
            plant!(LeaveAbandonsLongRequests if waited >= request_timeout, return true);
            let has_old_requests = || self.members.has_requests_before_epoch(since);
            // No request outlives `max_request_timeout`, so it is always safe to stop waiting then.
            // Stop earlier if no member reports requests routed with an older ring, but not before
            // the default request timeout. The reports miss two kinds of requests: those from a
            // member that only appears to be down, and those sent to this node because the sender
            // still believes that it is a Raft leader.
            waited >= max_request_timeout || (waited >= request_timeout && !has_old_requests())
        };
        plant!(LeavesAsVoter, return true);
        progress.propagated_at.is_some_and(is_drained)
    }

    /// Proposes this node's final removal from the cluster, unless this node is still a voter in
    /// the system group. If voters could be removed, several nodes that leave together could cost
    /// the group its majority.
    async fn propose_own_removal(&self) {
        let groups = self.groups.gateway.group_statuses().await;
        let is_voter =
            groups.iter().any(|group| group.group == GroupId::SYSTEM && group.may_vote());
        plant!(LeavesAsVoter, let is_voter = false);
        if is_voter {
            return;
        }
        let command = SystemCommand::Retire { node: self.ownership.local_id };
        match self.groups.system.propose(command, PROPOSAL_TIMEOUT).await {
            Ok(_) => self.members.on_left(),
            Err(error) => {
                tracing::debug!(%error, "the proposal to remove this leaving node from the member list failed; retrying")
            }
        }
    }
}

fn any_member_leaving(state: &SystemState) -> bool {
    state.members().values().any(|member| member.ring_state == RingState::Leaving)
}
