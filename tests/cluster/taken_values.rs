//! A write that removes values and returns them delivers them, or has no effect.

use std::io::Write;
use std::net::TcpStream;

use bytes::Bytes;
use coterie_client::{Client, Transaction};
use coterie_proto::v1::any_request::Request as RequestKind;
use coterie_proto::v1::operation::Action;
use coterie_proto::v1::pipelined_result::Outcome;
use coterie_proto::v1::{self, put_request};
use coterie_test_support::harness::{Cluster, GrpcClients, WAIT_TIMEOUT, wait_until};
use tonic::{Code, Request, Status};

use crate::backups::run_expecting_success;

const MIB: usize = 1 << 20;

/// Keys in one shard, and keys of which two are in the shard of the first and the rest elsewhere.
const KEY_SETS: [[&str; 4]; 2] =
    [["{a}1", "{a}2", "{a}3", "{a}4"], ["{a}5", "{a}6", "{b}7", "{c}8"]];

fn start_node() -> Cluster {
    let cluster = Cluster::start_with(1, &["--partitions=16", "--request-timeout=20s"]);
    run_expecting_success(&cluster.nodes[0], "keyspace create firm --mode strong -n 1 --shards 16");
    cluster
}

fn put_request(key: &str, byte: u8) -> v1::PutRequest {
    let data = Some(put_request::Data::ValueBytes(Bytes::from(vec![byte; MIB])));
    v1::PutRequest { keyspace: "firm".into(), key: key.into(), data, ..Default::default() }
}

fn fill(grpc: &GrpcClients, keys: &[&str]) {
    for key in keys {
        grpc.block_on(grpc.kv().put(put_request(key, b'v'))).expect("written");
    }
}

fn take_request(keys: &[&str], session: Option<v1::Session>) -> v1::TransactRequest {
    let take = |key: &&str| v1::Operation {
        key: (*key).into(),
        action: Some(Action::GetAndDelete(true)),
        ..Default::default()
    };
    v1::TransactRequest {
        keyspace: "firm".into(),
        operations: keys.iter().map(take).collect(),
        session,
    }
}

/// Sends a transaction with `header` as the limit of its response, and returns the sizes of its values.
fn take(
    grpc: &GrpcClients,
    message: v1::TransactRequest,
    header: Option<&str>,
) -> Result<Vec<usize>, Status> {
    let mut request = Request::new(message);
    let mut kv = grpc.kv();
    if let Some(header) = header {
        request.metadata_mut().insert("coterie-max-response-bytes", header.parse().expect("ASCII"));
        kv = kv.max_decoding_message_size(8 * MIB);
    }
    let results = grpc.block_on(kv.transact(request))?.into_inner().results;
    Ok(results.iter().map(|result| result.previous.as_ref().map_or(0, Bytes::len)).collect())
}

#[test]
fn write_with_an_oversized_response_has_no_effect() {
    let cluster = start_node();
    let grpc = cluster.nodes[0].grpc_clients();
    for keys in KEY_SETS {
        fill(&grpc, &keys);
        let request = take_request(&keys, None);
        let status = take(&grpc, request.clone(), None).expect_err("4 MiB do not fit");
        assert!(status.message().contains("coterie-max-response-bytes"), "{keys:?}: {status:?}");
        assert_eq!(status.code(), Code::OutOfRange);

        let call = v1::PipelinedCall {
            request: Some(
                v1::AnyRequest { request: Some(RequestKind::Transact(request.clone())) }.into(),
            ),
            ..Default::default()
        };
        let calls =
            tokio_stream::once(v1::PipelineRequest { calls: vec![call], ..Default::default() });
        let mut responses =
            grpc.block_on(grpc.kv().pipeline(calls)).expect("a stream").into_inner();
        let response =
            grpc.block_on(responses.message()).expect("a small message").expect("a result");
        assert!(!matches!(response.results[0].outcome, Some(Outcome::Response(_))), "{keys:?}");

        let status = take(&grpc, request.clone(), Some("8 MiB")).expect_err("not a number");
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(take(&grpc, request, Some("8388608")).expect("taken"), [MIB; 4], "{keys:?}");

        fill(&grpc, &keys);
        assert_eq!(take(&grpc, take_request(&keys[1..], None), None).expect("taken"), [MIB; 3]);
    }

    let keys = KEY_SETS[0];
    fill(&grpc, &keys);
    let address = cluster.nodes[0].spec.client_address.to_string();
    let taken = grpc.block_on(async {
        let client = Client::builder().nodes([address]).timeout(WAIT_TIMEOUT).connect();
        let transaction = client.expect("a client").keyspace("firm").transact();
        keys.iter().fold(transaction, Transaction::get_and_delete).await
    });
    let results = taken.expect("the client accepts large responses").results;
    assert!(results.iter().all(|it| it.previous.as_ref().is_some_and(|value| value.len() == MIB)));
}

#[test]
fn retry_returns_the_taken_values() {
    let cluster = start_node();
    let grpc = cluster.nodes[0].grpc_clients();
    let started_ms = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64;
    let session = |client: usize| {
        let client = format!("{:016x}", client + 1);
        Some(v1::Session { client, sequence: 1, acknowledged_sequence: 0, started_ms })
    };
    for (client, keys) in KEY_SETS.iter().enumerate() {
        fill(&grpc, keys);
        for attempt in 0..2 {
            let taken = take(&grpc, take_request(keys, session(client)), Some("8388608"));
            assert_eq!(taken.expect("taken"), [MIB; 4], "attempt {attempt} of {keys:?}");
        }
    }
    // More than a session keeps is an error, not a list of empty values.
    let keys = ["{d}1", "{d}2", "{d}3", "{d}4", "{d}5"];
    fill(&grpc, &keys);
    let attempt = || take(&grpc, take_request(&keys, session(9)), Some("8388608"));
    assert_eq!(attempt().expect("taken"), [MIB; 5]);
    assert_eq!(attempt().expect_err("the values are gone").code(), Code::Aborted);

    fill(&grpc, &["swapped"]);
    let swap = v1::PutRequest {
        return_previous: true,
        session: session(KEY_SETS.len()),
        ..put_request("swapped", b'w')
    };
    let first = grpc.block_on(grpc.kv().put(swap.clone())).expect("swapped").into_inner();
    let retried = grpc.block_on(grpc.kv().put(swap)).expect("a retry").into_inner();
    assert!(
        first.data.is_some() && retried.data == first.data,
        "the retry lost the previous value"
    );
}

#[test]
fn write_to_a_node_without_memory_returns_its_values_or_has_no_effect() {
    const VALUE_BYTES: usize = 400_000;
    let args = ["--partitions=16", "--request-timeout=4s", "--max-pending-bytes=8MiB"];
    let cluster = Cluster::start_with(1, &args);
    let node = &cluster.nodes[0];
    run_expecting_success(node, "keyspace create firm --mode strong -n 1 --shards 16");
    let grpc = node.grpc_clients();
    let key_sets = [["{a}1", "{a}2"], ["{a}3", "{b}4"]];
    for key in key_sets.iter().flatten().chain(&["http"]) {
        let data = Some(put_request::Data::Value("v".repeat(VALUE_BYTES)));
        let request = v1::PutRequest { data, ..put_request(key, b'v') };
        grpc.block_on(grpc.kv().put(request)).expect("written");
    }
    let swap =
        || node.http_request("POST", "/v1/kv/firm/http?op=get-and-set", &[], br#"{"value":""}"#);

    let mut uploads = Vec::new();
    wait_until("unfinished uploads fill the memory", WAIT_TIMEOUT, || {
        let mut upload = TcpStream::connect(node.spec.client_address).expect("accepted");
        let head = "PUT /kv/k HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000\r\n\r\n";
        let _may_be_rejected = upload.write_all(&[head.as_bytes(), &[b'x'; 300_000]].concat());
        uploads.push(upload);
        let status = node.get("/v1/kv/firm/http").status;
        if status == 429 { Ok(()) } else { Err(status) }
    });
    swap().expect_status(429);
    for keys in key_sets {
        let status = take(&grpc, take_request(&keys, None), None).expect_err("no memory is free");
        let outcome = status.metadata().get("coterie-outcome").expect("a trailer");
        assert_eq!(outcome, "not-attempted", "{keys:?}: {status:?}");
    }
    node.put("/v1/kv/firm/small", "v").expect_status(200);

    drop(uploads);
    for keys in key_sets {
        assert_eq!(take(&grpc, take_request(&keys, None), None).expect("taken"), [VALUE_BYTES; 2]);
    }
    assert!(swap().text().contains(&"v".repeat(VALUE_BYTES)));
}
