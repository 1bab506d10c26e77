//! Tests of strong keyspaces over gRPC.

use bytes::Bytes;
use coterie_proto::v1::{self, append_request, condition, operation};
use coterie_test_support::harness::{Cluster, GrpcClients, run_coterie_cli};
use tonic::{Code, Status};

use crate::grpc::{get_request, key_exists_via_grpc_and_cli, put_text_request};
use crate::strong::{NAME, start_cluster_with_strong_keyspace};

fn append_request_for(keyspace: &str, key: &str, suffix: &str) -> v1::AppendRequest {
    let data = Some(append_request::Data::Value(suffix.to_owned()));
    let key = key.to_owned();
    let keyspace = keyspace.to_owned();
    v1::AppendRequest { key, data, keyspace, ..v1::AppendRequest::default() }
}

fn condition_expecting(expect: condition::Expect) -> Option<v1::Condition> {
    Some(v1::Condition { expect: Some(expect) })
}

fn compare_and_set(
    grpc: &GrpcClients,
    key: &str,
    condition: Option<v1::Condition>,
    new_value: Option<&str>,
) -> Result<v1::Receipt, Status> {
    let keyspace = NAME.to_owned();
    let receipt = if let Some(value) = new_value {
        let request = v1::PutRequest { keyspace, condition, ..put_text_request(key, value) };
        grpc.block_on(grpc.kv().put(request))?.into_inner().receipt
    } else {
        let key = key.to_owned();
        let request = v1::DeleteRequest { key, keyspace, condition, ..Default::default() };
        grpc.block_on(grpc.kv().delete(request))?.into_inner().receipt
    };
    Ok(receipt.expect("a receipt"))
}

fn read_key(grpc: &GrpcClients, key: &str) -> Result<v1::GetResponse, Status> {
    let request = v1::GetRequest { keyspace: NAME.to_owned(), ..get_request(key) };
    Ok(grpc.block_on(grpc.kv().get(request))?.into_inner())
}

fn delete_key(grpc: &GrpcClients, key: &str) -> v1::Receipt {
    let key = key.to_owned();
    let keyspace = NAME.to_owned();
    let request = v1::DeleteRequest { key, keyspace, ..Default::default() };
    let reply = grpc.block_on(grpc.kv().delete(request)).expect("deleted").into_inner();
    reply.receipt.expect("a receipt")
}

fn run_transaction(
    grpc: &GrpcClients,
    operations: Vec<v1::Operation>,
) -> Result<v1::TransactResponse, Status> {
    let request = v1::TransactRequest { keyspace: NAME.to_owned(), operations, session: None };
    Ok(grpc.block_on(grpc.kv().transact(request))?.into_inner())
}

fn transaction_operation(key: &str, action: operation::Action) -> v1::Operation {
    v1::Operation { key: key.to_owned(), action: Some(action), ..Default::default() }
}

/// Asserts that `result` failed with the given gRPC code and Coterie error code.
#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(
    result: Result<T, Status>,
    code: Code,
    error_code: &str,
) -> Status {
    let status = result.expect_err("the request must be rejected");
    assert_eq!(status.code(), code, "{status:?}");
    assert_eq!(status.metadata().get("coterie-code").expect("a trailer"), error_code, "{status:?}");
    status
}

#[test]
fn strong_keyspace_operations_work_over_grpc() {
    let cluster = start_cluster_with_strong_keyspace();
    check_writes_are_visible_on_every_node(&cluster);
    check_compare_and_set(&cluster);
    check_every_write_takes_a_ttl(&cluster);
    check_retried_write_is_deduplicated(&cluster);
    check_session_spans_keys(&cluster);
    check_transactions_are_atomic(&cluster);
    check_batch_requests(&cluster);
    check_unsupported_requests_are_rejected(&cluster);
}

fn check_writes_are_visible_on_every_node(cluster: &Cluster) {
    let clients: Vec<GrpcClients> = cluster.nodes.iter().map(|node| node.grpc_clients()).collect();
    let addresses: Vec<String> =
        cluster.nodes.iter().map(|node| node.spec.client_address.to_string()).collect();
    for (number, grpc) in clients.iter().enumerate() {
        let key = format!("grpc-{number}");
        let put = v1::PutRequest { keyspace: NAME.to_owned(), ..put_text_request(&key, "a") };
        let reply = grpc.block_on(grpc.kv().put(put)).expect("written");
        let leader = reply.metadata().get("coterie-leader").expect("a leader");
        assert!(addresses.iter().any(|address| leader == address.as_str()), "{leader:?}");
        let appended =
            grpc.block_on(grpc.kv().append(append_request_for(NAME, &key, "b"))).expect("appended");
        assert_eq!(appended.into_inner().size_bytes, 2);
        for other in &clients {
            let read = read_key(other, &key).expect("read");
            assert_eq!(read.data, Some(v1::get_response::Data::Value("ab".to_owned())));
            let receipt = read.receipt.expect("a receipt");
            assert_eq!(receipt.consistency(), v1::Consistency::Linearizable);
            assert_eq!(receipt.leader.map(|leader| leader.len()), Some(16));
        }
        assert!(key_exists_via_grpc_and_cli(&cluster.nodes[number], NAME, &key));
        assert_ne!(delete_key(grpc, &key).version, "");
        assert!(!key_exists_via_grpc_and_cli(&cluster.nodes[number], NAME, &key));
        let status = assert_rejected(read_key(&clients[0], &key), Code::NotFound, "not_found");
        assert!(status.metadata().contains_key("coterie-leader"), "{status:?}");
        let deleted = status.metadata().get("coterie-context").expect("a version").clone();
        assert_eq!(
            delete_key(&clients[0], &key).version,
            "",
            "deleting a missing key must not create a version"
        );
        let status = assert_rejected(read_key(&clients[0], &key), Code::NotFound, "not_found");
        assert_eq!(status.metadata().get("coterie-context"), Some(&deleted));
    }
}

/// The CLI uses the Rust client, and therefore gRPC.
fn check_every_write_takes_a_ttl(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    let grpc = node.grpc_clients();
    let expires = |key: &str| {
        let receipt = read_key(&grpc, key).expect("a value").receipt.expect("a receipt");
        receipt.expires_at_ms.is_some()
    };
    for (line, output, has_ttl) in [
        ("put ttl a --expect-absent --ttl 1h", "written", true),
        ("put ttl b --append --ttl none", "appended, new size 2", false),
        ("put ttl c --append --expect-value ab --ttl 1h", "appended, new size 3", true),
        ("put ttl d --print-previous --expect-value abc --ttl 1h", "abc", true),
        ("append-entry ttl-stream a=b --ttl 1h", "", true),
        ("append-entry ttl-stream a=b", "", true),
        ("append-entry ttl-stream a=b --ttl none", "", false),
    ] {
        let args: Vec<&str> = line.split(' ').chain(["-k", NAME]).collect();
        let (code, out, error) = run_coterie_cli(node, &args);
        assert!(code == 0 && out.starts_with(output), "{line}: {out}{error}");
        assert_eq!(expires(args[1]), has_ttl, "{line}");
    }
    let post = |target: &str, body: &str| {
        let path = format!("/v1/kv/{NAME}{target}");
        node.http_request("POST", &path, &[], body.as_bytes()).expect_status(200).json()
    };
    post("/ttl-a?op=append&ttl=1h", r#"{"value":"v"}"#);
    post("/ttl-b?op=append-entry&ttl=1h", r#"{"fields":[{"name":"n","value":"v"}]}"#);
    assert_eq!(post("/ttl-c?op=get-and-set&ttl=1h", r#"{"value":"v"}"#)["existed"], false);
    let batch = r#"{"operations":[{"op":"get-and-set","key":"ttl","value":"e","ttl":"1h"}]}"#;
    assert_eq!(post("?op=batch", batch)["results"][0]["value"], "d");
    assert_eq!(["ttl", "ttl-a", "ttl-b", "ttl-c"].map(expires), [true; 4]);

    let put = v1::PutRequest { keyspace: NAME.to_owned(), ..put_text_request("ttl", "f") };
    let response = grpc.block_on(grpc.kv().put(put)).expect("written").into_inner();
    assert!(!response.existed, "a plain put must not reveal the previous state");
}

fn check_session_spans_keys(cluster: &Cluster) {
    let grpc = cluster.nodes[0].grpc_clients();
    let client = "00000000000000aa".to_owned();
    let append = |sequence| {
        let session = v1::Session {
            client: client.clone(),
            started_ms: 1,
            sequence,
            acknowledged_sequence: 0,
        };
        let key = format!("session-{}", sequence % 20);
        let request =
            v1::AppendRequest { session: Some(session), ..append_request_for(NAME, &key, "x") };
        grpc.block_on(grpc.kv().append(request)).expect("appended").into_inner().size_bytes
    };
    // Append twice to each of twenty keys, then retry every append with its original sequence
    // number. The retries must return the original lengths, which shows that they were not applied
    // again.
    let written: Vec<u64> = (1..=40).map(append).collect();
    assert_eq!(written, [[1; 20], [2; 20]].concat());
    assert_eq!((1..=40).map(append).collect::<Vec<u64>>(), written);
}

fn check_compare_and_set(cluster: &Cluster) {
    let grpc = cluster.nodes[0].grpc_clients();
    let other = cluster.nodes[1].grpc_clients();
    let absent = || condition_expecting(condition::Expect::Absent(true));
    let created = compare_and_set(&grpc, "cas", absent(), Some("1")).expect("created");
    let status = assert_rejected(
        compare_and_set(&other, "cas", absent(), Some("2")),
        Code::FailedPrecondition,
        "condition_failed",
    );
    assert_eq!(status.metadata().get("coterie-outcome").expect("a trailer"), "failed");
    let found = v1::ConditionFailed::from_details(status.details()).expect("a ConditionFailed");
    let version = created.version.clone();
    let value = Bytes::from_static(b"1");
    assert_eq!(
        found,
        v1::ConditionFailed {
            operation_index: 0,
            found: true,
            value_bytes: value,
            version,
            collection: None
        }
    );
    let same = condition_expecting(condition::Expect::Version(created.version));
    compare_and_set(&other, "cas", same.clone(), Some("2")).expect("the version must match");
    let stale = compare_and_set(&grpc, "cas", same, Some("3"));
    assert_rejected(stale, Code::FailedPrecondition, "condition_failed");
    let is_two = condition_expecting(condition::Expect::Value("2".to_owned()));
    compare_and_set(&grpc, "cas", is_two, None).expect("deleted");
    assert_rejected(read_key(&other, "cas"), Code::NotFound, "not_found");
    assert_rejected(
        compare_and_set(&grpc, "cas", Some(v1::Condition::default()), None),
        Code::InvalidArgument,
        "invalid_argument",
    );
}

fn check_retried_write_is_deduplicated(cluster: &Cluster) {
    let session = |sequence| {
        let client = "00000000000000ef".to_owned();
        Some(v1::Session { client, started_ms: 1, sequence, acknowledged_sequence: 0 })
    };
    let request =
        v1::AppendRequest { session: session(1), ..append_request_for(NAME, "once", "x") };
    let mut versions = Vec::new();
    for node in &cluster.nodes {
        let grpc = node.grpc_clients();
        let reply =
            grpc.block_on(grpc.kv().append(request.clone())).expect("a response").into_inner();
        assert_eq!(reply.size_bytes, 1);
        versions.push(reply.receipt.expect("a receipt").version);
    }
    versions.dedup();
    assert_eq!(versions.len(), 1, "{versions:?}");
    let grpc = cluster.nodes[0].grpc_clients();
    let outside_window =
        v1::AppendRequest { session: session(99), ..append_request_for(NAME, "once", "x") };
    let exceeded = grpc.block_on(grpc.kv().append(outside_window));
    assert_rejected(exceeded, Code::FailedPrecondition, "session_window_exceeded");
}

fn check_transactions_are_atomic(cluster: &Cluster) {
    let grpc = cluster.nodes[2].grpc_clients();
    let one = Bytes::from_static(b"1");
    let present = v1::Condition { expect: Some(condition::Expect::Present(true)) };
    let operations = |condition: v1::Condition| {
        vec![
            transaction_operation("{t}a", operation::Action::PutBytes(one.clone())),
            transaction_operation("{t}b", operation::Action::AppendBytes(one.clone())),
            transaction_operation("{t}c", operation::Action::Check(condition)),
        ]
    };
    let status = assert_rejected(
        run_transaction(&grpc, operations(present)),
        Code::FailedPrecondition,
        "condition_failed",
    );
    let found = v1::ConditionFailed::from_details(status.details()).expect("a ConditionFailed");
    assert_eq!((found.operation_index, found.found), (2, false));
    assert_rejected(read_key(&grpc, "{t}a"), Code::NotFound, "not_found");
    let absent = v1::Condition { expect: Some(condition::Expect::Absent(true)) };
    let results = run_transaction(&grpc, operations(absent)).expect("done").results;
    assert_eq!(results.iter().map(|result| result.size_bytes).collect::<Vec<_>>(), [1, 1, 0]);
    assert!(read_key(&grpc, "{t}b").is_ok());
    let cross_shard = (0..101)
        .map(|n| transaction_operation(&format!("apart-{n}"), operation::Action::Delete(true)))
        .collect();
    let status = assert_rejected(
        run_transaction(&grpc, cross_shard),
        Code::InvalidArgument,
        "invalid_argument",
    );
    assert!(status.message().contains("at most 100 keys"), "{status:?}");
}

fn check_batch_requests(cluster: &Cluster) {
    let grpc = cluster.nodes[1].grpc_clients();
    let data = Some(v1::batch_put_item::Data::Value("v".to_owned()));
    let items = vec![v1::BatchPutItem { key: "batched".to_owned(), data, ..Default::default() }];
    let request = |keyspace: &str| v1::BatchPutRequest {
        items: items.clone(),
        keyspace: keyspace.to_owned(),
        ..Default::default()
    };
    let code = |keyspace| {
        let reply = grpc.block_on(grpc.kv().batch_put(request(keyspace))).expect("a response");
        reply.into_inner().results[0].error.clone().map(|error| error.code)
    };
    assert_eq!(code(NAME), None);
    assert_eq!(code("nowhere").as_deref(), Some("unknown_keyspace"));
    let keys = vec!["batched".to_owned()];
    let found = |keyspace: &str| {
        let request = v1::BatchGetRequest {
            keys: keys.clone(),
            keyspace: keyspace.to_owned(),
            ..Default::default()
        };
        grpc.block_on(grpc.kv().batch_get(request)).expect("a response").into_inner().results[0]
            .found
    };
    assert_eq!((found(NAME), found("default")), (true, false));
}

fn check_unsupported_requests_are_rejected(cluster: &Cluster) {
    let grpc = cluster.nodes[0].grpc_clients();
    let append = |keyspace| grpc.block_on(grpc.kv().append(append_request_for(keyspace, "k", "v")));
    assert_rejected(append("nowhere"), Code::NotFound, "unknown_keyspace");
    for keyspace in ["", "default"] {
        let status = assert_rejected(append(keyspace), Code::FailedPrecondition, "not_available");
        assert!(status.message().starts_with("append requires a strong keyspace"), "{status:?}");
    }
    let condition = condition_expecting(condition::Expect::Absent(true));
    let put = v1::PutRequest { condition, ..put_text_request("k", "v") };
    assert_rejected(grpc.block_on(grpc.kv().put(put)), Code::FailedPrecondition, "not_available");
    let stale = v1::GetRequest {
        keyspace: NAME.to_owned(),
        consistency: v1::Consistency::Stale.into(),
        max_staleness_ms: 1000,
        context: "0000000000000001-0000000000000000".to_owned(),
        ..get_request("k")
    };
    assert_rejected(grpc.block_on(grpc.kv().get(stale)), Code::InvalidArgument, "invalid_argument");
    let get = v1::GetRequest { consistency: 1, ..get_request("k") };
    assert_rejected(grpc.block_on(grpc.kv().get(get)), Code::FailedPrecondition, "not_available");
    assert_rejected(grpc.block_on(grpc.kv().get(get_request("k"))), Code::NotFound, "not_found");
}
