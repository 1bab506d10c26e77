//! Outages of `us` that coincide with another fault, such as a rollback or the loss of a node.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, KeyspaceId};
use coterie_proto::v1::{Replacement, RingChange};

use super::{
    SPARE, SPEC, confine_to_eu, cut_off_us, heal, keys, node, set_replicas, start_spare_node,
    wait_for_transfers, write_keys,
};
use crate::cluster::{ClusterSpec, DiskImage, REAP_AFTER, RepairMode, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::regions::{EU, TIMEOUT, read, start_cluster, write};
use crate::disk::UnsyncedDataSurvival;
use crate::run::{run_in_virtual_time, wait_until};

const SMALL: ClusterSpec = ClusterSpec { partitions: 4, ..SPEC };

const REAPING: ClusterSpec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SMALL };

/// The node in `eu` that is lost.
const DEAD: usize = 2;

async fn start(spec: ClusterSpec, replicas: &str) -> Arc<SimCluster> {
    let cluster = start_cluster(spec, replicas).await;
    write_keys(&cluster, EU, "before", Level::All).await;
    cluster
}

fn take_images_of_us(cluster: &SimCluster) -> Vec<(usize, DiskImage)> {
    cluster.machines_in("us").into_iter().map(|it| (it, cluster.copy_disks(it))).collect()
}

fn roll_back_us(cluster: &SimCluster, images: &[(usize, DiskImage)]) {
    cluster.crash_region("us", UnsyncedDataSurvival::Everything);
    images.iter().for_each(|(machine, image)| cluster.restore_disks(*machine, image));
}

async fn declare_rollback_of_us_and_heal(cluster: &SimCluster) {
    cluster.crash_region("us", UnsyncedDataSurvival::Everything);
    cluster.machines_in("us").into_iter().for_each(|machine| cluster.declare_rollback(machine));
    cluster.start_region("us");
    heal(cluster).await;
}

/// Gives the keyspace `replicas` while `us` is cut off.
async fn take_us_out_with_force(cluster: &SimCluster, replicas: &str) {
    let admin = node(cluster, EU);
    let bypass = admin.ring.bypass_for_keyspace_change(&set_replicas(replicas), true);
    let bypass = bypass.expect("it is forced").expect("us must be bypassed");
    admin.cluster.propose(set_replicas(replicas)).await.expect("eu and ap are a majority");
    admin.ring.commit_bypass(bypass).await.expect("eu and ap are a majority");
    assert!(wait_for_transfers(cluster).await);
}

/// Destroys [`DEAD`] and replaces it while `us` is cut off.
async fn replace_dead_node_with_force(cluster: &SimCluster) {
    cluster.set_manual_join(SPARE);
    start_spare_node(cluster).await;
    cluster.destroy_machine(DEAD);
    cluster.scheduler.sleep(Duration::from_secs(15)).await;
    let change = RingChange {
        replace: vec![Replacement { old: format!("n{DEAD}"), new: format!("n{SPARE}") }],
        remove: vec![format!("n{DEAD}")],
        force: true,
        ..RingChange::default()
    };
    node(cluster, EU).ring.change_ring(&change).await.expect("the change is forced");
    cluster.scheduler.sleep(Duration::from_secs(1)).await;
    assert!(wait_for_transfers(cluster).await);
}

/// Takes `us` out of the keyspace, and starts it from images that have a key whose tombstone was
/// reaped. Returns whether the key stays deleted.
async fn run_rolled_back_former_owners_scenario(is_declared_at_first: bool) -> bool {
    const DELETED: &str = "before 0";
    let cluster = &start(REAPING, "eu=3,us=3").await;
    let images = take_images_of_us(cluster);
    write(cluster, EU, DELETED, None, Level::All).await;
    let key = Key::from(DELETED);
    let partition = node(cluster, EU).inspection.owners(&key).partition;
    // A tombstone that the floor only hides would still supersede the old row. It is reclaimed once
    // the floor has passed its bucket of the due index, and no floor rises during the outage.
    let is_reclaimed = || {
        cluster.running_nodes().iter().all(|node| {
            let store = node.store().expect("the node has joined");
            let row = store.read_including_reaped((KeyspaceId::DEFAULT, partition), &key);
            row.expect("the disk has no faults").is_none()
        })
    };
    assert!(wait_until(cluster, TIMEOUT, is_reclaimed).await);
    cut_off_us(cluster).await;
    take_us_out_with_force(cluster, "eu=3").await;
    let state = node(cluster, EU).cluster.system_state().expect("the node has joined");
    let outages = state.partition_map().outages();
    for machine in cluster.machines_in("us") {
        let id = cluster.node_ids()[&machine];
        assert!(outages.is_former_owner(id, KeyspaceId::DEFAULT, partition), "n{machine}");
    }
    roll_back_us(cluster, &images);
    if !is_declared_at_first {
        // Restart the other nodes, so that only the reap floors reveal the rollback.
        for machine in cluster.running_machines() {
            cluster.crash(machine, UnsyncedDataSurvival::Everything);
            cluster.start_node(machine);
        }
        cluster.set_region_cut_off("us", false);
        cluster.start_region("us");
        cluster.scheduler.sleep(Duration::from_secs(20)).await;
    }
    declare_rollback_of_us_and_heal(cluster).await;
    assert!(read(cluster, EU, "before 1", Level::All).await.is_some());
    let is_deleted = read(cluster, EU, DELETED, Level::All).await.is_none();
    cluster.shut_down();
    is_deleted
}

#[test]
fn former_owner_that_is_declared_as_rolled_back_hands_over_no_deleted_keys() {
    assert_detects_planted_bug(PlantedBug::FormerOwnerIgnoresFloor, async || {
        run_rolled_back_former_owners_scenario(true).await
    });
}

#[test]
fn former_owner_with_an_undeclared_rollback_hands_over_no_deleted_keys() {
    assert!(run_in_virtual_time(run_rolled_back_former_owners_scenario(false)));
}

/// Replaces the only owner outside `us`, whose successor therefore starts without rows. Returns
/// whether the keys survive in the images of `us`, whose nodes may be former owners by then.
async fn run_rolled_back_only_copy_scenario(is_us_taken_out: bool) -> bool {
    let cluster = &start(REAPING, "eu=1,us=2").await;
    let images = take_images_of_us(cluster);
    cluster.scheduler.sleep(REAP_AFTER * 2).await;
    cut_off_us(cluster).await;
    if is_us_taken_out {
        take_us_out_with_force(cluster, "eu=1").await;
    }
    replace_dead_node_with_force(cluster).await;
    roll_back_us(cluster, &images);
    declare_rollback_of_us_and_heal(cluster).await;
    let mut has_all = true;
    for key in keys("before") {
        has_all &= read(cluster, EU, &key, Level::All).await.is_some();
    }
    cluster.shut_down();
    has_all
}

#[test]
fn rolled_back_region_keeps_its_rows_if_the_new_owner_had_no_source() {
    let bug = PlantedBug::EmptyOwnerCountsAsIntact;
    assert_detects_planted_bug(bug, async || run_rolled_back_only_copy_scenario(false).await);
}

#[test]
fn rolled_back_former_owner_keeps_its_rows_if_the_last_owner_was_lost() {
    let bug = PlantedBug::EmptyOwnerCountsAsIntact;
    assert_detects_planted_bug(bug, async || run_rolled_back_only_copy_scenario(true).await);
}

/// Returns whether it takes `force` to remove a bypassed owner that did not return with its region.
/// It has the only copy of the writes that it acknowledged together with [`DEAD`].
async fn run_missing_bypassed_owner_scenario() -> bool {
    let cluster = &start(SMALL, "eu=1,us=1,ap=1").await;
    let mut owners = keys("before").map(|key| cluster.primary_machines_of(&Key::from(key)));
    let owners = owners.find(|owners| owners.contains(&DEAD)).expect("every node has a key");
    let missing = owners.into_iter().find(|machine| cluster.region_of(*machine) == "us");
    let missing = missing.expect("us has a replica");
    cut_off_us(cluster).await;
    replace_dead_node_with_force(cluster).await;
    cluster.destroy_machine(missing);
    cluster.set_region_cut_off("us", false);
    cluster.scheduler.sleep(Duration::from_secs(15)).await;
    let change = RingChange { remove: vec![format!("n{missing}")], ..RingChange::default() };
    let removed = node(cluster, EU).ring.change_ring(&change).await;
    cluster.shut_down();
    removed.is_err_and(|error| error.to_string().contains("acknowledged writes may be lost"))
}

#[test]
fn owner_with_writes_that_await_a_handover_is_removed_only_with_force() {
    let bug = PlantedBug::HandoverIgnoresOwners;
    assert_detects_planted_bug(bug, run_missing_bypassed_owner_scenario);
}

#[test]
fn keyspace_change_is_rejected_if_its_bypass_cannot_be_planned() {
    run_in_virtual_time(async {
        let cluster = &start(SMALL, "eu=3,us=3").await;
        cut_off_us(cluster).await;
        let admin = node(cluster, EU);
        let leave = SystemCommand::ChangeRing {
            join: [].into(),
            leave: [cluster.node_ids()[&1]].into(),
            replace: [].into(),
            expected_epoch: None,
        };
        admin.cluster.propose(leave.forced_if(true)).await.expect("eu and ap are a majority");
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        // The moves could end before the change reaches the system group, which would accept it.
        let checked = admin.ring.bypass_for_keyspace_change(&confine_to_eu(), false);
        let error = checked.expect_err("partitions are moving").to_string();
        assert!(error.contains("while partitions are moving"), "{error}");
        cluster.shut_down();
    });
}

#[test]
fn transfers_name_the_live_sources_that_cannot_be_reached() {
    run_in_virtual_time(async {
        let cluster = &start(SMALL, "eu=3,us=3").await;
        cluster.gossip.enable_relaying();
        let set_link_cut = |is_cut| {
            for eu in cluster.machines_in("eu") {
                for us in cluster.machines_in("us") {
                    cluster.network.set_link_blocked(eu, us, is_cut);
                    cluster.network.set_link_blocked(us, eu, is_cut);
                }
            }
        };
        let admin = node(cluster, EU);
        set_link_cut(true);
        cluster.scheduler.sleep(Duration::from_secs(15)).await;
        admin.cluster.propose(confine_to_eu()).await.expect("eu and ap are a majority");
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        let expected = "cannot reach n1, n3 and n5";
        let progress = admin.ring.transfer_progress().expect("the node has joined");
        assert!(progress.notes.iter().any(|note| note.contains(expected)), "{progress:?}");
        let activities = admin.reports.status().activities;
        let transfers = activities.iter().find(|activity| activity.name == "transfers");
        assert!(transfers.is_some_and(|it| it.detail.contains(expected)), "{transfers:?}");
        set_link_cut(false);
        heal(cluster).await;
        assert!(admin.ring.transfer_progress().is_ok_and(|it| it.notes.is_empty()));
        cluster.shut_down();
    });
}
