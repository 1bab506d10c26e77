//! The commands and replies of the two-phase commit protocol, and their encoding.

use bytes::BufMut;

use crate::shard::codec::{DecodeError, Reader, put_list, put_option};
use crate::shard::command::{TxnOp, TxnOps, put_txn_op, read_txn_op};
use crate::shard::cross_shard::{TransactionActivity, TransactionId};
use crate::shard::rejection::WriteRejection;
use crate::shard::reply::{CommandReply, TxnOpResult, put_txn_op_result, read_txn_op_result};
use crate::types::{PartitionId, Revision, Timestamp};

/// One step of a transaction across shards, as a command for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrossShardCommand {
    /// Evaluates a participant's operations and locks their keys. The reply has their results.
    ///
    /// A duplicate that arrives after the transaction has been resolved is prepared again. It is
    /// then discarded, because the decision names the revision of the original.
    Prepare {
        /// The transaction.
        id: TransactionId,
        /// The shard that decides the transaction.
        home: PartitionId,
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
    },
    /// Caches a participant's rejection in the client's session on the home shard, unless the
    /// session has a reply already. The rejection may have been caused by an earlier attempt of
    /// the same request, which has committed.
    ///
    /// A conflict is temporary and is never cached, so rejecting with one only looks up the reply.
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
}

const COMMAND_PREPARE: u8 = 1;
const COMMAND_COMMIT: u8 = 2;
const COMMAND_REJECT: u8 = 3;
const COMMAND_RECOVER: u8 = 4;
const COMMAND_RESOLVE: u8 = 5;
const COMMAND_FORGET: u8 = 6;
const COMMAND_PAUSE: u8 = 7;

const REPLY_DECIDED: u8 = 1;
const REPLY_FENCED: u8 = 2;
const REPLY_RECOVERED: u8 = 3;
const REPLY_ACTIVITY: u8 = 4;

impl CrossShardCommand {
    /// Returns the operations that the command evaluates.
    pub(crate) fn ops(&self) -> &[TxnOp] {
        match self {
            CrossShardCommand::Prepare { ops, .. } | CrossShardCommand::Commit { ops, .. } => ops,
            _ => &[],
        }
    }

    pub(in crate::shard) fn encoded_len(&self) -> usize {
        let mut out = Vec::new();
        self.encode(&mut out);
        out.len()
    }

    pub(in crate::shard) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            CrossShardCommand::Prepare { id, home, ops } => {
                out.put_u8(COMMAND_PREPARE);
                put_id(id, out);
                put_shard(home, out);
                put_list(ops.iter(), out, put_txn_op);
            }
            CrossShardCommand::Commit { id, participants, ops, results } => {
                out.put_u8(COMMAND_COMMIT);
                put_id(id, out);
                put_list(participants.iter(), out, put_participant);
                put_list(ops.iter(), out, put_txn_op);
                put_list(results.iter(), out, |result, out| {
                    put_option(result.as_ref(), out, put_txn_op_result);
                });
            }
            CrossShardCommand::Reject(rejection) => {
                out.put_u8(COMMAND_REJECT);
                rejection.encode(out);
            }
            CrossShardCommand::Recover { id, shard } => {
                out.put_u8(COMMAND_RECOVER);
                put_id(id, out);
                put_shard(shard, out);
            }
            CrossShardCommand::Resolve(resolutions) => {
                out.put_u8(COMMAND_RESOLVE);
                put_list(resolutions.iter(), out, |resolution, out| {
                    put_id(&resolution.id, out);
                    put_committed(resolution.committed, out);
                });
            }
            CrossShardCommand::Forget(ids) => {
                out.put_u8(COMMAND_FORGET);
                put_list(ids.iter(), out, put_id);
            }
            CrossShardCommand::Pause(duration_ms) => {
                out.put_u8(COMMAND_PAUSE);
                out.put_u32_le(*duration_ms);
            }
        }
    }

    pub(in crate::shard) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.read_u8()? {
            COMMAND_PREPARE => CrossShardCommand::Prepare {
                id: read_id(reader)?,
                home: read_shard(reader)?,
                ops: reader.read_list(read_txn_op)?,
            },
            COMMAND_COMMIT => {
                let id = read_id(reader)?;
                let participants = reader.read_list(read_participant)?;
                let ops: TxnOps = reader.read_list(read_txn_op)?;
                let results: Vec<_> = reader.read_list(|reader| {
                    reader.read_option("a participant's result", read_txn_op_result)
                })?;
                if results.iter().filter(|result| result.is_none()).count() != ops.len() {
                    let reason = "a commit does not have one missing result for each operation";
                    return Err(DecodeError::Malformed { reason });
                }
                CrossShardCommand::Commit { id, participants, ops, results }
            }
            COMMAND_REJECT => {
                let kind = reader.read_u8()?;
                CrossShardCommand::Reject(WriteRejection::decode(kind, reader)?)
            }
            COMMAND_RECOVER => {
                CrossShardCommand::Recover { id: read_id(reader)?, shard: read_shard(reader)? }
            }
            COMMAND_RESOLVE => CrossShardCommand::Resolve(reader.read_list(|reader| {
                let id = read_id(reader)?;
                Ok(Resolution { id, committed: read_committed(reader)? })
            })?),
            COMMAND_FORGET => CrossShardCommand::Forget(reader.read_list(read_id)?),
            COMMAND_PAUSE => CrossShardCommand::Pause(reader.read_u32()?),
            kind => return Err(DecodeError::UnknownKind { what: "a transaction command", kind }),
        })
    }
}

impl CrossShardReply {
    pub(in crate::shard) fn encoded_len(&self) -> usize {
        1 + match self {
            CrossShardReply::Decided { reply, .. } => 1 + reply.encoded_len(),
            CrossShardReply::Fenced(_) => 8,
            CrossShardReply::Recovered(committed) => 1 + committed.map_or(0, |_| 8),
            CrossShardReply::Activity(_) => 2 * 8,
        }
    }

    pub(in crate::shard) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            CrossShardReply::Decided { is_committed, reply } => {
                out.put_u8(REPLY_DECIDED);
                out.put_u8(u8::from(*is_committed));
                reply.encode_into(out);
            }
            CrossShardReply::Fenced(fence) => {
                out.put_u8(REPLY_FENCED);
                out.put_u64_le(fence.0);
            }
            CrossShardReply::Recovered(committed) => {
                out.put_u8(REPLY_RECOVERED);
                put_committed(*committed, out);
            }
            CrossShardReply::Activity(activity) => {
                out.put_u8(REPLY_ACTIVITY);
                out.put_u64_le(activity.last_commit.0);
                out.put_u64_le(activity.prepared);
            }
        }
    }

    /// Decodes the rest of the input.
    pub(in crate::shard) fn decode(mut reader: Reader<'_>) -> Result<Self, DecodeError> {
        let reply = match reader.read_u8()? {
            REPLY_DECIDED => {
                let is_committed = reader.read_flag("a decision")?;
                let reply = CommandReply::decode_for_client(reader.into_remaining())?;
                return Ok(CrossShardReply::Decided { is_committed, reply: Box::new(reply) });
            }
            REPLY_FENCED => CrossShardReply::Fenced(Timestamp(reader.read_u64()?)),
            REPLY_RECOVERED => CrossShardReply::Recovered(read_committed(&mut reader)?),
            REPLY_ACTIVITY => CrossShardReply::Activity(TransactionActivity {
                last_commit: Revision(reader.read_u64()?),
                prepared: reader.read_u64()?,
            }),
            kind => return Err(DecodeError::UnknownKind { what: "a transaction reply", kind }),
        };
        reader.finish(reply)
    }
}

fn put_committed(committed: Option<Revision>, out: &mut Vec<u8>) {
    put_option(committed.as_ref(), out, |revision, out| out.put_u64_le(revision.0));
}

fn read_committed(reader: &mut Reader<'_>) -> Result<Option<Revision>, DecodeError> {
    reader.read_option("a decision", |reader| reader.read_u64().map(Revision))
}

pub(super) fn put_participant(participant: &Participant, out: &mut Vec<u8>) {
    put_shard(&participant.shard, out);
    out.put_u64_le(participant.prepared_at.0);
}

pub(super) fn read_participant(reader: &mut Reader<'_>) -> Result<Participant, DecodeError> {
    Ok(Participant { shard: read_shard(reader)?, prepared_at: Revision(reader.read_u64()?) })
}

pub(super) fn put_id(id: &TransactionId, out: &mut Vec<u8>) {
    out.put_u64_le(id.started.0);
    out.put_u64_le(id.nonce);
}

pub(super) fn read_id(reader: &mut Reader<'_>) -> Result<TransactionId, DecodeError> {
    Ok(TransactionId { started: Timestamp(reader.read_u64()?), nonce: reader.read_u64()? })
}

pub(super) fn put_shard(shard: &PartitionId, out: &mut Vec<u8>) {
    out.put_u32_le(u32::from(shard.0));
}

pub(super) fn read_shard(reader: &mut Reader<'_>) -> Result<PartitionId, DecodeError> {
    let shard = u16::try_from(reader.read_u32()?);
    shard.map(PartitionId).or(Err(DecodeError::Malformed { reason: "a shard is out of range" }))
}
