//! Describes every replica of one keyspace, for the ring that the web console draws.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::v1::{KeyspaceRing, Overview, PartitionHealth, ReplicaHealth};

use crate::health::quorums::{AvailableNodes, ShardDegradation};
use crate::health::view::LocalView;
use crate::topology::{AccessKind, Placement, WriteRings};

/// The most hints that a member may have pending and still be in sync. That many can be in flight
/// at once, and a loaded cluster stores a few whenever a write to one replica times out.
const MAX_HEALTHY_HINTS: u64 = 256;

/// The state of a replica or a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncState {
    InSync,
    Behind,
    Moving,
    Unavailable,
}

impl SyncState {
    fn name(self) -> &'static str {
        match self {
            SyncState::InSync => "in_sync",
            SyncState::Behind => "behind",
            SyncState::Moving => "moving",
            SyncState::Unavailable => "unavailable",
        }
    }
}

/// What is known about one partition or shard.
#[derive(Default)]
struct PartitionFacts {
    has_quorums: bool,
    is_moving: bool,
    /// The current replicas, in order of preference.
    current: Vec<NodeId>,
    /// The replicas that a move adds.
    incoming: Vec<NodeId>,
    /// The replicas that may lack writes.
    behind: BTreeSet<NodeId>,
}

/// Returns the ring of the keyspace `name`, or `None` if there is no such keyspace. `overview` must
/// be otherwise complete, because the result refers to its nodes by index.
pub(super) fn describe(
    view: &LocalView,
    available: &AvailableNodes,
    overview: &Overview,
    name: &str,
) -> Option<KeyspaceRing> {
    let keyspace = view.state().keyspace_named(name)?;
    let availability = overview.availability.iter().find(|it| it.keyspace == name)?;
    let mut partitions = match view.topology.placement(keyspace.id) {
        Some(placement) => inspect_partitions(placement, available, &stale_nodes(overview, name)),
        None => inspect_shards(keyspace, view.state(), available),
    };
    // No keys are served while the cluster is forming or drained, or during a restore.
    if availability.readable == 0 {
        partitions.iter_mut().for_each(|partition| partition.has_quorums = false);
    }
    let mut indexes = BTreeMap::<NodeId, u32>::new();
    for (index, member) in overview.nodes.iter().enumerate() {
        if let Ok(id) = member.node_id.parse::<NodeId>() {
            indexes.insert(id, index as u32);
        }
    }
    let partitions = partitions.iter().map(|it| describe_partition(it, available, &indexes));
    Some(KeyspaceRing { keyspace: name.to_owned(), partition_health: partitions.collect() })
}

/// Returns the members that may lack writes to the quorum keyspace `name`.
///
/// Neither convergence nor hints are tracked by partition, so all replicas on such a member count as
/// behind. A backlog of hints reveals an interruption that is too short to exceed the lag's limit.
fn stale_nodes(overview: &Overview, name: &str) -> BTreeSet<NodeId> {
    let convergence = overview.convergence.iter().find(|it| it.keyspace == name);
    let stale = overview.nodes.iter().filter(|member| {
        member.hint_count > MAX_HEALTHY_HINTS
            || convergence.is_some_and(|it| it.behind.contains(&member.name))
    });
    stale.filter_map(|member| member.node_id.parse().ok()).collect()
}

fn inspect_partitions(
    placement: &Placement,
    available: &AvailableNodes,
    stale: &BTreeSet<NodeId>,
) -> Vec<PartitionFacts> {
    let mut partitions = Vec::new();
    for partition in partition_ids(placement.ring.partition_count()) {
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let current = current.primaries(partition);
        let next = next.map_or(current, |ring| ring.primaries(partition));
        let is_behind = |node: &NodeId| {
            stale.contains(node)
                || !available.counts(*node, (placement.keyspace, partition), AccessKind::Read)
        };
        partitions.push(PartitionFacts {
            has_quorums: available.is_readable(placement, partition)
                && available.is_writable(placement, partition),
            is_moving: BTreeSet::from_iter(current) != BTreeSet::from_iter(next),
            current: current.to_vec(),
            incoming: next.iter().copied().filter(|node| !current.contains(node)).collect(),
            behind: current.iter().copied().filter(is_behind).collect(),
        });
    }
    partitions
}

fn inspect_shards(
    keyspace: &Keyspace,
    state: &SystemState,
    available: &AvailableNodes,
) -> Vec<PartitionFacts> {
    let degraded = available.find_degraded_shards(state);
    let mut degradations = BTreeMap::<GroupId, &ShardDegradation>::new();
    for (degradation, groups) in &degraded {
        degradations.extend(groups.iter().map(|group| (*group, degradation)));
    }
    let inspect = |group: GroupId| {
        let Some(placement) = state.groups().get(&group) else { return PartitionFacts::default() };
        let degradation = degradations.get(&group);
        let nodes = placement.nodes();
        PartitionFacts {
            has_quorums: degradation.is_none_or(|it| it.available),
            is_moving: placement.is_moving(),
            incoming: Vec::from_iter(&placement.target_nodes() - &nodes),
            current: Vec::from_iter(nodes),
            behind: degradation.map(|it| it.missing.clone()).unwrap_or_default(),
        }
    };
    keyspace.groups().map(inspect).collect()
}

/// Judges a partition and its replicas. `indexes` has the position of each member in the overview.
fn describe_partition(
    partition: &PartitionFacts,
    available: &AvailableNodes,
    indexes: &BTreeMap<NodeId, u32>,
) -> PartitionHealth {
    let state_of = |node: &NodeId| {
        if !available.writers.contains(node) {
            SyncState::Unavailable
        } else if partition.incoming.contains(node) {
            SyncState::Moving
        } else if partition.behind.contains(node) {
            SyncState::Behind
        } else {
            SyncState::InSync
        }
    };
    let state = if !partition.has_quorums {
        SyncState::Unavailable
    } else if partition.is_moving {
        SyncState::Moving
    } else if partition.current.iter().any(|node| state_of(node) != SyncState::InSync) {
        SyncState::Behind
    } else {
        SyncState::InSync
    };
    let replicas = partition.current.iter().chain(&partition.incoming).filter_map(|node| {
        Some(ReplicaHealth {
            node_index: *indexes.get(node)?,
            state: state_of(node).name().to_owned(),
        })
    });
    PartitionHealth { state: state.name().to_owned(), owners: replicas.collect() }
}
