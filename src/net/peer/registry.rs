//! The registry of open peer connections. It adds and removes connections, and reports these events
//! to the node's `Inbox` in the order in which they happen.

use std::collections::BTreeMap;
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::types::NodeId;
use futures_util::{Stream, StreamExt, stream};
use parking_lot::{Mutex, RwLock};
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use crate::codec;
use crate::outbox::Outbox;
use crate::peer::connection::{Connection, FrameSender};
use crate::peer::delay::delayed;
use crate::peer::handshake::{self, HandshakeError};
use crate::peer::link::{PeerInfo, format_error_chain};
use crate::peer::rejections::PeerRejectionLog;
use crate::peer::tasks::TransportTasks;
use crate::proto::{Frame, Hello};
use crate::tls::NodeTls;
use crate::tls::peer_certificate::PeerCertificate;
use crate::transport::{Inbox, PeerStats};

/// The open peer connections and other shared state. Used by the transport, its dialer tasks
/// (outgoing connections) and the peer server (incoming connections).
pub(crate) struct PeerRegistry {
    /// This node's handshake information at startup. `local_info` returns it with the current
    /// protocol version.
    pub(crate) local: PeerInfo,
    pub(crate) tls: Arc<NodeTls>,
    /// The protocol version that this node currently uses and announces in handshakes.
    pub(crate) active_version: Mutex<ProtocolVersion>,
    /// The artificial delay of frames from other regions. Normally zero.
    pub(crate) simulated_region_latency: Mutex<Duration>,
    pub(crate) tasks: TransportTasks,
    pub(crate) rejections: PeerRejectionLog,
    inbox: Arc<dyn Inbox>,
    /// The open connection to each peer. This lock must not be held while calling the inbox,
    /// because the inbox may send a message, which takes the lock again.
    pub(crate) live_connections: RwLock<BTreeMap<NodeId, Arc<Connection>>>,
    /// Held while notifying the inbox of a connect or disconnect, so that these two notifications
    /// strictly alternate for each peer.
    notify_lock: Mutex<()>,
    /// Traffic counters, kept only for nodes in the current peer list. Other nodes get no entry,
    /// because connections with made-up node IDs could otherwise grow this map without bound.
    pub(crate) counters: Mutex<BTreeMap<NodeId, Arc<Mutex<PeerStats>>>>,
    /// The nodes whose connections are rejected, each with the reason: the node was removed from
    /// the cluster, or is on the deny list.
    pub(crate) reject_list: RwLock<BTreeMap<NodeId, &'static str>>,
}

impl PeerRegistry {
    pub(crate) fn new(local: PeerInfo, tls: Arc<NodeTls>, inbox: Arc<dyn Inbox>) -> Self {
        PeerRegistry {
            active_version: Mutex::new(local.versions.active),
            local,
            tls,
            simulated_region_latency: Mutex::default(),
            tasks: TransportTasks::new(),
            rejections: PeerRejectionLog::default(),
            inbox,
            live_connections: RwLock::default(),
            notify_lock: Mutex::default(),
            counters: Mutex::default(),
            reject_list: RwLock::default(),
        }
    }

    /// Returns this node's current handshake information.
    pub(crate) fn local_info(&self) -> PeerInfo {
        let mut local = self.local.clone();
        local.versions.active = *self.active_version.lock();
        local
    }

    pub(crate) fn open_connections(&self) -> Vec<Arc<Connection>> {
        // Take `notify_lock` to avoid a race with `register_connection` during shutdown. If a
        // concurrent registration finishes first, its connection is in the returned list. If the
        // registration runs afterward, it sees that the transport is stopping and does not add its
        // connection.
        let _guard = self.notify_lock.lock();
        self.live_connections.read().values().map(Arc::clone).collect()
    }

    /// Returns the number of nodes in the peer list, whether or not they are connected.
    pub(crate) fn peer_count(&self) -> usize {
        self.counters.lock().len()
    }

    /// Starts keeping traffic counters for a node that was added to the peer list.
    pub(crate) fn add_peer(&self, peer: NodeId) {
        let existing = self.live_connections.read().get(&peer).map(|it| Arc::clone(&it.counters));
        self.counters.lock().entry(peer).or_insert_with(|| existing.unwrap_or_default());
    }

    /// Closes the connection to a node that was removed from the peer list, and drops its traffic
    /// counters.
    pub(crate) fn remove_peer(&self, peer: NodeId) {
        let connection = self.live_connections.read().get(&peer).map(Arc::clone);
        if let Some(connection) = connection {
            connection.close();
        }
        self.counters.lock().remove(&peer);
        self.rejections.clear_for_peer(peer);
    }

    /// Creates a connection to `peer`. It is not used for sending until
    /// [`PeerConnectionGuard::attach`] is called.
    pub(crate) fn create_connection(
        self: &Arc<Self>,
        peer: NodeId,
        certificate: Arc<Mutex<PeerCertificate>>,
    ) -> PeerConnectionGuard {
        let counters = self.counters.lock().get(&peer).map(Arc::clone).unwrap_or_default();
        let connection = Arc::new(Connection {
            peer,
            certificate,
            counters,
            is_cross_region: Default::default(),
            reads: Default::default(),
            outbox: Outbox::new(self.peer_count()),
            closed: Default::default(),
            settings: Default::default(),
            settings_warning: Default::default(),
        });
        PeerConnectionGuard { registry: Arc::clone(self), connection }
    }

    /// Validates an incoming stream's Hello and certificate, and starts serving the stream.
    pub(crate) fn accept_incoming_stream(
        self: &Arc<Self>,
        hello: &Hello,
        certificate: &PeerCertificate,
        incoming: Streaming<Frame>,
    ) -> Result<BoxStream<Frame>, Status> {
        let check = || -> Result<PeerInfo, HandshakeError> {
            let peer =
                handshake::check_hello_from_dialer(&self.local_info(), hello, &certificate.names)?;
            self.tls.member_keys().check_peer_key(peer.node_id, certificate)?;
            self.check_not_rejected(peer.node_id)?;
            Ok(peer)
        };
        let peer = check().map_err(|error| {
            self.rejections.record(NodeId(hello.node_id), error.to_string());
            Status::failed_precondition(error.to_string())
        })?;
        let guard = self.create_connection(peer.node_id, Arc::new(Mutex::new(certificate.clone())));
        let outgoing = guard.outgoing_frames();
        if !guard.attach(&peer) || !self.tasks.spawn(serve_incoming_stream(guard, incoming)) {
            return Err(Status::unavailable(
                "cannot accept the peer connection: this node is shutting down",
            ));
        }
        Ok(outgoing.map(Ok).boxed())
    }

    /// Fails if the peer is on the list of removed or denied nodes.
    pub(crate) fn check_not_rejected(&self, peer_id: NodeId) -> Result<(), HandshakeError> {
        let Some(reason) = self.reject_list.read().get(&peer_id).copied() else { return Ok(()) };
        Err(HandshakeError::Denied { local_id: self.local.node_id, peer_id, reason })
    }

    /// Registers a connection, replacing any previous one. Returns false if the transport is
    /// stopping.
    fn register_connection(&self, connection: &Arc<Connection>) -> bool {
        let _guard = self.notify_lock.lock();
        if self.tasks.stopping.is_cancelled() {
            return false;
        }
        let replaced = self.live_connections.write().remove(&connection.peer);
        if let Some(replaced) = replaced {
            replaced.close();
            self.inbox.on_disconnected(connection.peer);
        }
        connection.counters.lock().connects += 1;
        self.live_connections.write().insert(connection.peer, Arc::clone(connection));
        self.inbox.on_connected(connection.peer);
        true
    }

    fn close_and_unregister_connection(&self, connection: &Arc<Connection>) {
        connection.close();
        let _guard = self.notify_lock.lock();
        let mut live_connections = self.live_connections.write();
        // Report the disconnect only if `connection` is still the peer's current connection. If a
        // newer connection replaced it, `register_connection` has already reported the disconnect.
        let current = live_connections.get(&connection.peer);
        if current.is_some_and(|current| Arc::ptr_eq(current, connection)) {
            live_connections.remove(&connection.peer);
            drop(live_connections);
            tracing::info!(peer = %connection.peer, "disconnected from peer");
            self.inbox.on_disconnected(connection.peer);
        }
    }
}

/// Error returned when a frame cannot be decoded. It closes the connection.
#[derive(Debug, thiserror::Error)]
#[error("node {peer} sent a malformed frame: {cause}")]
pub(crate) struct MalformedFrame {
    peer: NodeId,
    cause: codec::FrameDecodeError,
}

/// A guard that closes a peer connection and removes it from the registry when dropped.
pub(crate) struct PeerConnectionGuard {
    registry: Arc<PeerRegistry>,
    connection: Arc<Connection>,
}

impl PeerConnectionGuard {
    /// Delivers incoming messages to the inbox until either side closes the stream.
    ///
    /// # Errors
    /// Fails if a frame cannot be decoded.
    pub(crate) async fn receive_until_closed(
        &self,
        incoming: Streaming<Frame>,
    ) -> Result<(), MalformedFrame> {
        let latency = *self.registry.simulated_region_latency.lock();
        if self.connection.is_cross_region.load(Ordering::Relaxed) && !latency.is_zero() {
            return self.receive_frames(Box::pin(delayed(incoming, latency))).await;
        }
        self.receive_frames(incoming).await
    }

    async fn receive_frames(
        &self,
        mut incoming: impl Stream<Item = Result<Frame, Status>> + Unpin,
    ) -> Result<(), MalformedFrame> {
        let Connection { peer, counters, closed, reads, .. } = &*self.connection;
        let mut on_close = pin!(closed.cancelled());
        loop {
            // The stream wakes this task for each HTTP/2 DATA frame, but yields only whole frames.
            let mut was_woken = false;
            let next_frame = poll_fn(|context| {
                let poll = incoming.poll_next_unpin(context);
                if std::mem::replace(&mut was_woken, true) || poll.is_ready() {
                    reads.fetch_add(1, Ordering::Relaxed);
                }
                poll
            });
            let next = tokio::select! {
                biased;
                next = next_frame => next.transpose(),
                () = &mut on_close => return Ok(()),
            };
            let frame = match next {
                Ok(Some(frame)) if !closed.is_cancelled() => frame,
                Ok(_) => return Ok(()),
                Err(error) => {
                    tracing::debug!(%peer, error = format_error_chain(&error), "peer stream failed");
                    return Ok(());
                }
            };
            let messages =
                codec::decode(&frame).map_err(|cause| MalformedFrame { peer: *peer, cause })?;
            counters.lock().messages_received += messages.len() as u64;
            self.registry.inbox.on_messages(*peer, messages);
            // Keep a busy peer from starving other tasks.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns the stream of frames to send to the peer. The first frame is this node's handshake
    /// message (`Hello`).
    pub(crate) fn outgoing_frames(&self) -> impl Stream<Item = Frame> + Send + use<> {
        let hello = handshake::build_hello(&self.registry.local_info(), self.connection.peer);
        let first = Frame { hello: Some(hello), ..Frame::default() };
        let outgoing = FrameSender::new(Arc::clone(&self.connection));
        stream::once(ready(first)).chain(stream::unfold(outgoing, FrameSender::next_frame))
    }

    /// Makes the connection available for sending, replacing any previous one. Returns false if the
    /// transport is stopping.
    pub(crate) fn attach(&self, peer: &PeerInfo) -> bool {
        let is_cross_region = peer.region != self.registry.local.region;
        self.connection.is_cross_region.store(is_cross_region, Ordering::Relaxed);
        // A peer that counts as connected must already have its settings compared.
        self.connection.settings.get_or_init(|| peer.settings.clone());
        if let Some(settings_warning) =
            handshake::settings_mismatch_warning(&self.registry.local, peer)
        {
            tracing::warn!("{settings_warning}");
            self.connection.settings_warning.get_or_init(|| settings_warning);
        }
        let attached = self.registry.register_connection(&self.connection);
        if attached {
            let id = peer.node_id;
            let incarnation = peer.incarnation;
            tracing::info!(peer = %id, name = %peer.name, %incarnation, "connected to peer");
            self.registry.rejections.clear_for_peer(id);
        }
        attached
    }
}

impl Drop for PeerConnectionGuard {
    fn drop(&mut self) {
        self.registry.close_and_unregister_connection(&self.connection);
    }
}

/// Receives from an incoming stream until it closes.
async fn serve_incoming_stream(guard: PeerConnectionGuard, incoming: Streaming<Frame>) {
    if let Err(error) = guard.receive_until_closed(incoming).await {
        guard.registry.rejections.record(guard.connection.peer, error.to_string());
    }
}
