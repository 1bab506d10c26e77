//! How much of its rates background work has: all of them while a node comes to what is due in
//! time, less while it is late.
//!
//! Rows that are copied beside requests cost processor time, and a client feels that as a node
//! which comes to its request late. So a node that copies takes its own pulse: it asks to be woken
//! at short intervals, and a pulse that is felt late halves what background work may use, while
//! each in time gives a little back (additive increase, multiplicative decrease: Chiu and Jain,
//! "Analysis of the Increase and Decrease Algorithms for Congestion Avoidance", 1989). Such a rule
//! settles where about one pulse in a hundred is late: fewer than the requests that a 99th
//! percentile leaves out.
//!
//! It cannot tell who keeps the node from being in time. Where others do so all the time, a
//! sixteenth of the rates is left, so that nothing waits for ever.
//!
//! A byte rate kept: the generic cell rate algorithm (ITU-T I.371), a token bucket that stores
//! one moment instead of a count of tokens.
//!
//! An item larger than the burst passes once the bucket is full, and is paid for afterwards; so
//! no size is ever stuck, and the long-run rate holds all the same.
//!
//! How long to wait before trying again: longer after each failure, never the same for all.

use std::time::Duration;

use crate::types::Moment;

/// All of the rates.
const WHOLE: u32 = 1 << 16;

/// The least of them: a sixteenth.
const LEAST: u32 = WHOLE / 16;

/// The part of the rates that one pulse in time gives back. The way from the least part to all of
/// the rates takes four seconds, at [`PULSE_INTERVAL`] and a timer's grain for each pulse.
const STEP: u32 = WHOLE / 700;

pub(crate) const PULSE_INTERVAL: Duration = Duration::from_millis(5);

/// From where on a pulse is late. Timers have a grain of a millisecond, and what a node does for
/// clients keeps a pulse below two on a machine that is half busy.
pub(crate) const LATE: Duration = Duration::from_micros(2_000);

/// The part of its rates that background work may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pace(u32);

impl Default for Pace {
    /// Where background work begins, or begins again after a pause: it is not known yet what the
    /// node bears.
    fn default() -> Self {
        Pace(WHOLE / 8)
    }
}

impl Pace {
    pub(crate) const WHOLE: Pace = Pace(WHOLE);

    /// Sets the pace by a pulse that was felt so late; true if that was too late.
    pub(crate) fn on_pulse(&mut self, late: Duration) -> bool {
        let is_late = late > LATE;
        let part = if is_late { self.0 / 2 } else { self.0 + STEP };
        self.0 = part.clamp(LEAST, WHOLE);
        is_late
    }

    /// The pace of work that is in no hurry: the square of this one, and a sixteenth at least. A
    /// node settles at a pace that doubles its clients' 99th percentile; they hardly feel this one.
    pub(crate) fn unhurried(self) -> Pace {
        Pace(self.part_of(self.0).max(LEAST))
    }

    /// The cost of an item of so many bytes against a rate of which only this part may be used.
    pub(crate) fn cost(self, bytes: u64) -> u64 {
        let cost = u128::from(bytes) * u128::from(WHOLE) / u128::from(self.0.max(1));
        u64::try_from(cost).unwrap_or(u64::MAX)
    }

    /// The part that `used` is of `max`, all of it at most.
    pub(crate) fn of(used: usize, max: usize) -> Pace {
        let part = (used as u128 * u128::from(WHOLE)).checked_div(max as u128);
        Pace(part.and_then(|part| u32::try_from(part).ok()).map_or(WHOLE, |part| part.min(WHOLE)))
    }

    /// How long to rest after work of so long, so that it takes this part of the time.
    pub(crate) fn rest_after(self, work: Duration) -> Duration {
        let part = self.0.clamp(1, WHOLE);
        work.saturating_mul(WHOLE - part) / part
    }

    /// This part of a size.
    pub(crate) fn part_of(self, bytes: u32) -> u32 {
        let part = u64::from(bytes) * u64::from(self.0) / u64::from(WHOLE);
        u32::try_from(part).unwrap_or(bytes)
    }

    /// In percent, rounded up.
    pub(crate) fn percent(self) -> u32 {
        (self.0 * 100).div_ceil(WHOLE)
    }
}

const NANOS_PER_MICRO: u64 = 1_000;
const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A limit on bytes per second.
#[derive(Clone, Debug)]
pub(crate) struct Throttle {
    bytes_per_second: u64,
    burst_ns: u64,
    /// When everything taken so far is paid for, in nanoseconds of the monotonic clock:
    /// microseconds would round small items up by half.
    paid_at_ns: u64,
}

impl Throttle {
    /// Allows `bytes_per_second` (at least 1) in the long run, and after a pause the bytes of
    /// `burst` at once. Begins with a full burst.
    pub(crate) fn new(bytes_per_second: u64, burst: Duration) -> Self {
        let burst_ns = u64::try_from(burst.as_nanos()).unwrap_or(u64::MAX);
        Throttle { bytes_per_second: bytes_per_second.max(1), burst_ns, paid_at_ns: 0 }
    }

    /// Goes on at another rate. Bytes that are not paid for yet are paid at the new rate.
    pub(crate) fn set_rate(&mut self, bytes_per_second: u64, now: Moment) {
        let before = std::mem::replace(&mut self.bytes_per_second, bytes_per_second.max(1));
        let now_ns = now.0.saturating_mul(NANOS_PER_MICRO);
        if before != self.bytes_per_second && self.paid_at_ns > now_ns {
            let owed_ns = u128::from(self.paid_at_ns - now_ns) * u128::from(before)
                / u128::from(self.bytes_per_second);
            self.paid_at_ns = now_ns.saturating_add(u64::try_from(owed_ns).unwrap_or(u64::MAX));
        }
    }

    /// Whether an item of any size may pass now.
    pub(crate) fn is_ready(&self, now: Moment) -> bool {
        self.ready_at() <= now
    }

    /// From when on an item of any size may pass; may lie in the past.
    pub(crate) fn ready_at(&self) -> Moment {
        Moment(self.paid_at_ns.saturating_sub(self.burst_ns).div_ceil(NANOS_PER_MICRO))
    }

    /// Notes that an item passes now, whether it should have or not.
    pub(crate) fn take(&mut self, bytes: u64, now: Moment) {
        let cost_ns = u128::from(bytes) * NANOS_PER_SECOND / u128::from(self.bytes_per_second);
        let now_ns = now.0.saturating_mul(NANOS_PER_MICRO);
        let cost_ns = u64::try_from(cost_ns).unwrap_or(u64::MAX);
        self.paid_at_ns = self.paid_at_ns.max(now_ns).saturating_add(cost_ns);
    }
}

/// Exponential back-off with jitter from a seed.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    delay_min: Duration,
    delay_max: Duration,
    failures: u32,
    dice: Dice,
}

impl Backoff {
    /// Waits `delay_min` after the first failure, doubling up to `delay_max`; of that, a random
    /// half to whole, so that many who failed together do not return together.
    pub(crate) fn new(delay_min: Duration, delay_max: Duration, seed: u64) -> Self {
        let delay_max = delay_max.max(delay_min);
        let dice = Dice(seed);
        Backoff { delay_min, delay_max, failures: 0, dice }
    }

    /// Notes a failure: how long to wait after it.
    pub(crate) fn on_failure(&mut self) -> Duration {
        let factor = 1u32.checked_shl(self.failures).unwrap_or(u32::MAX);
        let delay = self.delay_min.saturating_mul(factor).min(self.delay_max);
        self.failures = self.failures.saturating_add(1);
        let half = delay / 2;
        let half_us = u64::try_from(half.as_micros()).unwrap_or(u64::MAX);
        half + Duration::from_micros(self.dice.roll(half_us.saturating_add(1)))
    }

    /// Notes a success: the next failure is a first one again.
    pub(crate) fn on_success(&mut self) {
        self.failures = 0;
    }
}

/// Numbers that look random and follow from a seed, so that it replays a run: SplitMix64 (Steele,
/// Lea and Flood, "Fast Splittable Pseudorandom Number Generators", 2014).
#[derive(Clone, Debug)]
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    /// A number below `bound`, which is at least 1.
    pub(crate) fn roll(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const IN_TIME: Duration = Duration::from_micros(1_900);
    const TOO_LATE: Duration = Duration::from_millis(3);

    fn after(pulses: impl IntoIterator<Item = Duration>) -> Pace {
        let mut pace = Pace::default();
        for late in pulses {
            pace.on_pulse(late);
        }
        pace
    }

    #[test]
    fn a_new_rate_holds_for_bytes_that_are_not_paid_for_yet() {
        let seconds = |seconds: u64| Moment(seconds * 1_000_000);
        let mut throttle = Throttle::new(1, Duration::ZERO);
        throttle.take(1010, seconds(0));
        throttle.set_rate(500, seconds(10));
        assert_eq!(throttle.ready_at(), seconds(12));
        throttle.set_rate(100, seconds(11));
        assert_eq!(throttle.ready_at(), seconds(16));
    }

    #[test]
    fn a_node_in_time_gives_all_and_one_that_is_late_a_sixteenth() {
        assert_eq!(after([]).percent(), 13);
        assert_eq!(after([IN_TIME; 700]), Pace::WHOLE);
        assert_eq!(after([TOO_LATE; 2]).percent(), 7);
        assert_eq!(after([TOO_LATE; 100]).percent(), 7);
        assert_eq!(after([LATE; 700]), Pace::WHOLE, "the bound itself is in time");
    }

    #[test]
    fn one_pulse_in_a_hundred_leaves_it_in_between() {
        let hundred = || [IN_TIME; 99].into_iter().chain([TOO_LATE]);
        let settled = after(std::iter::repeat_with(hundred).take(50).flatten()).percent();
        assert!((10..=20).contains(&settled), "after a late one it is at {settled} %");
        let rising = after(std::iter::repeat_with(hundred).take(50).flatten().chain([IN_TIME; 99]));
        assert!((20..=40).contains(&rising.percent()), "{rising:?}");
    }

    #[test]
    fn unhurried_work_has_all_of_an_idle_node_and_less_of_a_busy_one() {
        let paces = [WHOLE, WHOLE / 2, WHOLE / 4, LEAST].map(|part| Pace(part).unhurried());
        assert_eq!(paces, [WHOLE, WHOLE / 4, LEAST, LEAST].map(Pace));
    }

    #[test]
    fn half_the_pace_counts_each_byte_twice() {
        let half = Pace(WHOLE / 2);
        assert_eq!((half.cost(1_000), half.part_of(1_000), half.percent()), (2_000, 500, 50));
        assert_eq!((Pace::WHOLE.cost(1_000), Pace::WHOLE.part_of(1_000)), (1_000, 1_000));
        assert_eq!(Pace(LEAST).cost(u64::MAX), u64::MAX);
    }

    #[test]
    fn work_at_a_quarter_rests_three_times_as_long() {
        let ms = Duration::from_millis;
        assert_eq!(Pace::of(1, 4).rest_after(ms(2)), ms(6));
        assert_eq!(Pace::of(4, 4).rest_after(ms(2)), ms(0));
        assert_eq!((Pace::of(9, 4), Pace::of(1, 0)), (Pace::WHOLE, Pace::WHOLE));
        assert_eq!(Pace::of(usize::MAX, 1), Pace::WHOLE);
        assert!(Pace::of(0, 4) < Pace::of(1, 1 << 10));
    }

    proptest! {
        #[test]
        fn it_stays_between_a_sixteenth_and_all(
            pulses in prop::collection::vec(0_u64..10_000, 0..2_000),
            bytes in 0_u64..1 << 40,
        ) {
            let pace = after(pulses.into_iter().map(Duration::from_micros));
            prop_assert!((Pace(LEAST)..=Pace::WHOLE).contains(&pace));
            prop_assert!((bytes..=bytes * 16).contains(&pace.cost(bytes)));
        }

        /// A late pulse never raises the pace, and one in time never lowers it.
        #[test]
        fn a_late_pulse_slows_and_one_in_time_does_not(
            pulses in prop::collection::vec(0_u64..5_000, 0..200),
            next in 0_u64..5_000,
        ) {
            let mut pace = after(pulses.into_iter().map(Duration::from_micros));
            let before = pace;
            let late = pace.on_pulse(Duration::from_micros(next));
            let slower = pace <= before;
            let faster = pace >= before;
            prop_assert_eq!((late && slower) || (!late && faster), true);
        }
    }
}

#[cfg(test)]
mod throttle_tests {
    use proptest::prelude::*;

    use super::*;

    const BURST: Duration = Duration::from_millis(100);

    fn moment_ms(ms: u64) -> Moment {
        Moment(ms * 1_000)
    }

    #[test]
    fn a_burst_passes_at_once_and_then_the_rate_holds() {
        let mut throttle = Throttle::new(1_000, BURST);
        let mut passed = 0;
        while throttle.is_ready(moment_ms(0)) {
            throttle.take(10, moment_ms(0));
            passed += 10;
        }
        assert_eq!(passed, 110, "a full burst of 100 bytes and the item that overdraws it");
        assert_eq!(throttle.ready_at(), moment_ms(10));
    }

    #[test]
    fn an_item_larger_than_the_burst_passes_and_is_paid_for_afterwards() {
        let mut throttle = Throttle::new(1_000, BURST);
        assert!(throttle.is_ready(moment_ms(0)));
        throttle.take(5_000, moment_ms(0));
        assert!(!throttle.is_ready(moment_ms(4_899)));
        assert!(throttle.is_ready(moment_ms(4_900)));
    }

    #[test]
    fn a_pause_saves_up_no_more_than_one_burst() {
        let mut throttle = Throttle::new(1_000, BURST);
        let later = moment_ms(3_600_000);
        throttle.take(101, later);
        assert!(!throttle.is_ready(later));
    }

    #[test]
    fn a_rate_of_nothing_still_moves() {
        let mut throttle = Throttle::new(0, BURST);
        throttle.take(1, moment_ms(0));
        assert!(throttle.is_ready(moment_ms(1_000)));
    }

    proptest! {
        #[test]
        fn never_more_than_rate_and_burst_and_one_item(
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
                    throttle.take(bytes, now);
                    passed += u128::from(bytes);
                    last = bytes;
                }
                let allowed_us = u128::from(now.0) + BURST.as_micros() + 1;
                let slack = u128::from(last) + 200; // each item rounds down by under a nanosecond
                prop_assert!(passed <= u128::from(rate) * allowed_us / 1_000_000 + slack);
            }
        }
    }
}

#[cfg(test)]
mod backoff_tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(10);

    #[test]
    fn delays_double_up_to_the_maximum_within_their_jitter() {
        let mut backoff = Backoff::new(MIN, MAX, 7);
        for whole_ms in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            let delay = backoff.on_failure();
            let whole = Duration::from_millis(whole_ms);
            assert!(delay >= whole / 2 && delay <= whole, "{delay:?} of {whole:?}");
        }
    }

    #[test]
    fn any_number_of_failures_stays_below_the_maximum() {
        let mut backoff = Backoff::new(MIN, MAX, 7);
        assert!((0..100).all(|_| backoff.on_failure() <= MAX));
    }

    #[test]
    fn a_success_starts_over() {
        let mut backoff = Backoff::new(MIN, MAX, 7);
        let total: Duration = (0..5).map(|_| backoff.on_failure()).sum();
        assert!(total > MIN);
        backoff.on_success();
        assert!(backoff.on_failure() <= MIN);
    }

    #[test]
    fn the_seed_decides_the_jitter() {
        let delays = |seed| {
            let mut backoff = Backoff::new(MIN, MAX, seed);
            (0..5).map(|_| backoff.on_failure()).collect::<Vec<_>>()
        };
        assert_eq!(delays(1), delays(1));
        assert_ne!(delays(1), delays(2));
    }
}
