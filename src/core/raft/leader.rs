//! Leader behavior: proposals, log replication, heartbeats and linearizable reads. Section numbers
//! in this file refer to Ongaro's dissertation (2014).
//!
//! Proposing a command only appends it to the local log. [`Raft::ready`] later replicates all
//! pending entries, which batches concurrent proposals. The leader sends appends in parallel with
//! its own disk write, and counts itself toward the quorum once that write is durable (section
//! 10.2.1).
//!
//! Each broadcast of heartbeats is called a round and has a sequence number. If a quorum responds
//! to a round, no newer leader had been elected when that round started. Read index, leases and the
//! staleness bounds of follower reads all rely on this fact (section 6.4). Appends carry the
//! current round number, so responses to appends also count as responses to the round.
//!
//! Two requirements must be met before the leader returns a read index. First, the leader must have
//! committed an entry in its term, so that its commit index covers everything that previous leaders
//! committed. Second, a quorum must confirm its leadership after the read arrived. A lease replaces
//! the second requirement with the assumption that clocks run at the same rate (section 6.4.1). A
//! read that a follower has forwarded can bring that follower's confirmation along, as a [`Witness`].

use bytes::Bytes;

use crate::plant;
use crate::raft::archive::MIN_ARCHIVED_INDEX;
use crate::raft::change::LeaderRequestError;
use crate::raft::entry::{Entry, LogPosition, Payload};
use crate::raft::lag::Lag;
use crate::raft::log::RaftLog;
use crate::raft::message::{Append, AppendOutcome, AppendReply, Body, Heartbeat, Message, Witness};
use crate::raft::progress::{FollowerProgress, LeaderState, ProgressState};
use crate::raft::reads::{Freshness, HeartbeatRoundHistory};
use crate::raft::ready::ArchiveRead;
use crate::raft::replica::{Raft, RoleState};
use crate::types::{LogIndex, ReplicaId};

/// The heartbeat interval of learners grows by one regular interval for this many replicas.
const REPLICAS_PER_LEARNER_INTERVAL: u64 = 8;

/// The longest heartbeat interval of learners, in regular intervals.
const MAX_LEARNER_INTERVALS: u64 = 6;

impl Raft {
    /// Appends a command to the log and returns its position.
    ///
    /// The command is committed if [`Raft::ready`] later returns a committed entry at that
    /// position. The command was discarded if the entry committed at that index has a different
    /// term.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, is transferring leadership, or would exceed
    /// `max_uncommitted_bytes`. A command that exceeds this limit by itself is accepted if nothing
    /// else is uncommitted.
    pub fn propose(&mut self, command: Bytes) -> Result<LogPosition, LeaderRequestError> {
        let bytes = self.check_accepts_proposals()?.uncommitted_bytes;
        let max_bytes = self.options.max_uncommitted_bytes;
        if bytes > 0 && bytes.saturating_add(command.len()) > max_bytes {
            return Err(LeaderRequestError::TooMuchUncommitted { bytes, max_bytes });
        }
        Ok(self.append_as_leader(Payload::Command(command)))
    }

    /// Returns the lag of each follower's durable log at tick `now`. Empty unless this replica is
    /// the leader.
    pub fn follower_lags(&self, now: u64) -> impl Iterator<Item = (ReplicaId, Lag)> {
        let commit = self.log.commit_index();
        self.follower_progress().map(move |(replica, peer)| {
            let mut lag = peer.lag.lag(peer.matched, commit, now);
            lag.is_following &= peer.matched >= commit || peer.state == ProgressState::Replicate;
            (replica, lag)
        })
    }

    /// Returns whether this leader could accept proposals, but has committed entries that it cannot
    /// apply, because they are not durable on its own disk yet.
    pub fn is_waiting_for_own_disk(&self) -> bool {
        self.check_accepts_proposals().is_ok()
            && self.log.commit_index() > self.log.last_durable_index()
    }

    /// Reports that the connection to a replica failed, so in-flight appends may have been lost.
    pub fn on_unreachable(&mut self, replica: ReplicaId) {
        if let RoleState::Leader(leader_state) = &mut self.state
            && let Some(peer) = leader_state.peers.get_mut(&replica)
        {
            peer.on_unreachable();
        }
    }

    /// Reports the outcome of a snapshot transfer to the replica `to`. `through` is the last index
    /// that the installed snapshot covers, or `None` if the transfer failed.
    pub fn on_snapshot_transfer_finished(&mut self, to: ReplicaId, through: Option<LogIndex>) {
        let last = self.log.last_index();
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        if let Some(peer) = leader_state.peers.get_mut(&to) {
            peer.finish_snapshot(through.map(|index| index.min(last)));
            leader_state.appends_pending |= peer.should_send_append(last);
        }
    }

    /// Appends an entry in the current term. A leader never overwrites its log (Leader Append-Only
    /// Property, section 3.6.3).
    pub(super) fn append_as_leader(&mut self, payload: Payload) -> LogPosition {
        assert!(self.is_leader(), "invariant: only a leader creates entries");
        let entry = Entry { term: self.term, index: self.log.last_index().next(), payload };
        let position = entry.position();
        if let RoleState::Leader(leader_state) = &mut self.state {
            leader_state.uncommitted_bytes += entry.size_bytes();
            leader_state.appends_pending = true;
        }
        self.log.append(entry);
        self.last_append_tick = self.now;
        self.outbox.log_changed = true;
        position
    }

    /// Sends each peer the entries that it is missing, up to its in-flight limit.
    pub(super) fn send_appends(&mut self) {
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        if !std::mem::take(&mut leader_state.appends_pending) {
            return;
        }
        let last = self.log.last_index();
        let commit = self.log.commit_index();
        let round = leader_state.rounds.latest_round();
        for (&to, peer) in &mut leader_state.peers {
            while peer.should_send_append(last) || peer.needs_commit_notice(commit) {
                // After a snapshot, the probe has at most one entry. If the snapshot has failed, the
                // entries are rejected, and on a slow link they would only hold up the heartbeats.
                let max_bytes = if peer.needs_snapshot { 0 } else { self.options.max_append_bytes };
                let Some(append) = build_append(&self.log, peer.next, round, max_bytes) else {
                    // The entries that the peer needs have been compacted. Pause replication, and
                    // ask the caller to read them or to send a snapshot.
                    let through = self.log.start_position();
                    let next = peer.next;
                    if self.has_archive && next >= MIN_ARCHIVED_INDEX {
                        peer.awaits_archive = true;
                        self.outbox.ready.archive_reads.push(ArchiveRead { to, next, through });
                    } else {
                        peer.start_snapshot(through.index);
                        self.outbox.ready.snapshot_requests.push((to, through.index));
                    }
                    break;
                };
                peer.append_commit = commit;
                peer.on_append_sent(LogIndex(
                    append.previous.index.0 + append.entries.len() as u64,
                ));
                let from = self.id;
                let term = self.term;
                let body = Body::Append(append);
                self.outbox.ready.messages.push(Message { from, to, term, body });
            }
        }
    }

    /// Handles a peer's response to an append.
    pub(super) fn on_append_reply(&mut self, from: ReplicaId, reply: AppendReply) {
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        let last = self.log.last_index();
        let round = leader_state.rounds.latest_round();
        let Some(peer) = leader_state.peers.get_mut(&from) else { return };
        // Even a rejection shows that the peer recognizes this leader. The reply therefore counts
        // as a response to the append's heartbeat round.
        peer.on_response(reply.round, &leader_state.rounds, self.now);
        let advanced = match reply.outcome {
            AppendOutcome::Matches(index) => peer.on_append_accepted(index.min(last), round),
            AppendOutcome::Rejected { previous, hint } => {
                // Use the follower's conflict hint to skip entire conflicting terms, instead of
                // backing up one entry at a time.
                peer.on_append_rejected(
                    previous,
                    self.log.highest_possible_match_index(hint).next(),
                );
                false
            }
        };
        let commit = self.log.commit_index();
        peer.lag.observe(peer.matched, commit, self.now);
        peer.wants_commit_notices = reply.wants_commit_notices;
        leader_state.appends_pending |=
            peer.should_send_append(last) || peer.needs_commit_notice(commit);
        // The peer may be the target of a leadership transfer and may just have caught up, so check
        // whether the transfer can proceed. If the commit index advanced, `advance_commit_index`
        // has already made that check.
        if advanced && !self.advance_commit_index() {
            self.maybe_send_timeout_now(Some(from));
        }
        self.release_confirmed_reads();
    }

    /// Advances the commit index to the highest index that is durable on a quorum. Returns true if
    /// it advanced.
    pub(super) fn advance_commit_index(&mut self) -> bool {
        // The leader counts only its durable entries, like any other replica.
        let local = self.log.last_durable_index();
        let index = self.highest_value_reached_by_quorum(local, |peer| peer.matched);
        plant!(CommitBeforeMajority if self.is_leader(), let index = local);
        // Only an entry from the current term may be committed by counting replicas. A future
        // leader could still overwrite an older entry that is stored on a quorum (section 3.6.2,
        // figure 3.7). Older entries are committed indirectly, through the Log Matching Property.
        let is_current_term = self.log.term_at(index) == Some(self.term);
        plant!(CommitEarlierTerm, let is_current_term = true);
        index > self.log.commit_index() && is_current_term && self.commit_to(index)
    }

    /// Raises the commit index to `index` and returns true if it advanced.
    ///
    /// On a leader, this also continues any pending membership change or leadership transfer.
    pub(super) fn commit_to(&mut self, index: LogIndex) -> bool {
        if let RoleState::Leader(leader_state) = &mut self.state {
            let newly_committed = self.log.entries_between(self.log.commit_index().next(), index);
            leader_state.uncommitted_bytes -=
                newly_committed.iter().map(Entry::size_bytes).sum::<usize>();
            leader_state.appends_pending |=
                leader_state.peers.values().any(|peer| peer.needs_commit_notice(index));
        }
        let advanced = self.log.commit_to(index);
        if advanced && self.is_leader() {
            self.on_membership_committed();
            self.maybe_send_timeout_now(None);
        }
        advanced
    }

    /// Returns the highest value, such as a log index, that a quorum of voters has reached or
    /// exceeded. Returns the default value if this replica is not the leader.
    ///
    /// `local` is the leader's own value, and `peer_value` extracts the value of each peer.
    fn highest_value_reached_by_quorum<T: Ord + Copy + Default>(
        &self,
        local: T,
        peer_value: impl Fn(&FollowerProgress) -> T,
    ) -> T {
        let RoleState::Leader(leader_state) = &self.state else { return T::default() };
        self.log.membership().highest_value_reached_by_quorum(|replica| {
            if replica == self.id {
                return local;
            }
            leader_state.peers.get(&replica).map(&peer_value).unwrap_or_default()
        })
    }

    /// Becomes the leader after winning an election.
    pub(super) fn become_leader(&mut self) {
        assert!(
            matches!(self.state, RoleState::Candidate { pre_vote: false, .. }),
            "invariant: only a candidate becomes the leader"
        );
        let mut rounds = HeartbeatRoundHistory::default();
        rounds.record_round(1, self.now);
        // Uncommitted entries inherited from previous leaders count toward `max_uncommitted_bytes`,
        // which limits new proposals.
        let uncommitted = self.log.entries_from(self.log.commit_index().next());
        let leader_state = LeaderState {
            rounds,
            heartbeat_at: self.next_heartbeat_tick(),
            term_start_index: self.log.last_index().next(),
            uncommitted_bytes: uncommitted.iter().map(Entry::size_bytes).sum(),
            ..LeaderState::default()
        };
        self.state = RoleState::Leader(Box::new(leader_state));
        self.leader = Some(self.id);
        self.sync_peers_with_membership();
        // Entries from previous terms can only be committed along with one from this term, so
        // append a no-op immediately (sections 3.6.2 and 6.4). Replicating it also announces the
        // new leader.
        self.append_as_leader(Payload::Empty);
    }

    /// Adds and removes [`FollowerProgress`] entries to match the current membership.
    pub(super) fn sync_peers_with_membership(&mut self) {
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        let membership = self.log.membership();
        let next = self.log.last_index().next();
        let window = self.options.max_appends_in_flight;
        leader_state.peers.retain(|peer, _| membership.contains(*peer));
        for replica in membership.replicas().into_iter().filter(|replica| *replica != self.id) {
            let new_progress = || FollowerProgress::new(next, window, self.now);
            leader_state.peers.entry(replica).or_insert_with(new_progress);
        }
    }

    /// Runs the leader's timers: the transfer timeout, check-quorum and heartbeats.
    pub(super) fn on_leader_tick(&mut self) {
        let next_heartbeat_tick = self.next_heartbeat_tick();
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        // Abort a leadership transfer that timed out, so that proposals are accepted again.
        leader_state.transfer.take_if(|transfer| transfer.deadline <= self.now);
        if self.now < leader_state.heartbeat_at {
            return;
        }
        leader_state.heartbeat_at = next_heartbeat_tick;
        if !self.is_quorum_active() {
            return self.become_follower();
        }
        self.start_heartbeat_round();
        // Record that this round is a periodic one, as opposed to a round that is started on demand
        // for linearizable reads. The distinction matters because only a peer's first response
        // after a periodic heartbeat is used to detect lost appends.
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        let round = leader_state.rounds.latest_round();
        for peer in leader_state.peers.values_mut() {
            // Keep waiting for an earlier round. If the round trip takes longer than the heartbeat
            // interval, no response is ever to the latest one.
            peer.loss_check_round.get_or_insert(round);
            peer.lag.observe(peer.matched, self.log.commit_index(), self.now);
        }
    }

    /// Returns the tick of the next heartbeat.
    ///
    /// Heartbeats are aligned to multiples of the interval, so that the heartbeats of all groups on
    /// a node can be batched into a few frames per peer.
    pub(super) fn next_heartbeat_tick(&self) -> u64 {
        let interval = self.options.heartbeat_ticks.max(1);
        (self.now / interval + 1) * interval
    }

    /// Returns for how many ticks after a heartbeat the leader sends no more to a learner that is up
    /// to date. This is 0 for groups of up to 15 replicas.
    ///
    /// The system group has a learner on every node. Learners take no part in elections or quorums,
    /// so they need heartbeats only to know the leader and the commit index.
    pub(super) fn learner_heartbeat_pause_ticks(&self) -> u64 {
        match self.log.membership().nodes.len() as u64 / REPLICAS_PER_LEARNER_INTERVAL {
            0 | 1 => 0,
            intervals => intervals.min(MAX_LEARNER_INTERVALS) * self.options.heartbeat_ticks,
        }
    }

    /// Sends a new round of heartbeats to the peers. The linearizable reads that are waiting are
    /// released once a quorum responds to this round.
    pub(super) fn start_heartbeat_round(&mut self) {
        let quorum_tick = self.last_quorum_confirmation_tick();
        let can_serve = self.can_serve_reads();
        let learner_pause = self.learner_heartbeat_pause_ticks();
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        let round = leader_state.rounds.latest_round() + 1;
        leader_state.rounds.record_round(round, self.now);
        let commit = self.log.commit_index();
        for (&to, peer) in &mut leader_state.peers {
            if self.now < peer.heartbeat_sent_tick + learner_pause
                && peer.is_up_to_date(commit)
                && !self.log.membership().is_voter(to)
            {
                continue;
            }
            // A heartbeat has no log consistency check, so the peer may commit only entries that
            // are known to match the leader's log.
            let peer_commit = commit.min(peer.matched);
            plant!(CommitBeyondMatched, let peer_commit = commit);
            peer.heartbeat_sent_tick = self.now;
            peer.heartbeat_commit = peer_commit;
            let (confirmed_round, quorum_age_ticks) = peer.staleness_bound_fields(quorum_tick);
            let body = Body::Heartbeat(Heartbeat {
                commit: peer_commit,
                round,
                fresh_commit: commit,
                confirmed_round,
                quorum_age_ticks,
                has_no_lease: self.announces_lease && !self.options.lease_reads,
            });
            self.outbox.ready.messages.push(Message { from: self.id, to, term: self.term, body });
        }
        // Attach the waiting linearizable reads to this heartbeat round, with the current commit
        // index as their read index. The reads arrived before the round started, so a quorum's
        // response will prove that this replica was still the leader after they arrived.
        if can_serve {
            leader_state.reads.assign_waiting_reads_to_round(round, commit);
        }
        // Try to confirm the reads immediately, because in a group with a single voter the leader
        // alone is a quorum and no responses will arrive.
        self.release_confirmed_reads();
    }

    /// Returns the latest tick at which a quorum is known to have recognized this leader. No other
    /// leader was elected before that tick. The tick is the start of the latest heartbeat round to
    /// which a quorum responded.
    ///
    /// Returns `None` if there is no such round yet, or if this leader has not yet committed an
    /// entry in its term.
    fn last_quorum_confirmation_tick(&self) -> Option<u64> {
        let tick = self.highest_value_reached_by_quorum(Some(self.now), |peer| peer.round_tick);
        tick.filter(|_| self.has_committed_in_term())
    }

    /// Returns whether this leader has committed an entry in its term, so that its commit index
    /// covers all committed entries (section 6.4).
    pub(super) fn has_committed_in_term(&self) -> bool {
        let committed = self.log.commit_index();
        matches!(&self.state, RoleState::Leader(leader_state) if committed >= leader_state.term_start_index)
    }

    /// Handles a peer's response to a heartbeat.
    pub(super) fn on_heartbeat_reply(&mut self, from: ReplicaId, round: u64, last: LogIndex) {
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        let Some(peer) = leader_state.peers.get_mut(&from) else { return };
        peer.on_response(round, &leader_state.rounds, self.now);
        // Check for lost appends only once per heartbeat interval. An append is considered lost if
        // it is still unacknowledged at two consecutive checks. Linearizable reads cause extra
        // heartbeats, which can complete faster than a disk write. Checking on those heartbeats
        // would make a slow append look lost.
        //
        // A probe is retried after a response to any round, because a duplicate is harmless.
        let awaits_probe = peer.state == ProgressState::Probe { sent: true };
        if peer.loss_check_round.take_if(|awaited| round >= *awaited || awaits_probe).is_some() {
            peer.on_heartbeat_reply(round, last);
            leader_state.appends_pending |= peer.should_send_append(self.log.last_index());
        }
        self.release_confirmed_reads();
        // If this peer is the target of a leadership transfer, resend `TimeoutNow` in case it was
        // lost.
        self.maybe_send_timeout_now(Some(from));
    }

    /// Returns whether a quorum has responded within the election timeout (check-quorum, section
    /// 6.2).
    ///
    /// If no quorum has responded, the caller makes the leader step down, so that clients and
    /// followers look for a new leader.
    fn is_quorum_active(&self) -> bool {
        self.highest_value_reached_by_quorum(true, |peer| {
            self.now < peer.last_active_tick + self.options.election_ticks
        })
    }

    /// Requests a read index: the index that must be applied before a linearizable read is served.
    ///
    /// The result is returned under `token` in `Ready::reads`, or in `Ready::reads_lost` if
    /// leadership is lost first. The caller must limit the number of pending reads.
    ///
    /// # Errors
    /// Fails if this replica is not the leader.
    pub fn request_read_index(&mut self, token: u64) -> Result<(), LeaderRequestError> {
        let RoleState::Leader(leader_state) = &mut self.state else {
            return Err(LeaderRequestError::NotLeader { leader: self.leader });
        };
        leader_state.reads.push(token);
        Ok(())
    }

    /// Returns the read index of a read that started before `witness` was made, if this leader and
    /// the witness are a quorum. Such a read needs no heartbeats.
    ///
    /// Both replicas were still in this term after the read started, and every quorum includes one
    /// of them. No later leader had therefore been elected by then. This relies on no clock.
    pub fn read_index_with_witness(&self, witness: Witness) -> Option<LogIndex> {
        let is_current = witness.term == self.term;
        plant!(WitnessOfAnyTerm, let is_current = true);
        let is_quorum = self
            .log
            .membership()
            .has_quorum(|replica| [self.id, witness.replica].contains(&replica));
        plant!(WitnessWithoutQuorum, let is_quorum = true);
        (self.is_leader() && self.can_serve_reads() && is_current && is_quorum)
            .then(|| self.log.commit_index())
    }

    /// Returns whether the leader holds a lease at tick `now`, and so may serve a linearizable read
    /// at its commit index without contacting a quorum.
    ///
    /// The lease is measured from the send time of the latest heartbeats acknowledged by a quorum.
    /// It lasts one tick less than `lease_ticks`, because another replica's next tick can occur up
    /// to one tick earlier than the leader's. A quiet leader sends no heartbeats, so its lease
    /// expires.
    pub fn has_lease(&self, now: u64) -> bool {
        let RoleState::Leader(leader_state) = &self.state else { return false };
        let lease_start = self
            .last_quorum_confirmation_tick()
            .filter(|_| self.options.lease_reads && !leader_state.lease_revoked);
        plant!(QuietLeaderKeepsLease if self.quiet, return lease_start.is_some());
        lease_start.is_some_and(|tick| now + 1 < tick + self.options.lease_ticks)
    }

    /// Returns a bound on how stale this replica is, for reads with bounded staleness, or `None` if
    /// no bound is known.
    ///
    /// The bound consists of a tick and a log index. Once the replica has applied that index, its
    /// state includes every write that was acknowledged before that tick.
    pub fn staleness_bound(&self) -> Option<Freshness> {
        if !self.is_leader() {
            return self.freshness;
        }
        let tick = self.last_quorum_confirmation_tick()?;
        // While the group is idle, node heartbeats provide a more recent bound.
        let renewed = self.freshness.filter(|fresh| fresh.tick > tick);
        renewed.or(Some(Freshness { tick, commit: self.log.commit_index() }))
    }

    /// Returns whether heartbeats should be sent now, ahead of the timer, to confirm leadership for
    /// waiting linearizable reads.
    pub(super) fn needs_heartbeat_for_reads(&self) -> bool {
        matches!(&self.state, RoleState::Leader(leader_state) if leader_state.reads.needs_heartbeat_round())
            && self.can_serve_reads()
    }

    /// Releases the confirmed linearizable reads. A read is confirmed once a quorum has responded
    /// to heartbeats sent after the read arrived.
    pub(super) fn release_confirmed_reads(&mut self) {
        let RoleState::Leader(leader_state) = &self.state else { return };
        if leader_state.reads.is_empty() {
            return;
        }
        let current_round = leader_state.rounds.latest_round();
        let confirmed = self.highest_value_reached_by_quorum(current_round, |peer| peer.round);
        plant!(ReadIndexWithoutQuorum, let confirmed = current_round);
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        leader_state.reads.confirm_reads_through_round(confirmed, &mut self.outbox.ready.reads);
    }

    /// Returns whether this leader may serve linearizable reads, which requires a committed entry
    /// in its term.
    fn can_serve_reads(&self) -> bool {
        plant!(ReadIndexWithoutOwnTerm, return true);
        self.has_committed_in_term()
    }
}

/// Builds an append message with up to `max_bytes` of entries, starting at index `next`. Returns
/// `None` if the required entries are compacted.
fn build_append(log: &RaftLog, next: LogIndex, round: u64, max_bytes: usize) -> Option<Append> {
    let index = LogIndex(next.0 - 1);
    let previous = LogPosition { index, term: log.term_at(index)? };
    let entries = log.entries_up_to_size(next, max_bytes)?;
    debug_assert!(
        entries.first().is_none_or(|first| first.index == next),
        "invariant: the entries of an append directly follow its previous position"
    );
    Some(Append { previous, entries, commit: log.commit_index(), round })
}
