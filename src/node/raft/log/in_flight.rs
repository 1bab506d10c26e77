//! Estimates how many log entries are in flight to a distant follower.
//!
//! A follower acknowledges an entry one round trip after the leader has appended it. At 80 ms and
//! 5,000 writes per second, even a healthy follower therefore appears to be 400 entries behind.
//! Without allowing for that, a busy group could never promote a distant learner, or return its
//! leadership to the leader region.

use std::time::Duration;

use coterie_core::types::LogIndex;

use crate::context::ticks::TICK_US;

/// The number of entries that a group appends in two round trips. The second round trip allows for
/// bursts and jitter.
#[derive(Debug, Default)]
pub(crate) struct InFlightEstimate {
    /// The last index of the log and the tick at the previous update.
    previous: Option<(LogIndex, u64)>,
    entries: u64,
}

impl InFlightEstimate {
    /// Measures the append rate since the previous call. `last` is the last index of the log at tick
    /// `now`, and `round_trip` is the round-trip time to the most distant replica.
    pub(crate) fn update(&mut self, last: LogIndex, now: u64, round_trip: Duration) {
        let Some((previous_last, previous_tick)) = self.previous.replace((last, now)) else {
            return;
        };
        let appended = last.0.saturating_sub(previous_last.0);
        let elapsed_us = now.saturating_sub(previous_tick).max(1) * TICK_US;
        let window_us = 2 * round_trip.as_micros() as u64;
        self.entries = appended.saturating_mul(window_us) / elapsed_us;
    }

    pub(crate) fn entries(&self) -> u64 {
        self.entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_follows_the_append_rate_and_the_distance() {
        let round_trip = Duration::from_millis(80);
        let mut estimate = InFlightEstimate::default();
        let mut update = |last, now, round_trip| {
            estimate.update(LogIndex(last), now, round_trip);
            estimate.entries()
        };
        assert_eq!(update(10_000, 10, round_trip), 0, "the rate is unknown");
        assert_eq!(update(12_500, 20, round_trip), 800);
        assert_eq!(update(12_500, 30, round_trip), 0);
        assert_eq!(update(15_000, 40, Duration::ZERO), 0);
    }
}
