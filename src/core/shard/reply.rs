//! The result of a command, and the encoding used to cache and forward it.

#[cfg(test)]
pub(super) mod tests;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::codec::{Codec, DecodeError, Format, Reader, Writer, codec_enum, encoded_len};
use crate::collection::ValueKind;
use crate::shard::cross_shard::CrossShardReply;
use crate::shard::rejection::WriteRejection;
use crate::shard::stored::StoredValue;
use crate::types::{Expiry, Key, Revision};
use crate::version::fields::FieldResult;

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
pub type TxnOpResults = SmallVec<TxnOpResult, 1>;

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
    /// added or removed. For a hash update, the number of its changes that were not removals of
    /// missing fields. Zero for other actions.
    pub count: i64,
    /// The number of elements after an update of a set or a hash.
    pub elements: u32,
    /// The expiry of the value after the operation, if any.
    pub expires_at: Option<Expiry>,
    /// For a hash update, the result of each change.
    pub fields: Box<[FieldResult]>,
}

const FORMAT: Format = Format { name: "a reply", version: 1 };

codec_enum! { CommandReply {
    1 => (CommandReply::Written { revision, results }) revision, results;
    2 => (CommandReply::RangeDeleted { deleted, reached }) deleted, reached;
    3 => (CommandReply::Called { revision, reply }) revision, reply;
    4 => (CommandReply::Rejected(rejection)) rejection;
    5 => (CommandReply::CrossShard(reply)) reply;
} }

/// The flags in the first byte of an encoded [`TxnOpResult`].
const EXISTED: u8 = 1;
const HAS_FIELDS: u8 = 2;

/// A result is part of replies, sessions and commands, each of which has its own version. A flag
/// therefore marks `fields`, which only an action of protocol version 2 can fill.
impl Codec for TxnOpResult {
    fn write(&self, writer: &mut Writer<'_>) {
        let has_fields = !self.fields.is_empty();
        writer.write_byte((u8::from(self.existed) * EXISTED) | (u8::from(has_fields) * HAS_FIELDS));
        self.created.write(writer);
        self.value_bytes.write(writer);
        self.previous.write(writer);
        self.kind.write(writer);
        self.count.write(writer);
        self.elements.write(writer);
        self.expires_at.write(writer);
        if has_fields {
            writer.write_list(&self.fields);
        }
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let invalid = |problem| DecodeError::Invalid { field: "TxnOpResult.flags", problem };
        let flags = reader.read_byte("TxnOpResult.flags")?;
        if flags & !(EXISTED | HAS_FIELDS) != 0 {
            return Err(invalid("has unknown bits"));
        }
        let mut result = TxnOpResult {
            existed: flags & EXISTED != 0,
            created: Codec::read(reader, "TxnOpResult.created")?,
            value_bytes: Codec::read(reader, "TxnOpResult.value_bytes")?,
            previous: Codec::read(reader, "TxnOpResult.previous")?,
            kind: Codec::read(reader, "TxnOpResult.kind")?,
            count: Codec::read(reader, "TxnOpResult.count")?,
            elements: Codec::read(reader, "TxnOpResult.elements")?,
            expires_at: Codec::read(reader, "TxnOpResult.expires_at")?,
            fields: Box::default(),
        };
        if flags & HAS_FIELDS != 0 {
            result.fields = Vec::read(reader, "TxnOpResult.fields")?.into();
            if result.fields.is_empty() {
                return Err(invalid("announces fields that are missing"));
            }
        }
        Ok(result)
    }
}

impl CommandReply {
    /// Returns the reply to an executed command that has no operations on keys.
    pub(super) fn without_results(revision: Revision) -> CommandReply {
        CommandReply::Written { revision, results: TxnOpResults::new() }
    }

    /// Returns the reply to an executed command whose only result is a number.
    pub(super) fn with_count(revision: Revision, count: u64) -> CommandReply {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        let results = [TxnOpResult { count, ..TxnOpResult::default() }].into();
        CommandReply::Written { revision, results }
    }

    /// Returns whether a retry of the command must get the same reply.
    pub(super) fn is_final(&self) -> bool {
        use WriteRejection::{Conflict, Restricted, ResultsTooLarge};
        !matches!(self, CommandReply::Rejected(Conflict | Restricted(_) | ResultsTooLarge { .. }))
    }

    /// Returns whether the command, or the attempt of a transaction that it decides, wrote no key.
    pub fn is_rejection(&self) -> bool {
        matches!(
            self,
            CommandReply::Rejected(_)
                | CommandReply::CrossShard(CrossShardReply::Decided { is_committed: false, .. })
        )
    }

    /// Returns whether the results of the command's operations contain a stored value.
    pub fn has_values(&self) -> bool {
        let results = match self {
            CommandReply::Written { results, .. } => &results[..],
            CommandReply::CrossShard(CrossShardReply::Prepared { results, .. }) => &results[..],
            CommandReply::CrossShard(CrossShardReply::Decided { reply, .. }) => {
                return reply.has_values();
            }
            _ => return false,
        };
        results.iter().any(|result| result.previous.is_some())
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
        FORMAT.encode(self)
    }

    /// Returns the length of the encoded reply, including its version byte.
    pub(super) fn encoded_len(&self) -> usize {
        1 + encoded_len(&|writer| self.write(writer))
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or use a format that this binary does not support.
    pub fn decode(bytes: &[u8]) -> Result<CommandReply, DecodeError> {
        FORMAT.decode(Reader::new(bytes))
    }
}
