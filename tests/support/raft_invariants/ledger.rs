//! A record of all entries that any replica of a Raft group has committed. The invariants compare
//! each replica against it.

use coterie_core::raft::Raft;
use coterie_core::raft::entry::{Entry, LogPosition};
use coterie_core::types::{LogIndex, Term};

/// An entry that at least one replica considers committed.
#[derive(Clone, Debug)]
pub struct CommittedEntry {
    /// The log entry.
    pub entry: Entry,
    /// The term that the first replica to consider this entry committed was in at that moment. It
    /// may be later than the entry's own term.
    pub in_term: Term,
}

/// All entries that were ever committed in a group.
#[derive(Default)]
pub struct CommittedLog {
    /// The log index just before the first recorded entry: the index at which the group's log was
    /// bootstrapped, or 0.
    base_index: u64,
    entries: Vec<CommittedEntry>,
    /// The length of `entries` before the simulation step that is being checked. The entries after
    /// it were committed by that step.
    len_before_step: usize,
}

impl CommittedLog {
    /// Appends the entries that the Raft replica `core` considers committed and that no replica had
    /// committed before.
    pub fn record_committed_entries(&mut self, core: &Raft) {
        self.len_before_step = self.entries.len();
        if self.entries.is_empty() {
            self.base_index = core.log().start_position().index.0;
        }
        while self.last_index() < core.commit_index() {
            let Some(entry) = core.log().entry(self.last_index().next()) else { return };
            self.entries.push(CommittedEntry { entry: entry.clone(), in_term: core.term() });
        }
    }

    /// Returns the highest index that any replica has committed.
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.base_index + self.entries.len() as u64)
    }

    /// Returns the committed entry at `index`.
    pub fn get(&self, index: LogIndex) -> Option<&CommittedEntry> {
        let offset = usize::try_from(index.0.checked_sub(self.base_index + 1)?).ok()?;
        self.entries.get(offset)
    }

    /// Returns all committed entries, in log order.
    pub fn all_entries(&self) -> &[CommittedEntry] {
        &self.entries
    }

    /// Returns the entries that became committed in the most recently recorded simulation step.
    pub fn newly_committed(&self) -> &[CommittedEntry] {
        &self.entries[self.len_before_step..]
    }
}

impl CommittedEntry {
    /// Returns the entry's term and index.
    pub fn position(&self) -> LogPosition {
        self.entry.position()
    }
}
