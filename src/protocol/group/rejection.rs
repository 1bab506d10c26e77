//! The reasons why a command is rejected, and their encoding in a reply.

use bytes::BufMut;

use crate::protocol::group::codec::{
    DecodeError, Reader, put_bytes, put_option, put_tagged_bytes, put_value_attributes,
};
use crate::protocol::group::command::SESSION_WINDOW;
use crate::protocol::group::stored::StoredValue;
use crate::types::{KeyspaceId, Revision};

/// The reason why a command was rejected without changing anything.
///
/// Rejections are deterministic across replicas. `op_index` is the zero-based index of the
/// operation in its transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteRejection {
    #[error("the condition of operation {op_index} failed")]
    ConditionFailed {
        op_index: usize,
        /// The key's value when the condition was evaluated, including earlier writes of the same
        /// transaction. `None` if the key had no value.
        ///
        /// If the reply was too large to cache in full, a retry gets the value's revisions but not
        /// its bytes. The client must then read the key to get the bytes.
        current: Option<StoredValue>,
    },
    #[error(
        "operation {op_index} would produce a value of {bytes} bytes; the limit is {max_bytes}"
    )]
    ValueTooLarge { op_index: usize, bytes: u64, max_bytes: u64 },
    /// The operation cannot be applied to the key's current value, for example because the value
    /// has the wrong type.
    #[error("operation {op_index} cannot be applied: {problem}")]
    WrongValue { op_index: usize, problem: ValueError },
    #[error("keyspace {} was dropped", keyspace.0)]
    KeyspaceDropped { op_index: usize, keyspace: KeyspaceId },
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("invalid command: {detail}")]
    Malformed { detail: String },
}

/// The reason why an action cannot be applied to a key's current value. The discriminants are part
/// of the reply encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("the value is a set, but the operation requires a string or an integer")]
    IsSet = 1,
    #[error("the value is not a set, but the operation requires one")]
    NotASet = 2,
    #[error("the value is not a signed 64-bit decimal integer")]
    NotAnInteger = 3,
    #[error("the result would overflow a signed 64-bit integer")]
    Overflow = 4,
}

impl ValueError {
    pub(super) const ALL: [ValueError; 4] =
        [ValueError::IsSet, ValueError::NotASet, ValueError::NotAnInteger, ValueError::Overflow];
}

/// The reason why the state machine's deduplication check rejected a command. The check compares
/// the command's sequence number with the state that the group keeps for the client's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error(
        "the session is unknown or has expired, so this attempt (sequence number {sequence}) was \
         not executed; check whether an earlier attempt was applied, then open a new session"
    )]
    Unknown { sequence: u64 },
    /// The client has already acknowledged this command, so its reply was discarded.
    #[error(
        "the result for sequence number {sequence} is no longer stored, because the client has \
         acknowledged all results up to {acknowledged}; use a higher sequence number for a new \
         write"
    )]
    Acknowledged { sequence: u64, acknowledged: u64 },
    #[error(
        "sequence number {sequence} is more than {SESSION_WINDOW} ahead of the last acknowledged \
         one ({acknowledged}); acknowledge the results of earlier writes first"
    )]
    WindowExceeded { sequence: u64, acknowledged: u64 },
    /// The client already used this sequence number for a different request in the same session.
    #[error(
        "this request was not executed, because sequence number {sequence} was already used for a \
         different request; use a new sequence number"
    )]
    Reused { sequence: u64 },
}

// The byte that identifies each kind of rejection in an encoded reply. The numbers 1, 9 and 11 are
// skipped, because `reply.rs` uses them for successful replies.
const KIND_CONDITION_FAILED: u8 = 2;
const KIND_VALUE_TOO_LARGE: u8 = 3;
const KIND_KEYSPACE_DROPPED: u8 = 4;
const KIND_SESSION_UNKNOWN: u8 = 5;
const KIND_SESSION_ACKNOWLEDGED: u8 = 6;
const KIND_SESSION_WINDOW_EXCEEDED: u8 = 7;
const KIND_MALFORMED: u8 = 8;
const KIND_SESSION_REUSED: u8 = 10;
/// The kind byte of a failed condition whose current value is a set or has an expiry. This encoding
/// has extra fields for those attributes.
const KIND_CONDITION_FAILED_EXTENDED: u8 = 12;
const KIND_WRONG_VALUE: u8 = 13;

impl WriteRejection {
    /// Writes the rejection's kind and fields.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            WriteRejection::ConditionFailed { op_index, current } => {
                let is_extended =
                    |stored: &StoredValue| stored.is_set || stored.expires_at.is_some();
                let is_extended = current.as_ref().is_some_and(is_extended);
                let kind = if is_extended {
                    KIND_CONDITION_FAILED_EXTENDED
                } else {
                    KIND_CONDITION_FAILED
                };
                put_kind_and_numbers(kind, &[*op_index as u64], out);
                put_option(current.as_ref(), out, |current, out| {
                    out.put_u64_le(current.created.0);
                    out.put_u64_le(current.modified.0);
                    put_option(current.value.as_ref(), out, |value, out| put_bytes(value, out));
                    if is_extended {
                        put_value_attributes(current.is_set, current.expires_at, out);
                    }
                });
            }
            WriteRejection::WrongValue { op_index, problem } => {
                put_kind_and_numbers(KIND_WRONG_VALUE, &[*op_index as u64], out);
                out.put_u8(*problem as u8);
            }
            WriteRejection::ValueTooLarge { op_index, bytes, max_bytes } => {
                put_kind_and_numbers(
                    KIND_VALUE_TOO_LARGE,
                    &[*op_index as u64, *bytes, *max_bytes],
                    out,
                );
            }
            WriteRejection::KeyspaceDropped { op_index, keyspace } => {
                put_kind_and_numbers(KIND_KEYSPACE_DROPPED, &[*op_index as u64], out);
                out.put_u32_le(keyspace.0);
            }
            WriteRejection::Session(SessionError::Unknown { sequence }) => {
                put_kind_and_numbers(KIND_SESSION_UNKNOWN, &[*sequence], out);
            }
            WriteRejection::Session(SessionError::Acknowledged { sequence, acknowledged }) => {
                put_kind_and_numbers(KIND_SESSION_ACKNOWLEDGED, &[*sequence, *acknowledged], out);
            }
            WriteRejection::Session(SessionError::WindowExceeded { sequence, acknowledged }) => {
                put_kind_and_numbers(
                    KIND_SESSION_WINDOW_EXCEEDED,
                    &[*sequence, *acknowledged],
                    out,
                );
            }
            WriteRejection::Session(SessionError::Reused { sequence }) => {
                put_kind_and_numbers(KIND_SESSION_REUSED, &[*sequence], out);
            }
            WriteRejection::Malformed { detail } => {
                put_tagged_bytes(KIND_MALFORMED, detail.as_bytes(), out)
            }
        }
    }

    /// Decodes a rejection from `reader`. `kind` is the byte, already read, that identifies the
    /// type of rejection.
    pub(super) fn decode(kind: u8, reader: &mut Reader<'_>) -> Result<WriteRejection, DecodeError> {
        Ok(match kind {
            KIND_CONDITION_FAILED | KIND_CONDITION_FAILED_EXTENDED => {
                let op_index = read_op_index(reader)?;
                let is_extended = kind == KIND_CONDITION_FAILED_EXTENDED;
                let current = |reader: &mut Reader<'_>| read_current_value(reader, is_extended);
                let current = reader.read_option("a key's current value", current)?;
                WriteRejection::ConditionFailed { op_index, current }
            }
            KIND_WRONG_VALUE => {
                let op_index = read_op_index(reader)?;
                let number = reader.read_u8()?;
                let problem = ValueError::ALL.into_iter().find(|error| *error as u8 == number);
                let unknown = DecodeError::UnknownKind { what: "a value error", kind: number };
                WriteRejection::WrongValue { op_index, problem: problem.ok_or(unknown)? }
            }
            KIND_VALUE_TOO_LARGE => WriteRejection::ValueTooLarge {
                op_index: read_op_index(reader)?,
                bytes: reader.read_u64()?,
                max_bytes: reader.read_u64()?,
            },
            KIND_KEYSPACE_DROPPED => WriteRejection::KeyspaceDropped {
                op_index: read_op_index(reader)?,
                keyspace: KeyspaceId(reader.read_u32()?),
            },
            KIND_SESSION_UNKNOWN => SessionError::Unknown { sequence: reader.read_u64()? }.into(),
            KIND_SESSION_ACKNOWLEDGED => {
                let sequence = reader.read_u64()?;
                let acknowledged = reader.read_u64()?;
                SessionError::Acknowledged { sequence, acknowledged }.into()
            }
            KIND_SESSION_WINDOW_EXCEEDED => {
                let sequence = reader.read_u64()?;
                let acknowledged = reader.read_u64()?;
                SessionError::WindowExceeded { sequence, acknowledged }.into()
            }
            KIND_SESSION_REUSED => SessionError::Reused { sequence: reader.read_u64()? }.into(),
            KIND_MALFORMED => {
                let detail = String::from_utf8(reader.read_bytes()?.into());
                let reason = "a rejection message is not valid UTF-8";
                let detail = detail.map_err(|_| DecodeError::Malformed { reason })?;
                WriteRejection::Malformed { detail }
            }
            kind => return Err(DecodeError::UnknownKind { what: "a reply", kind }),
        })
    }
}

fn put_kind_and_numbers(kind: u8, numbers: &[u64], out: &mut Vec<u8>) {
    out.put_u8(kind);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
}

/// Reads the value that a failed condition reports. `is_extended` is true if the encoding also
/// includes the value's expiry time and whether the value is a set.
fn read_current_value(
    reader: &mut Reader<'_>,
    is_extended: bool,
) -> Result<StoredValue, DecodeError> {
    let created = Revision(reader.read_u64()?);
    let modified = Revision(reader.read_u64()?);
    let value = reader.read_option("the value presence flag", Reader::read_bytes)?;
    let (is_set, expires_at) =
        if is_extended { reader.read_value_attributes()? } else { Default::default() };
    Ok(StoredValue { created, modified, value, is_set, expires_at })
}

fn read_op_index(reader: &mut Reader<'_>) -> Result<usize, DecodeError> {
    usize::try_from(reader.read_u64()?)
        .map_err(|_| DecodeError::Malformed { reason: "an operation index is out of range" })
}
