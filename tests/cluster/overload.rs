//! Tests of overload protection and rate limits: which requests are rejected, and with what
//! response.

use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use tonic::Code;

use crate::grpc::get_request;

/// The labels of the metric series that counts deletes rejected because of overload. The series
/// appears in `/metrics` only after the first such rejection.
const REJECTED_PREPARATION_LABELS: &str =
    r#"{keyspace="default",operation="prepare_write",result="overloaded"}"#;

/// Starts two nodes and pauses the second. Each node allows only one request in flight.
///
/// A write that needs both nodes therefore stays in flight on the first node, which then rejects
/// all other requests.
fn cluster_with_one_request_slot() -> Cluster {
    let cluster = Cluster::start_with(2, &["--max-requests-in-flight", "1"]);
    cluster.nodes[1].pause();
    cluster
}

/// Starts a write that stays in flight on `node` and uses up its request limit, and waits until the
/// node rejects other requests. Returns the thread that runs the write.
fn occupy_only_request_slot<'scope>(
    scope: &'scope Scope<'scope, '_>,
    node: &'scope NodeProcess,
) -> ScopedJoinHandle<'scope, HttpReply> {
    // The `wait_until` call below polls the node with reads. One of those reads may hold the node's
    // only request slot and cause this write to be rejected, so retry the write.
    let writer = scope.spawn(|| {
        loop {
            let reply = node.put("/kv/k?write_quorum=2&timeout=8s", "v");
            if reply.status != 429 {
                return reply;
            }
        }
    });
    wait_until("the node is busy", WAIT_TIMEOUT, || {
        let rejected = node.get("/kv/other?read_quorum=1");
        if rejected.status == 429 { Ok(()) } else { Err(rejected.status) }
    });
    writer
}

#[test]
fn overload_rejection_includes_retry_delay() {
    let cluster = cluster_with_one_request_slot();
    let node = &cluster.nodes[0];
    thread::scope(|scope| {
        let writer = occupy_only_request_slot(scope, node);
        let rejected = node.get("/kv/other?read_quorum=1").expect_status(429);
        assert_eq!(rejected.header("retry-after"), "1");
        assert_eq!(rejected.header("retry-after-ms"), "50");
        assert_eq!(
            rejected.json()["error"],
            "node is overloaded: --max-requests-in-flight (1) reached; retry later"
        );
        let grpc = node.grpc_clients();
        let status =
            grpc.block_on(grpc.kv().get(get_request("other"))).expect_err("the node is overloaded");
        assert_eq!(status.code(), Code::ResourceExhausted);
        let metadata = |name| status.metadata().get(name).and_then(|value| value.to_str().ok());
        assert_eq!(metadata("retry-after-ms"), Some("50"));
        assert_eq!(metadata("grpc-retry-pushback-ms"), Some("50"));
        cluster.nodes[1].resume();
        writer.join().expect("no panic").expect_status(200);
    });
}

#[test]
fn client_retries_after_overload() {
    let cluster = cluster_with_one_request_slot();
    let node = &cluster.nodes[0];
    thread::scope(|scope| {
        let writer = occupy_only_request_slot(scope, node);
        let nodes = [node.spec.client_address.to_string()];
        let client = coterie_client::Client::builder().nodes(nodes).connect().expect("a client");
        let keyspace = client.keyspace("default");
        let delete = keyspace.delete("other").timeout(Duration::from_secs(20));
        let deleter = scope.spawn(|| {
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            runtime.block_on(delete.send())
        });
        wait_until("the client has been rejected once", WAIT_TIMEOUT, || {
            let metrics = node.get("/metrics").text();
            if metrics.contains(REJECTED_PREPARATION_LABELS) { Ok(()) } else { Err(metrics) }
        });
        cluster.nodes[1].resume();
        writer.join().expect("no panic").expect_status(200);
        deleter.join().expect("no panic").expect("the delete must succeed after a backoff");
    });
}

#[test]
fn keyspace_is_rate_limited_until_limits_are_removed() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for name in ["limited", "free"] {
        assert_eq!(run_coterie_cli(node, &["keyspace", "create", name]).0, 0, "{name}");
    }
    let alter = |limits: &[&str]| {
        let (code, out, err) =
            run_coterie_cli(node, &[&["keyspace", "alter", "limited"], limits].concat());
        assert_eq!(code, 0, "{err}");
        out
    };
    let out = alter(&["--limit-operations", "2", "--limit-bytes", "1MiB"]);
    assert!(out.contains("limited to 2 ops/s and 1MiB/s per node"), "{out}");
    let rejected = wait_for("the rate limit is exceeded", WAIT_TIMEOUT, || {
        let reply = node.put("/v1/kv/limited/k", "v");
        if reply.status == 429 { Ok(reply) } else { Err(reply.status) }
    });
    let error = rejected.json()["error"].as_str().expect("an error").to_owned();
    let expected_prefix = "rate limit exceeded for keyspace \"limited\": limit_operations_per_second is 2 per \
         node, and the request (cost: 1) would exceed it; retry in";
    assert!(error.starts_with(expected_prefix), "{error}");
    assert_eq!(rejected.json()["code"], "rate_limited");
    assert_eq!(rejected.json()["outcome"], "not-attempted");
    assert_eq!(rejected.header("retry-after"), "1");
    let ms: u64 = rejected.header("retry-after-ms").parse().expect("milliseconds");
    assert!((1..=500).contains(&ms), "{ms}");
    for _ in 0..20 {
        node.put("/v1/kv/free/k", "v").expect_status(200);
    }
    // A rate-limited CLI write either succeeds after the retry delay or fails with the rate limit
    // error. Repeat it until it succeeds.
    wait_until("the rate limit has refilled", WAIT_TIMEOUT, || {
        let (code, _, err) = run_coterie_cli(node, &["put", "-k", "limited", "k", "v"]);
        if code == 0 { Ok(()) } else { Err(err) }
    });
    let out = alter(&["--limit-operations", "0", "--limit-bytes", "0"]);
    assert!(!out.contains("limited to"), "{out}");
    for _ in 0..20 {
        node.put("/v1/kv/limited/k", "v").expect_status(200);
    }
}

#[test]
fn bytes_returned_by_reads_count_toward_rate_limit() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let created = run_coterie_cli(node, &["keyspace", "create", "k", "--limit-bytes", "100000"]);
    assert_eq!(created.0, 0, "{created:?}");
    node.put("/v1/kv/k/large", &"x".repeat(50_000)).expect_status(200);
    let rejected = wait_for("the rate limit is exceeded", WAIT_TIMEOUT, || {
        let reply = node.get("/v1/kv/k/large");
        if reply.status == 429 { Ok(reply) } else { Err(reply.status) }
    });
    let error = rejected.json()["error"].as_str().expect("an error").to_owned();
    assert!(
        error.contains("limit_bytes_per_second is 100000 per node, and the request (cost: 5)"),
        "{error}"
    );
}
