//! The node's skew-corrected wall clock and its hybrid logical clock (HLC).
//!
//! Every second the node sends its wall clock reading to up to 16 peers, in rotation. If there are
//! at least three nodes and only this node's clock disagrees with the others, the node uses the
//! peers' time instead and logs a warning.
//!
//! Code that persists a time, or makes another decision that cannot be undone, uses the confirmed
//! time instead (see [`ConfirmedTime`]).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::membership::rotation::members_in_round;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::time::clock_skew::{ClockReading, ConfirmedTime, PeerClocks};
use coterie_core::time::hlc::Hlc;
use coterie_core::types::{NodeId, Timestamp};
use coterie_net::transport::Transport;
use parking_lot::{Mutex, RwLock};

use crate::context::env::Env;

/// How often the node sends its clock reading to its peers.
const BROADCAST_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive checks that must detect skew before it is reported. This filters out
/// readings distorted by a delayed message.
const SKEW_CHECK_THRESHOLD: u32 = 3;

/// Provides the current time and write timestamps, and tracks the clocks of peers.
pub struct Clock {
    env: Arc<dyn Env>,
    hlc: Mutex<Hlc>,
    peers: RwLock<PeerClocks>,
    /// The members whose clocks confirm the time, or `None` until the node knows its cluster's
    /// members. An empty set means that this node's clock alone is trusted.
    other_members: RwLock<Option<BTreeSet<NodeId>>>,
    skew: Mutex<ClockSkew>,
}

/// The skew of the local wall clock relative to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClockSkew {
    /// How far the local clock is ahead, in milliseconds. 0 if there is no skew.
    ahead_ms: i64,
    /// Whether it is unknown which clock is wrong. This happens when the node has only one peer to
    /// compare with.
    is_disputed: bool,
}

impl Clock {
    /// Creates a clock whose timestamps are all greater than `floor`.
    pub(crate) fn new(env: Arc<dyn Env>, floor: Timestamp, max_offset: Duration) -> Self {
        let hlc = Mutex::new(Hlc::new(floor, max_offset));
        let peers = RwLock::new(PeerClocks::new(max_offset));
        Clock { env, hlc, peers, other_members: RwLock::default(), skew: Mutex::default() }
    }

    /// Returns a new timestamp that is greater than every timestamp observed so far. It is also
    /// greater than `above`, the timestamp of the version that is being replaced.
    pub(crate) fn next_timestamp(&self, above: Option<Timestamp>) -> Timestamp {
        self.hlc.lock().next_timestamp(self.corrected_wall_ms(), above)
    }

    /// Returns a timestamp for a client write to a last-write-wins key. It is greater than `above`,
    /// the timestamp of the version that is being replaced.
    ///
    /// Unlike [`Clock::next_timestamp`], the result stays near the wall clock even if the HLC has
    /// run far ahead, so it may be lower than earlier timestamps.
    pub(crate) fn timestamp_for_client_write(&self, above: Option<Timestamp>) -> Timestamp {
        self.hlc.lock().next_timestamp_for_client_write(self.corrected_wall_ms(), above)
    }

    /// Advances the HLC to a timestamp received from another node, unless the timestamp is too far
    /// in the future.
    pub(crate) fn observe_remote_timestamp(&self, remote: Timestamp) {
        let mut hlc = self.hlc.lock();
        // Read the wall clock only if the timestamp could advance the HLC.
        if remote > hlc.highest_timestamp() {
            hlc.observe(self.corrected_wall_ms(), remote);
        }
    }

    /// Returns whether `timestamp` is too far in the future to come from a correct clock.
    pub(crate) fn is_too_far_ahead(&self, timestamp: Timestamp) -> bool {
        self.hlc.lock().is_too_far_ahead(self.corrected_wall_ms(), timestamp)
    }

    /// Returns the highest timestamp issued or observed.
    pub(crate) fn highest_timestamp(&self) -> Timestamp {
        self.hlc.lock().highest_timestamp()
    }

    /// Returns the Unix time in milliseconds. Uses the peers' time if they agree that the local
    /// wall clock is wrong.
    pub fn corrected_wall_ms(&self) -> u64 {
        let wall_ms = self.env.wall_ms();
        let now = self.env.now();
        self.peers.read().corrected_time_ms(wall_ms, now)
    }

    /// Returns the time that the members' clocks confirm, or `None` if too few of them are known.
    pub(crate) fn confirmed_time(&self) -> Option<ConfirmedTime> {
        let others = self.other_members.read();
        self.peers.read().confirmed_time(others.as_ref()?, self.env.wall_ms(), self.env.now())
    }

    /// Returns a Unix time in milliseconds that has certainly been reached, or 0 if none is known.
    pub(crate) fn confirmed_reached_ms(&self) -> u64 {
        self.confirmed_time().map_or(0, |time| time.reached_ms)
    }

    /// Returns the Unix time in milliseconds from which a new TTL counts. This is for requests that
    /// must also succeed without a confirmed time, and then uses the corrected wall clock.
    pub(crate) fn ttl_start_ms(&self) -> u64 {
        if let Some(time) = self.confirmed_time() {
            return time.ttl_start_ms;
        }
        // Until the peers have confirmed or contradicted a step, a TTL must not be too short.
        let wall_ms = self.env.wall_ms();
        let has_stepped = self.peers.read().has_just_stepped(wall_ms, self.env.now());
        self.corrected_wall_ms().max(if has_stepped { wall_ms } else { 0 })
    }

    /// Returns the Unix time in milliseconds with which expiry times are compared. Like
    /// `ttl_start_ms`, it falls back to the corrected wall clock.
    pub fn expiry_check_ms(&self) -> u64 {
        self.confirmed_time().map_or_else(|| self.corrected_wall_ms(), |time| time.reached_ms)
    }

    /// Records a wall clock reading received from `peer`. If the message shows that the peer has no
    /// reading from this node yet, immediately sends this node's reading to the peer.
    pub(crate) fn on_peer_clock_reading(
        &self,
        transport: &dyn Transport,
        peer: NodeId,
        reading: ClockReading,
    ) {
        self.peers.write().on_reading(peer, reading, self.env.now());
        if reading.echo.is_none() {
            self.send_clock_reading(transport, peer);
        }
    }

    /// Records that `peer` has connected, and sends it this node's clock reading.
    pub(crate) fn on_connected(&self, transport: &dyn Transport, peer: NodeId) {
        self.peers.write().on_connected(peer);
        self.send_clock_reading(transport, peer);
    }

    /// Sends this node's clock reading to `peer`.
    fn send_clock_reading(&self, transport: &dyn Transport, peer: NodeId) {
        let reading = self.peers.read().reading_for(peer, self.env.wall_ms(), self.env.now());
        // Ignore a send failure: an unreachable peer is sent a new clock reading when it
        // reconnects.
        let _unreachable =
            transport.send(peer, TrafficClass::Client, Message::ClockReading(reading));
    }

    /// Returns how far this node's wall clock is ahead of its peers' clocks, in milliseconds, or a
    /// negative value if it is behind. Returns 0 unless several consecutive checks have detected
    /// skew.
    pub(crate) fn skew_ms(&self) -> i64 {
        self.skew.lock().ahead_ms
    }

    /// Returns the network round-trip time to `peer`, as measured by the exchange of clock readings.
    pub(crate) fn round_trip_to(&self, peer: NodeId) -> Option<Duration> {
        self.peers.read().round_trip(peer)
    }

    /// Returns a warning if the wall clock is skewed.
    pub(crate) fn skew_warning(&self) -> Option<String> {
        Some(*self.skew.lock()).filter(|skew| skew.ahead_ms != 0).map(describe_skew)
    }

    /// Sets the members whose clocks confirm the time, besides this node.
    pub(crate) fn set_other_members(&self, members: BTreeSet<NodeId>) {
        *self.other_members.write() = Some(members);
    }

    /// Periodically sends the clock reading to live peers and checks for skew.
    pub(crate) async fn run(
        self: Arc<Self>,
        transport: Arc<dyn Transport>,
        live_peers: impl Fn() -> Vec<NodeId>,
    ) {
        let mut skewed_checks = 0;
        for round in 0..usize::MAX {
            self.peers.write().sample_local_clock(self.env.wall_ms(), self.env.now());
            for peer in members_in_round(&live_peers(), round) {
                self.send_clock_reading(&*transport, *peer);
            }
            let skew = self.measure_skew();
            skewed_checks = if skew.ahead_ms == 0 { 0 } else { skewed_checks + 1 };
            self.set_skew(if skewed_checks < SKEW_CHECK_THRESHOLD {
                ClockSkew::default()
            } else {
                skew
            });
            self.env.sleep_until(self.env.now() + BROADCAST_INTERVAL).await;
        }
    }

    /// Measures the current skew against the peers' clocks.
    fn measure_skew(&self) -> ClockSkew {
        let wall_ms = self.env.wall_ms();
        let now = self.env.now();
        let peers = self.peers.read();
        match (peers.local_skew_ms(wall_ms, now), peers.skew_from_only_peer_ms(wall_ms, now)) {
            (0, ahead_ms) => ClockSkew { ahead_ms, is_disputed: true },
            (ahead_ms, _) => ClockSkew { ahead_ms, is_disputed: false },
        }
    }

    /// Stores the measured clock skew. Logs a message when the clock becomes skewed and when it is
    /// back in sync.
    fn set_skew(&self, skew: ClockSkew) {
        let before = std::mem::replace(&mut *self.skew.lock(), skew);
        match (before.ahead_ms, skew.ahead_ms) {
            (0, 0) => {}
            (0, _) => tracing::warn!("{}", describe_skew(skew)),
            (_, 0) => tracing::info!("wall clock is back in sync with peers"),
            _ => {}
        }
    }
}

fn describe_skew(skew: ClockSkew) -> String {
    let seconds = skew.ahead_ms.unsigned_abs() as f64 / 1000.0;
    let direction = if skew.ahead_ms < 0 { "behind" } else { "ahead of" };
    match skew.is_disputed {
        true => format!(
            "wall clock is {seconds:.1} s {direction} this node's only peer; either clock may be \
             wrong, check time synchronization on both nodes"
        ),
        false => format!(
            "wall clock is {seconds:.1} s {direction} this node's peers; using their time until the \
             clock is corrected"
        ),
    }
}
