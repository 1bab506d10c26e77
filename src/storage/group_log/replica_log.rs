//! The Raft log of one replica, as reconstructed from the WAL.

use std::ops::RangeBounds;

use coterie_core::raft::entry::{Entry, HardState, LogSlice, LogStart};
use coterie_core::types::{GroupId, LogIndex, Lsn, ReplicaId};

use crate::group_log::StoredLog;
use crate::wal::{GroupChange, GroupRecord};

/// An error that means a WAL record is inconsistent with the previous records of its Raft group.
/// The record is not applied to the in-memory Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupLogError {
    #[error(
        "cannot rebuild the Raft log of replica {replica} of group {group}: the WAL is missing the \
         record that starts this log"
    )]
    MissingBase { group: GroupId, replica: ReplicaId },
    #[error("the WAL is missing Raft entries for replica {replica} of group {group}")]
    Incomplete { group: GroupId, replica: ReplicaId },
    #[error(
        "a WAL record does not belong to this node's replica of group {group}: it is for replica \
         {got}, but the local replica is {expected}"
    )]
    WrongReplica { group: GroupId, expected: ReplicaId, got: ReplicaId },
    #[error("gap in the Raft log of group {group}: entry {got} follows entry {last}")]
    Gap { group: GroupId, last: LogIndex, got: LogIndex },
    #[error(
        "a WAL record refers to entry {got} of the Raft log of group {group}, but that log is \
         already compacted through index {start}"
    )]
    Compacted { group: GroupId, start: LogIndex, got: LogIndex },
    #[error(
        "the Raft log of replica {replica} of group {group} is inconsistent: a WAL record \
         contradicts earlier records"
    )]
    Contradiction { group: GroupId, replica: ReplicaId },
}

/// A replica's Raft log, with the LSN of the oldest WAL record that is needed to recover it.
#[derive(Debug)]
pub(super) struct ReplicaLog {
    group: GroupId,
    /// The LSN of the base record, which starts the latest complete copy of this log in the WAL.
    /// The log can be reconstructed from that record and the later ones.
    pub(super) base_lsn: Lsn,
    pub(super) log: StoredLog,
    /// The total size of the log's entries.
    pub(super) bytes: usize,
}

impl ReplicaLog {
    /// Creates a Raft log with the hard state and start position from a base record. The log has no
    /// entries yet; they follow in later WAL records.
    pub(super) fn new(
        group: GroupId,
        replica: ReplicaId,
        base_lsn: Lsn,
        hard_state: HardState,
        start: &LogStart,
    ) -> ReplicaLog {
        let log = StoredLog { replica, hard_state, start: start.clone(), entries: Vec::new() };
        ReplicaLog { group, base_lsn, log, bytes: 0 }
    }

    /// Applies an incremental change to the log. Returns the committed entries that it compacts.
    pub(super) fn apply_change(
        &mut self,
        change: &GroupChange,
    ) -> Result<Option<LogSlice>, GroupLogError> {
        match change {
            GroupChange::Entries(entries) => self.truncate_and_append(entries)?,
            GroupChange::HardState(hard_state) => self.log.hard_state = *hard_state,
            GroupChange::Start(start) => return self.advance_log_start(start),
            GroupChange::Removed | GroupChange::Base { .. } | GroupChange::BaseEntries(_) => {}
        }
        Ok(None)
    }

    /// Appends `entries`, which must directly follow this log's last entry. Used while a new copy
    /// of a Raft log is being assembled from its WAL records.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), GroupLogError> {
        self.check_contiguous(self.log.last_position().index, entries)?;
        self.push_entries(entries);
        Ok(())
    }

    /// Appends to `out` the WAL records that make up a complete copy of this log: a
    /// `GroupChange::Base` record, followed by records with the entries.
    pub(super) fn append_rewrite_records(
        &self,
        max_record_bytes: usize,
        out: &mut Vec<GroupRecord>,
    ) {
        let StoredLog { replica, hard_state, start, entries } = &self.log;
        let record = |change| GroupRecord { group: self.group, replica: *replica, change };
        let hard_state = *hard_state;
        let start = start.clone();
        let last = self.log.last_position().index;
        out.push(record(GroupChange::Base { hard_state, start, last }));
        let batches =
            GroupRecord::split_entries(self.group, *replica, entries.clone(), max_record_bytes);
        out.extend(batches.map(|entries| record(GroupChange::BaseEntries(entries))));
    }

    /// Truncates the log at the index of the first new entry and appends `entries`.
    fn truncate_and_append(&mut self, entries: &[Entry]) -> Result<(), GroupLogError> {
        let Some(first) = entries.first().map(|entry| entry.index) else { return Ok(()) };
        let start = self.log.start.position.index;
        if first <= start {
            return Err(GroupLogError::Compacted { group: self.group, start, got: first });
        }
        // Validate before truncating, so that an error leaves the log unchanged.
        self.check_contiguous(self.log.last_position().index.min(LogIndex(first.0 - 1)), entries)?;
        let retained_count = self.log.entries.partition_point(|entry| entry.index < first);
        self.drop_entries(retained_count..);
        self.push_entries(entries);
        Ok(())
    }

    /// Moves the start of the log forward, after a compaction or a snapshot installation. Returns
    /// the removed entries if they are known to be committed.
    fn advance_log_start(&mut self, start: &LogStart) -> Result<Option<LogSlice>, GroupLogError> {
        let old = self.log.start.position;
        let new = start.position;
        if new.index < old.index {
            let group = self.group;
            let start = old.index;
            return Err(GroupLogError::Compacted { group, start, got: new.index });
        }
        if new.index == old.index && new.term != old.term {
            return Err(self.contradiction_error());
        }
        // If the log contains the new start position, keep the entries after it. Otherwise the
        // snapshot supersedes the entire log.
        let contains_start = self.log.position_at(new.index) == Some(new);
        let discarded =
            self.log.entries.partition_point(|entry| !contains_start || entry.index <= new.index);
        let entries = self.drop_entries(..discarded);
        self.log.start = start.clone();
        Ok((contains_start && discarded > 0).then_some(LogSlice { previous: old, entries }))
    }

    fn check_contiguous(&self, mut last: LogIndex, entries: &[Entry]) -> Result<(), GroupLogError> {
        for entry in entries {
            if entry.index != last.next() {
                return Err(GroupLogError::Gap { group: self.group, last, got: entry.index });
            }
            last = entry.index;
        }
        Ok(())
    }

    /// Returns the error for a WAL record that conflicts with the earlier records of this log.
    pub(super) fn contradiction_error(&self) -> GroupLogError {
        GroupLogError::Contradiction { group: self.group, replica: self.log.replica }
    }

    fn push_entries(&mut self, entries: &[Entry]) {
        self.bytes += entries.iter().map(Entry::size_bytes).sum::<usize>();
        self.log.entries.extend_from_slice(entries);
    }

    fn drop_entries(&mut self, range: impl RangeBounds<usize>) -> Vec<Entry> {
        let dropped: Vec<Entry> = self.log.entries.drain(range).collect();
        self.bytes -= dropped.iter().map(Entry::size_bytes).sum::<usize>();
        dropped
    }
}
