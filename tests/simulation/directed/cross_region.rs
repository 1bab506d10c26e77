//! Scenarios for replication between regions: failures of the replica that forwards a write within
//! its region, and the convergence lag.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::message::Message;
use coterie_core::types::level::Level;
use coterie_node::service::Node;

use super::regions::{
    EU, SPEC, TIMEOUT, TWO_REGIONS, US, count_replicas_with, start_cluster, write,
};
use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::run::{run_in_virtual_time, wait_until};

const KEY: &str = "k";

/// Longer than it takes a node to notice that a connection has failed.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// The replicas of [`KEY`] in the region `us`.
struct RemoteReplicas {
    forwarder: usize,
    targets: Vec<usize>,
}

impl RemoteReplicas {
    /// Writes the key to find out which replica the coordinator currently uses as the forwarder.
    async fn find(cluster: &SimCluster) -> RemoteReplicas {
        cluster.network.start_capture();
        write(cluster, EU, KEY, Some("probe"), Level::All).await;
        let mut messages = cluster.network.finish_capture().into_iter();
        let fan_out = messages.find(|sent| matches!(sent.message, Message::FanOutWrite(_)));
        let forwarder = fan_out.expect("the write is forwarded").to;
        let mut targets = Vec::from_iter(cluster.machines_in("us"));
        targets.retain(|machine| *machine != forwarder);
        RemoteReplicas { forwarder, targets }
    }

    fn set_forwarder_isolated(&self, cluster: &SimCluster, is_isolated: bool) {
        for &target in &self.targets {
            cluster.network.set_link_blocked(self.forwarder, target, is_isolated);
            cluster.network.set_link_blocked(target, self.forwarder, is_isolated);
        }
    }
}

fn node(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("the node is running").node
}

/// Returns the value of a time series, which is named without the prefix `coterie_`.
fn metric(cluster: &SimCluster, machine: usize, series: &str) -> f64 {
    let text = node(cluster, machine).reports.metrics_text();
    let prefix = format!("coterie_{series} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
    value.unwrap_or_else(|| panic!("n{machine} does not export {series}"))
}

/// Returns a node's lag in seconds, which is infinite if it is unknown.
fn lag_of(cluster: &SimCluster, machine: usize) -> f64 {
    metric(cluster, machine, r#"keyspace_convergence_lag_seconds{keyspace="default"}"#)
}

async fn assert_reaches_all_replicas(cluster: &SimCluster, value: &str) {
    let has_spread = || count_replicas_with(cluster, KEY, Some(value)) == 6;
    assert!(wait_until(cluster, TIMEOUT, has_spread).await, "a replica lacks the write {value}");
}

#[test]
fn failed_forwarder_neither_fails_nor_loses_a_write() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(SPEC, "eu=3,us=3").await;
        for level in [Level::Quorum, Level::EachQuorum, Level::LocalQuorum] {
            // Each fault starts just before the write, so the coordinator has not noticed it.
            for fault in ["crash", "pause", "isolation"] {
                let remote = RemoteReplicas::find(cluster).await;
                let forwarder = remote.forwarder;
                match fault {
                    "crash" => cluster.crash(forwarder, UnsyncedDataSurvival::Everything),
                    "pause" => cluster.set_paused(forwarder, true),
                    _ => remote.set_forwarder_isolated(cluster, true),
                }
                let value = format!("at {level} during {fault}");
                write(cluster, EU, KEY, Some(&value), level).await;
                cluster.scheduler.sleep(DETECTION_TIME).await;
                match fault {
                    "crash" => cluster.start_node(forwarder),
                    "pause" => cluster.set_paused(forwarder, false),
                    _ => remote.set_forwarder_isolated(cluster, false),
                }
                cluster.scheduler.sleep(DETECTION_TIME).await;
                assert_reaches_all_replicas(cluster, &value).await;
            }
        }
        assert!(metric(cluster, EU, "forwarded_writes_resent_total") > 0.0);
        cluster.shut_down();
    });
}

#[test]
fn forwarder_without_connections_is_bypassed_at_once_and_then_avoided() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(SPEC, "eu=3,us=3").await;
        let remote = RemoteReplicas::find(cluster).await;
        remote.set_forwarder_isolated(cluster, true);
        cluster.scheduler.sleep(DETECTION_TIME).await;

        let started = cluster.scheduler.now();
        assert_eq!(RemoteReplicas::find(cluster).await.forwarder, remote.forwarder);
        let elapsed = cluster.scheduler.now().since(started);
        assert!(elapsed < Duration::from_millis(400), "the resend delay passed: {elapsed:?}");
        assert_eq!(metric(cluster, EU, "forwarded_writes_resent_total"), 2.0);
        assert_ne!(RemoteReplicas::find(cluster).await.forwarder, remote.forwarder);
        cluster.shut_down();
    });
}

#[test]
fn lag_covers_an_outage_until_its_writes_are_repaired() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { repair_mode: RepairMode::ReapingWithExpiringHints, ..SPEC };
        let cluster = &start_cluster(spec, "eu=3,us=3").await;
        let has_converged = || {
            (0..SPEC.machines)
                .all(|machine| lag_of(cluster, machine) < DETECTION_TIME.as_secs_f64())
        };
        assert!(wait_until(cluster, TIMEOUT, has_converged).await);

        cluster.set_region_cut_off("us", true);
        write(cluster, EU, KEY, Some("hinted"), Level::LocalQuorum).await;
        let outage = REAP_AFTER * 4;
        cluster.scheduler.sleep(outage).await;
        assert!(lag_of(cluster, US) >= outage.as_secs_f64());
        for (machine, cause) in [(EU, "region us"), (US, "region eu")] {
            assert_eq!(metric(cluster, machine, "reap_paused_partitions"), 4.0);
            let activities = node(cluster, machine).reports.status().activities;
            let reaping = activities.iter().find(|activity| activity.name == "reaping");
            let expected = format!("paused for 4 partitions because {cause} is unreachable");
            assert_eq!(reaping.map(|activity| &activity.detail), Some(&expected));
        }
        let paused_floor = metric(cluster, EU, "reap_floor_timestamp_seconds");

        cluster.crash(EU, UnsyncedDataSurvival::Everything);
        cluster.start_node(EU);
        cluster.scheduler.sleep(DETECTION_TIME).await;
        assert!(lag_of(cluster, EU).is_infinite());
        assert_eq!(metric(cluster, EU, "reap_floor_timestamp_seconds"), paused_floor);

        // The hints have expired by now, so only anti-entropy can end the lag.
        cluster.set_region_cut_off("us", false);
        assert!(wait_until(cluster, TIMEOUT, has_converged).await);
        assert_eq!(count_replicas_with(cluster, KEY, Some("hinted")), 6);
        let expired_hints = || metric(cluster, EU, "hints_expired_total") as u64;
        assert!(wait_until(cluster, TIMEOUT, || expired_hints() == 3).await);
        let has_resumed = || metric(cluster, EU, "reap_floor_timestamp_seconds") > paused_floor;
        assert!(wait_until(cluster, TIMEOUT, has_resumed).await);
        // The floor can rise before gossip reports the region as up.
        let is_unpaused = || metric(cluster, EU, "reap_paused_partitions") == 0.0;
        assert!(wait_until(cluster, DETECTION_TIME, is_unpaused).await);
        cluster.shut_down();
    });
}

#[test]
fn write_of_a_coordinator_without_a_replica_spreads_without_hints() {
    const AP: usize = 5;
    run_in_virtual_time(async {
        let regions = &["eu", "us", "eu", "us", "eu", "ap"];
        let geography = Geography { regions, ..TWO_REGIONS };
        let spec = ClusterSpec { geography, repair_mode: RepairMode::AntiEntropy, ..SPEC };
        let cluster = &start_cluster(spec, "eu=3,us=2").await;
        cluster.set_region_cut_off("us", true);
        cluster.scheduler.sleep(DETECTION_TIME).await;
        write(cluster, AP, KEY, Some("v"), Level::Quorum).await;
        cluster.scheduler.sleep(DETECTION_TIME).await;

        cluster.set_region_cut_off("us", false);
        let has_spread = || count_replicas_with(cluster, KEY, Some("v")) == 5;
        assert!(wait_until(cluster, TIMEOUT, has_spread).await, "the replicas were not repaired");
        cluster.shut_down();
    });
}
