//! Raft membership changes and leadership transfer. Section numbers in this file refer to Ongaro's
//! dissertation (2014).
//!
//! A membership takes effect as soon as its entry is appended to the log (section 4.1). A change of
//! more than one voter uses joint consensus: the leader appends a joint membership and, once that
//! is committed, automatically appends the final one (section 4.3).
//!
//! To transfer leadership, the leader stops accepting proposals, brings the target's log up to
//! date, commits its own pending entries and sends `TimeoutNow` (section 3.10). If the transfer has
//! not completed after an election timeout, the leader aborts it and accepts proposals again.
//!
//! This module does not wait for a learner to catch up before promoting it (section 4.2.1). The
//! caller must check [`Raft::follower_progress`] first.

use crate::plant;
use crate::raft::entry::{LogPosition, Payload};
use crate::raft::membership::{Membership, TargetMembership};
use crate::raft::message::Body;
use crate::raft::progress::{LeaderState, LeaderTransfer};
use crate::raft::replica::{Raft, RoleState};
use crate::types::{LogIndex, NodeId, ReplicaId};

/// The reason why a replica rejected a request that needs the leader. Nothing was appended to the
/// log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaderRequestError {
    /// Only the leader can handle the request, and this replica is a follower or a candidate.
    #[error("this replica is not the leader")]
    NotLeader {
        /// The current leader, to which the caller can redirect the request, or `None` if this
        /// replica does not know of one.
        leader: Option<ReplicaId>,
    },
    /// The leader is transferring leadership and accepts no proposals until the transfer completes
    /// or times out.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// A leadership transfer was requested while a transfer to a different replica is in progress.
    #[error("a leadership transfer to replica {to} is already in progress")]
    TransferringTo {
        /// The target of the transfer in progress, not of the rejected request.
        to: ReplicaId,
    },
    /// The target of a leadership transfer is not a voter, so it cannot be elected.
    #[error("replica {to} is not a voter")]
    NotVoter {
        /// The requested target, which is a learner or not a member of the group.
        to: ReplicaId,
    },
    /// The proposal would exceed the limit on uncommitted log data. The caller can retry when more
    /// entries have been committed.
    #[error(
        "too much uncommitted data in the Raft log: {bytes} bytes are pending and the limit is \
         {max_bytes}"
    )]
    TooMuchUncommitted {
        /// The size of the uncommitted data already in the log, in bytes.
        bytes: usize,
        /// The configured limit on uncommitted data, in bytes.
        max_bytes: usize,
    },
    /// The leader cannot change the membership because it has not yet committed an entry in its
    /// term. Without this check, two leaders could make membership changes whose quorums do not
    /// overlap (Ongaro, "bug in single-server membership changes", raft-dev, 2015).
    #[error("the leader has not committed an entry in its term yet")]
    NoCommitInTerm,
    /// The change is based on a membership other than the current one. Rejecting it prevents a
    /// delayed request from undoing a newer change.
    #[error(
        "stale membership change: it expects the membership at index {expected}, but the current \
         one is at index {current}"
    )]
    StaleMembership {
        /// The log index of the membership that the caller based the change on.
        expected: LogIndex,
        /// The log index of the latest membership in the leader's log.
        current: LogIndex,
    },
    /// The previous membership change is not committed yet. Only one change may be pending, because
    /// quorums are guaranteed to overlap only between consecutive memberships.
    #[error(
        "cannot change the membership: the previous membership change (log index {index}) is not \
         committed yet; retry when it is"
    )]
    ChangeUncommitted {
        /// The log index of the uncommitted membership entry.
        index: LogIndex,
    },
    /// The group is still in the joint consensus phase of a previous membership change.
    #[error(
        "the group is in joint consensus for a previous membership change; retry when that \
         change has finished"
    )]
    InJointConsensus,
    /// The target membership has no voters, so the group could never elect a leader.
    #[error("the target membership has no voters")]
    NoVoters,
    /// The target membership lists a replica as both a voter and a learner.
    #[error("the target membership lists replica {replica} as both a voter and a learner")]
    VoterAndLearner {
        /// The first replica found in both sets.
        replica: ReplicaId,
    },
    /// A replica cannot move to another node, because its log and vote are stored on the original
    /// node.
    #[error(
        "replica {replica} runs on node {from} and cannot move to node {to}; use a new replica ID"
    )]
    NodeChanged {
        /// The existing replica that the target membership assigns to a different node.
        replica: ReplicaId,
        /// The node that hosts the replica in the current membership.
        from: NodeId,
        /// The node that the target membership assigns to the replica.
        to: NodeId,
    },
}

impl Membership {
    /// Returns the membership to append in order to reach `target`, or `None` if this membership
    /// already equals `target`.
    ///
    /// If at most one voter is added or removed, the old and new majorities always overlap, so the
    /// result is a simple (non-joint) membership (section 4.1). Otherwise the result is a joint
    /// membership. Once that is committed, the caller must append
    /// [`Membership::membership_after_joint_consensus`] (section 4.3).
    ///
    /// # Errors
    /// Fails if this membership is joint or `target` is invalid.
    pub(crate) fn next_membership_toward(
        &self,
        target: &TargetMembership,
    ) -> Result<Option<Membership>, LeaderRequestError> {
        self.validate_target(target)?;
        let mut next = Membership {
            voters: target.voters.keys().copied().collect(),
            learners: target.learners.keys().copied().collect(),
            nodes: target.voters.iter().chain(&target.learners).map(|(r, n)| (*r, *n)).collect(),
            ..Membership::default()
        };
        if next == *self {
            return Ok(None);
        }
        plant!(JointConsensusSkipped, return Ok(Some(next)));
        // Adding or removing several voters at once could allow disjoint majorities. Use joint
        // consensus, in which a majority of the old voters is also required.
        if self.voters.symmetric_difference(&next.voters).count() > 1 {
            next.outgoing = self.voters.clone();
            let outgoing_nodes =
                self.nodes.iter().filter(|(replica, _)| self.voters.contains(replica));
            next.nodes.extend(outgoing_nodes.map(|(replica, node)| (*replica, *node)));
        }
        Ok(Some(next))
    }

    /// Checks that a change from this membership to `target` is allowed.
    fn validate_target(&self, target: &TargetMembership) -> Result<(), LeaderRequestError> {
        if self.is_joint() {
            return Err(LeaderRequestError::InJointConsensus);
        }
        if target.voters.is_empty() {
            return Err(LeaderRequestError::NoVoters);
        }
        if let Some(&replica) = target.voters.keys().find(|r| target.learners.contains_key(r)) {
            return Err(LeaderRequestError::VoterAndLearner { replica });
        }
        target.voters.iter().chain(&target.learners).try_for_each(|(&replica, &to)| {
            match self.node_hosting(replica) {
                Some(from) if from != to => {
                    Err(LeaderRequestError::NodeChanged { replica, from, to })
                }
                _ => Ok(()),
            }
        })
    }
}

impl Raft {
    /// Returns the leader state, or an error if this replica cannot accept proposals.
    pub(super) fn check_accepts_proposals(&self) -> Result<&LeaderState, LeaderRequestError> {
        match &self.state {
            RoleState::Leader(leader_state) if leader_state.transfer.is_none() => Ok(leader_state),
            RoleState::Leader(_) => Err(LeaderRequestError::Transferring),
            _ => Err(LeaderRequestError::NotLeader { leader: self.leader }),
        }
    }

    /// Starts a membership change to `target`.
    ///
    /// `expected` is the log index of the membership that the caller based the change on. Checking
    /// it prevents a delayed request from undoing a newer change. Returns the position of the new
    /// entry, or `None` if there is nothing to change.
    ///
    /// # Errors
    /// Fails in any of these cases:
    ///
    /// * This replica is not the leader, is transferring leadership, or has not committed an entry
    ///   in its term.
    /// * `expected` is not the index of the current membership.
    /// * Another change is in progress.
    /// * `target` is invalid.
    pub fn propose_membership(
        &mut self,
        target: &TargetMembership,
        expected: LogIndex,
    ) -> Result<Option<LogPosition>, LeaderRequestError> {
        self.check_accepts_proposals()?;
        let index = self.log.membership_index();
        let committed = self.log.commit_index();
        if !self.has_committed_in_term() {
            return Err(LeaderRequestError::NoCommitInTerm);
        }
        plant!(StaleMembershipChange, let expected = index);
        if expected != index {
            return Err(LeaderRequestError::StaleMembership { expected, current: index });
        }
        plant!(ChangeWhileUncommitted, let committed = index);
        // Only one change may be pending. Quorums are guaranteed to overlap only between
        // consecutive memberships (section 4.1).
        if index > committed {
            return Err(LeaderRequestError::ChangeUncommitted { index });
        }
        let next = self.log.membership().next_membership_toward(target)?;
        Ok(next.map(|membership| self.append_membership(membership)))
    }

    /// Takes the next step of a membership change, if the latest membership entry is committed.
    ///
    /// If that membership is joint, the leader appends the final membership. Otherwise the change
    /// is complete, and the leader steps down if it is no longer a voter (section 4.2.2).
    pub(super) fn on_membership_committed(&mut self) {
        if self.log.membership_index() > self.log.commit_index() {
            return;
        }
        if let Some(final_membership) = self.log.membership().membership_after_joint_consensus() {
            self.append_membership(final_membership);
        } else if !self.is_voter() {
            self.become_follower();
        }
    }

    /// Appends a membership entry to the leader's log and returns its position.
    fn append_membership(&mut self, membership: Membership) -> LogPosition {
        let position = self.append_as_leader(Payload::Membership(membership));
        // The membership takes effect immediately, so start replicating to added replicas now.
        self.sync_peers_with_membership();
        position
    }

    /// Starts transferring leadership to the voter `to`.
    ///
    /// Does nothing if `to` is this replica or is already the transfer target. The outcome is not
    /// reported, so the caller must observe which replica becomes leader. Starting a transfer
    /// disables lease reads on this leader for the rest of the term.
    ///
    /// `manual` means that an operator requested the transfer. The flag is passed on to the target
    /// in the `TimeoutNow` message.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, `to` is not a voter, or a transfer to another
    /// replica is in progress.
    pub fn transfer_leader(
        &mut self,
        to: ReplicaId,
        manual: bool,
    ) -> Result<(), LeaderRequestError> {
        let is_voter = self.log.membership().is_voter(to);
        let RoleState::Leader(leader_state) = &mut self.state else {
            return Err(LeaderRequestError::NotLeader { leader: self.leader });
        };
        if let Some(transfer) = &mut leader_state.transfer {
            let is_same = transfer.to == to;
            transfer.manual |= manual && is_same;
            let in_progress = LeaderRequestError::TransferringTo { to: transfer.to };
            return if is_same { Ok(()) } else { Err(in_progress) };
        }
        if !is_voter {
            return Err(LeaderRequestError::NotVoter { to });
        }
        if to != self.id {
            let deadline = self.now + self.options.election_ticks;
            leader_state.transfer = Some(LeaderTransfer { to, manual, deadline });
            // Disable lease reads. A lease is safe only because voters do not vote for another
            // candidate while it lasts. Voters make an exception for the target of a transfer, so
            // the target could be elected before the lease expires.
            leader_state.lease_revoked = true;
            plant!(LeaseAfterTransfer, leader_state.lease_revoked = false);
            self.maybe_send_timeout_now(None);
        }
        Ok(())
    }

    /// Sends `TimeoutNow` to the target of a leadership transfer, once the target has the entire
    /// log and all entries are committed. The message makes the target start an election.
    ///
    /// Waiting for the commit lets this leader respond to its pending clients first. If it stepped
    /// down earlier, those clients would have to wait until the new leader's heartbeat reported the
    /// commit.
    ///
    /// `responder` is the replica whose response triggered this call, if any. Nothing is sent if
    /// that replica is not the target.
    pub(super) fn maybe_send_timeout_now(&mut self, responder: Option<ReplicaId>) {
        let RoleState::Leader(leader_state) = &self.state else { return };
        let Some(LeaderTransfer { to, manual, .. }) = leader_state.transfer else { return };
        let last = self.log.last_index();
        let is_caught_up = leader_state.peers.get(&to).is_some_and(|peer| peer.matched == last);
        if is_caught_up
            && self.log.commit_index() == last
            && responder.is_none_or(|responder| responder == to)
        {
            self.send(to, self.term, Body::TimeoutNow { manual });
        }
    }
}
