//! Quiet groups: replicas of an idle group suspend their timers and rely on node heartbeats.
//!
//! A replica whose log is fully committed and has not changed for an election timeout is *idle*.
//! Its node reports that to the nodes of the other replicas (see [`crate::raft::liveness`]). The
//! reports then take the place of the group's own heartbeats:
//!
//! * A follower suspends its election timer while its leader reports the same term and index.
//! * A leader suspends its heartbeats and check-quorum while a quorum reports the same term and
//!   index, and every other replica either does too or is on a node that is down.
//!
//! A replica with suspended timers is *quiet*. It still handles messages and requests as usual, so
//! no message is needed to enter or leave this state, and Raft's safety does not depend on it.
//! Reports never extend a lease.
//!
//! Reports do renew the staleness bound. A replica withdraws its report before it acknowledges
//! another entry or votes. If the logs of a quorum still ended at the same committed index at some
//! time, no later entry was committed by then.

use crate::plant;
use crate::raft::message::IdleReport;
use crate::raft::reads::Freshness;
use crate::raft::replica::{Raft, RoleState};
use crate::types::{GroupId, ReplicaId};

/// What node heartbeats show about another replica of the group. All ticks are local.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerStatus {
    /// Whether heartbeats currently flow in both directions between the two nodes.
    pub(super) is_live: bool,
    /// Whether the replica's node has been suspected to have failed since `last_contact`.
    pub(super) is_suspected: bool,
    /// The tick at which the node was last known to be live.
    pub(super) last_contact: u64,
    /// The node's latest report for the group.
    pub(super) report: Option<IdleReport>,
    /// A tick at or after which `report` was still valid.
    pub(super) confirmed: Option<u64>,
}

impl Raft {
    /// Returns whether this replica has suspended its timers because its group is idle.
    pub fn is_quiet(&self) -> bool {
        self.quiet
    }

    /// Returns whether [`NodeLiveness::sync`](crate::raft::liveness::NodeLiveness::sync) may have
    /// an effect. It is false while the group is busy, so a busy group needs no shared state.
    pub fn needs_liveness_sync(&self) -> bool {
        self.reported.is_some() || self.idle_report().is_some()
    }

    /// Returns this replica's report if it is idle.
    pub(super) fn idle_report(&self) -> Option<IdleReport> {
        let last = self.log.last_index();
        let is_settled = match &self.state {
            RoleState::Leader(leader_state) => leader_state.transfer.is_none(),
            RoleState::Follower => self.leader.is_some(),
            RoleState::Candidate { .. } => false,
        };
        let is_idle = is_settled
            && self.now >= self.last_append_tick + self.options.election_ticks
            // An applied entry is both committed and durable.
            && self.applied == last
            && self.log.membership().contains(self.id);
        is_idle.then_some(IdleReport { replica: self.id, term: self.term, last })
    }

    /// Suspends or resumes the timers, and renews the staleness bound, according to the status of
    /// the other replicas.
    pub(super) fn update_quiet(
        &mut self,
        group: GroupId,
        status: impl Fn(ReplicaId) -> PeerStatus,
    ) {
        let mut quiet = false;
        if let Some(own) = self.idle_report() {
            let agrees = |replica| status(replica).report == Some(IdleReport { replica, ..own });
            self.renew_freshness(|replica| status(replica).confirmed.filter(|_| agrees(replica)));
            quiet = self.may_be_quiet(|replica| status(replica).is_live, agrees);
            plant!(QuietFollowerNeverWakes if self.quiet && !self.is_leader(), quiet = true);
        }
        if std::mem::replace(&mut self.quiet, quiet) && !quiet {
            self.resume_timers(group, status);
        }
    }

    /// Returns whether this idle replica may suspend its timers. `agrees` returns whether a replica
    /// reports the same term and index.
    fn may_be_quiet(
        &self,
        is_live: impl Fn(ReplicaId) -> bool,
        agrees: impl Fn(ReplicaId) -> bool,
    ) -> bool {
        let is_idle =
            |replica: ReplicaId| replica == self.id || is_live(replica) && agrees(replica);
        let RoleState::Leader(leader_state) = &self.state else {
            return self.leader.is_some_and(is_idle);
        };
        let needs_no_heartbeats = leader_state.peers.iter().all(|(&replica, peer)| {
            let has_responded = self.now < peer.last_active_tick + self.options.election_ticks;
            let is_down = !is_live(replica) && !has_responded;
            is_down || is_idle(replica) && peer.matched == self.applied
        });
        // Pending reads need the timers, which resend lost heartbeats.
        needs_no_heartbeats
            && leader_state.reads.is_empty()
            && self.log.membership().has_quorum(is_idle)
    }

    /// Advances the staleness bound to the latest tick at which the logs of a quorum still ended
    /// where this idle replica's log ends. `confirmed` returns that tick for another replica.
    fn renew_freshness(&mut self, confirmed: impl Fn(ReplicaId) -> Option<u64>) {
        let tick = self.log.membership().highest_value_reached_by_quorum(|replica| {
            if replica == self.id { Some(self.now) } else { confirmed(replica) }
        });
        plant!(QuietReplicaClaimsFreshness if self.quiet, let tick = Some(self.now));
        if let Some(tick) = tick
            && self.freshness.is_none_or(|fresh| fresh.tick < tick)
        {
            self.freshness = Some(Freshness { tick, commit: self.applied });
        }
    }

    /// Restarts the timers as if the last node heartbeats had been heartbeats of this group. The
    /// time that a node has already been silent therefore counts toward the election timeout.
    fn resume_timers(&mut self, group: GroupId, status: impl Fn(ReplicaId) -> PeerStatus) {
        let next_heartbeat_tick = self.next_heartbeat_tick();
        if let RoleState::Leader(leader_state) = &mut self.state {
            leader_state.heartbeat_at = next_heartbeat_tick;
            for (&replica, peer) in &mut leader_state.peers {
                peer.last_active_tick = peer.last_active_tick.max(status(replica).last_contact);
            }
            return;
        }
        let leader = self.leader.map(status);
        let contact = leader.map_or(self.now, |leader| leader.last_contact);
        // Never move a deadline backward, because the leader may have sent a message since.
        let deadline = contact + self.random_election_timeout();
        self.election_deadline = self.election_deadline.max(deadline);
        if let Some(leader) = leader {
            self.no_votes_before = self.no_votes_before.max(contact + self.options.election_ticks);
            if leader.is_suspected {
                self.on_leader_suspected(group);
            }
        }
    }
}
