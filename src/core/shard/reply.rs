//! The result of a command, and the encoding used to cache and forward it.

#[cfg(test)]
pub(super) mod tests;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use crate::shard::codec::{
    COUNT_BYTES, DecodeError, Reader, bytes_len, put_bytes, put_list, put_option,
};
use crate::shard::cross_shard::CrossShardReply;
use crate::shard::rejection::WriteRejection;
use crate::shard::stored::{StoredValue, ValueKind};
use crate::types::{Expiry, Key, Revision};

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReply {
    /// The command was executed.
    Written {
        /// The revision of the write. The exception is a command whose only writes were set updates
        /// that neither added nor removed anything. For such a command, this is the latest revision
        /// at which one of those sets was changed.
        revision: Revision,
        /// One result per operation. Empty if this is the cached reply to a retry, and the results
        /// were too large to cache.
        results: TxnOpResults,
    },
    /// A range delete was executed.
    RangeDeleted {
        /// The number of keys that were deleted.
        deleted: u32,
        /// The last key of the batch, if the range has more values. An atomic range delete has then
        /// deleted nothing.
        reached: Option<Key>,
    },
    /// The writes of a procedure's call were applied.
    Called {
        /// The revision of the writes.
        revision: Revision,
        /// The procedure's reply. `None` if it was too large to replicate or to cache.
        reply: Option<Bytes>,
    },
    /// The command was rejected and changed nothing.
    Rejected(WriteRejection),
    /// The reply to a step of a transaction across shards. It is never cached in a session.
    CrossShard(CrossShardReply),
}

/// The results of a transaction. Most commands have only one, which needs no allocation.
pub type TxnOpResults = SmallVec<[TxnOpResult; 1]>;

/// The result of one operation of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnOpResult {
    /// Whether the key had a value before the operation.
    pub existed: bool,
    /// The creation revision of the value after the operation, or `None` if there is no value.
    pub created: Option<Revision>,
    /// The size of the value after the operation, or 0 if there is none.
    pub value_bytes: u64,
    /// The value before the operation, for actions that return it. `None` in the cached reply to a
    /// retry if the original reply was too large to cache in full.
    pub previous: Option<Bytes>,
    /// The format of the key's value. For actions that return the previous value, this describes
    /// the previous value. For all other actions, it describes the new value.
    pub kind: ValueKind,
    /// For an increment, the resulting value. For a set update, the number of elements that were
    /// added or removed. Zero for other actions.
    pub count: i64,
    /// The number of elements in the set after a set update.
    pub elements: u32,
    /// The expiry of the value after the operation, if any.
    pub expires_at: Option<Expiry>,
}

/// The format version of an encoded reply.
const VERSION: u8 = 1;

// The kind bytes of replies. `rejection.rs` defines the other kinds.
const KIND_WRITTEN: u8 = 1;
/// The kind byte of the reply to a range delete.
const KIND_RANGE_DELETED: u8 = 17;
const KIND_CROSS_SHARD: u8 = 14;
const KIND_CALLED: u8 = 18;

// The bits of the first byte of an encoded `TxnOpResult`. Absent fields are omitted, so that a
// session can cache the results of a large transaction.
const FLAG_EXISTED: u8 = 1;
const FLAG_IS_SET: u8 = 1 << 1;
const FLAG_CREATED: u8 = 1 << 2;
const FLAG_PREVIOUS: u8 = 1 << 3;
const FLAG_EXPIRY: u8 = 1 << 4;
const FLAG_COUNTS: u8 = 1 << 5;
const FLAG_IS_COLLECTION: u8 = 1 << 6;

impl CommandReply {
    /// Returns the reply to an executed command that has no operations on keys.
    pub(super) fn without_results(revision: Revision) -> CommandReply {
        CommandReply::Written { revision, results: TxnOpResults::new() }
    }

    /// Shrinks a reply whose encoding exceeds `max_bytes`, for caching in a session.
    ///
    /// Values are dropped first. If that is not enough, the per-operation results are dropped too.
    #[must_use]
    pub(crate) fn truncated_to_fit(self, max_bytes: usize) -> CommandReply {
        if self.encoded_len() <= max_bytes {
            return self;
        }
        match self {
            CommandReply::Written { revision, mut results } => {
                if results.iter().all(|result| result.previous.is_none()) {
                    return CommandReply::without_results(revision);
                }
                results.iter_mut().for_each(|result| result.previous = None);
                CommandReply::Written { revision, results }.truncated_to_fit(max_bytes)
            }
            CommandReply::Rejected(WriteRejection::ConditionFailed { op_index, current }) => {
                let current = current.map(|current| StoredValue { value: None, ..current });
                CommandReply::Rejected(WriteRejection::ConditionFailed { op_index, current })
            }
            CommandReply::Called { revision, .. } => CommandReply::Called { revision, reply: None },
            other => other,
        }
    }

    /// Encodes the reply.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.encode_into(&mut out);
        out.into()
    }

    /// Appends the encoded reply to `out`.
    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        out.put_u8(VERSION);
        match self {
            CommandReply::Written { revision, results } => {
                out.put_u8(KIND_WRITTEN);
                out.put_u64_le(revision.0);
                put_list(results.iter(), out, put_txn_op_result);
            }
            CommandReply::RangeDeleted { deleted, reached } => {
                out.put_u8(KIND_RANGE_DELETED);
                out.put_u32_le(*deleted);
                put_option(reached.as_ref(), out, |key, out| put_bytes(key.as_bytes(), out));
            }
            CommandReply::Called { revision, reply } => {
                out.put_u8(KIND_CALLED);
                out.put_u64_le(revision.0);
                put_option(reply.as_ref(), out, |reply, out| put_bytes(reply, out));
            }
            CommandReply::Rejected(rejection) => rejection.encode(out),
            CommandReply::CrossShard(reply) => {
                out.put_u8(KIND_CROSS_SHARD);
                reply.encode(out);
            }
        }
    }

    /// Returns the length of the encoded reply.
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            CommandReply::Written { results, .. } => {
                2 + 8 + COUNT_BYTES + results.iter().map(txn_op_result_len).sum::<usize>()
            }
            CommandReply::RangeDeleted { reached, .. } => {
                2 + 4 + 1 + reached.as_ref().map_or(0, |key| COUNT_BYTES + key.as_bytes().len())
            }
            CommandReply::Called { reply, .. } => 2 + 8 + 1 + reply.as_ref().map_or(0, bytes_len),
            CommandReply::Rejected(rejection) => 1 + rejection.encoded_len(),
            CommandReply::CrossShard(reply) => 2 + reply.encoded_len(),
        }
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or use a format that this binary does not support.
    pub fn decode(bytes: &[u8]) -> Result<CommandReply, DecodeError> {
        match bytes {
            [VERSION, KIND_CROSS_SHARD, rest @ ..] => {
                CrossShardReply::decode(Reader::new(rest)).map(CommandReply::CrossShard)
            }
            _ => CommandReply::decode_for_client(bytes),
        }
    }

    /// Decodes a reply that is not a [`CommandReply::CrossShard`].
    pub(super) fn decode_for_client(bytes: &[u8]) -> Result<CommandReply, DecodeError> {
        let mut reader = Reader::with_version_check("a reply", VERSION, bytes)?;
        let reply = match reader.read_u8()? {
            KIND_WRITTEN => CommandReply::Written {
                revision: Revision(reader.read_u64()?),
                results: reader.read_list(read_txn_op_result)?,
            },
            KIND_RANGE_DELETED => CommandReply::RangeDeleted {
                deleted: reader.read_u32()?,
                reached: reader.read_option("a batch's last key", |reader| {
                    reader.read_slice().map(Key::new)
                })?,
            },
            KIND_CALLED => CommandReply::Called {
                revision: Revision(reader.read_u64()?),
                reply: reader.read_option("a call's reply", Reader::read_bytes)?,
            },
            kind => CommandReply::Rejected(WriteRejection::decode(kind, &mut reader)?),
        };
        reader.finish(reply)
    }
}

/// Returns the first byte of the encoding of `result`.
fn result_flags(result: &TxnOpResult) -> u8 {
    let flag = |flag: u8, is_present: bool| if is_present { flag } else { 0 };
    flag(FLAG_EXISTED, result.existed)
        | flag(FLAG_IS_SET, result.kind == ValueKind::InlineSet)
        | flag(FLAG_IS_COLLECTION, result.kind == ValueKind::Collection)
        | flag(FLAG_CREATED, result.created.is_some())
        | flag(FLAG_PREVIOUS, result.previous.is_some())
        | flag(FLAG_EXPIRY, result.expires_at.is_some())
        | flag(FLAG_COUNTS, result.count != 0 || result.elements != 0)
}

/// Returns the number of bytes that [`put_txn_op_result`] writes.
fn txn_op_result_len(result: &TxnOpResult) -> usize {
    let counts_len = if result_flags(result) & FLAG_COUNTS != 0 { 8 + 4 } else { 0 };
    let optional_len = result.created.map_or(0, |_| 8)
        + result.previous.as_ref().map_or(0, bytes_len)
        + result.expires_at.map_or(0, |_| 8);
    1 + 8 + optional_len + counts_len
}

pub(super) fn put_txn_op_result(result: &TxnOpResult, out: &mut Vec<u8>) {
    let flags = result_flags(result);
    out.put_u8(flags);
    out.put_u64_le(result.value_bytes);
    if let Some(created) = result.created {
        out.put_u64_le(created.0);
    }
    if let Some(previous) = &result.previous {
        put_bytes(previous, out);
    }
    if let Some(expiry) = result.expires_at {
        out.put_u64_le(expiry.0);
    }
    if flags & FLAG_COUNTS != 0 {
        out.put_i64_le(result.count);
        out.put_u32_le(result.elements);
    }
}

pub(super) fn read_txn_op_result(reader: &mut Reader<'_>) -> Result<TxnOpResult, DecodeError> {
    let flags = reader.read_u8()?;
    let has = |flag: u8| flags & flag != 0;
    let result = TxnOpResult {
        existed: has(FLAG_EXISTED),
        kind: match (has(FLAG_IS_SET), has(FLAG_IS_COLLECTION)) {
            (true, _) => ValueKind::InlineSet,
            (false, true) => ValueKind::Collection,
            (false, false) => ValueKind::String,
        },
        value_bytes: reader.read_u64()?,
        created: has(FLAG_CREATED).then(|| reader.read_u64().map(Revision)).transpose()?,
        previous: has(FLAG_PREVIOUS).then(|| reader.read_bytes()).transpose()?,
        expires_at: has(FLAG_EXPIRY).then(|| reader.read_expiry()).transpose()?,
        count: if has(FLAG_COUNTS) { reader.read_i64()? } else { 0 },
        elements: if has(FLAG_COUNTS) { reader.read_u32()? } else { 0 },
    };
    // Reject unknown and superfluous flags, so that each result has exactly one valid encoding.
    if result_flags(&result) != flags {
        return Err(DecodeError::Malformed {
            reason: "the flags of an encoded operation result do not match the fields it contains",
        });
    }
    Ok(result)
}
