//! Availability and catch-up when one of three nodes crashes or hangs.

use std::time::Duration;

use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until,
};
use serde_json::Value;
use tonic::Code;

use crate::grpc::put_text_request;

/// The number of keys written while a node is down.
const MISSED_KEYS: usize = 500;
/// The index of the node that the tests kill or pause.
const FAILED_NODE: usize = 2;

fn write_keys_while_node_is_down(cluster: &Cluster) {
    for number in 0..MISSED_KEYS {
        let coordinator = &cluster.nodes[number % 2];
        let path = format!("/kv/missed-{number}");
        coordinator.put(&path, &format!("value {number}")).expect_status(200);
    }
}

/// Checks that a failure due to a missing replica is either a 503 with outcome `not-attempted` or a
/// 504 with outcome `unknown`.
#[track_caller]
fn check_missing_replica_error(reply: &HttpReply) {
    let body = reply.json();
    let expected = match reply.status {
        503 => "not-attempted",
        504 => "unknown",
        _ => panic!("{}: {body}", reply.status),
    };
    assert_eq!(body["outcome"], expected, "{body}");
}

#[test]
fn quorum_succeeds_and_level_all_fails_with_one_node_down() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[FAILED_NODE].kill();
    write_keys_while_node_is_down(&cluster);
    let node = &cluster.nodes[0];
    wait_until("writes at level all are rejected without being sent", WAIT_TIMEOUT, || {
        let reply = node.put("/kv/k?level=all&timeout=500ms", "v");
        check_missing_replica_error(&reply);
        if reply.status == 503 { Ok(()) } else { Err(reply.text()) }
    });
    let rejected = node.get("/kv/missed-0?level=all").expect_status(503).json();
    let expected = ("quorum_unavailable", "not-attempted");
    assert_eq!((&rejected["code"], &rejected["outcome"]), (&expected.0.into(), &expected.1.into()));
    let grpc = node.grpc_clients();
    let all = v1::PutRequest { level: v1::Level::All.into(), ..put_text_request("k", "v") };
    let status = grpc.block_on(grpc.kv().put(all)).expect_err("one replica is down");
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.metadata().get("coterie-outcome").expect("a trailer"), "not-attempted");
    let receipt = node.put("/kv/k?level=quorum", "v").expect_status(200).json();
    assert_eq!((&receipt["required"], &receipt["replicas"]), (&2.into(), &3.into()), "{receipt}");
}

#[test]
fn hints_are_delivered_when_node_returns() {
    let mut cluster = Cluster::start_with(3, &["--anti-entropy-interval=0s"]);
    let id = cluster.nodes[FAILED_NODE].node_id();
    cluster.nodes[FAILED_NODE].kill();
    cluster.wait_for_member_state(0, FAILED_NODE, "down");
    cluster.wait_for_member_state(1, FAILED_NODE, "down");
    let receipt = cluster.nodes[0].put("/kv/hinted", "v").expect_status(200).json();
    assert_eq!(receipt["hinted"], serde_json::json!([id]), "{receipt}");
    write_keys_while_node_is_down(&cluster);
    assert!(hint_bytes_for_failed_node(&cluster).expect("a status") > 0);
    assert!(hint_bytes_metric_per_node(&cluster, &id).iter().any(|bytes| *bytes > 0));
    cluster.nodes[FAILED_NODE].start();
    cluster.wait_until_formed();
    wait_until("all hints are delivered", WAIT_TIMEOUT, || {
        match hint_bytes_for_failed_node(&cluster)? {
            0 => Ok(()),
            bytes => Err(format!("{bytes} bytes of hints")),
        }
    });
    assert_eq!(
        hint_bytes_metric_per_node(&cluster, &id),
        [0, 0],
        "the hint gauges must return to zero"
    );
    // Kill the other nodes, so that the restarted node can serve the reads only from its own store.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    for number in 0..MISSED_KEYS {
        check_stored_value(
            &cluster.nodes[FAILED_NODE],
            &format!("/kv/missed-{number}?level=one"),
            number,
        );
    }
}

fn hint_bytes_for_failed_node(cluster: &Cluster) -> Result<u64, String> {
    let name = &cluster.nodes[FAILED_NODE].spec.name;
    let mut bytes = 0;
    for node in &cluster.nodes[..FAILED_NODE] {
        bytes += node.member_status(name)?["hint_bytes"].as_u64().ok_or("no hint_bytes")?;
    }
    Ok(bytes)
}

/// Returns the value of the `coterie_hint_bytes` metric on each surviving node: the size of the
/// hints that it stores for the node `id`.
fn hint_bytes_metric_per_node(cluster: &Cluster, id: &str) -> Vec<u64> {
    let prefix = format!("coterie_hint_bytes{{peer=\"{id}\",");
    let gauge = |node: &NodeProcess| -> u64 {
        let text = node.get("/metrics").expect_status(200).text();
        let line = text.lines().find_map(|line| line.strip_prefix(&prefix)).map(str::to_owned);
        let line = line.expect("every member has a gauge");
        line.rsplit(' ').next().and_then(|bytes| bytes.parse().ok()).expect("a whole number")
    };
    cluster.nodes[..FAILED_NODE].iter().map(gauge).collect()
}

fn check_stored_value(node: &NodeProcess, path: &str, number: usize) {
    let body: Value = wait_for(&format!("{path} is read"), WAIT_TIMEOUT, || {
        let reply = node.get(path);
        if reply.status == 504 || reply.status == 503 {
            Err(reply.text())
        } else {
            Ok(reply.json())
        }
    });
    assert_eq!(body["value"], format!("value {number}"), "{path}: {body}");
}

#[test]
fn paused_node_does_not_block_quorum() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    cluster.nodes[FAILED_NODE].pause();
    let unmet = node.put("/kv/k?level=all&timeout=300ms", "v");
    check_missing_replica_error(&unmet);
    for number in 0..50 {
        node.put(&format!("/kv/k{number}?timeout=2s"), "v").expect_status(200);
        node.get(&format!("/kv/k{number}?timeout=2s")).expect_status(200);
    }
    cluster.nodes[FAILED_NODE].resume();
    wait_until("writes at level all succeed again", WAIT_TIMEOUT, || {
        let reply = node.put("/kv/k?level=all", "w");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}

#[test]
fn request_ends_at_its_deadline() {
    let cluster = Cluster::start(3);
    cluster.nodes[1].pause();
    cluster.nodes[2].pause();
    let mut request = tonic::Request::new(put_text_request("k", "v"));
    // Set a 200 ms deadline. Both the node and the gRPC client enforce this header. The node
    // responds slightly before the deadline, but on a busy machine the client's timer may fire
    // first, so several status codes are acceptable.
    request.metadata_mut().insert("grpc-timeout", "200m".parse().expect("ascii"));
    let grpc = cluster.nodes[0].grpc_clients();
    let call = async { tokio::time::timeout(Duration::from_secs(2), grpc.kv().put(request)).await };
    let status =
        grpc.block_on(call).expect("the call ends within two seconds").expect_err("no quorum");
    let expected_codes = [Code::DeadlineExceeded, Code::Unavailable, Code::Cancelled];
    assert!(expected_codes.contains(&status.code()), "{status:?}");
    cluster.nodes[1].resume();
    cluster.nodes[2].resume();
}

#[test]
fn deletes_reach_node_that_was_down() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put("/kv/k?level=all", "v").expect_status(200);
    cluster.nodes[FAILED_NODE].kill();
    cluster.nodes[1].delete("/kv/k").expect_status(200);
    cluster.nodes[FAILED_NODE].start();
    cluster.wait_until_formed();
    for node in &cluster.nodes {
        assert_eq!(node.get("/kv/k").expect_status(404).json()["code"], "not_found");
    }
}
