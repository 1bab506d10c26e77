//! The log of one replica of one group, as the write-ahead log holds it.

use std::ops::RangeBounds;

use crate::protocol::raft::entry::{Entry, HardState, LogStart};
use crate::storage::group_log::StoredLog;
use crate::storage::wal::{GroupChange, GroupRecord};
use crate::types::{GroupId, LogIndex, Lsn, ReplicaId};

/// Why a record cannot follow those before it. The mirror is then as it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupLogError {
    #[error("the log does not hold the beginning of replica {replica} of group {group}")]
    NoBeginning { group: GroupId, replica: ReplicaId },
    #[error("the log does not hold all entries of replica {replica} of group {group}")]
    Incomplete { group: GroupId, replica: ReplicaId },
    #[error("group {group} has replica {held} here; a record of replica {got} cannot follow")]
    OtherReplica { group: GroupId, held: ReplicaId, got: ReplicaId },
    #[error("group {group} has entries up to {last}; one at {got} cannot follow")]
    Gap { group: GroupId, last: LogIndex, got: LogIndex },
    #[error("the log of group {group} begins behind {start}; {got} lies before that")]
    Compacted { group: GroupId, start: LogIndex, got: LogIndex },
    #[error("a record of replica {replica} of group {group} contradicts those before it")]
    Contradiction { group: GroupId, replica: ReplicaId },
}

#[derive(Debug)]
pub(super) struct Held {
    group: GroupId,
    /// The records from here on give the log back whole.
    pub(super) since: Lsn,
    pub(super) log: StoredLog,
    pub(super) bytes: usize,
}

impl Held {
    /// A log that stands so, without the entries that are to follow.
    pub(super) fn new(
        (group, replica): (GroupId, ReplicaId),
        since: Lsn,
        hard_state: HardState,
        start: &LogStart,
    ) -> Held {
        let log = StoredLog { replica, hard_state, start: start.clone(), entries: Vec::new() };
        Held { group, since, log, bytes: 0 }
    }

    /// Takes over a change of what the log is.
    pub(super) fn on_change(&mut self, change: &GroupChange) -> Result<(), GroupLogError> {
        match change {
            GroupChange::Entries(entries) => self.replace(entries)?,
            GroupChange::HardState(hard_state) => self.log.hard_state = *hard_state,
            GroupChange::Start(start) => self.begin_at(start)?,
            GroupChange::Removed | GroupChange::Standing { .. } | GroupChange::Carried(_) => {}
        }
        Ok(())
    }

    /// Takes the next entries of a log that is told anew.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), GroupLogError> {
        self.check_follows(self.log.last().index, entries)?;
        self.push(entries);
        Ok(())
    }

    /// Appends the records that tell the log anew.
    pub(super) fn carry_over(&self, record_bytes_max: usize, out: &mut Vec<GroupRecord>) {
        let StoredLog { replica, hard_state, start, entries } = &self.log;
        let record = |change| GroupRecord { group: self.group, replica: *replica, change };
        let hard_state = *hard_state;
        let start = start.clone();
        let last = self.log.last().index;
        out.push(record(GroupChange::Standing { hard_state, start, last }));
        let parts = GroupRecord::cut(entries.iter().cloned(), record_bytes_max).into_iter();
        out.extend(parts.map(|entries| record(GroupChange::Carried(entries))));
    }

    fn replace(&mut self, entries: &[Entry]) -> Result<(), GroupLogError> {
        let Some(first) = entries.first().map(|entry| entry.index) else { return Ok(()) };
        let start = self.log.start.position.index;
        if first <= start {
            return Err(GroupLogError::Compacted { group: self.group, start, got: first });
        }
        self.check_follows(self.log.last().index.min(LogIndex(first.0 - 1)), entries)?;
        let kept = self.log.entries.partition_point(|entry| entry.index < first);
        self.drop_entries(kept..);
        self.push(entries);
        Ok(())
    }

    fn begin_at(&mut self, start: &LogStart) -> Result<(), GroupLogError> {
        let old = self.log.start.position;
        let new = start.position;
        if new.index < old.index {
            let group = self.group;
            let start = old.index;
            return Err(GroupLogError::Compacted { group, start, got: new.index });
        }
        if new.index == old.index && new.term != old.term {
            return Err(self.contradiction());
        }
        let holds = self.log.position_at(new.index) == Some(new);
        let gone = self.log.entries.partition_point(|entry| !holds || entry.index <= new.index);
        self.drop_entries(..gone);
        self.log.start = start.clone();
        Ok(())
    }

    fn check_follows(&self, mut last: LogIndex, entries: &[Entry]) -> Result<(), GroupLogError> {
        for entry in entries {
            if entry.index != last.next() {
                return Err(GroupLogError::Gap { group: self.group, last, got: entry.index });
            }
            last = entry.index;
        }
        Ok(())
    }

    pub(super) fn contradiction(&self) -> GroupLogError {
        GroupLogError::Contradiction { group: self.group, replica: self.log.replica }
    }

    fn push(&mut self, entries: &[Entry]) {
        self.bytes += entries.iter().map(Entry::cost_bytes).sum::<usize>();
        self.log.entries.extend_from_slice(entries);
    }

    fn drop_entries(&mut self, which: impl RangeBounds<usize>) {
        let dropped = self.log.entries.drain(which);
        self.bytes -= dropped.map(|entry| entry.cost_bytes()).sum::<usize>();
    }
}
