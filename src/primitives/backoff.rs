//! Retry delays that grow exponentially and are jittered.
//!
//! [`BackoffPolicy`] computes the delays. [`Backoff`] adds a failure count and a seeded source of
//! jitter, for callers that have neither.

use std::time::Duration;

use crate::rng::SplitMix64;

/// A delay that doubles with each failure, up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackoffPolicy {
    min_delay: Duration,
    max_delay: Duration,
}

impl BackoffPolicy {
    /// Creates a policy that starts at `min_delay` and doubles up to `max_delay`. If `max_delay` is
    /// the smaller of the two, the delay is always `min_delay`.
    pub const fn new(min_delay: Duration, max_delay: Duration) -> Self {
        BackoffPolicy { min_delay, max_delay }
    }

    /// Returns the delay without jitter. `doublings` is 0 after the first failure.
    pub fn delay(self, doublings: u32) -> Duration {
        let factor = 1u32.checked_shl(doublings).unwrap_or(u32::MAX);
        self.min_delay.saturating_mul(factor).min(self.max_delay).max(self.min_delay)
    }

    /// Returns 50% to 100% of [`delay`](Self::delay), chosen by `random`, so that callers that
    /// failed together do not retry together.
    pub fn jittered_delay(self, doublings: u32, random: u64) -> Duration {
        let half = self.delay(doublings) / 2;
        let half_us = u64::try_from(half.as_micros()).unwrap_or(u64::MAX);
        half + Duration::from_micros(random % half_us.saturating_add(1))
    }
}

/// Exponential backoff with seeded jitter.
///
/// Recorded simulation seeds depend on the exact delays that a seed produces.
#[derive(Clone, Debug)]
pub struct Backoff {
    policy: BackoffPolicy,
    failures: u32,
    rng: SplitMix64,
}

impl Backoff {
    /// Creates a backoff that starts at `min_delay` and doubles up to `max_delay`. Each actual
    /// delay is a random 50% to 100% of that value.
    pub fn new(min_delay: Duration, max_delay: Duration, seed: u64) -> Self {
        let policy = BackoffPolicy::new(min_delay, max_delay);
        Backoff { policy, failures: 0, rng: SplitMix64(seed) }
    }

    /// Records a failure and returns how long to wait before the next attempt.
    pub fn on_failure(&mut self) -> Duration {
        let delay = self.policy.jittered_delay(self.failures, self.rng.next_u64());
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Records a success, which resets the delay.
    pub fn on_success(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(10);

    #[test]
    fn delays_double_up_to_the_maximum_within_their_jitter() {
        let mut backoff = Backoff::new(MIN, MAX, 7);
        for full_ms in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            let delay = backoff.on_failure();
            let full = Duration::from_millis(full_ms);
            assert!(delay >= full / 2 && delay <= full, "{delay:?} of {full:?}");
        }
    }

    #[test]
    fn delay_stays_below_maximum_after_any_number_of_failures() {
        let mut backoff = Backoff::new(MIN, MAX, 7);
        assert!((0..100).all(|_| backoff.on_failure() <= MAX));
    }

    #[test]
    fn success_resets_delay() {
        let mut backoff = Backoff::new(MIN, MAX, 7);
        let total: Duration = (0..5).map(|_| backoff.on_failure()).sum();
        assert!(total > MIN);
        backoff.on_success();
        assert!(backoff.on_failure() <= MIN);
    }

    #[test]
    fn jitter_is_determined_by_seed() {
        let delays = |seed| {
            let mut backoff = Backoff::new(MIN, MAX, seed);
            (0..5).map(|_| backoff.on_failure()).collect::<Vec<_>>()
        };
        assert_eq!(delays(1), delays(1));
        assert_ne!(delays(1), delays(2));
    }
}
