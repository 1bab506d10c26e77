//! The levels that count replicas by region: their receipts, their independence of other regions,
//! and the order of writes across regions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::kv::Operation;
use coterie_core::planted::PlantedBug;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_node::service::listing::ListRequest;
use coterie_node::service::range_delete::DeleteRangeRequest;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::moves::assert_detects_planted_bug;
use crate::cluster::{ClusterSpec, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::keyspaces::{alter_region_options, create_keyspace_in_regions, set_region_options};
use crate::requests::{NodeClient, Outcome, Receipt, RequestError, RequestOptions, SetUpdate};
use crate::run::{run_in_virtual_time, start_initial_nodes};

/// The one-way delay between the regions.
const DELAY: Duration = Duration::from_millis(50);

/// A machine in each region. Even machines are in `eu`, and odd ones in `us`.
const EU: usize = 0;
const US: usize = 1;

fn replicas(text: &str) -> RegionOptions {
    let replicas = Some(text.parse().expect("the replicas are valid"));
    RegionOptions { replicas, ..RegionOptions::default() }
}

fn local_by_default() -> RegionOptions {
    let level = Some(Level::LocalQuorum);
    RegionOptions { read_level: level, write_level: level, ..replicas("eu=3,us=3") }
}

async fn start_cluster(machines: usize, default_keyspace: RegionOptions) -> Arc<SimCluster> {
    let geography = Geography { regions: &["eu", "us"], zones: 3, delay: DELAY };
    let spec = ClusterSpec { machines, partitions: 4, geography, ..crate::directed::SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    set_region_options(&cluster, DEFAULT_KEYSPACE_NAME, default_keyspace).await;
    cluster
}

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("the node is running").node
}

fn at(level: Level) -> RequestOptions {
    RequestOptions { level: Some(level), ..RequestOptions::default() }
}

async fn put(node: &Node, key: &str, options: RequestOptions) -> Result<Receipt, RequestError> {
    node.put(Key::from(key), Bytes::from("v"), options).await
}

#[test]
fn receipt_reports_level_and_region() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(6, local_by_default()).await;
        let node = node_on(cluster, US);
        let by_number = RequestOptions { quorum: Some(2), ..RequestOptions::default() };
        let cases = [
            (RequestOptions::default(), (Some(Level::LocalQuorum), Some("us"), 2, 3)),
            (at(Level::LocalOne), (Some(Level::LocalOne), Some("us"), 1, 3)),
            (at(Level::Quorum), (Some(Level::Quorum), None, 4, 6)),
            (at(Level::EachQuorum), (Some(Level::EachQuorum), None, 4, 6)),
            (at(Level::All), (Some(Level::All), None, 6, 6)),
            (by_number, (None, None, 2, 6)),
        ];
        for (options, expected) in cases {
            let written = put(&node, "k", options.clone()).await.expect("the cluster is healthy");
            let read = node.get(Key::from("k"), options).await.expect("the cluster is healthy");
            for Receipt { level, region, required, replicas, .. } in [written, read.receipt] {
                assert_eq!((level, region.as_deref(), required, replicas), expected);
            }
        }
        cluster.shut_down();
    });
}

/// Sends every kind of request at the keyspaces' default levels, and asserts that each succeeds in
/// less than a round trip between the regions.
async fn assert_requests_stay_local(cluster: &SimCluster, machine: usize) {
    let node = node_on(cluster, machine);
    let elements = || BTreeSet::from([Bytes::from("e")]);
    let update_set = |update| Operation::UpdateSet { update, ttl: None };
    let requests = [
        (DEFAULT_KEYSPACE_NAME, Operation::Put { value: Bytes::from("v"), ttl: None }),
        (DEFAULT_KEYSPACE_NAME, Operation::Get { one: false }),
        ("counter", Operation::Increment { by: 1, bounds: Default::default(), ttl: None }),
        ("counter", Operation::Expire(Ttl::Never)),
        ("counter", Operation::Delete),
        ("set", update_set(SetUpdate { add: elements(), ..SetUpdate::default() })),
        ("set", update_set(SetUpdate { remove: elements(), ..SetUpdate::default() })),
        ("siblings", Operation::Put { value: Bytes::from("v"), ttl: None }),
        ("siblings", Operation::Delete),
    ];
    for (keyspace, operation) in requests {
        let description = format!("{operation:?} in {keyspace} through n{machine}");
        let options = RequestOptions { keyspace: Some(keyspace.into()), ..Default::default() };
        let started = cluster.scheduler.now();
        let reply = node.request(Key::from("k"), operation, options).await;
        let receipt = reply.unwrap_or_else(|error| panic!("{description}: {error}")).receipt;
        assert_eq!(receipt.region.as_deref(), Some(cluster.region_of(machine)), "{description}");
        assert!(cluster.scheduler.now().since(started) < 2 * DELAY, "{description}");
    }
    let started = cluster.scheduler.now();
    let options = || RequestOptions::default().into();
    let page = node.listing.list_keys(ListRequest::default(), options()).await;
    assert_eq!(page.expect("the region can list its keys").count, 1);
    let delete = DeleteRangeRequest { all: true, ..DeleteRangeRequest::default() };
    let batch = node.range_deletes.delete_range(delete, options()).await;
    assert_eq!(batch.expect("the region can delete its keys").deleted, 1);
    assert!(cluster.scheduler.now().since(started) < 2 * DELAY, "listing through n{machine}");
}

#[test]
fn local_requests_never_wait_for_a_region_that_is_cut_off() {
    run_in_virtual_time(async {
        // With four nodes per region, some coordinators are not replicas.
        let cluster = &start_cluster(8, local_by_default()).await;
        let record = MergeStrategy::Record;
        for (name, merge) in
            [("counter", record), ("set", record), ("siblings", MergeStrategy::Siblings)]
        {
            create_keyspace_in_regions(cluster, name, merge, local_by_default()).await;
        }
        cluster.set_region_cut_off("us", true);
        // The first rounds run before any node has noticed the partition.
        for round in 0..12 {
            if round == 8 {
                // Writes in `eu` now fetch the version first.
                cluster.crash(6, UnsyncedDataSurvival::Everything);
            }
            cluster.scheduler.sleep(Duration::from_millis(round * 400)).await;
            for machine in cluster.running_machines() {
                assert_requests_stay_local(cluster, machine).await;
            }
        }
        let error = put(&node_on(cluster, EU), "k", at(Level::EachQuorum)).await;
        assert_eq!(error.expect_err("us is cut off").outcome(), Outcome::NotAttempted);
        cluster.shut_down();
    });
}

/// Returns whether writes at `each_quorum` and `all` supersede a write at `local_quorum` that has
/// not left its region yet, and whose clock is ahead.
async fn later_write_wins_across_regions() -> bool {
    let cluster = &start_cluster(6, replicas("eu=3,us=3")).await;
    cluster.machine(EU).set_skew_ms(400);
    let mut wins = Vec::new();
    for level in [Level::EachQuorum, Level::All, Level::LocalQuorum] {
        cluster.scheduler.sleep(Duration::from_secs(2)).await;
        let first = put(&node_on(cluster, EU), level.name(), at(Level::LocalQuorum)).await;
        let second = put(&node_on(cluster, US), level.name(), at(level)).await;
        wins.push(second.expect("acknowledged").version > first.expect("acknowledged").version);
    }
    cluster.shut_down();
    assert!(!wins[2], "local writes in different regions are ordered by their clocks");
    wins[0] && wins[1]
}

#[test]
fn each_quorum_write_supersedes_local_write_regardless_of_clocks() {
    assert_detects_planted_bug(PlantedBug::FetchedVersionIgnored, later_write_wins_across_regions);
}

#[test]
fn region_serves_local_levels_only_while_it_has_replicas() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(6, replicas("eu=3")).await;
        let eu = node_on(cluster, EU);
        let us = node_on(cluster, US);
        let is_rejected =
            |error: &RequestError| matches!(error, RequestError::Invalid { field: "level", .. });
        let confined = put(&eu, "k", at(Level::LocalQuorum)).await.expect("eu has the replicas");
        assert_eq!(confined.region, None, "the quorum covers all replicas");
        assert!(put(&us, "k", at(Level::LocalOne)).await.is_err_and(|error| is_rejected(&error)));
        let read = us.get(Key::from("k"), at(Level::LocalQuorum)).await;
        assert!(read.is_err_and(|error| is_rejected(&error)));

        // Move the keyspace to `us` while clients write in both regions.
        let write_during_move = async {
            let mut acknowledged = Vec::new();
            for number in 0..300 {
                let key = format!("key {number}");
                match put([&eu, &us][number % 2], &key, at(Level::LocalQuorum)).await {
                    Ok(_) => acknowledged.push(key),
                    // A write that was in flight when the move started has an unknown outcome.
                    Err(error) => {
                        assert!(
                            is_rejected(&error) || error.outcome() == Outcome::Unknown,
                            "{error}"
                        );
                    }
                }
                cluster.scheduler.sleep(DELAY).await;
            }
            acknowledged
        };
        let alter = alter_region_options(cluster.clone(), DEFAULT_KEYSPACE_NAME, replicas("us=3"));
        let (acknowledged, ()) = tokio::join!(write_during_move, alter);
        assert_eq!(acknowledged.first().map(String::as_str), Some("key 0"), "written in eu");
        assert_eq!(acknowledged.last().map(String::as_str), Some("key 299"), "written in us");
        for key in acknowledged {
            let read = us.get(Key::from(key.as_str()), at(Level::LocalQuorum)).await;
            assert!(read.expect("us has the replicas").value.is_some(), "{key} was lost");
        }
        assert!(
            put(&eu, "k", at(Level::LocalQuorum)).await.is_err_and(|error| is_rejected(&error))
        );
        cluster.shut_down();
    });
}
