//! Orders to a leader: changes of the membership, and handing leadership over.
//!
//! A membership is in force as soon as its entry is in the log (Ongaro 2014, section 4.1). A
//! change of more than one voter goes through a joint membership, which the leader leaves by
//! itself once it is committed (section 4.3). A leader that hands over takes no more proposals,
//! brings the target up to date, commits what it has, and asks the target to stand for election at
//! once (section 3.10). After an election timeout it gives up and serves again.
//!
//! Caveat: learners are not made to catch up first (section 4.2.1). The driver looks at
//! [`Raft::progress`] before it makes a voter of one.

use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::entry::{LogPosition, Payload};
use crate::protocol::raft::membership::{Membership, Target};
use crate::protocol::raft::message::Body;
use crate::protocol::raft::progress::{Leading, Transfer};
use crate::protocol::raft::replica::{Raft, State};
use crate::types::{LogIndex, NodeId, ReplicaId};

/// Why a leader does not do what it is asked; nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    #[error("this replica does not lead the group")]
    NotLeader { leader: Option<ReplicaId> },
    #[error("leadership of the group is being handed over")]
    Transferring,
    #[error("leadership of the group is being handed over to replica {to}")]
    TransferringTo { to: ReplicaId },
    #[error("replica {to} is no voter of the group")]
    NotVoter { to: ReplicaId },
    #[error("{bytes} bytes wait for being committed, {bytes_max} are the most")]
    TooMuchUncommitted { bytes: usize, bytes_max: usize },
    /// The leader has not committed an entry of its own term yet. Without this rule two leaders
    /// could change the membership in ways that share no quorum (Ongaro, "bug in single-server
    /// membership changes", raft-dev, 2015).
    #[error("the leader is new and has committed nothing yet")]
    NotEstablished,
    #[error("the membership in force is that of entry {in_force}, not of entry {expected}")]
    Stale { expected: LogIndex, in_force: LogIndex },
    #[error("the change before, entry {index}, is not committed yet")]
    Uncommitted { index: LogIndex },
    #[error("the membership is joint: an earlier change is under way")]
    Joint,
    #[error("the target has no voters")]
    NoVoters,
    #[error("replica {replica} is both a voter and a learner of the target")]
    InBothLists { replica: ReplicaId },
    /// A replica never changes its node: its log and its votes would stay behind.
    #[error("replica {replica} runs on node {from}, not on {to}; a new one needs another number")]
    Moved { replica: ReplicaId, from: NodeId, to: NodeId },
}

impl Membership {
    /// The membership to append in order to reach `target`, or `None` when it is reached already.
    ///
    /// The result is simple when at most one voter comes or goes, as majorities then meet anyway
    /// (section 4.1); else it is joint, and [`Membership::leave_joint`] follows once it is
    /// committed (section 4.3).
    ///
    /// # Errors
    /// When this membership is joint, or the target is none that a group can have.
    pub fn begin_change(&self, target: &Target) -> Result<Option<Membership>, OrderError> {
        self.check(target)?;
        let mut next = Membership {
            voters: target.voters.keys().copied().collect(),
            learners: target.learners.keys().copied().collect(),
            nodes: target.voters.iter().chain(&target.learners).map(|(r, n)| (*r, *n)).collect(),
            ..Membership::default()
        };
        if next == *self {
            return Ok(None);
        }
        if self.voters.symmetric_difference(&next.voters).count() > 1 {
            next.outgoing = self.voters.clone();
            let kept = self.nodes.iter().filter(|(replica, _)| self.voters.contains(replica));
            next.nodes.extend(kept.map(|(replica, node)| (*replica, *node)));
        }
        Ok(Some(next))
    }

    fn check(&self, target: &Target) -> Result<(), OrderError> {
        if self.is_joint() {
            return Err(OrderError::Joint);
        }
        if target.voters.is_empty() {
            return Err(OrderError::NoVoters);
        }
        if let Some(&replica) = target.voters.keys().find(|r| target.learners.contains_key(r)) {
            return Err(OrderError::InBothLists { replica });
        }
        target.voters.iter().chain(&target.learners).try_for_each(|(&replica, &to)| {
            match self.node(replica) {
                Some(from) if from != to => Err(OrderError::Moved { replica, from, to }),
                _ => Ok(()),
            }
        })
    }
}

impl Raft {
    /// The state of a leader, unless it hands leadership over.
    pub(super) fn taking_proposals(&self) -> Result<&Leading, OrderError> {
        match &self.state {
            State::Leader(leading) if leading.transfer.is_none() => Ok(leading),
            State::Leader(_) => Err(OrderError::Transferring),
            _ => Err(OrderError::NotLeader { leader: self.leader }),
        }
    }

    /// Begins to change the membership to `target`. `expected` is the index of the membership in
    /// force that the order was meant for, so that a late order does not undo a later one. Returns
    /// where the change stands in the log, or `None` if there is nothing to change.
    ///
    /// # Errors
    /// When the replica does not lead, is new to it or hands it over, when the order is stale, a
    /// change is under way, or a group cannot have such a membership.
    pub fn propose_membership(
        &mut self,
        target: &Target,
        expected: LogIndex,
    ) -> Result<Option<LogPosition>, OrderError> {
        self.taking_proposals()?;
        let index = self.log.membership_index();
        let committed = self.log.committed();
        if !self.has_committed_own_term() {
            return Err(OrderError::NotEstablished);
        }
        if expected != index && !planted(Planted::StaleMembershipOrder) {
            return Err(OrderError::Stale { expected, in_force: index });
        }
        if index > committed && !planted(Planted::ChangeWhileUncommitted) {
            return Err(OrderError::Uncommitted { index });
        }
        let next = self.log.membership().begin_change(target)?;
        Ok(next.map(|membership| self.append_membership(membership)))
    }

    /// The membership in force may have been committed: a joint one is left, and a leader that is
    /// no voter any more has done its last duty (section 4.2.2).
    pub(super) fn on_membership_committed(&mut self) {
        if self.log.membership_index() > self.log.committed() {
            return;
        }
        if let Some(left) = self.log.membership().leave_joint() {
            self.append_membership(left);
        } else if !self.is_voter() {
            self.become_follower();
        }
    }

    fn append_membership(&mut self, membership: Membership) -> LogPosition {
        let position = self.append_own(Payload::Membership(membership));
        self.refresh_peers();
        position
    }

    /// Begins to hand leadership over to a voter; to itself, or to whom it is being handed over,
    /// there is nothing to do. Whether it worked shows in who leads. From here on, and for the rest
    /// of the term, there is no lease. The target is told whether somebody `ordered` it.
    ///
    /// # Errors
    /// When the replica does not lead, the target is no voter, or a transfer to another one is
    /// under way.
    pub fn transfer_leader(&mut self, to: ReplicaId, ordered: bool) -> Result<(), OrderError> {
        let is_voter = self.log.membership().is_voter(to);
        let State::Leader(leading) = &mut self.state else {
            return Err(OrderError::NotLeader { leader: self.leader });
        };
        if let Some(transfer) = &mut leading.transfer {
            let is_same = transfer.to == to;
            transfer.ordered |= ordered && is_same;
            let under_way = OrderError::TransferringTo { to: transfer.to };
            return if is_same { Ok(()) } else { Err(under_way) };
        }
        if !is_voter {
            return Err(OrderError::NotVoter { to });
        }
        if to != self.own {
            let given_up_at = self.now + self.options.election_ticks;
            leading.transfer = Some(Transfer { to, ordered, given_up_at });
            leading.lease_void |= !planted(Planted::LeaseAfterTransfer);
            self.hasten_transfer(None);
        }
        Ok(())
    }

    /// Asks the target of a transfer to stand for election once it holds the whole log, and that is
    /// committed: a former leader, and those who wait there for their entries, would hear of that
    /// only by a later heartbeat. With a replica that was `heard`, only if that is the target.
    pub(super) fn hasten_transfer(&mut self, heard: Option<ReplicaId>) {
        let State::Leader(leading) = &self.state else { return };
        let Some(Transfer { to, ordered, .. }) = leading.transfer else { return };
        let last = self.log.last_index();
        let holds_all = leading.peers.get(&to).is_some_and(|peer| peer.matched == last);
        if holds_all && self.log.committed() == last && heard.is_none_or(|heard| heard == to) {
            self.send(to, self.term, Body::TimeoutNow { ordered });
        }
    }
}
