//! Tests of pipelining many calls over one stream, using a plain gRPC client.

use coterie_proto::v1;
use coterie_proto::v1::any_request::Request as RequestKind;
use coterie_proto::v1::any_response::Response as ResponseKind;
use coterie_proto::v1::pipelined_result::Outcome;
use coterie_test_support::harness::{
    Cluster, GrpcClients, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::grpc::{get_request, put_text_request};

/// The client side of a raw `Kv/Pipeline` stream.
struct PipelineStream<'g> {
    grpc: &'g GrpcClients,
    requests: mpsc::Sender<v1::PipelineRequest>,
    responses: Streaming<v1::PipelineResponse>,
    /// The results that were received but not yet consumed.
    results: Vec<v1::PipelinedResult>,
    /// Whether the node has requested that the client close the stream.
    is_closing: bool,
}

impl PipelineStream<'_> {
    fn open(grpc: &GrpcClients) -> PipelineStream<'_> {
        let (requests, receiver) = mpsc::channel(8);
        let opened = grpc.block_on(grpc.kv().pipeline(ReceiverStream::new(receiver)));
        let responses = opened.expect("a stream").into_inner();
        PipelineStream { grpc, requests, responses, results: Vec::new(), is_closing: false }
    }

    /// Sends `requests` in one pipeline message. Each call's number is its index in `requests`.
    fn send(&self, requests: Vec<RequestKind>, timeout_ms: u64) {
        let call = |(number, request)| v1::PipelinedCall {
            number,
            timeout_ms,
            request: Some(v1::AnyRequest { request: Some(request) }.into()),
        };
        let calls = (0..).zip(requests).map(call).collect();
        let message = v1::PipelineRequest { calls, unordered: false };
        self.grpc.block_on(self.requests.send(message)).expect("the stream is open");
    }

    /// Receives the next message. Returns `false` at the end of the stream.
    fn receive_next_message(&mut self) -> bool {
        let Some(response) = self.grpc.block_on(self.responses.message()).expect("no error") else {
            return false;
        };
        self.is_closing |= response.closing;
        self.results.extend(response.results);
        true
    }

    /// Returns the next `count` results in arrival order.
    fn next_results(&mut self, count: usize) -> Vec<v1::PipelinedResult> {
        while self.results.len() < count {
            assert!(self.receive_next_message(), "the stream ended after {:?}", self.results);
        }
        self.results.drain(..count).collect()
    }
}

fn append_request(key: &str, value: usize) -> RequestKind {
    let data = Some(v1::append_request::Data::Value(value.to_string()));
    let key = key.to_owned();
    let keyspace = "firm".to_owned();
    RequestKind::Append(v1::AppendRequest { key, data, keyspace, ..Default::default() })
}

fn value_of_get_result(result: &v1::PipelinedResult) -> &v1::get_response::Data {
    let Some(Outcome::Response(response)) = &result.outcome else { panic!("{result:?}") };
    let Some(ResponseKind::Get(read)) = &response.response else { panic!("{result:?}") };
    read.data.as_ref().expect("a value")
}

#[test]
fn calls_for_same_key_apply_in_order() {
    let cluster = Cluster::start(3);
    let (code, _, error) =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode", "strong"]);
    assert_eq!(code, 0, "{error}");
    let grpc = cluster.nodes[1].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    for round in 1..4 {
        let mut requests: Vec<RequestKind> =
            (0..20).map(|number| append_request(["a", "b"][number % 2], number)).collect();
        let read = v1::GetRequest { keyspace: "firm".to_owned(), ..get_request("a") };
        requests.push(RequestKind::Get(read));
        calls.send(requests, 20_000);
        let results = calls.next_results(21);
        let read = results.iter().find(|result| result.number == 20).expect("the last call");
        let expected = "024681012141618".repeat(round);
        assert_eq!(*value_of_get_result(read), v1::get_response::Data::Value(expected));
    }
}

#[test]
fn slow_call_does_not_block_other_calls() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    cluster.nodes[2].pause();
    let write_all =
        v1::PutRequest { write_quorum: 3, sloppy: Some(false), ..put_text_request("slow", "v") };
    let write_one = v1::PutRequest { write_quorum: 1, ..put_text_request("quick", "v") };
    calls.send(vec![RequestKind::Put(write_all), RequestKind::Put(write_one)], 2000);
    let numbers: Vec<u64> = calls.next_results(2).iter().map(|result| result.number).collect();
    cluster.nodes[2].resume();
    assert_eq!(numbers, [1, 0]);
}

#[test]
fn timed_out_queued_calls_are_not_attempted() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    cluster.nodes[2].pause();
    let write_all = |_| {
        RequestKind::Put(v1::PutRequest {
            write_quorum: 3,
            sloppy: Some(false),
            ..put_text_request("k", "v")
        })
    };
    calls.send((0..3).map(write_all).collect(), 500);
    let results = calls.next_results(3);
    cluster.nodes[2].resume();
    for result in &results[1..] {
        assert_eq!(result.metadata["coterie-code"], "timeout", "{result:?}");
        assert_eq!(result.metadata["coterie-outcome"], "not-attempted", "{result:?}");
    }
}

/// Node settings that limit the memory for pending requests and responses to about two maximum-size
/// values.
const LOW_MEMORY_ARGS: [&str; 4] =
    ["--max-pending-bytes=1", "--max-value-size=1MiB", "--partitions", "8"];
const LARGE_VALUE_BYTES: usize = 1_000_000;

#[test]
fn rejected_message_does_not_affect_earlier_calls() {
    let cluster = Cluster::start_with(3, &LOW_MEMORY_ARGS);
    let grpc = cluster.nodes[0].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    cluster.nodes[2].pause();
    let write_all =
        v1::PutRequest { write_quorum: 3, sloppy: Some(false), ..put_text_request("slow", "v") };
    calls.send(vec![RequestKind::Put(write_all)], 2000);
    let large = |key| RequestKind::Put(put_text_request(key, &"x".repeat(LARGE_VALUE_BYTES)));
    calls.send(["a", "b", "c"].map(large).into(), 2000);
    let results = calls.next_results(1);
    let rejected = grpc
        .block_on(calls.responses.message())
        .expect_err("the message exceeds the memory budget");
    cluster.nodes[2].resume();
    assert_eq!(results[0].number, 0);
    assert_eq!(rejected.code(), Code::OutOfRange, "{rejected:?}");
    let outcome = rejected.metadata().get("coterie-outcome").expect("a trailer");
    assert_eq!(outcome, "not-attempted", "{rejected:?}");
    cluster.nodes[1].get("/kv/a").expect_status(404);
}

#[test]
fn message_with_too_many_calls_is_rejected() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    calls.send(vec![RequestKind::Get(get_request("k")); 1025], 0);
    let rejected = grpc.block_on(calls.responses.message()).expect_err("too many calls");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(rejected.message().contains("the limit is 1024, got 1025"), "{rejected:?}");
}

#[test]
fn swaps_beyond_the_memory_limit_return_their_values_or_have_no_effect() {
    const KEYS: usize = 12;
    let cluster = Cluster::start_with(3, &LOW_MEMORY_ARGS);
    let (code, _, error) =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode", "strong"]);
    assert_eq!(code, 0, "{error}");
    let path = |number| format!("/v1/kv/firm/{number}");
    for number in 0..KEYS {
        wait_until("the keyspace is available", WAIT_TIMEOUT, || {
            let written = cluster.nodes[1].put(&path(number), &"x".repeat(LARGE_VALUE_BYTES));
            if written.status == 200 { Ok(()) } else { Err(written.text()) }
        });
    }
    let grpc = cluster.nodes[0].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    let swap = |number: usize| {
        let data = Some(v1::put_request::Data::Value("new".to_owned()));
        let key = number.to_string();
        let keyspace = "firm".to_owned();
        RequestKind::Put(v1::PutRequest {
            key,
            data,
            keyspace,
            return_previous: true,
            ..Default::default()
        })
    };
    calls.send((0..KEYS).map(swap).collect(), 10_000);
    // The results are six times as large as the node's memory for unsent responses.
    let mut swapped = 0;
    for result in calls.next_results(KEYS) {
        let stored = cluster.nodes[1].get(&path(result.number as usize)).json()["value"].clone();
        if let Some(Outcome::Response(response)) = &result.outcome {
            let Some(ResponseKind::Put(put)) = &response.response else { panic!("not a put") };
            assert!(put.data.is_some() && stored == "new", "call {}", result.number);
            swapped += 1;
        } else {
            assert_eq!(result.metadata["coterie-outcome"], "not-attempted", "{result:?}");
            assert_eq!(stored.as_str().map(str::len), Some(LARGE_VALUE_BYTES));
        }
    }
    assert!(swapped > 0, "no call succeeded");
}

#[test]
fn drained_node_signals_clients_to_close_streams() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc_clients();
    let mut calls = PipelineStream::open(&grpc);
    calls.send(vec![RequestKind::Put(put_text_request("k", "v"))], 0);
    assert!(matches!(calls.next_results(1)[0].outcome, Some(Outcome::Response(_))));
    let (code, out, error) = run_coterie_cli(&cluster.nodes[1], &["node", "drain", "n1", "--wait"]);
    assert_eq!(code, 0, "{out}{error}");
    while !calls.is_closing {
        assert!(calls.receive_next_message(), "the stream ended without a closing notice");
    }
    calls.send(vec![RequestKind::Put(put_text_request("k", "w"))], 0);
    let result = calls.next_results(1).remove(0);
    assert_eq!(result.metadata["coterie-code"], "not_serving", "{result:?}");
    assert_eq!(result.metadata["coterie-outcome"], "not-attempted", "{result:?}");
    let PipelineStream { requests, mut responses, .. } = calls;
    drop(requests);
    assert_eq!(grpc.block_on(responses.message()).expect("no error"), None);
}
