//! Charges the replies of a connection to the node's memory budget until they are sent.
//!
//! The reply to a read is dropped if it does not fit. The reply to a write may hold the only copy of
//! a value, so its memory is set aside first, and the leader undoes a write whose reply exceeds it.
//!
//! Celery sends each result twice in one transaction, so large results need more `--memory`.

use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_net::bodies::DroppedResponse;
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_node::frontend::admission::{
    memory_budget_exhausted_error, request_memory_error, response_dropped_error,
};
use coterie_redis_engine::reply::{RespResult, RespValue};
use parking_lot::Mutex;

use crate::errors::error_reply;
use crate::large_values::{is_large_value, reserve_in_advance};

/// Maximum size of a command, of a transaction or of a connection's replies that is accepted even if
/// the memory budget is exhausted. The connection limit bounds the total.
pub(crate) const MAX_SMALL_BYTES: usize = 16 << 10;

/// A reply up to this size is never replaced, because the error would be no smaller.
const MAX_TINY_BYTES: usize = 128;

/// An error up to this size is never replaced. Only a script can return a longer one.
const MAX_ERROR_BYTES: usize = 1 << 10;

/// Open transactions may exceed the budget by its size divided by this number. The budget also holds
/// their commands that have arrived but are not queued yet. Without this margin, a transaction that
/// can never fit would get a retryable error just before it reaches the permanent one.
const TRANSACTION_MARGIN_DIVISOR: usize = 16;

/// A call's allowance takes one part in this many of the free memory for allowances. Any number of
/// concurrent calls therefore stays within that memory.
const ALLOWANCE_DIVISOR: usize = 64;

/// The most that one allowance takes, so that idle blocked clients leave memory for the others.
const MAX_ALLOWANCE_BYTES: usize = 1 << 20;

/// The size of the replies that one call may return.
pub(crate) struct ReplyAllowance<'a> {
    pub(crate) bytes: usize,
    replies: &'a ReplyBudget,
    _reservation: ByteReservation,
}

impl Drop for ReplyAllowance<'_> {
    fn drop(&mut self) {
        self.replies.held.lock().allowed_bytes -= self.bytes;
    }
}

/// A connection's reservation for the replies that it has received but not encoded and sent.
pub(crate) struct ReplyBudget {
    budget: Arc<ByteBudget>,
    /// The node's pool for allowances. It is separate from `budget`, because most go unused.
    allowances: Arc<ByteBudget>,
    held: Mutex<HeldReplies>,
    /// The memory that the current command holds in `budget`. Its reply must fit beside it.
    pub(crate) input_bytes: usize,
}

struct HeldReplies {
    reservation: ByteReservation,
    /// The part of the reservation that was made in advance, and that no reply uses yet.
    advance_bytes: usize,
    /// The total of the connection's allowances.
    allowed_bytes: usize,
    /// The size of the current command's reply so far, including the parts that were dropped.
    command_bytes: usize,
    /// Whether a part of the current command's reply was dropped.
    has_dropped: bool,
}

impl ReplyBudget {
    pub(crate) fn new(budget: &Arc<ByteBudget>, allowances: &Arc<ByteBudget>) -> ReplyBudget {
        let held = HeldReplies {
            reservation: budget.new_reservation(),
            advance_bytes: 0,
            allowed_bytes: 0,
            command_bytes: 0,
            has_dropped: false,
        };
        ReplyBudget {
            budget: Arc::clone(budget),
            allowances: Arc::clone(allowances),
            held: Mutex::new(held),
            input_bytes: 0,
        }
    }

    /// Returns the connection user's share of the node's memory budget.
    pub(crate) fn budget(&self) -> &Arc<ByteBudget> {
        &self.budget
    }

    /// Charges later replies to the share of `user`. Call this only between batches of commands.
    pub(crate) fn set_user(&mut self, user: UserId) {
        if user != self.budget.user() {
            *self = ReplyBudget::new(&self.budget.for_user(user), &self.allowances);
        }
    }

    /// Reserves memory for `reply` and returns it, or returns an error if it does not fit.
    ///
    /// The replies to writes may use twice the budget, because the client cannot retry them. Only
    /// a cluster whose protocol version has no allowances passes large ones to this method.
    pub(crate) fn admit(&self, reply: RespValue, is_read_only: bool) -> RespValue {
        let bytes = reply.size_bytes();
        if bytes <= if reply.error_text().is_some() { MAX_ERROR_BYTES } else { MAX_TINY_BYTES } {
            return reply;
        }
        let mut held = self.held.lock();
        held.command_bytes += bytes;
        let added = bytes.saturating_sub(held.advance_bytes);
        held.advance_bytes -= bytes - added;
        let is_small = held.reservation.bytes() + added <= MAX_SMALL_BYTES;
        if added == 0 || is_small || (!is_read_only && self.fits_twice(added)) {
            held.reservation.force_grow(added);
        } else if !held.reservation.try_grow(added) {
            held.has_dropped = true;
            return error_reply(self.dropped_error(bytes, is_read_only));
        }
        // Small elements occupy several times their encoded size in memory. This overhead is
        // charged unconditionally, so that a reply as large as the budget still fits. It can only
        // delay other requests.
        held.reservation.force_grow(reply.memory_bytes().saturating_sub(bytes));
        reply
    }

    /// Returns the allowance for a call that writes, and whose replies have an unknown size.
    pub(crate) fn allow_replies(&self) -> ReplyAllowance<'_> {
        let free_bytes =
            self.budget.max_bytes.saturating_mul(2).saturating_sub(self.budget.used_bytes());
        let pool_bytes = self.allowances.max_bytes.saturating_sub(self.allowances.used_bytes());
        let mut reservation = self.allowances.new_reservation();
        reservation
            .force_grow((free_bytes.min(pool_bytes) / ALLOWANCE_DIVISOR).min(MAX_ALLOWANCE_BYTES));
        self.new_allowance(reservation)
    }

    /// Returns the allowance for a write that was undone because its reply has `bytes` bytes.
    pub(crate) fn reserve_reply(&self, bytes: usize) -> Result<ReplyAllowance<'_>, RequestError> {
        let max = self.budget.max_message_bytes().saturating_mul(2);
        if bytes > max {
            return Err(RequestError::ResponseTooLarge { max, got: bytes });
        }
        if !self.fits_twice(bytes) {
            return Err(memory_budget_exhausted_error(self.budget.max_bytes));
        }
        let mut reservation = self.budget.new_reservation();
        reservation.force_grow(bytes);
        Ok(self.new_allowance(reservation))
    }

    /// Adds to `reservation` what the connection may use even if the budget is exhausted.
    fn new_allowance(&self, reservation: ByteReservation) -> ReplyAllowance<'_> {
        let mut held = self.held.lock();
        let small_bytes =
            MAX_SMALL_BYTES.saturating_sub(held.reservation.bytes() + held.allowed_bytes);
        let bytes = reservation.bytes() + small_bytes.max(MAX_ERROR_BYTES);
        held.allowed_bytes += bytes;
        ReplyAllowance { bytes, replies: self, _reservation: reservation }
    }

    /// Charges a reply that an allowance has covered.
    pub(crate) fn admit_allowed(&self, reply: &RespValue) {
        let bytes = reply.size_bytes();
        if bytes > MAX_TINY_BYTES {
            self.held.lock().reservation.force_grow(reply.memory_bytes().max(bytes));
        }
    }

    /// Fails if the connection holds large replies, and a further one of `reply_bytes` would be
    /// dropped. A pipeline of pops is thus rejected before it removes an element that it cannot return.
    pub(crate) fn check_write(&self, reply_bytes: usize) -> Result<(), RequestError> {
        let max_bytes = self.budget.max_bytes;
        if is_large_value(self.held.lock().reservation.bytes())
            && !self.fits_twice(reply_bytes.min(max_bytes))
        {
            return Err(memory_budget_exhausted_error(max_bytes));
        }
        Ok(())
    }

    fn fits_twice(&self, bytes: usize) -> bool {
        self.budget.used_bytes() + bytes <= self.budget.max_bytes.saturating_mul(2)
    }

    /// Grows the reservation of a read to cover `total_bytes`, and returns whether they fit.
    pub(crate) fn reserve(&self, reservation: &mut ByteReservation, total_bytes: usize) -> bool {
        let covered = reservation.bytes() + self.held.lock().advance_bytes;
        total_bytes <= covered || reservation.try_grow(total_bytes - covered)
    }

    /// Records that a read's reply of at least `bytes` was dropped, and returns the error for it.
    pub(crate) fn drop_read(&self, bytes: usize) -> RequestError {
        let mut held = self.held.lock();
        held.command_bytes = bytes;
        held.has_dropped = true;
        self.dropped_error(bytes, true)
    }

    fn dropped_error(&self, reply_bytes: usize, is_read_only: bool) -> RequestError {
        let bytes = reply_bytes + self.input_bytes;
        let max_bytes = self.budget.max_message_bytes();
        response_dropped_error(DroppedResponse { bytes, max_bytes, is_read_only })
    }

    /// Starts to measure the reply of a command. Returns the memory that earlier replies hold.
    pub(crate) fn start_command(&self) -> usize {
        let mut held = self.held.lock();
        held.command_bytes = 0;
        held.has_dropped = false;
        held.reservation.bytes()
    }

    /// Fails if the parts of the current read's reply can never fit in the budget together.
    pub(crate) fn check_read_size(&self) -> RespResult<()> {
        let got = self.held.lock().command_bytes + self.input_bytes;
        let max = self.budget.max_message_bytes();
        if got > max {
            return Err(error_reply(RequestError::ResponseTooLarge { max, got }));
        }
        Ok(())
    }

    /// If the current read has failed because its large reply was dropped, waits for the memory to
    /// execute it again. Returns whether that memory is reserved.
    ///
    /// The connection's reservation is released first, so its earlier replies must be small.
    pub(crate) async fn reserve_for_dropped_read(&self) -> bool {
        let bytes = {
            let mut held = self.held.lock();
            if !held.has_dropped || !is_large_value(held.command_bytes) {
                return false;
            }
            held.reservation.release_all();
            held.advance_bytes = 0;
            held.command_bytes + MAX_SMALL_BYTES
        };
        let mut reservation = self.budget.new_reservation();
        let is_reserved = reserve_in_advance(&mut reservation, bytes).await;
        let mut held = self.held.lock();
        held.advance_bytes = reservation.bytes();
        held.reservation = reservation;
        is_reserved
    }

    /// Fails if a transaction of `bytes` bytes can never fit in the budget, or if it is not small
    /// and the budget is exhausted.
    pub(crate) fn check_transaction_size(&self, bytes: usize) -> RespResult<()> {
        let budget = &self.budget;
        let margin = budget.max_bytes / TRANSACTION_MARGIN_DIVISOR;
        let is_exhausted = budget.used_bytes().saturating_sub(margin) > budget.max_bytes;
        if bytes > MAX_SMALL_BYTES && (is_exhausted || bytes > budget.max_message_bytes()) {
            return Err(error_reply(request_memory_error(budget, bytes)));
        }
        Ok(())
    }

    /// Releases the reservation. The connection charges the encoded replies itself.
    pub(crate) fn release(&mut self) {
        let held = self.held.get_mut();
        held.reservation.release_all();
        held.advance_bytes = 0;
    }
}
