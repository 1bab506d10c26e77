//! Plain writes that wait in a node while its process is stopped.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};

use crate::grpc::put_text_request;
use crate::redis::encode_command;

/// A node rejects the writes that have waited this long, whatever their timeouts.
const LONG_PAUSE: Duration = Duration::from_millis(2100);

/// A node notices this pause, but still serves the callers that are waiting.
const SHORT_PAUSE: Duration = Duration::from_millis(600);

fn send(node: &NodeProcess, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(node.spec.client_address).expect("a connection");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a nonzero timeout");
    stream.write_all(bytes).expect("an open socket");
    stream
}

fn send_http(node: &NodeProcess, method: &str, path: &str, body: &str) -> TcpStream {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        node.spec.client_address,
        body.len()
    );
    send(node, request.as_bytes())
}

fn send_http_put(node: &NodeProcess, key: &str) -> TcpStream {
    send_http(node, "PUT", &format!("/kv/{key}"), r#"{"value": "abandoned"}"#)
}

/// Returns once the node has left a request unanswered for `duration`.
fn wait_for_silence(node: &NodeProcess, duration: Duration) {
    wait_until("the node does not respond", WAIT_TIMEOUT, || {
        let stream = send_http(node, "GET", "/kv/absent", "");
        stream.set_read_timeout(Some(duration)).expect("a nonzero timeout");
        match stream.peek(&mut [0]).map_err(|error| error.kind()) {
            Err(ErrorKind::WouldBlock) => Ok(()),
            other => Err(other),
        }
    });
}

/// Stops a node. The signal alone does not guarantee that all its threads have stopped.
fn pause(node: &NodeProcess) {
    node.pause();
    wait_for_silence(node, Duration::from_millis(200));
}

fn wait_until_writable(node: &NodeProcess) {
    wait_until("the node accepts plain writes", WAIT_TIMEOUT, || {
        let reply = node.put("/kv/new", "value");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}

/// The callers keep their connections open, so the node cannot see that they have given up.
#[test]
fn writes_that_waited_through_a_long_pause_are_rejected() {
    let cluster = Cluster::start_with(3, &["--partitions=8", "--redis-databases=0=default"]);
    let [paused, healthy, _] = &cluster.nodes[..] else { panic!("three nodes") };
    let grpc = paused.grpc_clients();
    grpc.block_on(grpc.kv().put(put_text_request("grpc", "first"))).expect("a write");
    pause(paused);
    let batch = r#"{"operations": [{"op": "put", "key": "batch", "value": "abandoned"}]}"#;
    let http = [
        send_http_put(paused, "http"),
        send_http(paused, "POST", "/v1/kv/default?op=batch", batch),
    ];
    let redis = send(paused, &encode_command("SET redis abandoned"));
    let mut kv = grpc.kv();
    let mut call = Box::pin(kv.put(put_text_request("grpc", "abandoned")));
    let waited = grpc.block_on(async { tokio::time::timeout(LONG_PAUSE, &mut call).await });
    assert!(waited.is_err(), "the paused node has responded: {waited:?}");
    let keys = ["http", "batch", "redis", "grpc"];
    for key in keys {
        healthy.put(&format!("/kv/{key}?timeout=20s"), "later").expect_status(200);
    }

    paused.resume();
    let status = grpc.block_on(call).expect_err("the write is rejected");
    assert_eq!(status.metadata().get("coterie-outcome").expect("an outcome"), "not-attempted");
    for mut stream in http {
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        assert!(response.contains("not-attempted"), "{response}");
    }
    let reply = BufReader::new(redis).lines().next().expect("a reply").expect("text");
    assert!(reply.starts_with("-LOADING"), "{reply}");
    wait_until_writable(paused);
    for key in keys {
        let read = healthy.get(&format!("/kv/{key}?timeout=20s")).expect_status(200);
        assert_eq!(read.json()["value"], "later", "{key}");
    }
}

#[test]
fn write_whose_connection_was_closed_during_a_short_pause_is_dropped() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    pause(node);
    let keys = (0..16).map(|number| format!("key-{number}"));
    let connections: Vec<_> = keys.clone().map(|key| send_http_put(node, &key)).collect();
    wait_for_silence(node, SHORT_PAUSE);
    drop(connections);
    node.resume();
    wait_until_writable(node);
    for key in keys {
        node.get(&format!("/kv/{key}")).expect_status(404);
    }
}
