//! A large cluster on a network that drops IP fragments.
//!
//! The test runs in a network namespace of its own, so it needs root, `ip` and `nft`. The variable
//! `COTERIE_TEST_NODES` sets the number of nodes.
#![allow(clippy::disallowed_methods, reason = "the measurement runs in real time")]

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, thread};

use coterie_test_support::harness::{Cluster, NodeProcess, run_coterie_cli, wait_until};
use coterie_test_support::usage::{CpuTime, resident_bytes};
use serde_json::Value;

const TEST_NAME: &str = "large_cluster::cluster_forms_and_restarts_without_ip_fragments";

/// The variable that is set in the process that runs inside the namespace.
const IN_NAMESPACE: &str = "COTERIE_TEST_IN_NAMESPACE";

const DEFAULT_NODES: usize = 50;

/// The rolling restart takes this many steps, each of which restarts a tenth of the nodes.
const RESTART_STEPS: usize = 10;

/// The limit on the mean traffic that an idle node sends, including IP headers.
const MAX_IDLE_BYTES_PER_SECOND: f64 = 25_000.0;

const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_PAUSE: Duration = Duration::from_millis(200);
const SETTLE_TIME: Duration = Duration::from_secs(15);
const MEASUREMENT_TIME: Duration = Duration::from_secs(30);

/// The address of all peer ports. Clients, and the sockets that a node uses internally to serialize
/// gossip, use 127.0.0.1. That traffic is neither filtered nor counted.
const PEER_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

#[test]
#[ignore = "needs root and takes several minutes; run by `cargo xtask extended`"]
fn cluster_forms_and_restarts_without_ip_fragments() {
    run_in_network_namespace(TEST_NAME, form_and_restart_cluster);
}

fn form_and_restart_cluster() {
    configure_network();
    let count = env::var("COTERIE_TEST_NODES")
        .map_or(DEFAULT_NODES, |text| text.parse().expect("a number"));
    let mut cluster = prepare_cluster(count);

    let started = Instant::now();
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    wait_until_healthy(&cluster);
    println!("{count} nodes formed a cluster in {:.0?}", started.elapsed());

    let started = Instant::now();
    restart_all_nodes(&mut cluster);
    println!("the rolling restart took {:.0?}", started.elapsed());

    let down_events = count_down_events(&cluster);
    let idle_bytes = measure_idle_cost(&cluster, "idle");
    run_cli(&cluster.nodes[0], &["keyspace", "create", "orders", "--mode=strong"]);
    wait_until_healthy(&cluster);
    measure_idle_cost(&cluster, "idle with a strong keyspace");
    check_drain_spreads(&cluster);
    assert_eq!(count_down_events(&cluster), down_events, "a healthy node was reported as down");
    check_killed_node_is_detected(&mut cluster);

    assert_eq!(counted_bytes("fragments"), 0, "IP fragments were sent");
    assert_eq!(counted_bytes("oversized"), 0, "UDP packets above 1,400 bytes were sent");
    assert!(idle_bytes <= MAX_IDLE_BYTES_PER_SECOND, "an idle node sends {idle_bytes:.0} B/s");
}

/// Runs `body` in a network namespace with only a loopback interface, by starting the ignored test
/// `name` again there.
pub(crate) fn run_in_network_namespace(name: &str, body: fn()) {
    if env::var_os(IN_NAMESPACE).is_some() {
        run_tool("ip", &["link", "set", "lo", "up"]);
        return body();
    }
    let mut command = Command::new("unshare");
    command.arg("--net").arg(env::current_exe().expect("the test binary")).env(IN_NAMESPACE, "1");
    let status = command.args(["--exact", name, "--ignored", "--nocapture"]).status();
    assert!(status.expect("`unshare` is installed").success());
}

/// Gives the loopback interface the MTU of Ethernet, and installs the packet filter.
fn configure_network() {
    run_tool("ip", &["link", "set", "lo", "mtu", "1500"]);
    // The kernel reassembles fragments at priority -400, so the chain must run before that.
    let rules = format!(
        "table ip test {{
            counter fragments {{}}
            counter oversized {{}}
            counter gossip {{}}
            counter streams {{}}
            chain incoming {{
                type filter hook prerouting priority -450;
                ip saddr != {PEER_IP} ip daddr != {PEER_IP} accept
                ip frag-off & 0x3fff != 0 counter name fragments drop
                ip protocol udp ip length > 1400 counter name oversized drop
                ip protocol udp counter name gossip
                ip protocol tcp counter name streams
            }}
        }}"
    );
    run_tool("nft", &[&rules]);
}

fn run_tool(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {program}: {error}"));
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

/// Returns the total size of the IP packets that the named counter has seen.
fn counted_bytes(counter: &str) -> u64 {
    let listing = run_tool("nft", &["list", "counter", "ip", "test", counter]);
    let mut words = listing.split_whitespace().skip_while(|word| *word != "bytes");
    words.nth(1).and_then(|bytes| bytes.parse().ok()).expect("the counter has a value")
}

fn prepare_cluster(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count, &["--memory=256MiB", "--worker-threads=1"]);
    for node in &mut cluster.nodes {
        node.spec.peer_address.set_ip(PEER_IP.into());
        node.spec.seeds.iter_mut().for_each(|seed| seed.set_ip(PEER_IP.into()));
    }
    cluster
}

fn restart_all_nodes(cluster: &mut Cluster) {
    let count = cluster.nodes.len();
    let step = count.div_ceil(RESTART_STEPS);
    for first in (0..count).step_by(step) {
        let batch = &mut cluster.nodes[first..count.min(first + step)];
        thread::scope(|scope| {
            for node in batch.iter_mut() {
                scope.spawn(move || assert!(node.terminate().success()));
            }
        });
        batch.iter_mut().for_each(NodeProcess::start);
        wait_for_views(cluster, "the restarted nodes are connected", |_| true);
    }
    wait_until_healthy(cluster);
}

/// Waits until all nodes are connected, no partition is moving, and `coterie status` reports no
/// problem with any member's connectivity.
fn wait_until_healthy(cluster: &Cluster) {
    let is_settled = |status: &Value| status["ring"]["moving"] == 0;
    wait_for_views(cluster, "the cluster has settled", is_settled);
    wait_until("all nodes are up and all partitions are available", TIMEOUT, || {
        let (code, output, error) =
            run_coterie_cli(&cluster.nodes[0], &["status", "--output=json"]);
        let status: Value = serde_json::from_str(&output).map_err(|_| error)?;
        // Many nodes share the disk and the CPUs, so findings about slowness are expected.
        let is_unexpected = |finding: &&Value| !finding["kind"].to_string().contains("slow");
        let findings = status["findings"].as_array().into_iter().flatten();
        let findings: Vec<_> = findings.filter(is_unexpected).collect();
        if code == 0 && findings.is_empty() {
            return Ok(());
        }
        thread::sleep(POLL_PAUSE);
        Err(format!("exit code {code}, findings {findings:?}"))
    });
}

/// Waits until each node is connected to all members, has received their gossip, and has a status
/// that satisfies `condition`.
fn wait_for_views(cluster: &Cluster, description: &str, condition: impl Fn(&Value) -> bool) {
    // A member's protocol version is known only from gossip.
    let is_healthy = |member: &&Value| {
        member["state"] == "up"
            && member["connected"] == true
            && member["agrees"] == true
            && member["protocol_version"] != 0
    };
    for node in &cluster.nodes {
        let check = || {
            let status = node.status()?;
            let members = status["members"].as_array().into_iter().flatten();
            let healthy = members.filter(is_healthy).count();
            if healthy == cluster.nodes.len() && condition(&status) {
                return Ok(());
            }
            Err(format!("{} sees {healthy} healthy members, {}", node.spec.name, status["ring"]))
        };
        // A status is large, and polling without a pause would slow the nodes down.
        wait_until(description, TIMEOUT, || check().inspect_err(|_| thread::sleep(POLL_PAUSE)));
    }
}

/// Drains a node, and waits until gossip has informed all others.
fn check_drain_spreads(cluster: &Cluster) {
    let drained = cluster.nodes.last().expect("a node");
    run_cli(drained, &["node", "drain", "--wait"]);
    let started = Instant::now();
    wait_for_views(cluster, "all nodes know of the drain", |status| {
        let mut members = status["members"].as_array().into_iter().flatten();
        members.any(|member| member["ring_state"] == "drained")
    });
    println!("all nodes knew of a drain within {:.1?}", started.elapsed());
}

/// Kills a node, and waits until another node reports it as down.
fn check_killed_node_is_detected(cluster: &mut Cluster) {
    let mut killed = cluster.nodes.pop().expect("a node");
    killed.kill();
    let started = Instant::now();
    wait_until("the killed node is down", TIMEOUT, || {
        let member = cluster.nodes[0].member_status(&killed.spec.name)?;
        if member["state"] == "down" {
            return Ok(());
        }
        thread::sleep(POLL_PAUSE);
        Err(member.to_string())
    });
    println!("a killed node was reported as down after {:.1?}", started.elapsed());
}

/// Returns how often the nodes have logged that a member is down.
fn count_down_events(cluster: &Cluster) -> usize {
    cluster.nodes.iter().map(|node| node.read_log().matches(" is down").count()).sum()
}

fn run_cli(node: &NodeProcess, arguments: &[&str]) {
    let (code, _, error) = run_coterie_cli(node, arguments);
    assert_eq!(code, 0, "{error}");
}

/// Prints the mean traffic, CPU use and memory of a node. Returns the traffic in bytes per second.
fn measure_idle_cost(cluster: &Cluster, label: &str) -> f64 {
    let count = cluster.nodes.len() as f64;
    let cpu_time = |node: &NodeProcess| CpuTime::of_process(node.pid()).expect("the node runs");
    thread::sleep(SETTLE_TIME);
    let cpu_before: Vec<CpuTime> = cluster.nodes.iter().map(cpu_time).collect();
    let gossip_before = counted_bytes("gossip");
    let streams_before = counted_bytes("streams");
    let started = Instant::now();
    thread::sleep(MEASUREMENT_TIME);
    let node_seconds = started.elapsed().as_secs_f64() * count;
    let gossip = (counted_bytes("gossip") - gossip_before) as f64 / node_seconds;
    let streams = (counted_bytes("streams") - streams_before) as f64 / node_seconds;
    let cpu_used = |(node, before)| cpu_time(node).duration_since(before).as_secs_f64();
    let cpu = cluster.nodes.iter().zip(cpu_before).map(cpu_used).sum::<f64>() / node_seconds;
    let memory: u64 =
        cluster.nodes.iter().map(|node| resident_bytes(node.pid()).expect("a running node")).sum();
    println!(
        "{count} nodes, {label}: {:.0} B/s per node (gossip {gossip:.0}, peer streams \
         {streams:.0}), {:.2} percent of a core, {:.0} MiB",
        gossip + streams,
        100.0 * cpu,
        (memory >> 20) as f64 / count
    );
    gossip + streams
}
