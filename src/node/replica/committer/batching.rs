//! Decides how long a group commit waits for more writes. At a high write rate, a short wait avoids
//! most WAL syncs. A single writer never waits.

use std::time::Duration;

use coterie_core::types::Moment;

/// A WAL commit waits for more writes only if, at the current write rate, at least this many are
/// expected to arrive within the group commit interval.
const MIN_EXPECTED_WRITES: u64 = 4;

/// A WAL commit stops waiting for more writes once this many are queued. A larger batch would save
/// few syncs, and waiting adds latency to every write.
pub(crate) const TARGET_BATCH_WRITES: usize = 12;

/// Minimum length of the time windows over which the rate of incoming writes is measured.
const RATE_WINDOW: Duration = Duration::from_millis(20);

/// Tracks the write rate and the start of the last commit.
#[derive(Debug, Default)]
pub(crate) struct GroupCommitPacer {
    last_commit: Moment,
    window_start: Moment,
    /// The number of writes recorded since `window_start`.
    arrived: u64,
    /// The write rate that was measured over the last complete window.
    per_second: u64,
}

impl GroupCommitPacer {
    /// Records the start of a commit with `writes` writes.
    pub(crate) fn record_commit(&mut self, writes: usize, now: Moment) {
        self.last_commit = now;
        self.arrived += writes as u64;
        let window = now.since(self.window_start);
        if window >= RATE_WINDOW {
            let window_us = u64::try_from(window.as_micros()).unwrap_or(u64::MAX).max(1);
            self.per_second = self.arrived.saturating_mul(1_000_000) / window_us;
            self.window_start = now;
            self.arrived = 0;
        }
    }

    /// Returns the time until which the next commit may wait for more writes, which is `interval`
    /// after the start of the last commit. Returns `None` if the write rate is too low for waiting
    /// to be worthwhile.
    pub(crate) fn next_commit_deadline(&self, interval: Duration) -> Option<Moment> {
        let interval_us = u64::try_from(interval.as_micros()).unwrap_or(u64::MAX);
        let expected = self.per_second.saturating_mul(interval_us) / 1_000_000;
        (expected >= MIN_EXPECTED_WRITES).then(|| self.last_commit + interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(2);

    #[test]
    fn commit_waits_only_at_high_write_rate() {
        let mut timer = GroupCommitPacer::default();
        timer.record_commit(20, Moment(20_000));
        assert_eq!(timer.next_commit_deadline(INTERVAL), None);
        timer.record_commit(200, Moment(40_000));
        assert_eq!(timer.next_commit_deadline(INTERVAL), Some(Moment(42_000)));
    }

    #[test]
    fn commit_does_not_wait_after_an_idle_period() {
        let mut timer = GroupCommitPacer::default();
        timer.record_commit(1_000, Moment(20_000));
        timer.record_commit(1, Moment(2_020_000));
        assert_eq!(timer.next_commit_deadline(INTERVAL), None);
    }
}
