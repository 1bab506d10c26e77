//! Connected peers: attaches streams to peers, detaches them, and tells the inbox in order.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use parking_lot::{Mutex, RwLock};
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use crate::net::codec;
use crate::net::peer::connection::{Connection, Outgoing};
use crate::net::peer::handshake;
use crate::net::peer::link::{LocalPeer, describe};
use crate::net::peer::refusals::RefusalLog;
use crate::net::peer::tasks::Tasks;
use crate::net::transport::{Inbox, PeerStats};
use crate::proto::cluster::{Frame, Hello};
use crate::protocol::compatibility::ProtocolVersion;
use crate::tls::Tls;
use crate::tls::shown::Shown;
use crate::types::NodeId;

pub(crate) struct Switchboard {
    pub(crate) local: LocalPeer,
    pub(crate) tls: Arc<Tls>,
    pub(crate) active_version: Mutex<ProtocolVersion>,
    pub(crate) tasks: Tasks,
    pub(crate) refusals: RefusalLog,
    inbox: Arc<dyn Inbox>,
    /// The streams that stand. Never locked while the inbox is called: it may send.
    pub(crate) live: RwLock<BTreeMap<NodeId, Arc<Connection>>>,
    /// Held while the inbox is told of a connection's begin or end, so that these alternate.
    order: Mutex<()>,
    /// Of listed peers: of others, which anybody may invent, nothing stays behind.
    pub(crate) counters: Mutex<BTreeMap<NodeId, Arc<Mutex<PeerStats>>>>,
    /// Nodes that the member set or an administrator has it refuse, and why.
    pub(crate) refused: RwLock<BTreeMap<NodeId, &'static str>>,
}

impl Switchboard {
    pub(crate) fn new(local: LocalPeer, tls: Arc<Tls>, inbox: Arc<dyn Inbox>) -> Self {
        Switchboard {
            active_version: Mutex::new(local.versions.active),
            local,
            tls,
            tasks: Tasks::new(),
            refusals: RefusalLog::default(),
            inbox,
            live: RwLock::default(),
            order: Mutex::default(),
            counters: Mutex::default(),
            refused: RwLock::default(),
        }
    }

    /// This node as it describes itself now.
    pub(crate) fn described(&self) -> LocalPeer {
        let mut local = self.local.clone();
        local.versions.active = *self.active_version.lock();
        local
    }

    pub(crate) fn connections(&self) -> Vec<Arc<Connection>> {
        // Whoever is being attached at this moment is either seen here or sees the stop itself.
        let _order = self.order.lock();
        self.live.read().values().map(Arc::clone).collect()
    }

    /// Keeps the counts of a peer that is listed now.
    pub(crate) fn list_peer(&self, peer: NodeId) {
        let present = self.live.read().get(&peer).map(|live| Arc::clone(&live.counters));
        self.counters.lock().entry(peer).or_insert_with(|| present.unwrap_or_default());
    }

    /// Ends the connection to a peer that is no longer listed, and forgets its counts.
    pub(crate) fn drop_peer(&self, peer: NodeId) {
        let connection = self.live.read().get(&peer).map(Arc::clone);
        if let Some(connection) = connection {
            connection.end();
        }
        self.counters.lock().remove(&peer);
        self.refusals.clear(peer);
    }

    /// A connection to `peer`, which shows this certificate; it is not attached yet.
    pub(crate) fn open(self: &Arc<Self>, peer: NodeId, shown: Arc<Mutex<Shown>>) -> Attachment {
        let counters = self.counters.lock().get(&peer).map(Arc::clone).unwrap_or_default();
        let (outbox, over, unlike) = Default::default();
        let connection = Arc::new(Connection { peer, shown, counters, outbox, over, unlike });
        Attachment { board: Arc::clone(self), connection }
    }

    /// Checks a node that dialled this one and showed this certificate, and serves its stream if it
    /// is welcome.
    pub(crate) fn accept(
        self: &Arc<Self>,
        hello: &Hello,
        shown: &Shown,
        incoming: Streaming<Frame>,
    ) -> Result<BoxStream<Frame>, Status> {
        let checked = handshake::check_dialer(&self.described(), hello, &shown.names);
        let checked = checked.and_then(|peer| {
            self.tls.members().check(peer.node_id, shown)?;
            Ok(peer)
        });
        let peer = self.admit(checked).map_err(|reason| {
            self.refusals.record(NodeId(hello.node_id), reason.clone());
            Status::failed_precondition(reason)
        })?;
        let attachment = self.open(peer.node_id, Arc::new(Mutex::new(shown.clone())));
        let outgoing = attachment.outgoing();
        if !attachment.attach(&peer) || !self.tasks.spawn(serve(attachment, incoming)) {
            return Err(Status::unavailable("this node is stopping"));
        }
        Ok(outgoing.map(Ok).boxed())
    }

    /// Adds to the verdict of a handshake whether the node is to be refused in any case.
    pub(crate) fn admit(&self, checked: Result<LocalPeer, String>) -> Result<LocalPeer, String> {
        let peer = checked?;
        if let Some(why) = self.refused.read().get(&peer.node_id) {
            let node = peer.node_id;
            let own = self.local.node_id;
            return Err(format!("node {node} is refused by node {own}: {why}"));
        }
        Ok(peer)
    }

    /// False when the transport is stopping.
    fn attach(&self, connection: &Arc<Connection>) -> bool {
        let _order = self.order.lock();
        if self.tasks.stopping.is_cancelled() {
            return false;
        }
        let replaced = self.live.write().remove(&connection.peer);
        if let Some(replaced) = replaced {
            replaced.end();
            self.inbox.on_disconnected(connection.peer);
        }
        connection.counters.lock().connects += 1;
        self.live.write().insert(connection.peer, Arc::clone(connection));
        self.inbox.on_connected(connection.peer);
        true
    }

    fn detach(&self, connection: &Arc<Connection>) {
        connection.end();
        let _order = self.order.lock();
        let mut live = self.live.write();
        let current = live.get(&connection.peer);
        if current.is_some_and(|current| Arc::ptr_eq(current, connection)) {
            live.remove(&connection.peer);
            drop(live);
            tracing::info!(peer = %connection.peer, "disconnected from peer");
            self.inbox.on_disconnected(connection.peer);
        }
    }
}

/// Holds a connection open; dropping it detaches and ends the connection.
pub(crate) struct Attachment {
    board: Arc<Switchboard>,
    connection: Arc<Connection>,
}

impl Attachment {
    /// Hands over what arrives until either side ends the stream.
    ///
    /// # Errors
    /// Says why a frame cannot be understood.
    pub(crate) async fn receive(&self, mut incoming: Streaming<Frame>) -> Result<(), String> {
        let Connection { peer, counters, over, .. } = &*self.connection;
        let mut ended = pin!(over.cancelled());
        loop {
            let next = tokio::select! {
                biased;
                next = incoming.message() => next,
                () = &mut ended => return Ok(()),
            };
            let frame = match next {
                Ok(Some(frame)) if !over.is_cancelled() => frame,
                Ok(_) => return Ok(()),
                Err(error) => {
                    tracing::debug!(%peer, error = describe(&error), "the stream of a peer broke");
                    return Ok(());
                }
            };
            let messages = codec::decode(frame)
                .map_err(|error| format!("a frame cannot be understood: {error}"))?;
            counters.lock().messages_received += messages.len() as u64;
            self.board.inbox.on_messages(*peer, messages);
            // A busy peer must not keep the others' tasks from running.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// The frames that this node sends, its Hello first.
    pub(crate) fn outgoing(&self) -> impl Stream<Item = Frame> + Send + use<> {
        let hello = handshake::hello(&self.board.described(), self.connection.peer);
        let first = Frame { hello: Some(hello), ..Frame::default() };
        let outgoing = Outgoing { connection: Arc::clone(&self.connection), batch: Vec::new() };
        stream::once(ready(first)).chain(stream::unfold(outgoing, Outgoing::next_frame))
    }

    /// Lets the peer be sent to, replacing an earlier connection. False when the transport stops.
    pub(crate) fn attach(&self, peer: &LocalPeer) -> bool {
        let attached = self.board.attach(&self.connection);
        if attached {
            let id = peer.node_id;
            let incarnation = peer.incarnation;
            tracing::info!(peer = %id, name = %peer.name, %incarnation, "connected to peer");
            self.board.refusals.clear(id);
            if let Some(unlike) = handshake::unlike(&self.board.local, peer) {
                tracing::warn!("{unlike}");
                self.connection.unlike.get_or_init(|| unlike);
            }
        }
        attached
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.board.detach(&self.connection);
    }
}

/// Receives on a stream that the peer opened, until it ends.
async fn serve(attachment: Attachment, incoming: Streaming<Frame>) {
    if let Err(reason) = attachment.receive(incoming).await {
        attachment.board.refusals.record(attachment.connection.peer, reason);
    }
}
