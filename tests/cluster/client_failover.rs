//! The Rust client while a node is killed, frozen, or useless behind a load balancer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coterie_client::{Client, Keyspace};
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const WORKERS: usize = 8;
/// The number of rounds of one write and one read, both before and after a fault.
const ROUNDS: usize = 200;

fn start_cluster(nodes: usize) -> Cluster {
    Cluster::start_with(nodes, &["--partitions=8"])
}

/// Returns the default keyspace of a client that uses only `nodes`.
fn connect(nodes: &[NodeProcess]) -> Keyspace {
    connect_client(nodes).keyspace("default")
}

fn connect_client(nodes: &[NodeProcess]) -> Client {
    let addresses = nodes.iter().map(|node| node.spec.client_address.to_string());
    let builder = Client::builder().nodes(addresses).without_discovery().timeout(WAIT_TIMEOUT);
    builder.connect().expect("a client")
}

/// The state that a test shares with its workers.
#[derive(Default)]
struct Load {
    finished_rounds: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Load {
    fn wait_for_more_rounds(&self) {
        let target = self.finished_rounds.load(Ordering::Relaxed) + ROUNDS;
        wait_until("the workers make progress", WAIT_TIMEOUT, || {
            let finished = self.finished_rounds.load(Ordering::Relaxed);
            if finished >= target { Ok(()) } else { Err(finished) }
        });
    }
}

/// Writes new keys and reads them back until the load is stopped. Returns the failures.
async fn run_worker(keyspace: Keyspace, worker: usize, load: Arc<Load>) -> Vec<String> {
    let mut failures = Vec::new();
    let mut round = 0;
    while !load.is_stopped.load(Ordering::Relaxed) {
        round += 1;
        let key = format!("key-{worker}-{round}");
        let write = keyspace.put(&key, "v").await;
        let read = keyspace.get(&key).await;
        if !matches!((&write, &read), (Ok(_), Ok(Some(_)))) {
            failures.push(format!("{key}: write {write:?}, read {read:?}"));
        }
        load.finished_rounds.fetch_add(1, Ordering::Relaxed);
    }
    failures
}

/// Applies `fault` to one of three nodes under load in both modes, and checks that no request fails.
fn check_no_request_fails(fault: impl FnOnce(&mut NodeProcess)) {
    let mut cluster = start_cluster(3);
    let runtime = Runtime::new().expect("a runtime");
    crate::leaders::create_strong_keyspace(&cluster);
    let client = connect_client(&cluster.nodes);
    let load = Arc::new(Load::default());
    let spawn = |worker: usize| {
        let keyspace = client.keyspace(["default", "s"][worker % 2]);
        runtime.spawn(run_worker(keyspace, worker, load.clone()))
    };
    let workers: Vec<_> = (0..WORKERS).map(spawn).collect();
    load.wait_for_more_rounds();
    fault(&mut cluster.nodes[2]);
    load.wait_for_more_rounds();
    load.is_stopped.store(true, Ordering::Relaxed);
    for worker in workers {
        assert_eq!(runtime.block_on(worker).expect("no panic"), Vec::<String>::new());
    }
}

#[test]
fn killed_node_fails_no_request() {
    check_no_request_fails(|node| node.kill());
}

#[test]
fn frozen_node_fails_no_request() {
    check_no_request_fails(|node| node.pause());
}

#[test]
fn thawed_coordinator_does_not_apply_an_abandoned_put_over_a_later_one() {
    let mut cluster = start_cluster(3);
    let runtime = Runtime::new().expect("a runtime");
    let keyspace = connect(&cluster.nodes[..2]);
    // The client alternates between its two nodes, so each of them gets one of the keys.
    let keys = ["a", "b"];
    let put_all = |value: &'static str| {
        for key in keys {
            runtime.block_on(keyspace.put(key, value).send()).expect("a write");
        }
    };
    put_all("initial");
    cluster.nodes[0].pause();
    put_all("abandoned");
    put_all("later");
    for key in keys {
        let read = cluster.nodes[1].get(&format!("/kv/{key}")).expect_status(200);
        assert_eq!(read.json()["value"], "later");
    }

    cluster.nodes[0].resume();
    cluster.wait_until_formed();
    for key in keys {
        wait_until("all nodes return the last value", WAIT_TIMEOUT, || {
            let path = format!("/kv/{key}?level=all");
            let read = |node: &NodeProcess| node.get(&path).json()["value"].clone();
            let values: Vec<_> = cluster.nodes.iter().map(read).collect();
            assert!(values.iter().all(|value| *value != "abandoned"), "{key}: {values:?}");
            if values.iter().all(|value| *value == "later") { Ok(()) } else { Err(values) }
        });
    }
}

/// Forwards each TCP connection to the next of `backends`, in turn.
async fn run_load_balancer(listener: TcpListener, backends: [SocketAddr; 2]) {
    let mut connections = JoinSet::new();
    for backend in backends.into_iter().cycle() {
        let (mut client, _) = listener.accept().await.expect("a connection");
        connections.spawn(async move {
            let mut node = TcpStream::connect(backend).await?;
            copy_bidirectional(&mut client, &mut node).await
        });
    }
}

#[test]
fn client_leaves_an_unavailable_node_behind_a_load_balancer() {
    let cluster = start_cluster(1);
    // Like a node that is cut off from its peers, a node of another cluster keeps its connections
    // open and rejects the client's requests as unavailable.
    let other_cluster = start_cluster(1);
    let backends = [&other_cluster, &cluster].map(|cluster| cluster.nodes[0].spec.client_address);
    let runtime = Runtime::new().expect("a runtime");
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let address = listener.local_addr().expect("an address");
    let load_balancer = runtime.spawn(run_load_balancer(listener, backends));

    let cluster_id = cluster.nodes[0].get("/kv/k").header("coterie-cluster-id").to_owned();
    let builder = Client::builder().nodes([address.to_string()]).without_discovery();
    let client = builder.cluster_id(cluster_id).timeout(WAIT_TIMEOUT).connect().expect("a client");
    runtime.block_on(client.keyspace("default").put("k", "v").send()).expect("a write");
    assert_eq!(cluster.nodes[0].get("/kv/k").expect_status(200).json()["value"], "v");
    load_balancer.abort();
}
