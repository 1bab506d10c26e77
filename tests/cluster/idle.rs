//! Measures what idle strong keyspaces cost.
#![allow(clippy::disallowed_methods, reason = "the measurement runs in real time")]

use std::time::{Duration, Instant};

use coterie_test_support::harness::{Cluster, NodeProcess, run_coterie_cli, wait_until};
use coterie_test_support::usage::CpuTime;

const KEYSPACES: usize = 500;
const SHARDS: usize = 16;
const NODES: usize = 3;

const QUIET_TIMEOUT: Duration = Duration::from_secs(300);
const SETTLE_TIME: Duration = Duration::from_secs(10);
const MEASUREMENT_TIME: Duration = Duration::from_secs(20);

/// Prints the CPU use and traffic of idle nodes, with and without strong keyspaces. The traffic is
/// that of the whole loopback interface, so the machine should run nothing else.
#[test]
#[ignore = "a measurement that takes several minutes; run by `cargo xtask extended`"]
fn hundreds_of_idle_keyspaces_become_quiet() {
    let cluster = Cluster::start_with(NODES, &["--partitions=256"]);
    print_idle_cost(&cluster, 0);
    let shards = format!("--shards={SHARDS}");
    for number in 0..KEYSPACES {
        let name = format!("idle{number}");
        let create = ["keyspace", "create", &name, "--mode=strong", &shards];
        let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &create);
        assert_eq!(code, 0, "{error}");
    }
    wait_until("every shard is quiet", QUIET_TIMEOUT, || {
        let quiet: Vec<usize> = cluster.nodes.iter().map(quiet_group_count).collect();
        if quiet == [KEYSPACES * SHARDS; NODES] { Ok(()) } else { Err(quiet) }
    });
    print_idle_cost(&cluster, KEYSPACES);
}

fn quiet_group_count(node: &NodeProcess) -> usize {
    let text = node.get("/metrics").expect_status(200).text();
    let value = text.lines().find_map(|line| line.strip_prefix("coterie_groups_quiet "));
    value.and_then(|value| value.parse().ok()).expect("the metric has a value")
}

fn print_idle_cost(cluster: &Cluster, keyspaces: usize) {
    let cpu_time = |node: &NodeProcess| CpuTime::of_process(node.pid()).expect("the node runs");
    std::thread::sleep(SETTLE_TIME);
    let cpu_before: Vec<CpuTime> = cluster.nodes.iter().map(cpu_time).collect();
    let bytes_before = loopback_bytes();
    let started = Instant::now();
    std::thread::sleep(MEASUREMENT_TIME);
    let seconds = started.elapsed().as_secs_f64();
    let bytes = (loopback_bytes() - bytes_before) as f64 / seconds / NODES as f64;
    let percent =
        |(node, before)| 100.0 * cpu_time(node).duration_since(before).as_secs_f64() / seconds;
    let cpu: Vec<f64> = cluster.nodes.iter().zip(cpu_before).map(percent).collect();
    println!("{keyspaces} strong keyspaces: {bytes:.0} B/s per node, {cpu:.2?} percent of a core");
}

/// Returns the bytes that the loopback interface has carried, including packet headers.
fn loopback_bytes() -> u64 {
    let devices = std::fs::read_to_string("/proc/net/dev").expect("the system is Linux");
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    let bytes = counters.and_then(|counters| counters.split_whitespace().next()?.parse().ok());
    bytes.expect("there is a loopback interface")
}
