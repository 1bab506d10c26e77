//! The records of many groups that become durable by one sync.
//!
//! Somebody waits for entries, votes and chunks of snapshots, but nobody for the outcome of applied
//! entries. So an outcome alone begins no sync, behind which the next entries would queue: it goes
//! with them, or once a tick has passed. A crash before that loses nothing, as the entries are
//! durable and are applied again.
//!
//! Invariant: the outcomes of a batch stand before its other records. They may, since an entry is
//! applied only once an earlier batch has made it durable. They must, since the others may give up
//! the group's rows, or begin its log behind what was applied.

use std::collections::BTreeMap;

use crate::protocol::group::stored::Pass;
use crate::protocol::message::SnapshotChunk;
use crate::storage::wal::LogRecord;
use crate::types::{GroupId, LogIndex, NodeId, ReplicaId, Revision, Row};

/// Outcomes of so many bytes wait no longer: groups keep their rows in memory meanwhile.
const OUTCOME_BYTES_ENOUGH: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// In the order in which they must be replayed.
    pub(crate) records: Vec<LogRecord>,
    /// Groups whose hard state or entries are among them: they wait for it.
    pub(crate) writers: Vec<(GroupId, ReplicaId)>,
    /// Changes by applied entries, by group and in the order of its log: durable and published
    /// once the batch is.
    pub(crate) outcomes: BTreeMap<(GroupId, LogIndex), Outcome>,
    pub(super) outcome_bytes: usize,
    /// Chunks of snapshots whose rows are among them, without these, and the nodes that sent them.
    pub(crate) chunks: Vec<(NodeId, SnapshotChunk)>,
}

/// The rows that a group's entries have changed, and how far it was applied then.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) group: GroupId,
    pub(crate) applied: LogIndex,
    /// The revision of that entry: no row of the outcome is newer.
    pub(crate) revision: Revision,
    pub(crate) changes: Pass,
    /// Bytes of the changes, those of a row that changed twice counted twice.
    pub(crate) bytes: usize,
    /// The row that says how far the group was applied.
    pub(crate) applied_row: Row,
}

impl Batch {
    /// Adds the outcome of a group's next entries. It shares a record with the one before, and the
    /// row that says how far the group was applied, unless the record grew too large.
    pub(crate) fn add_outcome(&mut self, outcome: Outcome, record_bytes_max: usize) {
        self.outcome_bytes += outcome.bytes;
        let of_group = (outcome.group, LogIndex(0))..=(outcome.group, LogIndex(u64::MAX));
        let last = self.outcomes.range_mut(of_group).next_back().map(|(_, last)| last);
        let fits = |last: &&mut Outcome| last.bytes + outcome.bytes <= record_bytes_max / 2;
        match last.filter(fits) {
            Some(last) => {
                let mut changes = std::mem::take(&mut last.changes);
                changes.append(outcome.changes);
                let bytes = last.bytes + outcome.bytes;
                *last = Outcome { changes, bytes, ..outcome };
            }
            None => {
                self.outcomes.insert((outcome.group, outcome.applied), outcome);
            }
        }
    }

    /// Whether somebody waits for the batch. A chunk of a snapshot may have no rows, and its sender
    /// waits all the same. What the system group has decided is shown once it is durable.
    pub(crate) fn is_awaited(&self) -> bool {
        // It has the highest number of all groups.
        let last = self.outcomes.last_key_value().map(|((group, _), _)| *group);
        !self.records.is_empty()
            || !self.chunks.is_empty()
            || last == Some(GroupId::SYSTEM)
            || self.outcome_bytes >= OUTCOME_BYTES_ENOUGH
    }

    /// Whether rows of a group are among it, whichever replica or snapshot they came from.
    pub(crate) fn has_rows_of(&self, group: GroupId) -> bool {
        let is_of = |record: &LogRecord| match record {
            LogRecord::Rows(rows) => rows.iter().any(|(place, _)| *place == group.partition()),
            _ => false,
        };
        self.outcomes.keys().any(|(of, _)| *of == group) || self.records.iter().any(is_of)
    }

    /// Makes the outcomes records, before all others. Nothing may be added after that.
    pub(crate) fn close(&mut self) {
        let outcomes = self.outcomes.values_mut().map(Outcome::take_record);
        drop(self.records.splice(..0, outcomes));
    }
}

impl Outcome {
    fn take_record(&mut self) -> LogRecord {
        let partition = self.group.partition();
        let rows = std::mem::take(&mut self.changes).finish(self.applied_row.clone());
        LogRecord::Rows(rows.into_iter().map(|row| (partition, row)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::group::stored::AppliedState;
    use crate::storage::wal::GroupRecord;
    use crate::types::{Key, KeyspaceId, Record};

    fn outcome(group: GroupId, applied: u64, key: &str) -> Outcome {
        let revision = Revision(applied);
        let applied_row = AppliedState { revision, ..AppliedState::default() }.to_row();
        let record = Record::new(revision.into(), None);
        let mut changes = Pass::default();
        changes.add([Row { keyspace: KeyspaceId(4), key: Key::from(key), record }]);
        let applied = LogIndex(applied);
        let bytes = 10;
        Outcome { group, applied, revision, changes, bytes, applied_row }
    }

    /// The revisions of the rows of each record; none for a record of another kind.
    fn revisions(batch: &Batch) -> Vec<Vec<u64>> {
        let of = |record: &LogRecord| match record {
            LogRecord::Rows(rows) => {
                rows.iter().map(|(_, row)| row.record.version.timestamp.0).collect()
            }
            _ => Vec::new(),
        };
        batch.records.iter().map(of).collect()
    }

    #[test]
    fn a_chunk_without_rows_is_waited_for() {
        let ids = (GroupId(1), ReplicaId(1), ReplicaId(2));
        let chunk = SnapshotChunk::new(ids, (7, 1, LogIndex(0)), Vec::new(), None);
        let mut batch = Batch::default();
        assert!(!batch.is_awaited());
        batch.chunks.push((NodeId(1), chunk));
        assert!(batch.is_awaited());
    }

    #[test]
    fn outcomes_are_waited_for_only_if_the_system_group_is_among_them_or_they_are_large() {
        let mut batch = Batch::default();
        batch.add_outcome(outcome(GroupId(1), 1, "a"), 1000);
        assert!(!batch.is_awaited());
        batch.add_outcome(outcome(GroupId::SYSTEM, 1, "a"), 1000);
        assert!(batch.is_awaited());
        let mut batch = Batch::default();
        let large = Outcome { bytes: OUTCOME_BYTES_ENOUGH, ..outcome(GroupId(1), 1, "a") };
        batch.add_outcome(large, 1000);
        assert!(batch.is_awaited());
    }

    #[test]
    fn rows_of_a_group_are_found_in_its_outcomes_and_in_snapshots() {
        let one = GroupId(1);
        let two = GroupId(2);
        let mut batch = Batch::default();
        batch.records.push(LogRecord::Group(GroupRecord::removed(one, ReplicaId(1))));
        assert!(!batch.has_rows_of(one));
        batch.add_outcome(outcome(one, 1, "a"), 1000);
        assert!(batch.has_rows_of(one) && !batch.has_rows_of(two));
        let row = AppliedState::default().to_row();
        batch.records.push(LogRecord::Rows(vec![(two.partition(), row)]));
        assert!(batch.has_rows_of(one) && batch.has_rows_of(two));
    }

    #[test]
    fn a_group_has_one_record_before_all_others_unless_it_would_be_too_large() {
        let one = GroupId(1);
        let two = GroupId(2);
        let removed = GroupRecord::removed(one, ReplicaId(1));
        // Half of the most is for what a record has besides keys and values.
        for (record_bytes_max, expected) in [
            (60, vec![vec![5, 1, 5], vec![3, 3], vec![]]),
            (59, vec![vec![2, 1, 2], vec![5, 5], vec![3, 3], vec![]]),
        ] {
            let mut batch = Batch::default();
            batch.add_outcome(outcome(one, 1, "b"), record_bytes_max);
            batch.records.push(LogRecord::Group(removed.clone()));
            batch.add_outcome(outcome(two, 3, "a"), record_bytes_max);
            batch.add_outcome(outcome(one, 2, "a"), record_bytes_max);
            batch.add_outcome(outcome(one, 5, "a"), record_bytes_max);
            batch.close();
            assert_eq!(revisions(&batch), expected, "{record_bytes_max}");
        }
    }
}
