//! Gossip metadata for tests.

use std::net::{Ipv4Addr, SocketAddr};

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::types::{Epoch, Incarnation, NodeId};

use super::NodeMetadata;

/// Returns the metadata that the node with this number would gossip.
pub fn test_node_metadata(node: u64) -> NodeMetadata {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    NodeMetadata {
        revision: 1,
        node_id: NodeId(node),
        incarnation: Incarnation(node),
        name: format!("node-{node}"),
        peer_address: address,
        client_address: address,
        region: String::new(),
        zone: String::new(),
        vnodes: 128,
        epoch: Epoch(3),
        oldest_request_epoch: Epoch(2),
        floor_epoch: Epoch(1),
        members_digest: 0,
        load_per_second: 0,
        complete: true,
        max_protocol_version: ProtocolVersion::NEWEST,
        requires_tls: false,
        ca_version: 0,
        ca_keys: None,
        drained: false,
        disk_stalled: false,
        disk_full: false,
    }
}
