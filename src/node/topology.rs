//! An immutable snapshot of data placement and node liveness, which is replaced atomically.
//!
//! Every quorum keyspace has its own [`Placement`], which holds its rings. Each ring is built from
//! a *layout*, which assigns partitions to members
//! ([`coterie_core::cluster::system::partition_map`]). A membership change
//! creates a new layout and partitions move to it gradually, so several layouts can be in use at
//! once, each with its own ring. Keyspaces with the same replication factor share these rings. A
//! key maps to the same partition on every ring. While a keyspace's replication factor (N) is being
//! changed, partitions that are still on an older layout keep the previous N and the previous read
//! and write quorums (R and W).
//!
//! A coordinator routes a request with its current ring, whose version is called the *ring epoch*.
//! That ring may be outdated by the time the request reaches a replica. The
//! [gate](coterie_core::quorum::gate) decides whether the replica can still serve the request safely.

pub(crate) mod epochs;
pub(crate) mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{FormerWriteDefault, Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::cluster::system::owner_quorums::OwnerThreshold;
use coterie_core::cluster::system::partition_map::{LayoutRings, PartitionLocation, partition_ids};
use coterie_core::cluster::system::replication::{LayoutId, Replication};
use coterie_core::kv::{QuorumSize, RequestError};
use coterie_core::load::distance::Distances;
use coterie_core::plant;
pub(crate) use coterie_core::quorum::gate::AccessKind;
use coterie_core::quorum::gate::Presence;
use coterie_core::ring::{ReplicationFactor, Ring, RingError};
use coterie_core::types::level::{Level, default_quorum_size, majority_size};
use coterie_core::types::{
    Epoch, Key, KeyspaceId, KeyspacePartition, Moment, NodeId, PartitionId, ReplicaList, Timestamp,
};
use coterie_net::transport::Transport;
use parking_lot::RwLock;

use crate::context::env::Env;
use crate::context::ordered_watch;

/// The replica placement and quorum sizes of a keyspace.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    pub(crate) keyspace: KeyspaceId,
    /// The target ring. It determines who owns each partition once all moves are complete.
    pub(crate) ring: Arc<Ring>,
    /// The configured N, R and W. While N is being changed, they apply only to partitions that have
    /// finished moving.
    pub(crate) replication: Replication,
    /// The default level of reads, which takes precedence over R.
    pub(crate) read_level: Option<Level>,
    /// The default level of writes, which takes precedence over W.
    pub(crate) write_level: Option<Level>,
    /// What clients may do.
    pub(crate) access: Access,
    /// The earlier defaults, whose writes may be on fewer replicas.
    former_write_defaults: Vec<FormerWriteDefault>,
    /// The epoch of each partition's reap floor, indexed by partition number.
    floor_epochs: Arc<[Epoch]>,
    /// The replication factor and the N, R and W from before a change of the factor. They apply to
    /// the partitions that have not moved yet. `None` if no such change is in progress.
    previous: Option<(ReplicationFactor, Replication)>,
    /// The ring of each layout that is in use.
    rings: LayoutRings,
    /// For each partition, which ring it is on and which ring it is moving to, indexed by partition
    /// number. Precomputed because every request needs it.
    locations: Arc<[PartitionLocation]>,
}

/// The rings whose owners receive the writes to a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRings<'t> {
    pub(crate) current: &'t Ring,
    /// The ring of the partition's next owners, while it is moving.
    pub(crate) next: Option<&'t Ring>,
}

impl Placement {
    /// Returns the number of replicas that must respond to a read or acknowledge a write.
    ///
    /// While the replication factor is being increased, for example from 3 to 5, a client may
    /// request a quorum of 4 for a partition that still has only 3 replicas. The quorum is then
    /// capped at 3. The request is not rejected, because the client cannot know which partitions
    /// have already moved to their larger set of replicas.
    pub(crate) fn quorum_size(
        &self,
        access: AccessKind,
        ring: &Ring,
        requested: Option<QuorumSize>,
    ) -> Result<u32, RequestError> {
        let Replication { factor, read_quorum, write_quorum } = self.replication_for_ring(ring);
        let (field, default) = match access {
            AccessKind::Read => ("read_quorum", read_quorum),
            AccessKind::Write => ("write_quorum", write_quorum),
        };
        let replicas = ring.replicas_per_partition();
        let target_replicas = self.replication.factor.min(ring.members().len() as u32);
        let max_count =
            if self.previous.is_some() { replicas.max(target_replicas) } else { replicas };
        match requested {
            None => Ok(default_quorum_size(default, factor, replicas)),
            Some(QuorumSize::Level(level)) => Ok(level.required_responses(replicas)),
            Some(QuorumSize::Count(count)) if (1..=max_count).contains(&count) => {
                Ok(count.min(replicas))
            }
            Some(QuorumSize::Count(count)) => {
                let problem = format!(
                    "must be between 1 and {replicas}, the current number of replicas; got \
                         {count}"
                );
                Err(RequestError::invalid_field(field, problem))
            }
        }
    }

    /// Returns the keyspace's default level for reads or writes, or `None` if its default is the
    /// numeric R or W.
    pub(crate) fn default_level(&self, access: AccessKind) -> Option<Level> {
        match access {
            AccessKind::Read => self.read_level,
            AccessKind::Write => self.write_level,
        }
    }

    /// Returns whether the keyspace has several replicas, and defaults to W = 1 and R = N.
    pub(crate) fn writes_one_and_reads_all(&self) -> bool {
        let Replication { factor, read_quorum, write_quorum } = self.replication;
        factor > 1
            && self.write_level.map_or(write_quorum == 1, |level| level == Level::One)
            && self.read_level.map_or(read_quorum == factor, |level| level == Level::All)
    }

    /// Returns the N, R and W that apply on `ring`.
    fn replication_for_ring(&self, ring: &Ring) -> Replication {
        match &self.previous {
            Some((factor, previous)) if factor == ring.factor() => *previous,
            _ => self.replication,
        }
    }

    /// Returns the write quorums on `ring` that a node must intersect when it copies `partition`.
    /// `region` is the region in which the node will serve reads, or `None` if the cluster has no
    /// regions.
    ///
    /// The first is the default write quorum, or a majority if smaller. While N is changing, rings
    /// with the old factor keep the old W. The node's own region adds its local quorum, so that
    /// `LOCAL_QUORUM` reads keep seeing the region's writes. The other regions add theirs only if
    /// these are default write quorums. Otherwise a single failed node in a region with one replica
    /// would stop the transfers of the whole cluster.
    ///
    /// A former default counts too, until anti-entropy has copied its writes to all owners.
    pub(crate) fn write_quorums_to_copy(
        &self,
        ring: &Ring,
        partition: PartitionId,
        region: Option<&str>,
    ) -> Vec<OwnerThreshold> {
        let count = self.replication_for_ring(ring).write_quorum;
        let mut default = OwnerThreshold::of_all_owners(ring, partition, self.write_level, count);
        // Writes at `QUORUM` may be on only a majority.
        default.size = default.size.min(majority_size(ring.replicas_per_partition()) as usize);
        let mut has_local_default = self.write_level == Some(Level::LocalQuorum);
        let floor_epoch = self.floor_epochs[usize::from(partition.0)];
        for former in self.former_write_defaults.iter().filter(|it| !it.is_synced(floor_epoch)) {
            let quorum =
                OwnerThreshold::of_all_owners(ring, partition, former.level, former.quorum);
            default.size = default.size.min(quorum.size);
            has_local_default |= former.level == Some(Level::LocalQuorum);
        }
        let mut quorums = vec![default];
        if let Some(region) = region {
            let local = OwnerThreshold::per_region(ring, partition).into_iter();
            let needed = local.filter(|(name, _)| has_local_default || *name == region);
            quorums.extend(needed.map(|(_, quorum)| quorum));
        }
        quorums
    }

    pub(crate) fn ring_for_reads(&self, partition: PartitionId) -> &Ring {
        self.ring_for_layout(self.partition_location(partition).layout_for_reads())
    }

    /// Returns the ring whose owners receive writes to `partition` but do not serve its reads, or
    /// `None` if the partition is not moving.
    ///
    /// Early in a move, this is the ring of the new owners. Once reads have switched to the new
    /// owners, it is the ring of the old owners.
    pub(crate) fn write_only_ring(&self, partition: PartitionId) -> Option<&Ring> {
        let located = self.partition_location(partition);
        let (next, serving) = located.next?;
        Some(self.ring_for_layout(if serving { located.layout } else { next }))
    }

    pub(crate) fn rings_for_writes(&self, partition: PartitionId) -> WriteRings<'_> {
        let located = self.partition_location(partition);
        let next = located.next.map(|(layout, _)| self.ring_for_layout(layout));
        WriteRings { current: self.ring_for_layout(located.layout), next }
    }

    /// Returns the owners of `key` in the order of their IDs, or `None` if its partition is moving.
    pub(crate) fn settled_owners(&self, key: &Key) -> Option<ReplicaList<NodeId>> {
        let partition = self.ring.partition_of(key);
        let WriteRings { current, next: None } = self.rings_for_writes(partition) else {
            return None;
        };
        let mut owners: ReplicaList<NodeId> =
            current.primaries(partition).iter().copied().collect();
        owners.sort_unstable();
        Some(owners)
    }

    /// Returns whether all `keys` have the same [settled owners](Self::settled_owners).
    pub(crate) fn share_owners<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> bool {
        let mut owners = keys.map(|key| self.settled_owners(key));
        let first = owners.next().flatten();
        first.is_some() && owners.all(|other| other == first)
    }

    /// Returns the owners of `partition`, without those that it is still moving to.
    pub(crate) fn current_owners(&self, partition: PartitionId) -> &[NodeId] {
        self.ring_for_layout(self.partition_location(partition).layout).primaries(partition)
    }

    /// Returns whether `partition` is moving away from `node`: the new owners do not include
    /// `node`, and reads have not switched to them yet.
    ///
    /// In that phase, the new owners could miss a write that is sent only to `node`.
    pub(crate) fn is_moving_away_from(&self, node: NodeId, partition: PartitionId) -> bool {
        self.partition_location(partition).next.is_some_and(|(layout, serving)| {
            !serving && !self.ring_for_layout(layout).primaries(partition).contains(&node)
        })
    }

    pub(crate) fn is_partition_owner(&self, node: NodeId, partition: PartitionId) -> bool {
        let WriteRings { current, next } = self.rings_for_writes(partition);
        let mut rings = std::iter::once(current).chain(next);
        rings.any(|ring| ring.primaries(partition).contains(&node))
    }

    /// Returns whether a node in `region` may have rows of `partition` on its disk.
    pub(crate) fn allows_data_in(&self, region: &str, partition: PartitionId) -> bool {
        let WriteRings { current, next } = self.rings_for_writes(partition);
        std::iter::once(current).chain(next).any(|ring| ring.factor().includes_region(region))
    }

    /// Returns the nodes that should receive a delayed write to `partition`, such as a hint. The
    /// list has no duplicates.
    ///
    /// These are the partition's current owners and, during a move, its new owners. Once reads have
    /// switched to the new owners, only the new owners are returned.
    pub(crate) fn targets_for_delayed_write(&self, partition: PartitionId) -> Vec<NodeId> {
        let WriteRings { current, next } = self.rings_for_writes(partition);
        let located = self.partition_location(partition);
        let serving = located.layout_for_reads() != located.layout;
        let current = if serving { &[][..] } else { current.primaries(partition) };
        let next = next.map_or(&[][..], |ring| ring.primaries(partition));
        let mut targets = current.to_vec();
        targets.extend(next.iter().filter(|node| !current.contains(node)));
        targets
    }

    fn partition_location(&self, partition: PartitionId) -> PartitionLocation {
        self.locations.get(usize::from(partition.0)).copied().unwrap_or_default()
    }

    fn ring_for_layout(&self, layout: LayoutId) -> &Ring {
        self.rings.get(&layout).unwrap_or(&self.ring)
    }

    /// Scales the default quorum `default` to the actual number of replicas. That number is less
    /// than N if the cluster has too few members.
    pub(crate) fn effective_quorum(&self, default: u32) -> u32 {
        default_quorum_size(default, self.replication.factor, self.ring.replicas_per_partition())
    }

    /// Returns whether the partitions on `ring` have fewer than N replicas. While nodes join, this
    /// can be true of a partition's current ring although it is false of the target ring.
    pub(crate) fn is_under_replicated_on(&self, ring: &Ring) -> bool {
        ring.replicas_per_partition() < self.replication_for_ring(ring).factor
    }
}

/// A snapshot of the cluster's members and data placement. A request uses one snapshot, so that its
/// view of the ring does not change while it is routed.
#[derive(Clone)]
pub struct Topology {
    /// The ring that the default keyspace uses once all partition moves are complete. Callers also
    /// use it to look up the members or a key's partition, which are the same for every keyspace.
    pub ring: Arc<Ring>,
    pub(crate) epoch: Epoch,
    /// All members, including those that are not on the ring.
    pub(crate) members: BTreeSet<NodeId>,
    /// The members that gossip considers alive, including this node.
    pub(crate) up: BTreeSet<NodeId>,
    /// Drained nodes, possibly including this one. Leadership is never transferred to them.
    pub drained: BTreeSet<NodeId>,
    /// Nodes that report a stalled disk, possibly including this one. Leadership is never
    /// transferred to them.
    pub(crate) stalled: BTreeSet<NodeId>,
    /// Nodes that report a full disk, possibly including this one.
    pub(crate) full: BTreeSet<NodeId>,
    /// Members that gossip a new incarnation which `state` does not list yet, possibly including
    /// this node. Their Raft replicas are lost or frozen.
    pub(crate) reincarnated: BTreeSet<NodeId>,
    /// Whether `state` lists this node with its current incarnation (an ID that changes whenever
    /// the node's data directory is created or loses data). If so, `state` is recent enough to
    /// include every keyspace that was created before this node joined.
    pub(crate) is_registered: bool,
    /// The system state from which this topology was derived.
    pub(crate) state: Arc<SystemState>,
    placements: BTreeMap<KeyspaceId, Placement>,
    /// The reap floors of `state` by partition number, which every replica needs for every row.
    reap_floors: Arc<[ReapFloor]>,
    /// The keyspace that is named `default`.
    pub(crate) default_keyspace: KeyspaceId,
}

impl Topology {
    /// Returns the region of a member. It is empty if the member has none or the node is unknown.
    pub fn region_of(&self, node: NodeId) -> &str {
        self.state.region_of(node)
    }

    /// Returns the members that are up and connected, including this node.
    pub(crate) fn reachable_members(
        &self,
        local_id: NodeId,
        transport: &dyn Transport,
    ) -> BTreeSet<NodeId> {
        let is_reachable = |node: &NodeId| *node == local_id || transport.is_connected(*node);
        self.up.iter().copied().filter(is_reachable).collect()
    }

    /// Returns the nodes that should not apply CRDT updates if another node can: those that are
    /// drained or have a disk fault.
    pub(crate) fn nodes_to_avoid(&self) -> BTreeSet<NodeId> {
        &self.drained | &self.nodes_with_disk_faults()
    }

    /// Returns the nodes whose disk has stalled or is full. Full disks are ignored if every node's
    /// disk is full, because no node is then a better choice than another.
    pub(crate) fn nodes_with_disk_faults(&self) -> BTreeSet<NodeId> {
        if self.up.is_subset(&self.full) {
            self.stalled.clone()
        } else {
            &self.stalled | &self.full
        }
    }

    /// Returns whether a node is up, and runs the replicas that `state` has recorded for it.
    pub(crate) fn is_up_with_its_data(&self, node: NodeId) -> bool {
        self.up.contains(&node) && !self.reincarnated.contains(&node)
    }

    /// Returns whether several nodes are up, and the disks of all of them have stalled.
    pub(crate) fn are_all_disks_stalled(&self) -> bool {
        self.up.len() > 1 && self.up.is_subset(&self.stalled)
    }

    /// Returns whether write pacing ignores the pressure of `node`, because its disk is full or has
    /// stalled. If all disks have stalled, writes still depend on them and must remain paced.
    pub(crate) fn is_ignored_by_write_pacing(&self, node: NodeId) -> bool {
        self.full.contains(&node) || (self.stalled.contains(&node) && !self.are_all_disks_stalled())
    }

    /// Derives a topology from the system state.
    ///
    /// # Errors
    /// Returns [`RingError`] if the state has no ring yet and its settings are invalid.
    pub(crate) fn new(
        state: &Arc<SystemState>,
        members: BTreeSet<NodeId>,
        up: BTreeSet<NodeId>,
        is_registered: bool,
    ) -> Result<Topology, RingError> {
        let located = partition_ids(state.partitions())
            .map(|partition| state.partition_map().locate_partition(partition));
        let locations: Arc<[PartitionLocation]> = located.collect();
        let floor_epochs: Arc<[Epoch]> = partition_ids(state.partitions())
            .map(|partition| state.reap_state().partition_reap_floor(partition).epoch)
            .collect();
        let all_rings = state.build_rings();
        let mut placements = BTreeMap::new();
        for keyspace in state.keyspaces().filter(|keyspace| keyspace.mode == Mode::Quorum) {
            let spread = keyspace.replication_by_layout();
            let factors = keyspace.factor_by_layout();
            let rings = Arc::clone(&all_rings.by_factor[&factors]);
            let ring = match rings.get(&state.partition_map().target_layout_id()) {
                Some(target) => Arc::clone(target),
                // The system state contains no ring yet. Use an empty ring, in which no node owns
                // any partition.
                None => Ring::new(state.partitions(), spread.current.factor, &[])?.into(),
            };
            let previous = factors.previous.zip(spread.previous);
            let previous = previous.map(|((_, factor), (_, replication))| (factor, replication));
            let placement = Placement {
                keyspace: keyspace.id,
                ring,
                replication: spread.current,
                read_level: keyspace.regions.read_level,
                write_level: keyspace.regions.write_level,
                access: keyspace.access.level,
                former_write_defaults: keyspace.former_write_defaults.clone(),
                floor_epochs: Arc::clone(&floor_epochs),
                previous,
                rings,
                locations: Arc::clone(&locations),
            };
            placements.insert(keyspace.id, placement);
        }
        let default_keyspace = state.default_keyspace().id;
        let default = placements.get(&default_keyspace);
        let default = default.expect("invariant: the default keyspace is a quorum keyspace");
        let reap_floors = partition_ids(state.partitions())
            .map(|partition| state.reap_state().partition_reap_floor(partition))
            .collect();
        Ok(Topology {
            ring: Arc::clone(&default.ring),
            epoch: state.epoch(),
            members,
            up,
            drained: BTreeSet::new(),
            stalled: BTreeSet::new(),
            full: BTreeSet::new(),
            reincarnated: BTreeSet::new(),
            is_registered,
            state: Arc::clone(state),
            placements,
            reap_floors,
            default_keyspace,
        })
    }

    /// Returns the [reap floor](coterie_core::cluster::reaping) of `partition`.
    pub(crate) fn reap_floor(&self, partition: PartitionId) -> ReapFloor {
        self.reap_floors.get(usize::from(partition.0)).copied().unwrap_or_default()
    }

    /// Returns the reap floor to which every current, next and former owner of a keyspace's
    /// partition has raised its fence. It is zero if the floor is older than the keyspace.
    pub(crate) fn agreed_floor(&self, (keyspace, partition): KeyspacePartition) -> ReapFloor {
        let floor = self.reap_floor(partition);
        match self.state.reap_state().floor_predates_keyspace(floor, keyspace) {
            true => ReapFloor::default(),
            false => floor,
        }
    }

    /// Returns the timestamp of [`Topology::agreed_floor`] if `node` is an owner, and otherwise zero.
    ///
    /// A former owner that must still hand over its rows counts as an owner, because the floor has
    /// not risen since it was one.
    pub(crate) fn floor_agreed_by(&self, node: NodeId, location: KeyspacePartition) -> Timestamp {
        let (keyspace, partition) = location;
        let is_owner =
            self.placement(keyspace).is_some_and(|it| it.is_partition_owner(node, partition));
        let outages = self.state.partition_map().outages();
        let is_former_owner = outages.is_former_owner(node, keyspace, partition);
        plant!(FormerOwnerIgnoresFloor, let is_former_owner = false);
        match is_owner || is_former_owner {
            true => self.agreed_floor(location).at,
            false => Timestamp::default(),
        }
    }

    /// Returns the [epoch fence](coterie_core::cluster::system::partition_map#fencing) of
    /// `partition` for reads or writes.
    pub(crate) fn oldest_accepted_epoch(
        &self,
        partition: PartitionId,
        access: AccessKind,
    ) -> Epoch {
        let located = self.default_placement().partition_location(partition);
        match access {
            AccessKind::Write => located.write_fence,
            AccessKind::Read => located.read_fence,
        }
    }

    /// Returns an epoch that changes with every move of `partition`. It can also change when the
    /// moves of other partitions end.
    pub(crate) fn last_move_epoch(&self, partition: PartitionId) -> Epoch {
        self.oldest_accepted_epoch(partition, AccessKind::Read)
    }

    /// Returns the placement of a quorum keyspace, or `None` if this node knows no such keyspace.
    pub(crate) fn placement(&self, keyspace: KeyspaceId) -> Option<&Placement> {
        self.placements.get(&keyspace)
    }

    pub(crate) fn default_placement(&self) -> &Placement {
        let default = self.placements.get(&self.default_keyspace);
        default.expect("invariant: every topology has the default keyspace")
    }

    pub(crate) fn placements(&self) -> impl Iterator<Item = (KeyspaceId, &Placement)> {
        self.placements.iter().map(|(keyspace, placement)| (*keyspace, placement))
    }

    /// Iterates over every partition of every quorum keyspace, with the keyspace's placement.
    pub(crate) fn keyspace_partitions(
        &self,
    ) -> impl Iterator<Item = (KeyspacePartition, &Placement)> {
        self.placements().flat_map(|(keyspace, placement)| {
            let partitions = partition_ids(self.ring.partition_count());
            partitions.map(move |partition| ((keyspace, partition), placement))
        })
    }

    /// Iterates over the keyspace partitions that `node` currently owns, each with its owners and
    /// whether it is moving.
    pub(crate) fn partitions_owned_by(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (KeyspacePartition, &[NodeId], bool)> {
        let keyspace_partitions =
            self.keyspace_partitions().map(|(keyspace_partition, placement)| {
                let WriteRings { current, next } = placement.rings_for_writes(keyspace_partition.1);
                (keyspace_partition, current.primaries(keyspace_partition.1), next.is_some())
            });
        keyspace_partitions.filter(move |(_, owners, _)| owners.contains(&node))
    }

    pub(crate) fn is_keyspace_dropped(&self, keyspace: KeyspaceId) -> bool {
        self.state.is_keyspace_dropped(keyspace)
    }

    /// Returns whether this node has seen the creation of `keyspace`, even if the keyspace has been
    /// dropped since.
    pub(crate) fn knows_keyspace(&self, keyspace: KeyspaceId) -> bool {
        keyspace.number() < self.state.next_keyspace_number().number()
    }

    /// Returns whether `state` has the same keyspaces as this topology, with the same modes,
    /// replication settings, change feeds and access levels.
    pub(crate) fn has_same_keyspaces(&self, state: &SystemState) -> bool {
        let placement_key = |keyspace: &Keyspace| {
            let factors = keyspace.factor_by_layout();
            let replication = keyspace.replication_by_layout();
            let regions = keyspace.regions.clone();
            (
                keyspace.id,
                keyspace.mode,
                factors,
                replication,
                regions,
                keyspace.feed,
                keyspace.access,
            )
        };
        self.state.keyspaces().map(placement_key).eq(state.keyspaces().map(placement_key))
    }

    /// Returns whether `keyspace` is a quorum keyspace of this topology.
    pub(crate) fn presence_of(&self, keyspace: KeyspaceId) -> Presence {
        match self.placements.contains_key(&keyspace) {
            true => Presence::Present,
            false if self.is_keyspace_dropped(keyspace) => Presence::Dropped,
            false => Presence::Unknown,
        }
    }
}

/// Holds the current topology and notifies waiters when it is replaced.
pub struct TopologyCell {
    current: ordered_watch::Sender<Arc<Topology>>,
    /// Kept outside the topology, because round-trip times change far more often.
    distances: RwLock<Arc<Distances>>,
}

impl TopologyCell {
    pub(crate) fn new(first: Topology) -> Self {
        TopologyCell {
            current: ordered_watch::Sender::new(Arc::new(first)),
            distances: RwLock::default(),
        }
    }

    /// Returns the latest network distances from this node to the other members.
    pub(crate) fn distances(&self) -> Arc<Distances> {
        Arc::clone(&self.distances.read())
    }

    pub(crate) fn set_distances(&self, distances: Arc<Distances>) {
        *self.distances.write() = distances;
    }

    /// Returns a snapshot of the current topology.
    pub fn load(&self) -> Arc<Topology> {
        Arc::clone(&self.current.borrow())
    }

    /// Replaces the current topology and wakes all waiters.
    pub(crate) fn store(&self, next: Topology) {
        self.current.send(Arc::new(next));
    }

    /// Runs `f` on the current topology, blocking topology changes until it returns.
    pub(crate) fn with_current<R>(&self, f: impl FnOnce(&Topology) -> R) -> R {
        f(&self.current.borrow())
    }

    /// Waits for a ring epoch newer than `epoch`. Returns false if the deadline passes first.
    pub(crate) async fn wait_for_newer_epoch(
        &self,
        epoch: Epoch,
        env: &dyn Env,
        deadline: Moment,
    ) -> bool {
        tokio::select! { biased;
            () = self.wait_until(|topology| topology.epoch > epoch) => true,
            () = env.sleep_until(deadline) => false,
        }
    }

    /// Waits until the topology satisfies `condition`, which runs without blocking changes.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Topology) -> bool) {
        let mut topologies = self.subscribe();
        while !condition(&self.load()) {
            topologies.changed().await.expect("invariant: the cell owns the sender");
        }
    }

    /// Subscribes to topology changes.
    pub(crate) fn subscribe(&self) -> ordered_watch::Receiver<Arc<Topology>> {
        self.current.subscribe()
    }
}

#[cfg(test)]
pub(crate) mod tests;
