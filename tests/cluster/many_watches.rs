//! Many watches of one client on one node, in strong and quorum keyspaces.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use coterie_client::{Client, Keyspace, WatchStream};
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::backups::run_expecting_success;
use crate::memory::peak_memory_mib;

/// The default `--memory` on a machine with 4 GiB.
const MEMORY_MIB: u64 = 1024;

const MODES: [&str; 2] = ["strong", "quorum"];

/// The count exceeds the 1,024 streams that a connection has for other requests.
#[test]
fn one_connection_holds_more_than_a_thousand_watches() {
    let cluster = start_cluster(1, "--partitions=4");
    let node = &cluster.nodes[0];
    let runtime = Runtime::new().expect("a runtime");
    for mode in MODES {
        let mut watches = runtime.block_on(async { open(&connect(node, mode), 1100).await });
        let over_http: Vec<_> = (0..20).map(|_| open_over_http(node, mode)).collect();
        put(node, mode, "unwatched", "unexpected");
        put(node, mode, "hot", "first");
        runtime.block_on(expect_value(&mut watches, "first"));
        for response in over_http {
            let mut lines = response.lines().map(|line| line.expect("a line"));
            assert!(lines.by_ref().take(20).any(|line| line.contains("\"first\"")));
        }
        write_past_stalled_watches(node, mode, 2);
    }
}

/// The unread events exceed the 5 MiB that an HTTP/2 connection buffers by default.
#[test]
fn unread_watches_block_neither_calls_nor_other_watches_of_their_client() {
    let cluster = start_cluster(1, "--partitions=4");
    let node = &cluster.nodes[0];
    let runtime = Runtime::new().expect("a runtime");
    for mode in MODES {
        runtime.block_on(async {
            let keyspace = connect(node, mode);
            let mut unread = open(&keyspace, 24).await;
            let mut read = open(&keyspace, 1).await;
            let mut value = String::new();
            for number in 0..12 {
                value = format!("{number}{}", "x".repeat(64 << 10));
                keyspace.put("hot", value.clone()).await.expect("the write succeeds");
                expect_value(&mut read, &value).await;
            }
            timeout(WAIT_TIMEOUT, open(&keyspace, 1)).await.expect("another watch opens");
            expect_value(&mut unread, &value).await;
        });
        // A watch that is blocked times out, and then recovers with another request.
        let metrics = node.get("/metrics").text();
        let labels = format!(r#"{{keyspace="{mode}",operation="watch",result="ok"}} "#);
        let requests = metrics.lines().find_map(|line| line.split_once(&labels));
        assert_eq!(requests.map(|(_, count)| count), Some("26"), "{mode}");
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn ten_thousand_watches_survive_a_node_failure_and_stalled_consumers() {
    for mode in MODES {
        let mut cluster = start_cluster(3, "--partitions=256");
        let runtime = Runtime::new().expect("a runtime");
        let mut watches =
            runtime.block_on(async { open(&connect(&cluster.nodes[0], mode), 10_000).await });
        // Both other nodes fail in turn, so the shards that they lead get new leaders.
        for failed in [1, 2] {
            cluster.nodes[failed].kill();
            let value = format!("without node {failed}");
            put(&cluster.nodes[0], mode, "hot", &value);
            runtime.block_on(expect_value(&mut watches, &value));
            cluster.nodes[failed].start();
            cluster.wait_until_formed();
        }

        // Buffering the events of these watches would take 50 GiB.
        let node = &cluster.nodes[0];
        write_past_stalled_watches(node, mode, 20);
        let peak = peak_memory_mib(node);
        assert!(peak < MEMORY_MIB, "{mode}: the node used {peak} MiB");
    }
}

/// Checks that a new connection receives large values while nothing reads the open watches.
fn write_past_stalled_watches(node: &NodeProcess, keyspace: &str, count: usize) {
    let mut lines = open_over_http(node, keyspace).lines().map(|line| line.expect("a line"));
    for number in 0..count {
        let label = format!("value {number}:");
        put(node, keyspace, "hot", &format!("{label}{}", "x".repeat(256 << 10)));
        assert!(lines.by_ref().take(20).any(|line| line.contains(&label)), "{label} is missing");
    }
}

/// Starts a cluster that has a keyspace named after each mode.
fn start_cluster(nodes: usize, partitions: &str) -> Cluster {
    let memory = format!("--memory={MEMORY_MIB}MiB");
    let cluster = Cluster::start_with(nodes, &[partitions, memory.as_str()]);
    for (mode, option) in MODES.into_iter().zip(["--shards 4", "--feed-retention 1h"]) {
        let create = format!("keyspace create {mode} --mode {mode} -n {nodes} {option}");
        run_expecting_success(&cluster.nodes[0], &create);
        put(&cluster.nodes[0], mode, "ready", "yes");
    }
    cluster
}

fn put(node: &NodeProcess, keyspace: &str, key: &str, value: &str) {
    wait_until("the write succeeds", WAIT_TIMEOUT, || {
        let response = node.put(&format!("/v1/kv/{keyspace}/{key}"), value);
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    });
}

fn connect(node: &NodeProcess, keyspace: &str) -> Keyspace {
    let builder = Client::builder().nodes([node.spec.client_address.to_string()]);
    builder
        .without_discovery()
        .timeout(WAIT_TIMEOUT)
        .connect()
        .expect("a client")
        .keyspace(keyspace)
}

/// Opens watches that match the key `hot`. Every tenth one watches a prefix.
async fn open(keyspace: &Keyspace, count: usize) -> Vec<WatchStream> {
    let open_one = |number: usize| async move {
        let watch = match number % 10 {
            9 => keyspace.watch().prefix("h"),
            _ => keyspace.watch().key("hot"),
        };
        watch.await.expect("a watch")
    };
    stream::iter(0..count).map(open_one).buffer_unordered(32).collect().await
}

/// Retries like the client library, because a busy node may reject the request.
fn open_over_http(node: &NodeProcess, keyspace: &str) -> BufReader<TcpStream> {
    wait_for("the watch is created", WAIT_TIMEOUT, || {
        let mut socket = TcpStream::connect(node.spec.client_address).expect("the node listens");
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a socket");
        let request = format!("GET /v1/kv/{keyspace}/hot?watch=true HTTP/1.0\r\n\r\n");
        socket.write_all(request.as_bytes()).expect("the request is sent");
        let mut response = BufReader::new(socket);
        let mut received = String::new();
        while !received.contains("created") {
            if response.read_line(&mut received).expect("a line") == 0 {
                return Err(received);
            }
        }
        Ok(response)
    })
}

async fn expect_value(watches: &mut [WatchStream], value: &str) {
    let reads = watches.iter_mut().map(|watch| async move {
        loop {
            for event in watch.next().await.expect("the watch continues").events {
                assert_eq!(event.key, "hot");
                if event.value.as_deref() == Some(value.as_bytes()) {
                    return;
                }
            }
        }
    });
    timeout(4 * WAIT_TIMEOUT, join_all(reads)).await.expect("every watch receives the value");
}
