//! The applications that use the cluster during a soak run, and the checks of their guarantees.
//!
//! Each [`Workload`] runs on its own thread, and is the only writer of its keys. It repeats a short
//! step, in which it writes and compares what it reads with a model. There are two general models:
//! [`register`] for values that are replaced, and [`counter`] for values that are incremented.
//!
//! Workloads keep running during a rollback, but their reads are not compared with the models. When
//! it has ended, the models also allow the states that it may have returned to, and no older ones.

#[path = "../containers/accounts.rs"]
mod accounts;
mod bank;
mod cold;
mod collections;
mod context;
mod counter;
mod feeds;
mod jobs;
mod locks;
mod python;
mod records;
mod register;
mod values;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use coterie_test_support::binary::selected_binary;
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::bank::Bank;
use self::cold::{Cold, KEYS_PER_BATCH};
use self::collections::Collections;
use self::context::{Context, Environment};
use self::feeds::Feed;
use self::jobs::Jobs;
use self::locks::Locks;
use self::records::Records;
use self::values::Values;
use crate::access::Access;
use crate::timeline::{Rollback, Timeline};

/// The keyspaces that the workloads need, with the flags of `coterie keyspace create`.
pub(crate) const KEYSPACES: &[(&str, &[&str])] = &[
    ("values", &["--feed-retention", "5m"]),
    ("records", &["--merge", "record"]),
    ("bank", &["--mode", "strong", "--shards", "4"]),
    ("coordination", &["--mode", "strong", "--shards", "2", "--feed-retention", "5m"]),
    ("redis-0", &["--mode", "strong", "--shards", "1"]),
];

/// How long the models keep past states. No backup or disk image may be older when it is restored.
pub(crate) const RETENTION: Duration = Duration::from_secs(2 * 3600);
/// How long a write with an unknown outcome may stay invisible. No node may be away for longer.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(600);
/// How long a workload may wait for progress while the cluster is healthy.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the factor by which rates and numbers of keys are multiplied. The dev build is too slow
/// for the full load.
fn scale() -> u32 {
    if selected_binary().is_some() { 5 } else { 1 }
}

/// Returns whether a single command or check may take minutes. Retry timeouts then count from the
/// first failure instead of the first attempt.
pub(crate) fn is_large_run(cold_keys: usize) -> bool {
    cold_keys > 200_000
}

/// The reason why a step or a check did not complete.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    /// A request failed, or a result has not arrived yet. Another attempt may succeed.
    Transient(String),
    /// A guarantee does not hold.
    Violation(String),
}

/// An application with a model of its data.
trait Workload: Send {
    /// Returns the pause between two steps at a [`scale`] of 1.
    fn pause(&self) -> Duration;

    /// Sends a few requests, and checks the responses.
    fn step(&mut self, context: &mut Context) -> Result<(), Failure>;

    /// Allows for the writes that `rollback`, which has ended, may have discarded.
    fn roll_back(&mut self, context: &Context, rollback: &Rollback);

    /// Checks that `keyspace` holds the workload's data as it was during `period`. Workloads whose
    /// data is short-lived have nothing to check.
    fn verify(
        &mut self,
        _context: &mut Context,
        _keyspace: &str,
        _period: &Range<Duration>,
    ) -> Result<(), Failure> {
        Ok(())
    }

    /// Succeeds once the results of all earlier steps have arrived.
    fn drain(&mut self, _context: &mut Context) -> Result<(), Failure> {
        Ok(())
    }
}

/// A workload and its context.
struct Runner {
    workload: Box<dyn Workload>,
    context: Context,
    is_large_run: bool,
}

impl Runner {
    /// Runs `action` with the current credentials and models, and reports a violation.
    fn run(
        &mut self,
        action: impl FnOnce(&mut dyn Workload, &mut Context) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        while let Some(rollback) = self.context.take_ended_rollback() {
            self.workload.roll_back(&self.context, &rollback);
        }
        self.context.refresh_clients();
        let result = action(self.workload.as_mut(), &mut self.context);
        if let Err(Failure::Violation(message)) = &result {
            self.context.report_violation(message);
        }
        result
    }

    /// Repeats `action` until it completes. It is a violation if that takes too long.
    fn complete(
        &mut self,
        goal: &str,
        action: impl Fn(&mut dyn Workload, &mut Context) -> Result<(), Failure>,
    ) {
        let mut timeout_start = (!self.is_large_run).then(|| self.context.now());
        while !self.context.timeline().has_failed() {
            let Err(Failure::Transient(error)) = self.run(&action) else { return };
            let now = self.context.now();
            if now > *timeout_start.get_or_insert(now) + PROGRESS_TIMEOUT {
                self.context.report_violation(&format!("could not {goal}: {error}"));
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }
}

/// Runs all `runners` concurrently and without pauses, until each has completed `steps` steps.
fn complete_steps(runners: &mut [Runner], goal: &str, steps: usize) {
    thread::scope(|scope| {
        for runner in runners {
            scope.spawn(move || {
                for _ in 0..steps {
                    runner.complete(goal, |workload, context| workload.step(context));
                }
            });
        }
    });
}

/// All running workloads. Dropping this stops them without the final checks.
pub(crate) struct Workloads {
    runners: Vec<Arc<Mutex<Runner>>>,
    threads: Vec<JoinHandle<()>>,
    is_stopping: Arc<AtomicBool>,
}

impl Workloads {
    /// Loads `cold_keys` keys and starts the workloads. Returns when each has completed a step.
    pub(crate) fn start(
        timeline: Arc<Timeline>,
        access: watch::Receiver<Access>,
        seed: u64,
        cold_keys: usize,
    ) -> Workloads {
        let environment = Arc::new(Environment::new(timeline, access));
        let mut workloads =
            Workloads { runners: Vec::new(), threads: Vec::new(), is_stopping: Arc::default() };
        let new_runner = |name, keyspace, workload: Box<dyn Workload>| {
            let rng = SimRng::new(seed).fork(name);
            let context = Context::new(Arc::clone(&environment), name, keyspace, rng);
            Runner { workload, context, is_large_run: is_large_run(cold_keys) }
        };
        let batches = (cold_keys / 2).div_ceil(KEYS_PER_BATCH);
        let mut runners = vec![
            new_runner("quorum cold data", "values", Box::new(Cold::new(batches))),
            new_runner("strong cold data", "bank", Box::new(Cold::new(batches))),
        ];
        complete_steps(&mut runners, "load the keys", batches);

        let mut add = |name, keyspace, workload: Box<dyn Workload>| {
            runners.push(new_runner(name, keyspace, workload));
        };
        add("quorum values", "values", Box::new(Values::permanent()));
        add("quorum TTLs", "values", Box::new(Values::expiring()));
        add("quorum feed", "values", Box::new(Feed::quorum()));
        add("records", "records", Box::<Records>::default());
        add("bank", "bank", Box::<Bank>::default());
        add("strong TTLs", "coordination", Box::new(Values::expiring()));
        add("strong feed", "coordination", Box::new(Feed::strong()));
        add("locks", "coordination", Box::<Locks>::default());
        add("collections", "redis-0", Box::new(Collections::new("transaction")));
        add("scripts", "redis-0", Box::new(Collections::new("script")));
        add("job queue", "redis-0", Box::<Jobs>::default());
        complete_steps(&mut runners, "start", 1);
        runners.into_iter().for_each(|runner| workloads.spawn(runner));
        workloads
    }

    fn spawn(&mut self, runner: Runner) {
        let pause = runner.workload.pause() / scale();
        let runner = Arc::new(Mutex::new(runner));
        self.runners.push(Arc::clone(&runner));
        let is_stopping = Arc::clone(&self.is_stopping);
        self.threads.push(thread::spawn(move || {
            while !is_stopping.load(Ordering::SeqCst) {
                let result = runner.lock().run(|workload, context| workload.step(context));
                match result {
                    Ok(()) => thread::sleep(pause),
                    Err(Failure::Transient(_)) => thread::sleep(pause.max(RETRY_INTERVAL)),
                    Err(Failure::Violation(_)) => return,
                }
            }
        }));
    }

    /// Checks `copy`, which was restored from a backup of `keyspace` that was taken during `backup`.
    pub(crate) fn verify_copy(&self, keyspace: &str, copy: &str, backup: Range<Duration>) {
        for runner in &self.runners {
            let mut runner = runner.lock();
            if runner.context.keyspace_name == keyspace {
                runner.complete("read the restored copy", |workload, context| {
                    workload.verify(context, copy, &backup)
                });
            }
        }
    }

    /// Stops the workloads, and checks all of their data. The cluster must be healthy.
    pub(crate) fn finish(mut self) {
        self.stop();
        for runner in &self.runners {
            runner.lock().complete("finish", |workload, context| {
                workload.drain(context)?;
                if !context.has_succeeded() {
                    return Err(Failure::Violation("no operation succeeded".to_owned()));
                }
                let now = context.now();
                workload.verify(context, context.keyspace_name, &(now..now))
            });
        }
    }

    fn stop(&mut self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            // The panic hook has already reported a panic as a violation.
            let _panic = thread.join();
        }
    }
}

impl Drop for Workloads {
    fn drop(&mut self) {
        self.stop();
    }
}
