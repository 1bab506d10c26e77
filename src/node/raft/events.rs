//! The events in a driver's inbox, and the replies to them.

use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::kv::RequestError;
use coterie_core::message::{GroupMessage, GroupRequest, ScanPage, SnapshotChunk, SnapshotReply};
use coterie_core::raft::entry::LogSlice;
use coterie_core::raft::liveness::NodeHeartbeat;
use coterie_core::raft::{ArchiveRead, Witness};
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::cross_shard::PendingTransaction;
use coterie_core::shard::expiry::ExpiryScanEvent;
use coterie_core::shard::verification::DigestPage;
use coterie_core::types::{GroupId, Key, KeyspaceId, NodeId, ReplicaId, Revision, Row, RowData};
use coterie_proto::v1::ReplicaReport;
use coterie_storage::store::StoreError;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::machine::fetch::FetchResult;
use crate::machine::pending::Requester;
use crate::machine::turn_job::FinishedTurn;
use crate::machine::verification::{ReplicaSummary, VerifyEvent};
use crate::raft::report::GroupStatus;

/// An event for a Raft driver task to process.
pub(crate) enum DriverEvent {
    /// A Raft message from a replica on another node.
    Message(NodeId, GroupMessage),
    /// A chunk of an incoming snapshot, with the node that sent it.
    Snapshot(NodeId, SnapshotChunk),
    /// A peer's reply to a snapshot chunk.
    SnapshotReply(SnapshotReply),
    /// A client's request, with the witness of the follower that has forwarded it, if any.
    Request(GroupId, GroupRequest, Requester, Option<Witness>),
    Disconnected(NodeId),
    /// A connected node has stopped responding, and has probably failed.
    Suspected(NodeId),
    /// A heartbeat from another node, for the idle groups of all drivers.
    NodeHeartbeat(NodeId, Box<NodeHeartbeat>),
    /// Node heartbeats show a change in these idle groups, which all belong to one driver.
    GroupsAffected(Vec<GroupId>),
    /// Starts this node's replica of the system group, with the replica ID that the system group
    /// has assigned to it.
    StartSystemReplica(ReplicaId),
    /// A new system state is durable on this node. Not sent to the system group's own driver, which
    /// already has it.
    SystemStateChanged,
    /// Another member has sent its system state, which may be newer than this node's.
    SystemStateFetched(Arc<SystemState>),
    /// Forces recovery of the system group from this node, after the permanent loss of its
    /// majority.
    RecoverSystem,
    /// Transfers the leadership of a group to the given node.
    Transfer(GroupId, NodeId, oneshot::Sender<Result<(), RequestError>>),
    /// Transfers the leadership of this node's groups to other nodes, because this node is being
    /// drained.
    Drain(oneshot::Sender<usize>),
    /// A disk read for a group has completed.
    Fetched(Box<FetchResult>),
    /// A read of the log archive has completed.
    ArchiveRead(Box<ArchiveJob>),
    /// A turn has executed its calls.
    TurnFinished(Box<FinishedTurn>),
    /// A group has collected calls for long enough to start its next turn.
    TurnDelayElapsed(GroupId),
    /// Rows of an outgoing snapshot have been read from disk. The fields are the group and replica
    /// that receive the snapshot, the ID of the snapshot transfer, and the rows.
    SnapshotRows((GroupId, ReplicaId), u64, Result<FetchedRows, StoreError>),
    /// A task on this node starts copying the rows of a keyspace from a group. The driver then
    /// tracks the rows that change during the copy.
    StartCopy(GroupId, oneshot::Sender<Result<KeyspaceCopyHandle, ForwardRejection>>),
    /// The task that makes a keyspace copy has read its next page.
    CopiedPage(Box<CopiedPage>, oneshot::Sender<Result<(), ForwardRejection>>),
    /// Requests the rows that have changed since a keyspace copy started. Sent by the task that
    /// makes the copy.
    TakeChanges(GroupId, u64, oneshot::Sender<Result<ChangedRows, ForwardRejection>>),
    /// Progress of the task that scans a group's rows for values with a TTL.
    ExpiryScan(GroupId, ExpiryScanEvent),
    /// A step in the verification of a group's local replica.
    Verify(GroupId, VerifyEvent),
    /// Requests a summary of each of the driver's replicas, for scheduling their verification.
    Summarize(oneshot::Sender<Vec<ReplicaSummary>>),
    /// Requests the transactions across shards of each group that the driver leads.
    ListTransactions(oneshot::Sender<Vec<(GroupId, Vec<PendingTransaction>)>>),
    /// Requests the status of each of the driver's groups.
    Report(oneshot::Sender<Vec<GroupStatus>>),
    /// Requests whether each of the driver's replicas, and their followers, have caught up.
    ReportReplicas(oneshot::Sender<Vec<ReplicaReport>>),
}

impl DriverEvent {
    /// Returns the Raft group that this event is for, which determines the driver that receives the
    /// event. An event that is broadcast to all drivers has no group. For such an event this method
    /// returns the system group as a placeholder.
    pub(crate) fn group(&self) -> GroupId {
        match self {
            DriverEvent::Message(_, message) => message.group,
            DriverEvent::Snapshot(_, chunk) => chunk.group,
            DriverEvent::GroupsAffected(groups) => *groups.first().unwrap_or(&GroupId::SYSTEM),
            DriverEvent::SnapshotReply(reply) => reply.group,
            DriverEvent::Fetched(fetched) => fetched.group,
            DriverEvent::CopiedPage(page, _) => page.group,
            DriverEvent::ArchiveRead(job) => job.group,
            DriverEvent::TurnFinished(turn) => turn.group,
            DriverEvent::SnapshotRows((group, _), ..)
            | DriverEvent::TurnDelayElapsed(group)
            | DriverEvent::Request(group, ..)
            | DriverEvent::Transfer(group, ..)
            | DriverEvent::StartCopy(group, ..)
            | DriverEvent::TakeChanges(group, ..)
            | DriverEvent::Verify(group, _)
            | DriverEvent::ExpiryScan(group, _) => *group,
            DriverEvent::StartSystemReplica(_)
            | DriverEvent::RecoverSystem
            | DriverEvent::SystemStateChanged
            | DriverEvent::SystemStateFetched(_)
            | DriverEvent::Disconnected(_)
            | DriverEvent::Suspected(_)
            | DriverEvent::NodeHeartbeat(..)
            | DriverEvent::Summarize(_)
            | DriverEvent::ListTransactions(_)
            | DriverEvent::Drain(_)
            | DriverEvent::ReportReplicas(_)
            | DriverEvent::Report(_) => GroupId::SYSTEM,
        }
    }
}

/// A read of the archive that has been started, and eventually its result.
pub(crate) struct ArchiveJob {
    pub(crate) group: GroupId,
    /// The local replica whose entries were read.
    pub(crate) replica: ReplicaId,
    /// The follower's node.
    pub(crate) node: NodeId,
    pub(crate) read: ArchiveRead,
    pub(crate) slice: Option<LogSlice>,
}

/// The result of a `SnapshotFetch`.
pub(crate) enum FetchedRows {
    Page(ScanPage),
    Changed {
        rows: Vec<(RowKey, Option<RowData>)>,
        /// The keys that were not read, because the chunk was full.
        rest: Vec<RowKey>,
    },
}

/// The digests of a page that a keyspace copy has read from the store.
pub(crate) struct CopiedPage {
    pub(crate) group: GroupId,
    /// The ID of the copy.
    pub(crate) copy: u64,
    /// The keyspace of the rows, which is an internal one for elements.
    pub(crate) keyspace: KeyspaceId,
    pub(crate) digests: DigestPage,
}

/// A batch of rows, including tombstones, that must be copied again because they changed during a
/// keyspace copy.
#[derive(Debug)]
pub(crate) struct ChangedRows {
    pub(crate) rows: Vec<Row>,
    /// The revision as of which the whole copy is consistent. Set only on the final batch.
    pub(crate) through: Option<Revision>,
    /// Whether this is the final batch, and the copy does not match the replica's digest.
    pub(crate) is_corrupt: bool,
    /// The group's current tombstone watermark.
    pub(crate) watermark: Revision,
}

/// A handle to a keyspace copy from a Raft group. A local task, such as a backup, holds the handle
/// for the duration of the copy. When the handle is dropped, the driver stops tracking changed rows
/// for the copy.
#[derive(Debug)]
pub(crate) struct KeyspaceCopyHandle {
    pub(crate) group: GroupId,
    pub(crate) id: u64,
    /// The group's tombstone watermark when the copy started.
    pub(crate) watermark: Revision,
    /// The group's revision when the copy started.
    pub(crate) revision: Revision,
    /// The revision up to which the group's rows were in the store at that time.
    pub(crate) stored_revision: Revision,
    /// The ID of the group's latest accepted loss when the copy started.
    pub(crate) loss_id: Option<u64>,
    pub(crate) leadership: oneshot::Receiver<()>,
}

impl KeyspaceCopyHandle {
    /// Returns whether this node has led the group without interruption since the copy started, as
    /// of the driver's last check.
    pub(crate) fn is_still_leader(&mut self) -> bool {
        self.leadership.try_recv() != Err(TryRecvError::Closed)
    }
}

pub(crate) type RowKey = (KeyspaceId, Key);
