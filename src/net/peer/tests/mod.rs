//! Test harness for peer transports on loopback sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::compatibility::{AdvertisedVersions, ProtocolVersion};
use coterie_core::message::{RequestId, WriteAck, WriteReply};
use coterie_core::types::{ClusterId, Incarnation};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::*;
use crate::peer::introduce::ClusterInfo;
use crate::peer::server::{ClusterInfoProvider, PeerServer, serve};
use crate::tls::testing::plaintext_tls;

mod exchange;
mod lifecycle;

/// How long a test waits for an expected event. A long timeout does not slow down passing tests,
/// because only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A callback from the transport, as recorded by [`RecordingInbox`].
#[derive(Clone, Debug, PartialEq)]
enum InboxEvent {
    Connected(u64),
    Disconnected(u64),
    Messages(u64, Vec<Message>),
}

/// An inbox that records events in order. Message delivery blocks while `gate` is locked.
struct RecordingInbox {
    events: watch::Sender<Vec<InboxEvent>>,
    gate: Mutex<()>,
}

impl RecordingInbox {
    fn new() -> Arc<Self> {
        Arc::new(RecordingInbox { events: watch::Sender::default(), gate: Mutex::default() })
    }

    fn record(&self, event: InboxEvent) {
        self.events.send_modify(|events| events.push(event));
    }
}

impl Inbox for RecordingInbox {
    fn on_messages(&self, from: NodeId, messages: Vec<Message>) {
        // If the test holds `gate`, wait for it inside `block_in_place`. Blocking a worker thread
        // directly could leave the runtime without a worker to drive its timers.
        let wait = || tokio::task::block_in_place(|| self.gate.lock());
        let _open = self.gate.try_lock().unwrap_or_else(wait);
        self.record(InboxEvent::Messages(from.0, messages));
    }

    fn on_connected(&self, peer: NodeId) {
        self.record(InboxEvent::Connected(peer.0));
    }

    fn on_disconnected(&self, peer: NodeId) {
        self.record(InboxEvent::Disconnected(peer.0));
    }
}

/// The [`ClusterInfoProvider`] of a node that has not joined a cluster yet.
struct UnjoinedInfoProvider;

impl ClusterInfoProvider for UnjoinedInfoProvider {
    fn cluster_info(&self, _: Option<SocketAddr>) -> Option<ClusterInfo> {
        None
    }
}

/// A transport and its peer server.
struct TestNode {
    id: u64,
    address: SocketAddr,
    inbox: Arc<RecordingInbox>,
    transport: Arc<PeerTransport>,
    shutdown: watch::Sender<bool>,
    server: JoinHandle<()>,
}

fn sample_peer_info(id: u64) -> PeerInfo {
    PeerInfo {
        cluster_id: ClusterId(0xc1),
        node_id: NodeId(id),
        incarnation: Incarnation(id),
        name: format!("node-{id}"),
        region: String::new(),
        partitions: 256,
        settings: BTreeMap::default(),
        versions: AdvertisedVersions {
            active: ProtocolVersion::NEWEST,
            newest: ProtocolVersion::NEWEST,
        },
    }
}

async fn bind_loopback_listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Spawns a peer server that runs until the returned sender is set to true.
fn spawn_server(
    listener: TcpListener,
    server: Arc<PeerServer>,
    tls: Arc<NodeTls>,
) -> (watch::Sender<bool>, JoinHandle<()>) {
    let shutdown = watch::Sender::new(false);
    let mut shutdown_rx = shutdown.subscribe();
    let signal = async move {
        let _ = shutdown_rx.wait_for(|stop| *stop).await;
    };
    let served = async move { serve(listener, server, tls, signal).await };
    (shutdown, tokio::spawn(served))
}

impl TestNode {
    async fn start(id: u64) -> TestNode {
        TestNode::start_with_peer_info(sample_peer_info(id), bind_loopback_listener().await)
    }

    fn start_with_peer_info(local: PeerInfo, listener: TcpListener) -> TestNode {
        TestNode::start_with_tls(local, listener, plaintext_tls())
    }

    fn start_with_tls(local: PeerInfo, listener: TcpListener, tls: Arc<NodeTls>) -> TestNode {
        let id = local.node_id.0;
        let address = listener.local_addr().unwrap();
        let inbox = RecordingInbox::new();
        let transport = PeerTransport::new(local, &tls, inbox.clone());
        let accepting = PeerServer::new(Arc::new(UnjoinedInfoProvider));
        accepting.attach_transport(Arc::clone(&transport));
        let (shutdown, server) = spawn_server(listener, accepting, tls);
        TestNode { id, address, inbox, transport, shutdown, server }
    }

    fn send_write_reply(&self, to: u64, request: u64) -> Result<(), SendError> {
        self.transport.send(NodeId(to), TrafficClass::Client, sample_write_reply(request))
    }

    /// Waits until `find` returns a value for the recorded events, and returns that value.
    async fn wait_until<T>(
        &self,
        description: &str,
        find: impl Fn(&[InboxEvent]) -> Option<T>,
    ) -> T {
        let mut events = self.inbox.events.subscribe();
        let found = events.wait_for(|events| find(events).is_some());
        if tokio::time::timeout(TIMEOUT, found).await.is_err() {
            panic!("node {}: {description}; events: {:?}", self.id, self.inbox.events.borrow());
        }
        let events = self.inbox.events.borrow();
        find(&events).unwrap()
    }

    async fn wait_for_event(&self, event: InboxEvent, times: usize) {
        let count =
            |events: &[InboxEvent]| events.iter().filter(|recorded| **recorded == event).count();
        let enough = |events: &[InboxEvent]| (count(events) >= times).then_some(());
        self.wait_until(&format!("timed out waiting for {times} × {event:?}"), enough).await;
    }

    /// Waits for `count` messages from a peer, and returns their request IDs.
    async fn wait_for_request_ids(&self, from: u64, count: usize) -> Vec<u64> {
        let enough = |events: &[InboxEvent]| {
            let requests = request_ids_received_from(from, events);
            (requests.len() >= count).then_some(requests)
        };
        self.wait_until(&format!("timed out waiting for {count} messages from {from}"), enough)
            .await
    }

    async fn stop(self) -> Arc<RecordingInbox> {
        self.shutdown.send_replace(true);
        self.transport.stop().await;
        self.server.await.unwrap();
        self.inbox
    }
}

fn sample_write_reply(request: u64) -> Message {
    Message::WriteReply(WriteReply {
        request: RequestId(request),
        outcome: Ok(WriteAck::default()),
    })
}

fn request_ids_received_from(from: u64, events: &[InboxEvent]) -> Vec<u64> {
    let messages = events.iter().filter_map(|event| match event {
        InboxEvent::Messages(peer, messages) if *peer == from => Some(messages),
        _ => None,
    });
    messages.flatten().filter_map(request_id_of_message).collect()
}

fn request_id_of_message(message: &Message) -> Option<u64> {
    match message {
        Message::WriteReply(reply) => Some(reply.request.0),
        Message::Write(write) => Some(write.request.0),
        _ => None,
    }
}

/// Gives every node the full peer list, and waits until all pairs are connected.
async fn connect_all(nodes: &[&TestNode]) {
    let peers: Vec<(NodeId, SocketAddr)> =
        nodes.iter().map(|node| (NodeId(node.id), node.address)).collect();
    for node in nodes {
        node.transport.set_peers(&peers);
    }
    for node in nodes {
        for peer in nodes.iter().filter(|peer| peer.id != node.id) {
            node.wait_for_event(InboxEvent::Connected(peer.id), 1).await;
        }
    }
}

/// Asserts that connect and disconnect events for `peer` alternate.
fn assert_connection_events_alternate(inbox: &RecordingInbox, peer: u64) {
    let mut connected = false;
    for event in inbox.events.borrow().iter() {
        match event {
            InboxEvent::Connected(id) if *id == peer => {
                assert!(!std::mem::replace(&mut connected, true), "connected twice");
            }
            InboxEvent::Disconnected(id) if *id == peer => {
                assert!(std::mem::replace(&mut connected, false), "disconnected twice");
            }
            _ => {}
        }
    }
}
