//! Injects I/O errors into a node's disk.
//!
//! The node must stop acknowledging writes, report the cause, and never return wrong data. After a
//! restart on a healthy disk, every acknowledged write must be present.
//!
//! After a WAL failure, all reads must still succeed. After a storage engine failure, reads of
//! pages that are not cached may fail, because sled syncs its own log before it reads such a page.

use coterie_proto::v1::{self, Level};
use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{NodeProcess, NodeSpec, WAIT_TIMEOUT, wait_until};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{
    Workload, WorkloadMix, acknowledged_count, new_writers, verify_all_keys,
    verify_all_keys_ignoring_errors,
};
use tonic::{Code, Status};

use crate::plan::{TestPlan, sleep_for_random_time};
use crate::power_loss::SMALL_STORAGE_ARGS;

const WRITERS: usize = 4;
/// Number of writes to attempt after the node has reported the failure.
const REJECTED_WRITES: usize = 20;

#[test]
fn wal_sync_error_stops_acknowledgements() {
    check_io_fault_stops_acknowledgements(
        "faults::wal_sync_error_stops_acknowledgements",
        "sync wal/",
        |_| false,
    );
}

#[test]
fn wal_write_error_stops_acknowledgements() {
    check_io_fault_stops_acknowledgements(
        "faults::wal_write_error_stops_acknowledgements",
        "write wal/",
        |_| false,
    );
}

#[test]
fn engine_sync_error_stops_acknowledgements() {
    let test = "faults::engine_sync_error_stops_acknowledgements";
    check_io_fault_stops_acknowledgements(test, "sync engine/", is_storage_error);
}

#[test]
fn engine_write_error_stops_acknowledgements() {
    let test = "faults::engine_write_error_stops_acknowledgements";
    check_io_fault_stops_acknowledgements(test, "write engine/", is_storage_error);
}

fn is_storage_error(status: &Status) -> bool {
    status.code() == Code::Aborted && status.message().contains("storage error on the")
}

/// Injects the I/O error `fault` into a node under load, and checks that the node stops
/// acknowledging writes and loses no acknowledged write. `may_fail` selects the read errors that
/// are acceptable after the fault.
fn check_io_fault_stops_acknowledgements(test: &str, fault: &str, may_fail: fn(&Status) -> bool) {
    let plan = TestPlan::new(test, 1, 3);
    let mut rng = plan.rng();
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    spec.arguments = SMALL_STORAGE_ARGS.map(str::to_owned).to_vec();
    let disk = FaultyDisk::attach(&mut spec, false);
    let mut node = NodeProcess::new(spec);
    let mut writers = new_writers(WRITERS, &rng);
    for round in 0..plan.rounds {
        let context = format!("{fault}, round {round}");
        node.start();
        node.wait_ready();
        let load = Workload::start(std::slice::from_ref(&node), writers, WorkloadMix::MIXED, false);
        sleep_for_random_time(&mut rng, 100, 800);
        disk.inject_fault("eio", fault);
        wait_until("the node reports that it is not ready", WAIT_TIMEOUT, || {
            check_not_ready(&node)
        });
        let (returned, violations) = load.finish();
        writers = returned;
        assert_no_violations(&context, &violations);
        assert_writes_rejected(&node);
        assert_no_violations(
            &context,
            &verify_all_keys_ignoring_errors(&node, &mut writers, Level::Quorum, may_fail),
        );
        // The node must keep rejecting writes until it is restarted, even if the disk recovers.
        disk.clear_fault("eio");
        assert_writes_rejected(&node);
        assert_metadata_changes_rejected(&node);
        node.kill();
        node.start();
        node.wait_ready();
        assert_no_violations(&context, &verify_all_keys(&node, &mut writers, Level::Quorum));
        node.put("/kv/after", "the fault").expect_status(200);
        node.kill();
    }
    assert!(acknowledged_count(&writers) > 0, "nothing was written");
}

fn check_not_ready(node: &NodeProcess) -> Result<(), String> {
    let reply =
        node.try_http_request("GET", "/readyz", &[], b"").map_err(|error| error.to_string())?;
    if reply.status != 503 {
        return Err(reply.text());
    }
    let status = node.status()?;
    let warnings = status["warnings"].to_string();
    // The reported cause must include the operating system's message for EIO, "Input/output error".
    assert!(reply.text().contains("nput/output error"), "{}", reply.text());
    assert!(warnings.contains("nput/output error"), "{warnings}");
    Ok(())
}

/// Asserts that the node acknowledges no writes.
fn assert_writes_rejected(node: &NodeProcess) {
    for number in 0..REJECTED_WRITES {
        let reply = node.put(&format!("/kv/refused-{number}"), "v");
        assert!(reply.status >= 500, "{}: {}", reply.status, reply.text());
        let outcome = reply.json()["outcome"].as_str().unwrap_or_default().to_owned();
        assert!(["failed", "unknown"].contains(&outcome.as_str()), "{}", reply.text());
    }
}

/// Asserts that the node rejects metadata changes with an error that clients retry on another node.
fn assert_metadata_changes_rejected(node: &NodeProcess) {
    let grpc = node.grpc_clients();
    let create_request = v1::CreateKeyspaceRequest {
        name: "orders".to_owned(),
        mode: "strong".to_owned(),
        ..Default::default()
    };
    let drop_request = v1::DropKeyspaceRequest { name: "default".to_owned() };
    let ring_change = v1::RingChange { leave: vec!["n1".to_owned()], ..Default::default() };
    let errors = [
        grpc.block_on(grpc.admin().create_keyspace(create_request)).expect_err("a rejection"),
        grpc.block_on(grpc.admin().drop_keyspace(drop_request)).expect_err("a rejection"),
        grpc.block_on(grpc.admin().change_ring(ring_change)).expect_err("a rejection"),
    ];
    for error in errors {
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        assert!(error.message().contains("nput/output error"), "{error}");
    }
}
