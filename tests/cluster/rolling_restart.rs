//! A rolling restart and a lost disk under sustained writes, with a large shard and default
//! settings. `COTERIE_TEST_KEYS` sets the size of the shard.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coterie_client::{Client, Keyspace};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const KEYSPACE: &str = "large";
const VALUE: [u8; 100] = [b'v'; 100];

const KEYS_PER_TRANSACTION: u64 = 100;
const CONCURRENT_TRANSACTIONS: usize = 8;

const WRITES_PER_SECOND: u64 = 1000;

/// The number of writes that each node misses during its restart. It is far more than a leader keeps
/// in memory.
const MISSED_WRITES: u64 = 10_000;

/// The longest acceptable time without an acknowledged write.
const MAX_GAP: Duration = Duration::from_secs(1);

/// The timeout of a step that depends on the size of the shard.
const LONG_TIMEOUT: Duration = Duration::from_secs(1800);

fn key_count() -> u64 {
    let keys = std::env::var("COTERIE_TEST_KEYS");
    keys.map_or(5_000_000, |keys| keys.parse().expect("COTERIE_TEST_KEYS is a number"))
}

fn key(number: u64) -> String {
    format!("key-{number:09}")
}

/// What the writer has observed.
#[derive(Default)]
struct WriteLog {
    acknowledged: u64,
    last_acknowledged_at: Option<Instant>,
    /// The longest gap since the last call to [`Writer::measure`].
    max_gap: Duration,
    failures: Vec<String>,
}

/// An open-loop writer, which overwrites keys throughout the shard at a constant rate.
#[derive(Default)]
struct Writer {
    log: Mutex<WriteLog>,
    is_stopped: AtomicBool,
}

#[allow(clippy::disallowed_methods, reason = "the load is paced and measured in real time")]
impl Writer {
    async fn run(self: Arc<Self>, keyspace: Keyspace, keys: u64) {
        const LARGE_PRIME: u64 = 1_000_000_007;
        let mut interval =
            tokio::time::interval(Duration::from_micros(1_000_000 / WRITES_PER_SECOND));
        let mut writes = JoinSet::new();
        let mut number = 0;
        while !self.is_stopped.load(Ordering::Relaxed) {
            interval.tick().await;
            while writes.try_join_next().is_some() {}
            number = (number + LARGE_PRIME) % keys;
            let keyspace = keyspace.clone();
            let writer = Arc::clone(&self);
            writes.spawn(async move {
                let written = keyspace.put(key(number), VALUE.to_vec()).await;
                writer.record(written.map(drop).map_err(|error| error.to_string()));
            });
        }
        writes.join_all().await;
    }

    fn record(&self, result: Result<(), String>) {
        let mut log = self.log.lock();
        if let Err(error) = result {
            return log.failures.push(error);
        }
        let now = Instant::now();
        let gap = log.last_acknowledged_at.replace(now).map_or(Duration::ZERO, |last| now - last);
        log.max_gap = log.max_gap.max(gap);
        log.acknowledged += 1;
    }

    fn wait_for_writes(&self, count: u64) {
        let target = self.log.lock().acknowledged + count;
        wait_until("the writer makes progress", LONG_TIMEOUT, || {
            let log = self.log.lock();
            assert!(
                log.failures.is_empty(),
                "{} writes failed: {}",
                log.failures.len(),
                log.failures[0]
            );
            if log.acknowledged >= target { Ok(()) } else { Err(log.acknowledged) }
        });
    }

    /// Runs one phase of the test, and prints its duration. Returns the longest gap in writes.
    fn measure(&self, name: &str, phase: impl FnOnce()) -> Duration {
        let started = Instant::now();
        phase();
        let elapsed = started.elapsed();
        self.wait_for_writes(WRITES_PER_SECOND);
        let max_gap = std::mem::take(&mut self.log.lock().max_gap);
        println!("{name}: took {elapsed:.1?}, longest gap in writes {max_gap:.0?}");
        max_gap
    }
}

async fn load_keys(keyspace: &Keyspace, keys: u64) {
    let load = async |first: u64| loop {
        let mut transaction = keyspace.transact();
        for number in first..keys.min(first + KEYS_PER_TRANSACTION) {
            transaction = transaction.put(key(number), VALUE.to_vec());
        }
        // The load outpaces the storage engine, so the node rejects some transactions.
        match transaction.send().await {
            Ok(_) => return,
            Err(error) => println!("loading {}: {error}; retrying", key(first)),
        }
    };
    let firsts = stream::iter((0..keys).step_by(KEYS_PER_TRANSACTION as usize));
    firsts.for_each_concurrent(CONCURRENT_TRANSACTIONS, &load).await;
}

#[track_caller]
fn run_successfully(node: &NodeProcess, arguments: &[&str]) {
    let (code, out, error) = run_coterie_cli(node, arguments);
    assert_eq!(code, 0, "{arguments:?}: {out}{error}");
}

fn wait_until_safe_to_stop(node: &NodeProcess) {
    wait_until(&format!("{} may stop", node.spec.name), LONG_TIMEOUT, || {
        match run_coterie_cli(node, &["node", "check-stop", "--wait", "--max-wait=60s"]) {
            (0, ..) => Ok(()),
            (_, out, error) => Err(out + &error),
        }
    });
}

fn wait_until_ready(node: &mut NodeProcess) {
    wait_until(&format!("{} is ready", node.spec.name), LONG_TIMEOUT, || {
        assert_eq!(node.exit_status(), None);
        let reply = node.try_http_request("GET", "/readyz", &[], b"");
        let reply = reply.map_err(|error| error.to_string())?;
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}

/// Returns how many snapshots of the shard the nodes have started to send since their first start.
fn snapshot_attempts(cluster: &Cluster) -> usize {
    let is_attempt = |line: &&str| line.contains("sending a snapshot") && !line.contains("system");
    cluster.nodes.iter().map(|node| node.read_log().lines().filter(is_attempt).count()).sum()
}

#[test]
#[ignore = "takes a quarter of an hour; run by `cargo xtask extended`"]
fn large_shard_stays_writable_during_a_rolling_restart_and_a_rebuild() {
    let keys = key_count();
    let mut cluster = Cluster::start(3);
    let create = ["keyspace", "create", KEYSPACE, "--mode=strong", "--shards=1"];
    run_successfully(&cluster.nodes[0], &create);
    let runtime = Runtime::new().expect("a runtime");
    let _context = runtime.enter();
    let nodes = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let client = Client::builder().nodes(nodes).timeout(WAIT_TIMEOUT).connect().expect("a client");
    let keyspace = client.keyspace(KEYSPACE);
    let loaded = runtime.block_on(tokio::time::timeout(LONG_TIMEOUT, load_keys(&keyspace, keys)));
    loaded.expect("the keys are loaded in time");
    // The engines must have absorbed the load, or they would reject the first writes.
    for node in &cluster.nodes {
        wait_until("the memtables are flushed", LONG_TIMEOUT, || {
            let metrics = node.get("/metrics").text();
            if metrics.contains("\ncoterie_memtable_bytes 0\n") { Ok(()) } else { Err(()) }
        });
    }
    let attempts = snapshot_attempts(&cluster);

    let writer = Arc::<Writer>::default();
    let writing = runtime.spawn(Arc::clone(&writer).run(keyspace, keys));
    writer.measure(&format!("no faults, {keys} keys"), || writer.wait_for_writes(MISSED_WRITES));
    let mut gaps = Vec::new();
    for node in &mut cluster.nodes {
        let name = node.spec.name.clone();
        gaps.push(writer.measure(&format!("stopping {name}"), || {
            wait_until_safe_to_stop(node);
            node.send_signal("TERM");
            wait_until("the node stops", LONG_TIMEOUT, || node.exit_status().map(drop).ok_or(()));
            assert!(node.exit_status().is_some_and(|status| status.success()));
            node.kill();
        }));
        writer.wait_for_writes(MISSED_WRITES);
        gaps.push(writer.measure(&format!("starting {name}"), || {
            node.start();
            wait_until_ready(node);
        }));
    }
    gaps.push(writer.measure("catching up", || wait_until_safe_to_stop(&cluster.nodes[0])));
    assert_eq!(snapshot_attempts(&cluster), attempts, "a restart needed a snapshot");

    // Follow the guide for a lost disk.
    writer.measure("rebuilding n3", || {
        let lost = cluster.nodes[2].node_id();
        cluster.nodes[2].kill();
        fs::remove_dir_all(&cluster.nodes[2].spec.data_dir).expect("a data directory");
        cluster.wait_for_member_state(0, 2, "down");
        cluster.nodes[2].start();
        run_successfully(&cluster.nodes[0], &["cluster", "remove", &lost, "--force"]);
        wait_until_ready(&mut cluster.nodes[2]);
        wait_until("the shard is sent", LONG_TIMEOUT, || {
            if snapshot_attempts(&cluster) > attempts { Ok(()) } else { Err(()) }
        });
        wait_until_safe_to_stop(&cluster.nodes[0]);
    });
    assert_eq!(snapshot_attempts(&cluster), attempts + 1);
    writer.is_stopped.store(true, Ordering::Relaxed);
    runtime.block_on(writing).expect("the writer finishes");
    writer.wait_for_writes(0);
    assert!(gaps.iter().all(|gap| *gap <= MAX_GAP), "{gaps:?}");
}
