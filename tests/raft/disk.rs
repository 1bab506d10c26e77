//! A simulated disk: the state of a replica that survives a crash.

use std::collections::BTreeMap;

use coterie_core::raft::entry::{Entry, HardState, LogPosition, LogStart, RestoredState};
use coterie_core::raft::{Raft, RaftWrite};
use coterie_core::types::{LogIndex, ReplicaId, Term};

/// One replica's disk.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) start: LogStart,
    pub(crate) entries: Vec<Entry>,
    /// The applied index that the state machine has persisted.
    pub(crate) applied: LogIndex,
    /// Every vote that was ever persisted, including those since overwritten.
    pub(crate) votes: BTreeMap<Term, ReplicaId>,
}

impl Disk {
    /// Creates the disk of a new replica.
    pub(crate) fn new(start: LogStart) -> Disk {
        let applied = start.position.index;
        let (hard_state, entries, votes) = Default::default();
        Disk { hard_state, start, entries, applied, votes }
    }

    /// Returns the persisted state from which the replica starts.
    pub(crate) fn restored_state(&self) -> RestoredState {
        RestoredState {
            hard_state: self.hard_state,
            start: self.start.clone(),
            entries: self.entries.clone(),
            applied: self.applied,
        }
    }

    /// Persists a write's hard state and its first `entry_count` entries.
    pub(crate) fn write(&mut self, write: &RaftWrite, entry_count: usize) {
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
            if let Some(candidate) = hard_state.voted_for {
                self.votes.insert(hard_state.term, candidate);
            }
        }
        let entries = &write.entries[..entry_count];
        if let Some(first) = entries.first() {
            let before = first.index.0 - self.start.position.index.0 - 1;
            let before = usize::try_from(before).expect("the offset fits in usize");
            assert!(before <= self.entries.len(), "a write leaves a gap before {}", first.index);
            self.entries.truncate(before);
            self.entries.extend_from_slice(entries);
        }
    }

    /// Discards the entries that the core has compacted.
    pub(crate) fn compact_to_match(&mut self, core: &Raft) {
        let log = core.log();
        self.start =
            log.log_start_at(log.start_position().index).expect("the log start is always known");
        self.entries.retain(|entry| entry.index > self.start.position.index);
    }

    /// Installs a snapshot. If the log contains the snapshot's last entry, the entries after it are
    /// kept, because they may have been acknowledged. Otherwise the whole log is discarded.
    pub(crate) fn install_snapshot(&mut self, start: LogStart) {
        let matches = self.term_at(start.position.index) == Some(start.position.term);
        self.entries.retain(|entry| matches && entry.index > start.position.index);
        self.applied = start.position.index;
        self.start = start;
    }

    pub(crate) fn last_position(&self) -> LogPosition {
        self.entries.last().map_or(self.start.position, Entry::position)
    }

    /// Returns the term at `index`, if it is still in the log.
    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        let start = self.start.position;
        if index == start.index {
            return Some(start.term);
        }
        let offset = index.0.checked_sub(start.index.0 + 1)?;
        self.entries.get(usize::try_from(offset).ok()?).map(|entry| entry.term)
    }

    /// Returns whether the entry is in the log or has been compacted into the state machine.
    pub(crate) fn contains(&self, position: LogPosition) -> bool {
        position.index <= self.start.position.index
            || self.term_at(position.index) == Some(position.term)
    }
}
