//! Writes to a keyspace that is confined to one region, through a coordinator in another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_core::types::level::Level;

use super::moves::assert_detects_planted_bug;
use super::regions::{EU, SPEC, TIMEOUT, US, count_replicas_with, start_cluster, write};
use crate::cluster::{ClusterSpec, RepairMode};
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::confined_data_stays_in_its_regions as invariant;
use crate::keyspaces::alter_region_options;
use crate::regions::{HOME_KEYSPACE, RegionalKeyspace, RegionalSetup};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::wait_until;

/// Writes through `us` while a replica in `eu` is down. Returns whether the disks in `us` stay free
/// of the rows.
async fn run_remote_coordinator_scenario() -> bool {
    let spec = ClusterSpec { repair_mode: RepairMode::Everything, ..SPEC };
    let cluster = &start_cluster(spec, "eu=3,us=3").await;
    let replicas = "eu=3".parse().expect("the replicas are valid");
    let home = RegionalKeyspace { name: HOME_KEYSPACE, replicas, ..RegionalKeyspace::default() };
    let setup = RegionalSetup { keyspaces: vec![home], ..RegionalSetup::default() };
    setup.apply(cluster).await;
    *cluster.regional.lock() = setup;
    invariant::watch_disks(cluster);

    cluster.crash(EU, UnsyncedDataSurvival::Everything);
    let coordinator = cluster.session(US).expect("the node is running").node;
    let writes = [("home-in-flight", false), ("home-strict", false), ("home-sloppy", true)];
    for (key, sloppy) in writes {
        let keyspace = Some(Arc::from(HOME_KEYSPACE));
        let options = RequestOptions { keyspace, sloppy: Some(sloppy), ..Default::default() };
        let written = coordinator.put(Key::from(key), Bytes::from_static(b"v"), options).await;
        assert!(written.is_ok(), "{key}: {written:?}");
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
    }

    cluster.start_node(EU);
    let is_repaired =
        || writes.iter().all(|(key, _)| count_replicas_with(cluster, key, Some("v")) == 3);
    assert!(wait_until(cluster, TIMEOUT, is_repaired).await, "the replica was not repaired");
    cluster.shut_down();
    invariant::check(cluster).is_empty()
}

#[test]
fn coordinator_outside_the_regions_of_a_keyspace_stores_no_hints() {
    let bug = PlantedBug::HintsStoredOutsideRegions;
    assert_detects_planted_bug(bug, run_remote_coordinator_scenario);
}

/// Takes `us` out of the keyspace while a node there has a hint for another. Returns whether the node
/// passes the row to the owners without writing it to its disk again.
async fn run_redirected_hint_scenario() -> bool {
    const TARGET: usize = 3;
    const VALUE: &str = "the hinted value";
    let cluster = &start_cluster(SPEC, "eu=3,us=3").await;
    let set_link_cut = |is_cut| {
        cluster.network.set_link_blocked(US, TARGET, is_cut);
        cluster.network.set_link_blocked(TARGET, US, is_cut);
    };
    set_link_cut(true);
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    write(cluster, US, "key", Some(VALUE), Level::Quorum).await;
    let replicas = Some("eu=3".parse().expect("the replicas are valid"));
    let options = RegionOptions { replicas, ..RegionOptions::default() };
    alter_region_options(cluster.clone(), DEFAULT_KEYSPACE_NAME, options).await;
    cluster.scheduler.sleep(Duration::from_secs(15)).await;
    let node = cluster.session(US).expect("the node is running").node;
    assert!(node.ring.transfer_progress().is_ok_and(|it| it.settled));
    assert!(!cluster.describe_pending_hints().is_empty());

    // An owner that is down must not keep the hint in `us`.
    cluster.crash(4, UnsyncedDataSurvival::Everything);
    cluster.scheduler.sleep(Duration::from_secs(5)).await;
    cluster.disk(US).watch_for_text(VALUE);
    cluster.network.start_capture();
    set_link_cut(false);
    let is_delivered = || cluster.describe_pending_hints().is_empty();
    let is_delivered = wait_until(cluster, Duration::from_secs(30), is_delivered).await;
    let messages = cluster.network.finish_capture().into_iter();
    let with_row = messages.filter(|sent| format!("{:?}", sent.message).contains(VALUE));
    assert_eq!(with_row.map(|sent| sent.to).collect::<BTreeSet<_>>(), [0, 2].into());
    cluster.shut_down();
    !cluster.disk(US).has_written_watched_text() && is_delivered
}

#[test]
fn hint_in_a_region_that_was_taken_out_reaches_the_owners_without_being_stored_again() {
    assert_detects_planted_bug(PlantedBug::HintsStoredOutsideRegions, run_redirected_hint_scenario);
}
