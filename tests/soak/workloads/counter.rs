//! The model of a counter. An acknowledged increment counts exactly once, a rejected one does not
//! count, and one with an unknown outcome counts at most once. Reads never decrease.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::context::Effect;
use super::{Failure, MAX_WRITE_DELAY, RETENTION};

/// The lowest and the highest possible total, from the time `since` until the next change.
#[derive(Clone, Copy, Default)]
struct Bounds {
    since: Duration,
    min: u64,
    max: u64,
}

/// The recent history of one counter, which starts at zero.
#[derive(Default)]
pub(super) struct Counter {
    current: Bounds,
    past: VecDeque<Bounds>,
    /// The time of each recent increment that may still become visible.
    in_doubt: Vec<Duration>,
}

impl Counter {
    /// Records increments by one that were all sent during `period`.
    pub(super) fn record(&mut self, period: Range<Duration>, effects: &[Effect]) {
        let count = |wanted| effects.iter().filter(|effect| **effect == wanted).count();
        let applied = count(Effect::Applied) as u64;
        let unknown = count(Effect::Unknown);
        self.in_doubt.extend(std::iter::repeat_n(period.end, unknown));
        let max = self.current.max + applied + unknown as u64;
        self.advance(Bounds { since: period.start, min: self.current.min, max });
        self.advance(Bounds { since: period.end, min: self.current.min + applied, max });
    }

    /// Checks that the counter can have had the total `found` during `period`.
    pub(super) fn check(
        &self,
        key: &str,
        found: u64,
        period: &Range<Duration>,
    ) -> Result<(), Failure> {
        let Bounds { min, max, .. } = self.bounds_during(period);
        if (min..=max).contains(&found) {
            return Ok(());
        }
        Err(Failure::Violation(format!(
            "{key} counted {found} during {period:.2?}; expected {min} to {max}"
        )))
    }

    /// Checks a read that started after the last recorded increment, and narrows the bounds.
    pub(super) fn observe(&mut self, key: &str, found: u64, now: Duration) -> Result<(), Failure> {
        self.check(key, found, &(now..now))?;
        self.in_doubt.retain(|time| *time + MAX_WRITE_DELAY > now);
        let max = self.current.max.min(found + self.in_doubt.len() as u64);
        self.advance(Bounds { since: now, min: found, max });
        Ok(())
    }

    /// Allows every total again that the counter may have had at or after `kept_before`.
    pub(super) fn roll_back(&mut self, kept_before: Duration, now: Duration) {
        self.advance(Bounds { since: now, ..self.bounds_during(&(kept_before..now)) });
    }

    fn bounds_during(&self, period: &Range<Duration>) -> Bounds {
        let mut widest = Bounds { since: period.start, min: u64::MAX, max: 0 };
        let newest_first = self.past.iter().chain([&self.current]).rev();
        for bounds in newest_first.filter(|bounds| bounds.since <= period.end) {
            widest.min = widest.min.min(bounds.min);
            widest.max = widest.max.max(bounds.max);
            if bounds.since <= period.start {
                break;
            }
        }
        widest
    }

    fn advance(&mut self, bounds: Bounds) {
        self.past.push_back(std::mem::replace(&mut self.current, bounds));
        while self.past.get(1).is_some_and(|next| next.since + RETENTION < bounds.since) {
            self.past.pop_front();
        }
    }
}

#[test]
fn totals_follow_outcomes_reads_and_rollbacks() {
    let at = Duration::from_secs;
    let allowed = |counter: &Counter, second| -> Vec<u64> {
        (0..9)
            .filter(|total| counter.check("k", *total, &(at(second)..at(second))).is_ok())
            .collect()
    };
    let mut counter = Counter::default();
    counter.record(at(1)..at(2), &[Effect::Applied, Effect::Rejected]);
    counter.record(at(4)..at(5), &[Effect::Applied, Effect::Unknown]);
    assert_eq!(allowed(&counter, 6), [2, 3]);
    assert_eq!(counter.observe("k", 3, at(7)), Ok(()));
    assert_eq!(allowed(&counter, 8), [3]);
    assert_eq!(allowed(&counter, 3), [1], "a backup has neither fewer nor later increments");
    counter.roll_back(at(3), at(9));
    assert_eq!(allowed(&counter, 10), [1, 2, 3]);
    assert_eq!(counter.observe("k", 1, at(1000)), Ok(()));
    assert_eq!(allowed(&counter, 1001), [1], "discarded increments do not return");
}
