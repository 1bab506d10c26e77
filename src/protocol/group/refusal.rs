//! Why a command changed nothing, and the bytes that say so in a reply.

use bytes::BufMut;

use crate::protocol::group::codec::{
    DecodeError, Reader, put_bytes, put_kind, put_nature, put_option,
};
use crate::protocol::group::command::WINDOW;
use crate::protocol::group::stored::Stored;
use crate::types::{KeyspaceId, Revision};

/// Why a command changed nothing. Every replica refuses alike. Steps are counted from 0.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteRefusal {
    #[error("the condition of step {step} does not hold")]
    ConditionFailed {
        step: usize,
        /// The value that the key held when the step's turn came. An earlier step of the same batch
        /// may have changed it. `None` without a value. A repeated reply that was too large to be
        /// remembered whole has the revisions alone: there is a value, and a read gets it.
        current: Option<Stored>,
    },
    #[error("step {step} would make a value of {bytes} bytes; {bytes_max} are the most")]
    ValueTooLarge { step: usize, bytes: u64, bytes_max: u64 },
    #[error("step {step} does not fit the key's value: {problem}")]
    WrongValue { step: usize, problem: ValueProblem },
    #[error("keyspace {} was dropped", keyspace.0)]
    KeyspaceDropped { step: usize, keyspace: KeyspaceId },
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("the entry holds no command: {detail}")]
    Malformed { detail: String },
}

/// Why an action does not fit the value that it meets. The numbers stand in replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueProblem {
    #[error("it is a set")]
    IsSet = 1,
    #[error("it is no set")]
    IsNoSet = 2,
    #[error("it is no whole number in decimal digits, within the range of 64 bits with a sign")]
    IsNoNumber = 3,
    #[error("the sum would leave the range of 64-bit numbers with a sign")]
    Overflow = 4,
}

impl ValueProblem {
    pub(super) const ALL: [ValueProblem; 4] = [
        ValueProblem::IsSet,
        ValueProblem::IsNoSet,
        ValueProblem::IsNoNumber,
        ValueProblem::Overflow,
    ];
}

/// Why a command of a session was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("the session is not known; its command {sequence} was not executed this time")]
    Unknown { sequence: u64 },
    /// The client has said that it needs no reply to this command any more.
    #[error("command {sequence} is acknowledged, as all up to {acknowledged} are")]
    Acknowledged { sequence: u64, acknowledged: u64 },
    #[error("command {sequence} is more than {WINDOW} above {acknowledged}, the acknowledged one")]
    WindowExceeded { sequence: u64, acknowledged: u64 },
    /// Its reply is for the request that was executed.
    #[error("command {sequence} was another request; this one is not executed")]
    Reused { sequence: u64 },
}

// The kinds 1, 9 and 11 are those of written replies, in `reply.rs`.
const KIND_CONDITION_FAILED: u8 = 2;
const KIND_VALUE_TOO_LARGE: u8 = 3;
const KIND_KEYSPACE_DROPPED: u8 = 4;
const KIND_SESSION_UNKNOWN: u8 = 5;
const KIND_SESSION_ACKNOWLEDGED: u8 = 6;
const KIND_SESSION_WINDOW_EXCEEDED: u8 = 7;
const KIND_MALFORMED: u8 = 8;
const KIND_SESSION_REUSED: u8 = 10;
/// A condition that failed at a set, or at a value that ends.
const KIND_MET_SPECIAL: u8 = 12;
const KIND_WRONG_VALUE: u8 = 13;

impl WriteRefusal {
    /// Appends the refusal's kind, and what it comes with.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        match self {
            WriteRefusal::ConditionFailed { step, current } => {
                let is_special = |it: &Stored| it.is_set || it.expires_at.is_some();
                let is_special = current.as_ref().is_some_and(is_special);
                let kind = if is_special { KIND_MET_SPECIAL } else { KIND_CONDITION_FAILED };
                put_numbers(kind, &[*step as u64], out);
                put_option(current.as_ref(), out, |current, out| {
                    out.put_u64_le(current.created.0);
                    out.put_u64_le(current.modified.0);
                    put_option(current.value.as_ref(), out, |value, out| put_bytes(value, out));
                    if is_special {
                        put_nature(current.is_set, current.expires_at, out);
                    }
                });
            }
            WriteRefusal::WrongValue { step, problem } => {
                put_numbers(KIND_WRONG_VALUE, &[*step as u64], out);
                out.put_u8(*problem as u8);
            }
            WriteRefusal::ValueTooLarge { step, bytes, bytes_max } => {
                put_numbers(KIND_VALUE_TOO_LARGE, &[*step as u64, *bytes, *bytes_max], out);
            }
            WriteRefusal::KeyspaceDropped { step, keyspace } => {
                put_numbers(KIND_KEYSPACE_DROPPED, &[*step as u64], out);
                out.put_u32_le(keyspace.0);
            }
            WriteRefusal::Session(SessionError::Unknown { sequence }) => {
                put_numbers(KIND_SESSION_UNKNOWN, &[*sequence], out);
            }
            WriteRefusal::Session(SessionError::Acknowledged { sequence, acknowledged }) => {
                put_numbers(KIND_SESSION_ACKNOWLEDGED, &[*sequence, *acknowledged], out);
            }
            WriteRefusal::Session(SessionError::WindowExceeded { sequence, acknowledged }) => {
                put_numbers(KIND_SESSION_WINDOW_EXCEEDED, &[*sequence, *acknowledged], out);
            }
            WriteRefusal::Session(SessionError::Reused { sequence }) => {
                put_numbers(KIND_SESSION_REUSED, &[*sequence], out);
            }
            WriteRefusal::Malformed { detail } => put_kind(KIND_MALFORMED, detail.as_bytes(), out),
        }
    }

    /// Reads what a refusal of that kind comes with.
    pub(super) fn take(kind: u8, reader: &mut Reader<'_>) -> Result<WriteRefusal, DecodeError> {
        Ok(match kind {
            KIND_CONDITION_FAILED | KIND_MET_SPECIAL => {
                let step = take_step(reader)?;
                let is_special = kind == KIND_MET_SPECIAL;
                let current = |reader: &mut Reader<'_>| take_current(reader, is_special);
                let current = reader.option("a key's present value", current)?;
                WriteRefusal::ConditionFailed { step, current }
            }
            KIND_WRONG_VALUE => {
                let step = take_step(reader)?;
                let number = reader.u8()?;
                let problem = ValueProblem::ALL.into_iter().find(|it| *it as u8 == number);
                let unknown = DecodeError::UnknownKind { what: "a wrong value", kind: number };
                WriteRefusal::WrongValue { step, problem: problem.ok_or(unknown)? }
            }
            KIND_VALUE_TOO_LARGE => WriteRefusal::ValueTooLarge {
                step: take_step(reader)?,
                bytes: reader.u64()?,
                bytes_max: reader.u64()?,
            },
            KIND_KEYSPACE_DROPPED => WriteRefusal::KeyspaceDropped {
                step: take_step(reader)?,
                keyspace: KeyspaceId(reader.u32()?),
            },
            KIND_SESSION_UNKNOWN => SessionError::Unknown { sequence: reader.u64()? }.into(),
            KIND_SESSION_ACKNOWLEDGED => {
                let sequence = reader.u64()?;
                let acknowledged = reader.u64()?;
                SessionError::Acknowledged { sequence, acknowledged }.into()
            }
            KIND_SESSION_WINDOW_EXCEEDED => {
                let sequence = reader.u64()?;
                let acknowledged = reader.u64()?;
                SessionError::WindowExceeded { sequence, acknowledged }.into()
            }
            KIND_SESSION_REUSED => SessionError::Reused { sequence: reader.u64()? }.into(),
            KIND_MALFORMED => {
                let detail = String::from_utf8(reader.bytes()?.into());
                let reason = "a refusal's text is not UTF-8";
                let detail = detail.map_err(|_| DecodeError::Malformed { reason })?;
                WriteRefusal::Malformed { detail }
            }
            kind => return Err(DecodeError::UnknownKind { what: "a reply", kind }),
        })
    }
}

fn put_numbers(kind: u8, numbers: &[u64], out: &mut Vec<u8>) {
    out.put_u8(kind);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
}

fn take_current(reader: &mut Reader<'_>, is_special: bool) -> Result<Stored, DecodeError> {
    let created = Revision(reader.u64()?);
    let modified = Revision(reader.u64()?);
    let value = reader.option("whether a value is told", Reader::bytes)?;
    let (is_set, expires_at) = if is_special { reader.nature()? } else { Default::default() };
    Ok(Stored { created, modified, value, is_set, expires_at })
}

fn take_step(reader: &mut Reader<'_>) -> Result<usize, DecodeError> {
    usize::try_from(reader.u64()?)
        .map_err(|_| DecodeError::Malformed { reason: "a step's number is beyond counting" })
}
