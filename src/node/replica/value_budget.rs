//! Memory budget for the values of requests in flight, both received from clients and read from the
//! store. Values are rejected once `max_pending_bytes` is reached.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use coterie_core::types::RowData;
use coterie_net::budget::{ByteBudget, ByteReservation};

/// Values up to this size are not counted against the memory budget, because the limit on the
/// number of requests (`max_requests_in_flight`) already bounds their total size.
const MAX_UNCOUNTED_VALUE_BYTES: usize = 4 << 10;

/// A node's memory budget for values in flight.
#[derive(Clone, Debug)]
pub(crate) struct ValueBudget(pub(crate) Arc<ByteBudget>);

/// The error returned when the value budget is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has reached its memory limit for values in flight; retry later")]
pub(crate) struct ValueBudgetExceeded;

/// An unlimited budget.
impl Default for ValueBudget {
    fn default() -> Self {
        ValueBudget(ByteBudget::new(usize::MAX))
    }
}

impl ValueBudget {
    /// Reserves `bytes` of the budget until the returned reservation is dropped. A reservation of
    /// any size succeeds as long as some budget remains. Returns `None` if `bytes` is small enough
    /// to be exempt from the budget.
    pub(crate) fn reserve(
        &self,
        bytes: usize,
    ) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
        self.reserve_within_limit(self.0.max_bytes, bytes)
    }

    /// Like [`reserve`](Self::reserve), but charges the share of `user`. If `must_fit` is `true`,
    /// fails unless the entire reservation fits in that share.
    pub(crate) fn reserve_for_user(
        &self,
        user: UserId,
        bytes: usize,
        must_fit: bool,
    ) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
        if bytes <= MAX_UNCOUNTED_VALUE_BYTES {
            return Ok(None);
        }
        let share = ValueBudget(self.0.for_user(user));
        let reservation = share.reserve(bytes)?;
        if must_fit && share.0.used_bytes() > share.0.max_bytes {
            return Err(ValueBudgetExceeded);
        }
        Ok(reservation)
    }

    /// Charges a value to the budget until the last reference to the value is dropped.
    pub(crate) fn track_value(&self, value: Bytes) -> Result<Bytes, ValueBudgetExceeded> {
        Ok(attach_reservation(self.reserve(value.len())?, value))
    }

    /// Charges a record's value to the budget until the last reference to the value is dropped.
    pub(crate) fn track_record(&self, record: RowData) -> Result<RowData, ValueBudgetExceeded> {
        let value = record.value.map(|value| self.track_value(value)).transpose()?;
        Ok(RowData { value, ..record })
    }

    /// Charges the reply to a completed write to the budget. The write has taken effect and the
    /// client cannot simply retry it, so such a reply is rejected only once usage has reached twice
    /// the normal limit.
    pub(crate) fn track_write_reply(&self, reply: Bytes) -> Result<Bytes, ValueBudgetExceeded> {
        Ok(attach_reservation(
            self.reserve_within_limit(self.0.max_bytes.saturating_mul(2), reply.len())?,
            reply,
        ))
    }

    fn reserve_within_limit(
        &self,
        max_bytes: usize,
        bytes: usize,
    ) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
        if bytes <= MAX_UNCOUNTED_VALUE_BYTES {
            return Ok(None);
        }
        if self.0.used_bytes() >= max_bytes {
            return Err(ValueBudgetExceeded);
        }
        let mut reservation = self.0.new_reservation();
        reservation.force_grow(bytes);
        Ok(Some(reservation))
    }
}

/// Ties a reservation to a value, so that the reservation is released when the last reference to
/// the value is dropped.
pub(crate) fn attach_reservation(reservation: Option<ByteReservation>, value: Bytes) -> Bytes {
    match reservation {
        Some(_reservation) => Bytes::from_owner(TrackedValue { value, _reservation }),
        None => value,
    }
}

/// A value that holds a reservation in the memory budget, and releases it when dropped.
struct TrackedValue {
    value: Bytes,
    _reservation: ByteReservation,
}

impl AsRef<[u8]> for TrackedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}
