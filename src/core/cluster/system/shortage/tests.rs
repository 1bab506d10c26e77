use std::collections::BTreeMap;

use crate::cluster::system::backups::RestoreTarget;
use crate::cluster::system::fixtures::{
    ClusterFixture, alter_regions_command, create_keyspace_command, create_strong_keyspace_command,
    node_id_set, register_node_command, remove_node_command, replication_options,
    set_replication_factor_command,
};
use crate::cluster::system::keyspace::Mode;
use crate::cluster::system::lifecycle::{FillTarget, LifecycleCommand, Runner};
use crate::cluster::system::regions::RegionOptions;
use crate::cluster::system::{SystemCommand, SystemRejection, SystemRequest};
use crate::planted::PlantedBug;
use crate::types::NodeId;

fn leave(nodes: &[u64]) -> SystemCommand {
    SystemCommand::ChangeRing {
        join: node_id_set([]),
        leave: node_id_set(nodes.iter().copied()),
        replace: BTreeMap::new(),
        expected_epoch: None,
    }
}

fn create(mode: Mode, factor: Option<u32>) -> SystemCommand {
    create_keyspace_command("new", mode, replication_options(factor, None, None))
}

fn set_replicas(name: &str, replicas: &str) -> SystemCommand {
    let replicas = Some(replicas.parse().unwrap());
    alter_regions_command(name, RegionOptions { replicas, ..RegionOptions::default() })
}

fn restore(factor: u32) -> SystemCommand {
    let mut source = ClusterFixture::with_nodes(1);
    source.apply(create(Mode::Quorum, Some(factor))).unwrap();
    let keyspace = source.state.keyspace_named("new").unwrap().clone();
    let settings = RestoreTarget::new(keyspace);
    SystemCommand::Lifecycle(LifecycleCommand::BeginFill {
        runner: Runner { run: 1, node: NodeId(1) },
        backup: None,
        started_ms: 0,
        targets: vec![FillTarget { settings, replaces: None, reads_current: false }],
        previous_run: None,
    })
}

fn settled(mut cluster: ClusterFixture, commands: &[SystemCommand]) -> ClusterFixture {
    cluster.complete_all_moves();
    for command in commands {
        cluster.apply(command.clone()).unwrap();
        cluster.complete_all_moves();
    }
    cluster
}

/// Returns whether `command` needs force. It must be valid otherwise.
#[track_caller]
fn needs_force(cluster: &ClusterFixture, command: SystemCommand) -> bool {
    let apply = |command| {
        let request = SystemRequest { request_id: u64::MAX, command };
        cluster.state.apply(cluster.index.next(), &request).map(drop)
    };
    assert_eq!(apply(command.clone().forced_if(true)), Ok(()));
    let result = apply(command);
    assert!(matches!(result, Ok(()) | Err(SystemRejection::TooFewNodes { .. })), "{result:?}");
    result.is_err()
}

#[test]
fn every_way_to_exceed_the_nodes_needs_force() {
    let strong = create_strong_keyspace_command("strong", 3);
    let cluster = settled(ClusterFixture::with_nodes(3), &[strong]);
    for command in [
        leave(&[3]),
        remove_node_command(3),
        create(Mode::Quorum, Some(4)),
        create(Mode::Strong, Some(4)),
        set_replication_factor_command("default", 4),
        set_replication_factor_command("strong", 4),
        restore(4),
    ] {
        assert!(needs_force(&cluster, command.clone()), "{command:?}");
    }
    for command in [create(Mode::Quorum, Some(3)), restore(3), register_node_command(4, 1, |_| {})]
    {
        assert!(!needs_force(&cluster, command.clone()), "{command:?}");
    }
}

/// Two operators who each see a spare node cannot both take it.
#[test]
fn leaving_nodes_do_not_count() {
    let mut cluster = settled(ClusterFixture::with_nodes(4), &[]);
    assert!(needs_force(&cluster, leave(&[3, 4])));
    assert!(!needs_force(&cluster, leave(&[4])));
    cluster.apply(leave(&[4])).unwrap();
    assert!(needs_force(&cluster, leave(&[3])));
    assert!(needs_force(&cluster, remove_node_command(3)));
    assert!(!needs_force(&cluster, remove_node_command(4)));
}

#[test]
fn unchecked_shortage_is_detected() {
    let cluster = settled(ClusterFixture::with_nodes(3), &[]);
    PlantedBug::set(Some(PlantedBug::ReplicaShortageAccepted));
    let is_rejected = needs_force(&cluster, leave(&[3]));
    PlantedBug::set(None);
    assert_eq!(is_rejected, !cfg!(debug_assertions));
}

#[test]
fn each_region_is_counted_separately() {
    let cluster = ClusterFixture::with_locations(&["eu/a", "eu/b", "us/a", "us/b", "us/c"]);
    let cluster = settled(cluster, &[set_replicas("default", "eu=2,us=1")]);
    assert!(needs_force(&cluster, leave(&[2])));
    assert!(!needs_force(&cluster, leave(&[4, 5])));
    assert!(needs_force(&cluster, set_replicas("default", "eu=3,us=1")));
    assert!(!needs_force(&cluster, set_replicas("default", "eu=2,us=3")));
}

#[test]
fn existing_shortage_blocks_only_changes_that_make_it_worse() {
    let cluster = settled(ClusterFixture::with_nodes(3), &[create(Mode::Quorum, Some(5))]);
    let missing = cluster.state.replica_shortages().into_iter();
    assert_eq!(Vec::from_iter(missing.map(|it| it.missing_replicas())), [2]);
    assert!(!needs_force(&cluster, set_replication_factor_command("new", 4)));
    assert!(!needs_force(&cluster, create_strong_keyspace_command("other", 3)));
    assert!(needs_force(&cluster, set_replication_factor_command("new", 6)));
    assert!(needs_force(&cluster, create_strong_keyspace_command("other", 5)));
}

#[test]
fn small_cluster_accepts_keyspaces_for_its_intended_size() {
    let mut cluster = ClusterFixture::with_nodes(1);
    for command in [create(Mode::Strong, None), create(Mode::Quorum, Some(3)), restore(3)] {
        assert!(!needs_force(&cluster, command.clone()), "{command:?}");
    }
    assert!(needs_force(&cluster, create(Mode::Quorum, Some(5))));
    cluster.state = cluster.state.with_expected_nodes(5);
    assert!(!needs_force(&cluster, create(Mode::Quorum, Some(5))));
    assert!(needs_force(&cluster, create(Mode::Quorum, Some(6))));
}
