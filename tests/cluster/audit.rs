//! The audit log of a real node.

use std::fs;
use std::process::Command;

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use serde_json::Value;

use crate::tls::create_certificates;

#[test]
fn audit_log_records_admin_changes_and_audited_writes_and_rejections() {
    let mut cluster = Cluster::prepare(1, &["--audit-writes=orders"]);
    let log = cluster.root.path().join("audit");
    let files = create_certificates(&cluster);
    let node = &mut cluster.nodes[0];
    node.spec.arguments.extend(files.node_args);
    node.spec.arguments.push(format!("--audit-log={}", log.display()));
    node.start();
    let run =
        |arguments: &[&str]| run_coterie_cli(node, &[&["--ca", &files.ca], arguments].concat());
    wait_until("the node serves", WAIT_TIMEOUT, || match run(&["keyspace", "create", "orders"]) {
        (0, ..) => Ok(()),
        rejected => Err(rejected),
    });
    // Rotate the log. After SIGHUP the node must write to a new file.
    let old = log.with_extension("1");
    fs::rename(&log, &old).expect("moved away");
    let hangup = Command::new("sh").args(["-c", &format!("kill -HUP {}", node.pid())]).status();
    assert!(hangup.expect("a shell").success());
    assert_eq!(run(&["put", "-k", "orders", "o/1", "hidden value"]).0, 0);
    assert_eq!(run(&["get", "-k", "orders", "o/1"]).0, 0);
    assert_eq!(run(&["put", "o/2", "v"]).0, 0);
    node.get("/kv/o").expect_status(426);
    assert_eq!(run(&["keyspace", "drop", "orders", "--yes"]).0, 0);
    assert_ne!(run(&["keyspace", "drop", "orders", "--yes"]).0, 0);
    assert!(node.terminate().success());

    let read = |path| fs::read_to_string(path).expect("a log");
    let line = |line: &str| -> Value { serde_json::from_str(line).expect("JSON") };
    let created = read(&old).lines().map(line).next_back().expect("a line");
    let fields_of =
        |entry: &Value| ["event", "keyspace", "key", "outcome"].map(|field| entry[field].clone());
    assert_eq!(
        fields_of(&created),
        ["CreateKeyspace", "orders", "", "done"].map(expected_json_field)
    );
    let expected = [
        ["put", "orders", "o/1", "done"],
        ["connect", "", "", "rejected"],
        ["DropKeyspace", "orders", "", "done"],
        ["DropKeyspace", "orders", "", "unknown_keyspace"],
    ];
    let text_after = read(&log);
    let lines: Vec<_> = text_after.lines().map(|entry| fields_of(&line(entry))).collect();
    assert_eq!(lines, expected.map(|fields| fields.map(expected_json_field)), "{text_after}");
    assert!(!text_after.contains("hidden"));
}

/// Converts an expected field to JSON. An empty string means that the field is absent.
fn expected_json_field(field: &str) -> Value {
    if field.is_empty() { Value::Null } else { field.into() }
}
