//! Requests to a keyspace that is read-only, or that is being replaced.

use std::fs;
use std::thread;

use coterie_test_support::harness::{Cluster, NodeProcess};
use serde_json::json;

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::redis::RespConnection;

#[test]
fn read_only_quorum_keyspace_rejects_every_write_until_it_is_reopened() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let first = &cluster.nodes[0];
    for merge in ["lww", "siblings", "record"] {
        run_expecting_success(first, &format!("keyspace create {merge} --merge {merge}"));
        let path = format!("/v1/kv/{merge}/k");
        first.put(&path, "old").expect_status(200);
        run_expecting_success(first, &format!("keyspace alter {merge} --read-only"));
        for node in &cluster.nodes {
            let batch = json!({ "operations": [{ "op": "put", "key": "k", "value": "new" }] });
            let post =
                |path: String, body: &str| node.http_request("POST", &path, &[], body.as_bytes());
            for reply in [
                node.put(&path, "new"),
                node.put(&format!("{path}?sloppy=true"), "new"),
                node.delete(&path),
                post(format!("{path}?op=expire&ttl=1ms"), ""),
                post(format!("/v1/kv/{merge}?op=write-batch"), &batch.to_string()),
            ] {
                let error = reply.json();
                assert_eq!(error["code"], "read_only", "{merge}: {error}");
            }
            run_expecting_failure(
                node,
                &format!("delete-range -k {merge} --prefix k"),
                "read-only",
            );
            assert_eq!(node.get(&path).expect_status(200).json()["value"], "old");
            node.get(&format!("/v1/kv/{merge}?prefix=k")).expect_status(200);
        }
        run_expecting_success(first, &format!("keyspace alter {merge} --read-only=false"));
        for node in &cluster.nodes {
            node.put(&path, "new").expect_status(200);
        }
    }
}

/// Runs the CLI command `line` on `node`, and calls `check` until that has finished.
fn check_during(node: &NodeProcess, line: &str, mut check: impl FnMut()) {
    thread::scope(|scope| {
        let command = scope.spawn(|| run_expecting_success(node, line));
        while !command.is_finished() {
            check();
        }
    });
    check();
}

#[test]
fn reads_continue_while_the_default_keyspace_is_replaced() {
    let mut cluster = Cluster::start_with(3, &["--partitions=4", "--request-timeout=20s"]);
    let [first, second, _] = &cluster.nodes[..] else { unreachable!() };
    first.put("/v1/kv/default/k", "v").expect_status(200);
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display();
    run_expecting_success(first, &format!("backup create {path}"));
    first.put("/v1/kv/default/later", "v").expect_status(200);
    check_during(first, &format!("restore {path} -k default --replace --yes"), || {
        assert_eq!(second.get("/v1/kv/default/k").expect_status(200).json()["value"], "v");
        second.get("/v1/kv/default?prefix=k").expect_status(200);
    });
    second.get("/v1/kv/default/later").expect_status(404);
    let hidden = second.get("/v1/kv/default~0/later").json();
    assert_eq!(hidden["code"], "unknown_keyspace", "{hidden}");

    run_expecting_success(first, "keyspace drop default~0 --purge --yes");
    let node = &mut cluster.nodes[1];
    node.kill();
    node.start();
    node.wait_ready();
    node.put("/v1/kv/default/later", "again").expect_status(200);
    assert_eq!(run_expecting_success(node, "get k"), "v");
}

/// Regression test: each attempt sent a report before it failed, so the client retried forever.
#[test]
fn restore_fails_without_a_majority() {
    let mut cluster = Cluster::start_with(3, &["--partitions=4"]);
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display();
    run_expecting_success(&cluster.nodes[0], &format!("backup create {path}"));
    cluster.nodes[1..].iter_mut().for_each(NodeProcess::kill);
    let restore = format!("restore {path} -k default --into copy");
    run_expecting_failure(&cluster.nodes[0], &restore, "system");
}

#[test]
fn redis_pipeline_follows_a_change_of_the_shard_count() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let first = &cluster.nodes[0];
    run_expecting_success(first, "keyspace create cache --mode strong --shards 1");
    let mut connection = RespConnection::open(cluster.nodes[1].spec.client_address);
    assert_eq!(connection.call("SELECT cache"), "+OK");
    let pipeline = |command: fn(u32) -> String| Vec::from_iter((0..16).map(command)).join("; ");
    connection.pipeline(&pipeline(|number| format!("SET k{number} {number}")));
    let reads = pipeline(|number| format!("GET k{number}"));
    check_during(first, "keyspace alter cache --shards 4 --yes", || {
        assert_eq!(connection.pipeline(&reads), pipeline(|number| number.to_string()));
    });
}
