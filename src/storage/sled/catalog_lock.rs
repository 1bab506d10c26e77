//! A lock whose readers choose whether to overtake a writer that is waiting for a slow reader.

use parking_lot::{RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard, RwLock};

/// A reader-writer lock. Only [`CatalogLock::read_ahead_of_writers`] can delay a waiting writer.
pub(super) struct CatalogLock<T> {
    value: RecursiveRwLock<T>,
    /// Held by a writer while it waits, so that a stream of readers cannot starve it.
    entrance: RwLock<()>,
}

impl<T> CatalogLock<T> {
    pub(super) fn new(value: T) -> CatalogLock<T> {
        CatalogLock { value: RecursiveRwLock::new(value), entrance: RwLock::new(()) }
    }

    pub(super) fn read(&self) -> RecursiveRwLockReadGuard<'_, T> {
        drop(self.entrance.read());
        self.value.read()
    }

    pub(super) fn try_read(&self) -> Option<RecursiveRwLockReadGuard<'_, T>> {
        drop(self.entrance.try_read()?);
        self.value.try_read()
    }

    /// Locks for a short read that must not wait for the disk access of another reader.
    pub(super) fn read_ahead_of_writers(&self) -> RecursiveRwLockReadGuard<'_, T> {
        self.value.read()
    }

    pub(super) fn write(&self) -> RecursiveRwLockWriteGuard<'_, T> {
        let _entrance = self.entrance.write();
        self.value.write()
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn waiting_writer_stops_only_ordinary_readers() {
        let lock = CatalogLock::new(1);
        thread::scope(|scope| {
            let _slow_reader = lock.read();
            scope.spawn(|| *lock.write() = 2);
            while lock.try_read().is_some() {
                thread::yield_now();
            }
            assert_eq!(*lock.read_ahead_of_writers(), 1);
        });
        assert_eq!(*lock.read(), 2);
    }
}
