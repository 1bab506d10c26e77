//! Limits how many values the Raft groups of a node read from the store at once.
//!
//! The size of a value is unknown until it has been read, so it is charged to a memory budget only
//! afterward. Without this limit, every thread could be loading a value of the maximum size.

use parking_lot::{Condvar, Mutex};

/// A semaphore for the reads of turns, which already run on the blocking pool.
///
/// A permit is held only during a read, so a slow script delays no other shard. A simulation runs
/// one blocking job at a time, and therefore never waits.
pub(crate) struct ReadSemaphore {
    available: Mutex<usize>,
    released: Condvar,
}

impl ReadSemaphore {
    pub(crate) fn new(permits: usize) -> ReadSemaphore {
        ReadSemaphore { available: Mutex::new(permits), released: Condvar::new() }
    }

    /// Blocks the thread until a permit is available.
    pub(crate) fn acquire(&self) -> ReadPermit<'_> {
        let mut available = self.available.lock();
        while *available == 0 {
            self.released.wait(&mut available);
        }
        *available -= 1;
        ReadPermit(self)
    }
}

/// A permit of a [`ReadSemaphore`], which is released on drop.
pub(crate) struct ReadPermit<'a>(&'a ReadSemaphore);

impl Drop for ReadPermit<'_> {
    fn drop(&mut self) {
        *self.0.available.lock() += 1;
        self.0.released.notify_one();
    }
}
