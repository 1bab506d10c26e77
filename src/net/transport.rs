//! The interfaces to other nodes: messaging ([`Transport`], [`Inbox`]) and node discovery
//! ([`Discovery`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::{Epoch, Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// An error queuing a message. The message was definitely not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// There is no open stream to the node.
    #[error("cannot send to node {to}: this node is not connected to it")]
    NotConnected {
        /// The destination node.
        to: NodeId,
    },
    /// The send queue for the message's traffic class is full.
    #[error("cannot send to node {to}: the send queue for {class:?} traffic is full")]
    QueueFull {
        /// The destination node.
        to: NodeId,
        /// The class whose queue is full.
        class: TrafficClass,
    },
}

/// Sends messages to peers. None of the methods block.
pub trait Transport: Send + Sync {
    /// Queues a message. It may still be lost if the connection fails.
    ///
    /// # Errors
    /// Returns [`SendError`] if the message was definitely not sent.
    fn send(&self, to: NodeId, class: TrafficClass, message: Message) -> Result<(), SendError>;

    /// Returns whether there is an open stream to the node.
    fn is_connected(&self, to: NodeId) -> bool;

    /// Returns a number that changes whenever data arrives from the node, even a part of a frame.
    /// Such data can delay the reply to a ping, but shows that the node is running.
    fn read_progress(&self, from: NodeId) -> u64;

    /// Returns whether the public key in a connected node's TLS certificate is one that the cluster
    /// has registered for that node. Always true if the cluster does not register node keys.
    fn has_registered_key(&self, _node: NodeId) -> bool {
        true
    }

    /// Sets the peers to connect to, with their addresses. Called whenever membership, an address
    /// or a peer's liveness changes.
    ///
    /// Connections to peers that were dropped from the list are closed. Connections from nodes that
    /// were never listed stay open, because those nodes may be joining.
    fn set_peers(&self, peers: &[(NodeId, SocketAddr)]);

    /// Sets the nodes to reject, each with a reason. Closes their connections and rejects new ones.
    fn set_reject_list(&self, _nodes: &BTreeMap<NodeId, &'static str>) {}

    /// Sets the protocol version that the cluster currently uses. This node announces it in future
    /// handshakes.
    fn set_active_protocol_version(&self, _version: ProtocolVersion) {}

    /// Returns the traffic counters of each peer.
    fn peer_stats(&self) -> Vec<(NodeId, PeerStats)> {
        Vec::new()
    }

    /// Returns the peers that rejected this node or were rejected by it, with the reason.
    fn connection_rejections(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }

    /// Returns a warning for each connected peer that differs from this node in a setting that
    /// should be the same on all nodes.
    fn settings_mismatch_warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns a peer's value of such a setting, if the peer is connected and has announced it.
    fn peer_setting(&self, _peer: NodeId, _name: &str) -> Option<String> {
        None
    }
}

/// Intercepts each outgoing message before it is queued, and may send additional ones. Used for
/// tracing.
pub trait SendInterceptor: Send + Sync {
    /// Handles an outgoing `message` for node `to`. The implementation must pass it to `queue`,
    /// which adds a message to the send queue. It may call `queue` again to send additional
    /// messages.
    fn send(
        &self,
        to: NodeId,
        message: Message,
        queue: &dyn Fn(Message) -> Result<(), SendError>,
    ) -> Result<(), SendError>;
}

/// Traffic counters for one peer since this node started, across reconnects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    /// Whether a stream to the peer is open.
    pub connected: bool,
    /// The number of streams that have been established with this peer. All but the first are
    /// reconnects.
    pub connects: u64,
    /// The number of frames sent.
    pub frames_sent: u64,
    /// The size of the frames sent, before compression.
    pub bytes_sent: u64,
    /// The number of messages sent.
    pub messages_sent: u64,
    /// The number of messages received.
    pub messages_received: u64,
    /// The size of the frames sent, before compression. Zero for a peer in the same region.
    pub uncompressed_bytes_sent: u64,
    /// The size of the same frames as they were sent, whether or not compression shrank them.
    pub compressed_bytes_sent: u64,
    /// The number of messages waiting to be sent in each traffic class, in the order of
    /// [`TrafficClass::ALL`].
    pub queued: [usize; TrafficClass::ALL.len()],
}

/// Receives messages and connection events from the transport. Methods must not block.
pub trait Inbox: Send + Sync {
    /// Handles the messages that arrived in one frame. Messages of the same traffic class are
    /// in the order in which they were sent.
    fn on_messages(&self, from: NodeId, messages: Vec<Message>);

    /// Called when a stream to the peer opens.
    fn on_connected(&self, peer: NodeId);

    /// Called when the stream to the peer closes. In-flight messages may or may not have been
    /// delivered.
    fn on_disconnected(&self, peer: NodeId);
}

/// The metadata that a node gossips about itself. Kept small, because every change is sent to all
/// nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMetadata {
    /// The node's ID.
    pub node_id: NodeId,
    /// Identifies the node's current data directory. A node that starts again with an empty
    /// directory has a different incarnation.
    pub incarnation: Incarnation,
    /// The node's human-readable name.
    pub name: String,
    /// The address for peer connections.
    pub peer_address: SocketAddr,
    /// The address for client connections.
    pub client_address: SocketAddr,
    /// The version number of this metadata, which increases with each start of the node. When
    /// gossip sees two versions for the same node, the higher one wins.
    pub revision: u64,
    /// The node's region, or empty if none is configured.
    pub region: String,
    /// The node's failure domain, or empty if none is configured.
    pub zone: String,
    /// The number of virtual nodes (vnodes) that the node has on the ring, already scaled by the
    /// node's capacity.
    pub vnodes: u32,
    /// A hash of the member list as this node knows it. Nodes compare digests to detect that their
    /// member lists differ.
    pub members_digest: u64,
    /// The version of the ring (ring epoch) that the node currently uses to serve requests.
    pub epoch: Epoch,
    /// The oldest ring version (ring epoch) that a client request in flight on the node may still
    /// be using.
    pub oldest_request_epoch: Epoch,
    /// The epoch of the newest reap floor that the node has applied. See
    /// [`coterie_core::cluster::system::member_report::MemberReport::floor_epoch`].
    pub floor_epoch: Epoch,
    /// The recent rate of client requests per second, for status output.
    pub load_per_second: u64,
    /// Whether the node holds all of its data. False while it is copying its partitions back from
    /// other nodes after data loss.
    pub complete: bool,
    /// The newest protocol version that the node supports.
    pub max_protocol_version: ProtocolVersion,
    /// Whether the node accepts only TLS connections.
    pub requires_tls: bool,
    /// The version of the list of built-in CAs that the node currently uses.
    pub ca_version: u64,
    /// The short fingerprints of the trusted CAs whose private keys the node can read. `None` until it
    /// has looked for them.
    pub ca_keys: Option<Vec<String>>,
    /// Whether the node has been drained for maintenance. A drained node should not serve clients
    /// or lead Raft groups.
    pub drained: bool,
    /// Whether the node's disk has stalled or is persistently slow. Such a node should not lead
    /// Raft groups.
    #[serde(default)]
    pub disk_stalled: bool,
    /// Whether the node's free disk space is below its reserve. Such a node should not lead Raft
    /// groups, and leaders do not rely on it to store new data.
    #[serde(default)]
    pub disk_full: bool,
}

/// A node as seen by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveredNode {
    /// The node's latest metadata.
    pub metadata: NodeMetadata,
    /// Whether the failure detector considers the node alive.
    pub alive: bool,
}

/// The health of the discovery mechanism itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveryHealth {
    /// The number of times that discovery was restarted after a failure.
    pub restarts: u64,
    /// A description of a persistent problem with discovery, if there is one. For example,
    /// discovery may be crashing repeatedly or receiving no valid messages.
    pub problem: Option<String>,
    /// The number of gossip messages that were rejected because they did not come from a cluster
    /// member.
    pub rejected: u64,
}

/// Discovers the other nodes of the cluster, and publishes this node's metadata to them.
pub trait Discovery: Send + Sync {
    /// Subscribes to the list of discovered nodes, which includes this node and is sorted by ID.
    fn watch_discovered_nodes(&self) -> watch::Receiver<Arc<Vec<DiscoveredNode>>>;

    /// Replaces this node's published metadata.
    fn publish_metadata(&self, metadata: NodeMetadata);

    /// Returns the health of the discovery mechanism.
    fn health(&self) -> DiscoveryHealth {
        DiscoveryHealth::default()
    }
}
