//! What the code of a [worker](super::workers) reports about itself.
//!
//! A worker makes progress whenever it resumes, because a disk job, a request or a timer that it
//! awaited has completed. Its code only has to mark the waits that may last for minutes as [`idle`],
//! and to [record](record_error) the errors after which it retries. Both do nothing outside of a
//! worker, so shared code can use them.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use coterie_core::types::Moment;
use parking_lot::Mutex;

tokio::task_local! {
    /// The worker that is being polled.
    pub(super) static CURRENT: Arc<Progress>;
}

/// The errors and panics of all workers that have the same name.
#[derive(Default)]
pub(super) struct WorkerErrors {
    pub(super) count: u64,
    pub(super) last: Option<(Moment, String)>,
}

impl WorkerErrors {
    pub(super) fn record(&mut self, now: Moment, text: String) {
        self.count += 1;
        self.last = Some((now, text));
    }
}

/// The progress of one running worker.
pub(super) struct Progress {
    resumed_at: AtomicU64,
    /// Whether a poll is in progress. One that never ends is stuck in a loop or on a lock.
    is_polled: AtomicBool,
    /// The number of [`idle`] waits in progress.
    idle_waits: AtomicU32,
    errors: Arc<Mutex<WorkerErrors>>,
}

impl Progress {
    pub(super) fn new(now: Moment, errors: Arc<Mutex<WorkerErrors>>) -> Progress {
        Progress {
            resumed_at: AtomicU64::new(now.0),
            is_polled: AtomicBool::new(false),
            idle_waits: AtomicU32::new(0),
            errors,
        }
    }

    pub(super) fn on_resumed(&self, now: Moment) {
        self.resumed_at.store(now.0, Ordering::Relaxed);
        self.is_polled.store(true, Ordering::Release);
    }

    pub(super) fn on_suspended(&self) {
        self.is_polled.store(false, Ordering::Release);
    }

    pub(super) fn resumed_at(&self) -> Moment {
        Moment(self.resumed_at.load(Ordering::Relaxed))
    }

    /// Returns the time of the last progress, or `None` if the worker is idle.
    pub(super) fn busy_since(&self) -> Option<Moment> {
        let is_busy =
            self.is_polled.load(Ordering::Acquire) || self.idle_waits.load(Ordering::Acquire) == 0;
        is_busy.then(|| self.resumed_at())
    }
}

/// Awaits `wait`, during which the current worker has no work, or is throttled.
pub(crate) async fn idle<T>(wait: impl Future<Output = T>) -> T {
    let _idle = CURRENT.try_with(IdleWait::start).ok();
    wait.await
}

/// Ends an idle wait also if it is canceled, as by another branch of `select!`.
struct IdleWait(Arc<Progress>);

impl IdleWait {
    fn start(progress: &Arc<Progress>) -> IdleWait {
        progress.idle_waits.fetch_add(1, Ordering::Release);
        IdleWait(Arc::clone(progress))
    }
}

impl Drop for IdleWait {
    fn drop(&mut self) {
        self.0.idle_waits.fetch_sub(1, Ordering::Release);
    }
}

/// Records the current worker's last error, for `coterie status` and the metrics. The text must not
/// contain keys or values.
pub(crate) fn record_error(error: impl Display) {
    let _outside_of_worker =
        CURRENT.try_with(|it| it.errors.lock().record(it.resumed_at(), error.to_string()));
}
