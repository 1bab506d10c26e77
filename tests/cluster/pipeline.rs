//! Many calls over one stream, as any client of gRPC makes them.

use coterie::proto::v1;
use coterie::proto::v1::any_request::Request as Asked;
use coterie::proto::v1::any_response::Response as Told;
use coterie::proto::v1::pipelined_answer::Answer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::grpc::{get_of, put_text};
use crate::harness::{Cluster, Grpc, PATIENCE, coterie, wait_until};

struct Calls<'g> {
    grpc: &'g Grpc,
    requests: mpsc::Sender<v1::PipelineRequest>,
    responses: Streaming<v1::PipelineResponse>,
    /// Answers that came and were not looked at, and whether the node wants the stream to end.
    answers: Vec<v1::PipelinedAnswer>,
    is_closing: bool,
}

impl Calls<'_> {
    fn open(grpc: &Grpc) -> Calls<'_> {
        let (requests, sent) = mpsc::channel(8);
        let opened = grpc.wait(grpc.kv().pipeline(ReceiverStream::new(sent)));
        let responses = opened.expect("a stream").into_inner();
        Calls { grpc, requests, responses, answers: Vec::new(), is_closing: false }
    }

    /// Sends requests together. They have their places as their numbers.
    fn send(&self, requests: Vec<Asked>, timeout_ms: u64) {
        let call = |(number, request)| v1::PipelinedCall {
            number,
            timeout_ms,
            request: Some(v1::AnyRequest { request: Some(request) }.into()),
        };
        let calls = (0..).zip(requests).map(call).collect();
        let message = v1::PipelineRequest { calls, at_once: false };
        self.grpc.wait(self.requests.send(message)).expect("the stream is open");
    }

    /// Takes the next message; false at the end.
    fn receive(&mut self) -> bool {
        let Some(response) = self.grpc.wait(self.responses.message()).expect("no error") else {
            return false;
        };
        self.is_closing |= response.closing;
        self.answers.extend(response.answers);
        true
    }

    /// The next answers, as they came.
    fn answers(&mut self, count: usize) -> Vec<v1::PipelinedAnswer> {
        while self.answers.len() < count {
            assert!(self.receive(), "the stream ended after {:?}", self.answers);
        }
        self.answers.drain(..count).collect()
    }
}

fn append(key: &str, value: usize) -> Asked {
    let data = Some(v1::append_request::Data::Value(value.to_string()));
    let key = key.to_owned();
    let keyspace = "firm".to_owned();
    Asked::Append(v1::AppendRequest { key, data, keyspace, ..Default::default() })
}

fn value_in(answer: &v1::PipelinedAnswer) -> &v1::get_response::Data {
    let Some(Answer::Response(response)) = &answer.answer else { panic!("{answer:?}") };
    let Some(Told::Get(read)) = &response.response else { panic!("{answer:?}") };
    read.data.as_ref().expect("a value")
}

#[test]
fn calls_for_one_key_take_effect_in_their_order() {
    let cluster = Cluster::start(3);
    let (code, _, error) =
        coterie(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode", "strong"]);
    assert_eq!(code, 0, "{error}");
    let grpc = cluster.nodes[1].grpc();
    let mut calls = Calls::open(&grpc);
    for round in 1..4 {
        let mut requests: Vec<Asked> =
            (0..20).map(|number| append(["a", "b"][number % 2], number)).collect();
        let read = v1::GetRequest { keyspace: "firm".to_owned(), ..get_of("a") };
        requests.push(Asked::Get(read));
        calls.send(requests, 0);
        let answers = calls.answers(21);
        let read = answers.iter().find(|answer| answer.number == 20).expect("the last call");
        let expected = "024681012141618".repeat(round);
        assert_eq!(*value_in(read), v1::get_response::Data::Value(expected));
    }
}

#[test]
fn a_slow_call_holds_up_no_other() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc();
    let mut calls = Calls::open(&grpc);
    cluster.nodes[2].pause();
    let by_all = v1::PutRequest { w: 3, sloppy: Some(false), ..put_text("slow", "v") };
    let by_one = v1::PutRequest { w: 1, ..put_text("quick", "v") };
    calls.send(vec![Asked::Put(by_all), Asked::Put(by_one)], 2000);
    let numbers: Vec<u64> = calls.answers(2).iter().map(|answer| answer.number).collect();
    cluster.nodes[2].resume();
    assert_eq!(numbers, [1, 0]);
}

#[test]
fn calls_that_waited_beyond_their_time_are_not_begun() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc();
    let mut calls = Calls::open(&grpc);
    cluster.nodes[2].pause();
    let by_all = |_| Asked::Put(v1::PutRequest { w: 3, sloppy: Some(false), ..put_text("k", "v") });
    calls.send((0..3).map(by_all).collect(), 500);
    let answers = calls.answers(3);
    cluster.nodes[2].resume();
    for answer in &answers[1..] {
        assert_eq!(answer.metadata["coterie-code"], "timeout", "{answer:?}");
        assert_eq!(answer.metadata["coterie-outcome"], "not-attempted", "{answer:?}");
    }
}

/// Nodes that hold two values of the largest size at once.
const NARROW: [&str; 4] = ["--pending-bytes-max=1", "--value-bytes-max=1MiB", "--partitions", "8"];
const LARGE_BYTES: usize = 1_000_000;

#[test]
fn a_message_that_is_refused_takes_no_other_call_along() {
    let cluster = Cluster::start_with(3, &NARROW);
    let grpc = cluster.nodes[0].grpc();
    let mut calls = Calls::open(&grpc);
    cluster.nodes[2].pause();
    let by_all = v1::PutRequest { w: 3, sloppy: Some(false), ..put_text("slow", "v") };
    calls.send(vec![Asked::Put(by_all)], 2000);
    let large = |key| Asked::Put(put_text(key, &"x".repeat(LARGE_BYTES)));
    calls.send(["a", "b", "c"].map(large).into(), 2000);
    let answers = calls.answers(1);
    let refused = grpc.wait(calls.responses.message()).expect_err("too much for the node");
    cluster.nodes[2].resume();
    assert_eq!(answers[0].number, 0);
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
    let outcome = refused.metadata().get("coterie-outcome").expect("a trailer");
    assert_eq!(outcome, "not-attempted", "{refused:?}");
    cluster.nodes[1].get("/kv/a").expect(404);
}

#[test]
fn a_message_of_too_many_calls_is_refused() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc();
    let mut calls = Calls::open(&grpc);
    calls.send(vec![Asked::Get(get_of("k")); 1025], 0);
    let refused = grpc.wait(calls.responses.message()).expect_err("too many calls");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("1024 at most; got 1025"), "{refused:?}");
}

#[test]
fn unread_answers_are_bounded_and_writes_are_not_said_to_be_undone() {
    const KEYS: usize = 12;
    let cluster = Cluster::start_with(3, &NARROW);
    let (code, _, error) =
        coterie(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode", "strong"]);
    assert_eq!(code, 0, "{error}");
    let path = |number| format!("/v1/firm/{number}");
    for number in 0..KEYS {
        wait_until("the keyspace is served", PATIENCE, || {
            let written = cluster.nodes[1].put(&path(number), &"x".repeat(LARGE_BYTES));
            if written.status == 200 { Ok(()) } else { Err(written.text()) }
        });
    }
    let grpc = cluster.nodes[0].grpc();
    let mut calls = Calls::open(&grpc);
    let swap = |number: usize| {
        let data = Some(v1::get_and_set_request::Data::Value("new".to_owned()));
        let key = number.to_string();
        let keyspace = "firm".to_owned();
        Asked::GetAndSet(v1::GetAndSetRequest { key, data, keyspace, ..Default::default() })
    };
    calls.send((0..KEYS).map(swap).collect(), 10_000);
    // Nobody reads an answer before all is done. Another node has room to tell.
    for number in 0..KEYS {
        wait_until("the value is replaced", PATIENCE, || {
            let value = cluster.nodes[1].get(&path(number)).json()["value"].clone();
            if value == "new" { Ok(()) } else { Err(number) }
        });
    }
    let answers = calls.answers(KEYS);
    let refused: Vec<_> =
        answers.iter().filter(|it| matches!(it.answer, Some(Answer::Error(_)))).collect();
    assert!(!refused.is_empty(), "all were held");
    for answer in refused {
        assert_eq!(answer.metadata["coterie-code"], "unfinished", "{answer:?}");
        assert_eq!(answer.metadata["coterie-outcome"], "unknown", "{answer:?}");
    }
}

#[test]
fn a_drained_node_has_clients_end_their_streams() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc();
    let mut calls = Calls::open(&grpc);
    calls.send(vec![Asked::Put(put_text("k", "v"))], 0);
    assert!(matches!(calls.answers(1)[0].answer, Some(Answer::Response(_))));
    let (code, out, error) = coterie(&cluster.nodes[1], &["node", "drain", "n1"]);
    assert_eq!(code, 0, "{out}{error}");
    while !calls.is_closing {
        assert!(calls.receive(), "the stream was cut off");
    }
    calls.send(vec![Asked::Put(put_text("k", "w"))], 0);
    let answer = calls.answers(1).remove(0);
    assert_eq!(answer.metadata["coterie-code"], "not_serving", "{answer:?}");
    assert_eq!(answer.metadata["coterie-outcome"], "not-attempted", "{answer:?}");
    let Calls { requests, mut responses, .. } = calls;
    drop(requests);
    assert_eq!(grpc.wait(responses.message()).expect("no error"), None);
}
