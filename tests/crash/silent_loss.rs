//! Makes the storage engine of one node lose rows without an error. The node must repair what other
//! replicas have without an operator, and report the rest.

use std::fs;

use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, PartitionId};
use coterie_storage::StorageOptions;
use coterie_storage::disk::DiskFiles;
use coterie_storage::engine::RowChange;
use coterie_storage::engine_dir::EngineDir;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::partition_set::PartitionSet;
use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::Value;

use crate::plan::stop_gracefully;

/// The transfer rate limit is high, because a node throttles its refill on a loaded machine.
const ARGUMENTS: [&str; 8] = [
    "--tombstone-retention=1h",
    "--wal-segment-size=1MiB",
    "--max-value-size=256KiB",
    "--partitions=4",
    "--max-memtable-size=1MiB",
    "--request-timeout=20s",
    "--transfer-bytes-per-second=256MiB",
    "--disk-reserve=1MiB",
];

const KEYS: usize = 20;

const VALUE: &str = "a value that every replica must keep";

/// Starts `nodes` nodes with a strong keyspace of one shard that all of them replicate.
fn start_cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(nodes, &ARGUMENTS);
    let factor = nodes.to_string();
    let create = ["keyspace", "create", "firm", "--mode", "strong", "--shards", "1", "-n", &factor];
    let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &create);
    assert_eq!(code, 0, "{error}");
    cluster
}

fn key_path(number: usize) -> String {
    format!("/v1/kv/firm/key-{number}")
}

/// Writes all keys, and waits until every node has applied them.
fn write_keys(cluster: &Cluster) {
    for number in 0..KEYS {
        wait_until("the key is written", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[0].put(&key_path(number), VALUE);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    assert_repair_finds_nothing(cluster);
}

fn assert_repair_finds_nothing(cluster: &Cluster) {
    let repair = ["repair", "-k", "firm", "--output", "json"];
    let out = wait_for("the repair succeeds", 2 * WAIT_TIMEOUT, || {
        let (code, out, error) = run_coterie_cli(&cluster.nodes[0], &repair);
        if code == 0 { Ok(out) } else { Err(error) }
    });
    let report: Value = serde_json::from_str(&out).expect("JSON");
    for node in report["nodes"].as_array().expect("a list") {
        assert_eq!(node["shards_verified"], 1, "{report}");
        assert_eq!(node["shards_rebuilt"], Value::Array(Vec::new()), "{report}");
    }
}

/// Stops a node, deletes the first key from its engine, and starts it again.
fn restart_without_one_row(node: &mut NodeProcess) {
    stop_gracefully(node);
    remove_first_row(node);
    node.start();
    node.wait_ready();
}

/// Returns the location of the removed row.
fn remove_first_row(node: &NodeProcess) -> KeyspacePartition {
    let directory = EngineDir::new(&node.spec.data_dir, StorageOptions::default());
    let engine = directory.and_then(|directory| directory.open()).expect("opened");
    let key = Key::from("key-0");
    let partition = PartitionId(0);
    let has_row = |id: &KeyspaceId| engine.get((*id, partition), &key).expect("read").is_some();
    let keyspace = engine.keyspaces().into_iter().find(has_row).expect("the row is stored");
    let removal = RowChange { keyspace, partition, key, value: None };
    engine.apply(&[removal], engine.applied_lsn()).expect("removed");
    engine.checkpoint().expect("durable");
    (keyspace, partition)
}

/// Waits until the node has reported a corrupt replica and rebuilt it, and then reads every key
/// from that replica.
fn assert_replica_is_rebuilt(node: &NodeProcess) {
    wait_until("the replica is rebuilt", WAIT_TIMEOUT, || {
        let is_rebuilt = node.get("/metrics").text().contains("coterie_group_rebuilds_total 1\n");
        if is_rebuilt { Ok(()) } else { Err(node.read_log()) }
    });
    assert!(node.read_log().contains("replica failed verification"));
    let events = node.get("/v1/admin/events").text();
    assert!(events.contains("is corrupt") && events.contains("was rebuilt"), "{events}");
    assert_all_keys_are_readable(node);
}

/// Reads all keys with stale reads, which the node serves from its own replica.
fn assert_all_keys_are_readable(node: &NodeProcess) {
    for number in 0..KEYS {
        let path = format!("{}?consistency=stale&max_staleness=10s", key_path(number));
        assert!(node.get(&path).expect_status(200).text().contains(VALUE));
    }
}

#[test]
fn row_removed_from_a_stopped_node_is_restored() {
    let mut cluster = start_cluster(3);
    write_keys(&cluster);
    restart_without_one_row(&mut cluster.nodes[2]);
    assert_replica_is_rebuilt(&cluster.nodes[2]);
    assert_repair_finds_nothing(&cluster);
}

#[test]
fn row_removed_from_the_only_replica_is_reported_until_the_loss_is_accepted() {
    let mut cluster = start_cluster(1);
    write_keys(&cluster);
    let backups = tempfile::tempdir().expect("a directory");
    let path = backups.path().to_str().expect("UTF-8");
    let run = |node: &NodeProcess, command: &[&str]| {
        let (code, _, error) = run_coterie_cli(node, command);
        assert_eq!(code, 0, "{error}");
    };
    let back_up = ["backup", "create", path, "-k", "firm", "--incremental"];
    run(&cluster.nodes[0], &back_up);
    restart_without_one_row(&mut cluster.nodes[0]);
    let node = &cluster.nodes[0];
    let warnings = || node.status().expect("a status")["warnings"].to_string();
    wait_until("the node reports the loss", WAIT_TIMEOUT, || {
        let is_reported = warnings().contains("corrupt replica of firm/0: no replica is intact");
        if is_reported { Ok(()) } else { Err(warnings()) }
    });
    let (code, _, error) = run_coterie_cli(node, &["repair"]);
    assert!(code != 0 && error.contains("--accept-loss"), "{error}");
    let (code, out, error) = run_coterie_cli(node, &["repair", "-k", "firm", "--accept-loss"]);
    println!("{out}");
    assert!(code == 0 && out.contains("firm/0"), "{out} {error}");
    assert!(!warnings().contains("corrupt"), "{}", warnings());
    node.get(&key_path(0)).expect_status(404);
    node.get(&key_path(1)).expect_status(200);

    // The next backup must match the shard, although the lost row has left no tombstone.
    run(node, &back_up);
    run(node, &["restore", path, "--into", "copy"]);
    node.get("/v1/kv/copy/key-0").expect_status(404);
    node.get("/v1/kv/copy/key-1").expect_status(200);
}

/// Records that a stopped node has salvaged its engine, and may have lost rows in any partition.
fn record_salvage(node: &NodeProcess) {
    record_salvage_of(node, PartitionSet::all());
}

fn record_salvage_of(node: &NodeProcess, lost: PartitionSet) {
    update_identity(node, |identity| {
        identity.incomplete = lost;
        identity.has_suspect_rows = true;
    });
}

fn update_identity(node: &NodeProcess, update: impl FnOnce(&mut NodeIdentity)) {
    let files = DiskFiles::open(&node.spec.data_dir).expect("the node has stopped");
    let mut identity = NodeIdentity::load(&files).expect("readable").expect("an identity");
    update(&mut identity);
    identity.store(&files).expect("the disk works");
}

fn run_until_success(node: &NodeProcess, command: &[&str]) {
    wait_until("the command succeeds", WAIT_TIMEOUT, || {
        let (code, _, error) = run_coterie_cli(node, command);
        if code == 0 { Ok(()) } else { Err(error) }
    });
}

fn wait_for_status(status: u16, request: impl Fn() -> HttpReply) {
    wait_until("the request has the expected status", WAIT_TIMEOUT, || {
        let reply = request();
        if reply.status == status { Ok(()) } else { Err(reply.text()) }
    });
}

#[test]
fn loss_in_an_unreplicated_keyspace_does_not_block_the_repair_of_others() {
    let mut cluster = Cluster::start_with(2, &ARGUMENTS);
    let node = &mut cluster.nodes[0];
    run_until_success(node, &["keyspace", "create", "single", "-n", "1", "-r", "1", "-w", "1"]);
    let replicated = "/v1/kv/default/key?level=all";
    wait_for_status(200, || node.put(replicated, VALUE));
    let listing = "/v1/kv/single?timeout=2s";
    wait_for_status(200, || node.get(listing));
    stop_gracefully(node);
    record_salvage(node);
    // The second start must remember the loss, although the first has completed its refill.
    for _ in 0..2 {
        node.start();
        node.wait_ready();
        wait_for_status(200, || node.get(replicated));
        assert_ne!(node.get(listing).status, 200);
        let warnings = node.status().expect("a status")["warnings"].to_string();
        assert!(warnings.contains("--salvage"), "{warnings}");
        // Regression test: once the refill had ended, all keyspaces were reported as available.
        wait_until("only the withheld keyspace is unavailable", WAIT_TIMEOUT, || {
            let overview = node.get("/v1/admin/overview").json();
            let keyspaces = overview["availability"].as_array().into_iter().flatten();
            let states = keyspaces.flat_map(|it| [&it["read_state"], &it["write_state"]]);
            let states = Vec::from_iter(states.filter_map(Value::as_str));
            let expected = ["available", "available", "partial", "partial"];
            if states == expected { Ok(()) } else { Err(overview.to_string()) }
        });
        let (code, status, _) = run_coterie_cli(node, &["status"]);
        assert!(code != 0 && status.contains("--salvage"), "{code}: {status}");
        node.kill();
    }
    node.spec.arguments.push("--salvage=true".to_owned());
    node.start();
    node.wait_ready();
    wait_for_status(200, || node.get(listing));
}

#[test]
fn salvaged_survivors_serve_their_intact_partitions_until_a_dead_node_is_removed() {
    let mut cluster = start_cluster(3);
    let paths = Vec::from_iter((0..KEYS).map(|number| format!("/kv/quorum-{number}")));
    for path in &paths {
        wait_for_status(200, || cluster.nodes[0].put(path, VALUE));
    }
    write_keys(&cluster);
    push_rows_out_of_wal(&cluster.nodes[0]);
    wait_until_healthy(&cluster.nodes[0]);
    let dead = cluster.nodes[2].node_id();
    cluster.nodes[2].kill();
    cluster.nodes[..2].iter_mut().for_each(stop_gracefully);
    // The shard and the first of four partitions are hit on both survivors, and the second on one.
    for (node, last) in cluster.nodes.iter_mut().zip([0, 1]) {
        let mut lost = PartitionSet::default();
        let location = |partition| (KeyspaceId::DEFAULT, PartitionId(partition));
        lost.insert_range(location(0), location(last));
        let shard = remove_first_row(node);
        lost.insert_range(shard, shard);
        record_salvage_of(node, lost);
        node.start();
    }
    cluster.nodes[..2].iter_mut().for_each(NodeProcess::wait_ready);
    let node = &cluster.nodes[0];
    let wait_for_output = |command: &[&str], expected: &str| {
        wait_until(expected, WAIT_TIMEOUT, || {
            let (_, out, error) = run_coterie_cli(node, command);
            let output = Vec::from_iter((out + &error).split_whitespace()).join(" ");
            if output.contains(expected) { Ok(()) } else { Err(output) }
        });
    };
    wait_for_output(&["status", "--verbose"], "not repaired yet: this node cannot reach");
    wait_until("half of the partitions are available", WAIT_TIMEOUT, || {
        let quorums = node.get("/v1/admin/overview").json()["quorums"].take();
        if quorums["readable"] == 2 && quorums["writable"] == 2 { Ok(()) } else { Err(quorums) }
    });
    let risk = "0 partitions would lose all replicas, and 2 would keep too few";
    wait_for_output(&["cluster", "remove", &dead], risk);

    run_until_success(node, &["cluster", "remove", &dead, "--force"]);
    for path in &paths {
        node.get("/readyz").expect_status(200);
        wait_for_status(200, || node.get(path));
    }
}

#[test]
fn corrupt_files_are_kept_if_the_only_intact_owner_dies_during_the_refill() {
    let mut cluster = Cluster::start_with(3, &ARGUMENTS);
    wait_until_healthy(&cluster.nodes[0]);
    let dead = cluster.nodes[2].node_id();
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    let quarantine = |node: &NodeProcess| node.spec.data_dir.join("engine.quarantined-1");
    // Both survivors have compared a salvaged partition with the third node, but not yet copied it.
    for node in &mut cluster.nodes[..2] {
        let location = (KeyspaceId::DEFAULT, PartitionId(0));
        update_identity(node, |identity| identity.incomplete.insert_range(location, location));
        fs::create_dir(quarantine(node)).expect("a new directory");
        fs::write(quarantine(node).join("EXPENDABLE"), "").expect("a new file");
        fs::write(&node.spec.log, "").expect("an empty log");
        node.start();
    }
    cluster.nodes[..2].iter_mut().for_each(NodeProcess::wait_ready);
    run_until_success(&cluster.nodes[0], &["cluster", "remove", &dead, "--force"]);
    for node in &cluster.nodes[..2] {
        wait_until("the refill ends", WAIT_TIMEOUT, || {
            node.read_log().contains("refill complete").then_some(()).ok_or("not yet")
        });
        assert!(!quarantine(node).join("EXPENDABLE").exists(), "the files may be deleted");
        assert!(quarantine(node).exists(), "the files were deleted");
    }
}

/// Writes filler, so that a salvage cannot recover the earlier rows from the WAL.
fn push_rows_out_of_wal(node: &NodeProcess) {
    let filler = "x".repeat(200 << 10);
    for _ in 0..12 {
        wait_for_status(200, || node.put("/kv/filler", &filler));
    }
}

/// Deletes the first key, stops the node, and simulates a salvage that loses the tombstone.
fn stop_and_lose_tombstone(node: &mut NodeProcess) {
    wait_for_status(200, || node.delete(&key_path(0)));
    push_rows_out_of_wal(node);
    stop_gracefully(node);
    remove_first_row(node);
    record_salvage(node);
}

/// Waits until the status has no finding other than the notice of a salvage.
fn wait_until_healthy(node: &NodeProcess) {
    wait_until("the cluster is healthy", 2 * WAIT_TIMEOUT, || {
        let (_, out, error) = run_coterie_cli(node, &["status", "--output", "json"]);
        let status: Value = serde_json::from_str(&out).or(Err(error))?;
        let findings = status["findings"].as_array();
        let is_healthy = findings.is_some_and(|all| all.iter().all(|it| it["kind"] == "data_lost"));
        if is_healthy { Ok(()) } else { Err(out) }
    });
}

#[test]
fn salvaged_follower_regains_its_tombstone_and_becomes_healthy() {
    let mut cluster = start_cluster(3);
    write_keys(&cluster);
    stop_and_lose_tombstone(&mut cluster.nodes[2]);
    // The write succeeds once another node leads the shard.
    wait_for_status(200, || cluster.nodes[0].put(&key_path(1), VALUE));
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    wait_until_healthy(&cluster.nodes[2]);
    assert_repair_finds_nothing(&cluster);
    stop_gracefully(&mut cluster.nodes[2]);
    // This panics unless the engine has the tombstone again.
    remove_first_row(&cluster.nodes[2]);
}

#[test]
fn shard_with_tombstones_becomes_healthy_after_all_replicas_were_salvaged() {
    let mut cluster = start_cluster(3);
    write_keys(&cluster);
    wait_for_status(200, || cluster.nodes[0].delete(&key_path(0)));
    assert_repair_finds_nothing(&cluster);
    for node in &mut cluster.nodes {
        node.kill();
        record_salvage(node);
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    wait_until_healthy(&cluster.nodes[0]);
    assert_repair_finds_nothing(&cluster);
    wait_for_status(404, || cluster.nodes[0].get(&key_path(0)));
}

#[test]
fn incremental_backup_has_a_delete_whose_tombstone_was_lost() {
    let mut cluster = start_cluster(1);
    write_keys(&cluster);
    let node = &mut cluster.nodes[0];
    let backups = tempfile::tempdir().expect("a directory");
    let path = backups.path().to_str().expect("UTF-8");
    let back_up = ["backup", "create", path, "-k", "firm", "--incremental"];
    run_until_success(node, &back_up);
    stop_and_lose_tombstone(node);
    node.spec.arguments.push("--salvage=true".to_owned());
    node.start();
    node.wait_ready();
    wait_for_status(404, || node.get(&key_path(0)));
    run_until_success(node, &back_up);
    run_until_success(node, &["restore", path, "--into", "copy"]);
    node.get("/v1/kv/copy/key-0").expect_status(404);
    node.get("/v1/kv/copy/key-1").expect_status(200);
}

#[test]
fn incremental_backup_matches_a_quorum_keyspace_that_was_salvaged() {
    let arguments = ARGUMENTS.map(|it| if it == "--partitions=4" { "--partitions=1" } else { it });
    let mut cluster = Cluster::start_with(1, &arguments);
    let node = &mut cluster.nodes[0];
    run_until_success(node, &["keyspace", "create", "firm", "-n", "1"]);
    for number in 0..2 {
        wait_for_status(200, || node.put(&key_path(number), VALUE));
    }
    let backups = tempfile::tempdir().expect("a directory");
    let path = backups.path().to_str().expect("UTF-8");
    let back_up = ["backup", "create", path, "-k", "firm", "--incremental"];
    run_until_success(node, &back_up);
    stop_and_lose_tombstone(node);
    node.spec.arguments.push("--salvage=true".to_owned());
    // The node must still know about the loss after another restart.
    node.start();
    node.wait_ready();
    wait_for_status(404, || node.get(&key_path(0)));
    node.kill();
    node.start();
    node.wait_ready();
    run_until_success(node, &back_up);
    run_until_success(node, &["restore", path, "--into", "copy"]);
    node.get("/v1/kv/copy/key-0").expect_status(404);
    node.get("/v1/kv/copy/key-1").expect_status(200);
}
