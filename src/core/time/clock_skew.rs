//! Clock skew detection.
//!
//! A node uses its own wall clock as long as it agrees with the clocks of its peers. Otherwise the
//! node uses the time that it estimates from the peers' clocks.
//!
//! Peers exchange wall clock readings. A reading is stored as the offset between the peer's wall
//! clock and the local monotonic clock. A jump of the local wall clock therefore does not affect
//! the stored readings, and is detected immediately.
//!
//! In a cluster of 2f + 1 nodes, up to f clocks may be wrong. The local clock is compared with the
//! range from the f-th earliest to the f-th latest peer clock (see `MedianClocks`). It counts as
//! wrong only if it is outside that range by more than the allowed offset.
//!
//! Network delay makes a peer's clock appear to be behind, so the least delayed of the recent
//! readings is used. For the same reason, the local clock counts as ahead only if its lead exceeds
//! the allowed offset plus the round-trip time.
//!
//! In a two-node cluster, the nodes cannot determine which clock is wrong, so each keeps its own
//! time.
//!
//! The corrected time is a best effort: a node that knows fewer than two peers uses its own clock.
//! Decisions that cannot be undone, such as expiring a lock, use [`ConfirmedTime`] instead.
//!
//! If a node's wall clock steps forward, only its peers' next readings show whether the new time is
//! right. Until then, the node keeps values rather than expire them early. If all clocks step
//! together, expired values are served for about one more second. If one steps alone, the TTLs that
//! its node sets in the next three seconds can be longer by that step.
//!
//! A peer's last reading is kept for a day, so its clock counts as wrong until a corrected reading
//! arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smallvec::SmallVec;

use crate::plant;
use crate::types::{Moment, NodeId};

/// The length of a window in which a peer's clock readings are sampled. The peer's clock offset is
/// estimated from the least delayed reading in the current and the previous window.
const WINDOW: Duration = Duration::from_secs(3);

/// Maximum age of a peer's clock readings. Older readings are discarded as inaccurate, because they
/// are stored relative to the local monotonic clock, which drifts over time.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// How far an echo may be in the future. A peer holds an echo until its next reading, which takes
/// many seconds in a large cluster. In that time, the two monotonic clocks can drift apart by more
/// than the round-trip time.
const MAX_ECHO_DRIFT: Duration = Duration::from_millis(10);

/// The largest error that truncating readings to milliseconds adds to the bounds on a peer's clock.
const ROUNDING_ERROR_MS: i64 = 3;

/// The number of recent round-trip times that are kept for each peer. Their minimum excludes most
/// queueing delay, and still follows a change of the network route.
const ROUND_TRIP_SAMPLES: usize = 8;

/// One clock offset for each member, in milliseconds. Requests with a TTL compute the confirmed
/// time, so the list is stored inline unless the cluster is large.
type MemberOffsets = SmallVec<i64, 16>;

/// Bounds on the current time that a minority of wrong clocks cannot move in the unsafe direction.
///
/// A TTL that starts at `ttl_start_ms` and ends when `reached_ms` passes its expiry time is never
/// shortened by such a minority, except by the round-trip time within which clocks can be compared.
/// If all clocks agree, both fields equal the local wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmedTime {
    /// A time that a majority of the clocks has reached, in Unix milliseconds.
    pub reached_ms: u64,
    /// A time that a majority of the clocks has not passed, in Unix milliseconds.
    pub ttl_start_ms: u64,
}

/// The clock readings that a node sends to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The sender's wall clock, in Unix milliseconds.
    pub wall_ms: u64,
    /// The sender's monotonic clock.
    pub sent_at: Moment,
    /// A timestamp that lets the receiver of this reading measure the round-trip time.
    ///
    /// Suppose that node A sends this reading to node B. `echo` is the `sent_at` of the last
    /// reading that A received from B, plus the time that has passed on A since that reading
    /// arrived. B subtracts `echo` from its own monotonic clock. The difference is the time that
    /// the two readings spent in transit.
    pub echo: Option<Moment>,
}

/// Estimates of the peers' wall clocks.
#[derive(Clone, Debug, Default)]
pub struct PeerClocks {
    /// The offset of the local wall clock in the last rounds of readings, newest first.
    local_offsets_ms: [Option<i64>; 3],
    max_offset_ms: i64,
    peers: BTreeMap<NodeId, PeerClockBounds>,
    median: Option<MedianClocks>,
}

/// The two peer wall clocks that the local clock is compared with: the f-th earliest and the f-th
/// latest, where f is half the number of peers, rounded down. With an even number of peers, they
/// are the two medians.
///
/// Each clock is stored as an offset from the local monotonic clock, in milliseconds. Network delay
/// makes the exact offsets unknown, so the fields hold lower and upper bounds on them.
#[derive(Clone, Copy, Debug)]
struct MedianClocks {
    /// Lower bound on the offset of the earlier of the two peer clocks.
    low: i64,
    /// Lower bound on the offset of the later of the two peer clocks.
    high: i64,
    /// Upper bound on the offset of the later of the two peer clocks.
    max_high: i64,
}

/// Bounds on the offset of a peer's wall clock from the local monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct PeerClockBounds {
    /// Lower bounds on the peer's clock offset, for the current and the previous sampling window.
    /// Each comes from the least delayed message in its window.
    lower_ms: [i64; 2],
    /// Upper bounds on the peer's clock offset, for the current and the previous sampling window.
    /// Each comes from the shortest round trip in its window.
    upper_ms: [i64; 2],
    window_start: Moment,
    /// When the peer's last reading was sent, on the peer's monotonic clock, and when it arrived,
    /// on the local one. Used to compute the `echo` in the next reading for this peer.
    last: Option<(Moment, Moment)>,
    /// The latest round-trip times, newest first.
    round_trips: [Option<Duration>; ROUND_TRIP_SAMPLES],
}

impl PeerClockBounds {
    /// Returns the tightest lower bound on the peer's clock offset from the last two sampling
    /// windows.
    fn lower_bound_ms(&self) -> i64 {
        self.lower_ms[0].max(self.lower_ms[1])
    }

    /// Returns the tightest upper bound on the peer's clock offset from the last two sampling
    /// windows.
    fn upper_bound_ms(&self) -> i64 {
        self.upper_ms[0].min(self.upper_ms[1])
    }

    /// Returns an early and a late estimate of the peer's clock offset, or `None` if no round trip
    /// has been measured yet.
    ///
    /// Both are the offset within the bounds that is closest to `local`, so network delay does not
    /// make synchronized clocks disagree. They differ only if the bounds contradict each other,
    /// which means that the peer's clock has just been stepped.
    fn estimates_near(&self, local: i64) -> Option<(i64, i64)> {
        let upper = Some(self.upper_bound_ms()).filter(|upper| *upper < i64::MAX)?;
        let upper = upper.saturating_add(ROUNDING_ERROR_MS);
        let lower = self.lower_bound_ms().saturating_sub(ROUNDING_ERROR_MS);
        Some((local.max(lower).min(upper), local.min(upper).max(lower)))
    }
}

impl PeerClocks {
    /// Creates an instance with no peer readings yet. The local clock counts as correct as long as
    /// it is within `max_offset` of the peers' clocks.
    pub fn new(max_offset: Duration) -> Self {
        let max_offset_ms = i64::try_from(max_offset.as_millis()).unwrap_or(i64::MAX);
        PeerClocks { max_offset_ms, ..PeerClocks::default() }
    }

    /// Returns the reading to send to a peer.
    pub fn reading_for(&self, peer: NodeId, wall_ms: u64, now: Moment) -> ClockReading {
        let last = self.peers.get(&peer).and_then(|peer| peer.last);
        let echo = last.map(|(sent_at, received_at)| sent_at + now.since(received_at));
        ClockReading { wall_ms, sent_at: now, echo }
    }

    /// Forgets the timing of the peer's last reading when a new connection is established. The peer
    /// may have restarted with a different monotonic clock. If this node echoed the old timestamp,
    /// the peer would compute a wrong round-trip time.
    pub fn on_connected(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.last = None;
        }
    }

    /// Records a reading received from a peer.
    pub fn on_reading(&mut self, peer: NodeId, reading: ClockReading, now: Moment) {
        // The peer read its clock between zero and one round-trip time ago. The lower bound on its
        // clock offset assumes that the message had no delay. The upper bound assumes a delay of
        // the whole round-trip time.
        let lower_ms = offset_from_monotonic_ms(reading.wall_ms, now);
        let echo = reading.echo.filter(|echo| *echo <= now + MAX_ECHO_DRIFT);
        let rtt = echo.map(|echo| now.since(echo.min(now)));
        let rtt_ms = rtt.map(|rtt| i64::try_from(rtt.as_millis()).unwrap_or(i64::MAX));
        let upper_ms = rtt_ms.map_or(i64::MAX, |rtt_ms| lower_ms.saturating_add(rtt_ms));
        let lower_ms = [lower_ms; 2];
        let upper_ms = [upper_ms; 2];
        let round_trips = [None; ROUND_TRIP_SAMPLES];
        let new =
            PeerClockBounds { lower_ms, upper_ms, window_start: now, last: None, round_trips };
        let clock = self.peers.entry(peer).or_insert(new);
        if rtt.is_some() {
            clock.round_trips.rotate_right(1);
            clock.round_trips[0] = rtt;
        }
        // If the current sampling window has ended, keep its bounds as the previous window, and
        // start a new window with this reading.
        if now.since(clock.window_start) > WINDOW {
            clock.lower_ms = [lower_ms[0], clock.lower_ms[0]];
            clock.upper_ms = [upper_ms[0], clock.upper_ms[0]];
            clock.window_start = now;
        }
        // Network delay only lowers a reading, so the peer's clock has stepped forward.
        if rtt.is_some() && lower_ms[0] > clock.upper_bound_ms().saturating_add(self.max_offset_ms)
        {
            clock.upper_ms = upper_ms;
        }
        clock.lower_ms[0] = clock.lower_ms[0].max(lower_ms[0]);
        clock.upper_ms[0] = clock.upper_ms[0].min(upper_ms[0]);
        clock.last = Some((reading.sent_at, now));
        self.peers.retain(|_, clock| now.since(clock.window_start) < MAX_AGE);
        self.median = self.median_peer_clocks();
    }

    /// Samples the local wall clock. Must be called once per round of readings.
    pub fn sample_local_clock(&mut self, wall_ms: u64, now: Moment) {
        self.local_offsets_ms.rotate_right(1);
        self.local_offsets_ms[0] = Some(offset_from_monotonic_ms(wall_ms, now));
    }

    /// Returns whether the local clock has stepped forward so recently that the peers' readings may
    /// predate a step of their own clocks.
    pub fn has_just_stepped(&self, wall_ms: u64, now: Moment) -> bool {
        let local = offset_from_monotonic_ms(wall_ms, now).saturating_sub(self.max_offset_ms);
        self.local_offsets_ms.iter().flatten().any(|earlier| local > *earlier)
    }

    /// Returns the shortest of the recent round-trip times to a peer, if any has been measured.
    pub fn round_trip(&self, peer: NodeId) -> Option<Duration> {
        self.peers.get(&peer)?.round_trips.into_iter().flatten().min()
    }

    /// Returns the median peer clocks, or `None` if there are fewer than two peers.
    fn median_peer_clocks(&self) -> Option<MedianClocks> {
        let max_wrong = self.peers.len() / 2;
        let high = self.peers.len() - max_wrong;
        let nth_earliest = |n, bound_ms: fn(&PeerClockBounds) -> i64| {
            let mut bounds: MemberOffsets = self.peers.values().map(bound_ms).collect();
            *bounds.select_nth_unstable(n).1
        };
        (max_wrong > 0).then(|| MedianClocks {
            low: nth_earliest(max_wrong - 1, PeerClockBounds::lower_bound_ms),
            high: nth_earliest(high, PeerClockBounds::lower_bound_ms),
            max_high: nth_earliest(high, PeerClockBounds::upper_bound_ms),
        })
    }

    /// Returns how far the local wall clock is ahead of the peers' clocks, in milliseconds. The
    /// result is negative if the local clock is behind. It is 0 if the difference is within the
    /// allowed offset, or if there are fewer than two peers.
    pub fn local_skew_ms(&self, wall_ms: u64, now: Moment) -> i64 {
        self.median.map_or(0, |median| self.excess_skew_ms(median, wall_ms, now))
    }

    /// Returns the clock skew in a two-node cluster: how far the local wall clock is ahead of the
    /// only peer's clock, in milliseconds. Either clock may be the wrong one.
    ///
    /// Returns 0 if the difference is within the allowed offset, or if there is not exactly one
    /// peer.
    pub fn skew_from_only_peer_ms(&self, wall_ms: u64, now: Moment) -> i64 {
        let mut peers = self.peers.values();
        let (Some(peer), None) = (peers.next(), peers.next()) else { return 0 };
        let low = peer.lower_bound_ms();
        let max_high = peer.upper_bound_ms();
        self.excess_skew_ms(MedianClocks { low, high: low, max_high }, wall_ms, now)
    }

    /// Returns how far the local wall clock is ahead of (positive) or behind (negative) the median
    /// peer clocks, in milliseconds. Returns 0 if the difference is within the allowed offset, and
    /// otherwise the whole difference.
    fn excess_skew_ms(
        &self,
        MedianClocks { low, high, max_high }: MedianClocks,
        wall_ms: u64,
        now: Moment,
    ) -> i64 {
        let local = offset_from_monotonic_ms(wall_ms, now);
        match local {
            _ if local < low.saturating_sub(self.max_offset_ms) => local - low,
            _ if local > max_high.saturating_add(self.max_offset_ms) => local - high,
            _ => 0,
        }
    }

    /// Returns the wall clock time, corrected by the peers' clocks if necessary, in Unix
    /// milliseconds.
    pub fn corrected_time_ms(&self, wall_ms: u64, now: Moment) -> u64 {
        wall_ms.saturating_add_signed(self.local_skew_ms(wall_ms, now).saturating_neg())
    }

    /// Returns the time that the clocks of the cluster's members confirm. The members are the local
    /// node and `other_members`.
    ///
    /// Returns `None` if fewer than half of the members' clocks are known, because all of them
    /// could then belong to a wrong minority. If exactly half are known, all of them are used.
    pub fn confirmed_time(
        &self,
        other_members: &BTreeSet<NodeId>,
        wall_ms: u64,
        now: Moment,
    ) -> Option<ConfirmedTime> {
        plant!(OwnClockTrusted, return Some(planted::trust_clock(wall_ms)));
        let local = offset_from_monotonic_ms(wall_ms, now);
        let known = other_members.iter().filter_map(|member| self.peers.get(member));
        let estimates = known.filter_map(|peer| peer.estimates_near(local));
        let (mut early, mut late): (MemberOffsets, MemberOffsets) =
            estimates.chain([(local, local)]).unzip();
        let members = other_members.len() + 1;
        if 2 * early.len() < members {
            return None;
        }
        // Any `required` clocks include a correct one. The earliest of the `required` latest clocks
        // is therefore not ahead of the true time, and vice versa.
        let required = early.len().min(members / 2 + 1);
        early.sort_unstable();
        late.sort_unstable();
        // If all clocks have stepped, a TTL would start in the past according to the old readings.
        let is_ahead = local > late[required - 1].saturating_add(self.max_offset_ms);
        if is_ahead && self.has_just_stepped(wall_ms, now) {
            return None;
        }
        let to_wall_ms = |offset: i64| wall_ms.saturating_add_signed(offset.saturating_sub(local));
        Some(ConfirmedTime {
            reached_ms: to_wall_ms(early[early.len() - required]),
            ttl_start_ms: to_wall_ms(late[required - 1]),
        })
    }
}

/// Returns the wall clock time minus the local monotonic time, in milliseconds.
fn offset_from_monotonic_ms(wall_ms: u64, now: Moment) -> i64 {
    let monotonic_ms = now.0 / 1000;
    i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(monotonic_ms)
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn trust_clock(wall_ms: u64) -> ConfirmedTime {
        ConfirmedTime { reached_ms: wall_ms, ttl_start_ms: wall_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_000_000;

    fn moment_at_ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    /// Returns a peer's clock reading with the given wall clock time. Its `echo` field, from which
    /// the round-trip time is computed, is `echo_ms` on the local monotonic clock.
    fn new_reading(wall_ms: u64, echo_ms: u64) -> ClockReading {
        ClockReading { wall_ms, sent_at: moment_at_ms(0), echo: Some(moment_at_ms(echo_ms)) }
    }

    /// Returns estimates for peers whose clocks have the given errors, in milliseconds.
    fn peer_clocks_with_errors(errors_ms: &[i64]) -> PeerClocks {
        let mut clocks = PeerClocks::new(Duration::from_millis(500));
        for (peer, errors_ms) in errors_ms.iter().enumerate() {
            clocks.on_reading(
                NodeId(peer as u64),
                new_reading(START_MS.saturating_add_signed(*errors_ms), 0),
                moment_at_ms(0),
            );
        }
        clocks
    }

    #[test]
    fn local_skew_is_measured_against_median_peer_clock() {
        // Each case lists the errors of the peers' clocks, the true error of the local clock, and
        // the local error that should be detected, all in milliseconds.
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
        for (errors_ms, local, expected) in cases {
            let wall_ms = START_MS.saturating_add_signed(local);
            let clocks = peer_clocks_with_errors(errors_ms);
            assert_eq!(
                clocks.local_skew_ms(wall_ms, moment_at_ms(0)),
                expected,
                "{errors_ms:?}, {local}"
            );
            let time_ms = START_MS.saturating_add_signed(local - expected);
            assert_eq!(
                clocks.corrected_time_ms(wall_ms, moment_at_ms(0)),
                time_ms,
                "{errors_ms:?}, {local}"
            );
        }
    }

    #[test]
    fn two_node_cluster_reports_large_skew_from_only_peer() {
        let cases = [(&[0i64][..], 400, 0), (&[0], 700, 700), (&[0], -700, -700)];
        for (errors_ms, local, expected) in cases.into_iter().chain([(&[][..], 700, 0)]) {
            let wall_ms = START_MS.saturating_add_signed(local);
            assert_eq!(
                peer_clocks_with_errors(errors_ms).skew_from_only_peer_ms(wall_ms, moment_at_ms(0)),
                expected,
                "{errors_ms:?}, {local}"
            );
        }
        assert_eq!(
            peer_clocks_with_errors(&[0, 0])
                .skew_from_only_peer_ms(START_MS + 700, moment_at_ms(0)),
            0,
            "two peers form a majority"
        );
    }

    #[test]
    fn minority_of_wrong_clocks_does_not_shorten_confirmed_ttl() {
        const FAR: i64 = 90_000;
        let confirmed = |members: u64, peer_errors_ms: &[i64], local_error_ms: i64| {
            let others = (0..members - 1).map(NodeId).collect();
            let wall_ms = START_MS.saturating_add_signed(local_error_ms);
            let clocks = peer_clocks_with_errors(peer_errors_ms);
            let time = clocks.confirmed_time(&others, wall_ms, moment_at_ms(0))?;
            // Round to seconds, which hides the allowance for truncated readings.
            let error_s = |ms: u64| ((ms + 500) / 1000).cast_signed() - 1000;
            Some((error_s(time.reached_ms), error_s(time.ttl_start_ms)))
        };
        assert_eq!(confirmed(1, &[], FAR), Some((90, 90)), "a single node has only its own clock");
        assert_eq!(confirmed(3, &[], FAR), None);
        assert_eq!(confirmed(5, &[FAR], FAR), None);
        assert_eq!(confirmed(3, &[0, 0], FAR), Some((0, 0)));
        assert_eq!(confirmed(3, &[0, -FAR], 0), Some((0, 0)));
        assert_eq!(confirmed(5, &[0, FAR, 0, 0], FAR), Some((0, 0)));
        assert_eq!(confirmed(3, &[0], FAR), Some((0, 90)), "either clock may be the wrong one");
        assert_eq!(confirmed(2, &[0], -FAR), Some((-90, 0)));
        assert_eq!(confirmed(4, &[0], 0), Some((0, 0)), "half of the clocks are not a minority");
        assert_eq!(confirmed(2, &[0, FAR, FAR], 0), Some((0, 0)), "non-members are ignored");
    }

    #[test]
    fn network_delay_does_not_move_confirmed_time() {
        let mut clocks = PeerClocks::new(Duration::from_millis(500));
        let others = BTreeSet::from([NodeId(0), NodeId(1)]);
        for peer in &others {
            clocks.on_reading(*peer, new_reading(START_MS + 400, 0), moment_at_ms(900));
        }
        let wall_ms = START_MS + 900;
        let expected = ConfirmedTime { reached_ms: wall_ms, ttl_start_ms: wall_ms };
        assert_eq!(clocks.confirmed_time(&others, wall_ms, moment_at_ms(900)), Some(expected));
    }

    #[test]
    fn clock_jump_is_detected_immediately() {
        let clocks = peer_clocks_with_errors(&[0, 0]);
        assert_eq!(clocks.local_skew_ms(START_MS + 3_600_000 + 50, moment_at_ms(50)), 3_600_000);
        assert_eq!(clocks.local_skew_ms(START_MS + 50, moment_at_ms(50)), 0);
    }

    #[test]
    fn delayed_messages_do_not_lower_estimate_of_peer_clock() {
        let mut clocks = peer_clocks_with_errors(&[0, 0]);
        for peer in [0, 1] {
            clocks.on_reading(NodeId(peer), new_reading(START_MS, 0), moment_at_ms(9_000));
            clocks.on_reading(NodeId(peer), new_reading(START_MS, 0), moment_at_ms(9_001));
        }
        assert_eq!(clocks.local_skew_ms(START_MS + 9_001, moment_at_ms(9_001)), 0);
    }

    #[test]
    fn network_delay_is_not_mistaken_for_skew() {
        for (echo, expected) in
            [(None, 0), (Some(moment_at_ms(100)), 0), (Some(moment_at_ms(1_500)), 900)]
        {
            let mut clocks = PeerClocks::new(Duration::from_millis(500));
            for peer in [0, 1] {
                // The peer sends this reading at 600 ms and it arrives at 1,500 ms, so the network
                // delay makes the peer's clock appear 900 ms behind.
                let reading =
                    ClockReading { wall_ms: START_MS + 600, sent_at: moment_at_ms(0), echo };
                clocks.on_reading(NodeId(peer), reading, moment_at_ms(1_500));
            }
            assert_eq!(
                clocks.local_skew_ms(START_MS + 1_500, moment_at_ms(1_500)),
                expected,
                "{echo:?}"
            );
        }
    }

    #[test]
    fn echo_from_a_slightly_faster_clock_still_confirms_the_time() {
        for (echo_ms, is_confirmed) in [(20_002, true), (21_000, false)] {
            let mut clocks = PeerClocks::new(Duration::from_millis(500));
            let now = moment_at_ms(20_000);
            let reading =
                ClockReading { wall_ms: START_MS, sent_at: now, echo: Some(moment_at_ms(echo_ms)) };
            clocks.on_reading(NodeId(1), reading, now);
            let confirmed = clocks.confirmed_time(&[NodeId(1), NodeId(2)].into(), START_MS, now);
            assert_eq!(confirmed.is_some(), is_confirmed);
        }
    }

    #[test]
    fn round_trip_time_gives_upper_bound_on_message_delay() {
        let clocks = || PeerClocks::new(Duration::from_millis(500));
        let local_id = NodeId(0);
        let peer_id = NodeId(1);
        let [mut local, mut other] = [clocks(), clocks()];
        // The peer's monotonic clock is 7 s ahead, and each message takes 10 ms.
        other.on_reading(
            local_id,
            local.reading_for(peer_id, START_MS, moment_at_ms(0)),
            moment_at_ms(7_010),
        );
        local.on_reading(
            peer_id,
            other.reading_for(local_id, START_MS + 400, moment_at_ms(7_400)),
            moment_at_ms(410),
        );
        assert_eq!(local.skew_from_only_peer_ms(START_MS + 410 + 510, moment_at_ms(410)), 0);
        assert_eq!(local.skew_from_only_peer_ms(START_MS + 410 + 530, moment_at_ms(410)), 540);
        // A new connection must clear the echo, because the node at the other end may have
        // restarted with a different monotonic clock.
        other.on_connected(local_id);
        assert_eq!(other.reading_for(local_id, START_MS, moment_at_ms(7_500)).echo, None);
    }

    #[test]
    fn round_trip_time_ignores_delayed_readings_and_follows_a_longer_route() {
        let mut clocks = PeerClocks::new(Duration::from_millis(500));
        let mut measure = |round_trip_ms: u64| {
            clocks.on_reading(NodeId(1), new_reading(START_MS, 0), moment_at_ms(round_trip_ms));
            clocks.round_trip(NodeId(1)).map(|round_trip| round_trip.as_millis())
        };
        assert_eq!(measure(80), Some(80));
        (1..ROUND_TRIP_SAMPLES).for_each(|_| assert_eq!(measure(300), Some(80)));
        assert_eq!(measure(300), Some(300));
    }

    #[test]
    fn peer_clock_reset_is_accepted_after_two_sampling_windows() {
        let mut clocks = peer_clocks_with_errors(&[30_000, 30_000]);
        for second in 1..=8 {
            for peer in [0, 1] {
                clocks.on_reading(
                    NodeId(peer),
                    new_reading(START_MS + second * 1000, second * 1000),
                    moment_at_ms(second * 1000),
                );
            }
        }
        assert_eq!(clocks.local_skew_ms(START_MS + 8_000, moment_at_ms(8_000)), 0);
        assert_eq!(clocks.local_skew_ms(START_MS + 38_000, moment_at_ms(8_000)), 30_000);
    }
}
