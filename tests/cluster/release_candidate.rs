//! Upgrades clusters of version 0.1.0-rc.1 by following `docs/how-to/restart-and-upgrade.md`.
//!
//! `.ci/old-version.sh` builds the old binary. Commands for an old node use the old CLI.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::{Map, Value};
use tokio::runtime::Runtime;

use crate::backups::export_rows;
use crate::ca_key::{run_until_success, wait_for_output};
use crate::encryption::write_key_file;
use crate::enrollment::{
    create_join_token, run_with_node_certificate, start_prepared_cluster_securely,
    wait_until_formed_securely,
};
use crate::fixtures::{RC1, ROUNDS, run};
use crate::quorum_feed::{Consumer, connect, wait_for_hints};
use crate::repair::{run_repair, sum_report_field};
use crate::repair_cost::{repair, wait_until_status_is_ok};
use crate::upgrade::assert_start_fails;

const SERVE_ARGUMENTS: [&str; 5] = [
    "--partitions=8",
    "--max-value-size=64KiB",
    "--max-memtable-age=10m",
    "--request-timeout=8s",
    "--redis-databases=0=redis",
];

/// The keyspaces that the fixtures' script creates.
const KEYSPACES: [&str; 5] = ["plain", "siblings", "records", "strong", "redis"];

/// Those of [`KEYSPACES`] that have a change feed.
const FEED_KEYSPACES: [&str; 2] = ["plain", "strong"];

/// The number of keys in the keyspace `single`, which has one replica.
const SLOPPY_KEYS: usize = 32;

pub(crate) fn old_binary() -> Option<PathBuf> {
    Some(std::env::var_os("COTERIE_OLD_BINARY").expect("COTERIE_OLD_BINARY is set").into())
}

/// Starts three encrypted nodes that alternate between the two storage engines.
pub(crate) fn start_cluster(binary: Option<PathBuf>) -> Cluster {
    let mut cluster = Cluster::prepare(3, &SERVE_ARGUMENTS);
    let data_key = write_key_file(&cluster, '7');
    let backup_key = write_key_file(&cluster, '8').replace("--encryption", "--backup");
    for (node, engine) in cluster.nodes.iter_mut().zip(["lsm", "sled", "lsm"]) {
        let flags = [data_key.clone(), backup_key.clone(), format!("--engine={engine}")];
        node.spec.arguments.extend(flags);
    }
    start_nodes(&mut cluster.nodes, binary);
    wait_until_healthy(&mut cluster);
    cluster
}

fn start_nodes(nodes: &mut [NodeProcess], binary: Option<PathBuf>) {
    for node in nodes {
        node.spec.binary.clone_from(&binary);
        node.start();
    }
}

fn stop_nodes(nodes: &mut [NodeProcess]) {
    for node in nodes {
        node.terminate();
    }
}

pub(crate) fn wait_until_healthy(cluster: &mut Cluster) {
    cluster.wait_until_formed();
    cluster.nodes.iter().for_each(wait_until_status_is_ok);
}

/// Waits until a `GET` of a keyspace or a key has the given HTTP status.
fn wait_for_http_status(node: &NodeProcess, path: &str, status: u16) {
    wait_until(&format!("{path} has the status {status}"), WAIT_TIMEOUT, || {
        let reply = node.get(&format!("/v1/kv/{path}"));
        if reply.status == status { Ok(()) } else { Err(reply.text()) }
    });
}

/// Runs a command on the first node. If it creates a keyspace, waits until all nodes serve that.
pub(crate) fn apply(cluster: &Cluster, command: &str) {
    run(&cluster.nodes[0], command);
    if let Some(arguments) = command.strip_prefix("keyspace create ") {
        let name = arguments.split(' ').next().expect("a name");
        cluster.nodes.iter().for_each(|node| wait_for_http_status(node, name, 200));
    }
}

/// Runs the fixtures' script with three replicas. The clocks are real, so the TTLs that the script
/// expects to end are shortened.
pub(crate) fn write_round(cluster: &Cluster, round: &str) {
    for line in RC1.script("write.txt", round) {
        let line =
            if line.contains("expired") { line.replace("--ttl 1h", "--ttl 1s") } else { line };
        apply(cluster, &line.replace(" -n 1 ", " -n 3 "));
    }
    for keyspace in ["plain", "records", "strong"] {
        wait_for_http_status(&cluster.nodes[0], &format!("{keyspace}/{round}expired"), 404);
    }
}

/// Writes the key `added` and deletes the key `deleted` in all [`KEYSPACES`].
fn replace_key(node: &NodeProcess, deleted: &str, added: &str) {
    for keyspace in KEYSPACES {
        run(node, &format!("put -k {keyspace} {added} v"));
        run(node, &format!("delete -k {keyspace} {deleted}"));
    }
}

type Export = BTreeMap<&'static str, Vec<String>>;

fn export_all(node: &NodeProcess, with_versions: bool) -> Export {
    KEYSPACES.into_iter().map(|name| (name, export_rows(node, name, with_versions))).collect()
}

/// Converts an export to the format of the old CLI, which has the last sibling and their number, and
/// no consumer groups.
fn to_old_format(mut export: Export) -> Export {
    let convert = |line: &String| {
        let mut row: Map<String, Value> = serde_json::from_str(line).expect("JSON");
        if let Some(Value::Array(values)) = row.remove("values") {
            row.insert("siblings".to_owned(), values.len().into());
            row.insert("value".to_owned(), values[values.len() - 1]["value"].clone());
        }
        row.remove("more");
        (!row.contains_key("stream")).then(|| Value::from(row).to_string())
    };
    for lines in export.values_mut() {
        *lines = lines.iter().filter_map(convert).collect();
        lines.sort();
    }
    export
}

/// Kills the third node, and leaves hints and Raft log entries for it on the other two.
fn write_without_third_node(cluster: &mut Cluster) {
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    cluster.wait_for_member_state(1, 2, "down");
    let node = &cluster.nodes[0];
    for keyspace in KEYSPACES {
        wait_for_http_status(node, keyspace, 200);
    }
    replace_key(node, "early", "late");
    let mut has_hint_only_key = false;
    for number in 0..SLOPPY_KEYS {
        run(node, &format!("put -k single {number} v --sloppy"));
        has_hint_only_key |= node.get(&format!("/v1/kv/single/{number}")).status != 200;
    }
    assert!(has_hint_only_key, "the third node must own some of the keys");
    wait_for_hints(node, true);
}

fn check_sloppy_writes(node: &NodeProcess) {
    for number in 0..SLOPPY_KEYS {
        assert_eq!(run(node, &format!("get -k single {number}")), "v");
    }
}

async fn watch(node: &NodeProcess, keyspace: &str, token: Option<String>) -> Consumer {
    Consumer::open(&connect(node, keyspace), token, keyspace == "strong").await
}

/// Checks that a watch resumes with the changes that the old version made after `token`.
async fn check_feed(node: &NodeProcess, keyspace: &str, token: String) {
    let mut consumer = watch(node, keyspace, Some(token)).await;
    for key in ["logged-value", "late"] {
        let event = consumer.wait_for(key, |event| event.value.is_some()).await;
        assert!(!event.is_snapshot, "{event:?}");
    }
    for key in ["logged-deleted", "early"] {
        consumer.wait_for(key, |event| event.value.is_none()).await;
    }
}

/// Restores a backup into a new cluster.
fn restore(backups: &str, name: &str) -> Cluster {
    let mut cluster = start_cluster(None);
    run(&cluster.nodes[0], &format!("restore {backups} --name {name}"));
    run(&cluster.nodes[0], &format!("restore {backups} --name {name} --users"));
    wait_until_healthy(&mut cluster);
    cluster
}

#[test]
#[ignore = "needs the old binary; run by cargo xtask extended --only upgrade-rc1"]
fn upgrade_keeps_data_of_every_kind() {
    let runtime = Runtime::new().expect("a runtime");
    let mut cluster = start_cluster(old_binary());
    let directory = cluster.root.path().join("backups");
    fs::create_dir(&directory).expect("a directory");
    let backups = directory.display().to_string();

    // The restart flushes the first round to the engines.
    write_round(&cluster, ROUNDS[0]);
    stop_nodes(&mut cluster.nodes);
    start_nodes(&mut cluster.nodes, old_binary());
    wait_until_healthy(&mut cluster);
    let tokens =
        FEED_KEYSPACES.map(|name| runtime.block_on(watch(&cluster.nodes[0], name, None)).token());
    write_round(&cluster, ROUNDS[1]);
    apply(&cluster, "keyspace create single -n 1");
    for keyspace in KEYSPACES {
        apply(&cluster, &format!("put -k {keyspace} early v"));
    }

    // Step 1 of the guide.
    repair(&cluster.nodes[0]);
    run(&cluster.nodes[0], &format!("backup create {backups} --name old"));
    let old_backup_rows = export_all(&cluster.nodes[0], false);

    // Step 2. One node crashes instead, and clients write until the others stop.
    write_without_third_node(&mut cluster);
    let rows = export_all(&cluster.nodes[0], true);
    stop_nodes(&mut cluster.nodes[..2]);

    // Steps 3 and 4.
    start_nodes(&mut cluster.nodes, None);
    wait_until_healthy(&mut cluster);
    cluster.nodes[..2].iter().for_each(|node| wait_for_hints(node, false));

    // Compare the replicas before any read can repair them.
    let reports = run_repair(&cluster, &["--full"]);
    for field in ["rows_differing", "pairs_failed"] {
        assert_eq!(sum_report_field(&reports, field), 0, "{field}: {reports:?}");
    }
    for node in &cluster.nodes {
        let found = to_old_format(export_all(node, true));
        assert_eq!(found, rows, "the rows through {}", node.spec.name);
        let log = node.read_log();
        assert!(!log.contains("corrupt"), "{log}");
    }
    let node = &cluster.nodes[2];
    assert!(node.spec.data_dir.join("engine/tree-00").exists(), "the LSM engine is converted");
    check_sloppy_writes(node);
    for (keyspace, token) in FEED_KEYSPACES.into_iter().zip(tokens) {
        runtime.block_on(check_feed(node, keyspace, token));
    }
    RC1.check_data(node, "the upgraded cluster");
    // Undo the increments of that check, so that it also applies to the next backups.
    for round in ROUNDS {
        run(node, &format!("increment -k strong {round}counter -1"));
    }

    // The first backup follows that of the old version, and the second one has only changes.
    write_round(&cluster, "new-");
    run(node, &format!("backup create {backups} --incremental --name first"));
    replace_key(node, "late", "latest");
    run(node, &format!("backup create {backups} --incremental --name second"));
    let new_backup_rows = export_all(node, false);

    // The new version reads what it has converted.
    stop_nodes(&mut cluster.nodes);
    start_nodes(&mut cluster.nodes, None);
    wait_until_healthy(&mut cluster);
    assert_eq!(export_all(&cluster.nodes[0], false), new_backup_rows);
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);

    for (name, expected) in [("old", old_backup_rows), ("second", new_backup_rows)] {
        let restored = restore(&backups, name);
        let node = &restored.nodes[0];
        let found = export_all(node, false);
        let found = if name == "old" { to_old_format(found) } else { found };
        assert_eq!(found, expected, "the backup {name}");
        RC1.check_data(node, &format!("the backup {name}"));
        if name == "second" {
            check_sloppy_writes(node);
        }
    }
}

/// Creates a user who may only read the default keyspace, and returns the path of their token.
fn create_viewer(cluster: &Cluster, name: &str) -> String {
    let node = &cluster.nodes[0];
    run_until_success(node, &format!("user create {name} --role viewer"));
    let (code, token, error) = run_with_node_certificate(node, node, &["token", "create", name]);
    assert_eq!(code, 0, "{error}");
    let path = cluster.root.path().join(name);
    fs::write(&path, token).expect("a file");
    path.display().to_string()
}

#[test]
#[ignore = "needs the old binary; run by cargo xtask extended --only upgrade-rc1"]
fn secure_upgrade_keeps_credentials_and_rejects_mixed_versions() {
    let mut cluster = Cluster::prepare(3, &["--partitions=8"]);
    for node in &mut cluster.nodes {
        node.spec.binary = old_binary();
    }
    let mut cluster = start_prepared_cluster_securely(cluster);
    for command in ["put k v", "role create viewer", "role grant viewer read -k default"] {
        run_until_success(&cluster.nodes[0], command);
    }
    let valid_token = create_viewer(&cluster, "ada");
    let revoked_token = create_viewer(&cluster, "eve");
    run_until_success(&cluster.nodes[0], "user drop eve");
    let join_token = create_join_token(&cluster, "1");
    run_until_success(&cluster.nodes[0], "repair");

    // An operator who tries a rolling upgrade, and then a rollback, can still follow the guide.
    let node = &mut cluster.nodes[2];
    node.terminate();
    node.spec.binary = None;
    node.start();
    wait_until("the new node rejects the old ones", WAIT_TIMEOUT, || {
        let log = node.read_log();
        if log.contains("does not support a rolling upgrade") { Ok(()) } else { Err(log) }
    });
    node.terminate();
    node.spec.binary = old_binary();
    assert_start_fails(node, "identity.json has unsupported format 2");
    stop_nodes(&mut cluster.nodes[..2]);
    start_nodes(&mut cluster.nodes, None);
    wait_until_formed_securely(&cluster);

    let ca = cluster.nodes[0].spec.data_dir.join("keys/ca.pem").display().to_string();
    for node in &cluster.nodes {
        wait_for_output(node, "status", "OK: all 3 nodes are up");
        let exit_code = |token: &str, command: &[&str]| {
            let credentials: [&str; 4] = ["--ca", &ca, "--token-file", token];
            run_coterie_cli(node, &[&credentials[..], command].concat()).0
        };
        assert_eq!(exit_code(&valid_token, &["get", "k"]), 0);
        assert_eq!(exit_code(&valid_token, &["put", "k", "other"]), 7);
        assert_eq!(exit_code(&revoked_token, &["get", "k"]), 7);
    }

    // The old CA key and the old join token admit a new node.
    let mut spec = NodeSpec::new(cluster.root.path(), "n4", &[cluster.nodes[0].spec.peer_address]);
    spec.arguments.push(format!("--join-token={join_token}"));
    cluster.nodes.push(NodeProcess::new(spec));
    cluster.nodes[3].start();
    wait_until_formed_securely(&cluster);
    assert_eq!(run_until_success(&cluster.nodes[3], "get k"), "v");
}
