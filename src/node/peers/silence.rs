//! Drives [`PeerSilence`]: sends its pings, and reports peers that have stopped responding.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::load::distance::Distances;
use coterie_core::load::silence::PeerSilence;
use coterie_core::message::Message;
use coterie_core::types::NodeId;
use coterie_net::transport::Transport;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::env::Env;
use crate::context::progress::idle;
use crate::peers::pending::RequestKind;

/// Tracks which peers are silent or suspected.
pub(crate) struct SilenceDetector {
    env: Arc<dyn Env>,
    transport: Arc<dyn Transport>,
    state: Mutex<PeerSilence>,
    /// A copy of [`PeerSilence::has_unanswered_pings`], so that most requests need no lock.
    has_unanswered_pings: AtomicBool,
    /// Notified when the deadline of `state` moves forward.
    rescheduled: Notify,
    became_silent: Notify,
}

/// Keeps a peer pinged until it is dropped.
struct SlowRequest<'a> {
    detector: &'a SilenceDetector,
    peer: NodeId,
}

impl Drop for SlowRequest<'_> {
    fn drop(&mut self) {
        self.detector.state.lock().on_slow_request_ended(self.peer);
    }
}

impl SilenceDetector {
    pub(super) fn new(env: Arc<dyn Env>, transport: Arc<dyn Transport>) -> SilenceDetector {
        SilenceDetector {
            env,
            transport,
            state: Mutex::default(),
            has_unanswered_pings: AtomicBool::new(false),
            rescheduled: Notify::new(),
            became_silent: Notify::new(),
        }
    }

    /// Sends the pings and times them out. Calls `on_suspected` when a peer becomes suspected.
    pub(crate) async fn run(
        &self,
        distances: impl Fn() -> Arc<Distances>,
        on_suspected: impl Fn(NodeId),
    ) {
        loop {
            let deadline = self.state.lock().deadline();
            let Some(deadline) = deadline else {
                idle(self.rescheduled.notified()).await;
                continue;
            };
            tokio::select! { biased;
                () = self.env.sleep_until(deadline) => {}
                () = self.rescheduled.notified() => continue,
            }
            let distances = distances();
            let unanswered = self.state.lock().unanswered_peers();
            self.record_progress(&unanswered);
            let effects = self.update(|state| state.tick(self.env.now(), &distances));
            // Progress from before a first ping must not count at the next tick.
            self.record_progress(&effects.pings);
            effects.pings.into_iter().for_each(|peer| self.ping(peer));
            if !effects.silent.is_empty() {
                self.became_silent.notify_waiters();
            }
            effects.suspected.into_iter().for_each(&on_suspected);
        }
    }

    fn record_progress(&self, peers: &[NodeId]) {
        for &peer in peers {
            let progress = self.transport.read_progress(peer);
            self.state.lock().on_progress(peer, progress, self.env.now());
        }
    }

    fn ping(&self, peer: NodeId) {
        // The reply only has to reach `on_reply`, so no call is registered for it.
        let ping = Message::Ping(RequestKind::Call.request_id(0));
        let is_sent = self.transport.send(peer, TrafficClass::Client, ping).is_ok();
        if !is_sent && !self.transport.is_connected(peer) {
            self.on_disconnected(peer);
        }
    }

    /// Returns whether requests should be routed around `peer`.
    pub(crate) fn is_silent(&self, peer: NodeId) -> bool {
        self.has_unanswered_pings.load(Ordering::Relaxed)
            && self.state.lock().silent_since(peer).is_some()
    }

    /// Returns whether `peer` has probably failed.
    pub(crate) fn is_suspected(&self, peer: NodeId) -> bool {
        self.state.lock().is_suspected(peer)
    }

    /// Pings `peer` until it has been silent for `duration`.
    pub(crate) async fn wait_for_silence(&self, peer: NodeId, duration: Duration) {
        self.update(|state| state.on_slow_request(peer, self.env.now()));
        let _request = SlowRequest { detector: self, peer };
        loop {
            // Register before checking, so that no notification is missed.
            let became_silent = self.became_silent.notified();
            let since = self.state.lock().silent_since(peer);
            match since.map(|since| since + duration) {
                Some(until) if self.env.now() >= until => return,
                Some(until) => self.env.sleep_until(until).await,
                None => became_silent.await,
            }
        }
    }

    /// Checks once whether `peer` responds.
    pub(crate) fn probe(&self, peer: NodeId) {
        self.update(|state| state.probe(peer, self.env.now()));
    }

    /// See [`PeerSilence::on_message`].
    pub(crate) fn on_message(&self, peer: NodeId, is_busy_leader: bool) {
        self.update(|state| state.on_message(peer, is_busy_leader, self.env.now()));
    }

    /// Records that `peer` has replied to a ping or to any other call.
    pub(super) fn on_reply(&self, peer: NodeId) {
        if self.has_unanswered_pings.load(Ordering::Relaxed) {
            self.update(|state| state.on_reply(peer, self.env.now()));
        }
    }

    pub(super) fn on_disconnected(&self, peer: NodeId) {
        self.update(|state| state.on_disconnected(peer));
    }

    fn update<T>(&self, change: impl FnOnce(&mut PeerSilence) -> T) -> T {
        let mut state = self.state.lock();
        let deadline = state.deadline();
        let result = change(&mut state);
        self.has_unanswered_pings.store(state.has_unanswered_pings(), Ordering::Relaxed);
        if state.deadline() != deadline {
            self.rescheduled.notify_one();
        }
        result
    }
}
