//! Recovery from wall clocks that were far ahead, and from a suspend.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::backups::run_expecting_success;
use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};

/// Prepares a single node whose clock is 400 days ahead while the returned file exists.
fn prepare_node_with_faulty_clock() -> (Cluster, PathBuf) {
    prepare_cluster_with_clock_jump(1, 400 * 86_400)
}

/// Prepares nodes whose clocks are `ahead_s` seconds ahead while the returned file exists.
pub(crate) fn prepare_cluster_with_clock_jump(nodes: usize, ahead_s: i64) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare(nodes, &["--partitions=4"]);
    let library = cluster.root.path().join("sick.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/overview/sick.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&library);
    assert!(compiler.status().expect("a C compiler named cc").success());
    let fault = cluster.root.path().join("clock-is-ahead");
    let environment = [
        ("LD_PRELOAD", library.display().to_string()),
        ("SICK_LATE_S", (-ahead_s).to_string()),
        ("SICK_LATE_WHILE", fault.display().to_string()),
    ];
    let environment = environment.map(|(name, value)| (name.to_owned(), value));
    for node in &mut cluster.nodes {
        node.spec.environment.extend(environment.clone());
    }
    (cluster, fault)
}

/// Retries a command until it succeeds, and returns its output.
fn wait_for_success(what: &str, run: impl Fn() -> (i32, String, String)) -> String {
    wait_for(what, WAIT_TIMEOUT, || match run() {
        (0, out, _) => Ok(out),
        failure => Err(failure),
    })
}

#[test]
fn secure_node_recovers_from_one_start_400_days_ahead() {
    let (cluster, fault) = prepare_node_with_faulty_clock();
    let mut cluster = start_prepared_cluster_securely(cluster);
    let node = &mut cluster.nodes[0];
    let certificate_path = node.spec.data_dir.join("keys/node.pem");
    let read_certificate = || fs::read(&certificate_path).expect("a certificate");
    let run = |node: &NodeProcess, command: &[&str]| {
        wait_for_success("the node serves", || run_with_node_certificate(node, node, command))
    };
    // The clock is first corrected while the node is down, and then while it runs.
    for restarts in [true, false] {
        node.kill();
        let before = read_certificate();
        let ready_lines = node.read_log().matches(" is ready").count();
        fs::write(&fault, "").expect("written");
        node.start();
        wait_until("the node starts with a certificate from the future", WAIT_TIMEOUT, || {
            let log = node.read_log();
            let has_started = log.matches(" is ready").count() > ready_lines;
            if has_started && read_certificate() != before { Ok(()) } else { Err(log) }
        });
        if restarts {
            node.kill();
        }
        fs::remove_file(&fault).expect("removed");
        if restarts {
            node.start();
        }
        let value = restarts.to_string();
        run(node, &["put", "k", &value, "--ttl", "1h"]);
        assert_eq!(run(node, &["get", "k"]).trim(), value);
    }
}

#[test]
fn backup_with_a_row_from_the_future_can_be_restored() {
    let (mut cluster, fault) = prepare_node_with_faulty_clock();
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    fs::write(&fault, "").expect("written");
    wait_for_success("the write succeeds", || run_coterie_cli(node, &["put", "k", "future"]));
    fs::remove_file(&fault).expect("removed");

    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display().to_string();
    run_expecting_success(node, &format!("backup create {path}"));
    run_expecting_success(node, &format!("backup verify {path}"));
    run_expecting_success(node, &format!("backup verify {path} --offline"));
    run_expecting_success(node, &format!("restore {path} --into copy"));
    assert_eq!(run_expecting_success(node, "get k -k copy"), "future");
    run_expecting_success(node, "put k present -k copy");
    assert_eq!(run_expecting_success(node, "get k -k copy"), "present");
}

#[test]
fn status_reports_future_group_time_until_it_is_reset() {
    let (mut cluster, fault) = prepare_node_with_faulty_clock();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let node = &cluster.nodes[0];
    let run = |command: &[&str]| wait_for_success("it runs", || run_coterie_cli(node, command));
    let put = |value: &str| {
        let reply = wait_for("the write succeeds", WAIT_TIMEOUT, || {
            let reply = node.put("/v1/kv/locks/k?ttl=1h", value);
            if reply.status == 200 { Ok(reply.json()) } else { Err(reply.text()) }
        });
        let version = reply["version"].as_str().expect("a version").to_owned();
        (version, reply["expires_at_ms"].as_u64().expect("an expiry time"))
    };
    let wait_for_warning = |expected: bool| {
        wait_until("status reflects the group's time", WAIT_TIMEOUT, || {
            let (_, out, _) = run_coterie_cli(node, &["status"]);
            if out.contains("reset-time") == expected { Ok(()) } else { Err(out) }
        });
    };
    run(&["keyspace", "create", "locks", "--mode", "strong"]);
    fs::write(&fault, "").expect("written");
    let (future_version, future_expiry_ms) = put("future");
    fs::remove_file(&fault).expect("removed");
    wait_for_warning(true);
    run(&["raft", "reset-time"]);
    wait_for_warning(false);
    let (version, expiry_ms) = put("present");
    assert!(version > future_version, "{version} is not above {future_version}");
    assert!(expiry_ms + 399 * 86_400_000 < future_expiry_ms, "{expiry_ms}");
    assert_eq!(run(&["get", "k", "-k", "locks"]).trim(), "present");
}

#[test]
fn ttls_are_correct_immediately_after_a_suspend() {
    check_ttls_after_all_clocks_jump(true);
}

#[test]
fn new_ttls_are_correct_immediately_after_all_wall_clocks_step() {
    check_ttls_after_all_clocks_jump(false);
}

#[test]
fn suspend_counts_toward_the_staleness_of_a_replica() {
    const STALE_READ: &str = "/v1/kv/locks/k?consistency=stale&max_staleness=1h";
    let (mut cluster, resumed) = prepare_cluster_with_clock_jump(3, 14 * 3600);
    for node in &mut cluster.nodes {
        node.spec.environment.push(("SICK_SUSPEND".to_owned(), "1".to_owned()));
        node.start();
    }
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    run_expecting_success(node, "keyspace create locks --mode strong --shards 1");
    wait_for_success("the key is written", || {
        run_coterie_cli(node, &["put", "k", "v", "-k", "locks"])
    });
    wait_until("a stale read returns the key", WAIT_TIMEOUT, || {
        let reply = node.get(STALE_READ);
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });

    cluster.nodes[1..].iter_mut().for_each(NodeProcess::kill);
    fs::write(&resumed, "").expect("written");
    let reply = cluster.nodes[0].get(STALE_READ);
    assert!(reply.status >= 500, "{}", reply.text());
}

/// In a suspend, the time since boot jumps together with the wall clock.
fn check_ttls_after_all_clocks_jump(is_suspend: bool) {
    const HOUR_MS: u64 = 3_600_000;
    let (mut cluster, resumed) = prepare_cluster_with_clock_jump(3, 14 * 3600);
    for node in &mut cluster.nodes {
        node.spec
            .environment
            .extend(is_suspend.then(|| ("SICK_SUSPEND".to_owned(), "1".to_owned())));
        node.spec.arguments.push("--request-timeout=8s".to_owned());
        node.start();
    }
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    // A node rejects plain writes just after a suspend, but those of the CLI have stamps.
    let put = |key: &str| {
        let command = format!("put {key} v --ttl 1h --level all --output json");
        let output = run_expecting_success(node, &command);
        let reply: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        reply["expires_at_ms"].as_u64().expect("an expiry time")
    };
    let old_expiry_ms = put("old");
    fs::write(&resumed, "").expect("written");
    let later_ms = put("new") - old_expiry_ms;
    assert_eq!((later_ms + HOUR_MS / 2) / HOUR_MS, 14, "the TTL starts after the suspend");
    for node in &cluster.nodes {
        let timeout = if is_suspend { std::time::Duration::ZERO } else { WAIT_TIMEOUT };
        wait_until("the old value has expired", timeout, || {
            let reply = node.get("/kv/old");
            if reply.status == 404 { Ok(()) } else { Err(reply.text()) }
        });
        node.get("/kv/new").expect_status(200);
    }
}
