//! Charges the replies of a connection to the node's memory budget until they are sent.

use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_net::bodies::DroppedResponse;
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_node::frontend::admission::{memory_budget_exhausted_error, response_dropped_error};
use coterie_redis_engine::reply::RespValue;
use parking_lot::Mutex;

use crate::errors::error_reply;
use crate::large_values::is_large_value;

/// Maximum size of a command, of a transaction or of a connection's replies that is accepted even if
/// the memory budget is exhausted. The connection limit bounds the total.
pub(crate) const MAX_SMALL_BYTES: usize = 16 << 10;

/// A reply up to this size is never replaced, because the error would be no smaller.
const MAX_TINY_BYTES: usize = 128;

/// An error up to this size is never replaced. Only a script can return a longer one.
const MAX_ERROR_BYTES: usize = 1 << 10;

/// A connection's reservation for the replies that it has received but not encoded and sent.
pub(crate) struct ReplyBudget {
    budget: Arc<ByteBudget>,
    reservation: Mutex<ByteReservation>,
}

impl ReplyBudget {
    pub(crate) fn new(budget: &Arc<ByteBudget>) -> ReplyBudget {
        ReplyBudget { budget: Arc::clone(budget), reservation: budget.new_reservation().into() }
    }

    /// Returns the connection user's share of the node's memory budget.
    pub(crate) fn budget(&self) -> &Arc<ByteBudget> {
        &self.budget
    }

    /// Charges later replies to the share of `user`. Call this only between batches of commands.
    pub(crate) fn set_user(&mut self, user: UserId) {
        if user != self.budget.user() {
            *self = ReplyBudget::new(&self.budget.for_user(user));
        }
    }

    /// Reserves memory for `reply` and returns it, or returns an error if it does not fit.
    ///
    /// The replies to writes may use twice the budget, because the client cannot retry them.
    pub(crate) fn admit(&self, reply: RespValue, is_read_only: bool) -> RespValue {
        let bytes = reply.size_bytes();
        if bytes <= if reply.error_text().is_some() { MAX_ERROR_BYTES } else { MAX_TINY_BYTES } {
            return reply;
        }
        let mut reservation = self.reservation.lock();
        let is_small = reservation.bytes() + bytes <= MAX_SMALL_BYTES;
        if is_small || (!is_read_only && self.fits_twice(bytes)) {
            reservation.force_grow(bytes);
        } else if !reservation.try_grow(bytes) {
            let max_bytes = self.budget.max_message_bytes();
            let dropped = DroppedResponse { bytes, max_bytes, is_read_only };
            return error_reply(response_dropped_error(dropped));
        }
        // Small elements occupy several times their encoded size in memory. This overhead is
        // charged unconditionally, so that a reply as large as the budget still fits. It can only
        // delay other requests.
        reservation.force_grow(reply.memory_bytes().saturating_sub(bytes));
        reply
    }

    /// Fails if the connection holds large replies, and a further one of `reply_bytes` would be
    /// dropped. A pipeline of pops is thus rejected before it removes an element that it cannot return.
    pub(crate) fn check_write(&self, reply_bytes: usize) -> Result<(), RequestError> {
        let max_bytes = self.budget.max_bytes;
        if is_large_value(self.reservation.lock().bytes())
            && !self.fits_twice(reply_bytes.min(max_bytes))
        {
            return Err(memory_budget_exhausted_error(max_bytes));
        }
        Ok(())
    }

    fn fits_twice(&self, bytes: usize) -> bool {
        self.budget.used_bytes() + bytes <= self.budget.max_bytes.saturating_mul(2)
    }

    /// Returns an empty reservation for values that a read holds until its reply is complete.
    pub(crate) fn new_reservation(&self) -> ByteReservation {
        self.budget.new_reservation()
    }

    /// Adds `bytes` bytes to the reservation of a read, or fails if they do not fit.
    pub(crate) fn reserve(
        &self,
        reservation: &mut ByteReservation,
        bytes: usize,
    ) -> Result<(), RequestError> {
        if reservation.try_grow(bytes) {
            return Ok(());
        }
        let bytes = reservation.bytes() + bytes;
        let max_bytes = self.budget.max_message_bytes();
        Err(response_dropped_error(DroppedResponse { bytes, max_bytes, is_read_only: true }))
    }

    /// Fails if the budget is exhausted and a transaction of `bytes` bytes is not small.
    pub(crate) fn check_transaction_size(&self, bytes: usize) -> Result<(), RespValue> {
        if bytes > MAX_SMALL_BYTES && self.budget.used_bytes() > self.budget.max_bytes {
            return Err(error_reply(memory_budget_exhausted_error(self.budget.max_bytes)));
        }
        Ok(())
    }

    /// Releases the reservation. The connection charges the encoded replies itself.
    pub(crate) fn release(&mut self) {
        self.reservation.get_mut().release_all();
    }
}
