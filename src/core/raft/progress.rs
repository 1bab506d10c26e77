//! Replication progress and flow control for each follower, as tracked by the leader.
//!
//! The leader probes a follower with one append at a time until it finds an index at which their
//! logs match. It then pipelines appends up to an in-flight limit, assuming that earlier ones will
//! arrive (Ongaro 2014, section 10.2.2). A rejection or a suspected loss returns the follower to
//! probing. No appends are sent while a snapshot is in flight, or while compacted entries are being
//! read for the follower.
//!
//! # Invariants
//!
//! * `matched < next`.
//! * In [`ProgressState::Replicate`], `in_flight` holds the last index of each unacknowledged
//!   append, in increasing order and strictly between `matched` and `next`.

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use crate::raft::lag::LagTracker;
use crate::raft::reads::{HeartbeatRoundHistory, ReadQueue};
use crate::types::{LogIndex, ReplicaId};

/// How the leader replicates entries to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressState {
    /// The leader does not know how far the follower's log matches its own, so it sends only one
    /// append at a time.
    Probe { sent: bool },
    /// The logs are known to match, so appends are pipelined.
    Replicate,
    /// The follower needs compacted entries and is waiting for a snapshot that covers `through`.
    Snapshot { through: LogIndex },
}

/// The leader's view of a follower.
#[derive(Clone, Debug)]
pub struct FollowerProgress {
    /// The highest index known to match the leader's log and to be durable on the follower.
    pub matched: LogIndex,
    /// The sequence number of the leader's latest heartbeat broadcast (round) at the time when
    /// `matched` last advanced. If the follower's response to a later round reports a log that ends
    /// before `matched`, the follower has lost entries.
    matched_round: u64,
    pub(super) lag: LagTracker,
    /// The index of the next entry to send.
    pub next: LogIndex,
    pub state: ProgressState,
    /// The last index of each unacknowledged append. Only used in [`ProgressState::Replicate`].
    pub in_flight: VecDeque<LogIndex>,
    max_appends_in_flight: usize,
    /// Whether the driver is reading compacted entries for the follower.
    pub(super) awaits_archive: bool,
    /// Whether a snapshot has been requested since `matched` last advanced. Unlike
    /// [`ProgressState::Snapshot`], this stays set between failed attempts.
    pub needs_snapshot: bool,
    /// The last index of the oldest append that was in flight when the previous heartbeat response
    /// arrived. If that append is still unacknowledged at the next heartbeat response, it is
    /// assumed to be lost.
    previous_oldest_in_flight: Option<LogIndex>,
    /// The tick of the follower's most recent response.
    pub(super) last_active_tick: u64,
    /// The sequence number of the latest heartbeat broadcast (round) to which the follower has
    /// responded, or 0 if none.
    pub(super) round: u64,
    /// The send time, in ticks, of the latest heartbeat acknowledged by the follower. The
    /// follower's response proves that it knew of no newer leader at that tick.
    pub(super) round_tick: Option<u64>,
    /// The tick at which the leader first received the follower's response to the heartbeat
    /// numbered `round`.
    round_response_tick: u64,
    /// The first periodic heartbeat round since the last check for lost appends, or `None` if there
    /// has been none yet. The follower's response to this round or a later one triggers the next
    /// check.
    pub(super) loss_check_round: Option<u64>,
    /// The tick at which the last heartbeat was sent to the follower.
    pub(super) heartbeat_sent_tick: u64,
    /// The commit index in that heartbeat.
    pub(super) heartbeat_commit: LogIndex,
    /// The commit index in the last append.
    pub(super) append_commit: LogIndex,
    /// Whether the follower's last response to an append has asked for commit notices.
    pub(super) wants_commit_notices: bool,
}

impl FollowerProgress {
    /// Creates the progress of a follower whose log is unknown.
    ///
    /// A new leader starts probing after its own last entry (section 3.5). The follower counts as
    /// active at `now`, which gives it a full election timeout to respond.
    pub(super) fn new(next: LogIndex, max_appends_in_flight: usize, now: u64) -> FollowerProgress {
        FollowerProgress {
            matched: LogIndex(0),
            matched_round: 0,
            lag: LagTracker::default(),
            next: next.max(LogIndex(1)),
            state: ProgressState::Probe { sent: false },
            in_flight: VecDeque::new(),
            max_appends_in_flight: max_appends_in_flight.max(1),
            awaits_archive: false,
            needs_snapshot: false,
            previous_oldest_in_flight: None,
            last_active_tick: now,
            round: 0,
            round_tick: None,
            round_response_tick: now,
            loss_check_round: Some(1),
            heartbeat_sent_tick: now,
            heartbeat_commit: LogIndex(0),
            append_commit: LogIndex(0),
            wants_commit_notices: false,
        }
    }

    /// Returns whether the follower has acknowledged all entries that were sent to it, and has been
    /// sent the commit index `commit`.
    pub(super) fn is_up_to_date(&self, commit: LogIndex) -> bool {
        self.state == ProgressState::Replicate
            && self.in_flight.is_empty()
            && self.heartbeat_commit == commit
    }

    /// Returns whether an append should be sent to the follower now. While probing, an append is
    /// sent even without new entries, because the response shows how far the follower's log
    /// matches.
    pub(super) fn should_send_append(&self, last: LogIndex) -> bool {
        let has_work = self.next <= last || self.state != ProgressState::Replicate;
        has_work && self.can_send_append() && !self.awaits_archive
    }

    /// Returns whether the follower should get an append even without new entries, as a *commit
    /// notice*. Unlike a heartbeat, it also commits entries that are not acknowledged yet.
    pub(super) fn needs_commit_notice(&self, commit: LogIndex) -> bool {
        self.wants_commit_notices
            && self.append_commit.max(self.heartbeat_commit) < commit
            && self.can_send_append()
            && !self.awaits_archive
    }

    /// Returns whether the leader is waiting for the response to an append.
    pub fn has_appends_in_flight(&self) -> bool {
        !self.in_flight.is_empty() || self.state == ProgressState::Probe { sent: true }
    }

    /// Moves the next probe back to the index `next`. Does nothing unless the leader is probing.
    pub(super) fn rewind_probe(&mut self, next: LogIndex) {
        if matches!(self.state, ProgressState::Probe { .. }) {
            self.enter_probe_state(next.min(self.next));
        }
    }

    /// Returns the two heartbeat fields from which this follower computes how stale it can be:
    /// `confirmed_round` and `quorum_age_ticks`.
    ///
    /// `quorum_tick` is the tick at which a quorum last confirmed the leader. If it is `None`, both
    /// returned values are 0.
    pub(super) fn staleness_bound_fields(&self, quorum_tick: Option<u64>) -> (u64, u64) {
        match quorum_tick {
            Some(tick) => (self.round, self.round_response_tick.saturating_sub(tick)),
            None => (0, 0),
        }
    }

    /// Returns whether flow control allows another append.
    fn can_send_append(&self) -> bool {
        match self.state {
            ProgressState::Probe { sent } => !sent,
            ProgressState::Replicate => self.in_flight.len() < self.max_appends_in_flight,
            ProgressState::Snapshot { .. } => false,
        }
    }

    /// Records that the entries from [`FollowerProgress::next`] through `last` were sent. For an
    /// empty append, `last` is `next - 1`.
    pub(super) fn on_append_sent(&mut self, last: LogIndex) {
        match self.state {
            ProgressState::Probe { .. } => self.state = ProgressState::Probe { sent: true },
            ProgressState::Replicate if last >= self.next => {
                // Advance optimistically, without waiting for the acknowledgment.
                self.next = last.next();
                debug_assert!(
                    self.in_flight.back().is_none_or(|&earlier| earlier < last),
                    "invariant: in-flight appends are in increasing order"
                );
                self.in_flight.push_back(last);
            }
            ProgressState::Replicate | ProgressState::Snapshot { .. } => {}
        }
    }

    /// Records that the follower's log is durable and matches through `index`. Returns true if the
    /// match index advanced.
    ///
    /// `round` is the leader's latest heartbeat round.
    pub(super) fn on_append_accepted(&mut self, index: LogIndex, round: u64) -> bool {
        let before = self.matched;
        let advanced = index > self.matched;
        if advanced {
            self.matched = index;
            self.matched_round = round;
            self.needs_snapshot = false;
        }
        // Acknowledgments are cumulative, so one may complete several in-flight appends.
        while self.in_flight.front().is_some_and(|&last| last <= index) {
            self.in_flight.pop_front();
        }
        match self.state {
            // The probe found an index at which the logs match, so start pipelining. An
            // acknowledgment below the known match index is a delayed one, and does not end
            // probing.
            ProgressState::Probe { .. } if index >= before => self.enter_replicate_state(),
            // The follower's log already reaches the index that the pending snapshot covers, so
            // there is no need to wait for the snapshot.
            ProgressState::Snapshot { through } if self.matched >= through => {
                self.enter_replicate_state()
            }
            _ => self.next = self.next.max(self.matched.next()),
        }
        debug_assert!(
            self.matched.next() <= self.next,
            "invariant: matched entries are not resent"
        );
        debug_assert!(
            self.in_flight.front().is_none_or(|&last| last > self.matched),
            "invariant: acknowledged appends are not in flight"
        );
        debug_assert!(
            self.in_flight.is_empty() || self.state == ProgressState::Replicate,
            "invariant: appends are pipelined only while replicating"
        );
        advanced
    }

    /// Handles the follower's rejection of an append whose previous index was `previous`. The
    /// leader then probes with an append that starts at `next_guess`.
    ///
    /// Returns false, and changes nothing, if the rejection is stale.
    pub(super) fn on_append_rejected(&mut self, previous: LogIndex, next_guess: LogIndex) -> bool {
        // A rejection is stale if it contradicts the match index or does not refer to an
        // outstanding append.
        let stale = match self.state {
            ProgressState::Probe { .. } => previous.next() != self.next || previous <= self.matched,
            ProgressState::Replicate => previous <= self.matched || previous >= self.next,
            ProgressState::Snapshot { .. } => true,
        };
        if !stale {
            // Always move back by at least one entry, so that probing terminates.
            self.enter_probe_state(next_guess.min(previous));
        }
        !stale
    }

    /// Records that the follower responded to a heartbeat or an append. `round` is the heartbeat
    /// sequence number that the response echoes.
    pub(super) fn on_response(&mut self, round: u64, rounds: &HeartbeatRoundHistory, now: u64) {
        self.last_active_tick = self.last_active_tick.max(now);
        if round > self.round
            && let Some(start_tick) = rounds.first_seen_tick_of_round(round)
        {
            // The response proves that the follower recognized this leader at some time after the
            // heartbeat was sent, but not that it still does. Leases and staleness bounds must
            // therefore use the tick at which the heartbeat was sent, not the current tick.
            self.round = round;
            self.round_tick = Some(start_tick);
            self.round_response_tick = now;
        }
    }

    /// Handles a heartbeat response and retries appends that appear to be lost. `last` is the last
    /// index in the follower's log, as reported in the response.
    pub(super) fn on_heartbeat_reply(&mut self, round: u64, last: LogIndex) {
        let is_installing_snapshot = matches!(self.state, ProgressState::Snapshot { .. });
        // Detect a follower that has lost entries. If the follower acknowledged entries before this
        // heartbeat was sent and its log no longer contains them, its disk must have been rolled
        // back. Commits that relied on that acknowledgment cannot be undone, so reset the
        // follower's match index and resend the entries. Resending also lets the follower detect
        // the loss.
        if last < self.matched && round > self.matched_round && !is_installing_snapshot {
            self.matched = LogIndex(0);
            return self.enter_probe_state(last.next());
        }
        let oldest = self.in_flight.front().copied();
        match self.state {
            // The follower is reachable, so allow another probe in case the last one was lost.
            ProgressState::Probe { .. } => self.state = ProgressState::Probe { sent: false },
            // The same append was in flight for an entire heartbeat interval. Assume that it was
            // lost.
            ProgressState::Replicate
                if oldest.is_some() && oldest == self.previous_oldest_in_flight =>
            {
                self.enter_probe_state(last.next().min(self.next));
            }
            ProgressState::Replicate => self.previous_oldest_in_flight = oldest,
            ProgressState::Snapshot { .. } => {}
        }
    }

    /// Pauses replication until a snapshot that covers `through` has been sent.
    pub(super) fn start_snapshot(&mut self, through: LogIndex) {
        self.enter_probe_state(self.matched.next());
        self.state = ProgressState::Snapshot { through };
        self.needs_snapshot = true;
    }

    /// Resumes probing after a snapshot transfer. `through` is the last index that the installed
    /// snapshot covers, or `None` if the snapshot failed or was rejected.
    ///
    /// The snapshot counts toward the match index only once the follower acknowledges a later
    /// append. After a failure, the leader waits for a heartbeat response and then probes whether
    /// the follower has the last entry that the snapshot would have covered. The leader sends
    /// another snapshot only if the follower still lacks that entry.
    pub(super) fn finish_snapshot(&mut self, through: Option<LogIndex>) {
        let ProgressState::Snapshot { through: requested } = self.state else { return };
        self.enter_probe_state(through.unwrap_or(requested).next());
        self.state = ProgressState::Probe { sent: through.is_none() };
    }

    /// Falls back to probing after a connection failure, since in-flight appends may have been
    /// lost.
    pub(super) fn on_unreachable(&mut self) {
        if self.state == ProgressState::Replicate {
            self.enter_probe_state(self.matched.next());
        }
    }

    /// Starts probing from index `next` to find where the follower's log matches the leader's.
    fn enter_probe_state(&mut self, next: LogIndex) {
        self.state = ProgressState::Probe { sent: false };
        self.next = next.max(self.matched.next());
        self.in_flight.clear();
        self.previous_oldest_in_flight = None;
    }

    /// Starts pipelining appends from the entry after the match index.
    fn enter_replicate_state(&mut self) {
        self.enter_probe_state(self.matched.next());
        self.state = ProgressState::Replicate;
    }
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderTransfer {
    pub(super) to: ReplicaId,
    /// True if an operator requested the transfer, and false if it was started automatically. The
    /// flag is sent to the target in `TimeoutNow`.
    pub(super) manual: bool,
    /// The tick at which the transfer is aborted.
    pub(super) deadline: u64,
}

/// The volatile state of a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct LeaderState {
    /// The progress of every other replica in the current membership.
    pub(super) peers: BTreeMap<ReplicaId, FollowerProgress>,
    pub(super) rounds: HeartbeatRoundHistory,
    /// The tick at which the next periodic heartbeat is due.
    pub(super) heartbeat_at: u64,
    pub(super) reads: ReadQueue,
    /// The index of the no-op entry that this leader appended at the start of its term. Once that
    /// entry is committed, the leader's commit index covers everything that previous leaders
    /// committed.
    pub(super) term_start_index: LogIndex,
    /// The total size of the entries after the commit index.
    pub(super) uncommitted_bytes: usize,
    /// Whether any peer may need an append.
    pub(super) appends_pending: bool,
    pub(super) transfer: Option<LeaderTransfer>,
    /// Whether lease reads are disabled for the rest of this term because a leadership transfer was
    /// started. A delayed `TimeoutNow` can trigger an election at any later time, so this stays set
    /// even if the transfer is aborted.
    pub(super) lease_revoked: bool,
}
