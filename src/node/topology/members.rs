//! Tracks the member set and node liveness, and derives the topology from them.
//!
//! The system Raft group decides membership and the ring epoch. Gossip only reports which nodes are
//! alive, and their addresses. A node with an open peer connection counts as alive even if gossip
//! reports it as down, because the connection to a dead node would have been closed within seconds,
//! when its keepalive pings failed.
//!
//! Until a node has received the system state, it uses the member set that it persisted before its
//! last shutdown, or the one that a seed node reported. Each node gossips a digest of its member
//! set, so that nodes with an outdated member set can be detected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use coterie_core::cluster::access::DenyEntry;
use coterie_core::cluster::membership::liveness::{
    GossipEntry, Liveness, LivenessChange, LivenessView,
};
use coterie_core::cluster::membership::{Member, MemberSet};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::member_report::MemberReport;
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::cluster::system::state::RingState;
use coterie_core::kv::RequestError;
use coterie_core::ring::RingError;
use coterie_core::types::{Epoch, NodeId, Sha256};
use coterie_net::peer::REMOVED_NODE_REASON;
use coterie_net::transport::{DiscoveredNode, Discovery, DiscoveryHealth, NodeMetadata, Transport};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::clock::Clock;
use crate::context::env::{Env, run_blocking};
use crate::context::health::NodeHealth;
use crate::context::identity::IdentityStore;
use crate::context::progress::{idle, record_error};
use crate::context::tasks::StopSignal;
use crate::topology::epochs::EpochsInUse;
use crate::topology::{Topology, TopologyCell};

const LEFT_CLUSTER_MESSAGE: &str = "node has left the cluster and can be shut down permanently";

/// The reason given when rejecting a node on the local deny list.
const DENIED_REASON: &str = "it was denied by an administrator; run `coterie node allow` on the rejecting node to undo \
     this";

pub(crate) const REMOVED_FROM_CLUSTER_MESSAGE: &str =
    "node was removed from the cluster; empty its data directory to rejoin as a new node";

/// Maximum number of non-members connected at the same time. Other joining nodes wait their turn.
const MAX_JOINING_NODES: usize = 64;

/// This node's view of the membership, combined from gossip and the system state.
struct MembershipState {
    /// The members and their liveness.
    view: LivenessView,
    /// The nodes that gossip has discovered, including non-members.
    discovered: BTreeMap<NodeId, DiscoveredNode>,
    /// The metadata that this node gossips about itself.
    metadata: NodeMetadata,
    /// The latest system state.
    state: Arc<SystemState>,
    /// Whether this node was asked to leave.
    is_leaving: bool,
}

impl MembershipState {
    /// Returns the gossip entries of the nodes that are members.
    fn discovered_members(&self) -> impl Iterator<Item = &DiscoveredNode> {
        self.discovered.values().filter(|it| self.view.members.get(it.metadata.node_id).is_some())
    }

    /// Returns a member's peer address. The gossiped address is used unless the system state has a
    /// newer revision of the member's metadata.
    ///
    /// The system state alone is not enough. If the voters of the system group restart with new
    /// addresses, they cannot commit those addresses until they have reconnected, and only gossip
    /// lets them find each other.
    fn member_address(&self, node: NodeId, member: &Member) -> SocketAddr {
        let newer =
            self.discovered.get(&node).filter(|entry| entry.metadata.revision >= member.revision);
        newer.map_or(member.peer_address, |entry| entry.metadata.peer_address)
    }

    /// Returns the other members and their addresses. Skips a member whose last known address now
    /// belongs to this node.
    fn other_members(&self) -> Vec<(NodeId, SocketAddr)> {
        let NodeMetadata { node_id: local_id, peer_address: local_address, .. } = self.metadata;
        let others = self.view.members.iter().filter(|(node, _)| *node != local_id);
        let addresses = others.map(|(node, member)| (node, self.member_address(node, member)));
        addresses.filter(|(_, address)| *address != local_address).collect()
    }

    fn other_member_ids(&self) -> BTreeSet<NodeId> {
        let members = self.view.members.iter().map(|(node, _)| node);
        members.filter(|node| *node != self.metadata.node_id).collect()
    }

    /// Returns the status message for this node once it is no longer a member.
    fn removal_message(&self) -> &'static str {
        if self.is_leaving { LEFT_CLUSTER_MESSAGE } else { REMOVED_FROM_CLUSTER_MESSAGE }
    }

    /// Returns the live nodes that appear in gossip but are not members. This node must accept
    /// connections from them, so that they can send their join requests.
    fn joining_nodes(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> + '_ {
        let local_id = self.metadata.node_id;
        let alive = self.discovered.values().filter(|entry| entry.alive);
        let others = alive.map(|entry| (entry.metadata.node_id, entry.metadata.peer_address));
        let others = others.filter(move |(node, _)| {
            *node != local_id
                && self.view.members.get(*node).is_none()
                && !self.view.members.is_removed(*node)
        });
        others.take(MAX_JOINING_NODES)
    }
}

/// The dependencies of [`MembershipTracker`].
pub(crate) struct MembershipDependencies {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) discovery: Arc<dyn Discovery>,
    pub(crate) identity: Arc<IdentityStore>,
    pub(crate) health: Arc<NodeHealth>,
}

/// Tracks the cluster's members and their liveness on this node, and rebuilds the topology when
/// they change.
pub struct MembershipTracker {
    deps: MembershipDependencies,
    topology: Arc<TopologyCell>,
    /// The ring epochs in use by the in-flight requests that this node coordinates.
    pub(crate) epochs: EpochsInUse,
    inner: Mutex<MembershipState>,
    changed: Notify,
}

impl MembershipTracker {
    /// Creates the membership view from `set`: either the members that this node persisted before
    /// it stopped, or the members that a seed node reported.
    ///
    /// # Errors
    /// Returns [`RingError`] if the cluster settings are invalid.
    pub(crate) fn new(
        settings: &ClusterSettings,
        set: MemberSet,
        metadata: NodeMetadata,
        deps: MembershipDependencies,
    ) -> Result<(Self, Arc<TopologyCell>), RingError> {
        let mut view = LivenessView::new(metadata.node_id);
        view.on_members_changed(&set, deps.env.now());
        let inner = MembershipState {
            view,
            discovered: BTreeMap::new(),
            metadata,
            state: Arc::new(SystemState::empty(settings)),
            is_leaving: false,
        };
        deps.clock.set_other_members(inner.other_member_ids());
        let topology = Arc::new(TopologyCell::new(build_topology(&inner, None)?));
        let shared = Arc::clone(&topology);
        let inner = Mutex::new(inner);
        let changed = Notify::new();
        let epochs = EpochsInUse::default();
        Ok((MembershipTracker { deps, topology, epochs, inner, changed }, shared))
    }

    /// Runs the membership task, which applies gossip updates and persists the member set. Panics if
    /// gossip ends before shutdown, because the node could no longer detect failed members.
    pub(crate) async fn run(self: Arc<Self>, stop: StopSignal) {
        // Persist in a separate loop, so that a stalled disk does not hold up gossip updates.
        let updated = Notify::new();
        let persist = async {
            let mut persisted = None;
            loop {
                updated.notified().await;
                if persisted.as_ref() != Some(&self.inner.lock().view.members) {
                    persisted = self.persist_member_set().await;
                }
            }
        };
        tokio::select! { biased;
            () = self.apply_gossip_updates(&updated) => {}
            () = persist => {}
        }
        // A node with a duplicate ID is disabled, and then stops its own gossip.
        let is_disabled = self.deps.health.disabled_reason().is_some();
        assert!(stop.is_stop_requested() || is_disabled, "the gossip task has ended");
    }

    /// Applies gossip updates until gossip stops, and notifies `updated` after each one.
    async fn apply_gossip_updates(&self, updated: &Notify) {
        let mut discovered = self.deps.discovery.watch_discovered_nodes();
        self.sync_transport_and_gossip();
        loop {
            let latest = Arc::clone(&discovered.borrow_and_update());
            self.on_nodes_discovered(&latest);
            updated.notify_one();
            tokio::select! { biased;
                () = idle(self.changed.notified()) => {}
                changed = discovered.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Applies a new system state.
    pub(crate) fn on_system_state(&self, state: &Arc<SystemState>) {
        self.deps.transport.set_active_protocol_version(state.version());
        // Stop serving if the cluster has moved to a protocol version that this node does not
        // support.
        if let Err(outdated) =
            self.inner.lock().metadata.max_protocol_version.check_supports(state.version())
        {
            self.deps.health.disable(&outdated.to_string());
        }
        let now = self.deps.env.now();
        self.apply_membership_change(true, |inner| {
            let local = state.members().get(&inner.metadata.node_id);
            inner.is_leaving |= local.is_some_and(|local| local.ring_state == RingState::Leaving);
            inner.view.on_members_changed(&member_set_from_state(state), now);
            inner.state = Arc::clone(state);
        });
    }

    /// Stops serving because this node has left the cluster at an operator's request.
    pub(crate) fn on_left(&self) {
        self.inner.lock().is_leaving = true;
        self.on_removed();
        self.deps.health.mark_left();
    }

    /// Stops serving because this node is no longer a member, whether it left or was removed.
    pub(crate) fn on_removed(&self) {
        let text = self.inner.lock().removal_message();
        self.deps.health.mark_removed(text);
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.inner.lock().view.members.is_removed(node)
    }

    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.inner.lock().view.members.get(node).is_some()
    }

    pub(crate) fn other_members(&self) -> Vec<(NodeId, SocketAddr)> {
        self.inner.lock().other_members()
    }

    /// Returns the addresses of the live nodes that appear in gossip but are not known as members.
    pub(crate) fn non_member_addresses(&self) -> Vec<SocketAddr> {
        self.inner.lock().joining_nodes().map(|(_, address)| address).collect()
    }

    pub(crate) fn local_member(&self) -> Member {
        to_member(&self.inner.lock().metadata)
    }

    pub(crate) fn member_set(&self) -> MemberSet {
        self.inner.lock().view.members.clone()
    }

    pub(crate) fn liveness(&self, node: NodeId) -> Liveness {
        self.inner.lock().view.liveness(node)
    }

    pub(crate) fn discovered_node(&self, node: NodeId) -> Option<DiscoveredNode> {
        self.inner.lock().discovered.get(&node).cloned()
    }

    /// Returns the state that each member gossips about itself, such as its ring epoch and protocol
    /// version, and whether it is up. These reports determine when partition moves, upgrades and CA
    /// rotations can advance.
    pub fn member_reports(&self) -> BTreeMap<NodeId, MemberReport> {
        let inner = self.inner.lock();
        let report = |metadata: &NodeMetadata, epoch, up| MemberReport {
            epoch,
            floor_epoch: metadata.floor_epoch,
            up,
            max_version: metadata.max_protocol_version,
            requires_tls: metadata.requires_tls,
            ca_revision: metadata.ca_version,
        };
        let mut reports = BTreeMap::new();
        for DiscoveredNode { metadata, alive } in inner.discovered_members() {
            reports.insert(metadata.node_id, report(metadata, metadata.epoch, *alive));
        }
        reports.insert(inner.metadata.node_id, report(&inner.metadata, inner.state.epoch(), true));
        reports
    }

    /// Gossips that this node has the private keys of exactly the CAs with these `certificates`.
    pub(crate) fn announce_ca_keys(&self, certificates: &[&str]) {
        let ids = certificates.iter().copied().map(ca_key_id).collect();
        self.update_metadata(|metadata| metadata.ca_keys = Some(ids));
    }

    /// Returns whether the CA keys of this node and of all connected members are known.
    pub(crate) fn are_ca_keys_announced(&self) -> bool {
        let inner = self.inner.lock();
        let others = inner.other_member_ids().into_iter();
        let mut connected = others.filter(|node| self.deps.transport.is_connected(*node));
        let is_announced = |node: NodeId| {
            inner.discovered.get(&node).is_some_and(|it| it.metadata.ca_keys.is_some())
        };
        inner.metadata.ca_keys.is_some() && connected.all(is_announced)
    }

    /// Returns the live members that have the private key of the CA with this `certificate`.
    ///
    /// The system state records only to which nodes the key was sent. They may have failed to store
    /// it, or lost it since.
    pub(crate) fn ca_key_holders(&self, certificate: &str) -> BTreeSet<NodeId> {
        let id = ca_key_id(certificate);
        let inner = self.inner.lock();
        let has_key = |it: &&NodeMetadata| it.ca_keys.as_ref().is_some_and(|ids| ids.contains(&id));
        let members = inner.discovered_members().map(|it| &it.metadata);
        // A closed connection reveals a crash sooner than gossip does.
        let others = members.filter(|it| self.deps.transport.is_connected(it.node_id));
        others.chain([&inner.metadata]).filter(has_key).map(|metadata| metadata.node_id).collect()
    }

    /// Returns the newest ring epoch that a live node gossips.
    pub(crate) fn highest_gossiped_epoch(&self) -> Epoch {
        let inner = self.inner.lock();
        let alive = inner.discovered.values().filter(|entry| entry.alive);
        alive.map(|entry| entry.metadata.epoch).max().unwrap_or_default()
    }

    /// Returns whether any live member may still have in-flight requests that were routed with a
    /// ring older than ring epoch `epoch`.
    pub(crate) fn has_requests_before_epoch(&self, epoch: Epoch) -> bool {
        let inner = self.inner.lock();
        let local_id = inner.metadata.node_id;
        let mut members =
            inner.discovered_members().filter(|it| it.metadata.node_id != local_id && it.alive);
        self.epochs.oldest_pinned_epoch() < epoch
            || members.any(|entry| entry.metadata.oldest_request_epoch < epoch)
    }

    /// Gossips the oldest ring epoch that this node's in-flight requests use. A leaving node uses
    /// this value to wait for requests that may still be routed to it.
    pub(crate) fn gossip_oldest_request_epoch(&self) {
        self.update_metadata(|metadata| {
            metadata.oldest_request_epoch = self.epochs.oldest_pinned_epoch()
        });
    }

    /// Returns how long `node` has been down, or `None` if it is up.
    pub(crate) fn downtime_of(&self, node: NodeId) -> Option<std::time::Duration> {
        let since = self.inner.lock().view.down_since(node)?;
        Some(self.deps.env.now().since(since))
    }

    /// Updates this node's metadata, and gossips it if it changed.
    pub(crate) fn update_metadata(&self, change: impl FnOnce(&mut NodeMetadata)) {
        self.update_and_publish(|inner| change(&mut inner.metadata));
    }

    fn update_and_publish(&self, change: impl FnOnce(&mut MembershipState)) {
        let mut inner = self.inner.lock();
        let previous = inner.metadata.clone();
        change(&mut inner);
        // Publish under the lock, so that an older update cannot overwrite a newer one.
        if inner.metadata != previous {
            self.deps.discovery.publish_metadata(inner.metadata.clone());
        }
    }

    /// Changes whether this node is drained, or whether its disk is stalled or full. The local
    /// topology reflects the change at once, and the other nodes learn about it through gossip.
    pub(crate) fn update_status(&self, change: impl FnOnce(&mut NodeMetadata)) {
        self.update_metadata(change);
        self.rebuild_topology(&self.inner.lock());
    }

    /// Resolves the node ID or member name given in the request field `field`.
    ///
    /// # Errors
    /// Returns [`RequestError::Invalid`] if no member matches or the name is ambiguous.
    pub(crate) fn find_member_id(
        &self,
        field: &'static str,
        id_or_name: &str,
    ) -> Result<NodeId, RequestError> {
        let inner = self.inner.lock();
        if let Ok(node) = id_or_name.parse::<NodeId>()
            && inner.view.members.get(node).is_some()
        {
            return Ok(node);
        }
        let named = inner.view.members.iter().filter(|(_, member)| member.name == id_or_name);
        let named: Vec<NodeId> = named.map(|(node, _)| node).collect();
        let problem = match named.as_slice() {
            [node] => return Ok(*node),
            [] => format!("the cluster has no member with name or ID {id_or_name:?}"),
            several => {
                format!("{} members are named {id_or_name:?}; use the node id", several.len())
            }
        };
        Err(RequestError::invalid_field(field, problem))
    }

    /// Wakes the membership task to recompute node liveness. Called when a peer stream opens or
    /// closes.
    pub(crate) fn on_connection_change(&self) {
        self.changed.notify_one();
    }

    pub(crate) fn gossip_health(&self) -> DiscoveryHealth {
        self.deps.discovery.health()
    }

    /// Returns the number of nodes that are alive according to gossip or an open stream.
    pub(crate) fn alive_count(&self) -> usize {
        self.inner.lock().discovered.values().filter(|entry| entry.alive).count()
    }

    /// Applies the result of gossip, and the current state of the peer streams.
    ///
    /// This runs for every gossip update and every connection event. Most of them change neither
    /// liveness nor an address, and then cost only one comparison per node.
    fn on_nodes_discovered(&self, discovered: &[DiscoveredNode]) {
        let now = self.deps.env.now();
        let is_connected = |node| self.deps.transport.is_connected(node);
        if update_in_place(&mut self.inner.lock().discovered, discovered, is_connected) {
            return self.gossip_oldest_request_epoch();
        }
        self.apply_membership_change(false, |inner| {
            let discovered =
                correct_liveness_with_connections(discovered, &inner.discovered, is_connected);
            let gossiped: Vec<GossipEntry> = discovered.values().map(to_gossip_entry).collect();
            for change in inner.view.on_gossip(&gossiped, now) {
                let (node, event) = match change {
                    LivenessChange::CameUp(node) => (node, "is up"),
                    LivenessChange::WentDown(node) => (node, "is down"),
                    LivenessChange::Restarted(node) => (node, "has a new data directory"),
                };
                match discovered.get(&node) {
                    Some(member) => {
                        tracing::info!(%node, "member {} {event}", member.metadata.name)
                    }
                    None => tracing::info!(%node, "member {event}"),
                }
            }
            inner.discovered = discovered;
        });
        self.sync_transport_and_gossip();
    }

    /// Applies `change`, then updates the topology, the peer list and the gossiped metadata as
    /// needed.
    fn apply_membership_change(
        &self,
        is_new_system_state: bool,
        change: impl FnOnce(&mut MembershipState),
    ) {
        let mut inner = self.inner.lock();
        let view = |inner: &MembershipState| {
            let drained = nodes_reporting(inner, |metadata| metadata.drained);
            let stalled = nodes_reporting(inner, |metadata| metadata.disk_stalled);
            let full = nodes_reporting(inner, |metadata| metadata.disk_full);
            let reincarnated = reincarnated_members(inner);
            (live_members(inner), drained, stalled, full, reincarnated, inner.state.epoch())
        };
        // Only the system state changes the member set.
        let set_before = is_new_system_state.then(|| inner.view.members.clone());
        let view_before = view(&inner);
        change(&mut inner);
        let set_changed = set_before.is_some_and(|before| inner.view.members != before);
        let changed = set_changed || view(&inner) != view_before;
        // Replace the topology for every new system state, even if placement and liveness are
        // unchanged. Some tasks learn about system state changes only by waiting for a new
        // topology.
        if changed || is_new_system_state {
            self.rebuild_topology(&inner);
        }
        drop(inner);
        if changed {
            self.sync_transport_and_gossip();
        }
        if set_changed {
            self.changed.notify_one();
        }
    }

    fn rebuild_topology(&self, inner: &MembershipState) {
        if inner.view.members.is_removed(inner.metadata.node_id) {
            self.deps.health.mark_removed(inner.removal_message());
        }
        self.deps.clock.set_other_members(inner.other_member_ids());
        match build_topology(inner, Some(&self.topology.load())) {
            Ok(topology) => {
                // Store the topology before advancing the ring epoch. A request that pins the new
                // epoch is then guaranteed to load the new ring.
                self.topology.store(topology);
                self.epochs.advance_to_epoch(inner.state.epoch());
            }
            Err(error) => {
                tracing::error!(%error,
                    "cannot build a ring from the member list; keeping the previous ring")
            }
        }
    }

    /// Passes the current membership to the transport and to gossip.
    ///
    /// The transport receives the peers to connect to and the nodes to reject (removed or denied).
    /// Gossip receives this node's member set digest, its ring epoch, and the oldest ring epoch
    /// that its requests still use.
    pub(crate) fn sync_transport_and_gossip(&self) {
        let denied = self.deps.identity.deny_list();
        let denied = denied.iter().filter_map(|entry| match entry {
            DenyEntry::Node(node) => Some((*node, DENIED_REASON)),
            _ => None,
        });
        let (peers, rejected) = {
            let inner = self.inner.lock();
            let forgotten =
                inner.view.members.removed.iter().map(|node| (*node, REMOVED_NODE_REASON));
            let rejected: BTreeMap<NodeId, &str> = denied.chain(forgotten).collect();
            let peers = inner.other_members().into_iter().chain(inner.joining_nodes());
            let peers = peers.filter(|(node, _)| !rejected.contains_key(node));
            (peers.collect::<Vec<_>>(), rejected)
        };
        self.deps.transport.set_reject_list(&rejected);
        self.deps.transport.set_peers(&peers);
        self.update_and_publish(|inner| {
            inner.metadata.members_digest = inner.view.members.digest();
            inner.metadata.epoch = inner.state.epoch();
            inner.metadata.oldest_request_epoch = self.epochs.oldest_pinned_epoch();
        });
    }

    /// Persists the member set, and returns it if that succeeded.
    async fn persist_member_set(&self) -> Option<MemberSet> {
        let set = self.member_set();
        let identity = Arc::clone(&self.deps.identity);
        let persisted = run_blocking(&*self.deps.env, move || {
            identity.update(|identity| identity.members = set.clone()).map(|_| set)
        })
        .await;
        if let Err(error) = &persisted {
            record_error(error);
            tracing::error!(%error, "failed to persist the member set; will retry");
        }
        persisted.ok()
    }
}

fn live_members(inner: &MembershipState) -> Vec<NodeId> {
    inner.view.members.iter().map(|(node, _)| node).filter(|node| inner.view.is_up(*node)).collect()
}

/// Returns the members that have lost their data, and have not registered since.
fn reincarnated_members(inner: &MembershipState) -> BTreeSet<NodeId> {
    nodes_reporting(inner, |metadata| {
        inner.state.members().get(&metadata.node_id).is_some_and(|entry| {
            let Member { incarnation, revision, .. } = entry.member;
            incarnation != metadata.incarnation && revision < metadata.revision
        })
    })
}

/// Returns the nodes whose metadata satisfies `condition`.
fn nodes_reporting(
    inner: &MembershipState,
    condition: impl Fn(&NodeMetadata) -> bool,
) -> BTreeSet<NodeId> {
    let local = &inner.metadata;
    let gossiped = inner.discovered.values().map(|entry| &entry.metadata);
    let others = gossiped.filter(|metadata| metadata.node_id != local.node_id);
    others
        .chain([local])
        .filter(|metadata| condition(metadata))
        .map(|metadata| metadata.node_id)
        .collect()
}

/// Corrects the node liveness that gossip reports, based on which peer streams are open.
///
/// A node with an open stream counts as alive, because the stream to a dead node is closed within
/// seconds, when its keepalive pings fail. If gossip no longer lists a node with an open stream,
/// the node's entry from `previous` is kept. The correction is needed because gossip can be wrong:
/// it accepts a leave message forged by another node, and it lists no nodes right after the gossip
/// service restarts.
fn correct_liveness_with_connections(
    gossiped: &[DiscoveredNode],
    previous: &BTreeMap<NodeId, DiscoveredNode>,
    is_connected: impl Fn(NodeId) -> bool,
) -> BTreeMap<NodeId, DiscoveredNode> {
    let connected = |entry: &&DiscoveredNode| is_connected(entry.metadata.node_id);
    let previous = previous.values().filter(connected).cloned();
    let gossiped = gossiped.iter().map(|entry| {
        let alive = entry.alive || connected(&entry);
        DiscoveredNode { alive, metadata: entry.metadata.clone() }
    });
    previous.chain(gossiped).map(|entry| (entry.metadata.node_id, entry)).collect()
}

/// Returns the identifier of a CA's key in gossip.
fn ca_key_id(certificate: &str) -> String {
    Sha256::digest(certificate.as_bytes()).short_id()
}

/// Copies gossiped metadata to `known`, unless the topology or the peer list may have to change.
/// Returns whether `known` is now up to date.
fn update_in_place(
    known: &mut BTreeMap<NodeId, DiscoveredNode>,
    gossiped: &[DiscoveredNode],
    is_connected: impl Fn(NodeId) -> bool,
) -> bool {
    let routing_state = |metadata: &NodeMetadata| {
        let NodeMetadata {
            node_id, incarnation, revision, drained, disk_stalled, disk_full, ..
        } = *metadata;
        (node_id, incarnation, revision, drained, disk_stalled, disk_full)
    };
    let is_equivalent = |(known, entry): (&DiscoveredNode, &DiscoveredNode)| {
        routing_state(&known.metadata) == routing_state(&entry.metadata)
            && known.metadata.peer_address == entry.metadata.peer_address
            && known.alive == (entry.alive || is_connected(entry.metadata.node_id))
    };
    if known.len() != gossiped.len() || !known.values().zip(gossiped).all(is_equivalent) {
        return false;
    }
    for (known, entry) in known.values_mut().zip(gossiped) {
        if known.metadata != entry.metadata {
            known.metadata = entry.metadata.clone();
        }
    }
    true
}

fn to_gossip_entry(entry: &DiscoveredNode) -> GossipEntry {
    let NodeMetadata { node_id, incarnation, .. } = entry.metadata;
    GossipEntry { node: node_id, incarnation, alive: entry.alive }
}

/// Builds the member entry that a node registers with the system group.
pub(crate) fn to_member(metadata: &NodeMetadata) -> Member {
    Member {
        incarnation: metadata.incarnation,
        revision: metadata.revision,
        name: metadata.name.clone(),
        region: metadata.region.clone(),
        zone: metadata.zone.clone(),
        vnodes: metadata.vnodes,
        peer_address: metadata.peer_address,
        client_address: metadata.client_address,
    }
}

fn member_set_from_state(state: &SystemState) -> MemberSet {
    let members = state.members().iter().map(|(node, entry)| (*node, entry.member.clone()));
    MemberSet { members: members.collect(), removed: state.removed_nodes().clone() }
}

/// Builds the topology, and reuses the placements of `previous` if the system state is unchanged.
fn build_topology(
    inner: &MembershipState,
    previous: Option<&Topology>,
) -> Result<Topology, RingError> {
    let up = live_members(inner).into_iter().collect();
    let members = inner.view.members.iter().map(|(node, _)| node).collect();
    let local = inner.state.members().get(&inner.metadata.node_id);
    let is_registered =
        local.is_some_and(|local| local.member.incarnation == inner.metadata.incarnation);
    let mut topology = match previous.filter(|previous| Arc::ptr_eq(&previous.state, &inner.state))
    {
        // The placements depend only on the system state.
        Some(previous) => Topology { members, up, is_registered, ..previous.clone() },
        None => Topology::new(&inner.state, members, up, is_registered)?,
    };
    topology.drained = nodes_reporting(inner, |metadata| metadata.drained);
    topology.stalled = nodes_reporting(inner, |metadata| metadata.disk_stalled);
    topology.full = nodes_reporting(inner, |metadata| metadata.disk_full);
    topology.reincarnated = reincarnated_members(inner);
    Ok(topology)
}

#[cfg(test)]
mod tests {
    use coterie_net::gossip::testing::test_node_metadata;

    use super::*;

    #[test]
    fn only_updates_that_cannot_affect_routing_are_applied_in_place() {
        let node = |node| DiscoveredNode { metadata: test_node_metadata(node), alive: true };
        let is_applied = |is_connected: bool, change: fn(&mut Vec<DiscoveredNode>)| {
            let mut known = [1, 2].map(|id| (NodeId(id), node(id))).into();
            let mut gossiped = vec![node(1), node(2)];
            change(&mut gossiped);
            let is_applied = update_in_place(&mut known, &gossiped, |_| is_connected);
            assert!(!is_applied || known[&NodeId(2)].metadata == gossiped[1].metadata);
            is_applied
        };
        assert!(is_applied(false, |nodes| nodes[1].metadata.epoch = Epoch(9)));
        assert!(is_applied(true, |nodes| nodes[1].alive = false));
        assert!(!is_applied(false, |nodes| nodes[1].alive = false));
        assert!(!is_applied(true, |nodes| nodes[1].metadata.drained = true));
        assert!(!is_applied(true, |nodes| nodes[1].metadata.disk_stalled = true));
        assert!(!is_applied(true, |nodes| nodes[1].metadata.disk_full = true));
        assert!(!is_applied(true, |nodes| nodes[1].metadata.revision += 1));
        assert!(!is_applied(true, |nodes| nodes[1].metadata.node_id = NodeId(3)));
        assert!(!is_applied(true, |nodes| nodes.truncate(1)));
    }

    #[test]
    fn node_with_open_stream_is_alive_despite_gossip() {
        let seen = |node, alive| DiscoveredNode { metadata: test_node_metadata(node), alive };
        let previous = [1, 2, 3, 4].map(|node| (NodeId(node), seen(node, true))).into();
        // Gossip is wrong about two live nodes. It reports node 2 as down, as it would after a
        // forged leave message, and it omits node 3, as it would right after a gossip restart.
        let gossiped = [seen(1, true), seen(2, false), seen(5, false)];
        let after = |connected: &[u64]| {
            let seen = correct_liveness_with_connections(&gossiped, &previous, |node| {
                connected.contains(&node.0)
            });
            seen.values().map(|entry| (entry.metadata.node_id.0, entry.alive)).collect::<Vec<_>>()
        };
        assert_eq!(after(&[2, 3]), [(1, true), (2, true), (3, true), (5, false)]);
        assert_eq!(after(&[]), [(1, true), (2, false), (5, false)]);
    }
}
