//! The per-node status on which the leader of the system group bases its decisions.

use crate::protocol::compatibility::ProtocolVersion;
use crate::types::Epoch;

/// The status of a node. The leader of the system group uses it to decide when to advance partition
/// moves, protocol upgrades and CA rotations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberReport {
    /// The ring epoch with which the node serves requests.
    pub(crate) epoch: Epoch,
    /// Whether the failure detector considers the node alive.
    pub(crate) up: bool,
    /// The newest protocol version that the node supports.
    pub(crate) max_version: ProtocolVersion,
    /// Whether the node accepts only encrypted connections.
    pub(crate) requires_tls: bool,
    /// The revision (version number) of the cluster's CA state that the node has switched to.
    pub(crate) ca_revision: u64,
}
