//! A saturated cluster without faults must hold no election. These tests are too slow for CI.
//!
//! `COTERIE_TEST_SECONDS` sets the duration of each one, which is 20 minutes by default.
#![allow(clippy::disallowed_methods, reason = "the load runs in real time")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coterie_proto::v1;
use coterie_test_support::harness::{Cluster, NodeProcess};
use futures_util::future::join_all;

use crate::leaders::{create_strong_keyspace, fetch_raft_groups, wait_for_balanced_leaders};

/// The requests in flight at each node. They keep the CPUs busy even if the nodes are far apart.
const CALLERS_PER_NODE: usize = 256;
const KEYS: usize = 10_000;

/// Lets the balancer finish its transfers, and the nodes measure their distances.
const SETTLE_TIME: Duration = Duration::from_secs(10);

fn test_duration() -> Duration {
    let seconds = std::env::var("COTERIE_TEST_SECONDS");
    Duration::from_secs(seconds.map_or(1200, |text| text.parse().expect("a number of seconds")))
}

fn terms(cluster: &Cluster) -> BTreeMap<String, u64> {
    let groups = fetch_raft_groups(&cluster.nodes[0]).into_iter();
    groups.map(|group| (group.group, group.term)).collect()
}

/// Writes to `keyspace` through `node` as fast as it responds, and returns the number of successful
/// writes. One caller always writes to the strong keyspace, but rarely, so that its groups keep waking.
fn saturate(node: &NodeProcess, keyspace: &str, until: Instant) -> usize {
    let grpc = &node.grpc_clients();
    let run_caller = |caller: usize| async move {
        let mut client = grpc.kv();
        let mut successes = 0;
        for number in (caller..).step_by(CALLERS_PER_NODE).take_while(|_| Instant::now() < until) {
            if caller == 0 {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            let request = v1::PutRequest {
                keyspace: if caller == 0 { "s" } else { keyspace }.to_owned(),
                key: format!("key-{}", number % KEYS),
                data: Some(v1::put_request::Data::ValueBytes(vec![b'x'; 256].into())),
                ..Default::default()
            };
            // An overloaded node may reject a write.
            successes += usize::from(client.put(request).await.is_ok());
        }
        successes
    };
    grpc.block_on(join_all((0..CALLERS_PER_NODE).map(run_caller))).into_iter().sum()
}

fn assert_no_election(one_way_delay_ms: u32) {
    let latency = format!("--simulated-region-latency={one_way_delay_ms}ms");
    let mut cluster = Cluster::prepare(3, &["--partitions", "8"]);
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        if one_way_delay_ms > 0 {
            node.spec.arguments.extend([format!("--region=region-{index}"), latency.clone()]);
        }
        node.start();
    }
    cluster.wait_until_formed();
    create_strong_keyspace(&cluster);
    wait_for_balanced_leaders(&cluster);
    std::thread::sleep(SETTLE_TIME);

    let before = terms(&cluster);
    let duration = test_duration();
    let start = Instant::now();
    let load = |node| {
        let phases = (1..).zip(["s", "default", "s", "default"]);
        let phases =
            phases.map(|(end, keyspace)| saturate(node, keyspace, start + duration * end / 4));
        phases.sum::<usize>()
    };
    let writes: usize = std::thread::scope(|scope| {
        let loads = cluster.nodes.iter().map(|node| scope.spawn(move || load(node)));
        let loads: Vec<_> = loads.collect();
        loads.into_iter().map(|load| load.join().expect("the load does not panic")).sum()
    });
    println!("{writes} writes in {duration:?}");
    assert!(writes > 3 * CALLERS_PER_NODE, "the cluster served only {writes} writes");
    assert_eq!(terms(&cluster), before);
}

#[test]
#[ignore = "takes 20 minutes"]
fn saturated_cluster_holds_no_election() {
    assert_no_election(0);
}

#[test]
#[ignore = "takes 20 minutes"]
fn saturated_cluster_with_40_ms_between_nodes_holds_no_election() {
    assert_no_election(20);
}
