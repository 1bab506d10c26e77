//! Where rows lie and who is alive, as a request is served on it: one immutable value, swapped
//! whole.
//!
//! Every leaderless keyspace has a [`Placement`] of its own. Keyspaces of one replication factor
//! share their rings: one for each layout that partitions lie by or move to
//! ([`crate::protocol::system::placing`]). A key's partition is the same on each. A keyspace of
//! which N is changed has the old one on older layouts, and R and W with it.
//!
//! Decisions that a coordinator has made under one epoch may be out of date where they arrive:
//! [`Topology::admits`] says whether that does harm.

pub(crate) mod epochs;
pub(crate) mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::config::Replication;
use crate::node::context::env::Env;
use crate::protocol::kv::{Replicas, RequestError};
use crate::protocol::message::Refusal;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::level::default_in_effect;
use crate::protocol::reaping::ReapFloor;
use crate::protocol::ring::{Ring, RingError};
use crate::protocol::system::SystemState;
use crate::protocol::system::keyspace::{Keyspace, Mode};
use crate::protocol::system::placing::{LayoutRings, Located, partition_ids};
use crate::protocol::system::settings::LayoutId;
use crate::types::{Epoch, KeyspaceId, Moment, NodeId, PartitionId, Place};

/// Which nodes hold the rows of a keyspace, and how many of them answer.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    /// The ring that says which nodes are to own which partitions.
    pub(crate) ring: Arc<Ring>,
    /// N, R and W, as they are to be.
    pub(crate) replication: Replication,
    /// As they are on rings of another N, while partitions are on their way from there.
    before: Option<Replication>,
    rings: LayoutRings,
    /// Where each partition is, by its number: every request looks there.
    locations: Arc<[Located]>,
}

/// The rings by which a partition takes writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRings<'t> {
    pub(crate) present: &'t Ring,
    /// The ring of its coming owners, while it moves.
    pub(crate) coming: Option<&'t Ring>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Write,
    Read,
}

/// Why a replica does not serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turned {
    /// It comes from a coordinator that has heard of the ring what this node has not, and may be
    /// right in thinking that this node owns the key.
    Early,
    /// It would do harm, its coordinator is wrong about this node, or it is refused otherwise.
    Away(Refusal),
}

impl Turned {
    /// The refusal for a caller that does not wait for a newer ring.
    pub(crate) fn refusal(self) -> Refusal {
        match self {
            Turned::Early => Refusal::NotServing,
            Turned::Away(refusal) => refusal,
        }
    }
}

impl Placement {
    /// The number of replicas that a read must hear, or that must acknowledge a write. While
    /// partitions go over to a larger N, a number of replicas that it allows means all where they
    /// have not arrived: a client cannot know which these are.
    pub(crate) fn quorum(
        &self,
        access: Access,
        ring: &Ring,
        asked: Option<Replicas>,
    ) -> Result<u32, RequestError> {
        let Replication { factor, read_quorum, write_quorum } = self.replication_on(ring);
        let (field, default) = match access {
            Access::Read => ("r", read_quorum),
            Access::Write => ("w", write_quorum),
        };
        let replicas = ring.replicas_in_effect();
        let coming = self.replication.factor.min(ring.members().len() as u32);
        let most = if self.before.is_some() { replicas.max(coming) } else { replicas };
        match asked {
            None => Ok(default_in_effect(default, factor, replicas)),
            Some(Replicas::Level(level)) => Ok(level.required(replicas)),
            Some(Replicas::Count(got)) if (1..=most).contains(&got) => Ok(got.min(replicas)),
            Some(Replicas::Count(got)) => {
                let problem =
                    format!("must be between 1 and {replicas}, the replicas in effect; got {got}");
                Err(RequestError::invalid(field, problem))
            }
        }
    }

    /// N, R and W on a ring of this keyspace.
    fn replication_on(&self, ring: &Ring) -> Replication {
        let before = self.before.filter(|it| it.factor == ring.replication_factor());
        before.unwrap_or(self.replication)
    }

    /// How many replicas acknowledged a write by default while the ring was this one.
    pub(crate) fn usual_write_quorum(&self, ring: &Ring) -> usize {
        let Replication { factor, write_quorum, .. } = self.replication_on(ring);
        default_in_effect(write_quorum, factor, ring.replicas_in_effect()) as usize
    }

    /// The layout whose owners of a partition answer reads.
    pub(crate) fn read_layout(&self, partition: PartitionId) -> LayoutId {
        self.locate(partition).read_layout()
    }

    pub(crate) fn read_ring(&self, partition: PartitionId) -> &Ring {
        self.ring_of(self.read_layout(partition))
    }

    /// While a partition moves, the ring whose owners take its writes and do not answer reads.
    pub(crate) fn other_ring(&self, partition: PartitionId) -> Option<&Ring> {
        let located = self.locate(partition);
        let (coming, serving) = located.next?;
        Some(self.ring_of(if serving { located.at } else { coming }))
    }

    pub(crate) fn write_rings(&self, partition: PartitionId) -> WriteRings<'_> {
        let located = self.locate(partition);
        let coming = located.next.map(|(layout, _)| self.ring_of(layout));
        WriteRings { present: self.ring_of(located.at), coming }
    }

    /// Whether a node is about to give a partition up: until the others serve it, what the node is
    /// given alone may be missed by them.
    pub(crate) fn is_given_up_by(&self, node: NodeId, partition: PartitionId) -> bool {
        self.locate(partition).next.is_some_and(|(layout, serving)| {
            !serving && !self.ring_of(layout).primaries(partition).contains(&node)
        })
    }

    pub(crate) fn owns(&self, node: NodeId, partition: PartitionId) -> bool {
        let WriteRings { present, coming } = self.write_rings(partition);
        let mut rings = std::iter::once(present).chain(coming);
        rings.any(|ring| ring.primaries(partition).contains(&node))
    }

    /// Those who are to get what comes late for a partition, each once: its owners and the coming
    /// ones; from when these serve, these alone.
    pub(crate) fn keepers(&self, partition: PartitionId) -> Vec<NodeId> {
        let WriteRings { present, coming } = self.write_rings(partition);
        let located = self.locate(partition);
        let serving = located.read_layout() != located.at;
        let present = if serving { &[][..] } else { present.primaries(partition) };
        let coming = coming.map_or(&[][..], |ring| ring.primaries(partition));
        let mut keepers = present.to_vec();
        keepers.extend(coming.iter().filter(|node| !present.contains(node)));
        keepers
    }

    fn locate(&self, partition: PartitionId) -> Located {
        self.locations.get(usize::from(partition.0)).copied().unwrap_or_default()
    }

    fn ring_of(&self, layout: LayoutId) -> &Ring {
        self.rings.get(&layout).unwrap_or(&self.ring)
    }

    /// A default quorum as it holds with the members that there are.
    pub(crate) fn in_effect(&self, default: u32) -> u32 {
        default_in_effect(default, self.replication.factor, self.ring.replicas_in_effect())
    }

    pub(crate) fn is_under_replicated(&self) -> bool {
        self.ring.replicas_in_effect() < self.replication.factor
    }
}

/// The cluster as one request sees it from beginning to end.
pub(crate) struct Topology {
    /// The ring by which the default keyspace is to lie: as good as any for telling members and
    /// partitions.
    pub(crate) ring: Arc<Ring>,
    pub(crate) epoch: Epoch,
    /// All members, those included that have no place on the ring.
    pub(crate) members: BTreeSet<NodeId>,
    /// Members that gossip holds to be alive, this node among them.
    pub(crate) up: BTreeSet<NodeId>,
    /// Nodes that are drained, this one included if it is: nobody hands them leaders.
    pub(crate) drained: BTreeSet<NodeId>,
    /// Whether the system group has decided this, knowing this node in its present life: then no
    /// keyspace is missing here whose rows may lie where this node was not yet.
    pub(crate) is_admitted: bool,
    /// The decisions that it follows from.
    pub(crate) state: Arc<SystemState>,
    placements: BTreeMap<KeyspaceId, Placement>,
    floors: BTreeMap<PartitionId, ReapFloor>,
}

impl Topology {
    /// The topology that follows from what the system group has decided.
    ///
    /// # Errors
    /// [`RingError`] when nothing is decided and the settings make no ring.
    pub(crate) fn new(
        state: &Arc<SystemState>,
        (members, up): (BTreeSet<NodeId>, BTreeSet<NodeId>),
        is_admitted: bool,
    ) -> Result<Topology, RingError> {
        let located = partition_ids(state.partitions()).map(|it| state.placing().locate(it));
        let locations: Arc<[Located]> = located.collect();
        let made = state.rings();
        let mut placements = BTreeMap::new();
        for keyspace in state.keyspaces().filter(|keyspace| keyspace.mode == Mode::Quorum) {
            let spread = keyspace.spread();
            let rings = Arc::clone(&made.by_factor[&spread.factors()]);
            let ring = match rings.get(&state.placing().target()) {
                Some(target) => Arc::clone(target),
                // Nothing is decided yet, as far as this node has heard: nobody owns anything.
                None => {
                    Ring::new(state.epoch(), state.partitions(), spread.now.factor, &[])?.into()
                }
            };
            let replication = spread.now;
            let locations = locations.clone();
            let before = spread.before.map(|(_, before)| before);
            let placement = Placement { ring, replication, before, rings, locations };
            placements.insert(keyspace.id, placement);
        }
        let default = placements.get(&KeyspaceId::DEFAULT);
        let default = default.expect("invariant: the default keyspace is among them");
        let ring = Arc::clone(&default.ring);
        let epoch = state.epoch();
        let floors = state.reaping().floors().collect();
        Ok(Topology {
            ring,
            epoch,
            members,
            up,
            drained: BTreeSet::new(),
            is_admitted,
            state: Arc::clone(state),
            placements,
            floors,
        })
    }

    /// Lets a request that was decided under an epoch through, unless it is [`Turned`].
    pub(crate) fn admits(
        &self,
        own: NodeId,
        access: Access,
        (keyspace, partition): Place,
        epoch: Epoch,
    ) -> Result<(), Turned> {
        let bug = match access {
            Access::Write => Planted::WriteFenceIgnored,
            Access::Read => Planted::ReadFenceIgnored,
        };
        if epoch < self.fence(partition, access) && !planted(bug) {
            return Err(Turned::Away(Refusal::StaleRing));
        }
        match self.placement(keyspace).is_some_and(|it| it.owns(own, partition)) {
            true => Ok(()),
            false if epoch > self.epoch => Err(Turned::Early),
            false => Err(Turned::Away(Refusal::StaleRing)),
        }
    }

    /// Whether what a fallback keeps for another node may count.
    pub(crate) fn admits_hint(&self, partition: PartitionId, epoch: Epoch) -> bool {
        epoch >= self.fence(partition, Access::Write)
    }

    /// Up to where the owners of a partition share everything.
    pub(crate) fn reap_floor(&self, partition: PartitionId) -> ReapFloor {
        self.floors.get(&partition).copied().unwrap_or_default()
    }

    /// The epoch from which on an access must have been decided.
    fn fence(&self, partition: PartitionId, access: Access) -> Epoch {
        let located = self.default_placement().locate(partition);
        match access {
            Access::Write => located.write_fence,
            Access::Read => located.read_fence,
        }
    }

    /// Where the rows of a leaderless keyspace lie; `None` if there is none of that id, as far as
    /// this node has heard.
    pub(crate) fn placement(&self, keyspace: KeyspaceId) -> Option<&Placement> {
        self.placements.get(&keyspace)
    }

    pub(crate) fn default_placement(&self) -> &Placement {
        let default = self.placements.get(&KeyspaceId::DEFAULT);
        default.expect("invariant: every topology is made with the default keyspace")
    }

    pub(crate) fn placements(&self) -> impl Iterator<Item = (KeyspaceId, &Placement)> {
        self.placements.iter().map(|(keyspace, placement)| (*keyspace, placement))
    }

    /// Every partition of every leaderless keyspace, and where the keyspace's rows lie.
    pub(crate) fn places(&self) -> impl Iterator<Item = (Place, &Placement)> {
        self.placements().flat_map(|(keyspace, placement)| {
            let partitions = partition_ids(self.ring.partitions());
            partitions.map(move |partition| ((keyspace, partition), placement))
        })
    }

    /// The places that a node is a present owner of, each with all of these, and whether it moves.
    pub(crate) fn places_of(&self, node: NodeId) -> impl Iterator<Item = (Place, &[NodeId], bool)> {
        let places = self.places().map(|(place, placement)| {
            let WriteRings { present, coming } = placement.write_rings(place.1);
            (place, present.primaries(place.1), coming.is_some())
        });
        places.filter(move |(_, owners, _)| owners.contains(&node))
    }

    pub(crate) fn is_dropped(&self, keyspace: KeyspaceId) -> bool {
        self.state.is_dropped(keyspace)
    }

    pub(crate) fn has_heard_of(&self, keyspace: KeyspaceId) -> bool {
        keyspace.number() < self.state.next_keyspace().number()
    }

    /// Whether the keyspaces are those of a state, as far as placing rows goes.
    pub(crate) fn has_keyspaces_of(&self, state: &SystemState) -> bool {
        let placed = |keyspace: &Keyspace| (keyspace.id, keyspace.mode, keyspace.spread());
        self.state.keyspaces().map(placed).eq(state.keyspaces().map(placed))
    }

    /// Whether a peer may read and write rows of a keyspace here.
    ///
    /// # Errors
    /// [`Refusal::KeyspaceDropped`]; [`Turned::Early`] when this node may yet hear of it.
    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<(), Turned> {
        match self.placements.contains_key(&keyspace) {
            true => Ok(()),
            false if self.is_dropped(keyspace) => Err(Turned::Away(Refusal::KeyspaceDropped)),
            false => Err(Turned::Early),
        }
    }
}

/// Where the present topology is read and replaced.
pub(crate) struct TopologyCell {
    present: watch::Sender<Arc<Topology>>,
    news: Notify,
}

impl TopologyCell {
    pub(crate) fn new(first: Topology) -> Self {
        TopologyCell { present: watch::Sender::new(Arc::new(first)), news: Notify::new() }
    }

    /// The present topology; holds for as long as the caller keeps it.
    pub(crate) fn load(&self) -> Arc<Topology> {
        Arc::clone(&self.present.borrow())
    }

    pub(crate) fn store(&self, next: Topology) {
        self.present.send_replace(Arc::new(next));
        self.news.notify_waiters();
    }

    /// Does something that no change of the topology may come in between.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&Topology) -> R) -> R {
        act(&self.present.borrow())
    }

    /// Resolves once the ring is newer than in an epoch; true then, false at the deadline.
    pub(crate) async fn newer_than(&self, epoch: Epoch, env: &dyn Env, deadline: Moment) -> bool {
        tokio::select! { biased;
            () = self.until(|topology| topology.epoch > epoch) => true,
            () = env.sleep_until(deadline) => false,
        }
    }

    /// Resolves once something holds of the topology. Whoever waits longest hears first: those who
    /// follow it by a channel are told in no order.
    pub(crate) async fn until(&self, holds: impl Fn(&Topology) -> bool) {
        loop {
            let told = self.news.notified();
            if holds(&self.load()) {
                return;
            }
            told.await;
        }
    }

    /// Wakes whoever waits for another topology.
    pub(crate) fn follow(&self) -> watch::Receiver<Arc<Topology>> {
        self.present.subscribe()
    }
}

#[cfg(test)]
pub(crate) mod tests;
