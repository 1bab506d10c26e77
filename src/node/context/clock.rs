//! The node's clocks: the time that it goes by, and the hybrid logical clock of its stamps.
//!
//! Each second the node tells its peers what its wall clock shows. Where it is the only one of
//! three or more to see it so, it goes by their time and says so.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use crate::net::transport::Transport;
use crate::node::context::env::Env;
use crate::protocol::clocks::{ClockReading, Hlc, PeerClocks};
use crate::protocol::message::{Class, Message};
use crate::types::{NodeId, Timestamp};

/// How often the node tells its peers what its wall clock shows.
const TELL_INTERVAL: Duration = Duration::from_secs(1);

/// A wall clock that is off is a fault once it was off at so many looks in a row: what a message
/// that was long on its way says is put right by the next ones.
const LOOKS_UNTIL_FAULT: u32 = 3;

/// Tells the time, stamps writes, and learns from the clocks and stamps of others.
pub(crate) struct Clock {
    env: Arc<dyn Env>,
    hlc: Mutex<Hlc>,
    peers: RwLock<PeerClocks>,
    fault: Mutex<Fault>,
}

/// A wall clock that is off, or may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Fault {
    /// By how much it is ahead, in milliseconds; 0 as long as there is no fault.
    ahead_ms: i64,
    /// Whether the only peer's clock may be the wrong one as well.
    is_disputed: bool,
}

impl Clock {
    /// A clock that never stamps at or below `floor`.
    pub(crate) fn new(env: Arc<dyn Env>, floor: Timestamp, max_offset: Duration) -> Self {
        let hlc = Mutex::new(Hlc::new(floor, max_offset));
        let peers = RwLock::new(PeerClocks::new(max_offset));
        Clock { env, hlc, peers, fault: Mutex::default() }
    }

    /// A stamp above everything seen and above `above`, a version that is to be replaced.
    pub(crate) fn stamp(&self, above: Option<Timestamp>) -> Timestamp {
        self.hlc.lock().stamp(self.time_ms(), above)
    }

    /// A stamp for a client's write of a key of which the newest version stands: above `above`.
    pub(crate) fn stamp_write(&self, above: Option<Timestamp>) -> Timestamp {
        self.hlc.lock().stamp_write(self.time_ms(), above)
    }

    /// Takes notice of a remote stamp, unless it lies too far ahead.
    pub(crate) fn observe(&self, remote: Timestamp) {
        self.hlc.lock().observe(self.time_ms(), remote);
    }

    /// Whether a stamp lies so far ahead that no node with a right clock has given it.
    pub(crate) fn is_beyond(&self, stamp: Timestamp) -> bool {
        self.hlc.lock().is_beyond(self.time_ms(), stamp)
    }

    /// The highest stamp given or seen.
    pub(crate) fn last(&self) -> Timestamp {
        self.hlc.lock().last()
    }

    /// Milliseconds since 1970: by this machine's wall clock, or by those of the peers where they
    /// agree that it is wrong.
    pub(crate) fn time_ms(&self) -> u64 {
        let wall_ms = self.env.wall_ms();
        let now = self.env.now();
        self.peers.read().time_ms(wall_ms, now)
    }

    /// Takes notice of what a peer's clocks show. One that has heard nothing yet is told at once.
    pub(crate) fn on_told(&self, transport: &dyn Transport, peer: NodeId, told: ClockReading) {
        self.peers.write().note(peer, told, self.env.now());
        if told.returned.is_none() {
            self.tell(transport, peer);
        }
    }

    pub(crate) fn on_connected(&self, transport: &dyn Transport, peer: NodeId) {
        self.peers.write().on_connected(peer);
        self.tell(transport, peer);
    }

    /// Tells a peer what this node's clocks show.
    fn tell(&self, transport: &dyn Transport, peer: NodeId) {
        let told = self.peers.read().tell(peer, self.env.wall_ms(), self.env.now());
        // A peer that cannot be reached is told when it can.
        let _unreachable = transport.send(peer, Class::Client, Message::Time(told));
    }

    /// By how much the wall clock is off, in milliseconds, where that has been so for a while;
    /// negative when it is behind.
    pub(crate) fn fault_ms(&self) -> i64 {
        self.fault.lock().ahead_ms
    }

    /// The fault of the wall clock in words, if it is off.
    pub(crate) fn fault(&self) -> Option<String> {
        Some(*self.fault.lock()).filter(|fault| fault.ahead_ms != 0).map(fault_text)
    }

    /// Tells all peers the time, and looks whether this node's clock is off, again and again.
    pub(crate) async fn run(
        self: Arc<Self>,
        transport: Arc<dyn Transport>,
        up: impl Fn() -> Vec<NodeId>,
    ) {
        let mut looks = 0;
        loop {
            for peer in up() {
                self.tell(&*transport, peer);
            }
            let fault = self.look();
            looks = if fault.ahead_ms == 0 { 0 } else { looks + 1 };
            self.note_fault(if looks < LOOKS_UNTIL_FAULT { Fault::default() } else { fault });
            self.env.sleep_until(self.env.now() + TELL_INTERVAL).await;
        }
    }

    fn look(&self) -> Fault {
        let wall_ms = self.env.wall_ms();
        let now = self.env.now();
        let peers = self.peers.read();
        match (peers.error_ms(wall_ms, now), peers.dispute_ms(wall_ms, now)) {
            (0, ahead_ms) => Fault { ahead_ms, is_disputed: true },
            (ahead_ms, _) => Fault { ahead_ms, is_disputed: false },
        }
    }

    fn note_fault(&self, fault: Fault) {
        let before = std::mem::replace(&mut *self.fault.lock(), fault);
        match (before.ahead_ms, fault.ahead_ms) {
            (0, 0) => {}
            (0, _) => tracing::warn!("{}", fault_text(fault)),
            (_, 0) => tracing::info!("this node's wall clock agrees with its peers' again"),
            _ => {}
        }
    }
}

fn fault_text(fault: Fault) -> String {
    let seconds = fault.ahead_ms.unsigned_abs() as f64 / 1000.0;
    let side = if fault.ahead_ms < 0 { "behind" } else { "ahead of" };
    match fault.is_disputed {
        true => format!(
            "this node's wall clock is {seconds:.1} s {side} that of its only peer, and neither \
             can tell which is wrong: set it right"
        ),
        false => format!(
            "this node's wall clock is {seconds:.1} s {side} those of its peers: it goes by their \
             time until its own is set right"
        ),
    }
}
