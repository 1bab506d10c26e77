//! Early elections, which replace a failed leader without waiting for the election timeout.
//!
//! The driver reports that it suspects the leader. The follower then campaigns and votes as soon as
//! any lease that it has confirmed has expired, unless the leader contacts it first. It does not wait
//! at all if the leader has announced that it holds no lease. That announcement is valid for one
//! term, because a term has one leader, which cannot change its settings without a restart.
//!
//! The suspicion may be wrong. A pre-vote succeeds only if a majority has lost the leader, so one
//! broken link causes no election.
//!
//! The other rules in this module affect only pre-votes and timers, and therefore not safety. They
//! let one follower win at the first attempt, in whichever order the followers notice the failure.

use crate::plant;
use crate::raft::entry::LogPosition;
use crate::raft::message::Vote;
use crate::raft::replica::{Raft, Role, RoleState};
use crate::types::{GroupId, ReplicaId, Term};

/// The delay between the campaigns of two followers, in ticks, in addition to the network
/// round-trip time. It lets the first one win before the second one starts.
const STAGGER_TICKS: u64 = 2;

/// The state of a voter that suspects its leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlyElection {
    /// The tick from which the regular election timeout applies again.
    until: u64,
    /// The number of followers that campaign before this one.
    rank: u64,
}

/// A pre-vote request that is answered later if this replica comes to suspect the leader too.
#[derive(Clone, Copy, Debug)]
pub(super) struct IgnoredPreVote {
    pub(super) from: ReplicaId,
    pub(super) term: Term,
    pub(super) vote: Vote,
    /// The tick at which the request arrived.
    pub(super) tick: u64,
}

impl Raft {
    /// Reports that the node of [`Raft::leader`] has probably failed, because it has closed its
    /// connection or stopped responding. A quiet follower ignores the call, because it gets the
    /// hint from [`NodeLiveness`](crate::raft::liveness::NodeLiveness).
    ///
    /// Followers campaign one after another, the preferred ones first. `group` varies their order,
    /// so that the groups of a failed node get their new leaders on different nodes.
    pub fn on_leader_suspected(&mut self, group: GroupId) {
        let Some(leader) = self.leader.filter(|_| !self.is_leader() && !self.quiet) else { return };
        let has_no_lease = self.leader_has_no_lease;
        plant!(LeaseWaitSkippedByOwnSetting, let has_no_lease = !self.options.lease_reads);
        let lease_expiry = self.now + if has_no_lease { 0 } else { self.options.lease_ticks };
        plant!(VoteBeforeLeaseExpiry, let lease_expiry = self.now);
        self.no_votes_before = self.no_votes_before.min(lease_expiry);
        let Some(rank) = self.early_election_rank(group, leader) else { return };
        // Wait one more tick for a lease, because the followers do not tick at the same instant.
        let first_campaign = lease_expiry + u64::from(!has_no_lease);
        let deadline = first_campaign + rank * self.early_election_stagger_ticks();
        self.election_deadline = self.election_deadline.min(deadline);
        let until = self.now + self.options.election_ticks;
        self.early_election = Some(EarlyElection { until, rank });
    }

    pub(super) fn active_early_election(&self) -> Option<EarlyElection> {
        self.early_election.filter(|election| self.now < election.until)
    }

    /// Returns the time after which a pre-vote is repeated: once each follower has had its turn.
    pub(super) fn early_election_retry_ticks(&self) -> u64 {
        let followers = self.log.membership().voters.len().saturating_sub(1).max(1) as u64;
        followers * self.early_election_stagger_ticks()
    }

    /// Returns the tick at which the ignored pre-vote can be answered, if the leader is suspected.
    pub(super) fn ignored_pre_vote_deadline(&self) -> Option<u64> {
        self.ignored_pre_vote.and(self.active_early_election()).map(|_| self.no_votes_before)
    }

    /// Answers the ignored pre-vote if that is due, unless its sender would have repeated it by now.
    pub(super) fn respond_to_ignored_pre_vote(&mut self) {
        if self.ignored_pre_vote_deadline().is_some_and(|deadline| self.now >= deadline)
            && let Some(IgnoredPreVote { from, term, vote, tick }) = self.ignored_pre_vote.take()
            && self.now <= tick + self.early_election_retry_ticks()
            && !self.is_frozen
        {
            self.respond_to_pre_vote(from, term, vote);
        }
    }

    /// Adjusts this replica's own campaign to a pre-vote of `candidate`, whose log ends at `last`.
    pub(super) fn coordinate_early_election(
        &mut self,
        candidate: ReplicaId,
        last: LogPosition,
        is_granted: bool,
    ) {
        let Some(election) = self.active_early_election() else { return };
        if is_granted {
            let after_candidate = self.now + self.early_election_stagger_ticks();
            self.election_deadline = self.election_deadline.max(after_candidate);
            // Two pre-candidates that grant each other's requests would split the vote, so the one
            // with the shorter log or the higher ID withdraws.
            let is_superseded = last != self.log.last_position() || candidate < self.id;
            if is_superseded && self.role() == Role::PreCandidate {
                self.state = RoleState::Follower;
            }
        } else if election.rank == 1 && self.role() == Role::Follower {
            // The candidate lacks entries and may not win, so the next follower does not wait.
            self.election_deadline = self.election_deadline.min(self.now.max(self.no_votes_before));
        }
    }

    /// Returns how many followers of `leader` campaign before this one, or `None` if this replica
    /// is not a voter.
    fn early_election_rank(&self, group: GroupId, leader: ReplicaId) -> Option<u64> {
        let is_preferred = |voter: &ReplicaId| self.election_hints.preferred.contains(voter);
        let followers = self.log.membership().voters.iter().filter(|voter| **voter != leader);
        let equals =
            followers.clone().filter(|voter| is_preferred(voter) == is_preferred(&self.id));
        let position = equals.clone().position(|voter| *voter == self.id)?;
        let rotation = u64::from(group.keyspace.0) + u64::from(group.shard.0);
        let ahead = followers.filter(|voter| is_preferred(voter) && !is_preferred(&self.id));
        Some(ahead.count() as u64 + (position as u64 + rotation) % equals.count() as u64)
    }

    /// Returns the delay between the campaigns of two followers. If the second one started before
    /// the first one's pre-vote had completed, both would campaign and split the vote.
    fn early_election_stagger_ticks(&self) -> u64 {
        STAGGER_TICKS + self.election_hints.round_trip_ticks
    }
}
