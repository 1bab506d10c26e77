//! The two seams to other nodes: messages ([`Transport`], [`Inbox`]) and facts ([`Discovery`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::message::{Class, Message};
use crate::types::{Epoch, Incarnation, NodeId};

/// Why a message was not queued. It was certainly not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// No stream to that node stands.
    #[error("not connected to node {to}")]
    NotConnected {
        /// The addressee.
        to: NodeId,
    },
    /// The queue of the message's class is at its limit.
    #[error("the {class:?} queue to node {to} is full")]
    QueueFull {
        /// The addressee.
        to: NodeId,
        /// The full queue.
        class: Class,
    },
}

/// Carries messages to peers. Never blocks, never waits.
pub trait Transport: Send + Sync {
    /// Queues a message; it may still be lost with the connection.
    ///
    /// # Errors
    /// [`SendError`] when the message was certainly not sent.
    fn send(&self, to: NodeId, class: Class, message: Message) -> Result<(), SendError>;

    /// True while a stream to the node stands.
    fn is_connected(&self, to: NodeId) -> bool;

    /// Whether the certificate that a connected node has shown bears a key that the cluster has
    /// recorded for it. Where the cluster records no keys, it has no need to.
    fn is_known(&self, _node: NodeId) -> bool {
        true
    }

    /// The peers that ought to be connected, with their peer addresses; connections to those that
    /// were listed before and no longer are, are closed. (One never listed may be joining.)
    /// Called whenever membership, an address or the liveness of a peer changes.
    fn set_peers(&self, peers: &[(NodeId, SocketAddr)]);

    /// The nodes to refuse, each with the reason: their connections are closed, and new ones are
    /// not let in.
    fn set_refused(&self, _nodes: &BTreeMap<NodeId, &'static str>) {}

    /// The cluster's active protocol version, told to peers that shake hands from now on.
    fn set_active_version(&self, _version: ProtocolVersion) {}

    /// Counts for metrics, by peer.
    fn traffic(&self) -> Vec<(NodeId, PeerStats)> {
        Vec::new()
    }

    /// Peers that refuse this node or were refused by it, with the reason.
    fn refusals(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }

    /// Connected peers that have other settings than this node where all should be alike, in words.
    fn unlike(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Sees each message before it is queued, and may send others with it. Traces are made so.
pub(crate) trait Tap: Send + Sync {
    /// Sends a message by `queue`.
    fn send(
        &self,
        to: NodeId,
        message: Message,
        queue: &dyn Fn(Message) -> Result<(), SendError>,
    ) -> Result<(), SendError>;
}

/// Counts of one peer since this node started; they outlive its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    /// Whether a stream to it stands.
    pub connected: bool,
    /// Streams to it that stood; all but the first are reconnects.
    pub connects: u64,
    /// Frames handed to the stream.
    pub frames_sent: u64,
    /// Messages in them.
    pub messages_sent: u64,
    /// Messages that arrived.
    pub messages_received: u64,
    /// Messages that wait now, in order of [`Class::ALL`].
    pub queued: [usize; Class::ALL.len()],
}

/// The receiver of the messages that arrive. Must not block.
pub trait Inbox: Send + Sync {
    /// Messages of one frame from one peer; those of one kind and class in the order in which they
    /// were sent.
    fn on_messages(&self, from: NodeId, messages: Vec<Message>);

    /// A stream to the peer stands.
    fn on_connected(&self, peer: NodeId);

    /// The stream to the peer is gone; what was in flight may or may not have arrived.
    fn on_disconnected(&self, peer: NodeId);
}

/// Facts about one node that gossip carries. Small: all of them must fit a datagram.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The node.
    pub node_id: NodeId,
    /// The life of its data directory.
    pub incarnation: Incarnation,
    /// Its human name.
    pub name: String,
    /// Where peers reach it.
    pub peer_address: SocketAddr,
    /// Where clients reach it.
    pub client_address: SocketAddr,
    /// Grows each time the node starts: newer words replace older ones.
    pub revision: u64,
    /// Its failure domain; empty when none was given.
    pub zone: String,
    /// Its virtual nodes on the ring, already scaled by capacity.
    pub vnodes: u32,
    /// A digest of its member set; nodes that differ exchange their sets.
    pub members_digest: u64,
    /// The version of the ring by which it serves requests.
    #[serde(default)]
    pub epoch: Epoch,
    /// The earliest epoch in which a request of a client began that it still serves, or an earlier
    /// one; 0 of nodes that do not tell.
    #[serde(default)]
    pub requests_since: Epoch,
    /// Client requests per second that it lately served; for status pages.
    pub load_per_second: u64,
    /// False while it refills after a loss.
    pub complete: bool,
    /// The newest protocol version that it speaks.
    #[serde(default)]
    pub speaks: ProtocolVersion,
    /// Whether it takes encrypted connections only.
    #[serde(default)]
    pub encrypts: bool,
    /// The last change of the cluster's own authorities that it goes by; 0 where it does not tell.
    #[serde(default)]
    pub authorities: u64,
    /// Whether it is drained: it wants neither clients nor leaders.
    #[serde(default)]
    pub drained: bool,
}

/// One node as gossip sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sighting {
    /// The facts that the node last told about itself.
    pub facts: NodeFacts,
    /// Whether the failure detector holds it to be alive.
    pub alive: bool,
}

/// How discovery itself fares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// How often it had ended and was started anew.
    pub restarts: u64,
    /// Why it has been away for long, ends again and again, or hears nobody.
    pub trouble: Option<String>,
    /// How often somebody said something that no member can have said.
    pub refused: u64,
}

/// Facts about other nodes of the cluster, and this node's own for them.
pub trait Discovery: Send + Sync {
    /// The latest sightings, this node's own among them, by node id; changes wake the receiver.
    fn sightings(&self) -> watch::Receiver<Arc<Vec<Sighting>>>;

    /// Replaces what this node says of itself.
    fn publish(&self, facts: NodeFacts);

    /// How discovery itself fares.
    fn condition(&self) -> Condition {
        Condition::default()
    }
}
