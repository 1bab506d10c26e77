//! Injects I/O errors into a node's disk.
//!
//! The node must stop serving, report the cause, and recover by itself once the disk does. As on
//! Linux, the pages of a failed sync stay readable but are never written, so a later power loss
//! reveals whether recovery has trusted them.

use coterie_proto::v1::Level;
use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{NodeProcess, NodeSpec, WAIT_TIMEOUT, wait_until};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{
    Workload, WorkloadMix, acknowledged_count, new_writers, verify_all_keys,
};

use crate::plan::{TestPlan, sleep_for_random_time};
use crate::power_loss::SMALL_STORAGE_ARGS;

const WRITERS: usize = 4;

#[test]
fn node_recovers_from_a_wal_sync_error() {
    check_recovery("faults::node_recovers_from_a_wal_sync_error", "sync wal/");
}

#[test]
fn node_recovers_from_a_wal_write_error() {
    check_recovery("faults::node_recovers_from_a_wal_write_error", "write wal/");
}

#[test]
fn node_recovers_from_an_engine_sync_error() {
    check_recovery("faults::node_recovers_from_an_engine_sync_error", "sync engine/");
}

#[test]
fn node_recovers_from_an_engine_write_error() {
    check_recovery("faults::node_recovers_from_an_engine_write_error", "write engine/");
}

#[test]
fn restart_after_a_failed_sync_leaves_no_hole_in_the_wal() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    let disk = FaultyDisk::attach(&mut spec, true);
    let mut node = NodeProcess::new(spec);
    disk.mark_all_synced();
    node.start();
    node.wait_ready();
    disk.inject_fault("eio", "sync wal/0000000000000001.log");
    assert_ne!(node.put("/kv/unknown", &"x".repeat(20_000)).status, 200);
    node.kill();
    disk.clear_fault("eio");
    node.start();
    node.wait_ready();
    let paths = Vec::from_iter((0..50).map(|number| format!("/kv/{number}?timeout=8s")));
    paths.iter().for_each(|path| drop(node.put(path, "kept").expect_status(200)));
    lose_power_and_start(&mut node, &disk);
    paths.iter().for_each(|path| drop(node.get(path).expect_status(200)));
}

fn lose_power_and_start(node: &mut NodeProcess, disk: &FaultyDisk) {
    node.kill();
    disk.lose_power();
    disk.mark_all_synced();
    node.start();
    node.wait_ready();
}

/// Injects the I/O error `fault` into a node under load.
fn check_recovery(test: &str, fault: &str) {
    let plan = TestPlan::new(test, 1, 3);
    let mut rng = plan.rng();
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    spec.arguments = SMALL_STORAGE_ARGS.map(str::to_owned).to_vec();
    let disk = FaultyDisk::attach(&mut spec, true);
    let mut node = NodeProcess::new(spec);
    let mut writers = new_writers(WRITERS, &rng);
    disk.mark_all_synced();
    node.start();
    node.wait_ready();
    for round in 0..plan.rounds {
        let context = format!("{fault}, round {round}");
        let load = Workload::start(std::slice::from_ref(&node), writers, WorkloadMix::MIXED, false);
        sleep_for_random_time(&mut rng, 100, 800);
        disk.inject_fault("eio", fault);
        wait_until("the node reports the failure", WAIT_TIMEOUT, || check_failed(&node));
        disk.clear_fault("eio");
        node.wait_ready();
        sleep_for_random_time(&mut rng, 500, 1500);
        let (returned, violations) = load.finish();
        writers = returned;
        assert_no_violations(&context, &violations);
        lose_power_and_start(&mut node, &disk);
        assert_no_violations(&context, &verify_all_keys(&node, &mut writers, Level::Quorum));
    }
    assert!(acknowledged_count(&writers) > 0, "nothing was written");
}

/// Checks that the node has failed. It must then reject requests with the cause, until it closes its
/// port to restart.
fn check_failed(node: &NodeProcess) -> Result<(), String> {
    let reply = node.try_http_request("GET", "/healthz", &[], b"").map_err(|it| it.to_string())?;
    if reply.status != 503 {
        return Err(reply.text());
    }
    for (method, path) in [("GET", "/readyz"), ("GET", "/kv/k?level=one"), ("DELETE", "/kv/k")] {
        let Ok(reply) = node.try_http_request(method, path, &[], b"") else { break };
        let text = reply.expect_status(503).text();
        assert!(text.contains("nput/output error"), "{path}: {text}");
    }
    Ok(())
}
