//! Finds the position in a log at which a watch starts in order to report the changes since a time.
//!
//! This is a binary search, whose caller reads the first change after each position that it probes.
//! The log may lack changes, and their times are then unknown. A position is therefore usable only
//! if it is the start of the log, or that of a retained change from before the time.

/// The first change after a probed position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextChange {
    /// It was made before the time, and has this position.
    Earlier(u128),
    /// It was made at the time or later, or there is none.
    Later,
    /// The log does not have it.
    Missing,
}

/// The state of a search. Positions start at 0, which precedes all changes.
#[derive(Clone, Copy, Debug)]
pub struct TimeSearch {
    low: u128,
    high: u128,
    /// Whether all changes up to `low` are known to precede the time.
    is_low_usable: bool,
}

impl TimeSearch {
    /// Starts a search in a log whose last position is `end`.
    pub fn new(end: u128) -> TimeSearch {
        TimeSearch { low: 0, high: end, is_low_usable: true }
    }

    /// Returns the position to probe, or `None` if the search is finished.
    ///
    /// The first one is 0. That skips the trimmed part of a log in one step, if reading there
    /// returns the oldest retained change.
    pub fn next_probe(&self) -> Option<u128> {
        let probe = if self.low == 0 { 0 } else { self.low.midpoint(self.high) };
        (self.low < self.high).then_some(probe)
    }

    /// Records the first change after the position `probe`.
    pub fn on_probed(&mut self, probe: u128, next: NextChange) {
        match next {
            NextChange::Earlier(position) => {
                self.low = position.max(probe + 1);
                self.is_low_usable = true;
            }
            NextChange::Later => self.high = probe,
            NextChange::Missing => {
                self.low = probe + 1;
                self.is_low_usable = false;
            }
        }
    }

    /// Returns the result of a finished search, or `None` if the log does not reach back to the time.
    pub fn position(&self) -> Option<u128> {
        self.is_low_usable.then_some(self.low)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;

    const END: u128 = 200;

    proptest! {
        /// The time of each change equals its position, and the first `trimmed` changes are missing.
        #[test]
        fn search_ends_at_the_last_earlier_change_unless_that_is_missing(
            changes in btree_set(1..=END, 0..20),
            trimmed in 0..10_usize,
            time in 0..=END + 1,
        ) {
            let is_missing = |change| changes.iter().take(trimmed).any(|other| *other == change);
            let mut search = TimeSearch::new(END);
            while let Some(probe) = search.next_probe() {
                let next = match changes.range(probe + 1..).next().copied() {
                    Some(change) if is_missing(change) => NextChange::Missing,
                    Some(change) if change < time => NextChange::Earlier(change),
                    _ => NextChange::Later,
                };
                search.on_probed(probe, next);
            }
            let last_earlier = changes.range(..time).next_back().copied().unwrap_or(0);
            let has_gap = changes.range(last_earlier..).copied().any(is_missing);
            prop_assert_eq!(search.position(), (!has_gap).then_some(last_earlier));
        }
    }
}
