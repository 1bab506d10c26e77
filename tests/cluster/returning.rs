//! Nodes that start do not serve by rights that they remember, or before they know any, nor those
//! whom they were told to deny.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use tokio::runtime::Runtime;

use crate::certify::since_1970;
use crate::enrolment::{by_owner, start_secure};
use crate::harness::{Cluster, HTTP_TIMEOUT, NodeProcess, PATIENCE, free_address, wait_until};
use crate::tls::connect;
use crate::wire::ask;

/// How long a node that starts serves nobody while no majority says which rights hold.
const RIGHTS_WAIT_MAX: Duration = Duration::from_secs(10);

const SERVED: &str = "HTTP/1.1 200";
const REFUSED: &str = "HTTP/1.1 401";
const DENIED: &str = "HTTP/1.1 403";
const WARNING: &str = "serves by the rights that it knew when it stopped";

/// A token of the administrator.
struct Token {
    id: String,
    secret: String,
}

impl Token {
    fn make(cluster: &Cluster) -> Token {
        let founder = &cluster.nodes[0];
        let command = ["token", "create", "admin", "--output", "json"];
        let (code, made, why) = by_owner(founder, founder, &command);
        assert_eq!(code, 0, "{why}");
        let made: Value = serde_json::from_str(&made).expect("JSON");
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        Token { id: text(&made["token"]["id"]), secret: text(&made["secret"]) }
    }

    fn end(&self, cluster: &Cluster) {
        let founder = &cluster.nodes[0];
        let dropped = by_owner(founder, founder, &["token", "drop", &self.id]);
        assert_eq!(dropped.0, 0, "{dropped:?}");
    }

    /// The answer of a node that reads a key with this token from one replica.
    fn read(&self, cluster: &Cluster, node: &NodeProcess, runtime: &Runtime) -> String {
        let ca = cluster.nodes[0].spec.data_dir.join("keys/ca.pem").display().to_string();
        let head = format!("GET /kv/k?r=1 HTTP/1.1\r\nauthorization: Bearer {}", self.secret);
        runtime.block_on(async {
            let stream = connect(node.spec.client_address, &ca, None).await;
            ask(stream, &head, "").await
        })
    }
}

/// Starts a node; returns as soon as clients can connect.
fn start(node: &mut NodeProcess) {
    node.start();
    wait_until("clients can connect", PATIENCE, || {
        TcpStream::connect(node.spec.client_address).map(drop)
    });
}

#[test]
fn a_token_that_was_dropped_while_a_node_was_down_is_not_good_when_it_returns() {
    let mut cluster = start_secure(Cluster::prepare(3, &[]));
    let runtime = Runtime::new().expect("a runtime");
    let founder = &cluster.nodes[0];
    assert_eq!(by_owner(founder, founder, &["put", "k", "v", "-w", "3"]).0, 0);
    let tokens = [(); 2].map(|()| Token::make(&cluster));
    let wait_answer = |cluster: &Cluster, token: &Token, wanted: &str, never: Option<&str>| {
        wait_until(&format!("the answer is {wanted}"), PATIENCE, || {
            let answer = token.read(cluster, &cluster.nodes[2], &runtime);
            assert!(!never.is_some_and(|never| answer.starts_with(never)), "{answer}");
            if answer.starts_with(wanted) { Ok(()) } else { Err(answer) }
        });
    };
    // It has heard of the first token, too, once it knows the second.
    wait_answer(&cluster, &tokens[1], SERVED, None);

    cluster.nodes[2].terminate();
    tokens[0].end(&cluster);
    start(&mut cluster.nodes[2]);
    wait_answer(&cluster, &tokens[0], REFUSED, Some(SERVED));
    wait_answer(&cluster, &tokens[1], SERVED, Some(REFUSED));

    // Nobody can tell it of the second one.
    cluster.nodes[2].terminate();
    tokens[1].end(&cluster);
    cluster.nodes[..2].iter().for_each(NodeProcess::pause);
    let started = since_1970();
    start(&mut cluster.nodes[2]);
    wait_answer(&cluster, &tokens[1], SERVED, Some(REFUSED));
    assert!(since_1970() - started >= RIGHTS_WAIT_MAX, "it did not wait");
    let wait_warning = |wanted: bool| {
        let node = &cluster.nodes[2];
        wait_until(&format!("its status warns: {wanted}"), PATIENCE, || {
            let (_, status, why) = by_owner(node, node, &["status", "-v", "--output", "json"]);
            let is_told = !status.is_empty() && node.log().contains(WARNING);
            let is_so = is_told && status.contains(WARNING) == wanted;
            if is_so { Ok(()) } else { Err(status + &why) }
        });
    };
    wait_warning(true);
    cluster.nodes[..2].iter().for_each(NodeProcess::resume);
    wait_answer(&cluster, &tokens[1], REFUSED, None);
    wait_warning(false);
}

#[test]
fn a_node_denies_alone_after_a_restart_and_without_a_majority() {
    let mut cluster = start_secure(Cluster::prepare(3, &[]));
    let runtime = Runtime::new().expect("a runtime");
    let run = |cluster: &Cluster, words: &str| {
        let node = &cluster.nodes[0];
        let (code, out, why) = by_owner(node, node, &words.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{words}: {out} {why}");
        out
    };
    run(&cluster, "put k v -w 3");
    let token = Token::make(&cluster);
    let wait_answer = |cluster: &Cluster, node: usize, wanted: &str, never: &str| {
        wait_until(&format!("the answer is {wanted}"), PATIENCE, || {
            let answer = token.read(cluster, &cluster.nodes[node], &runtime);
            assert!(!answer.starts_with(never), "{answer}");
            if answer.starts_with(wanted) { Ok(()) } else { Err(answer) }
        });
    };
    let told = run(&cluster, "node deny user admin");
    assert!(told.starts_with("n1 serves user admin no more"), "{told}");
    wait_answer(&cluster, 0, DENIED, SERVED);
    wait_answer(&cluster, 1, SERVED, DENIED);

    run(&cluster, "node deny node n3");
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let (code, _, why) = by_owner(third, first, &["get", "k"]);
    assert!(code != 0 && why.contains("log in"), "{why}");
    assert_eq!(by_owner(third, second, &["get", "k"]).0, 0);
    wait_until("the two are not connected", PATIENCE, || {
        let (_, status, why) = by_owner(first, first, &["status", "--verbose"]);
        let is_told = status.contains("this node denies user admin, node n3");
        if is_told && status.contains("no stream") { Ok(()) } else { Err(status + &why) }
    });

    cluster.nodes[0].terminate();
    start(&mut cluster.nodes[0]);
    wait_answer(&cluster, 0, DENIED, SERVED);
    cluster.nodes[1..].iter_mut().for_each(NodeProcess::kill);
    run(&cluster, "node allow user admin");
    wait_answer(&cluster, 0, SERVED, DENIED);
}

#[test]
fn a_call_that_needs_a_right_does_not_begin_before_a_node_knows_its_cluster() {
    let mut cluster = Cluster::prepare(1, &[]);
    // It waits for a seed that never answers.
    cluster.nodes[0].spec.seeds.push(free_address());
    start(&mut cluster.nodes[0]);
    // Whoever keeps the message back could send it when the node has joined.
    let head = "POST /coterie.v1.Admin/CreateToken HTTP/1.1\r\nhost: coterie-node\r\n\
                content-type: application/grpc\r\ncontent-length: 9\r\n\r\n";
    let mut stream = TcpStream::connect(cluster.nodes[0].spec.client_address).expect("a node");
    stream.set_read_timeout(Some(HTTP_TIMEOUT)).expect("a socket");
    stream.write_all(head.as_bytes()).expect("sent");
    let mut answer = [0; 1024];
    let length = stream.read(&mut answer).expect("an answer without the message");
    let answer = String::from_utf8_lossy(&answer[..length]);
    assert!(answer.contains("grpc-status: 14"), "{answer}");
}
