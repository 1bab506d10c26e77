//! Records whose updates, deletes, TTLs and restores meet on replicas that have missed each other.

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};

use crate::backups::run_expecting_success;
use crate::expiry::unix_time_ms;

/// Starts nodes that all own every key of the keyspace `r`, and repair nothing in the background.
fn start(nodes: usize, quorum: usize) -> Cluster {
    let arguments = [
        "--partitions=4",
        "--request-timeout=20s",
        "--hint-window=1ms",
        "--anti-entropy-interval=0s",
    ];
    let cluster = Cluster::start_with(nodes, &arguments);
    let create = format!("keyspace create r --merge record -n {nodes} -r {quorum} -w {quorum}");
    run_expecting_success(&cluster.nodes[0], &create);
    cluster.nodes.iter().for_each(|node| wait_until_missing(node, "none?level=all"));
    cluster
}

fn run(node: &NodeProcess, command: &str) -> String {
    run_expecting_success(node, &format!("{command} -k r"))
}

fn read(node: &NodeProcess, key: &str) -> Value {
    node.get(&format!("/v1/kv/r/{key}?level=all")).json()
}

fn wait_until_missing(node: &NodeProcess, key: &str) {
    wait_until("the key is missing", WAIT_TIMEOUT, || {
        let reply = node.try_http_request("GET", &format!("/v1/kv/r/{key}"), &[], b"");
        let body = reply.map_err(|error| error.to_string())?.json();
        if body["code"] == "not_found" { Ok(()) } else { Err(body.to_string()) }
    });
}

#[test]
fn ttls_and_data_survive_a_partition() {
    let mut cluster = start(2, 1);
    let [eu, us] = &mut cluster.nodes[..] else { unreachable!("two nodes") };
    run(eu, "put login old --ttl 1h --level all");
    run(eu, "increment limit --ttl 1ms --level all");
    run(eu, "update account --incr credit=100 --ttl 15s --level all");
    us.kill();
    run(eu, "expire account none");
    run(eu, "delete login");
    run(eu, "increment limit");
    run(eu, "update cart --add jam --ttl 1h");
    eu.kill();

    us.start();
    wait_until_missing(us, "none");
    run(us, "update cart --add tea --ttl 15s");
    let tea_expiry_ms = unix_time_ms() + 15_000;
    run(us, "put login new --ttl 1h");
    run(us, "increment limit");
    run(us, "expire limit 1h");
    wait_until_missing(us, "account");
    run(us, "update account --incr visits=1");
    eu.start();
    wait_until_missing(us, "none?level=all");
    wait_until("the shorter TTL of the cart ends", WAIT_TIMEOUT, || {
        (unix_time_ms() > tea_expiry_ms).then_some(()).ok_or("not yet")
    });

    let found = json!({
        "cart": read(us, "cart")["elements"],
        "account": read(us, "account")["fields"],
        "login expires": read(us, "login")["expires_at_ms"].is_u64(),
        "limit expires": read(us, "limit")["expires_at_ms"].is_u64(),
    });
    let expected = json!({
        "cart": ["jam", "tea"],
        "account": { "credit": 100, "visits": 1 },
        "login expires": true,
        "limit expires": true,
    });
    assert_eq!(found, expected);
}

#[test]
fn expired_window_of_a_counter_does_not_return_after_a_partition() {
    let mut cluster = start(2, 1);
    let [eu, us] = &mut cluster.nodes[..] else { unreachable!("two nodes") };
    us.kill();
    run(eu, "increment hits 100 --ttl 15s");
    eu.kill();

    // This window overlaps both windows of the other node.
    us.start();
    wait_until_missing(us, "none");
    run(us, "increment hits 10 --ttl 1h");
    us.kill();

    eu.start();
    wait_until_missing(eu, "hits");
    run(eu, "increment hits 1 --ttl 1h");
    us.start();
    wait_until_missing(us, "none?level=all");
    assert_eq!(read(us, "hits")["value"], "11");
    let output = run(us, "increment hits 1 --ttl 1h --level all");
    assert!(output.contains("new value 12:"), "{output}");
}

#[test]
fn owner_that_missed_writes_checks_the_current_type() {
    let mut cluster = start(3, 2);
    let [current, _, stale] = &mut cluster.nodes[..] else { unreachable!("three nodes") };
    run(current, "put deleted text --level all");
    stale.kill();
    run(current, "delete deleted");
    run(current, "put live text");
    current.kill();
    stale.start();
    wait_until_missing(stale, "none");
    let add = |key: &str| {
        let path = format!("/v1/kv/r/{key}?op=update");
        stale.http_request("POST", &path, &[], br#"{"add":["x"]}"#).status
    };
    assert_eq!([add("deleted"), add("live")], [200, 409]);
}

#[test]
fn increment_at_one_replica_is_current_if_all_replicas_are_read() {
    let mut cluster = start(2, 1);
    let [current, stale] = &mut cluster.nodes[..] else { unreachable!("two nodes") };
    stale.kill();
    run(current, "increment hits");
    current.kill();
    stale.start();
    current.start();
    wait_until_missing(stale, "none?level=all");
    run_expecting_success(stale, "keyspace alter r -r 2");
    let output = run(stale, "increment hits");
    assert!(output.contains("new value 2:"), "{output}");
}

#[test]
fn restore_does_not_merge_a_forgotten_key_into_its_successor() {
    let cluster = start(1, 1);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    std::fs::create_dir(&destination).expect("a directory");
    run(node, "update user --add roles=admin --incr credit=100 --ttl 1h");
    run(node, &format!("backup create {}", destination.display()));
    // Like reaping, this leaves no trace of the key.
    run_expecting_success(node, "keyspace drop r --yes");
    run_expecting_success(node, "keyspace create r --merge record -n 1");
    run(node, "update user --add roles=guest --incr credit=1");
    run(node, &format!("restore {} --missing", destination.display()));
    let user = read(node, "user");
    assert_eq!(user["fields"], json!({ "roles": ["guest"], "credit": 1 }));
    assert_eq!(user["expires_at_ms"], Value::Null);
    run(node, &format!("restore {} --overwrite --yes", destination.display()));
    let user = read(node, "user");
    assert_eq!(user["fields"], json!({ "roles": ["admin"], "credit": 100 }));
    assert!(user["expires_at_ms"].is_u64(), "{user}");
}

#[test]
fn deleted_counters_do_not_make_a_record_too_large() {
    let cluster = start(2, 2);
    for round in 0..10 {
        let field = round.to_string().repeat(500_000);
        let body = json!({ "operations": [{ "field": field, "increment": 1 }] }).to_string();
        let path = "/v1/kv/r/k?op=update";
        cluster.nodes[0].http_request("POST", path, &[], body.as_bytes()).expect_status(200);
        run(&cluster.nodes[1], "delete k");
    }
}
