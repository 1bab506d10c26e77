//! Detects peers that are connected but have stopped responding.
//!
//! A hung process or a broken link does not close the connection, and the transport needs seconds
//! to detect either failure. A node therefore pings a peer while a request to it is slow, and when
//! the messages from a busy leader stop. An idle cluster sends no pings, and a busy one sends few.
//!
//! If a ping times out, the peer is *silent* until its next reply, and requests are routed around
//! it. Only a reply shows that the link works in both directions. If nothing else has arrived from
//! the peer within the same timeout, it is also *suspected* to have failed, and the followers of its
//! Raft groups start a pre-vote.
//!
//! The timeout grows with the distance, with the delay of the peer's recent replies, and with the
//! delay of this node's own timers. Time in which this node did not run is not counted.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::load::distance::Distances;
use crate::load::recent_delay::RecentDelay;
use crate::plant;
use crate::types::{Moment, NodeId};

/// A busy leader is pinged once no message has arrived from it for this long. This is also the
/// shortest time from a reply to the next ping.
const MAX_MESSAGE_GAP: Duration = Duration::from_millis(25);

/// The interval between pings while a ping is unanswered or a request is slow.
const PING_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout of a ping on machines without load, in addition to the network delay.
const MIN_TIMEOUT: Duration = Duration::from_millis(150);

/// The timeout is this many times the longest recent delay, up to [`MAX_LOAD_TIMEOUT`].
const LOAD_FACTOR: u32 = 6;

/// The longest timeout that load causes, and the timeout for a peer at an unknown distance. It
/// equals Raft's election timeout.
const MAX_LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The work that results from [`PeerSilence::tick`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SilenceEffects {
    /// The peers to ping.
    pub pings: Vec<NodeId>,
    /// The peers that have just become silent.
    pub silent: Vec<NodeId>,
    /// The peers that have just become suspected.
    pub suspected: Vec<NodeId>,
}

/// Decides when to ping each peer, and which peers are silent or suspected.
#[derive(Debug, Default)]
pub struct PeerSilence {
    peers: BTreeMap<NodeId, Peer>,
    /// How late [`PeerSilence::tick`] has recently been called.
    own_delay: RecentDelay,
    deadline: Option<Moment>,
}

#[derive(Debug, Default)]
struct Peer {
    /// When the last message or reply arrived.
    received_at: Moment,
    /// The last value passed to [`PeerSilence::on_progress`].
    progress: u64,
    next_ping_at: Option<Moment>,
    /// The earliest time for a ping that a slow request or a pre-vote causes.
    min_ping_at: Moment,
    /// When the first ping since the last reply was sent.
    unanswered_since: Option<Moment>,
    reply_delay: RecentDelay,
    slow_requests: usize,
    silent_since: Option<Moment>,
    is_suspected: bool,
}

impl PeerSilence {
    /// Returns when [`PeerSilence::tick`] must be called. Other methods may make it earlier.
    pub fn deadline(&self) -> Option<Moment> {
        self.deadline
    }

    /// Returns when `node` became silent, or `None` if it is not silent.
    pub fn silent_since(&self, node: NodeId) -> Option<Moment> {
        self.peers.get(&node)?.silent_since
    }

    /// Returns whether `node` is suspected to have failed.
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_suspected)
    }

    /// Returns whether any ping is unanswered. Otherwise no peer is silent, and replies need not be
    /// reported.
    pub fn has_unanswered_pings(&self) -> bool {
        self.peers.values().any(|peer| peer.unanswered_since.is_some())
    }

    /// Records a message from `node` that is not a reply. `is_busy_leader` is set if further
    /// messages are likely to follow it.
    pub fn on_message(&mut self, node: NodeId, is_busy_leader: bool, now: Moment) {
        let peer = self.peers.entry(node).or_default();
        peer.received_at = now;
        peer.is_suspected = false;
        if is_busy_leader && peer.unanswered_since.is_none() && peer.slow_requests == 0 {
            peer.next_ping_at = Some(now + MAX_MESSAGE_GAP);
            self.deadline = earliest(self.deadline, peer.next_ping_at);
        }
    }

    /// Returns the peers that have not answered a ping.
    pub fn unanswered_peers(&self) -> Vec<NodeId> {
        let unanswered = self.peers.iter().filter(|(_, peer)| peer.unanswered_since.is_some());
        unanswered.map(|(node, _)| *node).collect()
    }

    /// Records the transport's progress counter for `node`. A change counts as a received message.
    pub fn on_progress(&mut self, node: NodeId, progress: u64, now: Moment) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if std::mem::replace(&mut peer.progress, progress) != progress {
            self.on_message(node, false, now);
        }
    }

    /// Records a reply from `node` to a ping or to any other request.
    pub fn on_reply(&mut self, node: NodeId, now: Moment) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(sent_at) = peer.unanswered_since.take() else { return };
        peer.reply_delay.record(now.since(sent_at), now);
        peer.received_at = now;
        peer.min_ping_at = now + MAX_MESSAGE_GAP;
        peer.next_ping_at = peer.next_ping_at.filter(|_| peer.slow_requests > 0);
        peer.silent_since = None;
        peer.is_suspected = false;
    }

    /// Schedules one ping to `node`, unless a ping is unanswered already.
    pub fn probe(&mut self, node: NodeId, now: Moment) {
        let peer = self.peers.entry(node).or_default();
        if peer.unanswered_since.is_none() {
            peer.next_ping_at = earliest(peer.next_ping_at, Some(now.max(peer.min_ping_at)));
            self.deadline = earliest(self.deadline, peer.next_ping_at);
        }
    }

    /// Pings `node` until the matching call to [`PeerSilence::on_slow_request_ended`].
    pub fn on_slow_request(&mut self, node: NodeId, now: Moment) {
        self.peers.entry(node).or_default().slow_requests += 1;
        self.probe(node, now);
    }

    /// Records that a slow request no longer waits for `node`.
    pub fn on_slow_request_ended(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.slow_requests = peer.slow_requests.saturating_sub(1);
        }
    }

    /// Forgets the pings to `node`, so that it is not silent when it reconnects.
    pub fn on_disconnected(&mut self, node: NodeId) {
        if let Some(Peer { slow_requests: slow_requests @ 1.., .. }) = self.peers.remove(&node) {
            self.peers.insert(node, Peer { slow_requests, ..Peer::default() });
        }
    }

    /// Times out pings, and returns the pings that are due.
    pub fn tick(&mut self, now: Moment, distances: &Distances) -> SilenceEffects {
        let lateness = self.deadline.take().map_or(Duration::ZERO, |due| now.since(due));
        self.own_delay.record(lateness, now);
        let own_delay = self.own_delay.longest(now);
        let mut effects = SilenceEffects::default();
        for (&node, peer) in &mut self.peers {
            // After a pause of this node, the reply may be waiting in a socket buffer.
            peer.unanswered_since = peer.unanswered_since.map(|since| now.min(since + lateness));
            if peer.next_ping_at.is_some_and(|due| due <= now) {
                peer.next_ping_at = Some(now + PING_INTERVAL);
                peer.unanswered_since.get_or_insert(now);
                effects.pings.push(node);
            }
            self.deadline = earliest(self.deadline, peer.next_ping_at);
            let Some(since) = peer.unanswered_since else { continue };
            let round_trip = distances.to(node).round_trip;
            let timeout = ping_timeout(round_trip, peer.reply_delay.longest(now), own_delay);
            let silent_at = since + timeout;
            let suspected_at = since.max(peer.received_at) + timeout;
            if now >= silent_at && peer.silent_since.is_none() {
                peer.silent_since = Some(now);
                effects.silent.push(node);
            }
            if now >= suspected_at && !std::mem::replace(&mut peer.is_suspected, true) {
                effects.suspected.push(node);
            }
            let next = [silent_at, suspected_at].into_iter().find(|due| *due > now);
            self.deadline = earliest(self.deadline, next);
        }
        effects
    }
}

fn earliest(a: Option<Moment>, b: Option<Moment>) -> Option<Moment> {
    a.into_iter().chain(b).min()
}

/// Returns the timeout of a ping, given the longest recent delays of replies and of local timers.
fn ping_timeout(
    round_trip: Option<Duration>,
    reply_delay: Duration,
    own_delay: Duration,
) -> Duration {
    plant!(SilenceTimeoutIgnoresLoad, return MIN_TIMEOUT + 2 * round_trip.unwrap_or_default());
    let timeout = round_trip.map_or(MAX_LOAD_TIMEOUT, |round_trip| {
        let load_delay = reply_delay.saturating_sub(round_trip).max(own_delay);
        2 * round_trip + (LOAD_FACTOR * load_delay).clamp(MIN_TIMEOUT, MAX_LOAD_TIMEOUT)
    });
    // On a slow link, a ping waits behind large messages. With a limited timeout, every attempt of
    // a large request would make its own target silent, and would be abandoned.
    timeout.max(2 * reply_delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(1);

    fn at_ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    fn distances() -> Distances {
        Distances::for_test(&[("eu", "a", Some(0))])
    }

    /// Ticks at every deadline up to `until_ms`, and returns the number of pings.
    fn run_until(silence: &mut PeerSilence, until_ms: u64) -> usize {
        let mut pings = 0;
        while let Some(due) = silence.deadline().filter(|due| *due <= at_ms(until_ms)) {
            pings += silence.tick(due, &distances()).pings.len();
        }
        pings
    }

    #[test]
    fn busy_leader_is_pinged_once_after_its_last_message() {
        let mut silence = PeerSilence::default();
        for ms in (0..1000).step_by(10) {
            assert_eq!(run_until(&mut silence, ms), 0);
            silence.on_message(PEER, true, at_ms(ms));
        }
        assert_eq!(run_until(&mut silence, 1020), 1);
        silence.on_reply(PEER, at_ms(1020));
        assert_eq!(run_until(&mut silence, 60_000), 0);
        assert_eq!(silence.deadline(), None);
    }

    #[test]
    fn peer_that_sends_messages_but_no_reply_is_silent_and_not_suspected() {
        let mut silence = PeerSilence::default();
        silence.on_slow_request(PEER, at_ms(0));
        run_until(&mut silence, 100);
        silence.on_message(PEER, true, at_ms(100));
        run_until(&mut silence, 249);
        assert_eq!(silence.silent_since(PEER), Some(at_ms(150)));
        assert!(!silence.is_suspected(PEER));
        run_until(&mut silence, 250);
        assert!(silence.is_suspected(PEER));
        silence.on_reply(PEER, at_ms(260));
        assert!(silence.silent_since(PEER).is_none() && !silence.is_suspected(PEER));
    }

    #[test]
    fn peer_is_suspected_only_once_its_large_message_stops_arriving() {
        let mut silence = PeerSilence::default();
        silence.probe(PEER, at_ms(0));
        for ms in (0..=600).step_by(100) {
            run_until(&mut silence, ms);
            assert!(!silence.is_suspected(PEER), "{ms} ms");
            silence.on_progress(PEER, ms.min(500), at_ms(ms));
        }
        run_until(&mut silence, 650);
        assert!(silence.is_suspected(PEER));
    }

    #[test]
    fn own_pause_does_not_count_toward_the_timeout() {
        let mut silence = PeerSilence::default();
        silence.probe(PEER, at_ms(0));
        run_until(&mut silence, 0);
        silence.tick(at_ms(5000), &distances());
        run_until(&mut silence, 5800);
        assert_eq!(silence.silent_since(PEER), None);
        run_until(&mut silence, 6000);
        assert!(silence.is_suspected(PEER));
    }

    #[test]
    fn timeout_grows_with_distance_and_load() {
        let ms = Duration::from_millis;
        for (round_trip, reply_delay, own_delay, expected) in [
            (Some(0), 5, 2, 150),
            (Some(40), 45, 2, 230),
            (Some(0), 60, 2, 360),
            (Some(0), 5, 60, 360),
            (Some(0), 400, 9000, 1000),
            (Some(0), 900, 2, 1800),
            (None, 0, 0, 1000),
        ] {
            let timeout = ping_timeout(round_trip.map(ms), ms(reply_delay), ms(own_delay));
            assert_eq!(timeout, ms(expected), "{round_trip:?}, {reply_delay}, {own_delay}");
        }
    }
}
