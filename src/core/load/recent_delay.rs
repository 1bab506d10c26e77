//! The longest of the recent delays, from which failure detectors derive their timeouts.
//!
//! A mean would hide the rare long delays of a busy machine, and those cause the false positives.

use std::time::Duration;

use crate::types::Moment;

/// A delay is remembered for one to two windows of this length.
const WINDOW: Duration = Duration::from_secs(5);

/// The longest delay of the last five to ten seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentDelay {
    window_end: Moment,
    current: Duration,
    previous: Duration,
}

impl RecentDelay {
    pub(super) fn record(&mut self, delay: Duration, now: Moment) {
        if now >= self.window_end {
            self.previous = self.longest(now);
            self.current = Duration::ZERO;
            self.window_end = now + WINDOW;
        }
        self.current = self.current.max(delay);
    }

    pub(super) fn longest(&self, now: Moment) -> Duration {
        if now < self.window_end {
            self.current.max(self.previous)
        } else if now < self.window_end + WINDOW {
            self.current
        } else {
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_delay_outlasts_shorter_ones_and_then_expires() {
        let mut delays = RecentDelay::default();
        let long = Duration::from_millis(90);
        let short = Duration::from_millis(1);
        delays.record(long, Moment(0));
        for second in 1..12 {
            let now = Moment(0) + Duration::from_secs(second);
            delays.record(short, now);
            assert_eq!(delays.longest(now), if second < 10 { long } else { short }, "{second} s");
        }
        assert_eq!(delays.longest(Moment(0) + 4 * WINDOW), Duration::ZERO);
    }
}
