//! The transport between nodes: one gRPC stream per pair of peers, carrying batched frames.
//!
//! * The node with the lower id dials, the other accepts; so a pair never has two streams. A new
//!   stream of a peer replaces the old one: the peer restarted, or its end broke unnoticed.
//! * The first frame each way is a Hello. Nodes of another cluster, of another protocol version,
//!   forgotten and denied ones are refused, in words that both ends log once and keep for status
//!   pages.
//! * Each connection has an outbox of its own. What is queued when it breaks is lost, and the
//!   owner learns through [`Inbox::on_disconnected`]: every message is idempotent and retried by
//!   whoever sent it.
//! * Every task belongs to the transport; [`PeerTransport::stop`] joins them all.
//!
//! Caveat: HTTP/2 pings tell a dead connection within some 4 s; until then messages
//! to a silent peer are queued and count as sent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use self::dialer::Dialer;
use self::switchboard::Switchboard;
use crate::net::peer::link::LocalPeer;
use crate::net::transport::{Inbox, PeerStats, SendError, Tap, Transport};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::message::{Class, Message};
use crate::tls::Tls;
use crate::tls::shown::MemberKeys;
use crate::types::NodeId;

mod connection;
mod dialer;
pub(crate) mod enrolment;
mod handshake;
pub(crate) mod introduce;
pub(crate) mod link;
mod refusals;
pub(crate) mod server;
mod switchboard;
mod tasks;
#[cfg(test)]
mod tests;

/// How long [`PeerTransport::stop`] lets queues drain.
const STOP_GRACE: Duration = Duration::from_millis(500);

/// [`Transport`] over gRPC streams. The accepting half is a `server::PeerServer`.
pub(crate) struct PeerTransport {
    board: Arc<Switchboard>,
    /// The peers last listed; those that this node dials have an address to follow. Dropping the
    /// sender ends the dialer.
    listed: Mutex<BTreeMap<NodeId, Option<watch::Sender<SocketAddr>>>>,
    /// Set where the node traces requests.
    pub(crate) tap: OnceLock<Arc<dyn Tap>>,
}

impl PeerTransport {
    /// A transport without peers. Must be called within a tokio runtime, which then runs its tasks.
    pub(crate) fn new(
        local: LocalPeer,
        tls: &Arc<Tls>,
        inbox: Arc<dyn Inbox>,
    ) -> Arc<PeerTransport> {
        let board = Arc::new(Switchboard::new(local, Arc::clone(tls), inbox));
        Arc::new(PeerTransport { board, listed: Mutex::default(), tap: OnceLock::new() })
    }

    /// Sends what is queued, as far as that goes quickly, closes every connection and joins every
    /// task. No callback comes after it returns.
    pub(crate) async fn stop(&self) {
        let mut tasks = self.board.tasks.begin_stop();
        for connection in self.board.connections() {
            connection.outbox.finish();
        }
        if tokio::time::timeout(STOP_GRACE, tasks::join(&mut tasks)).await.is_err() {
            self.board.connections().iter().for_each(|connection| connection.end());
            tasks::join(&mut tasks).await;
        }
        self.listed.lock().clear();
    }

    /// Has peers known by these keys from now on, and closes connections that show others.
    pub(crate) fn set_members(&self, members: MemberKeys) {
        self.board.tls.set_members(members);
        let members = self.board.tls.members();
        for connection in self.board.live.read().values() {
            if let Err(reason) = members.check(connection.peer, &connection.shown.lock()) {
                self.board.refusals.record(connection.peer, reason);
                connection.end();
            }
        }
    }

    fn follow(&self, peer: NodeId, address: SocketAddr) -> Option<watch::Sender<SocketAddr>> {
        if peer < self.board.local.node_id {
            return None;
        }
        let (sender, receiver) = watch::channel(address);
        let dialer = Dialer::new(Arc::clone(&self.board), peer, receiver);
        self.board.tasks.spawn(dialer.run()).then_some(sender)
    }
}

impl Transport for PeerTransport {
    fn send(&self, to: NodeId, class: Class, message: Message) -> Result<(), SendError> {
        let queue = |message| match self.board.live.read().get(&to) {
            Some(connection) => connection.outbox.push(to, class, message),
            None => Err(SendError::NotConnected { to }),
        };
        match self.tap.get() {
            None => queue(message),
            Some(tap) => tap.send(to, message, &queue),
        }
    }

    fn is_connected(&self, to: NodeId) -> bool {
        self.board.live.read().contains_key(&to)
    }

    fn is_known(&self, node: NodeId) -> bool {
        let live = self.board.live.read();
        let members = self.board.tls.members();
        live.get(&node).is_some_and(|connection| members.know(node, &connection.shown.lock()))
    }

    fn set_peers(&self, peers: &[(NodeId, SocketAddr)]) {
        let mut listed = self.listed.lock();
        let mut before = std::mem::take(&mut *listed);
        for &(peer, address) in peers.iter().filter(|(peer, _)| *peer != self.board.local.node_id) {
            self.board.list_peer(peer);
            let follower = match before.remove(&peer) {
                Some(Some(known)) => {
                    // Wakes a dialer that waits, even if the address is the same: there is news.
                    known.send_replace(address);
                    Some(known)
                }
                _ => self.follow(peer, address),
            };
            listed.insert(peer, follower);
        }
        for gone in before.into_keys() {
            self.board.drop_peer(gone);
        }
    }

    fn set_refused(&self, nodes: &BTreeMap<NodeId, &'static str>) {
        *self.board.refused.write() = nodes.clone();
        let live = self.board.live.read();
        nodes.keys().filter_map(|node| live.get(node)).for_each(|connection| connection.end());
    }

    fn set_active_version(&self, version: ProtocolVersion) {
        *self.board.active_version.lock() = version;
    }

    fn traffic(&self) -> Vec<(NodeId, PeerStats)> {
        let live = self.board.live.read();
        let counters = self.board.counters.lock();
        let stats = counters.iter().map(|(peer, counters)| {
            let connection = live.get(peer);
            let queued = connection.map(|it| it.outbox.depths()).unwrap_or_default();
            (*peer, PeerStats { connected: connection.is_some(), queued, ..*counters.lock() })
        });
        stats.collect()
    }

    fn refusals(&self) -> Vec<(NodeId, String)> {
        self.board.refusals.standing()
    }

    fn unlike(&self) -> Vec<String> {
        let live = self.board.live.read();
        live.values().filter_map(|connection| connection.unlike.get().cloned()).collect()
    }
}
