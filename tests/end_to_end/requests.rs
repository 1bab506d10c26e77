//! Requests to a healthy cluster. The tests share it, and each uses its own keys or keyspaces.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Weak};

use coterie_proto::v1::{DeleteRequest, GetRequest, PutRequest, get_response, put_request};
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_to_completion, wait_until,
};
use parking_lot::Mutex;
use tonic::Code;

use crate::{SERVE_ARGUMENTS, assert_contains, cli, try_cli};

/// Returns the cluster of the running tests. The last of them stops it.
fn shared_cluster() -> Arc<Cluster> {
    static CLUSTER: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());
    let mut shared = CLUSTER.lock();
    let cluster =
        shared.upgrade().unwrap_or_else(|| Arc::new(Cluster::start_with(3, &SERVE_ARGUMENTS)));
    *shared = Arc::downgrade(&cluster);
    cluster
}

fn send(node: &NodeProcess, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.spec.client_address).expect("the node listens");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a socket");
    socket.write_all(request.as_bytes()).expect("the request is sent");
    socket
}

#[test]
fn grpc_puts_gets_and_deletes() {
    let cluster = shared_cluster();
    let grpc = cluster.nodes[0].grpc_clients();
    let key = || "grpc".to_owned();
    let get = || GetRequest { key: key(), ..GetRequest::default() };
    let data = Some(put_request::Data::Value("green".to_owned()));
    grpc.block_on(grpc.kv().put(PutRequest { key: key(), data, ..PutRequest::default() })).unwrap();
    let read = grpc.block_on(grpc.kv().get(get())).unwrap().into_inner();
    assert_eq!(read.data, Some(get_response::Data::Value("green".to_owned())));
    let delete = DeleteRequest { key: key(), ..DeleteRequest::default() };
    grpc.block_on(grpc.kv().delete(delete)).unwrap();
    assert_eq!(grpc.block_on(grpc.kv().get(get())).unwrap_err().code(), Code::NotFound);
}

#[test]
fn http_puts_gets_and_deletes_through_any_node() {
    let nodes = &shared_cluster().nodes;
    nodes[0].put("/kv/http", "green").expect_status(200);
    assert_eq!(nodes[1].get("/kv/http").json()["value"], "green");
    nodes[2].delete("/kv/http").expect_status(200);
    nodes[0].get("/kv/http").expect_status(404);
}

#[test]
fn key_expires() {
    let node = &shared_cluster().nodes[0];
    cli(node, "put session ada --ttl 1h");
    assert_eq!(cli(node, "get session"), "ada");
    cli(node, "expire session 1s");
    wait_until("the key expires", WAIT_TIMEOUT, || match node.get("/kv/session").status {
        404 => Ok(()),
        status => Err(status),
    });
}

#[test]
fn batch_is_written_listed_and_deleted() {
    let node = &shared_cluster().nodes[1];
    cli(node, "write-batch put {log}2 b put {log}1 a");
    assert_eq!(cli(node, "scan --prefix {log} --keys-only"), "{log}1\n{log}2");
    cli(node, "delete-range --prefix {log}");
    assert_eq!(cli(node, "scan --prefix {log} --count"), "0");
}

#[test]
fn record_merges_updates() {
    let nodes = &shared_cluster().nodes;
    cli(&nodes[0], "keyspace create users --merge record");
    cli(&nodes[0], "update -k users ada --set city=London --incr logins=40");
    cli(&nodes[1], "update -k users ada --add cart=tea --incr logins=2");
    assert_contains(&cli(&nodes[2], "get -k users ada"), &["London", "tea", "42"]);
}

#[test]
fn concurrent_values_become_siblings() {
    let nodes = &shared_cluster().nodes;
    cli(&nodes[0], "keyspace create drafts --merge siblings");
    nodes[0].put("/v1/kv/drafts/title", "first").expect_status(200);
    nodes[1].put("/v1/kv/drafts/title", "second").expect_status(200);
    assert_contains(&nodes[2].get("/v1/kv/drafts/title").text(), &["first", "second"]);
}

#[test]
fn strong_keyspace_has_conditions_transactions_and_locks() {
    let node = &shared_cluster().nodes[2];
    cli(node, "keyspace create orders --mode strong --shards 2");
    cli(node, "put -k orders 42 --expect-absent placed");
    try_cli(node, "put -k orders 42 --expect-absent again").unwrap_err();
    cli(node, "increment -k orders stock 1");
    cli(node, "transact -k orders add stock -1 min 0 put 42 paid");
    try_cli(node, "transact -k orders add stock -1 min 0 put 42 oversold").unwrap_err();
    assert_eq!(cli(node, "get -k orders 42"), "paid");
    assert_eq!(cli(node, "lock -k orders report -- echo held"), "held");
}

#[test]
fn watch_delivers_a_change_in_both_modes() {
    let nodes = &shared_cluster().nodes;
    for mode in ["quorum", "strong"] {
        cli(&nodes[0], &format!("keyspace create {mode} --mode {mode} --feed-retention 1h"));
        let watch = send(&nodes[0], &format!("GET /v1/kv/{mode}/key?watch=true HTTP/1.0\r\n\r\n"));
        // Progress messages would keep a watch without the change open forever.
        let mut lines = BufReader::new(watch).lines().map(Result::unwrap).take(50);
        assert!(lines.any(|line| line.contains("created")), "{mode}");
        cli(&nodes[1], &format!("put -k {mode} key green"));
        assert!(lines.any(|line| line.contains("green")), "{mode}");
    }
}

#[test]
fn redis_protocol_serves_strings_collections_and_scripts() {
    let node = &shared_cluster().nodes[0];
    for (command, reply) in [
        ("SET hits 1", "+OK"),
        ("HSET user name ada", ":1"),
        ("RPUSH jobs a b", ":2"),
        ("ZADD scores 1 ada", ":1"),
        ("XADD events 1-1 kind login", "$3\r\n1-1"),
        ("EVAL \"return redis.call('INCR', KEYS[1])\" 1 hits", ":2"),
    ] {
        let mut replies = String::new();
        send(node, &format!("{command}\r\nQUIT\r\n")).read_to_string(&mut replies).unwrap();
        assert_eq!(replies, format!("{reply}\r\n+OK\r\n"), "{command}");
    }
}

#[test]
fn keyspace_is_copied_by_backup_and_by_export() {
    let cluster = shared_cluster();
    let node = &cluster.nodes[0];
    let backups = tempfile::tempdir().unwrap();
    let path = backups.path().display();
    cli(node, "keyspace create original");
    cli(node, "put -k original color green");
    cli(node, &format!("backup create {path} -k original"));
    cli(node, &format!("restore {path} -k original --into restored"));
    let exported = cli(node, "export -k restored");
    cli(node, "keyspace create imported");
    let import = ["--node", &node.spec.client_address.to_string(), "import", "-k", "imported"];
    let (code, _, error) = run_to_completion(coterie_command().args(import), exported.as_bytes());
    assert_eq!(code, 0, "{error}");
    assert_eq!(cli(node, "get -k imported color"), "green");
}

#[test]
fn cluster_can_be_monitored() {
    let node = &shared_cluster().nodes[1];
    assert_contains(&cli(node, "cluster members"), &["n1", "n2", "n3"]);
    assert_contains(&node.get("/metrics").text(), &["coterie_memtable_bytes"]);
    node.get("/ui").expect_status(200);
}
