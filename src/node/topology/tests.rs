//! Tests of placement for keyspaces with different replication settings.

use coterie_core::cluster::reaping::SyncMark;
use coterie_core::cluster::system::keyspace::{
    KeyspaceOptions, PreviousReplication, ReplicationOptions,
};
use coterie_core::cluster::system::regions::{RegionOptions, RegionReplicas};
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::cluster::system::transfers::next_advance_moves_command;
use coterie_core::cluster::system::{SystemCommand, fixtures};
use coterie_core::load::limits::LimitOptions;
use coterie_core::types::level::Level;
use coterie_core::types::{ClusterId, Key, MergeStrategy};

use super::*;

const PARTITIONS: u32 = 16;

fn new_replication(factor: u32, read_quorum: u32, write_quorum: u32) -> Replication {
    Replication { factor, read_quorum, write_quorum }
}

pub(crate) fn new_replication_options(
    factor: u32,
    read_quorum: u32,
    write_quorum: u32,
) -> ReplicationOptions {
    let [factor, read_quorum, write_quorum] = [factor, read_quorum, write_quorum].map(Some);
    ReplicationOptions { factor, read_quorum, write_quorum }
}

pub(crate) fn create_keyspace_command(
    name: &str,
    mode: Mode,
    requested: Option<ReplicationOptions>,
) -> SystemCommand {
    let name = name.to_owned();
    let limits = LimitOptions::default();
    let merge = MergeStrategy::Lww;
    SystemCommand::CreateKeyspace {
        name,
        mode,
        merge,
        shards: None,
        options: KeyspaceOptions {
            replication: requested.unwrap_or_default(),
            limits,
            ..Default::default()
        },
    }
}

/// Returns the state of a new cluster after applying `commands`.
pub(crate) fn state_after_commands(commands: Vec<SystemCommand>) -> SystemState {
    fixtures::state_after_commands(commands)
}

/// Builds the topology of a cluster with `nodes` nodes. The keyspace definitions are taken from the
/// system state passed as `keyspaces`.
pub(crate) fn build_test_topology(keyspaces: SystemState, nodes: u64) -> Topology {
    let state = Arc::new(keyspaces.with_node_and_partition_counts(nodes, PARTITIONS));
    Topology::new(&state, BTreeSet::new(), BTreeSet::new(), true).unwrap()
}

/// Returns a cluster with nodes 1 to 3 in `eu` and nodes 4 to 6 in `us`. The default keyspace has
/// three replicas in each region, and the given default write level.
pub(crate) fn cluster_in_two_regions(write_level: Option<Level>) -> fixtures::ClusterFixture {
    let mut cluster =
        fixtures::ClusterFixture::with_locations(&["eu/", "eu/", "eu/", "us/", "us/", "us/"]);
    cluster.complete_all_moves();
    let replicas = Some("eu=3,us=3".parse().unwrap());
    let regions = RegionOptions { replicas, write_level, ..RegionOptions::default() };
    cluster.apply(fixtures::alter_regions_command("default", regions)).unwrap();
    cluster.complete_all_moves();
    cluster
}

pub(crate) fn topology_of(cluster: &fixtures::ClusterFixture) -> Topology {
    Topology::new(&Arc::new(cluster.state.clone()), BTreeSet::new(), BTreeSet::new(), true).unwrap()
}

#[test]
fn old_ring_keeps_its_quorums_if_replicas_per_region_change_with_the_same_total() {
    let mut cluster = cluster_in_two_regions(None);
    cluster.apply(fixtures::set_replication_factor_command("default", 6)).unwrap();
    let alter = SystemCommand::AlterKeyspace {
        name: "default".to_owned(),
        options: KeyspaceOptions {
            replication: fixtures::replication_options(None, None, Some(5)),
            ..Default::default()
        },
    };
    cluster.apply(alter).unwrap();
    let topology = topology_of(&cluster);
    let placement = topology.default_placement();
    let write_quorum = |ring| placement.quorum_size(AccessKind::Write, ring, None).unwrap();
    assert_eq!(write_quorum(placement.ring_for_reads(PartitionId(0))), 4);
    assert_eq!(write_quorum(&placement.ring), 5);
}

#[test]
fn each_keyspace_has_its_own_replication() {
    let keyspaces = state_after_commands(vec![
        create_keyspace_command("narrow", Mode::Quorum, Some(new_replication_options(1, 1, 1))),
        create_keyspace_command("wide", Mode::Quorum, Some(new_replication_options(5, 2, 4))),
    ]);
    let topology = build_test_topology(keyspaces, 5);
    let quorums = |keyspace| {
        let placement = topology.placement(KeyspaceId(keyspace)).unwrap();
        let primaries = placement.ring.primaries(placement.ring.partition_of(&Key::from("k")));
        let ring = &placement.ring;
        let r = placement.quorum_size(AccessKind::Read, ring, None).unwrap();
        (primaries.len(), r, placement.quorum_size(AccessKind::Write, ring, None).unwrap())
    };
    assert_eq!([quorums(0), quorums(1), quorums(2)], [(3, 2, 2), (1, 1, 1), (5, 2, 4)]);
}

#[test]
fn quorum_levels_are_relative_to_the_keyspace_replica_count() {
    let keyspaces = state_after_commands(vec![create_keyspace_command(
        "wide",
        Mode::Quorum,
        Some(new_replication_options(5, 1, 1)),
    )]);
    let topology = build_test_topology(keyspaces, 4);
    let wide = topology.placement(KeyspaceId(1)).unwrap();
    let at = |level| {
        wide.quorum_size(AccessKind::Read, &wide.ring, Some(QuorumSize::Level(level))).unwrap()
    };
    assert_eq!([at(Level::One), at(Level::Quorum), at(Level::All)], [1, 3, 4]);
    assert!(wide.is_under_replicated_on(&wide.ring));
    assert!(!topology.default_placement().is_under_replicated_on(&topology.ring));
    let four = Some(QuorumSize::Count(4));
    assert!(wide.quorum_size(AccessKind::Write, &wide.ring, four).is_ok());
    let default = topology.default_placement();
    for out_of_range in [four, Some(QuorumSize::Count(0))] {
        assert!(default.quorum_size(AccessKind::Write, &default.ring, out_of_range).is_err());
    }
}

#[test]
fn keyspaces_with_same_replication_factor_share_a_ring() {
    let keyspaces = state_after_commands(vec![
        create_keyspace_command("same", Mode::Quorum, Some(new_replication_options(3, 1, 1))),
        create_keyspace_command("other", Mode::Quorum, Some(new_replication_options(2, 1, 2))),
    ]);
    let topology = build_test_topology(keyspaces, 4);
    let ring = |keyspace| &topology.placement(KeyspaceId(keyspace)).unwrap().ring;
    assert!(Arc::ptr_eq(ring(0), ring(1)) && Arc::ptr_eq(ring(0), &topology.ring));
    assert!(!Arc::ptr_eq(ring(0), ring(2)));
    for key in (0..50).map(|key| Key::from(key.to_string())) {
        let partition = ring(0).partition_of(&key);
        assert_eq!(ring(2).partition_of(&key), partition);
        assert!(ring(0).primaries(partition).starts_with(ring(2).primaries(partition)));
    }
}

#[test]
fn altered_replication_applies_to_the_next_topology() {
    let alter = |name: &str, replication| {
        let name = name.to_owned();
        let limits = LimitOptions::default();
        SystemCommand::AlterKeyspace {
            name,
            options: KeyspaceOptions { replication, limits, ..Default::default() },
        }
    };
    let keyspaces = state_after_commands(vec![
        create_keyspace_command("a", Mode::Quorum, Some(new_replication_options(3, 2, 2))),
        alter("a", new_replication_options(2, 1, 2)),
        alter("default", new_replication_options(3, 1, 3)),
    ]);
    let topology = build_test_topology(keyspaces, 3);
    let altered = topology.placement(KeyspaceId(1)).unwrap();
    assert_eq!(altered.replication, new_replication(2, 1, 2));
    assert_eq!(altered.ring.replication_factor(), 2);
    assert_eq!(topology.default_placement().replication, new_replication(3, 1, 3));
}

#[test]
fn each_ring_keeps_its_quorums_during_replication_factor_change() {
    let mut cluster = fixtures::ClusterFixture::with_nodes(5);
    cluster.complete_all_moves();
    let name = "default".to_owned();
    let limits = LimitOptions::default();
    let alter = SystemCommand::AlterKeyspace {
        name,
        options: KeyspaceOptions {
            replication: new_replication_options(5, 2, 4),
            limits,
            ..Default::default()
        },
    };
    cluster.apply(alter).unwrap();
    let command =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(command).unwrap();
    let state = Arc::new(cluster.state);
    let topology = Topology::new(&state, BTreeSet::new(), BTreeSet::new(), true).unwrap();
    let placement = topology.default_placement();
    let partition = PartitionId(0);
    let WriteRings { current, next } = placement.rings_for_writes(partition);
    let next = next.expect("partition should be moving");
    assert!(std::ptr::eq(placement.ring_for_reads(partition), current));
    let quorums = |ring: &Ring| {
        let r = placement.quorum_size(AccessKind::Read, ring, None);
        let w = placement.quorum_size(AccessKind::Write, ring, None);
        (
            ring.primaries(partition).len(),
            r.unwrap(),
            w.unwrap(),
            placement.write_quorums_to_copy(ring, partition, None)[0].size,
        )
    };
    assert_eq!((quorums(current), quorums(next)), ((3, 2, 2, 2), (5, 2, 4, 3)));
}

#[test]
fn dropped_unknown_and_strong_keyspaces_have_no_placement() {
    let drop_command = SystemCommand::DropKeyspace { name: "gone".to_owned() };
    let keyspaces = state_after_commands(vec![
        create_keyspace_command("gone", Mode::Quorum, None),
        drop_command,
        create_keyspace_command("strong", Mode::Strong, None),
    ]);
    let topology = build_test_topology(keyspaces, 3);
    let [default, dropped, strong, unknown] = [0, 1, 2, 3].map(KeyspaceId);
    assert_eq!(topology.presence_of(default), Presence::Present);
    assert_eq!(topology.presence_of(dropped), Presence::Dropped);
    for keyspace in [strong, unknown, KeyspaceId::GROUP] {
        assert_eq!(topology.presence_of(keyspace), Presence::Unknown);
    }
    let placed: Vec<KeyspaceId> = topology.placements().map(|(keyspace, _)| keyspace).collect();
    assert_eq!(placed, [default]);
}

#[test]
fn no_keyspace_is_dropped_before_the_system_state_arrives() {
    let cluster_id = ClusterId(1);
    let replication = new_replication(2, 1, 2);
    let settings = ClusterSettings { cluster_id, partitions: PARTITIONS, replication };
    let topology = build_test_topology(SystemState::empty(&settings), 3);
    assert_eq!(topology.default_placement().replication, replication);
    assert_eq!(topology.presence_of(KeyspaceId(1)), Presence::Unknown);
}

#[test]
fn quorum_above_old_replication_factor_means_all_replicas_on_unmoved_partitions() {
    // Returns the effective write quorum for a request with W = `quorum`, or `None` if that W is
    // rejected. The cluster has `nodes` nodes, N is changing from 3 to `factor`, and no partition
    // has moved yet.
    let needed = |factor: u32, nodes: u64, quorum: u32| {
        let previous = PreviousReplication {
            layout: LayoutId(2),
            replication: new_replication(3, 2, 2),
            replicas: RegionReplicas::default(),
        };
        let changes = (factor != 3).then_some(previous);
        let keyspaces = state_after_commands(vec![])
            .with_default_replication(Replication::with_majority_quorums(factor), changes);
        let topology = build_test_topology(keyspaces, nodes);
        let default = topology.default_placement();
        let ring = default.ring_for_reads(PartitionId(0));
        assert_eq!(ring.replicas_per_partition(), 3);
        default.quorum_size(AccessKind::Write, ring, Some(QuorumSize::Count(quorum))).ok()
    };
    assert_eq!(needed(3, 5, 4), None);
    assert_eq!([2, 4, 5].map(|w| needed(5, 5, w)), [2, 3, 3].map(Some));
    assert_eq!([0, 6].map(|w| needed(5, 5, w)), [None, None]);
    assert_eq!(needed(5, 4, 5), None, "four nodes can hold at most four replicas");
    assert_eq!([3, 4].map(|w| needed(2, 5, w)), [Some(3), None]);
}

#[test]
fn write_pacing_ignores_stalled_disks_unless_all_have_stalled() {
    let nodes = [1, 2, 3].map(NodeId);
    let ignored = |topology: &Topology| nodes.map(|node| topology.is_ignored_by_write_pacing(node));
    let mut topology = build_test_topology(state_after_commands(Vec::new()), 3);
    topology.up = BTreeSet::from(nodes);
    topology.stalled = BTreeSet::from([NodeId(1)]);
    assert_eq!(ignored(&topology), [true, false, false]);
    topology.stalled = BTreeSet::from(nodes);
    assert_eq!(ignored(&topology), [false; 3]);
    topology.full = BTreeSet::from(nodes);
    assert_eq!(ignored(&topology), [true; 3]);
}

#[test]
fn copies_overlap_a_former_write_quorum_until_the_owners_have_synced() {
    let mut cluster = fixtures::ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    for write_quorum in [1, 2] {
        let replication = fixtures::replication_options(None, None, Some(write_quorum));
        let options = KeyspaceOptions { replication, ..Default::default() };
        cluster
            .apply(SystemCommand::AlterKeyspace { name: "default".to_owned(), options })
            .unwrap();
    }
    for node in [1, 2, 3].map(NodeId) {
        let incarnation = cluster.state.members()[&node].member.incarnation;
        let mark = SyncMark { at: Timestamp(50), epoch: cluster.state.epoch() };
        let partitions = BTreeMap::from([(PartitionId(0), mark)]);
        cluster.apply(SystemCommand::ReportSyncMarks { node, incarnation, partitions }).unwrap();
    }
    let topology = topology_of(&cluster);
    let placement = topology.default_placement();
    let owners_to_copy = |partition| {
        placement.write_quorums_to_copy(&placement.ring, partition, None)[0].intersection_size()
    };
    assert_eq!(owners_to_copy(PartitionId(0)), 2);
    assert_eq!(owners_to_copy(PartitionId(1)), 3, "any owner may have the only copy of a write");
}
