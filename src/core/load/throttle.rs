//! A byte rate limiter.
//!
//! [`Throttle`] implements the generic cell rate algorithm (ITU-T I.371), a token bucket that
//! stores a point in time instead of a token count.
//!
//! Whether an item (such as a message or a page of rows) is admitted does not depend on its size.
//! It is admitted whenever the token balance is not negative, and its cost is deducted afterward,
//! which delays later items. An item larger than the burst size is therefore never blocked forever,
//! and the limit on the average rate is still enforced.

use std::time::Duration;

use crate::types::Moment;

const NANOS_PER_MICRO: u64 = 1_000;

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A rate limiter for bytes per second.
#[derive(Clone, Debug)]
pub struct Throttle {
    bytes_per_second: u64,
    burst_ns: u64,
    /// The time on the monotonic clock at which all bytes admitted so far would have been sent at
    /// the configured rate. It is kept in nanoseconds, because rounding to microseconds would lose
    /// up to half of the cost of a small item.
    paid_at_ns: u64,
}

impl Throttle {
    /// Creates a limiter with an average rate of `bytes_per_second` (at least 1). The bucket holds
    /// at most the bytes that this rate allows in the duration `burst`, and starts full.
    pub fn new(bytes_per_second: u64, burst: Duration) -> Self {
        let burst_ns = u64::try_from(burst.as_nanos()).unwrap_or(u64::MAX);
        Throttle { bytes_per_second: bytes_per_second.max(1), burst_ns, paid_at_ns: 0 }
    }

    /// Changes the rate. Any remaining delay for the bytes of earlier items is recalculated at the
    /// new rate.
    pub fn set_rate(&mut self, bytes_per_second: u64, now: Moment) {
        let before = std::mem::replace(&mut self.bytes_per_second, bytes_per_second.max(1));
        let now_ns = now.0.saturating_mul(NANOS_PER_MICRO);
        if before != self.bytes_per_second && self.paid_at_ns > now_ns {
            let owed_ns = u128::from(self.paid_at_ns - now_ns) * u128::from(before)
                / u128::from(self.bytes_per_second);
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

    /// Counts `bytes` against the rate limit, even if the limiter is not ready. This may delay
    /// later items.
    pub fn charge(&mut self, bytes: u64, now: Moment) {
        let cost_ns = u128::from(bytes) * NANOS_PER_SECOND / u128::from(self.bytes_per_second);
        let now_ns = now.0.saturating_mul(NANOS_PER_MICRO);
        let cost_ns = u64::try_from(cost_ns).unwrap_or(u64::MAX);
        self.paid_at_ns = self.paid_at_ns.max(now_ns).saturating_add(cost_ns);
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
    fn throttle_admits_initial_burst_then_enforces_rate() {
        let mut throttle = Throttle::new(1_000, BURST);
        let mut passed = 0;
        while throttle.is_ready(moment_ms(0)) {
            throttle.charge(10, moment_ms(0));
            passed += 10;
        }
        assert_eq!(passed, 110, "a full burst of 100 bytes and the item that overdraws it");
        assert_eq!(throttle.ready_at(), moment_ms(10));
    }

    #[test]
    fn oversized_item_is_admitted_and_charged_afterward() {
        let mut throttle = Throttle::new(1_000, BURST);
        assert!(throttle.is_ready(moment_ms(0)));
        throttle.charge(5_000, moment_ms(0));
        assert!(!throttle.is_ready(moment_ms(4_899)));
        assert!(throttle.is_ready(moment_ms(4_900)));
    }

    #[test]
    fn idle_credit_is_capped_at_one_burst() {
        let mut throttle = Throttle::new(1_000, BURST);
        let later = moment_ms(3_600_000);
        throttle.charge(101, later);
        assert!(!throttle.is_ready(later));
    }

    #[test]
    fn zero_rate_still_makes_progress() {
        let mut throttle = Throttle::new(0, BURST);
        throttle.charge(1, moment_ms(0));
        assert!(throttle.is_ready(moment_ms(1_000)));
    }

    proptest! {
        #[test]
        fn throughput_is_bounded_by_rate_plus_burst(
            rate in 1u64..1 << 31,
            items in prop::collection::vec((1u64..100_000, 0u64..5_000), 1..200),
        ) {
            let mut throttle = Throttle::new(rate, BURST);
            let mut now = Moment(0);
            let mut passed = 0u128;
            let mut last = 0;
            for (bytes, wait_us) in items {
                now = now + Duration::from_micros(wait_us);
                if throttle.is_ready(now) {
                    throttle.charge(bytes, now);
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
        let mut throttle = Throttle::new(1, Duration::ZERO);
        throttle.charge(1010, seconds(0));
        throttle.set_rate(500, seconds(10));
        assert_eq!(throttle.ready_at(), seconds(12));
        throttle.set_rate(100, seconds(11));
        assert_eq!(throttle.ready_at(), seconds(16));
    }
}
