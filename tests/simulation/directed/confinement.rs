//! Writes to a keyspace that is confined to one region, through a coordinator in another.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;

use super::moves::assert_detects_planted_bug;
use super::regions::{EU, SPEC, TIMEOUT, US, count_replicas_with, start_cluster};
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::confined_data_stays_in_its_regions as invariant;
use crate::regions::{HOME_KEYSPACE, RegionalKeyspace, RegionalSetup};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::wait_until;

/// Writes through `us` while a replica in `eu` is down. Returns whether the disks in `us` stay free
/// of the rows.
async fn run_remote_coordinator_scenario() -> bool {
    let cluster = &start_cluster(SPEC, "eu=3,us=3").await;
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

    // Regular anti-entropy is off, so only a hint or a delegated exchange repairs the replica.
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
