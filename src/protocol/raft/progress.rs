//! A leader's knowledge of the other replicas, and whether it may send them more.
//!
//! A replica is probed, one append at a time, until its log is known to match somewhere; then
//! appends are pipelined, as many as the window allows, each on the assumption that those before
//! arrive (Ongaro 2014, section 10.2.2). Anything that contradicts the assumption leads back to
//! probing. While a snapshot is on its way nothing is appended.
//!
//! Invariants: `matched < next`; in [`State::Replicate`] the window holds the last indices of
//! the appends that are not yet acknowledged, rising, all above `matched` and below `next`.

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use crate::protocol::raft::reads::{ReadQueue, Rounds};
use crate::types::{LogIndex, ReplicaId};

/// How a replica is sent entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Where its log matches is a guess: one append at a time finds out.
    Probe { sent: bool },
    /// It is known to match, and appends are pipelined.
    Replicate,
    /// It needs entries that are compacted, so a snapshot through that index goes first.
    Snapshot { through: LogIndex },
}

/// Another replica as its leader sees it.
#[derive(Clone, Debug)]
pub struct Progress {
    /// Its log is durable and matches the leader's up to here.
    pub matched: LogIndex,
    /// The last round of heartbeats that had begun when that was last news.
    matched_round: u64,
    /// The first index of the next append to it.
    pub next: LogIndex,
    pub state: State,
    /// Appends that are not acknowledged yet; counted in [`State::Replicate`] alone.
    pub in_flight: VecDeque<LogIndex>,
    appends_in_flight_max: usize,
    /// The oldest append in flight when the replica last answered a heartbeat.
    oldest_seen: Option<LogIndex>,
    /// The tick at which it was last heard.
    pub(super) recent_tick: u64,
    /// The last round of heartbeats that it confirmed; 0 before the first.
    pub(super) round: u64,
    /// The tick at which that round was begun: until then at least, the replica knew of no later
    /// leader.
    pub(super) round_tick: Option<u64>,
    /// The tick at which its answer to that round arrived.
    round_heard_tick: u64,
    /// Whether it has answered the last round that was begun because it was time.
    pub(super) beat_answered: bool,
}

impl Progress {
    /// A replica of which nothing is known yet. A new leader begins behind its own last entry
    /// (section 3.5); `now` counts as the last time that it was heard, so that it has a whole
    /// election timeout to answer.
    pub(super) fn new(next: LogIndex, appends_in_flight_max: usize, now: u64) -> Progress {
        Progress {
            matched: LogIndex(0),
            matched_round: 0,
            next: next.max(LogIndex(1)),
            state: State::Probe { sent: false },
            in_flight: VecDeque::new(),
            appends_in_flight_max: appends_in_flight_max.max(1),
            oldest_seen: None,
            recent_tick: now,
            round: 0,
            round_tick: None,
            round_heard_tick: now,
            beat_answered: false,
        }
    }

    /// Whether there is an append to send to it. A probe is sent even without entries, as its
    /// answer tells where the logs match.
    pub(super) fn wants_append(&self, last: LogIndex) -> bool {
        let news = self.next <= last || self.state != State::Replicate;
        news && self.may_send()
    }

    /// For a heartbeat: the round that it has answered, and for how many ticks no quorum had
    /// confirmed the leader when that answer arrived.
    pub(super) fn freshness(&self, quorum_tick: Option<u64>) -> (u64, u64) {
        match quorum_tick {
            Some(tick) => (self.round, self.round_heard_tick.saturating_sub(tick)),
            None => (0, 0),
        }
    }

    /// Whether an append may be sent to it now.
    fn may_send(&self) -> bool {
        match self.state {
            State::Probe { sent } => !sent,
            State::Replicate => self.in_flight.len() < self.appends_in_flight_max,
            State::Snapshot { .. } => false,
        }
    }

    /// Notes that an append from [`Progress::next`] through `last` is sent; `last` is the index
    /// before `next` when it bears no entries.
    pub(super) fn on_sent(&mut self, last: LogIndex) {
        match self.state {
            State::Probe { .. } => self.state = State::Probe { sent: true },
            State::Replicate if last >= self.next => {
                self.next = last.next();
                self.in_flight.push_back(last);
            }
            State::Replicate | State::Snapshot { .. } => {}
        }
    }

    /// Its log matches through `index`, durably, as is heard while `round` is the latest round of
    /// heartbeats. Says whether that is news, so that more may be committed. A probe is over with
    /// it.
    pub(super) fn on_matched(&mut self, index: LogIndex, round: u64) -> bool {
        let before = self.matched;
        let advanced = index > self.matched;
        if advanced {
            (self.matched, self.matched_round) = (index, round);
        }
        while self.in_flight.front().is_some_and(|&last| last <= index) {
            self.in_flight.pop_front();
        }
        match self.state {
            State::Probe { .. } if index >= before => self.replicate(),
            State::Snapshot { through } if self.matched >= through => self.replicate(),
            _ => self.next = self.next.max(self.matched.next()),
        }
        advanced
    }

    /// It lacks the entry at `previous`, and `next_guess` is what to send it instead. Says whether
    /// to do so: false when the answer is older than what is known.
    pub(super) fn on_rejected(&mut self, previous: LogIndex, next_guess: LogIndex) -> bool {
        let stale = match self.state {
            State::Probe { .. } => previous.next() != self.next || previous <= self.matched,
            State::Replicate => previous <= self.matched || previous >= self.next,
            State::Snapshot { .. } => true,
        };
        if !stale {
            self.probe(next_guess.min(previous));
        }
        !stale
    }

    /// It answered something that bore this round of heartbeats.
    pub(super) fn on_answer(&mut self, round: u64, rounds: &Rounds, now: u64) {
        self.recent_tick = self.recent_tick.max(now);
        if round > self.round
            && let Some(begun) = rounds.tick_of(round)
        {
            (self.round, self.round_tick) = (round, Some(begun));
            self.round_heard_tick = now;
        }
    }

    /// It answered a heartbeat of that round, and its log ends at `last`: a probe is tried again,
    /// and when the oldest append in flight was that at the last answer as well, it is given up as
    /// lost.
    ///
    /// A log that ends before what it acknowledged earlier than the round began has lost that: its
    /// disk was put back to an earlier state. Nothing can undo what was committed by its word; but
    /// it counts for nothing from now on, and is sent what it lacks, so that it hears of the loss.
    pub(super) fn on_heartbeat_reply(&mut self, round: u64, last: LogIndex) {
        let installs = matches!(self.state, State::Snapshot { .. });
        if last < self.matched && round > self.matched_round && !installs {
            self.matched = LogIndex(0);
            return self.probe(last.next());
        }
        let oldest = self.in_flight.front().copied();
        match self.state {
            State::Probe { .. } => self.state = State::Probe { sent: false },
            State::Replicate if oldest.is_some() && oldest == self.oldest_seen => {
                self.probe(last.next().min(self.next));
            }
            State::Replicate => self.oldest_seen = oldest,
            State::Snapshot { .. } => {}
        }
    }

    /// It needs a snapshot, which is to cover everything through `through`.
    pub(super) fn begin_snapshot(&mut self, through: LogIndex) {
        self.probe(self.matched.next());
        self.state = State::Snapshot { through };
    }

    /// The snapshot is in place there through that index, or has failed, or was refused. What it
    /// covers counts as matched once an append behind it is confirmed. After a failure nothing is
    /// sent until the replica answers a heartbeat; then it is asked whether it has by now what the
    /// snapshot was to bring, and needs another only if it has not.
    pub(super) fn end_snapshot(&mut self, through: Option<LogIndex>) {
        let State::Snapshot { through: wanted } = self.state else { return };
        self.probe(through.unwrap_or(wanted).next());
        self.state = State::Probe { sent: through.is_none() };
    }

    /// The stream to its node broke: what is in flight may be lost.
    pub(super) fn on_unreachable(&mut self) {
        if self.state == State::Replicate {
            self.probe(self.matched.next());
        }
    }

    fn probe(&mut self, next: LogIndex) {
        self.state = State::Probe { sent: false };
        self.next = next.max(self.matched.next());
        self.in_flight.clear();
        self.oldest_seen = None;
    }

    fn replicate(&mut self) {
        self.probe(self.matched.next());
        self.state = State::Replicate;
    }
}

/// A transfer of leadership under way.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub(super) to: ReplicaId,
    /// Whether somebody ordered it, which the target is told.
    pub(super) ordered: bool,
    /// The tick at which the leader serves again.
    pub(super) given_up_at: u64,
}

/// The state that only a leader has.
#[derive(Clone, Debug, Default)]
pub(super) struct Leading {
    /// All other replicas of the membership in force.
    pub(super) peers: BTreeMap<ReplicaId, Progress>,
    pub(super) rounds: Rounds,
    /// The last round that was begun because it was time, and not for reads.
    pub(super) beat_round: u64,
    pub(super) heartbeat_at: u64,
    pub(super) reads: ReadQueue,
    /// The leader's first entry: once that is committed, the commit index is that of the group.
    pub(super) first_own: LogIndex,
    /// The cost of the entries after the commit index.
    pub(super) uncommitted_bytes: usize,
    /// Whether a replica may have to be sent entries.
    pub(super) appends_due: bool,
    pub(super) transfer: Option<Transfer>,
    /// A transfer was begun in this term. What it set going may have effects at any later time, so
    /// the lease stays void even if the transfer is given up.
    pub(super) lease_void: bool,
}
