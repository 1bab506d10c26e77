//! Queues the tasks of one client that wait for the same lock, so that only one of them sends
//! requests. A queue only saves work: the lock's key alone decides who holds the lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, watch};
use tokio::time::timeout_at;

use crate::clock::Deadline;

/// How long the first waiter waits for a holder in the same client before it tries to acquire the
/// lock anyway. That holder's key may have been deleted.
const HANDOVER_TIME: Duration = Duration::from_millis(20);

/// Identifies a lock within a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LockId {
    keyspace: String,
    key: String,
}

/// The queues of the locks that a client holds or waits for. Clones share the queues.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockQueues(Arc<Mutex<BTreeMap<LockId, Weak<LockQueue>>>>);

impl LockQueues {
    /// Returns the queue of a lock, which exists for as long as it is referenced.
    pub(crate) fn get(&self, keyspace: &str, key: &str) -> Arc<LockQueue> {
        let id = LockId { keyspace: keyspace.to_owned(), key: key.to_owned() };
        let mut queues = self.0.lock();
        let entry = queues.entry(id.clone()).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let turn = tokio::sync::Mutex::default();
            let holders = watch::Sender::new(());
            let queue = Arc::new(LockQueue { id, queues: self.clone(), turn, holders });
            *entry = Arc::downgrade(&queue);
            queue
        })
    }
}

/// The waiters for one lock, in the order of their arrival.
pub(crate) struct LockQueue {
    id: LockId,
    queues: LockQueues,
    /// Held by the waiter that may send requests.
    turn: tokio::sync::Mutex<()>,
    /// Has one receiver for each [`LocalHolder`].
    holders: watch::Sender<()>,
}

/// Records that this client holds a lock. Dropping it wakes the first waiter.
pub(crate) struct LocalHolder {
    _queue: Arc<LockQueue>,
    _receiver: watch::Receiver<()>,
}

impl LockQueue {
    /// Waits until the caller should try to acquire the lock, but not beyond `deadline`. The next
    /// waiter's turn starts when the result is dropped.
    pub(crate) async fn wait_for_turn(&self, deadline: Deadline) -> Option<MutexGuard<'_, ()>> {
        let turn = timeout_at(deadline.at.into(), self.turn.lock()).await.ok()?;
        let handover = deadline.capped_at(HANDOVER_TIME);
        let _released_or_elapsed = timeout_at(handover.at.into(), self.holders.closed()).await;
        Some(turn)
    }

    pub(crate) fn add_holder(self: Arc<Self>) -> LocalHolder {
        LocalHolder { _receiver: self.holders.subscribe(), _queue: self }
    }
}

impl Drop for LockQueue {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        // Another task may already have replaced this queue.
        if queues.get(&self.id).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn waiters_for_one_lock_take_turns_and_leave_no_queue() {
        let queues = LockQueues::default();
        let deadline = Deadline::after(Duration::from_hours(1));
        {
            let queue = queues.get("jobs", "nightly");
            let turn = queue.wait_for_turn(deadline).await;
            let has_turn = |keyspace, key| {
                queues.get(keyspace, key).wait_for_turn(deadline).now_or_never().is_some()
            };
            assert!(!has_turn("jobs", "nightly"));
            assert!(has_turn("jobs", "weekly") && has_turn("reports", "nightly"));
            assert!(queue.wait_for_turn(Deadline::after(Duration::ZERO)).await.is_none());
            // A holder that never releases the lock does not block the queue.
            let _holder = queue.clone().add_holder();
            drop(turn);
            assert!(queue.wait_for_turn(deadline).await.is_some());
        }
        assert!(queues.0.lock().is_empty());
    }
}
