//! The cluster's members.
//!
//! [`MemberSet`] is the membership as committed by the system group, the Raft group that stores
//! cluster metadata. Nodes compare digests of their member sets to detect when a set is outdated.

pub mod liveness;
pub mod rotation;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use coterie_primitives::placement::murmur3;
use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, NodeId};

/// The metadata of a member, as needed by the ring and the transport.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The incarnation of the node's data directory. It changes when the node loses its data.
    pub incarnation: Incarnation,
    /// The version of this metadata, which increases every time the member updates it. Metadata
    /// with a higher revision replaces metadata with a lower one.
    pub revision: u64,
    /// The human-readable name.
    pub name: String,
    /// The region, or empty if there is none. Latency between the nodes of a region is low.
    #[serde(default)]
    pub region: String,
    /// The failure domain within the region, or empty if there is none.
    pub zone: String,
    /// The number of virtual nodes.
    pub vnodes: u32,
    /// The address for connections from peers.
    pub peer_address: SocketAddr,
    /// The address for connections from clients.
    pub client_address: SocketAddr,
}

/// The current members, and the IDs of removed nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSet {
    /// The members by node ID.
    pub members: BTreeMap<NodeId, Member>,
    /// The removed nodes, which can never rejoin. The set is never pruned, because each entry takes
    /// only 8 bytes.
    pub removed: BTreeSet<NodeId>,
}

impl MemberSet {
    /// Returns whether the node has been removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    /// Returns a platform-independent hash of the set. Equal sets have equal digests.
    pub fn digest(&self) -> u64 {
        let mut bytes = Vec::new();
        write_u64(&mut bytes, self.members.len() as u64);
        for (node, member) in &self.members {
            write_u64(&mut bytes, node.0);
            member.append_digest_input(&mut bytes);
        }
        for node in &self.removed {
            write_u64(&mut bytes, node.0);
        }
        (murmur3(&bytes) >> 64) as u64
    }

    /// Returns the metadata of a member, or `None` if the node is not a member.
    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Iterates over the members in order of node ID.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().map(|(node, member)| (*node, member))
    }
}

impl Member {
    /// Appends every field of the member to `bytes`, as input for the digest. Strings are
    /// length-prefixed, so that different members have different encodings.
    fn append_digest_input(&self, bytes: &mut Vec<u8>) {
        write_u64(bytes, self.incarnation.0);
        write_u64(bytes, self.revision);
        write_str(bytes, &self.name);
        write_str(bytes, &self.zone);
        write_u64(bytes, u64::from(self.vnodes));
        write_str(bytes, &self.peer_address.to_string());
        write_str(bytes, &self.client_address.to_string());
        // An empty region is omitted, because the digest of existing member sets must not change.
        if !self.region.is_empty() {
            write_str(bytes, &self.region);
        }
    }
}

fn write_u64(bytes: &mut Vec<u8>, number: u64) {
    bytes.extend_from_slice(&number.to_be_bytes());
}

fn write_str(bytes: &mut Vec<u8>, text: &str) {
    write_u64(bytes, text.len() as u64);
    bytes.extend_from_slice(text.as_bytes());
}
