//! Memory accounting for running calls.
//!
//! See `docs/internals/overload.md`.
//!
//! A procedure reserves memory from the turn's [`WorkingMemory`] before it allocates an amount that
//! depends on its input or on stored data. There are two ways to reserve:
//!
//! * A [`MemoryReservation`] has an owner that resizes it, such as the write buffer or a Lua heap.
//! * [`WorkingMemory::reserve_in_scope`] covers data without a single owner, such as the elements
//!   of a reply. The memory is released when the innermost [`MemoryScope`] is dropped.
//!
//! Reserving memory never blocks. If the node has no free memory, the reservation fails with
//! [`MemoryError::Unavailable`] and the call is aborted. The node releases the call's memory, and
//! retries the call once it can grant the full per-call limit. A call therefore never waits while
//! it holds memory, so calls cannot deadlock.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Memory is requested from the node in multiples of this size.
pub const GRANT_BYTES: usize = 128 << 10;

/// Grants memory from the node's budget to one turn.
pub trait MemorySource: Debug + Send + Sync {
    /// Raises the turn's grant to `total_bytes`. Returns false if the memory is not available now.
    fn try_grant(&self, total_bytes: usize) -> bool;
}

/// The reason why memory cannot be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemoryError {
    /// The reservation would exceed the per-call limit. The call can release memory and continue.
    #[error("the limit of {max_bytes} bytes of working memory is exceeded")]
    LimitExceeded {
        /// The limit.
        max_bytes: usize,
    },
    /// The node's memory is in use by other calls. The call has been aborted, and should return
    /// promptly.
    #[error("the node has no working memory available")]
    Unavailable,
}

/// The memory account of one turn. Clones refer to the same account.
///
/// # Examples
///
/// ```
/// use coterie_core::collection::store::working_memory::{MemoryError, WorkingMemory};
///
/// let memory = WorkingMemory::with_limit(1000);
/// let mut heap = memory.new_reservation();
/// assert_eq!(heap.resize(600), Ok(()));
/// assert_eq!(heap.resize(1200), Err(MemoryError::LimitExceeded { max_bytes: 1000 }));
/// drop(heap);
/// assert_eq!(memory.free_bytes(), 1000);
/// ```
#[derive(Clone, Debug)]
pub struct WorkingMemory(Arc<Account>);

/// The shared state of a [`WorkingMemory`].
///
/// Only one thread uses an account at a time. The fields are atomic only to make handles `Send`.
#[derive(Debug, Default)]
struct Account {
    source: Option<Arc<dyn MemorySource>>,
    max_bytes: usize,
    used_bytes: AtomicUsize,
    /// The part of `used_bytes` that belongs to scopes.
    scoped_bytes: AtomicUsize,
    /// The amount that `source` has granted. It does not shrink during a turn.
    granted_bytes: AtomicUsize,
    is_unavailable: AtomicBool,
}

impl WorkingMemory {
    /// Creates an account that obtains up to `max_bytes` from `source`.
    pub fn new(source: Arc<dyn MemorySource>, max_bytes: usize) -> WorkingMemory {
        WorkingMemory(Arc::new(Account { source: Some(source), max_bytes, ..Account::default() }))
    }

    /// Creates a standalone account of `max_bytes` that does not use a node's memory budget.
    pub fn with_limit(max_bytes: usize) -> WorkingMemory {
        WorkingMemory(Arc::new(Account { max_bytes, ..Account::default() }))
    }

    /// Returns how many more bytes can be reserved before the limit is exceeded.
    pub fn free_bytes(&self) -> usize {
        self.0.max_bytes.saturating_sub(self.0.used_bytes.load(Relaxed))
    }

    /// Returns whether a reservation has failed with [`MemoryError::Unavailable`].
    pub fn is_unavailable(&self) -> bool {
        self.0.is_unavailable.load(Relaxed)
    }

    /// Creates an empty reservation.
    pub fn new_reservation(&self) -> MemoryReservation {
        MemoryReservation { memory: self.clone(), bytes: 0 }
    }

    /// Opens a scope. Scopes must be dropped in the reverse order of their creation.
    pub fn enter_scope(&self) -> MemoryScope {
        MemoryScope { memory: self.clone(), outer_bytes: self.0.scoped_bytes.load(Relaxed) }
    }

    /// Reserves `bytes` until the innermost scope ends.
    ///
    /// # Errors
    /// Fails without reserving anything if the memory cannot be granted.
    pub fn reserve_in_scope(&self, bytes: usize) -> Result<(), MemoryError> {
        self.reserve(bytes)?;
        self.0.scoped_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    fn reserve(&self, bytes: usize) -> Result<(), MemoryError> {
        let account = &*self.0;
        let max_bytes = account.max_bytes;
        let used_bytes = account.used_bytes.load(Relaxed).saturating_add(bytes);
        if used_bytes > max_bytes {
            return Err(MemoryError::LimitExceeded { max_bytes });
        }
        if let Some(source) = &account.source
            && used_bytes > account.granted_bytes.load(Relaxed)
        {
            let total_bytes = used_bytes.div_ceil(GRANT_BYTES).saturating_mul(GRANT_BYTES);
            if self.is_unavailable() || !source.try_grant(total_bytes) {
                account.is_unavailable.store(true, Relaxed);
                return Err(MemoryError::Unavailable);
            }
            account.granted_bytes.store(total_bytes, Relaxed);
        }
        account.used_bytes.store(used_bytes, Relaxed);
        Ok(())
    }

    fn release(&self, bytes: usize) {
        self.0.used_bytes.fetch_sub(bytes, Relaxed);
    }
}

/// An amount of [`WorkingMemory`] that is released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    memory: WorkingMemory,
    bytes: usize,
}

impl MemoryReservation {
    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows or shrinks the reservation to `bytes`.
    ///
    /// # Errors
    /// Fails, and leaves the reservation unchanged, if it cannot grow. Shrinking never fails.
    pub fn resize(&mut self, bytes: usize) -> Result<(), MemoryError> {
        self.memory.reserve(bytes.saturating_sub(self.bytes))?;
        self.memory.release(self.bytes.saturating_sub(bytes));
        self.bytes = bytes;
        Ok(())
    }

    /// Shrinks the reservation to `bytes`, unless it is already smaller.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.memory.release(self.bytes.saturating_sub(bytes));
        self.bytes = self.bytes.min(bytes);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.memory.release(self.bytes);
    }
}

/// A guard that releases the [scoped reservations](WorkingMemory::reserve_in_scope) that were made
/// during its lifetime.
#[derive(Debug)]
#[must_use]
pub struct MemoryScope {
    memory: WorkingMemory,
    outer_bytes: usize,
}

impl Drop for MemoryScope {
    fn drop(&mut self) {
        let scoped_bytes = self.memory.0.scoped_bytes.swap(self.outer_bytes, Relaxed);
        debug_assert!(scoped_bytes >= self.outer_bytes, "invariant: inner scopes end first");
        self.memory.release(scoped_bytes - self.outer_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Grants up to a fixed number of bytes.
    #[derive(Debug)]
    struct FixedSource(usize);

    impl MemorySource for FixedSource {
        fn try_grant(&self, total_bytes: usize) -> bool {
            total_bytes <= self.0
        }
    }

    #[test]
    fn scope_releases_only_its_own_reservations() {
        let memory = WorkingMemory::with_limit(100);
        let outer = memory.enter_scope();
        memory.reserve_in_scope(10).unwrap();
        let inner = memory.enter_scope();
        let mut owned = memory.new_reservation();
        owned.resize(20).unwrap();
        memory.reserve_in_scope(70).unwrap();
        assert_eq!(memory.reserve_in_scope(1), Err(MemoryError::LimitExceeded { max_bytes: 100 }));
        drop(inner);
        assert_eq!(memory.free_bytes(), 70);
        drop(outer);
        owned.resize(5).unwrap();
        assert_eq!(memory.free_bytes(), 95);
        assert!(!memory.is_unavailable());
    }

    #[test]
    fn denied_grant_marks_the_memory_as_unavailable() {
        let memory = WorkingMemory::new(Arc::new(FixedSource(GRANT_BYTES)), usize::MAX);
        let mut reservation = memory.new_reservation();
        assert_eq!(reservation.resize(GRANT_BYTES), Ok(()));
        assert_eq!(reservation.resize(GRANT_BYTES + 1), Err(MemoryError::Unavailable));
        assert_eq!(reservation.bytes(), GRANT_BYTES);
        assert!(memory.is_unavailable());
    }
}
