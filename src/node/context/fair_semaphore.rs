//! A semaphore that serves waiting users in round-robin order.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use coterie_core::load::shares::UserId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore that prevents one user's backlog from starving other users.
///
/// Only the first waiter of each user queues for a permit. The user's other waiters queue behind
/// it, in order of arrival.
#[derive(Debug)]
pub struct FairSemaphore {
    permits: Arc<Semaphore>,
    /// The queue of each waiting user. Its single permit belongs to the user's first waiter.
    queues: Mutex<BTreeMap<UserId, Weak<Semaphore>>>,
}

impl FairSemaphore {
    /// Creates a semaphore with the given number of permits.
    pub fn new(permits: usize) -> FairSemaphore {
        FairSemaphore { permits: Arc::new(Semaphore::new(permits)), queues: Mutex::default() }
    }

    /// Takes a permit if one is available.
    pub fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Waits for a permit on behalf of `user`.
    pub async fn acquire(&self, user: UserId) -> OwnedSemaphorePermit {
        if let Some(permit) = self.try_acquire() {
            return permit;
        }
        let queue = self.queue_of(user);
        let _first_in_queue = queue.acquire().await;
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        permit.expect("invariant: the semaphore is never closed")
    }

    fn queue_of(&self, user: UserId) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&user).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(user, Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn backlog_of_one_user_delays_another_by_one_permit() {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.try_acquire().unwrap();
        let mut waiters = [1, 1, 1, 2].map(|user| Box::pin(semaphore.acquire(UserId(user))));
        let mut poll = |index: usize| waiters[index].as_mut().now_or_never();
        assert!((0..4).all(|index| poll(index).is_none()));
        drop(held);
        assert!(poll(0).is_some());
        assert!(poll(1).is_none());
        assert!(poll(3).is_some());
        assert!(poll(1).is_some());
        assert!(poll(2).is_some());
    }
}
