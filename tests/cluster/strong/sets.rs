//! Tests that all protocols operate on the same sets, integers and strings.

use coterie_test_support::harness::{NodeProcess, WAIT_TIMEOUT, is_optimized_build, wait_for};
use serde_json::{Value, json};

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::redis::RespConnection;
use crate::strong::{NAME, key_path, start_strong_cluster_with_arguments};

fn run(node: &NodeProcess, command: &str) -> String {
    run_expecting_success(node, &format!("{command} -k {NAME}"))
}

fn members(node: &NodeProcess, key: &str) -> Value {
    node.get(&key_path(key)).expect_status(200).json()["elements"].take()
}

/// Sends a transaction, and returns the response, which must have the given status.
///
/// Conflicts are retried. They occur even with one client, because locks are released in the
/// background, and because recovery cancels a transaction that stays prepared for over a second.
#[track_caller]
fn transact(node: &NodeProcess, operations: &[Value], status: u16) -> Value {
    let body = json!({ "operations": operations }).to_string();
    let reply = wait_for("the transaction has no conflict", WAIT_TIMEOUT, || {
        let reply = node.http_request("POST", &format!("/v1/kv/{NAME}"), &[], body.as_bytes());
        let is_conflict = reply.status == 409 && reply.json()["code"] == "transaction_conflict";
        if is_conflict { Err(reply.text()) } else { Ok(reply) }
    });
    reply.expect_status(status).json()
}

#[test]
fn all_protocols_share_the_values_of_a_strong_keyspace() {
    // On a busy, unoptimized node, applying 10,000 elements can outlast an election timeout.
    let arguments: &[&str] = if is_optimized_build() { &[] } else { &["--request-timeout=8s"] };
    let cluster = start_strong_cluster_with_arguments(arguments);
    let node = &cluster.nodes[0];
    let mut redis = RespConnection::open(cluster.nodes[1].spec.client_address);
    assert_eq!(redis.call(format!("SELECT {NAME}")), "+OK");
    check_alternating_updates(node, &mut redis);
    check_transaction_across_shards(node, &mut redis);
    check_limits(node, &mut redis);
    check_strings_and_wrong_types(node, &mut redis);
}

fn check_alternating_updates(node: &NodeProcess, redis: &mut RespConnection) {
    run(node, "update s --add a --add b");
    assert_eq!(redis.call("SADD s b c"), ":1");
    assert_eq!(run(node, "get s"), r#"["a","b","c"]"#);
    assert_eq!(redis.call("EXPIRE s 3600"), ":1");
    let updated = run(node, "update s --add d --remove-element a --remove-element c");
    assert!(updated.starts_with("updated, new size 2"), "{updated}");
    assert_eq!(redis.call("SISMEMBER s d"), ":1");
    assert_eq!(redis.call("SCARD s"), ":2");
    assert_eq!(run(node, "elements s"), "b\nd\n");

    let read = node.get(&key_path("s")).expect_status(200).json();
    assert_eq!(read["elements"], json!(["b", "d"]));
    assert!(read["expires_at_ms"].is_u64(), "an update keeps the TTL: {read}");
    let listed = node.get(&format!("/v1/kv/{NAME}?prefix=s")).json()["rows"][0].take();
    assert_eq!(listed["collection"], json!({ "type": "set", "length": 2 }));
    assert_eq!(listed["version"], read["version"]);

    assert_eq!(redis.call("SREM s b"), ":1");
    run(node, "update s --remove-element d");
    assert_eq!(redis.call("EXISTS s"), ":0");
}

fn check_transaction_across_shards(node: &NodeProcess, redis: &mut RespConnection) {
    // Use enough keys to cover several shards. Half of the sets already exist.
    let keys: Vec<String> = (0..12).map(|number| format!("tags-{number}")).collect();
    for key in keys.iter().step_by(2) {
        assert_eq!(redis.call(format!("SADD {key} old")), ":1");
    }
    let change = json!({ "add": ["new"], "remove": ["old"] });
    let updates: Vec<_> =
        keys.iter().map(|key| json!({ "key": key, "change_set": change })).collect();
    let failing = json!({ "key": "tags-0", "check": { "absent": true } });
    transact(node, &[updates.clone(), vec![failing]].concat(), 412);
    assert_eq!(members(node, "tags-2"), json!(["old"]));
    transact(node, &updates, 200);
    for key in &keys {
        assert_eq!(members(node, key), json!(["new"]), "{key}");
        assert_eq!(redis.call(format!("SPOP {key}")), "new", "{key}");
    }
}

fn check_limits(node: &NodeProcess, redis: &mut RespConnection) {
    let add = |count: u32| {
        let add: Vec<String> = (0..count).map(|number| number.to_string()).collect();
        [json!({ "key": "large", "change_set": { "add": add } })]
    };
    let rejected = transact(node, &add(10_001), 400);
    assert!(rejected["error"].to_string().contains("at most 10000 set elements"), "{rejected}");
    transact(node, &add(10_000), 200);
    assert_eq!(members(node, "large").as_array().map(Vec::len), Some(10_000));

    // A set that a get cannot return can still be updated, and read in pages.
    assert_eq!(redis.call("SADD large more"), ":1");
    assert_eq!(redis.call(b"SADD binary \xff"), ":1");
    for (key, len) in [("large", 10_002), ("binary", 2)] {
        run_expecting_failure(node, &format!("get {key} -k {NAME}"), "coterie elements");
        run(node, &format!("get --exists {key}"));
        run(node, &format!("update {key} --add last"));
        assert_eq!(run(node, &format!("elements {key}")).lines().count(), len);
    }
}

fn check_strings_and_wrong_types(node: &NodeProcess, redis: &mut RespConnection) {
    run(node, "increment n 4");
    assert_eq!(redis.call("INCR n"), ":5");
    run(node, "put --append n 0");
    assert_eq!(redis.call("APPEND n 0"), ":3");
    run(node, "increment n 1");
    assert_eq!(run(node, "get n"), "501");

    assert_eq!(redis.call("HSET hash field value"), ":1");
    for key in ["n", "hash"] {
        run_expecting_failure(node, &format!("update {key} --add a -k {NAME}"), "not a set");
    }
    run(node, "update set --add a");
    for command in ["put --append set x", "increment set 1"] {
        run_expecting_failure(node, &format!("{command} -k {NAME}"), "requires a string");
    }
    let reply = format!("{:?}", redis.call("INCR set"));
    assert!(reply.contains("WRONGTYPE"), "{reply}");
}
