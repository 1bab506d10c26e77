//! Large values in strong keyspaces.

use crate::harness::{Cluster, PATIENCE, coterie, wait_until};

/// Logs were cut by their entries alone. Each group kept up to 256 large values in memory, and
/// wrote them anew at each checkpoint.
#[test]
fn logs_of_groups_keep_few_large_values() {
    let cluster = Cluster::start_with(3, &["--partitions=16", "--request-timeout=20s"]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(coterie(&cluster.nodes[0], &create).0, 0);
    let headers = [("content-type", "application/octet-stream")];
    let value = vec![7; 400 << 10];
    for _ in 0..40 {
        wait_until("the value is taken", PATIENCE, || {
            let reply = cluster.nodes[0].try_http("PUT", "/v1/firm/key", &headers, &value);
            let reply = reply.map_err(|error| error.to_string())?;
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    for node in &cluster.nodes {
        wait_until("the logs are cut", PATIENCE, || {
            let metrics = node.get("/metrics").expect(200).text();
            let bytes = metrics.lines().find_map(|it| it.strip_prefix("coterie_group_log_bytes "));
            let bytes: u64 = bytes.expect("the metric").parse().expect("a number");
            if bytes < 5 << 20 { Ok(()) } else { Err(bytes) }
        });
    }
}
