//! Follows the guide to volume snapshots, with copies of the nodes' data directories.

use std::fs;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::backups::run_expecting_success;
use crate::churn::metric;
use crate::expiry::unix_time_ms;
use crate::identity::{copy_directory, wait_until_not_serving};

/// A key of a quorum keyspace, and one of a strong keyspace.
const PATHS: [&str; 2] = ["/kv/k", "/v1/kv/orders/k"];

fn write(cluster: &Cluster, value: &str) {
    for path in PATHS {
        wait_until("the write succeeds", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[0].put(path, value);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
}

fn assert_values(cluster: &Cluster, expected: &str) {
    for path in PATHS {
        let value = wait_for("a read", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[2].get(path);
            if reply.status == 200 { Ok(reply.json()) } else { Err(reply.text()) }
        });
        assert_eq!(value["value"], expected, "{path}");
    }
}

fn restore_snapshot(cluster: &mut Cluster, node: usize) {
    let node = &mut cluster.nodes[node];
    node.kill();
    fs::remove_dir_all(&node.spec.data_dir).expect("a data directory");
    copy_directory(&node.spec.data_dir.with_extension("snapshot"), &node.spec.data_dir);
}

fn take_snapshot(cluster: &mut Cluster, node: usize) {
    let node = &mut cluster.nodes[node];
    node.kill();
    copy_directory(&node.spec.data_dir, &node.spec.data_dir.with_extension("snapshot"));
    node.start();
}

/// The first node either was alone when the snapshot was taken, or knew only a node that has left
/// since. It has seeds only in the second case.
#[test]
fn node_whose_snapshot_predates_all_other_members_reports_that_it_cannot_rejoin() {
    for former_members in [0, 1] {
        let mut cluster = Cluster::prepare(2 + former_members, &["--partitions=2"]);
        let mut newcomer = cluster.nodes.pop().expect("the cluster has nodes");
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
        cluster.wait_until_formed();
        take_snapshot(&mut cluster, 0);
        newcomer.start();
        cluster.nodes.insert(1, newcomer);
        cluster.wait_until_formed();
        if former_members > 0 {
            let leave = ["cluster", "leave", "n2", "--force", "--wait"];
            let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &leave);
            assert_eq!(code, 0, "{stderr}");
            cluster.nodes.pop().expect("n2 is last").kill();
            wait_until("n3 knows that n2 has left", WAIT_TIMEOUT, || {
                let states = cluster.nodes[1].member_states()?;
                if states.len() == 2 { Ok(()) } else { Err(format!("{states:?}")) }
            });
            cluster.nodes[0].spec.seeds = vec![cluster.nodes[1].spec.peer_address];
        }
        restore_snapshot(&mut cluster, 0);
        cluster.nodes[0].spec.arguments = vec!["--rolled-back=old".to_owned()];
        cluster.nodes[0].start();
        wait_until_not_serving(&cluster.nodes[0], &["cannot rejoin", "newer snapshot"]);
    }
}

/// Returns the WAL position of the node `peer` that `node` has stored, or 0.
fn stored_position(node: &NodeProcess, peer: &str) -> u64 {
    let file = fs::read(node.spec.data_dir.join("identity.json")).expect("an identity");
    let file: serde_json::Value = serde_json::from_slice(&file).expect("JSON");
    file["identity"]["rollback"]["peers"][peer]["lsn"].as_u64().unwrap_or(0)
}

#[test]
fn snapshot_of_a_running_node_is_detected_after_all_nodes_have_crashed() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    let [peer, _, node] = &cluster.nodes[..] else { panic!("three nodes") };
    let id = node.node_id();
    node.pause();
    copy_directory(&node.spec.data_dir, &node.spec.data_dir.with_extension("snapshot"));
    node.resume();
    // The first changes may still be reports from before the snapshot.
    for _ in 0..4 {
        let before = stored_position(peer, &id);
        wait_until("a later position is stored", WAIT_TIMEOUT, || {
            peer.put("/kv/k?level=all", "new");
            if stored_position(peer, &id) > before { Ok(()) } else { Err(before) }
        });
    }

    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    restore_snapshot(&mut cluster, 2);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    wait_until_not_serving(&cluster.nodes[2], &["rolled back", "has seen a later state"]);
    cluster.nodes[..2].iter_mut().for_each(NodeProcess::wait_ready);
}

#[test]
fn misspelt_name_stops_the_start_but_that_of_a_former_member_does_not() {
    let mut cluster = Cluster::start_with(2, &["--partitions=2"]);
    let [node, other] = &mut cluster.nodes[..] else { panic!("two nodes") };
    for value in ["monday@nl", "monday@n2,nl"] {
        node.kill();
        node.spec.arguments = vec![format!("--rolled-back={value}")];
        node.start();
        let status = wait_for("n1 exits", WAIT_TIMEOUT, || node.exit_status().ok_or("running"));
        let log = node.read_log();
        assert!(!status.success() && log.contains(&format!("{value:?}: no member is")), "{log}");
    }

    node.kill();
    node.spec.arguments = vec!["--rolled-back=monday@n2".to_owned()];
    node.start();
    node.wait_ready();
    wait_until("n2 leaves", WAIT_TIMEOUT, || {
        let output = run_coterie_cli(node, &["cluster", "leave", "n2", "--force", "--wait"]);
        if node.member_states()?.len() == 1 { Ok(()) } else { Err(output.2) }
    });
    other.kill();
    node.terminate();
    node.start();
    node.wait_ready();
}

#[test]
fn one_node_and_then_the_whole_cluster_are_restored() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    let create = ["keyspace", "create", "orders", "--mode", "strong", "--shards", "2"];
    let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &create);
    assert_eq!(code, 0, "{stderr}");
    write(&cluster, "old");
    for node in 0..3 {
        take_snapshot(&mut cluster, node);
        cluster.wait_until_formed();
    }
    write(&cluster, "new");

    restore_snapshot(&mut cluster, 2);
    cluster.nodes[2].start();
    wait_until_not_serving(&cluster.nodes[2], &["rolled back", "--rolled-back"]);
    cluster.nodes[2].kill();
    cluster.nodes[2].spec.arguments = vec!["--rolled-back=first@n3".to_owned()];
    cluster.nodes[2].start();
    cluster.wait_until_formed();
    assert_values(&cluster, "new");

    (0..3).for_each(|node| restore_snapshot(&mut cluster, node));
    for node in &mut cluster.nodes {
        node.spec.arguments = vec!["--rolled-back=second".to_owned()];
        node.start();
    }
    wait_until("the groups are recovered", WAIT_TIMEOUT, || {
        let states = cluster.nodes[0].member_states()?;
        if states.len() < 3 || states.iter().any(|(_, state)| state != "up") {
            return Err(format!("{states:?}"));
        }
        let (_, stdout, stderr) = run_coterie_cli(&cluster.nodes[0], &["raft", "recover", "--yes"]);
        let is_ready = cluster.nodes[0].get("/readyz").status == 200;
        if is_ready && stdout.contains("nothing to recover") { Ok(()) } else { Err(stderr) }
    });
    cluster.wait_until_formed();
    assert_values(&cluster, "old");
    write(&cluster, "after");
}

/// Regression test: the refilling node took the old records that it lacked for reaped ones, and
/// acknowledged deletes that removed nothing.
#[test]
fn old_records_are_deleted_while_a_restored_node_refills() {
    let arguments = ["--partitions=2", "--hint-window=1s", "--reap-after=5s"];
    let mut cluster = Cluster::start_with(3, &arguments);
    run_expecting_success(&cluster.nodes[0], "keyspace create r --merge record");
    take_snapshot(&mut cluster, 2);
    cluster.wait_until_formed();
    let paths = Vec::from_iter((0..150).map(|number| format!("/v1/kv/r/{number}")));
    let value = "v".repeat(32 << 10);
    for path in &paths {
        wait_until("the record is written", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[0].put(path, &value);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    let written_at = unix_time_ms() / 1000 + 1;
    wait_until("the records are below the reap floors", 2 * WAIT_TIMEOUT, || {
        let floor = metric(&cluster.nodes[0], "coterie_reap_floor_timestamp_seconds");
        if floor > written_at { Ok(()) } else { Err(floor) }
    });

    restore_snapshot(&mut cluster, 2);
    let slow_refill = ["--rolled-back=old", "--transfer-bytes-per-second=16KiB"];
    cluster.nodes[2].spec.arguments.extend(slow_refill.map(str::to_owned));
    cluster.nodes[2].start();
    wait_until("the node refills", WAIT_TIMEOUT, || {
        let reply = cluster.nodes[2].try_http_request("GET", "/readyz", &[], b"");
        let reason = reply.map_err(|error| error.to_string())?.text();
        if reason.contains("refilling") { Ok(()) } else { Err(reason) }
    });
    let mut coordinators = cluster.nodes.iter().cycle();
    for path in &paths {
        wait_until("the delete is acknowledged", WAIT_TIMEOUT, || {
            let reply = coordinators.next().expect("a cycle has no end").delete(path);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    let remaining = paths.iter().filter(|path| cluster.nodes[0].get(path).status != 404);
    assert_eq!(Vec::from_iter(remaining), Vec::<&String>::new());
}
