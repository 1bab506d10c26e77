//! Detects peers that are connected but have stopped responding.
//!
//! A hung process or a broken link does not close the connection, and the transport needs seconds
//! to detect either failure. A node therefore pings a peer while a request to that peer is slow.
//! The peer becomes *silent* if it replies to neither a ping nor any other call in time, and stays
//! silent until its next reply. Other incoming messages are ignored, because only a reply shows
//! that the link works in both directions.
//!
//! Silence affects only request routing. It does not close connections or start elections, so a
//! false positive is cheap and the timeout can be short.
//!
//! On a slow link, a ping waits behind large messages. With a fixed timeout, every attempt of a large
//! request would make its own target silent, and would be abandoned. The timeout is therefore at
//! least twice the delay of the peer's recent replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::{Moment, NodeId};
use coterie_net::transport::Transport;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use crate::context::env::Env;
use crate::peers::pending::RequestKind;

/// The minimum interval between two pings to the same peer.
pub(crate) const PING_INTERVAL: Duration = Duration::from_millis(100);

/// How long a slow reply extends the timeout of later pings to the same peer.
const SLOW_REPLY_TTL: Duration = Duration::from_secs(10);

/// The slowest recent reply from a peer that was being pinged.
#[derive(Clone, Copy)]
struct SlowReply {
    /// The time from the first unanswered ping to the reply.
    delay: Duration,
    expires_at: Moment,
}

/// The pings that were sent to a peer since its last reply.
#[derive(Clone, Copy)]
struct UnansweredPings {
    /// When the first ping was sent.
    sent_at: Moment,
    /// When the first ping times out.
    silent_at: Moment,
    /// The earliest time for another ping.
    next_ping_at: Moment,
}

/// Tracks which peers are silent.
pub(crate) struct SilenceDetector {
    env: Arc<dyn Env>,
    transport: Arc<dyn Transport>,
    unanswered: RwLock<BTreeMap<NodeId, UnansweredPings>>,
    slow_replies: Mutex<BTreeMap<NodeId, SlowReply>>,
    /// A single-permit semaphore for each peer. Only the permit holder runs a timer, so there is
    /// one timer per peer regardless of the number of slow requests.
    monitors: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl SilenceDetector {
    pub(super) fn new(env: Arc<dyn Env>, transport: Arc<dyn Transport>) -> SilenceDetector {
        SilenceDetector {
            env,
            transport,
            unanswered: RwLock::default(),
            slow_replies: Mutex::default(),
            monitors: Mutex::default(),
        }
    }

    /// Returns whether `peer` is silent.
    pub(crate) fn is_silent(&self, peer: NodeId) -> bool {
        self.silent_since(peer).is_some()
    }

    /// Pings `peer` until it has been silent for `duration`.
    ///
    /// A ping times out after `timeout`, or later if the peer has recently been slow to reply.
    pub(crate) async fn wait_for_silence(
        &self,
        peer: NodeId,
        timeout: Duration,
        duration: Duration,
    ) {
        loop {
            let until = self.ping_until_silent(peer, timeout).await + duration;
            if self.env.now() >= until {
                return;
            }
            self.env.sleep_until(until).await;
        }
    }

    /// Pings `peer` until it is silent, and returns the time at which it became silent.
    async fn ping_until_silent(&self, peer: NodeId, timeout: Duration) -> Moment {
        let new_monitor = || Arc::new(Semaphore::new(1));
        let monitor = Arc::clone(self.monitors.lock().entry(peer).or_insert_with(new_monitor));
        let _permit = monitor.acquire().await;
        loop {
            let now = self.env.now();
            let silent_at = now + timeout.max(2 * self.recent_delay(peer, now));
            let first = UnansweredPings { sent_at: now, silent_at, next_ping_at: now };
            self.unanswered.write().entry(peer).or_insert(first);
            if let Some(since) = self.silent_since(peer) {
                return since;
            }
            self.env.sleep_until(now + PING_INTERVAL).await;
        }
    }

    /// Returns the time at which `peer` became silent, or `None` if it is not silent.
    ///
    /// Also sends the next ping if one is due. Requests avoid a silent peer, so without further
    /// pings the peer would stay silent forever if the last ping was lost.
    fn silent_since(&self, peer: NodeId) -> Option<Moment> {
        let pings = self.unanswered.read().get(&peer).copied()?;
        let now = self.env.now();
        if now >= pings.next_ping_at && self.claim_ping(peer, now) {
            // The reply only has to reach `on_reply`, so no call is registered for it.
            let ping = Message::Ping(RequestKind::Call.request_id(0));
            let _lost = self.transport.send(peer, TrafficClass::Client, ping);
        }
        Some(pings.silent_at).filter(|silent_at| *silent_at <= now)
    }

    /// Claims the ping that is due, and schedules the next one. Returns `false` if no ping is due
    /// anymore, for example because another thread has claimed it.
    fn claim_ping(&self, peer: NodeId, now: Moment) -> bool {
        let mut unanswered = self.unanswered.write();
        let due = unanswered.get_mut(&peer).filter(|pings| now >= pings.next_ping_at);
        let Some(pings) = due else { return false };
        pings.next_ping_at = now + PING_INTERVAL;
        true
    }

    /// Returns the delay of the slowest recent reply from `peer`, or zero if there is none.
    fn recent_delay(&self, peer: NodeId, now: Moment) -> Duration {
        let reply = self.slow_replies.lock().get(&peer).copied();
        reply.filter(|reply| now < reply.expires_at).map_or(Duration::ZERO, |reply| reply.delay)
    }

    /// Records that `peer` has replied to a ping or to any other call.
    pub(super) fn on_reply(&self, peer: NodeId) {
        let has_unanswered_pings = self.unanswered.read().contains_key(&peer);
        if !has_unanswered_pings {
            return;
        }
        let Some(pings) = self.unanswered.write().remove(&peer) else { return };
        let now = self.env.now();
        let delay = now.since(pings.sent_at);
        // A fast reply between two large messages must not shorten the timeout. A reply with a
        // similar delay renews it, so that it does not expire while the link stays slow.
        let recent = self.recent_delay(peer, now);
        if 2 * delay >= recent {
            let reply = SlowReply { delay: delay.max(recent), expires_at: now + SLOW_REPLY_TTL };
            self.slow_replies.lock().insert(peer, reply);
        }
    }

    /// Clears the state for `peer`, so that it is not considered silent when it reconnects.
    pub(super) fn on_disconnected(&self, peer: NodeId) {
        self.unanswered.write().remove(&peer);
        self.slow_replies.lock().remove(&peer);
        self.monitors.lock().remove(&peer);
    }
}
