//! Tests that a session is rejected over gRPC and HTTP after it expires, and after a restore.

use std::time::{SystemTime, UNIX_EPOCH};

use coterie_proto::{CODE_TRAILER, SESSION_START_TRAILER, v1};
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};
use tonic::Status;

use crate::backups::run_expecting_success;
use crate::strong::{NAME, key_path, start_strong_cluster_with_arguments, wait_until_serving};

const KEY: &str = "log";

#[allow(clippy::disallowed_methods, reason = "the test is a client, so it has no Env")]
pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
}

/// Sends the first write of a session over gRPC.
fn append_via_grpc(node: &NodeProcess, client: u64, started_ms: u64) -> Result<(), Status> {
    let client = format!("{client:016x}");
    let request = v1::AppendRequest {
        keyspace: NAME.to_owned(),
        key: KEY.to_owned(),
        data: Some(v1::append_request::Data::Value("g".to_owned())),
        session: Some(v1::Session { client, started_ms, sequence: 1, acknowledged_sequence: 0 }),
        ..v1::AppendRequest::default()
    };
    let grpc = node.grpc_clients();
    grpc.block_on(grpc.kv().append(request)).map(drop)
}

/// Sends the first write of a session over HTTP, and returns the response body.
fn append_via_http(
    node: &NodeProcess,
    client: u64,
    started_ms: u64,
    status: u16,
) -> serde_json::Value {
    let session = format!("{client:016x}@{started_ms}/1");
    let headers = [("content-type", "application/octet-stream"), ("coterie-session", &session)];
    let path = format!("{}?op=append", key_path(KEY));
    node.http_request("POST", &path, &headers, b"h").expect_status(status).json()
}

#[test]
fn retry_in_expired_session_is_rejected_with_a_usable_start_time() {
    let cluster = start_strong_cluster_with_arguments(&["--session-timeout", "1s"]);
    let node = &cluster.nodes[0];
    let started_ms = now_ms();
    append_via_grpc(node, 1, started_ms).expect("appended");
    let retry = wait_for("the session expires", WAIT_TIMEOUT, || {
        // A duplicate returns the cached response, and does not keep the session alive.
        append_via_grpc(node, 1, started_ms).err().ok_or("the session still exists")
    });
    assert_eq!(retry.metadata().get(CODE_TRAILER).expect("a code"), "session_unknown", "{retry}");
    let start = retry.metadata().get(SESSION_START_TRAILER).expect("a start time");
    let started_ms: u64 = start.to_str().expect("text").parse().expect("a number");
    assert!(retry.message().contains(&started_ms.to_string()), "{retry}");

    append_via_http(node, 2, started_ms, 200);
    wait_until("the session expires", WAIT_TIMEOUT, || {
        // This is a different write with a used sequence number, so it is never executed.
        let status = append_via_grpc(node, 2, started_ms).expect_err("rejected");
        let is_unknown = status.metadata().contains_key(SESSION_START_TRAILER);
        if is_unknown { Ok(()) } else { Err(status.to_string()) }
    });
    let retry = append_via_http(node, 2, started_ms, 409);
    assert_eq!((&retry["code"], &retry["outcome"]), (&"session_unknown".into(), &"failed".into()));

    // This client's clock is a day ahead.
    let ahead = append_via_http(node, 3, now_ms() + 86_400_000, 409);
    let started_ms = ahead["session_start_ms"].as_u64().expect("a start time");
    assert_eq!(append_via_http(node, 4, started_ms, 200)["size_bytes"], 3);

    let missing = append_via_grpc(node, 5, 0).expect_err("the start time is required");
    assert!(missing.message().contains("started_ms"), "{missing}");
    wait_until("no session is left", WAIT_TIMEOUT, || {
        let metrics = node.get("/metrics").text();
        let gauge = metrics.lines().find(|line| line.starts_with("coterie_sessions "));
        if gauge == Some("coterie_sessions 0") { Ok(()) } else { Err(format!("{gauge:?}")) }
    });
}

#[test]
fn retry_after_restore_is_not_executed_again() {
    let cluster = Cluster::start_with(1, &["--partitions", "8"]);
    let node = &cluster.nodes[0];
    run_expecting_success(node, &format!("keyspace create {NAME} --mode strong --shards 1 -n 1"));
    wait_until_serving(node);
    let started_ms = now_ms();
    assert_eq!(append_via_http(node, 1, started_ms, 200)["size_bytes"], 1);

    let destination = tempfile::tempdir().expect("a directory");
    let path = destination.path().display();
    run_expecting_success(node, &format!("backup create {path} -k {NAME}"));
    run_expecting_success(node, &format!("keyspace drop {NAME} --yes"));
    run_expecting_success(node, &format!("restore {path} -k {NAME}"));

    assert_eq!(append_via_http(node, 1, started_ms, 409)["code"], "session_unknown");
    assert_eq!(append_via_http(node, 2, now_ms(), 200)["size_bytes"], 2);
}
