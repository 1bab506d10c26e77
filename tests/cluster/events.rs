//! Tests of the event history and of the other read-only endpoints that the web console uses.

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::{Value, json};

/// Waits until each node has taken a complete sample of the cluster's current state. Events are
/// differences between samples, so every later change is then noticed.
pub(crate) fn wait_for_fresh_samples(nodes: &[NodeProcess]) {
    let sample_count = |node: &NodeProcess| {
        let overview = node.get(&format!("/v1/admin/overview?node={}", node.node_id())).json();
        let members = overview["nodes"].as_array().expect("a list");
        let histories = members.iter().filter_map(|member| member["report"]["history"].as_array());
        let lengths: Vec<usize> = histories.map(Vec::len).collect();
        assert!(lengths.len() <= 1, "only the selected member has a history: {overview}");
        lengths.first().copied().unwrap_or(0)
    };
    let counts: Vec<usize> = nodes.iter().map(sample_count).collect();
    for (node, before) in nodes.iter().zip(counts) {
        wait_until("the node has taken two samples", WAIT_TIMEOUT, || {
            let count = sample_count(node);
            if count >= before + 2 { Ok(()) } else { Err(count) }
        });
    }
}

/// Waits until `GET /v1/admin/events` has an event with this text that exactly `observers` observed. Returns
/// the response.
fn wait_for_event(node: &NodeProcess, text: &str, observers: &[&str]) -> Value {
    wait_for(&format!("{observers:?} observed {text:?}"), WAIT_TIMEOUT, || {
        let response = node.get("/v1/admin/events").expect_status(200).json();
        let is_match =
            |event: &Value| event["text"] == text && event["observed_by"] == json!(observers);
        let is_found = response["events"].as_array().expect("a list").iter().any(is_match);
        if is_found { Ok(response) } else { Err(response) }
    })
}

#[test]
fn events_of_all_nodes_are_merged_and_outlive_a_restart() {
    let mut cluster = Cluster::start_with(2, &["--partitions=2"]);
    wait_for_fresh_samples(&cluster.nodes);
    let run = |node: &NodeProcess, arguments: &[&str]| {
        let (code, out, stderr) = run_coterie_cli(node, arguments);
        assert_eq!(code, 0, "{stderr}");
        out
    };
    let destination = cluster.root.path().join("backups");
    std::fs::create_dir(&destination).expect("a directory");
    let destination = destination.to_str().expect("UTF-8");
    run(&cluster.nodes[0], &["keyspace", "create", "orders", "-n", "2", "-r", "1", "-w", "2"]);
    run(&cluster.nodes[1], &["backup", "create", destination, "--name", "first"]);
    let created = "keyspace orders was created (N=2 R=1 W=2)";
    wait_for_event(&cluster.nodes[0], created, &["n1", "n2"]);
    wait_for_event(&cluster.nodes[0], "backup first completed", &["n2"]);

    // A foreign web page cannot set the header, and so cannot make the nodes access a destination.
    let path = format!("/v1/admin/backups?destination={destination}");
    cluster.nodes[0].get(&path).expect_status(400);
    let listed = cluster.nodes[0].http_request("GET", &path, &[("x-requested-with", "test")], b"");
    assert_eq!(listed.expect_status(200).json()["backups"][0]["name"], "first");

    cluster.nodes[0].kill();
    let response = wait_for_event(&cluster.nodes[1], "n1 became unreachable", &["n2"]);
    assert_eq!(response["missing"], json!(["n1"]));
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    wait_for_event(&cluster.nodes[0], "n1 is reachable again", &["n2"]);

    // The restarted node has lost its own log. The CLI lists the merged one in chronological order.
    let table = run(&cluster.nodes[0], &["events"]);
    let position = |text| table.find(text).unwrap_or_else(|| panic!("no {text:?} in {table}"));
    assert!(position(created) < position("n1 became unreachable"), "{table}");
    let newest = run(&cluster.nodes[0], &["events", "--count", "1", "--output", "json"]);
    let newest: Value = serde_json::from_str(&newest).expect("JSON");
    assert_eq!(newest["events"].as_array().map(Vec::len), Some(1));
}

#[test]
fn expired_hints_of_sloppy_writes_are_logged_and_reported_as_an_error() {
    let mut cluster = Cluster::start_with(2, &["--partitions=16"]);
    let create = ["keyspace", "create", "single", "-n", "1", "-r", "1", "-w", "1"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    cluster.nodes[1].kill();
    cluster.wait_for_member_state(0, 1, "down");
    let mut number = 0;
    wait_until("n1 acknowledges a write as the fallback of n2", WAIT_TIMEOUT, || {
        number += 1;
        let reply = cluster.nodes[0].put(&format!("/v1/kv/single/k{number}?sloppy=true"), "v");
        let metrics = cluster.nodes[0].get("/metrics").text();
        if metrics.contains("\ncoterie_fallback_hints 0\n") { Err(reply.text()) } else { Ok(()) }
    });

    cluster.nodes[0].kill();
    cluster.nodes[0].spec.arguments.push("--hint-window=1ms".to_owned());
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    let text = wait_for("the dropped hints are reported", WAIT_TIMEOUT, || {
        let response = node.get("/v1/admin/events").expect_status(200).json();
        let is_match = |event: &&Value| event["kind"] == "hints" && event["severity"] == "error";
        let event = response["events"].as_array().expect("a list").iter().find(is_match);
        let text = event.and_then(|event| event["text"].as_str()).map(str::to_owned);
        text.ok_or_else(|| response.to_string())
    });
    assert!(text.contains("for n2") && text.contains("only copies"), "{text}");
    wait_until("the event is in the server log", WAIT_TIMEOUT, || {
        let log = node.read_log();
        if log.contains(&text) { Ok(()) } else { Err(log) }
    });
}
