//! Tests that a node stays below its `--memory` limit while it stores and serves more data than
//! fits in that limit.
//!
//! `docs/internals/overload.md` lists the workloads under which a node can still exceed the limit.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use coterie_client::{ClientError, Keyspace};
use coterie_proto::v1;
use coterie_proto::v1::operation::Action;
use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use futures_util::future::join_all;
use tonic::Code;

/// The node's `--memory` limit in most of these tests, in MiB.
const MEMORY_MIB: u64 = 384;

/// The smallest limit that a node accepts, in MiB.
const MIN_MEMORY_MIB: u64 = 256;

/// How long one request is retried while the node rejects it as overloaded.
const MAX_RETRY_TIME: Duration = Duration::from_secs(300);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The number of client connections that a workload's concurrent callers share. Each caller has one
/// request in flight.
const CLIENTS: usize = 4;

/// The size and concurrency of a load under which a node's memory use is measured.
#[derive(Clone, Copy, Debug)]
struct Workload {
    value_bytes: usize,
    rows: usize,
    callers: usize,
    mode: &'static str,
}

/// The workloads under which memory use is measured. The first writes many small rows, which have
/// the highest overhead per byte. The others write large rows with high concurrency.
const WORKLOADS: [Workload; 4] = [
    Workload { value_bytes: 100, rows: 200_000, callers: 256, mode: "quorum" },
    Workload { value_bytes: 16 << 10, rows: 26_000, callers: 64, mode: "quorum" },
    Workload { value_bytes: 512 << 10, rows: 900, callers: 300, mode: "quorum" },
    Workload { value_bytes: 512 << 10, rows: 900, callers: 300, mode: "strong" },
];

const KEYSPACE: &str = "much";

/// Regression test: with two million small rows, sled used 268 MiB of the smallest limit.
#[test]
#[ignore = "very slow; run by cargo xtask extended"]
fn sled_node_stays_below_smallest_limit() {
    let many_rows = Workload { rows: 2_000_000, ..WORKLOADS[0] };
    let loads = [WORKLOADS[1], WORKLOADS[2], WORKLOADS[3], many_rows];
    assert_peak_memory_stays_below_limit("sled", MIN_MEMORY_MIB, &loads);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn lsm_node_stays_below_memory_limit() {
    assert_peak_memory_stays_below_limit("lsm", MEMORY_MIB, &WORKLOADS);
}

/// Regression test: on a full disk, sled read all rows of a dropped keyspace into memory at once.
#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn drop_on_full_disk_stays_below_smallest_limit() {
    /// Less than half of the default `--disk-reserve`, so that the node cannot even delete keys.
    const FREE_BYTES: u64 = 120 << 20;
    let memory = format!("--memory={MIN_MEMORY_MIB}MiB");
    for load in [WORKLOADS[1], WORKLOADS[2]] {
        let mut cluster = Cluster::prepare(1, &[&memory, "--engine=sled"]);
        let node = &mut cluster.nodes[0];
        node.start();
        node.wait_ready();
        assert_eq!(run_coterie_cli(node, &["keyspace", "create", KEYSPACE]).0, 0);
        node.grpc_clients().block_on(write_then_read_all_rows(node, load));
        // A clean shutdown truncates the WAL, so that only the drop can free space.
        node.terminate();

        let disk = FaultyDisk::attach(&mut node.spec, false);
        let dir = &node.spec.data_dir;
        let size_of = |file| dir.join(file).metadata().expect("a file").len();
        let used: u64 = list_files(dir).into_iter().map(size_of).sum();
        disk.inject_fault("size", &(used + FREE_BYTES).to_string());
        node.start();
        node.wait_ready();
        let put_returns = |status| {
            let reply = node.put("/v1/kv/default/k", "v");
            if reply.status == status { Ok(()) } else { Err(reply.text()) }
        };
        wait_until("the disk is full", WAIT_TIMEOUT, || put_returns(507));
        assert_eq!(run_coterie_cli(node, &["keyspace", "drop", KEYSPACE, "--purge", "--yes"]).0, 0);
        wait_until("all but the end of sled's file is reusable", MAX_RETRY_TIME, || {
            let reusable = read_gauge(node, "coterie_engine_reusable_bytes");
            let in_use = read_gauge(node, "coterie_engine_disk_bytes").saturating_sub(reusable);
            if in_use < 32 << 20 { put_returns(200) } else { Err(in_use.to_string()) }
        });
        let peak = peak_memory_mib(node);
        assert!(peak < MIN_MEMORY_MIB, "{load:?} used {peak} MiB");
    }
}

/// Regression test: when many watchers stop reading, the node must stay below its memory limit
/// and keep serving other watches. The node used to buffer an event for every watcher
/// regardless of its memory use. The test writes a 1 MiB value that grows sixfold when it is
/// encoded as JSON, so each event is large.
#[test]
fn stalled_watchers_exhaust_neither_memory_nor_other_watches() {
    const WATCHERS: usize = 80;
    let cluster = start_node_with_keyspace("sled", MEMORY_MIB, "strong");
    let node = &cluster.nodes[0];
    let watch = |key: &str| {
        let mut socket = TcpStream::connect(node.spec.client_address).expect("the node listens");
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a socket");
        socket
            .write_all(format!("GET /v1/kv/much/{key}?watch=true HTTP/1.0\r\n\r\n").as_bytes())
            .expect("failed to send the request");
        let mut response = BufReader::new(socket);
        let mut lines = (&mut response).lines().map(|line| line.expect("a line"));
        assert!(lines.any(|line| line.contains("created")), "the watch was not created");
        response
    };
    let _stalled = ["k"; WATCHERS].map(watch);
    let other = watch("other");
    // Ignore the status, because the response to the write may also exceed the memory budget.
    node.http_request(
        "PUT",
        "/v1/kv/much/k",
        &[("content-type", "application/octet-stream")],
        &[1; 1 << 20],
    );
    wait_until("unread events use half of --max-pending-bytes", WAIT_TIMEOUT, || {
        let pending = read_gauge(node, "coterie_pending_bytes");
        if pending >= (MEMORY_MIB << 20) / 32 { Ok(()) } else { Err(pending.to_string()) }
    });
    node.put("/v1/kv/much/other", "small").expect_status(200);
    assert!(other.lines().take(3).any(|line| line.expect("a line").contains("small")));
    assert!(peak_memory_mib(node) < MEMORY_MIB, "the node used {} MiB", peak_memory_mib(node));
}

/// Regression test: many concurrent batch reads and transactions on large values must not make the
/// node exceed its memory limit. The node used to build the responses and rows of all requests at
/// the same time, regardless of its memory use.
#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn requests_with_large_responses_stay_below_memory_limit() {
    const TAGS: usize = 50;
    let cluster = start_node_with_keyspace("lsm", MEMORY_MIB, "strong");
    let node = &cluster.nodes[0];
    let keyspace = || KEYSPACE.to_owned();
    let keys = |tag: usize| (0..10).map(move |row| format!("{{{}}}{row}", tag % TAGS));
    let grpc = node.grpc_clients();
    let value = Bytes::from(vec![7; 1_000_000]);
    grpc.block_on(async {
        let client = connect_to_keyspace(node);
        for key in (0..TAGS).flat_map(keys) {
            retry_until_accepted(async || client.put(&key, value.clone()).await).await;
        }
    });
    let transaction = async |tag, action: Action| {
        let step = |key| v1::Operation { key, action: Some(action.clone()), ..Default::default() };
        let keyspace = keyspace();
        let operations = keys(tag).map(step).collect();
        grpc.kv()
            .transact(v1::TransactRequest { keyspace, operations, session: None })
            .await
            .map(drop)
    };
    let batch = async |tag| {
        let keyspace = keyspace();
        let keys = keys(tag).collect();
        let request = v1::BatchGetRequest { keyspace, keys, ..Default::default() };
        grpc.kv().batch_get(request).await.map(drop)
    };
    println!("puts: {} MiB", peak_memory_mib(node));
    let mut results = grpc.block_on(join_all((0..200).map(batch)));
    println!("batches: {} MiB", peak_memory_mib(node));
    for action in [Action::Read(true), Action::AppendBytes(Bytes::from("x"))] {
        results
            .extend(grpc.block_on(join_all((0..50).map(|tag| transaction(tag, action.clone())))));
        println!("{action:?}: {} MiB", peak_memory_mib(node));
    }
    for error in results.into_iter().filter_map(Result::err) {
        // The test's gRPC client rejects responses larger than 4 MiB with `OutOfRange`. That is not
        // a server error, so accept it.
        let is_too_large = error.code() == Code::OutOfRange;
        assert!(is_too_large || error.message().contains("overloaded"), "{error}");
    }
    assert!(peak_memory_mib(node) < MEMORY_MIB, "the node used {} MiB", peak_memory_mib(node));
}

/// Starts a single node and creates a keyspace with the given mode.
fn start_node_with_keyspace(engine: &str, memory_mib: u64, mode: &str) -> Cluster {
    let memory = format!("--memory={memory_mib}MiB");
    let settings = ["--replication-factor=1", "--request-timeout=60s", &memory, "--engine", engine];
    let cluster = Cluster::start_with(1, &settings);
    assert_eq!(
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", KEYSPACE, "--mode", mode]).0,
        0
    );
    cluster
}

fn connect_to_keyspace(node: &NodeProcess) -> Keyspace {
    let nodes = [node.spec.client_address.to_string()];
    let client = coterie_client::Client::builder().nodes(nodes).timeout(Duration::from_secs(60));
    client.connect().expect("a client").keyspace(KEYSPACE)
}

fn assert_peak_memory_stays_below_limit(engine: &str, memory_mib: u64, loads: &[Workload]) {
    let peaks = loads.iter().map(|&load| {
        let cluster = start_node_with_keyspace(engine, memory_mib, load.mode);
        let node = &cluster.nodes[0];
        node.grpc_clients().block_on(write_then_read_all_rows(node, load));
        let peak = peak_memory_mib(node);
        println!("{engine}, {load:?}: {peak} MiB");
        peak
    });
    let peaks: Vec<u64> = peaks.collect();
    assert!(peaks.iter().all(|peak| *peak < memory_mib), "{engine} used {peaks:?} MiB");
}

async fn write_then_read_all_rows(node: &NodeProcess, load: Workload) {
    let clients: [Keyspace; CLIENTS] = std::array::from_fn(|_| connect_to_keyspace(node));
    let value = Bytes::from(vec![7; load.value_bytes]);
    for reads in [false, true] {
        let clients = &clients;
        let value = &value;
        join_all((0..load.callers).map(|caller| async move {
            let keyspace = &clients[caller % CLIENTS];
            for key in (caller..load.rows).step_by(load.callers).map(|row| row.to_string()) {
                if reads {
                    let found = retry_until_accepted(async || keyspace.get(&key).await).await;
                    assert!(found.is_some(), "{key} is missing");
                } else {
                    retry_until_accepted(async || keyspace.put(&key, value.clone()).await).await;
                }
            }
        }))
        .await;
    }
}

/// Retries `call` until it succeeds. Retries are needed because a node enforces its memory limit by
/// rejecting requests.
#[allow(clippy::disallowed_methods, reason = "real processes use the real clock")]
async fn retry_until_accepted<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> T {
    let started = tokio::time::Instant::now();
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) => assert!(started.elapsed() < MAX_RETRY_TIME, "{error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub(crate) fn read_gauge(node: &NodeProcess, name: &str) -> u64 {
    let metrics = node.get("/metrics").text();
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect("a gauge").parse::<f64>().expect("a number") as u64
}

/// Returns the node's peak resident set size.
pub(crate) fn peak_memory_mib(node: &NodeProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid()))
        .expect("the node must be running");
    let line =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("Linux reports VmHWM");
    line.trim_end_matches("kB").trim().parse::<u64>().expect("a number") / 1024
}
