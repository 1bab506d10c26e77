//! Status reports about a node, its members and its ring, shared by all APIs.
//!
//! The fields mirror the messages in `proto/admin.proto`, which documents them.

use std::fmt;
use std::net::SocketAddr;

use serde::Serialize;

use crate::types::{ClusterId, Epoch, Incarnation, NodeId, PartitionId, Token};

/// The node status shown by `coterie status`.
#[derive(Clone, Debug, Serialize)]
pub struct NodeStatus {
    pub binary_version: &'static str,
    pub cluster_id: Option<ClusterId>,
    pub node_id: NodeId,
    pub name: String,
    pub incarnation: Incarnation,
    pub serving: Readiness,
    pub quorums: Option<QuorumAvailability>,
    pub members: Vec<MemberStatus>,
    pub ring: RingSummary,
    pub replication: ReplicationStatus,
    pub raft: RaftStatus,
    pub hot_keys: Vec<HotKey>,
    pub concurrent_writes_discarded: u64,
    pub activities: Vec<ActivityStatus>,
    pub warnings: Vec<String>,
}

/// Whether a node is ready to serve requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Readiness {
    pub ready: bool,
    /// If the node is not ready, the reason. If it is ready, a description of a problem that does
    /// not prevent it from serving, or an empty string.
    pub reason: String,
}

/// How many partitions have enough reachable replicas for reads and for writes. A partition is
/// readable if a read quorum (R) of its replicas is reachable, and writable if a write quorum (W)
/// is reachable. In both cases, a majority of its replicas must also be reachable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QuorumAvailability {
    pub partitions: u32,
    pub readable: u32,
    pub writable: u32,
    /// The names of the replicas that are unreachable or are rebuilding their data.
    pub missing: Vec<String>,
}

impl QuorumAvailability {
    /// Returns whether every partition is readable and writable.
    pub fn is_fully_available(&self) -> bool {
        self.readable.min(self.writable) == self.partitions
    }
}

impl fmt::Display for QuorumAvailability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let QuorumAvailability { partitions, readable, writable, missing } = self;
        let verb = |count| if count == 1 { "is" } else { "are" };
        match self.is_fully_available() {
            true => write!(f, "all {partitions} partitions are readable and writable at QUORUM")?,
            false => write!(
                f,
                "{readable} of {partitions} partitions {} readable and {writable} {} writable at \
                 QUORUM",
                verb(*readable),
                verb(*writable)
            )?,
        }
        match missing.as_slice() {
            [] => Ok(()),
            missing => write!(f, "; missing: {}", missing.join(", ")),
        }
    }
}

/// The status of a member, as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberStatus {
    pub node_id: NodeId,
    pub name: String,
    pub state: String,
    pub is_self: bool,
    pub connected: bool,
    pub peer_address: SocketAddr,
    pub client_address: SocketAddr,
    pub zone: String,
    pub vnodes: u32,
    pub partitions: u32,
    pub hint_bytes: u64,
    pub load_per_second: u64,
    /// Whether the member holds all of its data. False while it is rebuilding after data loss.
    pub complete: bool,
    /// Whether the member has the same member list as this node.
    pub agrees: bool,
    pub read_latency_us: u64,
    pub write_latency_us: u64,
    /// Whether the member is much slower than the fastest other replica.
    pub slow: bool,
    pub ring_state: &'static str,
}

/// Summary statistics of the ring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RingSummary {
    pub epoch: Epoch,
    pub partitions: u32,
    pub vnodes: u32,
    pub digest: String,
    /// The number of partitions that have yet to reach their target owners.
    pub moving: u32,
}

/// The replication factor (N), read quorum (R) and write quorum (W), both as configured and as
/// currently in effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicationStatus {
    pub replication_factor: u32,
    pub read_quorum: u32,
    pub write_quorum: u32,
    pub replicas_in_effect: u32,
    pub read_quorum_in_effect: u32,
    pub write_quorum_in_effect: u32,
}

/// Summary statistics of a node's Raft groups, at most half a second old.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RaftStatus {
    pub groups: u64,
    /// The number of groups that this node leads.
    pub led: u64,
    pub leaderless: u64,
    /// The number of requests that are waiting for a group on this node.
    pub waiting: u64,
    /// The number of replicas that are installing a snapshot.
    pub installing: u64,
    pub system_leader: Option<NodeId>,
    pub snapshots_sent: u64,
    pub snapshots_installed: u64,
}

/// A frequently requested key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HotKey {
    pub keyspace: String,
    pub key: String,
    pub requests_per_second: u64,
    pub share_percent: u32,
}

/// The status of a background activity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ActivityStatus {
    pub name: &'static str,
    pub state: &'static str,
    pub detail: String,
}

/// The ring's members and partitions.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RingView {
    pub summary: RingSummary,
    pub members: Vec<MemberStatus>,
    pub partitions: Vec<PartitionView>,
}

/// The primary replicas of one partition, and the leader of its Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PartitionView {
    pub partition: PartitionId,
    pub primaries: Vec<NodeId>,
    pub leader: Option<NodeId>,
}

/// The token, partition and preference list of a key.
#[derive(Clone, Debug, Serialize)]
pub struct KeyOwners {
    pub key: String,
    pub token: Token,
    pub partition: PartitionId,
    pub owners: Vec<PreferenceListEntryView>,
}

/// One entry of a preference list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PreferenceListEntryView {
    pub node_id: NodeId,
    pub name: String,
    pub role: &'static str,
    pub state: String,
    pub client_address: SocketAddr,
}

/// A preview of a ring change that has not been committed.
#[derive(Clone, Debug, Serialize)]
pub struct RingChangePreview {
    pub epoch: Epoch,
    /// The number of partitions whose owners would change.
    pub partitions: usize,
    /// The number of partition replicas that would be created.
    pub copies: usize,
    pub bytes_estimated: u64,
    /// The number of Raft groups that would get a new replica.
    pub groups: usize,
    /// The partitions gained and lost, per node.
    pub shares: Vec<NodePartitionChangeView>,
    pub moves: Vec<PartitionMoveView>,
    /// Descriptions of the data that may be lost, per keyspace.
    pub at_risk: Vec<String>,
}

/// The number of partitions that one node would gain and lose in a previewed ring change.
#[derive(Clone, Debug, Serialize)]
pub struct NodePartitionChangeView {
    pub node_id: NodeId,
    pub name: String,
    pub gains: usize,
    pub loses: usize,
}

/// A partition that is moving between nodes.
#[derive(Clone, Debug, Serialize)]
pub struct PartitionMoveView {
    pub partition: PartitionId,
    pub to: Vec<NodeId>,
    pub from: Vec<NodeId>,
    pub phase: &'static str,
    /// The new owners that have not finished copying the partition.
    pub waiting: Vec<NodeId>,
}

/// The progress of partition transfers.
#[derive(Clone, Debug, Serialize)]
pub struct TransfersView {
    pub epoch: Epoch,
    /// Whether every partition is on its target owners.
    pub settled: bool,
    pub partitions: u32,
    /// The number of partitions whose transfer has not started.
    pub pending: usize,
    pub moves: Vec<PartitionMoveView>,
    /// The number of Raft groups whose replicas are not yet on their target nodes.
    pub groups: usize,
    pub members: Vec<MemberTransitionView>,
    pub bytes_received: u64,
}

/// The status of a member that is waiting to join the ring or is leaving it.
#[derive(Clone, Debug, Serialize)]
pub struct MemberTransitionView {
    pub node_id: NodeId,
    pub name: String,
    pub ring_state: &'static str,
    /// For a leaving member, a description of what it must still transfer to other nodes.
    pub holds: String,
}
