//! Detects peers that are connected but have stopped responding.
//!
//! A hung process or a broken link closes no connection, and the transport needs seconds to notice
//! either. A node therefore pings a peer while one of its requests to that peer is slow. The peer
//! becomes *silent* if neither a ping nor any other call gets a reply in time, and stays silent
//! until the next reply. Only replies count, because they show that both directions work.
//!
//! Silence affects only the routing of requests. It closes no connection and starts no election, so
//! a false alarm is cheap, and the timeout can be short.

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

/// The pings that were sent to a peer since its last reply.
#[derive(Clone, Copy)]
struct UnansweredPings {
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
    /// One permit for each peer. Only its holder runs a timer, however many requests are slow.
    monitors: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl SilenceDetector {
    pub(super) fn new(env: Arc<dyn Env>, transport: Arc<dyn Transport>) -> SilenceDetector {
        SilenceDetector {
            env,
            transport,
            unanswered: RwLock::default(),
            monitors: Mutex::default(),
        }
    }

    /// Returns whether `peer` is silent.
    pub(crate) fn is_silent(&self, peer: NodeId) -> bool {
        self.silent_since(peer).is_some()
    }

    /// Pings `peer` until it has been silent for `duration`. A ping times out after `timeout`.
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
            let first = UnansweredPings { silent_at: now + timeout, next_ping_at: now };
            self.unanswered.write().entry(peer).or_insert(first);
            if let Some(since) = self.silent_since(peer) {
                return since;
            }
            self.env.sleep_until(now + PING_INTERVAL).await;
        }
    }

    /// Returns the time at which `peer` became silent, if it is.
    ///
    /// Also sends the next ping if one is due. Requests avoid a silent peer, so it would otherwise
    /// stay silent after the loss of its last ping.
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

    /// Schedules the next ping. Returns `false` if another thread has just sent the current one.
    fn claim_ping(&self, peer: NodeId, now: Moment) -> bool {
        let mut unanswered = self.unanswered.write();
        let due = unanswered.get_mut(&peer).filter(|pings| now >= pings.next_ping_at);
        let Some(pings) = due else { return false };
        pings.next_ping_at = now + PING_INTERVAL;
        true
    }

    /// Records that `peer` has replied to a ping or to any other call.
    pub(super) fn on_reply(&self, peer: NodeId) {
        let has_unanswered_pings = self.unanswered.read().contains_key(&peer);
        if has_unanswered_pings {
            self.unanswered.write().remove(&peer);
        }
    }

    /// Forgets `peer`, so that its next connection does not start out as silent.
    pub(super) fn on_disconnected(&self, peer: NodeId) {
        self.unanswered.write().remove(&peer);
        self.monitors.lock().remove(&peer);
    }
}
