//! The peer transport: one gRPC stream per pair of nodes, carrying frames that each hold a batch of
//! messages.
//!
//! * The node with the lower ID opens the connection, so a pair never has two streams. If a peer
//!   opens a new stream, it has restarted or its old stream failed unnoticed, so the new stream
//!   replaces the old one.
//! * The first frame in each direction is a handshake message (`Hello`). A peer is rejected if it
//!   was removed from the cluster, is on the deny list, belongs to another cluster, or has an
//!   incompatible protocol version. Both ends log the reason once and show it in their status.
//! * Each connection has its own send queue (outbox). Queued messages are lost when the connection
//!   fails, which is reported through [`Inbox::on_disconnected`]. All messages are idempotent and
//!   are retried by their senders.
//! * Frames to a peer in another region are compressed.
//! * The transport owns all its tasks, and [`PeerTransport::stop`] joins them.
//!
//! Limitation: HTTP/2 pings take up to about 4 s to detect a dead connection, and up to 13 s in a
//! large cluster. Until then, messages to the peer are queued and count as sent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::dialer::PeerDialer;
use self::registry::PeerRegistry;
pub use self::rejections::REMOVED_NODE_REASON;
use crate::peer::link::PeerInfo;
use crate::tls::NodeTls;
use crate::tls::peer_certificate::MemberKeys;
use crate::transport::{Inbox, PeerStats, SendError, SendInterceptor, Transport};

mod connection;
mod delay;
mod dialer;
pub mod enrollment;
mod handshake;
pub mod introduce;
pub mod link;
pub mod probe;
mod registry;
mod rejections;
pub mod server;
mod tasks;
#[cfg(test)]
mod tests;

/// How long [`PeerTransport::stop`] waits for the queues to drain.
const STOP_GRACE: Duration = Duration::from_millis(500);

/// [`Transport`] over gRPC streams. Incoming streams are accepted by `server::PeerServer`.
pub struct PeerTransport {
    registry: Arc<PeerRegistry>,
    /// The current peer list. For each peer that this node dials, the value is the sender of a
    /// channel that passes address updates to the dialer task. Dropping the sender stops that task.
    /// The value is `None` for a peer that dials this node.
    listed_peers: Mutex<BTreeMap<NodeId, Option<watch::Sender<SocketAddr>>>>,
    /// An interceptor that sees every outgoing message. It is set only if distributed tracing is
    /// enabled.
    pub interceptor: OnceLock<Arc<dyn SendInterceptor>>,
}

impl PeerTransport {
    /// Creates a transport without peers. Must be called within a Tokio runtime, on which its tasks
    /// then run.
    pub fn new(local: PeerInfo, tls: &Arc<NodeTls>, inbox: Arc<dyn Inbox>) -> Arc<PeerTransport> {
        let registry = Arc::new(PeerRegistry::new(local, Arc::clone(tls), inbox));
        Arc::new(PeerTransport {
            registry,
            listed_peers: Mutex::default(),
            interceptor: OnceLock::new(),
        })
    }

    /// Delays the messages that arrive from other regions by `latency`, on all connections that are
    /// opened from now on. This simulates a multi-region cluster on one machine.
    pub fn simulate_region_latency(&self, latency: Duration) {
        *self.registry.simulated_region_latency.lock() = latency;
    }

    /// Waits until a task of the transport has panicked, and then panics too. The transport may have
    /// stopped dialing a peer by then.
    pub async fn propagate_panic(self: Arc<Self>) {
        self.registry.tasks.panicked.cancelled().await;
        panic!("a task that handles peer connections has ended");
    }

    /// Stops the transport. Sends the queued messages for up to `STOP_GRACE`, then closes all
    /// connections and joins all tasks. No inbox method is called after this function returns.
    pub async fn stop(&self) {
        let mut tasks = self.registry.tasks.start_shutdown();
        for connection in self.registry.open_connections() {
            connection.outbox.close_gracefully();
        }
        if tokio::time::timeout(STOP_GRACE, tasks::join_all(&mut tasks)).await.is_err() {
            self.registry.open_connections().iter().for_each(|connection| connection.close());
            tasks::join_all(&mut tasks).await;
        }
        self.listed_peers.lock().clear();
    }

    /// Replaces the public keys that are registered for the cluster's members. Closes each
    /// connection whose peer certificate is not accepted under the new keys.
    pub fn set_member_keys(&self, members: MemberKeys) {
        self.registry.tls.set_member_keys(members);
        let members = self.registry.tls.member_keys();
        for connection in self.registry.live_connections.read().values() {
            if let Err(reason) =
                members.check_peer_key(connection.peer, &connection.certificate.lock())
            {
                self.registry.rejections.record(connection.peer, reason.to_string());
                connection.close();
            }
        }
    }

    /// Spawns a task that connects to `peer`, and returns a channel for updating the peer's
    /// address. Returns `None` if the peer has the lower node ID and therefore opens the connection
    /// itself, or if the transport is stopping.
    fn spawn_dialer(&self, peer: NodeId, address: SocketAddr) -> Option<watch::Sender<SocketAddr>> {
        if peer < self.registry.local.node_id {
            return None;
        }
        let (sender, receiver) = watch::channel(address);
        let dialer = PeerDialer::new(Arc::clone(&self.registry), peer, receiver);
        self.registry.tasks.spawn(dialer.run()).then_some(sender)
    }
}

impl Transport for PeerTransport {
    fn send(&self, to: NodeId, class: TrafficClass, message: Message) -> Result<(), SendError> {
        let queue = |message| match self.registry.live_connections.read().get(&to) {
            Some(connection) => connection.outbox.push(to, class, message),
            None => Err(SendError::NotConnected { to }),
        };
        match self.interceptor.get() {
            None => queue(message),
            Some(interceptor) => interceptor.send(to, message, &queue),
        }
    }

    fn is_connected(&self, to: NodeId) -> bool {
        self.registry.live_connections.read().contains_key(&to)
    }

    fn read_progress(&self, from: NodeId) -> u64 {
        let live = self.registry.live_connections.read();
        live.get(&from).map_or(0, |connection| connection.reads.load(Ordering::Relaxed))
    }

    fn has_registered_key(&self, node: NodeId) -> bool {
        let live = self.registry.live_connections.read();
        let members = self.registry.tls.member_keys();
        live.get(&node)
            .is_some_and(|connection| members.is_registered(node, &connection.certificate.lock()))
    }

    fn set_peers(&self, peers: &[(NodeId, SocketAddr)]) {
        let mut listed_peers = self.listed_peers.lock();
        let mut previous = std::mem::take(&mut *listed_peers);
        for &(peer, address) in
            peers.iter().filter(|(peer, _)| *peer != self.registry.local.node_id)
        {
            self.registry.add_peer(peer);
            let dialer = match previous.remove(&peer) {
                Some(Some(sender)) => {
                    // Send the address to the dialer task even if it is unchanged. This wakes a
                    // dialer that is in backoff, so that it reconnects immediately.
                    sender.send_replace(address);
                    Some(sender)
                }
                _ => self.spawn_dialer(peer, address),
            };
            listed_peers.insert(peer, dialer);
        }
        for removed in previous.into_keys() {
            self.registry.remove_peer(removed);
        }
    }

    fn set_reject_list(&self, nodes: &BTreeMap<NodeId, &'static str>) {
        *self.registry.reject_list.write() = nodes.clone();
        let live = self.registry.live_connections.read();
        nodes.keys().filter_map(|node| live.get(node)).for_each(|connection| connection.close());
    }

    fn set_active_protocol_version(&self, version: ProtocolVersion) {
        *self.registry.active_version.lock() = version;
    }

    fn peer_stats(&self) -> Vec<(NodeId, PeerStats)> {
        let live = self.registry.live_connections.read();
        let counters = self.registry.counters.lock();
        let stats = counters.iter().map(|(peer, counters)| {
            let connection = live.get(peer);
            let queued = connection.map(|it| it.outbox.queue_depths()).unwrap_or_default();
            (*peer, PeerStats { connected: connection.is_some(), queued, ..*counters.lock() })
        });
        stats.collect()
    }

    fn connection_rejections(&self) -> Vec<(NodeId, String)> {
        self.registry.rejections.active_rejections()
    }

    fn settings_mismatch_warnings(&self) -> Vec<String> {
        let live = self.registry.live_connections.read();
        live.values().filter_map(|connection| connection.settings_warning.get().cloned()).collect()
    }

    fn peer_setting(&self, peer: NodeId, name: &str) -> Option<String> {
        self.registry.live_connections.read().get(&peer)?.settings.get()?.get(name).cloned()
    }
}
