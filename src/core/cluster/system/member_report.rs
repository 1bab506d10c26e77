//! The per-node status on which the leader of the system group bases its decisions.

use crate::cluster::compatibility::ProtocolVersion;
use crate::types::Epoch;

/// The status of a node. The leader of the system group uses it to decide when to advance partition
/// moves, protocol upgrades and CA rotations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    /// The ring epoch with which the node serves requests.
    pub epoch: Epoch,
    /// The epoch of the newest reap floor that the node has applied. Its fence is at least as high
    /// as every floor up to that epoch, and it has no rows that predate a floor which rose without
    /// it.
    pub floor_epoch: Epoch,
    /// Whether the failure detector considers the node alive.
    pub up: bool,
    /// The newest protocol version that the node supports.
    pub max_version: ProtocolVersion,
    /// Whether the node accepts only encrypted connections.
    pub requires_tls: bool,
    /// The revision (version number) of the cluster's CA state that the node has switched to.
    pub ca_revision: u64,
}
