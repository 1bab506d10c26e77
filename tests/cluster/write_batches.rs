//! Atomic batches in every kind of keyspace, through HTTP and the CLI, which uses the Rust client
//! and gRPC. The tables in `access/calls.rs` test the permissions of each key.

use coterie_test_support::harness::{Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};

use crate::backups::{run_expecting_failure, run_expecting_success};

#[test]
fn batch_is_applied_completely_or_not_at_all() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    for (keyspace, flags) in [
        ("lww", "--merge lww"),
        ("siblings", "--merge siblings"),
        ("record", "--merge record"),
        ("strong", "--mode strong --shards 2"),
    ] {
        run_expecting_success(node, &format!("keyspace create {keyspace} {flags}"));
        for node in &cluster.nodes {
            wait_until("every node serves the keyspace", WAIT_TIMEOUT, || {
                let listed = node.get(&format!("/v1/kv/{keyspace}"));
                if listed.status == 200 { Ok(()) } else { Err(listed.text()) }
            });
        }
        check_puts_and_deletes(node, keyspace);
        check_invalid_batches(node, keyspace);
    }
    check_failed_update(node, "record");
    check_failed_update(node, "strong");
    check_record_updates(node);
    cluster.nodes.iter().for_each(check_wrong_field_is_named);
    check_many_small_appends(node);
}

fn post_batch(node: &NodeProcess, keyspace: &str, operations: &Value) -> HttpReply {
    let body = json!({ "operations": operations }).to_string();
    node.http_request("POST", &format!("/v1/kv/{keyspace}?op=write-batch"), &[], body.as_bytes())
}

fn read(node: &NodeProcess, keyspace: &str, name: &str) -> HttpReply {
    node.get(&format!("/v1/kv/{keyspace}/%7Bt%7D{name}"))
}

fn check_puts_and_deletes(node: &NodeProcess, keyspace: &str) {
    let line = format!("write-batch -k {keyspace} put {{t}}order new ttl 1h put {{t}}cart tea");
    assert!(run_expecting_success(node, &line).starts_with("written: version"));
    let order = read(node, keyspace, "order").expect_status(200).json();
    let cart = read(node, keyspace, "cart").expect_status(200).json();
    assert!(order["value"] == "new" && order["expires_at_ms"].is_u64(), "{keyspace}: {order}");
    assert!(cart["value"] == "tea" && cart["expires_at_ms"].is_null(), "{keyspace}: {cart}");

    // Without the contexts, a siblings keyspace could keep the old values.
    let operations = json!([
        { "op": "put", "key": "{t}order", "value": "paid", "context": order["context"] },
        { "op": "delete", "key": "{t}cart", "context": cart["context"] },
    ]);
    let receipt = post_batch(node, keyspace, &operations).expect_status(200).json();
    assert!(receipt["version"].is_string(), "{keyspace}: {receipt}");
    assert_eq!(read(node, keyspace, "order").expect_status(200).json()["value"], "paid");
    read(node, keyspace, "cart").expect_status(404);
}

fn check_invalid_batches(node: &NodeProcess, keyspace: &str) {
    let put = |key: &str| json!({ "op": "put", "key": key, "value": "v" });
    for operations in [
        json!([]),
        json!([put("{t}new"), put("{other}new")]),
        json!([put("{t}new"), put("{t}new")]),
        json!([put("{t}new"), { "op": "get", "key": "{t}order" }]),
    ] {
        let error = post_batch(node, keyspace, &operations).json();
        assert_eq!(error["code"], "invalid_argument", "{keyspace}: {operations}: {error}");
    }
    read(node, keyspace, "new").expect_status(404);
}

fn check_failed_update(node: &NodeProcess, keyspace: &str) {
    let operations = json!([
        { "op": "put", "key": "{t}new", "value": "v" },
        { "op": "increment", "key": "{t}order" },
    ]);
    let error = post_batch(node, keyspace, &operations).json();
    assert_eq!(error["code"], "wrong_value", "{keyspace}: {error}");
    let message = error["error"].as_str().expect("a message");
    assert!(message.contains(r#"to key "{t}order""#), "{keyspace}: {message}");
    assert!(keyspace != "strong" || message.contains("operation 1 "), "{message}");
    read(node, keyspace, "new").expect_status(404);
}

fn check_record_updates(node: &NodeProcess) {
    let writes = "update {t}user set city Rome incr orders 2 add-element tags a add {t}total 5 \
                  insert {t}open 7";
    run_expecting_success(node, &format!("write-batch -k record {writes}"));
    let fields = json!({ "city": "Rome", "orders": 2, "tags": ["a"] });
    assert_eq!(read(node, "record", "user").json()["fields"], fields);
    assert_eq!(read(node, "record", "total").json()["value"], "5");
    assert_eq!(read(node, "record", "open").json()["elements"], json!(["7"]));
    run_expecting_failure(node, &format!("write-batch -k lww put {{t}}new v {writes}"), "record");
    read(node, "lww", "new").expect_status(404);
}

fn check_wrong_field_is_named(node: &NodeProcess) {
    let increments =
        ["orders", "visits", "city"].map(|field| json!({ "field": field, "increment": 1 }));
    // Setting the field in the same update makes the result independent of replication.
    let mut changes = vec![json!({ "field": "city", "set": "Oslo" })];
    changes.extend(increments);
    let operations = json!([
        { "op": "update", "key": "{t}user", "operations": changes },
        { "op": "put", "key": "{t}new", "value": "v" },
    ]);
    let error = post_batch(node, "record", &operations).expect_status(409).json();
    let message = error["error"].as_str().expect("a message");
    assert!(message.contains(r#"field "city" of key "{t}user""#), "{message}");
}

/// The size limit of a transaction applies to what it writes, not to the most that it could write.
fn check_many_small_appends(node: &NodeProcess) {
    // One key, 28 keys in one shard, and 28 keys across shards.
    for pattern in ["{t}log", "{t}log#", "log#"] {
        let keys = (0..28).map(|number| pattern.replace('#', &number.to_string()));
        let operations: Vec<Value> = keys.map(|key| json!({ "key": key, "append": "x" })).collect();
        let body = json!({ "operations": operations }).to_string();
        node.http_request("POST", "/v1/kv/strong?timeout=8s", &[], body.as_bytes())
            .expect_status(200);
    }
    assert_eq!(read(node, "strong", "log").json()["value"], "x".repeat(28));
    assert_eq!(read(node, "strong", "log27").json()["value"], "x");
    assert_eq!(node.get("/v1/kv/strong/log27").json()["value"], "x");
}
