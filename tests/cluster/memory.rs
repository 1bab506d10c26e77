//! A node stays below `--memory` while it takes and serves more data than that.
//!
//! Decision 0034 names the loads under which it does not.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use coterie::client::{ClientError, Keyspace};
use coterie::proto::v1;
use coterie::proto::v1::step::Action;
use futures_util::future::join_all;
use tonic::Code;

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie};

/// With the least that a node may be given, 256 MiB, sled comes too near the limit for a test.
const MEMORY_MIB: u64 = 384;

/// How long the node may refuse one request for having too much to do.
const REFUSED_TIME_MAX: Duration = Duration::from_secs(300);

const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Each caller has one request under way. They share so many connections.
const CLIENTS: usize = 4;

#[derive(Clone, Copy, Debug)]
struct Load {
    value_bytes: usize,
    rows: usize,
    callers: usize,
    mode: &'static str,
}

/// Many small rows, whose overhead is greatest, and large ones that many callers want at once.
const LOADS: [Load; 4] = [
    Load { value_bytes: 100, rows: 200_000, callers: 256, mode: "quorum" },
    Load { value_bytes: 16 << 10, rows: 26_000, callers: 64, mode: "quorum" },
    Load { value_bytes: 512 << 10, rows: 900, callers: 300, mode: "quorum" },
    Load { value_bytes: 512 << 10, rows: 900, callers: 300, mode: "strong" },
];

const KEYSPACE: &str = "much";

#[test]
#[ignore = "takes long; .ci/run names it"]
fn a_node_with_sled_stays_below_its_memory() {
    stays_below("sled", &LOADS);
}

#[test]
#[ignore = "takes long; .ci/run names it"]
fn a_node_with_fjall_stays_below_its_memory() {
    stays_below("fjall", &LOADS);
}

/// Each watcher used to get its line, of six bytes for each byte of this value, whatever it took.
#[test]
fn watchers_that_do_not_read_are_ended_before_they_fill_the_memory() {
    const WATCHERS: usize = 80;
    let cluster = start("sled", "strong");
    let node = &cluster.nodes[0];
    let watch = |_| {
        let mut socket = TcpStream::connect(node.spec.client_address).expect("the node listens");
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
        socket.write_all(b"GET /v1/much/k?watch=true HTTP/1.0\r\n\r\n").expect("it is sent");
        let mut answer = BufReader::new(socket);
        let mut lines = (&mut answer).lines().map(|line| line.expect("a line"));
        assert!(lines.any(|line| line.contains("created")), "the watch has not begun");
        answer
    };
    let mut watchers: Vec<_> = (0..WATCHERS).map(watch).collect();
    // The answer to the write may find no room either.
    node.http("PUT", "/v1/much/k", &[("content-type", "application/octet-stream")], &[1; 1 << 20]);
    let beginning = |watcher: &mut BufReader<TcpStream>| {
        loop {
            let mut text = [0; 12];
            watcher.read_exact(&mut text).expect("the next line begins");
            match &text[9..] {
                b"pro" => watcher.skip_until(b'\n').expect("a line of progress"),
                kind => return kind == b"end",
            };
        }
    };
    let ended = watchers.iter_mut().map(beginning).filter(|has_ended| *has_ended).count();
    assert!((1..WATCHERS).contains(&ended), "{ended} watches have ended");
    assert!(peak_mib(node) < MEMORY_MIB, "the node took {} MiB", peak_mib(node));
}

/// Their answers and rows used to be made all at once, whatever memory that took.
#[test]
#[ignore = "takes long; .ci/run names it"]
fn small_requests_for_large_values_stay_below_the_memory() {
    const TAGS: usize = 50;
    let cluster = start("fjall", "strong");
    let node = &cluster.nodes[0];
    let keyspace = || KEYSPACE.to_owned();
    let keys = |tag: usize| (0..10).map(move |row| format!("{{{}}}{row}", tag % TAGS));
    let grpc = node.grpc();
    let value = Bytes::from(vec![7; 1_000_000]);
    grpc.wait(async {
        let client = connect(node);
        for key in (0..TAGS).flat_map(keys) {
            until_taken(async || client.put(&key, value.clone()).await).await;
        }
    });
    let transaction = async |tag, action: Action| {
        let step = |key| v1::Step { key, action: Some(action.clone()) };
        let keyspace = keyspace();
        let steps = keys(tag).map(step).collect();
        grpc.kv().transact(v1::TransactRequest { keyspace, steps, session: None }).await.map(drop)
    };
    let batch = async |tag| {
        let keyspace = keyspace();
        let keys = keys(tag).collect();
        let asked = v1::BatchGetRequest { keyspace, keys, ..Default::default() };
        grpc.kv().batch_get(asked).await.map(drop)
    };
    println!("puts: {} MiB", peak_mib(node));
    let mut outcomes = grpc.wait(join_all((0..200).map(batch)));
    println!("batches: {} MiB", peak_mib(node));
    for action in [Action::Read(true), Action::Append(Bytes::from("x"))] {
        outcomes.extend(grpc.wait(join_all((0..50).map(|tag| transaction(tag, action.clone())))));
        println!("{action:?}: {} MiB", peak_mib(node));
    }
    for refusal in outcomes.into_iter().filter_map(Result::err) {
        // This client takes no answer above 4 MiB.
        let is_too_large = refusal.code() == Code::OutOfRange;
        assert!(is_too_large || refusal.message().contains("overloaded"), "{refusal}");
    }
    assert!(peak_mib(node) < MEMORY_MIB, "the node took {} MiB", peak_mib(node));
}

/// One node with a keyspace of a mode.
fn start(engine: &str, mode: &str) -> Cluster {
    let memory = format!("--memory={MEMORY_MIB}MiB");
    let settings = ["--replication-factor=1", "--request-timeout=60s", &memory, "--engine", engine];
    let cluster = Cluster::start_with(1, &settings);
    assert_eq!(coterie(&cluster.nodes[0], &["keyspace", "create", KEYSPACE, "--mode", mode]).0, 0);
    cluster
}

fn connect(node: &NodeProcess) -> Keyspace {
    let nodes = [node.spec.client_address.to_string()];
    let client = coterie::Client::builder().nodes(nodes).timeout(Duration::from_secs(60));
    client.connect().expect("a client").keyspace(KEYSPACE)
}

fn stays_below(engine: &str, loads: &[Load]) {
    let peaks = loads.iter().map(|&load| {
        let cluster = start(engine, load.mode);
        let node = &cluster.nodes[0];
        node.grpc().wait(put_and_get(node, load));
        let peak = peak_mib(node);
        println!("{engine}, {load:?}: {peak} MiB");
        peak
    });
    let peaks: Vec<u64> = peaks.collect();
    assert!(peaks.iter().all(|peak| *peak < MEMORY_MIB), "{engine} took {peaks:?} MiB");
}

async fn put_and_get(node: &NodeProcess, load: Load) {
    let clients: [Keyspace; CLIENTS] = std::array::from_fn(|_| connect(node));
    let value = Bytes::from(vec![7; load.value_bytes]);
    for reads in [false, true] {
        let clients = &clients;
        let value = &value;
        join_all((0..load.callers).map(|caller| async move {
            let keyspace = &clients[caller % CLIENTS];
            for key in (caller..load.rows).step_by(load.callers).map(|row| row.to_string()) {
                if reads {
                    let found = until_taken(async || keyspace.get(&key).await).await;
                    assert!(found.is_some(), "{key} is missing");
                } else {
                    until_taken(async || keyspace.put(&key, value.clone()).await).await;
                }
            }
        }))
        .await;
    }
}

/// A node keeps to its memory by refusing requests. They are sent again.
#[allow(clippy::disallowed_methods, reason = "real processes live by the real clock")]
async fn until_taken<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> T {
    let began = tokio::time::Instant::now();
    loop {
        match call().await {
            Ok(done) => return done,
            Err(error) => assert!(began.elapsed() < REFUSED_TIME_MAX, "{error}"),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// The most memory that the node has had resident.
fn peak_mib(node: &NodeProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("Linux tells it");
    line.trim_end_matches("kB").trim().parse::<u64>().expect("a number") / 1024
}
