//! An RQ job queue with a producer and a worker, each in its own process.
//!
//! An acknowledged job must not disappear, must run at most once, and must have the right result. RQ
//! abandons a job if the worker gets an error while it has the job. That counts as a failed operation,
//! which a fault must explain. A successful operation lasts from enqueueing a job until its result.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::context::Context;
use super::python::Python;
use super::{Failure, Workload};
use crate::timeline::Rollback;

/// A longer backlog would look like a lack of progress on a slow machine.
const MAX_QUEUED_JOBS: usize = 2;
/// How long the worker may have a job before it counts as abandoned.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the blocking pop of a killed worker can still take a job.
const POP_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum JobState {
    Queued,
    Taken,
    Finished,
}

#[derive(Debug)]
struct Job {
    enqueued_at: Duration,
    taken_at: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Jobs {
    producer: Python,
    worker: Option<Python>,
    worker_started: Duration,
    last_number: u64,
    /// The acknowledged jobs without a result. Other jobs expire after they have succeeded.
    pending: BTreeMap<u64, Job>,
}

impl Jobs {
    /// Starts the worker, or restarts it with new credentials.
    fn supervise_worker(&mut self, context: &Context) -> Result<(), Failure> {
        if self.worker.as_ref().is_some_and(|worker| worker.is_current(context)) {
            return Ok(());
        }
        self.worker_started = context.now();
        self.worker.insert(Python::default()).call(context, &json!(["work"])).into_result()
    }

    /// Checks the pending jobs in order, and deletes those that have ended.
    fn collect(&mut self, context: &Context) -> Result<(), Failure> {
        let numbers: Vec<u64> = self.pending.keys().copied().collect();
        for number in numbers {
            let job = self.pending.get_mut(&number).expect("a pending job");
            let reply = self.producer.call(context, &json!(["check_job", number]));
            let state = match reply.into_result() {
                Err(Failure::Violation(_)) if context.is_rolling_back() => {
                    self.pending.remove(&number);
                    continue;
                }
                result => result?,
            };
            match state {
                JobState::Queued if context.is_overdue(job.enqueued_at) => {
                    return Err(Failure::Violation(format!("job {number} stays queued: {job:?}")));
                }
                JobState::Queued => break,
                JobState::Taken => {
                    if context.now() < *job.taken_at.get_or_insert(context.now()) + JOB_TIMEOUT {
                        continue;
                    }
                    if job.enqueued_at > self.worker_started + POP_GRACE {
                        let error = format!("abandoned: the worker did not finish job {number}");
                        context.record(job.enqueued_at, Some(error));
                    }
                }
                JobState::Finished => context.record(job.enqueued_at, None),
            }
            self.pending.remove(&number);
            self.producer.call::<()>(context, &json!(["delete_job", number])).into_result()?;
        }
        Ok(())
    }
}

impl Workload for Jobs {
    fn pause(&self) -> Duration {
        Duration::from_secs(3)
    }

    fn step(&mut self, context: &mut Context) -> Result<(), Failure> {
        self.supervise_worker(context)?;
        if self.pending.values().filter(|job| job.taken_at.is_none()).count() < MAX_QUEUED_JOBS {
            self.last_number += 1;
            let number = self.last_number;
            let job = Job { enqueued_at: context.now(), taken_at: None };
            self.producer.call::<()>(context, &json!(["enqueue_job", number])).into_result()?;
            self.pending.insert(number, job);
            self.producer.call::<()>(context, &json!(["wait_for_job", number])).into_result()?;
        }
        self.collect(context)
    }

    /// Forgets the pending jobs, which may have been discarded or may run again.
    fn roll_back(&mut self, _context: &Context, _rollback: &Rollback) {
        self.pending.clear();
    }

    fn drain(&mut self, context: &mut Context) -> Result<(), Failure> {
        self.supervise_worker(context)?;
        self.collect(context)?;
        if self.pending.is_empty() {
            return Ok(());
        }
        Err(Failure::Transient(format!("jobs are pending: {:?}", self.pending)))
    }
}
