//! Batch requests: per-item results, and limits on item count and size.

use coterie_proto::v1::{self, batch_get_result, batch_put_item};
use coterie_test_support::harness::{Cluster, GrpcClients, NodeProcess};
use serde_json::{Value, json};
use tonic::{Code, Status};

fn batch_put_text_item(key: &str, value: &str) -> v1::BatchPutItem {
    let data = Some(batch_put_item::Data::Value(value.to_owned()));
    v1::BatchPutItem { key: key.to_owned(), data, ..Default::default() }
}

fn batch_put(
    grpc: &GrpcClients,
    items: Vec<v1::BatchPutItem>,
) -> Result<Vec<v1::BatchPutResult>, Status> {
    let request = v1::BatchPutRequest { items, ..v1::BatchPutRequest::default() };
    Ok(grpc.block_on(grpc.kv().batch_put(request))?.into_inner().results)
}

fn batch_get(grpc: &GrpcClients, keys: &[&str]) -> Result<Vec<v1::BatchGetResult>, Status> {
    let keys = keys.iter().map(|&key| key.to_owned()).collect();
    let request = v1::BatchGetRequest { keys, ..v1::BatchGetRequest::default() };
    Ok(grpc.block_on(grpc.kv().batch_get(request))?.into_inner().results)
}

#[test]
fn batch_results_are_in_item_order_with_receipts() {
    // The timeout applies to a whole batch, and the default is too short for a busy machine.
    let cluster = Cluster::start_with(1, &["--request-timeout=20s"]);
    let grpc = cluster.nodes[0].grpc_clients();
    let names: Vec<String> = (0..1000).map(|number| format!("k{number}")).collect();
    let items =
        names.iter().map(|name| batch_put_text_item(name, &format!("value of {name}"))).collect();
    for (result, name) in batch_put(&grpc, items).expect("written").iter().zip(&names) {
        assert_eq!((&result.key, &result.error), (name, &None));
        assert!(!result.receipt.as_ref().expect("a receipt").version.is_empty());
    }
    let keys: Vec<&str> = names.iter().map(String::as_str).collect();
    for (result, name) in batch_get(&grpc, &keys).expect("read").iter().zip(&names) {
        let value = batch_get_result::Data::Value(format!("value of {name}"));
        assert_eq!((&result.key, result.found), (name, true));
        assert_eq!(result.data, Some(value));
    }
}

#[test]
fn invalid_batch_item_does_not_affect_other_items() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let absent = v1::BatchPutItem { key: "b".to_owned(), data: None, ..Default::default() };
    let big = batch_put_text_item("c", &"x".repeat((1 << 20) + 1));
    let results = batch_put(
        &grpc,
        vec![batch_put_text_item("a", "1"), absent, big, batch_put_text_item("", "4")],
    )
    .expect("the batch succeeds");
    let codes: Vec<&str> = results
        .iter()
        .map(|result| result.error.as_ref().map_or("", |error| error.code.as_str()))
        .collect();
    assert_eq!(codes, ["", "invalid_argument", "too_large", "invalid_argument"]);
    let errors = results.iter().filter_map(|result| result.error.as_ref());
    errors.for_each(|error| assert_eq!(error.outcome().name(), "not-attempted"));
    let read = batch_get(&grpc, &["a", "b", "a"]).expect("the batch succeeds");
    let found: Vec<bool> = read.iter().map(|result| result.found).collect();
    assert_eq!(found, [true, false, true]);
    assert!(read.iter().all(|result| result.error.is_none() && result.receipt.is_some()));
}

#[test]
fn batch_with_too_many_items_is_rejected_with_limit_and_count() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let status = batch_get(&grpc, &["k"; 1001]).expect_err("too many");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("--max-batch-keys is 1000, got 1001"), "{status:?}");
    let status = batch_put(&grpc, vec![batch_put_text_item("k", "v"); 1001]).expect_err("too many");
    assert!(status.message().starts_with("items: too many items: --max-batch-keys"), "{status:?}");
    assert!(batch_get(&grpc, &[]).expect("an empty batch succeeds").is_empty());
}

#[test]
fn oversized_batch_reply_reports_omitted_values() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let names: Vec<String> = (0..8).map(|number| format!("big{number}")).collect();
    for name in &names {
        let results = batch_put(&grpc, vec![batch_put_text_item(name, &"x".repeat(1 << 20))])
            .expect("written");
        assert_eq!(results[0].error, None);
    }
    let keys: Vec<&str> = names.iter().map(String::as_str).collect();
    // The client's message limit is 4 MiB, so this call fails unless the server limits its reply.
    let results = batch_get(&grpc, &keys).expect("a reply that fits");
    let found = results.iter().filter(|result| result.found).count();
    assert!((1..=4).contains(&found), "{found} values of 1 MiB");
    for error in results.iter().filter_map(|result| result.error.as_ref()) {
        assert_eq!(error.code, "too_large");
        assert!(
            error.message.contains("exceeds the batch size limit (4194304 bytes)"),
            "{error:?}"
        );
    }
    assert_eq!(results.iter().filter(|result| result.error.is_some()).count(), 8 - found);
}

/// Sends a batch over HTTP and returns its results.
pub(crate) fn send_http_batch(
    node: &NodeProcess,
    keyspace: &str,
    operations: &Value,
) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let path = format!("/v1/kv/{keyspace}?op=batch");
    let response = node.http_request("POST", &path, &[], body.as_bytes()).expect_status(200);
    assert_eq!(response.header("content-type"), "application/json");
    response.json()["results"].as_array().expect("results").clone()
}

/// Returns a JSON array with the value of `field` from each batch result.
pub(crate) fn field_of_each_result(results: &[Value], field: &str) -> Value {
    results.iter().map(|result| result[field].clone()).collect()
}

#[test]
fn http_batch_results_match_single_requests() {
    let cluster = Cluster::start_with(3, &["--request-timeout=8s"]);
    let node = &cluster.nodes[0];
    let raw = [("content-type", "application/octet-stream")];
    node.http_request("PUT", "/kv/raw", &raw, &[0xff]).expect_status(200);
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
    let results = send_http_batch(node, "default", &operations);
    let statuses = json!([200, 200, 200, 200, 200, 404, 200, 200, 400, 400, 413]);
    assert_eq!(field_of_each_result(&results, "status"), statuses, "{results:?}");
    assert_eq!(
        field_of_each_result(&results, "key"),
        field_of_each_result(operations.as_array().expect("a list"), "key")
    );
    let values = json!([null, "1", null, "2", null, null, null, null, null, null, null]);
    assert_eq!(field_of_each_result(&results, "value"), values);
    assert_eq!((&results[6]["value_hex"], results[7].get("value_hex")), (&json!("ff"), None));
    assert!(results[3]["expires_at_ms"].is_u64(), "{results:?}");
    let codes = json!(["not_found", null, null, "not_available", "invalid_argument", "too_large"]);
    assert_eq!(field_of_each_result(&results[5..], "code"), codes);
    assert_eq!(field_of_each_result(&results[8..], "outcome"), json!(vec!["not-attempted"; 3]));
    // The first eight operations were valid and were executed, so each of their results must report
    // the quorum size and a version. This includes the `exists` check of the deleted key.
    assert!(
        results[..8].iter().all(|result| result["required"] == 2 && result["version"].is_string())
    );
    let single = node.get("/kv/a").expect_status(404).json();
    assert_eq!(
        (&single["error"], &single["version"]),
        (&results[5]["error"], &results[5]["version"])
    );
}

#[test]
fn batch_writes_to_one_key_are_applied_in_order() {
    let cluster = Cluster::start_with(3, &["--request-timeout=8s"]);
    let node = &cluster.nodes[0];
    let names: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let write = |name: &String| json!({ "op": "put", "key": "k", "value": name });
    let results = send_http_batch(node, "default", &names.iter().map(write).collect());
    let versions: Vec<&str> =
        results.iter().map(|result| result["version"].as_str().expect("a version")).collect();
    assert!(versions.is_sorted(), "{versions:?}");
    assert_eq!(node.get("/kv/k").expect_status(200).json()["value"], "19");
    let items = names.iter().map(|name| batch_put_text_item("k", name)).collect();
    batch_put(&node.grpc_clients(), items).expect("written");
    assert_eq!(node.get("/kv/k").expect_status(200).json()["value"], "19");
}

#[test]
fn malformed_http_batch_changes_nothing() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let put = r#"{"op":"put","key":"k","value":"v"}"#;
    let valid = format!(r#"{{"operations":[{put}]}}"#);
    let malformed = format!(r#"{{"operations":[{put},{{"op":"putt","key":"k"}}]}}"#);
    let tag = ("if-match", "*");
    let none = ("accept", "*/*");
    for (query, header, body, expected) in [
        ("?op=batch", none, &malformed, "operations: invalid operation at index 1: unknown"),
        ("?op=all", none, &valid, "op: unknown operation \"all\"; use one of batch"),
        (
            "?op=batch&write_quorum=2",
            none,
            &valid,
            "query: unknown parameter \"write_quorum\"; a batch accepts op",
        ),
        ("?op=batch", tag, &valid, "if-match: only applies to single-key requests, not to a batch"),
    ] {
        let path = format!("/v1/kv/default{query}");
        let rejected =
            node.http_request("POST", &path, &[header], body.as_bytes()).expect_status(400).json();
        let error = rejected["error"].as_str().expect("text");
        assert!(error.starts_with(expected), "{query}: {error}");
        assert!(body != &malformed || error.contains(r#"{"key":"k","op":"putt"}"#), "{error}");
    }
    node.get("/kv/k").expect_status(404);
}

#[test]
fn http_batch_executes_writes_after_reaching_reply_size_limit() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let names: Vec<String> = (0..8).map(|number| format!("big{number}")).collect();
    for name in &names {
        node.put(&format!("/kv/{name}"), &"x".repeat(1 << 20)).expect_status(200);
    }
    let mut operations: Vec<Value> =
        names.iter().map(|name| json!({ "op": "get", "key": name })).collect();
    operations.push(json!({ "op": "put", "key": "small", "value": "v" }));
    let results = send_http_batch(node, "default", &operations.into());
    let (reads, writes) = results.split_at(names.len());
    let found = reads.iter().filter(|result| result["status"] == 200).count();
    assert!((1..=4).contains(&found), "{found} values of 1 MiB");
    assert_eq!(reads.iter().filter(|result| result["code"] == "too_large").count(), 8 - found);
    assert_eq!(field_of_each_result(writes, "status"), json!([200]));
}
