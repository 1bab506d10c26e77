//! Ring changes in `eu` while `us` is cut off and continues to serve requests with its old ring.

mod second_faults;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, KeyspaceOptions};
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_node::service::Node;
use coterie_proto::v1::{Replacement, RingChange};

use super::moves::assert_detects_planted_bug;
use super::regions::{
    EU, TIMEOUT, TWO_REGIONS, US, count_replicas_with, read, start_cluster, write,
};
use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::keyspaces::{create_second_keyspace, second_keyspace_key, set_region_options};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, wait_until};

/// Three nodes each in `eu` and `us`, one in `ap` that breaks the tie, and a spare one in `eu`.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 8,
    late_joiners: 1,
    partitions: 8,
    geography: Geography {
        regions: &["eu", "us", "eu", "us", "eu", "us", "ap", "eu"],
        ..TWO_REGIONS
    },
    // Neither hints nor anti-entropy can hide a transfer that loses rows.
    repair_mode: RepairMode::DroppedHints,
    ..super::regions::SPEC
};

const SPARE: usize = 7;

/// How long moves may take during the outage.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

fn node(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("the node is running").node
}

fn keys(prefix: &str) -> impl Iterator<Item = String> {
    (0..16).map(move |number| format!("{prefix} {number}"))
}

async fn write_keys(cluster: &SimCluster, machine: usize, prefix: &str, level: Level) {
    for key in keys(prefix) {
        write(cluster, machine, &key, Some("v"), level).await;
    }
}

async fn has_keys(cluster: &SimCluster, machine: usize, prefix: &str) -> bool {
    let mut has_all = true;
    for key in keys(prefix) {
        has_all &= read(cluster, machine, &key, Level::LocalQuorum).await.is_some();
    }
    has_all
}

/// Starts a cluster whose default keyspace has three replicas in `eu` and `us` and local levels.
async fn start_with_keys(spec: ClusterSpec) -> Arc<SimCluster> {
    let cluster = start_cluster(spec, "eu=3,us=3").await;
    let level = Some(Level::LocalQuorum);
    let levels = RegionOptions { read_level: level, write_level: level, ..Default::default() };
    set_region_options(&cluster, DEFAULT_KEYSPACE_NAME, levels).await;
    write_keys(&cluster, EU, "before", Level::All).await;
    cluster
}

/// Cuts `us` off, and waits until the system group has replaced its voters there.
async fn cut_off_us(cluster: &SimCluster) {
    cluster.set_region_cut_off("us", true);
    cluster.scheduler.sleep(Duration::from_secs(15)).await;
}

async fn heal(cluster: &SimCluster) {
    cluster.set_region_cut_off("us", false);
    let is_settled = wait_until(cluster, TIMEOUT, || cluster.is_settled()).await;
    assert!(is_settled, "{:?}", node(cluster, EU).ring.transfer_progress());
}

/// Runs a repair, because the regions have missed each other's writes. Then checks that all six
/// replicas have the keys with the given prefixes.
async fn assert_repair_spreads_keys(cluster: &SimCluster, prefixes: &[&str]) {
    for node in cluster.running_nodes() {
        node.repairs.start_repair(None, None, Default::default()).expect("the repair starts");
    }
    for key in prefixes.iter().copied().flat_map(keys) {
        let has_spread = || count_replicas_with(cluster, &key, Some("v")) == 6;
        assert!(wait_until(cluster, TIMEOUT, has_spread).await, "{key}");
    }
}

async fn wait_for_transfers(cluster: &SimCluster) -> bool {
    let is_settled = || node(cluster, EU).ring.transfer_progress().is_ok_and(|it| it.settled);
    wait_until(cluster, MOVE_TIMEOUT, is_settled).await
}

async fn start_spare_node(cluster: &SimCluster) {
    cluster.start_node(SPARE);
    let has_registered = || {
        let state = node(cluster, EU).cluster.system_state();
        state.is_some_and(|state| state.members().len() == SPEC.machines)
    };
    assert!(wait_until(cluster, TIMEOUT, has_registered).await);
}

/// Returns whether a node joins without `--force`. A second keyspace spreads four replicas over the
/// three regions, so a balanced layout would also move partitions from `us` to `eu`.
async fn run_join_scenario() -> bool {
    let cluster = &start_with_keys(ClusterSpec { partitions: 16, ..SPEC }).await;
    let wide = Replication::with_majority_quorums(4);
    create_second_keyspace(cluster, wide).await;
    let put_wide = async |machine, number| {
        let key = second_keyspace_key(wide, number);
        let keyspace = crate::keyspaces::keyspace_of_key(&key);
        let options = RequestOptions { keyspace, level: Some(Level::All), ..Default::default() };
        let written = node(cluster, machine).put(key, Bytes::from_static(b"v"), options).await;
        written.expect("all nodes are up");
    };
    for number in 0..16 {
        put_wide(EU, number).await;
    }
    cut_off_us(cluster).await;
    write_keys(cluster, EU, "in eu", Level::LocalQuorum).await;
    start_spare_node(cluster).await;
    let is_ready = || node(cluster, SPARE).cluster.readiness().ready;
    let has_joined =
        wait_for_transfers(cluster).await && wait_until(cluster, MOVE_TIMEOUT, is_ready).await;
    if has_joined {
        let is_owner = |key| cluster.primary_machines_of(&Key::from(key)).contains(&SPARE);
        assert!(keys("before").any(is_owner), "the new node has no partitions");
        write_keys(cluster, US, "in us", Level::LocalQuorum).await;
        assert!(
            has_keys(cluster, SPARE, "before").await && has_keys(cluster, SPARE, "in eu").await
        );
        heal(cluster).await;
        assert!(has_keys(cluster, US, "in us").await);
        for key in (0..16).map(|number| second_keyspace_key(wide, number).to_string()) {
            assert_eq!(count_replicas_with(cluster, &key, Some("v")), 4, "{key}");
        }
    }
    cluster.shut_down();
    has_joined
}

#[test]
fn node_joins_while_another_region_is_cut_off() {
    assert_detects_planted_bug(PlantedBug::UnreachableRegionRebalanced, run_join_scenario);
}

#[test]
fn dead_node_is_replaced_with_force_and_its_region_survives_a_second_failure() {
    const DEAD: usize = 2;
    const SECOND_FAILURE: usize = 4;
    run_in_virtual_time(async {
        let cluster = &start_with_keys(SPEC).await;
        create_second_keyspace(cluster, SPEC.replication).await;
        cut_off_us(cluster).await;
        cluster.set_manual_join(SPARE);
        start_spare_node(cluster).await;
        cluster.destroy_machine(DEAD);
        cluster.scheduler.sleep(Duration::from_secs(15)).await;
        write_keys(cluster, EU, "in eu", Level::LocalQuorum).await;

        let mut change = RingChange {
            replace: vec![Replacement { old: format!("n{DEAD}"), new: format!("n{SPARE}") }],
            remove: vec![format!("n{DEAD}")],
            ..RingChange::default()
        };
        let error = node(cluster, EU).ring.change_ring(&change).await.unwrap_err().to_string();
        assert!(error.contains("unreachable region us") && error.contains("--force"), "{error}");
        change.force = true;
        node(cluster, EU).ring.change_ring(&change).await.expect("the change is forced");
        let is_done = wait_for_transfers(cluster).await;
        assert!(is_done, "{:?}", node(cluster, EU).ring.transfer_progress());

        cluster.crash(SECOND_FAILURE, UnsyncedDataSurvival::Everything);
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        write_keys(cluster, SPARE, "after", Level::LocalQuorum).await;
        assert!(
            has_keys(cluster, SPARE, "before").await && has_keys(cluster, SPARE, "in eu").await
        );
        write_keys(cluster, US, "in us", Level::LocalQuorum).await;

        cluster.start_node(SECOND_FAILURE);
        heal(cluster).await;
        assert_repair_spreads_keys(cluster, &["in eu", "in us", "after"]).await;
        cluster.shut_down();
    });
}

/// Without the dead node, a keyspace with six replicas needs every node in `us`.
#[test]
fn node_that_joins_after_a_forced_removal_takes_the_replicas_that_waited_for_the_other_region() {
    const DEAD: usize = 2;
    run_in_virtual_time(async {
        let cluster = &start_with_keys(SPEC).await;
        create_second_keyspace(cluster, Replication::with_majority_quorums(6)).await;
        cut_off_us(cluster).await;
        cluster.destroy_machine(DEAD);
        cluster.scheduler.sleep(Duration::from_secs(15)).await;
        let admin = node(cluster, EU);
        let mut change = RingChange { remove: vec![format!("n{DEAD}")], ..RingChange::default() };
        let error = admin.ring.change_ring(&change).await.unwrap_err().to_string();
        change.force = true;
        admin.ring.change_ring(&change).await.expect("the change is forced");
        assert!(!wait_for_transfers(cluster).await, "no replica moves to us");
        let notes = admin.ring.transfer_progress().expect("the node has joined").notes;

        cluster.start_node(SPARE);
        assert!(wait_for_transfers(cluster).await, "{:?}", admin.ring.transfer_progress());
        for text in [error, notes.join("; ")] {
            assert!(text.contains("until you add nodes"), "{text}");
        }
        write_keys(cluster, US, "in us", Level::LocalQuorum).await;
        heal(cluster).await;
        assert_repair_spreads_keys(cluster, &["before", "in us"]).await;
        cluster.shut_down();
    });
}

fn confine_to_eu() -> SystemCommand {
    set_replicas("eu=3")
}

fn set_replicas(replicas: &str) -> SystemCommand {
    let replicas = Some(replicas.parse().expect("the replicas are valid"));
    SystemCommand::AlterKeyspace {
        name: DEFAULT_KEYSPACE_NAME.to_owned(),
        options: KeyspaceOptions {
            regions: RegionOptions { replicas, ..RegionOptions::default() },
            ..Default::default()
        },
    }
}

/// Takes `us` out of the keyspace while it is cut off for longer than hints and tombstones last.
/// Returns whether the writes and deletes of both sides hold after the outage.
async fn run_forced_removal_scenario() -> bool {
    let repair_mode = RepairMode::ReapingWithExpiringHints;
    let cluster = &start_with_keys(ClusterSpec { partitions: 4, repair_mode, ..SPEC }).await;
    let deleted = [(EU, "before 0"), (US, "before 1")];
    cut_off_us(cluster).await;
    let admin = node(cluster, EU);
    let command = confine_to_eu();
    assert!(admin.ring.bypass_for_keyspace_change(&command, false).is_err());
    let bypass = admin.ring.bypass_for_keyspace_change(&command, true).expect("it is forced");
    admin.cluster.propose(command).await.expect("eu and ap are a majority");
    let bypass = bypass.expect("us must be bypassed");
    admin.ring.commit_bypass(bypass).await.expect("eu and ap are a majority");
    cluster.scheduler.sleep(Duration::from_secs(1)).await;
    assert!(wait_for_transfers(cluster).await, "{:?}", admin.ring.transfer_progress());
    write(cluster, EU, "at all", Some("v"), Level::All).await;
    write_keys(cluster, US, "in us", Level::LocalQuorum).await;
    for (machine, key) in deleted {
        write(cluster, machine, key, None, Level::LocalQuorum).await;
    }
    cluster.scheduler.sleep(REAP_AFTER * 3).await;

    // One owner is known to be down when the outage ends, so `us` has its new ring long before the
    // handover can start.
    cluster.crash(4, UnsyncedDataSurvival::Everything);
    cluster.scheduler.sleep(Duration::from_secs(15)).await;
    cluster.set_region_cut_off("us", false);
    let knows_handover = |machine: &usize| {
        let state = node(cluster, *machine).cluster.system_state();
        state.is_some_and(|state| !state.partition_map().outages().handovers().is_empty())
    };
    let has_new_ring = || cluster.machines_in("us").iter().all(knows_handover);
    assert!(wait_until(cluster, TIMEOUT, has_new_ring).await);
    cluster.scheduler.sleep(Duration::from_secs(5)).await;
    cluster.start_node(4);
    heal(cluster).await;
    let mut passed = has_keys(cluster, EU, "in us").await;
    for (_, key) in deleted {
        passed &= read(cluster, EU, key, Level::All).await.is_none();
    }
    let is_cleaned_up = || {
        let key = Key::from("before 2");
        let kept = crate::convergence::read_local_record(&node(cluster, US), None, &key);
        kept == Ok(None) && count_replicas_with(cluster, "before 0", None) == 0
    };
    assert!(wait_until(cluster, TIMEOUT, is_cleaned_up).await, "rows or tombstones remain");
    cluster.shut_down();
    passed
}

#[test]
fn bypassed_region_hands_over_its_writes_without_undoing_deletes() {
    assert!(run_in_virtual_time(run_forced_removal_scenario()));
    for bug in [PlantedBug::FormerOwnerDropsRows, PlantedBug::FloorRisesBeforeHandover] {
        PlantedBug::set(Some(bug));
        let passed = run_in_virtual_time(run_forced_removal_scenario());
        PlantedBug::set(None);
        assert!(!passed, "planted bug {bug:?} was not detected");
    }
}

/// Returns whether the writes in `us` survive a change that was committed without the check for
/// unreachable regions, as it is if the outage has only just begun.
async fn run_unforced_removal_scenario() -> bool {
    let cluster = &start_with_keys(ClusterSpec { partitions: 4, ..SPEC }).await;
    cut_off_us(cluster).await;
    write_keys(cluster, US, "in us", Level::LocalQuorum).await;
    node(cluster, EU).cluster.propose(confine_to_eu()).await.expect("eu and ap are a majority");
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let progress = node(cluster, EU).ring.transfer_progress().expect("the node has joined");
    assert!(progress.notes.iter().any(|note| note.contains("transfers --force")), "{progress:?}");
    heal(cluster).await;
    let passed = has_keys(cluster, EU, "in us").await;
    cluster.shut_down();
    passed
}

#[test]
fn unforced_transfer_waits_for_the_region_that_it_depends_on() {
    let bug = PlantedBug::UnreachableRegionBypassedUnforced;
    assert_detects_planted_bug(bug, run_unforced_removal_scenario);
}
