//! Attaches a node to its cluster and builds the components that need a cluster. Used by both
//! production nodes and simulations.

use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Weak};

use coterie_core::cluster::access::{AccessControl, CaState};
use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::cluster::system::{SystemRejection, SystemState};
use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::quorum::selection::ReplicaSelector;
use coterie_core::types::Incarnation;
use coterie_net::transport::{Discovery, Transport};
use coterie_storage::identity::NodeIdentity;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backup::journal::JournalReader;
use crate::backup::{BackupWorker, MAX_CONCURRENT_PACKS, MAX_CONCURRENT_PARTS};
use crate::config::Config;
use crate::context::identity::StartMode;
use crate::context::pacing::PacedRateLimiter;
use crate::context::start_error::StartError;
use crate::dispatcher::ClusterComponents;
use crate::dispatcher::broadcasts::BroadcastQueue;
use crate::dispatcher::components::{
    InboundState, NodeLifecycle, QuorumComponents, ShardComponents,
};
use crate::dispatcher::leader_contact::LeaderContact;
use crate::dispatcher::non_members::NON_MEMBER_LOG_INTERVAL;
use crate::driver::startup::start_groups;
use crate::launch::activities::spawn_background_tasks;
use crate::launch::enrollment::must_be_secure;
use crate::peers::calls::PeerCalls;
use crate::peers::deferred_requests::DeferredRequests;
use crate::peers::pending::PendingOperations;
use crate::quorum::Coordinator;
use crate::quorum::anti_entropy::AntiEntropy;
use crate::quorum::copying::{CopyReason, PartitionCopier};
use crate::quorum::deadlines::DeadlineTimer;
use crate::quorum::feed::FeedService;
use crate::quorum::hints::HintedHandoff;
use crate::quorum::lists::ListService;
use crate::quorum::scans::ScanService;
use crate::quorum::tombstone_gc::TombstoneGc;
use crate::quorum::transfers::TransferReceiver;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::rollback::RollbackDetector;
use crate::service::{Node, PeerShutdownFuture};
use crate::shard::procedure_client::ProcedureClient;
use crate::shard::verifier::ReplicaVerifier;
use crate::system::GroupHandles;
use crate::topology::TopologyCell;
use crate::topology::members::{MembershipDependencies, MembershipTracker};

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

/// Attaches the node to its cluster: persists the cluster settings, creates the components that
/// need a cluster, and spawns the background tasks. Must be called from within a Tokio runtime.
///
/// # Errors
/// Returns [`StartError`] if the cluster settings are invalid or cannot be persisted.
pub fn attach_to_cluster(
    node: &Arc<Node>,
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
    node.local
        .identity
        .update(set_cluster)
        .map_err(|error| StartError::new("cannot persist the cluster settings", &error))?;
    let known_members = node.local.identity.get().members;
    let dependencies = MembershipDependencies {
        env: Arc::clone(&node.local.env),
        clock: Arc::clone(&node.local.clock),
        transport: Arc::clone(&transport),
        discovery,
        identity: Arc::clone(&node.local.identity),
        health: Arc::clone(&node.local.health),
    };
    let (members, topology) = MembershipTracker::new(
        &settings,
        known_members,
        node.cluster.initial_gossip_metadata(),
        dependencies,
    )
    .map_err(|error| StartError::new("cannot build a ring from the cluster settings", &error))?;
    let bootstrap_state = system_state_for_bootstrap(node, &settings, start_mode);
    let local_id = node.local.identity.node_id();
    let calls = PeerCalls::new(Arc::clone(&node.local.env), Arc::clone(&transport));
    let calls = Arc::new(calls);
    let (drivers, groups) = start_groups(
        &node.local,
        local_id,
        &calls,
        &topology,
        &node.tasks,
        &node.config,
        bootstrap_state,
    )?;
    // Apply the system state recovered from disk before any request is served.
    if let Some(state) = groups.gateway.durable_system_state() {
        members.on_system_state(&state);
    }
    node.local.committer.journal.attach(&topology, &node.local.identity);
    let attached =
        build_cluster_components(node, calls, Arc::new(members), topology, groups, start_mode);
    *node.close.lock() = Some(close);
    let first = node.dispatcher.attached.set(attached).is_ok();
    assert!(first, "invariant: a node is attached to its cluster only once");
    node.reports.serve_report_requests();
    spawn_background_tasks(node, drivers);
    Ok(())
}

/// Creates and connects the components that can only exist once the node belongs to a cluster.
fn build_cluster_components(
    node: &Node,
    calls: Arc<PeerCalls>,
    members: Arc<MembershipTracker>,
    topology: Arc<TopologyCell>,
    groups: GroupHandles,
    start_mode: StartMode,
) -> ClusterComponents {
    let local = &node.local;
    let transport = Arc::clone(&calls.transport);
    let reap_after = node.config.anti_entropy.reap_after;
    let ownership = Arc::new(OwnershipCheckedReplica::new(
        &topology,
        local,
        reap_after,
        node.config.limits.max_value_bytes,
        &node.tasks,
    ));
    let handoff = HintedHandoff::new(&transport, &members, &ownership);
    let bytes_per_second = &local.live.transfer_bytes_per_second;
    let copy_rate = || PacedRateLimiter::new(&local.admission.pacing, bytes_per_second);
    let write_pacer = Arc::clone(&groups.write_pacer);
    let copier =
        |reason| PartitionCopier::new(&ownership, &calls, &write_pacer, copy_rate(), reason);
    let scrub_interval = node.config.anti_entropy.scrub_interval;
    let anti_entropy = AntiEntropy::new(&calls, &ownership, &node.workers);
    let events = Arc::clone(&node.reports.events);
    let verifier = ReplicaVerifier::new(
        local,
        &groups.client,
        node.config.name.clone(),
        events,
        scrub_interval,
    );
    let verifier = Arc::new(verifier);
    let reaper = TombstoneGc {
        ownership: Arc::clone(&ownership),
        anti_entropy: Arc::clone(&anti_entropy),
        groups: groups.clone(),
        gc_state: Mutex::default(),
    };
    let procedures = Arc::new(ProcedureClient::new(&groups.client, &local.clock));
    let backups = BackupWorker {
        verifier: Arc::clone(&verifier),
        ownership: Arc::clone(&ownership),
        coordinator: build_coordinator(node, &calls, &ownership, &handoff),
        lists: Arc::new(ListService::new(&ownership, &calls)),
        groups: groups.clone(),
        write_pacer: Arc::clone(&write_pacer),
        rate: copy_rate(),
        config: Config::clone(&node.config),
        permits: Semaphore::new(MAX_CONCURRENT_PARTS),
        pack_permits: Semaphore::new(MAX_CONCURRENT_PACKS),
        open_copies: Arc::default(),
        calls: Arc::clone(&calls),
        repositories: Arc::default(),
        sizes: Arc::clone(&node.reports.sizes),
        journal: JournalReader::new(&ownership, node.config.memory),
    };
    let lifecycle = NodeLifecycle {
        attached_at: local.env.now(),
        is_joining: AtomicBool::new(start_mode == StartMode::Joining),
        startup_wait: Mutex::new(Some("contacting the other nodes".to_owned())),
        contact_error: Arc::default(),
        may_serve_alone: AtomicBool::new(false),
        is_stop_announced: AtomicBool::new(false),
        permissions_current: AtomicBool::new(start_mode == StartMode::Bootstrapping),
    };
    let inbound = InboundState {
        non_member_warnings: Mutex::new(RateLimiter::once_per(NON_MEMBER_LOG_INTERVAL)),
        leader_contact: LeaderContact::default(),
        deferred: DeferredRequests::new(Arc::clone(&local.env), Arc::clone(&node.clients.pending)),
        broadcasts: BroadcastQueue::new(node.config.limits.effective_max_pending_bytes() / 2),
    };
    let quorum = QuorumComponents {
        coordinator: Arc::clone(&backups.coordinator),
        lists: Arc::clone(&backups.lists),
        feeds: Arc::new(FeedService::new(&ownership, &calls)),
        handoff,
        scans: ScanService::new(&ownership, &calls, copy_rate()),
        refill: Arc::new(copier(CopyReason::Refill)),
        anti_entropy,
        reaper: Arc::new(reaper),
        transfers: Arc::new(TransferReceiver {
            members: Arc::clone(&members),
            groups: groups.clone(),
            copier: copier(CopyReason::Transfer),
            incoming: Mutex::default(),
        }),
    };
    let shards = ShardComponents { verifier, procedures };
    ClusterComponents {
        rollback_detector: Arc::new(RollbackDetector {
            local: Arc::clone(local),
            transport: Arc::clone(&transport),
            topology: Arc::clone(&topology),
            tasks: Arc::clone(&node.tasks),
            generation: local.identity.startup_count(),
            positions: Mutex::default(),
        }),
        backups: Arc::new(backups),
        subscriptions: Arc::clone(&node.broadcasts.registry),
        write_pacer,
        transport,
        topology,
        members,
        ownership,
        calls,
        groups,
        lifecycle,
        inbound,
        quorum,
        shards,
    }
}

/// Returns the initial system state if this node should bootstrap the cluster, and `None`
/// otherwise.
///
/// A bootstrap node creates this state on its first start. The state is also returned after a
/// restart for as long as no other node has joined, in case the node stopped before the state
/// was durable.
fn system_state_for_bootstrap(
    node: &Node,
    settings: &ClusterSettings,
    start_mode: StartMode,
) -> Option<Result<SystemState, SystemRejection>> {
    let identity = node.local.identity.get();
    let alone = identity.members.iter().all(|(member, _)| member == identity.node_id);
    let should_bootstrap =
        start_mode == StartMode::Bootstrapping || (identity.is_bootstrap_node && alone);
    let member = crate::topology::members::to_member(&node.cluster.initial_gossip_metadata());
    let version = node.config.max_protocol_version;
    // A secure cluster requires authentication from the start.
    let access = match node.tls.node_name() {
        Some(name) => {
            let ca = node.config.key_dir().trusted_cas();
            let mut access = AccessControl::bootstrap(CaState::bootstrap(ca, name.node));
            if let Some(token) = node.config.enrollment.generated_token() {
                access.register_generated_token(&token, node.local.env.wall_ms());
            }
            access.with_node_key(name.node, node.tls.local_certificate().key_hash)
        }
        None if node.tls.is_required() && must_be_secure(&node.config) => {
            AccessControl::bootstrap(CaState::default())
        }
        None => AccessControl::default(),
    };
    let state = SystemState::bootstrap(settings, identity.node_id, member, version);
    let expected_nodes = node.config.expected_nodes.unwrap_or(identity.bootstrap_voters.max(1));
    let state = state.map(|state| state.with_expected_nodes(expected_nodes));
    should_bootstrap.then(|| state.map(|state| state.with_access(access)))
}

fn build_coordinator(
    node: &Node,
    calls: &Arc<PeerCalls>,
    ownership: &Arc<OwnershipCheckedReplica>,
    handoff: &Arc<HintedHandoff>,
) -> Arc<Coordinator> {
    let local = &node.local;
    Arc::new_cyclic(|weak_self| Coordinator {
        weak_self: Weak::clone(weak_self),
        incarnation: incarnation_for_process_run(
            local.identity.incarnation(),
            local.identity.startup_count(),
        ),
        max_request_timeout: node.config.limits.max_request_timeout,
        sloppy: node.config.sloppy,
        ownership: Arc::clone(ownership),
        handoff: Arc::clone(handoff),
        selector: Mutex::new(ReplicaSelector::new(ownership.local_id)),
        contended_puts: AtomicU32::new(0),
        missed_writes: Mutex::default(),
        skipped_by_fills: Mutex::default(),
        suspect_forwarders: Mutex::default(),
        deadlines: DeadlineTimer::new(),
        writes: PendingOperations::new(local.env.random()),
        reads: PendingOperations::new(local.env.random()),
        calls: Arc::clone(calls),
        awaiting_replicas: Mutex::default(),
    })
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

#[cfg(test)]
mod tests {
    use super::{Incarnation, incarnation_for_process_run};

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
}
