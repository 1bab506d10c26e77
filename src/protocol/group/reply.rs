//! The result of a command, and the encoding used to cache and forward it.

#[cfg(test)]
pub(super) mod tests;

use bytes::{BufMut, Bytes};

use crate::protocol::group::codec::{
    DecodeError, Reader, put_bytes, put_list, put_option, put_value_attributes,
};
use crate::protocol::group::rejection::WriteRejection;
use crate::protocol::group::stored::StoredValue;
use crate::types::{Expiry, Revision};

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
        results: Vec<TxnOpResult>,
    },
    /// The command was rejected and changed nothing.
    Rejected(WriteRejection),
}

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
    /// Whether the key's value is a set. For actions that return the previous value, this describes
    /// the previous value. For all other actions, it describes the new value.
    pub is_set: bool,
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

// The byte that identifies each kind of successful reply in the encoding. The numbers 2 to 8, 10,
// 12 and 13 are skipped, because `rejection.rs` uses them for rejections.
const KIND_WRITTEN: u8 = 1;
/// The kind byte of a successful reply whose results include the previous values of keys.
const KIND_WRITTEN_WITH_PREVIOUS: u8 = 9;
/// The kind byte of a successful reply whose results include previous values, set flags, counts and
/// expiry times.
const KIND_WRITTEN_EXTENDED: u8 = 11;

impl CommandReply {
    /// Shrinks a reply whose encoding exceeds `max_bytes`, for caching in a session.
    ///
    /// Values are dropped first. If that is not enough, the per-operation results are dropped too.
    #[must_use]
    pub fn truncated_to_fit(self, max_bytes: usize) -> CommandReply {
        if self.encode().len() <= max_bytes {
            return self;
        }
        match self {
            CommandReply::Written { revision, mut results } => {
                if results.iter().all(|result| result.previous.is_none()) {
                    return CommandReply::Written { revision, results: Vec::new() };
                }
                results.iter_mut().for_each(|result| result.previous = None);
                CommandReply::Written { revision, results }.truncated_to_fit(max_bytes)
            }
            CommandReply::Rejected(WriteRejection::ConditionFailed { op_index, current }) => {
                let current = current.map(|current| StoredValue { value: None, ..current });
                CommandReply::Rejected(WriteRejection::ConditionFailed { op_index, current })
            }
            other => other,
        }
    }

    /// Encodes the reply.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            CommandReply::Written { revision, results } => {
                let kind = most_compact_reply_kind(results);
                out.put_u8(kind);
                out.put_u64_le(revision.0);
                put_list(results.iter(), &mut out, |result, out| {
                    put_txn_op_result(result, kind, out)
                });
            }
            CommandReply::Rejected(rejection) => rejection.encode(&mut out),
        }
        out.into()
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or use a format that this binary does not support.
    pub fn decode(bytes: &[u8]) -> Result<CommandReply, DecodeError> {
        let mut reader = Reader::with_version_check("a reply", VERSION, bytes)?;
        let reply = match reader.read_u8()? {
            kind @ (KIND_WRITTEN | KIND_WRITTEN_WITH_PREVIOUS | KIND_WRITTEN_EXTENDED) => {
                let revision = Revision(reader.read_u64()?);
                let results: Vec<TxnOpResult> =
                    reader.read_list(|reader| read_txn_op_result(reader, kind))?;
                // Reject a reply that uses a larger encoding than its results need, so that each
                // reply has exactly one valid encoding.
                if most_compact_reply_kind(&results) != kind {
                    let reason = "the reply kind does not match its results";
                    return Err(DecodeError::Malformed { reason });
                }
                CommandReply::Written { revision, results }
            }
            kind => CommandReply::Rejected(WriteRejection::decode(kind, &mut reader)?),
        };
        reader.finish(reply)
    }
}

/// Returns the kind byte of the most compact reply encoding that can represent `results`.
fn most_compact_reply_kind(results: &[TxnOpResult]) -> u8 {
    let is_extended = |TxnOpResult { is_set, count, elements, expires_at, .. }: &TxnOpResult| {
        *is_set || *count != 0 || *elements != 0 || expires_at.is_some()
    };
    match results.iter().any(is_extended) {
        true => KIND_WRITTEN_EXTENDED,
        false if results.iter().any(|result| result.previous.is_some()) => {
            KIND_WRITTEN_WITH_PREVIOUS
        }
        false => KIND_WRITTEN,
    }
}

fn put_txn_op_result(result: &TxnOpResult, kind: u8, out: &mut Vec<u8>) {
    out.put_u8(u8::from(result.existed));
    put_option(result.created.as_ref(), out, |created, out| out.put_u64_le(created.0));
    out.put_u64_le(result.value_bytes);
    if kind != KIND_WRITTEN {
        put_option(result.previous.as_ref(), out, |value, out| put_bytes(value, out));
    }
    if kind == KIND_WRITTEN_EXTENDED {
        put_value_attributes(result.is_set, result.expires_at, out);
        out.put_i64_le(result.count);
        out.put_u32_le(result.elements);
    }
}

fn read_txn_op_result(reader: &mut Reader<'_>, kind: u8) -> Result<TxnOpResult, DecodeError> {
    let mut result = TxnOpResult {
        existed: reader.read_flag("the existed flag")?,
        created: reader
            .read_option("a value's creation revision", |reader| reader.read_u64().map(Revision))?,
        value_bytes: reader.read_u64()?,
        ..TxnOpResult::default()
    };
    if kind != KIND_WRITTEN {
        result.previous = reader.read_option("a previous value", Reader::read_bytes)?;
    }
    if kind == KIND_WRITTEN_EXTENDED {
        (result.is_set, result.expires_at) = reader.read_value_attributes()?;
        result.count = reader.read_i64()?;
        result.elements = reader.read_u32()?;
    }
    Ok(result)
}
