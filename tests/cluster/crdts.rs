//! Tests of counter and set keyspaces (CRDTs).

use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::{Value, json};

use crate::grpc::key_exists_via_grpc_and_cli;
use crate::siblings::start_cluster_with_merge_strategy;

/// Starts five nodes, so that some are not replicas of a given key, and creates a keyspace with the
/// given merge strategy.
fn start_with_keyspace(name: &str, merge: &str) -> Cluster {
    start_cluster_with_merge_strategy(5, name, merge)
}

fn increment_counter(node: &NodeProcess, query: &str) -> Value {
    node.http_request("POST", &format!("/v1/hits/home?op=increment{query}"), &[], b"")
        .expect_status(200)
        .json()
}

fn update_set(node: &NodeProcess, query: &str, body: &Value) -> Value {
    let path = format!("/v1/tags/k?op=update{query}");
    node.http_request("POST", &path, &[], body.to_string().as_bytes()).expect_status(200).json()
}

fn read_set_elements(node: &NodeProcess) -> Value {
    node.get("/v1/tags/k").expect_status(200).json()["elements"].clone()
}

#[test]
fn increments_through_all_nodes_are_counted() {
    let cluster = start_with_keyspace("hits", "counter");
    assert_eq!(increment_counter(&cluster.nodes[0], "")["value"], "1");
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(|| (0..20).for_each(|_| drop(increment_counter(node, "&by=3"))));
        }
    });
    increment_counter(&cluster.nodes[4], "&by=-1&w=3");
    for node in &cluster.nodes {
        let read = node.get("/v1/hits/home").expect_status(200);
        assert_eq!(read.json()["value"], "300");
        assert_eq!(read.header("x-coterie-context"), read.json()["context"]);
    }
    let listed = cluster.nodes[1].get("/v1/hits").expect_status(200).json();
    assert_eq!(listed["rows"][0]["value"], "300", "{listed}");

    let node = &cluster.nodes[2];
    let (code, text, stderr) = run_coterie_cli(node, &["increment", "home", "-100", "-k", "hits"]);
    assert!(
        code == 0 && text.starts_with("incremented, new value 200: version"),
        "{text} {stderr}"
    );
    let (code, text, _) = run_coterie_cli(node, &["get", "home", "-k", "hits"]);
    assert_eq!((code, text.trim()), (0, "200"));
    let grpc = node.grpc_clients();
    let keyspace = "hits".to_owned();
    let key = "home".to_owned();
    let by = Some(7);
    let request = v1::IncrementRequest { keyspace, key, by, ..Default::default() };
    let response = grpc.block_on(grpc.kv().increment(request)).expect("a response").into_inner();
    assert_eq!(response.total, 207);
    assert!(key_exists_via_grpc_and_cli(&cluster.nodes[4], "hits", "home"));
    node.delete("/v1/hits/home").expect_status(200);
    cluster.nodes[3].get("/v1/hits/home").expect_status(404);
    assert!(!key_exists_via_grpc_and_cli(&cluster.nodes[4], "hits", "home"));
    assert_eq!(
        increment_counter(&cluster.nodes[1], "&by=2")["value"],
        "2",
        "a deleted counter must restart at zero"
    );
}

#[test]
fn unsupported_counter_operations_are_rejected() {
    let cluster = start_with_keyspace("hits", "counter");
    let node = &cluster.nodes[0];
    increment_counter(node, &format!("&by={}", i64::MAX));
    let overflow =
        node.http_request("POST", "/v1/hits/home?op=increment", &[], b"").expect_status(409).json();
    assert_eq!(
        (&overflow["code"], &overflow["outcome"]),
        (&json!("out_of_range"), &json!("failed"))
    );
    let path = "/v1/hits/home?op=increment";
    let body = node.http_request("POST", path, &[], br#"{"by":5}"#).expect_status(400);
    assert!(body.text().contains("by=5"), "{}", body.text());
    let put = node
        .http_request("PUT", "/v1/hits/home", &[], br#"{"value":"5"}"#)
        .expect_status(400)
        .json();
    assert!(
        put["error"].as_str().is_some_and(|error| error.contains("increment and delete")),
        "{put}"
    );
    let other =
        node.http_request("POST", "/v1/default/k?op=increment", &[], b"").expect_status(400).json();
    assert!(
        other["error"]
            .as_str()
            .is_some_and(|error| error.contains("\"default\" is last-write-wins")),
        "{other}"
    );
    let set = node
        .http_request("POST", "/v1/hits/k?op=update", &[], br#"{"add":["a"]}"#)
        .expect_status(400);
    assert!(set.text().contains("is a counter keyspace"), "{}", set.text());
    let none = node.http_request("POST", "/v1/hits/k?op=update", &[], b"{}").expect_status(400);
    assert!(none.text().contains("specify at least one element"), "{}", none.text());
}

#[test]
fn set_updates_converge_and_concurrent_add_wins_over_remove() {
    let cluster = start_with_keyspace("tags", "set");
    update_set(&cluster.nodes[0], "", &json!({ "add": ["red", "green"] }));
    let read = cluster.nodes[1].get("/v1/tags/k").expect_status(200);
    assert_eq!(read.json()["elements"], json!(["green", "red"]));
    let context = read.header("x-coterie-context").to_owned();
    let changed = update_set(&cluster.nodes[2], "", &json!({ "add": ["blue"], "remove": ["red"] }));
    assert_eq!(changed["size"], 2);
    update_set(&cluster.nodes[3], "", &json!({ "add": ["green"] }));
    // Remove "green" and "blue" with the context of the earlier read. Both must survive, because
    // "blue" was added and "green" was added again after that read, and an add wins over a
    // concurrent remove.
    let late = json!({ "remove": ["green", "blue"] });
    update_set(&cluster.nodes[4], &format!("&context={context}"), &late);
    for node in &cluster.nodes {
        assert_eq!(read_set_elements(node), json!(["blue", "green"]));
    }
    let listed = cluster.nodes[1].get("/v1/tags").expect_status(200).json();
    assert_eq!(listed["rows"][0]["value"], r#"["blue","green"]"#, "{listed}");

    let node = &cluster.nodes[2];
    let line = ["update-set", "k", "-k", "tags", "--add", "a b", "--remove", "green"];
    let (code, text, stderr) = run_coterie_cli(node, &line);
    assert!(code == 0 && text.starts_with("updated, new size 2: version"), "{text} {stderr}");
    let (code, text, _) = run_coterie_cli(node, &["get", "k", "-k", "tags"]);
    assert_eq!((code, text.trim()), (0, r#"["a b","blue"]"#));
    let grpc = node.grpc_clients();
    let keyspace = "tags".to_owned();
    let key = "k".to_owned();
    let request = v1::GetRequest { keyspace, key, ..Default::default() };
    let read = grpc.block_on(grpc.kv().get(request)).expect("a response").into_inner();
    assert_eq!(read.elements, ["a b", "blue"]);
    update_set(&cluster.nodes[0], "", &json!({ "remove": ["blue", "a b"] }));
    cluster.nodes[1].get("/v1/tags/k").expect_status(404);
}

#[test]
fn set_removal_takes_effect_through_node_that_missed_the_addition() {
    let mut cluster = start_with_keyspace("tags", "set");
    update_set(&cluster.nodes[0], "&w=2", &json!({ "add": ["x", "y"] }));
    // For each node in turn: add a set element while the node is down, restart the node, and remove
    // the element with that node as the coordinator.
    for index in 0..cluster.nodes.len() {
        remove_element_through_node_that_missed_it(&mut cluster, index, false);
    }
    // Repeat with a read quorum of 1, so that the coordinator may consult only the replica that
    // missed the addition. The client passes a context that includes the addition, and the removal
    // must still take effect.
    let (code, _, stderr) =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "alter", "tags", "-r", "1"]);
    assert_eq!(code, 0, "{stderr}");
    for index in 0..cluster.nodes.len() {
        remove_element_through_node_that_missed_it(&mut cluster, index, true);
    }
}

/// Stops the node at `index` and adds an element to a set. Then restarts the node and removes the
/// element through it. Checks that the element is gone.
fn remove_element_through_node_that_missed_it(
    cluster: &mut Cluster,
    index: usize,
    with_context: bool,
) {
    let other = (index + 1) % cluster.nodes.len();
    let element = format!("while {index} was away");
    cluster.nodes[index].kill();
    update_set_with_retry(&cluster.nodes[other], "&sloppy=false&w=2", &json!({ "add": [element] }));
    cluster.nodes[index].start();
    cluster.nodes[index].wait_ready();
    let read = cluster.nodes[other].get("/v1/tags/k?r=2").expect_status(200);
    let context = format!("&context={}", read.header("x-coterie-context"));
    let query = if with_context { &context } else { "" };
    update_set_with_retry(&cluster.nodes[index], query, &json!({ "remove": [element] }));
    let remaining = cluster.nodes[other].get("/v1/tags/k?r=2").expect_status(200).json();
    assert_eq!(remaining["elements"], json!(["x", "y"]), "node {index}");
}

/// Retries an update until it succeeds. A quorum may be briefly unavailable after a node stops or
/// starts.
fn update_set_with_retry(node: &NodeProcess, query: &str, body: &Value) {
    let path = format!("/v1/tags/k?op=update{query}");
    wait_until("a quorum accepts the update", WAIT_TIMEOUT, || {
        let response = node.http_request("POST", &path, &[], body.to_string().as_bytes());
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    });
}
