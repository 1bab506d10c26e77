//! The time that a node goes by: its own wall clock as long as its peers' clocks bear it out, and
//! theirs otherwise.
//!
//! Peers tell each other what their wall clocks show. A reading is kept as the distance between
//! the peer's wall clock and this node's monotonic one, so that a jump of this node's own wall
//! clock changes no reading, and shows at once. Of 2f + 1 clocks, f may be wrong: then the own
//! clock is judged by the two readings in the middle, between which a right one lies.
//!
//! A reading is late by as long as its message took; the earliest of the last few counts. Late
//! readings make peers look behind. So a clock is ahead only if it is ahead of them by more than
//! the time that a message to them and back took.
//!
//! Caveat: two nodes that disagree cannot tell which of them is wrong, and each keeps its own time.
//!
//! The hybrid logical clock that stamps writes (Kulkarni et al., "Logical Physical Clocks", 2014).
//!
//! A stamp is the wall clock's milliseconds and a counter below them. It is always above every
//! stamp that this clock has given or seen, so of two writes of which one knew the other the later
//! one wins, however the wall clocks stand; and it stays near the wall clock, so that of two that
//! did not know each other the later one mostly wins.
//!
//! Invariants: stamps of one clock strictly increase, but for detours; no stamp further ahead of
//! the wall clock than the greatest offset allowed ever moves the clock. Without that bound, one
//! node with a clock in the far future would make every later write carry its time.
//!
//! A write of a key whose newest version lies beyond that bound takes a *detour*: its stamp lies in
//! the millisecond after that version, and the clock does not learn from it. So every row can be
//! replaced, whoever stamped it, and no other key is the worse for it.
//!
//! When the wall clock is set back, or the log has stamps of a time in which it was wrong, stamps
//! go on from the last one and count up slowly, ahead of it. Clients' writes do not follow there
//! ([`Hlc::stamp_write`]): one that fails must not lie in wait for as long.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{Moment, NodeId, Timestamp};

/// A peer's clock is judged by the quickest message of at least this long.
const WINDOW: Duration = Duration::from_secs(3);

/// A reading older than this says nothing any more: monotonic clocks drift apart.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The reading of its own clocks that a node sends to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The time on its wall clock, in Unix milliseconds.
    pub wall_ms: u64,
    /// The time on its monotonic clock. Peers before protocol 8 do not send it.
    pub sent: Option<Moment>,
    /// The time that the peer's monotonic clock would show now, had the peer's last message taken
    /// no time. The extra time that the clock shows when this reading arrives is the time that both
    /// messages took.
    pub returned: Option<Moment>,
}

/// The readings of the wall clocks of a node's peers.
#[derive(Clone, Debug)]
pub(crate) struct PeerClocks {
    max_offset_ms: i64,
    peers: BTreeMap<NodeId, PeerClock>,
    middle: Option<Middle>,
}

/// The clocks in the middle, where there are enough: how far they are ahead of this node's
/// monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Middle {
    /// The lower one, at least.
    low: i64,
    /// The higher one, at least.
    high: i64,
    /// The higher one, at most.
    high_max: i64,
}

/// How far a peer's wall clock is ahead of this node's monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    /// At least so far: by the quickest message of this window, and of the window before.
    least_ms: [i64; 2],
    /// At most so far: by the quickest messages there and back.
    most_ms: [i64; 2],
    began: Moment,
    /// The time on the peer's monotonic clock in its last message, and when that message came.
    last: Option<(Moment, Moment)>,
}

impl PeerClock {
    fn least_ms(&self) -> i64 {
        self.least_ms[0].max(self.least_ms[1])
    }

    fn most_ms(&self) -> i64 {
        self.most_ms[0].min(self.most_ms[1])
    }
}

impl PeerClocks {
    /// No readings yet; clocks may differ by `max_offset`.
    pub(crate) fn new(max_offset: Duration) -> Self {
        let max_offset_ms = i64::try_from(max_offset.as_millis()).unwrap_or(i64::MAX);
        PeerClocks { max_offset_ms, peers: BTreeMap::new(), middle: None }
    }

    /// The reading to send to a peer, by this node's wall clock.
    pub(crate) fn tell(&self, peer: NodeId, wall_ms: u64, now: Moment) -> ClockReading {
        let last = self.peers.get(&peer).and_then(|peer| peer.last);
        let returned = last.map(|(sent, came)| sent + now.since(came));
        ClockReading { wall_ms, sent: Some(now), returned }
    }

    /// A new connection to a peer: its monotonic clock may be another one now.
    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.last = None;
        }
    }

    /// Takes note of what a peer has told.
    pub(crate) fn note(&mut self, peer: NodeId, told: ClockReading, now: Moment) {
        let least_ms = distance_ms(told.wall_ms, now);
        let took = told.returned.filter(|returned| *returned <= now).map(|it| now.since(it));
        let took_ms = took.map_or(i64::MAX, |it| i64::try_from(it.as_millis()).unwrap_or(i64::MAX));
        let most_ms = least_ms.saturating_add(took_ms);
        let least_ms = [least_ms; 2];
        let most_ms = [most_ms; 2];
        let new = PeerClock { least_ms, most_ms, began: now, last: None };
        let clock = self.peers.entry(peer).or_insert(new);
        if now.since(clock.began) > WINDOW {
            clock.least_ms = [least_ms[0], clock.least_ms[0]];
            clock.most_ms = [most_ms[0], clock.most_ms[0]];
            clock.began = now;
        }
        clock.least_ms[0] = clock.least_ms[0].max(least_ms[0]);
        clock.most_ms[0] = clock.most_ms[0].min(most_ms[0]);
        clock.last = told.sent.map(|sent| (sent, now));
        self.peers.retain(|_, clock| now.since(clock.began) < AGE_MAX);
        self.middle = self.find_middle();
    }

    fn find_middle(&self) -> Option<Middle> {
        let sorted = |ms: fn(&PeerClock) -> i64| {
            let mut all: Vec<i64> = self.peers.values().map(ms).collect();
            all.sort_unstable();
            all
        };
        let least = sorted(PeerClock::least_ms);
        let most = sorted(PeerClock::most_ms);
        let wrong_max = least.len() / 2;
        let high = least.len() - wrong_max;
        (wrong_max > 0).then(|| Middle {
            low: least[wrong_max - 1],
            high: least[high],
            high_max: most[high],
        })
    }

    /// How far this node's wall clock is off, in milliseconds: 0 while it is borne out, negative
    /// when it is behind.
    pub(crate) fn error_ms(&self, wall_ms: u64, now: Moment) -> i64 {
        self.middle.map_or(0, |middle| self.beyond_ms(middle, wall_ms, now))
    }

    /// By how much this node's wall clock is ahead of its only peer's, in milliseconds, where one
    /// of the two must be wrong and neither can tell which; else 0.
    pub(crate) fn dispute_ms(&self, wall_ms: u64, now: Moment) -> i64 {
        let mut peers = self.peers.values();
        let (Some(peer), None) = (peers.next(), peers.next()) else { return 0 };
        let low = peer.least_ms();
        let high_max = peer.most_ms();
        self.beyond_ms(Middle { low, high: low, high_max }, wall_ms, now)
    }

    /// How far this node's wall clock is from others, if further than clocks may differ; else 0.
    fn beyond_ms(&self, Middle { low, high, high_max }: Middle, wall_ms: u64, now: Moment) -> i64 {
        let own = distance_ms(wall_ms, now);
        match own {
            _ if own < low.saturating_sub(self.max_offset_ms) => own - low,
            _ if own > high_max.saturating_add(self.max_offset_ms) => own - high,
            _ => 0,
        }
    }

    /// The time to go by, in Unix milliseconds.
    pub(crate) fn time_ms(&self, wall_ms: u64, now: Moment) -> u64 {
        wall_ms.saturating_add_signed(self.error_ms(wall_ms, now).saturating_neg())
    }
}

fn distance_ms(wall_ms: u64, now: Moment) -> i64 {
    let monotonic_ms = now.0 / 1000;
    i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(monotonic_ms)
}

/// The bit of a stamp's counter that detours have. As many of them differ from each other.
const DETOURS: u64 = 1 << (Timestamp::COUNTER_BITS - 1);

#[derive(Clone, Debug)]
pub(crate) struct Hlc {
    last: Timestamp,
    max_offset_ms: u64,
    /// Counts detours, so that two of them never get the same stamp.
    detours: u64,
}

impl Hlc {
    /// A clock that stamps above `floor`, the highest stamp known from an earlier run, and learns
    /// from no stamp further ahead of the wall clock than `max_offset` (to the millisecond).
    pub(crate) fn new(floor: Timestamp, max_offset: Duration) -> Self {
        let max_offset_ms = u64::try_from(max_offset.as_millis()).unwrap_or(u64::MAX);
        Hlc { last: floor, max_offset_ms, detours: 0 }
    }

    /// A new stamp: above `above`, a version of the key that is to be replaced, and not below the
    /// wall clock; above all earlier and observed ones, unless it is a detour. A counter that is
    /// used up carries into the milliseconds.
    pub(crate) fn stamp(&mut self, wall_ms: u64, above: Option<Timestamp>) -> Timestamp {
        if let Some(above) = above {
            if self.is_beyond(wall_ms, above) {
                return self.detour(above.wall_ms() + 1);
            }
            self.last = self.last.max(above);
        }
        let next = Timestamp(self.last.0.saturating_add(1));
        self.last = next.max(Timestamp::from_wall_ms(wall_ms));
        self.last
    }

    /// A new stamp for a client's write, above `above`. It stays near the wall clock even where the
    /// last stamp lies too far ahead: replicas tell the coordinator of newer versions.
    pub(crate) fn stamp_write(&mut self, wall_ms: u64, above: Option<Timestamp>) -> Timestamp {
        if self.last.wall_ms().saturating_sub(wall_ms) <= self.max_offset_ms {
            return self.stamp(wall_ms, above);
        }
        let least_ms = above.map_or(0, |above| above.wall_ms() + 1);
        self.detour(least_ms.max(wall_ms))
    }

    /// A stamp in that millisecond that the clock does not learn from.
    fn detour(&mut self, ms: u64) -> Timestamp {
        self.detours += 1;
        // The upper half of the counter, which the clock itself does not come to.
        let counter = DETOURS | (self.detours & (DETOURS - 1));
        Timestamp(Timestamp::from_wall_ms(ms).0 | counter)
    }

    /// Takes note of another node's stamp: later ones of this clock lie above it, unless it lies
    /// too far ahead.
    pub(crate) fn observe(&mut self, wall_ms: u64, remote: Timestamp) {
        if !self.is_beyond(wall_ms, remote) {
            self.last = self.last.max(remote);
        }
    }

    /// Whether a stamp lies so far ahead that the clock does not learn from it.
    pub(crate) fn is_beyond(&self, wall_ms: u64, stamp: Timestamp) -> bool {
        stamp > self.last && stamp.wall_ms().saturating_sub(wall_ms) > self.max_offset_ms
    }

    /// The highest stamp given or seen, detours aside.
    pub(crate) fn last(&self) -> Timestamp {
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_000_000;

    fn at(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    /// A message that returns what this node had sent at that moment.
    fn told(wall_ms: u64, returned_ms: u64) -> ClockReading {
        ClockReading { wall_ms, sent: Some(at(0)), returned: Some(at(returned_ms)) }
    }

    /// Peers whose clocks are this many milliseconds off.
    fn peers(off_ms: &[i64]) -> PeerClocks {
        let mut clocks = PeerClocks::new(Duration::from_millis(500));
        for (peer, off_ms) in off_ms.iter().enumerate() {
            clocks.note(
                NodeId(peer as u64),
                told(START_MS.saturating_add_signed(*off_ms), 0),
                at(0),
            );
        }
        clocks
    }

    #[test]
    fn a_clock_is_judged_by_the_middle_of_the_others() {
        // Peers' errors, the own one, and what it is held to be.
        let cases: [(&[i64], i64, i64); 10] = [
            (&[], 30_000, 0),
            (&[0], 30_000, 0),
            (&[0, 1], 30_000, 29_999),
            (&[0, 1], -700, -700),
            (&[0, 1], 400, 0),
            (&[0, 30_000], 2, 0),
            (&[0, -30_000], 2, 0),
            (&[0, 1, 2], -30_000, -30_000),
            (&[0, 1, -90_000, 2], 90_000, 89_999),
            (&[0, 1, 90_000, -90_000], 3, 0),
        ];
        for (off_ms, own, held) in cases {
            let wall_ms = START_MS.saturating_add_signed(own);
            let clocks = peers(off_ms);
            assert_eq!(clocks.error_ms(wall_ms, at(0)), held, "{off_ms:?}, {own}");
            let time_ms = START_MS.saturating_add_signed(own - held);
            assert_eq!(clocks.time_ms(wall_ms, at(0)), time_ms, "{off_ms:?}, {own}");
        }
    }

    #[test]
    fn two_clocks_that_disagree_are_in_dispute() {
        let disputes = [(&[0i64][..], 400, 0), (&[0], 700, 700), (&[0], -700, -700)];
        for (off_ms, own, expected) in disputes.into_iter().chain([(&[][..], 700, 0)]) {
            let wall_ms = START_MS.saturating_add_signed(own);
            assert_eq!(peers(off_ms).dispute_ms(wall_ms, at(0)), expected, "{off_ms:?}, {own}");
        }
        assert_eq!(peers(&[0, 0]).dispute_ms(START_MS + 700, at(0)), 0, "here two agree");
    }

    #[test]
    fn a_jump_shows_at_once_and_ends_when_the_clock_is_right() {
        let clocks = peers(&[0, 0]);
        assert_eq!(clocks.error_ms(START_MS + 3_600_000 + 50, at(50)), 3_600_000);
        assert_eq!(clocks.error_ms(START_MS + 50, at(50)), 0);
    }

    #[test]
    fn late_messages_do_not_set_a_peer_back() {
        let mut clocks = peers(&[0, 0]);
        for peer in [0, 1] {
            clocks.note(NodeId(peer), told(START_MS, 0), at(9_000));
            clocks.note(NodeId(peer), told(START_MS, 0), at(9_001));
        }
        assert_eq!(clocks.error_ms(START_MS + 9_001, at(9_001)), 0);
    }

    #[test]
    fn a_clock_is_not_ahead_of_messages_that_were_long_on_their_way() {
        for (returned, held) in [(None, 0), (Some(at(100)), 0), (Some(at(1_500)), 900)] {
            let mut clocks = PeerClocks::new(Duration::from_millis(500));
            for peer in [0, 1] {
                // Sent at 600, it came at 1,500.
                let told = ClockReading { wall_ms: START_MS + 600, sent: None, returned };
                clocks.note(NodeId(peer), told, at(1_500));
            }
            assert_eq!(clocks.error_ms(START_MS + 1_500, at(1_500)), held, "{returned:?}");
        }
    }

    #[test]
    fn a_message_there_and_back_bounds_the_time_that_it_took() {
        let clocks = || PeerClocks::new(Duration::from_millis(500));
        let here = NodeId(0);
        let there = NodeId(1);
        let [mut own, mut other] = [clocks(), clocks()];
        // The peer's monotonic clock is 7 s ahead, and each message takes 10 ms.
        other.note(here, own.tell(there, START_MS, at(0)), at(7_010));
        own.note(there, other.tell(here, START_MS + 400, at(7_400)), at(410));
        assert_eq!(own.dispute_ms(START_MS + 410 + 510, at(410)), 0);
        assert_eq!(own.dispute_ms(START_MS + 410 + 530, at(410)), 540);
        // A restarted peer has another monotonic clock.
        other.on_connected(here);
        assert_eq!(other.tell(here, START_MS, at(7_500)).returned, None);
    }

    #[test]
    fn peers_that_set_their_clocks_back_are_believed_after_two_windows() {
        let mut clocks = peers(&[30_000, 30_000]);
        for second in 1..=8 {
            for peer in [0, 1] {
                clocks.note(
                    NodeId(peer),
                    told(START_MS + second * 1000, second * 1000),
                    at(second * 1000),
                );
            }
        }
        assert_eq!(clocks.error_ms(START_MS + 8_000, at(8_000)), 0);
        assert_eq!(clocks.error_ms(START_MS + 38_000, at(8_000)), 30_000);
    }
}

#[cfg(test)]
mod hlc_tests {
    use proptest::prelude::*;

    use super::*;

    const MAX_OFFSET: Duration = Duration::from_millis(500);

    fn clock() -> Hlc {
        Hlc::new(Timestamp(0), MAX_OFFSET)
    }

    #[test]
    fn a_stamp_follows_the_wall_clock_when_that_is_ahead() {
        let mut hlc = clock();
        assert_eq!(hlc.stamp(1_000, None), Timestamp::from_wall_ms(1_000));
        assert_eq!(hlc.stamp(1_000, None), Timestamp(Timestamp::from_wall_ms(1_000).0 + 1));
        assert_eq!(hlc.stamp(1_001, None), Timestamp::from_wall_ms(1_001));
    }

    #[test]
    fn stamps_increase_while_the_wall_clock_goes_back() {
        let mut hlc = clock();
        let before = hlc.stamp(5_000, None);
        assert_eq!(hlc.stamp(1_000, None).0, before.0 + 1);
    }

    #[test]
    fn the_first_stamp_lies_above_the_floor() {
        let floor = Timestamp(Timestamp::from_wall_ms(9_000).0 + 7);
        let mut hlc = Hlc::new(floor, MAX_OFFSET);
        assert_eq!(hlc.last(), floor);
        assert!(hlc.stamp(1_000, None) > floor);
    }

    #[test]
    fn a_used_up_counter_carries_into_the_milliseconds() {
        let counter_max = (1 << Timestamp::COUNTER_BITS) - 1;
        let last = Timestamp(Timestamp::from_wall_ms(1_000).0 + counter_max);
        let mut hlc = Hlc::new(last, MAX_OFFSET);
        assert_eq!(hlc.stamp(1_000, None), Timestamp::from_wall_ms(1_001));
    }

    #[test]
    fn a_context_or_remote_stamp_is_exceeded() {
        let mut hlc = clock();
        let context = Timestamp::from_wall_ms(1_500);
        assert!(hlc.stamp(1_000, Some(context)) > context);
        let remote = Timestamp(Timestamp::from_wall_ms(1_500).0 + 100);
        hlc.observe(1_000, remote);
        assert!(hlc.stamp(1_000, None) > remote);
    }

    #[test]
    fn what_lies_too_far_ahead_is_exceeded_and_leaves_the_clock_unmoved() {
        let mut hlc = Hlc::new(Timestamp::from_wall_ms(900), MAX_OFFSET);
        let future = Timestamp::from_wall_ms(1_501);
        hlc.observe(1_000, future);
        let detours = [(); 2].map(|()| hlc.stamp(1_000, Some(future)));
        assert!(detours[0] > future && detours[1] > future && detours[0] != detours[1]);
        let other = hlc.stamp(1_000, Some(Timestamp(future.0 + 1)));
        assert!(!detours.contains(&other));
        assert_eq!(hlc.last(), Timestamp::from_wall_ms(900));
        assert_eq!(hlc.stamp(1_000, None), Timestamp::from_wall_ms(1_000));
    }

    #[test]
    fn writes_do_not_follow_a_clock_that_was_far_ahead() {
        let ahead = Timestamp::from_wall_ms(9_000);
        let mut hlc = Hlc::new(ahead, MAX_OFFSET);
        let first = hlc.stamp_write(1_000, None);
        let second = hlc.stamp_write(1_000, Some(first));
        assert!(first.wall_ms() == 1_000 && second > first && second.wall_ms() <= 1_001);
        assert!(hlc.stamp_write(1_000, Some(ahead)) > ahead);
        assert!(hlc.stamp(1_000, None) > ahead && hlc.stamp_write(8_600, None) > ahead);
    }

    proptest! {
        #[test]
        fn stamps_exceed_all_that_was_given_or_learned(
            steps in proptest::collection::vec((0u64..3_000, 0u64..4_000, 0u8..3), 1..200),
        ) {
            let mut hlc = clock();
            let mut highest = Timestamp(0);
            for (wall_ms, other_ms, kind) in steps {
                let other = Timestamp::from_wall_ms(other_ms);
                let before = hlc.last();
                let is_beyond = other > before && other_ms > wall_ms + 500;
                match kind {
                    0 => {
                        let stamp = hlc.stamp(wall_ms, None);
                        prop_assert!(stamp > highest && stamp.wall_ms() >= wall_ms);
                    }
                    1 => {
                        let stamp = hlc.stamp(wall_ms, Some(other));
                        prop_assert!(stamp > other && stamp.wall_ms() >= wall_ms);
                        prop_assert!(is_beyond || stamp > highest);
                    }
                    _ => hlc.observe(wall_ms, other),
                }
                prop_assert!(kind == 0 || !is_beyond || hlc.last() == before);
                highest = highest.max(hlc.last());
                prop_assert_eq!(hlc.last(), highest);
            }
        }
    }
}
