//! Tests of rolling upgrades. An old binary is simulated by capping a node at the previous protocol
//! version, and a new one uses the test-only next version.

use std::fs;

use coterie_core::cluster::compatibility::{NEXT_VERSION_VALUE, ProtocolVersion};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use crate::identity::copy_directory;

const OLD_PROTOCOL: &str = "--max-protocol-version=1";

/// Waits until the upgrade line in a node's status contains `expected`.
fn wait_for_upgrade_status(cluster: &Cluster, node: usize, expected: &str) {
    wait_until(&format!("the upgrade status contains {expected:?}"), WAIT_TIMEOUT, || {
        let (_, stdout, stderr) = run_coterie_cli(&cluster.nodes[node], &["status", "--verbose"]);
        let line = stdout.lines().find(|line| line.contains("upgrade")).unwrap_or_default();
        if line.contains(expected) { Ok(()) } else { Err(format!("{line}{stderr}")) }
    });
}

/// Waits until every node reports that the newest protocol version is in use.
fn wait_for_newest_protocol(cluster: &Cluster) {
    let expected = format!("protocol {} is in use", ProtocolVersion::NEWEST);
    (0..cluster.nodes.len()).for_each(|node| wait_for_upgrade_status(cluster, node, &expected));
}

/// Checks that a node rejects the write that requires protocol version 2.
fn assert_next_version_is_inactive(node: &NodeProcess) {
    let reply = node.put("/v1/kv/firm/gated", NEXT_VERSION_VALUE);
    let text = reply.text();
    let is_explained = text.contains("requires protocol version 2, but the cluster uses version 1");
    assert!(reply.status != 200 && is_explained, "{text}");
}

/// Restarts a node with `flags`. Writes through the other nodes while it is down, and reads through
/// all nodes afterward.
fn restart_and_check_availability(cluster: &mut Cluster, node: usize, flags: &[&str]) {
    cluster.nodes[node].terminate();
    let others = cluster.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    for (other, process) in others {
        for path in [format!("/kv/{node}-{other}"), format!("/v1/kv/firm/{node}-{other}")] {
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
        assert_eq!(other.get("/v1/kv/firm/first").expect_status(200).json()["value"], "v");
    }
}

#[test]
fn rolling_upgrade_allows_downgrade_until_finalized() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", OLD_PROTOCOL]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    cluster.nodes[0].put("/kv/first", "v").expect_status(200);
    cluster.nodes[0].put("/v1/kv/firm/first", "v").expect_status(200);
    wait_for_upgrade_status(&cluster, 0, "protocol 1 is in use");
    assert_next_version_is_inactive(&cluster.nodes[0]);
    // Until the upgrade is finalized (made irreversible), a node can be upgraded and then
    // downgraded again.
    restart_and_check_availability(&mut cluster, 2, &["--finalize=manual"]);
    restart_and_check_availability(&mut cluster, 2, &[OLD_PROTOCOL]);
    for node in 0..3 {
        restart_and_check_availability(&mut cluster, node, &["--finalize=manual"]);
        // An upgraded node must not write log entries that an old binary could not replay.
        assert_next_version_is_inactive(&cluster.nodes[node]);
        if node == 0 {
            wait_for_upgrade_status(
                &cluster,
                0,
                "protocol 2 is waiting for n2 (supports protocol 1), n3 (supports protocol 1)",
            );
            let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["cluster", "finalize"]);
            assert!(
                code != 0 && stderr.contains("waiting for n2 (supports protocol 1)"),
                "{code}: {stderr}"
            );
        }
    }
    wait_for_upgrade_status(&cluster, 1, "run `coterie cluster finalize` to activate protocol 2");
    let (code, stdout, stderr) = run_coterie_cli(&cluster.nodes[1], &["cluster", "finalize"]);
    assert_eq!((code, stdout.as_str()), (0, "the cluster uses protocol version 2\n"), "{stderr}");
    wait_for_newest_protocol(&cluster);
    wait_until("the new protocol's feature is available", WAIT_TIMEOUT, || {
        let reply = cluster.nodes[2].put("/v1/kv/firm/gated", NEXT_VERSION_VALUE);
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    // After the upgrade is finalized (made irreversible), restart a node so that it supports only
    // the previous protocol version. It must not serve requests, and must report the reason.
    cluster.nodes[2].terminate();
    cluster.nodes[2].spec.arguments = vec![OLD_PROTOCOL.to_owned()];
    cluster.nodes[2].start();
    wait_until("the old version does not serve", WAIT_TIMEOUT, || {
        let ready = cluster.nodes[2].try_http_request("GET", "/readyz", &[], b"");
        let ready = ready.map_err(|error| error.to_string())?;
        let is_reported = ready.text().contains("the cluster uses protocol version 2");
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
        let names_version = text.contains("protocol 2") || text.contains("protocol version 2");
        let is_reported = names_version && ready.status == 503;
        if is_reported { Ok(()) } else { Err(ready.text()) }
    });
}

/// The name and the first bytes of each file in a data directory of a pre-release build.
const PRERELEASE_FILES: [(&str, &[u8]); 5] = [
    ("engine/checkpoint-mark", b"\x01\0\0\0\0\0\0\0\x2a"),
    ("wal/0000000000000001.log", b"CoterWAL\x01\0\0\0"),
    ("hints/0000000000000002-0000000000000001.hints", b"CoterHNT\x02\0\0\0"),
    ("data-keys", b"CoterKEY\x01\0\0\0"),
    ("identity.json", br#"{"magic":"COTR-IDN","format":1,"crc32c":"#),
];

/// Every file is truncated, so a node that did not recognize them would treat them as corrupt.
#[test]
fn prerelease_data_directory_is_rejected_and_left_unchanged() {
    let mut cluster = Cluster::prepare(1, &[]);
    let node = &mut cluster.nodes[0];
    let directory = node.spec.data_dir.clone();
    for (name, contents) in PRERELEASE_FILES {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, contents).expect("a file");
    }
    let is_explained =
        |text: &str| text.contains("pre-release build") && text.contains("export the keyspaces");

    node.start();
    wait_until("the node exits with an error", WAIT_TIMEOUT, || {
        node.exit_status().filter(|status| !status.success()).map(drop).ok_or("no failure")
    });
    node.kill();
    assert!(is_explained(&node.read_log()), "{}", node.read_log());

    for (name, contents) in PRERELEASE_FILES {
        assert_eq!(fs::read(directory.join(name)).expect(name), contents, "{name}");
    }
    // The only new entry is the lock file.
    let entries = |dir: &str| fs::read_dir(directory.join(dir)).expect("a directory").count();
    assert_eq!(["", "engine", "wal", "hints"].map(entries), [6, 1, 1, 1]);
}
