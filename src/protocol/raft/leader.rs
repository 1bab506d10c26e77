//! A leader at work: proposals, appends and their answers, rounds of heartbeats, and reads.
//!
//! A proposal is only put into the log; [`Raft::ready`] sends what has gathered, so proposals that
//! come together travel together. Appends leave before the leader's own write is durable, which
//! counts as one more replica once it is (Ongaro 2014, section 10.2.1).
//!
//! Every round of heartbeats has a number. A quorum that answers one proves that no later leader
//! had been elected when it was begun; reads, leases and freshness rest on that (section 6.4).
//! Appends bear the present round, so their replies confirm it as well.
//!
//! A read index needs a leader that has committed an entry of its own term, so that its commit
//! index covers what earlier leaders committed, and a quorum that confirms after the read arrived
//! that it still leads. A lease replaces the second by clocks whose rates agree (section 6.4.1).

use bytes::Bytes;

use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::change::OrderError;
use crate::protocol::raft::entry::{Entry, LogPosition, Payload};
use crate::protocol::raft::log::Log;
use crate::protocol::raft::message::{
    Append, AppendOutcome, AppendReply, Body, Heartbeat, Message,
};
use crate::protocol::raft::progress::{Leading, Progress};
use crate::protocol::raft::reads::{Freshness, Rounds};
use crate::protocol::raft::replica::{Raft, State};
use crate::types::{LogIndex, ReplicaId};

impl Raft {
    /// Appends a command, and says where; it is committed if it comes out of [`Raft::ready`] with
    /// this position's index and term, and lost if another entry does with its index.
    ///
    /// # Errors
    /// When the replica does not lead, hands leadership over, or has too much uncommitted. A
    /// command beyond the limit is taken when nothing else waits.
    pub fn propose(&mut self, command: Bytes) -> Result<LogPosition, OrderError> {
        let bytes = self.taking_proposals()?.uncommitted_bytes;
        let bytes_max = self.options.uncommitted_bytes_max;
        if bytes > 0 && bytes.saturating_add(command.len()) > bytes_max {
            return Err(OrderError::TooMuchUncommitted { bytes, bytes_max });
        }
        Ok(self.append_own(Payload::Command(command)))
    }

    /// The stream to a replica's node broke: what was in flight to it may be lost.
    pub fn on_unreachable(&mut self, replica: ReplicaId) {
        if let State::Leader(leading) = &mut self.state
            && let Some(peer) = leading.peers.get_mut(&replica)
        {
            peer.on_unreachable();
        }
    }

    /// A snapshot that this leader was asked for is in place at `to` through that index, or has
    /// failed (`None`).
    pub fn snapshot_done(&mut self, to: ReplicaId, through: Option<LogIndex>) {
        let last = self.log.last_index();
        let State::Leader(leading) = &mut self.state else { return };
        if let Some(peer) = leading.peers.get_mut(&to) {
            peer.end_snapshot(through.map(|index| index.min(last)));
            leading.appends_due |= peer.wants_append(last);
        }
    }

    /// Puts an entry of its own at the end of a leader's log (leader append-only, section 3.6.3).
    pub(super) fn append_own(&mut self, payload: Payload) -> LogPosition {
        let entry = Entry { term: self.term, index: self.log.last_index().next(), payload };
        let position = entry.position();
        if let State::Leader(leading) = &mut self.state {
            leading.uncommitted_bytes += entry.cost_bytes();
            leading.appends_due = true;
        }
        self.log.append(entry);
        self.outbox.log_changed = true;
        position
    }

    /// Sends every replica what it lacks, as far as its window allows.
    pub(super) fn send_appends(&mut self) {
        let State::Leader(leading) = &mut self.state else { return };
        if !std::mem::take(&mut leading.appends_due) {
            return;
        }
        let last = self.log.last_index();
        let round = leading.rounds.latest();
        for (&to, peer) in &mut leading.peers {
            while peer.wants_append(last) {
                let bytes_max = self.options.append_bytes_max;
                let Some(append) = next_append(&self.log, peer.next, round, bytes_max) else {
                    let through = self.log.start().index;
                    peer.begin_snapshot(through);
                    self.outbox.ready.snapshots_wanted.push((to, through));
                    break;
                };
                peer.on_sent(LogIndex(append.previous.index.0 + append.entries.len() as u64));
                let from = self.own;
                let term = self.term;
                let body = Body::Append(append);
                self.outbox.ready.messages.push(Message { from, to, term, body });
            }
        }
    }

    /// A replica's answer to an append.
    pub(super) fn on_append_reply(&mut self, from: ReplicaId, reply: AppendReply) {
        let State::Leader(leading) = &mut self.state else { return };
        let last = self.log.last_index();
        let round = leading.rounds.latest();
        let Some(peer) = leading.peers.get_mut(&from) else { return };
        peer.on_answer(reply.round, &leading.rounds, self.now);
        let advanced = match reply.outcome {
            AppendOutcome::Matches(index) => peer.on_matched(index.min(last), round),
            AppendOutcome::Rejected { previous, hint } => {
                peer.on_rejected(previous, self.log.find_conflict(hint).next());
                false
            }
        };
        leading.appends_due |= peer.wants_append(last);
        if advanced && !self.advance_commit() {
            self.hasten_transfer(Some(from));
        }
        self.confirm_reads();
    }

    /// Commits what a quorum holds durably, if its last entry is of this term: replicas of an
    /// earlier term's entry prove nothing, as a later leader may still replace it (section 3.6.2,
    /// figure 3.7). What lies before is committed along (log matching). True if anything was.
    pub(super) fn advance_commit(&mut self) -> bool {
        let own = self.log.stable();
        let held = self.quorum_latest(own, |peer| peer.matched);
        let alone = self.is_leader() && planted(Planted::CommitBeforeMajority);
        let index = if alone { own } else { held };
        let own_term = self.log.term_at(index) == Some(self.term);
        let may_commit = own_term || planted(Planted::CommitEarlierTerm);
        index > self.log.committed() && may_commit && self.commit_to(index)
    }

    /// Takes entries as committed, and does what follows from that on a leader. True if any were
    /// not before.
    pub(super) fn commit_to(&mut self, index: LogIndex) -> bool {
        if let State::Leader(leading) = &mut self.state {
            let news = self.log.entries_between(self.log.committed().next(), index);
            leading.uncommitted_bytes -= news.iter().map(Entry::cost_bytes).sum::<usize>();
        }
        let advanced = self.log.commit_to(index);
        if advanced && self.is_leader() {
            self.on_membership_committed();
            self.hasten_transfer(None);
        }
        advanced
    }

    /// The latest value that a quorum has reached, given this leader's own and what it knows of
    /// the others; the default on a replica that does not lead.
    fn quorum_latest<T: Ord + Copy + Default>(&self, own: T, of: impl Fn(&Progress) -> T) -> T {
        let State::Leader(leading) = &self.state else { return T::default() };
        self.log.membership().quorum_latest(|replica| {
            if replica == self.own {
                return own;
            }
            leading.peers.get(&replica).map(&of).unwrap_or_default()
        })
    }

    /// An election is won. The leader appends an entry of its own term at once, as it may commit
    /// what earlier leaders left only together with one of its own (sections 3.6.2 and 6.4).
    pub(super) fn become_leader(&mut self) {
        let mut rounds = Rounds::default();
        rounds.note(1, self.now);
        let uncommitted = self.log.entries_from(self.log.committed().next());
        let leading = Leading {
            rounds,
            beat_round: 1,
            heartbeat_at: self.next_beat(),
            first_own: self.log.last_index().next(),
            uncommitted_bytes: uncommitted.iter().map(Entry::cost_bytes).sum(),
            ..Leading::default()
        };
        self.state = State::Leader(Box::new(leading));
        self.leader = Some(self.own);
        self.refresh_peers();
        self.append_own(Payload::Empty);
    }

    /// Keeps one [`Progress`] for every other replica of the membership in force.
    pub(super) fn refresh_peers(&mut self) {
        let State::Leader(leading) = &mut self.state else { return };
        let membership = self.log.membership();
        let next = self.log.last_index().next();
        let window = self.options.appends_in_flight_max;
        leading.peers.retain(|peer, _| membership.contains(*peer));
        for replica in membership.replicas().into_iter().filter(|replica| *replica != self.own) {
            let new = || Progress::new(next, window, self.now);
            leading.peers.entry(replica).or_insert_with(new);
        }
    }

    /// Heartbeats, check-quorum and the end of a transfer's patience.
    pub(super) fn on_leader_tick(&mut self) {
        let next_beat = self.next_beat();
        let State::Leader(leading) = &mut self.state else { return };
        leading.transfer.take_if(|transfer| transfer.given_up_at <= self.now);
        if self.now < leading.heartbeat_at {
            return;
        }
        leading.heartbeat_at = next_beat;
        if !self.is_heard_by_quorum() {
            return self.become_follower();
        }
        self.begin_round();
        let State::Leader(leading) = &mut self.state else { return };
        leading.beat_round = leading.rounds.latest();
        leading.peers.values_mut().for_each(|peer| peer.beat_answered = false);
    }

    /// The tick of the next heartbeat: the same for all groups of a node, so that few frames hold
    /// what they have to say to a peer.
    fn next_beat(&self) -> u64 {
        let every = self.options.heartbeat_ticks.max(1);
        (self.now / every + 1) * every
    }

    /// Begins a round of heartbeats, which the waiting reads go with.
    pub(super) fn begin_round(&mut self) {
        let quorum_tick = self.quorum_tick();
        let may_serve = self.may_serve_reads();
        let State::Leader(leading) = &mut self.state else { return };
        let round = leading.rounds.latest() + 1;
        leading.rounds.note(round, self.now);
        let commit = self.log.committed();
        for (&to, peer) in &leading.peers {
            let clamped = commit.min(peer.matched);
            let unclamped = planted(Planted::CommitBeyondMatched);
            let (confirmed_round, quorum_age_ticks) = peer.freshness(quorum_tick);
            let body = Body::Heartbeat(Heartbeat {
                commit: if unclamped { commit } else { clamped },
                round,
                fresh_commit: commit,
                confirmed_round,
                quorum_age_ticks,
            });
            self.outbox.ready.messages.push(Message { from: self.own, to, term: self.term, body });
        }
        // It is the round of the waiting reads.
        if may_serve {
            leading.reads.begin(round, commit);
        }
        self.confirm_reads();
    }

    /// The tick at which the last round that a quorum confirmed was begun: until then at least, no
    /// other leader was elected. `None` if that is not known, or the commit index may lag.
    fn quorum_tick(&self) -> Option<u64> {
        let tick = self.quorum_latest(Some(self.now), |peer| peer.round_tick);
        tick.filter(|_| self.has_committed_own_term())
    }

    /// Whether the commit index covers everything that was ever committed (section 6.4).
    pub(super) fn has_committed_own_term(&self) -> bool {
        let committed = self.log.committed();
        matches!(&self.state, State::Leader(leading) if committed >= leading.first_own)
    }

    /// A heartbeat is answered. Only one answer per beat says something of lost appends, as rounds
    /// for reads follow each other faster than appends become durable.
    pub(super) fn on_heartbeat_reply(&mut self, from: ReplicaId, round: u64, last: LogIndex) {
        let State::Leader(leading) = &mut self.state else { return };
        let Some(peer) = leading.peers.get_mut(&from) else { return };
        peer.on_answer(round, &leading.rounds, self.now);
        if round >= leading.beat_round && !peer.beat_answered {
            peer.beat_answered = true;
            peer.on_heartbeat_reply(round, last);
            leading.appends_due |= peer.wants_append(self.log.last_index());
        }
        self.confirm_reads();
        self.hasten_transfer(Some(from));
    }

    /// Check-quorum: a leader that a majority has not answered for an election timeout gives up,
    /// so that clients and followers look for another (section 6.2).
    fn is_heard_by_quorum(&self) -> bool {
        self.quorum_latest(true, |peer| self.now < peer.recent_tick + self.options.election_ticks)
    }

    /// Asks for an index that a linearizable read must have applied. The answer comes under the
    /// reader's own `token` in `Ready::reads` or, when leadership is lost, in `Ready::reads_lost`.
    /// How many reads may wait is for the caller to limit.
    ///
    /// # Errors
    /// When the replica does not lead.
    pub fn read_index(&mut self, token: u64) -> Result<(), OrderError> {
        let State::Leader(leading) = &mut self.state else {
            return Err(OrderError::NotLeader { leader: self.leader });
        };
        leading.reads.push(token);
        Ok(())
    }

    /// Whether this leader may serve a linearizable read at tick `now` from what it has committed,
    /// without asking anybody. One tick less than an election timeout after a quorum was last
    /// asked, as the ticks of others begin at other times.
    pub fn lease_holds(&self, now: u64) -> bool {
        let State::Leader(leading) = &self.state else { return false };
        let asked = self.quorum_tick().filter(|_| self.options.lease_reads && !leading.lease_void);
        asked.is_some_and(|tick| now + 1 < tick + self.options.election_ticks)
    }

    /// How fresh this replica is at least; `None` when that is not known.
    pub fn freshness(&self) -> Option<Freshness> {
        if !self.is_leader() {
            return self.fresh;
        }
        Some(Freshness { tick: self.quorum_tick()?, commit: self.log.committed() })
    }

    /// Whether reads wait for a round of heartbeats that may begin.
    pub(super) fn wants_read_round(&self) -> bool {
        matches!(&self.state, State::Leader(leading) if leading.reads.wants_round())
            && self.may_serve_reads()
    }

    /// Serves the reads whose round a quorum has confirmed.
    pub(super) fn confirm_reads(&mut self) {
        let State::Leader(leading) = &self.state else { return };
        if leading.reads.is_empty() {
            return;
        }
        let present = leading.rounds.latest();
        let confirmed = match planted(Planted::ReadIndexWithoutQuorum) {
            true => present,
            false => self.quorum_latest(present, |peer| peer.round),
        };
        let State::Leader(leading) = &mut self.state else { return };
        self.outbox.ready.reads.append(&mut leading.reads.confirm(confirmed));
    }

    fn may_serve_reads(&self) -> bool {
        self.has_committed_own_term() || planted(Planted::ReadIndexWithoutOwnTerm)
    }
}

/// The next append to a replica; `None` when it needs entries that are compacted.
fn next_append(log: &Log, next: LogIndex, round: u64, bytes_max: usize) -> Option<Append> {
    let index = LogIndex(next.0 - 1);
    let previous = LogPosition { index, term: log.term_at(index)? };
    let entries = log.slice(next, bytes_max)?;
    Some(Append { previous, entries, commit: log.committed(), round })
}
