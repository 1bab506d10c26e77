//! Scenarios with several regions: a long partition, the traffic between regions, and the latency
//! of the local levels.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, RowData};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::moves::assert_detects_planted_bug;
use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::convergence::read_records_from_primaries;
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::keyspaces::set_region_options;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

pub(super) const TWO_REGIONS: Geography =
    Geography { regions: &["eu", "us"], zones: 3, delay: Duration::from_millis(20) };

pub(super) const SPEC: ClusterSpec =
    ClusterSpec { machines: 6, partitions: 4, geography: TWO_REGIONS, ..crate::directed::SPEC };

/// A machine in each region.
pub(super) const EU: usize = 0;
pub(super) const US: usize = 1;

/// The timeout of each wait, in virtual time.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a cluster whose default keyspace has the given replicas per region.
pub(super) async fn start_cluster(spec: ClusterSpec, replicas: &str) -> Arc<SimCluster> {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    let replicas = Some(replicas.parse().expect("the replicas are valid"));
    let options = RegionOptions { replicas, ..RegionOptions::default() };
    set_region_options(&cluster, DEFAULT_KEYSPACE_NAME, options).await;
    cluster
}

/// Writes a value through a machine, or deletes the key if `value` is `None`.
pub(super) async fn write(
    cluster: &SimCluster,
    machine: usize,
    key: &str,
    value: Option<&str>,
    level: Level,
) {
    let node = cluster.session(machine).expect("the node is running").node;
    let options = RequestOptions { level: Some(level), ..RequestOptions::default() };
    let written = match value {
        Some(value) => node.put(Key::from(key), Bytes::from(value.to_owned()), options).await,
        None => node.delete(Key::from(key), options).await,
    };
    assert!(written.is_ok(), "cannot write {key} at {level} through n{machine}: {written:?}");
}

pub(super) async fn read(
    cluster: &SimCluster,
    machine: usize,
    key: &str,
    level: Level,
) -> Option<Bytes> {
    let node = cluster.session(machine).expect("the node is running").node;
    let options = RequestOptions { level: Some(level), ..RequestOptions::default() };
    let read = node.get(Key::from(key), options).await;
    read.unwrap_or_else(|error| panic!("cannot read {key} at {level}: {error}")).value
}

/// Returns the records that the running replicas of a key store, including tombstones.
fn stored_records(cluster: &SimCluster, key: &str) -> Vec<RowData> {
    let mut failures = Vec::new();
    let records = read_records_from_primaries(cluster, &Key::from(key), &mut failures);
    assert!(failures.is_empty(), "{failures:?}");
    records.into_iter().filter_map(|(_, record)| record).collect()
}

pub(super) fn count_replicas_with(cluster: &SimCluster, key: &str, value: Option<&str>) -> usize {
    let records = stored_records(cluster, key).into_iter();
    records.filter(|record| record.value.as_deref() == value.map(str::as_bytes)).count()
}

#[test]
fn deletes_on_both_sides_survive_a_long_partition() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { repair_mode: RepairMode::ReapingWithExpiringHints, ..SPEC };
        let cluster = &start_cluster(spec, "eu=3,us=3").await;
        let sides = [(EU, "deleted in eu", "added in eu"), (US, "deleted in us", "added in us")];
        for (machine, deleted, _) in sides {
            write(cluster, machine, deleted, Some("old"), Level::All).await;
        }

        // Outlast the hints and the tombstones' grace period. Only anti-entropy can then repair
        // the other side, and only if the tombstones still exist.
        cluster.set_region_cut_off("us", true);
        for (machine, deleted, added) in sides {
            write(cluster, machine, deleted, None, Level::LocalQuorum).await;
            write(cluster, machine, added, Some("new"), Level::LocalQuorum).await;
        }
        cluster.scheduler.sleep(REAP_AFTER * 4).await;
        for (machine, deleted, added) in sides {
            assert_eq!(count_replicas_with(cluster, deleted, None), 3, "GC did not pause");
            assert_eq!(count_replicas_with(cluster, deleted, Some("old")), 3);
            assert_eq!(read(cluster, machine, deleted, Level::LocalQuorum).await, None);
            assert!(read(cluster, machine, added, Level::LocalQuorum).await.is_some());
        }

        cluster.crash_region("us", UnsyncedDataSurvival::Pages(0));
        cluster.set_region_cut_off("us", false);
        cluster.start_region("us");
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
        for (_, deleted, added) in sides {
            let has_converged = || count_replicas_with(cluster, added, Some("new")) == 6;
            assert!(wait_until(cluster, TIMEOUT, has_converged).await, "{added} did not spread");
            let is_purged = || stored_records(cluster, deleted).is_empty();
            assert!(wait_until(cluster, TIMEOUT, is_purged).await, "GC did not resume");
            assert_eq!(read(cluster, EU, deleted, Level::All).await, None);
        }
        cluster.shut_down();
    });
}

/// Returns whether a write at LOCAL_QUORUM reaches a region that was cut off, without anti-entropy
/// or read repair.
async fn run_cut_off_write_scenario() -> bool {
    let cluster = &start_cluster(SPEC, "eu=3,us=3").await;
    cluster.set_region_cut_off("us", true);
    // The first write is lost in the network. By the second, the connections have timed out.
    for key in ["early", "late"] {
        write(cluster, EU, key, Some("v"), Level::LocalQuorum).await;
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
    }
    cluster.set_region_cut_off("us", false);
    let has_spread =
        || ["early", "late"].iter().all(|key| count_replicas_with(cluster, key, Some("v")) == 6);
    let has_spread = wait_until(cluster, Duration::from_secs(30), has_spread).await;
    cluster.shut_down();
    has_spread
}

#[test]
fn hints_deliver_local_writes_to_a_region_that_was_cut_off() {
    assert_detects_planted_bug(PlantedBug::RemoteRegionNotHinted, run_cut_off_write_scenario);
}

#[test]
fn write_crosses_to_each_remote_region_once() {
    run_in_virtual_time(async {
        let geography = Geography { regions: &["eu", "us", "ap"], ..TWO_REGIONS };
        let spec = ClusterSpec { machines: 9, geography, ..SPEC };
        let cluster = &start_cluster(spec, "eu=3,us=3,ap=2").await;
        for level in [Level::LocalOne, Level::LocalQuorum, Level::Quorum, Level::EachQuorum] {
            let key = level.name();
            let value = format!("the value at {level}");
            cluster.network.start_capture();
            write(cluster, EU, key, Some(&value), level).await;
            let has_spread = || count_replicas_with(cluster, key, Some(&value)) == 8;
            assert!(wait_until(cluster, TIMEOUT, has_spread).await, "{level}");
            // A hint or a retry would be sent within this time.
            cluster.scheduler.sleep(Duration::from_secs(5)).await;
            let messages = cluster.network.finish_capture().into_iter();
            let mut crossings: Vec<(&str, &str)> = messages
                .filter(|sent| format!("{:?}", sent.message).contains(&value))
                .map(|sent| (cluster.region_of(sent.from), cluster.region_of(sent.to)))
                .filter(|(from, to)| from != to)
                .collect();
            crossings.sort_unstable();
            assert_eq!(crossings, [("eu", "ap"), ("eu", "us")], "{level}");
        }
        cluster.shut_down();
    });
}

/// Returns the mean duration of a write and a read at `level`, through each node in turn.
async fn mean_latency(cluster: &SimCluster, level: Level) -> Duration {
    const ROUNDS: u32 = 120;
    let started = cluster.scheduler.now();
    for round in 0..ROUNDS as usize {
        let machine = round % cluster.spec.machines;
        let key = format!("{level} {round}");
        write(cluster, machine, &key, Some("v"), level).await;
        assert!(read(cluster, machine, &key, level).await.is_some());
    }
    cluster.scheduler.now().since(started) / ROUNDS
}

#[test]
fn local_quorum_latency_does_not_depend_on_the_delay_between_regions() {
    let baseline = run_in_virtual_time(async {
        let geography = Geography { regions: &["eu"], ..TWO_REGIONS };
        let cluster = &start_cluster(ClusterSpec { machines: 3, geography, ..SPEC }, "eu=3").await;
        let latency = mean_latency(cluster, Level::LocalQuorum).await;
        cluster.shut_down();
        latency
    });
    for delay in [20, 100].map(Duration::from_millis) {
        run_in_virtual_time(async {
            let spec = ClusterSpec { geography: Geography { delay, ..TWO_REGIONS }, ..SPEC };
            let cluster = &start_cluster(spec, "eu=3,us=3").await;
            let local = mean_latency(cluster, Level::LocalQuorum).await;
            assert!(local <= baseline.mul_f64(1.2), "{local:?} at {delay:?}, not {baseline:?}");
            // In contrast, the write and the read at QUORUM each need a round trip.
            let global = mean_latency(cluster, Level::Quorum).await;
            assert!(global >= 4 * delay, "{global:?} at {delay:?}");
            cluster.shut_down();
        });
    }
}
