//! The commit queue. An entry is a row, a CRDT update or a list of Raft records, with a destination
//! for its outcome.
//!
//! A commit takes all waiting entries as its batch. Each step of the commit reads the entries in
//! place and records its result in them, so a row is not moved or cloned until it is acknowledged.
//!
//! A CRDT row is first merged with the stored row, while the commits of other rows continue. Its
//! partition is *busy* from the start of that merge until the result is visible or has failed, so a
//! merge builds only on durable rows, and sees all earlier merges.
//!
//! Other entries can therefore overtake a CRDT row, but a [barrier](QueueEntry::is_barrier) must
//! not. It pauses the merges and waits for those in flight. Its own commit then merges the rows
//! that are still ahead of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::message::{ReplicaRejection, RequestId, UpdatedRow, WriteAck};
use coterie_core::plant;
use coterie_core::quorum::feed::log::log_location;
use coterie_core::quorum::gate::{Operation, Origin, Permit};
use coterie_core::types::{
    KeyspacePartition, Moment, NodeId, PartitionId, Row, Timestamp, Version,
};
use coterie_core::version::update::RowUpdate;
use coterie_storage::wal::{RowPatch, WalRecord, WalRecordRef};
use tokio::sync::oneshot;

use crate::replica::committer::reaped::ReapedRows;

/// The recipient of a queued write's outcome, once the write is committed or rejected.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// The outcome goes to a request that this node coordinates. The second field is the version
    /// that the client had seen, if any. That version is used to detect conflicting writes.
    Local(RequestId, Option<Version>),
    /// The outcome goes to the peer that sent this write request. The last field is the version
    /// that the client had seen, if any.
    Peer(NodeId, RequestId, Option<Version>),
    /// The outcome goes to the peer that sent this CRDT update request.
    PeerCrdtUpdate(NodeId, RequestId),
    /// A local task that waits for the row resulting from a CRDT update.
    LocalCrdtUpdate(oneshot::Sender<Result<Vec<UpdatedRow>, ReplicaRejection>>),
    /// A local task that waits for the commit.
    Waiter(oneshot::Sender<Result<(), ReplicaRejection>>),
    /// The outcome is discarded, for example because the caller waits for another row of the same
    /// batch.
    Discard,
    /// The row belongs to the same atomic batch as the next entry of the queue. The last row of the
    /// batch reports the outcome.
    NextRow,
}

impl ReplyTo {
    fn version_seen_by_client(&self) -> Option<Version> {
        let (ReplyTo::Local(_, seen) | ReplyTo::Peer(_, _, seen)) = self else { return None };
        *seen
    }
}

/// A client's CRDT update, which this replica applies to its stored row and labels with a new dot
/// (unique write ID).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientCrdtUpdate {
    pub(crate) update: RowUpdate,
    /// This node's reap fence. A row that expired before it counts as expired even if the clock is
    /// behind, because other owners may reap that row.
    pub(crate) fence: Timestamp,
    /// The reap floor of the key's partition, or zero if this node may lack rows below it.
    pub(crate) floor: Timestamp,
    /// The result for the coordinator. Set when the update is applied.
    pub(super) result: Option<UpdatedRow>,
}

impl ClientCrdtUpdate {
    pub(crate) fn new(update: RowUpdate, fence: Timestamp, floor: Timestamp) -> ClientCrdtUpdate {
        ClientCrdtUpdate { update, fence, floor, result: None }
    }
}

/// A row that is submitted for commit.
#[derive(Debug)]
pub(crate) struct RowSubmission {
    pub(crate) row: Row,
    /// The CRDT update to apply, if any. If set, `row` only identifies the key, and its value and
    /// version are ignored.
    pub(crate) update: Option<Box<ClientCrdtUpdate>>,
    /// The gate's permission, which names the partition and the origin of the row.
    pub(crate) permit: Permit,
    pub(crate) reaped: ReapedRows,
    /// The deadline after which the row is rejected instead of committed.
    pub(crate) deadline: Moment,
    pub(crate) reply_to: ReplyTo,
}

/// A row in the commit queue or in a batch, with its outcome so far.
#[derive(Debug)]
pub(super) struct QueuedRow {
    /// The row. In a CRDT keyspace, the merge replaces its record with the merged one.
    pub(super) row: Row,
    /// The CRDT update to apply, if any. If set, the row only identifies the key. It is boxed
    /// because it is large and most rows have none.
    pub(super) update: Option<Box<ClientCrdtUpdate>>,
    pub(super) partition: PartitionId,
    pub(super) reaped: ReapedRows,
    pub(super) deadline: Moment,
    pub(super) origin: Origin,
    /// False if the row bypasses the WAL.
    pub(super) is_logged: bool,
    /// Whether a CRDT row may add values to the stored row. False on a full disk.
    pub(super) may_add_values: bool,
    /// The deadline for the preceding writes to arrive. Set when the row is first held.
    pub(super) held_until: Option<Moment>,
    /// In the last row of an atomic batch, the WAL record that holds all of its accepted rows.
    pub(super) batch_record: Option<Box<WalRecord>>,
    /// The difference between the merged row and the stored one, which the WAL may log instead.
    pub(super) patch: Option<Box<RowPatch>>,
    pub(super) status: RowStatus,
    pub(super) ack: WriteAck,
    pub(super) reply_to: ReplyTo,
}

/// Whether a commit stores a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowStatus {
    /// The row is written to the WAL and inserted into the store.
    Accepted,
    /// The write succeeds without storing the row. Either the row changes nothing, or a later
    /// record of the same commit includes it or drops its partition.
    Skipped,
    Rejected(ReplicaRejection),
}

impl From<RowSubmission> for QueuedRow {
    fn from(submission: RowSubmission) -> QueuedRow {
        let RowSubmission { mut row, update, permit, reaped, deadline, reply_to } = submission;
        // A replica that has not learned about the floor can still send a reaped row.
        let status =
            if reaped.contains(&row.record) { RowStatus::Skipped } else { RowStatus::Accepted };
        permit.discard_unneeded_value(&mut row.record);
        let ack = WriteAck::default();
        QueuedRow {
            row,
            update,
            partition: permit.location_for(&[Operation::Write, Operation::Update]).1,
            reaped,
            deadline,
            origin: permit.origin(),
            is_logged: true,
            may_add_values: permit.may_add_values(),
            held_until: None,
            batch_record: None,
            patch: None,
            status,
            ack,
            reply_to,
        }
    }
}

impl QueuedRow {
    /// Creates a row without a deadline. `seen` is the version that its client had read.
    #[cfg(test)]
    pub(super) fn for_test(partition: PartitionId, row: Row, seen: Option<Version>) -> QueuedRow {
        let reply_to = ReplyTo::Local(RequestId(0), seen);
        let deadline = Moment(u64::MAX);
        let reaped = ReapedRows::default();
        let permit = Permit::for_test(partition, Origin::Client);
        QueuedRow::from(RowSubmission { row, update: None, permit, reaped, deadline, reply_to })
    }

    /// Returns the number of bytes that the row counts toward the commit queue's size limit.
    pub(super) fn cost_bytes(&self) -> usize {
        self.row.cost_bytes() + self.update.as_ref().map_or(0, |client| client.update.size_bytes())
    }

    pub(super) fn location(&self) -> KeyspacePartition {
        (self.row.keyspace, self.partition)
    }

    /// Returns whether the row is merged with the stored one, instead of replacing it.
    pub(super) fn is_crdt(&self) -> bool {
        self.row.keyspace.merge_strategy().is_crdt()
    }

    pub(super) fn is_accepted(&self) -> bool {
        self.status == RowStatus::Accepted
    }

    fn wal_record(&self) -> WalRecordRef<'_> {
        match &self.patch {
            Some(patch) => WalRecordRef::ChangedRow(&self.row, patch),
            None => WalRecordRef::Row(&self.row),
        }
    }

    /// Returns the version of the key that the client had read before this write, if it supplied
    /// one. Used to detect conflicting writes in last-write-wins keyspaces.
    pub(super) fn version_seen_by_client(&self) -> Option<Version> {
        self.reply_to
            .version_seen_by_client()
            .filter(|_| !self.is_crdt() && !matches!(self.status, RowStatus::Rejected(_)))
    }
}

/// An entry of the commit queue.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most entries are rows, and a box would allocate")]
pub(super) enum QueueEntry {
    Row(QueuedRow),
    /// WAL records from Raft groups, and the recipient of their outcome. The submitter may share
    /// the records, so that it can submit them again if the commit is rejected.
    Groups(Arc<Vec<WalRecord>>, ReplyTo),
}

impl QueueEntry {
    pub(super) fn as_row(&self) -> Option<&QueuedRow> {
        match self {
            QueueEntry::Row(queued) => Some(queued),
            QueueEntry::Groups(..) => None,
        }
    }

    pub(super) fn as_row_mut(&mut self) -> Option<&mut QueuedRow> {
        match self {
            QueueEntry::Row(queued) => Some(queued),
            QueueEntry::Groups(..) => None,
        }
    }

    /// Returns whether the next entry is another row of the same atomic batch.
    pub(super) fn has_next_row(&self) -> bool {
        self.as_row().is_some_and(|queued| matches!(queued.reply_to, ReplyTo::NextRow))
    }

    /// Returns whether the entry drops rows, or waits for all queued writes.
    pub(super) fn is_barrier(&self) -> bool {
        let QueueEntry::Groups(records, _) = self else { return false };
        // A commit adds the drop of a journal log itself, and no queued row is in that partition.
        let drops_rows = |record: &WalRecord| match record {
            WalRecord::DropPartition(id, partition) => (*id, *partition) != log_location(*id),
            record => matches!(record, WalRecord::DropKeyspace(_)),
        };
        records.is_empty() || records.iter().any(drops_rows)
    }

    /// Returns the partition of a CRDT row.
    fn crdt_location(&self) -> Option<KeyspacePartition> {
        self.as_row().filter(|queued| queued.is_crdt()).map(QueuedRow::location)
    }

    /// Returns the entry's Raft records. A row has none.
    pub(super) fn raft_records(&self) -> &[WalRecord] {
        match self {
            QueueEntry::Row(_) => &[],
            QueueEntry::Groups(records, _) => records,
        }
    }

    /// Returns whether the entry has anything to store.
    pub(super) fn has_records(&self) -> bool {
        self.as_row().map_or(!self.raft_records().is_empty(), QueuedRow::is_accepted)
    }

    /// Returns the records that the entry adds to the WAL.
    pub(super) fn wal_records(&self) -> impl Iterator<Item = WalRecordRef<'_>> + Clone {
        let row =
            self.as_row().filter(|it| it.is_logged && !self.has_next_row()).and_then(|queued| {
                match &queued.batch_record {
                    Some(record) => Some(WalRecordRef::Record(record)),
                    None => queued.is_accepted().then(|| queued.wal_record()),
                }
            });
        row.into_iter().chain(self.raft_records().iter().map(WalRecordRef::Record))
    }

    /// Returns the entry's recipient and its outcome, given the result of its commit. `updated`
    /// collects the results of an atomic batch's updates until its last row reports them.
    pub(super) fn into_outcome(
        self,
        commit: Result<(), ReplicaRejection>,
        updated: &mut Vec<UpdatedRow>,
    ) -> (ReplyTo, Result<CommittedWrite, ReplicaRejection>) {
        match self {
            QueueEntry::Row(QueuedRow {
                status: RowStatus::Rejected(rejection), reply_to, ..
            }) => {
                updated.clear();
                match rejection {
                    ReplicaRejection::Expired => (reply_to, Err(rejection)),
                    _ => (reply_to, commit.and(Err(rejection))),
                }
            }
            QueueEntry::Row(QueuedRow { update, ack, reply_to, .. }) => {
                updated.extend(update.and_then(|client| client.result));
                let updated = match reply_to {
                    ReplyTo::NextRow => Vec::new(),
                    _ => std::mem::take(updated),
                };
                (reply_to, commit.map(|()| CommittedWrite { stored: ack, updated }))
            }
            QueueEntry::Groups(_, reply_to) => {
                (reply_to, commit.map(|()| CommittedWrite::default()))
            }
        }
    }
}

/// The entries that wait for a merge or for the next commit. Each list is in arrival order.
#[derive(Default)]
pub(super) struct CommitQueue {
    /// The entries for the next commit. Any CRDT rows are unmerged, and precede a barrier.
    waiting: Vec<QueueEntry>,
    /// The CRDT rows that wait for a merge.
    unmerged: Vec<QueueEntry>,
    /// The merged CRDT rows for the next commit.
    pub(super) merged: Vec<QueueEntry>,
    busy: BTreeSet<KeyspacePartition>,
    /// The number of barriers that are queued or being committed.
    barriers: usize,
    /// The total number of WAL records in `waiting`.
    records: usize,
    /// Whether `waiting` contains Raft records, which are committed without delay.
    pub(super) has_raft_records: bool,
    /// The total size of the rows in `waiting` and `unmerged`. Raft records are not counted.
    pub(super) bytes: usize,
    /// Whether the commit task has exited, so that new submissions must be rejected.
    pub(super) closed: bool,
}

impl CommitQueue {
    pub(super) fn push(&mut self, entry: QueueEntry) {
        self.bytes += entry.as_row().map_or(0, QueuedRow::cost_bytes);
        if entry.crdt_location().is_some() {
            return self.unmerged.push(entry);
        }
        if entry.is_barrier() {
            self.barriers += 1;
            plant!(BarrierOvertakesMerges, return self.waiting.push(entry));
            self.records += self.unmerged.len();
            self.waiting.append(&mut self.unmerged);
        }
        self.records += entry.as_row().map_or(entry.raft_records().len(), |_| 1);
        self.has_raft_records |= entry.as_row().is_none();
        self.waiting.push(entry);
    }

    /// Queues CRDT rows for another merge, ahead of those that have arrived since.
    pub(super) fn retry_merges(&mut self, entries: Vec<QueueEntry>) {
        debug_assert!(!self.has_barrier(), "invariant: a barrier overtakes no row");
        self.bytes += row_bytes(&entries);
        self.unmerged.splice(..0, entries);
    }

    /// Returns the number of records that wait for a commit.
    pub(super) fn ready_records(&self) -> usize {
        self.records + self.merged.len()
    }

    /// Returns the number of [writes](count_writes) that wait for a commit.
    pub(super) fn ready_writes(&self) -> usize {
        count_writes(&self.waiting) + count_writes(&self.merged)
    }

    pub(super) fn unmerged_rows(&self) -> usize {
        self.unmerged.len()
    }

    pub(super) fn has_barrier(&self) -> bool {
        self.barriers > 0
    }

    /// Returns whether no entry is queued or being merged.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
            && self.merged.is_empty()
            && self.unmerged.is_empty()
            && self.busy.is_empty()
    }

    /// Takes the rows that can be merged now in the selected partitions, which become busy. All of
    /// the rows must be added to `merged` later.
    pub(super) fn start_merge(
        &mut self,
        is_selected: impl Fn(KeyspacePartition) -> bool,
    ) -> Vec<QueueEntry> {
        if self.has_barrier() {
            return Vec::new();
        }
        plant!(MergeIgnoresPendingRows, self.busy.clear());
        let can_merge = |entry: &mut QueueEntry| {
            entry.crdt_location().is_some_and(|it| !self.busy.contains(&it) && is_selected(it))
        };
        let batch: Vec<QueueEntry> = self.unmerged.extract_if(.., can_merge).collect();
        self.busy.extend(batch.iter().filter_map(QueueEntry::crdt_location));
        self.bytes -= row_bytes(&batch);
        batch
    }

    /// Moves the entries of the next commit into the empty list `batch`, and rejects those whose
    /// deadline has passed. A batch never has both a barrier and merged rows.
    pub(super) fn start_commit(&mut self, batch: &mut Vec<QueueEntry>, now: Moment) {
        if !self.has_barrier() || self.busy.is_empty() {
            std::mem::swap(&mut self.waiting, batch);
            self.bytes -= row_bytes(batch);
            self.records = 0;
            self.has_raft_records = false;
            reject_expired_rows(batch, now);
        }
        // A merged row no longer expires, because it may include the writes of other rows.
        batch.append(&mut self.merged);
    }

    /// Records that `batch` is visible or has failed, so that the merges behind it can start.
    pub(super) fn finish_commit(&mut self, batch: &[QueueEntry]) {
        self.barriers -= batch.iter().filter(|entry| entry.is_barrier()).count();
        for location in batch.iter().filter_map(QueueEntry::crdt_location) {
            self.busy.remove(&location);
        }
    }
}

/// Returns the number of writes among `entries`. The rows of an atomic batch or a chunk are one write.
pub(super) fn count_writes(entries: &[QueueEntry]) -> usize {
    entries.iter().filter(|entry| !entry.has_next_row()).count()
}

/// Returns the total size of the rows among `entries`.
pub(super) fn row_bytes(entries: &[QueueEntry]) -> usize {
    entries.iter().filter_map(QueueEntry::as_row).map(QueuedRow::cost_bytes).sum()
}

/// Rejects the rows whose deadline has passed. The rows of an atomic batch have the same deadline.
pub(super) fn reject_expired_rows(batch: &mut [QueueEntry], now: Moment) {
    let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
    for queued in rows.filter(|queued| queued.deadline < now) {
        queued.status = RowStatus::Rejected(ReplicaRejection::Expired);
    }
}

/// The outcome of a write that was committed, and so is durable and visible to reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommittedWrite {
    /// The acknowledgment for the coordinator, which reports a conflicting or newer version, if
    /// there is one.
    pub(crate) stored: WriteAck,
    /// The results of a client's CRDT updates.
    pub(crate) updated: Vec<UpdatedRow>,
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Key, KeyspaceId, RowData};

    use super::*;
    use crate::replica::committer::batching::{GroupCommitPacer, TARGET_BATCH_WRITES};

    /// Queues `writes` writes, each of which has `rows` rows.
    fn queue_with(writes: usize, rows: usize) -> CommitQueue {
        let mut queue = CommitQueue::default();
        for number in 1..=writes * rows {
            let record = RowData::new(Version::NONE, None);
            let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from("k"), record };
            let mut queued = QueuedRow::for_test(PartitionId(0), row, None);
            if !number.is_multiple_of(rows) {
                queued.reply_to = ReplyTo::NextRow;
            }
            queue.push(QueueEntry::Row(queued));
        }
        queue
    }

    #[test]
    fn only_many_writers_make_the_next_commit_wait_however_many_rows_they_write() {
        for (writes, rows, waits) in [(1, 100, false), (TARGET_BATCH_WRITES, 1, true)] {
            let mut queue = queue_with(writes, rows);
            assert_eq!(queue.ready_writes(), writes);
            let now = Moment(1_000);
            let mut batch = Vec::new();
            queue.start_commit(&mut batch, now);
            let mut pacer = GroupCommitPacer::default();
            pacer.on_commit_started(count_writes(&batch), now);
            pacer.on_commit_finished(queue.ready_writes());
            assert_eq!(pacer.next_commit_deadline(now).is_some(), waits, "{writes} writes");
        }
    }
}
