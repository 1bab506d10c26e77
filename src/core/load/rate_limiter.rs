//! Limits the rate of bytes, operations or log messages.
//!
//! [`RateLimiter`] implements the generic cell rate algorithm (ITU-T I.371), a token bucket that
//! stores a point in time instead of a token count.
//!
//! Whether an item (such as a message or a page of rows) is admitted does not depend on its size.
//! It is admitted whenever the token balance is not negative, and its cost is deducted afterward,
//! which delays later items. An item larger than the burst size is therefore never blocked forever,
//! and the limit on the average rate is still enforced.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::Moment;

const NANOS_PER_MICRO: u64 = 1_000;

/// A token bucket. The caller chooses the unit, such as bytes or operations.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    /// The number of units per `period`.
    rate: u64,
    period: Duration,
    burst_ns: u64,
    /// The time on the monotonic clock at which all units admitted so far would have been sent at
    /// the configured rate. It is kept in nanoseconds, because rounding to microseconds would lose
    /// up to half of the cost of a small item.
    paid_at_ns: u64,
}

impl RateLimiter {
    /// Creates a limiter that allows `rate` units per second (at least 1). The bucket holds
    /// at most the units that this rate allows in the duration `burst`, and starts full.
    pub fn new(rate: u64, burst: Duration) -> Self {
        let burst_ns = u64::try_from(burst.as_nanos()).unwrap_or(u64::MAX);
        RateLimiter { rate: rate.max(1), period: Duration::from_secs(1), burst_ns, paid_at_ns: 0 }
    }

    /// Creates a limiter that allows one unit per `period`, such as a repeated warning.
    pub fn once_per(period: Duration) -> Self {
        RateLimiter { rate: 1, period, burst_ns: 0, paid_at_ns: 0 }
    }

    pub(super) fn rate(&self) -> u64 {
        self.rate
    }

    /// Changes the rate. Any remaining delay for the cost of earlier items is recalculated at the
    /// new rate.
    pub fn set_rate(&mut self, rate: u64, now: Moment) {
        let before = std::mem::replace(&mut self.rate, rate.max(1));
        let now_ns = now.0.saturating_mul(NANOS_PER_MICRO);
        if before != self.rate && self.paid_at_ns > now_ns {
            let owed_ns =
                u128::from(self.paid_at_ns - now_ns) * u128::from(before) / u128::from(self.rate);
            self.paid_at_ns = now_ns.saturating_add(u64::try_from(owed_ns).unwrap_or(u64::MAX));
        }
    }

    /// Returns whether an item of any size may be admitted now.
    pub fn is_ready(&self, now: Moment) -> bool {
        self.ready_at() <= now
    }

    /// Returns the earliest time at which an item of any size may be admitted. It may be in the
    /// past.
    pub fn ready_at(&self) -> Moment {
        Moment(self.paid_at_ns.saturating_sub(self.burst_ns).div_ceil(NANOS_PER_MICRO))
    }

    /// Counts `units` against the rate limit, even if the limiter is not ready. This may delay
    /// later items.
    pub fn charge(&mut self, units: u64, now: Moment) {
        let cost_ns = u128::from(units) * self.period.as_nanos() / u128::from(self.rate);
        let now_ns = now.0.saturating_mul(NANOS_PER_MICRO);
        let cost_ns = u64::try_from(cost_ns).unwrap_or(u64::MAX);
        self.paid_at_ns = self.paid_at_ns.max(now_ns).saturating_add(cost_ns);
    }

    /// Charges one unit if the limiter is ready, and returns whether it was.
    pub fn try_acquire(&mut self, now: Moment) -> bool {
        let is_ready = self.is_ready(now);
        if is_ready {
            self.charge(1, now);
        }
        is_ready
    }
}

/// A separate [`RateLimiter`] for each key, such as a user. Keys with a full bucket are forgotten.
#[derive(Debug)]
pub struct KeyedRateLimiter<K> {
    /// The limiter that a new key starts with.
    initial: RateLimiter,
    by_key: BTreeMap<K, RateLimiter>,
}

impl<K: Ord> KeyedRateLimiter<K> {
    /// Creates a limiter that gives each key the allowance of [`RateLimiter::new`].
    pub fn new(rate: u64, burst: Duration) -> Self {
        KeyedRateLimiter { initial: RateLimiter::new(rate, burst), by_key: BTreeMap::new() }
    }

    /// Returns the limiter of `key`.
    pub fn for_key(&mut self, key: K, now: Moment) -> &mut RateLimiter {
        if !self.by_key.contains_key(&key) {
            self.by_key.retain(|_, limiter| limiter.paid_at_ns / NANOS_PER_MICRO > now.0);
        }
        self.by_key.entry(key).or_insert_with(|| self.initial.clone())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BURST: Duration = Duration::from_millis(100);

    fn moment_ms(ms: u64) -> Moment {
        Moment(ms * 1_000)
    }

    #[test]
    fn limiter_admits_initial_burst_then_enforces_rate() {
        let mut limiter = RateLimiter::new(1_000, BURST);
        let mut passed = 0;
        while limiter.is_ready(moment_ms(0)) {
            limiter.charge(10, moment_ms(0));
            passed += 10;
        }
        assert_eq!(passed, 110, "a full burst of 100 bytes and the item that overdraws it");
        assert_eq!(limiter.ready_at(), moment_ms(10));
    }

    #[test]
    fn oversized_item_is_admitted_and_charged_afterward() {
        let mut limiter = RateLimiter::new(1_000, BURST);
        assert!(limiter.is_ready(moment_ms(0)));
        limiter.charge(5_000, moment_ms(0));
        assert!(!limiter.is_ready(moment_ms(4_899)));
        assert!(limiter.is_ready(moment_ms(4_900)));
    }

    #[test]
    fn idle_credit_is_capped_at_one_burst() {
        let mut limiter = RateLimiter::new(1_000, BURST);
        let later = moment_ms(3_600_000);
        limiter.charge(101, later);
        assert!(!limiter.is_ready(later));
    }

    #[test]
    fn zero_rate_still_makes_progress() {
        let mut limiter = RateLimiter::new(0, BURST);
        limiter.charge(1, moment_ms(0));
        assert!(limiter.is_ready(moment_ms(1_000)));
    }

    #[test]
    fn one_event_is_admitted_per_period() {
        let mut limiter = RateLimiter::once_per(Duration::from_secs(10));
        let admitted =
            [0, 9_999, 10_000, 60_000, 60_001].map(|ms| limiter.try_acquire(moment_ms(ms)));
        assert_eq!(admitted, [true, false, true, true, false]);
    }

    #[test]
    fn large_item_delays_only_the_next_item_of_its_key() {
        let mut limiter = KeyedRateLimiter::new(128 << 10, Duration::from_secs(1));
        let start = moment_ms(0);
        limiter.for_key(1, start).charge(5 << 10, start);
        assert!(limiter.for_key(1, start).is_ready(start), "a small burst is allowed");
        limiter.for_key(1, start).charge(1 << 20, start);
        let mut is_ready = |key, now| limiter.for_key(key, now).is_ready(now);
        assert!(is_ready(2, start));
        assert!(!is_ready(1, moment_ms(7_000)));
        assert!(is_ready(1, moment_ms(8_000)));
        assert!(is_ready(3, moment_ms(9_000)));
        assert_eq!(limiter.by_key.len(), 1, "idle keys are forgotten");
    }

    proptest! {
        #[test]
        fn throughput_is_bounded_by_rate_plus_burst(
            rate in 1u64..1 << 31,
            items in prop::collection::vec((1u64..100_000, 0u64..5_000), 1..200),
        ) {
            let mut limiter = RateLimiter::new(rate, BURST);
            let mut now = Moment(0);
            let mut passed = 0u128;
            let mut last = 0;
            for (bytes, wait_us) in items {
                now = now + Duration::from_micros(wait_us);
                if limiter.is_ready(now) {
                    limiter.charge(bytes, now);
                    passed += u128::from(bytes);
                    last = bytes;
                }
                let allowed_us = u128::from(now.0) + BURST.as_micros() + 1;
                let slack = u128::from(last) + 200; // each item rounds down by under a nanosecond
                prop_assert!(passed <= u128::from(rate) * allowed_us / 1_000_000 + slack);
            }
        }
    }

    #[test]
    fn new_rate_applies_to_bytes_already_charged() {
        let seconds = |seconds: u64| Moment(seconds * 1_000_000);
        let mut limiter = RateLimiter::new(1, Duration::ZERO);
        limiter.charge(1010, seconds(0));
        limiter.set_rate(500, seconds(10));
        assert_eq!(limiter.ready_at(), seconds(12));
        limiter.set_rate(100, seconds(11));
        assert_eq!(limiter.ready_at(), seconds(16));
    }
}
