//! Makes `fdatasync` hang on one node of three. The node must give up its Raft leaderships and
//! report the stall on every interface, and return to service when the disk recovers.
//!
//! The simulation checks how long this takes.

use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// Enough keys to cover all shards.
const KEYS: usize = 32;

fn check_leads_groups(node: &NodeProcess, expected: bool) -> Result<(), String> {
    let raft = node.status()?["raft"].take();
    let leads = raft["led"].as_u64() > Some(0);
    if leads == expected { Ok(()) } else { Err(raft.to_string()) }
}

fn check_strong_writes(node: &NodeProcess) -> Result<(), String> {
    (0..KEYS).try_for_each(|key| {
        let reply = node.put(&format!("/v1/kv/orders/{key}"), "v");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    })
}

fn check_readiness(node: &NodeProcess, expected: u16) -> Result<(), String> {
    let reply = node.get("/readyz");
    if reply.status == expected { Ok(()) } else { Err(reply.text()) }
}

#[test]
fn node_with_hung_sync_gives_up_leadership_and_is_not_ready() {
    let mut cluster = Cluster::prepare(3, &["--partitions=4"]);
    let disk = FaultyDisk::attach(&mut cluster.nodes[0].spec, false);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let stalled = &cluster.nodes[0];
    let healthy = &cluster.nodes[1];
    let (code, _, error) =
        run_coterie_cli(healthy, &["keyspace", "create", "orders", "--mode", "strong"]);
    assert_eq!(code, 0, "{error}");
    wait_until("strong writes succeed", WAIT_TIMEOUT, || check_strong_writes(healthy));
    wait_until("n1 leads a group", WAIT_TIMEOUT, || check_leads_groups(stalled, true));

    disk.inject_fault("stall", "on");
    wait_until("n1 is not ready", WAIT_TIMEOUT, || {
        // A node notices a stall only when it has something to write.
        healthy.put("/kv/k", "v");
        check_readiness(stalled, 503)
    });
    wait_until("n1 leads no group", WAIT_TIMEOUT, || check_leads_groups(stalled, false));
    wait_until("strong writes succeed again", WAIT_TIMEOUT, || check_strong_writes(healthy));
    let reason = stalled.get("/readyz").expect_status(503).text();
    assert!(reason.contains("disk is stalled"), "{reason}");
    stalled.get("/healthz").expect_status(200);
    let name = &stalled.spec.name;
    let series = format!(r#"coterie_condition{{condition="disk_stalled",member="{name}"}} 1"#);
    assert!(stalled.get("/metrics").text().contains(&series));
    let grpc = stalled.grpc_clients();
    let mut health = HealthClient::new(grpc.channel.clone());
    let response = grpc.block_on(health.check(HealthCheckRequest::default()));
    assert_eq!(response.expect("a health status").into_inner().status(), ServingStatus::NotServing);
    wait_until("status names the cause", WAIT_TIMEOUT, || {
        let (_, text, _) = run_coterie_cli(healthy, &["status"]);
        if text.contains("disk of n1 is stalled") { Ok(()) } else { Err(text) }
    });

    disk.clear_fault("stall");
    wait_until("n1 is ready again", WAIT_TIMEOUT, || check_readiness(stalled, 200));
    wait_until("n1 serves strong writes", WAIT_TIMEOUT, || check_strong_writes(stalled));
}
