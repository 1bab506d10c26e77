//! Budgets for the allocations and peer messages of the four request paths.
//!
//! Redis clients send pipelines to three simulated nodes. The counts cover all three nodes, from
//! parsing a command to writing its reply, and include the encoding of peer messages. The cluster
//! runs on one thread and on virtual time, so they do not depend on the speed of the machine.
//!
//! `cargo test --features full-simulation --test simulation budgets -- --nocapture` prints the
//! counts. See `docs/internals/testing.md` for what they exclude.

use std::fmt::{self, Write};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coterie_net::connections::port::RedisClient;
use coterie_node::config::{Config, GroupOptions};
use coterie_redis::RedisServer;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::run::{start_initial_nodes, virtual_time_runtime};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

/// The maximum cost of one operation on each path, summed over three nodes.
///
/// Each budget is about 10% above the measured value. Lower it after an optimization. Raise it only
/// for a feature that is worth the cost, and say so in the commit message.
const BUDGETS: [(Path, Cost); 4] = [
    (Path::QuorumWrite, Cost { allocations: 8.4, bytes: 6800.0, peer_messages: 0.39 }),
    (Path::QuorumRead, Cost { allocations: 5.6, bytes: 4400.0, peer_messages: 0.2 }),
    (Path::StrongWrite, Cost { allocations: 51.0, bytes: 17700.0, peer_messages: 1.15 }),
    (Path::StrongRead, Cost { allocations: 11.4, bytes: 5300.0, peer_messages: 1.15 }),
];

const NODES: usize = 3;
const CONNECTIONS: usize = 48;
const PIPELINE_COMMANDS: usize = 16;
const VALUE_BYTES: usize = 100;

/// The number of pipelines that each connection sends in one pass over its keys.
const PIPELINES_PER_PASS: usize = 8;

/// The capacity of an in-memory socket. A pipeline and its replies fit.
const SOCKET_BYTES: usize = 64 << 10;

/// How long a client waits for its replies, in virtual time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The time after the last reply in which the slowest replica finishes its work.
const SETTLE_TIME: Duration = Duration::from_millis(20);

#[test]
fn request_paths_stay_within_their_budgets() {
    let mut overruns = String::new();
    for (path, budget) in BUDGETS {
        let measured = measure(path);
        println!("{path:?}: {measured}");
        if measured.exceeds(budget) {
            writeln!(overruns, "{path:?}\n  measured: {measured}\n  budget:   {budget}").unwrap();
        }
    }
    assert!(
        overruns.is_empty(),
        "the cost per operation exceeds its budget:\n{overruns}\
         Run `cargo test --features full-simulation --test simulation budgets -- --nocapture` \
         before and after your change to see what it added. \
         docs/internals/testing.md explains how to find the call sites. If the \
         cost is justified, raise BUDGETS in tests/simulation/budgets.rs."
    );
}

#[test]
fn any_count_above_its_budget_is_an_overrun() {
    let budget = Cost { allocations: 2.0, bytes: 500.0, peer_messages: 4.0 };
    assert!(!budget.exceeds(budget));
    assert!(Cost { allocations: 2.1, ..budget }.exceeds(budget));
    assert!(Cost { bytes: 501.0, ..budget }.exceeds(budget));
    assert!(Cost { peer_messages: 4.1, ..budget }.exceeds(budget));
}

/// A request path.
#[derive(Clone, Copy, Debug)]
enum Path {
    QuorumWrite,
    QuorumRead,
    StrongWrite,
    StrongRead,
}

/// The average cost of one operation. A reallocation counts as an allocation of the new size.
#[derive(Clone, Copy, Debug)]
struct Cost {
    allocations: f64,
    bytes: f64,
    peer_messages: f64,
}

impl Cost {
    fn exceeds(self, budget: Cost) -> bool {
        self.allocations > budget.allocations
            || self.bytes > budget.bytes
            || self.peer_messages > budget.peer_messages
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cost { allocations, bytes, peer_messages } = self;
        write!(
            f,
            "{allocations:.3} allocations, {bytes:.1} bytes, {peer_messages:.3} peer messages"
        )
    }
}

/// Starts a new cluster and measures one path.
fn measure(path: Path) -> Cost {
    let is_strong = matches!(path, Path::StrongWrite | Path::StrongRead);
    let is_write = matches!(path, Path::QuorumWrite | Path::StrongWrite);
    let runtime = virtual_time_runtime();
    let cluster = runtime.block_on(start_cluster(is_strong));
    let mut clients = runtime.block_on(connect_clients(&cluster, is_strong));

    // Create the keys. Then warm up, so that reused buffers and tables have their final size.
    run_pass(&runtime, &cluster, &mut clients, Exchange::set);
    let exchange = if is_write { Exchange::set } else { Exchange::get };
    run_pass(&runtime, &cluster, &mut clients, exchange);

    let messages_before = cluster.network.framed_message_count();
    let allocated = run_pass(&runtime, &cluster, &mut clients, exchange);
    let messages = cluster.network.framed_message_count() - messages_before;
    runtime.block_on(async { cluster.shut_down() });

    let operations = (CONNECTIONS * PIPELINES_PER_PASS * PIPELINE_COMMANDS) as f64;
    Cost {
        allocations: allocated.count_total as f64 / operations,
        bytes: allocated.bytes_total as f64 / operations,
        peer_messages: messages as f64 / operations,
    }
}

async fn start_cluster(has_strong_keyspace: bool) -> Arc<SimCluster> {
    let spec = ClusterSpec {
        machines: NODES,
        partitions: Config::default().partitions,
        groups: GroupOptions::default(),
        // One segment holds the whole run. A larger one only takes longer to fill with zeros.
        wal_segment_bytes: 8 << 20,
        ..crate::directed::SPEC
    };
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    cluster.production_settings.store(true, SeqCst);
    // Random disk latencies would change the batch sizes whenever a node draws one more random
    // number, even in unrelated code.
    (0..NODES).for_each(|machine| cluster.machine(machine).set_max_disk_job_ms(Some(0)));
    start_initial_nodes(&cluster).await;
    if has_strong_keyspace {
        let keyspace = KeyspaceSpec { name: strong::KEYSPACE, shards: None, factor: None };
        create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    }
    cluster.network.switch_to_frames();
    // Let the voters of the system group and the leaders of the shards settle.
    cluster.scheduler.sleep(Duration::from_secs(30)).await;
    cluster
}

/// Opens the client connections, spread evenly over the nodes.
async fn connect_clients(cluster: &SimCluster, is_strong: bool) -> Vec<DuplexStream> {
    let nodes = cluster.running_nodes();
    let mut clients = Vec::new();
    for node in nodes.iter().cycle().take(CONNECTIONS) {
        let (mut client, stream) = tokio::io::duplex(SOCKET_BYTES);
        let accepted = RedisClient::with_stream(stream, &node.clients);
        let server = RedisServer::new(Arc::clone(node));
        // The task ends when `client` is dropped.
        tokio::spawn(async move { server.serve(accepted).await });
        let select =
            encode_command(&["SELECT", if is_strong { strong::KEYSPACE } else { "default" }]);
        Exchange::new(select, "+OK\r\n".to_owned()).run(&mut client).await;
        clients.push(client);
    }
    clients
}

/// Sends one command for each key, and returns what was allocated in the meantime. Each connection
/// has its own keys. `pipeline` builds the exchange for a range of key numbers.
fn run_pass(
    runtime: &Runtime,
    cluster: &SimCluster,
    clients: &mut Vec<DuplexStream>,
    pipeline: fn(Range<usize>) -> Exchange,
) -> allocation_counter::AllocationInfo {
    // Prepare everything that the clients need before counting. The tasks start in `block_on`.
    let mut first_keys = (0..).step_by(PIPELINE_COMMANDS);
    let mut tasks = JoinSet::new();
    for mut client in clients.drain(..) {
        let firsts = first_keys.by_ref().take(PIPELINES_PER_PASS);
        let exchanges: Vec<Exchange> =
            firsts.map(|first| pipeline(first..first + PIPELINE_COMMANDS)).collect();
        let send_all = async move {
            for exchange in exchanges {
                exchange.run(&mut client).await;
            }
            client
        };
        tasks.spawn_on(send_all, runtime.handle());
    }
    allocation_counter::measure(|| {
        runtime.block_on(async {
            while let Some(client) = tasks.join_next().await {
                clients.push(client.expect("the client succeeds"));
            }
            cluster.scheduler.sleep(SETTLE_TIME).await;
        });
    })
}

/// Commands that a client sends in one write, and the replies that it expects.
struct Exchange {
    commands: String,
    expected: String,
    received: Vec<u8>,
}

impl Exchange {
    fn new(commands: String, expected: String) -> Exchange {
        Exchange { commands, received: vec![0; expected.len()], expected }
    }

    fn set(keys: Range<usize>) -> Exchange {
        let expected = "+OK\r\n".repeat(keys.len());
        let set = |number| encode_command(&["SET", &key(number), &value(number)]);
        Exchange::new(keys.map(set).collect(), expected)
    }

    fn get(keys: Range<usize>) -> Exchange {
        let expected = keys.clone().map(|number| encode_bulk_string(&value(number))).collect();
        let get = |number| encode_command(&["GET", &key(number)]);
        Exchange::new(keys.map(get).collect(), expected)
    }

    /// Sends the commands and checks the replies, without allocating.
    async fn run(mut self, client: &mut DuplexStream) {
        client.write_all(self.commands.as_bytes()).await.expect("the connection is open");
        // If the replies are too short, the comparison below shows what has arrived.
        _ = tokio::time::timeout(REPLY_TIMEOUT, client.read_exact(&mut self.received)).await;
        assert_eq!(String::from_utf8_lossy(&self.received), self.expected);
    }
}

/// Returns a key in the format of `redis-benchmark`.
fn key(number: usize) -> String {
    format!("key:{number:012}")
}

fn value(number: usize) -> String {
    format!("{number:0VALUE_BYTES$}")
}

fn encode_command(arguments: &[&str]) -> String {
    let encoded: String = arguments.iter().copied().map(encode_bulk_string).collect();
    format!("*{}\r\n{encoded}", arguments.len())
}

fn encode_bulk_string(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}
