//! Busy shards fail over in a fraction of a second, and a busy cluster without faults does not.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::{GroupId, Key, Term};
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;

use crate::cluster::SimCluster;
use crate::directed::failover::{append, count_appends, find_leader, options, start_cluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::NodeClient;
use crate::run::run_in_virtual_time;
use crate::strong::keyspaces::group_of;
use crate::strong::monitor::node_group_statuses;

const SHARDS: u32 = 4;

/// What a slow disk adds to each sync.
const SYNC_DELAY: Duration = Duration::from_millis(250);

/// Returns a key in each shard.
fn key_per_shard(cluster: &SimCluster, prefix: usize) -> Vec<Key> {
    let keys = (0..64).map(|number| Key::from(format!("key-{prefix}-{number}")));
    let by_group: BTreeMap<GroupId, Key> = keys.map(|key| (group_of(cluster, &key), key)).collect();
    assert_eq!(by_group.len(), SHARDS as usize);
    by_group.into_values().collect()
}

/// Runs `faults` while a client of each of `machines` writes and reads in every shard, without a
/// session. Checks that no request fails and that each write is applied once. Returns the longest
/// time that any request took, which bounds the gap in its shard.
async fn run_clients(
    cluster: &SimCluster,
    machines: &[usize],
    faults: impl Future<Output = ()>,
) -> Duration {
    let is_done = &Cell::new(false);
    let run_client = |machine: usize, key: Key| async move {
        let node = cluster.session(machine).expect("node is running").node;
        let mut longest = Duration::ZERO;
        let mut appends = 0;
        while !is_done.get() {
            let started = cluster.scheduler.now();
            node.transact(vec![append(&key)], options()).await.expect("a majority is healthy");
            appends += 1;
            let written = cluster.scheduler.now();
            assert_eq!(count_appends(cluster, machine, &key).await, appends);
            longest = longest.max(written.since(started));
            longest = longest.max(cluster.scheduler.now().since(written));
        }
        longest
    };
    let clients = machines.iter().flat_map(|&machine| {
        key_per_shard(cluster, machine).into_iter().map(move |key| run_client(machine, key))
    });
    let faults = async {
        cluster.scheduler.sleep(Duration::from_millis(300)).await;
        faults.await;
        is_done.set(true);
    };
    let (longest, ()) = tokio::join!(join_all(clients), faults);
    let violations = cluster.steps.violations();
    assert!(violations.is_empty(), "{violations:?}");
    longest.into_iter().max().expect("there are clients")
}

/// Applies `fault` for `duration` to a machine that leads a shard, and checks the longest request
/// through the other machines.
fn assert_gap(max_gap: Duration, duration: Duration, fault: fn(&SimCluster, usize)) {
    for seed in 1..=3 {
        let gap = run_in_virtual_time(async {
            let cluster = &start_cluster(seed, 3, SHARDS).await;
            let mut healthy = cluster.running_machines();
            let victim = find_leader(cluster, group_of(cluster, &Key::from("key")), &healthy).await;
            let victim = victim.expect("the shard has a leader");
            healthy.retain(|machine| *machine != victim);
            // With the timeout of a real node, no connection to a hung node closes in time to help.
            cluster.network.set_keep_alive_timeout(Duration::from_secs(3));
            let faults = async {
                fault(cluster, victim);
                cluster.scheduler.sleep(duration).await;
            };
            let gap = run_clients(cluster, &healthy, faults).await;
            cluster.shut_down();
            gap
        });
        println!("seed {seed}: {gap:?}");
        assert!(gap <= max_gap, "seed {seed}: a request took {gap:?}");
    }
}

#[test]
fn killed_leader_is_replaced_within_100_ms() {
    assert_gap(Duration::from_millis(100), Duration::from_secs(1), |cluster, machine| {
        cluster.crash(machine, UnsyncedDataSurvival::Everything);
    });
}

#[test]
fn frozen_leader_is_replaced_within_300_ms() {
    assert_gap(Duration::from_millis(300), Duration::from_secs(1), |cluster, machine| {
        cluster.set_paused(machine, true);
    });
}

/// The fault outlasts the balancer's cooldown, after which the leadership must not return.
#[test]
fn leader_with_a_slow_disk_is_replaced_within_300_ms() {
    assert_gap(Duration::from_millis(300), Duration::from_secs(7), |cluster, machine| {
        cluster.machine(machine).set_disk_delay(SYNC_DELAY);
    });
}

/// Returns whether every group keeps its term while all machines have clients and `load` runs.
async fn holds_no_election(delay: Duration, load: impl AsyncFnOnce(&SimCluster)) -> bool {
    let cluster = &start_cluster(1, 3, SHARDS).await;
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
        cluster.network.set_link_delay(from, to, delay);
    }
    // The simulation would close a connection if its timeout ended during a later pause.
    cluster.network.set_keep_alive_timeout(Duration::from_secs(3600));
    // Let the nodes measure the distances.
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let terms = async || -> Vec<Term> {
        let statuses = node_group_statuses(cluster.session(0).expect("node is running")).await;
        statuses.iter().map(|status| status.term).collect()
    };
    let before = terms().await;
    run_clients(cluster, &[0, 1, 2], load(cluster)).await;
    let after = terms().await;
    cluster.shut_down();
    before == after
}

/// Starves each machine of CPU: it is paused for random times, whose limit grows to 400 ms.
async fn starve_machines(cluster: &SimCluster) {
    let starve = |machine: usize| async move {
        let mut rng = SimRng::new(machine as u64);
        for step in 1..=60 {
            let max_pause_ms = (10 * step).min(400);
            cluster.set_paused(machine, true);
            cluster.scheduler.sleep(Duration::from_millis(rng.between(0, max_pause_ms))).await;
            cluster.set_paused(machine, false);
            cluster.scheduler.sleep(Duration::from_millis(rng.between(20, 600))).await;
        }
    };
    join_all((0..3).map(starve)).await;
}

#[test]
fn saturated_cluster_holds_no_election() {
    assert_detects_planted_bug(PlantedBug::SilenceTimeoutIgnoresLoad, async || {
        holds_no_election(Duration::ZERO, starve_machines).await
    });
}

#[test]
fn saturated_cluster_with_40_ms_between_nodes_holds_no_election() {
    assert!(run_in_virtual_time(holds_no_election(Duration::from_millis(20), starve_machines)));
}

/// The value occupies each link of its leader for 400 ms.
#[test]
fn large_write_over_slow_links_causes_no_election() {
    assert!(run_in_virtual_time(holds_no_election(Duration::ZERO, async |cluster| {
        cluster.network.set_bandwidth(2_500_000);
        let node = cluster.session(0).expect("node is running").node;
        let written = node.put(Key::from("large"), Bytes::from(vec![b'x'; 1_000_000]), options());
        written.await.expect("there are no faults");
    })));
}

#[test]
fn leaders_stay_if_all_disks_are_slow() {
    assert_detects_planted_bug(PlantedBug::DiskLagIgnoresFollowers, async || {
        holds_no_election(Duration::ZERO, async |cluster| {
            for (machine, delay_ms) in [170, 170, 280].into_iter().enumerate() {
                cluster.machine(machine).set_disk_delay(Duration::from_millis(delay_ms));
            }
            cluster.scheduler.sleep(Duration::from_secs(20)).await;
        })
        .await
    });
}
