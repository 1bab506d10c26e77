//! What clients hold open: connections, unfinished requests, unread answers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use coterie::proto::v1::{BatchGetRequest, GetRequest, Step, TransactRequest, step};
use serde_json::json;
use tonic::Code;

use crate::harness::{Cluster, HTTP_TIMEOUT, NodeProcess, PATIENCE, coterie, wait_until};

/// Connections that do nothing, as many as a crowd of clients that went quiet.
fn idle(node: &NodeProcess, count: usize) -> Vec<TcpStream> {
    let connect = |_| TcpStream::connect(node.spec.client_address).expect("accepted");
    (0..count).map(connect).collect()
}

#[test]
fn more_clients_than_files_neither_stop_the_log_nor_lock_anyone_out() {
    let mut cluster = Cluster::prepare(1, &["--wal-segment-bytes=1MiB", "--value-bytes-max=64KiB"]);
    cluster.nodes[0].spec.starter = &["sh", "-c", "ulimit -n 256; exec \"$0\" \"$@\""];
    cluster.nodes[0].start();
    cluster.wait_formed();
    let node = &cluster.nodes[0];
    let value = "x".repeat(60_000);
    let crowd = idle(node, 400);
    // Several segments of the log.
    for number in 0..60 {
        node.put(&format!("/kv/{number}"), &value).expect(200);
    }
    node.get("/healthz").expect(200);
    let (code, out, err) = coterie(node, &["status", "--verbose"]);
    assert_eq!(code, 0, "{err}");
    assert!(out.contains(" of 128 connections"), "{out}");
    drop(crowd);
}

#[test]
fn operators_are_served_while_clients_hold_all_connections() {
    let cluster = Cluster::start_with(1, &["--connections-max=8"]);
    let node = &cluster.nodes[0];
    let mut uploads = Vec::new();
    wait_until("clients are refused by name", PATIENCE, || {
        let mut upload = TcpStream::connect(node.spec.client_address).expect("accepted");
        upload.write_all(b"PUT /kv/k HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\n{").unwrap();
        uploads.push(upload);
        let refused = node.get("/kv/k");
        let named = refused.text().contains("overloaded: connections_max is 8");
        if refused.status == 429 && named { Ok(()) } else { Err(refused.status) }
    });
    let grpc = node.grpc();
    let get = GetRequest { key: "k".to_owned(), ..GetRequest::default() };
    let refused = grpc.wait(grpc.kv().get(get)).expect_err("no room");
    assert_eq!((refused.code(), refused.message()), {
        (Code::ResourceExhausted, "overloaded: connections_max is 8")
    });
    node.get("/readyz").expect(200);
    assert_eq!(coterie(node, &["status"]).0, 0);
    drop(uploads);
    wait_until("there is room again", PATIENCE, || {
        let reply = node.put("/kv/k", "v");
        if reply.status == 200 { Ok(()) } else { Err(reply.status) }
    });
}

/// A node that holds two values of the largest size at once, and has four.
fn narrow_cluster() -> Cluster {
    let limits = ["--pending-bytes-max=1", "--value-bytes-max=1MiB"];
    let cluster = Cluster::start_with(1, &limits);
    for key in ["1", "2", "3", "4"] {
        cluster.nodes[0].put(&format!("/kv/{key}"), &"x".repeat(1_000_000)).expect(200);
    }
    cluster
}

const NAMED: &str = "overloaded: pending_bytes_max is 2097152";

#[test]
fn reads_of_a_batch_that_find_no_room_are_refused_one_by_one() {
    let cluster = narrow_cluster();
    let node = &cluster.nodes[0];
    let grpc = node.grpc();
    let keys = ["1", "2", "3"].map(str::to_owned).to_vec();
    let batch = BatchGetRequest { keys, ..BatchGetRequest::default() };
    let results = grpc.wait(grpc.kv().batch_get(batch)).expect("an answer").into_inner().results;
    let refusals: Vec<_> = results.into_iter().filter_map(|result| result.error).collect();
    assert!((1..3).contains(&refusals.len()), "{refusals:?}");
    assert!(refusals.iter().all(|refusal| refusal.message == NAMED), "{refusals:?}");
}

/// A narrow cluster whose strong keyspace `s` has a key `k`. Its large value repeats a byte.
fn narrow_and_strong(byte: u8) -> Cluster {
    let cluster = narrow_cluster();
    let node = &cluster.nodes[0];
    assert_eq!(coterie(node, &["keyspace", "create", "s", "--mode", "strong"]).0, 0);
    let raw = [("content-type", "application/octet-stream")];
    node.http("PUT", "/v1/s/k", &raw, &vec![byte; 800_000]).expect(200);
    cluster
}

#[test]
fn a_call_whose_answer_is_too_much_is_refused_by_name() {
    let cluster = narrow_and_strong(b'x');
    let grpc = cluster.nodes[0].grpc();
    let read = Step { key: "k".to_owned(), action: Some(step::Action::Read(true)) };
    let asked = TransactRequest { keyspace: "s".to_owned(), steps: vec![read; 3], session: None };
    let refused = grpc.wait(grpc.kv().transact(asked)).map(drop).expect_err("too much");
    assert!(refused.code() == Code::Aborted && refused.message().ends_with(NAMED), "{refused}");
}

/// It was once said not to have been attempted.
#[test]
fn a_batch_whose_answer_is_too_much_is_not_said_to_be_undone() {
    // JSON takes six bytes for this one.
    let cluster = narrow_and_strong(1);
    let node = &cluster.nodes[0];
    let body = json!({ "operations": [{ "op": "get-and-set", "key": "k", "value": "v" }] });
    let refused = node.http("POST", "/v1/s?op=batch", &[], body.to_string().as_bytes()).expect(504);
    assert!(refused.text().contains(NAMED), "{}", refused.text());
    assert_eq!(refused.json()["outcome"], "unknown");
    assert_eq!(node.get("/v1/s/k").expect(200).json()["value"], "v");
}

/// Sends all of a large value but its last byte. The node may refuse it before that.
fn unfinished_upload(node: &NodeProcess) -> TcpStream {
    let mut upload = TcpStream::connect(node.spec.client_address).expect("accepted");
    upload.set_read_timeout(Some(Duration::from_millis(100))).expect("not zero");
    let head = b"PUT /kv/k HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000\r\n\r\n";
    upload.write_all(head).expect("a new connection takes a head");
    let _refused = upload.write_all(&[b'x'; 999_999]);
    upload
}

#[test]
fn unread_answers_and_unfinished_uploads_share_a_budget() {
    let cluster = narrow_cluster();
    let node = &cluster.nodes[0];
    // Sockets hold some megabytes of this; the rest waits here for its reader.
    let mut unread = TcpStream::connect(node.spec.client_address).expect("accepted");
    unread.set_write_timeout(Some(HTTP_TIMEOUT)).unwrap();
    unread.write_all("GET /kv/1 HTTP/1.1\r\nhost: a\r\n\r\n".repeat(40).as_bytes()).unwrap();
    let mut uploads: Vec<TcpStream> = Vec::new();
    wait_until("the budget is used up", PATIENCE, || {
        let replies = [node.put("/kv/k", &"x".repeat(1_000_000)), node.get("/kv/1")];
        if replies.iter().all(|it| it.status == 429 && it.text().contains(NAMED)) {
            return Ok(());
        }
        // One that comes while answers take all of the budget is refused: another follows it.
        uploads.push(unfinished_upload(node));
        Err(replies.map(|reply| reply.status))
    });
    // Small ones pass, and operators see why.
    node.put("/kv/small", "v").expect(200);
    node.get("/kv/small").expect(200);
    let metrics = node.get("/metrics").text();
    assert!(!metrics.contains("coterie_pending_bytes_refused_total 0"), "{metrics}");
    let mut told = String::new();
    wait_until("an upload is refused before its end", PATIENCE, || {
        uploads.push(unfinished_upload(node));
        for upload in &mut uploads {
            let mut buffer = [0; 4096];
            let read = upload.read(&mut buffer).unwrap_or(0);
            told.push_str(&String::from_utf8_lossy(&buffer[..read]));
        }
        if told.contains(NAMED) { Ok(()) } else { Err(told.clone()) }
    });
}
