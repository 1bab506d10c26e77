//! Tests of large values in strong keyspaces.

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};

/// Regression test: a Raft log must be compacted when it takes too many bytes, even if it has few
/// entries. Logs used to be compacted by entry count only, so each group kept up to 256 large
/// values in memory and rewrote them at every checkpoint.
#[test]
fn raft_logs_are_compacted_by_size() {
    let cluster = Cluster::start_with(3, &["--partitions=16", "--request-timeout=20s"]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let headers = [("content-type", "application/octet-stream")];
    let value = vec![7; 400 << 10];
    for _ in 0..40 {
        wait_until("the write succeeds", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[0].try_http_request("PUT", "/v1/firm/key", &headers, &value);
            let reply = reply.map_err(|error| error.to_string())?;
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    for node in &cluster.nodes {
        wait_until("the Raft logs are compacted", WAIT_TIMEOUT, || {
            let metrics = node.get("/metrics").expect_status(200).text();
            let bytes =
                metrics.lines().find_map(|line| line.strip_prefix("coterie_group_log_bytes "));
            let bytes: u64 = bytes.expect("the metric").parse().expect("a number");
            if bytes < 5 << 20 { Ok(()) } else { Err(bytes) }
        });
    }
}
