//! The record of a run, which the workloads, the operator and the monitor all append to.
//!
//! Every time is a [`Duration`] since the start of the run.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use parking_lot::{Mutex, MutexGuard};

/// The end of a period that is still in progress.
pub(crate) const OPEN_END: Duration = Duration::MAX;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The error of a wait that was interrupted by the end of the run.
#[derive(Debug, thiserror::Error)]
#[error("the run has ended")]
struct RunEnded;

/// One call of a client, including the client's own retries.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) workload: &'static str,
    pub(crate) period: Range<Duration>,
    /// Why the call failed. An expected result, such as a conflict or a held lock, is not an error.
    pub(crate) error: Option<String>,
}

/// Distinguishes what an operator does on purpose from what goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ActionKind {
    Procedure,
    Fault,
}

/// One execution of an operator procedure or a fault.
#[derive(Clone, Debug)]
pub(crate) struct ActionRecord {
    pub(crate) name: &'static str,
    pub(crate) kind: ActionKind,
    pub(crate) period: Range<Duration>,
}

/// The cluster's health at one time.
#[derive(Clone, Debug)]
pub(crate) struct HealthSample {
    pub(crate) at: Duration,
    /// Why the status is not OK, or `None` if it is.
    pub(crate) problem: Option<String>,
}

/// The resource usage of one node at one time.
#[derive(Clone, Debug)]
pub(crate) struct ResourceSample {
    pub(crate) at: Duration,
    pub(crate) node: String,
    pub(crate) resident_bytes: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) descriptors: u64,
}

/// A procedure that is documented to discard acknowledged writes.
///
/// Writes that were acknowledged before `kept_before` or started after `period` must survive. Any
/// other write may be lost, and watches may report `lost`.
/// Reads during `period` may return either history.
#[derive(Clone, Debug)]
pub(crate) struct Rollback {
    /// The affected keyspace, or `None` for all.
    pub(crate) keyspace: Option<String>,
    /// Whether no transaction is applied in part, as after a restore from a backup.
    pub(crate) is_atomic: bool,
    pub(crate) kept_before: Duration,
    pub(crate) period: Range<Duration>,
}

impl Rollback {
    /// Describes a rollback of all keyspaces that has not begun, and that may split transactions.
    pub(crate) fn to(kept_before: Duration) -> Self {
        Rollback { keyspace: None, is_atomic: false, kept_before, period: OPEN_END..OPEN_END }
    }
}

/// A broken guarantee. The first one ends the run.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) at: Duration,
    /// The workload or the check that found it.
    pub(crate) check: &'static str,
    pub(crate) message: String,
}

/// Everything that has been recorded so far, in the order of recording.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) operations: Vec<Operation>,
    /// The workloads that have had a successful operation.
    pub(crate) workloads: BTreeSet<&'static str>,
    /// The times at which a fault began.
    pub(crate) disturbances: Vec<Duration>,
    /// The periods in which a running node was leaving. One in progress ends at [`Duration::MAX`].
    pub(crate) departures: Vec<Range<Duration>>,
    /// The times at which the host was short of CPU, or the status reported a slow node.
    pub(crate) slowdowns: Vec<Duration>,
    pub(crate) actions: Vec<ActionRecord>,
    /// The actions from which the cluster has recovered. An overlapping fault does not count.
    pub(crate) passed: BTreeSet<&'static str>,
    pub(crate) health: Vec<HealthSample>,
    pub(crate) resources: Vec<ResourceSample>,
    pub(crate) rollbacks: Vec<Rollback>,
    /// The last part of a long run, in which no node restarts. It is set when it has ended.
    pub(crate) steady_phase: Option<Range<Duration>>,
    pub(crate) violations: Vec<Violation>,
}

/// The clock, the records and the log file of a run.
pub(crate) struct Timeline {
    started: Instant,
    records: Mutex<Records>,
    log: File,
    has_ended: AtomicBool,
}

impl Timeline {
    /// Starts the clock, and creates the log file at `log`.
    pub(crate) fn new(log: &Path) -> Self {
        let log = File::options().create(true).append(true).open(log).expect("create the log");
        Timeline {
            started: Instant::now(),
            records: Mutex::default(),
            log,
            has_ended: false.into(),
        }
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Locks the records. Do not call other methods while holding the lock.
    pub(crate) fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    /// Appends to the log file, with the UTC time of day for comparison with the server logs.
    pub(crate) fn log(&self, message: impl Display) {
        let time = coterie_test_support::certificates::unix_time();
        let line = format!(
            "{:02}:{:02}:{:02}.{:03} {:8.1}s {message}\n",
            time.as_secs() / 3600 % 24,
            time.as_secs() / 60 % 60,
            time.as_secs() % 60,
            time.subsec_millis(),
            self.now().as_secs_f64(),
        );
        (&self.log).write_all(line.as_bytes()).expect("append to the log");
    }

    /// Records a call that began at `started` and has just returned.
    pub(crate) fn record_operation(
        &self,
        workload: &'static str,
        started: Duration,
        error: Option<String>,
    ) {
        let period = started..self.now();
        if let Some(error) = &error {
            self.log(format_args!("{workload} failed after {:.1?}: {error}", period.end - started));
        }
        let mut records = self.records();
        if error.is_none() {
            records.workloads.insert(workload);
        }
        records.operations.push(Operation { workload, period, error });
    }

    /// Records the start of a fault, which may cause errors before the status can report it.
    pub(crate) fn record_disturbance(&self, message: impl Display) {
        self.log(message);
        let now = self.now();
        self.records().disturbances.push(now);
    }

    /// Reports an error as a violation, unless an earlier violation caused it by ending the run.
    pub(crate) fn report_failure(&self, check: &'static str, result: Result<()>) {
        if let Some(error) = result.err().filter(|error| !error.is::<RunEnded>()) {
            self.report_violation(check, format_args!("{error:#}"));
        }
    }

    /// Records a broken guarantee, which fails the run.
    pub(crate) fn report_violation(&self, check: &'static str, message: impl Display) {
        self.log(format_args!("VIOLATION of {check}: {message}"));
        let violation = Violation { at: self.now(), check, message: message.to_string() };
        self.records().violations.push(violation);
    }

    /// Returns true once a violation has been reported.
    pub(crate) fn has_failed(&self) -> bool {
        !self.records().violations.is_empty()
    }

    /// Ends the run, which interrupts all waits.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Fails once the run has ended or has a violation.
    pub(crate) fn check_running(&self) -> Result<()> {
        if self.has_ended.load(Ordering::Relaxed) || self.has_failed() {
            bail!(RunEnded);
        }
        Ok(())
    }

    /// Sleeps, and fails if the run ends in the meantime.
    pub(crate) fn sleep(&self, duration: Duration) -> Result<()> {
        let end = self.now() + duration;
        while let Some(remaining) = end.checked_sub(self.now()) {
            std::thread::sleep(remaining.min(POLL_INTERVAL));
            self.check_running()?;
        }
        Ok(())
    }

    /// Polls until `check` succeeds. Fails with its last error on timeout.
    pub(crate) fn wait_for<T>(
        &self,
        what: &str,
        timeout: Duration,
        mut check: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let deadline = self.now() + timeout;
        loop {
            match check() {
                Ok(value) => return Ok(value),
                Err(error) if self.now() > deadline => {
                    bail!("timed out after {timeout:?} waiting until {what}: {error:#}")
                }
                Err(_) => self.sleep(POLL_INTERVAL)?,
            }
        }
    }

    /// Returns the rollbacks so far. Each is recorded, with [`OPEN_END`], before it has any effect.
    pub(crate) fn rollbacks(&self) -> Vec<Rollback> {
        self.records().rollbacks.clone()
    }
}
