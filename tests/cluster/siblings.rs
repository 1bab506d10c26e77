//! Tests of keyspaces that keep concurrent writes as siblings.

use coterie_proto::v1;
use coterie_proto::v1::get_response::Data;
use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::{Value, json};

/// Starts `nodes` nodes, creates a keyspace with the given merge strategy, and waits until every
/// node knows it.
pub(crate) fn start_cluster_with_merge_strategy(nodes: usize, name: &str, merge: &str) -> Cluster {
    let cluster = Cluster::start(nodes);
    let create = ["keyspace", "create", name, "--merge", merge];
    let (code, text, stderr) = run_coterie_cli(&cluster.nodes[0], &create);
    assert!(code == 0 && text.contains(merge), "{text} {stderr}");
    for node in &cluster.nodes {
        wait_until("every node knows the keyspace", WAIT_TIMEOUT, || {
            let listed = node.get(&format!("/v1/kv/{name}"));
            if listed.status == 200 { Ok(()) } else { Err(listed.text()) }
        });
    }
    cluster
}

/// Starts a cluster of `nodes` nodes with a keyspace named `carts` that keeps siblings. The test
/// key has three replicas, so with five nodes, some requests are coordinated by nodes that do not
/// store the key.
fn start_carts_cluster(nodes: usize) -> Cluster {
    start_cluster_with_merge_strategy(nodes, "carts", "siblings")
}

fn put_cart(node: &NodeProcess, value: &str, context: Option<&str>) -> Value {
    let body = json!({ "value": value }).to_string();
    let mut headers = vec![("content-type", "application/json")];
    headers.extend(context.map(|context| ("x-coterie-context", context)));
    node.http_request("PUT", "/v1/kv/carts/k", &headers, body.as_bytes()).expect_status(200).json()
}

fn get_cart(node: &NodeProcess) -> HttpReply {
    node.get("/v1/kv/carts/k")
}

fn sibling_values(reply: &HttpReply) -> Vec<String> {
    let body = reply.json();
    let sibling_values = body["values"].as_array().unwrap_or_else(|| panic!("no values in {body}"));
    sibling_values.iter().map(|value| value["value"].as_str().expect("text").to_owned()).collect()
}

#[test]
fn siblings_remain_until_a_write_observes_them() {
    let cluster = start_carts_cluster(5);
    // A receipt counts the siblings on one owner, so every owner must have the first value.
    let first = cluster.nodes[0].put("/v1/kv/carts/k?level=all", "milk").expect_status(200).json();
    assert_eq!(first["siblings"], 1);
    let second = put_cart(&cluster.nodes[1], "bread", None);
    assert_eq!(second["siblings"], 2);
    assert!(second["context"].is_null(), "the writer has not observed the other sibling: {second}");

    for node in &cluster.nodes {
        let conflict = get_cart(node).expect_status(300);
        assert_eq!(sibling_values(&conflict), ["milk", "bread"]);
        assert_eq!(conflict.header("x-coterie-context"), conflict.json()["context"]);
    }
    let one = cluster.nodes[2].get("/v1/kv/carts/k?one=true").expect_status(409).json();
    assert_eq!(one["code"], "several_siblings", "{one}");

    let context = get_cart(&cluster.nodes[3]).header("x-coterie-context").to_owned();
    let merged = put_cart(&cluster.nodes[3], "milk and bread", Some(&context));
    assert_eq!(merged["siblings"], 1);
    for node in &cluster.nodes {
        assert_eq!(get_cart(node).expect_status(200).json()["value"], "milk and bread");
    }
    // This causal context was read before the merged value was written. The write therefore does
    // not supersede the merged value, and becomes its sibling.
    put_cart(&cluster.nodes[4], "eggs", Some(&context));
    assert_eq!(
        sibling_values(&get_cart(&cluster.nodes[0]).expect_status(300)),
        ["milk and bread", "eggs"]
    );
    // The response to the write of "milk and bread" included a causal context, because that write
    // left no other siblings. A new write with that context must supersede only "milk and bread",
    // and not "eggs", which was written later.
    let write_context = merged["context"].as_str().expect("a context").to_owned();
    put_cart(&cluster.nodes[0], "milk, bread", Some(&write_context));
    assert_eq!(
        sibling_values(&get_cart(&cluster.nodes[1]).expect_status(300)),
        ["eggs", "milk, bread"]
    );
}

#[test]
fn delete_removes_observed_siblings_and_list_counts_them() {
    let cluster = start_carts_cluster(3);
    let node = &cluster.nodes[0];
    let first = put_cart(node, "a", None);
    put_cart(&cluster.nodes[1], "b", None);
    let listed = node.get("/v1/kv/carts?prefix=k").expect_status(200).json();
    let row = &listed["rows"][0];
    assert_eq!(
        (&row["key"], &row["value"], &row["siblings"]),
        (&"k".into(), &"b".into(), &2.into())
    );

    let context = first["context"].as_str().expect("a context");
    let path = format!("/v1/kv/carts/k?context={context}");
    cluster.nodes[2].delete(&path).expect_status(200);
    assert_eq!(get_cart(node).expect_status(200).json()["value"], "b");
    node.delete("/v1/kv/carts/k").expect_status(200);
    let deleted = get_cart(&cluster.nodes[1]).expect_status(404);
    assert_eq!(deleted.json()["siblings"], 0);
    let context = deleted.header("x-coterie-context").to_owned();
    assert!(!context.is_empty(), "a deleted key must still have a context");
    for keys_only in ["", "&keys_only=true"] {
        let listed =
            node.get(&format!("/v1/kv/carts?prefix=k{keys_only}")).expect_status(200).json();
        assert_eq!(listed["rows"], json!([]));
    }
    put_cart(node, "c", Some(&context));
    assert_eq!(get_cart(&cluster.nodes[2]).expect_status(200).json()["value"], "c");
}

#[test]
fn context_from_other_key_or_keyspace_is_rejected() {
    let cluster = start_carts_cluster(1);
    let node = &cluster.nodes[0];
    let receipt = put_cart(node, "a", None);
    let version = receipt["version"].as_str().expect("a version");
    let context = receipt["context"].as_str().expect("a context");
    let cases = [
        (format!("/v1/kv/carts/k?context={version}"), "expected a causal context"),
        (format!("/v1/kv/carts/other?context={context}"), "another key"),
        (format!("/kv/k?context={context}"), "expected a version"),
    ];
    for (path, expected) in cases {
        let rejected = node.get(&path).expect_status(400).json();
        assert!(
            rejected["error"].as_str().is_some_and(|error| error.contains(expected)),
            "{path}: {rejected}"
        );
    }
    let read =
        node.get(&format!("/v1/kv/carts/k?context={context}&level=one")).expect_status(200).json();
    assert_eq!(read["value"], "a");
    let (code, _, stderr) = run_coterie_cli(
        node,
        &["keyspace", "create", "s", "--mode", "strong", "--merge", "siblings"],
    );
    assert!(code != 0 && stderr.contains("merge"), "{stderr}");
}

#[test]
fn key_is_limited_to_fifty_siblings() {
    let cluster = start_carts_cluster(1);
    let node = &cluster.nodes[0];
    for count in 0..50 {
        put_cart(node, &format!("v{count}"), None);
    }
    let body = json!({ "value": "one more" }).to_string();
    let json = [("content-type", "application/json")];
    let rejected = node
        .http_request("PUT", "/v1/kv/carts/k", &json, body.as_bytes())
        .expect_status(409)
        .json();
    assert_eq!(
        (&rejected["code"], &rejected["outcome"]),
        (&"too_many_siblings".into(), &"failed".into())
    );
    let conflict = get_cart(node).expect_status(300);
    assert_eq!(sibling_values(&conflict).len(), 50);
    put_cart(node, "merged", Some(conflict.header("x-coterie-context")));
    assert_eq!(get_cart(node).expect_status(200).json()["value"], "merged");
}

#[test]
fn grpc_client_and_cli_return_all_siblings() {
    let cluster = start_carts_cluster(3);
    let grpc = cluster.nodes[0].grpc_clients();
    let write = |value: &str, context: String| {
        let request = v1::PutRequest {
            key: "k".to_owned(),
            data: Some(v1::put_request::Data::Value(value.to_owned())),
            keyspace: "carts".to_owned(),
            context,
            level: v1::Level::All.into(),
            ..v1::PutRequest::default()
        };
        let put = grpc.block_on(grpc.kv().put(request)).expect("written").into_inner();
        put.receipt.expect("a receipt")
    };
    assert_eq!(write("a", String::new()).siblings, Some(1));
    assert_eq!(write("b", String::new()).siblings, Some(2));
    let request = v1::GetRequest {
        key: "k".to_owned(),
        keyspace: "carts".to_owned(),
        ..v1::GetRequest::default()
    };
    let read = grpc.block_on(grpc.kv().get(request.clone())).expect("read").into_inner();
    assert_eq!((read.values.len(), &read.data), (2, &Some(Data::Value("b".to_owned()))));
    let rejected = grpc.block_on(grpc.kv().get(v1::GetRequest { one: true, ..request }));
    let rejected = rejected.expect_err("the key has two siblings");
    assert_eq!(rejected.metadata().get("coterie-code").expect("an error code"), "several_siblings");

    let (code, text, stderr) =
        run_coterie_cli(&cluster.nodes[1], &["get", "k", "--keyspace", "carts"]);
    assert_eq!((code, text.as_str()), (0, "a\nb\n"), "{stderr}");
    assert!(stderr.contains("2 siblings"), "{stderr}");
    let (code, _, stderr) =
        run_coterie_cli(&cluster.nodes[1], &["get", "k", "--keyspace", "carts", "--one"]);
    assert!(code != 0 && stderr.contains("2 siblings"), "{stderr}");
    // A client that sees only `data` cannot destroy the other sibling.
    let batch = v1::BatchGetRequest {
        keys: vec!["k".to_owned()],
        keyspace: "carts".to_owned(),
        ..v1::BatchGetRequest::default()
    };
    let batch = grpc.block_on(grpc.kv().batch_get(batch)).expect("read").into_inner();
    assert_eq!(batch.results[0].values_context, read.values_context);
    for receipt in [&read.receipt, &batch.results[0].receipt] {
        let context = receipt.as_ref().and_then(|it| it.context.as_deref()).expect("a context");
        for write in [&["put", "k", "b,jam"][..], &["delete", "k"]] {
            let line = [write, &["--keyspace", "carts", "--context", context]].concat();
            let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &line);
            assert!(code != 0 && stderr.contains("several siblings"), "{stderr}");
        }
    }
    let printed = run_coterie_cli(&cluster.nodes[0], &["get", "k", "--keyspace", "carts"]).2;
    assert!(printed.contains(&format!("--context {}", read.values_context)), "{printed}");
    let merge = ["put", "k", "ab", "--keyspace", "carts", "--context", &read.values_context];
    let (code, text, stderr) = run_coterie_cli(&cluster.nodes[2], &merge);
    assert_eq!(code, 0, "{text} {stderr}");

    let address = cluster.nodes[2].spec.client_address;
    let found = grpc.block_on(async {
        let client = coterie_client::Client::builder()
            .nodes([address.to_string()])
            .connect()
            .expect("a client");
        client.keyspace("carts").get("k").await
    });
    let found = found.expect("read").expect("the key must have a value");
    assert_eq!(found.siblings, ["ab"]);
}
