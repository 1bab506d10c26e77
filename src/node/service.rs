//! The running node: the entry point that the gRPC, HTTP and Redis APIs call into.
//!
//! [`Node`] is defined here. Its methods are grouped by topic in the submodules. [`Node::call`]
//! handles ordinary key-value requests.

pub mod access;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod call;
pub mod drain;
pub(crate) mod enrollment;
pub(crate) mod inspection;
pub mod listing;
pub(crate) mod overview;
pub(crate) mod recovery;
pub mod repair;
pub(crate) mod report;
pub mod ring_admin;
mod settings;
pub(crate) mod upgrade;
pub mod watch;

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;

use self::drain::DRAINED_REASON;
use self::watch::WatchRegistry;
use crate::backup::BackupProgress;
use crate::config::running::RunningSettings;
use crate::config::{Config, Limits};
use crate::net::connections::PortConnections;
use crate::node::context::audit::AuditLog;
use crate::node::context::status::Readiness;
use crate::node::context::tasks::NodeTasks;
use crate::node::dispatcher::{ClusterComponents, Dispatcher};
use crate::node::partitions::sizes::SizeEstimator;
use crate::node::raft::report::GroupStatus;
use crate::node::raft::strong::StrongKeyspaceCoordinator;
use crate::node::raft::system::SYSTEM_PROPOSAL_TIMEOUT;
use crate::node::replica::LocalNode;
use crate::overview::load::LoadHistory;
use crate::overview::tasks::TaskTracker;
use crate::protocol::kv::RequestError;
use crate::protocol::membership::MemberSet;
use crate::protocol::ring::Ring;
use crate::protocol::system::keyspace::Keyspace;
use crate::protocol::system::{SystemCommand, SystemReply, SystemState};
use crate::storage::store::Store;
use crate::tls::NodeTls;
use crate::types::{GroupId, Key, Moment, NodeId};

/// How long a node that has just started waits to connect to a quorum of peers. After this time it
/// reports that it is ready even without a quorum, because it can still serve reads at level ONE.
const STARTUP_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// A running node.
pub struct Node {
    /// The configuration at startup. Settings that can change at runtime are in `local.live`.
    pub(crate) config: Config,
    /// The source of each setting, and the changes made to settings at runtime. Set only if the
    /// node was started by `coterie serve`.
    pub(crate) settings: OnceLock<RunningSettings>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) tasks: Arc<NodeTasks>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    /// The open connections on the client port.
    pub(crate) clients: Arc<PortConnections>,
    pub(crate) watches: WatchRegistry,
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) sizes: Arc<SizeEstimator>,
    /// Recent samples of the node's counters, and the progress of its long-running tasks.
    pub(crate) samples: Mutex<(LoadHistory, TaskTracker)>,
    pub(crate) backup_runs: Mutex<Vec<TrackedBackupOperation>>,
    /// Why the node has not joined a cluster yet.
    pub(crate) not_joined_reason: Mutex<String>,
    /// A future that shuts down the peer network. Set once the node has joined a cluster.
    pub(crate) close: Mutex<Option<PeerShutdownFuture>>,
}

/// A backup, restore or verification that this node coordinates. The string names the kind of
/// operation. The weak reference points to the operation's progress, and becomes invalid when the
/// operation ends.
type TrackedBackupOperation = (&'static str, Weak<Mutex<BackupProgress>>);

/// A future that shuts down a node's peer network.
pub type PeerShutdownFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Node {
    /// Proposes a change of cluster metadata, such as creating a keyspace, to the system group (the
    /// Raft group that stores the metadata), and waits until the change is committed.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] or [`RequestError::Rejected`] if the system group rejects the
    /// command. Other errors explain why it could not be committed.
    pub async fn propose(&self, command: SystemCommand) -> Result<SystemReply, RequestError> {
        let attached = self.require_cluster_components()?;
        attached.groups.system.propose(command, SYSTEM_PROPOSAL_TIMEOUT).await
    }

    /// Like [`Node::propose`], but also waits until this node has applied the change.
    ///
    /// `find_result` receives the reply and the local system state, and returns `Some` once the
    /// state reflects the change.
    ///
    /// # Errors
    /// Same as [`Node::propose`], and [`RequestError::OutcomeUnknown`] if the change is not applied
    /// locally before the timeout.
    pub async fn propose_and_wait_until_applied<T>(
        &self,
        command: SystemCommand,
        timeout: Option<Duration>,
        find_result: impl Fn(&SystemReply, &SystemState) -> Option<T>,
    ) -> Result<T, RequestError> {
        let attached = self.require_cluster_components()?;
        let started = self.local.env.now();
        let timeout = timeout.unwrap_or(SYSTEM_PROPOSAL_TIMEOUT);
        let reply = attached.groups.system.propose(command, timeout).await?;
        let applied = self
            .wait_for_system_state(attached, started + timeout, |state| find_result(&reply, state))
            .await;
        let waited_ms = self.local.env.now().since(started).as_millis() as u64;
        applied.ok_or(RequestError::OutcomeUnknown { group: GroupId::SYSTEM, waited_ms })
    }

    /// Waits until `find` returns `Some` for this node's copy of the cluster metadata, and until
    /// the node's topology has the same keyspaces as that metadata. Returns the found value, or
    /// `None` if the deadline passes first.
    async fn wait_for_system_state<T>(
        &self,
        attached: &ClusterComponents,
        deadline: Moment,
        find: impl Fn(&SystemState) -> Option<T>,
    ) -> Option<T> {
        let mut topologies = attached.topology.subscribe();
        let mut states = attached.groups.gateway.subscribe_to_system_state();
        let found = async {
            loop {
                // Mark both channels as seen before checking, so that no later change is missed.
                topologies.borrow_and_update();
                states.borrow_and_update();
                // The topology (ring and keyspace placement) is derived from the cluster metadata
                // and can lag behind it, so check both. Some metadata changes, such as new rate
                // limits, do not change the topology, so the loop wakes up when either the metadata
                // or the topology changes.
                let state = attached.groups.gateway.durable_system_state();
                let state = state.filter(|s| attached.topology.load().has_same_keyspaces(s));
                if let Some(found) = state.and_then(|state| find(&state)) {
                    return Some(found);
                }
                tokio::select! { biased;
                    changed = topologies.changed() => changed.ok()?,
                    changed = states.changed() => changed.ok()?,
                }
            }
        };
        tokio::select! { biased;
            found = found => found,
            () = self.local.env.sleep_until(deadline) => None,
        }
    }

    /// Returns this node's latest copy of the cluster metadata, or `None` before the node has
    /// joined.
    pub fn system_state(&self) -> Option<Arc<SystemState>> {
        self.dispatcher.attached.get()?.groups.gateway.durable_system_state()
    }

    /// Like [`Node::system_state`], but fails if the state is unavailable or its permissions may be
    /// stale.
    pub(crate) fn require_system_state(&self) -> Result<Arc<SystemState>, RequestError> {
        self.check_permissions_synced()?;
        let reason = "this node has not received the cluster metadata yet";
        self.system_state().ok_or_else(|| RequestError::not_serving(reason))
    }

    /// Returns the last known leader of the Raft group that serves `key` in strong keyspaces.
    pub fn leader_for_key(&self, key: &Key) -> Option<NodeId> {
        let attached = self.dispatcher.attached.get()?;
        let partition = attached.topology.load().ring.partitioning().partition_for_tagged_key(key);
        attached.groups.gateway.known_leader_of(GroupId::from_partition(partition))
    }

    /// Returns the status of each Raft group with a replica on this node, ordered by group ID.
    pub async fn group_statuses(&self) -> Vec<GroupStatus> {
        match self.dispatcher.attached.get() {
            Some(attached) => attached.groups.gateway.group_statuses().await,
            None => Vec::new(),
        }
    }

    /// Transfers leadership of a group from this node to another node.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined. [`RequestError::Rejected`] if this
    /// node is not the leader or the target is not a voter. [`RequestError::NoLeader`] while a
    /// transfer to a different node is in progress.
    pub async fn transfer_leader(&self, group: GroupId, to: NodeId) -> Result<(), RequestError> {
        self.require_cluster_components()?.groups.gateway.transfer_leadership(group, to).await
    }

    /// Looks up a member by ID or name.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if no member matches or the name is ambiguous.
    pub fn find_member(&self, node: &str) -> Result<NodeId, RequestError> {
        self.require_cluster_components()?.members.find_member_id("node", node)
    }

    /// Returns the limits on client requests.
    pub fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// Returns the timeout for requests that do not specify one.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.local.live.request_timeout.get()
    }

    /// Returns whether the node is ready to serve clients and, if not, why.
    pub fn readiness(&self) -> Readiness {
        let health = &self.local.health;
        let fatal_reason =
            health.disabled_reason().map(str::to_owned).or_else(|| health.failure_cause());
        let reason = match (fatal_reason, self.dispatcher.attached.get()) {
            (Some(fatal_reason), _) => fatal_reason,
            (None, None) => self.not_joined_reason.lock().clone(),
            (None, Some(attached)) => self.not_ready_reason(attached).unwrap_or_default(),
        };
        let ready = reason.is_empty();
        // If the node is ready but its clock is skewed, put the skew warning in `reason` so that
        // operators see it. The node still counts as ready.
        let fault = self.local.clock.skew_warning().filter(|_| ready);
        Readiness { ready, reason: fault.unwrap_or(reason) }
    }

    /// Returns this node's view of the membership, which it also sends to joining nodes.
    pub fn members(&self) -> MemberSet {
        self.dispatcher
            .attached
            .get()
            .map(|attached| attached.members.member_set())
            .unwrap_or_default()
    }

    /// Stops serving, makes all data durable and closes the node. Idempotent.
    ///
    /// Call [`Node::drain`] first to transfer leadership. Otherwise the groups that this node leads
    /// are unavailable until they elect new leaders.
    pub async fn stop(&self) {
        let close = self.close.lock().take();
        tokio::join!(self.tasks.stop(), OptionFuture::from(close));
        if let Some(attached) = self.dispatcher.attached.get() {
            attached.handoff.flush(&*self.dispatcher).await;
        }
        self.local.flush_and_close_wal().await;
        OptionFuture::from(self.audit.as_ref().map(|audit| audit.close())).await;
    }

    /// Aborts all tasks without flushing anything, as a crash would.
    pub fn abort(&self) {
        self.tasks.abort();
    }

    /// Returns the local store, for inspection. Very recent writes may not be visible yet.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined.
    pub fn store(&self) -> Result<&Store, RequestError> {
        self.require_cluster_components().map(|_| &*self.local.store)
    }

    /// Returns a handle for serving requests in a strong keyspace.
    pub(crate) fn strong_coordinator<'a>(
        &'a self,
        attached: &'a ClusterComponents,
        ring: &'a Ring,
        keyspace: &'a Keyspace,
    ) -> StrongKeyspaceCoordinator<'a> {
        let client = &*attached.groups.client;
        let clock = &*self.local.clock;
        let limits = &self.config.limits;
        StrongKeyspaceCoordinator {
            client,
            clock,
            limits,
            timeout: self.request_timeout(),
            ring,
            keyspace,
        }
    }

    /// Returns the components that exist only while the node belongs to a cluster.
    ///
    /// Fails with [`RequestError::NotServing`] if the node has not joined yet or must no longer
    /// serve, for example because it was removed.
    pub(crate) fn require_cluster_components(&self) -> Result<&ClusterComponents, RequestError> {
        let disabled_reason = self.local.health.disabled_reason();
        self.dispatcher.attached.get().filter(|_| disabled_reason.is_none()).ok_or_else(|| {
            let reason = disabled_reason
                .map_or_else(|| self.not_joined_reason.lock().clone(), str::to_owned);
            RequestError::NotServing { reason }
        })
    }

    /// Returns why a node that has joined a cluster is not ready, or `None` if it is ready.
    fn not_ready_reason(&self, attached: &ClusterComponents) -> Option<String> {
        if attached.topology.load().drained.contains(&attached.ownership.local_id) {
            return Some(DRAINED_REASON.to_owned());
        }
        let reason = self.join_in_progress_reason(attached);
        // Ignore gossip errors in a single-node cluster: they can only be caused by a non-member,
        // such as a node that has left but is still running.
        let is_alone = attached.members.other_members().is_empty();
        let gossip_error = || attached.members.gossip_health().problem.filter(|_| !is_alone);
        if let Some(reason) = reason.or_else(gossip_error) {
            return Some(reason);
        }
        if let Some(reason) = attached.permission_sync_rejection_reason() {
            return Some(reason.to_owned());
        }
        if self.local.health.is_rebuilding() {
            let (done, total) = attached.refill.refill_progress();
            return Some(format!(
                "refilling from other replicas: {done} of {total} partition transfers complete"
            ));
        }
        // Finally, wait up to `STARTUP_QUORUM_TIMEOUT` for connections to a quorum of nodes.
        let topology = attached.topology.load();
        let placement = topology.default_placement();
        let required = placement
            .effective_quorum(placement.replication.read_quorum)
            .max(placement.effective_quorum(placement.replication.write_quorum));
        let connected = report::reachable_members(attached).len() as u32;
        if connected == 1
            && required > 1
            && let Some((_, reason)) = attached.transport.connection_rejections().pop()
        {
            return Some(format!("cannot connect to any other node: {reason}"));
        }
        let waited = self.local.env.now().since(attached.attached_at);
        (connected < required && waited < STARTUP_QUORUM_TIMEOUT)
            .then(|| format!("waiting for a quorum: {connected} of {required} nodes connected"))
    }
}
