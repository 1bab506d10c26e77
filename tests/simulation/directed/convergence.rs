//! `status` is not OK while a node that has returned without hints lacks old writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_proto::v1::Overview;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};

const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, repair_mode: RepairMode::AntiEntropy, ..crate::directed::SPEC };

/// The machine that misses the writes.
const STALE: usize = 2;

const TIMEOUT: Duration = Duration::from_secs(120);

fn keys() -> impl Iterator<Item = Key> {
    (0..40).map(|number| Key::from(format!("k{number}")))
}

async fn start_cluster() -> Arc<SimCluster> {
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), SPEC, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    wait_until_ok(&cluster).await;
    cluster
}

async fn write_keys(cluster: &SimCluster) {
    let node = cluster.session(0).expect("the node is running").node;
    for key in keys() {
        let put = || node.put(key.clone(), Bytes::from_static(b"v"), RequestOptions::default());
        retry(cluster, put).await.expect("a quorum is up");
    }
}

pub(super) async fn status(cluster: &SimCluster) -> Overview {
    let node = cluster.session(0).expect("the node is running").node;
    node.reports.cluster_overview(&Default::default()).await
}

async fn wait_until_ok(cluster: &SimCluster) {
    let deadline = cluster.scheduler.now() + TIMEOUT;
    loop {
        let status = status(cluster).await;
        if status.health == "ok" {
            return;
        }
        assert!(cluster.scheduler.now() < deadline, "{:?}", status.findings);
        cluster.scheduler.sleep(Duration::from_millis(20)).await;
    }
}

/// Stops the cluster as soon as it is OK, and returns whether the stale node had all keys by then.
async fn has_all_keys_once_ok(cluster: &SimCluster) -> bool {
    wait_until_ok(cluster).await;
    let node = cluster.session(STALE).expect("the node is running").node;
    let has_all = keys().all(|key| matches!(read_local_record(&node, None, &key), Ok(Some(_))));
    cluster.shut_down();
    has_all
}

#[test]
fn returning_node_has_every_key_once_ok_although_all_others_restarted() {
    run_in_virtual_time(async {
        let cluster = &start_cluster().await;
        cluster.crash(STALE, UnsyncedDataSurvival::Everything);
        write_keys(cluster).await;
        cluster.shut_down();
        (0..STALE).for_each(|machine| cluster.start_node(machine));
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        let overview = status(cluster).await;
        assert_eq!(overview.convergence[0].lag_ms, None);
        assert_eq!(overview.convergence[0].behind, ["n2"]);

        cluster.start_node(STALE);
        assert!(has_all_keys_once_ok(cluster).await);
    });
}

#[test]
fn node_that_was_cut_off_for_over_a_minute_has_every_key_once_ok() {
    assert_detects_planted_bug(PlantedBug::RoundEndsEarly, async || {
        let cluster = &start_cluster().await;
        let side = BTreeSet::from([STALE]);
        cluster.network.set_partitioned(&side, true);
        write_keys(cluster).await;
        cluster.scheduler.sleep(Duration::from_secs(61)).await;
        cluster.network.set_partitioned(&side, false);
        has_all_keys_once_ok(cluster).await
    });
}
