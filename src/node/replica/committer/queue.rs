//! The queue before the log, and the batch that one commit makes of it: rows, writes that are to be
//! minted, and records of Raft groups. Each has an address for the outcome.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use crate::node::peers::pending::Owner;
use crate::protocol::message::{Rank, Refusal, RequestId, Stored};
use crate::protocol::version::dvv::{Context, Siblings};
use crate::protocol::version::merging::Change;
use crate::storage::wal::LogRecord;
use crate::types::{Moment, NodeId, PartitionId, Record, Row, Version};

/// The address for the outcome of a row, or of records of groups.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// An operation that this node coordinates; where its writer told which version it had seen,
    /// it is to hear of another one that the row meets.
    Own(RequestId, Option<Version>),
    /// A peer's request; the same.
    Peer(NodeId, RequestId, Option<Version>),
    /// A peer's request to mint a write.
    Minted(NodeId, RequestId),
    /// A task of this node that has a write minted.
    Writer(oneshot::Sender<Result<Record, Refusal>>),
    /// A task of this node.
    Waiter(oneshot::Sender<Result<(), Refusal>>),
    /// Nobody: another row of the same page is waited for.
    Nobody,
}

impl ReplyTo {
    /// Whether the row is a client's write on its way to its replicas, and not a copy of one.
    pub(crate) fn is_writer(&self) -> bool {
        self.owner() == Some(Owner::Write)
    }

    fn owner(&self) -> Option<Owner> {
        let (ReplyTo::Own(request, _) | ReplyTo::Peer(_, request, _)) = self else { return None };
        Owner::of(*request).map(|(owner, _)| owner)
    }

    pub(super) fn seen(&self) -> Option<Version> {
        let (ReplyTo::Own(_, seen) | ReplyTo::Peer(_, _, seen)) = self else { return None };
        *seen
    }
}

/// A client's change to a row that is joined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mint {
    pub(crate) change: Change,
    /// The versions that the writer had seen, if it gave any.
    pub(crate) context: Option<Context>,
}

#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) row: Row,
    /// The change that is to be minted here, if there is one. It takes the place of the row's
    /// record.
    pub(crate) mint: Option<Mint>,
    pub(crate) partition: PartitionId,
    /// When nobody waits for it any more.
    pub(crate) expires: Moment,
    pub(crate) reply_to: ReplyTo,
}

impl Submission {
    /// Bytes that it stands for against limits.
    pub(super) fn cost_bytes(&self) -> usize {
        match &self.mint {
            Some(mint) => self.row.key.0.len() + mint.change.size_bytes(),
            None => self.row.cost_bytes(),
        }
    }
}

/// One entry of the queue, which is in order of arrival.
#[derive(Debug)]
pub(super) enum Queued {
    Row(Submission),
    Groups(Vec<LogRecord>, ReplyTo),
}

impl Queued {
    /// Whether it leaves less than there was, so that a full disk takes it: a delete.
    pub(super) fn frees_room(&self) -> bool {
        match self {
            Queued::Row(Submission { mint: Some(mint), .. }) => match &mint.change {
                Change::Delete => true,
                Change::Elements { added, .. } => added.is_empty(),
                Change::Put(_) | Change::Add(_) => false,
            },
            Queued::Row(Submission { row, .. }) if row.keyspace.merge().joins() => {
                Siblings::of_record(&row.record).is_ok_and(|row| row.values().next().is_none())
            }
            Queued::Row(Submission { row, .. }) => row.record.value.is_none(),
            Queued::Groups(..) => true,
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) waiting: Vec<Queued>,
    /// Records of all that waits.
    pub(super) records: usize,
    /// Whether records of groups are among them.
    pub(super) has_gathered: bool,
    /// Bytes of the rows that were submitted one by one.
    pub(super) bytes: usize,
    pub(super) closed: bool,
}

/// The outcome of a submission that is durable and visible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Committed {
    pub(crate) stored: Stored,
    /// Of a row of siblings: what is held now.
    pub(crate) record: Option<Record>,
}

/// Where a row of a commit lies, and how it came. Single rows have theirs in the order of the rows.
#[derive(Debug)]
pub(super) struct Placed {
    pub(super) partition: PartitionId,
    pub(super) origin: Origin,
    /// Which of the replies tells of it.
    pub(super) reply: usize,
    /// The version that its writer had seen, if it told.
    pub(super) seen: Option<Version>,
    /// Set for a write that is minted here; the row names its key only.
    pub(super) mint: Option<Mint>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// From its writer, who is told how it stands.
    Writer,
    /// From a reader that may be waiting to answer with it, and is told how it stands.
    Reader,
    /// From another replica.
    Copy,
    /// As one that is joined, or with others of a group: how it stands is nobody's question.
    Other,
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) records: Vec<LogRecord>,
    pub(super) placed: Vec<Placed>,
    pub(super) replies: Vec<ReplyTo>,
}

/// The outcome of a commit, by reply.
#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) met: BTreeMap<usize, Version>,
    /// How rows stand that are not the newest of their keys.
    pub(super) ranks: BTreeMap<usize, Rank>,
    pub(super) joined: BTreeMap<usize, Result<Record, Refusal>>,
}

impl Outcomes {
    pub(super) fn of(&mut self, reply: usize) -> Result<Committed, Refusal> {
        let record = self.joined.remove(&reply).transpose()?;
        let rank = self.ranks.get(&reply).copied().unwrap_or_default();
        Ok(Committed { stored: Stored { met: self.met.get(&reply).copied(), rank }, record })
    }
}

impl Batch {
    pub(super) fn add_row(&mut self, submission: Submission) {
        let Submission { row, mint, partition, reply_to, .. } = submission;
        let joins = row.keyspace.merge().joins();
        let origin = match reply_to.owner() {
            _ if joins => Origin::Other,
            Some(Owner::Write) => Origin::Writer,
            Some(Owner::Read) => Origin::Reader,
            _ => Origin::Copy,
        };
        let reply = self.replies.len();
        let seen = reply_to.seen().filter(|_| !joins);
        self.placed.push(Placed { partition, origin, reply, seen, mint });
        self.records.push(LogRecord::Row(row));
        self.replies.push(reply_to);
    }
}
