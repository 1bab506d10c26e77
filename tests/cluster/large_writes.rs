//! Tests of large values in strong keyspaces.

use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::operation::Action;
use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use futures_util::future::join_all;
use tonic::Code;

use crate::redis::RespConnection;

/// Regression test: a Raft log must be compacted when it takes too many bytes, even if it has few
/// entries. Logs used to be compacted by entry count only, so each group kept up to 256 large
/// values in memory and rewrote them at every checkpoint.
#[test]
fn raft_logs_are_compacted_by_size() {
    let cluster = Cluster::start_with(3, &["--partitions=16", "--request-timeout=20s"]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let headers = [("content-type", "application/octet-stream")];
    let value = vec![7; 400 << 10];
    for _ in 0..40 {
        wait_until("the write succeeds", WAIT_TIMEOUT, || {
            let reply =
                cluster.nodes[0].try_http_request("PUT", "/v1/kv/firm/key", &headers, &value);
            let reply = reply.map_err(|error| error.to_string())?;
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    for node in &cluster.nodes {
        wait_until("the Raft logs are compacted", WAIT_TIMEOUT, || {
            let metrics = node.get("/metrics").expect_status(200).text();
            let bytes =
                metrics.lines().find_map(|line| line.strip_prefix("coterie_group_log_bytes "));
            let bytes: u64 = bytes.expect("the metric").parse().expect("a number");
            if bytes < 5 << 20 { Ok(()) } else { Err(bytes) }
        });
    }
}

/// Regression test: appends used to be admitted by the size of the request. A burst of them could
/// commit so much rewriting that the node rejected all writes for a minute.
#[test]
fn burst_of_appends_to_large_values_is_limited() {
    const VALUE_BYTES: usize = 1_000_000;
    let cluster = Cluster::start_with(1, &["--replication-factor=1", "--request-timeout=60s"]);
    let node = &cluster.nodes[0];
    let create = ["keyspace", "create", "firm", "--mode", "strong", "--shards", "1"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    let keys = || (0..4).map(|number| format!("key{number}"));
    let headers = [("content-type", "application/octet-stream")];
    let value = vec![7; VALUE_BYTES];
    for key in keys() {
        node.http_request("PUT", &format!("/v1/kv/firm/{key}"), &headers, &value)
            .expect_status(200);
    }

    let grpc = node.grpc_clients();
    let append_to_all_keys = async |_: usize| {
        let action = Some(Action::AppendBytes(Bytes::from("x")));
        let append = |key| v1::Operation { key, action: action.clone(), ..Default::default() };
        let keyspace = "firm".to_owned();
        let operations = keys().map(append).collect();
        grpc.kv().transact(v1::TransactRequest { keyspace, operations, session: None }).await
    };
    let results = grpc.block_on(join_all((0..40).map(append_to_all_keys)));
    let accepted = results.iter().filter(|result| result.is_ok()).count();
    // The exact number depends on how many are applied while the others are still arriving.
    assert!((1..40).contains(&accepted), "{accepted} of 40 transactions were accepted");
    for error in results.into_iter().filter_map(Result::err) {
        assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    }

    // The rejected transactions had no effect.
    wait_until("an append is accepted", WAIT_TIMEOUT, || {
        let reply = node.http_request("POST", "/v1/kv/firm/key0?op=append", &headers, b"x");
        if reply.status == 429 {
            return Err(reply.text());
        }
        assert_eq!(reply.expect_status(200).json()["size_bytes"], VALUE_BYTES + accepted + 1);
        Ok(())
    });
}

/// Regression test: a transaction could rewrite 27 large values in one entry, which stopped all other
/// writes on a small node. A transaction with more appends was rejected even if they were tiny.
#[test]
fn transaction_is_limited_by_the_real_size_of_its_writes() {
    const VALUE_BYTES: usize = 1_000_000;
    const LARGE_KEYS: usize = 27;
    let cluster = Cluster::start_with(1, &["--replication-factor=1", "--request-timeout=60s"]);
    let node = &cluster.nodes[0];
    let create = ["keyspace", "create", "firm", "--mode", "strong", "--shards", "16"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    let headers = [("content-type", "application/octet-stream")];
    let value = vec![7; VALUE_BYTES];
    let large: Vec<String> = (0..LARGE_KEYS).map(|number| format!("large{number}")).collect();
    for key in &large {
        node.http_request("PUT", &format!("/v1/kv/firm/{key}"), &headers, &value)
            .expect_status(200);
    }

    let grpc = node.grpc_clients();
    let append_to = |keys: &[String]| {
        let append = |key: &String| v1::Operation {
            key: key.clone(),
            action: Some(Action::AppendBytes(Bytes::from("x"))),
            ..Default::default()
        };
        let operations = keys.iter().map(append).collect();
        let request =
            v1::TransactRequest { keyspace: "firm".to_owned(), operations, session: None };
        grpc.block_on(grpc.kv().transact(request)).map(drop).map_err(|status| status.code())
    };
    assert_eq!(append_to(&large), Err(Code::OutOfRange));
    let mut connection = RespConnection::open(node.spec.client_address);
    assert_eq!(connection.call("SELECT firm"), "+OK");
    // The prepares exceed the node's read budget, so some of them must be resent.
    assert_eq!(connection.call(format!("EXISTS {}", large.join(" "))), ":27");

    let small: Vec<String> = (0..100).map(|number| format!("small{number}")).collect();
    assert_eq!(append_to(&small), Ok(()));
    assert_eq!(append_to(&large[..4]), Ok(()));
    for key in &large[..4] {
        assert_eq!(connection.call(format!("STRLEN {key}")), ":1000001");
    }
}
