//! Messages between nodes, apart from how they are carried.
//!
//! Each request has a [`RequestId`] that only its sender interprets; the reply carries it back.
//! Every message may be lost or reordered, and all but two may be repeated. The first of the two is
//! a forwarded proposal: if it is appended twice, the sessions of the state machine apply it once.
//! The second is a value to be minted: repeated, it would become its own sibling. But streams
//! repeat nothing, and no node sends it again.

mod group;
mod replica;

use bytes::Bytes;

use crate::protocol::clocks::ClockReading;

pub use group::{Ask, Forward};
pub(crate) use group::{
    ForwardRefusal, ForwardReply, GroupMessage, SnapshotChunk, SnapshotRefusal, SnapshotReply, Told,
};
pub(crate) use replica::{
    Answer, Compare, List, ListPage, ListRange, ListReply, Mint, MintReply, Question, Read,
    Refusal, RowList, Scan, ScanPage, ScanReply, TreeAsk, TreeReply,
};
pub use replica::{
    Class, Found, Holding, Page, Rank, ReadReply, RequestId, Stored, Want, Write, WriteReply,
};

/// One message between two nodes.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// The readings of the sender's clocks.
    Time(ClockReading),
    /// Store a record, or hold it for an absent primary; answered by `WriteReply`.
    Write(Write),
    /// The record is durable here, or was refused.
    WriteReply(WriteReply),
    /// Write a value into the siblings of a key; answered by `MintReply`.
    Mint(Mint),
    /// The key's row as it is now, durably, or the reason why the value was not taken.
    MintReply(MintReply),
    /// Report the record of a key; answered by `ReadReply`.
    Read(Read),
    /// The record that this replica holds for the key.
    ReadReply(ReadReply),
    /// List the rows of a partition, in key order; answered by `ScanReply`.
    Scan(Scan),
    /// One page of a partition's rows.
    ScanReply(ScanReply),
    /// A question about the hash tree of a partition, or its rows; answered by `TreeReply`.
    TreeAsk(TreeAsk),
    /// The hashes or rows that were asked for.
    TreeReply(TreeReply),
    /// List rows of a partition for a client; answered by `ListReply`.
    List(List),
    /// One page of what a client wants listed.
    ListReply(ListReply),
    /// One replica of a Raft group to another.
    Group(GroupMessage),
    /// A client's request of a group; answered by `ForwardReply`.
    Forward(Forward),
    /// The answer to a forwarded request, or the reason why there is none.
    ForwardReply(ForwardReply),
    /// Rows of a group for a replica that the log cannot bring up to date; answered by
    /// `SnapshotReply`.
    Snapshot(SnapshotChunk),
    /// Whether they were taken, and which are wanted next.
    SnapshotReply(SnapshotReply),
    /// A part of a backup's work; answered by `ChoreReply`.
    Chore(Chore),
    /// The result of a chore.
    ChoreReply(Chore),
    /// A request for the receiver's report about itself; answered by `ReportReply`.
    Report(Chore),
    /// The report, for the overview of the cluster.
    ReportReply(Chore),
}

/// Work that a node does for another one, or its result. Work for a backup may take minutes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chore {
    /// Echoed in the reply.
    pub request: RequestId,
    /// The chore, or its result, in a form that the message names.
    pub body: Bytes,
}

impl Message {
    /// The request that a reply answers.
    pub fn answers(&self) -> Option<RequestId> {
        match self {
            Message::WriteReply(WriteReply { request, .. })
            | Message::MintReply(MintReply { request, .. })
            | Message::ReadReply(ReadReply { request, .. })
            | Message::ScanReply(ScanReply { request, .. })
            | Message::TreeReply(TreeReply { request, .. })
            | Message::ListReply(ListReply { request, .. })
            | Message::ForwardReply(ForwardReply { request, .. })
            | Message::ChoreReply(Chore { request, .. })
            | Message::ReportReply(Chore { request, .. }) => Some(*request),
            _ => None,
        }
    }
}
