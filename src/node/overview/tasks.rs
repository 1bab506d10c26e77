//! Tracks long-running tasks, and estimates their throughput and remaining time from periodic
//! samples.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_proto::states::TaskKind;
use coterie_proto::v1::Task;

use crate::overview::load::push_bounded;

/// Number of progress samples over which a task's rate is averaged (one minute).
const MAX_SAMPLES: usize = 31;

/// A task is stalled if it has made no progress for this long, and for [`STALL_UNITS`] times as long
/// as a unit of its work took before.
const MIN_STALL: Duration = Duration::from_secs(4);
const STALL_UNITS: u64 = 4;

/// A sample of one task's progress. An idle task has `remaining == 0`.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskSample {
    pub(crate) kind: &'static str,
    /// The member that runs the task. Empty for a cluster-wide task.
    pub(crate) node: String,
    pub(crate) name: String,
    /// The unit in which `remaining` and `total` are counted.
    pub(crate) unit: &'static str,
    pub(crate) remaining: u64,
    /// The total amount of work, counted in `unit`, or 0 if unknown. If it is unknown, progress is
    /// inferred from decreases in `remaining`.
    pub(crate) total: u64,
    /// The cumulative number of bytes that the task has processed. It may include bytes from
    /// earlier runs of the same task.
    pub(crate) bytes: u64,
}

/// The recent progress of one long-running task, from which its rate is computed.
#[derive(Default)]
struct TaskHistory {
    /// The task's cumulative byte count before the current run started. It is subtracted to get the
    /// bytes of this run.
    bytes_before: u64,
    /// The units of work completed in the current run.
    done: u64,
    remaining: u64,
    /// The recent progress samples, oldest first. Each holds the sample time, the units of work
    /// completed, and the bytes processed.
    samples: VecDeque<(Moment, u64, u64)>,
}

/// Tracks the tasks of one node.
#[derive(Default)]
pub(crate) struct TaskTracker {
    histories: BTreeMap<(&'static str, String), TaskHistory>,
    /// The tasks that were running at the last sample.
    pub(crate) tasks: Vec<Task>,
}

impl TaskTracker {
    /// Records a sample of every task. Tasks that are not in `samples` are forgotten.
    pub(crate) fn record_samples(&mut self, now: Moment, samples: Vec<TaskSample>) {
        let mut previous = std::mem::take(&mut self.histories);
        self.tasks.clear();
        for sample in samples {
            let key = (sample.kind, sample.name.clone());
            let mut history = previous.remove(&key).unwrap_or_default();
            match sample.remaining {
                // The task is idle. Reset its history, and keep its cumulative byte count as the
                // baseline for its next run.
                0 => history = TaskHistory { bytes_before: sample.bytes, ..TaskHistory::default() },
                _ => self.tasks.push(history.record_sample(now, sample)),
            }
            self.histories.insert(key, history);
        }
    }
}

impl TaskHistory {
    /// Records a sample and returns the task's progress, with rates averaged over the retained
    /// samples.
    fn record_sample(&mut self, now: Moment, sample: TaskSample) -> Task {
        let TaskSample { kind, node, name, unit, remaining, total, bytes } = sample;
        self.done = match total {
            0 => self.done + self.remaining.saturating_sub(remaining),
            total => total.saturating_sub(remaining),
        };
        self.remaining = remaining;
        let done = self.done;
        let bytes = bytes.saturating_sub(self.bytes_before);
        push_bounded(&mut self.samples, (now, done, bytes), MAX_SAMPLES);
        let (first_at, first_done, first_bytes) = self.samples[0];
        let span_ms = now.since(first_at).as_millis() as u64;
        let bytes_in_span = bytes.saturating_sub(first_bytes).saturating_mul(1000);
        Task {
            kind: kind.to_owned(),
            node,
            name,
            completed: done,
            total: done + remaining,
            unit: unit.to_owned(),
            bytes,
            bytes_per_second: bytes_in_span.checked_div(span_ms).unwrap_or(0),
            remaining_ms: remaining
                .saturating_mul(span_ms)
                .checked_div(done.saturating_sub(first_done))
                .filter(|_| !self.is_stalled()),
        }
    }

    /// Returns whether the task has stopped making progress, for example because it waits for a
    /// node that is down. Its earlier rate then predicts nothing.
    fn is_stalled(&self) -> bool {
        let Some(&(now, done, bytes)) = self.samples.back() else { return false };
        let (first_at, first_done, _) = self.samples[0];
        let unchanged = self
            .samples
            .iter()
            .find(|(_, then_done, then_bytes)| (*then_done, *then_bytes) == (done, bytes));
        let progressed_at = unchanged.map_or(now, |(at, _, _)| *at);
        let busy_ms = progressed_at.since(first_at).as_millis() as u64;
        let unit_ms = busy_ms / done.saturating_sub(first_done).max(1);
        now.since(progressed_at) >= MIN_STALL.max(Duration::from_millis(unit_ms * STALL_UNITS))
    }
}

/// Estimates the remaining time of a partition transfer from its remaining bytes and its byte
/// rate. Does nothing for other kinds of task, or if no bytes are estimated to remain.
///
/// Bytes give a better estimate than the number of completed partitions. Partitions complete in
/// batches, so that number can stay unchanged for minutes.
pub(super) fn estimate_transfer_time(task: &mut Task, partition_bytes: f64) {
    let bytes_left = task.total as f64 * partition_bytes - task.bytes as f64;
    if task.kind() == TaskKind::Transfer && bytes_left > 0.0 && task.bytes_per_second > 0 {
        task.remaining_ms = Some((1000.0 * bytes_left / task.bytes_per_second as f64) as u64);
    }
}

/// Merges the task lists of all members into one. Every member reports each cluster-wide task but
/// counts only the bytes that it processed itself, so the bytes are summed.
pub(super) fn merge_tasks<'w>(all: impl Iterator<Item = &'w Task>) -> Vec<Task> {
    let mut merged = BTreeMap::<_, Task>::new();
    for task in all {
        let sum = merged.entry((&task.kind, &task.node, &task.name)).or_default();
        let bytes = sum.bytes.saturating_add(task.bytes);
        let bytes_per_second = sum.bytes_per_second.saturating_add(task.bytes_per_second);
        // Members may report different progress for the same task, because they started tracking it
        // at different times. Use the progress from the member that reports the largest total
        // amount of work.
        let progress = if task.total > sum.total { task.clone() } else { sum.clone() };
        *sum = Task { bytes, bytes_per_second, ..progress };
    }
    merged.into_values().collect()
}
