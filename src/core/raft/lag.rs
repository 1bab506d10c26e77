//! Measures how far a replica is behind its leader's commit index, in time.
//!
//! A number of entries would not show whether a replica has caught up: a thousand entries are ten
//! milliseconds of a busy group, and an hour of an idle one.
//!
//! [`LagTracker`] notes the commit index and the time in a *mark*. When the replica reaches the
//! mark, it has everything that was committed by that time, and the tracker sets the next mark. This
//! takes constant memory, and overestimates a steady lag by at most a factor of two.

use crate::types::LogIndex;

/// How far a replica is behind the commit index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// For how long the replica has lacked committed entries, or 0 if it lacks none. A new leader
    /// counts from its election.
    pub ticks: u64,
    /// Whether the replica is known to follow the log. If not, it may need a snapshot, however low
    /// `ticks` is.
    pub is_following: bool,
}

impl Lag {
    pub(super) const NONE: Lag = Lag { ticks: 0, is_following: true };

    /// Returns whether the replica follows the log and is at most `max_ticks` behind.
    pub fn is_within(self, max_ticks: u64) -> bool {
        self.is_following && self.ticks <= max_ticks
    }
}

/// A commit index, and the tick at which it was observed.
#[derive(Clone, Copy, Debug)]
struct Mark {
    commit: LogIndex,
    tick: u64,
}

/// Tracks the lag of one replica.
#[derive(Clone, Debug, Default)]
pub(super) struct LagTracker {
    /// The mark that the replica has yet to reach.
    next_mark: Option<Mark>,
    /// The latest tick as of which the replica had all committed entries.
    current_tick: u64,
    has_reached_a_mark: bool,
}

impl LagTracker {
    /// Records that the replica has the log up to `reached` while the commit index is `commit`.
    pub(super) fn observe(&mut self, reached: LogIndex, commit: LogIndex, now: u64) {
        match self.next_mark {
            Some(mark) if reached < mark.commit => return,
            Some(mark) => {
                self.current_tick = mark.tick;
                self.has_reached_a_mark = true;
            }
            None => self.current_tick = now,
        }
        self.has_reached_a_mark |= reached >= commit && commit > LogIndex(0);
        self.next_mark = (reached < commit).then_some(Mark { commit, tick: now });
    }

    pub(super) fn lag(&self, reached: LogIndex, commit: LogIndex, now: u64) -> Lag {
        if reached >= commit {
            return Lag::NONE;
        }
        let ticks = self.next_mark.map_or(0, |_| now.saturating_sub(self.current_tick));
        Lag { ticks, is_following: self.has_reached_a_mark }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe(tracker: &mut LagTracker, reached: u64, commit: u64, now: u64) -> Lag {
        tracker.observe(LogIndex(reached), LogIndex(commit), now);
        tracker.lag(LogIndex(reached), LogIndex(commit), now)
    }

    #[test]
    fn replica_that_trails_a_busy_log_closely_is_caught_up() {
        let mut tracker = LagTracker::default();
        assert!(!observe(&mut tracker, 0, 5000, 1).is_within(100), "no progress was seen yet");
        for now in 2..50 {
            assert!(observe(&mut tracker, 5000 * (now - 1), 5000 * now, now).is_within(2));
        }
    }

    #[test]
    fn lag_includes_the_entries_that_were_committed_while_catching_up() {
        let mut tracker = LagTracker::default();
        observe(&mut tracker, 10, 1000, 100);
        assert_eq!(observe(&mut tracker, 500, 1500, 200).ticks, 100);
        assert_eq!(observe(&mut tracker, 1000, 2000, 300).ticks, 200);
        assert_eq!(observe(&mut tracker, 2000, 2050, 310).ticks, 10);
        assert_eq!(observe(&mut tracker, 2050, 2050, 311), Lag::NONE);
    }

    #[test]
    fn idle_time_does_not_count_as_lag() {
        let mut tracker = LagTracker::default();
        observe(&mut tracker, 9, 10, 1);
        observe(&mut tracker, 10, 10, 2);
        assert!(observe(&mut tracker, 10, 11, 1000).is_within(0));
    }
}
