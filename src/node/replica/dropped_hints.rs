//! Counts the hints that a node drops without delivering them, and reports them at a limited rate.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_proto::v1::Event;
use coterie_storage::hint_log::{HintKind, HintQueueId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::overview::events::{Severity, new_event};

/// The minimum time between two reports about the same queue and reason.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Why hints were dropped although their target may need them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HintDropReason {
    Expired,
    /// The target would reject every retry.
    Rejected,
    ShortOfSpace,
}

/// The hints of one queue that were dropped for one reason since the previous report.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DroppedHintsReport {
    pub(crate) queue: HintQueueId,
    reason: HintDropReason,
    count: u64,
}

impl DroppedHintsReport {
    /// Describes the report, given the names of the local node and of the queue's target.
    pub(crate) fn to_event(&self, local_name: &str, target_name: &str) -> Event {
        let reason = match self.reason {
            HintDropReason::Expired => "they were older than --hint-window",
            HintDropReason::Rejected => "the target rejected them permanently",
            HintDropReason::ShortOfSpace => "the disk was short of space",
        };
        let (severity, consequence) = match self.queue.kind {
            HintKind::Spare => (Severity::Warning, "other replicas can supply the writes"),
            HintKind::Fallback => (
                Severity::Error,
                "they may have been the only copies of acknowledged sloppy writes",
            ),
        };
        let text = format!(
            "{local_name} dropped {} of its hints for {target_name}, because {reason}; {consequence}",
            self.count
        );
        new_event(severity, "hints", target_name, text)
    }
}

#[derive(Default)]
struct Tally {
    unreported: u64,
    next_report_at: Option<Moment>,
}

/// The dropped hints that have not been reported yet.
pub(crate) struct DroppedHints {
    total: Counter,
    tallies: Mutex<BTreeMap<(HintQueueId, HintDropReason), Tally>>,
}

impl DroppedHints {
    /// Creates an empty record, which also counts all dropped hints in the metric `total`.
    pub(crate) fn new(total: Counter) -> DroppedHints {
        DroppedHints { total, tallies: Mutex::default() }
    }

    pub(crate) fn add(&self, queue: HintQueueId, reason: HintDropReason, count: u64) {
        if count > 0 {
            self.total.inc_by(count);
            self.tallies.lock().entry((queue, reason)).or_default().unreported += count;
        }
    }

    /// Returns the reports that are due. The other hints are included in a later report.
    pub(crate) fn take_due_reports(&self, now: Moment) -> Vec<DroppedHintsReport> {
        let mut reports = Vec::new();
        self.tallies.lock().retain(|&(queue, reason), tally| {
            if tally.next_report_at.is_some_and(|at| now < at) {
                return true;
            }
            if tally.unreported == 0 {
                return false;
            }
            reports.push(DroppedHintsReport { queue, reason, count: tally.unreported });
            *tally = Tally { unreported: 0, next_report_at: Some(now + MIN_REPORT_INTERVAL) };
            true
        });
        reports
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::NodeId;

    use super::*;

    const SPARE: HintQueueId = HintQueueId { target: NodeId(2), kind: HintKind::Spare };
    const FALLBACK: HintQueueId = HintQueueId { kind: HintKind::Fallback, ..SPARE };

    fn expired(queue: HintQueueId, count: u64) -> DroppedHintsReport {
        DroppedHintsReport { queue, reason: HintDropReason::Expired, count }
    }

    #[test]
    fn reports_are_rate_limited_for_each_queue_and_omit_no_hint() {
        let dropped = DroppedHints::new(Counter::default());
        let start = Moment::default();
        dropped.add(SPARE, HintDropReason::Expired, 2);
        dropped.add(FALLBACK, HintDropReason::Expired, 0);
        assert_eq!(dropped.take_due_reports(start), [expired(SPARE, 2)]);

        dropped.add(SPARE, HintDropReason::Expired, 3);
        dropped.add(FALLBACK, HintDropReason::Expired, 1);
        assert_eq!(dropped.take_due_reports(start), [expired(FALLBACK, 1)]);

        dropped.add(SPARE, HintDropReason::Expired, 4);
        assert_eq!(dropped.take_due_reports(start + MIN_REPORT_INTERVAL), [expired(SPARE, 7)]);
        assert!(dropped.take_due_reports(start + MIN_REPORT_INTERVAL * 2).is_empty());
        assert!(dropped.tallies.lock().is_empty());
    }

    #[test]
    fn only_dropped_fallback_hints_are_an_error() {
        assert_eq!(expired(SPARE, 1).to_event("n1", "n2").severity, "warning");
        assert_eq!(expired(FALLBACK, 1).to_event("n1", "n2").severity, "error");
    }
}
