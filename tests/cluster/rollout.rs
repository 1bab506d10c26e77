//! The signals that a supervisor such as Kubernetes relies on: a misconfigured node is not ready,
//! and the stop check does not delay a shutdown of the whole cluster.

use std::fs;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::Value;

use crate::bootstrap::wait_for_log;
use crate::tls::{TlsFiles, create_certificates};

const ISOLATED: &str = "has reached no other member since it started";

/// Returns the `serving` field of the node's status. `flags` are passed to the CLI.
fn fetch_serving(node: &NodeProcess, flags: &[&str]) -> Result<Value, String> {
    let command = [flags, &["status", "--verbose", "--output", "json"]].concat();
    let (_, out, error) = run_coterie_cli(node, &command);
    let mut status: Value = serde_json::from_str(&out).map_err(|_| error)?;
    Ok(status["node"]["serving"].take())
}

/// Waits until a starting node reports that it is isolated, and returns its reason. Panics if the
/// node becomes ready instead.
fn wait_until_isolated(node: &NodeProcess, flags: &[&str]) -> String {
    wait_for("the node reports that it is isolated", WAIT_TIMEOUT, || {
        let serving = fetch_serving(node, flags)?;
        assert_ne!(serving["ready"], true, "the node is ready, but has reached no member");
        let reason = serving["reason"].as_str().unwrap_or_default().to_owned();
        if reason.contains(ISOLATED) { Ok(reason) } else { Err(reason) }
    })
}

fn wait_until_ready(node: &NodeProcess, flags: &[&str]) {
    wait_until("the node is ready", WAIT_TIMEOUT, || {
        let serving = fetch_serving(node, flags)?;
        if serving["ready"] == true { Ok(()) } else { Err(serving.to_string()) }
    });
}

/// Restarts or starts a node with the CA file `ca`, and the certificate and key of `identity`.
fn restart_with_tls(node: &mut NodeProcess, ca: &str, identity: &TlsFiles) {
    node.kill();
    node.spec.arguments.clone_from(&identity.node_args);
    node.spec.arguments.retain(|argument| !argument.starts_with("--tls-ca="));
    node.spec.arguments.push(format!("--tls-ca={ca}"));
    node.spec.arguments.extend(["--tls=required", "--partitions=8"].map(str::to_owned));
    node.start();
}

#[test]
fn rollout_of_another_ca_halts_unless_both_cas_are_trusted_first() {
    let mut cluster = Cluster::prepare(2, &[]);
    let new_ca_directory = Cluster::prepare(0, &[]);
    let old = create_certificates(&cluster);
    let new = create_certificates(&new_ca_directory);
    let both = cluster.root.path().join("both").display().to_string();
    let pems = [&old.ca, &new.ca].map(|ca| fs::read_to_string(ca).expect("a CA file"));
    fs::write(&both, pems.concat()).expect("written");
    let flags = ["--ca", both.as_str()];
    for node in &mut cluster.nodes {
        restart_with_tls(node, &old.ca, &old);
        wait_until_ready(node, &flags);
    }
    let write_to_all = |node: &NodeProcess| {
        wait_until("a write reaches both nodes", WAIT_TIMEOUT, || {
            match run_coterie_cli(node, &["--ca", &both, "put", "k", "v", "--level=all"]) {
                (0, ..) => Ok(()),
                failure => Err(failure),
            }
        });
    };
    write_to_all(&cluster.nodes[1]);

    restart_with_tls(&mut cluster.nodes[1], &new.ca, &new);
    wait_until("the node reports the cause", WAIT_TIMEOUT, || {
        let reason = wait_until_isolated(&cluster.nodes[1], &flags);
        if reason.contains("last error") { Ok(()) } else { Err(reason) }
    });
    wait_for_log(&cluster.nodes[1], ISOLATED);
    // The running node has lost its quorum, but stays ready.
    assert_eq!(fetch_serving(&cluster.nodes[0], &flags).expect("a status")["ready"], true);

    // The three steps of the guide. The first one also repairs the misconfigured node.
    for (ca, identity) in [(&both, &old), (&both, &new), (&new.ca, &new)] {
        for node in cluster.nodes.iter_mut().rev() {
            restart_with_tls(node, ca, identity);
            wait_until_ready(node, &flags);
            write_to_all(node);
        }
    }
}

#[test]
fn node_that_restarts_alone_is_ready_once_a_member_returns_or_it_is_resumed() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8"]);
    cluster.nodes[0].put("/kv/k?level=all", "v").expect_status(200);
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes[0].start();
    wait_until_isolated(&cluster.nodes[0], &[]);
    cluster.nodes[1].start();
    cluster.wait_until_formed();

    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    let survivor = &mut cluster.nodes[0];
    survivor.start();
    let reason = wait_until_isolated(survivor, &[]);
    assert!(reason.contains("coterie node resume"), "{reason}");
    survivor.get("/readyz").expect_status(503);
    survivor.get("/kv/k?level=one").expect_status(200);
    let (code, _, error) = run_coterie_cli(survivor, &["node", "resume"]);
    assert_eq!(code, 0, "{error}");
    survivor.wait_ready();
}

#[test]
fn unsafe_stop_is_permitted_only_once_all_running_nodes_have_announced_a_stop() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    let check = |node: &NodeProcess, flags: &[&str]| {
        let command = [&["node", "check-stop", "--announce"][..], flags].concat();
        run_coterie_cli(node, &command).0
    };
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    assert_eq!(check(&cluster.nodes[0], &[]), 4);
    cluster.nodes[0].get("/readyz").expect_status(200);
    for node in [1, 0] {
        assert_eq!(check(&cluster.nodes[node], &["--wait", "--max-wait=30s"]), 0);
    }

    assert_eq!(run_coterie_cli(&cluster.nodes[1], &["node", "resume"]).0, 0);
    assert_eq!(check(&cluster.nodes[0], &[]), 4);
    // The last ready node cannot know whether the others were stopped on purpose.
    cluster.nodes[1].kill();
    cluster.wait_for_member_state(0, 1, "down");
    assert_eq!(check(&cluster.nodes[0], &[]), 4);
}
