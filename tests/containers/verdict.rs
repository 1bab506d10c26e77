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
}

impl EventReport {
    /// Creates a report from the start and end of each failed request.
    pub(crate) fn new(failures: &[Range<Instant>], hints_delivered: u64) -> Self {
        let start = failures.iter().map(|request| request.start).min();
        let end = failures.iter().map(|request| request.end).max();
        let outage = start.zip(end).map_or(Duration::ZERO, |(start, end)| end - start);
        EventReport { failed_requests: failures.len(), hints_delivered, outage }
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
    pub(crate) events: Vec<EventReport>,
}

impl Verdict {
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
        writeln!(formatter, "  failed requests      {failed}")?;
        writeln!(formatter, "  hints delivered      {hints}")?;
        writeln!(formatter, "  longest outage       {:.1} s", outage.as_secs_f64())?;
        formatter.write_str(self.conclusion())
    }
}
