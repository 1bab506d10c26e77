//! The commands and replies of the two-phase commit protocol, and their encoding.

use crate::codec::{DecodeError, codec_enum, codec_structs};
use crate::shard::command::{TxnOp, TxnOps};
use crate::shard::cross_shard::{Priority, TransactionActivity, TransactionId};
use crate::shard::rejection::WriteRejection;
use crate::shard::reply::{CommandReply, TxnOpResult};
use crate::types::{PartitionId, Revision, Timestamp};

/// One step of a transaction across shards, as a command for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrossShardCommand {
    /// Evaluates a participant's operations and locks their keys. The reply is
    /// [`CrossShardReply::Prepared`] or a rejection.
    ///
    /// A duplicate that arrives after the transaction has been resolved is prepared again. It is
    /// then discarded, because the decision names the revision of the original.
    Prepare {
        /// The transaction.
        id: TransactionId,
        /// The shard that decides the transaction.
        home: PartitionId,
        /// The request's priority. Before proposing the command, the leader checks its lock queue
        /// for conflicting reservations of older requests.
        priority: Priority,
        /// The operations on this shard's keys.
        ops: TxnOps,
    },
    /// Executes the home shard's operations and records the decision. All participants must have
    /// prepared. The reply is [`CrossShardReply::Decided`].
    Commit {
        /// The transaction.
        id: TransactionId,
        /// The other shards of the transaction.
        participants: Vec<Participant>,
        /// The operations on the home shard's keys.
        ops: TxnOps,
        /// One element for each operation of the transaction: the result from its participant, or
        /// `None` for the next of `ops`. The home shard caches all results in the client's session.
        results: Vec<Option<TxnOpResult>>,
        /// What all participants together will write. The home shard applies the write limit to the
        /// whole transaction, and its leader admits the whole transaction's rewrites.
        prepared_size: WriteSize,
    },
    /// Caches a participant's rejection in the client's session on the home shard, unless the
    /// session has a reply already. The rejection may have been caused by an earlier attempt of
    /// the same request, which has committed.
    ///
    /// Conflicts and restrictions are temporary and are never cached. For those, the command only
    /// looks up the session's reply.
    Reject(WriteRejection),
    /// Asks the home shard for its decision, and cancels the transaction if there is none. The
    /// reply is [`CrossShardReply::Recovered`].
    Recover {
        /// The transaction.
        id: TransactionId,
        /// The participant that asks.
        shard: PartitionId,
    },
    /// Applies or discards prepared transactions. Those that are not prepared are skipped.
    ///
    /// An entry applies at most one transaction, so that the write limit bounds its rows. It stops
    /// before a second one, and the reply is then [`CrossShardReply::PartlyResolved`].
    Resolve(Vec<Resolution>),
    /// Removes decisions whose participants have all resolved them.
    Forget(Vec<TransactionId>),
    /// Rejects prepares for this many milliseconds, or ends such a pause if it is 0. The reply is
    /// [`CrossShardReply::Activity`].
    Pause(u32),
}

/// The decision of a home shard, as sent to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// The transaction.
    pub id: TransactionId,
    /// The revision of the participant's prepare that has committed, or `None` if the transaction
    /// was cancelled.
    pub committed: Option<Revision>,
}

/// A shard that has prepared a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participant {
    /// The shard.
    pub shard: PartitionId,
    /// The shard's revision when it prepared the transaction.
    pub prepared_at: Revision,
}

/// The amount of data that a transaction, or a part of it, writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteSize {
    /// The bytes that count toward the [write limit](crate::shard::machine::max_txn_write_bytes).
    pub written_bytes: u64,
    /// The part of `written_bytes` that appends and TTL changes copy from stored values.
    pub copied_bytes: u64,
}

impl WriteSize {
    pub(in crate::shard) fn include(&mut self, other: WriteSize) {
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
        self.copied_bytes = self.copied_bytes.saturating_add(other.copied_bytes);
    }
}

/// The reply to a [`CrossShardCommand`] that does not return the results of operations alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrossShardReply {
    /// The home shard's decision.
    Decided {
        /// Whether the participants must apply this attempt.
        is_committed: bool,
        /// The reply for the client. It can be a success although this attempt did not commit, if
        /// an earlier attempt with the same session and sequence number did.
        reply: Box<CommandReply>,
    },
    /// The attempt can no longer commit, because it started at or before the home shard's fence.
    Fenced(Timestamp),
    /// The value for [`Resolution::committed`]. It never changes while the participant still has
    /// the original prepare.
    Recovered(Option<Revision>),
    /// The shard's activity.
    Activity(TransactionActivity),
    /// The participant has locked its keys.
    Prepared {
        /// The revision of the prepare.
        revision: Revision,
        /// One result for each of the participant's operations.
        results: Vec<TxnOpResult>,
        /// What the participant will write if the transaction commits.
        size: WriteSize,
    },
    /// Some transactions of a [`CrossShardCommand::Resolve`] are still prepared.
    PartlyResolved,
}

impl CrossShardCommand {
    /// Returns the operations that the command evaluates.
    pub(crate) fn ops(&self) -> &[TxnOp] {
        match self {
            CrossShardCommand::Prepare { ops, .. } | CrossShardCommand::Commit { ops, .. } => ops,
            _ => &[],
        }
    }
}

codec_enum! { CrossShardCommand {
    1 => (CrossShardCommand::Prepare { id, home, priority, ops }) id, home, priority, ops;
    2 => (CrossShardCommand::Commit { id, participants, ops, results, prepared_size })
        id, participants, ops, results, prepared_size;
    3 => (CrossShardCommand::Reject(rejection)) rejection;
    4 => (CrossShardCommand::Recover { id, shard }) id, shard;
    5 => (CrossShardCommand::Resolve(resolutions)) resolutions;
    6 => (CrossShardCommand::Forget(ids)) ids;
    7 => (CrossShardCommand::Pause(duration_ms)) duration_ms;
} }

codec_enum! { CrossShardReply {
    1 => (CrossShardReply::Decided { is_committed, reply })
        is_committed, reply then check_is_for_client;
    2 => (CrossShardReply::Fenced(fence)) fence;
    3 => (CrossShardReply::Recovered(committed)) committed;
    4 => (CrossShardReply::Activity(activity)) activity;
    5 => (CrossShardReply::Prepared { revision, results, size }) revision, results, size;
    6 => (CrossShardReply::PartlyResolved);
} }

codec_structs! {
    TransactionId { started, nonce }
    Resolution { id, committed }
    Participant { shard, prepared_at }
    WriteSize { written_bytes, copied_bytes }
    TransactionActivity { last_commit, prepared }
}

/// Checks that a decoded commit has one missing result for each of its operations.
pub(in crate::shard) fn check_commit_results(
    command: Box<CrossShardCommand>,
) -> Result<Box<CrossShardCommand>, DecodeError> {
    if let CrossShardCommand::Commit { ops, results, .. } = &*command
        && results.iter().filter(|result| result.is_none()).count() != ops.len()
    {
        let problem = "does not have one missing result for each operation";
        return Err(DecodeError::Invalid { field: "CrossShardCommand.results", problem });
    }
    Ok(command)
}

fn check_is_for_client(reply: Box<CommandReply>) -> Result<Box<CommandReply>, DecodeError> {
    if matches!(*reply, CommandReply::CrossShard(_)) {
        let problem = "is not a reply for a client";
        return Err(DecodeError::Invalid { field: "CrossShardReply.reply", problem });
    }
    Ok(reply)
}
