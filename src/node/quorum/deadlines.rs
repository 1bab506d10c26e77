//! The task that wakes up for the timers of all quorum operations.
//!
//! The timers are stored with the operations, in the tables of pending operations. This module only
//! remembers the earliest one. When that time arrives, the task scans the tables, fires the timers
//! that have expired, and sleeps until the earliest remaining one. Nearly all operations finish
//! long before their timers expire, so under load there is one scan per hedge delay, however many
//! requests were served.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use coterie_core::types::Moment;
use tokio::sync::Notify;

use crate::context::env::Env;
use crate::context::progress::idle;
use crate::context::tasks::StopSignal;

/// The minimum sleep time, so that nearby deadlines fire together. The deadlines are timeouts and
/// delays before hedged requests. Both are tens of milliseconds or more, so a separate wakeup for
/// each one is not worth its cost.
const GRANULARITY: Duration = Duration::from_millis(2);

/// The value of `DeadlineTimer::earliest` while no wakeup is scheduled.
const NEVER: u64 = u64::MAX;

/// A timer that fires at the earliest of the deadlines that were scheduled since it last fired.
pub(crate) struct DeadlineTimer {
    /// The [`Moment`] of the next wakeup, or [`NEVER`].
    earliest: AtomicU64,
    /// Notified when a new deadline becomes the earliest one.
    earliest_changed: Notify,
}

impl DeadlineTimer {
    pub(crate) fn new() -> Self {
        DeadlineTimer { earliest: AtomicU64::new(NEVER), earliest_changed: Notify::new() }
    }

    /// Makes the timer fire at `deadline`, unless it is already due to fire earlier.
    ///
    /// The caller must first store the deadline, under a lock, where the callback of
    /// [`DeadlineTimer::run`] finds it.
    pub(crate) fn schedule(&self, deadline: Moment) {
        // Most deadlines are later than the earliest one, and need no write to shared memory.
        if deadline.0 < self.earliest.load(Relaxed) {
            self.earliest.fetch_min(deadline.0, Relaxed);
            self.earliest_changed.notify_one();
        }
    }

    /// Calls `on_wakeup` with the current time whenever the timer fires, until shutdown. The
    /// callback must schedule the earliest remaining deadline again.
    pub(crate) async fn run(
        &self,
        env: &dyn Env,
        mut stop: StopSignal,
        on_wakeup: impl Fn(Moment),
    ) {
        loop {
            let wait = async {
                match self.earliest.load(Relaxed) {
                    NEVER => std::future::pending().await,
                    next => env.sleep_until(Moment(next).max(env.now() + GRANULARITY)).await,
                }
            };
            tokio::select! { biased;
                () = stop.wait_for_stop() => return,
                () = idle(self.earliest_changed.notified()) => {}
                () = wait => {
                    // Reset the timer before the callback looks for deadlines. A deadline that is
                    // stored concurrently is then either found by the callback, or its call to
                    // `schedule` sees the reset. The lock on the deadline orders the two.
                    self.earliest.store(NEVER, Relaxed);
                    on_wakeup(env.now());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_an_earlier_deadline_wakes_the_task() {
        let timer = DeadlineTimer::new();
        let wakes_task = |deadline| {
            timer.schedule(Moment(deadline));
            timer.earliest_changed.notified().now_or_never().is_some()
        };
        assert_eq!([30, 40, 30, 10, 20].map(wakes_task), [true, false, false, true, false]);
        assert_eq!(timer.earliest.load(Relaxed), 10);
    }
}
