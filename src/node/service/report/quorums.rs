//! Counts the partitions and shards that have a quorum of replicas reachable from this node.
//!
//! A partition counts only if it is available in every quorum keyspace, so that a single number
//! shows whether a request for any key can succeed. The shards of strong keyspaces are placed
//! independently of the partitions, and are counted separately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::kv;
use coterie_core::quorum::level::{Level, majority_size};
use coterie_core::ring::Ring;
use coterie_core::system::SystemState;
use coterie_core::system::partition_map::partition_ids;
use coterie_core::types::{GroupId, NodeId, PartitionId};
use coterie_proto::v1::{DegradedPartitions, DegradedShards, FaultTolerance, Quorums, ZoneLoss};

use crate::dispatcher::ClusterComponents;
use crate::service::cluster::reachable_members;
use crate::service::report::ReportService;
use crate::topology::{AccessKind, Placement, Topology, WriteRings};

/// Maximum number of shards that one [`DegradedShards`] names.
const MAX_SHARD_EXAMPLES: usize = 6;

/// The availability of all keys.
pub(super) struct Availability {
    pub(super) quorums: Quorums,
    /// The partitions that lack a replica or a quorum, unavailable ones first.
    pub(super) partitions: Vec<DegradedPartitions>,
    /// The shards that lack a replica or a leader, unavailable ones first.
    pub(super) shards: Vec<DegradedShards>,
}

/// Counts the partitions and shards that have a quorum among the members that this node can
/// currently reach.
pub(super) fn quorum_availability(
    service: &ReportService,
    attached: &ClusterComponents,
) -> Quorums {
    let reachable = reachable_members(attached);
    let available = AvailableNodes::new(service, attached, reachable.clone(), reachable);
    describe_availability(attached, &available).quorums
}

/// Counts the partitions and shards that have a quorum among the available nodes, and describes
/// those that are degraded.
pub(super) fn describe_availability(
    attached: &ClusterComponents,
    available: &AvailableNodes,
) -> Availability {
    let topology = attached.topology.load();
    let state = attached.groups.gateway.durable_system_state();
    let state: &SystemState = state.as_deref().unwrap_or(&topology.state);
    let (mut quorums, degraded) = available.count_available_partitions(&topology);
    let degraded_shards = available.find_degraded_shards(state);
    quorums.shards = state.groups().len() as u32;
    quorums.available_shards = quorums.shards - count_unavailable_shards(&degraded_shards);
    if attached.groups.gateway.formation_progress().is_some() {
        quorums.mark_unavailable();
    }
    let set = attached.members.member_set();
    let name = |id| set.get(id).map_or_else(|| id.to_string(), |member| member.name.clone());
    let names = |nodes: BTreeSet<NodeId>| {
        let mut names: Vec<String> = nodes.into_iter().map(name).collect();
        names.sort_unstable();
        names
    };
    let missing = degraded.keys().map(|degradation| &degradation.missing);
    let missing = missing.chain(degraded_shards.keys().map(|degradation| &degradation.missing));
    quorums.missing = names(missing.flatten().copied().collect());
    let describe = |(PartitionDegradation { readable, writable, missing }, partitions)| {
        DegradedPartitions { missing: names(missing), partitions, readable, writable }
    };
    let describe_shards = |(degradation, groups): (ShardDegradation, Vec<GroupId>)| {
        let examples = groups.iter().take(MAX_SHARD_EXAMPLES);
        DegradedShards {
            missing: names(degradation.missing),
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

/// The unavailable replicas of a shard, and whether its group can have a leader without them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ShardDegradation {
    available: bool,
    missing: BTreeSet<NodeId>,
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

/// The nodes that can currently take part in quorums.
#[derive(Clone)]
pub(super) struct AvailableNodes {
    /// Nodes whose responses count toward a read quorum.
    readers: BTreeSet<NodeId>,
    /// Nodes that accept writes.
    writers: BTreeSet<NodeId>,
    /// Whether sloppy quorums are enabled, so that fallback nodes count toward a write quorum.
    sloppy: bool,
    /// Raft groups that have been without a leader for too long. Their shards count as
    /// unavailable even if a majority of their replicas is up.
    leaderless: BTreeSet<GroupId>,
}

impl AvailableNodes {
    /// Returns the available nodes, given those that respond and those that accept writes.
    pub(super) fn new(
        service: &ReportService,
        attached: &ClusterComponents,
        responding: BTreeSet<NodeId>,
        writers: BTreeSet<NodeId>,
    ) -> AvailableNodes {
        let is_refilling = |id: NodeId| match id == attached.ownership.local_id {
            true => service.local.health.is_rebuilding(),
            false => {
                let sighting = attached.members.discovered_node(id);
                sighting.is_some_and(|sighting| !sighting.metadata.complete)
            }
        };
        let readers = responding.into_iter().filter(|id| !is_refilling(*id)).collect();
        let leaderless = attached.groups.gateway.stats().leaderless_long.into_iter().collect();
        AvailableNodes { readers, writers, sloppy: service.config.sloppy, leaderless }
    }

    /// Returns which further failures leave every partition and shard available.
    pub(super) fn fault_tolerance(
        &self,
        topology: &Topology,
        state: &SystemState,
    ) -> FaultTolerance {
        let mut zones = BTreeMap::<&str, BTreeSet<NodeId>>::new();
        for (node, entry) in state.members() {
            zones.entry(&entry.member.zone).or_default().insert(*node);
        }
        zones.remove("");
        if zones.len() < 2 {
            zones.clear();
        }
        let zones = zones.into_iter().map(|(zone, lost)| {
            let mut remaining = self.clone();
            remaining.readers.retain(|node| !lost.contains(node));
            remaining.writers.retain(|node| !lost.contains(node));
            let (_, degraded) = remaining.count_available_partitions(topology);
            let unavailable =
                degraded.iter().filter(|(effect, _)| !(effect.readable && effect.writable));
            let count: usize = unavailable.map(|(_, partitions)| partitions.len()).sum();
            let shards = remaining.find_degraded_shards(state);
            ZoneLoss {
                zone: zone.to_owned(),
                unavailable_partitions: count as u32,
                unavailable_shards: count_unavailable_shards(&shards),
            }
        });
        FaultTolerance { nodes: self.spare_replicas(topology, state), zones: zones.collect() }
    }

    /// Returns the smallest surplus of available replicas over a quorum, among all partitions.
    /// Fallback nodes are not counted, so with sloppy quorums the result is a lower bound.
    fn spare_replicas(&self, topology: &Topology, state: &SystemState) -> u32 {
        let mut spare = usize::MAX;
        for placement in distinct_placements(topology) {
            for partition in partition_ids(state.partitions()) {
                let WriteRings { current, next } = placement.rings_for_writes(partition);
                let quorums = [
                    (AccessKind::Read, Some(placement.ring_for_reads(partition)), &self.readers),
                    (AccessKind::Write, Some(current), &self.writers),
                    (AccessKind::Write, next, &self.writers),
                ];
                for (access, ring, nodes) in quorums {
                    let Some(ring) = ring else { continue };
                    let owners = ring.primaries(partition).iter();
                    let available = owners.filter(|node| nodes.contains(node)).count();
                    let required = required_replica_count(|requested| {
                        placement.quorum_size(access, ring, requested)
                    });
                    spare = spare.min(available.saturating_sub(required));
                }
            }
        }
        for group in state.groups().values() {
            let absent = group.nodes().difference(&self.writers).count() as u32;
            let voters = group.guaranteed_voters();
            spare = spare.min(voters.saturating_sub(majority_size(voters) + absent) as usize);
        }
        spare as u32
    }

    /// Counts the readable partitions and the writable partitions. Also returns the IDs of the
    /// degraded partitions, grouped by which replicas they are missing.
    fn count_available_partitions(
        &self,
        topology: &Topology,
    ) -> (Quorums, BTreeMap<PartitionDegradation, Vec<u32>>) {
        let placements = distinct_placements(topology);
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
            let owners = placements
                .iter()
                .flat_map(|placement| placement.targets_for_delayed_write(partition));
            let is_available =
                |node: &NodeId| self.readers.contains(node) && self.writers.contains(node);
            let missing: BTreeSet<NodeId> = owners.filter(|node| !is_available(node)).collect();
            if !(readable && writable && missing.is_empty()) {
                let degradation = PartitionDegradation { readable, writable, missing };
                degraded.entry(degradation).or_default().push(partition.0.into());
            }
        }
        (quorums, degraded)
    }

    fn is_readable(&self, placement: &Placement, partition: PartitionId) -> bool {
        let ring = placement.ring_for_reads(partition);
        let available = ring.primaries(partition).iter().filter(|node| self.readers.contains(node));
        available.count()
            >= required_replica_count(|requested| {
                placement.quorum_size(AccessKind::Read, ring, requested)
            })
    }

    fn is_writable(&self, placement: &Placement, partition: PartitionId) -> bool {
        let WriteRings { current, next: pending } = placement.rings_for_writes(partition);
        let has_quorum = |ring: &Ring| {
            let owners = ring.primaries(partition);
            let accepts_writes = |node: &NodeId| self.writers.contains(node);
            let available = owners.iter().filter(|node| accepts_writes(node)).count();
            let absent = if self.sloppy { owners.len() - available } else { 0 };
            let fallbacks =
                ring.fallback_nodes(partition).filter(accepts_writes).take(absent).count();
            available + fallbacks
                >= required_replica_count(|requested| {
                    placement.quorum_size(AccessKind::Write, ring, requested)
                })
        };
        // While a partition moves, a write needs a quorum of both its current owners and its new
        // owners.
        has_quorum(current) && pending.is_none_or(has_quorum)
    }

    /// Returns the shards that lack a replica or a leader, grouped by which replicas they are
    /// missing.
    fn find_degraded_shards(
        &self,
        state: &SystemState,
    ) -> BTreeMap<ShardDegradation, Vec<GroupId>> {
        let mut degraded = BTreeMap::<ShardDegradation, Vec<GroupId>>::new();
        for (id, group) in state.groups() {
            let absent = group.replicas.values().filter(|node| !self.writers.contains(node));
            let missing: BTreeSet<NodeId> = absent.copied().collect();
            let is_leaderless = self.leaderless.contains(id);
            if missing.is_empty() && !is_leaderless {
                continue;
            }
            let voters = group.replicas.values().collect::<BTreeSet<_>>().len();
            let has_majority = voters - missing.len() >= majority_size(voters as u32) as usize;
            // After a forced recovery, the survivor is the only voter until the others have joined.
            let survivor = group.survivor.and_then(|replica| group.replicas.get(&replica));
            let is_served_by_survivor = group.guaranteed_voters() == 1
                && survivor.is_some_and(|node| self.writers.contains(node));
            let available = (has_majority || is_served_by_survivor) && !is_leaderless;
            degraded.entry(ShardDegradation { available, missing }).or_default().push(*id);
        }
        degraded
    }
}

/// Returns one placement for each combination of N, R and W. Keyspaces that share these settings
/// have the same availability.
fn distinct_placements(topology: &Topology) -> Vec<&Placement> {
    let mut seen = BTreeSet::new();
    let mut is_new = |placement: &Placement| {
        let r = placement.replication.read_quorum;
        let w = placement.replication.write_quorum;
        seen.insert((Arc::as_ptr(&placement.ring), r, w))
    };
    let placements = topology.placements().map(|(_, placement)| placement);
    placements.filter(|placement| is_new(placement)).collect()
}

/// Returns how many replicas must be up for a partition to count as available: a majority or the
/// keyspace's default quorum, whichever is larger.
fn required_replica_count<E>(
    quorum_for: impl Fn(Option<kv::QuorumSize>) -> Result<u32, E>,
) -> usize {
    let quorum = Some(kv::QuorumSize::Level(Level::Quorum));
    let needed = [quorum, None].into_iter().filter_map(|replicas| quorum_for(replicas).ok()).max();
    needed.unwrap_or_default() as usize
}

#[cfg(test)]
mod tests {
    use coterie_core::system::keyspace::Mode;
    use coterie_core::system::{SystemCommand, fixtures};

    use super::*;
    use crate::topology::tests::{
        build_test_topology, create_keyspace_command, new_replication_options, state_after_commands,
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
        let readers = up.clone();
        let writers = up.clone();
        let leaderless = BTreeSet::new();
        let replicas = AvailableNodes { readers, writers, sloppy, leaderless };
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
            let up: BTreeSet<NodeId> = up.iter().copied().map(NodeId).collect();
            let readers = up.clone();
            let leaderless = BTreeSet::new();
            let available = AvailableNodes { readers, writers: up, sloppy: false, leaderless };
            available.fault_tolerance(&topology, &topology.state).nodes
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
            let writers = BTreeSet::from([NodeId(up)]);
            let readers = writers.clone();
            let leaderless = BTreeSet::new();
            let nodes = AvailableNodes { readers, writers, sloppy: false, leaderless };
            count_unavailable_shards(&nodes.find_degraded_shards(&cluster.state)) as usize
        };
        assert_eq!(count_unavailable(1), 0);
        assert_eq!(count_unavailable(2), cluster.state.groups().len());
    }

    #[test]
    fn raft_group_needs_majority_of_voters_to_be_available() {
        let mut cluster = fixtures::ClusterFixture::with_nodes(3);
        cluster.apply(create_keyspace_command("strong", Mode::Strong, None)).unwrap();
        cluster.complete_all_moves();
        let state = &cluster.state;
        let group = *state.groups().keys().next().unwrap();
        let check_leader = |up: &[u64], leaderless: &[GroupId]| {
            let up: BTreeSet<NodeId> = up.iter().copied().map(NodeId).collect();
            let readers = up.clone();
            let leaderless = leaderless.iter().copied().collect();
            let replicas = AvailableNodes { readers, writers: up, sloppy: false, leaderless };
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
