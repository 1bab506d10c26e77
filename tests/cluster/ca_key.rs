//! The key of the built-in CA is not replicated, so health checks must count its copies.

use std::fs;
use std::path::PathBuf;

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_for,
};

use crate::bootstrap::wait_for_log;
use crate::enrollment::{
    create_join_token, run_with_node_certificate, start_prepared_cluster_securely,
    wait_until_formed_securely,
};
use crate::identity::wipe_node;
use crate::tls::create_certificates;

const SURVIVES: &str = "survives the loss of any one node";
const KEY_MISSING: &str = "no running member has the CA key";

fn start_cluster(count: usize) -> Cluster {
    start_prepared_cluster_securely(Cluster::prepare(count, &["--partitions=8"]))
}

/// Runs a command, and returns its exit code and all of its output on one line.
fn run(node: &NodeProcess, command: &str) -> (i32, String) {
    let words = Vec::from_iter(command.split(' '));
    let (code, out, error) = run_with_node_certificate(node, node, &words);
    (code, Vec::from_iter((out + &error).split_whitespace()).join(" "))
}

/// Repeats a command until its output contains `text`, and returns its exit code.
#[track_caller]
pub(crate) fn wait_for_output(node: &NodeProcess, command: &str, text: &str) -> i32 {
    wait_for(text, WAIT_TIMEOUT, || {
        let (code, output) = run(node, command);
        if output.contains(text) { Ok(code) } else { Err(output) }
    })
}

#[track_caller]
pub(crate) fn run_until_success(node: &NodeProcess, command: &str) -> String {
    wait_for(command, WAIT_TIMEOUT, || match run(node, command) {
        (0, output) => Ok(output),
        failed => Err(failed),
    })
}

fn key_path(node: &NodeProcess) -> PathBuf {
    node.spec.data_dir.join("keys/ca.key")
}

/// Waits until the node's key file has the keys of at least `count` CAs.
#[track_caller]
fn wait_for_keys(node: &NodeProcess, count: usize) {
    wait_for("the node has the CA key", WAIT_TIMEOUT, || {
        let keys = fs::read_to_string(key_path(node)).unwrap_or_default();
        let found = keys.matches("BEGIN PRIVATE KEY").count();
        if found >= count { Ok(()) } else { Err(found) }
    });
}

/// Prevents the node from storing a CA key, by taking the name of its temporary file.
fn block_key_writes(node: &NodeProcess) {
    let path = key_path(node).with_extension("key.new");
    wait_for("no write is in progress", WAIT_TIMEOUT, || fs::create_dir(&path));
}

fn allow_key_writes(node: &NodeProcess) {
    fs::remove_dir(key_path(node).with_extension("key.new")).expect("writes were blocked");
}

/// Corrupts the node's key, and keeps the node from repairing it.
fn lose_key(node: &NodeProcess) {
    wait_for_keys(node, 1);
    block_key_writes(node);
    fs::write(key_path(node), [0xff; 64]).expect("written");
}

#[test]
fn node_joins_after_the_bootstrap_node_is_lost_as_soon_as_status_allows() {
    let mut cluster = start_cluster(3);
    wait_for_output(&cluster.nodes[0], "status", SURVIVES);
    wipe_node(&mut cluster.nodes.remove(0));
    run_until_success(&cluster.nodes[0], "cluster remove n1 --force");
    let mut node = NodeProcess::new(NodeSpec::new(cluster.root.path(), "n4", &[]));
    node.spec.arguments.push(format!("--join-token={}", create_join_token(&cluster, "1")));
    node.start();
    cluster.nodes.push(node);
    wait_until_formed_securely(&cluster);
}

#[test]
fn only_holder_of_the_key_is_reported_and_cannot_be_stopped_or_removed() {
    let mut cluster = start_cluster(3);
    let first = &cluster.nodes[0];
    wait_for_output(first, "status", SURVIVES);
    cluster.nodes[1..].iter().for_each(lose_key);
    assert_ne!(wait_for_output(first, "node check-stop n1", "has the CA key"), 0);
    // Each node learns about the lost keys from gossip.
    for node in &cluster.nodes {
        wait_for_output(node, "status --verbose", "n1 is the only running member that has the CA");
    }
    let status = run(first, "status --verbose").1;
    assert!(!status.contains(SURVIVES), "{status}");

    cluster.nodes[0].terminate();
    cluster.nodes[1..].iter().for_each(allow_key_writes);
    wait_for_output(&cluster.nodes[1], "status --verbose", KEY_MISSING);
    let remove = "cluster remove n1 --allow-fewer-replicas";
    assert_ne!(wait_for_output(&cluster.nodes[1], remove, "has the CA key"), 0);
    cluster.nodes[0].start();
    cluster.nodes.iter().for_each(|node| wait_for_keys(node, 1));
    wait_for_output(&cluster.nodes[1], "status", SURVIVES);
}

#[test]
fn removed_node_keeps_the_last_copy_of_the_key_until_a_member_has_it() {
    let mut cluster = start_cluster(3);
    wait_for_output(&cluster.nodes[0], "status", SURVIVES);
    let [removed, second, third] = &mut cluster.nodes[..] else { panic!("three nodes") };
    lose_key(second);
    lose_key(third);
    removed.terminate();
    for node in [&*second, &*third] {
        wait_for_output(node, "status --verbose", KEY_MISSING);
    }
    run_until_success(second, "cluster remove n1 --force");
    removed.start();
    wait_for_log(removed, "keeping the CA key");

    allow_key_writes(second);
    fs::copy(key_path(removed), key_path(second)).expect("the key still exists");
    wait_for("the former member deletes the key", WAIT_TIMEOUT, || {
        if key_path(removed).exists() { Err(removed.read_log()) } else { Ok(()) }
    });
    wait_for_keys(second, 1);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn only_holder_of_the_key_leaves_once_another_member_has_it() {
    let cluster = start_cluster(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    lose_key(second);
    wait_for_output(first, "status --verbose", "n1 is the only running member");
    run_until_success(second, "cluster leave n1 --allow-fewer-replicas");
    wait_for_output(second, "cluster transfers", "fetch the CA key");
    allow_key_writes(second);
    run_until_success(second, "cluster transfers --watch");
    wait_for_keys(second, 1);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn key_of_a_new_ca_spreads_while_a_member_is_down() {
    let mut cluster = start_cluster(3);
    wait_for_output(&cluster.nodes[0], "status", SURVIVES);
    cluster.nodes[2].kill();
    run_until_success(&cluster.nodes[0], "cluster rotate-ca");
    cluster.nodes[..2].iter().for_each(|node| wait_for_keys(node, 2));
    cluster.nodes[2].start();
    wait_for_keys(&cluster.nodes[2], 2);
}

#[test]
fn rotation_starts_over_if_the_new_key_is_lost() {
    let cluster = start_cluster(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    wait_for_keys(second, 1);
    block_key_writes(second);
    run_until_success(first, "cluster rotate-ca");
    wait_for_output(second, "status --verbose", "CA rotation in progress");
    // The leader loses both keys, so the other member has to start the next rotation.
    lose_key(first);
    wait_for_output(first, "status --verbose", "rotate-ca` again");
    cluster.nodes.iter().for_each(allow_key_writes);
    run_until_success(first, "cluster rotate-ca");
    cluster.nodes.iter().for_each(|node| wait_for_keys(node, 2));
}

#[test]
fn rotation_fails_without_the_key_until_a_copy_is_restored() {
    let mut cluster = start_cluster(1);
    let copy = cluster.root.path().join("copy");
    let node = &mut cluster.nodes[0];
    node.kill();
    fs::rename(key_path(node), &copy).expect("moved");
    node.start();
    assert_ne!(wait_for_output(node, "cluster rotate-ca", KEY_MISSING), 0);
    wait_for_output(node, "status", KEY_MISSING);
    fs::rename(&copy, key_path(node)).expect("moved");
    run_until_success(node, "cluster rotate-ca");
    wait_for_keys(node, 2);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn cluster_without_the_key_grows_again_with_the_operators_certificates() {
    let mut cluster = start_cluster(2);
    let first = &cluster.nodes[0];
    run_until_success(first, "put k v --level all");
    let token = run_with_node_certificate(first, first, &["token", "create", "admin"]).1;
    let new_node = NodeSpec::new(cluster.root.path(), "n3", &[first.spec.peer_address]);
    for node in &mut cluster.nodes {
        node.kill();
        fs::write(key_path(node), "").expect("written");
    }
    cluster.nodes.push(NodeProcess::new(new_node));
    let files = create_certificates(&cluster);
    for node in &mut cluster.nodes {
        node.spec.arguments.clone_from(&files.node_args);
        node.start();
    }
    let token_file = cluster.root.path().join("token").display().to_string();
    fs::write(&token_file, token).expect("written");
    let login = ["--ca", &files.ca, "--token-file", &token_file];
    let run =
        |command: &[&str]| run_coterie_cli(&cluster.nodes[2], &[&login[..], command].concat());
    wait_for("the cluster is healthy", WAIT_TIMEOUT, || match run(&["status"]) {
        (0, status, _) if status.contains(SURVIVES) && !status.contains("CA key") => Ok(()),
        other => Err(other),
    });
    assert_eq!(run(&["get", "k", "--raw"]).1.trim(), "v");
}
