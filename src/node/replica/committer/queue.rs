//! The commit queue and the batches built from it. An entry is a row, a CRDT update or a list of
//! Raft records, with a destination for its outcome.

use std::collections::BTreeMap;

use coterie_core::message::{ReplicaRejection, RequestId, VersionRank, WriteAck};
use coterie_core::types::{Moment, NodeId, PartitionId, Record, Row, Version};
use coterie_core::version::dvv::{Context, Siblings};
use coterie_core::version::merging::CrdtChange;
use coterie_storage::wal::WalRecord;
use tokio::sync::oneshot;

use crate::peers::pending::RequestKind;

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
    LocalCrdtUpdate(oneshot::Sender<Result<Record, ReplicaRejection>>),
    /// A local task that waits for the commit.
    Waiter(oneshot::Sender<Result<(), ReplicaRejection>>),
    /// The outcome is discarded, for example because the caller waits for another row of the same
    /// batch.
    Discard,
}

impl ReplyTo {
    /// Returns true if the row is a new client write, and not a repair, hint or other copy.
    pub(crate) fn is_client_write(&self) -> bool {
        self.request_kind() == Some(RequestKind::Write)
    }

    fn request_kind(&self) -> Option<RequestKind> {
        let (ReplyTo::Local(request, _) | ReplyTo::Peer(_, request, _)) = self else { return None };
        RequestKind::split_request_id(*request).map(|(request_kind, _)| request_kind)
    }

    pub(super) fn version_seen_by_client(&self) -> Option<Version> {
        let (ReplyTo::Local(_, seen) | ReplyTo::Peer(_, _, seen)) = self else { return None };
        *seen
    }
}

/// A client's CRDT update, which this replica applies to its stored row and labels with a new dot
/// (unique write ID).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientCrdtUpdate {
    pub(crate) change: CrdtChange,
    /// The causal context that the client supplied, if any.
    pub(crate) context: Option<Context>,
}

/// A row that is queued for commit.
#[derive(Debug)]
pub(crate) struct RowSubmission {
    pub(crate) row: Row,
    /// The CRDT update to apply, if any. If set, `row` only identifies the key, and its value and
    /// version are ignored.
    pub(crate) update: Option<ClientCrdtUpdate>,
    pub(crate) partition: PartitionId,
    /// The deadline after which the row is rejected instead of committed.
    pub(crate) deadline: Moment,
    pub(crate) reply_to: ReplyTo,
}

impl RowSubmission {
    /// Returns the number of bytes that this submission counts toward the commit queue's size
    /// limit.
    pub(super) fn queue_cost_bytes(&self) -> usize {
        match &self.update {
            Some(update) => self.row.key.0.len() + update.change.size_bytes(),
            None => self.row.cost_bytes(),
        }
    }
}

/// An entry of the commit queue.
#[derive(Debug)]
pub(super) enum QueueEntry {
    Row(RowSubmission),
    /// WAL records from Raft groups, and the recipient of their outcome.
    Groups(Vec<WalRecord>, ReplyTo),
}

impl QueueEntry {
    /// Returns true if the entry is accepted on a nearly full disk. Only deletes, removals from a
    /// set and Raft records are accepted.
    pub(super) fn is_allowed_when_disk_full(&self) -> bool {
        match self {
            QueueEntry::Row(RowSubmission { update: Some(update), .. }) => match &update.change {
                CrdtChange::Delete => true,
                CrdtChange::Elements { added, .. } => added.is_empty(),
                CrdtChange::Put(_) | CrdtChange::Add(_) => false,
            },
            QueueEntry::Row(RowSubmission { row, .. })
                if row.keyspace.merge_strategy().is_crdt() =>
            {
                Siblings::from_record(&row.record).is_ok_and(|row| row.values().next().is_none())
            }
            QueueEntry::Row(RowSubmission { row, .. }) => row.record.value.is_none(),
            QueueEntry::Groups(..) => true,
        }
    }
}

/// The entries waiting for the next commit, in arrival order.
#[derive(Default)]
pub(super) struct CommitQueue {
    pub(super) waiting: Vec<QueueEntry>,
    /// The total number of WAL records in `waiting`.
    pub(super) records: usize,
    /// Whether `waiting` contains Raft records, which are committed without delay.
    pub(super) has_raft_records: bool,
    /// The total size in bytes of the `QueueEntry::Row` entries in `waiting`. Raft records are not
    /// counted.
    pub(super) bytes: usize,
    /// Whether the commit task has exited, so that new submissions must be rejected.
    pub(super) closed: bool,
}

/// The outcome of a write that was committed, and so is durable and visible to reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommittedWrite {
    /// The acknowledgment for the coordinator, which reports a conflicting or newer version, if
    /// there is one.
    pub(crate) stored: WriteAck,
    /// For a write to a CRDT keyspace, the key's value and version after the write was merged.
    pub(crate) record: Option<Record>,
}

/// Metadata of a row in a commit. A batch has one for each of its `WalRecord::Row` records, in the
/// same order.
#[derive(Debug)]
pub(super) struct RowMeta {
    pub(super) partition: PartitionId,
    pub(super) origin: RowOrigin,
    /// The index of the row's entry in `CommitBatch::replies`.
    pub(super) reply: usize,
    /// The version of the key that the client had read before this write, if it supplied one. Used
    /// to detect conflicting writes.
    pub(super) seen: Option<Version>,
    /// The CRDT update to apply, if any. If set, the row only identifies the key.
    pub(super) update: Option<ClientCrdtUpdate>,
}

/// The source of a committed row. The source determines whether the replica reports the row's rank.
/// The rank states whether the row is the newest version of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowOrigin {
    /// A client write. The replica reports whether it is the newest version of its key.
    ClientWrite,
    /// A read repair, which a read may be waiting for. The replica reports whether it is the newest
    /// version of its key.
    ReadRepair,
    /// A row copied from another replica, for example by a hint, anti-entropy or a transfer.
    Copy,
    /// A CRDT row or a row written by a Raft group. There is no need to check whether it is the
    /// newest version of its key.
    Other,
}

/// The contents of one commit.
#[derive(Default)]
pub(super) struct CommitBatch {
    pub(super) records: Vec<WalRecord>,
    pub(super) metas: Vec<RowMeta>,
    pub(super) replies: Vec<ReplyTo>,
}

/// The outcomes of the writes in one commit. Each map is keyed by the write's index in
/// `CommitBatch::replies`.
#[derive(Default)]
pub(super) struct CommitOutcomes {
    /// For each write that had a conflict, the existing version that its client had not seen.
    pub(super) conflicts: BTreeMap<usize, Version>,
    /// For each write that is not known to be the newest version of its key, the version that
    /// supersedes the write, or `Unknown` if the replica cannot determine whether one exists.
    pub(super) ranks: BTreeMap<usize, VersionRank>,
    /// For each CRDT write, the merged record or the reason for rejecting the write.
    pub(super) crdt_results: BTreeMap<usize, Result<Record, ReplicaRejection>>,
}

impl CommitOutcomes {
    /// Removes and returns the outcome of the write at index `reply`.
    pub(super) fn take_outcome(
        &mut self,
        reply: usize,
    ) -> Result<CommittedWrite, ReplicaRejection> {
        let record = self.crdt_results.remove(&reply).transpose()?;
        let rank = self.ranks.get(&reply).copied().unwrap_or_default();
        Ok(CommittedWrite {
            stored: WriteAck { conflict: self.conflicts.get(&reply).copied(), rank },
            record,
        })
    }
}

impl CommitBatch {
    pub(super) fn add_row(&mut self, submission: RowSubmission) {
        let RowSubmission { row, update, partition, reply_to, .. } = submission;
        let is_crdt = row.keyspace.merge_strategy().is_crdt();
        let origin = match reply_to.request_kind() {
            _ if is_crdt => RowOrigin::Other,
            Some(RequestKind::Write) => RowOrigin::ClientWrite,
            Some(RequestKind::Read) => RowOrigin::ReadRepair,
            _ => RowOrigin::Copy,
        };
        let reply = self.replies.len();
        let seen = reply_to.version_seen_by_client().filter(|_| !is_crdt);
        self.metas.push(RowMeta { partition, origin, reply, seen, update });
        self.records.push(WalRecord::Row(row));
        self.replies.push(reply_to);
    }
}
