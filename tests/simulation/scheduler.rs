//! Virtual time and the queue of scheduled actions.
//!
//! Tokio's clock is paused and jumps to the next timer whenever all tasks are idle. A simulated
//! minute takes milliseconds, and results do not depend on the speed of the host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use coterie_core::types::Moment;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A callback that the scheduler runs at a given virtual time.
type ScheduledAction = Box<dyn FnOnce() + Send>;

/// The virtual clock and action queue of a run.
pub(crate) struct Scheduler {
    started: Instant,
    queue: Mutex<ActionQueue>,
    changed: Notify,
    /// Whether all actions that are due run before the nodes react to any of them.
    batches: AtomicBool,
}

#[derive(Default)]
struct ActionQueue {
    /// The sequence number for the next scheduled action. It makes actions that are scheduled for
    /// the same time run in FIFO order.
    next: u64,
    scheduled: BTreeMap<(Moment, u64), ScheduledAction>,
}

impl Scheduler {
    /// Starts the clock at zero and spawns the task that runs the actions.
    #[allow(clippy::disallowed_methods, reason = "this is the simulation's clock")]
    pub(crate) fn start() -> Arc<Scheduler> {
        let scheduler = Arc::new(Scheduler {
            started: Instant::now(),
            queue: Mutex::default(),
            changed: Notify::new(),
            batches: AtomicBool::new(false),
        });
        // The task is never stopped explicitly. It is dropped with the Tokio runtime at the end of
        // the simulation run.
        tokio::spawn(run_actions(scheduler.clone()));
        scheduler
    }

    /// Returns the virtual time since the start of the run.
    #[allow(clippy::disallowed_methods, reason = "this is the simulation's clock")]
    pub(crate) fn now(&self) -> Moment {
        Moment::default() + Instant::now().duration_since(self.started)
    }

    /// Makes all actions that are due run before the nodes react to any of them.
    pub(crate) fn batch_simultaneous_actions(&self) {
        self.batches.store(true, SeqCst);
    }

    /// Schedules `action` to run after `delay`.
    pub(crate) fn schedule_after(&self, delay: Duration, action: impl FnOnce() + Send + 'static) {
        self.schedule_at(self.now() + delay, action);
    }

    /// Schedules `action` to run at `moment`.
    pub(crate) fn schedule_at(&self, moment: Moment, action: impl FnOnce() + Send + 'static) {
        let mut queue = self.queue.lock();
        queue.next += 1;
        let key = (moment, queue.next);
        queue.scheduled.insert(key, Box::new(action));
        self.changed.notify_one();
    }

    /// Sleeps until the virtual time `moment`.
    pub(crate) async fn sleep_until(&self, moment: Moment) {
        tokio::time::sleep_until(self.started + Duration::from_micros(moment.0)).await;
    }

    /// Sleeps for a duration of virtual time.
    pub(crate) async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now() + duration).await;
    }

    /// Removes and returns the next scheduled action if it is due. Otherwise returns `Err` with the
    /// time at which the next action is due, or with `None` if the queue is empty.
    fn take_due_action(&self) -> Result<ScheduledAction, Option<Moment>> {
        let now = self.now();
        let mut queue = self.queue.lock();
        let Some(first) = queue.scheduled.first_entry() else { return Err(None) };
        let moment = first.key().0;
        if moment <= now { Ok(first.remove()) } else { Err(Some(moment)) }
    }
}

async fn run_actions(scheduler: Arc<Scheduler>) {
    loop {
        match scheduler.take_due_action() {
            Ok(action) => {
                // Actions belong to the harness, so they do not count toward allocation budgets.
                allocation_counter::opt_out(action);
                // Let the nodes react before the next action runs.
                if !scheduler.batches.load(SeqCst) {
                    tokio::task::yield_now().await;
                }
            }
            Err(None) => scheduler.changed.notified().await,
            Err(Some(moment)) => tokio::select! {
                biased;
                () = scheduler.changed.notified() => {}
                () = scheduler.sleep_until(moment) => {}
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn actions_run_in_time_order_then_fifo() {
        let scheduler = Scheduler::start();
        let seen: Arc<Mutex<Vec<(u64, &str)>>> = Arc::default();
        for (after_ms, name) in [(30, "late"), (10, "first"), (10, "second")] {
            let clock = scheduler.clone();
            let seen = seen.clone();
            let record = move || seen.lock().push((clock.now().0 / 1000, name));
            scheduler.schedule_after(Duration::from_millis(after_ms), record);
        }
        scheduler.sleep(Duration::from_millis(40)).await;
        assert_eq!(*seen.lock(), [(10, "first"), (10, "second"), (30, "late")]);
    }
}
