//! Supervises a node's background tasks, its *workers*.
//!
//! Every worker has a name, under which [`Workers::reports`] lists its progress and its last error.
//! Workers that do the same job, for example for different peers, share a name.
//!
//! A panic fails the node, which then restarts, because the worker may have left shared state
//! inconsistent. Only a *restartable* worker is started again instead. It must keep its state in
//! its own future, and change stored rows only through commits and proposals.
//!
//! Supervision costs one clock reading for each poll, and needs no task or timer of its own.
//!
//! A worker counts as stalled if one of its disk operations does not return, or if it stops
//! running. One that keeps retrying, or waits for another node or worker, may not be reported, and
//! neither is a scheduled backup that hangs.

#[cfg(any(test, feature = "testing"))]
pub mod faults;

use std::any::Any;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::names;
use coterie_core::types::Moment;
use coterie_proto::v1::{Warning, WorkerReport};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;

use crate::context::env::Env;
use crate::context::hangs::HangDetector;
use crate::context::health::NodeHealth;
use crate::context::progress::{CURRENT, Progress, WorkerErrors};
use crate::context::tasks::{NodeTasks, StopSignal, panic_message};
use crate::telemetry::Condition;

/// How long a worker that has work may make no progress before it counts as stalled. This is far
/// longer than a disk job on a slow disk, or a request that times out.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The delay before a restart, so that a recurring panic does not flood the server log.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// How long a panic remains a warning. This is long enough for an alert to fire.
const PANIC_WARNING_TIME: Duration = Duration::from_secs(600);

/// The name under which panics in the tasks that serve requests are reported.
const REQUEST_TASKS: &str = "request_tasks";

/// The state of the workers that have one name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WorkerState {
    /// Waits for work, or is throttled.
    Idle,
    /// Works, or waits for its next periodic run.
    Running,
    /// Has work, but has made no progress for [`STALL_TIMEOUT`].
    Stalled,
    /// Has panicked, and is about to start again.
    Restarting,
    /// Has panicked, which has failed the node.
    Failed,
    /// Has completed its job, or is disabled.
    #[default]
    Finished,
}

names!(WorkerState: Idle = "idle", Running = "running", Stalled = "stalled",
    Restarting = "restarting", Failed = "failed", Finished = "finished");

/// What is known about the workers that have one name.
#[derive(Default)]
struct WorkerEntry {
    running: Vec<Weak<Progress>>,
    errors: Arc<Mutex<WorkerErrors>>,
    panicked_at: Option<Moment>,
    /// The state while none of them runs.
    end_state: WorkerState,
}

/// Starts a node's workers, and reports on them.
pub struct Workers {
    env: Arc<dyn Env>,
    health: Arc<NodeHealth>,
    hangs: Arc<HangDetector>,
    pub(crate) tasks: Arc<NodeTasks>,
    /// [`STALL_TIMEOUT`], except in tests.
    stall_timeout: Mutex<Duration>,
    entries: Mutex<BTreeMap<&'static str, WorkerEntry>>,
    #[cfg(any(test, feature = "testing"))]
    faults: faults::InjectedFaults,
}

impl Workers {
    pub(crate) fn new(
        env: &Arc<dyn Env>,
        health: &Arc<NodeHealth>,
        hangs: &Arc<HangDetector>,
        tasks: &Arc<NodeTasks>,
    ) -> Arc<Workers> {
        let workers = Arc::new(Workers {
            env: Arc::clone(env),
            health: Arc::clone(health),
            hangs: Arc::clone(hangs),
            tasks: Arc::clone(tasks),
            stall_timeout: Mutex::new(STALL_TIMEOUT),
            entries: Mutex::default(),
            #[cfg(any(test, feature = "testing"))]
            faults: faults::InjectedFaults::default(),
        });
        let weak = Arc::downgrade(&workers);
        tasks.set_panic_handler(move |panic| {
            if let Some(workers) = weak.upgrade() {
                workers.on_panic(REQUEST_TASKS, panic, WorkerState::Idle);
            }
        });
        workers
    }

    /// Starts a worker that is canceled on shutdown. Its panic fails the node.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks.spawn_until_stop(self.supervise(name, work));
    }

    /// Starts a worker that returns on shutdown. Its panic fails the node.
    pub(crate) fn spawn_graceful<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        start: impl FnOnce(StopSignal) -> F,
    ) {
        self.tasks.spawn(self.supervise(name, start(self.tasks.stop_signal())));
    }

    /// Starts a worker that is canceled on shutdown, and started again with `input` after a panic.
    pub(crate) fn spawn_restartable<T, F>(
        self: &Arc<Self>,
        name: &'static str,
        input: &T,
        start: impl Fn(T) -> F + Send + 'static,
    ) where
        T: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn_until_stop(self.supervise_restartable(name, input, start));
    }

    /// Like [`Self::spawn`], but returns the worker, for [`run_until_first_ends`].
    pub(crate) fn supervise(
        self: &Arc<Self>,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let workers = Arc::clone(self);
        let work = work.boxed();
        Box::pin(async move {
            if let Err(panic) = workers.track(name, work).await {
                let error = workers.on_panic(name, panic, WorkerState::Failed);
                workers.health.stop_serving(format!("worker {name} {error}"));
            }
        })
    }

    /// Like [`Self::spawn_restartable`], but returns the worker, for [`run_until_first_ends`].
    pub(crate) fn supervise_restartable<T, F>(
        self: &Arc<Self>,
        name: &'static str,
        input: &T,
        start: impl Fn(T) -> F + Send + 'static,
    ) -> BoxFuture<'static, ()>
    where
        T: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let workers = Arc::clone(self);
        let input = input.clone();
        Box::pin(async move {
            loop {
                let work = start(input.clone()).boxed();
                let Err(panic) = workers.track(name, work).await else { return };
                workers.on_panic(name, panic, WorkerState::Restarting);
                workers.env.sleep_until(workers.env.now() + RESTART_DELAY).await;
            }
        })
    }

    /// Runs `work` and records its progress, until it returns or panics.
    async fn track(
        &self,
        name: &'static str,
        mut work: BoxFuture<'static, ()>,
    ) -> Result<(), Box<dyn Any + Send>> {
        let progress = self.register(name);
        let tracked = poll_fn(|context| {
            progress.on_resumed(self.env.now());
            #[cfg(any(test, feature = "testing"))]
            if self.faults.poll(name, context).is_pending() {
                progress.on_suspended();
                return std::task::Poll::Pending;
            }
            let poll = work.poll_unpin(context);
            progress.on_suspended();
            poll
        });
        AssertUnwindSafe(CURRENT.scope(Arc::clone(&progress), tracked)).catch_unwind().await
    }

    fn register(&self, name: &'static str) -> Arc<Progress> {
        let mut entries = self.entries.lock();
        let entry = entries.entry(name).or_default();
        let progress = Arc::new(Progress::new(self.env.now(), Arc::clone(&entry.errors)));
        entry.running.retain(|other| other.strong_count() > 0);
        entry.running.push(Arc::downgrade(&progress));
        entry.end_state = WorkerState::Finished;
        progress
    }

    /// Logs and records a panic, and returns its description.
    fn on_panic(
        &self,
        name: &'static str,
        panic: Box<dyn Any + Send>,
        next: WorkerState,
    ) -> String {
        let error = format!("panicked: {}", panic_message(&*panic));
        tracing::error!(worker = name, state = next.name(), %error, "a worker has panicked");
        let now = self.env.now();
        let mut entries = self.entries.lock();
        let entry = entries.entry(name).or_default();
        entry.errors.lock().record(now, error.clone());
        entry.panicked_at = Some(now);
        entry.end_state = next;
        error
    }

    /// Returns a report for each name, in alphabetical order.
    pub fn reports(&self) -> Vec<WorkerReport> {
        self.tasks.collect_finished();
        let now = self.env.now();
        let age_ms = |moment: Moment| now.since(moment).as_millis() as u64;
        let entries = self.entries.lock();
        let reports = entries.iter().map(|(name, entry)| {
            let running = entry.running.iter().filter_map(Weak::upgrade);
            let errors = entry.errors.lock();
            WorkerReport {
                name: (*name).to_owned(),
                state: self.state_of(entry, now).name().to_owned(),
                progress_age_ms: running.map(|it| age_ms(it.progressed_at())).max(),
                error_count: errors.count,
                last_error: errors.last.as_ref().map(|(_, text)| text.clone()).unwrap_or_default(),
                last_error_age_ms: errors.last.as_ref().map(|(moment, _)| age_ms(*moment)),
            }
        });
        reports.collect()
    }

    /// Returns a warning for each worker that is stalled, or has panicked recently.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        // The workers of a node that has stopped serving wait for each other.
        if self.health.is_failed() {
            return Vec::new();
        }
        self.tasks.collect_finished();
        let now = self.env.now();
        let mut warnings = Vec::new();
        for (name, entry) in self.entries.lock().iter() {
            if self.state_of(entry, now) == WorkerState::Stalled {
                warnings.push(Condition::WorkerStalled.warning(format!(
                    "worker {name} has work but makes no progress; check the disk and the server \
                     log, and restart the node"
                )));
            }
            if entry.panicked_at.is_some_and(|at| now.since(at) < PANIC_WARNING_TIME) {
                warnings.push(Condition::WorkerPanicked.warning(format!(
                    "worker {name} has panicked; report this bug with the server log"
                )));
            }
        }
        warnings
    }

    fn state_of(&self, entry: &WorkerEntry, now: Moment) -> WorkerState {
        let running = Vec::from_iter(entry.running.iter().filter_map(Weak::upgrade));
        // No worker can make progress while the whole process is frozen.
        let thawed_at = self.hangs.last_long_hang_end(now);
        match running.iter().filter_map(|it| it.busy_since()).min() {
            Some(since) if now.since(since.max(thawed_at)) >= *self.stall_timeout.lock() => {
                WorkerState::Stalled
            }
            Some(_) => WorkerState::Running,
            None if running.is_empty() => entry.end_state,
            None => WorkerState::Idle,
        }
    }
}

/// Runs workers that must not run in parallel on one task. Unlike `select!`, this polls only the
/// worker that was woken, so that the progress of one does not hide a stall of another.
pub(crate) async fn run_until_first_ends<const N: usize>(workers: [BoxFuture<'static, ()>; N]) {
    FuturesUnordered::from_iter(workers).next().await;
}
