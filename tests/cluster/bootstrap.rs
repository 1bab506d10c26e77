//! Nodes that are started with the same seeds form exactly one cluster.

use std::net::SocketAddr;

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};
use coterie_test_support::ports::free_address;
use serde_json::Value;

use crate::enrollment::{
    create_join_token, generated_token_flag, run_with_node_certificate,
    start_prepared_cluster_securely, wait_until_formed_securely,
};
use crate::identity::{wait_until_not_serving, wipe_node};

/// The log message of the node that creates a cluster.
const BOOTSTRAP_MESSAGE: &str = "bootstrapping a new cluster";

/// Prepares `count` nodes that all have the first three as their seeds.
fn prepare_peers(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count, &["--expected-nodes=3", "--partitions=8"]);
    let seeds = cluster.nodes[..3].iter().map(|node| node.spec.peer_address);
    let seeds: Vec<SocketAddr> = seeds.collect();
    cluster.nodes.iter_mut().for_each(|node| node.spec.seeds.clone_from(&seeds));
    cluster
}

/// Returns the index of the bootstrap node, and asserts that only one cluster was ever created.
#[track_caller]
fn sole_bootstrap_node(cluster: &Cluster) -> usize {
    let logs: Vec<String> = cluster.nodes.iter().map(NodeProcess::read_log).collect();
    assert_eq!(logs.concat().matches(BOOTSTRAP_MESSAGE).count(), 1);
    logs.iter().position(|log| log.contains(BOOTSTRAP_MESSAGE)).expect("a bootstrap node")
}

#[track_caller]
pub(crate) fn wait_for_log(node: &NodeProcess, text: &str) {
    wait_until(text, WAIT_TIMEOUT, || {
        let log = node.read_log();
        if log.contains(text) { Ok(()) } else { Err(log) }
    });
}

#[test]
fn peers_form_one_cluster_once_every_seed_is_a_distinct_new_node() {
    let mut cluster = prepare_peers(4);
    let seeds = cluster.nodes[0].spec.seeds.clone();
    // Two of n1's seeds lead to the same node, as they might with a stale DNS record.
    cluster.nodes[0].spec.seeds[2] = seeds[1];
    for index in [3, 1, 0] {
        cluster.nodes[index].start();
    }
    wait_until_not_serving(&cluster.nodes[0], &["found 2 of the 3 nodes"]);
    cluster.nodes[0].kill();
    cluster.nodes[0].spec.seeds[2] = seeds[2];
    cluster.nodes[0].start();
    // Three nodes are running, but the extra one cannot stand in for the missing seed.
    let missing = seeds[2].to_string();
    for index in [0, 1, 3] {
        wait_until_not_serving(&cluster.nodes[index], &["waiting for a seed", &missing]);
    }
    cluster.nodes[2].start();
    cluster.wait_until_formed();

    // The bootstrap node loses its disk, and returns at another address.
    let index = sole_bootstrap_node(&cluster);
    let node = &mut cluster.nodes[index];
    let remedy = format!("coterie cluster remove {}", node.node_id());
    wipe_node(node);
    node.spec.peer_address = free_address();
    node.spec.seeds[index] = node.spec.peer_address;
    node.start();
    wait_until_not_serving(node, &[&remedy]);
    sole_bootstrap_node(&cluster);
}

#[test]
fn vote_survives_a_restart() {
    let mut cluster = prepare_peers(3);
    // Only n1 votes, because the others wait for a further seed.
    for node in &mut cluster.nodes[1..] {
        node.spec.seeds.push(free_address());
    }
    // Each attempt draws new node IDs, until n1 votes for one of the others.
    wait_until("n1 is not the candidate", WAIT_TIMEOUT * 2, || {
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
        wait_until_not_serving(&cluster.nodes[0], &["waiting for 127.", "bootstrap"]);
        let reason = cluster.nodes[0].get("/readyz").text();
        cluster.nodes[1..].iter_mut().for_each(wipe_node);
        if reason.contains("to bootstrap the cluster") {
            return Ok(());
        }
        wipe_node(&mut cluster.nodes[0]);
        Err(reason)
    });
    cluster.nodes[0].kill();
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    wait_until_not_serving(&cluster.nodes[0], &["it is not among the seeds"]);
}

#[test]
fn wiped_bootstrap_node_of_a_secure_cluster_explains_how_to_rejoin() {
    let mut cluster = start_prepared_cluster_securely(prepare_peers(3));
    let index = sole_bootstrap_node(&cluster);
    cluster.nodes.swap(index, 2);
    let run = |node: &NodeProcess, command: &[&str]| {
        wait_for(command[0], WAIT_TIMEOUT, || {
            match run_with_node_certificate(node, node, command) {
                (0, out, _) => Ok(out),
                failed => Err(failed),
            }
        })
    };
    run(&cluster.nodes[0], &["put", "k", "v", "--level", "all"]);
    for node in &cluster.nodes {
        let ca_key = node.spec.data_dir.join("keys/ca.key");
        wait_for("each voter has the CA key", WAIT_TIMEOUT, || ca_key.metadata());
    }
    wipe_node(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    wait_for_log(&cluster.nodes[2], "coterie cluster remove");

    let name = cluster.nodes[2].spec.name.clone();
    run(&cluster.nodes[0], &["cluster", "remove", &name, "--allow-fewer-replicas"]);
    let token = create_join_token(&cluster, "1");
    let node = &mut cluster.nodes[2];
    wipe_node(node);
    node.spec.arguments.pop();
    node.spec.arguments.push(format!("--join-token={token}"));
    node.start();
    wait_until_formed_securely(&cluster);
    assert_eq!(run(&cluster.nodes[2], &["get", "k", "--level", "all"]), "v");
    sole_bootstrap_node(&cluster);
}

#[test]
fn wrong_or_revoked_token_admits_no_node() {
    let mut cluster = prepare_peers(4);
    let mut extra = cluster.nodes.pop().expect("four nodes");
    let cluster = start_prepared_cluster_securely(cluster);
    extra.spec.arguments.push(generated_token_flag());
    extra.start();
    wait_for_log(&extra, "was not started with this node's join token");
    extra.kill();

    let member = &cluster.nodes[0];
    let run = |command: &[&str]| run_with_node_certificate(member, member, command);
    let list: Value = serde_json::from_str(&run(&["token", "list", "--output=json"]).1).unwrap();
    let id = list["tokens"][0]["id"].as_str().expect("the generated token");
    let status = || Vec::from_iter(run(&["status"]).1.split_whitespace()).join(" ");
    assert!(status().contains(&format!("coterie token drop {id}")), "{}", status());
    assert_eq!(run(&["token", "drop", id]).0, 0);
    assert!(!status().contains("join token"), "{}", status());
    extra.spec.arguments.clone_from(&member.spec.arguments);
    extra.start();
    wait_for_log(&extra, "cannot obtain a node certificate");
    assert!(!extra.spec.data_dir.join("keys/node.pem").exists());
}

#[test]
fn ca_is_not_derived_from_the_token() {
    let mut cluster = Cluster::prepare(2, &["--secure", "--partitions=8", &generated_token_flag()]);
    for node in &mut cluster.nodes {
        node.spec.seeds.clear();
        node.start();
        wait_for_log(node, "is ready");
    }
    let private_key = |node: &NodeProcess| {
        let file = std::fs::read_to_string(node.spec.data_dir.join("keys/ca.key")).unwrap();
        file.split_once("END PRIVATE KEY").expect("a key").0.to_owned()
    };
    assert_ne!(private_key(&cluster.nodes[0]), private_key(&cluster.nodes[1]));
}
