//! Messages between nodes, independent of their transport and encoding.
//!
//! Each request has a [`RequestId`] that only the sender interprets, and the reply echoes it. Any
//! message may be lost or reordered. All messages are idempotent, with three exceptions:
//!
//! * A duplicate of a forwarded proposal is appended to the Raft log a second time. Client sessions
//!   in the state machine ensure that the proposal is applied only once.
//! * A duplicate CRDT update would be stored as a second, concurrent write, so the value would
//!   appear twice. Such duplicates never occur, because streams do not duplicate messages and nodes
//!   never resend a CRDT update.
//! * A duplicate broadcast would be delivered twice. Nodes never resend one either.

mod broadcast;
mod encoding;
mod group;
mod replica;

use std::time::Duration;

use bytes::Bytes;

use crate::cluster::reaping::UnverifiedSender;
use crate::cluster::rollback::RunReport;
use crate::load::admission::TrafficClass;
use crate::load::write_control::WritePressure;
use crate::raft::liveness::NodeHeartbeat;
use crate::time::clock_skew::ClockReading;
use crate::types::trace::TraceParent;
use crate::types::{Epoch, WriteRows};
pub use broadcast::{
    Broadcast, BroadcastOperation, BroadcastReply, BroadcastResult, Namespace, TopicMessage,
};
pub use group::{
    ChunkRoute, FieldNames, Forward, ForwardReply, GroupMessage, GroupRequest, GroupResponse,
    KeyRecord, RelayMode, SnapshotChunk, SnapshotRejection, SnapshotReply,
};
pub use replica::{
    CrdtUpdate, CrdtUpdateReply, DataOrVersion, FanOutFailure, FanOutWrite, ForwardedWrite, List,
    ListPage, ListReply, RangeDigest, Read, ReadKeys, ReadKeysReply, ReadMode, ReadReply,
    ReplicaReadResult, ReplicaRejection, RequestId, Scan, ScanPage, ScanReply, SelectedFields,
    UpdatedRow, VersionPage, VersionRank, Write, WriteAck, WriteReply,
};

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// The sender's clock readings.
    ClockReading(ClockReading),
    /// How far the sender's data directory has advanced, and how far it knows the receiver's to have.
    RunReport(RunReport),
    /// Asks a replica to store a record, or a fallback node to store it as a hint for an
    /// unavailable primary.
    Write(Write),
    /// Acknowledges or rejects a write.
    WriteReply(WriteReply),
    /// Asks a replica in another region to store a record, and to forward it within that region.
    FanOutWrite(Box<FanOutWrite>),
    /// Asks a replica to store a record, and to respond to a coordinator in another region.
    ForwardedWrite(Box<ForwardedWrite>),
    /// Reports the replicas to which a write could not be forwarded.
    FanOutFailure(FanOutFailure),
    /// Asks a replica to apply an update to a key in a siblings or record keyspace, and to
    /// assign the update its unique ID (dot).
    CrdtUpdate(CrdtUpdate),
    /// The durable record after a CRDT update, or the reason why it was rejected.
    CrdtUpdateReply(CrdtUpdateReply),
    /// Reads the record of a key.
    Read(Read),
    /// The replica's record for the key.
    ReadReply(ReadReply),
    /// Reads the records of the keys of a chunk.
    ReadKeys(ReadKeys),
    /// The replica's records for those keys.
    ReadKeysReply(ReadKeysReply),
    /// Requests a page of a partition's rows, in key order.
    Scan(Scan),
    /// A page of a partition's rows.
    ScanReply(ScanReply),
    /// A query for the receiver's journal or rows. See [`crate::quorum::anti_entropy`].
    AntiEntropy(OpaqueMessage),
    /// The result of an anti-entropy query, or the reason why it was rejected.
    AntiEntropyReply(OpaqueMessage),
    /// Lists rows of a partition on behalf of a client.
    List(List),
    /// A page of listed rows.
    ListReply(ListReply),
    /// A Raft message between two replicas of a group.
    Group(GroupMessage),
    /// Replaces the Raft heartbeats of all idle groups that two nodes share.
    NodeHeartbeat(Box<NodeHeartbeat>),
    /// A client request forwarded to a Raft group.
    Forward(Forward),
    /// The response to a forwarded request, or the reason why it was rejected.
    ForwardReply(ForwardReply),
    /// A snapshot chunk for a replica that cannot catch up from the Raft log.
    Snapshot(SnapshotChunk),
    /// Acknowledges or rejects a snapshot chunk, and names the next one to send.
    SnapshotReply(SnapshotReply),
    /// Runs one task of a backup, which may take minutes.
    BackupTask(OpaqueMessage),
    /// The result of a backup task.
    BackupTaskReply(OpaqueMessage),
    /// Requests the receiver's status report.
    Report(OpaqueMessage),
    /// A node's status report, for the cluster overview.
    ReportReply(OpaqueMessage),
    /// Requests the revision of the receiver's system state. The body is empty.
    SystemRevision(OpaqueMessage),
    /// The revision of a node's system state, as a big-endian `u64`.
    SystemRevisionReply(OpaqueMessage),
    /// Requests the receiver's system state if it is newer than the sender's. The body is the
    /// revision of the sender's state, as a big-endian `u64`.
    SystemState(OpaqueMessage),
    /// A node's encoded system state, or an empty body if it has no newer one.
    SystemStateReply(OpaqueMessage),
    /// Publishes messages to the receiver's subscribers, or queries its subscriptions.
    Broadcast(Box<Broadcast>),
    /// The result of a broadcast operation on the sender.
    BroadcastReply(BroadcastReply),
    /// A watch's request for the rows or changes of a quorum keyspace. See
    /// [`crate::quorum::feed`].
    Feed(OpaqueMessage),
    /// A page of rows for a watch, or the reason why the request was rejected.
    FeedReply(OpaqueMessage),
    /// A liveness probe, sent when another request to the receiver is slow.
    Ping(RequestId),
    /// The reply to a ping.
    Pong(RequestId),
    /// How far the sender's storage engine is behind. The receiver paces its writes accordingly.
    WritePressure(WritePressure),
    /// Carries the distributed tracing context for the request with this ID, and is sent just
    /// before that request. The receiver records its span as a child of the given span.
    Trace(RequestId, TraceParent),
}

/// A request or reply whose body is encoded by a higher layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpaqueMessage {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The encoded body. Its format depends on the [`Message`] variant.
    pub body: Bytes,
}

impl Message {
    /// Creates the write that copies existing rows to a replica, as repairs and hints do.
    pub fn write_of_copy(
        request: RequestId,
        rows: WriteRows,
        epoch: Epoch,
        class: TrafficClass,
        time_left: Duration,
        unverified: Option<UnverifiedSender>,
    ) -> Message {
        let hint_for = None;
        let seen = None;
        Message::Write(Write { request, rows, epoch, hint_for, seen, class, time_left, unverified })
    }

    /// Returns the ID of the request that this message replies to, or `None` if the message is not
    /// a reply that carries a request ID.
    pub fn replied_request_id(&self) -> Option<RequestId> {
        match self {
            Message::WriteReply(WriteReply { request, .. })
            | Message::CrdtUpdateReply(CrdtUpdateReply { request, .. })
            | Message::ReadReply(ReadReply { request, .. })
            | Message::ReadKeysReply(ReadKeysReply { request, .. })
            | Message::ScanReply(ScanReply { request, .. })
            | Message::AntiEntropyReply(OpaqueMessage { request, .. })
            | Message::ListReply(ListReply { request, .. })
            | Message::ForwardReply(ForwardReply { request, .. })
            | Message::BroadcastReply(BroadcastReply { request, .. })
            | Message::BackupTaskReply(OpaqueMessage { request, .. })
            | Message::SystemRevisionReply(OpaqueMessage { request, .. })
            | Message::SystemStateReply(OpaqueMessage { request, .. })
            | Message::ReportReply(OpaqueMessage { request, .. })
            | Message::FeedReply(OpaqueMessage { request, .. })
            | Message::Pong(request) => Some(*request),
            _ => None,
        }
    }
}
