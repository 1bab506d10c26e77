//! Raft log entries and the persistent state of a replica. Section numbers in this file refer to
//! Ongaro's dissertation (2014).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::raft::membership::Membership;
use crate::types::{LogIndex, ReplicaId, Term};

/// An entry in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that appended this entry.
    pub term: Term,
    /// The entry's index in the log.
    pub index: LogIndex,
    /// The content of the entry.
    pub payload: Payload,
}

impl Entry {
    /// Returns the entry's index and term.
    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }

    /// Returns the size that counts toward byte limits: the payload plus a fixed overhead.
    pub fn size_bytes(&self) -> usize {
        const ENTRY_OVERHEAD_BYTES: usize = 32;
        let payload = match &self.payload {
            Payload::Empty => 0,
            Payload::Command(command) => command.len(),
            Payload::Membership(membership) => 24 * membership.nodes.len(),
        };
        ENTRY_OVERHEAD_BYTES + payload
    }
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A no-op entry. A new leader appends one in order to commit entries from earlier terms
    /// (Ongaro 2014, section 6.4).
    Empty,
    /// A state machine command, opaque to Raft.
    Command(Bytes),
    /// A new membership. It takes effect when appended, not when committed (section 4.1).
    Membership(Membership),
}

/// The index and term that identify a log entry.
///
/// Two logs that contain the same position are identical up to it (Log Matching Property, section
/// 3.5).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
}

/// Consecutive log entries, with the position that they follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSlice {
    /// The position of the entry before the first one.
    pub previous: LogPosition,
    /// The entries, in log order.
    pub entries: Vec<Entry>,
}

impl LogSlice {
    /// Returns the position of the last entry, or `previous` if there is none.
    pub fn last_position(&self) -> LogPosition {
        self.entries.last().map_or(self.previous, Entry::position)
    }

    /// Removes the entries before the index `first`.
    pub fn discard_before(&mut self, first: LogIndex) {
        let count = self.entries.partition_point(|entry| entry.index < first);
        if let Some(last) = self.entries.drain(..count).next_back() {
            self.previous = last.position();
        }
    }
}

/// The state that a replica must persist before responding to messages (section 3.8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The latest term that the replica has seen.
    pub term: Term,
    /// The candidate that the replica voted for in `term`.
    pub voted_for: Option<ReplicaId>,
    /// A lower bound on the commit index. It is persisted only when something else has to be
    /// written, so it may lag behind the actual commit index.
    pub commit: LogIndex,
}

/// The start of a compacted log. Entries up to and including `position` have been removed from the
/// log, and only their effects remain, in the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogStart {
    /// The last compacted entry, or index 0 if the log was never compacted.
    pub position: LogPosition,
    /// The membership in effect at `position`.
    pub membership: Membership,
    /// The index of the entry that set `membership`, or 0 for the group's initial membership.
    pub membership_index: LogIndex,
}

/// The persistent state that a replica is started from. For a new group, everything except `start`
/// is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredState {
    /// The most recently persisted hard state.
    pub hard_state: HardState,
    /// The position and membership up to which the log has been compacted.
    pub start: LogStart,
    /// The consecutive entries after `start`.
    pub entries: Vec<Entry>,
    /// The index of the last entry applied to the state machine. Not less than the index of
    /// `start`.
    pub applied: LogIndex,
}
