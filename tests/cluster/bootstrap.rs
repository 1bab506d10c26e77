//! Nodes that are started with the same seeds form exactly one cluster.

use std::net::SocketAddr;

use coterie_core::cluster::bootstrap::{SeedClaim, Survivor};
use coterie_core::types::ClusterId;
use coterie_net::peer::probe::send_claim;
use coterie_net::tls::Connector;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use coterie_test_support::ports::free_address;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::enrollment::{
    create_join_token, generated_token_flag, run_with_node_certificate,
    start_prepared_cluster_securely, wait_until_formed_securely,
};
use crate::identity::{wait_until_not_serving, wipe_node};

/// The log message of the node that creates a cluster.
pub(crate) const BOOTSTRAP_MESSAGE: &str = "bootstrapping a new cluster";

/// Prepares `count` nodes that all have the first three as their seeds.
pub(crate) fn prepare_peers(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count, &["--expected-nodes=3", "--partitions=8"]);
    let seeds = cluster.nodes[..3].iter().map(|node| node.spec.peer_address);
    let seeds: Vec<SocketAddr> = seeds.collect();
    cluster.nodes.iter_mut().for_each(|node| node.spec.seeds.clone_from(&seeds));
    cluster
}

/// Returns the index of the bootstrap node, and asserts that only one cluster was ever created.
#[track_caller]
pub(crate) fn sole_bootstrap_node(cluster: &Cluster) -> usize {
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

/// Runs a command until it succeeds, and returns its output.
#[track_caller]
fn retry_command(run: impl Fn() -> (i32, String, String)) -> String {
    wait_for("the command succeeds", WAIT_TIMEOUT, || match run() {
        (0, out, _) => Ok(out),
        failed => Err(failed),
    })
}

/// Recovers the survivors, and removes the three seeds. `run` runs a command on a survivor.
fn recover_without_seeds(run: impl Fn(&[&str]) -> (i32, String, String)) {
    for name in ["n1", "n2", "n3"] {
        wait_until("a lost seed is removed", 2 * WAIT_TIMEOUT, || {
            // The recovery has no effect until the survivors have noticed the loss.
            let recovery = run(&["raft", "recover", "--yes"]);
            let removal = run(&["cluster", "remove", name, "--force"]);
            // An attempt that timed out may still have taken effect.
            let (code, members, _) = run(&["cluster", "members"]);
            let is_listed = members.split_whitespace().any(|word| word == name);
            if code == 0 && !is_listed { Ok(()) } else { Err((recovery, removal)) }
        });
    }
}

/// Wipes and restarts the three seeds, and checks that they wait with the recovery steps.
fn lose_seeds(cluster: &mut Cluster) {
    cluster.nodes[..3].iter_mut().for_each(wipe_node);
    // The election cannot start before the last seed does, so the result does not depend on timing.
    for node in &mut cluster.nodes[..3] {
        node.start();
        wait_for_log(node, "to which this node's seeds belonged");
        let log = node.read_log();
        for step in ["coterie raft recover", "coterie cluster remove NAME --force", "with --seeds"]
        {
            assert!(log.contains(step), "{log}");
        }
    }
}

#[test]
fn wiped_seeds_wait_for_the_recovery_of_a_survivor() {
    let mut cluster = prepare_peers(4);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let paths: Vec<String> = (0..16).map(|number| format!("/kv/k{number}?level=all")).collect();
    for path in &paths {
        cluster.nodes[3].put(path, "v").expect_status(200);
    }
    lose_seeds(&mut cluster);
    let address = cluster.nodes[3].spec.peer_address;
    for node in &cluster.nodes[..3] {
        wait_until_not_serving(node, &[&format!("--seeds {address}")]);
    }

    recover_without_seeds(|command| run_coterie_cli(&cluster.nodes[3], command));
    for node in &mut cluster.nodes[..3] {
        node.kill();
        node.spec.seeds = vec![address];
        node.start();
    }
    cluster.wait_until_formed();
    sole_bootstrap_node(&cluster);
    // The survivor had no replica of some partitions.
    wait_until("the survivor's keys are kept", WAIT_TIMEOUT, || {
        let statuses: Vec<u16> = paths.iter().map(|it| cluster.nodes[0].get(it).status).collect();
        if statuses.contains(&200) { Ok(()) } else { Err(statuses) }
    });
}

#[test]
fn wiped_seeds_of_a_secure_cluster_wait_for_the_recovery_of_the_survivors() {
    let mut cluster = start_prepared_cluster_securely(prepare_peers(5));
    for node in &cluster.nodes {
        let ca_key = node.spec.data_dir.join("keys/ca.key");
        wait_for("each voter has the CA key", WAIT_TIMEOUT, || ca_key.metadata());
    }
    lose_seeds(&mut cluster);

    let survivor = &cluster.nodes[3];
    let address = survivor.spec.peer_address;
    let run = |command: &[&str]| run_with_node_certificate(survivor, survivor, command);
    recover_without_seeds(run);
    let token = retry_command(|| run(&["token", "create", "--join", "--nodes", "3"]));
    for node in &mut cluster.nodes[..3] {
        node.kill();
        node.spec.seeds = vec![address];
        node.spec.arguments.pop();
        node.spec.arguments.push(format!("--join-token={}", token.trim()));
        node.start();
    }
    wait_until_formed_securely(&cluster);
    sole_bootstrap_node(&cluster);
}

#[test]
fn late_survivor_is_reported_by_both_clusters_but_a_forged_claim_is_not() {
    let mut cluster = start_prepared_cluster_securely(prepare_peers(4));
    let mut survivor = cluster.nodes.pop().expect("four nodes");
    survivor.kill();
    cluster.nodes.iter_mut().for_each(wipe_node);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    wait_until_formed_securely(&cluster);

    // Of several accepted claims, the one with the lowest address would be reported.
    let seed = &cluster.nodes[0];
    let forger = Survivor { cluster: ClusterId(0xbad), address: ([1, 1, 1, 1], 1).into() };
    let addresses = seed.spec.seeds.iter().copied().collect();
    let forged = SeedClaim { sender: forger, addresses, receiver: None };
    let call =
        send_claim(seed.spec.peer_address, Connector::default(), &forged, None, WAIT_TIMEOUT);
    Runtime::new().expect("a runtime").block_on(call).expect("a response");

    survivor.start();
    for node in [seed, &survivor] {
        wait_for_log(node, "two clusters have the same seeds");
    }
    for command in ["status", "events"] {
        wait_until(command, WAIT_TIMEOUT, || {
            let (_, out, error) =
                run_with_node_certificate(seed, seed, &[command, "--output=json"]);
            if out.contains("second_cluster") { Ok(()) } else { Err((out, error)) }
        });
    }
    assert!(!seed.read_log().contains(&forger.cluster.to_string()));
    retry_command(|| run_with_node_certificate(seed, seed, &["put", "k", "v"]));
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
    assert_eq!(run(&["token", "drop", id]).0, 0);
    extra.spec.arguments.clone_from(&member.spec.arguments);
    extra.start();
    wait_for_log(&extra, "cannot obtain a node certificate");
    assert!(!extra.spec.data_dir.join("keys/node.pem").exists());
}

#[test]
fn secure_and_plaintext_peers_both_log_the_mismatch() {
    let mut cluster = prepare_peers(3);
    cluster.nodes[0].spec.arguments.push(generated_token_flag());
    for node in &mut cluster.nodes[..2] {
        node.start();
    }
    wait_for_log(&cluster.nodes[0], "was not started with this node's join token");
    wait_for_log(&cluster.nodes[1], "requires TLS, but this node runs in plaintext");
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
