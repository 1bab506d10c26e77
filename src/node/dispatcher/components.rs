//! The components that a node has once it belongs to a cluster, grouped by subject.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::types::Moment;
use coterie_net::transport::Transport;
use parking_lot::Mutex;

use crate::backup::BackupWorker;
use crate::broadcast::SubscriptionRegistry;
use crate::dispatcher::broadcasts::BroadcastQueue;
use crate::dispatcher::leader_contact::LeaderContact;
use crate::peers::calls::PeerCalls;
use crate::peers::deferred_requests::DeferredRequests;
use crate::quorum::Coordinator;
use crate::quorum::anti_entropy::AntiEntropy;
use crate::quorum::copying::PartitionCopier;
use crate::quorum::feed::FeedService;
use crate::quorum::hints::HintedHandoff;
use crate::quorum::lists::ListService;
use crate::quorum::scans::ScanService;
use crate::quorum::tombstone_gc::TombstoneGc;
use crate::quorum::transfers::TransferReceiver;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::rollback::RollbackDetector;
use crate::replica::write_pacer::WritePacer;
use crate::shard::procedure_client::ProcedureClient;
use crate::shard::verifier::ReplicaVerifier;
use crate::system::GroupHandles;
use crate::topology::TopologyCell;
use crate::topology::members::MembershipTracker;

/// The components of a node that are created only after it has bootstrapped or joined a cluster.
pub struct ClusterComponents {
    pub(crate) transport: Arc<dyn Transport>,
    pub topology: Arc<TopologyCell>,
    pub members: Arc<MembershipTracker>,
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) rollback_detector: Arc<RollbackDetector>,
    pub(crate) backups: Arc<BackupWorker>,
    pub(crate) subscriptions: Arc<SubscriptionRegistry>,
    pub(crate) groups: GroupHandles,
    pub(crate) write_pacer: Arc<WritePacer>,
    pub(crate) lifecycle: NodeLifecycle,
    pub(crate) inbound: InboundState,
    pub(crate) quorum: QuorumComponents,
    pub(crate) shards: ShardComponents,
}

/// How far the node has come since its start, and whether it is about to stop.
pub(crate) struct NodeLifecycle {
    /// The time at which these components were attached to the dispatcher.
    pub(crate) attached_at: Moment,
    /// Whether the node is joining its cluster for the first time. Cleared once it has been
    /// admitted and the partition moves for its join have finished.
    pub(crate) is_joining: AtomicBool,
    /// What the node is waiting for after its start, or `None` once it has caught up.
    pub(crate) startup_wait: Mutex<Option<String>>,
    /// The most recent failure to query a seed or member while some member was disconnected.
    pub(crate) contact_error: Arc<Mutex<Option<String>>>,
    /// Whether an operator has allowed the node to become ready without reaching another member.
    pub(crate) may_serve_alone: AtomicBool,
    /// Whether the node's supervisor has announced that it is about to stop the node.
    pub(crate) is_stop_announced: AtomicBool,
    /// Whether the node has caught up with all changes to user permissions that were committed
    /// before the node started. Until it has, its copy of the permissions may be stale.
    pub(crate) permissions_current: AtomicBool,
}

/// The peer messages that wait to be handled, and what is known about their senders.
pub(crate) struct InboundState {
    pub(crate) non_member_warnings: Mutex<RateLimiter>,
    pub(crate) leader_contact: LeaderContact,
    /// Requests that are waiting for a newer topology.
    pub(crate) deferred: DeferredRequests,
    pub(crate) broadcasts: BroadcastQueue,
}

/// The components that serve, repair and move the partitions of quorum keyspaces.
pub(crate) struct QuorumComponents {
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) lists: Arc<ListService>,
    pub(crate) feeds: Arc<FeedService>,
    pub(crate) handoff: Arc<HintedHandoff>,
    pub(crate) scans: Arc<ScanService>,
    /// Rebuilds this node's partitions after data loss by copying their rows from other replicas.
    pub(crate) refill: Arc<PartitionCopier>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    /// Purges (reaps) old tombstones.
    pub(crate) reaper: Arc<TombstoneGc>,
    pub(crate) transfers: Arc<TransferReceiver>,
}

/// The components of strong keyspaces that run outside of the Raft drivers.
pub(crate) struct ShardComponents {
    pub(crate) verifier: Arc<ReplicaVerifier>,
    pub(crate) procedures: Arc<ProcedureClient>,
}
