//! The [`Raft`] type: initialization, timers, message dispatch and output to the driver.
//!
//! Section numbers refer to Ongaro 2014, "Consensus: Bridging Theory and Practice".

use std::collections::BTreeMap;

use crate::plant;
use crate::raft::early_election::{EarlyElection, IgnoredPreVote};
use crate::raft::entry::{Entry, HardState, LogPosition, LogStart, RestoredState};
use crate::raft::lag::LagTracker;
use crate::raft::log::RaftLog;
use crate::raft::message::{Append, Body, IdleReport, Message};
use crate::raft::progress::{FollowerProgress, LeaderState};
use crate::raft::reads::{Freshness, HeartbeatRoundHistory};
use crate::raft::ready::{
    InFlightWrite, Outbox, RaftWrite, Ready, RollbackEvidence, defer_message,
};
use crate::rng::SplitMix64;
use crate::types::{LogIndex, ReplicaId, Term};

/// Raft settings. Except for `lease_reads`, they must be the same on all replicas of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftOptions {
    /// The minimum election timeout. Each timeout is chosen at random between this and twice this
    /// value. Must be a multiple of `heartbeat_ticks`.
    pub election_ticks: u64,
    /// The heartbeat interval.
    pub heartbeat_ticks: u64,
    /// The duration of a leader's lease, which is also how long a follower that suspects its
    /// leader waits before it votes. Must not exceed `election_ticks`.
    pub lease_ticks: u64,
    /// The maximum total size of the entries in one append, as measured by [`Entry::size_bytes`]. A
    /// larger entry is sent on its own.
    pub max_append_bytes: usize,
    /// The maximum number of unacknowledged appends per follower.
    pub max_appends_in_flight: usize,
    /// The maximum total size of uncommitted entries. Further proposals are rejected.
    pub max_uncommitted_bytes: usize,
    /// Whether the leader may serve reads under a lease. The replicas of a group may differ in
    /// this only if they call [`Raft::wait_for_unknown_lease`].
    pub lease_reads: bool,
}

/// What the driver knows about the location of a group's voters. It affects only the order and the
/// timing of early elections (see [`Raft::on_leader_suspected`]), and never safety.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElectionHints {
    /// The voters that campaign before the others. All replicas should agree on them.
    pub preferred: Vec<ReplicaId>,
    /// The network round-trip time to the most distant voter.
    pub round_trip_ticks: u64,
}

/// One replica of a Raft group.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(super) id: ReplicaId,
    pub(super) options: RaftOptions,
    pub(super) rng: SplitMix64,
    pub(super) now: u64,
    pub(super) term: Term,
    pub(super) voted_for: Option<ReplicaId>,
    /// The log entries, with the commit index and the stable index.
    pub(super) log: RaftLog,
    /// The index of the last committed entry that was returned to the driver.
    pub(super) applied: LogIndex,
    pub(super) leader: Option<ReplicaId>,
    /// The highest commit index that a leader has sent. It may be beyond the local log.
    pub(super) leader_commit: LogIndex,
    /// Until this tick, the replica asks its leader for commit notices.
    pub(super) commit_notices_until: u64,
    /// How far `applied` is behind `leader_commit`.
    pub(super) lag: LagTracker,
    pub(super) state: RoleState,
    /// The tick at which the election timeout expires. Unused on a leader.
    pub(super) election_deadline: u64,
    /// Until this tick, the replica retries the group's first election on every tick.
    pub(super) first_election_until: u64,
    /// This replica ignores vote requests for higher terms until this tick, because a leader's read
    /// lease is safe only if its followers do not elect another leader while the lease lasts. The
    /// field is set on each contact with a leader, and also at startup if leases are enabled.
    pub(super) no_votes_before: u64,
    /// The term in which this replica started. During that term, the leader's heartbeats may still
    /// refer to responses that the replica sent before it restarted.
    pub(super) startup_term: Term,
    /// The last index of the log when this replica started.
    pub(super) startup_last_index: LogIndex,
    /// The first heartbeat round of `startup_term` that is known to have begun after this replica
    /// started.
    pub(super) first_round_after_startup: Option<u64>,
    /// The tick at which this replica first responded to each recent heartbeat round of the current
    /// leader.
    pub(super) responded_rounds: HeartbeatRoundHistory,
    /// The latest point at which this replica is known to have been up to date, if any.
    pub(super) freshness: Option<Freshness>,
    /// Whether this replica, as a leader without lease reads, announces that it holds no lease.
    pub(super) announces_lease: bool,
    /// Whether the leader of the current term has announced that it holds no lease.
    pub(super) leader_has_no_lease: bool,
    /// Set while this replica suspects that its leader has failed.
    pub(super) early_election: Option<EarlyElection>,
    /// The latest pre-vote request that was ignored because the leader appeared healthy.
    pub(super) ignored_pre_vote: Option<IgnoredPreVote>,
    pub(super) election_hints: ElectionHints,
    /// The tick at which entries were last appended, or at which the replica started.
    pub(super) last_append_tick: u64,
    /// The report that this replica's node currently sends to the other nodes.
    pub(super) reported: Option<IdleReport>,
    /// Whether the timers are suspended. See the `quiet` module.
    pub(super) quiet: bool,
    /// Whether the driver can read compacted entries. See the `archive` module.
    pub(super) has_archive: bool,
    /// Whether the replica takes no part in its group. See the `rollback` module.
    pub(super) is_frozen: bool,
    pub(super) rollback_evidence: Option<RollbackEvidence>,
    pub(super) outbox: Outbox,
}

/// The current role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote to check whether it could win an election.
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
}

names!(
    Role: Follower = "follower",
    PreCandidate = "pre-candidate",
    Candidate = "candidate",
    Leader = "leader"
);

/// A replica's role and the state specific to it.
#[derive(Clone, Debug)]
pub(super) enum RoleState {
    Follower,
    /// A candidate, or a pre-candidate if `pre_vote` is set.
    Candidate {
        pre_vote: bool,
        /// The responses received so far. True means that the vote was granted.
        votes: BTreeMap<ReplicaId, bool>,
    },
    Leader(Box<LeaderState>),
}

/// The largest term increase that a replica accepts from a message: 136 years at one election per
/// second.
///
/// Without this limit, a corrupt message could raise the term to `u64::MAX` and prevent all future
/// elections.
const MAX_TERM_JUMP: u64 = 1 << 32;

impl Raft {
    /// Creates a follower from its persisted state.
    ///
    /// With leases enabled, the replica withholds its vote for one election timeout, because it may
    /// have confirmed a leader's lease just before it stopped (Ongaro 2014, section 6.4.1).
    ///
    /// # Panics
    /// Panics if `restored` is inconsistent: the entries have gaps, or the applied index is beyond
    /// the end of the log.
    pub fn new(
        id: ReplicaId,
        options: RaftOptions,
        restored: RestoredState,
        seed: u64,
        now: u64,
    ) -> Raft {
        let RestoredState { hard_state, start, entries, applied } = restored;
        let applied = applied.max(start.position.index);
        let mut log = RaftLog::new(start, entries);
        assert!(applied <= log.last_index(), "invariant: applied entries are in the durable log");
        // The persisted commit index may lag, but applied entries are always committed.
        log.commit_to(hard_state.commit.max(applied));
        // A snapshot can start the log in a higher term than the hard state. The persisted vote
        // then belongs to an older term and no longer applies.
        let term = hard_state.term.max(log.last_position().term);
        let voted_for = hard_state.voted_for.filter(|_| term == hard_state.term);
        let no_votes_before = if options.lease_reads { now + options.election_ticks } else { now };
        let mut raft = Raft {
            id,
            options,
            // Mix in the ID, so that replicas that were given the same seed do not always time out
            // together.
            rng: SplitMix64(seed ^ id.0.rotate_left(32)),
            now,
            term,
            voted_for,
            startup_last_index: log.last_index(),
            log,
            applied,
            leader: None,
            leader_commit: LogIndex(0),
            commit_notices_until: 0,
            lag: LagTracker::default(),
            state: RoleState::Follower,
            election_deadline: now,
            first_election_until: 0,
            no_votes_before,
            startup_term: term,
            first_round_after_startup: None,
            responded_rounds: HeartbeatRoundHistory::default(),
            freshness: None,
            announces_lease: false,
            leader_has_no_lease: false,
            early_election: None,
            ignored_pre_vote: None,
            election_hints: ElectionHints::default(),
            last_append_tick: now,
            reported: None,
            quiet: false,
            has_archive: false,
            is_frozen: false,
            rollback_evidence: None,
            outbox: Outbox { last_hard_state: hard_state, ..Outbox::default() },
        };
        raft.reset_election_timer();
        let membership = raft.log.membership();
        if membership.voters.len() == 1 && !membership.is_joint() && raft.is_voter() {
            // A single voter can campaign without the usual delay. It only has to wait for any
            // lease that a removed leader may still hold.
            raft.election_deadline = no_votes_before.max(now + 1);
        }
        raft
    }

    /// Starts the first election of a new group without waiting for an election timeout. Does
    /// nothing if this replica has seen a term. Call it on only one replica, to avoid split votes.
    ///
    /// The other replicas may not exist yet, so the pre-vote is repeated on every tick for up to
    /// two election timeouts.
    pub fn start_first_election(&mut self) {
        if self.term == Term(0) {
            self.first_election_until = self.now + 2 * self.options.election_ticks;
            self.on_election_timeout();
        }
    }

    /// Makes a restarted replica withhold its vote for as long as a lease can last. Call this right
    /// after [`Raft::new`], because the leader may use leases even if this replica does not.
    pub fn wait_for_unknown_lease(&mut self) {
        plant!(RestartIgnoresUnknownLease, return);
        self.no_votes_before = self.no_votes_before.max(self.now + self.options.lease_ticks);
        // A single voter campaigns at once, but a leader that is being removed may still lead.
        if self.log.membership_index() > self.log.commit_index() {
            self.election_deadline = self.election_deadline.max(self.no_votes_before);
        }
    }

    /// Lets this replica announce that it holds no lease, whenever it leads without lease reads.
    /// Call this once all replicas can decode the announcement.
    pub fn enable_lease_announcements(&mut self) {
        self.announces_lease = true;
    }

    /// Replaces the hints for early elections. The replica has no new work as a result.
    pub fn set_election_hints(&mut self, hints: ElectionHints) {
        self.election_hints = hints;
    }

    /// Advances the clock to tick `now` and runs expired timers. The clock may skip ticks but never
    /// moves backward.
    pub fn tick(&mut self, now: u64) {
        self.now = self.now.max(now);
        if self.quiet {
            return;
        }
        if self.is_leader() {
            return self.on_leader_tick();
        }
        self.respond_to_ignored_pre_vote();
        if self.now >= self.election_deadline {
            self.on_election_timeout();
        }
    }

    /// Returns the next tick at which [`Raft::tick`] has work to do, or `u64::MAX` if there is
    /// none. The result may change after any call that modifies the replica.
    pub fn next_timer_deadline(&self) -> u64 {
        match &self.state {
            _ if self.quiet => u64::MAX,
            RoleState::Leader(leader_state) => {
                let transfer_deadline =
                    leader_state.transfer.map_or(u64::MAX, |transfer| transfer.deadline);
                leader_state.heartbeat_at.min(transfer_deadline)
            }
            // A non-voter never campaigns, but it still needs the election timeout in order to
            // forget a leader that has gone silent.
            _ if self.can_start_election() || self.leader.is_some() => {
                self.election_deadline.min(self.ignored_pre_vote_deadline().unwrap_or(u64::MAX))
            }
            _ => u64::MAX,
        }
    }

    /// Steps down without changing the term, so that another replica can take over. Used when the
    /// leader cannot write its log.
    pub fn step_down(&mut self) {
        if self.is_leader() {
            self.become_follower();
        }
    }

    /// Processes a message from another replica.
    ///
    /// Messages that are misaddressed or fail [`Raft::is_valid_message`] are ignored. Messages from
    /// non-members are processed normally, because the sender may have a newer membership (section
    /// 4.2.2).
    pub fn step(&mut self, message: Message) {
        if message.to != self.id || self.is_frozen || !self.is_valid_message(&message) {
            return;
        }
        let Message { from, term, body, .. } = message;
        match body {
            // Vote requests have their own term rules: they do not always advance the local term.
            Body::Vote(vote) => self.on_vote_request(from, term, vote),
            // A granted pre-vote carries the term of the proposed election. This replica must not
            // adopt that term, and counts the grant only if the term is exactly one above its own.
            Body::VoteReply { pre_vote: true, granted: true } => {
                if term.0.checked_sub(1) == Some(self.term.0) {
                    self.on_vote_reply(from, true, true);
                }
            }
            body => {
                // Any other message with a higher term makes this replica a follower in that term
                // (section 3.3).
                self.observe_term(term);
                plant!(ObeyEarlierTerm, return self.handle_current_term_message(from, body));
                if term >= self.term {
                    self.handle_current_term_message(from, body);
                } else {
                    self.reject_stale_term(from, &body);
                }
            }
        }
    }

    /// Returns whether a correct replica could have sent the message.
    ///
    /// Its term must be plausible. The entries of an append must have consecutive indexes and
    /// non-decreasing terms that do not exceed the message's term.
    pub fn is_valid_message(&self, message: &Message) -> bool {
        let is_consecutive = |append: &Append| {
            let mut previous = append.previous;
            append.entries.iter().all(|entry| {
                let LogPosition { index, term } =
                    std::mem::replace(&mut previous, entry.position());
                Some(index.0) == entry.index.0.checked_sub(1) && term <= entry.term
            }) && (append.entries.is_empty() || previous.term <= message.term)
        };
        self.is_plausible_term(message.term)
            && !matches!(&message.body, Body::Append(append) if !is_consecutive(append))
    }

    /// Returns whether `term` is close enough to the local term that real elections could have
    /// produced it. A much higher term indicates a corrupt message.
    pub fn is_plausible_term(&self, term: Term) -> bool {
        term.0.saturating_sub(self.term.0) <= MAX_TERM_JUMP
    }

    /// Returns the replica's current role.
    pub fn role(&self) -> Role {
        match &self.state {
            RoleState::Follower => Role::Follower,
            RoleState::Candidate { pre_vote: true, .. } => Role::PreCandidate,
            RoleState::Candidate { pre_vote: false, .. } => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// Returns the replication progress of each peer. Empty unless this replica is the leader.
    pub fn follower_progress(&self) -> impl Iterator<Item = (ReplicaId, &FollowerProgress)> {
        let leader_state = if let RoleState::Leader(leader_state) = &self.state {
            Some(leader_state)
        } else {
            None
        };
        leader_state
            .into_iter()
            .flat_map(|leader_state| &leader_state.peers)
            .map(|(id, peer)| (*id, peer))
    }

    /// Returns whether this replica considers itself the leader. It may have been deposed without
    /// knowing it.
    pub fn is_leader(&self) -> bool {
        matches!(self.state, RoleState::Leader(_))
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<ReplicaId> {
        self.leader
    }

    /// Returns the commit index.
    pub fn commit_index(&self) -> LogIndex {
        self.log.commit_index()
    }

    /// Returns the index of the last entry that was either passed to the driver to be applied or
    /// restored from a snapshot.
    pub fn applied_index(&self) -> LogIndex {
        self.applied
    }

    /// Returns the replica's log.
    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    /// Becomes a follower in `term` if it is higher than the current term (section 3.3).
    pub(super) fn observe_term(&mut self, term: Term) {
        plant!(IgnoreHigherTerm, return);
        if term > self.term {
            self.become_follower();
            self.enter_term(term);
        }
    }

    /// Moves to `term`, with no vote and no known leader.
    pub(super) fn enter_term(&mut self, term: Term) {
        assert!(term > self.term, "invariant: the term only increases");
        self.term = term;
        self.voted_for = None;
        self.early_election = None;
        self.ignored_pre_vote = None;
        let has_no_lease = false;
        plant!(NoLeaseAnnouncementOutlivesTerm, let has_no_lease = self.leader_has_no_lease);
        self.leader_has_no_lease = has_no_lease;
        self.leader = None;
        self.responded_rounds = HeartbeatRoundHistory::default();
        // Drop the responses from older terms that are waiting for the next disk write. They may
        // acknowledge entries that are not written yet. The new leader could replace those entries
        // before they are written, and this replica would then acknowledge entries that it never
        // stored.
        self.outbox.after_next_write.clear();
    }

    /// Becomes a follower in the current term. A leader's pending reads are reported as lost.
    pub(super) fn become_follower(&mut self) {
        if let RoleState::Leader(leader_state) = &mut self.state {
            self.outbox.ready.reads_lost.append(&mut leader_state.reads.take_all());
            self.leader = None;
            self.reset_election_timer();
        }
        self.state = RoleState::Follower;
    }

    /// Resets the election timer to a random value between one and two election timeouts, which
    /// makes split votes unlikely (section 3.4).
    pub(super) fn reset_election_timer(&mut self) {
        if self.term == Term(0) && self.now < self.first_election_until {
            self.election_deadline = self.now + 1;
            return;
        }
        let pause = if self.is_voter() { 0 } else { self.learner_heartbeat_pause_ticks() };
        self.election_deadline = self.now + pause + self.random_election_timeout();
    }

    pub(super) fn random_election_timeout(&mut self) -> u64 {
        let timeout = self.options.election_ticks.max(1);
        timeout + self.rng.random_below(timeout)
    }

    pub(super) fn is_voter(&self) -> bool {
        self.log.membership().is_voter(self.id)
    }

    /// Dispatches a message from the current term.
    fn handle_current_term_message(&mut self, from: ReplicaId, body: Body) {
        match body {
            Body::Append(append) => self.on_append(from, append),
            Body::AppendReply(reply) => self.on_append_reply(from, reply),
            Body::Heartbeat(heartbeat) => self.on_heartbeat(from, heartbeat),
            Body::HeartbeatReply { round, last } => self.on_heartbeat_reply(from, round, last),
            Body::VoteReply { pre_vote, granted } => self.on_vote_reply(from, pre_vote, granted),
            // Leadership transfer (section 3.10). The leader requested this election, so skip the
            // pre-vote.
            Body::TimeoutNow { .. } if !self.is_leader() && self.can_start_election() => {
                self.start_election(true);
            }
            Body::TimeoutNow { .. } | Body::Vote(_) => {}
        }
    }

    /// Handles a message from an older term. A stale leader is sent the current term (section 3.3),
    /// and other messages are ignored.
    fn reject_stale_term(&mut self, from: ReplicaId, body: &Body) {
        if matches!(body, Body::Append(_) | Body::Heartbeat(_)) {
            // Reply with heartbeat round 0, which confirms nothing. The stale leader could later
            // win the term that this response carries, and would then number its heartbeat rounds
            // from 1 again. A delayed response that echoed a real round number would be mistaken
            // for a response to one of those new rounds, and would falsely confirm the new
            // leadership.
            let body = Body::HeartbeatReply { round: 0, last: self.log.last_index() };
            self.send_when_durable(from, body, LogIndex(0));
        }
    }

    /// Returns whether [`Raft::ready`] has work to return.
    pub fn has_ready(&self) -> bool {
        self.has_write() || self.has_ready_without_write()
    }

    /// Returns whether [`Raft::ready_without_write`] has work to return.
    pub fn has_ready_without_write(&self) -> bool {
        self.outbox.ready != Ready::default()
            || self.can_release_deferred_messages()
            || self.highest_index_ready_to_apply() > self.applied
            || self.needs_heartbeat_for_reads()
            || matches!(&self.state, RoleState::Leader(leader_state) if leader_state.appends_pending)
    }

    /// Returns the pending work for the driver.
    pub fn ready(&mut self) -> Ready {
        let mut ready = Ready::default();
        self.ready_without_write(&mut ready);
        ready.write = self.take_write();
        ready
    }

    /// Like [`Raft::ready`], but omits the state to persist, and reuses the memory of `ready`,
    /// which must be empty (see [`Ready::clear`]).
    ///
    /// Only one write can be in flight. A driver that cannot start a write right away should use
    /// this method, and call [`Raft::take_write`] once it can. The write then includes the entries
    /// that were appended in the meantime.
    pub fn ready_without_write(&mut self, ready: &mut Ready) {
        debug_assert!(*ready == Ready::default(), "invariant: no earlier work is overwritten");
        // Appends and read-confirming heartbeats are delayed until this point, to batch all
        // requests since the last call. Start the heartbeat round first. The appends then carry the
        // new round number, so their responses also count toward confirming the reads.
        if self.needs_heartbeat_for_reads() {
            self.start_heartbeat_round();
        }
        self.send_appends();
        if self.can_release_deferred_messages() {
            self.outbox.log_changed = false;
            self.outbox.ready.messages.append(&mut self.outbox.after_next_write);
        }
        ready.committed.extend_from_slice(self.take_entries_to_apply());
        self.outbox.drain_into(ready);
    }

    /// Reports that the in-flight write is durable.
    ///
    /// Messages that waited for it are returned by the next [`Raft::ready`]. Does nothing if no
    /// write is in flight.
    pub fn advance(&mut self) {
        let Some(write) = self.outbox.write.take() else { return };
        self.outbox.ready.messages.append(&mut self.outbox.after_current_write);
        if let Some(last) = write.last {
            // Mark the written entries as durable. This has no effect if they were replaced during
            // the write, in which case the next write persists their replacements.
            self.log.mark_durable_through(last);
            // The leader's own copy of the entries now counts toward the quorum, which may commit
            // them.
            self.advance_commit_index();
        }
        let HardState { term, voted_for, .. } = self.outbox.last_hard_state;
        if (term, voted_for) == (self.term, Some(self.id)) {
            // The candidate's vote for itself is now durable and can be counted.
            self.on_vote_reply(self.id, false, true);
        }
    }

    /// Discards the log entries up to `through`, whose effects the state machine must have
    /// persisted. Entries beyond the applied index are never discarded.
    pub fn compact(&mut self, through: LogIndex) {
        self.log.compact(through.min(self.applied));
        debug_assert!(
            self.log.start_position().index <= self.applied,
            "invariant: only applied entries are compacted"
        );
    }

    /// Moves the log start to a snapshot that has been durably installed.
    ///
    /// If the log contains the snapshot's last entry, later entries are kept because they may have
    /// been acknowledged. Otherwise the entire log is discarded, including entries in the in-flight
    /// write.
    ///
    /// Returns false if the state machine had already applied the snapshot's last entry. The log
    /// start moves even in that case, so that it matches the log on disk.
    pub fn restore_from_snapshot(&mut self, start: LogStart) -> bool {
        let position = start.position;
        if position.index <= self.applied {
            self.log.reset_to_snapshot(start);
            return false;
        }
        if self.log.contains_position(position) {
            self.commit_to(position.index);
        } else {
            // The snapshot covers a committed entry that this replica lacks. If this replica thinks
            // that it is the leader, it must have been deposed.
            self.become_follower();
            // Drop queued append responses, which describe the log that is being discarded.
            let Outbox { ready, after_current_write, after_next_write, .. } = &mut self.outbox;
            for queue in [&mut ready.messages, after_current_write, after_next_write] {
                queue.retain(|message| !matches!(message.body, Body::AppendReply(_)));
            }
        }
        self.log.reset_to_snapshot(start);
        self.applied = position.index;
        true
    }

    /// Queues a message that can be sent immediately.
    pub(super) fn send(&mut self, to: ReplicaId, term: Term, body: Body) {
        self.outbox.ready.messages.push(Message { from: self.id, to, term, body });
    }

    /// Queues a message in the current term, to be sent once the term, the vote and the log up to
    /// `through` are durable.
    pub(super) fn send_when_durable(&mut self, to: ReplicaId, body: Body, through: LogIndex) {
        let message = Message { from: self.id, to, term: self.term, body };
        let needs_entries = through > self.log.last_durable_index();
        let in_flight = self.outbox.write.as_ref();
        // The message must wait for the in-flight disk write if that write carries the term or
        // vote, or may carry the entries that the message acknowledges.
        let needs_current_write =
            in_flight.is_some_and(|write| needs_entries || write.includes_vote);
        // If the log has changed since the in-flight write started, or no write is in flight, the
        // entries become durable only with the next write.
        let entries_unwritten = needs_entries && (self.outbox.log_changed || in_flight.is_none());
        let queue = if self.has_unwritten_vote() || entries_unwritten {
            &mut self.outbox.after_next_write
        } else if needs_current_write {
            &mut self.outbox.after_current_write
        } else {
            return self.outbox.ready.messages.push(message);
        };
        defer_message(queue, message);
    }

    /// Returns whether the term or vote has changed since the last disk write was handed to the
    /// driver.
    fn has_unwritten_vote(&self) -> bool {
        let last_hard_state = &self.outbox.last_hard_state;
        (last_hard_state.term, last_hard_state.voted_for) != (self.term, self.voted_for)
    }

    /// Returns whether [`Raft::take_write`] has a write to return.
    pub fn has_write(&self) -> bool {
        self.outbox.write.is_none()
            && (self.has_unwritten_vote() || !self.log.unstable_entries().is_empty())
    }

    /// Returns whether messages wait for the next write although everything that they depend on is
    /// already durable.
    fn can_release_deferred_messages(&self) -> bool {
        !self.outbox.after_next_write.is_empty() && self.outbox.write.is_none() && !self.has_write()
    }

    /// Returns the highest index that may be applied: it must be both committed and locally
    /// durable.
    fn highest_index_ready_to_apply(&self) -> LogIndex {
        self.log.commit_index().min(self.log.last_durable_index())
    }

    /// Returns the next batch of state for the driver to persist. Returns `None` if a write is
    /// already in flight or there is nothing to persist.
    pub fn take_write(&mut self) -> Option<RaftWrite> {
        if !self.has_write() {
            return None;
        }
        self.outbox.log_changed = false;
        let entries = self.log.unstable_entries().to_vec();
        let includes_vote = self.has_unwritten_vote();
        debug_assert!(
            self.outbox.after_current_write.is_empty(),
            "invariant: no message waits for a write that has completed"
        );
        // This disk write is the one that the messages in `after_next_write` were waiting for. It
        // is now in flight, so move them to `after_current_write`.
        std::mem::swap(&mut self.outbox.after_current_write, &mut self.outbox.after_next_write);
        self.outbox.write =
            Some(InFlightWrite { includes_vote, last: entries.last().map(Entry::position) });
        Some(RaftWrite { hard_state: self.take_changed_hard_state(), entries })
    }

    /// Returns the hard state if it has changed since the last write.
    ///
    /// A new commit index alone does not cause a disk write. The persisted commit index is capped
    /// at the last durable entry, so that it never refers to entries that are missing on disk.
    fn take_changed_hard_state(&mut self) -> Option<HardState> {
        let commit = self.highest_index_ready_to_apply().max(self.outbox.last_hard_state.commit);
        let current = HardState { term: self.term, voted_for: self.voted_for, commit };
        let changed = current != self.outbox.last_hard_state;
        self.outbox.last_hard_state = current;
        changed.then_some(current)
    }

    fn take_entries_to_apply(&mut self) -> &[Entry] {
        let through = self.highest_index_ready_to_apply();
        if through <= self.applied {
            return &[];
        }
        let committed = self.log.entries_between(self.applied.next(), through);
        assert_eq!(
            committed.len() as u64,
            through.0 - self.applied.0,
            "invariant: no committed entry is skipped"
        );
        self.applied = through;
        committed
    }
}
