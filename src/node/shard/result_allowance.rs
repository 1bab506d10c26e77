//! Reserves the memory for the response to a write that returns values, before the write is applied.
//!
//! Such a response may hold the only copy of a value, so it is never dropped. Its size is unknown in
//! advance, and reserving the worst case would allow only a few of these writes at a time. The first
//! attempt therefore states a guess as its [`Command::max_result_bytes`]. If the values are larger,
//! the shard rejects the command without effect, and it is repeated once their memory is reserved.
//!
//! [`Command::max_result_bytes`]: coterie_core::shard::command::Command::max_result_bytes

use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_core::shard::reply::TxnOpResult;
use coterie_net::budget::{ByteBudget, ByteReservation};
use futures_util::future::BoxFuture;

use crate::context::memory::MAX_UNCOUNTED_VALUE_BYTES;
use crate::raft::client::retry::RetryState;

/// Guesses use the budget only while less than one part in this many is in use.
const IDLE_DIVISOR: usize = 4;

/// A guess takes one part in this many of the memory that is left for guesses.
const GUESS_DIVISOR: usize = 16;

/// The largest guess. It is the default limit on the size of a value.
const MAX_GUESS_BYTES: usize = 1 << 20;

/// A reservation needs at most one part in this many of the budget to be free, and exceeds the
/// budget by the rest. A large one could otherwise wait for the memory of its own request.
const REQUIRED_DIVISOR: usize = 4;

/// The size of the values that a write may return, and the memory for them.
pub(super) struct ResultAllowance {
    /// The user's share of the memory for unsent responses.
    budget: Arc<ByteBudget>,
    /// The most that the caller can receive.
    limit: usize,
    /// The size that one byte of a value can have in the response.
    expansion: usize,
    bytes: usize,
    reservation: ByteReservation,
}

impl ResultAllowance {
    /// Creates the allowance for a first attempt. It never waits.
    pub(super) fn new(budget: Arc<ByteBudget>, limit: u32, expansion: usize) -> ResultAllowance {
        let limit = limit as usize;
        let idle_bytes = (budget.max_bytes / IDLE_DIVISOR).saturating_sub(budget.used_bytes());
        let guess = (idle_bytes / GUESS_DIVISOR / expansion).min(MAX_GUESS_BYTES).min(limit);
        let mut reservation = budget.new_reservation();
        reservation.force_grow(guess * expansion);
        let bytes = guess.max(MAX_UNCOUNTED_VALUE_BYTES).min(limit);
        ResultAllowance { budget, limit, expansion, bytes, reservation }
    }

    /// Returns the size of the values that the next attempt may return.
    pub(super) fn bytes(&self) -> u32 {
        u32::try_from(self.bytes).unwrap_or(u32::MAX)
    }

    /// Raises the allowance after an attempt was rejected because it would return `needed` bytes.
    /// Waits for the memory in arrival order. The allowance at least doubles or reaches the limit,
    /// which bounds the number of attempts.
    ///
    /// # Errors
    /// Fails if the caller cannot receive that much, or if there is no time for another attempt.
    pub(super) fn raise<'a, 'r: 'a>(
        &'a mut self,
        needed: u64,
        retries: &mut RetryState<'r>,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        let client = retries.client;
        let until = retries.limit_conflict_retries();
        Box::pin(async move {
            let needed = usize::try_from(needed).unwrap_or(usize::MAX);
            if needed > self.limit {
                return Err(RequestError::ResultsTooLarge { max: self.limit, got: needed });
            }
            self.bytes = needed.max(self.bytes.saturating_mul(2)).min(self.limit);
            self.reservation.release_all();
            let required = self.required_bytes(self.bytes);
            let is_reserved = tokio::select! { biased;
                () = self.reservation.grow(required) => true,
                () = client.env.sleep_until(until) => false,
            };
            if !is_reserved {
                return Err(self.exhausted_error());
            }
            self.reservation.force_grow(self.bytes * self.expansion - required);
            Ok(())
        })
    }

    /// Keeps the memory for the values in `results` until the response that has them is encoded.
    ///
    /// # Errors
    /// Fails if the values exceed the allowance and do not fit in the budget. They are then the
    /// cached reply to an earlier request, which the session keeps for another retry.
    pub(super) fn attach_to(mut self, results: &mut [TxnOpResult]) -> Result<(), RequestError> {
        let values = results.iter().filter_map(|result| result.previous.as_ref());
        let bytes: usize = values.map(|value| value.len()).sum();
        if bytes <= MAX_UNCOUNTED_VALUE_BYTES {
            return Ok(());
        }
        if bytes > self.bytes {
            self.reservation.release_all();
            let required = self.required_bytes(bytes);
            if !self.reservation.try_grow(required) {
                return Err(self.exhausted_error());
            }
        }
        let held = self.reservation.bytes();
        let needed = bytes * self.expansion;
        self.reservation.force_grow(needed.saturating_sub(held));
        self.reservation.release(held.saturating_sub(needed));
        let values = results.iter_mut().filter_map(|result| result.previous.as_mut());
        if let Some(largest) = values.max_by_key(|value| value.len()) {
            *largest = self.reservation.attach_to(std::mem::take(largest));
        }
        Ok(())
    }

    /// Returns how much of the budget must be free for values of `bytes`.
    fn required_bytes(&self, bytes: usize) -> usize {
        (bytes * self.expansion).min(self.budget.max_message_bytes() / REQUIRED_DIVISOR)
    }

    fn exhausted_error(&self) -> RequestError {
        RequestError::Overloaded { limit: "--max-pending-bytes", max: self.budget.max_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn results(value_bytes: usize) -> [TxnOpResult; 1] {
        [TxnOpResult { previous: Some(vec![0; value_bytes].into()), ..TxnOpResult::default() }]
    }

    #[test]
    fn guesses_leave_most_of_the_budget_to_other_requests() {
        let budget = ByteBudget::new(256 * MIB);
        let new = |_| ResultAllowance::new(Arc::clone(&budget), u32::MAX, 1);
        let allowances: Vec<_> = (0..4096).map(new).collect();
        assert_eq!(allowances[0].bytes, MAX_GUESS_BYTES);
        assert_eq!(allowances[4095].bytes, MAX_UNCOUNTED_VALUE_BYTES);
        assert!(budget.used_bytes() <= 64 * MIB);
    }

    #[test]
    fn values_hold_the_memory_of_their_encoding() {
        let budget = ByteBudget::new(256 * MIB);
        let mut results = results(10_000);
        ResultAllowance::new(Arc::clone(&budget), u32::MAX, 6).attach_to(&mut results).unwrap();
        assert_eq!(budget.used_bytes(), 60_000);
        drop(results);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn full_budget_rejects_only_cached_values_beyond_the_allowance() {
        let budget = ByteBudget::new(256 * MIB);
        let [first, second] = [(); 2].map(|()| ResultAllowance::new(budget.clone(), u32::MAX, 1));
        let mut others = budget.new_reservation();
        others.force_grow(512 * MIB);
        assert_eq!(first.attach_to(&mut results(MIB)), Ok(()));
        assert_eq!(second.attach_to(&mut results(MIB + 1)).unwrap_err().code(), "overloaded");
    }
}
