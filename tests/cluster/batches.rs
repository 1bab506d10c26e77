//! Batches: every item with its own outcome, within limits of count and bytes.

use coterie::proto::v1::{self, batch_get_result, batch_put_item};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::harness::{Cluster, Grpc, NodeProcess};

fn item(key: &str, value: &str) -> v1::BatchPutItem {
    let data = Some(batch_put_item::Data::Value(value.to_owned()));
    v1::BatchPutItem { key: key.to_owned(), data, ttl_ms: None }
}

fn put(grpc: &Grpc, items: Vec<v1::BatchPutItem>) -> Result<Vec<v1::BatchPutResult>, Status> {
    let request = v1::BatchPutRequest { items, ..v1::BatchPutRequest::default() };
    Ok(grpc.wait(grpc.kv().batch_put(request))?.into_inner().results)
}

fn get(grpc: &Grpc, keys: &[&str]) -> Result<Vec<v1::BatchGetResult>, Status> {
    let keys = keys.iter().map(|&key| key.to_owned()).collect();
    let request = v1::BatchGetRequest { keys, ..v1::BatchGetRequest::default() };
    Ok(grpc.wait(grpc.kv().batch_get(request))?.into_inner().results)
}

#[test]
fn results_come_in_the_order_of_the_items_each_with_its_receipt() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc();
    let names: Vec<String> = (0..1000).map(|number| format!("k{number}")).collect();
    let items = names.iter().map(|name| item(name, &format!("value of {name}"))).collect();
    for (result, name) in put(&grpc, items).expect("written").iter().zip(&names) {
        assert_eq!((&result.key, &result.error), (name, &None));
        assert!(!result.receipt.as_ref().expect("a receipt").version.is_empty());
    }
    let keys: Vec<&str> = names.iter().map(String::as_str).collect();
    for (result, name) in get(&grpc, &keys).expect("read").iter().zip(&names) {
        let value = batch_get_result::Data::Value(format!("value of {name}"));
        assert_eq!((&result.key, result.found), (name, true));
        assert_eq!(result.data, Some(value));
    }
}

#[test]
fn one_bad_item_spoils_no_other() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc();
    let absent = v1::BatchPutItem { key: "b".to_owned(), data: None, ttl_ms: None };
    let big = item("c", &"x".repeat((1 << 20) + 1));
    let results = put(&grpc, vec![item("a", "1"), absent, big, item("", "4")]).expect("answered");
    let codes: Vec<&str> = results
        .iter()
        .map(|result| result.error.as_ref().map_or("", |error| error.code.as_str()))
        .collect();
    assert_eq!(codes, ["", "invalid_argument", "too_large", "invalid_argument"]);
    let errors = results.iter().filter_map(|result| result.error.as_ref());
    errors.for_each(|error| assert_eq!(error.outcome, "not-attempted"));
    let read = get(&grpc, &["a", "b", "a"]).expect("answered");
    let found: Vec<bool> = read.iter().map(|result| result.found).collect();
    assert_eq!(found, [true, false, true]);
    assert!(read.iter().all(|result| result.error.is_none() && result.receipt.is_some()));
}

#[test]
fn too_many_items_are_refused_with_limit_and_count() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc();
    let status = get(&grpc, &["k"; 1001]).expect_err("too many");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("batch_keys_max is 1000; got 1001"), "{status:?}");
    let status = put(&grpc, vec![item("k", "v"); 1001]).expect_err("too many");
    assert!(status.message().starts_with("items: batch_keys_max"), "{status:?}");
    assert!(get(&grpc, &[]).expect("nothing asked").is_empty());
}

#[test]
fn a_reply_stays_within_what_clients_take_and_says_what_it_left_out() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc();
    let names: Vec<String> = (0..8).map(|number| format!("big{number}")).collect();
    for name in &names {
        let results = put(&grpc, vec![item(name, &"x".repeat(1 << 20))]).expect("written");
        assert_eq!(results[0].error, None);
    }
    let keys: Vec<&str> = names.iter().map(String::as_str).collect();
    // The client's own limit is 4 MiB, which this call would break if the server did not mind it.
    let results = get(&grpc, &keys).expect("a reply that fits");
    let found = results.iter().filter(|result| result.found).count();
    assert!((1..=4).contains(&found), "{found} values of 1 MiB");
    for error in results.iter().filter_map(|result| result.error.as_ref()) {
        assert_eq!(error.code, "too_large");
        assert!(error.message.starts_with("batch_bytes_max is 4194304 bytes"), "{error:?}");
    }
    assert_eq!(results.iter().filter(|result| result.error.is_some()).count(), 8 - found);
}

/// The results of a batch over HTTP.
pub(crate) fn operate(node: &NodeProcess, keyspace: &str, operations: &Value) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let path = format!("/v1/{keyspace}?op=batch");
    let answer = node.http("POST", &path, &[], body.as_bytes()).expect(200);
    assert_eq!(answer.header("content-type"), "application/json");
    answer.json()["results"].as_array().expect("results").clone()
}

/// One field of each result.
pub(crate) fn each(results: &[Value], field: &str) -> Value {
    results.iter().map(|result| result[field].clone()).collect()
}

#[test]
fn over_http_each_operation_has_the_answer_that_it_has_alone() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    let raw = [("content-type", "application/octet-stream")];
    node.http("PUT", "/kv/raw", &raw, &[0xff]).expect(200);
    let operations = json!([
        { "op": "put", "key": "a", "value": "1" },
        { "op": "get", "key": "a" },
        { "op": "put", "key": "a", "value": "2", "ttl": "30m" },
        { "op": "get", "key": "a" },
        { "op": "delete", "key": "a" },
        { "op": "exists", "key": "a" },
        { "op": "get", "key": "raw" },
        { "op": "exists", "key": "raw" },
        { "op": "append", "key": "b", "value": "x" },
        { "op": "put", "key": "", "value": "x" },
        { "op": "put", "key": "c", "value": "x".repeat((1 << 20) + 1) },
    ]);
    let results = operate(node, "default", &operations);
    let statuses = json!([200, 200, 200, 200, 200, 404, 200, 200, 400, 400, 413]);
    assert_eq!(each(&results, "status"), statuses, "{results:?}");
    assert_eq!(each(&results, "key"), each(operations.as_array().expect("a list"), "key"));
    let values = json!([null, "1", null, "2", null, null, null, null, null, null, null]);
    assert_eq!(each(&results, "value"), values);
    assert_eq!((&results[6]["value_hex"], results[7].get("value_hex")), (&json!("ff"), None));
    assert!(results[3]["expires_at_ms"].is_u64(), "{results:?}");
    let codes = json!(["not_found", null, null, "not_available", "invalid_argument", "too_large"]);
    assert_eq!(each(&results[5..], "code"), codes);
    assert_eq!(each(&results[8..], "outcome"), json!(vec!["not-attempted"; 3]));
    // The receipt of each, also where there is no value.
    assert!(results[..8].iter().all(|it| it["required"] == 2 && it["version"].is_string()));
    let alone = node.get("/kv/a").expect(404).json();
    assert_eq!(
        (&alone["error"], &alone["version"]),
        (&results[5]["error"], &results[5]["version"])
    );
}

#[test]
fn writes_of_one_key_in_a_batch_follow_one_another() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    let names: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let write = |name: &String| json!({ "op": "put", "key": "k", "value": name });
    let results = operate(node, "default", &names.iter().map(write).collect());
    let versions: Vec<&str> =
        results.iter().map(|it| it["version"].as_str().expect("a version")).collect();
    assert!(versions.is_sorted(), "{versions:?}");
    assert_eq!(node.get("/kv/k").expect(200).json()["value"], "19");
    let items = names.iter().map(|name| item("k", name)).collect();
    put(&node.grpc(), items).expect("written");
    assert_eq!(node.get("/kv/k").expect(200).json()["value"], "19");
}

#[test]
fn a_batch_over_http_that_is_not_clear_changes_nothing() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let put = r#"{"op":"put","key":"k","value":"v"}"#;
    let sound = format!(r#"{{"operations":[{put}]}}"#);
    let unclear = format!(r#"{{"operations":[{put},{{"op":"putt","key":"k"}}]}}"#);
    let tag = ("if-match", "*");
    let none = ("accept", "*/*");
    for (query, header, body, said) in [
        ("?op=batch", none, &unclear, r#"operations: [1] is {"key":"k","op":"putt"}: unknown"#),
        ("?op=all", none, &sound, "op: \"all\" is unknown; use one of batch"),
        ("?op=batch&w=2", none, &sound, "query: \"w\" is not a parameter here; a batch takes op"),
        ("?op=batch", tag, &sound, "if-match: belongs to one key; a batch takes none"),
    ] {
        let path = format!("/v1/default{query}");
        let refused = node.http("POST", &path, &[header], body.as_bytes()).expect(400).json();
        let error = refused["error"].as_str().expect("text");
        assert!(error.starts_with(said), "{query}: {error}");
    }
    node.get("/kv/k").expect(404);
}

#[test]
fn a_reply_over_http_stays_within_its_limit_and_writes_go_on() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let names: Vec<String> = (0..8).map(|number| format!("big{number}")).collect();
    for name in &names {
        node.put(&format!("/kv/{name}"), &"x".repeat(1 << 20)).expect(200);
    }
    let mut operations: Vec<Value> =
        names.iter().map(|name| json!({ "op": "get", "key": name })).collect();
    operations.push(json!({ "op": "put", "key": "small", "value": "v" }));
    let results = operate(node, "default", &operations.into());
    let (reads, writes) = results.split_at(names.len());
    let found = reads.iter().filter(|it| it["status"] == 200).count();
    assert!((1..=4).contains(&found), "{found} values of 1 MiB");
    assert_eq!(reads.iter().filter(|it| it["code"] == "too_large").count(), 8 - found);
    assert_eq!(each(writes, "status"), json!([200]));
}
