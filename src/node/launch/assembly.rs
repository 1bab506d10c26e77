//! Builds a node from its components and attaches it to its cluster. Used by both production nodes
//! and simulations.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::config::{ClusterSettings, Config};
use crate::net::budget::ByteBudget;
use crate::net::connections::PortConnections;
use crate::net::transport::{Discovery, Inbox, NodeMetadata, Transport};
use crate::node::backups::{BackupWorker, MAX_CONCURRENT_PARTS};
use crate::node::context::audit::AuditLog;
use crate::node::context::identity::StartMode;
use crate::node::context::pacing::PacedRateLimiter;
use crate::node::context::start_error::StartError;
use crate::node::context::tasks::NodeTasks;
use crate::node::dispatcher::non_members::MemberFilter;
use crate::node::dispatcher::{ClusterComponents, Dispatcher};
use crate::node::hints::HintedHandoff;
use crate::node::partitions::anti_entropy::AntiEntropy;
use crate::node::partitions::copying::{CopyReason, PartitionCopier};
use crate::node::partitions::scans::ScanService;
use crate::node::partitions::tombstone_gc::TombstoneGc;
use crate::node::partitions::transfers::TransferReceiver;
use crate::node::peers::calls::PeerCalls;
use crate::node::peers::deferred_requests::DeferredRequests;
use crate::node::peers::pending::PendingOperations;
use crate::node::quorum::deadlines::DeadlineQueue;
use crate::node::quorum::lists::ListService;
use crate::node::quorum::{Coordinator, ReplicaLatencies};
use crate::node::raft::startup::{GroupHandles, start_groups};
use crate::node::replica::LocalNode;
use crate::node::replica::local::NodeResources;
use crate::node::replica::ownership_check::OwnershipCheckedReplica;
use crate::node::service::watch::WatchRegistry;
use crate::node::service::{Node, PeerShutdownFuture};
use crate::node::topology::TopologyCell;
use crate::node::topology::members::{MembershipDependencies, MembershipTracker};
use crate::protocol::access::{AccessControl, CaState};
use crate::protocol::membership::MemberSet;
use crate::protocol::system::{SystemRejection, SystemState};
use crate::storage::identity::NodeIdentity;
use crate::tls::NodeTls;
use crate::tls::key_dir::KeyDir;
use crate::types::{Epoch, Incarnation};

/// The network components and settings needed to attach a node to its cluster.
pub struct ClusterAttachment {
    /// Sends messages to peers.
    pub transport: Arc<dyn Transport>,
    /// Reports which nodes are alive.
    pub discovery: Arc<dyn Discovery>,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// The members reported by a seed, if the node is joining.
    pub seed_members: MemberSet,
    /// Whether the node is bootstrapping, joining or resuming.
    pub start_mode: StartMode,
    /// Shuts down the network. Awaited once when the node stops.
    pub close: PeerShutdownFuture,
}

impl Node {
    /// Opens and recovers a node's storage. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns [`StartError`] if the WAL, the hints or the identity file cannot be used.
    pub fn assemble(config: Config, parts: NodeResources) -> Result<Arc<Node>, StartError> {
        let tls = NodeTls::open(config.tls.clone())
            .map_err(|error| StartError::with_message("cannot load the TLS certificates", error))?;
        let open = |path: &PathBuf| {
            let context = format!("cannot open the audit log {} (--audit-log)", path.display());
            let opened = AuditLog::open(path, &config.name, &parts.env);
            opened.map_err(|error| StartError::new(&context, &error))
        };
        let audit = config.audit.log.as_ref().map(open).transpose()?;
        let local = LocalNode::open(&config, parts, tls.node_name().map(|name| name.node))?;
        let pending = ByteBudget::new(config.limits.effective_max_pending_bytes());
        Ok(Arc::new(Node {
            clients: PortConnections::new(config.limits.max_connections, pending),
            watches: WatchRegistry::new(local.live.max_watches.clone()),
            config,
            settings: OnceLock::new(),
            local,
            tasks: Arc::new(NodeTasks::new()),
            dispatcher: Arc::new(Dispatcher::default()),
            tls,
            audit,
            sizes: Arc::default(),
            samples: Mutex::default(),
            backup_runs: Mutex::default(),
            close: Mutex::default(),
            not_joined_reason: Mutex::new("node has not joined a cluster yet".to_owned()),
        }))
    }

    /// Returns the inbox to which the transport delivers incoming messages.
    pub fn inbox(&self) -> Arc<dyn Inbox> {
        Arc::clone(&self.dispatcher) as Arc<dyn Inbox>
    }

    /// Returns the initial metadata that the node gossips about itself.
    pub fn initial_gossip_metadata(&self) -> NodeMetadata {
        let config = &self.config;
        let identity = &self.local.identity;
        NodeMetadata {
            node_id: identity.node_id(),
            incarnation: identity.incarnation(),
            revision: identity.startup_count(),
            name: config.name.clone(),
            peer_address: config.peer_advertise.unwrap_or(config.peer_listen),
            client_address: config.advertise.unwrap_or(config.listen),
            zone: config.zone.clone(),
            vnodes: vnode_count_for_capacity(config.vnodes, config.capacity),
            members_digest: 0,
            epoch: Epoch(0),
            oldest_request_epoch: Epoch(0),
            load_per_second: 0,
            complete: !self.local.health.is_rebuilding(),
            max_protocol_version: config.max_protocol_version,
            requires_tls: self.tls.is_required(),
            ca_version: 0,
            drained: false,
        }
    }

    /// Attaches the node to its cluster: persists the cluster settings, creates the components that
    /// need a cluster, and spawns the background tasks. Must be called from within a Tokio runtime.
    ///
    /// # Errors
    /// Returns [`StartError`] if the cluster settings are invalid or cannot be persisted.
    pub fn attach_to_cluster(
        self: &Arc<Self>,
        attachment: ClusterAttachment,
    ) -> Result<(), StartError> {
        let ClusterAttachment { transport, discovery, settings, seed_members, start_mode, close } =
            attachment;
        // Persist the cluster settings before anything else, so that after a crash the node resumes
        // this cluster instead of bootstrapping another one.
        let set_cluster = |identity: &mut NodeIdentity| {
            identity.cluster = Some(settings.clone());
            identity.is_bootstrap_node |= start_mode == StartMode::Bootstrapping;
            if start_mode == StartMode::Joining {
                identity.members = seed_members.clone();
            }
        };
        self.local
            .identity
            .update(set_cluster)
            .map_err(|error| StartError::new("cannot persist the cluster settings", &error))?;
        let known_members = self.local.identity.get().members;
        let dependencies = MembershipDependencies {
            env: Arc::clone(&self.local.env),
            transport: Arc::clone(&transport),
            discovery,
            identity: Arc::clone(&self.local.identity),
            health: Arc::clone(&self.local.health),
        };
        let (members, topology) = MembershipTracker::new(
            &settings,
            known_members,
            self.initial_gossip_metadata(),
            dependencies,
        )
        .map_err(|error| {
            StartError::new("cannot build a ring from the cluster settings", &error)
        })?;
        let bootstrap_state = self.system_state_for_bootstrap(&settings, start_mode);
        let local_id = self.local.identity.node_id();
        let calls = PeerCalls::new(Arc::clone(&self.local.env), Arc::clone(&transport));
        let calls = Arc::new(calls);
        let (drivers, groups) = start_groups(
            &self.local,
            local_id,
            &calls,
            &topology,
            &self.tasks,
            self.config.groups,
            bootstrap_state,
        )?;
        // Apply the system state recovered from disk before any request is served.
        if let Some(state) = groups.gateway.durable_system_state() {
            members.on_system_state(&state);
        }
        let attached =
            self.build_cluster_components(calls, Arc::new(members), topology, groups, start_mode);
        *self.close.lock() = Some(close);
        let first = self.dispatcher.attached.set(attached).is_ok();
        assert!(first, "invariant: a node is attached to its cluster only once");
        self.spawn_background_tasks(drivers);
        Ok(())
    }

    /// Creates and connects the components that can only exist once the node belongs to a cluster.
    fn build_cluster_components(
        &self,
        calls: Arc<PeerCalls>,
        members: Arc<MembershipTracker>,
        topology: Arc<TopologyCell>,
        groups: GroupHandles,
        start_mode: StartMode,
    ) -> ClusterComponents {
        let local = &self.local;
        let transport = Arc::clone(&calls.transport);
        let reap_after = self.config.anti_entropy.reap_after;
        let ownership =
            Arc::new(OwnershipCheckedReplica::new(&topology, local, reap_after, &self.tasks));
        let handoff = HintedHandoff::new(&transport, &members, &ownership);
        let bytes_per_second = &local.live.transfer_bytes_per_second;
        let copy_rate = || PacedRateLimiter::new(&local.admission.pacing, bytes_per_second);
        let copier = |reason| PartitionCopier::new(&ownership, &calls, copy_rate(), reason);
        let anti_entropy = AntiEntropy::new(&calls, &ownership, &handoff);
        let reaper = TombstoneGc {
            gate: Arc::clone(&ownership),
            anti_entropy: Arc::clone(&anti_entropy),
            groups: groups.clone(),
            gc_state: Mutex::default(),
        };
        let backups = BackupWorker {
            ownership: Arc::clone(&ownership),
            coordinator: self.build_coordinator(&calls, &ownership, &handoff),
            lists: Arc::new(ListService::new(&ownership, &calls)),
            groups: groups.clone(),
            rate: copy_rate(),
            config: self.config.clone(),
            permits: Semaphore::new(MAX_CONCURRENT_PARTS),
        };
        ClusterComponents {
            attached_at: local.env.now(),
            is_joining: AtomicBool::new(start_mode == StartMode::Joining),
            permissions_current: AtomicBool::new(start_mode == StartMode::Bootstrapping),
            member_filter: MemberFilter::new(local.env.now()),
            deferred: DeferredRequests::new(
                Arc::clone(&local.env),
                Arc::clone(&self.clients.pending),
            ),
            lists: Arc::clone(&backups.lists),
            scans: ScanService::new(&ownership, &calls, copy_rate()),
            coordinator: Arc::clone(&backups.coordinator),
            refill: Arc::new(copier(CopyReason::Refill)),
            reaper: Arc::new(reaper),
            transfers: Arc::new(TransferReceiver {
                members: Arc::clone(&members),
                groups: groups.clone(),
                copier: copier(CopyReason::Transfer),
                incoming: Mutex::default(),
            }),
            backups: Arc::new(backups),
            anti_entropy,
            transport,
            topology,
            members,
            ownership,
            calls,
            handoff,
            groups,
        }
    }

    /// Returns the initial system state if this node should bootstrap the cluster, and `None`
    /// otherwise.
    ///
    /// A bootstrap node creates this state on its first start. The state is also returned after a
    /// restart for as long as no other node has joined, in case the node stopped before the state
    /// was durable.
    fn system_state_for_bootstrap(
        &self,
        settings: &ClusterSettings,
        start_mode: StartMode,
    ) -> Option<Result<SystemState, SystemRejection>> {
        let identity = self.local.identity.get();
        let alone = identity.members.iter().all(|(node, _)| node == identity.node_id);
        let should_bootstrap =
            start_mode == StartMode::Bootstrapping || (identity.is_bootstrap_node && alone);
        let member = crate::node::topology::members::to_member(&self.initial_gossip_metadata());
        let version = self.config.max_protocol_version;
        // A secure cluster requires authentication from the start.
        let access = match self.tls.node_name() {
            Some(name) => {
                let ca = KeyDir::new(&self.config.data_dir).trusted_cas();
                let access = AccessControl::bootstrap(CaState::bootstrap(ca, name.node));
                access.with_node_key(name.node, self.tls.local_certificate().key_hash)
            }
            None if self.config.enrollment.secure => AccessControl::bootstrap(CaState::default()),
            None => AccessControl::default(),
        };
        let state = SystemState::bootstrap(settings, identity.node_id, member, version);
        should_bootstrap.then(|| state.map(|state| state.with_access(access)))
    }

    fn build_coordinator(
        &self,
        calls: &Arc<PeerCalls>,
        ownership: &Arc<OwnershipCheckedReplica>,
        handoff: &Arc<HintedHandoff>,
    ) -> Arc<Coordinator> {
        let local = &self.local;
        Arc::new_cyclic(|weak_self| Coordinator {
            weak_self: Weak::clone(weak_self),
            incarnation: incarnation_for_process_run(
                local.identity.incarnation(),
                local.identity.startup_count(),
            ),
            max_request_timeout: self.config.limits.max_request_timeout,
            sloppy: self.config.sloppy,
            gate: Arc::clone(ownership),
            handoff: Arc::clone(handoff),
            latencies: ReplicaLatencies::default(),
            deadlines: DeadlineQueue::new(),
            writes: PendingOperations::new(local.env.random()),
            reads: PendingOperations::new(local.env.random()),
            calls: Arc::clone(calls),
            awaiting_replicas: Mutex::default(),
        })
    }
}

/// Derives the incarnation number for this run of the process. The inputs are the node's stored
/// `incarnation` and its start count, `generation`. Whenever this node coordinates a write, the
/// number becomes part of the write's version.
///
/// A coordinator that is not a replica of a key does not persist the timestamps that it issues for
/// that key. After a restart with its clock set back, it can therefore issue the same timestamp
/// twice. A distinct incarnation for each run keeps the two versions distinct.
fn incarnation_for_process_run(incarnation: Incarnation, generation: u64) -> Incarnation {
    // Fibonacci hashing (Knuth, "The Art of Computer Programming", vol. 3, section 6.4) spreads
    // successive generations over all bits.
    Incarnation(incarnation.0 ^ generation.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Returns a node's vnode count: `vnodes` scaled by `capacity`, and at least 1.
fn vnode_count_for_capacity(vnodes: u32, capacity: f64) -> u32 {
    let scaled = (f64::from(vnodes) * capacity).round();
    (scaled as u32).max(1)
}

#[cfg(test)]
mod tests {
    use super::{Incarnation, incarnation_for_process_run, vnode_count_for_capacity};

    #[test]
    fn each_process_run_has_a_distinct_incarnation_number() {
        let incarnation = Incarnation(7);
        assert_ne!(
            incarnation_for_process_run(incarnation, 1),
            incarnation_for_process_run(incarnation, 2)
        );
        assert_ne!(
            incarnation_for_process_run(incarnation, 1),
            incarnation_for_process_run(Incarnation(8), 1)
        );
    }

    #[test]
    fn vnode_count_scales_with_capacity_and_is_at_least_one() {
        assert_eq!(vnode_count_for_capacity(128, 1.0), 128);
        assert_eq!(vnode_count_for_capacity(128, 2.5), 320);
        assert_eq!(vnode_count_for_capacity(128, 0.001), 1);
    }
}
