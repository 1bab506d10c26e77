//! Counts the bytes of values in requests under way: those that clients have sent to this node, and
//! those that it has read from its own rows. Beyond `pending_bytes_max` it refuses further ones.

use std::sync::Arc;

use bytes::Bytes;

use crate::net::budget::{ByteBudget, ByteShare};
use crate::types::Record;

/// Values up to this size are not counted: `requests_in_flight_max` bounds them.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// The count of a node.
#[derive(Clone, Debug)]
pub(crate) struct HeldValues(pub(crate) Arc<ByteBudget>);

/// The node holds as many bytes of values as it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node holds too many bytes of values")]
pub(crate) struct Full;

/// A count that refuses nothing.
impl Default for HeldValues {
    fn default() -> Self {
        HeldValues(ByteBudget::new(usize::MAX))
    }
}

impl HeldValues {
    /// Counts bytes until the share goes. A share larger than the whole budget is given as well,
    /// while any of the budget is left.
    pub(crate) fn hold(&self, bytes: usize) -> Result<Option<ByteShare>, Full> {
        self.hold_below(self.0.bytes_max, bytes)
    }

    /// Counts a value that was read, for as long as anybody has it.
    pub(crate) fn hold_value(&self, value: Bytes) -> Result<Bytes, Full> {
        Ok(counted(self.hold(value.len())?, value))
    }

    /// Counts the value of a record that was read, for as long as anybody has it.
    pub(crate) fn hold_record(&self, record: Record) -> Result<Record, Full> {
        let value = record.value.map(|value| self.hold_value(value)).transpose()?;
        Ok(Record { value, ..record })
    }

    /// Counts the reply to a write that was done. Its sender cannot simply ask again, so such
    /// replies may take twice the budget.
    pub(crate) fn hold_result(&self, reply: Bytes) -> Result<Bytes, Full> {
        Ok(counted(self.hold_below(self.0.bytes_max.saturating_mul(2), reply.len())?, reply))
    }

    fn hold_below(&self, bytes_max: usize, bytes: usize) -> Result<Option<ByteShare>, Full> {
        if bytes <= UNCOUNTED_BYTES {
            return Ok(None);
        }
        if self.0.used() >= bytes_max {
            return Err(Full);
        }
        let mut share = self.0.share();
        share.take(bytes);
        Ok(Some(share))
    }
}

fn counted(share: Option<ByteShare>, value: Bytes) -> Bytes {
    match share {
        Some(_share) => Bytes::from_owner(Counted { value, _share }),
        None => value,
    }
}

struct Counted {
    value: Bytes,
    _share: ByteShare,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}
