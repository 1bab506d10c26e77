//! Tests of rolling upgrades. An old binary is simulated by capping a node at the previous protocol
//! version.

use std::process::Command;

use coterie::protocol::compatibility::ProtocolVersion;
use serde_json::json;

use crate::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use crate::identity::copy_directory;
use crate::redis::RespConnection;

const OLD_PROTOCOL: &str = "--max-protocol-version=10";

/// Waits until the upgrade line in a node's status contains `expected`.
pub(crate) fn wait_for_upgrade_status(cluster: &Cluster, node: usize, expected: &str) {
    wait_until(&format!("the upgrade status contains {expected:?}"), WAIT_TIMEOUT, || {
        let (_, stdout, stderr) = run_coterie_cli(&cluster.nodes[node], &["status", "--verbose"]);
        let line = stdout.lines().find(|line| line.contains("upgrade")).unwrap_or_default();
        if line.contains(expected) { Ok(()) } else { Err(format!("{line}{stderr}")) }
    });
}

/// Waits until every node reports that the newest protocol version is in use.
pub(crate) fn wait_for_newest_protocol(cluster: &Cluster) {
    let expected = format!("protocol {} is in use", ProtocolVersion::NEWEST);
    (0..cluster.nodes.len()).for_each(|node| wait_for_upgrade_status(cluster, node, &expected));
}

/// Redis commands that watch a key, create it and then delete it, each paired with its expected
/// reply.
const SET_THEN_DELETE: &[(&str, &str)] = &[("WATCH w", "+OK"), ("SET w v", "+OK"), ("DEL w", ":1")];

/// Pairs of a Redis command and its expected reply. The commands watch a set and then add an
/// element that is already in the set.
const NO_OP_SADD: &[(&str, &str)] = &[("WATCH s", "+OK"), ("SADD s e", ":0")];

/// Runs `commands`, which include a Redis WATCH, followed by an empty transaction. Returns whether
/// the transaction was aborted because the watched key counts as modified.
fn does_watch_abort_transaction(node: &NodeProcess, commands: &[(&str, &str)]) -> bool {
    let mut connection = RespConnection::open(node.spec.client_address);
    let setup = [("SELECT firm", "+OK")];
    for (command, reply) in setup.iter().chain(commands).chain(&[("MULTI", "+OK")]) {
        assert_eq!(connection.call(command), *reply, "{command}");
    }
    connection.call("EXEC") == "*-1"
}

/// Restarts a node with `flags`. Writes through the other nodes while it is down, and reads through
/// all nodes afterward.
fn restart_and_check_availability(cluster: &mut Cluster, node: usize, flags: &[&str]) {
    cluster.nodes[node].terminate();
    let others = cluster.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    for (other, process) in others {
        for path in [format!("/kv/{node}-{other}"), format!("/v1/firm/{node}-{other}")] {
            // Retry the write, because a Raft group that has just lost its leader rejects requests
            // until it elects a new one.
            wait_until(&format!("{path} is written"), WAIT_TIMEOUT, || {
                let reply = process.put(&path, "meanwhile");
                if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
            });
        }
    }
    cluster.nodes[node].spec.arguments = flags.iter().map(|flag| (*flag).to_owned()).collect();
    cluster.nodes[node].start();
    cluster.wait_until_formed();
    for other in &cluster.nodes {
        assert_eq!(other.get("/kv/first").expect_status(200).json()["value"], "v");
        assert_eq!(other.get("/v1/firm/first").expect_status(200).json()["value"], "v");
    }
}

#[test]
fn rolling_upgrade_allows_downgrade_until_finalized() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", OLD_PROTOCOL]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    cluster.nodes[0].put("/kv/first", "v").expect_status(200);
    cluster.nodes[0].put("/v1/firm/first", "v").expect_status(200);
    wait_for_upgrade_status(&cluster, 0, "protocol 10 is in use");
    // Protocol 11 changes the conditions under which a Redis WATCH aborts a transaction. Old
    // binaries could not replay log entries that use the new behavior, so the cluster must keep the
    // old behavior until the upgrade is finalized.
    assert!(!does_watch_abort_transaction(&cluster.nodes[0], SET_THEN_DELETE));
    assert!(!does_watch_abort_transaction(&cluster.nodes[0], &[("SADD s e", ":1")]));
    assert!(does_watch_abort_transaction(&cluster.nodes[0], NO_OP_SADD));
    let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["backup", "list", "/"]);
    assert!(
        code == 1
            && stderr.contains("requires protocol version 11, but the cluster uses version 10"),
        "{stderr}"
    );
    // Until the upgrade is finalized (made irreversible), a node can be upgraded and then
    // downgraded again.
    restart_and_check_availability(&mut cluster, 2, &["--finalize=manual"]);
    restart_and_check_availability(&mut cluster, 2, &[OLD_PROTOCOL]);
    for node in 0..3 {
        restart_and_check_availability(&mut cluster, node, &["--finalize=manual"]);
        if node == 0 {
            wait_for_upgrade_status(
                &cluster,
                0,
                "protocol 11 is waiting for n2 (supports protocol 10), n3 (supports protocol 10)",
            );
            let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["cluster", "finalize"]);
            assert!(
                code != 0 && stderr.contains("waiting for n2 (supports protocol 10)"),
                "{code}: {stderr}"
            );
        }
    }
    wait_for_upgrade_status(&cluster, 1, "run `coterie cluster finalize` to activate protocol 11");
    let (code, stdout, stderr) = run_coterie_cli(&cluster.nodes[1], &["cluster", "finalize"]);
    assert_eq!((code, stdout.as_str()), (0, "the cluster uses protocol version 11\n"), "{stderr}");
    wait_for_newest_protocol(&cluster);
    assert!(does_watch_abort_transaction(&cluster.nodes[2], SET_THEN_DELETE));
    assert!(!does_watch_abort_transaction(&cluster.nodes[2], NO_OP_SADD));
    // After the upgrade is finalized (made irreversible), restart a node so that it supports only
    // the previous protocol version. It must not serve requests, and must report the reason.
    cluster.nodes[2].terminate();
    cluster.nodes[2].spec.arguments = vec![OLD_PROTOCOL.to_owned()];
    cluster.nodes[2].start();
    wait_until("the old version does not serve", WAIT_TIMEOUT, || {
        let ready = cluster.nodes[2].try_http_request("GET", "/readyz", &[], b"");
        let ready = ready.map_err(|error| error.to_string())?;
        let is_reported = ready.text().contains("the cluster uses protocol version 11");
        if ready.status == 503 && is_reported { Ok(()) } else { Err(ready.text()) }
    });
    restart_and_check_availability(&mut cluster, 2, &[]);
}

#[test]
fn new_protocol_activates_after_last_node_upgrades() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8", OLD_PROTOCOL]);
    cluster.nodes[0].put("/kv/k", "v").expect_status(200);
    for node in 0..2 {
        cluster.nodes[node].terminate();
        cluster.nodes[node].spec.arguments.clear();
        cluster.nodes[node].start();
        cluster.wait_until_formed();
    }
    wait_for_newest_protocol(&cluster);
}

#[test]
fn old_node_that_missed_finalization_reports_version_error() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--finalize=manual"]);
    cluster.nodes[2].terminate();
    // Copy the node's data directory before the upgrade is finalized. The test later restarts the
    // node from the copy, as if the node had been down during finalization.
    let data_dir = cluster.nodes[2].spec.data_dir.clone();
    let saved_dir = cluster.root.path().join("old");
    copy_directory(&data_dir, &saved_dir);
    cluster.nodes[2].start();
    cluster.wait_until_formed();
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &["cluster", "finalize"]).0, 0);
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&data_dir).expect("removed");
    std::fs::rename(&saved_dir, &data_dir).expect("renamed");
    cluster.nodes[2].spec.arguments = vec![OLD_PROTOCOL.to_owned()];
    // Remove the node's seeds. Otherwise it would learn the cluster's protocol version from them at
    // startup.
    cluster.nodes[2].spec.seeds.clear();
    cluster.nodes[2].start();
    wait_until("the node reports why it does not serve", WAIT_TIMEOUT, || {
        let ready = cluster.nodes[2].try_http_request("GET", "/readyz", &[], b"");
        let ready = ready.map_err(|error| error.to_string())?;
        let text = ready.text();
        let names_version = text.contains("protocol 11") || text.contains("protocol version 11");
        let is_reported = names_version && ready.status == 503;
        if is_reported { Ok(()) } else { Err(ready.text()) }
    });
}

/// The data directory of a single-node cluster that was killed while running protocol version 7.
const OLD_DATA_ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/protocol-7.tar.gz");

#[test]
fn old_data_directory_is_readable_and_writable() {
    let mut cluster = Cluster::prepare(1, &["--finalize=manual"]);
    let directory = cluster.nodes[0].spec.data_dir.clone();
    std::fs::create_dir_all(&directory).expect("a directory");
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "-xzf", OLD_DATA_ARCHIVE, "-C"]).arg(&directory);
    assert!(tar.status().expect("tar").success());
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    for path in ["/kv", "/v1/firm"] {
        for (key, value) in [("key-1", "value-1"), ("key-2", "value-2"), ("key-3", "newer")] {
            let read = node.get(&format!("{path}/{key}")).expect_status(200).json();
            assert_eq!(read["value"], value, "{path}: {read}");
        }
    }
    node.get("/kv/gone").expect_status(404);
    assert!(node.get("/kv/brief").expect_status(200).json()["expires_at_ms"].is_u64());
    let session =
        [("content-type", "application/octet-stream"), ("coterie-session", "00000000000000ab/1")];
    let retried = node.http_request("POST", "/v1/firm/log?op=append", &session, b"two,");
    // The client session in the archived data directory has been idle for a long time, so it may
    // have expired. In that case, the retried append fails with `session_unknown` instead of
    // returning the cached reply.
    assert!(retried.status == 200 || retried.json()["code"] == "session_unknown");
    let log = node.get("/v1/firm/log").expect_status(200).json();
    assert_eq!(log["value"], "one,two,", "a retried write must not be applied twice");
    assert_eq!(node.get("/v1/hits/home").expect_status(200).json()["value"], "5");
    assert_eq!(node.get("/v1/tags/k").expect_status(200).json()["elements"], json!(["a", "b"]));
    let notes = node.get("/v1/notes/n").expect_status(300).json();
    assert_eq!(notes["values"].as_array().map(Vec::len), Some(2), "{notes}");
    assert_eq!(run_coterie_cli(node, &["cluster", "finalize"]).0, 0);
    node.put("/v1/firm/key-1", "new").expect_status(200);
}
