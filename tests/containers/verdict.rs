//! The result of a chaos run.

use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::quorums::Quorums;

/// What the clients observed during one fault event.
pub(crate) struct EventReport {
    failed_requests: usize,
    hints_delivered: u64,
    /// The time from the start of the first failed request to the end of the last one.
    outage: Duration,
    /// The time from the end of the faults until the cluster reported convergence, if it was
    /// measured.
    time_to_converge: Option<Duration>,
}

impl EventReport {
    /// Creates a report from the start and end of each failed request.
    pub(crate) fn new(
        failures: &[Range<Instant>],
        hints_delivered: u64,
        time_to_converge: Option<Duration>,
    ) -> Self {
        let start = failures.iter().map(|request| request.start).min();
        let end = failures.iter().map(|request| request.end).max();
        let outage = start.zip(end).map_or(Duration::ZERO, |(start, end)| end - start);
        EventReport { failed_requests: failures.len(), hints_delivered, outage, time_to_converge }
    }
}

impl fmt::Display for EventReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let EventReport { failed_requests, hints_delivered, .. } = self;
        write!(formatter, "{failed_requests} requests failed, {hints_delivered} hints delivered")
    }
}

/// What the clients observed during the whole run.
pub(crate) struct Verdict {
    pub(crate) quorums: Quorums,
    pub(crate) acknowledged_writes: u64,
    /// The number of keys that did not have their last acknowledged write at the end.
    pub(crate) lost_writes: usize,
    pub(crate) stale_reads: u64,
    /// A summary of the history that was checked for linearizability, if there was one.
    pub(crate) linearizable: Option<String>,
    /// The latencies of the successful requests, in ascending order.
    pub(crate) latencies: Vec<Duration>,
    pub(crate) events: Vec<EventReport>,
}

impl Verdict {
    fn latency_ms(&self, percent: usize) -> f64 {
        let index = self.latencies.len().saturating_sub(1) * percent / 100;
        self.latencies.get(index).map_or(0.0, |latency| latency.as_secs_f64() * 1e3)
    }

    fn conclusion(&self) -> &'static str {
        if self.lost_writes > 0 {
            "FAILED: acknowledged writes were lost."
        } else if self.quorums.overlap() {
            "PASSED: no acknowledged write was lost, and no read was stale."
        } else {
            "PASSED: no acknowledged write was lost. R + W <= N allows stale reads."
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed: usize = self.events.iter().map(|event| event.failed_requests).sum();
        let hints: u64 = self.events.iter().map(|event| event.hints_delivered).sum();
        let outage = self.events.iter().map(|event| event.outage).max().unwrap_or_default();
        writeln!(formatter, "Verdict for {}", self.quorums)?;
        writeln!(formatter, "  writes acknowledged  {}", self.acknowledged_writes)?;
        writeln!(formatter, "  writes lost          {}", self.lost_writes)?;
        writeln!(formatter, "  stale reads          {}", self.stale_reads)?;
        if let Some(summary) = &self.linearizable {
            writeln!(formatter, "  linearizable         {summary}")?;
        }
        writeln!(formatter, "  failed requests      {failed}")?;
        writeln!(formatter, "  hints delivered      {hints}")?;
        writeln!(formatter, "  longest outage       {:.1} s", outage.as_secs_f64())?;
        let [p50, p99, max] = [50, 99, 100].map(|percent| self.latency_ms(percent));
        writeln!(
            formatter,
            "  client latency       p50 {p50:.0} ms, p99 {p99:.0} ms, max {max:.0} ms"
        )?;
        if let Some(time) = self.events.last().and_then(|event| event.time_to_converge) {
            writeln!(formatter, "  time to converge     {:.1} s", time.as_secs_f64())?;
        }
        formatter.write_str(self.conclusion())
    }
}
