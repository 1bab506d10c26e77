//! Constants and types shared by both ends of a peer connection.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::cluster::compatibility::AdvertisedVersions;
use coterie_core::types::MAX_ROW_BYTES;
use coterie_core::types::{ClusterId, Incarnation, NodeId};

/// The shortest interval between pings on an idle connection, which applies in small clusters.
const MIN_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The longest interval between pings. It bounds how long a silent peer keeps its connection.
const MAX_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The number of pings per second that a node sends to all its peers together, if that is possible
/// within the bounds on the interval.
const PINGS_PER_SECOND: u64 = 16;

/// Returns how often a node with this many peers pings an idle connection. The interval of a
/// connection is fixed when the connection opens.
pub(crate) fn keep_alive_interval(peers: usize) -> Duration {
    let interval = Duration::from_millis(peers as u64 * 1000 / PINGS_PER_SECOND);
    interval.clamp(MIN_KEEP_ALIVE_INTERVAL, MAX_KEEP_ALIVE_INTERVAL)
}

/// How long to wait for a ping response before closing the connection.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long each end of a new peer stream waits for the other end's handshake message (`Hello`).
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The HTTP/2 flow control window of a stream.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// The HTTP/2 flow control window of a connection.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum size of an HTTP/2 DATA frame. It is large enough that most peer protocol frames (batches
/// of messages) fit in a single HTTP/2 frame, and small enough to show progress on a slow link.
pub const HTTP2_FRAME_BYTES: u32 = 64 << 10;

/// Maximum size of an incoming peer protocol frame (a batch of messages). The limit keeps a faulty
/// peer from exhausting this node's memory. It is much larger than a normal batch, so that a frame
/// with one large value or a page of rows still fits.
pub(crate) const MAX_PEER_FRAME_BYTES: usize = 64 << 20;

const _: () =
    assert!(MAX_ROW_BYTES + (1 << 20) < MAX_PEER_FRAME_BYTES, "a row must fit in a frame");

/// The information that a node sends about itself in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The ID of the cluster that the node belongs to.
    pub cluster_id: ClusterId,
    /// The ID that identifies the node within its cluster.
    pub node_id: NodeId,
    /// The incarnation of the node's data directory. It changes when the node loses its data.
    pub incarnation: Incarnation,
    /// The node's human-readable name.
    pub name: String,
    /// The node's region, or empty if it has none.
    pub region: String,
    /// The number of partitions in the ring. Nodes with different partition counts must not
    /// connect.
    pub partitions: u32,
    /// The configuration settings that should be the same on all nodes, as a map from setting name
    /// to value.
    pub settings: BTreeMap<String, String>,
    /// The protocol version that the node currently uses, and the newest version that its binary
    /// supports.
    pub versions: AdvertisedVersions,
}

/// Formats an error and its sources on one line, omitting repeated messages.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
