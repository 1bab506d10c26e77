//! Adaptive throttling of background work.
//!
//! Copying rows costs CPU time, which delays client requests. A node that copies rows therefore
//! samples its scheduler lag: it sets a short timer and measures how late the timer fires. The
//! samples control the [`ThrottleFactor`], the fraction of its configured rate that background work
//! may use. A late sample halves the factor, and each on-time sample raises it slightly (additive
//! increase, multiplicative decrease: Chiu and Jain, "Analysis of the Increase and Decrease
//! Algorithms for Congestion Avoidance", 1989). The factor settles where about one sample in a
//! hundred is late, so only about 1% of client requests see such a delay. Lag counts only while
//! the node serves clients, so an otherwise idle node is not throttled.
//!
//! The factor has a lower bound of 1/16. If samples are late even at that bound, throttling does not
//! help, because clients or other processes cause the lag. [`LagMonitor`] then raises its threshold,
//! so that background work backs off only for the lag that it adds.

use std::time::Duration;

/// The fixed-point representation of a throttle factor of 1.
const FULL_FACTOR: u32 = 1 << 16;

/// The lower bound of the throttle factor (1/16), so that background work is never starved.
const MIN_FACTOR: u32 = FULL_FACTOR / 16;

/// The number of on-time samples over which a raised lag threshold decays by a factor of e. They
/// take about half a minute.
const THRESHOLD_DECAY_SAMPLES: u32 = 5_000;

/// The amount added to the throttle factor for each timer that fires on time. Going from the
/// minimum to the full rate takes about four seconds, given [`LAG_SAMPLE_INTERVAL`] and the timer
/// granularity.
const INCREASE_STEP: u32 = FULL_FACTOR / 700;

/// The interval at which scheduler lag is sampled.
pub const LAG_SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// The initial and lowest lag threshold. Timers have a granularity of 1 ms, and an idle machine has
/// less than 2 ms of lag.
const MIN_LAG_THRESHOLD: Duration = Duration::from_millis(2);

/// The fraction of its configured rate that background work may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ThrottleFactor(u32);

impl Default for ThrottleFactor {
    /// Returns the conservative initial factor (1/8). It is used when background work starts or
    /// resumes after a pause, because the node's spare capacity is not known yet.
    fn default() -> Self {
        ThrottleFactor(FULL_FACTOR / 8)
    }
}

impl ThrottleFactor {
    pub(crate) const UNTHROTTLED: ThrottleFactor = ThrottleFactor(FULL_FACTOR);

    /// Returns how many bytes to charge to the rate limiter for copying `bytes`. This is `bytes`
    /// divided by the throttle factor, so a lower factor exhausts the configured rate sooner.
    pub fn rate_limit_cost(self, bytes: u64) -> u64 {
        let cost = u128::from(bytes) * u128::from(FULL_FACTOR) / u128::from(self.0.max(1));
        u64::try_from(cost).unwrap_or(u64::MAX)
    }

    /// Returns the factor `used / max`, capped at 1.
    pub fn from_ratio(used: usize, max: usize) -> ThrottleFactor {
        let fraction = (used as u128 * u128::from(FULL_FACTOR)).checked_div(max as u128);
        ThrottleFactor(fraction.map_or(FULL_FACTOR, |it| it.min(u128::from(FULL_FACTOR)) as u32))
    }

    /// Returns how long to sleep after a period of work of length `work`, so that the fraction of
    /// time spent working equals this factor.
    pub fn sleep_time_after_work(self, work: Duration) -> Duration {
        let fraction = self.0.clamp(1, FULL_FACTOR);
        work.saturating_mul(FULL_FACTOR - fraction) / fraction
    }

    /// Multiplies a size by this factor.
    pub fn scale_size(self, bytes: u32) -> u32 {
        let fraction = u64::from(bytes) * u64::from(self.0) / u64::from(FULL_FACTOR);
        u32::try_from(fraction).unwrap_or(bytes)
    }

    /// Returns the factor in percent, rounded up.
    pub fn percent(self) -> u32 {
        (self.0 * 100).div_ceil(FULL_FACTOR)
    }
}

/// Derives the throttle factor from samples of scheduler lag.
#[derive(Clone, Copy, Debug)]
pub struct LagMonitor {
    factor: ThrottleFactor,
    /// The lag above which a sample counts as late.
    threshold: Duration,
}

impl Default for LagMonitor {
    fn default() -> Self {
        LagMonitor { factor: ThrottleFactor::default(), threshold: MIN_LAG_THRESHOLD }
    }
}

impl LagMonitor {
    /// Lifts the throttling at once, because the node has no clients that it could protect.
    pub fn on_idle(&mut self) {
        self.factor = ThrottleFactor::UNTHROTTLED;
    }

    /// Records one sample of scheduler lag. Returns whether the sample was late.
    pub fn on_lag_sample(&mut self, lag: Duration) -> bool {
        let is_late = lag > self.threshold;
        let fraction = if is_late { self.factor.0 / 2 } else { self.factor.0 + INCREASE_STEP };
        self.factor = ThrottleFactor(fraction.clamp(MIN_FACTOR, FULL_FACTOR));
        self.threshold = if fraction < MIN_FACTOR {
            self.threshold + self.threshold / 8
        } else {
            MIN_LAG_THRESHOLD.max(self.threshold - self.threshold / THRESHOLD_DECAY_SAMPLES)
        };
        is_late
    }

    /// Returns the fraction of its configured rate that background work may use now.
    pub fn factor(&self) -> ThrottleFactor {
        self.factor
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ON_TIME: Duration = Duration::from_micros(1_900);
    const TOO_LATE: Duration = Duration::from_millis(3);

    fn monitor_after_lag_samples(samples: impl IntoIterator<Item = Duration>) -> LagMonitor {
        let mut monitor = LagMonitor::default();
        for lag in samples {
            monitor.on_lag_sample(lag);
        }
        monitor
    }

    fn factor_after_lag_samples(samples: impl IntoIterator<Item = Duration>) -> ThrottleFactor {
        monitor_after_lag_samples(samples).factor()
    }

    #[test]
    fn throttle_factor_reaches_maximum_without_lag_and_minimum_with_lag() {
        assert_eq!(factor_after_lag_samples([]).percent(), 13);
        assert_eq!(factor_after_lag_samples([ON_TIME; 700]), ThrottleFactor::UNTHROTTLED);
        assert_eq!(factor_after_lag_samples([TOO_LATE; 2]).percent(), 7);
        assert_eq!(factor_after_lag_samples([TOO_LATE * 10; 20]).percent(), 7);
        assert_eq!(
            factor_after_lag_samples([MIN_LAG_THRESHOLD; 700]),
            ThrottleFactor::UNTHROTTLED,
            "a lag equal to the threshold is on time"
        );
    }

    #[test]
    fn occasional_scheduler_lag_throttles_partially() {
        let hundred = || [ON_TIME; 99].into_iter().chain([TOO_LATE]);
        let settled =
            factor_after_lag_samples(std::iter::repeat_with(hundred).take(50).flatten()).percent();
        assert!((10..=20).contains(&settled), "the factor is {settled}% after a late sample");
        let rising = factor_after_lag_samples(
            std::iter::repeat_with(hundred).take(50).flatten().chain([ON_TIME; 99]),
        );
        assert!((20..=40).contains(&rising.percent()), "{rising:?}");
    }

    #[test]
    fn lag_that_throttling_does_not_remove_is_tolerated() {
        for late_every in [1, 3, 15, 30] {
            let lag = |sample| if sample % late_every == 0 { TOO_LATE } else { ON_TIME };
            let mut monitor = monitor_after_lag_samples((0..1_000).map(lag));
            let mut sum = 0;
            for sample in 0..10_000 {
                monitor.on_lag_sample(lag(sample));
                sum += monitor.factor().percent();
            }
            assert!(sum / 10_000 >= 35, "{}% if 1 in {late_every} is late", sum / 10_000);
        }
    }

    #[test]
    fn lag_that_throttling_removes_is_not_tolerated() {
        let mut monitor = LagMonitor::default();
        for _ in 0..100_000 {
            let percent = monitor.factor().percent();
            assert!(percent <= 31, "{percent}%");
            monitor.on_lag_sample(if percent > 30 { TOO_LATE } else { ON_TIME });
        }
    }

    #[test]
    fn tolerance_ends_after_the_lag() {
        let samples = std::iter::repeat_n(TOO_LATE * 10, 100);
        let mut monitor =
            monitor_after_lag_samples(samples.chain(std::iter::repeat_n(ON_TIME, 15_000)));
        assert!(monitor.on_lag_sample(TOO_LATE));
    }

    #[test]
    fn throttling_to_half_doubles_rate_limit_cost() {
        let half = ThrottleFactor(FULL_FACTOR / 2);
        assert_eq!(
            (half.rate_limit_cost(1_000), half.scale_size(1_000), half.percent()),
            (2_000, 500, 50)
        );
        assert_eq!(
            (
                ThrottleFactor::UNTHROTTLED.rate_limit_cost(1_000),
                ThrottleFactor::UNTHROTTLED.scale_size(1_000)
            ),
            (1_000, 1_000)
        );
        assert_eq!(ThrottleFactor(MIN_FACTOR).rate_limit_cost(u64::MAX), u64::MAX);
    }

    #[test]
    fn throttling_to_a_quarter_sleeps_three_times_the_work_time() {
        let ms = Duration::from_millis;
        assert_eq!(ThrottleFactor::from_ratio(1, 4).sleep_time_after_work(ms(2)), ms(6));
        assert_eq!(ThrottleFactor::from_ratio(4, 4).sleep_time_after_work(ms(2)), ms(0));
        assert_eq!(
            (ThrottleFactor::from_ratio(9, 4), ThrottleFactor::from_ratio(1, 0)),
            (ThrottleFactor::UNTHROTTLED, ThrottleFactor::UNTHROTTLED)
        );
        assert_eq!(ThrottleFactor::from_ratio(usize::MAX, 1), ThrottleFactor::UNTHROTTLED);
        assert!(ThrottleFactor::from_ratio(0, 4) < ThrottleFactor::from_ratio(1, 1 << 10));
    }

    proptest! {
        #[test]
        fn throttle_factor_stays_within_bounds(
            samples in prop::collection::vec(0_u64..10_000, 0..2_000),
            bytes in 0_u64..1 << 40,
        ) {
            let factor = factor_after_lag_samples(samples.into_iter().map(Duration::from_micros));
            prop_assert!((ThrottleFactor(MIN_FACTOR)..=ThrottleFactor::UNTHROTTLED).contains(&factor));
            prop_assert!((bytes..=bytes * 16).contains(&factor.rate_limit_cost(bytes)));
        }

        /// A late sample never raises the factor, and an on-time sample never lowers it.
        #[test]
        fn only_high_scheduler_lag_lowers_throttle_factor(
            samples in prop::collection::vec(0_u64..5_000, 0..200),
            next in 0_u64..5_000,
        ) {
            let mut monitor = monitor_after_lag_samples(samples.into_iter().map(Duration::from_micros));
            let before = monitor.factor();
            let is_late = monitor.on_lag_sample(Duration::from_micros(next));
            let slower = monitor.factor() <= before;
            let faster = monitor.factor() >= before;
            prop_assert_eq!((is_late && slower) || (!is_late && faster), true);
        }
    }
}
