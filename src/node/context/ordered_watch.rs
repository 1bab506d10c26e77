//! A channel that holds its latest value, and wakes its receivers in a reproducible order.
//!
//! `tokio::sync::watch` wakes its receivers in a random order, so a simulation that used it could
//! not be replayed from its seed. This channel wakes them in the order in which they began to wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::task::coop::cooperative;

use crate::context::progress::idle;

/// The error of a receiver whose sender was dropped.
#[derive(Debug, PartialEq, Eq)]
pub struct Closed;

#[derive(Default)]
struct Channel<T> {
    value: RwLock<T>,
    /// The number of changes so far. It advances only while `value` is locked for writing.
    version: AtomicU64,
    is_closed: AtomicBool,
    changed: Notify,
}

/// Owns the value. Dropping the sender closes the channel.
#[derive(Default)]
pub(crate) struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    pub(crate) fn new(value: T) -> Self {
        Sender(Arc::new(Channel {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            changed: Notify::new(),
        }))
    }

    /// Returns the value. Changes block until the guard is dropped.
    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    /// Replaces the value, and wakes all receivers.
    pub(crate) fn send(&self, value: T) {
        // The previous value is dropped after the lock is released.
        let _previous = self.modify(|current| std::mem::replace(current, value));
    }

    /// Wakes all receivers as if the value had changed.
    pub(crate) fn mark_changed(&self) {
        self.modify(|_| ());
    }

    /// Returns a receiver that has seen the current value.
    pub(crate) fn subscribe(&self) -> Receiver<T> {
        Receiver { channel: Arc::clone(&self.0), seen: self.0.version.load(Ordering::SeqCst) }
    }

    fn modify<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut value = self.0.value.write();
        let result = change(&mut value);
        self.0.version.fetch_add(1, Ordering::SeqCst);
        drop(value);
        self.0.changed.notify_waiters();
        result
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::SeqCst);
        self.0.changed.notify_waiters();
    }
}

/// Reads the value, and waits for changes. All of its methods are cancel safe.
///
/// Every completed wait is charged to the task's cooperative budget. A loop over waits that return
/// immediately, as they do once the channel is closed, therefore still yields and can be aborted.
#[derive(Clone)]
pub struct Receiver<T> {
    channel: Arc<Channel<T>>,
    /// The latest version that this receiver has seen.
    seen: u64,
}

impl<T> Receiver<T> {
    /// Returns the value, without marking it as seen.
    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    /// Returns the value, and marks it as seen.
    pub(crate) fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value.read();
        self.seen = self.channel.version.load(Ordering::SeqCst);
        value
    }

    /// Waits for a value that this receiver has not seen, and marks it as seen. A worker is idle
    /// meanwhile.
    pub(crate) async fn changed(&mut self) -> Result<(), Closed> {
        idle(cooperative(self.next_change())).await
    }

    async fn next_change(&mut self) -> Result<(), Closed> {
        loop {
            // Register first, so that a change right after the checks is not missed.
            let notified = self.channel.changed.notified();
            // Read this before the version, so that the sender's last value is not missed.
            let is_closed = self.channel.is_closed.load(Ordering::SeqCst);
            let version = self.channel.version.load(Ordering::SeqCst);
            if version != self.seen {
                self.seen = version;
                return Ok(());
            }
            if is_closed {
                return Err(Closed);
            }
            notified.await;
        }
    }

    /// Waits until the value satisfies `condition`.
    ///
    /// # Errors
    /// Fails if the sender is dropped first.
    pub async fn wait_for(&mut self, condition: impl Fn(&T) -> bool) -> Result<(), Closed> {
        cooperative(async move {
            while !condition(&self.borrow_and_update()) {
                self.next_change().await?;
            }
            Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn receivers_wake_in_the_order_in_which_they_began_to_wait() {
        let sender = Sender::new(false);
        let wait = |index: usize| {
            let mut receiver = sender.subscribe();
            async move {
                receiver.changed().await.unwrap();
                index
            }
        };
        let mut waiting: FuturesUnordered<_> = (0..16).map(wait).collect();
        assert_eq!(waiting.next().now_or_never(), None);
        sender.send(true);
        assert_eq!(waiting.collect::<Vec<_>>().await, Vec::from_iter(0..16));
    }

    #[tokio::test]
    async fn loop_over_waits_that_return_immediately_yields() {
        let mut receiver = Sender::new(true).subscribe();
        let busy_loop = async {
            for _ in 0..10_000 {
                receiver.wait_for(|value| *value).await.unwrap();
            }
        };
        assert_eq!(busy_loop.now_or_never(), None);
    }

    #[test]
    fn each_change_is_seen_once_even_after_the_sender_is_dropped() {
        let sender = Sender::new(1);
        let mut receiver = sender.subscribe();
        assert_eq!(receiver.changed().now_or_never(), None);
        sender.mark_changed();
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        sender.send(2);
        assert_eq!(*receiver.borrow_and_update(), 2);
        assert_eq!(receiver.changed().now_or_never(), None);
        sender.send(3);
        drop(sender);
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert_eq!(receiver.wait_for(|value| *value == 3).now_or_never(), Some(Ok(())));
        assert_eq!(receiver.wait_for(|value| *value == 4).now_or_never(), Some(Err(Closed)));
    }
}
