//! A WAL batch: records from many Raft groups that are made durable by a single sync.
//!
//! Raft cannot make progress until log entries, votes and snapshot chunks are durable. It does not
//! wait for the row changes that result from applied entries. These changes therefore do not
//! trigger a sync right away, because that sync would delay the next log entries. They are written
//! together with the next log entries, or after two ticks at the latest. A crash before then loses
//! nothing, because the applied entries are durable and are applied again at startup.
//!
//! Invariant: the row changes of applied entries precede all other records in a batch. This order
//! is safe, because an entry is applied only after an earlier batch has made it durable. The order
//! is necessary, because the other records may drop the group's rows or truncate its log up to the
//! applied index.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::message::SnapshotChunk;
use coterie_core::shard::apply_batch::ApplyBatch;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId, Revision, Row};
use coterie_storage::wal::WalRecord;

/// Size of the applied row changes at which a batch is written immediately. The limit bounds
/// memory, because groups hold the changed rows in memory until the batch is written.
const CHANGES_FLUSH_BYTES: usize = 1 << 20;

/// The WAL records that one Raft driver task submits together.
#[derive(Debug, Default)]
pub(crate) struct WalBatch {
    /// The records that have been added, in replay order. Empty once the batch is finalized.
    pub(crate) records: Vec<WalRecord>,
    /// All records of a finalized batch. The committer shares them, and the driver keeps them in
    /// case it has to retry the batch.
    finalized: Option<Arc<Vec<WalRecord>>>,
    /// The Raft replicas that have hard state or log entries in this batch. Each is notified once
    /// the batch is durable, so that it can continue.
    pub(crate) writers: Vec<(GroupId, ReplicaId)>,
    /// Row changes from applied entries, by group and in log order. They become visible in the
    /// store once the batch is durable.
    pub(crate) applied_changes: BTreeMap<(GroupId, LogIndex), AppliedChanges>,
    pub(crate) applied_bytes: usize,
    /// The snapshot chunks in this batch, each with its sender. The chunks no longer contain their
    /// rows, which have been moved into `records`.
    pub(crate) chunks: Vec<(NodeId, SnapshotChunk)>,
    /// The size of the rows of those chunks.
    pub(crate) chunk_bytes: usize,
}

/// The rows changed by a sequence of consecutive applied Raft entries, and the applied index after
/// the last of them.
#[derive(Debug)]
pub(crate) struct AppliedChanges {
    pub(crate) group: GroupId,
    pub(crate) applied: LogIndex,
    /// The revision (the version that a strong keyspace assigns to a write) of the last applied
    /// entry. No changed row has a higher revision.
    pub(crate) revision: Revision,
    pub(crate) changes: ApplyBatch,
    /// Size of the changes in bytes. A row that changed twice is counted twice.
    pub(crate) bytes: usize,
    /// The metadata row that records the group's last applied log position and its Raft membership
    /// at that position.
    pub(crate) applied_row: Row,
}

impl WalBatch {
    /// Adds the changes from a group's next applied entries.
    ///
    /// The new changes are merged with the group's previous changes in this batch, so that both
    /// share one WAL record and one `applied_row`. They are not merged if the record would become
    /// too large.
    pub(crate) fn add_applied_changes(
        &mut self,
        incoming: AppliedChanges,
        max_record_bytes: usize,
    ) {
        self.applied_bytes += incoming.bytes;
        let group_range = (incoming.group, LogIndex(0))..=(incoming.group, LogIndex(u64::MAX));
        let last = self.applied_changes.range_mut(group_range).next_back().map(|(_, last)| last);
        let fits = |last: &&mut AppliedChanges| last.bytes + incoming.bytes <= max_record_bytes / 2;
        match last.filter(fits) {
            Some(last) => {
                let mut changes = std::mem::take(&mut last.changes);
                changes.append(incoming.changes);
                let bytes = last.bytes + incoming.bytes;
                *last = AppliedChanges { changes, bytes, ..incoming };
            }
            None => {
                self.applied_changes.insert((incoming.group, incoming.applied), incoming);
            }
        }
    }

    /// Returns whether anything is waiting for this batch, so that it should be written without
    /// delay.
    ///
    /// That is the case if the batch contains Raft records, a snapshot chunk, changes to the system
    /// state, or a large amount of applied changes. The sender of a snapshot chunk waits for an
    /// acknowledgment even if the chunk has no rows. Changes to the system state are published only
    /// once they are durable.
    pub(crate) fn has_waiters(&self) -> bool {
        // The system group has the highest ID, so it sorts last.
        let last = self.applied_changes.last_key_value().map(|((group, _), _)| *group);
        !self.records.is_empty()
            || !self.chunks.is_empty()
            || last == Some(GroupId::SYSTEM)
            || self.applied_bytes >= CHANGES_FLUSH_BYTES
    }

    /// Returns whether the batch writes or deletes rows of `group`, for applied entries, a
    /// snapshot or the removal of a replica.
    pub(crate) fn has_rows_of(&self, group: GroupId) -> bool {
        let belongs_to_group = |record: &WalRecord| match record {
            WalRecord::Rows(rows) => rows.iter().any(|(partition, row)| {
                GroupId::from_location((row.keyspace, *partition)) == group
            }),
            WalRecord::DropPartition(keyspace, partition) => {
                GroupId::from_location((*keyspace, *partition)) == group
            }
            _ => false,
        };
        let group_range = (group, LogIndex(0))..=(group, LogIndex(u64::MAX));
        self.applied_changes.range(group_range).next().is_some()
            || self.all_records().any(belongs_to_group)
    }

    /// Returns the batch's records, whether or not it has been finalized.
    pub(crate) fn all_records(&self) -> impl Iterator<Item = &WalRecord> {
        self.finalized.iter().flat_map(|records| records.iter()).chain(&self.records)
    }

    /// Returns the records to submit: the applied row changes, followed by all other records.
    /// Nothing may be added to the batch afterward. Further calls return the same records.
    pub(crate) fn finalize(&mut self) -> Arc<Vec<WalRecord>> {
        let finalized = self.finalized.get_or_insert_with(|| {
            let applied = self.applied_changes.values_mut().map(AppliedChanges::take_wal_record);
            Arc::new(applied.chain(std::mem::take(&mut self.records)).collect())
        });
        Arc::clone(finalized)
    }
}

impl AppliedChanges {
    fn take_wal_record(&mut self) -> WalRecord {
        let group = self.group;
        let rows = std::mem::take(&mut self.changes).into_rows(self.applied_row.clone());
        WalRecord::Rows(rows.into_iter().map(|row| group.to_stored_row(row)).collect())
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::message::ChunkRoute;
    use coterie_core::shard::applied_state::AppliedState;
    use coterie_core::types::{Key, KeyspaceId, RowData};
    use coterie_storage::wal::GroupRecord;

    use super::*;

    fn new_applied_changes(group: GroupId, applied: u64, key: &str) -> AppliedChanges {
        let revision = Revision(applied);
        let applied_row = AppliedState { revision, ..AppliedState::default() }.to_row();
        let record = RowData::new(revision.into(), None);
        let mut changes = ApplyBatch::default();
        changes.add_rows([Row { keyspace: KeyspaceId(4), key: Key::from(key), record }]);
        let applied = LogIndex(applied);
        let bytes = 10;
        AppliedChanges { group, applied, revision, changes, bytes, applied_row }
    }

    /// Returns the revisions of the rows in each record. Records without rows yield an empty list.
    fn row_revisions_per_record(batch: &WalBatch) -> Vec<Vec<u64>> {
        let row_revisions = |record: &WalRecord| match record {
            WalRecord::Rows(rows) => {
                rows.iter().map(|(_, row)| row.record.version.timestamp.0).collect()
            }
            _ => Vec::new(),
        };
        batch.all_records().map(row_revisions).collect()
    }

    #[test]
    fn empty_snapshot_chunk_triggers_wal_write() {
        let route =
            ChunkRoute { group: GroupId::for_test(1), from: ReplicaId(1), to: ReplicaId(2) };
        let chunk = SnapshotChunk::new(route, 7, 1, LogIndex(0), Vec::new(), None);
        let mut batch = WalBatch::default();
        assert!(!batch.has_waiters());
        batch.chunks.push((NodeId(1), chunk));
        assert!(batch.has_waiters());
    }

    #[test]
    fn only_system_group_or_large_applied_changes_trigger_wal_write() {
        let mut batch = WalBatch::default();
        batch.add_applied_changes(new_applied_changes(GroupId::for_test(1), 1, "a"), 1000);
        assert!(!batch.has_waiters());
        batch.add_applied_changes(new_applied_changes(GroupId::SYSTEM, 1, "a"), 1000);
        assert!(batch.has_waiters());
        let mut batch = WalBatch::default();
        let large = AppliedChanges {
            bytes: CHANGES_FLUSH_BYTES,
            ..new_applied_changes(GroupId::for_test(1), 1, "a")
        };
        batch.add_applied_changes(large, 1000);
        assert!(batch.has_waiters());
    }

    #[test]
    fn batch_detects_group_rows_in_applied_changes_and_snapshots() {
        let one = GroupId::for_test(1);
        let two = GroupId::for_test(2);
        let mut batch = WalBatch::default();
        batch.records.push(WalRecord::Group(GroupRecord::for_removed_replica(one, ReplicaId(1))));
        assert!(!batch.has_rows_of(one));
        batch.add_applied_changes(new_applied_changes(one, 1, "a"), 1000);
        assert!(batch.has_rows_of(one) && !batch.has_rows_of(two));
        let row = AppliedState::default().to_row();
        batch.records.push(WalRecord::Rows(vec![two.to_stored_row(row)]));
        assert!(batch.has_rows_of(one) && batch.has_rows_of(two));
    }

    #[test]
    fn applied_changes_are_merged_per_group_and_precede_other_wal_records() {
        let one = GroupId::for_test(1);
        let two = GroupId::for_test(2);
        let removed = GroupRecord::for_removed_replica(one, ReplicaId(1));
        // Merged changes may fill only half of `max_record_bytes`, because the other half is
        // reserved for overhead. Group one's three changes of 10 bytes each therefore fit in one
        // record with a limit of 60, but not with 59.
        for (max_record_bytes, expected) in [
            (60, vec![vec![5, 1, 5], vec![3, 3], vec![]]),
            (59, vec![vec![2, 1, 2], vec![5, 5], vec![3, 3], vec![]]),
        ] {
            let mut batch = WalBatch::default();
            batch.add_applied_changes(new_applied_changes(one, 1, "b"), max_record_bytes);
            batch.records.push(WalRecord::Group(removed.clone()));
            batch.add_applied_changes(new_applied_changes(two, 3, "a"), max_record_bytes);
            batch.add_applied_changes(new_applied_changes(one, 2, "a"), max_record_bytes);
            batch.add_applied_changes(new_applied_changes(one, 5, "a"), max_record_bytes);
            batch.finalize();
            assert_eq!(row_revisions_per_record(&batch), expected, "{max_record_bytes}");
        }
    }
}
