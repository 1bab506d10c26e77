//! Keeps the member set, the view of who is up, and the ring made from them.
//!
//! The system group decides which nodes are members, and under which epoch. Gossip only says which
//! nodes are alive and where. An open stream to a node outweighs gossip's word that the node is
//! down, because pings end the streams of dead nodes within seconds. A node that has not heard of
//! the system group yet works with the members that it knew when it stopped, or that a seed told it
//! of. A digest in each node's gossip shows which nodes are behind.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::ClusterSettings;
use crate::net::transport::{Condition, Discovery, NodeFacts, Sighting, Transport};
use crate::node::context::env::{Env, run_blocking};
use crate::node::context::health::Health;
use crate::node::context::identity::IdentityKeeper;
use crate::node::topology::epochs::EpochsInUse;
use crate::node::topology::{Topology, TopologyCell};
use crate::protocol::access::Denied;
use crate::protocol::kv::RequestError;
use crate::protocol::membership::{ClusterView, Heard, Member, MemberSet, State};
use crate::protocol::ring::RingError;
use crate::protocol::system::SystemState;
use crate::protocol::system::state::Standing;
use crate::protocol::system::transfers::Report;
use crate::types::{Epoch, NodeId};

const LEFT: &str = "this node has left its cluster; it can be stopped for good";

/// The reason for which a removed node is refused by the others.
const FORGOTTEN: &str = "it was forgotten by this cluster, and needs a new data directory to join";

/// The reason for which this node alone refuses another.
const DENIED: &str = "an administrator has denied it there, until `coterie node allow`";

pub(crate) const REMOVED: &str =
    "this node was removed from its cluster; empty its data directory to have it join as a new one";

/// Nodes that are no members and are connected at once. More that want to join do so after them.
const STRANGERS_MAX: usize = 64;

struct Known {
    /// The members, and who of them is up.
    view: ClusterView,
    sightings: BTreeMap<NodeId, Sighting>,
    facts: NodeFacts,
    /// The decisions of the system group.
    state: Arc<SystemState>,
    /// Whether this node was told to leave.
    leaves: bool,
}

impl Known {
    /// Where a member is reached: gossip hears of a new address before the system group decides
    /// anything, which it may not be able to before its voters have found each other.
    fn address(&self, node: NodeId, member: &Member) -> SocketAddr {
        let newer =
            self.sightings.get(&node).filter(|sighting| sighting.facts.revision >= member.revision);
        newer.map_or(member.peer_address, |sighting| sighting.facts.peer_address)
    }

    /// The other members, with where they are reached. One that was where this node is now is
    /// reached nowhere.
    fn others(&self) -> Vec<(NodeId, SocketAddr)> {
        let NodeFacts { node_id: own, peer_address: here, .. } = self.facts;
        let others = self.view.members.iter().filter(|(node, _)| *node != own);
        let reached = others.map(|(node, member)| (node, self.address(node, member)));
        reached.filter(|(_, address)| *address != here).collect()
    }

    /// The message of this node once it is no longer a member.
    fn let_go_text(&self) -> &'static str {
        if self.leaves { LEFT } else { REMOVED }
    }

    /// Nodes that gossip shows and that are no members: they want to become some, and must be
    /// connected to ask.
    fn strangers(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> + '_ {
        let own = self.facts.node_id;
        let shown = self.sightings.values().filter(|sighting| sighting.alive);
        let others = shown.map(|sighting| (sighting.facts.node_id, sighting.facts.peer_address));
        let others = others.filter(move |(node, _)| {
            *node != own
                && self.view.members.get(*node).is_none()
                && !self.view.members.is_forgotten(*node)
        });
        others.take(STRANGERS_MAX)
    }
}

/// The seams through which members are learned and told.
pub(crate) struct MemberSeams {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) discovery: Arc<dyn Discovery>,
    pub(crate) identity: Arc<IdentityKeeper>,
    pub(crate) health: Arc<Health>,
}

pub(crate) struct Members {
    seams: MemberSeams,
    topology: Arc<TopologyCell>,
    /// Since when the requests are under way that this node coordinates.
    pub(crate) epochs: EpochsInUse,
    known: Mutex<Known>,
    changed: Notify,
}

impl Members {
    /// Begins with the set kept from earlier, and what a seed told.
    ///
    /// # Errors
    /// [`RingError`] when the settings make no ring.
    pub(crate) fn new(
        settings: &ClusterSettings,
        set: MemberSet,
        facts: NodeFacts,
        seams: MemberSeams,
    ) -> Result<(Self, Arc<TopologyCell>), RingError> {
        let mut view = ClusterView::new(facts.node_id);
        view.on_members(&set, seams.env.now());
        let known = Known {
            view,
            sightings: BTreeMap::new(),
            facts,
            state: Arc::new(SystemState::unheard(settings)),
            leaves: false,
        };
        let topology = Arc::new(TopologyCell::new(make_topology(&known)?));
        let shared = Arc::clone(&topology);
        let known = Mutex::new(known);
        let changed = Notify::new();
        let epochs = EpochsInUse::default();
        Ok((Members { seams, topology, epochs, known, changed }, shared))
    }

    /// Follows gossip and keeps the data directory up to date.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut sightings = self.seams.discovery.sightings();
        self.announce();
        loop {
            let latest = Arc::clone(&sightings.borrow_and_update());
            self.on_sightings(&latest);
            self.persist().await;
            tokio::select! { biased;
                () = self.changed.notified() => {}
                changed = sightings.changed() => {
                    if changed.is_err() {
                        return tracing::error!("gossip has ended; members are no longer followed");
                    }
                }
            }
        }
    }

    /// Takes over what the system group has decided.
    pub(crate) fn on_state(&self, state: &Arc<SystemState>) {
        self.seams.transport.set_active_version(state.version());
        if let Err(outdated) = self.known.lock().facts.speaks.check_active(state.version()) {
            self.seams.health.bar(&outdated);
        }
        let now = self.seams.env.now();
        self.update(true, |known| {
            let own = state.members().get(&known.facts.node_id);
            known.leaves |= own.is_some_and(|own| own.standing == Standing::Leaving);
            known.view.on_members(&member_set(state), now);
            known.state = Arc::clone(state);
        });
    }

    /// The cluster has let this node go, as it asked for.
    pub(crate) fn has_left(&self) {
        self.known.lock().leaves = true;
        self.on_let_go();
    }

    /// The cluster has let this node go, whether it asked for that or not.
    pub(crate) fn on_let_go(&self) {
        let text = self.known.lock().let_go_text();
        self.seams.health.bar(text);
    }

    pub(crate) fn is_forgotten(&self, node: NodeId) -> bool {
        self.known.lock().view.members.is_forgotten(node)
    }

    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.known.lock().view.members.get(node).is_some()
    }

    pub(crate) fn others(&self) -> Vec<(NodeId, SocketAddr)> {
        self.known.lock().others()
    }

    pub(crate) fn own_member(&self) -> Member {
        member(&self.known.lock().facts)
    }

    pub(crate) fn set(&self) -> MemberSet {
        self.known.lock().view.members.clone()
    }

    pub(crate) fn state(&self, node: NodeId) -> State {
        self.known.lock().view.state(node)
    }

    pub(crate) fn sighting(&self, node: NodeId) -> Option<Sighting> {
        self.known.lock().sightings.get(&node).cloned()
    }

    /// Reports of all members about themselves, as far as moves of partitions depend on them.
    pub(crate) fn reports(&self) -> BTreeMap<NodeId, Report> {
        let known = self.known.lock();
        let report = |facts: &NodeFacts, epoch, up| {
            let NodeFacts { node_id, speaks, encrypts, authorities, .. } = *facts;
            (node_id, Report { epoch, up, speaks, encrypts, authorities })
        };
        let own = report(&known.facts, known.state.epoch(), true);
        let heard = known.sightings.values().map(|it| report(&it.facts, it.facts.epoch, it.alive));
        heard.filter(|(node, _)| known.view.members.get(*node).is_some()).chain([own]).collect()
    }

    /// Whether a member that is up may have requests under way which began before it had heard of
    /// an epoch.
    pub(crate) fn have_requests_before(&self, epoch: Epoch) -> bool {
        let known = self.known.lock();
        let own = known.facts.node_id;
        let others = known.sightings.values().filter(|it| it.facts.node_id != own && it.alive);
        let mut members = others.filter(|it| known.view.members.get(it.facts.node_id).is_some());
        self.epochs.earliest() < epoch || members.any(|it| it.facts.requests_since < epoch)
    }

    /// Tells the others since when requests are under way here.
    pub(crate) fn tell_of_requests(&self) {
        self.describe(|facts| facts.requests_since = self.epochs.earliest());
    }

    /// For how long a node has been down; `None` while it is up.
    pub(crate) fn down_for(&self, node: NodeId) -> Option<std::time::Duration> {
        let since = self.known.lock().view.down_since(node)?;
        Some(self.seams.env.now().since(since))
    }

    /// Changes what this node says of itself, and tells it if it is something else then.
    pub(crate) fn describe(&self, change: impl FnOnce(&mut NodeFacts)) {
        let mut known = self.known.lock();
        let before = known.facts.clone();
        change(&mut known.facts);
        let facts = known.facts.clone();
        drop(known);
        if facts != before {
            self.seams.discovery.publish(facts);
        }
    }

    /// Tells the others, and this node's own groups, whether this node is drained.
    pub(crate) fn set_drained(&self, drained: bool) {
        self.describe(|facts| facts.drained = drained);
        self.swap_topology(&self.known.lock());
    }

    /// The member whose id or name stands in a field of a request.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when there is none, or several have the name.
    pub(crate) fn find(&self, field: &'static str, asked: &str) -> Result<NodeId, RequestError> {
        let known = self.known.lock();
        if let Ok(node) = asked.parse::<NodeId>()
            && known.view.members.get(node).is_some()
        {
            return Ok(node);
        }
        let named = known.view.members.iter().filter(|(_, member)| member.name == asked);
        let named: Vec<NodeId> = named.map(|(node, _)| node).collect();
        let problem = match named.as_slice() {
            [node] => return Ok(*node),
            [] => format!("no member has the id or name {asked:?}"),
            several => format!("{} members are named {asked:?}; use the node id", several.len()),
        };
        Err(RequestError::invalid(field, problem))
    }

    /// A stream to a node stands, or stands no more.
    pub(crate) fn on_stream(&self) {
        self.changed.notify_one();
    }

    pub(crate) fn gossip(&self) -> Condition {
        self.seams.discovery.condition()
    }

    /// How many nodes gossip and streams show to be alive.
    pub(crate) fn alive(&self) -> usize {
        self.known.lock().sightings.values().filter(|sighting| sighting.alive).count()
    }

    fn on_sightings(&self, sightings: &[Sighting]) {
        let now = self.seams.env.now();
        self.update(false, |known| {
            let transport = &self.seams.transport;
            let is_connected = |node| transport.is_connected(node);
            let sightings = corrected(sightings, &known.sightings, is_connected);
            let heard: Vec<Heard> = sightings.values().map(heard).collect();
            for change in known.view.on_heard(&heard, now) {
                tracing::info!(?change, "member");
            }
            known.sightings = sightings;
        });
        self.announce();
    }

    /// Changes what is known; then remakes ring, peers and own facts if need be.
    fn update(&self, is_decided: bool, change: impl FnOnce(&mut Known)) {
        let mut known = self.known.lock();
        let view = |known: &Known| (up(known), drained(known), known.state.epoch());
        let set_before = known.view.members.clone();
        let view_before = view(&known);
        change(&mut known);
        let set_changed = known.view.members != set_before;
        let changed = set_changed || view(&known) != view_before;
        // Whoever waits for a decision follows the topology, even if it does not show there.
        if changed || is_decided {
            self.swap_topology(&known);
        }
        drop(known);
        if changed {
            self.announce();
        }
        if set_changed {
            self.changed.notify_one();
        }
    }

    fn swap_topology(&self, known: &Known) {
        if known.view.members.is_forgotten(known.facts.node_id) {
            self.seams.health.bar(known.let_go_text());
        }
        match make_topology(known) {
            Ok(topology) => {
                self.topology.store(topology);
                self.epochs.advance(known.state.epoch());
            }
            Err(error) => {
                tracing::error!(%error, "the member set makes no ring; the old one stays")
            }
        }
    }

    /// Tells the transport whom to connect to and whom to refuse, and gossip what the member set
    /// is.
    pub(crate) fn announce(&self) {
        let denied = self.seams.identity.denied();
        let denied = denied.iter().filter_map(|it| match it {
            Denied::Node(node) => Some((*node, DENIED)),
            _ => None,
        });
        let (peers, refused, digest, epoch) = {
            let known = self.known.lock();
            let forgotten = known.view.members.forgotten.iter().map(|node| (*node, FORGOTTEN));
            let refused: BTreeMap<NodeId, &str> = denied.chain(forgotten).collect();
            let peers = known.others().into_iter().chain(known.strangers());
            let peers = peers.filter(|(node, _)| !refused.contains_key(node));
            (peers.collect::<Vec<_>>(), refused, known.view.members.digest(), known.state.epoch())
        };
        self.seams.transport.set_refused(&refused);
        self.seams.transport.set_peers(&peers);
        self.describe(|facts| {
            (facts.members_digest, facts.epoch) = (digest, epoch);
            facts.requests_since = self.epochs.earliest();
        });
    }

    async fn persist(&self) {
        let set = self.known.lock().view.members.clone();
        let identity = Arc::clone(&self.seams.identity);
        let kept =
            run_blocking(&*self.seams.env, move || identity.change(|it| it.members = set)).await;
        if let Err(error) = kept {
            tracing::error!(%error, "the member set could not be kept; it is tried again");
        }
    }
}

fn up(known: &Known) -> Vec<NodeId> {
    known.view.members.iter().map(|(node, _)| node).filter(|node| known.view.is_up(*node)).collect()
}

/// Nodes that want neither clients nor leaders, by their own word.
fn drained(known: &Known) -> BTreeSet<NodeId> {
    let own = &known.facts;
    let heard = known.sightings.values().map(|sighting| &sighting.facts);
    let others = heard.filter(|facts| facts.node_id != own.node_id);
    others.chain([own]).filter(|facts| facts.drained).map(|facts| facts.node_id).collect()
}

/// Gossip's sightings by node, corrected by what was seen before. A connected node is alive, as
/// pings end the stream to a dead one within seconds, and keeps its last sighting if gossip has
/// lost sight of it. Gossip may be wrong: it believes a good-bye in another node's name, and after
/// it was started anew it has not heard of any node yet.
fn corrected(
    heard: &[Sighting],
    before: &BTreeMap<NodeId, Sighting>,
    is_connected: impl Fn(NodeId) -> bool,
) -> BTreeMap<NodeId, Sighting> {
    let connected = |sighting: &&Sighting| is_connected(sighting.facts.node_id);
    let before = before.values().filter(connected).cloned();
    let heard = heard.iter().map(|sighting| {
        let alive = sighting.alive || connected(&sighting);
        Sighting { alive, facts: sighting.facts.clone() }
    });
    before.chain(heard).map(|sighting| (sighting.facts.node_id, sighting)).collect()
}

fn heard(sighting: &Sighting) -> Heard {
    let NodeFacts { node_id, incarnation, .. } = sighting.facts;
    Heard { node: node_id, incarnation, alive: sighting.alive }
}

/// The description of a node for the system group.
pub(crate) fn member(facts: &NodeFacts) -> Member {
    Member {
        incarnation: facts.incarnation,
        revision: facts.revision,
        name: facts.name.clone(),
        zone: facts.zone.clone(),
        vnodes: facts.vnodes,
        peer_address: facts.peer_address,
        client_address: facts.client_address,
    }
}

fn member_set(state: &SystemState) -> MemberSet {
    let members = state.members().iter().map(|(node, known)| (*node, known.member.clone()));
    MemberSet { members: members.collect(), forgotten: state.removed().clone() }
}

fn make_topology(known: &Known) -> Result<Topology, RingError> {
    let up = up(known).into_iter().collect();
    let members = known.view.members.iter().map(|(node, _)| node).collect();
    let own = known.state.members().get(&known.facts.node_id);
    let is_admitted = own.is_some_and(|own| own.member.incarnation == known.facts.incarnation);
    let mut topology = Topology::new(&known.state, (members, up), is_admitted)?;
    topology.drained = drained(known);
    Ok(topology)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::gossip::tests::facts;

    #[test]
    fn a_stream_that_stands_outweighs_gossip() {
        let seen = |node, alive| Sighting { facts: facts(node), alive };
        let before = [1, 2, 3, 4].map(|node| (NodeId(node), seen(node, true))).into();
        // Of 2 somebody said good-bye, of 3 gossip has heard nothing since it was started anew.
        let heard = [seen(1, true), seen(2, false), seen(5, false)];
        let after = |connected: &[u64]| {
            let seen = corrected(&heard, &before, |node| connected.contains(&node.0));
            seen.values().map(|it| (it.facts.node_id.0, it.alive)).collect::<Vec<_>>()
        };
        assert_eq!(after(&[2, 3]), [(1, true), (2, true), (3, true), (5, false)]);
        assert_eq!(after(&[]), [(1, true), (2, false), (5, false)]);
    }
}
