//! What the code of a [worker](super::workers) reports about itself.
//!
//! A worker is stalled if it does not resume, or if one of its blocking jobs does not end. A job
//! counts even while a timer or another branch keeps waking the worker. A loop that keeps resuming
//! without a result is not detected, because a healthy worker does the same while a peer is down.
//!
//! The code of a worker only has to mark the waits that may last for minutes as [`idle`], to mark
//! the jobs that may as [`unbounded`], and to [record](record_error) the errors after which it
//! retries. All of these do nothing outside of a worker, so shared code can use them.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use coterie_core::types::Moment;
use parking_lot::Mutex;

tokio::task_local! {
    /// The worker that is being polled.
    pub(super) static CURRENT: Arc<Progress>;
    /// Set while [`unbounded`] work is being polled.
    static UNBOUNDED: ();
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
    /// The start time of each [`OutstandingJob`].
    jobs: Mutex<Vec<Moment>>,
    errors: Arc<Mutex<WorkerErrors>>,
}

impl Progress {
    pub(super) fn new(now: Moment, errors: Arc<Mutex<WorkerErrors>>) -> Progress {
        Progress {
            resumed_at: AtomicU64::new(now.0),
            is_polled: AtomicBool::new(false),
            idle_waits: AtomicU32::new(0),
            jobs: Mutex::default(),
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

    fn resumed_at(&self) -> Moment {
        Moment(self.resumed_at.load(Ordering::Relaxed))
    }

    /// Returns the start of the oldest outstanding job, or else the time of the last poll.
    pub(super) fn progressed_at(&self) -> Moment {
        self.jobs.lock().iter().copied().min().unwrap_or_else(|| self.resumed_at())
    }

    /// Returns the time of the last progress, or `None` if the worker is idle.
    pub(super) fn busy_since(&self) -> Option<Moment> {
        let is_busy = self.is_polled.load(Ordering::Acquire)
            || self.idle_waits.load(Ordering::Acquire) == 0
            || !self.jobs.lock().is_empty();
        is_busy.then(|| self.progressed_at())
    }
}

/// A blocking job of a worker. The worker makes no progress until this is dropped.
pub(super) struct OutstandingJob {
    worker: Weak<Progress>,
    started_at: Moment,
}

impl OutstandingJob {
    /// Registers a job of the current worker. Returns `None` if there is no worker, or if the job
    /// is [`unbounded`].
    pub(super) fn start() -> Option<OutstandingJob> {
        if UNBOUNDED.try_with(|_| ()).is_ok() {
            return None;
        }
        let register = |progress: &Arc<Progress>| {
            let started_at = progress.resumed_at();
            progress.jobs.lock().push(started_at);
            OutstandingJob { worker: Arc::downgrade(progress), started_at }
        };
        CURRENT.try_with(register).ok()
    }
}

impl Drop for OutstandingJob {
    fn drop(&mut self) {
        let Some(progress) = self.worker.upgrade() else { return };
        let mut jobs = progress.jobs.lock();
        if let Some(index) = jobs.iter().position(|it| *it == self.started_at) {
            jobs.swap_remove(index);
        }
    }
}

/// Awaits `work`, whose blocking jobs may take any time on a healthy node.
pub(crate) async fn unbounded<T>(work: impl Future<Output = T>) -> T {
    idle(UNBOUNDED.scope((), work)).await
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
