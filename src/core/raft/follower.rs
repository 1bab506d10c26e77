//! Follower and candidate behavior: accepting entries, voting and campaigning. Section numbers in
//! this file refer to Ongaro's dissertation (2014).
//!
//! An election starts with a pre-vote (section 9.6). A pre-vote does not change any replica's term,
//! so a partitioned replica cannot depose the leader when it reconnects.
//!
//! A replica that has had contact with a leader within the election timeout ignores vote and
//! pre-vote requests for higher terms, and does not adopt the candidate's term (section 4.2.3).
//! Leader leases depend on this rule (section 6.4.1). An early election (see the `early_election`
//! module) shortens that wait.
//!
//! Like any other vote, a candidate's vote for itself counts only once it is durable. Otherwise the
//! candidate could crash, forget that it voted, and vote again in the same term.

use std::collections::BTreeMap;

use crate::plant;
use crate::raft::early_election::IgnoredPreVote;
use crate::raft::lag::Lag;
use crate::raft::membership::VoteResult;
use crate::raft::message::{Append, AppendOutcome, AppendReply, Body, Heartbeat, Vote, Witness};
use crate::raft::reads::Freshness;
use crate::raft::ready::RollbackEvidence;
use crate::raft::replica::{Raft, RoleState};
use crate::types::{LogIndex, ReplicaId, Term};

impl Raft {
    /// Handles an append from the leader of the current term (Ongaro 2014, section 3.5).
    pub(super) fn on_append(&mut self, from: ReplicaId, append: Append) {
        if !self.accept_leader(from, append.round) {
            return;
        }
        if self.contradicts_committed_entries(&append) {
            // A snapshot can be from a later term, whose entries this leader need not have.
            if self.term >= self.log.last_position().term {
                self.rollback_evidence = Some(RollbackEvidence::LeaderDiverged);
                self.freeze();
            }
            return;
        }
        let Append { previous, entries, commit, round } = append;
        self.observe_leader_commit(commit);
        let last_before = self.log.last_position();
        let appended = self.log.try_append(previous, &entries);
        // Detect a change to the log by comparing its last index and term. This also detects
        // truncation, because truncated entries are always replaced by entries with a different
        // term.
        if self.log.last_position() != last_before {
            self.outbox.log_changed = true;
            self.last_append_tick = self.now;
        }
        let (outcome, through) = match appended {
            Ok(matched) => {
                // Entries after `matched` may be left over from a deposed leader, so the leader's
                // commit index does not apply to them.
                self.log.commit_to(commit.min(matched));
                // Entries that this follower has already committed also match the leader's log,
                // because every leader has all committed entries (section 3.6.3).
                let matched = matched.max(self.log.commit_index());
                (AppendOutcome::Matches(matched), matched)
            }
            Err(hint) => (AppendOutcome::Rejected { previous: previous.index, hint }, LogIndex(0)),
        };
        plant!(AckBeforeSync, let through = LogIndex(0));
        // The leader counts an acknowledgment toward the commit quorum, so delay the acknowledgment
        // until the entries are durable. A rejection acknowledges no entries, so it does not wait
        // for any.
        let wants_commit_notices = self.now < self.commit_notices_until;
        let reply = AppendReply { round, outcome, wants_commit_notices };
        self.send_when_durable(from, Body::AppendReply(reply), through);
    }

    /// Asks every leader to report commits to this replica at once, at least until tick `until`.
    ///
    /// The request is part of the acknowledgments of entries, so it needs no message of its own and
    /// survives losses and elections. Call this only once all replicas can decode it.
    pub fn request_commit_notices(&mut self, until: u64) {
        self.commit_notices_until = self.commit_notices_until.max(until);
    }

    /// Returns this replica's witness for the reads that have started so far, if it follows a
    /// leader.
    pub fn witness(&self) -> Option<Witness> {
        let has_leader = self.leader.is_some_and(|leader| leader != self.id);
        has_leader.then_some(Witness { replica: self.id, term: self.term })
    }

    /// Handles a heartbeat from the leader of the current term.
    pub(super) fn on_heartbeat(&mut self, from: ReplicaId, heartbeat: Heartbeat) {
        if !self.accept_leader(from, heartbeat.round) {
            return;
        }
        // It is safe to commit without a log consistency check, because the leader has already
        // capped the heartbeat's commit index at this replica's match index. A log that ends before
        // that index has lost entries, and the remaining ones may not be the leader's.
        if heartbeat.commit > self.log.last_index() {
            self.rollback_evidence = Some(RollbackEvidence::LostEntry(heartbeat.commit));
        } else {
            self.log.commit_to(heartbeat.commit);
        }
        self.observe_leader_commit(heartbeat.fresh_commit);
        self.update_staleness_bound(&heartbeat);
        self.leader_has_no_lease |= heartbeat.has_no_lease;
        let body = Body::HeartbeatReply { round: heartbeat.round, last: self.log.last_index() };
        self.send_when_durable(from, body, LogIndex(0));
    }

    /// Returns how far this replica is behind the latest commit index that a leader has sent to it.
    /// Returns `None` if it knows no leader.
    ///
    /// On a congested link that commit index is itself outdated, so [`Raft::follower_lags`] on the
    /// leader is more accurate.
    pub fn own_lag(&self, now: u64) -> Option<Lag> {
        self.leader?;
        Some(match self.state {
            RoleState::Leader(_) => Lag::NONE,
            _ => self.lag.lag(self.applied, self.leader_commit, now),
        })
    }

    /// Records the commit index in a message from the leader.
    fn observe_leader_commit(&mut self, commit: LogIndex) {
        self.leader_commit = self.leader_commit.max(commit);
        self.lag.observe(self.applied, self.leader_commit, self.now);
    }

    /// Becomes a follower of `leader` and resets the election timer.
    ///
    /// Returns false, and changes nothing, if this replica considers itself the leader of the
    /// current term. That should not happen, because a term has at most one leader (section 3.4).
    fn accept_leader(&mut self, leader: ReplicaId, round: u64) -> bool {
        if self.is_leader() {
            return false;
        }
        self.state = RoleState::Follower;
        self.leader = Some(leader);
        self.early_election = None;
        // The response to this message may extend the leader's read lease, so this replica must not
        // vote for another candidate until that lease has expired.
        self.no_votes_before = self.no_votes_before.max(self.now + self.options.election_ticks);
        self.responded_rounds.record_round(round, self.now);
        self.reset_election_timer();
        true
    }

    /// Uses a heartbeat to update the bound on how stale this follower's state can be.
    ///
    /// The bound is the local tick at which a quorum last confirmed the leader. The nodes share no
    /// clock, so the heartbeat expresses that time relative to an event that this follower knows:
    /// its own response to the earlier heartbeat round `confirmed_round`. The confirmation happened
    /// at most `quorum_age_ticks` before that response. One more tick is subtracted, because the
    /// two nodes do not tick at the same instant.
    ///
    /// As of the resulting tick, the group had committed no entry after the heartbeat's
    /// `fresh_commit`.
    fn update_staleness_bound(&mut self, heartbeat: &Heartbeat) {
        // During the term in which this replica restarted, `confirmed_round` may refer to a response
        // that it sent before the restart, and the replica no longer knows when it sent that
        // response. If a delayed duplicate of that round's heartbeat arrived after the restart, the
        // replica would use the duplicate's later arrival time instead. It would then appear more
        // up to date than it is.
        if self.term == self.startup_term {
            // A heartbeat's commit index is capped at what this replica has acknowledged. If it
            // exceeds the log that the replica started with, the round began after the restart.
            if heartbeat.commit > self.startup_last_index {
                self.first_round_after_startup.get_or_insert(heartbeat.round);
            }
            if self.first_round_after_startup.is_none_or(|first| heartbeat.confirmed_round < first)
            {
                return;
            }
        }
        let Some(response_tick) =
            self.responded_rounds.first_seen_tick_of_round(heartbeat.confirmed_round)
        else {
            return;
        };
        let tick = response_tick.saturating_sub(heartbeat.quorum_age_ticks.saturating_add(1));
        if self.freshness.is_none_or(|fresh| fresh.tick < tick) {
            self.freshness = Some(Freshness { tick, commit: heartbeat.fresh_commit });
        }
    }

    /// Postpones an election that is due at tick `now` by another timeout, if the log has not
    /// changed for several timeouts and `may_start` returns false. The replica still votes.
    ///
    /// Call this before [`Raft::tick`] to limit how many idle groups campaign at the same time.
    pub fn postpone_idle_election_unless(&mut self, now: u64, may_start: impl FnOnce() -> bool) {
        const MIN_IDLE_TIMEOUTS: u64 = 3;
        let is_due = !self.is_leader() && !self.quiet && now >= self.election_deadline;
        let is_idle =
            now >= self.last_append_tick + MIN_IDLE_TIMEOUTS * self.options.election_ticks;
        if is_due && is_idle && !may_start() {
            self.leader = None;
            self.election_deadline = now + self.random_election_timeout();
        }
    }

    /// Starts a pre-vote after the election timeout elapsed without leader contact or an election
    /// win.
    pub(super) fn on_election_timeout(&mut self) {
        self.leader = None;
        self.reset_election_timer();
        if !self.can_start_election() {
            self.state = RoleState::Follower;
            return;
        }
        if self.active_early_election().is_some() {
            self.election_deadline = self.now + self.early_election_retry_ticks();
        }
        // The replica's own pre-vote counts immediately, because pre-votes are not persisted.
        let votes = BTreeMap::from([(self.id, true)]);
        self.state = RoleState::Candidate { pre_vote: true, votes };
        self.request_votes(Vote {
            last: self.log.last_position(),
            pre_vote: true,
            transfer: false,
        });
        // Count the votes immediately, because in a group with a single voter this replica's own
        // pre-vote is already a quorum.
        self.count_votes();
    }

    /// Handles a vote or pre-vote request.
    pub(super) fn on_vote_request(&mut self, from: ReplicaId, term: Term, vote: Vote) {
        // Ignore a disruptive candidate while the leader appears healthy, without adopting its term
        // (section 4.2.3). An election started by a leadership transfer is exempt.
        let has_leader = !vote.transfer && self.has_recent_leader();
        if has_leader && term > self.term {
            if vote.pre_vote {
                self.ignored_pre_vote = Some(IgnoredPreVote { from, term, vote, tick: self.now });
            }
            return;
        }
        if vote.pre_vote {
            self.respond_to_pre_vote(from, term, vote);
        } else {
            self.respond_to_vote(from, term, vote);
        }
    }

    /// Records a vote or pre-vote response. A granted vote is never overwritten by a reordered
    /// rejection.
    pub(super) fn on_vote_reply(&mut self, from: ReplicaId, pre_vote: bool, granted: bool) {
        // A late pre-vote response must not count in the real election, or vice versa.
        if let RoleState::Candidate { pre_vote: in_pre_vote, votes } = &mut self.state
            && *in_pre_vote == pre_vote
        {
            *votes.entry(from).or_insert(granted) |= granted;
            self.count_votes();
        }
    }

    /// Returns whether this replica may start an election.
    ///
    /// A voter may start one. A removed voter may also start one, until it knows that its removal
    /// is committed (section 4.2.2). Without this exception, the group could be left without a
    /// leader. Replicas that lack the removal entry may still need the removed voter's vote, but
    /// the removed voter denies them its vote because its own log is longer. If the removed voter
    /// wins, it leads the group until the removal is committed, but does not count itself in
    /// quorums.
    pub(super) fn can_start_election(&self) -> bool {
        let index = self.log.membership_index();
        let previous_index = LogIndex(index.0.saturating_sub(1));
        let was_voter =
            || self.log.membership_at(previous_index).is_some_and(|m| m.is_voter(self.id));
        // An election increments the term, which must not overflow.
        self.term < Term(u64::MAX)
            && !self.is_frozen
            && (self.is_voter() || index > self.log.commit_index() && was_voter())
    }

    /// Returns whether this replica is the leader or had leader contact within the election
    /// timeout. A quiet follower has that contact through node heartbeats.
    fn has_recent_leader(&self) -> bool {
        self.is_leader() || self.quiet || self.now < self.no_votes_before
    }

    /// Starts an election in the next term. `transfer` is true if the current leader requested the
    /// election as part of a leadership transfer.
    pub(super) fn start_election(&mut self, transfer: bool) {
        self.enter_term(Term(self.term.0 + 1));
        self.voted_for = Some(self.id);
        // The tally starts empty. `Raft::advance` adds this replica's own vote once it is durable.
        self.state = RoleState::Candidate { pre_vote: false, votes: BTreeMap::new() };
        self.reset_election_timer();
        self.request_votes(Vote { last: self.log.last_position(), pre_vote: false, transfer });
    }

    /// Sends a vote request to every other voter, including outgoing voters in joint consensus.
    ///
    /// Pre-vote requests are sent immediately. Vote requests wait until the new term and this
    /// replica's own vote are durable.
    fn request_votes(&mut self, vote: Vote) {
        let membership = self.log.membership();
        let voters = membership.voters.union(&membership.outgoing).copied();
        let others: Vec<ReplicaId> = voters.filter(|&voter| voter != self.id).collect();
        for to in others {
            if vote.pre_vote {
                // A pre-vote carries the term that this replica would campaign in.
                self.send(to, Term(self.term.0 + 1), Body::Vote(vote));
            } else {
                self.send_when_durable(to, Body::Vote(vote), LogIndex(0));
            }
        }
    }

    /// Tallies the votes so far, and changes role if the election is decided.
    fn count_votes(&mut self) {
        let RoleState::Candidate { pre_vote, votes } = &self.state else { return };
        match self.log.membership().tally_votes(votes) {
            VoteResult::Pending => {}
            VoteResult::Lost => self.state = RoleState::Follower,
            VoteResult::Won if *pre_vote => self.start_election(false),
            VoteResult::Won => self.become_leader(),
        }
    }

    /// Returns whether the candidate's log is at least as up to date as the local log (section
    /// 3.6.1).
    fn is_candidate_log_up_to_date(&self, vote: &Vote) -> bool {
        plant!(VoteByIndexOnly, return vote.last.index >= self.log.last_index());
        self.log.is_other_log_up_to_date(vote.last)
    }

    /// Responds to a pre-vote request without changing any local state.
    ///
    /// A grant carries the requested term. A rejection carries the local term, so that a candidate
    /// with a stale term can catch up.
    pub(super) fn respond_to_pre_vote(&mut self, from: ReplicaId, term: Term, vote: Vote) {
        let granted = term > self.term && self.is_candidate_log_up_to_date(&vote);
        if term > self.term {
            self.coordinate_early_election(from, vote.last, granted);
        }
        let body = Body::VoteReply { pre_vote: true, granted };
        if granted {
            self.send(from, term, body);
        } else {
            self.send_when_durable(from, body, LogIndex(0));
        }
    }

    /// Responds to a vote request. Grants at most one vote per term, and only to a candidate with
    /// an up-to-date log (sections 3.4 and 3.6.1).
    fn respond_to_vote(&mut self, from: ReplicaId, term: Term, vote: Vote) {
        self.observe_term(term);
        // Voting again for the same candidate is safe, and means that a duplicate request gets the
        // same response.
        let may_vote = self.voted_for.is_none_or(|voted| voted == from);
        plant!(TwoVotesPerTerm if !self.is_leader(), let may_vote = true);
        let granted = term == self.term && may_vote && self.is_candidate_log_up_to_date(&vote);
        if granted {
            self.voted_for = Some(from);
            // Give the candidate time to win before starting a competing election.
            self.reset_election_timer();
        }
        let body = Body::VoteReply { pre_vote: false, granted };
        plant!(VoteBeforeSync, return self.send(from, self.term, body));
        // The vote must be durable before the response is sent. Otherwise this replica could forget
        // the vote in a crash and vote twice in the same term.
        self.send_when_durable(from, body, LogIndex(0));
    }
}
