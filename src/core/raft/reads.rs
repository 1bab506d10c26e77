//! Read index requests and the heartbeat rounds that confirm them (Ongaro 2014, section 6.4). A
//! round is one numbered broadcast of heartbeats.
//!
//! If a quorum responds to a round that started after a read arrived, no newer leader can have
//! committed anything before the read arrived. One round can therefore confirm all reads that are
//! waiting when it starts. Reads that arrive while that round is in flight are batched for the next
//! one.
//!
//! The leader does not start a round for reads until it has committed an entry in its term, because
//! its commit index may lag until then. The read queue has no bound of its own, because the driver
//! limits the number of requests in flight.
//!
//! The leader records the tick at which each round started, and a follower records the tick at
//! which it first responded to each round. These ticks determine how long the leader's lease lasts,
//! and how up to date a follower is known to be (its freshness).

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use crate::types::LogIndex;

/// A linearizable read that can be served once `index` is applied. A quorum has already confirmed
/// the leader for this read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmedRead {
    /// The caller's identifier for the read.
    pub token: u64,
    /// The index that the state machine must have applied before the read is served.
    pub index: LogIndex,
}

/// The number of reads for which an emptied list in a replica keeps its capacity.
pub(super) const MAX_RETAINED_READS: usize = 64;

/// A leader's pending read index requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadQueue {
    /// The pending reads in arrival order.
    tokens: Vec<u64>,
    in_flight: Option<ReadBatch>,
}

/// The reads that wait for a quorum to respond to the same heartbeat round (one broadcast of
/// heartbeats).
#[derive(Clone, Debug)]
struct ReadBatch {
    round: u64,
    index: LogIndex,
    /// The number of reads. They are the oldest ones in the queue.
    count: usize,
}

impl ReadQueue {
    /// Returns whether there are no pending reads.
    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Returns whether the leader should start a heartbeat round for reads: some reads are waiting,
    /// and no earlier batch of reads is still waiting for confirmation.
    pub(crate) fn needs_heartbeat_round(&self) -> bool {
        self.in_flight.is_none() && !self.tokens.is_empty()
    }

    /// Queues the read identified by `token`, to be confirmed by the next heartbeat round.
    pub(crate) fn push(&mut self, token: u64) {
        self.tokens.push(token);
    }

    /// Assigns all waiting reads to heartbeat round `round`, with `commit` as their read index. The
    /// leader must already have committed an entry in its own term, or `commit` could be outdated.
    ///
    /// Returns false if no reads are waiting, or if an earlier batch of reads is still unconfirmed.
    pub(crate) fn assign_waiting_reads_to_round(&mut self, round: u64, commit: LogIndex) -> bool {
        let should_start = self.needs_heartbeat_round();
        if should_start {
            self.in_flight = Some(ReadBatch { round, index: commit, count: self.tokens.len() });
        }
        should_start
    }

    /// Reports that a quorum has responded to heartbeat round `round`. Moves the reads that this
    /// confirms to `confirmed`, in arrival order.
    pub(crate) fn confirm_reads_through_round(
        &mut self,
        round: u64,
        confirmed: &mut Vec<ConfirmedRead>,
    ) {
        let Some(batch) = self.in_flight.take_if(|batch| batch.round <= round) else { return };
        let tokens = self.tokens.drain(..batch.count);
        confirmed.extend(tokens.map(|token| ConfirmedRead { token, index: batch.index }));
        if self.tokens.is_empty() {
            self.tokens.shrink_to(MAX_RETAINED_READS);
        }
    }

    /// Removes and returns all pending reads in arrival order. Called when leadership is lost.
    pub(crate) fn take_all(&mut self) -> Vec<u64> {
        std::mem::take(self).tokens
    }
}

/// The maximum number of entries in a [`HeartbeatRoundHistory`], which has one entry for each tick
/// in which a heartbeat round started.
///
/// Leases and check-quorum look back at most one election timeout, which normally contains far
/// fewer rounds than this. Reads can start many additional rounds and push older ones out of the
/// history. That is harmless: a round for reads starts only after a quorum has confirmed the
/// previous such round, so the older rounds are no longer needed.
const MAX_ROUND_HISTORY: usize = 64;

/// The times at which this replica first saw each recent heartbeat round (numbered broadcast of
/// heartbeats) of one leader, in ticks.
#[derive(Clone, Debug, Default)]
pub(super) struct HeartbeatRoundHistory {
    latest: u64,
    /// The first heartbeat round of each tick, as `(round, tick)` pairs in increasing order.
    ticks: VecDeque<(u64, u64)>,
}

impl HeartbeatRoundHistory {
    /// Returns the number of the latest recorded heartbeat round, or 0 if there is none.
    pub(super) fn latest_round(&self) -> u64 {
        self.latest
    }

    /// Records that heartbeat round `round` was first observed at `tick`. Ignores a round that is
    /// not newer than the latest one.
    pub(super) fn record_round(&mut self, round: u64, tick: u64) {
        if round <= self.latest {
            return;
        }
        self.latest = round;
        // Store only the first heartbeat round of each tick. Looking up a later round of the same
        // tick finds that entry, and therefore returns the correct tick.
        if self.ticks.back().is_some_and(|&(_, recorded)| recorded == tick) {
            return;
        }
        if self.ticks.len() == MAX_ROUND_HISTORY {
            self.ticks.pop_front();
        }
        debug_assert!(
            self.ticks.back().is_none_or(|&(earlier, _)| earlier < round),
            "invariant: rounds are recorded in increasing order"
        );
        self.ticks.push_back((round, tick));
        debug_assert!(self.ticks.len() <= MAX_ROUND_HISTORY, "invariant: the history is bounded");
    }

    /// Returns the tick at which heartbeat round `round` was first seen, or the tick of the closest
    /// earlier round. Returns `None` if the history does not reach back that far.
    pub(super) fn first_seen_tick_of_round(&self, round: u64) -> Option<u64> {
        let entry = self.ticks.iter().rev().find(|&&(recorded, _)| recorded <= round);
        entry.map(|&(_, tick)| tick)
    }
}

/// A lower bound on how up to date a replica is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freshness {
    /// The tick of the local clock at which the replica is known to have been up to date.
    pub tick: u64,
    /// The log index that the replica must apply to be up to date as of `tick`. Every write that
    /// had been acknowledged by that tick is at or below this index.
    pub commit: LogIndex,
}

#[cfg(test)]
mod round_history_tests {
    use super::*;

    #[test]
    fn heartbeat_round_keeps_the_tick_at_which_it_was_first_seen() {
        let mut rounds = HeartbeatRoundHistory::default();
        for (round, tick) in [(1, 10), (2, 10), (3, 12), (2, 13), (3, 14), (5, 15)] {
            rounds.record_round(round, tick);
        }
        let ticks = [0, 1, 2, 3, 4, 5, 9].map(|round| rounds.first_seen_tick_of_round(round));
        let expected = [None, Some(10), Some(10), Some(12), Some(12), Some(15), Some(15)];
        assert_eq!(ticks, expected);
        assert_eq!(rounds.latest_round(), 5);
    }

    #[test]
    fn heartbeat_rounds_in_the_same_tick_share_one_history_entry() {
        let mut rounds = HeartbeatRoundHistory::default();
        rounds.record_round(1, 10);
        rounds.record_round(2, 10);
        rounds.record_round(2, 50);
        assert_eq!(rounds.first_seen_tick_of_round(2), Some(10));
    }

    #[test]
    fn oldest_heartbeat_rounds_are_evicted_from_history() {
        let mut rounds = HeartbeatRoundHistory::default();
        (1..=MAX_ROUND_HISTORY as u64 + 1).for_each(|round| rounds.record_round(round, round));
        assert_eq!(rounds.first_seen_tick_of_round(1), None);
        assert_eq!(rounds.first_seen_tick_of_round(2), Some(2));
    }
}
