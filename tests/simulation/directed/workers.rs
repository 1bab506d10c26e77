//! A worker that panics or hangs is reported, and a healthy one is not.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::types::Key;
use coterie_node::context::workers::STALL_TIMEOUT;
use coterie_node::context::workers::faults::WorkerFault;
use coterie_node::service::Node;
use coterie_proto::v1::WorkerReport;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::{SPEC, retry};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts three nodes with the production settings, which enable every worker.
async fn start_cluster() -> Arc<SimCluster> {
    let spec = ClusterSpec { machines: 3, ..SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), spec, &SimRng::new(1));
    cluster.production_settings.store(true, SeqCst);
    start_initial_nodes(&cluster).await;
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    cluster
}

fn first_node(cluster: &SimCluster) -> Arc<Node> {
    cluster.session(0).expect("node is running").node
}

fn running_workers(node: &Node) -> Vec<String> {
    let workers = node.reports.status().workers.into_iter();
    let names = Vec::from_iter(workers.filter(|it| it.state != "finished").map(|it| it.name));
    // The test of each worker on a real node has no peer, and leaves these to the simulation.
    for name in ["anti_entropy_rounds", "anti_entropy_comparisons"] {
        assert!(names.iter().any(|it| it == name), "{names:?}");
    }
    names
}

fn report_of(node: &Node, name: &str) -> WorkerReport {
    node.workers.reports().into_iter().find(|it| it.name == name).unwrap_or_default()
}

async fn wait_for_state(cluster: &SimCluster, name: &str, states: &[&str]) {
    let report = || report_of(&first_node(cluster), name);
    let is_reached = || states.contains(&report().state.as_str());
    assert!(wait_until(cluster, STEP_TIMEOUT, is_reached).await, "{name}: {:?}", report());
}

/// Checks that `status`, through another node, and the metrics report a problem of a worker.
async fn assert_reported(cluster: &SimCluster, name: &str, condition: &str) {
    let observer = cluster.session(1).expect("node is running").node;
    let status = observer.reports.cluster_overview(&Default::default()).await;
    let subject = format!("worker {name} ");
    let mut findings = status.findings.iter();
    let is_found = findings.any(|it| it.kind == condition && it.text.contains(&subject));
    assert!(is_found && status.health != "ok", "{name}: {:?}", status.findings);
    assert_metric(cluster, &format!(r#"condition{{condition="{condition}",member="n0"}} 1"#));
}

fn assert_metric(cluster: &SimCluster, series: &str) {
    let text = first_node(cluster).reports.metrics_text();
    assert!(text.contains(&format!("coterie_{series}")), "{series} is missing from:\n{text}");
}

#[test]
fn each_hung_worker_is_reported_until_it_continues() {
    run_in_virtual_time(async {
        let cluster = start_cluster().await;
        let node = first_node(&cluster);
        node.workers.set_stall_timeout(Duration::from_secs(12));
        for name in running_workers(&node) {
            node.workers.set_fault(&name, Some(WorkerFault::Hang));
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            wait_for_state(&cluster, &name, &["stalled"]).await;
            assert_reported(&cluster, &name, "worker_stalled").await;
            assert_metric(&cluster, &format!(r#"worker_stalled{{worker="{name}"}} 1"#));
            node.workers.set_fault(&name, None);
            wait_for_state(&cluster, &name, &["idle", "running"]).await;
        }
        cluster.shut_down();
    });
}

#[test]
fn each_panic_restarts_the_worker_or_fails_the_node() {
    run_in_virtual_time(async {
        let cluster = start_cluster().await;
        let mut restarted = BTreeSet::new();
        for name in running_workers(&first_node(&cluster)) {
            wait_for_state(&cluster, &name, &["idle", "running"]).await;
            let node = first_node(&cluster);
            node.workers.set_fault(&name, Some(WorkerFault::Panic));
            let is_recorded =
                || report_of(&node, &name).last_error == "panicked: injected by a test";
            assert!(wait_until(&cluster, STEP_TIMEOUT, is_recorded).await, "{name}");
            assert_metric(
                &cluster,
                &format!(r#"worker_last_error_age_seconds{{worker="{name}"}}"#),
            );
            if node.local.has_failed() {
                let readiness = node.cluster.readiness();
                let cause = format!("worker {name} panicked");
                assert!(!readiness.ready && readiness.reason.contains(&cause), "{readiness:?}");
                cluster.crash(0, UnsyncedDataSurvival::Everything);
                cluster.start_node(0);
                assert!(wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await);
                cluster.scheduler.sleep(Duration::from_secs(2)).await;
            } else {
                assert_reported(&cluster, &name, "worker_panicked").await;
                wait_for_state(&cluster, &name, &["idle", "running"]).await;
                restarted.insert(name);
            }
        }
        assert!(restarted.contains("anti_entropy_rounds"), "{restarted:?}");
        assert!(!restarted.contains("committer") && !restarted.contains("reaping"));
        cluster.shut_down();
    });
}

#[test]
fn wal_write_that_never_completes_is_reported() {
    run_in_virtual_time(async {
        let cluster = start_cluster().await;
        let node = first_node(&cluster);
        node.workers.set_stall_timeout(Duration::from_secs(12));
        cluster.machine(0).set_disk_stalled(true);
        let put = || node.put(Key::from("k"), Bytes::from_static(b"v"), RequestOptions::default());
        let _may_time_out = put().await;
        wait_for_state(&cluster, "committer", &["stalled"]).await;
        cluster.machine(0).set_disk_stalled(false);
        wait_for_state(&cluster, "committer", &["idle", "running"]).await;
        cluster.shut_down();
    });
}

/// Checks every ten seconds, for longer than the timeout, that no worker is stalled.
async fn assert_no_stall(cluster: &SimCluster) {
    let until = cluster.scheduler.now() + STALL_TIMEOUT + Duration::from_secs(30);
    while cluster.scheduler.now() < until {
        for worker in cluster.running_nodes().iter().flat_map(|node| node.workers.reports()) {
            assert_ne!(worker.state, "stalled", "{worker:?}");
        }
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
    }
}

#[test]
fn idle_slow_and_frozen_nodes_have_no_stalled_workers() {
    run_in_virtual_time(async {
        let cluster = start_cluster().await;
        let node = first_node(&cluster);
        cluster.set_paused(2, true);
        cluster.machine(1).set_disk_delay(Duration::from_millis(500));
        let put = || node.put(Key::from("k"), Bytes::from_static(b"v"), RequestOptions::default());
        retry(&cluster, put).await.expect("a majority is up");
        assert_no_stall(&cluster).await;
        cluster.set_paused(2, false);
        assert_no_stall(&cluster).await;
        cluster.shut_down();
    });
}
