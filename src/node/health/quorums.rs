//! Counts the partitions and shards that have a quorum of replicas reachable from this node.
//!
//! A partition counts only if it is available in every quorum keyspace, so that a single number
//! shows whether a request for any key can succeed. `keyspaces.rs` counts by keyspace. The shards of
//! strong keyspaces are placed independently of the partitions, and are counted separately. Only
//! replicas that have caught up count toward a shard's majority.
//!
//! The same counts show which further failures each keyspace tolerates. The claim of `coterie
//! status` and the stop check both come from [`AvailableNodes::find_outages`].
//!
//! Clients cannot use a hidden keyspace, so it has no effect on availability. It may hold the only
//! copy of some data, so it does count toward the failures that the cluster tolerates.
//!
//! A salvaged node's intact partitions count for `status` and the data loss check, but the stop
//! check does not rely on that node until it is repaired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::cluster::system::placement::GroupPlacement;
use coterie_core::cluster::system::state::RingState;
use coterie_core::kv;
use coterie_core::load::distance::Location;
use coterie_core::quorum::gate::{Operation, PartitionState, RowState, counts_toward_quorum};
use coterie_core::ring::Ring;
use coterie_core::types::level::{Level, majority_size};
use coterie_core::types::{GroupId, KeyspaceId, KeyspacePartition, NodeId, PartitionId};
use coterie_proto::v1::{
    DegradedPartitions, DegradedShards, FaultTolerance, KeyspaceOutage, PartialLoss, Quorums,
    RegionLoss, ZoneLoss,
};

use crate::health::members::locations_in;
use crate::health::replicas::GroupHealth;
use crate::health::view::LocalView;
use crate::topology::{AccessKind, Placement, Topology, WriteRings};

/// Maximum number of shards that one [`DegradedShards`] names.
pub(super) const MAX_SHARD_EXAMPLES: usize = 6;

/// The availability of all keys.
pub(super) struct Availability {
    pub(super) quorums: Quorums,
    /// The partitions that lack a replica or a quorum, unavailable ones first.
    pub(super) partitions: Vec<DegradedPartitions>,
    /// The shards that lack a replica or a leader, unavailable ones first.
    pub(super) shards: Vec<DegradedShards>,
}

/// Counts the partitions and shards that have a quorum among the `reachable` members. Unlike the
/// cluster overview, this needs no reports. `own_loss` is that of the local node.
pub(crate) fn count_quorums(
    view: &LocalView,
    reachable: &BTreeSet<NodeId>,
    groups: BTreeMap<GroupId, GroupHealth>,
    own_loss: Option<&PartialLoss>,
) -> Quorums {
    let mut available = AvailableNodes::new(view, reachable.clone(), reachable, groups);
    if let Some(loss) = own_loss {
        available.apply_partial_loss(view.local_id, loss);
    }
    describe_availability(view, &available).quorums
}

/// Counts the partitions and shards that have a quorum among the available nodes, and describes
/// those that are degraded.
pub(super) fn describe_availability(view: &LocalView, available: &AvailableNodes) -> Availability {
    let state = view.state();
    let (mut quorums, degraded) = available.count_available_partitions(&view.topology);
    let degraded_shards = available.find_degraded_shards(state);
    quorums.shards = state.visible_keyspaces().filter_map(|keyspace| keyspace.shards).sum();
    quorums.available_shards = quorums.shards - count_unavailable_shards(&degraded_shards);
    if view.is_forming {
        quorums.mark_unavailable();
    }
    if !quorums.is_fully_available() {
        quorums.unavailable_keyspaces =
            name_unavailable_keyspaces(view, available, &degraded_shards);
    }
    let missing = degraded.keys().map(|degradation| &degradation.missing);
    let missing = missing.chain(degraded_shards.keys().map(|degradation| &degradation.missing));
    quorums.missing = view.sorted_names(&missing.flatten().copied().collect());
    let describe =
        |(PartitionDegradation { readable, writable, missing }, partitions)| DegradedPartitions {
            missing: view.sorted_names(&missing),
            partition_numbers: partitions,
            is_readable: readable,
            is_writable: writable,
        };
    let describe_shards = |(degradation, groups): (ShardDegradation, Vec<GroupId>)| {
        let examples = groups.iter().take(MAX_SHARD_EXAMPLES);
        DegradedShards {
            missing: view.sorted_names(&degradation.missing),
            count: groups.len() as u32,
            examples: examples.map(|group| state.group_name(*group)).collect(),
            available: degradation.available,
        }
    };
    Availability {
        quorums,
        partitions: degraded.into_iter().map(describe).collect(),
        shards: degraded_shards.into_iter().map(describe_shards).collect(),
    }
}

/// Returns the names of the keyspaces that have unavailable keys, in alphabetical order.
fn name_unavailable_keyspaces(
    view: &LocalView,
    available: &AvailableNodes,
    degraded_shards: &BTreeMap<ShardDegradation, Vec<GroupId>>,
) -> Vec<String> {
    let mut ids = BTreeSet::<KeyspaceId>::new();
    for (placement, keyspaces) in available.distinct_placements(&view.topology) {
        let has_quorums = |partition: PartitionId| {
            available.is_readable(placement, partition)
                && available.is_writable(placement, partition)
        };
        if !partition_ids(view.topology.ring.partition_count()).all(has_quorums) {
            ids.extend(keyspaces);
        }
    }
    for (_, groups) in degraded_shards.iter().filter(|(degradation, _)| !degradation.available) {
        ids.extend(groups.iter().map(|group| group.keyspace));
    }
    let visible = view.state().visible_keyspaces();
    let affected = visible.filter(|it| view.is_forming || ids.contains(&it.id));
    let mut names: Vec<String> = affected.map(|it| it.name.clone()).collect();
    names.sort_unstable();
    names
}

/// The unavailable replicas of a shard, and whether its group can have a leader without them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardDegradation {
    pub(super) available: bool,
    pub(super) missing: BTreeSet<NodeId>,
}

fn count_unavailable_shards(degraded: &BTreeMap<ShardDegradation, Vec<GroupId>>) -> u32 {
    let unavailable = degraded.iter().filter(|(degradation, _)| !degradation.available);
    unavailable.map(|(_, groups)| groups.len() as u32).sum()
}

/// The unavailable replicas of a partition, and whether the partition can still be read and written
/// without them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PartitionDegradation {
    readable: bool,
    writable: bool,
    missing: BTreeSet<NodeId>,
}

/// The read or write quorum of a partition among its owners on one ring.
#[derive(Clone, Copy)]
struct PartitionQuorum<'a> {
    placement: &'a Placement,
    ring: &'a Ring,
    partition: PartitionId,
    access: AccessKind,
}

/// The size of a quorum, and the number of nodes that count toward it.
#[derive(Clone, Copy)]
pub(super) struct QuorumTally<'a> {
    pub(super) needed: usize,
    pub(super) counted: usize,
    /// The region of these nodes, if the level counts replicas by region.
    pub(super) region: Option<&'a str>,
}

impl QuorumTally<'_> {
    /// Returns by how many nodes the quorum is exceeded, or `None` if it is not reached.
    fn surplus(&self) -> Option<usize> {
        self.counted.checked_sub(self.needed)
    }
}

/// The number of partitions and shards that a failure would make unavailable.
struct UnavailableCounts {
    partitions: u32,
    shards: u32,
}

/// How many more replicas a partition or a Raft group has than it needs. `None` means too few.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Surplus {
    now: Option<usize>,
    /// The surplus once all members are healthy and all moves have finished.
    at_best: Option<usize>,
}

/// The nodes that can currently take part in quorums.
#[derive(Clone, Default)]
pub(super) struct AvailableNodes {
    /// Nodes that may receive requests from clients.
    pub(super) coordinators: BTreeSet<NodeId>,
    /// Nodes that respond to reads.
    readers: BTreeSet<NodeId>,
    /// Nodes that are refilling all their partitions.
    refilling: BTreeSet<NodeId>,
    /// The replicas on other nodes whose rows are not intact.
    damaged: BTreeMap<(KeyspacePartition, NodeId), RowState>,
    /// Nodes that accept writes.
    pub(super) writers: BTreeSet<NodeId>,
    /// Whether sloppy quorums are enabled, so that fallback nodes count toward a write quorum.
    sloppy: bool,
    /// Raft groups in which this node's replica has been without a leader for too long. Their shards
    /// count as unavailable even if a majority of their replicas is up, unless the other replicas
    /// report a working leader.
    leaderless: BTreeSet<GroupId>,
    /// What is known about the replicas of each Raft group.
    pub(super) groups: BTreeMap<GroupId, GroupHealth>,
    /// The responding nodes that have the key of the built-in CA.
    pub(super) ca_key_holders: BTreeSet<NodeId>,
}

impl AvailableNodes {
    /// Returns the available nodes, given those that respond and those that accept writes.
    pub(super) fn new(
        view: &LocalView,
        responding: BTreeSet<NodeId>,
        writers: &BTreeSet<NodeId>,
        groups: BTreeMap<GroupId, GroupHealth>,
    ) -> AvailableNodes {
        let mut ca_key_holders = BTreeSet::new();
        if let Some(holders) = &view.ca_key_holders {
            ca_key_holders = holders & &responding;
            // Until the holders are known, assume the worst case, which is a single copy.
            if ca_key_holders.is_empty() && !view.are_ca_keys_announced {
                ca_key_holders.insert(view.local_id);
            }
        }
        AvailableNodes {
            readers: responding.clone(),
            refilling: view.refilling.clone(),
            damaged: BTreeMap::new(),
            ca_key_holders,
            coordinators: responding,
            // A node that has lost its data has no votes until it has registered again. After a
            // rollback, it also rejects writes.
            writers: writers - &view.topology.reincarnated,
            sloppy: view.sloppy,
            leaderless: view.leaderless.clone(),
            groups,
        }
    }

    /// Returns a cluster in which exactly `nodes` are available.
    fn of(nodes: BTreeSet<NodeId>) -> AvailableNodes {
        AvailableNodes {
            coordinators: nodes.clone(),
            readers: nodes.clone(),
            writers: nodes,
            ..AvailableNodes::default()
        }
    }

    /// Counts a running member in its intact partitions, if it has lost only part of its data.
    pub(super) fn apply_partial_loss(&mut self, node: NodeId, loss: &PartialLoss) {
        self.readers.insert(node);
        self.refilling.remove(&node);
        let incomplete = if loss.suspect { RowState::Suspect } else { RowState::Refilling };
        for (keyspaces, rows) in
            [(&loss.keyspaces, incomplete), (&loss.withheld, RowState::Suspect)]
        {
            self.damaged.extend(locations_in(keyspaces).map(|location| ((location, node), rows)));
        }
    }

    /// Returns whether `node` counts toward a quorum of a partition, according to the same gate that
    /// its requests pass.
    pub(super) fn counts(
        &self,
        node: NodeId,
        location: KeyspacePartition,
        access: AccessKind,
    ) -> bool {
        let (nodes, operation) = match access {
            AccessKind::Read => (&self.readers, Operation::Read),
            AccessKind::Write => (&self.writers, Operation::Write),
        };
        let rows = match self.refilling.contains(&node) {
            true => RowState::Refilling,
            false => self.damaged.get(&(location, node)).copied().unwrap_or(RowState::Intact),
        };
        let state = PartitionState { rows, ..PartitionState::HEALTHY };
        nodes.contains(&node) && counts_toward_quorum(&state, operation)
    }

    /// Returns one placement for each set of keyspaces that have the same availability, because
    /// they have the same ring, R, W and default levels, and no node has lost rows of them.
    pub(super) fn distinct_placements<'t>(
        &self,
        topology: &'t Topology,
    ) -> impl Iterator<Item = (&'t Placement, Vec<KeyspaceId>)> + use<'t> {
        let damaged = BTreeSet::from_iter(self.damaged.keys().map(|((id, _), _)| *id));
        let mut distinct = BTreeMap::new();
        for (keyspace, placement) in topology.placements() {
            let r = placement.replication.read_quorum;
            let w = placement.replication.write_quorum;
            let levels = [AccessKind::Read, AccessKind::Write]
                .map(|access| placement.default_level(access).map(Level::name));
            let loss = damaged.get(&keyspace).copied();
            let settings = (Arc::as_ptr(&placement.ring), r, w, levels, loss);
            distinct.entry(settings).or_insert((placement, Vec::new())).1.push(keyspace);
        }
        distinct.into_values()
    }

    /// Returns a copy in which the replicas on `nodes` do not count.
    pub(super) fn excluding(&self, nodes: &BTreeSet<NodeId>) -> AvailableNodes {
        let readers = &self.readers - nodes;
        let writers = &self.writers - nodes;
        AvailableNodes { readers, writers, ..self.clone() }
    }

    /// Returns a copy in which `nodes` are down.
    fn after_losing(&self, nodes: &BTreeSet<NodeId>) -> AvailableNodes {
        AvailableNodes { coordinators: &self.coordinators - nodes, ..self.excluding(nodes) }
    }

    /// Returns which further failures leave every partition and shard available.
    pub(super) fn fault_tolerance(
        &self,
        topology: &Topology,
        state: &SystemState,
    ) -> FaultTolerance {
        let mut regions = BTreeMap::<&str, BTreeSet<NodeId>>::new();
        let mut zones = BTreeMap::<Location<'_>, BTreeSet<NodeId>>::new();
        for (node, entry) in state.members() {
            let location = Location { region: &entry.member.region, zone: &entry.member.zone };
            regions.entry(location.region).or_default().insert(*node);
            zones.entry(location).or_default().insert(*node);
        }
        zones.retain(|location, _| !location.zone.is_empty());
        if zones.len() < 2 {
            zones.clear();
        }
        // Losing the only zone of a region is the same as losing the region.
        zones.retain(|location, nodes| {
            location.region.is_empty() || *nodes != regions[location.region]
        });
        if regions.len() < 2 {
            regions.clear();
        }
        regions.remove("");
        let zones = zones.into_iter().map(|(Location { region, zone }, lost)| {
            let loss = self.effect_of_losing(&lost, topology, state);
            ZoneLoss {
                zone: if region.is_empty() { zone.to_owned() } else { format!("{region}/{zone}") },
                unavailable_partitions: loss.partitions,
                unavailable_shards: loss.shards,
                loses_ca_key: self.is_ca_key_only_on(&lost),
            }
        });
        let regions = regions.into_iter().map(|(region, lost)| {
            let loss = self.effect_of_losing(&lost, topology, state);
            RegionLoss {
                region: region.to_owned(),
                unavailable_partitions: loss.partitions,
                unavailable_shards: loss.shards,
                loses_ca_key: self.is_ca_key_only_on(&lost),
            }
        });
        let mut surpluses = self.surpluses_without(&BTreeSet::new(), topology, state);
        // A hidden keyspace serves no client, so nothing can interrupt it.
        surpluses.retain(|(id, _)| state.keyspace(*id).is_none_or(|it| it.hidden.is_none()));
        let smallest = surpluses.iter().map(|(_, surplus)| surplus.now).min().flatten();
        FaultTolerance {
            node_count: smallest.unwrap_or(0) as u32,
            zones: zones.collect(),
            regions: regions.collect(),
            outages: Self::find_outages(&surpluses, 1, state),
        }
    }

    /// Returns whether some of `nodes` have the CA key, and no other responding node does.
    fn is_ca_key_only_on(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.ca_key_holders.is_empty() && self.ca_key_holders.is_subset(nodes)
    }

    /// Returns the keyspaces that would have unavailable keys without `node`.
    pub(super) fn outages_without(
        &self,
        node: NodeId,
        topology: &Topology,
        state: &SystemState,
    ) -> Vec<KeyspaceOutage> {
        let surpluses = self.surpluses_without(&BTreeSet::from([node]), topology, state);
        Self::find_outages(&surpluses, 0, state)
    }

    /// Returns the keyspaces that do not tolerate the loss of `losses` more replicas, by name.
    fn find_outages(
        surpluses: &BTreeSet<(KeyspaceId, Surplus)>,
        losses: usize,
        state: &SystemState,
    ) -> Vec<KeyspaceOutage> {
        let mut outages = BTreeMap::<String, bool>::new();
        for (id, surplus) in surpluses.iter().filter(|(_, surplus)| surplus.now < Some(losses)) {
            let keyspace = state.keyspace(*id).map(|keyspace| keyspace.name.clone());
            let system = (*id == GroupId::SYSTEM.keyspace).then(|| GroupId::SYSTEM.to_string());
            let Some(name) = system.or(keyspace) else { continue };
            *outages.entry(name).or_insert(true) &= surplus.at_best < Some(losses);
        }
        let describe = |(keyspace, unavoidable)| KeyspaceOutage { keyspace, unavoidable };
        outages.into_iter().map(describe).collect()
    }

    /// Returns how many partitions and shards would be unavailable without the nodes in `lost`.
    fn effect_of_losing(
        &self,
        lost: &BTreeSet<NodeId>,
        topology: &Topology,
        state: &SystemState,
    ) -> UnavailableCounts {
        let remaining = self.after_losing(lost);
        let (_, degraded) = remaining.count_available_partitions(topology);
        let unavailable =
            degraded.iter().filter(|(effect, _)| !(effect.readable && effect.writable));
        UnavailableCounts {
            partitions: unavailable.map(|(_, partitions)| partitions.len() as u32).sum(),
            shards: count_unavailable_shards(&remaining.find_degraded_shards(state)),
        }
    }

    /// Returns the distinct surpluses of each keyspace's partitions or shards, and of the system
    /// group, if the nodes in `lost` were down.
    ///
    /// A move continues while a node is down, so the replicas after the move must suffice as well.
    fn surpluses_without(
        &self,
        lost: &BTreeSet<NodeId>,
        topology: &Topology,
        state: &SystemState,
    ) -> BTreeSet<(KeyspaceId, Surplus)> {
        let remaining = self.after_losing(lost);
        let ideal = Self::of(state.members().keys().copied().collect()).after_losing(lost);
        let mut surpluses = BTreeSet::new();
        for (placement, keyspaces) in self.distinct_placements(topology) {
            let of_partition = |partition| {
                let WriteRings { current, next } = placement.rings_for_writes(partition);
                let rings = [Some(current), next, Some(&*placement.ring)].into_iter().flatten();
                let now = rings.map(|ring| remaining.surplus_on_ring(placement, ring, partition));
                let at_best = ideal.surplus_on_ring(placement, &placement.ring, partition);
                Surplus { now: now.min().flatten(), at_best }
            };
            let distinct: BTreeSet<Surplus> =
                partition_ids(state.partitions()).map(of_partition).collect();
            for surplus in distinct {
                surpluses.extend(keyspaces.iter().map(|keyspace| (*keyspace, surplus)));
            }
        }
        for (id, placement) in state.groups() {
            let target = Vec::from_iter(placement.target_nodes());
            let now = remaining.surplus_of_group(*id, Some(&target));
            let at_best = surplus_over_majority(&target, |node| ideal.writers.contains(node));
            surpluses.insert((id.keyspace, Surplus { now, at_best }));
        }
        // The system group has a single voter until the cluster has three members.
        let staying = state.members().values().filter(|it| it.ring_state != RingState::Leaving);
        let at_best = usize::from(staying.count() >= 3).checked_sub(lost.len());
        let mut now = remaining.surplus_of_group(GroupId::SYSTEM, None);
        // The CA key is metadata too, although the group does not replicate it. If it is already
        // missing, nothing more can be lost, and the remedy may require restarts.
        if !self.ca_key_holders.is_empty() {
            now = now.min(self.ca_key_holders.difference(lost).count().checked_sub(1));
        }
        surpluses.insert((GroupId::SYSTEM.keyspace, Surplus { now, at_best }));
        surpluses
    }

    /// Returns the smaller of a partition's surpluses for reads and for writes. Fallback nodes are
    /// not counted, because they serve no reads.
    fn surplus_on_ring(
        &self,
        placement: &Placement,
        ring: &Ring,
        partition: PartitionId,
    ) -> Option<usize> {
        let surplus = |access| {
            self.tally(PartitionQuorum { placement, ring, partition, access }, false).surplus()
        };
        surplus(AccessKind::Read).min(surplus(AccessKind::Write))
    }

    /// Returns the number of caught-up voters in excess of a majority, both now and among the
    /// `target` nodes. Returns `None` while it is unknown which replicas vote and have caught up.
    fn surplus_of_group(&self, group: GroupId, target: Option<&Vec<NodeId>>) -> Option<usize> {
        let health = self.groups.get(&group).filter(|health| health.is_stable)?;
        // A learner becomes a voter only once it has caught up, so its lag does not matter.
        let is_voter = |node: &NodeId| health.voters.iter().any(|voters| voters.contains(node));
        let counts = |node: &NodeId| {
            self.writers.contains(node) && !(is_voter(node) && health.behind.contains_key(node))
        };
        let voter_sets = health.voters.iter().chain(target);
        voter_sets.map(|voters| surplus_over_majority(voters, counts)).min()?
    }

    /// Counts the readable partitions and the writable partitions. Also returns the IDs of the
    /// degraded partitions, grouped by which replicas they are missing.
    fn count_available_partitions(
        &self,
        topology: &Topology,
    ) -> (Quorums, BTreeMap<PartitionDegradation, Vec<u32>>) {
        let is_visible = |id: &KeyspaceId| topology.state.visible_keyspace(*id).is_some();
        let visible =
            self.distinct_placements(topology).filter(|(_, ids)| ids.iter().any(is_visible));
        let placements = Vec::from_iter(visible.map(|(placement, _)| placement));
        let mut quorums =
            Quorums { partitions: topology.ring.partition_count(), ..Quorums::default() };
        let mut degraded = BTreeMap::<PartitionDegradation, Vec<u32>>::new();
        for partition in partition_ids(quorums.partitions) {
            let readable =
                placements.iter().all(|placement| self.is_readable(placement, partition));
            let writable =
                placements.iter().all(|placement| self.is_writable(placement, partition));
            quorums.readable += u32::from(readable);
            quorums.writable += u32::from(writable);
            let mut missing = BTreeSet::new();
            for placement in &placements {
                let location = (placement.keyspace, partition);
                let owners = placement.targets_for_delayed_write(partition).into_iter();
                missing.extend(owners.filter(|node| {
                    !(self.counts(*node, location, AccessKind::Read) && self.writers.contains(node))
                }));
            }
            if !(readable && writable && missing.is_empty()) {
                let degradation = PartitionDegradation { readable, writable, missing };
                degraded.entry(degradation).or_default().push(partition.0.into());
            }
        }
        (quorums, degraded)
    }

    pub(super) fn is_readable(&self, placement: &Placement, partition: PartitionId) -> bool {
        self.find_shortfall(placement, partition, AccessKind::Read).is_none()
    }

    pub(super) fn is_writable(&self, placement: &Placement, partition: PartitionId) -> bool {
        self.find_shortfall(placement, partition, AccessKind::Write).is_none()
    }

    /// Returns the default quorum of `partition` that the available nodes do not reach, if any.
    pub(super) fn find_shortfall<'a>(
        &self,
        placement: &'a Placement,
        partition: PartitionId,
        access: AccessKind,
    ) -> Option<QuorumTally<'a>> {
        // While a partition moves, a write needs a quorum of both its current owners and its new
        // owners.
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let rings = match access {
            AccessKind::Read => [Some(placement.ring_for_reads(partition)), None],
            AccessKind::Write => [Some(current), next],
        };
        let counts_fallbacks = self.sloppy && access == AccessKind::Write;
        let tallies = rings.into_iter().flatten().map(|ring| {
            self.tally(PartitionQuorum { placement, ring, partition, access }, counts_fallbacks)
        });
        tallies.filter(|tally| tally.surplus().is_none()).min_by_key(|tally| tally.counted)
    }

    /// Counts the available replicas toward the keyspace's default quorum.
    ///
    /// If the default level counts replicas by region, each region needs its quorum, and the result
    /// describes the weakest one. At a local level, a region without any running node is ignored,
    /// because it coordinates no requests.
    fn tally<'a>(&self, quorum: PartitionQuorum<'a>, counts_fallbacks: bool) -> QuorumTally<'a> {
        let no_replicas = QuorumTally { needed: 1, counted: 0, region: None };
        let PartitionQuorum { placement, ring, partition, access } = quorum;
        let is_available =
            |node: &NodeId| self.counts(*node, (placement.keyspace, partition), access);
        let owners = ring.primaries(partition);
        let count_available = |is_counted: &dyn Fn(&NodeId) -> bool| {
            let counted = owners.iter().filter(|node| is_counted(node));
            let absent = counted.clone().filter(|node| !is_available(node)).count();
            let is_usable = |node: &NodeId| is_counted(node) && is_available(node);
            let fallbacks = match counts_fallbacks && absent > 0 {
                true => ring.fallback_nodes(partition).filter(is_usable).take(absent).count(),
                false => 0,
            };
            counted.count() - absent + fallbacks
        };
        let level = placement.default_level(access);
        let is_by_region = |level: &Level| level.is_local() || *level == Level::EachQuorum;
        let Some(level) = level.filter(is_by_region) else {
            let size = placement.quorum_size(access, ring, level.map(kv::QuorumSize::Level));
            let Ok(size) = size else { return no_replicas };
            let counted = count_available(&|_| true);
            return QuorumTally { needed: size.max(1) as usize, counted, region: None };
        };
        let is_required = |region: &&str| {
            !level.is_local() || self.coordinators.iter().any(|it| ring.region_of(*it) == *region)
        };
        let tally_in = |region: &'a str| {
            let is_in_region = |node: &NodeId| ring.region_of(*node) == region;
            let replicas = owners.iter().filter(|node| is_in_region(node)).count();
            QuorumTally {
                needed: level.required_responses(replicas as u32) as usize,
                counted: count_available(&is_in_region),
                region: Some(region),
            }
        };
        let regions: BTreeSet<&str> = owners.iter().map(|node| ring.region_of(*node)).collect();
        let tallies = regions.into_iter().filter(is_required).map(tally_in);
        // `None` is the minimum, so one region without a quorum decides the result.
        tallies.min_by_key(|tally| tally.surplus()).unwrap_or(no_replicas)
    }

    /// Returns the shards that lack a replica or a leader, grouped by which replicas they are
    /// missing.
    pub(super) fn find_degraded_shards(
        &self,
        state: &SystemState,
    ) -> BTreeMap<ShardDegradation, Vec<GroupId>> {
        let mut degraded = BTreeMap::<ShardDegradation, Vec<GroupId>>::new();
        for (id, group) in state.groups() {
            if state.visible_keyspace(id.keyspace).is_none() {
                continue;
            }
            let health = self.groups.get(id);
            let counts = |node: &NodeId| {
                let is_excluded =
                    |it: &GroupHealth| it.behind.contains_key(node) || it.non_voters.contains(node);
                self.writers.contains(node) && !health.is_some_and(is_excluded)
            };
            let missing: BTreeSet<NodeId> =
                group.replicas.values().copied().filter(|node| !counts(node)).collect();
            let has_majority = match health.filter(|health| !health.voters.is_empty()) {
                Some(health) => {
                    health.voters.iter().all(|it| surplus_over_majority(it, counts).is_some())
                }
                None => can_elect_leader(group, counts),
            };
            // If only the link to the leader is broken, a follower relays this node's requests.
            let is_follower = |node: &NodeId| {
                counts(node) && health.is_some_and(|it| it.followers.contains(node))
            };
            let is_leaderless = self.leaderless.contains(id)
                && !has_majority_with_leader(group, is_follower)
                || health.is_some_and(|it| it.is_leaderless);
            let is_stuck = health.is_some_and(|it| it.is_stuck);
            let available = has_majority && !is_leaderless && !is_stuck;
            if !(available && missing.is_empty()) {
                degraded.entry(ShardDegradation { available, missing }).or_default().push(*id);
            }
        }
        degraded
    }
}

/// Returns the number of counted `voters` in excess of a majority, or `None` if there are too few.
fn surplus_over_majority(voters: &[NodeId], counts: impl Fn(&NodeId) -> bool) -> Option<usize> {
    let counted = voters.iter().filter(|node| counts(node)).count();
    counted.checked_sub(majority_size(voters.len() as u32) as usize)
}

/// Returns whether a leader that has not reported forms a majority with its followers. At least one
/// follower is needed, as evidence that the leader exists.
fn has_majority_with_leader(group: &GroupPlacement, is_follower: impl Fn(&NodeId) -> bool) -> bool {
    group.possible_voter_sets().iter().all(|voters| {
        let followers = voters.iter().filter(|node| is_follower(node)).count();
        let with_leader = followers + 1;
        followers > 0 && with_leader >= majority_size(voters.len() as u32) as usize
    })
}

/// Returns whether the replicas that count can elect a leader, if the group's voters are unknown.
fn can_elect_leader(group: &GroupPlacement, counts: impl Fn(&NodeId) -> bool) -> bool {
    // After a forced recovery, the survivor is the only voter until the others have joined.
    let survivor = group.survivor.and_then(|replica| group.replicas.get(&replica));
    let has_majority = |voters: &Vec<NodeId>| surplus_over_majority(voters, &counts).is_some();
    group.guaranteed_voters() == 1 && survivor.is_some_and(&counts)
        || group.possible_voter_sets().iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::keyspace::Mode;
    use coterie_core::cluster::system::regions::RegionOptions;
    use coterie_core::cluster::system::{SystemCommand, fixtures};

    use super::*;
    use crate::topology::tests::{
        build_test_topology, create_keyspace_command, new_replication_options,
        state_after_commands, topology_of,
    };

    /// Returns how many of the 16 partitions are readable and how many are writable, in a cluster
    /// of `nodes` nodes of which only those listed in `up` are running.
    fn count_readable_and_writable_partitions(
        keyspaces: SystemState,
        nodes: u64,
        up: &[u64],
        sloppy: bool,
    ) -> (u32, u32) {
        let up: BTreeSet<NodeId> = up.iter().copied().map(NodeId).collect();
        let replicas = AvailableNodes { sloppy, ..AvailableNodes::of(up.clone()) };
        let (quorums, degraded) =
            replicas.count_available_partitions(&build_test_topology(keyspaces, nodes));
        let missing: BTreeSet<NodeId> =
            degraded.keys().flat_map(|degradation| degradation.missing.clone()).collect();
        let unreadable = degraded.iter().filter(|(degradation, _)| !degradation.readable);
        let unreadable: usize = unreadable.map(|(_, partitions)| partitions.len()).sum();
        assert_eq!(quorums.readable as usize, 16 - unreadable);
        assert_eq!(missing, (1..=nodes).map(NodeId).filter(|node| !up.contains(node)).collect());
        (quorums.readable, quorums.writable)
    }

    #[test]
    fn partition_is_available_while_quorum_is_up() {
        assert_eq!(
            count_readable_and_writable_partitions(
                state_after_commands(vec![]),
                3,
                &[1, 2, 3],
                false
            ),
            (16, 16)
        );
        assert_eq!(
            count_readable_and_writable_partitions(state_after_commands(vec![]), 3, &[1, 3], false),
            (16, 16)
        );
        assert_eq!(
            count_readable_and_writable_partitions(state_after_commands(vec![]), 3, &[2], false),
            (0, 0)
        );
        let ring = build_test_topology(state_after_commands(vec![]), 5).ring;
        let down = [NodeId(4), NodeId(5)];
        let has_quorum = |partition: &PartitionId| {
            down.iter().any(|node| !ring.primaries(*partition).contains(node))
        };
        let with_quorum = partition_ids(16).filter(has_quorum).count() as u32;
        assert!((1..16).contains(&with_quorum), "{with_quorum}");
        assert_eq!(
            count_readable_and_writable_partitions(
                state_after_commands(vec![]),
                5,
                &[1, 2, 3],
                false
            ),
            (with_quorum, with_quorum)
        );
        assert_eq!(
            count_readable_and_writable_partitions(
                state_after_commands(vec![]),
                5,
                &[1, 2, 3],
                true
            ),
            (with_quorum, 16),
            "fallbacks count"
        );
    }

    #[test]
    fn tolerated_node_failures_follow_the_weakest_keyspace() {
        let tolerated = |replication, up: &[u64]| {
            let create = create_keyspace_command("other", Mode::Quorum, Some(replication));
            let topology = build_test_topology(state_after_commands(vec![create]), 3);
            available_nodes(up).fault_tolerance(&topology, &topology.state).node_count
        };
        assert_eq!(tolerated(new_replication_options(3, 2, 2), &[1, 2, 3]), 1);
        assert_eq!(tolerated(new_replication_options(3, 2, 2), &[1, 2]), 0);
        assert_eq!(tolerated(new_replication_options(3, 1, 3), &[1, 2, 3]), 0);
        assert_eq!(tolerated(new_replication_options(1, 1, 1), &[1, 2, 3]), 0);
    }

    /// A partition counts as available only if it is available in the keyspace with the strictest
    /// quorum requirements.
    #[test]
    fn strictest_keyspace_determines_availability() {
        let all = || {
            state_after_commands(vec![create_keyspace_command(
                "all",
                Mode::Quorum,
                Some(new_replication_options(3, 1, 3)),
            )])
        };
        assert_eq!(count_readable_and_writable_partitions(all(), 3, &[1, 2], false), (16, 0));
        let single = || {
            state_after_commands(vec![create_keyspace_command(
                "single",
                Mode::Quorum,
                Some(new_replication_options(1, 1, 1)),
            )])
        };
        let (readable, writable) =
            count_readable_and_writable_partitions(single(), 3, &[1, 2], false);
        assert!(readable == writable && (1..16).contains(&readable), "{readable}");
    }

    /// Returns the topology of three nodes in `eu` (1 to 3) and three in `us` (4 to 6). The default
    /// keyspace has three replicas in each region, and the given default level.
    fn two_region_topology(level: Level) -> Topology {
        let locations = ["eu/a", "eu/b", "eu/c", "us/a", "us/a", "us/a"];
        let mut cluster = fixtures::ClusterFixture::with_locations(&locations);
        cluster.complete_all_moves();
        let regions = RegionOptions {
            replicas: Some("eu=3,us=3".parse().unwrap()),
            read_level: Some(level),
            write_level: Some(level),
            ..RegionOptions::default()
        };
        cluster.apply(fixtures::alter_regions_command("default", regions)).unwrap();
        cluster.complete_all_moves();
        Topology::new(&Arc::new(cluster.state), BTreeSet::new(), BTreeSet::new(), true).unwrap()
    }

    fn available_nodes(up: &[u64]) -> AvailableNodes {
        let voters = vec![(1..=3).map(NodeId).collect()];
        let system = GroupHealth { voters, is_stable: true, ..GroupHealth::default() };
        let groups = BTreeMap::from([(GroupId::SYSTEM, system)]);
        AvailableNodes { groups, ..AvailableNodes::of(fixtures::node_id_set(up.iter().copied())) }
    }

    #[test]
    fn outage_is_unavoidable_only_if_healthy_nodes_would_not_prevent_it() {
        let replication = Some(new_replication_options(3, 1, 3));
        let create = create_keyspace_command("all", Mode::Quorum, replication);
        let mut cluster = fixtures::ClusterFixture::with_nodes(3);
        cluster.complete_all_moves();
        cluster.apply(create).unwrap();
        cluster.complete_all_moves();
        let topology = topology_of(&cluster);
        let outages = |up: &[u64]| -> Vec<String> {
            let outages =
                available_nodes(up).outages_without(NodeId(1), &topology, &topology.state);
            outages.iter().map(|it| format!("{} {}", it.keyspace, it.unavoidable)).collect()
        };
        assert_eq!(outages(&[1, 2, 3]), ["all true"]);
        assert_eq!(outages(&[1, 2]), ["all true", "default false", "system false"]);
    }

    #[test]
    fn availability_follows_the_default_level() {
        let cases: [(Level, &[u64], bool); 8] = [
            (Level::One, &[1], true),
            (Level::LocalOne, &[1, 4], true),
            (Level::LocalQuorum, &[1, 2], true),
            (Level::LocalQuorum, &[1, 2, 3, 4], false),
            (Level::LocalQuorum, &[], false),
            (Level::EachQuorum, &[1, 2, 4, 5], true),
            (Level::EachQuorum, &[1, 2, 3], false),
            (Level::Quorum, &[1, 2, 3], false),
        ];
        for (level, up, expected) in cases {
            let topology = two_region_topology(level);
            let (quorums, _) = available_nodes(up).count_available_partitions(&topology);
            assert_eq!(quorums.is_fully_available(), expected, "{level} {up:?}");
        }
    }

    #[test]
    fn only_zone_of_a_region_is_reported_as_the_region() {
        for (level, causes_outage) in [(Level::LocalQuorum, false), (Level::Quorum, true)] {
            let topology = two_region_topology(level);
            let all = available_nodes(&[1, 2, 3, 4, 5, 6]);
            let FaultTolerance { zones, regions, .. } =
                all.fault_tolerance(&topology, &topology.state);
            let zones = Vec::from_iter(zones.iter().map(|it| (&*it.zone, it.causes_outage())));
            assert_eq!(zones, [("eu/a", false), ("eu/b", false), ("eu/c", false)]);
            let regions =
                Vec::from_iter(regions.iter().map(|it| (&*it.region, it.causes_outage())));
            assert_eq!(regions, [("eu", causes_outage), ("us", causes_outage)]);
        }
    }

    #[test]
    fn zone_or_region_with_every_copy_of_the_ca_key_is_reported() {
        let topology = two_region_topology(Level::LocalQuorum);
        let critical = |holders: &[u64]| -> Vec<String> {
            let ca_key_holders = fixtures::node_id_set(holders.iter().copied());
            let all = AvailableNodes { ca_key_holders, ..available_nodes(&[1, 2, 3, 4, 5, 6]) };
            let FaultTolerance { zones, regions, .. } =
                all.fault_tolerance(&topology, &topology.state);
            let zones = zones.into_iter().filter(|it| it.loses_ca_key).map(|it| it.zone);
            let regions = regions.into_iter().filter(|it| it.loses_ca_key).map(|it| it.region);
            zones.chain(regions).collect()
        };
        assert_eq!(critical(&[1]), ["eu/a", "eu"]);
        assert_eq!(critical(&[1, 2]), ["eu"]);
        assert!(critical(&[1, 4]).is_empty());
        assert!(critical(&[]).is_empty());
    }

    #[test]
    fn recovered_shard_is_available_while_its_survivor_is_up() {
        let mut cluster = fixtures::ClusterFixture::with_nodes(3);
        cluster.apply(create_keyspace_command("strong", Mode::Strong, None)).unwrap();
        cluster.complete_all_moves();
        let groups = cluster.state.groups().iter();
        let groups = groups.map(|(id, placement)| (*id, placement.generation)).collect();
        let recover = SystemCommand::RecoverGroups { node: NodeId(1), groups };
        cluster.apply(recover).unwrap();
        let count_unavailable = |up: u64| {
            let nodes = available_nodes(&[up]);
            count_unavailable_shards(&nodes.find_degraded_shards(&cluster.state)) as usize
        };
        assert_eq!(count_unavailable(1), 0);
        assert_eq!(count_unavailable(2), cluster.state.groups().len());
    }

    /// Returns a cluster of three nodes, and a keyspace with one shard on all of them.
    fn cluster_with_one_shard() -> fixtures::ClusterFixture {
        let mut cluster = fixtures::ClusterFixture::with_nodes(3);
        cluster.complete_all_moves();
        cluster.apply(fixtures::create_sharded_keyspace_command("strong", 1, 3)).unwrap();
        cluster
    }

    #[test]
    fn replacement_does_not_count_until_the_shard_has_converged() {
        let mut cluster = cluster_with_one_shard();
        cluster.apply(fixtures::register_node_command(4, 1, |_| {})).unwrap();
        cluster.apply(fixtures::remove_node_command(3)).unwrap();
        let placement = cluster.state.groups().values().next().unwrap();
        assert_eq!(placement.nodes(), fixtures::node_id_set([1, 2, 4]));
        let is_available = |up: &[u64], state: &SystemState| {
            count_unavailable_shards(&available_nodes(up).find_degraded_shards(state)) == 0
        };
        assert!(!is_available(&[1, 4], &cluster.state));
        assert!(is_available(&[1, 2, 4], &cluster.state));
        cluster.converge_groups();
        assert!(is_available(&[1, 4], &cluster.state));
    }

    #[test]
    fn reports_of_a_shard_without_a_leader_override_its_placement() {
        let cluster = cluster_with_one_shard();
        let group = *cluster.state.groups().keys().next().unwrap();
        let is_available = |health: GroupHealth| {
            let groups = BTreeMap::from([(group, health)]);
            let nodes = AvailableNodes { groups, ..available_nodes(&[1, 2]) };
            count_unavailable_shards(&nodes.find_degraded_shards(&cluster.state)) == 0
        };
        assert!(is_available(GroupHealth::default()));
        let non_voters = fixtures::node_id_set([2]);
        assert!(!is_available(GroupHealth { non_voters, ..GroupHealth::default() }));
        assert!(!is_available(GroupHealth { is_leaderless: true, ..GroupHealth::default() }));
        assert!(!is_available(GroupHealth { is_stuck: true, ..GroupHealth::default() }));
    }

    #[test]
    fn shard_with_an_unreachable_leader_is_available_only_if_a_follower_has_caught_up() {
        let cluster = cluster_with_one_shard();
        let group = *cluster.state.groups().keys().next().unwrap();
        let is_available = |followers: BTreeSet<NodeId>| {
            let health = GroupHealth { followers, ..GroupHealth::default() };
            let groups = BTreeMap::from([(group, health)]);
            let leaderless = BTreeSet::from([group]);
            let nodes = AvailableNodes { groups, leaderless, ..available_nodes(&[1, 2]) };
            count_unavailable_shards(&nodes.find_degraded_shards(&cluster.state)) == 0
        };
        assert!(is_available(fixtures::node_id_set([2])));
        assert!(!is_available(BTreeSet::new()));
        assert!(!is_available(fixtures::node_id_set([3])), "node 3 accepts no writes");
    }

    #[test]
    fn raft_group_needs_majority_of_voters_to_be_available() {
        let mut cluster = fixtures::ClusterFixture::with_nodes(3);
        cluster.apply(create_keyspace_command("strong", Mode::Strong, None)).unwrap();
        cluster.complete_all_moves();
        let state = &cluster.state;
        let group = *state.groups().keys().next().unwrap();
        let check_leader = |up: &[u64], leaderless: &[GroupId]| {
            let leaderless = leaderless.iter().copied().collect();
            let replicas = AvailableNodes { leaderless, ..available_nodes(up) };
            let degraded = replicas.find_degraded_shards(state);
            let found = degraded.iter().find(|(_, groups)| groups.contains(&group));
            found.map_or((true, 0), |(shard, _)| (shard.available, shard.missing.len()))
        };
        let can_have_leader = |up| check_leader(up, &[]);
        assert_eq!(
            [can_have_leader(&[1, 2, 3]), can_have_leader(&[1, 3]), can_have_leader(&[3])],
            [(true, 0), (true, 1), (false, 2)]
        );
        // A group that is reported as leaderless is unavailable even if all of its voters are up.
        // This can happen when the group's previous replicas are permanently lost before their
        // replacements have been initialized.
        assert_eq!(check_leader(&[1, 2, 3], &[group]), (false, 0));
    }
}
