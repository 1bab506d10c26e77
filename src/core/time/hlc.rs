//! The hybrid logical clock (HLC) that timestamps writes.
//!
//! The HLC follows Kulkarni et al., "Logical Physical Clocks", 2014. A timestamp consists of wall
//! clock milliseconds and a counter. A new timestamp is higher than every timestamp that the clock
//! has issued or observed, so a write that causally follows another wins regardless of clock skew.
//! It also stays close to the wall clock, so the later of two concurrent writes usually wins.
//!
//! Invariants: the timestamps of one clock strictly increase, except for detached ones (see below).
//! A timestamp that is more than the maximum offset ahead of the wall clock never advances the HLC.
//! Without this bound, one node with a clock far in the future would push the timestamps of all
//! later writes into the future too.
//!
//! If the newest version of a key is beyond that bound, a write to the key gets a *detached*
//! timestamp. Such a timestamp is in the millisecond after that version, and issuing it does not
//! advance the HLC. Every row can thus be overwritten, regardless of who wrote it, without
//! affecting other keys.
//!
//! The HLC itself can get ahead of the wall clock, if the wall clock is set back or the WAL has
//! timestamps from a period when the wall clock was wrong. The HLC then continues from its last
//! timestamp and counts up slowly. While it is more than the maximum offset ahead, client writes
//! use detached timestamps near the wall clock instead ([`Hlc::next_timestamp_for_client_write`]).
//! Otherwise a write that failed but was stored on some replica would have a future timestamp, and
//! could supersede later writes until the wall clock catches up.

use std::time::Duration;

use crate::types::Timestamp;

/// This bit of the counter marks a timestamp as detached, meaning that it was issued without
/// advancing the clock. The lower bits make detached timestamps unique, so this value is also the
/// number of distinct detached timestamps per millisecond.
const DETACHED_BIT: u64 = 1 << (Timestamp::COUNTER_BITS - 1);

/// A hybrid logical clock, which issues increasing timestamps that stay close to the wall clock.
/// See the module documentation for its invariants.
#[derive(Clone, Debug)]
pub struct Hlc {
    last: Timestamp,
    max_offset_ms: u64,
    /// The number of detached timestamps (those that do not advance the clock) issued so far. This
    /// number is used in the counter part of each detached timestamp to make the timestamp unique.
    detached_count: u64,
}

impl Hlc {
    /// Creates a clock whose timestamps are above `floor`, the highest timestamp known from a
    /// previous run. Timestamps more than `max_offset` ahead of the wall clock (at millisecond
    /// precision) do not advance the new clock.
    pub fn new(floor: Timestamp, max_offset: Duration) -> Self {
        let max_offset_ms = u64::try_from(max_offset.as_millis()).unwrap_or(u64::MAX);
        Hlc { last: floor, max_offset_ms, detached_count: 0 }
    }

    /// Returns a new timestamp that is not below the wall clock and is greater than `above`, the
    /// timestamp of the version that the write replaces.
    ///
    /// Normally the result is also greater than all timestamps that this clock has issued or
    /// observed. The exception is when `above` is too far ahead of the wall clock: the result is
    /// then a detached timestamp in the millisecond after `above`, and the clock does not advance.
    /// If the counter overflows, it carries into the milliseconds.
    pub fn next_timestamp(&mut self, wall_ms: u64, above: Option<Timestamp>) -> Timestamp {
        if let Some(above) = above {
            if self.is_too_far_ahead(wall_ms, above) {
                return self.timestamp_without_advancing(above.wall_ms() + 1);
            }
            self.last = self.last.max(above);
        }
        let next = Timestamp(self.last.0.saturating_add(1));
        self.last = next.max(Timestamp::from_wall_ms(wall_ms));
        debug_assert!(
            above < Some(self.last) || self.last.0 == u64::MAX,
            "invariant: a write supersedes the version that it replaces"
        );
        self.last
    }

    /// Returns a new timestamp for a client write, greater than `above`.
    ///
    /// If this clock has run more than the maximum offset ahead of the wall clock, the result is
    /// taken from the wall clock instead, so it may be lower than timestamps issued earlier. The
    /// write is not silently lost in that case: a replica that holds a newer version of the key
    /// reports that version to the coordinator.
    pub fn next_timestamp_for_client_write(
        &mut self,
        wall_ms: u64,
        above: Option<Timestamp>,
    ) -> Timestamp {
        if self.last.wall_ms().saturating_sub(wall_ms) <= self.max_offset_ms {
            return self.next_timestamp(wall_ms, above);
        }
        let min_ms = above.map_or(0, |above| above.wall_ms() + 1);
        self.timestamp_without_advancing(min_ms.max(wall_ms))
    }

    /// Returns a timestamp in the given millisecond without advancing the clock.
    fn timestamp_without_advancing(&mut self, ms: u64) -> Timestamp {
        self.detached_count += 1;
        // Use the upper half of the counter range. Regular timestamps do not reach it in practice,
        // so this timestamp cannot collide with one of them.
        let counter = DETACHED_BIT | (self.detached_count & (DETACHED_BIT - 1));
        Timestamp(Timestamp::from_wall_ms(ms).0 | counter)
    }

    /// Advances the clock to a timestamp from another node, unless that timestamp is too far ahead
    /// of the wall clock.
    pub fn observe(&mut self, wall_ms: u64, remote: Timestamp) {
        if !self.is_too_far_ahead(wall_ms, remote) {
            self.last = self.last.max(remote);
        }
    }

    /// Returns whether a timestamp is too far in the future to advance the clock.
    pub fn is_too_far_ahead(&self, wall_ms: u64, timestamp: Timestamp) -> bool {
        timestamp > self.last && timestamp.wall_ms().saturating_sub(wall_ms) > self.max_offset_ms
    }

    /// Returns the highest timestamp that this clock has issued or observed. Detached timestamps,
    /// which do not advance the clock, are not included.
    pub fn highest_timestamp(&self) -> Timestamp {
        self.last
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX_OFFSET: Duration = Duration::from_millis(500);

    fn new_clock() -> Hlc {
        Hlc::new(Timestamp(0), MAX_OFFSET)
    }

    #[test]
    fn timestamp_follows_wall_clock() {
        let mut hlc = new_clock();
        assert_eq!(hlc.next_timestamp(1_000, None), Timestamp::from_wall_ms(1_000));
        assert_eq!(
            hlc.next_timestamp(1_000, None),
            Timestamp(Timestamp::from_wall_ms(1_000).0 + 1)
        );
        assert_eq!(hlc.next_timestamp(1_001, None), Timestamp::from_wall_ms(1_001));
    }

    #[test]
    fn timestamps_increase_when_wall_clock_goes_back() {
        let mut hlc = new_clock();
        let before = hlc.next_timestamp(5_000, None);
        assert_eq!(hlc.next_timestamp(1_000, None).0, before.0 + 1);
    }

    #[test]
    fn first_timestamp_is_above_highest_from_previous_run() {
        let floor = Timestamp(Timestamp::from_wall_ms(9_000).0 + 7);
        let mut hlc = Hlc::new(floor, MAX_OFFSET);
        assert_eq!(hlc.highest_timestamp(), floor);
        assert!(hlc.next_timestamp(1_000, None) > floor);
    }

    #[test]
    fn counter_overflow_carries_into_milliseconds() {
        let max_counter = (1 << Timestamp::COUNTER_BITS) - 1;
        let last = Timestamp(Timestamp::from_wall_ms(1_000).0 + max_counter);
        let mut hlc = Hlc::new(last, MAX_OFFSET);
        assert_eq!(hlc.next_timestamp(1_000, None), Timestamp::from_wall_ms(1_001));
    }

    #[test]
    fn timestamp_exceeds_replaced_version_and_observed_timestamps() {
        let mut hlc = new_clock();
        let context = Timestamp::from_wall_ms(1_500);
        assert!(hlc.next_timestamp(1_000, Some(context)) > context);
        let remote = Timestamp(Timestamp::from_wall_ms(1_500).0 + 100);
        hlc.observe(1_000, remote);
        assert!(hlc.next_timestamp(1_000, None) > remote);
    }

    #[test]
    fn overwriting_far_future_version_does_not_advance_clock() {
        let mut hlc = Hlc::new(Timestamp::from_wall_ms(900), MAX_OFFSET);
        let future = Timestamp::from_wall_ms(1_501);
        hlc.observe(1_000, future);
        let detached = [(); 2].map(|()| hlc.next_timestamp(1_000, Some(future)));
        assert!(detached[0] > future && detached[1] > future && detached[0] != detached[1]);
        let other = hlc.next_timestamp(1_000, Some(Timestamp(future.0 + 1)));
        assert!(!detached.contains(&other));
        assert_eq!(hlc.highest_timestamp(), Timestamp::from_wall_ms(900));
        assert_eq!(hlc.next_timestamp(1_000, None), Timestamp::from_wall_ms(1_000));
    }

    #[test]
    fn client_write_timestamps_stay_near_wall_clock() {
        let ahead = Timestamp::from_wall_ms(9_000);
        let mut hlc = Hlc::new(ahead, MAX_OFFSET);
        let first = hlc.next_timestamp_for_client_write(1_000, None);
        let second = hlc.next_timestamp_for_client_write(1_000, Some(first));
        assert!(first.wall_ms() == 1_000 && second > first && second.wall_ms() <= 1_001);
        assert!(hlc.next_timestamp_for_client_write(1_000, Some(ahead)) > ahead);
        assert!(
            hlc.next_timestamp(1_000, None) > ahead
                && hlc.next_timestamp_for_client_write(8_600, None) > ahead
        );
    }

    proptest! {
        #[test]
        fn timestamps_exceed_all_issued_and_observed(
            steps in proptest::collection::vec((0u64..3_000, 0u64..4_000, 0u8..3), 1..200),
        ) {
            let mut hlc = new_clock();
            let mut highest = Timestamp(0);
            for (wall_ms, other_ms, kind) in steps {
                let other = Timestamp::from_wall_ms(other_ms);
                let before = hlc.highest_timestamp();
                let is_too_far_ahead = other > before && other_ms > wall_ms + 500;
                match kind {
                    0 => {
                        let timestamp = hlc.next_timestamp(wall_ms, None);
                        prop_assert!(timestamp > highest && timestamp.wall_ms() >= wall_ms);
                    }
                    1 => {
                        let timestamp = hlc.next_timestamp(wall_ms, Some(other));
                        prop_assert!(timestamp > other && timestamp.wall_ms() >= wall_ms);
                        prop_assert!(is_too_far_ahead || timestamp > highest);
                    }
                    _ => hlc.observe(wall_ms, other),
                }
                prop_assert!(kind == 0 || !is_too_far_ahead || hlc.highest_timestamp() == before);
                highest = highest.max(hlc.highest_timestamp());
                prop_assert_eq!(hlc.highest_timestamp(), highest);
            }
        }
    }
}
