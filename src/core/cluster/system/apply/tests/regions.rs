//! Tests of a keyspace's region settings, and of the partition moves that they cause.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::backups::{BackupCommand, RestoreTarget};
use crate::cluster::system::fixtures::{
    ClusterFixture, alter_regions_command, create_keyspace_command, node_id_set,
    register_node_command, remove_node_command, replication_options,
    set_replication_factor_command,
};
use crate::cluster::system::keyspace::{Mode, ReplicationOptions};
use crate::cluster::system::member_report::MemberReport;
use crate::cluster::system::partition_map::MovePhase;
use crate::cluster::system::regions::RegionOptions;
use crate::cluster::system::replication::Replication;
use crate::cluster::system::ring_change_plan::plan_ring_change;
use crate::cluster::system::transfers::{moves_in_progress, next_advance_moves_command};
use crate::cluster::system::{SystemCommand, SystemRejection};
use crate::ring::partition_ids;
use crate::types::level::Level;
use crate::types::{Incarnation, NodeId, PartitionId};

/// Returns a settled cluster with nodes 1 to 3 in `eu` and nodes 4 to 6 in `us`.
fn two_regions() -> ClusterFixture {
    let mut cluster = ClusterFixture::with_locations(&["eu/", "eu/", "eu/", "us/", "us/", "us/"]);
    cluster.complete_all_moves();
    cluster
}

/// Returns [`two_regions`] after changing the region settings of the default keyspace.
fn two_regions_with(options: RegionOptions) -> ClusterFixture {
    let mut cluster = two_regions();
    cluster.apply(alter_regions_command("default", options)).unwrap();
    cluster.complete_all_moves();
    cluster
}

fn replicas(text: &str) -> RegionOptions {
    RegionOptions { replicas: Some(text.parse().unwrap()), ..RegionOptions::default() }
}

fn with_local_quorums(options: RegionOptions) -> RegionOptions {
    let level = Some(Level::LocalQuorum);
    RegionOptions { read_level: level, write_level: level, ..options }
}

/// Returns a command that creates the keyspace `k`.
fn create(mode: Mode, replication: ReplicationOptions, options: RegionOptions) -> SystemCommand {
    let mut command = create_keyspace_command("k", mode, replication);
    if let SystemCommand::CreateKeyspace { options: requested, .. } = &mut command {
        requested.regions = options;
    }
    command
}

fn register_in(node: u64, revision: u64, region: &str) -> SystemCommand {
    register_node_command(node, revision, |member| member.region = region.to_owned())
}

fn leave(node: u64) -> SystemCommand {
    SystemCommand::ChangeRing {
        join: BTreeSet::new(),
        leave: node_id_set([node]),
        replace: BTreeMap::new(),
        expected_epoch: None,
    }
}

fn start_moves(cluster: &mut ClusterFixture) {
    let command = next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports());
    cluster.apply(command.unwrap()).unwrap();
}

/// Returns the nodes that must copy each moving partition.
fn waiting_nodes(cluster: &ClusterFixture) -> BTreeMap<PartitionId, BTreeSet<NodeId>> {
    let moves = cluster.state.partition_map().active_moves();
    let waiting = moves.map(|(partition, _, moving)| match &moving.phase {
        MovePhase::Copying { waiting } => (partition, waiting.clone()),
        MovePhase::Serving { .. } => (partition, BTreeSet::new()),
    });
    waiting.collect()
}

/// Asserts that each partition of the keyspace has the given number of owners in each region.
fn assert_owners_per_region(cluster: &ClusterFixture, name: &str, expected: &[(&str, usize)]) {
    let ring = cluster.state.target_ring_of(name);
    for partition in partition_ids(8) {
        let regions = ring.owners_by_region(partition);
        let counts: Vec<_> =
            regions.iter().map(|(region, owners)| (*region, owners.len())).collect();
        assert_eq!(counts, expected);
    }
}

#[test]
fn invalid_region_settings_are_rejected() {
    let mut cluster = two_regions();
    let none = ReplicationOptions::default();
    let leader =
        |region: &str, options| RegionOptions { leader_region: Some(region.to_owned()), ..options };
    let local = with_local_quorums(RegionOptions::default());
    let cases = [
        (Mode::Quorum, none, replicas("ap=3"), "(the regions are eu, us)"),
        (Mode::Quorum, none, replicas("eu=3,us=0"), "must have at least 1 replica"),
        (Mode::Quorum, none, replicas("eu=4294967295,us=2"), "the total is 4294967297,"),
        (Mode::Quorum, none, replicas("eu=8,us=8"), "the total is 16, and must be at most 15"),
        (Mode::Quorum, replication_options(Some(5), None, None), replicas("eu=3"), "invalid n (5)"),
        (
            Mode::Quorum,
            replication_options(None, Some(4), None),
            replicas("eu=3"),
            "invalid read_quorum (4)",
        ),
        (
            Mode::Quorum,
            replication_options(None, None, Some(2)),
            local.clone(),
            "replaces write_quorum",
        ),
        (Mode::Quorum, none, leader("eu", replicas("eu=3")), "only strong keyspaces have leaders"),
        (Mode::Strong, none, local, "invalid read level (local_quorum)"),
        (Mode::Strong, none, leader("ap", RegionOptions::default()), "no node on the ring is in"),
        (Mode::Strong, none, leader("us", replicas("eu=3")), "no replicas in this region"),
    ];
    for (mode, replication, options, expected) in cases {
        let error = cluster.expect_rejected(create(mode, replication, options));
        assert!(error.contains(expected), "{error}");
    }
    cluster.apply(create(Mode::Strong, none, leader("us", replicas("eu=1,us=2")))).unwrap();
    let error = cluster.expect_rejected(alter_regions_command("k", replicas("eu=3")));
    assert!(error.contains("no replicas in this region"), "{error}");
    cluster.apply(alter_regions_command("k", leader("", replicas("eu=3")))).unwrap();
}

#[test]
fn new_keyspace_has_its_owners_without_a_move() {
    let mut cluster = two_regions();
    let before = cluster.state.target_ring_of("default");
    let options = replicas("eu=3,us=1");
    cluster.apply(create(Mode::Quorum, ReplicationOptions::default(), options)).unwrap();
    assert!(cluster.state.partition_map().is_settled());
    assert_owners_per_region(&cluster, "k", &[("eu", 3), ("us", 1)]);
    let keyspace = cluster.state.keyspace_named("k").unwrap();
    assert_eq!(keyspace.replication, Replication::with_majority_quorums(4));
    let after = cluster.state.target_ring_of("default");
    assert!(partition_ids(8).all(|id| before.primaries(id) == after.primaries(id)));
}

#[test]
fn keyspace_cannot_be_confined_to_a_region_before_partitions_have_moved_there() {
    let mut cluster = two_regions();
    cluster.apply(register_in(7, 1, "ap")).unwrap();
    let command = create(Mode::Quorum, ReplicationOptions::default(), replicas("ap=1"));
    let rejection = cluster.apply(command.clone()).unwrap_err();
    assert!(matches!(rejection, SystemRejection::PartitionsMoving { .. }), "{rejection}");
    cluster.complete_all_moves();
    cluster.apply(command).unwrap();
}

#[test]
fn new_keyspace_inherits_replicas_and_levels_unless_it_sets_numbers() {
    for (requested, expected) in [
        (ReplicationOptions::default(), ("eu=3,us=2", 5, Some(Level::LocalQuorum))),
        (replication_options(Some(3), Some(1), None), ("", 3, None)),
    ] {
        let mut cluster = two_regions_with(with_local_quorums(replicas("eu=3,us=2")));
        cluster.apply(create(Mode::Quorum, requested, RegionOptions::default())).unwrap();
        let keyspace = cluster.state.keyspace_named("k").unwrap();
        let replicas = keyspace.regions.replicas.to_string();
        let factor = keyspace.replication.factor;
        assert_eq!((replicas.as_str(), factor, keyspace.regions.read_level), expected);
    }
}

#[test]
fn changing_replicas_per_region_makes_all_new_owners_copy() {
    let mut cluster = two_regions();
    // The first two changes keep the total.
    for (text, expected) in [
        ("eu=3", &[("eu", 3)][..]),
        ("eu=1,us=2", &[("eu", 1), ("us", 2)]),
        ("eu=3,us=3", &[("eu", 3), ("us", 3)]),
    ] {
        cluster.apply(alter_regions_command("default", replicas(text))).unwrap();
        start_moves(&mut cluster);
        let ring = cluster.state.target_ring_of("default");
        let owners = |id| (id, ring.primaries(id).iter().copied().collect());
        assert_eq!(waiting_nodes(&cluster), partition_ids(8).map(owners).collect());
        cluster.complete_all_moves();
        assert_owners_per_region(&cluster, "default", expected);
    }
    assert_eq!(cluster.state.default_keyspace().replication, Replication::with_majority_quorums(6));
    cluster.apply(set_replication_factor_command("default", 2)).unwrap();
    cluster.complete_all_moves();
    assert_owners_per_region(&cluster, "default", &[("eu", 1), ("us", 1)]);
    let keyspace = cluster.state.default_keyspace();
    assert!(keyspace.regions.is_unset() && keyspace.previous.is_none());
}

/// A write at `LOCAL_QUORUM` may be on the departing owner and only one of the others.
#[test]
fn owners_copy_if_their_region_loses_an_owner() {
    let mut cluster = ClusterFixture::with_locations(&["eu/", "eu/", "eu/"]);
    cluster.complete_all_moves();
    cluster.apply(register_in(4, 1, "us")).unwrap();
    start_moves(&mut cluster);
    let waiting = waiting_nodes(&cluster);
    assert!(waiting.len() == 8 && waiting.values().all(|nodes| nodes.len() == 3), "{waiting:?}");
}

/// The departing owner alone may have acknowledged a write, which a later read at `EACH_QUORUM`
/// must find on a majority of some other region.
#[test]
fn all_owners_copy_if_a_region_loses_its_last_owner() {
    let mut cluster = ClusterFixture::with_locations(&["eu/", "eu/", "eu/", "us/"]);
    cluster.complete_all_moves();
    cluster.apply(leave(4)).unwrap();
    start_moves(&mut cluster);
    let waiting = waiting_nodes(&cluster);
    assert_eq!(waiting, partition_ids(8).map(|id| (id, node_id_set(1..=3))).collect());
}

#[test]
fn owner_that_changes_its_region_copies_from_the_new_region() {
    let mut cluster = ClusterFixture::with_locations(&["eu/", "eu/", "us/"]);
    cluster.complete_all_moves();
    cluster.apply(register_in(2, 2, "us")).unwrap();
    start_moves(&mut cluster);
    let waiting = waiting_nodes(&cluster);
    assert_eq!(waiting, partition_ids(8).map(|id| (id, node_id_set([1, 2]))).collect());
}

#[test]
fn move_waits_for_a_stale_local_quorum_only_in_the_region_that_changes() {
    let mut cluster = two_regions_with(replicas("eu=3,us=3"));
    cluster.apply(register_in(7, 1, "us")).unwrap();
    start_moves(&mut cluster);
    let moves = moves_in_progress(&cluster.state);
    let partitions: BTreeMap<_, _> =
        moves.iter().map(|(change, moving)| (change.partition, moving.since)).collect();
    let moving = partitions.len();
    let incarnation = Incarnation(7);
    cluster
        .apply(SystemCommand::ReportCopied { node: NodeId(7), incarnation, partitions })
        .unwrap();
    let completable = |down: &[u64]| {
        let mut reports = cluster.up_to_date_reports();
        reports.extend(down.iter().map(|node| (NodeId(*node), MemberReport::default())));
        match next_advance_moves_command(&cluster.state, &reports) {
            Some(SystemCommand::AdvanceMoves { settle, .. }) => settle.len(),
            _ => 0,
        }
    };
    assert_eq!([&[1, 2, 3][..], &[4], &[4, 5]].map(completable), [moving, moving, 0]);
}

#[test]
fn keyspace_keeps_a_node_in_one_of_its_regions() {
    let mut cluster = two_regions_with(replicas("eu=3,us=3"));
    for node in [4, 5, 6, 3, 2] {
        cluster.apply(remove_node_command(node)).unwrap();
    }
    cluster.apply(register_in(7, 1, "ap")).unwrap();
    cluster.complete_all_moves();
    assert_owners_per_region(&cluster, "default", &[("eu", 1)]);
    for command in [leave(1), remove_node_command(1), register_in(1, 2, "ap")] {
        let rejection = cluster.apply(command).unwrap_err();
        assert!(matches!(rejection, SystemRejection::NoNodeInRegions { .. }), "{rejection}");
        assert!(rejection.to_string().contains("if they are permanently lost"), "{rejection}");
    }
    cluster.apply(register_in(8, 1, "us")).unwrap();
    cluster.complete_all_moves();
    assert_owners_per_region(&cluster, "default", &[("eu", 1), ("us", 1)]);
}

#[test]
fn losing_a_local_quorum_is_a_risk_if_default_writes_are_local() {
    let degraded = |options| {
        let cluster = two_regions_with(options);
        let commands = [5, 6].map(remove_node_command);
        let plan = plan_ring_change(&cluster.state, &commands, &node_id_set(1..=4)).unwrap();
        plan.at_risk.iter().map(|risk| risk.degraded).sum::<usize>()
    };
    assert_eq!(degraded(replicas("eu=3,us=3")), 0);
    assert_eq!(degraded(with_local_quorums(replicas("eu=3,us=3"))), 8);
}

#[test]
fn default_levels_decide_whether_reads_may_be_stale() {
    let mut keyspace = two_regions_with(replicas("eu=3,us=3")).state.default_keyspace().clone();
    for (read, write, expected) in [
        (Level::LocalQuorum, Level::LocalQuorum, true),
        (Level::LocalQuorum, Level::EachQuorum, false),
        (Level::LocalOne, Level::All, false),
        (Level::LocalQuorum, Level::Quorum, true),
        (Level::Quorum, Level::LocalQuorum, true),
        (Level::LocalOne, Level::EachQuorum, true),
    ] {
        keyspace.regions.read_level = Some(read);
        keyspace.regions.write_level = Some(write);
        assert_eq!(keyspace.allows_stale_reads(), expected, "{read:?} after {write:?}");
    }
}

#[test]
fn restore_keeps_region_settings_and_requires_the_regions() {
    let source = two_regions_with(with_local_quorums(replicas("eu=3,us=2")));
    let mut backed_up = source.state.default_keyspace().clone();
    backed_up.name = "k".to_owned();
    let restore = |overwrite| {
        let keyspaces = vec![RestoreTarget { overwrite, ..RestoreTarget::new(backed_up.clone()) }];
        SystemCommand::Backup(BackupCommand::Restore { backup: "b".to_owned(), keyspaces, run: 0 })
    };
    let mut cluster = two_regions();
    cluster.apply(restore(false)).unwrap();
    let restored = cluster.state.keyspace_named("k").unwrap();
    assert_eq!(
        (&restored.regions, restored.replication),
        (&backed_up.regions, backed_up.replication)
    );

    let mut cluster = ClusterFixture::with_nodes(1);
    let error = cluster.expect_rejected(restore(false));
    assert!(error.contains("region \"eu\"") && error.contains("--replace"), "{error}");
    cluster
        .apply(create_keyspace_command("k", Mode::Quorum, ReplicationOptions::default()))
        .unwrap();
    cluster.apply(restore(true)).unwrap();
}
