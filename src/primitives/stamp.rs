//! How a client chooses the version of a put or a delete in a last-write-wins keyspace.
//!
//! Every attempt of a write carries the same [`Stamp`], so a duplicate changes nothing. Nodes
//! verify that a stamp is above the key's version, so a badly chosen one only costs round trips.
//! The client alone must ensure that its next write to a key supersedes one that it has abandoned.
//! `docs/internals/writes.md` has the argument.
//!
//! All times in this module are readings of a monotonic clock, counted from any fixed instant.
//!
//! A client also calls `PrepareWrite` if it has just met a newer version of the key, or if its
//! upload may outlast an unfetched stamp. It remembers abandoned stamps by key, because they can be
//! ahead of its clock, and passes them as a lower bound.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::version::COUNTER_BITS;

/// How long a node's time is extrapolated. A client that was idle for longer asks for a stamp.
const MAX_TIME_AGE: Duration = Duration::from_secs(60);

/// The estimate of the nodes' time falls behind by one part in this many, so that it cannot run ahead
/// if the client's clock is fast.
const DRIFT_DIVISOR: u32 = 4096;

/// How long the stamps of a key come from a node after another writer was met there.
const CONTENTION_PERIOD: Duration = Duration::from_secs(1);

/// How long a keyspace is assumed to offer no stamps. It starts to when an upgrade is finalized.
const UNSTAMPED_PERIOD: Duration = Duration::from_secs(5);

/// The maximum number of keyspaces, and of keys in each, about which a client keeps state.
const MAX_ENTRIES: usize = 4096;

/// The identity of a write, which is chosen before its first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The timestamp of the write's version.
    pub timestamp: u64,
    /// The ID that makes the version unique. Never 0.
    pub writer: u64,
    /// The ID of the keyspace, which changes when a restore replaces it.
    pub keyspace_id: u32,
    /// Whether a quorum had no newer version of the key after the write started.
    pub is_fetched: bool,
}

/// Where the stamp of a write comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StampSource {
    /// The client has chosen this stamp.
    Client(Stamp),
    /// The client must call `PrepareWrite`.
    Node {
        /// The timestamp that the stamp must exceed, or 0.
        above: u64,
    },
    /// The keyspace offers no stamps.
    Unavailable,
}

/// Chooses the stamps of one client.
#[derive(Debug)]
pub struct Stamper {
    writer: u64,
    clock: Option<NodeClock>,
    keyspaces: BTreeMap<String, KeyspaceState>,
}

/// A lower bound on the time of the node whose clock is furthest ahead.
#[derive(Clone, Copy, Debug)]
struct NodeClock {
    /// The Unix time at `read_at`.
    reading: Duration,
    read_at: Duration,
    /// When a node last reported its time, even if that was lower than the estimate.
    confirmed_at: Duration,
    last_timestamp: u64,
}

#[derive(Debug, Default)]
struct KeyspaceState {
    /// The ID in the last stamp from a node.
    id: Option<u32>,
    unstamped_until: Duration,
    keys: BTreeMap<Box<[u8]>, KeyState>,
}

/// The state of a key for which a stamp from the clock may be too low.
#[derive(Debug, Default)]
struct KeyState {
    /// The timestamp of the last write, which was abandoned or is ahead of the clock.
    floor: u64,
    /// The timestamps from `PrepareWrite` that are in use. Such a write may have been cancelled
    /// without having noticed it yet.
    in_flight: Vec<u64>,
    contended_until: Duration,
}

impl KeyState {
    /// Returns the timestamp that the key's next stamp must exceed.
    fn bound(&self) -> u64 {
        self.in_flight.iter().copied().fold(self.floor, u64::max)
    }
}

impl NodeClock {
    fn estimate(&self, now: Duration) -> Duration {
        let elapsed = now.saturating_sub(self.read_at);
        self.reading + (elapsed - elapsed / DRIFT_DIVISOR)
    }

    /// Returns the timestamp of the next stamp. Its counter holds the microseconds.
    fn next_timestamp(&self, now: Duration) -> u64 {
        let time = self.estimate(now);
        let ms = time.as_millis() as u64;
        let timestamp = ms << COUNTER_BITS | u64::from(time.subsec_micros() % 1000);
        timestamp.max(self.last_timestamp.saturating_add(1))
    }
}

impl Stamper {
    /// Creates the state of a new client. `random` becomes the writer of its stamps.
    pub fn new(random: u64) -> Stamper {
        Stamper { writer: random.max(1), clock: None, keyspaces: BTreeMap::new() }
    }

    /// Starts a write, or continues one whose stamp was rejected.
    pub fn choose(&mut self, keyspace: &str, key: &[u8], now: Duration) -> StampSource {
        self.choose_source(keyspace, key, now, true)
    }

    /// Like [`Stamper::choose`], for a write whose upload may take long. Its stamp always comes from
    /// a node, because nodes limit the age of the others.
    pub fn choose_for_upload(&mut self, keyspace: &str, key: &[u8], now: Duration) -> StampSource {
        self.choose_source(keyspace, key, now, false)
    }

    fn choose_source(
        &mut self,
        keyspace: &str,
        key: &[u8],
        now: Duration,
        may_use_clock: bool,
    ) -> StampSource {
        let Some(state) = self.keyspaces.get(keyspace) else {
            return StampSource::Node { above: 0 };
        };
        if now < state.unstamped_until {
            return StampSource::Unavailable;
        }
        let known = state.keys.get(key);
        let floor = known.map_or(0, KeyState::bound);
        let contended_until = known.map_or(Duration::ZERO, |known| known.contended_until);
        if may_use_clock
            && let Some(keyspace_id) = state.id
            && let Some(clock) = &mut self.clock
            && now < clock.confirmed_at + MAX_TIME_AGE
            && now >= contended_until
            && let timestamp = clock.next_timestamp(now)
            && timestamp > floor
        {
            clock.last_timestamp = timestamp;
            let writer = self.writer;
            return StampSource::Client(Stamp {
                timestamp,
                writer,
                keyspace_id,
                is_fetched: false,
            });
        }
        // The key may have been evicted.
        let last_timestamp = self.clock.map_or(0, |clock| clock.last_timestamp);
        StampSource::Node { above: floor.max(last_timestamp) }
    }

    /// Records the time in a node's response.
    pub fn on_node_time(&mut self, unix_ms: u64, now: Duration) {
        let reading = Duration::from_millis(unix_ms);
        let first = NodeClock { reading, read_at: now, confirmed_at: now, last_timestamp: 0 };
        let clock = self.clock.get_or_insert(first);
        clock.confirmed_at = now;
        if reading > clock.estimate(now) {
            clock.reading = reading;
            clock.read_at = now;
        }
    }

    /// Records the stamp that `PrepareWrite` has returned, if any.
    pub fn on_prepared(&mut self, keyspace: &str, stamp: Option<Stamp>, now: Duration) {
        let state = self.keyspace_mut(keyspace);
        let Some(Stamp { keyspace_id, .. }) = stamp else {
            state.unstamped_until = now + UNSTAMPED_PERIOD;
            return;
        };
        // The abandoned writes of a keyspace cannot enter the one that has replaced it.
        if state.id.replace(keyspace_id).is_some_and(|previous| previous != keyspace_id) {
            state.keys.clear();
        }
    }

    /// Records that a write is about to be sent with a stamp from `PrepareWrite`. That stamp bounds
    /// the key's next ones until the write has succeeded, is abandoned or has had no effect.
    pub fn on_sending_prepared(&mut self, keyspace: &str, key: &[u8], stamp: Stamp) {
        self.key_mut(keyspace, key).in_flight.push(stamp.timestamp);
    }

    /// Records that the attempts with a stamp have ended. Unless they have had no effect, call
    /// [`Stamper::on_success`] or [`Stamper::on_abandoned`] instead.
    pub fn on_settled(&mut self, keyspace: &str, key: &[u8], stamp: Stamp) {
        if let Some(known) = self.keyspaces.get_mut(keyspace).and_then(|it| it.keys.get_mut(key))
            && let Some(index) = known.in_flight.iter().position(|it| *it == stamp.timestamp)
        {
            known.in_flight.swap_remove(index);
        }
    }

    /// Records that a write has succeeded.
    pub fn on_success(&mut self, keyspace: &str, key: &[u8], stamp: Stamp, now: Duration) {
        self.on_settled(keyspace, key, stamp);
        if self.clock.is_none_or(|clock| stamp.timestamp >= clock.next_timestamp(now)) {
            return self.raise_floor(keyspace, key, stamp);
        }
        if let Some(state) = self.keyspaces.get_mut(keyspace)
            && let Some(known) = state.keys.get(key)
            && known.bound() <= stamp.timestamp
            && known.contended_until <= now
        {
            state.keys.remove(key);
        }
    }

    /// Records that a write may still take effect, although its call has ended.
    pub fn on_abandoned(&mut self, keyspace: &str, key: &[u8], stamp: Stamp) {
        self.raise_floor(keyspace, key, stamp);
        self.on_settled(keyspace, key, stamp);
    }

    /// Records the error `superseded`. The key's next stamps come from a node.
    pub fn on_superseded(&mut self, keyspace: &str, key: &[u8], now: Duration) {
        self.key_mut(keyspace, key).contended_until = now + CONTENTION_PERIOD;
    }

    /// Records the error `invalid_stamp`. The next stamp comes from a node, and so does the time.
    pub fn on_invalid(&mut self) {
        self.clock = None;
    }

    fn raise_floor(&mut self, keyspace: &str, key: &[u8], stamp: Stamp) {
        let known = self.key_mut(keyspace, key);
        known.floor = known.floor.max(stamp.timestamp);
    }

    fn keyspace_mut(&mut self, name: &str) -> &mut KeyspaceState {
        if self.keyspaces.len() >= MAX_ENTRIES && !self.keyspaces.contains_key(name) {
            self.keyspaces.pop_first();
        }
        self.keyspaces.entry(name.to_owned()).or_default()
    }

    fn key_mut(&mut self, keyspace: &str, key: &[u8]) -> &mut KeyState {
        let keys = &mut self.keyspace_mut(keyspace).keys;
        if keys.len() >= MAX_ENTRIES {
            // The clock is most likely to have passed the lowest floors, which makes them redundant.
            let mut floors: Vec<u64> = keys.values().map(KeyState::bound).collect();
            let median = *floors.select_nth_unstable(MAX_ENTRIES / 2).1;
            keys.retain(|_, known| known.bound() > median);
        }
        keys.entry(key.into()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYSPACE: &str = "carts";
    const NODE_MS: u64 = 1_800_000_000_000;

    fn at_ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn fetched_stamp(unix_ms: u64, keyspace_id: u32) -> Stamp {
        Stamp { timestamp: unix_ms << COUNTER_BITS, writer: 9, keyspace_id, is_fetched: true }
    }

    fn prepared_stamper() -> Stamper {
        let mut stamper = Stamper::new(7);
        assert_eq!(stamper.choose(KEYSPACE, b"k", at_ms(0)), StampSource::Node { above: 0 });
        stamper.on_node_time(NODE_MS, at_ms(0));
        stamper.on_prepared(KEYSPACE, Some(fetched_stamp(NODE_MS, 1)), at_ms(0));
        stamper
    }

    fn own_stamp(stamper: &mut Stamper, key: &[u8], now: Duration) -> Stamp {
        match stamper.choose(KEYSPACE, key, now) {
            StampSource::Client(stamp) => stamp,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn stamps_increase_and_follow_the_fastest_node_from_below() {
        let mut stamper = prepared_stamper();
        let first = own_stamp(&mut stamper, b"k", at_ms(10));
        assert_eq!(first.timestamp >> COUNTER_BITS, NODE_MS + 9);
        stamper.on_node_time(NODE_MS - 300, at_ms(10));
        assert!(own_stamp(&mut stamper, b"k", at_ms(10)).timestamp > first.timestamp);
        stamper.on_node_time(NODE_MS + 300, at_ms(10));
        let latest = own_stamp(&mut stamper, b"k", at_ms(10));
        assert_eq!(latest.timestamp >> COUNTER_BITS, NODE_MS + 300);
    }

    #[test]
    fn old_or_rejected_time_is_not_used() {
        let mut stamper = prepared_stamper();
        assert_eq!(stamper.choose(KEYSPACE, b"k", MAX_TIME_AGE), StampSource::Node { above: 0 });
        stamper.on_invalid();
        assert_eq!(stamper.choose(KEYSPACE, b"k", at_ms(1)), StampSource::Node { above: 0 });
    }

    #[test]
    fn abandoned_stamp_bounds_its_key_even_if_the_time_goes_back() {
        let mut stamper = prepared_stamper();
        let abandoned = own_stamp(&mut stamper, b"k", at_ms(10));
        stamper.on_abandoned(KEYSPACE, b"k", abandoned);
        stamper.on_invalid();
        stamper.on_node_time(NODE_MS - 5000, at_ms(20));
        let above = abandoned.timestamp;
        assert_eq!(stamper.choose(KEYSPACE, b"k", at_ms(20)), StampSource::Node { above });
        own_stamp(&mut stamper, b"other", at_ms(20));
        stamper.on_prepared(KEYSPACE, Some(fetched_stamp(NODE_MS, 2)), at_ms(20));
        assert_eq!(own_stamp(&mut stamper, b"k", at_ms(20)).keyspace_id, 2);
    }

    #[test]
    fn prepared_stamp_bounds_its_key_until_it_is_rejected() {
        let mut stamper = prepared_stamper();
        let ahead = fetched_stamp(NODE_MS + 300, 1);
        stamper.on_sending_prepared(KEYSPACE, b"k", ahead);
        let above = ahead.timestamp;
        assert_eq!(stamper.choose(KEYSPACE, b"k", at_ms(1)), StampSource::Node { above });
        stamper.on_settled(KEYSPACE, b"k", ahead);
        assert!(own_stamp(&mut stamper, b"k", at_ms(1)).timestamp < above);
    }

    #[test]
    fn stamp_ahead_of_the_clock_affects_only_its_key() {
        let mut stamper = prepared_stamper();
        let ahead = fetched_stamp(NODE_MS + 3_600_000, 1);
        stamper.on_success(KEYSPACE, b"k", ahead, at_ms(1));
        for number in 0..3 * MAX_ENTRIES {
            let stamp = own_stamp(&mut stamper, &number.to_be_bytes(), at_ms(2));
            assert!(stamp.timestamp < ahead.timestamp);
            stamper.on_abandoned(KEYSPACE, &number.to_be_bytes(), stamp);
        }
        assert!(stamper.keyspaces[KEYSPACE].keys.len() <= MAX_ENTRIES);
        let above = ahead.timestamp;
        assert_eq!(stamper.choose(KEYSPACE, b"k", at_ms(2)), StampSource::Node { above });
    }

    #[test]
    fn contention_and_missing_support_are_remembered_briefly() {
        let mut stamper = prepared_stamper();
        stamper.on_superseded(KEYSPACE, b"k", at_ms(0));
        stamper.on_success(KEYSPACE, b"k", fetched_stamp(NODE_MS, 1), at_ms(5));
        assert_eq!(stamper.choose(KEYSPACE, b"k", at_ms(5)), StampSource::Node { above: 0 });
        let stamp = own_stamp(&mut stamper, b"k", CONTENTION_PERIOD);
        stamper.on_success(KEYSPACE, b"k", stamp, CONTENTION_PERIOD);
        assert!(stamper.keyspaces[KEYSPACE].keys.is_empty());
        stamper.on_prepared("siblings", None, at_ms(0));
        assert_eq!(stamper.choose("siblings", b"k", at_ms(5)), StampSource::Unavailable);
        let retried = stamper.choose("siblings", b"k", UNSTAMPED_PERIOD);
        assert_eq!(retried, StampSource::Node { above: stamp.timestamp });
    }
}
