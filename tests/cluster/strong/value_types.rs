//! Tests of integers, sets and expiring values in strong keyspaces.

use std::time::{SystemTime, UNIX_EPOCH};

use coterie_proto::v1::{self, operation};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::{Value, json};
use tonic::Code;

use crate::strong::{NAME, key_path, start_cluster_with_strong_keyspace};

fn post_operation(
    node: &NodeProcess,
    key: &str,
    query: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Value {
    let path = format!("{}?op={query}", key_path(key));
    node.http_request("POST", &path, headers, body.as_bytes()).expect_status(200).json()
}

fn read_as_json(node: &NodeProcess, key: &str) -> Value {
    node.get(&key_path(key)).expect_status(200).json()
}

#[test]
fn strong_keyspaces_support_integers_sets_and_ttls() {
    let cluster = start_cluster_with_strong_keyspace();
    check_increments_count_once(&cluster);
    check_set_operations(&cluster);
    check_values_expire_on_every_node(&cluster);
    check_wrong_type_is_rejected(&cluster);
    check_transaction_with_mixed_operations(&cluster);
}

fn check_increments_count_once(cluster: &Cluster) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(|| {
                (0..10).for_each(|_| drop(post_operation(node, "sum", "increment&by=3", &[], "")))
            });
        }
    });
    let session = [("coterie-session", "00000000000000ad@1/1")];
    for node in [first, second, third] {
        let result = post_operation(node, "sum", "increment", &session, "");
        assert_eq!(result["value"], "91", "a retried increment must count once");
    }
    let (code, text, stderr) = run_coterie_cli(second, &["increment", "sum", "-100", "-k", NAME]);
    assert!(code == 0 && text.starts_with("incremented, new value -9: version"), "{text} {stderr}");
    assert_eq!(read_as_json(third, "sum")["value"], "-9");
    let grpc = first.grpc_clients();
    let key = "sum".to_owned();
    let keyspace = NAME.to_owned();
    let request = v1::IncrementRequest { key, keyspace, by: Some(10), ..Default::default() };
    assert_eq!(grpc.block_on(grpc.kv().increment(request)).expect("counted").into_inner().total, 1);
}

fn check_set_operations(cluster: &Cluster) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let changed = post_operation(first, "tags", "update", &[], r#"{"add":["red","green"]}"#);
    assert_eq!(changed["size"], 2, "{changed}");
    let changed =
        post_operation(second, "tags", "update", &[], r#"{"add":["blue"],"remove":["red"]}"#);
    assert_eq!(changed["size"], 2, "{changed}");
    assert_eq!(read_as_json(third, "tags")["elements"], json!(["blue", "green"]));
    let listed = third.get(&format!("/v1/kv/{NAME}?prefix=tags")).expect_status(200).json();
    let row = &listed["rows"][0];
    assert_eq!(row["collection"], json!({ "type": "set", "length": 2 }));
    let line =
        ["update", "tags", "-k", NAME, "--remove-element", "green", "--remove-element", "blue"];
    let (code, text, stderr) = run_coterie_cli(first, &line);
    assert!(code == 0 && text.starts_with("updated, new size 0: version"), "{text} {stderr}");
    second.get(&key_path("tags")).expect_status(404);
}

fn check_values_expire_on_every_node(cluster: &Cluster) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let long = first.put(&format!("{}?ttl=1h", key_path("long")), "v").expect_status(200).json();
    assert!(long["expires_at_ms"].is_u64(), "{long}");
    assert_eq!(read_as_json(second, "long")["expires_at_ms"], long["expires_at_ms"]);
    post_operation(third, "long", "append", &[], r#"{"value":"w"}"#);
    let later = read_as_json(second, "long");
    assert_eq!((&later["value"], &later["expires_at_ms"]), (&json!("vw"), &long["expires_at_ms"]));
    first.put(&key_path("long"), "stays").expect_status(200);
    assert_eq!(read_as_json(second, "long").get("expires_at_ms"), None);

    let (code, text, stderr) =
        run_coterie_cli(first, &["put", "short", "v", "--ttl", "50ms", "-k", NAME]);
    assert!(code == 0 && text.contains(", expires at "), "{text} {stderr}");
    wait_until("the value has expired", WAIT_TIMEOUT, || {
        let read = second.get(&key_path("short"));
        if read.status == 404 { Ok(()) } else { Err(read.text()) }
    });
    for node in &cluster.nodes {
        node.get(&key_path("short")).expect_status(404);
        let listed = node.get(&format!("/v1/kv/{NAME}?prefix=short")).expect_status(200).json();
        assert_eq!(listed["rows"], json!([]));
    }
    let absent = [("if-none-match", "*"), ("content-type", "application/octet-stream")];
    third.http_request("PUT", &key_path("short"), &absent, b"again").expect_status(200);
    let rejected =
        third.put(&format!("{}?ttl=0s", key_path("short")), "v").expect_status(400).json();
    assert!(
        rejected["error"].as_str().is_some_and(|error| error.starts_with("ttl: must be between")),
        "{rejected}"
    );
}

fn check_wrong_type_is_rejected(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    node.put(&key_path("text"), "one").expect_status(200);
    let rejected =
        node.http_request("POST", &format!("{}?op=increment", key_path("text")), &[], b"");
    let body = rejected.expect_status(409).json();
    assert_eq!(json!([body["code"], body["outcome"]]), json!(["wrong_value", "failed"]));
    let grpc = node.grpc_clients();
    let key = "text".to_owned();
    let keyspace = NAME.to_owned();
    let add = vec!["a".to_owned()];
    let request = v1::UpdateRequest { key, keyspace, add, ..Default::default() };
    let status = grpc.block_on(grpc.kv().update(request)).expect_err("the value is not a set");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    assert!(status.message().contains("the value is not a set"), "{status:?}");
    assert_eq!(read_as_json(node, "text")["value"], "one");
}

fn check_transaction_with_mixed_operations(cluster: &Cluster) {
    let grpc = cluster.nodes[1].grpc_clients();
    let operation = |key: &str, action| v1::Operation {
        key: format!("{{s}}{key}"),
        action: Some(action),
        ..Default::default()
    };
    let set = |add: &[&str]| {
        let add = add.iter().map(|element| (*element).to_owned()).collect();
        operation::Action::ChangeSet(v1::SetChange { add, ..Default::default() })
    };
    let operations = vec![operation("n", operation::Action::ExpiresAtMs(u64::MAX))];
    let request = v1::TransactRequest { keyspace: NAME.to_owned(), operations, session: None };
    let status = grpc.block_on(grpc.kv().transact(request)).expect_err("beyond the TTL limit");
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    let body = json!({ "operations": [{ "key": "n", "expires_at_ms": u64::MAX }] }).to_string();
    let path = format!("/v1/kv/{NAME}");
    cluster.nodes[0].http_request("POST", &path, &[], body.as_bytes()).expect_status(400);

    #[expect(clippy::disallowed_methods, reason = "real nodes use the real clock")]
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970");
    let expiry_ms = (now.as_secs() + 3600) * 1000;
    let operations = vec![
        operation("n", operation::Action::Add(5)),
        operation("n", operation::Action::ExpiresAtMs(expiry_ms)),
        operation("n", operation::Action::ReplaceBytes("7".into())),
        operation("n", operation::Action::Read(true)),
        operation("s", set(&["a", "b"])),
        operation("s", operation::Action::Read(true)),
    ];
    let request = v1::TransactRequest { keyspace: NAME.to_owned(), operations, session: None };
    let done = grpc.block_on(grpc.kv().transact(request)).expect("done").into_inner().results;
    assert_eq!(done.iter().map(|result| result.count).collect::<Vec<_>>(), [5, 0, 0, 0, 2, 0]);
    assert_eq!(done[3].previous.as_deref(), Some(&b"7"[..]));
    assert_eq!(done[3].expires_at_ms, Some(expiry_ms), "the replace must keep the expiry");
    assert_eq!(
        done[5].collection,
        Some(v1::Collection { r#type: v1::CollectionType::Set.into(), length: 2 })
    );
    assert_eq!(read_as_json(&cluster.nodes[0], "%7Bs%7Ds")["elements"], json!(["a", "b"]));
    let operations =
        r#"{"operations":[{"key":"{s}n","read":true},{"key":"{s}n","expires_at_ms":0}]}"#;
    let reply = cluster.nodes[2].http_request(
        "POST",
        &format!("/v1/kv/{NAME}"),
        &[],
        operations.as_bytes(),
    );
    let results = reply.expect_status(200).json()["results"].clone();
    let expected = json!([
        {"existed": true, "size_bytes": 1, "value": "7", "expires_at_ms": expiry_ms},
        {"existed": true, "size_bytes": 1},
    ]);
    assert_eq!(results, expected);
}
