//! Benchmark results. Each worker collects its own counts and latencies, which are merged at the
//! end.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_node::config::units::human_size;
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::cli::bench::{OpError, OpKind, OpSuccess};
use crate::cli::output::format_table;

/// Precision of the latency histograms. With three significant digits, a reported latency is within
/// 0.1% of the measured one.
const SIGNIFICANT_DIGITS: u8 = 3;
/// Latencies are clamped to ten minutes.
const MAX_LATENCY_US: u64 = 600 * 1_000_000;

/// The results of a benchmark run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct BenchReport {
    /// Duration of the measurement, in seconds.
    pub seconds: f64,
    /// Time until the last operation completed, in seconds. It includes the operations that were
    /// in flight at the deadline.
    #[serde(skip)]
    pub seconds_until_drained: f64,
    /// Number of successful operations.
    pub operations: u64,
    /// Successful operations per second.
    pub per_second: f64,
    /// Statistics of successful writes, if there were any.
    pub put: Option<OpReport>,
    /// Statistics of successful reads, if there were any.
    pub get: Option<OpReport>,
    /// Reads that did not find a key that had been written. They count as successful.
    pub missing: u64,
    /// Number of operations that failed on the first node and then succeeded when retried on
    /// another node.
    pub retried: u64,
    /// Open-loop operations that were scheduled but never sent because all workers were busy.
    pub dropped: u64,
    /// Failed operations by error kind.
    pub errors: BTreeMap<String, ErrorStats>,
    /// Total size of the values written.
    pub bytes_written: u64,
    /// Total size of the values read.
    pub bytes_read: u64,
}

/// The failures of one error kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ErrorStats {
    /// Number of failures.
    pub count: u64,
    /// The message of one of the failures.
    pub example: String,
}

/// Statistics of one kind of operation.
#[derive(Clone, Debug, Serialize)]
pub struct OpReport {
    /// Number of successful operations.
    pub operations: u64,
    /// Latency of the successful operations.
    pub latency: LatencyDistribution,
}

/// A latency distribution, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct LatencyDistribution {
    /// The mean latency, in microseconds.
    pub mean_us: f64,
    /// The median latency, in microseconds.
    pub p50_us: u64,
    /// The 90th percentile latency, in microseconds.
    pub p90_us: u64,
    /// The 99th percentile latency, in microseconds.
    pub p99_us: u64,
    /// The 99.9th percentile latency, in microseconds.
    pub p999_us: u64,
    /// The maximum latency, in microseconds.
    pub max_us: u64,
}

impl BenchReport {
    /// Returns the number of failed operations.
    pub fn failed_count(&self) -> u64 {
        self.errors.values().map(|errors| errors.count).sum()
    }

    pub(crate) fn to_text(&self) -> String {
        let mut output = format!(
            "{} operations in {:.1} s: {:.0} per second\n\n",
            self.operations, self.seconds, self.per_second
        );
        let rows = [("put", &self.put), ("get", &self.get)];
        let rows = rows
            .iter()
            .filter_map(|(name, action)| Some(latency_table_row(name, action.as_ref()?)));
        let header = ["", ">COUNT", ">MEAN", ">P50", ">P90", ">P99", ">P99.9", ">MAX"];
        output.push_str(&format_table(&header, rows.collect()));
        output += &format!(
            "\n\nvalues: {} written, {} read\n",
            human_size(self.bytes_written),
            human_size(self.bytes_read),
        );
        if self.missing > 0 {
            output += &format!("{} reads missed a key that had been written\n", self.missing);
        }
        if self.retried + self.dropped > 0 {
            output +=
                &format!("{} retried on another node, {} dropped\n", self.retried, self.dropped);
        }
        output += &format!("errors: {}\n", self.failed_count());
        for (kind, ErrorStats { count, example }) in &self.errors {
            output += &format!("  {count:>8}  {kind}: {example}\n");
        }
        output
    }
}

fn latency_table_row(name: &str, action: &OpReport) -> Vec<String> {
    let latency = &action.latency;
    let mut row = vec![name.to_owned(), action.operations.to_string()];
    let mean_us = latency.mean_us as u64;
    let times = [mean_us, latency.p50_us, latency.p90_us, latency.p99_us, latency.p999_us];
    row.extend(times.into_iter().chain([latency.max_us]).map(format_latency));
    row
}

/// Formats a latency with about three significant digits.
fn format_latency(us: u64) -> String {
    match us {
        0..1000 => format!("{us} µs"),
        1000..10_000 => format!("{:.2} ms", us as f64 / 1e3),
        10_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.2} s", us as f64 / 1e6),
    }
}

/// Statistics accumulated by one worker, or merged from several.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkerStats {
    put: LatencyHistogram,
    get: LatencyHistogram,
    pub(super) report: BenchReport,
    /// The time at which the last recorded operation completed.
    last_end: Moment,
    /// Successful operations that completed before the measurement deadline.
    completed_in_time: u64,
}

/// The latency histogram of one kind of operation.
///
/// It uses 32-bit counters and grows on demand, to keep memory low with hundreds of workers.
#[derive(Clone, Debug)]
struct LatencyHistogram(Histogram<u32>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        let histogram = Histogram::new(SIGNIFICANT_DIGITS);
        LatencyHistogram(
            histogram.expect("invariant: three significant digits is a valid precision"),
        )
    }
}

impl LatencyHistogram {
    fn record(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).clamp(1, MAX_LATENCY_US);
        self.0.record(us).expect("invariant: the histogram auto-resizes");
    }

    fn merge(&mut self, other: &LatencyHistogram) {
        self.0.add(&other.0).expect("invariant: the histogram auto-resizes");
    }

    fn to_report(&self) -> Option<OpReport> {
        let histogram = &self.0;
        let latency = LatencyDistribution {
            mean_us: histogram.mean(),
            p50_us: histogram.value_at_quantile(0.5),
            p90_us: histogram.value_at_quantile(0.9),
            p99_us: histogram.value_at_quantile(0.99),
            p999_us: histogram.value_at_quantile(0.999),
            max_us: histogram.max(),
        };
        let operations = histogram.len();
        (operations > 0).then_some(OpReport { operations, latency })
    }
}

impl WorkerStats {
    /// Records an operation that ran from `start` to `end`. `deadline` is the end of the
    /// measurement, if it has a fixed duration.
    pub(super) fn record(
        &mut self,
        action: OpKind,
        start: Moment,
        end: Moment,
        deadline: Option<Moment>,
        result: Result<OpSuccess, OpError>,
    ) {
        self.last_end = self.last_end.max(end);
        let done = match result {
            Ok(done) => done,
            Err(failed) => {
                self.add_errors(failed.kind, ErrorStats { count: 1, example: failed.message });
                return;
            }
        };
        self.completed_in_time += u64::from(deadline.is_none_or(|deadline| end <= deadline));
        self.report.missing += u64::from(done.missing);
        self.report.retried += u64::from(done.retried);
        let latency = end.since(start);
        match action {
            OpKind::Put => {
                self.put.record(latency);
                self.report.bytes_written += done.value_bytes;
            }
            OpKind::Get => {
                self.get.record(latency);
                self.report.bytes_read += done.value_bytes;
            }
        }
    }

    fn add_errors(&mut self, kind: String, errors: ErrorStats) {
        let added = errors.count;
        let total = self.report.errors.entry(kind).or_insert(ErrorStats { count: 0, ..errors });
        total.count += added;
    }

    /// Merges the statistics of another worker into these.
    pub(super) fn merge(&mut self, other: WorkerStats) {
        self.put.merge(&other.put);
        self.get.merge(&other.get);
        for (kind, errors) in other.report.errors {
            self.add_errors(kind, errors);
        }
        self.report.missing += other.report.missing;
        self.report.retried += other.report.retried;
        self.report.dropped += other.report.dropped;
        self.report.bytes_written += other.report.bytes_written;
        self.report.bytes_read += other.report.bytes_read;
        self.last_end = self.last_end.max(other.last_end);
        self.completed_in_time += other.completed_in_time;
    }

    /// Builds the report of a measurement that began at `start`.
    ///
    /// With a deadline, throughput is the number of operations that succeeded by the deadline,
    /// divided by the time until the deadline. Without a deadline, it is the number of all
    /// successful operations, divided by the time until the last operation completed.
    pub(super) fn into_report(self, start: Moment, deadline: Option<Moment>) -> BenchReport {
        let put = self.put.to_report();
        let get = self.get.to_report();
        let count = |action: &Option<OpReport>| action.as_ref().map_or(0, |a| a.operations);
        let operations = count(&put) + count(&get);
        let end = deadline.unwrap_or(self.last_end);
        let counted = if deadline.is_some() { self.completed_in_time } else { operations };
        let seconds = end.since(start).as_secs_f64();
        let per_second = if seconds > 0.0 { counted as f64 / seconds } else { 0.0 };
        let seconds_until_drained = self.last_end.max(end).since(start).as_secs_f64();
        BenchReport {
            seconds,
            seconds_until_drained,
            operations,
            per_second,
            put,
            get,
            ..self.report
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment_at_ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    fn success_with_bytes(bytes: u64) -> Result<OpSuccess, OpError> {
        Ok(OpSuccess { value_bytes: bytes, ..OpSuccess::default() })
    }

    #[test]
    fn merging_worker_stats_equals_recording_in_one_worker() {
        let mut merged = WorkerStats::default();
        let mut single = WorkerStats::default();
        for caller in 0..10u64 {
            let mut stats = WorkerStats::default();
            for i in 0..100u64 {
                let end = moment_at_ms(1 + caller * 100 + i);
                stats.record(OpKind::Put, moment_at_ms(0), end, None, success_with_bytes(1));
                single.record(OpKind::Put, moment_at_ms(0), end, None, success_with_bytes(1));
            }
            merged.merge(stats);
        }
        let merged = merged.into_report(moment_at_ms(0), None);
        let single = single.into_report(moment_at_ms(0), None);
        let latency = merged.put.as_ref().expect("puts").latency;
        assert_eq!(latency, single.put.as_ref().expect("puts").latency);
        let near = |actual: u64, ms: f64| (actual as f64 / 1000.0 - ms).abs() < ms * 0.002;
        assert!(near(latency.p50_us, 500.0) && near(latency.p999_us, 999.0), "{latency:?}");
        assert!(near(latency.max_us, 1000.0), "{latency:?}");
        assert_eq!((merged.operations, merged.bytes_written), (1000, 1000));
        assert!((merged.per_second - 1000.0).abs() < 1.0, "{}", merged.per_second);
    }

    #[test]
    fn throughput_excludes_operations_after_deadline() {
        let mut stats = WorkerStats::default();
        let deadline = Some(moment_at_ms(1000));
        stats.record(
            OpKind::Get,
            moment_at_ms(0),
            moment_at_ms(900),
            deadline,
            success_with_bytes(5),
        );
        stats.record(
            OpKind::Get,
            moment_at_ms(900),
            moment_at_ms(1900),
            deadline,
            success_with_bytes(5),
        );
        let report = stats.into_report(moment_at_ms(0), deadline);
        assert_eq!((report.operations, report.seconds, report.per_second), (2, 1.0, 1.0));
        assert_eq!(report.get.expect("gets").latency.max_us / 10_000, 100);
    }

    #[test]
    fn failures_are_counted_by_kind_and_have_no_latency() {
        let mut stats = WorkerStats::default();
        for kind in ["UNAVAILABLE", "UNKNOWN", "UNAVAILABLE"] {
            let failed = Err(OpError { kind: kind.into(), message: "why".into() });
            stats.record(OpKind::Put, moment_at_ms(0), moment_at_ms(1), None, failed);
        }
        let report = stats.into_report(moment_at_ms(0), None);
        let unavailable = ErrorStats { count: 2, example: "why".into() };
        assert_eq!((report.failed_count(), &report.errors["UNAVAILABLE"]), (3, &unavailable));
        assert!(report.put.is_none() && report.operations == 0);
        assert!(report.to_text().contains("errors: 3"), "{}", report.to_text());
    }

    #[test]
    fn latency_is_formatted_with_three_digits() {
        let formatted: Vec<String> =
            [7, 1234, 56_789, 1_234_567].into_iter().map(format_latency).collect();
        assert_eq!(formatted, ["7 µs", "1.23 ms", "56.8 ms", "1.23 s"]);
    }
}
