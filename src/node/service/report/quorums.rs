//! Counts the partitions that have a quorum of replicas reachable from this node.
//!
//! A partition counts only if it is available in every keyspace, so that a single number shows
//! whether a request for any key can succeed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::kv;
use coterie_core::quorum::level::{Level, majority_size};
use coterie_core::ring::Ring;
use coterie_core::system::SystemState;
use coterie_core::system::partition_map::partition_ids;
use coterie_core::types::{GroupId, NodeId, PartitionId};
use coterie_proto::v1::{DegradedPartitions, Quorums};

use crate::dispatcher::ClusterComponents;
use crate::service::cluster::reachable_members;
use crate::service::report::ReportService;
use crate::topology::{AccessKind, Placement, Topology, WriteRings};

/// Counts the partitions that have a read quorum and a write quorum among the members that this
/// node can currently reach.
pub(super) fn quorum_availability(
    service: &ReportService,
    attached: &ClusterComponents,
) -> Quorums {
    let reachable = reachable_members(attached);
    quorum_availability_among(service, attached, reachable.clone(), reachable).0
}

/// Counts the partitions that have a read quorum among the nodes in `responding`, and the
/// partitions that have a write quorum among the nodes in `writers`.
///
/// Also returns the degraded partitions, which lack a replica or a quorum. Partitions without a
/// quorum are listed first.
pub(super) fn quorum_availability_among(
    service: &ReportService,
    attached: &ClusterComponents,
    responding: BTreeSet<NodeId>,
    writers: BTreeSet<NodeId>,
) -> (Quorums, Vec<DegradedPartitions>) {
    let topology = attached.topology.load();
    let is_refilling = |id: NodeId| match id == attached.ownership.local_id {
        true => service.local.health.is_rebuilding(),
        false => {
            attached.members.discovered_node(id).is_some_and(|sighting| !sighting.metadata.complete)
        }
    };
    let readers = responding.into_iter().filter(|id| !is_refilling(*id)).collect();
    let leaderless = attached.groups.gateway.stats().leaderless_long.into_iter().collect();
    let replicas = AvailableNodes { readers, writers, sloppy: service.config.sloppy, leaderless };
    let state = attached.groups.gateway.durable_system_state();
    let (mut quorums, degraded) = replicas.count_available_partitions(&topology, state.as_deref());
    let set = attached.members.member_set();
    let name = |id| set.get(id).map_or_else(|| id.to_string(), |member| member.name.clone());
    let names = |nodes: BTreeSet<NodeId>| {
        let mut names: Vec<String> = nodes.into_iter().map(name).collect();
        names.sort_unstable();
        names
    };
    quorums.missing =
        names(degraded.keys().flat_map(|degradation| degradation.missing.clone()).collect());
    let describe = |(PartitionDegradation { readable, writable, missing }, partitions)| {
        DegradedPartitions { missing: names(missing), partitions, readable, writable }
    };
    (quorums, degraded.into_iter().map(describe).collect())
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
struct AvailableNodes {
    /// Nodes whose responses count toward a read quorum.
    readers: BTreeSet<NodeId>,
    /// Nodes that accept writes.
    writers: BTreeSet<NodeId>,
    /// Whether sloppy quorums are enabled, so that fallback nodes count toward a write quorum.
    sloppy: bool,
    /// Raft groups that have been without a leader for too long. Their partitions count as
    /// unavailable even if a majority of their replicas is up.
    leaderless: BTreeSet<GroupId>,
}

impl AvailableNodes {
    /// Counts the readable partitions and the writable partitions. Also returns the IDs of the
    /// degraded partitions, grouped by which replicas they are missing.
    fn count_available_partitions(
        &self,
        topology: &Topology,
        state: Option<&SystemState>,
    ) -> (Quorums, BTreeMap<PartitionDegradation, Vec<u32>>) {
        // Keyspaces with the same N, R and W have the same availability, so check only one keyspace
        // for each combination of N, R and W.
        let mut seen = BTreeSet::new();
        let mut is_new = |placement: &Placement| {
            let r = placement.replication.read_quorum;
            let w = placement.replication.write_quorum;
            seen.insert((Arc::as_ptr(&placement.ring), r, w))
        };
        let placements: Vec<&Placement> = topology
            .placements()
            .map(|(_, placement)| placement)
            .filter(|placement| is_new(placement))
            .collect();
        // Raft groups matter only if a strong keyspace exists.
        let state = state.filter(|state| state.strong_keyspace_replication_factor().is_some());
        let mut quorums =
            Quorums { partitions: topology.ring.partition_count(), ..Quorums::default() };
        let mut degraded = BTreeMap::<PartitionDegradation, Vec<u32>>::new();
        for partition in partition_ids(quorums.partitions) {
            let mut missing = BTreeSet::new();
            let has_leader =
                state.is_none_or(|state| self.can_have_leader(state, partition, &mut missing));
            let readable = has_leader
                && placements.iter().all(|placement| self.is_readable(placement, partition));
            let writable = has_leader
                && placements.iter().all(|placement| self.is_writable(placement, partition));
            quorums.readable += u32::from(readable);
            quorums.writable += u32::from(writable);
            let owners = placements
                .iter()
                .flat_map(|placement| placement.targets_for_delayed_write(partition));
            let is_available =
                |node: &NodeId| self.readers.contains(node) && self.writers.contains(node);
            missing.extend(owners.filter(|node| !is_available(node)));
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

    /// Returns whether the partition's Raft group can have a leader, and adds its unavailable
    /// voters to `missing`.
    fn can_have_leader(
        &self,
        state: &SystemState,
        partition: PartitionId,
        missing: &mut BTreeSet<NodeId>,
    ) -> bool {
        let id = GroupId::from_partition(partition);
        let Some(group) = state.groups().get(&id) else { return true };
        let voters: BTreeSet<NodeId> = group.replicas.values().copied().collect();
        let absent = voters.difference(&self.writers).count();
        missing.extend(voters.difference(&self.writers));
        let has_majority = voters.len() - absent >= majority_size(voters.len() as u32) as usize;
        has_majority && !self.leaderless.contains(&id)
    }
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
    use coterie_core::system::fixtures;
    use coterie_core::system::keyspace::Mode;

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
            replicas.count_available_partitions(&build_test_topology(keyspaces, nodes), None);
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
    fn raft_group_needs_majority_of_voters_to_be_available() {
        let mut cluster = fixtures::ClusterFixture::with_nodes(3);
        cluster.apply(create_keyspace_command("strong", Mode::Strong, None)).unwrap();
        cluster.complete_all_moves();
        let state = &cluster.state;
        let check_leader = |up: &[u64], leaderless: &[GroupId]| {
            let up: BTreeSet<NodeId> = up.iter().copied().map(NodeId).collect();
            let readers = up.clone();
            let leaderless = leaderless.iter().copied().collect();
            let replicas = AvailableNodes { readers, writers: up, sloppy: false, leaderless };
            let mut missing = BTreeSet::new();
            (replicas.can_have_leader(state, PartitionId(0), &mut missing), missing.len())
        };
        let can_have_leader = |up| check_leader(up, &[]);
        assert_eq!(
            [can_have_leader(&[1, 2, 3]), can_have_leader(&[1, 3]), can_have_leader(&[3])],
            [(true, 0), (true, 1), (false, 2)]
        );
        // A group that is reported as leaderless is unavailable even if all of its voters are up.
        // This can happen when the group's previous replicas are permanently lost before their
        // replacements have been initialized.
        let group = GroupId::from_partition(PartitionId(0));
        assert_eq!(check_leader(&[1, 2, 3], &[group]), (false, 0));
    }
}
