//! What a replica does if a disk in its group was rolled back to an earlier state.
//!
//! Raft assumes that durable state is never lost. A rolled-back voter has forgotten votes and
//! entries, so it can help to elect a leader that lacks committed entries. This module limits the
//! consequences:
//!
//! * A replica that is known to be rolled back is *frozen*. It keeps its log, so that a forced
//!   recovery can use it, but takes no part in the group.
//! * A replica whose committed entries contradict the leader's log freezes itself. It may have the
//!   only copy of those entries, so it must accept neither the leader's entries nor a snapshot.
//! * A replica reports a rollback if the leader relies on an acknowledgment that the replica has
//!   forgotten.

use crate::raft::entry::{Entry, LogPosition};
use crate::raft::message::Append;
use crate::raft::ready::RollbackEvidence;
use crate::raft::replica::Raft;

impl Raft {
    /// Permanently stops this replica from voting, campaigning and accepting entries.
    pub fn freeze(&mut self) {
        self.become_follower();
        self.is_frozen = true;
        self.leader = None;
        self.freshness = None;
        self.quiet = false;
    }

    /// Returns whether this replica takes no part in its group. See [`Raft::freeze`].
    pub fn is_frozen(&self) -> bool {
        self.is_frozen
    }

    /// Returns the evidence of a rollback that was found since the last call, if any.
    pub fn take_rollback_evidence(&mut self) -> Option<RollbackEvidence> {
        self.rollback_evidence.take()
    }

    /// Returns whether an append shows that its sender lacks an entry that this replica has
    /// committed. That is impossible unless durable state was lost (Ongaro 2014, section 3.6.3).
    pub(super) fn contradicts_committed_entries(&self, append: &Append) -> bool {
        let commit = self.log.commit_index();
        let Some(commit_term) = self.log.term_at(commit) else { return false };
        let contradicts = |LogPosition { index, term }: LogPosition| match self.log.term_at(index) {
            // Terms never decrease along a log, which also bounds those of compacted entries.
            _ if index > commit => term < commit_term,
            Some(local) => term != local,
            None => term > self.log.start_position().term,
        };
        // If a rolled-back replica voted twice, two leaders have created entries in the same term.
        let differs = |entry: &Entry| {
            entry.index <= commit && self.log.entry(entry.index).is_some_and(|local| local != entry)
        };
        contradicts(append.previous)
            || append.entries.iter().any(|entry| contradicts(entry.position()) || differs(entry))
    }
}
