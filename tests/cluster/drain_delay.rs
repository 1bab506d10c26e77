//! With `--drain-delay`, a node becomes unready and asks its clients to reconnect while it still
//! serves them. `tests/kubernetes` checks the effect behind a real load balancer.

use std::io::{Read, Write};
use std::net::TcpStream;

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli};

const SETTINGS: [&str; 2] = ["--partitions=8", "--drain-delay=14s"];

/// The preface, empty settings, and the headers of `PUT /kv/k`. The body never follows, so the
/// connection is never idle.
const UNFINISHED_HTTP2_REQUEST: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\
    \0\0\0\x04\0\0\0\0\0\
    \0\0\x18\x01\x04\0\0\0\x01\x02\x03PUT\x86\x04\x05/kv/k\x01\x09localhost";
const GOAWAY_FRAME: u8 = 7;

fn connect(node: &NodeProcess) -> TcpStream {
    let stream = TcpStream::connect(node.spec.client_address).expect("a connection");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
    stream
}

/// Reads an HTTP/2 frame and returns its type.
fn read_frame(stream: &mut TcpStream) -> u8 {
    let mut header = [0; 9];
    stream.read_exact(&mut header).expect("a frame header");
    let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
    stream.read_exact(&mut payload).expect("a payload");
    header[3]
}

fn check_clients_are_asked_to_reconnect(node: &NodeProcess, take_out_of_service: impl FnOnce()) {
    let mut http1 = connect(node);
    let mut http2 = connect(node);
    http2.write_all(UNFINISHED_HTTP2_REQUEST).expect("a request");
    take_out_of_service();
    while read_frame(&mut http2) != GOAWAY_FRAME {}

    http1
        .write_all(b"GET /kv/absent?timeout=30s HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .expect("a request");
    let mut response = String::new();
    http1.read_to_string(&mut response).expect("the node closes the connection");
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    assert!(response.contains("connection: close"), "{response}");
    node.get("/readyz").expect_status(503);
}

#[test]
fn stopping_node_asks_clients_to_reconnect_while_it_serves() {
    let cluster = Cluster::start_with(1, &SETTINGS);
    let node = &cluster.nodes[0];
    check_clients_are_asked_to_reconnect(node, || node.send_signal("TERM"));
}

#[test]
fn leaving_node_asks_clients_to_reconnect_while_it_serves() {
    let cluster = Cluster::start_with(2, &SETTINGS);
    check_clients_are_asked_to_reconnect(&cluster.nodes[1], || {
        let leave = ["cluster", "leave", "n2", "--allow-fewer-replicas"];
        let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &leave);
        assert_eq!(code, 0, "{error}");
    });
}
