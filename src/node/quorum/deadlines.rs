//! A timer queue for in-flight operations. One heap and one task serve all of them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::Moment;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::env::Env;
use crate::context::tasks::StopSignal;

/// The minimum sleep time, so that nearby deadlines fire together. The deadlines are timeouts and
/// delays before hedged requests. Both are tens of milliseconds or more, so a separate wakeup for
/// each one is not worth its cost.
const GRANULARITY: Duration = Duration::from_millis(2);

/// A queue of deadlines, each with a caller-defined tag.
pub(crate) struct DeadlineQueue<T> {
    heap: Mutex<BinaryHeap<Reverse<(Moment, T)>>>,
    /// Notified when a new deadline becomes the earliest one.
    earliest_changed: Notify,
}

impl<T: Copy + Ord> DeadlineQueue<T> {
    pub(crate) fn new() -> Self {
        DeadlineQueue { heap: Mutex::new(BinaryHeap::new()), earliest_changed: Notify::new() }
    }

    /// Schedules `tag` to fire at `deadline`.
    pub(crate) fn add(&self, deadline: Moment, tag: T) {
        let mut heap = self.heap.lock();
        let is_first = heap.peek().is_none_or(|Reverse((first, _))| deadline < *first);
        heap.push(Reverse((deadline, tag)));
        drop(heap);
        if is_first {
            self.earliest_changed.notify_one();
        }
    }

    /// Calls `on_expired` with each tag as its deadline passes, until shutdown.
    pub(crate) async fn run(
        &self,
        env: Arc<dyn Env>,
        mut stop: StopSignal,
        on_expired: impl Fn(T),
    ) {
        loop {
            let next = self.heap.lock().peek().map(|Reverse((deadline, _))| *deadline);
            let wait = async {
                match next {
                    Some(deadline) => env.sleep_until(deadline.max(env.now() + GRANULARITY)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! { biased;
                () = stop.wait_for_stop() => return,
                () = self.earliest_changed.notified() => {}
                () = wait => {
                    let now = env.now();
                    std::iter::from_fn(|| self.pop_expired(now)).for_each(&on_expired);
                }
            }
        }
    }

    fn pop_expired(&self, now: Moment) -> Option<T> {
        let mut heap = self.heap.lock();
        let is_expired = heap.peek().is_some_and(|Reverse((deadline, _))| *deadline <= now);
        if is_expired { heap.pop().map(|Reverse((_, tag))| tag) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_in_deadline_order_and_not_early() {
        let deadlines = DeadlineQueue::new();
        deadlines.add(Moment(30), 'c');
        deadlines.add(Moment(10), 'a');
        deadlines.add(Moment(20), 'b');
        assert_eq!(deadlines.pop_expired(Moment(5)), None);
        assert_eq!(deadlines.pop_expired(Moment(20)), Some('a'));
        assert_eq!(deadlines.pop_expired(Moment(20)), Some('b'));
        assert_eq!(deadlines.pop_expired(Moment(20)), None);
    }
}
