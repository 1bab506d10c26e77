//! Cuts off a whole region under load, for longer than the hint window and the tombstone grace
//! period. The region is then killed, and restarted with its disks.
//!
//! The nodes run in network namespaces, so the test needs root. Run it with
//! `cargo xtask extended --only regions`.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "the clients are paced in real time")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use coterie_test_support::network::{RegionNetwork, client_ip, peer_ip};
use serde_json::Value;

const REGION_NAMES: [&str; 3] = ["eu", "us", "ap"];
const EU: u8 = 0;
const US: u8 = 1;
const AP: u8 = 2;
/// The region of each node. The bootstrap node is in the region that fails.
const NODE_REGIONS: [u8; 7] = [EU, US, AP, EU, US, EU, US];

/// The tombstone grace period, which is longer than the hint window.
const REAP_AFTER: Duration = Duration::from_secs(6);
const SERVE_ARGUMENTS: [&str; 9] = [
    "--insecure",
    "--expected-nodes=7",
    "--partitions=8",
    "--memory=256MiB",
    "--worker-threads=1",
    "--simulated-region-latency=40ms",
    "--request-timeout=5s",
    "--hint-window=3s",
    "--anti-entropy-interval=2s",
];
/// The pause between two rounds of a client, which limits the number of keys to verify.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The number of keys that each side deletes during the outage, and that the other side still has.
const OLD_KEYS: usize = 20;
/// The number of keys that are verified concurrently.
const VERIFY_THREADS: usize = 16;

/// The acknowledged state of each key: its value, or `None` if it was deleted.
type ExpectedValues = BTreeMap<String, Option<String>>;

#[test]
#[ignore = "needs root; run by cargo xtask extended --only regions"]
fn cluster_survives_the_loss_of_a_region() {
    let network = RegionNetwork::create(REGION_NAMES.len() as u8);
    let mut cluster = start_cluster(&network);
    let [eu, us, ap] = [EU, US, AP].map(|region| client_for(&cluster, region));
    let create = ["keyspace", "create", "carts", "--replicas", "eu=3,us=3,ap=1"];
    let (code, _, errors) = run_coterie_cli(&eu, &create);
    assert_eq!(code, 0, "{errors}");
    wait_until_healthy(&cluster);
    let old_keys = |side: &'static str| (0..OLD_KEYS).map(move |n| format!("old-{side}-{n}"));
    for key in old_keys("eu").chain(old_keys("us")) {
        eu.put(&format!("/v1/kv/carts/{key}?level=all"), "old").expect_status(200);
    }

    let mut expected = ExpectedValues::new();
    let [eu_load, us_load, ap_load] = [(); 3].map(|()| ClientLoad::default());
    thread::scope(|scope| {
        let eu_client = eu_load.start(scope, &eu, "eu");
        let us_client = us_load.start(scope, &us, "us");
        let ap_client = ap_load.start(scope, &ap, "ap");
        [&eu_client, &us_client, &ap_client].into_iter().for_each(RunningClient::wait_for_rounds);

        // Both sides delete keys that the other side still has, and keep their tombstones.
        network.cut_off(EU);
        for (side, node) in [("eu", &eu), ("us", &us)] {
            for key in old_keys(side) {
                write_locally(node, &key, None);
                expected.insert(key, None);
            }
        }
        wait_until_tombstone_outlives_grace_period(&eu, "old-eu-0");
        wait_until_tombstone_outlives_grace_period(&us, "old-us-0");
        [&eu, &us].into_iter().for_each(assert_hints_were_lost);

        // The last writes of the region exist only on its own disks when it is killed.
        expected.extend(eu_client.stop());
        nodes_in(&mut cluster, EU).for_each(NodeProcess::kill);
        [&us_client, &ap_client].into_iter().for_each(RunningClient::wait_for_rounds);

        network.reconnect(EU);
        nodes_in(&mut cluster, EU).for_each(NodeProcess::start);
        cluster.wait_until_formed();
        [&us_client, &ap_client].into_iter().for_each(RunningClient::wait_for_rounds);
        expected.extend(us_client.stop());
        expected.extend(ap_client.stop());
    });

    // Reads would repair the replicas, so they come after the check for convergence.
    for_each_key(&expected, |key, value| wait_until_converged(&us, key, value.is_some()));
    for_each_key(&expected, |key, value| assert_eq!(read_locally(&eu, key), *value, "{key}"));
    for_each_key(&expected, |key, value| assert_eq!(read_locally(&us, key), *value, "{key}"));
    wait_until_healthy(&cluster);
    println!("{} keys converged after the outage", expected.len());
}

fn start_cluster(network: &RegionNetwork) -> Cluster {
    let mut cluster = Cluster::prepare(NODE_REGIONS.len(), &SERVE_ARGUMENTS);
    let mut seeds: Vec<SocketAddr> = Vec::new();
    for (node, region) in cluster.nodes.iter_mut().zip(NODE_REGIONS) {
        let spec = &mut node.spec;
        spec.wrapper = network.wrapper(region);
        spec.client_address.set_ip(client_ip(region).into());
        spec.peer_address.set_ip(peer_ip(region).into());
        spec.seeds = seeds.clone();
        spec.arguments.push(format!("--region={}", REGION_NAMES[usize::from(region)]));
        spec.arguments.push(format!("--reap-after={}s", REAP_AFTER.as_secs()));
        if seeds.is_empty() {
            seeds.push(spec.peer_address);
        }
        node.start();
    }
    cluster.wait_until_formed();
    cluster
}

fn nodes_in(cluster: &mut Cluster, region: u8) -> impl Iterator<Item = &mut NodeProcess> {
    let nodes = cluster.nodes.iter_mut().zip(NODE_REGIONS);
    nodes.filter(move |(_, own)| *own == region).map(|(node, _)| node)
}

/// Returns a handle that sends requests to the first node of `region`, and does not own its process.
fn client_for(cluster: &Cluster, region: u8) -> NodeProcess {
    let index = NODE_REGIONS.iter().position(|own| *own == region).expect("a node in the region");
    let log = cluster.root.path().join("no.log");
    NodeProcess::new(NodeSpec { log, ..cluster.nodes[index].spec.clone() })
}

/// Waits until the cluster reports no findings. Ignores the plaintext warning, because this test
/// does not use TLS.
fn wait_until_healthy(cluster: &Cluster) {
    wait_until("the cluster shows no warning", 3 * WAIT_TIMEOUT, || {
        let overview = cluster.nodes[0].get("/v1/admin/overview").json();
        let mut findings = overview["findings"].as_array().cloned().expect("findings");
        findings.retain(|finding| !finding.to_string().contains("plaintext"));
        if findings.is_empty() { Ok(()) } else { Err(findings) }
    });
}

/// Stores `value`, or deletes the key if it is `None`. Panics unless the write succeeds.
fn write_locally(node: &NodeProcess, key: &str, value: Option<&str>) {
    let path = format!("/v1/kv/carts/{key}?level=local_quorum");
    value.map_or_else(|| node.delete(&path), |value| node.put(&path, value)).expect_status(200);
}

/// Returns the value of a key. Panics unless the read succeeds.
fn read_locally(node: &NodeProcess, key: &str) -> Option<String> {
    let reply = node.get(&format!("/v1/kv/carts/{key}?level=local_quorum"));
    if reply.status == 404 {
        return None;
    }
    Some(reply.expect_status(200).json()["value"].as_str().expect("a value").to_owned())
}

/// Returns what each replica stores for a key. Unlike a read, this repairs nothing.
fn inspect_replicas(node: &NodeProcess, key: &str) -> Vec<Value> {
    let inspected =
        node.get(&format!("/v1/admin/inspect?keyspace=carts&key={key}")).expect_status(200);
    let replicas = inspected.json()["replica_states"].as_array().cloned().expect("replicas");
    assert_eq!(replicas.len(), NODE_REGIONS.len(), "{replicas:?}");
    replicas
}

/// Checks that garbage collection pauses: three replicas keep the tombstone of `key` for three
/// times the grace period.
fn wait_until_tombstone_outlives_grace_period(node: &NodeProcess, key: &str) {
    wait_until(&format!("the tombstone of {key} is old"), 2 * WAIT_TIMEOUT, || {
        let replicas = inspect_replicas(node, key);
        assert!(replicas.iter().all(|replica| replica["state"] != "absent"), "{replicas:?}");
        let is_old_tombstone = |replica: &&Value| {
            let age = Duration::from_millis(replica["age_ms"].as_u64().unwrap_or(0));
            replica["state"] == "deleted" && age > 3 * REAP_AFTER
        };
        if replicas.iter().filter(is_old_tombstone).count() >= 3 { Ok(()) } else { Err(replicas) }
    });
}

/// Checks that the outage outlasted the hint window, so that hints alone cannot repair it.
fn assert_hints_were_lost(node: &NodeProcess) {
    let metrics = node.get("/metrics").text();
    let is_lost_hints = |line: &&str| {
        line.starts_with("coterie_hints_rejected_total")
            || line.starts_with("coterie_hints_expired_total")
    };
    let lines: Vec<&str> = metrics.lines().filter(is_lost_hints).collect();
    assert!(lines.iter().any(|line| !line.ends_with(" 0")), "{lines:?}");
}

/// Waits until all replicas have the same value or, if the key was deleted, until garbage
/// collection has resumed and removed its tombstone from all replicas.
fn wait_until_converged(node: &NodeProcess, key: &str, has_value: bool) {
    let state = if has_value { "value" } else { "absent" };
    wait_until(&format!("the state of {key} is {state} everywhere"), 4 * WAIT_TIMEOUT, || {
        let replicas = inspect_replicas(node, key);
        let is_converged = |replica: &Value| {
            replica["state"] == state && replica["version"] == replicas[0]["version"]
        };
        if replicas.iter().all(is_converged) { Ok(()) } else { Err(replicas) }
    });
}

fn for_each_key(expected: &ExpectedValues, check: impl Fn(&str, &Option<String>) + Sync) {
    thread::scope(|scope| {
        for first in 0..VERIFY_THREADS {
            let keys = expected.iter().skip(first).step_by(VERIFY_THREADS);
            let check = &check;
            scope.spawn(move || keys.for_each(|(key, value)| check(key, value)));
        }
    });
}

/// The state that a client shares with the test.
#[derive(Default)]
struct ClientLoad {
    stop: AtomicBool,
    rounds: AtomicU64,
}

impl ClientLoad {
    fn start<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        node: &'scope NodeProcess,
        name: &'static str,
    ) -> RunningClient<'scope> {
        RunningClient { load: self, thread: Some(scope.spawn(move || self.run(node, name))) }
    }

    /// Creates, overwrites, deletes and reads keys at `LOCAL_QUORUM`. Panics on any error, and if a
    /// read misses a write.
    fn run(&self, node: &NodeProcess, name: &str) -> ExpectedValues {
        let mut expected = ExpectedValues::new();
        while !self.stop.load(Ordering::SeqCst) {
            let round = self.rounds.load(Ordering::SeqCst);
            // Each key is created in one round. It is overwritten or deleted in a later round, which
            // may be in another phase of the outage.
            let later_value = round.is_multiple_of(2).then(|| format!("changed in {round}"));
            for (number, value) in [(round, Some("new".to_owned())), (round / 3, later_value)] {
                let key = format!("{name}-{number}");
                write_locally(node, &key, value.as_deref());
                assert_eq!(read_locally(node, &key), value, "{key}");
                expected.insert(key, value);
            }
            self.rounds.fetch_add(1, Ordering::SeqCst);
            thread::sleep(ROUND_INTERVAL);
        }
        expected
    }
}

/// A client thread. It is stopped on drop, so that a failed test does not hang.
struct RunningClient<'scope> {
    load: &'scope ClientLoad,
    thread: Option<ScopedJoinHandle<'scope, ExpectedValues>>,
}

impl RunningClient<'_> {
    /// Waits until the client has completed ten more rounds.
    fn wait_for_rounds(&self) {
        let goal = self.load.rounds.load(Ordering::SeqCst) + 10;
        wait_until("the client makes progress", WAIT_TIMEOUT, || {
            assert!(!self.thread.iter().any(ScopedJoinHandle::is_finished), "the client failed");
            let rounds = self.load.rounds.load(Ordering::SeqCst);
            if rounds >= goal { Ok(()) } else { Err(rounds) }
        });
    }

    fn stop(mut self) -> ExpectedValues {
        self.load.stop.store(true, Ordering::SeqCst);
        let thread = self.thread.take().expect("the client is stopped only once");
        thread.join().expect("the client saw no error")
    }
}

impl Drop for RunningClient<'_> {
    fn drop(&mut self) {
        self.load.stop.store(true, Ordering::SeqCst);
    }
}
