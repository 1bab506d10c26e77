//! The node's budget for the working memory of turns.
//!
//! See `docs/internals/overload.md`.
//!
//! All turns allocate from a shared pool. One turn at a time may hold the *large grant*, a permit
//! to exceed the pool up to the per-call memory limit. If the pool is exhausted and the large grant
//! is taken, a turn releases all of its memory and then waits for the large grant.
//!
//! A turn is charged to the user of its first call. If a later call runs out of memory, it becomes
//! the first call of the next turn, so a call never fails because another user's share is
//! exhausted.

use std::sync::Arc;

use coterie_core::collection::store::working_memory::{GRANT_BYTES, MemorySource, WorkingMemory};
use coterie_core::load::shares::UserId;
use coterie_net::budget::ByteReservation;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::context::memory::MemoryBudget;

/// The per-call memory limit, as a multiple of the pool size.
const CALL_LIMIT_FACTOR: usize = 4;

/// Lower bound of the per-call memory limit, so that the largest reply and its encoding always fit.
const MIN_CALL_LIMIT_BYTES: usize = 64 << 20;

/// The memory that has been granted to one turn. Dropping it returns the memory to the budget.
#[derive(Debug)]
pub(crate) struct TurnGrant {
    budget: Arc<MemoryBudget>,
    held: Mutex<HeldMemory>,
}

#[derive(Debug)]
struct HeldMemory {
    pooled: ByteReservation,
    large: Option<OwnedSemaphorePermit>,
}

impl TurnGrant {
    /// Creates an empty grant, which grows on demand within the share of `user`.
    pub(crate) fn new(budget: &Arc<MemoryBudget>, user: UserId) -> Arc<TurnGrant> {
        let held =
            HeldMemory { pooled: budget.turns.for_user(user).new_reservation(), large: None };
        Arc::new(TurnGrant { budget: Arc::clone(budget), held: Mutex::new(held) })
    }

    /// Waits for the large grant on behalf of `user`. The caller must hold no other grant.
    pub(crate) async fn acquire_large(budget: &Arc<MemoryBudget>, user: UserId) -> Arc<TurnGrant> {
        let large = budget.large_turn.acquire(user).await;
        let grant = TurnGrant::new(budget, user);
        grant.held.lock().large = Some(large);
        grant
    }

    /// Returns the handle through which calls reserve memory from this grant.
    pub(crate) fn working_memory(self: &Arc<Self>) -> WorkingMemory {
        let max_bytes = self.budget.turns.max_bytes.saturating_mul(CALL_LIMIT_FACTOR);
        WorkingMemory::new(Arc::<TurnGrant>::clone(self), max_bytes.max(MIN_CALL_LIMIT_BYTES))
    }
}

impl MemorySource for TurnGrant {
    fn try_grant(&self, total_bytes: usize) -> bool {
        // The first `GRANT_BYTES` are not charged to the pool, so that small calls never wait. The
        // limits on concurrent and on unapplied turns bound this uncharged memory.
        let pooled_bytes = total_bytes.saturating_sub(GRANT_BYTES);
        let mut held = self.held.lock();
        let missing_bytes = pooled_bytes.saturating_sub(held.pooled.bytes());
        if missing_bytes == 0 || held.large.is_some() || held.pooled.try_grow(missing_bytes) {
            return true;
        }
        held.large = self.budget.large_turn.try_acquire();
        if held.large.is_some() {
            held.pooled.release_all();
        }
        held.large.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POOL_BYTES: usize = 1 << 20;

    #[test]
    fn turns_of_one_user_leave_part_of_the_pool_to_others() {
        let budget = Arc::new(MemoryBudget::new(POOL_BYTES));
        let greedy: Vec<_> = (0..20).map(|_| TurnGrant::new(&budget, UserId(1))).collect();
        assert!(greedy.iter().any(|grant| !grant.try_grant(2 * GRANT_BYTES)));
        assert!(TurnGrant::new(&budget, UserId(2)).try_grant(2 * GRANT_BYTES));
    }

    #[tokio::test]
    async fn one_turn_at_a_time_exceeds_the_pool() {
        let budget = Arc::new(MemoryBudget::new(POOL_BYTES));
        let large = TurnGrant::new(&budget, UserId::ANONYMOUS);
        assert!(large.try_grant(POOL_BYTES));
        assert!(large.try_grant(MIN_CALL_LIMIT_BYTES));

        let pooled = TurnGrant::new(&budget, UserId::ANONYMOUS);
        assert!(pooled.try_grant(POOL_BYTES + GRANT_BYTES), "the large grant should free the pool");
        let small = TurnGrant::new(&budget, UserId::ANONYMOUS);
        assert!(small.try_grant(GRANT_BYTES));
        assert!(!small.try_grant(2 * GRANT_BYTES));

        drop(large);
        let next = TurnGrant::acquire_large(&budget, UserId::ANONYMOUS).await;
        assert!(next.try_grant(MIN_CALL_LIMIT_BYTES));
        assert!(!small.try_grant(2 * GRANT_BYTES));
    }
}
