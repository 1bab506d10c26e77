//! The node's view of its cluster: membership, readiness and the cluster metadata.
//!
//! A node starts before it belongs to a cluster, and may be removed from the cluster while it runs.
//! The other services use [`ClusterService`] to reach the components that exist only in between.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::Caller;
use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::membership::liveness::Liveness;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::lifecycle::{LifecycleCommand, Trashed};
use coterie_core::cluster::system::state::{FormationProgress, RingState};
use coterie_core::cluster::system::{SystemCommand, SystemRejection, SystemReply, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage};
use coterie_core::types::{Epoch, GroupId, Key, Moment, NodeId};
use coterie_net::tls::NodeTls;
use coterie_net::transport::NodeMetadata;
use coterie_proto::v1::Serving;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::config::{Config, VNODES_PER_CAPACITY};
use crate::context::health::DISK_STALLED;
use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::overview::join_names;
use crate::quorum::rebalance::is_about_to_leave;
use crate::raft::gateway::OUTDATED_PERMISSIONS_REASON;
use crate::replica::LocalNode;
use crate::system::client::{SYSTEM_PROPOSAL_TIMEOUT, to_request_error};

/// How long a restarted node rejects all requests while it waits for current permissions.
const MAX_PERMISSION_SYNC_WAIT: Duration = Duration::from_secs(10);

/// The reason with which a restarted node rejects users until another member has confirmed its
/// permissions.
const UNCOMPARED_PERMISSIONS_REASON: &str = "permissions may be stale: this node has not compared \
     them with another member since it started, so it serves only monitoring and `--as-node`; start \
     another member, or connect to one";

/// How long a metadata change waits for a connected member to apply it. It bounds the delay that a
/// stalled member adds, and leaves a lagging member time for several Raft heartbeats.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between checks of whether a member has applied a metadata change.
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The reason with which a drained node rejects clients.
pub(crate) const DRAINED_REASON: &str = "this node is drained; connect to another node";

/// The reason reported by a node that has just started and has not yet received the partition
/// placement from the system group.
pub(super) const NO_PLACEMENT_REASON: &str =
    "waiting for the partition placement from the system group";

/// Tracks whether the node belongs to a cluster and is ready, and reads and changes the cluster
/// metadata.
pub struct ClusterService {
    pub(super) config: Arc<Config>,
    pub(super) local: Arc<LocalNode>,
    pub(super) tls: Arc<NodeTls>,
    pub(super) dispatcher: Arc<Dispatcher>,
    /// Why the node has not joined a cluster yet.
    pub(super) not_joined_reason: Mutex<String>,
}

impl ClusterService {
    /// Returns the components that exist only while the node belongs to a cluster, or `None` before
    /// the node has joined. Unlike [`Self::require_cluster_components`], this also returns them
    /// when the node must no longer serve.
    pub(crate) fn attached(&self) -> Option<&ClusterComponents> {
        self.dispatcher.attached.get()
    }

    /// Records why the node has not joined a cluster yet, for readiness checks and errors.
    pub(crate) fn set_not_joined_reason(&self, reason: String) {
        *self.not_joined_reason.lock() = reason;
    }

    /// Returns the components that exist only while the node belongs to a cluster.
    ///
    /// Fails with [`RequestError::NotServing`] if the node has not joined yet or must no longer
    /// serve, for example because it was removed.
    pub fn require_cluster_components(&self) -> Result<&ClusterComponents, RequestError> {
        let disabled_reason = self.local.health.out_of_service_reason();
        self.attached().filter(|_| disabled_reason.is_none()).ok_or_else(|| {
            let reason = disabled_reason
                .map_or_else(|| self.not_joined_reason.lock().clone(), str::to_owned);
            RequestError::NotServing { reason }
        })
    }

    /// Returns this node's latest copy of the cluster metadata, or `None` before the node has
    /// joined.
    pub fn system_state(&self) -> Option<Arc<SystemState>> {
        self.attached()?.groups.gateway.durable_system_state()
    }

    /// Like [`Self::system_state`], but fails if the state is unavailable or its permissions may be
    /// stale.
    pub fn require_system_state(&self) -> Result<Arc<SystemState>, RequestError> {
        self.check_permissions_synced()?;
        let reason = "this node has not received the cluster metadata yet";
        self.system_state().ok_or_else(|| RequestError::not_serving(reason))
    }

    /// Fails while a restarted node's permissions may be stale.
    pub(crate) fn check_permissions_synced(&self) -> Result<(), RequestError> {
        let pending = self.attached().and_then(permission_sync_rejection_reason);
        let Some(reason) = pending else { return Ok(()) };
        Err(RequestError::not_serving(self.local.health.out_of_service_reason().unwrap_or(reason)))
    }

    /// Rejects a user until this node has compared its permissions with those of another member,
    /// because the user may have lost access while the node was down.
    pub(crate) fn check_permissions_compared(
        &self,
        caller: Option<&Caller>,
    ) -> Result<(), RequestError> {
        if self.attached().is_some_and(ClusterComponents::must_compare_permissions)
            && caller.and_then(Caller::node_description).is_none()
        {
            let reason = self.local.health.out_of_service_reason();
            return Err(RequestError::not_serving(reason.unwrap_or(UNCOMPARED_PERMISSIONS_REASON)));
        }
        Ok(())
    }

    /// Checks that this node has not missed a change of permissions because of a disk fault.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] until the node has stored the change.
    pub fn check_permissions_not_outdated(&self) -> Result<(), RequestError> {
        if let Some(cause) = self.local.health.failure_cause() {
            return Err(RequestError::not_serving(cause));
        }
        self.attached().map_or(Ok(()), |it| it.groups.gateway.check_permissions_not_outdated())
    }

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

    /// Like [`Self::propose`], but also waits until this node has applied the change.
    ///
    /// `find_result` receives the reply and the local system state, and returns `Some` once the
    /// state reflects the change.
    ///
    /// # Errors
    /// Same as [`Self::propose`], and [`RequestError::OutcomeUnknown`] if the change is not applied
    /// locally before the timeout. [`RequestError::NotServing`] if this node has failed.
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
        let find = |state: &SystemState| find_result(&reply, state);
        let applied = self.wait_for_system_state(attached, started + timeout, find).await;
        applied.ok_or_else(|| self.unknown_outcome_error(started))
    }

    /// Returns the error for a change that was proposed at `started`, and may have been committed.
    pub(super) fn unknown_outcome_error(&self, started: Moment) -> RequestError {
        let waited_ms = self.local.env.now().since(started).as_millis() as u64;
        RequestError::OutcomeUnknown { group: GroupId::SYSTEM.to_string(), waited_ms }
    }

    /// Proposes a command that creates a keyspace, and waits until this node has applied it. If
    /// `if_not_exists` is `true`, an existing keyspace with the same name is not an error.
    ///
    /// Returns the result of `describe`, which receives the keyspace, the local system state, and
    /// whether the keyspace already existed.
    ///
    /// # Errors
    /// Same as [`Self::propose_and_wait_until_applied`].
    pub async fn create_keyspace<T>(
        &self,
        command: SystemCommand,
        if_not_exists: bool,
        timeout: Option<Duration>,
        describe: impl Fn(&Keyspace, &SystemState, bool) -> T,
    ) -> Result<T, RequestError> {
        let attached = self.require_cluster_components()?;
        let env = &self.local.env;
        let started = env.now();
        let deadline = started + timeout.unwrap_or(SYSTEM_PROPOSAL_TIMEOUT);
        while env.now() < deadline {
            // Only the system group knows for certain whether the keyspace exists.
            let time_left = deadline.since(env.now());
            let outcome = attached.groups.system.commit(command.clone(), time_left).await?;
            let already_existed = outcome.is_err();
            let id = match outcome {
                Ok(SystemReply::Created { keyspace }) => keyspace,
                Ok(_) => break,
                Err(SystemRejection::KeyspaceExists { keyspace, .. }) if if_not_exists => keyspace,
                Err(rejection) => {
                    return Err(to_request_error(rejection, &attached.topology.load().state));
                }
            };
            let revision = self.system_state().map_or(0, |state| state.revision());
            // The inner `None` means that the existing keyspace has been dropped in the meantime.
            // Its name is then free for another attempt.
            let find = |state: &SystemState| match state.keyspace(id) {
                Some(keyspace) if keyspace.is_visible() || !already_existed => {
                    Some(Some(describe(keyspace, state, already_existed)))
                }
                // This node may not have applied the swap or the undrop that has named it.
                Some(_) => (state.revision() != revision).then_some(None),
                None => (already_existed && state.is_keyspace_dropped(id)).then_some(None),
            };
            match self.wait_for_system_state(attached, deadline, find).await {
                Some(Some(description)) => return Ok(description),
                Some(None) => {}
                None => break,
            }
        }
        Err(self.unknown_outcome_error(started))
    }

    /// Moves a keyspace to the trash, and waits until this node has applied that.
    ///
    /// Returns the keyspace under its new name, or `None` if there was only an unfinished restore
    /// to discard.
    ///
    /// # Errors
    /// Same as [`Self::propose_and_wait_until_applied`], and [`RequestError::Rejected`] until the
    /// upgrade from a version without a trash is finalized.
    pub async fn trash_keyspace(
        &self,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<Option<Keyspace>, RequestError> {
        if self.require_system_state()?.version() < LifecycleCommand::SINCE {
            let reason = "the trash is not available until the upgrade is finalized; complete the \
                          upgrade, or use --purge to delete the keyspace permanently";
            return Err(RequestError::Rejected { reason: reason.to_owned() });
        }
        let now_ms = self.local.clock.corrected_wall_ms();
        let command = LifecycleCommand::Trash { name: name.to_owned(), now_ms };
        let find = |reply: &SystemReply, state: &SystemState| {
            let SystemReply::Dropped { keyspace: id } = reply else { return None };
            if state.is_keyspace_dropped(*id) {
                return Some(None);
            }
            let keyspace = state.keyspace(*id)?;
            let is_applied = keyspace.trashed() == Some(&Trashed { since_ms: now_ms });
            is_applied.then(|| Some(keyspace.clone()))
        };
        self.propose_and_wait_until_applied(SystemCommand::Lifecycle(command), timeout, find).await
    }

    /// Deletes a keyspace permanently, and waits until this node has applied that.
    ///
    /// A former name never selects a keyspace in the trash, so that a retry cannot delete one.
    ///
    /// # Errors
    /// Same as [`Self::propose_and_wait_until_applied`].
    pub async fn purge_keyspace(
        &self,
        name: &str,
        timeout: Option<Duration>,
    ) -> Result<(), RequestError> {
        let command = SystemCommand::DropKeyspace { name: name.to_owned() };
        let purged = self.propose_and_wait_until_applied(command, timeout, |reply, state| {
            let SystemReply::Dropped { keyspace } = reply else { return None };
            state.is_keyspace_dropped(*keyspace).then_some(())
        });
        let purged = purged.await;
        let state = self.require_system_state()?;
        let former = state.trash().filter(|(keyspace, _)| keyspace.public_name() == name);
        let former: Vec<String> = former.map(|(keyspace, _)| keyspace.name.clone()).collect();
        if matches!(purged, Err(RequestError::UnknownKeyspace { .. })) && !former.is_empty() {
            let problem = format!(
                "no keyspace has this name, but the trash has {}; use that name to purge it",
                join_names(&former)
            );
            return Err(RequestError::invalid_field("name", problem));
        }
        purged
    }

    /// Waits until `find` returns `Some` for this node's copy of the cluster metadata, and until
    /// the node's topology has the same keyspaces as that metadata. Returns the found value, or
    /// `None` if the deadline passes first.
    pub(super) async fn wait_for_system_state<T>(
        &self,
        attached: &ClusterComponents,
        deadline: Moment,
        find: impl Fn(&SystemState) -> Option<T>,
    ) -> Option<T> {
        let mut topologies = attached.topology.subscribe();
        let mut states = attached.groups.gateway.subscribe_to_system_state();
        let found = async {
            loop {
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

    /// Waits until every connected member has applied the metadata that this node has, so that a
    /// client sees its change through any node.
    ///
    /// Gives up after three seconds, or after a quarter of the request's `timeout`. That is not an
    /// error, because the changes are committed, and a slow member applies them later.
    pub async fn wait_for_members_to_apply_changes(&self, timeout: Option<Duration>) {
        let Some((attached, state)) = self.attached().zip(self.system_state()) else { return };
        let revision = state.revision();
        let max_wait = PROPAGATION_TIMEOUT.min(timeout.unwrap_or(Duration::MAX) / 4);
        let deadline = self.local.env.now() + max_wait;
        let others = state.members().keys().filter(|node| **node != attached.ownership.local_id);
        let waits = others.map(|node| self.wait_for_revision(attached, *node, revision, deadline));
        join_all(waits).await;
    }

    /// Polls `node` until it has applied `revision`, it is disconnected, or the deadline passes.
    async fn wait_for_revision(
        &self,
        attached: &ClusterComponents,
        node: NodeId,
        revision: u64,
        deadline: Moment,
    ) {
        let env = &self.local.env;
        let message =
            |request| Message::SystemRevision(OpaqueMessage { request, body: Bytes::new() });
        while env.now() < deadline {
            let Ok(call) = attached.calls.send(node, TrafficClass::Client, message) else { return };
            let reply = attached.calls.wait_for_reply(call, deadline.since(env.now())).await;
            let Ok(Message::SystemRevisionReply(reply)) = reply else { return };
            let applied = reply.body[..].try_into().map(u64::from_be_bytes);
            if applied.is_ok_and(|applied| applied >= revision) {
                return;
            }
            env.sleep_until(env.now() + PROPAGATION_POLL_INTERVAL).await;
        }
    }

    /// Returns this node's view of the membership, which it also sends to joining nodes.
    pub fn members(&self) -> MemberSet {
        self.attached().map(|attached| attached.members.member_set()).unwrap_or_default()
    }

    /// Looks up a member by ID or name.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if no member matches or the name is ambiguous.
    pub fn find_member(&self, node: &str) -> Result<NodeId, RequestError> {
        self.require_cluster_components()?.members.find_member_id("node", node)
    }

    /// Returns the last known leader of the Raft group that serves `key` in the keyspace with this
    /// name. Returns `None` for a quorum keyspace.
    pub fn leader_for_key(&self, keyspace: &str, key: &Key) -> Option<NodeId> {
        let state = self.system_state()?;
        let group =
            state.keyspace_named(keyspace).filter(|it| it.is_visible())?.group_for_key(key)?;
        self.attached()?.groups.gateway.known_leader_of(group)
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
            region: config.region.clone(),
            zone: config.zone.clone(),
            vnodes: vnode_count_for_capacity(config.capacity),
            members_digest: 0,
            epoch: Epoch(0),
            oldest_request_epoch: Epoch(0),
            floor_epoch: Epoch(0),
            load_per_second: 0,
            complete: !self.local.health.is_rebuilding(),
            max_protocol_version: config.max_protocol_version,
            requires_tls: self.tls.is_required(),
            ca_version: 0,
            ca_keys: None,
            drained: false,
            disk_stalled: false,
            disk_full: false,
        }
    }

    /// Returns whether the node is ready to serve clients and, if not, why.
    pub fn readiness(&self) -> Serving {
        let health = &self.local.health;
        let fatal_reason = health.out_of_service_reason().map(str::to_owned);
        let reason = match (fatal_reason, self.attached()) {
            (Some(fatal_reason), _) => fatal_reason,
            (None, None) => self.not_joined_reason.lock().clone(),
            (None, Some(attached)) => {
                let reason = self.not_ready_reason(attached);
                reason.or_else(|| forming_reason(attached)).unwrap_or_default()
            }
        };
        let ready = reason.is_empty();
        // If the node is ready despite a stalled disk or a skewed clock, put the warning in
        // `reason` so that operators see it.
        let stall = health.is_disk_stalled().then(|| DISK_STALLED.to_owned());
        let fault = stall.or_else(|| self.local.clock.skew_warning()).filter(|_| ready);
        Serving { ready, reason: fault.unwrap_or(reason) }
    }

    /// Returns whether the node would be ready if its new cluster had reached its expected size.
    /// Such a node serves administrative calls, which are needed to add the other nodes.
    pub fn is_waiting_for_expected_nodes(&self) -> bool {
        self.require_cluster_components().is_ok_and(|attached| {
            forming_reason(attached).is_some() && self.not_ready_reason(attached).is_none()
        })
    }

    /// Returns why a node that has joined a cluster is not ready, or `None` if it is ready.
    fn not_ready_reason(&self, attached: &ClusterComponents) -> Option<String> {
        if attached.topology.load().drained.contains(&attached.ownership.local_id) {
            return Some(DRAINED_REASON.to_owned());
        }
        if !self.config.drain_delay.is_zero()
            && is_about_to_leave(&attached.topology.load().state, attached.ownership.local_id)
        {
            return Some("this node is about to leave the cluster".to_owned());
        }
        // If all disks have stalled, clients have no better node to go to, and reads still work. A
        // load balancer should then keep all nodes.
        if self.local.health.is_disk_stalled() && !attached.topology.load().are_all_disks_stalled()
        {
            return Some(DISK_STALLED.to_owned());
        }
        let reason = self.join_in_progress_reason(attached);
        // Ignore gossip errors in a single-node cluster: they can only be caused by a non-member,
        // such as a node that has left but is still running.
        let is_alone = attached.members.other_members().is_empty();
        let gossip_error = || attached.members.gossip_health().problem.filter(|_| !is_alone);
        if let Some(reason) = reason.or_else(gossip_error) {
            return Some(reason);
        }
        if let Some(reason) = permission_sync_rejection_reason(attached) {
            return Some(reason.to_owned());
        }
        if self.check_permissions_not_outdated().is_err() {
            return Some(OUTDATED_PERMISSIONS_REASON.to_owned());
        }
        if self.local.health.is_rolled_back() {
            return Some(rolled_back_reason(attached).to_owned());
        }
        // After a partial loss, the node serves most keys, so the startup wait decides.
        if self.local.health.is_rebuilding() && !self.local.health.has_partial_loss() {
            return Some(attached.quorum.refill.describe_refill());
        }
        let topology = attached.topology.load();
        let placement = topology.default_placement();
        let required = placement
            .effective_quorum(placement.replication.read_quorum)
            .max(placement.effective_quorum(placement.replication.write_quorum));
        let connected = reachable_members(attached).len() as u32;
        if connected == 1
            && required > 1
            && let Some((_, reason)) = attached.transport.connection_rejections().pop()
        {
            return Some(format!("cannot connect to any other node: {reason}"));
        }
        let startup_wait = attached.lifecycle.startup_wait.lock().clone();
        let rejects_users = attached.must_compare_permissions();
        startup_wait.or_else(|| rejects_users.then(|| UNCOMPARED_PERMISSIONS_REASON.to_owned()))
    }

    /// Returns the reason why this node is not ready yet while it is joining the cluster. Returns
    /// `None` once it has joined.
    ///
    /// A new node becomes ready only once it has received its partitions, so that it is not sent
    /// client traffic before it can take its share of the load. Later partition moves do not affect
    /// readiness.
    pub(crate) fn join_in_progress_reason(&self, attached: &ClusterComponents) -> Option<String> {
        let Some(state) = attached.groups.gateway.durable_system_state() else {
            return Some(NO_PLACEMENT_REASON.to_owned());
        };
        let local_id = self.local.identity.node_id();
        let record = state.members().get(&local_id);
        if record.is_none() && attached.lifecycle.is_joining.load(Ordering::Relaxed) {
            return Some("waiting to be admitted to the cluster".to_owned());
        }
        let is_active = record.is_some_and(|record| record.ring_state == RingState::Active);
        let is_moving = is_active && !state.partition_map().is_settled();
        if is_moving && attached.lifecycle.is_joining.load(Ordering::Relaxed) {
            let remaining = state.partition_map().unfinished_move_count(state.partitions());
            let reason = format!("joining the ring: {remaining} partitions are still moving");
            return Some(reason + &down_members_suffix(attached));
        }
        attached.lifecycle.is_joining.store(false, Ordering::Relaxed);
        None
    }
}

/// Fails while a new cluster waits for its expected nodes. It would otherwise acknowledge quorum
/// writes that have a single copy.
pub(crate) fn check_cluster_formed(attached: &ClusterComponents) -> Result<(), RequestError> {
    forming_reason(attached).map_or(Ok(()), |reason| Err(RequestError::NotServing { reason }))
}

/// Returns what a new cluster is waiting for, or `None` if it has formed.
fn forming_reason(attached: &ClusterComponents) -> Option<String> {
    let FormationProgress { joined, expected } = attached.groups.gateway.formation_progress()?;
    Some(match joined < expected {
        true => format!(
            "the cluster is forming: {joined} of {expected} nodes have joined (--seeds or \
             --expected-nodes); start the remaining nodes"
        ),
        false => format!("the cluster is forming: placing partitions on its {joined} nodes"),
    })
}

/// Returns what a node that was declared as rolled back is waiting for.
fn rolled_back_reason(attached: &ClusterComponents) -> &'static str {
    match attached.topology.load().is_registered {
        true => "rolled back, and waiting for other replicas; start all other nodes",
        false => {
            "rolled back, and waiting for the system group; start all other nodes, \
             and then run `coterie raft recover` if the group has no leader; if that does not \
             help, see docs/how-to/volume-snapshots.md"
        }
    }
}

/// Returns the members that are up and connected, including this node.
pub(crate) fn reachable_members(attached: &ClusterComponents) -> BTreeSet<NodeId> {
    attached.topology.load().reachable_members(attached.ownership.local_id, &*attached.transport)
}

/// Returns the reason for rejecting requests while the node is still syncing permissions.
fn permission_sync_rejection_reason(attached: &ClusterComponents) -> Option<&'static str> {
    let reason = "fetching the current permissions from other nodes";
    time_with_unconfirmed_permissions(attached)
        .filter(|elapsed| *elapsed < MAX_PERMISSION_SYNC_WAIT)
        .map(|_| reason)
}

/// Returns a warning if this node could not fetch the current permissions in time after a restart.
pub(crate) fn stale_permissions_warning(attached: &ClusterComponents) -> Option<&'static str> {
    let warning = match attached.must_compare_permissions() {
        true => UNCOMPARED_PERMISSIONS_REASON,
        false => {
            "permissions may be stale: this node has not reached a majority of the system group \
             since it restarted, and knows only the changes that the reachable members know"
        }
    };
    time_with_unconfirmed_permissions(attached)
        .filter(|elapsed| *elapsed >= MAX_PERMISSION_SYNC_WAIT)
        .map(|_| warning)
}

/// Returns how long the node has been running with unconfirmed permissions, or `None` if they
/// are confirmed or authentication is disabled.
fn time_with_unconfirmed_permissions(attached: &ClusterComponents) -> Option<Duration> {
    let is_synced = attached.lifecycle.permissions_current.load(Ordering::Acquire);
    let is_unconfirmed =
        !is_synced && attached.groups.gateway.system_state_if_auth_enabled().is_some();
    is_unconfirmed
        .then(|| attached.ownership.replica.env.now().since(attached.lifecycle.attached_at))
}

/// Returns a suffix for the "joining the ring" message. The suffix names the members that are down,
/// because such members may block partition transfers. The suffix is empty if all members are up.
fn down_members_suffix(attached: &ClusterComponents) -> String {
    let set = attached.members.member_set();
    let down = set.iter().filter(|(node, _)| attached.members.liveness(*node) != Liveness::Up);
    let names: Vec<String> = down.map(|(_, member)| member.name.clone()).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!(
            "; some transfers may be blocked by nodes that are down ({}); restart or remove them",
            join_names(&names)
        ),
    }
}

/// Returns a node's vnode count, which is proportional to `capacity` and at least 1.
fn vnode_count_for_capacity(capacity: f64) -> u32 {
    let scaled = (f64::from(VNODES_PER_CAPACITY) * capacity).round();
    (scaled as u32).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vnode_count_scales_with_capacity_and_is_at_least_one() {
        assert_eq!(vnode_count_for_capacity(1.0), 128);
        assert_eq!(vnode_count_for_capacity(2.5), 320);
        assert_eq!(vnode_count_for_capacity(0.001), 1);
    }
}
