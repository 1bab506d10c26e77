//! Graceful shutdown and draining under load, which must not fail any client request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coterie_client::Client;
use coterie_client::Keyspace;
use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// The number of writers per keyspace.
const WRITERS_PER_KEYSPACE: usize = 3;
/// The number of successful writes to wait for in each phase: before a node is stopped or drained,
/// while it is stopped or drained, and after it has returned to service.
const WRITES_PER_PHASE: usize = 300;

/// The write count, the errors and the stop flag that all writer tasks share.
#[derive(Default)]
struct WriterState {
    writes: AtomicUsize,
    failures: Mutex<Vec<String>>,
    stop: AtomicBool,
}

async fn write_until_stopped(keyspace: Keyspace, workload: Arc<WriterState>, number: usize) {
    let mut count = 0;
    while !workload.stop.load(Ordering::Relaxed) {
        count += 1;
        let key = format!("{number}-{}", count % 100);
        if let Err(error) = keyspace.put(key, count.to_string()).await {
            return workload.failures.lock().push(format!("{}: {error:?}", keyspace.name()));
        }
        workload.writes.fetch_add(1, Ordering::Relaxed);
    }
}

/// Starts writers on a quorum keyspace and on a strong keyspace.
fn start_writers(
    cluster: &Cluster,
    runtime: &Runtime,
    workload: &Arc<WriterState>,
) -> Vec<JoinHandle<()>> {
    let nodes = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let client = Client::builder().nodes(nodes).timeout(WAIT_TIMEOUT).connect().expect("a client");
    let writer = |number: usize| {
        let keyspace =
            client.keyspace(if number < WRITERS_PER_KEYSPACE { "firm" } else { "default" });
        runtime.spawn(write_until_stopped(keyspace, workload.clone(), number))
    };
    (0..2 * WRITERS_PER_KEYSPACE).map(writer).collect()
}

fn wait_for_more_writes(workload: &WriterState) {
    let target = workload.writes.load(Ordering::Relaxed) + WRITES_PER_PHASE;
    wait_until("the writers make progress", WAIT_TIMEOUT, || {
        assert_eq!(*workload.failures.lock(), Vec::<String>::new());
        let writes = workload.writes.load(Ordering::Relaxed);
        if writes >= target { Ok(()) } else { Err(writes) }
    });
}

fn wait_until_node_leads_a_group(cluster: &Cluster, node: usize) {
    wait_until("the node leads some groups", WAIT_TIMEOUT, || {
        let raft = cluster.nodes[node].status()?["raft"].clone();
        if raft["led"].as_u64() > Some(0) { Ok(()) } else { Err(raft.to_string()) }
    });
}

/// Checks that a drained node rejects clients but still acknowledges writes as a replica.
fn check_drain_and_resume(cluster: &Cluster, workload: &WriterState) {
    let [drained, other] = [0, 1].map(|number| &cluster.nodes[number]);
    wait_until_node_leads_a_group(cluster, 0);
    let (code, out, error) = run_coterie_cli(other, &["node", "drain", "n1", "--wait"]);
    assert!(code == 0 && out.ends_with("is drained\n"), "{code}: {out}{error}");
    drained.get("/readyz").expect_status(503);
    let rejected = drained.put("/kv/k", "v").expect_status(503);
    assert_eq!(rejected.json()["code"], "not_serving", "{}", rejected.text());
    other.put("/kv/k?level=all", "v").expect_status(200);
    wait_until("others know that it is drained", WAIT_TIMEOUT, || {
        let member = other.member_status("n1")?;
        if member["ring_state"] == "drained" { Ok(()) } else { Err(member.to_string()) }
    });
    // The drained node is about to stop, so no other node may.
    let (code, _, error) = run_coterie_cli(other, &["node", "drain"]);
    assert!(code == 1 && error.contains("n1 is drained"), "{code}: {error}");
    assert_eq!(run_coterie_cli(other, &["node", "check-stop", "--wait", "--max-wait=1ms"]).0, 4);
    let check = other.get("/v1/admin/stop-check?node=n3").expect_status(409).json();
    assert_eq!(check["outages"][1], json!({ "keyspace": "firm", "unavoidable": false }));
    assert!(drained.get("/metrics").text().contains("coterie_drained 1"));
    wait_for_more_writes(workload);
    let (code, _, error) = run_coterie_cli(drained, &["node", "resume"]);
    assert_eq!(code, 0, "{error}");
    drained.get("/readyz").expect_status(200);
    drained.put("/kv/k", "w").expect_status(200);
}

/// Each node also converts from sled to the LSM engine when it restarts, as in the guide to
/// changing the storage engine.
#[test]
fn no_request_fails_during_rolling_restart_with_engine_migration() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let runtime = Runtime::new().expect("a runtime");
    let workload = Arc::<WriterState>::default();
    let writers = start_writers(&cluster, &runtime, &workload);
    wait_for_more_writes(&workload);
    // Restart each node in turn while it leads Raft groups.
    for node in 0..3 {
        wait_until_node_leads_a_group(&cluster, node);
        let check = ["node", "check-stop", "--wait"];
        let (code, out, error) = run_coterie_cli(&cluster.nodes[node], &check);
        assert!(code == 0 && out.ends_with("can be stopped safely\n"), "{code}: {out}{error}");
        assert!(cluster.nodes[node].terminate().success());
        let log = cluster.nodes[node].read_log();
        assert!(log.contains("drained leaders_left=0 requests_left=0"), "{log}");
        cluster.nodes[node].spec.arguments.push("--engine=lsm".to_owned());
        wait_for_more_writes(&workload);
        cluster.nodes[node].start();
        cluster.wait_until_formed();
        assert_eq!(cluster.nodes[node].status().expect("a status")["engine"]["name"], "lsm");
        wait_for_more_writes(&workload);
    }
    check_drain_and_resume(&cluster, &workload);
    workload.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        runtime.block_on(writer).expect("the writer finishes");
    }
    assert_eq!(*workload.failures.lock(), Vec::<String>::new());
}

#[test]
fn only_node_can_be_drained_if_the_outage_is_accepted() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let (code, _, error) = run_coterie_cli(node, &["node", "check-stop", "--wait"]);
    assert!(code == 4 && error.contains("keyspaces default and system"), "{code}: {error}");
    node.get("/v1/admin/stop-check?allow_unavoidable=true").expect_status(200);
    assert_eq!(run_coterie_cli(node, &["node", "drain"]).0, 1);
    for flag in ["--allow-unavoidable", "--force"] {
        assert_eq!(run_coterie_cli(node, &["node", "drain", flag]).0, 0);
    }
}

/// A shard whose leader has a full disk still serves reads and deletes. A restart must not
/// interrupt these requests.
#[test]
fn drained_node_transfers_leadership_even_to_full_disks() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    assert_eq!(run_coterie_cli(node, &["keyspace", "create", "firm", "--mode", "strong"]).0, 0);
    wait_until_node_leads_a_group(&cluster, 0);
    let reserve = u64::MAX.to_string();
    for other in &cluster.nodes[1..] {
        assert_eq!(run_coterie_cli(other, &["config", "set", "disk-reserve", &reserve]).0, 0);
    }
    // The keys cover all shards. The node rejects writes to the shards that it leads only after it
    // learns that both other disks are full.
    wait_until("all shards reject writes", WAIT_TIMEOUT, || {
        let statuses = (0..64).map(|key| node.put(&format!("/v1/kv/firm/{key}"), "v").status);
        let other: Vec<_> = statuses.filter(|status| *status != 507).collect();
        if other.is_empty() { Ok(()) } else { Err(other) }
    });
    let (code, _, error) = run_coterie_cli(node, &["node", "drain", "--force"]);
    assert_eq!(code, 0, "{error}");
    wait_until("the drained node leads no groups", WAIT_TIMEOUT, || {
        let led = node.status()?["raft"]["led"].clone();
        if led.as_u64() > Some(0) { Err(led) } else { Ok(()) }
    });
}
