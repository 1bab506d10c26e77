//! Forced recovery of a group that has permanently lost a majority of its voters.
//!
//! Such a group has no quorum, so the decision to recover must come from outside the group. One
//! surviving replica then starts a new *generation* of the group on its own, keeping its entire
//! log. That replica should be the survivor with the most up-to-date log, by term and then by
//! index. Its log contains every entry that any survivor knows to be committed, by the same
//! argument as for the election restriction (Ongaro 2014, section 3.6.3).
//!
//! The lost replicas may still return, with entries that the survivor never had, and may even elect
//! a leader among themselves. Three measures keep the generations apart:
//!
//! * The survivor takes a new replica ID, and so does every replica that is later added to a
//!   partition's group. Old replicas do not know these IDs, so they never address the new
//!   generation.
//! * The new log starts far above all indexes of the previous generation. As a result, entries of
//!   the two generations are never adjacent, every other replica starts from a snapshot, and watch
//!   clients are notified of the gap.
//! * The new term is higher than elections in the previous generation could have reached, so an old
//!   leader steps down when it sees that term.

use crate::raft::entry::LogPosition;
use crate::raft::replica::Raft;
use crate::types::{LogIndex, Term};

/// How many log indexes a forced recovery skips, to separate the recovered log from anything that
/// the lost replicas may still write.
///
/// At 100,000 entries per second, the lost replicas would need months to close this gap. The gap is
/// a power of ten so that operators can recognize the indexes of a recovered log.
const GENERATION_INDEX_GAP: u64 = 1_000_000_000_000;

/// How many terms a forced recovery skips, so that the lost replicas cannot reach the recovered
/// group's term. At one election per second, they would need 11 days to close this gap.
///
/// A replica rejects a term that is more than `MAX_TERM_JUMP` above its own. With this gap, a new
/// replica at term 0 can still join a group that has been recovered about 4,000 times.
const GENERATION_TERM_GAP: u64 = 1_000_000;

impl LogPosition {
    /// Returns the position at which the log starts after a forced recovery, given that the
    /// surviving replica's log ends at this position.
    pub(crate) fn after_forced_recovery(self) -> LogPosition {
        let LogPosition { index, term } = self;
        LogPosition {
            index: LogIndex(index.0.saturating_add(GENERATION_INDEX_GAP)),
            term: Term(term.0.saturating_add(GENERATION_TERM_GAP)),
        }
    }
}

impl Raft {
    /// Marks the entire log as committed, even though a quorum may not have it.
    ///
    /// A forced recovery calls this on the surviving replica, just before replacing it with the
    /// first replica of the recovered group.
    pub fn force_commit_entire_log(&mut self) {
        self.become_follower();
        self.commit_to(self.log.last_index());
    }
}
