//! The placement of shards: keyspaces with their own shard count and N, changes of N under writes,
//! and balance after a join.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use crate::leaders::{SYSTEM_GROUP, fetch_raft_groups};

/// Runs a CLI command that must succeed.
fn run(node: &NodeProcess, command: &str) {
    let (code, out, error) = run_coterie_cli(node, &command.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{command}: {out}{error}");
}

/// Waits until the cluster has exactly the given keyspaces, each as a name, a shard count and N,
/// and the replicas and leaders of their shards are spread evenly over the nodes.
fn wait_for_placement(cluster: &Cluster, keyspaces: &[(&str, usize, usize)]) {
    let shards_of = |&(name, shards, factor): &(&str, usize, usize)| {
        (0..shards).map(|shard| (format!("{name}/{shard}"), factor)).collect::<Vec<_>>()
    };
    let expected: BTreeMap<String, usize> = keyspaces.iter().flat_map(shards_of).collect();
    wait_until("the shards are placed and balanced", 2 * WAIT_TIMEOUT, || {
        let mut copies: BTreeMap<String, usize> = BTreeMap::new();
        let mut voters = BTreeMap::new();
        let mut replicas = Vec::new();
        let mut leaders = Vec::new();
        for node in &cluster.nodes {
            let mut groups = fetch_raft_groups(node);
            groups.retain(|group| group.group != SYSTEM_GROUP);
            groups.iter().for_each(|group| *copies.entry(group.group.clone()).or_default() += 1);
            replicas.push(groups.len());
            groups.retain(|group| group.role == "leader" && group.membership_committed);
            leaders.push(groups.len());
            for group in groups {
                let count = group.members.iter().filter(|replica| replica.voter).count();
                voters.insert(group.group, count);
            }
        }
        let is_even = |counts: &[usize]| {
            counts.iter().all(|count| counts.iter().all(|other| count.abs_diff(*other) <= 1))
        };
        if copies == expected && voters == expected && is_even(&replicas) && is_even(&leaders) {
            return Ok(());
        }
        Err(format!("replicas {replicas:?}, leaders {leaders:?}, copies {copies:?}, {voters:?}"))
    });
}

/// Sets the flag when dropped, so that a failed assertion also stops the writer thread.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes new keys to `orders` until `stop` is set, and returns the paths of the acknowledged ones.
fn write_until_stopped(node: &NodeProcess, stop: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let path = format!("/v1/kv/orders/k{number}");
        if (200..300).contains(&node.put(&path, &path).status) {
            acknowledged.push(path);
        }
    }
    acknowledged
}

#[test]
fn shards_follow_changes_of_replication_factor_and_joins() {
    let mut cluster = Cluster::start_with(3, &["--partitions", "8"]);
    run(&cluster.nodes[0], "keyspace create orders --mode strong --shards 8 -n 1");
    run(&cluster.nodes[1], "keyspace create locks --mode strong --shards 4 -n 3");
    wait_for_placement(&cluster, &[("orders", 8, 1), ("locks", 4, 3)]);

    let stop = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let writer = scope.spawn(|| write_until_stopped(&cluster.nodes[0], &stop));
        let stop_writer = StopOnDrop(&stop);
        for factor in [3, 1] {
            run(&cluster.nodes[1], &format!("keyspace alter orders -n {factor}"));
            wait_for_placement(&cluster, &[("orders", 8, factor), ("locks", 4, 3)]);
        }
        drop(stop_writer);
        writer.join().expect("the writer finishes")
    });
    assert!(!acknowledged.is_empty());

    let seeds = [cluster.nodes[0].spec.peer_address];
    let mut joining = NodeProcess::new(NodeSpec::new(cluster.root.path(), "n4", &seeds));
    joining.start();
    cluster.nodes.push(joining);
    cluster.wait_until_formed();
    wait_for_placement(&cluster, &[("orders", 8, 1), ("locks", 4, 3)]);
    for path in acknowledged {
        wait_until("an acknowledged write is readable", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[3].get(&path);
            assert_ne!(reply.status, 404, "{path} was lost");
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
}
